//! This version opens the data of every release, and keeps its interfaces. `tests/data/releases/add` records a release.

use std::path::Path;

use anyhow::{Context as _, ensure};
use quorate_harness::blocking::succeed;
use quorate_harness::load::Session;
use quorate_harness::process::disk::Disk;
use quorate_harness::process::{START_DEADLINE, Server};
use quorate_harness::release::{
    ARCHIVED_CASES, Client, Fixture, Release, copy, increments, jobs, list, repairs, run, surface,
    targets,
};
use quorate_proto::etcdserverpb::RangeRequest;

use crate::{Outcome, quorate};

/// The lines of released surfaces that were given up on purpose.
const RETIRED: &[&str] = &[
    // The first release refused a start with the flags of another member. Later releases ignore these flags, as etcd does.
    "exit 13 OTHER_MEMBER",
    // Up to release 0.8, any web page could read and delete keys.
    "flag --cors default \"*\"",
    "flag snapshot restore --cors default *",
    "flag snapshot resume --cors default *",
    // Up to release 0.8, a cluster was open to every pod by default, and an omitted value turned its users off.
    "crd QuorateCluster v1alpha1.spec.tls.mode default \"Disabled\"",
    "crd QuorateCluster v1alpha1.spec.auth.enabled default false",
    // Up to release 0.8, the quota did not follow the volumes. Existing clusters have this value stored.
    "crd QuorateCluster v1alpha1.spec.config.quotaBytes default \"2Gi\"",
    // The operator still obeys this variable, as its test `traces` shows, but no longer declares it with the flag.
    "operator flag --traces-endpoint variable OTEL_EXPORTER_OTLP_ENDPOINT",
    // Release 0.8 sends the hints for traces in this field, which `peer.proto` now declares.
    "peer message RaftRequest: reserved 4",
    // Up to release 0.8, history could stop a cluster with default settings for good.
    "flag --quota-auto-disarm default \"false\"",
    "flag snapshot restore --quota-auto-disarm default false",
    "flag snapshot resume --quota-auto-disarm default false",
    "flag --quorate-compact-when-full default \"false\"",
    "flag snapshot restore --quorate-compact-when-full default false",
    "flag snapshot resume --quorate-compact-when-full default false",
    // Up to release 0.8, a restore repeated revisions.
    "flag snapshot restore --bump-revision default 0",
    "flag ctl snapshot restore --bump-revision default 0",
    // Release 0.8 had compression off by default, because release 0.7 cannot read a compressed store.
    "flag --quorate-compress default \"false\"",
    "flag snapshot restore --quorate-compress default false",
    "flag snapshot resume --quorate-compress default false",
];

/// Returns the releases whose data this run opens: all in the long form, and otherwise the newest.
fn opened_releases() -> anyhow::Result<Vec<Release>> {
    let mut releases = Release::all()?;
    let first = if quorate_seeds::is_long() { 0 } else { releases.len() - 1 };
    Ok(releases.split_off(first))
}

#[test]
fn released_surface_is_kept() -> Outcome {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let current = surface::read(&quorate().path, &source)?;
    for release in Release::all()? {
        let released = std::fs::read_to_string(release.surface_path())?;
        let is_lost = |line: &&str| !current.contains(*line) && !RETIRED.contains(line);
        let lost: Vec<_> = released.lines().filter(is_lost).collect();
        ensure!(lost.is_empty(), "users since {} depend on:\n{}", release.name, lost.join("\n"));
    }
    Ok(())
}

#[test]
fn released_data_opens_and_takes_writes() -> Outcome {
    for release in opened_releases()? {
        let unpacked = release.unpack()?;
        for case in release.cases() {
            let disk =
                if *case == "small-disk" { Disk::mount(release.small_disk_mib())? } else { None };
            if let Some(disk) = &disk {
                copy(&unpacked.path().join(case), &disk.root)?;
            }
            let root = disk.as_ref().map_or(unpacked.path(), |disk| &disk.root);
            open_and_write(&Fixture::new(root, case)?)
                .with_context(|| format!("{} {case}", release.name))?;
        }
    }
    Ok(())
}

