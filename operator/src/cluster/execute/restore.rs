//! Takes the steps of a restore under the same name. `decide/restore.rs` has the rules, and explains why they are safe.

use std::time::Duration;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::batch::v1::{Job as KubeJob, JobSpec};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt as _;
use kube::api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions};
use quorate_proto::jobs::REPLACES_VARIABLE;
use serde_json::{Value, json};

use super::executor::{Executor, StepError};
use crate::api::keys::LAST_ENTRY;
use crate::api::v1alpha1::{Phase, RestoreStatus, Store};
use crate::backup::job;
use crate::backup::volume::join_archiver;
use crate::cluster::decide::Choice;
use crate::cluster::decide::step::RestoreStep;
use crate::cluster::inventory::Volume;
use crate::cluster::manifests::{claims, jobs};
use crate::cluster::observe::backups::key_of;
use crate::cluster::observe::lost_restore;
use crate::job_state;
use crate::objects::delete_params;

/// The timeout of a restore's preparation step, which delays the step for the members.
const PREPARATION_TIMEOUT: Duration = Duration::from_secs(3);

impl Executor<'_> {
    /// Takes the step that cannot affect the members, and adds a refusal to the status.
    pub(crate) async fn prepare_restore(&self, choice: &mut Choice) {
        self.end_retries().await;
        let Some(step) = &choice.preparation else { return };
        let result = tokio::time::timeout(PREPARATION_TIMEOUT, self.execute_restore(step)).await;
        let Ok(Err(error)) = result else { return };
        tracing::warn!(name = self.cluster.name, %step, %error, "restore step failed");
        if let Some(status) = choice.restore.as_mut().filter(|it| !it.phase.is_final()) {
            report_refusal(status, step, &error, &self.cluster.restore_name());
        }
    }

    /// Lets Kubernetes fail a restore Job whose command has failed too often. The next reconcile repeats a failed write.
    async fn end_retries(&self) {
        let Some(job) = &self.seen.start.exhausted_job else { return };
        let (api, name) = (self.api::<KubeJob>(), job.name_any());
        let (params, patch) = (PatchParams::default(), Patch::Merge(job_state::giving_up(job)));
        let result = tokio::time::timeout(PREPARATION_TIMEOUT, api.patch(&name, &params, &patch));
        if let Ok(Err(error)) = result.await {
            tracing::warn!(job = name, %error, "the retries of a Job were not ended");
        }
    }

    /// Fails while a pod of an earlier restore Job may still write to a PVC, as after a user has deleted that Job.
    pub(super) async fn check_unused(&self, claim: &str) -> Result<(), StepError> {
        let client = &self.context.client;
        let pods = lost_restore::pods_on(client, self.cluster, claim).await?;
        let Some(pod) = pods.first().map(Pod::name_any) else { return Ok(()) };
        let lost = lost_restore::find(client, self.cluster, claim, Timestamp::now()).await?;
        Err(StepError::TooEarly(match lost {
            Some(lost) => lost.message,
            None => format!("the pod {pod} of an earlier Job may still use {claim}"),
        }))
    }

    /// Records a failed request on the live PVCs, which outlast the status. Returns whether a PVC still lacks the
    /// record.
    pub(super) async fn note_failed_restore(&self, restore: Option<&RestoreStatus>) -> bool {
        let failed = restore.filter(|it| it.phase == Phase::Failed);
        let Some(RestoreStatus { request, .. }) = failed else { return false };
        let mut is_unfinished = false;
        for volume in self.seen.observed.replacement.inventory.live() {
            if volume.is_own
                && !volume.knows_failure_of(request)
                && let Err(error) =
                    self.patch_claim(volume, claims::with_failure(volume, request)).await
            {
                tracing::warn!(claim = volume.name, %error, "a failed restore was not recorded");
                is_unfinished = true;
            }
        }
        is_unfinished
    }

    // --- Steps -----------------------------------------------------------------------------------------------------

    pub(super) async fn execute_restore(&self, step: &RestoreStep) -> Result<(), StepError> {
        let Self { object, cluster, .. } = *self;
        let replacement = &self.seen.observed.replacement;
        match step {
            RestoreStep::Stage { generation, min_revision } => {
                let request = replacement.request.as_ref().map_or("", |request| &request.text);
                let claim = claims::staged(cluster, *generation, request, *min_revision);
                let claim = object.spec.common_metadata.added_to(&claim);
                self.api().create(&PostParams::default(), &claim).await?;
            }
            RestoreStep::StartReading { volume } => {
                self.start_job(volume, jobs::reading(object, volume)).await?;
            }
            RestoreStep::NoteEntry { volume, entry } => {
                self.patch_claim(volume, json!({"annotations": {LAST_ENTRY: entry.to_string()}}))
                    .await?;
            }
            RestoreStep::StartJob { volume, source: Some(source) } => {
                self.check_unused(&volume.name).await?;
                self.start_job(volume, jobs::returning(cluster, object, source, volume)).await?;
            }
            RestoreStep::StartJob { volume, source: None } => {
                self.check_unused(&volume.name).await?;
                self.start_filling(volume).await?;
            }
            RestoreStep::DeleteJob { uid } => {
                let same = Preconditions { uid: Some(uid.clone()), resource_version: None };
                let params = DeleteParams::background().preconditions(same);
                self.api::<KubeJob>().delete_opt(&cluster.restore_name(), &params).await?;
            }
            RestoreStep::Discard { volume } => {
                // A commit changes the PVC's resource version, so this precondition protects a PVC that has become
                // live.
                let params = exactly(Some(volume.uid.clone()), Some(volume.version.clone()));
                self.api::<PersistentVolumeClaim>().delete_opt(&volume.name, &params).await?;
            }
            RestoreStep::Commit { volume } => {
                self.patch_claim(
                    volume,
                    claims::committed(cluster, volume, replacement.job.as_ref()),
                )
                .await?
            }
            RestoreStep::Revoke { volume } => {
                self.patch_claim(volume, claims::revoked(cluster)).await?
            }
            RestoreStep::EndPod { ordinal, uid, is_forced } => {
                let params = delete_params(uid, is_forced.then_some(0));
                self.api::<Pod>().delete_opt(&cluster.pod_name(*ordinal), &params).await?;
            }
            RestoreStep::DeleteSet => {
                let set = self.children.set.as_ref().ok_or(StepError::NoSet)?;
                let params = exactly(set.uid(), set.resource_version());
                self.api::<StatefulSet>().delete_opt(&cluster.name, &params).await?;
            }
            RestoreStep::SetAside { volume, cluster } => {
                let request = replacement.inventory.restored().map(|(_, origin)| &origin.request);
                self.patch_claim(volume, claims::set_aside(*cluster, request)).await?;
            }
        }
        tracing::info!(name = cluster.name, namespace = cluster.namespace, %step, "restore step taken");
        Ok(())
    }

    /// Changes the metadata of a PVC, unless the PVC has changed since it was read.
    async fn patch_claim(&self, volume: &Volume, mut metadata: Value) -> kube::Result<()> {
        metadata["uid"] = json!(volume.uid);
        metadata["resourceVersion"] = json!(volume.version);
        let patch = Patch::Merge(json!({"metadata": metadata}));
        let api = self.api::<PersistentVolumeClaim>();
        api.patch(&volume.name, &PatchParams::default(), &patch).await.map(drop)
    }

    async fn start_job(&self, volume: &Volume, spec: JobSpec) -> kube::Result<()> {
        let job = jobs::job(self.cluster, volume, spec);
        let job = self.object.spec.common_metadata.added_to(&job);
        self.api().create(&PostParams::default(), &job).await.map(drop)
    }

    async fn start_filling(&self, staged: &Volume) -> kube::Result<()> {
        let Some((request, snapshot)) = &self.seen.restore_source else { return Ok(()) };
        let (client, namespace) = (&self.context.client, &self.cluster.namespace);
        let source = &request.backup;
        let key = key_of(client, namespace, source).await?;
        let store = Store { target: &snapshot.target, encryption: key.as_ref() };
        let into = jobs::destination(staged, source.archive.as_ref());
        let location = into.location(store.target, &snapshot.name);
        let mut spec = jobs::filling(self.cluster, self.object, store, location, &into);
        jobs::name_owner(&mut spec, self.cluster);
        if let Some(replaced) =
            self.seen.observed.replacement.request.as_ref().and_then(|request| request.replaces)
        {
            job::set_variable(&mut spec, REPLACES_VARIABLE, &replaced.to_string());
        }
        join_archiver(client, namespace, store.target, &mut spec).await?;
        self.start_job(staged, spec).await
    }
}

