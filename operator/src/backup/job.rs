//! The Jobs that save, check and delete snapshots. Pure.
//!
//! A Job runs `quorate snapshot ...` of the cluster's image. The operator never sees credentials: the pods take them
//! from the Secret that the target names, and their key from the Secret of `encryption`.
//!
//! Arguments are escaped on their way into a pod, and unescaped on their way out. So all callers deal in plain text.

use k8s_openapi::api::batch::v1::{Job, JobSpec};
use k8s_openapi::api::core::v1::{
    Container, EnvFromSource, EnvVar, EnvVarSource, PodAffinityTerm, PodSpec, PodTemplateSpec,
    SecretEnvSource, SecretKeySelector, Volume,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::ResourceExt;
use kube::api::ObjectMeta;
pub(crate) use quorate_proto::jobs::RESULT_FILE;
use quorate_proto::jobs::{
    KEY_VARIABLE, LINEAGE_VARIABLE, OWNER_VARIABLE, READABLE_BY_ALL_VARIABLE, REFUSES_KEY_VARIABLE,
    REFUSES_PLAINTEXT_VARIABLE, REFUSES_STALE_VARIABLE, REPORT_VARIABLE, UNPREFIXED_VARIABLE,
};
use serde_json::json;

use super::settings;
use crate::api::keys::{CLIENT_PORT, SCRATCH, VOLUME_LABEL};
use crate::api::v1alpha1::{
    Encryption, Image, PodSettings, QuorateBackupSchedule, QuorateCluster, ReplacedId, SecretEntry,
    Store, Target,
};
use crate::cluster::desired::FIRST_WITH_SIZING;
use crate::pods;
use crate::values::{hash, may_be_at_least};

/// Where a volume claim is mounted.
const VOLUME: &str = "/backups";
/// A Job that takes longer is ended.
const SECONDS_MAX: i64 = 6 * 3600;
/// The retries of a command that has failed by itself.
pub(crate) const COMMAND_RETRIES_MAX: u8 = 2;
/// The retries of a Job, which also cover evicted and lost pods. See [`job_state`](crate::job_state).
const POD_RETRIES_MAX: i32 = 10;
pub(super) const FINISHED_SECONDS: i32 = 24 * 3600;
/// Name of the container that runs `quorate snapshot`. A sidecar may stand before it.
pub const CONTAINER: &str = "snapshot";

/// The `emptyDir` at `/tmp`.
pub(super) const SCRATCH_VOLUME: &str = "quorate-tmp";
/// Names the archive of which a snapshot is a base.
pub(super) const ARCHIVE_FLAG: &str = "--archive=";
const ENCRYPT_FLAG: &str = "--encrypt";

/// In the arguments of a container, Kubernetes replaces it with the name of the Job.
pub(crate) const JOB_NAME: &str = "$(JOB_NAME)";
/// As [`JOB_NAME`]. The Jobs of a copied CronJob have the names of the original's Jobs, but not their UIDs.
pub(super) const JOB_UID: &str = "$(JOB_UID)";

/// Returns a name for the file of a backup. `maker` is the backup or its schedule.
///
/// Other clusters may save backups of the same name to the same folder, so the name has a part of the UID.
pub(crate) fn file_name(backup: &str, maker: &impl ResourceExt) -> String {
    format!("{backup}-{:.8}", maker.uid().unwrap_or_default())
}

/// Returns the URL or the path of the snapshot in the file with this name, which lacks `.db`.
pub(crate) fn location(target: &Target, name: &str) -> String {
    path(target, &format!("{name}.db"))
}

/// Returns the URL or the path of a file or a directory in the target.
pub(crate) fn path(target: &Target, name: &str) -> String {
    let join = |start: String, folder: &str| match folder.trim_matches('/') {
        "" => format!("{start}/{name}"),
        folder => format!("{start}/{folder}/{name}"),
    };
    match target {
        Target { s3: Some(s3), .. } => join(format!("s3://{}", s3.bucket), &s3.prefix),
        Target { gcs: Some(gcs), .. } => join(format!("gs://{}", gcs.bucket), &gcs.prefix),
        Target { azure: Some(azure), .. } => {
            join(format!("az://{}", azure.container), &azure.prefix)
        }
        Target { volume_claim, .. } => {
            join(VOLUME.to_owned(), volume_claim.as_ref().map_or("", |claim| &claim.path))
        }
    }
}

pub(crate) fn plain_endpoint(cluster: &str) -> String {
    format!("http://{cluster}:{CLIENT_PORT}")
}

fn save_from(endpoint: &str, location: &str) -> Vec<String> {
    let endpoints = format!("--endpoints={endpoint}");
    vec!["save".into(), location.into(), endpoints, result_flag()]
}

pub(crate) fn result_flag() -> String {
    format!("--result={RESULT_FILE}")
}

/// Returns a Job that saves the cluster's keys, by TLS once all members accept it.
///
/// The client Service has only members with a quorum, so the Job dials the pod of a chosen `member` directly. A user
/// chooses a member to get its data even without a quorum, so only such a Job accepts a stale snapshot.
pub(crate) fn saving(
    cluster: &QuorateCluster,
    store: Store,
    location: &str,
    member: Option<&str>,
) -> JobSpec {
    let (name, tls) = (cluster.name_any(), tls_endpoint(cluster));
    let endpoint = match member {
        Some(pod) => {
            let scheme = if tls.is_some() { "https" } else { "http" };
            let namespace = cluster.namespace().unwrap_or_default();
            format!("{scheme}://{pod}.{name}-peers.{namespace}.svc:{CLIENT_PORT}")
        }
        None => tls.cloned().unwrap_or_else(|| plain_endpoint(&name)),
    };
    let mut job = running(cluster, store, save_from(&endpoint, location), 1);
    name_owner(&mut job, cluster);
    if member.is_none() {
        set_variable(&mut job, REFUSES_STALE_VARIABLE, "true");
    }
    if tls.is_some() {
        pods::mount_root(pod_of(&mut job), &name);
    }
    job
}

/// Lets the target tell to which cluster a backup belongs, also after all objects are lost.
fn name_owner(job: &mut JobSpec, cluster: &QuorateCluster) {
    let owner = format!("{}/{}", cluster.namespace().unwrap_or_default(), cluster.name_any());
    set_variable(job, OWNER_VARIABLE, &owner);
}

/// Lets the target tell which cluster ID has replaced which. A cluster that still has its first ID needs no variable.
pub(super) fn name_lineage(job: &mut JobSpec, schedule: &QuorateBackupSchedule) {
    let saved = schedule.status.as_ref().and_then(|status| status.cluster.as_ref());
    let Some(saved) = saved.filter(|saved| !saved.replaced.is_empty()) else { return };
    let entry = |ReplacedId { id, time }: &ReplacedId| format!("{id}@{},", time.0.as_second());
    let replaced: String = saved.replaced.iter().map(entry).collect();
    set_variable(job, LINEAGE_VARIABLE, &(replaced + &saved.id));
}

/// An older image ignores a variable, but would refuse a flag.
pub(crate) fn set_variable(job: &mut JobSpec, name: &str, value: &str) {
    let env = pod_of(job).containers[0].env.get_or_insert_default();
    env.retain(|found| found.name != name);
    env.push(pods::variable(name, value));
}

fn tls_endpoint(cluster: &QuorateCluster) -> Option<&String> {
    cluster.status.as_ref()?.security.endpoint.as_ref()
}

/// Returns a Job with the pod of an archiver, which dials the cluster as [`saving`] does.
pub(super) fn following(
    cluster: &QuorateCluster,
    store: Store,
    mut args: Vec<String>,
    scratch_mib: u64,
) -> JobSpec {
    let (name, tls) = (cluster.name_any(), tls_endpoint(cluster));
    args.push(format!("--endpoints={}", tls.cloned().unwrap_or_else(|| plain_endpoint(&name))));
    let mut settings = settings::of_job(cluster, Some(scratch_mib));
    if settings != settings::of_job(cluster, None) {
        settings.pod_template.annotations.insert(SCRATCH.to_owned(), scratch_mib.to_string());
    }
    let mut job = build(settings, store, args);
    set_variable(&mut job, REPORT_VARIABLE, RESULT_FILE);
    name_owner(&mut job, cluster);
    if tls.is_some() {
        pods::mount_root(pod_of(&mut job), &name);
    }
    job
}

/// Lets a Job that saves or deletes a snapshot also update the bases of an archive.
pub(super) fn add_archive(job: &mut JobSpec, archive: Option<&str>) {
    args_of(job).extend(archive.map(|archive| pods::literal(&format!("{ARCHIVE_FLAG}{archive}"))));
}

/// Returns the arguments in their escaped form, in which the kubelet expands variables.
pub(super) fn args_of(job: &mut JobSpec) -> &mut Vec<String> {
    pod_of(job).containers[0].args.get_or_insert_default()
}

/// Returns a hash of the user's settings that shape a Job.
pub(super) fn settings_hash(cluster: &QuorateCluster, store: Store) -> String {
    let mut settings =
        vec![json!(cluster.spec.pods), json!(cluster.spec.jobs), json!(store.target)];
    settings.extend(store.encryption.map(|key| json!(key)));
    hash(&settings.into())
}

pub(super) fn container(pod: &PodSpec) -> Option<&Container> {
    pod.containers.iter().find(|container| container.name == CONTAINER)
}

/// Returns whether a pod has this image. Only the tags count, because a webhook may redirect a pod to another registry.
pub(super) fn runs(pod: &PodSpec, image: &Image) -> bool {
    let found = container(pod).and_then(|container| Image::parse(container.image.as_ref()?));
    let tag = |image: &Image| Some(image.tag.as_ref()?.split('@').next()?.to_owned());
    found.is_some_and(|found| tag(&found) == tag(image))
}

/// Returns the value of a flag, whose name ends with `=`.
pub(super) fn flag(pod: &PodSpec, name: &str) -> Option<String> {
    let value = container(pod)?.args.as_ref()?.iter().find_map(|arg| arg.strip_prefix(name))?;
    Some(pods::expanded(value, &[]))
}

/// Returns whether the pods of a template would write plaintext, although the store has a key.
pub(super) fn ignores_key(template: &PodTemplateSpec, store: Store) -> bool {
    let encrypts = template.spec.as_ref().is_some_and(|pod| flag(pod, ENCRYPT_FLAG).is_some());
    store.encryption.is_some() && !encrypts
}

/// Lets a Job or an archiver without a key fail, instead of writing plaintext beside encrypted snapshots.
pub(super) fn guard_plaintext(job: &mut JobSpec) {
    set_variable(job, REFUSES_PLAINTEXT_VARIABLE, "true");
}

/// Returns whether the pods of a template have the effect of [`guard_plaintext`].
pub(super) fn guards_plaintext(template: &PodTemplateSpec) -> bool {
    let variables = template.spec.as_ref().and_then(|pod| container(pod)?.env.as_ref());
    variables.into_iter().flatten().any(|variable| variable.name == REFUSES_PLAINTEXT_VARIABLE)
}

pub(super) fn pod(job: &Job) -> Option<&PodSpec> {
    job.spec.as_ref()?.template.spec.as_ref()
}

/// Returns the snapshot or the archive on which a pod works, which is the argument after the subcommand.
pub(crate) fn subject(pod: &PodSpec) -> Option<String> {
    Some(pods::expanded(container(pod)?.args.as_ref()?.get(2)?, &[]))
}

fn escaped_operand<'a>(pod: &'a PodSpec, subcommand: &str) -> Option<&'a String> {
    container(pod)?.args.as_ref()?.iter().skip_while(|arg| *arg != subcommand).nth(1)
}

