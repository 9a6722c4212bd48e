//! The invariants of requests and of the keys that a member holds.

use std::collections::BTreeSet;

use quorate_proto::etcdserverpb::request_op::Request as Op;
use quorate_proto::etcdserverpb::response_op::Response as Answer;
use quorate_proto::etcdserverpb::{HashKvResponse, TxnRequest, TxnResponse};

use crate::history::{
    Compared, Event, History, Mismatch, Outcome, RequestId, RequestRecord, StoredState,
    are_changes, revisions_named,
};
use crate::model::{Reply, Request, Version};

/// A failure shows the requests that were sent within so many revisions.
const REVISIONS_SHOWN: i64 = 4;

/// Each write gets a revision of its own, greater than all revisions that existed when the request was sent.
/// Members apply revisions without gaps. Above the compact revision, a member holds every revision, each with its
/// changes numbered from 0.
pub(super) fn revisions_without_gaps(event: &Event<'_>, history: &History) -> Result<(), String> {
    match event {
        Event::Replied { id, reply } if reply.has_changed() => {
            let revision = reply.revision();
            if let Some(other) = history.write_at(revision).filter(|other| other != id) {
                return Err(format!("requests {other} and {id} both got revision {revision}"));
            }
            let known = history.request(*id).map_or(0, |record| record.oldest.current);
            if revision <= known {
                return Err(format!(
                    "request {id} was sent when revision {known} existed, and got {revision}"
                ));
            }
            Ok(())
        }
        Event::Applied { .. } => match history.mismatch() {
            Some(Mismatch::Gap { last, found }) => {
                Err(format!("a member applied revision {found} after {last}"))
            }
            _ => Ok(()),
        },
        Event::Inspected { state } => rows_without_gaps(state),
        _ => Ok(()),
    }
}

fn rows_without_gaps(state: &StoredState) -> Result<(), String> {
    // An empty store is at revision 1, which has no rows.
    let mut last = (state.compact_revision.max(1), -1);
    for row in state.rows.iter().filter(|row| row.version.main > state.compact_revision) {
        let revision = (row.version.main, row.version.sub);
        if revision != (last.0, last.1 + 1) && revision != (last.0 + 1, 0) {
            return Err(format!("the row after {last:?} is {revision:?}"));
        }
        last = revision;
    }
    if last.0 != state.current_revision {
        let current = state.current_revision;
        return Err(format!("the last row has revision {}, the member is at {current}", last.0));
    }
    Ok(())
}

/// A member holds every revision that any member has applied, also after a restart. So no acknowledged write is lost.
/// And no acknowledged compaction is undone.
pub(super) fn applied_is_recovered(event: &Event<'_>, history: &History) -> Result<(), String> {
    let Event::Inspected { state } = event else { return Ok(()) };
    let (compacted, acknowledged) = (state.compact_revision, history.compacted_revision());
    if compacted < acknowledged {
        return Err(format!(
            "the compaction at {acknowledged} was acknowledged, the compact revision is {compacted}"
        ));
    }
    let (current, newest) = (state.current_revision, history.model().revision());
    if current != newest {
        let lost = (current + 1..=newest).find_map(|revision| history.write_at(revision));
        return Err(format!(
            "revision {newest} was applied, the member is at {current}; lost acknowledged request: {lost:?}"
        ));
    }
    for revision in compacted.max(1) + 1..=newest {
        let (changes, rows) = (history.model().changes_at(revision), state.at(revision));
        if !are_changes(rows, &changes) {
            return Err(format!("revision {revision} is {changes:?}, the member holds {rows:?}"));
        }
    }
    Ok(())
}

/// All members apply the same changes at the same revision.
pub(super) fn members_apply_the_same(_: &Event<'_>, history: &History) -> Result<(), String> {
    match history.mismatch() {
        Some(Mismatch::Differs { rows, expected }) => {
            Err(format!("a member applied {rows:?}\n  and another one {expected:?}"))
        }
        _ => Ok(()),
    }
}

