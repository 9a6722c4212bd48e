//! Early compaction: the leader compacts history before it fills the store. [`room`](super::room) has the thresholds, and
//! the rule by which writes wait. [`space`](super::space) gathers the [`Facts`], and performs the [`SpaceAction`]s.
//!
//! ```text
//! leader          searches the revision that frees half of the history, and proposes an ordinary compaction
//! each member     flushes the schedule at once, and removes the rows from its index: waiting writes go on
//! each member     deletes the rows from the state store; only then the leader begins its next search
//! ```
//!
//! # History goes only as far as writes need the space
//!
//! A mass deletion turns live data into history, and its tombstones may double the store. If it was a mistake, that
//! history is the way back. So:
//!
//! - Only a write that adds to a nearly full store starts a compaction, or the alarm that such a write has raised.
//! - Tombstones take no room from writes.
//! - A compaction passes a mass deletion only if writes would otherwise have to wait: from 95 % of the quota on if a large
//!   write has followed that deletion, and else from 99 % on. To end a member's alarm, it passes from 90 % on.
//!
//! Clients that create and delete small keys all day, such as locks, would then keep the store at twice its quota. So the
//! leader also compacts while such clients go on in a store that is nearly full with its tombstones. No write waits for such a
//! compaction, and it never passes a mass deletion.
//!
//! # Why this is safe
//!
//! The log gets only compactions, which every release applies alike. No result of an entry depends on this module, so
//! members with and without early compaction stay equal. A write waits before it is proposed.
//!
//! # Followers cannot see what the leader does
//!
//! A leader without early compaction never frees space, and writes must not wait for it for ever. But any other leader may
//! also propose nothing for minutes, while a reader delays its last compaction. So such a leader proposes a [`Sign`] each
//! election timeout. A follower that applies no compaction and no sign for the timeout of a request gives up, and its quota
//! then behaves as without early compaction.
//!
//! A leader that spares a mass deletion sends no sign, and cannot see a write that waits on a follower. So while the store
//! is small enough for such sparing, a follower lets its writes go on after a short time without a sign. Once
//! those writes have taken the store beyond that size, the leader and its followers all know that the deletion must go.
//!
//! # Readers that delay the compaction
//!
//! | the reader | is cut off |
//! |---|---|
//! | a client | by the limits of a full store in `mvcc/read/pins.rs`, once writes wait |
//! | a member that receives the state | once writes have taken the store to 150 % of its quota, or a disk runs low |
//! | either | at once, if writes through other members take this store far above its quota |

use super::room::{Fill, Relief, Room, SpaceLimits};
use crate::mvcc::{Cut, CutGoal, CutStep, HistoryCut, KeySpace};

/// The longest silence after which a follower assumes that its leader spares a mass deletion: 2 s by default.
const SIGN_TICKS_MAX: u64 = 20;

/// The state of a replica, as far as early compaction depends on it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Facts {
    pub(super) now_tick: u64,
    pub(super) term: u64,
    pub(super) applied_index: u64,
    pub(super) is_leader: bool,
    /// This member leads and can propose, and it has applied the entries of all earlier leaders.
    pub(super) may_compact: bool,
    pub(super) is_alone: bool,
    /// This member leads, and must not risk the history on a quota that only it has reported.
    pub(super) doubts_quota: bool,
    /// This member knows a leader, has applied an entry of that leader, and has no further entry to apply.
    pub(super) has_caught_up: bool,
    /// Applying waits for the flusher.
    pub(super) is_apply_paused: bool,
    pub(super) store: StoreBytes,
    /// The disk of this member or of a peer has used up its reserve.
    pub(super) is_any_disk_low: bool,
    pub(super) compaction: LastCompaction,
    pub(super) alarms: RaisedAlarms,
}

