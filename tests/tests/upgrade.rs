//! Runs this version together with the binary of the last release, and with those of releases 0.1 to 0.7.
//!
//! ```sh
//! export QUORATE_RELEASED=$(tests/releases/build)
//! export QUORATE_RELEASED_0_1=$(tests/releases/build 164a0e3) QUORATE_RELEASED_0_2=$(tests/releases/build 7b5244c)
//! export QUORATE_RELEASED_0_3=$(tests/releases/build 939d1c2) QUORATE_RELEASED_0_4=$(tests/releases/build 2bfc105)
//! export QUORATE_RELEASED_0_5=$(tests/releases/build 624bad3) QUORATE_RELEASED_0_6=$(tests/releases/build 8f59405)
//! export QUORATE_RELEASED_0_7=$(tests/releases/build 6461eb0)
//! cargo test --workspace --test upgrade
//! ```
//!
//! A test that needs an older release has a version like `_0_4` in its name, so that `.ci/run` can leave it to `.ci/full`.
//! That script also repeats the other tests with each of 0.2 to 0.7 as the last release.

#[path = "upgrade/archive.rs"]
mod archive;
#[path = "upgrade/compression.rs"]
mod compression;
#[path = "upgrade/divergence.rs"]
mod divergence;
#[path = "upgrade/full_store.rs"]
mod full_store;
#[path = "upgrade/leases.rs"]
mod leases;
#[path = "upgrade/traces.rs"]
mod traces;
#[path = "upgrade/transfers.rs"]
mod transfers;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use quorate_harness::blocking;
use quorate_harness::load::{RetryingWriters, Session, connect};
use quorate_harness::login::{Login, verdict};
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::tls::TlsFiles;
use quorate_harness::process::{Ports, Program, START_DEADLINE, Server};
use quorate_harness::release::{Client, Fixture, Release, copy, increments};
use quorate_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate_proto::etcdserverpb::{HashKvRequest, MemberAddRequest, RangeRequest};

type Outcome = anyhow::Result<()>;

const MEMBERS: usize = 3;
const WRITES_PER_LEADER: i64 = 50;
const POLL: Duration = Duration::from_millis(10);

fn current() -> PathBuf {
    env!("CARGO_BIN_EXE_tested-quorate").into()
}

fn quorate() -> Program {
    Program::quorate(current())
}

/// Keeps a store readable for releases before 0.8. They ignore the variable, but would refuse the flag.
fn uncompressed(program: Program) -> Program {
    program.wrapped(["env", "QUORATE_COMPRESS=false"].map(str::to_owned).into())
}

/// Returns the binary that a variable names. `build` is the command that prints its path.
fn binary_in(variable: &str, build: &str) -> anyhow::Result<PathBuf> {
    let path = std::env::var_os(variable);
    Ok(path.with_context(|| format!("set {variable} to the path that `{build}` prints"))?.into())
}

fn released() -> anyhow::Result<PathBuf> {
    binary_in("QUORATE_RELEASED", "tests/releases/build")
}

/// Release 0.1 has only level 1.
fn release_0_1() -> anyhow::Result<PathBuf> {
    binary_in("QUORATE_RELEASED_0_1", "tests/releases/build 164a0e3")
}

/// Release 0.2 has no encrypted backups.
fn release_0_2() -> anyhow::Result<PathBuf> {
    binary_in("QUORATE_RELEASED_0_2", "tests/releases/build 7b5244c")
}

/// Release 0.3 knows no owners, and no snapshots without a quorum.
fn release_0_3() -> anyhow::Result<PathBuf> {
    binary_in("QUORATE_RELEASED_0_3", "tests/releases/build 939d1c2")
}

/// Release 0.4 has no seals, repairs and order notes.
fn release_0_4() -> anyhow::Result<PathBuf> {
    binary_in("QUORATE_RELEASED_0_4", "tests/releases/build 2bfc105")
}

/// Release 0.5 has no increments of index files.
fn release_0_5() -> anyhow::Result<PathBuf> {
    binary_in("QUORATE_RELEASED_0_5", "tests/releases/build 624bad3")
}

