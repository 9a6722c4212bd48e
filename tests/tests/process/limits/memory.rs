//! Clients that read their responses, on a member with little memory.

use std::process::Command;
use std::time::Instant;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use quorate_harness::load::{Keys, Plan, Session, WatchStream, Work, connect, run};
use quorate_harness::process::usage::peak_resident_bytes;
use quorate_harness::process::{Program, START_DEADLINE, Server, locate};
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::lease_client::LeaseClient;
use quorate_proto::etcdserverpb::request_op::Request as Op;
use quorate_proto::etcdserverpb::response_op::Response as OpResponse;
use quorate_proto::etcdserverpb::{self as pb, range_request};
use tonic::Code;
use tonic::transport::Channel;

use crate::{Outcome, quorate, runtime};

const KEYS: u64 = 600;
const VALUE_BYTES: usize = 40_000;

/// Starts a member whose keys below `a` take three times its budget.
fn filled() -> anyhow::Result<(Server, Keys)> {
    filled_by(&quorate().patient().with(&["--quorate-client-bytes=8000000"]))
}

fn filled_by(program: &Program) -> anyhow::Result<(Server, Keys)> {
    let server = Server::start(program)?;
    let keys = Keys::below("a", KEYS, 32);
    let work = Work::Load { keys: keys.clone(), value: vec![b'v'; VALUE_BYTES].into() };
    run(&Plan { urls: &[server.url()], clients: 8, connections: 1, operations: KEYS, work })?;
    Ok((server, keys))
}

async fn kv_client(server: &Server) -> anyhow::Result<KvClient<Channel>> {
    Ok(KvClient::new(connect(&server.url()).await?).max_decoding_message_size(usize::MAX))
}

fn all_of_a() -> pb::RangeRequest {
    pb::RangeRequest { key: "a".into(), range_end: "b".into(), ..Default::default() }
}

fn deletion_of_a(prev_kv: bool) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key: "a".into(), range_end: "b".into(), prev_kv }
}

fn txn_of(ops: impl IntoIterator<Item = Op>) -> pb::TxnRequest {
    let success = ops.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect();
    pb::TxnRequest { success, ..Default::default() }
}

/// Returns the rows of each operation, at every depth.
fn rows_of(reply: pb::TxnResponse) -> Vec<Vec<Bytes>> {
    let responses = reply.responses.into_iter().filter_map(|op| op.response);
    let rows = |response| match response {
        OpResponse::ResponseRange(range) => vec![range.kvs],
        OpResponse::ResponsePut(put) => vec![vec![put.prev_kv]],
        OpResponse::ResponseDeleteRange(delete) => vec![delete.prev_kvs],
        OpResponse::ResponseTxn(nested) => rows_of(nested),
    };
    responses.flat_map(rows).collect()
}

fn has_closed_nothing(server: &Server) -> Outcome {
    ensure!(!server.log().contains("closed a connection"), "{}", server.log());
    Ok(())
}

#[test]
fn responses_beyond_the_budget_are_sent() -> Outcome {
    let (server, keys) = filled()?;
    let work = Work::Get { keys: keys.clone(), count: 50, token: None };
    run(&Plan { urls: &[server.url()], clients: 24, connections: 6, operations: 24, work })?;
    ensure!(Session::open(&server.url())?.range_stream(all_of_a())? == KEYS as usize);

    runtime()?.block_on(async {
        let mut kv = kv_client(&server).await?;
        let all = kv.range(all_of_a()).await?.into_inner().kvs;
        ensure!(all.len() == KEYS as usize && all.iter().all(|row| row.len() > VALUE_BYTES));

        let first = pb::RangeRequest { limit: 1, ..all_of_a() };
        let put = pb::PutRequest { key: keys.at(1), prev_kv: true, ..Default::default() };
        let delete = pb::DeleteRangeRequest { key: keys.at(2), ..deletion_of_a(true) };
        let nested = txn_of([Op::RequestPut(put), Op::RequestDeleteRange(delete)]);
        let ops = [
            Op::RequestRange(first.clone()),
            Op::RequestRange(all_of_a()),
            Op::RequestTxn(nested),
            Op::RequestRange(first),
        ];
        let rows = rows_of(kv.txn(txn_of(ops)).await?.into_inner());
        ensure!(rows == [&all[..1], &all, &all[1..2], &all[2..], &all[..1]]);
        anyhow::Ok(())
    })?;
    has_closed_nothing(&server)
}

#[test]
fn sort_beyond_the_budget_gets_a_status() -> Outcome {
    let (server, _) = filled()?;
    runtime()?.block_on(async {
        let mut kv = kv_client(&server).await?;
        let sorted_by = |target: range_request::SortTarget| pb::RangeRequest {
            sort_order: range_request::SortOrder::Descend.into(),
            sort_target: target.into(),
            ..all_of_a()
        };
        let refusal = kv.range(sorted_by(range_request::SortTarget::Value)).await.err();
        let refusal = refusal.context("the values do not fit")?;
        ensure!(refusal.code() == Code::ResourceExhausted, "{refusal}");
        ensure!(refusal.message().contains("--quorate-client-bytes"), "{refusal}");
        let by_revision = kv.range(sorted_by(range_request::SortTarget::Mod)).await?;
        ensure!(by_revision.get_ref().kvs.len() == KEYS as usize);
        anyhow::Ok(())
    })?;
    has_closed_nothing(&server)
}

