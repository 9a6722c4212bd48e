//! Finds out whether a schedule can reach its target, long before its first run.
//!
//! Only a pod has the credentials. So a Job asks for a snapshot that does not exist, which writes nothing. With
//! [`CHECKS_TARGET_VARIABLE`], the Job succeeds if the target responds that the snapshot is missing.

use kube::ResourceExt as _;
use quorate_proto::jobs::{CHECKS_TARGET_VARIABLE, Fault};
use serde_json::json;

use super::draft::Draft;
use crate::api::keys::{CHECKS_LABEL, SETTINGS};
use crate::api::v1alpha1::{QuorateBackup, QuorateCluster, Target, TargetCheck};
use crate::backup::job;
use crate::backup::observed::Run;
use crate::backup::plan::Action;
use crate::backup::state::{has_ended, is_saved, old_release};
use crate::job_state::{End, JobFailure, NODE_PATIENCE};
use crate::owners::{belongs_to, owned_by, uncontrolled_job};
use crate::values::hash;

/// The deadline removes the pod, so it must leave time to report a pod that has waited too long for a node.
const SECONDS_MAX: i64 = NODE_PATIENCE.as_secs() + 300;
/// Kubernetes deletes a failed check after this time, and the operator then starts the next check.
const RETRY_S: i32 = 60;

/// Starts the check, or reports its result. `backups` begins with the newest.
pub(super) fn keep(draft: &mut Draft, cluster: &QuorateCluster, backups: &[&QuorateBackup]) {
    // An unsupported image may fail the check with a good target, and that must not hold up the first backup.
    if old_release(cluster).is_some() {
        draft.status.target_check = None;
        return;
    }
    let check = advance(draft, cluster, backups.iter().copied().find(|it| has_ended(it)));
    draft.health.fail("TargetFails", check.problem.clone());
    if !check.passed {
        draft.health.wait("CheckingTarget", "a Job checks the target");
    }
    draft.status.target_check = Some(check);
}

fn advance(
    draft: &mut Draft,
    cluster: &QuorateCluster,
    latest: Option<&QuorateBackup>,
) -> TargetCheck {
    let schedule = draft.schedule;
    let of_user = job::settings_hash(cluster, schedule.store());
    // A failed backup changes the hash, so the target is checked again.
    let settings = hash(&json!([of_user, latest.map(QuorateBackup::name_any), schedule.uid()]));
    let old = draft.status.target_check.take().filter(|old| old.settings == settings);
    let old = old.unwrap_or(TargetCheck { settings, passed: false, problem: None });
    if old.passed {
        return old;
    }
    let is_proven = latest.is_some_and(|backup| {
        is_saved(backup)
            && backup.annotations().get(SETTINGS) == Some(&of_user)
            && backup.creation_timestamp() >= schedule.creation_timestamp()
    });
    let name = format!("{}-check-{}", schedule.name_any(), old.settings);
    let mut current = None;
    for run in &draft.observed.jobs.checks {
        if run.job.name_any() == name && !is_proven {
            current = Some(run);
        } else if belongs_to(&run.job, &schedule.uid().unwrap_or_default()) {
            draft.plan.require(Action::delete(&run.job));
        }
    }
    if is_proven {
        return TargetCheck { passed: true, problem: None, ..old };
    }
    let Some(Run { job, outcome }) = current else {
        let refusal = start(draft, cluster, &name);
        let problem = refusal.map(|refusal| describe(&schedule.spec.target, None, &refusal));
        return TargetCheck { problem: problem.or(old.problem), ..old };
    };
    // The pod reports its end before the Job does, and may be gone afterwards.
    let passed = outcome.success.is_some() || outcome.end == Some(End::Complete);
    // An eviction says nothing about the target, so the next check starts at once. A check only reads.
    let failure = outcome.end.and(outcome.state.failure);
    if passed || outcome.state.never_ends() || failure == Some(JobFailure::Disruption) {
        draft.plan.require(Action::delete(job));
    }
    let message = outcome.message.as_deref();
    let message = message.map(|details| describe(&schedule.spec.target, outcome.fault, details));
    let problem = match failure {
        _ if passed => None,
        Some(JobFailure::Disruption) => old.problem,
        // The obstacle of the pod explains more than the deadline.
        Some(JobFailure::Deadline) => old.problem.or(message),
        _ => message.or(old.problem),
    };
    TargetCheck { passed, problem, ..old }
}

/// Words a problem of the check. `fault` is `None` if no pod has failed, for example because none could start.
///
/// The column of `kubectl get` keeps only about 50 characters of a long message, and a Job's error ends with its cause.
/// So the cause and the remedy come first, and the `details` follow.
fn describe(target: &Target, fault: Option<Fault>, details: &str) -> String {
    let summary = match (fault, job::credentials_secret(target)) {
        (Some(Fault::Denied), Some(secret)) => {
            format!(
                "access denied; check the Secret {secret} and the permissions of its credentials"
            )
        }
        (Some(Fault::Denied), None) if target.volume_claim.is_some() => {
            "access denied; check the file permissions in the PVC".to_owned()
        }
        (Some(Fault::Denied), None) => {
            "access denied; check the workload identity, or set credentialsSecretRef".to_owned()
        }
        (Some(Fault::MissingTarget), _) => {
            "the bucket does not exist; check spec.target".to_owned()
        }
        // A wrong region and an unreachable endpoint have no fault of their own.
        (Some(Fault::Other), _) if target.s3.is_some() => {
            "cannot read the bucket; check endpoint and region".to_owned()
        }
        _ => "the target cannot be used".to_owned(),
    };
    let outlook = match fault {
        Some(_) => format!("; the operator repeats the check {RETRY_S} s after each failure"),
        None => String::new(),
    };
    format!("{summary}: {details}{outlook}")
}

/// Creates the Job. Returns the refusal of a quota or a policy.
fn start(draft: &mut Draft, cluster: &QuorateCluster, name: &str) -> Option<String> {
    let store = draft.schedule.store();
    let args = vec!["status".to_owned(), job::location(store.target, name)];
    let mut spec = job::running(cluster, store, args, 0);
    job::set_variable(&mut spec, CHECKS_TARGET_VARIABLE, "true");
    spec.backoff_limit = Some(0);
    spec.active_deadline_seconds = Some(SECONDS_MAX);
    spec.ttl_seconds_after_finished = Some(RETRY_S);
    draft.place(&mut spec, store.target);
    let mut metadata = owned_by(draft.schedule, name);
    metadata.labels = Some([(CHECKS_LABEL.to_owned(), draft.schedule.name_any())].into());
    draft.plan.attempt(Action::create(&uncontrolled_job(metadata, spec)))
}
