//! The scenario of all faults together. Each seed draws a subset of them.
//!
//! It has the faults of the [cluster](super), [damaged pages](super::repairs) and [slow disks](super::slow_disks). It adds
//! rolling restarts, power cuts of all machines, I/O errors that pass, leaders that are killed at once, and a small quota.
//! Clients cancel their calls, and [users](crate::users) lose their permissions. Some seeds begin with a
//! [disk that is rolled back](super::reverted) to the time when its member was the only voter.

use quorate_seeds::Rng;

use super::repairs::play_with_damage;
use super::run::Run;
use super::{Plan, REQUESTS_PER_SEED};
use crate::runner::{Options, Scenario, SeedReport, run_abortable};

/// One in so many pairs of seeds without damaged pages begins with [`Run::play_revert`].
const REVERT_ONE_IN: u64 = 4;

pub const SCENARIO: Scenario = Scenario { run_seed, possible: |_, _| false };

fn run_seed(seed: u64, options: &Options) -> SeedReport {
    let options = *options;
    run_abortable(seed, move || play(seed, &options))
}

fn play(seed: u64, options: &Options) -> SeedReport {
    let mut rng = Rng::new(seed);
    let mut plan = Plan::draw(&mut rng, options.members);
    plan.grow_flushes_in_some_seeds(seed);
    let mut faults = std::mem::take(&mut plan.faults).with_all_kinds(&mut rng);
    if rng.percent(20) {
        faults = faults.with_slow_disks();
    }
    let quota_bytes = rng.percent(25).then_some(10_000);
    for member in &mut plan.members {
        member.quota_bytes = quota_bytes;
        member.compares_disks = faults.slow_disks;
    }
    match rng.below(4) {
        0 => play_with_damage(plan, faults, &mut rng, options),
        1 => play_with_damage(plan, faults.with_damage(), &mut rng, options),
        _ => {
            let reverts = options.members >= 3 && (seed / 2).is_multiple_of(REVERT_ONE_IN);
            plan.starts_alone = reverts && rng.percent(50);
            let mut run = Run::new(plan, &mut rng, options.echo);
            let played = if reverts { run.play_revert() } else { Ok(()) };
            let requests = run.traffic.record.requests + REQUESTS_PER_SEED;
            let result =
                played.and_then(|()| run.begin_faults(faults)).and_then(|()| run.run(requests));
            let disk_changes = run.disk_changes();
            run.traffic.record.report(result, disk_changes)
        }
    }
}
