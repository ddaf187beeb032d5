#!/bin/sh
# Prints the functions of the simulated servers that no seed enters.
#
#   tests/simulation/coverage.sh FIRST-SEED LAST-SEED
#
# Needs llvm-profdata and llvm-cov of rustc's LLVM version: `rustup component add llvm-tools`, or their folder in LLVM_BIN.
set -eu

# Cargo calls this file in place of rustc for braid's own crates. So the others are not compiled again, and are not measured.
if [ -n "${BRAID_COVERAGE:-}" ]; then
    exec "$@" -C instrument-coverage
fi

[ $# -eq 2 ] || { echo "usage: $0 FIRST-SEED LAST-SEED" >&2; exit 2; }
cd "$(dirname "$0")/../.."
llvm=${LLVM_BIN:-$(rustc --print target-libdir)/../bin}
if [ ! -x "$llvm/llvm-cov" ]; then
    echo "$llvm has no llvm-cov: run \`rustup component add llvm-tools\`, or name its folder in LLVM_BIN" >&2
    exit 1
fi
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT

BRAID_COVERAGE=1 RUSTC_WORKSPACE_WRAPPER=$PWD/tests/simulation/coverage.sh LLVM_PROFILE_FILE=$work/build/%m.profraw \
    cargo build --locked --workspace --bin braid-simulation
cp "${CARGO_TARGET_DIR:-target}/debug/braid-simulation" "$work/"
status=0
LLVM_PROFILE_FILE=$work/%4m.profraw "$work/braid-simulation" "$1" "$2" || status=$?
"$llvm/llvm-profdata" merge --sparse "$work"/*.profraw -o "$work/counts"

# A generic function is listed once for each of its types, and so is a closure. An `async fn` counts as entered when it is called.
"$llvm/llvm-cov" export --format=lcov --instr-profile="$work/counts" "$work/braid-simulation" placement proxy store > "$work/lcov"
awk -F '[:,]' -v root="$PWD/" '
    $1 == "SF" { file = substr($0, 4); split("", line); split("", calls) }
    $1 == "FN" { line[$3] = $2 }
    $1 == "FNDA" { calls[line[$3]] += $2 }
    $1 == "end_of_record" {
        for (at = 1; (getline text < file) > 0; at++) {
            if (!(at in calls) || !match(text, /fn [a-z_0-9]+/)) continue
            all++
            if (calls[at] > 0) entered++
            else print "never: " substr(file, length(root) + 1) ":" at " " substr(text, RSTART + 3, RLENGTH - 3)
        }
        close(file)
    }
    END { print entered " of " all " functions were entered" }
' "$work/lcov"
exit $status
