//! Buckets as they are: lost responses, unreadable objects, write-once names, refused deletes and wrong listings.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use anyhow::{Context as _, Result};
use quorate_harness::blocking::{Client, succeed};
use quorate_harness::bucket::{Bucket, Listings};
use quorate_harness::process::Server;
use quorate_harness::wait::eventually;
use quorate_proto::jobs::{Fault, OWNER_VARIABLE, REPORT_VARIABLE, Report};
use quorate_proto::targets::Listing;

use super::archive::fixture::{Fixture, assert_fails};
use crate::{Outcome, quorate};

const BILLION: i64 = 1_000_000_000;
const TARGET: &str = "s3://bucket";
const RESUME: [&str; 2] = ["resume", TARGET];

/// A member whose backups have an owner, and go to a bucket.
struct Site {
    fixture: Fixture,
    bucket: Arc<Bucket>,
}

impl Site {
    fn start() -> Result<Self> {
        let mut fixture = Fixture::start(&quorate())?;
        let bucket = Bucket::start()?;
        fixture.archive = format!("{TARGET}/archive");
        fixture.variables = bucket.variables();
        fixture.variables.push((OWNER_VARIABLE, "shop/demo".to_owned()));
        fixture.variables.push((REPORT_VARIABLE, fixture.path("report").display().to_string()));
        Ok(Self { fixture, bucket })
    }

    fn report(&self) -> Result<Report> {
        Report::decode(&std::fs::read_to_string(self.fixture.path("report"))?).context("no report")
    }

    fn save(&self, name: &str) -> Command {
        let url = self.fixture.server.url();
        self.fixture.command(&["save", &format!("{TARGET}/{name}"), "--endpoints", &url])
    }

    /// Puts each key, and saves `KEY.db` after it.
    fn put_saved(&self, keys: &[&str]) -> Outcome {
        keys.iter().try_for_each(|key| {
            self.fixture.put(key, "v")?;
            succeed(&mut self.save(&format!("{key}.db"))).map(drop)
        })
    }

    /// The peer URL determines the cluster ID.
    fn create(&self, words: &[&str], data_dir: &Path, peer: &str) -> Command {
        let mut command = self.fixture.command(words);
        command.arg("--data-dir").arg(data_dir).args(["--initial-advertise-peer-urls", peer]);
        command.arg(format!("--initial-cluster=default={peer}"));
        command.args((words[0] == "restore").then_some("--bump-revision=0"));
        command
    }

    /// Returns a command that creates a member, each time under the same cluster ID.
    fn attempt(&self, words: &[&str], data_dir: &str) -> Command {
        self.create(words, Path::new(data_dir), "http://127.0.0.1:1")
    }

    /// Goes on with the member that the command creates. Returns its keys.
    fn replace(&mut self, words: &[&str]) -> Result<String> {
        self.serve(Server::start_on(&quorate(), |data_dir, ports| {
            succeed(&mut self.create(words, data_dir, &ports.peer_url())).map(drop)
        })?)
    }

    fn serve(&mut self, member: Server) -> Result<String> {
        self.fixture.client = Client::open(&member.url())?;
        self.fixture.server = member;
        Ok(self.fixture.ctl("get --from-key --keys-only a")?.split_whitespace().collect())
    }

    /// Checks that `resume` waits for a choice, and returns the candidates.
    fn doubt(&self, text: &str) -> Result<Vec<String>> {
        assert_fails(&mut self.attempt(&RESUME, "refused"), &[text])?;
        let report = self.report()?;
        assert_eq!(report.fault, Some(Fault::Doubt));
        Ok(report.candidates)
    }

    fn newest(&self) -> Result<String> {
        let text = succeed(&mut self.fixture.command(&["list", TARGET, "--write-out=json"]))?;
        let newest = serde_json::from_str::<Listing>(&text)?.newest.pop();
        newest.and_then(|newest| newest.backup).context(text)
    }

    fn names(&self, prefix: &str) -> Vec<String> {
        self.bucket.objects.lock().keys().filter(|it| it.starts_with(prefix)).cloned().collect()
    }
}

#[test]
fn save_recognizes_its_object_after_a_502() -> Outcome {
    let site = Site::start()?;
    // From 9 MB on, the upload has two parts.
    for (name, megabytes, is_write_once) in
        [("a.db", 1, false), ("b.db", 1, true), ("c.db", 7, false)]
    {
        (0..megabytes).try_for_each(|_| site.fixture.put("a", vec![0; 1_000_000]).map(drop))?;
        site.bucket.is_write_once.store(is_write_once, Ordering::SeqCst);
        site.bucket.habits.lock().lost_responses = 2;
        let output = succeed(&mut site.save(name))?;
        assert!(!output.contains("warning"), "{output}");
        assert_eq!(site.bucket.habits.lock().lost_responses, 0);
        assert_eq!(site.newest()?, name);
        succeed(&mut site.fixture.command(&["verify", &format!("{TARGET}/{name}")]))?;
    }
    Ok(())
}

