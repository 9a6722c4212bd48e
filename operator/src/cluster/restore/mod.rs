//! Reads the state of a restore under the same name, takes its steps, and reports it.
//!
//! [`replace`](super::replace) has the rules, and the reasons why they are safe.

pub(super) mod claims;
pub(super) mod jobs;
pub(super) mod new_cluster;

use std::time::Duration;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::batch::v1::{Job as KubeJob, JobSpec};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions};
use kube::core::NamespaceResourceScope;
use kube::runtime::events::EventType;
use kube::{Api, Resource, ResourceExt as _};
use quorate_proto::targets::REPLACES_VARIABLE;
use serde_json::{Value, json};

use super::build;
use super::decide::Decision;
use super::desired::Cluster;
use super::execute::{STEP_TIMEOUT, StepError};
use super::inventory::{Job, Replacement, Request, Role, Source, Volume};
use super::observe::{Objects, find_backup};
use super::observed::{Id, Restore};
use super::replies::Replies;
use super::step::RestoreStep;
use crate::api::added::{ExtendedCluster, ExtendedClusterStatus};
use crate::api::cluster::{Operation, Snapshot};
use crate::api::encryption::Store;
use crate::api::keys::{JOB_CLAIM, LAST_ENTRY, RESTORE};
use crate::api::restore::{Phase, RestoreRequest, RestoreStatus};
use crate::backup::volume::join_archiver;
use crate::backup::{Outcome, encryption, job};
use crate::context::Context;
use crate::objects::{belongs_to, delete_params};

/// The status has the highest revision rounded up to a multiple of this, so that writes seldom change it.
const REVISION_STEP: i64 = 1_000_000;
/// A preparation delays the step for the members by at most this time.
const PREPARATION_TIMEOUT: Duration = Duration::from_secs(3);

/// The restore of a cluster during one reconcile.
pub(super) struct Restorer<'a> {
    context: &'a Context,
    object: &'a ExtendedCluster,
    cluster: &'a Cluster,
    objects: &'a Objects,
    pub(super) state: Replacement,
    /// The request with its snapshot or archive, if that was found.
    backup: Option<(RestoreRequest, Box<Snapshot>)>,
}

impl<'a> Restorer<'a> {
    /// Reads the request, its source and its Job. A cluster without a request needs no request to Kubernetes.
    pub(super) async fn read(
        context: &'a Context,
        object: &'a ExtendedCluster,
        cluster: &'a Cluster,
        objects: &'a Objects,
        replies: &Replies,
    ) -> kube::Result<Self> {
        let status = object.extended_status().added;
        let served = replies.statuses.values().filter_map(|status| Some(status.header?.revision));
        let bounds = served.map(|it| (it / REVISION_STEP + 1).saturating_mul(REVISION_STEP));
        let state = Replacement {
            inventory: objects.inventory.clone(),
            reported: status.restore,
            highest_revision: bounds.chain(status.revision_bound).max().unwrap_or(0),
            ..Replacement::default()
        };
        let mut restorer = Self { context, object, cluster, objects, state, backup: None };
        if let Some(text) = object.annotations().get(RESTORE) {
            restorer.state.request = Some(restorer.read_request(text).await?);
        }
        let Replacement { inventory, request, reported, .. } = &restorer.state;
        let is_staged = inventory.volumes.iter().any(|volume| volume.role == Role::Staged);
        if request.is_some() || reported.is_some() || is_staged {
            restorer.state.job = restorer.read_job().await?;
        }
        Ok(restorer)
    }

    async fn read_request(&mut self, text: &str) -> kube::Result<Request> {
        let answer = |replaces, source| Ok(Request { text: text.to_owned(), replaces, source });
        let invalid =
            |error| Source::Invalid(format!("the annotation {RESTORE} is invalid: {error}"));
        let id = |text: &String| {
            text.parse::<Id>().map_err(|_| invalid(format!("{text:?} is not a cluster ID")))
        };
        let parsed = RestoreRequest::parse(text).map_err(invalid);
        let (replaces, request) = match parsed.and_then(|it| Ok((id(&it.replaces)?, it))) {
            Ok((replaces, request)) => (Some(replaces), request),
            Err(source) => return answer(None, source),
        };
        if let Some(former) = &request.former_cluster {
            let source = id(former).map(|id| Source::Former(id, request.skip_claims.clone()));
            return answer(replaces, source.unwrap_or_else(|invalid| invalid));
        }
        if replaces != self.state.inventory.cluster_id() {
            return answer(replaces, Source::Backup);
        }
        let from = request.backup.released.clone();
        let kind =
            if from.archive.is_some() { "QuorateBackupSchedule" } else { "complete QuorateBackup" };
        let source = match find_backup(&self.context.client, self.cluster, from).await? {
            Restore::NotStarted(snapshot) => {
                self.backup = Some((request, snapshot));
                Source::Backup
            }
            Restore::NoBackup(name) => Source::Missing(format!("there is no {kind} {name:?} yet")),
            Restore::Failed(reason) => Source::Invalid(reason),
            Restore::Running | Restore::Done => unreachable!("only a Job runs"),
        };
        answer(replaces, source)
    }

