//! A deletion leaves each archive a base, and says what it has done.

use std::process::{Command, Stdio};
use std::sync::Arc;

use anyhow::Result;
use quorate_harness::blocking::{COMMAND_DEADLINE, succeed};
use quorate_harness::bucket::Bucket;
use quorate_harness::process::run_to_end;
use quorate_proto::jobs::{OWNER_VARIABLE, REPORT_VARIABLE};

use super::fixture::{Fixture, assert_fails};
use super::to_revision;
use crate::{Outcome, quorate};

impl Fixture {
    fn in_bucket() -> Result<(Self, Arc<Bucket>)> {
        let bucket = Bucket::start()?;
        let mut fixture = Self::start(&quorate())?;
        "s3://bucket/archive".clone_into(&mut fixture.archive);
        fixture.variables = bucket.variables();
        Ok((fixture, bucket))
    }

    /// Leaves an archive whose only base is `snapshot`. Returns the two revisions that follow that base.
    fn archive_with_only_base(&self, snapshot: &str) -> Result<[i64; 2]> {
        let archiver = self.followed()?;
        let expired = format!("{snapshot}-expired.db");
        self.put_and_save(&expired)?;
        self.put_and_save(snapshot)?;
        let revisions = [self.put_archived("earlier")?, self.put_archived("last")?];
        archiver.stop()?;
        assert!(self.delete(&expired)?.contains("Deleted 1 bases"));
        Ok(revisions)
    }

    fn delete_with(&self, snapshot: &str, flags: &[&str]) -> Result<String> {
        succeed(self.command(&["delete", snapshot]).args(flags))
    }

    fn ctl_save(&self, file: &str) -> Command {
        let mut command = Command::new(quorate().path);
        command.args(["ctl", "--endpoints", &self.server.url(), "snapshot", "save"]);
        command.arg(self.path(file));
        command
    }

    fn assert_not_replaced(&self, file: &str) -> Outcome {
        let refused = run_to_end(&mut self.ctl_save(file), COMMAND_DEADLINE)?;
        let explains = refused.text.contains("a base of the archive");
        assert!(refused.code != Some(0) && explains, "{}", refused.text);
        Ok(())
    }

    /// Deletes the only base, and checks that the archive has stored a copy.
    fn assert_outlives(&self, snapshot: &str, flags: &[&str], revisions: [i64; 2]) -> Outcome {
        let output = self.delete_with(snapshot, flags)?;
        assert!(output.contains("keeps a copy"), "{output}");
        assert_fails(&mut self.command(&["verify", snapshot]), &[])?;
        self.assert_restores(&[&to_revision(revisions[0])], revisions[0])?;
        self.assert_restores(&[], revisions[1]).map(drop)
    }
}

#[test]
fn manifest_leads_a_deletion_to_a_distant_archive() -> Outcome {
    let it = Fixture::start(&quorate())?;
    let revisions = it.archive_with_only_base("far/away/only.db")?;
    it.assert_outlives("far/away/only.db", &[], revisions)?;
    assert_eq!(std::fs::read_dir(it.path("far/away"))?.count(), 0);

    let (it, _bucket) = Fixture::in_bucket()?;
    let snapshot = "s3://bucket/far/away/only.db";
    it.assert_outlives(snapshot, &[], it.archive_with_only_base(snapshot)?)
}

/// Releases up to 0.8 name no archive in a manifest.
#[test]
fn deletion_finds_a_nearby_archive_without_a_manifest() -> Outcome {
    for name in ["only.db", "saved/only.db"] {
        let it = Fixture::start(&quorate())?;
        let revisions = it.archive_with_only_base(name)?;
        std::fs::remove_file(it.path(&format!("{name}.json")))?;
        it.assert_outlives(name, &[], revisions)?;

        let (it, bucket) = Fixture::in_bucket()?;
        let snapshot = format!("s3://bucket/{name}");
        let revisions = it.archive_with_only_base(&snapshot)?;
        assert!(bucket.objects.lock().remove(&format!("{name}.json")).is_some());
        it.assert_outlives(&snapshot, &[], revisions)?;
    }
    Ok(())
}

