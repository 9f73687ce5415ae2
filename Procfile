# Three members on this machine: `goreman start`. `make cluster` has the same ports and data.
store1: exec "${CARGO_TARGET_DIR:-target}/${PROFILE_DIR:-debug}/metastore" --id 1 --port 12380 --data-dir data/cluster --cluster http://127.0.0.1:12379,http://127.0.0.1:22379,http://127.0.0.1:32379
store2: exec "${CARGO_TARGET_DIR:-target}/${PROFILE_DIR:-debug}/metastore" --id 2 --port 22380 --data-dir data/cluster --cluster http://127.0.0.1:12379,http://127.0.0.1:22379,http://127.0.0.1:32379
store3: exec "${CARGO_TARGET_DIR:-target}/${PROFILE_DIR:-debug}/metastore" --id 3 --port 32380 --data-dir data/cluster --cluster http://127.0.0.1:12379,http://127.0.0.1:22379,http://127.0.0.1:32379
