# Shared by the tests of products on metastore. Each takes PROGRAM and DIRECTORY, both absolute,
# where DIRECTORY keeps the installed products. Exit code 77 means that a test cannot run here.
set -euo pipefail

program=$1
products=$2
# shellcheck disable=SC2034 # the tests read it
scripts=$(cd "$(dirname "$0")" && pwd)
work=$(mktemp -d)
cd "$work"
ln -s "$program" etcd
# A loopback address of its own leaves the test the standard ports.
ip=127.$((RANDOM % 200 + 20)).$((RANDOM % 250)).1
export no_proxy='*' NO_PROXY='*'

finish() {
    local code=$?
    # shellcheck disable=SC2046 # a list of words
    kill -"${stop_signal:-KILL}" $(jobs -p) 2>/dev/null || true
    wait 2>/dev/null
    if [ $code -ne 0 ] && [ $code -ne 77 ]; then tail -n 30 ./*.log; fi
    rm -rf "$work"
}
trap finish EXIT

not_run() { echo "NOT RUN: $*" >&2; exit 77; }

# Installs packages of conda-forge once, in the directory NAME. Usage: install NAME PACKAGE...
install() {
    local prefix=$products/$1 conda
    shift
    PATH=$prefix/bin:$PATH
    if [ -e "$prefix/installed" ]; then return; fi
    conda=$(command -v micromamba || command -v mamba || command -v conda) ||
        not_run "there is no micromamba, mamba or conda to install $* with"
    rm -rf "$prefix"
    "$conda" create --yes --quiet --prefix "$prefix" --override-channels --channel conda-forge "$@" ||
        not_run "$* cannot be installed"
    touch "$prefix/installed"
}

# Repeats a command until it succeeds. Usage: await DESCRIPTION COMMAND...
await() {
    local description=$1 deadline=$((SECONDS + 180))
    shift
    until "$@" >/dev/null 2>&1; do
        if [ $SECONDS -gt $deadline ]; then echo "FAILED: $description"; exit 1; fi
        sleep 0.2
    done
    echo "ok: $description"
}
