//! Elections after the leader's process has exited. No election timeout ends in these tests, so only a suspicion can elect.

use std::time::Duration;

use anyhow::ensure;
use quorate_harness::load::connect;
use quorate_harness::process::cluster::Cluster;
use quorate_harness::wait::until;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use tonic::Request;
use tonic::metadata::MetadataValue;

use crate::{Outcome, quorate, runtime};

const FLAGS: [&str; 2] = ["--election-timeout=50000", "--heartbeat-interval=50"];
/// Far below the election timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(25);
const PEERS: &str = "etcd_network_active_peers";
const FAILED_DIALS: &str = "etcd_network_peer_sent_failures_total";

fn start(members: usize) -> anyhow::Result<Cluster> {
    let cluster = Cluster::start(&quorate().with(&FLAGS), members)?;
    wait_steady(&cluster)?;
    Ok(cluster)
}

/// Waits until a metric of a member has grown so often.
fn wait_growth(cluster: &Cluster, member: usize, name: &str, times: usize) -> Outcome {
    for _ in 0..times {
        let before = cluster[member].metric(name)?;
        until(name, || Ok(cluster[member].metric(name)? > before))?;
    }
    Ok(())
}

/// Waits until all members are connected and vote, and some heartbeats have passed since.
fn wait_steady(cluster: &Cluster) -> Outcome {
    let members = cluster.urls().len();
    for member in 0..members {
        until(PEERS, || Ok(cluster[member].metric(PEERS)? == (members - 1) as f64))?;
    }
    let follower = cluster.others(cluster.leader()?)[0];
    wait_growth(cluster, follower, "etcd_network_peer_received_bytes_total", 4)
}

fn term(cluster: &Cluster) -> anyhow::Result<u64> {
    Ok(cluster.status(cluster.leader()?)?.raft_term)
}

/// Rejects the connections of these pairs, until each caller has failed to dial several times.
fn flap(cluster: &Cluster, pairs: &[(usize, usize)]) -> Outcome {
    cluster.links().reject(pairs.iter().copied());
    pairs.iter().try_for_each(|(caller, _)| wait_growth(cluster, *caller, FAILED_DIALS, 2))?;
    cluster.links().heal();
    wait_steady(cluster)
}

fn both_ways(one: usize, others: &[usize]) -> Vec<(usize, usize)> {
    others.iter().flat_map(|other| [(one, *other), (*other, one)]).collect()
}

/// Puts new keys that require a leader, until the member has a new term. Each put must succeed, and be applied once.
fn put_until_term_ends(url: &str, term: u64) -> Outcome {
    runtime()?.block_on(async {
        let mut kv = KvClient::new(connect(url).await?);
        for number in 0.. {
            let key = format!("{term}/{number}").into();
            let mut put = Request::new(pb::PutRequest { key, prev_kv: true, ..Default::default() });
            put.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
            put.set_timeout(REQUEST_TIMEOUT);
            let reply = kv.put(put).await?.into_inner();
            ensure!(reply.prev_kv.is_empty(), "applied twice");
            if reply.header.is_some_and(|header| header.raft_term > term) {
                break;
            }
        }
        Ok(())
    })
}

#[test]
fn killed_leader_is_replaced_at_once() -> Outcome {
    let mut cluster = start(3)?;
    for _ in 0..3 {
        let leader = cluster.leader()?;
        let term = term(&cluster)?;
        let url = cluster[cluster.others(leader)[0]].url();
        let writer = std::thread::spawn(move || put_until_term_ends(&url, term));
        cluster.kill(leader)?;
        writer.join().expect("the writer does not panic")?;
        cluster.restart(leader)?;
        wait_steady(&cluster)?;
    }
    Ok(())
}

#[test]
fn failing_links_depose_no_healthy_leader() -> Outcome {
    let cluster = start(3)?;
    let leader = cluster.leader()?;
    let followers = cluster.others(leader);
    let before = term(&cluster)?;
    let proxy_of_leader = Vec::from_iter(followers.iter().map(|follower| (*follower, leader)));
    let all = [both_ways(leader, &followers), both_ways(followers[0], &followers[1..])].concat();
    for pairs in [proxy_of_leader, both_ways(leader, &followers[..1]), all] {
        flap(&cluster, &pairs)?;
        ensure!(term(&cluster)? == before, "{pairs:?} deposed the leader");
    }
    ensure!(cluster[followers[0]].metric("etcd_server_leader_changes_seen_total")? == 1.0);
    Ok(())
}

/// The first outage of both directions cannot be told from an exit.
#[test]
fn flapping_sidecar_causes_no_series_of_elections() -> Outcome {
    let cluster = start(3)?;
    let flapping = cluster.leader()?;
    let pairs = both_ways(flapping, &cluster.others(flapping));
    let mut elections = 0;
    for _ in 0..3 {
        cluster.move_leader(flapping)?;
        let before = term(&cluster)?;
        flap(&cluster, &pairs)?;
        elections += term(&cluster)? - before;
    }
    ensure!(elections <= 1);
    Ok(())
}
