#!/bin/sh
# The part `juicefs` of ../run.sh, which passes braid and its work folder.
set -eu
braid=$1 drive=$2/drive home=$2/juicefs
cd "$(dirname "$0")"

go mod download github.com/juicedata/juicefs
source=$(go list -m -f '{{.Dir}}' github.com/juicedata/juicefs)
# Its tests do not compile without Redis, Badger and one SQL database. All other engines and object stores are left out.
tags=nogateway,nowebdav,notikv,nosqlite,nopg,noazure,nob2,nobos,nocifs,nocos,nodragonfly,nogs,nohdfs,noibmcos,nonfs,noobs,nooss
tags=$tags,noqingstor,nos3,nosftp,nostorj,noswift,notos,noufile
# Its C code only compresses, which nothing here does.
export CGO_CFLAGS=-O0
mkdir -p "$home"
go -C "$source" build -tags "$tags" -ldflags=-s -o "$home/" .
go -C "$source" test -c -vet=off -tags "$tags" -ldflags=-s -o "$home/" ./pkg/meta
install -m 644 "$source"/pkg/meta/*.sample "$home"

# The keys at which the volume with this prefix is split: between its first inodes, and before its counters.
cuts() {
    for inode in 02 04 08 10; do
        printf '%s\\xfdA\\x%s,' "$1" "$inode"
    done
    printf '%s\\xfdC' "$1"
}

# Its own tests fail at any error, and it retries no write whose outcome is unknown. So no server is killed under them.
tests='TestEtcd TestEtcdClient TestLoadDumpSlow/Metadata_Engine:_etcd'
log=$home/tests.log
# shellcheck disable=SC2016 # drive sets ENDPOINTS
if ! (cd "$home" && "$drive" --braid "$braid" --regions "$(cuts /jfs),$(cuts /jfs-load-dump),$(cuts '')" \
    sh -c 'ETCD_ADDR=$(echo "$ENDPOINTS" | sed s,http://,,g) exec "$@"' sh \
    ./meta.test -test.v -test.timeout 30m -test.run "^$(echo "$tests" | sed 's/ /$|^/g')\$") >"$log" 2>&1; then
    echo "compat: JuiceFS's tests failed; see $log" >&2
    exit 1
fi
for test in $tests; do
    grep -aq -- "--- PASS: $test " "$log" || { echo "compat: JuiceFS's $test did not run; see $log" >&2; exit 1; }
done
echo "JuiceFS's tests passed: $tests"

"$drive" --braid "$braid" --regions "$(cuts /jfs)" --restart --reshape python3 rounds.py juicefs "$home/juicefs"
