//! Reads the state of a cluster from Kubernetes, and adds the responses of its members.

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{
    ConfigMap, ContainerState, PersistentVolumeClaim, Pod as KubePod, PodSpec, PodTemplateSpec,
};
use k8s_openapi::jiff::Timestamp;
use kube::api::{ListParams, ObjectMeta};
use kube::{Api, Client, ResourceExt as _};
use quorate_proto::jobs::Warning;
use tracing::instrument;

use super::desired::{CONTAINER, Cluster, Ports};
use super::inventory::{Generation, Inventory, Role, Volume};
use super::nodes::{self, LostNode, condition};
use super::observed::{Claim, Observed, Ordinal, Pod, Recovery, Restore, Set};
use super::replies::Replies;
use super::restore::{claims, jobs};
use super::rollback::Rollback;
use super::validate::Limits;
use super::{evidence, members};
use crate::api::added::{ExtendedCluster, ExtendedSchedule};
use crate::api::backup::QuorateBackup;
use crate::api::cluster::{Archive, FromBackup, QuorateCluster, Snapshot};
use crate::api::encryption::{AddedSource, Encryption};
use crate::api::keys::{
    CLUSTER_LABEL, CLUSTER_UID_LABEL, MEMBER_ANNOTATION, RESTORE, SETTLED_TEMPLATE, TAG_ANNOTATION,
    TEMPLATE_LABEL,
};
use crate::backup::archiver::{archive_name, knows_archives};
use crate::backup::encryption::{self, knows_keys};
use crate::backup::{self, Outcome, end_of};
use crate::context::Context;
use crate::member_client::Members;
use crate::objects::{Find as _, belongs_to, is_left_by};
use crate::obstacles;
use crate::values::{bytes, is_object_name, tag_of};

/// The Kubernetes objects of a cluster.
#[derive(Debug, Default)]
pub(super) struct Objects {
    /// Whether the StatefulSet of another cluster has this cluster's name.
    is_name_taken: bool,
    pub(super) set: Option<StatefulSet>,
    /// The StatefulSet that an earlier object of this cluster left without an owner.
    pub(super) orphaned_set: Option<StatefulSet>,
    pub(super) pods: Vec<KubePod>,
    /// The PVCs of the running generation.
    pub(super) claims: Vec<PersistentVolumeClaim>,
    pub(super) inventory: Inventory,
    /// The PVCs of all generations, except those that await adoption.
    pub(super) own_claims: Vec<ObjectMeta>,
    pub(super) seed: Option<ConfigMap>,
    pub(super) recovery: Option<ConfigMap>,
    /// The lost nodes, by the name of the pod that needs them.
    pub(super) lost_nodes: BTreeMap<String, LostNode>,
    /// The reason why a member's pod or the restore Job does not start.
    pub(super) obstacle: Option<String>,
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
        sets.find(&name),
        pods.find_all(&of_cluster),
        claims.find_all(&of_cluster),
        maps.find(&seed),
        maps.find(&recovery),
    )?;
    let mut objects = Objects {
        set,
        pods: pods.items,
        claims: claims.items,
        seed,
        recovery,
        ..Objects::default()
    };
    objects.take_inventory(object);
    objects.forget_foreign(&name, &object.uid().unwrap_or_default());
    for pod in objects.pods.iter().filter(|pod| !is_ready(pod)) {
        let lost = nodes::lost(client, pod, objects.claim_of(pod), Timestamp::now()).await?;
        objects.lost_nodes.extend(lost.map(|lost| (pod.name_any(), lost)));
    }
    objects.obstacle = find_obstacle(client, &objects).await;
    Ok(objects)
}

/// Describes the exit of a server that waits for its restart.
fn last_exit(pod: &KubePod) -> Option<String> {
    let mut containers = pod.status.as_ref()?.container_statuses.as_ref()?.iter();
    let container = containers.find(|it| {
        it.name == CONTAINER && it.state.as_ref().is_some_and(|it| it.waiting.is_some())
    })?;
    if let Some((_, kill)) = obstacles::out_of_memory(pod, CONTAINER) {
        return Some(kill);
    }
    let code = container.last_state.as_ref()?.terminated.as_ref()?.exit_code;
    // The container runtime can miss the cause of a SIGKILL.
    let limit = obstacles::memory_limit(pod, CONTAINER).filter(|_| code == 137);
    let guess = limit.map(|it| format!(", maybe at its memory limit of {it}")).unwrap_or_default();
    Some(format!(
        "it exits with code {code}{guess}; see `kubectl -n {} logs {}`",
        pod.namespace()?,
        pod.name_any()
    ))
}

