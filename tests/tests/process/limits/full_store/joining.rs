//! A new member reads the leader's history over a slow link, so no compaction can free it meanwhile. A slow backup
//! does the same, for a limited time.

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
use quorate_harness::wait::eventually;
use quorate_proto::etcdserverpb::cluster_client::ClusterClient;
use quorate_proto::etcdserverpb::lease_client::LeaseClient;
use quorate_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, MemberAddRequest,
    SnapshotRequest, SnapshotResponse,
};
use tokio::runtime::Runtime;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

use super::{
    QUOTA_BYTES, VALUE_BYTES, WRITES_PER_QUOTA, assert_never_alarmed, put, rewrite, with_setting,
    without_setting,
};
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
        Self::start_with(with_setting(), 0, 88, bytes_per_second)
    }

    /// The store takes `percent` of the quota, and its live data at least `live_percent`.
    fn start_with(
        program: Program,
        live_percent: usize,
        percent: usize,
        bytes_per_second: u64,
    ) -> Result<Self> {
        // Compressed, the values would fit into the link's buffers, and the leader would soon have read them all.
        let program = program.with(&["--strict-reconfig-check=false", "--quorate-compress=false"]);
        let cluster = Cluster::start_direct(&program, 3)?;
        let leader = cluster.leader()?;
        let urls = cluster.urls_from_leader()?;
        let client = Client::open(&urls[0])?;
        for key in 0..WRITES_PER_QUOTA * live_percent / 100 {
            client.put(&format!("live/{key}"), vec![b'v'; VALUE_BYTES])?;
        }
        rewrite(&client, WRITES_PER_QUOTA * (percent - live_percent) / 100)?;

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

/// The puts come through a follower, which has compacted and cannot see why the leader does not compact again.
#[test]
fn pods_pass_a_joining_member_up_to_150_percent_and_then_cut_it_off() -> Outcome {
    const POD_BYTES: usize = 10_000;
    const USED: &str = "etcd_mvcc_db_total_size_in_use_in_bytes";
    let it = Joining::start_with(with_setting(), 72, 72, 100_000)?;
    let leader = &it.cluster[it.leader];
    let channel = it.relay.block_on(connect(&it.urls[1]))?;
    let put_pods = || {
        let pods = try_join_all((0..10).map(|_| put(&channel, "pod".into(), POD_BYTES)));
        // The whole transfer would take two minutes.
        it.relay.block_on(async { anyhow::Ok(tokio::time::timeout(DEADLINE / 6, pods).await??) })
    };
    let client = Client::open(&it.urls[1])?;
    loop {
        let used_percent = leader.metric(USED)? as usize * 100 / QUOTA_BYTES;
        if used_percent >= 148 {
            break;
        }
        let log = leader.log();
        ensure!(!log.contains("state snapshot not sent"), "the transfer was cut early: {log}");
        ensure!(!log.contains("sent a state snapshot"), "the transfer holds no history");
        put_pods()?;
        // On a busy machine, the Pods alone would take longer than the transfer.
        if used_percent < 140 {
            rewrite(&client, 2)?;
        }
    }
    for _ in 0..QUOTA_BYTES / 10 / (10 * POD_BYTES) {
        put_pods()?;
    }
    ensure!((leader.metric(USED)? as usize) < QUOTA_BYTES * 152 / 100);
    assert_never_alarmed(&it.cluster);
    Ok(())
}

#[test]
fn member_joins_while_writes_take_the_store_beyond_its_quota() -> Outcome {
    let it = Joining::start(1_500_000)?;
    rewrite(&Client::open(&it.urls[1])?, WRITES_PER_QUOTA / 2)?;
    runtime()?.block_on(async {
        tokio::select! {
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
    // The whole transfer would take longer than the deadline.
    let it = Joining::start(100_000)?;
    runtime()?.block_on(async {
        let channel = connect(&it.urls[1]).await?;
        let write = async |_| -> Outcome {
            for _ in 0..QUOTA_BYTES / 3500 / 100 {
                put(&channel, "flood".into(), 3500).await?;
            }
            Ok(())
        };
        anyhow::Ok(tokio::time::timeout(DEADLINE, try_join_all((0..100).map(write))).await??)
    })?;
    assert!(!it.leader_has_logged("sent a state snapshot"));
    assert_never_alarmed(&it.cluster);
    Ok(())
}

/// The client compacts after each write, so only the transfer keeps any history.
#[test]
fn receiver_slower_than_the_writes_raises_no_alarm_without_the_setting() -> Outcome {
    let it = Joining::start_with(without_setting(), 0, 30, 100_000)?;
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

/// Reads backups at about 1 MB/s, beginning with `backup`. Ends only with a failure.
///
/// On a busy machine, a backup can end before a flood has filled the store, so the next one follows.
async fn read_slowly(
    maintenance: &mut MaintenanceClient<Channel>,
    mut backup: Streaming<SnapshotResponse>,
) -> Outcome {
    let mut interval = tokio::time::interval(PACE);
    loop {
        interval.tick().await;
        let mut bytes = 0;
        while bytes < 200_000 {
            match backup.message().await? {
                Some(response) => bytes += response.blob.len(),
                None => backup = maintenance.snapshot(SnapshotRequest {}).await?.into_inner(),
            }
        }
    }
}

/// The connection has more large writes in flight than it may have waiting.
#[test]
fn lease_of_the_flooder_lives_through_a_long_wait() -> Outcome {
    // Longer than the lease, and shorter than the time for which a backup may delay writes.
    let wait = Duration::from_secs(7);
    let cluster = Cluster::start_direct(&with_setting(), 3)?;
    let urls = cluster.urls_from_leader()?;
    rewrite(&Client::open(&urls[0])?, WRITES_PER_QUOTA * 88 / 100)?;
    let written_at = Cell::new(Instant::now());
    let refusals = Cell::new(0);
    runtime()?.block_on(async {
        let mut maintenance = MaintenanceClient::new(connect(&urls[0]).await?);
        let backup = maintenance.snapshot(SnapshotRequest {}).await?.into_inner();
        let channel = connect(&urls[0]).await?;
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
            tokio::select! {
                failed = read_slowly(&mut maintenance, backup) => failed?,
                waited = until(|| written_at.get().elapsed() >= wait) => waited?,
            }
            until(|| written_at.get().elapsed() < wait).await
        };
        tokio::select! {
            biased;
            failed = keep_alive(channel.clone()) => failed,
            failed = try_join_all((0..40).map(write)) => failed.map(drop),
            failed = revoke_leases(&urls[1]) => failed,
            resumed = outlast => resumed,
        }
    })?;
    assert!(refusals.get() > 0);
    assert_never_alarmed(&cluster);
    Ok(())
}
