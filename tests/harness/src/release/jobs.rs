//! Records the finished work of a restore Job. Checks that a binary accepts that work when it retries the Job.
//!
//! ```text
//! job/snapshot.db    a copy of `stopped/snapshot.db`
//! job/contents       the contents of that snapshot
//! job/m0             the restored member, which has never run
//! job/m0.job         the Job's record of its task
//! ```

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use quorate_proto::jobs::REPORT_VARIABLE;

use super::{FIRST_PEER_PORT, Fixture};
use crate::blocking::succeed;

const CASE: &str = "job";
const RECORD: &str = "m0.job/task.json";

/// Lets a binary write `job` in `root`, which must already have the case `stopped`.
pub fn record(binary: &Path, root: &Path) -> Result<()> {
    let source = Fixture::new(root, "stopped")?;
    let fixture = Fixture::new(root, CASE)?;
    fs::create_dir(&fixture.dir)?;
    fs::copy(source.snapshot_path(), fixture.snapshot_path())?;
    fs::copy(source.contents_path(), fixture.contents_path())?;
    restore_as_job(binary, &fixture)?;
    ensure!(fixture.dir.join(RECORD).exists(), "the Job has left no {RECORD}");
    Ok(())
}

/// Checks that a binary accepts the restored member, and that only the record makes it do so.
pub fn check(binary: &Path, root: &Path) -> Result<()> {
    let fixture = Fixture::new(root, CASE)?;
    let record_path = fixture.dir.join(RECORD);
    let record = fs::read(&record_path)?;
    fs::remove_file(&record_path)?;
    let refusal = restore_as_job(binary, &fixture).err().context("the retry needs no record")?;
    ensure!(refusal.to_string().contains("already has the data of a member"), "{refusal}");

    fs::write(&record_path, record)?;
    restore_as_job(binary, &fixture)?;
    fixture.check(&fixture.start(binary, &[])?)
}

fn restore_as_job(binary: &Path, fixture: &Fixture) -> Result<()> {
    let pod = tempfile::tempdir()?;
    let peer_url = format!("http://127.0.0.1:{FIRST_PEER_PORT}");
    let mut restore = fixture.snapshot_command(binary, "restore");
    // The record names the snapshot's path, so that path must not depend on where the fixture is unpacked.
    restore.current_dir(&fixture.dir).args(["snapshot.db", "--data-dir=m0", "--name=m0"]);
    restore.arg(format!("--initial-advertise-peer-urls={peer_url}"));
    restore.arg(format!("--initial-cluster=m0={peer_url}"));
    // A command takes itself for a Job if its report goes to a file of this name.
    restore.env(REPORT_VARIABLE, pod.path().join("termination-log"));
    succeed(&mut restore).map(drop)
}
