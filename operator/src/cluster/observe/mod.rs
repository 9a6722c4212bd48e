//! Reads the state of a cluster from the API server and from its members. Nothing here writes.
//!
//! A reconcile observes several times, because some reads depend on an earlier phase, and because the facts on which a
//! step relies should be as young as possible:
//!
//! | function | reads | runs after |
//! |---|---|---|
//! | [`children`] | the StatefulSet, pods, PVCs and lost nodes | the cluster object was read |
//! | [`members()`] | the status of each member, and the member list | the operator's certificate was read |
//! | [`port_gates`] | the facts on which the TLS ports of the next pod depend | the certificates were renewed |
//! | [`releases::add`] | nothing: it finds the releases behind the image tags | the spec was validated |
//! | [`connections_and_disks`] | the links between members, and their slow disks | the next pod's template is known |
//! | [`restore::request`] | the request to restore this cluster, and its Job | the objects were applied |

pub(crate) mod attempt;
pub(crate) mod backups;
mod dialers;
pub(super) mod lost_restore;
mod members;
mod nodes;
mod overdue;
pub(super) mod releases;
pub(super) mod restore;
mod search;
pub(super) mod start;
mod topology;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolumeClaim, Pod as KubePod};
use k8s_openapi::jiff::Timestamp;
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt as _};
use tracing::instrument;

use super::apply::slow_disks::SlowDisks;
use super::children::{Children, is_ready, last_exit};
use super::decide::rollback::marks;
use super::decide::{growth, next_departure};
use super::manifests::{self, successor};
use super::secure::settings::Switches;
use super::state::{Observation, Subject};
use crate::api::keys::CLUSTER_LABEL;
use crate::api::v1alpha1::QuorateCluster;
use crate::cache::Pass;
use crate::member_client::Members;
use crate::objects::Find as _;
use crate::obstacles;

/// Reads the objects of a cluster, and finds out why its pods do not run.
///
/// # Errors
/// The API server did not respond.
#[instrument(name = "read objects", skip_all)]
pub(crate) async fn children(client: &Client, object: &QuorateCluster) -> kube::Result<Children> {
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
    let mut children = Children {
        set,
        pods: pods.items,
        claims: claims.items,
        seed,
        recovery,
        ..Children::default()
    };
    children.keep_own(object);
    for pod in children.pods.iter().filter(|pod| !is_ready(pod)) {
        let lost = nodes::lost(client, pod, children.claim_of(pod), Timestamp::now()).await?;
        children.lost_nodes.extend(lost.map(|lost| (pod.name_any(), lost)));
    }
    children.obstacle = find_obstacle(client, &children).await;
    Ok(children)
}

/// Returns why Kubernetes does not run a pod, or does not create one.
async fn find_obstacle(client: &Client, children: &Children) -> Option<String> {
    for pod in &children.pods {
        if let Some(mut obstacle) = obstacles::of_pod(client, pod).await.or_else(|| last_exit(pod))
        {
            if let Some(claim) = children.claim_of(pod)
                && let Some(warning) = obstacles::of_claim(client, pod, claim).await
            {
                obstacle = format!("PVC {}: {warning}", claim.name_any());
            }
            return Some(format!("{} cannot run: {obstacle}", pod.name_any()));
        }
    }
    let lacks_pod =
        |set: &&StatefulSet| set.spec.replicas > i32::try_from(children.pods.len()).ok();
    let (time, warning) =
        obstacles::warning(client, children.set.as_ref().filter(lacks_pod)?).await?;
    children
        .pods
        .iter()
        .filter_map(KubePod::creation_timestamp)
        .all(|created| created.0 <= time)
        .then_some(warning)
}

