//! The quota of the store changes without a restart, and may differ between members.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use quorate_harness::blocking::Client;
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::{Program, Server};
use quorate_harness::wait::eventually;
use quorate_proto::etcdserverpb::DeleteRangeRequest;
use tempfile::TempDir;

use super::{SETTING, VALUE_BYTES, assert_never_alarmed, assert_no_space, rewrite};
use crate::{Outcome, quorate};

const MIB: i64 = 1 << 20;
const DEADLINE: Duration = Duration::from_secs(60);
const QUOTA_METRIC: &str = "etcd_server_quota_backend_bytes";
const INVALID_METRIC: &str = "quorate_backend_quota_file_invalid";
/// The revision of the first write.
const FIRST_REVISION: i64 = 2;

/// A directory with the file `backend-quota`.
struct QuotaFile(TempDir);

impl QuotaFile {
    fn new(text: &str) -> Result<Self> {
        let file = Self(TempDir::new()?);
        file.write(text)?;
        Ok(file)
    }

    fn path(&self) -> std::path::PathBuf {
        self.0.path().join("backend-quota")
    }

    fn write(&self, text: &str) -> Outcome {
        Ok(std::fs::write(self.path(), text)?)
    }

    fn program(&self) -> Program {
        let flag = format!("--quorate-backend-quota-file={}", self.path().display());
        quorate().patient().with(&[&flag])
    }
}

fn await_metric(server: &Server, name: &str, expected: i64) -> Outcome {
    eventually(|| {
        let found = server.metric(name)? as i64;
        ensure!(found == expected, "{name} is {found}, not {expected}: {}", server.log());
        Ok(())
    })
}

/// Adds live data under new keys.
fn grow(url: &str, prefix: &str, values: usize) -> Outcome {
    let client = Client::open(url)?;
    let put = |number| client.put(&format!("{prefix}/{number}"), vec![b'v'; VALUE_BYTES]).map(drop);
    (0..values).try_for_each(put)
}

#[test]
fn quota_rises_under_load_without_a_restart_or_a_failed_write() -> Outcome {
    let file = QuotaFile::new("4Mi\n")?;
    let mut cluster = Cluster::start_direct(&file.program().with(&[SETTING]), 3)?;
    let urls = cluster.urls();
    let is_done = AtomicBool::new(false);
    let load = || -> Outcome {
        let clients = urls.iter().map(|url| Client::open(url)).collect::<Result<Vec<_>>>()?;
        let mut clients = clients.iter().cycle().take_while(|_| !is_done.load(Ordering::Relaxed));
        clients.try_for_each(|client| client.put("small", "v").map(drop))
    };
    // Each step takes the live data beyond the quota before it.
    let raise = || -> Outcome {
        for (member, quota_mib) in [8, 16, 32].into_iter().enumerate() {
            file.write(&format!("{quota_mib}Mi\n"))?;
            (0..3).try_for_each(|at| await_metric(&cluster[at], QUOTA_METRIC, quota_mib * MIB))?;
            grow(&urls[member], &quota_mib.to_string(), [10, 10, 20][member])?;
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let load = scope.spawn(load);
        let raised = raise();
        is_done.store(true, Ordering::Relaxed);
        load.join().expect("the load does not panic").and(raised)
    })?;
    assert_never_alarmed(&cluster);
    for member in 0..3 {
        assert_eq!(cluster.status(member)?.db_size_quota, 32 * MIB);
        assert_eq!(cluster[member].log().matches("recovered").count(), 1);
    }

    // The last report of a voter that is down still counts.
    cluster.kill(2)?;
    file.write("64Mi")?;
    await_metric(&cluster[0], QUOTA_METRIC, 64 * MIB)
}

#[test]
fn raise_waits_for_room_and_then_ends_the_alarm() -> Outcome {
    let file = QuotaFile::new("2Mi")?;
    let mut server = Server::start(&file.program())?;
    let key = "k".repeat(400_000);
    Client::open(&server.url())?.put(&key, "v")?;
    assert_no_space(grow(&server.url(), "a", 5));
    // The tombstone takes the store above its quota, which must not end the wait at the restart.
    let request = DeleteRangeRequest { key: key.into(), ..Default::default() };
    let client = Client::open(&server.url())?;
    client.runtime.block_on(client.kv().delete_range(request))?;

    file.write("900Ti")?;
    server.wait_log("file system has room only for a smaller one", DEADLINE)?;
    await_metric(&server, "quorate_quota_configured_bytes", 900 << 40)?;
    server.terminate()?;
    server.respawn()?;
    await_metric(&server, "quorate_quota_configured_bytes", 900 << 40)?;
    await_metric(&server, QUOTA_METRIC, 2 * MIB)?;

    file.write("\u{feff}8Mi\r\n")?;
    eventually(|| grow(&server.url(), "b", 1))?;
    grow(&server.url(), "c", 8)
}

