//! The handle to the owner thread, which every other part of the process uses.
//!
//! ```text
//! request -> admission -> Handle::propose ... -> OwnerQueue -> owner thread -> Replies -> request
//! read    -> Handle::linearize, then Handle::view: past the owner thread
//! ```

mod activity;
mod admission;
mod backend_quota;
mod contact;
mod disks;
mod divergence;
mod index_memory;
mod leases;
mod members;
mod peer_runtime;
mod peers;
mod queue;
mod rollback;
mod space;
mod status;
#[cfg(any(test, feature = "simulation"))]
pub mod testing;
mod traced;
mod wakeups;
mod window;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::RwLock;
use quorate_logic::auth::{AuthStore, SharedAuth};
use quorate_logic::consensus::{CallState, ConfState};
use quorate_logic::mvcc::read::{CompactionWait, ReadError, View};
use quorate_logic::mvcc::{Rows, RowsError};
use quorate_logic::replica::{DivergenceStatus, Event, Proposer, Reply, RequestId};
use quorate_logic::state_machine::{Alarm, AlarmKind, Member, quota_cost_bytes, with_id};
use quorate_storage::data_dir::Level;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use crate::runtime::DiskReports;
use crate::runtime::repair::StoreHealth;
use crate::telemetry::stages::{self, Stage};

pub(super) use activity::ActivityWriter;
pub use admission::{Claim, Lane};
pub(crate) use contact::Standing;
pub(crate) use index_memory::{IndexMemory, IndexReservation, MemoryReport};
pub use members::ChangeError;
pub(crate) use peer_runtime::PeerRuntime;
pub use peers::{Answer, Asked, AskedSchemes, Hash, PeerNetwork, Question};
pub(crate) use queue::QueueError;
pub use queue::{Batch, OwnerQueue, Request, Stop, Waiter};
pub(crate) use quorate_logic::consensus::TransferError;
pub use quorate_logic::replica::{Capture, RequestError};
pub(crate) use quorate_logic::replica::{Committed, Contact, Observer, TimeToLive};
#[cfg(test)]
pub(crate) use quorate_logic::replica::{IndexCapacity, IndexFill};
pub(crate) use quorate_logic::state_machine::{ApplyError, Response};
pub use space::Shortage;
pub use status::{LogSync, Status};
pub(super) use traced::Appended;
pub(crate) use traced::{TraceHint, TracedEntries};
pub use wakeups::{Replies, Watches};

/// The most bytes of proposals of this member that have no reply yet. Further ones wait for their turn, as in etcd.
///
/// Seven members together stay below raft's limit for uncommitted entries.
const PROPOSAL_BYTES_MAX: usize = 9 << 20;

/// The least bytes that a proposal counts as, so that small ones cannot fill the queue of the owner.
pub(crate) const PROPOSAL_BYTES_MIN: usize = 1 << 10;

/// The handle to the owner thread. Cheap to clone.
#[derive(Clone)]
pub struct Handle {
    shared: Arc<Shared>,
}

/// The channel for the result of a defragmentation. The error is a reason for the operator.
pub(crate) type Defragmented = oneshot::Sender<Result<(), String>>;

/// The parts of a handle that the runtime provides.
pub(crate) struct Parts {
    pub(crate) view: Arc<View>,
    /// The flushed rows.
    pub(crate) rows: Arc<dyn Rows>,
    pub(crate) watches: Watches,
    pub(crate) peers: Arc<dyn PeerNetwork>,
    /// The first request ID: unique among members and boots.
    pub(crate) first_id: u64,
    /// The largest command, in bytes.
    pub(crate) request_bytes_max: usize,
    /// The longest wait for a reply of the owner, except to a compaction. The owner itself expires requests by
    /// its ticks; this limit also holds while the owner hangs in a sync. `None` sets no timer.
    pub(crate) request_timeout: Option<Duration>,
    /// The shortest time to live of a lease, in seconds.
    pub(crate) lease_ttl_min_s: i64,
    /// Starts a defragmentation of the state store.
    pub(crate) defragment: Box<dyn Fn(Defragmented) + Send + Sync>,
}

