//! Clusters that change their TLS while clients write.

use std::io::Write as _;
use std::net::TcpStream;

use anyhow::Context as _;
use quorate_harness::load::{Keys, PacedWriters, RetryingWriters, Session, connect};
use quorate_harness::login::{Login, verdict};
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::tls::{self, CA, TlsFiles};
use quorate_harness::process::{Ports, Program, Server};
use quorate_harness::wait::until;
use quorate_proto::etcdserverpb::cluster_client::ClusterClient;
use quorate_proto::etcdserverpb::{MemberAddRequest, MemberUpdateRequest, TlsStatus};
use quorate_transport::Certificate;

use super::listeners::list_members;
use super::{DEADLINE, Outcome, READY, assert_refused, quorate, runtime};

/// A busy test machine causes no election with this timeout. A stalled handshake lasts twice as long.
const PATIENT: &str = "--election-timeout=5000";

fn wait_peer_tls(cluster: &Cluster, holds: impl Fn(&TlsStatus) -> bool) -> Outcome {
    (0..3).try_for_each(|member| {
        until("the member uses the new files", || {
            let tls = cluster.status(member)?.peer_tls.context("no TLS status")?;
            Ok(holds(&tls) && tls.stale_connections == 0)
        })
    })
}

/// Returns the lost peer connections and the Raft terms of all members, once they are connected.
fn disruptions(cluster: &Cluster) -> anyhow::Result<Vec<f64>> {
    let mut counts = Vec::new();
    for member in (0..3).map(|member| &cluster[member]) {
        until("all are connected", || Ok(member.metric("etcd_network_active_peers")? == 2.0))?;
        counts.push(member.metric("etcd_network_disconnected_peers_total")?);
        counts.push(member.metric("quorate_raft_term")?);
    }
    Ok(counts)
}

#[test]
fn ca_rotation_fails_no_request() -> Outcome {
    let files = TlsFiles::new()?;
    let cluster = Cluster::start_direct(&quorate().with_tls(&files).with(&[PATIENT]), 3)?;
    let before = disruptions(&cluster)?;
    let write = |url: &String| PacedWriters::start(url, Keys::new(100, 64), "v".into(), 100);
    let writers: Vec<_> = cluster.urls().iter().map(write).collect();

    let ca = tls::new_ca();
    files.write("peer-trusted-ca-file", &(CA.cert_pem.clone() + &ca.cert_pem))?;
    wait_peer_tls(&cluster, |tls| tls.trusted.len() == 2)?;
    let leaf = tls::leaf(&ca, "member", &["127.0.0.1"]);
    let fingerprint = Certificate::parse_pem(leaf.cert_pem.as_bytes())?.remove(0).fingerprint;
    files.write_pair("peer-", &leaf)?;
    files.write_pair("", &tls::leaf(&CA, "renewed", &["127.0.0.1"]))?;
    wait_peer_tls(&cluster, |tls| tls.fingerprint == fingerprint)?;
    files.write("peer-trusted-ca-file", &ca.cert_pem)?;
    wait_peer_tls(&cluster, |tls| tls.trusted.len() == 1)?;

    for writer in writers {
        assert!(writer.stop()? > 0);
    }
    assert_eq!(disruptions(&cluster)?, before);
    assert_refused(list_members(&cluster[0], &tls::CLIENT), "the server's certificate");
    Ok(())
}

#[test]
fn distrusted_peer_loses_both_connections() -> Outcome {
    let (files, own) = (TlsFiles::new()?, TlsFiles::new()?);
    let mut cluster = Cluster::start_direct(&quorate().with_tls(&files), 3)?;
    cluster.terminate(0)?;
    cluster.respawn_with(0, &own.flags().iter().map(String::as_str).collect::<Vec<_>>())?;
    disruptions(&cluster)?;
    own.write("peer-trusted-ca-file", &tls::new_ca().cert_pem)?;
    [0.0, 1.0, 1.0].into_iter().enumerate().try_for_each(|(member, peers)| {
        until("the connections close", || {
            Ok(cluster[member].metric("etcd_network_active_peers")? == peers)
        })
    })
}

