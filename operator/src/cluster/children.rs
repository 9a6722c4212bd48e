//! The Kubernetes objects that belong to a cluster, and the facts that follow from them. `observe` reads the objects.

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{
    ConfigMap, ContainerState, ContainerStateTerminated, ContainerStatus, PersistentVolumeClaim,
    Pod as KubePod, PodCondition, PodSpec, PodTemplateSpec,
};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt as _;
use kube::api::ObjectMeta;
use quorate_proto::member_exit::OWN_WRITES_PHRASE;

use super::apply::edits::rules::Edits;
use super::decide::evidence::{self, Running};
use super::decide::release::NO_TAG;
use super::decide::rollback::Mark;
use super::desired::{CONTAINER, Ports};
use super::inventory::{Generation, Inventory, Role, Volume};
use super::manifests::claims;
use super::observed::{
    Changes, Claim, Founding, Observed, Ordinal, Pod, Recovery, Set, UnboundClaims,
};
use crate::api::keys::{
    CLUSTER_UID_LABEL, LOST_NODE_ANNOTATION, MEMBER_ANNOTATION, NAMESPACE_ANNOTATION,
    RELEASE_ANNOTATION, RESTORE, ROLLED_BACK_ANNOTATION, SETTLED_TEMPLATE, TAG_ANNOTATION,
    TEMPLATE_LABEL,
};
use crate::api::v1alpha1::QuorateCluster;
use crate::owners::{belongs_to, is_left_by};
use crate::pods;
use crate::values::{OLDEST_SUPPORTED, Version, bytes, named_release, tag_of, version};

/// The Kubernetes objects of a cluster.
#[derive(Debug, Default)]
pub(crate) struct Children {
    /// Whether the StatefulSet of another cluster has this cluster's name.
    pub(crate) is_name_taken: bool,
    pub(crate) set: Option<StatefulSet>,
    /// The StatefulSet that an earlier object of this cluster left without an owner.
    pub(crate) orphaned_set: Option<StatefulSet>,
    pub(crate) pods: Vec<KubePod>,
    /// The PVCs of the running generation.
    pub(crate) claims: Vec<PersistentVolumeClaim>,
    pub(crate) inventory: Inventory,
    /// The PVCs of all generations, except those that await adoption.
    pub(crate) own_claims: Vec<ObjectMeta>,
    pub(crate) seed: Option<ConfigMap>,
    pub(crate) recovery: Option<ConfigMap>,
    /// The lost nodes, by the name of the pod that needs them.
    pub(crate) lost_nodes: BTreeMap<String, LostNode>,
    /// The reason why a member's pod or the restore Job does not start.
    pub(crate) obstacle: Option<String>,
    /// The edits of the StatefulSet's pod template by others.
    pub(crate) edits: Edits,
    /// The versions that may run on the PVCs now.
    pub(crate) running: Running,
}

/// A lost node. The operator records the loss on the PVC, which outlives the Node, the pod and the operator process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LostNode {
    pub(crate) name: String,
    pub(crate) since: Timestamp,
}

impl LostNode {
    pub(crate) fn annotation(&self) -> String {
        format!("{} {}", self.name, self.since)
    }

    pub(crate) fn noted_on(claim: &PersistentVolumeClaim) -> Option<Self> {
        let (name, since) = claim.annotations().get(LOST_NODE_ANNOTATION)?.split_once(' ')?;
        Some(Self { name: name.to_owned(), since: since.parse().ok()? })
    }
}

/// Returns the status of the server's container.
pub(crate) fn server_status(pod: &KubePod) -> Option<&ContainerStatus> {
    pod.status.as_ref()?.container_statuses.as_ref()?.iter().find(|status| status.name == CONTAINER)
}

/// Returns the latest exit of the server, unless it runs again.
pub(crate) fn server_exit(pod: &KubePod) -> Option<&ContainerStateTerminated> {
    let status = server_status(pod)?;
    let is_running = status.state.as_ref().is_some_and(|state| state.running.is_some());
    let mut states = status.state.iter().chain(&status.last_state);
    states.find_map(|state| state.terminated.as_ref()).filter(|_| !is_running)
}

