//! Runs `decide` against a simulated Kubernetes with a simulated cluster.
//!
//! `plans/*.txt` show which steps the planner takes from one state to another. The model test makes random changes and
//! faults, stops the operator at any step, and checks after each turn that no rule was broken.

mod accidents;
mod bootstrap;
mod cache;
mod evidence;
mod growth;
mod known_failures;
mod releases;
mod requests;
mod restore;
mod volumes;
mod world;

use std::fmt::Write as _;
use std::panic::RefUnwindSafe;

use self::world::{Seen, World};
use super::Choice;
use super::step::{Plan, Step};
use super::wait::Wait;
use k8s_openapi::jiff::Timestamp;

/// Lets the operator act once, and then the world. Returns the decision.
fn act(world: &mut World) -> Choice {
    let observed = world.observe();
    let decision = world.decide(&observed);
    decision.preparation.iter().for_each(|step| world.take_restore_step(step, &observed));
    world.restores.reported.clone_from(&decision.restore);
    world.report_start(&observed, &decision.plan);
    execute(world, &decision, &observed);
    world.advance();
    decision
}

fn execute(world: &mut World, decision: &Choice, observed: &Seen) {
    match &decision.plan {
        Plan::Do(Step::Switch(step)) => world.take_restore_step(step, observed),
        Plan::Do(step) => world.take(step, observed),
        Plan::Wait(_) | Plan::Settled => {}
    }
}

fn turn(world: &mut World) -> Plan {
    act(world).plan
}

/// Runs until the cluster is settled, and returns the steps.
fn steps(world: &mut World) -> String {
    let mut text = String::new();
    for _ in 0..500 {
        let Choice { plan, preparation, .. } = act(world);
        if let Some(step) = preparation {
            writeln!(text, "{step}").expect("a String takes all text");
        }
        match plan {
            Plan::Do(step) => writeln!(text, "{step}").expect("a String takes all text"),
            Plan::Settled if world.is_as_wanted() => return text,
            Plan::Settled | Plan::Wait(_) => {}
        }
    }
    panic!("not settled after these steps:\n{text}\n{world:#?}");
}

/// Compares the steps of a scenario with its file. `UPDATE_PLANS=1 cargo test` writes the files anew.
fn check(name: &str, scenario: impl FnOnce(&mut World) -> String) {
    let path = format!("{}/tests/planner/plans/{name}.txt", env!("CARGO_MANIFEST_DIR"));
    let found = scenario(&mut World::new(1));
    if std::env::var_os("UPDATE_PLANS").is_some() {
        std::fs::write(&path, &found).expect("the folder of the plans can be written");
    }
    let expected = std::fs::read_to_string(&path).unwrap_or_default();
    assert_eq!(found, expected, "{path} differs; if the new steps are right, set UPDATE_PLANS=1");
}

/// Creates a cluster of some members, without recording the steps.
fn created(world: &mut World, replicas: u32) {
    world.wanted.replicas = replicas;
    steps(world);
}

#[test]
fn creates_one_to_five_members() {
    check("create", |world| {
        let mut text = String::new();
        for replicas in [1, 2, 3, 5] {
            *world = World::new(1);
            world.wanted.replicas = replicas;
            write!(text, "# {replicas}\n{}\n", steps(world)).unwrap();
        }
        text
    });
}

#[test]
fn shrinks_from_the_highest_ordinal() {
    check("shrink", |world| {
        created(world, 5);
        created(world, 3);
        world.wanted.replicas = 1;
        steps(world)
    });
}

#[test]
fn rolls_the_leader_last() {
    check("roll", |world| {
        let mut text = String::new();
        for replicas in 1..=5 {
            *world = World::new(1);
            created(world, replicas);
            world.wanted.template = "new".to_owned();
            write!(text, "# {replicas}\n{}\n", steps(world)).unwrap();
        }
        text
    });
}

#[test]
fn replaces_a_lost_disk() {
    check("repair", |world| {
        created(world, 3);
        world.lose_disk(1);
        steps(world)
    });
}

