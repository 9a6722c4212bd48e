//! The context of all services: proposals, reads, response headers and limits.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use quorate_logic::auth::Rights;
use quorate_logic::lease::Lessor;
use quorate_logic::mvcc::read::{Pin, ReadError};
use quorate_logic::mvcc::{self, CachedRows, Compare, CompareRead, Revision};
use quorate_logic::state_machine::{self, with_author};
use quorate_proto::etcdserverpb::ResponseHeader;
use tokio::sync::Semaphore;
use tonic::Status;

use super::access::Verifiers;
use super::caller::Caller;
use super::cost;
use super::cut_off::RefusedCalls;
use super::errors::Refusal;
use super::load::Load;
use super::lock_cleanup::LockKeys;
use super::quotas::keep_reserved;
use super::request::Command;
use super::timers::Timers;
use crate::config::{AuthConfig, LimitConfig};
use crate::fair::FairSemaphore;
use crate::net::{CallMemory, OwedEvents, WritePermit, confirm_caller};
use crate::quota::{Quotas, Reservation};
use crate::runtime::handle::{
    Claim, Committed, Handle, Lane, PROPOSAL_BYTES_MIN, RequestError, Shortage,
};
use crate::telemetry::{Metrics, stages};

/// Cheap to clone.
#[derive(Clone)]
pub struct Context {
    shared: Arc<Shared>,
}

struct Shared {
    handle: Handle,
    metrics: Arc<Metrics>,
    limits: LimitConfig,
    timers: Timers,
    load: Load,
    verifiers: Verifiers,
    /// Whether reads may wait for the disk on threads of their own. The simulator has no threads.
    has_threads: bool,
    readers: Readers,
    quotas: Arc<Quotas>,
    refused_calls: Mutex<RefusedCalls>,
    detached: Detached,
    lock_keys: LockKeys,
    owed_events: Arc<OwedEvents>,
}

/// Bounds the reads whose memory no account counts.
struct Readers {
    /// The steps on the threads that wait for the disk, with the rows that they have just read.
    steps: FairSemaphore,
    /// The scans of `Usage`.
    scans: FairSemaphore,
}

/// The work that outlives its call.
struct Detached {
    /// The work of [`Context::detach`] in a context without threads.
    tasks: Mutex<Vec<BoxFuture<'static, ()>>>,
    bytes: Arc<Semaphore>,
}

/// The memory of the requests that outlive their calls.
const DETACHED_BYTES_MAX: usize = 8 << 20;

/// The time for which a full store may keep the window of a connection closed. The shortest lease is renewed with more time to spare.
const CLOSED_WINDOW_MS_MAX: u64 = 1000;

/// The most steps of reads that wait for the disk at the same time.
const READING_STEPS_MAX: usize = 8;

impl Context {
    pub fn new(
        handle: Handle,
        metrics: Arc<Metrics>,
        limits: LimitConfig,
        auth: AuthConfig,
    ) -> Self {
        Self::with_threads(handle, metrics, limits, auth, true)
    }

    /// Returns a context whose reads do everything on the thread of the call, for the simulator.
    pub(super) fn without_threads(
        handle: Handle,
        metrics: Arc<Metrics>,
        limits: LimitConfig,
    ) -> Self {
        // Tokens expire by the real clock, which must not decide a simulation.
        let token_ttl = std::time::Duration::from_secs(24 * 3600);
        let auth = AuthConfig { bcrypt_cost: 4, token_ttl, ..AuthConfig::default() };
        Self::with_threads(handle, metrics, limits, auth, false)
    }

    fn with_threads(
        handle: Handle,
        metrics: Arc<Metrics>,
        limits: LimitConfig,
        auth: AuthConfig,
        has_threads: bool,
    ) -> Self {
        let timers = Timers::new(&metrics);
        let readers = Readers {
            steps: FairSemaphore::new(READING_STEPS_MAX),
            scans: FairSemaphore::new(super::usage::SCANS_MAX),
        };
        let verifiers = Verifiers::new(auth, handle.status().cluster_id.load(Relaxed), has_threads);
        let load = Load::new();
        let quotas = Arc::default();
        let shared = Shared {
            handle,
            metrics,
            limits,
            timers,
            load,
            verifiers,
            has_threads,
            readers,
            quotas,
            refused_calls: Mutex::default(),
            detached: Detached {
                tasks: Mutex::default(),
                bytes: Arc::new(Semaphore::new(DETACHED_BYTES_MAX)),
            },
            lock_keys: LockKeys::default(),
            owed_events: Arc::default(),
        };
        Self { shared: Arc::new(shared) }
    }

