#!/bin/sh
# Checks the alert rules and runs their tests. Without promtool, unpacks it from Debian's package:
# installing that would start a Prometheus server.
set -eu
cd "$(dirname "$0")/../deploy/prometheus"

cache=${XDG_CACHE_HOME:-$HOME/.cache}/metastore/promtool
PATH=$PATH:$cache

unpack() (
    mkdir -p "$cache" && work=$(mktemp -d "$cache/new.XXXXXX") && cd "$work" || exit 1
    trap 'rm -rf "$work"' EXIT
    # Since Debian 13 it has a package of its own.
    { apt-get download -qq promtool 2>/dev/null || apt-get download -qq prometheus; } &&
        dpkg-deb --extract ./*.deb . && mv usr/bin/promtool "$cache/"
)

if ! command -v promtool >/dev/null && ! unpack; then
    echo "SKIPPED: promtool is not installed"
    exit 0
fi
promtool check rules metastore.rules.yml
promtool test rules tests.yml
