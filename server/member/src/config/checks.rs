//! Turns the settings into a [`Config`], and refuses settings that contradict each other.

use std::path::PathBuf;
use std::time::Duration;

use quorate_base::process_memory;
use tracing::level_filters::LevelFilter;

use super::settings::Settings;
use super::{
    AutoCompaction, AutoDisarm, CLIENT_THREADS_MAX, Config, ConfigError, CorruptionChecks,
    FeatureGate, Http2Config, LimitConfig, ListenAddr, ListenConfig, MemberConfig,
    MembershipConfig, MonitorConfig, ProgressInterval, RaftConfig, StorageConfig, TlsConfig,
    WhenCutOff, backend_quota, features, first_start, mistakes, tls, value,
};
use crate::telemetry::{LogConfig, LogDialect, LogFormat, LogOutput, Rotation, TraceConfig};

/// Above this quota etcd warns, and so does Quorate.
const QUOTA_BYTES_USUAL_MAX: u64 = 8 << 30;
const REQUEST_BYTES_USUAL_MAX: usize = 10 << 20;
/// The largest value of `--max-request-bytes`. One record of the log holds a whole request.
pub const REQUEST_BYTES_MAX: usize = 128 << 20;
/// A smaller size for requests or buffers has probably lost its unit.
const BUFFER_BYTES_USUAL_MIN: u64 = 4 << 10;
const CACHE_BYTES_MIN: u64 = 1 << 20;
/// Below this memory limit, the default buffers of the store shrink in proportion.
const FULL_BUFFERS_MEMORY_BYTES: u64 = 512 << 20;
const CLIENT_THREADS_DEFAULT_MAX: usize = 8;
const SAMPLING_RATE_MAX: u32 = 1_000_000;
const ELECTION_MS_MAX: u64 = 50_000;
/// A shorter election timeout was probably meant in seconds.
const ELECTION_MS_USUAL_MIN: u64 = 50;
/// A retention of so many hours without a unit was probably meant in seconds or in revisions.
const RETENTION_HOURS_UNUSUAL: u32 = 1000;
const HEARTBEATS_PER_ELECTION_MIN: u64 = 5;
const WARNING_UNARY_REQUEST_DEFAULT: Duration = Duration::from_millis(300);
const COMPACT_WHEN_FULL: &str = "quorate-compact-when-full";
const WATCH_PROGRESS_INTERVAL_DEFAULT: Duration = Duration::from_secs(600);
/// Replaces that default with `--quorate-compact-when-full=true`, or from the first early compaction on.
const WATCH_PROGRESS_INTERVAL_SHORT_HISTORY: Duration = Duration::from_secs(5);
const WATCH_PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Returns the configuration, or all its faults.
///
/// A check records its fault in `settings`, and goes on with any value. No such value leaves this function.
pub(super) fn config(settings: Settings) -> Result<Config, Vec<String>> {
    let (config, faults) = config_and_faults(settings)?;
    if faults.is_empty() { Ok(config) } else { Err(faults) }
}

/// Returns the configuration even if it has faults. Fails only if the configuration file cannot be read.
pub(super) fn config_and_faults(
    mut settings: Settings,
) -> Result<(Config, Vec<String>), Vec<String>> {
    if settings.lacks_file {
        return Err(settings.into_faults());
    }
    let notices = std::mem::take(&mut settings.notices);
    let config = read(&settings, notices);
    if !settings.has_faults() {
        return Ok((config, Vec::new()));
    }
    tls::check_files_exist(&settings);
    Ok((config, settings.into_faults()))
}

