#!/bin/sh
# For `make check`: lints and tests the crates that have changed, without the tests that start stores or whole clusters.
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
    # Each of these files belongs to one of two crates (proto/generate.rs). The other crate is not compiled again.
    proto/proto/braid/*) echo braid-proto && echo braid-control && return ;;
    # Its tests check the links and the navigation.
    *.md) echo braid-scripts && return ;;
    # The root package, whose tests all start clusters.
    tests/cluster/* | tests/compat/rust/* | docs/examples/*.rs | build.rs) echo braid && return ;;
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

# Test programs are selected before the build: one that is only filtered out is still compiled.
changed='' whole='' unit='' status=0
for crate in $crates; do
    changed="$changed -p $crate"
    case $crate in
    braid-store | braid-loadtest | braid-simulation) unit="$unit -p $crate" ;;
    braid | braid-features | braid-fuzz) ;; # They have no such tests.
    *) whole="$whole -p $crate" ;;
    esac
done
# shellcheck disable=SC2086 # lists of words
{
    [ -z "$changed" ] || "$CARGO" clippy --locked $changed --all-targets -- -D warnings
    [ -z "$whole" ] || "$CARGO" nextest run --locked $whole || status=$?
    [ -z "$unit" ] || "$CARGO" nextest run --locked $unit --lib || status=$?
}
# Comments anywhere cite rules of docs/protocol.md, which names tests anywhere.
"$CARGO" nextest run --locked -p braid-proto --test rules || status=$?
# shellcheck disable=SC2086 # one line for all
echo "check: checked" ${crates:-"no crate, because none has changed since $since; see SINCE in the Makefile"}
exit $status
