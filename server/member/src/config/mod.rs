//! The settings: flags, `ETCD_*` variables or a configuration file, read once at the start into a checked [`Config`].
//!
//! ```text
//! flags.txt -> flags     the command line, by clap
//!              file      the keys of `--config-file`, as flags
//!              settings  one value per flag, from the command line, the environment, the file or the default
//!              near_miss the flag that an unknown variable or key was meant to set
//!              ignored   whether a setting without effect is a warning or a fault
//!              mistakes  the settings that stop a member only while its data directory is empty
//!              checks    the typed Config; settings that contradict each other are refused
//! ```
//!
//! The flags are those of etcd, so that Quorate can replace the binary of an existing deployment. A flag whose
//! feature is missing is refused with the reason. A flag that tunes the inside of etcd is accepted, and the log
//! says that it has no effect.
//!
//! ```
//! use quorate_member::config;
//!
//! let command = clap::Command::new("quorate").args(config::member_args());
//! let args = command.try_get_matches_from(["quorate", "--name=a", "--max-wals", "7"])?;
//! let config = config::load(&args, [("ETCD_MAX_TXN_OPS".into(), "9".into())])?;
//! assert_eq!(config.member.data_dir.to_str(), Some("a.etcd"));
//! assert_eq!((config.storage.wals_max, config.limits.txn_ops_max), (Some(7), 9));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod auth;
mod backend_quota;
mod checks;
mod cluster;
mod features;
mod file;
mod first_start;
mod flags;
mod http;
mod ignored;
mod jwt;
mod mistakes;
mod near_miss;
mod quotas;
mod settings;
mod tls;
mod urls;
mod value;

#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::time::Duration;

use quorate_base::etcd_version::{ETCD_CLUSTER_VERSION, ETCD_VERSION};

use crate::telemetry::{LogConfig, TraceConfig};

pub use auth::AuthConfig;
pub use backend_quota::BackendQuotaFile;
pub use checks::REQUEST_BYTES_MAX;
pub use cluster::{InitialCluster, InitialMember, Members, added_member_id, parse_members};
pub use first_start::{FirstStart, MemberSource, RegistryConfig, SrvConfig};
pub use flags::{
    in_clap_syntax, member_args, member_variables, takes_value, unsupported_flags_help,
    without_dashes,
};
pub use http::HttpConfig;
pub(crate) use http::{authority, bare_host};
pub(crate) use jwt::{Claims, Jwt};
pub use near_miss::{meant_flag_name, typos};
pub use quotas::{KeyMistake, Quota, QuotaFile, QuotaSource, prefix_warning, unit_warnings};
pub use settings::BESIDE_FILE;
pub use tls::{PortConfig, Schemes, SelfSigned, TlsConfig};
pub use urls::{ListenAddr, Url, host_of, is_same_address, is_tls, port_of};
pub use value::{boolean, duration, integer, revision_flag, size_flag};

/// Returns the page `/version` of the client port and the peer port.
pub(crate) fn versions_json(apply_level: u32) -> String {
    // Scripts cut the first field from this line, so the fields have etcd's order.
    format!(
        concat!(
            r#"{{"etcdserver":"{server}","etcdcluster":"{cluster}","storage":"{cluster}","#,
            r#""quorate":"{own}","level":{level}}}"#
        ),
        server = ETCD_VERSION,
        cluster = ETCD_CLUSTER_VERSION,
        own = env!("CARGO_PKG_VERSION"),
        level = apply_level,
    )
}

/// An invalid setting. The text names the setting and a valid value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ConfigError(pub String);

/// All settings of a member.
#[derive(Clone, Debug)]
pub struct Config {
    pub member: MemberConfig,
    pub cluster: InitialCluster,
    pub join: JoinConfig,
    pub membership: MembershipConfig,
    pub raft: RaftConfig,
    pub listen: ListenConfig,
    pub limits: LimitConfig,
    pub storage: StorageConfig,
    pub auto_compaction: AutoCompaction,
    pub log: LogConfig,
    pub traces: Option<TraceConfig>,
    pub monitor: MonitorConfig,
    /// Warnings to log at the start, for example about settings without effect.
    pub notices: Vec<String>,
}

