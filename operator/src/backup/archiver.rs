//! Builds the archiver of a schedule: a Deployment with one pod that runs `quorate snapshot follow`. Pure.
//!
//! The pod is built like the pod of a backup Job. It alone has the credentials, so the operator learns about the
//! archive from the pod's `/status`. Stopping the archiver deletes only the Deployment.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::apps::v1::{
    Deployment, DeploymentSpec, DeploymentStrategy, RollingUpdateDeployment,
};
use k8s_openapi::api::batch::v1::JobSpec;
use k8s_openapi::api::core::v1::{
    ContainerPort, HTTPGetAction, ObjectFieldSelector, PodSpec, Probe, Toleration,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::ResourceExt as _;
use quorate_proto::jobs::REFUSES_STALE_VARIABLE;
use serde_json::json;

use super::backoff::SecretVersions;
pub(crate) use super::names::archive_name;
use super::{backoff, job, names, settings};
use crate::api::keys::{
    ARCHIVER_LABEL, ARCHIVER_PORT, CREDENTIAL_VERSIONS, KEY_VERSION, READ_ONLY_ROOT, SCRATCH,
};
use crate::api::v1alpha1::{QuorateBackupSchedule, QuorateCluster, Store};
use crate::owners::owned_by;
use crate::pods;

/// The variable with the pod's address, which may be IPv4 or IPv6.
const ADDRESS: &str = "ARCHIVER_IP";
/// The time for which the archiver stays on a node that is not ready. Kubernetes' default is five minutes.
const NODE_PATIENCE_S: i64 = 10;

/// The facts beside the specs that shape an archiver.
#[derive(Clone, Copy, Default)]
pub(super) struct Form<'a> {
    /// Whether the archiver keeps the target's PVC attached to one node.
    pub(super) holds_volume: bool,
    /// Whether a policy demands a read-only root file system.
    pub(super) is_read_only: bool,
    /// Whether the archiver refuses to begin a plain archive beside encrypted snapshots.
    pub(super) guards_plaintext: bool,
    /// The resource version of the Secret with the key. A change restarts the archiver.
    pub(super) key_version: Option<&'a str>,
    /// The resource versions of its other Secrets. A change restarts the archiver too.
    pub(super) credentials: Option<&'a SecretVersions>,
    /// Whether the archiver has a pod, and the target has not refused that pod's credentials.
    pub(super) is_admitted: bool,
}

pub(super) fn pod_annotation<'a>(deployment: &'a Deployment, key: &str) -> Option<&'a String> {
    deployment.spec.template.metadata.as_ref()?.annotations.as_ref()?.get(key)
}

