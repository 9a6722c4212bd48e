//! Lists a target with a Job, so that only the kubelet reads the credentials.
//!
//! The Job has the settings of the cluster's other Jobs. Without a cluster, only the operator knows the image and the
//! user of the pods. It writes both on a paused placeholder, which has a random name and never gets a pod.

use std::time::Duration;

use k8s_openapi::api::batch::v1::{Job, JobSpec};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use k8s_openapi::jiff::Timestamp;
use quorate_proto::targets::Listing;
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::flags::url;
use super::objects::default_cluster;
use crate::api::keys::{DEFAULTS, IMAGE};
use crate::api::v1alpha1::{Image, QuorateCluster, Store, Target};
use crate::backup::job;
use crate::job_state::{JobFailure, JobState, LostNodes, command_exit};
use crate::plugin::cluster;
use crate::plugin::error::{Result, fail};
use crate::plugin::kinds::{Kind, WithStatus as _};
use crate::plugin::kubectl::Kubectl;
use crate::plugin::temporary::Temporary;
use crate::plugin::text::ValueExt as _;
use crate::plugin::wait::{self, BRIEF, OPERATOR, Poll};

const PREFIX: &str = "quorate-list";
/// Kubernetes deletes a finished Job after this time, if the plugin has lost its connection.
const FINISHED_SECONDS: i32 = 300;

/// Returns the listing, and the namespace of the Job. `image` replaces the image of the cluster's Jobs.
pub(super) fn list(
    kubectl: &Kubectl,
    mut cluster: QuorateCluster,
    target: &Target,
    image: Option<&Image>,
) -> Result<(Listing, String)> {
    // The scheduler would wait for this PVC. The caller needs no right to read it.
    if let Some(claim) = &target.volume_claim
        && let Ok(None) = kubectl.find::<PersistentVolumeClaim>(&claim.name)
    {
        return fail(format!("the PVC {} does not exist in this namespace", claim.name));
    }
    if let Some(image) = image {
        cluster.spec.jobs.get_or_insert_default().image = image.clone();
    } else if !cluster.metadata.annotations.iter().any(|it| it.contains_key(IMAGE)) {
        add_defaults(kubectl, &mut cluster, target)?;
    }
    let spec = spec(&cluster, target, kubectl.time_left());
    let manifest = json!({"apiVersion": "batch/v1", "kind": "Job", "spec": spec});
    let job = Temporary::create(kubectl, Job::RESOURCE, PREFIX, manifest)?;
    let listing = wait::until(kubectl, || poll(kubectl, &job.object, target))?;
    Ok((listing, job.object.text("/metadata/namespace").to_owned()))
}

/// Adds the annotations that the operator gives a new cluster.
fn add_defaults(kubectl: &Kubectl, cluster: &mut QuorateCluster, target: &Target) -> Result<()> {
    let mut manifest = default_cluster("");
    manifest["spec"]["paused"] = json!(true);
    // A cluster that awaits a restore gets no StatefulSet.
    manifest["spec"]["bootstrap"] =
        json!({"fromBackup": {"snapshot": {"name": PREFIX, "target": target}}});
    let placeholder = Temporary::create(kubectl, QuorateCluster::RESOURCE, PREFIX, manifest)?;
    let mut chosen = wait::until(kubectl, || {
        let found: QuorateCluster = kubectl.get(placeholder.object.name())?;
        Ok(match found.annotation(IMAGE) {
            Some(_) => Poll::Done(found.metadata.annotations.unwrap_or_default()),
            None => cluster::silent_operator(),
        })
    })?;
    chosen.retain(|key, _| [IMAGE, DEFAULTS].contains(&key.as_str()));
    cluster.metadata.annotations = Some(chosen);
    Ok(())
}

fn spec(cluster: &QuorateCluster, target: &Target, time_left: Duration) -> JobSpec {
    let path = job::path(target, "");
    let args = ["list", path.trim_end_matches('/'), "--write-out=json"].map(str::to_owned);
    let mut spec = job::running(cluster, Store::plain(target), args.into(), 0);
    job::share_volume(&mut spec, target);
    JobSpec {
        backoff_limit: Some(0),
        active_deadline_seconds: i64::try_from(time_left.as_secs() + 1).ok(),
        ttl_seconds_after_finished: Some(FINISHED_SECONDS),
        ..spec
    }
}

