//! No event in the life of a member leads to a false difference.

use std::time::Duration;

use anyhow::ensure;
use quorate_harness::blocking::Client;
use quorate_harness::diff::exchange::{Peer, Reply};
use quorate_harness::diff::generate::Generator;
use quorate_harness::diff::operation::Operation;
use quorate_harness::diff::users::{self, Caller};
use quorate_harness::login::Login;
use quorate_harness::process::Server;
use quorate_harness::process::cluster::Cluster;
use quorate_harness::wait::eventually;
use quorate_proto::etcdserverpb as pb;
use rustix::process::Signal;
use serde_json::json;

use super::{OFTEN, Outcome, Rehearsal, etcd, position, put, segments, single, wal_head};
use crate::runtime;

/// Only etcd 3.5 accepts such a transaction, and may crash.
fn has_unknown_sort(txn: &pb::TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match &op.request {
        Some(pb::request_op::Request::RequestRange(range)) => {
            pb::range_request::SortTarget::try_from(range.sort_target).is_err()
                || pb::range_request::SortOrder::try_from(range.sort_order).is_err()
        }
        Some(pb::request_op::Request::RequestTxn(nested)) => has_unknown_sort(nested),
        _ => false,
    })
}

/// Sends random requests that may reach the WAL.
async fn send_random(peer: &mut Peer, generator: &mut Generator, count: usize) {
    for _ in 0..count {
        let operation = generator.draw_with_users();
        let is_write = matches!(
            operation.request(),
            Operation::Put(_)
                | Operation::Delete(_)
                | Operation::Txn(_)
                | Operation::Compact(_)
                | Operation::Lease(_)
                | Operation::Auth(_)
        );
        if !is_write || matches!(operation.request(), Operation::Txn(txn) if has_unknown_sort(txn))
        {
            continue;
        }
        let mut reply = peer.ask(&operation).await;
        generator.saw_revision(reply.revision());
        if let (Operation::Compact(request), Reply::Compact(_)) = (&operation, reply) {
            generator.saw_compaction(request.revision, request.physical);
        }
    }
}

fn root(server: &Server) -> anyhow::Result<Login> {
    let mut client = Login::anonymous(&server.url())?;
    let request = pb::AuthenticateRequest { name: "root".into(), password: "pw".into() };
    client.token = client.call::<pb::AuthenticateResponse>("Auth/Authenticate", request)?.token;
    Ok(client)
}

#[test]
fn random_requests_and_restarts_end_equal() -> Outcome {
    let mut server = single(users::FLAGS)?;
    let mut rehearsal = Rehearsal::start(&server, &[OFTEN, "--user=root:pw"])?;
    let runtime = runtime()?;
    let caller = Caller::root();
    let mut generator = Generator::new(quorate_seeds::seed(1));
    let mut commands = &users::ENABLE[..];
    let mut second = None;
    for round in 0..4 {
        let mut peer = runtime.block_on(Peer::connect(&server.url(), &caller))?;
        for command in std::mem::replace(&mut commands, &users::ENABLE[3..]) {
            let reply = runtime.block_on(peer.ask(&Operation::Auth((*command).to_owned())));
            ensure!(matches!(reply, Reply::Auth(_)), "{command}: {reply:?}");
        }
        runtime.block_on(send_random(&mut peer, &mut generator, 1000));
        let root = root(&server)?;
        rehearsal.wait_equal(&root)?;
        match round {
            0 => root.send("Maintenance/Defragment", ())?,
            // This snapshot has users, leases and a compaction.
            1 => second = Some(Rehearsal::start(&server, &[OFTEN, "--user=root:pw"])?),
            2 => server.kill().and_then(|()| server.restart())?,
            _ => second.iter_mut().try_for_each(|second| second.wait_equal(&root))?,
        }
    }
    second.iter_mut().try_for_each(|second| second.stop("equal").map(drop))?;
    let report = rehearsal.stop("equal")?;
    assert_eq!(report["start_overs"], json!([]));
    assert!(report["revisions"]["replayed"].as_u64() > Some(200), "{report:#}");
    for kind in [
        "put",
        "delete",
        "transaction",
        "compaction",
        "lease grant",
        "lease revoke",
        "user or role change",
        "without effect",
    ] {
        assert!(report["commands"][kind].as_u64() > Some(0), "{kind}: {report:#}");
    }
    Ok(())
}

#[test]
fn expired_lease_and_alarm_end_equal() -> Outcome {
    let server = single(&[])?;
    let client = Login::anonymous(&server.url())?;
    put(&client, "kept", "")?;
    let mut rehearsal = Rehearsal::start(&server, &[OFTEN])?;
    client.send("Lease/LeaseGrant", pb::LeaseGrantRequest { id: 7, ttl: 2 })?;
    client
        .send("KV/Put", pb::PutRequest { key: "leased".into(), lease: 7, ..Default::default() })?;
    let alarm = |action: pb::alarm_request::AlarmAction| {
        let request = pb::AlarmRequest {
            action: action.into(),
            member_id: 1,
            alarm: pb::AlarmType::Nospace.into(),
        };
        client.send("Maintenance/Alarm", request)
    };
    alarm(pb::alarm_request::AlarmAction::Activate)?;
    ensure!(put(&client, "refused", "").is_err());
    alarm(pb::alarm_request::AlarmAction::Deactivate)?;
    let reader = Client::open(&server.url())?;
    rehearsal.until(|_| Ok(reader.all(0)?.len() == 1))?;
    rehearsal.wait_equal(&client)?;
    let commands = &rehearsal.stop("equal")?["commands"];
    assert_eq!((&commands["alarm"], &commands["lease revoke"]), (&json!(2), &json!(1)));
    Ok(())
}

