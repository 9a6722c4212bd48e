//! Revisions never repeat: a restore and a survivor raise the revision, so that old watches fail.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use futures_util::{StreamExt as _, stream};
use quorate_harness::blocking::{COMMAND_DEADLINE, Client, succeed};
use quorate_harness::load::connect;
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::different::{restore, save};
use quorate_harness::process::disk::Disk;
use quorate_harness::process::{START_DEADLINE, Server, run_to_end};
use quorate_harness::wait::until;
use quorate_proto::etcdserverpb::watch_client::WatchClient;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::etcdserverpb::{WatchCreateRequest, WatchRequest};
use quorate_proto::jobs::REPORT_VARIABLE;

use crate::cluster::membership::add;
use crate::disasters::lost_majority::read;
use crate::{Outcome, quorate, runtime};

/// The amount that the manual promises.
pub(crate) const BUMP: i64 = 1_000_000_000;
const FORCE: &[&str] = &["--force-new-cluster"];

fn revision(server: &Server) -> Result<i64> {
    Ok(runtime()?.block_on(read(server))?.1)
}

/// Resumes a watch of `key`. Returns the compact revision with which it fails, or 0 if it gets an event.
fn resume_watch(server: &Server, start_revision: i64) -> Result<i64> {
    let create = WatchCreateRequest { key: "key".into(), start_revision, ..Default::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let watch = async {
        let mut client = WatchClient::new(connect(&server.url()).await?);
        let requests = stream::iter([request]).chain(stream::pending());
        let mut responses = client.watch(requests).await?.into_inner();
        loop {
            let response = responses.message().await?.context("the stream has ended")?;
            if response.canceled || !response.events.is_empty() {
                return Ok(response.compact_revision);
            }
        }
    };
    runtime()?.block_on(async { tokio::time::timeout(COMMAND_DEADLINE, watch).await? })
}

/// Returns the snapshots that a survivor has saved.
fn saved_histories(server: &Server) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(server.data_dir())? {
        let path = entry?.path();
        files.extend(path.to_string_lossy().contains("/before-recovery").then_some(path));
    }
    Ok(files)
}

#[test]
fn restore_bumps_under_all_its_names() -> Outcome {
    let source = Server::start(&quorate())?;
    let client = Client::open(&source.url())?;
    let first = client.put("key", "first")?;
    let saved = client.put("key", "saved")?;
    let (file, keys) = (save(&source)?, client.all(0)?);
    let restored = |name: &str, words: &str, report: Option<&str>| {
        Server::start_on(&quorate(), |data_dir, ports| {
            let link = data_dir.with_file_name(name);
            symlink(quorate().path, &link)?;
            let mut command = Command::new(link);
            command.args(words.split(' ')).arg(&file).arg("--data-dir").arg(data_dir);
            command.arg(format!("--initial-cluster=default={}", ports.peer_url()));
            command.arg(format!("--initial-advertise-peer-urls={}", ports.peer_url()));
            command.envs(report.map(|file| (REPORT_VARIABLE, data_dir.with_file_name(file))));
            succeed(&mut command).map(drop)
        })
    };
    for (name, words, report, bump) in [
        ("quorate", "snapshot restore", None, BUMP),
        ("quorate", "ctl snapshot restore", None, BUMP),
        ("etcdctl", "snapshot restore", None, BUMP),
        ("etcdutl", "snapshot restore", None, BUMP),
        ("quorate", "snapshot restore", Some("report-of-a-script"), BUMP),
        ("quorate", "snapshot restore --bump-revision 0", None, 0),
        ("etcdutl", "snapshot restore --bump-revision 0", None, 0),
        // The Jobs of the operator, with and without `keepRevision`.
        ("quorate", "snapshot restore", Some("termination-log"), 0),
        ("quorate", "snapshot restore --bump-revision=1000000000", Some("termination-log"), BUMP),
    ] {
        let case = format!("{name} {words} {report:?}");
        let server = restored(name, words, report).context(case.clone())?;
        assert_eq!(Client::open(&server.url())?.all(0)?, keys, "{case}");
        assert_eq!(revision(&server)?, saved + bump, "{case}");
        let compacted = if bump > 0 { saved + bump } else { 0 };
        assert_eq!(resume_watch(&server, first)?, compacted, "{case}");
    }
    Ok(())
}

