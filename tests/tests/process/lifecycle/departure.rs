//! The file `move-clients` in `--start-dir` sends the clients of a load balancer to other members.

use std::fs;
use std::time::Instant;

use anyhow::{Context as _, ensure};
use quorate_harness::login::Login;
use quorate_harness::process::{Ports, START_DEADLINE, Server};
use tonic::{Code, Status};

use crate::cluster::slow_disk::{Balancer, put, watch};
use crate::{Outcome, quorate};

/// After a GOAWAY, tonic may hand one more request to the closing connection, which never sends its body. No server can
/// prevent that. etcd's Go client sends such a request on the next connection, and reports no error.
fn put_as_go_does(client: &Login) -> anyhow::Result<u64> {
    let was_never_sent = |error: &anyhow::Error| {
        error.chain().any(|cause| cause.downcast_ref().is_some_and(hyper::Error::is_canceled))
    };
    put(client).or_else(|error| if was_never_sent(&error) { put(client) } else { Err(error) })
}

#[test]
fn clients_move_without_a_failed_put() -> Outcome {
    let start_dir = tempfile::tempdir()?;
    fs::write(start_dir.path().join("seed"), "a")?;
    let ports = Ports::free()?;
    let join = format!("--join={}", ports.peer_url());
    let start_flag = format!("--start-dir={}", start_dir.path().display());
    let mut leaving = Server::spawn(&quorate().with(&["--name=a", &join, &start_flag]), ports)?;
    leaving.wait_healthy(START_DEADLINE)?;
    let staying = Server::start(&quorate())?;

    let balancer = Balancer::to(&leaving)?;
    let balanced = Login::anonymous(&balancer.url)?;
    let direct = Login::anonymous(&leaving.url())?;
    let mut direct_watch = watch(&direct, "later")?;
    let mut balanced_watch = watch(&balanced, "later")?;
    let leaving_id = put(&balanced)?;
    *balancer.target.lock() = staying.address();

    // `until` would hide a failed put.
    fs::write(start_dir.path().join("move-clients"), "now")?;
    let deadline = Instant::now() + START_DEADLINE;
    while put_as_go_does(&balanced)? == leaving_id {
        ensure!(Instant::now() < deadline, "the client has not moved");
    }
    let ended = balanced.next(&mut balanced_watch).err().context("the watch got an event")?;
    ensure!(ended.downcast::<Status>()?.code() == Code::Unavailable);

    // A client that has dialed this very member could only return, so it keeps its watch.
    direct.put("later", "v")?;
    ensure!(direct.next(&mut direct_watch)?.events.len() == 1);
    Ok(())
}
