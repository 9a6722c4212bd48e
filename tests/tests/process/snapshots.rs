//! A backup that `etcdctl snapshot save` makes of `quorate` is restored into a real etcd, with equal keys and hashes.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, HashKvRequest, HashKvResponse, PutRequest, RangeRequest,
    SnapshotRequest, SnapshotResponse,
};
use quorate_tests::load::connect;
use quorate_tests::process::cluster::Cluster;
use quorate_tests::process::{Program, Server, locate, run_to_end};
use serde_json::Value;
use tokio::runtime::Runtime;
use tonic::Streaming;
use tonic::transport::Channel;

use super::{Outcome, quorate, runtime};

const COMMAND_DEADLINE: Duration = Duration::from_secs(60);
/// The length of the SHA-256 at the end of a backup.
const DIGEST_BYTES: u64 = 32;
/// The number of snapshots that a member sends at the same time.
const SNAPSHOTS_MAX: usize = 4;

struct Tools {
    etcd: PathBuf,
    etcdctl: PathBuf,
    etcdutl: PathBuf,
}

impl Tools {
    fn find() -> Option<Self> {
        let [etcd, etcdctl, etcdutl] = ["etcd", "etcdctl", "etcdutl"].map(locate::tool);
        Some(Self { etcd: etcd?, etcdctl: etcdctl?, etcdutl: etcdutl? })
    }

    /// Saves a backup of `server` to `path`.
    fn save(&self, server: &Server, path: &Path) -> Outcome {
        let mut command = Command::new(&self.etcdctl);
        command.arg(format!("--endpoints={}", server.url())).args(["snapshot", "save"]).arg(path);
        succeed(&mut command).map(drop)
    }

    /// Has `etcdutl` check every page of a backup, and returns its summary.
    fn status(&self, path: &Path) -> anyhow::Result<Value> {
        let mut command = Command::new(&self.etcdutl);
        let text = succeed(command.args(["snapshot", "status", "-w", "json"]).arg(path))?;
        Ok(serde_json::from_str(&text)?)
    }

    /// Restores a backup with `etcdutl`, which verifies the digest, and starts an etcd on the restored data.
    fn restored(&self, path: &Path) -> anyhow::Result<Server> {
        Server::start_on(&Program::etcd(self.etcd.clone()), |data_dir, ports| {
            let mut command = Command::new(&self.etcdutl);
            command.args(["snapshot", "restore"]).arg(path).arg("--data-dir").arg(data_dir);
            let peer = ports.peer_url();
            command.arg(format!("--initial-cluster=default={peer}"));
            command.arg(format!("--initial-advertise-peer-urls={peer}")).arg("--name=default");
            succeed(&mut command).map(drop)
        })
    }
}

fn succeed(command: &mut Command) -> anyhow::Result<String> {
    let ended = run_to_end(command, COMMAND_DEADLINE)?;
    ensure!(ended.code == Some(0), "{command:?} failed: {}", ended.text);
    Ok(ended.text)
}

/// A connection with its runtime, so that a test can call one method after the other.
struct Client {
    runtime: Runtime,
    channel: Channel,
}

impl Client {
    fn open(url: &str) -> anyhow::Result<Self> {
        let runtime = runtime()?;
        let channel = runtime.block_on(connect(url))?;
        Ok(Self { runtime, channel })
    }

    fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel.clone()).max_decoding_message_size(usize::MAX)
    }

    fn put(&self, key: &str, value: impl Into<Bytes>) -> anyhow::Result<i64> {
        let (key, value) = (Bytes::from(key.to_owned()), value.into());
        let put = PutRequest { key, value, ..Default::default() };
        let reply = self.runtime.block_on(self.kv().put(put))?.into_inner();
        Ok(reply.header.context("a header")?.revision)
    }

    fn delete(&self, key: &str) -> Outcome {
        let delete = DeleteRangeRequest { key: key.to_owned().into(), ..Default::default() };
        Ok(self.runtime.block_on(self.kv().delete_range(delete)).map(drop)?)
    }

    fn compact(&self, revision: i64, physical: bool) -> Outcome {
        let compaction = CompactionRequest { revision, physical };
        Ok(self.runtime.block_on(self.kv().compact(compaction)).map(drop)?)
    }

    /// Returns all keys at `revision`, encoded.
    fn all(&self, revision: i64) -> anyhow::Result<Vec<Bytes>> {
        let all = Bytes::from_static(b"\0");
        let range =
            RangeRequest { key: all.clone(), range_end: all, revision, ..Default::default() };
        Ok(self.runtime.block_on(self.kv().range(range))?.into_inner().kvs)
    }

    fn hash(&self, revision: i64) -> anyhow::Result<HashKvResponse> {
        let mut client = MaintenanceClient::new(self.channel.clone());
        let reply = self.runtime.block_on(client.hash_kv(HashKvRequest { revision }))?;
        Ok(HashKvResponse { header: None, ..reply.into_inner() })
    }

    fn snapshot(&self) -> Result<Streaming<SnapshotResponse>, tonic::Status> {
        let mut client = MaintenanceClient::new(self.channel.clone());
        self.runtime.block_on(client.snapshot(SnapshotRequest {})).map(tonic::Response::into_inner)
    }
}

/// Compares keys and hashes at each of `revisions`.
fn assert_equal(ours: &Client, etcd: &Client, revisions: impl Iterator<Item = i64>) -> Outcome {
    for revision in revisions {
        assert_eq!(ours.all(revision)?, etcd.all(revision)?, "keys at {revision}");
        assert_eq!(ours.hash(revision)?, etcd.hash(revision)?, "the hash at {revision}");
    }
    Ok(())
}

#[test]
fn etcd_restores_backup_with_history() -> Outcome {
    let Some(tools) = Tools::find() else { return Ok(()) };
    let server = Server::start(&quorate())?;
    let ours = Client::open(&server.url())?;
    for round in 0..5 {
        for key in 0..200 {
            ours.put(&format!("key/{key:04}"), format!("{round}"))?;
        }
    }
    ours.put("large", vec![7; 1 << 20])?;
    ours.put("medium", vec![8; 10_000])?;
    for key in 0..20 {
        ours.delete(&format!("key/{key:04}"))?;
    }
    let compacted = ours.put("after", "deletions")? - 1;
    // The tombstone at the compact revision stays.
    ours.compact(compacted, true)?;
    ours.delete("key/0100")?;
    let revision = ours.put("last", "one")?;

    let file = server.folder().join("saved.db");
    tools.save(&server, &file)?;
    let status = tools.status(&file)?;
    let length = std::fs::metadata(&file)?.len();
    assert_eq!(length % 512, DIGEST_BYTES);
    assert_eq!(status["totalSize"], length - DIGEST_BYTES);
    assert_eq!(status["revision"], revision);
    assert_eq!(status["totalKey"], ours.all(0)?.len());
    assert_eq!(status["version"], "3.7.0");
    let restored = tools.restored(&file)?;
    // Only a member that has executed a compaction knows the hash from before.
    assert_equal(&ours, &Client::open(&restored.url())?, compacted + 1..=revision)
}

/// The snapshot of each server makes a new cluster of the other, with equal keys, history and hashes.
#[test]
fn quorate_restores_own_and_etcd_snapshots() -> Outcome {
    let Some(tools) = Tools::find() else { return Ok(()) };
    let program = quorate();
    let cluster = Cluster::start_direct(&Program::etcd(tools.etcd.clone()), 1)?;
    cluster.wait_store_versions()?;
    let source = &cluster[0];
    let etcd = Client::open(&source.url())?;
    for key in 0..300 {
        etcd.put(&format!("key/{key:04}"), vec![b'v'; 1000])?;
    }
    etcd.delete("key/0007")?;
    etcd.compact(200, true)?;
    etcd.put("last", "one")?;
    let mut saved = source.folder().join("0.db");
    tools.save(source, &saved)?;
    let mut command = Command::new(&program.path);
    let ours_status = succeed(command.args(["snapshot", "status"]).arg(&saved))?;
    let mut command = Command::new(&tools.etcdutl);
    let etcd_status = succeed(command.args(["snapshot", "status"]).arg(&saved))?;
    assert_eq!(format!("{}, 3.7.0", ours_status.trim()), etcd_status.trim());
    // The second round restores a snapshot that the first one saved.
    for round in 1..=2 {
        let restored = Server::start_on(&program, |data_dir, ports| {
            let mut command = Command::new(&program.path);
            command.args(["snapshot", "restore"]).arg(&saved).arg("--data-dir").arg(data_dir);
            command.arg(format!("--initial-cluster=default={}", ports.peer_url()));
            command.arg(format!("--initial-advertise-peer-urls={}", ports.peer_url()));
            succeed(&mut command).map(drop)
        })?;
        assert_equal(&Client::open(&restored.url())?, &etcd, 201..=303)?;
        saved = source.folder().join(format!("{round}.db"));
        let mut command = Command::new(&program.path);
        command.args(["snapshot", "save"]).arg(&saved).args(["--endpoints", &restored.url()]);
        succeed(&mut command)?;
    }
    Ok(())
}