    pub fn handle(&self) -> &Handle {
        &self.shared.handle
    }

    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.shared.metrics
    }

    pub(crate) fn limits(&self) -> &LimitConfig {
        &self.shared.limits
    }

    pub fn quotas(&self) -> &Arc<Quotas> {
        &self.shared.quotas
    }

    pub(super) fn refused_calls(&self) -> &Mutex<RefusedCalls> {
        &self.shared.refused_calls
    }

    pub(super) fn verifiers(&self) -> &Verifiers {
        &self.shared.verifiers
    }

    pub(super) fn has_threads(&self) -> bool {
        self.shared.has_threads
    }

    /// Runs `work` in a task of its own. A runtime that has ended drops it.
    pub(super) fn detach(&self, work: BoxFuture<'static, ()>) {
        if !self.shared.has_threads {
            self.shared.detached.tasks.lock().push(work);
        } else if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(work);
        }
    }

    pub(super) fn detached_bytes(&self) -> Arc<Semaphore> {
        Arc::clone(&self.shared.detached.bytes)
    }

    pub(super) fn take_detached(&self) -> Vec<BoxFuture<'static, ()>> {
        std::mem::take(&mut self.shared.detached.tasks.lock())
    }

    pub(super) fn lock_keys(&self) -> &LockKeys {
        &self.shared.lock_keys
    }

    pub(super) fn owed_events(&self) -> &Arc<OwedEvents> {
        &self.shared.owed_events
    }

    pub(super) fn scans(&self) -> &FairSemaphore {
        &self.shared.readers.scans
    }

    pub(super) fn timers(&self) -> &Timers {
        &self.shared.timers
    }

    pub(super) fn load(&self) -> &Load {
        &self.shared.load
    }

    /// Returns a header with the current term.
    pub fn header(&self, revision: i64) -> ResponseHeader {
        self.header_at(revision, self.shared.handle.status().raft.term.load(Relaxed))
    }

    /// Returns the header for a command that was applied in `term`.
    pub(crate) fn header_at(&self, revision: i64, term: u64) -> ResponseHeader {
        let status = self.shared.handle.status();
        ResponseHeader {
            cluster_id: status.cluster_id.load(Relaxed),
            member_id: status.member_id.load(Relaxed),
            revision,
            raft_term: term,
        }
    }

    /// Returns a header with the current term and revision.
    pub(super) fn current_header(&self) -> ResponseHeader {
        self.header(self.shared.handle.view().current_revision())
    }

    /// Returns the header of an operation within a transaction, which has only a revision.
    pub(crate) fn inner_header(revision: i64) -> ResponseHeader {
        ResponseHeader { revision, ..ResponseHeader::default() }
    }

    /// Refuses requests until the member has reached the state of a leader after its start. Other members may do better.
    pub(crate) fn check_ready(&self) -> Result<(), Refusal> {
        if self.shared.handle.status().ready.load(Relaxed) {
            Ok(())
        } else {
            Err(Refusal::NOT_READY)
        }
    }

    /// Waits until this member has applied everything that the cluster had committed at the call.
    pub async fn linearize(&self) -> Result<(), Refusal> {
        self.check_ready()?;
        let Err(error) = self.shared.handle.linearize().await else { return Ok(()) };
        let requests = &self.shared.metrics.requests;
        let timed_out = error == RequestError::Timeout;
        let counter = if timed_out { &requests.reads_slow } else { &requests.reads_failed };
        counter.inc();
        Err(error.into())
    }

    /// Linearizes a client's read in its turn. A member that leads alone asks nothing, so the read needs no turn.
    pub(crate) async fn linearize_in_turn(&self, caller: &Caller) -> Result<(), Refusal> {
        let handle = self.handle();
        let _turn = match handle.status().raft.leads_alone.load(Relaxed) {
            true => None,
            false => Some(handle.read_turn(caller.account.client()).await?),
        };
        self.linearize().await
    }

    /// Proposes a command and waits until this member has applied it.
    pub fn propose(
        &self,
        caller: &Caller,
        command: Command,
    ) -> impl Future<Output = Result<Committed, Refusal>> {
        self.propose_reserved(caller, command, None)
    }

    /// Proposes as [`Context::propose`], and keeps the reservation of the command's quotas while it is in flight.
    pub(super) async fn propose_reserved(
        &self,
        caller: &Caller,
        command: Command,
        reservation: Option<Reservation>,
    ) -> Result<Committed, Refusal> {
        self.check_ready()?;
        // Apply decides. This check keeps the requests of strangers out of the WAL.
        let author = self.authorize_lasting(caller, |_| Ok(())).await?;
        let member_id = self.shared.handle.status().member_id.load(Relaxed);
        let started = Instant::now();
        let bytes = command.encode(self.shared.limits.request_bytes_max, member_id)?;
        let bytes = with_author(bytes, author);
        if stages::trace_for_peers().is_some() && !self.is_known_to_permit(caller, &bytes) {
            stages::withhold_trace();
        }
        let timer = self.shared.timers.of(&command);
        let client = caller.account.client();
        let apply_cost = cost::of_apply(&command, self.handle().view());
        let kept_bytes = cost::kept_bytes(&command, self.handle().view());
        let counted_bytes = bytes.len().max(PROPOSAL_BYTES_MIN);
        let cost = counted_bytes + apply_cost;
        let is_reserved = command.maintains_cluster();
        // Frees the memory of the request, which may be large, before the wait.
        drop(command);

        let handle = self.handle();
        let proposed = async {
            loop {
                let permit = caller.account.write_permit(counted_bytes).await;
                if !is_reserved {
                    self.shared.owed_events.let_pass(caller.account.proposal_bytes()).await;
                }
                confirm_caller().await;
                let lane = if is_reserved {
                    Lane::Reserved
                } else {
                    Lane::for_load(caller.account.proposal_bytes() + apply_cost)
                };
                match handle.take_turn(Claim { client, lane, cost, kept_bytes }, &bytes).await? {
                    Ok(admitted) => {
                        let observer = caller.observer.clone();
                        let ended = reservation.map(|kept| keep_reserved(handle.clone(), kept));
                        return handle.propose_in_turn(admitted, bytes, observer, ended).await;
                    }
                    // Without the box, each write would carry the memory of the rare case.
                    Err(shortage) => {
                        Box::pin(self.await_room(caller, permit, bytes.len(), shortage)).await?;
                    }
                }
            }
        };
        let proposed = proposed.await;
        timer.observe(started, proposed.is_ok());
        proposed.map_err(Refusal::from)
    }

    /// Returns whether the applied users permit an encoded command. Only apply decides, but the peers would have recorded
    /// their spans by then. Only the owner thread knows the keys of a lease, so a revocation, or a put with a lease, needs the
    /// role `root` here.
    fn is_known_to_permit(&self, caller: &Caller, command: &Bytes) -> bool {
        let Ok(request) = state_machine::Request::decode(command.clone()) else { return false };
        let no_leases = Lessor::default();
        let mut has_lease = |put: &quorate_logic::mvcc::Put| put.lease.is_some_and(|id| id != 0);
        let attaches_lease = match &request.command {
            state_machine::Command::Put(put) => has_lease(put),
            state_machine::Command::Txn(txn) => txn.any_put(&mut has_lease),
            _ => false,
        };
        let check = |rights: Rights<'_>| match &request.command {
            _ if attaches_lease => rights.root(),
            state_machine::Command::Put(put) => rights.put(put, &no_leases),
            state_machine::Command::DeleteRange(delete) => rights.delete(delete),
            state_machine::Command::Txn(txn) => rights.txn(txn, &no_leases),
            state_machine::Command::LeaseGrant { .. } => Ok(()),
            _ => rights.root(),
        };
        self.judge(caller, check).is_ok()
    }

    /// Waits until the store has room for a command of `bytes`, which has the `permit` of its connection.
    ///
    /// Writes with a permit close the window of their connection, which may carry the keep-alives of leases. So the write gives
    /// its permit back, and counts against another limit of its connection. A write beyond that limit keeps its permit, which
    /// slows its client for the moment that a compaction usually takes, and is refused if the wait lasts longer.
    async fn await_room(
        &self,
        caller: &Caller,
        permit: WritePermit<'_>,
        bytes: usize,
        shortage: Shortage,
    ) -> Result<(), RequestError> {
        match caller.account.try_wait_for_room(bytes) {
            Some(_waiting) => {
                drop(permit);
                self.handle().await_room(shortage, None).await
            }
            None => self.handle().await_room(shortage, Some(CLOSED_WINDOW_MS_MAX)).await,
        }
    }

    /// Counts a request that reads so many ranges.
    pub(super) fn count_reads(&self, ranges: u64) {
        let reads = &self.shared.metrics.reads;
        reads.ranges.fetch_add(ranges, Relaxed);
        reads.txns.fetch_add(u64::from(ranges > 1), Relaxed);
    }

    /// Pins `revision`, or the current one for 0 and below.
    pub(crate) fn pin(&self, revision: i64) -> Result<Pin, Status> {
        self.shared.handle.view().pin(revision).map_err(|error| self.refuse_read(error))
    }

    /// Pins a revision as [`Context::pin`] does, for a read that is as slow as its client.
    pub(crate) fn pin_for_stream(&self, revision: i64) -> Result<Pin, Status> {
        self.shared.handle.view().pin_for_stream(revision).map_err(|error| self.refuse_read(error))
    }

    /// Does one step of a read. A step that may wait for the disk runs on another thread, because this thread
    /// serves other clients too.
    pub(super) async fn step<R: Send + 'static, T: Send + 'static>(
        &self,
        mut read: R,
        may_wait: bool,
        step: impl FnOnce(&mut R, &dyn mvcc::Rows) -> T + Send + 'static,
    ) -> Result<(R, T), Status> {
        let rows = self.shared.handle.rows();
        if !may_wait || !self.shared.has_threads {
            let result = step(&mut read, rows.as_ref());
            return Ok((read, result));
        }
        // The caller counts the new rows before the next step may begin.
        let (rows, memory) = (Arc::clone(rows), CallMemory::current());
        let _permit = self.shared.readers.steps.acquire(memory.account().client(), 1).await;
        let waiting = tokio::task::spawn_blocking(move || {
            let result = step(&mut read, rows.as_ref());
            // The call may have been cancelled, but its rows count until they are dropped.
            (read, result, memory)
        });
        let (read, result, _) = waiting.await.map_err(|_| Refusal::STOPPED)?;
        Ok((read, result))
    }

    /// Does a step on this thread if its rows are in memory, and otherwise repeats it on another thread. The hand-off
    /// costs more CPU time than the whole rest of a get.
    ///
    /// `step` must change nothing if it fails to read rows.
    pub(super) async fn repeatable_step<R: Send + 'static, T: Send + 'static>(
        &self,
        mut read: R,
        mut step: impl FnMut(&mut R, &dyn mvcc::Rows) -> T + Send + 'static,
    ) -> Result<(R, T), Status> {
        // Otherwise all waiting calls would read their rows before the thread could close their connection.
        if CallMemory::with_current_account(|account| account.is_evicted()) {
            return Err(Refusal::TOO_MANY_REQUESTS.into());
        }
        let cached = CachedRows::new(self.shared.handle.rows().as_ref());
        let result = step(&mut read, &cached);
        if cached.has_missed() {
            // Without the box, each call would carry the memory of the rare case.
            return Box::pin(self.step(read, true, step)).await;
        }
        Ok((read, result))
    }

    /// Evaluates a compare of a read-only transaction. Other requests get their turn between its steps.
    pub async fn compare(
        &self,
        compare: Compare,
        at: Revision,
        pin: Arc<Pin>,
    ) -> Result<bool, Status> {
        let view = self.shared.handle.view();
        let mut read = view.compare(compare, at, Arc::clone(&pin));
        loop {
            pin.renew();
            let step = |read: &mut CompareRead, rows: &dyn mvcc::Rows| read.step(rows);
            let result;
            let may_wait = read.reads_rows() && !view.holds_all_rows();
            (read, result) = self.step(read, may_wait, step).await?;
            match result.map_err(|error| self.refuse_read(error))? {
                Some(holds) => return Ok(holds),
                None => tokio::task::yield_now().await,
            }
        }
    }

    /// Returns the status for a failed read. Reports stored rows that cannot be read.
    pub(crate) fn refuse_read(&self, error: ReadError) -> Status {
        let refusal = Refusal::of_read(error).unwrap_or_else(|error| {
            self.shared.handle.fail(&error);
            Refusal::STOPPED
        });
        refusal.into()
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use quorate_logic::mvcc::Put;

    use super::*;
    use crate::api::methods::METHODS;
    use crate::runtime::handle::testing::handle;

    pub(crate) fn context() -> Context {
        let limits = LimitConfig { txn_ops_max: 128, request_bytes_max: 1 << 20 };
        Context::new(
            handle(None),
            Arc::new(Metrics::new(METHODS, false)),
            limits,
            AuthConfig::default(),
        )
    }

    /// Puts a key without the log.
    pub(crate) fn put(context: &Context, key: &str, value: &str) {
        let (key, value) = (Bytes::from(key.to_owned()), Some(Bytes::from(value.to_owned())));
        let put = Put { key, value, lease: Some(0), prev_kv: false };
        let handle = context.handle();
        handle.view().write().put(&put, handle.rows().as_ref()).unwrap().unwrap();
    }
}
