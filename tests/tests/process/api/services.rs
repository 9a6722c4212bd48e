//! Leases, locks, elections and members: the cases that transcripts in `tests/data/conformance` cannot show.
//!
//! These cases depend on time, on a client that goes away, or on a feature that Quorate does not have yet.

use std::fmt::Debug;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use quorate_harness::load::connect;
use quorate_harness::process::Server;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::cluster_client::ClusterClient;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::lease_client::LeaseClient;
use quorate_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate_proto::v3electionpb::LeaderRequest;
use quorate_proto::v3electionpb::election_client::ElectionClient;
use quorate_proto::v3lockpb::LockRequest;
use quorate_proto::v3lockpb::lock_client::LockClient;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use crate::{Outcome, on_both, quorate, runtime};

const DEADLINE: Duration = Duration::from_secs(60);

async fn put(channel: &Channel, key: &'static str, value: &'static str, lease: i64) -> Outcome {
    let (key, value) = (key.into(), value.into());
    let put = pb::PutRequest { key, value, lease, ..Default::default() };
    KvClient::new(channel.clone()).put(put).await?;
    Ok(())
}

/// Waits until a key exists, or does not exist.
async fn wait_for(channel: &Channel, key: &'static str, exists: bool) -> Outcome {
    let deadline = Instant::now() + DEADLINE;
    loop {
        let range = pb::RangeRequest { key: key.into(), ..Default::default() };
        let reply = KvClient::new(channel.clone()).range(range).await?.into_inner();
        if (reply.count > 0) == exists {
            return Ok(());
        }
        ensure!(Instant::now() < deadline, "{key} exists: {}", !exists);
        tokio::task::yield_now().await;
    }
}

async fn grant(channel: &Channel, id: i64, ttl: i64) -> Outcome {
    LeaseClient::new(channel.clone()).lease_grant(pb::LeaseGrantRequest { id, ttl }).await?;
    Ok(())
}

/// Renews a lease for longer than its TTL, and then waits for its end.
#[test]
fn lease_lives_its_ttl_after_last_renewal() -> Outcome {
    const TTL_S: i64 = 6;
    const LATE_MAX: Duration = Duration::from_secs(20);
    let ttl = Duration::from_secs(TTL_S.unsigned_abs());
    on_both(&[], |server| {
        runtime()?.block_on(async {
            let channel = connect(&server.url()).await?;
            grant(&channel, 1, TTL_S).await?;
            put(&channel, "k", "", 1).await?;
            let (requests, outgoing) = tokio::sync::mpsc::channel(1);
            // etcd answers the call only after the first renewal.
            requests.send(pb::LeaseKeepAliveRequest { id: 1 }).await?;
            let outgoing = ReceiverStream::new(outgoing);
            let mut lease = LeaseClient::new(channel.clone());
            let mut replies = lease.lease_keep_alive(outgoing).await?.into_inner();
            let started = Instant::now();
            let mut renewals = tokio::time::interval(Duration::from_millis(100));
            let mut renewed = started;
            while started.elapsed() < ttl + Duration::from_secs(1) {
                let reply = replies.message().await?.context("the stream has ended")?;
                ensure!(reply.ttl == TTL_S, "{reply:?}");
                renewals.tick().await;
                renewed = Instant::now();
                requests.send(pb::LeaseKeepAliveRequest { id: 1 }).await?;
            }
            wait_for(&channel, "k", false).await?;
            let lived = renewed.elapsed();
            ensure!(lived > ttl && lived < ttl + LATE_MAX, "{lived:?}");
            Ok(())
        })
    })
}

fn lock(lease: i64) -> LockRequest {
    LockRequest { name: "l".into(), lease }
}

#[test]
fn cancelled_lock_call_leaves_no_key() -> Outcome {
    on_both(&[], |server| {
        runtime()?.block_on(async {
            let channel = connect(&server.url()).await?;
            grant(&channel, 0x11, 600).await?;
            grant(&channel, 0x12, 600).await?;
            let mut client = LockClient::new(channel.clone());
            client.lock(lock(0x11)).await?;
            let waiting = tokio::spawn(async move { client.lock(lock(0x12)).await });
            wait_for(&channel, "l/12", true).await?;
            ensure!(!waiting.is_finished(), "two clients hold the lock");
            waiting.abort();
            wait_for(&channel, "l/12", false).await?;
            wait_for(&channel, "l/11", true).await
        })
    })
}

#[test]
fn stop_ends_a_waiter_and_keeps_its_key() -> Outcome {
    let mut server = Server::start(&quorate())?;
    runtime()?.block_on(async {
        let channel = connect(&server.url()).await?;
        grant(&channel, 0x11, 600).await?;
        grant(&channel, 0x12, 600).await?;
        let mut client = LockClient::new(channel.clone());
        client.lock(lock(0x11)).await?;
        let waiting = tokio::spawn(async move { client.lock(lock(0x12)).await });
        wait_for(&channel, "l/12", true).await?;
        let restarted = tokio::task::spawn_blocking(move || {
            server.terminate()?;
            server.restart().map(|()| server)
        });
        let ended = waiting.await?.err().context("two clients hold the lock")?;
        ensure!(ended.code() == Code::Unavailable, "{ended}");
        let server = restarted.await??;
        wait_for(&connect(&server.url()).await?, "l/12", true).await
    })
}

