//! Reads the state of a schedule or of a backup: from the API server, and from the archiver's `/status`.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http::header::ACCEPT;
use http_body_util::{BodyExt as _, Limited};
use hyper_util::rt::TokioIo;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim, Pod, Service};
use k8s_openapi::jiff::Timestamp;
use kube::api::ListParams;
use kube::{Api, Client, Resource, ResourceExt as _};
use quorate_proto::jobs::ArchiverStatus;
use serde_json::{Value, json};
use tokio::net::TcpStream;

use super::archiver::credential_secrets;
use super::backoff::{self, SecretVersions};
use super::cron::longest_gap_s;
use super::names;
use super::observed::{
    Access, ArchiverPod, CronJobs, HeldVolumes, Jobs, Observed, ObservedArchiver, ObservedBackup,
    ObservedCronJob, Run, Surroundings,
};
use super::outcome::{self, Outcome};
use super::state::{ClientService, has_ended, is_inherited};
use crate::api::keys::{
    ARCHIVER_LABEL, ARCHIVER_PORT, CHECKS_LABEL, COMMON_VERSION, FORECASTS_LABEL, SCHEDULE_LABEL,
    VERIFIES_ARCHIVE_LABEL, VERIFIES_FOR_LABEL, VERIFIES_LABEL, VOLUME_LABEL,
};
use crate::api::v1alpha1::{QuorateBackup, QuorateBackupSchedule, QuorateCluster, Target};
use crate::job_state::{
    self, End, JobPhase, JobState, LostNodes, end_of, is_terminating, is_unfinished,
};
use crate::objects::{Find as _, find_for_cluster};
use crate::obstacles;
use crate::values::{hash, is_object_name};

const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
/// The Jobs of one list whose pods are read at the same time.
const JOBS_IN_FLIGHT: usize = 16;
const STATUS_BYTES_MAX: usize = 1 << 20;
/// The labels of the Jobs that each cluster keeps for a long time. No Job that deletes a backup has one of them.
const OTHER_JOB_LABELS: [&str; 5] =
    [SCHEDULE_LABEL, CHECKS_LABEL, VERIFIES_LABEL, VERIFIES_ARCHIVE_LABEL, FORECASTS_LABEL];

impl Outcome {
    /// # Errors
    /// The API server did not answer.
    pub(crate) async fn of(client: &Client, job: &Job) -> kube::Result<Self> {
        let api: Api<Pod> = Api::namespaced(client.clone(), &job.namespace().unwrap_or_default());
        // The pods of an earlier Job of this name may still exist.
        let of_job =
            format!("batch.kubernetes.io/controller-uid={}", job.uid().unwrap_or_default());
        let mut pods = api.find_all(&ListParams::default().labels(&of_job)).await?.items;
        pods.sort_by_key(Pod::creation_timestamp);
        let state = JobState::of(job, &pods, &lost_nodes(client, &pods).await?, Timestamp::now());
        let obstacle = match (state.phase, job_state::current_pod(&pods)) {
            (JobPhase::Waiting(_), Some(pod)) => obstacles::of_pod(client, pod).await,
            (JobPhase::Waiting(_), None) => {
                // A refusal is over if the Job has got a pod since.
                let created = pods.last().and_then(Pod::creation_timestamp).map(|time| time.0);
                let refusal = obstacles::warning(client, job).await;
                refusal.filter(|(time, _)| Some(*time) > created).map(|(_, warning)| warning)
            }
            _ => None,
        };
        Ok(Self::read(job, &pods, state, obstacle))
    }
}

/// Reads the nodes of the pods that terminate. A deleted Node does not count, because Kubernetes removes its pods.
async fn lost_nodes(client: &Client, pods: &[Pod]) -> kube::Result<LostNodes> {
    let nodes: Api<Node> = Api::all(client.clone());
    let terminating = pods.iter().filter(|pod| is_unfinished(pod) && is_terminating(pod));
    let mut lost = LostNodes::new();
    for name in Vec::from_iter(terminating.filter_map(job_state::node_of)) {
        let since = nodes.find(name).await?.as_ref().and_then(job_state::unready_since);
        lost.extend(since.map(|_| name.clone()));
    }
    Ok(lost)
}

