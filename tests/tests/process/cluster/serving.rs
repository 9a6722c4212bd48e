//! Clusters of three processes: each member serves everything, and the cluster outlives any one of them.
//!
//! Eight clients write during each failure. They try the next member after an error that etcd's clients retry, and after a
//! second without a reply. An election can take any number of rounds, so only `compare` measures the pause of writes.

use std::fs::File;
use std::os::unix::fs::symlink;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use prost::Message as _;
use quorate_harness::load::{RetryingWriters, Session, connect};
use quorate_harness::process::Server;
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::disk::Disk;
use quorate_harness::wait::poll;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::lease_client::LeaseClient;
use quorate_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate_proto::etcdserverpb::request_op::Request as Op;
use quorate_proto::etcdserverpb::watch_client::WatchClient;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::mvccpb::KeyValue;
use quorate_proto::v3electionpb::election_client::ElectionClient;
use quorate_proto::v3electionpb::{CampaignRequest, LeaderRequest, ResignRequest};
use quorate_proto::v3lockpb::lock_client::LockClient;
use quorate_proto::v3lockpb::{LockRequest, UnlockRequest};
use tonic::metadata::MetadataValue;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};

use crate::data::full_disk::DISK_MIB;
use crate::{Outcome, etcd, quorate, runtime};

const MEMBERS: usize = 3;
const DEADLINE: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(10);
/// The puts that show that clients can write. Far fewer puts are in flight at a failure.
const PUTS: usize = 100;

fn cluster() -> anyhow::Result<Cluster> {
    Cluster::start(&quorate(), MEMBERS)
}

/// Starts a cluster in which a slow disk causes no election.
fn calm_cluster(election_timeout_ms: u32, flags: &[&str]) -> anyhow::Result<Cluster> {
    let timeout = format!("--election-timeout={election_timeout_ms}");
    Cluster::start(&quorate().with(&[&timeout]).with(flags), MEMBERS)
}

/// Runs `fail` while clients write. Then checks that writes went on, and that each member has all of them.
fn under_load(
    cluster: &mut Cluster,
    fail: impl FnOnce(&mut Cluster, &RetryingWriters) -> Outcome,
) -> Outcome {
    let writers = RetryingWriters::start(&cluster.urls())?;
    let outcome = writers
        .wait_for_puts(PUTS)
        .and_then(|()| fail(cluster, &writers))
        .and_then(|()| writers.wait_for_puts(PUTS));
    let logs = || (0..MEMBERS).map(|member| cluster[member].log()).collect::<String>();
    let written = outcome.and_then(|()| writers.stop()).with_context(logs)?;
    runtime()?.block_on(async {
        let (mut hashes, mut revision) = (Vec::new(), 0);
        for url in cluster.urls() {
            written.check(&url).await?;
            let mut member = MaintenanceClient::new(connect(&url).await?);
            let reply = member.hash_kv(pb::HashKvRequest { revision }).await?.into_inner();
            // A put that its client gave up may still change the newest revision.
            revision = reply.hash_revision;
            hashes.push(reply.hash);
        }
        ensure!(hashes.windows(2).all(|pair| pair[0] == pair[1]), "members differ: {hashes:?}");
        Ok(())
    })
}

/// A machine with too few CPUs runs its processes in turns. A member must not take the silence of a peer for its end, and
/// close each connection before the answer arrives.
#[test]
fn members_that_run_in_turns_form_cluster() -> Outcome {
    const TURN: Duration = Duration::from_millis(500);
    const LIMIT: Duration = Duration::from_secs(600);
    let cluster = Cluster::spawn(&quorate(), MEMBERS)?;
    let members = || (0..MEMBERS).map(|member| &cluster[member]);
    members().try_for_each(Server::pause)?;
    let deadline = Instant::now() + LIMIT;
    while !members().all(|member| member.log().contains("ready to serve client requests")) {
        let logs: Vec<_> = members().map(Server::log).collect();
        ensure!(Instant::now() < deadline, "the members form no cluster:\n{}", logs.join("\n"));
        for member in members() {
            member.resume()?;
            std::thread::sleep(TURN);
            member.pause()?;
        }
    }
    Ok(())
}

