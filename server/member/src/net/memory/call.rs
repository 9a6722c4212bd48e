//! The memory of one call: its request, the rows of its reply, and the reservation under which it reads them.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::account::{Account, CALL_BYTES, Held};
use super::reservation::{MemoryReservation, RENEWAL_INTERVAL};

/// The estimate [`CALL_BYTES`] stands for a call whose token, request and rows have up to this size together. So a small
/// call takes the budget's lock only when it begins and ends, and no call counts more than a twelfth too little.
const USUAL_MESSAGE_BYTES: usize = 512;

tokio::task_local! {
    /// The call that the task answers.
    static CALL: CallMemory;
}

/// The memory of one call, which counts until the last clone is dropped.
#[derive(Clone, Default)]
pub struct CallMemory(Arc<Mutex<Call>>);

#[derive(Default)]
struct Call {
    held: Held,
    /// The bytes of [`CallMemory::keep`].
    kept_bytes: usize,
    /// The bytes of [`CallMemory::replace`].
    passing_bytes: usize,
    /// Covers the pieces that the call produces now.
    reservation: Option<Arc<MemoryReservation>>,
    is_translated: bool,
    renewals: Vec<Arc<dyn Fn() + Send + Sync>>,
    renewed_at: Option<Instant>,
}

impl CallMemory {
    pub(super) fn new(held: Held) -> Self {
        let call = Call {
            held,
            kept_bytes: 0,
            passing_bytes: 0,
            reservation: None,
            is_translated: false,
            renewals: Vec::new(),
            renewed_at: None,
        };
        Self(Arc::new(Mutex::new(call)))
    }

    /// Returns the memory of the call that this task answers.
    pub(crate) fn current() -> Self {
        CALL.try_with(Self::clone).unwrap_or_default()
    }

    /// Looks at the memory of the current call. Unlike [`CallMemory::current`], this changes no reference count.
    pub(crate) fn with_current<T>(look: impl Fn(&Self) -> T) -> T {
        CALL.try_with(&look).unwrap_or_else(|_| look(&Self::default()))
    }

    /// Looks at the account of the current call. `look` must not use the call's memory, which is locked.
    pub(crate) fn with_current_account<T>(look: impl Fn(&Account) -> T) -> T {
        Self::with_current(|memory| look(memory.0.lock().held.account()))
    }

    pub(crate) fn account(&self) -> Account {
        self.0.lock().held.account().clone()
    }

    /// Runs `answer` as a part of this call.
    pub fn scope<F: Future>(&self, answer: F) -> impl Future<Output = F::Output> + use<F> {
        CALL.scope(self.clone(), answer)
    }

    /// Polls the body of the reply as a part of this call.
    pub(crate) fn sync_scope<T>(&self, poll: impl FnOnce() -> T) -> T {
        CALL.sync_scope(self.clone(), poll)
    }

    /// Counts the call among the [`Account::calls`].
    pub(crate) fn mark_unary(&self) {
        self.0.lock().held.mark_unary();
    }

    /// Marks a call of the JSON gateway, which copies each piece of the reply and sends the copy itself.
    pub(crate) fn translated(self) -> Self {
        self.0.lock().is_translated = true;
        self
    }

    pub(crate) fn is_translated(&self) -> bool {
        self.0.lock().is_translated
    }

    pub(crate) fn add_rows(&self, rows: &[Bytes]) {
        self.replace(0, rows.iter().map(|row| size_of::<Bytes>() + row.len()).sum());
    }

    /// Counts `new` bytes instead of at most `old` ones.
    pub fn replace(&self, old: usize, new: usize) {
        let mut call = self.0.lock();
        call.passing_bytes = call.passing_bytes.saturating_sub(old) + new;
        call.update();
    }

    /// Counts `new` bytes instead of `old` ones, which an earlier call has added. [`CallMemory::replace`] leaves them.
    pub fn keep(&self, old: usize, new: usize) {
        let mut call = self.0.lock();
        call.kept_bytes = call.kept_bytes - old + new;
        call.update();
    }

    pub(super) fn kept_bytes(&self) -> usize {
        self.0.lock().kept_bytes
    }

    pub(crate) fn reservation(&self) -> Option<Arc<MemoryReservation>> {
        self.0.lock().reservation.clone()
    }

    /// Sets the reservation of the next pieces. The reservation before it ends once its own pieces are sent.
    pub(crate) fn set_reservation(&self, reservation: Option<Arc<MemoryReservation>>) {
        self.0.lock().reservation = reservation;
    }

    /// Adds a function that renews a pin of the reply. It runs while the reply waits for a reservation, so that a
    /// compaction does not take the client for one that has stopped reading.
    pub(crate) fn renew_while_waiting(&self, renew: impl Fn() + Send + Sync + 'static) {
        self.0.lock().renewals.push(Arc::new(renew));
    }

    /// Runs those functions, unless they have just run, or the client is not reading what it has got.
    pub(super) fn renew_pins(&self) {
        let mut call = self.0.lock();
        let is_due = call.renewed_at.is_none_or(|at| at.elapsed() >= RENEWAL_INTERVAL);
        if !is_due || call.held.account().is_stuck() {
            return;
        }
        call.renewed_at = Some(Instant::now());
        let renewals = call.renewals.clone();
        drop(call);
        renewals.iter().for_each(|renew| renew());
    }
}

impl Call {
    fn update(&mut self) {
        let message_bytes = self.kept_bytes + self.passing_bytes;
        self.held.set_bytes(CALL_BYTES + message_bytes.saturating_sub(USUAL_MESSAGE_BYTES));
    }
}
