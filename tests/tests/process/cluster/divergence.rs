//! With default settings, a member whose state differs from that of a majority stops, and keeps its data.
//!
//! The server has no hook for a wrong result. Instead, a member starts from a backup with a hidden difference, so that a
//! later entry has other effects on it than on its peers.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::ensure;
use quorate_harness::blocking::{Client, succeed};
use quorate_harness::load::RetryingWriters;
use quorate_harness::login::Login;
use quorate_harness::process::Server;
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::different::{Backup, put_if_right, restore};
use quorate_harness::wait::until;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::member_exit::OWN_WRITES_PHRASE;

use crate::disasters::copies::copy;
use crate::{Outcome, quorate, runtime};

const DEADLINE: Duration = Duration::from_secs(60);
const DIVERGED_PEERS: &str = "quorate_diverged_peers";
const LEASE_ID: i64 = 7;

/// Waits for the exit after which no supervisor or operator deletes the member's data, and returns its message.
fn verdict(cluster: &mut Cluster, member: usize) -> anyhow::Result<String> {
    let code = cluster.wait_ended(member, DEADLINE)?;
    let log = cluster[member].log();
    let message = log.lines().last().unwrap_or_default();
    ensure!(code == Some(24) && message.contains(OWN_WRITES_PHRASE), "{code:?}: {log}");
    Ok(message.to_owned())
}

fn wait_diverged_peers(server: &Server, count: f64) -> Outcome {
    until("the metric counts the diverged peers", || Ok(server.metric(DIVERGED_PEERS)? == count))
}

/// Starts the last of `count` members on `wrong`, and the others on `right`. Only the last may stop after `reveal`.
fn check_last_member_stops(
    count: usize,
    leader: usize,
    [right, wrong]: [&Backup; 2],
    reveal: impl Fn(&Login) -> Outcome,
) -> Outcome {
    let last = count - 1;
    let mut backups = vec![right; count];
    backups[last] = wrong;
    let mut cluster = Cluster::start_restored(&quorate(), &backups)?;
    cluster.move_leader(leader)?;
    let urls = cluster.urls();
    let writers = RetryingWriters::start(&urls[..last])?;
    reveal(&Login::anonymous(&urls[0])?)?;
    ensure!(verdict(&mut cluster, last)?.contains("this member has diverged"));

    let written = writers.stop()?;
    cluster.leader_among(&cluster.others(last))?;
    for member in cluster.others(last) {
        Login::anonymous(&urls[member])?.put("after", "the verdict")?;
        runtime()?.block_on(written.check(&urls[member]))?;
        wait_diverged_peers(&cluster[member], 0.0)?;
    }
    Ok(())
}

#[test]
fn follower_or_leader_that_drops_a_put_stops() -> Outcome {
    let right = Backup::of_value(&quorate(), "right")?;
    let wrong = Backup::of_value(&quorate(), "wrong")?;
    check_last_member_stops(3, 0, [&right, &wrong], put_if_right)?;
    check_last_member_stops(5, 4, [&right, &wrong], put_if_right)
}

#[test]
fn leader_that_drops_a_revocation_stops() -> Outcome {
    let grant = pb::LeaseGrantRequest { id: LEASE_ID, ttl: 600 };
    let right = Backup::after(&quorate(), |client| client.send("Lease/LeaseGrant", grant))?;
    let wrong = Backup::after(&quorate(), |_| Ok(()))?;
    let revoke = pb::LeaseRevokeRequest { id: LEASE_ID };
    check_last_member_stops(3, 2, [&right, &wrong], |client| {
        client.send("Lease/LeaseRevoke", revoke)
    })
}

#[test]
fn follower_that_keeps_a_deleted_user_stops() -> Outcome {
    let right = Backup::after(&quorate(), |client| client.add_user("ann"))?;
    let wrong = Backup::after(&quorate(), |client| client.add_user("bob"))?;
    check_last_member_stops(3, 0, [&right, &wrong], |client| {
        client.send("Auth/UserDelete", pb::AuthUserDeleteRequest { name: "ann".to_owned() })
    })
}

/// Returns the values that the command in a member's last message saves.
fn saved_rows(server: &Server, message: &str) -> anyhow::Result<Vec<bytes::Bytes>> {
    let data_dir = server.data_dir();
    let command = format!("quorate snapshot save --data-dir {} FILE", data_dir.display());
    ensure!(message.contains(&command) && message.contains("member remove"), "{message}");
    let file = server.folder().join("saved.db");
    let mut save = Command::new(&quorate().path);
    succeed(save.args(["snapshot", "save", "--data-dir"]).arg(data_dir).arg(&file))?;
    let prepare = |data_dir: &Path, _| restore(&quorate(), &file, data_dir, &[]);
    Client::open(&Server::start_on(&quorate(), prepare)?.url())?.all(0)
}