fn open_and_write(fixture: &Fixture) -> Outcome {
    let released = fixture.segments()?;
    let members = fixture.start(&quorate().path, &["--max-wals=2", "--quorate-compress"])?;
    fixture.check(&members)?;
    for dir in [fixture.dir.join("m0/member"), fixture.wal_dir()] {
        ensure!(!dir.join("reserve").exists(), "{} keeps its reserve file", dir.display());
    }
    if fixture.has_many_segments() {
        let is_trimmed = || Ok(released.iter().all(|segment| !segment.exists()));
        Client::open(&members[0])?.grow_wal_until(is_trimmed)?;
    }
    fixture.extend(&members[0])?;
    // Dropping a member kills it.
    drop(members);
    fixture.check(&fixture.start(&quorate().path, &[])?)
}

#[test]
fn released_snapshots_and_stopped_members_restore() -> Outcome {
    let binary = quorate().path;
    for release in opened_releases()? {
        let unpacked = release.unpack()?;
        for case in release.cases() {
            let fixture = Fixture::new(unpacked.path(), case)?;
            let (mut snapshot, data, wal) =
                (fixture.snapshot_path(), fixture.dir.join("m0"), fixture.wal_dir());
            if *case != "stopped" {
                snapshot.set_file_name("offline.db");
                let mut save = fixture.snapshot_command(&binary, "save");
                succeed(save.arg(&snapshot).arg("--data-dir").arg(data).arg("--wal-dir").arg(wal))?;
            }
            let restored = restore(&fixture, &snapshot, None)?;
            fixture.check(&[restored]).with_context(|| format!("{} {case}", release.name))?;
        }
    }
    Ok(())
}

/// Starts a single member on a snapshot, or on a point of an archive.
fn restore(fixture: &Fixture, source: &Path, flag: Option<String>) -> anyhow::Result<Server> {
    Server::start_on(&quorate(), |dir, ports| {
        let mut restore = fixture.snapshot_command(&quorate().path, "restore");
        restore.arg(source).arg("--data-dir").arg(dir).arg("--bump-revision=0").args(&flag);
        restore.arg(format!("--initial-cluster=default={}", ports.peer_url()));
        restore.arg(format!("--initial-advertise-peer-urls={}", ports.peer_url()));
        succeed(&mut restore).map(drop)
    })
}

#[test]
fn released_archives_verify_and_restore() -> Outcome {
    for release in opened_releases()?.into_iter().filter(Release::has_users) {
        let unpacked = release.unpack()?;
        for case in release.cases().iter().filter(|case| ARCHIVED_CASES.contains(case)) {
            verify_and_restore(&Fixture::new(unpacked.path(), case)?)
                .with_context(|| format!("{} {case}", release.name))?;
        }
    }
    Ok(())
}

fn verify_and_restore(fixture: &Fixture) -> Outcome {
    let archive = fixture.archive_dir();
    succeed(fixture.snapshot_command(&quorate().path, "verify").arg(&archive))?;
    if fixture.key_path().is_some() {
        for backup in [&archive, &fixture.snapshot_path()] {
            let refusal = run(quorate().path, &[&"snapshot", &"verify", backup]);
            let refusal = refusal.err().context("the backup opens without its key")?;
            ensure!(refusal.to_string().contains("--backup-key-file"), refusal);
        }
    }
    let mut states = Vec::new();
    for path in list(&fixture.states_dir())? {
        let revision: i64 = path.file_name().context("no name")?.to_string_lossy().parse()?;
        states.push((revision, std::fs::read_to_string(path)?));
    }
    states.sort();
    let newest = states.last().context("no state")?;
    let points = states.iter().map(|state| (Some(format!("--to-revision={}", state.0)), state));
    for (flag, expected) in points.chain([(None, newest)]) {
        let restored = restore(fixture, &archive, flag)?;
        let found = fixture.connect(&restored)?.state()?;
        ensure!(found == *expected, "expected {expected:?}, found {found:?}");
    }
    // The archive names this snapshot as a base. It also restores alone.
    let restored = restore(fixture, &fixture.snapshot_path(), None)?;
    let found = fixture.connect(&restored)?.state()?;
    ensure!(states.contains(&found), "no recorded state is {found:?}");
    Ok(())
}

/// Calls `check` with this version's binary and the fixtures of each release that has a feature.
fn check_each(has_feature: fn(&Release) -> bool, check: fn(&Path, &Path) -> Outcome) -> Outcome {
    let releases = Vec::from_iter(opened_releases()?.into_iter().filter(has_feature));
    ensure!(!releases.is_empty(), "no release has the feature");
    for release in releases {
        check(&quorate().path, release.unpack()?.path()).context(release.name)?;
    }
    Ok(())
}

#[test]
fn released_targets_resume_with_the_newest_state() -> Outcome {
    check_each(Release::has_targets, targets::check)
}

