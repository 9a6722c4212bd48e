//! Finds out whether a schedule can reach its target, long before its first run.
//!
//! Only a pod has the credentials. So a Job asks for a snapshot that does not exist, which every image can do and which
//! writes nothing. That Job always fails, and its error tells a missing snapshot from a missing bucket.

use k8s_openapi::api::batch::v1::Job;
use kube::ResourceExt as _;
use kube::api::ListParams;
use serde_json::json;

use super::apis::Apis;
use super::archiver::Archiver;
use super::outcome::{Outcome, end_of};
use super::state::{is_complete, is_finished};
use super::{job, volume};
use crate::api::added::{ExtendedBackup, ExtendedSchedule, TargetCheck};
use crate::api::backup::Target;
use crate::api::cluster::QuorateCluster;
use crate::api::keys::{CHECKS_LABEL, SETTINGS};
use crate::objects::{Find as _, belongs_to, create, delete_exactly, owned_by, refusal};
use crate::values::hash;

const SECONDS_MAX: i64 = 600;
/// Kubernetes deletes a failed check after this time, and the operator then starts the next check.
const RETRY_S: i32 = 60;

/// Starts the check, or returns its result. `backups` begins with the newest.
pub(super) async fn keep(
    schedule: &ExtendedSchedule,
    cluster: &QuorateCluster,
    backups: &[ExtendedBackup],
    archiver: &Archiver,
    apis: &Apis<'_>,
) -> kube::Result<TargetCheck> {
    let store = schedule.store();
    let latest = backups.iter().find(|backup| backup.status.as_ref().is_some_and(is_finished));
    // A failed backup changes the hash, so the target is checked again.
    let settings = hash(&json!([
        job::settings_hash(cluster, store),
        latest.map(ExtendedBackup::name_any),
        schedule.uid()
    ]));
    let old = schedule.extended_status().added.target_check.filter(|old| old.settings == settings);
    let old = old.unwrap_or(TargetCheck { settings, passed: false, problem: None });
    if old.passed {
        return Ok(old);
    }
    let is_proven = latest.is_some_and(|backup| {
        backup.status.as_ref().is_some_and(is_complete)
            && backup.annotations().get(SETTINGS) == Some(&job::settings_hash(cluster, store))
            && backup.creation_timestamp() >= schedule.creation_timestamp()
    });
    let name = format!("{}-check-{}", schedule.name_any(), old.settings);
    let current = delete_other_jobs(schedule, Some(name.as_str()).filter(|_| !is_proven), apis);
    let Some(job) = current.await? else {
        if is_proven {
            return Ok(TargetCheck { passed: true, problem: None, ..old });
        }
        let refused = start(schedule, cluster, &name, archiver, apis).await?;
        return Ok(TargetCheck { problem: refused.or(old.problem), ..old });
    };
    let Outcome { end, message, .. } = Outcome::of(&apis.context.client, &job).await?;
    let passed = message.as_ref().is_some_and(|error| lacks_only_the_file(error, store.target));
    // A sidecar keeps the Job running, so Kubernetes would not delete it.
    if passed || end != end_of(&job) {
        delete_exactly(&apis.jobs, &job).await?;
    }
    Ok(TargetCheck { passed, problem: message.or(old.problem).filter(|_| !passed), ..old })
}

/// Deletes the checks of a schedule, except the Job with this name. Returns that Job.
async fn delete_other_jobs(
    schedule: &ExtendedSchedule,
    name: Option<&str>,
    apis: &Apis<'_>,
) -> kube::Result<Option<Job>> {
    let checks = ListParams::default().labels(&format!("{CHECKS_LABEL}={}", schedule.name_any()));
    let mut current = None;
    for job in apis.jobs.find_all(&checks).await? {
        if job.metadata.name.as_deref() == name {
            current = Some(job);
        } else if belongs_to(&job, &schedule.uid().unwrap_or_default()) {
            delete_exactly(&apis.jobs, &job).await?;
        }
    }
    Ok(current)
}

/// Creates the Job. Returns the refusal of a quota or a policy.
async fn start(
    schedule: &ExtendedSchedule,
    cluster: &QuorateCluster,
    name: &str,
    archiver: &Archiver,
    apis: &Apis<'_>,
) -> kube::Result<Option<String>> {
    let store = schedule.store();
    let args = vec!["status".to_owned(), job::location(store.target, name)];
    let mut spec = job::running(cluster, store, args, 0);
    spec.backoff_limit = Some(0);
    spec.active_deadline_seconds = Some(SECONDS_MAX);
    spec.ttl_seconds_after_finished = Some(RETRY_S);
    // The archiver may have no pod yet, and could take the volume to another node first.
    if archiver.holds_volume {
        volume::share(&mut spec, store.target);
    }
    let namespace = schedule.namespace().unwrap_or_default();
    volume::join_archiver(&apis.context.client, &namespace, store.target, &mut spec).await?;
    let mut metadata = owned_by(schedule, name);
    metadata.labels = Some([(CHECKS_LABEL.to_owned(), schedule.name_any())].into());
    refusal(create(&apis.jobs, &Job { metadata, spec: Some(spec), status: None }).await)
}

/// Returns whether the target has answered that the snapshot does not exist.
fn lacks_only_the_file(error: &str, target: &Target) -> bool {
    if target.volume_claim.is_some() {
        return error.contains("cannot open") && error.contains("No such file");
    }
    // S3 and Google Cloud Storage share the first code, and Azure has the second.
    ["NoSuchKey", "BlobNotFound"].iter().any(|code| error.contains(code))
}
