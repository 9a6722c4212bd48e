//! Merges, and buckets that refuse to overwrite or delete.

use std::sync::atomic::Ordering;

use anyhow::{Context as _, Result};
use quorate_harness::blocking::succeed;
use quorate_harness::bucket::Bucket;

use super::fixture::{Fixture, assert_fails};
use super::{description, to_revision};
use crate::{Outcome, quorate};

impl Fixture {
    /// Archives puts and a delete in several chunks, and returns the last revision.
    fn fill(&self) -> Result<i64> {
        let archiver = self.followed()?;
        for key in ["a", "b", "a", "c"] {
            self.put_archived(key)?;
        }
        self.ctl("del b")?;
        let last = self.put_archived("d")?;
        archiver.stop().map(|()| last)
    }

    /// Returns the revision and the checksum of a restore, without starting its member.
    fn restored_state(&self, flag: &str) -> Result<String> {
        let data_dir = self.path("restored");
        succeed(&mut self.restore_command(&data_dir, "http://127.0.0.1:1", &[flag]))?;
        let state = description(&data_dir)?;
        std::fs::remove_dir_all(data_dir)?;
        Ok(state)
    }
}

#[test]
fn merge_keeps_each_revision_and_time() -> Outcome {
    let it = Fixture::start(&quorate())?;
    let last = it.fill()?;
    let folder = format!("chunks/{}", it.wait(|_| true)?.timeline);
    let history = it.history(&["--values"])?;
    let mut flags = Vec::new();
    for listed in &history[..3] {
        flags.push(to_revision(listed["revision"].as_i64().context("no revision")?));
        flags.push(format!("--to-time={}", listed["time"].as_str().context("no time")?));
    }
    let states = || flags.iter().map(|flag| it.restored_state(flag)).collect::<Result<Vec<_>>>();
    let before = states()?;
    assert_ne!(before[1], before[3]);
    let status = it.status()?;
    let chunks = it.files(&folder)?;

    succeed(&mut it.merge())?;
    let merged = it.files(&folder)?;
    assert!(merged.len() < chunks.len(), "{merged:?}");
    assert!(merged.contains(chunks.iter().max().context("no chunk")?), "the newest chunk stays");
    assert_eq!(states()?, before);
    assert_eq!(it.status()?, status);
    assert_eq!(it.history(&["--values"])?, history);
    assert!(succeed(&mut it.merge())?.contains("Replaced 0 chunks by 0"));
    it.assert_restores(&[], last)?;
    it.verify()
}

#[test]
fn write_once_bucket_works_and_loses_nothing() -> Outcome {
    let bucket = Bucket::start()?;
    bucket.is_write_once.store(true, Ordering::SeqCst);
    let mut it = Fixture::start(&quorate())?;
    it.archive = "s3://bucket/archive".to_owned();
    it.variables = bucket.variables();
    let middle = it.fill()? - 2;
    it.save("s3://bucket/saved.db")?;
    let state = it.restored_state(&to_revision(middle))?;

    // The first merge leaves a replacement beside its sources, which the second must not overwrite.
    for _ in 0..2 {
        assert_fails(&mut it.merge(), &["the object is locked"])?;
    }
    assert_eq!(it.restored_state(&to_revision(middle))?, state);
    it.verify()?;
    let archiver = it.follow(&[])?;
    let last = it.put_archived("resumed")?;
    archiver.stop()?;
    assert_eq!(bucket.refused_overwrites.load(Ordering::SeqCst), 0);

    let status = it.status()?;
    let count = bucket.objects.lock().len();
    bucket.is_write_once.store(false, Ordering::SeqCst);
    succeed(&mut it.merge())?;
    assert!(bucket.objects.lock().len() < count);
    assert_eq!(it.restored_state(&to_revision(middle))?, state);
    assert_eq!(it.status()?, status);
    it.assert_restores(&[], last).map(drop)
}
