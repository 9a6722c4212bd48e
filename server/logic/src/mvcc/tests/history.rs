//! The index and the state store tell the same history, also during a compaction.

use std::sync::Arc;

use proptest::prelude::*;

use super::small_reads;
use crate::mvcc::read::View;
use crate::mvcc::testing::Store;
use crate::mvcc::{DeleteRange, KeyRange, KeySpace, Op, Put, Revision, RowKey, Txn};

/// A key space with some rows in the store and some in the window.
struct World {
    view: Arc<View>,
    store: Store,
}

impl World {
    fn new() -> Self {
        Self { view: View::new(KeySpace::new(small_reads(300))), store: Store::default() }
    }

    fn put(&self, key: &str, value: &str) {
        let value = Some(value.to_owned().into());
        let put = Put { key: key.to_owned().into(), value, lease: Some(0), prev_kv: false };
        self.view.write().put(&put, &self.store).unwrap().unwrap();
    }

    fn delete(&self, key: &str) {
        let keys = KeyRange::single(key.to_owned().into());
        self.view.write().delete_range(&DeleteRange { keys, prev_kv: false });
    }

    /// Does some steps of the compaction, then flushes with at most `deletions_max` deletions.
    fn flush(&self, deletions_max: usize) {
        let oldest_pin = self.view.oldest_pin();
        self.view.write().compact_step(3, oldest_pin);
        let unflushed = self.view.take_unflushed(deletions_max);
        self.store.insert(&unflushed.rows);
        self.store.delete(&unflushed.deletions);
        self.view.flushed(self.view.current_revision(), &unflushed.deletions);
    }
}

/// Returns the key and length of each row of a history: from the index, and from the rows. `between` runs between steps.
fn sizes_of(world: &World, mut between: impl FnMut()) -> [Vec<(RowKey, usize)>; 2] {
    let history = world.view.history();
    let (mut sizes, mut read) = (Vec::new(), history.sizes());
    while read.step(&mut sizes).unwrap() {
        between();
    }
    sizes.sort();
    let (mut rows, mut read) = (Vec::new(), history.read());
    while read.step(&world.store, &mut rows).unwrap() {
        between();
    }
    assert!(read.matches_index().unwrap(), "a false alarm");
    [
        sizes.iter().map(|size| (size.key(), size.stored_bytes())).collect(),
        rows.iter().map(|row| (row.key, row.stored.len())).collect(),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, failure_persistence: None, ..Default::default() })]

    #[test]
    fn index_has_the_sizes_of_the_history(
        changes in prop::collection::vec((0..10_u8, 0..12_usize, 0..40_usize), 1..250),
        before in 0..200_usize,
    ) {
        let world = World::new();
        let mut changes = changes.into_iter();
        let mut change = || match changes.next() {
            Some((0..=4, key, length)) => world.put(&format!("k{}", key * key / 12), &"v".repeat(length)),
            Some((5 | 6, key, _)) => world.delete(&format!("k{key}")),
            Some((7, back, _)) => {
                let revision = world.view.current_revision() - back as i64;
                let _ = world.view.write().compact(revision);
            }
            Some((_, deletions_max, _)) => world.flush(deletions_max),
            None => world.flush(3),
        };
        (0..before).for_each(|_| change());
        let [of_index, of_rows] = sizes_of(&world, change);
        prop_assert_eq!(of_index, of_rows);
    }
}

/// As in etcd, a transaction may put a key after it has deleted all keys.
#[test]
fn history_lacks_a_tombstone_replaced_within_its_revision() {
    let world = World::new();
    world.put("a", "1");
    world.put("b", "1");
    let delete = DeleteRange { keys: KeyRange::all(), prev_kv: false };
    let put = Put { key: "a".into(), value: Some("2".into()), lease: Some(0), prev_kv: false };
    let success = vec![Op::DeleteRange(delete), Op::Put(put)];
    let txn = Txn { compares: Vec::new(), success, failure: Vec::new() };
    world.view.write().txn(&txn, &|_| true, &world.store).unwrap().unwrap();
    world.view.write().compact(4).unwrap();

    // The tombstone of `b` and the put of `a` remain before, during and after the compaction.
    let expected =
        [RowKey::new(Revision::new(4, 1), true), RowKey::new(Revision::new(4, 2), false)];
    for _ in 0..10 {
        let [of_index, of_rows] = sizes_of(&world, || {});
        assert_eq!(of_index, of_rows);
        assert_eq!(Vec::from_iter(of_rows.iter().map(|(key, _)| *key)), expected);
        world.flush(1);
    }
}
