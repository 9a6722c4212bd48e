//! Members of releases 0.7 and 0.1 beside this version. Each side refuses the other, and keeps its data.

use std::path::Path;

use anyhow::Context as _;
use quorate_harness::login::Login;
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::{Ports, Program, START_DEADLINE};
use quorate_harness::release::{Client, copy};
use quorate_proto::etcdserverpb::MemberAddRequest;

use super::{MEMBERS, Outcome, current, quorate, release_0_1, release_0_7};

/// A part of the refusal.
const REFUSAL: &str = "work only with release";

/// Kills a member, and starts it with another binary, without waiting.
fn switch(cluster: &mut Cluster, member: usize, binary: &Path) -> Outcome {
    cluster.kill(member)?;
    cluster.as_mut()[member].set_binary(binary);
    cluster.respawn(member)
}

/// Writes more history once a member serves, and returns all contents.
fn write(cluster: &mut Cluster, member: usize, round: i64) -> anyhow::Result<String> {
    cluster.wait_healthy(member)?;
    let client = Client::open(&cluster[member])?;
    client.write_history(round)?;
    client.contents()
}

fn check_contents(cluster: &mut Cluster, members: usize, expected: &str) -> Outcome {
    for member in 0..members {
        cluster.wait_healthy(member)?;
        assert_eq!(Client::open(&cluster[member])?.contents()?, expected, "member {member}");
    }
    Ok(())
}

fn revision(cluster: &Cluster, member: usize) -> anyhow::Result<i64> {
    Ok(cluster.status(member)?.header.context("no header")?.revision)
}

/// Starts a cluster whose members all have the same history, and returns its revision too.
fn start(binary: &Path) -> anyhow::Result<(Cluster, i64)> {
    let program = Program::quorate(binary.to_owned()).patient();
    let mut cluster = Cluster::start_direct(&program, MEMBERS)?;
    let contents = write(&mut cluster, 0, 1)?;
    check_contents(&mut cluster, MEMBERS, &contents)?;
    let revision = revision(&cluster, 0)?;
    Ok((cluster, revision))
}

/// Tries a rolling upgrade twice. The first attempt is taken back, and the second ends with a full stop.
fn skip_releases(old: &Path, release: &str) -> Outcome {
    let (mut cluster, before) = start(old)?;
    cluster.move_leader(1)?;
    switch(&mut cluster, 0, &current())?;
    cluster.wait_log(0, &format!("runs release {release}, but"))?;
    cluster.wait_log(0, "refused a peer of an old release")?;
    let contents = write(&mut cluster, 1, 2)?;
    assert!(revision(&cluster, 0)? <= before, "an old leader has reached the upgraded member");
    // The stop flushes the store, which must stay in the format of the old release.
    assert_eq!(cluster.terminate(0)?, Some(0));
    cluster.as_mut()[0].set_binary(old);
    cluster.respawn(0)?;
    check_contents(&mut cluster, MEMBERS, &contents)?;

    switch(&mut cluster, 0, &current())?;
    let contents = write(&mut cluster, 1, 3)?;
    cluster.check_running()?;
    for member in 0..MEMBERS {
        assert_eq!(cluster.terminate(member)?, Some(0));
        cluster.as_mut()[member].set_binary(&current());
    }
    (0..MEMBERS).try_for_each(|member| cluster.respawn(member))?;
    check_contents(&mut cluster, MEMBERS, &contents)
}

#[test]
fn cluster_of_0_7_refuses_a_roll_and_upgrades_by_a_full_stop() -> Outcome {
    skip_releases(&release_0_7()?, "0.7")
}

#[test]
fn cluster_of_0_1_refuses_a_roll_and_upgrades_by_a_full_stop() -> Outcome {
    skip_releases(&release_0_1()?, "0.1")
}

/// Upgrades the majority, which then serves without the last member.
fn leave_one_behind(old: &Path) -> Outcome {
    let (mut cluster, before) = start(old)?;
    (0..2).try_for_each(|member| switch(&mut cluster, member, &current()))?;
    let contents = write(&mut cluster, 0, 2)?;
    (0..2).try_for_each(|member| cluster.wait_log(member, REFUSAL))?;
    assert_eq!(revision(&cluster, 2)?, before);
    cluster.check_running()?;

    switch(&mut cluster, 2, &current())?;
    check_contents(&mut cluster, MEMBERS, &contents)
}

