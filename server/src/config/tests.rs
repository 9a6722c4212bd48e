//! Command lines and environments: the configuration they give, and the errors that refuse them.

use std::path::Path;
use std::time::Duration;

use super::*;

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
        ("extra", "unrecognized subcommand 'extra'"),
        ("start", "`quorate` without a subcommand starts a member"),
        ("get", "clients use `quorate ctl get`"),
        ("--port 6380", "a similar argument exists: '--listen-client-urls'"),
        ("--pre-vote false", "the subcommand 'false' cannot be used with '--pre-vote"),
        ("--pre-vote=maybe", "expected true or false"),
        ("--quota-backend-bytes 8G", "expected a whole number"),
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
        ("--max-request-bytes 134217729", "must be from 1 to 134217728"),
        ("--quorate-cache-bytes 7", "--quorate-cache-bytes must be at least 1048576"),
        ("--listen-client-urls http://127.0.0.1:1", "--advertise-client-urls is required when"),
        ("--listen-peer-urls https://127.0.0.1:1", "needs --peer-cert-file and --peer-key-file"),
        (
            "--listen-metrics-urls http://127.0.0.1:2379",
            "--listen-metrics-urls has the address 127.0.0.1:2379, which --listen-client-urls has too",
        ),
        ("--auto-compaction-retention x", "because --auto-compaction-mode is periodic"),
        ("--wal-dir a --data-dir a", "must not be the same as --data-dir"),
        ("--unsafe-no-fsync", "is not supported: an acknowledged write is always on disk"),
        ("--feature-gates Nope=true", "--feature-gates has \"Nope=true\", which is not"),
        ("--feature-gates AllAlpha=true", "AllAlpha=true is not supported yet"),
        ("--distributed-tracing-sampling-rate 1000001", "must be at most 1000000"),
        ("--initial-cluster x", "--initial-cluster is invalid: \"x\" does not have the form"),
        ("--initial-cluster default=http://x:1", "same URLs as --initial-advertise-peer-urls"),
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
        ("", ("ETCD_CERT_FILE", "x"), "ETCD_CERT_FILE needs --key-file"),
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
