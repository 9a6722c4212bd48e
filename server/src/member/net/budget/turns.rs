//! Turns: a large response reserves its memory before it takes it, and waits while there is none.
//!
//! A response holds memory in two places, one after the other, so there are two pools. Both are shares of the *room*,
//! which is the part of the budget that connections, watchers and requests leave.
//!
//! ```text
//!             Pool::Read, a quarter of the room       Pool::Send, half of the room
//! store  -->  rows that are read and encoded     -->  slices in hyper, write buffers, the socket  -->  client
//! ```
//!
//! The last quarter is left for new requests, for small responses, which need no turn, and for the lanes of `express`.
//!
//! A pool is *tight* once it holds an eighth of the room, or a response waits in it. Until then, responses take as much as
//! they like, so a member with enough memory sends at full speed. A tight pool hands out the rest sparingly:
//!
//! - A response moves to its socket in small slices, each after the socket has sent the one before. So a client
//!   that is slow or has stopped holds a few slices, and not a full socket.
//! - A connection that has several turns already gets no more, so one client with many calls cannot hold the pool.
//! - The send pool counts only those new bytes of a socket that have had a turn. Otherwise a stranger could fill it with the
//!   replies to pings or tiny requests, and so bypass the queue. Such bytes count like requests instead.
//!
//! # Why no response waits for ever
//!
//! A turn in the send pool waits only for its client. A turn in the read pool waits only for the disk and for the send pool.
//! No response keeps a turn while it waits for another one in the same pool. So each turn ends unless its client stops
//! reading, and `closing` closes such clients. The queue is fair, so each waiting response becomes the first.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

use tokio::sync::oneshot;

use super::express::{Lane, Lanes, SHORT_TURN_MS_MAX};
use super::pace::{BYTES_PER_SECOND_MIN, LAG_MS_MAX};
use super::{Budget, Connection};
use crate::member::fair::{Client, FairQueue, Ticket};

/// While the send pool is tight, a socket with so many unsent bytes gets no more. A slice then has at most this size.
pub(in crate::member::net) const BACKLOG_BYTES: usize = 16 << 10;
/// The largest slice while the send pool is not tight. The usual piece of a list fits.
const SLICE_BYTES_MAX: usize = 320 << 10;
/// A connection that was told to ask later counts as waiting for this long. It asks again in half of that time.
const DEFERRAL_MS: u64 = 1000;
/// While the send pool is full, a socket with so many unacknowledged bytes gets no more.
const IN_FLIGHT_BYTES_MAX: usize = 64 << 10;
/// The bounds of [`Pressure::small_bytes`].
const SMALL_BYTES_MIN: usize = 2 << 10;
const SMALL_BYTES_MAX: usize = 64 << 10;
/// In a tight pool, a connection gets no further turn once it has both so many turns and so many bytes. One unread
/// stream has fewer, so it does not block the other streams of its connection.
const CONNECTION_TURNS_MAX: usize = 4;
const CONNECTION_BYTES_MAX: usize = 1 << 20;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::member::net) enum Pool {
    Read,
    Send,
}

/// The state of the pools, which responses read without the budget's lock.
pub(in crate::member::net) struct Pressure {
    is_tight: [AtomicBool; 2],
    is_send_full: AtomicBool,
    small_bytes: AtomicUsize,
}

/// A large value to which several responses refer. Its holder keeps it alive, so that its address stays unique.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(in crate::member::net) struct SharedValue {
    pub(in crate::member::net) address: usize,
    pub(in crate::member::net) bytes: usize,
}

/// The result of a request for a turn. The caller passes the number to [`Budget::end_turn`], also if it gives up waiting.
pub(in crate::member::net) enum Admission {
    Granted(u64),
    /// The receiver gets a message once the turn begins, and closes if the connection ends before.
    Queued(u64, oneshot::Receiver<()>),
    /// The connection has its share of a tight pool. Ask again once one of its turns has ended.
    Later,
}

#[derive(Default)]
pub(super) struct Pools {
    /// The bytes of the turns in each pool, with each shared value once.
    turn_bytes: [usize; 2],
    /// The sum of [`ConnectionTurns::socket_bytes`].
    pub(super) socket_bytes: usize,
    waiting: [FairQueue<Waiter>; 2],
    pub(super) lanes: Lanes,
    /// The time until which an [`Admission::Later`] counts as a waiter.
    deferred_until_ms: [u64; 2],
    /// The number of references to each value.
    shared: HashMap<SharedValue, usize>,
}

