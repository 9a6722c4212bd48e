//! Translates the settings into the options of replica, raft, log and state store.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::SyncSender;
use std::time::Duration;

use quorate_base::process_memory;
use quorate_logic::consensus;
use quorate_logic::mvcc::Limits;
use quorate_logic::replica::{
    self, DivergenceCheck, FlushGrowth, FlushLimits, IndexCapacity, LeaseConfig, LogLimits,
    MembershipConfig, SpaceLimits,
};
use quorate_logic::state_machine::Member;
use quorate_member::config::{AutoCompaction, AutoDisarm, Config, REQUEST_BYTES_MAX};
use quorate_member::peer::StateStorage;
use quorate_member::runtime::Options;
use quorate_member::runtime::handle::Handle;
use quorate_storage::bulk_fs::BulkFs;
use quorate_storage::data_dir::{DataDir, MadeWith};
use quorate_storage::fs::SharedFs;
use quorate_storage::index_file::INDEX_FILE_INTERVAL_BYTES;
use quorate_storage::recovery::{CreationFacts, Setup, Survival};
use quorate_storage::state::Compression;
use quorate_storage::wal::{ENTRY_DATA_BYTES_MAX, WalOptions};

/// A batch for the state store takes a quarter of the store's cache, so that redb writes each page once.
const FLUSH_CACHE_SHARE: u64 = 4;

/// The batches of a large store grow only as far as the memory limit allows: to twice their size with 2 GiB, and so on.
const MEMORY_BYTES_PER_FLUSH_SCALE: u64 = 1 << 30;

/// Longest time that a revision stays in memory and log before it is flushed to the state store.
const FLUSH_INTERVAL: Duration = Duration::from_secs(5);

/// The member stops applying entries while this many batches wait for the flusher.
const UNFLUSHED_BATCHES_MAX: u64 = 8;

/// Time limit of a request, to which two election timeouts are added. As in etcd.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Time between two automatic compactions in revision mode. As in etcd.
const REVISION_COMPACTION_INTERVAL: Duration = Duration::from_secs(300);

/// Time between two checkpoints of the remaining TTL of long leases. As in etcd.
const LEASE_CHECKPOINT_INTERVAL: Duration = Duration::from_secs(300);

/// Time for which peers have to be connected before the member list may change. As in etcd.
const HEALTHY_CONNECTION: Duration = Duration::from_secs(5);

/// Proposals that may wait for a quorum at the same time: forty of the largest default requests.
const UNCOMMITTED_BYTES_MAX: u64 = 64 << 20;

/// Upper bound of the bytes that a log entry needs in addition to the client's request.
const COMMAND_OVERHEAD_MAX: u64 = 1 << 20;

/// Time between two reads of the memory limit.
const MEMORY_LIMIT_INTERVAL: Duration = Duration::from_secs(2);

// The log can store the longest request that the settings allow.
const _: () = assert!(REQUEST_BYTES_MAX as u64 + COMMAND_OVERHEAD_MAX <= ENTRY_DATA_BYTES_MAX);

/// Returns what recovery needs: the directories, and the identity of member and cluster.
pub(crate) fn setup(config: &Config, fs: SharedFs) -> io::Result<Setup> {
    let cluster = &config.cluster;
    // A member publishes its name after its first start, as in etcd.
    let unnamed = |member: &quorate_member::config::InitialMember| Member {
        id: member.id,
        peer_urls: member.peer_urls.clone(),
        ..Member::default()
    };
    let initial_members: Vec<Member> = cluster.members.iter().map(unnamed).collect();
    let own = initial_members.iter().find(|member| member.id == cluster.member_id);
    let client_urls = &config.member.advertise_client_urls;
    let incarnation = random()?;
    let member = Member {
        name: config.member.name.clone(),
        client_urls: client_urls.iter().map(|url| url.as_str().to_owned()).collect(),
        incarnation,
        ..own.cloned().unwrap_or_default()
    };
    let storage = &config.storage;
    Ok(Setup {
        fs,
        data_dir: config.member.data_dir.clone(),
        wal_dir: config.member.wal_dir.clone(),
        cluster_id: cluster.cluster_id,
        survival: Survival { is_survivor: false, is_forced: config.member.force_new_cluster },
        member,
        initial_members,
        joining_members: Vec::new(),
        creation: CreationFacts {
            made_with: MadeWith {
                initial_cluster: cluster.to_flag(),
                initial_cluster_token: cluster.token.clone(),
            },
            cluster_origin: None,
        },
        incarnation,
        wal: WalOptions {
            segments_max: storage.wals_max.map_or(0, saturating_usize),
            ..WalOptions::default()
        },
        cache_bytes: saturating_usize(storage.cache_bytes),
        limits: Limits::window(storage.window_bytes),
    })
}

