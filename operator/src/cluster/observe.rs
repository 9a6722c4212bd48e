//! Reads the state of a cluster from Kubernetes and from each member.

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{
    ConfigMap, ContainerState, Node, PersistentVolume, PersistentVolumeClaim, Pod as KubePod,
    PodCondition,
};
use k8s_openapi::jiff::Timestamp;
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt as _};
use quorate_proto::etcdserverpb::StatusResponse;
use tokio::task::JoinSet;
use tracing::instrument;

use super::build::{
    CLUSTER_LABEL, CLUSTER_UID_LABEL, MEMBER_ANNOTATION, SETTLED_TEMPLATE, TEMPLATE_LABEL,
};
use super::observed::{
    Claim, Disk, Id, Member, Observed, Ordinal, Pod, Recovery, Report, Restore, Set,
};
use super::validate::{Cluster, Limits, bytes, version};
use crate::api::backup::QuorateBackup;
use crate::api::cluster::QuorateCluster;
use crate::backup::{self, end_of, last_message};
use crate::context::Context;
use crate::member_client::{MemberClient, MemberList};

/// Name of the server's container. Service meshes add containers of their own.
const CONTAINER: &str = "quorate";

/// Exit codes by which the server says that its disk is of no use. `docs/troubleshooting.md` lists them.
const IDENTITY_DAMAGED: i32 = 15;
const LOG_ABSENT: i32 = 18;
const LOG_DAMAGED: i32 = 21;
const STATE_DAMAGED: i32 = 22;
const REMOVED: i32 = 23;
const DATA_LOST: i32 = 24;

/// The Kubernetes objects of a cluster.
#[derive(Debug, Default)]
pub(super) struct Objects {
    /// Whether the StatefulSet of another cluster has this cluster's name.
    is_name_taken: bool,
    pub(super) set: Option<StatefulSet>,
    pods: Vec<KubePod>,
    pub(super) claims: Vec<PersistentVolumeClaim>,
    seed: Option<ConfigMap>,
    recovery: Option<ConfigMap>,
    /// For each pod that does not run, the time since when its node is lost.
    lost_nodes: BTreeMap<String, Timestamp>,
}

/// Reads the objects of a cluster, without any cache.
///
/// # Errors
/// The API server did not answer.
#[instrument(name = "read objects", skip_all)]
pub(super) async fn objects(client: &Client, object: &QuorateCluster) -> kube::Result<Objects> {
    let (name, namespace) = (object.name_any(), object.namespace().unwrap_or_default());
    let of_cluster = ListParams::default().labels(&format!("{CLUSTER_LABEL}={name}"));
    let sets: Api<StatefulSet> = Api::namespaced(client.clone(), &namespace);
    let pods: Api<KubePod> = Api::namespaced(client.clone(), &namespace);
    let claims: Api<PersistentVolumeClaim> = Api::namespaced(client.clone(), &namespace);
    let maps: Api<ConfigMap> = Api::namespaced(client.clone(), &namespace);
    let (seed, recovery) = (format!("{name}-seed"), format!("{name}-recover"));
    let (set, pods, claims, seed, recovery) = tokio::try_join!(
        sets.get_opt(&name),
        pods.list(&of_cluster),
        claims.list(&of_cluster),
        maps.get_opt(&seed),
        maps.get_opt(&recovery),
    )?;
    let mut objects = Objects {
        is_name_taken: false,
        set,
        pods: pods.items,
        claims: claims.items,
        seed,
        recovery,
        lost_nodes: BTreeMap::new(),
    };
    objects.forget_foreign(&object.uid().unwrap_or_default());
    objects.lost_nodes = lost_nodes(client, &objects).await?;
    Ok(objects)
}

/// Returns whether an object belongs to the owner with this UID. Names do not tell: a deleted cluster of the same
/// name leaves objects for a while.
fn belongs_to<K: kube::Resource>(object: &K, uid: &str) -> bool {
    object.owner_references().iter().any(|owner| owner.uid == uid)
}