#[test]
fn save_refuses_a_rival_of_equal_size() -> Outcome {
    let site = Site::start()?;
    site.put_saved(&["a"])?;
    let mut rival = site.bucket.objects.lock()["a.db"].to_vec();
    rival[5000] ^= 1;
    site.bucket.habits.lock().rivals.insert("b.db".to_owned(), rival.clone().into());
    assert_fails(&mut site.save("b.db"), &["exists already"])?;
    assert_eq!(site.names("b"), ["b.db"]);
    assert!(site.bucket.objects.lock()["b.db"] == rival);

    // A rival with the same bytes keeps its manifest.
    let before = site.bucket.objects.lock().clone();
    let twin = site.bucket.objects.lock().remove_entry("a.db");
    site.bucket.habits.lock().rivals.extend(twin);
    assert_fails(&mut site.save("a.db"), &["exists already"])?;
    assert!(*site.bucket.objects.lock() == before);
    Ok(())
}

#[test]
fn refusals_leave_no_snapshot_without_an_owner() -> Outcome {
    let site = Site::start()?;
    site.put_saved(&["a"])?;
    site.bucket.habits.lock().unwritable.insert("b.db.json".to_owned());
    assert_fails(&mut site.save("b.db"), &["AccessDenied"])?;
    site.bucket.habits.lock().undeletable.insert("a.db".to_owned());
    assert_fails(&mut site.fixture.command(&["delete", "s3://bucket/a.db"]), &["locked"])?;
    assert_eq!(site.names(""), ["a.db", "a.db.json"]);
    Ok(())
}

#[test]
fn save_sends_its_manifest_again_and_warns_if_that_fails() -> Outcome {
    let site = Site::start()?;
    site.bucket.habits.lock().failing_writes.insert("a.db.json".to_owned(), 1);
    site.put_saved(&["a"])?;
    assert_eq!(site.newest()?, "a.db");

    // An equal save could still store the manifest, and report this snapshot as its own.
    site.bucket.habits.lock().failing_writes.insert("b.db.json".to_owned(), 2);
    assert_fails(&mut site.save("b.db"), &["InvalidRequest", "may stay without an owner"])?;
    assert_eq!(site.names("b"), ["b.db"]);
    Ok(())
}

/// Two saves of an idle cluster take the stored bytes for their own. One has stored the manifest, and succeeded.
#[test]
fn unreadable_manifest_is_no_reason_to_delete_a_snapshot() -> Outcome {
    let site = Site::start()?;
    site.put_saved(&["a"])?;
    let before = site.bucket.objects.lock().clone();
    let twin = site.bucket.objects.lock().remove_entry("a.db");
    site.bucket.habits.lock().rivals.extend(twin);
    site.bucket.habits.lock().unwritable.insert("a.db.json".to_owned());
    site.bucket.habits.lock().unreadable.insert("a.db.json".to_owned());
    assert_fails(&mut site.save("a.db"), &["AccessDenied"])?;
    assert!(*site.bucket.objects.lock() == before);
    Ok(())
}

#[test]
fn missing_snapshot_is_a_doubt_if_newest() -> Outcome {
    let mut site = Site::start()?;
    site.put_saved(&["a", "b", "c"])?;
    succeed(&mut site.save("idle.db"))?;

    // One deletion stops halfway, and `c.db` has the state of the other missing snapshot.
    site.bucket.habits.lock().undeletable.insert("a.db.json".to_owned());
    assert_fails(&mut site.fixture.command(&["delete", "s3://bucket/a.db"]), &["locked"])?;
    site.bucket.objects.lock().remove("idle.db");
    assert_eq!(site.newest()?, "c.db");

    site.bucket.objects.lock().remove("c.db");
    assert_eq!(site.doubt("idle.db is gone")?, ["b.db"]);
    let last = site.bucket.objects.lock().remove_entry("b.db");
    assert!(site.doubt("idle.db is gone")?.is_empty());
    site.bucket.objects.lock().extend(last);

    // One choice ends the doubt, and begins above the lost revision.
    assert_eq!(site.replace(&["resume", TARGET, "--choose=b.db"])?, "ab");
    assert_eq!(site.report()?.revision, Some(BILLION + 4));
    site.put_saved(&["d"])?;
    assert_eq!(site.replace(&RESUME)?, "abd");
    Ok(())
}