pub(crate) fn pod_condition<'a>(pod: &'a KubePod, type_: &str) -> Option<&'a PodCondition> {
    let conditions = pod.status.as_ref()?.conditions.as_ref()?;
    conditions.iter().find(|condition| condition.type_ == type_)
}

/// Describes the exit of a server that waits for its restart.
pub(crate) fn last_exit(pod: &KubePod) -> Option<String> {
    let is_waiting = |status: &&ContainerStatus| {
        status.state.as_ref().is_some_and(|state| state.waiting.is_some())
    };
    let container = server_status(pod).filter(is_waiting)?;
    if let Some((_, kill)) = pods::out_of_memory(pod, CONTAINER) {
        return Some(kill);
    }
    let code = container.last_state.as_ref()?.terminated.as_ref()?.exit_code;
    // The container runtime can miss the cause of a SIGKILL.
    let limit = pods::memory_limit(pod, CONTAINER).filter(|_| code == 137);
    let guess = limit.map(|it| format!(", maybe at its memory limit of {it}")).unwrap_or_default();
    Some(format!(
        "it exits with code {code}{guess}; see `kubectl -n {} logs {}`",
        pod.namespace()?,
        pod.name_any()
    ))
}

pub(crate) fn is_pod_of(cluster: &str, pod: &str) -> bool {
    ordinal_of(pod).is_some_and(|ordinal| pod == format!("{cluster}-{ordinal}"))
}

/// Returns the bytes that a PVC requests.
pub(crate) fn requested_bytes(claim: &PersistentVolumeClaim) -> Option<u64> {
    bytes(claim.spec.as_ref()?.resources.as_ref()?.requests.as_ref()?.get("storage")?)
}

pub(crate) fn capacity_bytes(claim: &PersistentVolumeClaim) -> Option<u64> {
    bytes(claim.status.as_ref()?.capacity.as_ref()?.get("storage")?)
}

/// Returns the size of a bound PVC. A user can revert a request that no volume has met, and a volume may be larger than
/// its request, so this is the lesser of the two.
pub(crate) fn granted_bytes(claim: &PersistentVolumeClaim) -> Option<u64> {
    requested_bytes(claim).min(capacity_bytes(claim))
}

pub(crate) fn class_of(claim: &PersistentVolumeClaim) -> Option<&String> {
    claim.spec.as_ref()?.storage_class_name.as_ref()
}

/// Returns whether a PVC has never had a volume, and so has no data. A PVC keeps the name of its volume for ever.
pub(crate) fn is_unbound(claim: &PersistentVolumeClaim) -> bool {
    let volume = claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref());
    volume.is_none_or(str::is_empty) && !claim.annotations().contains_key(MEMBER_ANNOTATION)
}

pub(crate) fn is_ready(pod: &KubePod) -> bool {
    pod_condition(pod, "Ready").is_some_and(|ready| ready.status == "True")
}

/// Returns what Kubernetes says about a pod that no node can run, or whose container cannot start.
fn obstacle(pod: &KubePod, container: Option<&ContainerState>) -> Option<String> {
    let waiting = container.and_then(|state| state.waiting.as_ref()?.message.clone());
    let unscheduled = || pod_condition(pod, "PodScheduled").filter(|found| found.status == "False");
    waiting.or_else(|| unscheduled()?.message.clone())
}

fn settled_template(set: &StatefulSet) -> Option<PodTemplateSpec> {
    serde_json::from_str(set.annotations().get(SETTLED_TEMPLATE)?).ok()
}

pub(crate) fn ordinal_of(name: &str) -> Option<Ordinal> {
    name.rsplit_once('-')?.1.parse().ok()
}

impl Children {
    /// Drops the objects that have the cluster's name or label, but do not belong to this cluster object.
    pub(crate) fn keep_own(&mut self, object: &QuorateCluster) {
        self.take_inventory(object);
        self.running = self.find_running(&object.name_any());
        self.forget_foreign(&object.name_any(), &object.uid().unwrap_or_default());
    }

    /// A pod that has lost its owner still runs a member, so this counts all objects that have the cluster's name.
    fn find_running(&self, name: &str) -> Running {
        let pods = self.pods.iter().filter(|pod| is_pod_of(name, &pod.name_any()));
        let mut tags = Vec::from_iter(pods.map(|pod| tag(pod.spec.as_ref(), CONTAINER)));
        if self.set.as_ref().is_some_and(|set| set.spec.replicas != Some(0)) {
            tags.extend(self.template_tags());
        }
        Running::of(tags)
    }

