//! The account of each connection, on which its memory counts for the budget of its listener.
//!
//! Each part of the member that keeps memory for a connection has a [`Held`], which returns that memory to the budget
//! when it is dropped. The account also has the connection's queues for permits and reservations.

use std::convert::Infallible;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_base::process_memory;
use quorate_transport::Certificate;
use tokio::sync::{Notify, Semaphore, SemaphorePermit, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::backpressure::{Backpressure, WritePermit};
use super::budget::{Activity, Amount, BACKLOG_BYTES, Budget, Flags, Pool, Pressure};
use super::call::CallMemory;
use super::reservation::{MemoryReservation, WaitingResponses};
use super::socket::Backlog;
use crate::fair::{Client, FairSemaphore, Permit, user_id};
use crate::net::owed_events::{Debtor, OwedEvents};

/// The memory of a call with short messages, in bytes.
pub(super) const CALL_BYTES: usize = 6 << 10;
/// The memory of a piece of a stream beside its bytes. The stream itself counts as a call.
const PIECE_BYTES: usize = 1 << 10;
/// The unary calls of one connection that may wait for their reply or for the client to read it.
pub(crate) const CALLS_MAX: usize = 10_000;
/// A connection that adds at most so many bytes at once is [never refused](Account::has_room).
const SMALL_STEP_BYTES: usize = 64 << 10;
/// The most logins that one connection may have in the queue for passwords.
const LOGINS_MAX: usize = 8;
/// The budget of a metrics listener, and of the callers on the peer port that are not admitted.
pub(crate) const STRANGER_BYTES_MAX: usize = 16 << 20;
/// The memory of a connection that reads `/metrics`, with all optional histograms.
const SCRAPE_BYTES_MAX: usize = 1 << 20;

/// The time between two measurements of the free memory, unless memory is scarce.
const MEASURE_PAUSE: Duration = Duration::from_secs(2);

/// Numbers the connections of all listeners. 0 stands for a caller without a connection.
static NEXT_CONNECTION: AtomicU64 = AtomicU64::new(1);

/// The accounts of all connections. Cheap to clone.
#[derive(Clone)]
pub struct ClientMemory(Arc<Shared>);

struct Shared {
    budget: Mutex<Budget>,
    pressure: Arc<Pressure>,
    /// Limits the history that watches read from the disk at one time.
    scans: FairSemaphore,
    /// The time of the first [`Budget::tick`], from which the budget's clock counts.
    started_at: Mutex<Option<Instant>>,
}

/// The account of a connection. Cheap to clone. After the end of the connection it does nothing.
#[derive(Clone, Default)]
pub struct Account {
    owner: Arc<Owner>,
    certificate: Option<Arc<Certificate>>,
}

/// The connection to which an account belongs.
#[derive(Default)]
struct Owner {
    memory: ClientMemory,
    id: u64,
    address: String,
    flags: Arc<Flags>,
    queues: WaitQueues,
    debtor: Debtor,
    connection: u64,
    /// The user that the connection has last proved to be.
    user: AtomicU64,
    sent_bytes: AtomicU64,
    /// The socket has so many responses that a tight send pool gives it no more.
    is_backed_up: AtomicBool,
    /// Signals the end of that state.
    drained: Notify,
    stop: CancellationToken,
}

/// The queues in which the requests of one connection wait, in the order of their arrival.
struct WaitQueues {
    backpressure: Backpressure,
    /// The writes that wait for room in the store. They have the same limit as the proposals.
    without_room: Semaphore,
    logins: Semaphore,
    responses: WaitingResponses,
}

/// An open connection, whose account is removed when this is dropped.
pub struct OpenAccount(Account);

/// Memory on an account, until this is dropped.
#[derive(Default)]
pub(crate) struct Held {
    account: Account,
    amount: Amount,
}

/// A piece of a reply, with a value that lives until the piece is sent.
struct Unsent<T>(Bytes, T);

impl<T> AsRef<[u8]> for Unsent<T> {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// Returns `bytes`, which keep `owner` alive until they are dropped.
pub(super) fn keep_with(bytes: Bytes, owner: impl Send + 'static) -> Bytes {
    Bytes::from_owner(Unsent(bytes, owner))
}

/// Returns the part of a holder's memory that no window of HTTP/2 bounds: an open call, or a reply that is not sent.
fn call_bytes(amount: Amount) -> usize {
    if amount.pieces > 0 { amount.bytes } else { amount.requests * CALL_BYTES }
}

fn scan_bytes_max(budget: &Budget) -> usize {
    (budget.assured_bytes() / 4).max(1)
}

impl Default for ClientMemory {
    fn default() -> Self {
        Self::within(Budget::default())
    }
}

impl ClientMemory {
    /// Returns accounts that may have `bytes_max` together. 0 stands for a quarter of the memory that the process may use,
    /// and more while that memory is free.
    pub fn new(bytes_max: usize) -> Self {
        Self::within(match bytes_max {
            0 => Budget::elastic(
                process_memory::limit_bytes(),
                process_memory::present_limit_bytes,
                process_memory::free_bytes,
            ),
            _ => Budget::new(bytes_max),
        })
    }

    /// Returns the accounts of a metrics listener, on which many small requests cannot displace a scrape.
    pub fn for_probes(clients: &Self) -> Self {
        let bytes_max = clients.assured_bytes().min(STRANGER_BYTES_MAX);
        Self::within(Budget::for_probes(bytes_max, SCRAPE_BYTES_MAX))
    }

    fn within(budget: Budget) -> Self {
        Self(Arc::new(Shared {
            pressure: budget.pressure(),
            scans: FairSemaphore::new(scan_bytes_max(&budget)),
            budget: Mutex::new(budget),
            started_at: Mutex::default(),
        }))
    }

    pub(crate) fn bytes_max(&self) -> usize {
        self.0.budget.lock().bytes_max()
    }

    /// Returns the bytes below which the budget never shrinks.
    pub(crate) fn assured_bytes(&self) -> usize {
        self.0.budget.lock().assured_bytes()
    }

    /// Measures the speed of the clients. Also adapts an elastic budget to the memory limit and to the rest of the member,
    /// even while all clients are quiet. Several listeners may run this for one budget.
    pub(crate) async fn supervise(&self) -> Infallible {
        let Shared { budget, scans, started_at, .. } = &*self.0;
        let mut measure_at = Instant::now();
        let mut activity = Activity::Quiet;
        loop {
            let now = Instant::now();
            if now >= measure_at || activity == Activity::Scarce {
                measure_at = now + MEASURE_PAUSE;
                let mut budget = budget.lock();
                budget.measure();
                scans.set_capacity(scan_bytes_max(&budget));
            }
            let since_start = now.duration_since(*started_at.lock().get_or_insert(now));
            activity = budget.lock().tick(since_start.as_millis() as u64);
            let pause = match activity {
                Activity::Scarce => Duration::from_millis(50),
                Activity::Sending => Duration::from_millis(250),
                Activity::Quiet => Duration::from_secs(1),
            };
            tokio::time::sleep(pause).await;
        }
    }

    /// Opens the account of the client at `address`. The receiver gets the bytes on the account once the connection must be closed.
    pub fn open(&self, address: &str) -> (OpenAccount, oneshot::Receiver<usize>) {
        let (close, closed) = oneshot::channel();
        let flags = Arc::new(Flags::default());
        let id = self.0.budget.lock().open(Arc::clone(&flags), close);
        let owner = Owner {
            memory: self.clone(),
            id,
            address: address.to_owned(),
            flags,
            queues: WaitQueues::within(self.assured_bytes()),
            debtor: Debtor::default(),
            connection: NEXT_CONNECTION.fetch_add(1, Relaxed),
            user: AtomicU64::default(),
            sent_bytes: AtomicU64::default(),
            is_backed_up: AtomicBool::default(),
            drained: Notify::new(),
            stop: CancellationToken::new(),
        };
        (OpenAccount(Account { owner: Arc::new(owner), certificate: None }), closed)
    }
}

impl OpenAccount {
    pub(crate) fn account(&self) -> Account {
        self.0.clone()
    }
}

impl Drop for OpenAccount {
    fn drop(&mut self) {
        self.0.exempt();
    }
}

impl Default for WaitQueues {
    fn default() -> Self {
        Self::within(usize::MAX)
    }
}

impl WaitQueues {
    fn within(budget_bytes: usize) -> Self {
        let backpressure = Backpressure::within(budget_bytes);
        Self {
            without_room: Semaphore::new(backpressure.limits.proposal_bytes),
            backpressure,
            logins: Semaphore::new(LOGINS_MAX),
            responses: WaitingResponses::default(),
        }
    }
}

impl fmt::Display for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.owner.address)
    }
}

