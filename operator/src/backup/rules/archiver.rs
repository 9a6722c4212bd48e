//! Starts, updates and stops the archiver of a schedule, and reports its state.
//!
//! A failure here only becomes a problem in the status, so that the schedule's snapshots go on.

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{EnvVar, PodSpec};
use kube::ResourceExt as _;
use quorate_proto::jobs::{ArchiverStatus, Fault};
use serde_json::json;

use super::draft::{Draft, PATIENCE_S};
use crate::api::keys::{ARCHIVER_LABEL, ARCHIVER_PORT, KEY_VERSION, READ_ONLY_ROOT};
use crate::api::v1alpha1::QuorateCluster;
use crate::backup::archiver::{Form, deployment, pod_annotation};
use crate::backup::job::runs;
use crate::backup::observed::{Access, ArchiverPod, Restart, Surroundings};
use crate::backup::plan::{Action, Answer};
use crate::backup::state::{old_release, settings_error};
use crate::backup::window::{self, Gap, Observation};
use crate::backup::{job, names, settings};
use crate::owners::{belongs_to, is_orphan, to_apply};

/// The beginnings of the variables that choose the server of a bucket.
const STORE_VARIABLES: [&str; 3] = ["AWS_", "AZURE_", "GOOGLE_"];
const EXCLUSIVE_VOLUME: &str = "an archiver would lock the Jobs out of a ReadWriteOncePod volume, so only snapshots are \
    saved; use another PVC or a bucket";

/// The text of a request that has failed.
type Failure = String;

/// Deletes an archiver that must not go on. Returns the Deployment that stays.
pub(super) fn stop_strays<'a>(draft: &mut Draft<'a>) -> Result<Option<&'a Deployment>, Failure> {
    let Some(found) = draft.observed.archiver.deployment.as_ref()? else { return Ok(None) };
    // A restored archiver would write to the archive of the original schedule.
    let is_restored = is_orphan(found) && found.labels().contains_key(ARCHIVER_LABEL);
    // The update that adds the key may be refused. With the key a new archive begins anyway.
    let is_plain =
        is_own(draft, found) && job::ignores_key(&found.spec.template, draft.schedule.store());
    if is_restored || is_plain {
        return delete(draft, found).map(|()| None);
    }
    Ok(Some(found))
}

fn is_own(draft: &Draft, deployment: &Deployment) -> bool {
    belongs_to(deployment, &draft.schedule.uid().unwrap_or_default())
}

fn delete(draft: &mut Draft, deployment: &Deployment) -> Result<(), Failure> {
    match draft.plan.tolerate(Action::delete(deployment)) {
        Answer::Refused(error) | Answer::Failed(error) => Err(error),
        Answer::Done | Answer::Unchanged => Ok(()),
    }
}

/// Returns the archive in which the save Jobs record their snapshots.
///
/// `found` is the result of [`stop_strays`]. `cluster` is `None` while the operator suspends the schedule.
pub(super) fn keep(
    draft: &mut Draft,
    found: Result<Option<&Deployment>, Failure>,
    cluster: Option<&QuorateCluster>,
) -> Option<String> {
    let schedule = draft.schedule;
    let observation = found.and_then(|found| run(draft, found, cluster));
    let old = draft.status.continuous.take();
    schedule.spec.continuous.as_ref()?;
    let observation = observation.unwrap_or_else(|error| {
        Observation::Stopped(Some(format!("the operator cannot keep the archiver: {error}")))
    });

    // Take over the archiver's figures. Another archive begins without defects.
    let location = names::archive_location(schedule);
    let (mut gaps, mut defects) = (None, None);
    if let Observation::Answered { report, .. } = &observation {
        gaps = Some(window::gaps(&report.ranges));
        defects = report.defects;
    }
    let has_answered = gaps.is_some();
    let names = (names::archive_name(schedule), location.clone());
    let mut new = window::status(names, old.as_ref(), observation, draft.now);
    if let Some(gaps) = gaps.filter(|_| old.as_ref() != Some(&new)) {
        new.gap_seconds = gaps.iter().map(|gap| gap.length_s).reduce(i64::saturating_add);
        new.last_gap = gaps.last().map(Gap::describe);
    }
    if has_answered {
        new.defects = defects;
    }
    new.verification.take_if(|_| schedule.spec.verify.is_none());
    draft.status.continuous = Some(new);
    unproven_image(draft).is_none().then_some(location)
}

/// Returns the way up, if the image is unsupported and its archiver has stored nothing yet.
///
/// Such an image may know no archives, and would then fail each save that names one. So its snapshots stay outside.
fn unproven_image(draft: &Draft) -> Option<String> {
    let is_empty = draft.status.continuous.as_ref()?.to.is_none();
    draft.observed.cluster.as_ref().and_then(old_release).filter(|_| is_empty)
}

