//! A response reserves its memory in one of the `pools` before it takes it, and waits while there is none.
//!
//! Once a stage is tight, it hands out the rest of its memory sparingly:
//!
//! - A response moves to its socket in small slices, each after the socket has sent the one before. So a client
//!   that is slow or has stopped holds a few slices, and not a full socket.
//! - A connection that has several reservations already gets no more, so one client with many calls cannot hold the pool.
//! - A send pool counts only those new bytes of a socket that have had a reservation. Otherwise a stranger could fill it
//!   with the replies to pings or tiny requests, and so bypass the queue. Such bytes count like requests instead.
//!
//! # Why no response waits for ever
//!
//! A reservation in a send pool waits only for its client. A reservation in a read pool waits only for the disk and for a
//! send pool. No response keeps a reservation while it waits for another one in the same pool. So each reservation ends
//! unless its client stops reading, and `closing` closes such clients. The queue is fair, so each waiting response becomes
//! the first.

use std::collections::{BTreeMap, HashMap};

use tokio::sync::oneshot;

use super::express::{Lane, LaneRecord, Lanes};
use super::pace::pause_ms_max;
use super::{BACKLOG_BYTES, Budget, Connection, Pool};
use crate::fair::{Client, FairQueue, Ticket};

/// A connection that was told to ask later counts as waiting for this long. It asks again in half of that time.
const DEFERRAL_MS: u64 = 1000;
/// In a tight pool, a connection gets no further reservation once it has both so many reservations and so many bytes. One
/// unread stream has fewer, so it does not block the other streams of its connection.
const CONNECTION_RESERVATIONS_MAX: usize = 4;
const CONNECTION_BYTES_MAX: usize = 1 << 20;

/// A large value to which several responses refer. Its holder keeps it alive, so that its address stays unique.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(in crate::net) struct SharedValue {
    pub(in crate::net) address: usize,
    pub(in crate::net) bytes: usize,
}

/// The result of a request for a reservation. The caller passes the number to [`Budget::end_reservation`], also if it gives
/// up waiting.
pub(in crate::net) enum Admission {
    Granted(u64),
    /// The receiver gets a message once the reservation begins, and closes if the connection ends before.
    Queued(u64, oneshot::Receiver<()>),
    /// The connection has its share of a tight pool. Ask again once one of its reservations has ended.
    Later,
}

#[derive(Default)]
pub(super) struct Pools {
    /// The bytes of the reservations in each pool, with each shared value once.
    reserved_bytes: [usize; Pool::COUNT],
    /// The sum of [`ConnectionReservations::socket_bytes`] in each pool.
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

/// The reservations of one connection.
#[derive(Default)]
pub(super) struct ConnectionReservations {
    /// The reservations that have begun in each pool, by their numbers.
    granted: [BTreeMap<u64, Grant>; Pool::COUNT],
    /// Their bytes, with each shared value in full.
    bytes: [usize; Pool::COUNT],
    waiting: BTreeMap<u64, (Pool, Ticket)>,
    /// The part of the socket's memory that counts for `socket_pool`.
    pub(super) socket_bytes: usize,
    /// The send pool of the responses in the socket. If it may have both sizes, they count as large.
    pub(super) socket_pool: Pool,
    /// The most bytes in the socket that stem from reservations which have ended.
    covered_bytes: usize,
    /// The bytes of all slices that have been sent.
    sliced_bytes: u64,
    pub(super) lane_records: [LaneRecord; Pool::COUNT],
}

struct Grant {
    own_bytes: usize,
    shared: Vec<SharedValue>,
    /// Set if the reservation has passed the queue.
    lane: Option<Lane>,
    /// The time at which the reservation began, or became the oldest of its connection.
    since_ms: u64,
    /// [`Connection::taken_bytes`] at that time.
    taken_bytes: u64,
    /// The connection's `Pace::ready_ms` when the reservation began.
    ready_ms: u64,
}

impl Grant {
    fn all_bytes(&self) -> usize {
        self.own_bytes + self.shared.iter().map(|value| value.bytes).sum::<usize>()
    }
}

impl ConnectionReservations {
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

