//! All metrics of a member, under etcd's names where the meaning is etcd's.

use std::sync::atomic::AtomicU64;

use prometheus::{
    Gauge, Histogram, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Registry,
};
use quorate_base::platform;

use super::register::{Buckets, Metric};
use super::{GrpcMetrics, MethodKind};

/// Declares [`Metrics`]: groups of metrics, each with its type, name, help, and labels or buckets.
macro_rules! metrics {
    ($($group:ident: $Group:ident {
        $($metric:ident: $Type:ty = $name:literal, $help:literal $(, $shape:expr)?;)*
    })*) => {
        /// Every metric of the member, and the registry that prints them.
        pub struct Metrics {
            registry: Registry,
            pub(crate) grpc: GrpcMetrics,
            pub(crate) reads: ReadCounts,
            $(pub $group: $Group,)*
        }

        impl Metrics {
            /// Registers everything at zero. [`GrpcMetrics::new`] describes `methods` and `extensive`.
            pub fn new(methods: &[(&str, &str, MethodKind)], extensive: bool) -> Self {
                let registry = Registry::new();
                register_process(&registry);
                Self {
                    grpc: GrpcMetrics::new(&registry, methods, extensive),
                    reads: ReadCounts::default(),
                    $($group: $Group {
                        $($metric: Metric::register(&registry, $name, $help, ($($shape)?)),)*
                    },)*
                    registry,
                }
            }
        }

        $(pub struct $Group {
            $(pub $metric: $Type,)*
        })*
    };
}

/// Ranges and transactions that were read without a log entry.
///
/// `etcd_mvcc_range_total` and `etcd_mvcc_txn_total` are these and the applied ones.
#[derive(Debug, Default)]
pub(crate) struct ReadCounts {
    pub(crate) ranges: AtomicU64,
    /// Requests that read more than one range.
    pub(crate) txns: AtomicU64,
}

