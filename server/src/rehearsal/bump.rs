//! Hashes the scratch store as etcd does after `etcdutl snapshot restore --bump-revision`.
//!
//! That restore adds an empty row at the new revision, and compacts there. In etcd, the row is a put of the empty
//! key, which no client can read, replace or delete. So each later hash of etcd covers the row, until the next bump.
//!
//! ```text
//! etcd's rows       a (2)   b (3)   empty (1003)   c (1004)
//! Quorate's rows    a (2)   b (3)                  c (1004)
//! ```
//!
//! A migration drops the row. The rehearsal adds only its revision to the hash, so any other difference still shows.
//! `kubectl quorate import` has no scratch store, so it gets both hashes from the snapshot.

use std::collections::{HashMap, HashSet};

use crc32c::{crc32c, crc32c_append};
use quorate_logic::mvcc::read::HashResult;
use quorate_logic::mvcc::{Revision, Row, RowKey, stored};
use quorate_storage::backup::Image;
use quorate_storage::etcd::EtcdError;

use super::Stop;
use super::difference::compaction;
use super::scratch::ScratchStore;

/// The empty row of etcd's last bump.
#[derive(Clone, Copy)]
pub(super) struct BumpRow(RowKey);

impl BumpRow {
    pub(super) fn find(image: &Image) -> Result<Option<Self>, EtcdError> {
        let compact_revision = compaction(image, b"scheduledCompactRev")?;
        let mut records = image.records("key");
        let mut last = None;
        while let Some((key, stored)) = records.next_record()?
            && let Some(key) = RowKey::decode(&key)
            && key.revision().main <= compact_revision
        {
            if stored.is_empty() {
                last = Some(Self(key));
            }
        }
        Ok(last)
    }

    /// Returns the hash of `store` and this row at `revision`, which must be readable.
    pub(super) fn hash_with(self, store: &ScratchStore, revision: i64) -> Result<HashResult, Stop> {
        let (current_revision, compact_revision) = store.view.revisions();
        // The empty key always exists, so etcd's rule for a store without keys never applies.
        let counts = |row: &Row| match row.key.revision().main {
            main if main <= compact_revision => is_visible(store, row, revision),
            main => main <= revision,
        };
        let add_key = |hash, key: RowKey| crc32c_append(hash, key.as_bytes());

        let mut hash = crc32c(b"key");
        let mut pending = Some(self.0);
        let mut history = store.view.history().read();
        let mut rows = Vec::new();
        let mut has_more = true;
        while has_more {
            has_more = history.step(&store.rows, &mut rows).map_err(Stop::store)?;
            for row in rows.drain(..).filter(counts) {
                if let Some(key) = pending.take_if(|key| key.revision() < row.key.revision()) {
                    hash = add_key(hash, key);
                }
                hash = crc32c_append(add_key(hash, row.key), &row.stored);
            }
        }
        let hash = pending.map_or(hash, |key| add_key(hash, key));
        Ok(HashResult { hash, compact_revision, hash_revision: revision, current_revision })
    }
}

/// The results of `HashKV` on both sides of a migration.
pub(crate) struct HashPair {
    pub(crate) etcd: u32,
    pub(crate) quorate: u32,
}

/// Returns the hashes at the last revision of a checked snapshot, or `None` if the snapshot has no bump.
pub(crate) fn bump_hashes(image: &Image) -> Result<Option<HashPair>, EtcdError> {
    let Some(BumpRow(bump)) = BumpRow::find(image)? else { return Ok(None) };
    let compact_revision = compaction(image, b"scheduledCompactRev")?;
    let visible = visible_rows(image, i64::MAX)?;
    // Only Quorate can be without keys. It then hashes the rows that were visible at the compaction.
    let fallback = visible.is_empty().then(|| visible_rows(image, compact_revision)).transpose()?;
    let visible_in_quorate = fallback.as_ref().unwrap_or(&visible);

    let mut hashes = HashPair { etcd: crc32c(b"key"), quorate: crc32c(b"key") };
    let mut records = image.records("key");
    while let Some((key, value)) = records.next_record()?
        && let Some(row) = RowKey::decode(&key)
    {
        let add = |hash| crc32c_append(crc32c_append(hash, &key), &value);
        let is_history = row.revision().main > compact_revision;
        if is_history || visible.contains(&row) || row == bump {
            hashes.etcd = add(hashes.etcd);
        }
        if is_history || visible_in_quorate.contains(&row) {
            hashes.quorate = add(hashes.quorate);
        }
    }
    Ok(Some(hashes))
}

/// Returns the rows of a snapshot that a read at `revision` finds.
fn visible_rows(image: &Image, revision: i64) -> Result<HashSet<RowKey>, EtcdError> {
    let mut newest = HashMap::new();
    let mut records = image.records("key");
    while let Some((key, value)) = records.next_record()?
        && let Some(row) = RowKey::decode(&key)
        && row.revision().main <= revision
    {
        if let Some(name) = stored::key_of_row(&value).filter(|_| !value.is_empty()) {
            // A slice would keep the value in memory too.
            newest.insert(name.to_vec(), row);
        }
    }
    Ok(newest.into_values().filter(|row| !row.is_tombstone()).collect())
}

/// Returns whether a read at `revision` finds the row.
fn is_visible(store: &ScratchStore, row: &Row, revision: i64) -> bool {
    let newest = stored::decode(&row.stored)
        .and_then(|it| store.view.read().index().newest_row(&it.key, Revision::end_of(revision)));
    !row.key.is_tombstone() && newest == Some(row.key.revision())
}
