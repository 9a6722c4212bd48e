//! The calls that are open when a member gets SIGTERM.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use quorate_harness::load::{Session, connect_once};
use quorate_harness::login::Login;
use quorate_harness::process::Server;
use quorate_harness::process::shape::Shape;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use tokio::task::spawn_blocking;
use tonic::{Code, Status};

use super::slow_disk::watch;
use super::{Outcome, quorate, runtime};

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
