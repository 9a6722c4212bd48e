//! `list` and `resume`: a target alone tells which state is the newest.

use std::path::Path;
use std::process::Command;
use std::sync::atomic::Ordering;

use anyhow::{Context as _, Result};
use quorate_harness::blocking::{Client, succeed};
use quorate_harness::bucket::Bucket;
use quorate_harness::process::Server;
use quorate_harness::process::cluster::Cluster;
use quorate_harness::wait::eventually;
use quorate_proto::jobs::{
    Fault, LINEAGE_VARIABLE, LivingNamesakes, NAMESAKES_VARIABLE, OWNER_VARIABLE,
    REPLACES_VARIABLE, REPORT_VARIABLE, Report, WarningKind,
};
use quorate_proto::targets::Listing;

use super::corrupt;
use super::fixture::{Fixture, assert_fails};
use crate::backup::encryption::{KEY, VARIABLE};
use crate::{Outcome, quorate};

const BILLION: i64 = 1_000_000_000;

fn owned() -> Result<Fixture> {
    let mut it = Fixture::start(&quorate())?;
    it.variables.push((OWNER_VARIABLE, "shop/demo".to_owned()));
    it.variables.push((REPORT_VARIABLE, it.path("report").display().to_string()));
    Ok(it)
}

impl Fixture {
    fn report(&self) -> Result<Report> {
        Report::decode(&std::fs::read_to_string(self.path("report"))?).context("no report")
    }

    fn listing(&self, target: &str) -> Result<Listing> {
        let mut command = self.command(&["list", target, "-w", "json"]);
        Ok(serde_json::from_str(&succeed(command.env_remove(VARIABLE))?)?)
    }

    fn creating(&self, words: &[&str], data_dir: &Path, peer: &str) -> Command {
        let mut command = self.command(words);
        command.arg("--data-dir").arg(data_dir).args(["--initial-advertise-peer-urls", peer]);
        command.args(["--name=default", &format!("--initial-cluster=default={peer}")]);
        // Without a bump, a later cluster can have lower revisions than its predecessor, which is the harder case.
        command.args((words[0] == "restore").then_some("--bump-revision=0"));
        command
    }

    /// Loses the member, and goes on with the member that the command creates.
    fn replace(&mut self, words: &[&str]) -> Result<Report> {
        self.server = Server::start_on(&quorate(), |data_dir, ports| {
            succeed(&mut self.creating(words, data_dir, &ports.peer_url())).map(drop)
        })?;
        self.client = Client::open(&self.server.url())?;
        self.report()
    }

    fn refused(&self, words: &[&str], text: &str) -> Result<Report> {
        let data_dir = self.path("refused");
        assert_fails(&mut self.creating(words, &data_dir, "http://127.0.0.1:1"), &[text])?;
        assert!(!data_dir.join("member/identity.json").exists());
        self.report()
    }

    fn put_saved(&self, key: &str, snapshot: &str) -> Result<Report> {
        self.put(key, "v")?;
        succeed(&mut self.command(&["save", snapshot, "--endpoints", &self.server.url()]))?;
        self.report()
    }

    /// Goes on under a new ID with the keys of a snapshot, as after a recovery. Returns the former member and the new ID.
    fn replace_unrecorded(&mut self, snapshot: &str) -> Result<(Server, String)> {
        let successor = Server::start_on(&quorate(), |data_dir, ports| {
            let mut command = self.creating(&["restore", snapshot], data_dir, &ports.peer_url());
            succeed(command.env_remove(OWNER_VARIABLE)).map(drop)
        })?;
        self.client = Client::open(&successor.url())?;
        let former = std::mem::replace(&mut self.server, successor);
        Ok((former, self.put_saved("c", "elsewhere/id.db")?.cluster.context("no ID")?))
    }

    fn name_lineage(&mut self, replaced: &str, successor: &str) -> Result<()> {
        let seconds = std::time::UNIX_EPOCH.elapsed()?.as_secs();
        self.variables.push((LINEAGE_VARIABLE, format!("{replaced}@{seconds},{successor}")));
        Ok(())
    }

    fn keys(&self) -> Result<String> {
        let keys = self.ctl("get --from-key --keys-only a")?;
        Ok(keys.split_whitespace().collect::<Vec<_>>().join(" "))
    }
}