/// Returns the options of a member that starts with a quota of `quota_bytes`.
pub(super) fn options(
    config: &Config,
    setup: &Setup,
    segment_bytes: u64,
    quota_bytes: Option<u64>,
) -> io::Result<Options> {
    let election = election_timeout(config);
    Ok(Options {
        replica: replica_config(config, setup, segment_bytes, quota_bytes)?,
        tick: config.raft.heartbeat,
        first_request_id: first_request_id(setup.member.id, random()?),
        request_bytes_max: config.limits.request_bytes_max,
        fragment_bytes: config.limits.message_bytes_max(),
        watch_log_bytes_max: quorate_logic::watch::LOG_BYTES_MAX,
        quota_bytes,
        // The owner thread expires requests first, and knows why, unless it hangs.
        request_timeout: Some(REQUEST_TIMEOUT + 2 * election + 2 * config.raft.heartbeat),
        slow_apply: config.monitor.warning_apply,
        lease_ttl_min_s: lease_ttl_min_s(election),
        index_file_interval_bytes: INDEX_FILE_INTERVAL_BYTES,
        space_limits: space_limits(config, quota_bytes),
    })
}

/// Returns the compression of a member. The operator, whose members have `--start-dir`, says "off" by omitting the setting.
pub(crate) fn compression(config: &Config) -> Compression {
    Compression::of_setting(config.storage.compresses.unwrap_or(config.join.start_dir.is_none()))
}

/// Returns the storage for the states that a member receives from its peers.
pub(super) fn state_storage(config: &Config, data_dir: &DataDir) -> StateStorage {
    StateStorage::new(&(Arc::new(BulkFs) as SharedFs), data_dir)
        .with_compression(compression(config))
}

/// Returns the limits of early compaction, if the member has a quota and its settings allow early compaction.
fn space_limits(config: &Config, quota_bytes: Option<u64>) -> Option<SpaceLimits> {
    let is_allowed = config.storage.compacts_when_full != Some(false);
    let quota_bytes = quota_bytes.filter(|_| is_allowed)?;
    Some(SpaceLimits::new(quota_bytes, config.limits.request_bytes_max as u64))
}

fn replica_config(
    config: &Config,
    setup: &Setup,
    segment_bytes: u64,
    quota_bytes: Option<u64>,
) -> io::Result<replica::Config> {
    let raft = &config.raft;
    let ticks = |duration: Duration| {
        let ticks = duration.as_nanos().div_ceil(raft.heartbeat.as_nanos().max(1));
        u64::try_from(ticks).unwrap_or(u64::MAX).max(1)
    };
    let election = election_timeout(config);
    let batch_bytes = (config.storage.cache_bytes / FLUSH_CACHE_SHARE).max(1 << 20);
    // Without a quota, a low disk still raises the alarm.
    let disarm_below_bytes = SpaceLimits::disarm_below_bytes(quota_bytes.unwrap_or(u64::MAX));
    let auto_disarm = config.storage.auto_disarm;
    let memory_bytes = process_memory::limit_bytes();
    let log = log_limits(memory_bytes);
    Ok(replica::Config {
        member: setup.member.clone(),
        consensus: consensus::Config {
            id: setup.member.id,
            election_ticks: usize::try_from(raft.election_ticks).unwrap_or(usize::MAX),
            heartbeat_ticks: 1,
            pre_vote: raft.pre_vote,
            seed: random()?,
            uncommitted_bytes_max: UNCOMMITTED_BYTES_MAX,
        },
        log,
        request_ticks: ticks(REQUEST_TIMEOUT + 2 * election),
        flush: FlushLimits {
            batch_bytes,
            // A start loads all entries after the last flush.
            log_bytes: saturating_usize(segment_bytes).min(log.cluster_bytes),
            interval_ticks: ticks(FLUSH_INTERVAL),
            unflushed_bytes_max: batch_bytes * UNFLUSHED_BATCHES_MAX,
            growth: FlushGrowth::up_to(memory_bytes as u64 / MEMORY_BYTES_PER_FLUSH_SCALE),
        },
        auto_compaction: match config.auto_compaction {
            AutoCompaction::Off => replica::AutoCompaction::Off,
            AutoCompaction::Periodic(retention) => replica::AutoCompaction::Periodic {
                retention_ticks: ticks(retention),
                hour_ticks: ticks(Duration::from_secs(3600)),
            },
            AutoCompaction::Revision(retention) => replica::AutoCompaction::Revision {
                retention,
                interval_ticks: ticks(REVISION_COMPACTION_INTERVAL),
            },
        },
        compact_when_full: match config.storage.compacts_when_full {
            Some(true) => replica::CompactWhenFull::Always,
            Some(false) => replica::CompactWhenFull::Never,
            None => replica::CompactWhenFull::IfHistoryMayGo,
        },
        disarm_below_bytes: (auto_disarm != AutoDisarm::Off).then_some(disarm_below_bytes),
        disarms_unknown_alarms: auto_disarm == AutoDisarm::AlsoUnknown,
        lease: LeaseConfig {
            checkpoint_ms: raft.lease_checkpoint.then(|| millis(LEASE_CHECKPOINT_INTERVAL)),
            extend_ms: millis(election),
            retry_ms: millis(REQUEST_TIMEOUT + 2 * election),
        },
        membership: MembershipConfig {
            is_strict: config.membership.strict_check,
            learners_max: config.membership.learners_max,
            connected_ticks_min: ticks(HEALTHY_CONNECTION),
        },
        divergence_check: divergence_check(config),
        boot_nonce: random()?,
    })
}

