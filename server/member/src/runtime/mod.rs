//! Runs a member whose data [`recovery`] has opened: starts its threads, and stops them.
//!
//! - [`Owner`] is the only code that changes the state of a running member. It writes the log.
//! - [`Worker`] writes applied changes to the state store in the background.
//! - A [`ReadJob`] reads old entries for a lagging member in the background.
//! - [`DiskReports`] carries the comparison of the members' disks between the threads.
//! - `pacing` decides when background writes yield to the WAL.
//! - `preemption` decides whether a thread that wakes may take a core from another one.
//! - `quota_report` tells the other threads and the logs which quota counts.
//! - `room_report` tells waiting writes and the logs about the room in the store.
//! - `repair` replaces a damaged state store by the state of a peer.
//! - `revision_ages` lets automatic compaction continue after a restart.
//! - [`handle`] connects the API, the peers and the status pages to the owner.

mod borrower;
mod disks;
mod flusher_thread;
pub mod handle;
mod leader_log;
mod log;
mod log_reader;
mod owner;
mod pacing;
mod preemption;
mod quota_report;
pub mod repair;
mod revision_ages;
mod room_report;
mod scrub_pace;
mod thread;
mod timings;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, Sender, SyncSender};
use std::thread::JoinHandle;
use std::time::Duration;

use quorate_logic::mvcc::Rows;
use quorate_logic::replica::{self, Fatal, LogLimits, NO_QUOTA, Replica, SpaceLimits};
use quorate_logic::state_machine::{CommandError, FatalError};
use quorate_logic::watch::Hub;
use quorate_storage::data_dir::{DataDir, exit};
use quorate_storage::flusher::{Flusher, FlusherError, FlusherOptions};
use quorate_storage::free_space::DiskMonitor;
use quorate_storage::recovery::{self, Recovered, Setup};
use quorate_storage::wal::WalError;

use crate::runtime::handle::{Handle, Parts, PeerNetwork, Watches};
use crate::telemetry::Metrics;

use flusher_thread::FlusherThread;
use leader_log::LeaderLog;
use owner::Threads;
use revision_ages::AgeRecorder;
use timings::Timings;

pub use disks::DiskReports;
pub use flusher_thread::{Work, Worker};
pub use log::SegmentJob;
pub use log_reader::ReadJob;
pub use owner::{BackgroundWork, Owner};

/// The settings of a running member. Recovery has its own settings in [`Setup`].
pub struct Options {
    pub replica: replica::Config,
    /// The length of a tick.
    pub tick: Duration,
    /// The first request ID: unique among members and starts.
    pub first_request_id: u64,
    /// The largest command, in bytes.
    pub request_bytes_max: usize,
    /// Larger watch responses are sent in fragments, to clients that allow it.
    pub fragment_bytes: usize,
    /// The most memory for the newest watch events, in bytes.
    pub watch_log_bytes_max: usize,
    /// The quota of the store at the start, in bytes.
    pub quota_bytes: Option<u64>,
    /// See [`Parts::request_timeout`].
    pub request_timeout: Option<Duration>,
    /// If the owner thread applies entries for longer than this at once, the event is logged and counted.
    pub slow_apply: Duration,
    /// The shortest time to live of a lease, in seconds.
    pub lease_ttl_min_s: i64,
    /// The flusher writes a new index file after so many flushed bytes.
    pub index_file_interval_bytes: u64,
    /// Set if the store has a quota, and the settings allow early compaction.
    pub space_limits: Option<SpaceLimits>,
}

/// A member that runs on its own threads.
pub struct Running {
    pub handle: Handle,
    /// Changes the limits of the entries in memory, from the next tick on.
    pub log_limits: SyncSender<LogLimits>,
    owner: JoinHandle<Result<(), RunError>>,
    ended: tokio::sync::oneshot::Receiver<()>,
    /// Keeps the data directory locked. Each thread that writes to it has a reference too.
    _data_dir: Arc<DataDir>,
}

/// Why a running member has stopped. All acknowledged writes are in the log.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    #[error(transparent)]
    Fatal(#[from] Fatal),
    #[error(transparent)]
    Log(#[from] WalError),
    #[error(transparent)]
    Flusher(#[from] FlusherError),
    #[error("{0}")]
    Failed(String),
    #[error("{0}")]
    Damaged(String),
    #[error(
        "this member was removed from the cluster; to add the member again, move its data directory aside, run \
         `etcdctl member add --learner`, start it with an empty data directory, and promote it"
    )]
    Removed,
    #[error(
        "the cluster knows this member with other data, which this member has lost; move its data directory aside, \
         run `etcdctl member remove` and `etcdctl member add --learner`, start it with an empty data directory, and \
         promote it. If you have just restored this member, the cluster from before the restore still has a leader: keep \
         the directory, and stop all members of that cluster, or restore again with a new --initial-cluster-token"
    )]
    DataLost,
    /// Not a failure: the process has to start again with a state snapshot that it received.
    #[error("this member received a state snapshot, and starts again with it")]
    StateReceived,
    /// Not a failure: the process has to start again, for a repair or as a survivor.
    #[error("{0}")]
    Restart(&'static str),
}

