//! Processes on cloned, rolled-back, restored or moved data directories.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use prost::Message as _;
use quorate_harness::load::{RetryingWriters, Session};
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::different::{restore, save};
use quorate_harness::process::{Ports, Server};
use quorate_harness::wait::until;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::mvccpb::KeyValue;

use crate::cluster::membership::members_of;
use crate::{Outcome, quorate, runtime};

const DEADLINE: Duration = Duration::from_secs(60);
const DATA_LOST: Option<i32> = Some(24);
const OTHER_SNAPSHOT: &str = "restored from different snapshots";

/// Copies the data directory of a running member, as a volume snapshot does.
pub(crate) fn copy(server: &Server, to: &Path) -> Outcome {
    server.pause()?;
    let copied = Command::new("cp").arg("-a").arg(server.data_dir()).arg(to).status()?;
    ensure!(copied.success(), "cp: {copied}");
    server.resume()
}

fn put(server: &Server, value: &'static str) -> anyhow::Result<i64> {
    Session::open(&server.url())?.put("key".into(), value.into())
}

#[test]
fn cloned_cluster_leaves_original_undisturbed() -> Outcome {
    let mut cluster = Cluster::start_direct(&quorate().patient(), 3)?;
    let mut clones = Vec::new();
    for member in 0..3 {
        let prepare = |data_dir: &Path, _| copy(&cluster[member], data_dir);
        clones.push(Server::create(&quorate(), Ports::free()?, prepare)?);
    }
    let writers = RetryingWriters::start(&cluster.urls())?;
    for (member, clone) in clones.iter_mut().enumerate() {
        clone.wait_log("another process answers at the peer URL of this member", DEADLINE)?;
        cluster.terminate(member)?;
        clone.wait_log("cannot reach this member at its listed peer URL", DEADLINE)?;
        cluster.restart(member)?;
    }
    let written = writers.stop()?;
    ensure!(written.count() > 0);
    for (url, clone) in cluster.urls().iter().zip(&clones) {
        runtime()?.block_on(written.check(url))?;
        ensure!(!clone.log().contains("connected to a peer"), "{}", clone.log());
    }
    Ok(())
}

#[test]
fn rolled_back_follower_exits_with_remedy() -> Outcome {
    // A new leader would not know which entries the follower had.
    let mut cluster = Cluster::start_direct(&quorate().patient(), 3)?;
    let leader = cluster.leader()?;
    let [follower, third] = cluster.others(leader)[..] else { unreachable!() };
    let old = cluster[follower].folder().join("old");
    copy(&cluster[follower], &old)?;
    // Without the third member, each put needs the follower's acknowledgement.
    cluster.kill(third)?;
    (0..20).try_for_each(|_| put(&cluster[leader], "new").map(drop))?;
    cluster.restart(third)?;
    cluster.kill(follower)?;

    let on_old = format!("--data-dir={}", old.display());
    cluster.respawn_with(follower, &[&on_old])?;
    let (code, log) = (cluster.wait_ended(follower, DEADLINE)?, cluster[follower].log());
    ensure!(code == DATA_LOST && log.contains("is an older copy"), "{code:?}: {log}");
    ensure!(log.contains("etcdctl member remove") && log.contains("--learner"), "{log}");
    // The next start needs no leader to refuse the directory.
    cluster[leader].pause()?;
    // The verdict moves with `member`.
    let disk = cluster[follower].folder().join("disk");
    std::fs::create_dir(&disk)?;
    std::fs::rename(old.join("member"), disk.join("member"))?;
    cluster.respawn_with(follower, &[&format!("--data-dir={}", disk.display())])?;
    ensure!(cluster.wait_ended(follower, DEADLINE)? == DATA_LOST, "{}", cluster[follower].log());
    cluster[leader].resume()?;
    cluster.restart(follower)?;
    ensure!(put(&cluster[follower], "last")? == 22);
    Ok(())
}