#[test]
fn killed_leader_is_replaced() -> Outcome {
    let mut cluster = cluster()?;
    under_load(&mut cluster, |cluster, writers| {
        let leader = cluster.leader()?;
        cluster.kill(leader)?;
        cluster.leader_among(&cluster.others(leader))?;
        writers.wait_for_puts(PUTS)?;
        cluster.restart(leader)
    })
}

#[test]
fn killed_follower_stops_no_writes() -> Outcome {
    let mut cluster = cluster()?;
    under_load(&mut cluster, |cluster, writers| {
        let follower = cluster.others(cluster.leader()?)[0];
        cluster.kill(follower)?;
        writers.wait_for_puts(PUTS)?;
        cluster.restart(follower)
    })
}

/// A leader hands over when its disk is nearly full. So the cluster goes on, and no write is refused.
#[cfg_attr(long, test)]
fn leader_with_full_disk_is_replaced() -> Outcome {
    /// Free space that the ballast leaves: the member need not end.
    const LEFT_BYTES: u64 = 64 << 20;
    let Some(disk) = Disk::mount(DISK_MIB)? else { return Ok(()) };
    let mut cluster = Cluster::start_prepared(&quorate(), MEMBERS, &|member, data_dir, _| {
        if member == 0 { Ok(symlink(&disk.root, data_dir)?) } else { Ok(()) }
    })?;
    cluster.move_leader(0)?;
    under_load(&mut cluster, |cluster, writers| {
        let ballast = disk.root.join("ballast");
        let free = rustix::fs::statvfs(&disk.root)?;
        let bytes = free.f_bavail * free.f_frsize - LEFT_BYTES;
        rustix::fs::fallocate(
            File::create(&ballast)?,
            rustix::fs::FallocateFlags::empty(),
            0,
            bytes,
        )?;
        let is_in_time = poll(DEADLINE, POLL, || Ok(cluster.leader()? != 0))?;
        ensure!(is_in_time, "the member still leads:\n{}", cluster[0].log());
        writers.wait_for_puts(PUTS)?;
        Ok(std::fs::remove_file(ballast)?)
    })
}

/// The network threads of a leader whose disk hangs go on, but must not keep its followers from an election.
#[test]
fn leader_with_hanging_disk_is_replaced() -> Outcome {
    let mut cluster = cluster()?;
    under_load(&mut cluster, |cluster, writers| {
        let leader = cluster.leader()?;
        let hanging = cluster[leader].hang_disk()?;
        cluster.leader_among(&cluster.others(leader))?;
        writers.wait_for_puts(PUTS)?;
        drop(hanging);
        cluster.wait_healthy(leader)
    })
}

/// The log in memory and the WAL have 64 MiB, and the member needs older entries.
#[cfg_attr(long, test)]
fn member_that_lags_far_gets_state_snapshot() -> Outcome {
    let mut cluster = calm_cluster(20_000, &["--max-wals=1"])?;
    under_load(&mut cluster, |cluster, _| {
        let leader = cluster.leader()?;
        let follower = cluster.others(leader)[0];
        cluster.kill(follower)?;
        put_more_than_log(&cluster[leader].url())?;
        cluster.wait_wal_released(follower)?;
        cluster.respawn(follower)?;
        cluster.wait_log(follower, "receiving a state snapshot")?;
        // The leader keeps what the follower needs after the snapshot.
        put_more_than_log(&cluster[leader].url())?;
        cluster.wait_healthy(follower)?;
        let snapshots = cluster[follower].log().matches("receiving a state snapshot").count();
        ensure!(snapshots == 1, "{snapshots} state snapshots:\n{}", cluster[follower].log());
        crate::backup::snapshots::ensure_start_read_no_rows(&cluster[follower])?;
        Ok(())
    })
}