struct Shared {
    parts: Parts,
    queue: OwnerQueue,
    admission: admission::Admission,
    replies: Replies,
    status: Status,
    contact: contact::SharedContact,
    next_id: AtomicU64,
    records: RwLock<Records>,
    rollback: rollback::RollbackFacts,
    auth: SharedAuth,
    level: Level,
    storage: StorageReports,
    timeline: Timeline,
}

/// The condition of the disks and of the state store, which members report to each other.
struct StorageReports {
    disks: Arc<DiskReports>,
    facts: disks::DiskFacts,
    quota: backend_quota::SharedQuota,
    health: StoreHealth,
}

/// The work of other threads, from which requests get their stages and spans.
#[derive(Default)]
struct Timeline {
    activity: activity::Activity,
    traced_entries: TracedEntries,
}

/// The applied records that other threads read.
#[derive(Default)]
struct Records {
    /// Replaced as a whole, so that readers hold the lock only to copy the pointer.
    members: Arc<Vec<Member>>,
    /// IDs of removed members, ascending.
    removed: Vec<u64>,
    alarms: Arc<Vec<Alarm>>,
    divergence: DivergenceStatus,
}

/// Ends the call of a proposal when it is dropped.
///
/// The future of the call holds it. That future is dropped after a deadline, a cancellation, a closed connection and a
/// reply alike, so no way of ending a call needs code of its own.
#[derive(Default)]
struct OpenCall(CallState);

impl OpenCall {
    fn proposer(&self, observer: Option<Observer>) -> Proposer {
        Proposer { call: self.0.clone(), observer }
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        self.0.end();
    }
}

/// A command that may enter the queue of the owner.
struct Proposal {
    id: RequestId,
    command: Bytes,
    permit: OwnedSemaphorePermit,
    proposer: Proposer,
}

impl Handle {
    pub(super) fn new(parts: Parts, auth: SharedAuth, level: Level, health: StoreHealth) -> Self {
        let shared = Shared {
            auth,
            level,
            next_id: AtomicU64::new(parts.first_id),
            parts,
            queue: OwnerQueue::default(),
            admission: admission::Admission::default(),
            replies: Replies::default(),
            status: Status::default(),
            contact: contact::SharedContact::default(),
            records: RwLock::default(),
            rollback: rollback::RollbackFacts::default(),
            storage: StorageReports {
                disks: Arc::default(),
                facts: disks::DiskFacts::default(),
                quota: backend_quota::SharedQuota::default(),
                health,
            },
            timeline: Timeline::default(),
        };
        Self { shared: Arc::new(shared) }
    }

    /// Proposes an encoded `etcdserverpb.InternalRaftRequest` and waits until this member has applied it.
    ///
    /// Once this future has ended or is dropped, the member no longer sends the command.
    ///
    /// # Errors
    /// [`RequestError`]. After a timeout the command may still be applied, if it had reached a log or a peer connection.
    pub async fn propose(&self, command: Bytes) -> Result<Committed, RequestError> {
        let call = OpenCall::default();
        let proposal = self.prepare(command, call.proposer(None)).await?;
        self.begin_wait(Some("propose")).end_with(self.submit(proposal).await)
    }

    /// Does everything for a proposal that precedes the queue of the owner.
    async fn prepare(&self, command: Bytes, proposer: Proposer) -> Result<Proposal, RequestError> {
        if !self.fits_quota(&command) {
            self.finish_compaction().await?;
        }
        let permit = self.admit(command.len()).await?;
        let id = self.next_id();
        let command = with_id(command, id.0);
        if command.len() > self.shared.parts.request_bytes_max {
            return Err(RequestError::TooLarge);
        }
        if !self.fits_quota(&command) {
            // Many refused requests may wait for the alarm: free their memory now.
            drop((command, permit));
            return Err(self.refuse_for_quota().await);
        }
        Ok(Proposal { id, command, permit, proposer })
    }

    /// Queues a proposal at the first poll, and waits for its reply.
    async fn submit(
        &self,
        Proposal { id, command, permit, proposer }: Proposal,
    ) -> Result<Committed, RequestError> {
        let event = Event::Propose { id, command };
        let reply = self.in_time(self.ask_admitted(id, event, Some(permit), Some(proposer)));
        match reply.await? {
            Reply::Committed(committed) => Ok(committed),
            reply => unexpected(&reply),
        }
    }

