//! A migration loses no file, whenever it is killed or refused.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::os::unix::fs::{FileExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use nix::sys::ptrace;
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use quorate_harness::blocking::{Client, succeed};
use quorate_harness::process::Server;
use quorate_harness::process::disk::Disk;
use quorate_storage::data_dir::DataDir;
use quorate_storage::fs::SharedFs;
use quorate_storage::os_fs::OsFs;

use super::migration::{migrate, migrate_command, replace, unflushed_etcd};
use super::{Outcome, etcd};

const KEYS: usize = 8;
const FIRST_SEGMENT: &str = "0000000000000000-0000000000000000.wal";

fn with_keys(flags: &[&str]) -> anyhow::Result<Server> {
    let server = Server::start(&unflushed_etcd()?.with(flags))?;
    let client = Client::open(&server.url())?;
    for key in 0..KEYS {
        client.put(&format!("key {key}"), vec![b'v'; 1500])?;
    }
    Ok(server)
}

fn starts_with_keys(server: &mut Server) -> Outcome {
    replace(server.as_mut(), &[])?;
    assert_eq!(Client::open(&server.url())?.all(0)?.len(), KEYS);
    Ok(())
}

/// Returns all paths below `dir`.
fn tree(dir: &Path) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(dir).into_iter().flatten().flatten().map(|file| file.path());
    paths.flat_map(|path| [tree(&path), vec![path]].concat()).collect()
}

/// Returns the files below `dir`, each with its first bytes. The rest of a segment is zero.
fn contents(dir: &Path) -> anyhow::Result<BTreeMap<PathBuf, Vec<u8>>> {
    let read = |path: PathBuf| {
        let mut head = vec![0; 1 << 16];
        std::fs::File::open(&path)?.read_at(&mut head, 0)?;
        Ok((path.strip_prefix(dir)?.to_owned(), head))
    };
    tree(dir).into_iter().filter(|path| path.is_file()).map(read).collect()
}

/// Runs a command, and kills it after the first system call at which `is_due`. Returns whether it was killed.
fn kill_when(command: &Command, mut is_due: impl FnMut() -> bool) -> anyhow::Result<bool> {
    let mut child = Command::new("sh")
        .args(["-c", "read -r _ && exec \"$@\"", "sh"])
        .arg(command.get_program())
        .args(command.get_args())
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()?;
    let pid = nix::unistd::Pid::from_raw(child.id().try_into()?);
    ptrace::seize(pid, ptrace::Options::PTRACE_O_TRACESYSGOOD)?;
    ptrace::interrupt(pid)?;
    child.stdin.take().context("a pipe")?.write_all(b"\n")?;
    loop {
        match waitpid(pid, Some(WaitPidFlag::__WALL))? {
            WaitStatus::Exited(_, 0) => return Ok(false),
            ended @ (WaitStatus::Exited(..) | WaitStatus::Signaled(..)) => {
                anyhow::bail!("{ended:?}")
            }
            _ if is_due() => return Ok(child.kill().and_then(|()| child.wait()).map(|_| true)?),
            _ => ptrace::syscall(pid, None)?,
        }
    }
}

/// Kills attempts ever later while etcd's files are in place, and then after each change of a name.
fn migrate_with_kills(server: &Server, command: &Command, dirs: &[&Path]) -> anyhow::Result<usize> {
    let names = || dirs.iter().flat_map(|dir| tree(dir)).collect::<Vec<_>>();
    let moved = server.data_dir().join("etcd-migration/member");
    let mut late_kills = 0;
    for attempt in 1..100 {
        let (mut known, mut changes) = (names(), 0);
        let is_due = || {
            let is_changed = std::mem::replace(&mut known, names()) != known;
            changes += usize::from(is_changed);
            is_changed && (moved.exists() || changes == attempt * 7)
        };
        if !kill_when(command, is_due)? {
            return Ok(late_kills);
        }
        late_kills += usize::from(moved.exists());
    }
    anyhow::bail!("the attempts make no progress")
}

#[test]
fn killed_migration_is_finished_later() -> Outcome {
    let folder = tempfile::tempdir()?;
    let wal_dir = folder.path().join("wal");
    let flag = format!("--wal-dir={}", wal_dir.display());
    for flags in [&[][..], &[flag.as_str()]] {
        let mut server = with_keys(flags)?;
        server.kill()?;
        let data_dir = server.data_dir().to_owned();
        let before = (contents(&data_dir.join("member"))?, contents(&wal_dir)?);
        let kills = migrate_with_kills(
            &server,
            migrate_command(&server).args(flags),
            &[&data_dir, &wal_dir],
        )?;
        assert!(kills >= 3, "{kills} kills");
        let kept = (
            contents(&data_dir.join("etcd-backup/member"))?,
            contents(&wal_dir.join("etcd-backup"))?,
        );
        ensure!(kept == before, "etcd's files have changed");
        assert!(succeed(migrate_command(&server).args(flags))?.contains("already"));
        starts_with_keys(&mut server)?;
    }
    Ok(())
}

#[test]
fn start_finishes_interrupted_migration() -> Outcome {
    let mut server = with_keys(&[])?;
    server.kill()?;
    // etcd may run again after an early kill, so the converted files are outdated.
    let complete = server.data_dir().join("etcd-migration/new/identity.json");
    assert!(kill_when(&migrate_command(&server), || complete.exists())?);
    server.restart()?;
    let client = Client::open(&server.url())?;
    client.delete("key 0")?;
    client.put("after the kill", "")?;
    let before = client.all(0)?;
    server.kill()?;
    let member = server.data_dir().join("member");
    assert!(kill_when(&migrate_command(&server), || !member.exists())?);
    let fs: SharedFs = Arc::new(OsFs);
    assert!(DataDir::identity_at(&fs, server.data_dir(), None).is_err(), "it counts as empty");
    starts_with_keys(&mut server)?;
    assert_eq!(Client::open(&server.url())?.all(0)?, before);
    Ok(())
}

