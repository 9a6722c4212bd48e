//! Lets a response wait until its memory is reserved. `budget::reservations` decides, and this module waits.
//!
//! A call has at most one *current* reservation in a read pool, for the piece that it is reading. `outflow` keeps that
//! reservation until the client has the piece, while the call goes on to wait for its next reservation.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Mutex, Notify, Semaphore, oneshot};
use tokio::time::{sleep, timeout};

use super::budget::{Admission, Pool, SMALL_BYTES_MAX, SharedValue};
use super::{Account, CallMemory};

/// The bytes that the lists of one connection read ahead of their client, even if the budget has room for more.
const READ_AHEAD_BYTES_MAX: usize = 2 << 20;
/// A piece counts for that limit at most so long, so that an unread stream does not block the others of its connection.
const READ_AHEAD_TIME_MAX: Duration = Duration::from_secs(1);
/// How often a waiting response renews its pins, and asks again for a reservation that its connection was denied.
pub(super) const RENEWAL_INTERVAL: Duration = Duration::from_millis(500);

/// Memory that is reserved for a response, until this is dropped.
pub(crate) struct MemoryReservation {
    account: Account,
    pub(super) pool: Pool,
    number: u64,
    /// The values that count once for all reservations. The budget knows them by their addresses, so they must outlive the
    /// reservation.
    shared: Vec<Bytes>,
    /// Closes a channel when the reservation ends.
    _on_end: Option<oneshot::Sender<Infallible>>,
}

/// The responses of one connection that wait.
pub(super) struct WaitingResponses {
    read_ahead: Arc<Semaphore>,
    /// For each pool, only the holder of the lock is in the budget's queue. The others wait in the order of their arrival.
    first: [Mutex<()>; Pool::COUNT],
    reservation_ended: Notify,
}

impl Default for WaitingResponses {
    fn default() -> Self {
        Self {
            read_ahead: Arc::new(Semaphore::new(READ_AHEAD_BYTES_MAX)),
            first: Default::default(),
            reservation_ended: Notify::new(),
        }
    }
}

impl MemoryReservation {
    fn new(account: &Account, pool: Pool, number: u64) -> Self {
        Self { account: account.clone(), pool, number, shared: Vec::new(), _on_end: None }
    }

    /// Returns a reservation if it needs no wait.
    pub(super) fn try_take(account: &Account, pool: Pool, bytes: usize) -> Option<Self> {
        let number = account.with_budget(|budget, id| budget.try_reserve(id, pool, bytes))?;
        Some(Self::new(account, pool, number))
    }

    /// Returns a reservation for a response of `bytes` that is encoded already. Call [`MemoryReservation::fit`] before the
    /// task yields.
    pub(crate) fn for_encoded(account: &Account, bytes: usize) -> Self {
        let pool = Pool::to_read(bytes);
        let number = account.with_budget(|budget, id| budget.force_reservation(id, pool, 0));
        Self::new(account, pool, number)
    }

    /// Waits until the call may read and encode a response of `bytes`.
    pub(crate) async fn to_read(memory: CallMemory, bytes: usize) -> Self {
        Self::wait(&memory, Pool::to_read(bytes), bytes).await
    }

    /// Waits for a reservation. The member is the cause of that wait, so the call's pins stay as if the client were reading.
    pub(super) async fn wait(memory: &CallMemory, pool: Pool, bytes: usize) -> Self {
        let account = memory.account();
        renewing_pins(memory, Self::queue(&account, pool, bytes)).await
    }

    async fn queue(account: &Account, pool: Pool, bytes: usize) -> Self {
        let waiting = account.waiting_responses();
        let _first = waiting.first[pool as usize].lock().await;
        let reservation = loop {
            let ended = waiting.reservation_ended.notified();
            let client = account.client();
            match account
                .with_budget(|budget, id| budget.request_reservation(id, client, pool, bytes))
            {
                Admission::Granted(number) => break Self::new(account, pool, number),
                Admission::Queued(number, granted) => {
                    // If this future is dropped, the reservation leaves the queue.
                    let reservation = Self::new(account, pool, number);
                    // Fails if the connection has ended.
                    let _ = granted.await;
                    break reservation;
                }
                // The pool may also stop being tight, and no event reports that.
                Admission::Later => drop(timeout(RENEWAL_INTERVAL, ended).await),
            }
        };
        if account.is_evicted() {
            // No budget counts this connection any more, so it must read nothing. hyper is about to drop the call.
            std::future::pending::<()>().await;
        }
        reservation
    }

