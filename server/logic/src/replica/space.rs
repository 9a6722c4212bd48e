//! Connects a replica to its [`EarlyCompactor`]: decides whether this store may compact early, gathers the facts, and
//! performs the actions.

use super::backend_quota::{BackendQuota, NO_QUOTA};
use super::early_compaction::{
    AppliedCommand, CommandKind, EarlyCompaction, EarlyCompactor, Facts, LastCompaction,
    RaisedAlarms, Sign, SpaceAction, StoreBytes,
};
use super::index_compaction::IndexCompactor;
use super::no_space::NoSpaceAlarm;
use super::room::{Room, SpaceLimits};
use super::{AutoCompaction, Config, Replica};
use crate::mvcc::KeySpace;
use crate::state_machine::{AlarmKind, Command, Request, internal};

/// The revision of the compaction that stands for [`Sign::HeldByTransfer`].
///
/// A sign is a compaction that every release refuses without an effect, because a new kind of command would stop an older
/// member. No compact revision is below -1. Release 0.8 takes either sign for [`Sign::Delayed`].
const HELD_BY_TRANSFER_REVISION: i64 = -2;

/// Whether a member compacts history before that history fills the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompactWhenFull {
    Never,
    /// Only if the owner has shown that history may go: a retention is set, or a client has compacted the store.
    IfHistoryMayGo,
    Always,
}

/// The state by which a replica keeps its store within the quota, and its key index within the memory limit.
pub(super) struct StoreSpace {
    pub(super) quota: BackendQuota,
    pub(super) alarm: NoSpaceAlarm,
    /// `None` without a quota, or if the settings forbid early compaction.
    pub(super) early: Option<EarlyCompactor>,
    pub(super) index: IndexCompactor,
    /// The last [`SpaceAction::NeedSpace`].
    quota_needs_space: bool,
}

impl StoreSpace {
    pub(super) fn new(config: &Config) -> Self {
        let id = config.member.id;
        Self {
            quota: BackendQuota::new(id, NO_QUOTA),
            alarm: NoSpaceAlarm::new(id, config.disarm_below_bytes, config.disarms_unknown_alarms),
            early: None,
            index: IndexCompactor::default(),
            quota_needs_space: false,
        }
    }
}

/// The facts about a command that [`Replica::note_applied`] needs from before its application.
pub(super) struct BeforeApply {
    kind: CommandKind,
    is_internal: bool,
    store: StoreBytes,
}

impl Replica {
    /// Gives this member the limits for early compactions, and for the writes that wait for them. Call this before the
    /// first event. The limits count while [`Replica::may_compact_early`].
    pub fn compact_when_full(&mut self, limits: SpaceLimits) {
        let election_ticks = self.config.consensus.election_ticks as u64;
        self.space.early =
            Some(EarlyCompactor::new(limits, self.config.request_ticks, election_ticks));
        self.compact_early();
    }

    /// Returns whether the owner of this store has shown that its history may go. Once true, this stays true.
    pub(crate) fn may_compact_early(&self) -> bool {
        match self.config.compact_when_full {
            CompactWhenFull::Never => false,
            CompactWhenFull::IfHistoryMayGo => {
                let has_retention = !matches!(self.config.auto_compaction, AutoCompaction::Off);
                has_retention || self.machine.past_compactions().by_client
            }
            CompactWhenFull::Always => true,
        }
    }

    /// Returns whether this store has lost history to an early compaction, and may do so again.
    pub fn has_compacted_early(&self) -> bool {
        self.may_compact_early() && self.machine.past_compactions().was_early
    }

    /// Returns the room for writes, or `None` without early compaction.
    pub fn room(&self) -> Option<Room> {
        Some(self.space.early.as_ref()?.room(&self.space_facts()?))
    }

    /// Returns whether this member has newly found that its quota is probably mistyped.
    pub fn take_far_above_quota(&mut self) -> bool {
        self.space.early.as_mut().is_some_and(EarlyCompactor::take_warning)
    }

    pub fn take_early_compaction(&mut self) -> Option<EarlyCompaction> {
        self.space.early.as_mut()?.take_report()
    }

    /// Returns the bytes that no compaction can free.
    pub fn live_bytes(&self) -> u64 {
        self.store_bytes(&self.view.read()).live
    }

    /// Advances the time for which writes have lacked room. `has_waiting_writes` is about the clients of this member.
    pub fn tick_room(&mut self, has_waiting_writes: bool) {
        let Some(facts) = self.space_facts() else { return };
        let Some(early) = &mut self.space.early else { return };
        let actions = early.tick(&facts, has_waiting_writes);
        self.perform_space_actions(actions);
        self.publish_needs_space();
    }

    /// Tells the flusher whether writes depend on its work, for the quota or for the memory.
    pub(super) fn publish_needs_space(&self) {
        self.view.set_needs_space(self.space.quota_needs_space || self.space.index.is_hurrying());
    }

    /// Does the next step towards free space, if the store is nearly full.
    pub(super) fn compact_early(&mut self) {
        let Some(facts) = self.space_facts() else { return };
        let Some(early) = &mut self.space.early else { return };
        let mut actions = early.observe(&facts);
        let keys = self.view.read();
        actions.extend(early.advance(&facts, &keys));
        // A compaction begins only when its schedule is durable, and the next one only when its deletions are.
        if facts.store.all >= early.limits.compact_bytes() && keys.compaction_awaits_flush() {
            self.flushing.request();
        }
        drop(keys);
        self.perform_space_actions(actions);
    }

