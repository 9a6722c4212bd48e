//! The parts that member pods and Job pods share.

use k8s_openapi::DeepMerge as _;
use k8s_openapi::api::core::v1::{
    Capabilities, Container, EnvVar, EnvVarSource, ObjectFieldSelector,
    PersistentVolumeClaimVolumeSource, Pod, PodSecurityContext, PodSpec, SeccompProfile,
    SecretVolumeSource, SecurityContext, Volume, VolumeMount,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt as _;

use crate::api::keys;
use crate::api::v1alpha1::{PodAdditions, PodSettings};
use crate::values::is_quantity;

/// Owner of the files on the disks.
const USER: i64 = 65532;
/// The names of the volumes that the operator adds to members or Jobs.
const OWN_VOLUMES: [&str; 5] = ["data", "start", "tls", "root", "backups"];

/// Returns an unprivileged pod with one container, and with the user's settings.
pub(crate) fn spec(settings: &PodSettings, mut container: Container) -> PodSpec {
    let PodSettings { image, resources, scheduling, pod_template: added } = settings.clone();
    let (mut pod_security, mut container_security) = (security(), container_security());
    if added.fixed_user == Some(false) {
        (pod_security.run_as_user, pod_security.run_as_group, pod_security.fs_group) =
            (None, None, None);
    }
    pod_security.merge_from(added.security_context.unwrap_or_default());
    container_security.merge_from(added.container_security_context.unwrap_or_default());
    container.env.get_or_insert_default().extend(added.env);
    container.volume_mounts.get_or_insert_default().extend(added.volume_mounts);
    PodSpec {
        containers: vec![Container {
            image: Some(image.reference()),
            image_pull_policy: image.pull_policy.map(|policy| format!("{policy:?}")),
            security_context: Some(container_security),
            resources: Some(resources),
            ..container
        }],
        // The API server restores a removed name from this alias, unless the same apply removes both.
        service_account: added.service_account_name.clone(),
        service_account_name: added.service_account_name,
        automount_service_account_token: Some(
            added.automount_service_account_token.unwrap_or(false),
        ),
        image_pull_secrets: Some(image.pull_secrets),
        node_selector: Some(scheduling.node_selector),
        tolerations: Some(scheduling.tolerations),
        priority_class_name: Some(scheduling.priority_class_name),
        affinity: scheduling.affinity,
        topology_spread_constraints: Some(scheduling.topology_spread_constraints)
            .filter(|it| !it.is_empty()),
        security_context: Some(pod_security),
        volumes: Some(added.volumes),
        ..Default::default()
    }
}

/// Returns the user's labels. The operator's own labels would make a pod count as a member.
pub(crate) fn labels(added: &PodAdditions) -> impl Iterator<Item = (String, String)> {
    added.labels.clone().into_iter().filter(|(key, _)| !keys::is_own(key))
}

/// Escapes a text for the arguments or variables of a container.
///
/// The kubelet replaces `$(NAME)` with a variable, which may come from any Secret of the namespace, and `$$` with `$`.
pub(crate) fn literal(text: &str) -> String {
    text.replace('$', "$$")
}

/// Returns the text that a container gets for an argument. As in the kubelet, an unknown reference stays.
pub(crate) fn expanded(argument: &str, references: &[(&str, &str)]) -> String {
    let (mut text, mut rest) = (String::new(), argument);
    while let Some(at) = rest.find('$') {
        let (before, dollar) = rest.split_at(at);
        let known = references.iter().copied().find(|(reference, _)| dollar.starts_with(reference));
        let escape = if dollar.starts_with("$$") { "$$" } else { "$" };
        let (reference, value) = known.unwrap_or((escape, "$"));
        text.extend([before, value]);
        rest = &dollar[reference.len()..];
    }
    text + rest
}

/// Returns an environment variable with exactly this value.
pub(crate) fn variable(name: &str, value: &str) -> EnvVar {
    EnvVar { name: name.to_owned(), value: Some(literal(value)), value_from: None }
}

/// Returns whether the user's `podTemplate.env` has this variable.
pub(crate) fn sets_variable(settings: &PodSettings, name: &str) -> bool {
    settings.pod_template.env.iter().any(|variable| variable.name == name)
}

fn security() -> PodSecurityContext {
    PodSecurityContext {
        run_as_non_root: Some(true),
        run_as_user: Some(USER),
        run_as_group: Some(USER),
        fs_group: Some(USER),
        fs_group_change_policy: Some("OnRootMismatch".to_owned()),
        seccomp_profile: Some(SeccompProfile {
            type_: "RuntimeDefault".to_owned(),
            ..Default::default()
        }),
        ..Default::default()
    }
}

fn container_security() -> SecurityContext {
    SecurityContext {
        allow_privilege_escalation: Some(false),
        read_only_root_filesystem: Some(true),
        capabilities: Some(Capabilities { add: None, drop: Some(vec!["ALL".to_owned()]) }),
        ..Default::default()
    }
}

pub(crate) fn mount(name: &str, path: &str) -> VolumeMount {
    VolumeMount { name: name.to_owned(), mount_path: path.to_owned(), ..Default::default() }
}

/// Mounts a PVC in a pod that [`spec`] returned.
pub(crate) fn mount_claim(pod: &mut PodSpec, claim_name: String, mount: VolumeMount) {
    let source = PersistentVolumeClaimVolumeSource { claim_name, read_only: None };
    let volume = Volume {
        name: mount.name.clone(),
        persistent_volume_claim: Some(source),
        ..Default::default()
    };
    pod.volumes.get_or_insert_default().push(volume);
    pod.containers[0].volume_mounts.get_or_insert_default().push(mount);
}

/// Mounts a Secret in a pod that [`spec`] returned. The kubelet keeps its files current.
pub(crate) fn mount_secret(pod: &mut PodSpec, name: String, mount: VolumeMount) {
    let source = SecretVolumeSource {
        secret_name: Some(name),
        default_mode: Some(0o440),
        ..Default::default()
    };
    let volume = Volume { name: mount.name.clone(), secret: Some(source), ..Default::default() };
    pod.volumes.get_or_insert_default().push(volume);
    let mount = VolumeMount { read_only: Some(true), ..mount };
    pod.containers[0].volume_mounts.get_or_insert_default().push(mount);
}

/// Lets `etcdctl` and `quorate snapshot` in a pod act as `root` of a cluster.
pub(crate) fn mount_root(pod: &mut PodSpec, cluster: &str) {
    const DIRECTORY: &str = "/etc/quorate/root";
    mount_secret(pod, format!("{cluster}-root"), mount("root", DIRECTORY));
    pod.containers[0].env.get_or_insert_default().push(variable("QUORATE_CLIENT_DIR", DIRECTORY));
}

/// Returns an environment variable with the value of a pod field.
pub(crate) fn field_variable(name: &str, field: ObjectFieldSelector) -> EnvVar {
    let source = EnvVarSource { field_ref: Some(field), ..Default::default() };
    EnvVar { name: name.to_owned(), value: None, value_from: Some(source) }
}

/// Returns a validation error that the API server would report without its field, or only when it creates a pod.
pub(crate) fn pod_error(prefix: &str, settings: &PodSettings) -> Option<String> {
    let PodSettings { resources, pod_template, .. } = settings;
    for (field, amounts) in [("requests", &resources.requests), ("limits", &resources.limits)] {
        if let Some((name, Quantity(text))) =
            amounts.iter().flatten().find(|(_, amount)| !is_quantity(amount))
        {
            return Some(format!(
                "{prefix}resources.{field}.{name} {text:?} is not a quantity like 500m, 1G or 1Gi"
            ));
        }
    }
    let own =
        pod_template.volumes.iter().find(|volume| OWN_VOLUMES.contains(&volume.name.as_str()))?;
    Some(format!(
        "{prefix}podTemplate.volumes: the operator uses the name {}; choose another name",
        own.name
    ))
}

/// Describes the last exit of a container, if that was a kill for lack of memory. Also returns its time.
pub(crate) fn out_of_memory(pod: &Pod, container: &str) -> Option<(Option<Timestamp>, String)> {
    let statuses = pod.status.as_ref()?.container_statuses.as_ref()?;
    let status = statuses.iter().find(|it| it.name == container)?;
    let exit =
        status.state.iter().chain(&status.last_state).find_map(|it| it.terminated.as_ref())?;
    if exit.reason.as_deref() != Some("OOMKilled") {
        return None;
    }
    let time = exit.finished_at.as_ref().map(|time| time.0);
    let when = time.map(|time| format!(" at {time}")).unwrap_or_default();
    let cause = match memory_limit(pod, container) {
        Some(limit) => format!("its memory limit is {limit}; raise resources.limits.memory"),
        None => "its node had no memory left; raise resources.requests.memory".to_owned(),
    };
    Some((time, format!("{} ran out of memory and was killed{when}: {cause}", pod.name_any())))
}

/// Returns the limit in the pod, which a LimitRange may have set.
pub(crate) fn memory_limit<'a>(pod: &'a Pod, container: &str) -> Option<&'a str> {
    let container = pod.spec.as_ref()?.containers.iter().find(|it| it.name == container)?;
    Some(&container.resources.as_ref()?.limits.as_ref()?.get("memory")?.0)
}

/// An Event that may have been repeated.
pub(crate) struct Occurrence {
    /// The UID of the object that the Event is about.
    pub(crate) uid: String,
    pub(crate) reason: String,
    pub(crate) note: String,
    pub(crate) first: Timestamp,
    pub(crate) last: Timestamp,
}
