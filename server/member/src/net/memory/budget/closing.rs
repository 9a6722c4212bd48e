//! The choice of the connection that is closed. There are two reasons to close one.
//!
//! **Responses wait for memory that stopped clients hold.** Then stopped clients are closed, and no others.
//!
//! **Connections, watchers and requests exceed the budget.** Closing only the largest connection would let many small
//! ones displace a client that does real work. So the connections form groups by their [`Standing`], and the first group
//! that holds more than a quarter of the budget loses a connection. Within the group, or among all connections if there
//! is no such group, the victim is the stopped client that has been stuck longest. If no client has stopped, the
//! victim is the largest one. The reservations of a client that reads count neither for its size nor for its group.
//!
//! An evicted connection frees its memory only once its tasks have run. In a burst, each connection could take the place
//! of the one before, and all would hold their memory at once. So while evicted connections hold more than the budget,
//! a caller without a credential cannot grow to a size like theirs.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::atomic::Ordering::Relaxed;

use super::{Budget, Connection, Pool, TABLE_BYTES};

/// Differences of size below this say nothing about a caller: a new client is larger than a silent stranger.
const NEGLIGIBLE_BYTES: usize = 128 << 10;

/// The groups of connections, beginning with those whose clients lose least by a reconnect.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Standing {
    /// The connection has not completed the head of any request.
    Unused,
    Idle,
    Anonymous,
    Known,
}

/// The memory that evicted connections still hold.
#[derive(Default)]
pub(super) struct Evicted {
    pub(super) bytes_by_id: HashMap<u64, usize>,
    /// The sum of their [shares](Budget::share).
    pub(super) bytes: usize,
    /// The size of the last connection that was evicted because the budget was exceeded.
    victim_bytes: usize,
}

impl Evicted {
    /// Returns whether a connection has grown in a burst, faster than evictions free memory. Call this after each change.
    pub(super) fn outruns(&self, connection: &mut Connection, bytes_max: usize) -> bool {
        let is_burst = self.bytes > bytes_max;
        if !is_burst {
            connection.calm_bytes = connection.held.bytes;
            return false;
        }
        let growth_bytes = connection.held.bytes.saturating_sub(connection.calm_bytes);
        let harmless_bytes = (self.victim_bytes / 2).min(bytes_max / 8).max(NEGLIGIBLE_BYTES);
        growth_bytes > harmless_bytes && !connection.flags.has_credential.load(Relaxed)
    }
}

impl Connection {
    fn standing(&self) -> Standing {
        match (self.requests_peak, self.held.requests) {
            (0, _) => Standing::Unused,
            (_, 0) => Standing::Idle,
            _ if self.flags.has_credential.load(Relaxed) => Standing::Known,
            _ => Standing::Anonymous,
        }
    }

    /// Returns whether the client has stopped reading its connection, or one of its streams.
    fn has_stopped(&self, now_ms: u64) -> bool {
        self.pace.has_stopped() || self.has_unread_stream(now_ms)
    }

    /// Returns the bytes of the connection in a pool. A value that it shares with other connections counts in full.
    fn pool_bytes(&self, pool: Pool) -> usize {
        let socket_bytes =
            if pool == self.reservations.socket_pool { self.reservations.socket_bytes } else { 0 };
        self.reservations.bytes(pool) + socket_bytes
    }

    fn all_bytes(&self) -> usize {
        self.own_bytes() + Pool::ALL.into_iter().map(|pool| self.pool_bytes(pool)).sum::<usize>()
    }

    /// Orders connections so that the greatest is closed first.
    fn rank(&self, now_ms: u64, usual_bytes: usize) -> impl Ord {
        let stuck_longest = self.has_stopped(now_ms).then_some(Reverse(self.pace.stuck_since_ms));
        let small_bytes = if self.held.requests == 0 { NEGLIGIBLE_BYTES } else { usual_bytes };
        (stuck_longest, self.own_bytes().max(small_bytes), Reverse(self.used_at))
    }
}

