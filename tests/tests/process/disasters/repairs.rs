//! A member with a corrupt state store repairs itself from a peer.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use anyhow::ensure;
use quorate_harness::load::{RetryingWriters, Session, connect, noise};
use quorate_harness::login::{Login, verdict};
use quorate_harness::process::bad_sector::BadSector;
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::disk::Disk;
use quorate_harness::process::tls::TlsFiles;
use quorate_harness::process::{Ports, Program, Server};
use quorate_harness::wait::eventually;
use quorate_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use quorate_proto::etcdserverpb::{
    Compare, MemberAddRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, request_op,
};
use quorate_proto::quoratepb::StateRequest;
use quorate_proto::quoratepb::peer_client::PeerClient;

use crate::{Outcome, quorate, runtime};

const DEADLINE: Duration = Duration::from_secs(120);
const CORRUPT: Option<i32> = Some(22);
const FOUND: &str = "the state store is corrupt";
const REPAIRED: &str = "repaired the state store";
const KEYS: usize = 40;

fn value(key: usize) -> String {
    format!("<the value of {key}>{:300}", "")
}

fn fill(server: &Server) -> Outcome {
    let mut session = Session::open(&server.url())?;
    (0..KEYS)
        .try_for_each(|key| session.put(format!("k{key:02}").into(), value(key).into()).map(drop))
}

fn filled(program: &Program) -> anyhow::Result<Cluster> {
    let cluster = Cluster::start_direct(program, 3)?;
    fill(&cluster[0])?;
    (0..3).try_for_each(|member| read_all(&cluster[member]))?;
    Ok(cluster)
}

fn read_all(server: &Server) -> Outcome {
    let all = RangeRequest { key: "k0".into(), range_end: "k9".into(), ..Default::default() };
    let found = Session::open(&server.url())?.range(all)?.0.kvs;
    assert_eq!(found.len(), KEYS);
    assert!(found.iter().enumerate().all(|(key, it)| it.ends_with(value(key).as_bytes())));
    Ok(())
}

fn store(server: &Server) -> PathBuf {
    server.data_dir().join("member/state.redb")
}

/// Changes each page with the value of `key` in place. `change` also gets the offset of that value.
fn damage(server: &Server, key: usize, change: impl Fn(&mut [u8], usize)) -> Outcome {
    let file = std::fs::File::options().write(true).open(store(server))?;
    let needle = value(key);
    let mut pages = 0;
    for (page, number) in std::fs::read(store(server))?.chunks_mut(4096).zip(0..) {
        if let Some(at) = page.windows(20).position(|it| it == &needle.as_bytes()[..20]) {
            change(page, at);
            std::os::unix::fs::FileExt::write_all_at(&file, page, 4096 * number)?;
            pages += 1;
        }
    }
    ensure!(pages > 0, "the value was not flushed");
    Ok(())
}

fn flip(page: &mut [u8], at: usize) {
    page[at] ^= 1;
}

/// Restarts a member with a bad value that it has not noticed yet.
fn spoil(cluster: &mut Cluster, member: usize, key: usize) -> Outcome {
    cluster.terminate(member)?;
    damage(&cluster[member], key, flip)?;
    cluster.restart(member)
}

fn await_repair(cluster: &mut Cluster, member: usize) -> Outcome {
    cluster.as_mut()[member].wait_log(REPAIRED, DEADLINE)?;
    cluster.wait_healthy(member)?;
    ensure!(cluster[member].metric("quorate_state_store_corrupt")? == 0.0);
    ensure!(cluster[member].metric("quorate_state_store_repaired_timestamp_seconds")? > 1e9);
    read_all(&cluster[member])
}

fn save(file: &Path, flag: &str, source: impl AsRef<std::ffi::OsStr>) -> std::io::Result<Output> {
    Command::new(quorate().path).args(["snapshot", "save", flag]).arg(source).arg(file).output()
}

/// Returns how many of the values a file has.
fn values_in(file: &[u8]) -> usize {
    let text = String::from_utf8_lossy(file);
    (0..KEYS).filter(|key| text.contains(&value(*key))).count()
}

