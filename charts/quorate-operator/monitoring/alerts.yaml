# Members share metric names with etcd. `and quorate_ready` keeps only the series of Quorate's scrape targets.
#
# The annotation `runbook` is a path in the repository of Quorate. Tools expect a URL in `runbook_url`, hence the other name.
#
# Some platforms overwrite two labels, so each rule also keeps their copies:
# - `exported_namespace` is the namespace in the operator's metrics if Prometheus ignores `honorLabels`, as on OpenShift.
# - `quoratecluster` is the name of the QuorateCluster, also where Thanos sets `cluster` to the Kubernetes cluster.
groups:
  - name: quorate
    rules:
      - alert: QuorateNoQuorum
        expr: >-
          max by (namespace, exported_namespace, cluster, quoratecluster)
          (quorate_cluster_wanted_members unless quorate_cluster_available == 1) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Cluster {{ or $labels.exported_namespace $labels.namespace }}/{{ or $labels.quoratecluster $labels.cluster }} has no quorum and refuses writes.
          action: Run `kubectl -n {{ or $labels.exported_namespace $labels.namespace }} describe qc {{ or $labels.quoratecluster $labels.cluster }}`.
          runbook: docs/monitoring.md#quoratenoquorum
      - alert: QuorateMembersMissing
        expr: >-
          max by (namespace, exported_namespace, cluster, quoratecluster)
          (quorate_cluster_wanted_members - quorate_cluster_ready_members) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Cluster {{ or $labels.exported_namespace $labels.namespace }}/{{ or $labels.quoratecluster $labels.cluster }} lacks {{ $value }} members.
          action: Run `kubectl -n {{ or $labels.exported_namespace $labels.namespace }} describe qc {{ or $labels.quoratecluster $labels.cluster }}`.
          runbook: docs/monitoring.md#quoratemembersmissing
      # Early compactions make the size of a store rise and fall, which would restart the 5 minutes each time. So a member
      # is rated by the first of these sizes that applies:
      # - its live data, if it compacts when full, because history cannot fill its store;
      # - its recent peak, if it lacks that setting while its leader compacts early, because it may still raise NOSPACE;
      # - its current size.
      - alert: QuorateQuotaAlmostUsed
        expr: >-
          max by (namespace, cluster, quoratecluster) ((
          (quorate_live_bytes and quorate_compact_when_full == 1)
          or (max_over_time(etcd_mvcc_db_total_size_in_use_in_bytes[15m])
          and on (namespace, cluster, quoratecluster) increase(quorate_early_compactions_total[15m]) > 0)
          or etcd_mvcc_db_total_size_in_use_in_bytes
          ) / etcd_server_quota_backend_bytes and quorate_ready) > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Cluster {{ $labels.namespace }}/{{ or $labels.quoratecluster $labels.cluster }} uses {{ $value | humanizePercentage }} of its quota.
          action: Delete keys, compact the history, or raise `storage.size`, and `config.quotaBytes` if it is set. The cluster refuses writes at 100 %.
          runbook: docs/monitoring.md#quoratequotaalmostused
      # Only the leader counts an early compaction. The alert ends 15 minutes after the last one.
      - alert: QuorateHistoryShortened
        expr: sum by (namespace, cluster, quoratecluster) (increase(quorate_early_compactions_total[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: Cluster {{ $labels.namespace }}/{{ or $labels.quoratecluster $labels.cluster }} has compacted its history early, because its store was almost full.
          action: Run `quorate ctl top --sort written`. Stop the client that writes too much, or raise `storage.size`, and `config.quotaBytes` if it is set.
          runbook: docs/monitoring.md#quoratehistoryshortened
      # New keys are refused when live data takes 90 % of the capacity. History counts in full unless the member compacts
      # early, which keeps the whole index below 95 %. So a higher share shows that no such compaction takes place.
      - alert: QuorateMemoryAlmostUsed
        expr: >-
          max by (namespace, cluster, quoratecluster) ((
          quorate_index_memory_bytes / quorate_index_memory_capacity_bytes > 0.94
          or ((quorate_index_memory_live_bytes and quorate_compact_when_full == 1)
          or quorate_index_memory_bytes) / quorate_index_memory_capacity_bytes > 0.75
          ) and quorate_ready)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The keys of cluster {{ $labels.namespace }}/{{ or $labels.quoratecluster $labels.cluster }} need {{ $value | humanizePercentage }} of the memory that a member has for them.
          action: Raise `resources.limits.memory`, or delete keys and compact the history. New keys are refused from 90 % on.
          runbook: docs/monitoring.md#quoratememoryalmostused
      - alert: QuoratePrefixQuotaAlmostUsed
        expr: >-
          max by (namespace, cluster, quoratecluster, prefix, limit) (
          label_replace(quorate_prefix_quota_keys / quorate_prefix_quota_keys_limit, "limit", "keys", "", "")
          or label_replace(quorate_prefix_quota_bytes / quorate_prefix_quota_bytes_limit, "limit", "bytes", "", "")
          or label_replace(rate(quorate_prefix_quota_written_bytes_total[5m])
          / quorate_prefix_quota_written_bytes_per_second_limit, "limit", "writtenBytesPerSecond", "", "")) >= 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Prefix "{{ $labels.prefix }}" of cluster {{ $labels.namespace }}/{{ or $labels.quoratecluster $labels.cluster }} uses {{ $value | humanizePercentage }} of its limit `{{ $labels.limit }}`.
          action: Run `quorate ctl quotas`. Stop the writer and delete its keys, or raise the limit.
          runbook: docs/monitoring.md#quorateprefixquotaalmostused
      - alert: QuoratePrefixQuotaFileInvalid
        expr: max by (namespace, cluster, quoratecluster, pod) (quorate_prefix_quota_file_invalid) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.namespace }}/{{ $labels.pod }} ignores its quota file.
          action: Run `quorate ctl quotas --cluster`, and correct the line that it names.
          runbook: docs/monitoring.md#quorateprefixquotafileinvalid
      - alert: QuorateDiskAlmostFull
        expr: >-
          min by (namespace, cluster, quoratecluster, pod)
          (quorate_disk_free_bytes - 2 * quorate_disk_low_bytes) < 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The disk of member {{ $labels.namespace }}/{{ $labels.pod }} is almost full.
          action: Raise `storage.size`.
          runbook: docs/monitoring.md#quoratediskalmostfull
      - alert: QuorateStoreCorrupt
        expr: max by (namespace, cluster, quoratecluster, pod) (quorate_state_store_corrupt) == 1
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: The state store of member {{ $labels.namespace }}/{{ $labels.pod }} is corrupt, and no peer has repaired it.
          action: Bring the other members back, and read the logs of this one. Delete no PVC.
          runbook: docs/monitoring.md#quoratestorecorrupt
      - alert: QuorateStoreRepaired
        expr: >-
          time() - max by (namespace, cluster, quoratecluster, pod)
          (quorate_state_store_repaired_timestamp_seconds > 0) < 86400
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.namespace }}/{{ $labels.pod }} has repaired its corrupt state store.
          action: Check the disk of that member.
          runbook: docs/monitoring.md#quoratestorerepaired
      # An outvoted member exits within seconds, and then no longer counts. So this rule fires only if no majority agrees.
      - alert: QuorateMembersDiverged
        expr: max by (namespace, cluster, quoratecluster) (quorate_diverged_peers) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Members of cluster {{ $labels.namespace }}/{{ or $labels.quoratecluster $labels.cluster }} have different data, and no majority has outvoted one of them.
          action: Bring back any member that is down. Restart no running member, and delete no PVC.
          runbook: docs/monitoring.md#quoratemembersdiverged
      - alert: QuorateSlowDisk
        expr: >-
          histogram_quantile(0.99, sum by (namespace, cluster, quoratecluster, pod, le)
          (rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m]) and ignoring (le) quorate_ready)) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The disk of member {{ $labels.namespace }}/{{ $labels.pod }} takes {{ $value | humanizeDuration }} for a sync.
          action: Use a storage class with faster disks.
          runbook: docs/monitoring.md#quorateslowdisk
      # Each member reports all members.
      - alert: QuorateMemberSlow
        expr: max by (namespace, cluster, quoratecluster, member) (quorate_member_disk_slow) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The disk of member {{ $labels.namespace }}/{{ $labels.member }} is much slower than the others.
          action: Check the volume and its node, or replace the member.
          runbook: docs/monitoring.md#quoratememberslow
      - alert: QuorateStepsFail
        expr: sum by (reason) (increase(quorate_operator_steps_total{result="error"}[15m])) > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The operator fails at the step {{ $labels.reason }}.
          action: Run `kubectl get events -A --field-selector reason=StepFailed`.
          runbook: docs/monitoring.md#quoratestepsfail
      # The history of the metric also covers a cluster that was deleted and created again. The alert ends after a day,
      # because the owner may have opened the cluster on purpose.
      - alert: QuorateClusterOpened
        expr: >-
          max by (namespace, exported_namespace, cluster, quoratecluster) (quorate_cluster_open) == 1
          and min by (namespace, exported_namespace, cluster, quoratecluster) (min_over_time(quorate_cluster_open[1d])) == 0
        labels: {severity: critical}
        annotations:
          summary: Cluster {{ or $labels.exported_namespace $labels.namespace }}/{{ or $labels.quoratecluster $labels.cluster }} was closed, and now admits clients without credentials.
          action: Run `kubectl -n {{ or $labels.exported_namespace $labels.namespace }} describe qc {{ or $labels.quoratecluster $labels.cluster }}`.
          runbook: docs/monitoring.md#quorateclusteropened
      - alert: QuorateCertificateExpiring
        expr: >-
          min by (namespace, exported_namespace, cluster, quoratecluster) (quorate_cluster_certificate_expiry_timestamp_seconds
          or quorate_tls_certificate_expiry_timestamp_seconds) - time() < 7 * 86400
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: A certificate of cluster {{ or $labels.exported_namespace $labels.namespace }}/{{ or $labels.quoratecluster $labels.cluster }} expires in {{ $value | humanizeDuration }}.
          action: Check that the operator runs, then run `kubectl -n {{ or $labels.exported_namespace $labels.namespace }} describe qc {{ or $labels.quoratecluster $labels.cluster }}`.
          runbook: docs/monitoring.md#quoratecertificateexpiring
      - alert: QuorateBackupFailing
        expr: >-
          max by (namespace, exported_namespace, cluster, schedule)
          (quorate_backup_failing unless quorate_backup_suspended == 1) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Backup schedule {{ or $labels.exported_namespace $labels.namespace }}/{{ $labels.schedule }} reports a problem.
          action: Run `kubectl -n {{ or $labels.exported_namespace $labels.namespace }} get qbs {{ $labels.schedule }}`.
          runbook: docs/monitoring.md#quoratebackupfailing
      # Without a backup, the age counts from the schedule's creation. An unknown interval counts as a week.
      - alert: QuorateBackupTooOld
        expr: >-
          max by (namespace, exported_namespace, cluster, schedule) (
          time() - (quorate_backup_last_success_timestamp_seconds > 0 or quorate_backup_schedule_created_timestamp_seconds)
          > 600 + 1.5 * (quorate_backup_interval_seconds or 0 * quorate_backup_suspended + 7 * 86400)
          unless quorate_backup_suspended == 1)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Backup schedule {{ or $labels.exported_namespace $labels.namespace }}/{{ $labels.schedule }} has made no backup for {{ $value | humanizeDuration }}.
          action: Run `kubectl -n {{ or $labels.exported_namespace $labels.namespace }} get qbs {{ $labels.schedule }}`.
          runbook: docs/monitoring.md#quoratebackuptooold
      # Without a verification, the age counts from the time at which the first backup was due.
      - alert: QuorateBackupNotVerified
        expr: >-
          max by (namespace, exported_namespace, cluster, schedule) (
          time() - (quorate_backup_last_verified_timestamp_seconds > 0
          or quorate_backup_schedule_created_timestamp_seconds
          + (quorate_backup_interval_seconds or 0 * quorate_backup_suspended + 7 * 86400))
          > 600 + 1.5 * (quorate_backup_verify_interval_seconds or 0 * quorate_backup_suspended + 7 * 86400)
          and quorate_backup_last_verified_timestamp_seconds
          unless quorate_backup_suspended == 1)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The verification of backup schedule {{ or $labels.exported_namespace $labels.namespace }}/{{ $labels.schedule }} is overdue.
          action: Run `kubectl -n {{ or $labels.exported_namespace $labels.namespace }} get qbs {{ $labels.schedule }}`.
          runbook: docs/monitoring.md#quoratebackupnotverified
      # The operator exports the lag, so it also grows while the archiver does not answer.
      - alert: QuorateArchiveLagging
        expr: >-
          max by (namespace, exported_namespace, cluster, schedule)
          (quorate_backup_archive_lag_seconds unless quorate_backup_suspended == 1) > 60
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The archive of backup schedule {{ or $labels.exported_namespace $labels.namespace }}/{{ $labels.schedule }} lacks the last {{ $value | humanizeDuration }}.
          action: Run `kubectl -n {{ or $labels.exported_namespace $labels.namespace }} get qbs {{ $labels.schedule }}`.
          runbook: docs/monitoring.md#quoratearchivelagging
      - alert: QuorateOperatorMetricsAbsent
        expr: absent(quorate_operator_active == 1)
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: Prometheus scrapes no active Quorate operator, so the quorum and backup alerts cannot fire.
          action: Run `kubectl get pods -A -l app.kubernetes.io/name=quorate-operator`, then check Prometheus' targets.
          runbook: docs/monitoring.md#quorateoperatormetricsabsent
      - alert: QuorateOperatorWatchFailing
        expr: max without (resource, selector) (quorate_operator_watch_failing) == 1
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: The operator {{ $labels.namespace }}/{{ $labels.pod }} cannot watch a resource, so statuses may be stale.
          action: Run `kubectl -n {{ $labels.namespace }} logs {{ $labels.pod }}`.
          runbook: docs/monitoring.md#quorateoperatorwatchfailing
      - alert: QuorateMemberMetricsAbsent
        expr: >-
          max by (namespace, exported_namespace, cluster, quoratecluster) (label_replace(
          quorate_cluster_ready_members and quorate_cluster_available == 1, "namespace", "$1", "exported_namespace", "(.+)"))
          unless on (namespace, cluster, quoratecluster) count by (namespace, cluster, quoratecluster) (quorate_ready)
          >= max by (namespace, cluster, quoratecluster)
          (label_replace(quorate_cluster_ready_members, "namespace", "$1", "exported_namespace", "(.+)"))
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Prometheus lacks the metrics of ready members of cluster {{ or $labels.exported_namespace $labels.namespace }}/{{ or $labels.quoratecluster $labels.cluster }}.
          action: Check Prometheus' targets, and the NetworkPolicies of namespace {{ or $labels.exported_namespace $labels.namespace }}.
          runbook: docs/monitoring.md#quoratemembermetricsabsent
      - alert: QuorateArchiveDefective
        expr: max by (namespace, exported_namespace, cluster, schedule) (quorate_backup_archive_defects) > 0
        labels: {severity: warning}
        annotations:
          summary: The archive of backup schedule {{ or $labels.exported_namespace $labels.namespace }}/{{ $labels.schedule }} has corrupt or missing objects.
          action: Run `kubectl -n {{ or $labels.exported_namespace $labels.namespace }} describe qbs {{ $labels.schedule }}`.
          runbook: docs/monitoring.md#quoratearchivedefective
      - alert: QuorateUsersNotEnforced
        expr: max by (namespace, exported_namespace, cluster, quoratecluster) (quorate_cluster_unenforced_users) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Users with limited permissions have full access to cluster {{ or $labels.exported_namespace $labels.namespace }}/{{ or $labels.quoratecluster $labels.cluster }}, because its auth is off.
          action: Run `kubectl -n {{ or $labels.exported_namespace $labels.namespace }} get qu`.
          runbook: docs/monitoring.md#quorateusersnotenforced
      - alert: QuorateStorageLimited
        expr: max by (namespace, exported_namespace, cluster, quoratecluster) (quorate_cluster_storage_limited) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The volumes of cluster {{ or $labels.exported_namespace $labels.namespace }}/{{ or $labels.quoratecluster $labels.cluster }} should grow, but do not.
          action: Run `kubectl -n {{ or $labels.exported_namespace $labels.namespace }} describe qc {{ or $labels.quoratecluster $labels.cluster }}`.
          runbook: docs/monitoring.md#quoratestoragelimited
      - alert: QuorateNewerBackup
        expr: max by (namespace, exported_namespace, cluster, quoratecluster) (quorate_cluster_newer_backup) == 1
        labels: {severity: critical}
        annotations:
          summary: Cluster {{ or $labels.exported_namespace $labels.namespace }}/{{ or $labels.quoratecluster $labels.cluster }} was restored from a backup that is not its newest.
          action: Run `kubectl -n {{ or $labels.exported_namespace $labels.namespace }} describe qc {{ or $labels.quoratecluster $labels.cluster }}`.
          runbook: docs/monitoring.md#quoratenewerbackup
      - alert: QuorateNotRecoverable
        expr: max by (namespace, exported_namespace, cluster, quoratecluster) (quorate_cluster_recoverable) == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: After a total loss, cluster {{ or $labels.exported_namespace $labels.namespace }}/{{ or $labels.quoratecluster $labels.cluster }} would not return with its newest data.
          action: Run `kubectl -n {{ or $labels.exported_namespace $labels.namespace }} describe qc {{ or $labels.quoratecluster $labels.cluster }}`.
          runbook: docs/monitoring.md#quoratenotrecoverable
      # Every member reports the cluster's alarms. An alarm outlasts its cause, so the rules for space do not cover it.
      - alert: QuorateAlarmRaised
        expr: >-
          max by (namespace, cluster, quoratecluster, alarm_type)
          (etcd_debugging_server_alarms and ignoring (server_id, alarm_type) quorate_ready) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Cluster {{ $labels.namespace }}/{{ or $labels.quoratecluster $labels.cluster }} has raised the alarm {{ $labels.alarm_type }}, and refuses puts.
          action: Remove the cause, and then run `quorate ctl alarm disarm`.
          runbook: docs/monitoring.md#quoratealarmraised
