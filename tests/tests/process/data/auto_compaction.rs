//! Automatic compaction continues through restarts.

use std::time::{Duration, Instant};

use anyhow::ensure;
use quorate_harness::blocking::Client;
use quorate_harness::process::{START_DEADLINE, Server};
use quorate_harness::wait::poll;

use crate::{Outcome, quorate};

const RETENTION: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(20);

/// Polls until `revision` is compacted. Returns false after `patience`.
fn is_compacted(server: &Server, revision: i64, patience: Duration) -> anyhow::Result<bool> {
    let client = Client::open(&server.url())?;
    poll(patience, POLL, || {
        Ok(client.all(revision).is_err_and(|error| error.to_string().contains("compacted")))
    })
}

#[test]
fn crash_loop_compacts_after_the_retention() -> Outcome {
    let mut server = Server::start(&quorate().with(&["--auto-compaction-retention=2s"]))?;
    let began = Instant::now();
    let client = Client::open(&server.url())?;
    let old = client.put("key", "old")?;
    client.put("key", "new")?;
    while !is_compacted(&server, old, RETENTION / 3)? {
        ensure!(began.elapsed() < START_DEADLINE, "{}", server.log());
        server.kill()?;
        server.restart()?;
    }
    ensure!(began.elapsed() >= RETENTION, "young history was compacted");
    Ok(())
}

#[test]
fn restart_compacts_all_but_the_retained_revisions() -> Outcome {
    let flags = ["--auto-compaction-mode=revision", "--auto-compaction-retention=3"];
    let mut server = Server::start(&quorate().with(&flags))?;
    let client = Client::open(&server.url())?;
    (2..=10).try_for_each(|_| client.put("key", "value").map(drop))?;
    server.kill()?;
    server.restart()?;
    ensure!(is_compacted(&server, 6, START_DEADLINE)?, "{}", server.log());
    assert_eq!(Client::open(&server.url())?.all(7)?.len(), 1);
    Ok(())
}
