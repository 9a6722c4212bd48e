//! A simple model of the KV API. The simulator compares each reply of a member with the model's.
//!
//! A [`Model`] keeps every version of every key in lists, and answers a request by a search through all of them. A
//! compaction deletes nothing: the model only refuses older reads. The model is slow and shares no code with the
//! server, so the same mistake is unlikely in both. `tests/tests/etcd/model.rs` compares the model with a real etcd.
//!
//! ```
//! use quorate_proto::etcdserverpb::{PutRequest, RangeRequest};
//! use quorate_simulator::model::{Model, Reply, Request};
//!
//! let mut model = Model::new();
//! let put = PutRequest { key: "a".into(), value: "1".into(), ..PutRequest::default() };
//! let reply = model.call(&Request::Put(put)).unwrap();
//! assert_eq!(reply.revision(), 2);
//! let range = RangeRequest { key: "a".into(), revision: 1, ..RangeRequest::default() };
//! let Ok(Reply::Range(reply)) = model.call(&Request::Range(range)) else { panic!() };
//! assert_eq!(reply.count, 0);
//! ```

mod check;
mod hash;
mod range;
pub(crate) mod sizes;
mod write;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, HashKvRequest,
    HashKvResponse, LeaseRevokeRequest, LeaseRevokeResponse, PutRequest, PutResponse, RangeRequest,
    RangeResponse, ResponseHeader, ResponseOp, TxnRequest, TxnResponse, response_op::Response,
};
use quorate_proto::mvccpb::KeyValue;

/// All versions of all keys, with the current and the compacted revision.
#[derive(Clone, Debug)]
pub struct Model {
    revision: i64,
    compact_revision: i64,
    /// Each compaction with the one before.
    compactions: Vec<(i64, i64)>,
    keys: BTreeMap<Bytes, Vec<Version>>,
    /// The keys that each revision changed, in the order of the changes.
    changed: BTreeMap<i64, Vec<Bytes>>,
    leases: BTreeSet<i64>,
}

/// One change of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Version {
    /// The revision of the request that made the change.
    pub main: i64,
    /// The position of the change in the request.
    pub sub: i64,
    /// The key after the change, or `None` for a tombstone.
    pub kv: Option<KeyValue>,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Request {
    Range(RangeRequest),
    Put(PutRequest),
    DeleteRange(DeleteRangeRequest),
    Txn(TxnRequest),
    Compact(CompactionRequest),
    HashKv(HashKvRequest),
    LeaseRevoke(LeaseRevokeRequest),
}

/// The reply to a [`Request`]. Its headers hold only the revision.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    Range(RangeResponse),
    Put(PutResponse),
    DeleteRange(DeleteRangeResponse),
    Txn(TxnResponse),
    Compact(CompactionResponse),
    HashKv(HashKvResponse),
    LeaseRevoke(LeaseRevokeResponse),
}

/// The reason for which a request is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    EmptyKey,
    KeyNotFound,
    ValueProvided,
    LeaseProvided,
    TooManyOps,
    DuplicateKey,
    InvalidSort,
    LeaseNotFound,
    Compacted,
    FutureRevision,
}

impl Refusal {
    /// Returns the text that etcd sends.
    pub fn text(self) -> &'static str {
        match self {
            Self::EmptyKey => "etcdserver: key is not provided",
            Self::KeyNotFound => "etcdserver: key not found",
            Self::ValueProvided => "etcdserver: value is provided",
            Self::LeaseProvided => "etcdserver: lease is provided",
            Self::TooManyOps => "etcdserver: too many operations in txn request",
            Self::DuplicateKey => "etcdserver: duplicate key given in txn request",
            Self::InvalidSort => "etcdserver: invalid sort option",
            Self::LeaseNotFound => "etcdserver: requested lease not found",
            Self::Compacted => "etcdserver: mvcc: required revision has been compacted",
            Self::FutureRevision => "etcdserver: mvcc: required revision is a future revision",
        }
    }

    /// Returns the number of the gRPC code that etcd sends.
    pub fn code(self) -> i32 {
        match self {
            Self::LeaseNotFound => 5,
            Self::Compacted | Self::FutureRevision => 11,
            _ => 3,
        }
    }
}