/// The state of the last compaction that this member has applied.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LastCompaction {
    pub(super) revision: i64,
    /// The store has no history but the tombstones of its last revision, which no compaction can free.
    pub(super) is_all_compacted: bool,
    /// A compaction is scheduled that has not yet removed all its rows from the index.
    pub(super) is_compacting: bool,
    /// A state transfer from this member delays that compaction.
    pub(super) awaits_transfer: bool,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RaisedAlarms {
    /// NOSPACE is raised, by a member or by a client.
    pub(super) has_alarm: bool,
    /// A member has raised NOSPACE, so writes need space.
    pub(super) has_member_alarm: bool,
    pub(super) is_corrupt: bool,
}

/// The bytes of the keys and leases.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct StoreBytes {
    pub(super) all: u64,
    pub(super) live: u64,
    pub(super) tombstones: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SpaceAction {
    /// Propose a compaction at this revision.
    Compact(i64),
    /// Propose this sign to the followers.
    Show(Sign),
    /// Tell the flusher whether writes depend on its work.
    NeedSpace(bool),
    /// Apply the time limits of a full store to the clients that delay the compaction.
    HurryClients,
    /// End the reads of those clients now.
    EndClients,
    /// End the state transfers that delay the compaction.
    EndTransfers,
}

/// An entry without an effect, by which a leader explains why it does not compact yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sign {
    /// The next compaction will come, so writes should wait for it.
    Delayed,
    /// A state transfer delays that compaction, so writes should go on beyond the quota.
    HeldByTransfer,
}

/// A command that this member has applied.
#[derive(Clone, Copy, Debug)]
pub(super) struct AppliedCommand {
    pub(super) kind: CommandKind,
    /// The term of its entry.
    pub(super) term: u64,
    pub(super) before: StoreBytes,
    pub(super) after: StoreBytes,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CommandKind {
    Compaction,
    Sign(Sign),
    /// The command may copy a stored value. Admission cannot see that size, so it takes such a write for a small one.
    KeptValue,
    Other,
}

/// A compaction that this member has proposed for lack of space.
#[derive(Clone, Copy, Debug)]
pub struct EarlyCompaction {
    pub revision: i64,
    /// The store when the compaction was proposed.
    pub fill: Fill,
    freed_put_bytes: u64,
}

pub(super) struct EarlyCompactor {
    pub(super) limits: SpaceLimits,
    timeouts: Timeouts,
    phase: Phase,
    excess: Excess,
    demand: Demand,
    churn: Churn,
    past_alarms: PastAlarms,
    /// The compact revision at which a search has found no history before the oldest mass deletion.
    spared_at: Option<i64>,
    /// The bytes of the small writes that were applied while large writes had no room.
    reserve_spent_bytes: u64,
    /// See [`Room::may_exceed_quota`].
    may_exceed_quota: bool,
    /// The applied index at which writes began to wait for a state transfer.
    stalled_at_index: Option<u64>,
    signs: SignTimers,
    report: CompactionReport,
}

/// The writes that ask for space, by the terms of their entries.
///
/// Only a write of the present term counts. A new leader may have restarted since an earlier write, and would not
/// compact for it. Its followers therefore admit another write, instead of waiting in vain.
#[derive(Default)]
struct Demand {
    /// The last write that has added to a store in need of a compaction. It is unset once that need has ended.
    term: Option<u64>,
    /// The last large write, unless a mass deletion has followed it.
    large_write_term: Option<u64>,
}

struct Timeouts {
    request_ticks: u64,
    election_ticks: u64,
}

impl Timeouts {
    /// Returns the time within which a follower sees a compaction or a [`Sign`] of a leader that wants to compact.
    fn sign_ticks(&self) -> u64 {
        // Long election timeouts must not hold a write for long. Too short a time only lets a write pass that still fits.
        (2 * self.election_ticks).min(SIGN_TICKS_MAX)
    }
}

/// The state of [`EarlyCompactor::notice_far_above`].
struct Excess {
    /// The member has not yet caught up with a leader, so its store may be the result of another quota.
    is_starting: bool,
    /// The store has been far above its quota, and has not been below the quota since.
    is_far_above: bool,
    /// The owner thread has yet to report `is_far_above`.
    owes_warning: bool,
}

#[derive(Default)]
struct PastAlarms {
    /// A member's alarm was raised at the last turn.
    had_member_alarm: bool,
    /// Such an alarm has ended although the tombstones still fill the store. See [`EarlyCompactor::fill`].
    has_excused_tombstones: bool,
}

/// The times at which a leader owes its followers a [`Sign`], and for which a follower relies on one.
struct SignTimers {
    /// The tick until which the leader's last [`Sign::HeldByTransfer`] counts.
    held_until_tick: u64,
    /// The tick from which a follower has been waiting for a compaction of its present leader.
    awaited_since_tick: Option<u64>,
    /// The tick at which this leader last proposed a compaction or a sign.
    proposed_tick: u64,
    last_sign: Sign,
}

#[derive(Default)]
struct CompactionReport {
    /// The last early compaction that was applied.
    last: Option<EarlyCompaction>,
    /// The owner thread has yet to report `last`.
    is_owed: bool,
}

/// The keys that have come and gone since the last compaction, while the store was nearly full with its tombstones.
#[derive(Default)]
struct Churn {
    /// The bytes of the puts that no later tombstone has matched.
    unmatched_bytes: u64,
    /// The bytes of the tombstones that have followed such puts. A mistaken deletion follows none, so it does not count.
    bytes: u64,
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

impl StoreBytes {
    fn with_tombstones(self) -> Fill {
        Fill { used_bytes: self.all, live_bytes: self.live }
    }