/// Returns the URL that the pod of a Job or an archiver dials.
pub(crate) fn endpoint(pod: &PodSpec) -> Option<String> {
    flag(pod, "--endpoints=")
}

/// Returns the location to which a Job saves.
pub(crate) fn saved_to(job: &Job) -> Option<String> {
    let location = escaped_operand(pod(job)?, "save")?;
    let (name, uid) = (job.name_any(), job.uid().unwrap_or_default());
    Some(pods::expanded(location, &[(JOB_NAME, &name), (JOB_UID, &uid)]))
}

/// Returns the key with which a Job encrypts.
pub(crate) fn encryption_of(job: &Job) -> Option<Encryption> {
    key_of(pod(job)?)
}

pub(super) fn key_of(pod: &PodSpec) -> Option<Encryption> {
    let variables = container(pod)?.env.as_ref()?;
    let variable = variables.iter().find(|variable| variable.name == KEY_VARIABLE)?;
    let SecretKeySelector { name, key, .. } = variable.value_from.clone()?.secret_key_ref?;
    Some(Encryption { secret_ref: SecretEntry { name, key } })
}

/// Returns the arguments that read the whole snapshot at `location`.
pub(crate) fn verify(location: &str) -> Vec<String> {
    vec!["verify".into(), location.into()]
}

