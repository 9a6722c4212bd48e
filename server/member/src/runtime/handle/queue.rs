//! The queue of the owner thread: events, messages of peers, client requests and at most one reason to stop.
//!
//! The owner takes everything that waits as one [`Batch`], so the lock is held only to append or to swap. No
//! other lock is taken meanwhile. Events and stops are always accepted, because the owner waits for some of
//! them. Messages of peers are limited in number and in bytes, client requests in number. [`Handle`](super::Handle)
//! limits the bytes of proposals.

use std::collections::{BTreeSet, VecDeque};
use std::future::poll_fn;
use std::sync::{Arc, OnceLock};
use std::task::{Poll, Waker};
use std::time::Instant;

use parking_lot::{Condvar, Mutex, MutexGuard};
use quorate_logic::consensus::{Message, MessageKind};
use quorate_logic::replica::{Event, Proposer, Reply, RequestId};
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::admission::READS_MAX;
use super::{PROPOSAL_BYTES_MAX, PROPOSAL_BYTES_MIN, PeerRuntime};
use crate::telemetry::Trace;

/// The most client requests that wait for the owner. Further ones are refused at once.
///
/// Admission lets in at most [`ADMITTED_MAX`] writes and reads of clients. The rest is the reserve for lease renewals,
/// probes and changes of the cluster.
const REQUESTS_MAX: usize = ADMITTED_MAX + RESERVE;
const ADMITTED_MAX: usize = PROPOSAL_BYTES_MAX / PROPOSAL_BYTES_MIN + READS_MAX;
const RESERVE: usize = 100_000;

/// The most bytes of messages of peers that wait for the owner. Beyond this, messages with entries are dropped:
/// raft sends them again once this member follows.
const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// The most messages of peers that wait for the owner.
const MESSAGES_MAX: usize = 10_000;

/// A client request and the call that waits for its reply.
pub struct Request {
    pub id: RequestId,
    pub event: Event,
    pub waiter: Waiter,
    /// The client's side of a proposal. `None` if the request is no proposal.
    pub proposer: Option<Proposer>,
    /// The span under which the peers continue the trace of a proposal.
    pub trace: Option<Trace>,
}

/// A call that waits for the reply to its request.
pub struct Waiter {
    pub reply: oneshot::Sender<Reply>,
    /// Lets later proposals into the queue once this one has its reply. `None` if the request is no proposal.
    pub(crate) _permit: Option<OwnedSemaphorePermit>,
    /// The lane of [`Replies`](super::Replies) for the thread of the call.
    pub(crate) lane: usize,
}

/// Why the owner has to stop.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stop {
    /// An orderly end was requested.
    Requested,
    /// A thread or a read failed, with the reason for the operator.
    Failed(String),
    /// As `Failed`, because the state store is damaged.
    Damaged(String),
    /// The process has to start again, for this reason. The member flushes nothing.
    Restart(&'static str),
    /// This member was removed from the cluster.
    Removed,
    /// The cluster knows this member with other data, which this member must have lost.
    DataLost,
}

/// Everything that waited for the owner.
#[derive(Default)]
pub struct Batch {
    pub events: VecDeque<Event>,
    /// Messages of peers in the order of their arrival.
    pub(crate) messages: VecDeque<Message>,
    /// See [`OwnerQueue::report_refused_voter`].
    pub(crate) refused_voters: BTreeSet<u64>,
    /// Client requests in the order of their arrival.
    pub requests: VecDeque<Request>,
    pub stop: Option<Stop>,
}

/// The queue of the owner thread.
#[derive(Default)]
pub struct OwnerQueue {
    state: Mutex<State>,
    arrived: Condvar,
    peer_runtime: OnceLock<Arc<PeerRuntime>>,
}

#[derive(Default)]
struct State {
    batch: Batch,
    /// Bytes of the messages in `batch`.
    message_bytes: usize,
    /// The peers that seem to have exited, and have sent no message since.
    exited: Vec<u64>,
    /// The owner sleeps: the next push must wake it.
    is_owner_asleep: bool,
    /// The owner waits in [`OwnerQueue::arrival`].
    waker: Option<Waker>,
    /// See [`OwnerQueue::set_read_round`].
    has_read_round: bool,
    /// The number of requests in `batch` whose replies need the next round of reads.
    reads: usize,
    is_closed: bool,
}

/// Why a request was not queued.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum QueueError {
    Full,
    /// The owner has stopped.
    Closed,
}

impl OwnerQueue {
    pub fn push_event(&self, event: Event) {
        self.push(|state| state.batch.events.push_back(event));
    }

