//! Derives the pod settings of Jobs from those of the members and from `spec.jobs`. Pure.

use std::collections::BTreeMap;

use k8s_openapi::DeepMerge as _;
use k8s_openapi::api::core::v1::{Affinity, EnvVar, VolumeMount};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use crate::api::reasons;
use crate::api::v1alpha1::{Image, PodAdditions, PodSettings, QuorateCluster, Scheduling};
use crate::cluster::backend_quota::rule::{FORMER_DEFAULT_BYTES, expected_quota_bytes};
use crate::values::{OLDEST_SUPPORTED, bytes, named_release, refuse_version, version};

const EPHEMERAL_STORAGE: &str = "ephemeral-storage";
const REQUESTS: [(&str, &str); 2] = [("cpu", "10m"), ("memory", "64Mi")];
const SCRATCH_STEP_MIB: u64 = 64;
/// The first words of the variables that the server, `etcdctl` or `object_store` reads.
const RESERVED_WORDS: &str = "ETCD ETCDCTL QUORATE TMPDIR AWS AZURE GOOGLE ACCESS ACCOUNT ALLOW APPLICATION AUTHORITY BASE \
    BEARER BUCKET CHECKSUM CLIENT CONDITIONAL CONNECT CONTAINER COPY CREDENTIAL DEFAULT DISABLE ENCRYPTION ENDPOINT FABRIC \
    FEDERATED HTTP1 HTTP2 IDENTITY IMDSV1 MASTER METADATA MSI OBJECT POOL PROXY RANDOMIZE READ REGION REQUEST ROLE S3 SAS \
    SECRET SERVER SERVICE SESSION SKIP SSE TENANT TIMEOUT TOKEN UNSIGNED USE USER VIRTUAL WEB";

/// Returns the settings of a Job that needs `scratch_mib` in `/tmp` for a snapshot.
pub(super) fn of_job(cluster: &QuorateCluster, scratch_mib: Option<u64>) -> PodSettings {
    let own = cluster.spec.jobs.clone().unwrap_or_default();
    let PodSettings { image, mut resources, scheduling, pod_template } = inherited(cluster);
    let pod_template = additions(pod_template, own.pod_template);
    let has_own_size = [&own.resources.requests, &own.resources.limits]
        .into_iter()
        .flatten()
        .any(|it| it.contains_key(EPHEMERAL_STORAGE));
    // A limit that suits the logs of a member would evict the Job.
    let had_limit = resources
        .limits
        .as_mut()
        .filter(|_| scratch_mib.is_some())
        .and_then(|limits| limits.remove(EPHEMERAL_STORAGE))
        .is_some();
    if let Some(scratch_mib) = scratch_mib
        && !has_own_size
        && !has_scratch_volume(&pod_template)
    {
        let size = |mib: u64| [(EPHEMERAL_STORAGE.to_owned(), Quantity(format!("{mib}Mi")))];

        resources.requests.get_or_insert_default().extend(size(scratch_mib));
        if had_limit {
            let limit_mib = scratch_mib.max(2 * quota_mib(cluster));
            resources.limits.get_or_insert_default().extend(size(limit_mib));
        }
    }
    resources.merge_from(own.resources);
    PodSettings {
        image: own.image.or(image),
        resources,
        scheduling: placement(scheduling, own.scheduling),
        pod_template,
    }
}

/// Returns the image of all Jobs except the restore.
pub(crate) fn image(cluster: &QuorateCluster) -> Image {
    of_job(cluster, None).image
}

/// Returns the settings of a restore Job. It chooses the node, the format and the owner of the first member's files.
pub(super) fn of_restore(cluster: &QuorateCluster, scratch_mib: Option<u64>) -> PodSettings {
    let (job, members) = (of_job(cluster, scratch_mib), inherited(cluster));
    let PodAdditions { fixed_user, security_context, container_security_context, .. } =
        members.pod_template;
    let pod_template = PodAdditions {
        fixed_user,
        security_context,
        container_security_context,
        ..job.pod_template
    };
    PodSettings {
        image: members.image,
        scheduling: members.scheduling,
        resources: job.resources,
        pod_template,
    }
}

pub(super) fn has_scratch_volume(added: &PodAdditions) -> bool {
    added.volume_mounts.iter().any(is_scratch)
}

fn is_scratch(mount: &VolumeMount) -> bool {
    mount.mount_path.trim_end_matches('/') == "/tmp"
}

/// Returns space for a snapshot and for growth. The rounding keeps the CronJob from changing often.
pub(super) fn snapshot_mib(cluster: &QuorateCluster) -> u64 {
    let members = cluster.status.iter().flat_map(|status| &status.members);
    let mib = members.filter_map(|member| member.db_size).max().unwrap_or(0).unsigned_abs() >> 20;
    (mib + mib / 4 + 1).next_multiple_of(SCRATCH_STEP_MIB)
}

/// Returns the most data that a snapshot of this cluster, or for it, should have.
pub(super) fn quota_mib(cluster: &QuorateCluster) -> u64 {
    expected_quota_bytes(cluster).div_ceil(1 << 20)
}

