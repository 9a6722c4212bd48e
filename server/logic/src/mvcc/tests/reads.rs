//! Reads: expired pins, damaged stores, small steps and etcd's hashes.

use std::sync::Arc;

use super::{STEP_BYTES, STEP_KEYS, plain, small_reads};
use crate::mvcc::read::{CompactionWait, HashRead, PIN_MS_MAX, Pin, ReadError, View};
use crate::mvcc::testing::Store;
use crate::mvcc::{
    CachedRows, DeleteRange, KeyRange, KeySpace, Put, RangeQuery, Revision, RevisionBounds,
    RowsError, Sort, SortTarget,
};

fn all() -> RangeQuery {
    RangeQuery { keys: KeyRange::all(), ..plain("") }
}

fn sorted_by(target: SortTarget, descending: bool) -> Option<Sort> {
    Some(Sort { target, descending, limit_first: false })
}

fn put(key: String, value: &str) -> Put {
    Put { key: key.into(), value: Some(value.to_owned().into()), lease: Some(0), prev_kv: false }
}

fn flush(view: &View, store: &Store) {
    let unflushed = view.take_unflushed(usize::MAX);
    store.insert(&unflushed.rows);
    store.delete(&unflushed.deletions);
    view.flushed(view.current_revision(), &unflushed.deletions);
}

fn evict_all(view: &View) -> usize {
    let mut steps = 0;
    while view.is_evictable() {
        view.evict();
        steps += 1;
    }
    steps
}

/// Returns a view of 20 keys with 3 versions each, and the state store with their rows. The window is empty.
fn flushed_view(value: &str) -> (Arc<View>, Store) {
    let (view, store) = (View::new(KeySpace::new(small_reads(0))), Store::default());
    for version in 1..=3 {
        for key in 0..20 {
            // 7 is coprime to 20, so the values are not in the order of the keys.
            let put = put(format!("k{key:02}"), &format!("{version}{:02}{value}", key * 7 % 20));
            view.write().put(&put, &store).unwrap().unwrap();
        }
    }
    flush(&view, &store);
    evict_all(&view);
    (view, store)
}

/// Compacts at `revision`, and deletes the rows.
fn compact(view: &View, store: &Store, revision: i64) {
    let _ = view.write().compact(revision);
    flush(view, store);
    while view.compaction_runnable() {
        view.write().compact_step(1, None);
    }
    flush(view, store);
}

/// Lets all pins expire, and compacts everything.
fn expire_and_compact(view: &View, store: &Store) {
    view.advance_clock(PIN_MS_MAX);
    compact(view, store, view.current_revision());
}

#[test]
fn filtered_range_keeps_no_keys_in_memory() {
    let (view, store) = flushed_view("");
    // The last versions have the revisions 42 to 61, so the filter admits k05 to k14.
    let bounds = RevisionBounds { min_mod: 47, max_mod: 56, ..RevisionBounds::default() };
    for (limit, rows, more) in [(0, 10, false), (9, 9, true), (10, 10, false)] {
        let pin = Arc::new(view.pin(61).unwrap());
        let mut read = view.range(RangeQuery { bounds, limit, ..all() }, Revision::end_of(61), pin);
        assert!(!read.is_sorting());
        let mut out = Vec::new();
        let summary = std::iter::repeat_with(|| read.step(&store, &mut out).unwrap());
        let summary = summary.flatten().next().unwrap();
        assert_eq!((out.len(), summary.count, summary.more), (rows, 20, more));
    }
}

#[test]
fn read_ends_as_compacted_if_pin_expires() {
    let bounds = RevisionBounds { min_mod: 1, ..RevisionBounds::default() };
    let by_value = sorted_by(SortTarget::Value, true);
    let queries = [
        plain("k00"),
        all(),
        RangeQuery { sort: by_value, ..all() },
        RangeQuery { bounds, ..all() },
    ];
    let expire_in_next_read = |view: &Arc<View>, store: &Store| {
        let view = view.clone();
        *store.hook.lock() = Some(Box::new(move |store| expire_and_compact(&view, store)));
    };
    for query in queries {
        let (view, store) = flushed_view("");
        let pin = Arc::new(view.pin(21).unwrap());
        let mut read = view.range(query.clone(), Revision::end_of(21), pin);
        expire_in_next_read(&view, &store);
        let mut out = Vec::new();
        let error = loop {
            match read.step(&store, &mut out) {
                Ok(summary) => assert_eq!(summary, None, "{query:?} ended with {out:?}"),
                Err(error) => break error,
            }
        };
        assert!(matches!(error, ReadError::Compacted), "{query:?}: {error}");
        assert!(out.iter().all(|stored| !stored.is_empty()), "every row in the reply was read");
    }
    for steps_before in 0..8 {
        let (view, store) = flushed_view("");
        let mut read = view.hash_kv(30).unwrap();
        (0..steps_before).for_each(|_| assert_eq!(read.step(&store).unwrap(), None));
        expire_in_next_read(&view, &store);
        let end = std::iter::repeat_with(|| read.step(&store)).find(|end| !matches!(end, Ok(None)));
        assert!(matches!(end, Some(Err(ReadError::Compacted))), "{end:?} after {steps_before}");
    }
}

