//! Describes a cluster for people and tools, without any I/O. `build` returns the whole status, and `health` defines
//! what its main conditions mean.
//!
//! Each reconcile derives the conditions from its own observation. A change of the evidence triggers the next
//! reconcile:
//!
//! | condition | evidence | a change shows through |
//! |---|---|---|
//! | `Available` | a linearizable member list, each member's status, a ready pod | watches; member polls every 10 s |
//! | `Ready`, `Degraded`, `Progressing` | the same, the plan, each applied object | the same; Secret polls every 60 s |
//! | `Secure`, `RotatingCA` | the ports of the pods, a member's auth status, the Secrets | the same |
//! | `SlowDisk`, `Copied` | each member's rating of its disk; the member list | polls of the members |
//! | `Colocated` | the node of each pod; a list of all nodes that is at most ten minutes old | the watch of pods |
//! | `SmallStorage`, `OldStorageClass` | the capacity and the class of each PVC | the watch of PVCs |
//! | `StorageLimited` | the PVCs, a refused request, each member's live data | the same; member polls; a timer |
//! | `Hibernated`, `OutOfMemory` | the pods and their last exits | the watch of pods |
//! | `Withheld` | the report of a search Job, or of the restore Job | polls every 2 s |
//! | `TemplateEdited` | the StatefulSet's pod template | the watch of StatefulSets |
//! | `OldRelease` | the image tags; the release that each member reports | watches; polls of the members |
//! | `Stalled` | the validation, or the restore Job | the watch of clusters |
//!
//! The operator replaces a silent watch after 40 s, and reads all evidence again after an hour. If a reconcile fails or
//! takes a minute, `Ready` becomes false at once. The other good conditions become unknown if the failures last. An
//! operator that is down or cannot reach the API server cannot update the status, so only alerts report that.

mod backups;
pub(crate) mod health;
mod members;
mod origin;
mod problems;
pub(crate) mod remarks;
mod requests;
mod routine;
pub(crate) mod situation;
mod storage;
#[cfg(test)]
pub(super) mod tests;
mod ways_out;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use k8s_openapi::jiff::{SignedDuration, Timestamp};

#[cfg(test)]
pub(crate) use self::members::cluster_id;
use self::remarks::Remarks;
use self::routine::CREATING;
pub(crate) use self::situation::Inputs;
use self::situation::Situation;
use super::backend_quota;
use super::decide::step::{Plan, Step};
use super::decide::wait::{Wait, old_release};
use super::decide::{self, Choice, bootstrap};
use super::desired::Cluster;
use super::observed::Id;
use super::sizing::report::{RestoreNeed, STORAGE_LIMITED, Volumes, oversized};
use super::state::{JobRelease, Observation, Start, Subject};
use super::topology::MEMBERS_MIN;
use crate::api::reasons;
use crate::api::v1alpha1::{BootstrapPhase, BootstrapStatus, ClusterStatus, Phase, RECOVERABLE};
use crate::conditions::{Finding, condition, condition_in};
use crate::values::too_old;

/// The type of the condition which says that `bootstrap.fromBackup` has passed over a newer backup.
///
/// The restore Job's listing of the target is the evidence. A restore or `accept-bootstrap` clears the condition. It
/// never expires, because the cluster keeps running without the newer data.
pub(crate) const NEWER_BACKUP: &str = "NewerBackup";

