//! Continuous backups: the refusals, gaps, timelines and retention of an archive.

mod defects;
mod deletions;
mod encryption;
pub(crate) mod fixture;
mod history;
mod lineages;
mod merge;
mod origins;
mod targets;
mod timelines;

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};
use quorate_harness::blocking::{Client, succeed};
use quorate_harness::bucket::Bucket;
use quorate_harness::process::{Ports, tls};
use quorate_harness::wait::eventually;
use serde_json::Value;

use self::fixture::{Fixture, assert_fails, ctl};
use crate::{Outcome, quorate};

impl Fixture {
    /// Returns the files in a folder of the archive.
    fn files(&self, folder: &str) -> Result<Vec<PathBuf>> {
        let entries = std::fs::read_dir(Path::new(&self.archive).join(folder))?;
        entries.map(|entry| Ok(entry?.path())).collect()
    }

    /// Returns the chunks that have a revision.
    fn chunks_with(&self, revision: i64) -> Result<Vec<PathBuf>> {
        let mut chunks = self.files(&format!("chunks/{}", self.wait(|_| true)?.timeline))?;
        chunks.retain(|path| {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            let numbers: Vec<i64> = name.split('-').take(2).flat_map(str::parse).collect();
            numbers[1] < revision && revision <= numbers[0]
        });
        Ok(chunks)
    }

    pub(crate) fn save(&self, snapshot: &str) -> Outcome {
        let (archive, url) = (&self.archive, self.server.url());
        succeed(&mut self.command(&["save", snapshot, "--archive", archive, "--endpoints", &url]))
            .map(drop)
    }

    fn delete(&self, snapshot: &str) -> Result<String> {
        succeed(&mut self.command(&["delete", snapshot, "--archive", &self.archive]))
    }

    fn status(&self) -> Result<Value> {
        let status = succeed(&mut self.command(&["status", &self.archive, "-w", "json"]))?;
        Ok(serde_json::from_str(&status)?)
    }

    /// Returns the revisions that `history` lists with these flags.
    fn history(&self, flags: &[&str]) -> Result<Vec<Value>> {
        let listed = succeed(self.command(&["history", &self.archive, "-w", "json"]).args(flags))?;
        Ok(serde_json::from_value(serde_json::from_str::<Value>(&listed)?["revisions"].take())?)
    }

    fn merge(&self) -> Command {
        self.command(&["merge", &self.archive, "--older-than=0s"])
    }

    fn verify(&self) -> Outcome {
        succeed(&mut self.command(&["verify", &self.archive])).map(drop)
    }
}

fn to_revision(revision: i64) -> String {
    format!("--to-revision={revision}")
}

/// Returns a time like `2026-12-26T01:00:00.123Z`, one millisecond later.
fn one_ms_later(time: &str) -> Result<String> {
    let later = format!("--date={time} + 0.001 seconds");
    Ok(succeed(Command::new("date").args(["--utc", &later, "+%FT%T.%3NZ"]))?.trim().to_owned())
}

/// Flips a bit in a file, and gives the file a later modification time than all files written before this call.
///
/// A listing checks a snapshot's digest only if the snapshot is newer than its manifest. The kernel advances file times
/// in ticks of several milliseconds, so a single write right after a save can get the same time as the manifest.
pub(crate) fn corrupt(path: &Path) -> Outcome {
    let mut bytes = std::fs::read(path)?;
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    let write = || -> Result<SystemTime> {
        std::fs::write(path, &bytes)?;
        Ok(path.metadata()?.modified()?)
    };
    let next_millisecond = write()? + Duration::from_millis(1);
    eventually(|| {
        ensure!(write()? >= next_millisecond, "the time of {} does not advance", path.display());
        Ok(())
    })
}

/// Returns the text by which restored members recognize each other.
fn description(data_dir: &Path) -> Result<String> {
    let identity = std::fs::read_to_string(data_dir.join("member/identity.json"))?;
    let (_, rest) = identity.split_once("restored from ").context("not restored")?;
    Ok(rest.split('"').next().unwrap_or_default().to_owned())
}