/// Reads in one namespace.
pub(super) struct Observer<'a> {
    pub(super) client: &'a Client,
    pub(super) namespace: &'a str,
}

impl Observer<'_> {
    pub(super) fn api<K>(&self) -> Api<K>
    where
        K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>,
    {
        Api::namespaced(self.client.clone(), self.namespace)
    }

    async fn cluster(&self, name: &str) -> kube::Result<Option<QuorateCluster>> {
        Ok(self.api::<QuorateCluster>().find(name).await?.map(with_common_version))
    }

    pub(super) async fn backup(&self, backup: QuorateBackup) -> kube::Result<ObservedBackup> {
        let (mut run, mut cluster, mut held_volumes) = (None, None, HeldVolumes::default());
        let is_running = !has_ended(&backup);
        if !is_inherited(&backup) {
            if let Some(job) = self.api::<Job>().get_opt(&backup.name_any()).await? {
                run = Some(self.run(job, |job| is_running || end_of(job).is_none()).await?);
            }
            if is_running {
                cluster = self.cluster(&backup.spec.cluster_ref.name).await?;
                held_volumes = self.held_volumes([&backup.spec.target]).await?;
            }
        }
        let mut schedules = Vec::new();
        let is_single = !backup.labels().contains_key(SCHEDULE_LABEL);
        let saved_id = run.as_ref().and_then(|run| run.outcome.success.as_ref()?.cluster.as_ref());
        let present_id =
            cluster.as_ref().and_then(|found| found.status.as_ref()?.cluster_id.as_ref());
        let may_be_plaintext = is_single && backup.store().encryption.is_none();
        let may_be_foreign = saved_id.is_some() && saved_id != present_id;
        let api = self.api::<QuorateBackupSchedule>();
        if is_running && may_be_plaintext {
            // The schedule of another cluster may share the target.
            schedules = api.find_all(&ListParams::default()).await?.items;
        } else if is_running && may_be_foreign {
            schedules = find_for_cluster(&api, &backup.spec.cluster_ref.name).await?.items;
        }
        let service = self.service(cluster.as_ref().filter(|_| run.is_none())).await?;
        Ok(ObservedBackup { backup, service, run, schedules, cluster, held_volumes })
    }

    /// `saves` is the CronJob with the name of the schedule, which the caller has read first.
    pub(super) async fn schedule(
        &self,
        schedule: &QuorateBackupSchedule,
        saves: Option<CronJob>,
    ) -> kube::Result<Observed> {
        // Independent reads overlap, so that a pass ends in time with a slow API server.
        let own =
            ListParams::default().labels(&format!("{SCHEDULE_LABEL}={}", schedule.name_any()));
        let backups = self.api::<QuorateBackup>().find_all(&own).await?.items;
        let (cluster, cron_jobs) = tokio::try_join!(
            Box::pin(self.cluster(&schedule.spec.cluster_ref.name)),
            Box::pin(self.cron_jobs(schedule, saves)),
        )?;

        // The Jobs are read after their records and their CronJobs.
        let mut targets = Vec::from_iter(backups.iter().map(|backup| &backup.spec.target));
        targets.push(&schedule.spec.target);
        let (jobs, held_volumes, archiver, service) = tokio::join!(
            Box::pin(self.jobs(schedule, &backups)),
            Box::pin(self.held_volumes(targets)),
            Box::pin(self.archiver(schedule, cluster.as_ref())),
            Box::pin(self.service(cluster.as_ref())),
        );
        let schedule = schedule.clone();
        Ok(Observed {
            schedule,
            backups,
            cluster,
            service: service?,
            jobs: jobs?,
            cron_jobs,
            archiver,
            held_volumes: held_volumes?,
            secrets: SecretVersions::default(),
        })
    }

    async fn service(&self, cluster: Option<&QuorateCluster>) -> kube::Result<ClientService> {
        let Some(cluster) = cluster else { return Ok(ClientService::Missing) };
        let found = self.api::<Service>().find_metadata(&cluster.name_any()).await?;
        Ok(ClientService::of(cluster, found.as_ref()))
    }

    async fn archiver(
        &self,
        schedule: &QuorateBackupSchedule,
        cluster: Option<&QuorateCluster>,
    ) -> ObservedArchiver {
        let deployment = self.api::<Deployment>().get_opt(&names::archiver(schedule)).await;
        ObservedArchiver {
            deployment: deployment.map_err(|error| error.to_string()),
            surroundings: self
                .surroundings(schedule, cluster)
                .await
                .map_err(|error| error.to_string()),
        }
    }

    async fn cron_jobs(
        &self,
        schedule: &QuorateBackupSchedule,
        saves: Option<CronJob>,
    ) -> kube::Result<CronJobs> {
        let api = self.api::<CronJob>();
        let of_backup = names::backup_verification(schedule);
        let of_archive = names::archive_verification(schedule);
        let (verifies, verifies_archive) =
            tokio::try_join!(api.get_opt(&of_backup), api.get_opt(&of_archive))?;
        let (saves, verifies, verifies_archive) = tokio::join!(
            Box::pin(self.cron_job(saves)),
            Box::pin(self.cron_job(verifies)),
            Box::pin(self.cron_job(verifies_archive)),
        );
        Ok(CronJobs { saves, verifies, verifies_archive })
    }

    async fn cron_job(&self, found: Option<CronJob>) -> Option<ObservedCronJob> {
        let object = found?;
        let warning = obstacles::warning(self.client, &object).await;
        Some(ObservedCronJob { gap_s: longest_gap_s(&object.spec.schedule), warning, object })
    }

    async fn jobs(
        &self,
        schedule: &QuorateBackupSchedule,
        backups: &[QuorateBackup],
    ) -> kube::Result<Jobs> {
        let own = |label: &str| format!("{label}={}", schedule.name_any());
        let is_running = |job: &Job| end_of(job).is_none();
        let may_have_failed = |job: &Job| end_of(job) != Some(End::Complete);
        // The Jobs of release 0.4 do not name their schedule.
        let unassigned = format!("{VERIFIES_LABEL},!{VERIFIES_FOR_LABEL}");
        let (mut verifications, assigned, saves, checks, archive_verifications, deletions) = tokio::try_join!(
            self.runs(unassigned, may_have_failed),
            self.runs(own(VERIFIES_FOR_LABEL), may_have_failed),
            self.runs(own(SCHEDULE_LABEL), is_running),
            self.runs(own(CHECKS_LABEL), |_| true),
            self.runs(own(VERIFIES_ARCHIVE_LABEL), may_have_failed),
            self.deletions(backups),
        )?;
        verifications.extend(assigned);
        verifications.sort_by_key(|run| run.job.creation_timestamp());
        Ok(Jobs { saves, checks, verifications, archive_verifications, deletions })
    }

    async fn runs(&self, labels: String, needs_pods: fn(&Job) -> bool) -> kube::Result<Vec<Run>> {
        let mut jobs =
            self.api::<Job>().find_all(&ListParams::default().labels(&labels)).await?.items;
        jobs.sort_by_key(Job::creation_timestamp);
        let reads = Vec::from_iter(jobs.into_iter().map(|job| self.run(job, needs_pods)));
        stream::iter(reads).buffered(JOBS_IN_FLIGHT).try_collect().await
    }

    async fn run(&self, job: Job, needs_pods: impl Fn(&Job) -> bool) -> kube::Result<Run> {
        let outcome = match needs_pods(&job) {
            true => Outcome::of(self.client, &job).await?,
            false => Outcome::without_pods(&job),
        };
        Ok(Run { job, outcome })
    }

    /// These Jobs have no label, so only their names find them.
    async fn deletions(&self, backups: &[QuorateBackup]) -> kube::Result<Vec<Run>> {
        let ended = backups.iter().filter(|backup| has_ended(backup));
        let names: BTreeSet<String> = ended.map(names::deletion).collect();
        if names.is_empty() {
            return Ok(Vec::new());
        }
        let unlabelled = OTHER_JOB_LABELS.map(|label| format!("!{label}")).join(",");
        let unlabelled = ListParams::default().labels(&unlabelled);
        let mut jobs = self.api::<Job>().find_all_metadata(&unlabelled).await?.items;
        jobs.retain(|job| names.contains(&job.name_any()));
        let reads = Vec::from_iter(jobs.iter().map(|job| self.deletion(job.name_any())));
        let runs: Vec<Option<Run>> =
            stream::iter(reads).buffered(JOBS_IN_FLIGHT).try_collect().await?;
        Ok(runs.into_iter().flatten().collect())
    }

    async fn deletion(&self, name: String) -> kube::Result<Option<Run>> {
        let Some(job) = self.api::<Job>().find(&name).await? else { return Ok(None) };
        Ok(Some(self.run(job, |_| true).await?))
    }

    /// Makes no request unless one of the targets is a PVC.
    pub(super) async fn held_volumes(
        &self,
        targets: impl IntoIterator<Item = &Target>,
    ) -> kube::Result<HeldVolumes> {
        if targets.into_iter().all(|target| target.volume_claim.is_none()) {
            return Ok(HeldVolumes::default());
        }
        let holders = ListParams::default().labels(&format!("{ARCHIVER_LABEL},{VOLUME_LABEL}"));
        let pods = self.api::<Pod>().find_all_metadata(&holders).await?;
        Ok(HeldVolumes(
            pods.iter().filter_map(|it| it.labels().get(VOLUME_LABEL)).cloned().collect(),
        ))
    }

    async fn surroundings(
        &self,
        schedule: &QuorateBackupSchedule,
        cluster: Option<&QuorateCluster>,
    ) -> kube::Result<Surroundings> {
        if schedule.spec.continuous.is_none() || schedule.spec.suspend {
            return Ok(Surroundings::default());
        }
        let access = self.access(&schedule.spec.target).await?;
        let key_version = match schedule.store().encryption {
            Some(key) => secret_version(self.client, self.namespace, &key.secret_ref.name).await?,
            None => None,
        };
        let own =
            ListParams::default().labels(&format!("{ARCHIVER_LABEL}={}", schedule.name_any()));
        let secrets =
            cluster.map(|cluster| credential_secrets(schedule, cluster)).unwrap_or_default();
        let pods = self.api::<Pod>();
        let (pods, credentials) = tokio::join!(
            pods.find_all(&own),
            secret_versions(self.client, self.namespace, &secrets)
        );
        let staying = pods?.into_iter().filter(|pod| pod.metadata.deletion_timestamp.is_none());
        let pod = match staying.max_by_key(Pod::creation_timestamp) {
            Some(pod) => Some(self.archiver_pod(pod).await),
            None => None,
        };
        Ok(Surroundings { access, key_version, credentials, pod, must_await_turn: false })
    }

    async fn access(&self, target: &Target) -> kube::Result<Access> {
        let Some(claim) = target.volume_claim.as_ref().filter(|it| is_object_name(&it.name)) else {
            return Ok(Access::Any);
        };
        let claim = self.api::<PersistentVolumeClaim>().get_opt(&claim.name).await?;
        let modes = claim.and_then(|claim| claim.spec?.access_modes);
        let has = |mode: &str| modes.iter().flatten().any(|found| found == mode);
        Ok(match (has("ReadWriteMany"), has("ReadWriteOncePod")) {
            (true, _) => Access::Any,
            (_, true) => Access::OnePod,
            _ => Access::OneNode,
        })
    }

    /// Returns the versions of the Secrets with which Jobs read the schedule's target and its backups.
    pub(super) async fn secrets(&self, observed: &Observed) -> SecretVersions {
        let Some(cluster) = &observed.cluster else { return SecretVersions::default() };
        let mut stores = vec![observed.schedule.store()];
        for store in observed.backups.iter().map(QuorateBackup::store) {
            stores.extend((!stores.contains(&store)).then_some(store));
        }
        let names = stores.into_iter().flat_map(|store| backoff::secrets_of(cluster, store));
        secret_versions(self.client, self.namespace, &names.collect()).await
    }

    /// Asks an archiver for its status, or finds out why it does not answer.
    async fn archiver_pod(&self, pod: Pod) -> ArchiverPod {
        let mut status = status_of(&pod).await;
        let (cause, fault) = match &status {
            Some(status) => (None, status.fault),
            None => {
                let exit = outcome::last_exit(&pod).unwrap_or_default();
                (obstacles::of_pod(self.client, &pod).await.or(exit.message), exit.fault)
            }
        };
        let reword = |text: String| outcome::naming_secret(&text, pod.spec.as_ref());
        if let Some(status) = &mut status {
            status.problem = status.problem.take().map(reword);
        }
        let cause = cause.map(reword);
        let awaits_new_node = job_state::awaits_new_node(&pod, Timestamp::now());
        ArchiverPod { spec: pod.spec.unwrap_or_default(), status, cause, awaits_new_node, fault }
    }
}

