//! Draws the requests of a history at random.
//!
//! Keys come from a short list with common prefixes, a zero byte and the highest byte, so that ranges, conflicts and
//! overlaps are frequent. Revisions are near the current and the compacted one. Most requests are valid, and each field
//! is sometimes out of range.
//!
//! The generator leaves out requests to which the correct replies of two servers can differ:
//!
//! - `HashKV` after a compaction without `physical`, until the next one with `physical`. If no key exists at the hashed
//!   revision, etcd hashes the rows that its background deletion has not reached yet.
//! - `HashKV` at the revision of a compaction without `physical`, and of the next one. etcd keeps their hashes only if the
//!   deletions of the compaction before were finished in time.
//! - `RangeStream` with a sort target and no order. etcd sorts each chunk, and so it sends keys twice.
//! - A put together with a deletion up to the last key (range end `\0`) in one transaction. etcd does not detect the
//!   conflict. It panics if the put keeps value or lease, and a compaction at that revision loses the key.
//! - Leases that expire during the run, and ids that the server chooses. All leases outlive the run, and no two of them
//!   expire near each other.
//! - `progress_notify`, whose first response depends on the clock.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_proto::etcdserverpb::{
    AlarmRequest, CompactionRequest, DeleteRangeRequest, HashKvRequest, LeaseGrantRequest,
    LeaseKeepAliveRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, MemberListRequest,
    PutRequest, RangeRequest, StatusRequest, WatchCreateRequest,
};

use super::leases::LeaseOperation;
use super::operation::Operation;
use super::watches::PRESENT;
use quorate_seeds::Rng;

mod txn;
mod users;

const KEYS: [&[u8]; 26] = [
    b"a",
    b"a\0",
    b"aa",
    b"ab",
    b"abc",
    b"b",
    b"b/",
    b"b/1",
    b"b/2",
    b"b/3",
    b"b/4",
    b"b/5",
    b"b/6",
    b"b/7",
    b"b/8",
    b"b0",
    b"c",
    b"registry/pods/default/x",
    b"registry/pods/default/y",
    b"registry/pods/system/x",
    b"registry/services/x",
    b"\0",
    b"\0\0",
    b"\x7f",
    b"\xff",
    b"\xff\xff",
];
const ENDS: [&[u8]; 12] = [
    b"\0",
    b"a",
    b"ac",
    b"b",
    b"b/",
    b"b0",
    b"c",
    b"registry/pods0",
    b"registry0",
    b"\xff",
    b"\xff\xff\xff",
    b"b/4",
];
const VALUES: [&[u8]; 8] = [b"", b"0", b"1", b"2", b"v", b"value", b"\0", b"\xff\xfe"];
/// Sizes below and above the limits of 1.5 MiB for a request and 2 MiB for a message. Sizes very near a limit are left
/// out, because the random ids in a header change its length.
const LARGE: [usize; 4] = [100_000, 1_400_000, 1_600_000, 2_200_000];

/// Leases have the ids from 1 to this one.
const LEASES: i64 = 12;
/// The TTL of a lease is a multiple of this time plus [`TTL_OFFSET_S`] times its id.
const TTL_UNIT_S: i64 = 1_000_000;
const TTL_OFFSET_S: i64 = 10_000;
/// The longest TTL that etcd grants.
const TTL_MAX_S: i64 = 9_000_000_000;
/// The highest id that a client chooses for a watcher. Ids of the server begin at 0 as well.
const WATCH_ID_MAX: i64 = 12;

/// Draws requests from a seed and from the revisions of the server so far.
#[derive(Debug)]
pub struct Generator {
    rng: Rng,
    current: i64,
    compacted: i64,
    /// The compactions whose hashes may differ.
    compactions: BTreeSet<i64>,
    /// The background deletion of a compaction may still run.
    is_deleting: bool,
    /// Role, key and range end of earlier grants.
    grants: Vec<(&'static str, String, String)>,
    has_users: bool,
}

impl Generator {
    /// Begins a history for an empty store.
    pub fn new(seed: u64) -> Generator {
        Generator {
            rng: Rng::new(seed),
            current: 1,
            compacted: 0,
            compactions: BTreeSet::new(),
            is_deleting: false,
            grants: Vec::new(),
            has_users: false,
        }
    }

