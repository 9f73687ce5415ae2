#!/usr/bin/env bash
# Runs Kubernetes' API server on three members that have kubeadm's flags for etcd, with
# certificates. Freezes their leader once.
. "$(dirname "$0")/common.sh"

install kubernetes kubernetes-server=1.34
hosts=("$ip" "${ip%1}2" "${ip%1}3")
"$program" cert ca >cert.log
"$program" cert client kube-apiserver-etcd-client >>cert.log
ca=certs/ca.crt client=certs/client-kube-apiserver-etcd-client
cluster=''
for host in "${hosts[@]}"; do cluster+=,node-$host=https://$host:2380; done

declare -A pids
for host in "${hosts[@]}"; do
    # Stands for kubeadm's second client address, 127.0.0.1, where another etcd may listen.
    local_ip=${host}0
    "$program" cert member "$host,$local_ip" >>cert.log
    member=certs/member-$host
    ./etcd --advertise-client-urls="https://$host:2379" --cert-file="$member.crt" \
        --client-cert-auth=true --data-dir="data-$host" --feature-gates=InitialCorruptCheck=true \
        --initial-advertise-peer-urls="https://$host:2380" --initial-cluster="${cluster#,}" \
        --key-file="$member.key" --listen-client-urls="https://$local_ip:2379,https://$host:2379" \
        --listen-metrics-urls="http://$local_ip:2381" --listen-peer-urls="https://$host:2380" \
        --name="node-$host" --peer-cert-file="$member.crt" --peer-client-cert-auth=true \
        --peer-key-file="$member.key" --peer-trusted-ca-file=$ca --snapshot-count=10000 \
        --trusted-ca-file=$ca --watch-progress-notify-interval=5s 2>"etcd-$host.log" &
    pids[$host]=$!
done

passes_probes() { curl --fail --fail-early "http://${1}0:2381/"{livez,readyz}; }
for host in "${hosts[@]}"; do await "kubeadm's probes pass on $host" passes_probes "$host"; done

member=certs/member-$ip
token=$(od -An -N16 -tx8 /dev/urandom | tr -d ' ')
echo "$token,admin,admin,system:masters" >tokens.csv
# As with kubeadm, the API server uses only the member on its own machine.
kube-apiserver --etcd-servers="https://${ip}0:2379" --etcd-cafile=$ca \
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

# The API server's member forwards its writes to the leader that freezes. A frozen process, like a
# dead machine, closes no connections.
frozen=${hosts[1]}
store=(curl --silent --fail --cacert "$ca" --cert "$client.crt" --key "$client.key")
[[ $("${store[@]}" "https://$frozen:2379/-/status") =~ \"id\":([0-9]+) ]]
await "another member leads" "${store[@]}" -XPOST "https://$frozen:2379/-/leader/${BASH_REMATCH[1]}"
kill -STOP "${pids[$frozen]}"
frozen_at=$SECONDS
# Repeating this request is safe if its outcome is unknown.
patch() {
    "${api[@]}" --max-time 2 -XPATCH -H 'Content-Type: application/merge-patch+json' \
        "$maps/greeting" -d "{\"data\":{\"text\":\"hello $1\"}}"
}
await "writes go on while the leader is frozen" patch frozen
took=$((SECONDS - frozen_at))
if [ $took -gt 10 ]; then echo "FAILED: the first write took $took s"; exit 1; fi
await "the watch goes on" grep 'MODIFIED.*hello frozen' watch.log
kill -CONT "${pids[$frozen]}"
await "the former leader is ready again" passes_probes "$frozen"
patch thawed >patch.log
await "the watch sees a write after its return" grep 'MODIFIED.*hello thawed' watch.log

"${api[@]}" -XDELETE "$maps/greeting" >delete.log
await "the watch sees its deletion" grep 'DELETED.*greeting' watch.log
list=$("${api[@]}" "$maps")
[[ $list != *hello* ]]