    /// Queues an event that can wait for the next tick, and does not wake the owner.
    pub(crate) fn leave_event(&self, event: Event) {
        self.state.lock().batch.events.push_back(event);
    }

    /// Queues a message of a peer, or drops it if too many wait.
    pub fn push_message(&self, message: Message) {
        let bytes = message.encoded_len();
        let has_entries = message.kind() == MessageKind::Append;
        self.push(|state| {
            state.exited.retain(|id| *id != message.from());
            let is_full = state.batch.messages.len() >= MESSAGES_MAX
                || (has_entries && state.message_bytes + bytes > MESSAGE_BYTES_MAX);
            if !is_full {
                state.message_bytes += bytes;
                state.batch.messages.push_back(message);
            }
        });
    }

    /// Reports that a peer whose release is too old has sent a message that only a voter sends.
    pub(crate) fn report_refused_voter(&self, id: u64) {
        self.push(|state| {
            state.batch.refused_voters.insert(id);
        });
    }

    /// Reports that the process of a peer seems to have exited. If the peer leads, this member starts an election.
    ///
    /// The report may be wrong. A later message of that peer cancels it.
    pub fn report_exit(&self, id: u64) {
        self.push(|state| {
            state.exited.push(id);
            state.batch.events.push_back(Event::PeerUnreachable { id });
        });
    }

    /// Takes the reports of those peers whose last messages the owner has taken. A message would end the suspicion.
    pub(crate) fn take_exits(&self) -> Vec<u64> {
        let State { exited, batch, .. } = &mut *self.state.lock();
        exited.extract_if(.., |id| batch.messages.iter().all(|it| it.from() != *id)).collect()
    }

    /// Queues a client request.
    ///
    /// # Errors
    /// If too many requests wait, or if the owner has stopped.
    pub(crate) fn push_request(&self, request: Request) -> Result<(), QueueError> {
        let mut state = self.state.lock();
        if state.is_closed {
            return Err(QueueError::Closed);
        }
        if state.batch.requests.len() >= REQUESTS_MAX {
            return Err(QueueError::Full);
        }
        state.reads += usize::from(request.event.awaits_read_round());
        state.batch.requests.push_back(request);
        if state.needs_owner() {
            self.wake(state);
        }
        Ok(())
    }

    /// Says whether a round of linearizable reads is under way. The owner calls this before it waits.
    ///
    /// Meanwhile, reads neither wake the owner nor keep it awake: they can only join the next round. The round ends
    /// with a tick or a message, and the owner takes this whole queue with either. A read that reaches the owner later is
    /// still confirmed by a round that began after it arrived.
    ///
    /// A batch of lease renewals waits in the same way. No lease can expire meanwhile, because the lease clock moves only
    /// with a tick, and the owner takes this queue before each tick.
    pub(crate) fn set_read_round(&self, has_read_round: bool) {
        self.state.lock().has_read_round = has_read_round;
    }

    /// Asks the owner to stop. The first reason stays.
    pub fn stop(&self, stop: Stop) {
        self.push(|state| {
            state.batch.stop.get_or_insert(stop);
        });
    }

    /// Takes everything that waits. If nothing needs the owner, sleeps until something does or `deadline` passes.
    pub fn next_batch(&self, deadline: Instant) -> Batch {
        let mut state = self.state.lock();
        while !state.needs_owner() {
            state.is_owner_asleep = true;
            let timed_out = self.arrived.wait_until(&mut state, deadline).timed_out();
            state.is_owner_asleep = false;
            if timed_out {
                break;
            }
        }
        state.take()
    }

    /// Lets the owner wait on the runtime of the peer connections.
    pub(crate) fn offer_peer_runtime(&self, runtime: Arc<PeerRuntime>) {
        self.peer_runtime.get_or_init(|| runtime);
    }

    pub(crate) fn peer_runtime(&self) -> Option<&Arc<PeerRuntime>> {
        self.peer_runtime.get()
    }

    /// Waits until something needs the owner, without blocking the thread.
    pub(crate) fn arrival(&self) -> impl Future<Output = ()> {
        poll_fn(|context| {
            let mut state = self.state.lock();
            if state.needs_owner() {
                return Poll::Ready(());
            }
            state.waker = Some(context.waker().clone());
            Poll::Pending
        })
    }

    /// Returns whether anything waits that the owner should take now.
    pub(crate) fn needs_owner(&self) -> bool {
        self.state.lock().needs_owner()
    }

    /// Returns the number of things that wait.
    pub(crate) fn waiting_count(&self) -> usize {
        self.state.lock().batch.count()
    }

