//! The live bytes and the search for a compaction's revision, against a list of all rows.

use proptest::prelude::*;

use crate::mvcc::testing::Store;
use crate::mvcc::{
    Bounds, Cut, CutGoal, CutStep, DeleteRange, HistoryCut, KeyRange, KeySpace, Limits, Op, Put,
    Row, Txn, key_of_row,
};

/// The bytes of a value for one of a few keys, or `None` for a deletion.
type Change = (u8, Option<usize>);

/// Returns a key space in which each step of a search visits only four keys and rows.
fn new_key_space() -> KeySpace {
    KeySpace::new(Limits { bounds: Bounds::for_reads(4, usize::MAX), ..Limits::window(0) })
}

fn change() -> impl Strategy<Value = Change> {
    let value_bytes = prop_oneof![8 => 0..40usize, 1 => Just(5000usize)];
    (0..5u8, prop::option::weighted(0.7, value_bytes))
}

fn apply(keys: &mut KeySpace, changes: &[Change]) {
    let operation = |&(key, value_bytes): &Change| match value_bytes {
        Some(bytes) => {
            let value = Some(vec![b'v'; bytes].into());
            Op::Put(Put { key: vec![b'a' + key].into(), value, lease: Some(0), prev_kv: false })
        }
        None => {
            let keys = KeyRange::single(vec![b'a' + key].into());
            Op::DeleteRange(DeleteRange { keys, prev_kv: false })
        }
    };
    let success = changes.iter().map(operation).collect();
    let txn = Txn { compares: Vec::new(), success, failure: Vec::new() };
    keys.txn(&txn, &|_| true, &Store::default()).unwrap().unwrap();
}

/// Returns the bytes of the rows that etcd's compaction at `revision` leaves.
fn kept_bytes(rows: &[Row], revision: i64) -> u64 {
    let main = |row: &Row| row.key.revision().main;
    let is_kept = |(at, row): &(usize, &Row)| {
        let hides = |later: &Row| {
            main(later) <= revision && key_of_row(&later.stored) == key_of_row(&row.stored)
        };
        let is_old_tombstone = row.key.is_tombstone() && main(row) < revision;
        !is_old_tombstone && !rows[at + 1..].iter().any(hides)
    };
    rows.iter().enumerate().filter(is_kept).map(|(_, row)| row.cost_bytes()).sum()
}

#[test]
fn cut_passes_a_mass_deletion_only_if_the_older_history_is_not_enough() {
    for old_versions in 0..30 {
        let mut keys = new_key_space();
        apply(&mut keys, &[(0, Some(9)), (1, Some(5000)), (2, Some(5000))]);
        (0..old_versions).for_each(|_| apply(&mut keys, &[(0, Some(9))]));
        let old_bytes = keys.sizes().in_use_bytes - keys.live_bytes();
        apply(&mut keys, &[(1, None), (2, None)]);
        let deletion = keys.current_revision();
        (0..20).for_each(|_| apply(&mut keys, &[(0, Some(1000))]));

        let search = |urgent_bytes| {
            let goal = CutGoal {
                wanted_bytes: 15_000,
                needed_bytes: 15_000,
                urgent_bytes,
                mass_deletion_bytes: 8000,
            };
            let mut cut = HistoryCut::new(&keys, goal);
            std::iter::repeat_with(|| cut.step(&keys)).find(|step| *step != CutStep::Searching)
        };
        let before = CutStep::Found(Cut { revision: deletion - 1, freed_put_bytes: old_bytes });
        let expected = if old_versions == 0 { CutStep::Spared } else { before };
        assert_eq!([search(0), search(old_bytes)], [Some(expected); 2]);
        let Some(CutStep::Found(cut)) = search(old_bytes + 1) else { panic!("writes need space") };
        assert!(cut.revision >= deletion);
    }
}

#[test]
fn cut_stops_before_keys_that_were_deleted_one_by_one() {
    let mut keys = new_key_space();
    (1..=40).for_each(|key| apply(&mut keys, &[(key, Some(1000))]));
    (0..30).for_each(|_| apply(&mut keys, &[(0, Some(1000))]));
    let before_deletions = keys.current_revision();
    (1..=40).for_each(|key| apply(&mut keys, &[(key, None)]));
    (0..20).for_each(|_| apply(&mut keys, &[(0, Some(1000))]));

    let goal = CutGoal {
        wanted_bytes: 45_000,
        needed_bytes: 1,
        urgent_bytes: 0,
        mass_deletion_bytes: 5000,
    };
    let mut cut = HistoryCut::new(&keys, goal);
    let found = std::iter::repeat_with(|| cut.step(&keys)).find(|step| *step != CutStep::Searching);
    let Some(CutStep::Found(Cut { revision, .. })) = found else { panic!("{found:?}") };
    // The bucket in which the run begins may go, but it holds less than a mass deletion.
    assert!((before_deletions..before_deletions + 5).contains(&revision), "{revision}");
}

#[test]
fn compaction_is_real_at_each_revision_that_a_write_has_made() {
    let mut keys = new_key_space();
    for change in [(0, Some(1)), (1, Some(1)), (0, None), (1, Some(2))] {
        apply(&mut keys, &[change]);
    }
    assert!(!keys.has_real_compaction());
    for revision in 2..=5 {
        keys.compact(revision).unwrap();
        keys.take_unflushed(0);
        keys.flushed(5, &[]);
        keys.compact_step(usize::MAX, None);
        assert!(keys.has_real_compaction(), "revision {revision}");
    }
}

proptest! {
    #[test]
    fn cut_is_the_oldest_revision_that_frees_the_goal(
        revisions in prop::collection::vec(prop::collection::vec(change(), 1..4), 1..60),
        compacted_percent in 0..80i64,
        goal_percent in 0..110u64,
    ) {
        let mut keys = new_key_space();
        apply(&mut keys, &[(0, Some(1))]);
        revisions.iter().for_each(|changes| apply(&mut keys, changes));
        let current = keys.current_revision();
        let compacted = current * compacted_percent / 100;
        keys.compact(compacted).unwrap();
        let rows = keys.take_unflushed(usize::MAX).rows;
        keys.flushed(current, &[]);
        keys.compact_step(usize::MAX, None);

        let used_bytes = kept_bytes(&rows, compacted);
        let live_bytes = kept_bytes(&rows, current + 1);
        prop_assert_eq!((keys.sizes().in_use_bytes, keys.live_bytes()), (used_bytes, live_bytes));

        let goal_bytes = (used_bytes - live_bytes) * goal_percent / 100;
        let goal = CutGoal { wanted_bytes: goal_bytes, needed_bytes: 0, urgent_bytes: 0, mass_deletion_bytes: u64::MAX };
        let mut cut = HistoryCut::new(&keys, goal);
        let found = loop {
            if let CutStep::Found(Cut { revision, .. }) = cut.step(&keys) {
                break revision;
            }
            // Writes go on during the search.
            apply(&mut keys, &[(0, Some(3)), (1, None)]);
        };
        let freed_bytes = |revision| used_bytes - kept_bytes(&rows, revision);
        let oldest = (compacted + 1..=current).find(|revision| freed_bytes(*revision) >= goal_bytes);
        let oldest = oldest.unwrap_or(current);
        prop_assert!((oldest..=current).contains(&found), "{found} instead of {oldest}");
        prop_assert!(found == oldest || freed_bytes(found) * 100 <= goal_bytes * 104);
    }
}