fn release_0_6() -> anyhow::Result<PathBuf> {
    binary_in("QUORATE_RELEASED_0_6", "tests/releases/build 8f59405")
}

/// Release 0.7 neither compresses rows, nor compacts when its store is full.
fn release_0_7() -> anyhow::Result<PathBuf> {
    binary_in("QUORATE_RELEASED_0_7", "tests/releases/build 6461eb0")
}

/// Restarts a member with another binary.
fn replace(cluster: &mut Cluster, member: usize, binary: &Path) -> Outcome {
    ensure!(cluster.terminate(member)? == Some(0), "{}", cluster[member].log());
    cluster.as_mut()[member].set_binary(binary);
    cluster.restart(member)
}

/// Waits until each member serves new writes to a linearizable read.
fn wait_for_writes(cluster: &Cluster) -> Outcome {
    let deadline = Instant::now() + START_DEADLINE;
    let wait_for = |url: &str, wanted| loop {
        match Session::open(url)?.revision() {
            Ok(revision) if revision >= wanted => return Ok(revision),
            found => ensure!(Instant::now() < deadline, "{url} lacks revision {wanted}: {found:?}"),
        }
        std::thread::sleep(POLL);
    };
    let wanted = wait_for(&cluster[0].url(), 0)? + WRITES_PER_LEADER;
    cluster.urls().iter().try_for_each(|url| wait_for(url, wanted).map(drop))
}

/// Lets a follower lag until it needs a state snapshot. Its peers run the other version.
fn send_state_snapshot(cluster: &mut Cluster, follower: usize) -> Outcome {
    let received =
        |cluster: &Cluster| cluster[follower].log().matches("receiving a state snapshot").count();
    let before = received(cluster);
    cluster.kill(follower)?;
    Login::anonymous(&cluster[follower + 1].url())?.outrun_log()?;
    cluster.wait_wal_released(follower)?;
    cluster.restart(follower)?;
    ensure!(received(cluster) > before, "{}", cluster[follower].log());
    wait_for_writes(cluster)
}

#[test]
fn released_follower_catches_up_from_wal() -> Outcome {
    let mut cluster = Cluster::start_direct(&Program::quorate(released()?), MEMBERS)?;
    (1..MEMBERS).try_for_each(|member| replace(&mut cluster, member, &current()))?;
    cluster.kill(0)?;
    Login::anonymous(&cluster[1].url())?.outrun_log()?;
    cluster.restart(0)?;
    ensure!(!cluster[0].log().contains("state snapshot"), "{}", cluster[0].log());
    Ok(())
}

#[test]
fn rollbacks_raise_no_false_alarm() -> Outcome {
    alternate_without_alarm(&quorate(), &released()?)
}

/// Release 0.4 leaves the seal of the store outdated, or drops it.
#[test]
fn rollbacks_to_0_4_raise_no_alarm() -> Outcome {
    alternate_without_alarm(&uncompressed(quorate()), &release_0_4()?)
}

#[test]
fn release_uses_the_increments_of_this_version() -> Outcome {
    let root = tempfile::tempdir()?;
    increments::record(&current(), root.path())?;
    increments::check(&released()?, root.path())
}

#[test]
fn rollback_after_kill_revives_no_key() -> Outcome {
    roll_back_after_kill(released()?)
}

/// Release 0.5 takes the increments of an index file for incomplete files, and removes them.
#[test]
fn rollback_to_0_5_after_kill_revives_no_key() -> Outcome {
    roll_back_after_kill(release_0_5()?)
}

