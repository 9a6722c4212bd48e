//! Running sums over the keys of some prefixes, so that a quota needs no scan to judge a write.
//!
//! A [`Tally`] is local to one member, and no write depends on it. It may begin at any time: a scan counts the keys in
//! ascending order, in steps. A write between two steps changes the sums only if the scan has passed its key.
//!
//! ```text
//! keys      a/1  a/2  a/3 | a/4  b/1       the scan has reached a/4
//! put a/0   adds a key to `a/` now
//! put a/5   adds nothing: the scan will find the key
//! ```
//!
//! A step holds the read lock of the key space, and a write holds the write lock. So each key counts exactly once.

use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;

use super::index::Version;
use super::read::{STEP_KEYS_MAX, View};
use super::rows::ROW_OVERHEAD_BYTES;
use super::stored::{self, Numbers};
use super::{KeyRange, KeySpace, Put, Revision, RowKey};

/// The sums of one prefix. All bytes are [`Row::cost_bytes`](super::Row::cost_bytes).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PrefixSums {
    pub keys: u64,
    /// The newest rows of the live keys.
    pub live_bytes: u64,
    /// The rows of all puts since the tally began.
    pub written_bytes: u64,
}

/// The sums of some prefixes, which may be nested.
pub struct Tally {
    /// Ascending, so a prefix comes before the longer ones that begin with it.
    prefixes: Vec<Bytes>,
    /// For each prefix, the position of the longest other prefix with which it begins.
    parents: Vec<Option<usize>>,
    sums: Mutex<Vec<PrefixSums>>,
    /// The smallest key that the scan has not passed, or `None` after the scan.
    frontier: Mutex<Option<Bytes>>,
}

/// The live bytes of a key before and after a put.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PutSize {
    /// `None` for a new key.
    pub before: Option<u64>,
    pub after: u64,
}

impl Tally {
    /// # Panics
    /// Unless the prefixes are ascending and distinct.
    pub fn new(prefixes: Vec<Bytes>) -> Self {
        assert!(
            prefixes.is_sorted_by(|a, b| a < b),
            "the quota file has sorted, distinct prefixes"
        );
        let mut parents = Vec::with_capacity(prefixes.len());
        let mut enclosing: Vec<usize> = Vec::new();
        for (position, prefix) in prefixes.iter().enumerate() {
            while enclosing.pop_if(|outer| !prefix.starts_with(&prefixes[*outer])).is_some() {}
            parents.push(enclosing.last().copied());
            enclosing.push(position);
        }
        let sums = Mutex::new(vec![PrefixSums::default(); prefixes.len()]);
        let frontier = Mutex::new(prefixes.first().cloned());
        Self { prefixes, parents, sums, frontier }
    }

    pub fn prefix(&self, position: usize) -> &[u8] {
        &self.prefixes[position]
    }

    pub fn position(&self, prefix: &[u8]) -> Option<usize> {
        self.prefixes.binary_search_by(|known| known[..].cmp(prefix)).ok()
    }

    /// Returns the positions of all prefixes of `key`, descending.
    pub fn covering(&self, key: &[u8]) -> impl Iterator<Item = usize> {
        // Each prefix of the key is also a prefix of everything between itself and the key.
        let nearest = self.prefixes.partition_point(|prefix| prefix[..] <= *key).checked_sub(1);
        let shared_len = nearest.map_or(0, |nearest| {
            self.prefixes[nearest].iter().zip(key).take_while(|(a, b)| a == b).count()
        });
        std::iter::successors(nearest, |position| self.parents[*position])
            .skip_while(move |position| self.prefixes[*position].len() > shared_len)
    }

