//! Describes a cluster for people and tools.
//!
//! Each pass derives the conditions anew from its observation. A change of the evidence starts the next pass:
//!
//! | condition | evidence | a change shows through |
//! |---|---|---|
//! | `Available` | a linearizable member list, each member's status, a ready pod | watches; polls of the members every 10 s |
//! | `Ready`, `Degraded`, `Progressing` | the same, the plan, and each applied object | the same; polls of Secrets every 60 s |
//! | `Secure`, `RotatingCA` | the ports of the pods, a member's auth status, the Secrets | the same |
//! | `SlowDisk`, `Copied` | each member's rating of its disk; the member list | polls of the members |
//! | `SmallStorage` | the capacity in the status of each PVC | the watch of PVCs |
//! | `Hibernated`, `OutOfMemory` | the pods and their last exits | the watch of pods |
//! | `Stalled` | the validation, or the restore Job | the watch of clusters |
//!
//! A silent watch is replaced after 40 s, and all evidence is read again after an hour. A pass that fails or takes a
//! minute ends `Ready` at once, and the others if the failures last. Only alerts can report an operator that does not
//! run, or cannot reach the API server.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use k8s_openapi::jiff::{SignedDuration, Timestamp};

use super::desired::Cluster;
use super::observed::{Disk, Id, Member, Observed, Pod, quorum};
pub(super) use super::remarks::Remarks;
use super::remarks::{Found, absence, extended, out_of_space, remarked, with_hints};
use super::step::{Plan, Step, Wait};
use crate::api::bootstrap::RECOVERABLE;
use crate::api::cluster::{ClusterStatus, MemberStatus, Operation};
use crate::api::keys::CLUSTER_LABEL;
use crate::api::reasons;

/// The phase until all members serve for the first time.
const CREATING: &str = "Creating";
const SCALING: &str = "Scaling";
/// The phase while all members start as planned: after a hibernation, or on restored data.
const STARTING: &str = "Starting";
const ASLEEP: &str = "all members are stopped; their disks are kept";
/// The role of a member that does not answer.
const UNREACHABLE: &str = "Unreachable";
/// The time that a pod may take to end, or to start, before a planned restart counts as a problem.
const RESTART_TIME_MAX: SignedDuration = SignedDuration::from_mins(5);
/// The time in which a new pod usually gets its node and its volume. Until then, an obstacle is named but raises no alarm.
const SCHEDULING_TIME_MAX: SignedDuration = SignedDuration::from_secs(30);
/// The time in which the pod of a promoted member becomes ready.
const PROBE_TIME_MAX: SignedDuration = SignedDuration::from_mins(1);
/// The time for which the good conditions besides `Ready` outlast failing passes.
const UNOBSERVED_TIME_MAX: SignedDuration = SignedDuration::from_secs(20);

/// Everything that the status describes.
pub struct Facts<'a> {
    pub cluster: &'a Cluster,
    pub observed: &'a Observed,
    pub plan: &'a Plan,
    /// Objects that could not be applied.
    pub failures: &'a [String],
    pub generation: Option<i64>,
    /// Name of this operator process.
    pub operator: &'a str,
    pub now: Timestamp,
}

/// Returns the new status. `old` has the times at which conditions changed.
pub fn status(facts: &Facts, old: &ClusterStatus) -> ClusterStatus {
    status_with(facts, old, &Remarks::default())
}

pub(super) fn status_with(facts: &Facts, old: &ClusterStatus, remarks: &Remarks) -> ClusterStatus {
    let operation = operation(facts, old);
    let is_restarting = is_restarting(facts, old, remarks);
    let progressing = match facts.plan {
        Plan::Wait(wait) if is_restarting => restart_progress(facts, wait, remarks),
        _ => progress(facts, remarks, operation.as_ref()),
    };
    let observed = facts.observed;
    let members = members(facts, old);
    let ready = members.iter().filter(|member| member.healthy && member.role != "Learner").count();
    let is_new = old.phase.as_ref().is_none_or(|phase| phase == CREATING);
    let voters = members.len() - usize::from(observed.learner().is_some());
    let is_stopping = facts.cluster.wanted.hibernated && *facts.plan == Plan::Settled;
    let is_starting = ready < voters.max(1) && is_starting(facts, old, remarks);
    let routine = is_starting.then_some(STARTING).or(is_scaling(facts, old).then_some(SCALING));
    let may_lack_members = is_new || is_restarting || is_stopping || routine.is_some();
    let [mut is_ready, available, progressing, mut degraded] =
        conditions(facts, progressing, (ready, voters), may_lack_members);
    if !degraded.0 && available.0 && is_stuck(facts, remarks, is_new) {
        degraded = (true, "WaitingForPod", explained(available.2.clone(), facts, remarks));
    }
    if let Some(kill) = &remarks.out_of_memory {
        let messages = [Some(&mut is_ready.2), degraded.0.then_some(&mut degraded.2)];
        for message in messages.into_iter().flatten().filter(|it| !it.contains(kill)) {
            *message += &format!("; {kill}");
        }
    }
    if is_ready.0 {
        is_ready.2 = with_hints(is_ready.2, remarks, &members);
    }
    let mut phase = phase(facts, is_ready.0, available.0);
    if is_new && !["Ready", "Refused", "Paused", "Hibernated"].contains(&phase) {
        phase = CREATING;
    } else if !degraded.0 {
        phase = calm_phase(phase, routine);
    }
    let stalled = stalled(&is_ready);
    let conditions = [
        hibernated(facts).unwrap_or(("Ready", is_ready)),
        ("Available", available),
        ("Progressing", progressing),
        ("Degraded", degraded),
    ];
    ClusterStatus {
        observed_generation: facts.generation,
        phase: Some(phase.to_owned()),
        cluster_id: cluster_id(observed).map(|id| id.to_string()),
        leader: members.iter().find(|it| it.role == "Leader").map(|it| it.name.clone()),
        version: lowest_version(&members),
        ready_members: count(ready),
        replicas: count(members.len()),
        selector: Some(format!("{CLUSTER_LABEL}={}", facts.cluster.name)),
        operation,
        last_backup: old.last_backup.clone(),
        security: old.security.clone(),
        conditions: conditions
            .into_iter()
            .chain(copied(facts, old))
            .chain(stalled)
            .chain(remarked(facts.cluster, remarks))
            .map(|(type_, found)| {
                condition(&old.conditions, facts.generation, type_, found, facts.now)
            })
            .collect(),
        members,
    }
}

