//! Backups, read by an independent reader of bbolt files.

mod reader;

use std::sync::Arc;

use bytes::Bytes;
use proptest::prelude::*;

use self::reader::File;
use super::page::{Entry, Key, PAGE_BYTES, Pages};
use super::tree::Tree;
use super::{Backup, BackupError, DIGEST_BYTES, Stage};
use quorate_logic::consensus::ConfState;
use quorate_logic::mvcc::read::{PIN_MS_MAX, ReadError, View};
use quorate_logic::mvcc::testing::Store;
use quorate_logic::mvcc::{
    Bounds, DeleteRange, KeyRange, KeySpace, Limits, Put, Revision, Row, RowKey,
};
use quorate_logic::state_machine::{Alarm, AlarmKind, Inventory, Member};
use sha2::{Digest as _, Sha256};

/// A key and its value.
type Pair = (Vec<u8>, Vec<u8>);

/// Returns a file with one bucket, whose values have these lengths, and its expected entries.
fn file_of(lengths: &[usize]) -> (Vec<u8>, Vec<Pair>) {
    let mut expected = Vec::new();
    let lay_out = |pages: &mut Pages| {
        let mut tree = Tree::default();
        for (at, &length) in lengths.iter().enumerate() {
            let key = row_key(at);
            let value = Bytes::from(vec![at as u8; length]);
            tree.push(Entry { key: Key::Row(key), value }, pages);
        }
        let root = tree.finish(pages);
        let value = [root.to_le_bytes(), [0; 8]].concat().into();
        pages.leaf_of_buckets(&[Entry { key: Key::Bytes("key".into()), value }]);
    };
    for (at, &length) in lengths.iter().enumerate() {
        expected.push((row_key(at).as_bytes().to_vec(), vec![at as u8; length]));
    }
    let mut counted = Pages::counted();
    lay_out(&mut counted);
    let mut written = Pages::written(counted.count());
    lay_out(&mut written);
    assert_eq!(written.count(), counted.count());
    let mut bytes = Vec::new();
    written.drain(&mut bytes);
    assert_eq!(bytes.len() as u64, counted.count() * PAGE_BYTES as u64);
    (bytes, expected)
}

/// Returns a row key. Every seventh row is a tombstone, which has a longer key.
fn row_key(at: usize) -> RowKey {
    RowKey::new(Revision::new(at as i64 / 3, at as i64 % 3), at.is_multiple_of(7))
}

fn check(lengths: &[usize]) {
    let (bytes, expected) = file_of(lengths);
    let file = File::read(&bytes);
    assert_eq!(file.buckets["key"].entries, expected);
    assert_eq!(file.buckets.len(), 1);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..Default::default() })]

    #[test]
    fn any_entries_read_back(
        lengths in prop::collection::vec(
            prop_oneof![
                8 => 0..100_usize,
                4 => 900..5000_usize,
                1 => 5000..50_000_usize,
            ],
            0..400,
        ),
    ) {
        check(&lengths);
    }
}

#[test]
fn every_branch_has_two_children() {
    // Each leaf has about one entry. So 120 entries fill a branch, and 14,400 fill the level above it.
    for count in (0..4).chain(115..130).chain(235..250).chain((14_200..14_500).step_by(73)) {
        check(&vec![3500; count]);
    }
}

#[test]
fn pages_are_nearly_full() {
    for (length, fill_min) in [
        (10, 0.96),
        (300, 0.90),
        (1000, 0.86),
        (1900, 0.86),
        (2100, 0.86),
        (3000, 0.86),
        (9000, 0.86),
    ] {
        let count = 2_000_000 / (length + 33);
        let (bytes, _) = file_of(&vec![length; count]);
        let fill = (count * (length + 33)) as f64 / bytes.len() as f64;
        assert!(fill > fill_min, "{fill} with rows of {length} bytes");
    }
}

/// A key space with some rows in the store and some in the window.
struct World {
    view: Arc<View>,
    store: Arc<Store>,
}

impl World {
    fn new() -> Self {
        let limits = Limits { bounds: Bounds::for_reads(7, 100), ..Limits::window(300) };
        let view = View::new(KeySpace::new(limits));
        Self { view, store: Arc::new(Store::default()) }
    }

    fn put(&self, key: &str, value: &str) {
        let (key, value) = (Bytes::from(key.to_owned()), Bytes::from(value.to_owned()));
        let put = Put { key, value: Some(value), lease: Some(0), prev_kv: false };
        self.view.write().put(&put, self.store.as_ref()).unwrap().unwrap();
    }

