//! Two of three hosts are restored with the token of the old cluster, while other members run on their old disks.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use quorate_harness::blocking::Client;
use quorate_harness::process::Ports;
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::different::{restore, save};

use crate::cluster::membership::add;
use crate::{Outcome, quorate};

const DEADLINE: Duration = Duration::from_secs(60);
const RESTORED: [usize; 2] = [0, 1];
const OLD: usize = 2;
const SHUNNED: &str = "the peer has data from before that restore";

/// Returns the values of all keys.
fn values(cluster: &Cluster, member: usize) -> anyhow::Result<String> {
    let rows = Client::open(&cluster[member].url())?.all(0)?;
    let value = |row: &bytes::Bytes| row.last().map_or('?', |byte| char::from(*byte));
    Ok(rows.iter().map(value).collect())
}

/// Returns a cluster of `count` members with the values `1` and `2`, and a backup that has only the first one.
fn old_cluster(count: usize) -> anyhow::Result<(Cluster, PathBuf)> {
    let program = quorate().with(&["--strict-reconfig-check=false"]);
    let mut cluster = Cluster::start_direct(&program, 3)?;
    for member in 3..count {
        let ports = Ports::free()?;
        add(&cluster[OLD], ports.peer_url(), false)?;
        cluster.join(&program, ports)?;
        cluster.wait_log(member, "ready to serve client requests")?;
    }
    let client = Client::open(&cluster[OLD].url())?;
    client.put("a", "1")?;
    let backup = save(&cluster[OLD])?;
    client.put("b", "2")?;
    Ok((cluster, backup))
}

/// Restores a member beside its old data, and returns the flag with which it starts there.
fn restore_beside(cluster: &Cluster, member: usize, backup: &Path) -> anyhow::Result<String> {
    let list = [0, 1, 2].map(|other| format!("m{other}={}", cluster[other].peer_url()));
    let flags = [
        format!("--name=m{member}"),
        format!("--initial-advertise-peer-urls={}", cluster[member].peer_url()),
        format!("--initial-cluster={}", list.join(",")),
    ];
    let data_dir = cluster[member].folder().join("restored");
    restore(&quorate(), backup, &data_dir, &flags)?;
    Ok(format!("--data-dir={}", data_dir.display()))
}

/// Switches both members at once, so that the old members still remember their leader.
fn switch_to_backup(cluster: &mut Cluster, backup: &Path) -> Outcome {
    let flags = [restore_beside(cluster, 0, backup)?, restore_beside(cluster, 1, backup)?];
    RESTORED.into_iter().try_for_each(|member| cluster.kill(member))?;
    RESTORED.into_iter().try_for_each(|member| cluster.respawn_with(member, &[&flags[member]]))
}

#[test]
fn restored_members_serve_beside_the_old_leader() -> Outcome {
    let (mut cluster, backup) = old_cluster(3)?;
    cluster.move_leader(OLD)?;
    switch_to_backup(&mut cluster, &backup)?;
    for member in RESTORED {
        cluster.wait_log(member, SHUNNED)?;
        cluster.wait_healthy(member)?;
    }
    cluster.wait_log(OLD, "belongs to the cluster from before that restore")?;
    Client::open(&cluster[0].url())?.put("c", "3")?;
    let old_id = cluster.status(OLD)?.header.map_or(0, |header| header.member_id);
    for member in RESTORED {
        ensure!(values(&cluster, member)? == "13");
        for counter in ["received_bytes_total{From", "sent_bytes_total{To"] {
            let series = format!("etcd_network_peer_{counter}=\"{old_id:x}\"");
            ensure!(cluster[member].metric(&series)? == 0.0, "{series}");
        }
    }

    // Once the third host is restored too, it is a member like the others.
    cluster.kill(OLD)?;
    let flag = restore_beside(&cluster, OLD, &backup)?;
    cluster.respawn_with(OLD, &[&flag])?;
    cluster.wait_healthy(OLD)?;
    ensure!(values(&cluster, OLD)? == "13");
    Ok(())
}

#[test]
fn restored_members_exit_beside_a_cluster_that_lives() -> Outcome {
    let (mut cluster, backup) = old_cluster(5)?;
    cluster.move_leader(OLD)?;
    switch_to_backup(&mut cluster, &backup)?;
    check_old_cluster_prevails(&mut cluster)
}

#[test]
fn restored_members_exit_once_the_old_cluster_has_elected_a_leader() -> Outcome {
    let (mut cluster, backup) = old_cluster(5)?;
    cluster.kill(4)?;
    switch_to_backup(&mut cluster, &backup)?;
    RESTORED.into_iter().try_for_each(|member| cluster.wait_log(member, SHUNNED))?;
    RESTORED.into_iter().try_for_each(|member| cluster.wait_healthy(member))?;
    cluster.respawn(4)?;
    check_old_cluster_prevails(&mut cluster)?;

    // A supervisor starts both again. They have been a cluster by now, and still must not serve beside the old one.
    for member in RESTORED {
        let flag = format!("--data-dir={}", cluster[member].folder().join("restored").display());
        cluster.respawn_with(member, &[&flag])?;
    }
    check_old_cluster_prevails(&mut cluster)
}

#[test]
fn restored_members_refuse_an_empty_cluster_that_they_never_joined() -> Outcome {
    let (mut cluster, backup) = old_cluster(3)?;
    let ids = (0..3).map(|member| Ok(cluster.status(member)?.header.unwrap_or_default().member_id));
    let ids = ids.collect::<anyhow::Result<Vec<_>>>()?;
    let founder = (0..3).min_by_key(|member| ids[*member]).context("a member")?;
    let peers = cluster.others(founder);

    // All start empty again. The founder listens on another port, so it hears that its peers are new, but they cannot join.
    let unreachable = format!("--listen-peer-urls={}", Ports::free()?.peer_url());
    for member in 0..3 {
        cluster.kill(member)?;
        std::fs::remove_dir_all(cluster[member].data_dir())?;
    }
    peers.iter().try_for_each(|peer| cluster.respawn(*peer))?;
    cluster.respawn_with(founder, &[&unreachable])?;
    cluster.wait_leader(founder)?;
    (0..3).try_for_each(|member| cluster.kill(member))?;

    cluster.respawn(founder)?;
    for peer in &peers {
        let flag = restore_beside(&cluster, *peer, &backup)?;
        cluster.respawn_with(*peer, &[&flag])?;
    }
    for peer in &peers {
        cluster.wait_log(*peer, "belongs to a cluster that began empty")?;
        cluster.wait_healthy(*peer)?;
    }
    cluster.wait_log(founder, "belongs to the cluster from before that restore")?;
    Client::open(&cluster[peers[0]].url())?.put("c", "3")?;
    ensure!(values(&cluster, peers[1])? == "13");
    ensure!(cluster[founder].get("/readyz")?.0 == 503);

    // Once the skipped host is restored too, it is a member like the others.
    cluster.kill(founder)?;
    let flag = restore_beside(&cluster, founder, &backup)?;
    cluster.respawn_with(founder, &[&flag])?;
    cluster.wait_healthy(founder)?;
    ensure!(values(&cluster, founder)? == "13");
    Ok(())
}

fn check_old_cluster_prevails(cluster: &mut Cluster) -> Outcome {
    for member in RESTORED {
        let code = cluster.wait_ended(member, DEADLINE)?;
        let log = cluster[member].log();
        ensure!(code == Some(24) && log.contains("still has a leader"), "{code:?}: {log}");
    }
    cluster.wait_healthy(OLD)?;
    ensure!(values(cluster, OLD)? == "12");
    Ok(())
}
