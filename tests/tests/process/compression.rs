//! `--quorate-compress`: only the state store sees compressed values, so members may differ.

use std::os::unix::fs::MetadataExt as _;

use anyhow::{Result, ensure};
use quorate_harness::blocking::Client;
use quorate_harness::load::connect;
use quorate_harness::process::Server;
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::different::{restore, save};
use quorate_proto::etcdserverpb::StatusRequest;
use quorate_proto::etcdserverpb::maintenance_client::MaintenanceClient;

use crate::archive::fixture::eventually;
use crate::{Outcome, quorate, runtime};

const SETTING: &str = "--quorate-compress";
const METRIC: &str = "quorate_state_store_compressed";

/// Writes 10 MB of values that shrink to a third, as Pods do. Returns the last revision.
fn put_pods(url: &str) -> Result<i64> {
    let client = Client::open(url)?;
    let mut rng = fastrand::Rng::with_seed(1);
    (0..600).try_fold(0, |_, number| {
        let mut value: Vec<u8> = (0..5000).map(|_| rng.u8(..)).collect();
        value.resize(17_000, b'v');
        client.put(&format!("pod{}", number % 200), value)
    })
}

fn disk_bytes(server: &Server) -> Result<u64> {
    Ok(server.data_dir().join("member/state.redb").metadata()?.blocks() * 512)
}

/// Asks as the operator does, and compares the answer with the metric.
fn reports_compression(server: &Server) -> Result<bool> {
    let response = runtime()?.block_on(async {
        let mut client = MaintenanceClient::new(connect(&server.url()).await?);
        anyhow::Ok(client.status(StatusRequest::default()).await?)
    })?;
    let is_compressed = response.metadata().contains_key("quorate-store-compressed");
    ensure!(server.metric(METRIC)? == f64::from(is_compressed), "the metric differs");
    Ok(is_compressed)
}

#[test]
fn members_with_and_without_the_setting_have_the_same_data() -> Outcome {
    let mut cluster = Cluster::start_direct(&quorate().patient(), 3)?;
    cluster.terminate(0)?;
    cluster.respawn_with(0, &[SETTING])?;
    cluster.wait_healthy(0)?;
    let revision = put_pods(&cluster[0].url())?;

    // A stop flushes all rows, so the reads below come from the files. Reading needs no setting.
    for member in [0, 1] {
        cluster.terminate(member)?;
        cluster.restart(member)?;
    }
    let compressed = Client::open(&cluster[0].url())?;
    let plain = Client::open(&cluster[1].url())?;
    assert!(compressed.all(revision - 300)? == plain.all(revision - 300)?);
    assert_eq!(compressed.hash(revision)?.hash, plain.hash(revision)?.hash);
    assert_eq!(cluster.status(0)?.db_size, cluster.status(1)?.db_size);
    assert!(reports_compression(&cluster[0])? && !reports_compression(&cluster[1])?);
    let (compressed_bytes, plain_bytes) = (disk_bytes(&cluster[0])?, disk_bytes(&cluster[1])?);
    assert!(compressed_bytes < plain_bytes / 2, "{compressed_bytes} and {plain_bytes} bytes");
    Ok(())
}

#[test]
fn restore_compresses_only_with_its_own_setting() -> Outcome {
    let original = Server::start(&quorate().patient().with(&[SETTING]))?;
    let revision = put_pods(&original.url())?;
    eventually(|| {
        ensure!(reports_compression(&original)?);
        Ok(())
    })?;
    let expected = Client::open(&original.url())?.all(revision)?;
    let saved = save(&original)?;

    for compresses in [false, true] {
        let restored = Server::start_on(&quorate(), |data_dir, ports| {
            let flags = [
                format!("--initial-cluster=default={}", ports.peer_url()),
                format!("--initial-advertise-peer-urls={}", ports.peer_url()),
                format!("{SETTING}={compresses}"),
            ];
            restore(&quorate(), &saved, data_dir, &flags)
        })?;
        assert_eq!(reports_compression(&restored)?, compresses);
        assert!(Client::open(&restored.url())?.all(revision)? == expected);
    }
    Ok(())
}