#[test]
fn choice_passes_an_unreadable_newest_backup() -> Outcome {
    let mut site = Site::start()?;
    site.replace(&RESUME)?;
    site.put_saved(&["a", "b"])?;
    site.bucket.habits.lock().offline.insert("b.db".to_owned());
    assert_fails(&mut site.attempt(&RESUME, "refused"), &["b.db", "aws s3api restore-object"])?;
    assert_eq!(site.report()?.candidates, ["b.db", "a.db"]);
    site.bucket.habits.lock().unreadable.insert("b.db.json".to_owned());
    assert_eq!(site.doubt("b.db.json")?.len(), 2);
    assert_eq!(site.replace(&["resume", TARGET, "--choose=a.db"])?, "a");
    site.put_saved(&["c"])?;
    assert_eq!(site.replace(&RESUME)?, "ac");
    Ok(())
}

#[test]
fn offline_intent_blocks_only_without_a_backup() -> Outcome {
    let mut site = Site::start()?;
    let freeze_intents = |site: &Site| {
        let intents = site.names("quorate-restores/");
        site.bucket.habits.lock().offline.extend(intents);
    };
    site.replace(&RESUME)?;
    site.put_saved(&["a"])?;
    freeze_intents(&site);
    assert_eq!(site.replace(&RESUME)?, "a");
    freeze_intents(&site);
    assert_eq!(site.doubt("the revision of an earlier start")?, ["a.db"]);
    site.replace(&["resume", TARGET, "--choose=a.db"])?;
    assert_eq!(site.report()?.revision, Some(2 * BILLION + 2));
    Ok(())
}

#[test]
fn unreadable_or_emptied_former_archive_is_ignored() -> Outcome {
    let mut site = Site::start()?;
    let archiver = site.fixture.followed()?;
    site.fixture.put_archived("a")?;
    archiver.stop()?;
    site.put_saved(&["b"])?;
    let archived = site.names("archive/");
    site.bucket.habits.lock().unreadable.extend(archived.clone());
    assert_eq!(site.newest()?, "b.db");

    site.bucket.objects.lock().retain(|name, _| !archived.contains(name));
    site.bucket.habits.lock().delete_markers.extend(archived);
    assert_eq!(site.replace(&RESUME)?, "ab");
    Ok(())
}

#[test]
fn resume_repeats_on_a_write_once_bucket() -> Outcome {
    let site = Site::start()?;
    site.bucket.is_write_once.store(true, Ordering::SeqCst);
    site.put_saved(&["a"])?;
    site.bucket.habits.lock().unreadable.insert("a.db".to_owned());
    assert_fails(&mut site.attempt(&RESUME, "data"), &["cannot download"])?;
    site.bucket.habits.lock().unreadable.clear();
    succeed(&mut site.attempt(&RESUME, "data"))?;
    assert_eq!(site.report()?.revision, Some(2 * BILLION + 2));
    assert_eq!(site.bucket.refused_overwrites.load(Ordering::SeqCst), 0);

    site.bucket.habits.lock().lost_responses = 1;
    succeed(&mut site.attempt(&RESUME, "third"))?;
    assert_eq!(site.report()?.revision, Some(3 * BILLION + 2));

    // Other buckets keep only the last attempt.
    site.bucket.is_write_once.store(false, Ordering::SeqCst);
    succeed(&mut site.attempt(&RESUME, "fourth"))?;
    assert_eq!(site.names("quorate-restores/").len(), 1);
    Ok(())
}

#[test]
fn only_the_last_attempt_orders_clusters() -> Outcome {
    let mut site = Site::start()?;
    site.bucket.is_write_once.store(true, Ordering::SeqCst);
    site.put_saved(&["a", "b"])?;
    let member = Server::start_on(&quorate(), |data_dir, ports| {
        let peer = ports.peer_url();
        succeed(&mut site.create(&["restore", "s3://bucket/b.db"], Path::new("first"), &peer))?;
        succeed(&mut site.create(&["restore", "s3://bucket/a.db"], data_dir, &peer)).map(drop)
    })?;
    site.serve(member)?;
    site.put_saved(&["c"])?;
    assert_eq!(site.doubt("no recorded restore orders")?, ["c.db", "b.db"]);
    Ok(())
}

#[test]
fn wrong_listings_show_at_the_first_save() -> Outcome {
    let site = Site::start()?;
    for (key, listings) in [("a", Listings::Failing), ("b", Listings::Empty)] {
        site.bucket.habits.lock().listings = listings;
        site.put_saved(&[key])?;
        let warning = site.report()?.warning_text().context("no warning")?;
        assert!(warning.contains("remove the bucket's name from the endpoint"), "{warning}");
        assert_fails(&mut site.attempt(&RESUME, "refused"), &["cannot list"])?;
    }
    Ok(())
}

