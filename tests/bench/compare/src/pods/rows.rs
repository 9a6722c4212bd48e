//! The rows of the large Pods. The report lists their other figures, such as the failed writes, as notes.

use crate::rows::{EQUAL, Group, Row, row};

pub(crate) const ROWS: [Row; 17] = [
    row(
        Group::Pods,
        ("pods_store", "MiB"),
        "state store of large Pods and as much history, with compression",
        [0.6, 0.5, 0.0],
    ),
    row(
        Group::Pods,
        ("pods_p99", "ms"),
        "... p99 of 1,000 updates a second, with a watcher",
        [1.0, 0.5, 0.0],
    ),
    row(Group::Pods, ("pods_cpu", "us"), "... CPU per update", [0.7, 0.5, 0.0]),
    row(Group::Pods, ("pods_written", "KB"), "... bytes written per update", [1.45, 1.2, 0.0]),
    row(Group::Pods, ("pods_memory", "MiB"), "... peak of anonymous memory", [0.45, 0.2, 0.0]),
    row(Group::Pods, ("pods_list_cpu", "ms"), "... CPU per list of 500 Pods", [1.1, 0.0, 0.0]),
    row(
        Group::Pods,
        ("pods_compaction_p99", "ms"),
        "... p99 in a compaction of uncached rows",
        EQUAL,
    ),
    row(Group::Pods, ("pods_compaction_time", "s"), "... time of that compaction", EQUAL),
    row(
        Group::Pods,
        ("pods_flood_time", "s/10k"),
        "... time of 10,000 updates from 64 clients",
        EQUAL,
    ),
    row(
        Group::Pods,
        ("pods_watcher_p99", "ms"),
        "... p99 of the watcher's lag meanwhile",
        [2.0, 1.0, 0.0],
    ),
    row(Group::Pods, ("pods_backup", "s"), "... time to save a backup", EQUAL),
    row(Group::Pods, ("pods_restore", "s"), "... time to restore it", EQUAL),
    row(
        Group::PodsUncompressed,
        ("plain_pods_store", "MiB"),
        "state store of large Pods without compression",
        EQUAL,
    ),
    row(
        Group::PodsUncompressed,
        ("encrypted_pods_store", "MiB"),
        "... of encrypted Pods, with compression",
        EQUAL,
    ),
    row(
        Group::PodsUncompressed,
        ("encrypted_pods_cpu", "us"),
        "... CPU per update of those",
        EQUAL,
    ),
    row(
        Group::PodsCatchUp,
        ("pods_catch_up", "s"),
        "time until a new member has the large Pods, at 500 updates a second and 20 MB/s",
        [1.0, 0.7, 0.0],
    ),
    row(
        Group::PodsReplacement,
        ("replacement_time", "s"),
        "time until a killed leader's replacement has the large Pods, at 500 updates a second",
        EQUAL,
    ),
];