/// On Kubernetes, the flag keeps the first quota of a cluster.
#[test]
fn bad_or_missing_file_never_brings_the_flag_back() -> Outcome {
    let file = QuotaFile::new("8Mi")?;
    let start_dir = format!("--start-dir={}", file.0.path().display());
    let mut server = Server::start(&quorate().with(&[SETTING, "--quota-backend-bytes=1Mi"]))?;
    let join = format!("--join={}", server.peer_url());
    server.terminate()?;
    server.respawn_with(&[&start_dir, &join])?;
    eventually(|| Client::open(&server.url())?.put("flood", "v"))?;
    rewrite(&Client::open(&server.url())?, 8)?;

    for bad in ["", "8", "8 Mega"] {
        file.write(bad)?;
        await_metric(&server, INVALID_METRIC, 1)?;
        await_metric(&server, QUOTA_METRIC, 8 * MIB)?;
        file.write("8Mi")?;
        await_metric(&server, INVALID_METRIC, 0)?;
    }
    std::fs::remove_file(file.path())?;
    server.wait_log("the file is missing", DEADLINE)?;
    server.terminate()?;
    server.respawn_with(&[&start_dir, &join])?;
    eventually(|| Client::open(&server.url())?.put("a", "v"))?;
    rewrite(&Client::open(&server.url())?, 2)?;
    assert_eq!(Client::open(&server.url())?.all(FIRST_REVISION)?.len(), 1);
    assert!(!server.log().contains("an alarm was raised"), "{}", server.log());
    Ok(())
}

#[test]
fn member_does_not_start_with_a_mistyped_file() -> Outcome {
    let error = Server::start(&QuotaFile::new("8 Gigs")?.program()).err();
    let error = format!("{:#}", error.expect("the member exits"));
    assert!(error.contains("write one size into it"), "{error}");
    Ok(())
}

#[test]
fn typo_in_the_file_keeps_the_history() -> Outcome {
    // No disk has room for this quota, so the correction must not wait as a raise does.
    let file = QuotaFile::new("900Ti")?;
    let mut server = Server::start(&file.program().with(&[SETTING]))?;
    let client = Client::open(&server.url())?;
    rewrite(&client, 74)?;
    file.write("1Mi")?;
    server.wait_log("far above its quota", DEADLINE)?;
    assert_no_space(client.put("a", "v"));

    file.write("900Ti")?;
    eventually(|| client.put("a", "v"))?;
    assert_eq!(client.all(FIRST_REVISION)?.len(), 1);
    Ok(())
}

/// The store is above the small quota, but not so far that the member would notice a mistake by itself.
#[test]
fn member_with_an_eighth_of_the_quota_keeps_the_history() -> Outcome {
    let program = quorate().patient().with(&[SETTING, "--quota-backend-bytes=32Mi"]);
    let mut cluster = Cluster::start_direct(&program, 3)?;
    let url = cluster[0].url();
    rewrite(&Client::open(&url)?, 16)?;
    cluster.terminate(0)?;
    cluster.respawn_with(0, &["--quota-backend-bytes=4Mi"])?;
    eventually(|| rewrite(&Client::open(&url)?, 1))?;
    cluster.move_leader(0)?;
    rewrite(&Client::open(&url)?, 4)?;

    // After a restart of the cluster, the mistaken member has the newer log, and leads with the only peer that it knows.
    cluster.kill(1)?;
    rewrite(&Client::open(&url)?, 1)?;
    cluster.kill(2)?;
    cluster.kill(0)?;
    cluster.respawn_with(0, &["--quota-backend-bytes=4Mi"])?;
    cluster.respawn(1)?;
    eventually(|| rewrite(&Client::open(&url)?, 1))?;
    assert_eq!(cluster.leader_among(&[0, 1])?, 0);
    rewrite(&Client::open(&url)?, 4)?;

    assert_eq!(Client::open(&url)?.all(FIRST_REVISION)?.len(), 1);
    assert_never_alarmed(&cluster);
    assert!(cluster[0].log().contains("other members have a larger quota"));
    Ok(())
}