/// Writes more than a leader usually keeps of its log.
pub(crate) fn put_more_than_log(url: &str) -> Outcome {
    let deadline = Instant::now() + DEADLINE;
    runtime()?.block_on(async {
        let mut kv = KvClient::new(connect(url).await?);
        for _ in 0..80 {
            let value = Bytes::from(vec![b'v'; 1 << 20]);
            let put = pb::PutRequest { key: "large".into(), value, ..Default::default() };
            // A busy machine can cause an election.
            while let Err(status) = kv.put(put.clone()).await {
                ensure!(
                    status.code() == Code::Unavailable && Instant::now() < deadline,
                    "{status}"
                );
            }
        }
        Ok(())
    })
}

/// A paused leader still believes that it leads when it continues.
#[test]
fn paused_leader_is_replaced() -> Outcome {
    let mut cluster = cluster()?;
    under_load(&mut cluster, |cluster, writers| {
        let leader = cluster.leader()?;
        cluster[leader].pause()?;
        let next = cluster.leader_among(&cluster.others(leader))?;
        writers.wait_for_puts(PUTS)?;
        let urls = [next, leader].map(|member| cluster[member].url());
        runtime()?.block_on(async {
            let mut kv = KvClient::new(connect(&urls[0]).await?);
            retry(async || kv.put(put("k", "new")).await).await?;
            cluster[leader].resume()?;
            let mut kv = KvClient::new(connect(&urls[1]).await?);
            let found = retry(async || kv.range(range("k")).await).await?;
            ensure!(found.kvs.len() == 1, "the former leader served an old state");
            Ok(())
        })?;
        cluster.wait_healthy(leader)
    })
}

#[test]
fn isolated_leader_is_replaced() -> Outcome {
    let mut cluster = cluster()?;
    under_load(&mut cluster, |cluster, writers| {
        let leader = cluster.leader()?;
        cluster.links().isolate(leader);
        cluster.leader_among(&cluster.others(leader))?;
        writers.wait_for_puts(PUTS)?;
        cluster.links().heal();
        cluster.wait_healthy(leader)
    })
}

/// Only for this answer, the Go client of etcd repeats a write at another member.
#[test]
fn restarted_member_without_leader_refuses_writes() -> Outcome {
    let mut cluster = cluster()?;
    let member = cluster.others(cluster.leader()?)[0];
    cluster.links().isolate(member);
    cluster.kill(member)?;
    cluster.respawn(member)?;
    let refused = runtime()?.block_on(async {
        let mut kv = KvClient::new(Endpoint::from_shared(cluster[member].url())?.connect_lazy());
        loop {
            let status = kv.put(put("k", "v")).await.expect_err("there is no leader");
            // The process does not listen yet.
            if std::error::Error::source(&status).is_none() {
                return anyhow::Ok(status);
            }
            tokio::time::sleep(POLL).await;
        }
    })?;
    ensure!(refused.message() == "there is no connection available", "{refused:?}");
    Ok(())
}

/// The follower can reach the third member, which still follows the leader.
#[test]
fn cut_link_deposes_no_leader() -> Outcome {
    let mut cluster = calm_cluster(5000, &[])?;
    under_load(&mut cluster, |cluster, writers| {
        let leader = cluster.leader()?;
        let [cut, connected] = cluster.others(leader)[..] else { unreachable!() };
        let term = cluster.status(leader)?.raft_term;
        cluster.links().cut_both(leader, cut);
        wait_for_loss(cluster, cut)?;
        writers.wait_for_puts(PUTS)?;
        cluster.links().heal();
        cluster.wait_healthy(cut)?;
        ensure!(cluster.leader()? == leader && cluster.status(connected)?.raft_term == term);
        Ok(())
    })
}

#[test]
fn link_cut_one_way_stops_no_writes() -> Outcome {
    let mut cluster = cluster()?;
    under_load(&mut cluster, |cluster, writers| {
        for to_leader in [true, false] {
            let leader = cluster.leader()?;
            let follower = cluster.others(leader)[0];
            let (sender, receiver) =
                if to_leader { (follower, leader) } else { (leader, follower) };
            cluster.links().cut(sender, receiver);
            wait_for_loss(cluster, follower)?;
            writers.wait_for_puts(PUTS)?;
            cluster.links().heal();
            cluster.wait_healthy(follower)?;
        }
        Ok(())
    })
}

