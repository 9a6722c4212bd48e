//! Command lines and environments: the configuration they give, and the errors that refuse them.

use std::path::Path;
use std::time::Duration;

use super::*;
use crate::cli::parse_args;
use crate::text::as_saved_on_windows;

fn parse(line: &str) -> Result<clap::ArgMatches, clap::Error> {
    parse_args(["quorate"].into_iter().chain(line.split_whitespace()).map(Into::into))
}

fn load_with(line: &str, env: &[(&str, &str)]) -> Result<Config, ConfigError> {
    let args = parse(line).unwrap_or_else(|error| panic!("{line}: {error}"));
    load(&args, env.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())))
}

fn config(line: &str) -> Config {
    load_with(line, &[]).unwrap_or_else(|error| panic!("{line}: {error}"))
}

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
fn client_threads_are_bounded() {
    assert!((1..=8).contains(&config("").listen.client_threads));
    assert_eq!(config("--quorate-client-threads=64").listen.client_threads, 64);
    let refusal = load_with("--quorate-client-threads=65", &[]).unwrap_err().to_string();
    assert!(refusal.contains("must be from 0 to 64"), "{refusal}");
}

#[test]
fn default_buffers_shrink_in_small_containers() {
    let cache_mib = |memory_mib: u64| checks::affordable_bytes(16 << 20, memory_mib << 20) >> 20;
    assert_eq!([16, 128, 256, 512, 1 << 30].map(cache_mib), [1, 4, 8, 16, 16]);
}

#[test]
fn defaults_are_those_of_etcd() {
    let config = config("");
    assert_eq!(config.member.name, "default");
    assert_eq!(config.member.data_dir, Path::new("default.etcd"));
    assert_eq!(config.raft.heartbeat, Duration::from_millis(100));
    assert_eq!(config.raft.election_ticks, 10);
    assert_eq!(config.listen.client[0].to_string(), "127.0.0.1:2379");
    assert_eq!(config.listen.http2.keepalive_interval, Some(Duration::from_secs(7200)));
    assert_eq!(config.limits.txn_ops_max, 128);
    assert_eq!(config.limits.message_bytes_max(), 2 << 20);
    assert_eq!(config.storage.quota_bytes, Some(2 << 30));
    assert_eq!(config.storage.wals_max, Some(5));
    assert_eq!(config.auto_compaction, AutoCompaction::Off);
    assert_eq!(config.cluster.cluster_id, 0xcdf8_1819_4e3a_8c32);
    assert_eq!(config.notices, Vec::<String>::new());
}

#[test]
fn flags_have_the_syntax_of_go() {
    for line in [
        "--name a --max-wals 7 --pre-vote=false",
        "-name a -max-wals=7 -pre-vote=F -v",
        "--name=b --name=a --max-wals=7 --pre-vote --pre-vote=0 --snapshot=9",
        "--initial-cluster-token -x --name a --max-wals 0b1_11 --version=false --pre-vote=f --",
    ] {
        let config = config(line);
        assert_eq!(config.member.name, "a", "{line}");
        assert_eq!(config.storage.wals_max, Some(7), "{line}");
        assert!(!config.raft.pre_vote, "{line}");
    }
}

#[test]
fn command_line_mistakes_are_explained() {
    for (line, expected) in [
        ("--data-dirr x", "a similar argument exists: '--data-dir'"),
        ("--name", "a value is required for '--name <TEXT>'"),
        ("--name --client-cert-auth", "a value is required for '--name <TEXT>'"),
        ("extra", "unrecognized subcommand 'extra'"),
        ("start", "`quorate` without a subcommand starts a member"),
        ("get", "clients use `quorate ctl get`"),
        ("--port 6380", "a similar argument exists: '--listen-client-urls'"),
        ("--pre-vote false", "the subcommand 'false' cannot be used with '--pre-vote"),
        ("--pre-vote=maybe", "expected true or false"),
        ("--quota-backend-bytes 8X", "expected a size like"),
        ("--max-wals=-1", "expected a whole number, 0 or more"),
        ("--grpc-keepalive-interval 5", "expected a duration like 500ms, 5s or 1m30s"),
        ("--initial-cluster-state foo", "expected new,existing"),
        ("--listen-client-urls localhost", "has no scheme"),
    ] {
        let error = parse(line).expect_err(line);
        assert!(error.to_string().contains(expected), "{line}: {error}");
        assert_eq!(error.exit_code(), 2, "{line}");
    }
}