pub(crate) fn delete(location: &str) -> Vec<String> {
    vec!["delete".into(), location.into()]
}

/// Returns the spec of a Job that runs `quorate snapshot` with these arguments. The kubelet expands their variables.
pub(crate) fn unescaped(cluster: &QuorateCluster, target: &Target, args: Vec<String>) -> JobSpec {
    let snapshots = args.first().is_some_and(|command| command != "delete").into();
    let mut job = staging(cluster, Store::plain(target), args.clone(), snapshots);
    args_of(&mut job).splice(1.., args);
    // No operator watches this Job, and would end it after the third failure.
    job.backoff_limit = Some(COMMAND_RETRIES_MAX.into());
    job
}

/// Returns a Job that runs `quorate snapshot`, can stage this number of snapshots at once, and writes a report.
pub(crate) fn running(
    cluster: &QuorateCluster,
    store: Store,
    args: Vec<String>,
    snapshots: u64,
) -> JobSpec {
    let mut job = staging(cluster, store, args, snapshots);
    set_variable(&mut job, REPORT_VARIABLE, RESULT_FILE);
    job
}

fn staging(cluster: &QuorateCluster, store: Store, args: Vec<String>, snapshots: u64) -> JobSpec {
    let copies = snapshots * store.staged_copies();
    let scratch_mib = (copies > 0).then(|| copies * settings::snapshot_mib(cluster));
    build(settings::of_job(cluster, scratch_mib), store, args)
}