#[test]
fn archive_resumes_from_its_first_base() -> Outcome {
    let mut site = Site::start()?;
    site.fixture.put("a", "v")?;
    site.fixture.followed()?.stop()?;
    assert_eq!(site.replace(&RESUME)?, "a");
    Ok(())
}

#[test]
fn refused_owner_blocks_neither_archiving_nor_exit() -> Outcome {
    let site = Site::start()?;
    let owner = "archive/owners/shop_demo";
    site.bucket.habits.lock().unwritable.insert(owner.to_owned());
    site.fixture.followed()?.stop()?;
    let _archiver = site.fixture.follow(&[])?;
    site.fixture.put_archived("a")?;
    assert!(site.names(owner).is_empty());
    site.bucket.habits.lock().unwritable.clear();
    eventually(|| site.names(owner).pop().context("no owner")).map(drop)
}

#[test]
fn offline_oldest_snapshot_blocks_nothing() -> Outcome {
    let mut site = Site::start()?;
    let archive = format!("--archive={}", site.fixture.archive);
    let archiver = site.fixture.followed()?;
    succeed(site.save("expired.db").arg(&archive))?;
    for key in ["a", "b", "c"] {
        site.fixture.put_archived(key)?;
        succeed(site.save(&format!("{key}.db")).arg(&archive))?;
    }
    let last = site.fixture.put_archived("d")?;
    archiver.stop()?;
    // The archiver's own base expires too, so the history begins at `a.db`.
    succeed(&mut site.fixture.command(&["delete", "s3://bucket/expired.db", &archive]))?;
    site.bucket.habits.lock().offline.insert("a.db".to_owned());

    assert_eq!(site.fixture.ranges()?.pop().map(|range| range.to_revision), Some(last));
    site.fixture.assert_restores(&[], last)?;
    assert_eq!(site.replace(&RESUME)?, "abcd");
    for name in ["b.db", "a.db"] {
        succeed(&mut site.fixture.command(&["delete", &format!("{TARGET}/{name}"), &archive]))?;
        assert!(site.names(name).is_empty());
    }
    assert_eq!(site.replace(&["restore", "s3://bucket/archive"])?, "abcd");
    Ok(())
}

#[test]
fn denied_deletion_downloads_and_leaves_nothing() -> Outcome {
    let site = Site::start()?;
    let archive = format!("--archive={}", site.fixture.archive);
    let archiver = site.fixture.followed()?;
    for key in ["a", "b", "c"] {
        site.fixture.put_archived(key)?;
        succeed(site.save(&format!("{key}.db")).arg(&archive))?;
    }
    site.fixture.put_archived("d")?;
    archiver.stop()?;
    let before = site.bucket.objects.lock().clone();
    let delete = || site.fixture.command(&["delete", "s3://bucket/a.db", &archive]);
    for prefix in ["", "a.db", "archive/", "archive/chunks/"] {
        site.bucket.habits.lock().protected_prefix = Some(prefix.to_owned());
        site.bucket.downloads.store(0, Ordering::SeqCst);
        assert_fails(&mut delete(), &["may not delete", "AccessDenied"])?;
        assert_eq!(site.report()?.fault, Some(Fault::Denied));
        assert_eq!(site.bucket.downloads.load(Ordering::SeqCst), 0, "{prefix}");
    }
    let merge = ["merge", &site.fixture.archive, "--older-than=0s"];
    assert_fails(&mut site.fixture.command(&merge), &["may not delete"])?;
    assert!(*site.bucket.objects.lock() == before);

    site.bucket.habits.lock().protected_prefix = None;
    succeed(&mut delete())?;
    assert!(site.names("a.db").is_empty() && site.bucket.downloads.load(Ordering::SeqCst) > 0);
    Ok(())
}

#[test]
fn deletion_in_a_missing_place_fails() -> Outcome {
    let site = Site::start()?;
    for (place, fault) in
        [("s3://typo", Fault::MissingTarget), ("unmounted", Fault::MissingSnapshot)]
    {
        let words = ["delete", &format!("{place}/a.db"), &format!("--archive={place}/archive")];
        for words in [&words[..2], &words[..]] {
            assert_fails(&mut site.fixture.command(words), &[place])?;
            assert_eq!(site.report()?.fault, Some(fault));
        }
    }
    Ok(())
}

#[test]
fn archiver_fails_if_it_gives_up_its_last_upload() -> Outcome {
    let mut it = Fixture::start(&quorate())?;
    let bucket = Bucket::start()?;
    it.variables = bucket.variables();
    it.archive = "s3://bucket/archive".to_owned();
    let mut archiver = it.followed()?;
    bucket.is_down.store(true, std::sync::atomic::Ordering::SeqCst);
    it.put("key", "never archived")?;
    archiver.stop_with(1)?;
    archiver.wait_for_log("the newest revisions may be missing")
}
