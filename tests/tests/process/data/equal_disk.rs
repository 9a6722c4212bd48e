//! A member's data fits an equal disk again, although its plain values would not. Data that does not fit fills no disk.
//!
//! The disk has 320 MiB, so free space is low below 80 MiB. Only the long test writes more than the disk's size.
//! The others take the disk's space away instead.

use std::os::unix::fs::symlink;

use anyhow::{Result, ensure};
use bytes::Bytes;
use quorate_harness::blocking::{Client, succeed};
use quorate_harness::load::noise;
use quorate_harness::login::Login;
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::disk::Disk;
use quorate_harness::process::{Ports, START_DEADLINE, Server};
use quorate_harness::wait::eventually;
use quorate_proto::etcdserverpb::{MemberAddRequest, RangeRequest};
use quorate_proto::jobs::DATA_BYTES_MAX_VARIABLE;
use tempfile::TempDir;

use crate::backup::archive::fixture::{Fixture, assert_fails};
use crate::backup::encryption::{KEY, VARIABLE};
use crate::{Outcome, quorate};

const DISK_MIB: u32 = 320;
const LOW_MIB: u64 = 80;
const SEGMENT_MIB: u64 = 64;
const VALUE_BYTES: usize = 1_000_000;
const NO_PEER: &str = "http://127.0.0.1:1";

/// Returns a member with `count` values.
fn filled(count: usize, value: &[u8]) -> Result<Fixture> {
    let source = Fixture::start(&quorate().patient())?;
    for number in 0..count {
        source.put(&format!("large{number}"), value.to_vec())?;
    }
    Ok(source)
}

fn filled_with_text() -> Result<Fixture> {
    filled(6, &[noise(20_000), vec![b'v'; VALUE_BYTES - 20_000]].concat())
}

/// Reads all keys of the member's own store. A learner serves neither a hash nor a linearizable read.
fn own_keys(server: &Server) -> Result<Vec<Bytes>> {
    let all = Bytes::from_static(b"\0");
    let range =
        RangeRequest { key: all.clone(), range_end: all, serializable: true, ..Default::default() };
    let client = Client::open(&server.url())?;
    Ok(client.runtime.block_on(client.kv().range(range))?.into_inner().kvs)
}

fn assert_same_keys(source: &Server, copy: &Server) -> Outcome {
    let expected = Client::open(&source.url())?.all(0)?;
    eventually(|| {
        ensure!(own_keys(copy)? == expected, "{}", copy.log());
        Ok(())
    })
}

fn save(source: &Fixture, name: &str) -> Outcome {
    succeed(&mut source.command(&["save", name, "--endpoints", &source.server.url()])).map(drop)
}

/// Restores a backup of `source` onto a disk that has no room for its plain values, and starts the member.
fn assert_restores(source: &mut Fixture, backup: &str) -> Outcome {
    let Some(disk) = Disk::mount(DISK_MIB)? else { return Ok(()) };
    disk.leave_free(SEGMENT_MIB + LOW_MIB + 4)?;
    source.archive = source.path(backup).display().to_string();
    let data_dir = disk.root.join("data");
    let mut plain = source.restore_command(&data_dir, NO_PEER, &["--quorate-compress=false"]);
    assert_fails(&mut plain, &["enlarge the disk"])?;

    let restored = Server::start_on(&quorate(), |link, ports| {
        succeed(&mut source.restore_command(&data_dir, &ports.peer_url(), &[]))?;
        std::fs::remove_file(disk.filler())?;
        Ok(symlink(&data_dir, link)?)
    })?;
    let client = Client::open(&restored.url())?;
    assert!(client.all(0)? == source.client.all(0)?, "{backup}");
    client.put("next", "").map(drop)
}

#[test]
fn each_kind_of_backup_fits_an_equal_disk() -> Outcome {
    let mut source = filled_with_text()?;
    save(&source, "plain.db")?;
    source.variables.push((VARIABLE, KEY.to_owned()));
    save(&source, "encrypted.db")?;
    source.followed()?.stop()?;
    for backup in ["plain.db", "encrypted.db", "archive"] {
        assert_restores(&mut source, backup)?;
    }
    Ok(())
}

#[test]
fn restore_that_cannot_fit_stops_and_frees_its_space() -> Outcome {
    // Free space is low below 32 MiB, and a restore leaves half of that.
    let Some(disk) = Disk::mount(128)? else { return Ok(()) };
    disk.leave_free(SEGMENT_MIB + 33)?;
    let mut source = filled(20, &noise(VALUE_BYTES))?;
    save(&source, "saved.db")?;
    source.archive = source.path("saved.db").display().to_string();
    let data_dir = disk.root.join("data");
    let mut restore = source.restore_command(&data_dir, NO_PEER, &[]);
    assert_fails(&mut restore, &["needs about", "enlarge the disk"])?;
    let space = rustix::fs::statvfs(&disk.root)?;
    ensure!((space.f_bavail * space.f_frsize) >> 20 >= SEGMENT_MIB + 32, "files are left");
    Ok(())
}

