//! Lets an ordinary client pass a flood of stopped clients that wait in the read pool.
//!
//! The member learns that a client has stopped only by giving it a turn, which that client then holds for 8 s. A fair
//! queue with a thousand such clients therefore takes minutes, and each piece of an ordinary list would wait for all of it.
//!
//! So two small *lanes* lie beside the pool, and serve the newest waiter first. A flood arrives at about one time, so it
//! leaves the lanes free once it has grown old. One lane is for connections whose last turn was short. A list that has got its
//! first piece through the other lane so goes on at its full speed.
//!
//! Each waiter stays in the fair queue too, and the lanes take nothing from that queue's share. So no waiter starves.
//!
//! A large request that arrives in the middle of a flood may still have to wait with it.

use std::collections::BTreeMap;

use super::pace::LAG_MS_MAX;
use super::{Budget, Pool};

/// A connection whose last turn has ended within this time uses the lane for fast clients.
pub(super) const SHORT_TURN_MS_MAX: u64 = 1000;
/// A waiter may use a lane until it has waited so long. Stopped clients that held the lane at its arrival are closed by then.
const WAIT_MS_MAX: u64 = LAG_MS_MAX + 3000;

#[derive(Clone, Copy, Default)]
pub(super) enum Lane {
    #[default]
    Unproven,
    Fast,
}

#[derive(Default)]
pub(super) struct Lanes {
    /// The waiters that may use each lane, by the numbers of their turns. Some may have left the queue since.
    candidates: [BTreeMap<u64, Candidate>; 2],
    /// The bytes of the turns that have begun through each lane.
    pub(super) bytes: [usize; 2],
}

struct Candidate {
    connection: u64,
    queued_ms: u64,
}

impl Budget {
    /// Offers a lane to a response that has just joined the queue of the read pool, unless its turn is too large for one.
    pub(super) fn offer_lane(&mut self, lane: Lane, connection: u64, number: u64, bytes: usize) {
        if bytes <= self.pool_bytes_max(Pool::Read) / 4 {
            let candidate = Candidate { connection, queued_ms: self.now_ms };
            self.pools.lanes.candidates[lane as usize].insert(number, candidate);
        }
    }

    /// Begins the turns of the newest waiters while their lane has room.
    pub(super) fn fill_lanes(&mut self) {
        let now_ms = self.now_ms;
        for lane in [Lane::Unproven, Lane::Fast] {
            let candidates = &mut self.pools.lanes.candidates[lane as usize];
            while let Some(oldest) = candidates.first_entry()
                && now_ms - oldest.get().queued_ms > WAIT_MS_MAX
            {
                oldest.remove();
            }
            while self.pools.lanes.bytes[lane as usize] < self.pool_bytes_max(Pool::Read) / 8
                && let Some((number, newest)) =
                    self.pools.lanes.candidates[lane as usize].pop_last()
            {
                self.grant_through(lane, newest.connection, number);
            }
        }
    }
}
