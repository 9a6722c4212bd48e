//! Compares the steps over the index with a plain scan of all rows, on random stores.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use fastrand::Rng;

use super::*;
use crate::mvcc::read::{UsageRead, View};
use crate::mvcc::testing::Store;
use crate::mvcc::tests::{STEP_KEYS, small_reads};
use crate::mvcc::{DeleteRange, KeyRange, KeySpace, Put, Row, prefix_range, stored};

const ALL: usize = usize::MAX;

/// A key space whose rows are also in a state store.
struct World {
    view: Arc<View>,
    store: Store,
    rng: Rng,
}

impl World {
    fn new(seed: u64) -> Self {
        let view = View::new(KeySpace::new(small_reads(0)));
        Self { view, store: Store::default(), rng: Rng::with_seed(seed) }
    }

    /// Short keys are rewritten often.
    fn key(&mut self, lengths: std::ops::Range<usize>) -> Bytes {
        let length = self.rng.usize(lengths);
        (0..length).map(|_| b"ab//:\0\xff"[self.rng.usize(..7)]).collect()
    }

    fn put(&self, key: Bytes, value_bytes: usize, lease: i64) {
        let value = Some(vec![0; value_bytes].into());
        let put = Put { key, value, lease: Some(lease), prev_kv: false };
        self.view.write().put(&put, &self.store).unwrap().unwrap();
    }

    fn delete(&self, keys: KeyRange) {
        self.view.write().delete_range(&DeleteRange { keys, prev_kv: false });
    }

    fn write_randomly(&mut self, writes: usize) {
        for _ in 0..writes {
            let key = if self.rng.bool() { self.key(1..2) } else { self.key(2..9) };
            let value_bytes = 50 * self.rng.usize(..3);
            match self.rng.u8(..40) {
                0 => self.delete(range_of(&key)),
                1..5 => self.delete(KeyRange::single(key)),
                kind => self.put(key, value_bytes, i64::from(kind % 3)),
            }
        }
    }

    fn flush(&self) {
        let unflushed = self.view.take_unflushed(ALL);
        self.store.insert(&unflushed.rows);
        self.store.delete(&unflushed.deletions);
        self.view.flushed(self.view.current_revision(), &unflushed.deletions);
    }

    fn compact(&self, revision: i64) {
        self.view.write().compact(revision).unwrap();
        self.flush();
        while self.view.write().compact_step(ALL, None).is_none() {}
    }

    fn rows(&self) -> Vec<Row> {
        self.flush();
        self.store.rows.lock().values().cloned().collect()
    }

    fn request(&mut self) -> UsageRequest {
        UsageRequest {
            prefix: self.key(0..2),
            separator: if self.rng.bool() { "/".into() } else { self.key(1..3) },
            depth: self.rng.u32(..5),
            prefix_limit: [0, 1, 5, 20, 1000][self.rng.usize(..5)],
            key_limit: self.rng.u32(..8),
            serializable: false,
        }
    }

    /// Reads as a member does, and returns the number of steps too.
    fn scan(
        &mut self,
        request: &UsageRequest,
        mut between_steps: impl FnMut(&mut Self),
    ) -> (UsageResponse, usize) {
        let pin = self.view.pin(0).unwrap();
        let mut read = UsageRead::new(range_of(&request.prefix));
        let mut tally = Tally::new(request);
        let mut steps = 1;
        while read.step(&self.view, &pin, &mut |key, rows| tally.add(key, rows)).unwrap() {
            steps += 1;
            between_steps(self);
        }
        (tally.finish(), steps)
    }
}

fn range_of(prefix: &Bytes) -> KeyRange {
    let (key, range_end) = prefix_range(prefix.clone());
    KeyRange::from_wire(key, range_end)
}

fn plain_keys(rows: &[Row], prefix: &[u8]) -> Vec<KeyUsage> {
    let mut by_key = BTreeMap::<Bytes, Vec<&Row>>::new();
    for row in rows {
        by_key.entry(stored::key(&row.stored).unwrap()).or_default().push(row);
    }
    by_key.retain(|key, _| key.starts_with(prefix));
    let usage = |(key, mut rows): (Bytes, Vec<&Row>)| {
        let live = rows.pop_if(|row| !row.key.is_tombstone());
        let numbers =
            live.map(|row| stored::decode(&row.stored).unwrap().numbers).unwrap_or_default();
        let totals = UsageTotals {
            keys: live.is_some().into(),
            leased_keys: (numbers.lease != 0).into(),
            live_bytes: live.map_or(0, Row::cost_bytes),
            history_rows: rows.len() as u64,
            history_bytes: rows.iter().map(|row| row.cost_bytes()).sum(),
        };
        KeyUsage {
            key_bytes: key.len() as u64,
            key,
            version: numbers.version,
            totals: Some(totals),
        }
    };
    by_key.into_iter().map(usage).collect()
}

