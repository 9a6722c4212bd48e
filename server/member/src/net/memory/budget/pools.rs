//! The pools in which responses reserve their memory, and the size of each.
//!
//! A response holds memory in two stages, one after the other. Each stage has one pool for large responses, and one for
//! *small* responses of up to 64 KiB. All are shares of the *room*, which is the part of the budget that connections, watchers
//! and requests leave.
//!
//! ```text
//! store  -->  rows that are read and encoded  -->  slices in hyper, write buffers, the socket  -->  client
//!
//! large       Pool::Read, 4/16 of the room         Pool::Send, 6/16
//! small       Pool::SmallRead, 1/16                Pool::SmallSend, 1/16
//! ```
//!
//! No large response enters a small pool, so small responses wait only for each other. A small pool may borrow the free part
//! of its large pool while no large response waits there. Otherwise a thousand watchers of one small event would queue
//! beside free memory.
//!
//! The last quarter is left for new requests, for the lanes of `express`, and for *tiny* responses, which need no
//! reservation at all.
//!
//! A stage is *tight* once it holds an eighth of the room, or a response waits in it. Until then, responses take as much as
//! they like, so a member with enough memory sends at full speed.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

use super::Budget;

/// The largest response that uses the small pools.
pub(crate) const SMALL_BYTES_MAX: usize = 64 << 10;
/// The lower bound of [`Pressure::tiny_bytes`].
const TINY_BYTES_MIN: usize = 2 << 10;
/// While the send stage is tight, a socket with so many unsent bytes gets no more. A slice then has at most this size.
pub(in crate::net) const BACKLOG_BYTES: usize = 16 << 10;
/// The largest slice while the send stage is not tight. The usual piece of a list fits.
const SLICE_BYTES_MAX: usize = 320 << 10;
/// While the send pool is full, a socket with so many unacknowledged bytes gets no more.
const IN_FLIGHT_BYTES_MAX: usize = 64 << 10;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::net) enum Pool {
    Read,
    #[default]
    Send,
    SmallRead,
    SmallSend,
}

/// The state of the pools, which responses read without the budget's lock.
pub(in crate::net) struct Pressure {
    /// One flag for each stage, at the index of its large pool.
    is_tight: [AtomicBool; 2],
    is_send_full: AtomicBool,
    tiny_bytes: AtomicUsize,
}

impl Pool {
    pub(in crate::net) const COUNT: usize = 4;
    pub(super) const ALL: [Self; Self::COUNT] =
        [Self::Read, Self::Send, Self::SmallRead, Self::SmallSend];
    pub(super) const READING: [Self; 2] = [Self::Read, Self::SmallRead];
    pub(super) const SENDING: [Self; 2] = [Self::Send, Self::SmallSend];

    /// Returns the pool in which a response of `bytes` is read.
    pub(in crate::net) fn to_read(bytes: usize) -> Self {
        if bytes <= SMALL_BYTES_MAX { Self::SmallRead } else { Self::Read }
    }

    /// Returns the pool in which the responses of this pool are sent.
    pub(in crate::net) fn sending(self) -> Self {
        if self == self.large() { Self::Send } else { Self::SmallSend }
    }

    /// Returns the pool for large responses in the same stage.
    pub(super) fn large(self) -> Self {
        match self {
            Self::Read | Self::SmallRead => Self::Read,
            Self::Send | Self::SmallSend => Self::Send,
        }
    }

    /// Returns the pool for small responses in the same stage.
    fn small(self) -> Self {
        match self {
            Self::Read | Self::SmallRead => Self::SmallRead,
            Self::Send | Self::SmallSend => Self::SmallSend,
        }
    }

    const fn share_of(self, room_bytes: usize) -> usize {
        match self {
            Self::Read => room_bytes / 4,
            Self::Send => room_bytes / 8 * 3,
            Self::SmallRead | Self::SmallSend => room_bytes / 16,
        }
    }
}

const _: () = {
    let large = Pool::Read.share_of(16) + Pool::Send.share_of(16);
    let small = Pool::SmallRead.share_of(16) + Pool::SmallSend.share_of(16);
    assert!(large + small == 12, "the pools leave a quarter of the room");
};

/// Without a budget, nothing is tight and each response is tiny.
impl Default for Pressure {
    fn default() -> Self {
        Self {
            is_tight: Default::default(),
            is_send_full: AtomicBool::new(false),
            tiny_bytes: AtomicUsize::new(usize::MAX),
        }
    }
}

impl Pressure {
    /// Returns whether the stage of `pool` is tight.
    pub(in crate::net) fn is_tight(&self, pool: Pool) -> bool {
        self.is_tight[pool.large() as usize].load(Relaxed)
    }