#[test]
fn last_member_of_0_7_catches_up_after_its_upgrade() -> Outcome {
    leave_one_behind(&release_0_7()?)
}

#[test]
fn last_member_of_0_1_catches_up_after_its_upgrade() -> Outcome {
    leave_one_behind(&release_0_1()?)
}

#[test]
fn join_between_0_7_and_this_version_waits_for_an_upgrade() -> Outcome {
    let old = Program::quorate(release_0_7()?);
    for (first, joining, outdated) in [(&old, &quorate(), 0), (&quorate(), &old, 1)] {
        let mut cluster = Cluster::start_direct(first, 1)?;
        let contents = write(&mut cluster, 0, 1)?;
        let ports = Ports::free()?;
        let learner = MemberAddRequest { peer_ur_ls: vec![ports.peer_url()], is_learner: true };
        Login::anonymous(&cluster[0].url())?.send("Cluster/MemberAdd", learner)?;
        cluster.join(joining, ports)?;
        cluster.wait_log(1 - outdated, REFUSAL)?;
        assert!(revision(&cluster, 1).unwrap_or(0) <= 1, "the new member has got keys");

        switch(&mut cluster, outdated, &current())?;
        check_contents(&mut cluster, 1, &contents)?;
        cluster.wait_leader(1)?;
    }
    Ok(())
}

/// An only voter needs no quorum, so the refusal alone would let it serve beside its peers.
#[test]
fn rolled_back_only_voter_exits_between_0_7_and_this_version() -> Outcome {
    let old = release_0_7()?;
    for (of_copy, of_peers) in [(&current(), &old), (&old, &current())] {
        let program = Program::quorate(old.clone());
        let mut cluster = Cluster::start_direct(&program, 1)?;
        let (data_dir, saved) = (cluster[0].data_dir().to_owned(), tempfile::tempdir()?);
        cluster.terminate(0)?;
        copy(&data_dir, saved.path())?;
        cluster.restart(0)?;
        let ports = Ports::free()?;
        let voter = MemberAddRequest { peer_ur_ls: vec![ports.peer_url()], is_learner: false };
        Login::anonymous(&cluster[0].url())?.send("Cluster/MemberAdd", voter)?;
        cluster.join(&program, ports)?;
        cluster.wait_healthy(1)?;
        cluster.move_leader(1)?;
        write(&mut cluster, 1, 1)?;

        cluster.kill(0)?;
        switch(&mut cluster, 1, of_peers)?;
        std::fs::remove_dir_all(&data_dir)?;
        std::fs::create_dir(&data_dir)?;
        copy(&saved.path().join("data/."), &data_dir)?;
        cluster.as_mut()[0].set_binary(of_copy);
        cluster.respawn(0)?;
        assert_eq!(cluster.wait_ended(0, START_DEADLINE)?, Some(24), "{}", cluster[0].log());
        cluster.as_mut()[1].check_running()?;
    }
    Ok(())
}

#[test]
fn repair_between_0_7_and_this_version_waits_for_an_upgrade() -> Outcome {
    for (donor, receiver, outdated) in
        [(release_0_7()?, current(), 1..MEMBERS), (current(), release_0_7()?, 0..1)]
    {
        let (mut cluster, _) = start(&donor)?;
        let contents = Client::open(&cluster[1])?.contents()?;
        cluster.kill(0)?;
        let store = cluster[0].data_dir().join("member/state.redb");
        std::fs::write(&store, "corrupt")?;
        cluster.as_mut()[0].set_binary(&receiver);
        cluster.respawn(0)?;
        cluster.wait_log(0, REFUSAL)?;
        // The member does not give up with code 22, which would call for the replacement of its disk.
        cluster.wait_log(0, "no peer has given its state")?;
        assert_eq!(std::fs::read(&store)?, b"corrupt");

        for member in outdated {
            switch(&mut cluster, member, &current())?;
        }
        check_contents(&mut cluster, MEMBERS, &contents)?;
    }
    Ok(())
}