/// Returns whether members restart as planned: pods get a new template, and only the restarted member is missing.
///
/// This shapes only the status. The planner has its own gate for the next restart.
fn is_restarting(facts: &Facts, old: &ClusterStatus, remarks: &Remarks) -> bool {
    let Facts { cluster, observed, plan, now, .. } = facts;
    let desired = &cluster.wanted.template;
    let is_rolling = observed.set.as_ref().is_some_and(|set| set.settled_template.is_some())
        || observed.pods.values().any(|pod| pod.template != *desired)
        || matches!(plan, Plan::Wait(Wait::Updated { .. }));
    let is_held = **plan == Plan::Wait(Wait::Paused) || problem(facts).is_some();
    // A roll waits for every pod, also for a pod that has no voter yet.
    if !is_rolling || is_held || !observed.has_quorum || absent_joiners(facts).next().is_some() {
        return false;
    }
    let mut missing = observed.voters().filter(|voter| !member_status(facts, voter).healthy);
    let Some(member) = missing.next() else { return true };
    // A member that has failed once stays a problem until it serves, also between two crashes.
    if missing.next().is_some() || old.is("Degraded") {
        return false;
    }
    let is_recent = |time: Timestamp| now.duration_since(time) < RESTART_TIME_MAX;
    let is_step_recent = old.operation.as_ref().is_none_or(|step| is_recent(step.since.0));
    match member.ordinal.and_then(|ordinal| observed.pods.get(&ordinal)) {
        None => is_step_recent && remarks.obstacle.is_none(),
        Some(pod) if pod.is_terminating => is_step_recent && pod.node_lost_since.is_none(),
        Some(pod) => {
            let has_failed = pod.obstacle.is_some() || pod.disk != Disk::Fine;
            pod.template == *desired && !has_failed && is_recent(pod.created_at)
        }
    }
}

/// Returns the phase of a cluster that is not degraded. `routine` is the phase of its planned work.
fn calm_phase(phase: &'static str, routine: Option<&'static str>) -> &'static str {
    match (phase, routine) {
        (_, Some(routine @ STARTING)) | ("Degraded" | "Repairing", Some(routine)) => routine,
        ("Degraded", None) => "Updating",
        _ => phase,
    }
}

/// Returns whether the operator has stopped all members, and they return without an obstacle.
fn is_starting(facts: &Facts, old: &ClusterStatus, remarks: &Remarks) -> bool {
    let Facts { cluster, observed, plan, now, .. } = facts;
    let was_stopped = matches!(old.phase.as_deref(), Some("Hibernated" | "Restoring" | STARTING))
        || matches!(plan, Plan::Wait(Wait::Security { reason: "Restoring", .. }));
    let progressing =
        old.conditions.iter().find(|found| found.type_ == "Progressing" && found.status == "True");
    let is_overdue = progressing
        .is_some_and(|found| now.duration_since(found.last_transition_time.0) >= RESTART_TIME_MAX);
    let has_failed = |pod: &Pod| {
        let is_new = now.duration_since(pod.created_at) < SCHEDULING_TIME_MAX;
        pod.disk != Disk::Fine
            || pod.node_lost_since.is_some()
            || remarks.obstacle.is_some() && !is_new
    };
    let has_problem = is_overdue || old.is("Degraded") || observed.pods.values().any(has_failed);
    was_stopped && !cluster.wanted.hibernated && !cluster.spec.paused && !has_problem
}

/// Returns whether the cluster grows or shrinks as planned: all voters work, and only a promoted pod may be unready.
fn is_scaling(facts: &Facts, old: &ClusterStatus) -> bool {
    let Facts { cluster, observed, plan, now, .. } = facts;
    let desired = cluster.wanted.replicas;
    let is_resized = old.phase.as_deref() == Some(SCALING)
        || observed.set.as_ref().is_some_and(|set| set.replicas != desired)
        || observed.claims.range(desired..).next().is_some();
    let replaces_member =
        matches!(plan, Plan::Do(Step::RemoveMember { ordinal, .. }) if *ordinal < desired);
    let is_step_recent = old.operation.as_ref().is_some_and(|step| {
        step.error.is_none() && now.duration_since(step.since.0) < PROBE_TIME_MAX
    });
    let works = observed.has_quorum && observed.voters().all(|voter| observed.is_healthy(voter));
    is_resized && works && !replaces_member && (is_step_recent || !awaits_probe(facts))
}

/// Returns whether a voter works, but its pod is not ready.
fn awaits_probe(facts: &Facts) -> bool {
    let mut working = facts.observed.voters().filter(|voter| facts.observed.is_healthy(voter));
    working.any(|voter| !member_status(facts, voter).healthy)
}

/// Names the voters that do not serve.
fn absentees(facts: &Facts) -> Option<String> {
    let missing = facts.observed.voters().filter(|voter| !member_status(facts, voter).healthy);
    let describe = |voter: &Member| match voter.ordinal {
        Some(ordinal) => absence(facts.cluster, facts.observed, ordinal),
        None => voter.id.to_string(),
    };
    missing.map(describe).reduce(|others, next| format!("{others}; {next}"))
}