/// Returns the scratch space for the data of a former cluster, whose size is unknown.
///
/// A derived quota may be far larger than any node's ephemeral storage, and the Job's pod would then never run. So the
/// present data serves as the estimate.
pub(crate) fn former_data_mib(cluster: &QuorateCluster) -> u64 {
    match &cluster.spec.config.quota_bytes {
        Some(explicit) => mib(explicit),
        None => snapshot_mib(cluster).max(FORMER_DEFAULT_BYTES >> 20),
    }
}

pub(super) fn mib(size: &Quantity) -> u64 {
    bytes(size).unwrap_or(0).div_ceil(1 << 20)
}

/// Returns the members' settings without those that would break a Job.
fn inherited(cluster: &QuorateCluster) -> PodSettings {
    let mut settings = cluster.pod_settings();
    let PodSettings { image, resources, scheduling, pod_template } = &mut settings;
    // The members do not run a refused tag, and it may not know their flags.
    if has_refused_tag(cluster) {
        let default = cluster.recorded_image();
        match cluster.status.as_ref().and_then(|status| status.version.clone()) {
            Some(running) => image.tag = Some(running),
            // The members run a digest, which the status does not name, so the Jobs get the default tag. Another
            // repository may lack that tag.
            None if image.repository == default.repository => image.tag = default.tag,
            None => *image = default,
        }
    }
    // A Job needs less memory than a member with the same keys, so the limits stay.
    resources.requests = Some(BTreeMap::from(
        REQUESTS.map(|(name, amount)| (name.to_owned(), Quantity(amount.to_owned()))),
    ));
    resources.claims = None;
    // A rule that keeps members apart could leave no node for a Job.
    let node_affinity = scheduling.affinity.take().and_then(|affinity| affinity.node_affinity);
    scheduling.affinity =
        node_affinity.map(|nodes| Affinity { node_affinity: Some(nodes), ..Default::default() });
    scheduling.topology_spread_constraints.clear();
    // Such an annotation names the server's container, as for AppArmor.
    pod_template.annotations.retain(|key, _| !key.ends_with("/quorate"));
    pod_template.volume_mounts.retain(|mount| !is_scratch(mount));
    pod_template.env.retain(|variable| !is_for_members(variable));
    settings
}

/// Returns whether the spec is refused, and its tag is older than the members' or skips a version.
///
/// Only the operator's verdict tells an allowed downgrade from a refused one, because that depends on the data.
/// Every release writes the reason and the version that this function reads.
fn has_refused_tag(cluster: &QuorateCluster) -> bool {
    let (Some(status), Some(tag)) = (&cluster.status, &cluster.spec.pods.image.tag) else {
        return false;
    };
    let is_refused = status.conditions.iter().any(|it| it.reason == reasons::SPEC_REFUSED);
    let is_unfit = match status.version.as_deref().and_then(version) {
        Some(running) => refuse_version(tag, running).is_some(),
        // The members run a tag such as `latest`, or a digest.
        None => named_release(tag) < OLDEST_SUPPORTED,
    };
    is_refused && is_unfit
}

/// Such a variable would conflict with the Job's flags, or send the backup to another server.
fn is_for_members(variable: &EnvVar) -> bool {
    let names_container = variable
        .value_from
        .as_ref()
        .and_then(|from| from.resource_field_ref.as_ref()?.container_name.as_ref());
    let first = variable.name.split('_').next().unwrap_or_default();
    names_container.is_some()
        || RESERVED_WORDS.split(' ').any(|word| word.eq_ignore_ascii_case(first))
}

fn or<T: Default + PartialEq>(own: T, inherited: T) -> T {
    if own == T::default() { inherited } else { own }
}

fn placement(inherited: Scheduling, own: Scheduling) -> Scheduling {
    Scheduling {
        node_selector: or(own.node_selector, inherited.node_selector),
        tolerations: or(own.tolerations, inherited.tolerations),
        priority_class_name: or(own.priority_class_name, inherited.priority_class_name),
        affinity: own.affinity.or(inherited.affinity),
        topology_spread_constraints: own.topology_spread_constraints,
    }
}

fn additions(inherited: PodAdditions, own: PodAdditions) -> PodAdditions {
    PodAdditions {
        labels: inherited.labels.into_iter().chain(own.labels).collect(),
        annotations: inherited.annotations.into_iter().chain(own.annotations).collect(),
        env: merged(inherited.env, own.env, |variable| &variable.name),
        volumes: merged(inherited.volumes, own.volumes, |volume| &volume.name),
        volume_mounts: merged(inherited.volume_mounts, own.volume_mounts, |mount| {
            &mount.mount_path
        }),
        service_account_name: own.service_account_name.or(inherited.service_account_name),
        automount_service_account_token: own
            .automount_service_account_token
            .or(inherited.automount_service_account_token),
        fixed_user: own.fixed_user.or(inherited.fixed_user),
        security_context: own.security_context.or(inherited.security_context),
        container_security_context: own
            .container_security_context
            .or(inherited.container_security_context),
    }
}

