//! The rows of the table: what is measured, and which ratios are the targets.

use clap::ValueEnum;
use serde::Serialize;

/// Rows that one scenario measures together. `compare --rows` takes these names, or the numbers of release 0.1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, ValueEnum)]
#[value(rename_all = "verbatim")]
pub enum Group {
    /// CPU per put
    #[value(alias = "P1")]
    #[serde(rename = "P1")]
    Put,
    /// CPU per linearizable get and range, in a store of 1 GiB
    #[value(alias = "P2")]
    #[serde(rename = "P2")]
    Get,
    /// CPU per swap, large put and operation of a Kubernetes mix, in a store of 1 GiB
    Update,
    /// Rate of puts of 1 KiB
    #[value(alias = "P3")]
    #[serde(rename = "P3")]
    PutRate,
    /// Latency of puts of one client
    #[value(alias = "P4")]
    #[serde(rename = "P4")]
    PutLatency,
    /// Memory with a million keys
    #[value(alias = "P7")]
    #[serde(rename = "P7")]
    Memory,
    /// Time from a kill to the first read
    #[value(alias = "P8")]
    #[serde(rename = "P8")]
    Recovery,
    /// Events to many watchers
    #[value(alias = "P9")]
    #[serde(rename = "P9")]
    FanOut,
    /// Memory of idle watch streams
    #[value(alias = "P10")]
    #[serde(rename = "P10")]
    IdleWatches,
    /// Renewal and expiry of leases
    #[value(alias = "P11")]
    #[serde(rename = "P11")]
    Leases,
    /// Ranges of 100 MB
    #[value(alias = "P13")]
    #[serde(rename = "P13")]
    LargeRange,
    /// Latency of counting a million keys
    #[value(alias = "P14")]
    #[serde(rename = "P14")]
    Count,
    /// Size of the state store after rewrites
    #[value(alias = "P15")]
    #[serde(rename = "P15")]
    StoreSize,
    /// Bytes written per put
    #[value(alias = "P16")]
    #[serde(rename = "P16")]
    BytesWritten,
    /// Pause of writes after the leader ends
    #[value(alias = "P17")]
    #[serde(rename = "P17")]
    Failover,
    /// Memory, latency, restart and compaction with a million keys of 1.6 KB
    LargeStore,
    /// Backup, restore and catch-up of that store
    Transfers,
    /// Lag, memory and put latency of continuous backups, and the replay of a million revisions
    Archive,
    /// 1,000 clients with leases reconnect at once
    Reconnects,
    /// Number of syncs
    Syncs,
    /// Latency of a quiet client during floods of lists and of large puts
    Greedy,
    /// CPU and memory of a cluster under a real kube-apiserver; needs --members 3
    Kubernetes,
    /// CPU for the same writes from Python threads, from the start of the members; needs --members 3 and python3
    KubernetesScript,
    /// CPU at 40 writes a second through kube-apiserver; needs --members 3
    KubernetesSteady,
    /// Syncs of all members for the writes of Kubernetes; needs --members 3 and strace
    KubernetesSyncs,
    /// Failed and slow requests to a real kube-apiserver while one member fails; needs --members 3
    Faults,
    /// CPU and memory of a cluster without clients; needs --members 3
    Idle,
    /// Time, CPU and disk space of a restore of a store like a cluster's, and the time to the first read
    Restore,
    /// Time of a backup of that store
    Backup,
    /// Time and CPU until a new member has that store
    CatchUp,
    /// The same, and then the time until that member is repaired
    Repair,
    /// CPU per range of 500 objects of that store
    List,
    /// Compactions, a steady load, a restart and cold lists in that store; the lists need root
    Growth,
    /// Disk, CPU and latency of large Pods at 1,000 updates a second, through a compaction, a flood and a backup; needs root
    Pods,
    /// Disk and CPU of those Pods without compression, and when they are encrypted
    PodsUncompressed,
    /// Time until a new member behind a slow link has those Pods
    PodsCatchUp,
    /// 15 minutes of those updates in a container of 4 GiB, and a start after a kill; needs root
    PodsSustained,
    /// Time and failed updates of those Pods while the leader is killed and replaced; needs --members 3
    PodsReplacement,
    /// etcd's `benchmark put` to the leader. This row and the following ones need --members 3
    BenchLeaderPut,
    /// `benchmark put` to all members
    BenchPut,
    /// `benchmark range`
    BenchRange,
    /// `benchmark range --consistency s`
    BenchSerializable,
    /// `benchmark stm`
    BenchStm,
    /// `benchmark lease-keepalive`
    BenchKeepAlive,
    /// `benchmark put` with one client
    BenchLonePut,
    /// `benchmark range` with one client
    BenchLoneRange,
    /// `benchmark range --stream`
    BenchRangeStream,
    /// `benchmark watch-latency`
    BenchWatch,
    /// Puts through the JSON gateway
    GatewayPut,
    /// Gets through the JSON gateway
    GatewayRange,
    /// 13,000 updates of small objects a second, with a watcher
    NodeLeases,
}

