//! Keeps the archiver of a schedule: a Deployment with one pod that runs `quorate snapshot follow`.
//!
//! The pod is built like the pod of a backup Job. It alone has the credentials, so the operator learns about the
//! archive from the pod's `/status`. Stopping the archiver deletes only the Deployment.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use http_body_util::{BodyExt as _, Limited};
use hyper_util::rt::TokioIo;
use k8s_openapi::api::apps::v1::{
    Deployment, DeploymentSpec, DeploymentStrategy, RollingUpdateDeployment,
};
use k8s_openapi::api::batch::v1::{CronJob, JobSpec};
use k8s_openapi::api::core::v1::{
    ContainerPort, HTTPGetAction, ObjectFieldSelector, Pod, PodSpec, Probe, Toleration,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ListParams, Patch, PatchParams};
use kube::{Api, Client, ResourceExt as _};
use serde_json::json;
use tokio::net::TcpStream;

use super::state::settings_error;
use super::volume::{self, Access};
use super::window::{self, Observation, Report};
use super::{encryption, job, settings};
use crate::api::added::ExtendedSchedule;
use crate::api::backup::ArchiveStatus;
use crate::api::cluster::{Image, QuorateCluster};
use crate::api::keys::{ARCHIVER_LABEL, ARCHIVER_PORT, KEY_VERSION, READ_ONLY_ROOT, SCRATCH};
use crate::context::MANAGER;
use crate::objects::{
    Find as _, belongs_to, delete_exactly, is_orphan, owned_by, refusal, to_apply,
};
use crate::values::{hash, version};
use crate::{obstacles, pods};

/// The variable with the pod's address, which may be IPv4 or IPv6.
const ADDRESS: &str = "ARCHIVER_IP";
/// The time for which the archiver stays on a node that is not ready. Kubernetes' default is five minutes.
const NODE_PATIENCE_S: i64 = 10;
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
const STATUS_BYTES_MAX: usize = 1 << 20;

/// The state of an archiver, and its effect on the Jobs of its schedule.
#[derive(Default)]
pub(super) struct Archiver {
    pub(super) status: Option<ArchiveStatus>,
    /// The archive in which the save Jobs record their snapshots.
    pub(super) archive: Option<String>,
    /// Whether the archiver keeps the target's PVC attached to one node.
    pub(super) holds_volume: bool,
    pub(super) has_answered: bool,
    /// The defects that the archiver has reported. Version 0.2 reports none.
    pub(super) defects: Option<i64>,
}

/// Returns the directory of a schedule's archive. The UID keeps a copied schedule out of the original's archive.
///
/// Each Secret with keys has an archive of its own. So the Secret that a backup names opens all of that backup's archive.
pub(crate) fn archive_name(schedule: &ExtendedSchedule) -> String {
    let name = job::file_name(&schedule.name_any(), schedule);
    match schedule.store().encryption {
        Some(key) => format!(
            "{name}-key-{:.6}-archive",
            hash(&json!([key.secret_ref.name, key.secret_ref.key]))
        ),
        None => format!("{name}-archive"),
    }
}

pub(super) fn location(schedule: &ExtendedSchedule) -> String {
    job::path(&schedule.spec.target, &archive_name(schedule))
}

fn name(schedule: &ExtendedSchedule) -> String {
    format!("{}-archiver", schedule.name_any())
}

/// Returns whether an image knows archives, or `None` if its tag names no version.
pub(crate) fn knows_archives(image: &Image) -> Option<bool> {
    Some(version(image.tag.as_deref()?)? >= (0, 2))
}

/// Starts, updates or stops the archiver. `cluster` is `None` while the operator suspends the schedule.
///
/// A failure only becomes a problem in the status, so that the schedule's snapshots go on.
pub(super) async fn keep(
    client: &Client,
    schedule: &ExtendedSchedule,
    cluster: Option<&QuorateCluster>,
    saves: Option<&CronJob>,
) -> Archiver {
    let image = cluster.map(settings::image).unwrap_or_default();
    let mut archiver = Archiver::default();
    let observation = run(client, schedule, cluster, &mut archiver.holds_volume).await;
    if schedule.spec.continuous.is_none() {
        if let Err(error) = observation {
            tracing::debug!(%error, "a former archiver was not stopped");
        }
        return archiver;
    }
    let observation = observation.unwrap_or_else(|error| {
        Observation::Stopped(Some(format!("the operator cannot keep the archiver: {error}")))
    });
    if let Observation::Answered { report, .. } = &observation {
        (archiver.has_answered, archiver.defects) = (true, report.defects);
    }
    // Version 0.1 refuses `--archive`. If the tag names no version, the image first has to run an archiver.
    let has_proof =
        archiver.has_answered || saves.is_some_and(|saves| saves_bases_with(saves, &image));
    archiver.archive = knows_archives(&image).unwrap_or(has_proof).then(|| location(schedule));
    let old = schedule.status.as_ref().and_then(|status| status.continuous.as_ref());
    let names = (archive_name(schedule), location(schedule));
    archiver.status = Some(window::status(names, old, observation, Timestamp::now()));
    archiver
}