#[test]
fn hibernates_and_wakes() {
    check("hibernate", |world| {
        created(world, 3);
        world.wanted.hibernated = true;
        let asleep = steps(world);
        world.wanted.hibernated = false;
        format!("{asleep}# wake\n{}", steps(world))
    });
}

#[test]
fn hibernates_after_deleted_disks_are_replaced() {
    check("deleted", |world| {
        created(world, 3);
        (0..3).for_each(|ordinal| world.delete_claim_by_hand(ordinal));
        world.wanted.hibernated = true;
        steps(world)
    });
}

#[test]
fn step_of_another_operator_ends_first() {
    let mut world = World::new(1);
    let mut seen = world.observe();
    seen.observed.changes.foreign_step_since = Some(Timestamp::UNIX_EPOCH);
    assert_eq!(world.plan(&seen), Plan::Wait(Wait::OtherOperator));
    (0..8).for_each(|_| world.advance());
    assert_eq!(world.plan(&seen), Plan::Do(Step::CreateSeed));
}

#[test]
fn quorum_ends_the_request_to_recover() {
    let mut world = World::new(1);
    created(&mut world, 3);
    world.wanted.recover = world.cluster_id;
    steps(&mut world);
    assert_eq!(world.wanted.recover, None);
}

#[test]
fn spent_request_ends_and_a_new_one_works() {
    let mut world = World::new(1);
    created(&mut world, 3);
    let lost_cluster = world.cluster_id;
    world.lose_disk(0);
    world.lose_disk(2);
    world.wanted.recover = lost_cluster;
    assert!((0..50).any(|_| matches!(turn(&mut world), Plan::Do(Step::StartRecovery { .. }))));
    world.spend_recovery();
    let plans: Vec<Plan> = (0..50).map(|_| turn(&mut world)).collect();
    let taken: Vec<&Plan> = plans.iter().filter(|plan| matches!(plan, Plan::Do(_))).collect();
    let [restarts @ .., Plan::Do(Step::EndRecovery)] = &taken[..] else { panic!("{taken:?}") };
    assert!(restarts.iter().all(|plan| matches!(plan, Plan::Do(Step::RestartPod { .. }))));
    assert_eq!(plans.last(), Some(&Plan::Wait(Wait::NoQuorum { lost_cluster })));
    assert_eq!((world.wanted.recover, world.cluster_id), (None, lost_cluster));

    world.wanted.recover = lost_cluster;
    steps(&mut world);
    assert_ne!(world.cluster_id, lost_cluster);
}

#[test]
fn stale_learner_does_not_hide_a_recovery() {
    use crate::cluster::observed::{Id, Recovery, Report};
    use crate::cluster::status::cluster_id;

    let mut world = World::new(1);
    created(&mut world, 3);
    let mut observed = world.observe().observed;
    let lost = observed.cluster_id.unwrap();
    let led = observed.reports[&0].clone();
    let survivor = Report { cluster: Id(!lost.0), ..led.clone() };
    observed.recovery =
        Some(Recovery { cluster: lost, survivor: 0, created_at: observed.pods[&0].created_at });
    for (is_learner, expected) in [(true, survivor.cluster), (false, lost)] {
        observed.reports =
            [(0, survivor.clone()), (1, Report { is_learner, ..led.clone() })].into();
        assert_eq!(cluster_id(&observed), Some(expected));
    }
}

#[test]
fn adopted_minority_of_disks_can_recover() {
    let mut world = World::new(1);
    created(&mut world, 3);
    world.wanted.recover = world.cluster_id;
    world.lose_disk(0);
    world.lose_disk(2);
    world.apply_again();
    steps(&mut world);
    assert_ne!(world.cluster_id, world.wanted.recover);
}

#[test]
fn recovers_from_the_newest_survivor_on_request() {
    check("recover", |world| {
        let mut text = String::new();
        for replicas in [3, 5] {
            *world = World::new(1);
            created(world, replicas);
            (0..replicas).step_by(2).for_each(|ordinal| world.lose_disk(ordinal));
            world.newest_log = (replicas == 5).then_some(3);
            for _ in 0..50 {
                assert!(matches!(turn(world), Plan::Wait(_)), "nothing happens by itself");
            }
            world.wanted.recover = world.cluster_id;
            write!(text, "# {replicas}\n{}\n", steps(world)).unwrap();
        }
        text
    });
}

