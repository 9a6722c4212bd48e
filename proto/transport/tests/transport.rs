//! Handshakes with the files of `certificates/`, on both versions of TLS.

#![allow(clippy::unwrap_used)]

mod chains;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_transport::issue::{self, Leaf, Usage, Validity};
use quorate_transport::{
    Callers, Certificate, Chain, ClientFiles, ClientTls, KeyFiles, PortSettings, PortTls,
    Protocols, Reloader, Version,
};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio::io::AsyncReadExt as _;

const VERSIONS: [Version; 2] = [Version::Tls12, Version::Tls13];
const OK: &str = "accepted";
const UNTRUSTED: &str = "not signed by a trusted";

fn path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/certificates/{name}.pem"))
}

fn read(name: &str) -> Vec<u8> {
    std::fs::read(path(name)).unwrap()
}

fn settings(own: &str, ca: &str, version: Version) -> PortSettings {
    PortSettings {
        files: Some(KeyFiles { cert: path(own), key: path(own) }),
        ca: Some(path(ca)),
        protocols: Protocols::new(version, version, &[]).unwrap().0,
        ..PortSettings::default()
    }
}

fn port(settings: PortSettings) -> Arc<PortTls> {
    Reloader::new(settings).unwrap().current().clone()
}

fn client(own: &str, ca: &str) -> ClientTls {
    ClientTls::from_pem(&read(ca), Some((&read(own), &read(own)))).unwrap()
}

/// Returns the client's chain, or the reasons of both sides.
async fn handshake(port: &PortTls, client: &ClientTls) -> Result<Option<Chain>, String> {
    let (near, far) = tokio::io::duplex(1 << 16);
    match tokio::join!(port.accept(far), client.handshake("localhost", near)) {
        (Ok(accepted), Ok(_)) => Ok(accepted.chain),
        (server, client) => {
            Err(format!("{:?} {:?}", server.err().map(|it| it.reason), client.err()))
        }
    }
}

#[track_caller]
fn assert_outcome<T>(found: Result<T, impl ToString>, expected: &str, case: &str) {
    let found = found.map_or_else(|error| error.to_string(), |_| OK.to_owned());
    assert!(found.contains(expected), "{case}: {found}, expected {expected}");
}

/// Checks rows of a certificate, the bundle, and the outcomes as a client and as a server.
async fn check(rows: &[[&str; 4]]) {
    for version in VERSIONS {
        for [name, ca, as_client, as_server] in rows {
            let found = handshake(&port(settings("sec1", ca, version)), &client(name, "ca")).await;
            assert_outcome(found, as_client, &format!("client {name}, {version:?}"));
            let found = handshake(&port(settings(name, "ca", version)), &client("sec1", ca)).await;
            assert_outcome(found, as_server, &format!("server {name}, {version:?}"));
        }
    }
}

#[tokio::test]
async fn common_certificates_are_accepted() {
    let openssl = ["sec1", "pkcs1", "p521", "ed25519", "chain", "no-usage"];
    check(&openssl.map(|name| [name, "ca", OK, OK])).await;
    check(&[
        ["cfssl-member", "cfssl-ca", OK, OK],
        ["kubeadm-peer", "kubeadm-ca", OK, OK],
        ["kubeadm-client", "kubeadm-ca", OK, "SAN"],
        ["no-names", "ca", OK, "SAN"],
    ])
    .await;
}

#[tokio::test]
async fn bad_certificates_are_refused_with_their_cause() {
    check(&[
        ["expired", "ca", "expired on 2020-01-02", "expired on 2020-01-02"],
        ["foreign", "ca", "bad signature", "bad signature"],
        ["cfssl-member", "ca", UNTRUSTED, UNTRUSTED],
        ["wrong-usage", "ca", "clientAuth", "serverAuth"],
        ["sha1", "ca", "SHA-1", "SHA-1"],
        ["by-expired", "pinned-expired", "which expired on", "which expired on"],
        ["ca-leaf-sha1", "ca", "SHA-1", "SHA-1"],
        ["by-v1", "ca", "lacks CA:TRUE", "lacks CA:TRUE"],
        ["by-weak", "weak", "unsupported key", "unsupported key"],
    ])
    .await;
}

