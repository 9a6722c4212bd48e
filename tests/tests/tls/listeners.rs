//! The callers that the listeners of one member accept.

use anyhow::Context as _;
use quorate_harness::load::WatchStream;
use quorate_harness::process::tls::{self, CA, TlsFiles};
use quorate_harness::process::{Ports, Program, Server};
use quorate_harness::wait::until;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate_proto::etcdserverpb::{PutRequest, StatusRequest, StatusResponse};
use quorate_proto::quoratepb::ListMembersRequest;
use quorate_proto::quoratepb::peer_client::PeerClient;
use quorate_transport::{Certificate, ClientTls, Connector};

use super::{DEADLINE, Outcome, READY, assert_refused, fixture, quorate, runtime};

fn client(ca: &str, own: &str) -> anyhow::Result<ClientTls> {
    let own = fixture(own);
    Ok(ClientTls::from_pem(fixture(ca).as_bytes(), Some((own.as_bytes(), own.as_bytes())))?)
}

/// Writes fixtures as an editor on Windows would save them.
fn files(ca: &str, server: &str, peer: &str) -> anyhow::Result<TlsFiles> {
    let files = TlsFiles::new()?;
    for (prefix, own) in [("", server), ("peer-", peer)] {
        for (flag, name, start) in
            [("cert", own, "\u{feff}"), ("key", own, "Bag Attributes\n"), ("trusted-ca", ca, "")]
        {
            let text = format!("{start}{}", fixture(name)).replace('\n', "\r\n");
            files.write(&format!("{prefix}{flag}-file"), &text)?;
        }
    }
    Ok(files)
}

fn start(program: &Program) -> anyhow::Result<Server> {
    let mut server = Server::spawn(program, Ports::free()?)?;
    server.wait_log(READY, DEADLINE)?;
    Ok(server)
}

fn connector(url: &str, tls: Option<&ClientTls>) -> anyhow::Result<Connector> {
    let plain = Connector::new(url.replace("s://", "://"))?;
    Ok(tls.map_or(plain.clone(), |tls| plain.tls(tls.clone())))
}

fn status(url: &str, tls: Option<&ClientTls>) -> anyhow::Result<StatusResponse> {
    let connector = connector(url, tls)?;
    let call =
        async { MaintenanceClient::new(connector.connect_lazy()).status(StatusRequest {}).await };
    let reply = runtime()?.block_on(call);
    Ok(reply.with_context(|| connector.handshake_failure().unwrap_or_default())?.into_inner())
}

/// Asks the peer port for its list, which has the incarnations.
pub(super) fn list_members(server: &Server, tls: &ClientTls) -> Outcome {
    let connector = connector(&server.peer_url(), Some(tls))?;
    let call = async {
        PeerClient::new(connector.connect_lazy()).list_members(ListMembersRequest {}).await
    };
    runtime()?
        .block_on(call)
        .map(drop)
        .with_context(|| connector.handshake_failure().unwrap_or_default())
}

#[test]
fn every_listener_refuses_bad_callers() -> Outcome {
    for version in ["--tls-max-version=TLS1.2", "--tls-min-version=TLS1.3"] {
        let files = files("ca", "pkcs1", "sec1")?;
        files.write("client-crl-file", &fixture("crl"))?;
        files.write("peer-crl-file", &fixture("crl"))?;
        let Ports { client: http, peer: metrics } = Ports::free()?;
        let [http_url, metrics_url] =
            [http, metrics].map(|port| format!("https://127.0.0.1:{port}"));
        let socket = format!("unixs://{}", files.path("socket").display());
        let mut server = start(&quorate().with_tls(&files).with(&[
            version,
            &format!("--listen-client-http-urls={http_url},{socket}"),
            &format!("--listen-metrics-urls={metrics_url}"),
        ]))?;
        for url in [server.url(), server.peer_url(), http_url, metrics_url, socket] {
            for (caller, reason) in [
                (Some(client("ca", "expired")?), "expired"),
                (Some(client("ca", "cfssl-member")?), "does not trust"),
                (Some(client("ca", "revoked")?), "revoked"),
                (
                    Some(ClientTls::from_pem(fixture("ca").as_bytes(), None)?),
                    "requires a client certificate",
                ),
                (None, "accepts only TLS"),
            ] {
                assert_refused(status(&url, caller.as_ref()), reason);
            }
        }
        server.wait_log("the client's certificate expired on 2020-01-02", DEADLINE)?;
        let good = client("ca", "p521")?;
        status(&server.url(), Some(&client("ca", "v1")?))?;
        list_members(&server, &good)?;
        for port in [http, metrics] {
            let (_, page) = tls::get(([127, 0, 0, 1], port).into(), "/metrics", &good)?;
            assert!(page.contains("quorate_tls_handshake_failures_total{port=\"peer\"} "));
            assert!(!page.contains("quorate_tls_handshake_failures_total{port=\"peer\"} 0"));
            assert!(page.contains("quorate_tls_handshake_successes_total{port=\"client\"} "));
            assert!(!page.contains("quorate_tls_handshake_successes_total{port=\"client\"} 0"));
        }
    }
    Ok(())
}

