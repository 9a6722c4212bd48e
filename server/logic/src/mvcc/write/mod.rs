//! Writes: puts, deletions and transactions, as the owner thread applies them.
//!
//! Each request is one [`Change`]. A change writes its rows under the next main revision:
//!
//! ```text
//! put a            1. index: the latest version of a gives create revision, version and lease
//!                  2. encode the row
//!                  3. index: add the version        4. window: add the row        5. revision := 3.0
//! ```
//!
//! Readers see all of a change or nothing, because the caller holds the lock of the key space from the first
//! step to the last. The rows reach the state store with a later flush.

mod deleted_keys;
mod txn;

use bytes::Bytes;

use super::index::Version;
use super::key_space::LeaseChanges;
use super::stored::{self, Numbers};
use super::tombstones::{self, BLOCK_KEYS_MAX};
use super::{
    Applied, DeleteRange, KeyRange, KeySpace, LeaseChange, Mutation, MvccError, Outcome, Put,
    RangeEnd, Revision, Row, RowKey, Rows, RowsError,
};

impl KeySpace {
    /// Applies a put.
    ///
    /// # Errors
    /// The outer error means that the state store cannot be read: the process must end. The inner error
    /// refuses the put, on every member alike.
    pub fn put(
        &mut self,
        put: &Put,
        rows: &dyn Rows,
    ) -> Result<Result<Applied, MvccError>, RowsError> {
        let mut change = self.begin();
        let outcome = match change.put(put, rows)? {
            Ok(outcome) => outcome,
            Err(refusal) => return Ok(Err(refusal)),
        };
        Ok(Ok(Applied { revision: change.finish(), outcome }))
    }

    /// Deletes all keys of a range. The revision stays the same if there are none.
    pub fn delete_range(&mut self, request: &DeleteRange) -> Applied {
        let mut change = self.begin();
        let outcome = change.delete_range(request);
        Applied { revision: change.finish(), outcome }
    }

    /// Deletes the keys of a revoked lease under one revision, in the given order. Returns the revision
    /// afterwards.
    ///
    /// Frees each key at once. Records no lease changes, because the lease has ended.
    ///
    /// # Panics
    /// If a key is not live. The lessor has live keys only.
    pub(crate) fn delete_revoked(&mut self, mut keys: impl Iterator<Item = Bytes>) -> i64 {
        let step_keys = self.bounds().step(BLOCK_KEYS_MAX);
        let mut change = self.begin();
        loop {
            let next = keys.by_ref().take(step_keys).map(|key| Doomed { key, lease: 0 });
            let doomed = Vec::from_iter(next);
            if doomed.is_empty() {
                return change.finish();
            }
            change.operations += doomed.len() as u64;
            change.keys.counts.deletes += doomed.len() as u64;
            change.delete_all(&doomed);
        }
    }

    fn begin(&mut self) -> Change<'_> {
        Change { main: self.current + 1, sub: 0, operations: 0, keys: self }
    }

    /// Returns the value of the version at `revision`, from the window or from the state store.
    fn value(&mut self, revision: Revision, rows: &dyn Rows) -> Result<Bytes, RowsError> {
        let stored = match self.window.get(revision) {
            Some(stored) => stored.clone(),
            None => {
                self.counts.value_reads += 1;
                let mut found = Vec::with_capacity(1);
                rows.get_many(&[revision], &mut found)?;
                found.pop().ok_or(RowsError::Missing(revision))?
            }
        };
        stored::decode(&stored).map(|kv| kv.value).ok_or(RowsError::Damaged(revision))
    }
}

/// The writes of one entry, all under the main revision `main`.
struct Change<'a> {
    keys: &'a mut KeySpace,
    main: i64,
    /// The position of the next row.
    sub: i64,
    /// Operations so far, for the count of transactions.
    operations: u64,
}

/// A live key that is about to be deleted.
struct Doomed {
    key: Bytes,
    /// The lease that must learn of the deletion, or 0.
    lease: i64,
}