    /// Returns the image tags of the StatefulSet's present template, and of the one that worked.
    pub(crate) fn template_tags(&self) -> Vec<Option<String>> {
        let Some(set) = &self.set else { return Vec::new() };
        let settled = settled_template(set);
        let templates = settled.iter().chain([&set.spec.template]);
        templates.map(|template| tag(template.spec.as_ref(), CONTAINER)).collect()
    }

    /// Returns the release behind each tag that a PVC notes as misleading. See [`release_note`].
    pub(crate) fn noted_releases(&self) -> BTreeMap<String, Version> {
        let notes = self.claims.iter().filter_map(noted_release);
        let misleading = notes.filter(|(tag, release)| *release != named_release(tag));
        misleading.map(|(tag, release)| (tag.to_owned(), release)).collect()
    }

    /// Returns whether the cluster has members, and each of their PVCs proves that a supported release has last run on it.
    pub(crate) fn has_run_supported_release(&self) -> bool {
        let is_supported = |claim: &PersistentVolumeClaim| {
            let tag = claim.annotations().get(TAG_ANNOTATION).map_or(NO_TAG, String::as_str);
            // An older operator updates the tag, and leaves the note as it is.
            let note = noted_release(claim).filter(|(noted_tag, _)| *noted_tag == tag);
            note.map(|(_, release)| release).or_else(|| version(tag)) >= Some(OLDEST_SUPPORTED)
        };
        let has_member =
            |claim: &&PersistentVolumeClaim| claim.annotations().contains_key(MEMBER_ANNOTATION);
        let mut claims = self.claims.iter().filter(has_member).peekable();
        claims.peek().is_some() && claims.all(is_supported)
    }

    /// Returns the part of an observation that needs no response from a member.
    pub(crate) fn observed(&self, uid: &str) -> Observed {
        Observed {
            cluster_id: self.inventory.cluster_id(),
            recovery: self.recovery.as_ref().and_then(recovery),
            set: self.set.as_ref().and_then(set),
            pods: self.pods.iter().filter_map(|pod| self.pod(pod)).collect(),
            claims: self.observed_claims(uid),
            founding: Founding {
                is_name_taken: self.is_name_taken,
                seed_exists: self.seed.is_some(),
                ..Founding::default()
            },
            changes: Changes { unbound: self.unbound(), ..Changes::default() },
            ..Observed::default()
        }
    }

    /// Lists all PVCs in the inventory, and keeps only the PVCs of the running generation in `claims`.
    fn take_inventory(&mut self, object: &QuorateCluster) {
        let (name, uid) = (object.name_any(), object.uid().unwrap_or_default());
        let recorded = object.status.as_ref().and_then(|status| status.cluster_id.as_ref());
        self.inventory = Inventory {
            volumes: self.claims.iter().filter_map(|it| claims::volume(it, &name, &uid)).collect(),
            of_set: self
                .set
                .as_ref()
                .filter(|it| belongs_to(*it, &uid))
                .map(claims::generation_of_set),
            of_pods: self.pods.iter().filter_map(claims::generation_of_pod).min(),
            recorded_id: recorded.and_then(|id| id.parse().ok()),
        };
        let is_own = |it: &&Volume| it.is_own || matches!(it.role, Role::Former(_));
        let own = || self.inventory.volumes.iter().filter(is_own);
        let claims = self.claims.iter().filter(|claim| own().any(|it| it.name == claim.name_any()));
        self.own_claims = claims.map(|claim| claim.metadata.clone()).collect();
        let running = self.generation();
        let is_running = |it: &&Volume| it.generation == running && it.role != Role::Staged;
        let volumes = || self.inventory.volumes.iter().filter(is_running);
        self.claims.retain(|claim| volumes().any(|volume| volume.name == claim.name_any()));
    }

    pub(crate) fn generation(&self) -> Generation {
        self.inventory.running()
    }

    pub(crate) fn claim_name(&self, pod: &str) -> String {
        claims::name(self.generation(), pod)
    }