#[tokio::test]
async fn server_name_with_port_gets_a_remedy() {
    // rustls sends only valid names, so the test edits a recorded ClientHello.
    let caller = client("sec1", "ca");
    let (near, mut far) = tokio::io::duplex(1 << 16);
    let mut hello = vec![0_u8; 1 << 16];
    let len = tokio::select! {
        read = far.read(&mut hello) => read.unwrap(),
        _ = caller.handshake("host-2379", near) => panic!("the handshake ended without a server"),
    };
    let name_at = hello.windows(9).position(|name| name == b"host-2379").unwrap();
    hello[name_at..][..9].copy_from_slice(b"host:2379");

    let server = port(settings("sec1", "ca", Version::Tls13));
    let found = server.accept(tokio::io::join(&hello[..len], tokio::io::sink())).await;
    assert_outcome(found.map_err(|refused| refused.reason), "sni str(HOST)", "host:2379");
}

#[tokio::test]
async fn version_1_needs_a_path_of_real_cas() {
    let rows = [
        ["v1", "ca", OK],
        ["v1-rsa", "ca", OK],
        ["v1-expired", "ca", "expired on"],
        ["v1-sha1", "ca", "SHA-1"],
        ["v1-foreign", "ca", "bad signature"],
        ["v1-by-v1", "ca", "lacks CA:TRUE"],
        ["v1-by-v1", "v1", "lacks CA:TRUE"],
        ["v1-constrained", "constrained", OK],
        ["v1-chain", "ca", OK],
    ];
    check(&rows.map(|[name, ca, as_client]| [name, ca, as_client, "SAN"])).await;
}

#[tokio::test]
async fn pinning_needs_same_bytes_date_usage_and_name() {
    check(&[
        ["pinned", "pinned", OK, OK],
        ["sec1", "sec1", OK, OK],
        ["by-leaf", "sec1", "lacks CA:TRUE", "lacks CA:TRUE"],
        ["pinned-twin", "pinned", "bad signature", "bad signature"],
        ["pinned-expired", "pinned-expired", "expired on", "expired on"],
        ["pinned-usage", "pinned-usage", "clientAuth", "serverAuth"],
    ])
    .await;
    let client = client("sec1", "pinned").with_server_name("other").unwrap();
    let found = handshake(&port(settings("pinned", "ca", Version::Tls13)), &client).await;
    assert_outcome(found, "not valid for other, only for localhost, 127.0.0.1", "name");
}

#[tokio::test]
async fn limits_of_a_ca_are_enforced() {
    use rcgen::{
        BasicConstraints, CertificateParams, CertifiedIssuer, CustomExtension, DnType,
        ExtendedKeyUsagePurpose, IsCa, KeyPair, KeyUsagePurpose,
    };
    let (key, dir) = (|| KeyPair::generate().unwrap(), tempfile::tempdir().unwrap());
    for case in ["none", "usage", "depth", "critical", "may not sign"] {
        let [mut root, mut between] = ["root", "between"].map(|name| {
            let mut ca = CertificateParams::default();
            ca.distinguished_name.push(DnType::CommonName, name);
            ca.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
            ca
        });
        let mut unknown = CustomExtension::from_oid_content(&[1, 2, 3, 4], vec![5, 0]);
        unknown.set_criticality(case == "critical");
        root.custom_extensions.push(unknown);
        match case {
            "usage" => root.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth),
            "depth" => root.is_ca = IsCa::Ca(BasicConstraints::Constrained(0)),
            "may not sign" => between.key_usages.push(KeyUsagePurpose::CrlSign),
            _ => {}
        }
        let root = CertifiedIssuer::self_signed(root, key()).unwrap();
        let (between, own) = (CertifiedIssuer::signed_by(between, key(), &root).unwrap(), key());
        let leaf = CertificateParams::new(["client".to_owned()])
            .unwrap()
            .signed_by(&own, &between)
            .unwrap();
        let pem =
            [leaf.pem(), between.pem(), root.pem(), own.serialize_pem()].concat().into_bytes();
        std::fs::write(dir.path().join("ca"), root.pem()).unwrap();
        let port = port(PortSettings {
            ca: Some(dir.path().join("ca")),
            ..settings("sec1", "ca", Version::Tls13)
        });
        let client = ClientTls::from_pem(&read("ca"), Some((&pem, &pem))).unwrap();
        assert_outcome(
            handshake(&port, &client).await,
            if case == "none" { OK } else { "depends on the CA" },
            case,
        );
    }
}

