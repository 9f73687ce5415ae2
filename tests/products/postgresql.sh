#!/usr/bin/env bash
# Shared by the tests with PostgreSQL servers under Patroni. Needs common.sh.
# shellcheck disable=SC2154,SC2034 # common.sh sets and reads these variables

install patroni postgresql=17 python=3.15 pip
[ -x "$products/patroni/bin/patroni" ] ||
    pip install --quiet 'patroni[etcd3,psycopg3]==4.*' || not_run "Patroni cannot be installed"
# Lets Patroni stop its server.
stop_signal=TERM
# PostgreSQL refuses to run as root.
as_user=()
if [ "$(id -u)" -eq 0 ]; then as_user=(unshare --map-user=nobody); fi

# Starts a server. Usage: start_server NUMBER SETTINGS_OF_THE_STORE
start_server() {
    cat >"$1.yml" <<END
scope: test
name: server$1
etcd3: $2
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
