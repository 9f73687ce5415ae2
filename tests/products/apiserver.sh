#!/usr/bin/env bash
# Runs Kubernetes' API server on a member that has kubeadm's flags for etcd, with certificates.
. "$(dirname "$0")/common.sh"

install kubernetes kubernetes-server=1.34
# Stands for kubeadm's second client address, 127.0.0.1, where another etcd may listen.
local_ip=${ip%1}2
"$program" cert ca >cert.log
"$program" cert member "$ip,$local_ip" >>cert.log
"$program" cert client kube-apiserver-etcd-client >>cert.log
ca=certs/ca.crt member=certs/member-$ip client=certs/client-kube-apiserver-etcd-client

./etcd --advertise-client-urls="https://$ip:2379" --cert-file="$member.crt" \
    --client-cert-auth=true --data-dir=data --feature-gates=InitialCorruptCheck=true \
    --initial-advertise-peer-urls="https://$ip:2380" --initial-cluster="node=https://$ip:2380" \
    --key-file="$member.key" --listen-client-urls="https://$local_ip:2379,https://$ip:2379" \
    --listen-metrics-urls="http://$local_ip:2381" --listen-peer-urls="https://$ip:2380" --name=node \
    --peer-cert-file="$member.crt" --peer-client-cert-auth=true --peer-key-file="$member.key" \
    --peer-trusted-ca-file=$ca --snapshot-count=10000 --trusted-ca-file=$ca \
    --watch-progress-notify-interval=5s 2>etcd.log &
await "kubeadm's probes pass" curl --fail --fail-early "http://$local_ip:2381/"{livez,readyz}

token=$(od -An -N16 -tx8 /dev/urandom | tr -d ' ')
echo "$token,admin,admin,system:masters" >tokens.csv
kube-apiserver --etcd-servers="https://$local_ip:2379" --etcd-cafile=$ca \
    --etcd-certfile=$client.crt --etcd-keyfile=$client.key \
    --bind-address="$ip" --advertise-address="$ip" --endpoint-reconciler-type=none \
    --tls-cert-file="$member.crt" --tls-private-key-file="$member.key" --token-auth-file=tokens.csv \
    --service-account-issuer="https://$ip:6443" --service-account-key-file="$member.crt" \
    --service-account-signing-key-file="$member.key" 2>apiserver.log &

api=(curl --silent --show-error --fail --no-buffer --cacert "$ca" --oauth2-bearer "$token")
maps=https://$ip:6443/api/v1/namespaces/default/configmaps
await "the API server is ready" "${api[@]}" "https://$ip:6443/readyz"
await "the namespace exists" "${api[@]}" "${maps%/*}"
"${api[@]}" "$maps?watch" >watch.log &
"${api[@]}" -H 'Content-Type: application/json' "$maps" \
    -d '{"metadata":{"name":"greeting"},"data":{"text":"hello"}}' >create.log
[[ $("${api[@]}" "$maps") == *hello* ]]
await "a watch sees the new object" grep 'ADDED.*greeting' watch.log
"${api[@]}" -XDELETE "$maps/greeting" >delete.log
await "the watch sees its deletion" grep 'DELETED.*greeting' watch.log
list=$("${api[@]}" "$maps")
[[ $list != *hello* ]]
