//! The rules about `replace-member` that the planner and the status share: when a request waits, and when to advise one.

use crate::api::keys::REPLACE_MEMBER;
use crate::cluster::desired::{Cluster, DesiredMembers};
use crate::cluster::observed::{Member, Observed, Ordinal};

/// Returns the lowest ordinal that both the spec and the StatefulSet include, but that has no member.
pub(super) fn first_gap(desired: &DesiredMembers, observed: &Observed) -> Option<Ordinal> {
    let pods = observed.set.as_ref()?.replicas;
    (0..pods.min(desired.replicas)).find(|ordinal| observed.member(*ordinal).is_none())
}

/// Returns a member that is still joining, so that the healthy member `replaced` has to keep serving.
///
/// A user often names the next member while the successor of the previous one still copies the data. A removal would then
/// leave a cluster of three with one voter. A promoted member counts until its pod is ready, because the clients of
/// `replaced` move only while all other voters are in the Service.
///
/// The wait only delays a removal, and never that of a member which needs a repair.
pub(super) fn joining(
    desired: &DesiredMembers,
    observed: &Observed,
    replaced: &Member,
) -> Option<Ordinal> {
    let awaits_probe = |member: &Member| {
        let pod = member.ordinal.and_then(|ordinal| observed.pods.get(&ordinal));
        observed.is_healthy(member) && pod.is_some_and(|pod| !pod.is_ready)
    };
    if !observed.is_healthy(replaced) || awaits_probe(replaced) {
        return None;
    }
    let mut others = observed.members.iter().filter(|member| member.id != replaced.id);
    let listed = others.find(|member| member.is_learner || awaits_probe(member));
    first_gap(desired, observed).or(listed.and_then(|member| member.ordinal))
}

/// A healthy voter that a user has asked to replace, and another member that does not serve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Turn {
    pub(crate) replaced: Ordinal,
    pub(crate) awaited: Ordinal,
}

impl Turn {
    /// Explains a replacement that the planner has not begun. The result does not say whether the planner must wait.
    pub(crate) fn of(desired: &DesiredMembers, observed: &Observed) -> Option<Self> {
        let replaced = observed.voters().find(|voter| Some(voter.id) == desired.replace_member)?;
        let unhealthy = || observed.voters().find(|voter| !observed.is_healthy(voter))?.ordinal;
        let awaited = joining(desired, observed, replaced).or_else(unhealthy)?;
        let serves = observed.has_quorum && observed.is_healthy(replaced);
        serves.then_some(Self { replaced: replaced.ordinal?, awaited })
    }
}

/// Says how to give a healthy member a new PVC.
///
/// A replacement deletes the intact PVC before Kubernetes tries the new one. If the StorageClass is mistyped, the cluster
/// would then lack a member. So the advice for an [untried](crate::cluster::children::Children::is_class_untried) class is
/// an additional member, whose failure costs nothing.
pub(crate) fn new_claim_remedy(cluster: &Cluster, member: &str, is_class_untried: bool) -> String {
    let Cluster { name, namespace, .. } = cluster;
    if is_class_untried {
        return "first try storage.storageClassName with an additional member, by raising `replicas`".to_owned();
    }
    format!("run `kubectl -n {namespace} annotate qc {name} --overwrite {REPLACE_MEMBER}={member}`")
}
