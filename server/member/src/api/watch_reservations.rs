//! The reservations of a watch stream in the budget of the clients.
//!
//! Only a pull shows how large the next events are. While the member has enough memory, a stream therefore pulls first, and
//! takes the reservation at once afterwards. While memory is scarce, the pull gets a limit instead:
//!
//! ```text
//! pull, with the limit for tiny responses      the hub withholds an event of 500 KB, and moves no cursor
//! wait for a reservation of 500 KB
//! pull, with that limit                        the event; the reservation now counts its value once for all streams
//! ```
//!
//! A backlog of small events leaves in pulls of at most 64 KiB, and so never waits behind the lists of other clients.

use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_util::future::BoxFuture;
use quorate_logic::watch::Responses;

use crate::net::{Account, CallMemory, MemoryReservation, SMALL_BYTES_MAX};

pub(super) struct Reservations {
    memory: CallMemory,
    account: Account,
    next: Next,
    /// Whether the call may have a current reservation, which must end with the pieces of the last pull.
    is_sending: bool,
}

/// The reservation for the next pull.
#[derive(Default)]
enum Next {
    #[default]
    None,
    Waiting {
        bytes: usize,
        reservation: BoxFuture<'static, MemoryReservation>,
    },
    /// Outlasts a scan, because the hub may have dropped the events from its memory during the wait.
    Granted {
        bytes: usize,
        reservation: MemoryReservation,
    },
}

impl Reservations {
    /// Returns the reservations of the current call, which runs `renew_pin` while it waits.
    pub(super) fn new(renew_pin: impl Fn() + Send + Sync + 'static) -> Self {
        let memory = CallMemory::current();
        memory.renew_while_waiting(renew_pin);
        Self { account: memory.account(), memory, next: Next::None, is_sending: false }
    }

    /// Returns the limit for the next pull, if it has one.
    pub(super) fn pull_bytes_max(&self) -> Option<usize> {
        let tiny_bytes = self.account.tiny_bytes();
        match self.next {
            Next::Granted { bytes, .. } if bytes <= SMALL_BYTES_MAX => {
                Some(bytes.saturating_add(tiny_bytes).min(SMALL_BYTES_MAX))
            }
            Next::Granted { bytes, .. } => Some(bytes.saturating_add(tiny_bytes)),
            _ => self.account.must_ask_before_encoding().then_some(tiny_bytes),
        }
    }

    /// Begins to wait for a reservation for the events that a pull has withheld.
    pub(super) fn ask(&mut self, bytes: usize) {
        self.next = Next::Waiting {
            bytes,
            reservation: Box::pin(MemoryReservation::to_read(self.memory.clone(), bytes)),
        };
    }

    /// Returns once the stream may pull.
    pub(super) fn poll_wait(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Next::Waiting { bytes, reservation } = &mut self.next {
            self.next =
                Next::Granted { bytes: *bytes, reservation: ready!(reservation.as_mut().poll(cx)) };
        }
        Poll::Ready(())
    }

    /// Returns a reservation whose events are gone, because their watcher was cancelled.
    pub(super) fn give_up(&mut self) {
        self.next = Next::None;
    }

    /// Reserves memory for the responses of a pull, unless they are tiny. A large revision that follows takes its own
    /// reservations.
    ///
    /// A pull that has withheld events is a part of a backlog, which could fill the socket, however tiny each event is.
    pub(super) fn begin_sending(&mut self, responses: &Responses, has_large_revision: bool) {
        let is_tiny =
            responses.len() <= self.account.tiny_bytes() && responses.withheld_bytes.is_none();
        self.is_sending = has_large_revision || !is_tiny;
        // The headers of a pull may exceed its limit, which must not make a small response large.
        let pulled_bytes = responses.len().min(responses.bytes_max.unwrap_or(usize::MAX));
        let mut reservation = match std::mem::take(&mut self.next) {
            _ if is_tiny => return,
            Next::Granted { reservation, .. } => reservation,
            Next::None | Next::Waiting { .. } => {
                MemoryReservation::for_encoded(&self.account, pulled_bytes)
            }
        };
        // Otherwise a backlog of tiny events would pass the queue with each pull. The withheld bytes may be many small
        // events. If the next one is large, the next pull withholds it again, and the stream then asks for all of it.
        if let Some(bytes) = responses.withheld_bytes
            && self.account.must_ask_before_encoding()
        {
            self.ask(bytes.min(SMALL_BYTES_MAX));
        }
        match self.memory.is_translated() {
            true => reservation.fit(responses.len(), Vec::new()),
            false => reservation.fit(responses.copied_len(), responses.shared_values()),
        }
        self.memory.set_reservation(Some(Arc::new(reservation)));
    }

    /// Notes that all pieces of the last pull have left the stream. They keep their reservation until they are sent.
    pub(super) fn end_sending(&mut self) {
        if std::mem::take(&mut self.is_sending) {
            self.memory.set_reservation(None);
        }
    }
}
