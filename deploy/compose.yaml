# Three members on one machine: docker compose -f deploy/compose.yaml up
#
# It needs the image of a release: docs/install.md.
# Clients on this machine use the ports 12380, 22380 and 32380. Nobody else reaches them.
name: metastore

x-member: &member
  image: metastore:0.1.0
  # A registry's image of this name would be a stranger's.
  pull_policy: never
  # Unlike on-failure, this also starts the members after a reboot.
  restart: unless-stopped
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  healthcheck:
    test: [CMD, metastore, health]
    interval: 10s
    timeout: 6s
    retries: 3
    start_period: 1m

x-environment: &environment
  METASTORE_CLUSTER: "http://store1:12379,http://store2:12379,http://store3:12379"
  METASTORE_AUTO_REPLACE: "true"
  METASTORE_HOST: 0.0.0.0
  METASTORE_PEER_HOST: 0.0.0.0

services:
  store1:
    <<: *member
    environment: {<<: *environment, METASTORE_ID: 1}
    ports: ["127.0.0.1:12380:12380"]
    volumes: ["store1:/var/lib/metastore"]
  store2:
    <<: *member
    environment: {<<: *environment, METASTORE_ID: 2}
    ports: ["127.0.0.1:22380:12380"]
    volumes: ["store2:/var/lib/metastore"]
  store3:
    <<: *member
    environment: {<<: *environment, METASTORE_ID: 3}
    ports: ["127.0.0.1:32380:12380"]
    volumes: ["store3:/var/lib/metastore"]

volumes:
  store1:
  store2:
  store3:
