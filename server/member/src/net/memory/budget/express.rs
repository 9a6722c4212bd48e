//! Lets an ordinary client pass a flood of stopped clients that wait in a read pool.
//!
//! The member learns that a client has stopped only by giving it a reservation, which that client then holds for 8 to 55 s.
//! A fair queue with a thousand such clients therefore takes minutes, and each piece of an ordinary list would wait for all
//! of it.
//!
//! So two small *lanes* lie beside each read pool, and serve the newest waiter first. A flood arrives at about one time, so it
//! leaves the lanes free once it has grown old. One lane is for connections whose last reservation was short. A list that
//! has got its first piece through the other lane so goes on at its full speed.
//!
//! A slow reader asks for its next reservation just when it leaves a lane, so it would always be the newest waiter, and
//! keep that lane until the end of its list. It therefore gets no lane until it has made a pause.
//!
//! Each waiter stays in the fair queue too, and the lanes take nothing from that queue's share. So no waiter starves.
//!
//! A large request that arrives in the middle of a flood may still have to wait with it.

use std::collections::BTreeMap;
use std::ops::Range;

use super::pace::GRACE_MS;
use super::{Budget, Pool};

/// A connection whose last reservation has ended within this time uses the lane for fast clients.
const SHORT_RESERVATION_MS_MAX: u64 = 1000;
/// A client is slow once its reservations have waited this much longer than for one that reads [`FAST_BYTES_PER_SECOND`].
const SLOW_LAG_MS: u64 = GRACE_MS / 2;
const FAST_BYTES_PER_SECOND: u64 = 256 << 10;
/// A connection that asks for a reservation so long after its last one has finished its slow response.
const PAUSE_MS: u64 = GRACE_MS;
/// A waiter may use a lane until stopped clients that held it at the waiter's arrival are closed, and for this long afterwards.
const EXTRA_WAIT_MS: u64 = 3000;

#[derive(Clone, Copy, Default)]
pub(super) enum Lane {
    #[default]
    Unproven,
    Fast,
}

#[derive(Default)]
pub(super) struct Lanes {
    /// The waiters that may use each lane, by the numbers of their reservations. Some may have left the queue since.
    candidates: [BTreeMap<u64, Candidate>; 2],
    /// The bytes of the reservations that have begun through each lane.
    pub(super) bytes: [usize; 2],
    /// The longest patience with a connection in a lane, at the last tick.
    patience_ms: u64,
}

/// The speed that a connection has shown in its earlier reservations in one pool.
#[derive(Default)]
pub(super) struct LaneRecord {
    lane: Lane,
    lag_ms: u64,
    /// A client that returns its window in steps has short reservations between the long ones, so a short reservation does
    /// not end this mark.
    pub(super) is_slow: bool,
    /// The end of the last reservation.
    ended_ms: u64,
}

struct Candidate {
    connection: u64,
    until_ms: u64,
}

impl LaneRecord {
    /// Notes the end of a reservation of `bytes`, which has waited `client_ms` for its client.
    pub(super) fn note_reservation(&mut self, held_ms: Range<u64>, bytes: usize, client_ms: u64) {
        let was_short = held_ms.end - held_ms.start <= SHORT_RESERVATION_MS_MAX;
        self.lane = if was_short { Lane::Fast } else { Lane::Unproven };
        let fast_ms = bytes as u64 * 1000 / FAST_BYTES_PER_SECOND;
        self.lag_ms = (self.lag_ms + client_ms).saturating_sub(fast_ms);
        self.is_slow |= self.lag_ms >= SLOW_LAG_MS;
        self.ended_ms = held_ms.end;
    }

    /// Notes that the connection asks for a reservation while it has none.
    pub(super) fn note_request(&mut self, now_ms: u64) {
        if now_ms - self.ended_ms >= PAUSE_MS {
            self.is_slow = false;
            self.lag_ms = 0;
        }
    }
}

impl Budget {
    /// Offers a lane to a response that has just joined the queue of a read pool, unless its reservation is too large for one.
    pub(super) fn offer_lane(&mut self, pool: Pool, connection: u64, number: u64, bytes: usize) {
        if bytes <= self.pool_bytes_max(pool) / 4 {
            let lane = self.connections[&connection].reservations.lane_records[pool as usize].lane;
            let lanes = &mut self.pools.lanes[pool as usize];
            let until_ms = self.now_ms + lanes.patience_ms.max(GRACE_MS) + EXTRA_WAIT_MS;
            lanes.candidates[lane as usize].insert(number, Candidate { connection, until_ms });
        }
    }

    /// Begins the reservations of the newest waiters while their lane has room.
    pub(super) fn fill_lanes(&mut self, pool: Pool) {
        let now_ms = self.now_ms;
        let bytes_max = self.pool_bytes_max(pool) / 8;
        for lane in [Lane::Unproven, Lane::Fast] {
            let candidates = &mut self.pools.lanes[pool as usize].candidates[lane as usize];
            while let Some(oldest) = candidates.first_entry()
                && oldest.get().until_ms < now_ms
            {
                oldest.remove();
            }
            while let lanes = &mut self.pools.lanes[pool as usize]
                && lanes.bytes[lane as usize] < bytes_max
                && let Some((number, newest)) = lanes.candidates[lane as usize].pop_last()
            {
                if now_ms <= newest.until_ms {
                    self.grant_through(lane, newest.connection, number);
                }
            }
        }
    }

    /// Notes for how long the connections in the lanes of `pool` may stay there without reading.
    pub(super) fn measure_lanes(&mut self, pool: Pool) {
        let lanes = &mut self.pools.lanes[pool as usize];
        lanes.patience_ms = 0;
        if lanes.bytes != [0, 0] {
            let in_lanes = self
                .connections
                .values()
                .filter(|connection| connection.reservations.is_in_lane(pool));
            let patience_ms = in_lanes.map(|connection| connection.pace.patience_ms);
            lanes.patience_ms = patience_ms.max().unwrap_or(0);
        }
    }
}
