#!/bin/sh
# Keeps one compiled RocksDB for all builds: librocksdb.a in $BRAID_CACHE/rocksdb, which the Makefile hands to cargo as
# ROCKSDB_LIB_DIR. The file `key` beside it names what it was made of; another version or compiler makes it anew.
#
#   .ci/rocksdb.sh [--dry-run]
#
# The sources are those of the crate librocksdb-sys, with its definitions. Most of the time that the crate's own build takes
# goes into the same headers over and over, so some 43 sources are compiled as one; what braid never calls is left out. The
# directory has no version in its name, because cargo would compile everything above RocksDB again when that changed.
set -eu
cd "$(dirname "$0")/.."

dry_run='' optimise=-O2
for word in "$@"; do
    case $word in
    --dry-run) dry_run=yes ;;
    *) echo "setup: rocksdb.sh knows no '$word'" >&2 && exit 2 ;;
    esac
done
: "${CARGO:=cargo}"
: "${BRAID_CACHE:=$HOME/.cache/braid}"
place=$BRAID_CACHE/rocksdb
together=43
# Parts of RocksDB that braid has no use for: its transactions, backups, tools and helpers of its tests. The functions of the
# crate that need them are dropped by the linker. Whoever begins to call one finds a symbol "undefined", and takes it out here.
unused='^(test_util/transaction_test_util|tools/|utilities/(agg_merge|backup|blob_db|cache_dump_load|cassandra|copy_engine|debug|'\
'env_mirror|fault_injection|leveldb_options|memory|option_change_migration|persistent_cache|secondary_index|simulator_cache|'\
'sorted_run_builder|transactions/(lock|optimistic|pessimistic|transaction_|write_)))'

crate=$(awk '/^name = "librocksdb-sys"/ { getline; gsub(/version = |"/, ""); print }' Cargo.lock)
[ -n "$crate" ] || { echo "setup: Cargo.lock has no librocksdb-sys" >&2; exit 1; }
compiler=${CXX:-g++}
machine=$(uname -m)
# Checksums run in hardware: every x86-64 since 2009 has the instructions.
case $machine in
x86_64) machine_flags="-msse4.2 -mpclmul" ;;
aarch64) machine_flags="-march=armv8-a+crc+crypto" ;;
*) machine_flags= ;;
esac
key="librocksdb-sys $crate, $compiler $("$compiler" -dumpfullversion 2>/dev/null || echo '(not installed yet)') \
$optimise $machine_flags on $machine, parts in use"

is_there() {
    [ -f "$place/librocksdb.a" ] && [ "$(cat "$place/key" 2>/dev/null)" = "$key" ]
}

if is_there; then
    exit 0
fi
if [ -n "$dry_run" ]; then
    echo "setup: would build $key into $place"
    exit 0
fi

mkdir -p "$place"
# One builder at a time; the others wait and then find it done.
exec 9>"$place/lock"
flock 9
! is_there || exit 0

# Where cargo keeps the sources of a crate.
sources_of() {
    "$CARGO" metadata --locked --format-version 1 | tr ',' '\n' |
        sed -n "s|^\"manifest_path\":\"\(.*/$1-[0-9][^/]*\)/Cargo.toml\".*|\1|p" | head -n 1
}
rocksdb=$(sources_of librocksdb-sys)
lz4=$(sources_of lz4-sys)
if [ ! -f "$rocksdb/rocksdb_lib_sources.txt" ] || [ ! -f "$lz4/liblz4/lib/lz4.h" ]; then
    echo "setup: cannot find the sources of RocksDB and lz4 that cargo fetched" >&2
    exit 1
fi

# A compiler takes up to 2 GB here.
jobs=$(awk -v cores="$(nproc)" '/^MemAvailable/ { fit = int($2 / 2000000); print fit < 1 ? 1 : fit < cores ? fit : cores }' \
    /proc/meminfo)
echo "setup: compiling RocksDB once, $jobs files at a time; that takes minutes"
build=$place/build
rm -rf "$build"
mkdir "$build"
grep -Ev "^util/build_version.cc$|$unused" "$rocksdb/rocksdb_lib_sources.txt" | awk -v together=$together -v build="$build" '
    NF {
        part = sprintf("%s/part%02d.cc", build, int(sources / together))
        printf "#include \"%s\"\n", $1 > part
        sources += 1
    }'
cp "$rocksdb/build_version.cc" "$build/"
# Warnings are its authors' business; without debug information, which is twenty times as big.
# shellcheck disable=SC2086 # $machine_flags is a list of words
set -- "$compiler" "$optimise" $machine_flags -std=c++20 -include cstdint -w -fPIC -ffunction-sections -fdata-sections \
    "-I$rocksdb/rocksdb/include" "-I$rocksdb/rocksdb" "-I$rocksdb" "-I$lz4/liblz4/lib" -DLZ4=1 -DNDEBUG=1 \
    -DHAVE_ALIGNED_NEW -DHAVE_UINT128_EXTENSION -DOS_LINUX -DROCKSDB_PLATFORM_POSIX -DROCKSDB_LIB_IO_POSIX \
    -DROCKSDB_SCHED_GETCPU_PRESENT -DROCKSDB_AUXV_GETAUXVAL_PRESENT -DROCKSDB_FALLOCATE_PRESENT \
    -DROCKSDB_RANGESYNC_PRESENT
(cd "$build" && printf '%s\n' *.cc | xargs -P "$jobs" -I '{}' "$@" -c '{}' -o '{}.o') ||
    { echo "setup: RocksDB does not compile, see above" >&2; exit 1; }
rm -f "$place/key"
ar crs "$build/librocksdb.a" "$build"/*.o
mv "$build/librocksdb.a" "$place/librocksdb.a"
printf '%s\n' "$key" >"$place/key"
rm -rf "$build"
