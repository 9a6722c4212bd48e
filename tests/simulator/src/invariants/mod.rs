//! The invariants: what must hold in every run.
//!
//! The [`Checker`] records each event in the [`History`] and then checks all of [`OF_HISTORY`]. The scenario
//! checks the invariants of [`member`], [`leases`], [`exits`] and [`agreement`] itself, at the moments that they are
//! about.

pub mod agreement;
pub mod exits;
pub mod leases;
pub mod member;
mod requests;
mod watches;

use super::history::{Event, History};

/// A check of an event that the history has just recorded.
type Check = fn(&Event<'_>, &History) -> Result<(), String>;

/// The invariants of requests and watches, with their names.
const OF_HISTORY: &[(&str, Check)] = &[
    ("revisions have no gaps", requests::revisions_without_gaps),
    ("members apply the same", requests::members_apply_the_same),
    ("requests are atomic", requests::requests_are_atomic),
    ("applied revisions are recovered", requests::applied_is_recovered),
    ("replies equal the model", requests::replies_equal_model),
    ("reads are linearizable", requests::reads_are_linearizable),
    ("compaction keeps readable versions", requests::compaction_keeps_readable),
    ("watches show applied revisions", watches::watched_is_applied),
    ("watches equal the history", watches::events_equal_history),
    ("watch headers are true", watches::headers_are_true),
    ("watch progress is true", watches::progress_is_true),
    ("previous versions are exact", watches::previous_versions_are_exact),
    ("watches end only after compaction", watches::ends_only_after_compaction),
    ("idle watches have everything", watches::idle_has_everything),
];

/// A broken invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub invariant: &'static str,
    pub text: String,
}

impl Violation {
    pub fn new(invariant: &'static str, text: impl Into<String>) -> Self {
        Self { invariant, text: text.into() }
    }

    /// Gives the error of a check the name of its invariant.
    ///
    /// # Errors
    /// The violation, if the check found one.
    pub fn check<T>(invariant: &'static str, checked: Result<T, String>) -> Result<T, Self> {
        checked.map_err(|text| Self { invariant, text })
    }
}

/// Records the events of a run and checks the invariants after each.
pub struct Checker {
    history: History,
}

impl Default for Checker {
    fn default() -> Self {
        Self { history: History::new() }
    }
}

impl Checker {
    /// Records `event` and checks it.
    ///
    /// # Errors
    /// The first broken invariant.
    pub fn observe(&mut self, event: &Event<'_>) -> Result<(), Violation> {
        self.history.record(event);
        OF_HISTORY
            .iter()
            .try_for_each(|(name, check)| Violation::check(name, check(event, &self.history)))
    }

    pub fn history(&self) -> &History {
        &self.history
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::etcdserverpb::{
        PutRequest, RequestOp, TxnRequest, request_op::Request as Op,
    };

    use super::*;
    use crate::history::{RequestId, Revisions, StoredRow, StoredState};
    use crate::model::{Model, Request};
    use crate::workload::{Shape, Workload};
    use quorate_seeds::Rng;

    pub(super) fn put(key: &str, value: &str) -> Request {
        let (key, value) = (key.to_owned().into(), value.to_owned().into());
        Request::Put(PutRequest { key, value, ..PutRequest::default() })
    }

    pub(super) fn txn(puts: &[(&str, &str)]) -> Request {
        let op = |(key, value): &(&str, &str)| match put(key, value) {
            Request::Put(put) => RequestOp { request: Some(Op::RequestPut(put)) },
            _ => unreachable!("`put` returns a put"),
        };
        let success = puts.iter().map(op).collect();
        Request::Txn(TxnRequest { success, ..TxnRequest::default() })
    }

    /// Returns what a correct member holds after these requests.
    pub(super) fn state_after(requests: &[&Request]) -> StoredState {
        let mut model = Model::new();
        for request in requests {
            model.call(request).unwrap();
        }
        state_of(&model)
    }

    pub(super) fn state_of(model: &Model) -> StoredState {
        let row = |(key, version): (&bytes::Bytes, &crate::model::Version)| StoredRow {
            key: key.clone(),
            version: version.clone(),
        };
        let mut rows: Vec<StoredRow> = model.rows().map(row).collect();
        rows.sort_by_key(|row| (row.version.main, row.version.sub));
        StoredState {
            current_revision: model.revision(),
            compact_revision: model.compact_revision(),
            rows,
        }
    }

    /// Sends a request to a member that has everything.
    pub(super) fn send(checker: &mut Checker, id: RequestId, request: &Request) {
        let history = checker.history();
        let (current, compacted) = (history.model().revision(), history.compacted_revision());
        let member = Revisions { current, compacted };
        checker.observe(&Event::Sent { id, request, member }).unwrap();
    }

    /// Reports the rows of a member from revision `from` on.
    pub(super) fn apply(checker: &mut Checker, member: &Model, from: i64) -> Result<(), Violation> {
        let mut rows = state_of(member).rows;
        rows.retain(|row| row.version.main >= from);
        checker.observe(&Event::Applied { rows: &rows })
    }

    /// Lets a correct member execute a request and answer it.
    pub(super) fn execute(
        checker: &mut Checker,
        member: &mut Model,
        id: RequestId,
        request: &Request,
    ) -> Result<(), Violation> {
        send(checker, id, request);
        let from = member.revision() + 1;
        let answer = member.call(request);
        apply(checker, member, from)?;
        match &answer {
            Ok(reply) => checker.observe(&Event::Replied { id, reply }),
            Err(refusal) => checker.observe(&Event::Refused { id, refusal: *refusal }),
        }
    }

    /// Returns a checker that saw a correct member answer these requests.
    pub(super) fn checker_after(requests: &[&Request]) -> Checker {
        let (mut checker, mut member) = (Checker::default(), Model::new());
        for (id, request) in (1..).zip(requests) {
            execute(&mut checker, &mut member, id, request).unwrap();
        }
        checker
    }

    /// Returns the invariant that `event` breaks.
    pub(super) fn broken(checker: &mut Checker, event: Event<'_>) -> &'static str {
        checker.observe(&event).expect_err("the event breaks an invariant").invariant
    }

    #[test]
    fn correct_members_pass() {
        for seed in quorate_seeds::seeds(20) {
            let mut rng = Rng::new(seed);
            let mut workload = Workload::new(Shape::default(), rng.fork());
            let (mut checker, mut member) = (Checker::default(), Model::new());
            for id in 1..400 {
                let request = workload.next_request(member.revision());
                let observed = if rng.one_in(25) {
                    // The member crashes before it answers, and may have executed the request.
                    send(&mut checker, id, &request);
                    let from = member.revision() + 1;
                    let _ = rng.percent(50).then(|| member.call(&request));
                    apply(&mut checker, &member, from)
                } else {
                    execute(&mut checker, &mut member, id, &request)
                };
                observed.unwrap_or_else(|violation| panic!("seed {seed}: {violation:?}"));
                if rng.one_in(20) {
                    // Another member applies everything.
                    apply(&mut checker, &member, 2).unwrap();
                    let state = state_of(&member);
                    let inspected = checker.observe(&Event::Inspected { state: &state });
                    inspected.unwrap_or_else(|violation| panic!("seed {seed}: {violation:?}"));
                }
            }
            assert_eq!(checker.history().model().revision(), member.revision());
        }
    }
}