struct Waiter {
    connection: u64,
    number: u64,
    bytes: usize,
    grant: oneshot::Sender<()>,
}

/// The turns of one connection.
#[derive(Default)]
pub(super) struct ConnectionTurns {
    /// The turns that have begun in each pool, by their numbers.
    granted: [BTreeMap<u64, Grant>; 2],
    /// Their bytes, with each shared value in full.
    bytes: [usize; 2],
    waiting: BTreeMap<u64, (Pool, Ticket)>,
    /// The part of the socket's memory that counts for the send pool.
    pub(super) socket_bytes: usize,
    /// The most bytes in the socket that stem from turns which have ended.
    covered_bytes: usize,
    /// The lane for the next turn in the read pool.
    lane: Lane,
}

struct Grant {
    own_bytes: usize,
    shared: Vec<SharedValue>,
    /// Set if the turn has passed the queue.
    lane: Option<Lane>,
    /// The time at which the turn began, or became the oldest of its connection.
    since_ms: u64,
    /// [`Connection::taken_bytes`] at that time.
    taken_bytes: u64,
}

impl Pool {
    pub(super) const ALL: [Self; 2] = [Self::Read, Self::Send];

    pub(super) fn share_of(self, room_bytes: usize) -> usize {
        match self {
            Self::Read => room_bytes / 4,
            Self::Send => room_bytes / 2,
        }
    }
}

/// Without a budget, nothing is tight and each response is small.
impl Default for Pressure {
    fn default() -> Self {
        Self {
            is_tight: Default::default(),
            is_send_full: AtomicBool::new(false),
            small_bytes: AtomicUsize::new(usize::MAX),
        }
    }
}

impl Pressure {
    pub(in crate::member::net) fn is_tight(&self, pool: Pool) -> bool {
        self.is_tight[pool as usize].load(Relaxed)
    }

    /// Returns the largest response that needs no turn. If each open call had one, they would take an eighth of the room.
    pub(in crate::member::net) fn small_bytes(&self) -> usize {
        self.small_bytes.load(Relaxed)
    }

    /// Returns the size of the next slice of a large response.
    pub(in crate::member::net) fn slice_bytes(&self) -> usize {
        if self.is_tight(Pool::Send) { BACKLOG_BYTES } else { SLICE_BYTES_MAX }
    }

    /// Returns whether a tight pool gives a socket no more. `queued_bytes` includes the bytes that are on their way.
    ///
    /// A far link needs many bytes on their way for its throughput, so they count only while the pool is full.
    pub(in crate::member::net) fn is_backed_up(
        &self,
        unsent_bytes: usize,
        queued_bytes: usize,
    ) -> bool {
        let has_many_in_flight = queued_bytes >= IN_FLIGHT_BYTES_MAX;
        unsent_bytes >= BACKLOG_BYTES || (has_many_in_flight && self.is_send_full.load(Relaxed))
    }
}

impl Grant {
    fn all_bytes(&self) -> usize {
        self.own_bytes + self.shared.iter().map(|value| value.bytes).sum::<usize>()
    }
}

impl ConnectionTurns {
    pub(super) fn bytes(&self, pool: Pool) -> usize {
        self.bytes[pool as usize]
    }

    fn has_its_share(&self, pool: Pool) -> bool {
        self.granted[pool as usize].len() >= CONNECTION_TURNS_MAX
            && self.bytes(pool) >= CONNECTION_BYTES_MAX
    }

    fn insert(&mut self, pool: Pool, number: u64, grant: Grant) {
        self.bytes[pool as usize] += grant.all_bytes();
        self.granted[pool as usize].insert(number, grant);
    }

    fn remove(&mut self, pool: Pool, number: u64) -> Option<Grant> {
        let grant = self.granted[pool as usize].remove(&number)?;
        self.bytes[pool as usize] -= grant.all_bytes();
        Some(grant)
    }
}