#[test]
fn members_of_different_snapshots_refuse_each_other() -> Outcome {
    let mut sources = Vec::new();
    // The first two files come from different servers, but have equal contents. All have the same revision.
    for value in ["right", "right", "wrong"] {
        let source = Server::start(&quorate())?;
        put(&source, value)?;
        sources.push((save(&source)?, source));
    }
    let mut cluster = Cluster::spawn_prepared(&quorate(), 3, &|member, data_dir, flags| {
        restore(&quorate(), &sources[member].0, data_dir, flags)
    })?;
    (0..3).try_for_each(|member| cluster.wait_log(member, OTHER_SNAPSHOT))?;
    cluster.wait_healthy(0)?;
    ensure!(put(&cluster[0], "later")? == 3);
    ensure!(cluster[2].get("/readyz")?.0 == 503);
    ensure!(!cluster[2].log().contains("connected to a peer"), "{}", cluster[2].log());
    Ok(())
}

#[test]
fn member_that_was_not_restored_serves_with_one_snapshot_only() -> Outcome {
    let (values, empty) = (["first", "second"], 2);
    let mut sources = Vec::new();
    for value in values {
        let source = Server::start(&quorate())?;
        put(&source, value)?;
        sources.push((save(&source)?, source));
    }
    let restore_or_skip = |member: usize, data_dir: &Path, flags: &[String]| {
        let Some((snapshot, _)) = sources.get(member) else { return Ok(()) };
        restore(&quorate(), snapshot, data_dir, flags)
    };
    let mut cluster = Cluster::spawn_prepared(&quorate(), 3, &restore_or_skip)?;
    cluster.wait_healthy(empty)?;

    // Either restored member may have answered first.
    let range = pb::RangeRequest { key: "key".into(), ..pb::RangeRequest::default() };
    let (read, _) = Session::open(&cluster[empty].url())?.range(range)?;
    let value = KeyValue::decode(read.kvs.first().context("the restored key")?.clone())?.value;
    let chosen =
        values.iter().position(|restored| value == restored).context("a restored value")?;
    let refused = 1 - chosen;

    // As the leader, the empty member would append to the refused member's log. A restart must not change that.
    cluster.wait_log(empty, OTHER_SNAPSHOT)?;
    cluster.terminate(empty)?;
    let first_log_bytes = cluster[empty].log().len();
    cluster.restart(empty)?;
    cluster.move_leader_among(&[chosen, empty], empty)?;
    ensure!(put(&cluster[empty], "later")? == 3);
    until("the restarted member is refused", || {
        Ok(cluster[empty].log()[first_log_bytes..].contains(OTHER_SNAPSHOT))
    })?;
    ensure!(cluster[refused].get("/readyz")?.0 == 503);
    ensure!(!cluster[refused].log().contains("connected to a peer"), "{}", cluster[refused].log());
    Ok(())
}

#[test]
fn member_that_missed_update_follows_moved_leader() -> Outcome {
    let (moved, absent, third) = (0, 1, 2);
    let mut cluster = Cluster::start_direct(&quorate().patient(), 3)?;
    cluster.move_leader(third)?;
    cluster.kill(absent)?;
    let url = Ports::free()?.peer_url();
    let id = cluster.status(moved)?.header.context("a header")?.member_id;
    runtime()?.block_on(async {
        let update = pb::MemberUpdateRequest { id, peer_ur_ls: vec![url.clone()] };
        anyhow::Ok(members_of(&cluster[third]).await?.member_update(update).await?)
    })?;
    cluster.terminate(moved)?;
    cluster.respawn_with(moved, &[&format!("--listen-peer-urls={url}")])?;
    cluster.wait_healthy(moved)?;
    cluster.move_leader_among(&[moved, third], moved)?;
    let term = cluster.status(moved)?.raft_term;
    cluster.restart(absent)?;
    ensure!(put(&cluster[absent], "value")? == 2);
    ensure!(cluster.status(absent)?.raft_term == term, "another leader has sent the update");
    Ok(())
}