    fn without_tombstones(self) -> Fill {
        Fill { used_bytes: self.all - self.tombstones, live_bytes: self.live }
    }
}

impl Churn {
    fn add(&mut self, put_bytes: u64, tombstone_bytes: u64) {
        self.unmatched_bytes += put_bytes;
        let matched_bytes = tombstone_bytes.min(self.unmatched_bytes);
        self.unmatched_bytes -= matched_bytes;
        self.bytes += matched_bytes;
    }
}

/// Questions, and the notes of what has happened.
impl EarlyCompactor {
    pub(super) fn new(limits: SpaceLimits, request_ticks: u64, election_ticks: u64) -> Self {
        Self {
            limits,
            timeouts: Timeouts { request_ticks, election_ticks },
            phase: Phase::Idle,
            excess: Excess { is_starting: true, is_far_above: false, owes_warning: false },
            demand: Demand::default(),
            churn: Churn::default(),
            past_alarms: PastAlarms::default(),
            spared_at: None,
            reserve_spent_bytes: 0,
            may_exceed_quota: false,
            stalled_at_index: None,
            signs: SignTimers {
                held_until_tick: 0,
                awaited_since_tick: None,
                proposed_tick: 0,
                last_sign: Sign::Delayed,
            },
            report: CompactionReport::default(),
        }
    }

    pub(super) fn room(&self, facts: &Facts) -> Room {
        let limits = self.limits;
        let fill = self.fill(facts);
        let is_expected = self.is_demanded(facts) || facts.compaction.is_compacting;
        let may_be_mistyped = self.excess.is_far_above || facts.doubts_quota;
        let relief =
            if may_be_mistyped || facts.alarms.is_corrupt || limits.is_full_of_live_data(fill) {
                Relief::Never
            } else if !limits.needs_compaction(fill) || !is_expected || self.spares_deletion(facts)
            {
                Relief::Later
            } else if self.has_given_up(facts.now_tick) {
                Relief::Never
            } else {
                Relief::Coming
            };
        Room {
            limits,
            fill,
            relief,
            is_compacting: facts.compaction.is_compacting,
            awaits_transfer: facts.compaction.awaits_transfer,
            may_exceed_quota: self.may_exceed_quota,
            has_reserve: self.reserve_spent_bytes < limits.reserve_bytes(),
            has_alarm: facts.alarms.has_alarm,
            is_corrupt: facts.alarms.is_corrupt,
        }
    }