fn saves_bases_with(saves: &CronJob, image: &Image) -> bool {
    let pod = saves.spec.job_template.spec.as_ref().and_then(|job| job.template.spec.as_ref());
    pod.is_some_and(|pod| job::flag(pod, job::ARCHIVE_FLAG).is_some() && runs(pod, image))
}

/// Compares tags only, because a webhook may redirect a pod to another registry.
fn runs(pod: &PodSpec, image: &Image) -> bool {
    let found = job::container(pod).and_then(|container| Image::parse(container.image.as_ref()?));
    let tag = |image: &Image| Some(image.tag.as_ref()?.split('@').next()?.to_owned());
    found.is_some_and(|found| tag(&found) == tag(image))
}

async fn run(
    client: &Client,
    schedule: &ExtendedSchedule,
    cluster: Option<&QuorateCluster>,
    holds_volume: &mut bool,
) -> kube::Result<Observation> {
    let (name, namespace) = (name(schedule), schedule.namespace().unwrap_or_default());
    let api: Api<Deployment> = Api::namespaced(client.clone(), &namespace);
    let mut found = api.get_opt(&name).await?;
    // A restored archiver would write to the archive of the original schedule.
    if let Some(restored) =
        found.take_if(|it| is_orphan(it) && it.labels().contains_key(ARCHIVER_LABEL))
    {
        delete_exactly(&api, &restored).await?;
    }
    if found.as_ref().is_some_and(|it| !belongs_to(it, &schedule.uid().unwrap_or_default())) {
        return Ok(Observation::Stopped(Some(format!(
            "the Deployment {name} belongs to something else; give the schedule another name"
        ))));
    }
    // The update that adds the key may be refused. With the key a new archive begins anyway.
    if let Some(plain) = found.take_if(|it| job::ignores_key(&it.spec.template, schedule.store())) {
        delete_exactly(&api, &plain).await?;
    }
    let is_desired = schedule.spec.continuous.is_some() && !schedule.spec.suspend;
    let (mut cluster, mut problem) = (cluster.filter(|_| is_desired), None);
    if let Some(saved) = cluster {
        let access = volume::access(client, &namespace, &schedule.spec.target).await?;
        problem = obstacle(saved, access);
        cluster = cluster.filter(|_| problem.is_none());
        *holds_volume = cluster.is_some() && access == Access::OneNode;
    }
    let Some(cluster) = cluster else {
        if let Some(own) = &found {
            delete_exactly(&api, own).await?;
        }
        return Ok(Observation::Stopped(problem));
    };
    let (found, is_read_only) = (found.as_ref(), needs_read_only_root(schedule, found.as_ref()));
    let form = |is_read_only| deployment(schedule, cluster, found, *holds_volume, is_read_only);
    let (mut desired, mut fallback) = (form(is_read_only), form(true));
    let missing_key = follow_key(client, schedule, &mut desired, found).await?;
    // Invalid settings must not replace a pod that works.
    let mut refused = settings_error(cluster);
    if refused.is_none() {
        refused = apply(&api, &desired, found).await?;
        if refused.is_some() && !is_read_only {
            follow_key(client, schedule, &mut fallback, found).await?;
            refused = apply(&api, &fallback, found).await?;
        }
    }
    let problem = refused.map(|it| format!("its Deployment is refused: {it}")).or(missing_key);
    observe(client, schedule, &settings::image(cluster), found, problem).await
}

/// Returns the refusal of a policy, if there is one.
async fn apply(
    api: &Api<Deployment>,
    desired: &Deployment,
    found: Option<&Deployment>,
) -> kube::Result<Option<String>> {
    let Some(manifest) = to_apply(json!(desired), found) else { return Ok(None) };
    let params = PatchParams::apply(MANAGER).force();
    refusal(api.patch(&desired.name_any(), &params, &Patch::Apply(manifest)).await)
}