#[derive(Clone, Debug)]
pub struct MemberConfig {
    pub name: String,
    pub data_dir: PathBuf,
    /// The directory of the log, if it is not in `data_dir`.
    pub wal_dir: Option<PathBuf>,
    /// The URLs that clients read from the member list, sorted.
    pub advertise_client_urls: Vec<Url>,
    /// Whether to start again from this member alone, after a majority of the members was lost.
    pub force_new_cluster: bool,
    /// Whether to convert a data directory of etcd.
    pub migrate: bool,
    /// Whether that conversion may drop data of the v2 API.
    pub drops_v2: bool,
    /// Whether the member compares its disk with the others.
    pub avoids_slow_disks: bool,
    pub when_cut_off: WhenCutOff,
    pub auth: AuthConfig,
}

#[derive(Clone, Debug)]
pub struct RaftConfig {
    /// Time between two heartbeats, which is also the length of a tick.
    pub heartbeat: Duration,
    /// Ticks without a heartbeat after which an election starts.
    pub election_ticks: u32,
    pub pre_vote: bool,
    /// Whether the remaining TTL of long leases is persisted, so that a restart does not give them their full TTL.
    pub lease_checkpoint: bool,
}

/// The limit of `--quorate-client-threads`.
pub(crate) const CLIENT_THREADS_MAX: usize = 64;

#[derive(Clone, Debug)]
pub struct ListenConfig {
    /// Listeners for gRPC. They serve HTTP as well if `client_http` is empty.
    pub client: Vec<ListenAddr>,
    pub client_http: Vec<ListenAddr>,
    /// Listeners for metrics and health only.
    pub metrics: Vec<ListenAddr>,
    /// Listeners for the other members.
    pub peer: Vec<ListenAddr>,
    /// Whether to set `SO_REUSEPORT`.
    pub reuse_port: bool,
    /// The memory for unread replies and incomplete requests. 0 stands for a quarter of the memory.
    pub client_bytes_max: usize,
    /// The threads that serve client connections, from 1 to [`CLIENT_THREADS_MAX`].
    pub client_threads: usize,
    pub http: HttpConfig,
    pub http2: Http2Config,
    pub tls: TlsConfig,
}

/// How a member with an empty data directory finds a running cluster.
#[derive(Clone, Debug)]
pub struct JoinConfig {
    /// Peer URLs of the members to ask.
    pub urls: Vec<Url>,
    /// The directory of the files `seed` and `recover`.
    pub start_dir: Option<PathBuf>,
    /// Set while the initial members are unknown or unchecked. Until then the member neither forms nor joins a cluster.
    pub first_start: Option<FirstStart>,
    /// Whether this member is the only initial member because no setting lists or finds any members.
    pub is_alone_by_default: bool,
    /// The reasons not to create a new member with these settings.
    mistakes: Vec<mistakes::Mistake>,
}

/// The reaction of a cut-off member: the value of `--quorate-when-cut-off`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WhenCutOff {
    /// Requests wait until they time out, as in etcd.
    Wait,
    /// Clients that repeat a refused request at another member get a refusal.
    #[default]
    Refuse,
    /// The member also fails `/readyz` at once, and asks the clients of a load balancer to reconnect.
    Disconnect,
}

/// The checks before a change of the member list.
#[derive(Clone, Copy, Debug)]
pub struct MembershipConfig {
    /// Whether to refuse changes that could leave the cluster without a quorum.
    pub strict_check: bool,
    pub learners_max: usize,
}

/// Limits of each HTTP/2 connection.
#[derive(Clone, Copy, Debug)]
pub struct Http2Config {
    pub(crate) concurrent_streams_max: u32,
    /// Time after which a silent client gets a ping; `None` sends no pings.
    pub(crate) keepalive_interval: Option<Duration>,
    /// Time that a client has to answer a ping.
    pub keepalive_timeout: Duration,
}

/// Limits of each request.
#[derive(Clone, Copy, Debug)]
pub struct LimitConfig {
    /// Operations in one branch of a transaction.
    pub txn_ops_max: usize,
    /// Length of a request as a log entry.
    pub request_bytes_max: usize,
}

impl LimitConfig {
    /// Returns the length limit of a gRPC message: as in etcd, 512 KiB above that of a request.
    pub fn message_bytes_max(&self) -> usize {
        self.request_bytes_max.saturating_add(512 * 1024)
    }
}