impl Connection {
    /// Returns whether the client reads the connection, but leaves one of its HTTP/2 streams unread.
    ///
    /// h2 sends the frames of all streams in rotation. So a slice that the connection has overtaken by several times its whole
    /// backlog does not wait for the socket, but for the window of its own stream.
    pub(super) fn has_unread_stream(&self, now_ms: u64) -> bool {
        let Some((_, oldest)) = self.turns.granted[Pool::Send as usize].first_key_value() else {
            return false;
        };
        let backlog_bytes = self.turns.bytes(Pool::Send) + self.held.socket_bytes;
        // A piece that must not be split can be larger than its turn. It then counts in `held`.
        let fair_bytes = 4 * backlog_bytes + self.held.bytes;
        let overtaking_bytes = self.taken_bytes().saturating_sub(oldest.taken_bytes);
        // The client may read this stream at the minimum speed, and its other streams faster.
        let allowed_ms = LAG_MS_MAX + oldest.own_bytes as u64 * 1000 / BYTES_PER_SECOND_MIN;
        now_ms - oldest.since_ms >= allowed_ms && overtaking_bytes > fair_bytes as u64
    }

    /// Notes that the socket has taken the slice of the turn `number`, or that its stream has ended.
    fn note_slice_sent(&mut self, number: u64, bytes: usize, now_ms: u64) {
        // The socket is measured only after a round of writes. A client that has taken its slices keeps no credit for them.
        let unmeasured_bytes = CONNECTION_TURNS_MAX * BACKLOG_BYTES;
        let earlier_bytes = self.turns.covered_bytes.min(self.held.socket_bytes + unmeasured_bytes);
        self.turns.covered_bytes = earlier_bytes + bytes;

        // The next slice may have waited behind this one in the same stream.
        let taken_bytes = self.taken_bytes();
        if let Some(mut oldest) = self.turns.granted[Pool::Send as usize].first_entry()
            && *oldest.key() > number
        {
            oldest.get_mut().since_ms = now_ms;
            oldest.get_mut().taken_bytes = taken_bytes;
        }
    }
}

impl Pools {
    pub(super) fn bytes(&self, pool: Pool) -> usize {
        let socket_bytes = if pool == Pool::Send { self.socket_bytes } else { 0 };
        self.turn_bytes[pool as usize] + socket_bytes
    }

    pub(super) fn has_waiters_in(&self, pool: Pool) -> bool {
        !self.waiting[pool as usize].is_empty()
    }

    pub(super) fn has_waiters(&self) -> bool {
        Pool::ALL.into_iter().any(|pool| self.has_waiters_in(pool))
    }

    fn add(&mut self, pool: Pool, grant: &Grant) {
        self.turn_bytes[pool as usize] += grant.own_bytes;
        if let Some(lane) = grant.lane {
            self.lanes.bytes[lane as usize] += grant.all_bytes();
        }
        for value in &grant.shared {
            let references = self.shared.entry(*value).or_default();
            *references += 1;
            if *references == 1 {
                self.turn_bytes[pool as usize] += value.bytes;
            }
        }
    }

    fn subtract(&mut self, pool: Pool, grant: &Grant) {
        self.turn_bytes[pool as usize] -= grant.own_bytes;
        if let Some(lane) = grant.lane {
            self.lanes.bytes[lane as usize] -= grant.all_bytes();
        }
        for value in &grant.shared {
            let references = self.shared.get_mut(value).expect("the grant was added");
            *references -= 1;
            if *references == 0 {
                self.shared.remove(value);
                self.turn_bytes[pool as usize] -= value.bytes;
            }
        }
    }

    /// Counts the part of a socket's memory that turns cover. While the pool is not tight, each byte could have had one.
    pub(super) fn count_socket(&mut self, connection: &mut Connection, is_tight: bool) {
        let all_bytes = connection.held.socket_bytes;
        let turns = &mut connection.turns;
        if !is_tight {
            turns.covered_bytes = all_bytes;
        }
        let counted_bytes = all_bytes.min(turns.covered_bytes + turns.bytes(Pool::Send));
        self.socket_bytes = self.socket_bytes + counted_bytes - turns.socket_bytes;
        turns.socket_bytes = counted_bytes;
        turns.covered_bytes = turns.covered_bytes.min(all_bytes + BACKLOG_BYTES);
    }