#[test]
fn manual_leads_back_to_etcd() -> Outcome {
    let manual = include_str!("../../../docs/back-to-etcd.md");
    let section = manual.split_once("## Back before Quorate has served").context("the section")?.1;
    let blocks: Vec<_> = section.split("```").filter_map(|it| it.strip_prefix("sh\n")).collect();
    let folder = tempfile::tempdir()?;
    let flag = format!("--wal-dir={}", folder.path().join("wal").display());
    for (flags, blocks) in [(&[][..], &blocks[..1]), (&[flag.as_str()], &blocks[..2])] {
        let mut server = with_keys(flags)?;
        server.kill()?;
        succeed(migrate_command(&server).args(flags))?;
        starts_with_keys(&mut server)?;
        server.terminate()?;
        let mut shell = Command::new("sh");
        shell.env("DIR", server.data_dir()).env("WAL_DIR", folder.path().join("wal"));
        succeed(shell.args(["-ec", &blocks.concat()]))?;
        server.set_binary(&super::etcd()?.path);
        server.restart()?;
        let client = Client::open(&server.url())?;
        assert_eq!(client.all(0)?.len(), KEYS);

        // A second attempt has etcd's later writes.
        client.put("later", "")?;
        server.terminate()?;
        replace(server.as_mut(), &["--quorate-migrate"])?;
        assert_eq!(Client::open(&server.url())?.all(0)?.len(), KEYS + 1);
    }
    Ok(())
}

#[test]
fn running_etcd_is_refused() -> Outcome {
    let mut server = with_keys(&[])?;
    let is_refused = |server: &Server| {
        let ended = migrate(server, &[])?;
        ensure!(ended.code == Some(10) && ended.text.contains("stop etcd"), "{}", ended.text);
        Ok(())
    };
    is_refused(&server)?;
    server.kill()?;
    // An etcd that starts during the migration has opened its database, and waits for the lock.
    let waiting = std::fs::File::open(server.data_dir().join("member/snap/db"))?;
    is_refused(&server)?;
    drop(waiting);
    server.restart()?;
    assert_eq!(Client::open(&server.url())?.all(0)?.len(), KEYS);
    Ok(())
}

#[test]
fn torn_record_is_dropped_but_corruption_refused() -> Outcome {
    let mut server = with_keys(&[])?;
    Client::open(&server.url())?.put("torn", vec![b't'; 4000])?;
    server.kill()?;
    let wal_dir = server.data_dir().join("member/wal");
    let segment = contents(&wal_dir)?.remove(Path::new(FIRST_SEGMENT)).context("a segment")?;
    let offset_of =
        |text: &[u8]| segment.windows(text.len()).position(|bytes| bytes == text).context("a key");
    let file = std::fs::OpenOptions::new().write(true).open(wal_dir.join(FIRST_SEGMENT))?;
    // A flipped bit in a key, and one in the length of the second record, which then reaches the zeros.
    for (offset, bit) in [(offset_of(b"key 3")?, 1), (18, 2)] {
        file.write_all_at(&[segment[offset] ^ bit], offset as u64)?;
        let ended = migrate(&server, &[])?;
        ensure!(ended.code == Some(11) && ended.text.contains("is corrupt"), "{}", ended.text);
        file.write_all_at(&segment[offset..=offset], offset as u64)?;
    }
    file.write_all_at(&[0; 8192], offset_of(b"torn")?.next_multiple_of(512) as u64 + 512)?;
    drop(file);
    succeed(&mut migrate_command(&server))?;
    starts_with_keys(&mut server)
}

#[test]
fn link_to_another_disk_is_refused() -> Outcome {
    let mut server = with_keys(&[])?;
    server.terminate()?;
    let disk = server.folder().join("disk");
    for name in ["member", "member/snap", "member/wal"] {
        let link = server.data_dir().join(name);
        std::fs::rename(&link, &disk)?;
        std::os::unix::fs::symlink(&disk, &link)?;
        let ended = migrate(&server, &[])?;
        ensure!(ended.code == Some(1) && ended.text.contains("is a link"), "{}", ended.text);
        std::fs::remove_file(&link)?;
        std::fs::rename(&disk, &link)?;
    }
    succeed(&mut migrate_command(&server))?;
    starts_with_keys(&mut server)
}

#[test]
fn migration_needs_only_the_room_of_the_compressed_values() -> Outcome {
    const EXIT_DISK: Option<i32> = Some(20);
    let Some(disk) = Disk::mount(400)? else { return Ok(()) };
    let mut server = Server::start_on(&etcd()?, |data_dir, _| Ok(symlink(&disk.root, data_dir)?))?;
    let client = Client::open(&server.url())?;
    for key in 0..KEYS {
        client.put(&format!("key {key}"), vec![b'v'; 1_000_000])?;
    }
    drop(client);
    server.terminate()?;
    // This leaves 4 MiB beside a WAL segment and the reserve.
    disk.leave_free(64 + 100 + 4)?;
    let plain = migrate(&server, &["--quorate-compress=false"])?;
    ensure!(plain.code == EXIT_DISK && plain.text.contains("too little free space"), "{plain:?}");
    let compressed = migrate(&server, &[])?;
    ensure!(compressed.code == Some(0), "{compressed:?}");
    std::fs::remove_file(disk.filler())?;
    starts_with_keys(&mut server)
}
