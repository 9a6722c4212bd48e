//! Keys that fill the key index long before they fill the quota.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures_util::future::try_join_all;
use quorate_harness::blocking::Client;
use quorate_harness::load::connect;
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::limits::MemoryLimit;
use quorate_harness::process::{Program, Server};
use quorate_proto::etcdserverpb::lease_client::LeaseClient;
use quorate_proto::etcdserverpb::request_op::Request;
use quorate_proto::etcdserverpb::{
    DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest, RequestOp,
    TxnRequest,
};
use tonic::{Code, Status};

const LIMIT_BYTES: u64 = 64 << 20;
const PUTS_PER_TXN: u64 = 128;
const WRITERS: u64 = 8;
const DEADLINE: Duration = Duration::from_secs(180);
const TOO_MANY: &str = "etcdserver: too many requests";
const COMPACTS: &str = "--quorate-compact-when-full";

/// The keys of a flood.
#[derive(Clone, Copy)]
struct Flood {
    key_bytes: usize,
    /// The flood begins again with its first key after so many.
    keys: u64,
    lease: i64,
}

impl Flood {
    fn of_new_keys(key_bytes: usize) -> Self {
        Self { key_bytes, keys: u64::MAX, lease: 0 }
    }

    /// Scattered keys are the worst case: they leave the leaves half full, and their tombstones share no prefix.
    fn key(self, number: u64) -> Bytes {
        let scattered = (number % self.keys).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mut key = [&b"k"[..], &scattered.to_be_bytes()].concat();
        key.resize(self.key_bytes, b'.');
        key.into()
    }

    fn txn(self, first: u64) -> TxnRequest {
        let put =
            |number| PutRequest { key: self.key(number), lease: self.lease, ..Default::default() };
        let puts = (first..first + PUTS_PER_TXN).map(|number| Request::RequestPut(put(number)));
        let success = puts.map(|put| RequestOp { request: Some(put) }).collect();
        TxnRequest { success, ..Default::default() }
    }

    /// Sends one transaction. Like a real client, it repeats a write that has lost its room to others for too long.
    async fn send(self, client: &Client, first: u64) -> Result<(), Status> {
        let deadline = Instant::now() + DEADLINE;
        loop {
            match client.kv().txn(self.txn(first)).await {
                // The member has held the write back before this response, so the client needs no pause of its own.
                Err(status) if status.message() == TOO_MANY && Instant::now() < deadline => {}
                result => return result.map(drop),
            }
        }
    }

    /// Sends `puts`, and ends at the first error.
    fn run(self, client: &Client, puts: u64) -> Result<(), Status> {
        let write = async |writer| {
            for number in (writer..puts / PUTS_PER_TXN).step_by(WRITERS as usize) {
                self.send(client, number * PUTS_PER_TXN).await?;
            }
            Ok(())
        };
        client.runtime.block_on(try_join_all((0..WRITERS).map(write))).map(drop)
    }

    /// Sends more puts than the memory could hold, and returns the text of the refusal.
    fn run_until_refused(self, client: &Client) -> Result<String> {
        let status = self.run(client, LIMIT_BYTES / 40).err().context("no write was refused")?;
        ensure!(status.code() == Code::ResourceExhausted, "{status:?}");
        Ok(status.message().to_owned())
    }
}

fn program(limit: &MemoryLimit, flags: &[&str]) -> Program {
    let binary = env!("CARGO_BIN_EXE_tested-quorate").into();
    Program::quorate(binary).with(flags).patient().wrapped(limit.wrapper())
}

fn count(client: &Client, revision: i64) -> Result<i64> {
    let (key, range_end) = ("k".into(), "l".into());
    let range = RangeRequest { key, range_end, revision, count_only: true, ..Default::default() };
    Ok(client.runtime.block_on(client.kv().range(range))?.into_inner().count)
}

/// Deletes the keys of all floods, and returns the revision of the deletion.
fn delete_all(client: &Client) -> Result<i64> {
    let all = DeleteRangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
    let reply = client.runtime.block_on(client.kv().delete_range(all))?.into_inner();
    Ok(reply.header.context("a header")?.revision)
}

fn crash_and_restart(server: &mut Server) -> Result<Client> {
    server.check_running()?;
    server.kill()?;
    server.respawn()?;
    server.wait_healthy(DEADLINE)?;
    Client::open(&server.url())
}

#[test]
fn small_keys_are_refused_and_leave_room_for_a_restart_and_their_deletion() -> Result<()> {
    let limit = MemoryLimit::new(LIMIT_BYTES)?;
    let mut server = Server::start(&program(&limit, &[COMPACTS]))?;
    let client = Client::open(&server.url())?;
    client.put("old", "1")?;
    let refusal = Flood::of_new_keys(16).run_until_refused(&client)?;
    ensure!(refusal.starts_with("not enough memory for new keys"), "{refusal}");
    ensure!(server.metric("quorate_index_memory_refused_writes_total")? >= 1.0);
    server.wait_log("the key index is near the memory limit", DEADLINE)?;
    client.put("old", "2")?;

    let client = crash_and_restart(&mut server)?;
    // The manual promises nine tenths of 32 MiB, at 120 bytes for such a key.
    let keys = count(&client, 0)?;
    ensure!((245_000..252_000).contains(&keys), "{keys} keys");
    Flood::of_new_keys(14).run_until_refused(&client)?;

    let before_deletion = delete_all(&client)? - 1;
    ensure!(count(&client, before_deletion)? >= keys, "the deletion alone compacts nothing");
    Flood::of_new_keys(15).run(&client, 200_000)?;
    server.wait_log("the key index has enough memory again", DEADLINE)?;
    ensure!(count(&crash_and_restart(&mut server)?, 0)? > 199_000);
    Ok(())
}