    /// Records the revision in the header of a reply.
    pub fn saw_revision(&mut self, revision: i64) {
        self.current = self.current.max(revision);
    }

    /// Records a successful compaction.
    pub fn saw_compaction(&mut self, revision: i64, physical: bool) {
        self.compacted = self.compacted.max(revision);
        if self.is_deleting || !physical {
            self.compactions.insert(revision);
        }
        self.is_deleting = !physical;
    }

    /// Draws the next request.
    pub fn draw(&mut self) -> Operation {
        if self.rng.one_in(30) {
            return self.watch();
        }
        if self.rng.one_in(25) {
            return self.lease();
        }
        match self.rng.below(1000) {
            0..300 => Operation::Put(self.put()),
            300..560 => Operation::Range(self.range()),
            560..620 => Operation::RangeStream(self.streamed_range()),
            620..700 => Operation::Delete(self.delete()),
            700..950 => Operation::Txn(self.txn()),
            950..962 => Operation::Compact(self.compact()),
            962..964 => self.valid_compact(),
            964..990 if !self.is_deleting => {
                Operation::HashKv(HashKvRequest { revision: self.hash_revision() })
            }
            964..992 => {
                Operation::MemberList(MemberListRequest { linearizable: self.rng.one_in(2) })
            }
            992..996 => Operation::Status(StatusRequest::default()),
            _ => Operation::Alarm(AlarmRequest::default()),
        }
    }

    /// Draws a compaction with a comparison of all hashes. Most compactions are in the first half of the remaining
    /// history, so that many revisions are left to compare.
    pub fn check(&mut self) -> Operation {
        let low = self.compacted + 1;
        let high = self.current.max(low);
        let high = if self.rng.one_in(4) { high } else { low + (high - low) / 2 };
        Operation::Check { compact: self.between(low, high) }
    }

    /// Draws a number from `low` to `high`.
    fn between(&mut self, low: i64, high: i64) -> i64 {
        low.wrapping_add_unsigned(self.rng.below(high.abs_diff(low) + 1))
    }

    fn key(&mut self) -> Bytes {
        if self.rng.one_in(200) {
            return Bytes::new();
        }
        Bytes::from_static(self.rng.pick::<&[u8]>(&KEYS))
    }

    fn value(&mut self) -> Bytes {
        match self.rng.below(2000) {
            0 => Bytes::from(vec![b'x'; *self.rng.pick(&LARGE)]),
            1..100 => {
                let length = self.rng.below(3000);
                Bytes::from(vec![b'y'; usize::try_from(length).expect("below 3,000")])
            }
            _ => Bytes::from_static(self.rng.pick::<&[u8]>(&VALUES)),
        }
    }

    /// Draws no end, the end of the prefix, the end of all keys, or any key.
    fn range_end(&mut self, key: &Bytes) -> Bytes {
        let end = match self.rng.below(10) {
            0..3 => Bytes::new(),
            3..5 => prefix_end(key),
            5 => Bytes::from_static(b"\0"),
            6..9 => Bytes::from_static(self.rng.pick::<&[u8]>(&ENDS)),
            _ => self.key(),
        };
        // In etcd, the permission for an empty range depends on the shape of an interval tree.
        if self.has_users && end <= *key && *end != [0] { Bytes::new() } else { end }
    }

    fn put(&mut self) -> PutRequest {
        let ignore_value = self.rng.one_in(15);
        let given = !ignore_value || self.rng.one_in(10);
        PutRequest {
            key: self.key(),
            value: if given { self.value() } else { Bytes::new() },
            lease: if self.rng.one_in(6) { self.lease_id() } else { 0 },
            prev_kv: self.rng.one_in(3),
            ignore_value,
            ignore_lease: self.rng.one_in(20),
        }
    }

