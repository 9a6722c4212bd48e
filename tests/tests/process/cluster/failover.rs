//! Failures as clients see them: a lagging member keeps its connections, and no request waits for a former leader.

use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use quorate_harness::load::connect;
use quorate_harness::login::Login;
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::shape::Shape;
use quorate_harness::wait::eventually;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::cluster_client::ClusterClient;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::lease_client::LeaseClient;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use crate::{Outcome, quorate, runtime};

const FROM_WAL: &str = "sending entries from the WAL";
const LEASE: i64 = 1;

/// Cuts a follower off during `meanwhile`, which writes the key `k`. The follower's watch must then get that write.
fn check_catch_up(meanwhile: impl FnOnce(&mut Cluster, &[usize]) -> Outcome) -> Outcome {
    let mut cluster = Cluster::start(&quorate(), 3)?;
    let follower = cluster.others(cluster.leader()?)[0];
    let others = cluster.others(follower);
    let client = Login::anonymous(&cluster[follower].url())?;
    let create = pb::WatchCreateRequest { key: "k".into(), ..Default::default() };
    let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let mut watch: Streaming<pb::WatchResponse> = client.open("Watch/Watch", create)?;
    ensure!(client.next(&mut watch)?.created);
    cluster.links().isolate(follower);
    meanwhile(&mut cluster, &others)?;
    cluster.links().heal();
    cluster.wait_healthy(follower)?;
    let log = cluster[follower].log();
    ensure!(!log.contains("state snapshot"), "{log}");
    ensure!(!client.next(&mut watch)?.events.is_empty());
    // The log line may be written after the entries have arrived.
    eventually(|| {
        ensure!(others.iter().any(|other| cluster[*other].log().contains(FROM_WAL)));
        Ok(())
    })
}

fn put(cluster: &Cluster, member: usize) -> Outcome {
    eventually(|| Login::anonymous(&cluster[member].url())?.put("k", "v"))
}

fn restart(cluster: &mut Cluster, members: &[usize]) -> Outcome {
    members.iter().try_for_each(|member| cluster.respawn(*member))?;
    members.iter().try_for_each(|member| cluster.wait_healthy(*member))
}

fn kill_and_restart(cluster: &mut Cluster, members: &[usize]) -> Outcome {
    members.iter().try_for_each(|member| cluster.kill(*member))?;
    restart(cluster, members)
}

#[test]
fn follower_catches_up_after_restarts_of_others() -> Outcome {
    check_catch_up(|cluster, others| {
        // A cut link delivers its bytes when it heals. After this kill, no connection carries the put to the follower.
        kill_and_restart(cluster, others)?;
        // Both members have applied the first put once the second one is acknowledged.
        others.iter().try_for_each(|member| put(cluster, *member))?;
        // A clean stop flushes the put. So no later start has it in memory, even after a kill.
        for &member in others {
            ensure!(cluster.terminate(member)? == Some(0), "{}", cluster[member].log());
        }
        restart(cluster, others)?;
        kill_and_restart(cluster, others)
    })
}

#[cfg_attr(long, test)]
fn follower_catches_up_beyond_log_in_memory() -> Outcome {
    check_catch_up(|cluster, others| {
        put(cluster, others[0])?;
        Login::anonymous(&cluster[others[0]].url())?.outrun_log()
    })
}

async fn renew(channel: &Channel) -> Result<(), Status> {
    let requests = tokio_stream::once(pb::LeaseKeepAliveRequest { id: LEASE });
    let mut replies = LeaseClient::new(channel.clone()).lease_keep_alive(requests).await?;
    assert_eq!(replies.get_mut().message().await?.map(|reply| reply.ttl), Some(600));
    Ok(())
}

/// Sends each kind of request that needs the leader, all at once.
async fn ask_everything(channel: &Channel) -> Result<(), Status> {
    let (mut reads, mut writes) = (KvClient::new(channel.clone()), KvClient::new(channel.clone()));
    let (mut leases, mut members) =
        (LeaseClient::new(channel.clone()), ClusterClient::new(channel.clone()));
    let put = pb::PutRequest { key: "once".into(), prev_kv: true, ..Default::default() };
    let (_, _, lease, _, put) = tokio::try_join!(
        renew(channel),
        reads.range(pb::RangeRequest { key: "k".into(), ..Default::default() }),
        leases.lease_time_to_live(pb::LeaseTimeToLiveRequest { id: LEASE, keys: true }),
        members.member_list(pb::MemberListRequest { linearizable: true }),
        writes.put(put),
    )?;
    assert_eq!(lease.get_ref().granted_ttl, 600);
    assert!(put.get_ref().prev_kv.is_empty(), "applied twice");
    Ok(())
}

