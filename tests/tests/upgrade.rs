//! Runs this version together with the binary of the last release, and checks that it refuses releases 0.7 and 0.1.
//!
//! ```sh
//! export QUORATE_RELEASED=$(tests/data/releases/build)
//! export QUORATE_RELEASED_0_1=$(tests/data/releases/build 164a0e3) QUORATE_RELEASED_0_7=$(tests/data/releases/build 6461eb0)
//! cargo test --workspace --test upgrade
//! ```
//!
//! `.ci/run` leaves two kinds of tests to `.ci/full`, by their names: those with a version like `_0_7`, and the slow ones
//! that end with `_with_all_settings`.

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
#[path = "upgrade/old_peers.rs"]
mod old_peers;
#[path = "upgrade/traces.rs"]
mod traces;
#[path = "upgrade/transfers.rs"]
mod transfers;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use quorate_harness::blocking;
use quorate_harness::load::{RetryingWriters, Session, connect};
use quorate_harness::login::{Login, verdict};
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::tls::TlsFiles;
use quorate_harness::process::{Program, START_DEADLINE, Server};
use quorate_harness::release::{Client, Fixture, Release, increments};
use quorate_harness::wait::poll;
use quorate_proto::etcdserverpb::HashKvRequest;
use quorate_proto::etcdserverpb::maintenance_client::MaintenanceClient;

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

/// Returns the binary that a variable names. `build` is the command that prints its path.
fn binary_in(variable: &str, build: &str) -> anyhow::Result<PathBuf> {
    let path = std::env::var_os(variable);
    Ok(path.with_context(|| format!("set {variable} to the path that `{build}` prints"))?.into())
}

fn released() -> anyhow::Result<PathBuf> {
    binary_in("QUORATE_RELEASED", "tests/data/releases/build")
}

/// Release 0.1 is the only release without process IDs.
fn release_0_1() -> anyhow::Result<PathBuf> {
    binary_in("QUORATE_RELEASED_0_1", "tests/data/releases/build 164a0e3")
}

fn release_0_7() -> anyhow::Result<PathBuf> {
    binary_in("QUORATE_RELEASED_0_7", "tests/data/releases/build 6461eb0")
}

/// Restarts a member with another binary.
fn replace(cluster: &mut Cluster, member: usize, binary: &Path) -> Outcome {
    ensure!(cluster.terminate(member)? == Some(0), "{}", cluster[member].log());
    cluster.as_mut()[member].set_binary(binary);
    cluster.restart(member)
}

/// Waits until each member serves new writes to a linearizable read.
fn wait_for_writes(cluster: &Cluster) -> Outcome {
    let wait_for = |url: &str, wanted: i64| {
        let mut found = Ok(0);
        let has_revision = poll(START_DEADLINE, POLL, || {
            found = Session::open(url)?.revision();
            Ok(found.as_ref().is_ok_and(|revision| *revision >= wanted))
        })?;
        ensure!(has_revision, "{url} lacks revision {wanted}: {found:?}");
        found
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
fn release_uses_the_increments_of_this_version() -> Outcome {
    let root = tempfile::tempdir()?;
    increments::record(&current(), root.path())?;
    increments::check(&released()?, root.path())
}

#[test]
fn rollback_after_kill_revives_no_key() -> Outcome {
    let mut server = Server::start(&quorate())?;
    let client = blocking::Client::open(&server.url())?;
    (0..10).try_for_each(|key| client.put(&format!("key{key}"), "first").map(drop))?;
    for (deleted, next_binary) in [(0..3, released()?), (3..6, current()), (6..9, current())] {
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

#[test]
fn rollbacks_raise_no_false_alarm() -> Outcome {
    let mut server = Server::start(&quorate())?;
    for round in 1..=6 {
        for (step, binary) in [(0, released()?), (1, current())] {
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
fn upgraded_data_from_0_1_on_opens_in_the_last_release() -> Outcome {
    for release in Release::all()? {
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
            for binary in [released()?, current()] {
                fixture.check(&fixture.start(&binary, &[])?)?;
            }
        }
    }
    Ok(())
}
