//! Quotas per prefix on real members: every way to write, reloads, permissions and restarts.

use std::io::{Read as _, Write as _};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use prost::Message as _;
use quorate_harness::login::{Login, verdict};
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::{Ports, Program, START_DEADLINE, Server};
use quorate_harness::tool::Tool;
use quorate_harness::wait::poll;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::request_op::Request as Op;
use quorate_proto::insightpb::QuotasResponse;
use quorate_proto::mvccpb::KeyValue;
use quorate_proto::v3electionpb::CampaignRequest;
use quorate_proto::v3lockpb::LockRequest;
use tempfile::NamedTempFile;
use tonic::{Code, Status};

use crate::cluster::serving::put_more_than_log;
use crate::{Outcome, quorate};

/// The bytes that a row counts beside its `KeyValue`.
const ROW_BYTES: usize = 33;

/// Returns a file with these quotas, and a program that reads it.
pub(crate) fn limited(quotas: &str) -> anyhow::Result<(NamedTempFile, Program)> {
    let file = NamedTempFile::new()?;
    rewrite(&file, quotas)?;
    let flag = format!("--quorate-quota-file={}", file.path().display());
    Ok((file, quorate().with(&[&flag, "--bcrypt-cost=4"])))
}

fn rewrite(file: &NamedTempFile, quotas: &str) -> Outcome {
    Ok(std::fs::write(file, format!("quotas:\n  {quotas}\n"))?)
}

fn quotas(client: &Login) -> anyhow::Result<QuotasResponse> {
    client.call("quorate.insight.v1.Insight/Quotas", ())
}

fn wait_for(client: &Login, is_done: impl Fn(&QuotasResponse) -> bool) -> Outcome {
    let mut reply = QuotasResponse::default();
    let is_in_time = poll(START_DEADLINE, Duration::from_millis(20), || {
        reply = quotas(client)?;
        Ok(is_done(&reply))
    })?;
    ensure!(is_in_time, "{reply:?}");
    Ok(())
}

#[track_caller]
fn assert_refused(result: Outcome) {
    let status: Status = result.expect_err("the prefix is full").downcast().expect("a status");
    assert_eq!(status.code(), Code::ResourceExhausted, "{status}");
    assert!(
        status.message().starts_with("prefix quota exceeded: prefix \"shop/\" has"),
        "{status}"
    );
}

fn put(key: &str) -> pb::PutRequest {
    pb::PutRequest { key: key.to_owned().into(), ..Default::default() }
}

/// Returns a transaction that takes `success` if `key` is missing.
fn if_missing(key: &'static str, success: Op, failure: Op) -> pb::TxnRequest {
    let compare = vec![pb::Compare { key: key.into(), ..Default::default() }];
    let [success, failure] = [success, failure].map(|op| vec![pb::RequestOp { request: Some(op) }]);
    pb::TxnRequest { compare, success, failure }
}

/// Compares the usage of the first quota with its keys.
fn check_usage(client: &Login) -> Outcome {
    let range =
        pb::RangeRequest { key: "shop/".into(), range_end: "shop0".into(), ..Default::default() };
    let rows = client.call::<pb::RangeResponse>("KV/Range", range)?.kvs;
    let bytes: usize = rows.iter().map(|row| row.len() + ROW_BYTES).sum();
    let quota = &quotas(client)?.quotas[0];
    assert_eq!((quota.keys, quota.live_bytes), (rows.len() as u64, bytes as u64));
    Ok(())
}

