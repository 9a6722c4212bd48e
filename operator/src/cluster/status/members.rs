//! Describes the members and the pods of a cluster, and derives the cluster ID from their responses.

use super::remarks::{absence, extended};
use super::situation::Situation;
use crate::api::v1alpha1::MemberStatus;
use crate::cluster::decide::step::Plan;
use crate::cluster::decide::wait::Wait;
use crate::cluster::desired::Cluster;
use crate::cluster::observed::{Id, Member, Observed, Pod, Report};

/// The role of a member that does not respond.
const UNREACHABLE: &str = "Unreachable";

/// Returns the ID of the cluster. A recorded ID changes only in a recovery: the survivor must have formed a new
/// cluster, and the members of the lost cluster must have no leader.
pub(crate) fn cluster_id(observed: &Observed) -> Option<Id> {
    // A learner keeps reporting its last leader forever. So during a recovery, only a voter's report proves that the
    // lost cluster is back.
    let is_led = observed.reports.values().any(|report| {
        let is_reliable = !report.is_learner || observed.recovery.is_none();
        is_reliable && report.leader.is_some() && Some(report.cluster) == observed.cluster_id
    });
    if is_led {
        return observed.cluster_id;
    }
    let formed = |report: &Report| report.leader.map(|_| report.cluster);
    if let Some(recovery) = &observed.recovery {
        let survivor = observed.credible_report(recovery.survivor).and_then(formed);
        return survivor.filter(|id| *id != recovery.cluster).or(observed.cluster_id);
    }
    // Without a seed, the PVCs come from a deleted cluster. They may be too few to elect a leader, so accept the ID
    // from a member without a leader too.
    let found =
        |report| formed(report).or((!observed.founding.seed_exists).then_some(report.cluster));
    let mut reports = observed.reports.keys().filter_map(|at| observed.credible_report(*at));
    observed.cluster_id.or_else(|| reports.find_map(found))
}

pub(super) fn members(situation: &Situation) -> Vec<MemberStatus> {
    // If no member responds, there is no member list. Keep the previous members, and mark them unreachable.
    if situation.observed.members.is_empty() && !situation.cluster.desired.hibernated {
        let silent = |member: MemberStatus| MemberStatus {
            role: UNREACHABLE.to_owned(),
            healthy: false,
            lag: None,
            ..member
        };
        return situation.old.members.iter().cloned().map(silent).collect();
    }
    let mut members: Vec<&Member> = situation.observed.members.iter().collect();
    members.sort_by_key(|member| member.ordinal);
    members.into_iter().map(|member| member_status(situation, member)).collect()
}

pub(super) fn member_status(situation: &Situation, member: &Member) -> MemberStatus {
    let observed = situation.observed;
    let report = observed.report(member);
    let role = match report {
        None => UNREACHABLE,
        Some(report) if report.leader == Some(member.id) => "Leader",
        Some(_) if member.is_learner => "Learner",
        Some(_) => "Follower",
    };
    let name = match member.ordinal {
        Some(ordinal) => situation.cluster.pod_name(ordinal),
        None => "unknown".to_owned(),
    };
    let pod = member.ordinal.and_then(|ordinal| observed.pods.get(&ordinal));
    MemberStatus {
        name,
        id: member.id.to_string(),
        role: role.to_owned(),
        version: pod.and_then(|pod| pod.tag.clone()),
        healthy: observed.is_healthy(member)
            && pod.is_some_and(|pod| pod.is_ready || member.is_learner),
        lag: observed.lag(member).and_then(|lag| i64::try_from(lag).ok()),
        db_size: report.map(|report| report.db_size),
        node: pod.and_then(|pod| pod.node.clone()),
    }
}

pub(super) fn lowest_version(members: &[MemberStatus]) -> Option<String> {
    let numbers = |version: &String| version.split('.').map(|part| part.parse().ok()).collect();
    let versions = members.iter().filter_map(|member| member.version.clone());
    versions.min_by_key(|version| -> Vec<Option<u32>> { numbers(version) })
}

/// Returns whether a voter works, but its pod is not ready.
pub(super) fn awaits_probe(situation: &Situation) -> bool {
    let mut working =
        situation.observed.voters().filter(|voter| situation.observed.is_healthy(voter));
    working.any(|voter| !member_status(situation, voter).healthy)
}

/// Names the voters that do not serve.
pub(super) fn absentees(situation: &Situation) -> Option<String> {
    let missing =
        situation.observed.voters().filter(|voter| !member_status(situation, voter).healthy);
    let describe = |voter: &Member| match voter.ordinal {
        Some(ordinal) => absence(situation.cluster, situation.observed, ordinal),
        None => voter.id.to_string(),
    };
    missing.map(describe).reduce(|others, next| format!("{others}; {next}"))
}

/// Returns the desired pods that have no voter yet, and do not run. The counts of serving members miss these pods.
pub(super) fn absent_joiners<'a>(
    situation: &Situation<'a>,
) -> impl Iterator<Item = Option<&'a Pod>> + use<'a> {
    let observed = situation.observed;
    let desired =
        observed.set.as_ref().map_or(0, |set| set.replicas.min(situation.cluster.desired.replicas));
    let joiners = (0..desired).filter(|at| observed.member(*at).is_none_or(|it| it.is_learner));
    joiners.map(|at| observed.pods.get(&at)).filter(|pod| pod.is_none_or(|pod| !pod.is_running))
}

/// Adds to a message why a pod does not run, or where to look for the cause.
pub(super) fn explained(message: String, situation: &Situation) -> String {
    let Situation { cluster, observed, .. } = situation;
    let missing = || {
        let ordinal =
            (0..observed.set.as_ref()?.replicas).find(|at| !observed.pods.contains_key(at))?;
        let (pod, Cluster { name, namespace, .. }) = (cluster.pod_name(ordinal), cluster);
        Some(format!("if {pod} is not created, see `kubectl -n {namespace} describe sts {name}`"))
    };
    let cause = known_obstacle(situation).or_else(missing).or_else(|| where_to_look(situation));
    extended(message, cause)
}

/// Names the commands that show why the awaited pod is down. A pod on a lost node has no logs, and its node is the cause.
fn where_to_look(situation: &Situation) -> Option<String> {
    let Situation { cluster, observed, plan, .. } = *situation;
    let ordinal = match plan {
        Plan::Wait(Wait::Pod { ordinal }) => *ordinal,
        Plan::Wait(Wait::Turn(turn)) => turn.awaited,
        Plan::Wait(Wait::Quorum { .. }) | Plan::Settled => {
            observed.voters().find(|voter| !member_status(situation, voter).healthy)?.ordinal?
        }
        _ => return None,
    };
    let has_node = observed.pods.get(&ordinal)?.node_lost_since.is_none();
    let pod = cluster.pod_name(ordinal);
    let kubectl = format!("kubectl -n {}", cluster.namespace);
    has_node.then(|| {
        format!(
            "if {pod} stays down, see `{kubectl} describe pod {pod}` and `{kubectl} logs {pod}`"
        )
    })
}

/// Returns the reason why Kubernetes does not run a pod.
pub(super) fn known_obstacle(
    Situation { cluster, observed, remarks, .. }: &Situation,
) -> Option<String> {
    let replicas = observed.set.as_ref().map_or(0, |set| set.replicas);
    let of_pod = |(ordinal, pod): (&u32, &Pod)| {
        Some(format!("{} cannot run: {}", cluster.pod_name(*ordinal), pod.obstacle.as_ref()?))
    };
    remarks.obstacle.clone().or_else(|| observed.pods.range(..replicas).find_map(of_pod))
}