/// Waits until a member has noticed that it has no connection to the leader.
fn wait_for_loss(cluster: &Cluster, member: usize) -> Outcome {
    let is_in_time =
        poll(DEADLINE, POLL, || Ok(cluster.status(member).is_ok_and(|status| status.leader == 0)))?;
    ensure!(is_in_time, "member {member} still follows its leader");
    Ok(())
}

#[test]
fn rolling_restart_stops_no_writes() -> Outcome {
    let mut cluster = cluster()?;
    under_load(&mut cluster, |cluster, writers| {
        for member in 0..MEMBERS {
            ensure!(cluster.terminate(member)? == Some(0), "{}", cluster[member].log());
            writers.wait_for_puts(PUTS)?;
            cluster.restart(member)?;
        }
        Ok(())
    })
}

/// Clients of a follower never repeat a call while the leader is killed. In etcd, puts then fail after 7 s.
#[test]
fn calls_in_flight_survive_election() -> Outcome {
    /// An election of several rounds can outlast the timeout of requests, and then shows nothing.
    const ELECTION_MAX: Duration = Duration::from_secs(5);
    let deadline = Instant::now() + 2 * DEADLINE;
    loop {
        let mut cluster = cluster()?;
        let leader = cluster.leader()?;
        let url = cluster[cluster.others(leader)[0]].url();
        let stop = Arc::new(AtomicBool::new(false));
        let (stopping, client_url) = (Arc::clone(&stop), url.clone());
        let clients = std::thread::spawn(move || {
            runtime()?.block_on(put_without_retry(&client_url, &stopping))
        });
        let mut session = Session::open(&url)?;
        while session.revision()? < PUTS as i64 && !clients.is_finished() {
            std::thread::sleep(POLL);
        }
        let killed = Instant::now();
        cluster.kill(leader)?;
        cluster.leader_among(&cluster.others(leader))?;
        let is_slow = killed.elapsed() > ELECTION_MAX;
        stop.store(true, Ordering::Relaxed);
        let puts = clients.join().expect("the clients do not panic");
        if puts.is_err() && is_slow && Instant::now() < deadline {
            continue;
        }
        let (key, range_end) = ("in-flight/".into(), "in-flight0".into());
        let (reply, _) =
            session.range(pb::RangeRequest { key, range_end, ..Default::default() })?;
        let (puts, mut applied) = (puts?, 0);
        for kv in reply.kvs {
            applied += KeyValue::decode(kv)?.version;
        }
        ensure!(applied == puts, "{puts} puts were acknowledged, but {applied} applied");
        return Ok(());
    }
}

/// Returns the number of puts.
async fn put_without_retry(url: &str, stop: &Arc<AtomicBool>) -> anyhow::Result<i64> {
    const CLIENTS: usize = 32;
    let kv = KvClient::new(connect(url).await?);
    let mut clients = tokio::task::JoinSet::new();
    for client in 0..CLIENTS {
        let (mut kv, stop) = (kv.clone(), Arc::clone(stop));
        clients.spawn(async move {
            let key: Bytes = format!("in-flight/{client}").into();
            let mut puts = 0;
            while !stop.load(Ordering::Relaxed) {
                kv.put(pb::PutRequest { key: key.clone(), ..Default::default() }).await?;
                kv.range(pb::RangeRequest { key: key.clone(), ..Default::default() }).await?;
                puts += 1;
            }
            Ok::<i64, Status>(puts)
        });
    }
    let mut puts = 0;
    while let Some(client) = clients.join_next().await {
        puts += client??;
    }
    Ok(puts)
}

fn put(key: &'static str, value: &'static str) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() }
}

fn range(key: &'static str) -> pb::RangeRequest {
    pb::RangeRequest { key: key.into(), ..Default::default() }
}