    /// Returns whether the connection has a reservation for a large response, or waits for one.
    fn reads_large_response(&self) -> bool {
        self.bytes(Pool::Read) > 0 || self.waiting.values().any(|(pool, _)| *pool == Pool::Read)
    }

    fn has_its_share(&self, pool: Pool) -> bool {
        self.granted[pool as usize].len() >= CONNECTION_RESERVATIONS_MAX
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
        let backlog_bytes = self.reservations.sending_bytes() + self.held.socket_bytes;
        // A piece that must not be split can be larger than its reservation. It then counts in `held`.
        let fair_bytes = 4 * backlog_bytes + self.held.bytes;
        let is_unread = |slice: &Grant| {
            let overtaking_bytes = self.taken_bytes().saturating_sub(slice.taken_bytes);
            // The client may consume this stream at the minimum speed, and its other streams faster. The budget does not
            // know the streams apart, so each earlier byte may have been on this one. The socket shows the last ones late.
            let earlier_bytes = slice.taken_bytes.max(self.reservations.sliced_bytes);
            let allowed_ms = pause_ms_max(earlier_bytes + slice.own_bytes as u64);
            now_ms - slice.since_ms >= allowed_ms && overtaking_bytes > fair_bytes as u64
        };
        let oldest = |pool: Pool| self.reservations.granted[pool as usize].values().next();
        Pool::SENDING.into_iter().filter_map(oldest).any(is_unread)
    }

    /// Notes that the socket has taken the slice of the reservation `number`, or that its stream has ended.
    fn note_slice_sent(&mut self, number: u64, bytes: usize, now_ms: u64) {
        // The socket is measured only after a round of writes. A client that has taken its slices keeps no credit for them.
        let unmeasured_bytes = CONNECTION_RESERVATIONS_MAX * BACKLOG_BYTES;
        let earlier_bytes =
            self.reservations.covered_bytes.min(self.held.socket_bytes + unmeasured_bytes);
        self.reservations.covered_bytes = earlier_bytes + bytes;
        self.reservations.sliced_bytes += bytes as u64;

        // The next slice may have waited behind this one in the same stream.
        let taken_bytes = self.taken_bytes();
        for pool in Pool::SENDING {
            if let Some(mut oldest) = self.reservations.granted[pool as usize].first_entry()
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
        self.reserved_bytes[pool as usize] + self.socket_bytes[pool as usize]
    }

    pub(super) fn has_waiters_in(&self, pool: Pool) -> bool {
        !self.waiting[pool as usize].is_empty()
    }

    pub(super) fn has_waiters(&self) -> bool {
        Pool::ALL.into_iter().any(|pool| self.has_waiters_in(pool))
    }

    fn add(&mut self, pool: Pool, grant: &Grant) {
        self.reserved_bytes[pool as usize] += grant.own_bytes;
        if let Some(lane) = grant.lane {
            self.lanes[pool as usize].bytes[lane as usize] += grant.all_bytes();
        }
        for value in &grant.shared {
            let references = self.shared[pool as usize].entry(*value).or_default();
            *references += 1;
            if *references == 1 {
                self.reserved_bytes[pool as usize] += value.bytes;
            }
        }
    }

    fn subtract(&mut self, pool: Pool, grant: &Grant) {
        self.reserved_bytes[pool as usize] -= grant.own_bytes;
        if let Some(lane) = grant.lane {
            self.lanes[pool as usize].bytes[lane as usize] -= grant.all_bytes();
        }
        for value in &grant.shared {
            let references =
                self.shared[pool as usize].get_mut(value).expect("the grant was added");
            *references -= 1;
            if *references == 0 {
                self.shared[pool as usize].remove(value);
                self.reserved_bytes[pool as usize] -= value.bytes;
            }
        }
    }

    /// Counts the part of a socket's memory that reservations cover. While the pool is not tight, each byte could have had one.
    pub(super) fn count_socket(&mut self, connection: &mut Connection, is_tight: bool) {
        let all_bytes = connection.held.socket_bytes;
        let reservations = &mut connection.reservations;
        if !is_tight {
            reservations.covered_bytes = all_bytes;
        }
        let counted_bytes =
            all_bytes.min(reservations.covered_bytes + reservations.sending_bytes());
        let pool = reservations.socket_pool;
        self.set_socket(reservations, pool, counted_bytes);
        reservations.covered_bytes = reservations.covered_bytes.min(all_bytes + BACKLOG_BYTES);
    }

    fn set_socket(&mut self, reservations: &mut ConnectionReservations, pool: Pool, bytes: usize) {
        self.socket_bytes[reservations.socket_pool as usize] -= reservations.socket_bytes;
        self.socket_bytes[pool as usize] += bytes;
        reservations.socket_pool = pool;
        reservations.socket_bytes = bytes;
    }

    /// Asserts that the totals of each pool equal the sums over all `connections`.
    pub(super) fn assert_sums<'a>(
        &self,
        connections: impl Iterator<Item = &'a ConnectionReservations>,
    ) {
        let mut expected = Self::default();
        for connection in connections {
            expected.socket_bytes[connection.socket_pool as usize] += connection.socket_bytes;
            for pool in Pool::ALL {
                let mut bytes = 0;
                for grant in connection.granted[pool as usize].values() {
                    expected.add(pool, grant);
                    bytes += grant.all_bytes();
                }
                assert_eq!(
                    connection.bytes(pool),
                    bytes,
                    "a connection has the bytes of its grants"
                );
            }
        }
        let lane_bytes = |pools: &Self| pools.lanes.each_ref().map(|lanes| lanes.bytes);
        assert_eq!(
            self.reserved_bytes, expected.reserved_bytes,
            "a pool has the bytes of its grants"
        );
        assert_eq!(self.socket_bytes, expected.socket_bytes, "a pool has the bytes of its sockets");
        assert_eq!(lane_bytes(self), lane_bytes(&expected), "a lane has the bytes of its grants");
        assert!(self.shared == expected.shared, "each reference to a shared value has a grant");
    }

