//! The scenario of a member that leads alone.
//!
//! The seed draws a [`Plan`] and then decides, turn by turn, which part of the system continues: a client, the
//! owner thread, the flusher, or a fault. So reads in several steps meet writes, flushes, compactions and
//! crashes in every order.

mod run;

use self::run::Run;
use super::clients::traffic::TrafficPlan;
use super::coverage::{Activity, Fault};
use super::fs::{DiskFault, SimFs};
use super::member::plan::MemberPlan;
use super::runner::{Options, Scenario, SeedReport};
use super::workload::Shape;
use quorate_seeds::Rng;

const REQUESTS_PER_SEED: u64 = 400;
const LONG_COMPACTIONS_ONE_IN: u64 = 5;
/// The requests of a run of `crashpoints`, which repeats the run for each disk operation.
const REQUESTS_PER_CUT: u64 = 110;

pub const SCENARIO: Scenario = Scenario { run_seed, possible };

/// The settings of one run.
#[derive(Clone, Debug)]
struct Plan {
    traffic: TrafficPlan,
    member: MemberPlan,
}

impl Plan {
    fn draw(rng: &mut Rng) -> Self {
        Self { traffic: TrafficPlan::draw(rng), member: MemberPlan::draw(rng) }
    }

    /// Returns the plan of `crashpoints`: short, but with every activity of the disk.
    fn for_cuts(rng: &mut Rng) -> Self {
        let weights = [10, 50, 12, 20, 10, 2];
        Self {
            traffic: TrafficPlan {
                shape: Shape {
                    keys: 8,
                    value_bytes_max: 200,
                    has_repetitions: false,
                    txn_depth_max: 1,
                    weights,
                },
                clients: 2,
                lease_percent: 12,
                defragment_one_in: 1000,
                defragment_at: Some(60),
            },
            member: MemberPlan::for_cuts(rng),
        }
    }
}

/// Returns whether a fault can hit an activity at all.
fn possible(fault: Fault, activity: Activity) -> bool {
    use Activity::{
        Append, Apply, CatchUp, Elect, Flush, Follow, Idle, IndexFile, Lag, Lead, Read, Recovery,
        Rewrite, Rotation,
    };
    if matches!(activity, Lead | Follow | Elect | Lag | Activity::Repair) {
        return false;
    }
    match fault {
        Fault::Crash | Fault::Kill => true,
        Fault::TornWrite => !matches!(activity, Idle | Apply | Read | CatchUp),
        Fault::NoSpace | Fault::WriteError | Fault::SyncError => {
            !matches!(activity, Idle | Apply | Read | CatchUp)
        }
        Fault::OpenError => matches!(activity, Rotation | IndexFile | Rewrite | Recovery),
        Fault::ReadError => matches!(activity, Read | CatchUp | Apply | Flush | Rewrite | Recovery),
        Fault::SlowDisk | Fault::Pause => !matches!(activity, Append | Recovery),
        Fault::CutOneWay
        | Fault::CutBothWays
        | Fault::LostDisk
        | Fault::ClonedDisk
        | Fault::RolledBackDisk
        | Fault::Stall
        | Fault::Freeze
        | Fault::Addition
        | Fault::Promotion
        | Fault::Removal
        | Fault::Damage => false,
    }
}

fn run_seed(seed: u64, options: &Options) -> SeedReport {
    let mut rng = Rng::new(seed);
    let mut plan = Plan::draw(&mut rng);
    plan.member.grow_flushes_in_some_seeds(seed);
    let disk = SimFs::new(rng.next_u64());
    let mut run = Run::new(disk, plan, &mut rng, options.echo);
    run.node.faults.are_random = true;
    run.has_long_compactions = seed.is_multiple_of(LONG_COMPACTIONS_ONE_IN);
    let result = run.run(REQUESTS_PER_SEED);
    run.traffic.record.report(result, run.node.disk().changes_total())
}

/// Runs a short workload without random faults. The power fails in one disk operation, if the options say so.
pub fn run_cut(seed: u64, options: &Options) -> SeedReport {
    let mut rng = Rng::new(seed);
    let plan = Plan::for_cuts(&mut rng);
    let disk = SimFs::new(rng.next_u64());
    let mut run = Run::new(disk, plan, &mut rng, options.echo);
    if let Some(operation) = options.cut {
        run.node.disk().fail_at(operation, DiskFault::Crash);
        run.node.faults.loss_seed = options.way;
    }
    let result = run.run(REQUESTS_PER_CUT);
    run.traffic.record.report(result, run.node.disk().changes_total())
}