/// Looks up the versions of Secrets. A failed request leaves its version unknown, which only delays a retry or a restart.
pub(crate) async fn secret_versions(
    client: &Client,
    namespace: &str,
    names: &BTreeSet<String>,
) -> SecretVersions {
    let reads = Vec::from_iter(names.iter().map(|name| secret_version(client, namespace, name)));
    let versions = names.iter().zip(join_all(reads).await);
    SecretVersions(
        versions.filter_map(|(name, version)| Some((name.clone(), version.ok()?))).collect(),
    )
}

/// Returns the resource version of a Secret, or `None` if the Secret does not exist.
///
/// The request asks for a table without the object. Even the metadata could hold a key, because `kubectl apply` copies a
/// manifest into an annotation.
async fn secret_version(
    client: &Client,
    namespace: &str,
    name: &str,
) -> kube::Result<Option<String>> {
    // An invalid name must not become part of a URL.
    if !is_object_name(name) {
        return Ok(None);
    }
    let path = format!("/api/v1/namespaces/{namespace}/secrets/{name}?includeObject=None");
    let request = http::Request::get(path)
        .header(ACCEPT, "application/json;as=Table;v=v1;g=meta.k8s.io")
        .body(Vec::new())
        .map_err(kube::Error::HttpError)?;
    match client.request::<Value>(request).await {
        Ok(table) => {
            Ok(Some(table["metadata"]["resourceVersion"].as_str().unwrap_or_default().to_owned()))
        }
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(None),
        Err(error) => Err(error),
    }
}