impl Budget {
    /// Closes stopped clients while other responses wait for their memory in `pool`.
    ///
    /// Together they may keep an eighth of the pool, because any waiting response gets its reservation beside that much. So a
    /// single client that pauses, or a busy connection with one unread stream, outlasts a flood of other clients.
    pub(super) fn close_stopped(&mut self, pool: Pool) {
        if !self.is_short_of(pool) {
            return;
        }
        let mut stopped: Vec<(u64, &Connection)> = self
            .connections
            .iter()
            .filter(|(_, connection)| connection.pool_bytes(pool) > 0)
            .filter(|(_, connection)| connection.has_stopped(self.now_ms))
            .map(|(id, connection)| (*id, connection))
            .collect();
        stopped.sort_unstable_by_key(|(id, connection)| {
            (connection.standing(), connection.pace.stuck_since_ms, *id)
        });
        let victims: Vec<(u64, usize)> =
            stopped.iter().map(|(id, connection)| (*id, connection.pool_bytes(pool))).collect();

        let mut stopped_bytes: usize = victims.iter().map(|(_, bytes)| bytes).sum();
        for (id, bytes) in victims {
            if !self.is_short_of(pool) || stopped_bytes <= self.pool_bytes_max(pool) / 8 {
                break;
            }
            stopped_bytes -= bytes;
            self.evict(id);
            self.grant_reservations();
        }
    }

    /// Closes connections until the others fit into the budget.
    pub(super) fn evict_excess(&mut self) {
        while self.used_bytes() > self.bytes_max
            && let Some(victim) = self.victim()
        {
            self.evicted.victim_bytes = self.held(victim).bytes;
            self.evict(victim);
        }
    }

    fn victim(&self) -> Option<u64> {
        let mut group_bytes = [0; Standing::Known as usize + 1];
        for connection in self.connections.values() {
            let has_stopped = connection.has_stopped(self.now_ms);
            let bytes = if has_stopped { connection.all_bytes() } else { connection.own_bytes() };
            group_bytes[connection.standing() as usize] += bytes;
        }
        let losing = [Standing::Unused, Standing::Idle, Standing::Anonymous]
            .into_iter()
            .find(|group| group_bytes[*group as usize] > self.bytes_max / 4);
        self.connections
            .iter()
            .filter(|(_, connection)| losing.is_none_or(|group| connection.standing() == group))
            .max_by_key(|(_, connection)| {
                connection.rank(self.now_ms, self.usual_bytes.unwrap_or(0))
            })
            .map(|(id, _)| *id)
    }

    pub(super) fn evict(&mut self, id: u64) {
        let Some(flags) = self.connections.get(&id).map(|connection| &connection.flags) else {
            return;
        };
        // The removal wakes the responses that wait for a reservation. They must see why.
        flags.is_evicted.store(true, Relaxed);
        let connection = self.remove(id).expect("the connection was just found");
        self.note_evicted(id, connection.held.bytes - connection.requests_peak * TABLE_BYTES);
        let bytes = connection.all_bytes();
        // Fails if the connection ends at this moment.
        let _ = connection.close.send(bytes);
    }

    /// Counts `new_bytes` instead of `old_bytes`, if the connection was evicted and still holds memory.
    pub(super) fn change_evicted(&mut self, id: u64, old_bytes: usize, new_bytes: usize) {
        if let Some(bytes) = self.evicted.bytes_by_id.remove(&id) {
            self.evicted.bytes = self.evicted.bytes.saturating_sub(self.share(bytes));
            self.note_evicted(id, bytes + new_bytes - old_bytes);
        }
        // An elastic budget may have changed since a share was added.
        if self.evicted.bytes_by_id.is_empty() {
            self.evicted.bytes = 0;
        }
    }

    fn note_evicted(&mut self, id: u64, bytes: usize) {
        if bytes > 0 {
            self.evicted.bytes_by_id.insert(id, bytes);
            self.evicted.bytes += self.share(bytes);
        }
    }

    /// Limits the weight of an evicted connection, because one or two greedy clients are no burst.
    fn share(&self, bytes: usize) -> usize {
        bytes.min(self.bytes_max / 2)
    }
}