    /// Returns whether the next turn continues a search, or proposes its result.
    pub(super) fn has_work(&self) -> bool {
        matches!(self.phase, Phase::Searching(_) | Phase::Found(_))
    }

    /// Returns whether this member has newly found that its quota is probably mistyped.
    pub(super) fn take_warning(&mut self) -> bool {
        std::mem::take(&mut self.excess.owes_warning)
    }

    pub(super) fn take_report(&mut self) -> Option<EarlyCompaction> {
        self.report.last.filter(|_| std::mem::take(&mut self.report.is_owed))
    }

    pub(super) fn note_applied(&mut self, command: &AppliedCommand, now_tick: u64) {
        let limits = self.limits;
        let before = command.before.without_tombstones();
        let after = command.after.without_tombstones();
        let added_bytes = after.used_bytes.saturating_sub(before.used_bytes);

        if added_bytes > 0 && limits.needs_compaction(after) && !limits.is_full_of_live_data(after)
        {
            self.demand.term = Some(command.term);
        }
        if before.live_bytes.saturating_sub(after.live_bytes) >= limits.mass_deletion_bytes() {
            self.demand.large_write_term = None;
            // Earlier puts have filled the store with the deleted keys. If the tombstones matched those puts, the leader
            // would compact although no client writes. Keep `demand.term`, or repeated mass deletions would end every search.
            self.churn = Churn::default();
        } else if !limits.is_small(added_bytes) {
            self.demand.large_write_term = Some(command.term);
        }
        if command.after.all >= limits.compact_bytes() {
            let tombstone_bytes =
                command.after.tombstones.saturating_sub(command.before.tombstones);
            self.churn.add(added_bytes, tombstone_bytes);
        } else {
            self.churn = Churn::default();
        }

        if before.used_bytes < limits.wait_bytes(self.may_exceed_quota) {
            self.reserve_spent_bytes = 0;
        } else if command.kind == CommandKind::KeptValue || limits.is_small(added_bytes) {
            self.reserve_spent_bytes += added_bytes;
        }

        match command.kind {
            CommandKind::Compaction => self.churn = Churn::default(),
            CommandKind::Sign(Sign::Delayed) => self.signs.held_until_tick = 0,
            CommandKind::Sign(Sign::HeldByTransfer) => {
                self.signs.held_until_tick = now_tick + self.timeouts.request_ticks;
            }
            CommandKind::KeptValue | CommandKind::Other => return,
        }
        self.signs.awaited_since_tick = None;
    }

    /// Takes another quota, and judges the store as at a start. So a mistyped quota costs no history at run time either.
    pub(super) fn change_quota(&mut self, quota_bytes: u64) {
        self.limits.quota_bytes = quota_bytes;
        self.excess.is_starting = true;
        self.excess.is_far_above = false;
        self.spared_at = None;
        if matches!(self.phase, Phase::Searching(_)) {
            // The goal of the search came from the former quota.
            self.phase = Phase::Idle;
        }
    }

    /// Gives small writes their reserve back, because a compaction has just freed space in the index.
    pub(super) fn renew_reserve(&mut self) {
        self.reserve_spent_bytes = 0;
    }

    /// Returns the bytes that count against the quota.
    ///
    /// Tombstones do not count, with one exception. A member that lacks early compaction, as during an upgrade, raises its
    /// alarm for as long as they fill its store. So they count under an alarm that has come back. The first alarm may be
    /// about a disk instead, which no compaction helps.
    fn fill(&self, facts: &Facts) -> Fill {
        if facts.alarms.has_member_alarm
            && self.past_alarms.has_excused_tombstones
            && !facts.compaction.is_all_compacted
        {
            facts.store.with_tombstones()
        } else {
            facts.store.without_tombstones()
        }
    }

