//! Quorate continues on the data directories of a stopped etcd.

use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context as _, ensure};
use quorate_harness::blocking::{COMMAND_DEADLINE, Client, succeed};
use quorate_harness::login::{Login, verdict};
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::{Ended, Ports, Program, Server, run_to_end};
use quorate_harness::wait::eventually;
use quorate_proto::etcdserverpb as pb;

use super::{Outcome, etcd, quorate};

/// A busy machine causes no election that would fail a request.
const PATIENT: &[&str] = &["--election-timeout=4000"];

/// Returns an etcd whose database gets almost no write before a kill, so that the writes must come from the WAL.
pub(super) fn unflushed_etcd() -> anyhow::Result<Program> {
    Ok(etcd()?.with(&["--backend-batch-interval=1h"]))
}

pub(super) fn migrate_command(server: &Server) -> Command {
    let mut command = Command::new(quorate().path);
    command.args(["migrate", "--data-dir"]).arg(server.data_dir());
    command
}

pub(super) fn migrate(server: &Server, flags: &[&str]) -> anyhow::Result<Ended> {
    run_to_end(migrate_command(server).args(flags), COMMAND_DEADLINE)
}

/// Starts Quorate in place of stopped members of etcd, and waits until they are healthy.
pub(super) fn replace(members: &mut [Server], flags: &[&str]) -> Outcome {
    for member in &mut *members {
        member.set_binary(&quorate().path);
        member.respawn_with(flags)?;
    }
    members.iter_mut().try_for_each(|member| member.wait_healthy(COMMAND_DEADLINE))
}

/// Returns a kill after which the database has none of the writes from now on. The WAL has all of them.
fn forget_writes(
    server: &mut Server,
) -> anyhow::Result<impl FnOnce(&mut Server) -> Outcome + use<>> {
    let path = server.data_dir().join("member/snap/db");
    server.terminate()?;
    let database = std::fs::read(&path)?;
    server.restart()?;
    Ok(move |server: &mut Server| server.kill().and_then(|()| Ok(std::fs::write(path, database)?)))
}

fn holds(condition: bool, expected: &str) -> Outcome {
    ensure!(condition, "expected {expected}");
    Ok(())
}

fn put(key: &str, lease: i64) -> pb::PutRequest {
    pb::PutRequest { key: key.to_owned().into(), lease, ..Default::default() }
}

fn txn(op: pb::request_op::Request) -> pb::TxnRequest {
    pb::TxnRequest { success: vec![pb::RequestOp { request: Some(op) }], ..Default::default() }
}

fn count(client: &Login, key: &str) -> anyhow::Result<i64> {
    let range = pb::RangeRequest { key: key.to_owned().into(), ..Default::default() };
    Ok(client.call::<pb::RangeResponse>("KV/Range", range)?.count)
}

/// Returns hash, revision and compact revision after all committed writes.
fn hash(root: &Login) -> anyhow::Result<(u32, i64, i64)> {
    count(root, "any")?;
    let reply: pb::HashKvResponse =
        root.call("Maintenance/HashKV", pb::HashKvRequest { revision: 0 })?;
    Ok((reply.hash, reply.header.context("a header")?.revision, reply.compact_revision))
}

/// Returns the IDs of cluster and member, and the member list.
fn members(root: &Login) -> anyhow::Result<(u64, u64, Vec<pb::Member>)> {
    let request = pb::MemberListRequest { linearizable: true };
    let reply: pb::MemberListResponse = root.call("Cluster/MemberList", request)?;
    let header = reply.header.context("a header")?;
    Ok((header.cluster_id, header.member_id, reply.members))
}

/// Writes until the member is gone. Returns the acknowledged keys.
fn write_until_killed(
    url: &str,
    writer: usize,
    total: &AtomicUsize,
) -> anyhow::Result<Vec<String>> {
    let (shop, mut keys) = (eventually(|| Login::of("shop", url))?, Vec::new());
    for key in (0..5000).map(|number| format!("shop/{writer}/{number}")) {
        match verdict(shop.send("KV/Put", put(&key, 7))).as_str() {
            "ok" => keys.push(key),
            text if text.contains("timed out") || text.contains("leader") => continue,
            _ => break,
        }
        total.fetch_add(1, Ordering::Relaxed);
    }
    Ok(keys)
}

