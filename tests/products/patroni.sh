#!/usr/bin/env bash
# Runs two PostgreSQL servers under Patroni: one is elected, dies, and the other takes over.
. "$(dirname "$0")/common.sh"
. "$scripts/postgresql.sh"

./etcd --listen-client-urls "http://$ip:2379" --advertise-client-urls "http://$ip:2379" \
    --listen-peer-urls "http://$ip:2380" --initial-advertise-peer-urls "http://$ip:2380" 2>etcd.log &
await "the store is healthy" curl --fail "http://$ip:2379/health"

store="{host: '$ip:2379'}"
start_server 1 "$store"
first=$!
await "the first server is elected" curl --fail "http://$ip:8001/primary"
start_server 2 "$store"
await "the second server follows" curl --fail "http://$ip:8002/replica"
sql 1 'create table kept (number int)'
await "it has the table" sql 2 'select from kept'
# Nobody gives up the leader's key, so its lease has to expire.
kill -KILL $first
kill -QUIT "$(head -n 1 data1/postmaster.pid)"
await "the second server takes over" curl --fail "http://$ip:8002/primary"
await "it accepts writes" sql 2 'insert into kept values (1)'
