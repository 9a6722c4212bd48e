//! Admits writes by the memory of the key index. `logic/src/replica/index_room.rs` has the rule.
//!
//! The owner thread publishes the footprint of the index. A write reserves the most that it may add until it is applied,
//! because thousands of writes may queue for their turn after they were judged. The other members admit writes into the
//! same room meanwhile, so the reservations of this member count once for each member.
//!
//! Far from the limit, a write costs two atomic operations here. Time passes by the ticks of the owner thread.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::Mutex;
use quorate_logic::mvcc::Footprint;
use quorate_logic::replica::{Capacities, IndexCapacity, IndexFill, IndexPressure};
use tokio::sync::Notify;

use super::{Handle, RequestError};

/// A member lacks room for this long after it has last held back a write, and its peers for this long after its report.
const SHORTAGE_MS: u64 = 3_000;
/// Writes wait this long for a leader to begin a compaction that is due. The leader may lack the setting.
const UNANSWERED_MS_MAX: u64 = 7_000;
/// No write waits longer, even for a compaction that has begun.
const WAIT_MS_MAX: u64 = 30_000;
/// The time between two writes that pass a full index by [`Handle::take_compactor_pass`].
const PASS_INTERVAL_MS: u64 = 10_000;

/// The memory of a member's index, as that member reports it to its peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MemoryReport {
    pub(crate) capacity: IndexCapacity,
    /// The member holds back writes for which a compaction would make room. The leader never sees those writes.
    pub(crate) lacks_room: bool,
}

/// The state of the index, for metrics and for the text of a refusal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct IndexMemory {
    pub(crate) footprint: Footprint,
    pub(crate) capacity: IndexCapacity,
    /// The capacity is that of other members, which have less memory than this one.
    pub(crate) is_limited_by_peers: bool,
    pub(crate) refused_writes: u64,
}

/// The memory of an admitted write, which counts until this is dropped.
pub(crate) struct IndexReservation {
    shared: Arc<SharedIndexMemory>,
    bytes: u64,
}

pub(super) struct SharedIndexMemory {
    /// The reservations may reach this sum without a closer look.
    free_bytes: AtomicU64,
    flying_bytes: AtomicU64,
    state: Mutex<State>,
    /// Wakes the waiting writes at each tick. Thousands of them must not wake for each applied batch.
    ticked: Notify,
}

struct State {
    fill: IndexFill,
    own: IndexCapacity,
    capacities: Capacities,
    /// The number of members that take writes.
    writers: u64,
    /// The last reports. They outlast a connection, because a member usually returns with the same limit.
    peers: BTreeMap<u64, IndexCapacity>,
    /// The sum of all ticks.
    clock_ms: u64,
    own_shortage_until_ms: u64,
    peer_shortage_until_ms: u64,
    /// The time for which writes have needed a compaction that has not begun.
    unanswered_ms: u64,
    next_pass_ms: u64,
    refused_writes: u64,
    /// The log has the warning of a refusal, and not yet its end.
    has_warned: bool,
}

impl Default for SharedIndexMemory {
    fn default() -> Self {
        let state = State {
            fill: IndexFill::default(),
            own: IndexCapacity::UNKNOWN,
            capacities: Capacities::new(IndexCapacity::UNKNOWN, Vec::new()),
            writers: 1,
            peers: BTreeMap::new(),
            clock_ms: 0,
            own_shortage_until_ms: 0,
            peer_shortage_until_ms: 0,
            unanswered_ms: 0,
            next_pass_ms: 0,
            refused_writes: 0,
            has_warned: false,
        };
        Self {
            free_bytes: AtomicU64::new(u64::MAX),
            flying_bytes: AtomicU64::new(0),
            state: Mutex::new(state),
            ticked: Notify::new(),
        }
    }
}

impl SharedIndexMemory {
    /// Returns a reservation, and the bytes of all others.
    fn reserve(self: &Arc<Self>, bytes: u64) -> (IndexReservation, u64) {
        let others_bytes = self.flying_bytes.fetch_add(bytes, Relaxed);
        (IndexReservation { shared: Arc::clone(self), bytes }, others_bytes)
    }

