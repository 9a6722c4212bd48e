# Cases of the alerts for hosts, for `promtool test rules`. `run.py` raises some of these alerts with real processes.
#
# Time starts at 0, and `1x30` is the value 1 until minute 30. Each check lists all alerts of its name that fire then.
rule_files: [../../../server/monitoring/alerts.yaml]
tests:
  - name: a cluster has lost its quorum if no voter has a leader
    interval: 1m
    input_series:
      # One member is cut off, and the other has a leader.
      - {series: 'up{quorate_role="member",cluster="serving",instance="a"}', values: 1x30}
      - {series: 'etcd_server_has_leader{quorate_role="member",cluster="serving",instance="a"}', values: 0x30}
      - {series: 'etcd_server_is_learner{quorate_role="member",cluster="serving",instance="a"}', values: 0x30}
      - {series: 'up{quorate_role="member",cluster="serving",instance="b"}', values: 1x30}
      - {series: 'etcd_server_has_leader{quorate_role="member",cluster="serving",instance="b"}', values: 1x30}
      - {series: 'etcd_server_is_learner{quorate_role="member",cluster="serving",instance="b"}', values: 0x30}
      - {series: 'up{quorate_role="member",cluster="stopped",instance="c"}', values: 0x30}
      - {series: 'up{quorate_role="member",cluster="only-learner",instance="d"}', values: 1x30}
      - {series: 'etcd_server_has_leader{quorate_role="member",cluster="only-learner",instance="d"}', values: 1x30}
      - {series: 'etcd_server_is_learner{quorate_role="member",cluster="only-learner",instance="d"}', values: 1x30}
      - {series: 'up{job="etcd",cluster="not-quorate",instance="e"}', values: 0x30}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 1m, exp_samples: []}
      - expr: count by (alertname, cluster, instance) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="QuorateNoQuorum",cluster="stopped"}', value: 1}
          - {labels: '{alertname="QuorateNoQuorum",cluster="only-learner"}', value: 1}
          - {labels: '{alertname="QuorateMembersMissing",cluster="serving",instance="a"}', value: 1}
          - {labels: '{alertname="QuorateMembersMissing",cluster="stopped",instance="c"}', value: 1}

  - name: a member that keeps crashing without a leader stays missing
    interval: 5m
    input_series:
      - {series: 'up{quorate_role="member",cluster="main",instance="a"}', values: 0 1 0 1}
      - {series: 'etcd_server_has_leader{quorate_role="member",cluster="main",instance="a"}', values: _ 0 stale 0}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertstate="firing",alertname="QuorateMembersMissing"})
        eval_time: 15m
        exp_samples: [{labels: '{instance="a"}', value: 1}]

  - name: each problem of a member fires once it begins in minute 10
    interval: 1m
    input_series:
      - {series: 'up{quorate_role="member",cluster="main",instance="a"}', values: 1x40}
      - {series: 'etcd_server_has_leader{quorate_role="member",cluster="main",instance="a"}', values: 1x40}
      - {series: 'etcd_server_is_learner{quorate_role="member",cluster="main",instance="a"}', values: 0x40}
      - {series: 'etcd_debugging_server_alarms{quorate_role="member",cluster="main",instance="a",alarm_type="NOSPACE"}', values: _x10 1x30}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{quorate_role="member",cluster="main",instance="a"}', values: 80x9 81x30}
      - {series: 'etcd_server_quota_backend_bytes{quorate_role="member",cluster="main",instance="a"}', values: 100x40}
      - {series: 'quorate_prefix_quota_file_invalid{quorate_role="member",cluster="main",instance="a"}', values: 0x9 1x30}
      - {series: 'quorate_disk_free_bytes{quorate_role="member",cluster="main",instance="a",holds="data"}', values: 900x40}
      - {series: 'quorate_disk_low_bytes{quorate_role="member",cluster="main",instance="a",holds="data"}', values: 100x40}
      - {series: 'quorate_disk_free_bytes{quorate_role="member",cluster="main",instance="a",holds="log"}', values: 200x9 199x30}
      - {series: 'quorate_disk_low_bytes{quorate_role="member",cluster="main",instance="a",holds="log"}', values: 100x40}
      - {series: 'quorate_state_store_corrupt{quorate_role="member",cluster="main",instance="a"}', values: 0x9 1x30}
      - {series: 'quorate_state_store_repaired_timestamp_seconds{quorate_role="member",cluster="main",instance="a"}', values: 0x9 600x30}
      - {series: 'quorate_member_disk_slow{quorate_role="member",cluster="main",instance="a",member="b"}', values: 0x9 1x30}
      - {series: 'etcd_network_known_peers{quorate_role="member",cluster="main",instance="a",Remote="1"}', values: 1x40}
      - {series: 'etcd_network_known_peers{quorate_role="member",cluster="main",instance="a",Remote="2"}', values: _x10 1x30}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 9m, exp_samples: []}
      - expr: count by (alertname) (ALERTS{alertstate="firing",cluster="main"})
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="QuorateAlarmRaised"}', value: 1}
          - {labels: '{alertname="QuorateQuotaAlmostUsed"}', value: 1}
          - {labels: '{alertname="QuoratePrefixQuotaFileInvalid"}', value: 1}
          - {labels: '{alertname="QuorateDiskAlmostFull"}', value: 1}
          - {labels: '{alertname="QuorateStoreCorrupt"}', value: 1}
          - {labels: '{alertname="QuorateStoreRepaired"}', value: 1}
          - {labels: '{alertname="QuorateMemberSlow"}', value: 1}
          - {labels: '{alertname="QuorateMemberMetricsAbsent"}', value: 1}

  - name: diverged members fire until a majority outvotes one of them
    interval: 1m
    input_series:
      # The third member is down until minute 10. It then agrees with `a`, so `b` exits.
      - {series: 'quorate_diverged_peers{quorate_role="member",cluster="undecided",instance="a"}', values: 0x4 1x4 0x10}
      - {series: 'quorate_diverged_peers{quorate_role="member",cluster="undecided",instance="b"}', values: 0x4 1x4 stale}
      # A single scrape falls between the difference and the exit of the outvoted member.
      - {series: 'quorate_diverged_peers{quorate_role="member",cluster="decided",instance="c"}', values: 0x5 1 0x13}
    promql_expr_test:
      - {expr: 'ALERTS{alertname="QuorateMembersDiverged"}', eval_time: 4m, exp_samples: []}
      - expr: count by (cluster) (ALERTS{alertstate="firing",alertname="QuorateMembersDiverged"})
        eval_time: 6m
        exp_samples: [{labels: '{cluster="undecided"}', value: 1}]
      - expr: count by (cluster) (ALERTS{alertname="QuorateMembersDiverged"})
        eval_time: 7m
        exp_samples: [{labels: '{cluster="undecided"}', value: 1}]
      - {expr: 'ALERTS{alertname="QuorateMembersDiverged"}', eval_time: 10m, exp_samples: []}

  - name: early compactions fire until their flood ends, and do not reset the alert on the quota
    interval: 1m
    input_series:
      # A flood lasts until minute 30. It has little live data.
      - {series: 'etcd_server_quota_backend_bytes{quorate_role="member",cluster="flooded",instance="a"}', values: 100x60}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{quorate_role="member",cluster="flooded",instance="a"}', values: 50 70 90 50 70 90 50 70 90 50 70 90 50 70 90 50 70 90 50 70 90 50 70 90 50 70 90 50 70 90 85x30}
      - {series: 'quorate_live_bytes{quorate_role="member",cluster="flooded",instance="a"}', values: 5x60}
      - {series: 'quorate_compact_when_full{quorate_role="member",cluster="flooded",instance="a"}', values: 1x60}
      - {series: 'quorate_early_compactions_total{quorate_role="member",cluster="flooded",instance="a"}', values: 0+1x30 30x29}
      # The same flood, with live data that needs attention.
      - {series: 'etcd_server_quota_backend_bytes{quorate_role="member",cluster="crowded",instance="b"}', values: 100x60}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{quorate_role="member",cluster="crowded",instance="b"}', values: 86 88 90 86 88 90 86 88 90 86 88 90 86 88 90 86 88 90 86 88 90 86 88 90 86 88 90 86 88 90 85x30}
      - {series: 'quorate_live_bytes{quorate_role="member",cluster="crowded",instance="b"}', values: 82x29 10x30}
      - {series: 'quorate_compact_when_full{quorate_role="member",cluster="crowded",instance="b"}', values: 1x60}
      - {series: 'quorate_early_compactions_total{quorate_role="member",cluster="crowded",instance="b"}', values: 0+1x30 30x29}
      # The same flood, with a member of release 0.7.
      - {series: 'etcd_server_quota_backend_bytes{quorate_role="member",cluster="mixed",instance="c"}', values: 100x60}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{quorate_role="member",cluster="mixed",instance="c"}', values: 50 70 90 50 70 90 50 70 90 50 70 90 50 70 90 50 70 90 50 70 90 50 70 90 50 70 90 50 70 90 50x30}
      - {series: 'quorate_live_bytes{quorate_role="member",cluster="mixed",instance="c"}', values: 5x60}
      - {series: 'quorate_compact_when_full{quorate_role="member",cluster="mixed",instance="c"}', values: 1x60}
      - {series: 'quorate_early_compactions_total{quorate_role="member",cluster="mixed",instance="c"}', values: 0+1x30 30x29}
      - {series: 'etcd_server_quota_backend_bytes{quorate_role="member",cluster="mixed",instance="d"}', values: 100x60}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{quorate_role="member",cluster="mixed",instance="d"}', values: 50 70 90 50 70 90 50 70 90 50 70 90 50 70 90 50 70 90 50 70 90 50 70 90 50 70 90 50 70 90 50x30}
      # History fills a store without the setting.
      - {series: 'etcd_server_quota_backend_bytes{quorate_role="member",cluster="off",instance="e"}', values: 100x60}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{quorate_role="member",cluster="off",instance="e"}', values: 85x60}
      - {series: 'quorate_live_bytes{quorate_role="member",cluster="off",instance="e"}', values: 5x60}
      - {series: 'quorate_compact_when_full{quorate_role="member",cluster="off",instance="e"}', values: 0x60}
      - {series: 'quorate_early_compactions_total{quorate_role="member",cluster="off",instance="e"}', values: 0x60}
      # The counter of a restarted member falls to 0.
      - {series: 'etcd_server_quota_backend_bytes{quorate_role="member",cluster="restarted",instance="f"}', values: 100x60}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{quorate_role="member",cluster="restarted",instance="f"}', values: 85x60}
      - {series: 'quorate_live_bytes{quorate_role="member",cluster="restarted",instance="f"}', values: 5x60}
      - {series: 'quorate_compact_when_full{quorate_role="member",cluster="restarted",instance="f"}', values: 1x60}
      - {series: 'quorate_early_compactions_total{quorate_role="member",cluster="restarted",instance="f"}', values: 7x9 0x50}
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

  - name: the key index fires by its live data, and by history that nobody compacts
    interval: 1m
    input_series:
      - {series: 'quorate_index_memory_live_bytes{quorate_role="member",cluster="keys"}', values: 76x20 10x20}
      - {series: 'quorate_index_memory_bytes{quorate_role="member",cluster="keys"}', values: 80x20 10x20}
      - {series: 'quorate_index_memory_capacity_bytes{quorate_role="member",cluster="keys"}', values: 100x40}
      - {series: 'quorate_compact_when_full{quorate_role="member",cluster="keys"}', values: 1x40}
      - {series: 'quorate_index_memory_live_bytes{quorate_role="member",cluster="compacted"}', values: 75x40}
      - {series: 'quorate_index_memory_bytes{quorate_role="member",cluster="compacted"}', values: 92x40}
      - {series: 'quorate_index_memory_capacity_bytes{quorate_role="member",cluster="compacted"}', values: 100x40}
      - {series: 'quorate_compact_when_full{quorate_role="member",cluster="compacted"}', values: 1x40}
      - {series: 'quorate_index_memory_live_bytes{quorate_role="member",cluster="kept"}', values: 5x40}
      - {series: 'quorate_index_memory_bytes{quorate_role="member",cluster="kept"}', values: 76x20 5x20}
      - {series: 'quorate_index_memory_capacity_bytes{quorate_role="member",cluster="kept"}', values: 100x40}
      - {series: 'quorate_compact_when_full{quorate_role="member",cluster="kept"}', values: 0x40}
      - {series: 'quorate_index_memory_live_bytes{quorate_role="member",cluster="uncompacted"}', values: 5x40}
      - {series: 'quorate_index_memory_bytes{quorate_role="member",cluster="uncompacted"}', values: 95x20 5x20}
      - {series: 'quorate_index_memory_capacity_bytes{quorate_role="member",cluster="uncompacted"}', values: 100x40}
      - {series: 'quorate_compact_when_full{quorate_role="member",cluster="uncompacted"}', values: 1x40}
      - {series: 'quorate_index_memory_live_bytes{quorate_role="member",cluster="roomy"}', values: 5x40}
      - {series: 'quorate_index_memory_bytes{quorate_role="member",cluster="roomy"}', values: 75x40}
      - {series: 'quorate_index_memory_capacity_bytes{quorate_role="member",cluster="roomy"}', values: 100x40}
      - {series: 'quorate_compact_when_full{quorate_role="member",cluster="roomy"}', values: 0x40}
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertstate="firing",alertname="QuorateMemoryAlmostUsed"})
        eval_time: 10m
        exp_samples: [{labels: '{cluster="keys"}', value: 1}, {labels: '{cluster="kept"}', value: 1}, {labels: '{cluster="uncompacted"}', value: 1}]
      - {expr: 'ALERTS{alertname="QuorateMemoryAlmostUsed"}', eval_time: 25m, exp_samples: []}

  - name: each limit of a prefix fires from 80 % on
    interval: 1m
    input_series:
      - {series: 'quorate_prefix_quota_keys{quorate_role="member",prefix="full/"}', values: 80x30}
      - {series: 'quorate_prefix_quota_keys_limit{quorate_role="member",prefix="full/"}', values: 100x30}
      - {series: 'quorate_prefix_quota_bytes{quorate_role="member",prefix="full/"}', values: 80x30}
      - {series: 'quorate_prefix_quota_bytes_limit{quorate_role="member",prefix="full/"}', values: 100x30}
      - {series: 'quorate_prefix_quota_written_bytes_total{quorate_role="member",prefix="full/"}', values: 0+5400x30}
      - {series: 'quorate_prefix_quota_written_bytes_per_second_limit{quorate_role="member",prefix="full/"}', values: 100x30}
      - {series: 'quorate_prefix_quota_keys{quorate_role="member",prefix="roomy/"}', values: 79x30}
      - {series: 'quorate_prefix_quota_keys_limit{quorate_role="member",prefix="roomy/"}', values: 100x30}
    promql_expr_test:
      - expr: count by (prefix, limit) (ALERTS{alertstate="firing",alertname="QuoratePrefixQuotaAlmostUsed"})
        eval_time: 15m
        exp_samples:
          - {labels: '{prefix="full/",limit="keys"}', value: 1}
          - {labels: '{prefix="full/",limit="bytes"}', value: 1}
          - {labels: '{prefix="full/",limit="writtenBytesPerSecond"}', value: 1}

  - name: a slow disk and a hanging disk fire
    interval: 1m
    input_series:
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{quorate_role="member",instance="fast",le="0.512"}', values: 0+60x30}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{quorate_role="member",instance="fast",le="+Inf"}', values: 0+60x30}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{quorate_role="member",instance="fast",le="0.256"}', values: 0+60x30}
      - {series: 'quorate_log_sync_stalled_seconds{quorate_role="member",instance="fast"}', values: 0x30}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{quorate_role="member",instance="slow",le="0.512"}', values: 0+50x30}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{quorate_role="member",instance="slow",le="+Inf"}', values: 0+60x30}
      - {series: 'quorate_log_sync_stalled_seconds{quorate_role="member",instance="hanging"}', values: 0+60x30}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertstate="firing",alertname="QuorateSlowDisk"})
        eval_time: 15m
        exp_samples: [{labels: '{instance="slow"}', value: 1}, {labels: '{instance="hanging"}', value: 1}]

  - name: a certificate or a CA fires in its last week
    interval: 1m
    input_series:
      # 518400 is day 6, and 691200 is day 8.
      - {series: 'quorate_tls_certificate_expiry_timestamp_seconds{quorate_role="member",port="client"}', values: 518400x30}
      - {series: 'quorate_tls_ca_expiry_timestamp_seconds{quorate_role="member",port="client"}', values: 691200x30}
      - {series: 'quorate_tls_certificate_expiry_timestamp_seconds{quorate_role="member",port="peer"}', values: 691200x30}
      - {series: 'quorate_tls_ca_expiry_timestamp_seconds{quorate_role="member",port="peer"}', values: 518400x30}
    promql_expr_test:
      - expr: count by (port, file) (ALERTS{alertstate="firing",alertname="QuorateCertificateExpiring"})
        eval_time: 15m
        exp_samples: [{labels: '{port="client",file="certificate"}', value: 1}, {labels: '{port="peer",file="CA"}', value: 1}]

  - name: a port fires while its handshakes keep failing and none succeeds
    interval: 1m
    input_series:
      - {series: 'quorate_tls_handshake_failures_total{quorate_role="member",instance="locked",port="client"}', values: 0+1x30}
      - {series: 'quorate_tls_handshake_successes_total{quorate_role="member",instance="locked",port="client"}', values: 9x30}
      - {series: 'quorate_tls_handshake_failures_total{quorate_role="member",instance="locked",port="peer"}', values: 0+1x30}
      - {series: 'quorate_tls_handshake_successes_total{quorate_role="member",instance="locked",port="peer"}', values: 0+1x30}
      - {series: 'quorate_tls_handshake_failures_total{quorate_role="member",instance="once",port="client"}', values: 0x4 1x25}
      - {series: 'quorate_tls_handshake_successes_total{quorate_role="member",instance="once",port="client"}', values: 9x30}
      # An older release does not count its successes.
      - {series: 'quorate_tls_handshake_failures_total{quorate_role="member",instance="old",port="client"}', values: 0+1x30}
    promql_expr_test:
      - expr: count by (instance, port) (max_over_time(ALERTS{alertstate="firing",alertname="QuorateHandshakesFailing"}[30m]))
        eval_time: 30m
        exp_samples: [{labels: '{instance="locked",port="client"}', value: 1}]

  - name: an archive fires unless one of its archivers is current
    interval: 1m
    input_series:
      - {series: 'up{quorate_role="archiver",archive="shared",instance="a"}', values: 0x30}
      - {series: 'up{quorate_role="archiver",archive="shared",instance="b"}', values: 1x30}
      - {series: 'quorate_archive_lag_seconds{quorate_role="archiver",archive="shared",instance="b"}', values: 60x30}
      - {series: 'quorate_archive_defects{quorate_role="archiver",archive="shared",instance="b"}', values: 0x30}
      - {series: 'up{quorate_role="archiver",archive="stopped",instance="c"}', values: 0x30}
      - {series: 'up{quorate_role="archiver",archive="behind",instance="d"}', values: 1x30}
      - {series: 'quorate_archive_lag_seconds{quorate_role="archiver",archive="behind",instance="d"}', values: 61x30}
      - {series: 'quorate_archive_defects{quorate_role="archiver",archive="behind",instance="d"}', values: 2x30}
    promql_expr_test:
      - expr: count by (alertname, archive) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="QuorateArchiveLagging",archive="stopped"}', value: 1}
          - {labels: '{alertname="QuorateArchiveLagging",archive="behind"}', value: 1}
          - {labels: '{alertname="QuorateArchiveDefective",archive="behind"}', value: 1}

  - name: targets without the label quorate_role are noticed
    interval: 1m
    input_series:
      - {series: 'up{job="etcd",instance="a"}', values: 1x30}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: [{labels: '{alertname="QuorateMemberMetricsAbsent"}', value: 1}]