/// Returns the size up to which the operator replaces the PVC of a restore. A Job before release 0.9 ignores its limit, and
/// reports no shortage, so its PVC never grows.
pub(crate) fn largest_size(object: &QuorateCluster) -> &Quantity {
    let storage = &object.spec.storage;
    let max_size =
        storage.max_size.as_ref().filter(|_| may_be_at_least(&object.image(), FIRST_WITH_SIZING));
    max_size.unwrap_or(&storage.size)
}

/// Returns a Job that restores. The size of the snapshot is unknown, but its data must fit the quota and the PVC.
///
/// The Job downloads to the member's `volume` if that has ample space.
pub(crate) fn restoring(
    cluster: &QuorateCluster,
    store: Store,
    args: Vec<String>,
    volume: &str,
) -> JobSpec {
    // A PVC that may grow counts with its largest size, because the operator replaces it if a download fills it.
    let claim_mib = settings::mib(largest_size(cluster));
    let quota_mib = settings::quota_mib(cluster);
    let copies = store.staged_copies();
    let (downloads, is_ample) = (copies > 0, claim_mib >= (2 + copies) * quota_mib);
    let mut settings = settings::of_restore(
        cluster,
        (downloads && !is_ample).then_some(copies * claim_mib.min(quota_mib)),
    );
    if downloads && is_ample && !settings::has_scratch_volume(&settings.pod_template) {
        settings.pod_template.env.insert(0, pods::variable("TMPDIR", volume));
    }
    build(settings, store, args)
}

pub(crate) fn pod_of(job: &mut JobSpec) -> &mut PodSpec {
    job.template.spec.get_or_insert_default()
}

/// Returns the label of the pods that share the target's PVC.
pub(super) fn volume_label(target: &Target) -> Option<String> {
    Some(hash(&json!(target.volume_claim.as_ref()?.name)))
}