    /// Returns whether writes have asked for space that they do not have yet.
    fn is_demanded(&self, facts: &Facts) -> bool {
        self.demand.term == Some(facts.term) || facts.alarms.has_member_alarm
    }

    /// Returns the bytes that a compaction must free even if that takes a mass deletion.
    fn urgent_bytes(&self, facts: &Facts) -> u64 {
        let bytes_max = if facts.alarms.has_member_alarm {
            self.limits.compact_bytes()
        } else {
            self.limits.sparing_bytes_max(self.demand.large_write_term == Some(facts.term))
        };
        (self.fill(facts).used_bytes + 1).saturating_sub(bytes_max)
    }

    /// Returns whether the leader leaves a nearly full store alone, because its history begins with a mass deletion.
    ///
    /// The leader knows that from its search. A follower concludes it from the leader's silence.
    fn spares_deletion(&self, facts: &Facts) -> bool {
        let is_known = self.spared_at == Some(facts.compaction.revision);
        let is_silent = self.awaited_ticks(facts.now_tick) >= self.timeouts.sign_ticks();
        let may_spare = !facts.compaction.is_compacting && self.urgent_bytes(facts) == 0;
        may_spare && (is_known || is_silent)
    }

    /// Returns the time for which this follower has needed a compaction, without a compaction or a sign from its leader.
    fn awaited_ticks(&self, now_tick: u64) -> u64 {
        self.signs.awaited_since_tick.map_or(0, |since_tick| now_tick - since_tick)
    }

    /// Returns whether this follower has needed a compaction for the timeout of a request, and its leader has sent none.
    fn has_given_up(&self, now_tick: u64) -> bool {
        self.awaited_ticks(now_tick) >= self.timeouts.request_ticks
    }
}

/// The work after each turn of the replica.
impl EarlyCompactor {
    /// Takes the present state of the store. Call this before [`EarlyCompactor::advance`].
    pub(super) fn observe(&mut self, facts: &Facts) -> Vec<SpaceAction> {
        if !self.limits.needs_compaction(facts.store.without_tombstones()) {
            self.demand.term = None;
        }
        let has_alarm_ended = self.past_alarms.had_member_alarm && !facts.alarms.has_member_alarm;
        self.past_alarms.had_member_alarm = facts.alarms.has_member_alarm;
        let may_come_back =
            facts.store.all >= self.limits.compact_bytes() && !facts.is_any_disk_low;
        self.past_alarms.has_excused_tombstones =
            may_come_back && (self.past_alarms.has_excused_tombstones || has_alarm_ended);

        let is_leader_held = !facts.is_leader && facts.now_tick < self.signs.held_until_tick;
        self.may_exceed_quota =
            is_leader_held || facts.compaction.awaits_transfer && !facts.is_any_disk_low;
        self.notice_far_above(facts)
    }

    /// Notices a store that is far above its quota, as after a mistyped quota. Its history must survive the mistake.
    ///
    /// Such a store has grown under another quota: either this member's own before its start, or that of a leader who sees
    /// no need to compact. Otherwise a few huge writes have raced for the last free space, and a compaction must follow.
    fn notice_far_above(&mut self, facts: &Facts) -> Vec<SpaceAction> {
        // Tombstones do not count, because the quota refuses no deletion.
        let is_far_above = self.limits.is_far_above(facts.store.without_tombstones().used_bytes);
        let has_other_quota = self.excess.is_starting || self.has_given_up(facts.now_tick);
        self.excess.is_starting &= !facts.has_caught_up || facts.compaction.is_compacting;

        if facts.store.all < self.limits.quota_bytes {
            self.excess.is_far_above = false;
        }
        if !is_far_above || self.excess.is_far_above {
            return Vec::new();
        }
        if facts.compaction.is_compacting {
            // The other members have compacted and take a flood, which would fill this member's disk.
            return vec![SpaceAction::EndClients, SpaceAction::EndTransfers];
        }
        self.excess.is_far_above = has_other_quota;
        self.excess.owes_warning |= has_other_quota;
        Vec::new()
    }