#[test]
fn damaged_snapshot_is_refused() -> Outcome {
    let program = quorate();
    let server = Server::start(&program)?;
    Client::open(&server.url())?.put("key", vec![b'v'; 20_000])?;
    let path = |name: &str| server.folder().join(name);
    let run = |action: &str, name: &str| {
        let mut command = Command::new(&program.path);
        command.args(["snapshot", action]).arg(path(name));
        if action == "restore" {
            command.arg("--data-dir").arg(path("restored"));
        } else if action == "save" {
            command.args(["--endpoints", &server.url()]);
        }
        run_to_end(&mut command, COMMAND_DEADLINE)
    };
    ensure!(run("save", "good")?.code == Some(0));
    let good = std::fs::read(path("good"))?;
    let mut flipped = good.clone();
    flipped[good.len() / 2] ^= 1;
    std::fs::write(path("flipped"), flipped)?;
    std::fs::write(path("cut"), &good[..good.len() / 2])?;
    std::fs::write(path("junk"), b"junk")?;
    for (name, reason) in [
        ("flipped", "does not match the digest"),
        ("cut", "it is damaged"),
        ("junk", "it does not begin like"),
    ] {
        let ended = run("restore", name)?;
        ensure!(ended.code == Some(1) && ended.text.contains(reason), "{name}: {}", ended.text);
    }
    let ended = run("save", "good")?;
    ensure!(ended.text.contains("exists already"), "{}", ended.text);
    Ok(())
}