fn roll_back_after_kill(release: PathBuf) -> Outcome {
    let mut server = Server::start(&quorate())?;
    let client = blocking::Client::open(&server.url())?;
    (0..10).try_for_each(|key| client.put(&format!("key{key}"), "first").map(drop))?;
    for (deleted, next_binary) in [(0..3, release), (3..6, current()), (6..9, current())] {
        let client = blocking::Client::open(&server.url())?;
        for key in deleted {
            client.delete(&format!("key{key}"))?;
            client.compact(client.put("key9", "later")?, true)?;
        }
        let expected = client.all(0)?;
        server.kill()?;
        server.set_binary(&next_binary);
        server.restart()?;
        ensure!(blocking::Client::open(&server.url())?.all(0)? == expected);
    }
    ensure!(!server.log().contains("cannot use an index file"), "{}", server.log());
    Ok(())
}

fn alternate_without_alarm(program: &Program, release: &Path) -> Outcome {
    let mut server = Server::start(program)?;
    for round in 1..=6 {
        for (step, binary) in [(0, release.to_owned()), (1, current())] {
            if round % 2 == 0 { server.kill() } else { server.terminate().map(drop) }?;
            server.set_binary(&binary);
            server.restart()?;
            let mut session = Session::open(&server.url())?;
            Client::open(&server)?.write_history(10 * round + step)?;
            if round > 2 {
                session.compact(round > 3)?;
            }
            if round > 4 || step == 1 {
                Login::anonymous(&server.url())?.send("Maintenance/Defragment", ())?;
            }
        }
    }
    ensure!(!server.log().contains("corrupt"), "{}", server.log());
    Ok(())
}

#[test]
fn versions_repair_each_other() -> Outcome {
    for [donor, receiver] in [[released()?, current()], [current(), released()?]] {
        let mut cluster = Cluster::start_direct(&Program::quorate(donor).patient(), MEMBERS)?;
        Client::open(&cluster[0])?.write_history(1)?;
        let expected = Client::open(&cluster[0])?.contents()?;
        cluster.kill(0)?;
        std::fs::write(cluster[0].data_dir().join("member/state.redb"), "corrupt")?;
        cluster.as_mut()[0].set_binary(&receiver);
        cluster.restart(0)?;
        assert_eq!(Client::open(&cluster[0])?.contents()?, expected);
    }
    Ok(())
}

#[test]
fn members_from_0_4_donate_once_they_agree() -> Outcome {
    let program = uncompressed(Program::quorate(release_0_4()?)).patient();
    let mut cluster = Cluster::start_direct(&program, MEMBERS)?;
    Client::open(&cluster[0])?.write_history(10)?;
    replace(&mut cluster, 1, &current())?;
    cluster.kill(0)?;
    std::fs::write(cluster[0].data_dir().join("member/state.redb"), "corrupt")?;
    cluster.as_mut()[0].set_binary(&current());
    cluster.respawn(0)?;
    cluster.wait_log(0, "was not compared since its upgrade")?;
    cluster.wait_log(0, "needs version 0.5")?;
    cluster.kill(0)?;
    replace(&mut cluster, 2, &current())?;
    cluster.restart(0)?;
    replace(&mut cluster, 0, &release_0_4()?)
}

#[test]
fn users_never_reach_release_0_1() -> Outcome {
    let old = Program::quorate(release_0_1()?).patient();
    let mut cluster = Cluster::start_direct(&old, MEMBERS)?;
    (0..2).try_for_each(|member| replace(&mut cluster, member, &current()))?;
    cluster.move_leader(0)?;
    let client = Login::anonymous(&cluster[0].url())?;
    let refusal = verdict(client.add_user("root"));
    ensure!(refusal.contains("(m2) runs release 0.1"), "{refusal}");
    // These requests change nothing, so they must stay out of the Raft log.
    assert_eq!(
        ["Auth/AuthEnable", "Auth/AuthDisable"].map(|method| verdict(client.send(method, ()))),
        ["root user does not exist", "ok"]
    );
    Login::anonymous(&cluster[2].url())?.put("k", "v")?;

    replace(&mut cluster, 2, &current())?;
    let root = Login::secure(&cluster[0].url())?;
    root.at(&cluster[2].url())?.put("k", "v")?;
    let (ports, deadline) = (Ports::free()?, Instant::now() + START_DEADLINE);
    let learner = MemberAddRequest { peer_ur_ls: vec![ports.peer_url()], is_learner: true };
    // The leader adds members only some seconds after a restart of a peer.
    while let Err(error) = root.send("Cluster/MemberAdd", learner.clone()) {
        ensure!(Instant::now() < deadline, error);
        std::thread::sleep(10 * POLL);
    }
    cluster.join(&old, ports)?;
    cluster.wait_log(3, "supports only level 1")?;
    replace(&mut cluster, 3, &current())?;

    for member in [2, 3] {
        cluster.kill(member)?;
        cluster.as_mut()[member].set_binary(&release_0_1()?);
        cluster.respawn(member)?;
        assert_eq!(cluster.wait_ended(member, START_DEADLINE)?, Some(14));
    }
    cluster.as_mut()[2].set_binary(&current());
    cluster.restart(2)?;
    Login::of("shop", &cluster[2].url())?.put("shop/a", "v")
}

