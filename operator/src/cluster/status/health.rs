//! Describes the health of the members. This file defines what the main conditions mean:
//!
//! - `Available`: a quorum has confirmed the member list, and at least one voter's pod is ready.
//! - `Ready`: the cluster is available, exactly the desired members serve, there is no
//!   [problem](super::problems), and the operator has nothing left to do or a user has paused it.
//! - `Progressing`: the operator takes a step, or waits for something before it can take the next. It is false
//!   while the cluster is paused, or a refused spec keeps it from starting.
//! - `Degraded`: there is a problem, or a member is missing outside of [routine] work.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::members::{
    absentees, awaits_probe, cluster_id, explained, known_obstacle, lowest_version, members,
};
use super::problems::problem;
use super::remarks::{extended, remarked, with_hints};
use super::routine::{self, CREATING, SCALING, STARTING};
use super::situation::Situation;
use super::ways_out;
use crate::api::keys::CLUSTER_LABEL;
use crate::api::reasons;
use crate::api::v1alpha1::{ClusterStatus, MemberStatus, Operation};
use crate::cluster::decide::step::Plan;
use crate::cluster::decide::wait::Wait;
use crate::cluster::observed::quorum;
use crate::conditions::{Finding, condition};

const ASLEEP: &str = "all members are stopped; their disks are kept";

#[derive(Clone, Copy)]
struct Counts {
    voters: usize,
    /// The voters that are caught up, and whose pods are ready.
    serving: usize,
}

/// Returns the fields of the status that describe the members. `lastBackup` and `security` keep their old values.
pub(crate) fn describe(situation: &Situation) -> ClusterStatus {
    let Situation { cluster, observed, plan, remarks, old, generation, now, .. } = *situation;
    let operation = operation(situation);
    let members = members(situation);
    let counts = Counts {
        voters: members.len() - usize::from(observed.learner().is_some()),
        serving: members.iter().filter(|member| member.healthy && member.role != "Learner").count(),
    };

    // Find the planned work that explains missing members.
    let is_new = routine::is_new(old);
    let is_restarting = routine::is_restarting(situation);
    let is_stopping = cluster.desired.hibernated && *plan == Plan::Settled;
    let is_starting = counts.serving < counts.voters.max(1) && routine::is_starting(situation);
    let routine =
        is_starting.then_some(STARTING).or(routine::is_scaling(situation).then_some(SCALING));
    let may_lack_members = is_new || is_restarting || is_stopping || routine.is_some();

    // Derive the conditions.
    let progressing = match plan {
        Plan::Wait(wait) if is_restarting => restart_progress(situation, wait),
        _ => progress(situation, operation.as_ref()),
    };
    let available = available(situation, counts);
    let mut ready = ready(situation, counts, &available, &progressing);
    let lacks_voter = counts.serving < counts.voters && !may_lack_members;
    let mut degraded = degraded(situation, &available, lacks_voter, is_new);
    explain(&mut ready, &mut degraded, situation, &members);

    let mut phase = routine::phase(situation, ready.is_true, available.is_true);
    if is_new && !plan.is_held() && !["Ready", "Refused", "Hibernated"].contains(&phase) {
        phase = CREATING;
    } else if !degraded.is_true {
        phase = routine::calm_phase(phase, routine);
    }

    // Scripts wait for the first condition, so `Ready` has to stay there.
    let stalled = stalled(&ready);
    let first = hibernated(situation).unwrap_or(("Ready", ready));
    let main =
        [first, ("Available", available), ("Progressing", progressing), ("Degraded", degraded)];
    let findings =
        main.into_iter().chain(copied(situation)).chain(stalled).chain(remarked(cluster, remarks));
    ClusterStatus {
        observed_generation: generation,
        phase: Some(phase.to_owned()),
        cluster_id: cluster_id(observed).map(|id| id.to_string()),
        leader: members
            .iter()
            .find(|member| member.role == "Leader")
            .map(|leader| leader.name.clone()),
        version: lowest_version(&members),
        ready_members: count(counts.serving),
        replicas: count(members.len()),
        selector: Some(format!("{CLUSTER_LABEL}={}", cluster.name)),
        operation,
        last_backup: old.last_backup.clone(),
        security: old.security.clone(),
        conditions: findings
            .map(|(type_, found)| condition(&old.conditions, generation, type_, found, now))
            .collect(),
        members,
        ..ClusterStatus::default()
    }
}

