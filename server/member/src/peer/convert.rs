//! Questions and answers between members, to and from their protobuf messages.

use bytes::Bytes;
use quorate_logic::replica::{CompactionHash, DigestQuestion, DigestReport};
use quorate_logic::state_machine::{ConfChange, Member, MembershipError};
use quorate_proto::quoratepb as pb;
use quorate_proto::quoratepb::ask_reply::Answer as WireAnswer;
use quorate_proto::quoratepb::ask_request::Question as WireQuestion;

use super::renewals::BATCH_LEASES_MAX;
use crate::runtime::handle::{Answer, Hash, Question, RequestError, TimeToLive, TraceHint};

/// The refusals of a changed member list, as both versions of their names.
const REFUSALS: [(MembershipError, pb::ChangeRefusal); 8] = [
    (MembershipError::NotFound, pb::ChangeRefusal::MemberNotFound),
    (MembershipError::Exists, pb::ChangeRefusal::MemberExists),
    (MembershipError::UrlsExist, pb::ChangeRefusal::PeerUrlsExist),
    (MembershipError::NotLearner, pb::ChangeRefusal::NotALearner),
    (MembershipError::TooFewStarted, pb::ChangeRefusal::TooFewStarted),
    (MembershipError::TooManyLearners, pb::ChangeRefusal::TooManyLearners),
    (MembershipError::NotInSync, pb::ChangeRefusal::NotInSync),
    (MembershipError::Unhealthy, pb::ChangeRefusal::Unhealthy),
];

pub(super) fn question(question: Question) -> WireQuestion {
    match question {
        Question::Renew { lease } => WireQuestion::RenewLease(lease),
        Question::RenewBatch { leases } => WireQuestion::RenewBatch(pb::RenewalBatch { leases }),
        Question::TimeToLive { lease, keys_after } => WireQuestion::Lease(pb::LeaseQuestion {
            id: lease,
            with_keys: keys_after.is_some(),
            keys_after: keys_after.unwrap_or_default(),
        }),
        Question::ChangeMembers(change) => WireQuestion::ChangeMembers(change.encode()),
        Question::Hash { revision } => WireQuestion::HashAt(revision),
        Question::Digests(DigestQuestion { boot_id, after_index }) => {
            WireQuestion::Digests(pb::DigestQuestion { boot_id, after_index })
        }
    }
}

/// Returns the question of a peer, or `None` if this version does not know it.
pub(super) fn question_from(question: WireQuestion) -> Option<Question> {
    Some(match question {
        WireQuestion::RenewLease(lease) => Question::Renew { lease },
        WireQuestion::RenewBatch(pb::RenewalBatch { leases }) => {
            (leases.len() <= BATCH_LEASES_MAX).then_some(Question::RenewBatch { leases })?
        }
        WireQuestion::Lease(pb::LeaseQuestion { id, with_keys, keys_after }) => {
            let keys_after: Option<Bytes> = with_keys.then_some(keys_after);
            Question::TimeToLive { lease: id, keys_after }
        }
        WireQuestion::ChangeMembers(change) => {
            Question::ChangeMembers(ConfChange::decode(&change)?)
        }
        WireQuestion::HashAt(revision) => Question::Hash { revision },
        WireQuestion::Digests(pb::DigestQuestion { boot_id, after_index }) => {
            Question::Digests(DigestQuestion { boot_id, after_index })
        }
    })
}

/// Returns the answer of a peer. An answer that this version does not know counts as none.
pub(super) fn answer(reply: pb::AskReply) -> Result<Answer, RequestError> {
    match reply.answer.ok_or(RequestError::Timeout)? {
        WireAnswer::Failure(number) => Err(match pb::Failure::try_from(number) {
            Ok(pb::Failure::NoLeader) => RequestError::NoLeader,
            Ok(pb::Failure::LeaderChanged) => RequestError::LeaderChanged,
            Ok(pb::Failure::TooManyRequests) => RequestError::TooManyRequests,
            // The peer has stopped, not this member.
            Ok(pb::Failure::Stopped) => RequestError::LeaderChanged,
            Ok(pb::Failure::Timeout) | Err(_) => RequestError::Timeout,
        }),
        WireAnswer::RenewedTtlS(ttl_s) => Ok(Answer::Renewed { ttl_s }),
        WireAnswer::RenewedBatch(pb::RenewedBatch { ttls_s }) => {
            let ttls_s = ttls_s.into_iter().map(|ttl_s| (ttl_s != 0).then_some(ttl_s)).collect();
            Ok(Answer::RenewedBatch { ttls_s })
        }
        WireAnswer::Lease(pb::LeaseAnswer { exists, ttl_s, remaining_ms, keys }) => {
            Ok(Answer::TimeToLive(exists.then_some(TimeToLive { ttl_s, remaining_ms, keys })))
        }
        WireAnswer::Hash(pb::HashAnswer { hash, revision, compact_revision }) => {
            Ok(Answer::Hash(Hash { hash, revision, compact_revision }))
        }
        WireAnswer::Digests(report) => Ok(Answer::Digests(Box::new(report_from(report)))),
        WireAnswer::Members(list) => Ok(Answer::Members(Ok(members_from(&list)))),
        WireAnswer::ChangeRefused(number) => {
            let refusal = REFUSALS.iter().find(|(_, wire)| *wire as i32 == number);
            refusal.map(|(error, _)| Answer::Members(Err(*error))).ok_or(RequestError::Timeout)
        }
    }
}