    fn delete(&self, key: &str) {
        let keys = KeyRange::single(Bytes::from(key.to_owned()));
        self.view.write().delete_range(&DeleteRange { keys, prev_kv: false });
    }

    fn compact(&self, revision: i64) {
        self.view.write().compact(revision).unwrap();
    }

    /// Does some steps of the compaction, then flushes with at most `deletions_max` deletions.
    fn flush(&self, deletions_max: usize) {
        let oldest = self.view.oldest_pin();
        let mut space = self.view.write();
        space.compact_step(3, oldest);
        let unflushed = space.take_unflushed(deletions_max);
        let revision = space.current_revision();
        drop(space);
        self.store.insert(&unflushed.rows);
        self.store.delete(&unflushed.deletions);
        self.view.write().flushed(revision, &unflushed.deletions);
    }

    /// Fails if a backup could read all rows, or all their sizes, in one step.
    fn assert_several_steps(&self) {
        let history = self.view.history();
        let has_more_rows = history.read().step(self.store.as_ref(), &mut Vec::new()).unwrap();
        let has_more_sizes = history.sizes().step(&mut Vec::new()).unwrap();
        assert!(has_more_rows && has_more_sizes, "the test must cross the end of a step");
    }

    fn backup(&self, inventory: &Inventory) -> Backup {
        let rows: Arc<dyn quorate_logic::mvcc::Rows> = self.store.clone();
        Backup::new((self.view.history(), rows), inventory, 9, "3.7.0")
            .measured_in_index(usize::MAX)
    }
}

/// Returns all bytes of `backup`, and calls `between` between two steps.
fn finish(backup: &mut Backup, mut between: impl FnMut()) -> Vec<u8> {
    let length = loop {
        between();
        if let Some(length) = backup.measure().unwrap() {
            break length;
        }
    };
    let mut bytes = Vec::new();
    while backup.write(&mut bytes).unwrap() {
        between();
    }
    assert_eq!(bytes.len() as u64, length, "the announced length is wrong");
    assert_eq!(backup.digest(), <[u8; DIGEST_BYTES]>::from(Sha256::digest(&bytes)));
    bytes
}

fn rows_in(bytes: &[u8]) -> Vec<(String, String)> {
    let file = File::read(bytes);
    let entries = &file.buckets["key"].entries;
    let row = |(key, value): &Pair| Row {
        key: RowKey::decode(key).unwrap(),
        stored: Bytes::copy_from_slice(value),
    };
    entries
        .iter()
        .map(row)
        .map(|row| {
            let kv = quorate_logic::mvcc::stored::decode(&row.stored).unwrap();
            (format!("{:?}", row.key), String::from_utf8(kv.key.to_vec()).unwrap())
        })
        .collect()
}

#[test]
fn backup_omits_compacted_rows_before_they_are_deleted() {
    let world = World::new();
    for round in 0..20 {
        for key in ["a", "b", "c", "d"] {
            world.put(key, &format!("{round}"));
        }
    }
    world.delete("a"); // 82
    world.delete("b"); // 83
    world.put("b", "again"); // 84
    world.put("e", "new"); // 85
    world.assert_several_steps();
    let whole = world.backup(&Inventory::default());
    world.compact(83);
    let expected = [
        ("80.0".to_owned(), "c".to_owned()),
        ("81.0".to_owned(), "d".to_owned()),
        ("83.0t".to_owned(), "b".to_owned()),
        ("84.0".to_owned(), "b".to_owned()),
        ("85.0".to_owned(), "e".to_owned()),
    ];
    let mut backup = world.backup(&Inventory::default());
    let before = finish(&mut backup, || {});
    assert_eq!(rows_in(&before), expected);
    drop((backup, whole));
    for _ in 0..60 {
        let bytes = finish(&mut world.backup(&Inventory::default()), || {});
        assert_eq!(rows_in(&bytes), expected);
        world.flush(7);
    }
    assert_eq!(world.view.finished_compaction(), 83);
    assert!(world.store.rows.lock().len() < 10, "rows were deleted in between");
}