impl Group {
    /// Returns the groups that can be measured on a cluster of this size.
    pub fn of(members: usize) -> Vec<Group> {
        use Group::{
            Failover, Faults, Get, Greedy, Idle, Kubernetes, KubernetesScript, KubernetesSteady,
            KubernetesSyncs, PodsReplacement, Put, PutLatency, PutRate, Reconnects, Update,
        };
        let of_one = |group: &Group| {
            !matches!(group, PutRate | Failover | Reconnects | Idle | PodsReplacement)
                && !group.runs_under_kube_apiserver()
                && !group.is_rate()
        };
        let rates = Group::value_variants().iter().copied().filter(|group| group.is_rate());
        match members {
            1 => Group::value_variants().iter().copied().filter(of_one).collect(),
            _ => [
                Put,
                Get,
                Update,
                PutRate,
                PutLatency,
                Failover,
                Reconnects,
                Greedy,
                Kubernetes,
                KubernetesScript,
                KubernetesSteady,
                KubernetesSyncs,
                Faults,
                Idle,
                PodsReplacement,
            ]
            .into_iter()
            .chain(rates)
            .collect(),
        }
    }

    /// These groups measure the rate of small requests on a cluster, without TLS.
    pub fn is_rate(self) -> bool {
        super::rates::SCENARIOS.iter().any(|(group, _)| *group == self)
    }

    /// Returns whether etcd's `benchmark` sends the load.
    pub fn needs_benchmark(&self) -> bool {
        (Self::BenchLeaderPut..=Self::BenchWatch).contains(self)
    }

    pub fn needs_kube_apiserver(&self) -> bool {
        self.runs_under_kube_apiserver() || self.has_large_pods()
    }

    /// These groups take hours and tens of GB with the default options, so they run only if `--rows` names them.
    pub fn has_large_pods(self) -> bool {
        matches!(
            self,
            Self::Pods
                | Self::PodsUncompressed
                | Self::PodsCatchUp
                | Self::PodsSustained
                | Self::PodsReplacement
        )
    }

    fn runs_under_kube_apiserver(self) -> bool {
        matches!(
            self,
            Self::Kubernetes
                | Self::KubernetesScript
                | Self::KubernetesSteady
                | Self::KubernetesSyncs
                | Self::Faults
        )
    }
}

/// A row of the table. Lower figures are better.
#[derive(Clone, Copy, Debug)]
pub struct Row {
    pub group: Group,
    /// The name of the figure in a [`Sample`](super::sample::Sample).
    pub figure: &'static str,
    pub unit: &'static str,
    pub what: &'static str,
    /// The highest ratios of Quorate to etcd that meet *must*, *goal* and *stretch*. A note of the report replaces a
    /// target of 0.
    pub targets: [f64; 3],
}

pub(super) const fn row(
    group: Group,
    (figure, unit): (&'static str, &'static str),
    what: &'static str,
    targets: [f64; 3],
) -> Row {
    Row { group, figure, unit, what, targets }
}

/// The only target is to be as good as etcd.
pub(super) const EQUAL: [f64; 3] = [1.0, 0.0, 0.0];

