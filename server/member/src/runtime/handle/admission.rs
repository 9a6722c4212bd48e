//! Decides when a client's write enters Raft. This page also lists every place at which a request waits.
//!
//! The owner takes its whole queue as one batch, with one sync. So a write waits as long as the batch before it and its
//! own batch take. Admission keeps both short: the requests of a flood wait here, in fair order, and have no index yet.
//!
//! A *light* write, whose connection has little in progress, passes the queue while the express lane has space. So does a
//! command that maintains the cluster, in a lane of its own. All other writes share the [`Window`].
//!
//! A member whose flusher lags too far stops applying entries, for all clients. The window closes long before that.
//!
//! # Where a request waits
//!
//! | request | waits in | for | at most |
//! |---|---|---|---|
//! | any | `net::scheduler` | its connection's share of a client thread | a refill of each other connection |
//! | any | its client, or its socket (`net::memory::backpressure`) | the earlier writes of its connection, or its client to read | until some of those writes end |
//! | a write under a quota | `api::quotas` | the quota's rate, or the outcome of writes near its limit | its deadline |
//! | a write near the memory limit | `index_memory`, without any turn | the writes in flight, or a compaction | 30 s |
//! | a write | `net::owed_events` | watch events that their clients can take now | 500 ms. A lone small write never waits |
//! | a write | `net::presence` | its connection to read a cancellation that may follow the write | 8 MiB of reading. After a half-close, a round trip |
//! | a write | this module | its turn in the window | its deadline. Without any debt (`fair`), one write of each other connection |
//! | a write that does not fit the quota | `space`, without any turn | an early compaction | its deadline |
//! | a write | Raft | a leader, and a quorum | the request timeout. A flood adds at most a second |
//! | a linearizable read | this module, and Raft | one of [`READS_MAX`] permits, and a round of heartbeats | the request timeout |
//! | a piece of a large reply | `net::memory::reservation` | memory | until earlier pieces are sent, or their stopped clients are closed |
//!
//! A write whose client leaves is never applied, unless it has already reached a log or a peer connection. Without a deadline,
//! a write waits for its turn for as long as the member applies entries.

use std::collections::BTreeMap;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::index_memory::SharedIndexMemory;
use super::space::{SharedRoom, Shortage, Space};
use super::window::Window;
use super::{Committed, Handle, Observer, OpenCall, RequestError};
use crate::fair::{Client, FairSemaphore, Permit};

/// The most that the writes of one light connection cost together.
const LIGHT_LOAD_MAX: usize = 64 << 10;
/// The most that a light connection writes while the flusher lags. Many light connections can be a flood too.
const LAG_BYTES_MAX: usize = 128 << 10;
const EXPRESS_BYTES_MAX: usize = 1 << 20;
const RESERVED_BYTES_MAX: usize = 512 << 10;
/// The lanes together fit the limit of all proposals, so no write waits for that limit too.
const WINDOW_BYTES_MAX: usize = super::PROPOSAL_BYTES_MAX - EXPRESS_BYTES_MAX - RESERVED_BYTES_MAX;
/// The most reads of clients that wait for the owner thread.
pub(super) const READS_MAX: usize = 4096;

/// The lane of a proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    Light,
    Heavy,
    Reserved,
}

impl Lane {
    /// Returns the lane for a write of a connection whose writes in progress have this cost.
    pub(crate) fn for_load(cost: usize) -> Self {
        if cost <= LIGHT_LOAD_MAX { Self::Light } else { Self::Heavy }
    }
}

/// A proposal's claim to the owner thread.
#[derive(Clone, Copy, Debug)]
pub struct Claim {
    pub client: Client,
    pub lane: Lane,
    /// The bytes of the command, and as many more as the owner could write while it applies the command.
    pub cost: usize,
    /// The bytes that the command adds to the store beside its own, by puts with `ignore_value`.
    pub kept_bytes: u64,
}

pub(super) struct Admission {
    /// Bounds all proposals, also those of callers without a turn.
    pub(super) all_bytes: Arc<Semaphore>,
    /// No write waits for this lane.
    express: FairSemaphore,
    queue: FairSemaphore,
    reserved: FairSemaphore,
    reads: FairSemaphore,
    pace: Mutex<Pace>,
    /// The newest compaction for which a write has waited, because the write did not fit the quota.
    pub(super) awaited_compaction: AtomicI64,
    pub(super) room: Arc<SharedRoom>,
    pub(super) index_memory: Arc<SharedIndexMemory>,
}

