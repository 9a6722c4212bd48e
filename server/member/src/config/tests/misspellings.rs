//! A misspelled setting stops a start only if it decides which cluster the member belongs to.

use super::*;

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