    /// Waits until a read of the view is linearizable. Concurrent calls share one round of messages.
    ///
    /// A member that leads alone needs no round: no other member can acknowledge a write, and the view
    /// already contains its own acknowledged writes.
    ///
    /// # Errors
    /// [`RequestError`]. The caller may try again.
    pub async fn linearize(&self) -> Result<(), RequestError> {
        if self.status().raft.leads_alone.load(Ordering::Acquire) {
            return Ok(());
        }
        let id = self.next_id();
        match self.ask_in_time(id, Event::ReadIndex { id }).await? {
            Reply::ReadReady => Ok(()),
            reply => unexpected(&reply),
        }
    }

    /// Waits until the deletions of the compaction at `revision` are durable.
    ///
    /// # Errors
    /// [`RequestError::Stopped`] if the member stops first.
    pub async fn compaction_finished(&self, revision: i64) -> Result<(), RequestError> {
        let id = self.next_id();
        match self.ask(id, Event::AwaitCompaction { id, revision }).await? {
            Reply::CompactionFinished => Ok(()),
            reply => unexpected(&reply),
        }
    }

    /// Captures the whole state that this member has applied, for a backup.
    ///
    /// # Errors
    /// [`RequestError`]. The caller may try again.
    pub async fn capture(&self) -> Result<Capture, RequestError> {
        let id = self.next_id();
        match self.ask_in_time(id, Event::Capture { id }).await? {
            Reply::Captured(capture) => Ok(*capture),
            reply => unexpected(&reply),
        }
    }

    /// Offers a state snapshot that was received and stored. Returns if this member does not need it any more.
    ///
    /// # Errors
    /// [`RequestError::Stopped`] if the process starts again with the state.
    pub(crate) async fn offer_state(
        &self,
        (index, term): (u64, u64),
        conf_state: ConfState,
    ) -> Result<(), RequestError> {
        let id = self.next_id();
        match self.ask(id, Event::OfferState { id, index, term, conf_state }).await? {
            Reply::StateNotNeeded => Ok(()),
            reply => unexpected(&reply),
        }
    }

    /// Returns the unused part of the state store's file to the file system.
    ///
    /// First waits for a running compaction, whose deletions free more, unless a client that still reads delays it.
    ///
    /// # Errors
    /// [`RequestError::Stopped`] if the member stops first. The inner error says why the store could not be
    /// defragmented; the store works on unchanged.
    pub async fn defragment(&self) -> Result<Result<(), String>, RequestError> {
        let compacted = self.view().compact_revision();
        if compacted > self.view().finished_compaction()
            && !self.view().is_compaction_held_by_read()
        {
            self.finish_compaction_unless_read(compacted).await?;
        }
        let (done, wait) = oneshot::channel();
        (self.shared.parts.defragment)(done);
        wait.await.map_err(|_| RequestError::Stopped)
    }

    /// Waits for the compaction at `revision`, which a stopped watcher delays for only a few seconds. Gives up as soon as
    /// a watcher that delays it is seen to read, because that watcher may go on for minutes.
    async fn finish_compaction_unless_read(&self, revision: i64) -> Result<(), RequestError> {
        const POLL: Duration = Duration::from_millis(100);
        let wait = CompactionWait::new(self.view());
        let mut finished = std::pin::pin!(self.compaction_finished(revision));
        // The simulator has no timers.
        if self.shared.parts.request_timeout.is_none() {
            return finished.await;
        }
        while !wait.meets_reading_watcher() {
            if let Ok(finished) = tokio::time::timeout(POLL, &mut finished).await {
                return finished;
            }
        }
        Ok(())
    }

