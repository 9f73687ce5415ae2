#!/usr/bin/env bash
# Collects the licences of everything in the program. Usage: licenses.sh DIRECTORY
set -euo pipefail
export LC_ALL=C

mkdir -p "${1:?usage: licenses.sh DIRECTORY}"
out=$(realpath "$1")
cd "$(dirname "$0")/../.."
platform=x86_64-unknown-linux-gnu
names='(.*/)?((un)?licen[cs]e|copying|copyright|notice)[^/]*'

used=$(cargo tree --locked --package metastore --target $platform --edges normal --prefix none)
crates=$(cargo metadata --locked --format-version 1 --filter-platform $platform | jq --raw-output '
    .packages[] | select(.source)
    | [.name, .version, .manifest_path, .license // "", (.authors | join(", "))] | join("|")' | sort)

cat >"$out/INDEX" <<END
metastore contains the following software. The directory of each crate has its licence files,
including those of the C and C++ libraries in it. For crates that ship none, see the standard
texts in rust/licenses.

Rust's standard library: MIT OR Apache-2.0
GCC's C++ runtime: GPL-3.0-or-later WITH GCC-exception-3.1
The names of the fields of Kubernetes' objects, from k8s.io/api: Apache-2.0; by The Kubernetes Authors
END
while IFS='|' read -r name version manifest license authors; do
    [[ $used$'\n' == *$'\n'"$name v$version"[$' \n']* ]] || continue
    echo "$name $version: ${license:-see its files}${authors:+; by $authors}" >>"$out/INDEX"
    cd "$(dirname "$manifest")"
    find . -type f -regextype posix-extended -iregex "$names" ! -name '*.rs' \
        -exec install -D -m 644 {} "$out/$name-$version/{}" \;
    if [ -z "$license" ] && [ ! -d "$out/$name-$version" ]; then
        echo "release: $name $version has no licence" >&2
        exit 1
    fi
    cd "$OLDPWD"
done <<<"$crates"

mkdir -p "$out/rust"
cp -r "$(rustc --print sysroot)"/share/doc/rust/{COPYRIGHT-library.html,licenses} "$out/rust/"
