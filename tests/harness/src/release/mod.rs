//! Holds each version to the data and the interfaces of the releases in `tests/data/releases`.
//!
//! ```text
//! list.txt               the released commits, oldest first
//! COMMIT.surface.txt     one line for each flag, default, metric, label, exit code, CRD field, chart value and peer RPC
//!                        that no earlier release had
//! COMMIT.times.txt       the revisions to which the release restored the times of its archives; see `times`
//! in-turn.tar.xz         data directories that two releases wrote in turn; see `in-turn.md`
//! COMMIT.tar.xz          CASE/m0           a data directory that the released binary wrote
//!                        CASE/contents     the keys, history, leases and users that the released binary served from it
//!                        users/archive     the archive of that case, with a second base in `users/snapshot.db`
//!                        users/states/N    the keys, leases and users at the archive's revision N
//!                        encrypted/        like `users`, but the archive and the snapshot are encrypted with `backup.key`
//!                        compressed/       a killed member with a compressed row in its store, and a large value in its WAL
//!                        targets/          a target with owners, restore records and a succession; see `targets`
//!                        rollback/         an archive whose newest state only an order note shows; see `targets`
//!                        marked/           a cluster with a member that waits for its repair; see `repairs`
//!                        salvaged/         a snapshot whose manifest says that it lacks data; see `repairs`
//!                        increments/       a member whose index file has increments; see `increments`
//!                        job/              the finished work of a restore Job, with its record; see `jobs`
//! ```

mod client;
pub mod increments;
pub mod jobs;
pub mod repairs;
pub mod surface;
pub mod targets;
pub mod times;
mod users;

use std::ffi::OsStr;
use std::fs::File;
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use anyhow::ensure;
use tempfile::TempDir;

pub use self::client::Client;
use crate::process::{Ports, Program, START_DEADLINE, Server, run_to_end};
use crate::wait::eventually;

const DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../data/releases");
/// The first release had no clusters, and ran on smaller disks than later releases.
const FIRST: &str = "d3d9c7d";
/// Release 0.1 added clusters. It is the last release without users, TLS, migration and archives.
const SECOND: &str = "164a0e3";
/// Release 0.2 is the last release without encrypted backups and merged chunks.
const THIRD: &str = "7b5244c";
/// Release 0.3 is the last release whose targets have no owners and restore records.
const FOURTH: &str = "939d1c2";
/// Release 0.4 is the last release without seals, repair markers and order notes.
const FIFTH: &str = "2bfc105";
/// Release 0.5 is the last release without increments of index files, and without the mark of a lossy salvage.
const SIXTH: &str = "624bad3";
/// Release 0.6 is the last release whose restore Jobs leave no record for a retry.
const SEVENTH: &str = "8f59405";
/// Release 0.7 is the last release without compressed rows.
const EIGHTH: &str = "6461eb0";
/// The histories of the recorded data directories. A release has the cases up to the first that it does not support.
const CASES: [&str; 13] = [
    "stopped",
    "killed",
    "never-stopped",
    "segments",
    "small-disk",
    "wal-dir",
    "cluster",
    "survivor",
    "users",
    "migrated",
    "migrated-unstarted",
    "encrypted",
    "compressed",
];
/// The cases that have an archive.
pub const ARCHIVED_CASES: [&str; 2] = ["users", "encrypted"];

pub struct Release {
    /// The short name of the commit.
    pub name: String,
}

impl Release {
    pub fn all() -> anyhow::Result<Vec<Release>> {
        let list = std::fs::read_to_string(Path::new(DIR).join("list.txt"))?;
        ensure!(list.starts_with(FIRST), "{DIR}/list.txt lacks the first release");
        Ok(list.lines().map(|name| Release { name: name.to_owned() }).collect())
    }

    pub fn v0_4() -> Release {
        Release { name: FIFTH.to_owned() }
    }

    /// Returns the data directories that two releases wrote in turn. They have cases of their own.
    pub fn in_turn() -> Release {
        Release { name: "in-turn".to_owned() }
    }

