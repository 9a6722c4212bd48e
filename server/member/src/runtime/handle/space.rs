//! The writes that wait for an early compaction. `logic/src/replica/room.rs` has the rule.
//!
//! The owner thread publishes the [`Room`], and all waiting writes share one signal. A waiting write holds no turn in the
//! window of `admission`, because deletions and small writes need those turns. So a write is judged once it has its turn.
//! If it must wait, it gives the turn back, and queues for another turn when there is room.
//!
//! Time passes by the ticks of the owner thread, so the simulator runs the same code as a server.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_logic::mvcc::Sizes;
use quorate_logic::replica::{Relief, Room, Ruling};
use quorate_logic::state_machine::quota_cost_bytes;
use tokio::sync::Notify;

use super::{Handle, PROPOSAL_BYTES_MAX, RequestError};
use crate::telemetry::stages::{self, Stage};

/// A large write passes a store that is still too full, once compactions have freed this many times its size during its
/// wait. All members together then add far less than those compactions free.
const FREED_BYTES_PER_PASSING_BYTE: u64 = 16;

#[derive(Default)]
pub(super) struct SharedRoom {
    /// The size below which no write waits for a compaction. It is 0 without early compaction.
    compact_bytes: AtomicU64,
    has_compacted_early: AtomicBool,
    state: Mutex<State>,
    /// Signals that a write may have more room, or that a tick has passed.
    changed: Notify,
    waiting_writes: AtomicUsize,
    /// The bytes that no compaction can free, with or without early compaction.
    live_bytes: AtomicU64,
    early_compactions: AtomicU64,
}

#[derive(Clone, Copy, Default)]
struct State {
    room: Option<Room>,
    /// The bytes that the large writes in Raft may add. The size of the store does not have them yet.
    flying_bytes: u64,
    /// The sum of all ticks.
    clock_ms: u64,
    /// The time for which writes have been waiting without a compaction freeing any space.
    stalled_ms: u64,
    /// The history that compactions have freed while writes waited, since this member last admitted a large write.
    freed_bytes: u64,
}

/// The space of an admitted write, which counts until this is dropped.
#[derive(Default)]
pub(super) struct Space(Option<(Arc<SharedRoom>, u64)>);

/// A write that cannot be proposed now, by the bytes that it may add.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shortage {
    write_bytes: u64,
}

/// Counts a write in [`SharedRoom::waiting_writes`].
struct WaitingWrite<'a>(&'a SharedRoom);

impl<'a> WaitingWrite<'a> {
    fn new(shared: &'a SharedRoom) -> Self {
        shared.waiting_writes.fetch_add(1, Relaxed);
        Self(shared)
    }
}

impl Drop for WaitingWrite<'_> {
    fn drop(&mut self) {
        self.0.waiting_writes.fetch_sub(1, Relaxed);
    }
}

impl Drop for Space {
    fn drop(&mut self) {
        let Some((shared, bytes)) = self.0.take() else { return };
        let mut state = shared.state.lock();
        state.flying_bytes -= bytes;
        let has_landed_all = state.flying_bytes == 0;
        drop(state);
        if has_landed_all {
            shared.changed.notify_waiters();
        }
    }
}

impl State {
    /// A member with a slow disk finishes each compaction later than its peers. By then, a flood through those peers has
    /// taken the freed space, so this member would never see room, and its own large writes would starve.
    fn judge(&self, write_bytes: u64) -> Ruling {
        let has_earned_turn = self.room.is_some_and(|room| {
            let is_large = !room.limits.is_small(write_bytes);
            is_large
                && !room.has_alarm
                && self.freed_bytes / FREED_BYTES_PER_PASSING_BYTE >= write_bytes
        });
        match self.judge_by_room(write_bytes) {
            Ruling::Wait if has_earned_turn => Ruling::Admit,
            ruling => ruling,
        }
    }

