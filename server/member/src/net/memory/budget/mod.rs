//! The memory of all connections of a listener: which response waits, and which connection is closed. Does no I/O.
//!
//! # The rule
//!
//! **A client that keeps reading is not closed because of its responses. Its response waits until there is room.**
//!
//! So the budget knows two kinds of memory:
//!
//! - Connections, watchers and requests have arrived before the member can count them. They cannot wait, so if they
//!   exceed the budget, `closing` chooses a connection to close.
//! - Responses are the member's own work, so they can wait. A response takes a reservation for its
//!   memory beforehand. `pools` divides the room that the first kind leaves, and `reservations` shares each pool.
//!
//! A client that does not read would keep its reservations for ever. `pace` tells such a *stopped* client from a slow one, and
//! `closing` closes it once other clients wait for its memory. `express` lets ordinary clients pass a flood of them.
//!
//! An *elastic* budget has a quarter of the process' memory for sure. Beyond that, it takes the memory that is really free,
//! except for a reserve. So a member closes no connection that it has memory for. The budget follows a changed memory limit.
//!
//! # Sizes
//!
//! A response of up to 64 KiB is *small*, and never waits for a large one of another connection. It is also *tiny*, and
//! needs no reservation, if each open RPC could have such a response at once. That always holds up to 2 KiB.
//!
//! A list takes a reservation for each piece of about 256 KiB, so a list of any size works. A value that
//! many gRPC watchers receive counts once, whereas the JSON gateway encodes a copy for each
//! watcher.
//!
//! The budget does not count the buffers of the connections between members, which never wait for a
//! reservation either.

mod closing;
mod express;
#[cfg(test)]
mod model;
mod pace;
mod pools;
mod reservations;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::ops::{Add, Sub};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use rustc_hash::FxBuildHasher;
use tokio::sync::oneshot;

use closing::Evicted;
use pace::Pace;
pub(crate) use pools::SMALL_BYTES_MAX;
pub(super) use pools::{BACKLOG_BYTES, Pool, Pressure};
pub(super) use reservations::{Admission, SharedValue};
use reservations::{ConnectionReservations, Pools};

/// h2 keeps its tables at their largest size. This is their size for one request, or for one piece of a reply.
pub(super) const TABLE_BYTES: usize = 512;

/// An elastic budget measures the free memory again after the connections have taken so many bytes.
const UNMEASURED_BYTES_MAX: usize = 512 << 10;

#[derive(Default)]
pub(super) struct Budget {
    bytes_max: usize,
    elastic: Option<Elastic>,
    /// Set for a metrics listener: the size that an ordinary request may reach, with its response.
    usual_bytes: Option<usize>,
    /// The sum of [`Connection::own_bytes`].
    bytes: usize,
    /// The sum of [`Amount::requests`].
    requests: usize,
    pools: Pools,
    pressure: Arc<Pressure>,
    /// Counts events, to order connections by their last use. It also gives connections and reservations their numbers.
    clock: u64,
    /// The time of the last [`Budget::tick`].
    now_ms: u64,
    /// Each request looks its connection up many times. The IDs are our own, so the hash need not resist an attacker.
    connections: HashMap<u64, Connection, FxBuildHasher>,
    evicted: Evicted,
}

struct Elastic {
    /// The memory that the process may use.
    limit_bytes: usize,
    /// Returns the present limit, if it can be read.
    read_limit: fn() -> Option<usize>,
    /// Returns how much of that limit is free.
    free_bytes: fn(usize) -> usize,
    unmeasured_bytes: usize,
}

/// The parts of an account that its holders read and write without the budget's lock.
#[derive(Default)]
pub(super) struct Flags {
    /// The caller has shown a valid certificate or token.
    pub(super) has_credential: AtomicBool,
    pub(super) is_evicted: AtomicBool,
    /// The bytes of responses that had left the socket at its last measurement.
    pub(super) taken_bytes: AtomicU64,
    /// Responses wait in the socket, or before a full socket.
    pub(super) has_backlog: AtomicBool,
    /// The time since the last tick for which `has_backlog` may have been outdated, because the client had emptied the socket.
    pub(super) outdated_ms: AtomicU64,
    /// The member leaves the connection unread, because its writes wait.
    pub(super) is_paused: AtomicBool,
    /// Tasks of the connection wait for their share of the thread.
    pub(super) waits_for_thread: AtomicBool,
    /// Such a wait has ended since the last tick.
    pub(super) has_had_thread: AtomicBool,
}

