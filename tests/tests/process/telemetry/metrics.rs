//! The counters of `/metrics` count what etcd counts.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use quorate_harness::load::{Session, connect};
use quorate_harness::login::Login;
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::{Kind, Ports, Server};
use quorate_harness::wait::until;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::lease_client::LeaseClient;
use quorate_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate_proto::etcdserverpb::request_op::Request as Op;
use quorate_proto::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest,
    PutRequest, RangeRequest, RequestOp, SnapshotRequest, TxnRequest,
};
use tonic::Status;
use tonic::transport::Channel;

use crate::{Outcome, on_both, quorate, runtime};

const LEASE: i64 = 77;
const DEADLINE: Duration = Duration::from_secs(30);

enum Ask {
    Range(RangeRequest),
    Put(PutRequest),
    Delete(DeleteRangeRequest),
    Txn(TxnRequest),
    Compact(i64),
    Grant,
    Revoke,
}

/// A request, and what it adds to the metrics.
struct Case {
    ask: Ask,
    is_ok: bool,
    /// Ranges, puts, deletions and transactions.
    adds: [u64; 4],
    /// The histograms of durations that observe the request, with their labels.
    timed: &'static [&'static str],
}

fn case(ask: Ask, is_ok: bool, adds: [u64; 4], timed: &'static [&'static str]) -> Case {
    Case { ask, is_ok, adds, timed }
}

fn range(key: &'static str, revision: i64) -> RangeRequest {
    RangeRequest { key: key.into(), revision, ..RangeRequest::default() }
}

fn put(key: &'static str) -> PutRequest {
    PutRequest { key: key.into(), value: "1".into(), ..PutRequest::default() }
}

fn delete(key: &'static str, prev_kv: bool) -> DeleteRangeRequest {
    DeleteRangeRequest { key: key.into(), prev_kv, ..DeleteRangeRequest::default() }
}

/// A transaction with this many compares, which all succeed, and `ops`.
fn txn<const N: usize>(compares: usize, ops: [Op; N]) -> Ask {
    let compare = Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Value.into(),
        key: "a".into(),
        target_union: Some(TargetUnion::Value("1".into())),
        ..Compare::default()
    };
    Ask::Txn(TxnRequest {
        compare: vec![compare; compares],
        success: ops.into_iter().map(|op| RequestOp { request: Some(op) }).collect(),
        failure: Vec::new(),
    })
}

/// The expected values are those of etcd 3.7.3.
fn cases() -> Vec<Case> {
    const RANGE_OK: &[&str] =
        &["range{success=\"true\"}", "request{success=\"true\",type=\"Range\"}"];
    const RANGE_FAILED: &[&str] =
        &["range{success=\"false\"}", "request{success=\"false\",type=\"Range\"}"];
    const PUT: &[&str] = &["request{success=\"true\",type=\"Put\"}"];
    const DELETE: &[&str] = &["request{success=\"true\",type=\"DeleteRange\"}"];
    const TXN: &[&str] = &["request{success=\"true\",type=\"Txn\"}"];
    const READ_TXN: &[&str] = &["request{success=\"true\",type=\"ReadonlyTxn\"}"];
    const COMPACTION: &[&str] = &["request{success=\"true\",type=\"Compaction\"}"];
    let put_with = |prev_kv, ignore_value, lease| {
        let value = if ignore_value { "".into() } else { "1".into() };
        Ask::Put(PutRequest { prev_kv, ignore_value, lease, value, ..put("a") })
    };
    vec![
        case(Ask::Put(put("a")), true, [0, 1, 0, 0], PUT),
        case(put_with(true, false, 0), true, [1, 1, 0, 1], PUT),
        case(put_with(false, true, 0), true, [1, 1, 0, 1], PUT),
        case(put_with(false, false, 5), false, [0, 0, 0, 0], PUT),
        case(Ask::Put(put("")), false, [0, 0, 0, 0], &[]),
        case(Ask::Range(range("a", 0)), true, [1, 0, 0, 0], RANGE_OK),
        case(Ask::Range(range("none", 0)), true, [1, 0, 0, 0], RANGE_OK),
        case(Ask::Range(range("a", 900)), false, [1, 0, 0, 0], RANGE_FAILED),
        case(txn(1, [Op::RequestPut(put("b"))]), true, [1, 1, 0, 0], TXN),
        case(txn(2, [Op::RequestPut(put("b"))]), true, [2, 1, 0, 1], TXN),
        case(txn(0, [Op::RequestPut(put("b")), Op::RequestPut(put("c"))]), true, [0, 2, 0, 1], TXN),
        case(
            txn(2, [Op::RequestPut(put("b")), Op::RequestRange(range("c", 0))]),
            true,
            [3, 1, 0, 2],
            TXN,
        ),
        case(txn(1, [Op::RequestRange(range("c", 0))]), true, [2, 0, 0, 1], READ_TXN),
        case(txn(1, []), true, [1, 0, 0, 0], READ_TXN),
        case(
            txn(0, [Op::RequestDeleteRange(delete("c", true)), Op::RequestPut(put("d"))]),
            true,
            [1, 1, 1, 1],
            TXN,
        ),
        case(Ask::Delete(delete("none", false)), true, [0, 0, 1, 0], DELETE),
        case(Ask::Delete(delete("b", true)), true, [1, 0, 1, 1], DELETE),
        case(Ask::Grant, true, [0; 4], &["request{success=\"true\",type=\"LeaseGrant\"}"]),
        case(put_with(false, false, LEASE), true, [0, 1, 0, 0], PUT),
        case(Ask::Revoke, true, [0, 0, 1, 0], &["request{success=\"true\",type=\"LeaseRevoke\"}"]),
        case(Ask::Revoke, false, [0; 4], &["request{success=\"true\",type=\"LeaseRevoke\"}"]),
        case(Ask::Compact(2), true, [0; 4], COMPACTION),
        case(Ask::Compact(2), false, [0; 4], COMPACTION),
    ]
}

