//! `quorate ctl top` on real members: every path counts, and missing members are named.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use anyhow::{Context as _, ensure};
use quorate_harness::login::{Login, password};
use quorate_harness::process::Server;
use quorate_harness::process::cluster::Cluster;
use quorate_harness::tool::{Ended, Tool};
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::request_op::Request as Op;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::v3lockpb::LockRequest;
use serde_json::Value;

use crate::{Outcome, etcd, quorate};

fn ctl(url: &str) -> Tool {
    Tool { path: quorate().path, endpoints: url.into() }
}

/// `top` dials each member only once, so a busy machine needs long timeouts.
fn top(url: &str, flags: &[&str]) -> anyhow::Result<Ended> {
    ctl(url)
        .run(&[&["ctl", "top", "--dial-timeout=60s", "--command-timeout=60s"], flags].concat(), "")
}

/// Returns the report of a window that is longer than any test.
fn report(url: &str, flags: &[&str]) -> anyhow::Result<Value> {
    let ended = top(url, &[&["-w=json", "--window=5m", "--limit=100"], flags].concat())?;
    ensure!(ended.code == Some(0), "{ended:?}");
    Ok(serde_json::from_str(&ended.out)?)
}

/// Returns the first row of a table whose `field` has this value.
fn row(report: &Value, table: &str, field: &str, value: &str) -> anyhow::Result<Value> {
    let mut rows = report["windows"][0][table].as_array().into_iter().flatten();
    rows.find(|row| row[field] == value).cloned().with_context(|| format!("no {value} in {report}"))
}

fn numbers<const N: usize>(row: &Value, names: [&str; N]) -> [u64; N] {
    names.map(|name| row[name].as_u64().unwrap_or(u64::MAX))
}

fn put(key: &'static str) -> pb::RequestOp {
    let put = pb::PutRequest { key: key.into(), value: "12345".into(), ..Default::default() };
    pb::RequestOp { request: Some(Op::RequestPut(put)) }
}

fn get(key: &'static str) -> pb::RangeRequest {
    pb::RangeRequest { key: key.into(), ..Default::default() }
}

/// Opens a watcher of the prefix `w/`, from its first revision if `reads_history`.
fn watch(
    client: &Login,
    reads_history: bool,
) -> anyhow::Result<tonic::Streaming<pb::WatchResponse>> {
    let create = pb::WatchCreateRequest {
        key: "w/".into(),
        range_end: "w0".into(),
        start_revision: reads_history.into(),
        ..Default::default()
    };
    let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let mut events = client.open::<pb::WatchResponse>("Watch/Watch", request)?;
    ensure!(client.next(&mut events)?.created);
    Ok(events)
}

#[test]
fn every_path_counts_for_its_prefix() -> Outcome {
    // Each request is slow.
    let server = Server::start(&quorate().with(&["--warning-unary-request-duration=1ns"]))?;
    let client = Login::anonymous(&server.url())?;

    // Only the branch that runs counts, at any depth.
    let absent = pb::Compare { key: "unused".into(), result: 1, ..Default::default() };
    let nested = pb::TxnRequest {
        compare: vec![absent],
        success: vec![put("unused")],
        failure: vec![put("nested")],
    };
    let nested = pb::RequestOp { request: Some(Op::RequestTxn(nested)) };
    let success = vec![put("txn"), nested, put("streamed")];
    client.send("KV/Txn", pb::TxnRequest { success, ..Default::default() })?;
    let read: pb::RangeResponse = client.call("KV/Range", get("txn"))?;
    let mut stream = client.open::<pb::RangeStreamResponse>("KV/RangeStream", get("streamed"))?;
    while client.next(&mut stream).is_ok() {}
    client.send(
        "KV/DeleteRange",
        pb::DeleteRangeRequest { key: "del".into(), ..Default::default() },
    )?;
    let refused = pb::PutRequest { key: "refused".into(), lease: 9, ..Default::default() };
    ensure!(client.send("KV/Put", refused).is_err());
    client.send("v3lockpb.Lock/Lock", LockRequest { name: "lock".into(), lease: 0 })?;

    // The gateway puts `json` = `v`.
    let body = r#"{"key":"anNvbg==","value":"dg=="}"#;
    let mut http = TcpStream::connect(server.address())?;
    write!(http, "POST /v3/kv/put HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}", body.len())?;
    http.read_to_end(&mut Vec::new())?;

    // One watcher gets a new event, and another gets the same event from history.
    let mut synced = watch(&client, false)?;
    client.put("w/a", "v")?;
    let mut lagging = watch(&client, true)?;
    for events in [&mut synced, &mut lagging] {
        ensure!(client.next(events)?.events.len() == 1);
    }

    let report = report(&server.url(), &[])?;
    let of = |prefix| row(&report, "prefixes", "prefix", prefix);
    let writes = ["requests", "written_bytes", "errors", "slow_requests"];
    assert_eq!(numbers(&of("txn")?, writes), [2, 8, 0, 2]);
    assert_eq!(numbers(&of("txn")?, ["read_bytes"]), [read.kvs[0].len() as u64]);
    assert_eq!(numbers(&of("nested")?, writes), [1, 11, 0, 1]);
    assert_eq!(numbers(&of("streamed")?, writes), [2, 13, 0, 1]);
    ensure!(numbers(&of("streamed")?, ["read_bytes"]) > [13]);
    assert_eq!(numbers(&of("del")?, writes), [1, 0, 0, 1]);
    assert_eq!(numbers(&of("refused")?, writes), [1, 0, 1, 1]);
    assert_eq!(numbers(&of("json")?, writes), [1, 5, 0, 1]);
    assert_eq!(numbers(&of("lock/")?, ["requests"]), [2]);
    assert_eq!(numbers(&of("w/")?, ["requests", "watchers", "events"]), [3, 2, 2]);
    ensure!(of("unused").is_err());
    assert_eq!(numbers(&report["windows"][0]["clients_total"], ["watchers", "events"]), [2, 2]);
    Ok(())
}