/// All rows in the order of the table. A text that begins with dots continues the row above.
pub const ROWS: [Row; 79] = [
    row(
        Group::Put,
        ("put_cpu", "s/10k"),
        "CPU per 10,000 puts; 64 clients, 8 connections, keys of 64 B, values of 256 B",
        [0.7, 0.4, 0.25],
    ),
    row(
        Group::Get,
        ("get_cpu", "us"),
        "CPU per linearizable get of 256 B in a store of 1 GiB; 64 clients, 8 connections",
        [0.55, 0.3, 0.0],
    ),
    row(Group::Get, ("restarted_get_cpu", "us"), "... after a restart", [0.55, 0.3, 0.0]),
    row(Group::Get, ("user_get_cpu", "us"), "... by a user with a token", [0.55, 0.3, 0.0]),
    row(
        Group::Get,
        ("range_100_cpu", "us"),
        "CPU per range of 100 values of 4 KB",
        [0.6, 0.3, 0.0],
    ),
    row(Group::Get, ("range_500_cpu", "us"), "... of 500 values", [0.6, 0.3, 0.0]),
    row(
        Group::Update,
        ("swap_cpu", "us"),
        "CPU per read and compare-and-swap of 4 KB in a store of 1 GiB",
        [0.5, 0.3, 0.0],
    ),
    row(
        Group::Update,
        ("kubernetes_cpu", "us"),
        "... with paged lists, 3 watches with previous values, leases and compactions",
        [0.5, 0.3, 0.0],
    ),
    row(Group::Update, ("huge_put_cpu", "us"), "CPU per put of 10 KB", [0.55, 0.35, 0.0]),
    row(
        Group::PutRate,
        ("put_time", "s/10k"),
        "time of 10,000 puts of 1 KiB, 256 clients",
        [0.83, 0.59, 0.5],
    ),
    row(
        Group::PutLatency,
        ("lone_p50", "us"),
        "median latency of puts, 1 client",
        [1.05, 0.95, 0.8],
    ),
    row(
        Group::Memory,
        ("loaded", "MiB"),
        "anonymous memory with 1 M keys, 60 s after loading",
        [0.6, 0.4, 0.25],
    ),
    row(Group::Memory, ("restarted", "MiB"), "... 60 s after a restart", [0.9, 0.7, 0.5]),
    row(Group::Memory, ("ranged", "MiB"), "... after 5 ranges of all keys", [0.5, 0.2, 0.1]),
    row(
        Group::Recovery,
        ("start", "s"),
        "time from kill -9 to the first linearizable read, 1 M keys",
        [0.5, 0.25, 0.1],
    ),
    row(
        Group::FanOut,
        ("fan_out_time", "s/1M"),
        "time per 1 M delivered events; 100 connections with 100 watchers of one prefix each",
        [0.667, 0.25, 0.125],
    ),
    row(Group::FanOut, ("fan_out_cpu", "s/1M"), "... CPU", [0.8, 0.25, 0.12]),
    row(
        Group::IdleWatches,
        ("idle_streams", "MiB"),
        "memory of 100 idle watch streams on each of 100 connections",
        [0.6, 0.3, 0.15],
    ),
    row(
        Group::Leases,
        ("renew_cpu", "s"),
        "CPU of 100,000 lease renewals over 100 streams within 20 s",
        [0.6, 0.33, 0.12],
    ),
    row(
        Group::Leases,
        ("expired_gone", "s"),
        "time until 100,000 leases that expire together are deleted",
        [0.2, 0.05, 0.01],
    ),
    row(
        Group::LargeRange,
        ("unary_cpu", "s"),
        "CPU of a range of 100,000 values of 1 KiB in one reply",
        [0.8, 0.25, 0.1],
    ),
    row(
        Group::LargeRange,
        ("unary_peak", "MiB"),
        "... peak of additional memory",
        [0.5, 0.05, 0.02],
    ),
    row(
        Group::LargeRange,
        ("stream_cpu", "s"),
        "CPU of the same range as a stream",
        [0.8, 0.25, 0.1],
    ),
    row(
        Group::LargeRange,
        ("stream_peak", "MiB"),
        "... peak of additional memory",
        [0.5, 0.05, 0.02],
    ),
    row(
        Group::Count,
        ("count_now", "us"),
        "median latency of counting 1 M keys during 1,000 puts/s",
        [0.1, 0.01, 0.0],
    ),
    row(Group::Count, ("count_past", "us"), "... 10,000 revisions in the past", [0.1, 0.01, 0.0]),
    row(
        Group::StoreSize,
        ("compacted_each", "MiB"),
        "state store 60 s after 10 rewrites of all keys, a compaction after each",
        [0.8, 0.6, 0.5],
    ),
    row(
        Group::StoreSize,
        ("compacted_end", "MiB"),
        "... one compaction at the end",
        [0.3, 0.15, 0.0],
    ),
    row(
        Group::BytesWritten,
        ("written_256_many", "B"),
        "bytes written to the disk per put of 256 B, 256 clients",
        [1.0, 0.9, 0.75],
    ),
    row(
        Group::BytesWritten,
        ("written_1k_many", "B"),
        "... of 1 KiB, 256 clients",
        [1.0, 0.9, 0.75],
    ),
    row(Group::BytesWritten, ("written_256_one", "B"), "... of 256 B, 1 client", [1.0, 0.9, 0.75]),
    row(Group::BytesWritten, ("written_1k_one", "B"), "... of 1 KiB, 1 client", [1.0, 0.9, 0.75]),
    row(
        Group::Failover,
        ("killed_gap", "s"),
        "longest pause of 8 writing clients after the leader is killed",
        [1.0, 0.9, 0.9],
    ),
    row(
        Group::Failover,
        ("stopped_gap", "s"),
        "longest pause of 20 times when the leader gets SIGTERM",
        [0.3, 0.1, 0.03],
    ),
    row(
        Group::Reconnects,
        ("reconnect_time", "s"),
        "time until 1,000 clients have reconnected and renewed their leases of 5 s",
        [1.0, 0.0, 0.0],
    ),
    row(Group::Reconnects, ("reconnect_cpu", "s"), "... CPU", [1.0, 0.0, 0.0]),
    row(
        Group::Greedy,
        ("calm_put", "ms"),
        "p99 of a quiet client's puts; 10,000 values of 4 KB",
        EQUAL,
    ),
    row(Group::Greedy, ("calm_get", "ms"), "... of its gets", EQUAL),
    row(
        Group::Greedy,
        ("listed_put", "ms"),
        "p99 of its puts while 32 clients on 2 connections list all keys",
        EQUAL,
    ),
    row(Group::Greedy, ("listed_get", "ms"), "... of its gets", EQUAL),
    row(
        Group::Greedy,
        ("listed_memory", "MiB"),
        "... peak of the leader's anonymous memory",
        EQUAL,
    ),
    row(Group::Greedy, ("list_flood_time", "s"), "... time of 160 lists", EQUAL),
    row(
        Group::Greedy,
        ("written_put", "ms"),
        "p99 of its puts while 500 clients on 2 connections put 100 KB",
        [0.25, 0.0, 0.0],
    ),
    row(Group::Greedy, ("written_get", "ms"), "... of its gets", [0.25, 0.0, 0.0]),
    row(Group::Greedy, ("write_flood_time", "s"), "... time of 10,000 such puts", [1.1, 0.0, 0.0]),
    row(
        Group::LargeStore,
        ("large_memory", "MiB"),
        "anonymous memory with keys of 1.6 KB, 60 s after loading",
        [0.4, 0.0, 0.0],
    ),
    row(Group::LargeStore, ("large_get", "us"), "... median latency of gets, 1 client", EQUAL),
    row(Group::LargeStore, ("large_put", "us"), "... median latency of puts, 1 client", EQUAL),
    row(Group::LargeStore, ("large_start", "s"), "... time from kill -9 to the first read", EQUAL),
    row(
        Group::LargeStore,
        ("large_compaction", "s"),
        "... time to compact after a tenth was overwritten",
        EQUAL,
    ),
    row(
        Group::Transfers,
        ("catch_up", "s"),
        "time until a new member has all keys of 1.6 KB",
        EQUAL,
    ),
    row(Group::Transfers, ("backup", "s"), "... time to save a backup", EQUAL),
    row(Group::Transfers, ("restore", "s"), "... time to restore the backup", [1.3, 0.8, 0.0]),
    row(
        Group::Restore,
        ("restore_time", "s"),
        "time to restore a store like a cluster's, by default of 300,000 objects",
        [2.0, 1.0, 0.0],
    ),
    row(Group::Restore, ("restore_cpu", "s"), "... CPU", [2.0, 1.0, 0.0]),
    row(
        Group::Restore,
        ("first_read", "s"),
        "... time from the snapshot file to the first linearizable read",
        [1.0, 0.5, 0.0],
    ),
    row(
        Group::Backup,
        ("backup_time", "s"),
        "time to save a backup of the objects",
        [0.9, 0.5, 0.0],
    ),
    row(
        Group::CatchUp,
        ("join_time", "s"),
        "time until a new member has the objects",
        [1.1, 0.6, 0.0],
    ),
    row(Group::CatchUp, ("join_cpu", "s"), "... CPU of both members", [2.0, 1.0, 0.0]),
    row(
        Group::Repair,
        ("repair_time", "s"),
        "time until a corrupt member has the objects again; etcd adds a new member",
        [1.5, 0.0, 0.0],
    ),
    row(Group::List, ("list_cpu", "us"), "CPU per range of 500 objects", [1.0, 0.5, 0.0]),
    row(
        Group::Growth,
        ("compaction_cpu", "ms"),
        "CPU of a compaction after 1,000 changed objects",
        EQUAL,
    ),
    row(Group::Growth, ("compaction_written", "MiB"), "... bytes written", EQUAL),
    row(
        Group::Growth,
        ("first_compaction_cpu", "ms"),
        "... CPU of the first one after a start",
        EQUAL,
    ),
    row(
        Group::Growth,
        ("mix_cpu", "s/min"),
        "CPU under a Kubernetes mix of 200 writes a second",
        EQUAL,
    ),
    row(Group::Growth, ("mix_written", "MiB/min"), "... bytes written", EQUAL),
    row(Group::Growth, ("mix_put_p99", "ms"), "... p99 of a put", EQUAL),
    row(
        Group::Growth,
        ("compacted_start", "s"),
        "start after deletions, a compaction and a kill",
        EQUAL,
    ),
    row(
        Group::Growth,
        ("cold_list", "ms"),
        "time of a list of 500 objects outside the page cache",
        EQUAL,
    ),
    row(
        Group::Archive,
        ("replay", "s"),
        "time to restore 1 M revisions of 1 KiB from an archive; etcd takes them as puts of 256 clients",
        [0.333, 0.0, 0.0],
    ),
    row(
        Group::Kubernetes,
        ("api_server_cpu", "s"),
        "CPU under kube-apiserver: 16 clients create 3,000 Secrets of 8 KB and update each twice; a list; a restart",
        [0.5, 0.3, 0.0],
    ),
    row(
        Group::Kubernetes,
        ("api_server_anonymous", "MiB"),
        "... anonymous memory per member, 10 s later",
        [0.6, 0.3, 0.0],
    ),
    row(Group::Kubernetes, ("api_server_resident", "MiB"), "... resident memory per member", EQUAL),
    row(
        Group::KubernetesSyncs,
        ("api_server_syncs", "syncs"),
        "syncs of all members for those Secrets",
        EQUAL,
    ),
    row(
        Group::KubernetesScript,
        ("script_cpu", "s"),
        "CPU from the start of the members: 16 Python threads write those Secrets, and each lists 500",
        [0.45, 0.3, 0.0],
    ),
    row(
        Group::KubernetesSteady,
        ("steady_cpu", "s/min"),
        "CPU under kube-apiserver at 40 updates of Secrets a second",
        [0.6, 0.3, 0.0],
    ),
    row(
        Group::Idle,
        ("idle_cpu", "ms/min"),
        "CPU of an idle cluster with 100 keys",
        [0.5, 0.25, 0.0],
    ),
    row(
        Group::Idle,
        ("idle_anonymous", "MiB"),
        "... anonymous memory per member",
        [0.5, 0.25, 0.0],
    ),
    row(Group::Idle, ("idle_resident", "MiB"), "... resident memory per member", EQUAL),
];