#[test]
fn each_loss_resumes_with_all_archived_writes() -> Outcome {
    let (mut it, bucket) = (owned()?, Bucket::start()?);
    it.variables.extend(bucket.variables());
    it.variables.push((VARIABLE, KEY.to_owned()));
    let report = it.replace(&["resume", "s3://bucket"])?;
    assert_eq!((report.source, report.revision), (None, Some(1)));
    for (round, keys) in [(1, "k1 s1"), (2, "k1 k2 s1 s2")] {
        it.archive = format!("s3://bucket/archive{round}");
        let archiver = it.followed()?;
        it.put_saved(&format!("s{round}"), &format!("s3://bucket/{round}.db"))?;
        let last = it.put_archived(&format!("k{round}"))?;
        eventually(|| {
            let is_owned = it.listing("s3://bucket")?.backups.iter().all(|it| it.owner.is_some());
            is_owned.then_some(()).context("an archive has no owner")
        })?;
        drop(archiver);
        let report = it.replace(&["resume", "s3://bucket"])?;
        assert!(report.source.is_some_and(|id| id.starts_with(&format!("archive{round}@"))));
        assert_eq!(report.revision, Some(last + BILLION));
        assert_eq!(it.keys()?, keys);
    }
    let listing = it.listing("s3://bucket")?;
    assert_eq!(listing.backups.len(), 4);
    assert!(listing.backups.iter().all(|it| it.is_encrypted && it.cluster.is_some()));

    bucket.is_down.store(true, Ordering::SeqCst);
    assert_eq!(it.refused(&["resume", "s3://bucket"], "403")?.fault, Some(Fault::Denied));
    Ok(())
}

#[test]
fn lost_disk_under_the_same_id_waits_for_a_choice() -> Outcome {
    let (mut it, bucket) = (owned()?, Bucket::start()?);
    it.variables.extend(bucket.variables());
    "s3://bucket/archive".clone_into(&mut it.archive);
    let archiver = it.followed()?;
    it.put("a", "first")?;
    it.put("b", "second")?;
    let lost = it.put_archived("c")?;
    it.lose_data(None)?;
    it.put_archived("new")?;
    archiver.stop()?;
    let report = it.refused(&["resume", "s3://bucket"], &format!("--to-revision {lost} "))?;
    assert_eq!(report.fault, Some(Fault::Doubt));
    Ok(())
}

#[test]
fn growing_archive_waits_for_a_choice() -> Outcome {
    let mut it = owned()?;
    let archiver = it.followed()?;
    it.put_archived("a")?;
    eventually(|| it.listing(".")?.newest.pop().context("no owner"))?;
    let report = it.refused(&["resume", "."], "still grows")?;
    assert_eq!((report.fault, report.candidates.len()), (Some(Fault::Doubt), 1));
    assert!(report.is_growing);
    archiver.stop()?;
    it.refused(&["resume", ".", "--choose=other"], "has no backup")?;
    it.replace(&["resume", ".", "--choose", &report.candidates[0]])?;
    assert_eq!(it.keys()?, "a");
    Ok(())
}

#[test]
fn dry_run_decrypts_and_writes_nothing() -> Outcome {
    let mut it = owned()?;
    it.variables.push((VARIABLE, KEY.to_owned()));
    let flag = format!("--dry-run={}", it.put_saved("a", "t/1.db")?.cluster.context("no ID")?);
    succeed(&mut it.command(&["resume", "typo", &flag]))?;
    assert_eq!((it.report()?.source, it.report()?.keys), (None, Some(0)));

    "t/archive".clone_into(&mut it.archive);
    let check = |revision, keys| {
        succeed(&mut it.command(&["resume", "t", &flag]))?;
        let state = it.report()?.states.pop().context("no state")?;
        assert_eq!((state.revision, state.keys), (Some(revision), Some(keys)));
        assert_fails(it.command(&["resume", "t", &flag]).env_remove(VARIABLE), &["key"])?;
        assert_eq!(it.report()?.fault, Some(Fault::WrongKey));
        anyhow::Ok(())
    };
    check(2, 1)?;
    let _archiver = it.followed()?;
    let revision = it.put_archived("b")?;
    eventually(|| it.listing("t/archive")?.newest.pop().context("no owner"))?;
    check(revision, 2)?;
    assert_fails(&mut it.command(&["resume", "t", "--dry-run=1"]), &["still grows"])?;
    assert!(!it.path("typo").exists() && !it.path("t/quorate-restores").exists());
    Ok(())
}

