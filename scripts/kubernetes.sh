#!/bin/sh
# Runs the tests of Kubernetes' API server for its storage in etcd against metastore. Usage:
# kubernetes.sh PROGRAM DIRECTORY, both absolute, where DIRECTORY is for generated files.
# tests/kubernetes/go.mod names the version. An overlay replaces the one file that starts etcd.
# Exits with code 77 if the tests cannot run here.
set -eu

program=$1
dir=$2
module=k8s.io/apiserver

not_run() { echo "NOT RUN: $*" >&2; exit 77; }

command -v go >/dev/null 2>&1 || not_run "there is no Go to run Kubernetes' tests with"
cd "$(dirname "$0")/../tests/kubernetes"
packages=$(sed -n 's/^\t_ "\(.*\)"$/\1/p' packages.go)
go mod download || not_run "the modules of Kubernetes' tests cannot be fetched"

# Go takes no overlay for a path in its module cache, so the module gets a second path.
mkdir -p "$dir"
ln -sfn "$(go list -m -f '{{.Dir}}' $module)" "$dir/apiserver"
cp go.mod go.sum "$dir/"
go mod edit -replace "$module=$dir/apiserver" "$dir/go.mod"
server=testserver/test_server.go
printf '{"Replace": {"%s": "%s"}}\n' "$dir/apiserver/pkg/storage/etcd3/$server" "$PWD/$server" \
    >"$dir/overlay.json"

go_test() {
    # shellcheck disable=SC2086 # a list of words
    METASTORE_PROGRAM=$program \
        go test -modfile "$dir/go.mod" -overlay "$dir/overlay.json" -vet off "$@" $packages
}
# Compile on all processors. Then run one package at a time, because each starts many members.
go_test -exec true >/dev/null
go_test -p 1 -count 1