    async fn read_job(&self) -> kube::Result<Option<Job>> {
        let found = self.api::<KubeJob>().get_opt(&self.cluster.restore_name()).await?;
        let Some(job) = found.filter(|job| belongs_to(job, &self.cluster.uid)) else {
            return Ok(None);
        };
        // The Job without this annotation restores into a new cluster. It is only in the way once that has a StatefulSet.
        let volume = job.annotations().get(JOB_CLAIM).cloned();
        let Some(volume) = volume.or_else(|| self.objects.set.as_ref().map(|_| String::new()))
        else {
            return Ok(None);
        };
        let Outcome { end, message, success, .. } = Outcome::of(&self.context.client, &job).await?;
        let mut message =
            message.filter(|_| end.is_some() || success.is_none()).map(jobs::explained);
        let pod = job.spec.as_ref().and_then(|spec| spec.template.spec.as_ref());
        if end == Some("Failed") && pod.is_some_and(|pod| pod.init_containers.is_some()) {
            let Cluster { namespace, .. } = self.cluster;
            let logs = format!("see `kubectl -n {namespace} logs job/{} -c save`", job.name_any());
            message = Some(message.map_or(logs.clone(), |words| format!("{words}; {logs}")));
        }
        let has_succeeded = end.map(|end| end == "Complete");
        let has_auth = has_succeeded == Some(true) && jobs::proves_auth(success.as_ref());
        Ok(Some(Job {
            uid: job.uid().unwrap_or_default(),
            volume,
            has_succeeded,
            message,
            has_auth,
        }))
    }

    /// Takes the step that cannot affect the members, and adds a refusal to the status.
    pub(super) async fn prepare(&self, decision: &mut Decision) {
        let Some(step) = &decision.preparation else { return };
        let result = tokio::time::timeout(PREPARATION_TIMEOUT, self.execute(step)).await;
        let Ok(Err(error)) = result else { return };
        tracing::warn!(name = self.cluster.name, %step, %error, "restore step failed");
        if let Some(status) = decision.restore.as_mut().filter(|it| !it.phase.is_final()) {
            report_refusal(status, step, &error, &self.cluster.restore_name());
        }
    }

    /// Records a failed request on the live PVCs, which outlast the status. Returns whether a PVC still lacks the record.
    pub(super) async fn note_failure(&self, decision: &Decision) -> bool {
        let failed = decision.restore.as_ref().filter(|it| it.phase == Phase::Failed);
        let Some(RestoreStatus { request, .. }) = failed else { return false };
        let mut is_unfinished = false;
        for volume in self.state.inventory.live() {
            if volume.is_own
                && !volume.knows_failure_of(request)
                && let Err(error) = self.patch(volume, claims::with_failure(volume, request)).await
            {
                tracing::warn!(claim = volume.name, %error, "a failed restore was not recorded");
                is_unfinished = true;
            }
        }
        is_unfinished
    }

