//! A member that has grown into a cluster, and then starts on older data from its time as the only voter.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::ensure;
use quorate_harness::blocking::{Client, succeed};
use quorate_harness::login::Login;
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::different::{restore, save};
use quorate_harness::process::{Ports, Server};
use quorate_harness::wait::until;
use quorate_proto::etcdserverpb as pb;

use super::copies::copy;
use crate::{Outcome, quorate};

const DEADLINE: Duration = Duration::from_secs(60);
const FOUNDER: usize = 0;
const PEERS: [usize; 2] = [1, 2];
const OWN_WRITES: &str = "has acknowledged writes on its own";

/// Returns a cluster of three, and a copy of its founder's disk. With `lists_peers`, the copy has both as members that have
/// not started yet.
fn grown(lists_peers: bool) -> anyhow::Result<(Cluster, PathBuf)> {
    let program = quorate().with(&["--strict-reconfig-check=false"]);
    let mut cluster = Cluster::start_direct(&program, 1)?;
    let client = Login::anonymous(&cluster[FOUNDER].url())?;
    client.put("key", "before the copy")?;
    let old = cluster[FOUNDER].folder().join("old");
    if !lists_peers {
        copy(&cluster[FOUNDER], &old)?;
    }
    let all_ports = [Ports::free()?, Ports::free()?];
    for ports in all_ports {
        let add = pb::MemberAddRequest { peer_ur_ls: vec![ports.peer_url()], is_learner: false };
        client.send("Cluster/MemberAdd", add)?;
    }
    if lists_peers {
        copy(&cluster[FOUNDER], &old)?;
    }
    for (member, ports) in PEERS.into_iter().zip(all_ports) {
        cluster.join(&program, ports)?;
        cluster.wait_healthy(member)?;
    }
    client.put("key", "after the copy")?;
    Ok((cluster, old))
}

fn start_on(cluster: &mut Cluster, data_dir: &Path) -> Outcome {
    cluster.respawn_with(FOUNDER, &[&format!("--data-dir={}", data_dir.display())])
}

/// Waits for the exit of the founder, and returns its last message.
fn last_message(cluster: &mut Cluster) -> anyhow::Result<String> {
    let code = cluster.wait_ended(FOUNDER, DEADLINE)?;
    let log = cluster[FOUNDER].log();
    ensure!(code == Some(24), "{code:?}: {log}");
    Ok(log.lines().last().unwrap_or_default().to_owned())
}

/// Checks that the peers run, and have only the writes of the real history.
fn check_peers(cluster: &mut Cluster) -> Outcome {
    for peer in PEERS {
        cluster.wait_healthy(peer)?;
        let rows = Client::open(&cluster[peer].url())?.all(0)?;
        ensure!(rows.len() == 1 && rows[0].ends_with(b"after the copy"), "{rows:?}");
    }
    Ok(())
}

/// Starts the founder on the copy while its peers are down, and lets it acknowledge more writes than they have.
fn write_alone(cluster: &mut Cluster, old: &Path) -> Outcome {
    (0..3).try_for_each(|member| cluster.kill(member))?;
    start_on(cluster, old)?;
    cluster.wait_healthy(FOUNDER)?;
    let client = Login::anonymous(&cluster[FOUNDER].url())?;
    (0..30).try_for_each(|number| client.put("alone", &number.to_string()))
}

#[test]
fn copy_exits_beside_its_peers() -> Outcome {
    let (mut cluster, old) = grown(false)?;
    cluster.kill(FOUNDER)?;
    start_on(&mut cluster, &old)?;
    let message = last_message(&mut cluster)?;
    ensure!(message.contains("is an older copy") && !message.contains("on its own"), "{message}");
    check_peers(&mut cluster)
}