pub(super) fn reply(answer: Result<Answer, RequestError>) -> pb::AskReply {
    let answer = match answer {
        Ok(Answer::Renewed { ttl_s }) => WireAnswer::RenewedTtlS(ttl_s),
        Ok(Answer::RenewedBatch { ttls_s }) => {
            let ttls_s = ttls_s.into_iter().map(|ttl_s| ttl_s.unwrap_or(0)).collect();
            WireAnswer::RenewedBatch(pb::RenewedBatch { ttls_s })
        }
        Ok(Answer::TimeToLive(None)) => WireAnswer::Lease(pb::LeaseAnswer::default()),
        Ok(Answer::TimeToLive(Some(TimeToLive { ttl_s, remaining_ms, keys }))) => {
            WireAnswer::Lease(pb::LeaseAnswer { exists: true, ttl_s, remaining_ms, keys })
        }
        Ok(Answer::Hash(Hash { hash, revision, compact_revision })) => {
            WireAnswer::Hash(pb::HashAnswer { hash, revision, compact_revision })
        }
        Ok(Answer::Digests(report)) => WireAnswer::Digests(report_to(*report)),
        Ok(Answer::Members(Ok(members))) => WireAnswer::Members(members_to(&members)),
        Ok(Answer::Members(Err(error))) => {
            let refusal = REFUSALS.iter().find(|(known, _)| *known == error);
            let (_, wire) = refusal.expect("the table has every refusal");
            WireAnswer::ChangeRefused((*wire).into())
        }
        Err(error) => WireAnswer::Failure(
            match error {
                RequestError::NoLeader => pb::Failure::NoLeader,
                RequestError::LeaderChanged => pb::Failure::LeaderChanged,
                RequestError::TooManyRequests => pb::Failure::TooManyRequests,
                RequestError::Stopped => pb::Failure::Stopped,
                RequestError::Timeout
                | RequestError::NeverLed
                | RequestError::Dropped
                | RequestError::TooLarge
                | RequestError::NoSpace => pb::Failure::Timeout,
            }
            .into(),
        ),
    };
    pb::AskReply { answer: Some(answer) }
}

pub(super) fn members_to(members: &[Member]) -> pb::MemberList {
    pb::MemberList { members: members.iter().map(Member::encode).collect() }
}

pub(super) fn members_from(list: &pb::MemberList) -> Vec<Member> {
    list.members.iter().filter_map(|member| Member::decode(member)).collect()
}

fn report_to(report: DigestReport) -> pb::DigestReport {
    let hash_to = |CompactionHash { hash, revision, compact_revision }| pb::HashAnswer {
        hash,
        revision,
        compact_revision,
    };
    pb::DigestReport {
        boot_id: report.boot_id,
        indexes: report.sums.keys().copied().collect(),
        sums: report.sums.into_values().collect(),
        compactions: report.compactions.into_iter().map(hash_to).collect(),
        finished_compaction: report.finished_compaction,
        lineage: report.lineage.map(Into::into),
        voters: report.voters,
        copy_confirmed_by: report.copy_confirmed_by,
    }
}

fn report_from(report: pb::DigestReport) -> DigestReport {
    let hash_from = |pb::HashAnswer { hash, revision, compact_revision }| CompactionHash {
        hash,
        revision,
        compact_revision,
    };
    DigestReport {
        boot_id: report.boot_id,
        sums: report.indexes.into_iter().zip(report.sums).collect(),
        compactions: report.compactions.into_iter().map(hash_from).collect(),
        finished_compaction: report.finished_compaction,
        lineage: report.lineage.map(Into::into),
        voters: report.voters,
        copy_confirmed_by: report.copy_confirmed_by,
    }
}

pub(super) fn hint(TraceHint { request_id, parent }: TraceHint) -> pb::TraceHint {
    pb::TraceHint { request_id, parent }
}

pub(super) fn hint_from(pb::TraceHint { request_id, parent }: pb::TraceHint) -> TraceHint {
    TraceHint { request_id, parent }
}