    pub(super) fn before_apply(&self, request: &Request) -> Option<BeforeApply> {
        if self.space.early.is_none() || !self.may_compact_early() {
            return None;
        }
        let keys = self.view.read();
        let is_internal = request.id == 0;
        let kind = match &request.command {
            Command::Compact { revision: HELD_BY_TRANSFER_REVISION } if is_internal => {
                CommandKind::Sign(Sign::HeldByTransfer)
            }
            Command::Compact { revision } if *revision > keys.compact_revision() => {
                CommandKind::Compaction
            }
            Command::Compact { .. } if is_internal => CommandKind::Sign(Sign::Delayed),
            Command::Put(put) if put.value.is_none() => CommandKind::KeptValue,
            Command::Txn(txn) if txn.any_put(&mut |put| put.value.is_none()) => {
                CommandKind::KeptValue
            }
            _ => CommandKind::Other,
        };
        Some(BeforeApply { kind, is_internal, store: self.store_bytes(&keys) })
    }

    pub(super) fn note_applied(&mut self, before: &BeforeApply) {
        let after = self.store_bytes(&self.view.read());
        let Some(early) = &mut self.space.early else { return };
        let term = self.progress.applied_term;
        let command = AppliedCommand { kind: before.kind, term, before: before.store, after };
        early.note_applied(&command, self.now_tick);

        // The entry of an early compaction looks like that of a retention, so followers go by the size of the store.
        let is_by_leader = before.kind == CommandKind::Compaction && before.is_internal;
        if is_by_leader && after.all >= early.limits.compact_bytes() {
            self.machine.note_early_compaction();
        }
    }

    /// Returns `None` unless this member compacts early now.
    fn space_facts(&self) -> Option<Facts> {
        if self.space.early.is_none() || !self.may_compact_early() {
            return None;
        }
        let keys = self.view.read();
        let store = self.store_bytes(&keys);
        let compact_revision = keys.compact_revision();
        let is_compacting = keys.is_compacting_index();
        let is_all_compacted = compact_revision >= keys.current_revision() && !is_compacting;
        drop(keys);

        let state = self.consensus.soft_state();
        let has_settled_leader = state.leader_id != 0 && self.progress.applied_term == state.term;
        let has_alarm = self.machine.is_raised(AlarmKind::NoSpace);
        Some(Facts {
            now_tick: self.now_tick,
            term: state.term,
            applied_index: self.applied_index(),
            is_leader: state.is_leader,
            may_compact: self.leading_term().is_some() && self.consensus.can_propose(),
            is_alone: self.is_alone(),
            doubts_quota: state.is_leader && self.doubts_quota(),
            has_caught_up: has_settled_leader && self.progress.is_idle(),
            is_apply_paused: self.is_apply_paused(),
            store,
            compaction: LastCompaction {
                revision: compact_revision,
                is_all_compacted,
                is_compacting,
                awaits_transfer: is_compacting && self.view.is_compaction_held_by_transfer(),
            },
            is_any_disk_low: self.space.alarm.disk_is_low || self.leadership.has_low_peer(),
            alarms: RaisedAlarms {
                has_alarm,
                has_member_alarm: has_alarm && self.space.alarm.has_member_alarm(),
                is_corrupt: self.machine.is_raised(AlarmKind::Corrupt),
            },
        })
    }

    /// Returns whether this member's quota may be a typo that no other voter could correct, because they all run release 0.8.
    ///
    /// The cluster then refuses writes at that quota as it did before the upgrade, which costs no history. But a user who has
    /// set the flag relies on early compaction since release 0.8, and keeps it.
    fn doubts_quota(&self) -> bool {
        self.config.compact_when_full == CompactWhenFull::IfHistoryMayGo
            && !self.space.quota.is_cross_checked(&self.progress.conf_state.voters)
    }

    fn store_bytes(&self, keys: &KeySpace) -> StoreBytes {
        let lease_bytes = self.machine.lessor().size_bytes();
        StoreBytes {
            all: keys.sizes().in_use_bytes + lease_bytes,
            live: keys.live_bytes() + lease_bytes,
            tombstones: keys.tombstone_bytes(),
        }
    }

    fn perform_space_actions(&mut self, actions: Vec<SpaceAction>) {
        let mut propose =
            |revision| self.pending.proposals.add_internal(internal::compact(revision));
        for action in actions {
            match action {
                SpaceAction::Compact(revision) => propose(revision),
                // The compact revision never falls, so apply refuses this revision whenever the entry arrives.
                SpaceAction::Show(Sign::Delayed) => propose(self.view.compact_revision()),
                SpaceAction::Show(Sign::HeldByTransfer) => propose(HELD_BY_TRANSFER_REVISION),
                SpaceAction::NeedSpace(needs_space) => self.space.quota_needs_space = needs_space,
                SpaceAction::HurryClients => {
                    self.view.make_compaction_urgent();
                    self.view.shorten_watchers_delay();
                }
                SpaceAction::EndClients => self.view.expire_clients(),
                SpaceAction::EndTransfers => self.view.expire_transfers(),
            }
        }
    }
}
