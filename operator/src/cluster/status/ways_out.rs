//! Names the command that ends a long outage of a member, and explains why a user's request is not carried out.
//!
//! The operator repairs a member only on [evidence](crate::cluster::decide::evidence) that its data is gone. Many
//! accidents give no such evidence, for example a volume that cannot be mounted. The cluster would then wait forever. So
//! once a member has been down for longer than `repair.after`, the status quotes the obstacle and names a way out.

use serde_json::json;

use super::situation::Situation;
use crate::api::keys::{RECOVER_QUORUM, REPLACE_MEMBER};
use crate::cluster::decide::replacement::Turn;
use crate::cluster::decide::step::{Plan, Step};
use crate::cluster::decide::wait::Wait;
use crate::cluster::desired::Cluster;
use crate::cluster::manifests::claims;
use crate::cluster::observed::{Observed, Ordinal};
use crate::cluster::state::Overdue;

/// Returns the text that extends the message of a cluster which is not ready.
pub(super) fn advice(situation: &Situation) -> Option<String> {
    let parts = held_pods(situation)
        .chain(situation.remarks.unbound_claims.clone())
        .chain(for_plan(situation))
        .chain(awaited_turn(situation));
    parts.reduce(|earlier, next| format!("{earlier}; {next}"))
}

/// Says that a healthy member keeps serving although a user has asked to replace it, unless the plan says so itself.
fn awaited_turn(Situation { cluster, observed, plan, .. }: &Situation) -> Option<String> {
    let turn = Turn::of(&cluster.desired, observed)?;
    match plan {
        Plan::Do(Step::RemoveMember { ordinal, .. }) if *ordinal == turn.replaced => None,
        Plan::Wait(Wait::Turn(_) | Wait::Held(_)) => None,
        _ => Some(Wait::Turn(turn).message(cluster)),
    }
}

/// Names the finalizers that hold deleted pods. A member gets no new pod until the old one is gone, so neither its
/// replacement nor a forced deletion would help.
fn held_pods<'a>(situation: &Situation<'a>) -> impl Iterator<Item = String> + use<'a> {
    let cluster = situation.cluster;
    let held = situation.remarks.overdue.iter().filter(|(_, pod)| !pod.finalizers.is_empty());
    held.map(move |(ordinal, Overdue { finalizers, .. })| {
        let pod = cluster.pod_name(*ordinal);
        let patch = json!({"metadata": {"$deleteFromPrimitiveList/finalizers": finalizers}});
        format!(
            "the deleted pod {pod} is held by the finalizer {}; repair the controller that has set it or, if that \
             controller is gone, run `kubectl -n {} patch pod {pod} -p '{patch}'`",
            finalizers.join(" and "),
            cluster.namespace
        )
    })
}

fn for_plan(situation: &Situation) -> Option<String> {
    let wait = match situation.plan {
        Plan::Wait(wait) => Some(wait),
        Plan::Settled if !situation.cluster.desired.hibernated => None,
        Plan::Settled | Plan::Do(_) => return None,
    };
    let parts = match wait {
        _ if situation.observed.has_quorum => with_quorum(situation, wait),
        Some(wait @ (Wait::NoQuorum { .. } | Wait::Survivor { .. })) => {
            without_quorum(situation, wait)
        }
        // The message of the wait says what comes first.
        _ => waiting_requests(situation),
    };
    let parts = parts.into_iter().chain(void_requests(situation));
    parts.reduce(|earlier, next| format!("{earlier}; {next}"))
}

/// Names the annotations whose IDs are mistyped or outdated.
pub(super) fn void_requests(situation: &Situation) -> Option<String> {
    let parts = unknown_member(situation).into_iter().chain(unmet_recovery(situation));
    parts.reduce(|earlier, next| format!("{earlier}; {next}"))
}

