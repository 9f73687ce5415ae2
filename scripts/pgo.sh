#!/bin/sh
# Creates a profile for profile-guided optimization (PGO). Builds an instrumented program, runs the
# loads of `make bench` on three members, and merges their counters into the given file.
set -eu
cd "$(dirname "$0")/.."
learned=$1
target=$(dirname "$learned")
counts=$target/counts

# Finds an llvm-profdata that can read this compiler's profiles. Tries it on a small program first,
# before the long build of the large one.
find_tool() {
    rm -rf "$counts"
    mkdir -p "$counts"
    echo 'fn main() {}' | rustc -Cprofile-generate="$counts" -o "$counts/sample" -
    "$counts/sample"
    host=$(rustc -vV | sed -n 's/^host: //p')
    for tool in "$(rustc --print sysroot)/lib/rustlib/$host/bin/llvm-profdata" llvm-profdata \
        $(find /usr/bin -name 'llvm-profdata-*' | sort -rV); do
        if "$tool" merge -o "$counts/sample.profdata" "$counts"/*.profraw 2>/dev/null; then
            return 0
        fi
    done
    echo "pgo: no llvm-profdata reads what $(rustc --version) writes:" \
        "run \`rustup component add llvm-tools\`, or install a newer LLVM" >&2
    return 1
}

find_tool
RUSTFLAGS="${RUSTFLAGS:-} -Cprofile-generate=$counts --cfg metastore_counts" \
    "${CARGO:-cargo}" build --profile pgo --workspace --bins --test tidy --target-dir "$target"
# Remove the counters that macros wrote during the build.
rm -f "$counts"/*.profraw
"$target/pgo/metastore-compare" --metastore "$target/pgo/metastore" --alone --rounds 1 --only loads
"$tool" merge -o "$learned" "$counts"/*.profraw
rm -rf "$counts"
