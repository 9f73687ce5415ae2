#!/usr/bin/env bash
# Checks the Helm chart, and that the manifests in deploy/kubernetes are what it renders.
# Usage: manifests.sh [--write | PROGRAM]
#
# --write renders the manifests again. With a program, its pods are then run as processes, which
# needs root. Exit code 77 means that a check cannot run here.
set -euo pipefail
argument=${1:-}
if [ -f "$argument" ]; then argument=$(realpath "$argument"); fi
cd "$(dirname "$0")/.."

chart=deploy/helm/metastore
# The oldest version that the chart supports, and the newest for which there is a schema.
kubernetes_versions=(1.28 1.37)
cache=${XDG_CACHE_HOME:-$HOME/.cache}/metastore/manifests
PATH=$cache/python/bin:$PATH:$cache/helm/bin
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

not_run() {
    echo "NOT RUN: $*" >&2
    exit 77
}

install_tools() {
    local conda
    if ! command -v helm >/dev/null; then
        conda=$(command -v micromamba || command -v mamba || command -v conda) ||
            not_run "there is no helm, and no micromamba, mamba or conda to install it with"
        "$conda" create --yes --quiet --prefix "$cache/helm" --override-channels \
            --channel conda-forge kubernetes-helm >/dev/null || not_run "helm cannot be installed"
    fi
    if ! cmp -s tests/pods/requirements.txt "$cache/requirements.txt"; then
        scripts/deps.sh venv
        python3 -m venv --clear "$cache/python"
        "$cache/python/bin/pip" install --quiet --disable-pip-version-check \
            --requirement tests/pods/requirements.txt || not_run "the schemas cannot be installed"
        cp tests/pods/requirements.txt "$cache/"
    fi
}

# Renders the chart. Versions of helm differ in the comments and the empty lines that they add.
render() {
    echo "# Made of $chart by scripts/manifests.sh. docs/kubernetes.md is the manual."
    helm template metastore "$chart" --kube-version "${kubernetes_versions[0]}" "$@" |
        sed '/^# Source: /d; /^$/d'
}

install_tools
mkdir -p "$work/kubernetes/restore"
render >"$work/kubernetes/metastore.yaml"
render --set restore.enabled=true --show-only templates/restore.yaml \
    >"$work/kubernetes/restore/job.yaml"
render --set tls.secretName=metastore-tls >"$work/tls.yaml"
render --set restore.enabled=true,restore.file=a.db,replicas=5,storageClassName=fast \
    --set oneMemberPerNode=false,imagePullSecrets[0].name=registry >"$work/others.yaml"
if [ "$argument" = --write ]; then cp -R "$work/kubernetes" deploy/; fi

helm lint --strict --quiet "$chart" --kube-version "${kubernetes_versions[0]}"
diff --recursive --unified deploy/kubernetes "$work/kubernetes" ||
    { echo "manifests: change the chart, and run scripts/manifests.sh --write" >&2; exit 1; }
for version in "${kubernetes_versions[@]}"; do
    kubernetes-validate --strict --quiet --kubernetes-version "$version" \
        "$work"/*.yaml "$work"/kubernetes/*.yaml "$work"/kubernetes/restore/*.yaml
done
echo "manifests: the chart and the manifests are valid"

if [ -f "$argument" ]; then
    if [ "$(id -u)" -ne 0 ] || ! unshare --net --mount true; then
        not_run "the pods need root, and namespaces"
    fi
    scripts/release/image-root.sh "$argument" "$work/image"
    # With a namespace of its own for processes, none of them outlives the test.
    unshare --net --mount --pid --fork --kill-child --mount-proc \
        python3 -B tests/pods/scenes.py "$work"
fi