fn poll(kubectl: &Kubectl, job: &Value, target: &Target) -> Result<Poll<Listing>> {
    // The state of the Job only adds detail, so the caller needs no right to read the Job, or its nodes.
    let found = kubectl.find::<Job>(job.name());
    let pods: Vec<Pod> = kubectl.list(&cluster::job_selector(job.name()))?;
    if let Ok(Some(job)) = found {
        let state = JobState::of(&job, &pods, &LostNodes::new(), Timestamp::now());
        if state.failure == Some(JobFailure::Disruption) {
            let cause = state.describe_failure(&job, &pods).unwrap_or_default();
            return fail(format!("{cause}; repeat this command"));
        }
    }
    let Some(pod) = pods.first() else {
        return Ok(match warning(kubectl, job.uid()) {
            Some(refusal) => Poll::Blocked(format!("the Job gets no pod: {refusal}"), BRIEF),
            None => Poll::Blocked(format!("starting the Job {}", job.name()), OPERATOR),
        });
    };
    // A sidecar can keep the Job running, so the end of the container counts.
    if let Some(end) = command_exit(pod) {
        let logs = kubectl.run(&["logs", pod.name(), "--container", job::CONTAINER])?;
        return read(end.exit_code, end.reason.as_deref(), &logs).map(Poll::Done);
    } else if cluster::has_phase(pod, "Failed") {
        let message = pod.status().message.as_deref().unwrap_or_default();
        return fail(format!("pod {} failed: {message}", pod.name()));
    }
    let Some((text, patience)) = cluster::obstacle(pod) else {
        return Ok(Poll::Working(format!("listing {}", url(target))));
    };
    // Only an Event names a volume that cannot be mounted.
    Ok(match warning(kubectl, pod.uid()).filter(|warning| !text.contains(warning)) {
        Some(warning) => Poll::Blocked(format!("{text} ({warning})"), patience),
        None => Poll::Blocked(text, patience),
    })
}

/// Returns a warning about an object. It only adds detail, so the caller needs no right to list Events.
fn warning(kubectl: &Kubectl, uid: &str) -> Option<String> {
    let selector = format!("--field-selector=involvedObject.uid={uid},type=Warning");
    let events = kubectl.run(&["get", "events", &selector, "--output=json"]).ok()?;
    let events: Value = serde_json::from_str(&events).ok()?;
    Some(events.items("/items").last()?.text("/message").trim_start_matches("Error: ").to_owned())
}

/// Reads the logs of the container, which has exited for this reason.
fn read(exit_code: i32, reason: Option<&str>, logs: &str) -> Result<Listing> {
    if exit_code != 0 {
        let cause = logs.lines().chain(reason.filter(|reason| *reason != "Error"));
        return fail(cause.collect::<Vec<_>>().join("\n").trim_start_matches("Error: "));
    }
    // Any JSON object would pass for an empty listing.
    let mut lines = logs.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let listing = lines.find(|line| line["backups"].is_array());
    match listing.and_then(|listing| Listing::deserialize(listing).ok()) {
        Some(listing) => Ok(listing),
        None => fail("the logs of the Job have no complete listing; repeat this command"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plugin::error::Error;
    use crate::plugin::kinds::tests::object;

    #[test]
    fn job_expires_and_only_names_its_secret() {
        let jobs = json!({"image": {"repository": "r", "tag": "1"}, "podTemplate": {"serviceAccountName": "backups"}});
        let cluster: QuorateCluster = object(json!({"spec": {"jobs": jobs}}));
        let s3 = json!({"bucket": "b", "prefix": "$(p)", "credentialsSecretRef": {"name": "s"}});
        let target = serde_json::from_value(json!({"s3": s3})).unwrap();
        let job = json!(spec(&cluster, &target, Duration::from_secs(60)));
        assert_eq!([&job["activeDeadlineSeconds"], &job["ttlSecondsAfterFinished"]], [61, 300]);
        assert_eq!(job.text("/template/spec/serviceAccountName"), "backups");
        let container = job.at("/template/spec/containers/0");
        let args = ["snapshot", "list", "s3://b/$$(p)", "--write-out=json"];
        assert_eq!((&container["args"], container.text("/image")), (&json!(args), "r:1"));
        assert_eq!(container["envFrom"], json!([{"secretRef": {"name": "s"}}]));
    }

    #[test]
    fn only_a_whole_listing_counts() {
        let logs = "{\"level\":\"warn\"}\n{\"backups\":[{\"id\":\"a.db\"}]}\n";
        assert_eq!(read(0, None, logs).unwrap().backups[0].id, "a.db");
        for logs in ["", "{}", "\"id\":\"a.db\"}]}", "{\"backups\":[1]}"] {
            assert!(read(0, None, logs).is_err(), "{logs}");
        }
        assert_eq!(read(137, Some("OOMKilled"), "").unwrap_err().to_string(), "OOMKilled");
        assert!(matches!(read(1, Some("Error"), logs), Err(Error::Failed(_))));
    }
}