pub(crate) fn get(port: u16, path: &str) -> Result<String> {
    let (mut stream, mut response) = (TcpStream::connect(("127.0.0.1", port))?, String::new());
    write!(stream, "GET {path} HTTP/1.1\r\nHost: test\r\n\r\n")?;
    stream.read_to_string(&mut response)?;
    ensure!(response.starts_with("HTTP/1.1 200"), "{response}");
    Ok(response.split_once("\r\n\r\n").context("no body")?.1.to_owned())
}

#[test]
fn outage_refuses_times_but_keeps_revisions() -> Outcome {
    let it = Fixture::start(&quorate())?;
    let archiver = it.followed()?;
    let first = it.put_archived("a")?;
    // Two more confirmations make sure that one began after the put.
    let mut before = it.wait(|_| true)?;
    for _ in 0..2 {
        before = it.wait(|range| range.to_time > before.to_time)?;
    }
    it.put_archived("b")?;
    archiver.stop()?;
    let stopped = it.wait(|_| true)?;
    let missed = it.put("c", "missed")?;
    it.put("c", "missed too")?;
    let restarted = it.follow(&[])?;
    let resumed = it.wait(|range| range.from_time > stopped.to_time)?;
    assert_eq!(resumed.timeline, stopped.timeline);
    for text in ["resuming a timeline", "the outage leaves a gap"] {
        restarted.wait_for_log(text)?;
    }

    it.assert_restores(&["--to-time", &before.to_time], first)?;
    it.assert_restores(&[&to_revision(missed)], missed)?;
    let inside = one_ms_later(&stopped.to_time)?;
    it.assert_refuses(&["--to-time", &inside], &["gap", &stopped.to_time, &resumed.from_time])?;
    let oldest = &it.ranges()?[0].from_time;
    it.assert_refuses(
        &["--to-time=2001-01-01T00:00:00+01:00"],
        &["before the first base", oldest],
    )?;
    it.assert_refuses(&["--to-time=2999-01-01T00:00:00Z"], &["after the last", "--to-time 2"])?;
    it.assert_refuses(&["--to-time=2026-12-26T01:00:00"], &["with a zone", oldest])?;
    it.assert_refuses(&["--to-revision=999"], &[&format!("--to-revision {}", resumed.to_revision)])
}

#[test]
fn broken_chunk_is_refused_with_nearest_points() -> Outcome {
    let it = Fixture::start(&quorate())?;
    let archiver = it.followed()?;
    let intact = it.put_archived("a")?;
    it.put_archived("b")?;
    let chunk = it.chunks_with(intact + 1)?.pop().context("no chunk")?;
    assert_eq!(chunk.metadata()?.permissions().mode() & 0o077, 0);
    let behind = it.put_archived("c")?;
    let saved = it.put_archived("d")?;
    it.save("saved.db")?;
    let last = it.put_archived("e")?;
    archiver.stop()?;
    it.verify()?;

    let [earlier, later] = [intact, saved].map(|revision| format!("`--to-revision {revision} "));
    corrupt(&chunk)?;
    it.assert_refuses(&[&to_revision(behind)], &["is corrupt", &earlier, &later])?;
    assert_fails(&mut it.command(&["verify", &it.archive]), &["checksum is wrong"])?;
    std::fs::remove_file(chunk)?;
    it.assert_refuses(&[&to_revision(behind)], &["is missing", &earlier, &later])?;
    assert_fails(&mut it.command(&["verify", &it.archive]), &["are missing"])?;
    it.assert_restores(&[], last)?;
    // Without the later base, an older state must not pass for the newest.
    std::fs::remove_file(it.path("saved.db"))?;
    it.assert_refuses(&[], &["is missing", &earlier])
}

