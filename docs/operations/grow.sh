#!/bin/sh
# Shows how a cluster grows: starts three servers in a temporary directory, adds a store while a client writes, follows the data as it
# moves, and checks that every put is there. Then it stops them and deletes the directory.
#
#   docs/operations/grow.sh BRAID [CLIENT_URL PEER_URL PEER_URL PEER_URL PEER_URL]
#
# The default addresses are ports 23790 to 23794 of 127.0.0.1. ETCDCTL names the client, if it is not `etcdctl` on the PATH.
set -eu

braid=$1
host=http://127.0.0.1
endpoint=${2:-$host:23790} peer1=${3:-$host:23791} peer2=${4:-$host:23792} peer3=${5:-$host:23793} peer4=${6:-$host:23794}
# etcdctl 3.4 and later use the v3 API by default, and 3.7 warns about this variable.
unset ETCDCTL_API
unset ETCDCTL_ENDPOINTS

work=$(mktemp -d)
pids='' client=''
clean_up() {
    for pid in $client $pids; do
        kill -9 "$pid" 2>/dev/null || true
    done
    wait
    rm -rf "$work"
}
trap clean_up EXIT
trap 'exit 130' INT TERM

say() {
    printf '\n# %s\n' "$*"
}

fail() {
    tail -n 5 "$work"/*.log >&2
    echo "grow: $*" >&2
    exit 1
}

ctl() {
    "${ETCDCTL:-etcdctl}" --endpoints="$endpoint" --dial-timeout=30s --command-timeout=30s "$@"
}

admin() {
    printf '$ braid admin %s\n' "$*"
    "$braid" admin --endpoints="$endpoint" "$@"
}

# Starts a process with a role, a name and further flags.
start() {
    role=$1 name=$2
    shift 2
    "$braid" "$role" --name "$name" --data-dir "$work/$name" "$@" >"$work/$name.log" 2>&1 &
    pids="$pids $!"
}

# Starts a server with a name, a peer URL and a client URL.
server() {
    start server "$1" --listen-peer-urls "$2" --listen-client-urls "$3" \
        --initial-cluster "n1=$peer1,n2=$peer2,n3=$peer3" --initial-split-keys b,c,d,e,f,g,h
}

# Repeats a command until it succeeds, for as long as all processes run.
await() {
    for _ in $(seq 120); do
        sleep 0.5
        for pid in $pids; do
            kill -0 "$pid" 2>/dev/null || fail "a process has exited"
        done
        if "$@" >/dev/null 2>&1; then return; fi
    done
    fail "timed out: $*"
}

is_up() {
    admin store list | grep -w "$1" | grep -qw up
}

# Puts new keys all over the key space until the file `stop` exists, and lists them in `acknowledged`.
write() {
    round=0
    until [ -e "$work/stop" ]; do
        round=$((round + 1))
        for prefix in $prefixes; do
            ctl put "$prefix/new/$round" value >/dev/null
            echo "$prefix/new/$round" >>"$work/acknowledged"
        done
    done
}

say "Scaling out: a temporary cluster of three servers, with eight regions"
prefixes='a b c d e f g h'
server n1 "$peer1" "$endpoint"
server n2 "$peer2" "unix://$work/n2.sock"
server n3 "$peer3" "unix://$work/n3.sock"
await ctl --command-timeout=2s endpoint health
for prefix in $prefixes; do
    head -c 750000 /dev/urandom | base64 | ctl put "$prefix/old" >/dev/null
done
admin rebalance --timeout 120 >"$work/rebalance.log" 2>&1 || fail "the new cluster did not become balanced"
admin store list

say "A client keeps writing while a fourth store joins"
write &
client=$!
echo "\$ braid store --name disk4 --data-dir $work/disk4 --placement-endpoints $peer1 --listen-peer-urls $peer4"
start store disk4 --placement-endpoints "$peer1" --listen-peer-urls "$peer4"
await is_up disk4
admin rebalance --timeout 120
admin store list

touch "$work/stop"
wait "$client" || fail "a put has failed"
client=''
ctl get '' --from-key --keys-only >"$work/stored"
if grep -vxFf "$work/stored" "$work/acknowledged"; then fail "these keys are missing"; fi
[ -n "$(admin region list --store disk4 | sed -n '/^r[0-9]/p')" ] || fail "no region has moved"
say "The client made $(wc -l <"$work/acknowledged") puts meanwhile. None failed, and all are there"