/// Keeps a pod on the node of the other pods that share the target's PVC. A second call changes nothing.
///
/// An archiver keeps a ReadWriteOnce volume attached to its node, so a Job on another node would never start. All pods
/// on that volume therefore get one label, and an affinity to that label. Kubernetes places the first of them freely.
pub(crate) fn share_volume(job: &mut JobSpec, target: &Target) {
    let Some(label) = volume_label(target) else { return };
    let labels = job.template.metadata.get_or_insert_default().labels.get_or_insert_default();
    if labels.insert(VOLUME_LABEL.to_owned(), label.clone()).is_some() {
        return;
    }
    let match_labels = Some([(VOLUME_LABEL.to_owned(), label)].into());
    let term = PodAffinityTerm {
        label_selector: Some(LabelSelector { match_labels, match_expressions: None }),
        topology_key: "kubernetes.io/hostname".to_owned(),
        ..Default::default()
    };
    let affinity =
        pod_of(job).affinity.get_or_insert_default().pod_affinity.get_or_insert_default();
    affinity.required_during_scheduling_ignored_during_execution.get_or_insert_default().push(term);
}

fn build(mut settings: PodSettings, store: Store, mut args: Vec<String>) -> JobSpec {
    let target = store.target;
    let (mut env, secret) = access(target);
    // The check of a target runs `status`, and must fail if a save would.
    let writes = args.first().is_some_and(|it| ["save", "follow", "status"].contains(&it.as_str()));
    if let Some(key) = store.encryption {
        env.push(key_variable(key));
        // An image that would ignore the variable exits at this flag.
        args.push(ENCRYPT_FLAG.to_owned());
    } else if writes && secret.is_some() {
        // A key in the target's Secret would encrypt backups whose records name no key, so the command refuses it.
        env.push(pods::variable(REFUSES_KEY_VARIABLE, "true"));
    }
    if target.volume_claim.is_some() && args.first().is_some_and(|command| command == "save") {
        // A restore Job may have another UID.
        env.push(pods::variable(READABLE_BY_ALL_VARIABLE, "true"));
    }
    let added = &mut settings.pod_template;
    added.env = settings::merged(std::mem::take(&mut added.env), env, |variable| &variable.name);
    if !settings::has_scratch_volume(added) {
        added.volumes.push(Volume {
            name: SCRATCH_VOLUME.to_owned(),
            empty_dir: Some(Default::default()),
            ..Default::default()
        });
        added.volume_mounts.push(pods::mount(SCRATCH_VOLUME, "/tmp"));
    }
    let (labels, annotations) =
        (Some(pods::labels(added).collect()), Some(added.annotations.clone()));
    let env_from = secret.map(|name| EnvFromSource {
        secret_ref: Some(SecretEnvSource { name: name.to_owned(), optional: None }),
        ..Default::default()
    });
    let args = args.iter().map(|arg| pods::literal(arg));
    let container = Container {
        name: CONTAINER.to_owned(),
        args: Some(std::iter::once("snapshot".to_owned()).chain(args).collect()),
        env_from: Some(env_from.into_iter().collect()),
        // The end of the log explains a failure.
        termination_message_policy: Some("FallbackToLogsOnError".to_owned()),
        ..Default::default()
    };
    let mut pod =
        PodSpec { restart_policy: Some("Never".to_owned()), ..pods::spec(&settings, container) };
    if let Some(claim) = &target.volume_claim {
        pods::mount_claim(&mut pod, claim.name.clone(), pods::mount("backups", VOLUME));
    }
    let metadata = Some(ObjectMeta { labels, annotations, ..Default::default() });
    JobSpec {
        backoff_limit: Some(POD_RETRIES_MAX),
        active_deadline_seconds: Some(SECONDS_MAX),
        ttl_seconds_after_finished: Some(FINISHED_SECONDS),
        template: PodTemplateSpec { metadata, spec: Some(pod) },
        ..Default::default()
    }
}

fn key_variable(key: &Encryption) -> EnvVar {
    let SecretEntry { name, key } = key.secret_ref.clone();
    let secret_key_ref = Some(SecretKeySelector { name, key, optional: None });
    let value_from = Some(EnvVarSource { secret_key_ref, ..Default::default() });
    EnvVar { name: KEY_VARIABLE.to_owned(), value: None, value_from }
}

/// Returns the name of the Secret with the credentials for a target.
pub(super) fn credentials_secret(target: &Target) -> Option<&str> {
    access(target).1
}

