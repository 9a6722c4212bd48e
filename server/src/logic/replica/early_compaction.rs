//! `--quorate-compact-when-full`: the leader compacts history before it fills the store. [`room`](super::room) has the
//! thresholds, and the rule by which writes wait.
//!
//! ```text
//! leader          searches the revision that frees half of the history, and proposes an ordinary compaction
//! each member     flushes the schedule at once, and removes the rows from its index: waiting writes go on
//! each member     deletes the rows from the state store; only then the leader begins its next search
//! ```
//!
//! # Why this is safe
//!
//! The log gets only compactions and the disarming of alarms, which every release applies alike. No result of an entry
//! depends on this module, so members with and without the setting stay equal. A write waits before it is proposed.
//!
//! # Followers cannot see the leader's setting
//!
//! A leader without the setting never compacts early, and writes must not wait for it for ever. But a leader with the
//! setting may also propose nothing for minutes, while a joining member reads its history. So such a leader repeats its
//! last compaction each election timeout. Every release refuses that entry without an effect, and a follower that applies
//! it knows that relief is coming. A follower that applies no compaction for the timeout of a request gives up, and its
//! quota then behaves as without the setting.
//!
//! # Readers that delay the compaction
//!
//! | the reader | is cut off |
//! |---|---|
//! | a client | by the limits of a full store in `mvcc/read/pins.rs`, once writes wait |
//! | a client | at once, if writes through other members take this store far above its quota |
//! | a member that receives the state | after small writes have had no room for [`TRANSFER_DELAY_MS_MAX`] |

use super::Replica;
use super::room::{Fill, Relief, Room, SpaceLimits};
use crate::logic::mvcc::HistoryCut;
use crate::logic::state_machine::{AlarmKind, Command, internal};

/// The time for which a state transfer may keep small writes waiting. They still meet the timeout of `etcdctl`.
const TRANSFER_DELAY_MS_MAX: u64 = 4_000;

pub(super) struct EarlyCompactor {
    limits: SpaceLimits,
    phase: Phase,
    /// The store has been far above its quota, and has not been below the quota since.
    is_far_above: bool,
    /// The owner thread has yet to report `is_far_above`.
    owes_warning: bool,
    /// The bytes of the small writes that were applied while large writes had no room.
    reserve_spent_bytes: u64,
    /// The tick from which a follower has been waiting for a compaction of its present leader.
    awaited_since_tick: u64,
    /// The tick at which this leader last proposed or repeated a compaction.
    proposed_tick: u64,
    /// Set while small writes have no room.
    stall: Option<Stall>,
    /// The last early compaction that was applied, until the owner thread reports it.
    unreported: Option<EarlyCompaction>,
}

/// The progress of a leader towards its next compaction.
enum Phase {
    Idle,
    Searching(HistoryCut),
    /// The compaction is in the next batch of proposals.
    Found(EarlyCompaction),
    Proposed {
        compaction: EarlyCompaction,
        term: u64,
        until_tick: u64,
    },
}

struct Stall {
    lasted_ms: u64,
    /// The applied index when the stall began.
    applied_index: u64,
}

/// A compaction that this member has proposed for lack of space.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EarlyCompaction {
    pub(crate) revision: i64,
    /// The store when the compaction was proposed.
    pub(crate) fill: Fill,
}

/// The facts about a command that [`Replica::note_applied`] needs from before its application.
pub(super) struct BeforeApply {
    used_bytes: u64,
    is_compaction: bool,
}

impl Replica {
    /// Lets this member compact early as a leader, and hold back writes for such compactions. Call this before the first
    /// event.
    pub(crate) fn compact_when_full(&mut self, limits: SpaceLimits) {
        self.no_space.early = Some(EarlyCompactor {
            limits,
            phase: Phase::Idle,
            is_far_above: false,
            owes_warning: false,
            reserve_spent_bytes: 0,
            awaited_since_tick: 0,
            proposed_tick: 0,
            stall: None,
            unreported: None,
        });
        self.observe_fill();
    }

    /// Returns the room for writes, or `None` without the setting.
    pub(crate) fn room(&self) -> Option<Room> {
        let early = self.no_space.early.as_ref()?;
        let limits = early.limits;
        let fill = self.fill();
        let has_given_up = self.now_tick - early.awaited_since_tick >= self.config.request_ticks;
        let relief = if early.is_far_above || limits.is_full_of_live_data(fill) {
            Relief::Never
        } else if !limits.needs_compaction(fill) {
            Relief::Later
        } else if has_given_up {
            Relief::Never
        } else {
            Relief::Coming
        };
        Some(Room {
            limits,
            fill,
            relief,
            is_compacting: self.view.read().is_compacting_index(),
            has_reserve: early.reserve_spent_bytes < limits.reserve_bytes(),
            has_alarm: self.machine.is_raised(AlarmKind::NoSpace),
        })
    }