/// Repeats a call as clients do, until a member answers.
async fn retry<T>(
    mut call: impl AsyncFnMut() -> Result<tonic::Response<T>, Status>,
) -> anyhow::Result<T> {
    let deadline = Instant::now() + DEADLINE;
    loop {
        match call().await {
            Ok(reply) => return Ok(reply.into_inner()),
            Err(status) if status.code() == Code::Unavailable && Instant::now() < deadline => {}
            Err(status) => bail!("{status:?}"),
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Each step uses another member than the one before.
#[test]
fn every_member_serves_whole_api() -> Outcome {
    let cluster = calm_cluster(20_000, &[])?;
    runtime()?.block_on(async {
        let mut members = Vec::new();
        for url in cluster.urls() {
            members.push(connect(&url).await?);
        }
        for _ in 0..MEMBERS {
            let [one, two, three] = &members[..] else { unreachable!() };
            keys_are_shared(one, two, three).await.context("keys")?;
            leases_are_shared(one, two, three).await.context("leases")?;
            locks_are_shared(one, two).await.context("locks")?;
            elections_are_shared(one, two, three).await.context("elections")?;
            members.rotate_left(1);
        }
        Ok(())
    })
}

async fn keys_are_shared(one: &Channel, two: &Channel, three: &Channel) -> Outcome {
    let create = pb::WatchCreateRequest { key: "k".into(), prev_kv: true, ..Default::default() };
    let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = tokio_stream::once(create);
    let mut events = WatchClient::new(three.clone()).watch(requests).await?.into_inner();
    ensure!(events.message().await?.is_some_and(|reply| reply.created));
    KvClient::new(one.clone()).put(put("k", "1")).await?;
    let found = KvClient::new(two.clone()).range(range("k")).await?.into_inner();
    ensure!(found.count == 1, "a linearizable range misses the last put");
    let delete = pb::DeleteRangeRequest { key: "k".into(), ..Default::default() };
    let ops = [Op::RequestRange(range("k")), Op::RequestDeleteRange(delete)];
    let success = ops.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect();
    let txn = pb::TxnRequest { success, ..Default::default() };
    let reply = KvClient::new(three.clone()).txn(txn).await?.into_inner();
    ensure!(reply.succeeded && reply.responses.len() == 2, "{reply:?}");
    let found = KvClient::new(one.clone()).range(range("k")).await?.into_inner();
    ensure!(found.count == 0, "a linearizable range misses the last transaction");
    let mut seen = 0;
    while seen < 2 {
        let reply = tokio::time::timeout(DEADLINE, events.message()).await??;
        seen += reply.context("the watch has ended")?.events.len();
    }
    Ok(())
}

async fn leases_are_shared(one: &Channel, two: &Channel, three: &Channel) -> Outcome {
    const TTL: i64 = 60;
    let [mut one, mut two, mut three] = [one, two, three].map(|it| LeaseClient::new(it.clone()));
    let id = one.lease_grant(pb::LeaseGrantRequest { id: 0, ttl: TTL }).await?.into_inner().id;
    let renewals = tokio_stream::once(pb::LeaseKeepAliveRequest { id });
    let reply = two.lease_keep_alive(renewals).await?.into_inner().message().await?;
    ensure!(reply.as_ref().is_some_and(|reply| reply.ttl == TTL), "{reply:?}");
    let ask = pb::LeaseTimeToLiveRequest { id, keys: false };
    let left = three.lease_time_to_live(ask).await?.into_inner();
    ensure!(left.granted_ttl == TTL && left.ttl > TTL / 2, "{left:?}");
    two.lease_revoke(pb::LeaseRevokeRequest { id }).await?;
    ensure!(one.lease_time_to_live(ask).await?.into_inner().ttl == -1, "the lease still exists");
    Ok(())
}

async fn locks_are_shared(one: &Channel, two: &Channel) -> Outcome {
    let request = || LockRequest { name: "lock".into(), lease: 0 };
    let [mut one, mut two] = [one, two].map(|channel| LockClient::new(channel.clone()));
    let first = one.lock(request()).await?.into_inner().key;
    let mut other = two.clone();
    let waiting = tokio::spawn(async move { other.lock(request()).await });
    two.unlock(UnlockRequest { key: first }).await?;
    let second = tokio::time::timeout(DEADLINE, waiting).await???.into_inner().key;
    one.unlock(UnlockRequest { key: second }).await?;
    Ok(())
}

async fn elections_are_shared(one: &Channel, two: &Channel, three: &Channel) -> Outcome {
    let lease = pb::LeaseGrantRequest { id: 0, ttl: 60 };
    let lease = LeaseClient::new(one.clone()).lease_grant(lease).await?.into_inner().id;
    let [mut one, mut two, mut three] = [one, two, three].map(|it| ElectionClient::new(it.clone()));
    let (name, value) = (Bytes::from("election"), "me".into());
    let won =
        one.campaign(CampaignRequest { name: name.clone(), lease, value }).await?.into_inner();
    let leader = two.leader(LeaderRequest { name: name.clone() }).await?.into_inner();
    ensure!(leader.kv.is_some_and(|kv| kv.value == "me"), "another leader");
    three.resign(ResignRequest { leader: won.leader }).await?;
    ensure!(
        two.leader(LeaderRequest { name }).await.is_err(),
        "nobody leads after the resignation"
    );
    Ok(())
}

/// Reads the metrics that etcd's published alerts use, before and after the loss of a member.
#[test]
fn metrics_show_lost_member() -> Outcome {
    let mut cluster = calm_cluster(3000, &[])?;
    let leader = cluster.leader()?;
    let [lost, other] = cluster.others(leader)[..] else { unreachable!() };
    let lost_id = format!("{:x}", cluster.status(lost)?.header.context("a header")?.member_id);
    let labeled = |name: &str, label: &str| format!("{name}{{{label}=\"{lost_id}\"}}");
    let failures = labeled("etcd_network_peer_sent_failures_total", "To");
    let round_trips = labeled("etcd_network_peer_round_trip_time_seconds_count", "To");
    // Followers send each other messages only during elections.
    for name in [
        labeled("etcd_network_peer_sent_bytes_total", "To"),
        labeled("etcd_network_peer_received_bytes_total", "From"),
    ] {
        wait_for_metric(&cluster, leader, &name, |value| value > 0.0)?;
    }
    for member in [leader, other] {
        wait_for_metric(&cluster, member, &round_trips, |value| value > 0.0)?;
        wait_for_metric(&cluster, member, "etcd_server_has_leader", |value| value == 1.0)?;
        let is_leader = f64::from(u8::from(member == leader));
        wait_for_metric(&cluster, member, "etcd_server_is_leader", |value| value == is_leader)?;
    }
    cluster.kill(lost)?;
    for _ in 0..2 {
        let before = metric(&cluster, leader, &failures)?;
        wait_for_metric(&cluster, leader, &failures, |value| value > before)?;
    }
    cluster.kill(leader)?;
    wait_for_metric(&cluster, other, "etcd_server_has_leader", |value| value == 0.0)?;
    for (path, code, text) in [
        ("/health", 503, "RAFT NO LEADER"),
        ("/health?serializable=true", 200, "true"),
        ("/livez", 200, "ok"),
        ("/readyz?exclude=linearizable_read", 200, "ok"),
    ] {
        let (found, body) = cluster[other].get(path)?;
        ensure!((found, body.contains(text)) == (code, true), "{path}: {found} {body}");
    }
    let status = cluster.status(other)?;
    ensure!(status.leader == 0 && status.errors == ["etcdserver: no leader"], "{status:?}");
    Ok(())
}

/// Returns the value of a metric, or 0 if there is none with these labels.
fn metric(cluster: &Cluster, member: usize, name: &str) -> anyhow::Result<f64> {
    let (_, page) = cluster[member].get("/metrics")?;
    let found = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    Ok(found.map_or(Ok(0.0), str::parse)?)
}

fn wait_for_metric(
    cluster: &Cluster,
    member: usize,
    name: &str,
    is_expected: impl Fn(f64) -> bool,
) -> Outcome {
    let mut value = 0.0;
    let is_in_time = poll(DEADLINE, POLL, || {
        value = metric(cluster, member, name)?;
        Ok(is_expected(value))
    })?;
    ensure!(is_in_time, "{name} of member {member} stays {value}");
    Ok(())
}

/// Without a majority, requests and streams end with the errors of etcd, and no earlier.
#[test]
fn lost_majority_answers_as_etcd() -> Outcome {
    const EARLY_MAX: f64 = 1.5;
    for program in [Some(quorate()), etcd()].into_iter().flatten() {
        let mut cluster = Cluster::start(&program, MEMBERS)?;
        let survivor = cluster.others(cluster.leader()?)[0];
        let endings = runtime()?.block_on(without_majority(&mut cluster, survivor));
        let endings = endings.context(program.name())?;
        for ((name, status, took), expected) in endings.iter().zip(EXPECTED_ENDINGS) {
            let found = (*name, status.code(), status.message());
            ensure!(found == (expected.0, expected.1, expected.2), "{}: {found:?}", program.name());
            ensure!(
                took.as_secs_f64() > expected.3 - EARLY_MAX,
                "{}: {name} {took:?}",
                program.name()
            );
        }
        ensure!(endings.len() == EXPECTED_ENDINGS.len(), "{endings:?}");
    }
    Ok(())
}

type EndedCall = (&'static str, Status, Duration);

/// The request, its status, and the seconds until its end. Recorded with etcd 3.7.3.
const EXPECTED_ENDINGS: &[(&str, Code, &str, f64)] = &[
    ("watch", Code::Unavailable, "etcdserver: no leader", 4.0),
    ("put", Code::DeadlineExceeded, "context deadline exceeded", 7.0),
    ("range", Code::Unavailable, "etcdserver: request timed out", 7.0),
    ("keep-alive", Code::Unavailable, "etcdserver: no leader", 7.0),
    ("time-to-live", Code::Unavailable, "etcdserver: no leader", 7.0),
    ("range with hasleader", Code::Unavailable, "etcdserver: no leader", 0.0),
];

async fn without_majority(
    cluster: &mut Cluster,
    survivor: usize,
) -> anyhow::Result<Vec<EndedCall>> {
    let channel = connect(&cluster[survivor].url()).await?;
    let mut endings = Vec::new();
    let create = pb::WatchCreateRequest { key: "k".into(), ..Default::default() };
    let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let (requests, outgoing) = tokio::sync::mpsc::channel(1);
    requests.send(create).await?;
    let outgoing = tokio_stream::wrappers::ReceiverStream::new(outgoing);
    let mut watch = Request::new(outgoing);
    watch.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
    let mut events = WatchClient::new(channel.clone()).watch(watch).await?.into_inner();
    ensure!(events.message().await?.is_some_and(|reply| reply.created));
    let lease = pb::LeaseGrantRequest { id: 7, ttl: 600 };
    LeaseClient::new(channel.clone()).lease_grant(lease).await?;
    let began = Instant::now();
    for other in cluster.others(survivor) {
        cluster.kill(other)?;
    }
    let status = events.message().await.expect_err("the watch requires a leader");
    endings.push(("watch", status, began.elapsed()));
    let began = Instant::now();
    let (mut kv, mut lease) = (KvClient::new(channel.clone()), LeaseClient::new(channel.clone()));
    let (mut kv2, mut lease2) = (kv.clone(), lease.clone());
    let timed = async |name, ended: Option<Status>| {
        Ok::<EndedCall, anyhow::Error>((
            name,
            ended.context("the call succeeded")?,
            began.elapsed(),
        ))
    };
    let (put, range, renewal, ttl) = tokio::join!(
        async { timed("put", kv.put(put("k", "v")).await.err()).await },
        async { timed("range", kv2.range(range("k")).await.err()).await },
        async {
            let renewals = tokio_stream::once(pb::LeaseKeepAliveRequest { id: 7 });
            let ended = match lease.lease_keep_alive(renewals).await {
                Ok(replies) => replies.into_inner().message().await.err(),
                Err(status) => Some(status),
            };
            timed("keep-alive", ended).await
        },
        async {
            let ask = pb::LeaseTimeToLiveRequest { id: 7, keys: false };
            timed("time-to-live", lease2.lease_time_to_live(ask).await.err()).await
        },
    );
    endings.extend([put?, range?, renewal?, ttl?]);
    let mut request = Request::new(self::range("k"));
    request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
    let began = Instant::now();
    let status = KvClient::new(channel).range(request).await.expect_err("there is no leader");
    endings.push(("range with hasleader", status, began.elapsed()));
    Ok(endings)
}