#[tokio::test]
async fn wrong_or_missing_key_holds_up_no_revocation() {
    let dir = tempfile::tempdir().unwrap();
    let copy = |name, file| {
        std::fs::copy(path(name), dir.path().join(file)).map(|_| dir.path().join(file)).unwrap()
    };
    let mut settings = settings("sec1", "ca", Version::Tls13);
    let key = copy("sec1", "key");
    settings.files = Some(KeyFiles { cert: path("sec1"), key: key.clone() });
    settings.crl = Some(copy("crl-empty", "crl"));
    let [mut reloader, mut keyless] = [(); 2].map(|()| Reloader::new(settings.clone()).unwrap());
    copy("p521", "key");
    copy("crl", "crl");
    assert_eq!([reloader.poll(), reloader.poll()], [Ok(false), Ok(true)]);
    assert_outcome(reloader.poll(), "does not match", "key");
    assert_outcome(handshake(reloader.current(), &client("revoked", "ca")).await, "revoked", "CRL");

    std::fs::remove_file(key).unwrap();
    assert_eq!([keyless.poll(), keyless.poll()], [Ok(false), Ok(true)]);
    std::fs::remove_file(settings.crl.unwrap()).unwrap();
    assert_eq!([keyless.poll().ok(), keyless.poll().ok()], [Some(false), None]);
    assert_outcome(
        handshake(keyless.current(), &client("revoked", "ca")).await,
        "revoked",
        "no key",
    );
}

/// Presents the certificate `name`, but signs with the key of `key`.
fn mismatched(name: &str, key: &str) -> Arc<SingleCertAndKey> {
    let key = PrivateKeyDer::from_pem_slice(&read(key)).unwrap();
    let key = rustls::crypto::aws_lc_rs::sign::any_supported_type(&key).unwrap();
    let chain = vec![CertificateDer::from_pem_slice(&read(name)).unwrap()];
    Arc::new(CertifiedKey::new(chain, key).into())
}

#[tokio::test]
async fn certificate_without_its_key_is_refused() {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(&read("ca")).unwrap()).unwrap();
    let pinned = "pinned-twin";
    for (version, of_rustls) in
        VERSIONS.into_iter().zip([&rustls::version::TLS12, &rustls::version::TLS13])
    {
        for [name, ca, key] in [
            ["no-usage", "ca", "sec1"],
            ["v1", "ca", "sec1"],
            ["v1-rsa", "ca", "ca"],
            [pinned, pinned, "sec1"],
            ["policies", "ca", "sec1"],
        ] {
            let config = rustls::ClientConfig::builder_with_provider(default_provider().into())
                .with_protocol_versions(&[of_rustls])
                .unwrap()
                .with_root_certificates(roots.clone());
            let config = Arc::new(config.with_client_cert_resolver(mismatched(name, key)));
            let (near, far) = tokio::io::duplex(1 << 16);
            let dialing = tokio_rustls::TlsConnector::from(config)
                .connect("localhost".try_into().unwrap(), near);
            let port = port(settings("sec1", ca, version));
            let (accepted, _) = tokio::join!(port.accept(far), dialing);
            assert_outcome(accepted.map_err(|it| it.reason), "bad signature", name);
        }
        let config = rustls::ServerConfig::builder_with_provider(default_provider().into())
            .with_protocol_versions(&[of_rustls])
            .unwrap()
            .with_no_client_auth();
        let server = tokio_rustls::TlsAcceptor::from(Arc::new(
            config.with_cert_resolver(mismatched(pinned, "sec1")),
        ));
        let ((near, far), client) = (tokio::io::duplex(1 << 16), client("sec1", pinned));
        let (_, dialed) = tokio::join!(server.accept(far), client.handshake("localhost", near));
        assert_outcome(dialed, "bad signature", "server");
    }
}

#[tokio::test]
async fn expired_crl_revokes_in_pem_and_der() {
    for (version, format) in VERSIONS.into_iter().zip(["pem", "der"]) {
        for [name, ca, expected] in [
            ["sec1", "ca", OK],
            ["revoked", "ca", "revoked"],
            ["v1-revoked", "ca", "revoked"],
            ["chain", "ca", "revoked"],
            ["v1-chain", "ca", "revoked"],
            ["policies", "ca", "revoked"],
            ["pinned", "pinned", "revoked"],
        ] {
            let (without, client) = (settings("sec1", ca, version), client(name, "ca"));
            let with = port(PortSettings {
                crl: Some(path("crl").with_extension(format)),
                ..without.clone()
            });
            assert_outcome(handshake(&with, &client).await, expected, name);
            let open = handshake(&port(without), &client).await.unwrap().unwrap();
            assert_outcome(with.recheck(&open), expected, name);
        }
    }
}

