//! Records the data and the interfaces of a release. `tests/data/releases/add` runs this binary.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use clap::Parser;
use quorate_harness::blocking::succeed;
use quorate_harness::login::{Login, password};
use quorate_harness::process::archiver::Status;
use quorate_harness::process::disk::Disk;
use quorate_harness::process::{Server, locate};
use quorate_harness::release::{
    Client, Fixture, KilledOnDrop, Release, copy, increments, jobs, repairs, run, surface, targets,
    times,
};
use quorate_harness::wait::eventually;

/// This key protects nothing else.
const KEY: &str = "AGE-SECRET-KEY-170J9FZKQ3D5PLLHASMFJGUW0EVFX8L900AGNM3M9JPAVVKNU33CSC2Y7YW";

/// Records the data and the interfaces of a release in tests/data/releases.
#[derive(Parser)]
struct Args {
    /// The short name of the released commit.
    name: String,
    /// The `quorate` of that commit.
    binary: PathBuf,
    /// The source tree of that commit.
    source: PathBuf,
}

fn main() -> anyhow::Result<()> {
    let Args { name, binary, source } = Args::parse();
    let (release, work) = (Release { name }, tempfile::tempdir()?);
    for case in release.cases() {
        println!("recording {case}");
        let scratch = tempfile::tempdir()?;
        let mount = || Disk::mount(release.small_disk_mib())?.context("cannot mount a small disk");
        let disk = (*case == "small-disk").then(mount).transpose()?;
        let root = disk.as_ref().map_or(scratch.path(), |disk| &disk.root);
        let fixture = Fixture::new(root, case)?;
        let recorded = match *case {
            "users" | "encrypted" => record_users(&release, &fixture, &binary),
            "migrated" | "migrated-unstarted" => record_migration(&fixture, &binary),
            _ => record(&fixture, &binary),
        };
        recorded.context(*case)?;
        copy(&fixture.dir, work.path())?;
    }
    if release.has_targets() {
        println!("recording targets");
        targets::record(&binary, work.path())?;
    }
    if release.has_seal() {
        println!("recording rollback and marked");
        targets::record_rollback(&binary, work.path())?;
        repairs::record(&binary, work.path())?;
    }
    if release.has_increments() {
        println!("recording increments and salvaged");
        increments::record(&binary, work.path())?;
        repairs::record_salvage(&binary, work.path())?;
    }
    if release.has_job_records() {
        println!("recording job");
        jobs::record(&binary, work.path())?;
    }
    release.pack(work.path())?;
    if release.has_targets() {
        times::record(&release, &binary)?;
    }
    record_surface(&release, &binary, &source)?;
    print!("{}", run("du", &[&"-h", &release.archive_path()])?);
    Ok(())
}

/// Records the interfaces that no earlier release had.
fn record_surface(release: &Release, binary: &Path, source: &Path) -> anyhow::Result<()> {
    let mut added = surface::read(binary, source)?;
    for earlier in Release::all()?.iter().take_while(|listed| listed.name != release.name) {
        for line in std::fs::read_to_string(earlier.surface_path())?.lines() {
            added.remove(line);
        }
    }
    let text: String = added.into_iter().map(|line| line + "\n").collect();
    Ok(std::fs::write(release.surface_path(), text)?)
}

fn record(fixture: &Fixture, binary: &Path) -> anyhow::Result<()> {
    let case = fixture.case;
    let count = if case == "survivor" { 3 } else { fixture.members() };
    let flags: &[&str] = if case == "compressed" { &["--quorate-compress"] } else { &[] };
    let mut members = fixture.start_some(binary, count, flags)?;
    Client::open(&members[0])?.write_history(1)?;
    match case {
        "never-stopped" => {}
        "survivor" => {
            members.clear();
            for lost in ["m1", "m2"] {
                std::fs::remove_dir_all(fixture.dir.join(lost))?;
            }
            members = fixture.start_some(binary, 1, &["--force-new-cluster"])?;
        }
        // A stop flushes the first part of the history, and writes an index file.
        _ => {
            ensure!(members[0].terminate()? == Some(0));
            // The history has a value of 20,000 equal bytes, which fills whole pages unless it is compressed.
            let store = std::fs::read(fixture.dir.join("m0/member/state.redb"))?;
            let has_plain_value = store.chunks(4096).any(|page| page == [b'v'; 4096]);
            ensure!(
                has_plain_value != (case == "compressed"),
                "the large value has the wrong form"
            );
            members[0].restart()?;
        }
    }
    let client = Client::open(&members[0])?;
    if fixture.has_many_segments() {
        client.grow_wal_until(|| Ok(fixture.segments()?.len() >= 3))?;
    }
    client.write_history(2)?;
    std::fs::write(fixture.contents_path(), client.contents()?)?;
    if case == "stopped" {
        std::fs::write(fixture.snapshot_path(), client.snapshot()?)?;
    }
    drop(client);
    if matches!(case, "stopped" | "cluster") {
        ensure!(members[0].terminate()? == Some(0));
    }
    members.iter_mut().try_for_each(|member| member.kill())
}