impl Account {
    /// Returns the client's certificate, which the TLS handshake has verified.
    pub(crate) fn certificate(&self) -> Option<&Certificate> {
        self.certificate.as_deref()
    }

    pub fn address(&self) -> &str {
        &self.owner.address
    }

    pub(crate) fn with_certificate(self, certificate: Option<Arc<Certificate>>) -> Self {
        if let Some(certificate) = &certificate {
            self.note_user(&certificate.common_name);
        }
        Self { certificate, ..self }
    }

    /// Notes that the client has shown a valid credential. So anonymous callers cannot displace it, and its work counts
    /// for the share of that user.
    pub(crate) fn note_user(&self, name: &str) {
        self.owner.flags.has_credential.store(true, Relaxed);
        self.owner.user.store(user_id(name), Relaxed);
    }

    pub fn client(&self) -> Client {
        Client { user: self.owner.user.load(Relaxed), connection: self.owner.connection }
    }

    /// Runs `action` under the budget's lock, with the ID of this connection.
    pub(super) fn with_budget<T>(&self, action: impl FnOnce(&mut Budget, u64) -> T) -> T {
        action(&mut self.owner.memory.0.budget.lock(), self.owner.id)
    }

    pub(super) fn pressure(&self) -> &Pressure {
        &self.owner.memory.0.pressure
    }

