//! Corrupt objects are reported, and cost no intact base.

use std::sync::atomic::Ordering;

use anyhow::{Context as _, ensure};
use quorate_harness::bucket::Bucket;
use quorate_harness::process::Ports;
use quorate_harness::wait::eventually;
use serde_json::Value;

use super::fixture::{Fixture, assert_fails};
use super::{corrupt, get, to_revision};
use crate::{Outcome, quorate};

#[test]
fn corrupt_newer_snapshot_keeps_an_intact_base() -> Outcome {
    for has_own_base in [true, false] {
        let it = Fixture::start(&quorate())?;
        let archiver = it.followed()?;
        it.put_archived("a")?;
        it.save("oldest.db")?;
        it.put_archived("b")?;
        it.save("older.db")?;
        it.put_archived("c")?;
        it.save("newer.db")?;
        let last = it.put_archived("d")?;
        archiver.stop()?;
        // Without `--archive`, no history expires.
        if has_own_base {
            std::fs::remove_file(it.path("oldest.db"))?;
        } else {
            assert!(it.delete("oldest.db")?.contains("Deleted 1 bases"));
        }

        corrupt(&it.path("newer.db"))?;
        let output = it.delete("older.db")?;
        assert!(output.contains("warning:") && output.contains("newer.db"), "{output}");
        assert!(has_own_base || output.contains("keeps a copy"), "{output}");
        assert!(!it.path("older.db").exists());
        it.assert_restores(&[], last)?;
        assert_eq!(it.status()?["corrupt"].as_array().map(Vec::len), Some(1));
    }
    Ok(())
}

#[test]
fn last_intact_snapshot_stays_without_archiver() -> Outcome {
    let it = Fixture::start(&quorate())?;
    let older = it.put("a", "older")?;
    it.save("older.db")?;
    it.put("a", "newer")?;
    it.save("newer.db")?;
    corrupt(&it.path("newer.db"))?;
    let mut delete = it.command(&["delete", "older.db", "--archive", &it.archive]);
    assert_fails(&mut delete, &["nothing was deleted", "newer.db"])?;
    it.assert_restores(&[&to_revision(older)], older)?;
    // The older state must not pass for the newest.
    it.assert_refuses(&[], &[&format!("--to-revision {older} ")])
}

#[test]
fn truncated_snapshot_is_corrupt_not_deleted() -> Outcome {
    let it = Fixture::start(&quorate())?;
    it.put("a", "older")?;
    it.save("older.db")?;
    it.put("a", "newer")?;
    it.save("newer.db")?;
    std::fs::File::options().write(true).open(it.path("newer.db"))?.set_len(5000)?;
    it.assert_refuses(&[], &["newest snapshot", "corrupt"])?;
    assert_fails(&mut it.command(&["verify", &it.archive]), &["newer.db"])?;
    let delete = || it.command(&["delete", "older.db", "--archive", &it.archive]);
    assert_fails(&mut delete(), &["nothing was deleted", "newer.db"])?;
    std::fs::remove_file(it.path("archive/quorate-archive"))?;
    assert_fails(&mut delete(), &["nothing was deleted", "quorate-archive"])
}

#[test]
fn verify_makes_the_archiver_report_and_repair() -> Outcome {
    let it = Fixture::start(&quorate())?;
    let port = Ports::free()?.client;
    let _archiver = it.follow(&[&format!("--listen=127.0.0.1:{port}")])?;
    it.wait(|_| true)?;
    let intact = it.put_archived("a")?;
    let lost = it.put_archived("b")?;
    it.put_archived("c")?;
    assert!(get(port, "/metrics")?.contains("\nquorate_archive_defects 0\n"));
    let chunk = it.chunks_with(lost)?.pop().context("no chunk")?;
    corrupt(&chunk)?;
    assert_fails(&mut it.command(&["verify", &it.archive]), &["is corrupt"])?;

    let offers = |status: &Value, revision: i64| {
        let has = |range: &Value| {
            (range["from_revision"].as_i64()..=range["to_revision"].as_i64())
                .contains(&Some(revision))
        };
        status["ranges"].as_array().is_some_and(|ranges| ranges.iter().any(has))
    };
    let status = it.status()?;
    assert!(chunk.ends_with(status["corrupt"][0].as_str().context("no defect")?), "{status}");
    assert!(offers(&status, intact) && !offers(&status, lost), "{status}");

    // Only a new base makes this revision restorable.
    let last = it.put_archived("d")?;
    assert_eq!(it.files("bases")?.len(), 2);
    let page = eventually(|| {
        let page: Value = serde_json::from_str(&get(port, "/status")?)?;
        let is_reported = page["problem"].as_str().is_some_and(|text| text.contains("is corrupt"));
        ensure!(is_reported && offers(&page, last), "{page}");
        Ok(page)
    })?;
    assert!(page["defects"] == 1 && !offers(&page, lost), "{page}");
    let metric = format!("\nquorate_archive_defects {}\n", page["defects"]);
    assert!(get(port, "/metrics")?.contains(&metric));
    it.assert_restores(&[], last)?;
    it.assert_restores(&[&to_revision(intact)], intact)?;
    it.assert_refuses(&[&to_revision(lost)], &["is corrupt"])
}

