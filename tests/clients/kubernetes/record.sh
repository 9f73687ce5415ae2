#!/usr/bin/env bash
# Records the files in this directory: what a real API server stores for some objects (NAME.bin), and
# what it sends for them (NAME.json). Usage: record.sh PROGRAM DIRECTORY, as for tests/products.
# shellcheck source=tests/products/common.sh
. "$(dirname "$0")/../../products/common.sh"

install kubernetes kubernetes-server=1.34
"$program" --host "$ip" --cluster "http://$ip:12379" 2>store.log &
"$program" cert ca >cert.log
"$program" cert member "$ip" >>cert.log
member=certs/member-$ip
echo "secret,admin,admin,system:masters" >tokens.csv
kube-apiserver --etcd-servers="http://$ip:12380" --bind-address="$ip" --advertise-address="$ip" \
    --endpoint-reconciler-type=none --token-auth-file=tokens.csv \
    --tls-cert-file="$member.crt" --tls-private-key-file="$member.key" \
    --service-account-issuer="https://$ip:6443" --service-account-key-file="$member.crt" \
    --service-account-signing-key-file="$member.key" 2>apiserver.log &
api=(curl --silent --show-error --fail-with-body --cacert certs/ca.crt --oauth2-bearer secret)
await "the API server is ready" "${api[@]}" "https://$ip:6443/api/v1/namespaces/default"

# Applies the YAML on standard input. Usage: record NAME API RESOURCE [FOLDER_IN_THE_STORE]
record() {
    # The store has no version within the object, and the decoder drops nulls and managedFields.
    "${api[@]}" -XPATCH -H 'Content-Type: application/apply-patch+yaml' --data-binary @- \
        "https://$ip:6443/$2/namespaces/default/$3/web?fieldManager=test" |
        jq --compact-output 'del(.metadata.resourceVersion, .metadata.managedFields, (.. | nulls))' \
            >"$scripts/$1.json"
    "$program" get "/registry/${4:-$3}/default/web" --endpoints "$ip:12380" >"$scripts/$1.bin"
}

deployment() {
    cat <<END
{apiVersion: apps/v1, kind: Deployment, metadata: {name: web, labels: {app: web}}, spec: {
  replicas: $1, selector: {matchLabels: {app: web}}, template: {metadata: {labels: {app: web}}, spec: {
    automountServiceAccountToken: false, volumes: [{name: config, configMap: {name: web}}],
    containers: [{name: web, image: "example.com/web:1.4", command: [sh, -c, "date\nexec web\n"],
      resources: {limits: {memory: 1Gi}}, readinessProbe: {httpGet: {port: http}},
      livenessProbe: {tcpSocket: {port: 8080}}, ports: [{name: http, containerPort: 8080}]}]}}}}
END
}
deployment 3 | record deployment apis/apps/v1 deployments
deployment 5 | record deployment-scaled apis/apps/v1 deployments
rm "$scripts/deployment-scaled.json"
record service api/v1 services services/specs <<<'{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {ports: [{port: 80}]}}'
record lease apis/coordination.k8s.io/v1 leases <<'END'
{apiVersion: coordination.k8s.io/v1, kind: Lease, metadata: {name: web},
  spec: {holderIdentity: a, leaseTransitions: 0, renewTime: "2026-01-31T14:05:00.000120Z"}}
END
record secret api/v1 secrets <<'END'
{apiVersion: v1, kind: Secret, stringData: {password: hunter2}, data: {seed: /wA=}, metadata: {name: web, annotations: {
  kubectl.kubernetes.io/last-applied-configuration: '{"stringData":{"password":"hunter2"}}'}}}
END
