//! A store with a million keys of 1.6 KB, or as many as `--keys` says: latency, memory, restart and compaction.
//! The transfers add a backup, a restore and a new member.

use std::borrow::Borrow;
use std::path::Path;
use std::process::Command;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use quorate_harness::load::{Keys, Plan, Session, Work, connect};
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::{Kind, Ports, Program, Server, run_to_end};
use quorate_proto::etcdserverpb::cluster_client::ClusterClient;
use quorate_proto::etcdserverpb::{MemberAddRequest, RangeRequest};

use super::cache::CachedFile;
use super::sample::{KEY_BYTES, Sample, Scale, run_on, settle, value, wait_for_key};

const MIB: f64 = 1024.0 * 1024.0;
const VALUE_BYTES: usize = 1536;
/// The gets, and the puts, of the one client whose latency is measured.
const LONE_REQUESTS: u64 = 2000;
/// One of this many keys is written again before the compaction.
const OVERWRITTEN: u64 = 10;
pub(super) const QUOTA_FLAG: &str = "--quota-backend-bytes=68719476736";
pub(super) const LAST_KEY: &str = "last";
/// The longest time of one step.
pub(super) const DEADLINE: Duration = Duration::from_secs(1200);

pub(super) struct Restored {
    pub(super) backup_s: f64,
    pub(super) restore_s: f64,
}

pub fn store(program: &Program, scale: &Scale) -> anyhow::Result<Sample> {
    let program = program.clone().with(&[QUOTA_FLAG]);
    let mut cluster = Cluster::start_direct(&program, 1)?;
    let (keys, value, urls) =
        (Keys::new(scale.keys, KEY_BYTES), value(VALUE_BYTES), cluster.urls());
    let plan = |clients, operations, work| Plan {
        urls: &urls,
        clients,
        connections: clients,
        operations,
        work,
    };
    fill(&mut cluster, &keys, &value)?;
    std::thread::sleep(scale.idle);
    let mut sample = Sample::new();
    sample.insert("large_memory", cluster[0].usage()?.anonymous_bytes as f64 / MIB);

    for (name, work) in [
        ("large_get", Work::Get { keys: keys.clone(), count: 1, token: None }),
        ("large_put", Work::Put { keys: keys.clone(), value: value.clone() }),
    ] {
        sample.insert(name, run_on(&mut cluster, &plan(1, LONE_REQUESTS, work))?.latency_us(0.5));
    }
    Session::open(&urls[0])?.put(LAST_KEY.into(), value.clone())?;
    cluster.kill(0)?;
    let start = Instant::now();
    cluster.respawn(0)?;
    wait_for_last_key(&mut cluster.as_mut()[0])?;
    sample.insert("large_start", start.elapsed().as_secs_f64());
    cluster.wait_healthy(0)?;

    // The replaced rows are scattered over the whole store.
    let puts = keys.count() / OVERWRITTEN;
    run_on(&mut cluster, &Plan { connections: 8, ..plan(256, puts, Work::Put { keys, value }) })?;
    settle(&mut cluster)?;
    let (mut session, start) = (Session::open(&urls[0])?, Instant::now());
    session.compact(true)?;
    sample.insert("large_compaction", start.elapsed().as_secs_f64());
    if scale.has_transfers {
        transfer(&program, cluster, &mut sample)?;
    }
    Ok(sample)
}

/// Puts every key once. Works in parts, because each plan has a deadline.
fn fill(cluster: &mut Cluster, keys: &Keys, value: &Bytes) -> anyhow::Result<()> {
    let urls = cluster.urls();
    for part in 0..keys.count().div_ceil(Scale::WHOLE.keys) {
        let keys = keys.part(part * Scale::WHOLE.keys, Scale::WHOLE.keys);
        let operations = Work::fills(&keys);
        let work = Work::Fill { sets: vec![(keys, value.clone())] };
        run_on(cluster, &Plan { urls: &urls, clients: 8, connections: 8, operations, work })?;
    }
    Ok(())
}

/// Deletes each copy of the data before it makes the third one.
fn transfer(program: &Program, mut cluster: Cluster, sample: &mut Sample) -> anyhow::Result<()> {
    settle(&mut cluster)?;
    let (url, ports) = (cluster[0].url(), Ports::free()?);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let add = MemberAddRequest { peer_ur_ls: vec![ports.peer_url()], is_learner: true };
    runtime.block_on(async {
        ClusterClient::new(connect(&url).await?)
            .member_add(add)
            .await
            .context("cannot add a learner")
    })?;
    let start = Instant::now();
    cluster.join(program, ports)?;
    with_writes(&url, || wait_for_last_key(&mut cluster.as_mut()[1]))?;
    sample.insert("catch_up", start.elapsed().as_secs_f64());
    cluster.kill(1)?;
    std::fs::remove_dir_all(cluster[1].data_dir())?;

    let restored = save_and_restore(program, cluster)?;
    sample.extend([("backup", restored.backup_s), ("restore", restored.restore_s)]);
    Ok(())
}

/// Saves a backup of the first member, and restores it with the server's own tool. A cluster that is passed by value is
/// deleted in between.
pub(super) fn save_and_restore(
    program: &Program,
    cluster: impl Borrow<Cluster>,
) -> anyhow::Result<Restored> {
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("backup.db");
    let mut save = snapshot_command(program, "etcdctl", "save", &file);
    let backup_s = seconds_of(save.args(["--endpoints", &cluster.borrow()[0].url()]))?;
    drop(cluster);

    let _cached = CachedFile::of(&file)?;
    let data_dir = dir.path().join("data");
    let mut restore = snapshot_command(program, "etcdutl", "restore", &file);
    let restore_s = seconds_of(restore.arg("--data-dir").arg(&data_dir))?;
    Ok(Restored { backup_s, restore_s })
}

/// Puts a key every second while `wait` runs. After a snapshot, a learner of etcd may not start until it gets a new entry.
pub(super) fn with_writes(
    url: &str,
    wait: impl FnOnce() -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let (waiting, ended) = mpsc::channel::<()>();
    std::thread::scope(|scope| {
        scope.spawn(move || {
            while ended.recv_timeout(Duration::from_secs(1)) == Err(RecvTimeoutError::Timeout) {
                // A busy server may refuse the put. The next one is just as good.
                let _ = Session::open(url).and_then(|mut it| it.put("tick".into(), value(1)));
            }
        });
        let _waiting = waiting;
        wait()
    })
}

/// etcd's `tool` is expected beside its server.
pub(super) fn snapshot_command(program: &Program, tool: &str, verb: &str, file: &Path) -> Command {
    let mut command = Command::new(match program.kind {
        Kind::Etcd => program.path.with_file_name(tool),
        Kind::Quorate => program.path.clone(),
    });
    command.args(["snapshot", verb]).arg(file);
    // Both programs then do the same work, because a bump would compact the history.
    command.args((verb == "restore").then_some("--bump-revision=0"));
    command
}

pub(super) fn seconds_of(command: &mut Command) -> anyhow::Result<f64> {
    let start = Instant::now();
    let ended = run_to_end(command, DEADLINE)?;
    ensure!(ended.code == Some(0), "{command:?} failed: {ended:?}");
    Ok(start.elapsed().as_secs_f64())
}

/// Waits for the key that was written last. The read is serializable, because etcd's learners refuse other reads.
pub(super) fn wait_for_last_key(server: &mut Server) -> anyhow::Result<()> {
    let last = RangeRequest { key: LAST_KEY.into(), serializable: true, ..Default::default() };
    wait_for_key(server, &last, DEADLINE)
}
