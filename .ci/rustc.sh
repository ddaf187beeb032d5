#!/bin/sh
# cargo calls this for braid's own crates, with the compiler's command line (.cargo/config.toml, which .ci/setup.sh writes).
#
# The program with a crate's unit tests contains the whole crate once more. Optimising that copy takes far longer than its tests run, so it
# is not optimised. Cargo's profiles cannot say that: they apply to a library and its tests alike, and the servers need the optimisation.
case " $* " in
*" --test "*"opt-level=1 "* | *"opt-level=1 "*" --test "*)
    case $CARGO_CRATE_NAME in
    # These tests compute for longer than the optimisation takes.
    braid_host | braid_planner | braid_rows | braid_specification | serializability | stores) ;;
    *) exec "$@" -C opt-level=0 ;;
    esac
    ;;
esac
exec "$@"