#[test]
fn mistyped_archive_loses_no_base() -> Outcome {
    let it = Fixture::start(&quorate())?;
    it.assert_outlives("only.db", &["--archive=archiv"], it.archive_with_only_base("only.db")?)
}

#[test]
fn deletion_in_the_pod_of_an_archiver_loses_no_base() -> Outcome {
    let it = Fixture::start(&quorate())?;
    let snapshot = "nightly-0123abcd.db";
    let revisions = it.archive_with_only_base(snapshot)?;
    let mut delete = it.command(&["delete", snapshot]);
    delete.env(REPORT_VARIABLE, it.path("termination-log")).env(OWNER_VARIABLE, "shop/demo");
    let output = succeed(&mut delete)?;
    assert!(output.contains("keeps a copy"), "{output}");
    it.assert_restores(&[], revisions[1]).map(drop)
}

#[test]
fn user_can_give_up_an_archive() -> Outcome {
    let it = Fixture::start(&quorate())?;
    it.archive_with_only_base("only.db")?;
    assert_eq!(it.delete_with("only.db", &["--archive=none"])?.trim(), "Deleted only.db");
    assert!(it.ranges()?.is_empty());
    Ok(())
}

#[test]
fn snapshot_outlives_its_archive_as_a_plain_file() -> Outcome {
    let it = Fixture::start(&quorate())?;
    it.save("saved.db")?;
    std::fs::remove_dir_all(&it.archive)?;
    assert_eq!(it.delete_with("saved.db", &[])?.trim(), "Deleted saved.db");
    Ok(())
}

#[test]
fn unmounted_archive_keeps_its_base() -> Outcome {
    for (archive, mount_point) in [("volume/archive", "volume"), ("volume", "volume")] {
        let mut it = Fixture::start(&quorate())?;
        it.archive = it.path(archive).display().to_string();
        let revisions = it.archive_with_only_base("saved/deep/only.db")?;
        let (mount_point, detached) = (it.path(mount_point), it.path("detached"));
        std::fs::rename(&mount_point, &detached)?;
        std::fs::create_dir(&mount_point)?;

        let texts = ["nothing was deleted", "mount that volume", "--archive=none"];
        assert_fails(&mut it.command(&["delete", "saved/deep/only.db"]), &texts)?;
        it.assert_not_replaced("saved/deep/only.db")?;

        // Release 0.8 wrote no manifest, so only the flag names the archive.
        let flag = format!("--archive={}", it.archive);
        std::fs::remove_file(it.path("saved/deep/only.db.json"))?;
        assert_fails(&mut it.command(&["delete", "saved/deep/only.db", &flag]), &texts)?;
        std::fs::rename(&detached, &mount_point)?;
        it.assert_outlives("saved/deep/only.db", &[&flag], revisions)?;
    }
    Ok(())
}

#[test]
fn base_inside_an_archive_is_no_snapshot_to_delete() -> Outcome {
    let it = Fixture::start(&quorate())?;
    it.followed()?.stop()?;
    let bases = it.files("bases")?;
    assert_fails(it.command(&["delete"]).arg(&bases[0]), &["inside an archive", "--archive=none"])?;
    let saved = run_to_end(&mut it.ctl_save(&bases[0].display().to_string()), COMMAND_DEADLINE)?;
    assert!(saved.code != Some(0) && saved.text.contains("inside an archive"), "{}", saved.text);
    assert_eq!(it.files("bases")?, bases);
    Ok(())
}

