//! The defaults, the syntax and the limits of flags and environment variables.

use super::*;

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
fn end_of_the_help_names_each_flag_without_effect() {
    let help = unsupported_flags_help();
    for flag in flags::FLAGS.iter() {
        let is_used = matches!(flag.support, flags::Support::Used(_));
        assert!(is_used || help.contains(flag.name), "--{}: {help}", flag.name);
        // Panics unless the default is a value of the flag's kind.
        flag.default();
    }
    let shown = member_args().filter(|arg| !arg.is_hide_set()).count();
    let used = flags::FLAGS.iter().filter(|flag| matches!(flag.support, flags::Support::Used(_)));
    assert_eq!(shown, used.count());
}

#[test]
fn size_without_its_unit_draws_a_warning() {
    for flag in flags::FLAGS.iter().filter(|flag| flag.name.ends_with("-bytes")) {
        let name = flag.name;
        let texts = match load_with(&format!("--{name} 8"), &[]) {
            Ok(config) => config.notices,
            Err(refusal) => vec![refusal.0],
        };
        let names_unit =
            |text: &String| text.contains("is only 8 bytes") || text.contains("(1 MiB)");
        assert!(texts.iter().any(names_unit), "--{name}: {texts:?}");
        assert_eq!(config(&format!("--{name} 8Mi")).notices, Vec::<String>::new());
    }
    assert!(config("--quota-backend-bytes 8192").notices[0].ends_with("as in 8Gi"));
    assert!(config("--quota-backend-bytes -1 --quorate-window-bytes 0").notices.is_empty());
}

#[test]
fn time_in_another_unit_draws_a_warning() {
    for (line, warning) in [
        ("--auto-compaction-retention 3600", "keeps 3600 hours of history"),
        ("--heartbeat-interval 1 --election-timeout 5", "is only 5 milliseconds"),
    ] {
        let notices = config(line).notices;
        assert!(notices.iter().any(|notice| notice.contains(warning)), "{line}: {notices:?}");
    }
    for line in [
        "--auto-compaction-retention 72",
        "--auto-compaction-retention 3600h",
        "--auto-compaction-mode revision --auto-compaction-retention 3600",
        "--heartbeat-interval 10 --election-timeout 50",
    ] {
        assert_eq!(config(line).notices, Vec::<String>::new(), "{line}");
    }
}