    /// Drops the objects that another cluster of the same name has created, except for PVCs.
    fn forget_foreign(&mut self, name: &str, uid: &str) {
        self.is_name_taken = self.set.as_ref().is_some_and(|set| !belongs_to(set, uid));
        self.orphaned_set =
            self.set.take_if(|set| !belongs_to(set, uid)).filter(|set| is_left_by(name, set));
        self.seed.take_if(|map| !belongs_to(map, uid));
        self.recovery.take_if(|map| !belongs_to(map, uid));
        let set_uid = self.set.as_ref().and_then(|set| set.uid());
        // A recreated StatefulSet adopts its pods a moment later.
        let is_adoptable =
            |pod: &KubePod| pod.owner_references().is_empty() && is_pod_of(name, &pod.name_any());
        // A restore must see the former pods until they are gone, whatever owns them.
        let is_switching = self.generation() != self.inventory.current();
        self.pods.retain(|pod| {
            is_switching && is_pod_of(name, &pod.name_any())
                || set_uid.as_ref().is_some_and(|uid| belongs_to(pod, uid) || is_adoptable(pod))
        });
    }

    /// Returns the other namespace in which the members last ran, according to the objects.
    pub(crate) fn origin(&self, namespace: &str) -> Option<String> {
        let of_set = self.orphaned_set.as_ref().and_then(|set| {
            let containers = &set.spec.template.spec.as_ref()?.containers;
            let mut args = containers.iter().flat_map(|container| container.args.iter().flatten());
            // The host is SERVICE.NAMESPACE.svc.
            args.find_map(|arg| arg.strip_prefix("--join=")?.split('.').nth(1))
        });
        let of_claims = || {
            self.claims
                .iter()
                .find_map(|claim| Some(claim.annotations().get(NAMESPACE_ANNOTATION)?.as_str()))
        };
        of_set.or_else(of_claims).filter(|origin| *origin != namespace).map(str::to_owned)
    }

    /// Returns the marks of rollbacks on the PVCs. The termination message of a member that has exited overrules its mark.
    pub(crate) fn rollback_marks(&self) -> BTreeMap<Ordinal, Mark> {
        let recorded = self.claims.iter().filter_map(|claim| {
            let mark = Mark::parse(claim.annotations().get(ROLLED_BACK_ANNOTATION)?)?;
            Some((ordinal_of(&claim.name_any())?, mark))
        });
        let verdicts = self.pods.iter().filter_map(|pod| {
            let has_own_writes = server_exit(pod)?.message.as_ref()?.contains(OWN_WRITES_PHRASE);
            has_own_writes.then_some((ordinal_of(&pod.name_any())?, Mark::OwnWrites))
        });
        recorded.chain(verdicts).collect()
    }

    /// Describes the latest OOM kill of a member.
    pub(crate) fn out_of_memory(&self) -> Option<String> {
        let kills = self.pods.iter().filter_map(|pod| pods::out_of_memory(pod, CONTAINER));
        kills.max().map(|(_, text)| text)
    }

    /// Returns the bytes and the name of the smallest bound PVC.
    pub(crate) fn smallest_volume(&self) -> Option<(u64, String)> {
        self.claims
            .iter()
            .filter_map(|claim| Some((capacity_bytes(claim)?, claim.name_any())))
            .min()
    }

    pub(crate) fn unbound(&self) -> UnboundClaims {
        if self.inventory.recorded_id.is_none() && self.claims.iter().all(is_unbound) {
            UnboundClaims::All
        } else if self.claims.iter().any(is_unbound) {
            UnboundClaims::Some
        } else {
            UnboundClaims::None
        }
    }

    /// Returns whether no PVC with this StorageClass has a volume, so that the name may be mistyped.
    ///
    /// Only a bound PVC is evidence. Static volumes need no StorageClass object, and an existing class may provision nothing.
    pub(crate) fn is_class_untried(&self, class: Option<&String>) -> bool {
        let proves = |claim: &PersistentVolumeClaim| !is_unbound(claim) && class_of(claim) == class;
        class.is_some() && !self.claims.iter().any(proves)
    }

    /// Returns the template from which Kubernetes creates the next PVC.
    pub(crate) fn claim_template(&self) -> Option<&PersistentVolumeClaim> {
        self.set.as_ref()?.spec.volume_claim_templates.as_ref()?.first()
    }