/// Each revision is the whole effect of exactly one request, or of the end of a lease. So no request happens in part
/// or twice, and nothing happens without a request.
pub(super) fn requests_are_atomic(event: &Event<'_>, history: &History) -> Result<(), String> {
    match history.mismatch() {
        Some(Mismatch::NotMadeBy { id, revision }) => {
            let changes = history.model().changes_at(*revision);
            let request = history.request(*id).map(|record| &record.request);
            Err(format!("request {id} {request:?}\n  got revision {revision}: {changes:?}"))
        }
        Some(Mismatch::Unexplained { revision }) => {
            let applied = match event {
                Event::Applied { rows } => format!("{rows:?}"),
                _ => format!("{:?}", history.model().changes_at(*revision)),
            };
            let recent = history
                .requests()
                .filter(|(_, record)| record.oldest.current + REVISIONS_SHOWN >= *revision)
                .map(|(id, record)| (id, &record.request, &record.outcome))
                .collect::<Vec<_>>();
            Err(format!("no request explains revision {revision}: {applied}\n  of {recent:#?}"))
        }
        _ => Ok(()),
    }
}

/// Every reply and every refusal is what the naive model answers at the revision in the header. This
/// includes reads in steps, reads of the past, and hashes.
pub(super) fn replies_equal_model(_: &Event<'_>, history: &History) -> Result<(), String> {
    let Some(Compared { id, expected }) = history.compared() else { return Ok(()) };
    let Some(record) = history.request(*id) else { return Ok(()) };
    let is_equal = match &record.outcome {
        Outcome::Replied(reply) => expected.as_ref() == Ok(reply),
        Outcome::Refused(refusal) => expected.as_ref() == Err(refusal),
        Outcome::Open | Outcome::NotExecuted => true,
    };
    if is_equal {
        return Ok(());
    }
    let (request, outcome) = (&record.request, &record.outcome);
    Err(format!("request {id} {request:?}\n  got {outcome:?}\n  not {expected:?}"))
}

/// The revision of a reply is at least the newest one that any member had applied when the request was sent, and
/// some member has applied it by now. A request that may read old data needs only the revisions of its own member.
///
/// Together with [`replies_equal_model`] this is linearizability.
pub(super) fn reads_are_linearizable(event: &Event<'_>, history: &History) -> Result<(), String> {
    let Event::Replied { id, reply } = event else { return Ok(()) };
    let Some(record) = history.request(*id) else { return Ok(()) };
    let (revision, oldest) = (reply.revision(), record.oldest.current);
    if revision < oldest {
        return Err(format!(
            "request {id} was sent when revision {oldest} existed, and answered at {revision}"
        ));
    }
    let newest = history.model().revision();
    if revision > newest {
        return Err(format!("request {id} was answered at {revision}, members are at {newest}"));
    }
    Ok(())
}

/// A compaction happens only on request, and deletes only versions that no read at or above the compact
/// revision can see. Requests below an acknowledged compaction are refused.
pub(super) fn compaction_keeps_readable(
    event: &Event<'_>,
    history: &History,
) -> Result<(), String> {
    match event {
        Event::Inspected { state } => {
            compaction_was_requested(state, history)?;
            readable_rows_exist(state, history)
        }
        Event::Replied { id, reply } => reply_is_not_compacted(*id, reply, history),
        _ => Ok(()),
    }
}

fn compaction_was_requested(state: &StoredState, history: &History) -> Result<(), String> {
    let compacted = state.compact_revision;
    let is_request = |request: &Request| matches!(request, Request::Compact(compaction) if compaction.revision == compacted);
    let mut executed = history.requests().filter(|(_, record)| record.may_be_executed());
    if compacted == -1 || executed.any(|(_, record)| is_request(&record.request)) {
        return Ok(());
    }
    Err(format!("the compact revision is {compacted}, which no client asked for"))
}

/// Each row up to the compact revision was written, and those that are visible there still exist.
fn readable_rows_exist(state: &StoredState, history: &History) -> Result<(), String> {
    let compacted = state.compact_revision;
    let name = |key: &[u8], version: &Version| (key.to_vec(), version.main, version.sub);
    let held: BTreeSet<_> = state
        .rows
        .iter()
        .filter(|row| row.version.main <= compacted)
        .map(|row| name(&row.key, &row.version))
        .collect();
    let model = history.model();
    let mut written = BTreeSet::new();
    for (key, version) in model.rows().filter(|(_, version)| version.main <= compacted) {
        written.insert(name(key, version));
        let is_visible = version.kv.is_some() && model.at(key, compacted) == version.kv.as_ref();
        if is_visible && !held.contains(&name(key, version)) {
            return Err(format!("the compaction at {compacted} deleted {key:?}, {version:?}"));
        }
    }
    match held.difference(&written).next() {
        Some(unknown) => Err(format!("the member holds {unknown:?}, which no request wrote")),
        None => Ok(()),
    }
}