#[test]
fn roll_and_rollback_lose_no_write() -> Outcome {
    let program = Program::quorate(released()?).patient().with(&["--max-wals=1"]);
    roll_and_roll_back(Cluster::start(&program, MEMBERS)?, |_, _| Ok(()))
}

/// All clients are `root` by their certificate, unless they log in.
#[test]
fn roll_and_rollback_keep_tls_and_users() -> Outcome {
    let files = TlsFiles::new()?;
    let program =
        Program::quorate(released()?).patient().with(&["--max-wals=1", "--bcrypt-cost=4"]);
    let cluster = Cluster::start_direct(&program.with_tls(&files), MEMBERS)?;
    Login::secure(&cluster[0].url())?;
    let mut users = vec!["shop".to_owned()];
    roll_and_roll_back(cluster, |cluster, replaced| {
        let url = cluster[replaced].url();
        let added = format!("user{}", users.len());
        Login::of("root", &url)?.add_user(&added)?;
        users.push(added);
        for user in &users {
            // Members of both versions accept a token of the replaced member, and limit it to the user's keys.
            let login = Login::of(user, &url)?;
            for url in cluster.urls() {
                let login = login.at(&url)?;
                let put = |key: &str| verdict(login.put(key, "v"));
                assert_eq!(
                    [put(&format!("{user}/a")), put("other/a")],
                    ["ok", "permission denied"]
                );
            }
        }
        Ok(())
    })
}

/// Replaces each member by this version, and then by the last release, while clients write.
///
/// `check` gets the cluster and the replaced member after each step.
fn roll_and_roll_back(
    mut cluster: Cluster,
    mut check: impl FnMut(&Cluster, usize) -> Outcome,
) -> Outcome {
    let writers = RetryingWriters::start(&cluster.urls())?;
    wait_for_writes(&cluster)?;
    for (round, binary) in (2..).zip([current(), released()?]) {
        for member in 0..MEMBERS {
            replace(&mut cluster, member, &binary)?;
            // Both versions lead each mixed cluster.
            for leader in [member, (member + 1) % MEMBERS] {
                cluster.move_leader(leader)?;
                wait_for_writes(&cluster)?;
            }
            if member == 0 {
                send_state_snapshot(&mut cluster, member)?;
            }
            // A follower forwards leases, deletions and a transaction to a leader of the other version.
            Client::open(&cluster[member])?.write_history(10 * round + i64::try_from(member)?)?;
            check(&cluster, member)?;
        }
    }
    let written = writers.stop()?;
    cluster.check_running()?;
    let revision = Session::open(&cluster[0].url())?.revision()?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let mut hashes = Vec::new();
        for url in cluster.urls() {
            written.check(&url).await?;
            let mut member = MaintenanceClient::new(connect(&url).await?);
            hashes.push(member.hash_kv(HashKvRequest { revision }).await?.into_inner().hash);
        }
        ensure!(hashes == [hashes[0]; MEMBERS], "members differ: {hashes:?}");
        Ok(())
    })
}

