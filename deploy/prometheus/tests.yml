# Unit tests of the alert rules: promtool test rules deploy/prometheus/tests.yml
#
# Each test has a member or cluster that is healthy, or just within the threshold, and one that is
# not. The list of firing alerts has to be exactly the expected one.
rule_files: [metastore.rules.yml]
evaluation_interval: 1m

tests:
  - name: MetastoreNoLeader needs a cluster in which nobody knows a leader
    interval: 1m
    input_series:
      - {series: 'metastore_raft_has_leader{job="metastore-a",instance="1"}', values: 1x10}
      - {series: 'metastore_raft_has_leader{job="metastore-b",instance="1"}', values: 0x10}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="MetastoreNoLeader",job="metastore-b"}', value: 1}
    alert_rule_test:
      - alertname: MetastoreNoLeader
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: critical, job: metastore-b}
            exp_annotations:
              summary: No member of metastore-b knows a leader
              description: >-
                The cluster refuses reads and writes. Start members until a majority runs, and check
                the network between them.
              runbook: docs/operations.md#the-quorum-is-lost

  - name: MetastoreMajorityDown and MetastoreMemberDown count the members that answer
    interval: 1m
    input_series:
      - {series: 'up{job="metastore-a",instance="1"}', values: 1x10}
      - {series: 'up{job="metastore-a",instance="2"}', values: 1x10}
      - {series: 'up{job="metastore-a",instance="3"}', values: 0x10}
      - {series: 'up{job="metastore-b",instance="1"}', values: 1x10}
      - {series: 'up{job="metastore-b",instance="2"}', values: 0x10}
      - {series: 'up{job="metastore-b",instance="3"}', values: 0x10}
      - {series: 'up{job="another",instance="1"}', values: 0x10}
    promql_expr_test:
      - expr: count by (alertname, job, instance) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="MetastoreMajorityDown",job="metastore-b"}', value: 1}
      - expr: count by (alertname, job, instance) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="MetastoreMajorityDown",job="metastore-b"}', value: 1}
          - {labels: '{alertname="MetastoreMemberDown",job="metastore-a",instance="3"}', value: 1}
          - {labels: '{alertname="MetastoreMemberDown",job="metastore-b",instance="2"}', value: 1}
          - {labels: '{alertname="MetastoreMemberDown",job="metastore-b",instance="3"}', value: 1}

  - name: MetastoreMemberWithoutLeader allows for an election
    interval: 1m
    input_series:
      - {series: 'metastore_raft_has_leader{job="metastore",instance="1"}', values: 1x10}
      - {series: 'metastore_raft_has_leader{job="metastore",instance="2"}', values: 1 0 1x8}
      - {series: 'metastore_raft_has_leader{job="metastore",instance="3"}', values: 0x10}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="MetastoreMemberWithoutLeader",instance="3"}', value: 1}

  - name: MetastoreMemberRestarts needs more than two restarts
    interval: 1m
    input_series:
      - series: metastore_process_uptime_seconds{job="metastore",instance="1"}
        values: 600 5 65 5 65 125 185 245 305 365
      - series: metastore_process_uptime_seconds{job="metastore",instance="2"}
        values: 600 5 65 5 65 5 65 125 185 245
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="MetastoreMemberRestarts",instance="2"}', value: 1}

  - name: MetastoreManyElections needs more than three leader changes
    interval: 1m
    input_series:
      - {series: 'metastore_raft_leader_changes_total{job="metastore-a",instance="1"}', values: 1 2 3 4 4x8}
      - {series: 'metastore_raft_leader_changes_total{job="metastore-b",instance="1"}', values: 1 2 3 4 5x8}
      - {series: 'metastore_raft_leader_changes_total{job="metastore-b",instance="2"}', values: 1 2 3 4 5x8}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="MetastoreManyElections",job="metastore-b"}', value: 1}

  - name: MetastoreMemberBehind compares the members of one cluster
    interval: 1m
    input_series:
      - {series: 'metastore_raft_applied_index{job="metastore-a",instance="1"}', values: 50000x10}
      - {series: 'metastore_raft_applied_index{job="metastore-a",instance="2"}', values: 40000x10}
      - {series: 'metastore_raft_applied_index{job="metastore-a",instance="3"}', values: 39999x10}
      - {series: 'metastore_raft_applied_index{job="metastore-b",instance="1"}', values: 100x10}
    promql_expr_test:
      - expr: count by (alertname, job, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="MetastoreMemberBehind",job="metastore-a",instance="3"}', value: 1}

  - name: MetastoreHalfUpgraded allows six hours for an upgrade
    interval: 1m
    input_series:
      - series: metastore_build_info{job="metastore-a",instance="1",version="0.1.0",revision="x"}
        values: 1x400
      - series: metastore_build_info{job="metastore-a",instance="2",version="0.1.0",revision="x"}
        values: 1x400
      - series: metastore_build_info{job="metastore-b",instance="1",version="0.1.0",revision="x"}
        values: 1x400
      - series: metastore_build_info{job="metastore-b",instance="2",version="0.2.0",revision="y"}
        values: 1x400
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 5h
        exp_samples: []
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 6h
        exp_samples:
          - {labels: '{alertname="MetastoreHalfUpgraded",job="metastore-b"}', value: 1}

  - name: MetastoreFailedWrites ignores single failures
    interval: 1m
    input_series:
      - {series: 'metastore_proposals_failed_total{job="metastore-a",instance="1"}', values: 0+5x20}
      - {series: 'metastore_proposals_failed_total{job="metastore-b",instance="1"}', values: 0+5x20}
      - {series: 'metastore_proposals_failed_total{job="metastore-b",instance="2"}', values: 0+5x20}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="MetastoreFailedWrites",job="metastore-b"}', value: 1}

  - name: MetastoreSlowWrites measures both interfaces, and writes only
    interval: 1m
    input_series:
      - series: metastore_grpc_request_duration_seconds_bucket{job="metastore",instance="1",method="/etcdserverpb.KV/Put",code="OK",le="0.4"}
        values: 0+60x20
      - series: metastore_grpc_request_duration_seconds_bucket{job="metastore",instance="1",method="/etcdserverpb.KV/Put",code="OK",le="+Inf"}
        values: 0+60x20
      - series: metastore_grpc_request_duration_seconds_bucket{job="metastore",instance="1",method="/etcdserverpb.KV/Range",code="OK",le="0.8"}
        values: 0+0x20
      - series: metastore_grpc_request_duration_seconds_bucket{job="metastore",instance="1",method="/etcdserverpb.KV/Range",code="OK",le="+Inf"}
        values: 0+60x20
      - series: metastore_grpc_request_duration_seconds_bucket{job="metastore",instance="2",method="/etcdserverpb.KV/Txn",code="OK",le="0.8"}
        values: 0+0x20
      - series: metastore_grpc_request_duration_seconds_bucket{job="metastore",instance="2",method="/etcdserverpb.KV/Txn",code="OK",le="+Inf"}
        values: 0+60x20
      - series: metastore_http_request_duration_seconds_bucket{job="metastore",instance="3",method="PUT",route="/{key}",status="204",le="0.8"}
        values: 0+0x20
      - series: metastore_http_request_duration_seconds_bucket{job="metastore",instance="3",method="PUT",route="/{key}",status="204",le="+Inf"}
        values: 0+60x20
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="MetastoreSlowWrites",instance="2"}', value: 1}
          - {labels: '{alertname="MetastoreSlowWrites",instance="3"}', value: 1}

  - name: MetastoreRequestsRefused counts answers of a full or overloaded member
    interval: 1m
    input_series:
      - series: metastore_http_request_duration_seconds_count{job="metastore",instance="1",method="PUT",route="/{key}",status="204"}
        values: 0+600x20
      - series: metastore_http_request_duration_seconds_count{job="metastore",instance="2",method="PUT",route="/{key}",status="507"}
        values: 0+60x20
      - series: metastore_grpc_request_duration_seconds_count{job="metastore",instance="3",method="/etcdserverpb.KV/Put",code="RESOURCE_EXHAUSTED"}
        values: 0+60x20
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="MetastoreRequestsRefused",instance="2"}', value: 1}
          - {labels: '{alertname="MetastoreRequestsRefused",instance="3"}', value: 1}

  - name: MetastoreRequestsDenied needs more than one denied request a second
    interval: 1m
    input_series:
      - {series: 'metastore_auth_denied_total{job="metastore-a",instance="1"}', values: 0+60x20}
      - {series: 'metastore_auth_denied_total{job="metastore-b",instance="1"}', values: 0+120x20}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="MetastoreRequestsDenied",job="metastore-b"}', value: 1}

  - name: MetastoreSlowFsync looks at the slowest of 100
    interval: 1m
    input_series:
      - {series: 'metastore_raft_fsync_seconds_bucket{job="metastore",instance="1",le="0.08"}', values: 0+100x20}
      - {series: 'metastore_raft_fsync_seconds_bucket{job="metastore",instance="1",le="0.16"}', values: 0+100x20}
      - {series: 'metastore_raft_fsync_seconds_bucket{job="metastore",instance="1",le="+Inf"}', values: 0+100x20}
      - {series: 'metastore_raft_fsync_seconds_bucket{job="metastore",instance="2",le="0.08"}', values: 0+95x20}
      - {series: 'metastore_raft_fsync_seconds_bucket{job="metastore",instance="2",le="0.16"}', values: 0+100x20}
      - {series: 'metastore_raft_fsync_seconds_bucket{job="metastore",instance="2",le="+Inf"}', values: 0+100x20}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="MetastoreSlowFsync",instance="2"}', value: 1}

  - name: MetastoreDiskAlmostFull compares free space and size
    interval: 1m
    input_series:
      - series: metastore_disk_free_bytes{job="metastore",instance="1"}
        values: 20x10
      - series: metastore_disk_size_bytes{job="metastore",instance="1"}
        values: 100x10
      - series: metastore_disk_free_bytes{job="metastore",instance="2"}
        values: 10x10
      - series: metastore_disk_size_bytes{job="metastore",instance="2"}
        values: 100x10
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="MetastoreDiskAlmostFull",instance="2"}', value: 1}

  - name: MetastoreQuotaAlmostUsed needs a quota
    interval: 1m
    input_series:
      - series: metastore_store_size_bytes{job="metastore",instance="1"}
        values: 85x20
      - series: metastore_store_quota_bytes{job="metastore",instance="1"}
        values: 100x20
      - series: metastore_store_size_bytes{job="metastore",instance="2"}
        values: 86x20
      - series: metastore_store_quota_bytes{job="metastore",instance="2"}
        values: 100x20
      - series: metastore_store_size_bytes{job="metastore",instance="3"}
        values: 999x20
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="MetastoreQuotaAlmostUsed",instance="2"}', value: 1}

  - name: MetastoreNoRecentBackup remembers a snapshot across a restart
    interval: 1h
    input_series:
      - series: metastore_snapshot_fetched_timestamp_seconds{job="metastore-a",instance="1"}
        values: 0x9 36000 0x20
      - series: metastore_snapshot_fetched_timestamp_seconds{job="metastore-a",instance="2"}
        values: 0x30
      - series: metastore_snapshot_fetched_timestamp_seconds{job="metastore-b",instance="1"}
        values: 0 3600x30
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 28h
        exp_samples:
          - {labels: '{alertname="MetastoreNoRecentBackup",job="metastore-b"}', value: 1}

  - name: MetastorePeerUnreachable allows for a restart
    interval: 1m
    input_series:
      - series: metastore_peer_connected{job="metastore",instance="1",peer="2"}
        values: 1 1 1 0x10
      - series: metastore_peer_connected{job="metastore",instance="1",peer="3"}
        values: 0x10
    promql_expr_test:
      - expr: count by (alertname, peer) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="MetastorePeerUnreachable",peer="3"}', value: 1}

  - name: MetastoreSlowPeer looks at the slowest of 10
    interval: 1m
    input_series:
      - series: metastore_peer_round_trip_seconds_bucket{job="metastore",instance="1",peer="2",le="0.08"}
        values: 0+19x20
      - series: metastore_peer_round_trip_seconds_bucket{job="metastore",instance="1",peer="2",le="0.16"}
        values: 0+20x20
      - series: metastore_peer_round_trip_seconds_bucket{job="metastore",instance="1",peer="2",le="+Inf"}
        values: 0+20x20
      - series: metastore_peer_round_trip_seconds_bucket{job="metastore",instance="1",peer="3",le="0.08"}
        values: 0+10x20
      - series: metastore_peer_round_trip_seconds_bucket{job="metastore",instance="1",peer="3",le="0.16"}
        values: 0+20x20
      - series: metastore_peer_round_trip_seconds_bucket{job="metastore",instance="1",peer="3",le="+Inf"}
        values: 0+20x20
    promql_expr_test:
      - expr: count by (alertname, peer) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="MetastoreSlowPeer",peer="3"}', value: 1}

  - name: MetastoreWritesStopped and MetastoreDatabaseErrors name the database
    interval: 1m
    input_series:
      - {series: 'metastore_rocksdb_write_stopped{job="metastore",instance="1",database="raft"}', values: 0x10}
      - {series: 'metastore_rocksdb_write_stopped{job="metastore",instance="1",database="state"}', values: 1x10}
      - {series: 'metastore_rocksdb_background_errors{job="metastore",instance="1",database="raft"}', values: 1x10}
      - {series: 'metastore_rocksdb_background_errors{job="metastore",instance="1",database="state"}', values: 0x10}
    promql_expr_test:
      - expr: count by (alertname, database) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="MetastoreWritesStopped",database="state"}', value: 1}
          - {labels: '{alertname="MetastoreDatabaseErrors",database="raft"}', value: 1}

  - name: MetastoreMemberCorrupt and MetastoreNoSpace fire once, though every member reports them
    interval: 1m
    input_series:
      - series: metastore_alarm{job="metastore",instance="1",member="1",alarm="corrupt"}
        values: 0x10
      - series: metastore_alarm{job="metastore",instance="1",member="2",alarm="corrupt"}
        values: 1x10
      - series: metastore_alarm{job="metastore",instance="2",member="2",alarm="corrupt"}
        values: 1x10
      - series: metastore_alarm{job="metastore",instance="1",member="1",alarm="nospace"}
        values: 1x10
      - series: metastore_alarm{job="metastore",instance="2",member="2",alarm="nospace"}
        values: 0x10
    promql_expr_test:
      - expr: count by (alertname, member) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="MetastoreMemberCorrupt",member="2"}', value: 1}
          - {labels: '{alertname="MetastoreNoSpace",member="1"}', value: 1}

  - name: MetastoreUndecidedConsistencyCheck remembers a check for a day
    interval: 10m
    input_series:
      - series: metastore_consistency_checks_undecided_total{job="metastore-a",instance="1"}
        values: 3x200
      - series: metastore_consistency_checks_undecided_total{job="metastore-b",instance="1"}
        values: 0 1x200
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 12h
        exp_samples:
          - {labels: '{alertname="MetastoreUndecidedConsistencyCheck",job="metastore-b"}', value: 1}
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 30h
        exp_samples: []

  - name: MetastoreCertificateExpiresSoon gives way to MetastoreCertificateExpires, until a renewal
    interval: 1m
    input_series:
      # The times are 30 days, 3 days and 0 days after the tenth minute.
      - series: metastore_certificate_expiry_timestamp_seconds{job="metastore",instance="1",port="peer",kind="authority",position="1"}
        values: 2592600x30
      - series: metastore_certificate_expiry_timestamp_seconds{job="metastore",instance="2",port="peer",kind="certificate",position="1"}
        values: 259800x20 63072000x9
      - series: metastore_certificate_expiry_timestamp_seconds{job="metastore",instance="3",port="client",kind="certificate",position="1"}
        values: 600x30
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="MetastoreCertificateExpiresSoon",instance="2"}', value: 1}
          - {labels: '{alertname="MetastoreCertificateExpires",instance="3"}', value: 1}
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="MetastoreCertificateExpiresSoon",instance="1"}', value: 1}
          - {labels: '{alertname="MetastoreCertificateExpires",instance="2"}', value: 1}
          - {labels: '{alertname="MetastoreCertificateExpires",instance="3"}', value: 1}
      - expr: count by (alertname) (ALERTS{alertstate="firing",instance="2"})
        eval_time: 25m
        exp_samples: []

  - name: the alerts of a standby fire for a lag, a difference and a long promotion
    interval: 1m
    input_series:
      - series: metastore_standby_lag_seconds{job="metastore-a",instance="1"}
        values: 0x30
      - series: metastore_standby_lag_seconds{job="metastore-b",instance="2"}
        values: 0+60x30
      - series: metastore_standby_differs{job="metastore-c",instance="3"}
        values: 1x30
      - series: metastore_alarm{job="metastore-c",instance="3",member="0",alarm="corrupt"}
        values: 1x30
      - series: metastore_standby_promoting{job="metastore-a",instance="1"}
        values: 1x5 0x25
      - series: metastore_standby_promoting{job="metastore-d",instance="4"}
        values: 1x30
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="MetastoreStandbyBehind",job="metastore-b"}', value: 1}
          - {labels: '{alertname="MetastoreStandbyDiffers",job="metastore-c"}', value: 1}
          - {labels: '{alertname="MetastorePromotionStuck",job="metastore-d"}', value: 1}

  - name: the alerts of a back-up fire for a lag, a leader without one and a gap
    interval: 1m
    input_series:
      - series: metastore_backup_enabled{job="metastore-a",instance="1"}
        values: 1x200
      - series: metastore_backup_lag_seconds{job="metastore-a",instance="1"}
        values: 2x200
      - series: metastore_snapshot_fetched_timestamp_seconds{job="metastore-a",instance="1"}
        values: -100000x200
      - series: metastore_backup_lag_seconds{job="metastore-b",instance="2"}
        values: 0+60x200
      - series: metastore_backup_enabled{job="metastore-c",instance="3"}
        values: 1x200
      - series: metastore_backup_gaps_total{job="metastore-d",instance="4"}
        values: 0x5 1x195
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 3h
        exp_samples:
          - {labels: '{alertname="MetastoreBackupBehind",job="metastore-b"}', value: 1}
          - {labels: '{alertname="MetastoreBackupBehind",job="metastore-c"}', value: 1}
          - {labels: '{alertname="MetastoreBackupGap",job="metastore-d"}', value: 1}