    fn judge_by_room(&self, write_bytes: u64) -> Ruling {
        self.room.map_or(Ruling::Admit, |room| room.judge(write_bytes, self.flying_bytes))
    }
}

impl Handle {
    /// Returns whether this member has a quota, and compacts early now. A client's first compaction may turn that on.
    pub(crate) fn compacts_when_full(&self) -> bool {
        self.shared.admission.room.compact_bytes.load(Relaxed) > 0
    }

    /// Returns whether the store has lost history to an early compaction, and may do so again.
    pub(crate) fn has_compacted_early(&self) -> bool {
        self.shared.admission.room.has_compacted_early.load(Relaxed)
    }

    pub(crate) fn live_bytes(&self) -> u64 {
        self.shared.admission.room.live_bytes.load(Relaxed)
    }

    /// Returns the number of early compactions that this member has proposed since its start.
    pub(crate) fn early_compactions(&self) -> u64 {
        self.shared.admission.room.early_compactions.load(Relaxed)
    }

    /// Takes the space for a command that has its turn. Without early compaction, `Handle::prepare` checks the quota.
    pub(super) fn take_space(&self, command: &Bytes, kept_bytes: u64) -> Result<Space, Shortage> {
        let shared = &self.shared.admission.room;
        let compact_bytes = shared.compact_bytes.load(Relaxed);
        if compact_bytes == 0 {
            return Ok(Space::default());
        }
        // To find out what a command adds costs as much as applying it, and far from the quota that does not matter.
        // But the window bounds only the bytes of the commands in flight, and not the values that they keep.
        let used_bytes = self.status().sizes.db_size_in_use_bytes.load(Relaxed).unsigned_abs();
        let margin_bytes = 2 * (command.len() + PROPOSAL_BYTES_MAX) as u64;
        if kept_bytes == 0 && used_bytes + margin_bytes < compact_bytes {
            return Ok(Space::default());
        }
        let Ok(Some(own_bytes)) = quota_cost_bytes(command) else { return Ok(Space::default()) };
        let write_bytes = own_bytes + kept_bytes;

        let mut state = shared.state.lock();
        if state.judge(write_bytes) != Ruling::Admit {
            return Err(Shortage { write_bytes });
        }
        if state.room.is_none_or(|room| room.limits.is_small(write_bytes)) {
            return Ok(Space::default());
        }
        state.freed_bytes = 0;
        state.flying_bytes += write_bytes;
        Ok(Space(Some((Arc::clone(shared), write_bytes))))
    }

    /// Waits until the store has room for the write, which must then queue for its turn again.
    ///
    /// The wait has no limit while the cluster works, unless the caller sets `stalled_ms_max`. That limit is about the
    /// time for which this member's writes have been waiting, and not about this write alone.
    ///
    /// # Errors
    /// - `NoSpace` if no compaction will make room. The alarm is raised then.
    /// - `TooManyRequests` after `stalled_ms_max`.
    /// - `Timeout` if the member has no leader for the timeout of requests. The write has reached no log.
    pub(crate) async fn await_room(
        &self,
        Shortage { write_bytes }: Shortage,
        stalled_ms_max: Option<u64>,
    ) -> Result<(), RequestError> {
        let shared = &*self.shared.admission.room;
        let _waiting = WaitingWrite::new(shared);
        let _stage = stages::during(Stage::Compaction);
        let mut has_caught_up = false;
        let mut led_ms = shared.state.lock().clock_ms;
        loop {
            let changed = shared.changed.notified();
            let state = *shared.state.lock();
            let State { room, clock_ms, stalled_ms, .. } = state;
            let has_alarm = room.is_some_and(|room| room.has_alarm);
            match state.judge(write_bytes) {
                Ruling::Admit => return Ok(()),
                Ruling::Refuse if has_alarm => return Err(RequestError::NoSpace),
                Ruling::Refuse if has_caught_up => return Err(self.refuse_for_quota().await),
                // The alarm stops the writes of all members. So a lagging member first applies the compactions and
                // deletions that the cluster has committed.
                Ruling::Refuse => {
                    self.linearize().await?;
                    has_caught_up = true;
                    continue;
                }
                Ruling::Wait => has_caught_up = false,
            }

            if stalled_ms_max.is_some_and(|ms_max| stalled_ms >= ms_max) {
                return Err(RequestError::TooManyRequests);
            }
            if self.status().raft.leader_id.load(Relaxed) != 0 {
                led_ms = clock_ms;
            } else if clock_ms - led_ms >= self.request_timeout_ms() {
                return Err(RequestError::Timeout);
            }
            // Each tick is a change, so this times out only if the owner thread hangs or has ended.
            self.in_time(async {
                changed.await;
                Ok(())
            })
            .await?;
        }
    }
}