/// Returns the next status of a cluster.
pub(crate) fn build(inputs: &Inputs) -> ClusterStatus {
    let Inputs { subject, seen, applied, choice, operator, now, .. } = *inputs;
    let Subject { object, children, cluster } = subject;
    let Observation { observed, start, .. } = seen;
    let replacement = &observed.replacement;
    let old = &object.status_or_default();
    let generation = object.metadata.generation;
    let volumes = Volumes::of(subject, seen, old, now);
    let limited = volumes.finding(applied.refused_expansion.as_deref());
    let limited = limited.or_else(|| oversized(cluster, volumes.live));
    let situation = Situation {
        cluster,
        observed,
        plan: &choice.plan,
        failures: &applied.failures,
        remarks: &remarks(inputs, old, limited.as_ref()),
        old,
        generation,
        operator,
        now,
    };

    // A restore and a repeated bootstrap consist of many short steps. The conditions describe each of them as one wait,
    // so that they do not flap. `operation` still records the step itself, because other operator processes rely on it.
    let mut bootstrap = start.bootstrap.next_status(cluster, observed, &choice.plan);
    let is_switch = matches!(choice.plan, Plan::Do(Step::Switch(_)));
    let described = match is_switch {
        true => Plan::Wait(decide::switching(choice.restore.as_ref())),
        false => described_start(inputs, bootstrap.as_mut()),
    };
    let health = health::describe(&Situation { plan: &described, ..situation });
    let operation = health::operation(&situation);

    // Complete the conditions.
    let mut conditions = health.conditions;
    if is_switch
        && let Some(step) = &operation
        && let Some(error) = &step.error
    {
        conditions[0].message = format!("cannot {}: {error}", step.what);
    }
    conditions.extend(further_conditions(inputs, old, limited));
    origin::amend(&mut conditions, inputs, &old.conditions);
    conditions.extend(colocated(inputs, old));
    conditions.extend(applied.forecast.condition(&old.conditions, generation, now));

    let is_restoring = is_restoring(choice, health.phase.as_deref());
    let inventory = &replacement.inventory;
    ClusterStatus {
        phase: if is_restoring { Some("Restoring".to_owned()) } else { health.phase },
        // The ID must outlast a restore, because an empty PVC could form a new cluster while the status has none.
        cluster_id: health.cluster_id.or(inventory.recorded_id.map(|id| id.to_string())),
        quota_bytes: backend_quota::for_status(cluster, seen, old.quota_bytes.as_ref()),
        refused_since: health::refused_since(&situation, operation.as_ref()),
        operation,
        security: inputs.security.clone(),
        requests: requests::next(inputs, old, &conditions),
        conditions,
        template: children.edits.status.clone(),
        storage: volumes.record(restore_need(inputs, old)),
        restore: choice.restore.clone(),
        bootstrap,
        backups: match &applied.schedules {
            Some(schedules) => Some(backups::summary(old, schedules).to_owned()),
            None => old.backups.clone(),
        },
        forecast: applied.forecast.result.clone(),
        former_clusters: inventory.former_clusters().iter().map(Id::to_string).collect(),
        revision_bound: Some(replacement.highest_revision).filter(|bound| *bound > 0),
        ..health
    }
}

/// Returns the conditions that do not depend on the plan. `limited` is the finding for [`STORAGE_LIMITED`].
fn further_conditions(
    inputs: &Inputs,
    old: &ClusterStatus,
    limited: Option<Finding>,
) -> Vec<Condition> {
    let Subject { object, cluster, .. } = inputs.subject;
    let rotating = match &inputs.security.rotation {
        Some(stage) => Finding::yes("RotationRuns", stage),
        None => Finding::no("NoRotation", ""),
    };
    let findings = [
        (NEWER_BACKUP, newer_backup(cluster, &inputs.seen.start, old)),
        (STORAGE_LIMITED, limited),
        (reasons::OLD_RELEASE, release(inputs.seen)),
        ("Secure", Some(inputs.secure.clone())),
        ("RotatingCA", Some(rotating)),
    ];
    let generation = object.metadata.generation;
    let conditions = findings.into_iter().filter_map(|(type_, found)| {
        Some(condition(&old.conditions, generation, type_, found?, inputs.now))
    });
    conditions.collect()
}

/// Returns the condition `OldRelease`, which the retention of backups obeys too. It is false only where a tag may mislead.
fn release(seen: &Observation) -> Option<Finding> {
    let omission = "removes no member, deletes no PVC or backup, and starts no recovery or restore";
    match (&seen.observed.risks.old_tag, &seen.job_release) {
        (Some(tag), _) => Some(Finding::yes("OldMembers", old_release(omission, tag))),
        (None, JobRelease::Old(tag)) => {
            let remedy = "so the operator deletes no backup; raise or remove jobs.image.tag";
            Some(Finding::yes("OldJobImage", format!("{}, {remedy}", too_old(tag))))
        }
        (None, JobRelease::OwnNumbers) => {
            Some(Finding::no(reasons::OWN_NUMBERS, "the image tags do not name Quorate's releases"))
        }
        (None, JobRelease::Supported) => None,
    }
}

/// Returns the facts that the size of a restore's PVC depends on, for a new cluster or a restore under the same name.
fn restore_need(Inputs { seen, choice, .. }: &Inputs, old: &ClusterStatus) -> RestoreNeed {
    if bootstrap::is_new(&seen.observed) {
        return RestoreNeed { goes_on: true, shortage: seen.start.shortage };
    }
    let Some(restore) = choice.restore.as_ref().filter(|restore| !restore.phase.is_final()) else {
        return RestoreNeed::default();
    };
    RestoreNeed {
        goes_on: old.restore.as_ref().is_some_and(|before| before.request == restore.request),
        shortage: seen.observed.replacement.job.as_ref().and_then(|job| job.shortage),
    }
}

/// Returns whether a restore has stopped the members. The phase then says so, unless the spec holds the restore up.
fn is_restoring(choice: &Choice, phase: Option<&str>) -> bool {
    let is_down = choice
        .restore
        .as_ref()
        .is_some_and(|restore| matches!(restore.phase, Phase::Stopping | Phase::Starting));
    let is_switch = matches!(choice.plan, Plan::Do(Step::Switch(_)));
    let is_held = choice.plan.is_held() || matches!(phase, Some("Refused" | "Hibernated"));
    (is_down || is_switch) && !is_held
}