#[test]
fn stalled_handshakes_cause_no_election() -> Outcome {
    let files = TlsFiles::new()?;
    let cluster = Cluster::start_direct(&quorate().with_tls(&files).with(&[PATIENT]), 3)?;
    let (before, leader) = (disruptions(&cluster)?, &cluster[cluster.leader()?]);
    let mut stalled = Vec::new();
    for url in [leader.url(), leader.peer_url()].iter().cycle().take(200) {
        let mut socket = TcpStream::connect(url.trim_start_matches("https://"))?;
        socket.write_all(b"\x16\x03\x01\x02\x00\x01")?;
        stalled.push(socket);
    }
    Session::open(&leader.url())?.put("k".into(), "v".into())?;
    for socket in stalled {
        socket.set_read_timeout(Some(DEADLINE))?;
        let end = socket.peek(&mut [0]).map_err(|error| error.kind());
        assert!(matches!(end, Ok(0) | Err(std::io::ErrorKind::ConnectionReset)), "{end:?}");
    }
    assert_eq!(disruptions(&cluster)?, before);
    Ok(())
}

/// The strangers want more file descriptors and more memory than the member has for them.
#[test]
fn new_client_displaces_stalled_handshakes() -> Outcome {
    let files = TlsFiles::new()?;
    // The start of a hello of 65,000 bytes, in records of 16,000.
    let mut record = b"\x16\x03\x01\x3e\x80\x01\0\xfd\xe8".to_vec();
    record.resize(5 + 16_000, 0);
    for (open_files, strangers, hello, sign) in [
        (200, 150, &record[..6], "closing the oldest connections"),
        (1000, 500, &record.repeat(3)[..], "too many TLS handshakes are unfinished"),
    ] {
        let wrapper = vec!["prlimit".to_owned(), format!("--nofile={open_files}")];
        let program =
            quorate().with_tls(&files).with(&[PATIENT, "--quorate-client-bytes=16000000"]);
        let mut server = Server::start(&program.wrapped(wrapper))?;
        let mut early = Session::open(&server.url())?;
        early.put("k".into(), "before".into())?;
        let mut stalled = Vec::new();
        for _ in 0..strangers {
            let mut socket = TcpStream::connect(server.address())?;
            // Fails if the member closes the connection first.
            let _ = socket.write_all(hello);
            stalled.push(socket);
        }
        server.wait_log(sign, DEADLINE)?;
        Session::open(&server.url())?.put("k".into(), "new".into())?;
        early.put("k".into(), "after".into())?;
    }
    Ok(())
}

fn with_schemes(url: &str, schemes: &[&str]) -> String {
    schemes.iter().map(|scheme| url.replace("http", scheme)).collect::<Vec<_>>().join(",")
}

/// Restarts each member with these schemes on its peer port. The client port always accepts plaintext too.
fn roll(cluster: &mut Cluster, files: &TlsFiles, schemes: &[&str]) -> Outcome {
    restart_with_schemes(cluster, &[0, 1, 2], files, schemes)
}

fn restart_with_schemes(
    cluster: &mut Cluster,
    members: &[usize],
    files: &TlsFiles,
    schemes: &[&str],
) -> Outcome {
    for &member in members {
        let mut flags = vec![format!(
            "--listen-peer-urls={}",
            with_schemes(&cluster[member].peer_url(), schemes)
        )];
        if schemes.contains(&"https") {
            flags.push(format!(
                "--listen-client-urls={}",
                with_schemes(&cluster[member].url(), &["http", "https"])
            ));
            flags.extend(files.flags());
        }
        cluster.terminate(member)?;
        cluster.respawn_with(member, &flags.iter().map(String::as_str).collect::<Vec<_>>())?;
        cluster.wait_healthy(member)?;
    }
    Ok(())
}

fn update_peer_urls(cluster: &Cluster, ids: &[u64], scheme: &str) -> Outcome {
    ids.iter().enumerate().try_for_each(|(member, &id)| {
        until("the URL is updated", || {
            let peer_ur_ls = vec![with_schemes(&cluster[member].peer_url(), &[scheme])];
            runtime()?.block_on(async {
                let mut client = ClusterClient::new(connect(&cluster[2].url()).await?);
                client.member_update(MemberUpdateRequest { id, peer_ur_ls }).await?;
                Ok(true)
            })
        })
    })
}

