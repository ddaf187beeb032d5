#!/bin/sh
# A guided tour: starts a cluster of three stores and eight regions in one process and walks through it with etcdctl.
#
#   docs/operations/tour.sh BRAID [DATA_DIR]
#
# ETCDCTL             the client, if it is not `etcdctl` on the PATH
# BRAID_LISTEN_CLIENT_URLS  where the cluster listens, if port 2379 is taken
# BRAID_TOUR=once     stop the cluster after the tour instead of keeping it
# BRAID_TOUR_GROW=yes end the tour with grow.sh, which adds a store to a second, temporary cluster
set -eu

braid=$1
data=${2:-braid-dev-data}
log=${data%/}.log
etcdctl=${ETCDCTL:-etcdctl}
endpoint=${BRAID_LISTEN_CLIENT_URLS:-http://127.0.0.1:2379}
# etcdctl 3.4 and later use the v3 API by default, and 3.7 warns about this variable.
unset ETCDCTL_API
unset ETCDCTL_ENDPOINTS

say() {
    printf '\n# %s\n' "$*"
}

ctl() {
    printf '$ etcdctl'
    for word in "$@"; do
        printf ' %s' "${word:-''}"
    done
    echo
    "$etcdctl" --endpoints="$endpoint" "$@"
}

admin() {
    printf '$ braid admin %s\n' "$*"
    "$braid" admin --endpoints="$endpoint" "$@"
}

# Ends the tour with a reason, after the end of the server's log.
fail() {
    tail -n 5 "$log" >&2
    echo "tour: $*" >&2
    exit 1
}

# Repeats a command until it succeeds, for as long as the server runs. Fails after a minute.
await() {
    for _ in $(seq 120); do
        kill -0 "$pid" 2>/dev/null || fail "braid has exited; its log is $log"
        if "$@" >/dev/null 2>&1; then return; fi
        sleep 0.5
    done
    return 1
}

# Whether placement's figures include the tour's writes. Stores measure and report their keys and their space only periodically.
is_reported() {
    keys=$("$etcdctl" --endpoints="$endpoint" get '' --from-key --limit=1 --write-out=fields | sed -n 's/^"Count" : //p')
    [ "$(admin region list | sed -n 's/.* listed, with about \([0-9]*\) key.*/\1/p')" -eq "$keys" ] &&
        ! admin store list | grep -qE 'room for new data: unknown| [01] B '
}

say "One process, three stores, every region on all three, data in $data"
printf '$ braid dev --stores 3 --regions 8 --data-dir %s 2>%s\n' "$data" "$log"
mkdir -p "$(dirname "$log")"
"$braid" dev --stores 3 --regions 8 --data-dir "$data" 2>"$log" &
pid=$!
trap 'kill $pid 2>/dev/null; wait $pid' EXIT
# Ctrl-C reaches braid too: only wait for it, since a second signal would end it at once.
trap 'trap - EXIT; wait $pid; exit 130' INT
trap 'exit 143' TERM

await "$etcdctl" --endpoints="$endpoint" --command-timeout=2s endpoint health || fail "the cluster did not become healthy"

say "Put and get, as with etcd: one revision per change, ordered across all regions"
ctl put /app/color green
ctl put zebra striped
ctl get /app/color
ctl get zebra --write-out=fields

say "Range reads: a prefix with a limit, then all regions, newest first"
for pod in a b c d e; do
    "$etcdctl" --endpoints="$endpoint" put "/registry/pods/default/$pod" "pod $pod" >/dev/null
done
ctl get /registry/pods/ --prefix --limit=2
ctl get '' --from-key --keys-only --order=DESCEND --sort-by=MODIFY

say "A transaction: only if the color is still green"
printf '$ etcdctl txn <<.\n'
txn='value("/app/color") = "green"

put /app/color blue

get /app/color

'
printf '%s.\n' "$txn"
printf '%s' "$txn" | "$etcdctl" --endpoints="$endpoint" txn

say "A historical read: the color at its first revision"
first=$("$etcdctl" --endpoints="$endpoint" get /app/color --write-out=fields | sed -n 's/^"CreateRevision" : //p')
ctl get /app/color --rev="$first"

say "Delete"
ctl del zebra

say "Sharding: which stores and regions hold the keys"
await is_reported || fail "the stores did not report their keys"
admin store list
admin region list
admin region at-key /app/color

say "Split a region online"
if "$braid" admin --endpoints="$endpoint" region list --output json | grep -q '"key": "/registry/pods/default/c"'; then
    echo "(already split by an earlier tour)"
else
    admin region split /registry/pods/default/c
fi
ctl get /registry/pods/ --prefix --keys-only

say "Transfer leadership of the first region"
admin region transfer-leader r4 --to store-2

# Other processes cannot join `braid dev`, so this needs a cluster of its own.
if [ "${BRAID_TOUR_GROW:-}" = yes ]; then
    "$(dirname "$0")/grow.sh" "$braid"
fi

if [ "${BRAID_TOUR:-}" = once ]; then
    say "Done"
    exit 0
fi
say "The cluster in $data keeps running; Ctrl-C stops it and keeps its data. Try it from another terminal:"
echo "etcdctl --endpoints=$endpoint get / --prefix"
trap 'trap - EXIT; wait $pid; exit 0' INT
wait $pid || fail "braid has exited; its log is $log"
