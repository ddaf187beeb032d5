#!/bin/sh
# Cargo's RUSTC_WRAPPER for run.sh: adds libFuzzer's coverage counters to the packages in BRAID_FUZZ_PACKAGES.
case " $BRAID_FUZZ_PACKAGES " in
*" ${CARGO_PKG_NAME:-} "*)
    set -- "$@" -Cpasses=sancov-module
    for option in level=4 inline-8bit-counters pc-table trace-compares; do
        set -- "$@" "-Cllvm-args=-sanitizer-coverage-$option"
    done
    ;;
esac
exec "$@"