#[test]
fn every_way_to_write_is_limited() -> Outcome {
    let (_file, program) = limited("- {prefix: shop/, keys: 1}")?;
    let server = Server::start(&program)?;
    let client = Login::anonymous(&server.url())?;
    client.put("shop/a", "1")?;
    let index = server.metric("etcd_server_proposals_committed_total")?;
    let create = || Op::RequestPut(put("shop/b"));
    let get = Op::RequestRange(pb::RangeRequest { key: "shop/a".into(), ..Default::default() });
    assert_refused(client.put("shop/b", ""));
    assert_refused(client.send("KV/Txn", if_missing("shop/b", create(), get.clone())));
    let found: pb::TxnResponse = client.call("KV/Txn", if_missing("shop/a", create(), get))?;
    assert_eq!((found.succeeded, found.responses.len()), (false, 1));
    let mut gateway = std::net::TcpStream::connect(server.address())?;
    let body = r#"{"key":"c2hvcC9i"}"#;
    write!(gateway, "POST /v3/kv/put HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}", body.len())?;
    let mut response = String::new();
    gateway.read_to_string(&mut response)?;
    ensure!(response.contains(" 429 ") && response.contains("the limit is 1"), "{response}");
    assert_eq!(server.metric("etcd_server_proposals_committed_total")?, index);

    let lock = LockRequest { name: "shop/lock".into(), lease: 0 };
    assert_refused(client.send("v3lockpb.Lock/Lock", lock));
    let campaign = CampaignRequest { name: "shop/vote".into(), ..Default::default() };
    assert_refused(client.send("v3electionpb.Election/Campaign", campaign));
    let other = || Op::RequestPut(put("other"));
    let nested = Op::RequestTxn(if_missing("shop/a", other(), create()));
    assert_refused(client.send("KV/Txn", if_missing("shop/a", other(), nested)));
    let rows = client.call::<pb::RangeResponse>("KV/Range", put("other"))?.kvs;
    ensure!(rows.is_empty(), "{:?}", KeyValue::decode(rows[0].clone()));

    // The other prefixes, existing keys and deletes go on.
    client.put("other", "")?;
    client.send("KV/Put", pb::PutRequest { ignore_value: true, ..put("shop/a") })?;
    let delete = pb::DeleteRangeRequest { key: "shop/a".into(), ..Default::default() };
    client.send("KV/Txn", if_missing("shop/a", create(), Op::RequestDeleteRange(delete)))?;
    client.put("shop/b", "")?;
    ensure!(client.call::<pb::AlarmResponse>("Maintenance/Alarm", ())?.alarms.is_empty());
    assert_eq!(quotas(&client)?.quotas[0].refused_writes, 6);
    check_usage(&client)
}

#[test]
fn bad_file_leaves_last_good_quotas() -> Outcome {
    let (file, program) = limited("- {prefix: shop/, keys: 1}")?;
    let mut server = Server::start(&program)?;
    let client = Login::anonymous(&server.url())?;
    client.put("shop/a", "")?;
    client.put("blog/a", "")?;
    std::fs::write(&file, "")?;
    server.wait_log("the file is empty", START_DEADLINE)?;
    rewrite(&file, "- {prefix: shop/, keys: many}")?;
    server.wait_log("line 2 has", START_DEADLINE)?;
    assert_refused(client.put("shop/b", ""));
    assert_eq!(server.metric("quorate_prefix_quota_file_invalid")?, 1.0);
    assert_eq!(server.metric("quorate_prefix_quota_keys_limit{prefix=\"shop/\"}")?, 1.0);
    let ctl = Tool { path: quorate().path, endpoints: server.url() };
    let listed = ctl.run(&["ctl", "quotas"], "")?;
    ensure!(listed.out.contains("1 of 1 (100%)") && listed.out.contains("line 2"), "{listed:?}");
    assert_eq!(listed.code, Some(1));
    let mut second = Server::spawn(&program, Ports::free()?)?;
    ensure!(second.wait_ended(START_DEADLINE)? != Some(0) && second.log().contains("line 2 has"));

    rewrite(&file, "- {prefix: blog/, keys: 1, warnOnly: true}")?;
    server.wait_log("\"prefix\":\"blog/\"", START_DEADLINE)?;
    client.put("shop/b", "")?;
    client.put("blog/b", "")?;
    let reply = quotas(&client)?;
    let quota = &reply.quotas[0];
    assert_eq!((reply.file_error.as_str(), quota.keys, quota.refused_writes), ("", 2, 1));
    Ok(())
}

#[cfg_attr(long, test)]
fn bad_file_survives_restart_after_state_snapshot() -> Outcome {
    let (file, program) = limited("- {prefix: shop/, keys: 1}")?;
    let mut cluster = Cluster::start(&program.patient().with(&["--max-wals=1"]), 3)?;
    let leader = cluster.leader()?;
    let follower = cluster.others(leader)[0];
    cluster.links().isolate(follower);
    rewrite(&file, "- {prefix: shop/, keys: many}")?;
    put_more_than_log(&cluster[leader].url())?;
    cluster.wait_wal_released(follower)?;
    cluster.links().heal();
    cluster.wait_log(follower, "receiving a state snapshot")?;
    cluster.wait_healthy(follower)?;
    assert_eq!(cluster[follower].metric("quorate_prefix_quota_file_invalid")?, 1.0);
    Ok(())
}