#[test]
fn save_repairs_two_members_in_turn() -> Outcome {
    let mut cluster = filled(&quorate().patient())?;
    (0..2).try_for_each(|member| spoil(&mut cluster, member, 20 * member))?;
    let writers = RetryingWriters::start(&cluster.urls())?;
    let file = cluster[0].folder().join("backup.db");
    let saved = save(&file, "--endpoints", cluster.urls().join(","))?;
    ensure!(saved.status.success() && values_in(&std::fs::read(file)?) == KEYS, "{saved:?}");
    (0..2).try_for_each(|member| await_repair(&mut cluster, member))?;
    let written = writers.stop()?;
    cluster.urls().iter().try_for_each(|url| runtime()?.block_on(written.check(url)))
}

/// redb panics on the second entry of its list of freed pages, and again while it drops its iterator.
#[test]
fn second_panic_of_redb_leads_to_repair() -> Outcome {
    let mut cluster = filled(&quorate().patient())?;
    cluster.terminate(0)?;
    // A leaf has its kind, its length, the end of each value, and the keys: here a transaction and a page of its list.
    let ends = [66_u32, 1 << 20, 1 << 21].map(u32::to_le_bytes).concat();
    let keys = [1_u64, 0, 1, 1, 1, 2].map(u64::to_le_bytes).concat();
    let corrupt = [&[1, 0, 3, 0], &ends[..], &keys, &[0, 0]].concat();
    let mut file = std::fs::read(store(&cluster[0]))?;
    let lists_freed =
        |page: &&mut [u8]| page[..4] == [1, 0, 1, 0] && page[8] > 0 && page[9..24] == [0; 15];
    file.chunks_mut(4096)
        .filter(lists_freed)
        .for_each(|page| page[..corrupt.len()].copy_from_slice(&corrupt));
    std::fs::write(store(&cluster[0]), file)?;

    cluster.respawn(0)?;
    fill(&cluster[1])?;
    await_repair(&mut cluster, 0)?;
    // Only the panic hook knows the location.
    ensure!(cluster[0].log().contains("redb cannot read it at"), "{}", cluster[0].log());
    Ok(())
}

#[test]
fn member_joins_a_corrupt_leader() -> Outcome {
    let program = quorate().patient().with(&["--strict-reconfig-check=false"]);
    let mut cluster = filled(&program)?;
    spoil(&mut cluster, 0, 7)?;
    cluster.move_leader(0)?;
    let ports = Ports::free()?;
    let add = MemberAddRequest { peer_ur_ls: vec![ports.peer_url()], is_learner: false };
    Login::anonymous(&cluster[0].url())?.send("Cluster/MemberAdd", add)?;
    cluster.join(&program, ports)?;
    await_repair(&mut cluster, 0)?;
    cluster.wait_healthy(3)?;
    read_all(&cluster[3])
}

#[test]
fn lost_stores_return_without_a_leader() -> Outcome {
    let files = TlsFiles::new()?;
    let mut cluster = filled(&quorate().patient().with(&["--bcrypt-cost=4"]).with_tls(&files))?;
    cluster.move_leader(0)?;
    let root = Login::secure(&cluster[0].url())?;
    cluster.kill(2)?;
    root.put("late", "only the WALs of the damaged members have this")?;
    for member in 0..2 {
        cluster.kill(member)?;
        std::fs::write(store(&cluster[member]), [0; 8192])?;
    }
    (0..3).try_for_each(|member| cluster.respawn(member))?;
    for member in 0..2 {
        await_repair(&mut cluster, member)?;
        let url = cluster[member].url();
        let late = RangeRequest { key: "late".into(), ..Default::default() };
        ensure!(Session::open(&url)?.range(late)?.0.count == 1);
        assert_eq!(verdict(Login::of("shop", &url)?.put("other", "v")), "permission denied");
    }
    Ok(())
}

