//! A cluster that was not restored from an archive does not pass for its newest state.

use anyhow::Result;
use quorate_harness::blocking::{Client, succeed};
use quorate_harness::wait::eventually;

use super::fixture::Fixture;
use super::to_revision;
use crate::backup::bumps::BUMP;
use crate::{Outcome, quorate};

/// The last state of a timeline.
struct Candidate {
    revision: i64,
    timeline: String,
}

impl Fixture {
    /// Archives three keys, and stops the archiver.
    fn archive_keys(&self) -> Result<Candidate> {
        let archiver = self.followed()?;
        self.put("a", "first")?;
        self.put("b", "second")?;
        let revision = self.put_archived("c")?;
        archiver.stop()?;
        self.candidate(revision)
    }

    fn candidate(&self, revision: i64) -> Result<Candidate> {
        let timeline = self.wait(|range| range.to_revision == revision)?.timeline;
        Ok(Candidate { revision, timeline })
    }

    fn assert_offers(&self, candidates: &[&Candidate]) -> Outcome {
        let flags = candidates.iter().map(|Candidate { revision, timeline }| {
            format!("`--to-revision {revision} --timeline {timeline}`")
        });
        let flags: Vec<String> = flags.collect();
        let mut texts = vec!["does not come from its earlier backups"];
        texts.extend(flags.iter().map(String::as_str));
        self.assert_refuses(&[], &texts)
    }

    fn put_and_compact(&self, key: &str) -> Result<i64> {
        let revision = self.put(key, "compacted")?;
        self.ctl(&format!("compaction {revision} --physical")).map(|_| revision)
    }
}

#[test]
fn lost_disk_needs_a_choice_until_the_cluster_is_restored() -> Outcome {
    let mut it = Fixture::start(&quorate())?;
    let lost = it.archive_keys()?;
    let keys = it.client.all(lost.revision)?;
    let archiver = it.follow(&[])?;
    archiver.wait_for_log("resuming a timeline")?;

    it.lose_data(None)?;
    it.assert_offers(&[&lost, &it.candidate(1)?])?;
    let (restored, _) = it.restore(&["--timeline", &lost.timeline])?;
    assert_eq!(eventually(|| Client::open(&restored.url())?.all(lost.revision))?, keys);

    // The archiver protects the new cluster, whose writes do not end the doubt.
    while it.put("new", "value")? <= lost.revision {}
    let new = it.candidate(it.put_archived("new")?)?;
    it.assert_offers(&[&lost, &new])?;
    it.assert_restores(&["--timeline", &new.timeline], new.revision)?;

    // A second loss does not hide the first.
    it.lose_data(None)?;
    it.assert_offers(&[&lost, &new, &it.candidate(1)?])?;

    it.lose_data(Some(&["--timeline", &lost.timeline, &format!("--bump-revision={BUMP}")]))?;
    it.assert_restores(&[], it.put_archived("restored")?).map(drop)
}

#[test]
fn compaction_and_retention_do_not_hide_a_lost_disk() -> Outcome {
    let mut it = Fixture::start(&quorate())?;
    let lost = it.archive_keys()?;
    it.lose_data(None)?;
    it.put("a", "the same key with another value")?;
    let compacted = it.put_and_compact("new")?;
    let _archiver = it.followed()?;
    it.assert_offers(&[&lost, &it.candidate(compacted)?])?;

    it.put_and_save("1.db")?;
    it.put_and_compact("new")?;
    let kept = it.put_and_save("2.db")?;
    assert!(it.delete("1.db")?.contains("Deleted 1 bases"));
    it.assert_offers(&[&lost, &it.candidate(kept)?])
}

#[test]
fn saves_alone_show_a_lost_disk() -> Outcome {
    let mut it = Fixture::start(&quorate())?;
    let revision = it.put("lost", "value")?;
    it.save("lost.db")?;
    let lost = it.candidate(revision)?;
    it.lose_data(None)?;
    for snapshot in ["1.db", "2.db"] {
        it.put("new", "value")?;
        let revision = it.put("new", "value")?;
        it.save(snapshot)?;
        it.assert_offers(&[&lost, &it.candidate(revision)?])?;
    }
    Ok(())
}

#[test]
fn restored_cluster_needs_no_choice_after_its_first_base_has_expired() -> Outcome {
    for bump in [0, 1000, BUMP] {
        let mut it = Fixture::start(&quorate())?;
        let source = it.archive_keys()?.revision - 1;
        it.lose_data(Some(&[&to_revision(source), &format!("--bump-revision={bump}")]))?;
        let _archiver = it.followed()?;
        it.assert_restores(&[], it.put_and_save("1.db")?)?;

        it.put_and_compact("a")?;
        let kept = it.put_and_save("2.db")?;
        assert!(it.delete("1.db")?.contains("Deleted 1 bases"));
        it.assert_restores(&[], kept)?;
    }
    Ok(())
}

#[test]
fn restore_from_another_cluster_needs_a_choice() -> Outcome {
    let other = Fixture::start(&quorate())?;
    other.put("staging", "value")?;
    other.save("staging.db")?;

    let mut it = Fixture::start(&quorate())?;
    let replaced = it.archive_keys()?;
    it.server.kill()?;
    std::fs::remove_dir_all(it.server.data_dir())?;
    let bump = format!("--bump-revision={BUMP}");
    succeed(&mut other.restore_command(it.server.data_dir(), &it.server.peer_url(), &[&bump]))?;
    it.server.restart()?;
    let _archiver = it.followed()?;
    it.assert_offers(&[&replaced, &it.candidate(it.put_archived("new")?)?])
}

#[test]
fn repeated_first_writes_hide_no_loss() -> Outcome {
    let mut it = Fixture::start(&quorate())?;
    let lost = it.archive_keys()?;
    it.lose_data(None)?;
    let _archiver = it.followed()?;
    let repeated = it.put("a", "first")?;
    it.assert_offers(&[&lost, &it.candidate(repeated)?])
}