async fn find_obstacle(client: &Client, objects: &Objects) -> Option<String> {
    for pod in &objects.pods {
        if let Some(mut obstacle) = obstacles::of_pod(client, pod).await.or_else(|| last_exit(pod))
        {
            let unbound = objects
                .claim_of(pod)
                .filter(|it| it.spec.as_ref().is_some_and(|spec| spec.volume_name.is_none()));
            if let Some(claim) = unbound
                && let Some((_, warning)) = obstacles::warning(client, claim).await
            {
                obstacle = format!("PVC {}: {warning}", claim.name_any());
            }
            return Some(format!("{} cannot run: {obstacle}", pod.name_any()));
        }
    }
    let lacks_pod = |set: &&StatefulSet| set.spec.replicas > i32::try_from(objects.pods.len()).ok();
    let (time, warning) =
        obstacles::warning(client, objects.set.as_ref().filter(lacks_pod)?).await?;
    objects
        .pods
        .iter()
        .filter_map(KubePod::creation_timestamp)
        .all(|created| created.0 <= time)
        .then_some(warning)
}

pub(super) fn is_pod_of(cluster: &str, pod: &str) -> bool {
    ordinal_of(pod).is_some_and(|ordinal| pod == format!("{cluster}-{ordinal}"))
}

/// Returns the bytes that a PVC requests.
pub(super) fn requested_bytes(claim: &PersistentVolumeClaim) -> Option<u64> {
    bytes(claim.spec.as_ref()?.resources.as_ref()?.requests.as_ref()?.get("storage")?)
}

