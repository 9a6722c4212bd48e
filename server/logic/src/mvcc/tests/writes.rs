//! Transactions: refusals, reads of values, and costs.

use std::time::Duration;

use bytes::Bytes;

use super::{plain, small_reads};
use crate::mvcc::read::View;
use crate::mvcc::testing::Store;
use crate::mvcc::{
    Applied, Compare, CompareResult, CompareTarget, DeleteRange, KeyRange, KeySpace, MvccError, Op,
    Outcome, Put, RangeQuery, Revision, ScanBounds, Txn,
};

fn new_key_space() -> KeySpace {
    KeySpace::new(small_reads(1 << 30))
}

fn put(key: impl Into<Bytes>, value: Option<&'static str>, lease: Option<i64>) -> Op {
    Op::Put(Put { key: key.into(), value: value.map(Into::into), lease, prev_kv: false })
}

fn range(revision: i64) -> Op {
    Op::Range { query: RangeQuery { keys: KeyRange::all(), ..plain("") }, revision }
}

fn delete(keys: KeyRange) -> Op {
    Op::DeleteRange(DeleteRange { keys, prev_kv: false })
}

fn txn(ops: Vec<Op>) -> Txn {
    Txn { compares: Vec::new(), success: ops, failure: Vec::new() }
}

fn apply(key_space: &mut KeySpace, ops: Vec<Op>) -> Result<Applied, MvccError> {
    key_space.txn(&txn(ops), &|_| true, &Store::default()).unwrap()
}

#[test]
fn put_that_keeps_value_needs_live_key() {
    let mut key_space = new_key_space();
    apply(&mut key_space, vec![put("k", Some("1"), Some(7))]).unwrap();
    let delete_k = || delete(KeyRange::single("k".into()));
    for keeping in [put("k", None, Some(0)), put("k", Some("2"), None), put("k", None, None)] {
        let nested = [txn(vec![delete_k()]), txn(vec![keeping.clone()])].map(Op::Txn).into();
        for ops in [vec![delete_k(), keeping], nested] {
            assert_eq!(apply(&mut key_space, ops), Err(MvccError::KeyNotFound));
        }
    }
    let ops = vec![delete_k(), put("k", Some("3"), Some(8)), put("k", None, None)];
    assert_eq!(apply(&mut key_space, ops).unwrap().revision, 3);
}

/// etcd 3.7.3 answers the same. A range request takes a negative revision for the current one. Within a
/// transaction, a negative revision is compared with the compact revision.
#[test]
fn unreadable_range_refuses_whole_transaction() {
    let mut key_space = new_key_space();
    let put_and_range = |revision| vec![put("k", Some("1"), Some(0)), range(revision)];
    assert_eq!(apply(&mut key_space, put_and_range(-1)).unwrap().revision, 2);
    assert_eq!(apply(&mut key_space, put_and_range(-2)), Err(MvccError::Compacted));
    key_space.compact(2).unwrap();
    let cases = [
        (0, None),
        (i64::MIN, Some(MvccError::Compacted)),
        (-1, Some(MvccError::Compacted)),
        (1, Some(MvccError::Compacted)),
        (2, None),
        // The revision that the transaction itself makes.
        (5, Some(MvccError::FutureRevision)),
        (i64::MAX, Some(MvccError::FutureRevision)),
    ];
    for (revision, refusal) in cases {
        let before = key_space.current_revision();
        let applied = apply(&mut key_space, put_and_range(revision));
        let after = before + i64::from(applied.is_ok());
        assert_eq!((applied.err(), key_space.current_revision()), (refusal, after), "{revision}");
    }
    assert_eq!(key_space.check_readable(-5), Ok(4));
}

#[test]
fn transactions_may_nest_deeply() {
    let nested = (0..128).fold(txn(Vec::new()), |inner, _| {
        txn(vec![put("k", Some("1"), Some(0)), Op::Txn(inner), range(0)])
    });
    let mut key_space = new_key_space();
    assert_eq!(apply(&mut key_space, vec![Op::Txn(nested)]).unwrap().revision, 2);
    assert_eq!(key_space.take_unflushed(0).rows.len(), 128);
}

#[test]
fn compare_reads_few_rows_at_a_time() {
    let (mut key_space, store) = (KeySpace::new(small_reads(0)), Store::default());
    let keys = (0..100).map(|key| (format!("k{key:02}"), if key == 50 { "b" } else { "a" }));
    let puts = keys.map(|(key, value)| put(key, Some(value), Some(0)));
    apply(&mut key_space, puts.collect()).unwrap();
    store.insert(&key_space.take_unflushed(0).rows);
    key_space.flushed(key_space.current_revision(), &[]);
    key_space.evict(usize::MAX);
    let compare = |key_space: &mut KeySpace, result, value: &'static str| {
        let target = CompareTarget::Value(value.into());
        let compares = vec![Compare { keys: KeyRange::all(), result, target }];
        let txn = Txn { compares, ..txn(Vec::new()) };
        let applied = key_space.txn(&txn, &|_| true, &store).unwrap().unwrap();
        let Outcome::Txn { succeeded, .. } = applied.outcome else { panic!("a transaction") };
        (succeeded, std::mem::take(&mut *store.asked.lock()))
    };
    let (holds, asked) = compare(&mut key_space, CompareResult::NotEqual, "c");
    assert!(holds && asked.iter().sum::<usize>() == 100, "{asked:?}");
    assert!(asked.iter().all(|values| *values <= 7), "{asked:?}");
    let (holds, asked) = compare(&mut key_space, CompareResult::Equal, "a");
    assert!(!holds && asked.iter().sum::<usize>() < 60, "nothing is read after a mismatch");
    apply(&mut key_space, vec![put("k00", Some("b"), Some(0))]).unwrap();
    let (holds, asked) = compare(&mut key_space, CompareResult::Equal, "a");
    assert!(!holds && asked.is_empty(), "a mismatch in the window needs no store");
}

