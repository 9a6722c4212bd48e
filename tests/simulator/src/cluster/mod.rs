//! The scenario of a cluster: several members, each with its own disk, clock and clients, and a network between them.
//!
//! The seed draws a [`Plan`], and then decides turn by turn which packet arrives, or which member continues. Time passes
//! with each turn, so members that hear nothing for long elect a new leader.
//!
//! Each run has some kinds of faults and lacks others, because many faults at once leave little that works. In the end
//! all faults stop. Then the cluster must answer every request, and all members must hold the same.
//! `progress` has the calls that must succeed, also in calm spells during the run.

mod administrator;
mod copies;
mod donors;
mod failover;
mod faults;
pub mod full_store;
mod machine;
pub mod mixed;
mod monitors;
mod progress;
pub mod repairs;
mod reverted;
mod run;
mod situations;
pub mod slow_disks;
mod transfer;
mod users;

use self::faults::FaultPlan;
use self::run::Run;
use super::clients::traffic::TrafficPlan;
use super::coverage::{Activity, Fault};
use super::member::plan::MemberPlan;
use super::network::Quality;
use super::runner::{Options, Scenario, SeedReport};
use quorate_seeds::Rng;

const REQUESTS_PER_SEED: u64 = 400;
/// One in so many pairs of seeds begins with [`Run::play_failover`].
const FAILOVER_ONE_IN: u64 = 4;
/// The fastest clock of a member, in percent of the right speed.
const FASTEST_CLOCK_PERCENT: u64 = 102;

pub const SCENARIO: Scenario = Scenario { run_seed, possible };

/// The settings of one run.
#[derive(Clone, Debug)]
struct Plan {
    traffic: TrafficPlan,
    /// One plan for each member. They differ, but members must agree all the same.
    members: Vec<MemberPlan>,
    /// How fast the clock of each member runs, in percent of the right speed.
    clock_percents: Vec<u64>,
    quality: Quality,
    faults: FaultPlan,
    /// The first member forms the cluster without the others, which the administrator adds.
    starts_alone: bool,
}

impl Plan {
    fn draw(rng: &mut Rng, members: u64) -> Self {
        let shared = MemberPlan::draw(rng);
        let member = |rng: &mut Rng| MemberPlan {
            quota_bytes: None,
            auto_compaction: shared.auto_compaction,
            ..MemberPlan::draw(rng)
        };
        Self {
            traffic: TrafficPlan { clients: *rng.pick(&[1, 2, 4]), ..TrafficPlan::draw(rng) },
            members: (0..members).map(|_| member(rng)).collect(),
            clock_percents: (0..members).map(|_| rng.between(98, FASTEST_CLOCK_PERCENT)).collect(),
            quality: Quality {
                delay_us_max: *rng.pick(&[500, 5000, 50_000]),
                slow: *rng.pick(&[0, 1000, 20_000, 200_000]),
                loss: *rng.pick(&[0, 0, 1000, 30_000]),
            },
            faults: FaultPlan::draw(rng),
            starts_alone: false,
        }
    }

    /// The scenarios of full stores and slow disks do not call this. They make promises about time, and no real flush
    /// takes a quarter of its store.
    fn grow_flushes_in_some_seeds(&mut self, seed: u64) {
        for member in &mut self.members {
            member.grow_flushes_in_some_seeds(seed);
        }
    }
}

/// Returns whether a fault can hit a member in this role.
fn possible(fault: Fault, role: Activity) -> bool {
    match role {
        _ if fault == Fault::Damage => false,
        _ if fault == Fault::Freeze => role == Activity::Lead,
        _ if fault == Fault::RolledBackDisk => matches!(role, Activity::Follow | Activity::Lag),
        Activity::Lead | Activity::Follow | Activity::Elect | Activity::Lag => {
            fault != Fault::TornWrite
        }
        Activity::Recovery => {
            matches!(
                fault,
                Fault::Crash | Fault::Kill | Fault::LostDisk | Fault::ClonedDisk | Fault::Removal
            )
        }
        _ => false,
    }
}

fn run_seed(seed: u64, options: &Options) -> SeedReport {
    let mut rng = Rng::new(seed);
    let mut plan = Plan::draw(&mut rng, options.members);
    plan.grow_flushes_in_some_seeds(seed);
    let mut run = Run::new(plan.clone(), &mut rng, options.echo);
    let plays_failover = options.members >= 3 && (seed / 2).is_multiple_of(FAILOVER_ONE_IN);
    let played = if plays_failover { run.play_failover(&plan) } else { Ok(()) };
    let result = played.and_then(|()| run.run(run.traffic.record.requests + REQUESTS_PER_SEED));
    let disk_changes = run.disk_changes();
    run.traffic.record.report(result, disk_changes)
}