/// Returns the variables for the target, and the name of the Secret with the credentials.
fn access(target: &Target) -> (Vec<EnvVar>, Option<&str>) {
    let mut env = Vec::new();
    let mut set = |name: &str, value: &str| env.push(pods::variable(name, value));
    let secret = match target {
        Target { s3: Some(s3), .. } => {
            if let Some(endpoint) = &s3.endpoint {
                set("AWS_ENDPOINT_URL", endpoint);
            }
            if let Some(region) = &s3.region {
                set("AWS_REGION", region);
            }
            &s3.credentials_secret_ref
        }
        Target { gcs: Some(gcs), .. } => &gcs.credentials_secret_ref,
        Target { azure: Some(azure), .. } => {
            set("AZURE_STORAGE_ACCOUNT_NAME", &azure.account);
            &azure.credentials_secret_ref
        }
        _ => &None,
    };
    if secret.is_some() {
        // A key such as `ENDPOINT` in this Secret is meant for the store.
        set(UNPREFIXED_VARIABLE, "true");
    }
    let name = secret.as_ref().map(|secret| secret.name.as_str());
    (env, name)
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::api::v1alpha1::{S3, VolumeClaim};

    #[test]
    fn location_has_folder_only_if_named() {
        let s3 = |prefix: &str| Target {
            s3: Some(S3 { bucket: "b".into(), prefix: prefix.into(), ..S3::default() }),
            ..Target::default()
        };
        assert_eq!(location(&s3(""), "n"), "s3://b/n.db");
        assert_eq!(location(&s3("/x/y/"), "n"), "s3://b/x/y/n.db");
        let claim = VolumeClaim { name: "c".into(), path: "p".into() };
        let target = Target { volume_claim: Some(claim), ..Target::default() };
        assert_eq!(location(&target, "n"), "/backups/p/n.db");
    }

    #[test]
    fn sharing_pod_satisfies_its_own_affinity() {
        let shared = |target| {
            let (mut job, target) = (JobSpec::default(), serde_json::from_value(target).unwrap());
            share_volume(&mut job, &target);
            share_volume(&mut job, &target);
            job
        };
        assert_eq!(shared(json!({"s3": {"bucket": "b"}})), JobSpec::default());
        let pod = json!(shared(json!({"volumeClaim": {"name": "backups"}})).template);
        let term = json!({"labelSelector": {"matchLabels": pod["metadata"]["labels"]}, "topologyKey": "kubernetes.io/hostname"});
        assert_eq!(
            pod["spec"]["affinity"]["podAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"],
            json!([term])
        );
    }

    #[test]
    fn only_snapshots_on_a_pvc_are_shared() {
        let spec = json!({"replicas": 3, "storage": {"size": "1Gi"}});
        let cluster = QuorateCluster::new("demo", serde_json::from_value(spec).unwrap());
        let is_shared = |target: Value| {
            let target = serde_json::from_value(target).unwrap();
            let job = saving(&cluster, Store::plain(&target), "n", None);
            json!(job).to_string().contains(r#"{"name":"SNAPSHOT_READABLE_BY_ALL","value":"true"}"#)
        };
        assert!(is_shared(json!({"volumeClaim": {"name": "c"}})));
        assert!(!is_shared(json!({"s3": {"bucket": "b"}})));
    }

    #[test]
    fn job_takes_unprefixed_keys_of_its_secret() {
        let target = json!({"s3": {"bucket": "b", "credentialsSecretRef": {"name": "s"}}});
        let (env, _) = access(&serde_json::from_value(target).unwrap());
        assert_eq!(json!(env), json!([{"name": "SNAPSHOT_UNPREFIXED_VARIABLES", "value": "true"}]));
    }

    #[test]
    fn job_runs_where_members_may_run() {
        let scheduling = json!({
            "nodeSelector": {"disk": "local"},
            "tolerations": [{"key": "storage", "operator": "Exists"}],
            "priorityClassName": "high",
        });
        let limits = json!({"cpu": "1", "memory": "1Gi"});
        let cluster = json!({
            "replicas": 3,
            "storage": {"size": "1Gi"},
            "scheduling": scheduling,
            "resources": {"limits": limits},
        });
        let cluster = QuorateCluster::new("demo", serde_json::from_value(cluster).unwrap());
        let job = json!(unescaped(&cluster, &Target::default(), delete("n")));
        let pod = &job["template"]["spec"];
        for (field, wanted) in scheduling.as_object().unwrap() {
            assert_eq!(&pod[field], wanted);
        }
        assert_eq!(pod["containers"][0]["resources"]["limits"], limits);
    }
}
