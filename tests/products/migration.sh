#!/usr/bin/env bash
# Shared by the tests of a live move from etcd. Each takes PROGRAM, DIRECTORY and ETCD, the etcd to
# move from. Both sides have three members, TLS and users. Clients use the address $ip, which a
# proxy leads to one side.
# shellcheck source=tests/products/common.sh
. "$(dirname "$0")/common.sh"

etcd=$3
install socat socat
old=("${ip%1}11" "${ip%1}12" "${ip%1}13")
new=("${ip%1}21" "${ip%1}22" "${ip%1}23")
ca=certs/ca.crt
root=certs/client-root
password=$(od -An -N16 -tx8 /dev/urandom | tr -d ' ')
echo "$password" >password
"$program" cert ca >cert.log
"$program" cert client root >>cert.log
for host in "${old[@]}" "${new[@]}"; do "$program" cert member "$host,$ip" >>cert.log; done

# Prints the URLs of hosts, separated by commas. Usage: urls PORT HOST...
urls() {
    local port=$1 list
    shift
    list=$(printf ",https://%s:$port" "$@")
    echo "${list#,}"
}
as_root() { "$program" "$@" --cacert $ca --cert $root.crt --key $root.key; }
at_etcd() { as_root "$@" --endpoints "$(urls 2379 "${old[@]}")"; }
at_standby() { as_root "$@" --endpoints "$(urls 2379 "${new[@]}")"; }

# Starts three members with etcd's flags. Usage: start_members PROGRAM "HOST..." FLAG...
start_members() {
    local member=$1 hosts=$2 cluster='' host certificate
    shift 2
    for host in $hosts; do cluster+=,node-$host=https://$host:2380; done
    pids=()
    for host in $hosts; do
        certificate=certs/member-$host
        "$member" --name="node-$host" --data-dir="data-$host" --initial-cluster="${cluster#,}" \
            --listen-client-urls="https://$host:2379" --advertise-client-urls="https://$host:2379" \
            --listen-peer-urls="https://$host:2380" --initial-advertise-peer-urls="https://$host:2380" \
            --cert-file="$certificate.crt" --key-file="$certificate.key" \
            --peer-cert-file="$certificate.crt" --peer-key-file="$certificate.key" \
            --peer-trusted-ca-file=$ca "$@" 2>"$host.log" &
        pids+=($!)
    done
}

# Leads the clients' address to a host.
lead_clients_to() {
    if [ -n "${proxy:-}" ]; then
        kill "$proxy"
        wait "$proxy" || true
    fi
    socat "TCP-LISTEN:2379,bind=$ip,reuseaddr,fork,nodelay" "TCP:$1:2379,nodelay" 2>>proxy.log &
    proxy=$!
}

# Starts etcd with further flags, and turns its users on.
start_etcd() {
    start_members "$etcd" "${old[*]}" "$@"
    etcd_pids=("${pids[@]}")
    await "etcd is healthy" at_etcd health
    {
        at_etcd user add root <password
        at_etcd role add root
        at_etcd user grant root root
        at_etcd auth enable
    } >users.log
    lead_clients_to "${old[0]}"
}

has_equal_hashes() { at_standby follow status | grep 'equal at'; }

# Starts the standby with further flags.
start_standby() {
    start_members ./etcd "${new[*]}" --follow="$(urls 2379 "${old[@]}")" --follow-cacert=$ca "$@"
}

# Promotes the standby, stops etcd when the command says so, and moves the clients.
move() {
    at_standby promote >promote.log &
    local promotion=$!
    await "etcd is fenced" grep 'Stop all of etcd' promote.log
    disown "${etcd_pids[@]}"
    kill -KILL "${etcd_pids[@]}"
    wait $promotion
    lead_clients_to "${new[0]}"
    cat promote.log
}
