//! Runs one member: reads the settings, recovers the state from disk, serves clients, stops in order.

mod backend_quota;
mod cluster;
mod corruption;
mod damage;
mod departure;
mod lost_data;
mod migration;
mod options;
pub(crate) mod preflight;
mod quotas;
mod ready_gate;
mod recover_file;
mod reload;
mod repair;
mod rollback;
mod roster;
mod tls;
mod withdrawal;

pub(crate) use cluster::is_local;
pub use damage::mark_after_panic;
pub(crate) use options::{compression, setup};
pub(crate) use tls::write_private;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::TryFutureExt as _;
use quorate_base::etcd_version::{ETCD_CLUSTER_VERSION, ETCD_VERSION};
use quorate_member::api::context::Context;
use quorate_member::api::methods::METHODS;
use quorate_member::config::Config;
use quorate_member::grpc::{Api, CallTimes};
use quorate_member::http::status_pages::{PageSet, StatusPages};
use quorate_member::http::{ConnectionOptions, Router, Services, Serving, Shedding};
use quorate_member::net::{
    self, Acceptor, ClientMemory, ClientThreads, ConnectionLimit, ListenError, Listener, TlsPorts,
    TooFewFiles,
};
use quorate_member::peer::{JoinError, PeerSecurity, PeerServer, Peers};
use quorate_member::runtime::handle::{Handle, Stop};
use quorate_member::runtime::repair::RESTART;
use quorate_member::runtime::{self, RunError, Running};
use quorate_member::telemetry::Metrics;
use quorate_storage::data_dir::{APPLY_LEVEL, DataDir, DataDirError, exit};
use quorate_storage::free_space::log_full_disks;
use quorate_storage::os_fs::{OsFs, is_open_to_others};
use quorate_storage::recovery::{Progress, RecoverError, Report, Setup};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use self::backend_quota::BackendQuotaReloader;
use self::damage::DamageMonitor;
use self::ready_gate::ReadyGate;
use self::withdrawal::Withdrawal;

/// The pause before the process starts again, so that pending replies are sent.
const RESTART_PAUSE: Duration = Duration::from_millis(100);

