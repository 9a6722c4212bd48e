//! One simulated member: the shipped server on a simulated disk, without its threads.
//!
//! Each method of [`RunningMember`] does what one thread of the real process does in one step. The scenario
//! calls them in the order that the seed decides.

pub(crate) mod inspect;
pub(crate) mod plan;

use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::task::{Context, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message as _;
use quorate_logic::consensus::{self, ConfState};
use quorate_logic::lease::Lease;
use quorate_logic::mvcc::{Bounds, Limits, Revision, Row, ScanBounds};
use quorate_logic::replica::{self, LeaseConfig, MembershipConfig, Published};
use quorate_logic::state_machine::{FlushBatch, Member as Listed};
use quorate_member::api;
use quorate_member::config::LimitConfig;
use quorate_member::runtime::handle::Handle;
use quorate_member::runtime::{
    Assembled, BackgroundWork, Connections, Options, Owner, ReadJob, RunError, SegmentJob, Work,
    Worker, assemble,
};
use quorate_member::telemetry::Metrics;
use quorate_proto::mvccpb::KeyValue;
use quorate_storage::data_dir::DataDir;
use quorate_storage::flusher::{Activity as Flushing, Step};
use quorate_storage::recovery::{
    CreationFacts, Progress, RecoverError, Recovered, Report, Setup, Survival, recover,
};
use quorate_storage::state::Compression;
use quorate_storage::wal::{WalError, WalOptions};

use self::plan::MemberPlan;
use super::clients::{Api, RootToken, Services};
use crate::coverage::Activity;
use crate::fs::{FaultRates, SimFs};
use crate::history::leases::{HeldLease, HeldLeases};
use crate::history::{Revisions, StoredRow};
use crate::invariants::Violation;
use crate::invariants::exits::Exit;
use crate::invariants::member::vote_is_kept;
use crate::network::{Caller, Network};

pub(crate) const CLUSTER_ID: u64 = 0xc1;
pub(crate) const DATA_DIR: &str = "data";
pub(crate) const STORE_PATH: &str = "data/member/state.redb";
/// The length of a tick in the configuration. The scenario decides how much time really passes.
pub(crate) const TICK_MS: u64 = 100;
/// The most time that a member counts for one tick: its election timeout.
pub(crate) const TICK_ELAPSED_MS_MAX: u64 = 1000;
/// The shipped limits.
const LIMITS: LimitConfig = LimitConfig { txn_ops_max: 128, request_bytes_max: 1_572_864 };

/// A member with its disk, whether its process runs or not.
pub(crate) struct Member {
    id: u64,
    /// Identifies the data on the disk; 0 without any.
    incarnation: u64,
    /// The members of the cluster that this member forms, itself first. Empty if it joins a cluster.
    initial: Vec<u64>,
    network: Network,
    disk: SimFs,
    plan: MemberPlan,
    metrics: Arc<Metrics>,
    /// The newest term that the member was in, and the newest one that it led.
    terms: (u64, u64),
    starts: u64,
    /// The last start has failed, and asks for the state of a peer.
    needs_repair: bool,
    pub(crate) root_token: RootToken,
}

/// The running process of a member.
pub(crate) struct RunningMember {
    owner: Owner<QueuedWork>,
    flusher: Worker,
    flusher_queue: Receiver<Work>,
    flusher_has_failed: bool,
    replies: Pin<Box<dyn Future<Output = Infallible>>>,
    pub(crate) handle: Handle,
    pub(crate) api: Arc<dyn Api>,
    pub(crate) report: Report,
    /// Stays locked as long as the process runs.
    pub(crate) data_dir: DataDir,
}

/// The background work that the owner thread has asked for.
pub(crate) struct QueuedWork {
    flusher: Sender<Work>,
    segments: Vec<SegmentJob>,
    reads: VecDeque<ReadJob>,
    /// Whether the last flush deletes rows.
    is_compacting: bool,
    /// The cost of the new rows in the last flush.
    batch_bytes: u64,
}

impl BackgroundWork for QueuedWork {
    fn flush(&mut self, batch: FlushBatch) {
        self.is_compacting = !batch.deletions.is_empty();
        self.batch_bytes = batch.rows.iter().map(Row::cost_bytes).sum();
        // The receiver lives as long as this member.
        let _ = self.flusher.send(Work::Flush(batch));
    }

    fn prepare(&mut self, job: SegmentJob) {
        self.segments.push(job);
    }

    fn read(&mut self, job: ReadJob) {
        self.reads.push_back(job);
    }
}

impl Member {
    /// Returns a member that forms a cluster with the members `initial`, or that joins one.
    pub(crate) fn new(
        (id, initial): (u64, Vec<u64>),
        disk: SimFs,
        plan: MemberPlan,
        network: Network,
    ) -> Self {
        let metrics = Arc::new(Metrics::new(api::METHODS, false));
        Self {
            id,
            incarnation: 0,
            initial,
            network,
            disk,
            plan,
            metrics,
            terms: (0, 0),
            starts: 0,
            needs_repair: false,
            root_token: RootToken::default(),
        }
    }

    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    pub(crate) fn incarnation(&self) -> u64 {
        self.incarnation
    }

    /// Returns the identity of the last process.
    pub(crate) fn caller(&self) -> Caller {
        Caller { id: self.id, incarnation: self.incarnation, process_id: self.starts }
    }

    /// Returns this member on a faultless copy of its disk. Each copy of a run has another `number`, from 1.
    pub(crate) fn copy(&self, number: u64) -> Self {
        /// No member starts this often, so the processes on a copy get IDs of their own.
        const STARTS_MAX: u64 = 1 << 16;
        let disk = self.disk.fork(number);
        disk.clear_plan();
        disk.set_outage(None);
        disk.set_rates(FaultRates::default());
        disk.set_capacity(None);
        let (place, plan) = ((self.id, self.initial.clone()), self.plan.clone());
        Self { starts: number * STARTS_MAX, ..Self::new(place, disk, plan, self.network.clone()) }
    }

    /// Replaces the disk by an empty one.
    pub(crate) fn lose_disk(&mut self, empty: SimFs) {
        (self.disk, self.terms, self.incarnation) = (empty, (0, 0), 0);
        // A member without data finds the cluster, and does not form another one.
        self.initial.clear();
    }

    pub(crate) fn plan(&self) -> &MemberPlan {
        &self.plan
    }

    /// Returns the settings of the next process.
    pub(crate) fn plan_mut(&mut self) -> &mut MemberPlan {
        &mut self.plan
    }

    pub(crate) fn disk(&self) -> &SimFs {
        &self.disk
    }

    /// Starts a process.
    ///
    /// # Errors
    /// Outer: the member has forgotten its vote. Inner: the process exits during its start.
    pub(crate) fn start(&mut self) -> Result<Result<RunningMember, Exit>, Violation> {
        self.start_in(CLUSTER_ID)
    }

    /// Starts a process as [`Member::start`] does. If the disk has another cluster, the member leaves it as a survivor.
    pub(crate) fn start_in(
        &mut self,
        cluster_id: u64,
    ) -> Result<Result<RunningMember, Exit>, Violation> {
        let recovered = self.begin_start(cluster_id).and_then(|setup| {
            Ok((super::runner::without_abort(|| recover(&setup, &Progress::default()))?, setup))
        });
        self.needs_repair = recovered.as_ref().is_err_and(RecoverError::needs_repair);
        match recovered {
            Ok((recovered, setup)) => self.launch(&setup, recovered),
            Err(error) => Ok(Err(Exit::from(&error))),
        }
    }

    /// Begins a process, and returns the settings of its recovery.
    pub(crate) fn begin_start(&mut self, cluster_id: u64) -> Result<Setup, RecoverError> {
        self.starts += 1;
        let known = DataDir::identity_at(&self.disk.shared(), Path::new(DATA_DIR), None)?;
        let is_survivor = known.as_ref().is_some_and(|identity| identity.cluster_id != cluster_id);
        self.incarnation = known.map_or(self.starts, |identity| identity.incarnation);
        let survival = Survival { is_survivor, is_forced: false };
        Ok(Setup { cluster_id, survival, ..self.setup() })
    }

    /// Lets a recovered member run. The errors are those of [`Member::start`].
    pub(crate) fn launch(
        &self,
        setup: &Setup,
        mut recovered: Recovered,
    ) -> Result<Result<RunningMember, Exit>, Violation> {
        recovered.store.set_compression(self.compression());
        let hard_state = recovered.replica.log.hard_state;
        // A torn write can keep an entry without its new term. The entry then records that term, but no vote.
        let log = &recovered.replica.log;
        let last_term = log.entries.last().map_or(log.snapshot_term, |entry| entry.term);
        vote_is_kept(self.id, self.terms, (hard_state.term, hard_state.vote).max((last_term, 0)))?;
        let report = recovered.report.clone();
        let (work, flusher_queue) = channel();
        let peers = self.network.port(self.caller(), self.disk.latency());
        let (metrics, rewrites) = (self.metrics.clone(), work.clone());
        let connections = Connections { metrics, peers, rewrites };
        let assembled = match assemble(setup, recovered, self.options(), connections) {
            Ok(assembled) => assembled,
            Err(error) => return Ok(Err(Exit::from(&error))),
        };
        let Assembled { handle, worker: flusher, data_dir, core } = assembled;
        if self.plan.compares_disks {
            let latency = self.disk.latency();
            handle.disks().start(move || latency.total());
        }
        let queued = QueuedWork {
            flusher: work,
            segments: Vec::new(),
            reads: VecDeque::new(),
            is_compacting: false,
            batch_bytes: 0,
        };
        let owner = Owner::new(core, handle.clone(), queued);
        let (kv, lease, maintenance) = api::services(handle.clone(), self.metrics.clone(), LIMITS);
        let replies = handle.clone();
        Ok(Ok(RunningMember {
            owner,
            flusher,
            flusher_queue,
            flusher_has_failed: false,
            replies: Box::pin(async move { replies.replies().deliver().await }),
            api: Arc::new(Services::new(
                kv,
                lease,
                maintenance,
                handle.clone(),
                self.root_token.clone(),
            )),
            handle,
            report,
            data_dir,
        }))
    }

    /// Returns the services of a process for clients with tokens.
    pub(crate) fn services(&self, process: &RunningMember) -> api::InProcess {
        api::InProcess::new(process.handle.clone(), self.metrics.clone(), LIMITS)
    }

    /// Remembers the newest term that the member is in or leads.
    pub(crate) fn observe(&mut self, published: &Published) {
        let (newest, led) = &mut self.terms;
        *newest = published.raft.term.max(*newest);
        if published.raft.leader_id == self.id {
            *led = published.raft.term.max(*led);
        }
    }

    /// Returns the compression of the last process. Every third start has none, so that rewrites change the format both ways.
    pub(crate) fn compression(&self) -> Compression {
        /// About half of the simulated rows are shorter.
        const ROW_BYTES_MIN: usize = 150;
        let is_on = self.plan.store.compresses && !self.starts.is_multiple_of(3);
        if is_on { Compression::from_length(ROW_BYTES_MIN) } else { Compression::default() }
    }

    pub(crate) fn needs_repair(&self) -> bool {
        self.needs_repair
    }

    pub(crate) fn setup(&self) -> Setup {
        let id = self.id;
        let member = Listed {
            name: format!("m{id}"),
            client_urls: vec![format!("http://m{id}:2379")],
            incarnation: self.incarnation,
            ..unstarted(id)
        };
        let mut initial = self.initial.iter().map(|id| unstarted(*id));
        Setup {
            fs: self.disk.shared(),
            data_dir: PathBuf::from(DATA_DIR),
            wal_dir: None,
            cluster_id: CLUSTER_ID,
            survival: Survival::default(),
            initial_members: initial.next().into_iter().collect(),
            joining_members: initial.collect(),
            member,
            creation: CreationFacts::default(),
            incarnation: self.incarnation,
            wal: WalOptions {
                segment_bytes: self.plan.store.segment_bytes,
                segments_max: self.plan.store.segments_max,
            },
            cache_bytes: self.plan.store.cache_bytes,
            limits: Limits {
                window_bytes_max: self.plan.window_bytes,
                bounds: Bounds::lowered_to(self.plan.step),
            },
        }
    }

    fn options(&self) -> Options {
        Options {
            replica: replica::Config {
                member: self.setup().member,
                consensus: consensus::Config::new(self.id, self.plan.seed ^ self.starts),
                log: self.plan.log,
                request_ticks: 70,
                flush: self.plan.flush,
                auto_compaction: self.plan.auto_compaction,
                lease: LeaseConfig {
                    checkpoint_ms: self.plan.lease_checkpoint_ms,
                    extend_ms: TICK_ELAPSED_MS_MAX,
                    retry_ms: 7000,
                },
                membership: MembershipConfig {
                    connected_ticks_min: 5,
                    ..MembershipConfig::default()
                },
                compact_when_full: self.plan.compact_when_full(),
                disarms_unknown_alarms: false,
                disarm_below_bytes: self
                    .plan
                    .quota_bytes
                    .map(replica::SpaceLimits::disarm_below_bytes),
                divergence_check: self.plan.divergence_check,
                boot_nonce: self.starts,
            },
            tick: Duration::from_millis(TICK_MS),
            first_request_id: (self.id << 48) | (self.starts << 24) | 1,
            request_bytes_max: LIMITS.request_bytes_max,
            fragment_bytes: self.plan.fragment_bytes,
            watch_log_bytes_max: self.plan.watch_log_bytes,
            quota_bytes: self.plan.quota_bytes,
            // The replica counts ticks instead: the simulation has no runtime with timers.
            request_timeout: None,
            slow_apply: std::time::Duration::MAX,
            lease_ttl_min_s: 2,
            index_file_interval_bytes: self.plan.store.index_file_interval_bytes,
            space_limits: self.plan.space_limits(LIMITS.request_bytes_max),
        }
    }
}

/// Returns the record of a member that has never started.
pub(crate) fn unstarted(id: u64) -> Listed {
    Listed { id, peer_urls: vec![format!("http://m{id}:2380")], ..Listed::default() }
}

impl RunningMember {
    /// Takes the waiting events of the owner thread and handles them.
    pub(crate) fn owner_turn(&mut self) -> Result<(), RunError> {
        // With a deadline in the past, an empty queue returns at once.
        let batch = self.handle.queue().next_batch(Instant::now());
        self.owner.take(batch)?;
        self.owner.round()
    }

    /// Ticks the owner thread, `elapsed_ms` after its last tick.
    pub(crate) fn tick(&mut self, elapsed_ms: u64) -> Result<(), RunError> {
        self.owner.take_then_tick(Instant::now(), Duration::from_millis(elapsed_ms))?;
        self.owner.round()
    }

    /// Takes one step of the flusher. The owner thread gets its error.
    pub(crate) fn flusher_step(&mut self) -> Option<Step> {
        if self.flusher_has_failed {
            return None;
        }
        if let Ok(work) = self.flusher_queue.try_recv() {
            self.flusher.take(work);
        }
        match self.flusher.step() {
            Ok(step) => Some(step),
            Err(error) => {
                self.flusher_has_failed = true;
                self.flusher.failed(&error);
                None
            }
        }
    }

    /// Takes one step of the scrub, or all steps up to the end of its round.
    pub(crate) fn scrub(&mut self, to_end: bool) {
        if !self.flusher_has_failed {
            self.flusher.scrub(&mut |_| to_end);
        }
    }

    pub(crate) fn can_scrub(&mut self) -> bool {
        !self.flusher_has_failed && self.flusher_activity().is_none()
    }

    /// Prepares the next log segment, if the log has asked for it.
    pub(crate) fn prepare_segment(&mut self) {
        if let Some(job) = self.owner.background().segments.pop() {
            job.run();
        }
    }

    pub(crate) fn needs_segment(&mut self) -> bool {
        !self.owner.background().segments.is_empty()
    }

    /// Reads the next batch for a lagging member, if the owner thread has asked for one. Returns whether there were entries.
    ///
    /// # Errors
    /// The violation, if the reader takes the WAL for corrupt. A state snapshot would hide that mistake.
    pub(crate) fn read_log(&mut self) -> Result<bool, Violation> {
        match self.owner.background().reads.pop_front().map(ReadJob::run) {
            Some(Ok(entries)) => Ok(entries > 0),
            Some(Err(WalError::Io { .. })) | None => Ok(false),
            Some(Err(error)) => Err(Violation::new("a leader can read its WAL", error.to_string())),
        }
    }

    pub(crate) fn needs_log_read(&mut self) -> bool {
        !self.owner.background().reads.is_empty()
    }

    /// Delivers the replies of past turns of the owner thread.
    pub(crate) fn deliver_replies(&mut self) {
        let mut context = Context::from_waker(Waker::noop());
        assert!(self.replies.as_mut().poll(&mut context).is_pending(), "the delivery never ends");
    }

    /// Measures free space, as the disk monitor does.
    pub(crate) fn check_free_space(&mut self) {
        self.flusher.check_free_space();
    }

    /// Returns raft's configuration.
    pub(crate) fn conf_state(&self) -> ConfState {
        self.owner.conf_state().clone()
    }

    /// Returns the leases, and the live keys that name them.
    pub(crate) fn leases(&self) -> HeldLeases {
        let lessor = self.owner.lessor();
        let lease = |lease: Lease| {
            let Lease { id, ttl_s, remaining_ttl_s, .. } = lease;
            let keys = lessor.keys(id, b"").cloned().collect();
            (id, HeldLease { ttl_s, remaining_ttl_s, keys })
        };
        let mut held =
            HeldLeases { leases: lessor.leases().map(lease).collect(), ..HeldLeases::default() };
        let keys = self.handle.view().write();
        keys.leased_keys(None, usize::MAX, &mut |key, id| {
            held.lease_of_key.insert(Bytes::copy_from_slice(key), id);
        });
        held
    }

    /// Returns the rows after `revision` that are still in memory.
    pub(crate) fn rows_after(&self, revision: i64) -> Vec<StoredRow> {
        let rows = self.recent_rows_after(revision);
        let row = |row: &Row| {
            let kv = KeyValue::decode(row.stored.clone()).expect("the member has encoded the row");
            let at = row.key.revision();
            let key = kv.key.clone();
            StoredRow::new(key, (at.main, at.sub), (!row.key.is_tombstone()).then_some(kv))
        };
        rows.iter().map(row).collect()
    }

    fn recent_rows_after(&self, revision: i64) -> Vec<Row> {
        let all = ScanBounds { rows_max: usize::MAX, bytes_max: usize::MAX };
        let mut rows = Vec::new();
        self.handle.view().recent_rows(Revision::new(revision + 1, 0), all, &mut rows);
        rows
    }

    /// Checks the invariants of the replica. Call this after a turn of the owner thread.
    pub(crate) fn check_replica(&self) -> Result<(), Violation> {
        let broken = |name| Err(Violation::new(name, format!("{:?}", self.published().raft)));
        self.owner.broken_invariant().map_or(Ok(()), broken)
    }

    /// Returns whether the limit of a flush has grown with the store, and the last flush has filled it.
    pub(crate) fn has_larger_flush(&mut self) -> bool {
        let batch_bytes = self.owner.background().batch_bytes;
        self.owner.grown_batch_bytes().is_some_and(|limit_bytes| batch_bytes >= limit_bytes)
    }

    pub(crate) fn published(&self) -> Published {
        self.owner.published()
    }

    /// Returns whether committed entries wait to be applied, or a compaction is not finished.
    pub(crate) fn has_work(&self) -> bool {
        self.owner.has_work()
    }

    /// Returns whether the member is the only voter, and has applied its whole log.
    pub(crate) fn is_settled_only_voter(&self) -> bool {
        let raft = self.published().raft;
        raft.is_only_voter && raft.is_leader && raft.applied_index == raft.commit_index
    }

    pub(crate) fn set_ready(&self) {
        self.handle.status().ready.store(true, Ordering::Relaxed);
    }

    /// Returns what the flusher is in the middle of.
    pub(crate) fn flusher_activity(&mut self) -> Option<Activity> {
        let is_compacting = self.owner.background().is_compacting;
        self.flusher.flusher().activity().map(|activity| match activity {
            Flushing::Flush if is_compacting => Activity::Compaction,
            Flushing::Flush => Activity::Flush,
            Flushing::IndexFile => Activity::IndexFile,
            Flushing::Rewrite => Activity::Rewrite,
        })
    }

    pub(crate) fn flushed_revision(&self) -> i64 {
        self.flusher.flusher().store().revision()
    }

    /// Returns what the member has applied.
    pub(crate) fn revisions(&self) -> Revisions {
        let (current, compacted) = self.handle.view().revisions();
        Revisions { current, compacted }
    }

    /// Begins to stop in order, as after SIGTERM.
    pub(crate) fn begin_stop(&mut self) -> Result<(), RunError> {
        self.owner.begin_stop(Ok(()))
    }

    /// Flushes a part of what the state store lacks. Returns whether nothing is left.
    pub(crate) fn stop_step(&mut self) -> Result<bool, RunError> {
        if self.owner.flush_rest()? {
            return Ok(true);
        }
        self.flusher_step();
        let batch = self.handle.queue().next_batch(Instant::now());
        self.owner.take(batch)?;
        Ok(false)
    }

    /// Ends a process that has flushed everything.
    pub(crate) fn close(mut self) -> Result<(), RunError> {
        let status = self.handle.status();
        let leads = status.raft.leads_alone.load(Ordering::Relaxed);
        assert!(!leads, "a stopped member still serves linearizable reads");
        self.flusher.take(Work::Stop);
        while !matches!(self.flusher.step()?, Step::Idle) {}
        Ok(self.flusher.close()?)
    }
}
