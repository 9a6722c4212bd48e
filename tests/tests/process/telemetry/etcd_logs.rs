//! With `QUORATE_ETCD_LOGS`, the filters and scripts that were written for etcd find their lines.
//!
//! The phrases are those that etcd-ocp-diag and Bitnami's `libetcd.sh` search for.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use quorate_harness::blocking::Client;
use quorate_harness::login::Login;
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::{Program, START_DEADLINE, Server};
use quorate_harness::wait::until;
use quorate_proto::etcdserverpb as pb;
use serde_json::Value;

use crate::{Outcome, quorate};

fn with_etcd_logs() -> Program {
    quorate().wrapped(vec!["env".to_owned(), "QUORATE_ETCD_LOGS=true".to_owned()])
}

/// Waits for a line whose field `name` contains `phrase`, and returns that line.
fn wait_line(server: &mut Server, name: &str, phrase: &str) -> anyhow::Result<Value> {
    server.wait_log(phrase, START_DEADLINE)?;
    let log = server.log();
    let mut lines = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let found = lines.find(|line| line[name].as_str().is_some_and(|text| text.contains(phrase)));
    found.with_context(|| format!("no {name} has {phrase:?}: {log}"))
}

#[test]
fn start_quota_and_slow_requests_have_etcds_lines() -> Outcome {
    let flags = [
        "--quota-backend-bytes=100000",
        "--warning-apply-duration=1ns",
        "--warning-unary-request-duration=1ns",
    ];
    let mut server = Server::start(&with_etcd_logs().with(&flags))?;
    let client = Client::open(&server.url())?;
    ensure!((0..10).any(|_| client.put("k", vec![7; 50_000]).is_err()), "the quota has no effect");

    for (phrase, level) in [
        ("ready to serve client requests", "info"),
        ("message exceeded backend quota", "warn"),
        ("database space exceeded", "warn"),
        ("request stats", "warn"),
    ] {
        let line = wait_line(&mut server, "msg", phrase)?;
        ensure!(line["level"] == level, "{line}");
        let time = line["ts"].as_str().context("no time")?;
        ensure!(time.contains('T') && time.contains('.') && time.ends_with('Z'), "{line}");
    }
    // etcd-ocp-diag computes its statistics from these fields.
    let line = wait_line(&mut server, "msg", "apply request took too long")?;
    ensure!(line["took"].is_string() && line["expected-duration"] == "1ns", "{line}");
    Ok(())
}

#[test]
fn elections_and_removal_have_etcds_lines() -> Outcome {
    let mut cluster = Cluster::start_direct(&with_etcd_logs(), 3)?;
    let leader = cluster.leader()?;
    let follower = cluster.others(leader)[0];
    for phrase in ["elected leader", "established TCP streaming connection with remote peer"] {
        cluster.wait_log(leader, phrase)?;
        cluster.wait_log(follower, phrase)?;
    }
    cluster[leader].pause()?;
    cluster.wait_log(follower, "lost leader")?;
    cluster[leader].resume()?;

    let id = cluster.status(follower)?.header.context("no header")?.member_id;
    let client = Login::anonymous(&cluster[leader].url())?;
    until("the member is removed", || {
        // The leader refuses the change until it has been connected to its peers for a while.
        let request = pb::MemberRemoveRequest { id };
        let _ = client.call::<pb::MemberRemoveResponse>("Cluster/MemberRemove", request);
        Ok(cluster[follower]
            .log()
            .contains("the member has been permanently removed from the cluster"))
    })
}

#[test]
fn slow_wal_sync_names_its_disk_in_both_dialects() -> Outcome {
    for (program, name, phrase) in [
        (quorate(), "message", "a sync of the WAL was slow"),
        (with_etcd_logs(), "msg", "slow fdatasync"),
    ] {
        let mut server = Server::start(&program.patient())?;
        let client = Client::open(&server.url())?;
        let disk = server.slow_disk(Duration::from_millis(1500))?;
        client.put("k", "v")?;
        drop(disk);
        let line = wait_line(&mut server, name, phrase)?;
        let wal_dir = line["wal_dir"].as_str().context("no directory")?;
        ensure!(wal_dir.starts_with(&*server.data_dir().to_string_lossy()), "{line}");
    }
    Ok(())
}