    /// Returns whether the PVCs wait for adoption. A restore may still bring back the other objects.
    pub(crate) fn awaits_adoption(&self, uid: &str) -> bool {
        self.set.is_none()
            && self.observed_claims(uid).values().any(|claim| claim.foreign.is_some())
    }

    pub(crate) fn claim_of(&self, pod: &KubePod) -> Option<&PersistentVolumeClaim> {
        let name = self.claim_name(&pod.name_any());
        self.claims.iter().find(|claim| claim.name_any() == name)
    }

    pub(super) fn observed_claims(&self, uid: &str) -> BTreeMap<Ordinal, Claim> {
        let mut claims: BTreeMap<_, _> =
            self.claims.iter().filter_map(|one| claim(one, uid)).collect();
        // A ready pod proves that its image has run on the PVC. The PVC's annotation says so only one reconcile later.
        for pod in self.pods.iter().filter(|pod| is_ready(pod)) {
            if let Some(claim) = ordinal_of(&pod.name_any()).and_then(|at| claims.get_mut(&at)) {
                claim.tag = tag(pod.spec.as_ref(), CONTAINER);
            }
        }
        claims
    }

    /// Returns the largest PVC size that the spec has requested and a volume has provided. An autoresizer may have
    /// grown PVCs further, so the size in the StatefulSet's template caps the result.
    pub(super) fn granted_bytes_max(&self, uid: &str) -> u64 {
        let is_own = |claim: &&PersistentVolumeClaim| {
            claim.labels().get(CLUSTER_UID_LABEL).is_none_or(|made_by| made_by == uid)
        };
        let granted = self.claims.iter().filter(is_own).filter_map(granted_bytes).max();
        granted.min(self.claim_template().and_then(requested_bytes)).unwrap_or(0)
    }

    /// Returns the IP addresses of the pods that have one.
    pub(crate) fn addresses(&self) -> BTreeMap<Ordinal, IpAddr> {
        let address = |pod: &KubePod| {
            let address = pod.status.as_ref()?.pod_ip.as_ref()?.parse().ok()?;
            Some((ordinal_of(&pod.name_any())?, address))
        };
        self.pods.iter().filter_map(address).collect()
    }

    pub(crate) fn ports(&self, ordinal: Ordinal) -> Ports {
        let pod = self.pods.iter().find(|pod| ordinal_of(&pod.name_any()) == Some(ordinal));
        pod.map(|pod| Ports::from_labels(pod.labels())).unwrap_or_default()
    }

    fn used_claims(&self) -> impl Iterator<Item = &PersistentVolumeClaim> {
        let is_used = |key: &String| [MEMBER_ANNOTATION, RESTORE].contains(&key.as_str());
        self.claims.iter().filter(move |claim| claim.annotations().keys().any(is_used))
    }

    pub(crate) fn has_data(&self) -> bool {
        self.used_claims().next().is_some()
    }

    /// Returns the ports of all pods and templates. Without a StatefulSet, the PVCs record how their members last ran.
    pub(crate) fn ports_in_play(&self) -> Vec<Ports> {
        let Some(set) = &self.set else {
            return self
                .used_claims()
                .map(|claim| Ports::from_labels(claim.annotations()))
                .collect();
        };
        let settled = settled_template(set);
        let templates = settled.iter().chain([&set.spec.template]);
        let labels = templates.filter_map(|template| template.metadata.as_ref()?.labels.as_ref());
        labels.chain(self.pods.iter().map(KubePod::labels)).map(Ports::from_labels).collect()
    }

    /// Returns the template that all pods had before the present roll.
    pub(crate) fn working_template(&self) -> Option<PodTemplateSpec> {
        let set = self.set.as_ref()?;
        Some(settled_template(set).unwrap_or_else(|| set.spec.template.clone()))
    }

