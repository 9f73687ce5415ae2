#!/usr/bin/env bash
# Moves from etcd under Kubernetes' API server, while objects are created, changed and deleted, and
# the history is compacted. One watch must see every change once.
# shellcheck source=tests/products/migration.sh
. "$(dirname "$0")/migration.sh"

install kubernetes kubernetes-server=1.34
by_certificate=(--client-cert-auth=true "--trusted-ca-file=$ca")
start_etcd "${by_certificate[@]}"

member=certs/member-${old[0]}
echo "$password,admin,admin,system:masters" >tokens.csv
kube-apiserver --etcd-servers="https://$ip:2379" --etcd-cafile=$ca --etcd-certfile=$root.crt \
    --etcd-keyfile=$root.key --etcd-compaction-interval=3s \
    --bind-address="$ip" --advertise-address="$ip" --endpoint-reconciler-type=none \
    --tls-cert-file="$member.crt" --tls-private-key-file="$member.key" --token-auth-file=tokens.csv \
    --service-account-issuer="https://$ip:6443" --service-account-key-file="$member.crt" \
    --service-account-signing-key-file="$member.key" 2>apiserver.log &

api=(curl --silent --no-buffer --cacert "$ca" --oauth2-bearer "$password")
maps=https://$ip:6443/api/v1/namespaces/default/configmaps
await "the API server is ready" "${api[@]}" --fail "https://$ip:6443/readyz"
await "the namespace exists" "${api[@]}" --fail "${maps%/*}"
"${api[@]}" "$maps?watch" >events &
watch=$!

# Repeats a request until it has taken effect, now or in an attempt with an unknown outcome.
send() {
    for _ in $(seq 300); do
        case $("${api[@]}" --max-time 5 --output /dev/null --write-out '%{http_code}' "$@") in
        20? | 404 | 409) return ;;
        *) sleep 0.1 ;;
        esac
    done
    return 1
}
change_objects() {
    for number in $(seq 10000); do
        [ ! -e enough ] || break
        send -H 'Content-Type: application/json' "$maps" -d "{\"metadata\":{\"name\":\"m$number\"}}"
        send -XPATCH -H 'Content-Type: application/merge-patch+json' "$maps/m$number" \
            -d '{"data":{"text":"changed"}}'
        send -XDELETE "$maps/m$number"
        printf "%s m$number\n" ADDED MODIFIED DELETED >>expected
    done
}
has_lines() { [ "$(wc -l <"$1")" -ge "$2" ]; }
await_more_changes() { await "$1" has_lines expected $(($(wc -l <expected) + 90)); }
is_compacted() { { at_standby get any --rev "$1" 2>&1 || true; } | grep 'has been compacted'; }
touch expected
change_objects &
changes=$!

await_more_changes "objects change on etcd"
start_standby "${by_certificate[@]}" --follow-cert=$root.crt --follow-key=$root.key
await "the standby has etcd's hash" has_equal_hashes
revision=$(at_standby follow status | awk '$1 == "revision" { print $2 }')
await "it follows a later compaction" is_compacted "$revision"
move
await_more_changes "objects change on metastore"
touch enough
wait $changes

await "the watch has all events" has_lines events "$(wc -l <expected)"
sed -E 's/^\{"type":"([A-Z]+)".*"metadata":\{"name":"(m[0-9]+)".*/\1 \2/' events | diff expected -
kill -0 $watch
echo "ok: one watch saw $(wc -l <expected) changes, each once and in order"