#[test]
fn lock_without_lease_gets_one_minute() -> Outcome {
    on_both(&[], |server| {
        runtime()?.block_on(async {
            let channel = connect(&server.url()).await?;
            let reply = LockClient::new(channel.clone()).lock(lock(0)).await?;
            let key: Bytes = reply.into_inner().key;
            let id = i64::from_str_radix(std::str::from_utf8(&key[2..])?, 16)?;
            let request = pb::LeaseTimeToLiveRequest { id, keys: true };
            let found = LeaseClient::new(channel).lease_time_to_live(request).await?.into_inner();
            ensure!((found.granted_ttl, &found.keys) == (60, &vec![key]), "{found:?}");
            Ok(())
        })
    })
}

#[test]
fn slow_observer_gets_every_proclamation() -> Outcome {
    const VALUES: [&str; 9] = ["1", "2", "3", "4", "5", "6", "7", "8", "9"];
    on_both(&[], |server| {
        runtime()?.block_on(async {
            let channel = connect(&server.url()).await?;
            put(&channel, "o/1", "first", 0).await?;
            let mut election = ElectionClient::new(channel.clone());
            let mut leaders =
                election.observe(LeaderRequest { name: "o".into() }).await?.into_inner();
            let mut next = async || {
                let leader = tokio::time::timeout(DEADLINE, leaders.message()).await??;
                leader.and_then(|leader| leader.kv).context("the stream has ended")
            };
            ensure!(next().await?.value == "first", "another leader");
            for value in VALUES {
                put(&channel, "o/1", value, 0).await?;
            }
            for value in VALUES {
                let found = next().await?.value;
                ensure!(found == value, "{found:?} instead of {value}");
            }
            Ok(())
        })
    })
}

/// etcd prepares its files for the previous version.
#[test]
fn missing_features_answer_unimplemented() -> Outcome {
    fn check<T: Debug>(reply: Result<Response<T>, Status>) -> Outcome {
        let status = reply.expect_err("a refusal");
        let text = "not available in this version";
        ensure!(status.code() == Code::Unimplemented, "{status:?}");
        ensure!(status.message().contains(text), "{status:?}");
        Ok(())
    }
    let server = Server::start(&quorate())?;
    runtime()?.block_on(async {
        let channel = connect(&server.url()).await?;
        let mut maintenance = MaintenanceClient::new(channel);
        for action in [0, 1] {
            let downgrade = pb::DowngradeRequest { action, version: "3.6".into() };
            check(maintenance.downgrade(downgrade).await)?;
        }
        Ok(())
    })
}

#[test]
fn new_peer_urls_survive_kill() -> Outcome {
    let mut server = Server::start(&quorate())?;
    let members = async |url: &str| -> anyhow::Result<Vec<pb::Member>> {
        let request = pb::MemberListRequest { linearizable: true };
        let mut cluster = ClusterClient::new(connect(url).await?);
        Ok(cluster.member_list(request).await?.into_inner().members)
    };
    let urls = vec!["http://127.0.0.1:1".to_owned(), "http://127.0.0.2:1".to_owned()];
    runtime()?.block_on(async {
        let id = members(&server.url()).await?[0].id;
        let request = pb::MemberUpdateRequest { id, peer_ur_ls: urls.clone() };
        ClusterClient::new(connect(&server.url()).await?).member_update(request).await?;
        anyhow::Ok(())
    })?;
    server.kill()?;
    server.restart()?;
    let found = runtime()?.block_on(members(&server.url()))?;
    ensure!(found[0].peer_ur_ls == urls, "{found:?}");
    Ok(())
}

/// etcd keeps the hash from before each compaction. Its own tests compare the two.
#[test]
fn hash_outlives_compaction_at_its_revision() -> Outcome {
    on_both(&[], |server| {
        runtime()?.block_on(async {
            let channel = connect(&server.url()).await?;
            for value in ["1", "2", "3"] {
                put(&channel, "a", value, 0).await?;
            }
            let mut maintenance = MaintenanceClient::new(channel.clone());
            let mut hash = async || {
                let reply =
                    maintenance.hash_kv(pb::HashKvRequest { revision: 3 }).await?.into_inner();
                anyhow::Ok((reply.hash, reply.compact_revision))
            };
            let before = hash().await?;
            let request = pb::CompactionRequest { revision: 3, physical: true };
            KvClient::new(channel.clone()).compact(request).await?;
            ensure!(hash().await? == before, "{:?} after {before:?}", hash().await?);
            let request = pb::CompactionRequest { revision: 4, physical: true };
            KvClient::new(channel.clone()).compact(request).await?;
            ensure!(hash().await? == before, "{:?} after {before:?}", hash().await?);
            Ok(())
        })
    })
}
