//! The history of a run: what clients and members reported, ordered by revision.
//!
//! One model serves all members. The first member that applies a revision writes it into the model. At this moment
//! its rows must be the whole effect of one request that is open, that is, without an answer. The rows of all other
//! members are compared with the model, and so is each answer.
//!
//! ```text
//! sent 1: put a    sent 2: put b    member 1 applied (2,0) b    revision 2 fits request 2
//! replied to 2 at revision 2        is that the answer of the model?
//! member 2 applied (2,0) b          are these the rows of the model?
//! member 1 crashed                  request 1 stays open, because it may still be executed
//! ```
//!
//! The model is never compacted. The invariants decide what may be missing after a compaction.

mod explanations;
pub mod leases;
pub mod watches;

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_proto::etcdserverpb::request_op::Request as Op;
use quorate_proto::etcdserverpb::{HashKvResponse, LeaseRevokeRequest, RequestOp, TxnRequest};
use quorate_proto::mvccpb::KeyValue;

use self::explanations::Explanations;
use self::leases::LEASE_IDS;
use self::watches::{Notice, WatchHistory, WatcherId};
use crate::model::{Model, Refusal, Reply, Request, Version, in_range};

/// Identifies a request of a run.
pub type RequestId = u64;

/// One report, in the order in which things happened. A client that does not know the outcome reports nothing.
#[derive(Clone, Copy, Debug)]
pub enum Event<'a> {
    /// A client sent a request under a new ID, to a member that had applied these revisions.
    Sent { id: RequestId, request: &'a Request, member: Revisions },
    /// A client got the reply, with a normalized header.
    Replied { id: RequestId, reply: &'a Reply },
    /// The request is invalid; nothing happened.
    Refused { id: RequestId, refusal: Refusal },
    /// The member did not execute the request for another reason, such as a full disk or a missing
    /// leader.
    NotExecuted { id: RequestId },
    /// A watch client got a notice.
    Watch { watcher: WatcherId, notice: &'a Notice },
    /// The rows that a member has just applied, ascending.
    Applied { rows: &'a [StoredRow] },
    /// Everything that a member holds. The member has applied as much as any other.
    Inspected { state: &'a StoredState },
}

/// The revisions that a member has applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Revisions {
    pub current: i64,
    /// The last compaction, -1 without one.
    pub compacted: i64,
}

/// The content of a member.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StoredState {
    pub current_revision: i64,
    pub compact_revision: i64,
    /// All rows, ascending.
    pub rows: Vec<StoredRow>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct StoredRow {
    pub key: Bytes,
    pub version: Version,
}

/// A request and its outcome.
#[derive(Clone, Debug)]
pub struct RequestRecord {
    pub request: Request,
    /// The oldest state that the answer may show: everything that any member had applied when the request was sent.
    /// A request that may read old data can show less, but not less than its own member had applied.
    pub oldest: Revisions,
    pub outcome: Outcome,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    /// The client has no answer, and may never get one.
    Open,
    Replied(Reply),
    Refused(Refusal),
    NotExecuted,
}

/// An answered request.
#[derive(Clone, Debug)]
pub struct Compared {
    pub id: RequestId,
    /// The answer of the model. For a refusal: the refusal, if it was right at any moment while the
    /// request was open, else what the model answers instead.
    pub expected: Result<Reply, Refusal>,
}

/// Rows of members, or an answer about them, that cannot be true.
#[derive(Clone, Debug, PartialEq)]
pub enum Mismatch {
    /// A member applied `found` after the revision `last`.
    Gap { last: i64, found: i64 },
    /// A member applied other rows than the member before it.
    Differs { rows: Vec<StoredRow>, expected: Vec<(Bytes, Version)> },
    /// No open request has this whole effect, or each that has it made another revision.
    Unexplained { revision: i64 },
    /// A client was told that its request made this revision, but the request has another effect.
    NotMadeBy { id: RequestId, revision: i64 },
}

/// The record of a run.
#[derive(Debug, Default)]
pub struct History {
    /// Everything that any member has applied.
    model: Model,
    requests: BTreeMap<RequestId, RequestRecord>,
    explanations: Explanations,
    /// Acknowledged writes by revision.
    writes: BTreeMap<i64, RequestId>,
    /// The newest acknowledged compaction, -1 before the first.
    compacted_revision: i64,
    watches: WatchHistory,
    compared: Option<Compared>,
    mismatch: Option<Mismatch>,
}

impl History {
    pub fn new() -> Self {
        let mut model = Model::new();
        LEASE_IDS.for_each(|id| model.grant_lease(id));
        Self { model, compacted_revision: -1, ..Self::default() }
    }

    /// Returns the model, which has every revision that any member has applied.
    pub fn model(&self) -> &Model {
        &self.model
    }

    pub fn request(&self, id: RequestId) -> Option<&RequestRecord> {
        self.requests.get(&id)
    }

    pub fn requests(&self) -> impl Iterator<Item = (RequestId, &RequestRecord)> {
        self.requests.iter().map(|(id, record)| (*id, record))
    }

    /// Returns the acknowledged write of a revision. If two replies named one revision, the first counts.
    pub fn write_at(&self, revision: i64) -> Option<RequestId> {
        self.writes.get(&revision).copied()
    }

    /// Returns the newest acknowledged compaction, -1 before the first.
    pub fn compacted_revision(&self) -> i64 {
        self.compacted_revision
    }

    /// Returns the request that the last event answered.
    pub fn compared(&self) -> Option<&Compared> {
        self.compared.as_ref()
    }

    /// Returns what cannot be true about the last event.
    pub fn mismatch(&self) -> Option<&Mismatch> {
        self.mismatch.as_ref()
    }

    pub fn watches(&self) -> &WatchHistory {
        &self.watches
    }

    pub fn record(&mut self, event: &Event<'_>) {
        (self.compared, self.mismatch) = (None, None);
        self.watches.clear_received();
        match event {
            Event::Sent { id, request, member } => self.sent(*id, request, *member),
            Event::Replied { id, reply } => self.replied(*id, reply),
            Event::Refused { id, refusal } => {
                self.answered(*id, Outcome::Refused(*refusal));
                let expected = self.expected_refusal(*id, *refusal);
                self.compared = Some(Compared { id: *id, expected });
            }
            Event::NotExecuted { id } => self.answered(*id, Outcome::NotExecuted),
            Event::Inspected { .. } => {}
            Event::Applied { rows } => {
                let mut revisions =
                    rows.chunk_by(|row, next| row.version.main == next.version.main);
                self.mismatch = revisions.find_map(|rows| self.applied(rows));
            }
            Event::Watch { watcher, notice } => self.watches.record(*watcher, notice),
        }
    }

    fn sent(&mut self, id: RequestId, request: &Request, member: Revisions) {
        let newest =
            Revisions { current: self.model.revision(), compacted: self.compacted_revision };
        let oldest = if may_read_old_data(request) { member } else { newest };
        let record = RequestRecord { request: request.clone(), oldest, outcome: Outcome::Open };
        let before = self.requests.insert(id, record);
        assert!(before.is_none(), "the scenario used the request ID {id} twice");
    }

    fn replied(&mut self, id: RequestId, reply: &Reply) {
        let revision = reply.revision();
        let made = reply.has_changed().then(|| self.explanations.settle(id, revision));
        self.answered(id, Outcome::Replied(reply.clone()));
        let request = self.requests[&id].request.clone();
        if let (Request::Compact(compaction), Reply::Compact(_)) = (&request, reply) {
            self.compacted_revision = self.compacted_revision.max(compaction.revision);
        }
        if revision > self.model.revision() {
            // No member has applied that revision, so there is nothing to compare.
            return;
        }
        let expected = match made {
            Some(Some(expected)) => Ok(expected),
            Some(None) => {
                self.mismatch = Some(Mismatch::NotMadeBy { id, revision });
                return;
            }
            None => self.expected_reply(&request, reply),
        };
        if reply.has_changed() {
            self.writes.entry(revision).or_insert(id);
        }
        self.compared = Some(Compared { id, expected });
    }

    /// Records the answer to a request, which from now on explains no further revision.
    fn answered(&mut self, id: RequestId, outcome: Outcome) {
        let record = self.requests.get_mut(&id).expect("a request is sent before its answer");
        record.outcome = outcome;
        let unexplained = self.explanations.exclude(id);
        self.mismatch = unexplained.map(|revision| Mismatch::Unexplained { revision });
    }

    /// Compares the rows of one revision with the model, or writes them into the model if they are new.
    fn applied(&mut self, rows: &[StoredRow]) -> Option<Mismatch> {
        let (last, revision) = (self.model.revision(), rows.first()?.version.main);
        if revision <= last {
            let expected = self.model.changes_at(revision);
            let is_same = are_changes(rows, &expected);
            return (!is_same).then(|| Mismatch::Differs { rows: rows.to_vec(), expected });
        }
        if revision != last + 1 {
            return Some(Mismatch::Gap { last, found: revision });
        }
        let mut fitting = BTreeMap::new();
        for (id, record) in &self.requests {
            if record.outcome == Outcome::Open && may_write(&record.request, rows) {
                let reply = answer_if_it_writes(&mut self.model, &record.request, rows);
                fitting.extend(reply.map(|reply| (*id, reply)));
            }
        }
        let end_of_lease = self.end_of_lease(rows);
        let answered = end_of_lease
            .as_ref()
            .and_then(|request| answer_if_it_writes(&mut self.model, request, rows));
        // No client uses so high an ID.
        fitting.extend(answered.map(|reply| (u64::MAX - revision.unsigned_abs(), reply)));
        let made_by = fitting.keys().next().and_then(|id| self.requests.get(id));
        let request = made_by.map(|record| record.request.clone()).or(end_of_lease);
        if let Some(request) = request.filter(|_| self.explanations.add(revision, fitting)) {
            let written = self.model.call(&request);
            written.expect("the model has executed the request a moment ago");
            return None;
        }
        Some(Mismatch::Unexplained { revision })
    }

    /// Returns the end of the lease that the first of these keys has, if it has one. No client need have asked for it,
    /// because leases expire. The invariants of leases judge the time.
    fn end_of_lease(&self, rows: &[StoredRow]) -> Option<Request> {
        let kv = self.model.at(&rows.first()?.key, i64::MAX).filter(|kv| kv.lease != 0)?;
        Some(Request::LeaseRevoke(LeaseRevokeRequest { id: kv.lease }))
    }

    /// Returns the answer of the model to a request that was answered at a revision and wrote nothing.
    fn expected_reply(&mut self, request: &Request, reply: &Reply) -> Result<Reply, Refusal> {
        let revision = reply.revision();
        match (request, reply) {
            // The reply does not say whether the lease had keys.
            (Request::LeaseRevoke(_), _) => Ok(reply.clone()),
            (Request::Range(range), _) => self.model.range_when(range, revision).map(Reply::Range),
            (Request::HashKv(_), Reply::HashKv(reply)) => {
                let (compacted, hashed) = (reply.compact_revision, reply.hash_revision);
                let expected = self.model.hash_between(compacted, hashed);
                Ok(Reply::HashKv(HashKvResponse { header: reply.header, ..expected }))
            }
            (request, _) => self.answer_at(request, revision),
        }
    }

    fn answer_at(&mut self, request: &Request, revision: i64) -> Result<Reply, Refusal> {
        if revision == self.model.revision() {
            return self.model.answer(request);
        }
        self.model.as_of(revision).call(request)
    }

    /// Looks for a moment between the request and its refusal at which the refusal was right.
    fn expected_refusal(&mut self, id: RequestId, refusal: Refusal) -> Result<Reply, Refusal> {
        let RequestRecord { request, oldest, .. } = self.requests[&id].clone();
        if refusal == Refusal::Compacted && is_compacted(&request, self.newest_compaction()) {
            return Err(refusal);
        }
        // The model treats all leases as granted. The invariants of leases judge this refusal.
        let named = leases_named(&request);
        if refusal == Refusal::LeaseNotFound && named.iter().any(|id| LEASE_IDS.contains(id)) {
            return Err(refusal);
        }
        let mut last = Err(refusal);
        for moment in oldest.current..=self.model.revision() {
            last = self.answer_at(&request, moment);
            // Clients see only the text, and two refusals can share one.
            if last.as_ref().is_err_and(|other| other.text() == refusal.text()) {
                return Err(refusal);
            }
        }
        last
    }

    /// Returns whether a member may have compacted at exactly this revision.
    pub(crate) fn may_be_compacted_at(&self, revision: i64) -> bool {
        self.requests.values().any(|record| record.may_compact_at(revision))
    }

    /// Returns the newest compaction that a member may have executed, -1 without one.
    fn newest_compaction(&self) -> i64 {
        let executed = self.requests.values().filter_map(|record| match &record.request {
            Request::Compact(compaction) if record.may_be_executed() => Some(compaction.revision),
            _ => None,
        });
        executed.max().unwrap_or(-1).max(-1)
    }
}

impl RequestRecord {
    fn may_compact_at(&self, revision: i64) -> bool {
        let is_there = matches!(&self.request, Request::Compact(it) if it.revision == revision);
        is_there && self.may_be_executed()
    }

    pub fn may_be_executed(&self) -> bool {
        matches!(self.outcome, Outcome::Open | Outcome::Replied(_))
    }
}

/// Returns the reply of the model to a request whose whole effect is `rows`. The model stays as it is.
fn answer_if_it_writes(model: &mut Model, request: &Request, rows: &[StoredRow]) -> Option<Reply> {
    let before = model.revision();
    let reply = model.call(request).ok()?;
    if model.revision() == before {
        return None;
    }
    let is_effect = are_changes(rows, &model.changes_at(before + 1));
    model.retract();
    is_effect.then_some(reply)
}

/// Returns whether a request can have these rows as its effect. This is a quick look before the model tries.
fn may_write(request: &Request, rows: &[StoredRow]) -> bool {
    match request {
        Request::Put(put) => rows.len() == 1 && rows[0].key == put.key,
        Request::DeleteRange(delete) => {
            rows.iter().all(|row| in_range(&row.key, &delete.key, &delete.range_end))
        }
        Request::Txn(_) => true,
        _ => false,
    }
}

/// Returns whether a request needs no agreement, so that a lagging member may answer it.
fn may_read_old_data(request: &Request) -> bool {
    let is_old_read =
        |op: &RequestOp| matches!(&op.request, Some(Op::RequestRange(range)) if range.serializable);
    match request {
        Request::Range(range) => range.serializable,
        Request::HashKv(_) => true,
        Request::Txn(txn) => txn.success.iter().chain(&txn.failure).all(is_old_read),
        _ => false,
    }
}

impl StoredState {
    /// Returns the rows of one revision.
    pub fn at(&self, revision: i64) -> &[StoredRow] {
        let from = self.rows.partition_point(|row| row.version.main < revision);
        let to = self.rows.partition_point(|row| row.version.main <= revision);
        &self.rows[from..to]
    }
}

impl StoredRow {
    /// Returns a row; `kv` is `None` for a tombstone.
    pub fn new(key: Bytes, (main, sub): (i64, i64), kv: Option<KeyValue>) -> Self {
        Self { key, version: Version { main, sub, kv } }
    }
}

/// Returns whether `rows` are exactly these changes.
pub fn are_changes(rows: &[StoredRow], changes: &[(Bytes, Version)]) -> bool {
    let is_same = |(row, (key, version)): (&StoredRow, &(Bytes, Version))| {
        row.key == *key && row.version == *version
    };
    rows.len() == changes.len() && rows.iter().zip(changes).all(is_same)
}

/// Returns whether the oldest revision that a request names is gone after a compaction at `compacted`.
fn is_compacted(request: &Request, compacted: i64) -> bool {
    match (request, revisions_named(request).into_iter().min()) {
        // A compaction at the compact revision is refused as well: it has nothing to do.
        (Request::Compact(_), Some(oldest)) => oldest <= compacted,
        (_, Some(oldest)) => oldest < compacted,
        (_, None) => false,
    }
}

/// Returns every revision that a request reads or compacts at, except the current one.
pub fn revisions_named(request: &Request) -> Vec<i64> {
    let mut named = Vec::new();
    match request {
        Request::Range(range) if range.revision > 0 => named.push(range.revision),
        Request::HashKv(hash) if hash.revision > 0 => named.push(hash.revision),
        Request::Compact(compaction) => named.push(compaction.revision),
        Request::Txn(txn) => for_each_op(txn, &mut |op| {
            if let Op::RequestRange(range) = op
                && range.revision != 0
            {
                named.push(range.revision);
            }
        }),
        _ => {}
    }
    named
}

/// Returns every lease that a request needs, in all branches of a transaction.
pub fn leases_named(request: &Request) -> Vec<i64> {
    let mut named = Vec::new();
    match request {
        Request::Put(put) if put.lease != 0 => named.push(put.lease),
        Request::Txn(txn) => for_each_op(txn, &mut |op| {
            if let Op::RequestPut(put) = op
                && put.lease != 0
            {
                named.push(put.lease);
            }
        }),
        Request::LeaseRevoke(revoke) => named.push(revoke.id),
        _ => {}
    }
    named
}

/// Visits every operation of a transaction and of those nested in it, in all branches.
fn for_each_op(txn: &TxnRequest, visit: &mut dyn FnMut(&Op)) {
    for RequestOp { request } in txn.success.iter().chain(&txn.failure) {
        match request {
            Some(Op::RequestTxn(nested)) => for_each_op(nested, visit),
            Some(op) => visit(op),
            None => {}
        }
    }
}