/// Lets the archiver restart when the Secret with its key changes. Returns a problem if that Secret is missing.
async fn follow_key(
    client: &Client,
    schedule: &ExtendedSchedule,
    desired: &mut Deployment,
    found: Option<&Deployment>,
) -> kube::Result<Option<String>> {
    let Some(key) = schedule.store().encryption else { return Ok(None) };
    let namespace = schedule.namespace().unwrap_or_default();
    let version = encryption::secret_version(client, &namespace, key).await?;
    let problem = version.is_none().then(|| {
        format!("the Secret {} of encryption.secretRef does not exist", key.secret_ref.name)
    });
    // A running archiver still has its key, and a restarted one would not.
    let version = version.or_else(|| pod_annotation(found?, KEY_VERSION).cloned());
    let metadata = desired.spec.template.metadata.get_or_insert_default();
    let annotations = metadata.annotations.get_or_insert_default();
    annotations.extend(version.map(|version| (KEY_VERSION.to_owned(), version)));
    Ok(problem)
}

fn pod_annotation<'a>(deployment: &'a Deployment, key: &str) -> Option<&'a String> {
    deployment.spec.template.metadata.as_ref()?.annotations.as_ref()?.get(key)
}

/// Returns why a cluster can have no archiver.
fn obstacle(cluster: &QuorateCluster, access: Access) -> Option<String> {
    let image = settings::image(cluster);
    if knows_archives(&image) == Some(false) {
        return Some(format!(
            "continuous backups need version 0.2, so only snapshots are saved; raise the tag {} in image or \
             jobs.image of the cluster {}",
            image.tag.unwrap_or_default(),
            cluster.name_any()
        ));
    }
    (access == Access::OnePod).then(|| {
        "an archiver would lock the Jobs out of a ReadWriteOncePod volume, so only snapshots are saved; use another \
         PVC or a bucket"
            .to_owned()
    })
}

fn deployment(
    schedule: &ExtendedSchedule,
    cluster: &QuorateCluster,
    found: Option<&Deployment>,
    holds_volume: bool,
    is_read_only: bool,
) -> Deployment {
    let target = &schedule.spec.target;
    let mut args = vec!["follow".to_owned(), location(schedule)];
    let interval = schedule.spec.continuous.as_ref().and_then(|it| it.interval.as_ref());
    args.extend(interval.map(|interval| format!("--interval={interval}")));
    let mut job =
        job::following(cluster, schedule.store(), args, scratch_mib(schedule, cluster, found));
    job::args_of(&mut job).insert(3, format!("--listen=$({ADDRESS}):{ARCHIVER_PORT}"));
    if holds_volume {
        volume::share(&mut job, target);
    } else {
        leave_failed_node(job::pod_of(&mut job));
    }
    make_evictable(&mut job, cluster, is_read_only);
    let pod = job::pod_of(&mut job);
    pod.restart_policy = Some("Always".to_owned());
    let port = ContainerPort {
        name: Some("metrics".to_owned()),
        container_port: ARCHIVER_PORT.into(),
        ..Default::default()
    };
    let request = HTTPGetAction {
        path: Some("/status".to_owned()),
        port: IntOrString::Int(ARCHIVER_PORT.into()),
        ..Default::default()
    };
    let address = ObjectFieldSelector { api_version: None, field_path: "status.podIP".to_owned() };
    pod.containers[0].env.get_or_insert_default().push(pods::field_variable(ADDRESS, address));
    pod.containers[0].ports = Some(vec![port]);
    pod.containers[0].readiness_probe =
        Some(Probe { http_get: Some(request), ..Default::default() });
    let labels = BTreeMap::from([(ARCHIVER_LABEL.to_owned(), schedule.name_any())]);
    let JobSpec { mut template, .. } = job;
    template.metadata.get_or_insert_default().labels.get_or_insert_default().extend(labels.clone());
    let mut metadata = owned_by(schedule, &name(schedule));
    metadata.labels = Some(labels.clone());
    metadata.annotations =
        is_read_only.then(|| [(READ_ONLY_ROOT.to_owned(), "true".to_owned())].into());
    let spec = DeploymentSpec {
        replicas: Some(1),
        revision_history_limit: Some(0),
        selector: LabelSelector { match_labels: Some(labels), match_expressions: None },
        strategy: Some(strategy(holds_volume)),
        template,
        ..Default::default()
    };
    Deployment { metadata, spec, status: None }
}