    /// Returns the largest response that needs no reservation now.
    pub(crate) fn tiny_bytes(&self) -> usize {
        self.pressure().tiny_bytes()
    }

    /// Returns whether a response must learn its size and get its reservation before it is encoded. If not, it may take the
    /// reservation afterwards, and need not care whether it is small.
    pub(crate) fn must_ask_before_encoding(&self) -> bool {
        self.pressure().is_tight(Pool::Read) || self.pressure().is_send_full()
    }

    pub(super) fn waiting_responses(&self) -> &WaitingResponses {
        &self.owner.queues.responses
    }

    /// Waits until a watch may read up to `bytes` of history from the disk.
    ///
    /// Such a permit ends with the read and never waits for a client, so it has a queue of its own. Otherwise the few events
    /// that a new watcher has missed would wait behind the lists of slow clients.
    pub(crate) async fn scan_permit(&self, bytes: usize) -> Permit {
        self.owner.memory.0.scans.acquire(self.client(), bytes).await
    }

    /// Notes that a task of the connection begins to wait for its share of the thread.
    pub(in crate::net) fn begin_thread_wait(&self) {
        self.owner.flags.waits_for_thread.store(true, Relaxed);
    }

    /// Notes that one such wait has ended.
    pub(in crate::net) fn end_thread_wait(&self, others_wait: bool) {
        self.owner.flags.has_had_thread.store(true, Relaxed);
        self.owner.flags.waits_for_thread.store(others_wait, Relaxed);
    }

    pub(super) fn note_sent(&self, bytes: usize) {
        self.owner.sent_bytes.fetch_add(bytes as u64, Relaxed);
    }

    /// Returns the bytes that the socket has taken.
    pub(super) fn sent_bytes(&self) -> u64 {
        self.owner.sent_bytes.load(Relaxed)
    }

    /// Notes the responses that wait in the socket. The measurement before this one is `interval` old.
    pub(super) fn note_backlog(&self, backlog: Backlog, interval: Duration) {
        let Owner { flags, is_backed_up, drained, .. } = &*self.owner;
        let taken_bytes = self.sent_bytes().saturating_sub(backlog.queued_bytes as u64);
        flags.taken_bytes.store(taken_bytes, Relaxed);
        // A few bytes are always on their way over a far link. Many unacknowledged bytes may also mean a dead host.
        let has_waiting_bytes = backlog.unsent_bytes > 0 || backlog.queued_bytes >= BACKLOG_BYTES;
        let has_backlog = backlog.is_write_blocked || has_waiting_bytes;
        if flags.has_backlog.swap(has_backlog, Relaxed) && !has_backlog {
            // The client may have emptied the socket right after the last measurement, and waited since. A busy member
            // measures seconds late, and would otherwise take its own delay for a slow client.
            flags.outdated_ms.fetch_add(interval.as_millis() as u64, Relaxed);
        }

        let is_full = backlog.is_write_blocked
            || self.pressure().is_backed_up(backlog.unsent_bytes, backlog.queued_bytes);
        if is_backed_up.swap(is_full, Relaxed) && !is_full {
            drained.notify_waiters();
        }
    }

    /// Returns whether the send pool is tight, and this socket already has its part.
    pub(super) fn is_held_back(&self) -> bool {
        self.owner.is_backed_up.load(Relaxed) && self.pressure().is_tight(Pool::Send)
    }

    /// Waits until the socket may take more in a tight send pool.
    ///
    /// All waiting streams go on together, even if the first fills the socket again. So a list cannot starve a watch.
    pub(super) async fn socket_drained(&self) {
        let drained = self.owner.drained.notified();
        if self.owner.is_backed_up.load(Relaxed) {
            drained.await;
        }
    }