#[test]
fn any_base_and_archiver_give_one_state() -> Outcome {
    let it = Fixture::start(&quorate())?;
    it.put("old", "before the base")?;
    let first = it.followed()?;
    let start = it.put_archived("a")?;
    let second = it.follow(&[])?;
    // Each archiver has a chunk of this revision.
    let doubled = eventually(|| {
        let is_doubled = |revision: &i64| it.chunks_with(*revision).is_ok_and(|it| it.len() == 2);
        (start + 1..=it.put_archived("a")?).rfind(is_doubled).context("only one archiver writes")
    })?;
    let lease = it.ctl("lease grant 7000")?.split(' ').nth(1).context("no ID")?.to_owned();
    it.ctl(&format!("put leased value --lease={lease}"))?;
    it.ctl("lease grant 8000")?;
    it.save("saved.db")?;
    it.put("gone", "soon")?;
    let put = it.put("gone", "again")?;
    it.ctl("del gone")?;
    let last = put + 1;
    it.wait(|range| range.to_revision == last)?;
    first.stop()?;
    second.stop()?;
    it.verify()?;
    assert!(it.ranges()?[0].from_revision < start);

    let (from_saved, output) = it.assert_restores(&[], last)?;
    assert!(output.contains(&format!("--to-revision {last} --timeline")), "{output}");
    corrupt(&it.path("saved.db"))?;
    let kept = it.path("kept");
    // One of the two restores meets the corrupt chunk first.
    for chunk in it.chunks_with(doubled)? {
        std::fs::copy(&chunk, &kept)?;
        corrupt(&chunk)?;
        let (from_own, output) = it.assert_restores(&[], last)?;
        assert!(output.contains("does not match the digest"), "{output}");
        assert_eq!(description(from_own.data_dir())?, description(from_saved.data_dir())?);
        assert!(ctl(&from_own, &format!("lease timetolive {lease}"), &[])?.contains("TTL(7000s)"));
        std::fs::copy(&kept, chunk)?;
    }
    assert!(ctl(&from_saved, "lease list", &[])?.contains(&format!("found 1 leases\n{lease}")));
    assert!(Client::open(&from_saved.url())?.all(put).is_err(), "history is compacted");
    Ok(())
}

#[test]
fn lease_that_expired_unseen_gets_stated_ttl() -> Outcome {
    let it = Fixture::start(&quorate())?;
    it.put("first", "value")?;
    it.followed()?.stop()?;
    // An early kill leaves only the base, from which the next archiver resumes.
    let chunks = it.path("archive/chunks");
    chunks.exists().then(|| std::fs::remove_dir_all(chunks)).transpose()?;
    let lease = it.ctl("lease grant 7000")?.split(' ').nth(1).context("no ID")?.to_owned();
    it.ctl(&format!("put leased value --lease={lease}"))?;
    let revision = it.put("other", "value")?;
    it.ctl(&format!("lease revoke {lease}"))?;
    let _archiver = it.follow(&[])?;
    it.wait(|range| range.to_revision > revision)?;
    let (restored, _) = it.restore(&[&to_revision(revision)])?;
    let found = ctl(&restored, &format!("lease timetolive {lease} --keys"), &[])?;
    assert!(found.contains("TTL(60s)") && found.contains("leased"), "{found}");
    Ok(())
}