#[test]
fn failed_apply_repairs_once_a_day() -> Outcome {
    let mut cluster = filled(&quorate().patient())?;
    spoil(&mut cluster, 0, 7)?;
    let target_union = Some(TargetUnion::Value(value(7).into()));
    let equal = Compare {
        key: "k07".into(),
        target: CompareTarget::Value.into(),
        target_union,
        ..Default::default()
    };
    let put = request_op::Request::RequestPut(PutRequest { key: "x".into(), ..Default::default() });
    let swap = TxnRequest {
        compare: vec![equal],
        success: vec![RequestOp { request: Some(put) }],
        failure: Vec::new(),
    };
    Login::anonymous(&cluster[1].url())?.send("KV/Txn", swap)?;
    await_repair(&mut cluster, 0)?;

    spoil(&mut cluster, 0, 8)?;
    ensure!(read_all(&cluster[0]).is_err());
    for _ in 0..2 {
        ensure!(cluster.wait_ended(0, DEADLINE)? == CORRUPT);
        cluster.respawn(0)?;
    }
    ensure!(
        cluster.wait_ended(0, DEADLINE)? == CORRUPT && cluster[0].log().contains("repair.json")
    );

    // The member runs as long as the quorum needs it.
    cluster.kill(2)?;
    cluster.restart(0)?;
    Session::open(&cluster[0].url())?.put("other".into(), "v".into())?;
    cluster.restart(2)?;
    ensure!(cluster.wait_ended(0, DEADLINE)? == CORRUPT);
    std::fs::remove_file(marker(&cluster[0]))?;
    cluster.restart(0)
}

fn marker(server: &Server) -> PathBuf {
    server.data_dir().join("member/repair.json")
}

fn await_marks(cluster: &Cluster, expected: f64) -> Outcome {
    let has_mark = |server: &Server| {
        ensure!(server.metric("quorate_state_store_corrupt")? == expected, "{}", server.log());
        Ok(())
    };
    eventually(|| (0..3).try_for_each(|member| has_mark(&cluster[member])))
}

/// Returns a cluster whose members have no value in their caches.
fn with_bad_sector(fault: &BadSector) -> anyhow::Result<Cluster> {
    let mut cluster = filled(&quorate().patient().wrapped(fault.wrapper()))?;
    for member in 0..3 {
        cluster.terminate(member)?;
        cluster.restart(member)?;
    }
    Ok(cluster)
}

#[test]
fn failed_reads_of_a_save_mark_nothing() -> Outcome {
    let fault = BadSector::new()?;
    let mut cluster = with_bad_sector(&fault)?;
    let file = cluster[0].folder().join("backup.db");
    for member in 0..3 {
        fault.begin(&value(7)[..20])?;
        ensure!(!save(&file, "--endpoints", cluster[member].url())?.status.success());
        fault.end()?;
        cluster.wait_log(member, "can be read again")?;
        ensure!(!marker(&cluster[member]).exists() && !cluster[member].log().contains(FOUND));
        read_all(&cluster[member])?;
    }
    Ok(())
}

#[test]
fn marks_end_with_their_bad_sectors() -> Outcome {
    let fault = BadSector::new()?;
    let cluster = with_bad_sector(&fault)?;
    fault.begin(&value(7)[..20])?;
    let file = cluster[0].folder().join("backup.db");
    ensure!(!save(&file, "--endpoints", cluster.urls().join(","))?.status.success());
    await_marks(&cluster, 1.0)?;
    fault.end()?;
    await_marks(&cluster, 0.0)?;
    ensure!((0..3).any(|member| cluster[member].log().contains("found it intact")));
    eventually(|| (0..3).try_for_each(|member| read_all(&cluster[member])))
}

