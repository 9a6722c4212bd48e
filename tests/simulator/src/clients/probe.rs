//! A client that demands progress of one member: it repeats each of its calls until that call succeeds.

use quorate_proto::etcdserverpb::{PutRequest, RangeRequest};
use quorate_seeds::Rng;

use super::traffic::{Traffic, call};
use super::{Call, ErrorKind, PendingCalls, ReadPath, Success, error_kind};
use crate::coverage::Rare;
use crate::invariants::Violation;
use crate::member::RunningMember;
use crate::model::Request;
use crate::node::Node;

const KEY: &str = "k00";
const TTL_S: i64 = 15;
const RETRY_PAUSE_US: u64 = 500_000;

/// The call that has to succeed next.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Stage {
    Write,
    Read,
    Grant,
    /// `exists` is false after a grant under NOSPACE. The leader must answer the renewal all the same.
    Renewal {
        id: i64,
        exists: bool,
    },
    #[default]
    Done,
}

#[derive(Default)]
pub(crate) struct Probe {
    pub(crate) stage: Stage,
    pub(crate) calls: PendingCalls,
    next_call_us: u64,
}

impl Probe {
    /// Sends the next call to a ready member, or takes its answer. After the last answer, the watchers have to catch up.
    pub(crate) fn turn(
        &mut self,
        node: &mut Node,
        process: &RunningMember,
        now_us: u64,
        traffic: &mut Traffic,
        rng: &mut Rng,
    ) -> Result<(), Violation> {
        if self.calls.len() == 0 && now_us >= self.next_call_us {
            return self.send(process, now_us, traffic);
        }
        let Some((call, answer)) = self.calls.poll_one(rng) else { return Ok(()) };
        let error = answer.as_ref().err().and_then(error_kind);
        let is_full = matches!(error, Some(ErrorKind::NotExecuted { no_space: true }))
            && !process.handle.alarms().is_empty();
        if is_full {
            traffic.record.coverage.reach(Rare::ProgressUnderNoSpace);
        }
        self.stage = match (self.stage, &call, &answer) {
            (Stage::Write, _, _) if is_full || answer.is_ok() => Stage::Read,
            (Stage::Read, _, Ok(_)) => Stage::Grant,
            (Stage::Grant, Call::GrantLease { id, .. }, _) if is_full || answer.is_ok() => {
                Stage::Renewal { id: *id, exists: !is_full }
            }
            // The lease has expired, or another client has revoked it.
            (Stage::Renewal { exists: true, .. }, _, Ok(Success::TtlS(0))) => Stage::Grant,
            (Stage::Renewal { .. }, _, Ok(_)) => Stage::Done,
            (stage, _, _) => {
                self.next_call_us = now_us + RETRY_PAUSE_US;
                stage
            }
        };
        traffic.answered(process, &mut node.calls, (call, answer))?;
        if self.stage == Stage::Done { node.finish_watches(process, traffic) } else { Ok(()) }
    }

    fn send(
        &mut self,
        process: &RunningMember,
        now_us: u64,
        traffic: &mut Traffic,
    ) -> Result<(), Violation> {
        let key = KEY.into();
        let lease_call = match self.stage {
            Stage::Write => {
                let put =
                    PutRequest { key, value: now_us.to_string().into(), ..PutRequest::default() };
                return traffic.send_by(
                    process,
                    &mut self.calls,
                    Request::Put(put),
                    ReadPath::Unary,
                );
            }
            Stage::Read => {
                // A member that waits for its repair may fail the reads of values.
                let count = RangeRequest { key, count_only: true, ..RangeRequest::default() };
                return traffic.send_by(
                    process,
                    &mut self.calls,
                    Request::Range(count),
                    ReadPath::Unary,
                );
            }
            Stage::Grant => traffic.leases.grant(TTL_S),
            Stage::Renewal { id, .. } => Some(traffic.leases.renewal(id)),
            Stage::Done => None,
        };
        if let Some(lease_call) = lease_call {
            call(process, &mut self.calls, lease_call, ReadPath::Unary);
        }
        Ok(())
    }
}
