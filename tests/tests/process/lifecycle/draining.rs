//! The calls that are open when a member gets SIGTERM.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use quorate_harness::load::{Session, connect_once};
use quorate_harness::login::Login;
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::shape::Shape;
use quorate_harness::process::{Ports, Server};
use quorate_harness::wait::until;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use tokio::task::spawn_blocking;
use tonic::{Code, Status};

use crate::cluster::slow_disk::watch;
use crate::{Outcome, quorate, runtime};

const VALUE_BYTES: usize = 500_000;
const FAR: Shape =
    Shape { round_trip: Duration::from_millis(150), bits_per_second: Some(10_000_000) };

fn filled(keys: usize) -> anyhow::Result<Server> {
    let server = Server::start(&quorate())?;
    let mut session = Session::open(&server.url())?;
    for key in 0..keys {
        session.put(format!("k{key}").into(), vec![7; VALUE_BYTES].into())?;
    }
    Ok(server)
}

/// The list is still on its way to the member when the signal arrives. Both responses take five seconds together.
#[test]
fn far_client_gets_its_list_and_snapshot() -> Outcome {
    let mut server = filled(6)?;
    runtime()?.block_on(async {
        let channel = connect_once(&FAR.lead_to(server.address()).await?).await?;
        let mut kv = KvClient::new(channel.clone());
        let mut pieces =
            MaintenanceClient::new(channel).snapshot(pb::SnapshotRequest {}).await?.into_inner();
        let stopped = spawn_blocking(move || server.terminate());

        let all = pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
        let download = async {
            let mut bytes = 0;
            while let Some(piece) = pieces.message().await? {
                bytes += piece.blob.len();
            }
            Ok(bytes)
        };
        let (list, bytes) = tokio::try_join!(kv.range(all), download)?;
        ensure!(list.get_ref().kvs.len() == 6 && bytes > 6 * VALUE_BYTES);
        ensure!(stopped.await?? == Some(0));
        Ok(())
    })
}

#[test]
fn frozen_clients_prevent_no_stop() -> Outcome {
    let mut server = filled(16)?;
    let watcher = Login::anonymous(&server.url())?;
    let mut events = watch(&watcher, "idle")?;
    // The client reads nothing outside of `block_on`.
    let frozen = runtime()?;
    let mut maintenance = MaintenanceClient::new(frozen.block_on(connect_once(&server.url()))?);
    let _unread = frozen.block_on(maintenance.snapshot(pb::SnapshotRequest {}))?;

    let stopped = std::thread::spawn(move || anyhow::Ok((server.terminate()?, server.log())));
    let ended =
        watcher.next(&mut events).err().context("the watch got an event")?.downcast::<Status>()?;
    ensure!(ended.code() == Code::Unavailable, "{ended}");
    let (code, log) = stopped.join().expect("the thread does not panic")?;
    ensure!(code == Some(0) && log.contains("connections are still open"), "{log}");
    Ok(())
}

/// Stops all members at once while each sends a backup for about 6 s, and starts them again. There are two leases of 3 s,
/// and only one has a client that renews it whenever it can.
fn check_leases_through_stop(mut cluster: Cluster, members: usize) -> Outcome {
    const LIVE: i64 = 1;
    const DEAD: i64 = 2;
    let client = Login::anonymous(&cluster[0].url())?;
    (0..15).try_for_each(|key| client.put(&format!("k{key}"), &"v".repeat(VALUE_BYTES)))?;
    let downloads = runtime()?;
    let mut backups = Vec::new();
    for url in &cluster.urls()[..members] {
        backups.push(downloads.block_on(async {
            let address = url.trim_start_matches("http://").parse()?;
            let channel = connect_once(&FAR.lead_to(address).await?).await?;
            anyhow::Ok(
                MaintenanceClient::new(channel)
                    .snapshot(pb::SnapshotRequest {})
                    .await?
                    .into_inner(),
            )
        })?);
    }
    for id in [LIVE, DEAD] {
        client.send("Lease/LeaseGrant", pb::LeaseGrantRequest { id, ttl: 3 })?;
    }
    for member in 0..members {
        let pid = rustix::process::Pid::from_raw(cluster[member].pid().cast_signed())
            .context("a process")?;
        rustix::process::kill_process(pid, rustix::process::Signal::TERM)?;
    }
    let download = |mut pieces: tonic::Streaming<_>| async move {
        while pieces.message().await?.is_some() {}
        anyhow::Ok(())
    };
    let running =
        Vec::from_iter(backups.into_iter().map(|pieces| downloads.spawn(download(pieces))));
    running.into_iter().try_for_each(|download| downloads.block_on(download)?)?;
    drop(downloads);
    for member in 0..members {
        ensure!(cluster.wait_ended(member, Duration::from_secs(60))? == Some(0));
    }
    (0..members).try_for_each(|member| cluster.respawn(member))?;

    cluster.wait_healthy(0)?;
    let client = Login::anonymous(&cluster[0].url())?;
    let is_renewed = || {
        let reply: pb::LeaseKeepAliveResponse =
            client.call("Lease/LeaseKeepAlive", pb::LeaseKeepAliveRequest { id: LIVE })?;
        anyhow::Ok(reply.ttl > 0)
    };
    let mut is_alive = is_renewed()?;
    until("the dead client's lease ends", || {
        is_alive &= is_renewed()?;
        let left: pb::LeaseTimeToLiveResponse = client
            .call("Lease/LeaseTimeToLive", pb::LeaseTimeToLiveRequest { id: DEAD, keys: false })?;
        Ok(left.ttl == -1)
    })?;
    ensure!(is_alive, "the lease has expired during the stop");
    Ok(())
}

#[test]
fn lease_survives_long_stop_without_successor() -> Outcome {
    let mut cluster = Cluster::start_direct(&quorate(), 1)?;
    // A learner can neither take over, nor forward renewals.
    let ports = Ports::free()?;
    let add = pb::MemberAddRequest { peer_ur_ls: vec![ports.peer_url()], is_learner: true };
    Login::anonymous(&cluster[0].url())?.send("Cluster/MemberAdd", add)?;
    cluster.join(&quorate(), ports)?;
    cluster.wait_connected()?;
    check_leases_through_stop(cluster, 1)
}

#[test]
fn lease_survives_long_stop_of_all_members() -> Outcome {
    check_leases_through_stop(Cluster::start_direct(&quorate(), 3)?, 3)
}
