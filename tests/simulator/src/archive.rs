//! The scenario of a continuous backup. It needs the server's private types, so `backup::simulation` there has the world.

use quorate_backup::simulation;

use super::invariants::Violation;
use super::runner::{Doubts, Options, Record, Scenario, SeedReport};

pub const SCENARIO: Scenario = Scenario { run_seed, possible: |_, _| false };

/// The report counts restores as requests, and the starts of archivers as restarts.
fn run_seed(seed: u64, options: &Options) -> SeedReport {
    let mut record = Record::new(options.echo);
    let outcome = simulation::run(seed, &mut |line| record.trace.line(line));
    record.requests = outcome.restores;
    record.restarts = outcome.starts;
    let violation = outcome.violation.map(|found| Violation::new(found.invariant, found.text));
    let doubts = Doubts { requests: outcome.newest_requests, refusals: outcome.doubts };
    SeedReport { doubts, ..record.report(violation.map_or(Ok(()), Err), 0) }
}
