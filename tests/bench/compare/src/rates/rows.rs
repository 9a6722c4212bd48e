//! The rows of the rates. Each load has three, and the report lists its requests a second as a note.

use crate::rows::{EQUAL, Group, Row, row};

/// The targets of a load for its time, its CPU and its p99.
type Targets = [[f64; 3]; 3];

const MANY_CLIENTS: Targets = [[1.0, 0.5, 0.0], [0.4, 0.0, 0.0], [0.6, 0.0, 0.0]];
const ALL_EQUAL: Targets = [EQUAL; 3];

const fn load(group: Group, what: &'static str, [time, cpu, p99]: Targets) -> [Row; 3] {
    [
        row(group, ("request_time", "s/10k"), what, time),
        row(group, ("request_cpu", "us"), "... CPU per request", cpu),
        row(group, ("request_p99", "ms"), "... p99", p99),
    ]
}

pub(crate) const ROWS: [[Row; 3]; 13] = [
    load(Group::BenchLeaderPut, "time of 10,000 puts to the leader; 1,000 clients", MANY_CLIENTS),
    load(Group::BenchPut, "time of 10,000 puts to all members; 1,000 clients", MANY_CLIENTS),
    load(Group::BenchRange, "time of 10,000 linearizable gets; 1,000 clients", MANY_CLIENTS),
    load(Group::BenchSerializable, "time of 10,000 serializable gets; 1,000 clients", MANY_CLIENTS),
    load(Group::BenchStm, "time of 10,000 reads with compare-and-swap; 256 clients", MANY_CLIENTS),
    load(Group::BenchKeepAlive, "time of 10,000 lease renewals; 256 clients", MANY_CLIENTS),
    load(Group::BenchLonePut, "time of 10,000 puts; one client", ALL_EQUAL),
    load(Group::BenchLoneRange, "time of 10,000 linearizable gets; one client", ALL_EQUAL),
    load(Group::BenchRangeStream, "time of 10,000 streams of 1,000 keys; 16 clients", ALL_EQUAL),
    [
        row(
            Group::BenchWatch,
            ("request_time", "s/10k"),
            "time of 10,000 events; 100 watchers",
            EQUAL,
        ),
        row(Group::BenchWatch, ("request_cpu", "us"), "... CPU per put, with its events", EQUAL),
        row(
            Group::BenchWatch,
            ("request_p99", "ms"),
            "... p99 from a put's response to its event",
            EQUAL,
        ),
    ],
    load(Group::GatewayPut, "time of 10,000 puts in JSON; 64 clients", ALL_EQUAL),
    load(Group::GatewayRange, "time of 10,000 linearizable gets in JSON; 64 clients", ALL_EQUAL),
    [
        row(
            Group::NodeLeases,
            ("request_cpu", "us"),
            "CPU per update; 13,000 Leases a second",
            EQUAL,
        ),
        row(Group::NodeLeases, ("request_p99", "ms"), "... p99 from the time it was due", EQUAL),
        row(Group::NodeLeases, ("node_watcher_p99", "ms"), "... p99 of the watcher's lag", EQUAL),
    ],
];