fn divergence_check(config: &Config) -> DivergenceCheck {
    let checks = config.monitor.corruption;
    match (checks.divergence, checks.after_compactions) {
        (false, _) => DivergenceCheck::Off,
        // The gate `CompactHashCheck` promises an alarm for these hashes, which a member that has stopped would never get.
        (true, Some(_)) => DivergenceCheck::Entries,
        (true, None) => DivergenceCheck::EntriesAndCompactions,
    }
}

/// Sets the capacity of the key index. Returns the task that adapts that capacity, and the entries in memory, to a limit
/// that changes in place. The budgets of the listeners read that limit themselves.
pub(super) fn follow_memory_limit(
    config: &Config,
    handle: Handle,
    owner: SyncSender<LogLimits>,
) -> impl Future<Output = ()> + use<> {
    let caches_bytes = config.storage.window_bytes.saturating_add(config.storage.cache_bytes);
    let limit_index = move |limit_bytes: usize| {
        handle.set_index_capacity(IndexCapacity::within(limit_bytes as u64, caches_bytes));
    };
    limit_index(process_memory::limit_bytes());
    let mut known_bytes = None;
    async move {
        loop {
            if let Some(limit_bytes) = process_memory::present_limit_bytes() {
                limit_index(limit_bytes);
                // Fails while the owner thread is busy. The next round repeats the limits.
                let _ = owner.try_send(log_limits(limit_bytes));
                if known_bytes.replace(limit_bytes).is_some_and(|known| known != limit_bytes) {
                    tracing::info!(limit_bytes, "the memory limit has changed");
                }
            }
            tokio::time::sleep(MEMORY_LIMIT_INTERVAL).await;
        }
    }
}

/// Keeps fewer entries in a small container. A lagging member then gets them from the WAL.
fn log_limits(memory_bytes: usize) -> LogLimits {
    let usual = LogLimits::default();
    LogLimits {
        cluster_bytes: usual.cluster_bytes.min(memory_bytes / 16).max(usual.lone_bytes),
        sending_bytes: usual.sending_bytes.min(memory_bytes / 4),
        ..usual
    }
}

/// Returns the time without a message from the leader after which a follower stands for election.
pub(super) fn election_timeout(config: &Config) -> Duration {
    config.raft.heartbeat * config.raft.election_ticks
}

/// Returns the shortest TTL of a lease: one and a half election timeouts, in whole seconds.
///
/// A lease must outlive an election and the renewal after it.
fn lease_ttl_min_s(election: Duration) -> i64 {
    i64::try_from((election * 3 / 2).as_millis().div_ceil(1000)).unwrap_or(i64::MAX)
}

/// Returns the ID from which request IDs count up: two bytes of the member's ID, then five random bytes.
///
/// The lowest bit is set, because request ID 0 means that no client waits for the entry.
fn first_request_id(member_id: u64, nonce: u64) -> u64 {
    (member_id << 48) | ((nonce & 0xff_ffff_ffff) << 8) | 1
}

pub(super) fn random() -> io::Result<u64> {
    getrandom::u64()
        .map_err(|error| io::Error::other(format!("cannot read random numbers: {error}")))
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn saturating_usize(number: u64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}