/// A request that names a revision below a compaction is refused, if the compaction was acknowledged
/// before the request was sent. For a request that may read old data, its member must have applied the compaction.
fn reply_is_not_compacted(id: RequestId, reply: &Reply, history: &History) -> Result<(), String> {
    let Some(record) = history.request(id) else { return Ok(()) };
    let (request, compacted) = (&record.request, record.oldest.compacted);
    let named = match (request, reply) {
        (Request::Txn(txn), Reply::Txn(reply)) => {
            let mut read = Vec::new();
            revisions_read(txn, reply, &mut read);
            read
        }
        // The hash from before a compaction can be read afterwards, too.
        (Request::HashKv(_), Reply::HashKv(reply)) if is_kept(reply, history) => Vec::new(),
        _ => revisions_named(request),
    };
    let is_compacted = |revision: &i64| match request {
        Request::Compact(_) => *revision <= compacted,
        _ => *revision < compacted,
    };
    match named.into_iter().find(is_compacted) {
        Some(revision) => Err(format!(
            "request {id} read revision {revision} after the compaction at {compacted}: {request:?}"
        )),
        None => Ok(()),
    }
}

/// Returns whether a hash is at the revision of a compaction, and from before.
fn is_kept(reply: &HashKvResponse, history: &History) -> bool {
    let at = reply.hash_revision;
    let is_compaction = |record: &RequestRecord| match &record.request {
        // An automatic compaction has no answer. If a member applies several at once, it reports only the last one.
        Request::Compact(last) if matches!(record.outcome, Outcome::Open) => at <= last.revision,
        Request::Compact(compaction) => at == compaction.revision,
        _ => false,
    };
    reply.compact_revision < at && history.requests().any(|(_, record)| is_compaction(record))
}