fn read(settings: &Settings, mut notices: Vec<String>) -> Config {
    let features = features::read(settings, &mut notices);
    warn_of_large_limits(settings, &mut notices);
    warn_of_missing_units(settings, &mut notices);
    warn_of_time_units(settings, &mut notices);
    let (cluster, mut join) = first_start::read(settings, &mut notices);
    let mut listen = listen(settings);
    let member = member(settings, &mut notices);
    join.mistakes = mistakes::find(settings, &member, first_start::names_others(settings));
    listen.tls = tls::read(settings, &member.data_dir, &cluster, &mut notices);
    let auto_compaction = settings.keep(auto_compaction(settings)).unwrap_or(AutoCompaction::Off);
    let storage = storage(settings);
    Config {
        member,
        join,
        cluster,
        membership: MembershipConfig {
            strict_check: settings.flag("strict-reconfig-check"),
            learners_max: usize::try_from(settings.number("max-learners")).unwrap_or(usize::MAX),
        },
        raft: raft(settings, features::is_on(&features, "LeaseCheckpoint")),
        listen,
        limits: limits(settings, &mut notices),
        auto_compaction,
        log: log(settings, &mut notices),
        traces: settings.keep(traces(settings)).flatten(),
        monitor: MonitorConfig {
            extensive_metrics: has_extensive_metrics(settings, &mut notices),
            warning_unary_request: match settings.duration("warning-unary-request-duration") {
                Duration::ZERO => WARNING_UNARY_REQUEST_DEFAULT,
                time => time,
            },
            watch_progress_interval: watch_progress_interval(settings, &storage, &mut notices),
            warning_apply: settings.duration("warning-apply-duration"),
            corruption: corruption_checks(settings, &features),
            features,
        },
        storage,
        notices,
    }
}

fn has_extensive_metrics(settings: &Settings, notices: &mut Vec<String>) -> bool {
    let detail = settings.text("metrics");
    if !matches!(detail, "basic" | "extensive") {
        notices
            .push(format!("{} must be basic or extensive; using basic", settings.label("metrics")));
    }
    detail == "extensive"
}

fn warn_of_large_limits(settings: &Settings, notices: &mut Vec<String>) {
    if settings.number("max-request-bytes") > REQUEST_BYTES_USUAL_MAX as u64 {
        let label = settings.label("max-request-bytes");
        notices.push(format!("{label} is above 10 MiB: large requests delay all others"));
    }
    if u64::try_from(settings.integer("quota-backend-bytes")).unwrap_or(0) > QUOTA_BYTES_USUAL_MAX {
        let label = settings.label("quota-backend-bytes");
        notices.push(format!("{label} is above 8 GiB, the largest quota that etcd recommends"));
    }
}

/// Warns of a size that is too small for any use, such as the 8 of a user who means 8 GiB.
fn warn_of_missing_units(settings: &Settings, notices: &mut Vec<String>) {
    let quota_bytes = u64::try_from(settings.integer("quota-backend-bytes")).unwrap_or(0);
    let mut check = |name, bytes, usual_min, example| {
        notices.extend(value::unit_warning(settings.label(name), bytes, usual_min, example));
    };
    check("quota-backend-bytes", quota_bytes, backend_quota::QUOTA_BYTES_USUAL_MIN, "8Gi");
    for (name, example) in [
        ("max-request-bytes", "2Mi"),
        ("quorate-window-bytes", "8Mi"),
        ("quorate-client-bytes", "512Mi"),
    ] {
        check(name, settings.number(name), BUFFER_BYTES_USUAL_MIN, example);
    }
}

/// Warns of a plain number that only makes sense in another unit of time than that of its flag.
fn warn_of_time_units(settings: &Settings, notices: &mut Vec<String>) {
    const RETENTION: &str = "auto-compaction-retention";
    if settings.text("auto-compaction-mode") == "periodic"
        && let Ok(hours) = settings.text(RETENTION).parse::<u32>()
        && hours >= RETENTION_HOURS_UNUSUAL
    {
        notices.push(format!(
            "{} keeps {hours} hours of history; if you meant less, add a unit, as in 30m, or set {} to revision; \
             otherwise write {hours}h",
            settings.label(RETENTION),
            settings.label("auto-compaction-mode")
        ));
    }
    let election_ms = settings.number("election-timeout");
    if election_ms < ELECTION_MS_USUAL_MIN {
        notices.push(format!(
            "{} is only {election_ms} milliseconds; if you meant seconds, multiply it and {} by 1000",
            settings.label("election-timeout"),
            settings.label("heartbeat-interval")
        ));
    }
}