/// Credentials that may write but not read do not show whether the name is taken.
#[test]
fn object_that_cannot_be_seen_is_not_replaced() -> Outcome {
    let store = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let store_url = format!("http://{}", store.local_addr()?);
    // The thread waits for ever if the program has no support for object stores.
    std::thread::spawn(move || -> std::io::Result<()> {
        let (mut stream, _) = store.accept()?;
        let mut head = BufReader::new(stream.try_clone()?).lines();
        while head.next().transpose()?.is_some_and(|line| !line.is_empty()) {}
        stream.write_all(b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n")
    });
    let (program, server) = (quorate(), Server::start(&quorate())?);
    let mut command = Command::new(&program.path);
    command.args(["snapshot", "save", "s3://bucket/name", "--endpoints", &server.url()]);
    command.envs([("AWS_ENDPOINT_URL", store_url.as_str()), ("AWS_REGION", "any")]);
    command.envs([("AWS_ACCESS_KEY_ID", "key"), ("AWS_SECRET_ACCESS_KEY", "secret")]);
    let ended = run_to_end(&mut command, COMMAND_DEADLINE)?;
    let reasons = ["403 Forbidden", "built without support"];
    ensure!(
        ended.code == Some(1) && reasons.iter().any(|it| ended.text.contains(it)),
        "{}",
        ended.text
    );
    Ok(())
}

#[test]
fn etcd_restores_empty_backup() -> Outcome {
    let Some(tools) = Tools::find() else { return Ok(()) };
    let server = Server::start(&quorate())?;
    let file = server.folder().join("saved.db");
    tools.save(&server, &file)?;
    assert_eq!(tools.status(&file)?["totalKey"], 0);
    let restored = tools.restored(&file)?;
    let (ours, etcd) = (Client::open(&server.url())?, Client::open(&restored.url())?);
    assert_equal(&ours, &etcd, 1..=1)?;
    assert_eq!(etcd.put("a", "1")?, 2);
    Ok(())
}

/// Clients write and compact while the backup is made.
#[test]
fn backup_under_load_shows_one_revision() -> Outcome {
    let Some(tools) = Tools::find() else { return Ok(()) };
    let server = Server::start(&quorate())?;
    let ours = Client::open(&server.url())?;
    for key in 0..60 {
        ours.put(&format!("bulk/{key}"), vec![key; 500_000])?;
    }
    let file = server.folder().join("saved.db");
    let (stop, written) = (AtomicBool::new(false), AtomicU64::new(0));
    let during = std::thread::scope(|scope| -> anyhow::Result<(u64, i64)> {
        let writer = scope.spawn(|| -> Outcome {
            let client = Client::open(&server.url())?;
            while !stop.load(Ordering::Acquire) {
                let count = written.fetch_add(1, Ordering::AcqRel);
                client.put(&format!("small/{}", count % 50), format!("{count}"))?;
            }
            Ok(())
        });
        let result = (|| {
            let deadline = Instant::now() + COMMAND_DEADLINE;
            while written.load(Ordering::Acquire) < 200 {
                ensure!(Instant::now() < deadline, "fewer than 200 writes");
                std::thread::yield_now();
            }
            let before = written.load(Ordering::Acquire);
            ours.compact(100, false)?;
            let compaction = scope.spawn(|| Client::open(&server.url())?.compact(150, false));
            tools.save(&server, &file)?;
            compaction.join().expect("no panic")?;
            Ok((written.load(Ordering::Acquire) - before, 150))
        })();
        stop.store(true, Ordering::Release);
        writer.join().expect("the writer does not panic")?;
        result
    })?;
    let (written, compacted) = during;
    ensure!(written > 10, "only {written} writes while the backup was made");
    let status = tools.status(&file)?;
    let revision = status["revision"].as_i64().context("a revision")?;
    let restored = tools.restored(&file)?;
    let etcd = Client::open(&restored.url())?;
    // The second compaction came before or after the backup. Hashes are equal only if both stores have it.
    if etcd.hash(0)?.compact_revision < compacted {
        etcd.compact(compacted, true)?;
    }
    assert_equal(&ours, &etcd, revision - 5..=revision)
}

#[test]
fn cancelled_snapshot_frees_its_slot() -> Outcome {
    let server = Server::start(&quorate())?;
    let client = Client::open(&server.url())?;
    // More data than a connection buffers, so that no snapshot ends by itself.
    for key in 0..20 {
        client.put(&format!("{key}"), vec![key; 1_000_000])?;
    }
    // Each has its own connection: an unread stream blocks all others on its connection.
    let mut saving = Vec::new();
    for _ in 0..SNAPSHOTS_MAX {
        let client = Client::open(&server.url())?;
        let mut stream = client.snapshot()?;
        client.runtime.block_on(stream.message())?.context("an empty snapshot")?;
        saving.push((client, stream));
    }
    let refused = client.snapshot().map(drop).unwrap_err();
    assert_eq!(refused.message(), "etcdserver: too many requests");
    let (cancels, stream) = saving.pop().context("no snapshot")?;
    drop(stream);
    // The runtime sends the cancellation only while a call runs on it.
    cancels.put("any", "call")?;
    let deadline = Instant::now() + COMMAND_DEADLINE;
    while let Err(refused) = client.snapshot() {
        assert_eq!(refused.message(), "etcdserver: too many requests");
        assert!(Instant::now() < deadline, "the slot stays taken");
    }
    Ok(())
}

/// A stalled snapshot and a stalled range would otherwise keep all versions of the keys.
#[test]
fn stalled_clients_leave_space_to_writers() -> Outcome {
    const KEYS: i64 = 6;
    let server = Server::start(&quorate().with(&["--quota-backend-bytes=30000000"]))?;
    let client = Client::open(&server.url())?;
    let mut stalled = None;
    for _ in 0..8 {
        let mut revision = 0;
        for key in 0..KEYS {
            revision = client.put(&format!("{key}"), vec![0; 1_000_000])?;
        }
        client.compact(revision, false)?;
        if stalled.is_none() {
            let all = Bytes::from_static(b"\0");
            let range = RangeRequest { key: all.clone(), range_end: all, ..Default::default() };
            let range = client.runtime.block_on(client.kv().range_stream(range))?;
            stalled = Some((client.snapshot()?, range));
        }
    }
    Ok(())
}

/// A value has a flipped bit, and the log is missing.
#[test]
fn readable_keys_of_damaged_member_are_saved() -> Outcome {
    let mut server = Server::start(&quorate())?;
    let client = Client::open(&server.url())?;
    for key in ["a", "b", "c"] {
        client.put(key, format!("value of {key}"))?;
    }
    drop(client);
    ensure!(server.terminate()? == Some(0), "{}", server.log());
    let store = server.data_dir().join("member/state.redb");
    let mut file = std::fs::read(&store)?;
    let value = b"value of b";
    let copies: Vec<usize> =
        (0..file.len() - value.len()).filter(|at| file[*at..].starts_with(value)).collect();
    copies.into_iter().for_each(|at| file[at] ^= 1);
    std::fs::write(&store, file)?;
    std::fs::remove_dir_all(server.data_dir().join("member/wal"))?;

    let program = quorate();
    let saved = server.folder().join("saved");
    let mut save = Command::new(&program.path);
    save.args(["snapshot", "save"]).arg(&saved).arg("--data-dir").arg(server.data_dir());
    let ended = run_to_end(&mut save, COMMAND_DEADLINE)?;
    for text in ["Revision 3.0 of b cannot be read", "(keys: 2,", "saved lacks what cannot be read"]
    {
        ensure!(ended.text.contains(text), "{}", ended.text);
    }
    ensure!(ended.code == Some(1), "a script sees that a key is missing");
    let restored = Server::start_on(&program, |data_dir, ports| {
        let mut restore = Command::new(&program.path);
        restore.args(["snapshot", "restore"]).arg(&saved).arg("--data-dir").arg(data_dir);
        restore.arg(format!("--initial-cluster=default={}", ports.peer_url()));
        restore.arg(format!("--initial-advertise-peer-urls={}", ports.peer_url()));
        succeed(&mut restore).map(drop)
    })?;
    ensure!(Client::open(&restored.url())?.all(0)?.len() == 2);
    Ok(())
}

/// Only the log has the keys of a member that was killed at once. The state store is missing.
#[test]
fn log_of_killed_member_is_saved_up_to_damage() -> Outcome {
    let mut server = Server::start(&quorate())?;
    let client = Client::open(&server.url())?;
    for key in ["a", "b", "c"] {
        client.put(key, format!("value of {key}"))?;
    }
    server.kill()?;
    let log = server.data_dir().join("member/wal/0000000000000000-0000000000000000.wal");
    let intact = std::fs::read(&log)?;
    std::fs::remove_file(server.data_dir().join("member/state.redb"))?;
    for (damaged, code, expected) in [
        ("none", 0, "(keys: 3,"),
        ("value of b", 1, "(keys: 1,"),
        ("value of a", 1, "none of the keys"),
    ] {
        let mut file = intact.clone();
        let at = file.windows(damaged.len()).position(|bytes| bytes == damaged.as_bytes());
        at.into_iter().for_each(|at| file[at] ^= 1);
        std::fs::write(&log, file)?;
        let mut save = Command::new(quorate().path);
        save.args(["snapshot", "save"]).arg(server.folder().join(damaged));
        save.arg("--data-dir").arg(server.data_dir());
        let ended = run_to_end(&mut save, COMMAND_DEADLINE)?;
        let names_damage = ended.text.contains("is damaged at byte");
        ensure!(names_damage == at.is_some(), "{damaged}: {}", ended.text);
        ensure!(ended.code == Some(code) && ended.text.contains(expected), "{}", ended.text);
    }
    Ok(())
}