    /// Hashes the keys at `revision`, or at the current one for 0. Returns `None` if the revision cannot be read.
    pub async fn hash_kv(&self, revision: i64) -> Option<Hash> {
        let handle = self.clone();
        // On another thread, because it reads every row.
        let hashed = tokio::task::spawn_blocking(move || {
            let mut read = handle.view().hash_kv(revision)?;
            loop {
                if let Some(found) = read.step(handle.rows().as_ref())? {
                    return Ok(found);
                }
            }
        });
        match hashed.await.ok()? {
            Ok(result) => Some(Hash::of(result)),
            Err(ReadError::Rows(error)) => {
                self.fail(&error);
                None
            }
            Err(_) => None,
        }
    }

    pub fn view(&self) -> &Arc<View> {
        &self.shared.parts.view
    }

    /// Returns the flushed rows, which reads through the view need.
    pub fn rows(&self) -> &Arc<dyn Rows> {
        &self.shared.parts.rows
    }

    pub fn watches(&self) -> &Watches {
        &self.shared.parts.watches
    }

    pub fn peers(&self) -> &dyn PeerNetwork {
        self.shared.parts.peers.as_ref()
    }

    pub fn status(&self) -> &Status {
        &self.shared.status
    }

    /// Returns the users and roles. They are never older than a key that the caller has seen before.
    pub fn auth(&self) -> Arc<AuthStore> {
        self.shared.auth.get()
    }

    pub fn level(&self) -> &Level {
        &self.shared.level
    }

    pub fn disks(&self) -> &Arc<DiskReports> {
        &self.shared.storage.disks
    }

    pub(crate) fn traced_entries(&self) -> &TracedEntries {
        &self.shared.timeline.traced_entries
    }

    pub(super) fn health(&self) -> &StoreHealth {
        &self.shared.storage.health
    }

    /// Returns the members in the order of their IDs.
    pub fn members(&self) -> Arc<Vec<Member>> {
        self.shared.records.read().members.clone()
    }

    /// Returns whether a member was removed from the cluster.
    pub fn is_removed(&self, member_id: u64) -> bool {
        self.shared.records.read().removed.binary_search(&member_id).is_ok()
    }

    /// Returns the raised alarms in the order of kind and member ID.
    pub fn alarms(&self) -> Arc<Vec<Alarm>> {
        self.shared.records.read().alarms.clone()
    }

    /// Returns the size of the records of members and alarms, which do not count for the quota. At least 1, so
    /// that clients never see a store of size 0.
    pub(crate) fn record_bytes(&self) -> i64 {
        let members = self.members().iter().map(|member| member.encode().len()).sum::<usize>();
        let alarms = self.alarms().iter().map(|alarm| alarm.encode().len()).sum::<usize>();
        i64::try_from(members + alarms).unwrap_or(i64::MAX).max(1)
    }

    /// Reports that stored rows cannot be read. The process ends, unless a peer can repair the store.
    pub fn fail(&self, error: &RowsError) {
        if self.is_fault_of_store(error) && self.can_be_repaired() {
            self.report_read_error(error);
        } else {
            self.end_after(error);
        }
    }

    /// Ends the member because rows that it needs cannot be read.
    pub fn end_after(&self, error: &RowsError) {
        let reason = error.to_string();
        self.report_fatal_read(error);
        let is_damage = error.is_damage();
        self.queue().stop(if is_damage { Stop::Damaged(reason) } else { Stop::Failed(reason) });
    }

    /// Asks the owner for an orderly end.
    pub fn stop(&self) {
        self.queue().stop(Stop::Requested);
    }

    pub fn queue(&self) -> &OwnerQueue {
        &self.shared.queue
    }

    pub fn replies(&self) -> &Replies {
        &self.shared.replies
    }

    /// Publishes the members and the IDs of removed ones, both ascending. Only the owner thread calls this.
    pub(crate) fn publish_members(&self, members: Vec<Member>, removed: Vec<u64>) {
        let own_id = self.status().member_id.load(Ordering::Relaxed);
        let is_learner = members.iter().any(|member| member.id == own_id && member.is_learner);
        self.status().raft.is_learner.store(is_learner, Ordering::Relaxed);
        self.peers().set_members(&members);
        let mut records = self.shared.records.write();
        records.members = Arc::new(members);
        records.removed = removed;
    }