#[test]
fn upgraded_data_opens_back_to_0_1() -> Outcome {
    for release in Release::all()? {
        // Data that began before release 0.2 also goes back to 0.1.
        let mut older = if release.has_users() { Vec::new() } else { vec![release_0_1()?] };
        older.extend([release_0_2()?, release_0_3()?, release_0_4()?, release_0_5()?]);
        older.extend([release_0_6()?, release_0_7()?, released()?]);
        let unpacked = release.unpack()?;
        for case in release.cases() {
            println!("checking {} {case}", release.name);
            let fixture = Fixture::new(unpacked.path(), case)?;
            if !release.has_users() {
                // A user may have tried release 0.1 first. Even if that start failed, the data has to open.
                drop(fixture.start(&release_0_1()?, &[]));
            }
            let members = fixture.start(&current(), &[])?;
            fixture.check(&members)?;
            fixture.extend(&members[0])?;
            drop(members);
            // A compressed store goes back only to release 0.8.
            let first = if *case == "compressed" { older.len() - 1 } else { 0 };
            for binary in &older[first..] {
                fixture.check(&fixture.start(binary, &[])?)?;
                // The next release has to open files that this version wrote last.
                fixture.check(&fixture.start(&current(), &[])?)?;
            }
        }
    }
    Ok(())
}

/// Release 0.1 reads and changes only the identity outside of `member`.
#[test]
fn identity_follows_rollbacks_to_0_1() -> Outcome {
    let restart = |server: &mut Server, binary: PathBuf, flags: &[&str]| {
        server.kill()?;
        server.set_binary(&binary);
        server.respawn_with(flags)?;
        server.wait_healthy(START_DEADLINE)?;
        let (reply, _) = Session::open(&server.url())?
            .range(RangeRequest { key: "k".into(), ..Default::default() })?;
        anyhow::Ok((reply.header.context("a header")?.cluster_id, reply.count))
    };
    let mut source = Server::start(&Program::quorate(release_0_1()?))?;
    Session::open(&source.url())?.put("k".into(), "v".into())?;
    let first = restart(&mut source, current(), &[])?;
    source.kill()?;

    let mut server = Server::start(&Program::quorate(release_0_1()?))?;
    server.kill()?;
    let (data_dir, member) = (server.data_dir().to_owned(), server.data_dir().join("member"));
    let swap = |server: &mut Server| {
        server.kill()?;
        std::fs::remove_dir_all(&member)?;
        copy(&source.data_dir().join("member"), &data_dir)
    };
    swap(&mut server)?;
    assert_eq!(restart(&mut server, current(), &[])?, first);
    assert_eq!(restart(&mut server, release_0_1()?, &[])?, first);
    let forced = restart(&mut server, release_0_1()?, &["--force-new-cluster"])?;
    ensure!(forced.0 != first.0 && forced.1 == 1);
    assert_eq!(restart(&mut server, current(), &[])?, forced);
    assert_eq!(restart(&mut server, release_0_1()?, &[])?, forced);
    // This copy has the same incarnation, but has never left its cluster.
    swap(&mut server)?;
    assert_eq!(restart(&mut server, current(), &[])?, first);
    Ok(())
}

/// Members of release 0.1 accept any caller with the right IDs.
#[test]
fn copy_greets_no_member_of_0_1() -> Outcome {
    let mut cluster = Cluster::start_direct(&Program::quorate(release_0_1()?), MEMBERS)?;
    cluster.terminate(0)?;
    let mut copy = Server::create(&Program::quorate(current()), Ports::free()?, |data_dir, _| {
        let mut cp = std::process::Command::new("cp");
        ensure!(cp.arg("-a").arg(cluster[0].data_dir()).arg(data_dir).status()?.success());
        Ok(())
    })?;
    copy.wait_log("cannot reach this member at its listed peer URL", START_DEADLINE)?;
    cluster.restart(0)?;
    copy.wait_log("another process answers at the peer URL of this member", START_DEADLINE)?;
    ensure!(!copy.log().contains("connected to a peer"), "{}", copy.log());
    Ok(())
}