/// For the owner thread.
impl Handle {
    pub(in crate::runtime) fn publish_room(&self, room: Option<Room>, live_bytes: u64) {
        let shared = &self.shared.admission.room;
        shared.live_bytes.store(live_bytes, Relaxed);
        let Some(room) = room else { return };
        let mut state = shared.state.lock();
        shared.compact_bytes.store(room.limits.compact_bytes().max(1), Relaxed);
        let Some(before) = state.room.replace(room) else { return };
        // A growing store helps no waiting write, and thousands of them must not wake for each applied batch.
        let has_freed = room.fill.used_bytes < before.fill.used_bytes;
        let has_other_rule = Room { fill: before.fill, ..room } != before;
        // The end of a lease frees a few bytes too, which says nothing about the compaction.
        if room.fill.history_bytes() < before.fill.history_bytes() {
            state.freed_bytes += before.fill.history_bytes() - room.fill.history_bytes();
            state.stalled_ms = 0;
        }
        drop(state);
        if has_freed || has_other_rule {
            shared.changed.notify_waiters();
        }
    }

    pub(in crate::runtime) fn publish_short_history(&self, has_compacted_early: bool) {
        self.shared.admission.room.has_compacted_early.store(has_compacted_early, Relaxed);
    }

    /// Advances the clock of the waiting writes. Returns whether there are any.
    pub(in crate::runtime) fn tick_room(&self, elapsed_ms: u64) -> bool {
        let shared = &self.shared.admission.room;
        let has_waiting_writes = shared.waiting_writes.load(Relaxed) > 0;
        let mut state = shared.state.lock();
        state.clock_ms += elapsed_ms;
        state.stalled_ms = if has_waiting_writes { state.stalled_ms + elapsed_ms } else { 0 };
        if !has_waiting_writes {
            state.freed_bytes = 0;
        }
        drop(state);
        shared.changed.notify_waiters();
        has_waiting_writes
    }

    /// Returns the bytes that count against the quota. With early compaction, tombstones do not.
    pub(super) fn counted_bytes(&self) -> u64 {
        let room = self.shared.admission.room.state.lock().room;
        let in_use_bytes = self.status().sizes.db_size_in_use_bytes.load(Relaxed).unsigned_abs();
        room.map_or(in_use_bytes, |room| room.fill.used_bytes)
    }

    /// Returns whether early compaction deals with a nearly full store now, so that no write is refused.
    pub(super) fn expects_relief(&self) -> bool {
        let state = self.shared.admission.room.state.lock();
        state.room.is_some_and(|room| room.relief != Relief::Never)
    }

    /// Returns whether a compaction still has rows to delete while the store is at 90 % of its quota or more.
    pub(in crate::runtime) fn deletes_near_quota(&self, sizes: Sizes) -> bool {
        let is_near = |quota_bytes: u64| sizes.total_bytes >= quota_bytes / 10 * 9;
        sizes.total_bytes > sizes.in_use_bytes && self.quota_bytes().is_some_and(is_near)
    }

    pub(in crate::runtime) fn count_early_compaction(&self) {
        self.shared.admission.room.early_compactions.fetch_add(1, Relaxed);
    }
}