#[test]
fn copy_that_boots_first_harms_no_peer_and_keeps_its_writes() -> Outcome {
    let (mut cluster, old) = grown(true)?;
    write_alone(&mut cluster, &old)?;
    PEERS.into_iter().try_for_each(|peer| cluster.respawn(peer))?;
    let message = last_message(&mut cluster)?;
    let command = format!("quorate snapshot save --data-dir {} FILE", old.display());
    ensure!(message.contains(OWN_WRITES) && message.contains(&command), "{message}");
    check_peers(&mut cluster)?;

    // A supervisor restarts the member, and shows only the latest message.
    start_on(&mut cluster, &old)?;
    ensure!(last_message(&mut cluster)?.contains(OWN_WRITES));

    let file = cluster[FOUNDER].folder().join("saved.db");
    succeed(
        Command::new(&quorate().path).args(["snapshot", "save", "--data-dir"]).arg(&old).arg(&file),
    )?;
    let prepare = |data_dir: &Path, _| restore(&quorate(), &file, data_dir, &[]);
    let saved = Server::start_on(&quorate(), prepare)?;
    ensure!(Client::open(&saved.url())?.all(0)?[0].ends_with(b"29"));
    Ok(())
}

#[test]
fn writes_of_an_earlier_start_on_the_copy_are_not_denied() -> Outcome {
    let (mut cluster, old) = grown(false)?;
    write_alone(&mut cluster, &old)?;
    cluster.kill(FOUNDER)?;
    PEERS.into_iter().try_for_each(|peer| cluster.respawn(peer))?;
    start_on(&mut cluster, &old)?;
    let message = last_message(&mut cluster)?;
    ensure!(
        message.contains("acknowledged writes on its own") && message.contains("snapshot save"),
        "{message}"
    );
    check_peers(&mut cluster)
}

#[test]
fn restore_with_the_same_token_survives_the_old_peers() -> Outcome {
    let (mut cluster, _) = grown(false)?;
    let file = save(&cluster[FOUNDER])?;
    cluster.kill(FOUNDER)?;
    let restored = cluster[FOUNDER].folder().join("restored");
    let url = cluster[FOUNDER].peer_url();
    let flags = [
        "--name=m0".to_owned(),
        format!("--initial-advertise-peer-urls={url}"),
        format!("--initial-cluster=m0={url}"),
    ];
    restore(&quorate(), &file, &restored, &flags)?;
    start_on(&mut cluster, &restored)?;
    for peer in PEERS {
        cluster.wait_log(peer, "belongs to the cluster from before that restore")?;
    }
    until("both peers have refused it", || {
        Ok(cluster[FOUNDER].log().matches("has lost its data").count() >= 2)
    })?;
    cluster.wait_healthy(FOUNDER)?;
    Login::anonymous(&cluster[FOUNDER].url())?.put("key", "after the restore")?;
    check_peers(&mut cluster)
}

#[test]
fn copy_of_the_only_voter_exits_and_its_learner_stays() -> Outcome {
    const LEARNER: usize = 1;
    let mut cluster = Cluster::start_direct(&quorate(), 1)?;
    let client = Login::anonymous(&cluster[FOUNDER].url())?;
    let ports = Ports::free()?;
    let add = pb::MemberAddRequest { peer_ur_ls: vec![ports.peer_url()], is_learner: true };
    client.send("Cluster/MemberAdd", add)?;
    cluster.join(&quorate(), ports)?;
    cluster.wait_leader(LEARNER)?;
    let old = cluster[FOUNDER].folder().join("old");
    copy(&cluster[FOUNDER], &old)?;
    (0..20).try_for_each(|_| client.put("key", "after the copy"))?;
    let index = cluster.status(FOUNDER)?.raft_index;
    until("the learner has the writes", || {
        Ok(cluster.status(LEARNER)?.raft_applied_index >= index)
    })?;

    cluster.kill(FOUNDER)?;
    start_on(&mut cluster, &old)?;
    ensure!(last_message(&mut cluster)?.contains("is an older copy"));
    cluster.respawn(FOUNDER)?;
    cluster.wait_healthy(FOUNDER)?;
    cluster.check_running()
}