fn corruption_checks(settings: &Settings, features: &[FeatureGate]) -> CorruptionChecks {
    let time = |name| Some(settings.duration(name)).filter(|time| !time.is_zero());
    let is_on = |name| features::is_on(features, name);
    CorruptionChecks {
        divergence: settings.flag("quorate-divergence-check"),
        at_start: is_on("InitialCorruptCheck"),
        interval: time("corrupt-check-time"),
        after_compactions: time("compact-hash-check-time").filter(|_| is_on("CompactHashCheck")),
    }
}

fn watch_progress_interval(
    settings: &Settings,
    storage: &StorageConfig,
    notices: &mut Vec<String>,
) -> ProgressInterval {
    const NAME: &str = "watch-progress-notify-interval";
    let interval = settings.duration(NAME);
    if !settings.is_default(NAME) && !interval.is_zero() {
        if interval < WATCH_PROGRESS_INTERVAL_MIN {
            notices.push(format!("{} must be at least 100ms; using 100ms", settings.label(NAME)));
        }
        return ProgressInterval::fixed(interval.max(WATCH_PROGRESS_INTERVAL_MIN));
    }
    // An idle watch resumes from the last revision that it was told. A flood may compact that revision within seconds, and
    // the client would then have to list all its keys again.
    let short = WATCH_PROGRESS_INTERVAL_SHORT_HISTORY;
    if settings.flag(COMPACT_WHEN_FULL) {
        ProgressInterval::fixed(short)
    } else if storage.compacts_when_full == Some(false) {
        ProgressInterval::fixed(WATCH_PROGRESS_INTERVAL_DEFAULT)
    } else {
        ProgressInterval { usual: WATCH_PROGRESS_INTERVAL_DEFAULT, after_early_compaction: short }
    }
}

fn member(settings: &Settings, notices: &mut Vec<String>) -> MemberConfig {
    let name = settings.text("name").to_owned();
    if name.is_empty() || name.contains([',', '=']) {
        let rule = "must not be empty, and must not contain a comma or an equals sign";
        settings.refuse("name", rule);
    }
    let data_dir = match settings.text("data-dir") {
        text if settings.is_default("data-dir") || text.is_empty() => format!("{name}.etcd"),
        text => text.to_owned(),
    };
    let data_dir = PathBuf::from(data_dir);
    let wal_dir = Some(settings.text("wal-dir")).filter(|t| !t.is_empty()).map(PathBuf::from);
    if wal_dir.as_ref() == Some(&data_dir) {
        let rule = format!("must not be the same as {}", settings.label("data-dir"));
        settings.refuse("wal-dir", &rule);
    }
    if !settings.is_default("listen-client-urls") && settings.is_default("advertise-client-urls") {
        let advice = "give the URLs at which clients reach this member";
        if !settings.has_file {
            let listen = settings.label("listen-client-urls");
            let rule = format!("is required when {listen} is set: {advice}");
            settings.refuse("advertise-client-urls", &rule);
        }
        // etcd checks only its command line.
        notices.push(format!("advertise-client-urls defaults to http://localhost:2379; {advice}"));
    }
    let advertise_client_urls = settings.urls("advertise-client-urls").to_vec();
    let force_new_cluster = settings.flag("force-new-cluster");
    let migrate = settings.flag("quorate-migrate");
    let auth = settings.keep(super::auth::read(settings, notices)).unwrap_or_default();
    MemberConfig {
        name,
        data_dir,
        wal_dir,
        advertise_client_urls,
        force_new_cluster,
        migrate,
        drops_v2: settings.flag("quorate-drop-v2"),
        avoids_slow_disks: settings.flag("quorate-avoid-slow-disks"),
        when_cut_off: match settings.text("quorate-when-cut-off") {
            "wait" => WhenCutOff::Wait,
            "disconnect" => WhenCutOff::Disconnect,
            _ => WhenCutOff::Refuse,
        },
        auth,
    }
}