    fn pod(&self, pod: &KubePod) -> Option<(Ordinal, Pod)> {
        let state = server_status(pod).and_then(|container| container.state.as_ref());
        let is_running = state.is_some_and(|state| state.running.is_some());
        let disk = evidence::disk(server_exit(pod).map(|exit| exit.exit_code));
        let ordinal = ordinal_of(&pod.name_any())?;
        let pod = Pod {
            uid: pod.uid()?,
            template: pod.labels().get(TEMPLATE_LABEL).cloned().unwrap_or_default(),
            created_at: pod.metadata.creation_timestamp.as_ref()?.0,
            is_running,
            is_ready: is_ready(pod),
            is_terminating: pod.metadata.deletion_timestamp.is_some(),
            disk,
            node_lost_since: self.lost_nodes.get(&pod.name_any()).map(|lost| lost.since),
            node: pod.spec.as_ref().and_then(|spec| spec.node_name.clone()),
            tag: tag(pod.spec.as_ref(), CONTAINER),
            obstacle: obstacle(pod, state),
        };
        Some((ordinal, pod))
    }
}

/// Returns the value of [`RELEASE_ANNOTATION`] for a member that has responded. A tag that names the release needs no note.
pub(crate) fn release_note(release: Version, tag: &str) -> Option<String> {
    let (major, minor) = release;
    let names_release = version(tag).is_some() && release == named_release(tag);
    (!names_release).then(|| format!("{major}.{minor} {tag}"))
}

/// Returns the tag and the release in the [`release_note`] of a PVC.
fn noted_release(claim: &PersistentVolumeClaim) -> Option<(&str, Version)> {
    let (release, tag) = claim.annotations().get(RELEASE_ANNOTATION)?.split_once(' ')?;
    Some((tag, version(release)?))
}

/// Returns the tag of a container's image.
pub(crate) fn tag(pod: Option<&PodSpec>, container: &str) -> Option<String> {
    tag_of(pod?.containers.iter().find(|one| one.name == container)?.image.as_ref()?)
}

fn set(set: &StatefulSet) -> Option<Set> {
    let spec = &set.spec;
    let labels = spec.template.metadata.as_ref()?.labels.as_ref();
    let template = labels.and_then(|labels| labels.get(TEMPLATE_LABEL)).cloned();
    let settled = set.annotations().get(SETTLED_TEMPLATE);
    let settled: Option<serde_json::Value> =
        settled.and_then(|text| serde_json::from_str(text).ok());
    let hash = |template: serde_json::Value| {
        template["metadata"]["labels"][TEMPLATE_LABEL].as_str().map(str::to_owned)
    };
    let seen = set.status.as_ref().and_then(|status| status.observed_generation);
    Some(Set {
        replicas: spec.replicas?.unsigned_abs(),
        template: template.unwrap_or_default(),
        settled_template: settled.and_then(hash),
        is_current: seen == set.metadata.generation,
    })
}

fn claim(claim: &PersistentVolumeClaim, uid: &str) -> Option<(Ordinal, Claim)> {
    let made_by = claim.labels().get(CLUSTER_UID_LABEL);
    let member = claim.annotations().get(MEMBER_ANNOTATION);
    let ordinal = ordinal_of(&claim.name_any())?;
    let claim = Claim {
        uid: claim.uid()?,
        foreign: made_by.filter(|made_by| *made_by != uid).cloned(),
        member: member.and_then(|id| id.parse().ok()),
        tag: claim.annotations().get(TAG_ANNOTATION).cloned(),
        is_terminating: claim.metadata.deletion_timestamp.is_some(),
    };
    Some((ordinal, claim))
}