/// Returns the desired pods that have no voter yet, and do not run. The counts of serving members miss these pods.
fn absent_joiners<'a>(facts: &Facts<'a>) -> impl Iterator<Item = Option<&'a Pod>> + use<'a> {
    let observed = facts.observed;
    let desired =
        observed.set.as_ref().map_or(0, |set| set.replicas.min(facts.cluster.wanted.replicas));
    let joiners = (0..desired).filter(|at| observed.member(*at).is_none_or(|it| it.is_learner));
    joiners.map(|at| observed.pods.get(&at)).filter(|pod| pod.is_none_or(|pod| !pod.is_running))
}

/// Returns whether a lasting obstacle keeps a member from joining. A new cluster may still wait for new nodes.
fn is_stuck(facts: &Facts, remarks: &Remarks, is_new: bool) -> bool {
    let patience = if is_new { RESTART_TIME_MAX } else { SCHEDULING_TIME_MAX };
    absent_joiners(facts).any(|pod| match pod {
        Some(pod) => {
            let has_obstacle = pod.obstacle.is_some() || remarks.obstacle.is_some();
            has_obstacle
                && !pod.is_terminating
                && facts.now.duration_since(pod.created_at) >= patience
        }
        // Kubernetes has tried to create the pod, and a quota or a policy has refused it.
        None => {
            remarks.obstacle.is_some() && facts.observed.pods.values().all(|pod| pod.is_running)
        }
    })
}

/// Describes a wait during a planned restart, which needs no advice.
fn restart_progress(facts: &Facts, wait: &Wait, remarks: &Remarks) -> Found {
    let (reason, message) = match wait {
        Wait::Updated { ordinal } | Wait::Pod { ordinal } => {
            ("RestartingMember", format!("member {} restarts", facts.cluster.pod_name(*ordinal)))
        }
        _ => (wait.reason(), wait.message(facts.cluster)),
    };
    (true, reason, extended(message, known_obstacle(facts, remarks)))
}

/// Returns the condition that replaces `Ready` once a hibernated cluster has no pods.
///
/// Helm and Flux wait while `Ready` is false or unknown, and a true `Ready` promises members that serve.
fn hibernated(facts: &Facts) -> Option<(&'static str, Found)> {
    let is_stopped = facts.observed.pods.is_empty()
        && facts.observed.set.as_ref().is_none_or(|set| set.replicas == 0);
    let is_done = matches!(facts.plan, Plan::Settled | Plan::Wait(Wait::Paused));
    let is_asleep = facts.cluster.wanted.hibernated && is_stopped && is_done;
    (is_asleep && problem(facts).is_none())
        .then(|| ("Hibernated", (true, reasons::HIBERNATED, ASLEEP.to_owned())))
}

/// Returns the condition at which Helm and Flux stop waiting, because only a user can change the result.
fn stalled((_, reason, message): &Found) -> Option<(&'static str, Found)> {
    let is_final = [reasons::SPEC_REFUSED, reasons::RESTORE_FAILED].contains(reason);
    is_final.then(|| ("Stalled", (true, *reason, message.clone())))
}

/// Returns the condition `RotatingCA` for `status.security.rotation`.
pub(super) fn rotating(stage: Option<&String>) -> Found {
    match stage {
        Some(stage) => (true, "RotationRuns", stage.clone()),
        None => (false, "NoRotation", String::new()),
    }
}

/// Returns the condition `Copied`. Only a member list that names this cluster's own pods ends it.
fn copied(facts: &Facts, old: &ClusterStatus) -> Option<(&'static str, Found)> {
    let is_copy = match facts.plan {
        Plan::Wait(Wait::CopiedClaims { .. }) => true,
        _ if facts.observed.members.is_empty() => old.is("Copied"),
        _ => facts.observed.copied_from.is_some(),
    };
    is_copy.then(|| {
        (
            "Copied",
            (true, reasons::COPIED_VOLUMES, "the PVCs come from another namespace".to_owned()),
        )
    })
}

/// Returns the old status with the reason why the operator can do nothing for the cluster.
pub fn failed(
    old: &ClusterStatus,
    generation: Option<i64>,
    reason: &str,
    now: Timestamp,
) -> ClusterStatus {
    let mut new = old.clone();
    if old.phase.as_deref() == Some("Ready") {
        new.phase = Some("Unknown".to_owned());
    }
    // `Ready` gets the time of the first failure, even if it was false before.
    let mut earlier = old.conditions.clone();
    earlier.retain(|found| found.type_ != "Ready" || found.reason == reasons::RECONCILE_FAILED);
    let has_lasted = earlier.iter().any(|found| {
        found.type_ == "Ready"
            && now.duration_since(found.last_transition_time.0) >= UNOBSERVED_TIME_MAX
    });
    let expired = ["Available", "Secure", RECOVERABLE]
        .into_iter()
        .filter(|type_| has_lasted && old.is(type_));
    for (type_, state) in
        expired.map(|type_| (type_, "Unknown")).chain([("Ready", "False"), ("Degraded", "True")])
    {
        new.conditions.retain(|condition| condition.type_ != type_);
        let found = (state, reasons::RECONCILE_FAILED.to_owned(), reason.to_owned());
        new.conditions.push(condition_in(&earlier, generation, type_, found, now));
    }
    new
}

/// Returns whether all members have served together once.
pub(super) fn has_served(status: &ClusterStatus) -> bool {
    status.cluster_id.is_some() && status.phase.as_deref() != Some(CREATING)
}

fn lowest_version(members: &[MemberStatus]) -> Option<String> {
    let numbers = |version: &String| version.split('.').map(|part| part.parse().ok()).collect();
    let versions = members.iter().filter_map(|member| member.version.clone());
    versions.min_by_key(|version| -> Vec<Option<u32>> { numbers(version) })
}

fn count(members: usize) -> i32 {
    i32::try_from(members).unwrap_or(i32::MAX)
}