    /// Adds the restore to the status. That records a step of the switch, as any step that can affect the quorum.
    pub(super) fn report(&self, decision: &Decision, status: &mut ExtendedClusterStatus) {
        let Replacement { inventory, highest_revision, .. } = &self.state;
        status.added.restore.clone_from(&decision.restore);
        status.added.former_clusters =
            inventory.former_clusters().iter().map(Id::to_string).collect();
        status.added.revision_bound = Some(*highest_revision).filter(|bound| *bound > 0);
        let status = &mut status.released;
        // Without an ID, an empty PVC could form a new cluster.
        status.cluster_id =
            status.cluster_id.take().or(inventory.recorded_id.map(|id| id.to_string()));
        let phase = decision.restore.as_ref().map(|restore| restore.phase);
        let is_held =
            ["Paused", "Refused", "Hibernated"].contains(&status.phase.as_deref().unwrap_or(""));
        let is_down = matches!(phase, Some(Phase::Stopping | Phase::Starting));
        if (is_down || decision.switch.is_some()) && !is_held {
            status.phase = Some("Restoring".to_owned());
        }
        if let Some(step) = &decision.switch {
            let what = step.to_string();
            let error =
                status.operation.take().filter(|it| it.what == what).and_then(|it| it.error);
            if let Some((restore, error)) = status.conditions.first_mut().zip(error.as_ref()) {
                restore.message = format!("cannot {step}: {error}");
            }
            let (since, by) = (Time(Timestamp::now()), self.context.identity.clone());
            status.operation = Some(Operation { what, member: None, since, by, error });
        }
    }

    /// Takes a recorded step of the switch.
    pub(super) async fn switch(&self, step: &RestoreStep) -> Result<(), StepError> {
        let result = tokio::time::timeout(STEP_TIMEOUT, self.execute(step)).await;
        result.unwrap_or(Err(StepError::Timeout))
    }

    /// Publishes an Event when the phase changes. Returns whether the next reconcile should follow soon.
    pub(super) async fn tell(&self, decision: &Decision) -> bool {
        let is_cleaning = decision.preparation.is_some();
        let Some(new) = &decision.restore else { return is_cleaning };
        let old = self.state.reported.as_ref();
        if old.is_none_or(|old| old.phase != new.phase || old.request != new.request) {
            let type_ =
                if new.phase == Phase::Failed { EventType::Warning } else { EventType::Normal };
            let reason = format!("Restore{:?}", new.phase);
            self.context.publish(&self.object.released, type_, &reason, new.message.clone()).await;
        }
        is_cleaning || !new.phase.is_final()
    }

    // --- Steps -----------------------------------------------------------------------------------------------------

    async fn execute(&self, step: &RestoreStep) -> Result<(), StepError> {
        let Self { context, object, cluster, .. } = *self;
        match step {
            RestoreStep::Stage { generation, min_revision } => {
                let request = self.state.request.as_ref().map_or("", |request| &request.text);
                let claim = claims::staged(cluster, *generation, request, *min_revision);
                let claim = object.added.spec.common_metadata.added_to(&claim);
                self.api().create(&PostParams::default(), &claim).await?;
            }
            RestoreStep::StartReading { volume } => {
                self.start(volume, jobs::reading(object, &context.member_image, volume)).await?;
            }
            RestoreStep::NoteEntry { volume, entry } => {
                self.patch(volume, json!({"annotations": {LAST_ENTRY: entry.to_string()}})).await?;
            }
            RestoreStep::StartJob { volume, source: Some(source) } => {
                self.start(volume, jobs::returning(cluster, object, source, volume)).await?;
            }
            RestoreStep::StartJob { volume, source: None } => self.start_restore(volume).await?,
            RestoreStep::DeleteJob { uid } => {
                let same = Preconditions { uid: Some(uid.clone()), resource_version: None };
                let params = DeleteParams::background().preconditions(same);
                self.api::<KubeJob>().delete_opt(&cluster.restore_name(), &params).await?;
            }
            RestoreStep::Discard { volume } => {
                // A commit changes the version, so this never deletes a live PVC.
                let params = exactly(Some(volume.uid.clone()), Some(volume.version.clone()));
                self.api::<PersistentVolumeClaim>().delete_opt(&volume.name, &params).await?;
            }
            RestoreStep::Commit { volume } => {
                self.patch(volume, claims::committed(cluster, volume, self.state.job.as_ref()))
                    .await?
            }
            RestoreStep::Revoke { volume } => self.patch(volume, claims::revoked(cluster)).await?,
            RestoreStep::EndPod { ordinal, uid, is_forced } => {
                let params = delete_params(uid, is_forced.then_some(0));
                self.api::<Pod>().delete_opt(&cluster.pod_name(*ordinal), &params).await?;
            }
            RestoreStep::DeleteSet => {
                let set = self.objects.set.as_ref().ok_or(StepError::NoSet)?;
                let params = exactly(set.uid(), set.resource_version());
                self.api::<StatefulSet>().delete_opt(&cluster.name, &params).await?;
            }
            RestoreStep::SetAside { volume, cluster } => {
                let request = self.state.inventory.restored().map(|(_, origin)| &origin.request);
                self.patch(volume, claims::set_aside(*cluster, request)).await?;
            }
        }
        tracing::info!(name = cluster.name, namespace = cluster.namespace, %step, "restore step taken");
        Ok(())
    }