    /// Ends all turns of a connection that has ended, and its waits.
    pub(super) fn end_all(&mut self, turns: &ConnectionTurns) {
        self.socket_bytes -= turns.socket_bytes;
        for pool in Pool::ALL {
            turns.granted[pool as usize].values().for_each(|grant| self.subtract(pool, grant));
        }
        for (pool, ticket) in turns.waiting.values() {
            self.waiting[*pool as usize].remove(*ticket);
        }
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

    /// Returns whether a turn fits. One that is larger than half of the pool needs only that half, or it might never begin.
    fn fits(&self, pool: Pool, bytes: usize) -> bool {
        let bytes_max = self.pool_bytes_max(pool);
        let lane_bytes = if pool == Pool::Read { self.pools.lanes.bytes.iter().sum() } else { 0 };
        self.pools.bytes(pool).saturating_sub(lane_bytes) + bytes.min(bytes_max / 2) <= bytes_max
    }

    /// Returns whether a response waits for memory in `pool`: in the queue, or for the pool to stop being tight.
    pub(super) fn is_short_of(&self, pool: Pool) -> bool {
        let has_deferred = self.now_ms < self.pools.deferred_until_ms[pool as usize];
        self.pools.has_waiters_in(pool) || (has_deferred && self.pressure.is_tight(pool))
    }

    fn must_ask_later(&self, id: u64, pool: Pool) -> bool {
        let has_its_share = |connection: &Connection| connection.turns.has_its_share(pool);
        self.pressure.is_tight(pool) && self.connections.get(&id).is_some_and(has_its_share)
    }

    /// Begins a turn and returns its number, unless the turn would have to wait.
    pub(in crate::member::net) fn try_turn(
        &mut self,
        id: u64,
        pool: Pool,
        bytes: usize,
    ) -> Option<u64> {
        self.adapt(bytes);
        let is_exempt = !self.connections.contains_key(&id);
        let is_next = !self.pools.has_waiters_in(pool) && !self.must_ask_later(id, pool);
        let may_begin = is_exempt || (is_next && self.fits(pool, bytes));
        may_begin.then(|| self.force_turn(id, pool, bytes))
    }

    /// Begins a turn, or queues it behind the turns of other clients.
    pub(in crate::member::net) fn request_turn(
        &mut self,
        id: u64,
        client: Client,
        pool: Pool,
        bytes: usize,
    ) -> Admission {
        if let Some(number) = self.try_turn(id, pool, bytes) {
            return Admission::Granted(number);
        }
        if self.must_ask_later(id, pool) {
            self.pools.deferred_until_ms[pool as usize] = self.now_ms + DEFERRAL_MS;
            return Admission::Later;
        }
        self.clock += 1;
        let number = self.clock;
        let (grant, granted) = oneshot::channel();
        let waiter = Waiter { connection: id, number, bytes, grant };
        let ticket = self.pools.waiting[pool as usize].push(client, bytes as u64, waiter);
        let connection = self.connections.get_mut(&id).expect("an exempt connection never waits");
        connection.turns.waiting.insert(number, (pool, ticket));
        if pool == Pool::Read {
            let lane = connection.turns.lane;
            self.offer_lane(lane, id, number, bytes);
        }
        // The new waiter may be the first, and fit.
        self.rebalance();
        Admission::Queued(number, granted)
    }

    /// Begins a turn for memory that a response has taken already, and returns its number.
    pub(in crate::member::net) fn force_turn(&mut self, id: u64, pool: Pool, bytes: usize) -> u64 {
        self.clock += 1;
        let number = self.clock;
        if self.begin_turn(id, pool, number, bytes, None) {
            self.rebalance();
        }
        number
    }

    /// Returns false if the connection is not in the budget.
    fn begin_turn(
        &mut self,
        id: u64,
        pool: Pool,
        number: u64,
        bytes: usize,
        lane: Option<Lane>,
    ) -> bool {
        let Some(connection) = self.connections.get_mut(&id) else { return false };
        let grant = Grant {
            own_bytes: bytes,
            shared: Vec::new(),
            lane,
            since_ms: self.now_ms,
            taken_bytes: connection.taken_bytes(),
        };
        self.pools.add(pool, &grant);
        connection.turns.waiting.remove(&number);
        connection.turns.insert(pool, number, grant);
        true
    }

    /// Replaces the estimate of a turn in the read pool by the memory that its response really holds.
    pub(in crate::member::net) fn fit_turn(
        &mut self,
        id: u64,
        number: u64,
        own_bytes: usize,
        shared: Vec<SharedValue>,
    ) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        let Some(estimate) = connection.turns.remove(Pool::Read, number) else { return };
        self.pools.subtract(Pool::Read, &estimate);
        let grant = Grant { own_bytes, shared, ..estimate };
        self.pools.add(Pool::Read, &grant);
        connection.turns.insert(Pool::Read, number, grant);
        self.rebalance();
    }