#[test]
fn compaction_reveals_older_keys_and_only_a_person_lifts_the_verdict() -> Outcome {
    let mut cluster = Cluster::start_different(&quorate())?;
    let client = Client::open(&cluster[0].url())?;
    client.compact(client.put("other", "value")?, false)?;
    verdict(&mut cluster, 2)?;

    // The next start needs no peer to refuse.
    (0..2).try_for_each(|member| cluster.kill(member))?;
    cluster.respawn(2)?;
    let message = verdict(&mut cluster, 2)?;
    ensure!(saved_rows(&cluster[2], &message)?[0].ends_with(b"wrong"));

    let markers = format!("{}/member/rolled-back-*", cluster[2].data_dir().display());
    ensure!(message.contains(&format!("delete {markers}")), "{message}");
    succeed(Command::new("sh").arg("-c").arg(format!("rm {markers}")))?;
    (0..2).try_for_each(|member| cluster.respawn(member))?;
    cluster.respawn_with(2, &["--quorate-divergence-check=false"])?;
    (0..3).try_for_each(|member| cluster.wait_healthy(member))?;
    put_if_right(&Login::anonymous(&cluster[0].url())?)?;

    // A member without the check is not judged. Its peers' restart takes longer than a verdict would.
    for member in 0..2 {
        cluster.terminate(member)?;
        cluster.restart(member)?;
    }
    ensure!(Client::open(&cluster[2].url())?.all(0)?[0].ends_with(b"wrong"));
    Ok(())
}

#[test]
fn two_members_that_differ_go_on_until_a_third_decides() -> Outcome {
    let right = Backup::of_value(&quorate(), "right")?;
    let wrong = Backup::of_value(&quorate(), "wrong")?;
    let mut cluster = Cluster::start_restored(&quorate(), &[&right, &right, &wrong])?;
    cluster.move_leader(0)?;
    cluster.terminate(1)?;
    let client = Login::anonymous(&cluster[0].url())?;
    put_if_right(&client)?;
    wait_diverged_peers(&cluster[0], 1.0)?;
    wait_diverged_peers(&cluster[2], 1.0)?;
    client.put("without", "a verdict")?;

    cluster.respawn(1)?;
    verdict(&mut cluster, 2)?;
    wait_diverged_peers(&cluster[0], 0.0)?;
    client.put("after", "the verdict")
}

#[test]
fn three_different_members_all_go_on() -> Outcome {
    let [one, two, three] = ["1", "2", "3"].map(|value| Backup::of_value(&quorate(), value));
    let mut cluster = Cluster::start_restored(&quorate(), &[&one?, &two?, &three?])?;
    let client = Client::open(&cluster[0].url())?;
    client.compact(client.put("other", "value")?, false)?;
    (0..3).try_for_each(|member| wait_diverged_peers(&cluster[member], 2.0))?;
    for url in cluster.urls() {
        Client::open(&url)?.put("without", "a verdict")?;
    }
    cluster.check_running()
}

#[test]
fn member_outlives_a_reverted_majority_with_its_data() -> Outcome {
    const KEYS: usize = 20;
    const INTACT: usize = 2;
    let mut cluster = Cluster::start_direct(&quorate(), 3)?;
    cluster.move_leader(INTACT)?;
    let copies = [0, 1].map(|member| cluster[member].folder().join("old"));
    (0..2).try_for_each(|member| copy(&cluster[member], &copies[member]))?;
    let client = Client::open(&cluster[INTACT].url())?;
    (0..KEYS).try_for_each(|number| client.put(&format!("lost/{number}"), "value").map(drop))?;
    (0..3).try_for_each(|member| cluster.kill(member))?;

    for (member, old) in copies.iter().enumerate() {
        cluster.respawn_with(member, &[&format!("--data-dir={}", old.display())])?;
    }
    (0..2).try_for_each(|member| cluster.wait_healthy(member))?;
    let client = Client::open(&cluster[0].url())?;
    (0..3 * KEYS).try_for_each(|_| client.put("new", "value").map(drop))?;

    cluster.respawn(INTACT)?;
    let url = cluster[INTACT].url();
    let mut reads = Vec::new();
    until("the intact member exits", || {
        reads.extend(Client::open(&url).and_then(|client| client.all(0)));
        Ok(cluster.as_mut()[INTACT].check_running().is_err())
    })?;
    ensure!(reads.is_empty(), "the member has answered linearizable reads: {reads:?}");

    cluster.respawn(INTACT)?;
    let message = verdict(&mut cluster, INTACT)?;
    ensure!(message.contains("older copies of their disks"), "{message}");
    ensure!(saved_rows(&cluster[INTACT], &message)?.len() == KEYS);
    client.put("after", "the verdict").map(drop)
}