#[test]
fn missing_row_under_valid_pin_is_damage() {
    let (view, store) = flushed_view("");
    let missing = Revision::new(45, 0);
    store.rows.lock().remove(&missing);
    let mut read = view.range(all(), Revision::end_of(61), Arc::new(view.pin(0).unwrap()));
    let found = read.step(&store, &mut Vec::new());
    assert!(matches!(found, Err(ReadError::Rows(RowsError::Missing(at))) if at == missing));
}

#[test]
fn every_step_reads_few_rows_and_bytes() {
    let small = flushed_view("");
    let large = flushed_view(&"v".repeat(60));
    for (view, store) in [small, large] {
        let by_value = sorted_by(SortTarget::Value, false);
        let by_version = sorted_by(SortTarget::Version, true);
        for sort in [None, by_value, by_version] {
            let pin = Arc::new(view.pin(0).unwrap());
            let mut read = view.range(RangeQuery { sort, ..all() }, Revision::end_of(61), pin);
            let mut out = Vec::new();
            while read.step(&store, &mut out).unwrap().is_none() {}
            assert_eq!(out.len(), 20);
        }
        let mut hash = view.hash_kv(0).unwrap();
        while hash.step(&store).unwrap().is_none() {}
        assert!(store.asked.lock().iter().all(|rows| *rows <= STEP_KEYS));
        assert!((1..STEP_BYTES + 100).contains(&*store.largest_read_bytes.lock()));
    }
}

#[test]
fn eviction_releases_lock_after_few_rows() {
    let (view, store) = (View::new(KeySpace::new(small_reads(0))), Store::default());
    for key in 0..100 {
        view.write().put(&put(format!("k{key:02}"), "v"), &store).unwrap().unwrap();
    }
    flush(&view, &store);
    assert!(evict_all(&view) >= 100 / STEP_KEYS);
    assert!(view.read().recent(Revision::new(101, 0)).is_none(), "everything was evicted");
}

#[test]
fn only_clients_that_delay_compaction_are_reported() {
    let (view, _) = flushed_view("");
    let pins = [30, 40, 50].map(|revision| view.pin_for_stream(revision).unwrap());
    pins.iter().for_each(|pin| pin.name_client(format!("client at {}", pin.revision())));
    view.write().compact(45).unwrap();
    view.advance_clock(PIN_MS_MAX - 1);
    pins[1].renew();
    assert!(view.take_stalled_clients().is_empty());
    view.advance_clock(1);
    assert_eq!(view.take_stalled_clients(), ["client at 30"]);
    assert!(view.take_stalled_clients().is_empty(), "a client is reported once");
}

fn client_pin(view: &Arc<View>, revision: i64) -> Pin {
    let pin = view.pin_for_stream(revision).unwrap();
    pin.name_client(format!("client at {revision}"));
    pin
}

#[test]
fn full_store_ends_stalled_reader_first() {
    let (view, _) = flushed_view("");
    let [stalled, reading, later] = [30, 40, 50].map(|revision| client_pin(&view, revision));
    // A pin that has expired and is revived has the same limits.
    view.advance_clock(PIN_MS_MAX);
    assert!(stalled.renew() && reading.renew() && later.renew());
    view.write().compact(45).unwrap();
    view.make_compaction_urgent();
    for second in 1..=12 {
        view.advance_clock(1000);
        assert_eq!((stalled.is_valid(), reading.renew()), (second < 4, second < 10), "{second} s");
    }
    assert!(later.is_valid(), "this reader delays nothing");
}

#[test]
fn only_writes_end_a_reading_watcher_early() {
    let (view, store) = flushed_view("");
    let hub = view.pin_for_hub();
    let watcher = || hub.pass_on(30, "a watcher".to_owned());
    let list = client_pin(&view, 30);
    view.write().compact(45).unwrap();
    let first = watcher();
    for (free_bytes, is_valid) in [(1000, true), (125, true), (124, false)] {
        let put = Put { key: "a".into(), value: Some("v".into()), lease: Some(0), prev_kv: false };
        view.write().put(&put, &store).unwrap().unwrap();
        view.limit_watchers(free_bytes);
        assert_eq!((first.is_valid(), list.is_valid()), (is_valid, true), "{free_bytes} bytes");
    }

    // A cleanup of a full store. After five seconds, a write begins to wait.
    let second = watcher();
    view.make_compaction_urgent();
    for seconds in 1..=9 {
        view.limit_watchers(1000 >> seconds);
        if seconds > 5 {
            view.hurry_watchers();
        }
        view.advance_clock(1000);
        assert_eq!((second.renew(), list.renew()), (seconds < 9, true), "{seconds} s");
    }
}