#[test]
fn contradicting_settings_are_refused() {
    for (line, expected) in [
        ("--election-timeout 300", "must be at least 5 times --heartbeat-interval, which is 100"),
        ("--name=", "--name must not be empty"),
        ("--max-request-bytes 0", "must be from 1 to 134217728"),
        ("--quorate-cache-bytes 7", "--quorate-cache-bytes must be at least 1048576"),
        ("--listen-client-urls http://127.0.0.1:1", "--advertise-client-urls is required when"),
        ("--listen-peer-urls https://127.0.0.1:1", "needs --peer-cert-file and --peer-key-file"),
        (
            "--listen-metrics-urls http://127.0.0.1:2379",
            "--listen-metrics-urls has the address 127.0.0.1:2379, which --listen-client-urls has too",
        ),
        ("--auto-compaction-retention x", "because --auto-compaction-mode is periodic"),
        ("--wal-dir a --data-dir a", "must not be the same as --data-dir"),
        ("--discovery http://a", "is not supported: etcd 3.7 has no v2 discovery either"),
        ("--discovery-srv a --initial-cluster a=http://a:1", "cannot be used together with"),
        ("--discovery-token a", "--discovery-token needs --discovery-endpoints"),
        (
            "--discovery-token a --discovery-endpoints http://a:1 --discovery-cacert ca",
            "--discovery-cacert needs https:// URLs",
        ),
        ("--enable-log-rotation", "needs exactly one file in --log-outputs"),
        (
            "--enable-log-rotation --log-outputs a --log-rotation-config-json {\"maxage\":\"7\"}",
            "maxage must be a whole number",
        ),
        ("--feature-gates Nope=true", "--feature-gates has \"Nope=true\", which is not"),
        (
            "--enable-distributed-tracing --distributed-tracing-sampling-rate 1000001",
            "must be at most 1000000",
        ),
    ] {
        let error = load_with(line, &[]).expect_err(line).to_string();
        assert!(error.contains(expected), "{line}: {error}");
    }
}

#[test]
fn environment_sets_flags_that_the_command_line_does_not() {
    let env = [
        ("ETCD_NAME", "a"),
        ("ETCD_WAL_DIR", ""),
        ("ETCD_SNAPSHOT_COUNT", "7"),
        ("QUORATE_CACHE_BYTES", "7000000"),
        ("ETCD_NOPE", "1"),
        ("QUORATE_BACKUP_KEY", "for quorate snapshot"),
        ("ETCD_SERVICE_HOST", "10.0.0.1"),
    ];
    let config = load_with("", &env).unwrap();
    assert_eq!((config.member.name.as_str(), config.storage.cache_bytes), ("a", 7_000_000));
    assert!(config.notices[0].starts_with("ETCD_SNAPSHOT_COUNT has no effect: "));
    assert_eq!(config.notices[1..], ["there is no setting for the environment variable ETCD_NOPE"]);
}