#[test]
fn dry_run_counts_backups_of_other_clusters() -> Outcome {
    let it = owned()?;
    it.put_saved("a", "t/1.db")?;
    let id = it.put_saved("b", "t/2.db")?.cluster.context("no ID")?;
    succeed(&mut it.command(&["resume", "t", &format!("--dry-run={id}")]))?;
    assert_eq!(it.report()?.findings.other_clusters, []);
    succeed(&mut it.command(&["resume", "t", "--dry-run=1"]))?;
    let other = it.report()?.findings.other_clusters.pop().context("no other cluster")?;
    assert_eq!((other.id, other.snapshots, other.newest.as_deref()), (id, 2, Some("2.db")));
    Ok(())
}

#[test]
fn asking_start_never_chooses() -> Outcome {
    let it = owned()?;
    assert_eq!(it.refused(&["resume", "t", "--ask"], "seen alive")?.fault, Some(Fault::Doubt));
    it.put_saved("a", "t/1.db")?;
    assert_eq!(it.refused(&["resume", "t", "--ask"], "seen alive")?.candidates, ["1.db"]);
    assert!(!it.path("t/quorate-restores").exists());
    Ok(())
}

#[test]
fn doubt_counts_the_keys_of_each_candidate() -> Outcome {
    let mut it = owned()?;
    "t/archive".clone_into(&mut it.archive);
    let archiver = it.followed()?;
    it.put_saved("a", "elsewhere/1.db")?;
    it.put_archived("b")?;
    archiver.stop()?;
    it.replace_unrecorded("elsewhere/1.db")?;
    it.put_saved("d", "t/2.db")?;
    let states = it.refused(&["resume", "t"], "no recorded restore orders")?.states;
    let found = Vec::from_iter(states.iter().map(|state| (state.revision, state.keys)));
    assert_eq!(found, [(Some(4), Some(3)), (Some(3), Some(2))]);
    assert!(states[0].time_ms > states[1].time_ms);
    Ok(())
}

#[test]
fn start_without_a_backup_raises_the_next_start() -> Outcome {
    let mut it = owned()?;
    it.put_saved("a", "t/1.db")?;
    let starts = [it.replace(&["resume", "t"])?.revision, it.replace(&["resume", "t"])?.revision];
    assert_eq!(starts, [Some(BILLION + 2), Some(2 * BILLION + 2)]);
    let report = it.replace(&["resume", "t", "--choose=empty"])?;
    assert_eq!((report.revision, it.keys()?), (Some(3 * BILLION + 2), String::new()));
    assert_eq!(it.put("b", "v")?, 3 * BILLION + 3);
    Ok(())
}

#[test]
fn old_bootstrap_warns_and_orders_nothing() -> Outcome {
    let mut it = owned()?;
    it.put_saved("a", "t/1.db")?;
    assert_eq!(it.replace(&["restore", "t/1.db"])?.warnings, []);
    it.put_saved("b", "t/2.db")?;
    let warning = it.replace(&["restore", "t/1.db"])?.warnings.pop().context("no warning")?;
    assert_eq!(
        (warning.kind, warning.snapshot.as_deref()),
        (WarningKind::NewerBackup, Some("2.db"))
    );
    it.put_saved("c", "t/3.db")?;
    assert_eq!(it.refused(&["resume", "t"], "2.db (revision 3, ")?.candidates, ["3.db", "2.db"]);
    Ok(())
}

fn starts_as(it: &mut Fixture, owner: &str, living: &[&str]) {
    let living = LivingNamesakes::new(owner, living.iter().map(|other| (*other).to_owned()));
    it.variables.extend([(OWNER_VARIABLE, owner.to_owned()), (NAMESAKES_VARIABLE, living.0)]);
}