/// A command that may enter Raft.
pub struct Admitted {
    turn: Permit,
    space: Space,
}

/// The facts that decide the capacity of the queue.
struct Pace {
    window: Window,
    /// Set while the flusher lags: the bytes of each connection's light writes since then.
    lag_bytes: Option<BTreeMap<u64, usize>>,
}

type Proposed = Result<Committed, RequestError>;

/// A write that the owner thread has got. If its client leaves, the write keeps its turn until the owner thread replies,
/// because the command may be in a log already.
struct InRaft(Option<BoxFuture<'static, Proposed>>);

impl Pace {
    fn capacity(&self) -> usize {
        if self.lag_bytes.is_some() { 0 } else { self.window.bytes() }
    }

    /// Counts a light write, and returns whether it may pass the queue.
    fn may_pass(&mut self, connection: u64, bytes: usize) -> bool {
        let Some(lag_bytes) = &mut self.lag_bytes else { return true };
        let lag_bytes = lag_bytes.entry(connection).or_default();
        *lag_bytes += bytes;
        *lag_bytes <= LAG_BYTES_MAX
    }
}

impl Default for Admission {
    fn default() -> Self {
        let pace = Pace { window: Window::new(WINDOW_BYTES_MAX), lag_bytes: None };
        Self {
            all_bytes: Arc::new(Semaphore::new(super::PROPOSAL_BYTES_MAX)),
            express: FairSemaphore::new(EXPRESS_BYTES_MAX),
            queue: FairSemaphore::new(pace.capacity()),
            reserved: FairSemaphore::new(RESERVED_BYTES_MAX),
            reads: FairSemaphore::new(READS_MAX),
            pace: Mutex::new(pace),
            awaited_compaction: AtomicI64::new(i64::MIN),
            room: Arc::default(),
            index_memory: Arc::default(),
        }
    }
}

impl Admission {
    fn change_pace(&self, change: impl FnOnce(&mut Pace)) {
        let mut pace = self.pace.lock();
        let before = pace.capacity();
        change(&mut pace);
        if pace.capacity() != before {
            self.queue.set_capacity(pace.capacity());
        }
    }

    fn pass_queue(&self, Claim { client, lane, cost, .. }: Claim, bytes: usize) -> Option<Permit> {
        let may_pass = lane == Lane::Light && self.pace.lock().may_pass(client.connection, bytes);
        may_pass.then(|| self.express.try_acquire(cost)).flatten()
    }
}

impl Future for InRaft {
    type Output = Proposed;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Proposed> {
        let proposal = self.0.as_mut().expect("a future is not polled after its end");
        let proposed = ready!(proposal.as_mut().poll(cx));
        self.0 = None;
        Poll::Ready(proposed)
    }
}

impl Drop for InRaft {
    fn drop(&mut self) {
        let Some(proposal) = self.0.take() else { return };
        // The simulator has no runtime.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(proposal);
        }
    }
}

impl Handle {
    /// Waits for the turn of a client's command. Gives the turn back if the store has no room for the command, and the caller
    /// then waits in [`Handle::await_room`].
    ///
    /// # Errors
    /// [`RequestError::Timeout`] if the writes before this one get no replies.
    pub async fn take_turn(
        &self,
        claim: Claim,
        command: &Bytes,
    ) -> Result<Result<Admitted, Shortage>, RequestError> {
        let admission = &self.shared.admission;
        let semaphore =
            if claim.lane == Lane::Reserved { &admission.reserved } else { &admission.queue };
        let turn = match admission.pass_queue(claim, command.len()) {
            Some(turn) => turn,
            None => self.wait_for_turn(semaphore, claim.client, claim.cost).await?,
        };
        Ok(self.take_space(command, claim.kept_bytes).map(|space| Admitted { turn, space }))
    }

    /// Proposes a client's command in its turn. `ended` gets the outcome if the command has entered the owner's queue, even
    /// after this future is dropped. So does the `observer`, which also waits beyond the timeout of the request.
    ///
    /// # Errors
    /// As [`Handle::propose`].
    pub(crate) async fn propose_in_turn(
        &self,
        Admitted { turn, space }: Admitted,
        command: Bytes,
        observer: Option<Observer>,
        ended: Option<impl FnOnce(&Proposed) + Send + 'static>,
    ) -> Proposed {
        // This future holds the call, because `InRaft` outlives it.
        let call = OpenCall::default();
        let proposal = self.prepare(command, call.proposer(observer)).await?;
        let handle = self.clone();
        let wait = self.begin_wait(Some("propose"));
        let in_raft = InRaft(Some(Box::pin(async move {
            let proposed = handle.submit_measured(proposal).await;
            drop((turn, space));
            ended.into_iter().for_each(|ended| ended(&proposed));
            proposed
        })));
        wait.end_with(in_raft.await)
    }