/// Collects the past revisions that a transaction has read, in the branches that it took.
fn revisions_read(txn: &TxnRequest, reply: &TxnResponse, read: &mut Vec<i64>) {
    let taken = if reply.succeeded { &txn.success } else { &txn.failure };
    for (op, answer) in taken.iter().zip(&reply.responses) {
        match (&op.request, &answer.response) {
            (Some(Op::RequestRange(range)), _) if range.revision != 0 => read.push(range.revision),
            (Some(Op::RequestTxn(nested)), Some(Answer::ResponseTxn(reply))) => {
                revisions_read(nested, reply, read);
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::etcdserverpb::{
        CompactionRequest, DeleteRangeRequest, HashKvRequest, LeaseRevokeRequest, PutRequest,
        RangeRequest, RequestOp,
    };

    use super::super::Checker;
    use super::super::tests::{apply, broken, checker_after, execute, put, send, state_after, txn};
    use super::*;
    use crate::history::Revisions;
    use crate::model::{Model, Refusal};

    fn compact(revision: i64) -> Request {
        Request::Compact(CompactionRequest { revision, physical: false })
    }

    fn range(key: &str, revision: i64) -> RangeRequest {
        RangeRequest { key: key.to_owned().into(), revision, ..RangeRequest::default() }
    }

    #[test]
    fn finds_lost_write() {
        let (a, b) = (put("a", "1"), put("b", "1"));
        for state in [state_after(&[&a]), state_after(&[&a, &put("b", "2")])] {
            let found = broken(&mut checker_after(&[&a, &b]), Event::Inspected { state: &state });
            assert_eq!(found, "applied revisions are recovered");
        }
    }

    #[test]
    fn finds_half_and_repeated_requests() {
        let (a, both) = (put("a", "1"), txn(&[("b", "1"), ("c", "1")]));
        let observe = |rows: &StoredState| {
            let mut checker = checker_after(&[&a]);
            send(&mut checker, 9, &both);
            checker.observe(&Event::Applied { rows: &rows.rows })
        };
        let twice = state_after(&[&a, &both, &both]);
        for wrong in [&state_after(&[&a, &put("b", "1")]), &state_after(&[&a, &a]), &twice] {
            assert_eq!(observe(wrong).unwrap_err().invariant, "requests are atomic");
        }
        for right in [state_after(&[&a, &both]), state_after(&[&a])] {
            observe(&right).unwrap();
        }
    }

    #[test]
    fn finds_write_that_client_was_told_not_to_be_executed() {
        let (a, mut member) = (put("a", "1"), Model::new());
        let mut checker = Checker::default();
        send(&mut checker, 1, &a);
        member.call(&a).unwrap();
        apply(&mut checker, &member, 2).unwrap();
        assert_eq!(broken(&mut checker, Event::NotExecuted { id: 1 }), "requests are atomic");
    }

    #[test]
    fn finds_members_that_differ() {
        let (a, b) = (put("a", "1"), put("b", "1"));
        let mut checker = checker_after(&[&a, &b]);
        let rows = state_after(&[&a, &put("b", "2")]).rows;
        assert_eq!(broken(&mut checker, Event::Applied { rows: &rows }), "members apply the same");
    }

    #[test]
    fn finds_gaps_and_shared_revisions() {
        let a = put("a", "1");
        let mut checker = checker_after(&[&a]);
        send(&mut checker, 5, &a);
        let reply = Model::new().call(&a).unwrap();
        let found = broken(&mut checker, Event::Replied { id: 5, reply: &reply });
        assert_eq!(found, "revisions have no gaps");

        let requests = [a.clone(), txn(&[("b", "1"), ("c", "1")]), a];
        let requests: Vec<&Request> = requests.iter().collect();
        let full = state_after(&requests);
        for missing in 0..full.rows.len() {
            let mut state = full.clone();
            state.rows.remove(missing);
            let found = broken(&mut checker_after(&requests), Event::Inspected { state: &state });
            // Without the last row of a transaction the numbers have no gap.
            let expected = if missing == 2 {
                "applied revisions are recovered"
            } else {
                "revisions have no gaps"
            };
            assert_eq!(found, expected, "without row {missing}");
        }
    }

    #[test]
    fn finds_stale_and_wrong_replies() {
        let (first, second) = (put("a", "1"), put("a", "2"));
        let read = Request::Range(range("a", 0));
        let answer = |writes: &[&Request], request: &Request| {
            let mut model = Model::new();
            writes.iter().for_each(|write| drop(model.call(write).unwrap()));
            model.call(request).unwrap()
        };
        let hash = Request::HashKv(HashKvRequest::default());
        let Reply::HashKv(mut hashed) = answer(&[&first, &second], &hash) else {
            panic!("no hash")
        };
        hashed.hash ^= 1;
        for (request, reply, expected) in [
            (&read, answer(&[&first], &read), "reads are linearizable"),
            (&read, answer(&[&first, &put("a", "3")], &read), "replies equal the model"),
            (&hash, Reply::HashKv(hashed), "replies equal the model"),
        ] {
            let mut checker = checker_after(&[&first, &second]);
            send(&mut checker, 5, request);
            assert_eq!(broken(&mut checker, Event::Replied { id: 5, reply: &reply }), expected);
        }
        let mut checker = checker_after(&[&first]);
        send(&mut checker, 5, &first);
        let refused = Event::Refused { id: 5, refusal: Refusal::KeyNotFound };
        assert_eq!(broken(&mut checker, refused), "replies equal the model");
    }

    #[test]
    fn only_serializable_read_may_lag_with_its_member() {
        let (first, second) = (put("a", "1"), put("a", "2"));
        for (serializable, lags_to, is_right) in
            [(true, 2, true), (true, 3, false), (false, 2, false)]
        {
            let mut checker = checker_after(&[&first, &second]);
            let request = Request::Range(RangeRequest { serializable, ..range("a", 0) });
            let member = Revisions { current: lags_to, compacted: -1 };
            checker.observe(&Event::Sent { id: 5, request: &request, member }).unwrap();
            let mut model = Model::new();
            model.call(&first).unwrap();
            let reply = model.call(&request).unwrap();
            let observed = checker.observe(&Event::Replied { id: 5, reply: &reply });
            assert_eq!(observed.is_ok(), is_right, "{serializable} {lags_to}");
        }
    }

    #[test]
    fn finds_compaction_that_deletes_too_much() {
        let requests = [put("a", "1"), put("b", "1"), put("b", "2"), put("a", "2"), compact(3)];
        let all: Vec<&Request> = requests.iter().collect();
        let full = state_after(&all);
        checker_after(&all).observe(&Event::Inspected { state: &full }).unwrap();
        let without = |row: usize| {
            let mut state = full.clone();
            state.rows.remove(row);
            state
        };
        let compacted_at = |compact_revision| StoredState { compact_revision, ..full.clone() };
        for (state, expected) in [
            (without(0), "compaction keeps readable versions"),
            (without(1), "compaction keeps readable versions"),
            (compacted_at(-1), "applied revisions are recovered"),
            (compacted_at(4), "compaction keeps readable versions"),
        ] {
            let found = broken(&mut checker_after(&all), Event::Inspected { state: &state });
            assert_eq!(found, expected, "{state:?}");
        }
    }

    #[test]
    fn finds_replies_below_compaction() {
        let (a, b) = (put("a", "1"), put("a", "2"));
        let read = |revision| Op::RequestRange(range("a", revision));
        // A transaction without a compare takes the branch `success`.
        let branches = |success, failure| TxnRequest {
            success: vec![RequestOp { request: Some(success) }],
            failure: vec![RequestOp { request: Some(failure) }],
            ..TxnRequest::default()
        };
        let nested = |success, failure| Op::RequestTxn(branches(success, failure));
        for (request, is_right) in [
            (Request::Range(range("a", 2)), false),
            (Request::Range(range("a", 3)), true),
            (Request::HashKv(HashKvRequest { revision: 2 }), false),
            (Request::HashKv(HashKvRequest { revision: 3 }), true),
            (Request::Txn(branches(read(2), read(3))), false),
            (Request::Txn(branches(read(3), read(2))), true),
            (Request::Txn(branches(nested(read(2), read(0)), read(0))), false),
            (Request::Txn(branches(nested(read(0), read(2)), read(2))), true),
            (compact(3), false),
        ] {
            let mut checker = checker_after(&[&a, &b, &compact(3)]);
            send(&mut checker, 5, &request);
            // This model has no compaction, so it answers everything.
            let mut model = Model::new();
            model.call(&a).unwrap();
            model.call(&b).unwrap();
            let reply = model.call(&request).unwrap();
            let observed = checker.observe(&Event::Replied { id: 5, reply: &reply });
            let found = observed.map_err(|violation| violation.invariant);
            let expected =
                if is_right { Ok(()) } else { Err("compaction keeps readable versions") };
            assert_eq!(found, expected, "{request:?}");
        }
    }

    /// A compaction justifies a refusal only if the member may have executed it before.
    #[test]
    fn finds_refusal_without_compaction() {
        let (a, b) = (put("a", "1"), put("a", "2"));
        let (compaction, past) = (compact(3), Request::Range(range("a", 2)));
        let refused = Event::Refused { id: 9, refusal: Refusal::Compacted };
        for (outcome, is_right) in [(None, true), (Some(Event::NotExecuted { id: 5 }), false)] {
            let mut checker = checker_after(&[&a, &b]);
            send(&mut checker, 9, &past);
            send(&mut checker, 5, &compaction);
            outcome.iter().for_each(|event| checker.observe(event).unwrap());
            assert_eq!(checker.observe(&refused).is_ok(), is_right, "{outcome:?}");
        }
        for request in [&past, &compaction] {
            let mut checker = checker_after(&[&a, &b]);
            send(&mut checker, 9, request);
            assert_eq!(broken(&mut checker, refused), "replies equal the model");
        }
    }

    /// The end of a lease deletes its two keys in one revision, not in two.
    #[test]
    fn finds_lease_whose_keys_end_separately() {
        let attached = |key: &'static str| {
            Request::Put(PutRequest { key: key.into(), lease: 1, ..PutRequest::default() })
        };
        let delete = |key: &'static str| {
            Request::DeleteRange(DeleteRangeRequest { key: key.into(), ..Default::default() })
        };
        let revoke = Request::LeaseRevoke(LeaseRevokeRequest { id: 1 });
        for (ends, is_right) in [(vec![revoke], true), (vec![delete("a"), delete("b")], false)] {
            let (mut checker, mut member) = (Checker::default(), Model::new());
            member.grant_lease(1);
            for (id, request) in [(1, &attached("a")), (2, &attached("b"))] {
                execute(&mut checker, &mut member, id, request).unwrap();
            }
            let from = member.revision() + 1;
            ends.iter().for_each(|end| drop(member.call(end).unwrap()));
            let observed = apply(&mut checker, &member, from);
            assert_eq!(observed.is_ok(), is_right, "{observed:?}");
        }
    }
}
