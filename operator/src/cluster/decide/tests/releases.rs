//! A cluster of an unsupported release loses no data, and reaches a supported release.

use super::world::World;
use super::{created, for_seeds, reconcile, steps, turn};
use crate::api::v1alpha1::Phase;
use crate::cluster::decide::step::{Plan, Step};
use crate::cluster::decide::wait::Wait;
use crate::cluster::inventory::Source;

fn running(template: &str, seed: u64) -> World {
    let mut world = World::new(seed);
    world.wanted.template = template.to_owned();
    created(&mut world, 3);
    world
}

/// Returns the plan after the operator has had time for all that it wants to do.
fn eventually(world: &mut World) -> Plan {
    (0..60).map(|_| turn(world)).last().expect("the range is not empty")
}

/// Follows the advice in the status, and returns the steps from the end of the hibernation on.
fn upgrade_by_full_stop(world: &mut World) -> String {
    world.wanted.hibernated = true;
    steps(world);
    world.wanted.template = "new:0.9.0".to_owned();
    world.wanted.hibernated = false;
    steps(world)
}

#[test]
fn step_that_could_lose_data_waits_for_the_upgrade() {
    let causes: [fn(&mut World); 5] = [
        |world| world.lose_disk(1),
        |world| world.corrupt(1),
        |world| world.wanted.replicas = 2,
        |world| world.wanted.replace_member = Some(world.observe().observed.members[1].id),
        |world| {
            world.lose_disk(0);
            world.lose_disk(2);
            world.wanted.recover = world.cluster_id;
        },
    ];
    for (number, cause) in causes.into_iter().enumerate() {
        let mut world = running("old:0.7.0", 1);
        let members = world.observe().observed.members;
        cause(&mut world);
        let plan = eventually(&mut world);
        assert!(matches!(plan, Plan::Wait(Wait::OldRelease { .. })), "{number}: {plan:?}");
        assert_eq!(world.observe().observed.members, members, "{number}");

        // The exit of another image proves no corruption, so a user has to give up that member.
        if number == 1 {
            world.wanted.replace_member = Some(members[1].id);
        }
        upgrade_by_full_stop(&mut world);
        assert_ne!(world.observe().observed.members, members, "{number}");
    }
}

#[test]
fn held_step_does_not_hold_up_a_rolling_upgrade() {
    let mut world = running("old:0.7.0", 1);
    world.wanted.replicas = 2;
    world.wanted.template = "new:0.8.0".to_owned();
    let text = steps(&mut world);
    let (before, _) = text.split_once("remove member 2").expect("the cluster shrinks");
    assert_eq!(before.matches("restart member").count(), 3, "{text}");
}

#[test]
fn old_cluster_grows_and_restarts() {
    let mut world = running("old:0.5.0", 1);
    world.wanted.template = "restarted:0.5.0".to_owned();
    created(&mut world, 5);
    assert_eq!(world.serving(), 5);
}

#[test]
fn restore_of_an_old_cluster_fails_for_good() {
    let mut world = running("old:0.7.0", 1);
    let id = world.cluster_id;
    world.ask_restore("backup", Source::Backup);
    eventually(&mut world);
    let status = world.restores.reported.clone().unwrap();
    assert!(status.phase == Phase::Failed && status.message.contains("0.7.0"), "{status:?}");
    upgrade_by_full_stop(&mut world);
    assert_eq!(world.cluster_id, id);
}

#[test]
fn only_a_full_stop_skips_releases() {
    let mut world = running("old:0.5.0", 1);
    world.wanted.template = "new:0.9.0".to_owned();
    assert!((0..20).all(|_| turn(&mut world) == Plan::Settled));
    assert!(world.is_refused(&world.observe().observed));
    assert_eq!(
        upgrade_by_full_stop(&mut world),
        "all members run the new settings\nchange the number of pods to 3\n"
    );
}

#[test]
fn full_stop_gives_the_new_image_to_a_cluster_without_disks() {
    let mut world = running("old:0.7.0", 1);
    (0..3).for_each(|ordinal| world.lose_disk(ordinal));
    eventually(&mut world);
    world.wanted.hibernated = true;
    steps(&mut world);
    world.wanted.template = "new:0.9.0".to_owned();
    world.wanted.hibernated = false;
    assert_eq!(eventually(&mut world), Plan::Wait(Wait::AllDisksLost));
    assert_eq!(world.observe().observed.risks.old_tag, None);
}

#[test]
fn old_tag_that_stays_wakes_with_its_new_digest() {
    let mut world = running("old:0.5.0", 1);
    world.wanted.hibernated = true;
    steps(&mut world);
    world.wanted.template = "repinned:0.5.0".to_owned();
    world.wanted.hibernated = false;
    assert_eq!(turn(&mut world), Plan::Do(Step::SettleTemplate));
}

#[test]
fn full_stop_waits_for_the_pod_on_a_lost_node() {
    let mut world = running("old:0.5.0", 1);
    world.lose_node(1);
    world.wanted.hibernated = true;
    eventually(&mut world);
    world.wanted.template = "new:0.9.0".to_owned();
    world.wanted.hibernated = false;
    assert_eq!(eventually(&mut world), Plan::Wait(Wait::FullStop { ordinal: 1 }));
    world.lose_pod(1);
    steps(&mut world);
}

#[test]
fn mistyped_tag_of_a_full_stop_can_be_corrected_or_taken_back() {
    for corrected in ["new:0.9.0", "old:0.5.0"] {
        let mut world = running("old:0.5.0", 1);
        world.wanted.hibernated = true;
        steps(&mut world);
        world.wanted.template = "broken:0.90.0".to_owned();
        world.wanted.hibernated = false;
        eventually(&mut world);
        assert_eq!(world.serving(), 0);
        world.wanted.template = corrected.to_owned();
        steps(&mut world);
    }
}

#[test]
fn supported_cluster_wakes_with_the_template_that_worked() {
    let mut world = running("first:0.8.0", 1);
    world.wanted.hibernated = true;
    steps(&mut world);
    world.wanted.template = "broken:0.9.0".to_owned();
    world.wanted.hibernated = false;
    assert_eq!(turn(&mut world), Plan::Do(Step::SetReplicas { replicas: 3 }));
    eventually(&mut world);
    assert_eq!(world.serving(), 2);
}

#[test]
fn random_runs_never_mix_distant_releases() {
    for_seeds(10, |seed| {
        let mut world = running("old:0.5.0", seed);
        let mut seen = world.observe();
        for _ in 0..100 {
            world.disturb_old_cluster();
            // The operator may act on what it saw some time ago.
            if world.rng.f32() < 0.8 {
                seen = world.observe();
            }
            reconcile(&mut world, &seen, true);
            world.advance();
            world.check_one_release();
        }
        world.heal();
        upgrade_by_full_stop(&mut world);
    });
}