#[test]
fn killed_cluster_keeps_every_acknowledged_write() -> Outcome {
    let mut cluster = Cluster::start_direct(&unflushed_etcd()?.with(PATIENT), 3)?;
    let root = Login::secure(&cluster[0].url())?;
    root.send("Lease/LeaseGrant", pb::LeaseGrantRequest { id: 7, ttl: 600 })?;
    let login = |url: &String| eventually(|| Login::of("root", url));
    let urls = cluster.urls();
    let before =
        urls.iter().map(|url| members(&login(url)?)).collect::<anyhow::Result<Vec<_>>>()?;
    // Member 2 lags, and the databases of the others end at different entries.
    cluster.terminate(2)?;
    let total = AtomicUsize::new(0);
    let reach =
        |count| eventually(|| holds(total.load(Ordering::Relaxed) >= count, "enough writes"));
    let acknowledged = std::thread::scope(|threads| {
        let (urls, total) = (&urls, &total);
        let writers: Vec<_> = (0..4)
            .map(|at| threads.spawn(move || write_until_killed(&urls[at % 2], at, total)))
            .collect();
        let loaded =
            reach(100).and_then(|()| root.send("Maintenance/Hash", ())).and_then(|()| reach(300));
        cluster.kill(0).and(cluster.kill(1)).and(loaded)?;
        let keys = writers.into_iter().map(|writer| writer.join().expect("no panic"));
        keys.collect::<anyhow::Result<Vec<_>>>()
    })?;

    let text = succeed(&mut migrate_command(&cluster[0]))?;
    assert!(text.contains("Converted 100 %") && text.contains("etcd-backup"), "{text}");
    replace(cluster.as_mut(), &["--quorate-migrate"])?;
    let mut hashes = Vec::new();
    for (url, before) in urls.iter().zip(before) {
        let root = login(url)?;
        assert_eq!(eventually(|| members(&root))?, before);
        hashes.push(eventually(|| hash(&root))?);
    }
    assert_eq!(hashes, [hashes[0]; 3]);
    let shop = eventually(|| Login::of("shop", &urls[2]))?;
    let request = pb::LeaseTimeToLiveRequest { id: 7, keys: true };
    let lease: pb::LeaseTimeToLiveResponse =
        eventually(|| shop.call("Lease/LeaseTimeToLive", request))?;
    assert_eq!(lease.granted_ttl, 600);
    for key in acknowledged.concat() {
        assert!(lease.keys.contains(&key.clone().into()), "{key} is lost");
    }
    assert_eq!(verdict(shop.put("other", "")), "permission denied");
    let identity = std::fs::read_to_string(cluster[0].data_dir().join("identity.json"))?;
    assert!(identity.contains("\"format\": 4"), "{identity}");
    Ok(())
}

#[test]
fn entries_have_the_effects_that_etcd_gave_them() -> Outcome {
    use pb::request_op::Request::RequestPut;
    let key = tempfile::NamedTempFile::new()?;
    std::fs::write(&key, [b'k'; 64])?;
    let jwt = format!("--auth-token=jwt,sign-method=HS256,priv-key={}", key.path().display());
    let mut server = Server::start(&etcd()?.with(&[&jwt]))?;
    let kill = forget_writes(&mut server)?;
    let url = server.url();
    let root = Login::secure(&url)?;
    let outdated = Login::of("shop", &url)?;
    root.add_user("later")?;
    assert_eq!(verdict(outdated.put("shop/outdated", "")), "revision of auth store is old");
    let (root, shop) = (Login::of("root", &url)?, Login::of("shop", &url)?);
    for id in [1, 2, 3] {
        shop.send("Lease/LeaseGrant", pb::LeaseGrantRequest { id, ttl: 600 })?;
    }
    shop.send("KV/Txn", txn(RequestPut(put("shop/own", 1))))?;
    root.send("KV/Put", put("foreign", 2))?;
    shop.send("KV/Put", put("shop/revoked", 3))?;
    root.send("KV/Compact", pb::CompactionRequest { revision: 3, physical: true })?;
    shop.send("Lease/LeaseRevoke", pb::LeaseRevokeRequest { id: 3 })?;
    let denied = [
        shop.put("other", ""),
        shop.send("KV/Put", put("shop/attached", 2)),
        shop.send("KV/Txn", txn(RequestPut(put("other", 0)))),
        shop.send("Lease/LeaseRevoke", pb::LeaseRevokeRequest { id: 2 }),
        shop.send("Auth/RoleAdd", pb::AuthRoleAddRequest { name: "own".into() }),
    ];
    assert_eq!(denied.map(verdict), ["permission denied"; 5]);
    root.send("Maintenance/Alarm", pb::AlarmRequest { action: 1, member_id: 9, alarm: 1 })?;
    assert_eq!(verdict(root.put("full", "")), "mvcc: database space exceeded");
    let state = |root: &Login| -> anyhow::Result<_> {
        let alarms: pb::AlarmResponse = root.call("Maintenance/Alarm", ())?;
        let auth: pb::AuthStatusResponse = root.call("Auth/AuthStatus", ())?;
        let roles: pb::AuthRoleListResponse = root.call("Auth/RoleList", ())?;
        Ok((hash(root)?, members(root)?, alarms.alarms, auth.auth_revision, roles.roles))
    };
    let before = state(&root)?;
    kill(&mut server)?;

    succeed(&mut migrate_command(&server))?;
    server.set_binary(&quorate().path);
    // The alarm makes the member unhealthy.
    server.respawn()?;
    let root = eventually(|| Login::of("root", &url))?;
    assert_eq!(state(&root)?, before);
    root.send("Maintenance/Alarm", pb::AlarmRequest { action: 2, member_id: 9, alarm: 1 })?;
    Login::of("later", &url)?.put("later/a", "")?;
    root.send("Lease/LeaseRevoke", pb::LeaseRevokeRequest { id: 1 })?;
    assert_eq!(count(&root, "shop/own")?, 0);
    Ok(())
}

