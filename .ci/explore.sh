#!/bin/sh
# For `make explore`: runs the tests that `make test-all` leaves out, which check the checkers. Then runs random tests with new seeds, until
# the time is up or one finds something.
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

# New seeds are worth trying even if a checker misses one kind of fault, so this failure is reported at the end.
checkers=0
"$CARGO" nextest run --locked --workspace --profile explore || checkers=$?

# The simulation runs its seeds in batches, so that the clock is checked often. The tests outside it run after every twentieth batch.
batch=100
others='test(/^(api::differential|operations::concurrent_admin|backups::concurrent)::/) & binary(=cluster) | test(what_a_command_has_promised)'
end=$(($(date +%s) + 60 * minutes)) first=$seed

found() {
    echo "explore: something was found, see above. Write its faults out as a test: docs/testing.md#new-seeds" >&2
    exit 1
}

while [ "$(date +%s)" -lt "$end" ]; do
    echo "explore: seeds $seed to $((seed + batch - 1))"
    "$simulation" "$seed" $((seed + batch - 1)) || found
    if [ $(((seed - first) % (20 * batch))) = 0 ]; then
        BRAID_TEST_SEED=$seed "$CARGO" nextest run --locked --workspace --profile all -E "$others" || found
    fi
    seed=$((seed + batch))
done
echo "explore: seeds $first to $((seed - 1)) have found nothing"
if [ "$checkers" != 0 ]; then
    echo "explore: a test of the checkers has failed, see the first run above: docs/testing.md#testing-the-checkers" >&2
    exit 1
fi