    /// Returns whether the client has lately taken none of the bytes that are ready for it.
    pub(super) fn is_stuck(&self) -> bool {
        self.with_budget(|budget, id| budget.is_stuck(id))
    }

    /// Ends the calls of this connection that would wait for ever.
    pub fn announce_stop(&self) {
        self.owner.stop.cancel();
    }

    /// Waits until the member stops, and has asked the client to use another connection.
    pub(crate) fn stopping(&self) -> impl Future<Output = ()> + Send + use<> {
        self.owner.stop.clone().cancelled_owned()
    }

    /// Returns whether the budget has closed the connection. Its requests must then take no more memory.
    pub(crate) fn is_evicted(&self) -> bool {
        self.owner.flags.is_evicted.load(Relaxed)
    }

    /// Returns whether the connection may hold `bytes` more. If not, a refusal of the request keeps the connection open.
    pub(crate) fn has_room(&self, bytes: usize) -> bool {
        bytes <= SMALL_STEP_BYTES || self.with_budget(|budget, id| budget.has_room(id, bytes))
    }

    /// Notes bytes from the client. They fill memory that the account may have counted long ago.
    pub(super) fn note_received(&self, bytes: usize) {
        self.with_budget(|budget, _| budget.note_filled(bytes));
    }

    /// Takes the connection out of the budget.
    pub(super) fn exempt(&self) {
        self.with_budget(Budget::close);
    }

    fn held(&self) -> Amount {
        self.with_budget(|budget, id| budget.held(id))
    }

    /// Returns how many unary calls wait for a reply, or for the client to read it.
    pub(crate) fn calls(&self) -> usize {
        self.held().calls
    }

    /// Returns whether a request waits for its reply, or a reply for the client.
    pub(crate) fn is_busy(&self) -> bool {
        self.held().requests > 0
    }

    pub(in crate::net) fn backpressure(&self) -> &Backpressure {
        &self.owner.queues.backpressure
    }

    /// Notes whether the member leaves the connection unread, because its writes wait.
    pub(in crate::net) fn note_paused(&self, is_paused: bool) {
        self.owner.flags.is_paused.store(is_paused, Relaxed);
    }

    /// Notes that the client compresses its requests, so that its window no longer bounds their memory.
    pub(crate) fn note_compression(&self) {
        self.backpressure().note_compression();
    }

    /// Returns whether the connections should take no more memory than they must.
    pub(in crate::net) fn is_budget_short(&self) -> bool {
        self.with_budget(|budget, _| budget.is_half_taken())
    }

    pub(super) fn debtor(&self) -> &Debtor {
        &self.owner.debtor
    }

    /// Holds back new writes for a moment, because a watch stream of this connection has more events to send.
    pub(crate) fn owe(&self, events: &Arc<OwedEvents>) {
        self.owner.debtor.owe(events);
    }

    /// Waits for the permit of a proposal. The proposal takes up a part of the connection's window until the permit is dropped.
    pub(crate) fn write_permit(&self, bytes: usize) -> impl Future<Output = WritePermit<'_>> {
        self.backpressure().write_permit(bytes)
    }

    /// Returns the bytes of the proposals that have their [`Account::write_permit`], or the limit if others wait for it.
    pub(crate) fn proposal_bytes(&self) -> usize {
        self.backpressure().proposal_bytes()
    }

    /// Counts a write that waits for room in the store, until the permit is dropped. Returns `None` beyond the limit.
    pub(crate) fn try_wait_for_room(&self, bytes: usize) -> Option<SemaphorePermit<'_>> {
        let permits = bytes.min(self.backpressure().limits.proposal_bytes) as u32;
        self.owner.queues.without_room.try_acquire_many(permits).ok()
    }

    /// Waits for the permit of a login. So one connection cannot fill the queue for passwords.
    pub(crate) async fn login_permit(&self) -> SemaphorePermit<'_> {
        self.owner.queues.logins.acquire().await.expect("the semaphore is never closed")
    }

    fn hold(&self, amount: Amount) -> Held {
        let mut held = Held { account: self.clone(), amount: Amount::default() };
        held.set(amount);
        held
    }

    /// Counts memory that is no request of its own.
    pub(crate) fn hold_bytes(&self, bytes: usize) -> Held {
        self.hold(Amount { bytes, ..Amount::default() })
    }

    pub(crate) fn hold_call(&self) -> CallMemory {
        CallMemory::new(self.hold(Amount { bytes: CALL_BYTES, requests: 1, ..Amount::default() }))
    }

    /// Returns a message of the client that is on the account until it is dropped.
    pub(crate) fn hold_message(&self, message: Bytes) -> Bytes {
        let bytes = PIECE_BYTES + message.len();
        keep_with(message, self.hold(Amount { bytes, requests: 1, ..Amount::default() }))
    }

    /// Returns a tiny piece of a reply for hyper, which is on the account until it is sent.
    pub(crate) fn hold_piece(&self, piece: Bytes, is_unary: bool) -> Bytes {
        let held = self.hold_ready(piece.len(), is_unary);
        keep_with(piece, held)
    }

    /// Returns a slice of a reply for hyper, which keeps its reservation until it is sent.
    pub(super) fn hold_slice(
        &self,
        slice: Bytes,
        is_unary: bool,
        reservation: MemoryReservation,
    ) -> Bytes {
        keep_with(slice, (self.hold_ready(0, is_unary), reservation))
    }

    fn hold_ready(&self, bytes: usize, is_unary: bool) -> Held {
        // A unary call has ended with its piece, but hyper keeps its memory.
        let beside_bytes = if is_unary { CALL_BYTES } else { PIECE_BYTES };
        self.hold(Amount {
            bytes: beside_bytes + bytes,
            socket_bytes: 0,
            requests: 1,
            calls: is_unary.into(),
            pieces: 1,
        })
    }
}