/// Memory on one account, except for reservations.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Amount {
    /// Memory that cannot wait for a reservation: connections, requests, watchers and tiny responses.
    pub(super) bytes: usize,
    /// Responses in the socket and in the write buffers before it. They count for a send pool if they have had a reservation.
    pub(super) socket_bytes: usize,
    /// Open requests, and pieces of replies that wait for the client.
    pub(super) requests: usize,
    /// The requests and pieces that belong to unary calls.
    pub(super) calls: usize,
    /// The pieces of replies that hyper has, and could send if the client took them.
    pub(super) pieces: usize,
}

struct Connection {
    held: Amount,
    reservations: ConnectionReservations,
    pace: Pace,
    /// The bytes after the last change outside a burst.
    calm_bytes: usize,
    requests_peak: usize,
    used_at: u64,
    flags: Arc<Flags>,
    close: oneshot::Sender<usize>,
}

/// How soon the budget needs its next [`Budget::tick`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Activity {
    Quiet,
    /// Responses are ready for some clients, whose speed must be measured.
    Sending,
    /// Responses wait for a reservation, or the budget depends on the free memory.
    Scarce,
}

impl Amount {
    /// Returns whether each count is at least that of `other`.
    fn covers(self, other: Self) -> bool {
        self.combine(other, usize::min) == other
    }

    fn combine(self, other: Self, combine: impl Fn(usize, usize) -> usize) -> Self {
        Self {
            bytes: combine(self.bytes, other.bytes),
            socket_bytes: combine(self.socket_bytes, other.socket_bytes),
            requests: combine(self.requests, other.requests),
            calls: combine(self.calls, other.calls),
            pieces: combine(self.pieces, other.pieces),
        }
    }
}

impl Add for Amount {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        self.combine(other, usize::add)
    }
}

impl Sub for Amount {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        self.combine(other, usize::sub)
    }
}

impl Connection {
    /// Returns the memory that no reservation covers. The client has caused it, and may be closed for it.
    fn own_bytes(&self) -> usize {
        self.held.bytes + self.held.socket_bytes - self.reservations.socket_bytes
    }

    /// Returns the bytes of responses that have left the member.
    fn taken_bytes(&self) -> u64 {
        self.flags.taken_bytes.load(Relaxed)
    }

    /// Returns whether only the client delays a response. A wait for a reservation, the disk or a leader does not count.
    fn has_ready_bytes(&self) -> bool {
        let waits_for_window = self.held.pieces > 0 && !self.is_paused();
        waits_for_window || self.flags.has_backlog.load(Relaxed)
    }

    /// Returns whether the connection has waited for its thread ever since the last call.
    ///
    /// Among hundreds of busy connections, that wait can take seconds. Meanwhile the member neither writes ready bytes nor
    /// sees new window. A client that only keeps its own tasks busy gets the thread between two ticks, and so gains no time.
    fn take_starvation(&self) -> bool {
        let has_had_thread = self.flags.has_had_thread.swap(false, Relaxed);
        !has_had_thread && self.flags.waits_for_thread.load(Relaxed)
    }

    /// Returns whether the member does not read the connection, and so cannot see the client open its HTTP/2 windows.
    fn is_paused(&self) -> bool {
        self.flags.is_paused.load(Relaxed)
    }
}