#[test]
fn changes_of_members_are_kept() -> Outcome {
    let program =
        etcd()?.with(&["--snapshot-count=5", "--strict-reconfig-check=false"]).with(PATIENT);
    let mut cluster = Cluster::start_direct(&program, 1)?;
    let url = cluster[0].url();
    let call = |method, id| {
        eventually(|| Login::anonymous(&url)?.send(method, pb::MemberRemoveRequest { id }))
    };
    let add_learner = |ports: Ports| {
        let request = pb::MemberAddRequest { peer_ur_ls: vec![ports.peer_url()], is_learner: true };
        let reply: pb::MemberAddResponse =
            Login::anonymous(&url)?.call("Cluster/MemberAdd", request)?;
        anyhow::Ok(reply.member.context("a member")?.id)
    };
    call("Cluster/MemberRemove", add_learner(Ports::free()?)?)?;
    let kill = forget_writes(&mut cluster.as_mut()[0])?;
    let ports = Ports::free()?;
    let id = add_learner(ports)?;
    cluster.join(&program, ports)?;
    cluster.wait_log(1, "ready to serve client requests")?;
    // A promotion has the same field as a removal.
    call("Cluster/MemberPromote", id)?;
    let taken = pb::MemberUpdateRequest { id, peer_ur_ls: vec![cluster[0].peer_url()] };
    let refusal = verdict(Login::anonymous(&url)?.send("Cluster/MemberUpdate", taken));
    assert_eq!(refusal, "Peer URLs already exists");
    add_learner(Ports::free()?)?;
    let list = |member: &Server| eventually(|| Ok(members(&Login::anonymous(&member.url())?)?.2));
    let before = list(&cluster[0])?;
    kill(&mut cluster.as_mut()[0]).and(cluster.kill(1))?;
    replace(cluster.as_mut(), &["--quorate-migrate"])?;
    (0..2).try_for_each(|member| {
        eventually(|| holds(list(&cluster[member])? == before, "equal members"))
    })
}

/// Returns a stopped cluster whose member 0 has an entry that a later leader has replaced by the key `second`.
fn with_deposed_leader() -> anyhow::Result<Cluster> {
    let mut cluster = Cluster::start_direct(&unflushed_etcd()?.with(PATIENT), 3)?;
    cluster.move_leader(0)?;
    let (client, url) = (Client::open(&cluster[0].url())?, cluster[0].url());
    eventually(|| client.put("first", ""))?;
    cluster.kill(1).and(cluster.kill(2))?;
    let wal = cluster[0].data_dir().join("member/wal/0000000000000000-0000000000000000.wal");
    std::thread::scope(|threads| {
        threads.spawn(|| Client::open(&url)?.put("never committed", ""));
        let is_logged = eventually(|| {
            let mut head = Vec::new();
            std::io::Read::read_to_end(
                &mut std::io::Read::take(std::fs::File::open(&wal)?, 1 << 16),
                &mut head,
            )?;
            holds(String::from_utf8_lossy(&head).contains("never committed"), "an entry")
        });
        cluster.kill(0).and(is_logged)
    })?;
    cluster.respawn(1).and(cluster.restart(2))?;
    eventually(|| Client::open(&cluster[2].url())?.put("second", ""))?;
    Ok(cluster)
}

