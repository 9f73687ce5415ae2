#!/bin/sh
# Builds a release of etcd from its Go modules, with etcdutl beside it, and prints the path of etcd.
# Usage: etcd.sh DIRECTORY VERSION, where VERSION is 3.5.0 or later, or `latest`. Exits with code 77
# if Go is not installed.
set -eu

dir=$1
version=$2
module=go.etcd.io/etcd/server/v3
utility=go.etcd.io/etcd/etcdutl/v3

command -v go >/dev/null 2>&1 || { echo "NOT RUN: there is no Go to build etcd with" >&2; exit 77; }
case $version in
    latest) version=$(go list -m -f '{{.Version}}' "$module@latest") ;;
    *) version=v${version#v} ;;
esac
program=$dir/$version/etcd
if [ ! -x "$program" ] || [ ! -x "${program}utl" ]; then
    echo "etcd: building $version" >&2
    rm -rf "$dir/source"
    mkdir -p "$dir/source" "$dir/$version"
    cat > "$dir/source/main.go" <<'END'
package main

import (
	"os"

	"go.etcd.io/etcd/server/v3/etcdmain"
)

func main() { etcdmain.Main(os.Args) }
END
    (
        cd "$dir/source"
        go mod init metastore.test/etcd
        go get "$module@$version" "$utility@$version"
        go build -mod=mod -o etcd .
        go build -mod=mod -o etcdutl "$utility"
    ) >&2
    mv "$dir/source/etcd" "$dir/source/etcdutl" "$dir/$version"
    rm -rf "$dir/source"
fi
echo "$program"