    /// Returns the sums in the order of the prefixes. The owner thread waits while the caller keeps the guard.
    pub fn sums(&self) -> MutexGuard<'_, Vec<PrefixSums>> {
        self.sums.lock().expect("a panic ends the process")
    }

    fn frontier(&self) -> MutexGuard<'_, Option<Bytes>> {
        self.frontier.lock().expect("a panic ends the process")
    }

    /// Counts a write that replaces the version `old` by `new`. `None` stands for a key that is not live.
    fn count_write(&self, key: &[u8], old: Option<&Version>, new: Option<&Version>) {
        let mut covering = self.covering(key).peekable();
        if covering.peek().is_none() {
            return;
        }
        let is_scanned = self.frontier().as_ref().is_none_or(|frontier| *key < frontier[..]);
        let old_bytes = old.map_or(0, live_bytes);
        let new_bytes = new.map_or(0, live_bytes);
        let mut all_sums = self.sums();
        for position in covering {
            let sums = &mut all_sums[position];
            sums.written_bytes += new_bytes;
            if is_scanned {
                sums.keys = sums.keys + u64::from(new.is_some()) - u64::from(old.is_some());
                sums.live_bytes = sums.live_bytes + new_bytes - old_bytes;
            }
        }
    }

    /// Counts the next keys. Returns whether there are more.
    fn scan_step(&self, key_space: &KeySpace) -> bool {
        let mut frontier = self.frontier();
        let Some(start) = frontier.take() else { return false };
        let outermost = self.covering(&start).last().expect("the frontier lies within a prefix");
        let range = KeyRange { start, ..keys_under(&self.prefixes[outermost]) };
        let now = Revision::end_of(key_space.current);
        let keys_max = key_space.bounds().read_keys(STEP_KEYS_MAX);
        let mut sums = self.sums();
        let last_key = key_space.index.walk(&range, None, now, keys_max, &mut |key, version| {
            for position in self.covering(key) {
                sums[position].keys += 1;
                sums[position].live_bytes += live_bytes(version);
            }
            true
        });
        *frontier = match last_key {
            Some(key) => Some([&key[..], b"\0"].concat().into()),
            None => (outermost + 1..self.prefixes.len())
                .find(|position| self.parents[*position].is_none())
                .map(|position| self.prefixes[position].clone()),
        };
        frontier.is_some()
    }
}

/// Returns the range of all keys that begin with `prefix`.
pub fn keys_under(prefix: &Bytes) -> KeyRange {
    let (key, range_end) = super::prefix_range(prefix.clone());
    KeyRange::from_wire(key, range_end)
}

fn live_bytes(version: &Version) -> u64 {
    row_bytes(version.stored_bytes as usize)
}

fn row_bytes(stored_bytes: usize) -> u64 {
    (RowKey::LEN_PUT + stored_bytes) as u64 + ROW_OVERHEAD_BYTES
}

impl KeySpace {
    pub(super) fn tally_put(&self, key: &[u8], old: Option<&Version>, new: &Version) {
        for tally in &self.tallies {
            tally.count_write(key, old, Some(new));
        }
    }

    /// Call this before the index has the tombstone.
    pub(super) fn tally_deletion(&self, key: &[u8]) {
        for tally in &self.tallies {
            tally.count_write(key, self.index.latest(key).as_ref(), None);
        }
    }
}

impl View {
    /// Lets all further writes update `tally`. Its sums are whole once [`View::scan_tally`] has returned false.
    pub fn add_tally(&self, tally: Arc<Tally>) {
        self.write().tallies.push(tally);
    }

    pub fn remove_tally(&self, tally: &Arc<Tally>) {
        self.write().tallies.retain(|known| !Arc::ptr_eq(known, tally));
    }

    /// Does one step of the scan. Returns whether there are more.
    pub fn scan_tally(&self, tally: &Tally) -> bool {
        tally.scan_step(&self.read())
    }