#[test]
fn requests_are_counted_as_by_etcd() -> Outcome {
    on_both(&[], |server| {
        let runtime = runtime()?;
        let channel = runtime.block_on(connect(&server.url()))?;
        let mut before = counts(server)?;
        for (at, Case { ask, is_ok, adds, timed }) in cases().into_iter().enumerate() {
            // etcd counts the range by which it learns its compact revision. Quorate needs none.
            let is_extra = server.kind() == Kind::Etcd && is_ok && matches!(ask, Ask::Compact(_));
            let answer = runtime.block_on(send(&channel, ask));
            assert_eq!(answer.is_ok(), is_ok, "case {at}: {answer:?}");
            let after = counts(server)?;
            let added = |name: &str| {
                after.get(name).copied().unwrap_or(0) - before.get(name).copied().unwrap_or(0)
            };
            let [ranges, puts, deletions, txns] = adds;
            let names = ["range_total", "put_total", "delete_total", "txn_total"];
            let expected = [ranges + u64::from(is_extra), puts, deletions, txns];
            assert_eq!(names.map(added), expected, "case {at}");
            let timers: Vec<&str> = (after.keys().map(String::as_str))
                .filter(|name| name.starts_with("range{") || name.starts_with("request{"))
                .filter(|name| added(name) > 0)
                .collect();
            assert_eq!(timers, timed, "case {at}");
            before = after;
        }
        Ok(())
    })
}

#[test]
fn sent_snapshot_is_timed_once() -> Outcome {
    const COUNT: &str = "etcd_disk_backend_snapshot_duration_seconds_count";
    on_both(&[], |server| {
        let count_is = |count: u64| -> anyhow::Result<bool> {
            let (_, page) = server.get("/metrics")?;
            Ok(page.lines().any(|line| line == format!("{COUNT} {count}")))
        };
        anyhow::ensure!(count_is(0)?, "{COUNT} is not 0 at the start");
        runtime()?.block_on(async {
            let mut client = MaintenanceClient::new(connect(&server.url()).await?);
            let mut chunks = client.snapshot(SnapshotRequest {}).await?.into_inner();
            while chunks.message().await?.is_some() {}
            anyhow::Ok(())
        })?;
        // The client has the last chunk before the server ends the call.
        let deadline = Instant::now() + DEADLINE;
        while !count_is(1)? {
            anyhow::ensure!(Instant::now() < deadline, "{COUNT} does not become 1");
        }
        Ok(())
    })
}

