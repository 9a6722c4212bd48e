//! `--etcd-version`: each version of etcd serves a snapshot of Quorate, and can be upgraded afterwards.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::ensure;
use quorate_harness::blocking::succeed;
use quorate_harness::login::{Login, password, verdict};
use quorate_harness::process::{Program, START_DEADLINE, Server, locate};
use quorate_harness::wait::poll;
use quorate_proto::etcdserverpb as pb;

use super::{Outcome, quorate};

/// Each version, with the ending of the names of its binaries.
const VERSIONS: [(&str, &str); 3] = [("3.5", "-3.5"), ("3.6", "-3.6"), ("3.7", "")];
const LEASE: i64 = 7;
const TTL: i64 = 3600;
/// The revision at which the source is compacted. The puts after it fill several megabytes and branch pages.
const COMPACTED: i64 = 3;

fn source() -> anyhow::Result<Server> {
    let server = Server::start(&quorate())?;
    let root = Login::secure(&server.url())?;
    root.send("Lease/LeaseGrant", pb::LeaseGrantRequest { id: LEASE, ttl: TTL })?;
    root.send(
        "KV/Put",
        pb::PutRequest { key: "leased".into(), lease: LEASE, ..Default::default() },
    )?;
    for key in 0..60 {
        root.put(&format!("shop/{}", key % 50), &format!("{key}").repeat(key * 500))?;
    }
    root.send("KV/Compact", pb::CompactionRequest { revision: COMPACTED, physical: true })?;
    Ok(server)
}

fn snapshot(server: &Server, line: &str) -> anyhow::Result<String> {
    let mut command = Command::new(quorate().path);
    command.current_dir(server.folder()).env("ETCDCTL_ENDPOINTS", server.url());
    command.env("ETCDCTL_USER", format!("root:{}", password("root")));
    succeed(command.arg("snapshot").args(line.split(' ')))
}

fn restored(file: &Path, ending: &str) -> anyhow::Result<Server> {
    let etcdutl = locate::required(&format!("etcdutl{ending}"))?;
    // This command checks all pages.
    succeed(Command::new(&etcdutl).args(["snapshot", "status"]).arg(file))?;
    Server::start_on(
        &Program::etcd(locate::required(&format!("etcd{ending}"))?),
        |data_dir, ports| {
            let peer = ports.peer_url();
            let mut command = Command::new(&etcdutl);
            command.args(["snapshot", "restore"]).arg(file).arg("--data-dir").arg(data_dir);
            command.arg(format!("--initial-cluster=default={peer}"));
            succeed(command.arg(format!("--initial-advertise-peer-urls={peer}"))).map(drop)
        },
    )
}

/// Waits until the cluster has `version`, and from 3.6 on its storage too.
fn wait_version(server: &Server, version: &str) -> Outcome {
    let expected = format!("{version}.0");
    let mut found = serde_json::Value::Null;
    let has_version = poll(START_DEADLINE, Duration::from_millis(50), || {
        found = serde_json::from_str(&server.get("/version")?.1)?;
        Ok(found["etcdcluster"] == *expected && (version == "3.5" || found["storage"] == *expected))
    })?;
    ensure!(has_version, "{found}; expected {version}\n{}", server.log());
    Ok(())
}

fn assert_serves(etcd: &Server, source: &Server) -> Outcome {
    let ours = Login::of("root", &source.url())?;
    let root = Login::of("root", &etcd.url())?;
    let keys = |login: &Login, revision| {
        let (key, range_end) = ("leased".into(), "shop/a".into());
        let request = pb::RangeRequest { key, range_end, revision, ..Default::default() };
        login.call("KV/Range", request).map(|reply: pb::RangeResponse| reply.kvs)
    };
    for revision in [0, COMPACTED] {
        assert!(keys(&root, revision)? == keys(&ours, revision)?, "the keys at {revision} differ");
    }
    assert!(verdict(keys(&root, COMPACTED - 1)).contains("compacted"));
    let request = pb::LeaseTimeToLiveRequest { id: LEASE, keys: true };
    let lease: pb::LeaseTimeToLiveResponse = root.call("Lease/LeaseTimeToLive", request)?;
    assert_eq!((lease.granted_ttl, lease.keys), (TTL, vec!["leased".into()]));
    let shop = Login::of("shop", &etcd.url())?;
    assert_eq!(
        ["shop/new", "other"].map(|key| verdict(shop.put(key, ""))),
        ["ok", "permission denied"]
    );
    Ok(())
}

#[test]
fn each_etcd_serves_and_can_be_upgraded() -> Outcome {
    let source = source()?;
    snapshot(&source, "save plain.db")?;
    for (at, (version, ending)) in VERSIONS.into_iter().enumerate() {
        snapshot(&source, &format!("save {version}.db --etcd-version {version}"))?;
        snapshot(
            &source,
            &format!("convert plain.db copy-{version}.db --etcd-version v{version}.1"),
        )?;
        let copy = restored(&source.folder().join(format!("copy-{version}.db")), ending)?;
        wait_version(&copy, version)?;
        assert_serves(&copy, &source)?;

        let mut etcd = restored(&source.folder().join(format!("{version}.db")), ending)?;
        wait_version(&etcd, version)?;
        assert_serves(&etcd, &source)?;
        if let Some((next, ending)) = VERSIONS.get(at + 1) {
            etcd.terminate()?;
            etcd.set_binary(&locate::required(&format!("etcd{ending}"))?);
            etcd.respawn()?;
            etcd.wait_healthy(START_DEADLINE)?;
            wait_version(&etcd, next)?;
            assert_serves(&etcd, &source)?;
        }
    }
    Ok(())
}
