//! The scheduling policy of a member's threads, as the kernel reports it.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use anyhow::Context as _;
use quorate_harness::load::{self, Keys, Plan, Work};
use quorate_harness::process::{Server, strace};
use quorate_harness::wait::until;

use crate::{Outcome, quorate};

const SCHED_BATCH: &str = "3";

/// Returns the names of the threads that preempt no other thread.
fn batch_threads(pid: u32) -> anyhow::Result<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
        // The thread may have exited meanwhile.
        let Ok(stat) = fs::read_to_string(thread?.path().join("stat")) else { continue };
        let (head, fields) = stat.rsplit_once(") ").context("a stat file has a name")?;
        // The policy is field 41, and field 3 follows the name.
        if fields.split(' ').nth(41 - 3) == Some(SCHED_BATCH) {
            names.extend(head.split_once('(').map(|(_, name)| name.to_owned()));
        }
    }
    Ok(names)
}

#[test]
fn threads_stop_preempting_only_during_a_flood() -> Outcome {
    // With slow syncs, requests pile up before the owner thread even if the client threads are slow too.
    let delay = "--inject=fdatasync:delay_exit=200ms";
    let wrapper = strace::wrapper("fdatasync", Path::new("/dev/null"), &[delay])?;
    let program = quorate().with(&["--quorate-client-threads=2"]);
    let server = Server::start(&program.wrapped(wrapper))?;
    let pid = server.pid();
    let serving = BTreeSet::from(["owner", "clients-1", "clients-2"].map(str::to_owned));
    assert!(batch_threads(pid)?.is_disjoint(&serving));

    let urls = &[server.url()];
    let flood = || {
        let work = Work::Put { keys: Keys::new(1000, 32), value: "value".into() };
        load::run(&Plan { urls, clients: 300, connections: 2, operations: 1200, work })
    };
    until("the threads get the policy", || {
        std::thread::scope(|scope| {
            let flooding = scope.spawn(flood);
            let mut has_policy = false;
            until("the flood ends", || {
                has_policy |= batch_threads(pid)?.is_superset(&serving);
                Ok(flooding.is_finished())
            })?;
            flooding.join().expect("the load does not panic")?;
            Ok(has_policy)
        })
    })?;

    until("the policy ends with the flood", || Ok(batch_threads(pid)?.is_disjoint(&serving)))
}
