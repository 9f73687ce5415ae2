#!/usr/bin/env bash
# Tries `cargo install --path` and `cargo install --git` as docs/install.md has them, and starts
# both programs. The second installs the last commit.
#
# The builds are unoptimised and share their dependencies with `make run`. So this shows that the
# commands work and which of them gets the processor flags, but not how fast the programs are.
set -euo pipefail
cd "$(dirname "$0")/.."

fail() { echo "cargo-install: $*" >&2; exit 1; }

scripts/rocksdb.sh install
prebuilt=$(scripts/rocksdb.sh print)
[ -n "$prebuilt" ] || { echo "SKIPPED: there is no prebuilt RocksDB"; exit 0; }
# shellcheck disable=SC2086,SC2163 # a list of assignments
export $prebuilt
if command -v ccache >/dev/null; then export CC=${CC:-ccache cc} CXX=${CXX:-ccache c++}; fi
unset CXXFLAGS CXXFLAGS_x86_64_unknown_linux_gnu
target=$(realpath --canonicalize-missing "${CARGO_TARGET_DIR:-target}")
work=$(mktemp -d)
pid=
trap '[ -z "$pid" ] || kill "$pid" || true; rm -rf "$work"' EXIT

# Usage: try NAME WARNINGS ARGUMENT..., where WARNINGS is the number of lines about the flags.
try() {
    local root=$work/$1 host=127.52.$((RANDOM % 256)).1
    # Without debug assertions, the program takes itself for an optimised one.
    cargo install --locked "${@:3}" --root "$root" --target-dir "$target" --debug \
        --config "$PWD/.cargo/quick.toml" \
        --config profile.dev.package.metastore.debug-assertions=false
    [ "$(ls "$root/bin")" = metastore ] || fail "$1: installed $(ls "$root/bin")"
    "$root/bin/metastore" --data-dir "$root/data" --host "$host" --cluster "http://$host:12379" \
        2>"$root/log" &
    pid=$!
    curl -fsS --noproxy '*' --retry 30 --retry-delay 1 --retry-connrefused \
        -XPUT -d value "http://$host:12380/key" || fail "$1: $(cat "$root/log")"
    kill "$pid"
    wait "$pid"
    pid=
    if [ "$(uname -sm)" = "Linux x86_64" ]; then
        [ "$(grep -c 'CRC instructions' "$root/log")" = "$2" ] ||
            fail "$1: expected $2 lines about the processor flags: $(cat "$root/log")"
    fi
    echo "cargo-install: $1 works"
}

try path 0 --path .
try git 1 --git "file://$PWD" metastore