/// Records a member that is killed with users in both its state store and its WAL, and the archive of that member.
fn record_users(release: &Release, fixture: &Fixture, binary: &Path) -> anyhow::Result<()> {
    let mut member = fixture.start(binary, &[])?.remove(0);
    Login::secure(&member.url())?;
    fixture.connect(&member)?.write_history(1)?;
    ensure!(member.terminate()? == Some(0));
    member.restart()?;

    let archive = fixture.archive_dir();
    let client_flags =
        [format!("--endpoints={}", member.url()), format!("--user=root:{}", password("root"))];
    if let Some(path) = fixture.key_path() {
        std::fs::write(path, format!("{KEY}\n"))?;
    }
    let mut follow = fixture.snapshot_command(binary, "follow");
    follow.arg("--interval=100ms").arg(&archive).args(&client_flags);
    let _archiver = KilledOnDrop(follow.spawn()?);
    std::fs::create_dir(fixture.states_dir())?;
    record_state(fixture, binary, &member)?;
    let root = Login::of("root", &member.url())?;
    root.put("shop/a", "from a chunk")?;
    record_state(fixture, binary, &member)?;
    if release.has_encryption() {
        record_merge(fixture, binary, &member)?;
    }

    // A change of users starts a second timeline. A saved snapshot is its second base.
    root.add_user("bank")?;
    root.put("bank/a", "in the second timeline")?;
    wait_archived(fixture, binary, |status| {
        status.ranges.iter().any(|it| it.timeline != status.ranges[0].timeline)
    })?;
    root.put("bank/a", "in the saved snapshot")?;
    record_state(fixture, binary, &member)?;
    let mut save = fixture.snapshot_command(binary, "save");
    succeed(save.arg(fixture.snapshot_path()).arg("--archive").arg(&archive).args(&client_flags))?;
    let client = fixture.connect(&member)?;
    client.write_history(2)?;
    record_state(fixture, binary, &member)?;
    std::fs::write(fixture.contents_path(), client.contents()?)?;
    member.kill()
}

/// Records some states in chunks of their own, and lets the release merge these chunks.
fn record_merge(fixture: &Fixture, binary: &Path, member: &Server) -> anyhow::Result<()> {
    let root = Login::of("root", &member.url())?;
    for key in ["shop/b", "shop/c", "shop/b"] {
        root.put(key, "from a merged chunk")?;
        record_state(fixture, binary, member)?;
    }
    let mut merge = fixture.snapshot_command(binary, "merge");
    let report = succeed(merge.arg(fixture.archive_dir()).arg("--older-than=0s"))?;
    ensure!(!report.contains("Replaced 0"), "{report}");
    Ok(())
}

/// Records the current state, and waits until the archive has it.
fn record_state(fixture: &Fixture, binary: &Path, member: &Server) -> anyhow::Result<()> {
    let (revision, state) = fixture.connect(member)?.state()?;
    std::fs::write(fixture.states_dir().join(revision.to_string()), state)?;
    wait_archived(fixture, binary, |status| status.revision() >= revision)
}

fn wait_archived(
    fixture: &Fixture,
    binary: &Path,
    holds: impl Fn(&Status) -> bool,
) -> anyhow::Result<()> {
    eventually(|| {
        let mut status = fixture.snapshot_command(binary, "status");
        let json = succeed(status.arg(fixture.archive_dir()).arg("--write-out=json"))?;
        let status: Status = serde_json::from_str(&json)?;
        ensure!(holds(&status), "the archive lags: {status:?}");
        Ok(())
    })
}

/// Records a directory that etcd wrote and the release converted. etcd's files stay in it, as they do for users.
fn record_migration(fixture: &Fixture, binary: &Path) -> anyhow::Result<()> {
    let mut member = fixture.start(&locate::required("etcd")?, &[])?.remove(0);
    if fixture.has_users() {
        Login::secure(&member.url())?;
    }
    let client = fixture.connect(&member)?;
    client.write_history(1)?;
    std::fs::write(fixture.contents_path(), client.contents()?)?;
    drop(client);
    member.terminate()?;
    run(binary, &[&"migrate", &"--data-dir", &fixture.dir.join("m0")])?;
    if fixture.case == "migrated-unstarted" {
        return Ok(());
    }
    let mut member = fixture.start(binary, &[])?.remove(0);
    let client = fixture.connect(&member)?;
    client.write_history(2)?;
    std::fs::write(fixture.contents_path(), client.contents()?)?;
    member.kill()
}