impl Change<'_> {
    fn put(&mut self, put: &Put, rows: &dyn Rows) -> Result<Result<Outcome, MvccError>, RowsError> {
        let present = self.keys.index.seek_latest(&put.key);
        let kept;
        let value = match (&put.value, present) {
            (Some(value), _) => value,
            (None, Some(present)) => {
                kept = self.keys.value(present.revision, rows)?;
                &kept
            }
            (None, None) => return Ok(Err(MvccError::KeyNotFound)),
        };
        let lease = match (put.lease, present) {
            (Some(lease), _) => lease,
            (None, Some(present)) => present.lease,
            (None, None) => return Ok(Err(MvccError::KeyNotFound)),
        };
        if put.prev_kv || put.value.is_none() || put.lease.is_none() {
            self.count_range();
        }
        self.operations += 1;
        self.keys.counts.puts += 1;
        self.keys.counts.put_bytes += (put.key.len() + value.len()) as u64;
        self.write(&put.key, value, lease, present);
        let prev = present.filter(|_| put.prev_kv).map(|present| present.revision);
        Ok(Ok(Outcome::Put { revision: self.main, prev }))
    }

    fn delete_range(&mut self, request: &DeleteRange) -> Outcome {
        if request.prev_kv {
            self.count_range();
        }
        self.operations += 1;
        self.keys.counts.deletes += 1;
        // The walk also visits deleted keys, and a transaction may delete the same range many times. So the
        // walk ends with the last live key, and does not begin if there is none.
        let live = self.keys.index.count(&request.keys) as usize;
        let mut prev = Vec::with_capacity(if request.prev_kv { live } else { 0 });
        let mut left = live;
        let mut after: Option<Bytes> = None;
        while left > 0 {
            let count = left.min(self.keys.bounds().step(BLOCK_KEYS_MAX));
            let found = self.live_keys(&request.keys, after.as_deref(), count);
            left -= count;
            after = found.last().map(|(key, _)| key.clone());
            if request.prev_kv {
                prev.extend(found.iter().map(|(_, present)| present.revision));
            }
            let doomed =
                found.into_iter().map(|(key, present)| Doomed { key, lease: present.lease });
            self.delete_all(&Vec::from_iter(doomed));
        }
        let deleted = i64::try_from(live).unwrap_or(i64::MAX);
        Outcome::DeleteRange { revision: self.revision(), deleted, prev }
    }

    /// Writes the row of a put. `present` is the version that it replaces.
    fn write(&mut self, key: &[u8], value: &[u8], lease: i64, present: Option<Version>) {
        let revision = self.next_revision();
        let numbers = Numbers {
            create_revision: present.map_or(self.main, |present| present.create_revision),
            mod_revision: self.main,
            version: present.map_or(1, |present| present.version + 1),
            lease,
        };
        let stored = stored::encode(key, value, numbers);
        let version = Version {
            revision,
            create_revision: numbers.create_revision,
            version: numbers.version,
            lease,
            stored_bytes: len_u32(stored.len()),
        };
        self.keys.tally_put(key, present.as_ref(), &version);
        self.keys.index.put(key, version);
        self.record_lease(key, present.map_or(0, |present| present.lease), lease);
        self.keys.digest.add(Mutation::Row, &[revision.main, revision.sub], &stored);
        let created = present.is_none().then(|| (true, stored::shared_key(&stored, key.len())));
        self.keys.window.push(Row { key: RowKey::new(revision, false), stored }, created);
    }

    /// Writes the tombstones of live keys. After the first rows of the change, writes them as one block.
    fn delete_all(&mut self, doomed: &[Doomed]) {
        let is_large = self.sub as usize >= self.keys.bounds().step(BLOCK_KEYS_MAX);
        if !(is_large && self.keys.packs_tombstones) {
            return doomed.iter().for_each(|Doomed { key, lease }| self.delete(key, *lease));
        }
        let first = Revision::new(self.main, self.sub);
        let block = tombstones::block(first, doomed.iter().map(|it| &it.key[..]));
        for Doomed { key, .. } in doomed {
            self.delete_in_index(key);
        }
        if doomed.iter().any(|it| it.lease != 0) {
            let leases = doomed.iter().map(|it| it.lease).collect();
            self.keys.lease_changes.push(LeaseChanges::Deleted(block.clone(), leases));
        }
        self.keys.window.push(block, None);
    }

    /// Writes the tombstone of a live key.
    fn delete(&mut self, key: &[u8], lease: i64) {
        let revision = self.delete_in_index(key);
        self.record_lease(key, lease, 0);
        let stored = stored::encode_tombstone(key);
        let deleted = (false, stored::shared_key(&stored, key.len()));
        self.keys.window.push(Row { key: RowKey::new(revision, true), stored }, Some(deleted));
    }

    /// Returns the revision of the tombstone.
    fn delete_in_index(&mut self, key: &[u8]) -> Revision {
        let revision = self.next_revision();
        self.keys.tally_deletion(key);
        let stored_bytes = len_u32(stored::tombstone_len(key));
        let was_live = self.keys.index.tombstone(key, revision, stored_bytes);
        assert!(was_live, "only live keys are deleted");
        // Members may cut a large deletion into different blocks, so the digest has each key.
        self.keys.digest.add(Mutation::Tombstone, &[revision.main, revision.sub], key);
        revision
    }

    /// Makes the change the current revision, unless it wrote nothing. Returns the current revision.
    fn finish(self) -> i64 {
        self.keys.counts.txns += u64::from(self.operations > 1);
        if self.sub > 0 {
            self.keys.current = self.main;
        }
        self.keys.current
    }

    /// Returns `header.revision` of an operation at this point of the change.
    fn revision(&self) -> i64 {
        if self.sub == 0 { self.main - 1 } else { self.main }
    }

    /// Returns the moment of the last write: the state before the change, with the writes of the change so
    /// far.
    fn now(&self) -> Revision {
        match self.sub {
            0 => Revision::end_of(self.main - 1),
            next => Revision::new(self.main, next - 1),
        }
    }

    fn next_revision(&mut self) -> Revision {
        let revision = Revision::new(self.main, self.sub);
        self.sub += 1;
        revision
    }

    /// Returns the first `count` keys of `range` above `after` that are live at this point of the change.
    fn live_keys(
        &self,
        range: &KeyRange,
        after: Option<&[u8]>,
        count: usize,
    ) -> Vec<(Bytes, Version)> {
        let index = &self.keys.index;
        if range.end == RangeEnd::Single {
            let present = index.latest(&range.start);
            return present.map(|present| (range.start.clone(), present)).into_iter().collect();
        }
        let mut found = Vec::with_capacity(count);
        index.walk(range, after, self.now(), usize::MAX, &mut |key, version| {
            found.push((Bytes::copy_from_slice(key), *version));
            found.len() < count
        });
        assert_eq!(found.len(), count, "the index has counted these keys");
        found
    }

    fn record_lease(&mut self, key: &[u8], old: i64, new: i64) {
        if old != new {
            let key = Bytes::copy_from_slice(key);
            self.keys.lease_changes.push(LeaseChanges::One(LeaseChange { key, old, new }));
        }
    }

    /// Counts a range that this change reads.
    fn count_range(&mut self) {
        self.operations += 1;
        self.keys.counts.ranges += 1;
    }
}

fn len_u32(len: usize) -> u32 {
    u32::try_from(len).expect("a request is far below 4 GiB")
}