/// Extends the messages of `Ready` and `Degraded` by causes and remedies that do not depend on their reasons.
fn explain(
    ready: &mut Finding,
    degraded: &mut Finding,
    situation: &Situation,
    members: &[MemberStatus],
) {
    let advice = if ready.is_true {
        ways_out::void_requests(situation)
    } else {
        ways_out::advice(situation)
    };
    for addition in situation.remarks.out_of_memory.iter().chain(&advice) {
        let messages =
            [Some(&mut ready.message), degraded.is_true.then_some(&mut degraded.message)];
        for message in messages.into_iter().flatten().filter(|message| !message.contains(addition))
        {
            *message += &format!("; {addition}");
        }
    }
    if ready.is_true {
        ready.message = with_hints(ready.message.clone(), situation.remarks, members);
    }
}

fn available(
    Situation { observed, .. }: &Situation,
    Counts { voters, serving }: Counts,
) -> Finding {
    // A promoted member votes before its pod is ready. The client Service needs only one ready pod.
    let voting = observed.voters().filter(|voter| observed.is_healthy(voter)).count();
    let is_available = observed.has_quorum && voting >= quorum(voters) && serving > 0;
    let reason = if is_available { "QuorumServes" } else { "NoQuorum" };
    Finding::new(is_available, reason, format!("{serving} of {voters} members serve"))
}

/// Returns the condition `Ready`. If the cluster is not ready but has no problem, the message repeats `Progressing`.
fn ready(
    situation: &Situation,
    counts: Counts,
    available: &Finding,
    progressing: &Finding,
) -> Finding {
    let desired = situation.cluster.desired.replicas as usize;
    let has_no_plan = *situation.plan == Plan::Settled || situation.plan.is_held();
    let has_all_members = counts.serving == desired && counts.voters == desired;
    match problem(situation) {
        Some((reason, message)) => Finding::no(reason, message),
        None if available.is_true && has_all_members && has_no_plan => {
            Finding::yes("AllMembersServe", format!("all {desired} members serve"))
        }
        None => Finding::no(progressing.reason, &progressing.message),
    }
}

/// Returns the condition `Degraded`. `lacks_voter` says that a voter is missing, and no routine work explains why.
fn degraded(
    situation: &Situation,
    available: &Finding,
    lacks_voter: bool,
    is_new: bool,
) -> Finding {
    let serving = available.message.clone();
    if let Some((reason, message)) = problem(situation) {
        Finding::yes(reason, message)
    } else if lacks_voter && !available.is_true {
        Finding::yes("NoQuorum", serving)
    } else if lacks_voter {
        let missing = absentees(situation).map(|absentees| format!("missing: {absentees}"));
        Finding::yes("MembersMissing", extended(serving, missing))
    } else if available.is_true && routine::is_stuck(situation, is_new) {
        Finding::yes("WaitingForPod", explained(serving, situation))
    } else {
        Finding::no("NoProblem", "")
    }
}

fn progress(situation: &Situation, operation: Option<&Operation>) -> Finding {
    match situation.plan {
        Plan::Do(step) => {
            let error = operation.and_then(|operation| operation.error.as_ref());
            let message = match error.filter(|_| !routine::is_refusal_usual(situation, step)) {
                Some(error) => format!("cannot {step}: {error}"),
                None => step.to_string(),
            };
            Finding::yes(step.reason(), extended(message, known_obstacle(situation)))
        }
        Plan::Wait(wait) => {
            let is_stopped = situation.plan.is_held() || *wait == Wait::SpecRefused;
            Finding::new(
                !is_stopped,
                wait.reason(),
                explained(wait.message(situation.cluster), situation),
            )
        }
        Plan::Settled if situation.cluster.desired.hibernated => {
            Finding::no(reasons::HIBERNATED, ASLEEP.to_owned())
        }
        Plan::Settled if let Some(absentees) = absentees(situation) => {
            let message = format!("waiting for a member to answer: {absentees}");
            Finding::yes("WaitingForMember", explained(message, situation))
        }
        Plan::Settled => Finding::no("Settled", "nothing is left to do".to_owned()),
    }
}