#[test]
fn return_to_the_namespace_before_a_move_needs_a_choice() -> Outcome {
    let mut it = owned()?;
    it.put_saved("a", "t/1.db")?;
    starts_as(&mut it, "store/demo", &[]);
    it.replace(&["restore", "t/1.db"])?;
    it.put_saved("b", "t/2.db")?;

    starts_as(&mut it, "shop/demo", &[]);
    let report = it.refused(&["resume", "t"], ") of store/demo, 1.db (revision 2, ")?;
    assert!(report.message.is_some_and(|message| message.contains(") of shop/demo")));
    assert_eq!(report.fault, Some(Fault::Doubt));
    assert_eq!(report.candidates, ["2.db", "1.db"]);

    // The doubt ends with the first backup after the choice.
    it.replace(&["resume", "t", "--choose=2.db"])?;
    it.put_saved("c", "t/3.db")?;
    assert_eq!(it.replace(&["resume", "t"])?.source.as_deref(), Some("3.db"));
    Ok(())
}

#[test]
fn original_returns_by_itself_beside_later_backups_of_its_lost_clone() -> Outcome {
    let mut it = owned()?;
    it.put_saved("a", "t/1.db")?;
    it.put_saved("b", "t/2.db")?;
    starts_as(&mut it, "staging/demo", &[]);
    it.replace(&["restore", "t/1.db"])?;
    it.put_saved("c", "t/3.db")?;

    starts_as(&mut it, "shop/demo", &[]);
    assert_eq!(it.replace(&["resume", "t"])?.source.as_deref(), Some("2.db"));
    Ok(())
}

#[test]
fn backup_of_a_missing_namesake_needs_a_choice() -> Outcome {
    let mut it = owned()?;
    it.put_saved("a", "t/1.db")?;
    it.put_saved("b", "t/2.db")?;
    for (owner, living) in [("beside/demo", &["x/demo", "shop/demo"][..]), ("shop/other", &[])] {
        starts_as(&mut it, owner, living);
        assert_eq!(it.replace(&["resume", "t"])?.source, None, "{owner}");
    }

    starts_as(&mut it, "store/demo", &["beside/demo"]);
    let report = it.refused(&["resume", "t"], "cannot be looked up: shop/demo")?;
    assert_eq!((report.fault, report.candidates), (Some(Fault::Doubt), vec!["2.db".to_owned()]));
    assert_fails(&mut it.command(&["resume", "t", "--dry-run=0"]), &["shop/demo"])?;

    // The revision rises above the namesake's newest backup, also from an older one.
    let report = it.replace(&["resume", "t", "--choose=1.db"])?;
    assert_eq!((report.revision, it.keys()?), (Some(BILLION + 3), "a".to_owned()));
    it.put_saved("c", "t/3.db")?;
    assert_eq!(it.replace(&["resume", "t"])?.source.as_deref(), Some("3.db"));
    Ok(())
}

#[test]
fn only_a_fresh_copy_of_another_cluster_is_unrelated_to_newer_backups() -> Outcome {
    let mut it = owned()?;
    it.put_saved("a", "t/1.db")?;
    it.put_saved("b", "t/2.db")?;
    let outcome = |it: &mut Fixture, source| {
        let report = it.replace(&["restore", source])?;
        anyhow::Ok((report.warns_of(WarningKind::NewerBackup), report.findings.may_be_unrelated))
    };
    assert_eq!(outcome(&mut it, "t/1.db")?, (true, false));

    it.variables.push((OWNER_VARIABLE, "staging/demo".to_owned()));
    assert_eq!(outcome(&mut it, "t/1.db")?, (false, false));
    it.put_saved("c", "t/3.db")?;
    assert_eq!(outcome(&mut it, "t/1.db")?, (true, false), "the copy has begun with it before");
    assert_eq!(outcome(&mut it, "t/2.db")?, (true, true));
    Ok(())
}

#[test]
fn restore_in_place_outranks_higher_revisions() -> Outcome {
    let mut it = owned()?;
    it.put_saved("a", "t/1.db")?;
    it.put("b", "v")?;
    let replaced = it.put_saved("b", "t/2.db")?.cluster.context("no ID")?;
    it.variables.push((REPLACES_VARIABLE, replaced));
    assert_eq!(it.replace(&["restore", "t/1.db"])?.warnings, []);
    assert_eq!(it.listing("t")?.newest[0].backup.as_deref(), Some("2.db"));
    it.put_saved("c", "t/3.db")?;
    it.replace(&["resume", "t"])?;
    assert_eq!(it.keys()?, "a c");
    Ok(())
}

