//! An open port gives a warning, and a setting that would add protection is never ignored.

use super::*;

#[test]
fn open_port_of_the_gateway_is_reported() {
    let warns = |more: &str| {
        let notices =
            config(&format!("--listen-client-http-urls=http://0.0.0.0:2382 {more}")).notices;
        notices.iter().any(|notice| notice.contains("reaches 0.0.0.0:2382 can read and change"))
    };
    assert!(warns("") && !warns("--enable-grpc-gateway=false"));
}

#[test]
fn open_address_gives_one_warning() {
    let warnings = |urls: &str| {
        let line = format!("--listen-client-urls {urls} --advertise-client-urls http://a:1");
        config(&line).notices.iter().filter(|notice| notice.contains("all keys")).count()
    };
    assert_eq!(warnings("http://0.0.0.0:1,http://10.0.0.1:2,http://127.0.0.1:3"), 1);
    assert_eq!(warnings("http://localhost:1,http://[::1]:2,unix://socket"), 0);
}

#[test]
fn ignored_cors_is_refused_only_beside_a_list_that_may_be_wider() {
    for (text, value, is_refused) in [
        ("name: a", "*", false),
        ("name: a", "http://a:1", false),
        ("cors: http://a:1", "*", false),
        ("cors: '*'", "http://a:1", true),
    ] {
        let loaded = load_file(text, "", &[("ETCD_CORS", value)]);
        assert_eq!(loaded.is_err(), is_refused, "{text} {value}");
    }
}

/// Both ports demand certificates. `CLIENT` and `PEER` stand for more keys of their sections.
const SECURED: &str = "listen-client-urls: https://127.0.0.1:1\nadvertise-client-urls: https://a:1\n\
                       listen-peer-urls: https://127.0.0.1:2\ninitial-advertise-peer-urls: https://a:2\n\
                       client-transport-security: {cert-file: c, key-file: k, trusted-ca-file: a, CLIENT}\n\
                       peer-transport-security: {cert-file: c, key-file: k, trusted-ca-file: a, PEER}\n";

/// Returns [`SECURED`] with one more key: in the section `CLIENT` or `PEER`, or else at the top.
fn secured(place: &str, key: &str) -> String {
    let text = match place {
        "CLIENT" | "PEER" => SECURED.replace(place, key),
        _ => format!("{SECURED}{key}"),
    };
    text.replace(", CLIENT", "").replace(", PEER", "")
}

#[test]
fn redundant_security_settings_only_warn() {
    let expected = format!("{:?}", load_file(secured("", ""), "", &[]).unwrap().listen.tls);
    for (place, key, line) in [
        ("CLIENT", "auto-tls: true", ""),
        ("PEER", "auto-tls: true", ""),
        ("PEER", "peer-client-cert-auth: true", ""),
        ("PEER", "peer-auto-tls: true", ""),
        ("PEER", "peer-ca-file: other", ""),
        ("CLIENT", "ca-file: a", ""),
        ("CLIENT", "server-name: a", ""),
        ("CLIENT", "insecure-skip-verify: true", ""),
        ("", "peer-trusted-ca-file: a", ""),
        ("", "ETCD_CERT_FILE: other", ""),
        ("", "auth-enabled: false", ""),
        ("", "self-signed-cert-validity: 0", ""),
        ("", "experimental-peer-skip-client-san-verification: true", ""),
        ("", "discovery-cacert: a", ""),
        ("", "---\nmax-wals: 1", ""),
        ("", "experimental-max-learners: many", ""),
        ("", "metrics: full", ""),
        ("", "cipher-suites: [TLS_RSA_WITH_AES_128_CBC_SHA]", ""),
        ("", "", "--peer-auto-tls"),
        ("", "", "--client-cert-auth"),
        ("", "", "--bcrypt-cost=4"),
    ] {
        let config = load_file(secured(place, key), line, &[]).unwrap();
        assert_eq!(format!("{:?}", config.listen.tls), expected, "{key}{line}");
        assert_eq!(config.notices.len(), 1, "{key}{line}: {:?}", config.notices);
    }
}