/// Asks all members, and begins the observation with their responses and with the children.
#[instrument(name = "ask members", skip_all)]
pub(crate) async fn members(pass: &Pass, subject: &Subject, clients: &Members) -> Observation {
    // Steps rely on the responses of the members, so the other reads come first.
    let mut seen = Observation {
        outages: overdue::find(&pass.context.client, subject, Timestamp::now()).await,
        nodes: topology::nodes(pass.server(), &subject.children).await,
        observed: subject.children.observed(&subject.cluster.uid),
        ..Observation::default()
    };
    members::ask(&subject.cluster, clients, &mut seen).await;
    seen.rolled_back =
        marks(subject.children.rollback_marks(), seen.rollback.as_ref(), &seen.observed);
    add_history(subject, &pass.context.identity, &mut seen);
    seen
}

/// Gives the planner the facts that earlier reconciles have recorded. `operator` is the identity of this process.
fn add_history(
    Subject { object, children, cluster }: &Subject,
    operator: &str,
    seen: &mut Observation,
) {
    let Observation { observed, outages, rollback, rolled_back, .. } = seen;
    let operation = object.status.as_ref().and_then(|status| status.operation.as_ref());
    let foreign = operation.filter(|operation| operation.by != operator);
    observed.changes.foreign_step_since = foreign.map(|operation| operation.since.0);
    observed.founding.origin = children.origin(&cluster.namespace);
    observed.risks.rollback_advice =
        rollback.as_ref().map(|rollback| rollback.advice(cluster, children.generation()));
    observed.risks.own_writes = rolled_back.keys().copied().collect();
    let blocked = outages.overdue.iter().filter(|(_, pod)| pod.is_blocked);
    observed.risks.blocked = blocked.map(|(ordinal, _)| *ordinal).collect();
}

/// Reads the two facts that can hold back or advance the TLS ports of the next pod.
///
/// A port keeps accepting a scheme while a member or a backup Job still dials it. And a new cluster may admit clients
/// without a certificate from its first pod on, if its restore Job has found auth enabled in the data.
pub(crate) async fn port_gates(
    client: &Client,
    subject: &Subject,
    switches: Switches,
    clients: &Members,
    seen: &mut Observation,
) -> kube::Result<()> {
    seen.unmoved_dialer =
        dialers::unmoved(client, &subject.cluster, switches, clients, &seen.observed).await?;
    seen.start = start::read(client, subject, &mut seen.observed).await?;
    Ok(())
}

/// Asks the members for the peers that they cannot reach, and whether their disks are slow. Also compares the
/// present objects with the next pod's template.
pub(crate) async fn connections_and_disks(
    subject: &Subject,
    switches: Switches,
    clients: &Members,
    seen: &mut Observation,
) {
    let Subject { cluster, children, .. } = subject;
    let observed = &mut seen.observed;
    // Only a roll and a switch of peer TLS depend on the connections between members.
    let is_rolling = observed.pods.values().any(|pod| pod.template != cluster.desired.template);
    if observed.has_quorum && (is_rolling || switches.peer.waits_for_dialers()) {
        observed.risks.disconnected = members::disconnected(clients, observed).await;
    }
    let ratings = members::slow_disks(clients, observed).await;
    observed.changes.must_roll_first = must_roll_first(subject);
    observed.changes.is_class_outdated =
        children.set.as_ref().is_some_and(|set| successor::has_other_class(cluster, set));
    let removal = next_departure(&cluster.desired, observed, Timestamp::now());
    let suspects = seen.rolled_back.keys();
    seen.slow_disks = SlowDisks::new(cluster, &seen.observed, ratings, children, removal)
        .without(suspects.map(|ordinal| cluster.pod_name(*ordinal)), &children.pods);
}

/// Returns whether the cluster must roll before it grows. [`growth`] explains each reason.
fn must_roll_first(Subject { children, cluster, .. }: &Subject) -> bool {
    let template = manifests::template(cluster, children.generation());
    let desired = cluster.spec.common_metadata.added_to(&template);
    let is_obstructed =
        children.working_template().is_some_and(|old| growth::is_obstructed(&old, &desired));
    is_obstructed || successor::is_outdated(cluster, children) || children.out_of_memory().is_some()
}
