//! The way back from a compressed store to the last release, and to release 0.7, which cannot read one.

use std::process::Command;
use std::time::Duration;

use quorate_harness::blocking::{Client, succeed};
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::{Program, Server};

use super::{Outcome, current, release_0_7, released};

const DEADLINE: Duration = Duration::from_secs(60);
/// The exit code for a data directory of a newer version.
const NEWER_FORMAT: i32 = 14;

/// Puts values that are large enough to be compressed, and returns the last revision.
fn put_large(server: &Server, prefix: &str) -> anyhow::Result<i64> {
    let client = Client::open(&server.url())?;
    (0..20).try_fold(0, |_, number| client.put(&format!("{prefix}{number}"), vec![number; 17_000]))
}

#[test]
fn versions_read_the_compressed_rows_of_each_other() -> Outcome {
    let mut server = Server::start(&Program::quorate(released()?).with(&["--quorate-compress"]))?;
    for (prefix, next_binary) in [("released", current()), ("current", released()?)] {
        let revision = put_large(&server, prefix)?;
        let expected = Client::open(&server.url())?.all(revision)?;
        // The stop flushes the rows.
        server.terminate()?;
        server.set_binary(&next_binary);
        server.restart()?;
        assert_eq!(server.metric("quorate_state_store_compressed")?, 1.0);
        assert!(Client::open(&server.url())?.all(revision)? == expected);
    }
    Ok(())
}

#[test]
fn release_0_7_refuses_a_compressed_store_until_it_is_defragmented() -> Outcome {
    let mut server = Server::start(&Program::quorate(release_0_7()?))?;
    put_large(&server, "plain")?;
    server.terminate()?;
    server.set_binary(&current());
    server.restart()?;
    let revision = put_large(&server, "compressed")?;
    let expected = Client::open(&server.url())?.all(revision)?;
    server.terminate()?;

    server.set_binary(&release_0_7()?);
    server.respawn()?;
    assert_eq!(server.wait_ended(DEADLINE)?, Some(NEWER_FORMAT), "{}", server.log());
    assert!(server.log().contains("start the version that wrote it"), "{}", server.log());

    server.set_binary(&current());
    server.respawn_with(&["--quorate-compress=false"])?;
    server.wait_healthy(DEADLINE)?;
    assert!(
        Client::open(&server.url())?.all(revision)? == expected,
        "the refusal has changed the data"
    );
    succeed(Command::new(current()).args([
        "ctl",
        "defrag",
        "--command-timeout=60s",
        "--endpoints",
        &server.url(),
    ]))?;
    assert_eq!(server.metric("quorate_state_store_compressed")?, 0.0);
    let revision = put_large(&server, "later")?;
    let expected = Client::open(&server.url())?.all(revision)?;
    server.kill()?;

    server.set_binary(&release_0_7()?);
    server.restart()?;
    assert!(Client::open(&server.url())?.all(revision)? == expected);
    Ok(())
}

#[test]
fn member_without_a_quorum_goes_back_to_0_7() -> Outcome {
    let mut cluster = Cluster::start_direct(&Program::quorate(release_0_7()?), 2)?;
    put_large(&cluster[0], "plain")?;
    let expected = Client::open(&cluster[0].url())?.all(0)?;
    (0..2).try_for_each(|member| cluster.kill(member))?;

    // The defragmentation writes the stored rows again, and the stop flushes those from the WAL.
    cluster.as_mut()[0].set_binary(&current());
    cluster.respawn(0)?;
    cluster.wait_log(0, "no connection to a peer")?;
    let endpoint = format!("--endpoints={}", cluster[0].url());
    succeed(Command::new(current()).args(["ctl", "defrag", "--command-timeout=60s", &endpoint]))?;
    assert_eq!(cluster.terminate(0)?, Some(0));

    cluster.as_mut()[0].set_binary(&release_0_7()?);
    (0..2).try_for_each(|member| cluster.respawn(member))?;
    cluster.wait_healthy(0)?;
    assert!(Client::open(&cluster[0].url())?.all(0)? == expected);
    Ok(())
}