#[tokio::test]
async fn reissued_ca_keeps_open_connections() {
    let (dir, key) = (tempfile::tempdir().unwrap(), rcgen::KeyPair::generate().unwrap());
    let port_with_ca_since = |seconds: i64| {
        let mut params = rcgen::CertificateParams::default();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        params.not_before = time::OffsetDateTime::from_unix_timestamp(seconds).unwrap();
        let (ca, cert_pem) = (dir.path().join("ca"), params.self_signed(&key).unwrap().pem());
        std::fs::write(&ca, &cert_pem).unwrap();
        let settings = PortSettings { ca: Some(ca), ..settings("sec1", "ca", Version::Tls13) };
        (port(settings), issue::Pair { cert_pem, key_pem: key.serialize_pem() })
    };
    let (before, ca) = port_with_ca_since(0);
    let (common_name, validity) = ("app".to_owned(), Validity::days(1));
    let leaf = Leaf { common_name, names: Vec::new(), usage: Usage::Client, validity };
    let own = issue::leaf(&ca, &leaf).unwrap();
    let own = Some((own.cert_pem.as_bytes(), own.key_pem.as_bytes()));
    let open = handshake(&before, &ClientTls::from_pem(&read("ca"), own).unwrap()).await;

    let later = quorate_transport::unix_now() + 1;
    while quorate_transport::unix_now() < later {
        std::thread::sleep(std::time::Duration::from_millis(50));
    }
    assert_eq!(port_with_ca_since(later).0.recheck(&open.unwrap().unwrap()), Ok(()));
}

#[tokio::test]
async fn callers_are_limited_as_configured() {
    let anonymous = ClientTls::from_pem(&read("ca"), None).unwrap();
    let optional = Callers { is_certificate_optional: true, ..Callers::default() };
    let by_name = Callers { common_names: vec!["other".into(), "v1".into()], ..Callers::default() };
    let by_host = Callers { hosts: vec!["localhost".into()], ..Callers::default() };
    for (callers, client, expected) in [
        (&Callers::default(), anonymous.clone(), "sent no certificate"),
        (&optional, anonymous, OK),
        (&optional, client("expired", "ca"), "expired"),
        (&by_name, client("v1", "ca"), OK),
        (&by_name, client("sec1", "ca"), "no allowed name"),
        (&by_host, client("sec1", "ca"), OK),
        (&by_host, client("no-names", "ca"), "no allowed name"),
    ] {
        let port = port(PortSettings {
            callers: callers.clone(),
            ..settings("sec1", "ca", Version::Tls13)
        });
        assert_outcome(handshake(&port, &client).await, expected, &format!("{callers:?}"));
    }
}

#[test]
fn errors_name_file_and_cause() {
    for [cert, key, expected] in [
        ["sec1", "pkcs1", "pkcs1.pem: the key does not match"],
        ["sec1", "encrypted", "encrypted.pem: the key has a passphrase"],
        ["sec1", "cfssl-ca", "cfssl-ca.pem: no `PRIVATE KEY`"],
        ["crl", "sec1", "crl.pem: no `BEGIN CERTIFICATE`"],
        ["missing", "sec1", "missing.pem: No such file"],
        ["rsa1024", "rsa1024", "rsa1024.pem: unsupported key"],
        ["expired", "expired", "expired.pem: the certificate expired"],
        ["sha1", "sha1", "sha1.pem: the certificate has an unsupported signature"],
    ] {
        let files = ClientFiles {
            cert: Some(path(cert)),
            key: Some(path(key)),
            ca: None,
            skip_verify: true,
        };
        assert_outcome(ClientTls::from_files(&files), expected, cert);
    }
}

#[test]
fn pem_is_read_as_editors_save_it() {
    let text = String::from_utf8(read("chain")).unwrap();
    let expected = Certificate::parse_pem(text.as_bytes()).unwrap();
    assert_eq!(expected.len(), 2);
    assert!(text.starts_with(&expected[0].to_pem()));
    let joined = text.replace("-----BEGIN", "\u{feff}-----BEGIN");
    for bytes in [
        format!("\u{feff}{}", text.replace('\n', "\r\n")).into_bytes(),
        format!("Bag Attributes\n  friendlyName: Zürich\n{text}").into_bytes(),
        text.replace('\n', " \n\t").into_bytes(),
        text.replace("-\n-", "--").into_bytes(),
        text.replace("EC PRIVATE", "ECDSA PRIVATE").into_bytes(),
        text.replace("EC PRIVATE", "PRIVATE").into_bytes(),
        format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect(),
        format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_be_bytes).collect(),
        joined.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        joined.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        joined.into_bytes(),
    ] {
        assert_eq!(Certificate::parse_pem(&bytes).unwrap(), expected);
        ClientTls::from_pem(&bytes, Some((&bytes, &bytes))).unwrap();
    }
    assert_outcome(Certificate::parse_pem(&text.as_bytes()[..text.len() - 99]), "truncated", "cut");
}