    /// Returns whether this member has newly found that its quota is probably mistyped.
    pub(crate) fn take_far_above_quota(&mut self) -> bool {
        self.no_space.early.as_mut().is_some_and(|early| std::mem::take(&mut early.owes_warning))
    }

    pub(crate) fn take_early_compaction(&mut self) -> Option<EarlyCompaction> {
        self.no_space.early.as_mut()?.unreported.take()
    }

    /// Returns the bytes that no compaction can free.
    pub(crate) fn live_bytes(&self) -> u64 {
        self.view.read().live_bytes() + self.machine.lessor().size_bytes()
    }

    /// Returns the bytes that count against the quota with early compaction.
    ///
    /// A compaction keeps the tombstones of its own revision. If a mass deletion is the last revision, they may fill the
    /// store, and only a further write would let a compaction free them. So they do not count until that write.
    pub(super) fn fill(&self) -> Fill {
        let live_bytes = self.live_bytes();
        let keys = self.view.read();
        let is_all_compacted =
            keys.compact_revision() >= keys.current_revision() && !keys.is_compacting_index();
        let all_bytes = self.with_leases(keys.sizes()).in_use_bytes;
        Fill { used_bytes: if is_all_compacted { live_bytes } else { all_bytes }, live_bytes }
    }

    /// Returns whether the next turn continues a search, or proposes its result.
    pub(super) fn has_early_work(&self) -> bool {
        self.no_space
            .early
            .as_ref()
            .is_some_and(|early| matches!(early.phase, Phase::Searching(_) | Phase::Found(_)))
    }

    pub(super) fn before_apply(&self, command: &Command) -> Option<BeforeApply> {
        self.no_space.early.as_ref().map(|_| BeforeApply {
            used_bytes: self.sizes().in_use_bytes,
            is_compaction: matches!(command, Command::Compact { .. }),
        })
    }

    /// Counts a small write against the reserve, and takes any compaction as a sign that the leader frees space.
    pub(super) fn note_applied(&mut self, before: &BeforeApply) {
        let added_bytes = self.sizes().in_use_bytes.saturating_sub(before.used_bytes);
        let Some(early) = &mut self.no_space.early else { return };
        if before.used_bytes < early.limits.large_writes_bytes() {
            early.reserve_spent_bytes = 0;
        } else if early.limits.is_small(added_bytes) {
            early.reserve_spent_bytes += added_bytes;
        }
        if before.is_compaction {
            early.awaited_since_tick = self.now_tick;
        }
    }

    /// Gives small writes their reserve back, because a compaction has just freed space in the index.
    pub(super) fn renew_reserve(&mut self) {
        if let Some(early) = &mut self.no_space.early {
            early.reserve_spent_bytes = 0;
        }
    }

    /// Does the next step towards free space, if the store is nearly full.
    pub(super) fn compact_early(&mut self) {
        self.observe_fill();
        let Some(room) = self.room() else { return };
        let is_needed = room.relief == Relief::Coming;

        // A compaction begins only when its schedule is durable, and the next one only when its deletions are.
        let is_near = room.fill.used_bytes >= room.limits.compact_bytes();
        if is_near && self.view.read().compaction_awaits_flush() {
            self.flushing.request();
        }

        // Only a leader that has applied the whole log knows the history. Under CORRUPT, apply refuses compactions.
        let may_compact = is_needed && !self.machine.is_raised(AlarmKind::Corrupt);
        self.advance_phase(may_compact && self.leading_term().is_some(), room.fill);
    }

    /// Notices a store that is far above its quota, as after a mistyped quota. Its history must survive the mistake.
    fn observe_fill(&mut self) {
        let Some(early) = &mut self.no_space.early else { return };
        let keys = self.view.read();
        let used_bytes = keys.sizes().in_use_bytes;
        // Tombstones do not count, because the quota refuses no deletion.
        let is_far_above = early.limits.is_far_above(used_bytes - keys.tombstone_bytes());
        let is_compacting = keys.is_compacting_index();
        drop(keys);
        if used_bytes < early.limits.quota_bytes {
            early.is_far_above = false;
        }
        if !is_far_above || early.is_far_above {
            return;
        }
        if is_compacting {
            // The other members have compacted and take a flood, which would fill this member's disk.
            self.view.expire_clients();
        } else {
            early.is_far_above = true;
            early.owes_warning = true;
        }
    }

