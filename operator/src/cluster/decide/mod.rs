//! Chooses what a reconcile does next. No other file chooses a step, so the model test drives all that can happen.
//!
//! The first row that applies decides:
//!
//! | situation | result |
//! |---|---|
//! | the spec has a `Hold` like `paused`, or another operator process is taking a step | wait |
//! | a restore under the same name has its data | a step of `restore` (earlier steps run beside those below) |
//! | members deny the operator | wait, unless the cluster is new and switches to TLS |
//! | the next PVC would get an outdated size, class or owner | recreate the StatefulSet |
//! | a new cluster would serve no data, or old data, beside its backups | wait at the `gate` |
//! | `members` has a step: form, recover, repair, roll or scale | that step, unless it could lose the data of an old `release` |
//! | a peer URL has the wrong scheme | change the scheme; this also precedes a new learner |
//! | otherwise | the reason of `members` or of TLS to wait, if there is one |

pub(crate) mod bootstrap;
pub(crate) mod evidence;
pub(crate) mod gate;
pub(super) mod growth;
pub(crate) mod members;
pub(crate) mod release;
pub(crate) mod replacement;
mod restore;
pub(super) mod rollback;
pub(crate) mod search;
pub(crate) mod step;
#[cfg(test)]
mod tests;
pub(crate) mod wait;

use k8s_openapi::jiff::{SignedDuration, Timestamp};

use self::members::plan;
use self::restore::{Next, Rules};
use self::step::{Plan, RestoreStep, Step};
use self::wait::Wait;
use super::desired::DesiredMembers;
use super::observed::{Observed, Ordinal, Set, UnboundClaims};
use super::secure::progress::{Progress, blocked};
use crate::api::reasons;
use crate::api::v1alpha1::{Hold, Phase, RestoreStatus};

/// The time after which a recorded step has certainly ended: the timeouts of the status write and of the step, plus a
/// margin of one second.
pub(crate) const STEP_TIME_MAX: SignedDuration = SignedDuration::from_secs(15);

/// The result of [`next_step`]. Only `plan` can affect the quorum.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Choice {
    pub(crate) plan: Plan,
    /// A step of a restore that cannot affect the members. So it neither waits for repairs nor delays them.
    pub(crate) preparation: Option<RestoreStep>,
    pub(crate) restore: Option<RestoreStatus>,
}

impl Choice {
    /// Returns whether the choice has no step of any kind. Cached objects may be stale, so a reconcile that has read
    /// them may act only on such a choice.
    pub(crate) fn is_idle(&self) -> bool {
        !matches!(self.plan, Plan::Do(_)) && self.preparation.is_none()
    }
}

/// Describes the time in which a restore stops the members and starts them on the restored data.
pub(crate) fn switching(restore: Option<&RestoreStatus>) -> Wait {
    let message = restore.map_or("the members stop", |status| &status.message);
    Wait::Switching { message: message.to_owned() }
}

/// Chooses at most one step that can affect the quorum, or the reason to wait.
pub(crate) fn next_step(progress: &Progress, now: Timestamp) -> Choice {
    let Progress { cluster, observed, has_files, .. } = *progress;
    let state = &observed.replacement;
    let (next, restore) =
        Rules { cluster, observed, state, has_certificates: has_files, now }.next();
    let only = |plan, restore| Choice { plan, preparation: None, restore };
    if let Some(hold) = cluster.spec.hold() {
        return only(Plan::Wait(Wait::Held(hold)), restore.map(|status| held(status, hold)));
    }
    // The other process recorded the time by its own clock, which may be ahead of ours. So compare the absolute value.
    let is_recent = |since| now.duration_since(since).abs() < STEP_TIME_MAX;
    if observed.changes.foreign_step_since.is_some_and(is_recent) {
        return only(Plan::Wait(Wait::OtherOperator), restore);
    }
    let members = || progress.amend(for_members(&cluster.desired, observed, now));
    match next {
        Next::Members => only(members(), restore),
        Next::Prepare(step) => Choice { preparation: Some(*step), ..only(members(), restore) },
        Next::Do(step) => only(Plan::Do(step), restore),
        Next::Wait => only(Plan::Wait(switching(restore.as_ref())), restore),
    }
}

/// Returns the voter whose removal is the next step, if a user has asked for that removal. Its clients move away first.
pub(crate) fn next_departure(
    desired: &DesiredMembers,
    observed: &Observed,
    now: Timestamp,
) -> Option<Ordinal> {
    let Plan::Do(Step::RemoveMember { ordinal, id }) = plan(desired, observed, now) else {
        return None;
    };
    let is_asked = desired.replace_member == Some(id) || ordinal >= desired.replicas;
    (is_asked && observed.voters().any(|voter| voter.id == id)).then_some(ordinal)
}

/// Returns the status of a restore that cannot go on during a hold.
fn held(mut status: RestoreStatus, hold: Hold) -> RestoreStatus {
    if !status.phase.is_final() {
        status.message = format!("the restore goes on once `{}` is false", hold.field());
    }
    if status.phase == Phase::Restoring {
        status.phase = Phase::Pending;
    }
    status
}