    /// Takes everything that waits, which may be nothing.
    pub(crate) fn take_batch(&self) -> Batch {
        self.state.lock().take()
    }

    /// Refuses requests from now on, and returns everything that still waits.
    pub fn close(&self) -> Batch {
        let mut state = self.state.lock();
        state.is_closed = true;
        state.take()
    }

    fn push(&self, push: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        push(&mut state);
        self.wake(state);
    }

    fn wake(&self, mut state: MutexGuard<'_, State>) {
        let must_wake = state.is_owner_asleep;
        let waker = state.waker.take();
        drop(state);
        if must_wake {
            self.arrived.notify_one();
        }
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

impl State {
    fn needs_owner(&self) -> bool {
        let can_wait = if self.has_read_round { self.reads } else { 0 };
        self.batch.count() > can_wait
    }

    fn take(&mut self) -> Batch {
        self.reads = 0;
        self.message_bytes = 0;
        self.waker = None;
        std::mem::take(&mut self.batch)
    }
}

impl Batch {
    fn count(&self) -> usize {
        let Self { events, messages, refused_voters, requests, stop } = self;
        let from_peers = messages.len() + refused_voters.len();
        events.len() + from_peers + requests.len() + usize::from(stop.is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn push(queue: &OwnerQueue, event: Event) -> Result<(), QueueError> {
        let waiter = Waiter { reply: oneshot::channel().0, _permit: None, lane: 0 };
        queue.push_request(Request { id: RequestId(1), event, waiter, proposer: None, trace: None })
    }

    fn read() -> Event {
        Event::ReadIndex { id: RequestId(1) }
    }

    #[test]
    fn requests_are_limited_but_events_are_not() {
        let queue = OwnerQueue::default();
        for _ in 0..REQUESTS_MAX {
            assert_eq!(push(&queue, read()), Ok(()));
        }
        assert_eq!(push(&queue, read()), Err(QueueError::Full));
        queue.push_event(Event::Tick { elapsed_ms: 100 });
        let batch = queue.next_batch(Instant::now());
        assert_eq!((batch.requests.len(), batch.events.len()), (REQUESTS_MAX, 1));
        queue.close();
        assert_eq!(push(&queue, read()), Err(QueueError::Closed));
    }

    #[test]
    fn only_what_cannot_wait_wakes_the_owner() {
        let wakes = |has_read_round, arrive: fn(&OwnerQueue)| {
            let queue = OwnerQueue::default();
            queue.set_read_round(has_read_round);
            queue.state.lock().waker = Some(Waker::noop().clone());
            arrive(&queue);
            assert_eq!(queue.waiting_count(), 1);
            queue.state.lock().waker.is_none()
        };
        assert!(wakes(false, |queue| push(queue, read()).unwrap()));
        assert!(!wakes(true, |queue| push(queue, read()).unwrap()));
        let renewal = |queue: &OwnerQueue| {
            push(queue, Event::RenewBatch { id: RequestId(1), leases: vec![7] }).unwrap();
        };
        assert!(wakes(false, renewal) && !wakes(true, renewal));
        let other = |queue: &OwnerQueue| {
            push(queue, Event::AwaitCompaction { id: RequestId(1), revision: 1 }).unwrap();
        };
        assert!(wakes(true, other));
        assert!(!wakes(false, |queue| queue.leave_event(Event::FreeSpace { is_low: false })));
    }

    #[test]
    fn waiting_reads_need_the_owner_once_their_round_can_begin() {
        let queue = OwnerQueue::default();
        push(&queue, read()).unwrap();
        queue.set_read_round(true);
        assert!(!queue.needs_owner());
        queue.set_read_round(false);
        assert!(queue.needs_owner());
        queue.set_read_round(true);
        assert_eq!(queue.next_batch(Instant::now()).requests.len(), 1, "a tick takes the read");
        queue.push_event(Event::Tick { elapsed_ms: 100 });
        assert!(queue.needs_owner());
    }

    #[test]
    fn owner_sleeps_until_an_arrival_or_its_deadline() {
        let queue = OwnerQueue::default();
        let (began, hour) = (Instant::now(), std::time::Duration::from_secs(3600));
        std::thread::scope(|threads| {
            threads.spawn(|| {
                while !queue.state.lock().is_owner_asleep {
                    std::thread::yield_now();
                }
                queue.stop(Stop::Requested);
            });
            assert_eq!(queue.next_batch(began + hour).stop, Some(Stop::Requested));
        });
        assert!(began.elapsed() < hour);
        assert_eq!(queue.next_batch(Instant::now()).count(), 0);
    }
}
