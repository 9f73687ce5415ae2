#!/usr/bin/env bash
# Runs two PostgreSQL servers under Patroni: one is elected, dies, and the other takes over.
. "$(dirname "$0")/common.sh"

install patroni postgresql=17 python=3.12 pip
[ -x "$products/patroni/bin/patroni" ] ||
    pip install --quiet 'patroni[etcd3,psycopg3]==4.*' || not_run "Patroni cannot be installed"
# Lets Patroni stop its server.
stop_signal=TERM
# PostgreSQL refuses to run as root.
as_user=()
if [ "$(id -u)" -eq 0 ]; then as_user=(unshare --map-user=nobody); fi

./etcd --listen-client-urls "http://$ip:2379" --advertise-client-urls "http://$ip:2379" \
    --listen-peer-urls "http://$ip:2380" --initial-advertise-peer-urls "http://$ip:2380" 2>etcd.log &
await "the store is healthy" curl --fail "http://$ip:2379/health"

start() {
    cat >"$1.yml" <<END
scope: test
name: server$1
etcd3: {host: "$ip:2379"}
restapi: {listen: "$ip:800$1", connect_address: "$ip:800$1"}
watchdog: {mode: "off"}
bootstrap:
  dcs: {ttl: 20, loop_wait: 1, retry_timeout: 5}
postgresql:
  listen: "$ip:544$1"
  connect_address: "$ip:544$1"
  data_dir: $work/data$1
  pgpass: $work/pgpass$1
  pg_hba: [host all all 127.0.0.0/8 md5, host replication all 127.0.0.0/8 md5]
  parameters: {unix_socket_directories: ""}
  basebackup: {checkpoint: fast}
  authentication:
    superuser: {username: postgres, password: "$PGPASSWORD"}
    replication: {username: replicator, password: "$PGPASSWORD"}
END
    "${as_user[@]}" patroni "$1.yml" >"patroni$1.log" 2>&1 &
}
sql() { psql --quiet --host "$ip" --port "544$1" --username postgres --command "$2"; }
PGPASSWORD=$(od -An -N16 -tx8 /dev/urandom | tr -d ' ')
export PGPASSWORD

start 1
first=$!
await "the first server is elected" curl --fail "http://$ip:8001/primary"
start 2
await "the second server follows" curl --fail "http://$ip:8002/replica"
sql 1 'create table kept (number int)'
await "it has the table" sql 2 'select from kept'
# Nobody gives up the leader's key, so its lease has to expire.
kill -KILL $first
kill -QUIT "$(head -n 1 data1/postmaster.pid)"
await "the second server takes over" curl --fail "http://$ip:8002/primary"
await "it accepts writes" sql 2 'insert into kept values (1)'
