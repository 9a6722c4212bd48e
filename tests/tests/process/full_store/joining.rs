//! A new member reads the leader's history over a slow link, so no compaction can free it meanwhile.

use std::cell::Cell;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures_util::future::try_join_all;
use quorate_harness::blocking::Client;
use quorate_harness::load::connect;
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::links::Shape;
use quorate_harness::process::{Ports, Program, Server};
use quorate_proto::etcdserverpb::cluster_client::ClusterClient;
use quorate_proto::etcdserverpb::lease_client::LeaseClient;
use quorate_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, MemberAddRequest,
};
use tokio::runtime::Runtime;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

use super::{
    QUOTA_BYTES, VALUE_BYTES, WRITES_PER_QUOTA, assert_never_alarmed, put, rewrite, with_setting,
    without_setting,
};
use crate::archive::fixture::eventually;
use crate::{Outcome, runtime};

const DEADLINE: Duration = Duration::from_secs(120);
const PACE: Duration = Duration::from_millis(200);

/// Three members whose store is nearly full of history, and a learner that has begun to receive it.
struct Joining {
    cluster: Cluster,
    leader: usize,
    /// The leader comes first.
    urls: Vec<String>,
    learner: Server,
    relay: Runtime,
}

impl Joining {
    fn start(bytes_per_second: u64) -> Result<Self> {
        Self::start_with(with_setting(), 88, bytes_per_second)
    }

    /// The history takes `percent` of the quota.
    fn start_with(program: Program, percent: usize, bytes_per_second: u64) -> Result<Self> {
        let program = program.with(&["--strict-reconfig-check=false"]);
        let cluster = Cluster::start_direct(&program, 3)?;
        let leader = cluster.leader()?;
        let urls = cluster.urls_from_leader()?;
        rewrite(&Client::open(&urls[0])?, WRITES_PER_QUOTA * percent / 100)?;

        let ports = Ports::free()?;
        let relay =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let shape = Shape { bits_per_second: Some(8 * bytes_per_second), ..Shape::default() };
        let target = SocketAddr::from((Ipv4Addr::LOCALHOST, ports.peer));
        let peer_url = relay.block_on(shape.lead_all_to(target))?;
        relay.block_on(async {
            let add = MemberAddRequest { peer_ur_ls: vec![peer_url.clone()], is_learner: true };
            anyhow::Ok(ClusterClient::new(connect(&urls[0]).await?).member_add(add).await?)
        })?;
        let members: String =
            (0..3).map(|member| format!("m{member}={},", cluster[member].peer_url())).collect();
        let learner = program.with(&[
            "--name=learner",
            "--initial-cluster-state=existing",
            &format!("--initial-cluster={members}learner={peer_url}"),
            &format!("--initial-advertise-peer-urls={peer_url}"),
        ]);
        let mut learner = Server::spawn(&learner, ports)?;
        learner.wait_log("receiving a state snapshot", DEADLINE)?;
        Ok(Self { cluster, leader, urls, learner, relay })
    }

    fn leader_has_logged(&self, text: &str) -> bool {
        self.cluster[self.leader].log().contains(text)
    }
}

/// Calls `is_done` at a slow pace until it holds.
async fn until(is_done: impl Fn() -> bool) -> Outcome {
    let mut interval = tokio::time::interval(PACE);
    let polling = async {
        while !is_done() {
            interval.tick().await;
        }
    };
    Ok(tokio::time::timeout(DEADLINE, polling).await?)
}

/// Writes small values at a slow pace, each within the deadline of `etcdctl`. Ends only with a failure.
async fn write_small(url: &str) -> Outcome {
    let channel = connect(url).await?;
    let mut interval = tokio::time::interval(PACE);
    loop {
        interval.tick().await;
        tokio::time::timeout(Duration::from_secs(5), put(&channel, url.into(), 100)).await??;
    }
}

/// Rewrites a key with values of `value_bytes`. Ends only with a failure.
async fn flood(channel: Channel, value_bytes: usize) -> Outcome {
    loop {
        put(&channel, "flood".into(), value_bytes).await?;
    }
}

/// The flood comes through a follower, which has compacted and cannot see why the leader does not compact again.
#[test]
fn flood_waits_for_a_joining_member_while_small_writes_go_on() -> Outcome {
    let it = Joining::start(700_000)?;
    runtime()?.block_on(async {
        tokio::select! {
            failed = flood(connect(&it.urls[1]).await?, VALUE_BYTES) => failed,
            failed = try_join_all(it.urls.iter().map(|url| write_small(url))) => failed.map(drop),
            sent = until(|| it.leader_has_logged("sent a state snapshot")) => sent,
        }
    })?;
    assert!(!it.leader_has_logged("state snapshot not sent"));
    assert_never_alarmed(&it.cluster);
    eventually(|| {
        ensure!(it.learner.metric("quorate_live_bytes")? >= VALUE_BYTES as f64);
        Ok(())
    })
}

