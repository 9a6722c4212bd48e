//! The way back from a compressed store to the last release, which cannot read one.

use std::process::Command;
use std::time::Duration;

use quorate_harness::blocking::{Client, succeed};
use quorate_harness::process::{Program, Server};

use super::{Outcome, current, released};

const DEADLINE: Duration = Duration::from_secs(60);
/// The exit code for a data directory of a newer version.
const NEWER_FORMAT: i32 = 14;

#[test]
fn release_refuses_a_compressed_store_until_it_is_defragmented() -> Outcome {
    let mut server = Server::start(&Program::quorate(released()?))?;
    let put_large = |server: &Server, prefix: &str| {
        let client = Client::open(&server.url())?;
        (0..20)
            .try_fold(0, |_, number| client.put(&format!("{prefix}{number}"), vec![number; 17_000]))
    };
    put_large(&server, "plain")?;
    server.terminate()?;
    server.set_binary(&current());
    server.respawn_with(&["--quorate-compress"])?;
    server.wait_healthy(DEADLINE)?;
    let revision = put_large(&server, "compressed")?;
    let expected = Client::open(&server.url())?.all(revision)?;
    server.terminate()?;

    server.set_binary(&released()?);
    server.respawn()?;
    assert_eq!(server.wait_ended(DEADLINE)?, Some(NEWER_FORMAT), "{}", server.log());
    assert!(server.log().contains("start the version that wrote it"), "{}", server.log());

    server.set_binary(&current());
    server.restart()?;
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

    server.set_binary(&released()?);
    server.restart()?;
    assert!(Client::open(&server.url())?.all(revision)? == expected);
    Ok(())
}
