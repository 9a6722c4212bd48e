//! Takes a member out of the client Service before a scale-down removes it.
//!
//! A removed member exits at once, but its pod stays ready for a moment, and new connections to it would fail. So the
//! operator first takes the pod out of the Service with the label that [`slow_disks`](super::slow_disks) uses, and
//! delays the removal until kube-proxy on all nodes has seen the change. A deleted pod waits equally long in its
//! `preStop` hook.
//!
//! Only one member departs at a time, and only while all other voters are in the Service. So each quorum keeps a member
//! there, even if the operator stops. The wait only delays a step, so a wrong clock can only fail some connections.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt as _;

use crate::api::keys::LEFT_SERVICE_ANNOTATION;
use crate::cluster::desired::Cluster;
use crate::cluster::observed::{Member, Observed, Ordinal};

/// Returns the pods that leave the Service: the pods of removed members, and the pod of the next one.
pub(crate) fn departing(cluster: &Cluster, observed: &Observed) -> BTreeSet<Ordinal> {
    if !observed.has_quorum || cluster.spec.hold().is_some() {
        return BTreeSet::new();
    }
    let last = observed.voters().filter_map(|member| member.ordinal).max();
    let serves = |member: &Member| {
        let pod = member.ordinal.and_then(|ordinal| observed.pods.get(&ordinal));
        pod.is_some_and(|pod| pod.is_ready && !pod.is_terminating)
    };
    let others_serve = observed.voters().count() > 1 && observed.voters().all(serves);
    let departs = |ordinal: &Ordinal| {
        observed.member(*ordinal).is_none() || (others_serve && Some(*ordinal) == last)
    };
    observed
        .pods
        .range(cluster.desired.replicas..)
        .map(|(ordinal, _)| *ordinal)
        .filter(departs)
        .collect()
}

/// Returns whether a pod has left the Service so recently that it may still get new connections.
pub(crate) fn has_just_left(pod: &Pod, drain_s: i64, now: Timestamp) -> bool {
    let left = pod.annotations().get(LEFT_SERVICE_ANNOTATION).and_then(|time| time.parse().ok());
    left.is_some_and(|left| now.duration_since(left).as_secs().abs() < drain_s)
}