/// Returns the ID of the cluster. It changes only when a survivor has started the cluster again, and the members of
/// the lost cluster have no leader.
pub fn cluster_id(observed: &Observed) -> Option<Id> {
    // A learner names its last leader for ever, so only a voter shows that the lost cluster is back.
    let is_led = observed.reports.values().any(|report| {
        let is_reliable = !report.is_learner || observed.recovery.is_none();
        is_reliable && report.leader.is_some() && Some(report.cluster) == observed.cluster_id
    });
    if is_led {
        return observed.cluster_id;
    }
    let formed = |report: &super::observed::Report| report.leader.map(|_| report.cluster);
    if let Some(recovery) = &observed.recovery {
        let survivor = observed.credible_report(recovery.survivor).and_then(formed);
        return survivor.filter(|id| *id != recovery.cluster).or(observed.cluster_id);
    }
    // Without a seed, the disks come from a deleted cluster, and maybe too few of them for a leader.
    let found = |report| formed(report).or((!observed.seed_exists).then_some(report.cluster));
    let mut reports = observed.reports.keys().filter_map(|at| observed.credible_report(*at));
    observed.cluster_id.or_else(|| reports.find_map(found))
}

fn members(facts: &Facts, old: &ClusterStatus) -> Vec<MemberStatus> {
    // Without any answer, there is no member list.
    if facts.observed.members.is_empty() && !facts.cluster.wanted.hibernated {
        let silent = |member: MemberStatus| MemberStatus {
            role: UNREACHABLE.to_owned(),
            healthy: false,
            lag: None,
            ..member
        };
        return old.members.iter().cloned().map(silent).collect();
    }
    let mut members: Vec<&Member> = facts.observed.members.iter().collect();
    members.sort_by_key(|member| member.ordinal);
    members.into_iter().map(|member| member_status(facts, member)).collect()
}

fn member_status(facts: &Facts, member: &Member) -> MemberStatus {
    let observed = facts.observed;
    let report = observed.report(member);
    let role = match report {
        None => UNREACHABLE,
        Some(report) if report.leader == Some(member.id) => "Leader",
        Some(_) if member.is_learner => "Learner",
        Some(_) => "Follower",
    };
    let name = match member.ordinal {
        Some(ordinal) => facts.cluster.pod_name(ordinal),
        None => "unknown".to_owned(),
    };
    let pod = member.ordinal.and_then(|ordinal| observed.pods.get(&ordinal));
    MemberStatus {
        name,
        id: member.id.to_string(),
        role: role.to_owned(),
        version: pod.and_then(|pod| pod.tag.clone()),
        healthy: observed.is_healthy(member)
            && pod.is_some_and(|pod| pod.is_ready || member.is_learner),
        lag: observed.lag(member).and_then(|lag| i64::try_from(lag).ok()),
        db_size: report.map(|report| report.db_size),
        node: pod.and_then(|pod| pod.node.clone()),
    }
}

fn conditions(
    facts: &Facts,
    progressing: Found,
    (ready, voters): (usize, usize),
    may_lack_members: bool,
) -> [Found; 4] {
    let wanted = facts.cluster.wanted.replicas as usize;
    // A promoted member votes before its pod is ready. The client Service needs only one ready pod.
    let voting = facts.observed.voters().filter(|voter| facts.observed.is_healthy(voter)).count();
    let is_available = facts.observed.has_quorum && voting >= quorum(voters) && ready > 0;
    let serving = format!("{ready} of {voters} members serve");
    let reason = if is_available { "QuorumServes" } else { "NoQuorum" };
    let available = (is_available, reason, serving.clone());
    let problem = problem(facts);
    let has_no_plan = matches!(facts.plan, Plan::Settled | Plan::Wait(Wait::Paused));
    let is_complete = is_available && ready == wanted && voters == wanted && has_no_plan;
    let is_ready = match (&problem, is_complete) {
        (Some((reason, message)), _) => (false, *reason, message.clone()),
        (None, true) => (true, "AllMembersServe", format!("all {wanted} members serve")),
        (None, false) => (false, progressing.1, progressing.2.clone()),
    };
    let degraded = match problem {
        Some((reason, message)) => (true, reason, message),
        None if !may_lack_members && ready < voters => {
            match absentees(facts).filter(|_| is_available) {
                Some(absentees) => {
                    (true, "MembersMissing", format!("{serving}; missing: {absentees}"))
                }
                None => (true, if is_available { "MembersMissing" } else { "NoQuorum" }, serving),
            }
        }
        None => (false, "NoProblem", String::new()),
    };
    [is_ready, available, progressing, degraded]
}

/// Returns what a person has to look at.
fn problem(facts: &Facts) -> Option<(&'static str, String)> {
    if let Some(mistake) = facts.cluster.mistakes.first() {
        return Some((reasons::SPEC_REFUSED, mistake.clone()));
    }
    let needs_help = |wait: &Wait| {
        matches!(
            wait,
            Wait::ForeignClaims { .. }
                | Wait::NameTaken
                | Wait::CopiedClaims { .. }
                | Wait::CopiedVolumes { .. }
                | Wait::Exited { .. }
                | Wait::RestoreFailed { .. }
                | Wait::PeerUrl { .. }
                | Wait::DeletedDisk { .. }
                | Wait::UnknownLearner { .. }
                | Wait::AllDisksLost
                | Wait::NoQuorum { lost_cluster: Some(_) }
                | Wait::Survivor { .. }
                | Wait::Security { needs_help: true, .. }
        )
    };
    match facts.plan {
        Plan::Wait(wait) if wait.reason() == reasons::DISK_ROLLED_BACK => {
            let failure = facts.failures.first().cloned();
            Some((wait.reason(), extended(wait.message(facts.cluster), failure)))
        }
        // A Certificate that was not applied explains its missing Secret.
        Plan::Wait(Wait::Security { .. }) if !facts.failures.is_empty() => {
            Some((reasons::APPLY_FAILED, facts.failures[0].clone()))
        }
        Plan::Wait(wait @ Wait::NoQuorum { .. }) if let Some(text) = held_recovery(facts) => {
            Some((wait.reason(), text))
        }
        Plan::Wait(wait) if needs_help(wait) => Some((wait.reason(), wait.message(facts.cluster))),
        _ if facts.observed.own_reports().any(|report| report.is_full) => {
            Some((reasons::OUT_OF_SPACE, out_of_space(facts.cluster)))
        }
        _ => facts.failures.first().map(|failure| (reasons::APPLY_FAILED, failure.clone())),
    }
}