    /// Returns whether the slices of large responses have to wait for their reservation.
    pub(in crate::net) fn is_send_full(&self) -> bool {
        self.is_send_full.load(Relaxed)
    }

    /// Returns the largest response that needs no reservation. If each open call had one, they would take an eighth of the
    /// room.
    pub(in crate::net) fn tiny_bytes(&self) -> usize {
        self.tiny_bytes.load(Relaxed)
    }

    /// Returns the size of the next slice of a response.
    pub(in crate::net) fn slice_bytes(&self) -> usize {
        if self.is_tight(Pool::Send) { BACKLOG_BYTES } else { SLICE_BYTES_MAX }
    }

    /// Returns whether a tight stage gives a socket no more. `queued_bytes` includes the bytes that are on their way.
    ///
    /// A far link needs many bytes on their way for its throughput, so they count only while the pool is full.
    pub(in crate::net) fn is_backed_up(&self, unsent_bytes: usize, queued_bytes: usize) -> bool {
        let has_many_in_flight = queued_bytes >= IN_FLIGHT_BYTES_MAX;
        unsent_bytes >= BACKLOG_BYTES || (has_many_in_flight && self.is_send_full())
    }
}

impl Budget {
    /// Returns the memory that responses share.
    ///
    /// It has a floor, or callers that hold nearly all of the budget could starve each response without ever being closed.
    fn room_bytes(&self) -> usize {
        self.bytes_max.saturating_sub(self.bytes).max(self.bytes_max / 8)
    }

    pub(super) fn pool_bytes_max(&self, pool: Pool) -> usize {
        pool.share_of(self.room_bytes())
    }

    /// Returns the bytes of both pools in the stage of `pool`.
    fn stage_bytes(&self, pool: Pool) -> usize {
        self.pools.bytes(pool.large()) + self.pools.bytes(pool.small())
    }

    /// Returns the bytes of responses that must fit into the budget.
    ///
    /// A single row can be larger than a small budget, and must still be sent. Such a reservation makes other responses wait,
    /// but it counts here with at most its stage's share, so that it closes no connection.
    pub(super) fn response_bytes(&self) -> usize {
        let read_bytes_max =
            Pool::Read.share_of(self.bytes_max) + Pool::SmallRead.share_of(self.bytes_max);
        self.stage_bytes(Pool::Read).min(read_bytes_max) + self.stage_bytes(Pool::Send)
    }

    /// Returns the bytes of a pool without those of its lanes, which take nothing from its share.
    fn bytes_beside_lanes(&self, pool: Pool) -> usize {
        self.pools.bytes(pool).saturating_sub(self.pools.lanes[pool as usize].bytes.iter().sum())
    }

    /// Returns the bytes that small responses hold beyond their share, in the stage of `pool`.
    pub(super) fn borrowed_bytes(&self, pool: Pool) -> usize {
        self.bytes_beside_lanes(pool.small()).saturating_sub(self.pool_bytes_max(pool.small()))
    }

    /// Returns whether a reservation fits. One that is larger than half of the pool needs only that half, or it might never
    /// begin.
    pub(super) fn fits(&self, pool: Pool, bytes: usize) -> bool {
        let bytes_max = self.pool_bytes_max(pool);
        let fits_beside = |used_bytes: usize| used_bytes + bytes.min(bytes_max / 2) <= bytes_max;
        let large = pool.large();
        if pool != large {
            let may_borrow = || !self.pools.has_waiters_in(large) && self.fits(large, bytes);
            return fits_beside(self.bytes_beside_lanes(pool)) || may_borrow();
        }
        fits_beside(self.bytes_beside_lanes(pool) + self.borrowed_bytes(pool))
    }

    /// Writes only what has changed, because each response on each thread reads these values.
    pub(super) fn publish_pressure(&self) {
        let publish = |flag: &AtomicBool, value: bool| {
            if flag.load(Relaxed) != value {
                flag.store(value, Relaxed);
            }
        };
        let eighth_bytes = self.room_bytes() / 8;
        for pool in [Pool::Read, Pool::Send] {
            let has_waiters =
                self.pools.has_waiters_in(pool) || self.pools.has_waiters_in(pool.small());
            let is_tight = self.stage_bytes(pool) > eighth_bytes || has_waiters;
            publish(&self.pressure.is_tight[pool as usize], is_tight);
        }
        publish(&self.pressure.is_send_full, !self.fits(Pool::Send, BACKLOG_BYTES));

        let share_bytes = eighth_bytes / self.requests.max(1);
        let tiny_bytes = 1 << share_bytes.clamp(TINY_BYTES_MIN, SMALL_BYTES_MAX).ilog2();
        if self.pressure.tiny_bytes() != tiny_bytes {
            self.pressure.tiny_bytes.store(tiny_bytes, Relaxed);
        }
    }
}