metrics! {
    disk: DiskMetrics {
        wal_fsync_seconds: Histogram =
            "etcd_disk_wal_fsync_duration_seconds", "Time to sync the log.", Buckets(0.001, 14);
        wal_write_seconds: Histogram =
            "etcd_disk_wal_write_duration_seconds", "Time to write to the log.", Buckets(0.001, 14);
        wal_write_bytes: IntGauge = "etcd_disk_wal_write_bytes_total", "Bytes written to the log.";
        commit_seconds: Histogram =
            "etcd_disk_backend_commit_duration_seconds", "Time that a commit of the state store waits for its syncs.",
            Buckets(0.001, 14);
        flush_seconds: Histogram =
            "quorate_state_store_flush_duration_seconds", "Time of a whole flush to the state store, including its commit.",
            Buckets(0.001, 17);
        snapshot_seconds: Histogram =
            "etcd_disk_backend_snapshot_duration_seconds", "Time to send a backup to a client.",
            Buckets(0.01, 17);
        defrag_seconds: Histogram =
            "etcd_disk_backend_defrag_duration_seconds", "Time to defragment the state store.",
            Buckets(0.1, 13);
        defrag_inflight: IntGauge = "etcd_disk_defrag_inflight", "1 during a defragmentation.";
    }
    space: SpaceMetrics {
        db_total_bytes: IntGauge =
            "etcd_mvcc_db_total_size_in_bytes", "Size of all stored revisions.";
        db_in_use_bytes: IntGauge =
            "etcd_mvcc_db_total_size_in_use_in_bytes", "Size of the revisions that are not compacted.";
        db_file_bytes: IntGauge = "quorate_state_store_file_bytes", "Size of the state store's file.";
        disk_free_bytes: IntGaugeVec =
            "quorate_disk_free_bytes", "Free space on the file system.", ["holds"];
        disk_size_bytes: IntGaugeVec =
            "quorate_disk_size_bytes", "Size of the file system.", ["holds"];
        disk_low_bytes: IntGaugeVec =
            "quorate_disk_low_bytes", "Free space below which the NOSPACE alarm is raised.", ["holds"];
        quota_bytes: IntGauge = "etcd_server_quota_backend_bytes", "Size at which writes are refused.";
        quota_configured_bytes: IntGauge =
            "quorate_quota_configured_bytes", "Quota in the member's file or flag, which may not count yet.";
        quota_file_invalid: IntGauge =
            "quorate_backend_quota_file_invalid", "1 while the file with the store's quota is unusable.";
        alarms: IntGaugeVec =
            "etcd_debugging_server_alarms", "1 for each raised alarm.", ["server_id", "alarm_type"];
    }
    mvcc: MvccMetrics {
        ranges: IntCounter = "etcd_mvcc_range_total", "Ranges read on this member.";
        puts: IntCounter = "etcd_mvcc_put_total", "Puts applied on this member.";
        deletes: IntCounter = "etcd_mvcc_delete_total", "Deletions applied on this member.";
        txns: IntCounter = "etcd_mvcc_txn_total", "Requests with more than one operation.";
        put_bytes: IntGauge =
            "etcd_debugging_mvcc_total_put_size_in_bytes", "Bytes of all keys and values put.";
        keys: IntGauge = "etcd_debugging_mvcc_keys_total", "Number of keys.";
        current_revision: IntGauge = "etcd_debugging_mvcc_current_revision", "Current revision.";
        compact_revision: IntGauge = "etcd_debugging_mvcc_compact_revision", "Compacted revision.";
        hash_seconds: Histogram =
            "etcd_mvcc_hash_duration_seconds", "Time to hash the state store.", Buckets(0.01, 15);
        hash_revision_seconds: Histogram =
            "etcd_mvcc_hash_rev_duration_seconds", "Time to hash the keys at a revision.",
            Buckets(0.01, 15);
    }
    watch: WatchMetrics {
        streams: IntGauge = "etcd_debugging_mvcc_watch_stream_total", "Open watch streams.";
        watchers: IntGauge = "etcd_debugging_mvcc_watcher_total", "Watchers.";
        slow_watchers: IntGauge = "etcd_debugging_mvcc_slow_watcher_total", "Lagging watchers.";
        events: IntCounter = "etcd_debugging_mvcc_events_total", "Events sent to watchers.";
    }
    compaction: CompactionMetrics {
        keys: IntCounter =
            "etcd_debugging_mvcc_db_compaction_keys_total", "Revisions deleted by compactions.";
        total_ms: Histogram =
            "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds",
            "Time from a compaction until its deletions are durable.", Buckets(100.0, 14);
        last: Gauge = "etcd_debugging_mvcc_db_compaction_last", "Unix time of the last compaction's end.";
    }
    lease: LeaseMetrics {
        granted: IntCounter = "etcd_debugging_lease_granted_total", "Granted leases.";
        revoked: IntCounter = "etcd_debugging_lease_revoked_total", "Revoked leases.";
        renewed: IntCounter = "etcd_debugging_lease_renewed_total", "Renewals seen by the leader.";
        expired: IntCounter = "etcd_debugging_server_lease_expired_total", "Expired leases.";
        ttl_seconds: Histogram =
            "etcd_debugging_lease_ttl_total", "TTL of the leases granted by this member, in seconds.",
            Buckets(1.0, 24);
    }
    raft: RaftMetrics {
        has_leader: IntGauge = "etcd_server_has_leader", "1 if there is a leader.";
        is_leader: IntGauge = "etcd_server_is_leader", "1 if this member leads.";
        is_learner: IntGauge = "etcd_server_is_learner", "1 if this member is a learner.";
        leader_changes: IntCounter = "etcd_server_leader_changes_seen_total", "Changes of the leader.";
        proposals_committed: IntGauge =
            "etcd_server_proposals_committed_total", "Index of the last committed log entry.";
        proposals_applied: IntGauge =
            "etcd_server_proposals_applied_total", "Index of the last applied log entry.";
        proposals_pending: IntGauge =
            "etcd_server_proposals_pending", "Proposals that are not committed yet.";
        proposals_failed: IntCounter = "etcd_server_proposals_failed_total", "Failed proposals.";
        snapshot_installs: IntGauge =
            "etcd_server_snapshot_apply_in_progress_total", "1 while a state snapshot is received, until the member restarts with it.";
        late_heartbeats: IntCounter =
            "etcd_server_heartbeat_send_failures_total", "Heartbeats that the leader sent too late.";
        id: IntGaugeVec = "etcd_server_id", "1 for the ID of this member.", ["server_id"];
        promotions: IntCounter = "etcd_server_learner_promote_successes", "Learners that became voters.";
        failed_promotions: IntCounterVec =
            "etcd_server_learner_promote_failures", "Failed requests to promote a learner.", ["Reason"];
    }
    network: NetworkMetrics {
        known_peers: IntGaugeVec =
            "etcd_network_known_peers", "1 for each known member.", ["Local", "Remote"];
        active_peers: IntGaugeVec =
            "etcd_network_active_peers", "1 for each connected member.", ["Local", "Remote"];
        disconnected_peers: IntCounterVec =
            "etcd_network_disconnected_peers_total", "Lost connections.", ["Local", "Remote"];
        sent_bytes: IntCounterVec =
            "etcd_network_peer_sent_bytes_total", "Bytes of messages to other members.", ["To"];
        received_bytes: IntCounterVec =
            "etcd_network_peer_received_bytes_total", "Bytes of messages from other members.", ["From"];
        sent_failures: IntCounterVec =
            "etcd_network_peer_sent_failures_total",
            "Messages to other members that were dropped, and failed attempts to connect.", ["To"];
        received_failures: IntCounterVec =
            "etcd_network_peer_received_failures_total", "Refused messages of other members.", ["From"];
        round_trip_seconds: HistogramVec =
            "etcd_network_peer_round_trip_time_seconds", "Time until another member answers a ping.",
            (["To"], Buckets(0.0001, 16));
    }
    tls: TlsMetrics {
        certificate_expiry: IntGaugeVec =
            "quorate_tls_certificate_expiry_timestamp_seconds", "Unix time at which the certificate expires.", ["port"];
        ca_expiry: IntGaugeVec =
            "quorate_tls_ca_expiry_timestamp_seconds", "Unix time at which the last trusted CA expires.", ["port"];
        reload_failures: IntCounterVec =
            "quorate_tls_reload_failures_total", "Checks that found the TLS files unusable.", ["port"];
        handshake_successes: IntCounterVec =
            "quorate_tls_handshake_successes_total", "Callers whose handshake succeeded.", ["port"];
        handshake_failures: IntCounterVec =
            "quorate_tls_handshake_failures_total", "Callers whose handshake failed or whose certificate was refused.", ["port"];
        plaintext_connections: IntGaugeVec =
            "quorate_plaintext_connections", "Open plaintext connections to a port that has TLS.", ["port"];
    }
    apply: ApplyMetrics {
        seconds: Histogram =
            "etcd_server_apply_duration_seconds", "Time of a turn of the owner thread that applied entries.",
            Buckets(0.0001, 20);
        slow: IntCounter =
            "etcd_server_slow_apply_total", "Turns that took longer than --warning-apply-duration.";
    }
    requests: RequestMetrics {
        range_seconds: HistogramVec =
            "etcd_server_range_duration_seconds", "Time to read a range.",
            (["success"], Buckets(0.0001, 20));
        request_seconds: HistogramVec =
            "etcd_server_request_duration_seconds", "Time to answer a request.",
            (["type", "success"], Buckets(0.001, 14));
        clients: IntCounterVec =
            "etcd_server_client_requests_total", "Requests by the version of the client's API.",
            ["type", "client_api_version"];
        reads_slow: IntCounter =
            "etcd_server_slow_read_indexes_total", "Linearizable reads without a read index in time.";
        reads_failed: IntCounter =
            "etcd_server_read_indexes_failed_total", "Linearizable reads that were refused a read index.";
    }
    health: HealthMetrics {
        success: IntCounter = "etcd_server_health_success", "Successful health checks.";
        failures: IntCounter = "etcd_server_health_failures", "Failed health checks.";
        result: IntGaugeVec =
            "etcd_server_healthcheck", "Last result of each check.", ["type", "name"];
        checks: IntCounterVec =
            "etcd_server_healthchecks_total", "Results of all checks.", ["type", "name", "status"];
    }
    own: OwnMetrics {
        ready: IntGauge = "quorate_ready", "1 once the member serves clients.";
        auth_revision: IntGauge = "etcd_debugging_auth_revision", "Revision of users and roles.";
        raft_term: IntGauge = "quorate_raft_term", "Term of raft.";
        value_reads: IntCounter =
            "quorate_apply_value_reads_total", "Values that applying entries read from the state store.";
        connections: IntGauge = "quorate_client_connections", "Open connections.";
        dropped_log_lines: IntCounter =
            "quorate_log_dropped_lines_total", "Log lines that were dropped: a message came too often, or an output was too slow.";
        log_sync_stalled_seconds: Gauge =
            "quorate_log_sync_stalled_seconds",
            "Age of a write or sync of the log that takes longer than an election timeout, else 0.";
        index_lock_wait_seconds_max: Gauge =
            "quorate_index_lock_wait_seconds_max", "Longest wait for the write lock of the key index since the start.";
        index_lock_hold_seconds_max: Gauge =
            "quorate_index_lock_hold_seconds_max", "Longest hold of the write lock of the key index since the start.";
    }
    repair: RepairMetrics {
        is_corrupt: IntGauge =
            "quorate_state_store_corrupt", "1 while the state store is corrupt and awaits its repair.";
        diverged_peers: IntGauge =
            "quorate_diverged_peers", "Connected peers whose state or Raft log has differed from that of this member.";
        repaired_seconds: IntGauge =
            "quorate_state_store_repaired_timestamp_seconds", "Unix time of the last repair from a peer, or 0.";
        scrubs: IntCounter =
            "quorate_state_store_scrubs_total", "Scrubs that have read the whole state store without a finding.";
    }
    full_store: FullStoreMetrics {
        live_bytes: IntGauge =
            "quorate_live_bytes", "Size of the newest version of each key, and of the leases. No compaction frees it.";
        has_setting: IntGauge =
            "quorate_compact_when_full", "1 if this member compacts history before it fills the store.";
        early_compactions: IntCounter =
            "quorate_early_compactions_total", "Compactions that this member proposed because the store was nearly full.";
    }
    index_memory: IndexMemoryMetrics {
        bytes: IntGauge =
            "quorate_index_memory_bytes", "Memory that keys, old versions and leases need, with a reserve for their deletion.";
        live_bytes: IntGauge =
            "quorate_index_memory_live_bytes", "The part of that memory which no compaction frees.";
        capacity_bytes: IntGauge =
            "quorate_index_memory_capacity_bytes", "Memory that the key index may need. New keys are refused at 90 % of live data.";
        refused_writes: IntCounter =
            "quorate_index_memory_refused_writes_total", "Writes that this member refused because the key index had no memory.";
    }
    compression: CompressionMetrics {
        is_compressed: IntGauge =
            "quorate_state_store_compressed", "1 if the state store may have compressed values.";
    }
    slow_disks: SlowDiskMetrics {
        is_slow: IntGaugeVec =
            "quorate_member_disk_slow", "1 for each member whose disk is much slower than the others.",
            ["member", "member_id"];
        is_shedding: IntGauge =
            "quorate_shedding_clients", "1 while this member asks clients to use other members.";
        transfers: IntCounter =
            "quorate_slow_disk_transfers_total", "Leadership transfers that this member began because of its slow disk.";
    }
    prefix_quotas: PrefixQuotaMetrics {
        keys: IntGaugeVec = "quorate_prefix_quota_keys", "Keys of a prefix with a quota.", ["prefix"];
        keys_limit: IntGaugeVec = "quorate_prefix_quota_keys_limit", "Limit of the keys.", ["prefix"];
        bytes: IntGaugeVec = "quorate_prefix_quota_bytes", "Live bytes of a prefix with a quota.", ["prefix"];
        bytes_limit: IntGaugeVec = "quorate_prefix_quota_bytes_limit", "Limit of the live bytes.", ["prefix"];
        written_bytes: IntCounterVec =
            "quorate_prefix_quota_written_bytes_total", "Bytes put into a prefix with a quota, through any member.", ["prefix"];
        rate_limit: IntGaugeVec =
            "quorate_prefix_quota_written_bytes_per_second_limit", "Limit of the written bytes per second.", ["prefix"];
        warns_only: IntGaugeVec =
            "quorate_prefix_quota_warn_only", "1 for a quota that only counts the writes that it would refuse or delay.", ["prefix"];
        refused_writes: IntCounterVec =
            "quorate_prefix_quota_refused_writes_total", "Writes that this member refused for a quota.", ["prefix"];
        delayed_writes: IntCounterVec =
            "quorate_prefix_quota_delayed_writes_total", "Writes that this member delayed for a rate limit.", ["prefix"];
        file_invalid: IntGauge = "quorate_prefix_quota_file_invalid", "1 while the member cannot use the present quota file.";
    }
    process: ProcessMetrics {
        received_bytes: IntCounter =
            "process_network_receive_bytes_total", "Bytes received in the network namespace of the process.";
        sent_bytes: IntCounter =
            "process_network_transmit_bytes_total", "Bytes sent in the network namespace of the process.";
        virtual_bytes_max: Gauge = "process_virtual_memory_max_bytes", "Limit of virtual memory.";
    }
}