#[test]
fn deletions_that_cannot_write_leave_a_base() -> Outcome {
    let (it, bucket) = Fixture::in_bucket()?;
    let snapshots = ["s3://bucket/1.db", "s3://bucket/2.db"];
    let archiver = it.followed()?;
    for snapshot in snapshots {
        it.put_and_save(snapshot)?;
    }
    let last = it.put_archived("last")?;
    archiver.stop()?;
    bucket.habits.lock().denied_writes = usize::MAX;
    let deletion =
        |snapshot: &str| -> Command { it.command(&["delete", snapshot, "--archive", &it.archive]) };

    // A deletion of the older snapshot leaves no trace until it deletes, so the newer one must always expect it.
    assert_fails(&mut deletion(snapshots[1]), &["nothing was deleted", "the oldest snapshot"])?;
    let mut children = Vec::new();
    for snapshot in snapshots {
        children.push(deletion(snapshot).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?);
    }
    let codes: Vec<Option<i32>> =
        children.iter_mut().map(|child| Ok(child.wait()?.code())).collect::<Result<_>>()?;
    assert_eq!(codes, [Some(0), Some(1)]);
    it.assert_restores(&[], last)?;

    bucket.habits.lock().denied_writes = 0;
    it.delete(snapshots[1])?;
    it.assert_restores(&[], last).map(drop)
}

#[test]
fn deletion_that_can_write_expects_one_that_cannot() -> Outcome {
    let (it, bucket) = Fixture::in_bucket()?;
    let archiver = it.followed()?;
    it.put_and_save("s3://bucket/1.db")?;
    it.put_and_save("s3://bucket/2.db")?;
    let last = it.put_archived("last")?;
    archiver.stop()?;

    // Record what a deletion without the right to write removes, and take all of it back but the manifest. That is the
    // bucket while the command pauses after its checks.
    let before = bucket.objects.lock().clone();
    bucket.habits.lock().denied_writes = usize::MAX;
    it.delete("s3://bucket/1.db")?;
    bucket.habits.lock().denied_writes = 0;
    let mut victims = before.clone();
    victims.retain(|name, _| !bucket.objects.lock().contains_key(name));
    *bucket.objects.lock() = before;
    bucket.objects.lock().remove("1.db.json");

    assert!(it.delete("s3://bucket/2.db")?.contains("keeps a copy"));
    bucket.objects.lock().retain(|name, _| !victims.contains_key(name));
    it.assert_restores(&[], last).map(drop)
}

#[test]
fn mistyped_name_deletes_nothing_and_says_so() -> Outcome {
    let says_nothing_went = |output: &str| {
        let last_line = output.lines().last().unwrap_or_default();
        last_line.contains("nothing was deleted") && !output.contains("Deleted")
    };
    let (in_bucket, bucket) = Fixture::in_bucket()?;
    in_bucket.save("s3://bucket/monday.db")?;
    let before = bucket.objects.lock().clone();
    for flags in [&[][..], &["--archive=s3://bucket/archive"], &["--archive=none"]] {
        let output = in_bucket.delete_with("s3://bucket/mondy.db", flags)?;
        assert!(says_nothing_went(&output), "{output}");
    }
    assert!(*bucket.objects.lock() == before);

    let mut it = Fixture::start(&quorate())?;
    it.save("monday-0123abcd.db")?;
    assert!(says_nothing_went(&it.delete("mondy.db")?));
    assert_fails(&mut it.command(&["delete", "mondy.db"]), &["nothing was deleted"])?;

    // The retry of a retention Job succeeds.
    it.variables.push((REPORT_VARIABLE, it.path("termination-log").display().to_string()));
    assert!(it.delete("monday-0123abcd.db")?.contains("Deleted monday-0123abcd.db"));
    assert!(says_nothing_went(&it.delete("monday-0123abcd.db")?));
    assert!(says_nothing_went(&it.delete_with("monday-0123abcd.db", &[])?));
    Ok(())
}

#[test]
fn save_of_etcdctl_replaces_no_base() -> Outcome {
    let it = Fixture::start(&quorate())?;
    let revisions = it.archive_with_only_base("monday.db")?;
    it.assert_not_replaced("monday.db")?;

    // Without a manifest, the search finds the archive and its copy.
    std::fs::remove_file(it.path("monday.db.json"))?;
    succeed(Command::new("cp").arg("-r").arg(&it.archive).arg(it.path("copy")))?;
    it.assert_not_replaced("monday.db")?;
    std::fs::remove_dir_all(it.path("copy"))?;

    it.assert_outlives("monday.db", &[], revisions)?;
    succeed(&mut it.ctl_save("monday.db"))?;
    succeed(&mut it.ctl_save("monday.db")).map(drop)
}