/// Adds the problem of the archiver to the findings.
pub(super) fn report(draft: &mut Draft) {
    let Some(archive) = &draft.status.continuous else { return };
    // The archiver goes on after a defect, and reports it until retention deletes the object.
    let has_defects = draft.status.continuous.as_ref().is_some_and(|it| it.defects > Some(0));
    let is_current = archive.lag_seconds.is_some_and(|lag_s| lag_s <= PATIENCE_S);
    if has_defects && is_current {
        draft.health.warn(archive.problem.clone());
    } else {
        draft.health.fail("ArchiverFails", archive.problem.clone());
    }
    let way_up = unproven_image(draft).filter(|_| archive.problem.is_some());
    draft.health.warn(way_up.map(|way_up| format!("only snapshots are saved; {way_up}")));
    if archive.to.is_none() {
        draft.health.wait("ArchiverStarting", "the archive has no restorable second yet");
    }
}

fn run(
    draft: &mut Draft,
    found: Option<&Deployment>,
    cluster: Option<&QuorateCluster>,
) -> Result<Observation, Failure> {
    let schedule = draft.schedule;
    if found.is_some_and(|found| !is_own(draft, found)) {
        return Ok(Observation::Stopped(Some(format!(
            "the Deployment {} belongs to something else; give the schedule another name",
            names::archiver(schedule)
        ))));
    }
    let stop = |draft: &mut Draft, problem| {
        found.map_or(Ok(()), |own| delete(draft, own)).map(|()| Observation::Stopped(problem))
    };
    let is_desired = schedule.spec.continuous.is_some() && !schedule.spec.suspend;
    let Some(cluster) = cluster.filter(|_| is_desired) else { return stop(draft, None) };
    let Surroundings { access, key_version, credentials, pod, must_await_turn } =
        draft.observed.archiver.surroundings.as_ref()?;
    if *access == Access::OnePod {
        return stop(draft, Some(EXCLUSIVE_VOLUME.to_owned()));
    }
    draft.holds_volume = *access == Access::OneNode;

    // The pod of an earlier archive or image may still run.
    let (location, image) = (names::archive_location(schedule), settings::image(cluster));
    let is_current =
        |pod: &PodSpec| job::subject(pod).as_ref() == Some(&location) && runs(pod, &image);
    let pod = pod.as_ref().filter(|pod| is_current(&pod.spec));
    let form = Form {
        holds_volume: draft.holds_volume,
        is_read_only: needs_read_only_root(found, pod),
        guards_plaintext: guards_plaintext(draft, found, &location),
        key_version: key_version.as_deref(),
        credentials: Some(credentials),
        is_admitted: pod.is_some_and(|pod| pod.fault != Some(Fault::Denied)),
    };
    // Invalid settings must not replace a pod that works.
    let mut refused = settings_error(cluster);
    let desired = deployment(schedule, cluster, found, form);
    draft.restart = match found {
        Some(found) if to_apply(json!(desired), Some(found)).is_none() => progress(found, pod),
        Some(found) if *must_await_turn && can_wait(found, &desired, pod) => Restart::AwaitsTurn,
        _ => Restart::Begins,
    };
    if refused.is_none() && draft.restart != Restart::AwaitsTurn {
        refused = apply(draft, &desired, found)?;
        if refused.is_some() && !form.is_read_only {
            let form = Form { is_read_only: true, ..form };
            refused = apply(draft, &deployment(schedule, cluster, found, form), found)?;
        }
    }
    if refused.is_some() {
        draft.restart = Restart::Needless;
    }
    let missing_key = schedule.store().encryption.filter(|_| key_version.is_none()).map(|key| {
        format!("the Secret {} of encryption.secretRef does not exist", key.secret_ref.name)
    });
    let problem = refused.map(|it| format!("its Deployment is refused: {it}")).or(missing_key);
    Ok(observation(draft, found, pod, problem))
}

/// The guard has no effect once the archive exists, so an archiver keeps it for that archive, instead of restarting.
fn guards_plaintext(draft: &Draft, found: Option<&Deployment>, location: &str) -> bool {
    let keeps_guard = found.map(|found| &found.spec.template).is_some_and(|template| {
        let archive = template.spec.as_ref().and_then(job::subject);
        job::guards_plaintext(template) && archive.as_deref() == Some(location)
    });
    keeps_guard || draft.guards_plaintext()
}

/// Returns the report of a pod that archives without a problem.
fn working(pod: Option<&ArchiverPod>) -> Option<&ArchiverStatus> {
    pod?.status.as_ref().filter(|status| status.problem.is_none() && !status.ranges.is_empty())
}

/// Returns whether an archiver would go on with the same cluster, archive and key, as after an upgrade of the operator.
///
/// New credentials can wait too, as long as the old ones work. Many schedules may share their Secret.
fn can_wait(found: &Deployment, desired: &Deployment, pod: Option<&ArchiverPod>) -> bool {
    let essentials = |deployment: &Deployment| {
        let pod = deployment.spec.template.spec.as_ref()?;
        let key_version = pod_annotation(deployment, KEY_VERSION).cloned();
        let container = job::container(pod)?;
        let names_store = |it: &&EnvVar| STORE_VARIABLES.iter().any(|of| it.name.starts_with(of));
        let server = Vec::from_iter(container.env.iter().flatten().filter(names_store));
        let volumes = pod.volumes.iter().flatten();
        let claims = Vec::from_iter(volumes.filter_map(|it| it.persistent_volume_claim.as_ref()));
        let store = json!([job::subject(pod), server, claims, container.env_from]);
        Some((job::endpoint(pod), store, key_version))
    };
    working(pod).is_some() && essentials(found) == essentials(desired)
}

