#!/bin/sh
# For `make check`: tests the crates that have changed, without the tests that start stores or whole clusters.
#
#   .ci/check.sh            crates with changes that are not committed yet
#   .ci/check.sh COMMIT     also with those committed since this branch left COMMIT
set -eu
cd "$(dirname "$0")/.."
since=${1:-HEAD}
: "${CARGO:=cargo}"

# The crate whose tests judge a file: that of the nearest folder with a Cargo.toml. Files outside of all crates have none.
crate_of() {
    case $1 in
    # A test of the proxy compares its paths with this page.
    docs/operations/ports.md) echo braid-proxy && return ;;
    esac
    folder=$(dirname "$1")
    while [ "$folder" != . ]; do
        if [ -f "$folder/Cargo.toml" ]; then
            sed -n 's/^name = "\(.*\)"$/\1/p' "$folder/Cargo.toml" | head -n 1
            return
        fi
        folder=$(dirname "$folder")
    done
}

files=$(git diff --name-only --merge-base "$since" && git ls-files --others --exclude-standard)
crates=$(printf '%s\n' "$files" | while read -r file; do crate_of "$file"; done | sort -u)

# Comments anywhere cite rules of docs/protocol.md, which names tests anywhere.
filter='binary_id(=braid-proto::rules)'
for crate in $crates; do
    case $crate in
    braid-store | braid-loadtest | braid-simulation) filter="$filter | (package(=$crate) & kind(lib))" ;;
    braid-fuzz) ;; # It has no tests.
    *) filter="$filter | package(=$crate)" ;;
    esac
done
# With -p instead of --workspace, cargo would resolve other features than for `make test`, and compile everything again.
"$CARGO" nextest run --locked --workspace -E "$filter"
echo "check: tested" ${crates:-"no crate, because none has changed since $since; see SINCE in the Makefile"}
