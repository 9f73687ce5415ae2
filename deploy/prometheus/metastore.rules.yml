# Prometheus alerts for metastore. Name this file under `rule_files` in prometheus.yml.
#
# Each cluster needs a scrape job of its own whose name contains `metastore`: the rules compare the
# members of one job. The thresholds suit the default options. `runbook` names a page of the manual.
groups:
  - name: metastore-availability
    rules:
      - alert: MetastoreNoLeader
        expr: max by (job) (metastore_raft_has_leader) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No member of {{ $labels.job }} knows a leader
          description: >-
            The cluster refuses reads and writes. Start members until a majority runs, and check the
            network between them.
          runbook: docs/operations.md#the-quorum-is-lost

      - alert: MetastoreMajorityDown
        expr: |
          sum by (job) (up{job=~".*metastore.*"})
            <= count by (job) (up{job=~".*metastore.*"}) / 2
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Only {{ $value }} members of {{ $labels.job }} answer
          description: >-
            Without a majority, the cluster refuses reads and writes. Start members until a majority
            runs.
          runbook: docs/operations.md#the-quorum-is-lost

      - alert: MetastoreMemberDown
        expr: up{job=~".*metastore.*"} == 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.instance }} does not answer
          description: >-
            The last line of its log names the problem and the remedy. Start it again with the same
            options. If it was removed from the cluster, remove it from the scrape job.
          runbook: docs/operations.md#a-member-stops

      - alert: MetastoreMemberWithoutLeader
        expr: metastore_raft_has_leader == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.instance }} knows no leader
          description: >-
            It serves no writes and only stale reads. If other members have a leader, check the
            network between them and this one.
          runbook: docs/operations.md#failures-and-recovery

      - alert: MetastoreMemberRestarts
        expr: resets(metastore_process_uptime_seconds[30m]) > 2
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.instance }} restarted {{ $value }} times in half an hour
          description: >-
            The last line that it logged before each restart names the problem and the remedy. If
            there is none, the system may have ended it for lack of memory.
          runbook: docs/operations.md#exit-codes-and-signals

      - alert: MetastoreManyElections
        expr: max by (job) (increase(metastore_raft_leader_changes_total[15m])) >= 4
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} had {{ $value | humanize }} leader changes in 15 minutes"
          description: >-
            The network or the disks are too slow for the election timeout. If the members' fsync
            times are short, it is the network: raise --election-timeout on all members.
          runbook: docs/configuration.md#timing

      - alert: MetastorePeerUnreachable
        expr: metastore_peer_connected == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.instance }} cannot reach member {{ $labels.peer }}
          description: >-
            If that member runs, check the network and the certificates between the two. The log of
            the first one names the error.
          runbook: docs/operations.md#failures-and-recovery

      - alert: MetastoreSlowPeer
        expr: histogram_quantile(0.9, rate(metastore_peer_round_trip_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Round trips from {{ $labels.instance }} to member {{ $labels.peer }} take {{ $value | humanizeDuration }}
          description: >-
            That is longer than the default heartbeat interval. Check the network, or raise
            --heartbeat-interval and --election-timeout on all members.
          runbook: docs/configuration.md#timing

      - alert: MetastoreMemberBehind
        expr: |
          max by (job) (metastore_raft_applied_index)
            - on (job) group_right () metastore_raft_applied_index > 10000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.instance }} is {{ $value }} log entries behind
          description: >-
            Its disk or network is too slow, or it is still catching up after an absence. If it does
            not catch up, replace it.
          runbook: docs/operations.md#replace-a-member

      - alert: MetastoreHalfUpgraded
        expr: count by (job) (count by (job, version, revision) (metastore_build_info)) > 1
        for: 6h
        labels: {severity: warning}
        annotations:
          summary: The members of {{ $labels.job }} run {{ $value }} different versions
          description: >-
            New features wait until every member is upgraded. Upgrade the remaining members.
          runbook: docs/operations.md#upgrade

  - name: metastore-requests
    rules:
      - alert: MetastoreFailedWrites
        expr: sum by (job) (rate(metastore_proposals_failed_total[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} fails {{ $value | humanize }} writes a second"
          description: >-
            They are refused, time out or lose their leader. Look for missing members, slow disks
            and overload.
          runbook: docs/operations.md#failures-and-recovery

      - alert: MetastoreSlowWrites
        expr: |
          histogram_quantile(0.99, sum by (job, instance, le) (rate(
            metastore_grpc_request_duration_seconds_bucket{method=~".*KV/(Put|Txn|DeleteRange)"}[5m]
          ))) > 0.5
          or
          histogram_quantile(0.99, sum by (job, instance, le) (rate(
            metastore_http_request_duration_seconds_bucket{method=~"PUT|DELETE",route="/{key}"}[5m]
          ))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: One in 100 writes at {{ $labels.instance }} takes over {{ $value | humanizeDuration }}
          description: >-
            A write waits for the disks of a majority. Compare the members' fsync and apply times.
          runbook: docs/operations.md#a-disk-is-slow

      - alert: MetastoreRequestsRefused
        expr: |
          sum by (job, instance) (
            rate(metastore_http_request_duration_seconds_count{status=~"429|507"}[5m])
            or rate(metastore_grpc_request_duration_seconds_count{code="RESOURCE_EXHAUSTED"}[5m])
          ) > 0.1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Member {{ $labels.instance }} is full or overloaded
          description: >-
            If `metastore alarm list` shows NOSPACE, the store has exceeded its quota: delete keys,
            compact, and disarm the alarm. Otherwise clients have exceeded a limit.
          runbook: docs/operations.md#clear-a-nospace-alarm

      - alert: MetastoreRequestsDenied
        expr: sum by (job) (rate(metastore_auth_denied_total[5m])) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} denies {{ $value | humanize }} requests a second"
          description: >-
            A client has a wrong password or lacks a permission, or somebody guesses passwords. The
            members' logs name the user and the address.
          runbook: docs/security.md#denied-requests

  - name: metastore-storage
    rules:
      - alert: MetastoreSlowFsync
        expr: histogram_quantile(0.99, rate(metastore_raft_fsync_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: One in 100 fsyncs of {{ $labels.instance }} takes over {{ $value | humanizeDuration }}
          description: >-
            Every write waits for the raft log. Move the data to a faster disk, or stop other
            programs that write to it.
          runbook: docs/operations.md#a-disk-is-slow

      - alert: MetastoreDiskAlmostFull
        expr: metastore_disk_free_bytes / metastore_disk_size_bytes < 0.15
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Only {{ $value | humanizePercentage }} of the disk of {{ $labels.instance }} is free
          description: >-
            A member stops when its disk is full. Compact the history, enlarge the disk, and set a
            quota.
          runbook: docs/operations.md#full-disk-and-quota

      - alert: MetastoreQuotaAlmostUsed
        expr: metastore_store_size_bytes / metastore_store_quota_bytes > 0.85
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.instance }} uses {{ $value | humanizePercentage }} of its quota
          description: >-
            Beyond the quota, the cluster refuses puts. Delete keys and compact the history, or
            raise the quota.
          runbook: docs/operations.md#set-a-quota

      - alert: MetastoreNoSpace
        expr: max by (job, member) (metastore_alarm{alarm="nospace"}) == 1
        labels: {severity: critical}
        annotations:
          summary: Member {{ $labels.member }} of {{ $labels.job }} has exceeded its quota
          description: >-
            The cluster refuses puts. Delete keys, compact, and disarm the alarm.
          runbook: docs/operations.md#clear-a-nospace-alarm

      # A member forgets the time when it restarts, so the rule looks at past values too.
      - alert: MetastoreNoRecentBackup
        expr: |
          time() - max by (job) (max_over_time(metastore_snapshot_fetched_timestamp_seconds[1d]))
            > 24 * 3600
          unless max by (job) (metastore_backup_enabled) == 1
        for: 2h
        labels: {severity: warning}
        annotations:
          summary: Nobody has fetched a snapshot of {{ $labels.job }} for more than a day
          description: >-
            Save a snapshot, and check the job that should do so.
          runbook: docs/operations.md#back-up

      - alert: MetastoreWritesStopped
        expr: metastore_rocksdb_write_stopped == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: RocksDB has stopped writes to the {{ $labels.database }} database of {{ $labels.instance }}
          description: >-
            Compaction cannot keep up with the writes. Move the data to a faster disk, or write
            less.
          runbook: docs/operations.md#a-disk-is-slow

      - alert: MetastoreDatabaseErrors
        expr: metastore_rocksdb_background_errors > 0
        labels: {severity: critical}
        annotations:
          summary: RocksDB could not write the {{ $labels.database }} database of {{ $labels.instance }}
          description: >-
            The disk is full or failing. Make room or replace the disk, then start the member again.
          runbook: docs/operations.md#the-disk-is-full-or-fails

      - alert: MetastoreMemberCorrupt
        expr: max by (job, member) (metastore_alarm{alarm="corrupt",member!="0"}) == 1
        labels: {severity: critical}
        annotations:
          summary: The data of member {{ $labels.member }} of {{ $labels.job }} are damaged
          description: >-
            Its state differs from that of the majority. Replace the member, keep its data aside, then
            disarm the CORRUPT alarm.
          runbook: docs/operations.md#clear-a-corrupt-alarm

      - alert: MetastoreUndecidedConsistencyCheck
        expr: sum by (job) (increase(metastore_consistency_checks_undecided_total[1d])) > 0
        labels: {severity: warning}
        annotations:
          summary: A consistency check of {{ $labels.job }} found no majority with the same state
          description: >-
            The members differ, or too few reported. Compare the members by /-/hash.
          runbook: docs/operations.md#undecided-checks

      - alert: MetastoreCertificateExpiresSoon
        expr: metastore_certificate_expiry_timestamp_seconds - time() < 30 * 24 * 3600 >= 3 * 24 * 3600
        labels: {severity: warning}
        annotations:
          summary: A {{ $labels.kind }} of the {{ $labels.port }} port of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}
          description: >-
            It is number {{ $labels.position }} in its file, and `metastore status` names it. Replace
            it there; the member needs no restart.
          runbook: docs/security.md#replace-and-revoke-certificates

      - alert: MetastoreCertificateExpires
        expr: metastore_certificate_expiry_timestamp_seconds - time() < 3 * 24 * 3600
        labels: {severity: critical}
        annotations:
          summary: A {{ $labels.kind }} of the {{ $labels.port }} port of {{ $labels.instance }} expires within three days, or has expired
          description: >-
            Connections that depend on it end then. It is number {{ $labels.position }} in its file.
            Replace it there, or remove it if it is an authority that nobody needs.
          runbook: docs/security.md#replace-and-revoke-certificates

  - name: metastore-standby
    rules:
      - alert: MetastoreStandbyBehind
        expr: metastore_standby_lag_seconds > 60 or metastore_standby_problems > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.instance }} does not keep up with its source
          description: >-
            A forced promotion would lose the latest writes. `metastore follow status` names the
            problem, if there is one.
          runbook: docs/move-from-etcd.md#watch-the-standby

      - alert: MetastoreStandbyDiffers
        expr: max by (job) (metastore_standby_differs) == 1
        labels: {severity: critical}
        annotations:
          summary: The keys of {{ $labels.job }} differ from those of its source
          description: >-
            A planned promotion is refused. Compare the members of the source with each other. If they
            are right, keep the standby's data aside, and start it again with empty data directories.
          runbook: docs/move-from-etcd.md#watch-the-standby

      - alert: MetastorePromotionStuck
        expr: max by (job) (metastore_standby_promoting) == 1
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: The promotion of {{ $labels.job }} does not end
          description: >-
            The source may refuse all writes meanwhile. Finish with `metastore promote`, or run
            `metastore promote --abort`.
          runbook: docs/move-from-etcd.md#promote

  - name: metastore-backup
    rules:
      - alert: MetastoreBackupBehind
        expr: |
          max by (job) (metastore_backup_lag_seconds) > 60
          or max by (job) (metastore_backup_problems) > 0
          or (max by (job) (metastore_backup_enabled) == 1
            unless count by (job) (metastore_backup_lag_seconds))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The continuous back-up of {{ $labels.job }} is held up
          description: >-
            A restore may lack the latest writes. The leader's log and status name the problem. Every
            member needs --backup-url.
          runbook: docs/backup.md#watch-it

      - alert: MetastoreBackupGap
        expr: sum by (job) (increase(metastore_backup_gaps_total[1d])) > 0
        labels: {severity: warning}
        annotations:
          summary: The continuous back-up of {{ $labels.job }} has a gap
          description: >-
            The moments in it cannot be restored. `metastore backup list` shows the spans.
          runbook: docs/backup.md#watch-it
