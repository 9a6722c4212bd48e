//! A short run of the simulator. The commands `simulate` and `crashpoints` do the same for many seeds.

use quorate_backup::simulation::run_script;
use quorate_seeds::{batch, is_long};
use quorate_simulator::coverage::Rare;
use quorate_simulator::runner::{CatchUps, Options, Scenario, run_all};
use quorate_simulator::{
    archive, cluster, divergence, locks, mutants, single_member, survivor, users,
};

/// Each scenario with the size of its clusters and a few seeds, as many as take some seconds.
const SCENARIOS: [(Scenario, u64, u64); 2] =
    [(single_member::SCENARIO, 1, 16), (cluster::SCENARIO, 3, 6)];

#[test]
fn few_seeds_keep_all_invariants() {
    for (scenario, members, seeds) in SCENARIOS {
        let options = Options { members, ..Options::default() };
        let seeds = if is_long() { seeds } else { seeds / 2 + 1 };
        let summary = run_all(1, seeds, &|seed| (scenario.run_seed)(seed, &options), &|_| {});
        assert!(summary.failures.is_empty(), "{members} members: {:#?}", summary.failures);
        assert!(summary.restarts > 20, "{members} members: {} restarts", summary.restarts);
        let CatchUps { wal_batches, state_snapshots } = summary.catch_ups;
        assert!(members == 1 || wal_batches.min(state_snapshots) > 0, "{:?}", summary.catch_ups);
    }
}

#[test]
fn flushes_grow_with_the_store_in_some_seeds() {
    for (scenario, members, _) in SCENARIOS {
        let options = Options { members, ..Options::default() };
        // Every thirteenth seed from 18 on lets its flushes grow.
        let run = |number| (scenario.run_seed)(18 + 13 * number, &options);
        let summary = run_all(0, if members == 1 { 4 } else { 2 }, &run, &|_| {});
        assert!(summary.failures.is_empty(), "{members} members: {:#?}", summary.failures);
        assert!(summary.coverage.runs_with(Rare::LargerFlush) > 0, "{members} members");
    }
}

#[test]
fn seed_replays_to_same_event_log() {
    for (scenario, members, _) in SCENARIOS.into_iter().take(batch(2) as usize) {
        let options = Options { members, ..Options::default() };
        let run = |seed| (scenario.run_seed)(seed, &options);
        let (first, second, other) = (run(2), run(2), run(4));
        assert_eq!((first.hash, first.coverage), (second.hash, second.coverage));
        assert_ne!(first.hash, other.hash);
    }
}

#[test]
fn no_access_follows_its_revocation() {
    let seeds = if is_long() { 4 } else { 2 };
    let options = Options { members: 3, ..Options::default() };
    let summary = run_all(1, seeds, &|seed| (users::SCENARIO.run_seed)(seed, &options), &|_| {});
    assert!(summary.failures.is_empty(), "{:#?}", summary.failures);
    assert!(summary.requests > 50 * seeds && summary.restarts > 0, "{summary:?}");
}

#[test]
fn each_lock_has_one_holder() {
    let options = Options { members: 3, ..Options::default() };
    let summary = run_all(1, 2, &|seed| (locks::SCENARIO.run_seed)(seed, &options), &|_| {});
    assert!(summary.failures.is_empty(), "{:#?}", summary.failures);
    assert!(summary.requests > 10, "{summary:?}");
}

#[test]
fn survivor_leaves_only_a_lost_cluster() {
    let options = Options { members: 3, ..Options::default() };
    let summary = run_all(1, 6, &|seed| (survivor::SCENARIO.run_seed)(seed, &options), &|_| {});
    assert!(summary.failures.is_empty(), "{:#?}", summary.failures);
    assert!(summary.requests > 60 && summary.restarts > 30, "{summary:?}");
}

#[test]
fn only_members_that_have_diverged_stop() {
    let options = Options { members: 3, ..Options::default() };
    // Two seeds in a row play the same situation.
    let run = |number| (divergence::SCENARIO.run_seed)(2 * number, &options);
    let summary = run_all(0, 6, &run, &|_| {});
    assert!(summary.failures.is_empty(), "{:#?}", summary.failures);
}

#[test]
fn slow_disk_does_not_slow_other_members() {
    let options = Options { members: 3, ..Options::default() };
    // Two seeds in a row play the same situation.
    let run = |number| (cluster::slow_disks::SCENARIO.run_seed)(2 * number, &options);
    let summary = run_all(0, batch(4).into(), &run, &|_| {});
    assert!(summary.failures.is_empty(), "{:#?}", summary.failures);
}

#[test]
fn history_never_stops_a_cluster() {
    let options = Options { members: 3, ..Options::default() };
    // Eleven seeds in a row play all situations.
    let seeds = if is_long() { 11 } else { 3 };
    let run = |seed| (cluster::full_store::SCENARIO.run_seed)(seed, &options);
    let summary = run_all(5, seeds, &run, &|_| {});
    assert!(summary.failures.is_empty(), "{:#?}", summary.failures);
}

/// These scenarios need the panic hook of the command.
#[test]
fn damaged_pages_give_no_other_data() {
    let sweep = is_long().then_some("--sweep --seeds 1");
    for options in sweep.into_iter().chain(["--members 3 --damage --seeds 4"]) {
        let mut simulate = std::process::Command::new(env!("CARGO_BIN_EXE_simulate"));
        let output = simulate.args(options.split(' ')).output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        let noticed = text.lines().find(|line| line.contains("damaged pages were noticed"));
        assert!(output.status.success() && !noticed.unwrap().starts_with("0 "), "{text}");
    }
}

#[test]
fn archive_restores_the_model_or_refuses() {
    let run = |seed| (archive::SCENARIO.run_seed)(seed, &Options::default());
    let seeds = if is_long() { 16 } else { 4 };
    let summary = run_all(1, seeds, &run, &|_| {});
    assert!(summary.failures.is_empty(), "{:#?}", summary.failures);
    assert!(
        summary.requests > 500 * seeds / 16 && summary.restarts > 20 * seeds / 16,
        "{summary:?}"
    );
    assert_eq!(run(2).hash, summary.hashes[&2]);
}

#[test]
fn archive_scripts_keep_their_claims() {
    for script in include_str!("../archive-scripts.txt").split("\n\n").skip(1) {
        let (claim, steps) = script.split_once('\n').unwrap();
        let mut log = String::new();
        let outcome = run_script(steps, 1, &mut |line| log += &format!("{line}\n"));
        assert!(outcome.violation.is_none(), "{log}{claim}\n{outcome:?}");
    }
}

#[test]
fn power_failures_keep_all_invariants() {
    let operations = single_member::run_cut(1, &Options::default()).disk_changes;
    let job = |number: u64| {
        let cut = Some(number * 37 % operations + 1);
        single_member::run_cut(1, &Options { cut, way: number, ..Options::default() })
    };
    let summary = run_all(0, batch(40).into(), &job, &|_| {});
    assert!(summary.failures.is_empty(), "{:#?}", summary.failures);
}

#[test]
fn mutant_patches_apply() {
    mutants::check_patches().unwrap_or_else(|error| panic!("{error}"));
}