#[test]
fn backup_does_not_see_later_changes() {
    let world = World::new();
    for at in 0..100 {
        world.put(&format!("k{}", at % 10), "old");
    }
    world.compact(50);
    world.flush(3);
    world.assert_several_steps();
    let mut backup = world.backup(&Inventory::default());
    let expected = rows_in(&finish(&mut world.backup(&Inventory::default()), || {}));
    assert_eq!(expected.len(), 10 + 51);
    let mut at = 0;
    let bytes = finish(&mut backup, || {
        at += 1;
        world.put(&format!("k{}", at % 12), "new");
        world.delete(&format!("k{}", (at + 5) % 12));
        if at % 5 == 0 {
            world.compact(world.view.current_revision() - 1);
        }
        world.flush(4);
    });
    assert!(at > 10, "nothing changed between the steps");
    assert_eq!(rows_in(&bytes), expected);
}

#[test]
fn backup_reads_rows_twice_only_without_memory() {
    let world = World::new();
    (0..50).for_each(|at| world.put(&format!("k{}", at % 20), &"v".repeat(at * 99)));
    world.flush(0);
    world.assert_several_steps();
    let results = [100 * 16, 49 * 16].map(|memory_bytes| {
        let mut backup = world.backup(&Inventory::default()).measured_in_index(memory_bytes);
        *world.store.largest_read_bytes.lock() = 0;
        while backup.measure().unwrap().is_none() {}
        let has_read = *world.store.largest_read_bytes.lock() > 0;
        (has_read, finish(&mut backup, || {}))
    });
    assert_eq!((results[0].0, results[1].0), (false, true));
    assert_eq!(results[0].1, results[1].1);
    assert_eq!(rows_in(&results[0].1).len(), 50);
}

#[test]
fn hidden_row_reaches_no_backup_and_no_peer() {
    let world = World::new();
    (0..50).for_each(|at| world.put(&format!("k{at}"), "1"));
    // Below the compact revision, a gap is not suspect.
    world.view.write().compact(10).unwrap();
    world.flush(0);
    world.assert_several_steps();
    world.view.evict();
    world.store.delete(&[RowKey::new(Revision::new(3, 0), false)]);
    for memory_bytes in [usize::MAX, 0] {
        let mut backup = world.backup(&Inventory::default()).measured_in_index(memory_bytes);
        assert_eq!(rows_in(&finish(&mut backup, || {})).len(), 49);
        assert!(!backup.matches_index().unwrap());
    }
    let mut source = crate::state::StateSource::new(
        &world.view.history(),
        &Inventory::default(),
        None,
        world.store.clone(),
        crate::state::SentForms::AsStored,
    );
    let failure = std::iter::from_fn(|| source.next_part().transpose()).find_map(Result::err);
    assert!(matches!(failure, Some(ReadError::Rows(error)) if error.is_damage()));
}

#[test]
fn compaction_ends_a_backup_whose_pin_expired() {
    for is_compacted in [false, true] {
        let world = World::new();
        world.put("a", "1");
        world.put("a", "2");
        let mut backup = world.backup(&Inventory::default());
        backup.measure().unwrap();
        world.view.advance_clock(PIN_MS_MAX - 1);
        while backup.measure().unwrap().is_none() {}
        world.view.advance_clock(PIN_MS_MAX + 1);
        assert_eq!(world.view.oldest_pin(), None, "compaction goes on");
        if is_compacted {
            world.view.write().compact(3).unwrap();
        }
        let mut out = Vec::new();
        let ended = loop {
            match backup.write(&mut out) {
                Ok(true) => {}
                Ok(false) => break Ok(()),
                Err(error) => break Err(error),
            }
        };
        let is_lost = matches!(ended, Err(BackupError::Read(ReadError::Compacted)));
        assert_eq!((is_lost, ended.is_ok()), (is_compacted, !is_compacted), "{ended:?}");
    }
}

#[test]
fn history_expires_after_an_hour() {
    let world = World::new();
    world.put("a", "1");
    let history = world.view.history();
    let mut minutes = 0;
    let ended = loop {
        world.view.advance_clock(PIN_MS_MAX - 1);
        match history.read().step(world.store.as_ref(), &mut Vec::new()) {
            Ok(_) => minutes += 1,
            Err(error) => break error,
        }
        assert!(minutes < 100, "compaction is held back without end");
    };
    assert!(matches!(ended, ReadError::Compacted), "{ended}");
    assert!((60..=62).contains(&minutes), "{minutes} minutes");
    assert_eq!(world.view.oldest_pin(), None, "compaction goes on");
}

