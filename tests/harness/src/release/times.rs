//! Records the revisions to which a release restores the times of its own archives, and checks that a binary agrees.
//!
//! Each line of `COMMIT.times.txt` has a case, a time and the restored revision.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::{ARCHIVED_CASES, Fixture, Release};
use crate::blocking::succeed;

/// Lets the binary of a release restore each time that the packed archives of that release offer.
pub fn record(release: &Release, binary: &Path) -> Result<()> {
    let unpacked = release.unpack()?;
    let mut text = String::new();
    for case in ARCHIVED_CASES {
        let fixture = Fixture::new(unpacked.path(), case)?;
        for time in offered_times(&fixture, binary)? {
            writeln!(text, "{case} {time} {}", restored_at(&fixture, binary, &time)?)?;
        }
    }
    Ok(std::fs::write(release.times_path(), text)?)
}

/// Checks that a binary restores each recorded time to the recorded revision.
pub fn check(release: &Release, binary: &Path) -> Result<()> {
    let unpacked = release.unpack()?;
    let text = std::fs::read_to_string(release.times_path())?;
    for case in ARCHIVED_CASES {
        let fixture = Fixture::new(unpacked.path(), case)?;
        let lines = text.lines().filter_map(|line| line.strip_prefix(case)?.trim().split_once(' '));
        let points = Vec::from_iter(lines);
        ensure!(!points.is_empty(), "{} has no times for {case}", release.name);
        for (time, expected) in points {
            let found = restored_at(&fixture, binary, time)?;
            ensure!(
                found == expected,
                "{} {case} at {time}: {found}, not {expected}",
                release.name
            );
        }
    }
    Ok(())
}

/// Returns the bounds of the archive's ranges, and the times of the writes within those ranges.
fn offered_times(fixture: &Fixture, binary: &Path) -> Result<BTreeSet<String>> {
    let list = |subcommand: &str, key: &str| -> Result<Vec<Value>> {
        let mut command = fixture.snapshot_command(binary, subcommand);
        let output = succeed(command.arg(fixture.archive_dir()).arg("--write-out=json"))?;
        Ok(serde_json::from_value(serde_json::from_str::<Value>(&output)?[key].take())?)
    };
    let revisions = list("history", "revisions")?;
    let mut times = BTreeSet::new();
    for range in list("status", "ranges")? {
        let from = range["from_time"].as_str().context("a range has no start")?;
        let to = range["to_time"].as_str().context("a range has no end")?;
        let writes = revisions.iter().filter_map(|revision| revision["time"].as_str());
        let offered = writes.filter(|time| (from..=to).contains(time));
        times.extend(offered.chain([from, to]).map(str::to_owned));
    }
    Ok(times)
}

/// Restores an archive to a time, and returns the revision.
fn restored_at(fixture: &Fixture, binary: &Path, time: &str) -> Result<String> {
    let scratch = tempfile::tempdir()?;
    let mut restore = fixture.snapshot_command(binary, "restore");
    restore.arg(fixture.archive_dir()).args(["--bump-revision=0", "--to-time", time, "--data-dir"]);
    let output = succeed(restore.arg(scratch.path().join("data")))?;
    let after = output.split_once("Restored revision ").and_then(|(_, rest)| rest.split_once(' '));
    Ok(after.context("the restore names no revision")?.0.to_owned())
}