impl Held {
    pub(crate) fn set_bytes(&mut self, bytes: usize) {
        self.set(Amount { bytes, ..self.amount });
    }

    /// Counts memory of the connection, and the responses in its write buffers.
    pub(super) fn set_buffers(&mut self, bytes: usize, socket_bytes: usize) {
        self.set(Amount { bytes, socket_bytes, ..self.amount });
    }

    /// Counts the queues of a socket. A response in the send queue is still an open request, so that the budget does not
    /// take its connection for an idle one.
    pub(super) fn set_socket(&mut self, receive_bytes: usize, send_bytes: usize) {
        let requests = usize::from(send_bytes > 0);
        self.set(Amount {
            bytes: receive_bytes,
            socket_bytes: send_bytes,
            requests,
            ..self.amount
        });
    }

    pub(super) fn mark_unary(&mut self) {
        self.set(Amount { calls: 1, ..self.amount });
    }

    pub(in crate::net) fn account(&self) -> &Account {
        &self.account
    }

    fn set(&mut self, amount: Amount) {
        let old = std::mem::replace(&mut self.amount, amount);
        if old != amount {
            self.account.backpressure().replace_call_bytes(call_bytes(old), call_bytes(amount));
            self.account.with_budget(|budget, id| budget.change(id, old, amount));
        }
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.set(Amount::default());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::memory::budget::TABLE_BYTES;

    #[test]
    fn largest_connection_is_closed_beyond_budget() {
        let memory = ClientMemory::new(1_000_000);
        let [(small, mut small_closed), (large, mut large_closed)] =
            ["a", "b"].map(|client| memory.open(client));
        let _small = small.account().hold_bytes(300_000);
        let mut held = large.account().hold_bytes(700_000);
        assert!(large_closed.try_recv().is_err(), "the budget is not exceeded");
        held.set_bytes(700_001);
        assert_eq!(large_closed.try_recv(), Ok(700_001));
        assert!(small_closed.try_recv().is_err());
        drop((held, large));
        let _more = small.account().hold_bytes(700_000);
        assert!(small_closed.try_recv().is_err(), "the memory of the closed connection is free");
    }

    #[test]
    fn value_that_reservations_share_counts_once() {
        let memory = ClientMemory::new(64 << 20);
        let clients = [(); 100].map(|()| memory.open("a"));
        let are_tight_with = |value: &dyn Fn() -> Bytes| {
            let reservations = clients.iter().map(|(open, _)| {
                let mut reservation = MemoryReservation::for_encoded(&open.account(), 1 << 20);
                reservation.fit(100, vec![value()]);
                reservation
            });
            let _reservations: Vec<MemoryReservation> = reservations.collect();
            clients[0].0.account().must_ask_before_encoding()
        };
        assert!(are_tight_with(&|| vec![1; 1 << 20].into()));
        let value = Bytes::from(vec![1; 1 << 20]);
        assert!(!are_tight_with(&|| value.clone()));
    }

    #[test]
    fn reply_is_held_until_it_is_sent() {
        let memory = ClientMemory::new(usize::MAX);
        let (open, _closed) = memory.open("a");
        let piece = open.account().hold_piece(Bytes::from_static(b"reply"), true);
        let rest = piece.slice(2..);
        drop(piece);
        assert_eq!((open.account().calls(), &rest[..]), (1, &b"ply"[..]));
        drop(rest);
        assert_eq!((open.account().calls(), open.account().held().bytes), (0, TABLE_BYTES));
    }
}
