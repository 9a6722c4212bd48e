//! Restores under the same name.

use super::world::World;
use super::{check, created, run_seeds, steps, turn};
use crate::api::v1alpha1::Phase;
use crate::cluster::decide::step::{Plan, RestoreStep, Step};
use crate::cluster::inventory::Source;

fn running(replicas: u32) -> World {
    let mut world = World::new(1);
    created(&mut world, replicas);
    world
}

fn phase(world: &World) -> Option<Phase> {
    world.restores.reported.as_ref().map(|status| status.phase)
}

#[test]
fn restores_and_goes_back() {
    check("restore", |world| {
        created(world, 3);
        let first = world.cluster_id.unwrap();
        world.newest_log = Some(1);
        world.ask_restore("backup", Source::Backup);
        let forward = steps(world);
        assert_eq!(phase(world), Some(Phase::Complete));
        let left_over = world.requests.restore.clone();
        world.ask_restore("back", Source::Former(first, Vec::new()));
        let back = steps(world);
        assert_ne!(world.cluster_id, Some(first));
        world.requests.restore = left_over;
        assert_eq!(steps(world), "");
        format!("{forward}# back\n{back}")
    });
}

#[test]
fn failed_restore_stays_failed_and_harmless() {
    let mut world = running(3);
    let before = world.observe().observed;
    world.ask_restore("corrupt", Source::Backup);
    steps(&mut world);
    assert_eq!(phase(&world), Some(Phase::Failed));
    assert_eq!(world.observe().observed.pods, before.pods);

    let mut seen = world.observe();
    seen.observed.replacement.job = None;
    assert_eq!(world.decide(&seen).preparation, None, "a cleanup of Jobs starts no restore");
    world.lose_disk(1);
    assert!(steps(&mut world).contains("remove member 1"), "repairs go on");
    world.requests.restore = None;
    assert_eq!(steps(&mut world), "delete the restore Job\ndelete the unused PVC 1-0\n");
}

#[test]
fn restore_needs_no_quorum() {
    for lost in [&[0, 2][..], &[0, 1, 2]] {
        for lose in [World::lose_disk, World::lose_node] {
            let mut world = running(3);
            lost.iter().for_each(|ordinal| lose(&mut world, *ordinal));
            world.ask_restore("backup", Source::Backup);
            steps(&mut world);
            assert_eq!((phase(&world), world.serving()), (Some(Phase::Complete), 3));
        }
    }
}

#[test]
fn lost_minority_delays_no_restore() {
    let mut world = running(3);
    world.wanted.repair_after = std::time::Duration::from_secs(86_400);
    world.lose_node(2);
    world.ask_restore("backup", Source::Backup);
    steps(&mut world);
    assert_eq!(phase(&world), Some(Phase::Complete));
}

#[test]
fn writes_after_the_commit_repeat_the_restore() {
    let mut world = running(3);
    world.ask_restore("backup", Source::Backup);
    assert!((0..50).any(|_| turn(&mut world) != Plan::Settled && world.is_switching()));
    (0..2).for_each(|_| world.burst());
    assert!(matches!(
        world.decide(&world.observe()).plan,
        Plan::Do(Step::Switch(ref step)) if matches!(**step, RestoreStep::Revoke { .. })
    ));
    // The world checks the revision.
    steps(&mut world);
    assert_eq!(phase(&world), Some(Phase::Complete));
}

#[test]
fn random_restores_keep_former_data() {
    run_seeds(4, |world| {
        world.disturb_restore();
        // Restores need some calm to get anywhere.
        if world.rng.bool() {
            world.disturb();
        }
    });
}