#[derive(Clone, Debug)]
pub struct StorageConfig {
    /// Segments of the log to keep; `None` keeps all.
    pub wals_max: Option<u64>,
    /// Size of the data at which writes are refused; `None` is no quota.
    pub quota_bytes: Option<u64>,
    /// The file that overrides `quota_bytes`, and may be in `--start-dir`.
    pub quota_file: Option<BackendQuotaFile>,
    /// The file with the quotas per prefix, which may be in `--start-dir`.
    pub prefix_quotas: Option<QuotaSource>,
    /// The value of `--quorate-compress`, if it is given. Its default depends on whether the operator has started the process.
    pub compresses: Option<bool>,
    pub auto_disarm: AutoDisarm,
    /// Whether the leader compacts history before it fills the store. With `None`, it does if a retention is set, or once
    /// a client has compacted.
    pub compacts_when_full: Option<bool>,
    /// Memory for the newest revisions.
    pub window_bytes: u64,
    /// Memory for the cache of the state store.
    pub cache_bytes: u64,
}

/// The NOSPACE alarms that the leader disarms once the data is well below the quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutoDisarm {
    Off,
    /// Only the alarms that a member has raised.
    OfMembers,
    /// Also those that etcd or release 0.8 has stored without their raiser. On 0.8, these settings ended every alarm.
    AlsoUnknown,
}

/// The time between two progress notifications to a watcher that asked for them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProgressInterval {
    pub(crate) usual: Duration,
    /// Replaces `usual` from the store's first early compaction on. `usual` is a multiple of it.
    pub(crate) after_early_compaction: Duration,
}

impl ProgressInterval {
    pub(crate) const fn fixed(interval: Duration) -> Self {
        Self { usual: interval, after_early_compaction: interval }
    }
}

/// The history that automatic compaction keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutoCompaction {
    Off,
    Periodic(Duration),
    /// A number of revisions.
    Revision(i64),
}

#[derive(Clone, Debug)]
pub struct MonitorConfig {
    /// Whether to measure the duration of gRPC calls by method.
    pub extensive_metrics: bool,
    /// Requests that take longer are logged.
    pub warning_unary_request: Duration,
    /// Entries that take longer to apply are logged.
    pub warning_apply: Duration,
    pub watch_progress_interval: ProgressInterval,
    pub corruption: CorruptionChecks,
    pub features: Vec<FeatureGate>,
}

/// When the members compare their keys.
#[derive(Clone, Copy, Debug, Default)]
pub struct CorruptionChecks {
    /// Whether a member stops if its state differs from that of a majority.
    pub divergence: bool,
    /// Whether a member compares its keys before it serves clients.
    pub at_start: bool,
    /// The time between two comparisons of the current keys.
    pub interval: Option<Duration>,
    /// The time between two looks for a new compaction, after which the keys are compared.
    pub after_compactions: Option<Duration>,
}

/// A feature gate of etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FeatureGate {
    pub name: &'static str,
    /// `ALPHA` or `BETA`, as in etcd.
    pub stage: &'static str,
    pub is_on: bool,
}

/// Merges the command line, the environment and the configuration file, and checks the result.
///
/// # Errors
/// Lists all settings that are invalid, not supported or in contradiction to another one.
pub fn load(
    args: &clap::ArgMatches,
    env: impl IntoIterator<Item = (String, String)>,
) -> Result<Config, ConfigError> {
    checks::config(settings::Settings::merge(args, env, &[]))
        .map_err(|faults| ConfigError(list_faults(&faults)))
}

/// As [`load`], but returns the faults beside the configuration. A setting with a fault has an arbitrary value, so no
/// member may run with the result.
pub fn load_despite_faults(
    args: &clap::ArgMatches,
    env: impl IntoIterator<Item = (String, String)>,
) -> Result<(Config, Vec<String>), ConfigError> {
    checks::config_and_faults(settings::Settings::merge(args, env, &[]))
        .map_err(|faults| ConfigError(list_faults(&faults)))
}

/// Returns the faults that remain beside the flags `invalid_names`, which the command line had with invalid values.
pub fn faults_beside(
    args: &clap::ArgMatches,
    env: impl IntoIterator<Item = (String, String)>,
    invalid_names: &[&str],
) -> Vec<String> {
    checks::config(settings::Settings::merge(args, env, invalid_names)).err().unwrap_or_default()
}

/// Returns the text of one fault, or a list with a line for each.
pub fn list_faults(faults: &[String]) -> String {
    match faults {
        [fault] => fault.clone(),
        _ => format!("the configuration has {} faults:\n- {}", faults.len(), faults.join("\n- ")),
    }
}