/// Explains why a requested recovery waits. The usual message would only advise the request again.
fn held_recovery(Facts { cluster, observed, .. }: &Facts) -> Option<String> {
    let is_asked = cluster.wanted.recover.is_some_and(|id| Some(id) == observed.cluster_id);
    let survivor = observed.recovery.as_ref().map(|recovery| recovery.survivor);
    let stalled = observed.stalled_voters().filter(|at| Some(*at) != survivor);
    let pods = Vec::from_iter(stalled.map(|at| cluster.pod_name(at))).join(", ");
    (is_asked && !pods.is_empty()).then(|| {
        format!(
            "the recovery waits for members that respond without a working quorum, as when disks hang: {pods}; they may \
             have the last writes; if their disks are gone for good, power their nodes off"
        )
    })
}

fn progress(facts: &Facts, remarks: &Remarks, operation: Option<&Operation>) -> Found {
    match facts.plan {
        Plan::Do(step) => {
            let message = match operation.and_then(|operation| operation.error.as_ref()) {
                Some(error) => format!("cannot {step}: {error}"),
                None => step.to_string(),
            };
            (true, step.reason(), extended(message, known_obstacle(facts, remarks)))
        }
        Plan::Wait(wait) => {
            let is_stopped = matches!(wait, Wait::Paused | Wait::SpecRefused);
            (!is_stopped, wait.reason(), explained(wait.message(facts.cluster), facts, remarks))
        }
        Plan::Settled if facts.cluster.wanted.hibernated => {
            (false, reasons::HIBERNATED, ASLEEP.to_owned())
        }
        Plan::Settled if let Some(absentees) = absentees(facts) => {
            let message = format!("waiting for a member to answer: {absentees}");
            (true, "WaitingForMember", explained(message, facts, remarks))
        }
        Plan::Settled => (false, "Settled", "nothing is left to do".to_owned()),
    }
}

/// Returns the cause for which Kubernetes does not run a pod.
fn known_obstacle(Facts { cluster, observed, .. }: &Facts, remarks: &Remarks) -> Option<String> {
    let replicas = observed.set.as_ref().map_or(0, |set| set.replicas);
    let of_pod = |(ordinal, pod): (&u32, &Pod)| {
        Some(format!("{} cannot run: {}", cluster.pod_name(*ordinal), pod.obstacle.as_ref()?))
    };
    remarks.obstacle.clone().or_else(|| observed.pods.range(..replicas).find_map(of_pod))
}

/// Adds to a message why a pod does not run, or where to look for the cause.
fn explained(message: String, facts: &Facts, remarks: &Remarks) -> String {
    let Facts { cluster, observed, .. } = facts;
    let missing = || {
        let ordinal =
            (0..observed.set.as_ref()?.replicas).find(|at| !observed.pods.contains_key(at))?;
        let (pod, Cluster { name, namespace, .. }) = (cluster.pod_name(ordinal), cluster);
        Some(format!("if {pod} is not created, see `kubectl -n {namespace} describe sts {name}`"))
    };
    extended(message, known_obstacle(facts, remarks).or_else(missing))
}

/// Returns the word that `kubectl get` shows.
fn phase(facts: &Facts, is_ready: bool, is_available: bool) -> &'static str {
    let wanted = &facts.cluster.wanted;
    match facts.plan {
        _ if !facts.cluster.mistakes.is_empty() => "Refused",
        Plan::Wait(Wait::Paused) => "Paused",
        _ if wanted.hibernated => "Hibernated",
        _ if is_ready => "Ready",
        Plan::Wait(Wait::Unreachable { .. }) => "Unknown",
        Plan::Wait(Wait::Security { .. }) if !is_available => "Unknown",
        _ if !is_available => "NoQuorum",
        Plan::Do(Step::AddLearner { .. } | Step::Promote { .. } | Step::SetReplicas { .. })
        | Plan::Wait(Wait::Learner { .. }) => SCALING,
        Plan::Do(Step::RemoveMember { .. } | Step::DeleteClaim { .. })
        | Plan::Wait(Wait::Disk { .. }) => "Repairing",
        Plan::Do(_)
        | Plan::Wait(
            Wait::Updated { .. } | Wait::Controller | Wait::Security { needs_help: false, .. },
        ) => "Updating",
        _ => "Degraded",
    }
}

/// Adds the conditions `Secure` and `RotatingCA`.
pub(super) fn add_security_conditions(
    new: &mut ClusterStatus,
    old: &ClusterStatus,
    secure: Found,
    facts: &Facts,
) {
    let rotating = rotating(new.security.rotation.as_ref());
    for (type_, found) in [("Secure", secure), ("RotatingCA", rotating)] {
        new.conditions.push(condition(&old.conditions, facts.generation, type_, found, facts.now));
    }
}

pub(super) fn condition(
    old: &[Condition],
    generation: Option<i64>,
    type_: &str,
    found: Found,
    now: Timestamp,
) -> Condition {
    let (is_true, reason, message) = found;
    let status = if is_true { "True" } else { "False" };
    condition_in(old, generation, type_, (status, reason.to_owned(), message), now)
}

/// As [`condition`], with any status.
pub(super) fn condition_in(
    old: &[Condition],
    generation: Option<i64>,
    type_: &str,
    (status, reason, message): (&str, String, String),
    now: Timestamp,
) -> Condition {
    let before = old.iter().find(|condition| condition.type_ == type_);
    let since = before.filter(|condition| condition.status == status);
    Condition {
        type_: type_.to_owned(),
        status: status.to_owned(),
        reason,
        message,
        observed_generation: generation,
        last_transition_time: since
            .map_or(Time(now), |condition| condition.last_transition_time.clone()),
    }
}

