//! Records the data and the interfaces of a release. `tests/releases/add` runs this binary.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use clap::Parser;
use quorate_tests::process::disk::Disk;
use quorate_tests::release::{Client, Fixture, Release, copy, run, surface};

/// Records the data and the interfaces of a release in tests/releases.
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
        record(&fixture, &binary).context(*case)?;
        copy(&fixture.dir, work.path())?;
    }
    release.pack(work.path())?;
    let lines = surface::read(&binary, &source)?;
    let text: String = lines.into_iter().map(|line| line + "\n").collect();
    std::fs::write(release.surface_path(), text)?;
    print!("{}", run("du", &[&"-h", &release.archive_path()])?);
    Ok(())
}

fn record(fixture: &Fixture, binary: &Path) -> anyhow::Result<()> {
    let case = fixture.case;
    let count = if case == "survivor" { 3 } else { fixture.members() };
    let mut members = fixture.start_some(binary, count, &[])?;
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
