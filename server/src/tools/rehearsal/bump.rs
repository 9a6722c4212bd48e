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

use crc32c::{crc32c, crc32c_append};

use super::Stop;
use super::difference::compaction;
use super::scratch::ScratchStore;
use crate::logic::mvcc::read::HashResult;
use crate::logic::mvcc::{Revision, Row, RowKey, stored};
use crate::storage::backup::Image;
use crate::storage::etcd::EtcdError;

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

/// Returns whether a read at `revision` finds the row.
fn is_visible(store: &ScratchStore, row: &Row, revision: i64) -> bool {
    let newest = stored::decode(&row.stored)
        .and_then(|it| store.view.read().index().newest_row(&it.key, Revision::end_of(revision)));
    !row.key.is_tombstone() && newest == Some(row.key.revision())
}
