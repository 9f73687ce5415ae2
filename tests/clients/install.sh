#!/bin/sh
# Installs the clients that tests/program/clients.rs runs, into the given directory: two Python clients in a
# virtual environment, a Node client and a browser driver. With conda, it also installs SeaweedFS, the
# S3 server of `make backup`. Existing installations remain. Etcdctl and Chromium are packages of the
# system.
set -eu

if [ $# -ne 1 ]; then
    echo "usage: install.sh DIRECTORY" >&2
    exit 2
fi
here=$(cd "$(dirname "$0")" && pwd)
mkdir -p "$1"
cd "$1"
if ! cmp -s "$here/requirements.txt" requirements.txt; then
    python3 -m venv python
    python/bin/pip install --quiet --disable-pip-version-check -r "$here/requirements.txt"
    cp "$here/requirements.txt" requirements.txt
fi
if [ ! -d node_modules/etcd3 ] || ! cmp -s "$here/package.json" package.json; then
    cp "$here/package.json" package.json
    npm install --silent --no-audit --no-fund
fi
cp "$here/client.py" "$here/gateway_client.py" "$here/client.js" "$here"/page*.mjs .
cp -R "$here/kubernetes" .
for conda in micromamba mamba conda; do
    if [ ! -x seaweedfs/bin/weed ] && command -v $conda >/dev/null; then
        $conda create --yes --quiet --prefix "$PWD/seaweedfs" --override-channels \
            --channel conda-forge seaweedfs=4.18 >/dev/null
    fi
done