    /// Returns the sizes if `put` were applied now, or `None` if it would keep the value of a missing key.
    ///
    /// An existing key keeps its revisions and version in this estimate, although they may take a byte more each. So a
    /// put of a value with the same length never looks like growth.
    pub fn size_of_put(&self, put: &Put) -> Option<PutSize> {
        let key_space = self.read();
        let present = key_space.index.latest(&put.key);
        let next = key_space.current + 1;
        drop(key_space);
        let old_numbers = Numbers {
            create_revision: present.map_or(next, |present| present.create_revision),
            mod_revision: present.map_or(next, |present| present.revision.main),
            version: present.map_or(1, |present| present.version),
            lease: present.map_or(0, |present| present.lease),
        };
        let numbers = Numbers { lease: put.lease.unwrap_or(old_numbers.lease), ..old_numbers };
        let stored_bytes = match &put.value {
            Some(value) => stored::encoded_len(&put.key, value, numbers),
            None => {
                let without_value = |numbers| stored::encoded_len(&put.key, b"", numbers);
                let kept_bytes = present?.stored_bytes as usize;
                (kept_bytes + without_value(numbers)).saturating_sub(without_value(old_numbers))
            }
        };
        Some(PutSize { before: present.as_ref().map(live_bytes), after: row_bytes(stored_bytes) })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use fastrand::Rng;

    use super::*;
    use crate::mvcc::DeleteRange;
    use crate::mvcc::testing::Store;
    use crate::mvcc::tests::small_reads;

    fn random_key(rng: &mut Rng, len_max: usize) -> Bytes {
        let len = rng.usize(0..=len_max);
        (0..len).map(|_| [0, b'a', b'b', u8::MAX][rng.usize(0..4)]).collect()
    }

    /// Applies a random change. `rows` has the bytes of each live key, as the recent window counts its row.
    fn change(rng: &mut Rng, view: &View, rows: &mut BTreeMap<Bytes, u64>) {
        let key = Bytes::from([&random_key(rng, 3)[..], b"a"].concat());
        match rng.u8(0..20) {
            0 => {
                let keys = keys_under(&key);
                view.write().delete_range(&DeleteRange { keys, prev_kv: false });
                rows.retain(|live, _| !live.starts_with(&key));
            }
            1 | 2 if rows.remove(&key).is_some() => {
                view.write().delete_revoked([key].into_iter());
            }
            3 => {
                let mut key_space = view.write();
                let current = key_space.current_revision();
                let _ = key_space.compact(current);
                let deletions = key_space.take_unflushed(usize::MAX).deletions;
                key_space.flushed(current, &deletions);
                key_space.compact_step(20, None);
            }
            _ => {
                let value = (rng.u8(0..5) > 0).then(|| vec![7; rng.usize(0..200)].into());
                let put = Put { key, value, lease: Some(rng.i64(0..2) << 60), prev_kv: false };
                let size = view.size_of_put(&put);
                let mut key_space = view.write();
                let applied = key_space.put(&put, &Store::default()).unwrap();
                assert_eq!(applied.is_ok(), size.is_some());
                let (Ok(applied), Some(size)) = (applied, size) else { return };
                let revision = Revision::new(applied.revision, 0);
                let bytes = key_space.window.unpacked_from(revision).next().unwrap().cost_bytes();
                assert_eq!(size.before, rows.insert(put.key, bytes));
                assert!((size.after..=size.after + 2).contains(&bytes), "{size:?}, not {bytes}");
            }
        }
    }

    #[test]
    fn sums_equal_a_plain_scan() {
        for seed in quorate_seeds::seeds(30) {
            let rng = &mut Rng::with_seed(seed);
            let view = View::new(KeySpace::new(small_reads(u64::MAX)));
            let mut rows = BTreeMap::new();
            for _reload in 0..4 {
                let prefixes = BTreeSet::from_iter((0..rng.u8(0..8)).map(|_| random_key(rng, 3)));
                let tally = Arc::new(Tally::new(prefixes.iter().cloned().collect()));
                view.add_tally(Arc::clone(&tally));
                while view.scan_tally(&tally) {
                    (0..5).for_each(|_| change(rng, &view, &mut rows));
                }
                (0..100).for_each(|_| change(rng, &view, &mut rows));
                for (prefix, sums) in prefixes.iter().zip(tally.sums().iter()) {
                    let under = rows.iter().filter(|(key, _)| key.starts_with(prefix));
                    let scanned = (under.clone().count() as u64, under.map(|row| row.1).sum());
                    assert_eq!((sums.keys, sums.live_bytes), scanned, "seed {seed}, {prefix:?}");
                }
                view.remove_tally(&tally);
            }
        }
    }
}