#[test]
fn errors_name_the_variable_that_was_set() {
    for (line, variable, expected) in [
        (
            "--name b",
            ("ETCD_NAME", "a"),
            "--name and the environment variable ETCD_NAME are both set",
        ),
        (
            "",
            ("ETCD_PRE_VOTE", "x"),
            "invalid value \"x\" for ETCD_PRE_VOTE: expected true or false",
        ),
        (
            "--listen-metrics-urls https://127.0.0.1:1",
            ("ETCD_CERT_FILE", "x"),
            "ETCD_CERT_FILE needs --key-file",
        ),
        ("", ("ETCD_HEARTBEAT_INTERVAL", "900"), "5 times ETCD_HEARTBEAT_INTERVAL"),
    ] {
        let error = load_with(line, &[variable]).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn flags_without_effect_are_logged_unless_default() {
    let line = "--backend-batch-limit 7 --max-snapshots 5 --backend-batch-interval 0s --snapshot";
    let notices = config(line).notices;
    assert_eq!(notices.len(), 2, "{notices:?}");
    assert!(notices[0].starts_with("--backend-batch-limit has no effect: "));
    assert!(notices[1].starts_with("--snapshot has no effect: "));
    assert!(config("--unsafe-no-fsync=false --auth-token=simple").notices.is_empty());
}

#[test]
fn experimental_flags_set_their_successors() {
    let line = "--experimental-initial-corrupt-check --experimental-corrupt-check-time 7s \
                --experimental-compact-hash-check-enabled --feature-gates CompactHashCheck=false \
                --experimental-max-learners 5 --max-learners 3 --feature-gates AllBeta=false";
    let config = load_with(line, &[("ETCD_EXPERIMENTAL_WARNING_APPLY_DURATION", "9s")]).unwrap();
    let CorruptionChecks { at_start, interval, after_compactions, .. } = config.monitor.corruption;
    assert_eq!((at_start, interval, after_compactions), (true, Some(Duration::from_secs(7)), None));
    assert_eq!((config.monitor.warning_apply.as_secs(), config.membership.learners_max), (9, 3));
    let expected = "--experimental-corrupt-check-time is deprecated; use --corrupt-check-time";
    assert!(config.notices.iter().any(|notice| notice == expected), "{:?}", config.notices);
    for flag in flags::FLAGS.iter() {
        let flags::Support::Renamed(successor) = flag.support else { continue };
        match flags::Flag::named(successor) {
            Some(successor) => assert_eq!(flag.default(), successor.default(), "{}", flag.name),
            None => assert!(config.monitor.features.iter().any(|gate| gate.name == successor)),
        }
    }
}

#[test]
fn huge_limits_are_lowered_with_a_warning() {
    for bytes in ["134217729", "1073741824", "1Gi", "9223372036854775807"] {
        let config = load_with("", &[("ETCD_MAX_REQUEST_BYTES", bytes)]).unwrap();
        assert_eq!(config.limits.request_bytes_max, 128 << 20);
        let warning = "ETCD_MAX_REQUEST_BYTES must be at most 134217728; using 134217728";
        assert!(config.notices.iter().any(|notice| notice == warning), "{:?}", config.notices);
    }
    assert!(!config("--max-request-bytes 134217728").notices.concat().contains("at most"));
    assert_eq!(config("--max-txn-ops 4294967295").limits.txn_ops_max, 2_147_483_647);
}

#[test]
fn misnamed_join_stops_only_a_member_that_would_be_alone() {
    let url = "http://a:2380";
    for (line, value, is_refused) in [
        ("", url, true),
        ("", "https://a:2380/, https://b:2380", true),
        ("", "a:2380", true),
        ("--name d --initial-cluster d=http://localhost:2380", url, true),
        ("--initial-cluster default=http://127.0.0.1:2380", url, true),
        ("", "true", false),
        ("--join http://a:2380", url, false),
        ("--initial-cluster default=http://localhost:2380,a=http://a:2380", url, false),
        ("--initial-cluster default=http://127.0.0.1:2380,a=http://a:2380", url, false),
        ("--discovery-srv x", url, false),
        ("--discovery-endpoints x:1 --discovery-token x", url, false),
    ] {
        let Config { join: JoinConfig { mistakes, .. }, notices, .. } =
            load_with(line, &[("ETCD_JOIN", value)]).unwrap();
        assert_eq!(!mistakes.is_empty(), is_refused, "{line} {value}");
        assert!(notices[0].ends_with("ETCD_JOIN; did you mean QUORATE_JOIN?"), "{notices:?}");
    }
    let beside_file = load_file("name: d", "", &[("ETCD_JOIN", url)]).unwrap();
    assert!(beside_file.check_first_start().is_err());
}

#[test]
fn variable_with_the_wrong_prefix_gets_a_hint() {
    for (given, meant) in [
        ("ETCD_START_DIR", "QUORATE_START_DIR"),
        ("ETCD_QUORATE_CACHE_BYTES", "QUORATE_CACHE_BYTES"),
        ("QUORATE_NAME", "ETCD_NAME"),
    ] {
        let notices = load_with("", &[(given, "x")]).unwrap().notices;
        assert!(notices[0].ends_with(&format!("{given}; did you mean {meant}?")), "{notices:?}");
    }
}

/// Returns the variable's name with each kind of typo at each letter of the flag's name.
fn with_typos(variable: &str) -> Vec<String> {
    let start = variable.find('_').unwrap() + 1;
    let mut names = Vec::new();
    for at in start..variable.len() {
        let (head, tail) = variable.split_at(at);
        let (letter, rest) = tail.split_at(1);
        names.extend([
            format!("{head}{rest}"),
            format!("{head}{letter}{tail}"),
            format!("{head}Z{rest}"),
        ]);
        names.extend(
            rest.split_at_checked(1).map(|(next, rest)| format!("{head}{next}{letter}{rest}")),
        );
    }
    names.retain(|name| name != variable);
    names
}

#[test]
fn every_near_miss_of_a_deciding_variable_is_refused() {
    for (variable, value) in [
        ("ETCD_INITIAL_CLUSTER", "default=http://a:1,b=http://b:1"),
        ("ETCD_INITIAL_CLUSTER_STATE", "existing"),
        ("ETCD_INITIAL_CLUSTER_TOKEN", "t"),
        ("ETCD_INITIAL_ADVERTISE_PEER_URLS", "http://a:1"),
        ("ETCD_DISCOVERY_SRV", "a.test"),
        ("ETCD_DISCOVERY_ENDPOINTS", "a:1"),
        ("QUORATE_JOIN", "http://a:1"),
        ("QUORATE_START_DIR", "s"),
        ("ETCD_NAME", "a"),
        ("ETCD_DATA_DIR", "d"),
        ("ETCD_WAL_DIR", "w"),
        ("ETCD_CONFIG_FILE", "f"),
        ("ETCD_CERT_FILE", "c"),
        ("ETCD_TRUSTED_CA_FILE", "a"),
        ("ETCD_PEER_TRUSTED_CA_FILE", "a"),
        ("ETCD_CLIENT_CERT_AUTH", "true"),
        ("ETCD_PEER_AUTO_TLS", "true"),
        ("ETCD_AUTH_TOKEN", "jwt,sign-method=RS256"),
    ] {
        let (prefix, rest) = variable.split_once('_').unwrap();
        let other = if prefix == "ETCD" { "QUORATE" } else { "ETCD" };
        let styles = [other, "QUORATE_ETCD", "ECTD", "QUORTE", "\u{feff}ETCD"];
        let styles = styles.map(|prefix| format!("{prefix}_{rest}"));
        let more = [variable.to_lowercase(), variable.replace('_', "-"), format!("{variable} ")];
        for name in with_typos(variable).into_iter().chain(styles).chain(more) {
            let started = load_with("", &[(&name, value)]).and_then(|it| it.check_first_start());
            let error = started.expect_err(&name).to_string();
            assert!(error.contains(&format!("did you mean {variable}?")), "{error}");
        }
    }
}

#[test]
fn near_miss_only_warns_if_it_decides_nothing() {
    for (line, name, value) in [
        ("--data-dir d", "QUORATE_DATA_DIR", "other"),
        ("--data-dir d", "QUORATE_NAME", "a"),
        ("--join http://a:1", "ETCD_INITAL_CLUSTER", "a=http://a:1"),
        ("--join http://a:1", "ETCD_CLUSTER_STATE", "existing"),
        ("", "QUORATE_INITIAL_CLUSTER_STATE", "new"),
        ("", "QUORATE_CLIENT_CERT_AUTH", "false"),
        ("", "QUORATE_MAX_WALS", "7"),
        ("--bcrypt-cost 11", "QUORATE_BCRYPT_COST", "12"),
    ] {
        let config = load_with(line, &[(name, value)]).unwrap();
        assert_eq!(config.check_first_start(), Ok(()), "{name}");
        assert!(config.notices[0].contains("did you mean"), "{:?}", config.notices);
    }
}

#[test]
fn variables_of_other_programs_stop_no_start() {
    // The links of Services that are named like flags, as the kubelet writes them.
    for (_, variable) in member_variables() {
        let (head, _) = variable.rsplit_once('_').unwrap();
        for service in [head, &variable] {
            for (end, value) in [
                ("SERVICE_HOST", "10.0.0.1"),
                ("SERVICE_PORT", "2379"),
                ("SERVICE_PORT_CLIENT", "2379"),
                ("PORT", "tcp://10.0.0.1:2379"),
                ("PORT_2379_TCP_ADDR", "10.0.0.1"),
            ] {
                let name = format!("{service}_{end}");
                if name != "ETCD_SOCKET_REUSE_PORT" {
                    let config = load_with("", &[(&name, value)]).unwrap();
                    assert!(config.notices.is_empty() && config.join.mistakes.is_empty(), "{name}");
                }
            }
        }
    }
    // Images of etcd, its clients, scripts, and Quorate's other programs.
    let names = "ETCD_VERSION ETCD_UNSUPPORTED_ARCH ETCD_BASE_DIR ETCD_BIN_DIR ETCD_CONF_DIR ETCD_CONF_FILE ETCD_TMP_DIR \
                 ETCD_VOLUME_DIR ETCD_DAEMON_USER ETCD_CLUSTER_DOMAIN ETCD_ROOT_PASSWORD ETCD_ON_K8S ETCD_IMAGE ETCD_HOME \
                 ETCD_ENDPOINTS ETCD_CA_CERT_FILE ETCD_CACERT ETCD_CERT ETCD_KEY ETCD_NAMESPACE ETCD_LOCK_KEY ETCD2_DATA_DIR \
                 ETCDCTL_CERT_FILE ETCDCTL_DATA_DIR ETCDCTL_DISCOVERY_SRV DATA_DIR NAME QUORATE_CLIENT_DIR \
                 QUORATE_BACKUP_KEY_FILE QUORATE_CONTEXT QUORATE_IMAGE";
    for name in names.split_whitespace() {
        let started = load_with("", &[(name, "x")]).and_then(|config| config.check_first_start());
        assert_eq!(started, Ok(()), "{name}");
    }
}

#[test]
fn ignored_key_or_flag_that_decides_stops_a_first_start() {
    for (text, line, is_refused) in [
        ("initial_cluster: a=http://a:1", "", true),
        ("initialCluster: a=http://a:1", "", true),
        ("inital-cluster: [a=http://a:1]", "", true),
        ("datadir: d", "", true),
        ("data: {dir: d}", "", true),
        ("etcd: {data-dir: d}", "", true),
        ("name: a\n---\ndata-dir: d", "", true),
        ("name: a", "--data-dir d", true),
        ("name: a", "--initial-cluster a=http://a:1", true),
        ("initial_cluster_token: t", "", true),
        ("data-dir: d", "--data-dir other --name a", false),
        (
            "data-dir: d",
            "--initial-cluster-token t --initial-advertise-peer-urls http://a:1",
            false,
        ),
        ("data-dir: d\ndata_dir: other", "", false),
        ("max_wals: 7", "", false),
    ] {
        let config = load_file(text, line, &[]).unwrap();
        assert_eq!(config.check_first_start().is_err(), is_refused, "{text} {line}");
    }
    assert!(load_file("client-transport-security: {auto-tsl: true}", "", &[]).is_err());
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

/// The server must be safe even if the data directory is emptied after `cli::discovery` has looked at it.
#[test]
fn unchecked_members_neither_form_nor_join() {
    for line in [
        "--initial-cluster x",
        "--initial-cluster other=http://x:1",
        "--initial-cluster default=http://x:1,b=http://x:2",
        "--discovery-srv x",
        "--discovery-endpoints x:1 --discovery-token x",
    ] {
        let Config { cluster, join, .. } = config(line);
        assert!(join.first_start.is_some() && join.urls.is_empty() && !cluster.is_new, "{line}");
    }
}

/// Loads a configuration file, which the messages call `F`.
fn load_file(
    text: impl AsRef<[u8]>,
    line: &str,
    env: &[(&str, &str)],
) -> Result<Config, ConfigError> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, text).unwrap();
    let path = file.path().to_str().unwrap();
    let mut config = load_with(&format!("--config-file {path} {line}"), env)
        .map_err(|error| ConfigError(error.0.replace(path, "F")))?;
    config.notices.iter_mut().for_each(|notice| *notice = notice.replace(path, "F"));
    Ok(config)
}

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

/// Both ports demand certificates. `CLIENT` and `PEER` stand for more keys of their sections.
const SECURED: &str = "listen-client-urls: https://127.0.0.1:1\nadvertise-client-urls: https://a:1\n\
                       listen-peer-urls: https://127.0.0.1:2\n\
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
fn all_faults_are_reported_at_once() {
    let text = "max-wals: many\nheartbeat-interval: 0\nmax-txn-ops: 0\nmax-request-bytes: 0\nca-file: a\n\
                listen-peer-urls: https://127.0.0.1:2\npeer-transport-security: {cert-file: /missing}\n\
                listen-client-urls: nowhere\nclient-transport-security: {client-cert-auth: true}";
    let env = [("QUORATE_CACHE_BYTES", "x")];
    let error = load_file(text, "--quorate-client-threads 99", &env).unwrap_err().to_string();
    let expected = [
        "the configuration has 10 faults:",
        "max-wals (F line 1) is invalid",
        // The invalid URL may be meant for TLS, so line 9 is no fault yet.
        "listen-client-urls (F line 8) is invalid",
        "for QUORATE_CACHE_BYTES",
        "ca-file (F line 5) is no setting",
        "--quorate-client-threads must be",
        "needs peer-transport-security.key-file",
        "heartbeat-interval (F line 2) must be",
        "max-txn-ops (F line 3) must be",
        "max-request-bytes (F line 4) must be",
        "names /missing",
    ];
    assert!(error.lines().zip(expected).all(|(line, part)| line.contains(part)), "{error}");
}

#[test]
fn copied_name_does_not_join_by_the_list() {
    let config = config(
        "--initial-cluster-state existing --initial-cluster default=http://a:1,b=http://b:1 \
         --initial-advertise-peer-urls http://10.0.0.1:1",
    );
    assert!(config.join.first_start.is_some(), "the addresses are compared");
}

#[test]
fn only_the_flag_and_the_operator_decide_early_compaction_in_advance() {
    const OPERATOR: &str = "--start-dir s --join http://a:2380 --auto-compaction-retention 1h";
    for (line, variable, expected) in [
        ("", None, None),
        ("--auto-compaction-retention 1h", None, None),
        ("--auto-compaction-retention 1h", Some("false"), Some(false)),
        ("--quorate-compact-when-full=false", None, Some(false)),
        ("--quorate-compact-when-full", None, Some(true)),
        (OPERATOR, None, Some(false)),
        (OPERATOR, Some("true"), Some(true)),
    ] {
        let env = Vec::from_iter(variable.map(|value| ("QUORATE_COMPACT_WHEN_FULL", value)));
        let config = load_with(line, &env).unwrap();
        assert_eq!(config.storage.compacts_when_full, expected, "{line} {variable:?}");
    }
}

#[test]
fn only_a_written_false_keeps_the_alarm_of_a_member() {
    for (line, expected) in [
        ("", AutoDisarm::OfMembers),
        ("--quorate-compact-when-full=false", AutoDisarm::OfMembers),
        ("--start-dir s --join http://a:2380", AutoDisarm::OfMembers),
        ("--quota-auto-disarm", AutoDisarm::AlsoUnknown),
        ("--quorate-compact-when-full", AutoDisarm::AlsoUnknown),
        ("--quorate-compact-when-full --quota-auto-disarm=false", AutoDisarm::Off),
    ] {
        assert_eq!(config(line).storage.auto_disarm, expected, "{line}");
    }
}

#[test]
fn early_compaction_shortens_only_the_default_progress_interval() {
    for (line, expected_s) in [
        ("", [600, 5]),
        ("--auto-compaction-retention 1h", [600, 5]),
        ("--quorate-compact-when-full=false", [600, 600]),
        ("--quorate-compact-when-full", [5, 5]),
        ("--quorate-compact-when-full --watch-progress-notify-interval=10m", [600, 600]),
        ("--experimental-watch-progress-notify-interval=1m", [60, 60]),
    ] {
        let ProgressInterval { usual, after_early_compaction } =
            config(line).monitor.watch_progress_interval;
        assert_eq!([usual.as_secs(), after_early_compaction.as_secs()], expected_s, "{line}");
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
fn retention_has_the_unit_of_its_mode() {
    for (line, expected) in [
        ("--auto-compaction-retention 0s", AutoCompaction::Off),
        ("--auto-compaction-retention 2", AutoCompaction::Periodic(Duration::from_secs(7200))),
        ("--auto-compaction-retention 5m", AutoCompaction::Periodic(Duration::from_secs(300))),
        ("--auto-compaction-mode revision", AutoCompaction::Off),
        (
            "--auto-compaction-mode revision --auto-compaction-retention 1000",
            AutoCompaction::Revision(1000),
        ),
    ] {
        assert_eq!(config(line).auto_compaction, expected, "{line}");
    }
}

#[test]
fn zero_and_negative_limits_are_those_of_etcd() {
    let config = config(
        "--quota-backend-bytes -1 --max-wals 0 --grpc-keepalive-interval 0 --max-concurrent-streams 0",
    );
    assert_eq!(config.storage.quota_bytes, None);
    assert_eq!(config.storage.wals_max, None);
    assert_eq!(config.listen.http2.keepalive_interval, None);
    assert_eq!(config.listen.http2.concurrent_streams_max, u32::MAX);
}

#[test]
fn only_lease_checkpoints_can_be_switched() {
    assert!(config("").raft.lease_checkpoint);
    assert!(!config("--feature-gates LeaseCheckpoint=false").raft.lease_checkpoint);
    assert_eq!(config("--feature-gates LeaseCheckpointPersist=false").notices.len(), 1);
}

#[test]
fn version_begins_with_the_lines_of_etcd() {
    let text = parse("--version").unwrap_err().to_string();
    for word in ["version", "-v"] {
        assert_eq!(parse(word).unwrap_err().to_string(), text);
    }
    let starts = ["etcd Version: 3.7.3", "Git SHA: ", "Go Version: ", "Go OS/Arch: ", "quorate "];
    assert_eq!(text.lines().count(), starts.len(), "{text}");
    assert!(text.lines().zip(starts).all(|(line, start)| line.starts_with(start)), "{text}");
}

#[test]
fn help_shows_working_flags_first_and_names_all() {
    let help = parse("--help").unwrap_err().to_string();
    assert_eq!(parse("help").unwrap_err().to_string(), help);
    let of_save = parse("help snapshot save").unwrap_err().to_string();
    assert!(of_save.contains("quorate snapshot save"), "{of_save}");
    assert!(help.lines().all(|line| line.len() <= 100), "{help}");
    let (works, rest) = help.split_once("Options of etcd without effect").unwrap();
    for flag in flags::FLAGS.iter() {
        let is_used = matches!(flag.support, flags::Support::Used(_));
        let named = if is_used {
            works.contains(&format!("--{}", flag.name))
        } else {
            rest.contains(flag.name)
        };
        assert!(named, "--{}: {help}", flag.name);
        // Panics unless the default is a value of the flag's kind.
        flag.default();
    }
}