/// Adds a hash of `commonMetadata` to the pod settings, so that a change of it changes each manifest.
///
/// The manifests of the rules lack the entries themselves, which the executor adds.
fn with_common_version(mut cluster: QuorateCluster) -> QuorateCluster {
    if !cluster.spec.common_metadata.is_empty() {
        let version = hash(&json!(cluster.spec.common_metadata));
        cluster.spec.pods.pod_template.annotations.insert(COMMON_VERSION.to_owned(), version);
    }
    cluster
}

async fn status_of(pod: &Pod) -> Option<ArchiverStatus> {
    let status = pod.status.as_ref().filter(|status| status.phase.as_deref() == Some("Running"))?;
    let address = SocketAddr::new(status.pod_ip.as_ref()?.parse().ok()?, ARCHIVER_PORT);
    tokio::time::timeout(STATUS_TIMEOUT, fetch(address)).await.ok()?
}

async fn fetch(address: SocketAddr) -> Option<ArchiverStatus> {
    let stream = TokioIo::new(TcpStream::connect(address).await.ok()?);
    let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await.ok()?;
    let request = http::Request::get("/status").header(http::header::HOST, address.to_string());
    // The connection ends when this block drops the sender.
    let page = async move {
        let response = sender.send_request(request.body(String::new()).ok()?).await.ok()?;
        Limited::new(response.into_body(), STATUS_BYTES_MAX).collect().await.ok()
    };
    serde_json::from_slice(&tokio::join!(page, connection).0?.to_bytes()).ok()
}