impl Default for Model {
    fn default() -> Self {
        Self::new()
    }
}

impl Model {
    /// Returns an empty store at revision 1 without a compaction.
    pub fn new() -> Self {
        Self {
            revision: 1,
            compact_revision: -1,
            compactions: Vec::new(),
            keys: BTreeMap::new(),
            changed: BTreeMap::new(),
            leases: BTreeSet::new(),
        }
    }

    /// Validates and executes a request, and returns the reply. A refused request changes nothing.
    pub fn call(&mut self, request: &Request) -> Result<Reply, Refusal> {
        check::request(request)?;
        match request {
            Request::Range(range) => self.range(range, self.revision).map(Reply::Range),
            Request::Put(put) => self.put(put).map(Reply::Put),
            Request::DeleteRange(delete) => Ok(Reply::DeleteRange(self.delete_range(delete))),
            Request::Txn(txn) => self.txn(txn).map(Reply::Txn),
            Request::Compact(compaction) => {
                self.compact(compaction.revision)?;
                Ok(Reply::Compact(CompactionResponse { header: header(self.revision) }))
            }
            Request::HashKv(hash) => self.hash_kv(hash.revision).map(Reply::HashKv),
            Request::LeaseRevoke(revoke) => self.revoke(revoke.id).map(Reply::LeaseRevoke),
        }
    }

    /// Returns the revision of the last change, or 1 if there was none.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Returns the revision of the last compaction, or -1 if there was none.
    pub fn compact_revision(&self) -> i64 {
        self.compact_revision
    }

    /// Refuses reads below `revision` from now on.
    pub fn compact(&mut self, revision: i64) -> Result<(), Refusal> {
        if revision <= self.compact_revision {
            return Err(Refusal::Compacted);
        }
        if revision > self.revision {
            return Err(Refusal::FutureRevision);
        }
        self.compactions.push((self.compact_revision, revision));
        self.compact_revision = revision;
        Ok(())
    }

    /// Lets puts name the lease `id`. The model never expires a lease: the caller revokes it.
    pub fn grant_lease(&mut self, id: i64) {
        self.leases.insert(id);
    }

    /// Returns the store as it was after `revision`, with the current compaction and leases.
    #[must_use]
    pub fn as_of(&self, revision: i64) -> Self {
        let mut past = self.clone();
        past.revision = revision.min(self.revision);
        for versions in past.keys.values_mut() {
            versions.retain(|version| version.main <= revision);
        }
        past.changed.retain(|main, _| *main <= revision);
        past
    }

    /// Returns the reply to a request without executing the request.
    pub fn answer(&mut self, request: &Request) -> Result<Reply, Refusal> {
        let (revision, compact_revision) = (self.revision, self.compact_revision);
        let answer = self.call(request);
        self.compact_revision = compact_revision;
        self.compactions.retain(|(_, at)| *at <= compact_revision);
        if self.revision != revision {
            self.retract();
        }
        answer
    }

    /// Returns the reply to a range from the time when the store was at revision `current`. Compactions since then
    /// count.
    pub fn range_when(&self, range: &RangeRequest, current: i64) -> Result<RangeResponse, Refusal> {
        check::request(&Request::Range(range.clone()))?;
        self.range(range, current)
    }

    /// Removes the newest revision, as if its request had never arrived.
    pub fn retract(&mut self) {
        for key in self.changed.remove(&self.revision).unwrap_or_default() {
            if let Some(versions) = self.keys.get_mut(&key) {
                versions.retain(|version| version.main != self.revision);
            }
        }
        self.revision -= 1;
    }

    /// Builds a store at `revision` from changes in ascending order of (main, sub).
    pub fn restore(
        revision: i64,
        compact_revision: i64,
        changes: impl IntoIterator<Item = (Bytes, Version)>,
    ) -> Self {
        let mut model = Self { revision, compact_revision, ..Self::new() };
        for (key, version) in changes {
            model.add(key, version);
        }
        model
    }