/// Reads the ConfigMap that [`recovery`](super::manifests::recovery) builds.
fn recovery(map: &ConfigMap) -> Option<Recovery> {
    let (cluster, survivor) = map.data.as_ref()?.get("recover")?.split_once(' ')?;
    Some(Recovery {
        cluster: cluster.parse().ok()?,
        survivor: ordinal_of(survivor)?,
        created_at: map.metadata.creation_timestamp.as_ref()?.0,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::cluster::decide::evidence::{DATA_LOST, REMOVED};
    use crate::cluster::manifests::stateful_set;
    use crate::cluster::manifests::tests::object;
    use crate::cluster::observed::Disk;
    use crate::cluster::prepare::validate::{Limits, validate};

    /// Returns the objects of a cluster with one pod.
    fn children(containers: &serde_json::Value, statuses: &serde_json::Value) -> Children {
        let metadata = json!({
            "name": "demo-0",
            "uid": "1",
            "creationTimestamp": "2026-01-01T00:00:00Z",
            "labels": {TEMPLATE_LABEL: "abc"},
        });
        let (spec, status) =
            (json!({"containers": containers}), json!({"containerStatuses": statuses}));
        let pod = json!({"metadata": metadata, "spec": spec, "status": status});
        Children { pods: vec![serde_json::from_value(pod).unwrap()], ..Children::default() }
    }

    #[test]
    fn sidecars_do_not_stand_for_the_server() {
        let container = |name, tag| json!({"name": name, "image": format!("{name}:{tag}")});
        let containers = json!([container("linkerd-proxy", "2.1"), container("quorate", "1.2")]);
        let ended = |name, code| {
            let state = json!({"terminated": {"exitCode": code}});
            json!({"name": name, "ready": false, "restartCount": 1, "image": "", "imageID": "", "state": state})
        };
        let statuses = json!([ended("linkerd-proxy", REMOVED), ended("quorate", DATA_LOST)]);
        let children = children(&containers, &statuses);
        let (_, pod) = children.pod(&children.pods[0]).unwrap();
        assert_eq!((pod.disk, pod.tag.as_deref()), (Disk::Lost, Some("1.2")));
    }

    #[test]
    fn killed_member_names_its_memory_limit() {
        let containers = json!([{"name": "quorate", "resources": {"limits": {"memory": "64Mi"}}}]);
        let after = |state: &str, reason: &str| {
            let last = json!({"terminated": {"exitCode": 137, "reason": reason}});
            let status = json!({"name": "quorate", "state": {state: {}}, "lastState": last});
            let mut children = children(&containers, &json!([status]));
            children.pods[0].metadata.namespace = Some("shop".to_owned());
            children
        };
        assert!(after("running", "OOMKilled").out_of_memory().unwrap().contains("limit is 64Mi"));
        assert_eq!(after("running", "Error").out_of_memory(), None);
        for reason in ["OOMKilled", "Error"] {
            assert!(last_exit(&after("waiting", reason).pods[0]).unwrap().contains("64Mi"));
        }
    }

    #[test]
    fn rewritten_image_is_no_change() {
        let children = |image| children(&json!([{"name": "quorate", "image": image}]), &json!([]));
        let (own, rewritten) =
            (children("quorate:1.2.3"), children("mirror:5000/quorate:1.2.3@sha256:00"));
        assert_eq!(own.pod(&own.pods[0]), rewritten.pod(&rewritten.pods[0]));
        assert_eq!(own.pod(&own.pods[0]).unwrap().1.tag.unwrap(), "1.2.3");
    }

    fn used_claim(requested: &str, capacity: &str) -> PersistentVolumeClaim {
        let annotations = json!({MEMBER_ANNOTATION: "7", TAG_ANNOTATION: "0.1.0"});
        let claim = json!({
            "metadata": {"name": "data-demo-0", "uid": "2", "annotations": annotations},
            "spec": {"resources": {"requests": {"storage": requested}}},
            "status": {"capacity": {"storage": capacity}},
        });
        serde_json::from_value(claim).unwrap()
    }

    #[test]
    fn only_an_image_that_ran_limits_versions() {
        let mut children =
            children(&json!([{"name": "quorate", "image": "quorate:0.2.0"}]), &json!([]));
        assert_eq!(Limits::of(&children, "").version, None);
        children.claims.push(used_claim("1", "1"));
        assert_eq!(Limits::of(&children, "").version, Some((0, 1)));
        let ready = json!({"conditions": [{"type": "Ready", "status": "True"}]});
        children.pods[0].status = serde_json::from_value(ready).unwrap();
        assert_eq!(Limits::of(&children, "").version, Some((0, 2)));
    }

    #[test]
    fn version_may_be_skipped_only_while_no_older_pod_can_run() {
        let with_tag = |tag: &str| {
            let mut object = object();
            object.spec.pods.image.tag = Some(tag.to_owned());
            object
        };
        // The PVC has run 0.1. A row has the tag of an ownerless pod, and the tag and the size of the StatefulSet.
        for (pod, set, is_allowed) in [
            (None, None, true),
            (None, Some(("0.1.0", 0)), true),
            (None, Some(("0.1.0", 1)), false),
            (Some("0.1.0"), None, false),
            (Some("0.1.0"), Some(("0.1.0", 0)), false),
            (Some("latest"), Some(("0.9.0", 1)), false),
            (Some("0.9.0"), Some(("0.9.0", 1)), true),
        ] {
            let mut children =
                Children { claims: vec![used_claim("1", "1")], ..Children::default() };
            children.pods.extend(pod.map(|tag| {
                let spec =
                    json!({"containers": [{"name": "quorate", "image": format!("quorate:{tag}")}]});
                serde_json::from_value::<KubePod>(
                    json!({"metadata": {"name": "demo-0"}, "spec": spec}),
                )
                .unwrap()
            }));
            children.set = set.map(|(tag, replicas)| {
                let cluster = validate(&with_tag(tag), Limits::default());
                serde_json::from_value(stateful_set(&cluster, replicas, 0)).unwrap()
            });
            children.running = children.find_running("demo");
            let is_refused =
                |tag| validate(&with_tag(tag), Limits::of(&children, "")).desired.is_refused;
            assert_eq!(is_refused("0.9.0"), !is_allowed, "{pod:?} {set:?}");
            assert!(is_refused("0.0.1"), "{pod:?} {set:?}");
        }
    }

    /// Returns the limits of PVCs whose members have responded with these tags and releases.
    fn limits_after(responses: &[(&str, Option<Version>)]) -> Limits {
        let claims = responses.iter().enumerate().map(|(ordinal, &(tag, release))| {
            let mut claim = used_claim("1", "1");
            claim.metadata.name = Some(format!("data-demo-{ordinal}"));
            let annotations = claim.annotations_mut();
            annotations.insert(TAG_ANNOTATION.to_owned(), tag.to_owned());
            annotations.retain(|_, value| value != NO_TAG);
            let note = release.and_then(|release| release_note(release, tag));
            annotations.extend(note.map(|note| (RELEASE_ANNOTATION.to_owned(), note)));
            claim
        });
        Limits::of(&Children { claims: claims.collect(), ..Children::default() }, "")
    }

    fn is_refused_after(responses: &[(&str, Option<Version>)], tag: &str) -> bool {
        let mut object = object();
        object.spec.pods.image.tag = Some(tag.to_owned());
        let limits = Limits { running: Running::Unknown, ..limits_after(responses) };
        validate(&object, limits).desired.is_refused
    }

    #[test]
    fn noted_release_limits_versions_if_the_tag_names_none() {
        assert_eq!(limits_after(&[("latest", Some((0, 5)))]).version, Some((0, 5)));
        assert_eq!(release_note(OLDEST_SUPPORTED, "0.9.0"), None);
    }

    #[test]
    fn old_tag_is_refused_after_a_supported_release_under_any_name() {
        let supported = Some(OLDEST_SUPPORTED);
        for ran in ["latest", NO_TAG] {
            let is_refused = |tag| is_refused_after(&[(ran, supported)], tag);
            assert_eq!(["0.7.0", "0.8.0", "0.9.0"].map(is_refused), [true, false, false], "{ran}");
        }
        // These clusters may still have the release 0.7, or have numbers of their own.
        for other in
            [("latest", None), ("latest", Some((0, 7))), ("0.7.0", None), ("0.6.0", supported)]
        {
            assert!(!is_refused_after(&[("latest", supported), other], "0.7.0"), "{other:?}");
        }
    }

    #[test]
    fn own_number_may_go_back_by_one() {
        let is_refused = |release, tag| is_refused_after(&[("0.5.0", Some(release))], tag);
        assert!(!is_refused(OLDEST_SUPPORTED, "0.4.0") && is_refused(OLDEST_SUPPORTED, "0.3.0"));
        assert!(is_refused((0, 5), "0.4.0") && is_refused((0, 7), "0.4.0"));
    }

    #[test]
    fn only_a_granted_request_limits_the_size() {
        for (size, requested, capacity) in
            [("1Ti", "1Ti", "1Gi"), ("2Gi", "1Gi", "4Gi"), ("1Gi", "4Gi", "4Gi")]
        {
            let mut object = object();
            object.spec.storage.size.0 = size.to_owned();
            let set =
                serde_json::from_value(stateful_set(&validate(&object, Limits::default()), 1, 0))
                    .unwrap();
            let children = Children {
                set,
                claims: vec![used_claim(requested, capacity)],
                ..Children::default()
            };
            assert_eq!(Limits::of(&children, "").granted_bytes_max, 1 << 30);
        }
    }
}