#[test]
fn waiting_call_ends_only_stopped_watchers() {
    let (view, _) = flushed_view("");
    let hub = view.pin_for_hub();
    let [stopped, reading] = [(); 2].map(|()| hub.pass_on(30, "a watcher".to_owned()));
    let list = client_pin(&view, 30);
    view.write().compact(45).unwrap();
    let wait = CompactionWait::new(&view);
    assert!(!wait.meets_reading_watcher());
    for second in 1..=20 {
        view.advance_clock(1000);
        assert_eq!(stopped.is_valid(), second < 3, "{second} s");
        assert!(reading.renew() && list.is_valid(), "{second} s");
    }

    assert!(wait.meets_reading_watcher());

    // The limit ends with the call.
    drop(wait);
    view.advance_clock(PIN_MS_MAX - 1);
    assert!(reading.is_valid());
}

#[test]
fn readers_in_full_store_share_one_deadline() {
    let (view, store) = flushed_view("");
    let mut readers = Vec::new();
    // Each second brings a new reader, and a compaction that it delays.
    for revision in 30..40 {
        assert!(readers.iter().all(Pin::renew));
        readers.push(client_pin(&view, revision));
        view.write().compact(revision + 1).unwrap();
        view.make_compaction_urgent();
        view.advance_clock(1000);
    }
    assert_eq!(view.oldest_pin(), None);

    // The limits end with the compaction.
    compact(&view, &store, 40);
    let reader = client_pin(&view, 40);
    view.write().compact(41).unwrap();
    view.advance_clock(PIN_MS_MAX - 1);
    assert!(reader.is_valid());
}

#[test]
fn earlier_compaction_runs_while_the_last_waits() {
    let (view, store) = flushed_view("");
    let _reader = client_pin(&view, 35);
    [20, 30, 40].into_iter().for_each(|revision| view.write().compact(revision).unwrap());
    assert!(!view.compaction_runnable(), "the state store knows no schedule");
    flush(&view, &store);
    while view.compaction_runnable() {
        view.write().compact_step(1, Some(35));
    }
    flush(&view, &store);
    assert_eq!(view.finished_compaction(), 30);
}

#[test]
fn hash_may_take_longer_than_a_pin() {
    let (view, store) = flushed_view("");
    let mut read = view.hash_kv(0).unwrap();
    while read.step(&store).unwrap().is_none() {
        view.advance_clock(2 * PIN_MS_MAX);
    }
}

/// The values are from etcd 3.7.3. Nothing is visible at revisions 3 and 5. etcd's store has the tombstone
/// 3.0, but its hash does not cover it.
#[test]
fn hashes_equal_those_of_etcd() {
    let (view, store) = (View::new(KeySpace::new(small_reads(0))), Store::default());
    let put_and_delete = |key: &'static str| {
        view.write().put(&put(key.to_owned(), "1"), &store).unwrap().unwrap();
        let keys = KeyRange::single(key.into());
        view.write().delete_range(&DeleteRange { keys, prev_kv: false });
    };
    let hash = |revision| {
        let mut read = view.hash_kv(revision).unwrap();
        let mut steps = std::iter::repeat_with(|| read.step(&store).unwrap());
        steps.find_map(|result| result).unwrap().hash
    };
    put_and_delete("a");
    assert_eq!(hash(3), 3_520_211_144);
    view.write().compact(3).unwrap();
    put_and_delete("z");
    // Without a flusher, no hash is kept once the compaction has begun.
    for (is_compacted, compacted) in [(false, 3_520_211_144), (true, 1_084_519_789)] {
        for (revision, value) in [(3, compacted), (4, 516_707_333), (5, 3_983_185_770)] {
            assert_eq!(hash(revision), value, "at {revision}, compacted: {is_compacted}");
        }
        compact(&view, &store, 3);
    }
}

fn finish_hash(mut read: HashRead, store: &Store) -> u32 {
    std::iter::repeat_with(|| read.step(store).unwrap()).find_map(|result| result).unwrap().hash
}

/// Flushes as the flusher does, which hashes the rows after the store's revision.
fn flush_and_hash(view: &View, store: &Store, stored_revision: i64) {
    flush(view, store);
    let all = store.rows.lock();
    let new = all.range(Revision::new(stored_revision + 1, 0)..).map(|(_, row)| row.clone());
    view.hash_flushed(stored_revision + 1..=view.current_revision(), &Vec::from_iter(new));
}

