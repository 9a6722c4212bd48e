# Cases for `promtool test rules`, which charts.rs runs. Each rule needs a firing and a quiet case.
# Time starts at 0. `1x30` is the value 1 until minute 30. A case lists all firing alerts, so other series must stay quiet.
rule_files: [../../charts/quorate-operator/monitoring/alerts.yaml]
tests:
  - name: lost quorum fires, hibernation does not
    interval: 1m
    input_series:
      - {series: 'quorate_cluster_wanted_members{namespace="shop",cluster="demo"}', values: 3x30}
      - {series: 'quorate_cluster_available{namespace="shop",cluster="demo"}', values: 1x9 0x9 1x9}
      - {series: 'quorate_cluster_wanted_members{namespace="shop",cluster="hibernated"}', values: 0x30}
      - {series: 'quorate_cluster_available{namespace="shop",cluster="hibernated"}', values: 0x30}
    alert_rule_test:
      - {alertname: QuorateNoQuorum, eval_time: 11m, exp_alerts: []}
      - alertname: QuorateNoQuorum
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: critical, namespace: shop, cluster: demo}
            exp_annotations:
              summary: Cluster shop/demo has no quorum and refuses writes.
              action: Run `kubectl -n shop describe qc demo`.
              runbook: docs/monitoring.md#quoratenoquorum
      - {alertname: QuorateNoQuorum, eval_time: 20m, exp_alerts: []}

  - name: an opened cluster fires until it is closed again, also after a change of the operator's pod
    interval: 1m
    input_series:
      - {series: 'quorate_cluster_open{namespace="shop",cluster="demo",pod="a"}', values: 0x9 stale}
      - {series: 'quorate_cluster_open{namespace="shop",cluster="demo",pod="b"}', values: _x10 1x9 0x9}
      - {series: 'quorate_cluster_open{namespace="shop",cluster="always-open",pod="b"}', values: 1x30}
      - {series: 'quorate_cluster_open{namespace="shop",cluster="closing",pod="b"}', values: 1x9 0x20}
    alert_rule_test:
      - {alertname: QuorateClusterOpened, eval_time: 9m}
      - alertname: QuorateClusterOpened
        eval_time: 19m
        exp_alerts:
          - exp_labels: {severity: critical, namespace: shop, cluster: demo}
            exp_annotations:
              summary: Cluster shop/demo was closed, and now admits clients without credentials.
              action: Run `kubectl -n shop describe qc demo`.
              runbook: docs/monitoring.md#quorateclusteropened
      - {alertname: QuorateClusterOpened, eval_time: 21m}

  - name: a cluster that has been open for a day is quiet
    interval: 5m
    input_series:
      - {series: 'quorate_cluster_open{namespace="shop",cluster="demo"}', values: 0 1x300}
    alert_rule_test:
      - {alertname: QuorateClusterOpened, eval_time: 24h10m}

  - name: missing members fire after 15 minutes
    interval: 1m
    input_series:
      - {series: 'quorate_cluster_wanted_members{namespace="shop",cluster="demo"}', values: 5x30}
      - {series: 'quorate_cluster_ready_members{namespace="shop",cluster="demo"}', values: 3x19 5x9}
    alert_rule_test:
      - {alertname: QuorateMembersMissing, eval_time: 14m, exp_alerts: []}
      - alertname: QuorateMembersMissing
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: shop, cluster: demo}
            exp_annotations:
              summary: Cluster shop/demo lacks 2 members.
              action: Run `kubectl -n shop describe qc demo`.
              runbook: docs/monitoring.md#quoratemembersmissing
      - {alertname: QuorateMembersMissing, eval_time: 20m, exp_alerts: []}

  - name: a full quota fires, except for etcd
    interval: 1m
    input_series:
      - {series: 'quorate_ready{namespace="shop",cluster="demo",pod="demo-0"}', values: 1x30}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{namespace="shop",cluster="demo",pod="demo-0"}', values: 80x9 90x20}
      - {series: 'etcd_server_quota_backend_bytes{namespace="shop",cluster="demo",pod="demo-0"}', values: 100x30}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{namespace="kube-system",pod="etcd"}', values: 99x30}
      - {series: 'etcd_server_quota_backend_bytes{namespace="kube-system",pod="etcd"}', values: 100x30}
    alert_rule_test:
      - {alertname: QuorateQuotaAlmostUsed, eval_time: 14m, exp_alerts: []}
      - alertname: QuorateQuotaAlmostUsed
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: shop, cluster: demo}
            exp_annotations:
              summary: Cluster shop/demo uses 90% of its quota.
              action: Delete keys, compact the history, or raise `storage.size`, and `config.quotaBytes` if it is set. The cluster refuses writes at 100 %.
              runbook: docs/monitoring.md#quoratequotaalmostused

  - name: early compactions fire until their flood ends, and do not reset the alert on the quota
    interval: 1m
    input_series:
      # A flood lasts until minute 30. It has little live data.
      - {series: 'quorate_ready{namespace="shop",cluster="flooded",pod="a"}', values: 1x60}
      - {series: 'etcd_server_quota_backend_bytes{namespace="shop",cluster="flooded",pod="a"}', values: 100x60}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{namespace="shop",cluster="flooded",pod="a"}', values: 50 70 90 50 70 90 50 70 90 50 70 90 50 70 90 50 70 90 50 70 90 50 70 90 50 70 90 50 70 90 85x30}
      - {series: 'quorate_live_bytes{namespace="shop",cluster="flooded",pod="a"}', values: 5x60}
      - {series: 'quorate_compact_when_full{namespace="shop",cluster="flooded",pod="a"}', values: 1x60}
      - {series: 'quorate_early_compactions_total{namespace="shop",cluster="flooded",pod="a"}', values: 0+1x30 30x29}
      # The same flood, with live data that needs attention.
      - {series: 'quorate_ready{namespace="shop",cluster="crowded",pod="b"}', values: 1x60}
      - {series: 'etcd_server_quota_backend_bytes{namespace="shop",cluster="crowded",pod="b"}', values: 100x60}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{namespace="shop",cluster="crowded",pod="b"}', values: 86 88 90 86 88 90 86 88 90 86 88 90 86 88 90 86 88 90 86 88 90 86 88 90 86 88 90 86 88 90 85x30}
      - {series: 'quorate_live_bytes{namespace="shop",cluster="crowded",pod="b"}', values: 82x29 10x30}
      - {series: 'quorate_compact_when_full{namespace="shop",cluster="crowded",pod="b"}', values: 1x60}
      - {series: 'quorate_early_compactions_total{namespace="shop",cluster="crowded",pod="b"}', values: 0+1x30 30x29}
      # The same flood, with a member of release 0.7.
      - {series: 'quorate_ready{namespace="shop",cluster="mixed",pod="c"}', values: 1x60}
      - {series: 'etcd_server_quota_backend_bytes{namespace="shop",cluster="mixed",pod="c"}', values: 100x60}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{namespace="shop",cluster="mixed",pod="c"}', values: 50 70 90 50 70 90 50 70 90 50 70 90 50 70 90 50 70 90 50 70 90 50 70 90 50 70 90 50 70 90 50x30}
      - {series: 'quorate_live_bytes{namespace="shop",cluster="mixed",pod="c"}', values: 5x60}
      - {series: 'quorate_compact_when_full{namespace="shop",cluster="mixed",pod="c"}', values: 1x60}
      - {series: 'quorate_early_compactions_total{namespace="shop",cluster="mixed",pod="c"}', values: 0+1x30 30x29}
      - {series: 'quorate_ready{namespace="shop",cluster="mixed",pod="d"}', values: 1x60}
      - {series: 'etcd_server_quota_backend_bytes{namespace="shop",cluster="mixed",pod="d"}', values: 100x60}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{namespace="shop",cluster="mixed",pod="d"}', values: 50 70 90 50 70 90 50 70 90 50 70 90 50 70 90 50 70 90 50 70 90 50 70 90 50 70 90 50 70 90 50x30}
      # History fills a store without the setting.
      - {series: 'quorate_ready{namespace="shop",cluster="off",pod="e"}', values: 1x60}
      - {series: 'etcd_server_quota_backend_bytes{namespace="shop",cluster="off",pod="e"}', values: 100x60}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{namespace="shop",cluster="off",pod="e"}', values: 85x60}
      - {series: 'quorate_live_bytes{namespace="shop",cluster="off",pod="e"}', values: 5x60}
      - {series: 'quorate_compact_when_full{namespace="shop",cluster="off",pod="e"}', values: 0x60}
      - {series: 'quorate_early_compactions_total{namespace="shop",cluster="off",pod="e"}', values: 0x60}
      # The counter of a restarted member falls to 0.
      - {series: 'quorate_ready{namespace="shop",cluster="restarted",pod="f"}', values: 1x60}
      - {series: 'etcd_server_quota_backend_bytes{namespace="shop",cluster="restarted",pod="f"}', values: 100x60}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{namespace="shop",cluster="restarted",pod="f"}', values: 85x60}
      - {series: 'quorate_live_bytes{namespace="shop",cluster="restarted",pod="f"}', values: 5x60}
      - {series: 'quorate_compact_when_full{namespace="shop",cluster="restarted",pod="f"}', values: 1x60}
      - {series: 'quorate_early_compactions_total{namespace="shop",cluster="restarted",pod="f"}', values: 7x9 0x50}
    promql_expr_test:
      # The size is at its lowest in minute 12, and at its highest in minute 14.
      - expr: count by (cluster) (ALERTS{alertstate="firing",alertname="QuorateQuotaAlmostUsed"})
        eval_time: 12m
        exp_samples: [{labels: '{cluster="crowded"}', value: 1}, {labels: '{cluster="mixed"}', value: 1}, {labels: '{cluster="off"}', value: 1}]
      - expr: count by (cluster) (ALERTS{alertstate="firing",alertname="QuorateQuotaAlmostUsed"})
        eval_time: 14m
        exp_samples: [{labels: '{cluster="crowded"}', value: 1}, {labels: '{cluster="mixed"}', value: 1}, {labels: '{cluster="off"}', value: 1}]
      - expr: count by (cluster) (ALERTS{alertstate="firing",alertname="QuorateHistoryShortened"})
        eval_time: 12m
        exp_samples: [{labels: '{cluster="flooded"}', value: 1}, {labels: '{cluster="crowded"}', value: 1}, {labels: '{cluster="mixed"}', value: 1}]
      - expr: count by (cluster) (ALERTS{alertname="QuorateHistoryShortened"})
        eval_time: 46m
        exp_samples: []
      - expr: count by (cluster) (ALERTS{alertname="QuorateQuotaAlmostUsed"})
        eval_time: 46m
        exp_samples: [{labels: '{cluster="off"}', value: 1}]

  - name: one early compaction fires for 15 minutes, although another member leads afterwards
    interval: 1m
    input_series:
      - {series: 'quorate_early_compactions_total{namespace="shop",cluster="demo",pod="demo-0"}', values: 0x9 1x1 stale}
      - {series: 'quorate_early_compactions_total{namespace="shop",cluster="demo",pod="demo-1"}', values: 0x30}
    alert_rule_test:
      - {alertname: QuorateHistoryShortened, eval_time: 9m, exp_alerts: []}
      - alertname: QuorateHistoryShortened
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: shop, cluster: demo}
            exp_annotations:
              summary: Cluster shop/demo has compacted its history early, because its store was almost full.
              action: Run `quorate ctl top --sort written`. Stop the client that writes too much, or raise `storage.size`, and `config.quotaBytes` if it is set.
              runbook: docs/monitoring.md#quoratehistoryshortened
      - {alertname: QuorateHistoryShortened, eval_time: 25m, exp_alerts: []}

  - name: the key index fires by its live data, and by history that nobody compacts
    interval: 1m
    input_series:
      - {series: 'quorate_index_memory_live_bytes{namespace="shop",cluster="keys"}', values: 76x20 10x20}
      - {series: 'quorate_index_memory_bytes{namespace="shop",cluster="keys"}', values: 80x20 10x20}
      - {series: 'quorate_index_memory_capacity_bytes{namespace="shop",cluster="keys"}', values: 100x40}
      - {series: 'quorate_compact_when_full{namespace="shop",cluster="keys"}', values: 1x40}
      - {series: 'quorate_ready{namespace="shop",cluster="keys"}', values: 1x40}
      - {series: 'quorate_index_memory_live_bytes{namespace="shop",cluster="compacted"}', values: 75x40}
      - {series: 'quorate_index_memory_bytes{namespace="shop",cluster="compacted"}', values: 92x40}
      - {series: 'quorate_index_memory_capacity_bytes{namespace="shop",cluster="compacted"}', values: 100x40}
      - {series: 'quorate_compact_when_full{namespace="shop",cluster="compacted"}', values: 1x40}
      - {series: 'quorate_ready{namespace="shop",cluster="compacted"}', values: 1x40}
      - {series: 'quorate_index_memory_live_bytes{namespace="shop",cluster="kept"}', values: 5x40}
      - {series: 'quorate_index_memory_bytes{namespace="shop",cluster="kept"}', values: 76x20 5x20}
      - {series: 'quorate_index_memory_capacity_bytes{namespace="shop",cluster="kept"}', values: 100x40}
      - {series: 'quorate_compact_when_full{namespace="shop",cluster="kept"}', values: 0x40}
      - {series: 'quorate_ready{namespace="shop",cluster="kept"}', values: 1x40}
      - {series: 'quorate_index_memory_live_bytes{namespace="shop",cluster="uncompacted"}', values: 5x40}
      - {series: 'quorate_index_memory_bytes{namespace="shop",cluster="uncompacted"}', values: 95x20 5x20}
      - {series: 'quorate_index_memory_capacity_bytes{namespace="shop",cluster="uncompacted"}', values: 100x40}
      - {series: 'quorate_compact_when_full{namespace="shop",cluster="uncompacted"}', values: 1x40}
      - {series: 'quorate_ready{namespace="shop",cluster="uncompacted"}', values: 1x40}
      - {series: 'quorate_index_memory_live_bytes{namespace="shop",cluster="roomy"}', values: 5x40}
      - {series: 'quorate_index_memory_bytes{namespace="shop",cluster="roomy"}', values: 75x40}
      - {series: 'quorate_index_memory_capacity_bytes{namespace="shop",cluster="roomy"}', values: 100x40}
      - {series: 'quorate_compact_when_full{namespace="shop",cluster="roomy"}', values: 0x40}
      - {series: 'quorate_ready{namespace="shop",cluster="roomy"}', values: 1x40}
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertstate="firing",alertname="QuorateMemoryAlmostUsed"})
        eval_time: 10m
        exp_samples: [{labels: '{cluster="keys"}', value: 1}, {labels: '{cluster="kept"}', value: 1}, {labels: '{cluster="uncompacted"}', value: 1}]
      - {expr: 'ALERTS{alertname="QuorateMemoryAlmostUsed"}', eval_time: 25m, exp_samples: []}
    alert_rule_test:
      - {alertname: QuorateMemoryAlmostUsed, eval_time: 4m, exp_alerts: []}

  - name: the alert on the key index names the cluster and its share
    interval: 1m
    input_series:
      - {series: 'quorate_index_memory_bytes{namespace="shop",cluster="demo"}', values: 80x10}
      - {series: 'quorate_index_memory_capacity_bytes{namespace="shop",cluster="demo"}', values: 100x10}
      - {series: 'quorate_ready{namespace="shop",cluster="demo"}', values: 1x10}
    alert_rule_test:
      - alertname: QuorateMemoryAlmostUsed
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: shop, cluster: demo}
            exp_annotations:
              summary: The keys of cluster shop/demo need 80% of the memory that a member has for them.
              action: Raise `resources.limits.memory`, or delete keys and compact the history. New keys are refused from 90 % on.
              runbook: docs/monitoring.md#quoratememoryalmostused

  - name: free space below twice the reserve fires
    interval: 1m
    input_series:
      - {series: 'quorate_disk_free_bytes{namespace="shop",cluster="demo",pod="demo-0"}', values: 200x9 199x20}
      - {series: 'quorate_disk_low_bytes{namespace="shop",cluster="demo",pod="demo-0"}', values: 100x30}
    alert_rule_test:
      - {alertname: QuorateDiskAlmostFull, eval_time: 14m, exp_alerts: []}
      - alertname: QuorateDiskAlmostFull
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: shop, cluster: demo, pod: demo-0}
            exp_annotations:
              summary: The disk of member shop/demo-0 is almost full.
              action: Raise `storage.size`.
              runbook: docs/monitoring.md#quoratediskalmostfull

  - name: slow syncs fire, except for etcd
    interval: 1m
    input_series:
      - {series: 'quorate_ready{namespace="shop",cluster="demo",pod="demo-0"}', values: 1x30}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{namespace="shop",cluster="demo",pod="demo-0",le="1.024"}', values: 0x30}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{namespace="shop",cluster="demo",pod="demo-0",le="+Inf"}', values: 0+60x30}
      - {series: 'quorate_ready{namespace="shop",cluster="demo",pod="demo-1"}', values: 1x30}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{namespace="shop",cluster="demo",pod="demo-1",le="0.256"}', values: 0+60x30}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{namespace="shop",cluster="demo",pod="demo-1",le="+Inf"}', values: 0+60x30}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{namespace="kube-system",pod="etcd",le="1.024"}', values: 0x30}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{namespace="kube-system",pod="etcd",le="+Inf"}', values: 0+60x30}
    alert_rule_test:
      - {alertname: QuorateSlowDisk, eval_time: 9m, exp_alerts: []}
      - alertname: QuorateSlowDisk
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: shop, cluster: demo, pod: demo-0}
            exp_annotations:
              summary: The disk of member shop/demo-0 takes 1.024s for a sync.
              action: Use a storage class with faster disks.
              runbook: docs/monitoring.md#quorateslowdisk

  - name: a slow member fires once, although each member reports it
    interval: 1m
    input_series:
      - {series: 'quorate_member_disk_slow{namespace="shop",cluster="demo",pod="demo-0",member="demo-0"}', values: 0 1 0x10}
      - {series: 'quorate_member_disk_slow{namespace="shop",cluster="demo",pod="demo-0",member="demo-1"}', values: 0 1x10}
      - {series: 'quorate_member_disk_slow{namespace="shop",cluster="demo",pod="demo-1",member="demo-1"}', values: 0 1x10}
    alert_rule_test:
      - {alertname: QuorateMemberSlow, eval_time: 2m, exp_alerts: []}
      - alertname: QuorateMemberSlow
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: shop, cluster: demo, member: demo-1}
            exp_annotations:
              summary: The disk of member shop/demo-1 is much slower than the others.
              action: Check the volume and its node, or replace the member.
              runbook: docs/monitoring.md#quoratememberslow

  - name: only repeated errors of a step fire
    interval: 1m
    input_series:
      - {series: 'quorate_operator_steps_total{reason="Evict",result="error"}', values: 0+1x30}
      - {series: 'quorate_operator_steps_total{reason="Promote",result="ok"}', values: 0+1x30}
      - {series: 'quorate_operator_steps_total{reason="Promote",result="error"}', values: 0x9 2x20}
    alert_rule_test:
      - {alertname: QuorateStepsFail, eval_time: 8m, exp_alerts: []}
      - alertname: QuorateStepsFail
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, reason: Evict}
            exp_annotations:
              summary: The operator fails at the step Evict.
              action: Run `kubectl get events -A --field-selector reason=StepFailed`.
              runbook: docs/monitoring.md#quoratestepsfail

  - name: certificates of Secrets and of members fire
    interval: 1m
    input_series:
      - {series: 'quorate_cluster_certificate_expiry_timestamp_seconds{namespace="shop",cluster="demo"}', values: 87300x30}
      - {series: 'quorate_cluster_certificate_expiry_timestamp_seconds{namespace="shop",cluster="stale"}', values: 9000000x30}
      - {series: 'quorate_tls_certificate_expiry_timestamp_seconds{namespace="shop",cluster="stale",pod="stale-0"}', values: 87300x30}
      - {series: 'quorate_cluster_certificate_expiry_timestamp_seconds{namespace="shop",cluster="renewed"}', values: 9000000x30}
    alert_rule_test:
      - {alertname: QuorateCertificateExpiring, eval_time: 14m, exp_alerts: []}
      - alertname: QuorateCertificateExpiring
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: shop, cluster: demo}
            exp_annotations:
              summary: A certificate of cluster shop/demo expires in 1d 0h 0m 0s.
              action: Check that the operator runs, then run `kubectl -n shop describe qc demo`.
              runbook: docs/monitoring.md#quoratecertificateexpiring
          - exp_labels: {severity: warning, namespace: shop, cluster: stale}
            exp_annotations:
              summary: A certificate of cluster shop/stale expires in 1d 0h 0m 0s.
              action: Check that the operator runs, then run `kubectl -n shop describe qc stale`.
              runbook: docs/monitoring.md#quoratecertificateexpiring

  - name: a failing schedule fires unless it is suspended
    interval: 1m
    input_series:
      - {series: 'quorate_backup_failing{namespace="shop",schedule="hourly"}', values: 0x9 1x9 0x9}
      - {series: 'quorate_backup_suspended{namespace="shop",schedule="hourly"}', values: 0x30}
      - {series: 'quorate_backup_failing{namespace="shop",schedule="suspended"}', values: 1x30}
      - {series: 'quorate_backup_suspended{namespace="shop",schedule="suspended"}', values: 1x30}
    alert_rule_test:
      - {alertname: QuorateBackupFailing, eval_time: 14m, exp_alerts: []}
      - alertname: QuorateBackupFailing
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: shop, schedule: hourly}
            exp_annotations:
              summary: Backup schedule shop/hourly reports a problem.
              action: Run `kubectl -n shop get qbs hourly`.
              runbook: docs/monitoring.md#quoratebackupfailing
      - {alertname: QuorateBackupFailing, eval_time: 20m, exp_alerts: []}

  - name: an old backup fires until the next success
    interval: 1m
    input_series:
      - {series: 'quorate_backup_schedule_created_timestamp_seconds{namespace="shop",schedule="hourly"}', values: 0x300}
      - {series: 'quorate_backup_suspended{namespace="shop",schedule="hourly"}', values: 0x300}
      - {series: 'quorate_backup_interval_seconds{namespace="shop",schedule="hourly"}', values: 3600x300}
      - {series: 'quorate_backup_last_success_timestamp_seconds{namespace="shop",schedule="hourly"}', values: 0x59 3600x119 10800x9}
    alert_rule_test:
      - {alertname: QuorateBackupTooOld, eval_time: 165m, exp_alerts: []}
      - alertname: QuorateBackupTooOld
        eval_time: 166m
        exp_alerts:
          - exp_labels: {severity: critical, namespace: shop, schedule: hourly}
            exp_annotations:
              summary: Backup schedule shop/hourly has made no backup for 1h 46m 0s.
              action: Run `kubectl -n shop get qbs hourly`.
              runbook: docs/monitoring.md#quoratebackuptooold
      - {alertname: QuorateBackupTooOld, eval_time: 180m, exp_alerts: []}

  - name: a schedule without backups fires until its suspension
    interval: 1m
    input_series:
      - {series: 'quorate_backup_schedule_created_timestamp_seconds{namespace="shop",schedule="hourly"}', values: 600x300}
      - {series: 'quorate_backup_suspended{namespace="shop",schedule="hourly"}', values: 0x119 1x9}
      - {series: 'quorate_backup_interval_seconds{namespace="shop",schedule="hourly"}', values: 3600x300}
      - {series: 'quorate_backup_last_success_timestamp_seconds{namespace="shop",schedule="hourly"}', values: 0x300}
    alert_rule_test:
      - {alertname: QuorateBackupTooOld, eval_time: 115m, exp_alerts: []}
      - alertname: QuorateBackupTooOld
        eval_time: 116m
        exp_alerts:
          - exp_labels: {severity: critical, namespace: shop, schedule: hourly}
            exp_annotations:
              summary: Backup schedule shop/hourly has made no backup for 1h 46m 0s.
              action: Run `kubectl -n shop get qbs hourly`.
              runbook: docs/monitoring.md#quoratebackuptooold
      - {alertname: QuorateBackupTooOld, eval_time: 120m, exp_alerts: []}

  - name: an unknown backup interval counts as a week
    interval: 1m
    input_series:
      - {series: 'quorate_backup_schedule_created_timestamp_seconds{namespace="shop",schedule="hourly"}', values: -907200x30}
      - {series: 'quorate_backup_suspended{namespace="shop",schedule="hourly"}', values: 0x300}
      - {series: 'quorate_backup_last_success_timestamp_seconds{namespace="shop",schedule="hourly"}', values: 0x30}
    alert_rule_test:
      - {alertname: QuorateBackupTooOld, eval_time: 15m, exp_alerts: []}
      - alertname: QuorateBackupTooOld
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: critical, namespace: shop, schedule: hourly}
            exp_annotations:
              summary: Backup schedule shop/hourly has made no backup for 10d 12h 16m 0s.
              action: Run `kubectl -n shop get qbs hourly`.
              runbook: docs/monitoring.md#quoratebackuptooold

  - name: an old verification fires until the next success
    interval: 1m
    input_series:
      - {series: 'quorate_backup_schedule_created_timestamp_seconds{namespace="shop",schedule="hourly"}', values: 0x300}
      - {series: 'quorate_backup_suspended{namespace="shop",schedule="hourly"}', values: 0x300}
      - {series: 'quorate_backup_interval_seconds{namespace="shop",schedule="hourly"}', values: 600x300}
      - {series: 'quorate_backup_verify_interval_seconds{namespace="shop",schedule="hourly"}', values: 3600x300}
      - {series: 'quorate_backup_last_verified_timestamp_seconds{namespace="shop",schedule="hourly"}', values: 0x59 3600x119 10800x9}
    alert_rule_test:
      - {alertname: QuorateBackupNotVerified, eval_time: 165m, exp_alerts: []}
      - alertname: QuorateBackupNotVerified
        eval_time: 166m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: shop, schedule: hourly}
            exp_annotations:
              summary: The verification of backup schedule shop/hourly is overdue.
              action: Run `kubectl -n shop get qbs hourly`.
              runbook: docs/monitoring.md#quoratebackupnotverified
      - {alertname: QuorateBackupNotVerified, eval_time: 180m, exp_alerts: []}

  - name: the first verification waits for the first backup
    interval: 1m
    input_series:
      - {series: 'quorate_backup_schedule_created_timestamp_seconds{namespace="shop",schedule="hourly"}', values: 0x300}
      - {series: 'quorate_backup_suspended{namespace="shop",schedule="hourly"}', values: 0x119 1x9}
      - {series: 'quorate_backup_interval_seconds{namespace="shop",schedule="hourly"}', values: 3600x300}
      - {series: 'quorate_backup_verify_interval_seconds{namespace="shop",schedule="hourly"}', values: 1200x300}
      - {series: 'quorate_backup_last_verified_timestamp_seconds{namespace="shop",schedule="hourly"}', values: 0x300}
    alert_rule_test:
      - {alertname: QuorateBackupNotVerified, eval_time: 105m, exp_alerts: []}
      - alertname: QuorateBackupNotVerified
        eval_time: 106m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: shop, schedule: hourly}
            exp_annotations:
              summary: The verification of backup schedule shop/hourly is overdue.
              action: Run `kubectl -n shop get qbs hourly`.
              runbook: docs/monitoring.md#quoratebackupnotverified
      - {alertname: QuorateBackupNotVerified, eval_time: 120m, exp_alerts: []}

  - name: unknown intervals delay the verification alert
    interval: 1m
    input_series:
      - {series: 'quorate_backup_schedule_created_timestamp_seconds{namespace="shop",schedule="hourly"}', values: -1512000x30}
      - {series: 'quorate_backup_suspended{namespace="shop",schedule="hourly"}', values: 0x300}
      - {series: 'quorate_backup_last_verified_timestamp_seconds{namespace="shop",schedule="hourly"}', values: 0x30}
    alert_rule_test:
      - {alertname: QuorateBackupNotVerified, eval_time: 15m, exp_alerts: []}
      - alertname: QuorateBackupNotVerified
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: shop, schedule: hourly}
            exp_annotations:
              summary: The verification of backup schedule shop/hourly is overdue.
              action: Run `kubectl -n shop get qbs hourly`.
              runbook: docs/monitoring.md#quoratebackupnotverified

  - name: a schedule without verification stays quiet
    interval: 1m
    input_series:
      - {series: 'quorate_backup_schedule_created_timestamp_seconds{namespace="shop",schedule="hourly"}', values: -9000000x30}
      - {series: 'quorate_backup_suspended{namespace="shop",schedule="hourly"}', values: 0x300}
      - {series: 'quorate_backup_interval_seconds{namespace="shop",schedule="hourly"}', values: 3600x30}
    alert_rule_test:
      - {alertname: QuorateBackupNotVerified, eval_time: 30m, exp_alerts: []}

  - name: a lagging archive fires unless its schedule is suspended
    interval: 1m
    input_series:
      - {series: 'quorate_backup_archive_lag_seconds{namespace="shop",schedule="hourly"}', values: 5x9 120+60x9 5x9}
      - {series: 'quorate_backup_suspended{namespace="shop",schedule="hourly"}', values: 0x30}
      - {series: 'quorate_backup_archive_lag_seconds{namespace="shop",schedule="paused"}', values: 900x30}
      - {series: 'quorate_backup_suspended{namespace="shop",schedule="paused"}', values: 1x30}
    alert_rule_test:
      - {alertname: QuorateArchiveLagging, eval_time: 14m, exp_alerts: []}
      - alertname: QuorateArchiveLagging
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: critical, namespace: shop, schedule: hourly}
            exp_annotations:
              summary: The archive of backup schedule shop/hourly lacks the last 7m 0s.
              action: Run `kubectl -n shop get qbs hourly`.
              runbook: docs/monitoring.md#quoratearchivelagging
      - {alertname: QuorateArchiveLagging, eval_time: 20m, exp_alerts: []}

  - name: a defective archive fires until its defects are gone
    interval: 1m
    input_series:
      - {series: 'quorate_backup_archive_defects{namespace="shop",schedule="hourly"}', values: 0x4 2x4 0x4}
    alert_rule_test:
      - {alertname: QuorateArchiveDefective, eval_time: 4m, exp_alerts: []}
      - alertname: QuorateArchiveDefective
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: shop, schedule: hourly}
            exp_annotations:
              summary: The archive of backup schedule shop/hourly has corrupt or missing objects.
              action: Run `kubectl -n shop describe qbs hourly`.
              runbook: docs/monitoring.md#quoratearchivedefective
      - {alertname: QuorateArchiveDefective, eval_time: 11m, exp_alerts: []}

  - name: an operator that was never scraped fires
    interval: 1m
    input_series:
      - {series: 'up{job="operator"}', values: 0x30}
    alert_rule_test:
      - {alertname: QuorateOperatorMetricsAbsent, eval_time: 9m, exp_alerts: []}
      - alertname: QuorateOperatorMetricsAbsent
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: Prometheus scrapes no active Quorate operator, so the quorum and backup alerts cannot fire.
              action: Run `kubectl get pods -A -l app.kubernetes.io/name=quorate-operator`, then check Prometheus' targets.
              runbook: docs/monitoring.md#quorateoperatormetricsabsent

  - name: a standby alone fires until it takes over
    interval: 1m
    input_series:
      - {series: 'quorate_operator_active{pod="a"}', values: 1x9 stale}
      - {series: 'quorate_operator_active{pod="b"}', values: 0x24 1x5}
    alert_rule_test:
      - {alertname: QuorateOperatorMetricsAbsent, eval_time: 19m, exp_alerts: []}
      - alertname: QuorateOperatorMetricsAbsent
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: Prometheus scrapes no active Quorate operator, so the quorum and backup alerts cannot fire.
              action: Run `kubectl get pods -A -l app.kubernetes.io/name=quorate-operator`, then check Prometheus' targets.
              runbook: docs/monitoring.md#quorateoperatormetricsabsent
      - {alertname: QuorateOperatorMetricsAbsent, eval_time: 25m, exp_alerts: []}

  - name: unscraped members fire only if their cluster serves
    interval: 1m
    input_series:
      - {series: 'quorate_cluster_available{namespace="shop",cluster="demo"}', values: 1x30}
      - {series: 'quorate_cluster_ready_members{namespace="shop",cluster="demo"}', values: 2x30}
      - {series: 'quorate_ready{namespace="shop",cluster="demo",pod="demo-0"}', values: 1x30}
      - {series: 'quorate_ready{namespace="shop",cluster="demo",pod="demo-1"}', values: _x20 1x9}
      - {series: 'quorate_cluster_available{namespace="shop",cluster="unscraped"}', values: 1x19 0x9}
      - {series: 'quorate_cluster_ready_members{namespace="shop",cluster="unscraped"}', values: 3x19 1x9}
    alert_rule_test:
      - {alertname: QuorateMemberMetricsAbsent, eval_time: 9m, exp_alerts: []}
      - alertname: QuorateMemberMetricsAbsent
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: shop, cluster: demo}
            exp_annotations:
              summary: Prometheus lacks the metrics of ready members of cluster shop/demo.
              action: Check Prometheus' targets, and the NetworkPolicies of namespace shop.
              runbook: docs/monitoring.md#quoratemembermetricsabsent
          - exp_labels: {severity: warning, namespace: shop, cluster: unscraped}
            exp_annotations:
              summary: Prometheus lacks the metrics of ready members of cluster shop/unscraped.
              action: Check Prometheus' targets, and the NetworkPolicies of namespace shop.
              runbook: docs/monitoring.md#quoratemembermetricsabsent
      - {alertname: QuorateMemberMetricsAbsent, eval_time: 21m, exp_alerts: []}

  - name: each limit of a prefix fires at 80 %, and so does an invalid file
    interval: 1m
    input_series:
      - {series: 'quorate_prefix_quota_keys{namespace="shop",cluster="demo",pod="demo-0",prefix="a/"}', values: 80x30}
      - {series: 'quorate_prefix_quota_keys_limit{namespace="shop",cluster="demo",pod="demo-0",prefix="a/"}', values: 100x30}
      - {series: 'quorate_prefix_quota_bytes{namespace="shop",cluster="demo",pod="demo-0",prefix="a/"}', values: 79x30}
      - {series: 'quorate_prefix_quota_bytes_limit{namespace="shop",cluster="demo",pod="demo-0",prefix="a/"}', values: 100x30}
      - {series: 'quorate_prefix_quota_keys{namespace="shop",cluster="demo",pod="demo-0"}', values: 999x30}
      - {series: 'quorate_prefix_quota_bytes{namespace="shop",cluster="demo",pod="demo-0"}', values: 110x30}
      - {series: 'quorate_prefix_quota_bytes_limit{namespace="shop",cluster="demo",pod="demo-0"}', values: 100x30}
      - {series: 'quorate_prefix_quota_written_bytes_total{namespace="shop",cluster="demo",pod="demo-0",prefix="b/"}', values: 0+5400x30}
      - {series: 'quorate_prefix_quota_written_bytes_per_second_limit{namespace="shop",cluster="demo",pod="demo-0",prefix="b/"}', values: 100x30}
      - {series: 'quorate_prefix_quota_file_invalid{namespace="shop",cluster="demo",pod="demo-0"}', values: 0x9 1x20}
    alert_rule_test:
      - {alertname: QuoratePrefixQuotaAlmostUsed, eval_time: 4m, exp_alerts: []}
      - alertname: QuoratePrefixQuotaAlmostUsed
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: shop, cluster: demo, prefix: a/, limit: keys}
            exp_annotations:
              summary: Prefix "a/" of cluster shop/demo uses 80% of its limit `keys`.
              action: Run `quorate ctl quotas`. Stop the writer and delete its keys, or raise the limit.
              runbook: docs/monitoring.md#quorateprefixquotaalmostused
          - exp_labels: {severity: warning, namespace: shop, cluster: demo, limit: bytes}
            exp_annotations:
              summary: Prefix "" of cluster shop/demo uses 110% of its limit `bytes`.
              action: Run `quorate ctl quotas`. Stop the writer and delete its keys, or raise the limit.
              runbook: docs/monitoring.md#quorateprefixquotaalmostused
          - exp_labels: {severity: warning, namespace: shop, cluster: demo, prefix: b/, limit: writtenBytesPerSecond}
            exp_annotations:
              summary: Prefix "b/" of cluster shop/demo uses 90% of its limit `writtenBytesPerSecond`.
              action: Run `quorate ctl quotas`. Stop the writer and delete its keys, or raise the limit.
              runbook: docs/monitoring.md#quorateprefixquotaalmostused
      - {alertname: QuoratePrefixQuotaFileInvalid, eval_time: 14m, exp_alerts: []}
      - alertname: QuoratePrefixQuotaFileInvalid
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: shop, cluster: demo, pod: demo-0}
            exp_annotations:
              summary: Member shop/demo-0 ignores its quota file.
              action: Run `quorate ctl quotas --cluster`, and correct the line that it names.
              runbook: docs/monitoring.md#quorateprefixquotafileinvalid

  - name: a corrupt store alerts until its repair, and the repair for a day
    interval: 1m
    input_series:
      - {series: 'quorate_state_store_corrupt{namespace="shop",cluster="demo",pod="demo-0"}', values: 1x19 0x1500}
      - {series: 'quorate_state_store_repaired_timestamp_seconds{namespace="shop",cluster="demo",pod="demo-0"}', values: 0x19 1200x1500}
    alert_rule_test:
      - {alertname: QuorateStoreCorrupt, eval_time: 14m, exp_alerts: []}
      - alertname: QuorateStoreCorrupt
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: critical, namespace: shop, cluster: demo, pod: demo-0}
            exp_annotations:
              summary: The state store of member shop/demo-0 is corrupt, and no peer has repaired it.
              action: Bring the other members back, and read the logs of this one. Delete no PVC.
              runbook: docs/monitoring.md#quoratestorecorrupt
      - {alertname: QuorateStoreRepaired, eval_time: 16m, exp_alerts: []}
      - alertname: QuorateStoreRepaired
        eval_time: 22m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: shop, cluster: demo, pod: demo-0}
            exp_annotations:
              summary: Member shop/demo-0 has repaired its corrupt state store.
              action: Check the disk of that member.
              runbook: docs/monitoring.md#quoratestorerepaired
      - {alertname: QuorateStoreRepaired, eval_time: 25h, exp_alerts: []}

  - name: diverged members alert until a majority outvotes one of them
    interval: 1m
    input_series:
      - {series: 'quorate_diverged_peers{namespace="shop",cluster="demo",pod="demo-0"}', values: 0x4 1x4 0x10}
      - {series: 'quorate_diverged_peers{namespace="shop",cluster="demo",pod="demo-1"}', values: 0x4 1x4 stale}
      # A single scrape falls between the difference and the exit of the outvoted member.
      - {series: 'quorate_diverged_peers{namespace="shop",cluster="decided",pod="decided-0"}', values: 0x5 1 0x13}
    alert_rule_test:
      - {alertname: QuorateMembersDiverged, eval_time: 5m, exp_alerts: []}
      - alertname: QuorateMembersDiverged
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: critical, namespace: shop, cluster: demo}
            exp_annotations:
              summary: Members of cluster shop/demo have different data, and no majority has outvoted one of them.
              action: Bring back any member that is down. Restart no running member, and delete no PVC.
              runbook: docs/monitoring.md#quoratemembersdiverged
      - {alertname: QuorateMembersDiverged, eval_time: 10m, exp_alerts: []}

  - name: clusters stay apart if the platform overwrites namespace and cluster
    interval: 1m
    input_series:
      - {series: 'quorate_cluster_wanted_members{namespace="ops",exported_namespace="shop",cluster="prod",quoratecluster="a"}', values: 3x30}
      - {series: 'quorate_cluster_available{namespace="ops",exported_namespace="shop",cluster="prod",quoratecluster="a"}', values: 0x30}
      - {series: 'quorate_cluster_wanted_members{namespace="ops",exported_namespace="blog",cluster="prod",quoratecluster="a"}', values: 3x30}
      - {series: 'quorate_cluster_available{namespace="ops",exported_namespace="blog",cluster="prod",quoratecluster="a"}', values: 1x30}
      - {series: 'quorate_cluster_ready_members{namespace="ops",exported_namespace="blog",cluster="prod",quoratecluster="a"}', values: 1x30}
      - {series: 'quorate_ready{namespace="blog",cluster="prod",quoratecluster="a",pod="a-0"}', values: 1x30}
      - {series: 'quorate_cluster_available{namespace="ops",exported_namespace="blog",cluster="prod",quoratecluster="b"}', values: 1x30}
      - {series: 'quorate_cluster_ready_members{namespace="ops",exported_namespace="blog",cluster="prod",quoratecluster="b"}', values: 1x30}
      - {series: 'quorate_backup_failing{namespace="ops",exported_namespace="shop",cluster="prod",schedule="nightly"}', values: 1x30}
    alert_rule_test:
      - alertname: QuorateNoQuorum
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, namespace: ops, exported_namespace: shop, cluster: prod, quoratecluster: a}
            exp_annotations:
              summary: Cluster shop/a has no quorum and refuses writes.
              action: Run `kubectl -n shop describe qc a`.
              runbook: docs/monitoring.md#quoratenoquorum
      - alertname: QuorateMemberMetricsAbsent
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: blog, exported_namespace: blog, cluster: prod, quoratecluster: b}
            exp_annotations:
              summary: Prometheus lacks the metrics of ready members of cluster blog/b.
              action: Check Prometheus' targets, and the NetworkPolicies of namespace blog.
              runbook: docs/monitoring.md#quoratemembermetricsabsent
      - alertname: QuorateBackupFailing
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: ops, exported_namespace: shop, cluster: prod, schedule: nightly}
            exp_annotations:
              summary: Backup schedule shop/nightly reports a problem.
              action: Run `kubectl -n shop get qbs nightly`.
              runbook: docs/monitoring.md#quoratebackupfailing

  - name: the volumes of a cluster do not grow for a while, and those of another only for a moment
    interval: 1m
    input_series:
      - {series: 'quorate_cluster_storage_limited{namespace="shop",cluster="demo"}', values: 1x10 0x5}
      - {series: 'quorate_cluster_storage_limited{namespace="shop",cluster="other"}', values: 0x2 1x3 0x9}
    alert_rule_test:
      - {alertname: QuorateStorageLimited, eval_time: 4m}
      - alertname: QuorateStorageLimited
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: shop, cluster: demo}
            exp_annotations:
              summary: The volumes of cluster shop/demo should grow, but do not.
              action: Run `kubectl -n shop describe qc demo`.
              runbook: docs/monitoring.md#quoratestoragelimited
      - {alertname: QuorateStorageLimited, eval_time: 12m}

  - name: a cluster has older data than its target, until a user accepts that
    interval: 1m
    input_series:
      - {series: 'quorate_cluster_newer_backup{namespace="shop",cluster="demo"}', values: 1x5 0x5}
      - {series: 'quorate_cluster_newer_backup{namespace="shop",cluster="other"}', values: 0x11}
    alert_rule_test:
      - alertname: QuorateNewerBackup
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: critical, namespace: shop, cluster: demo}
            exp_annotations:
              summary: Cluster shop/demo was restored from a backup that is not its newest.
              action: Run `kubectl -n shop describe qc demo`.
              runbook: docs/monitoring.md#quoratenewerbackup
      - {alertname: QuorateNewerBackup, eval_time: 8m}

  - name: limited users have full access until auth is on, while another cluster switches to TLS quickly
    interval: 1m
    input_series:
      - {series: 'quorate_cluster_unenforced_users{namespace="shop",cluster="demo"}', values: 2x20 0x5}
      - {series: 'quorate_cluster_unenforced_users{namespace="shop",cluster="other"}', values: 0x8 1x10 0x7}
    alert_rule_test:
      - {alertname: QuorateUsersNotEnforced, eval_time: 14m}
      - alertname: QuorateUsersNotEnforced
        eval_time: 17m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: shop, cluster: demo}
            exp_annotations:
              summary: Users with limited permissions have full access to cluster shop/demo, because its auth is off.
              action: Run `kubectl -n shop get qu`.
              runbook: docs/monitoring.md#quorateusersnotenforced
      - {alertname: QuorateUsersNotEnforced, eval_time: 23m}

  - name: the check of fromNewest keeps failing, while a new cluster soon has its first backup
    interval: 1m
    input_series:
      - {series: 'quorate_cluster_recoverable{namespace="shop",cluster="demo"}', values: 0x20 1x5}
      - {series: 'quorate_cluster_recoverable{namespace="shop",cluster="new"}', values: 0x5 1x20}
    alert_rule_test:
      - {alertname: QuorateNotRecoverable, eval_time: 4m}
      - alertname: QuorateNotRecoverable
        eval_time: 17m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: shop, cluster: demo}
            exp_annotations:
              summary: After a total loss, cluster shop/demo would not return with its newest data.
              action: Run `kubectl -n shop describe qc demo`.
              runbook: docs/monitoring.md#quoratenotrecoverable
      - {alertname: QuorateNotRecoverable, eval_time: 23m}

  - name: one watch keeps failing, while another fails briefly
    interval: 1m
    input_series:
      - {series: 'quorate_operator_watch_failing{namespace="ops",pod="a",resource="pods"}', values: 1x9 0x5}
      - {series: 'quorate_operator_watch_failing{namespace="ops",pod="b",resource="jobs"}', values: 0x3 1x1 0x9}
    alert_rule_test:
      - alertname: QuorateOperatorWatchFailing
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, namespace: ops, pod: a}
            exp_annotations:
              summary: The operator ops/a cannot watch a resource, so statuses may be stale.
              action: Run `kubectl -n ops logs a`.
              runbook: docs/monitoring.md#quorateoperatorwatchfailing
      - {alertname: QuorateOperatorWatchFailing, eval_time: 11m}

  - name: an alarm fires once per cluster until it is disarmed, except for etcd
    interval: 1m
    input_series:
      - {series: 'quorate_ready{namespace="shop",cluster="demo",pod="demo-0"}', values: 1x20}
      - {series: 'quorate_ready{namespace="shop",cluster="demo",pod="demo-1"}', values: 1x20}
      - {series: 'etcd_debugging_server_alarms{namespace="shop",cluster="demo",pod="demo-0",server_id="a",alarm_type="NOSPACE"}', values: _x5 1x4 stale}
      - {series: 'etcd_debugging_server_alarms{namespace="shop",cluster="demo",pod="demo-1",server_id="a",alarm_type="NOSPACE"}', values: _x5 1x9 stale}
      - {series: 'etcd_debugging_server_alarms{namespace="kube-system",pod="etcd",server_id="b",alarm_type="NOSPACE"}', values: 1x20}
    alert_rule_test:
      - {alertname: QuorateAlarmRaised, eval_time: 5m}
      - alertname: QuorateAlarmRaised
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: critical, namespace: shop, cluster: demo, alarm_type: NOSPACE}
            exp_annotations:
              summary: Cluster shop/demo has raised the alarm NOSPACE, and refuses puts.
              action: Remove the cause, and then run `quorate ctl alarm disarm`.
              runbook: docs/monitoring.md#quoratealarmraised
      - {alertname: QuorateAlarmRaised, eval_time: 15m}
