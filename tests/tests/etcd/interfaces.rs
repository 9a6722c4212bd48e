//! Quorate has etcd's metrics, and refuses invalid administrative requests as etcd does.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::ensure;
use quorate_harness::conformance::members::Members;
use quorate_harness::conformance::session::Session;
use quorate_harness::conformance::step;
use quorate_harness::process::Server;
use quorate_harness::process::cluster::Cluster;

use super::{Outcome, etcd, quorate, runtime};

/// Metrics of etcd that Quorate does not have. `docs/compatibility.md` lists them as well.
const ABSENT: [&str; 13] = [
    "etcd_debugging_disk_backend_commit_*",
    "etcd_mvcc_db_open_read_transactions",
    "etcd_debugging_mvcc_db_compaction_pause_*",
    "etcd_debugging_mvcc_index_compaction_pause_*",
    "etcd_snap_*",
    "etcd_debugging_snap_*",
    "etcd_debugging_server_watch_send_loop_*",
    "etcd_debugging_mvcc_pending_events_total",
    "etcd_debugging_store_*",
    "etcd_grpc_proxy_*",
    "go_*",
    "etcd_server_go_version",
    "promhttp_*",
];

#[test]
fn every_metric_of_etcd_exists_or_is_listed() -> Outcome {
    let manual = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/compatibility.md");
    let manual = std::fs::read_to_string(manual)?;
    for name in ABSENT {
        assert!(manual.contains(&format!("`{name}`")), "{name} is not in docs/compatibility.md");
    }
    let etcd = etcd()?;
    let (ours, theirs) = (Cluster::start(&quorate(), 3)?, Cluster::start(&etcd, 3)?);
    let (ours, theirs) = (types(&ours[ours.leader()?])?, types(&theirs[theirs.leader()?])?);
    assert!(theirs.len() > 100, "{theirs:?}");
    let is_absent = |name: &str| {
        ABSENT.iter().any(|absent| match absent.strip_suffix('*') {
            Some(prefix) => name.starts_with(prefix),
            None => name == *absent,
        })
    };
    for (name, kind) in &theirs {
        let expected = (!is_absent(name)).then_some(kind);
        assert_eq!(ours.get(name), expected, "{name}");
    }
    Ok(())
}

/// Returns the type of each metric by name.
fn types(server: &Server) -> anyhow::Result<BTreeMap<String, String>> {
    let (_, page) = server.get("/metrics")?;
    let lines = page.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '));
    Ok(lines.map(|(name, kind)| (name.to_owned(), kind.to_owned())).collect())
}

/// Requests in the language of the transcripts, most of them invalid. `%` stands for each of the values.
const ADMIN_REQUESTS: &[(&str, &[&str])] = &[
    ("user add \"\" password=%", &["\"\"", "p*73"]),
    ("user add \"\" password=p*73 options.nopassword=%", &["true"]),
    ("user password x password=%", &["\"\"", "p", "p*73"]),
    ("user delete %", &["\"\"", "x", "root"]),
    ("user grant % role=%", &["\"\"", "x", "root"]),
    ("user revoke % role=%", &["\"\"", "x", "root"]),
    ("role delete %", &["\"\"", "x", "root"]),
    ("role grant x perm.key=%", &["a", "\"\""]),
    ("role grant x perm.key=b perm.rangeend=%", &["a", "b", "c", "\\0"]),
    ("member add %", &["x", "http://127.0.0.1", "http://a:1/"]),
    ("member remove %", &["0", "5", "$member"]),
    ("member promote %", &["0", "5", "$member"]),
    ("member update 5 peerurls=%", &["x", "<peer-url>"]),
    ("move leader %", &["0", "5", "$member"]),
    ("downgrade validate version=%", &["v3.6", "3", "3.6.0.0", "3.6.0-a..b", "3.5", "3.8"]),
    ("downgrade enable version=%", &["v3.6", "3.7.0", "4.0"]),
    ("downgrade cancel version=%", &["3", "3.6"]),
    ("downgrade 7 version=%", &["3", "3.5"]),
];

#[test]
fn admin_requests_answer_as_etcd() -> Outcome {
    let etcd = etcd()?;
    let quorate = quorate();
    runtime()?.block_on(async {
        let start = async |program| Session::start(Members::start(program, 1)?, "m0").await;
        let (mut ours, mut theirs) = (start(&quorate).await?, start(&etcd).await?);
        for (template, values) in ADMIN_REQUESTS {
            for value in *values {
                let line = [template.replace('%', value)];
                let (ours, theirs) =
                    (step::run(&mut ours, &line).await?, step::run(&mut theirs, &line).await?);
                ensure!(ours == theirs, "{}\nquorate: {ours:?}\netcd: {theirs:?}", line[0]);
            }
        }
        Ok(())
    })
}