    fn publish_free_bytes(&self, state: &State) {
        let free_bytes = state.capacities.for_writes.free_bytes(state.fill.footprint);
        self.free_bytes.store(free_bytes / state.writers, Relaxed);
    }
}

impl Drop for IndexReservation {
    fn drop(&mut self) {
        self.shared.flying_bytes.fetch_sub(self.bytes, Relaxed);
    }
}

impl State {
    /// Returns whether a write fits beside the `flying_bytes` of this member's other writes.
    fn has_room(&self, write: Footprint, flying_bytes: u64) -> bool {
        let capacity = self.capacities.for_writes;
        let footprint = self.fill.footprint;
        // A compaction keeps the tombstones of its own revision, and only a further write lets the next one free them.
        let unblocks_compaction = self.fill.is_all_compacted
            && flying_bytes == 0
            && capacity.fits_after_compaction(footprint, write);
        unblocks_compaction || capacity.fits(footprint, write, flying_bytes * self.writers)
    }

    fn is_compaction_due(&self) -> bool {
        self.fill.may_compact
            && self.capacities.for_compactions.needs_compaction(self.fill.footprint)
    }

    fn expects_compaction(&self) -> bool {
        let is_coming = self.is_compaction_due() && self.unanswered_ms < UNANSWERED_MS_MAX;
        self.fill.is_compacting || is_coming
    }

    fn lacks_room(&self) -> bool {
        self.clock_ms < self.own_shortage_until_ms
    }

    fn summary(&self) -> IndexMemory {
        IndexMemory {
            footprint: self.fill.footprint,
            capacity: self.capacities.for_writes,
            is_limited_by_peers: self.capacities.for_writes < self.own,
            refused_writes: self.refused_writes,
        }
    }

    fn log_end_of_refusals(&mut self) {
        let IndexMemory { footprint, capacity, .. } = self.summary();
        // Without a margin, an index at its limit would log both lines for each key that comes and goes.
        let has_room = capacity.free_bytes(footprint) >= capacity.0 / 100;
        if self.has_warned && has_room {
            self.has_warned = false;
            tracing::info!(
                index_bytes = footprint.bytes,
                capacity_bytes = capacity.0,
                "the key index has enough memory again"
            );
        }
    }
}

/// For the API.
impl Handle {
    /// Admits a write that adds at most `bytes`, if the index is far from its capacity.
    pub(crate) fn reserve_free_index_memory(&self, bytes: u64) -> Option<IndexReservation> {
        let shared = &self.shared.admission.index_memory;
        let (reservation, others_bytes) = shared.reserve(bytes);
        (others_bytes + bytes <= shared.free_bytes.load(Relaxed)).then_some(reservation)
    }

    /// Returns whether the index takes a write now, apart from the writes in flight.
    pub(crate) fn index_has_room(&self, write: Footprint) -> bool {
        self.shared.admission.index_memory.state.lock().has_room(write, 0)
    }

    /// Waits for as long as writes in flight or a compaction decide whether a write fits. Returns `None` if it does not.
    ///
    /// # Errors
    /// `TooManyRequests` if other writes have kept taking the room, and `Timeout` if the owner thread hangs.
    pub(crate) async fn await_index_memory(
        &self,
        write: Footprint,
    ) -> Result<Option<IndexReservation>, RequestError> {
        let shared = &self.shared.admission.index_memory;
        let deadline_ms = shared.state.lock().clock_ms + WAIT_MS_MAX;
        loop {
            let ticked = shared.ticked.notified();
            {
                let mut state = shared.state.lock();
                let (reservation, others_bytes) = shared.reserve(write.bytes);
                if state.has_room(write, others_bytes) {
                    return Ok(Some(reservation));
                }
                let is_late = state.clock_ms >= deadline_ms;
                if !state.has_room(write, 0) {
                    if !state
                        .capacities
                        .for_writes
                        .fits_after_compaction(state.fill.footprint, write)
                    {
                        return Ok(None);
                    }
                    state.own_shortage_until_ms = state.clock_ms + SHORTAGE_MS;
                    if is_late || !state.expects_compaction() {
                        return Ok(None);
                    }
                } else if is_late {
                    return Err(RequestError::TooManyRequests);
                }
            }
            self.in_time(async {
                ticked.await;
                Ok(())
            })
            .await?;
        }
    }

