//! Runs the rules against a simulated Kubernetes and target, with random failures from a seed.
//!
//! The world knows which cluster each file is from, and the rules only see objects and termination messages.
//! `BACKUP_SEEDS` sets the number of runs, and `BACKUP_SEED` repeats one.

mod cache;
mod checks;
mod events;
mod operator;
mod plain_backup;
mod world;

use self::cache::Cache;
use self::checks::Invariant;
use self::operator::Mutant;
use self::world::World;

const ROUNDS: usize = 16;
/// Each mutant must break its invariant within these seeds.
const MUTANT_SEEDS_MAX: u64 = 1000;

/// Returns the first broken invariant, with the history of the run.
fn run(seed: u64, mutant: Option<Mutant>, cache: Option<Cache>) -> Option<(Invariant, String)> {
    let mut world = World::new(seed, mutant, cache);
    for _ in 0..ROUNDS {
        if world.broken.is_none() {
            world.disturb();
            world.round();
        }
    }
    if world.broken.is_none() {
        world.heal();
        match seed % 8 {
            0 | 2 | 4 | 6 => world.check_settling(),
            1 => world.check_back_off(),
            _ => world.check_lasting_failure(),
        }
    }
    world.broken.map(|invariant| (invariant, world.history.join("\n")))
}

#[test]
fn random_runs_keep_all_invariants() {
    run_seeds(1, || None);
}

#[test]
fn stale_caches_keep_all_invariants() {
    run_seeds(4, || Some(Cache::new()));
}

/// Makes one in `share` of the random runs.
fn run_seeds(share: u64, cache: fn() -> Option<Cache>) {
    let number = |name: &str| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let batch = quorate_seeds::batch(200).into();
    let seeds = match number("BACKUP_SEED") {
        Some(seed) => seed..seed + 1,
        None => quorate_seeds::seeds(number("BACKUP_SEEDS").unwrap_or(batch) / share),
    };
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for offset in 0..threads {
            let seeds = seeds.clone().skip(offset).step_by(threads);
            scope.spawn(|| {
                let mut has_failed = false;
                for (seed, (invariant, history)) in
                    seeds.filter_map(|it| Some((it, run(it, None, cache())?)))
                {
                    println!("{history}\nBACKUP_SEED={seed} breaks {invariant:?}\n");
                    has_failed = true;
                }
                assert!(!has_failed, "the lines above name the seeds");
            });
        }
    });
}

#[test]
fn each_invariant_finds_its_mutant() {
    for (mutant, invariant) in [
        (Mutant::KeepsOneLess, Invariant::NewestStay),
        (Mutant::TrustsStaleBackups, Invariant::NewestStay),
        (Mutant::IgnoresVerification, Invariant::VerifiedStays),
        (Mutant::IgnoresStaleRevision, Invariant::UniqueWritesStay),
        (Mutant::TrustsFailedDeletion, Invariant::RecordOutlivesFile),
        (Mutant::OwnsInherited, Invariant::InheritedStay),
        (Mutant::ConfusesClusters, Invariant::FormerClustersStay),
        (Mutant::ReusesArchive, Invariant::ArchivesAreSeparate),
        (Mutant::NeverSuspends, Invariant::NoPlaintext),
        (Mutant::HidesProblems, Invariant::FailureIsReported),
        (Mutant::AlwaysApplies, Invariant::Settles),
        (Mutant::ForgetsFailures, Invariant::BacksOff),
        (Mutant::NeverPausesVerification, Invariant::BacksOff),
        (Mutant::IgnoresSecrets, Invariant::PauseEnds),
        (Mutant::ActsOnCache, Invariant::NewestStay),
    ] {
        let cache = || (mutant == Mutant::ActsOnCache).then(Cache::new);
        let breaks =
            |seed| run(seed, Some(mutant), cache()).is_some_and(|(found, _)| found == invariant);
        // This mutant needs a rare sequence, so its search begins near a known one.
        let first = if mutant == Mutant::IgnoresStaleRevision { 266 } else { 0 };
        let seed = (first..MUTANT_SEEDS_MAX).find(|seed| breaks(*seed));
        println!("{mutant:?} breaks {invariant:?} with the seed {seed:?}");
        assert!(seed.is_some(), "{mutant:?} is not found");
    }
}