#[test]
fn save_records_a_succession_but_no_fork() -> Outcome {
    let mut it = owned()?;
    it.put_saved("a", "t/1.db")?;
    it.put("b", "v")?;
    let replaced = it.put_saved("b", "t/2.db")?.cluster.context("no ID")?;
    let (former, successor) = it.replace_unrecorded("t/1.db")?;
    it.variables.push((LINEAGE_VARIABLE, "nonsense".to_owned()));
    it.put_saved("c", "t/3.db")?;
    it.refused(&["resume", "t"], "no recorded restore orders")?;
    it.name_lineage(&replaced, &successor)?;
    it.put_saved("d", "t/4.db")?;
    assert_eq!(it.listing("t")?.newest[0].backup.as_deref(), Some("4.db"));

    // A later save of the successor must not cover the parent's new backup.
    succeed(&mut it.command(&["delete", "t/3.db"]))?;
    let client = std::mem::replace(&mut it.client, Client::open(&former.url())?);
    it.put("e", "v")?;
    it.client = client;
    succeed(&mut it.command(&["save", "t/5.db", "--endpoints", &former.url()]))?;
    it.put_saved("d", "t/6.db")?;
    it.refused(&["resume", "t"], "went on making backups")?;
    succeed(&mut it.command(&["delete", "t/5.db"]))?;
    it.replace(&["resume", "t"])?;
    assert_eq!(it.keys()?, "a c d");
    Ok(())
}

#[test]
fn backup_with_writes_that_the_survivor_lacks_stays_a_candidate() -> Outcome {
    let mut it = owned()?;
    let mut cluster = Cluster::start(&quorate(), 3)?;
    let leader = cluster.leader()?;
    let survivor = cluster.others(leader)[0];
    let save = |it: &Fixture, member: &Server, snapshot: &str| {
        succeed(&mut it.command(&["save", snapshot, "--endpoints", &member.url()]))?;
        it.report()?.cluster.context("no ID")
    };
    cluster.kill(survivor)?;
    Client::open(&cluster[leader].url())?.put("key", "only the backup has this")?;
    let replaced = save(&it, &cluster[leader], "t/1.db")?;
    for lost in cluster.others(survivor) {
        cluster.kill(lost)?;
    }

    cluster.respawn_with(survivor, &["--force-new-cluster"])?;
    cluster.wait_healthy(survivor)?;
    let successor = save(&it, &cluster[survivor], "elsewhere/id.db")?;
    it.name_lineage(&replaced, &successor)?;
    save(&it, &cluster[survivor], "t/2.db")?;
    assert_eq!(it.refused(&["resume", "t"], "went on making backups")?.candidates.len(), 2);
    Ok(())
}

#[test]
fn idle_original_outlives_its_drill() -> Outcome {
    let mut it = owned()?;
    it.put_saved("a", "t/1.db")?;
    let drill = Server::start_on(&quorate(), |data_dir, ports| {
        succeed(&mut it.creating(&["resume", "t"], data_dir, &ports.peer_url())).map(drop)
    })?;
    succeed(&mut it.command(&["save", "t/drill.db", "--endpoints", &drill.url()]))?;
    assert_eq!(it.listing("t")?.newest[0].backup.as_deref(), Some("drill.db"));

    succeed(&mut it.command(&["save", "t/2.db", "--endpoints", &it.server.url()]))?;
    let report = it.refused(&["resume", "t"], "went on making backups")?;
    assert_eq!(report.candidates, ["2.db", "drill.db"]);

    // The choice ends the doubt.
    it.replace(&["resume", "t", "--choose=2.db"])?;
    it.put_saved("b", "t/3.db")?;
    it.replace(&["resume", "t"])?;
    assert_eq!(it.keys()?, "a b");
    Ok(())
}

#[test]
fn quick_rollback_between_snapshots_is_a_doubt() -> Outcome {
    let mut it = owned()?;
    let fork = it.put_saved("a", "t/1.db")?.revision.context("no revision")?;
    let archiver = it.followed()?;
    it.put_archived("b")?;
    archiver.stop()?;
    it.put_saved("c", "t/2.db")?;
    it.lose_data(Some(&[&super::to_revision(fork)]))?;
    it.put_saved("new", "t/3.db")?;
    let report = it.refused(&["resume", "t"], "has a lower revision")?;
    assert_eq!(report.candidates, ["3.db", "2.db"]);
    Ok(())
}