/// Describes a wait during a planned restart, which needs no advice.
fn restart_progress(situation: &Situation, wait: &Wait) -> Finding {
    let (reason, message) = match wait {
        Wait::Updated { ordinal } | Wait::Pod { ordinal } => (
            "RestartingMember",
            format!("member {} restarts", situation.cluster.pod_name(*ordinal)),
        ),
        _ => (wait.reason(), wait.message(situation.cluster)),
    };
    Finding::yes(reason, extended(message, known_obstacle(situation)))
}

/// Returns the condition that replaces `Ready` once a hibernated cluster has no pods.
///
/// Helm and Flux wait while `Ready` is false or unknown, and a true `Ready` promises members that serve.
fn hibernated(situation: &Situation) -> Option<(&'static str, Finding)> {
    let is_stopped = situation.observed.pods.is_empty()
        && situation.observed.set.as_ref().is_none_or(|set| set.replicas == 0);
    let is_done = *situation.plan == Plan::Settled || situation.plan.is_held();
    let is_asleep = situation.cluster.desired.hibernated && is_stopped && is_done;
    (is_asleep && problem(situation).is_none())
        .then(|| ("Hibernated", Finding::yes(reasons::HIBERNATED, ASLEEP.to_owned())))
}

/// Returns the condition `Copied`. Once set, it stays until a member list names this cluster's own pods.
fn copied(situation: &Situation) -> Option<(&'static str, Finding)> {
    let is_copy = match situation.plan {
        Plan::Wait(Wait::CopiedClaims { .. }) => true,
        _ if situation.observed.members.is_empty() => situation.old.is("Copied"),
        _ => situation.observed.copied_from.is_some(),
    };
    is_copy.then(|| {
        (
            "Copied",
            Finding::yes(
                reasons::COPIED_VOLUMES,
                "the PVCs come from another namespace".to_owned(),
            ),
        )
    })
}

/// Returns the condition at which Helm and Flux stop waiting, because only a user can change the result.
fn stalled(Finding { reason, message, .. }: &Finding) -> Option<(&'static str, Finding)> {
    let is_final = [reasons::SPEC_REFUSED, reasons::RESTORE_FAILED].contains(reason);
    is_final.then(|| ("Stalled", Finding::yes(reason, message)))
}

/// Returns the step that the operator is about to take or, while it waits for the effects, the previous step.
pub(crate) fn operation(situation: &Situation) -> Option<Operation> {
    match situation.plan {
        Plan::Do(step) => Some(Operation {
            what: step.to_string(),
            member: step.ordinal().map(|ordinal| situation.cluster.pod_name(ordinal)),
            since: Time(situation.now),
            by: situation.operator.to_owned(),
            error: situation
                .old
                .operation
                .clone()
                .and_then(|last| last.error.filter(|_| last.what == step.to_string())),
        }),
        Plan::Wait(_) => situation.old.operation.clone(),
        Plan::Settled => situation.old.operation.clone().filter(|_| awaits_probe(situation)),
    }
}

/// Returns since when the operator has repeated `operation` in vain. A wait in between begins the count again.
pub(super) fn refused_since(situation: &Situation, operation: Option<&Operation>) -> Option<Time> {
    let Situation { plan, old, now, .. } = situation;
    let is_repeated = matches!(plan, Plan::Do(_) | Plan::Wait(Wait::OtherOperator));
    let is_refused = operation.is_some_and(|operation| operation.error.is_some());
    (is_repeated && is_refused).then(|| old.refused_since.clone().unwrap_or(Time(*now)))
}

fn count(members: usize) -> i32 {
    i32::try_from(members).unwrap_or(i32::MAX)
}