    /// Ends all reservations of a connection that has ended, and its waits.
    pub(super) fn end_all(&mut self, reservations: &ConnectionReservations) {
        self.socket_bytes[reservations.socket_pool as usize] -= reservations.socket_bytes;
        for pool in Pool::ALL {
            reservations.granted[pool as usize]
                .values()
                .for_each(|grant| self.subtract(pool, grant));
        }
        for (pool, ticket) in reservations.waiting.values() {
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
        let has_its_share = |connection: &Connection| connection.reservations.has_its_share(pool);
        self.pressure.is_tight(pool) && self.connections.get(&id).is_some_and(has_its_share)
    }

    /// Begins a reservation and returns its number, unless the reservation would have to wait.
    pub(in crate::net) fn try_reserve(&mut self, id: u64, pool: Pool, bytes: usize) -> Option<u64> {
        self.adapt(bytes);
        let is_exempt = !self.connections.contains_key(&id);
        let is_next = !self.pools.has_waiters_in(pool) && !self.must_ask_later(id, pool);
        let may_begin = is_exempt || (is_next && self.fits(pool, bytes));
        may_begin.then(|| self.force_reservation(id, pool, bytes))
    }

    /// Begins a reservation, or queues it behind the reservations of other clients.
    pub(in crate::net) fn request_reservation(
        &mut self,
        id: u64,
        client: Client,
        pool: Pool,
        bytes: usize,
    ) -> Admission {
        if let Some(Connection { reservations, .. }) = self.connections.get_mut(&id)
            && reservations.granted[pool as usize].is_empty()
        {
            reservations.lane_records[pool as usize].note_request(self.now_ms);
        }
        if let Some(number) = self.try_reserve(id, pool, bytes) {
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
        connection.reservations.waiting.insert(number, (pool, ticket));
        if Pool::READING.contains(&pool) {
            self.offer_lane(pool, id, number, bytes);
        }
        // The new waiter may be the first, and fit.
        self.rebalance();
        Admission::Queued(number, granted)
    }

    /// Begins a reservation for memory that a response has taken already, and returns its number.
    pub(in crate::net) fn force_reservation(&mut self, id: u64, pool: Pool, bytes: usize) -> u64 {
        self.clock += 1;
        let number = self.clock;
        if self.begin_reservation(id, pool, number, bytes, None) {
            self.rebalance();
        }
        number
    }

    /// Returns false if the connection is not in the budget.
    fn begin_reservation(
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
        let reservations = &mut connection.reservations;
        self.pools.add(pool, &grant);
        reservations.waiting.remove(&number);
        reservations.insert(pool, number, grant);
        if Pool::SENDING.contains(&pool) {
            // Otherwise each small event would move the backlog of a slow list on its connection into the small pool.
            let socket_pool = if reservations.reads_large_response() { Pool::Send } else { pool };
            let socket_bytes = reservations.socket_bytes;
            self.pools.set_socket(reservations, socket_pool, socket_bytes);
        }
        true
    }

    /// Replaces the estimate of a reservation in a read pool by the memory that its response really holds.
    pub(in crate::net) fn fit_reservation(
        &mut self,
        id: u64,
        pool: Pool,
        number: u64,
        own_bytes: usize,
        shared: Vec<SharedValue>,
    ) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        let Some(estimate) = connection.reservations.remove(pool, number) else { return };
        self.pools.subtract(pool, &estimate);
        let grant = Grant { own_bytes, shared, ..estimate };
        self.pools.add(pool, &grant);
        connection.reservations.insert(pool, number, grant);
        self.rebalance();
    }

    /// Ends a reservation, or the wait for it.
    pub(in crate::net) fn end_reservation(&mut self, id: u64, pool: Pool, number: u64) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        if let Some(grant) = connection.reservations.remove(pool, number) {
            self.pools.subtract(pool, &grant);
            match pool {
                Pool::Send | Pool::SmallSend => {
                    connection.note_slice_sent(number, grant.own_bytes, self.now_ms);
                }
                Pool::Read | Pool::SmallRead => {
                    let client_ms = connection.pace.ready_ms - grant.ready_ms;
                    let record = &mut connection.reservations.lane_records[pool as usize];
                    record.note_reservation(
                        grant.since_ms..self.now_ms,
                        grant.all_bytes(),
                        client_ms,
                    );
                }
            }
        } else if let Some((_, ticket)) = connection.reservations.waiting.remove(&number) {
            self.pools.waiting[pool as usize].remove(ticket);
        }
        self.rebalance();
    }