async fn send(channel: &Channel, ask: Ask) -> Result<(), Status> {
    let mut kv = KvClient::new(channel.clone());
    let mut lease = LeaseClient::new(channel.clone());
    match ask {
        Ask::Range(request) => kv.range(request).await.map(drop),
        Ask::Put(request) => kv.put(request).await.map(drop),
        Ask::Delete(request) => kv.delete_range(request).await.map(drop),
        Ask::Txn(request) => kv.txn(request).await.map(drop),
        Ask::Compact(revision) => {
            kv.compact(CompactionRequest { revision, physical: false }).await.map(drop)
        }
        Ask::Grant => lease.lease_grant(LeaseGrantRequest { ttl: 60, id: LEASE }).await.map(drop),
        Ask::Revoke => lease.lease_revoke(LeaseRevokeRequest { id: LEASE }).await.map(drop),
    }
}

/// Returns the counters of operations by name, and the number of observed durations by `range{labels}` and
/// `request{labels}`.
fn counts(server: &Server) -> anyhow::Result<BTreeMap<String, u64>> {
    let (_, page) = server.get("/metrics")?;
    let mut counts = BTreeMap::new();
    for line in page.lines() {
        let Some((name, value)) = line.rsplit_once(' ') else { continue };
        let operation = name.strip_prefix("etcd_mvcc_").map(str::to_owned);
        let duration = name.strip_prefix("etcd_server_").and_then(|name| {
            let (kind, labels) = name.split_once("_duration_seconds_count")?;
            matches!(kind, "range" | "request").then(|| format!("{kind}{labels}"))
        });
        if let Some(name) = operation.or(duration)
            && let Ok(value) = value.parse::<f64>()
        {
            counts.insert(name, value as u64);
        }
    }
    Ok(counts)
}

#[test]
fn traffic_memory_limit_and_lock_are_measured() -> Outcome {
    const VALUE_BYTES: usize = 1 << 20;
    const LIMIT_BYTES: u64 = 1 << 40;
    let wrapper = vec!["prlimit".to_owned(), format!("--as={LIMIT_BYTES}")];
    let server = Server::start(&quorate().wrapped(wrapper))?;
    let read = |name: &str| -> f64 {
        let page = server.get("/metrics").unwrap().1;
        page.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).expect(name)
    };
    let traffic = ["process_network_receive_bytes_total", "process_network_transmit_bytes_total"];
    let before = traffic.map(read);
    Session::open(&server.url())?.put("k".into(), vec![b'v'; VALUE_BYTES].into())?;
    for (name, before) in traffic.into_iter().zip(before) {
        assert!(read(name) >= before + VALUE_BYTES as f64, "{name}");
    }
    assert_eq!(read("process_virtual_memory_max_bytes"), LIMIT_BYTES as f64);
    assert!(read("quorate_index_lock_hold_seconds_max") > 0.0);
    Ok(())
}

#[test]
fn promotions_of_learners_are_counted() -> Outcome {
    const SUCCESSES: &str = "etcd_server_learner_promote_successes";
    // The name, label and value of etcd.
    const NOT_IN_SYNC: &str = "etcd_server_learner_promote_failures{Reason=\"etcdserver: can only promote a learner member \
        which is in sync with leader\"}";
    let mut cluster = Cluster::start_direct(&quorate(), 1)?;
    let client = Login::anonymous(&cluster[0].url())?;
    let ports = Ports::free()?;
    let learner = pb::MemberAddRequest { peer_ur_ls: vec![ports.peer_url()], is_learner: true };
    let added: pb::MemberAddResponse = client.call("Cluster/MemberAdd", learner)?;
    let request = pb::MemberPromoteRequest { id: added.member.expect("the new member").id };
    let promote = || client.call::<pb::MemberPromoteResponse>("Cluster/MemberPromote", request);

    assert!(promote().is_err(), "the learner has not started");
    assert_eq!([cluster[0].metric(SUCCESSES)?, cluster[0].metric(NOT_IN_SYNC)?], [0.0, 1.0]);
    cluster.join(&quorate(), ports)?;
    until("the learner is promoted", || promote().map(|_| true))?;
    assert_eq!(cluster[0].metric(SUCCESSES)?, 1.0);
    Ok(())
}