#[test]
fn denied_caller_learns_and_spends_nothing() -> Outcome {
    let (_file, program) = limited(
        "- {prefix: root/, keys: 1, writtenBytesPerSecond: 1k}\n  - {prefix: shop/, keys: 0}",
    )?;
    let server = Server::start(&program)?;
    let root = Login::secure(&server.url())?;
    let shop = Login::of("shop", &server.url())?;
    assert_eq!(verdict(shop.put("root/a", &"v".repeat(1 << 20))), "permission denied");
    root.send("Lease/LeaseGrant", pb::LeaseGrantRequest { id: 1, ttl: 600 })?;
    root.send("KV/Put", pb::PutRequest { lease: 1, ..put("root/a") })?;
    assert_eq!(quotas(&root)?.quotas[0].delayed_writes, 0);
    let create = || Op::RequestPut(put("shop/a"));
    for denied in [
        shop.put("root/b", ""),
        shop.send("KV/Put", pb::PutRequest { lease: 1, ..put("shop/a") }),
        shop.send("KV/Txn", if_missing("root/a", create(), create())),
    ] {
        assert_eq!(verdict(denied), "permission denied");
    }
    assert_refused(shop.put("shop/a", ""));
    let listed = Vec::from_iter(quotas(&shop)?.quotas.into_iter().map(|quota| quota.prefix));
    assert_eq!(listed, ["shop/"]);
    assert_eq!(verdict(quotas(&Login::anonymous(&server.url())?)), "user name is empty");
    Ok(())
}

#[test]
fn rate_delays_only_puts_of_its_prefix() -> Outcome {
    let (file, program) = limited("- {prefix: shop/, writtenBytesPerSecond: 1}")?;
    let server = Server::start(&program)?;
    let url = server.url();
    let client = Login::anonymous(&url)?;
    client.put("shop/a", &"v".repeat(100_000))?;
    std::thread::scope(|scope| {
        let delayed = scope.spawn(|| Login::anonymous(&url)?.put("shop/b", ""));
        wait_for(&client, |reply| reply.quotas[0].delayed_writes == 1)?;
        client.put("other", "")?;
        client.send("KV/DeleteRange", put("shop/a"))?;
        ensure!(!delayed.is_finished());
        rewrite(&file, "- {prefix: shop/, writtenBytesPerSecond: 1Mi}")?;
        delayed.join().ok().context("the put panicked")?
    })
}

#[test]
fn members_share_limit_through_restart_and_revocation() -> Outcome {
    let (_file, program) = limited("- {prefix: shop/, keys: 100}")?;
    let mut cluster = Cluster::start(&program.patient(), 3)?;
    let urls = cluster.urls();
    let client = Login::anonymous(&urls[0])?;
    client.send("Lease/LeaseGrant", pb::LeaseGrantRequest { id: 1, ttl: 600 })?;
    let flood = |writer: usize| -> Outcome {
        let client = Login::anonymous(&urls[writer % 3])?;
        (0..200).try_for_each(|key| {
            client
                .send("KV/Put", pb::PutRequest { lease: 1, ..put(&format!("shop/{writer}/{key}")) })
        })
    };
    std::thread::scope(|scope| {
        for writer in 0..12 {
            scope.spawn(move || assert_refused(flood(writer)));
        }
    });
    check_usage(&client)?;
    let keys = quotas(&client)?.quotas[0].keys;
    ensure!((100..=103).contains(&keys), "{keys} keys");

    let follower = cluster.others(cluster.leader()?)[0];
    cluster.kill(follower)?;
    cluster.restart(follower)?;
    cluster.wait_healthy(follower)?;
    let restarted = Login::anonymous(&urls[follower])?;
    check_usage(&restarted)?;
    assert_refused(restarted.put("shop/a", ""));
    let client = Login::anonymous(&urls[cluster.leader()?])?;
    client.send("Lease/LeaseRevoke", pb::LeaseRevokeRequest { id: 1 })?;
    restarted.put("shop/a", "")?;
    check_usage(&restarted)
}