/// `Recreate` waits until the old pod is gone, which a pod on a dead node never is. Two archivers may share an archive,
/// so only a volume of one node needs that wait.
///
/// Either strategy stops the old pod first. So an archiver without a key does not go on while its successor cannot start.
fn strategy(holds_volume: bool) -> DeploymentStrategy {
    let rolling_update = (!holds_volume).then_some(RollingUpdateDeployment {
        max_surge: Some(IntOrString::Int(0)),
        max_unavailable: Some(IntOrString::Int(1)),
    });
    let type_ = if holds_volume { "Recreate" } else { "RollingUpdate" };
    DeploymentStrategy { type_: Some(type_.to_owned()), rolling_update }
}

/// Shortens the stay on a failed node, unless a toleration of the user covers the taint.
fn leave_failed_node(pod: &mut PodSpec) {
    let tolerations = pod.tolerations.get_or_insert_default();
    for taint in ["node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"] {
        // An empty key or effect matches every taint.
        let matches = |field: &Option<String>, value: &str| {
            field.as_ref().is_none_or(|field| field.is_empty() || field == value)
        };
        if !tolerations.iter().any(|it| matches(&it.key, taint) && matches(&it.effect, "NoExecute"))
        {
            tolerations.push(Toleration {
                key: Some(taint.to_owned()),
                operator: Some("Exists".to_owned()),
                effect: Some("NoExecute".to_owned()),
                toleration_seconds: Some(NODE_PATIENCE_S),
                value: None,
            });
        }
    }
}

/// Stages bases in the image's own `/tmp`, because `kubectl drain` refuses a pod with an `emptyDir`.
///
/// The root file system is writable then, but only root may change the binaries. If the user or a policy demands that it
/// is read-only, the `emptyDir` stays, and at least the cluster autoscaler may evict the pod.
fn make_evictable(job: &mut JobSpec, cluster: &QuorateCluster, is_read_only: bool) {
    let added = settings::of_job(cluster, None).pod_template;
    if settings::has_scratch_volume(&added) {
        return;
    }
    let demand = added.container_security_context.and_then(|it| it.read_only_root_filesystem);
    if demand.unwrap_or(is_read_only) {
        let key = "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes".to_owned();
        let annotations =
            job.template.metadata.get_or_insert_default().annotations.get_or_insert_default();
        annotations.entry(key).or_insert_with(|| job::SCRATCH_VOLUME.to_owned());
        return;
    }
    let pod = job::pod_of(job);
    pod.volumes.get_or_insert_default().retain(|volume| volume.name != job::SCRATCH_VOLUME);
    let container = &mut pod.containers[0];
    container
        .volume_mounts
        .get_or_insert_default()
        .retain(|mount| mount.name != job::SCRATCH_VOLUME);
    container.security_context.get_or_insert_default().read_only_root_filesystem = Some(false);
}

/// Returns whether a policy may have refused a writable root file system, or has made it read-only.
///
/// The author of a policy chooses its message, so every refusal of the pod counts.
fn needs_read_only_root(schedule: &ExtendedSchedule, found: Option<&Deployment>) -> bool {
    let reported = schedule.status.as_ref().and_then(|it| it.continuous.as_ref()?.problem.clone());
    found.is_some_and(|found| found.annotations().contains_key(READ_ONLY_ROOT))
        || found.and_then(replica_failure).is_some()
        || reported
            .is_some_and(|text| text.to_lowercase().replace([' ', '-'], "").contains("readonly"))
}

/// Returns the space for staging a base. Each change restarts the archiver, so the space doubles and never shrinks.
fn scratch_mib(
    schedule: &ExtendedSchedule,
    cluster: &QuorateCluster,
    found: Option<&Deployment>,
) -> u64 {
    let annotated = || pod_annotation(found?, SCRATCH)?.parse().ok();
    // Unlike a Job, the archiver also stages a snapshot for a PVC.
    let copies = 1 + u64::from(schedule.store().encryption.is_some());
    let needed_mib = copies * settings::snapshot_mib(cluster);
    needed_mib.next_power_of_two().max(annotated().unwrap_or(0))
}