#[test]
fn compaction_reads_no_rows_that_the_flusher_hashed() {
    let (view, store) = flushed_view(&"v".repeat(100));
    flush_and_hash(&view, &store, 1);
    let revision = view.current_revision();
    let full = finish_hash(view.hash_kv(revision).unwrap(), &store);
    store.rows.lock().clear();
    view.write().compact(revision).unwrap();
    assert_eq!(finish_hash(view.hash_compaction(revision).unwrap(), &store), full);
}

#[test]
fn hash_of_a_compaction_equals_a_full_hash() {
    for seed in quorate_seeds::seeds(50) {
        let mut rng = fastrand::Rng::with_seed(seed);
        let (view, store) = (View::new(KeySpace::new(small_reads(0))), Store::default());
        for _ in 0..20 {
            let mut stored_revision = view.current_revision();
            for _ in 0..rng.usize(1..20) {
                if rng.u8(..4) == 0 {
                    // Some flushes get no spans.
                    match rng.u8(..10) {
                        0 => flush(&view, &store),
                        _ => flush_and_hash(&view, &store, stored_revision),
                    }
                    stored_revision = view.current_revision();
                    evict_all(&view);
                }
                let key = format!("k{:02}", rng.usize(..40));
                view.write()
                    .put(&put(key.clone(), &"v".repeat(rng.usize(..60))), &store)
                    .unwrap()
                    .unwrap();
                let keys = match rng.u8(..100) {
                    0..2 => KeyRange::all(),
                    2..20 => KeyRange::single(key.into()),
                    _ => continue,
                };
                view.write().delete_range(&DeleteRange { keys, prev_kv: false });
            }
            let revision = rng.i64(view.compact_revision().max(0) + 1..=view.current_revision());
            let full = finish_hash(view.hash_kv(revision).unwrap(), &store);
            view.write().compact(revision).unwrap();
            // Some compactions get no hash.
            if rng.u8(..10) > 0 {
                let read = view.hash_compaction(revision).unwrap();
                assert_eq!(finish_hash(read, &store), full, "seed {seed}");
            }
            flush_and_hash(&view, &store, stored_revision);
            compact(&view, &store, revision);
            evict_all(&view);
        }
    }
}

#[test]
fn later_compactions_hash_only_the_changes() {
    let (view, store) = flushed_view("v");
    for key in 0..2000 {
        view.write().put(&put(format!("z{key}"), &"v".repeat(key * 3)), &store).unwrap().unwrap();
    }
    for round in 0..20 {
        let stored_revision = view.current_revision();
        view.write().put(&put(format!("z{}", round * 97), "v"), &store).unwrap().unwrap();
        flush_and_hash(&view, &store, stored_revision);
        evict_all(&view);
        let revision = view.current_revision();
        let full = finish_hash(view.hash_kv(revision).unwrap(), &store);
        view.write().compact(revision).unwrap();
        *store.largest_read_bytes.lock() = 0;
        let mut read = view.hash_compaction(revision).unwrap();
        let steps = (1..).find(|_| read.step(&store).unwrap().is_some()).unwrap();
        assert_eq!(finish_hash(read, &store), full);
        assert_eq!(*store.largest_read_bytes.lock() > 0, round == 0);
        assert_eq!(steps > 2000 / STEP_KEYS / 2, round == 0, "{steps} steps");
        compact(&view, &store, revision);
    }
}

#[test]
fn step_without_its_rows_can_be_repeated() {
    let (view, store) = flushed_view("value");
    let orders = [None, sorted_by(SortTarget::Mod, true), sorted_by(SortTarget::Value, false)];
    for (sort, limit) in orders.into_iter().flat_map(|sort| [(sort, 0), (sort, 9)]) {
        let read_all = |tries_cache: bool| {
            let (query, at) = (RangeQuery { sort, limit, ..all() }, Revision::end_of(50));
            let mut read = view.range(query, at, Arc::new(view.pin(50).unwrap()));
            let (mut kvs, mut misses) = (Vec::new(), 0);
            loop {
                let cached = CachedRows::new(&store);
                let mut result = read.step(if tries_cache { &cached } else { &store }, &mut kvs);
                if cached.has_missed() {
                    (result, misses) = (read.step(&store, &mut kvs), misses + 1);
                }
                if let Some(summary) = result.unwrap() {
                    assert_eq!(misses > 1, tries_cache);
                    return (kvs, summary);
                }
            }
        };
        assert_eq!(read_all(true), read_all(false), "{sort:?}, {limit}");
    }
}