#[test]
fn top_needs_root_and_names_users() -> Outcome {
    let server = Server::start(&quorate().with(&["--bcrypt-cost=4"]))?;
    Login::secure(&server.url())?;
    let shop = Login::of("shop", &server.url())?;
    // The client reconnects for each request.
    for _ in 0..30 {
        shop.at(&server.url())?.put("shop/a", "1")?;
    }
    ensure!(shop.put("other", "1").is_err());
    shop.send("Lease/LeaseKeepAlive", pb::LeaseKeepAliveRequest { id: 1 })?;
    let user = |name| format!("--user={name}:{}", password(name));

    let report = report(&server.url(), &[&user("root")])?;
    let client = row(&report, "clients", "user", "shop")?;
    assert_eq!(numbers(&client, ["requests", "written_bytes", "errors"]), [32, 210, 1]);
    ensure!(client["address"] == "127.0.0.1" && client["port"].is_null(), "{client}");

    let denied = top(&server.url(), &[&user("shop")])?;
    ensure!(denied.code == Some(1) && denied.errors.contains("the role root"), "{denied:?}");
    let anonymous = top(&server.url(), &[])?;
    ensure!(anonymous.code == Some(1) && anonymous.out.is_empty(), "{anonymous:?}");
    ensure!(!server.get("/metrics")?.1.contains("shop"), "a client has chosen a label");
    Ok(())
}

#[test]
fn top_adds_members_and_names_missing_ones() -> Outcome {
    let mut cluster = Cluster::start(&quorate().patient(), 3)?;
    cluster.leader()?;
    for url in cluster.urls() {
        Login::anonymous(&url)?.put("key", "v")?;
    }
    // This endpoint differs from the listed URL, so its member answers twice.
    let endpoint = cluster[0].address().to_string();
    let all = report(&endpoint, &[])?;
    assert_eq!(numbers(&row(&all, "prefixes", "prefix", "key")?, ["requests"]), [3]);

    // The last member has no quorum.
    cluster.kill(1)?;
    cluster.kill(2)?;
    let Ended { code, out, errors } = top(&endpoint, &[])?;
    ensure!(code == Some(0), "{errors}");
    ensure!(out.starts_with("Load of 1 of 3 members\n") && !out.contains('\x1b'), "{out}");
    ensure!(out.matches("did not answer").count() == 2 && out.contains("  key\n"), "{out}");
    Ok(())
}

#[test]
fn abbreviation_of_txn_still_works() -> Outcome {
    let ended = ctl("127.0.0.1:1").run(&["ctl", "t", "--help"], "")?;
    ensure!(ended.code == Some(0) && ended.out.contains("one transaction"), "{ended:?}");
    Ok(())
}

#[test]
fn top_explains_bad_flags_and_etcd() -> Outcome {
    for flag in ["--window=6m", "--window=0s", "--sort=size", "--limit=-1", "--interval=1ms"] {
        let ended = top("127.0.0.1:1", &[flag])?;
        let name = flag.split('=').next().unwrap_or_default();
        ensure!(ended.code == Some(4) && ended.errors.contains(name), "{ended:?}");
    }
    let Some(etcd) = etcd() else { return Ok(()) };
    let server = Server::start(&etcd)?;
    let ended = top(&server.url(), &[])?;
    ensure!(ended.code == Some(1) && ended.errors.contains("runs etcd"), "{ended:?}");
    Ok(())
}