/// Returns how long this thread has computed. Unlike a clock, this does not count the time of other processes.
fn time_on_cpu() -> Duration {
    let counted = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap();
    Duration::from_nanos(counted.split(' ').next().unwrap().parse().unwrap())
}

/// Readers wait while a transaction is applied. A check that compares each operation with all before it took
/// a second for the largest transaction that the API accepts.
#[test]
fn cost_of_transaction_grows_linearly() {
    let mut key_space = new_key_space();
    let keys: Vec<Bytes> = (0..20_000).map(|key| format!("key/{key:08}").into()).collect();
    apply(&mut key_space, keys.iter().map(|key| put(key.clone(), Some("v"), Some(0))).collect())
        .unwrap();
    let delete_or_keep = |at: usize| match at % 2 {
        0 => delete(KeyRange::from_wire(
            format!("gone/{at:08}").into(),
            format!("gone/{at:08}x").into(),
        )),
        _ => put(keys[at].clone(), None, Some(0)),
    };
    let ops: Vec<Op> = (0..20_000).map(delete_or_keep).collect();
    // The last operation is refused, so that only the checks are measured.
    let mut check = |ops: &[Op], times: u32| {
        let ops = [ops, &[put("none", None, None)]].concat();
        let began = time_on_cpu();
        for _ in 0..times {
            assert_eq!(apply(&mut key_space, ops.clone()), Err(MvccError::KeyNotFound));
        }
        time_on_cpu() - began
    };
    let (few, all) = (check(&ops[..1_000], 20), check(&ops, 1));
    // One transaction takes 20 times as long as 20 small ones if the cost is quadratic.
    assert!(all < 8 * few, "{all:?} for 20,000 operations at once, {few:?} for 20 times 1,000");
}

#[test]
fn deleting_a_range_again_does_not_walk_it() {
    let mut key_space = new_key_space();
    let mut delete_all = |times: usize| {
        let puts = (0..10_000).map(|key| put(format!("key/{key:08}"), Some("v"), Some(0)));
        apply(&mut key_space, puts.collect()).unwrap();
        let began = time_on_cpu();
        apply(&mut key_space, vec![delete(KeyRange::all()); times]).unwrap();
        time_on_cpu() - began
    };
    // The kernel counts in steps of some milliseconds, so one measurement would be too short.
    let once = (0..10).map(|_| delete_all(1)).sum::<Duration>() / 10;
    let often = delete_all(10_000);
    assert!(often < 50 * once, "{often:?} for ten thousand times, {once:?} for one");
}

#[test]
fn blocks_of_tombstones_change_no_result() {
    let key = |n: i64| Bytes::from(format!("key {}", n * 37 % 1000));
    let results = [false, true].map(|packs| {
        let mut key_space = new_key_space();
        key_space.packs_tombstones = packs;
        for n in 0..1300 {
            apply(&mut key_space, vec![put(key(n), Some("v"), Some(n % 3))]).unwrap();
        }
        key_space.drain_lease_changes(drop);
        key_space.take_unflushed(0);
        let keys = KeyRange::from_wire("key 1".into(), "key 9".into());
        let deletion = Op::DeleteRange(DeleteRange { keys, prev_kv: true });
        let ops = vec![put("a", Some("v"), Some(1)), deletion, put(key(4), Some("v"), Some(2))];
        let applied = apply(&mut key_space, ops).unwrap();
        let unflushed_bytes = key_space.unflushed_bytes();
        let flushed = Store::default();
        let unflushed = key_space.take_unflushed(0).rows;
        assert_eq!(unflushed.len() < 300, packs);
        flushed.insert(&unflushed);

        let mut lease_changes = Vec::new();
        key_space.drain_lease_changes(|change| lease_changes.push(change));
        let view = View::new(key_space);
        let mut recent = Vec::new();
        for sub in [0, 256, 257, 300, 513, 888, 889, 890] {
            let bounds = ScanBounds { rows_max: 300, bytes_max: usize::MAX };
            view.recent_rows(Revision::new(applied.revision, sub), bounds, &mut recent);
        }
        let query = RangeQuery { keys: KeyRange::all(), count_only: true, ..plain("") };
        let pin = view.pin(1200).unwrap().into();
        let mut read = view.range(query, Revision::end_of(1200), pin);
        let summary = std::iter::repeat_with(|| read.step(&flushed, &mut Vec::new()).unwrap())
            .flatten()
            .next();
        (applied, unflushed_bytes, flushed.rows.into_inner(), lease_changes, recent, summary)
    });
    assert_eq!(results[0], results[1]);
}