/// Release 0.5 has given all members up after I/O errors. One of them also has wrong bytes, which its marker omits.
#[test]
fn released_markers_are_examined_again() -> Outcome {
    let mut cluster = filled(&quorate().patient())?;
    let released = serde_json::json!({
        "cluster_id": cluster.status(0)?.header.unwrap_or_default().cluster_id,
        "damage": "cannot read the state store: state.redb: Input/output error (os error 5)",
        "given_up": "it is corrupt again within a day of its repair",
    });
    for member in 0..3 {
        cluster.terminate(member)?;
        std::fs::write(marker(&cluster[member]), released.to_string())?;
    }
    damage(&cluster[0], 7, flip)?;
    (0..3).try_for_each(|member| cluster.respawn(member))?;
    cluster.as_mut()[0].wait_log(REPAIRED, DEADLINE)?;
    await_marks(&cluster, 0.0)?;
    eventually(|| read_all(&cluster[0]))
}

#[test]
fn damaged_members_outwait_a_late_donor() -> Outcome {
    let mut cluster = filled(&quorate().patient())?;
    let name = |server: &Server| std::fs::read_to_string(format!("/proc/{}/comm", server.pid()));
    let usual_name = name(&cluster[0])?;
    for member in 0..2 {
        eventually(|| Ok(std::fs::metadata(cluster[member].data_dir().join("member/peers"))?))?;
    }
    (0..3).try_for_each(|member| cluster.kill(member))?;
    for member in 0..2 {
        std::fs::write(store(&cluster[member]), [0; 8192])?;
        cluster.respawn(member)?;
    }
    for member in 0..2 {
        cluster.as_mut()[member].wait_log("the member restarts to repair", DEADLINE)?;
    }
    cluster.respawn(2)?;
    (0..2).try_for_each(|member| await_repair(&mut cluster, member))?;
    assert_eq!(name(&cluster[0])?, usual_name);
    Ok(())
}

#[test]
fn without_a_donor_only_reads_fail() -> Outcome {
    let mut cluster = filled(&quorate().patient())?;
    (0..3).try_for_each(|member| spoil(&mut cluster, member, member))?;
    // Without a quorum of the others, no member leaves before all have found their damage.
    cluster.terminate(2)?;
    cluster.leader_among(&[0, 1])?;
    ensure!(read_all(&cluster[0]).is_err() && read_all(&cluster[1]).is_err());
    std::fs::write(cluster[2].data_dir().join("member/repair.json"), "corrupt too")?;
    cluster.restart(2)?;
    cluster.terminate(0)?;
    cluster.restart(0)?;
    for member in 0..3 {
        cluster.wait_healthy(member)?;
        let server = &cluster[member];
        ensure!(server.metric("quorate_state_store_corrupt")? == 1.0, "{}", server.log());
        Session::open(&server.url())?.put("other".into(), "v".into())?;
        ensure!(server.get("/readyz")?.0 == 200 && read_all(server).is_err());
        ensure!(values_in(&std::fs::read(store(server))?) == KEYS - 1);
    }
    Ok(())
}

#[test]
fn repair_hides_no_lost_wal() -> Outcome {
    let mut cluster = filled(&quorate().patient())?;
    let wal = cluster[0].data_dir().join("member/wal");
    cluster.terminate(0)?;
    quorate_harness::release::copy(&wal, cluster[0].folder())?;
    cluster.restart(0)?;
    Login::anonymous(&cluster[0].url())?.add_user(&value(0)[..20])?;
    cluster.terminate(0)?;
    std::fs::remove_dir_all(&wal)?;
    std::fs::rename(cluster[0].folder().join("wal"), &wal)?;
    damage(&cluster[0], 0, flip)?;
    cluster.respawn(0)?;
    ensure!(cluster.wait_ended(0, DEADLINE)? == Some(21), "{}", cluster[0].log());
    ensure!(cluster[0].log().contains("asking the peers"), "{}", cluster[0].log());
    Ok(())
}