    /// Publishes the alarms in ascending order. Only the owner thread calls this.
    pub(crate) fn publish_alarms(&self, alarms: Vec<Alarm>) {
        self.shared.records.write().alarms = Arc::new(alarms);
    }

    /// Wakes the requests that wait for a leader's response. The owner thread has published the new leader before.
    pub(super) fn report_leader_change(&self) {
        self.shared.contact.leader_changed.notify_waiters();
    }

    fn next_id(&self) -> RequestId {
        // 0 marks the commands of the replica, which need no permission.
        RequestId(self.shared.next_id.fetch_add(1, Ordering::Relaxed).max(1))
    }

    /// Queues a request and waits for its reply until the timeout.
    async fn ask_in_time(&self, id: RequestId, event: Event) -> Result<Reply, RequestError> {
        let span = event.awaits_read_round().then_some("linearize");
        self.begin_wait(span).end_with(self.in_time(self.ask(id, event)).await)
    }

    /// Waits for a reply until the timeout of requests.
    async fn in_time<T>(
        &self,
        reply: impl Future<Output = Result<T, RequestError>>,
    ) -> Result<T, RequestError> {
        match self.shared.parts.request_timeout {
            None => reply.await,
            Some(timeout) => {
                tokio::time::timeout(timeout, reply).await.unwrap_or(Err(RequestError::Timeout))
            }
        }
    }

    /// Waits until a proposal of `bytes` may enter the queue.
    async fn admit(&self, bytes: usize) -> Result<OwnedSemaphorePermit, RequestError> {
        let bytes = bytes.clamp(PROPOSAL_BYTES_MIN, PROPOSAL_BYTES_MAX) as u32;
        let all_bytes = || Arc::clone(&self.shared.admission.all_bytes);
        // A write that has had its turn always fits, and needs no timer. No bytes are free while others wait.
        if let Ok(permit) = all_bytes().try_acquire_many_owned(bytes) {
            return Ok(permit);
        }
        let permit = all_bytes().acquire_many_owned(bytes);
        self.in_time(async { permit.await.map_err(|_| RequestError::Stopped) }).await
    }

    /// Queues a request and waits for its reply. A failure that the owner reports is an error.
    async fn ask(&self, id: RequestId, event: Event) -> Result<Reply, RequestError> {
        self.ask_admitted(id, event, None, None).await
    }

    /// Asks as [`Handle::ask`]. A proposal needs the permit of [`Handle::admit`], and its proposer.
    async fn ask_admitted(
        &self,
        id: RequestId,
        event: Event,
        permit: Option<OwnedSemaphorePermit>,
        proposer: Option<Proposer>,
    ) -> Result<Reply, RequestError> {
        let (reply, wait) = oneshot::channel();
        let waiter = Waiter { reply, _permit: permit, lane: wakeups::lane() };
        let trace = proposer.as_ref().and_then(|_| stages::trace_for_peers());
        let request = Request { id, event, waiter, proposer, trace };
        self.queue().push_request(request).map_err(|error| match error {
            QueueError::Full => RequestError::TooManyRequests,
            QueueError::Closed => RequestError::Stopped,
        })?;
        match wait.await {
            Ok(Reply::Failed(error)) => Err(error),
            Ok(reply) => Ok(reply),
            Err(_) => Err(RequestError::Stopped),
        }
    }

    /// Waits for the compaction that runs, if any, and limits the time for which clients delay it.
    async fn finish_compaction(&self) -> Result<(), RequestError> {
        let compacted = self.view().compact_revision();
        if compacted <= self.view().finished_compaction() {
            return Ok(());
        }
        let _stage = stages::during(Stage::Compaction);
        self.shared.admission.awaited_compaction.fetch_max(compacted, Ordering::Relaxed);
        let mut finished = std::pin::pin!(self.compaction_finished(compacted));
        loop {
            self.view().make_compaction_urgent();
            if self.alarms().is_empty() {
                self.view().hurry_watchers();
            }
            let was_delayed = self.view().is_delayed_by_clients(compacted);
            match self.in_time(finished.as_mut()).await {
                // A reader must not cause an alarm that stops all writes. The pins limit its time.
                Err(RequestError::Timeout) if was_delayed => {}
                // The write may be refused for lack of space, which says more than a timeout.
                Err(RequestError::Timeout) => return Ok(()),
                finished => return finished,
            }
        }
    }

