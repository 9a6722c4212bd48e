//! Failures by which other operators lost data or stopped. Each has a test.
//!
//! | failure, with public issues | test |
//! |---|---|
//! | A deleted pod counted as a lost member (coreos/etcd-operator 1323, 1972, 2049) | `deleted_pod_keeps_its_disk` |
//! | All pods were deleted after the loss of the quorum (coreos/etcd-operator 864, 1787) | `recovers_from_the_newest_survivor_on_request` |
//! | The StatefulSet shrank to the number of members seen (etcd-io/etcd-operator 193) | `silent_members_do_not_shrink_the_cluster` |
//! | The first member formed a second cluster on an empty disk (cozystack/etcd-operator 354, 355) | `first_member_joins_again_with_an_empty_disk`, and `lost_disks_form_no_second_cluster` of the server |
//! | The wrong member was removed, because lists were compared by position (etcd-io/etcd-operator 400) | `cluster::observe`: `members_are_found_by_peer_url` |
//! | Growing from one member lost the quorum (tikv/pd 11236) | `creates_one_to_five_members` |
//! | A pending join blocked each repair (cozystack/etcd-operator 336, 352) | `learner_without_disk_does_not_block_repair` |
//! | A stale cache let two members go down (opensearch-k8s-operator 1471; pravega/zookeeper-operator 312) | `random_runs_keep_quorum_and_converge`, `cluster::execute`: `pods_and_disks_are_deleted_by_uid` |
//! | Disks of an earlier cluster with the same name were used | `disks_of_another_cluster_stop_the_bootstrap` |
//! | Three members ran on one node (cozystack/etcd-operator 3962) | `cluster::build`: `members_prefer_different_nodes` |
//! | A stuck pod blocked the update that would have corrected it (strimzi 1001, 3710, 9654) | `broken_template_stops_at_the_first_pod`, `cluster::apply`: `refused_object_keeps_no_other_from_being_applied` |
//! | Members restarted in a loop, because a webhook rewrote their image (etcd-io/etcd-operator 403) | `cluster::observe`: `rewritten_image_is_no_change` |
//! | Certificates expired (cockroach-operator 273, opensearch-k8s-operator 1451) | none, as long as members have no certificates |
//! | An upgrade of the operator restarted every database (zalando/postgres-operator 2214) | `cluster::validate`: `operator_upgrade_restarts_no_member` |
//! | A restored cluster went back in time for its watchers | `cluster::build`: `restore_raises_the_revision` |
//! | Uploads failed on stores that only resemble S3, because of new headers | `backup` in `tests/kubernetes/operator/suite.py` |

use std::collections::BTreeMap;

use super::world::World;
use super::{check, created, steps, turn};
use crate::cluster::decide::members::plan;
use crate::cluster::decide::step::Plan;
use crate::cluster::decide::wait::Wait;
use crate::cluster::observed::{Claim, Observed, Restore};
use k8s_openapi::jiff::Timestamp;

#[test]
fn deleted_pod_keeps_its_disk() {
    let mut world = World::new(1);
    created(&mut world, 3);
    world.lose_pod(1);
    assert_eq!(
        steps(&mut world),
        "",
        "Kubernetes starts the pod again, and nothing else is needed"
    );
}

#[test]
fn silent_members_do_not_shrink_the_cluster() {
    let mut world = World::new(1);
    created(&mut world, 3);
    for answers in 0..3 {
        let plan = world.plan(&world.observe().with_answers(answers));
        let is_right = match answers {
            2 => !matches!(plan, Plan::Do(_)),
            _ => plan == Plan::Wait(Wait::Unreachable { ordinal: answers }),
        };
        assert!(is_right, "{answers} members answer: {plan:?}");
    }
}

#[test]
fn lost_disk_does_not_block_growth() {
    let mut world = World::new(1);
    created(&mut world, 3);
    world.wanted.replicas = 5;
    world.lose_disk(1);
    assert!(steps(&mut world).contains("remove member 1 "));
    assert!(world.is_as_wanted());
}

#[test]
fn lost_only_disk_is_reported() {
    let mut world = World::new(1);
    created(&mut world, 1);
    world.lose_disk(0);
    (0..20).for_each(|_| world.advance());
    assert_eq!(world.plan(&world.observe()), Plan::Wait(Wait::AllDisksLost));
}

#[test]
fn first_member_joins_again_with_an_empty_disk() {
    let mut world = World::new(1);
    created(&mut world, 3);
    let cluster = world.cluster_id;
    // The world panics if a second cluster forms.
    world.lose_disk(0);
    steps(&mut world);
    assert_eq!(world.cluster_id, cluster);
}

#[test]
fn learner_without_disk_does_not_block_repair() {
    check("learner", |world| {
        created(world, 3);
        world.wanted.replicas = 4;
        while !world.has_learner() {
            turn(world);
        }
        world.lose_disk(3);
        world.lose_disk(1);
        steps(world)
    });
}

#[test]
fn disks_of_another_cluster_stop_the_bootstrap() {
    let uid = "deleted".to_owned();
    let claim = Claim {
        uid: "1".to_owned(),
        foreign: Some(uid.clone()),
        member: None,
        tag: None,
        is_terminating: false,
    };
    let observed = Observed { claims: BTreeMap::from([(2, claim)]), ..Observed::default() };
    let wanted = World::new(1).wanted;
    let planned = plan(&wanted, &observed, Timestamp::UNIX_EPOCH);
    assert_eq!(planned, Plan::Wait(Wait::ForeignClaims { uid }));
}

#[test]
fn deleted_disk_of_a_restore_forms_no_cluster() {
    let mut observed = Observed::default();
    observed.founding.restore = Some(Restore::Done);
    let planned = plan(&World::new(1).wanted, &observed, Timestamp::UNIX_EPOCH);
    assert!(matches!(planned, Plan::Wait(Wait::RestoreFailed { .. })), "{planned:?}");
}