#[test]
fn ignored_setting_that_adds_protection_is_refused() {
    for (place, key, line) in [
        ("CLIENT", "crl-file: r", ""),
        ("PEER", "crl-file: r", ""),
        ("PEER", "allowed-cns: [a]", ""),
        ("PEER", "peer-cert-allowed-cn: a", ""),
        ("CLIENT", "tls-min-version: TLS1.3", ""),
        ("CLIENT", "ciphers: a", ""),
        ("", "trusted-ca-file: other", ""),
        ("", "auth: {enabled: true}", ""),
        ("", "allow-none-authentication: false", ""),
        ("CLIENT", "clientCrlFile: r", ""),
        ("", "tls-min-version: TLS1.3\ntls-min-version:", ""),
        ("", "", "--peer-crl-file=r"),
        ("", "", "--bcrypt-cost=12"),
        ("", "", "--auth-token-ttl=5"),
    ] {
        let error = load_file(secured(place, key), line, &[]).expect_err(key).to_string();
        assert!(error.contains("less protected"), "{key}{line}: {error}");
    }
}

#[test]
fn file_never_ignores_the_only_protection() {
    for (text, line, expected) in [
        ("trusted-ca-file: a", "", "move it to client-transport-security.trusted-ca-file"),
        (
            "peer-transport-security:\n  ca-file: a",
            "",
            "need peer-transport-security.trusted-ca-file",
        ),
        ("peer-transport-security: {peer-client-cert-auth: true}", "", "is misplaced"),
        ("client-transport:\n  auto-tls: true", "", "auto-tls (F line 2) is misplaced"),
        ("etcd:\n  client_cert_auth: true", "", "(F line 2) is misplaced"),
        ("client-transport-security: {clientCAFile: a}", "", "may need client-transport-security"),
        ("client-transport-security: {client-cert-aut: true}", "", "less protected"),
        ("client-transport-security: true", "", "needs indented lines"),
        ("peer-transport-security: {allowed-cn: ['']}", "", "not empty"),
        ("peer-transport-security: {allowed-cn: ['a,b']}", "", "must not contain a comma"),
        ("name: a", "--peer-auto-tls", "--peer-auto-tls has no effect beside --config-file"),
    ] {
        let error = load_file(text, line, &[]).expect_err(text).to_string();
        assert!(error.contains(expected), "{text}: {error}");
    }
    assert!(load_file("", "", &[("ETCD_TRUSTED_CA_FILE", "a")]).is_err());
}

#[test]
fn other_path_of_the_same_file_only_warns() {
    let text = secured("PEER", "peer-trusted-ca-file: ./Cargo.toml");
    let text = text.replace("trusted-ca-file: a", "trusted-ca-file: Cargo.toml");
    let notices = load_file(text, "", &[]).unwrap().notices;
    assert!(notices.iter().any(|it| it.contains("is misplaced")), "{notices:?}");
}

#[test]
fn misspelled_section_counts_for_both_ports() {
    let text = secured("", "").replace("peer-transport", "per-transport");
    let text = text.replace("https://127.0.0.1:2", "http://127.0.0.1:2");
    let error = load_file(text, "", &[]).unwrap_err().to_string();
    assert!(error.contains("or peer-transport-security.trusted-ca-file"), "{error}");
}

#[test]
fn unknown_key_without_security_words_only_warns() {
    for text in ["hostname: a", "verify-snapshot: true", "min-version: 3", "mtls: true"] {
        let notices = load_file(text, "", &[]).unwrap().notices;
        assert!(notices.iter().any(|it| it.contains("is no setting")), "{text}: {notices:?}");
    }
}