    /// Searches for the revision of the next compaction, and proposes it.
    fn advance_phase(&mut self, is_wanted: bool, fill: Fill) {
        let Some(early) = &mut self.no_space.early else { return };
        let keys = self.view.read();
        let is_finished = keys.finished_compaction() == keys.compact_revision();
        early.phase = match (std::mem::replace(&mut early.phase, Phase::Idle), is_wanted) {
            (Phase::Found(compaction) | Phase::Proposed { compaction, .. }, _)
                if keys.compact_revision() >= compaction.revision =>
            {
                early.unreported = Some(compaction);
                Phase::Idle
            }
            (Phase::Found(compaction), _) => {
                let term = self.consensus.soft_state().term;
                let until_tick = self.now_tick + self.config.request_ticks;
                Phase::Proposed { compaction, term, until_tick }
            }
            (proposed @ Phase::Proposed { term, until_tick, .. }, _)
                if self.now_tick < until_tick && self.consensus.soft_state().term == term =>
            {
                proposed
            }
            (Phase::Searching(mut cut), true) if !cut.is_outdated(&keys) => match cut.step(&keys) {
                None => Phase::Searching(cut),
                Some(revision) => {
                    self.pending.proposals.add_internal(internal::compact(revision));
                    early.proposed_tick = self.now_tick;
                    Phase::Found(EarlyCompaction { revision, fill })
                }
            },
            (_, true) if is_finished && self.consensus.can_propose() => {
                Phase::Searching(HistoryCut::new(&keys, early.limits.goal_bytes(fill)))
            }
            _ => Phase::Idle,
        };
    }

    /// Advances the time for which writes have lacked room. `has_waiting_writes` is about the clients of this member.
    pub(crate) fn tick_room(&mut self, elapsed_ms: u64, has_waiting_writes: bool) {
        let Some(room) = self.room() else { return };
        let is_leader = self.consensus.is_leader();
        // Followers wait for the leader's next compaction, which waits for the end of the leader's last one. Their stores
        // are no larger than the leader's meanwhile, so they hold back writes only if the leader would.
        let may_hold_peers = is_leader && !self.is_alone() && room.holds_large_writes();
        let is_awaited = has_waiting_writes || may_hold_peers;
        self.view.set_needs_space(is_awaited || room.has_alarm);
        if is_awaited {
            self.view.make_compaction_urgent();
            self.view.shorten_watchers_delay();
        }
        self.limit_transfers(elapsed_ms, &room);
        self.time_leader(&room);
        if is_leader && room.relief == Relief::Coming {
            self.repeat_compaction();
        }
    }

    /// Ends the state transfers that delay the compaction, once small writes have had no room for too long.
    ///
    /// Large writes wait for the whole transfer, because a member could otherwise never join during a flood. A leader
    /// ends no transfer unless it still commits entries, since the receiver may be needed for the quorum.
    fn limit_transfers(&mut self, elapsed_ms: u64, room: &Room) {
        let applied_index = self.applied_index();
        let Some(early) = &mut self.no_space.early else { return };
        let lacks_room = room.has_alarm || room.holds_small_writes();
        if !(lacks_room && room.is_compacting && room.relief == Relief::Coming) {
            early.stall = None;
            return;
        }
        let stall = early.stall.get_or_insert(Stall { lasted_ms: 0, applied_index });
        stall.lasted_ms += elapsed_ms;
        let has_quorum = !self.consensus.is_leader() || applied_index > stall.applied_index;
        if stall.lasted_ms >= TRANSFER_DELAY_MS_MAX && has_quorum {
            self.view.expire_transfers();
        }
    }

    /// Restarts a follower's wait for a compaction, unless its leader is the one that keeps it waiting.
    fn time_leader(&mut self, room: &Room) {
        let state = self.consensus.soft_state();
        let has_settled_leader = state.leader_id != 0 && self.progress.applied_term == state.term;
        let Some(early) = &mut self.no_space.early else { return };
        let is_due = early.limits.needs_compaction(room.fill) && !room.is_compacting;
        if !is_due || !has_settled_leader || state.is_leader || !self.progress.is_idle() {
            early.awaited_since_tick = self.now_tick;
        }
    }

    /// Shows the followers that this leader compacts early, by an entry without an effect.
    fn repeat_compaction(&mut self) {
        let interval_ticks = self.config.consensus.election_ticks as u64;
        let is_alone = self.is_alone();
        let Some(early) = &mut self.no_space.early else { return };
        if !is_alone && self.now_tick - early.proposed_tick >= interval_ticks {
            early.proposed_tick = self.now_tick;
            // The compact revision never falls, so apply refuses this revision whenever the entry arrives.
            self.pending.proposals.add_internal(internal::compact(self.view.compact_revision()));
        }
    }
}