    /// Returns the changes of one revision in order, each with its key.
    pub fn changes_at(&self, revision: i64) -> Vec<(Bytes, Version)> {
        let keys = self.changed.get(&revision).map_or(&[][..], Vec::as_slice);
        let change = |(sub, key): (i64, &Bytes)| {
            let mut versions = self.keys.get(key)?.iter().rev();
            let is = |version: &&Version| (version.main, version.sub) == (revision, sub);
            Some((key.clone(), versions.find(is)?.clone()))
        };
        (0..).zip(keys).filter_map(change).collect()
    }

    fn add(&mut self, key: Bytes, version: Version) {
        self.changed.entry(version.main).or_default().push(key.clone());
        self.keys.entry(key).or_default().push(version);
    }

    /// Returns all versions, ordered by key and age.
    pub fn rows(&self) -> impl Iterator<Item = (&Bytes, &Version)> {
        self.keys.iter().flat_map(|(key, list)| list.iter().map(move |version| (key, version)))
    }

    /// Returns a key as it was at `revision`, if it existed.
    pub fn at(&self, key: &[u8], revision: i64) -> Option<&KeyValue> {
        self.keys.get(key).and_then(|versions| visible(versions, revision))
    }
}

impl Reply {
    /// Returns the revision in the header.
    pub fn revision(&self) -> i64 {
        let header = match self {
            Self::Range(reply) => reply.header,
            Self::Put(reply) => reply.header,
            Self::DeleteRange(reply) => reply.header,
            Self::Txn(reply) => reply.header,
            Self::Compact(reply) => reply.header,
            Self::HashKv(reply) => reply.header,
            Self::LeaseRevoke(reply) => reply.header,
        };
        header.map_or(0, |header| header.revision)
    }

    /// Returns whether the request changed a key and so made the revision in its reply.
    pub fn has_changed(&self) -> bool {
        match self {
            Self::Put(_) => true,
            Self::DeleteRange(reply) => reply.deleted > 0,
            Self::Txn(reply) => txn_has_changed(reply),
            // The reply to `LeaseRevoke` does not say whether the lease had keys.
            Self::Range(_) | Self::Compact(_) | Self::HashKv(_) | Self::LeaseRevoke(_) => false,
        }
    }

    /// Removes everything but the revision from the headers, so that the reply can equal the model's.
    #[must_use]
    pub fn normalized(mut self) -> Self {
        match &mut self {
            Self::Range(reply) => strip(&mut reply.header),
            Self::Put(reply) => strip(&mut reply.header),
            Self::DeleteRange(reply) => strip(&mut reply.header),
            Self::Txn(reply) => strip(&mut reply.header),
            Self::Compact(reply) => strip(&mut reply.header),
            Self::HashKv(reply) => strip(&mut reply.header),
            Self::LeaseRevoke(reply) => strip(&mut reply.header),
        }
        self
    }
}

fn txn_has_changed(reply: &TxnResponse) -> bool {
    reply.responses.iter().any(|ResponseOp { response }| match response {
        Some(Response::ResponsePut(_)) => true,
        Some(Response::ResponseDeleteRange(delete)) => delete.deleted > 0,
        Some(Response::ResponseTxn(txn)) => txn_has_changed(txn),
        Some(Response::ResponseRange(_)) | None => false,
    })
}

fn strip(full: &mut Option<ResponseHeader>) {
    *full = full.and_then(|full| header(full.revision));
}

fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision, ..ResponseHeader::default() })
}

/// Returns the newest version up to `revision`, or `None` if it is a tombstone.
fn visible(versions: &[Version], revision: i64) -> Option<&KeyValue> {
    versions.iter().rev().find(|version| version.main <= revision)?.kv.as_ref()
}

/// Returns whether a key is in the range of a request.
pub fn in_range(key: &[u8], start: &[u8], end: &[u8]) -> bool {
    match end {
        b"" => key == start,
        b"\0" => key >= start,
        _ => key >= start && key < end,
    }
}
