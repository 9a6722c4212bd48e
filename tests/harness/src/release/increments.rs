//! Records a member whose index file has increments. Checks that a binary starts from them.
//!
//! ```text
//! increments/m0          a killed member, with a whole index file and its increments in `member/index`
//! increments/contents    the contents at the kill
//! ```
//!
//! An index file is only a cache, so a binary that ignores the increments still serves the right contents. The checks
//! therefore also read from the member's logs which index file the start has used.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::{Client, Fixture, list};
use crate::blocking;
use crate::process::{START_DEADLINE, Server};
use crate::wait::poll;

const CASE: &str = "increments";
/// A small store gets at most four increments, and then a new whole file.
const INCREMENTS: usize = 3;

/// Lets a binary write `increments` in `root`.
pub fn record(binary: &Path, root: &Path) -> Result<()> {
    let fixture = Fixture::new(root, CASE)?;
    let mut member = fixture.start(binary, &[])?.remove(0);
    let history = Client::open(&member)?;
    let client = blocking::Client::open(&member.url())?;

    // The first compaction of a run writes a whole file. These keys exist in that file.
    for number in 0..INCREMENTS {
        client.put(&format!("deleted/{number}"), "in the whole file")?;
    }
    history.write_history(1)?;
    wait_for_files(&fixture, is_whole_file, 1)?;

    // Each later compaction writes an increment, and removes the tombstone of one of those keys from the state store.
    // Then only the increment tells a start that the key is gone. The history after the compact revision adds leases,
    // and tombstones that the state store still has.
    for number in 0..INCREMENTS {
        client.delete(&format!("deleted/{number}"))?;
        let compact_revision = client.put("counter", number.to_string())?;
        history.write_history(2 + i64::try_from(number)?)?;
        client.compact(compact_revision, true)?;
        wait_for_files(&fixture, is_increment, number + 1)?;
    }
    fs::write(fixture.contents_path(), history.contents()?)?;

    // An orderly stop would replace the increments by a whole file.
    member.kill()?;
    let increments = index_files(&fixture, is_increment)?;
    ensure!(increments.len() == INCREMENTS, "expected {INCREMENTS} increments: {increments:?}");
    Ok(())
}

/// Checks that a binary starts from the last increment, serves the recorded contents, and keeps later writes.
pub fn check(binary: &Path, root: &Path) -> Result<()> {
    let fixture = Fixture::new(root, CASE)?;
    let last = index_files(&fixture, is_increment)?.pop().context("no increment")?;
    let members = fixture.start(binary, &[])?;
    let log = members[0].log();
    ensure!(
        used_revision(&members[0])? == last_revision(&last)?,
        "the start has not used {}: {log}",
        last.display()
    );
    ensure!(!log.contains("cannot use an index file"), "{log}");
    fixture.check(&members)?;

    // The recorded history has used the rounds that `Fixture::extend` takes, and with them their lease IDs.
    let client = Client::open(&members[0])?;
    client.write_history(100)?;
    fs::write(fixture.contents_path(), client.contents()?)?;
    // Dropping a member kills it.
    drop(members);
    fixture.check(&fixture.start(binary, &[])?)
}

/// Checks that a binary reads all rows if the increments are lost. The whole file alone would revive deleted keys.
pub fn check_loss(binary: &Path, root: &Path) -> Result<()> {
    let fixture = Fixture::new(root, CASE)?;
    for path in index_files(&fixture, is_increment)? {
        fs::remove_file(path)?;
    }
    let members = fixture.start(binary, &[])?;
    ensure!(used_revision(&members[0])? == 0, "{}", members[0].log());
    fixture.check(&members)
}

fn is_whole_file(name: &str) -> bool {
    name.ends_with(".idx")
}

/// An increment has the name `BASE+REVISION-GENERATION.idx.part`, with hexadecimal numbers.
fn is_increment(name: &str) -> bool {
    name.contains('+')
}

/// Returns the revision up to which an increment has the rows.
fn last_revision(increment: &Path) -> Result<i64> {
    let name = increment.file_name().context("no name")?.to_string_lossy();
    let revision = name.split(['+', '-']).nth(1).context("no revision in the name")?;
    Ok(i64::from_str_radix(revision, 16)?)
}

/// Returns the revision of the index file or increment from which the member has started, or 0 if it has read all rows.
fn used_revision(member: &Server) -> Result<i64> {
    let log = member.log();
    let (_, rest) = log.split_once("index_file_revision").context("no start in the logs")?;
    let mut words = rest.split(|c: char| !c.is_ascii_digit());
    let revision = words.find(|word| !word.is_empty()).context("no revision in the logs")?;
    Ok(revision.parse()?)
}

/// Returns the files in `member/index` with a matching name, oldest first.
fn index_files(fixture: &Fixture, matches: fn(&str) -> bool) -> Result<Vec<PathBuf>> {
    let mut paths = list(&fixture.dir.join("m0/member/index"))?;
    paths.retain(|path| path.file_name().is_some_and(|name| matches(&name.to_string_lossy())));
    Ok(paths)
}

/// Waits until `member/index` has at least `count` files with a matching name.
fn wait_for_files(fixture: &Fixture, matches: fn(&str) -> bool, count: usize) -> Result<()> {
    let mut found = Vec::new();
    let has_enough = poll(START_DEADLINE, Duration::from_millis(10), || {
        found = index_files(fixture, matches)?;
        Ok(found.len() >= count)
    })?;
    ensure!(has_enough, "expected {count} index files: {found:?}");
    Ok(())
}