#[test]
fn deletion_beyond_the_budget_reaches_watchers() -> Outcome {
    let (server, _) = filled()?;
    runtime()?.block_on(async {
        let mut reading = tokio::task::JoinSet::new();
        for fragment in [false, true] {
            let pb::RangeRequest { key, range_end, .. } = all_of_a();
            let create = pb::WatchCreateRequest {
                key,
                range_end,
                prev_kv: true,
                fragment,
                ..Default::default()
            };
            let mut stream =
                WatchStream::open_with(connect(&server.url()).await?, &create, 1).await?;
            reading.spawn(async move {
                let first = stream.next().await?;
                ensure!((first < KEYS) == fragment, "{first} events in the first response");
                stream.take(KEYS - first).await
            });
        }
        let deleted = kv_client(&server).await?.delete_range(deletion_of_a(true)).await?;
        ensure!(deleted.get_ref().prev_kvs.len() == KEYS as usize);
        reading.join_all().await.into_iter().collect::<Outcome>()
    })?;
    has_closed_nothing(&server)
}

/// As single rows, each tombstone would take over 500 bytes.
#[cfg_attr(long, test)]
fn large_deletion_takes_little_memory() -> Outcome {
    const MANY: u64 = 64_000;
    const BYTES_PER_KEY_MAX: u64 = 200;
    for by_lease in [false, true] {
        let mut server = Server::start(&quorate().patient().with(&["--max-txn-ops=1000"]))?;
        let keys = Keys::below("a", MANY, 60);
        runtime()?.block_on(async {
            let mut leases = LeaseClient::new(connect(&server.url()).await?);
            leases.lease_grant(pb::LeaseGrantRequest { ttl: 9000, id: 7 }).await?;
            let mut kv = kv_client(&server).await?;
            for first in (0..MANY).step_by(1000) {
                let put = |at| pb::PutRequest { key: keys.at(at), lease: 7, ..Default::default() };
                kv.txn(txn_of((first..first + 1000).map(put).map(Op::RequestPut))).await?;
            }
            anyhow::Ok(())
        })?;
        server.terminate()?;
        server.restart()?;
        let before = peak_resident_bytes(server.pid())?;
        runtime()?.block_on(async {
            let mut leases = LeaseClient::new(connect(&server.url()).await?);
            match by_lease {
                true => drop(leases.lease_revoke(pb::LeaseRevokeRequest { id: 7 }).await?),
                false => drop(kv_client(&server).await?.delete_range(deletion_of_a(false)).await?),
            }
            anyhow::Ok(())
        })?;
        let revision = Session::open(&server.url())?.revision()?;
        let growth = peak_resident_bytes(server.pid())? - before;
        ensure!(growth < MANY * BYTES_PER_KEY_MAX, "{} bytes for each key", growth / MANY);

        // The next start replays the deletion, or finds it in the state store.
        server.kill()?;
        server.restart()?;
        let mut session = Session::open(&server.url())?;
        let count_at = |revision| pb::RangeRequest { revision, count_only: true, ..all_of_a() };
        ensure!(session.range(count_at(revision))?.0.count == 0);
        ensure!(session.range(count_at(revision - 1))?.0.count == MANY as i64);
    }
    Ok(())
}

/// A directory takes the place of the cgroups, so that the kernel enforces no limit.
#[test]
fn budget_follows_a_limit_changed_in_place() -> Outcome {
    let cgroups = tempfile::tempdir()?;
    let set_limit = |mib: u64| {
        std::fs::write(cgroups.path().join("next"), (mib << 20).to_string())?;
        std::fs::rename(cgroups.path().join("next"), cgroups.path().join("memory.max"))
    };
    let script = r#"mount --bind "$0" /sys/fs/cgroup && exec "$@""#;
    let directory = cgroups.path().display().to_string();
    let wrapper = ["unshare", "--map-root-user", "--mount", "sh", "-c", script, &directory];
    if !Command::new(wrapper[0]).args(&wrapper[1..]).arg("true").status()?.success() {
        locate::say("skipped: memory limit: this user may not mount a file system");
        return Ok(());
    }
    set_limit(24)?;
    let (mut server, _) = filled_by(&quorate().patient().wrapped(wrapper.map(Into::into).into()))?;
    let sorted = pb::RangeRequest {
        sort_order: range_request::SortOrder::Descend.into(),
        sort_target: range_request::SortTarget::Value.into(),
        ..all_of_a()
    };
    // An elastic budget may shrink during the sort, and then closes the connection instead of sending a status.
    let is_listed = |server: &Server| {
        let listed = async { anyhow::Ok(kv_client(server).await?.range(sorted.clone()).await) };
        anyhow::Ok(runtime()?.block_on(listed)?.is_ok())
    };
    ensure!(!is_listed(&server)?, "the list fits the low limit");
    set_limit(2048)?;
    ensure!(is_listed(&server)?, "{}", server.log());
    server.wait_log("the memory limit has changed", START_DEADLINE)?;
    set_limit(24)?;
    let deadline = Instant::now() + START_DEADLINE;
    while is_listed(&server)? {
        ensure!(Instant::now() < deadline, "{}", server.log());
    }
    Ok(())
}