    fn api<K: Resource<DynamicType = (), Scope = NamespaceResourceScope>>(&self) -> Api<K> {
        Api::namespaced(self.context.client.clone(), &self.cluster.namespace)
    }

    /// Changes the metadata of a PVC, unless the PVC has changed since it was read.
    async fn patch(&self, volume: &Volume, mut metadata: Value) -> kube::Result<()> {
        metadata["uid"] = json!(volume.uid);
        metadata["resourceVersion"] = json!(volume.version);
        let patch = Patch::Merge(json!({"metadata": metadata}));
        let api = self.api::<PersistentVolumeClaim>();
        api.patch(&volume.name, &PatchParams::default(), &patch).await.map(drop)
    }

    async fn start(&self, volume: &Volume, spec: JobSpec) -> kube::Result<()> {
        let job = jobs::job(self.cluster, volume, spec);
        let job = self.object.added.spec.common_metadata.added_to(&job);
        self.api().create(&PostParams::default(), &job).await.map(drop)
    }

    async fn start_restore(&self, staged: &Volume) -> kube::Result<()> {
        let Some((request, snapshot)) = &self.backup else { return Ok(()) };
        let (client, namespace) = (&self.context.client, &self.cluster.namespace);
        let source = &request.backup;
        let key = encryption::of_source(client, namespace, source, Some(&source.added)).await?;
        let store = Store { target: &snapshot.target, encryption: key.as_ref() };
        let into = jobs::destination(self.cluster, staged, source.archive.as_ref());
        let location = into.location(store.target, &snapshot.name);
        let mut spec = build::filling(self.cluster, self.object, store, location, &into);
        build::name_owner(&mut spec, self.cluster);
        if let Some(replaced) = self.state.request.as_ref().and_then(|request| request.replaces) {
            job::set_variable(&mut spec, REPLACES_VARIABLE, &replaced.to_string());
        }
        join_archiver(client, namespace, store.target, &mut spec).await?;
        self.start(staged, spec).await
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

/// Deletes an object only in this version.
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
    use kube::runtime::events::Recorder;

    use super::*;
    use crate::cluster::validate::{Limits, validate};

    /// Takes a step for a cluster with this request, and returns the body of its write.
    async fn written(request: Value, step: &RestoreStep) -> Value {
        let writes = Arc::new(Mutex::new(Value::Null));
        let last = Arc::clone(&writes);
        let server = tower::service_fn(move |request: http::Request<Body>| {
            let last = Arc::clone(&last);
            async move {
                let (code, reply) = if request.method() != Method::GET {
                    let body = request.into_body().collect_bytes().await.unwrap();
                    *last.lock().unwrap() = serde_json::from_slice(&body).unwrap();
                    (409, json!({"reason": "Conflict", "code": 409}))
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
        let client = Client::new(server, "shop");
        let context = Context {
            events: Recorder::new(client.clone(), "test".into()),
            client,
            member_image: Default::default(),
            identity: String::new(),
            watch_namespace: None,
        };
        let metadata = json!({"name": "demo", "namespace": "shop", "annotations": {RESTORE: request.to_string()}});
        let object = json!({"metadata": metadata, "spec": {"storage": {"size": "1Gi"}}});
        let object: ExtendedCluster = serde_json::from_value(object).unwrap();
        let cluster = validate(&object, Limits::default());
        let mut objects = Objects::default();
        objects.inventory.recorded_id = Some(Id(0xa));
        let replies = Replies::default();
        let restorer = Restorer::read(&context, &object, &cluster, &objects, &replies).await;
        assert!(restorer.unwrap().execute(step).await.is_err(), "the conflict is reported");
        writes.lock().unwrap().take()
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
            let mut status =
                RestoreStatus { request: String::new(), phase: before, message: String::new() };
            report_refusal(&mut status, &step, &error, "demo-restore");
            assert!(status.phase == after && status.message.contains(words), "{status:?}");
        }
    }
}