impl RunError {
    /// Returns the exit code of a process that ends for this reason.
    pub fn exit_code(&self) -> u8 {
        match self {
            // The operator keeps the PVC after this exit code.
            Self::Fatal(Fatal::Diverged { .. }) => exit::OTHER_CLUSTER,
            Self::Fatal(Fatal::RolledBack { .. } | Fatal::Outvoted(_)) => exit::DATA_LOST,
            Self::Fatal(Fatal::Apply(FatalError::Rows(error))) if !error.is_damage() => exit::DISK,
            // The entry has passed its checksum, so another disk would not help.
            Self::Fatal(Fatal::Apply(FatalError::Command {
                source: CommandError::Unknown,
                ..
            })) => exit::NEWER_FORMAT,
            Self::Fatal(_) | Self::Damaged(_) => exit::STATE_DAMAGED,
            Self::Flusher(error) if error.is_damage() => exit::STATE_DAMAGED,
            Self::Log(_) | Self::Flusher(_) | Self::Failed(_) => exit::DISK,
            Self::Removed => exit::REMOVED,
            Self::DataLost => exit::DATA_LOST,
            Self::StateReceived | Self::Restart(_) => 0,
        }
    }
}

/// The parts of a recovered member, before any thread runs.
pub struct Assembled {
    pub handle: Handle,
    /// The flusher.
    pub worker: Worker,
    /// The data directory, which is locked until this is dropped.
    pub data_dir: DataDir,
    /// For [`Owner::new`].
    pub core: Core,
}

/// The parts of an [`Owner`] that do not depend on how background work is done.
pub struct Core {
    replica: Replica,
    log: log::LogWriter,
    log_reader: log_reader::LogReader,
    timings: Timings,
    leader_log: LeaderLog,
    tick_clock: owner::TickClock,
}

/// The connections of a member to the rest of the process.
pub struct Connections {
    pub metrics: Arc<Metrics>,
    pub peers: Arc<dyn PeerNetwork>,
    /// The queue of the flusher, for requests to rewrite the state store.
    pub rewrites: Sender<Work>,
}

/// Creates the parts of a recovered member.
///
/// # Errors
/// [`RunError`] if the log cannot be continued.
pub fn assemble(
    setup: &Setup,
    recovered: Recovered,
    options: Options,
    connections: Connections,
) -> Result<Assembled, RunError> {
    let Connections { metrics, peers, rewrites } = connections;
    let Recovered { data_dir, wal, store, view, replica: recovered_replica, report } = recovered;
    view.write().pack_tombstones();
    let rows: Arc<dyn Rows> = Arc::new(store.reader());
    let parts = Parts {
        view: view.clone(),
        rows: rows.clone(),
        watches: Watches::new(Hub::new(
            view.current_revision(),
            options.fragment_bytes,
            options.watch_log_bytes_max,
            options.replica.boot_nonce,
            view.bounds(),
        )),
        peers,
        first_id: options.first_request_id,
        request_bytes_max: options.request_bytes_max,
        request_timeout: options.request_timeout,
        lease_ttl_min_s: options.lease_ttl_min_s,
        defragment: Box::new(move |done| drop(rewrites.send(Work::Rewrite(done)))),
    };
    let auth = recovered_replica.stored.machine.shared_auth();
    let health = repair::StoreHealth::of(store.reader());
    let handle = Handle::new(parts, auth, data_dir.level(), health);
    let status = handle.status();
    status.cluster_id.store(setup.cluster_id, Ordering::Relaxed);
    status.member_id.store(setup.member.id, Ordering::Relaxed);
    status.sizes.db_file_bytes.store(size(store.space().file_bytes), Ordering::Relaxed);
    handle.publish_compressed(store.is_compressed());
    let mut log = log::LogWriter::new(wal, metrics.clone()).reporting_to(&handle);
    log.pacing = pacing::Pacing::new(store.pacer());
    let flusher = Flusher::new(
        (setup.fs.clone(), flusher_options(setup, &data_dir, &options)),
        store,
        view.clone(),
        report.index_file_revision,
    );
    let election_ticks =
        u32::try_from(options.replica.consensus.election_ticks).unwrap_or(u32::MAX);
    let tick_elapsed_max = options.tick.saturating_mul(election_ticks);
    let disks = DiskMonitor::new(setup.fs.clone(), &data_dir);
    let mut replica = Replica::new(options.replica, recovered_replica, view, rows)?;
    replica.start_quota(options.quota_bytes.unwrap_or(NO_QUOTA));
    handle.publish_quota(replica.quota_status());
    if let Some(limits) = options.space_limits {
        replica.compact_when_full(limits);
    }
    Ok(Assembled {
        core: Core {
            replica,
            log,
            log_reader: log_reader::LogReader::new(&data_dir),
            timings: Timings::new(&metrics, options.slow_apply),
            leader_log: LeaderLog::new(&metrics),
            tick_clock: owner::TickClock::new(tick_elapsed_max),
        },
        worker: Worker::new(flusher, disks, handle.clone(), metrics),
        handle,
        data_dir,
    })
}

