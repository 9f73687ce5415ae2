#!/usr/bin/env bash
# Moves from etcd under Patroni, whose primary must stay primary, and under a lock that must be held
# throughout.
# shellcheck source=tests/products/migration.sh
. "$(dirname "$0")/migration.sh"
# shellcheck source=tests/products/postgresql.sh
. "$scripts/postgresql.sh"

# etcd's JSON gateway, which Patroni uses, takes no users from certificates.
start_etcd --client-cert-auth=false
as_root() { METASTORE_PASSWORD=$password "$program" --cacert $ca --user root "$@"; }
at_front() { as_root --endpoints "https://$ip:2379" "$@"; }

store="{hosts: '$ip:2379', use_proxies: true, protocol: https, cacert: $work/$ca, username: root, password: '$password'}"
start_server 1 "$store"
await "the first server is elected" curl --fail "http://$ip:8001/primary"
start_server 2 "$store"
await "the second server follows" curl --fail "http://$ip:8002/replica"
at_front lock moving --ttl 15s -- sh -c 'touch held; until [ -e release ]; do sleep 0.1; done' \
    2>lock.log &
holder=$!
await "a lock is held" test -e held

start_standby --follow-user=root --follow-password-file=password
await "the standby has etcd's hash" has_equal_hashes
move

# Outlasts the leases of Patroni and of the lock, which only renewals at the new side can keep.
timer=$(at_front lease grant 25s)
at_front put timer running --lease "$timer" >timer.log
has_ended() { { at_front get timer 2>&1 || true; } | grep 'there is no key'; }
await "a longer lease has ended" has_ended
if at_front lock moving --wait 1s -- true 2>>lock.log; then echo "FAILED: two holders" && exit 1; fi
touch release
wait $holder
echo "ok: the lock was held throughout"
await "the primary takes writes" sql 1 'create table kept (number int)'
await "the second server has them" sql 2 'select from kept'
if grep -i -e demot -e 'promoted self' patroni1.log patroni2.log; then echo "FAILED: a failover" && exit 1; fi
echo "ok: the primary stayed primary"
