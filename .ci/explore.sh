#!/bin/sh
# For `make explore`: runs the tests that `make test-all` leaves out, which check the checkers. Then runs the random tests and the
# simulation with new seeds. A finding stops nothing: the summary at the end has a count and a seed for each kind of finding.
#
#   .ci/explore.sh SIMULATION MINUTES [FIRST_SEED]
set -eu
cd "$(dirname "$0")/.."
: "${CARGO:=cargo}"
simulation=$1 minutes=$2 seed=${3:-$(od -An -N4 -tu4 /dev/urandom | tr -d ' ')}
for number in "$minutes" "$seed"; do
    case $number in
    '' | 0* | *[!0-9]*)
        echo "explore: '$number' is not a positive whole number; try: make explore MINUTES=60 SEED=8520001" >&2
        exit 2
        ;;
    esac
done

failed=''
fail() {
    failed="${failed}explore: $1
"
}

"$CARGO" nextest run --locked --workspace --profile explore ||
    fail "a test of the checkers has failed, see the first run above and docs/testing.md#testing-the-checkers"

# The random tests outside the simulation run once for every 20 minutes of it.
others='test(/^(api::differential|operations::concurrent_admin|backups::concurrent|resources::memory_pressure)::/) & binary(=cluster) | test(what_a_command_has_promised)'
for round in $(seq 0 $(((minutes - 1) / 20))); do
    other_seed=$((seed + 2000 * round))
    BRAID_TEST_SEED=$other_seed "$CARGO" nextest run --locked --workspace --profile all -E "$others" ||
        fail "a random test outside the simulation has failed with BRAID_TEST_SEED=$other_seed, see above"
done

echo "explore: simulating seeds from $seed on, for $minutes minutes"
"$simulation" --minutes "$minutes" "$seed" ||
    fail "the simulation has found something. Write its faults out as a test: docs/testing.md#new-seeds"

if [ -n "$failed" ]; then
    printf '%s' "$failed" >&2
    exit 1
fi
echo "explore: nothing was found"