#[test]
fn corrupt_link_keeps_its_history() -> Outcome {
    let it = Fixture::start(&quorate())?;
    let archiver = it.followed()?;
    let first = it.put_and_save("a.db")?;
    let link = it.files("bases")?.into_iter().max().context("no link")?;
    it.put_and_save("b.db")?;
    let last = it.put_and_save("c.db")?;
    archiver.stop()?;
    corrupt(&link)?;

    let output = it.delete("b.db")?;
    assert!(
        output.contains("unreadable link") && output.contains("0 bases and 0 chunks"),
        "{output}"
    );
    it.assert_restores(&[&to_revision(first)], first)?;
    it.delete("a.db")?;
    assert_eq!(it.ranges()?[0].from_revision, last);
    let notes = format!("{:?}", it.files("notes")?);
    assert!(!notes.contains("/delete-") && !notes.contains("/base-"), "{notes}");
    it.verify()
}

fn fixture_on(bucket: &Bucket) -> anyhow::Result<Fixture> {
    let mut it = Fixture::start(&quorate())?;
    it.archive = "s3://bucket/archive".to_owned();
    it.variables = bucket.variables();
    Ok(it)
}

fn first_object(bucket: &Bucket, prefix: &str) -> anyhow::Result<String> {
    let name = bucket.objects.lock().keys().find(|name| name.starts_with(prefix)).cloned();
    name.with_context(|| format!("no object under {prefix}"))
}

#[test]
fn denied_snapshot_costs_a_new_base_but_an_outage_does_not() -> Outcome {
    let bucket = Bucket::start()?;
    let it = fixture_on(&bucket)?;
    let archiver = it.followed()?;
    it.put_archived("a")?;
    let own_base = first_object(&bucket, "archive/bases/")?;

    // After a save, the archiver's survey reads a chunk to compare the new snapshot with it. No other client downloads
    // chunks here, so the outage begins in the middle of a survey. It may fail the last requests of the save.
    bucket.habits.lock().outage_from_download = Some("archive/chunks/".to_owned());
    let _ = it.save("s3://bucket/1.db");
    archiver.wait_for_log("the bucket is down")?;
    bucket.is_down.store(false, Ordering::SeqCst);
    // The next survey restores a lost marker, so the interrupted survey has ended when the marker is back.
    let marker = "archive/quorate-archive";
    bucket.objects.lock().remove(marker).context("no marker")?;
    eventually(|| first_object(&bucket, marker))?;
    assert!(!archiver.log().contains("taking a new base"), "{}", archiver.log());

    // Once the archiver's own base is lost, only the snapshots could stand in for it.
    it.save("s3://bucket/2.db")?;
    bucket.habits.lock().unreadable = ["1.db".to_owned(), "2.db".to_owned()].into();
    bucket.objects.lock().remove(&own_base);
    eventually(|| {
        ensure!(archiver.log().matches("stored a base").count() > 1, "no new base");
        Ok(())
    })
}

#[test]
fn deletion_announces_its_victims_after_a_passing_denial() -> Outcome {
    let bucket = Bucket::start()?;
    let it = fixture_on(&bucket)?;
    for snapshot in ["s3://bucket/1.db", "s3://bucket/2.db"] {
        it.put("key", snapshot)?;
        it.save(snapshot)?;
    }
    // The lock stops the command at the snapshot, so that its announcement stays to be seen.
    bucket.habits.lock().undeletable.insert("1.db".to_owned());
    bucket.habits.lock().denied_writes = 1;
    let delete = ["delete", "s3://bucket/1.db", "--archive", &it.archive];
    assert_fails(&mut it.command(&delete), &["locked"])?;
    first_object(&bucket, "archive/notes/delete-")?;

    // Credentials that may delete but never write still work.
    bucket.habits.lock().undeletable.clear();
    bucket.habits.lock().denied_writes = usize::MAX;
    it.delete("s3://bucket/1.db")?;
    assert!(first_object(&bucket, "1.db").is_err());
    it.verify()
}
