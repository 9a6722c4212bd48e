//! Starts from the newest state in a target.

use super::world::{Problem, World};
use super::{created, run_seeds, steps, turn};
use crate::cluster::decide::step::Plan;

/// Returns a new cluster whose Jobs meet this problem, after more than three minutes.
fn waiting(problem: Problem) -> World {
    let mut world = World::new(1);
    world.lose_namespace();
    world.starts.problem = Some(problem);
    (0..100).for_each(|_| drop(turn(&mut world)));
    assert!(world.observe().observed.set.is_none());
    world
}

fn source(world: &World) -> Option<&str> {
    world.starts.reported.as_ref().expect("the status has the result").source.as_deref()
}

fn reason(world: &World) -> &str {
    match &world.starts.described {
        Some(Plan::Wait(wait)) if wait.is_about_setup() && wait.needs_help() => wait.reason(),
        other => panic!("the cluster asks for no help: {other:?}"),
    }
}

#[test]
fn only_the_first_life_starts_empty() {
    let mut world = World::new(1);
    for expected in [None, Some("newest.db"), Some("newest.db")] {
        world.lose_namespace();
        steps(&mut world);
        assert_eq!((source(&world), world.starts.attempts.len()), (expected, 1));
    }
}

#[test]
fn setting_leaves_a_started_cluster_alone() {
    let mut world = World::new(1);
    created(&mut world, 3);
    for prefix in [Some("a"), Some("b"), None, Some("c")] {
        world.requests.from_newest = prefix.map(str::to_owned);
        assert_eq!(steps(&mut world), "");
    }
    world.apply_again();
    assert_eq!(steps(&mut world), "start 3 pods\n", "disks outrank backups");
    (0..3).for_each(|ordinal| world.lose_disk(ordinal));
    assert!((0..50).all(|_| matches!(turn(&mut world), Plan::Wait(_))), "a loss needs a user");
}

#[test]
fn doubt_waits_calmly_for_a_choice() {
    let mut world = waiting(Problem::Doubt);
    assert_eq!(reason(&world), "BootstrapInDoubt");
    let before = (world.starts.described.clone(), world.starts.reported.clone());
    for _ in 0..100 {
        turn(&mut world);
        assert_eq!((world.starts.described.clone(), world.starts.reported.clone()), before);
    }
    let attempts = &world.starts.attempts;
    let mut pauses = attempts.windows(2).map(|pair| pair[1].duration_since(pair[0]).as_secs());
    assert!(attempts.len() > 4 && pauses.all(|pause| (60..90).contains(&pause)), "{attempts:?}");
    world.requests.choice = Some("b.db".to_owned());
    steps(&mut world);
    assert_eq!(source(&world), Some("b.db"));
}

#[test]
fn silent_original_still_needs_a_choice() {
    let mut world = waiting(Problem::Growth);
    world.starts.problem = None;
    world.requests.from_newest = Some("edited".to_owned());
    (0..200).for_each(|_| drop(turn(&mut world)));
    assert_eq!(reason(&world), "BootstrapInDoubt");
    world.requests.choice = Some("a.db".to_owned());
    steps(&mut world);
    assert_eq!(source(&world), Some("a.db"));
}

#[test]
fn corrected_target_stops_the_start() {
    let mut world = World::new(1);
    world.lose_namespace();
    while world.starts.attempts.is_empty() {
        turn(&mut world);
    }
    world.requests.from_newest = Some("corrected".to_owned());
    (0..50).for_each(|_| drop(turn(&mut world)));
    assert_eq!(reason(&world), "SpecRefused");
    assert!(world.observe().observed.set.is_none());
}

#[test]
fn mended_target_needs_no_user() {
    for problem in [Problem::Doubt, Problem::Unreadable, Problem::MissingSecret] {
        let mut world = waiting(problem);
        world.starts.problem = None;
        steps(&mut world);
        assert_eq!(world.serving(), 3);
    }
}

#[test]
fn removed_setting_starts_nothing() {
    let mut world = waiting(Problem::Unreadable);
    assert_eq!(reason(&world), "BootstrapFailed");
    world.requests.from_newest = None;
    assert!((0..100).all(|_| matches!(turn(&mut world), Plan::Wait(_))));
    assert_eq!(reason(&world), "SpecRefused");
}

#[test]
fn outdated_backup_starts_only_by_a_choice() {
    for accepts in [true, false] {
        let mut world = World::new(1);
        world.restore_outdated();
        assert!((0..100).all(|_| matches!(turn(&mut world), Plan::Wait(_))));
        assert_eq!(reason(&world), "BootstrapInDoubt");
        world.requests.accepts = accepts;
        world.requests.from_newest = (!accepts).then(String::new);
        assert_eq!(steps(&mut world).contains("delete the PVC"), !accepts);
        assert_eq!((world.serving(), world.starts.attempts.len()), (3, usize::from(!accepts)));
    }
}

#[test]
fn random_choices_discard_only_an_unused_backup() {
    run_seeds(2, World::disturb_choice);
}

#[test]
fn random_losses_bootstrap_once_by_a_job() {
    run_seeds(2, World::disturb_start);
}