/// Looks at the nodes of pods that are not ready.
async fn lost_nodes(
    client: &Client,
    objects: &Objects,
) -> kube::Result<BTreeMap<String, Timestamp>> {
    let nodes: Api<Node> = Api::all(client.clone());
    let mut lost = BTreeMap::new();
    for pod in objects.pods.iter().filter(|pod| !is_ready(pod)) {
        let runs_on = pod.spec.as_ref().and_then(|spec| spec.node_name.clone());
        let node = match (runs_on, objects.claim_of(pod)) {
            (None, Some(claim)) => node_of_disk(client, claim).await?,
            (runs_on, _) => runs_on,
        };
        let Some(node) = node else { continue };
        let since = match nodes.get_opt(&node).await? {
            Some(node) => node_lost_since(&node),
            // The pod waits for a node that does not exist any more.
            None => pod.metadata.creation_timestamp.as_ref().map(|time| time.0),
        };
        if let Some(since) = since {
            lost.insert(pod.name_any(), since);
        }
    }
    Ok(lost)
}

/// Returns the node of a local disk. A network disk follows its pod, which may only wait for free resources.
async fn node_of_disk(
    client: &Client,
    claim: &PersistentVolumeClaim,
) -> kube::Result<Option<String>> {
    let node = claim.annotations().get("volume.kubernetes.io/selected-node");
    let volume = claim.spec.as_ref().and_then(|spec| spec.volume_name.as_ref());
    let (Some(node), Some(volume)) = (node, volume) else { return Ok(None) };
    let volumes: Api<PersistentVolume> = Api::all(client.clone());
    let volume = volumes.get_opt(volume).await?;
    Ok(volume.filter(|volume| is_tied_to(volume, node)).map(|_| node.clone()))
}

fn is_tied_to(volume: &PersistentVolume, node: &String) -> bool {
    let affinity =
        volume.spec.as_ref().and_then(|spec| spec.node_affinity.as_ref()?.required.as_ref());
    let terms = affinity.into_iter().flat_map(|required| &required.node_selector_terms);
    let mut rules = terms.flat_map(|term| term.match_expressions.iter().flatten());
    rules.any(|rule| rule.values.as_ref().is_some_and(|values| values.contains(node)))
}

fn node_lost_since(node: &Node) -> Option<Timestamp> {
    let conditions = node.status.as_ref()?.conditions.as_ref()?;
    let ready = conditions.iter().find(|condition| condition.type_ == "Ready")?;
    let is_lost = ready.status != "True";
    ready.last_transition_time.as_ref().filter(|_| is_lost).map(|time| time.0)
}

fn condition<'a>(pod: &'a KubePod, type_: &str) -> Option<&'a PodCondition> {
    let conditions = pod.status.as_ref()?.conditions.as_ref()?;
    conditions.iter().find(|condition| condition.type_ == type_)
}

fn is_ready(pod: &KubePod) -> bool {
    condition(pod, "Ready").is_some_and(|ready| ready.status == "True")
}

/// Returns what Kubernetes says about a pod that no node can run, or whose container cannot start.
fn obstacle(pod: &KubePod, container: Option<&ContainerState>) -> Option<String> {
    let waiting = container.and_then(|state| state.waiting.as_ref()?.message.clone());
    let unscheduled = || condition(pod, "PodScheduled").filter(|found| found.status == "False");
    waiting.or_else(|| unscheduled()?.message.clone())
}

pub(super) fn ordinal_of(name: &str) -> Option<Ordinal> {
    name.rsplit_once('-')?.1.parse().ok()
}

impl Objects {
    /// Drops everything that another cluster of the same name made, except claims.
    fn forget_foreign(&mut self, uid: &str) {
        self.is_name_taken = self.set.as_ref().is_some_and(|set| !belongs_to(set, uid));
        self.set.take_if(|set| !belongs_to(set, uid));
        self.seed.take_if(|map| !belongs_to(map, uid));
        self.recovery.take_if(|map| !belongs_to(map, uid));
        let set_uid = self.set.as_ref().and_then(|set| set.uid());
        self.pods.retain(|pod| set_uid.as_ref().is_some_and(|uid| belongs_to(pod, uid)));
    }

    fn claim_of(&self, pod: &KubePod) -> Option<&PersistentVolumeClaim> {
        let name = format!("data-{}", pod.name_any());
        self.claims.iter().find(|claim| claim.name_any() == name)
    }

    /// Returns what the running cluster allows its spec.
    pub(super) fn limits(&self, uid: &str) -> Limits {
        let tags = self.pods.iter().filter_map(tag);
        Limits {
            claims_bytes_max: self.claims_bytes_max(uid),
            version: tags.filter_map(|tag| version(&tag)).min(),
        }
    }

