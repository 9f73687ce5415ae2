#!/usr/bin/env bash
# Fails unless a program needs nothing but glibc 2.31 and its libgcc. Usage: glibc.sh PROGRAM
set -euo pipefail
export LC_ALL=C

program=${1:?usage: glibc.sh PROGRAM}
status=0
refuse() { echo "release: $program $*" >&2; status=1; }
at_most() { printf '%s\n' "$1" "$2" | sort --version-sort --check=quiet; }

headers=$(objdump --private-headers "$program")
[[ $headers == *elf64-x86-64* ]] || refuse "is not for x86-64"
while read -r tag value _ version; do
    case "$tag $value" in
        "NEEDED "lib[cm].so.6 | "NEEDED libdl.so.2" | "NEEDED libpthread.so.0") ;;
        "NEEDED librt.so.1" | "NEEDED libgcc_s.so.1" | "NEEDED ld-linux-x86-64.so.2") ;;
        NEEDED*) refuse "needs the library $value" ;;
        RPATH* | RUNPATH*) refuse "searches $value for libraries" ;;
    esac
    # Versions without a number, such as GLIBC_ABI_DT_RELR, sort last and are refused too.
    case $version in
        GLIBC_*) at_most "$version" GLIBC_2.31 || refuse "needs $version, but must run on 2.31" ;;
        GCC_*) at_most "$version" GCC_7.0.0 || refuse "needs $version of libgcc" ;;
    esac
done <<<"$headers"
exit $status