    /// Begins the waiting reservations that fit, and publishes the pressure that remains.
    pub(super) fn grant_reservations(&mut self) {
        // Each request changes the budget several times, and usually no response waits.
        if self.pools.has_waiters() {
            self.grant_waiting_reservations();
        }
        let is_for_probes = self.usual_bytes.is_some();
        if !is_for_probes {
            self.publish_pressure();
        }
    }

    fn grant_waiting_reservations(&mut self) {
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

    /// Begins the reservation `number` ahead of its queue. Does nothing if that reservation no longer waits, or if
    /// its client is slow.
    pub(super) fn grant_through(&mut self, lane: Lane, id: u64, number: u64) {
        let Some(Connection { reservations, .. }) = self.connections.get(&id) else { return };
        let Some(&(pool, ticket)) = reservations.waiting.get(&number) else { return };
        if reservations.lane_records[pool as usize].is_slow {
            return;
        }
        let waiter =
            self.pools.waiting[pool as usize].remove(ticket).expect("the reservation waits");
        self.grant(pool, waiter, Some(lane));
    }

    fn grant(&mut self, pool: Pool, waiter: Waiter, lane: Option<Lane>) {
        let is_open =
            self.begin_reservation(waiter.connection, pool, waiter.number, waiter.bytes, lane);
        assert!(is_open, "a connection that ends takes its waiters out of the queue");
        // Fails if the response is being dropped, which then ends the reservation.
        let _ = waiter.grant.send(());
    }
}
