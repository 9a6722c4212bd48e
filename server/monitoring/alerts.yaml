# Alerts for members and archivers on hosts. They need the target labels that prometheus.yaml sets.
#
# The annotation `runbook` is a path in the repository of Quorate. Tools expect a URL in `runbook_url`, hence the other name.
# A rule with the name of one of the chart's rules has the same threshold, because both share a runbook.
groups:
  - name: quorate-hosts
    rules:
      # A stopped member exports nothing, so the rule starts from `up`, which exists for every target. A leader steps
      # down when it loses its quorum. Learners do not count: they start no election, so they may keep naming that leader.
      - alert: QuorateNoQuorum
        expr: >-
          count by (cluster) (up{quorate_role="member"})
          unless on (cluster) (etcd_server_has_leader{quorate_role="member"} == 1 and etcd_server_is_learner == 0)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Cluster {{ $labels.cluster }} has no quorum and refuses writes, or Prometheus reaches none of its members.
          action: Run `quorate ctl endpoint health` with the URLs of all members. Delete no data directory.
          runbook: docs/monitoring.md#quoratenoquorum
      # One expression covers a stopped member and a member without a leader, so a change between the two does not
      # restart the 15 minutes.
      - alert: QuorateMembersMissing
        expr: count by (cluster, instance) (up{quorate_role="member"} unless etcd_server_has_leader == 1)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.instance }} of cluster {{ $labels.cluster }} is down, or has no leader.
          action: Run `systemctl status quorate` and `journalctl -u quorate` on its host.
          runbook: docs/monitoring.md#quoratemembersmissing
      # Every member reports the cluster's alarms. An alarm outlasts its cause, so the rules for space do not cover it.
      - alert: QuorateAlarmRaised
        expr: max by (cluster, alarm_type) (etcd_debugging_server_alarms{quorate_role="member"}) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Cluster {{ $labels.cluster }} has raised the alarm {{ $labels.alarm_type }}, and refuses puts.
          action: Remove the cause, and then run `quorate ctl alarm disarm`.
          runbook: docs/monitoring.md#quoratealarmraised
      # Early compactions make the size of a store rise and fall, which would restart the 5 minutes each time. So a member
      # is rated by the first of these sizes that applies:
      # - its live data, if it compacts when full, because history cannot fill its store;
      # - its recent peak, if it lacks that setting while its leader compacts early, because it may still raise NOSPACE;
      # - its current size.
      - alert: QuorateQuotaAlmostUsed
        expr: >-
          max by (cluster) ((
          (quorate_live_bytes{quorate_role="member"} and quorate_compact_when_full == 1)
          or (max_over_time(etcd_mvcc_db_total_size_in_use_in_bytes{quorate_role="member"}[15m])
          and on (cluster) increase(quorate_early_compactions_total[15m]) > 0)
          or etcd_mvcc_db_total_size_in_use_in_bytes{quorate_role="member"}
          ) / (etcd_server_quota_backend_bytes > 0)) > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Cluster {{ $labels.cluster }} uses {{ $value | humanizePercentage }} of its quota.
          action: Delete keys, compact the history, or raise the quota. The cluster refuses writes at 100 %.
          runbook: docs/monitoring.md#quoratequotaalmostused
      # Only the leader counts an early compaction. The alert ends 15 minutes after the last one.
      - alert: QuorateHistoryShortened
        expr: sum by (cluster) (increase(quorate_early_compactions_total{quorate_role="member"}[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: Cluster {{ $labels.cluster }} has compacted its history early, because its store was almost full.
          action: Run `quorate ctl top --sort written`. Stop the client that writes too much, or raise the quota.
          runbook: docs/monitoring.md#quoratehistoryshortened
      # New keys are refused when live data takes 90 % of the capacity. History counts in full unless the member compacts
      # early, which keeps the whole index below 95 %. So a higher share shows that no such compaction takes place.
      - alert: QuorateMemoryAlmostUsed
        expr: >-
          max by (cluster) (
          quorate_index_memory_bytes{quorate_role="member"} / quorate_index_memory_capacity_bytes > 0.94
          or ((quorate_index_memory_live_bytes{quorate_role="member"} and quorate_compact_when_full == 1)
          or quorate_index_memory_bytes{quorate_role="member"}) / quorate_index_memory_capacity_bytes > 0.75)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The keys of cluster {{ $labels.cluster }} need {{ $value | humanizePercentage }} of the memory that a member has for them.
          action: Give the members more memory, or delete keys and compact the history. New keys are refused from 90 % on.
          runbook: docs/monitoring.md#quoratememoryalmostused
      - alert: QuoratePrefixQuotaAlmostUsed
        expr: >-
          max by (cluster, prefix, limit) (
          label_replace(quorate_prefix_quota_keys{quorate_role="member"}
          / quorate_prefix_quota_keys_limit, "limit", "keys", "", "")
          or label_replace(quorate_prefix_quota_bytes{quorate_role="member"}
          / quorate_prefix_quota_bytes_limit, "limit", "bytes", "", "")
          or label_replace(rate(quorate_prefix_quota_written_bytes_total{quorate_role="member"}[5m])
          / quorate_prefix_quota_written_bytes_per_second_limit, "limit", "writtenBytesPerSecond", "", "")) >= 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Prefix "{{ $labels.prefix }}" of cluster {{ $labels.cluster }} uses {{ $value | humanizePercentage }} of its limit `{{ $labels.limit }}`.
          action: Run `quorate ctl quotas`. Stop the writer and delete its keys, or raise the limit.
          runbook: docs/monitoring.md#quorateprefixquotaalmostused
      - alert: QuoratePrefixQuotaFileInvalid
        expr: max by (cluster, instance) (quorate_prefix_quota_file_invalid{quorate_role="member"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.instance }} of cluster {{ $labels.cluster }} ignores its quota file.
          action: Run `quorate ctl quotas --cluster`, and correct the line that it names.
          runbook: docs/monitoring.md#quorateprefixquotafileinvalid
      - alert: QuorateDiskAlmostFull
        expr: min by (cluster, instance) (quorate_disk_free_bytes{quorate_role="member"} - 2 * quorate_disk_low_bytes) < 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A disk of member {{ $labels.instance }} of cluster {{ $labels.cluster }} is almost full.
          action: Enlarge the disk, or delete other files on it. Never delete WAL files.
          runbook: docs/monitoring.md#quoratediskalmostfull
      - alert: QuorateStoreCorrupt
        expr: max by (cluster, instance) (quorate_state_store_corrupt{quorate_role="member"}) == 1
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: The state store of member {{ $labels.instance }} of cluster {{ $labels.cluster }} is corrupt, and no peer has repaired it.
          action: Bring the other members back, and read the logs of this one. Delete no data directory.
          runbook: docs/monitoring.md#quoratestorecorrupt
      - alert: QuorateStoreRepaired
        expr: >-
          time() - max by (cluster, instance)
          (quorate_state_store_repaired_timestamp_seconds{quorate_role="member"} > 0) < 86400
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.instance }} of cluster {{ $labels.cluster }} has repaired its corrupt state store.
          action: Check the disk of that member.
          runbook: docs/monitoring.md#quoratestorerepaired
      # An outvoted member exits within seconds, and then no longer counts. So this rule fires only if no majority agrees.
      - alert: QuorateMembersDiverged
        expr: max by (cluster) (quorate_diverged_peers{quorate_role="member"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Members of cluster {{ $labels.cluster }} have different data, and no majority has outvoted one of them.
          action: Start any member that is down. Restart no running member, and delete no data directory.
          runbook: docs/monitoring.md#quoratemembersdiverged
      # The histogram counts only the syncs that end, so the second half finds a disk that hangs.
      - alert: QuorateSlowDisk
        expr: >-
          histogram_quantile(0.99, sum by (cluster, instance, le)
          (rate(etcd_disk_wal_fsync_duration_seconds_bucket{quorate_role="member"}[5m]))) > 0.5
          or max by (cluster, instance) (quorate_log_sync_stalled_seconds{quorate_role="member"}) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The disk of member {{ $labels.instance }} of cluster {{ $labels.cluster }} takes {{ $value | humanizeDuration }} for a sync.
          action: Look for another workload on that disk, or move the member to a faster one.
          runbook: docs/monitoring.md#quorateslowdisk
      # Each member reports all members.
      - alert: QuorateMemberSlow
        expr: max by (cluster, member) (quorate_member_disk_slow{quorate_role="member"}) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The disk of member {{ $labels.member }} of cluster {{ $labels.cluster }} is much slower than the others.
          action: Check the disk and its host, or replace the member.
          runbook: docs/monitoring.md#quoratememberslow
      # `or` ignores the names of metrics, so without the label `file` it would drop every CA.
      - alert: QuorateCertificateExpiring
        expr: >-
          min by (cluster, instance, port, file) (
          label_replace(quorate_tls_certificate_expiry_timestamp_seconds{quorate_role="member"}, "file", "certificate", "", "")
          or label_replace(quorate_tls_ca_expiry_timestamp_seconds{quorate_role="member"}, "file", "CA", "", ""))
          - time() < 7 * 86400
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The {{ $labels.port }} {{ $labels.file }} of member {{ $labels.instance }} of cluster {{ $labels.cluster }} expires in {{ $value | humanizeDuration }}.
          action: Renew the {{ $labels.file }}, and copy the new files to the members, which reload them without a restart.
          runbook: docs/monitoring.md#quoratecertificateexpiring
      # Probes and scrapes use the plaintext port, so no other rule notices that clients are locked out. A single failure
      # leaves the window of 5 minutes before the alert fires.
      - alert: QuorateHandshakesFailing
        expr: >-
          sum by (cluster, instance, port) (rate(quorate_tls_handshake_failures_total{quorate_role="member"}[5m])) > 0
          and sum by (cluster, instance, port) (rate(quorate_tls_handshake_successes_total{quorate_role="member"}[5m])) == 0
        for: 6m
        labels: {severity: warning}
        annotations:
          summary: All TLS handshakes on the {{ $labels.port }} port of member {{ $labels.instance }} of cluster {{ $labels.cluster }} fail.
          action: Look for `refused a TLS connection` in its logs. After a renewal, check that the CAs are still the same.
          runbook: docs/monitoring.md#quoratehandshakesfailing
      # A stopped archiver exports no lag, so the rule starts from `up`. One working archiver keeps an archive current.
      - alert: QuorateArchiveLagging
        expr: >-
          count by (cluster, archive) (up{quorate_role="archiver"})
          unless on (cluster, archive) quorate_archive_lag_seconds{quorate_role="archiver"} <= 60
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Archive {{ $labels.archive }} of cluster {{ $labels.cluster }} is over a minute behind, or its archiver is down.
          action: Read the logs of `quorate snapshot follow`, or start it again.
          runbook: docs/monitoring.md#quoratearchivelagging
      - alert: QuorateArchiveDefective
        expr: max by (cluster, archive) (quorate_archive_defects{quorate_role="archiver"}) > 0
        labels: {severity: warning}
        annotations:
          summary: Archive {{ $labels.archive }} of cluster {{ $labels.cluster }} has corrupt or missing objects.
          action: Run `quorate snapshot verify` on the archive.
          runbook: docs/monitoring.md#quoratearchivedefective
      # Each member has one series of `etcd_network_known_peers` for every member of its cluster, including itself.
      - alert: QuorateMemberMetricsAbsent
        expr: >-
          max by (cluster) (count by (cluster, instance) (etcd_network_known_peers{quorate_role="member"}))
          > count by (cluster) (up{quorate_role="member"})
          or absent(up{quorate_role="member"})
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Prometheus has no target for some members of {{ or $labels.cluster "any cluster" }}, so their alerts cannot fire.
          action: Compare `quorate ctl member list` with the targets that have the label `quorate_role="member"`.
          runbook: docs/monitoring.md#quoratemembermetricsabsent