#[test]
fn raft_replaces_tail_of_deposed_leader() -> Outcome {
    let mut cluster = with_deposed_leader()?;
    cluster.kill(1).and(cluster.kill(2))?;
    replace(&mut cluster.as_mut()[..2], &["--quorate-migrate"])?;
    let client = Login::anonymous(&cluster[0].url())?;
    let found =
        ["first", "never committed", "second"].map(|key| eventually(|| count(&client, key)).ok());
    assert_eq!(found, [1, 0, 1].map(Some));
    Ok(())
}

#[test]
fn survivor_skips_overwritten_entries() -> Outcome {
    let mut cluster = with_deposed_leader()?;
    cluster.restart(0)?;
    let url = cluster[0].url();
    eventually(|| count(&Login::anonymous(&url)?, "second"))?;
    (0..3).try_for_each(|member| cluster.kill(member))?;
    replace(&mut cluster.as_mut()[..1], &["--quorate-migrate", "--force-new-cluster"])?;
    let client = Login::anonymous(&url)?;
    assert_eq!([count(&client, "never committed")?, count(&client, "second")?], [0, 1]);
    assert_eq!(members(&client)?.2.len(), 1);
    Ok(())
}

#[test]
fn unapplied_change_of_users_needs_etcd() -> Outcome {
    let mut cluster = Cluster::start_direct(&etcd()?.with(PATIENT), 2)?;
    let kill = forget_writes(&mut cluster.as_mut()[0])?;
    Login::anonymous(&cluster[0].url())?.add_user("shop")?;
    kill(&mut cluster.as_mut()[0])?;
    let ended = migrate(&cluster[0], &["--check"])?;
    let names_remedy = ended.text.contains("changes users") && ended.text.contains("SIGTERM");
    ensure!(ended.code == Some(11) && names_remedy, "{}", ended.text);
    cluster.restart(0)?;
    cluster.terminate(0)?;
    succeed(&mut migrate_command(&cluster[0])).map(drop)
}

#[test]
fn nested_put_under_alarm_needs_etcd() -> Outcome {
    use pb::request_op::Request::{RequestPut, RequestTxn};
    let mut server = Server::start(&etcd()?)?;
    let kill = forget_writes(&mut server)?;
    let client = Login::anonymous(&server.url())?;
    client.send("Maintenance/Alarm", pb::AlarmRequest { action: 1, member_id: 9, alarm: 1 })?;
    // The verdict depends on etcd's release.
    let _ = client.send("KV/Txn", txn(RequestTxn(txn(RequestPut(put("nested", 0))))));
    kill(&mut server)?;
    let ended = migrate(&server, &["--check"])?;
    ensure!(ended.code == Some(11) && ended.text.contains("only some releases"), "{}", ended.text);
    Ok(())
}

#[test]
fn anonymous_nested_put_needs_etcd() -> Outcome {
    use pb::request_op::Request::{RequestPut, RequestTxn};
    let mut server = Server::start(&etcd()?)?;
    Login::secure(&server.url())?;
    let kill = forget_writes(&mut server)?;
    // etcd 3.5.16 permits this put, and 3.5.36 does not.
    let nested = txn(RequestTxn(txn(RequestPut(put("nested", 0)))));
    let _ = Login::anonymous(&server.url())?.send("KV/Txn", nested);
    kill(&mut server)?;
    let ended = migrate(&server, &["--check"])?;
    ensure!(ended.code == Some(11) && ended.text.contains("only some releases"), "{}", ended.text);
    Ok(())
}