    fn delete(&mut self) -> DeleteRangeRequest {
        if self.rng.one_in(150) {
            let everything = Bytes::from_static(b"\0");
            return DeleteRangeRequest {
                key: everything.clone(),
                range_end: everything,
                prev_kv: false,
            };
        }
        let key = self.key();
        // Most deletions are of one key, so that enough keys exist.
        let range_end = if self.rng.one_in(3) { self.range_end(&key) } else { Bytes::new() };
        DeleteRangeRequest { key, range_end, prev_kv: self.rng.one_in(2) }
    }

    fn range(&mut self) -> RangeRequest {
        let everything = self.rng.one_in(6);
        let key = if everything { Bytes::from_static(b"\0") } else { self.key() };
        let range_end = if everything { Bytes::from_static(b"\0") } else { self.range_end(&key) };
        let sorted = self.rng.one_in(3);
        let filtered = self.rng.one_in(4);
        RangeRequest {
            key,
            range_end,
            limit: if self.rng.one_in(3) { self.between(-1, 12) } else { 0 },
            revision: if self.rng.one_in(3) { self.revision() } else { 0 },
            sort_order: if sorted { self.enumeration(2) } else { 0 },
            sort_target: if sorted { self.enumeration(4) } else { 0 },
            serializable: self.rng.one_in(4),
            keys_only: self.rng.one_in(5),
            count_only: self.rng.one_in(8),
            min_mod_revision: self.bound(filtered),
            max_mod_revision: self.bound(filtered),
            min_create_revision: self.bound(filtered),
            max_create_revision: self.bound(filtered),
        }
    }

    /// Draws a value of an enum from 0 to `last`, or sometimes an unknown one.
    fn enumeration(&mut self, last: i64) -> i32 {
        let value = if self.rng.one_in(50) {
            *self.rng.pick(&[-1, last + 1, 77])
        } else {
            self.between(0, last)
        };
        i32::try_from(value).expect("small numbers")
    }

    fn bound(&mut self, filtered: bool) -> i64 {
        if filtered && self.rng.one_in(3) { self.revision() } else { 0 }
    }

    /// Draws a readable revision, or sometimes a compacted, future or negative one.
    fn revision(&mut self) -> i64 {
        let (low, high) = (self.compacted.max(1), self.current);
        match self.rng.below(20) {
            0 => self.between(1, low),
            1 => high + self.between(1, 3),
            2 => *self.rng.pick(&[-1, i64::MIN, i64::MAX, low - 1]),
            3..6 => high - self.between(0, 3).min(high - 1),
            6..8 => low + self.between(0, 2),
            _ => self.between(low, high.max(low)),
        }
    }

    fn hash_revision(&mut self) -> i64 {
        loop {
            let revision = if self.rng.one_in(5) { 0 } else { self.revision() };
            if !self.compactions.contains(&revision) {
                return revision;
            }
        }
    }

    fn streamed_range(&mut self) -> RangeRequest {
        let mut range = self.range();
        if range.sort_order == 0 {
            range.sort_target = 0;
        }
        range
    }

    /// Draws a compaction that etcd refuses: at a compacted, future or negative revision.
    fn compact(&mut self) -> CompactionRequest {
        let revision = match self.rng.below(4) {
            0 => self.compacted,
            1 => self.current + self.between(1, 100),
            2 => self.between(-2, self.compacted),
            _ => *self.rng.pick(&[0, -1, i64::MIN, i64::MAX]),
        };
        // A first compaction at 0 succeeds. Then etcd answers `HashKV` at 0 from its cache, although 0 stands for the
        // current revision.
        let revision = if revision == 0 { -1 } else { revision };
        CompactionRequest { revision, physical: self.rng.one_in(2) }
    }

    fn valid_compact(&mut self) -> Operation {
        let low = self.compacted.clamp(1, self.current);
        let revision = self.between(low, self.current);
        Operation::Compact(CompactionRequest { revision, physical: self.rng.one_in(2) })
    }

