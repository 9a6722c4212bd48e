//! Cases in which the operator could destroy or block on weak evidence. The world panics at an unjustified step.

use super::world::{Volume, World};
use super::{created, steps, turn};
use crate::cluster::decide::step::{Plan, Step};
use crate::cluster::decide::wait::Wait;
use crate::cluster::observed::{Disk, Id, Recovery};
use k8s_openapi::jiff::Timestamp;

/// Returns a cluster whose pods are older than `repair.after`.
fn running(replicas: u32) -> World {
    let mut world = World::new(1);
    created(&mut world, replicas);
    eventually(&mut world);
    world
}

/// Returns the plan after all steps that the operator takes by itself.
fn eventually(world: &mut World) -> Plan {
    (0..60).for_each(|_| drop(turn(world)));
    turn(world)
}

fn update(world: &mut World, template: &str) -> Plan {
    world.wanted.template = template.to_owned();
    eventually(world)
}

#[test]
fn repair_delay_counts_from_the_node_deletion() {
    let mut world = running(3);
    world.delete_node(1, Volume::Local);
    for _ in 0..5 {
        assert_eq!(turn(&mut world), Plan::Settled);
    }
    assert!(steps(&mut world).starts_with("remove member 1 "));
}

#[test]
fn network_volume_outlives_its_deleted_node() {
    let mut world = running(3);
    world.delete_node(1, Volume::Network);
    assert_eq!(steps(&mut world), "");
}

#[test]
fn mistyped_tag_can_be_corrected() {
    for replicas in 1..=3 {
        let mut new = World::new(1);
        new.wanted.replicas = replicas;
        for mut world in [new, running(replicas)] {
            assert_ne!(update(&mut world, "broken:0.9.0"), Plan::Settled);
            assert_eq!(update(&mut world, "first"), Plan::Settled);
            assert!(world.is_as_wanted());
        }
    }
}

#[test]
fn hibernated_cluster_refuses_a_downgrade() {
    let mut world = running(3);
    update(&mut world, "new:0.9.0");
    world.wanted.hibernated = true;
    update(&mut world, "first");
    assert!(world.is_refused(&world.observe().observed));
}

#[test]
fn only_two_members_block_a_drain() {
    let allowed = [1, 2, 3, 4].map(|replicas| running(replicas).is_eviction_allowed(0));
    assert_eq!(allowed, [true, false, true, true]);
}

#[test]
fn exit_codes_14_and_23_need_a_user() {
    for (code, disk) in [(14, Disk::Newer), (23, Disk::Removed)] {
        let mut world = running(3);
        let id = world.observe().observed.members[1].id;
        world.exit_falsely(1, Some(code));
        assert_eq!(
            eventually(&mut world),
            Plan::Wait(Wait::Exited { ordinal: 1, id, disk, is_alone: false })
        );
        world.wanted.replace_member = Some(id);
        assert!(steps(&mut world).contains("delete the disk of the removed member 1"));
    }
}

#[test]
fn corrupt_volume_is_replaced() {
    let mut world = running(3);
    world.corrupt(1);
    assert!(steps(&mut world).contains("delete the disk of the removed member 1"));
}

#[test]
fn image_that_misreads_data_costs_no_volume() {
    for replicas in 1..=3 {
        let mut world = running(replicas);
        let plan = update(&mut world, "misreading:0.9.0");
        assert!(matches!(plan, Plan::Wait(Wait::Exited { disk: Disk::Damaged, .. })), "{plan:?}");
        assert_eq!(update(&mut world, "first"), Plan::Settled);
    }
}

#[test]
fn rollback_keeps_data_of_a_newer_version() {
    let mut world = running(3);
    world.wanted.template = "new:0.9.0".to_owned();
    while world.observe().observed.claims[&2].tag.as_deref() != Some("0.9.0") {
        turn(&mut world);
    }
    assert!(matches!(update(&mut world, "first"), Plan::Wait(Wait::Exited { ordinal: 2, .. })));
    assert_eq!(update(&mut world, "new:0.9.0"), Plan::Settled);
}