#[test]
fn full_index_survives_the_end_of_the_lease_of_all_its_keys() -> Result<()> {
    let limit = MemoryLimit::new(LIMIT_BYTES)?;
    let mut server = Server::start(&program(&limit, &[COMPACTS]))?;
    let client = Client::open(&server.url())?;
    let mut leases = LeaseClient::new(client.runtime.block_on(connect(&server.url()))?);
    client.runtime.block_on(leases.lease_grant(LeaseGrantRequest { ttl: 3600, id: 7 }))?;
    Flood { lease: 7, ..Flood::of_new_keys(200) }.run_until_refused(&client)?;

    // The leader ends an expired lease in the same way.
    client.runtime.block_on(leases.lease_revoke(LeaseRevokeRequest { id: 7 }))?;
    assert_eq!(count(&client, 0)?, 0);
    Flood::of_new_keys(201).run(&client, 50_000)?;
    server.check_running()
}

#[test]
fn history_fills_the_index_only_if_it_may_not_be_compacted() -> Result<()> {
    let limit = MemoryLimit::new(LIMIT_BYTES)?;
    let mut server = Server::start(&program(&limit, &[]))?;
    let client = Client::open(&server.url())?;
    // Long keys take most of the index, so that few updates fill the rest.
    let flood = Flood { keys: 100 * PUTS_PER_TXN, ..Flood::of_new_keys(1000) };
    flood.run(&client, flood.keys)?;
    assert_eq!(server.metric("quorate_index_memory_refused_writes_total")?, 0.0);
    let refusal = flood.run_until_refused(&client)?;
    ensure!(refusal.starts_with("not enough memory for updates"), "{refusal}");
    assert_eq!(count(&client, 2)?, PUTS_PER_TXN.cast_signed(), "all history is still there");

    // A client's compaction ends the refusal, and shows that history may go.
    let revision = server.metric("etcd_debugging_mvcc_current_revision")? as i64;
    client.compact(revision, false)?;
    flood.run(&client, 8 * flood.keys)?;
    ensure!(server.metric("quorate_early_compactions_total")? >= 1.0);
    server.check_running()
}

#[test]
fn member_starts_above_its_capacity_and_is_emptied_by_hand() -> Result<()> {
    let limit = MemoryLimit::new(LIMIT_BYTES)?;
    let mut server = Server::start(&program(&limit, &["--quorate-compact-when-full=false"]))?;
    let flood = Flood::of_new_keys(1000);
    flood.run_until_refused(&Client::open(&server.url())?)?;

    // A cache that could take all memory halves the capacity.
    server.terminate()?;
    server.respawn_with(&["--quorate-window-bytes=1000000000"])?;
    server.wait_healthy(DEADLINE)?;
    let client = Client::open(&server.url())?;
    ensure!(client.put("new", "1").is_err());
    flood.run(&client, PUTS_PER_TXN)?;

    // These are the steps of the manual.
    client.compact(delete_all(&client)?, true)?;
    client.compact(client.put("new", "1")?, true)?;
    flood.run(&client, 40 * PUTS_PER_TXN)?;
    server.check_running()
}

#[test]
fn only_a_majority_with_a_small_limit_costs_history() -> Result<()> {
    let limit = MemoryLimit::new(192 << 20)?;
    let mut cluster = Cluster::start_direct(&program(&limit, &[COMPACTS]), 3)?;
    let leader = cluster.leader()?;
    let [large, second] = cluster.others(leader)[..] else { panic!("three members") };
    let client = Client::open(&cluster[large].url())?;
    // These keys need 41 MiB, and a limit of 80 MiB allows 40 MiB.
    let keys = 160 * PUTS_PER_TXN;
    Flood::of_new_keys(1000).run(&client, keys)?;
    let before_deletion = delete_all(&client)? - 1;

    limit.change(cluster[leader].pid(), 80 << 20)?;
    cluster.wait_log(leader, "the memory limit has changed")?;
    let refusal = Client::open(&cluster[leader].url())?.put("a", "1").unwrap_err().to_string();
    ensure!(refusal.contains("the memory limit of this member"), "{refusal}");
    client.put("a", "1")?;
    assert_eq!(count(&client, before_deletion)?, keys.cast_signed());

    // Without a compaction, these writes through the large member would kill both others.
    limit.change(cluster[second].pid(), 80 << 20)?;
    cluster.wait_log(second, "the memory limit has changed")?;
    let refusal = Flood::of_new_keys(999).run_until_refused(&client)?;
    ensure!(refusal.contains("the memory limit of other members"), "{refusal}");
    ensure!(count(&client, 0)? > 15_000, "the old history has made room");
    cluster.check_running()
}