/// Returns the plan that the conditions of a new cluster describe. A lost node replaces the message of `bootstrap` too,
/// because no Job works or tries again meanwhile.
fn described_start(inputs: &Inputs, bootstrap: Option<&mut BootstrapStatus>) -> Plan {
    let Observation { observed, start, .. } = inputs.seen;
    let plan = &inputs.choice.plan;
    let is_filling =
        matches!(plan, Plan::Wait(Wait::Restoring) | Plan::Do(Step::StartRestore { .. }));
    let Some(lost) = start.lost.as_ref().filter(|_| is_filling) else {
        let cluster = &inputs.subject.cluster;
        return start.bootstrap.described_plan(cluster, observed, plan, bootstrap.as_deref());
    };
    let phase = if lost.is_overdue { BootstrapPhase::Failed } else { BootstrapPhase::Running };
    if let Some(status) = bootstrap {
        status.phase = phase;
        status.message.clone_from(&lost.message);
    }
    Plan::Wait(Wait::Bootstrapping { phase, message: lost.message.clone() })
}

fn remarks(
    Inputs { subject, seen, applied, now, .. }: &Inputs,
    old: &ClusterStatus,
    limited: Option<&Finding>,
) -> Remarks {
    let Subject { children, cluster, .. } = subject;
    let release = release(seen).filter(|found| found.is_true);
    Remarks {
        obstacle: seen.start.obstacle.clone().or_else(|| children.obstacle.clone()),
        hint: applied.hint.clone().or_else(|| Some(limited.or(release.as_ref())?.message.clone())),
        out_of_memory: children.out_of_memory(),
        smallest_volume: children.smallest_volume(),
        waiting_raise: backend_quota::waiting_raise(cluster, seen),
        old_class: storage::old_class(cluster, children),
        unbound_claims: storage::unbound_claims(cluster, children),
        slow_disk: seen.slow_disks.condition(cluster),
        overdue: seen.outages.overdue.clone(),
        claim_generation: children.generation(),
        is_named_member_unknown: seen.is_named_member_unknown
            && !requests::is_replacement_complete(old, cluster.desired.replace_member),
        template_edit: children.edits.report(cluster, *now),
    }
}

/// Returns the condition `Colocated`. While pods restart, or the nodes are not listed yet, it stays as it is.
fn colocated(Inputs { subject, seen, now, .. }: &Inputs, old: &ClusterStatus) -> Option<Condition> {
    const TYPE: &str = "Colocated";
    let Subject { object, cluster, .. } = subject;
    if cluster.desired.hibernated || (cluster.desired.replicas as usize) < MEMBERS_MIN {
        return None;
    }
    let mut used = seen.observed.pods.values().filter_map(|pod| pod.node.as_ref());
    let is_complete =
        seen.observed.pods.len() == cluster.desired.replicas as usize && seen.observed.has_quorum;
    let Some(nodes) =
        seen.nodes.as_ref().filter(|nodes| is_complete && used.all(|name| nodes.has(name)))
    else {
        return old.true_condition(TYPE).cloned();
    };
    let is_class_untried =
        subject.children.is_class_untried(cluster.spec.storage.storage_class_name.as_ref());
    let found = nodes.colocation(cluster, &seen.observed, is_class_untried)?;
    Some(condition(&old.conditions, object.metadata.generation, TYPE, found, *now))
}

/// Returns the condition [`NEWER_BACKUP`]. The Job is deleted after the start, so only `old` remembers its warning.
fn newer_backup(cluster: &Cluster, start: &Start, old: &ClusterStatus) -> Option<Finding> {
    let kept = old.conditions.iter().find(|condition| condition.type_ == NEWER_BACKUP);
    let found =
        start.newer_backup.as_ref().map(|warning| bootstrap::newer_backup(cluster, warning));
    let message = kept.map(|condition| condition.message.clone()).or(found)?;
    (!start.is_data_settled).then(|| Finding::yes(NEWER_BACKUP, message))
}

/// The time for which `Available`, `Secure` and `Recoverable` stay true while reconciles fail.
const UNOBSERVED_TIME_MAX: SignedDuration = SignedDuration::from_secs(20);

/// Returns the old status with the reason why the operator can do nothing for the cluster.
pub(crate) fn after_failure(
    old: &ClusterStatus,
    generation: Option<i64>,
    reason: &str,
    now: Timestamp,
) -> ClusterStatus {
    let mut new = old.clone();
    if old.phase.as_deref() == Some("Ready") {
        new.phase = Some("Unknown".to_owned());
    }
    // The transition time of `Ready` measures how long reconciles have failed. So reset that time at the first failure,
    // even if `Ready` was already false for another reason.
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
pub(crate) fn has_served(status: &ClusterStatus) -> bool {
    status.cluster_id.is_some() && status.phase.as_deref() != Some(CREATING)
}
