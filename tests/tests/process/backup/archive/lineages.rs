//! Neither another cluster nor a snapshot without a quorum displaces a backup.

use anyhow::{Context as _, Result};
use quorate_harness::blocking::{Client, succeed};
use quorate_harness::wait::eventually;

use super::fixture::{Fixture, assert_fails};
use super::to_revision;
use crate::backup::bumps::BUMP;
use crate::{Outcome, quorate};

impl Fixture {
    /// Deletes the member's data. The member starts empty with the same cluster ID, or restored with these flags.
    pub(super) fn lose_data(&mut self, restore_flags: Option<&[&str]>) -> Outcome {
        self.server.kill()?;
        let data_dir = self.server.data_dir();
        std::fs::remove_dir_all(data_dir)?;
        if let Some(flags) = restore_flags {
            succeed(&mut self.restore_command(data_dir, &self.server.peer_url(), flags))?;
        }
        self.server.restart()?;
        Ok(())
    }

    /// Archives a put, and saves a snapshot. Returns its revision.
    pub(super) fn put_and_save(&self, snapshot: &str) -> Result<i64> {
        let revision = self.put_archived(snapshot)?;
        self.save(snapshot).map(|()| revision)
    }

    /// Saves a snapshot, and gives its link the name that a save without a quorum chooses.
    fn save_without_quorum(&self, snapshot: &str) -> Outcome {
        self.save(snapshot)?;
        let mut links = self.files("bases")?;
        links.retain(|path| std::fs::read_to_string(path).is_ok_and(|it| it.contains(snapshot)));
        let link = links.first().context("no link")?;
        Ok(std::fs::rename(link, link.with_extension("stale"))?)
    }

    fn assert_keeps_snapshot(&self, snapshot: &str, reason: &str) -> Outcome {
        let mut delete = self.command(&["delete", snapshot, "--archive", &self.archive]);
        assert_fails(&mut delete, &["nothing was deleted", reason])?;
        assert!(self.path(snapshot).exists());
        Ok(())
    }
}

#[test]
fn empty_successor_prunes_only_its_own_history() -> Outcome {
    let mut it = Fixture::start(&quorate())?;
    let archiver = it.followed()?;
    it.put_and_save("expired.db")?;
    let first = it.put_and_save("lost-1.db")?;
    it.delete("expired.db")?;
    it.put_and_save("lost-2.db")?;
    let last = it.put_archived("last")?;
    archiver.stop()?;
    let lost = it.wait(|_| true)?.timeline;
    let keys = eventually(|| it.client.all(last))?;

    it.lose_data(None)?;
    let _archiver = it.followed()?;
    it.put_and_save("new-1.db")?;
    let kept = it.put_and_save("new-2.db")?;
    assert!(it.delete("new-1.db")?.contains("Deleted 1 bases"));
    assert_eq!(it.wait(|_| true)?.from_revision, kept);
    for snapshot in ["lost-1.db", "lost-2.db"] {
        assert!(it.delete(snapshot)?.contains("former cluster"));
    }
    it.restore(&["--timeline", &lost, &to_revision(first)])?;
    let (restored, _) = it.restore(&["--timeline", &lost])?;
    assert_eq!(eventually(|| Client::open(&restored.url())?.all(last))?, keys);
    it.verify()?;

    // The chunks go once a user has deleted the bases.
    for base in it.files("bases")?.iter().filter(|it| it.to_string_lossy().contains(&lost)) {
        succeed(it.command(&["delete", "--archive=none"]).arg(base))?;
    }
    it.put_and_save("new-3.db")?;
    it.delete("new-2.db")?;
    assert_eq!(it.files("timelines")?.len(), 1);
    Ok(())
}

#[test]
fn history_expires_if_a_restore_continues_it() -> Outcome {
    let mut it = Fixture::start(&quorate())?;
    let archiver = it.followed()?;
    it.put_archived("original")?;
    archiver.stop()?;
    let original = it.wait(|_| true)?.timeline;

    it.lose_data(Some(&[
        "--initial-cluster-token=other",
        "--bump-revision=1000",
        "--mark-compacted",
    ]))?;
    let _archiver = it.followed()?;
    it.put_and_save("1.db")?;
    it.put_and_save("2.db")?;
    it.delete("1.db")?;
    assert!(it.ranges()?.iter().all(|range| range.timeline != original));
    Ok(())
}

/// The restored cluster has the ID of its predecessor, and a higher revision.
#[test]
fn bumped_restore_keeps_the_history_of_its_predecessor() -> Outcome {
    for (bump, is_followed) in [(BUMP, true), (BUMP, false), (1000, true)] {
        let mut it = Fixture::start(&quorate())?;
        let archiver = it.followed()?;
        let kept = it.put_archived("kept")?;
        let undone = it.put_archived("undone")?;
        archiver.stop()?;
        let former = it.wait(|_| true)?.timeline;
        let keys = it.client.all(undone)?;

        it.lose_data(Some(&[&to_revision(kept), &format!("--bump-revision={bump}")]))?;
        let _archiver = is_followed.then(|| it.followed()).transpose()?;
        for snapshot in ["1.db", "2.db"] {
            if is_followed {
                it.put_archived(snapshot)?
            } else {
                it.put(snapshot, "")?
            };
            it.save(snapshot)?;
        }
        it.delete("1.db")?;
        let (restored, _) = it.restore(&["--timeline", &former])?;
        assert_eq!(eventually(|| Client::open(&restored.url())?.all(undone))?, keys);
    }
    Ok(())
}

#[test]
fn lost_snapshot_stays_without_an_archiver() -> Outcome {
    let mut it = Fixture::start(&quorate())?;
    it.put("lost", "value")?;
    it.save("older.db")?;
    it.put("lost", "later value")?;
    it.save("lost.db")?;
    it.lose_data(None)?;
    while it.put("new", "value")? < 10 {}
    it.save("new.db")?;
    it.delete("older.db")?;
    it.assert_keeps_snapshot("lost.db", "last current backup")
}

#[test]
fn stale_snapshot_displaces_no_current_backup() -> Outcome {
    let mut it = Fixture::start(&quorate())?;
    let early = it.put("config", "old")?;
    it.save("early.db")?;
    let current = it.put("config", "new")?;
    it.save("current.db")?;
    it.lose_data(Some(&[&to_revision(early)]))?;
    it.save_without_quorum("behind.db")?;

    assert!(it.restore(&[])?.1.contains(&format!("--to-revision {current} ")));
    it.delete("early.db")?;
    it.assert_keeps_snapshot("current.db", "last current backup")?;
    it.delete("behind.db").map(drop)
}

#[test]
fn stale_snapshot_beyond_other_backups_stays() -> Outcome {
    let it = Fixture::start(&quorate())?;
    let current = it.put("config", "old")?;
    it.save("current.db")?;
    let beyond = it.put("config", "new")?;
    it.save_without_quorum("first.db")?;
    it.save_without_quorum("second.db")?;

    let choices = [current, beyond].map(|revision| format!("--to-revision {revision} "));
    it.assert_refuses(&[], &["without a quorum", &choices[0], &choices[1]])?;
    it.delete("first.db")?;
    it.assert_keeps_snapshot("second.db", "goes beyond")?;
    let status = it.status()?;
    let timeline = status["without_quorum"][0]["timeline"].as_str().context("not listed")?;
    let (_, output) = it.assert_restores(&["--timeline", timeline], beyond)?;
    assert!(output.contains("without a quorum"), "{output}");

    // A later current backup ends the doubt.
    it.save("later.db")?;
    it.assert_restores(&[], beyond)?;
    it.delete("second.db").map(drop)
}