impl Budget {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { bytes_max, ..Self::default() }
    }

    pub(super) fn elastic(
        limit_bytes: usize,
        read_limit: fn() -> Option<usize>,
        free_bytes: fn(usize) -> usize,
    ) -> Self {
        let elastic = Some(Elastic { limit_bytes, read_limit, free_bytes, unmeasured_bytes: 0 });
        Self { elastic, ..Self::new(limit_bytes / 4) }
    }

    /// Returns the budget of a metrics listener, where no response waits for a reservation, because strangers could then delay
    /// each scrape. Instead, a request of up to `usual_bytes` displaces older ones, even if those are smaller.
    pub(super) fn for_probes(bytes_max: usize, usual_bytes: usize) -> Self {
        Self { usual_bytes: Some(usual_bytes), ..Self::new(bytes_max) }
    }

    pub(super) fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    /// Returns the bytes below which the budget never shrinks.
    pub(super) fn assured_bytes(&self) -> usize {
        self.elastic.as_ref().map_or(self.bytes_max, |elastic| elastic.limit_bytes / 4)
    }

    /// Returns whether the memory that cannot wait takes more than half of the budget.
    pub(super) fn is_half_taken(&self) -> bool {
        self.bytes > self.bytes_max / 2
    }

    pub(super) fn pressure(&self) -> Arc<Pressure> {
        Arc::clone(&self.pressure)
    }

    /// Returns the bytes that must fit into the budget.
    fn used_bytes(&self) -> usize {
        self.bytes + self.response_bytes()
    }

    /// Adapts an elastic budget before the connections take `bytes` more. No refusal rests on an outdated limit.
    fn adapt(&mut self, bytes: usize) {
        self.stretch(bytes);
        if self.used_bytes() + bytes > self.bytes_max && self.follow_limit() {
            self.fit_free_memory();
        }
    }

    /// Reads the memory limit of an elastic budget, and returns whether it has changed.
    fn follow_limit(&mut self) -> bool {
        let Some(elastic) = &mut self.elastic else { return false };
        let limit_bytes = (elastic.read_limit)().unwrap_or(elastic.limit_bytes);
        std::mem::replace(&mut elastic.limit_bytes, limit_bytes) != limit_bytes
    }

    /// Measures the free memory from time to time, if the assured bytes do not suffice for `bytes` more.
    fn stretch(&mut self, bytes: usize) {
        let assured_bytes = self.assured_bytes();
        let wanted_bytes = self.used_bytes() + bytes;
        let Some(elastic) = self.elastic.as_mut().filter(|_| wanted_bytes > assured_bytes) else {
            return;
        };
        elastic.unmeasured_bytes += bytes;
        if elastic.unmeasured_bytes >= UNMEASURED_BYTES_MAX || wanted_bytes > self.bytes_max {
            self.fit_free_memory();
        }
    }

    fn fit_free_memory(&mut self) {
        let assured_bytes = self.assured_bytes();
        // Reservations are left out, because their memory may still be free, and would then count twice.
        let filled_bytes = self.bytes + self.pools.socket_bytes.iter().sum::<usize>();
        let Some(elastic) = &mut self.elastic else { return };
        elastic.unmeasured_bytes = 0;
        let reserve_bytes = elastic.limit_bytes / 8;
        let possible_bytes = filled_bytes + (elastic.free_bytes)(elastic.limit_bytes);
        self.bytes_max =
            possible_bytes.saturating_sub(reserve_bytes).clamp(assured_bytes, 3 * assured_bytes);
    }

    /// Fits an elastic budget to the present limit and to the free memory.
    pub(super) fn measure(&mut self) {
        self.follow_limit();
        self.fit_free_memory();
        self.rebalance();
    }

    /// Measures the speed of each client, and closes stopped clients whose memory others wait for.
    pub(super) fn tick(&mut self, now_ms: u64) -> Activity {
        let elapsed_ms = now_ms.saturating_sub(self.now_ms);
        self.now_ms += elapsed_ms;
        let mut is_sending = false;
        for connection in self.connections.values_mut() {
            let is_ready = connection.has_ready_bytes();
            let client_ms = if connection.take_starvation() { 0 } else { elapsed_ms };
            connection.pace.observe(self.now_ms, client_ms, connection.taken_bytes(), is_ready);
            connection.pace.refund(connection.flags.outdated_ms.swap(0, Relaxed));
            is_sending |= is_ready;
        }
        for pool in Pool::READING {
            self.measure_lanes(pool);
        }
        for pool in Pool::ALL {
            self.close_stopped(pool);
        }
        // This visits each reservation under the budget's lock, which would delay requests.
        if cfg!(debug_assertions) {
            self.assert_sums();
        }
        if self.pools.has_waiters() || self.used_bytes() > self.assured_bytes() {
            Activity::Scarce
        } else if is_sending {
            Activity::Sending
        } else {
            Activity::Quiet
        }
    }

    /// Returns whether a client has lately taken none of the bytes that are ready for it.
    pub(super) fn is_stuck(&self, id: u64) -> bool {
        self.connections.get(&id).is_some_and(|connection| connection.pace.is_stuck(self.now_ms))
    }

    /// Notes that `bytes` of counted memory have come into use.
    pub(super) fn note_filled(&mut self, bytes: usize) {
        self.adapt(bytes);
        self.rebalance();
    }

    /// Returns whether `bytes` more fit, or leave the connection too small to be the likely victim.
    pub(super) fn has_room(&mut self, id: u64, bytes: usize) -> bool {
        self.adapt(bytes);
        let is_counted = self.connections.contains_key(&id);
        let is_small = self.held(id).bytes + bytes <= self.bytes_max / 8;
        !is_counted || is_small || self.used_bytes() + bytes <= self.bytes_max
    }

    /// Adds a connection and returns its ID. `close` gets the connection's bytes if it is evicted.
    pub(super) fn open(&mut self, flags: Arc<Flags>, close: oneshot::Sender<usize>) -> u64 {
        self.clock += 1;
        let connection = Connection {
            held: Amount::default(),
            reservations: ConnectionReservations::default(),
            pace: Pace::default(),
            calm_bytes: 0,
            requests_peak: 0,
            used_at: self.clock,
            flags,
            close,
        };
        self.connections.insert(self.clock, connection);
        self.clock
    }

    pub(super) fn close(&mut self, id: u64) {
        if self.remove(id).is_some() {
            self.rebalance();
        }
    }

    pub(super) fn held(&self, id: u64) -> Amount {
        self.connections.get(&id).map(|connection| connection.held).unwrap_or_default()
    }

    /// Counts `new` instead of `old` for a connection, and evicts connections until the others fit.
    pub(super) fn change(&mut self, id: u64, old: Amount, new: Amount) {
        let growth_bytes =
            (new.bytes + new.socket_bytes).saturating_sub(old.bytes + old.socket_bytes);
        if growth_bytes > 0 {
            self.adapt(growth_bytes + TABLE_BYTES);
        }
        let Some(connection) = self.connections.get_mut(&id) else {
            return self.change_evicted(id, old.bytes, new.bytes);
        };
        self.bytes -= connection.own_bytes();
        debug_assert!(connection.held.covers(old), "a holder returns only what it took");
        connection.held = connection.held - old + new;
        let more_tables = connection.held.requests.saturating_sub(connection.requests_peak);
        connection.held.bytes += more_tables * TABLE_BYTES;
        connection.requests_peak += more_tables;
        if new.requests != old.requests {
            self.clock += 1;
            connection.used_at = self.clock;
        }
        if new.socket_bytes != old.socket_bytes {
            self.pools.count_socket(connection, self.pressure.is_tight(Pool::Send));
        }
        self.bytes += connection.own_bytes();
        self.requests = self.requests + new.requests - old.requests;

        if self.evicted.outruns(connection, self.bytes_max) {
            self.evict(id);
        }
        self.rebalance();
    }

    /// Restores the invariants after a change: all connections fit, and no response waits that would fit.
    fn rebalance(&mut self) {
        self.evict_excess();
        debug_assert!(self.used_bytes() <= self.bytes_max, "the remaining connections fit");
        self.grant_reservations();
    }

    fn remove(&mut self, id: u64) -> Option<Connection> {
        let removed = self.connections.remove(&id)?;
        self.bytes -= removed.own_bytes();
        self.requests -= removed.held.requests;
        self.pools.end_all(&removed.reservations);
        // Each total must be 0 now. A leak would shrink the budget until the member restarts.
        if self.connections.is_empty() {
            self.assert_sums();
        }
        Some(removed)
    }

    /// Asserts that each running total equals the sum over the connections.
    ///
    /// That holds whatever the holders report: each change of a connection subtracts its old part from the totals and adds
    /// its new part, under one lock.
    fn assert_sums(&self) {
        let connections = || self.connections.values();
        let own_bytes: usize = connections().map(Connection::own_bytes).sum();
        assert_eq!(self.bytes, own_bytes, "the held bytes are those of the connections");
        let requests: usize = connections().map(|connection| connection.held.requests).sum();
        assert_eq!(self.requests, requests, "the requests are those of the connections");
        self.pools.assert_sums(connections().map(|connection| &connection.reservations));
    }
}