fn register_process(registry: &Registry) {
    if let Err(error) = platform::register_process_metrics(registry) {
        tracing::warn!(%error, "cannot measure the process");
    }
}

impl Metrics {
    /// Publishes the version of etcd that clients see, that of the cluster, and Quorate's own.
    pub fn set_versions(&self, etcd: &str, cluster: &str, own: &str) {
        let cluster = cluster.rsplit_once('.').map_or(cluster, |(minor, _)| minor);
        for (name, help, label, version) in [
            ("etcd_server_version", "1 for the supported version of etcd.", "server_version", etcd),
            ("etcd_cluster_version", "1 for the cluster's version.", "cluster_version", cluster),
            ("quorate_build_info", "1 for the version of Quorate.", "version", own),
        ] {
            let gauge: IntGaugeVec = Metric::register(&self.registry, name, help, [label]);
            gauge.with_label_values(&[version]).set(1);
        }
    }

    /// Publishes feature gates, each with its name, its stage in etcd, and whether it is on.
    pub fn set_features<'a>(&self, gates: impl IntoIterator<Item = (&'a str, &'a str, bool)>) {
        let help = "1 for each feature gate that is on, else 0.";
        let enabled: IntGaugeVec = Metric::register(
            &self.registry,
            "etcd_server_feature_enabled",
            help,
            ["name", "stage"],
        );
        for (name, stage, is_on) in gates {
            enabled.with_label_values(&[name, stage]).set(is_on.into());
        }
    }

    /// Returns all metrics in the text format of Prometheus.
    pub fn text(&self) -> String {
        self.process.refresh();
        let mut families = self.registry.gather();
        super::process::refine_cpu_time(&mut families);
        // etcd publishes these two numbers under two names.
        for (name, alias) in
            [("process_open_fds", "os_fd_used"), ("process_max_fds", "os_fd_limit")]
        {
            if let Some(mut family) = families.iter().find(|family| family.name() == name).cloned()
            {
                family.set_name(alias.to_owned());
                families.push(family);
            }
        }
        prometheus::TextEncoder::new().encode_to_string(&families).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_have_the_names_and_types_of_etcd() {
        let methods = [("etcdserverpb.KV", "Range", MethodKind::Unary)];
        let metrics = Metrics::new(&methods, true);
        metrics.set_versions("3.7.3", "3.7.0", "0.1.0");
        metrics.set_features([("AllBeta", "BETA", false)]);
        metrics.raft.proposals_committed.set(4);
        metrics.disk.wal_fsync_seconds.observe(0.003);
        metrics.grpc.method(0).ended(99, 0.0);
        let text = metrics.text();
        let labels = "grpc_method=\"Range\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"";
        for line in [
            "# TYPE etcd_server_proposals_committed_total gauge",
            "etcd_server_proposals_committed_total 4",
            "# TYPE etcd_mvcc_put_total counter",
            "etcd_disk_wal_fsync_duration_seconds_bucket{le=\"0.002\"} 0",
            "etcd_disk_wal_fsync_duration_seconds_bucket{le=\"0.004\"} 1",
            "etcd_server_version{server_version=\"3.7.3\"} 1",
            "etcd_cluster_version{cluster_version=\"3.7\"} 1",
            "etcd_server_feature_enabled{name=\"AllBeta\",stage=\"BETA\"} 0",
            "# TYPE process_cpu_seconds_total counter",
            "# TYPE os_fd_limit gauge",
            &format!("grpc_server_handled_total{{grpc_code=\"DataLoss\",{labels}}} 0"),
            // A code that gRPC does not define counts as Unknown.
            &format!("grpc_server_handled_total{{grpc_code=\"Unknown\",{labels}}} 1"),
            &format!("grpc_server_handling_seconds_count{{{labels}}} 1"),
        ] {
            assert!(text.lines().any(|found| found == line), "{line} is not in\n{text}");
        }
    }

    #[test]
    fn cpu_time_grows_with_each_scrape() {
        let metrics = Metrics::new(&[], false);
        let seconds = [(); 3].map(|()| {
            let text = metrics.text();
            let value = text.lines().find_map(|it| it.strip_prefix("process_cpu_seconds_total "));
            value.unwrap().parse::<f64>().unwrap()
        });
        assert!(seconds.is_sorted_by(|earlier, later| earlier < later), "{seconds:?}");
    }
}