    /// Replaces the estimate by the real memory: the response's own bytes, and values to which other responses may refer too.
    pub(crate) fn fit(&mut self, own_bytes: usize, shared: Vec<Bytes>) {
        let identify =
            |value: &Bytes| SharedValue { address: value.as_ptr().addr(), bytes: value.len() };
        self.count(own_bytes, shared.iter().map(identify).collect());
        self.shared = shared;
    }

    fn count(&self, own_bytes: usize, shared: Vec<SharedValue>) {
        self.account.with_budget(|budget, id| {
            budget.fit_reservation(id, self.pool, self.number, own_bytes, shared)
        });
    }
}

impl Drop for MemoryReservation {
    fn drop(&mut self) {
        self.account.with_budget(|budget, id| budget.end_reservation(id, self.pool, self.number));
        self.account.waiting_responses().reservation_ended.notify_waiters();
    }
}

/// Runs `wait`, and renews the pins of the call meanwhile.
async fn renewing_pins<T>(memory: &CallMemory, wait: impl Future<Output = T>) -> T {
    let renew = async {
        loop {
            // A response may also wait many times, and each time only briefly.
            memory.renew_pins();
            sleep(RENEWAL_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        done = wait => done,
        never = renew => never,
    }
}

/// Waits until the current call may read `bytes` for the next piece of a reply of `reply_bytes`.
///
/// A small reply never queues behind the lists of its connection or of others. A tiny piece waits only for its own socket.
pub(crate) async fn reserve_for_read(bytes: usize, reply_bytes: usize) {
    let memory = CallMemory::current();
    let account = memory.account();
    let needs_reservation = bytes > account.tiny_bytes();
    if needs_reservation && reply_bytes > SMALL_BYTES_MAX {
        return reserve_for_unmeasured_read(bytes, bytes).await;
    }
    memory.set_reservation(None);
    if account.is_held_back() {
        account.socket_drained().await;
    }
    if needs_reservation {
        let reservation = MemoryReservation::wait(&memory, Pool::SmallRead, bytes).await;
        memory.set_reservation(Some(Arc::new(reservation)));
    }
}

/// As [`reserve_for_read`], for a piece of a large reply that usually has `usual_bytes`, and at most `bytes_max`. Call
/// [`fit_read_reservation`] after the read.
pub(crate) async fn reserve_for_unmeasured_read(usual_bytes: usize, bytes_max: usize) {
    let memory = CallMemory::current();
    memory.set_reservation(None);
    let read_ahead = Arc::clone(&memory.account().waiting_responses().read_ahead);
    let permits = usual_bytes.min(READ_AHEAD_BYTES_MAX) as u32;
    let permit = renewing_pins(&memory, read_ahead.acquire_many_owned(permits)).await;
    let mut reservation = MemoryReservation::wait(&memory, Pool::Read, bytes_max).await;

    // hyper does not poll a body whose client does not read, so a task of its own keeps the permit.
    let (on_end, ended) = oneshot::channel();
    reservation._on_end = Some(on_end);
    tokio::spawn(async move {
        let _ = timeout(READ_AHEAD_TIME_MAX, ended).await;
        drop(permit);
    });
    memory.set_reservation(Some(Arc::new(reservation)));
}

/// Notes that the current call has read `bytes` under its reservation.
pub(crate) fn fit_read_reservation(bytes: usize) {
    if let Some(reservation) = CallMemory::current().reservation() {
        reservation.count(bytes, Vec::new());
    }
}

/// Returns whether the current call may hold `bytes` of rows at once: they need no reservation, or have one now.
pub(crate) fn try_reserve_for_read(bytes: usize) -> bool {
    // A client that pipelines small reads would otherwise fill its socket with them.
    let needs_no_reservation =
        |account: &Account| bytes <= account.tiny_bytes() && !account.is_held_back();
    if CallMemory::with_current_account(needs_no_reservation) {
        return true;
    }
    let memory = CallMemory::current();
    let account = memory.account();
    let pool = Pool::to_read(bytes);
    let reservation =
        (!account.is_held_back()).then(|| MemoryReservation::try_take(&account, pool, bytes));
    let Some(reservation) = reservation.flatten() else { return false };
    memory.set_reservation(Some(Arc::new(reservation)));
    true
}