    pub fn cases(&self) -> &'static [&'static str] {
        let unsupported = match self.name.as_str() {
            FIRST => "cluster",
            SECOND => "users",
            THIRD => "encrypted",
            FOURTH | FIFTH | SIXTH | SEVENTH | EIGHTH => "compressed",
            _ => return &CASES,
        };
        CASES.split(|case| *case == unsupported).next().unwrap_or_default()
    }

    /// Returns whether the release has users, and with them migration and archives.
    pub fn has_users(&self) -> bool {
        self.cases().contains(&"users")
    }

    /// Returns whether the release encrypts backups, and merges the chunks of an archive.
    pub fn has_encryption(&self) -> bool {
        self.cases().contains(&"encrypted")
    }

    /// Returns whether the release records owners, restore records and successions in a target.
    pub fn has_targets(&self) -> bool {
        self.has_encryption() && self.name != FOURTH
    }

    /// Returns whether the release seals its state store, and with that writes repair markers and order notes.
    pub fn has_seal(&self) -> bool {
        self.has_targets() && self.name != FIFTH
    }

    /// Returns whether the release writes increments of index files, and marks a lossy salvage in its manifest.
    pub fn has_increments(&self) -> bool {
        self.has_seal() && self.name != SIXTH
    }

    /// Returns whether a restore Job of the release records its task for a retry.
    pub fn has_job_records(&self) -> bool {
        self.has_increments() && self.name != SEVENTH
    }

    /// Returns the smallest disk that the release supported.
    pub fn small_disk_mib(&self) -> u32 {
        if self.name == FIRST { 200 } else { 1024 }
    }

    pub fn surface_path(&self) -> PathBuf {
        format!("{DIR}/{}.surface.txt", self.name).into()
    }

    /// Only a release that [has targets](Release::has_targets) has this file.
    pub fn times_path(&self) -> PathBuf {
        format!("{DIR}/{}.times.txt", self.name).into()
    }

    pub fn archive_path(&self) -> PathBuf {
        format!("{DIR}/{}.tar.xz", self.name).into()
    }

    /// Compresses the fixtures in `root`.
    pub fn pack(&self, root: &Path) -> anyhow::Result<()> {
        // A single thread writes a single block, which stores repeated data once.
        let (xz, archive) = ("--use-compress-program=xz -3 -T1", self.archive_path());
        run("tar", &[&xz, &"--numeric-owner", &"--sparse", &"-cf", &archive, &"-C", &root, &"."])
            .map(drop)
    }

    /// Returns a directory with all fixtures.
    pub fn unpack(&self) -> anyhow::Result<TempDir> {
        let root = tempfile::tempdir()?;
        run("tar", &[&"--no-same-owner", &"-xf", &self.archive_path(), &"-C", &root.path()])?;
        Ok(root)
    }
}

/// The peer ports of fixtures are below those of [`Ports::free`].
const FIRST_PEER_PORT: u16 = 19_380;

/// Peer URLs are a part of recorded data, so they are fixed. This lock lets one test use them at a time.
pub fn lock_peer_ports() -> anyhow::Result<File> {
    let lock = open_lock()?;
    lock.lock()?;
    Ok(lock)
}

fn open_lock() -> std::io::Result<File> {
    let name = format!("quorate-fixture-{}.lock", rustix::process::getuid().as_raw());
    File::create(std::env::temp_dir().join(name))
}

/// The data directories of one case.
pub struct Fixture {
    pub case: &'static str,
    pub dir: PathBuf,
    /// The file of [`lock_peer_ports`]. A fixture locks it when it first starts a member.
    lock: File,
}

impl Fixture {
    pub fn new(root: &Path, case: &'static str) -> anyhow::Result<Fixture> {
        Ok(Fixture { case, dir: root.join(case), lock: open_lock()? })
    }

    pub fn members(&self) -> usize {
        if matches!(self.case, "cluster" | "marked") { 3 } else { 1 }
    }

    pub fn has_many_segments(&self) -> bool {
        matches!(self.case, "segments" | "small-disk")
    }

    /// Returns whether auth is enabled, which raises the data to level 2.
    pub fn has_users(&self) -> bool {
        matches!(self.case, "users" | "migrated-unstarted" | "encrypted")
    }

    /// Returns a client that may read everything.
    pub fn connect(&self, member: &Server) -> anyhow::Result<Client> {
        if self.has_users() { Client::open_as_root(member) } else { Client::open(member) }
    }

    /// Only the [`ARCHIVED_CASES`] have an archive.
    pub fn archive_dir(&self) -> PathBuf {
        self.dir.join("archive")
    }

    pub fn states_dir(&self) -> PathBuf {
        self.dir.join("states")
    }

    pub fn contents_path(&self) -> PathBuf {
        self.dir.join("contents")
    }

    /// Returns the file with the key of the backups, if they are encrypted.
    pub fn key_path(&self) -> Option<PathBuf> {
        (self.case == "encrypted").then(|| self.dir.join("backup.key"))
    }

    /// Returns a `quorate snapshot` command that has the key of this case.
    pub fn snapshot_command(&self, binary: &Path, subcommand: &str) -> Command {
        let mut command = Command::new(binary);
        command.args(["snapshot", subcommand]).env_remove("QUORATE_BACKUP_KEY");
        if let Some(path) = self.key_path() {
            command.arg("--backup-key-file").arg(path);
        }
        command
    }

    /// Only the case `stopped` and the [`ARCHIVED_CASES`] have a snapshot.
    pub fn snapshot_path(&self) -> PathBuf {
        self.dir.join("snapshot.db")
    }

