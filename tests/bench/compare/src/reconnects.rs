//! Many clients with leases reconnect at once, as after the restart of a load balancer.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use quorate_harness::load::connect;
use quorate_harness::process::Program;
use quorate_harness::process::cluster::Cluster;
use quorate_proto::etcdserverpb::lease_client::LeaseClient;
use quorate_proto::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest};
use tokio::task::JoinSet;
use tokio_stream::StreamExt as _;
use tonic::transport::Channel;

use super::sample::{Sample, Scale, usage};

const CLIENTS: u64 = 1000;
const TTL_S: i64 = 5;
/// Clients renew after a third of the TTL. Together the storms last longer than the TTL.
const PERIOD: Duration = Duration::from_millis(TTL_S.unsigned_abs() * 1000 / 3);
const STORMS: u32 = 4;
const DEADLINE: Duration = Duration::from_secs(300);

/// Each client has a lease, and opens a new connection for each renewal.
pub fn storms(program: &Program, scale: &Scale) -> anyhow::Result<Sample> {
    let mut cluster = Cluster::start_direct(program, scale.members)?;
    let term = |cluster: &Cluster| anyhow::Ok(cluster.status(cluster.leader()?)?.raft_term);
    let (first_term, urls) = (term(&cluster)?, cluster.urls());
    let ids = 1..=i64::try_from(CLIENTS / scale.divisor)?;
    let measure = async {
        let granting = LeaseClient::new(connect(&urls[0]).await?);
        let grant = |id| {
            let mut client = granting.clone();
            async move { client.lease_grant(LeaseGrantRequest { id, ttl: TTL_S }).await }
        };
        for granted in ids.clone().map(grant).collect::<JoinSet<_>>().join_all().await {
            granted?;
        }
        let (before, mut pace) = (usage(&mut cluster)?, tokio::time::interval(PERIOD));
        let (mut clients, mut elapsed) = (Vec::new(), Duration::ZERO);
        pace.tick().await;
        for _ in 0..STORMS {
            pace.tick().await;
            clients.clear();
            let start = Instant::now();
            let all = ids.clone().zip(urls.iter().cycle()).map(|(id, url)| renew(url.clone(), id));
            for client in all.collect::<JoinSet<_>>().join_all().await {
                clients.push(client?);
            }
            elapsed += start.elapsed();
        }
        let cpu = usage(&mut cluster)?.cpu.saturating_sub(before.cpu);
        anyhow::Ok(Sample::from([
            ("reconnect_time", (elapsed / STORMS).as_secs_f64()),
            ("reconnect_cpu", (cpu / STORMS).as_secs_f64()),
            ("lost_leases", clients.iter().filter(|(_, ttl)| *ttl <= 0).count() as f64),
            ("elections", (term(&cluster)? - first_term) as f64),
        ]))
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async { tokio::time::timeout(DEADLINE, measure).await? })
}

/// Returns a new connection, and the TTL of the lease that it has renewed.
async fn renew(url: String, id: i64) -> anyhow::Result<(Channel, i64)> {
    let channel = connect(&url).await?;
    let requests = tokio_stream::once(LeaseKeepAliveRequest { id });
    let mut replies =
        LeaseClient::new(channel.clone()).lease_keep_alive(requests).await?.into_inner();
    Ok((channel, replies.next().await.context("a renewal got no response")??.ttl))
}
