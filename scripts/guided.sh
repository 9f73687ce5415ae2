#!/bin/sh
# Runs coverage-guided fuzzing of decoders, and of a member that listens. Usage: guided.sh DIRECTORY
# RUNS SEED TARGET... Builds in the directory, and keeps each target's corpus there for the next
# run. Fails when an input fails, or when fewer inputs ran than requested.
set -eu

mkdir -p "$1"
dir=$(cd "$1" && pwd) runs=$2 seed=$3
shift 3
cd "$(dirname "$0")/.."
host=$(rustc -vV | sed -n 's/^host: //p')

# Built with the checks of a debug build, but without a sanitizer, which would need a nightly
# compiler. The code that reads bytes here is safe Rust. RocksDB is not, but a sanitizer would not
# instrument it.
CARGO_PROFILE_RELEASE_LTO=off CARGO_PROFILE_RELEASE_CODEGEN_UNITS=16 \
    cargo fuzz build --fuzz-dir crates/fuzz --sanitizer none --target "$host" \
    --target-dir "$dir" --features guided guided

echo "seed $seed"
echo
echo "| target | inputs | kept, for new code | counters of code reached | seconds |"
echo "|---|---|---|---|---|"
failed=
for target; do
    corpus=$dir/corpus/$target failures=$dir/failures/$target log=$dir/$target.log
    mkdir -p "$corpus" "$failures"
    started=$(date +%s)
    # libFuzzer prints progress only at powers of two.
    METASTORE_FUZZ_TARGET=$target "$dir/$host/release/guided" "$corpus" \
        -runs="$runs" -seed="$seed" -max_len=65536 -len_control=0 -timeout=60 \
        -rss_limit_mb=4096 -reload=0 -artifact_prefix="$failures/" \
        >"$log" 2>&1 &
    fuzzer=$!
    trap 'kill "$fuzzer"' EXIT
    told=
    while kill -0 "$fuzzer" 2>/dev/null; do
        sleep 1
        line=$(grep -a '^#' "$log" | tail -n 1)
        [ "$line" = "$told" ] || echo "$target: $line" >&2
        told=$line
    done
    trap - EXIT
    code=0
    wait "$fuzzer" || code=$?
    done=$(sed -n 's/^Done \([0-9]*\) runs.*/\1/p' "$log")
    cover=$(sed -n 's/.* cov: \([0-9]*\) .*/\1/p' "$log" | tail -n 1)
    kept=$(find "$corpus" -type f | wc -l)
    echo "| $target | ${done:-0} | $kept | ${cover:-0} | $(($(date +%s) - started)) |"
    if [ "$code" -ne 0 ] || [ "${done:-0}" -lt "$runs" ]; then
        failed="$failed $target"
        tail -n 40 "$log" >&2
        echo "guided: $target ended with code $code after ${done:-fewer than $runs} inputs; again:" >&2
        echo "    METASTORE_FUZZ_TARGET=$target $dir/$host/release/guided $failures/crash-..." >&2
    fi
done
if [ -n "$failed" ]; then
    echo "guided: failed:$failed" >&2
    exit 1
fi