#[test]
fn released_order_note_decides_the_newest_state() -> Outcome {
    check_each(Release::has_seal, targets::check_rollback)
}

#[test]
fn released_marker_leads_to_a_repair() -> Outcome {
    check_each(Release::has_seal, repairs::check_marker)
}

#[test]
fn released_manifest_reveals_a_lossy_salvage() -> Outcome {
    check_each(Release::has_increments, repairs::check_salvage)
}

#[test]
fn start_uses_released_increments() -> Outcome {
    check_each(Release::has_increments, increments::check)
}

#[test]
fn loss_of_released_increments_revives_no_key() -> Outcome {
    check_each(Release::has_increments, increments::check_loss)
}

#[test]
fn retry_accepts_the_restore_of_a_released_job() -> Outcome {
    check_each(Release::has_job_records, jobs::check)
}

#[test]
fn released_seal_reveals_a_lost_lease() -> Outcome {
    check_each(Release::has_seal, |binary, root| {
        let fixture = Fixture::new(root, "stopped")?;
        let mut member = repairs::spawn_without_lease(binary, &fixture)?;
        let code = member.wait_ended(START_DEADLINE)?;
        let log = member.log();
        ensure!(code == Some(22) && log.contains("are missing or outdated"), "{log}");
        Ok(())
    })?;
    // Without a seal, the same loss passes every check.
    let unpacked = Release::v0_4().unpack()?;
    let fixture = Fixture::new(unpacked.path(), "stopped")?;
    repairs::spawn_without_lease(&quorate().path, &fixture)?.wait_healthy(START_DEADLINE)
}

/// Release 0.4 has no seal, so an upgraded member does not know whether its disk has lost writes before.
#[cfg_attr(long, test)]
fn members_with_stores_of_0_4_donate_once_they_agree() -> Outcome {
    let unpacked = Release::v0_4().unpack()?;
    let fixture = Fixture::new(unpacked.path(), "cluster")?;
    std::fs::write(fixture.dir.join("m0/member/state.redb"), "corrupt")?;
    let mut members = fixture.spawn(&quorate().path, 2, &[])?;
    members[0].wait_log("was not compared since its upgrade", START_DEADLINE)?;
    drop(members);
    fixture.check(&fixture.start(&quorate().path, &[])?)
}

/// `tests/data/releases/in-turn.md` describes the cases.
#[cfg_attr(long, test)]
fn data_that_two_releases_wrote_in_turn_opens_without_alarm() -> Outcome {
    let unpacked = Release::in_turn().unpack()?;
    let range = RangeRequest { key: "key".into(), ..RangeRequest::default() };
    let of_0_1 = ["swapped", "forced", "swapped-back"];
    let of_0_4 = ["seal-1", "seal-2", "seal-3", "seal-4", "seal-5", "seal-6"];
    for case in of_0_1.into_iter().chain(of_0_4).chain(["without-increments"]) {
        let fixture = Fixture::new(unpacked.path(), case)?;
        let cluster_id = std::fs::read_to_string(fixture.dir.join("cluster-id"))?;
        // The second start reads the identity and the seal that the first start has written.
        for _ in 0..2 {
            let mut members = fixture.start(&quorate().path, &[])?;
            fixture.check(&members).context(case)?;
            let header = Session::open(&members[0].url())?.range(range.clone())?.0.header;
            assert_eq!(
                format!("{:x}", header.unwrap_or_default().cluster_id),
                cluster_id,
                "{case}"
            );
            assert_eq!(members[0].terminate()?, Some(0), "{case}");
            let log = members[0].log();
            let has_alarm = log.contains("corrupt") || log.contains("cannot use an index file");
            ensure!(!has_alarm, "{case}: {log}");
        }
    }
    Ok(())
}

#[test]
fn truncated_released_segment_is_refused() -> Outcome {
    for release in opened_releases()? {
        let unpacked = release.unpack()?;
        let fixture = Fixture::new(unpacked.path(), "segments")?;
        let last = fixture.segments()?.pop().context("no segment")?;
        // The segment has one entry of 1 MiB, and then more than 20,000 bytes of acknowledged writes.
        std::fs::File::options().write(true).open(last)?.set_len((1 << 20) + 8192)?;
        let mut member = fixture.spawn(&quorate().path, 1, &[])?.remove(0);
        let (code, log) = (member.wait_ended(START_DEADLINE)?, member.log());
        ensure!(code == Some(21) && log.contains("bytes; keep the data directory"), "{log}");
    }
    Ok(())
}