#[test]
fn compaction_leaves_a_reported_gap() -> Outcome {
    let it = Fixture::start(&quorate())?;
    let archiver = it.followed()?;
    let before = it.put_archived("a")?;
    archiver.stop()?;
    let (lost, after) = (it.put("a", "lost")?, it.put("a", "kept")?);
    it.client.compact(after, false)?;
    let archiver = it.followed()?;
    assert_eq!(it.wait(|_| true)?.from_revision, after);
    for text in ["this gap cannot be restored", &format!(r#""restorable_again_from":{after}"#)] {
        archiver.wait_for_log(text)?;
    }
    let status = succeed(&mut it.command(&["status", &it.archive]))?;
    assert!(status.contains("a compaction overtook the archiver"), "{status}");
    let nearest = [before, after].map(|revision| format!("`--to-revision {revision} "));
    it.assert_refuses(&[&to_revision(lost)], &[&nearest[0], &nearest[1]])?;
    it.assert_restores(&[], after)?;

    // Without its base, the new timeline must not leave the old one as the newest state.
    let last = it.put_archived("b")?;
    archiver.stop()?;
    let base = it.files("bases")?.into_iter().max().context("no base")?;
    corrupt(&base)?;
    it.assert_refuses(&[&to_revision(last)], &["can be read", &nearest[0]])?;
    std::fs::remove_file(base)?;
    it.assert_refuses(&[], &["lacks a base", &nearest[0]])?;
    assert_fails(&mut it.command(&["verify", &it.archive]), &["lacks a base"])
}

#[test]
fn emptied_archive_gets_a_new_base() -> Outcome {
    let it = Fixture::start(&quorate())?;
    let _archiver = it.followed()?;
    it.put_archived("a")?;
    std::fs::rename(&it.archive, it.path("away"))?;
    std::fs::create_dir_all(&it.archive)?;
    it.assert_restores(&[], it.put_archived("b")?).map(drop)
}

#[test]
fn restored_cluster_with_same_id_begins_timeline() -> Outcome {
    let mut it = Fixture::start(&quorate())?;
    let archiver = it.followed()?;
    let fork = it.put_archived("shared")?;
    let last = it.put_archived("original")?;
    archiver.stop()?;
    let (old, original) = (it.wait(|_| true)?.timeline, eventually(|| it.client.all(last))?);
    it.server.kill()?;
    std::fs::remove_dir_all(it.server.data_dir())?;
    succeed(&mut it.restore_command(
        it.server.data_dir(),
        &it.server.peer_url(),
        &[&to_revision(fork)],
    ))?;
    it.server.restart()?;
    while it.put("restored", "value")? < last {}
    // Its revision and its cluster ID fit the old timeline, but its rows do not.
    it.save("saved.db")?;
    let _archiver = it.followed()?;
    let newest = it.put_archived("later")?;
    assert!(succeed(&mut it.command(&["status", &it.archive]))?.contains("another history"));

    it.assert_restores(&[], newest)?;
    let (restored, _) = it.restore(&[&to_revision(last), "--timeline", &old])?;
    assert_eq!(eventually(|| Client::open(&restored.url())?.all(last))?, original);
    // A repeated put would have moved the new timeline beyond that revision.
    if it.wait(|_| true)?.from_revision == last {
        let (_, output) = it.assert_restores(&[&to_revision(last)], last)?;
        assert!(output.contains("several timelines") && output.contains(&old), "{output}");
    }
    Ok(())
}

#[test]
fn users_match_their_keys_over_tls() -> Outcome {
    let files = tls::TlsFiles::new()?;
    let mut it = Fixture::start(&quorate().with_tls(&files))?;
    let root = tls::leaf(&tls::CA, "root", &[]);
    for (name, pem) in
        [("ca.crt", &tls::CA.cert_pem), ("tls.crt", &root.cert_pem), ("tls.key", &root.key_pem)]
    {
        std::fs::write(it.path(name), pem)?;
    }
    it.variables = vec![("QUORATE_CLIENT_DIR", it.path("").display().to_string())];
    for words in ["user add root:secret", "user grant-role root root", "auth enable"] {
        it.ctl(words)?;
    }
    let _archiver = it.follow(&["--user=root:secret"])?;
    it.put_archived("first")?;
    let before = it.put_archived("before")?;
    let old = it.wait(|_| true)?.timeline;
    it.put_archived("between")?;
    it.ctl("user add later --no-password")?;
    it.wait(|range| range.timeline != old)?;
    let after = it.put_archived("after")?;
    for (revision, users) in [(before, "root\n"), (after, "later\nroot\n")] {
        let (restored, _) = it.restore(&[&to_revision(revision)])?;
        assert_eq!(ctl(&restored, "--user=root:secret user list", &[])?, users);
    }
    Ok(())
}

#[test]
fn retention_keeps_the_chain_of_remaining_bases() -> Outcome {
    let mut it = Fixture::start(&quorate())?;
    let empty = it.put("a", "before any archiver")?;
    it.save("saved/0.db")?;
    assert_eq!(it.wait(|_| true)?.to_revision, empty);
    let archiver = it.followed()?;
    it.put_archived("b")?;
    it.save("saved/1.db")?;
    // The archiver's base is older, but it is the last one.
    it.delete("saved/0.db")?;
    assert!(it.delete("saved/1.db")?.contains("Deleted 0 bases"));
    assert_eq!(it.ranges()?[0].from_revision, empty);

    let expired = it.put_archived("c")?;
    it.save("saved/2.db")?;
    let kept = it.put_archived("d")?;
    it.save("saved/3.db")?;
    let between = it.put_archived("e")?;
    it.put_archived("f")?;
    // Neither a snapshot out of order nor a foreign one lets history expire.
    it.save("saved/extra.db")?;
    assert!(it.delete("saved/extra.db")?.contains("Deleted 0 bases"));
    assert!(it.delete("saved/foreign.db")?.contains("nothing was deleted"));
    assert!(it.delete("saved/2.db")?.contains("Deleted 1 bases"));
    assert!(it.delete("saved/2.db")?.contains("nothing was deleted"));
    assert_eq!((it.ranges()?[0].from_revision, it.files("bases")?.len()), (kept, 1));
    assert_eq!(it.chunks_with(expired)?, [] as [PathBuf; 0]);
    archiver.stop()?;

    std::fs::create_dir(it.path("moved"))?;
    for name in ["archive", "saved"] {
        std::fs::rename(it.path(name), it.path("moved").join(name))?;
    }
    it.archive = "moved/archive".to_owned();
    it.verify()?;
    it.assert_restores(&[&to_revision(between)], between)?;
    // Another snapshot under the name of a base is no base.
    std::fs::remove_file(it.path("moved/saved/3.db"))?;
    succeed(&mut it.command(&["save", "moved/saved/3.db", "--endpoints", &it.server.url()]))?;
    assert!(it.ranges()?.is_empty());
    it.assert_refuses(&[], &["copy them together"])?;
    let _archiver = it.followed()?;
    assert_fails(
        &mut it.command(&["delete", "moved/archive/x", "--archive", &it.archive]),
        &["outside"],
    )
}

#[test]
fn archiver_outlasts_an_outage_of_its_bucket() -> Outcome {
    let (bucket, mut it) = (Bucket::start()?, Fixture::start(&quorate())?);
    (it.archive, it.variables) = ("s3://bucket/a/archive".to_owned(), bucket.variables());
    let port = Ports::free()?.client;
    let archiver = it.follow(&[&format!("--listen=127.0.0.1:{port}")])?;
    let wait_status = |condition: &dyn Fn(&Value) -> bool| {
        eventually(|| {
            let status: Value = serde_json::from_str(&get(port, "/status")?)?;
            ensure!(condition(&status), "{status}");
            Ok(())
        })
    };
    it.put_archived("first")?;
    it.save("s3://bucket/a/1.db")?;
    let words = ["restore", "s3://bucket/a/1.db", "--to-time=10m", "--data-dir=earlier"];
    assert_fails(&mut it.command(&words), &["one moment only"])?;
    bucket.is_down.store(true, Ordering::SeqCst);
    // More than the archiver and its connection hold, so that it stops reading.
    for key in 0..16 {
        it.put(&format!("large/{}", key % 8), vec![key; 1_000_000])?;
    }
    wait_status(&|status| status["problem"].as_str().is_some_and(|text| text.contains("403")))?;
    bucket.is_down.store(false, Ordering::SeqCst);
    let last = it.put_archived("last")?;
    wait_status(&|status| {
        let newest = status["ranges"].as_array().and_then(|ranges| ranges.last());
        status["problem"].is_null() && newest.is_some_and(|range| range["to_revision"] == last)
    })?;
    assert!(get(port, "/metrics")?.contains("\nquorate_archive_lag_seconds "));
    archiver.stop()?;
    it.assert_restores(&[], last)?;

    let _archiver = it.follow(&[])?;
    let saved = it.put_archived("resumed")?;
    it.save("s3://bucket/b/2.db")?;
    it.delete("s3://bucket/a/1.db")?;
    assert_eq!(it.ranges()?[0].from_revision, saved);
    it.verify()
}

#[test]
fn newer_format_is_left_alone() -> Outcome {
    let it = Fixture::start(&quorate())?;
    it.save("saved.db")?;
    std::fs::write(it.path("archive/quorate-archive"), "format 2\n")?;
    for words in [
        &["follow", "archive", "--endpoints", &it.server.url()][..],
        &["status", "archive"],
        &["delete", "saved.db", "--archive=archive"],
    ] {
        assert_fails(&mut it.command(words), &["use a newer binary"])?;
    }
    assert!(it.path("saved.db").exists());
    Ok(())
}