/// Joins two lists. A later item replaces an item with the same key, because a server-side apply refuses duplicates.
pub(super) fn merged<T>(first: Vec<T>, second: Vec<T>, key: impl Fn(&T) -> &String) -> Vec<T> {
    let mut items = Vec::new();
    for item in first.into_iter().chain(second) {
        items.retain(|earlier| key(earlier) != key(&item));
        items.push(item);
    }
    items
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::api::keys::IMAGE;

    fn cluster(mut spec: Value) -> QuorateCluster {
        spec["storage"] = json!({"size": "8Gi"});
        let member = json!({"name": "", "id": "", "role": "", "healthy": true, "dbSize": 1 << 30});
        let status = serde_json::from_value(json!({"members": [member]})).unwrap();
        QuorateCluster {
            status,
            ..QuorateCluster::new("demo", serde_json::from_value(spec).unwrap())
        }
    }

    #[test]
    fn jobs_inherit_unless_told_otherwise() {
        let cluster = cluster(json!({
            "scheduling": {"nodeSelector": {"pool": "disks"}, "affinity": {"nodeAffinity": {}, "podAntiAffinity": {}}},
            "podTemplate": {
                "labels": {"team": "a", "mesh": "on"},
                "serviceAccountName": "members",
                "env": [{"name": "TZ"}, {"name": "ETCDCTL_ENDPOINTS"}, {"name": "ENDPOINT"}],
            },
            "jobs": {
                "scheduling": {"nodeSelector": {"pool": "batch"}},
                "podTemplate": {"labels": {"mesh": "off"}, "serviceAccountName": "backups"},
            },
        }));
        let (job, restore) = (json!(of_job(&cluster, None)), json!(of_restore(&cluster, None)));
        let expected = json!({
            "labels": {"team": "a", "mesh": "off"}, "annotations": {}, "serviceAccountName": "backups", "env": [{"name": "TZ"}],
        });
        assert_eq!([&job["podTemplate"], &restore["podTemplate"]], [&expected; 2]);
        assert_eq!(job["scheduling"]["affinity"], json!({"nodeAffinity": {}}));
        assert_eq!(
            [job, restore].map(|it| it["scheduling"]["nodeSelector"]["pool"].clone()),
            ["batch", "disks"]
        );
    }

    #[test]
    fn jobs_avoid_a_refused_tag() {
        for (running, tag, reason, expected) in [
            (Some("0.4.1"), "0.6.0", "SpecRefused", "0.4.1"),
            (Some("0.4.1"), "0.1.0", "SpecRefused", "0.4.1"),
            (Some("latest"), "0.2.0", "SpecRefused", "latest"),
            // The members run a digest.
            (None, "0.2.0", "SpecRefused", "default"),
            // Another field is wrong.
            (Some("0.4.1"), "0.5.0", "SpecRefused", "0.5.0"),
            (Some("0.4.1"), "stable", "SpecRefused", "stable"),
            (Some("latest"), "0.9.0", "SpecRefused", "0.9.0"),
            // The downgrade is allowed.
            (Some("0.4.1"), "0.3.0", "RestartingMember", "0.3.0"),
        ] {
            let mut cluster = cluster(json!({"image": {"repository": "own", "tag": tag}}));
            let recorded = json!({"repository": "quorate", "tag": "default"}).to_string();
            cluster.metadata.annotations = Some(BTreeMap::from([(IMAGE.to_owned(), recorded)]));
            let ready = json!({
                "type": "Ready", "status": "False", "reason": reason, "message": "",
                "lastTransitionTime": "2026-01-01T00:00:00Z",
            });
            cluster.status =
                serde_json::from_value(json!({"version": running, "conditions": [ready]})).unwrap();
            let found = image(&cluster);
            assert_eq!(found.tag.as_deref(), Some(expected), "{running:?} {tag} {reason}");
            let repository = if running.is_some() { "own" } else { "quorate" };
            assert_eq!(found.repository.as_deref(), Some(repository), "{running:?} {tag} {reason}");
        }
    }

    #[test]
    fn staged_snapshot_gets_its_space() {
        let space = |spec| {
            let cluster = cluster(spec);
            let resources = json!(of_job(&cluster, Some(snapshot_mib(&cluster))).resources);
            json!([
                resources["requests"][EPHEMERAL_STORAGE],
                resources["limits"][EPHEMERAL_STORAGE]
            ])
        };
        let limited = json!({"resources": {"limits": {EPHEMERAL_STORAGE: "50Mi"}}});
        assert_eq!(space(json!({})), json!(["1344Mi", null]));
        assert_eq!(space(json!({"jobs": limited})), json!([null, "50Mi"]));
        assert_eq!(space(limited), json!(["1344Mi", "4096Mi"]));
        let mounted =
            json!({"podTemplate": {"volumeMounts": [{"name": "scratch", "mountPath": "/tmp"}]}});
        assert_eq!(space(json!({"jobs": mounted})), json!([null, null]));
    }
}