/// Returns how far the pods have followed a Deployment that is as desired.
fn progress(deployment: &Deployment, pod: Option<&ArchiverPod>) -> Restart {
    let is_rolled_out = deployment.status.as_ref().is_some_and(|status| {
        status.observed_generation == deployment.metadata.generation
            && status.updated_replicas == status.replicas
    });
    let status = working(pod).filter(|_| is_rolled_out);
    status.map_or(Restart::Unfinished, |status| Restart::Archives { lag_s: status.lag_seconds })
}

/// Returns the refusal of a policy, if there is one.
fn apply(
    draft: &mut Draft,
    desired: &Deployment,
    found: Option<&Deployment>,
) -> Result<Option<String>, Failure> {
    let Some(manifest) = to_apply(json!(desired), found) else { return Ok(None) };
    match draft.plan.tolerate(Action::apply(desired, manifest, found)) {
        Answer::Failed(error) => Err(error),
        Answer::Refused(message) => Ok(Some(message)),
        Answer::Done | Answer::Unchanged => Ok(None),
    }
}

/// Returns whether a policy may have refused a writable root file system, or has made it read-only.
///
/// The author of a policy chooses its message, so every refusal of the pod counts.
fn needs_read_only_root(found: Option<&Deployment>, pod: Option<&ArchiverPod>) -> bool {
    found.is_some_and(|found| found.annotations().contains_key(READ_ONLY_ROOT))
        || found.and_then(replica_failure).is_some()
        || pod.is_some_and(|pod| pod.fault == Some(Fault::ReadOnlyScratch))
}

/// Returns the message of a quota or a policy that refuses the pod.
fn replica_failure(deployment: &Deployment) -> Option<String> {
    let conditions = deployment.status.as_ref()?.conditions.as_ref()?;
    conditions.iter().find(|it| it.type_.as_deref() == Some("ReplicaFailure"))?.message.clone()
}

fn observation(
    draft: &Draft,
    deployment: Option<&Deployment>,
    pod: Option<&ArchiverPod>,
    known_problem: Option<String>,
) -> Observation {
    let name = names::archiver(draft.schedule);
    let since =
        deployment.and_then(Deployment::creation_timestamp).map_or(draft.now, |time| time.0);
    let cause = match pod {
        Some(ArchiverPod { status: Some(status), fault, .. }) => {
            let mut report = status.clone();
            if let (Some(problem), Some(Fault::Denied)) = (&mut report.problem, fault) {
                *problem = format!(
                    "the target refuses its credentials; correct their Secret or their permissions: {problem}"
                );
            }
            report.problem = report.problem.or(known_problem);
            return Observation::Answered { report, since };
        }
        Some(pod) if pod.awaits_new_node && known_problem.is_none() => {
            return Observation::AwaitsNode { since };
        }
        Some(pod) => pod.cause.clone(),
        None => deployment.and_then(replica_failure),
    };
    Observation::Silent {
        cause: known_problem.or(cause),
        since,
        deployment: name,
        port: ARCHIVER_PORT,
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::jobs::ArchivedRange;
    use serde_json::{Value, from_value};

    use super::*;
    use crate::backup::tests::objects::schedule;

    #[test]
    fn only_harmless_changes_wait_for_a_turn() {
        let built = |tag: &str, target: Value| {
            let mut schedule = schedule("uid");
            schedule.spec.target = from_value(target).unwrap();
            let spec = json!({"storage": {"size": "1Gi"}, "image": {"tag": tag}});
            let cluster = QuorateCluster::new("demo", from_value(spec).unwrap());
            deployment(&schedule, &cluster, None, Form::default())
        };
        let bucket = |endpoint| json!({"s3": {"bucket": "b", "endpoint": endpoint}});
        let volume = |name| json!({"volumeClaim": {"name": name}});
        let mut status = ArchiverStatus::default();
        status.ranges.push(ArchivedRange::default());
        let pod = ArchiverPod {
            spec: PodSpec::default(),
            status: Some(status),
            cause: None,
            awaits_new_node: false,
            fault: None,
        };

        let found = built("0.8.0", bucket("https://a"));
        let upgraded = built("0.9.0", bucket("https://a"));
        assert!(can_wait(&found, &upgraded, Some(&pod)));
        assert!(!can_wait(&found, &upgraded, None), "the change may mend a broken archiver");
        assert!(!can_wait(&found, &built("0.8.0", bucket("https://b")), Some(&pod)));
        assert!(!can_wait(&built("0.8.0", volume("a")), &built("0.8.0", volume("b")), Some(&pod)));
    }
}