#[test]
fn lagging_survivor_bumps_once_and_saves_its_history() -> Outcome {
    let mut cluster = Cluster::start(&quorate().with(&["--strict-reconfig-check=false"]), 3)?;
    let leader = cluster.leader()?;
    let survivor = cluster.others(leader)[0];
    let client = Client::open(&cluster[survivor].url())?;
    let first = client.put("key", "first")?;
    let known = client.put("key", "known")?;
    let (first_keys, keys) = (client.all(first)?, client.all(known)?);
    cluster.kill(survivor)?;
    let watched = Client::open(&cluster[leader].url())?.put("key", "lost")?;
    for lost in cluster.others(survivor) {
        cluster.kill(lost)?;
        std::fs::remove_dir_all(cluster[lost].data_dir())?;
    }

    cluster.respawn_with(survivor, FORCE)?;
    cluster.wait_healthy(survivor)?;
    let client = Client::open(&cluster[survivor].url())?;
    assert_eq!(client.all(0)?, keys);
    assert_eq!(client.put("key", "would reuse the lost revision")?, known + BUMP + 1);
    let last = client.put("key", "last")?;
    assert_eq!(resume_watch(&cluster[survivor], watched + 1)?, known + BUMP);

    // The log names a snapshot that has the history.
    let [file] = &saved_histories(&cluster[survivor])?[..] else { panic!("expected one file") };
    cluster.wait_log(survivor, &file.display().to_string())?;
    let former = start_on_snapshot(file)?;
    assert_eq!(revision(&former)?, known);
    assert_eq!(Client::open(&former.url())?.all(first)?, first_keys);

    // No later start bumps again, not even a second recovery of the member that is now alone.
    for flags in [FORCE, &[], FORCE] {
        cluster.kill(survivor)?;
        cluster.respawn_with(survivor, flags)?;
        cluster.wait_healthy(survivor)?;
        assert_eq!(revision(&cluster[survivor])?, last);
    }
    assert_eq!(saved_histories(&cluster[survivor])?, std::slice::from_ref(file));
    ensure!(!cluster[survivor].log().contains("unknown file"), "{}", cluster[survivor].log());

    // A member that replayed the earlier log would have low revisions.
    add(&cluster[survivor], cluster.links().urls()[leader].clone(), false)?;
    cluster.respawn(leader)?;
    cluster.wait_healthy(leader)?;
    let state = |member: usize| {
        let client = Client::open(&cluster[member].url())?;
        anyhow::Ok((client.all(0)?, client.hash(last)?))
    };
    until("the new member has the bumped state", || Ok(state(leader)? == state(survivor)?))
}

fn start_on_snapshot(file: &Path) -> Result<Server> {
    Server::start_on(&quorate(), |data_dir, ports| {
        let peer = ports.peer_url();
        let flags = ["--initial-cluster=default=", "--initial-advertise-peer-urls="];
        restore(&quorate(), file, data_dir, &flags.map(|flag| format!("{flag}{peer}")))
    })
}

/// Returns a cluster of stopped members, and the revision of its only key.
fn stopped_pair() -> Result<(Cluster, i64)> {
    let mut cluster = Cluster::start(&quorate(), 2)?;
    let known = Client::open(&cluster[0].url())?.put("key", "known")?;
    (0..2).try_for_each(|member| cluster.kill(member))?;
    Ok((cluster, known))
}

#[test]
fn survivor_without_room_names_the_dropped_history() -> Outcome {
    const DISK_MIB: u32 = 512;
    let Some(disk) = Disk::mount(DISK_MIB)? else { return Ok(()) };
    let (mut cluster, known) = stopped_pair()?;
    let data_dir = cluster[0].data_dir().to_owned();
    succeed(Command::new("cp").arg("-a").arg(data_dir.join(".")).arg(&disk.root))?;
    std::fs::remove_dir_all(&data_dir)?;
    symlink(&disk.root, &data_dir)?;
    // This leaves less than the reserve of 128 MiB and a WAL segment.
    let filler = disk.root.join("filler");
    succeed(Command::new("fallocate").args(["-l", "300M"]).arg(&filler))?;

    cluster.respawn_with(0, FORCE)?;
    cluster.wait_log(0, "left the lost cluster")?;
    let log = cluster[0].log();
    let line = log.lines().find(|line| line.contains("without a copy")).context(log.clone())?;
    let fields = line.replace(['"', ':', '='], "");
    for text in ["no room", "from_revision1", &format!("to_revision{known}")] {
        ensure!(fields.contains(text), "{line}");
    }
    assert_eq!(saved_histories(&cluster[0])?, [] as [PathBuf; 0]);
    std::fs::remove_file(filler)?;
    let client = Client::open(&cluster[0].url())?;
    until("the survivor takes a write", || Ok(client.put("next", "")? > known + BUMP))?;
    assert_eq!(client.all(0)?.len(), 2);
    Ok(())
}

#[test]
fn only_voter_keeps_its_revision_and_history() -> Outcome {
    let mut server = Server::start(&quorate())?;
    let client = Client::open(&server.url())?;
    let first = client.put("key", "first")?;
    let last = client.put("key", "last")?;
    server.kill()?;
    server.respawn_with(FORCE)?;
    server.wait_healthy(START_DEADLINE)?;
    assert_eq!((revision(&server)?, resume_watch(&server, first)?), (last, 0));
    ensure!(saved_histories(&server)?.is_empty());
    Ok(())
}

/// Without a state store, a salvage replays a WAL that begins with entry 1. The bump has no entry there.
#[test]
fn salvage_never_replays_the_log_without_the_bump() -> Outcome {
    let (mut cluster, _) = stopped_pair()?;
    cluster.respawn_with(0, FORCE)?;
    cluster.wait_healthy(0)?;
    Client::open(&cluster[0].url())?.put("key", "later")?;
    cluster.kill(0)?;
    std::fs::remove_file(cluster[0].data_dir().join("member/state.redb"))?;

    let file = cluster[0].folder().join("salvaged.db");
    let mut salvage = Command::new(quorate().path);
    salvage.args(["snapshot", "save"]).arg(&file).arg("--data-dir").arg(cluster[0].data_dir());
    let ended = run_to_end(&mut salvage, COMMAND_DEADLINE)?;
    ensure!(ended.code == Some(1) && !file.exists(), "{}", ended.text);
    Ok(())
}
