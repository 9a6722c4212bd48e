//! The rows of the table: what is measured, and which ratios are the targets.

use clap::ValueEnum;
use serde::Serialize;

/// Rows that one scenario measures together. `compare --rows` takes these names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, ValueEnum)]
#[value(rename_all = "verbatim")]
pub enum Group {
    /// CPU per put
    P1,
    /// CPU per linearizable get
    P2,
    /// Rate of puts of 1 KiB
    P3,
    /// Latency of puts of one client
    P4,
    /// Memory with a million keys
    P7,
    /// Time from a kill to the first read
    P8,
    /// Events to many watchers
    P9,
    /// Memory of idle watch streams
    P10,
    /// Renewal and expiry of leases
    P11,
    /// Ranges of 100 MB
    P13,
    /// Latency of counting a million keys
    P14,
    /// Size of the state store after rewrites
    P15,
    /// Bytes written per put
    P16,
    /// Pause of writes after the leader ends
    P17,
    /// 1,000 clients with leases reconnect at once
    P18,
    /// Number of syncs
    Syncs,
}

impl Group {
    /// Returns the groups that can be measured on a cluster of this size.
    pub fn of(members: usize) -> Vec<Group> {
        use Group::{P1, P2, P3, P4, P17, P18};
        let of_one = |group: &Group| !matches!(group, P3 | P17 | P18);
        match members {
            1 => Group::value_variants().iter().copied().filter(of_one).collect(),
            _ => vec![P1, P2, P3, P4, P17, P18],
        }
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

const fn row(
    group: Group,
    (figure, unit): (&'static str, &'static str),
    what: &'static str,
    targets: [f64; 3],
) -> Row {
    Row { group, figure, unit, what, targets }
}

/// All rows in the order of the table. A text that begins with dots continues the row above.
pub const ROWS: [Row; 29] = [
    row(
        Group::P1,
        ("put_cpu", "s/10k"),
        "CPU per 10,000 puts; 64 clients, 8 connections, keys of 64 B, values of 256 B",
        [0.7, 0.4, 0.25],
    ),
    row(
        Group::P2,
        ("get_cpu", "s/10k"),
        "CPU per 10,000 linearizable gets; 64 clients, 8 connections, values of 256 B",
        [0.7, 0.45, 0.33],
    ),
    row(
        Group::P3,
        ("put_time", "s/10k"),
        "time of 10,000 puts of 1 KiB, 256 clients",
        [0.83, 0.59, 0.5],
    ),
    row(Group::P4, ("lone_p50", "us"), "median latency of puts, 1 client", [1.05, 0.95, 0.8]),
    row(
        Group::P7,
        ("loaded", "MiB"),
        "anonymous memory with 1 M keys, 60 s after loading",
        [0.6, 0.4, 0.25],
    ),
    row(Group::P7, ("restarted", "MiB"), "... 60 s after a restart", [0.9, 0.7, 0.5]),
    row(Group::P7, ("ranged", "MiB"), "... after 5 ranges of all keys", [0.5, 0.2, 0.1]),
    row(
        Group::P8,
        ("start", "s"),
        "time from kill -9 to the first linearizable read, 1 M keys",
        [0.5, 0.25, 0.1],
    ),
    row(
        Group::P9,
        ("fan_out_time", "s/1M"),
        "time per 1 M delivered events; 100 connections with 100 watchers of one prefix each",
        [0.667, 0.25, 0.125],
    ),
    row(Group::P9, ("fan_out_cpu", "s/1M"), "... CPU", [0.8, 0.25, 0.12]),
    row(
        Group::P10,
        ("idle_streams", "MiB"),
        "memory of 100 idle watch streams on each of 100 connections",
        [0.6, 0.3, 0.15],
    ),
    row(
        Group::P11,
        ("renew_cpu", "s"),
        "CPU of 100,000 lease renewals over 100 streams within 20 s",
        [0.6, 0.33, 0.12],
    ),
    row(
        Group::P11,
        ("expired_gone", "s"),
        "time until 100,000 leases that expire together are deleted",
        [0.2, 0.05, 0.01],
    ),
    row(
        Group::P13,
        ("unary_cpu", "s"),
        "CPU of a range of 100,000 values of 1 KiB in one reply",
        [0.8, 0.25, 0.1],
    ),
    row(Group::P13, ("unary_peak", "MiB"), "... peak of additional memory", [0.5, 0.05, 0.02]),
    row(Group::P13, ("stream_cpu", "s"), "CPU of the same range as a stream", [0.8, 0.25, 0.1]),
    row(Group::P13, ("stream_peak", "MiB"), "... peak of additional memory", [0.5, 0.05, 0.02]),
    row(
        Group::P14,
        ("count_now", "us"),
        "median latency of counting 1 M keys during 1,000 puts/s",
        [0.1, 0.01, 0.0],
    ),
    row(Group::P14, ("count_past", "us"), "... 10,000 revisions in the past", [0.1, 0.01, 0.0]),
    row(
        Group::P15,
        ("compacted_each", "MiB"),
        "state store 60 s after 10 rewrites of all keys, a compaction after each",
        [0.8, 0.6, 0.5],
    ),
    row(Group::P15, ("compacted_end", "MiB"), "... one compaction at the end", [0.3, 0.15, 0.0]),
    row(
        Group::P16,
        ("written_256_many", "B"),
        "bytes written to the disk per put of 256 B, 256 clients",
        [1.0, 0.9, 0.75],
    ),
    row(Group::P16, ("written_1k_many", "B"), "... of 1 KiB, 256 clients", [1.0, 0.9, 0.75]),
    row(Group::P16, ("written_256_one", "B"), "... of 256 B, 1 client", [1.0, 0.9, 0.75]),
    row(Group::P16, ("written_1k_one", "B"), "... of 1 KiB, 1 client", [1.0, 0.9, 0.75]),
    row(
        Group::P17,
        ("killed_gap", "s"),
        "longest pause of 8 writing clients after the leader is killed",
        [1.0, 0.9, 0.9],
    ),
    row(
        Group::P17,
        ("stopped_gap", "s"),
        "longest pause of 20 times when the leader gets SIGTERM",
        [0.3, 0.1, 0.03],
    ),
    row(
        Group::P18,
        ("reconnect_time", "s"),
        "time until 1,000 clients have reconnected and renewed their leases of 5 s",
        [1.0, 0.0, 0.0],
    ),
    row(Group::P18, ("reconnect_cpu", "s"), "... CPU", [1.0, 0.0, 0.0]),
];
