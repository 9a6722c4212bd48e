//! The schedule of compactions: when one begins, when it is finished, and what a later one changes.

use crate::mvcc::testing::Store;
use crate::mvcc::{DeleteRange, KeyRange, KeySpace, Limits, MvccError, Put};

const ALL: usize = usize::MAX;

/// Returns a key space with the puts a 2.0, a 3.0, a 4.0, the tombstone a 5.0, and the puts b 6.0, b 7.0.
fn new_key_space() -> KeySpace {
    let mut key_space = KeySpace::new(Limits::window(0));
    for (puts, key) in [(3, "a"), (2, "b")] {
        for _ in 0..puts {
            let (value, lease) = (Some("v".into()), Some(0));
            let put = Put { key: key.into(), value, lease, prev_kv: false };
            key_space.put(&put, &Store::default()).unwrap().unwrap();
        }
        if key == "a" {
            let keys = KeyRange::single(key.into());
            key_space.delete_range(&DeleteRange { keys, prev_kv: false });
        }
    }
    key_space
}

/// Flushes everything, and returns the rows that the flush deletes.
fn flush(key_space: &mut KeySpace, deletions_max: usize) -> String {
    let deletions = key_space.take_unflushed(deletions_max).deletions;
    key_space.flushed(key_space.current_revision(), &deletions);
    format!("{deletions:?}")
}

#[test]
fn compaction_begins_after_flush_of_its_schedule() {
    let mut key_space = new_key_space();
    // This flush was taken before the compaction was scheduled, so it does not store the schedule.
    key_space.take_unflushed(ALL);
    key_space.compact(6).unwrap();
    key_space.flushed(7, &[]);
    assert!(!key_space.compaction_runnable(None));
    assert_eq!(key_space.compact_step(ALL, None), None);
    flush(&mut key_space, ALL);
    assert!(!key_space.compaction_runnable(Some(5)), "a pin below holds it back");
    assert_eq!(key_space.compact_step(ALL, Some(5)), None);
    assert_eq!(key_space.compact_step(ALL, Some(6)), Some(6));
}

#[test]
fn compaction_is_finished_with_its_last_deletion() {
    let mut key_space = new_key_space();
    let before = key_space.sizes();
    assert_eq!(before.in_use_bytes, before.total_bytes);
    key_space.compact(6).unwrap();
    flush(&mut key_space, ALL);
    assert_eq!(key_space.compact_step(3, None), None);
    assert_eq!(key_space.compact_step(3, None), Some(6));
    assert_eq!(key_space.sizes().total_bytes, before.total_bytes);
    assert_eq!(flush(&mut key_space, 2), "[2.0, 3.0]");
    assert_eq!((key_space.finished_compaction(), key_space.has_deletions()), (-1, true));
    assert_eq!(flush(&mut key_space, 2), "[4.0, 5.0t]");
    assert_eq!((key_space.finished_compaction(), key_space.has_deletions()), (6, false));
    assert_eq!(key_space.sizes().total_bytes, key_space.sizes().in_use_bytes);
    assert!(key_space.wants_flush(), "the state store does not know yet that it is finished");
    flush(&mut key_space, ALL);
    assert!(!key_space.wants_flush());
}

#[test]
fn later_compaction_follows_one_that_has_begun() {
    let mut key_space = new_key_space();
    key_space.compact(3).unwrap();
    flush(&mut key_space, ALL);
    key_space.compact(4).unwrap();
    assert_eq!(key_space.compact_step(1, None), None);
    // 5 replaces 4, which has not begun.
    key_space.compact(5).unwrap();
    flush(&mut key_space, ALL);
    assert_eq!(key_space.compact_step(ALL, None), Some(3));
    assert_eq!(key_space.compact_step(ALL, None), Some(5));
    assert_eq!(key_space.compact_step(ALL, None), None);
    // Each flush has deletions of one compaction.
    assert_eq!(flush(&mut key_space, ALL), "[2.0]");
    assert_eq!(key_space.finished_compaction(), 3);
    assert_eq!(flush(&mut key_space, ALL), "[3.0, 4.0]");
    assert_eq!(key_space.finished_compaction(), 5);
}

#[test]
fn empty_key_space_is_compacted_at_zero_once() {
    let mut key_space = KeySpace::new(Limits::window(0));
    let results = [-1, 0, 0, 2, i64::MAX, i64::MIN].map(|revision| key_space.compact(revision));
    let (compacted, future) = (Err(MvccError::Compacted), Err(MvccError::FutureRevision));
    assert_eq!(results, [compacted, Ok(()), compacted, future, future, compacted]);
    flush(&mut key_space, ALL);
    assert_eq!(key_space.compact_step(ALL, None), Some(0));
    assert_eq!(key_space.finished_compaction(), 0);
}
