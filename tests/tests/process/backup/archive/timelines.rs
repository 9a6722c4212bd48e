//! Other histories, other users and wrong clocks never give a wrong state.

use std::path::Path;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use quorate_harness::blocking::{COMMAND_DEADLINE, Client, succeed};
use quorate_harness::process::run_to_end;
use quorate_harness::wait::eventually;

use super::fixture::{Fixture, ctl};
use super::to_revision;
use crate::{Outcome, quorate};

const HOUR_MS: i64 = 60 * 60 * 1000;

/// The end of a history that a restore has undone.
struct Undone {
    timeline: String,
    revision: i64,
    keys: Vec<Bytes>,
}

impl Fixture {
    /// Archives a mistake, a heartbeat and `later_keys`. Then restores the member, and repeats the heartbeat's
    /// revision byte for byte after a correction.
    fn undo_mistake(&mut self, later_keys: &[&str]) -> Result<Undone> {
        let archiver = self.followed()?;
        let fork = self.put("shared", "value")?;
        self.put("config", "mistake")?;
        let mut revision = self.put("heartbeat", "alive")?;
        for key in later_keys {
            revision = self.put(key, "value")?;
        }
        let timeline = self.wait(|range| range.to_revision == revision)?.timeline;
        archiver.stop()?;
        let keys = eventually(|| self.client.all(revision))?;

        self.server.kill()?;
        let data_dir = self.server.data_dir();
        std::fs::remove_dir_all(data_dir)?;
        succeed(&mut self.restore_command(
            data_dir,
            &self.server.peer_url(),
            &[&to_revision(fork)],
        ))?;
        self.server.restart()?;
        self.put("config", "corrected")?;
        self.put("heartbeat", "alive")?;
        Ok(Undone { timeline, revision, keys })
    }

    fn assert_keeps(&self, undone: &Undone) -> Outcome {
        let (restored, _) = self.restore(&["--timeline", &undone.timeline])?;
        assert_eq!(
            eventually(|| Client::open(&restored.url())?.all(undone.revision))?,
            undone.keys
        );
        self.verify()
    }

    /// Returns the reason for which the newest timeline began.
    fn newest_reason(&self) -> Result<String> {
        let newest = self.files("timelines")?.into_iter().max().context("no timeline")?;
        Ok(newest.to_string_lossy().rsplit('-').next().unwrap_or_default().to_owned())
    }

    /// Adds the chunk that an archiver writes while its clock is one hour ahead.
    fn confirm_future_time(&self) -> Outcome {
        let folder = format!("chunks/{}", self.wait(|_| true)?.timeline);
        let last = self.files(&folder)?.into_iter().max().context("no chunk")?;
        let name = last.file_name().context("no name")?.to_string_lossy();
        let fields: Vec<&str> = name.split('-').collect();
        let future_ms = fields[2].parse::<i64>()? + HOUR_MS;
        let name =
            format!("{folder}/{}-{future_ms}-{future_ms}-{}", fields[..3].join("-"), fields[5]);
        let mut bytes = std::fs::read(&last)?;
        let (content, checksum) = bytes.split_last_chunk_mut().context("no checksum")?;
        *checksum = crc32c::crc32c_append(crc32c::crc32c(name.as_bytes()), content).to_be_bytes();
        Ok(std::fs::write(Path::new(&self.archive).join(name), bytes)?)
    }
}

#[test]
fn equal_last_revision_proves_no_history() -> Outcome {
    let mut it = Fixture::start(&quorate())?;
    let undone = it.undo_mistake(&[])?;
    let _archiver = it.follow(&[])?;
    it.wait(|range| range.timeline != undone.timeline)?;
    assert_eq!(it.newest_reason()?, "diverged");
    it.assert_restores(&[], it.put_archived("later")?)?;
    it.assert_keeps(&undone)
}

#[test]
fn compaction_hides_no_rollback() -> Outcome {
    for (later_puts, reason) in [(0, "diverged"), (1, "compacted")] {
        let mut it = Fixture::start(&quorate())?;
        let undone = it.undo_mistake(&[])?;
        for _ in 0..later_puts {
            it.put("later", "value")?;
        }
        it.client.compact(undone.revision + later_puts, true)?;
        let _archiver = it.follow(&[])?;
        let newest = it.wait(|range| range.timeline != undone.timeline)?;
        assert_eq!(it.newest_reason()?, reason);
        it.assert_restores(&[], newest.to_revision)?;
    }
    Ok(())
}

#[test]
fn snapshot_of_other_history_joins_no_timeline() -> Outcome {
    for later_keys in [&[][..], &["later"]] {
        let mut it = Fixture::start(&quorate())?;
        let undone = it.undo_mistake(later_keys)?;
        it.save("saved.db")?;
        let saved = it.wait(|_| true)?;
        assert_ne!(saved.timeline, undone.timeline);
        it.assert_restores(&[], saved.to_revision)?;
        it.assert_keeps(&undone)?;
    }
    Ok(())
}