#[test]
fn reload_keeps_the_last_good_files() {
    let dir = tempfile::tempdir().unwrap();
    let files = KeyFiles { cert: dir.path().join("crt"), key: dir.path().join("key") };
    let write = |cert, key| {
        std::fs::write(&files.cert, read(cert)).unwrap();
        std::fs::write(&files.key, read(key)).unwrap();
    };
    write("expired", "expired");
    let mut reloader =
        Reloader::new(PortSettings { files: Some(files.clone()), ..Default::default() }).unwrap();
    for [cert, key, outcome, in_use] in [
        ["sec1", "sec1", OK, "sec1"],
        ["p521", "sec1", "does not match", "sec1"],
        ["expired", "expired", "expired", "sec1"],
        ["p521", "p521", OK, "p521"],
    ] {
        write(cert, key);
        assert_eq!(reloader.poll(), Ok(false), "the files may be half written");
        assert_outcome(reloader.poll(), outcome, cert);
        assert_eq!(reloader.current().certificate().unwrap().common_name, in_use);
    }
    assert_eq!(reloader.poll(), Ok(false));
}

#[tokio::test]
async fn cipher_suites_have_the_names_of_go() {
    let select = |version, names: &[&str]| {
        Protocols::new(version, version, &names.iter().map(ToString::to_string).collect::<Vec<_>>())
    };
    let (alias, weak) = ("TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305", "TLS_RSA_WITH_AES_128_GCM_SHA256");
    let (protocols, left_out) = select(Version::Tls12, &[alias, weak]).unwrap();
    assert_eq!(left_out, [weak]);
    for (own, expected) in [("pkcs1", OK), ("sec1", "--cipher-suites")] {
        let port = port(PortSettings {
            protocols: protocols.clone(),
            ..settings(own, "ca", Version::Tls12)
        });
        assert_outcome(handshake(&port, &client("sec1", "ca")).await, expected, own);
    }
    assert_outcome(select(Version::Tls13, &["TLS_AES_128_GCM_SHA256"]), OK, "1.3");
    assert_outcome(select(Version::Tls13, &[alias]), "none of the suites", "other version");
    assert_eq!(select(Version::Tls12, &[weak]).unwrap().0, select(Version::Tls12, &[]).unwrap().0);
    assert_outcome(select(Version::Tls12, &[alias, "AES"]), "\"AES\" is unknown", "typo");
    for name in ["TLS_NONSENSE_CBC_X", "TLS_RSA_WITH_X", "TLS_CHACHA20_POLY1305"] {
        assert_outcome(select(Version::Tls12, &[name]), "is unknown", name);
    }
}

#[test]
fn issued_certificates_have_what_was_asked() {
    let validity = Validity::days(1);
    let parse =
        |pair: &issue::Pair| Certificate::parse_pem(pair.cert_pem.as_bytes()).unwrap().remove(0);
    let [ca, twin] = [(); 2].map(|()| issue::ca("ca", validity).unwrap());
    let names = vec!["*.peers.shop.svc".to_owned(), "::1".to_owned()];
    let leaf = Leaf { common_name: "k8s:a".into(), names, usage: Usage::Both, validity };
    let pair = issue::leaf(&ca, &leaf).unwrap();
    let made = parse(&pair);
    assert_eq!(
        (&*made.common_name, &made.names, made.not_after),
        ("k8s:a", &leaf.names, validity.not_after)
    );
    assert!(made.is_signed_by(&parse(&ca)) && !made.is_signed_by(&parse(&twin)));
    assert!(made.is_valid_for("a-0.peers.shop.svc") && made.is_valid_for("[::1]"));
    assert!(!made.is_valid_for("peers.shop.svc"));
    assert!(pair.key_pem.contains("BEGIN PRIVATE KEY") && !format!("{pair:?}").contains("KEY-"));
    assert_outcome(issue::leaf(&pair, &leaf), "may not sign", "leaf as CA");
    assert_outcome(
        issue::leaf(&ca, &Leaf { names: vec!["a:1".into()], ..leaf }),
        "no DNS name",
        "port",
    );
    assert_outcome(issue::ca("ca", Validity::days(u32::MAX)), "shorter period", "overflow");
}