/// Returns all prefixes from `prefix` down to the requested depth, in key order.
fn plain_prefixes(
    keys: &[KeyUsage],
    prefix: Bytes,
    depth: u32,
    request: &UsageRequest,
) -> Vec<PrefixUsage> {
    let mut totals = UsageTotals::default();
    let mut direct = UsageTotals::default();
    let mut children = BTreeSet::new();
    for usage in keys.iter().filter(|usage| usage.key.starts_with(&prefix)) {
        add_to(&mut totals, &usage.totals.unwrap());
        let mut ends = prefix.len() + 1 + request.separator.len()..=usage.key.len();
        match ends.find(|&end| usage.key[..end].ends_with(&request.separator)) {
            Some(end) => drop(children.insert(usage.key.slice(..end))),
            None => add_to(&mut direct, &usage.totals.unwrap()),
        }
    }
    let child_count = children.len() as u64;
    let mut all = vec![PrefixUsage {
        prefix,
        depth,
        totals: Some(totals),
        direct: Some(direct),
        child_count,
    }];
    for child in children.into_iter().filter(|_| depth < request.depth) {
        all.extend(plain_prefixes(keys, child, depth + 1, request));
    }
    all
}

fn plain_scan(rows: &[Row], request: &UsageRequest) -> UsageResponse {
    let keys = plain_keys(rows, &request.prefix);
    let mut ranked = plain_prefixes(&keys, request.prefix.clone(), 0, request);
    ranked.sort_by_key(|it| (Reverse(size_bytes(&it.totals.unwrap())), it.depth));
    ranked.truncate(1 + request.prefix_limit as usize);
    let mut prefixes = ranked.clone();
    prefixes.sort_by_cached_key(|it| {
        let is_ancestor = |at: &usize| {
            ranked[*at].depth <= it.depth && it.prefix.starts_with(&ranked[*at].prefix)
        };
        Vec::from_iter((0..ranked.len()).filter(is_ancestor))
    });
    let highest = |rank: fn(UsageTotals, i64) -> Option<(u64, i64)>| {
        let rank = |key: &KeyUsage| rank(key.totals.unwrap(), key.version);
        let mut keys = Vec::from_iter(keys.iter().filter(|key| rank(key).is_some()).cloned());
        keys.sort_by_key(|key| Reverse(rank(key)));
        keys.truncate(request.key_limit as usize);
        keys
    };
    UsageResponse {
        prefixes,
        largest_keys: highest(|totals, _| (totals.keys > 0).then_some((totals.live_bytes, 0))),
        rewritten_keys: highest(|totals, version| {
            (totals.history_rows > 0 || version > 1).then_some((totals.history_rows, version))
        }),
        ..UsageResponse::default()
    }
}

#[test]
fn index_agrees_with_plain_scan_beside_writes() {
    for seed in quorate_seeds::seeds(150) {
        let mut world = World::new(seed);
        world.write_randomly(2 * (seed % 150) as usize);
        if seed % 2 == 1 {
            world.compact(world.view.current_revision());
            world.write_randomly(seed as usize % 50);
        }
        let request = world.request();
        let expected = plain_scan(&world.rows(), &request);
        if request.prefix.is_empty() {
            let total = expected.prefixes[0].totals.unwrap();
            assert_eq!(size_bytes(&total), world.view.sizes().in_use_bytes, "seed {seed}");
        }
        let (found, _) = world.scan(&request, |world| world.write_randomly(1));
        assert_eq!(found, expected, "seed {seed}, {request:?}");
    }
}

#[test]
fn compaction_within_a_key_revives_nothing() {
    let mut world = World::new(0);
    for key in ["deleted", "live"] {
        (0..10 * STEP_KEYS).for_each(|_| world.put(key.into(), 1, 0));
        world.delete(KeyRange::single("deleted".into()));
    }
    let request = UsageRequest { key_limit: 5, ..UsageRequest::default() };
    let (whole, steps) = world.scan(&request, |_| {});
    assert!(steps >= 10, "a step read more than twice its rows");

    let mut revision = Some(world.view.current_revision());
    let (found, _) =
        world.scan(&request, |world| revision.take().into_iter().for_each(|at| world.compact(at)));
    let live_bytes = whole.prefixes[0].totals.unwrap().live_bytes;
    let total = found.prefixes[0].totals.unwrap();
    assert_eq!((total.keys, total.live_bytes), (1, live_bytes));
    assert_eq!(total.history_rows, STEP_KEYS as u64);
}

#[test]
fn many_siblings_and_long_keys_stay_bounded() {
    let request =
        UsageRequest { depth: 3, prefix_limit: 2, key_limit: 1, ..UsageRequest::default() };
    let rows = |live_bytes| KeyRows { live_bytes, version: 1, ..KeyRows::default() };
    let mut tally = Tally::new(&request);
    // Each sibling is larger than all before, so each displaces another.
    for sibling in 1..=50_000 {
        tally.add(format!("/jobs/{sibling:05}/state").as_bytes(), rows(sibling));
    }
    tally.add(&[&[b'x'; 5000][..], b"/y"].concat(), rows(50_001));

    let found = tally.finish();
    let listed =
        found.prefixes.iter().map(|it| (&it.prefix[..], it.totals.unwrap().keys, it.child_count));
    let expected: [(&[u8], _, _); 3] =
        [(b"", 50_001, 1), (b"/jobs/", 50_000, 50_000), (b"/jobs/50000/", 1, 0)];
    assert_eq!(Vec::from_iter(listed), expected);
    let largest = &found.largest_keys[0];
    assert_eq!((largest.key.len(), largest.key_bytes), (NAME_BYTES_MAX, 5002));
}
