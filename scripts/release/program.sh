#!/bin/sh
# Builds the optimised program for a release, and prints its path. Usage: program.sh DIRECTORY, where
# DIRECTORY is cargo's target directory.
#
# A program needs the glibc that it was linked with, or a later one. So this uses conda-forge's
# compiler with an old glibc instead of the system's, and links the C++ runtime statically.
set -eu

fail() { echo "release: $*" >&2; exit 1; }

gcc=16.2.0
glibc=2.28
[ "$(uname -sm)" = "Linux x86_64" ] || fail "releases are built on Linux for x86-64"
mkdir -p "$1"
target=$(cd "$1" && pwd)
cd "$(dirname "$0")/../.."
toolchain=${XDG_CACHE_HOME:-$HOME/.cache}/metastore/gcc-$gcc-glibc-$glibc
tools=$toolchain/bin/x86_64-conda-linux-gnu
# Holds only the static C++ runtime, so that the linker finds it before the shared one. It is made
# last: an installation without it was interrupted.
static=$toolchain/static

if [ ! -e "$static/libstdc++.a" ]; then
    conda=$(command -v micromamba || command -v mamba || command -v conda) ||
        fail "please install micromamba, mamba or conda, which provide the compiler"
    rm -rf "$toolchain"
    "$conda" create --yes --quiet --prefix "$toolchain" --override-channels --channel conda-forge \
        "gxx_linux-64=$gcc" "sysroot_linux-64=$glibc" >&2
    # The package makes every program search its own directory for libraries.
    specs=$("$tools-gcc" -print-file-name=specs)
    sed -i "s|-rpath $toolchain/lib||" "$specs"
    mkdir "$static"
    cp "$("$tools-g++" -print-file-name=libstdc++.a)" "$static/"
fi

# Keeps the builder's paths out of the program, so that equal sources give equal bytes.
c_flags=
rust_flags="-Lnative=$static"
rename() {
    c_flags="$c_flags -ffile-prefix-map=$1=$2"
    rust_flags="$rust_flags --remap-path-prefix=$1=$2"
}
cargo fetch --locked --target x86_64-unknown-linux-gnu >&2
for crates in "${CARGO_HOME:-$HOME/.cargo}"/registry/src/*; do rename "$crates" /crates; done
rename "$toolchain" /gcc
# With the component rust-src, rustc names the local copy of the standard library.
rename "$(rustc --print sysroot)/lib/rustlib/src/rust" \
    "/rustc/$(rustc -vV | sed -n 's/^commit-hash: //p')"
# The last matching prefix wins, and the target directory may lie in the checkout.
rename "$(pwd -P)" /metastore
rename "$target" /target

# A release names exactly its commit, also if the code has not changed since the last build.
CARGO_TARGET_DIR="$target" cargo clean --locked --release --package metastore >&2

cache=$(command -v ccache || true)
env -u ROCKSDB_LIB_DIR -u ROCKSDB_INCLUDE_DIR \
    CC="${cache:+ccache }$tools-gcc" CXX="${cache:+ccache }$tools-g++" AR="$tools-ar" \
    CFLAGS="$c_flags" CXXFLAGS="$c_flags" RUSTFLAGS="$rust_flags" \
    CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_LINKER="$tools-gcc" CARGO_TARGET_DIR="$target" \
    CARGO_PROFILE_RELEASE_DEBUG=false CARGO_PROFILE_RELEASE_STRIP=debuginfo \
    cargo build --locked --release --package metastore --bin metastore >&2
program=$target/release/metastore
if grep -qF -e "$target" -e "$toolchain" "$program"; then
    fail "the program names a directory of this build, so another build would differ"
fi
echo "$program"
