//! The requests of all clients, and the checks of the answers.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use quorate_proto::etcdserverpb::{
    CompactionRequest, HashKvRequest, LeaseRevokeRequest, PutRequest, RangeRequest,
};
use tonic::Status;

use super::latencies::Latencies;
use super::leases::{LeaseAction, LeaseClients};
use super::watches::{WatchClients, WatchError};
use super::{
    Answer, Call, ErrorKind, PendingCalls, REPEAT_ELSEWHERE, ReadPath, Success, error_kind,
};
use crate::history::leases::Moment;
use crate::history::watches::{Notice, revision_of};
use crate::history::{Event, RequestId, Revisions};
use crate::invariants::{Checker, Violation};
use crate::member::RunningMember;
use crate::model::Request;
use crate::runner::Record;
use crate::workload::{Shape, Workload};
use quorate_seeds::Rng;

/// The kinds and the number of requests.
#[derive(Clone, Debug)]
pub(crate) struct TrafficPlan {
    pub(crate) shape: Shape,
    /// The most calls to one member that are pending at once.
    pub(crate) clients: usize,
    /// How many of a hundred requests are about leases.
    pub(crate) lease_percent: u64,
    /// One in so many requests is a defragmentation.
    pub(crate) defragment_one_in: u64,
    /// One more defragmentation comes after so many requests.
    pub(crate) defragment_at: Option<u64>,
}

impl TrafficPlan {
    pub(crate) fn draw(rng: &mut Rng) -> Self {
        let keys = *rng.pick(&[4, 12, 40]);
        let weights = [25, 40, 12, 25, *rng.pick(&[2, 6]), 4];
        let value_bytes_max = *rng.pick(&[40, 300]);
        Self {
            shape: Shape {
                keys,
                value_bytes_max,
                has_repetitions: false,
                txn_depth_max: 2,
                weights,
            },
            clients: *rng.pick(&[1, 3, 6]),
            lease_percent: *rng.pick(&[0, 10, 25]),
            defragment_one_in: 60,
            defragment_at: None,
        }
    }
}

/// The clients of a run, with everything that they have seen.
pub(crate) struct Traffic {
    plan: TrafficPlan,
    rng: Rng,
    workload: Workload,
    /// Requests that are sent before any new one, the last one first.
    urgent: Vec<Request>,
    /// Refused requests, which clients send again before any other, to the member whose turn it is.
    refused: Vec<Request>,
    pub(crate) refusals_total: u64,
    /// The writes and grants that were refused for lack of space.
    pub(crate) no_space_total: u64,
    /// A person frees space after some of those refusals.
    pub(crate) has_operator: bool,
    /// The revisions at which clients have asked for compactions.
    pub(crate) asked_compactions: BTreeSet<i64>,
    last_id: RequestId,
    pub(crate) leases: LeaseClients,
    pub(crate) latencies: Latencies,
    pub(crate) checker: Checker,
    pub(crate) record: Record,
}

impl Traffic {
    pub(crate) fn new(plan: TrafficPlan, rng: &mut Rng, record: Record) -> Self {
        Self {
            workload: Workload::new(plan.shape.clone(), rng.fork()),
            rng: rng.fork(),
            plan,
            urgent: Vec::new(),
            refused: Vec::new(),
            refusals_total: 0,
            no_space_total: 0,
            has_operator: true,
            asked_compactions: BTreeSet::new(),
            last_id: 0,
            leases: LeaseClients::default(),
            latencies: Latencies::default(),
            checker: Checker::default(),
            record,
        }
    }

    pub(crate) fn plan(&self) -> &TrafficPlan {
        &self.plan
    }

    /// Returns whether `requests` were sent in the run, and everything that is urgent.
    pub(crate) fn is_sent(&self, requests: u64) -> bool {
        self.record.requests >= requests && self.urgent.is_empty() && self.refused.is_empty()
    }