    /// Returns the size of the largest disk. The disks that a deleted cluster left do not count.
    fn claims_bytes_max(&self, uid: &str) -> u64 {
        let is_own = |claim: &&PersistentVolumeClaim| {
            claim.labels().get(CLUSTER_UID_LABEL).is_none_or(|made_by| made_by == uid)
        };
        let size = |claim: &PersistentVolumeClaim| {
            let requests = claim.spec.as_ref()?.resources.as_ref()?.requests.as_ref()?;
            bytes(requests.get("storage")?)
        };
        self.claims.iter().filter(is_own).filter_map(size).max().unwrap_or(0)
    }

    /// Returns the addresses of the pods that may answer.
    pub(super) fn addresses(&self) -> BTreeMap<Ordinal, IpAddr> {
        let address = |pod: &KubePod| {
            let address = pod.status.as_ref()?.pod_ip.as_ref()?.parse().ok()?;
            Some((ordinal_of(&pod.name_any())?, address))
        };
        self.pods.iter().filter_map(address).collect()
    }

    fn pod(&self, pod: &KubePod) -> Option<(Ordinal, Pod)> {
        let status = pod.status.as_ref();
        let containers = status.and_then(|status| status.container_statuses.as_ref());
        let container = containers.into_iter().flatten().find(|one| one.name == CONTAINER);
        let state = container.and_then(|container| container.state.as_ref());
        let is_running = state.is_some_and(|state| state.running.is_some());
        let exit_code = |state: Option<&ContainerState>| {
            state.and_then(|state| Some(state.terminated.as_ref()?.exit_code))
        };
        let last = container.and_then(|container| container.last_state.as_ref());
        let disk = match exit_code(state).or_else(|| exit_code(last)).filter(|_| !is_running) {
            Some(REMOVED) => Disk::Removed,
            Some(DATA_LOST) => Disk::Lost,
            Some(IDENTITY_DAMAGED | LOG_ABSENT | LOG_DAMAGED | STATE_DAMAGED) => Disk::Damaged,
            _ => Disk::Fine,
        };
        let ordinal = ordinal_of(&pod.name_any())?;
        let pod = Pod {
            uid: pod.uid()?,
            template: pod.labels().get(TEMPLATE_LABEL).cloned().unwrap_or_default(),
            created_at: pod.metadata.creation_timestamp.as_ref()?.0,
            is_running,
            is_ready: is_ready(pod),
            is_terminating: pod.metadata.deletion_timestamp.is_some(),
            disk,
            node_lost_since: self.lost_nodes.get(&pod.name_any()).copied(),
            node: pod.spec.as_ref().and_then(|spec| spec.node_name.clone()),
            tag: tag(pod),
            obstacle: obstacle(pod, state),
        };
        Some((ordinal, pod))
    }
}

/// Returns the tag of the server's image.
fn tag(pod: &KubePod) -> Option<String> {
    let mut containers = pod.spec.as_ref()?.containers.iter();
    let image = containers.find(|one| one.name == CONTAINER)?.image.as_ref()?;
    // The part before the last slash may have a port.
    let name = image.split('@').next()?.rsplit('/').next()?;
    Some(name.split_once(':')?.1.to_owned())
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
        is_terminating: claim.metadata.deletion_timestamp.is_some(),
    };
    Some((ordinal, claim))
}

/// Reads the ConfigMap that [`recovery`](super::build::recovery) builds.
fn recovery(map: &ConfigMap) -> Option<Recovery> {
    let (cluster, survivor) = map.data.as_ref()?.get("recover")?.split_once(' ')?;
    Some(Recovery {
        cluster: cluster.parse().ok()?,
        survivor: ordinal_of(survivor)?,
        created_at: map.metadata.creation_timestamp.as_ref()?.0,
    })
}

