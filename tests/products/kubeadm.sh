#!/usr/bin/env bash
# Runs the static pod that kubeadm writes for the configuration in docs/kubeadm.md, from the files of
# the image that stands in for etcd's. Needs root. No kubelet takes part.
source=$(cd "$(dirname "$0")/../.." && pwd)
if [ "$(id -u)" -eq 0 ] && [ -z "${HAS_NAMESPACE:-}" ]; then
    # The pod uses the host's network and etcd's standard ports.
    # shellcheck source=tests/products/common.sh
    (. "$source/tests/products/common.sh" && install kubeadm kubernetes-node) || exit
    HAS_NAMESPACE=1 exec unshare --net "$0" "$@"
fi
# shellcheck source=tests/products/common.sh
. "$source/tests/products/common.sh"
[ -n "${HAS_NAMESPACE:-}" ] || not_run "a root of its own and a network namespace need root"
install kubeadm kubernetes-node
address=10.79.0.1
ip link set lo up
ip address add $address/32 dev lo

"$source/scripts/release/image-root.sh" "$program" root
# shellcheck disable=SC2016 # the fence of a block of code
sed -n '/^```yaml/,/^```/{/```/!p}' "$source/docs/kubeadm.md" >root/kubeadm.yaml
cat >>root/kubeadm.yaml <<END
kubernetesVersion: $(kubeadm version --output short)
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: {advertiseAddress: $address}
nodeRegistration: {name: node, criSocket: "unix:///none"}
END
for phase in "certs etcd-ca" "certs etcd-server" "certs etcd-peer" "etcd local"; do
    # shellcheck disable=SC2086 # two words
    kubeadm --rootfs "$PWD/root" init phase $phase --config /kubeadm.yaml >>kubeadm.log 2>&1
done

pod=root/etc/kubernetes/manifests/etcd.yaml
image=$(sed -n 's/^docker push //p' "$source/docs/kubeadm.md")
await "the pod names the image" grep --fixed-strings "image: $image" $pod
mapfile -t command < <(sed -n '/- command:/,/image:/s/^    - //p' $pod)
path=$(sed -n 's/^ENV //p' "$source/deploy/image/etcd.Dockerfile")
env --ignore-environment "$path" "$(command -v chroot)" root "${command[@]}" 2>etcd.log &
mapfile -t probes < <(sed -n '/httpGet:/,/scheme:/s/^ *path: //p' $pod | sort --unique)
[ ${#probes[@]} -gt 0 ]
for probe in "${probes[@]}"; do
    await "the probe $probe passes" curl --fail "http://127.0.0.1:2381$probe"
done