#[test]
fn broken_template_stops_at_the_first_pod() {
    check("broken", |world| {
        created(world, 3);
        world.wanted.template = "broken".to_owned();
        let mut text = String::new();
        for _ in 0..100 {
            if let Plan::Do(step) = turn(world) {
                writeln!(text, "{step}").unwrap();
            }
        }
        world.lose_pod(1);
        (0..20).for_each(|_| drop(turn(world)));
        assert_eq!(world.serving(), 2, "{world:#?}");
        world.wanted.template = "new".to_owned();
        format!("{text}# corrected\n{}", steps(world))
    });
}

#[test]
fn refused_pods_get_the_corrected_template() {
    for replicas in [1, 3] {
        for is_new in [true, false] {
            let mut world = World::new(1);
            world.wanted.replicas = replicas;
            if !is_new {
                steps(&mut world);
            }
            world.refuse_template();
            world.lose_pod(replicas - 1);
            (0..20).for_each(|_| drop(turn(&mut world)));
            world.wanted.template = "corrected".to_owned();
            steps(&mut world);
        }
    }
}

/// Makes random changes and faults while two operators work, then lets everything heal.
fn run(seed: u64, disturb: fn(&mut World)) {
    let mut world = World::new(seed);
    let mut seen = [world.observe(), world.observe()];
    for _ in 0..150 {
        disturb(&mut world);
        let operator = world.rng.usize(..2);
        // An operator may act on what it saw some time ago.
        if world.rng.f32() < 0.8 {
            seen[operator] = world.observe();
        }
        world.check_rolled_back_operator(&seen[operator]);
        reconcile(&mut world, &seen[operator], true);
        world.advance();
    }
    world.heal();
    steps(&mut world);
}

/// Decides and acts as an operator that may stop at any point. It writes a status without a step only if `may_report`.
fn reconcile(world: &mut World, observed: &Seen, may_report: bool) {
    let decision = world.decide(observed);
    // The status records no preparation, so even a very old observation may cause one.
    if let Some(step) = decision.preparation.as_ref().filter(|_| world.rng.f32() < 0.9) {
        world.take_restore_step(step, observed);
    }
    let has_step = matches!(decision.plan, Plan::Do(_));
    let has_news = decision.restore != world.restores.reported
        || observed.start_status(&decision.plan) != world.starts.reported;
    if has_step || has_news && may_report {
        let is_killed = world.rng.f32() < 0.1;
        world.drain();
        if world.claim(observed) {
            world.restores.reported.clone_from(&decision.restore);
            world.report_start(observed, &decision.plan);
            if !is_killed {
                execute(world, &decision, observed);
            }
        }
    }
}

#[test]
fn random_runs_keep_quorum_and_converge() {
    run_seeds(1, World::disturb);
}

/// Makes one in `share` of the random runs.
fn run_seeds(share: u64, disturb: fn(&mut World)) {
    for_seeds(share, |seed| run(seed, disturb));
}

fn for_seeds(share: u64, run: impl Fn(u64) + Sync + RefUnwindSafe) {
    let number = |name: &str| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let batch = quorate_seeds::batch(2_000).into();
    // CI sets PLANNER_SEEDS to 10,000, which takes a minute.
    let seeds = match number("PLANNER_SEED") {
        Some(seed) => seed..seed + 1,
        None => quorate_seeds::seeds(number("PLANNER_SEEDS").unwrap_or(batch) / share),
    };
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for offset in 0..threads {
            let seeds = seeds.clone().skip(offset).step_by(threads);
            scope.spawn(|| {
                for seed in seeds {
                    let result = std::panic::catch_unwind(|| run(seed));
                    assert!(result.is_ok(), "PLANNER_SEED={seed} repeats this run");
                }
            });
        }
    });
}