/// Behind NAT, the certificate of a peer names neither the caller's address nor a host that the empty member knows.
#[test]
fn empty_lone_member_listens_to_peers_of_unknown_hosts() -> Outcome {
    let files = TlsFiles::new()?;
    // The member listens for one election timeout.
    let program = quorate().with_tls(&files).with(&[
        "--initial-advertise-peer-urls=https://first.test:2380",
        "--initial-cluster=default=https://first.test:2380",
        "--election-timeout=50000",
    ]);
    let server = Server::spawn(&program, Ports::free()?)?;
    let peer = tls::client(&tls::leaf(&CA, "second", &["192.0.2.2"]));
    until("the member invites the caller", || list_members(&server, &peer).map(|()| true))?;
    assert!(!server.data_dir().join("member").exists());
    Ok(())
}

#[test]
fn certificates_of_kubeadm_and_cfssl_serve() -> Outcome {
    for [ca, own, peer, caller] in [
        ["kubeadm-ca", "kubeadm-server", "kubeadm-peer", "kubeadm-client"],
        ["cfssl-ca", "cfssl-member", "cfssl-member", "cfssl-member"],
    ] {
        let files = files(ca, own, peer)?;
        let server = start(&quorate().with_tls(&files))?;
        let found = status(&server.url(), Some(&client(ca, caller)?))?
            .client_tls
            .context("no TLS status")?;
        let expected = Certificate::parse_pem(fixture(own).as_bytes())?.remove(0);
        assert_eq!(
            (found.fingerprint, found.not_after),
            (expected.fingerprint, expected.not_after)
        );
        list_members(&server, &client(ca, peer)?)?;
        if caller != peer {
            assert_refused(list_members(&server, &client(ca, caller)?), "is not that of a peer");
        }
    }
    Ok(())
}

#[test]
fn peers_are_admitted_by_their_names() -> Outcome {
    let files = TlsFiles::new()?;
    let names: [&[&str]; 5] =
        [&["*.peers.test"], &["127.0.0.1"], &["localhost"], &["*.other.test", "192.0.2.1"], &[]];
    let callers =
        (0..).zip(names).map(|(at, names)| tls::client(&tls::leaf(&CA, &format!("c{at}"), names)));
    let callers: Vec<_> = callers.collect();
    let url = "https://m-0.peers.test:2380";
    for (flag, expected) in [
        ("--peer-client-cert-auth", [true, true, true, false, false]),
        ("--peer-cert-allowed-cn=x, c4", [false, false, false, false, true]),
        ("--peer-cert-allowed-hostname=m-0.other.test", [false, false, false, true, false]),
        ("--peer-skip-client-san-verification", [true; 5]),
    ] {
        let own = [
            format!("--initial-advertise-peer-urls={url}"),
            format!("--initial-cluster=default={url}"),
        ];
        let server = start(&quorate().with_tls(&files).with(&[flag, &own[0], &own[1]]))?;
        let admitted: Vec<_> =
            callers.iter().map(|tls| list_members(&server, tls).is_ok()).collect();
        assert_eq!(admitted, expected, "{flag}");
    }
    Ok(())
}