    /// Ends a turn, or the wait for it.
    pub(in crate::member::net) fn end_turn(&mut self, id: u64, pool: Pool, number: u64) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        if let Some(grant) = connection.turns.remove(pool, number) {
            self.pools.subtract(pool, &grant);
            let was_short = self.now_ms - grant.since_ms <= SHORT_TURN_MS_MAX;
            match pool {
                Pool::Send => connection.note_slice_sent(number, grant.own_bytes, self.now_ms),
                Pool::Read if was_short => connection.turns.lane = Lane::Fast,
                Pool::Read => connection.turns.lane = Lane::Unproven,
            }
        } else if let Some((_, ticket)) = connection.turns.waiting.remove(&number) {
            self.pools.waiting[pool as usize].remove(ticket);
        }
        self.rebalance();
    }

    /// Begins the waiting turns that fit, and publishes the [`Pressure`] that remains.
    pub(super) fn grant_turns(&mut self) {
        // Each request changes the budget several times, and usually no response waits.
        if self.pools.has_waiters() {
            self.grant_waiting_turns();
        }
        let is_for_probes = self.usual_bytes.is_some();
        if !is_for_probes {
            self.publish_pressure();
        }
    }

    fn grant_waiting_turns(&mut self) {
        for pool in Pool::ALL {
            while let Some(bytes) = self.pools.waiting[pool as usize].next_cost()
                && self.fits(pool, bytes as usize)
                && let Some(waiter) = self.pools.waiting[pool as usize].pop()
            {
                self.grant(pool, waiter, None);
            }
        }
        self.fill_lanes();
    }

    /// Begins the turn `number` ahead of the queue of the read pool. Does nothing if that turn no longer waits.
    pub(super) fn grant_through(&mut self, lane: Lane, id: u64, number: u64) {
        let waiting =
            self.connections.get(&id).and_then(|connection| connection.turns.waiting.get(&number));
        let Some(&(pool, ticket)) = waiting else { return };
        let waiter = self.pools.waiting[pool as usize].remove(ticket).expect("the turn waits");
        self.grant(pool, waiter, Some(lane));
    }

    fn grant(&mut self, pool: Pool, waiter: Waiter, lane: Option<Lane>) {
        let is_open = self.begin_turn(waiter.connection, pool, waiter.number, waiter.bytes, lane);
        assert!(is_open, "a connection that ends takes its waiters out of the queue");
        // Fails if the response is being dropped, which then ends the turn.
        let _ = waiter.grant.send(());
    }

    /// Writes only what has changed, because each response on each thread reads these values.
    fn publish_pressure(&self) {
        let publish = |flag: &AtomicBool, value: bool| {
            if flag.load(Relaxed) != value {
                flag.store(value, Relaxed);
            }
        };
        let eighth_bytes = self.room_bytes() / 8;
        for pool in Pool::ALL {
            let is_tight = self.pools.bytes(pool) > eighth_bytes || self.pools.has_waiters_in(pool);
            publish(&self.pressure.is_tight[pool as usize], is_tight);
        }
        publish(&self.pressure.is_send_full, !self.fits(Pool::Send, BACKLOG_BYTES));

        let share_bytes = eighth_bytes / self.requests.max(1);
        let small_bytes = 1 << share_bytes.clamp(SMALL_BYTES_MIN, SMALL_BYTES_MAX).ilog2();
        if self.pressure.small_bytes() != small_bytes {
            self.pressure.small_bytes.store(small_bytes, Relaxed);
        }
    }
}