fn raft(settings: &Settings, lease_checkpoint: bool) -> RaftConfig {
    let heartbeat_ms = settings.number("heartbeat-interval");
    let election_ms = settings.number("election-timeout");
    if heartbeat_ms == 0 {
        settings.refuse("heartbeat-interval", "must be at least 1 (millisecond)");
    }
    if election_ms > ELECTION_MS_MAX {
        let rule = format!("must be at most {ELECTION_MS_MAX} (milliseconds)");
        settings.refuse("election-timeout", &rule);
    }
    if election_ms < heartbeat_ms.saturating_mul(HEARTBEATS_PER_ELECTION_MIN) {
        let rule = format!(
            "must be at least {HEARTBEATS_PER_ELECTION_MIN} times {}, which is {heartbeat_ms}",
            settings.label("heartbeat-interval")
        );
        settings.refuse("election-timeout", &rule);
    }
    RaftConfig {
        heartbeat: Duration::from_millis(heartbeat_ms),
        election_ticks: u32::try_from(election_ms / heartbeat_ms.max(1)).unwrap_or(u32::MAX),
        pre_vote: settings.flag("pre-vote"),
        lease_checkpoint,
    }
}

fn listen(settings: &Settings) -> ListenConfig {
    for name in ["listen-client-urls", "listen-peer-urls"] {
        if settings.urls(name).is_empty() {
            settings.refuse(name, "must have at least one URL");
        }
    }
    let mut known: Vec<(&str, ListenAddr, bool)> = Vec::new();
    let mut addrs = |name| {
        let mut addrs = Vec::new();
        for url in settings.urls(name) {
            let invalid = |why| settings.error(name, &format!("cannot be listened on: {why}"));
            let Some(addr) = settings.keep(url.listen_addr().map_err(invalid)) else { continue };
            // One listener serves both schemes.
            if known.contains(&(name, addr.clone(), !url.is_tls())) {
                continue;
            }
            // The system chooses a free port for port 0, so each use gets its own.
            let is_same = |known: &ListenAddr| *known == addr && !addr.to_string().ends_with(":0");
            if let Some((other, ..)) = known.iter().find(|(_, known, _)| is_same(known)) {
                let rule =
                    format!("has the address {addr}, which {} has too", settings.label(other));
                settings.refuse(name, &rule);
            }
            known.push((name, addr.clone(), url.is_tls()));
            addrs.push(addr);
        }
        addrs
    };
    let client = addrs("listen-client-urls");
    let client_http = addrs("listen-client-http-urls");
    let metrics = addrs("listen-metrics-urls");
    let peer = addrs("listen-peer-urls");
    let streams_max = u32::try_from(settings.number("max-concurrent-streams"))
        .map_err(|_| settings.error("max-concurrent-streams", "must be below 2^32"));
    let streams_max = settings.keep(streams_max).unwrap_or_default();
    let interval = settings.duration("grpc-keepalive-interval");
    ListenConfig {
        client,
        client_http,
        metrics,
        peer,
        tls: TlsConfig::default(),
        reuse_port: settings.flag("socket-reuse-port"),
        client_bytes_max: usize::try_from(settings.number("quorate-client-bytes")).unwrap_or(0),
        client_threads: settings.keep(client_threads(settings)).unwrap_or_default(),
        http: super::http::read(settings),
        http2: Http2Config {
            // With a limit of 0 no call would ever be answered. As in etcd, 0 means no limit.
            concurrent_streams_max: if streams_max == 0 { u32::MAX } else { streams_max },
            keepalive_interval: Some(interval).filter(|interval| !interval.is_zero()),
            keepalive_timeout: settings.duration("grpc-keepalive-timeout"),
        },
    }
}

fn client_threads(settings: &Settings) -> Result<usize, ConfigError> {
    const NAME: &str = "quorate-client-threads";
    match usize::try_from(settings.number(NAME)) {
        Ok(0) => {
            // This count respects the CPU quota of the cgroup. The other cores serve Raft, the WAL and the flusher.
            let cores = std::thread::available_parallelism().map_or(1, usize::from);
            Ok((cores / 2).clamp(1, CLIENT_THREADS_DEFAULT_MAX))
        }
        Ok(threads) if threads <= CLIENT_THREADS_MAX => Ok(threads),
        _ => Err(settings.error(NAME, &format!("must be from 0 to {CLIENT_THREADS_MAX}"))),
    }
}