#[test]
fn unseen_change_of_users_loses_no_revision() -> Outcome {
    let it = Fixture::start(&quorate())?;
    let archiver = it.followed()?;
    it.put_archived("a")?;
    archiver.stop()?;
    let before = it.put("a", "before the user")?;
    it.ctl("user add later --no-password")?;
    let after = it.put("a", "after the user")?;
    let last = it.put("a", "last")?;
    it.followed()?.stop()?;
    assert_eq!(it.newest_reason()?, "users");
    let status = succeed(&mut it.command(&["status", &it.archive]))?;
    assert!(status.contains("roles changed; the revisions are restorable by number"), "{status}");

    for revision in [before, after] {
        let (restored, output) = it.assert_restores(&[&to_revision(revision)], revision)?;
        assert!(output.contains("Users and roles are those of"), "{output}");
        assert_eq!(ctl(&restored, "user list", &[])?, "");
    }
    let (restored, output) = it.assert_restores(&[], last)?;
    assert!(!output.contains("Users and roles"), "{output}");
    assert_eq!(ctl(&restored, "user list", &[])?, "later\n");
    it.verify()
}

#[test]
fn future_times_hide_no_later_put() -> Outcome {
    let it = Fixture::start(&quorate())?;
    let archiver = it.followed()?;
    let early = it.put_archived("early")?;
    archiver.stop()?;
    it.confirm_future_time()?;
    let future = it.wait(|_| true)?.to_time;

    let _archiver = it.followed()?;
    let second = it.wait(|range| range.to_time < future)?.timeline;
    it.put_archived("between")?;
    it.ctl("role add later")?;
    eventually(|| (it.newest_reason()? == "users").then_some(()).context("no new timeline"))?;
    let last = it.put_archived("last")?;
    assert_ne!(it.wait(|_| true)?.timeline, second);

    let (restored, _) = it.assert_restores(&[], last)?;
    assert_eq!(ctl(&restored, "role list", &[])?, "later\n");
    assert_eq!(it.status()?["disputed"][0]["to_time"], future);
    it.assert_refuses(&["--to-time", &future], &["set back", &format!("--to-revision {early} ")])?;
    it.verify()
}

#[test]
fn late_chunk_is_a_doubt_with_two_choices() -> Outcome {
    let mut it = Fixture::start(&quorate())?;
    it.variables.push((quorate_proto::jobs::OWNER_VARIABLE, "shop/demo".to_owned()));
    let archiver = it.followed()?;
    let fork = it.put_archived("shared")?;
    it.put_archived("abandoned")?;
    let last = it.put_archived("abandoned too")?;
    archiver.stop()?;
    let folder = format!("chunks/{}", it.wait(|_| true)?.timeline);
    let first_late = it.chunks_with(fork + 1)?.pop().context("no chunk")?;
    let mut late = Vec::new();
    for path in it.files(&folder)?.into_iter().filter(|path| *path >= first_late) {
        late.push((std::fs::read(&path)?, path.clone()));
        std::fs::remove_file(path)?;
    }
    it.lose_data(Some(&[]))?;
    let archiver = it.follow(&[])?;
    let new = it.put_archived("new")?;
    archiver.stop()?;
    late.iter().try_for_each(|(bytes, path)| std::fs::write(path, bytes))?;

    assert!(succeed(&mut it.command(&["list", "."]))?.contains("is in doubt"));
    let refusal = format!("{:#}", it.restore(&[]).err().context("no refusal")?);
    let flags = |revision: i64| {
        let choice =
            refusal.split('`').find(|it| it.starts_with(&format!("--to-revision {revision} ")));
        choice.map(|it| Vec::from_iter(it.split(' '))).context(refusal.clone())
    };
    it.assert_restores(&flags(new)?, new)?;
    assert!(ctl(&it.restore(&flags(last)?)?.0, "get abandoned", &[])?.contains("abandoned"));

    // `history` follows the branch that a restore takes, and names the other.
    let mut history = it.command(&["history", &it.archive]);
    let ended = run_to_end(&mut history, COMMAND_DEADLINE)?;
    let (listed, warning) = ended.text.split_once("warning:").context("no warning")?;
    assert_eq!(ended.code, Some(0));
    assert!(listed.contains("shared") && listed.contains("new") && !listed.contains("abandoned"));
    let other = warning.split(' ').skip_while(|word| *word != "--timeline").nth(1);
    let other = other.context("no other branch")?;
    let listed = succeed(&mut it.command(&["history", &it.archive, "--timeline", other]))?;
    assert!(
        listed.contains("shared") && listed.contains("abandoned too") && !listed.contains("new")
    );

    it.verify()?;
    it.save("saved.db")?;
    it.assert_restores(&[], new).map(drop)
}