/// Asks all members, and puts everything together.
#[instrument(name = "ask members", skip_all)]
pub(super) async fn observe(
    cluster: &Cluster,
    object: &QuorateCluster,
    objects: &Objects,
) -> Observed {
    let recorded = object.status.as_ref().and_then(|status| status.cluster_id.as_ref());
    let mut observed = Observed {
        cluster_id: recorded.and_then(|id| id.parse().ok()),
        is_name_taken: objects.is_name_taken,
        seed_exists: objects.seed.is_some(),
        recovery: objects.recovery.as_ref().and_then(recovery),
        set: objects.set.as_ref().and_then(set),
        pods: objects.pods.iter().filter_map(|pod| objects.pod(pod)).collect(),
        claims: objects.claims.iter().filter_map(|one| claim(one, &cluster.uid)).collect(),
        reports: reports(&objects.addresses()).await,
        ..Observed::default()
    };
    let (list, has_quorum) = member_list(&objects.addresses(), &observed).await;
    observed.has_quorum = has_quorum;
    observed.members = list.map(|list| members(cluster, list)).unwrap_or_default();
    observed
}

/// Looks at the Job that restores a backup. Only a new cluster without a pod has one.
pub(super) async fn restore(
    context: &Context,
    cluster: &Cluster,
    observed: &Observed,
) -> kube::Result<Option<Restore>> {
    let is_new = observed.set.is_none() && observed.cluster_id.is_none();
    // Disks that a deleted cluster left have newer data than its backup.
    let has_data = observed.claims.values().any(|claim| claim.member.is_some());
    if !is_new || has_data {
        return Ok(None);
    }
    let jobs: Api<Job> = Api::namespaced(context.client.clone(), &cluster.namespace);
    let name = cluster.restore_name();
    let job = jobs.get_opt(&name).await?.filter(|job| belongs_to(job, &cluster.uid));
    Ok(Some(match job.as_ref().map(end_of) {
        // The disk may be left from an attempt that ended before it made the Job.
        None => return new_restore(&context.client, cluster).await,
        Some(None) => Restore::Running,
        Some(Some("Complete")) => Restore::Done,
        Some(Some(_)) => {
            let reason = last_message(context, &cluster.namespace, &name).await?;
            Restore::Failed(reason.unwrap_or_else(|| format!("see the Job {name}")))
        }
    }))
}

/// Finds the snapshot from which the spec restores this cluster.
async fn new_restore(client: &Client, cluster: &Cluster) -> kube::Result<Option<Restore>> {
    let Some(source) = cluster.spec.bootstrap.from_backup.clone() else { return Ok(None) };
    if let Some(snapshot) = source.snapshot {
        return Ok(Some(Restore::NotStarted(Box::new(snapshot))));
    }
    let name = source.backup_ref.unwrap_or_default().name;
    let backups: Api<QuorateBackup> = Api::namespaced(client.clone(), &cluster.namespace);
    let snapshot = backups.get_opt(&name).await?.and_then(backup::snapshot);
    Ok(Some(match snapshot {
        Some(snapshot) => Restore::NotStarted(Box::new(snapshot)),
        None => Restore::NoBackup(name),
    }))
}

async fn reports(addresses: &BTreeMap<Ordinal, IpAddr>) -> BTreeMap<Ordinal, Report> {
    let mut calls = JoinSet::new();
    for (ordinal, address) in addresses {
        let (ordinal, member) = (*ordinal, MemberClient::new(*address));
        calls.spawn(async move { Some((ordinal, report(member.status().await.ok()?))) });
    }
    calls.join_all().await.into_iter().flatten().collect()
}

fn report(reply: StatusResponse) -> Report {
    let header = reply.header.unwrap_or_default();
    Report {
        cluster: Id(header.cluster_id),
        member: Id(header.member_id),
        leader: Some(Id(reply.leader)).filter(|id| id.0 != 0),
        is_learner: reply.is_learner,
        term: reply.raft_term,
        last_log: (reply.last_log_term, reply.last_log_index),
        applied: reply.raft_applied_index,
        db_size: reply.db_size,
        is_full: reply.errors.iter().any(|error| error.ends_with("alarm:NOSPACE")),
    }
}

/// Returns the member list of this cluster, and whether a quorum confirmed it.
///
/// Members with a leader are asked first. A list from another cluster never counts.
async fn member_list(
    addresses: &BTreeMap<Ordinal, IpAddr>,
    observed: &Observed,
) -> (Option<MemberList>, bool) {
    let is_ours = |cluster: Id| observed.cluster_id == Some(cluster);
    let of_cluster = observed.reports.iter().filter(|(_, report)| is_ours(report.cluster));
    let mut askable: Vec<_> = of_cluster.collect();
    askable.sort_by_key(|(_, report)| (report.is_learner, report.leader != Some(report.member)));
    let clients: Vec<MemberClient> = askable
        .iter()
        .filter_map(|(ordinal, _)| Some(MemberClient::new(*addresses.get(ordinal)?)))
        .collect();
    let has_leader = askable.iter().any(|(_, report)| report.leader.is_some());
    for linearizable in [true, false] {
        if linearizable && !has_leader {
            continue;
        }
        for client in &clients {
            match client.members(linearizable).await {
                Ok(list) if is_ours(list.cluster) => return (Some(list), linearizable),
                _ => {}
            }
        }
    }
    (None, false)
}