/// Asks the archiver for its status, or finds out why it does not answer.
async fn observe(
    client: &Client,
    schedule: &ExtendedSchedule,
    image: &Image,
    deployment: Option<&Deployment>,
    known_problem: Option<String>,
) -> kube::Result<Observation> {
    let api: Api<Pod> = Api::namespaced(client.clone(), &schedule.namespace().unwrap_or_default());
    let of_schedule = format!("{ARCHIVER_LABEL}={}", schedule.name_any());
    let pods = api.find_all(&ListParams::default().labels(&of_schedule)).await?;
    // The pod of an earlier target or image may still run.
    let is_current =
        |pod: &PodSpec| job::operand(pod, "follow") == Some(location(schedule)) && runs(pod, image);
    let pod = pods
        .into_iter()
        .filter(|pod| {
            pod.metadata.deletion_timestamp.is_none() && pod.spec.as_ref().is_some_and(is_current)
        })
        .max_by_key(Pod::creation_timestamp);
    let since = deployment
        .and_then(Deployment::creation_timestamp)
        .map_or_else(Timestamp::now, |time| time.0);
    let cause = match &pod {
        Some(pod) => match report(pod).await {
            Some(report) => {
                let problem = report.problem.map(|text| with_remedy(text, schedule));
                let report = Report { problem: problem.or(known_problem), ..report };
                return Ok(Observation::Answered { report, since });
            }
            None => obstacles::of_pod(client, pod).await.or_else(|| last_exit(pod)),
        },
        None => deployment.and_then(replica_failure),
    };
    Ok(Observation::Silent {
        cause: known_problem.or(cause),
        since,
        deployment: name(schedule),
        port: ARCHIVER_PORT,
    })
}

/// A pod reads its Secret only at its start, and the operator does not read the Secret at all.
fn with_remedy(problem: String, schedule: &ExtendedSchedule) -> String {
    if !["401 Unauthorized", "403 Forbidden"].iter().any(|status| problem.contains(status)) {
        return problem;
    }
    format!(
        "the target refuses its credentials; after a change of their Secret, run `kubectl -n {} rollout restart \
         deployment/{}`: {problem}",
        schedule.namespace().unwrap_or_default(),
        name(schedule)
    )
}

async fn report(pod: &Pod) -> Option<Report> {
    let status = pod.status.as_ref().filter(|status| status.phase.as_deref() == Some("Running"))?;
    let address = SocketAddr::new(status.pod_ip.as_ref()?.parse().ok()?, ARCHIVER_PORT);
    tokio::time::timeout(STATUS_TIMEOUT, fetch(address)).await.ok()?
}