fn flusher_options(setup: &Setup, data_dir: &DataDir, options: &Options) -> FlusherOptions {
    FlusherOptions {
        index_file_interval_bytes: options.index_file_interval_bytes,
        ..FlusherOptions::new(data_dir.index_dir(), recovery::files_cluster_id(setup, data_dir))
    }
}

/// Starts the threads of a recovered member.
///
/// # Errors
/// [`RunError`] if the log cannot be continued or a thread cannot be started.
pub fn start(
    setup: &Setup,
    recovered: Recovered,
    options: Options,
    metrics: Arc<Metrics>,
    peers: Arc<dyn PeerNetwork>,
) -> Result<Running, RunError> {
    let (work, queue) = flusher_thread::queue();
    let tick = options.tick;
    let connections = Connections { metrics, peers, rewrites: work.clone() };
    let assembled = assemble(setup, recovered, options, connections)?;
    let Assembled { handle, worker, data_dir, mut core } = assembled;
    let data_dir = Arc::new(data_dir);
    let flusher = FlusherThread::spawn(worker, (work, queue), data_dir.clone())?;
    let ages = AgeRecorder::start(setup.fs.clone(), data_dir.clone(), tick, &mut core.replica)
        .map_err(|error| RunError::Failed(format!("cannot start a thread: {error}")))?;
    let (log_limits, new_log_limits) = mpsc::sync_channel(1);
    let threads = Threads::new(flusher, ages, new_log_limits, data_dir.clone());
    let owner = Owner::new(core, handle.clone(), threads);
    let (end, ended) = tokio::sync::oneshot::channel();
    let owner = std::thread::Builder::new()
        .name("owner".into())
        .spawn(move || {
            let result = owner.run(tick);
            // Fails if the process already exits and has dropped the receiver.
            let _ = end.send(());
            result
        })
        .map_err(|error| RunError::Failed(format!("cannot start a thread: {error}")))?;
    Ok(Running { handle, log_limits, owner, ended, _data_dir: data_dir })
}

impl Running {
    /// Waits until the member has stopped, after [`Handle::stop`] or because of an error.
    ///
    /// # Errors
    /// [`RunError`] if the member has failed.
    pub async fn ended(self) -> Result<(), RunError> {
        // An error means that the thread has panicked, which `join` reports.
        let _ = self.ended.await;
        self.owner.join().unwrap_or_else(|_| Err(RunError::Failed("the owner panicked".into())))
    }
}

fn size(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use quorate_logic::mvcc::{Revision, RowsError};
    use quorate_storage::state::{Fault, RewriteError};

    use super::*;

    #[test]
    fn damage_and_disk_errors_have_different_exit_codes() {
        let damaged = || Fault::Damaged("row 2.0 does not match its checksum".into());
        let corrupt = || RowsError::Corrupt(damaged().to_string());
        let io = || RowsError::Io("an I/O error".into());
        let apply = |error| RunError::Fatal(Fatal::Apply(FatalError::Rows(error)));
        let rewrite = |fault| {
            let path = PathBuf::from("state.redb");
            RunError::Flusher(FlusherError::Rewrite(RewriteError::Store { path, fault }))
        };
        for (error, code) in [
            (apply(corrupt()), exit::STATE_DAMAGED),
            (apply(RowsError::Missing(Revision::new(2, 0))), exit::STATE_DAMAGED),
            (apply(io()), exit::DISK),
            (rewrite(damaged()), exit::STATE_DAMAGED),
            (rewrite(Fault::Earlier), exit::DISK),
            (RunError::Damaged(String::new()), exit::STATE_DAMAGED),
            (RunError::Failed(String::new()), exit::DISK),
        ] {
            assert_eq!(error.exit_code(), code, "{error}");
        }
    }
}