/// The reason why a member did not start, or ended.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    #[error(transparent)]
    Files(#[from] TooFewFiles),
    #[error(transparent)]
    Listen(#[from] ListenError),
    #[error(transparent)]
    Recover(#[from] RecoverError),
    #[error(transparent)]
    Migrate(#[from] quorate_backup::MigrateError),
    #[error(transparent)]
    Run(#[from] RunError),
    #[error(transparent)]
    Join(#[from] JoinError),
    #[error(
        "{} has no member, so this member has to join a cluster; give peer URLs of that cluster with --join",
        data_dir.display()
    )]
    NothingToJoin { data_dir: PathBuf },
    #[error("cannot read {}: {error}", path.display())]
    StartFile { path: PathBuf, error: std::io::Error },
    #[error("{}", rollback::explain(marker))]
    RolledBack { marker: PathBuf },
    #[error("{}", lost_data::explain(marker, *has_served))]
    LostData { marker: PathBuf, has_served: bool },
    #[error(transparent)]
    Tls(#[from] quorate_transport::TlsError),
    #[error("cannot write {}: {error}; check the permissions and the free space of --data-dir", path.display())]
    SelfSigned { path: PathBuf, error: std::io::Error },
    #[error("cannot start: {0}")]
    Io(#[from] std::io::Error),
}

impl ServerError {
    /// Returns the exit code of the process. `docs/troubleshooting.md` lists all codes.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Recover(error) => error.exit_code(),
            Self::Migrate(error) => error.exit_code(),
            Self::Run(error) => error.exit_code(),
            Self::Join(JoinError::DataLost { .. })
            | Self::RolledBack { .. }
            | Self::LostData { .. } => exit::DATA_LOST,
            Self::Files(_)
            | Self::Listen(_)
            | Self::NothingToJoin { .. }
            | Self::StartFile { .. }
            | Self::Tls(_)
            | Self::SelfSigned { .. }
            | Self::Io(_) => exit::SETTING,
        }
    }

    /// Returns whether a restore has failed. The data directory then has no keys that a user could save.
    pub fn is_failed_restore(&self) -> bool {
        matches!(self, Self::Recover(RecoverError::DataDir(DataDirError::RestoreUnfinished { .. })))
    }

    /// Returns whether the process has to start again, with a state snapshot that it received, for a repair, or as a survivor.
    pub fn is_restart(&self) -> bool {
        matches!(self, Self::Run(RunError::StateReceived | RunError::Restart(_)))
    }
}

/// Runs a member until the process receives SIGTERM or SIGINT, or the member fails.
///
/// # Errors
/// Returns the reason, which the caller prints. The process then exits with [`ServerError::exit_code`].
pub fn run(config: &Config) -> Result<(), ServerError> {
    quorate_member::telemetry::name_member(&config.member.name);
    // This thread serves the peers, and also the clients unless they have threads of their own.
    let runtime = net::runtime()?;
    let result = migration::run_before_tls(config).and_then(|()| runtime.block_on(serve(config)));
    // A backup may still be reading from a disk that hangs. The process does not wait for it.
    runtime.shutdown_background();
    if result.as_ref().is_err_and(|error| error.exit_code() == exit::DISK)
        && let Ok(setup) = options::setup(config, Arc::new(OsFs))
    {
        let folders = std::iter::once(&setup.data_dir).chain(&setup.wal_dir);
        log_full_disks(&setup.fs, folders.map(std::ops::Deref::deref));
    }
    result
}

async fn serve(config: &Config) -> Result<(), ServerError> {
    let mut signals = StopSignals::new()?;
    let metrics = metrics(config);
    let tls = tls::start(config, &metrics)?;
    // Listen before recovery: a port in use is reported at once, and health pages show how far recovery is.
    let progress = Arc::new(Progress::default());
    let (services_sender, services) = watch::channel(None);
    let listeners = Listeners::open(config, &tls, services, &progress, &metrics)?;
    let election_timeout = options::election_timeout(config);
    let security = PeerSecurity::new(
        tls.peer.clone(),
        config.listen.tls.peer_hosts.clone(),
        config.listen.http.clone(),
    );
    let peer_server = PeerServer::bind(config.listen.peer.clone(), security)?;

    let mut setup = options::setup(config, Arc::new(OsFs))?;
    // Refuse before the search for a cluster, in which this member would tell its peers that it is new.
    DataDir::check_not_restoring(&setup.fs, &setup.data_dir, setup.wal_dir.as_deref())
        .map_err(RecoverError::from)?;
    tokio::select! {
        found = migration::run(config).and_then(|()| cluster::find(&mut setup, config, &peer_server, &progress)) => found?,
        () = signals.received() => return Ok(()),
    }
    progress.set_wait_reason(None);
    rollback::check(&setup)?;
    let setup = Arc::new(setup);
    log_start(&setup);
    let peers = Peers::new(setup.cluster_id, &setup.member, metrics.clone());
    let start =
        repair::Start { config, setup: &setup, peer_server: &peer_server, peers: &peers, progress };
    let (mut recovered, marker) = tokio::select! {
        recovered = start.recover() => recovered?,
        () = signals.received() => return Ok(()),
    };
    log_recovery(&setup, &recovered.report);

    let quota = BackendQuotaReloader::open(config, &setup, &recovered.report);
    let quota_bytes =
        quota.as_ref().map(BackendQuotaReloader::quota_bytes).or(config.storage.quota_bytes);
    let options = options::options(config, &setup, recovered.wal.segment_bytes(), quota_bytes)?;
    if let Some(identity) = recovered.data_dir.identity() {
        peers.require_same_origin(identity);
    }
    let network = Arc::new(peers.clone());
    let received_states = options::state_storage(config, &recovered.data_dir);
    recovered.store.set_compression_once_accepted(options::compression(config));
    let member = runtime::start(&setup, recovered, options, metrics.clone(), network)?;
    let handle = member.handle.clone();
    quota.map(|quota| quota.start(handle.clone(), metrics.clone())).transpose()?;
    redirect_clients(config, &handle, &listeners);
    let monitor =
        DamageMonitor::new(setup.clone(), handle.clone(), peers.clone(), marker, &metrics);
    tokio::spawn(corruption::confirm_seal(handle.clone(), peers.clone()));
    peer_server.start(peers.clone(), handle.clone(), received_states);
    spawn_deliveries(&member, &listeners.threads);
    let services = services_of(config, &handle, &metrics, tls).await?;
    tokio::spawn(services.api.clone().watch_streams(election_timeout));
    let corruption = config.monitor.corruption;
    tokio::spawn(corruption::run(handle.clone(), corruption));
    tokio::spawn(options::follow_memory_limit(config, handle.clone(), member.log_limits.clone()));
    recover_file::spawn_watch(config, &setup, &handle);
    let gate = ReadyGate { services_sender, services, checks_keys: corruption.at_start };
    tokio::spawn(gate.open_once_led(handle.clone(), client_addresses(config)));

    let ended = rollback::mark_if_found(&setup, &handle, member.ended());
    let ended = lost_data::mark_if_found(&setup, &handle, ended);
    let withdrawal = Withdrawal { handle: handle.clone(), peers, listeners, election_timeout };
    run_to_end(ended, monitor, signals, withdrawal).await
}

/// Waits until the member has `ended`, or ends it for a signal or for its repair.
async fn run_to_end(
    ended: impl Future<Output = Result<(), ServerError>>,
    monitor: DamageMonitor,
    mut signals: StopSignals,
    withdrawal: Withdrawal,
) -> Result<(), ServerError> {
    let handle = monitor.handle.clone();
    let mut ended = std::pin::pin!(ended);
    tokio::select! {
        result = &mut ended => {
            if matches!(result, Err(ServerError::Run(RunError::Removed))) {
                // A client may have removed the member that answers it.
                withdrawal.listeners.close().await;
            }
            if let Err(ServerError::Run(error)) = result {
                return signals.cancel_restart(monitor.fail(error).await).await;
            }
            result?;
        }
        () = monitor.turn() => {
            withdrawal.run().await;
            // This stop flushes nothing. The WAL has all entries, so its result does not matter either.
            handle.queue().stop(Stop::Restart(RESTART));
            let _ = ended.await;
            return signals.cancel_restart(monitor.leave().await).await;
        }
        () = signals.received() => {
            tracing::info!("stopping");
            handle.announce_stop();
            withdrawal.run().await;
            handle.stop();
            let result = ended.await;
            monitor.stop().await;
            // The signal overrules a restart. A state snapshot that arrived meanwhile waits for the next start.
            result.or_else(|error| if error.is_restart() { Ok(()) } else { Err(error) })?;
        }
    }
    tracing::info!("stopped");
    Ok(())
}

/// Starts to move clients away from this member while its disk is slow, it is cut off, or its removal is near, as far
/// as the flags allow.
fn redirect_clients(config: &Config, handle: &Handle, listeners: &Listeners) {
    handle.set_when_cut_off(config.member.when_cut_off);
    if config.member.avoids_slow_disks {
        let began = Instant::now();
        handle.disks().start(move || began.elapsed());
    }
    tokio::spawn(Arc::clone(&listeners.shedding).run(handle.clone()));
    if let Some(start_dir) = config.join.start_dir.clone() {
        tokio::spawn(departure::follow(start_dir, Arc::clone(&listeners.shedding)));
    }
}

/// SIGTERM and SIGINT, which both stop the member in order.
pub(crate) struct StopSignals {
    terminate: Signal,
    interrupt: Signal,
}

impl StopSignals {
    pub(crate) fn new() -> std::io::Result<Self> {
        let (terminate, interrupt) = (SignalKind::terminate(), SignalKind::interrupt());
        Ok(Self { terminate: signal(terminate)?, interrupt: signal(interrupt)? })
    }

    /// Returns `error`, unless it asks for a restart and a signal has arrived. Pending replies are sent meanwhile.
    async fn cancel_restart(&mut self, error: ServerError) -> Result<(), ServerError> {
        if error.is_restart() && tokio::time::timeout(RESTART_PAUSE, self.received()).await.is_ok()
        {
            return Ok(());
        }
        Err(error)
    }

    pub(crate) async fn received(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}

fn metrics(config: &Config) -> Arc<Metrics> {
    let metrics = Metrics::new(METHODS, config.monitor.extensive_metrics);
    let gates = config.monitor.features.iter();
    metrics.set_features(gates.map(|gate| (gate.name, gate.stage, gate.is_on)));
    metrics.set_versions(ETCD_VERSION, ETCD_CLUSTER_VERSION, env!("CARGO_PKG_VERSION"));
    Arc::new(metrics)
}

/// Starts the tasks that deliver replies and watch events.
///
/// The tasks need no supervision: a failure of the watches stops the owner thread, and a panic aborts the
/// process.
fn spawn_deliveries(member: &Running, threads: &ClientThreads) {
    for (runtime, lane) in threads.runtimes().zip(1..) {
        let replies = member.handle.clone();
        runtime.spawn(replies.replies().follow_floods());
        runtime.spawn(async move { replies.replies().deliver_lane(lane).await });
    }
    let replies = member.handle.clone();
    tokio::spawn(replies.replies().follow_floods());
    tokio::spawn(async move { replies.replies().deliver().await });
    let watches = member.handle.clone();
    tokio::spawn(async move {
        let error = watches.watches().drive(watches.view(), watches.rows()).await;
        watches.end_after(&error);
    });
}

/// Returns the services, once they know the usage of each quota.
async fn services_of(
    config: &Config,
    handle: &Handle,
    metrics: &Arc<Metrics>,
    tls: TlsPorts,
) -> std::io::Result<Services> {
    let times = CallTimes {
        slow: config.monitor.warning_unary_request,
        progress_interval: config.monitor.watch_progress_interval,
    };
    let election = options::election_timeout(config);
    let context =
        Context::new(handle.clone(), metrics.clone(), config.limits, config.member.auth.clone());
    if let Some(source) = &config.storage.prefix_quotas {
        quotas::start(source.clone(), context.clone()).await?;
    }
    Ok(Services {
        api: Api::of(context, times, tls),
        admits_calls: false,
        pages: Arc::new(StatusPages::new(handle.clone(), metrics.clone(), APPLY_LEVEL, election)),
    })
}

fn client_addresses(config: &Config) -> Vec<String> {
    config.listen.client.iter().map(ToString::to_string).collect()
}

/// The open listeners, each served by a task.
struct Listeners {
    tasks: Vec<JoinHandle<()>>,
    stop: watch::Sender<bool>,
    threads: ClientThreads,
    shedding: Arc<Shedding>,
}

impl Listeners {
    /// Binds every address of the settings, then accepts connections.
    fn open(
        config: &Config,
        tls: &TlsPorts,
        services: watch::Receiver<Option<Services>>,
        progress: &Arc<Progress>,
        metrics: &Arc<Metrics>,
    ) -> Result<Self, ServerError> {
        let listen = &config.listen;
        let router = Router { grpc: true, pages: None, services, recovery: progress.clone() };
        let threads = ClientThreads::start(listen.client_threads)?;
        let clients = ConnectionOptions {
            http2: listen.http2,
            limit: ConnectionLimit::beside(&threads)?,
            metrics: metrics.clone(),
            memory: ClientMemory::new(listen.client_bytes_max),
        };
        // Each flag has a budget of its own, so that the callers of one listener cannot displace those of another.
        let http = ConnectionOptions {
            memory: ClientMemory::new(listen.client_bytes_max),
            ..clients.clone()
        };
        let probes = ConnectionOptions {
            limit: ConnectionLimit::for_probes(),
            memory: ClientMemory::for_probes(&clients.memory),
            ..clients.clone()
        };
        let client_pages = listen.client_http.is_empty().then_some(PageSet::All);
        let groups = [
            ("--listen-client-urls", &listen.client, true, client_pages, &clients),
            ("--listen-client-http-urls", &listen.client_http, false, Some(PageSet::All), &http),
            (
                "--listen-metrics-urls",
                &listen.metrics,
                false,
                Some(PageSet::HealthAndMetrics),
                &probes,
            ),
        ];
        let (stop, stopping) = watch::channel(false);
        let shedding = Arc::new(Shedding::new(&config.member.advertise_client_urls));
        let mut tasks = Vec::new();
        for (flag, addrs, grpc, pages, connections) in groups {
            for addr in addrs {
                let others = [&listen.client, &listen.client_http, &listen.metrics, &listen.peer];
                let listener = Listener::bind_among(
                    addr,
                    others.into_iter().flatten(),
                    flag,
                    listen.reuse_port,
                )?;
                let router = Router { grpc, pages, ..router.clone() };
                let acceptor = Acceptor::new(tls.client.as_ref(), flag, addr);
                let config = Arc::new(listen.http.clone());
                let shedding = Arc::clone(&shedding);
                let serving = Serving { acceptor, config, threads: threads.clone(), shedding };
                let serving =
                    listener.serve(serving, router, connections.clone(), stopping.clone());
                tasks.push(tokio::spawn(serving));
            }
        }
        Ok(Self { tasks, stop, threads, shedding })
    }

    /// Stops accepting connections and lets open calls finish.
    async fn close(self) {
        let _ = self.stop.send(true);
        for task in self.tasks {
            // An error says that the task panicked. Its connections are closed then.
            let _ = task.await;
        }
    }
}

fn log_start(setup: &Setup) {
    tracing::info!(
        version = env!("CARGO_PKG_VERSION"),
        etcd_version = ETCD_VERSION,
        name = setup.member.name,
        member_id = format_args!("{:x}", setup.member.id),
        cluster_id = format_args!("{:x}", setup.cluster_id),
        data_dir = %setup.data_dir.display(),
        "starting"
    );
}

fn log_recovery(setup: &Setup, report: &Report) {
    let data_dir: &Path = &setup.data_dir;
    for folder in std::iter::once(data_dir).chain(setup.wal_dir.as_deref()) {
        if is_open_to_others(folder).unwrap_or(false) {
            let folder = folder.display();
            tracing::warn!(%folder, "other users can read the data directory; run `chmod 700` on it");
        }
    }
    for reason in &report.rejected_index_files {
        tracing::warn!(reason, "cannot use an index file");
    }
    for name in &report.foreign {
        let file = data_dir.join(name);
        tracing::warn!(file = %file.display(), "ignoring an unknown file in the data directory");
    }
    if let Some(offset) = report.torn_at {
        tracing::warn!(offset, "removed an incomplete record from the end of the log");
    }
    if let Some(left) = report.left_cluster_id {
        tracing::warn!(
            lost_cluster_id = format_args!("{left:x}"),
            cluster_id = format_args!("{:x}", setup.cluster_id),
            "left the lost cluster, and started a new one with all data of this member; if its flags have \
             --force-new-cluster, remove that flag now; add each other member with `etcdctl member add`, an empty \
             data directory and --join"
        );
    }
    tracing::info!(
        data_dir = %data_dir.display(),
        created = report.created,
        applied_index = report.applied_index,
        flushed_revision = report.revision,
        index_file_revision = report.index_file_revision,
        rows = report.rows,
        entries = report.entries,
        "recovered"
    );
}