    /// Sends the next request to a member.
    pub(crate) fn send(
        &mut self,
        member: &RunningMember,
        calls: &mut PendingCalls,
    ) -> Result<(), Violation> {
        if let Some(request) = self.refused.pop() {
            return self.send_by(member, calls, request, ReadPath::Repeatable);
        }
        let is_random = self.urgent.is_empty() && self.rng.one_in(self.plan.defragment_one_in);
        let is_due = |at: &mut u64| *at <= self.record.requests;
        if is_random || self.plan.defragment_at.take_if(is_due).is_some() {
            self.record.trace.line(format_args!("defragment"));
            call(member, calls, Call::Defragment, ReadPath::Unary);
            return Ok(());
        }
        let Some(request) = self.next_request(member, calls) else { return Ok(()) };
        let paths = [ReadPath::Unary, ReadPath::ReadIndex, ReadPath::Stream, ReadPath::Repeatable];
        let path = Some(*self.rng.pick(&paths)).filter(|path| path.supports(&request));
        self.send_by(member, calls, request, path.unwrap_or(ReadPath::Unary))
    }

    /// Sends a linearizable read of all keys as etcd's Go client does.
    pub(crate) fn send_repeatable_read(
        &mut self,
        member: &RunningMember,
        calls: &mut PendingCalls,
    ) -> Result<(), Violation> {
        self.send_by(member, calls, all_keys(0), ReadPath::Repeatable)
    }

    /// Sends a request that the scenario has chosen, and returns its ID.
    pub(crate) fn send_request(
        &mut self,
        member: &RunningMember,
        calls: &mut PendingCalls,
        request: Request,
    ) -> Result<RequestId, Violation> {
        self.send_by(member, calls, request, ReadPath::Unary).map(|()| self.last_id)
    }

    pub(super) fn send_by(
        &mut self,
        member: &RunningMember,
        calls: &mut PendingCalls,
        request: Request,
        path: ReadPath,
    ) -> Result<(), Violation> {
        let id = self.sent(member, &request)?;
        if let Request::Compact(compaction) = &request {
            self.asked_compactions.insert(compaction.revision);
        }
        self.leases.request_sent(id, &request);
        self.latencies.sent(id, &request, member.handle.status().member_id.load(Ordering::Relaxed));
        call(member, calls, Call::Request(id, request), path);
        Ok(())
    }

    /// Sends a linearizable read of all keys to a member.
    pub(crate) fn send_read(
        &mut self,
        member: &RunningMember,
        calls: &mut PendingCalls,
    ) -> Result<(), Violation> {
        self.urgent.push(all_keys(0));
        self.send(member, calls)
    }

    /// Returns the next request for the model. Sends a grant or renewal itself, because the model does not
    /// know them, and returns `None`.
    fn next_request(
        &mut self,
        member: &RunningMember,
        calls: &mut PendingCalls,
    ) -> Option<Request> {
        if let Some(request) = self.urgent.pop() {
            return Some(request);
        }
        self.record.requests += 1;
        if !self.rng.percent(self.plan.lease_percent) {
            self.workload.set_leases(self.leases.ids_for_puts());
            return Some(self.workload.next_request(self.newest_revision()));
        }
        match self.leases.next_action(&mut self.rng)? {
            LeaseAction::Revoke(id) => Some(Request::LeaseRevoke(LeaseRevokeRequest { id })),
            LeaseAction::Call(lease_call) => {
                self.record.trace.line(format_args!("{lease_call:?}"));
                call(member, calls, lease_call, ReadPath::Unary);
                None
            }
        }
    }

    /// Reports a request, and returns its new ID.
    fn sent(&mut self, member: &RunningMember, request: &Request) -> Result<RequestId, Violation> {
        self.last_id += 1;
        let (id, member) = (self.last_id, member.revisions());
        self.checker.observe(&Event::Sent { id, request, member })?;
        Ok(id)
    }