/// Lets the member `asked` change the scheme of the peer URL of `member`.
fn update_scheme(cluster: &Cluster, asked: usize, member: usize, scheme: &str) -> Outcome {
    let id = cluster.status(member)?.header.context("no header")?.member_id;
    let url = cluster[member].peer_url().replace("https", "http");
    let update = MemberUpdateRequest { id, peer_ur_ls: vec![with_schemes(&url, &[scheme])] };
    Login::anonymous(&cluster[asked].url())?.send("Cluster/MemberUpdate", update)
}

#[test]
fn update_to_tls_is_refused_while_a_member_reports_that_it_cannot_dial_it() -> Outcome {
    let files = TlsFiles::new()?;
    let mut cluster = Cluster::start_direct(&quorate().with(&[PATIENT]), 3)?;
    for asked in 0..3 {
        let refusal = verdict(update_scheme(&cluster, asked, 0, "https"));
        for part in ["cannot dial with TLS", "(m1)", "(m2)", "Switch a running cluster to TLS"] {
            assert!(refusal.contains(part) && !refusal.contains("(m0)"), "{refusal}");
        }
    }
    assert!(
        include_str!("../../../docs/security.md").contains("# Switch a running cluster to TLS")
    );

    restart_with_schemes(&mut cluster, &[0, 1], &files, &["http", "https"])?;
    cluster.wait_connected()?;
    let refusal = verdict(update_scheme(&cluster, 1, 0, "https"));
    assert!(refusal.contains("(m2)") && !refusal.contains("(m1)"), "{refusal}");

    // A silent member prevents no update.
    cluster.terminate(2)?;
    until("the URL is updated", || update_scheme(&cluster, 1, 0, "https").map(|()| true))
}

#[test]
fn update_to_plaintext_is_refused_among_members_that_dial_only_tls() -> Outcome {
    let files = TlsFiles::new()?;
    let cluster = Cluster::start_direct(&quorate().with_tls(&files).with(&[PATIENT]), 2)?;
    assert_refused(update_scheme(&cluster, 0, 0, "http"), "cannot dial with plaintext");
    update_scheme(&cluster, 0, 0, "https")
}

#[test]
fn live_switch_loses_no_write() -> Outcome {
    let files = TlsFiles::new()?;
    let mut cluster = Cluster::start_direct(&quorate(), 3)?;
    let id = |member| Ok(cluster.status(member)?.header.context("no header")?.member_id);
    let ids = (0..3).map(id).collect::<anyhow::Result<Vec<_>>>()?;
    let writers = RetryingWriters::start(&cluster.urls())?;
    let wait_plaintext = |cluster: &Cluster, count| {
        let gauge = "quorate_plaintext_connections{port=\"peer\"}";
        (0..3).try_for_each(|member| until(gauge, || Ok(cluster[member].metric(gauge)? == count)))
    };
    roll(&mut cluster, &files, &["http", "https"])?;
    // Each of the two peers has two connections.
    wait_plaintext(&cluster, 4.0)?;
    update_peer_urls(&cluster, &ids, "https")?;
    wait_plaintext(&cluster, 0.0)?;
    roll(&mut cluster, &files, &["https"])?;
    wait_peer_tls(&cluster, |tls| !tls.accepts_plaintext)?;
    assert_eq!(tls::get(cluster[0].address(), "/livez", &tls::CLIENT)?.0, 200);

    roll(&mut cluster, &files, &["http", "https"])?;
    // This member misses the update, and returns without TLS while it still lists `https`.
    cluster.terminate(0)?;
    update_peer_urls(&cluster, &ids, "http")?;
    cluster.restart(0)?;
    roll(&mut cluster, &files, &["http"])?;
    let written = writers.stop()?;
    assert!(written.count() > 0);
    cluster.urls().iter().try_for_each(|url| runtime()?.block_on(written.check(url)))
}