fn limits(settings: &Settings, notices: &mut Vec<String>) -> LimitConfig {
    let mut limit = |name, max: usize| {
        let number = usize::try_from(settings.number(name)).unwrap_or(usize::MAX);
        if number == 0 {
            settings.refuse(name, &format!("must be from 1 to {max}"));
        }
        // etcd takes any value, and people write a huge one to mean "no limit".
        if number > max {
            notices.push(format!("{} must be at most {max}; using {max}", settings.label(name)));
        }
        number.min(max)
    };
    LimitConfig {
        txn_ops_max: limit("max-txn-ops", i32::MAX as usize),
        request_bytes_max: limit("max-request-bytes", REQUEST_BYTES_MAX),
    }
}

/// Returns the part of a default buffer that a process with `memory_bytes` can afford.
pub(super) fn affordable_bytes(default_bytes: u64, memory_bytes: u64) -> u64 {
    let memory_bytes = memory_bytes.min(FULL_BUFFERS_MEMORY_BYTES);
    (default_bytes * memory_bytes / FULL_BUFFERS_MEMORY_BYTES).max(CACHE_BYTES_MIN)
}

fn storage(settings: &Settings) -> StorageConfig {
    let memory_bytes = process_memory::limit_bytes() as u64;
    let buffer_bytes = |name| match settings.is_default(name) {
        true => affordable_bytes(settings.number(name), memory_bytes),
        false => settings.number(name),
    };
    let cache_bytes = buffer_bytes("quorate-cache-bytes");
    if cache_bytes < CACHE_BYTES_MIN {
        let rule = format!("must be at least {CACHE_BYTES_MIN} (1 MiB)");
        settings.refuse("quorate-cache-bytes", &rule);
    }
    StorageConfig {
        wals_max: Some(settings.number("max-wals")).filter(|count| *count > 0),
        quota_bytes: backend_quota::of_flag(settings),
        quota_file: backend_quota::file(settings),
        prefix_quotas: super::quotas::source(settings),
        compresses: (!settings.is_default("quorate-compress"))
            .then(|| settings.flag("quorate-compress")),
        auto_disarm: auto_disarm(settings),
        compacts_when_full: compacts_when_full(settings),
        window_bytes: buffer_bytes("quorate-window-bytes"),
        cache_bytes,
    }
}

fn auto_disarm(settings: &Settings) -> AutoDisarm {
    const NAME: &str = "quota-auto-disarm";
    if !settings.flag(NAME) {
        AutoDisarm::Off
    } else if settings.is_default(NAME) && !settings.flag(COMPACT_WHEN_FULL) {
        AutoDisarm::OfMembers
    } else {
        AutoDisarm::AlsoUnknown
    }
}

fn compacts_when_full(settings: &Settings) -> Option<bool> {
    if !settings.is_default(COMPACT_WHEN_FULL) {
        Some(settings.flag(COMPACT_WHEN_FULL))
    } else {
        // The operator says "off" by omitting the variable.
        settings.is_set("start-dir").then_some(false)
    }
}

fn auto_compaction(settings: &Settings) -> Result<AutoCompaction, ConfigError> {
    const NAME: &str = "auto-compaction-retention";
    let text = settings.text(NAME);
    let number = text.parse::<u32>().ok();
    let (retention, rule) = if settings.text("auto-compaction-mode") == "periodic" {
        // A number without a unit counts hours.
        let hours = number.map(|hours| Duration::from_secs(3600 * u64::from(hours)));
        let time = hours.or_else(|| value::duration(text));
        (time.map(AutoCompaction::Periodic), "must be a duration like 5m, or a number of hours")
    } else {
        let revisions =
            quorate_proto::input::revision(text).ok().filter(|revisions| *revisions >= 0);
        (revisions.map(AutoCompaction::Revision), "must be a number of revisions")
    };
    match retention {
        Some(AutoCompaction::Periodic(Duration::ZERO) | AutoCompaction::Revision(0)) => {
            Ok(AutoCompaction::Off)
        }
        Some(retention) => Ok(retention),
        None => {
            let (mode, text) =
                (settings.label("auto-compaction-mode"), settings.text("auto-compaction-mode"));
            Err(settings.error(NAME, &format!("{rule}, because {mode} is {text}")))
        }
    }
}

