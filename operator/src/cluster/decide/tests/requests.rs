//! Checks when the planner holds back a `replace-member`.

use k8s_openapi::jiff::Timestamp;

use super::world::World;
use super::{created, steps, turn};
use crate::cluster::decide::members::plan;
use crate::cluster::decide::replacement::Turn;
use crate::cluster::decide::step::{Plan, Step};
use crate::cluster::decide::wait::Wait;
use crate::cluster::decide::{may_recreate_set, next_departure};
use crate::cluster::desired::Cluster;
use crate::cluster::manifests::tests::object;
use crate::cluster::observed::{Disk, Id, Observed, Set, UnboundClaims};
use crate::cluster::prepare::validate::{Limits, validate};
use crate::cluster::status::tests::outdated;

/// Returns a settled cluster with this many members, in which a user has asked to replace member 0.
fn replacing(replicas: u32) -> (Cluster, Observed) {
    let mut cluster = validate(&object(), Limits::default());
    cluster.desired.replicas = replicas;
    cluster.desired.replace_member = Some(Id(0));
    cluster.desired.template = "old".to_owned();
    let mut observed = outdated();
    observed.members.truncate(replicas as usize);
    observed.pods.retain(|ordinal, _| *ordinal < replicas);
    observed.reports.retain(|ordinal, _| *ordinal < replicas);
    let template = "old".to_owned();
    observed.set = Some(Set { replicas, template, settled_template: None, is_current: true });
    (cluster, observed)
}

#[test]
fn only_member_is_replaced_after_a_scale_up() {
    let (mut cluster, observed) = replacing(1);
    let next = |cluster: &Cluster| plan(&cluster.desired, &observed, Timestamp::UNIX_EPOCH);
    let Plan::Wait(wait) = next(&cluster) else { panic!("the only member is removed") };
    assert_eq!(wait, Wait::OnlyMember { ordinal: 0 });
    assert!(wait.message(&cluster).contains("raise `replicas` first"));
    cluster.desired.replicas = 3;
    assert_eq!(next(&cluster), Plan::Do(Step::SetReplicas { replicas: 3 }));
}

#[test]
fn only_a_requested_replacement_waits_for_the_new_class() {
    let (cluster, mut observed) = replacing(3);
    let next = |observed: &Observed, is_class_outdated| {
        let mut observed = observed.clone();
        observed.changes.is_class_outdated = is_class_outdated;
        plan(&cluster.desired, &observed, Timestamp::UNIX_EPOCH)
    };
    assert_eq!(next(&observed, false), Plan::Do(Step::RemoveMember { ordinal: 0, id: Id(0) }));
    assert_eq!(next(&observed, true), Plan::Wait(Wait::StorageClass));

    observed.reports.remove(&2);
    observed.pods.get_mut(&2).unwrap().disk = Disk::Lost;
    assert_eq!(next(&observed, true), Plan::Do(Step::RemoveMember { ordinal: 2, id: Id(2) }));
}

#[test]
fn set_is_recreated_without_a_quorum_only_if_no_claim_was_bound() {
    let (cluster, mut observed) = replacing(3);
    observed.has_quorum = false;
    assert_eq!(may_recreate(&cluster, &observed), [false, false, true]);
}

#[test]
fn roll_that_waits_for_an_unbound_claim_lets_the_set_be_recreated() {
    let (mut cluster, mut observed) = replacing(3);
    cluster.desired.template = "new".to_owned();
    assert_eq!(may_recreate(&cluster, &observed), [false, true, true]);

    // While a pod restarts, the StatefulSet is the only record of the template that worked.
    let set = observed.set.as_mut().unwrap();
    set.settled_template = Some(std::mem::replace(&mut set.template, "new".to_owned()));
    assert_eq!(may_recreate(&cluster, &observed), [false; 3]);
}

/// Returns whether the StatefulSet may be recreated if no PVC, some PVCs or all PVCs are unbound.
fn may_recreate(cluster: &Cluster, observed: &Observed) -> [bool; 3] {
    [UnboundClaims::None, UnboundClaims::Some, UnboundClaims::All].map(|unbound| {
        let mut observed = observed.clone();
        observed.changes.unbound = unbound;
        may_recreate_set(&cluster.desired, &observed)
    })
}

#[test]
fn healthy_member_departs_only_after_the_others_have_joined() {
    let stages: [fn(&mut Observed); 3] = [
        |observed| observed.members.truncate(2),
        |observed| observed.members[2].is_learner = true,
        |observed| observed.pods.get_mut(&2).unwrap().is_ready = false,
    ];
    let (cluster, joined) = replacing(3);
    let departure =
        |observed: &Observed| next_departure(&cluster.desired, observed, Timestamp::UNIX_EPOCH);
    for (number, stage) in stages.into_iter().enumerate() {
        let mut observed = joined.clone();
        stage(&mut observed);
        // The learner still copies the data.
        observed.reports.retain(|ordinal, _| *ordinal != 2 || number == 2);
        assert_eq!(departure(&observed), None, "stage {number}");
        assert_eq!(Turn::of(&cluster.desired, &observed), Some(Turn { replaced: 0, awaited: 2 }));
    }
    assert_eq!((departure(&joined), Turn::of(&cluster.desired, &joined)), (Some(0), None));
}

#[test]
fn hasty_replacements_never_leave_a_single_voter() {
    for seed in 0..20 {
        let mut world = World::new(seed);
        created(&mut world, 3);
        for former in world.observe().observed.members {
            // The user names the next member as soon as this one has left the list.
            world.wanted.replace_member = Some(former.id);
            let is_removed = (0..200).any(|_| {
                turn(&mut world);
                assert!(world.serving() >= 2, "{world:#?}");
                !world.observe().observed.members.contains(&former)
            });
            assert!(is_removed, "{world:#?}");
        }
        steps(&mut world);
    }
}
