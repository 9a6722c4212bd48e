//! The bytes that the keys of a [`Model`] count against a quota, at each revision and after each compaction.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message as _;
use quorate_proto::mvccpb::KeyValue;

use super::{Model, Version};

/// The cost of a put besides its encoded `KeyValue`: its revision, and its entry in the index. A tombstone costs a byte more.
const ROW_BYTES: u64 = 33;

/// The size of a store without its leases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StoreSize {
    pub(crate) used_bytes: u64,
    /// The newest versions of the keys that exist.
    pub(crate) live_bytes: u64,
    /// The part of `used_bytes` that is no tombstone.
    pub(crate) put_bytes: u64,
}

/// The sums after each revision of a model.
pub(crate) struct SizeHistory {
    /// By revision. The revisions 0 and 1 have no rows.
    sums: Vec<Sums>,
    live_bytes_by_key: BTreeMap<Bytes, u64>,
}

#[derive(Clone, Copy, Default)]
struct Sums {
    /// All puts and all tombstones up to this revision.
    put_bytes: u64,
    tombstone_bytes: u64,
    live_bytes: u64,
    /// The tombstones of the keys that this revision has left deleted. A compaction at this revision keeps them.
    kept_tombstone_bytes: u64,
    /// The values that this revision has deleted.
    deleted_bytes: u64,
}

impl StoreSize {
    pub(crate) fn history_bytes(self) -> u64 {
        self.used_bytes - self.live_bytes
    }
}

impl Default for SizeHistory {
    fn default() -> Self {
        Self { sums: vec![Sums::default(); 2], live_bytes_by_key: BTreeMap::new() }
    }
}

impl SizeHistory {
    /// Returns the newest revision that has been counted.
    pub(crate) fn revision(&self) -> i64 {
        self.sums.len() as i64 - 1
    }

    /// Counts the next revision of `model`, if it has one. Returns the live bytes after that revision.
    pub(crate) fn advance(&mut self, model: &Model) -> Option<u64> {
        if self.revision() >= model.revision() {
            return None;
        }
        let mut sums = Sums { deleted_bytes: 0, ..self.at(self.revision()) };
        let mut kept_tombstones = BTreeMap::new();
        for (key, version) in model.changes_at(self.revision() + 1) {
            let bytes = row_bytes(&key, &version);
            let hidden_bytes = self.live_bytes_by_key.remove(&key).unwrap_or(0);
            sums.live_bytes -= hidden_bytes;
            if version.kv.is_some() {
                sums.put_bytes += bytes;
                sums.live_bytes += bytes;
                kept_tombstones.remove(&key);
                self.live_bytes_by_key.insert(key, bytes);
            } else {
                sums.tombstone_bytes += bytes;
                sums.deleted_bytes += hidden_bytes;
                kept_tombstones.insert(key, bytes);
            }
        }
        sums.kept_tombstone_bytes = kept_tombstones.values().sum();
        self.sums.push(sums);
        Some(sums.live_bytes)
    }

    /// Returns the size of a store at the revision `current`, whose last compaction was at `compacted`, or -1.
    pub(crate) fn size(&self, current: i64, compacted: i64) -> StoreSize {
        let now = self.at(current);
        let cut = self.at(compacted);
        let put_bytes = cut.live_bytes + now.put_bytes - cut.put_bytes;
        let tombstone_bytes = cut.kept_tombstone_bytes + now.tombstone_bytes - cut.tombstone_bytes;
        StoreSize { used_bytes: put_bytes + tombstone_bytes, live_bytes: now.live_bytes, put_bytes }
    }

    /// Returns the bytes of the values that `revision` has deleted.
    pub(crate) fn deleted_bytes(&self, revision: i64) -> u64 {
        self.at(revision).deleted_bytes
    }

    fn at(&self, revision: i64) -> Sums {
        self.sums[usize::try_from(revision).unwrap_or(0)]
    }
}

fn row_bytes(key: &Bytes, version: &Version) -> u64 {
    let encoded_bytes = match &version.kv {
        Some(kv) => kv.encoded_len(),
        None => KeyValue { key: key.clone(), ..KeyValue::default() }.encoded_len() + 1,
    };
    ROW_BYTES + encoded_bytes as u64
}

#[cfg(test)]
mod tests {
    use quorate_proto::etcdserverpb::{DeleteRangeRequest, PutRequest};

    use super::*;
    use crate::model::Request;

    #[test]
    fn compaction_keeps_live_rows_and_its_own_tombstones() {
        let put = |key: &'static str| {
            Request::Put(PutRequest { key: key.into(), value: "12".into(), ..Default::default() })
        };
        let delete = DeleteRangeRequest { key: "a".into(), ..Default::default() };
        let mut model = Model::new();
        for request in [put("a"), put("a"), Request::DeleteRange(delete), put("b")] {
            model.call(&request).unwrap();
        }
        let mut sizes = SizeHistory::default();
        let live_bytes = Vec::from_iter(std::iter::from_fn(|| sizes.advance(&model)));

        // A put costs 46 bytes here, and a tombstone 37.
        assert_eq!(live_bytes, [46, 46, 0, 46]);
        let used_bytes = [-1, 2, 3, 4, 5].map(|compacted| sizes.size(5, compacted).used_bytes);
        assert_eq!(used_bytes, [175, 175, 129, 83, 46]);
    }
}