    async fn submit_measured(&self, proposal: super::Proposal) -> Proposed {
        let Admission { queue, pace, .. } = &self.shared.admission;
        let began = Instant::now();
        let usage_before = queue.usage();
        let proposed = self.submit(proposal).await;
        // The simulator has no timers, and no run may depend on the real clock.
        if proposed.is_ok() && self.shared.parts.request_timeout.is_some() {
            let usages = [usage_before, queue.usage()];
            pace.lock().window.note(began.elapsed(), &usages);
        }
        proposed
    }

    /// Waits until a client's read may ask the owner thread. Keep the permit until the reply.
    ///
    /// Renewals, probes and changes of the cluster take no such turn. So reads cannot fill the queue before them.
    ///
    /// # Errors
    /// [`RequestError::Timeout`] if the reads before this one get no replies.
    pub(crate) async fn read_turn(&self, client: Client) -> Result<Permit, RequestError> {
        self.wait_for_turn(&self.shared.admission.reads, client, 1).await
    }

    /// Waits for as long as the member applies entries. So a flood is slowed, but a member without a quorum times out.
    async fn wait_for_turn(
        &self,
        semaphore: &FairSemaphore,
        client: Client,
        cost: usize,
    ) -> Result<Permit, RequestError> {
        // Usually the turn is free, and needs no timer.
        if let Some(permit) = semaphore.try_acquire(cost) {
            return Ok(permit);
        }
        let applied_index = || self.status().raft.applied_index.load(Relaxed);
        let mut permit = pin!(semaphore.acquire(client, cost));
        loop {
            let before = applied_index();
            let waited = self.in_time(async { Ok(permit.as_mut().await) }).await;
            if waited.is_ok() || applied_index() == before {
                return waited;
            }
        }
    }

    /// Adapts the window to the writes since the last call. Only the owner thread calls this.
    pub(in crate::runtime) fn tick_admission(&self) {
        self.shared.admission.change_pace(|pace| pace.window.tick());
    }

    /// Returns whether a write waits for the space that a running compaction frees.
    pub(in crate::runtime) fn awaits_compaction(&self, finished_revision: i64) -> bool {
        self.shared.admission.awaited_compaction.load(Relaxed) > finished_revision
    }

    /// Closes or opens the window. Only the owner thread calls this.
    pub(crate) fn report_flusher_lag(&self, is_lagging: bool) {
        self.shared.admission.change_pace(|pace| {
            pace.lag_bytes = is_lagging.then(|| pace.lag_bytes.take().unwrap_or_default());
        });
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;
    use crate::runtime::handle::testing::handle;

    /// Starts writes of `bytes` on these connections, whose clients leave at once. Returns how many the owner gets.
    fn entered(handle: &Handle, connections: &[u64], bytes: usize) -> usize {
        for &connection in connections {
            let client = Client { user: 0, connection };
            let claim = Claim { client, lane: Lane::for_load(bytes), cost: bytes, kept_bytes: 0 };
            let ended = None::<fn(&Proposed)>;
            let command = Bytes::from(vec![0; bytes]);
            let write = async {
                let admitted = handle.take_turn(claim, &command).await?.unwrap();
                handle.propose_in_turn(admitted, command.clone(), None, ended).await
            };
            assert!(write.now_or_never().is_none());
        }
        handle.queue().waiting_count()
    }

    #[tokio::test]
    async fn light_writes_pass_a_full_window() {
        let handle = handle(None);
        let in_window = WINDOW_BYTES_MAX / 2 / 100_000;
        assert_eq!(entered(&handle, &[1; 100], 100_000), in_window);
        assert_eq!(entered(&handle, &[2; 100], 50_000), in_window + EXPRESS_BYTES_MAX / 50_000);
    }

    #[tokio::test]
    async fn light_flood_waits_while_flusher_lags() {
        let handle = handle(None);
        handle.report_flusher_lag(true);
        assert_eq!(entered(&handle, &[1, 1, 1], 50_000), 2);
        assert_eq!(entered(&handle, &[2], 50_000), 3);
        handle.report_flusher_lag(false);
        assert_eq!(entered(&handle, &[1], 50_000), 4);
    }
}
