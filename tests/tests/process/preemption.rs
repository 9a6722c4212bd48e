//! The scheduling policy of a member's threads, as the kernel reports it.

use std::collections::BTreeSet;
use std::fs;

use anyhow::Context as _;
use quorate_harness::load::{self, Keys, Plan, Work};
use quorate_harness::process::cluster::Cluster;

use super::slow_disk::until;
use super::{Outcome, quorate};

const SCHED_BATCH: &str = "3";
const CLIENTS: usize = 100;

/// Returns the names of the threads that preempt no other thread.
fn batch_threads(pid: u32) -> anyhow::Result<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
        let stat = fs::read_to_string(thread?.path().join("stat"))?;
        let (head, fields) = stat.rsplit_once(") ").context("a stat file has a name")?;
        // The policy is field 41, and field 3 follows the name.
        if fields.split(' ').nth(41 - 3) == Some(SCHED_BATCH) {
            names.extend(head.split_once('(').map(|(_, name)| name.to_owned()));
        }
    }
    Ok(names)
}

#[test]
fn threads_stop_preempting_only_while_many_requests_wait() -> Outcome {
    let mut cluster = Cluster::start(&quorate().with(&["--quorate-client-threads=2"]), 3)?;
    let leader = cluster.leader()?;
    let (pid, urls) = (cluster[leader].pid(), [cluster[leader].url()]);
    let serving = BTreeSet::from(["owner", "clients-1", "clients-2"].map(str::to_owned));
    assert!(batch_threads(pid)?.is_disjoint(&serving));

    // Without a quorum, the puts stay in progress however fast or slow the machine is.
    for follower in cluster.others(leader) {
        cluster.kill(follower)?;
    }
    let work = Work::Put { keys: Keys::new(1000, 16), value: "value".into() };
    let plan =
        Plan { urls: &urls, clients: CLIENTS, connections: 1, operations: CLIENTS as u64, work };
    std::thread::scope(|scope| {
        // These puts time out.
        scope.spawn(|| drop(load::run(&plan)));
        until("the flood is noticed", || Ok(batch_threads(pid)?.is_superset(&serving)))
    })?;

    until("the policy ends with the flood", || Ok(batch_threads(pid)?.is_disjoint(&serving)))
}