    /// Does one step of the search for the next compaction, and proposes its result.
    pub(super) fn advance(&mut self, facts: &Facts, keys: &KeySpace) -> Option<SpaceAction> {
        let mut action = None;
        let needed_bytes = self.needed_bytes(facts);
        let is_finished = keys.finished_compaction() == keys.compact_revision();
        self.phase = match (std::mem::replace(&mut self.phase, Phase::Idle), needed_bytes) {
            (Phase::Found(compaction) | Phase::Proposed { compaction, .. }, _)
                if keys.compact_revision() >= compaction.revision =>
            {
                self.report.last = Some(compaction);
                self.report.is_owed = true;
                Phase::Idle
            }
            (Phase::Found(compaction), _) => {
                let until_tick = facts.now_tick + self.timeouts.request_ticks;
                Phase::Proposed { compaction, term: facts.term, until_tick }
            }
            (proposed @ Phase::Proposed { term, until_tick, .. }, _)
                if facts.now_tick < until_tick && facts.term == term =>
            {
                proposed
            }
            (Phase::Searching(mut cut), Some(_)) if !cut.is_outdated(keys) => {
                match cut.step(keys) {
                    CutStep::Searching => Phase::Searching(cut),
                    CutStep::Spared => {
                        self.spared_at = Some(facts.compaction.revision);
                        Phase::Idle
                    }
                    CutStep::Found(Cut { revision, freed_put_bytes }) => {
                        action = Some(SpaceAction::Compact(revision));
                        self.signs.proposed_tick = facts.now_tick;
                        let fill = facts.store.with_tombstones();
                        Phase::Found(EarlyCompaction { revision, fill, freed_put_bytes })
                    }
                }
            }
            (_, Some(needed_bytes)) if is_finished && !facts.compaction.is_all_compacted => {
                let goal = CutGoal {
                    wanted_bytes: self.limits.goal_bytes(facts.store.with_tombstones()),
                    needed_bytes,
                    urgent_bytes: self.urgent_bytes(facts).min(needed_bytes),
                    mass_deletion_bytes: self.limits.mass_deletion_bytes(),
                };
                Phase::Searching(HistoryCut::new(keys, goal))
            }
            _ => Phase::Idle,
        };
        action
    }

    /// Returns the bytes that writes need, if this member should compact now. They are 0 if only tombstones fill the store.
    fn needed_bytes(&self, facts: &Facts) -> Option<u64> {
        let room = self.room(facts);
        if !facts.may_compact || room.relief == Relief::Never {
            return None;
        }
        if room.relief == Relief::Coming && self.is_demanded(facts) {
            return Some(room.fill.used_bytes + 1 - self.limits.compact_bytes());
        }
        let is_churning = self.limits.is_churning(facts.store.with_tombstones(), self.churn.bytes);
        (is_churning && self.spared_at != Some(facts.compaction.revision)).then_some(0)
    }
}

/// The work at each tick.
impl EarlyCompactor {
    /// Limits the readers for which writes wait. `has_waiting_writes` is about the clients of this member.
    pub(super) fn tick(&mut self, facts: &Facts, has_waiting_writes: bool) -> Vec<SpaceAction> {
        if self.spares_deletion(facts) {
            // Small writes need their whole reserve once the compaction begins, since a backup may delay it.
            self.renew_reserve();
        }
        let room = self.room(facts);
        // Followers wait for the leader's next compaction, which waits for the end of the leader's last one. The leader
        // cannot see their writes, but it knows their stores.
        let has_followers = facts.is_leader && !facts.is_alone && self.is_demanded(facts);
        let may_hold_peers = has_followers && self.room_of_peers(facts, room).holds_large_writes();
        let is_awaited = has_waiting_writes || may_hold_peers;
        let will_be_awaited = has_followers && room.holds_large_writes();

        let mut actions =
            vec![SpaceAction::NeedSpace(is_awaited || will_be_awaited || room.has_alarm)];
        actions.extend(is_awaited.then_some(SpaceAction::HurryClients));
        actions.extend(self.limit_transfers(facts, &room));
        self.time_leader(facts, &room);
        actions.extend(self.show_sign(facts, &room));
        actions
    }

