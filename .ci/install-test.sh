#!/bin/sh
# Installs the last commit of this checkout as `cargo install --git` does, starts the program outside the checkout, puts a key and gets
# it. The options are cargo's, such as `--profile dev`, which compiles faster.
#
#   .ci/install-test.sh [OPTION...]
set -eu
cd "$(dirname "$0")/.."
root=$(mktemp -d)
pid=
trap '[ -z "$pid" ] || { kill "$pid" 2>/dev/null && wait "$pid"; } || true; rm -rf "$root"' EXIT
trap 'exit 130' INT TERM

fail() {
    echo "install-test: $*" >&2
    cat log >&2
    exit 1
}

# A socket file in the working folder, so that no other server can answer.
endpoint=unix://braid:2379
ctl() {
    "${ETCDCTL:-etcdctl}" --endpoints=$endpoint "$@"
}
# etcdctl 3.4 and later use the v3 API by default, and 3.7 warns about this variable.
unset ETCDCTL_API
unset ETCDCTL_ENDPOINTS

"${CARGO:-cargo}" install --locked --git "file://$PWD" --root "$root" "$@" braid
cd "$root"
bin/braid version
bin/braid completion bash | bash -n

bin/braid dev --data-dir data --listen-client-urls $endpoint >log 2>&1 &
pid=$!
tries=0
until ctl --command-timeout=2s endpoint health >/dev/null 2>&1; do
    kill -0 $pid 2>/dev/null || fail "braid dev has ended"
    tries=$((tries + 1))
    [ $tries -lt 60 ] || fail "braid dev does not get healthy"
    sleep 0.5
done
ctl put hello world || fail "the put has failed"
[ "$(ctl get hello --print-value-only)" = world ] || fail "the get does not return what was put"
echo "install-test: the installed program works"