    /// Limits the pins that delay a compaction, if the store is full or nearly so.
    pub(super) fn limit_delay_of_compaction(&self) {
        /// A store is nearly full with less than a quarter of its quota free, and less than this.
        const FREE_BYTES_MAX: u64 = 512 << 20;
        let quota_bytes = self.quota_bytes().unwrap_or(u64::MAX);
        let free_bytes = quota_bytes.saturating_sub(self.counted_bytes());
        let has_alarm = self.alarms().iter().any(|alarm| alarm.kind == AlarmKind::NoSpace);
        if has_alarm || free_bytes == 0 {
            self.view().make_compaction_urgent();
        }
        // Under the alarm, writes fail with or without the watchers. With early compaction, they fail in neither case.
        let is_nearly_full = free_bytes < FREE_BYTES_MAX.min(quota_bytes / 4);
        if !has_alarm && is_nearly_full && !self.expects_relief() {
            self.view().limit_watchers(free_bytes);
        }
    }

    /// Raises the NOSPACE alarm unless it is raised, and returns the refusal of the write.
    async fn refuse_for_quota(&self) -> RequestError {
        let member_id = self.status().member_id.load(Ordering::Relaxed);
        let alarm = Alarm { member_id, kind: AlarmKind::NoSpace };
        if self.alarms().binary_search(&alarm).is_err() {
            let id = self.next_id();
            // The write is refused whether the alarm can be raised or not.
            let _ = self.ask_in_time(id, Event::RefuseForSpace { id }).await;
        }
        RequestError::NoSpace
    }

    /// Returns whether the quota admits a command.
    ///
    /// To find out what a command adds costs as much as applying it. Far from the quota an estimate is
    /// enough: a command adds at most its own bytes and some overhead.
    fn fits_quota(&self, command: &Bytes) -> bool {
        const NEAR_BYTES: u64 = 1 << 20;
        let Some(quota_bytes) = self.quota_bytes() else { return true };
        if self.compacts_when_full() {
            // `Handle::take_space` has judged each command of a client that adds to the store.
            return true;
        }
        let used = self.status().sizes.db_size_in_use_bytes.load(Ordering::Relaxed);
        let used_bytes = u64::try_from(used).unwrap_or(0);
        if used_bytes + command.len() as u64 * 2 + NEAR_BYTES < quota_bytes {
            return true;
        }
        let cost_bytes = quota_cost_bytes(command).ok().flatten();
        cost_bytes.is_none_or(|cost_bytes| used_bytes + cost_bytes <= quota_bytes)
    }
}