pub(super) fn deployment(
    schedule: &QuorateBackupSchedule,
    cluster: &QuorateCluster,
    found: Option<&Deployment>,
    form: Form,
) -> Deployment {
    let Form { holds_volume, is_read_only, guards_plaintext, .. } = form;
    let target = &schedule.spec.target;
    let mut args = vec!["follow".to_owned(), names::archive_location(schedule)];
    let interval = schedule.spec.continuous.as_ref().and_then(|it| it.interval.as_ref());
    args.extend(interval.map(|interval| format!("--interval={interval}")));
    let mut job =
        job::following(cluster, schedule.store(), args, scratch_mib(schedule, cluster, found));
    job::args_of(&mut job).insert(3, format!("--listen=$({ADDRESS}):{ARCHIVER_PORT}"));
    refuse_stale_saves(&mut job, cluster, found);
    job::name_lineage(&mut job, schedule);
    if guards_plaintext {
        job::guard_plaintext(&mut job);
    }
    if holds_volume {
        job::share_volume(&mut job, target);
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
    let annotations = template.metadata.get_or_insert_default().annotations.get_or_insert_default();
    let mut versions = secret_annotations(schedule, cluster, found, form);
    let mut notes = BTreeMap::from_iter(take_inherited_credentials(&mut versions, found, form));
    annotations.extend(versions);
    notes.extend(is_read_only.then(|| (READ_ONLY_ROOT.to_owned(), "true".to_owned())));
    let mut metadata = owned_by(schedule, &names::archiver(schedule));
    metadata.labels = Some(labels.clone());
    metadata.annotations = (!notes.is_empty()).then_some(notes);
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

/// Returns the annotations by which a changed Secret restarts the archiver, which reads its Secrets only at its start.
///
/// A running archiver still has the content of a deleted Secret, and a restarted one would not. So a Secret that is
/// missing, or whose version is unknown, keeps the version that the Deployment has.
fn secret_annotations(
    schedule: &QuorateBackupSchedule,
    cluster: &QuorateCluster,
    found: Option<&Deployment>,
    form: Form,
) -> BTreeMap<String, String> {
    let noted = |key| Some(pod_annotation(found?, key)?.as_str());
    let mut annotations = BTreeMap::new();
    let key_version = form.key_version.or(noted(KEY_VERSION));
    if let Some(version) = key_version.filter(|_| schedule.store().encryption.is_some()) {
        annotations.insert(KEY_VERSION.to_owned(), version.to_owned());
    }

    let noted_versions: BTreeMap<String, String> = noted(CREDENTIAL_VERSIONS)
        .or_else(|| Some(found?.annotations().get(CREDENTIAL_VERSIONS)?.as_str()))
        .and_then(|text| serde_json::from_str(text).ok())
        .unwrap_or_default();
    let with_version = |name: String| {
        let current = form.credentials.and_then(|versions| versions.0.get(&name)?.as_ref());
        let version = current.or(noted_versions.get(&name))?;
        Some((name, version))
    };
    let names = credential_secrets(schedule, cluster).into_iter();
    let versions = BTreeMap::from_iter(names.filter_map(with_version));
    if !versions.is_empty() {
        annotations.insert(CREDENTIAL_VERSIONS.to_owned(), json!(versions).to_string());
    }
    annotations
}

/// Takes the versions of the credentials out of the pod's annotations, if they belong on the Deployment instead.
///
/// The pod of an older operator lacks that annotation, and adding it would restart every archiver at an upgrade. So the
/// Deployment notes the versions until one changes. The Secret may also have changed before that first note, so a pod
/// whose credentials are refused restarts once.
fn take_inherited_credentials(
    annotations: &mut BTreeMap<String, String>,
    found: Option<&Deployment>,
    form: Form,
) -> Option<(String, String)> {
    let inherited = found.filter(|found| pod_annotation(found, CREDENTIAL_VERSIONS).is_none())?;
    let noted = inherited.annotations().get(CREDENTIAL_VERSIONS);
    let has_changed = noted.is_some() && noted != annotations.get(CREDENTIAL_VERSIONS);
    if has_changed || !form.is_admitted {
        return None;
    }
    annotations.remove_entry(CREDENTIAL_VERSIONS)
}

/// Returns the Secret of the target, and the Secrets that the cluster's settings add to each Job.
pub(super) fn credential_secrets(
    schedule: &QuorateBackupSchedule,
    cluster: &QuorateCluster,
) -> BTreeSet<String> {
    backoff::secrets_of(cluster, Store::plain(&schedule.spec.target))
}

/// Lets a `snapshot save` that a person types in the archiver's pod fail without a quorum, as it does on a host.
///
/// That is not worth a restart, so an archiver that lacks the variable gets it with its next image.
fn refuse_stale_saves(job: &mut JobSpec, cluster: &QuorateCluster, found: Option<&Deployment>) {
    let pod = found.and_then(|found| found.spec.template.spec.as_ref());
    let would_restart = pod.is_some_and(|pod| {
        let mut variables =
            job::container(pod).into_iter().flat_map(|container| container.env.iter().flatten());
        let has_variable = variables.any(|variable| variable.name == REFUSES_STALE_VARIABLE);
        !has_variable && job::runs(pod, &settings::image(cluster))
    });
    if !would_restart {
        job::set_variable(job, REFUSES_STALE_VARIABLE, "true");
    }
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

/// Returns the space for staging a base. Each change restarts the archiver, so the space doubles and never shrinks.
fn scratch_mib(
    schedule: &QuorateBackupSchedule,
    cluster: &QuorateCluster,
    found: Option<&Deployment>,
) -> u64 {
    let annotated = || pod_annotation(found?, SCRATCH)?.parse().ok();
    // Unlike a Job, the archiver also stages a snapshot for a PVC.
    let copies = 1 + u64::from(schedule.store().encryption.is_some());
    let needed_mib = copies * settings::snapshot_mib(cluster);
    needed_mib.next_power_of_two().max(annotated().unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::backup::tests::objects::schedule;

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
    fn running_archiver_refuses_stale_saves_only_with_its_next_image() {
        let built =
            |tag, found| deployment(&schedule("uid"), &cluster(tag, 1), found, Form::default());
        let refuses =
            |archiver: &Deployment| json!(archiver).to_string().contains(REFUSES_STALE_VARIABLE);
        let mut inherited = built("0.8.0", None);
        let env =
            inherited.spec.template.spec.as_mut().unwrap().containers[0].env.as_mut().unwrap();
        env.retain(|variable| variable.name != REFUSES_STALE_VARIABLE);
        assert_eq!(built("0.8.0", Some(&inherited)).spec, inherited.spec);
        let upgraded = built("0.9.0", Some(&inherited));
        assert!(refuses(&upgraded) && refuses(&built("0.9.0", Some(&upgraded))));
    }

    #[test]
    fn archiver_has_the_pod_of_a_job() {
        let (mut schedule, mut cluster) = (schedule("11111111-1111"), cluster("0.2.0", 1));
        schedule.spec.continuous = serde_json::from_value(json!({"interval": "1s"})).unwrap();
        let read_only = json!({"containerSecurityContext": {"readOnlyRootFilesystem": true}, "serviceAccountName": "backups"});
        cluster.spec.jobs = serde_json::from_value(json!({"podTemplate": read_only})).unwrap();
        let template =
            &json!(deployment(&schedule, &cluster, None, Form::default()))["spec"]["template"];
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
        let of_job = job["containers"][0]["env"].as_array().unwrap();
        assert!(of_job.iter().all(|variable| env.contains(variable)), "{env:?}");
        assert_eq!(env.len(), of_job.len() + 1, "only the pod's address is added");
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
    fn inherited_archiver_restarts_only_for_changed_or_refused_credentials() {
        let mut schedule = schedule("uid");
        let target = json!({"s3": {"bucket": "b", "credentialsSecretRef": {"name": "s3"}}});
        schedule.spec.target = serde_json::from_value(target).unwrap();
        let cluster = cluster("0.8.0", 1);
        let next = |found: &Deployment, version: Option<&str>, is_admitted| {
            let versions = SecretVersions([("s3".to_owned(), version.map(str::to_owned))].into());
            let form = Form { credentials: Some(&versions), is_admitted, ..Form::default() };
            deployment(&schedule, &cluster, Some(found), form)
        };
        let inherited = deployment(&schedule, &cluster, None, Form::default());
        let noted = next(&inherited, Some("1"), true);
        assert_eq!(noted.spec, inherited.spec);
        assert_eq!(next(&noted, Some("1"), true), noted);
        assert_eq!(next(&noted, None, true), noted);
        for (version, is_admitted) in [("2", true), ("1", false)] {
            let restarted = next(&noted, Some(version), is_admitted);
            assert_ne!(restarted.spec, inherited.spec);
            assert_eq!(next(&restarted, Some(version), true), restarted);
        }
    }

    #[test]
    fn changing_data_size_rarely_restarts_the_archiver() {
        let mut found = None;
        let requests = [300, 400, 20, 500].map(|db_mib| -> Value {
            found = Some(deployment(&schedule("uid"), &cluster("0.2.0", db_mib), found.as_ref(), Form::default()));
            json!(found)["spec"]["template"]["spec"]["containers"][0]["resources"]["requests"]["ephemeral-storage"].clone()
        });
        assert_eq!(requests, ["512Mi", "512Mi", "512Mi", "1024Mi"]);
    }
}