fn members(cluster: &Cluster, list: MemberList) -> Vec<Member> {
    /// One more than the largest cluster has, for members that are about to be removed.
    const ORDINALS_MAX: Ordinal = 10;
    let urls: Vec<String> = (0..ORDINALS_MAX).map(|ordinal| cluster.peer_url(ordinal)).collect();
    let member = |member: quorate_proto::etcdserverpb::Member| Member {
        id: Id(member.id),
        ordinal: (0..)
            .zip(&urls)
            .find(|(_, url)| member.peer_ur_ls.contains(url))
            .map(|(at, _)| at),
        is_learner: member.is_learner,
    };
    list.members.into_iter().map(member).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::cluster::build::tests::object;
    use crate::cluster::validate::{Limits, validate};

    #[test]
    fn members_are_found_by_peer_url() {
        let mut object = object();
        object.metadata.namespace = Some("shop".to_owned());
        let cluster = validate(&object, Limits::default());
        let member = |id, name: &str, url: String| quorate_proto::etcdserverpb::Member {
            id,
            name: name.to_owned(),
            peer_ur_ls: vec![url],
            ..Default::default()
        };
        // Neither names nor order say which pod a member has.
        let list = MemberList {
            cluster: Id(1),
            members: vec![
                member(7, "demo-0", cluster.peer_url(2)),
                member(8, "", cluster.peer_url(0)),
                member(9, "demo-1", "http://demo-1.other:2380".to_owned()),
            ],
        };
        let found = members(&cluster, list);
        let ordinals: Vec<_> = found.iter().map(|member| (member.id.0, member.ordinal)).collect();
        assert_eq!(ordinals, [(7, Some(2)), (8, Some(0)), (9, None)]);
    }

    /// Returns the objects of a cluster with one pod.
    fn objects(containers: &serde_json::Value, statuses: &serde_json::Value) -> Objects {
        let metadata = json!({
            "name": "demo-0",
            "uid": "1",
            "creationTimestamp": "2026-01-01T00:00:00Z",
            "labels": {TEMPLATE_LABEL: "abc"},
        });
        let (spec, status) =
            (json!({"containers": containers}), json!({"containerStatuses": statuses}));
        let pod = json!({"metadata": metadata, "spec": spec, "status": status});
        Objects { pods: vec![serde_json::from_value(pod).unwrap()], ..Objects::default() }
    }

    #[test]
    fn only_local_disks_are_tied_to_a_node() {
        let volume = |key: &str, value: &str| -> PersistentVolume {
            let rule = json!({"key": key, "operator": "In", "values": [value]});
            let terms = json!([{"matchExpressions": [rule]}]);
            let affinity = json!({"required": {"nodeSelectorTerms": terms}});
            serde_json::from_value(json!({"metadata": {}, "spec": {"nodeAffinity": affinity}}))
                .unwrap()
        };
        let node = "node1".to_owned();
        assert!(is_tied_to(&volume("kubernetes.io/hostname", "node1"), &node));
        assert!(!is_tied_to(&volume("topology.kubernetes.io/zone", "zone1"), &node));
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
        let objects = objects(&containers, &statuses);
        let (_, pod) = objects.pod(&objects.pods[0]).unwrap();
        assert_eq!((pod.disk, pod.tag.as_deref()), (Disk::Lost, Some("1.2")));
    }

    #[test]
    fn rewritten_image_is_no_change() {
        let objects = |image| objects(&json!([{"name": "quorate", "image": image}]), &json!([]));
        let (own, rewritten) =
            (objects("quorate:1.2.3"), objects("mirror:5000/quorate:1.2.3@sha256:00"));
        assert_eq!(own.pod(&own.pods[0]), rewritten.pod(&rewritten.pods[0]));
        assert_eq!([own.limits("").version, rewritten.limits("").version], [Some((1, 2)); 2]);
    }
}