fn unexpected(reply: &Reply) -> ! {
    unreachable!("the owner sent a reply of another request: {reply:?}")
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Waker};
    use std::time::Instant;

    use quorate_logic::mvcc::Put;

    use super::testing::handle;
    use super::*;

    #[test]
    fn member_is_learner_until_promoted() {
        let handle = handle(None);
        handle.status().member_id.store(2, Ordering::Relaxed);
        let is_learner = |learner| {
            let member = |id| Member { id, is_learner: id == learner, ..Member::default() };
            handle.publish_members(vec![member(1), member(2)], Vec::new());
            handle.status().raft.is_learner.load(Ordering::Relaxed)
        };
        assert_eq!([1, 2, 3].map(is_learner), [false, true, false]);
    }

    #[test]
    fn removed_peer_and_lost_disk_are_expelled() {
        let handle = handle(None);
        let known = Member { id: 1, incarnation: 7, ..Member::default() };
        let unstarted = Member { id: 2, ..Member::default() };
        handle.publish_members(vec![known, unstarted], vec![4]);
        for (id, incarnation, expected) in [
            (1, 7, None),
            (1, 8, Some(Stop::DataLost)),
            (1, 0, Some(Stop::DataLost)),
            (2, 8, None),
            (3, 8, None),
            (4, 8, Some(Stop::Removed)),
        ] {
            assert_eq!(handle.expulsion(id, incarnation), expected, "{id} {incarnation}");
        }
    }

    #[tokio::test]
    async fn requests_to_hanging_owner_time_out() {
        let handle = handle(Some(Duration::from_millis(1)));
        for id in [&handle.status().member_id, &handle.status().raft.leader_id] {
            id.store(1, Ordering::Relaxed);
        }
        let timeout = Some(RequestError::Timeout);
        assert_eq!(handle.propose(Bytes::from_static(b"x")).await.err(), timeout);
        assert_eq!(handle.linearize().await.err(), timeout);
        assert_eq!(handle.renew(1).await.err(), timeout);
        assert_eq!(handle.leases().await.err(), timeout);
        assert_eq!(handle.capture().await.err(), timeout);
        assert_eq!(handle.transfer_leader(None).await.err(), timeout);
        handle.status().raft.leads_alone.store(true, Ordering::Release);
        assert_eq!(handle.time_to_live(1, false).await.err(), timeout);
        handle.status().raft.leads_alone.store(false, Ordering::Release);
        assert_eq!(handle.queue().close().requests.len(), 7);
        assert_eq!(handle.linearize().await, Err(RequestError::Stopped));
    }

    #[tokio::test]
    async fn large_proposals_wait_for_their_turn() {
        let handle = handle(None);
        let command = Bytes::from(vec![0; 1_000_000]);
        let mut proposals = Vec::from_iter((0..100).map(|_| {
            let (handle, command) = (handle.clone(), command.clone());
            tokio::spawn(async move { handle.propose(command).await })
        }));
        while !proposals.is_empty() {
            tokio::task::yield_now().await;
            let requests = handle.queue().next_batch(Instant::now()).requests;
            assert!(requests.len() <= PROPOSAL_BYTES_MAX / command.len());
            for request in requests {
                let reply = Reply::Failed(RequestError::Dropped);
                request.waiter.reply.send(reply).unwrap();
                let proposed = proposals.remove(0).await.unwrap();
                assert_eq!(proposed.err(), Some(RequestError::Dropped));
            }
        }
    }

    #[tokio::test]
    async fn write_outwaits_a_reader_instead_of_failing() {
        let request_timeout = Duration::from_millis(1);
        let handle = handle(Some(request_timeout));
        let put = Put { key: "a".into(), value: Some("v".into()), lease: Some(0), prev_kv: false };
        handle.view().write().put(&put, handle.rows().as_ref()).unwrap().unwrap();
        let reader = handle.view().pin(1).unwrap();
        reader.name_client("a reader".to_owned());
        handle.view().write().compact(2).unwrap();
        assert!(!handle.awaits_compaction(0));
        let mut waits = std::pin::pin!(handle.finish_compaction());
        assert!(tokio::time::timeout(request_timeout * 20, &mut waits).await.is_err());
        // The flusher is not paced until that compaction has finished.
        assert!(handle.awaits_compaction(0) && !handle.awaits_compaction(2));
        drop(reader);
        assert_eq!(waits.await, Ok(()));
    }

    #[tokio::test]
    async fn defragmentation_waits_for_compaction_unless_read_delays_it() {
        let handle = handle(None);
        let put = |key: &'static str| {
            let (key, value) = (Bytes::from(key), Some(Bytes::from_static(b"v")));
            let put = Put { key, value, lease: Some(0), prev_kv: false };
            handle.view().write().put(&put, handle.rows().as_ref()).unwrap().unwrap();
        };
        put("a");
        let read = handle.view().pin(0).unwrap();
        put("a");
        handle.view().write().compact(3).unwrap();
        // `Stopped` shows that the state store was asked: here nothing answers.
        assert_eq!(handle.defragment().await, Err(RequestError::Stopped));
        drop(read);
        let mut waits = std::pin::pin!(handle.defragment());
        assert!(waits.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        let mut requests = handle.queue().next_batch(Instant::now()).requests;
        let request = requests.pop_front().unwrap();
        assert!(matches!(request.event, Event::AwaitCompaction { revision: 3, .. }));
        request.waiter.reply.send(Reply::CompactionFinished).unwrap();
        assert_eq!(waits.await, Err(RequestError::Stopped));
    }
}
