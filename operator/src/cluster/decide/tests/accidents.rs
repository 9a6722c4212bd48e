//! Accidents that give no evidence of lost data: the operator deletes nothing, and does what a user then asks for.

use k8s_openapi::jiff::Timestamp;

use super::created;
use super::world::{Seen, World};
use crate::cluster::decide::step::{Plan, Step};
use crate::cluster::decide::wait::Wait;
use crate::cluster::observed::{Disk, Id, Ordinal};

/// Returns a cluster of this size, and its observation after these members have stopped.
fn stopped(replicas: u32, ordinals: &[Ordinal]) -> (World, Seen) {
    let mut world = World::new(1);
    created(&mut world, replicas);
    let mut seen = world.observe();
    for ordinal in ordinals {
        let pod = seen.observed.pods.get_mut(ordinal).unwrap();
        (pod.is_running, pod.is_ready) = (false, false);
        seen.observed.reports.remove(ordinal);
    }
    if 2 * ordinals.len() >= replicas as usize {
        seen.observed.has_quorum = false;
        seen.observed.reports.values_mut().for_each(|report| report.leader = None);
    }
    (world, seen)
}

fn id(seen: &Seen, ordinal: Ordinal) -> Id {
    seen.observed.member(ordinal).unwrap().id
}

#[test]
fn blocked_member_is_replaced_only_on_request() {
    let (world, mut seen) = stopped(3, &[1]);
    seen.observed.risks.blocked.insert(1);
    assert_eq!(world.plan(&seen), Plan::Settled);
    seen.wanted.replace_member = Some(id(&seen, 1));
    assert_eq!(world.plan(&seen), Plan::Do(Step::RemoveMember { ordinal: 1, id: id(&seen, 1) }));
}

#[test]
fn blocked_majority_is_recovered_only_on_request() {
    let (world, mut seen) = stopped(3, &[0, 2]);
    let cluster = seen.observed.cluster_id.unwrap();
    let with = |seen: &mut Seen, blocked: &[Ordinal], is_asked: bool| {
        seen.observed.risks.blocked = blocked.iter().copied().collect();
        seen.wanted.recover = is_asked.then_some(cluster);
        world.plan(seen)
    };
    assert_eq!(with(&mut seen, &[0], true), Plan::Wait(Wait::NoQuorum { lost_cluster: None }));
    assert_eq!(
        with(&mut seen, &[0, 2], false),
        Plan::Wait(Wait::NoQuorum { lost_cluster: Some(cluster) })
    );
    assert_eq!(
        with(&mut seen, &[0, 2], true),
        Plan::Do(Step::StartRecovery { cluster, survivor: 1 })
    );
    // A member that responds is never given up, whatever Kubernetes says about its pod.
    assert_eq!(with(&mut seen, &[0, 1], true), Plan::Wait(Wait::NoQuorum { lost_cluster: None }));
}

#[test]
fn own_writes_keep_a_rolled_back_pvc_until_a_user_gives_them_up() {
    for replicas in [2, 3] {
        let (world, mut seen) = stopped(replicas, &[0]);
        seen.observed.pods.get_mut(&0).unwrap().disk = Disk::Lost;
        let without_own_writes = world.plan(&seen);
        seen.observed.risks.own_writes.insert(0);
        let kept = Plan::Wait(Wait::OwnWrites { ordinal: 0, id: id(&seen, 0) });
        assert_ne!(without_own_writes, kept);
        assert_eq!(world.plan(&seen), kept);
        seen.wanted.replace_member = Some(id(&seen, 0));
        assert_eq!(world.plan(&seen), without_own_writes);
    }
}

#[test]
fn own_writes_outweigh_a_lost_node() {
    let (world, mut seen) = stopped(3, &[0]);
    let pod = seen.observed.pods.get_mut(&0).unwrap();
    (pod.disk, pod.node_lost_since) = (Disk::Fine, Some(Timestamp::MIN));
    seen.observed.risks.own_writes.insert(0);
    assert!(matches!(world.plan(&seen), Plan::Wait(Wait::OwnWrites { .. })));
}

#[test]
fn scale_down_discards_no_own_writes() {
    let (world, mut seen) = stopped(3, &[2]);
    seen.observed.risks.own_writes.insert(2);
    seen.wanted.replicas = 2;
    assert!(matches!(world.plan(&seen), Plan::Wait(Wait::OwnWrites { ordinal: 2, .. })));
}
