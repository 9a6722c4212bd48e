//! Turns: a response reserves its memory in one of the `pools` before it takes it, and waits while there is none.
//!
//! Once a stage is tight, it hands out the rest of its memory sparingly:
//!
//! - A response moves to its socket in small slices, each after the socket has sent the one before. So a client
//!   that is slow or has stopped holds a few slices, and not a full socket.
//! - A connection that has several turns already gets no more, so one client with many calls cannot hold the pool.
//! - A send pool counts only those new bytes of a socket that have had a turn. Otherwise a stranger could fill it with the
//!   replies to pings or tiny requests, and so bypass the queue. Such bytes count like requests instead.
//!
//! # Why no response waits for ever
//!
//! A turn in a send pool waits only for its client. A turn in a read pool waits only for the disk and for a send pool.
//! No response keeps a turn while it waits for another one in the same pool. So each turn ends unless its client stops
//! reading, and `closing` closes such clients. The queue is fair, so each waiting response becomes the first.

use std::collections::{BTreeMap, HashMap};

use tokio::sync::oneshot;

use super::express::{Lane, LaneRecord, Lanes};
use super::pace::pause_ms_max;
use super::{BACKLOG_BYTES, Budget, Connection, Pool};
use crate::member::fair::{Client, FairQueue, Ticket};

/// A connection that was told to ask later counts as waiting for this long. It asks again in half of that time.
const DEFERRAL_MS: u64 = 1000;
/// In a tight pool, a connection gets no further turn once it has both so many turns and so many bytes. One unread
/// stream has fewer, so it does not block the other streams of its connection.
const CONNECTION_TURNS_MAX: usize = 4;
const CONNECTION_BYTES_MAX: usize = 1 << 20;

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
    turn_bytes: [usize; Pool::COUNT],
    /// The sum of [`ConnectionTurns::socket_bytes`] in each pool.
    pub(super) socket_bytes: [usize; Pool::COUNT],
    waiting: [FairQueue<Waiter>; Pool::COUNT],
    pub(super) lanes: [Lanes; Pool::COUNT],
    /// The time until which an [`Admission::Later`] counts as a waiter.
    deferred_until_ms: [u64; Pool::COUNT],
    /// The number of references to each value, in each pool.
    shared: [HashMap<SharedValue, usize>; Pool::COUNT],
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
    granted: [BTreeMap<u64, Grant>; Pool::COUNT],
    /// Their bytes, with each shared value in full.
    bytes: [usize; Pool::COUNT],
    waiting: BTreeMap<u64, (Pool, Ticket)>,
    /// The part of the socket's memory that counts for `socket_pool`.
    pub(super) socket_bytes: usize,
    /// The send pool of the responses in the socket. If it may have both sizes, they count as large.
    pub(super) socket_pool: Pool,
    /// The most bytes in the socket that stem from turns which have ended.
    covered_bytes: usize,
    /// The bytes of all slices that have been sent.
    sliced_bytes: u64,
    pub(super) lane_records: [LaneRecord; Pool::COUNT],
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
    /// The connection's `Pace::ready_ms` when the turn began.
    ready_ms: u64,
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

    /// Returns the bytes of the slices that wait for the socket or for a window.
    fn sending_bytes(&self) -> usize {
        Pool::SENDING.into_iter().map(|pool| self.bytes(pool)).sum()
    }

    pub(super) fn is_in_lane(&self, pool: Pool) -> bool {
        self.granted[pool as usize].values().any(|grant| grant.lane.is_some())
    }

    /// Returns whether the connection has a turn for a large response, or waits for one.
    fn reads_large_response(&self) -> bool {
        self.bytes(Pool::Read) > 0 || self.waiting.values().any(|(pool, _)| *pool == Pool::Read)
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
        let backlog_bytes = self.turns.sending_bytes() + self.held.socket_bytes;
        // A piece that must not be split can be larger than its turn. It then counts in `held`.
        let fair_bytes = 4 * backlog_bytes + self.held.bytes;
        let is_unread = |slice: &Grant| {
            let overtaking_bytes = self.taken_bytes().saturating_sub(slice.taken_bytes);
            // The client may consume this stream at the minimum speed, and its other streams faster. The budget does not
            // know the streams apart, so each earlier byte may have been on this one. The socket shows the last ones late.
            let earlier_bytes = slice.taken_bytes.max(self.turns.sliced_bytes);
            let allowed_ms = pause_ms_max(earlier_bytes + slice.own_bytes as u64);
            now_ms - slice.since_ms >= allowed_ms && overtaking_bytes > fair_bytes as u64
        };
        let oldest = |pool: Pool| self.turns.granted[pool as usize].values().next();
        Pool::SENDING.into_iter().filter_map(oldest).any(is_unread)
    }

    /// Notes that the socket has taken the slice of the turn `number`, or that its stream has ended.
    fn note_slice_sent(&mut self, number: u64, bytes: usize, now_ms: u64) {
        // The socket is measured only after a round of writes. A client that has taken its slices keeps no credit for them.
        let unmeasured_bytes = CONNECTION_TURNS_MAX * BACKLOG_BYTES;
        let earlier_bytes = self.turns.covered_bytes.min(self.held.socket_bytes + unmeasured_bytes);
        self.turns.covered_bytes = earlier_bytes + bytes;
        self.turns.sliced_bytes += bytes as u64;

        // The next slice may have waited behind this one in the same stream.
        let taken_bytes = self.taken_bytes();
        for pool in Pool::SENDING {
            if let Some(mut oldest) = self.turns.granted[pool as usize].first_entry()
                && *oldest.key() > number
            {
                oldest.get_mut().since_ms = now_ms;
                oldest.get_mut().taken_bytes = taken_bytes;
            }
        }
    }
}