/// Names the annotations that stay in force while the cluster has no confirmed quorum, and waits for something else.
fn waiting_requests(Situation { cluster, observed, .. }: &Situation) -> Vec<String> {
    let is_recovery_asked =
        cluster.desired.recover.is_some() && cluster.desired.recover == observed.cluster_id;
    let recovery = is_recovery_asked.then(|| format!("{RECOVER_QUORUM} waits until then"));
    recovery.into_iter().chain(waiting_replacement(cluster, observed)).collect()
}

fn waiting_replacement(cluster: &Cluster, observed: &Observed) -> Option<String> {
    let is_listed =
        observed.members.iter().any(|member| Some(member.id) == cluster.desired.replace_member);
    is_listed.then(|| format!("{REPLACE_MEMBER} waits for a quorum"))
}

/// Explains why a `replace-member` with a mistyped ID has no effect. The ID of a member that was replaced is still known.
fn unknown_member(Situation { cluster, remarks, .. }: &Situation) -> Option<String> {
    let id = cluster.desired.replace_member.filter(|_| remarks.is_named_member_unknown)?;
    Some(format!(
        "the annotation {REPLACE_MEMBER} has no effect, because this cluster has never had a member {id}"
    ))
}

/// Returns the overdue pods whose members do not respond, or cannot follow the leader of a working quorum. The pods
/// of [`held_pods`] are left out.
fn silent<'a>(situation: &Situation<'a>) -> impl Iterator<Item = (Ordinal, &'a Overdue)> + use<'a> {
    let observed = situation.observed;
    let overdue = situation.remarks.overdue.iter().map(|(ordinal, pod)| (*ordinal, pod));
    overdue.filter(|(_, pod)| pod.finalizers.is_empty()).filter(|(ordinal, _)| {
        observed
            .reports
            .get(ordinal)
            .is_none_or(|report| observed.has_quorum && report.leader.is_none())
    })
}

fn outage(
    cluster: &Cluster,
    ordinal: Ordinal,
    Overdue { since, obstacle, .. }: &Overdue,
) -> String {
    let cause = obstacle.as_ref().map(|obstacle| format!(" ({obstacle})")).unwrap_or_default();
    format!("{} has been down since {since:.0}{cause}", cluster.pod_name(ordinal))
}

fn claim_name(Situation { cluster, remarks, .. }: &Situation, ordinal: Ordinal) -> String {
    claims::name(remarks.claim_generation, &cluster.pod_name(ordinal))
}

fn with_quorum(situation: &Situation, wait: Option<&Wait>) -> Vec<String> {
    let Situation { cluster, observed, .. } = *situation;
    let Cluster { name, namespace, desired, .. } = cluster;
    // These waits name the command themselves.
    let explained = match wait {
        Some(Wait::Exited { ordinal, .. } | Wait::OwnWrites { ordinal, .. }) => Some(*ordinal),
        _ => None,
    };
    let describe = |(ordinal, overdue): (Ordinal, &Overdue)| {
        let pod = observed.pods.get(&ordinal)?;
        let will_be_repaired = desired.repairs && pod.node_lost_since.is_some();
        let claim = claim_name(situation, ordinal);
        let remedy = match observed.member(ordinal) {
            _ if explained == Some(ordinal) => return None,
            // A new PVC would not mend a broken image or setting.
            _ if wait == Some(&Wait::Updated { ordinal }) && !overdue.is_blocked => return None,
            // Kubernetes keeps the PVC of a removed member until its pod is gone, and a dead disk can block the unmount.
            None if pod.is_terminating => format!(
                "if its pod hangs while it terminates, run `kubectl -n {namespace} delete pod {} --force`",
                cluster.pod_name(ordinal)
            ),
            Some(member) if desired.replace_member == Some(member.id) || will_be_repaired => {
                return None;
            }
            Some(member) => format!(
                "if it cannot come back, replace it, which deletes the PVC {claim}, by `kubectl -n {namespace} annotate qc \
                 {name} --overwrite {REPLACE_MEMBER}={}`",
                member.id
            ),
            // A pod can also be stuck before it has joined, if its new volume is bound to a place without a usable node.
            None if overdue.is_blocked && observed.claims.get(&ordinal)?.member.is_none() => {
                format!(
                    "no member has used its PVC, so if that volume is the cause, run `kubectl -n {namespace} delete \
                 pvc/{claim} pod/{} --wait=false`",
                    cluster.pod_name(ordinal)
                )
            }
            None => return None,
        };
        Some(format!("{}; {remedy}", outage(cluster, ordinal, overdue)))
    };
    silent(situation).filter_map(describe).collect()
}

fn without_quorum(situation: &Situation, wait: &Wait) -> Vec<String> {
    let Situation { cluster, observed, .. } = *situation;
    let Cluster { name, namespace, desired, .. } = cluster;
    let mut parts =
        Vec::from_iter(silent(situation).map(|(ordinal, pod)| outage(cluster, ordinal, pod)));
    let is_overdue = !parts.is_empty();
    let is_asked = desired.recover.is_some() && desired.recover == observed.cluster_id;
    match wait {
        Wait::NoQuorum { lost_cluster: Some(_) } => parts.insert(0, deleted_by_recovery(situation)),
        // The message for stalled members already explains why the recovery waits.
        _ if observed.stalled_voters().next().is_some() || !is_overdue && !is_asked => {}
        _ if observed.members.is_empty() => parts.push(format!(
            "no member responds, so {RECOVER_QUORUM} has no survivor to start from; if no volume can come back, restore \
             a backup by `kubectl quorate restore {name} --newest -n {namespace}`"
        )),
        _ => parts.push(format!(
            "{RECOVER_QUORUM} acts only once a majority counts as lost and all other members respond; a member counts as \
             lost if its node is gone or its pod cannot get a node or its volume for longer than repair.after, or if you \
             give up its data by `kubectl -n {namespace} delete pvc/PVC pod/POD --wait=false`, which is wrong for a pod that \
             only waits for an image, a ConfigMap or an IP address, because its data is intact"
        )),
    }
    parts.extend(waiting_replacement(cluster, observed));
    parts
}

/// Names the PVCs that a recovery deletes. It keeps only the PVC of the survivor, which is one of the responding members.
fn deleted_by_recovery(situation: &Situation) -> String {
    let observed = situation.observed;
    let responds = |ordinal: &Ordinal| {
        observed.member(*ordinal).is_some_and(|member| observed.report(member).is_some())
    };
    let used =
        observed.claims.iter().filter(|(_, claim)| claim.is_kept()).map(|(ordinal, _)| *ordinal);
    let (responding, lost): (Vec<_>, Vec<_>) = used.partition(responds);
    let names = |ordinals: Vec<Ordinal>| {
        Vec::from_iter(ordinals.into_iter().map(|ordinal| claim_name(situation, ordinal)))
            .join(", ")
    };
    match (lost.is_empty(), responding.len() > 1) {
        (true, false) => "the recovery deletes no further PVC".to_owned(),
        (false, false) => format!("the recovery deletes the PVCs {}", names(lost)),
        (true, true) => {
            format!("the recovery deletes all but one of the PVCs {}", names(responding))
        }
        (false, true) => format!(
            "the recovery deletes the PVCs {}, and all but one of {}",
            names(lost),
            names(responding)
        ),
    }
}

/// Explains why a `recover-quorum` with another ID has no effect. During a recovery, the cluster gets a new ID.
fn unmet_recovery(Situation { cluster, observed, .. }: &Situation) -> Option<String> {
    let (named, id) = cluster.desired.recover.zip(observed.cluster_id)?;
    (named != id && observed.recovery.is_none()).then(|| format!("the annotation {RECOVER_QUORUM} has no effect, because it names {named}, and this cluster has the ID {id}"))
}
