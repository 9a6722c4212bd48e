//! The transcripts in `tests/data/conformance` hold on `quorate` and on a real etcd.
//!
//! Each file is a test, so that one file can be run alone: `cargo test --workspace --test process conformance::range`.

use anyhow::{Context as _, ensure};
use quorate_harness::conformance::run::{self, Target};
use quorate_harness::conformance::script::Script;
use quorate_harness::conformance::{ids, report};
use quorate_harness::process::Program;

use crate::{Outcome, etcd, quorate, runtime};

/// Fewer cases than this mean that a file is not read to its end.
const CASES_MIN: usize = 250;

fn holds(name: &str) -> Outcome {
    let path = run::folder().join(format!("{name}.txt"));
    let text = std::fs::read_to_string(&path).with_context(|| path.display().to_string())?;
    let script = Script::parse(name, &text)?;
    let (quorate, etcd) = (quorate(), etcd());
    // Most cases wait more than they compute, so both servers run at the same time.
    std::thread::scope(|scope| {
        let etcd = etcd.map(|etcd| scope.spawn(|| holds_on(etcd, &script)));
        holds_on(quorate, &script)?;
        etcd.map_or(Ok(()), |etcd| etcd.join().expect("the thread of etcd does not panic"))
    })
}

fn holds_on(program: Program, script: &Script) -> Outcome {
    let server = program.name();
    let outcome = runtime()?.block_on(run::run(script, &Target::of(program)))?;
    let skipped = outcome.counts().skipped;
    ensure!(skipped == 0, "{skipped} cases were skipped on {server}");
    outcome.not_run(script).iter().for_each(|line| println!("{line}"));
    let failures: Vec<&str> = outcome.failures().collect();
    let table = report::table(std::slice::from_ref(&outcome), 0, 0);
    ensure!(failures.is_empty(), "on {server}:\n{}\n{table}", failures.join("\n"));
    Ok(())
}

macro_rules! files {
    ($($(#[$condition:meta])? $name:ident),* $(,)?) => {
        const FILES: &[&str] = &[$(stringify!($name)),*];

        $(
            $(#[$condition])?
            #[test]
            fn $name() -> Outcome {
                holds(stringify!($name))
            }
        )*
    };
}

files! {
    alarm, auth, auth_certificates, auth_keys, auth_rpcs, auth_users,
    cluster, compact, compare, delete, different, downgrade, downgrade_job, election,
    hash, headers, keepalive, learner, lease, lease_expiry, limits, lock, maintenance, members,
    method, progress, put, quota, range, restart, state_snapshot, stream, txn, txn_limits, watch,
    watch_events, #[cfg(long)] watch_history, watch_many,
}

#[test]
fn claims_and_cases_match() -> Outcome {
    let scripts = run::scripts(&run::folder())?;
    let names: Vec<&str> = scripts.iter().map(|script| script.name.as_str()).collect();
    assert_eq!(names, FILES, "the files of tests/data/conformance and the list in `files!`");
    let claims = ids::parse(&std::fs::read_to_string(run::folder().join("ids.txt"))?)?;
    let mismatches = ids::mismatches(&claims, &scripts);
    ensure!(mismatches.is_empty(), "{}", mismatches.join("\n"));
    let cases: usize = scripts.iter().map(|script| script.cases.len()).sum();
    ensure!(cases >= CASES_MIN, "{cases} cases, at least {CASES_MIN}");
    Ok(())
}