    fn lease(&mut self) -> Operation {
        let id = self.lease_id();
        Operation::Lease(match self.rng.below(20) {
            0..8 => LeaseOperation::Grant(self.grant(id)),
            8..11 => LeaseOperation::Revoke(LeaseRevokeRequest { id }),
            11..14 => LeaseOperation::KeepAlive(LeaseKeepAliveRequest { id }),
            14..18 => {
                let keys = self.rng.one_in(2);
                LeaseOperation::TimeToLive(LeaseTimeToLiveRequest { id, keys })
            }
            _ => LeaseOperation::List,
        })
    }

    fn grant(&mut self, id: i64) -> LeaseGrantRequest {
        let id = if id == 0 { 1 } else { id };
        let offset_s = id.clamp(-1, LEASES + 2) * TTL_OFFSET_S;
        let ttl = match self.rng.below(20) {
            0 => *self.rng.pick(&[TTL_MAX_S + 1, i64::MAX]),
            1 => TTL_MAX_S - TTL_UNIT_S + offset_s,
            _ => self.between(1, 5) * TTL_UNIT_S + offset_s,
        };
        LeaseGrantRequest { id, ttl }
    }

    /// Draws the id of a lease that may exist, or sometimes one that cannot exist.
    fn lease_id(&mut self) -> i64 {
        if self.rng.one_in(25) {
            return *self.rng.pick(&[0, -1, i64::MAX, LEASES + 1]);
        }
        self.between(1, LEASES)
    }

    fn watch(&mut self) -> Operation {
        let stream = self.rng.index(PRESENT + 1);
        match self.rng.below(20) {
            0..9 => Operation::Watch(stream, self.watcher()),
            9..13 => Operation::CancelWatch(stream, self.between(0, WATCH_ID_MAX + 2)),
            13..16 => Operation::WatchProgress(stream),
            _ => Operation::CompareWatches,
        }
    }

    fn watcher(&mut self) -> WatchCreateRequest {
        let key = self.key();
        let range_end = self.range_end(&key);
        WatchCreateRequest {
            key,
            range_end: if self.rng.one_in(12) { Bytes::from_static(b"\0") } else { range_end },
            start_revision: self.start_revision(),
            watch_id: if self.rng.one_in(2) { self.between(0, WATCH_ID_MAX) } else { 0 },
            prev_kv: self.rng.one_in(2),
            fragment: self.rng.one_in(3),
            filters: match self.rng.below(10) {
                0 => vec![0],
                1 => vec![1],
                2 => vec![1, 0, 7],
                _ => Vec::new(),
            },
            progress_notify: false,
        }
    }

    fn start_revision(&mut self) -> i64 {
        match self.rng.below(20) {
            0..7 => 0,
            7..10 => self.current - self.between(0, 20).min(self.current - 1),
            10..14 => self.between(self.compacted.max(1), self.current),
            14 => self.between(1, self.compacted.max(1)),
            15 => *self.rng.pick(&[-1, i64::MIN, 1]),
            16 => self.compacted.max(0),
            _ => self.current + self.between(1, 40),
        }
    }
}

/// Returns the first key after all keys with a prefix, or `\0` if there is none.
fn prefix_end(prefix: &Bytes) -> Bytes {
    let mut end = prefix.to_vec();
    while let Some(last) = end.last_mut() {
        if *last < 0xff {
            *last += 1;
            return end.into();
        }
        end.pop();
    }
    Bytes::from_static(b"\0")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_seeds_give_equal_histories() {
        let history = |seed| {
            let mut generator = Generator::new(seed);
            (0..500)
                .map(|number| {
                    generator.saw_revision(number);
                    generator.draw().to_string()
                })
                .collect::<Vec<_>>()
        };
        assert_eq!(history(1), history(1));
        assert_ne!(history(1), history(2));
    }

    #[test]
    fn prefix_ends_at_the_next_prefix() {
        assert_eq!(prefix_end(&"b/".into()), "b0");
        assert_eq!(prefix_end(&Bytes::from_static(b"a\xff")), "b");
        assert_eq!(prefix_end(&Bytes::from_static(b"\xff\xff")), "\0");
    }
}