#[test]
fn unused_tls_flags_warn_unless_they_protect() {
    for line in [
        "--cert-file c --key-file k",
        "--peer-auto-tls",
        "--tls-min-version TLS1.3",
        "--self-signed-cert-validity 5",
        "--peer-skip-client-san-verification",
        "--peer-client-cert-file c",
    ] {
        let Config { listen, notices, .. } = config(line);
        assert!(listen.tls.client.is_none() && listen.tls.peer.is_none(), "{line}");
        assert!(notices[0].contains("has no effect"), "{line}: {notices:?}");
    }
    for line in [
        "--peer-auto-tls --listen-peer-urls http://0.0.0.0:2",
        "--cert-file c --key-file k --listen-client-http-urls http://10.0.0.1:1",
        "--cert-file c --key-file k --trusted-ca-file a",
        "--peer-client-cert-auth",
        "--peer-cert-file c --peer-key-file k --join https://a:1",
        "--client-crl-file r",
    ] {
        let error = load_with(line, &[]).expect_err(line).to_string();
        assert!(error.contains("needs an https:// URL"), "{line}: {error}");
    }
}

#[test]
fn peer_files_serve_only_for_dialing_behind_a_proxy() {
    const PROXY: &str =
        "--listen-peer-urls http://localhost:2380 --initial-advertise-peer-urls https://a:1";
    const CA: &str = "--peer-trusted-ca-file a";
    let forgetful = load_with(&format!("--initial-advertise-peer-urls https://a:1 {CA}"), &[]);
    assert!(forgetful.unwrap_err().to_string().contains("https:// URL in --listen-peer-urls"));
    for (flags, client_cert) in [
        ("", None),
        (CA, None),
        ("--peer-trusted-ca-file a --peer-cert-file c --peer-key-file k", Some("c")),
        (
            "--peer-client-cert-file d --peer-client-key-file k --listen-peer-urls unix://s",
            Some("d"),
        ),
    ] {
        let Config { listen, notices, .. } = config(&format!("{PROXY} {flags}"));
        let port = listen.tls.peer.expect(flags).settings;
        let dialing = port.dialing.expect(flags);
        assert!(port.files.is_none() && !dialing.skip_verify, "{flags}");
        assert_eq!(dialing.files.map(|files| files.cert), client_cert.map(Into::into));
        assert!(notices.iter().any(|notice| notice.contains("checks no caller")), "{notices:?}");
    }
    for flags in [
        "--peer-client-cert-auth",
        "--peer-crl-file r",
        "--peer-cert-allowed-cn x",
        "--peer-cert-allowed-hostname x",
        "--peer-auto-tls",
        // These members have no proxy, or callers can go around it.
        "--listen-peer-urls http://0.0.0.0:2",
        "--listen-peer-urls http://127.0.0.1:2,http://10.0.0.1:2",
        "--listen-peer-urls http://127.0.0.1:2 --initial-advertise-peer-urls https://127.0.0.1:2",
        "--initial-advertise-peer-urls http://a:2,https://a:1",
    ] {
        let error = load_with(&format!("{PROXY} {CA} {flags}"), &[]).expect_err(flags).to_string();
        assert!(error.contains("needs an https:// URL"), "{flags}: {error}");
    }
}

#[test]
fn advertised_scheme_without_a_listener_draws_a_warning() {
    let client = |listen: &str, advertised: &str| {
        format!("--auto-tls --listen-client-urls {listen} --advertise-client-urls {advertised}")
    };
    for (line, is_mismatch) in [
        (client("https://127.0.0.1:1", "http://a:1"), true),
        (client("https://127.0.0.1:1", "http://a:2"), true),
        (client("https://127.0.0.1:1,http://127.0.0.1:2", "http://a:1"), true),
        (client("http://127.0.0.1:1", "https://a:1"), true),
        ("--peer-auto-tls --listen-peer-urls https://127.0.0.1:2380".to_owned(), true),
        (client("https://127.0.0.1:1", "https://a:1"), false),
        (client("https://127.0.0.1:1,http://127.0.0.1:1", "http://a:1"), false),
        (client("http://127.0.0.1:1", "https://a:443"), false),
    ] {
        let notices = config(&line).notices;
        let has_warning = notices.iter().any(|notice| notice.contains("the same scheme"));
        assert_eq!(has_warning, is_mismatch, "{line}: {notices:?}");
    }
}