/// Returns the step that is about to be taken, or the latest one while it has effects to wait for.
pub(super) fn operation(facts: &Facts, old: &ClusterStatus) -> Option<Operation> {
    match facts.plan {
        Plan::Do(step) => Some(Operation {
            what: step.to_string(),
            member: step.ordinal().map(|ordinal| facts.cluster.pod_name(ordinal)),
            since: Time(facts.now),
            by: facts.operator.to_owned(),
            error: old
                .operation
                .clone()
                .filter(|it| it.what == step.to_string())
                .and_then(|it| it.error),
        }),
        Plan::Wait(_) => old.operation.clone(),
        Plan::Settled => old.operation.clone().filter(|_| awaits_probe(facts)),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use serde_json::json;

    use super::*;
    use crate::cluster::build::tests::object;
    use crate::cluster::observed::{Claim, Recovery, Report, Set};
    use crate::cluster::step::Wait;
    use crate::cluster::validate::{Limits, validate};

    /// Returns the status of a cluster of three that served, and from which no member answers now.
    fn silent(plan: &Plan, members: Vec<Member>) -> ClusterStatus {
        let member = |name| json!({"name": name, "id": "1", "role": "Follower", "healthy": true});
        let old = ["demo-0", "demo-1", "demo-2"].map(member);
        let old = json!({"phase": "Ready", "members": old});
        let set =
            Set { replicas: 3, template: String::new(), settled_template: None, is_current: true };
        let facts = Facts {
            cluster: &validate(&object(), Limits::default()),
            observed: &Observed { set: Some(set), members, ..Observed::default() },
            plan,
            failures: &[],
            generation: None,
            operator: "",
            now: Timestamp::UNIX_EPOCH,
        };
        status(&facts, &serde_json::from_value(old).unwrap())
    }

    /// Three members that serve with an outdated template.
    pub(in crate::cluster) fn outdated() -> Observed {
        let mut observed =
            Observed { cluster_id: Some(Id(9)), has_quorum: true, ..Observed::default() };
        for ordinal in 0..3 {
            let id = Id(ordinal.into());
            observed.members.push(Member { id, ordinal: Some(ordinal), is_learner: false });
            let pod = Pod {
                uid: String::new(),
                template: "old".to_owned(),
                created_at: Timestamp::UNIX_EPOCH,
                is_running: true,
                is_ready: true,
                is_terminating: false,
                disk: Disk::Fine,
                node_lost_since: None,
                node: None,
                tag: None,
                obstacle: None,
            };
            observed.pods.insert(ordinal, pod);
            let report = Report {
                cluster: Id(9),
                member: id,
                leader: Some(Id(0)),
                is_learner: false,
                term: 1,
                last_log: (0, 0),
                applied: 1,
                db_size: 1,
                is_full: false,
            };
            observed.reports.insert(ordinal, report);
        }
        observed
    }

    fn after_ready(
        cluster: &Cluster,
        observed: &Observed,
        plan: &Plan,
        minute: i64,
    ) -> ClusterStatus {
        let now = Timestamp::UNIX_EPOCH + SignedDuration::from_mins(minute);
        let facts =
            Facts { cluster, observed, plan, failures: &[], generation: None, operator: "", now };
        status(&facts, &serde_json::from_value(json!({"phase": "Ready"})).unwrap())
    }

    #[test]
    fn promoted_member_counts_before_its_probe() {
        let cluster = validate(&object(), Limits::default());
        let mut observed = outdated();
        observed.members.pop();
        for (unready, is_available) in [(1, true), (0, false)] {
            observed.pods.get_mut(&unready).unwrap().is_ready = false;
            let status = after_ready(&cluster, &observed, &Plan::Wait(Wait::Controller), 0);
            assert_eq!(status.is("Available"), is_available);
        }
    }

    #[test]
    fn only_a_failing_restart_is_degraded() {
        let cluster = validate(&object(), Limits::default());
        let alarms = |wait: Wait, minute, change: &dyn Fn(&mut Observed)| {
            let mut observed = outdated();
            observed.reports.remove(&2);
            change(&mut observed);
            let status = after_ready(&cluster, &observed, &Plan::Wait(wait), minute);
            let is_calm = status.phase.as_deref() == Some("Updating")
                && !status.conditions[0].message.contains("kubectl");
            assert_ne!(is_calm, status.is("Degraded"), "{status:?}");
            !is_calm
        };
        fn pod(observed: &mut Observed) -> &mut Pod {
            observed.pods.get_mut(&2).unwrap()
        }
        let renew = |it: &mut Observed| pod(it).template.clone_from(&cluster.wanted.template);
        let updated = || Wait::Updated { ordinal: 2 };
        assert!(!alarms(Wait::Pod { ordinal: 2 }, 0, &|it| pod(it).is_terminating = true));
        assert!(!alarms(Wait::Controller, 0, &|it| drop(it.pods.remove(&2))));
        assert!(!alarms(updated(), 4, &renew));
        assert!(!alarms(Wait::Connection { from: 0, to: 2 }, 0, &|it| *it = outdated()));

        assert!(alarms(updated(), 5, &renew), "the pod starts for too long");
        assert!(alarms(Wait::Quorum { ordinal: 1 }, 0, &|_| ()), "the member was not restarted");
        assert!(alarms(updated(), 0, &|it| {
            renew(it);
            pod(it).obstacle = Some("no such image".to_owned());
        }));
    }

    /// Returns two voters that await a roll, and a third pod that has no node.
    fn without_third_node() -> Observed {
        let mut observed = outdated();
        let template = String::new();
        observed.set =
            Some(Set { replicas: 3, template, settled_template: None, is_current: true });
        observed.members.pop();
        observed.reports.remove(&2);
        let pod = observed.pods.get_mut(&2).unwrap();
        (pod.is_running, pod.is_ready) = (false, false);
        pod.obstacle = Some("0/2 nodes are available".to_owned());
        observed
    }

    #[test]
    fn planned_step_hides_no_obstacle() {
        let cluster = validate(&object(), Limits::default());
        let mut joining = without_third_node();
        joining.members.push(Member { id: Id(2), ordinal: Some(2), is_learner: true });
        let waits = [
            Wait::Pod { ordinal: 2 },
            Wait::Updated { ordinal: 1 },
            Wait::Controller,
            Wait::Learner { ordinal: 2 },
        ];
        for plan in waits.map(Plan::Wait).into_iter().chain([Plan::Do(Step::OfferTemplate)]) {
            for (observed, minute) in
                [(&without_third_node(), 0), (&without_third_node(), 1), (&joining, 1)]
            {
                let status = after_ready(&cluster, observed, &plan, minute);
                let [ready, _, _, degraded, storage] = &status.conditions[..] else {
                    panic!("{status:?}")
                };
                assert_eq!(storage.type_, "SmallStorage");
                let names_it = |text: &str| text.contains("demo-2 cannot run: 0/2 nodes");
                assert!(
                    names_it(&ready.message) && !ready.message.contains("restarts"),
                    "{ready:?}"
                );
                assert_eq!(
                    status.is("Degraded") && names_it(&degraded.message),
                    minute == 1,
                    "{plan:?}"
                );
            }
        }
    }

    #[test]
    fn failed_apply_hides_no_rollback() {
        for (reason, shown) in
            [("DiskRolledBack", "DiskRolledBack"), ("CertificateProblem", "ApplyFailed")]
        {
            let wait = Wait::Security { reason, message: String::new(), needs_help: true };
            let facts = Facts {
                cluster: &validate(&object(), Limits::default()),
                observed: &Observed { has_quorum: false, ..outdated() },
                plan: &Plan::Wait(wait),
                failures: &["a webhook has denied the request".to_owned()],
                generation: None,
                operator: "",
                now: Timestamp::UNIX_EPOCH,
            };
            let ready = &status(&facts, &ClusterStatus::default()).conditions[0];
            assert!(ready.reason == shown && ready.message.contains("webhook"), "{ready:?}");
        }
    }

    #[test]
    fn foreign_process_gives_no_cluster_id() {
        let lost = Recovery { cluster: Id(8), survivor: 0, created_at: Timestamp::UNIX_EPOCH };
        let live = Pod { is_ready: false, ..outdated().pods[&0].clone() };
        let terminating = Pod { is_terminating: true, ..live.clone() };
        let on_lost_node = Pod { node_lost_since: Some(Timestamp::UNIX_EPOCH), ..live.clone() };
        // Member 0 of cluster 9 responds at the pod's IP address. Without a recovery, the PVC is adopted.
        for (recovery, member, pod, expected) in [
            (Some(&lost), Some(Id(7)), &live, Some(Id(8))),
            (Some(&lost), Some(Id(0)), &live, Some(Id(9))),
            (Some(&lost), None, &live, Some(Id(9))),
            (None, Some(Id(7)), &terminating, None),
            (None, Some(Id(7)), &on_lost_node, None),
            (None, Some(Id(0)), &on_lost_node, Some(Id(9))),
            (None, Some(Id(7)), &live, Some(Id(9))),
        ] {
            let claim = Claim {
                uid: String::new(),
                foreign: None,
                member,
                tag: None,
                is_terminating: false,
            };
            let observed = Observed {
                cluster_id: recovery.map(|it| it.cluster),
                recovery: recovery.cloned(),
                claims: [(0, claim)].into(),
                pods: [(0, pod.clone())].into(),
                reports: [(0, outdated().reports[&0].clone())].into(),
                ..Observed::default()
            };
            assert_eq!(cluster_id(&observed), expected, "{observed:?}");
        }
    }

    #[test]
    fn foreign_alarm_is_not_reported() {
        let cluster = validate(&object(), Limits::default());
        for (id, is_reported) in [(9, true), (8, false)] {
            let mut observed = outdated();
            let full = Report { cluster: Id(id), is_full: true, ..observed.reports[&2].clone() };
            observed.reports.insert(2, full);
            let ready = &after_ready(&cluster, &observed, &Plan::Settled, 0).conditions[0];
            assert_eq!(ready.reason == "OutOfSpace", is_reported, "{ready:?}");
        }
    }

    #[test]
    fn hanging_disks_hold_a_recovery_open() {
        let mut cluster = validate(&object(), Limits::default());
        cluster.wanted.recover = Some(Id(9));
        let created_at = Timestamp::UNIX_EPOCH - SignedDuration::from_secs(1);
        let recovery = Some(Recovery { cluster: Id(9), survivor: 2, created_at });
        let mut observed = Observed { has_quorum: false, recovery, ..outdated() };
        observed.reports.get_mut(&2).unwrap().leader = None;
        assert!(!observed.is_recovery_declined());
        let wait = Plan::Wait(Wait::NoQuorum { lost_cluster: Some(Id(9)) });
        let ready = &after_ready(&cluster, &observed, &wait, 0).conditions[0];
        assert!(ready.message.contains("disks hang: demo-0, demo-1;"), "{ready:?}");
        observed.reports.values_mut().for_each(|report| report.leader = None);
        assert!(observed.is_recovery_declined(), "enough voters run for a quorum");
    }

    #[test]
    fn hibernated_replaces_ready_once_pods_are_gone() {
        let mut cluster = validate(&object(), Limits::default());
        cluster.wanted.hibernated = true;
        let ready = |status: &ClusterStatus| status.conditions.iter().any(|it| it.type_ == "Ready");
        let stopping = Observed { reports: Default::default(), ..outdated() };
        let stopping = after_ready(&cluster, &stopping, &Plan::Settled, 0);
        assert!(ready(&stopping) && !stopping.is("Hibernated") && !stopping.is("Degraded"));
        let asleep = after_ready(&cluster, &Observed::default(), &Plan::Settled, 0);
        assert!(!ready(&asleep) && asleep.is("Hibernated") && !asleep.is("Stalled"));
        cluster.mistakes.push("a validation error".to_owned());
        let refused = after_ready(&cluster, &Observed::default(), &Plan::Settled, 0);
        assert!(ready(&refused) && refused.is("Stalled"));
    }

    #[test]
    fn small_storage_only_adds_a_condition() {
        let sized = |size: &str, quota: &str| {
            let mut object = object();
            object.spec.storage.size.0 = size.to_owned();
            object.spec.config.quota_bytes.0 = quota.to_owned();
            after_ready(&validate(&object, Limits::default()), &outdated(), &Plan::Settled, 0)
        };
        let mut small = sized("8Gi", "2Gi");
        assert!(small.is("SmallStorage") && small.is("Ready") && !small.is("Degraded"));
        let warning = small.conditions.pop().unwrap();
        assert!(warning.message.ends_with("raise storage.size to 10Gi"), "{warning:?}");
        assert_eq!(small, sized("10Gi", "2Gi"));
        for (size, quota) in [("8Gi", "1536Mi"), ("10G", "2G"), ("large", "2Gi"), ("8Gi", "-1")] {
            assert!(!sized(size, quota).is("SmallStorage"), "{size} for {quota}");
        }
    }

    #[test]
    fn only_failing_scaling_is_degraded() {
        let cluster = validate(&object(), Limits::default());
        let phase = |plan: Plan, second, change: &dyn Fn(&mut Observed)| {
            let mut observed = outdated();
            observed
                .pods
                .values_mut()
                .for_each(|pod| pod.template.clone_from(&cluster.wanted.template));
            observed.pods.get_mut(&2).unwrap().is_ready = false;
            change(&mut observed);
            let step = json!({"what": "promote", "since": Timestamp::UNIX_EPOCH, "by": ""});
            let old =
                serde_json::from_value(json!({"phase": "Scaling", "operation": step})).unwrap();
            let facts = Facts {
                cluster: &cluster,
                observed: &observed,
                plan: &plan,
                failures: &[],
                generation: None,
                operator: "",
                now: Timestamp::from_second(second).unwrap(),
            };
            let new = status(&facts, &status(&facts, &old));
            assert_ne!(new.is("Degraded"), new.phase.as_deref() == Some("Scaling"));
            new.phase.unwrap()
        };
        let removal = |ordinal| Plan::Do(Step::RemoveMember { ordinal, id: Id(7) });
        assert_eq!(phase(Plan::Settled, 5, &|_| ()), "Scaling");
        assert_eq!(phase(removal(3), 5, &|_| ()), "Scaling");
        assert_eq!(phase(removal(2), 5, &|_| ()), "Repairing");
        assert_eq!(phase(Plan::Settled, 90, &|_| ()), "Degraded");
        assert_eq!(
            phase(Plan::Settled, 5, &|observed| observed.reports.retain(|at, _| *at != 1)),
            "Degraded"
        );
    }

    #[test]
    fn only_slow_waking_is_degraded() {
        let cluster = validate(&object(), Limits::default());
        let mut old = serde_json::from_value(json!({"phase": "Hibernated"})).unwrap();
        for (minute, phase) in [(0, "Starting"), (4, "Starting"), (5, "NoQuorum")] {
            let facts = Facts {
                cluster: &cluster,
                observed: &Observed {
                    reports: Default::default(),
                    has_quorum: false,
                    ..outdated()
                },
                plan: &Plan::Wait(Wait::NoQuorum { lost_cluster: None }),
                failures: &[],
                generation: None,
                operator: "",
                now: Timestamp::UNIX_EPOCH + SignedDuration::from_mins(minute),
            };
            old = status(&facts, &old);
            assert_eq!((old.phase.as_deref(), old.is("Degraded")), (Some(phase), minute == 5));
        }
    }

    #[test]
    fn lost_node_shows_with_its_repair_time() {
        let mut observed = outdated();
        observed.reports.remove(&1);
        let pod = observed.pods.get_mut(&1).unwrap();
        pod.node = Some("n2".to_owned());
        pod.node_lost_since = Some(Timestamp::UNIX_EPOCH);
        let status =
            after_ready(&validate(&object(), Limits::default()), &observed, &Plan::Settled, 1);
        assert_eq!(
            status.conditions[0].message,
            "waiting for a member to answer: demo-1 on node n2 lost its node at 1970-01-01T00:00:00Z, and the operator \
             replaces it at 1970-01-01T00:10:00Z"
        );
    }

    #[test]
    fn lasting_failures_end_available() {
        let ready =
            after_ready(&validate(&object(), Limits::default()), &outdated(), &Plan::Settled, 0);
        let first = failed(&ready, None, "forbidden", Timestamp::UNIX_EPOCH);
        assert!(first.is("Available") && !first.is("Ready") && first.phase != ready.phase);
        assert!(
            !failed(&first, None, "forbidden", Timestamp::from_second(30).unwrap()).is("Available")
        );
    }

    #[test]
    fn total_outage_is_degraded() {
        let status = silent(&Plan::Wait(Wait::NoQuorum { lost_cluster: None }), Vec::new());
        let degraded = &status.conditions[3];
        let found = (&*degraded.status, &*degraded.reason, &*degraded.message);
        assert_eq!(found, ("True", "NoQuorum", "0 of 3 members serve"));
    }

    #[test]
    fn settled_cluster_explains_missing_pod() {
        let member = Member { id: Id(1), ordinal: Some(0), is_learner: false };
        let ready = &silent(&Plan::Settled, vec![member]).conditions[0];
        assert!(ready.message.contains("describe sts demo"), "{}", ready.message);
    }
}
