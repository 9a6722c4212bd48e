//! The way back from a compressed store to the last release.

use quorate_harness::blocking::Client;
use quorate_harness::process::{Program, Server};

use super::{Outcome, current, released};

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
