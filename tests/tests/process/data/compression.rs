//! When members and restores compress. Only the state store sees compressed values, so members may differ.

use std::os::unix::fs::MetadataExt as _;
use std::process::Command;

use anyhow::{Result, ensure};
use quorate_harness::blocking::{Client, succeed};
use quorate_harness::load::connect;
use quorate_harness::login::Login;
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::different::save;
use quorate_harness::process::{START_DEADLINE, Server};
use quorate_harness::wait::eventually;
use quorate_proto::etcdserverpb::StatusRequest;
use quorate_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate_proto::jobs::REPORT_VARIABLE;

use crate::{Outcome, quorate, runtime};

const OFF: &str = "--quorate-compress=false";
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
    cluster.terminate(1)?;
    cluster.respawn_with(1, &[OFF])?;
    cluster.wait_healthy(1)?;
    let revision = put_pods(&cluster[0].url())?;

    // A stop flushes all rows, so the reads below come from the files.
    Client::open(&cluster[1].url())?.all(revision)?;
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

/// Puts a few values that compress, and returns the last revision.
fn put_large(server: &Server) -> Result<i64> {
    let client = Client::open(&server.url())?;
    (0..5).try_fold(0, |_, number| client.put(&format!("large{number}"), vec![number; 17_000]))
}

/// The operator of any release turns compression off by omitting the variable.
#[test]
fn member_of_the_operator_compresses_only_with_the_setting() -> Outcome {
    let start_dir = tempfile::tempdir()?;
    let of_operator = format!("--start-dir={}", start_dir.path().display());
    let mut server = Server::start(&quorate())?;
    server.terminate()?;
    let join = format!("--join={}", server.peer_url());
    for (setting, compresses) in [(None, false), (Some("--quorate-compress=true"), true)] {
        let flags =
            Vec::from_iter([of_operator.as_str(), join.as_str()].into_iter().chain(setting));
        server.respawn_with(&flags)?;
        server.wait_healthy(START_DEADLINE)?;
        put_large(&server)?;
        // The stop flushes the rows.
        server.terminate()?;
        server.restart()?;
        assert_eq!(reports_compression(&server)?, compresses, "{flags:?}");
        server.terminate()?;
    }
    Ok(())
}

#[test]
fn restore_compresses_by_default_except_in_a_job_of_the_operator() -> Outcome {
    let original = Server::start(&quorate())?;
    let revision = put_large(&original)?;
    let expected = Client::open(&original.url())?.all(revision)?;
    let saved = save(&original)?;

    for (is_job, variable, compresses) in [
        (false, None, true),
        (false, Some("false"), false),
        (true, None, false),
        (true, Some("true"), true),
    ] {
        let restored = Server::start_on(&quorate(), |data_dir, ports| {
            let mut restore = Command::new(quorate().path);
            restore.args(["snapshot", "restore", "--bump-revision=0"]).arg(&saved);
            restore.arg("--data-dir").arg(data_dir);
            restore.arg(format!("--initial-cluster=default={}", ports.peer_url()));
            restore.arg(format!("--initial-advertise-peer-urls={}", ports.peer_url()));
            restore.envs(variable.map(|value| ("QUORATE_COMPRESS", value)));
            let report = data_dir.with_file_name("termination-log");
            restore.envs(is_job.then_some((REPORT_VARIABLE, report)));
            succeed(&mut restore).map(drop)
        })?;
        assert_eq!(reports_compression(&restored)?, compresses, "{is_job}, {variable:?}");
        assert!(Client::open(&restored.url())?.all(revision)? == expected);
    }
    Ok(())
}

/// With `--quorate-compress=false`, this version writes the format of release 0.7.
#[test]
fn plain_store_stays_plain_until_a_quorum_accepts_its_member() -> Outcome {
    let defragment = |server: &Server| {
        eventually(|| Login::anonymous(&server.url())?.send("Maintenance/Defragment", ()))
    };
    let mut cluster = Cluster::start_direct(&quorate(), 2)?;
    cluster.terminate(0)?;
    cluster.respawn_with(0, &[OFF])?;
    cluster.wait_healthy(0)?;
    eventually(|| put_large(&cluster[0]))?;
    (0..2).try_for_each(|member| cluster.terminate(member).map(drop))?;

    // A defragmentation writes each row again.
    cluster.respawn(0)?;
    defragment(&cluster[0])?;
    assert_eq!(cluster[0].metric(METRIC)?, 0.0);

    cluster.restart(1)?;
    cluster.wait_healthy(0)?;
    defragment(&cluster[0])?;
    assert_eq!(cluster[0].metric(METRIC)?, 1.0);
    Ok(())
}
