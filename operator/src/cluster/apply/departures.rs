//! Moves the clients away from a member before a scale-down or `replace-member` removes it.
//!
//! A removed member exits at once, and fails the calls that it has. So a planned removal has three stages:
//!
//! 1. The operator takes the pod out of the Service with the label that [`slow_disks`](super::slow_disks) uses, and waits
//!    until kube-proxy on all nodes has seen the change. A deleted pod waits equally long in its `preStop` hook.
//! 2. The operator annotates the pod. The kubelet shows the annotation to the member as a file, and the member asks the
//!    clients on its open connections to reconnect. They now reach other members.
//! 3. The operator removes the member.
//!
//! Only one member departs at a time, and only while all other voters are in the Service. So each quorum keeps a member
//! there, even if the operator stops. The waits only delay a step, so a wrong clock can only fail some connections.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt as _;

use crate::api::keys::{LEFT_SERVICE_ANNOTATION, MOVE_CLIENTS};
use crate::cluster::children::is_ready;
use crate::cluster::desired::Cluster;
use crate::cluster::manifests::MOVE_CLIENTS_FILE;
use crate::cluster::observed::{Member, Observed, Ordinal};

/// The time for the kubelet to write the file, for the member to read it, and for the open calls to finish.
const MOVE_S: i64 = 5;

/// Returns the pods that leave the Service: the pods of removed members, and the pod of the next one.
///
/// `removal` is the member whose removal is the planner's next step. So a member that has to wait keeps serving.
pub(crate) fn departing(
    cluster: &Cluster,
    observed: &Observed,
    removal: Option<Ordinal>,
) -> BTreeSet<Ordinal> {
    if !observed.has_quorum || cluster.spec.hold().is_some() {
        return BTreeSet::new();
    }
    let desired = &cluster.desired;
    let serves = |member: &Member| {
        let pod = member.ordinal.and_then(|ordinal| observed.pods.get(&ordinal));
        pod.is_some_and(|pod| pod.is_ready && !pod.is_terminating)
    };
    let others_serve = observed.voters().count() > 1 && observed.voters().all(serves);

    let is_removed = |ordinal: &Ordinal| {
        let former = observed.claims.get(ordinal).and_then(|claim| claim.member);
        let is_replaced = former.is_some() && former == desired.replace_member;
        observed.member(*ordinal).is_none() && (*ordinal >= desired.replicas || is_replaced)
    };
    let removed = observed.pods.keys().copied().filter(is_removed);
    removed.chain(removal.filter(|_| others_serve)).collect()
}

/// The state of the clients of a member that the operator is about to remove.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Clients {
    /// The pod has left the Service so recently that it may still get new connections.
    Arriving,
    /// The member has not yet been asked to move its clients.
    Connected,
    Moving,
    /// The clients have moved, or the operator can do nothing more for them.
    Gone,
}

impl Clients {
    pub(crate) fn of(pod: &Pod, drain_s: i64, now: Timestamp) -> Self {
        let time = |key: &str| noted_time(pod, key);
        let age_s = |time: Timestamp| now.duration_since(time).as_secs().abs();
        // The repair of a member that serves nothing must not wait.
        let Some(left) = time(LEFT_SERVICE_ANNOTATION).filter(|_| is_ready(pod)) else {
            return Self::Gone;
        };
        // An older request belongs to a removal that a user has cancelled. Clients have returned since.
        match time(MOVE_CLIENTS).filter(|asked| *asked >= left) {
            _ if age_s(left) < drain_s => Self::Arriving,
            None if can_move_clients(pod) => Self::Connected,
            Some(asked) if age_s(asked) < MOVE_S => Self::Moving,
            _ => Self::Gone,
        }
    }
}

pub(super) fn noted_time(pod: &Pod, key: &str) -> Option<Timestamp> {
    pod.annotations().get(key)?.parse().ok()
}

/// Returns whether a member gets the request. The pods of releases before 0.8 do not.
pub(super) fn can_move_clients(pod: &Pod) -> bool {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let sources =
        volumes.filter_map(|volume| volume.projected.as_ref()?.sources.as_ref()).flatten();
    let mut files =
        sources.filter_map(|source| source.downward_api.as_ref()?.items.as_ref()).flatten();
    files.any(|file| file.path == MOVE_CLIENTS_FILE)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::cluster::manifests::template;
    use crate::cluster::manifests::tests::object;
    use crate::cluster::observed::Id;
    use crate::cluster::prepare::validate::{Limits, validate};
    use crate::cluster::status::tests::outdated;

    #[test]
    fn clients_move_after_the_pod_has_left_the_service() {
        let at = |second| Timestamp::from_second(second).unwrap();
        for (tag, asked_s, now_s, expected) in [
            ("0.8.0", None, 102, Clients::Arriving),
            ("0.8.0", None, 103, Clients::Connected),
            ("0.8.0", Some(50), 103, Clients::Connected),
            ("0.8.0", Some(103), 107, Clients::Moving),
            ("0.8.0", Some(103), 108, Clients::Gone),
            ("0.7.0", None, 103, Clients::Gone),
        ] {
            let mut object = object();
            object.spec.pods.image.tag = Some(tag.to_owned());
            let mut pod = json!(template(&validate(&object, Limits::default()), 0));
            pod["status"] = json!({"conditions": [{"type": "Ready", "status": "True"}]});
            let mut pod: Pod = serde_json::from_value(pod).unwrap();
            pod.annotations_mut().insert(LEFT_SERVICE_ANNOTATION.to_owned(), at(100).to_string());
            pod.annotations_mut()
                .extend(asked_s.map(|asked| (MOVE_CLIENTS.to_owned(), at(asked).to_string())));
            assert_eq!(Clients::of(&pod, 3, at(now_s)), expected, "{tag} {asked_s:?} {now_s}");
        }
    }

    #[test]
    fn member_departs_only_in_its_turn_and_while_all_others_serve() {
        let mut cluster = validate(&object(), Limits::default());
        cluster.desired.replace_member = Some(Id(1));
        let mut observed = outdated();
        assert_eq!(departing(&cluster, &observed, Some(1)), [1].into());
        assert_eq!(departing(&cluster, &observed, None), [].into());
        observed.pods.get_mut(&0).unwrap().is_ready = false;
        assert_eq!(departing(&cluster, &observed, Some(1)), [].into());
    }
}