#[test]
fn archiver_records_a_succession() -> Outcome {
    let mut it = owned()?;
    let replaced = it.put_saved("a", "t/1.db")?.cluster.context("no ID")?;
    let (_, successor) = it.replace_unrecorded("t/1.db")?;
    it.name_lineage(&replaced, &successor)?;
    "t/archive".clone_into(&mut it.archive);
    let _archiver = it.followed()?;
    let newest = eventually(|| {
        let newest = it.listing("t")?.newest.pop().and_then(|newest| newest.backup);
        newest.filter(|id| id != "1.db").context("the archive is not the newest state")
    })?;
    assert_eq!(newest, format!("archive@{successor}"));
    Ok(())
}

#[test]
fn archiver_records_a_succession_before_its_exit() -> Outcome {
    let mut it = owned()?;
    let replaced = it.put_saved("a", "t/1.db")?.cluster.context("no ID")?;
    let (_, successor) = it.replace_unrecorded("t/1.db")?;
    it.name_lineage(&replaced, &successor)?;
    "t/archive".clone_into(&mut it.archive);
    it.followed()?.stop()?;
    assert_eq!(it.replace(&["resume", "t"])?.source, Some(format!("archive@{successor}")));
    Ok(())
}

#[test]
fn list_follows_links_into_other_folders() -> Outcome {
    let it = Fixture::start(&quorate())?;
    let archiver = it.followed()?;
    let archived = it.put_archived("a")?;
    archiver.stop()?;
    let saved = it.put("b", "v")?;
    it.save("saved/1.db")?;
    assert_eq!(it.listing(".")?.backups[0].to_revision, Some(saved));
    assert!(succeed(&mut it.command(&["list", "."]))?.ends_with("Not searched: ./saved\n"));
    std::fs::remove_file(it.path("saved/1.db"))?;
    assert_eq!(it.listing(".")?.backups[0].to_revision, Some(archived));
    Ok(())
}

#[test]
fn unknown_or_corrupt_backup_stops_the_start() -> Outcome {
    let it = owned()?;
    it.put_saved("a", "t/1.db")?;
    it.put_saved("b", "t/2.db")?;
    corrupt(&it.path("t/2.db"))?;
    assert_eq!(it.refused(&["resume", "t"], "describes another file")?.candidates, ["1.db"]);

    // A failing disk changes no time, so only the restore finds the defect.
    std::fs::write(it.path("t/2.db.json"), std::fs::read(it.path("t/2.db.json"))?)?;
    assert_eq!(it.refused(&["resume", "t"], "t/2.db")?.candidates, ["2.db", "1.db"]);

    // A release leaves no manifest beside a file.
    succeed(&mut it.command(&["delete", "t/2.db"]))?;
    std::fs::remove_file(it.path("t/1.db.json"))?;
    assert_eq!(it.refused(&["resume", "t"], "names no owner")?.candidates, ["1.db"]);
    let table = succeed(&mut it.command(&["list", "t"]))?;
    let row: Vec<&str> = table.lines().nth(1).context("no row")?.split_whitespace().collect();
    assert_eq!(&row[..4], &["1.db", "-", "-", "2"][..]);
    let after_row = table.lines().nth(2).context("no explanation")?;
    assert!(after_row.starts_with("CLUSTER is - for a snapshot whose cluster ID"), "{table}");
    assert_fails(&mut it.command(&["list", "missing"]), &["No such file"])
}

#[test]
fn resume_follows_a_rollback_under_one_id() -> Outcome {
    let mut it = owned()?;
    let archiver = it.followed()?;
    let fork = it.put_archived("a")?;
    it.put_archived("b")?;
    it.put_and_save("c.db")?;
    archiver.stop()?;
    it.lose_data(Some(&[&super::to_revision(fork)]))?;
    let archiver = it.followed()?;
    let new = it.put_archived("new")?;
    archiver.stop()?;

    let source = it.replace(&["resume", "."])?.source.context("an empty start")?;
    assert_eq!(it.keys()?, "a new");
    let listed = it.listing(".")?.backups.into_iter().find(|backup| backup.id == source);
    assert_eq!(listed.and_then(|backup| backup.to_revision), Some(new));
    it.replace(&["resume", ".", "--choose", &source])?;
    assert_eq!(it.keys()?, "a new");
    Ok(())
}
