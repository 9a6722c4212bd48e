# Rules for tests with the metrics and the thresholds of etcd's monitoring mixin, which people keep after a migration.
# Like the mixin, they select the jobs whose name contains `etcd`. Where the mixin has two thresholds, the lower one is here.
#
# `run.py` and `tests/kubernetes/operator/alerts.py` shorten every `for`, so all rules have the same one. The latter finds an alert's
# cluster by the label `job`, so every rule must keep that label.
groups:
  - name: etcd-thresholds
    rules:
      - alert: EtcdMemberUnreachable
        expr: >-
          up{job=~".*etcd.*"} == 0
          or sum by (job, To) (rate(etcd_network_peer_sent_failures_total{job=~".*etcd.*"}[2m])) > 0.01
        for: 1m
      - alert: EtcdMajorityDown
        expr: avg by (job) (up{job=~".*etcd.*"}) <= 0.5
        for: 1m
      - alert: EtcdLeaderless
        expr: min by (job, instance) (etcd_server_has_leader{job=~".*etcd.*"}) < 1
        for: 1m
      - alert: EtcdFrequentElections
        expr: max by (job) (increase(etcd_server_leader_changes_seen_total{job=~".*etcd.*"}[15m])) >= 4
        for: 1m
      - alert: EtcdRpcsFail
        expr: >-
          sum by (job, instance, grpc_method) (rate(grpc_server_handled_total{job=~".*etcd.*",
          grpc_code=~"DataLoss|DeadlineExceeded|FailedPrecondition|Internal|ResourceExhausted|Unavailable|Unknown"}[5m]))
          > 0.01 * sum by (job, instance, grpc_method) (rate(grpc_server_handled_total{job=~".*etcd.*"}[5m]))
        for: 1m
      - alert: EtcdRpcsSlow
        expr: >-
          0.15 < histogram_quantile(0.99, sum by (job, instance, grpc_method, le)
          (rate(grpc_server_handling_seconds_bucket{job=~".*etcd.*", grpc_type="unary", grpc_method!="Defragment"}[5m])))
        for: 1m
      - alert: EtcdPeersSlow
        expr: >-
          0.15 < histogram_quantile(0.99, sum by (job, instance, To, le)
          (rate(etcd_network_peer_round_trip_time_seconds_bucket{job=~".*etcd.*"}[5m])))
        for: 1m
      - alert: EtcdProposalsFail
        expr: 5 < sum by (job, instance) (rate(etcd_server_proposals_failed_total{job=~".*etcd.*"}[15m]))
        for: 1m
      - alert: EtcdWalSyncsSlow
        expr: >-
          0.5 < histogram_quantile(0.99, sum by (job, instance, le)
          (rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~".*etcd.*"}[5m])))
        for: 1m
      - alert: EtcdCommitsSlow
        expr: >-
          0.25 < histogram_quantile(0.99, sum by (job, instance, le)
          (rate(etcd_disk_backend_commit_duration_seconds_bucket{job=~".*etcd.*"}[5m])))
        for: 1m
      - alert: EtcdQuotaNearlyReached
        expr: etcd_mvcc_db_total_size_in_bytes{job=~".*etcd.*"} > 0.95 * etcd_server_quota_backend_bytes
        for: 1m
      - alert: EtcdQuotaReachedInFourHours
        expr: etcd_server_quota_backend_bytes{job=~".*etcd.*"} < predict_linear(etcd_mvcc_db_total_size_in_bytes[4h], 14400)
        for: 1m
      - alert: EtcdDatabaseHalfEmpty
        expr: >-
          (etcd_mvcc_db_total_size_in_use_in_bytes{job=~".*etcd.*"} > 100 * 1024 * 1024)
          < 0.5 * etcd_mvcc_db_total_size_in_bytes
        for: 1m