/// Plans for the members, without regard to TLS.
fn for_members(desired: &DesiredMembers, observed: &Observed, now: Timestamp) -> Plan {
    // Kubernetes creates PVCs from the StatefulSet's template, so replace an outdated template before any step that
    // leads to a new PVC.
    if observed.changes.is_set_outdated && may_recreate_set(desired, observed) {
        return Plan::Do(Step::RecreateSet);
    }
    // A copy of a cluster has a member list that names pods in another namespace. If a user asks to separate the copy,
    // treat that as a request for a recovery, until the survivor has a new cluster ID.
    let is_recovered =
        observed.recovery.as_ref().is_some_and(|it| Some(it.cluster) != observed.cluster_id);
    let mut desired = desired.clone();
    if desired.separates && observed.copied_from.is_some() && !is_recovered {
        desired.recover = observed.cluster_id;
    }
    let plan = plan(&desired, observed, now);
    let plan = observed.founding.gate.amend(plan, &desired, observed);
    match (plan, observed.founding.origin.clone()) {
        (Plan::Wait(Wait::ForeignClaims { uid }), Some(from)) => {
            Plan::Wait(Wait::CopiedClaims { uid, from })
        }
        // After a disk rollback the member list is outdated, and a recovery would choose its survivor from that list.
        (Plan::Wait(_) | Plan::Do(Step::StartRecovery { .. }), _)
            if let Some(advice) = &observed.risks.rollback_advice =>
        {
            Plan::Wait(Wait::RolledBack { message: advice.clone() })
        }
        (plan, _) => plan,
    }
}

/// Returns whether the operator may delete the StatefulSet in order to recreate it.
///
/// The operator may crash between the deletion and the creation. So the step is safe only if the next reconcile would
/// create the same StatefulSet. And while the StatefulSet is gone, nothing restarts a deleted pod, so the members must
/// have a quorum. If no PVC has ever been bound, there are no members to protect, and the outdated template may be the
/// very reason why.
pub(crate) fn may_recreate_set(desired: &DesiredMembers, observed: &Observed) -> bool {
    // During a roll, the StatefulSet is the only record of the template that worked.
    let is_calm = |set: &Set| {
        // A roll waits for a member whose PVC gets no volume, and that PVC may be waiting for the new StatefulSet. So the
        // step then goes ahead between two restarts. If the operator crashes in the middle of the step, the running pods
        // stay as they are, but a deleted pod comes back with the desired template.
        let may_be_stuck = observed.changes.unbound != UnboundClaims::None;
        set.settled_template.is_none() && (set.template == desired.template || may_be_stuck)
    };
    let would_return = !desired.is_refused
        && !desired.hibernated
        && observed.claims.values().all(|claim| claim.foreign.is_none());
    let is_safe = (observed.has_quorum || observed.changes.unbound == UnboundClaims::All)
        && observed.copied_from.is_none()
        && observed.set.as_ref().is_some_and(is_calm);
    is_safe && would_return
}

impl Progress<'_> {
    /// Adjusts the plan for the members to the state of TLS and auth. Repairs and rolls keep their priority.
    pub(crate) fn amend(&self, plan: Plan) -> Plan {
        let wait = match (&plan, self.move_peer_url()) {
            (Plan::Wait(Wait::OtherOperator), _) => None,
            _ if plan.is_held() => None,
            _ if self.denial().is_some() && !self.is_unlocking() => self.denial(),
            (Plan::Do(_), _) if self.observed.set.is_none() && !self.has_files => Some(blocked(
                reasons::CERTIFICATE_PROBLEM,
                self.problem.unwrap_or("no certificate exists yet"),
            )),
            (Plan::Settled | Plan::Wait(_) | Plan::Do(Step::AddLearner { .. }), Some(step)) => {
                return Plan::Do(step);
            }
            (Plan::Wait(Wait::Unreachable { .. } | Wait::Updated { .. }), _) => {
                self.failed_handshake()
            }
            (Plan::Settled, _) if !self.cluster.desired.hibernated => {
                self.failed_handshake().or_else(|| self.unfinished())
            }
            _ => None,
        };
        wait.map_or(plan, Plan::Wait)
    }

    /// Returns the step that corrects the scheme of a peer URL. The host stays the same, so the member keeps its pod.
    fn move_peer_url(&self) -> Option<Step> {
        let (observed, peer) = (self.observed, self.switches.peer);
        let member = self.misnamed()?;
        // If TLS between members fails, the switch must stop while a quorum can still reverse it.
        let is_risky = peer.waits_for_dialers() && peer.dials_tls();
        let is_sound = observed.risks.disconnected.is_empty()
            && !self.replies.has_stale_peers()
            && observed.voters().all(|it| observed.is_healthy(it));
        // A copied cluster may still reach the original's members, so the quorum that it reports may be the original's.
        let may_change = observed.has_quorum
            && observed.copied_from.is_none()
            && !self.cluster.desired.is_refused;
        (may_change && (is_sound || !is_risky))
            .then_some(Step::SetPeerScheme { ordinal: member.ordinal?, id: member.id })
    }
}
