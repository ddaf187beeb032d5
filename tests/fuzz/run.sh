#!/bin/bash
# For `make fuzz`: builds the fuzzer and runs the targets side by side. With 0 minutes, they only check the inputs that they have.
#
#   tests/fuzz/run.sh MINUTES [TARGET...]
set -euo pipefail
cd "$(dirname "$0")/../.."
out=${CARGO_TARGET_DIR:-target}
fuzzer=$out/debug/examples/fuzz
minutes=${1:-} targets=("${@:2}")
mapfile -t known < <(basename -s .rs tests/fuzz/src/targets/*.rs)
((${#targets[@]})) || targets=("${known[@]}")
for target in "${targets[@]}"; do
    if [[ ! $minutes =~ ^(0|[1-9][0-9]*)$ || " ${known[*]} " != *" $target "* ]]; then
        echo "fuzz: try: make fuzz MINUTES=10 TARGETS='${known[*]}'" >&2
        exit 2
    fi
done

# Cargo does not see what the wrapper adds. Settings that no other build has keep these packages apart from their plain forms.
export BRAID_FUZZ_PACKAGES="braid-fuzz braid-archive braid-bolt saphyr-parser x509-cert"
settings=()
for package in $BRAID_FUZZ_PACKAGES; do
    for setting in opt-level=2 codegen-units=1 incremental=false; do
        settings+=(--config "profile.dev.package.$package.$setting")
    done
done
RUSTC_WRAPPER=$PWD/tests/fuzz/instrument.sh \
    "${CARGO:-cargo}" build --locked --workspace --example fuzz --features braid-fuzz/libfuzzer "${settings[@]}"

limit=-max_total_time=$((60 * minutes))
((minutes)) || limit=-runs=0
trap 'jobs -pr | xargs -r kill' EXIT
declare -A pids
for target in "${targets[@]}"; do
    folder=$out/fuzz/$target
    mkdir -p "$folder/corpus"
    BRAID_FUZZ_TARGET=$target BRAID_FUZZ_CORPUS=$folder/corpus \
        "$fuzzer" "$limit" -max_len=20000 -timeout=20 -artifact_prefix="$folder/" "$folder/corpus" >"$folder/log" 2>&1 &
    pids[$target]=$!
done
echo "fuzz: running ${targets[*]} for $minutes min; logs are in $out/fuzz"

status=0
for target in "${targets[@]}"; do
    log=$out/fuzz/$target/log
    if wait "${pids[$target]}"; then
        awk -v target="$target" '$2 == "DONE" { print "fuzz: " target ": " substr($1, 2) " runs, " $4 " edges, nothing found" }' "$log"
    else
        tail -n 20 "$log" >&2
        echo "fuzz: $target has failed; to repeat an input: BRAID_FUZZ_TARGET=$target $fuzzer FILE" >&2
        status=1
    fi
done
exit $status