fn check_requests_move_on(silence: impl Fn(&Cluster, usize) -> Outcome) -> Outcome {
    for _ in 0..3 {
        if requests_move_on(&silence)? {
            return Ok(());
        }
    }
    bail!("three clusters in a row had no new leader before the requests timed out")
}

/// Lets the leader fall silent. Requests at a follower must end before the next leader has answered many later ones.
///
/// Returns `false` if the election took too long to show that.
fn requests_move_on(silence: impl Fn(&Cluster, usize) -> Outcome) -> anyhow::Result<bool> {
    const LATER_ROUNDS: usize = 100;
    /// Requests time out if a busy machine needs longer for the election.
    const REQUEST_TIMEOUT: Duration = Duration::from_secs(7);
    let cluster = Cluster::start(&quorate(), 3)?;
    let leader = cluster.leader()?;
    let url = cluster[cluster.others(leader)[0]].url();
    let grant = pb::LeaseGrantRequest { id: LEASE, ttl: 600 };
    Login::anonymous(&url)?.send("Lease/LeaseGrant", grant)?;
    let runtime = runtime()?;
    let channel = runtime.block_on(connect(&url))?;
    silence(&cluster, leader)?;
    let began = Instant::now();
    let later = async {
        for _ in 0..LATER_ROUNDS {
            // The first put ends once the follower knows the next leader. Renewals alone would overtake a slow sync.
            let put = pb::PutRequest { key: "k".into(), ..Default::default() };
            KvClient::new(channel.clone()).put(put).await?;
            renew(&channel).await?;
        }
        Ok::<(), Status>(())
    };
    let asked = runtime.block_on(async {
        tokio::select! {
            biased;
            asked = ask_everything(&channel) => Ok(asked),
            Ok(()) = later => bail!("a request still waits for the former leader"),
        }
    })?;
    match asked {
        Err(status) if status.code() == Code::Unavailable && began.elapsed() >= REQUEST_TIMEOUT => {
            Ok(false)
        }
        asked => asked.map(|()| true).context("a request failed during the election"),
    }
}

#[test]
fn no_request_waits_for_frozen_leader() -> Outcome {
    check_requests_move_on(|cluster, leader| cluster[leader].pause())
}

#[test]
fn no_request_waits_for_isolated_leader() -> Outcome {
    check_requests_move_on(|cluster, leader| {
        cluster.links().isolate(leader);
        Ok(())
    })
}

/// The entry needs over a minute on these links, until the test lifts their limit.
#[test]
fn renewals_pass_entries_on_a_slow_link() -> Outcome {
    /// Longer than a connection may be silent.
    const SLOW_TIME: Duration = Duration::from_secs(11);
    let cluster = Cluster::start(&quorate().patient(), 3)?;
    let leader = cluster.leader()?;
    let follower = Login::anonymous(&cluster[cluster.others(leader)[0]].url())?;
    follower.send("Lease/LeaseGrant", pb::LeaseGrantRequest { ttl: 60, id: LEASE })?;
    let sent_bytes = || cluster[leader].metric("etcd_network_peer_sent_bytes_total");
    let disconnects = || cluster[leader].metric("etcd_network_disconnected_peers_total");
    let disconnects_before = disconnects()?;
    cluster.links().shape(Shape { bits_per_second: Some(160_000), ..Shape::default() });

    let url = cluster[leader].url();
    let put = std::thread::spawn(move || Login::anonymous(&url)?.put("k", &"v".repeat(1_400_000)));
    eventually(|| {
        ensure!(sent_bytes()? > 2_800_000.0);
        Ok(())
    })?;
    let began = Instant::now();
    while began.elapsed() < SLOW_TIME {
        let renewal = pb::LeaseKeepAliveRequest { id: LEASE };
        let renewed: pb::LeaseKeepAliveResponse = follower.call("Lease/LeaseKeepAlive", renewal)?;
        ensure!(renewed.ttl == 60 && !put.is_finished());
    }
    cluster.links().shape(Shape::default());
    put.join().expect("the client does not panic")?;
    ensure!(disconnects()? == disconnects_before, "{}", cluster[leader].log());
    ensure!(sent_bytes()? < 3_500_000.0, "the entry was sent again");
    Ok(())
}