impl Pools {
    pub(super) fn bytes(&self, pool: Pool) -> usize {
        self.turn_bytes[pool as usize] + self.socket_bytes[pool as usize]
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
            self.lanes[pool as usize].bytes[lane as usize] += grant.all_bytes();
        }
        for value in &grant.shared {
            let references = self.shared[pool as usize].entry(*value).or_default();
            *references += 1;
            if *references == 1 {
                self.turn_bytes[pool as usize] += value.bytes;
            }
        }
    }

    fn subtract(&mut self, pool: Pool, grant: &Grant) {
        self.turn_bytes[pool as usize] -= grant.own_bytes;
        if let Some(lane) = grant.lane {
            self.lanes[pool as usize].bytes[lane as usize] -= grant.all_bytes();
        }
        for value in &grant.shared {
            let references =
                self.shared[pool as usize].get_mut(value).expect("the grant was added");
            *references -= 1;
            if *references == 0 {
                self.shared[pool as usize].remove(value);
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
        let counted_bytes = all_bytes.min(turns.covered_bytes + turns.sending_bytes());
        let pool = turns.socket_pool;
        self.set_socket(turns, pool, counted_bytes);
        turns.covered_bytes = turns.covered_bytes.min(all_bytes + BACKLOG_BYTES);
    }

    fn set_socket(&mut self, turns: &mut ConnectionTurns, pool: Pool, bytes: usize) {
        self.socket_bytes[turns.socket_pool as usize] -= turns.socket_bytes;
        self.socket_bytes[pool as usize] += bytes;
        turns.socket_pool = pool;
        turns.socket_bytes = bytes;
    }

    /// Ends all turns of a connection that has ended, and its waits.
    pub(super) fn end_all(&mut self, turns: &ConnectionTurns) {
        self.socket_bytes[turns.socket_pool as usize] -= turns.socket_bytes;
        for pool in Pool::ALL {
            turns.granted[pool as usize].values().for_each(|grant| self.subtract(pool, grant));
        }
        for (pool, ticket) in turns.waiting.values() {
            self.waiting[*pool as usize].remove(*ticket);
        }
    }
}

impl Budget {
    /// Returns whether a response waits for memory in `pool`: in the queue, for the pool to stop being tight, or for
    /// the pool to return what it has borrowed.
    pub(super) fn is_short_of(&self, pool: Pool) -> bool {
        let has_deferred = self.now_ms < self.pools.deferred_until_ms[pool as usize];
        let has_waiters =
            self.pools.has_waiters_in(pool) || (has_deferred && self.pressure.is_tight(pool));
        let has_borrowed = pool != pool.large() && self.borrowed_bytes(pool) > 0;
        has_waiters || (has_borrowed && self.is_short_of(pool.large()))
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
        if let Some(Connection { turns, .. }) = self.connections.get_mut(&id)
            && turns.granted[pool as usize].is_empty()
        {
            turns.lane_records[pool as usize].note_request(self.now_ms);
        }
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
        if Pool::READING.contains(&pool) {
            self.offer_lane(pool, id, number, bytes);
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
            ready_ms: connection.pace.ready_ms,
        };
        let turns = &mut connection.turns;
        self.pools.add(pool, &grant);
        turns.waiting.remove(&number);
        turns.insert(pool, number, grant);
        if Pool::SENDING.contains(&pool) {
            // Otherwise each small event would move the backlog of a slow list on its connection into the small pool.
            let socket_pool = if turns.reads_large_response() { Pool::Send } else { pool };
            let socket_bytes = turns.socket_bytes;
            self.pools.set_socket(turns, socket_pool, socket_bytes);
        }
        true
    }

    /// Replaces the estimate of a turn in a read pool by the memory that its response really holds.
    pub(in crate::member::net) fn fit_turn(
        &mut self,
        id: u64,
        pool: Pool,
        number: u64,
        own_bytes: usize,
        shared: Vec<SharedValue>,
    ) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        let Some(estimate) = connection.turns.remove(pool, number) else { return };
        self.pools.subtract(pool, &estimate);
        let grant = Grant { own_bytes, shared, ..estimate };
        self.pools.add(pool, &grant);
        connection.turns.insert(pool, number, grant);
        self.rebalance();
    }

    /// Ends a turn, or the wait for it.
    pub(in crate::member::net) fn end_turn(&mut self, id: u64, pool: Pool, number: u64) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        if let Some(grant) = connection.turns.remove(pool, number) {
            self.pools.subtract(pool, &grant);
            match pool {
                Pool::Send | Pool::SmallSend => {
                    connection.note_slice_sent(number, grant.own_bytes, self.now_ms);
                }
                Pool::Read | Pool::SmallRead => {
                    let client_ms = connection.pace.ready_ms - grant.ready_ms;
                    let record = &mut connection.turns.lane_records[pool as usize];
                    record.note_turn(grant.since_ms..self.now_ms, grant.all_bytes(), client_ms);
                }
            }
        } else if let Some((_, ticket)) = connection.turns.waiting.remove(&number) {
            self.pools.waiting[pool as usize].remove(ticket);
        }
        self.rebalance();
    }

    /// Begins the waiting turns that fit, and publishes the pressure that remains.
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
        for pool in Pool::READING {
            self.fill_lanes(pool);
        }
    }

    /// Begins the turn `number` ahead of its queue. Does nothing if that turn no longer waits, or if
    /// its client is slow.
    pub(super) fn grant_through(&mut self, lane: Lane, id: u64, number: u64) {
        let Some(Connection { turns, .. }) = self.connections.get(&id) else { return };
        let Some(&(pool, ticket)) = turns.waiting.get(&number) else { return };
        if turns.lane_records[pool as usize].is_slow {
            return;
        }
        let waiter = self.pools.waiting[pool as usize].remove(ticket).expect("the turn waits");
        self.grant(pool, waiter, Some(lane));
    }

    fn grant(&mut self, pool: Pool, waiter: Waiter, lane: Option<Lane>) {
        let is_open = self.begin_turn(waiter.connection, pool, waiter.number, waiter.bytes, lane);
        assert!(is_open, "a connection that ends takes its waiters out of the queue");
        // Fails if the response is being dropped, which then ends the turn.
        let _ = waiter.grant.send(());
    }
}