#[test]
fn backup_with_an_unexpected_length_fails() {
    for differs_by in [-1, 1] {
        let world = World::new();
        world.put("a", "1");
        let mut backup = world.backup(&Inventory::default());
        while backup.measure().unwrap().is_none() {}
        let Stage::Write { pages, .. } = &mut backup.stage else { panic!("it is measured") };
        let measured = pages.checked_add_signed(differs_by).unwrap();
        let written = std::mem::replace(pages, measured);
        let mut out = Vec::new();
        let error = loop {
            match backup.write(&mut out) {
                Ok(has_more) => assert!(has_more, "the wrong length was accepted"),
                Err(error) => break error,
            }
        };
        let expected =
            format!("the backup has {written} pages, but its announced length is {measured} pages");
        assert_eq!(error.to_string(), expected);
    }
}

/// The expected bytes come from a file that etcd 3.7.3 saved.
#[test]
fn records_have_the_bytes_of_etcd() {
    let id = 14_110_398_080_384_419_260;
    let url = |url: &str| vec![url.to_owned()];
    let inventory = Inventory {
        auth: Default::default(),
        applied_index: 14,
        applied_term: 2,
        conf_state: ConfState { voters: vec![id], learners: vec![] },
        members: vec![Member {
            id,
            name: "n1".into(),
            peer_urls: url("http://127.0.0.1:23501"),
            client_urls: url("http://127.0.0.1:23500"),
            is_learner: false,
            incarnation: 7,
        }],
        removed: vec![0x9aae_7236_05e4_30f9],
        alarms: vec![Alarm { member_id: 5, kind: AlarmKind::NoSpace }],
        leases: vec![quorate_logic::lease::Lease {
            id: 0x45bc_a205_045b_8d08,
            ttl_s: 1000,
            remaining_ttl_s: 0,
            granted_by: 3,
        }],
        cluster_version: Some("3.7.0".into()),
        ..Inventory::default()
    };
    let world = World::new();
    for _ in 0..4 {
        world.put("a", "1");
    }
    world.compact(4);
    let file = File::read(&finish(&mut world.backup(&inventory), || {}));
    let names: Vec<&str> = file.buckets.keys().map(String::as_str).collect();
    let expected = [
        "alarm",
        "auth",
        "authRoles",
        "authUsers",
        "cluster",
        "key",
        "lease",
        "members",
        "members_removed",
        "meta",
    ];
    assert_eq!(names, expected);
    let compacted =
        "\\x00\\x00\\x00\\x00\\x00\\x00\\x00\\x04_\\x00\\x00\\x00\\x00\\x00\\x00\\x00\\x00";
    for (bucket, records) in [
        ("alarm", vec![("\\x08\\x05\\x10\\x01", "")]),
        ("auth", vec![("authRevision", "\\x00\\x00\\x00\\x00\\x00\\x00\\x00\\x01")]),
        ("authRoles", vec![]),
        ("cluster", vec![("clusterVersion", "3.7.0")]),
        (
            "lease",
            vec![(
                "E\\xbc\\xa2\\x05\\x04[\\x8d\\x08",
                "\\x08\\x88\\x9a\\xee\\xa2\\xd0\\xc0\\xa8\\xdeE\\x10\\xe8\\x07",
            )],
        ),
        (
            "members",
            vec![(
                "c3d2344b44aac5bc",
                r#"{\"id\":14110398080384419260,\"peerURLs\":[\"http://127.0.0.1:23501\"],\"name\":\"n1\",\"clientURLs\":[\"http://127.0.0.1:23500\"],\"quorateClusterID\":9}"#,
            )],
        ),
        ("members_removed", vec![("9aae723605e430f9", "removed")]),
        (
            "meta",
            vec![
                ("confState", r#"{\"voters\":[14110398080384419260],\"auto_leave\":false}"#),
                ("consistent_index", "\\x00\\x00\\x00\\x00\\x00\\x00\\x00\\x0e"),
                ("finishedCompactRev", compacted),
                ("scheduledCompactRev", compacted),
                ("storageVersion", "3.7.0"),
                ("term", "\\x00\\x00\\x00\\x00\\x00\\x00\\x00\\x02"),
            ],
        ),
    ] {
        let written: Vec<(String, String)> = file.buckets[bucket]
            .entries
            .iter()
            .map(|(key, value)| (key.escape_ascii().to_string(), value.escape_ascii().to_string()))
            .collect();
        let records: Vec<(String, String)> =
            records.into_iter().map(|(key, value)| (key.into(), value.into())).collect();
        assert_eq!(written, records, "{bucket}");
    }
}
