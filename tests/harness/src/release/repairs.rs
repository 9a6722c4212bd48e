//! Records a member that has found its state store corrupt, and the salvage of that store.
//! Checks that a binary reads repair markers, seals, and the mark of a lossy salvage.
//!
//! ```text
//! marked/m0                    a member with a corrupt value, and with its marker `member/repair.json`
//! marked/m1, m2                intact members
//! marked/contents              the contents before the corruption
//! salvaged/snapshot.db         the salvage of `marked/m0`, which lacks the corrupt value
//! salvaged/snapshot.db.json    its manifest, which records the loss
//! ```

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::{Client, Fixture, copy, run};
use crate::process::{START_DEADLINE, Server, run_to_end};
use crate::wait::poll;

const STORE: &str = "m0/member/state.redb";
const MARKER: &str = "m0/member/repair.json";
/// A part of the large value that [`Client::write_history`] puts.
const VALUE_PART: [u8; 4096] = [b'v'; 4096];

/// Lets a binary write `marked` in `root`.
pub fn record(binary: &Path, root: &Path) -> Result<()> {
    let fixture = Fixture::new(root, "marked")?;
    // With this flag, the members also write `member/revision-ages`.
    let mut members = fixture.start(binary, &["--auto-compaction-retention=1h"])?;
    Client::open(&members[0])?.write_history(1)?;
    fs::write(fixture.contents_path(), Client::open(&members[0])?.contents()?)?;
    fixture.check(&members)?;

    // The repair cannot begin while the other members lack a quorum.
    for member in [2, 0] {
        ensure!(members[member].terminate()? == Some(0));
    }
    let mut store = fs::read(fixture.dir.join(STORE))?;
    for page in store.chunks_mut(VALUE_PART.len()).filter(|page| **page == VALUE_PART) {
        page[0] ^= 1;
    }
    fs::write(fixture.dir.join(STORE), store)?;

    // A start does not read that value, but a client does.
    members[0].restart()?;
    ensure!(Client::open(&members[0])?.contents().is_err(), "the value is intact");
    let is_in_time =
        poll(START_DEADLINE, Duration::from_millis(50), || Ok(fixture.dir.join(MARKER).exists()))?;
    ensure!(is_in_time, "the member has no marker: {}", members[0].log());
    Ok(())
}

/// Checks that the marker alone makes a binary repair the member, before any read meets the corrupt value.
pub fn check_marker(binary: &Path, root: &Path) -> Result<()> {
    let fixture = Fixture::new(root, "marked")?;
    let mut members = fixture.spawn(binary, fixture.members(), &[])?;
    // A member that can run asks for a state only once in each start. So its donors start first.
    members[0].kill()?;
    members[1..].iter_mut().try_for_each(|donor| donor.wait_healthy(START_DEADLINE))?;
    members[0].restart()?;
    let log = members[0].log();
    ensure!(log.contains("repaired the state store"), "{log}");
    // An unreadable marker would cause a repair too.
    ensure!(!log.contains("repair.json"), "{log}");
    fixture.check(&members)
}

/// Lets a binary write `salvaged` in `root`. Call [`record`] first.
pub fn record_salvage(binary: &Path, root: &Path) -> Result<()> {
    // The salvage reads a copy, so that `marked` stays as the member has left it.
    let scratch = tempfile::tempdir()?;
    copy(&root.join("marked/m0"), scratch.path())?;
    let fixture = Fixture::new(root, "salvaged")?;
    fs::create_dir(&fixture.dir)?;
    let mut save = fixture.snapshot_command(binary, "save");
    save.arg(fixture.snapshot_path()).arg("--data-dir").arg(scratch.path().join("m0"));
    let ended = run_to_end(&mut save, START_DEADLINE)?;
    let is_lossy = ended.code == Some(1) && ended.text.contains("cannot be read and is missing");
    ensure!(is_lossy, "expected a salvage that loses a value: {}", ended.text);
    Ok(())
}

/// Checks that a binary reports the loss of the salvaged snapshot, and that only the manifest reveals that loss.
pub fn check_salvage(binary: &Path, root: &Path) -> Result<()> {
    let snapshot = Fixture::new(root, "salvaged")?.snapshot_path();
    let with_manifest = run(binary, &[&"snapshot", &"verify", &snapshot])?;
    ensure!(with_manifest.contains("lacks data"), "{with_manifest}");
    fs::remove_file(snapshot.with_extension("db.json"))?;
    let without_manifest = run(binary, &[&"snapshot", &"verify", &snapshot])?;
    ensure!(without_manifest.contains("is complete"), "{without_manifest}");
    Ok(())
}

/// Deletes a lease from a stopped member's store, and spawns the member. All checksums stay right, except the seal.
pub fn spawn_without_lease(binary: &Path, fixture: &Fixture) -> Result<Server> {
    let leases = redb::TableDefinition::<&[u8], &[u8]>::new("leases");
    let database = redb::Database::open(fixture.dir.join(STORE))?;
    let transaction = database.begin_write()?;
    transaction.open_table(leases)?.pop_first()?.context("the store has no lease")?;
    transaction.commit()?;
    drop(database);
    Ok(fixture.spawn(binary, 1, &[])?.remove(0))
}