    /// Returns the WAL directory of the first member.
    pub fn wal_dir(&self) -> PathBuf {
        self.dir.join(if self.case == "wal-dir" { "wal" } else { "m0/member/wal" })
    }

    /// Returns the WAL segments of the first member, oldest first.
    pub fn segments(&self) -> anyhow::Result<Vec<PathBuf>> {
        let mut paths = list(&self.wal_dir())?;
        paths.retain(|path| path.extension().is_some_and(|end| end == "wal"));
        Ok(paths)
    }

    /// Starts all members, and waits until they are healthy.
    pub fn start(&self, binary: &Path, flags: &[&str]) -> anyhow::Result<Vec<Server>> {
        self.start_some(binary, self.members(), flags)
    }

    /// Starts the first `count` members, and waits until they are healthy.
    pub fn start_some(
        &self,
        binary: &Path,
        count: usize,
        flags: &[&str],
    ) -> anyhow::Result<Vec<Server>> {
        let mut members = self.spawn(binary, count, flags)?;
        members.iter_mut().try_for_each(|member| member.wait_healthy(START_DEADLINE))?;
        Ok(members)
    }

    /// Starts the first `count` members, without waiting.
    ///
    /// They compress only with the flag `--quorate-compress`. Otherwise a test could not find a value in a store's
    /// file. All releases accept the variable, and the older ones ignore it.
    pub fn spawn(
        &self,
        binary: &Path,
        count: usize,
        flags: &[&str],
    ) -> anyhow::Result<Vec<Server>> {
        self.lock.lock()?;
        (FIRST_PEER_PORT..).take(count).try_for_each(wait_free)?;
        let url =
            |member: usize| format!("http://127.0.0.1:{}", usize::from(FIRST_PEER_PORT) + member);
        let cluster: Vec<_> =
            (0..count).map(|member| format!("m{member}={}", url(member))).collect();
        let setting = match flags.contains(&"--quorate-compress") {
            true => "--unset=QUORATE_COMPRESS",
            false => "QUORATE_COMPRESS=false",
        };
        let spawn = |member| {
            let wrapper = vec!["env".to_owned(), setting.to_owned()];
            let mut program = Program::quorate(binary.to_owned()).with(flags).wrapped(wrapper);
            program.flags.extend([
                format!("--name=m{member}"),
                format!("--data-dir={}/m{member}", self.dir.display()),
                format!("--listen-peer-urls={}", url(member)),
                format!("--initial-advertise-peer-urls={}", url(member)),
                format!("--initial-cluster={}", cluster.join(",")),
            ]);
            if self.case == "wal-dir" {
                program.flags.push(format!("--wal-dir={}", self.wal_dir().display()));
            }
            Server::spawn(&program, Ports::free()?)
        };
        (0..count).map(spawn).collect()
    }

    /// Checks that each member serves the recorded contents.
    pub fn check(&self, members: &[Server]) -> anyhow::Result<()> {
        let expected = std::fs::read_to_string(self.contents_path())?;
        for member in members {
            let found = self.connect(member)?.contents()?;
            ensure!(found == expected, "expected:\n{expected}\nfound:\n{found}");
        }
        Ok(())
    }

    /// Writes more history, and records the new contents.
    pub fn extend(&self, member: &Server) -> anyhow::Result<()> {
        let client = self.connect(member)?;
        client.write_history(3)?;
        Ok(std::fs::write(self.contents_path(), client.contents()?)?)
    }
}

pub struct KilledOnDrop(pub Child);

impl Drop for KilledOnDrop {
    fn drop(&mut self) {
        // Both fail only if the process has ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Waits until no process listens on a port.
fn wait_free(port: u16) -> anyhow::Result<()> {
    eventually(|| Ok(TcpListener::bind((Ipv4Addr::LOCALHOST, port))?))
        .map(drop)
        .map_err(|error| error.context(format!("a fixture needs port {port}")))
}

/// Copies a directory into `parent`. Zeros become holes.
pub fn copy(dir: &Path, parent: &Path) -> anyhow::Result<()> {
    run("cp", &[&"-r", &"--preserve=mode", &"--sparse=always", &dir, &parent]).map(drop)
}

/// Runs a command that has to succeed, and returns its output.
pub fn run(binary: impl AsRef<OsStr>, args: &[&dyn AsRef<OsStr>]) -> anyhow::Result<String> {
    let mut command = Command::new(binary);
    let ended = run_to_end(command.args(args), START_DEADLINE)?;
    ensure!(ended.code == Some(0), "{command:?} failed: {}", ended.text);
    Ok(ended.text)
}

/// Returns the paths in a directory, sorted.
pub fn list(dir: &Path) -> std::io::Result<Vec<PathBuf>> {
    let paths = std::fs::read_dir(dir)?.map(|entry| Ok(entry?.path()));
    let mut paths = paths.collect::<std::io::Result<Vec<_>>>()?;
    paths.sort();
    Ok(paths)
}