#[test]
fn copies_and_strangers_exchange_no_state() -> Outcome {
    let mut cluster = filled(&quorate().patient())?;
    cluster.terminate(0)?;
    let program = quorate().with(&[&format!("--join={}", cluster[1].peer_url())]);
    let mut copy = Server::create(&program, Ports::free()?, |data_dir, _| {
        ensure!(
            Command::new("cp")
                .arg("-a")
                .arg(cluster[0].data_dir())
                .arg(data_dir)
                .status()?
                .success()
        );
        Ok(std::fs::write(data_dir.join("member/state.redb"), "corrupt")?)
    })?;
    cluster.restart(0)?;
    copy.wait_log("does not find this process at the listed peer URL", DEADLINE)?;
    let mut push = tonic::Request::new(tonic::codegen::tokio_stream::once(StateRequest::default()));
    push.metadata_mut().insert("quorate-ticket", 0.into());
    let pushed = runtime()?.block_on(async {
        anyhow::Ok(PeerClient::new(connect(&copy.peer_url()).await?).state(push).await)
    })?;
    ensure!(pushed.is_err_and(|status| status.message() == "this member is starting"));
    ensure!(copy.wait_ended(DEADLINE)? == CORRUPT && std::fs::read(store(&copy))? == b"corrupt");
    ensure!(!cluster[0].log().contains(FOUND));
    Ok(())
}

#[test]
fn full_disk_keeps_the_old_store() -> Outcome {
    let Some(disk) = Disk::mount(1)? else { return Ok(()) };
    let mut cluster = filled(&quorate().patient())?;
    Session::open(&cluster[0].url())?.put("large".into(), noise(1_200_000).into())?;
    spoil(&mut cluster, 0, 7)?;
    let snap = cluster[0].data_dir().join("member/snap");
    std::fs::remove_dir_all(&snap)?;
    std::os::unix::fs::symlink(&disk.root, snap)?;
    ensure!(read_all(&cluster[0]).is_err());
    ensure!(cluster.wait_ended(0, DEADLINE)? == CORRUPT, "{}", cluster[0].log());
    ensure!(cluster[0].log().contains("no space for a second state store"), "{}", cluster[0].log());
    ensure!(values_in(&std::fs::read(store(&cluster[0]))?) == KEYS - 1);
    Ok(())
}

/// The cache of the member still has the right page.
#[test]
fn scrub_finds_what_no_client_reads() -> Outcome {
    let mut cluster = filled(&quorate().patient())?;
    cluster.terminate(0)?;
    cluster.restart(0)?;
    read_all(&cluster[0])?;
    damage(&cluster[0], 7, flip)?;
    await_repair(&mut cluster, 0)?;
    ensure!(cluster[1].metric("quorate_state_store_scrubs_total")? == 1.0);
    Ok(())
}

#[test]
fn salvage_loses_only_one_leaf() -> Outcome {
    let mut server = Server::start(&quorate())?;
    fill(&server)?;
    server.terminate()?;
    let whole = std::fs::read(store(&server))?;
    let leaf_of = |key| {
        let has_key = |page: &&[u8]| String::from_utf8_lossy(page).contains(&value(key));
        whole.chunks(4096).find(has_key).unwrap()
    };
    // The second change hides all rows of the leaf but one. The later ones are misdirected writes.
    for (key, offset, bytes) in [
        (20, 0, &[0; 512][..]),
        (20, 2, &[1]),
        (0, 0, leaf_of(KEYS - 1)),
        (15, 0, leaf_of(KEYS - 1)),
        (25, 0, leaf_of(0)),
    ] {
        std::fs::write(store(&server), &whole)?;
        damage(&server, key, |page, _| page[offset..][..bytes.len()].copy_from_slice(bytes))?;
        let folder = tempfile::tempdir()?;
        let file = folder.path().join("salvaged.db");
        let saved = save(&file, "--data-dir", server.data_dir())?;
        ensure!(saved.status.code() == Some(1), "{saved:?}");
        let verified =
            Command::new(quorate().path).args(["snapshot", "verify"]).arg(&file).output()?;
        ensure!(String::from_utf8_lossy(&verified.stdout).contains("lacks data"), "{verified:?}");
        let values = values_in(&std::fs::read(file)?);
        ensure!((KEYS - 4096 / 340..KEYS).contains(&values), "{values}: {saved:?}");
    }
    Ok(())
}