fn log(settings: &Settings, notices: &mut Vec<String>) -> LogConfig {
    let mut outputs = Vec::new();
    for name in settings.text("log-outputs").split(',').map(str::trim) {
        let output = match name {
            "" => continue,
            // systemd connects standard error to the journal.
            "default" | "stderr" | "/dev/stderr" | "systemd/journal" => LogOutput::Stderr,
            "stdout" | "/dev/stdout" => LogOutput::Stdout,
            path => LogOutput::File(path.strip_prefix("file://").unwrap_or(path).into()),
        };
        if !outputs.contains(&output) {
            outputs.push(output);
        }
    }
    if outputs.is_empty() {
        outputs.push(LogOutput::Stderr);
    }
    settings.keep(rotate(settings, &mut outputs, notices));
    LogConfig {
        // etcd's levels panic and fatal are not used here: they log what `error` logs.
        level: settings.text("log-level").parse().unwrap_or(LevelFilter::ERROR),
        format: match settings.text("log-format") {
            "json" => LogFormat::Json,
            "console" => LogFormat::Console,
            _ => LogFormat::Auto,
        },
        dialect: match settings.flag("quorate-etcd-logs") {
            true => LogDialect::Etcd,
            false => LogDialect::Quorate,
        },
        outputs,
    }
}

/// Makes the file among `outputs` a rotated file, if the settings ask for it.
fn rotate(
    settings: &Settings,
    outputs: &mut [LogOutput],
    notices: &mut Vec<String>,
) -> Result<(), ConfigError> {
    const SWITCH: &str = "enable-log-rotation";
    const JSON: &str = "log-rotation-config-json";
    if !settings.flag(SWITCH) {
        if settings.is_set(JSON) {
            let (json, switch) = (settings.label(JSON), settings.label(SWITCH));
            notices.push(format!("{json} has no effect without {switch}"));
        }
        return Ok(());
    }
    let rotation = Rotation::from_json(settings.text(JSON)).map_err(|why| {
        settings.error(JSON, &format!("is invalid: {why}; write it like {{\"maxsize\": 100}}"))
    })?;
    let mut files = outputs.iter_mut().filter_map(|output| match output {
        LogOutput::File(path) => Some((path.clone(), output)),
        _ => None,
    });
    match (files.next(), files.next()) {
        (Some((path, output)), None) => *output = LogOutput::RotatedFile(path, rotation),
        (None, _) if settings.text("log-outputs").contains(',') => {
            notices.push(format!("{} has no effect: no output is a file", settings.label(SWITCH)));
        }
        _ => {
            let rule = format!("needs exactly one file in {}", settings.label("log-outputs"));
            return Err(settings.error(SWITCH, &rule));
        }
    }
    Ok(())
}

fn traces(settings: &Settings) -> Result<Option<TraceConfig>, ConfigError> {
    const ADDRESS: &str = "distributed-tracing-address";
    const RATE: &str = "distributed-tracing-sampling-rate";
    if !settings.flag("enable-distributed-tracing") {
        return Ok(None);
    }
    let rate = u32::try_from(settings.number(RATE)).ok().filter(|rate| *rate <= SAMPLING_RATE_MAX);
    let rate = rate.ok_or_else(|| {
        settings
            .error(RATE, &format!("must be at most {SAMPLING_RATE_MAX}, which traces each call"))
    })?;
    let in_variable = settings.collector.as_deref().filter(|_| settings.is_default(ADDRESS));
    let config = TraceConfig {
        address: in_variable.unwrap_or(settings.text(ADDRESS)).to_owned(),
        service_name: settings.text("distributed-tracing-service-name").to_owned(),
        instance_id: settings.text("distributed-tracing-instance-id").to_owned(),
        sampled_per_million: rate,
    };
    Ok(Some(config))
}