/// Shows a restore that cannot go on as `Pending`, so that its user can withdraw it. `job` is the name of its Job.
fn report_refusal(status: &mut RestoreStatus, step: &RestoreStep, error: &StepError, job: &str) {
    let starts_job =
        matches!(step, RestoreStep::StartJob { .. } | RestoreStep::StartReading { .. });
    status.message = match error {
        StepError::Kubernetes(kube::Error::Api(it)) if starts_job && it.code == 409 => {
            format!("the Job {job} belongs to something else; delete that Job")
        }
        _ => format!("cannot {step}: {error}"),
    };
    if status.phase == Phase::Restoring {
        status.phase = Phase::Pending;
    }
}

/// Returns the parameters that delete an object only if it still has this UID and resource version.
fn exactly(uid: Option<String>, resource_version: Option<String>) -> DeleteParams {
    DeleteParams::background().preconditions(Preconditions { uid, resource_version })
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::{Arc, Mutex};

    use http::{Method, Response};
    use kube::Client;
    use kube::client::Body;

    use super::*;
    use crate::api::keys::RESTORE;
    use crate::api::v1alpha1::QuorateCluster;
    use crate::cluster::children::Children;
    use crate::cluster::observe;
    use crate::cluster::observed::Id;
    use crate::cluster::prepare::validate::{Limits, validate};
    use crate::cluster::state::{Observation, Subject};
    use crate::context::Context;
    use crate::member_client::Members;

    /// Takes a step for a cluster with this request, and returns the body of its write.
    async fn written(request: Value, step: &RestoreStep) -> Value {
        attempt(request, step, json!([])).await.0
    }

    /// Takes a step beside these pods of restore Jobs, whose nodes have long been lost. Also returns the step's error.
    async fn attempt(request: Value, step: &RestoreStep, pods: Value) -> (Value, String) {
        let writes = Arc::new(Mutex::new(Value::Null));
        let last = Arc::clone(&writes);
        let server = tower::service_fn(move |request: http::Request<Body>| {
            let last = Arc::clone(&last);
            let pods = pods.clone();
            async move {
                let (code, reply) = if request.method() != Method::GET {
                    let body = request.into_body().collect_bytes().await.unwrap();
                    *last.lock().unwrap() = serde_json::from_slice(&body).unwrap();
                    (409, json!({"reason": "Conflict", "code": 409}))
                } else if request.uri().path().ends_with("/pods") {
                    (200, json!({"metadata": {}, "items": pods}))
                } else if request.uri().path().contains("/nodes/") {
                    let ready = json!({"type": "Ready", "status": "Unknown", "lastTransitionTime": Timestamp::UNIX_EPOCH});
                    (200, json!({"metadata": {}, "status": {"conditions": [ready]}}))
                } else if request.uri().path().ends_with("/nightly") {
                    let spec = json!({
                        "clusterRef": {"name": "demo"},
                        "schedule": "@daily",
                        "target": {"s3": {"bucket": "b"}},
                        "encryption": {"secretRef": {"name": "of-schedule"}},
                    });
                    (200, json!({"metadata": {"name": "nightly"}, "spec": spec}))
                } else {
                    (404, json!({"reason": "NotFound", "code": 404}))
                };
                let body = Body::from(reply.to_string().into_bytes());
                Ok::<_, Infallible>(Response::builder().status(code).body(body).unwrap())
            }
        });
        let context = Context::for_tests(Client::new(server, "shop"));
        let metadata = json!({"name": "demo", "namespace": "shop", "annotations": {RESTORE: request.to_string()}});
        let object = json!({"metadata": metadata, "spec": {"storage": {"size": "1Gi"}}});
        let object: QuorateCluster = serde_json::from_value(object).unwrap();
        let cluster = validate(&object, Limits::default());
        let mut children = Children::default();
        children.inventory.recorded_id = Some(Id(0xa));
        let subject = Subject { object, children, cluster };
        let mut seen = Observation::default();
        observe::restore::request(&context.client, &subject, &mut seen).await.unwrap();
        let result =
            Executor::new(&context, &subject, &seen, &Members::new()).execute_restore(step).await;
        let error = result.expect_err("the conflict is reported").to_string();
        (writes.lock().unwrap().take(), error)
    }

    fn volume() -> Volume {
        let text = str::to_owned;
        Volume {
            name: text("restored1-demo-0"),
            uid: text("u"),
            version: text("7"),
            ..Volume::default()
        }
    }

    #[tokio::test]
    async fn job_gets_the_key_and_the_point() {
        let key = json!({"secretRef": {"name": "beside-target"}});
        let snapshot = json!({"name": "n", "target": {"s3": {"bucket": "b"}}, "encryption": key});
        let archive = json!({"scheduleRef": {"name": "nightly"}, "toRevision": 5});
        for (request, secret, flag) in [
            (json!({"replaces": "a", "snapshot": snapshot}), "beside-target", "s3://b/n.db"),
            (json!({"replaces": "a", "archive": archive}), "of-schedule", "--to-revision=5"),
        ] {
            let job =
                written(request, &RestoreStep::StartJob { volume: volume(), source: None }).await;
            let container = &job["spec"]["template"]["spec"]["containers"][0];
            let (args, env) =
                (container["args"].as_array().unwrap(), container["env"].as_array().unwrap());
            for flag in [flag, "--encrypt", "--initial-cluster-token=u"] {
                assert!(args.contains(&json!(flag)), "{args:?}");
            }
            for (name, value) in [("SNAPSHOT_OWNER", "shop/demo"), ("SNAPSHOT_REPLACES", "a")] {
                assert!(env.contains(&json!({"name": name, "value": value})), "{env:?}");
            }
            assert!(
                env.iter().any(|it| it["valueFrom"]["secretKeyRef"]["name"] == secret),
                "{env:?}"
            );
        }
    }

    #[tokio::test]
    async fn no_job_starts_beside_the_pod_of_a_deleted_job() {
        let snapshot = json!({"name": "n", "target": {"s3": {"bucket": "b"}}});
        let data = json!({"name": "data", "persistentVolumeClaim": {"claimName": volume().name}});
        let step = RestoreStep::StartJob { volume: volume(), source: None };
        for (node, words) in [(None, "may still use"), (Some("dead"), "delete pod/first --force")] {
            let spec = json!({"containers": [], "nodeName": node, "volumes": [data]});
            let pods = json!([{"metadata": {"name": "first"}, "spec": spec}]);
            let request = json!({"replaces": "a", "snapshot": snapshot});
            let (write, error) = attempt(request, &step, pods).await;
            assert!(write.is_null() && error.contains(words), "{write} {error}");
        }
    }

    #[tokio::test]
    async fn discard_and_commit_exclude_each_other() {
        let discard = written(json!({}), &RestoreStep::Discard { volume: volume() }).await;
        let commit = written(json!({}), &RestoreStep::Commit { volume: volume() }).await;
        for guard in [&discard["preconditions"], &commit["metadata"]] {
            assert_eq!([&guard["uid"], &guard["resourceVersion"]], ["u", "7"]);
        }
    }

    #[test]
    fn refused_preparation_is_pending() {
        let stage = RestoreStep::Stage { generation: 1, min_revision: 1 };
        let start = RestoreStep::StartJob { volume: volume(), source: None };
        let delete = RestoreStep::DeleteJob { uid: String::new() };
        for (step, code, before, after, words) in [
            (stage, 403, Phase::Restoring, Phase::Pending, "exceeded quota"),
            (start, 409, Phase::Restoring, Phase::Pending, "the Job demo-restore belongs"),
            (delete, 403, Phase::Starting, Phase::Starting, "cannot delete"),
        ] {
            let reply = json!({"code": code, "message": "exceeded quota"});
            let error = kube::Error::Api(serde_json::from_value(reply).unwrap()).into();
            let mut status = RestoreStatus {
                request: String::new(),
                phase: before,
                message: String::new(),
                deadline: None,
            };
            report_refusal(&mut status, &step, &error, "demo-restore");
            assert!(status.phase == after && status.message.contains(words), "{status:?}");
        }
    }
}