    /// Returns the room on the members on which no reader delays the last compaction.
    fn room_of_peers(&self, facts: &Facts, own: Room) -> Room {
        let is_delayed = |last: &EarlyCompaction| {
            facts.compaction.is_compacting && last.revision == facts.compaction.revision
        };
        let freed_bytes =
            self.report.last.filter(is_delayed).map_or(0, |last| last.freed_put_bytes);
        let used_bytes = own.fill.used_bytes - freed_bytes.min(own.fill.history_bytes());
        let fill = Fill { used_bytes, ..own.fill };
        let relief = if self.limits.needs_compaction(fill) { own.relief } else { Relief::Later };
        Room { fill, relief, ..own }
    }

    /// Ends the state transfers that delay the compaction, once writes have no more room.
    ///
    /// A leader ends no transfer unless it still commits entries, since the receiver may be needed for the quorum.
    fn limit_transfers(&mut self, facts: &Facts, room: &Room) -> Option<SpaceAction> {
        // Under a client's alarm, the cluster refuses all writes, so no write needs room.
        let lacks_room =
            if room.has_alarm { facts.alarms.has_member_alarm } else { room.holds_large_writes() };
        if !(lacks_room && room.awaits_transfer && room.relief == Relief::Coming) {
            self.stalled_at_index = None;
            return None;
        }
        let stalled_at_index = *self.stalled_at_index.get_or_insert(facts.applied_index);
        let has_quorum = !facts.is_leader || facts.applied_index > stalled_at_index;
        has_quorum.then_some(SpaceAction::EndTransfers)
    }

    /// Restarts a follower's wait for a compaction, unless its leader is the one that keeps it waiting.
    fn time_leader(&mut self, facts: &Facts, room: &Room) {
        let is_due = self.limits.needs_compaction(room.fill) && self.is_demanded(facts);
        let may_spare = self.urgent_bytes(facts) == 0;
        // A follower with a backlog must not give up, but it must notice a sparing leader too.
        let follows = !facts.is_leader && (facts.has_caught_up || may_spare);
        let awaits_leader = is_due && !room.is_compacting && follows;
        let mut since_tick = self.signs.awaited_since_tick.unwrap_or(facts.now_tick);
        if may_spare {
            // The leader may spare a mass deletion for hours, which is no reason to give up on that leader.
            since_tick = since_tick.max(facts.now_tick.saturating_sub(self.timeouts.sign_ticks()));
        }
        self.signs.awaited_since_tick = awaits_leader.then_some(since_tick);
    }

    /// Shows the followers why this leader does not compact: each election timeout, and at once if the reason changes.
    fn show_sign(&mut self, facts: &Facts, room: &Room) -> Option<SpaceAction> {
        if !facts.is_leader || facts.is_alone {
            return None;
        }
        let is_coming = room.relief == Relief::Coming;
        let sign =
            if is_coming && room.may_exceed_quota { Sign::HeldByTransfer } else { Sign::Delayed };
        // While a leader waits for its flusher, only its followers apply entries, so only they may see a full store.
        let is_expected = is_coming || facts.is_apply_paused;
        let is_due = is_expected
            && facts.now_tick - self.signs.proposed_tick >= self.timeouts.election_ticks;
        let is_new = std::mem::replace(&mut self.signs.last_sign, sign) != sign;
        if !is_due && !is_new {
            return None;
        }
        self.signs.proposed_tick = facts.now_tick;
        Some(SpaceAction::Show(sign))
    }
}

#[cfg(test)]
mod tests;
