//! A cluster starts again from one member, after the disks of the others were lost.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use quorate_harness::load::connect;
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::{Kind, Program, Server};
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::kv_client::KvClient;

use crate::backup::bumps::BUMP;
use crate::cluster::membership::{add, members_of, put};
use crate::{Outcome, etcd, quorate, runtime};

const DEADLINE: Duration = Duration::from_secs(60);
const KEYS: i64 = 300;
const FORCE: &[&str] = &["--force-new-cluster"];

/// Reads the number of keys and the revision on one member.
pub(crate) async fn read(server: &Server) -> anyhow::Result<(i64, i64)> {
    let everything = pb::RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        count_only: true,
        serializable: true,
        ..Default::default()
    };
    let reply = KvClient::new(connect(&server.url()).await?).range(everything).await?.into_inner();
    Ok((reply.count, reply.header.context("a header")?.revision))
}

/// Returns the IDs of the cluster and of its members.
pub(crate) fn list(server: &Server) -> anyhow::Result<(u64, Vec<u64>)> {
    runtime()?.block_on(async {
        let list = members_of(server).await?.member_list(pb::MemberListRequest::default()).await?;
        let list = list.into_inner();
        let cluster_id = list.header.context("a header")?.cluster_id;
        Ok((cluster_id, list.members.iter().map(|member| member.id).collect()))
    })
}

/// Writes keys through all members. Then a follower starts again alone, as the disks of the others are lost.
fn start_from_survivor(program: &Program) -> anyhow::Result<(Cluster, usize)> {
    let mut cluster = Cluster::start(program, 3)?;
    let survivor = cluster.others(cluster.leader()?)[0];
    let (lost_cluster_id, members) = list(&cluster[survivor])?;
    ensure!(members.len() == 3);
    runtime()?.block_on(async {
        for key in 0..KEYS {
            let member = &cluster[usize::try_from(key % 3)?];
            let request = pb::PutRequest { key: format!("key {key}").into(), ..Default::default() };
            KvClient::new(connect(&member.url()).await?).put(request).await?;
        }
        // The survivor may be the one member that has not applied the last acknowledged write yet.
        let deadline = Instant::now() + DEADLINE;
        while read(&cluster[survivor]).await?.0 < KEYS {
            ensure!(Instant::now() < deadline, "the survivor lags");
        }
        anyhow::Ok(())
    })?;
    (0..3).try_for_each(|member| cluster.kill(member))?;
    for lost in cluster.others(survivor) {
        std::fs::remove_dir_all(cluster[lost].data_dir())?;
    }

    cluster.respawn_with(survivor, FORCE)?;
    cluster.wait_healthy(survivor)?;
    let is_etcd = program.kind == Kind::Etcd;
    let (keys, revision) = runtime()?.block_on(read(&cluster[survivor]))?;
    let bump = if is_etcd { 0 } else { BUMP };
    ensure!(revision == keys + 1 + bump, "{keys} keys at revision {revision}");
    // etcd drops the last write, because the survivor has not persisted that it was committed.
    ensure!(keys == KEYS || is_etcd && keys == KEYS - 1, "{keys} keys are left");
    runtime()?.block_on(put(&cluster[survivor], "k"))?;
    let (cluster_id, alone) = list(&cluster[survivor])?;
    ensure!(alone.len() == 1 && members.contains(&alone[0]), "{alone:x?} of {members:x?}");
    // etcd keeps the ID. Here members of the lost cluster must not join the new one by mistake.
    ensure!((cluster_id == lost_cluster_id) == is_etcd, "{cluster_id:x}");
    Ok((cluster, survivor))
}

#[test]
fn survivor_keeps_writes_and_gets_new_members() -> Outcome {
    if let Some(etcd) = etcd() {
        start_from_survivor(&etcd).context("etcd")?;
    }
    let program = quorate().with(&["--strict-reconfig-check=false"]);
    let (mut cluster, survivor) = start_from_survivor(&program)?;
    cluster.wait_log(survivor, "left the lost cluster")?;
    let (cluster_id, _) = list(&cluster[survivor])?;
    for joining in cluster.others(survivor) {
        add(&cluster[survivor], cluster.links().urls()[joining].clone(), false)?;
        cluster.respawn(joining)?;
        cluster.wait_healthy(joining)?;
        let (keys, _) = runtime()?.block_on(read(&cluster[joining]))?;
        ensure!(keys == KEYS + 1, "member {joining} has {keys} keys");
    }

    // The flag works once. Otherwise a restart would throw the new members out.
    for flags in [FORCE, &[]] {
        cluster.kill(survivor)?;
        cluster.respawn_with(survivor, flags)?;
        cluster.wait_healthy(survivor)?;
        let (id, members) = list(&cluster[survivor])?;
        ensure!((id, members.len()) == (cluster_id, 3), "{id:x} {members:x?}");
    }
    cluster.wait_log(survivor, "ignoring --force-new-cluster")?;
    cluster.leader()?;
    runtime()?.block_on(put(&cluster[survivor], "k"))
}