#[test]
fn outdated_pod_status_removes_no_member() {
    let world = running(3);
    let (mut restarted, mut reused_address) = (world.observe(), world.observe());
    restarted.observed.pods.get_mut(&1).unwrap().disk = Disk::Damaged;
    let stranger = reused_address.observed.reports.get_mut(&1).unwrap();
    (stranger.cluster, stranger.member) = (Id(1000), Id(1001));
    assert_eq!(world.plan(&restarted), Plan::Settled);
    assert_eq!(world.plan(&reused_address), Plan::Settled);
}

#[test]
fn changed_peer_url_protects_an_unannotated_claim() {
    let world = running(3);
    let mut seen = world.observe();
    seen.observed.members[1].ordinal = None;
    seen.observed.claims.get_mut(&1).unwrap().member = None;
    seen.observed.pods.get_mut(&1).unwrap().disk = Disk::Removed;
    assert_eq!(world.plan(&seen), Plan::Wait(Wait::PeerUrl { ordinal: 1 }));
}

#[test]
fn member_that_left_blocks_no_recovery() {
    let mut world = running(3);
    world.lose_disk(1);
    world.advance();
    let mut seen = world.observe();
    seen.observed.has_quorum = false;
    seen.observed.reports.get_mut(&0).unwrap().cluster = Id(1000);
    assert_eq!(world.plan(&seen), Plan::Wait(Wait::NoQuorum { lost_cluster: world.cluster_id }));
}

#[test]
fn remembered_leader_ends_no_request_to_recover() {
    let mut world = running(3);
    world.wanted.recover = world.cluster_id;
    let mut seen = world.observe();
    // The disks of members 0 and 1 hang, and the survivor has rejoined.
    let cluster = world.cluster_id.unwrap();
    seen.observed.recovery = Some(Recovery { cluster, survivor: 2, created_at: Timestamp::MIN });
    seen.observed.has_quorum = false;
    seen.observed.reports.get_mut(&2).unwrap().leader = None;
    assert!(matches!(world.plan(&seen), Plan::Wait(Wait::NoQuorum { .. })));
    seen.observed.has_quorum = true;
    assert_eq!(world.plan(&seen), Plan::Do(Step::EndRecovery));
}

#[test]
fn roll_waits_until_remaining_members_are_connected() {
    let mut world = running(3);
    world.wanted.template = "new".to_owned();
    let without = |from: usize, to: usize| {
        let mut seen = world.observe();
        let members = &seen.observed.members;
        seen.observed.risks.disconnected.insert((members[from].id, members[to].id));
        world.plan(&seen)
    };
    assert_eq!(without(1, 0), Plan::Wait(Wait::Connection { from: 1, to: 0 }));
    assert_eq!(without(1, 2), Plan::Do(Step::OfferTemplate), "member 2 restarts next");
}

#[test]
fn copy_becomes_independent_only_on_request() {
    let sizes = [(1, 1), (2, 2), (3, 3), (3, 1), (5, 5)];
    for ((replicas, claims), separates) in
        sizes.into_iter().flat_map(|it| [(it, false), (it, true)])
    {
        let mut world = running(replicas);
        let cluster = world.cluster_id.unwrap();
        world.copy(claims);
        world.wanted.replicas = 3;
        let copied = Plan::Wait(Wait::CopiedVolumes { cluster, from: "original".to_owned() });
        assert_eq!(eventually(&mut world), copied);
        // An old image reaches the quorum of the original.
        let mut seen = world.observe();
        seen.observed.has_quorum = true;
        assert_eq!(world.plan(&seen), copied);
        world.wanted.recover = (!separates).then_some(cluster);
        world.wanted.separates = separates;
        assert!(steps(&mut world).contains("the peer URL of its pod"));
        assert!(!world.wanted.separates);
        assert_ne!(world.cluster_id, Some(cluster));
    }
}