#[test]
fn member_joins_under_the_other_scheme() -> Outcome {
    let files = TlsFiles::new()?;
    // Only the separate certificate for dialing has the allowed name.
    files.write_pair("peer-client-", &tls::leaf(&CA, "dialer", &[]))?;
    let (program, ports) =
        (quorate().with_tls(&files).with(&["--peer-cert-allowed-cn=dialer"]), Ports::free()?);
    let first = Server::start(&program)?;
    runtime()?.block_on(async {
        let request = MemberAddRequest { peer_ur_ls: vec![ports.peer_url()], is_learner: true };
        anyhow::Ok(ClusterClient::new(connect(&first.url()).await?).member_add(request).await?)
    })?;
    let program = program.with(&["--name=second", &format!("--join={}", first.peer_url())]);
    Server::spawn(&program, ports)?.wait_log(READY, DEADLINE)
}

#[test]
fn seed_waits_after_failed_handshake() -> Outcome {
    let [files, foreign, nameless] = [TlsFiles::new()?, TlsFiles::new()?, TlsFiles::new()?];
    foreign.write_pair("peer-", &tls::leaf(&tls::new_ca(), "member", &["127.0.0.1"]))?;
    nameless.write_pair("peer-", &tls::leaf(&CA, "member", &["192.0.2.1"]))?;
    let (secure, plain) = (Server::start(&quorate().with_tls(&files))?, Server::start(&quorate())?);
    let start_dir = tempfile::tempdir()?;
    std::fs::write(start_dir.path().join("seed"), "default")?;
    let seed = |program: Program, url: String, reason| {
        let flags =
            [format!("--join={url}"), format!("--start-dir={}", start_dir.path().display())];
        let mut seed = Server::spawn(&program.with(&[&flags[0], &flags[1]]), Ports::free()?)?;
        seed.wait_log(reason, DEADLINE)?;
        assert!(!seed.data_dir().exists(), "{reason}");
        anyhow::Ok(seed)
    };
    seed(quorate(), secure.peer_url().replace("https", "http"), "accepts only TLS")?;
    seed(quorate(), secure.peer_url(), "has no peer TLS")?;
    seed(quorate().with_tls(&files), plain.peer_url(), "waiting for a cluster")?;
    seed(quorate().with_tls(&nameless), secure.peer_url(), "is not that of a peer")?;
    let mut last =
        seed(quorate().with_tls(&foreign), secure.peer_url(), "this side's certificate")?;
    drop(secure);
    last.wait_log(READY, DEADLINE)
}

#[test]
fn auto_tls_forms_cluster_and_keeps_certificates() -> Outcome {
    let program = Program { has_tls: true, ..quorate().with(&["--auto-tls", "--peer-auto-tls"]) };
    let mut cluster = Cluster::spawn_prepared(&program, 3, &|_, _, _| Ok(()))?;
    (0..3).try_for_each(|member| cluster.wait_log(member, READY))?;
    let pinned = std::fs::read(cluster[0].data_dir().join("fixtures/client/cert.pem"))?;
    let pinned = quorate_transport::ClientTls::from_pem(&pinned, None)?;
    cluster.terminate(0)?;
    cluster.respawn(0)?;
    until("the member is back", || {
        Ok(tls::get(cluster[0].address(), "/health", &pinned)?.0 == 200)
    })?;
    let log = cluster[0].log();
    assert!(log.contains("authenticates no peer") && !log.contains("unknown file"), "{log}");
    Ok(())
}

/// The operator stops a switch by this count, while the plaintext connections still work.
#[test]
fn failing_switch_reports_stale_connection() -> Outcome {
    let (files, mut cluster) = (TlsFiles::new()?, Cluster::start_direct(&quorate(), 3)?);
    files.write_pair("peer-", &tls::leaf(&CA, "member", &["other.invalid"]))?;
    roll(&mut cluster, &files, &["http", "https"])?;
    disruptions(&cluster)?;
    update_peer_urls(
        &cluster,
        &[cluster.status(0)?.header.unwrap_or_default().member_id],
        "https",
    )?;
    cluster.wait_log(1, "cannot renew the connection")?;
    assert_eq!(cluster.status(1)?.peer_tls.unwrap_or_default().stale_connections, 1);
    files.write_pair("peer-", &tls::leaf(&CA, "member", &["127.0.0.1"]))?;
    wait_peer_tls(&cluster, |_| true)
}
