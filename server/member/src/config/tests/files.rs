//! Configuration files: their syntax, their errors, and which flags they override.

use quorate_base::text::as_saved_on_windows;

use super::*;

#[test]
fn file_gives_the_settings_of_its_flags() {
    let text = "# A comment\nName: '7'\nwal-dir:\ndata-dir: ''\nlog-outputs: [stdout, a.log]\n\
                quota-backend-bytes: 8.589934592e+09\npre-vote: no\nmax-wals: 010\n\
                corrupt-check-time: 5000000000\nwarning-apply-duration: 2s\n\
                listen-peer-urls: &peer https://127.0.0.1:2\ninitial-advertise-peer-urls: *peer\n\
                socket-options: {reuse-port: true}\nclient-transport-security:\n\
                peer-transport-security:\n  <<: {cert-file: c}\n  key-file: k\n  trusted-ca-file: a\n  \
                allowed-cn:\n  - x\n  - z\n  allowed-hostname: []\n";
    let flags = config(
        "--name 7 --log-outputs stdout,a.log --quota-backend-bytes 8589934592 --pre-vote=false \
         --max-wals 8 --corrupt-check-time 5s --warning-apply-duration 2s --socket-reuse-port \
         --listen-peer-urls https://127.0.0.1:2 --initial-advertise-peer-urls https://127.0.0.1:2 \
         --peer-cert-file c --peer-key-file k --peer-trusted-ca-file a --peer-cert-allowed-cn x,z",
    );
    let (first, second) = text.split_at(text.find("peer-transport-security").unwrap());
    let windows = [&[text][..], &[first, second]].map(as_saved_on_windows).concat();
    for bytes in [text.into(), format!("---\n{text}---\n").into()].into_iter().chain(windows) {
        assert_eq!(format!("{:?}", load_file(bytes, "", &[]).unwrap()), format!("{flags:?}"));
    }
    assert_eq!(load_file("", "", &[]).unwrap().notices, ["F has no settings; using the defaults"]);
}

#[test]
fn name_with_a_capital_radix_letter_is_text() {
    for name in ["0B1", "0X1F", "0O7"] {
        let from_file = load_file(format!("name: {name}"), "", &[]).unwrap();
        assert_eq!(format!("{from_file:?}"), format!("{:?}", config(&format!("--name {name}"))));
    }
}

#[test]
fn errors_in_a_file_name_the_line() {
    let nested = format!("\na: {}", "[".repeat(100_000));
    let cases: [(&[u8], &str); 12] = [
        (b"name: a\r\n\r\nmax-wals: many\r\n", "max-wals (F line 3) is invalid: expected a whole"),
        (b"\nelection-timeout: 300", "election-timeout (F line 2) must be at least 5 times"),
        (b"name: a\ndata-dir: b: c\n", "line 2"),
        (b"name: a\ndata-dir: \xe9\n", "line 2 is not UTF-8"),
        (b"ETCD_NAME=a\n", "line 1 does not have the form `key: value`"),
        (b"name: a\n---\nhost-whitelist: a\n", "(F line 3) is in a second YAML document"),
        (b"name: 1.10", "name (F line 1) is invalid: put the value in quotes"),
        (b"name: 99999999999999999999", "name (F line 1) is invalid: put the value in quotes"),
        (b"name: -99999999999999999999", "name (F line 1) is invalid: put the value in quotes"),
        (b"name: {a: b}", "name (F line 1) is invalid: expected a value"),
        (
            b"peer-transport-security:\n  cert-file: c\nlisten-peer-urls: https://127.0.0.1:1",
            "peer-transport-security.cert-file (F line 2) needs peer-transport-security.key-file",
        ),
        (nested.as_bytes(), "line 2"),
    ];
    for (text, expected) in cases {
        let error = load_file(text, "", &[]).expect_err(expected).to_string();
        assert!(error.contains(expected), "{expected}: {error}");
    }
}

#[test]
fn file_overrides_only_the_flags_of_etcd() {
    let env = [("ETCD_MAX_WALS", "x"), ("ETCD_NAME", "a"), ("ETCD_CONFIG_FILE", "/nowhere")];
    let config =
        load_file("name: a\nproxy: 'off'", "--data-dir d --quota-auto-disarm", &env).unwrap();
    assert_eq!(config.member.data_dir, Path::new("a.etcd"));
    assert_eq!(config.storage.auto_disarm, AutoDisarm::AlsoUnknown);
    let expected = [
        "proxy (F line 2) is no setting; correct or remove it",
        "--data-dir has no effect beside --config-file; set data-dir in F",
        "ETCD_MAX_WALS has no effect beside --config-file; set max-wals in F",
    ];
    assert_eq!(config.notices, expected);
}