fn capacity_bytes(claim: &PersistentVolumeClaim) -> Option<u64> {
    bytes(claim.status.as_ref()?.capacity.as_ref()?.get("storage")?)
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

fn settled_template(set: &StatefulSet) -> Option<PodTemplateSpec> {
    serde_json::from_str(set.annotations().get(SETTLED_TEMPLATE)?).ok()
}

pub(super) fn ordinal_of(name: &str) -> Option<Ordinal> {
    name.rsplit_once('-')?.1.parse().ok()
}

impl Objects {
    /// Lists all PVCs in the inventory, and keeps only those of the running generation as claims.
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

    pub(super) fn generation(&self) -> Generation {
        self.inventory.running()
    }

    pub(super) fn claim_name(&self, pod: &str) -> String {
        claims::name(self.generation(), pod)
    }

    /// Drops everything that another cluster of the same name made, except claims.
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

    /// Describes the latest kill of a member for lack of memory.
    pub(super) fn out_of_memory(&self) -> Option<String> {
        let kills = self.pods.iter().filter_map(|pod| obstacles::out_of_memory(pod, CONTAINER));
        kills.max().map(|(_, text)| text)
    }

    /// Returns the bytes and the name of the smallest bound PVC.
    pub(super) fn smallest_volume(&self) -> Option<(u64, String)> {
        self.claims
            .iter()
            .filter_map(|claim| Some((capacity_bytes(claim)?, claim.name_any())))
            .min()
    }

    /// Returns the template from which Kubernetes creates the next PVC.
    pub(super) fn claim_template(&self) -> Option<&PersistentVolumeClaim> {
        self.set.as_ref()?.spec.volume_claim_templates.as_ref()?.first()
    }

    /// Returns whether the PVCs wait for adoption. A restore may still bring back the other objects.
    pub(super) fn awaits_adoption(&self, uid: &str) -> bool {
        self.set.is_none()
            && self.observed_claims(uid).values().any(|claim| claim.foreign.is_some())
    }

    fn claim_of(&self, pod: &KubePod) -> Option<&PersistentVolumeClaim> {
        let name = self.claim_name(&pod.name_any());
        self.claims.iter().find(|claim| claim.name_any() == name)
    }

    /// Returns what the running cluster allows its spec.
    pub(super) fn limits(&self, uid: &str) -> Limits {
        Limits {
            claims_bytes_max: self.claims_bytes_max(uid),
            version: evidence::cluster_version(self.observed_claims(uid).values()),
        }
    }

    fn observed_claims(&self, uid: &str) -> BTreeMap<Ordinal, Claim> {
        let mut claims: BTreeMap<_, _> =
            self.claims.iter().filter_map(|one| claim(one, uid)).collect();
        // The annotation follows one reconcile later.
        for pod in self.pods.iter().filter(|pod| is_ready(pod)) {
            if let Some(claim) = ordinal_of(&pod.name_any()).and_then(|at| claims.get_mut(&at)) {
                claim.tag = tag(pod.spec.as_ref(), CONTAINER);
            }
        }
        claims
    }

    /// Returns the largest size that the spec asked for and got. An autoresizer may have grown PVCs beyond it.
    fn claims_bytes_max(&self, uid: &str) -> u64 {
        let is_own = |claim: &&PersistentVolumeClaim| {
            claim.labels().get(CLUSTER_UID_LABEL).is_none_or(|made_by| made_by == uid)
        };
        let size = |claim: &PersistentVolumeClaim| {
            // A user can revert a request that no volume has met. A volume may also be larger than requested.
            requested_bytes(claim).min(capacity_bytes(claim))
        };
        let granted = self.claims.iter().filter(is_own).filter_map(size).max();
        granted.min(self.claim_template().and_then(requested_bytes)).unwrap_or(0)
    }

    /// Returns the addresses of the pods that may answer.
    pub(super) fn addresses(&self) -> BTreeMap<Ordinal, IpAddr> {
        let address = |pod: &KubePod| {
            let address = pod.status.as_ref()?.pod_ip.as_ref()?.parse().ok()?;
            Some((ordinal_of(&pod.name_any())?, address))
        };
        self.pods.iter().filter_map(address).collect()
    }

    pub(super) fn ports(&self, ordinal: Ordinal) -> Ports {
        let pod = self.pods.iter().find(|pod| ordinal_of(&pod.name_any()) == Some(ordinal));
        pod.map(|pod| Ports::from_labels(pod.labels())).unwrap_or_default()
    }

    fn used_claims(&self) -> impl Iterator<Item = &PersistentVolumeClaim> {
        let is_used = |key: &String| [MEMBER_ANNOTATION, RESTORE].contains(&key.as_str());
        self.claims.iter().filter(move |claim| claim.annotations().keys().any(is_used))
    }

    pub(super) fn has_data(&self) -> bool {
        self.used_claims().next().is_some()
    }

    /// Returns the ports of all pods and templates. Without a StatefulSet, the PVCs record how their members last ran.
    pub(super) fn ports_in_play(&self) -> Vec<Ports> {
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
    pub(super) fn working_template(&self) -> Option<PodTemplateSpec> {
        let set = self.set.as_ref()?;
        Some(settled_template(set).unwrap_or_else(|| set.spec.template.clone()))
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
        let disk =
            evidence::disk(exit_code(state).or_else(|| exit_code(last)).filter(|_| !is_running));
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

/// Returns the tag of a container's image.
fn tag(pod: Option<&PodSpec>, container: &str) -> Option<String> {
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
    objects: &Objects,
    clients: &Members,
) -> (Observed, Replies, Option<Rollback>) {
    let mut observed = Observed {
        cluster_id: objects.inventory.cluster_id(),
        is_name_taken: objects.is_name_taken,
        seed_exists: objects.seed.is_some(),
        recovery: objects.recovery.as_ref().and_then(recovery),
        set: objects.set.as_ref().and_then(set),
        pods: objects.pods.iter().filter_map(|pod| objects.pod(pod)).collect(),
        claims: objects.observed_claims(&cluster.uid),
        ..Observed::default()
    };
    let (replies, rollback) = members::ask(cluster, clients, &mut observed).await;
    (observed, replies, rollback)
}

/// The facts about the restore Job of a new cluster that [`Restore`] lacks.
#[derive(Default)]
pub(super) struct RestoreDetails {
    /// The reason why the Job does not start.
    pub(super) obstacle: Option<String>,
    /// Whether the Job has reported that auth is on in the restored data.
    pub(super) has_auth: bool,
    /// The Job's warning that the target has a newer backup.
    pub(super) newer_backup: Option<Warning>,
}

/// Looks at the Job of `bootstrap.fromBackup`. The cluster must be new: used PVCs have newer data than its backup.
pub(super) async fn restore(
    context: &Context,
    object: &ExtendedCluster,
    cluster: &Cluster,
    details: &mut RestoreDetails,
) -> kube::Result<Option<Restore>> {
    let jobs: Api<Job> = Api::namespaced(context.client.clone(), &cluster.namespace);
    let name = cluster.restore_name();
    let job = jobs.find(&name).await?.filter(|job| belongs_to(job, &cluster.uid));
    let job = job.filter(|job| !waits_with_old_settings(job, cluster));
    // The disk may be left from an attempt that ended before it made the Job.
    let Some(job) = job else { return usable_restore(&context.client, object, cluster).await };
    let Outcome { end, message, success, .. } = Outcome::of(&context.client, &job).await?;
    let key = object.added.spec.bootstrap.from_backup.as_ref().and_then(AddedSource::encryption);
    let is_corrected = cluster.restored_archive().is_some_and(|archive| {
        let has_other_key =
            archive.target.is_some() && backup::job::encryption_of(&job).as_ref() != key;
        has_other_key || job.annotations().get(TEMPLATE_LABEL) != Some(&cluster.restore_settings())
    });
    Ok(Some(match end {
        None => {
            details.obstacle = message.filter(|_| success.is_none());
            Restore::Running
        }
        Some("Complete") => {
            details.has_auth = jobs::proves_auth(success.as_ref());
            details.newer_backup = jobs::newer_backup(success.as_ref());
            Restore::Done
        }
        // A restore never writes to a directory with data, so another attempt can overwrite nothing.
        Some(_) if is_corrected => return usable_restore(&context.client, object, cluster).await,
        Some(_) => Restore::Failed(message.unwrap_or_else(|| format!("see the Job {name}"))),
    }))
}

/// Returns the key of the backup from which the spec restores this cluster.
pub(super) async fn restore_key(
    client: &Client,
    object: &ExtendedCluster,
) -> kube::Result<Option<Encryption>> {
    let Some(source) = &object.spec.bootstrap.from_backup else { return Ok(None) };
    let added = object.added.spec.bootstrap.from_backup.as_ref();
    encryption::of_source(client, &object.namespace().unwrap_or_default(), source, added).await
}

/// As [`new_restore`], but refuses an image that cannot decrypt.
async fn usable_restore(
    client: &Client,
    object: &ExtendedCluster,
    cluster: &Cluster,
) -> kube::Result<Option<Restore>> {
    let restore = new_restore(client, cluster).await?;
    if matches!(restore, Some(Restore::NotStarted(_)))
        && knows_keys(&cluster.spec.pods.image) == Some(false)
        && restore_key(client, object).await?.is_some()
    {
        return Ok(Some(Restore::Failed(
            "an encrypted backup needs version 0.3 in image.tag".to_owned(),
        )));
    }
    Ok(restore)
}

/// Finds the snapshot or the archive from which the spec restores this cluster.
async fn new_restore(client: &Client, cluster: &Cluster) -> kube::Result<Option<Restore>> {
    let Some(source) = cluster.spec.bootstrap.from_backup.clone() else { return Ok(None) };
    find_backup(client, cluster, source).await.map(Some)
}

/// Finds the snapshot or the archive that a restore names.
pub(super) async fn find_backup(
    client: &Client,
    cluster: &Cluster,
    source: FromBackup,
) -> kube::Result<Restore> {
    if let Some(snapshot) = source.snapshot {
        return Ok(Restore::NotStarted(Box::new(snapshot)));
    }
    if let Some(archive) = source.archive {
        return archive_restore(client, cluster, archive).await;
    }
    let name = source.backup_ref.unwrap_or_default().name;
    let backups: Api<QuorateBackup> = Api::namespaced(client.clone(), &cluster.namespace);
    let backup = if is_object_name(&name) { backups.find(&name).await? } else { None };
    Ok(match backup.and_then(backup::snapshot) {
        Some(snapshot) => Restore::NotStarted(Box::new(snapshot)),
        None => Restore::NoBackup(name),
    })
}

async fn archive_restore(
    client: &Client,
    cluster: &Cluster,
    archive: Archive,
) -> kube::Result<Restore> {
    if knows_archives(&cluster.spec.pods.image) == Some(false) {
        return Ok(Restore::Failed("an archive needs version 0.2 in image.tag".to_owned()));
    }
    if let Some((name, target)) = archive.name.zip(archive.target) {
        return Ok(Restore::NotStarted(Box::new(Snapshot { name, target })));
    }
    let name = archive.schedule_ref.unwrap_or_default().name;
    let schedules: Api<ExtendedSchedule> = Api::namespaced(client.clone(), &cluster.namespace);
    let schedule = if is_object_name(&name) { schedules.find(&name).await? } else { None };
    Ok(schedule.map_or(Restore::NoBackup(name), |schedule| {
        Restore::NotStarted(Box::new(Snapshot {
            name: archive_name(&schedule),
            target: schedule.released.spec.target,
        }))
    }))
}

/// Returns whether a restore Job does not run, and has settings that the user has corrected since.
fn waits_with_old_settings(job: &Job, cluster: &Cluster) -> bool {
    let status = job.status.clone().unwrap_or_default();
    // A pod that has just finished is not active either, but is counted or about to be.
    let has_succeeded = status.succeeded.is_some()
        || status.uncounted_terminated_pods.is_some_and(|it| it.succeeded.is_some());
    let is_waiting = status.ready == Some(0) && !has_succeeded && end_of(job).is_none();
    let pod = job.spec.as_ref().and_then(|spec| spec.template.spec.as_ref());
    is_waiting
        && match job.annotations().get(TEMPLATE_LABEL) {
            Some(settings) => *settings != cluster.restore_settings(),
            None => {
                tag(pod, backup::job::CONTAINER) != tag_of(&cluster.spec.pods.image.reference())
            }
        }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::cluster::build::stateful_set;
    use crate::cluster::build::tests::object;
    use crate::cluster::evidence::{DATA_LOST, REMOVED};
    use crate::cluster::observed::Disk;
    use crate::cluster::validate::{Limits, validate};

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
    fn killed_member_names_its_memory_limit() {
        let containers = json!([{"name": "quorate", "resources": {"limits": {"memory": "64Mi"}}}]);
        let after = |state: &str, reason: &str| {
            let last = json!({"terminated": {"exitCode": 137, "reason": reason}});
            let status = json!({"name": "quorate", "state": {state: {}}, "lastState": last});
            let mut objects = objects(&containers, &json!([status]));
            objects.pods[0].metadata.namespace = Some("shop".to_owned());
            objects
        };
        assert!(after("running", "OOMKilled").out_of_memory().unwrap().contains("limit is 64Mi"));
        assert_eq!(after("running", "Error").out_of_memory(), None);
        for reason in ["OOMKilled", "Error"] {
            assert!(last_exit(&after("waiting", reason).pods[0]).unwrap().contains("64Mi"));
        }
    }

    #[test]
    fn rewritten_image_is_no_change() {
        let objects = |image| objects(&json!([{"name": "quorate", "image": image}]), &json!([]));
        let (own, rewritten) =
            (objects("quorate:1.2.3"), objects("mirror:5000/quorate:1.2.3@sha256:00"));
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
        let mut objects =
            objects(&json!([{"name": "quorate", "image": "quorate:0.2.0"}]), &json!([]));
        assert_eq!(objects.limits("").version, None);
        objects.claims.push(used_claim("1", "1"));
        assert_eq!(objects.limits("").version, Some((0, 1)));
        let ready = json!({"conditions": [{"type": "Ready", "status": "True"}]});
        objects.pods[0].status = serde_json::from_value(ready).unwrap();
        assert_eq!(objects.limits("").version, Some((0, 2)));
    }

    #[test]
    fn only_a_granted_request_limits_the_size() {
        for (size, requested, capacity) in
            [("1Ti", "1Ti", "1Gi"), ("2Gi", "1Gi", "4Gi"), ("1Gi", "4Gi", "4Gi")]
        {
            let mut object = object();
            object.spec.storage.size.0 = size.to_owned();
            let set =
                serde_json::from_value(stateful_set(&validate(&object, Limits::default()), 1))
                    .unwrap();
            let objects = Objects {
                set,
                claims: vec![used_claim(requested, capacity)],
                ..Objects::default()
            };
            assert_eq!(objects.limits("").claims_bytes_max, 1 << 30);
        }
    }
}
