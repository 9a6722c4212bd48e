//! The difference in `HashKV` that `docs/compatibility.md` states.

use quorate_harness::blocking::Client;
use quorate_harness::process::{Program, Server};

use super::{Outcome, etcd, quorate};

/// The hashes at a revision that has deleted a key. Only `current` is asked without that revision.
#[derive(Debug, PartialEq)]
struct Hashes {
    before_compaction: u32,
    after_compaction: u32,
    current: u32,
    after_restart: u32,
}

fn hashes(program: &Program, deletes_last_key: bool) -> anyhow::Result<Hashes> {
    let mut server = Server::start(program)?;
    let client = Client::open(&server.url())?;
    if !deletes_last_key {
        client.put("other", "1")?;
    }
    client.compact(client.put("a", "1")?, true)?;
    client.delete("a")?;
    let revision = client.hash(0)?.hash_revision;
    let before_compaction = client.hash(revision)?.hash;
    client.compact(revision, true)?;
    let (after_compaction, current) = (client.hash(revision)?.hash, client.hash(0)?.hash);
    // etcd would wait for the connection.
    drop(client);
    server.terminate()?;
    server.restart()?;
    let after_restart = Client::open(&server.url())?.hash(revision)?.hash;
    Ok(Hashes { before_compaction, after_compaction, current, after_restart })
}

#[test]
fn only_compaction_of_empty_store_differs() -> Outcome {
    assert_eq!(hashes(&quorate(), false)?, hashes(&etcd()?, false)?);
    let (ours, theirs) = (hashes(&quorate(), true)?, hashes(&etcd()?, true)?);
    assert_ne!(theirs.after_compaction, theirs.before_compaction);
    assert_eq!(ours, Hashes { after_compaction: theirs.before_compaction, ..theirs });
    Ok(())
}