async fn fetch(address: SocketAddr) -> Option<Report> {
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

/// Returns why the archiver exited, unless it runs again.
fn last_exit(pod: &Pod) -> Option<String> {
    let containers = pod.status.as_ref()?.container_statuses.as_ref()?;
    let status = containers.iter().find(|it| it.name == job::CONTAINER && !it.ready)?;
    let mut states = [&status.state, &status.last_state].into_iter().flatten();
    let exit = states.find_map(|state| state.terminated.as_ref())?;
    Some(match (exit.reason.as_deref(), exit.message.as_deref()) {
        (Some("OOMKilled"), _) => {
            "it ran out of memory; raise jobs.resources.limits.memory of the cluster".to_owned()
        }
        (_, Some(text)) if text.contains("unrecognized subcommand") => {
            "its image is older than version 0.2; change image or jobs.image of the cluster"
                .to_owned()
        }
        (_, Some(text)) => encryption::explained(text).to_owned(),
        (_, None) => format!("exit code {}", exit.exit_code),
    })
}

/// Returns the message of a quota or a policy that refuses the pod.
fn replica_failure(deployment: &Deployment) -> Option<String> {
    let conditions = deployment.status.as_ref()?.conditions.as_ref()?;
    conditions.iter().find(|it| it.type_.as_deref() == Some("ReplicaFailure"))?.message.clone()
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::backup::cron_jobs::saving;
    use crate::backup::schedule::tests::schedule;

    fn cluster(tag: &str, db_mib: i64) -> QuorateCluster {
        let member =
            json!({"name": "", "id": "", "role": "", "healthy": true, "dbSize": db_mib << 20});
        let status =
            json!({"members": [member], "security": {"endpoint": "https://demo.shop.svc:2379"}});
        let spec = json!({
            "storage": {"size": "8Gi"},
            "image": {"repository": "quorate", "tag": tag},
            "podTemplate": {"labels": {"team": "a", "quorate.io/cluster": "demo"}},
            "jobs": {"podTemplate": {"serviceAccountName": "backups"}},
        });
        let object = QuorateCluster::new("demo", serde_json::from_value(spec).unwrap());
        QuorateCluster { status: serde_json::from_value(status).unwrap(), ..object }
    }

    #[test]
    fn archiver_has_the_pod_of_a_job() {
        let (mut schedule, mut cluster) = (schedule("11111111-1111"), cluster("0.2.0", 1));
        schedule.released.spec.continuous =
            serde_json::from_value(json!({"interval": "1s"})).unwrap();
        let read_only = json!({"containerSecurityContext": {"readOnlyRootFilesystem": true}, "serviceAccountName": "backups"});
        cluster.spec.jobs = serde_json::from_value(json!({"podTemplate": read_only})).unwrap();
        let template =
            &json!(deployment(&schedule, &cluster, None, false, false))["spec"]["template"];
        let job = &json!(job::saving(&cluster, schedule.store(), "file", None))["template"]["spec"];
        assert_eq!(template["metadata"]["labels"], json!({"team": "a", ARCHIVER_LABEL: "nightly"}));
        let pod = &template["spec"];
        for field in ["volumes", "securityContext", "serviceAccountName"] {
            assert_eq!(pod[field], job[field], "{field}");
        }
        for field in ["image", "envFrom", "volumeMounts", "securityContext", "resources"] {
            assert_eq!(pod["containers"][0][field], job["containers"][0][field], "{field}");
        }
        let env = pod["containers"][0]["env"].as_array().unwrap();
        assert_eq!(json!(env[..env.len() - 1]), job["containers"][0]["env"]);
        let args = [
            "snapshot",
            "follow",
            "s3://b/nightly-11111111-archive",
            "--listen=$(ARCHIVER_IP):2381",
            "--interval=1s",
            "--endpoints=https://demo.shop.svc:2379",
        ];
        assert_eq!(pod["containers"][0]["args"], json!(args));
    }

    #[test]
    fn changing_data_size_rarely_restarts_the_archiver() {
        let mut found = None;
        let requests = [300, 400, 20, 500].map(|db_mib| -> Value {
            found = Some(deployment(&schedule("uid"), &cluster("0.2.0", db_mib), found.as_ref(), false, false));
            json!(found)["spec"]["template"]["spec"]["containers"][0]["resources"]["requests"]["ephemeral-storage"].clone()
        });
        assert_eq!(requests, ["512Mi", "512Mi", "512Mi", "1024Mi"]);
    }

    #[test]
    fn old_image_or_exclusive_volume_gets_no_archiver() {
        let problem = |tag, access| obstacle(&cluster(tag, 1), access).unwrap_or_default();
        assert!(problem("0.1.0", Access::Any).contains("need version 0.2"));
        assert!(problem("0.2.0", Access::OnePod).contains("ReadWriteOncePod"));
        assert_eq!([problem("0.2.0", Access::OneNode), problem("latest", Access::Any)], ["", ""]);
    }

    #[test]
    fn refused_credentials_name_the_restart() {
        let explained = |text: &str| with_remedy(text.to_owned(), &schedule("uid"));
        assert!(
            explained("status code: 403 Forbidden").contains("restart deployment/nightly-archiver")
        );
        assert_eq!(explained("revision 403 is compacted"), "revision 403 is compacted");
    }

    #[tokio::test]
    async fn only_capable_images_save_bases() {
        let forbid = |_| async {
            let body =
                kube::client::Body::from(br#"{"code": 403, "message": "forbidden"}"#.to_vec());
            http::Response::builder().status(403).body(body)
        };
        let client = Client::new(tower::service_fn(forbid), "shop");
        let mut schedule = schedule("uid");
        let off = keep(&client, &schedule, Some(&cluster("0.2.0", 1)), None).await;
        assert_eq!((off.status, off.archive), (None, None));
        schedule.released.spec.continuous = Some(Default::default());
        let proof = saving(&schedule, &cluster("proven", 1), Some("archive"));
        for (tag, saves_bases) in
            [("0.2.0", true), ("0.1.0", false), ("proven", true), ("other", false)]
        {
            let archiver = keep(&client, &schedule, Some(&cluster(tag, 1)), Some(&proof)).await;
            assert_eq!(archiver.archive.is_some(), saves_bases, "{tag}");
            assert!(archiver.status.unwrap().problem.unwrap().contains("forbidden"));
        }
    }
}