/// Returns a member that was restored from `source`, so that it can only give its keys to a new member as a state snapshot.
fn restored_leader(mut source: Fixture) -> Result<Server> {
    save(&source, "saved.db")?;
    source.archive = source.path("saved.db").display().to_string();
    Ok(source.restore(&[])?.0)
}

/// Starts a learner on `disk`, whose WAL takes no space there.
fn add_learner(leader: &Server, disk: &Disk, wal_dir: &TempDir) -> Result<Server> {
    let ports = Ports::free()?;
    let learner = MemberAddRequest { peer_ur_ls: vec![ports.peer_url()], is_learner: true };
    Login::anonymous(&leader.url())?.send("Cluster/MemberAdd", learner)?;
    let mut program = quorate().with(&["--name=learner", &format!("--join={}", leader.peer_url())]);
    program.flags.push(format!("--wal-dir={}/wal", wal_dir.path().display()));
    Server::create(&program, ports, |link, _| {
        std::fs::create_dir(disk.root.join("data"))?;
        Ok(symlink(disk.root.join("data"), link)?)
    })
}

#[test]
fn state_snapshot_fits_an_equal_disk() -> Outcome {
    let Some(disk) = Disk::mount(DISK_MIB)? else { return Ok(()) };
    let leader = restored_leader(filled_with_text()?)?;
    let wal_dir = tempfile::tempdir()?;
    disk.leave_free(LOW_MIB + 5)?;
    let mut learner = add_learner(&leader, &disk, &wal_dir)?;
    learner.wait_log("receiving a state snapshot", START_DEADLINE)?;
    assert_same_keys(&leader, &learner)?;
    ensure!(!learner.log().contains("cannot receive"), "{}", learner.log());
    Ok(())
}

#[test]
fn state_snapshot_that_cannot_fit_arrives_once_there_is_room() -> Outcome {
    // Free space is low below 16 MiB, and a transfer leaves half of that.
    let Some(disk) = Disk::mount(64)? else { return Ok(()) };
    disk.leave_free(19)?;
    let leader = restored_leader(filled(14, &noise(VALUE_BYTES))?)?;
    let wal_dir = tempfile::tempdir()?;
    let mut learner = add_learner(&leader, &disk, &wal_dir)?;
    learner.wait_log("bytes are free; enlarge the disk", START_DEADLINE)?;
    std::fs::remove_file(disk.filler())?;
    assert_same_keys(&leader, &learner)
}

/// Unlike a new learner, a follower has its former store and its WAL on the disk.
#[cfg_attr(long, test)]
fn follower_catches_up_on_an_equal_disk() -> Outcome {
    let Some(disk) = Disk::mount(DISK_MIB)? else { return Ok(()) };
    let program = quorate().patient().with(&["--max-wals=1"]);
    let mut cluster = Cluster::start_prepared(&program, 3, &|member, data_dir, _| {
        if member == 2 { Ok(symlink(&disk.root, data_dir)?) } else { Ok(()) }
    })?;
    cluster.move_leader(0)?;
    cluster.kill(2)?;
    let client = Login::anonymous(&cluster[0].url())?;
    // Each round writes 81 MiB.
    (0..4).try_for_each(|_| client.outrun_log())?;
    cluster.wait_wal_released(2)?;
    cluster.restart(2)?;
    ensure!(cluster[2].log().contains("receiving a state snapshot"), "{}", cluster[2].log());
    assert_same_keys(&cluster[0], &cluster[2])
}

#[test]
fn job_refuses_a_restore_that_leaves_no_room_for_writes() -> Outcome {
    // Free space is low below 32 MiB.
    let Some(disk) = Disk::mount(128)? else { return Ok(()) };
    disk.leave_free(SEGMENT_MIB + 36)?;
    let mut source = filled(8, &noise(VALUE_BYTES))?;
    save(&source, "saved.db")?;
    source.archive = source.path("saved.db").display().to_string();
    let data_dir = disk.root.join("data");
    let job = || {
        let mut restore = source.restore_command(&data_dir, NO_PEER, &[]);
        restore.env(DATA_BYTES_MAX_VARIABLE, "2000000000").env("TMPDIR", source.server.folder());
        restore
    };
    assert_fails(&mut job(), &["needs about", "enlarge the disk"])?;

    let mut by_hand = source.restore_command(&data_dir, NO_PEER, &[]);
    succeed(&mut by_hand)?;
    std::fs::remove_dir_all(&data_dir)?;
    std::fs::remove_file(disk.filler())?;
    succeed(&mut job()).map(drop)
}