/// Fills the WAL, but not the database, until the segment with this sequence number begins.
fn fill_wal(server: &Server, sequence: u64) -> Outcome {
    let client = Login::anonymous(&server.url())?;
    let large = pb::PutRequest {
        key: "large".into(),
        value: vec![1; 1 << 20].into(),
        ..Default::default()
    };
    let unused = pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(large)) };
    while !segments(server)?.iter().any(|name| name.starts_with(&format!("{sequence:016x}"))) {
        client.send(
            "KV/Txn",
            pb::TxnRequest { failure: vec![unused.clone()], ..Default::default() },
        )?;
    }
    // etcd releases the earlier segments at its next snapshot.
    (0..20).try_for_each(|_| put(&client, "small", "").map(drop))
}

/// etcd purges its WAL at a start, and then only every 30 s.
fn purge_wal(server: &mut Server) -> anyhow::Result<Login> {
    server.terminate()?;
    server.restart()?;
    eventually(|| {
        ensure!(segments(server)?.len() == 1, "etcd keeps old segments");
        Login::anonymous(&server.url())
    })
}

#[test]
fn only_unread_purged_segments_are_a_gap() -> Outcome {
    let mut server = single(&["--max-wals=1", "--snapshot-count=5"])?;
    let mut rehearsal = Rehearsal::start(&server, &[OFTEN])?;
    fill_wal(&server, 1)?;
    rehearsal.wait_equal(&Login::anonymous(&server.url())?)?;
    rehearsal.wait_equal(&purge_wal(&mut server)?)?;
    assert!(!rehearsal.log().contains("Starting over"), "{}", rehearsal.log());

    rehearsal.signal(Signal::STOP)?;
    fill_wal(&server, 3)?;
    let client = purge_wal(&mut server)?;
    rehearsal.signal(Signal::CONT)?;
    rehearsal.wait_for("Starting over", 1)?;
    rehearsal.wait_equal(&client)?;
    assert_eq!(rehearsal.stop("equal")?["start_overs"].as_array().map(Vec::len), Some(1));
    Ok(())
}

#[test]
fn new_history_with_equal_ids_starts_over() -> Outcome {
    let mut server = single(&[])?;
    let mut rehearsal = Rehearsal::start(&server, &[OFTEN])?;
    rehearsal.wait_equal(&Login::anonymous(&server.url())?)?;
    server.kill()?;
    rehearsal.wait_for("Waiting for etcd", 1)?;
    std::fs::remove_dir_all(server.data_dir())?;
    server.restart()?;
    rehearsal.wait_for("Following the WAL", 2)?;
    let report = rehearsal.stop("equal")?;
    assert!(report["start_overs"][0].to_string().contains("removed or replaced"), "{report:#}");
    Ok(())
}

#[test]
fn deposed_leader_and_received_snapshot_end_equal() -> Outcome {
    let mut cluster = Cluster::start(&etcd()?.with(&["--snapshot-count=10"]), 3)?;
    let member = cluster.leader()?;
    let others = cluster.others(member);
    // The rehearsal finds its member among the endpoints.
    let endpoints = format!("--endpoints={},{}", cluster[others[0]].url(), cluster[member].url());
    let mut rehearsal = Rehearsal::start(&cluster[member], &[OFTEN, &endpoints])?;
    let majority = Login::anonymous(&cluster[others[0]].url())?;

    // The isolated leader appends a put, which the next leader overwrites.
    let deposed = Client::open(&cluster[member].url())?;
    eventually(|| {
        cluster.links().heal();
        cluster.move_leader(member)?;
        cluster.links().isolate(member);
        let lost = pb::PutRequest { key: "never committed".into(), ..Default::default() };
        let putting = async {
            tokio::time::timeout(Duration::from_millis(300), deposed.kv().put(lost)).await
        };
        ensure!(!matches!(deposed.runtime.block_on(putting), Ok(Ok(_))));
        ensure!(position(&wal_head(&cluster[member])?, "never committed").is_some());
        Ok(())
    })?;
    cluster.leader_among(&others)?;
    eventually(|| put(&majority, "committed", ""))?;
    cluster.links().heal();
    rehearsal.wait_equal(&majority)?;
    assert!(!rehearsal.log().contains("Starting over"), "{}", rehearsal.log());

    // After a restart, the others have no entry before their last snapshot.
    cluster.kill(member)?;
    (0..30).try_for_each(|_| eventually(|| put(&majority, "missed", "")).map(drop))?;
    others
        .iter()
        .try_for_each(|other| cluster.kill(*other).and_then(|()| cluster.respawn(*other)))?;
    cluster.restart(member)?;
    rehearsal.wait_for("Starting over: the member has received a snapshot", 1)?;
    rehearsal.wait_equal(&majority)?;
    rehearsal.stop("equal").map(drop)
}