    /// Reports the put of a user, whose answer the model does not get.
    pub(crate) fn put_by_user(&mut self, put: PutRequest) -> Result<(), Violation> {
        self.last_id += 1;
        let member = Revisions { current: 1, compacted: -1 };
        self.checker.observe(&Event::Sent { id: self.last_id, request: &Request::Put(put), member })
    }

    /// Reports an automatic compaction as a request, because no client sent one.
    pub(crate) fn compacted_by_member(
        &mut self,
        member: &RunningMember,
        revision: i64,
    ) -> Result<(), Violation> {
        let request = Request::Compact(CompactionRequest { revision, physical: false });
        self.sent(member, &request).map(drop)
    }

    pub(crate) fn answered(
        &mut self,
        member: &RunningMember,
        calls: &mut PendingCalls,
        (call, answer): (Call, Answer),
    ) -> Result<(), Violation> {
        let error = answer.as_ref().err().and_then(error_kind);
        self.no_space_total +=
            u64::from(matches!(error, Some(ErrorKind::NotExecuted { no_space: true })));
        match call {
            Call::Request(id, request) => match answer {
                Ok(success) => self.succeeded(id, &request, &success),
                Err(status) => {
                    let no_space = self.failed(id, &request, &status)?;
                    if no_space && self.has_operator && self.rng.one_in(3) {
                        self.free_space(member, calls);
                    }
                    if status.message() == REPEAT_ELSEWHERE {
                        self.refusals_total += 1;
                        self.refused.push(request);
                    }
                    Ok(())
                }
            },
            Call::GrantLease { id, sent, .. } | Call::RenewLease { id, sent } => {
                self.lease_answered(&call, (id, sent), answer)
            }
            Call::Defragment | Call::DisarmNoSpace | Call::Freeze(_) => {
                let error = answer.err().map(|error| error.to_string());
                self.record.trace.line(format_args!("{call:?}: {error:?}"));
                Ok(())
            }
        }
    }

    fn succeeded(
        &mut self,
        id: RequestId,
        request: &Request,
        success: &Success,
    ) -> Result<(), Violation> {
        let Success::Reply(reply) = success else { return Ok(()) };
        self.latencies.succeeded(id);
        self.leases.request_ended(id, request, None)?;
        if let Request::LeaseRevoke(revoke) = request {
            self.leases.revocation_acknowledged(revoke.id);
        }
        self.record.trace.line(format_args!("{id} answered at revision {}", reply.revision()));
        self.checker.observe(&Event::Replied { id, reply })
    }

    /// Records the error of a request. Returns whether the member has no space.
    fn failed(
        &mut self,
        id: RequestId,
        request: &Request,
        status: &Status,
    ) -> Result<bool, Violation> {
        self.record.trace.line(format_args!("{id} failed: {}", status.message()));
        match known_error(status)? {
            ErrorKind::Refused(refusal) => {
                self.leases.request_ended(id, request, Some(refusal))?;
                self.checker.observe(&Event::Refused { id, refusal })?;
            }
            ErrorKind::NotExecuted { no_space } => {
                self.checker.observe(&Event::NotExecuted { id })?;
                return Ok(no_space);
            }
            ErrorKind::Unknown => {}
        }
        Ok(false)
    }

    fn lease_answered(
        &mut self,
        call: &Call,
        lease: (i64, Moment),
        answer: Answer,
    ) -> Result<(), Violation> {
        let ttl_s = match answer {
            Ok(Success::TtlS(ttl_s)) => Some(ttl_s),
            Ok(Success::Reply(_) | Success::Done) => None,
            Err(status) => match known_error(&status)? {
                ErrorKind::Refused(_) => return Err(unknown_error(&status)),
                ErrorKind::NotExecuted { .. } | ErrorKind::Unknown => None,
            },
        };
        self.record.trace.line(format_args!("{call:?}: {ttl_s:?}"));
        self.leases.answered(lease, ttl_s)
    }

