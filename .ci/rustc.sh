#!/bin/sh
# cargo calls this for braid's own crates, with the compiler's command line (.cargo/config.toml, which .ci/setup.sh writes).
#
# The program with a crate's unit tests contains the whole crate once more. For the crates below, optimising that copy takes far longer than
# their tests run, so it is not optimised. Cargo's profiles cannot say that: they apply to a library and its tests alike, and
# the servers need the optimisation.
case " $* " in
*" --test "*"opt-level=1 "* | *"opt-level=1 "*" --test "*)
    case $CARGO_CRATE_NAME in
    braid_backup | braid_common | braid_placement | braid_placement_client | braid_proto | braid_proxy | braid_simulation | braid_store | \
        braid_store_client | service) exec "$@" -C opt-level=0 ;;
    esac
    ;;
esac
exec "$@"