#[test]
fn received_snapshot_replaces_older_database() -> Outcome {
    let program = etcd()?.with(&["--snapshot-count=20", "--snapshot-catchup-entries=1"]);
    let mut cluster = Cluster::start_direct(&program, 3)?;
    cluster.terminate(2)?;
    let snap = cluster[2].data_dir().join("member/snap");
    let old = std::fs::read(snap.join("db"))?;
    let client = Client::open(&cluster[0].url())?;
    (0..50).try_for_each(|key| eventually(|| client.put(&key.to_string(), "")).map(drop))?;
    cluster.restart(2)?;
    cluster.wait_log(2, "applied snapshot")?;
    eventually(|| client.put("after the snapshot", ""))?;
    let before = eventually(|| Client::open(&cluster[2].url())?.all(0))?;
    cluster.terminate(2)?;
    // A kill before etcd's rename leaves these files.
    let names = std::fs::read_dir(&snap)?.flatten().map(|file| file.file_name().into_string());
    let indexes =
        names.flatten().filter_map(|name| Some(name.strip_suffix(".snap")?[17..].to_owned()));
    let received = snap.join(format!("{}.snap.db", indexes.max().context("a snapshot")?));
    let aside = cluster[2].folder().join("received");
    std::fs::rename(snap.join("db"), &aside)?;
    std::fs::write(snap.join("db"), old)?;
    let ended = migrate(&cluster[2], &[])?;
    ensure!(ended.code == Some(11) && ended.text.contains("does not follow"), "{}", ended.text);
    std::fs::rename(aside, received)?;
    replace(&mut cluster.as_mut()[2..], &["--quorate-migrate", "--force-new-cluster"])?;
    assert_eq!(eventually(|| Client::open(&cluster[2].url())?.all(0))?, before);
    Ok(())
}

fn etcdutl_restore(file: &Path, data_dir: &Path, flags: &[String]) -> Outcome {
    let mut command = Command::new("etcdutl");
    command.args(["snapshot", "restore", "--bump-revision=1000", "--mark-compacted"]).arg(file);
    succeed(command.arg("--data-dir").arg(data_dir).args(flags)).map(drop)
}

fn save(server: &Server, file: &Path) -> Outcome {
    succeed(
        Command::new("etcdctl").args(["snapshot", "save", "--endpoints", &server.url()]).arg(file),
    )
    .map(drop)
}

#[test]
fn directories_restored_by_etcdutl_start() -> Outcome {
    let source = Server::start(&etcd()?)?;
    let files = ["one.db", "two.db"].map(|name| source.folder().join(name));
    for file in &files {
        Client::open(&source.url())?.put(&file.display().to_string(), "")?;
        save(&source, file)?;
    }
    let cluster = Cluster::start_prepared(&quorate(), 3, &|_, data_dir, flags| {
        etcdutl_restore(&files[1], data_dir, flags)
    })?;
    assert!(eventually(|| Client::open(&cluster[0].url())?.put("third", ""))? > 1003);
    assert_eq!(eventually(|| Client::open(&cluster[2].url())?.all(0))?.len(), 3);

    let mut mixed = Cluster::spawn_prepared(&quorate(), 2, &|member, data_dir, flags| {
        etcdutl_restore(&files[member], data_dir, flags)
    })?;
    mixed.wait_log(0, "restored from different snapshots")
}

#[test]
fn restored_member_replaces_that_of_quorate() -> Outcome {
    let mut server = Server::start(&quorate())?;
    let (file, restored) = (server.folder().join("saved.db"), server.folder().join("restored"));
    Client::open(&server.url())?.put("saved", "")?;
    save(&server, &file)?;
    let peer = server.peer_url();
    let flags = [
        format!("--initial-cluster=default={peer}"),
        format!("--initial-advertise-peer-urls={peer}"),
    ];
    for kept in ["etcd-backup", "etcd-backup-2"] {
        Client::open(&server.url())?.put("later", "")?;
        server.terminate()?;
        etcdutl_restore(&file, &restored, &flags)?;
        let member = server.data_dir().join("member");
        std::fs::remove_dir_all(&member)?;
        std::fs::rename(restored.join("member"), member)?;
        server.restart()?;
        assert_eq!(Client::open(&server.url())?.all(0)?.len(), 1);
        assert!(server.data_dir().join(kept).join("member/snap/db").exists());
        // Release 0.1 writes no empty line, and no copy into `member`.
        let path = server.data_dir().join("identity.json");
        std::fs::write(&path, std::fs::read_to_string(&path)?.trim_end())?;
    }
    assert!(server.data_dir().join("identity-former.json").exists());
    Ok(())
}