    /// Ends the calls to a member that has exited. Their outcome is unknown.
    pub(crate) fn disconnect(&mut self, calls: &mut PendingCalls) {
        calls.cancel().iter().for_each(|call| self.leases.call_lost(call));
    }

    /// Asks for everything that a member holds, in several ways.
    pub(crate) fn read_everything(&mut self, Revisions { current, compacted }: Revisions) {
        let past = compacted.max(current - 5).max(1);
        let hash = |revision| Request::HashKv(HashKvRequest { revision });
        self.urgent = vec![hash(0), hash(past), all_keys(past), all_keys(0)];
    }

    /// Does what an operator does about NOSPACE: compacts everything, then disarms the alarm.
    fn free_space(&mut self, member: &RunningMember, calls: &mut PendingCalls) {
        self.compact_next();
        call(member, calls, Call::DisarmNoSpace, ReadPath::Unary);
    }

    fn compact_next(&mut self) {
        let compaction = CompactionRequest { revision: self.newest_revision(), physical: true };
        self.urgent.push(Request::Compact(compaction));
    }

    fn newest_revision(&self) -> i64 {
        self.checker.history().model().revision()
    }

    /// Gives the watch clients of a member a turn. With `may_compact`, the history that they read may be compacted.
    pub(crate) fn watch_turn(
        &mut self,
        member: &RunningMember,
        watches: &mut WatchClients,
        may_compact: bool,
    ) -> Result<(), Violation> {
        if may_compact && watches.draw_compaction() {
            self.compact_next();
        }
        let turned = watches.turn(member);
        self.check_watches(member, watches, turned)
    }

    /// Lets the watch clients of a member read until their streams are idle.
    pub(crate) fn finish_watches(
        &mut self,
        member: &RunningMember,
        watches: &mut WatchClients,
    ) -> Result<(), Violation> {
        let finished = watches.finish(member);
        self.check_watches(member, watches, finished)
    }

    fn check_watches(
        &mut self,
        member: &RunningMember,
        watches: &mut WatchClients,
        turned: Result<(), WatchError>,
    ) -> Result<(), Violation> {
        self.observe_notices(watches)?;
        match turned {
            Ok(()) => Ok(()),
            Err(WatchError::Rows(error)) => {
                self.record.trace.line(format_args!("a watch cannot read the store: {error}"));
                member.handle.fail(&error);
                Ok(())
            }
            Err(WatchError::BadResponse(text)) => {
                Err(Violation::new("watch responses are valid", text))
            }
        }
    }

    /// Checks what watch clients have learned.
    pub(crate) fn observe_notices(&mut self, watches: &mut WatchClients) -> Result<(), Violation> {
        for (watcher, notice) in watches.take_notices() {
            match &notice {
                Notice::Events { header_revision, events, .. } => {
                    let first = events.first().map_or(0, revision_of);
                    let (last, count) = (events.last().map_or(0, revision_of), events.len());
                    self.record.trace.line(format_args!(
                        "watcher {watcher}: {count} events, {first} to {last}, header {header_revision}"
                    ));
                }
                notice => self.record.trace.line(format_args!("watcher {watcher}: {notice:?}")),
            }
            self.checker.observe(&Event::Watch { watcher, notice: &notice })?;
        }
        Ok(())
    }
}

fn all_keys(revision: i64) -> Request {
    let (key, range_end) = ("\0".into(), "\0".into());
    Request::Range(RangeRequest { key, range_end, revision, ..RangeRequest::default() })
}

pub(crate) fn call(member: &RunningMember, calls: &mut PendingCalls, call: Call, path: ReadPath) {
    let future = member.api.clone().call(call.clone(), path);
    calls.push(call, future);
}

/// Returns what an error means, if the API of etcd has it.
fn known_error(status: &Status) -> Result<ErrorKind, Violation> {
    error_kind(status).ok_or_else(|| unknown_error(status))
}

fn unknown_error(status: &Status) -> Violation {
    Violation::new("errors are those of etcd", status.to_string())
}