#[test]
fn optional_certificate_is_still_verified() -> Outcome {
    let files = files("ca", "chain", "sec1")?;
    let server = start(&quorate().with_tls(&files).with(&["--quorate-client-cert-optional"]))?;
    let anonymous = ClientTls::from_pem(fixture("ca").as_bytes(), None)?;
    status(&server.url(), Some(&anonymous))?;
    assert_refused(status(&server.url(), Some(&client("ca", "expired")?)), "expired");
    assert_refused(list_members(&server, &anonymous), "requires a client certificate");
    Ok(())
}

#[test]
fn reload_closes_only_rejected_connections() -> Outcome {
    let files = files("ca", "sec1", "sec1")?;
    files.write("trusted-ca-file", &(fixture("ca") + &fixture("cfssl-ca")))?;
    files.write("client-crl-file", &fixture("crl-empty"))?;
    let server = start(&quorate().with_tls(&files))?;
    let watch = async |name| {
        let channel = connector(&server.url(), Some(&client("ca", name)?))?.connect_lazy();
        anyhow::Ok((
            WatchStream::open_from(channel.clone(), ("a".into(), "z".into()), 1, 1).await?,
            channel,
        ))
    };
    runtime()?.block_on(async {
        let (mut kept, channel) = watch("sec1").await?;
        for (name, flag, contents) in
            [("revoked", "client-crl-file", "crl"), ("cfssl-member", "trusted-ca-file", "ca")]
        {
            let (mut closed, _) = watch(name).await?;
            files.write(flag, &fixture(contents))?;
            assert_refused(closed.next().await, "h2 protocol error");
        }
        let put = PutRequest { key: "k".into(), ..Default::default() };
        KvClient::new(channel).put(put).await?;
        assert_eq!(kept.next().await?, 1);
        Ok(())
    })
}

#[test]
fn member_outlives_expired_and_corrupt_files() -> Outcome {
    let files = TlsFiles::new()?;
    files.write("cert-file", &fixture("expired"))?;
    files.write("key-file", &fixture("expired"))?;
    let mut server = start(&quorate().with_tls(&files))?;
    server.wait_log("cert-file: the certificate expired on 2020-01-02", DEADLINE)?;
    let renewed = tls::leaf(&CA, "renewed", &["127.0.0.1"]);
    files.write_pair("", &renewed)?;
    server.wait_healthy(DEADLINE)?;

    files.write("key-file", &fixture("sec1"))?;
    until("the failure counts", || Ok(server.metric("quorate_tls_reload_failures_total")? > 0.0))?;
    server.wait_log("key-file: the key does not match", DEADLINE)?;
    let expiry =
        server.metric("quorate_tls_certificate_expiry_timestamp_seconds{port=\"client\"}")?;
    assert_eq!(expiry as i64, Certificate::parse_pem(renewed.cert_pem.as_bytes())?[0].not_after);

    server.kill()?;
    server.respawn()?;
    assert_eq!(server.wait_ended(DEADLINE)?, Some(1), "a start has no last good files");
    Ok(())
}

#[test]
fn pages_of_the_peer_port_are_only_for_peers() -> Outcome {
    let files = TlsFiles::new()?;
    let server = Server::start(&quorate().with_tls(&files))?;
    let get = |path, caller: ClientTls| {
        let connector = connector(&server.peer_url(), Some(&caller))?;
        let page = runtime()?.block_on(connector.get_page(path, 1 << 20));
        anyhow::Ok(page.map(|(status, body)| (status, String::from_utf8_lossy(&body).into_owned())))
    };
    let address = server.peer_url().trim_start_matches("https://").parse()?;
    let peer = tls::client(&tls::leaf(&CA, "peer", &["127.0.0.1"]));
    for (path, field) in [("/members", "clientURLs"), ("/version", "etcdserver")] {
        let by_http1 = get(path, peer.clone())?.context("no page")?;
        assert!(by_http1.0 == 200 && by_http1.1.contains(field), "{by_http1:?}");
        assert_eq!(tls::get(address, path, &peer)?, by_http1);

        // The same CA has signed the certificate of this client.
        let refusal = get(path, tls::CLIENT.clone())?.context("no refusal")?;
        assert!(refusal.0 == 403 && refusal.1.contains("is not that of a peer"), "{refusal:?}");
        assert_eq!(tls::get(address, path, &tls::CLIENT)?, refusal);
        assert_eq!(get(path, ClientTls::from_pem(CA.cert_pem.as_bytes(), None)?)?, None);
    }
    Ok(())
}