#[test]
fn flood_of_small_writes_cuts_the_transfer_off() -> Outcome {
    let it = Joining::start(100_000)?;
    runtime()?.block_on(async {
        let channel = connect(&it.urls[1]).await?;
        let write = async |_| -> Outcome {
            for _ in 0..QUOTA_BYTES / 3500 / 100 {
                put(&channel, "flood".into(), 3500).await?;
            }
            Ok(())
        };
        anyhow::Ok(tokio::time::timeout(DEADLINE / 2, try_join_all((0..100).map(write))).await??)
    })?;
    assert!(!it.leader_has_logged("sent a state snapshot"));
    assert_never_alarmed(&it.cluster);
    Ok(())
}

/// The client compacts after each write, so only the transfer keeps any history.
#[test]
fn receiver_slower_than_the_writes_raises_no_alarm_without_the_setting() -> Outcome {
    let it = Joining::start_with(without_setting(), 30, 100_000)?;
    let client = Client::open(&it.urls[0])?;
    let mut pace = it.relay.block_on(async { tokio::time::interval(PACE) });
    for _ in 0..WRITES_PER_QUOTA * 5 / 2 {
        it.relay.block_on(pace.tick());
        let revision = client.put("flood", vec![b'v'; VALUE_BYTES / 2])?;
        client.compact(revision, false)?;
    }
    assert_never_alarmed(&it.cluster);
    assert_eq!(it.cluster.leader()?, it.leader);
    Ok(())
}

/// Renews a lease of 5 s each second. Ends only with a failure.
async fn keep_alive(channel: Channel) -> Outcome {
    let mut leases = LeaseClient::new(channel);
    let id = leases.lease_grant(LeaseGrantRequest { ttl: 5, id: 0 }).await?.into_inner().id;
    let (requests, outgoing) = mpsc::channel(1);
    requests.send(LeaseKeepAliveRequest { id }).await?;
    let mut responses = leases.lease_keep_alive(ReceiverStream::new(outgoing)).await?.into_inner();
    let mut interval = tokio::time::interval(Duration::from_secs(1));
    loop {
        let response = responses.message().await?.context("the stream has ended")?;
        ensure!(response.ttl > 0, "the lease has expired");
        interval.tick().await;
        requests.send(LeaseKeepAliveRequest { id }).await?;
    }
}

/// Grants and revokes leases, each of which frees a few bytes. Ends only with a failure.
async fn revoke_leases(url: &str) -> Outcome {
    let mut leases = LeaseClient::new(connect(url).await?);
    let mut interval = tokio::time::interval(PACE);
    loop {
        interval.tick().await;
        let id = leases.lease_grant(LeaseGrantRequest { ttl: 60, id: 0 }).await?.into_inner().id;
        leases.lease_revoke(LeaseRevokeRequest { id }).await?;
    }
}

/// The connection has more large writes in flight than it may have waiting.
#[test]
fn lease_of_the_flooder_lives_through_a_long_wait() -> Outcome {
    let wait = Duration::from_secs(if cfg!(long) { 30 } else { 12 });
    let mut it = Joining::start(100_000)?;
    let written_at = Cell::new(Instant::now());
    let refusals = Cell::new(0);
    runtime()?.block_on(async {
        let channel = connect(&it.urls[1]).await?;
        let write = async |_| -> Outcome {
            let mut retries = tokio::time::interval(Duration::from_secs(2));
            loop {
                match put(&channel, "flood".into(), VALUE_BYTES).await {
                    Ok(_) => written_at.set(Instant::now()),
                    Err(status) => {
                        ensure!(status.message() == "etcdserver: too many requests", "{status}");
                        refusals.set(refusals.get() + 1);
                        retries.tick().await;
                    }
                }
            }
        };
        let outlast = async {
            until(|| written_at.get().elapsed() >= wait).await?;
            it.learner.kill()?;
            until(|| written_at.get().elapsed() < wait).await
        };
        tokio::select! {
            biased;
            failed = keep_alive(channel.clone()) => failed,
            failed = try_join_all((0..40).map(write)) => failed.map(drop),
            failed = revoke_leases(&it.urls[0]) => failed,
            resumed = outlast => resumed,
        }
    })?;
    assert!(refusals.get() > 0);
    assert_never_alarmed(&it.cluster);
    Ok(())
}