    /// Returns whether one small update may pass a full index now, because its client will compact afterwards.
    pub(crate) fn take_compactor_pass(&self) -> bool {
        let mut state = self.shared.admission.index_memory.state.lock();
        let may_pass = state.clock_ms >= state.next_pass_ms;
        if may_pass {
            state.next_pass_ms = state.clock_ms + PASS_INTERVAL_MS;
        }
        may_pass
    }

    /// Counts a write that a client sees refused, and logs the first of a series.
    pub(crate) fn count_memory_refusal(&self) {
        let mut state = self.shared.admission.index_memory.state.lock();
        state.refused_writes += 1;
        let IndexMemory { footprint, capacity, is_limited_by_peers, .. } = state.summary();
        let has_warned = std::mem::replace(&mut state.has_warned, true);
        drop(state);
        if !has_warned {
            tracing::warn!(
                live_bytes = footprint.live_bytes,
                history_bytes = footprint.history_bytes(),
                capacity_bytes = capacity.0,
                is_limited_by_peers,
                "refusing writes, because the key index is near the memory limit; raise that limit, or delete keys and \
                 compact the history"
            );
        }
    }

    pub(crate) fn index_memory(&self) -> IndexMemory {
        self.shared.admission.index_memory.state.lock().summary()
    }
}

/// For the other members, and for the task that follows the memory limit.
impl Handle {
    /// Sets the capacity of this member. A lower one counts at once, and a higher one from the next tick on.
    pub fn set_index_capacity(&self, capacity: IndexCapacity) {
        let shared = &self.shared.admission.index_memory;
        let mut state = shared.state.lock();
        state.own = capacity;
        state.capacities.for_writes = state.capacities.for_writes.min(capacity);
        shared.publish_free_bytes(&state);
    }

    pub(crate) fn memory_report(&self) -> MemoryReport {
        let state = self.shared.admission.index_memory.state.lock();
        MemoryReport { capacity: state.own, lacks_room: state.lacks_room() }
    }

    /// Takes the report of a peer. A peer that is starting, or runs release 0.8, reports a capacity of 0.
    pub(crate) fn receive_memory_report(&self, peer_id: u64, report: MemoryReport) {
        if report.capacity.0 == 0 {
            return;
        }
        let mut state = self.shared.admission.index_memory.state.lock();
        state.peers.insert(peer_id, report.capacity);
        if report.lacks_room {
            state.peer_shortage_until_ms = state.clock_ms + SHORTAGE_MS;
        }
    }
}

/// For the owner thread.
impl Handle {
    /// Publishes the index after a turn, before the replies of that turn end their reservations.
    pub(crate) fn publish_index_fill(&self, fill: IndexFill) {
        let shared = &self.shared.admission.index_memory;
        let mut state = shared.state.lock();
        state.fill = fill;
        shared.publish_free_bytes(&state);
    }

    /// Advances the clock of the waiting writes, and returns what the cluster's memory demands of the replica.
    pub(crate) fn tick_index_memory(&self, elapsed_ms: u64, voters: &[u64]) -> IndexPressure {
        let shared = &self.shared.admission.index_memory;
        let own_id = self.status().member_id.load(Relaxed);
        let members = self.members();
        let mut state = shared.state.lock();
        state.clock_ms += elapsed_ms;

        state.peers.retain(|id, _| members.iter().any(|member| member.id == *id));
        let capacity_of = |id: &u64| match state.peers.get(id) {
            _ if *id == own_id => state.own,
            Some(capacity) => *capacity,
            None => IndexCapacity::UNKNOWN,
        };
        let capacities = Capacities::new(state.own, voters.iter().map(capacity_of).collect());
        state.capacities = capacities;
        state.writers = voters.len().max(1) as u64;
        shared.publish_free_bytes(&state);

        if state.fill.is_compacting || !state.is_compaction_due() {
            state.unanswered_ms = 0;
        } else if state.lacks_room() {
            state.unanswered_ms += elapsed_ms;
        }
        state.log_end_of_refusals();
        let is_awaited = state.lacks_room() || state.clock_ms < state.peer_shortage_until_ms;
        drop(state);
        shared.ticked.notify_waiters();
        IndexPressure { capacities, is_awaited }
    }
}
