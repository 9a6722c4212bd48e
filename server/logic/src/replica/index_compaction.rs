//! The leader compacts history before it fills the memory of the key index. [`index_room`](super::index_room) has the
//! thresholds.
//!
//! As in [`early_compaction`](super::early_compaction), the log gets only ordinary compactions, and history goes only as
//! far as writes need the room. So a compaction begins only if puts go on or wait, and it spares a mass deletion for as
//! long as it can. Unlike there, a row counts the same whatever the size of its value.

use super::Replica;
use super::index_room::Capacities;
use crate::mvcc::{CutStep, Footprint, HistoryCut, KeySpace};
use crate::state_machine::{AlarmKind, internal};

/// The state of a member's index, as far as writes depend on it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IndexFill {
    /// Includes the leases.
    pub footprint: Footprint,
    /// The store may compact early.
    pub may_compact: bool,
    /// A compaction is scheduled that has not yet freed all its memory.
    pub is_compacting: bool,
    /// The index has no history but the tombstones of its last revision, which no compaction can free.
    pub is_all_compacted: bool,
}

/// The facts about the memory of all members, which a replica gets at each tick.
#[derive(Clone, Copy, Debug)]
pub struct IndexPressure {
    pub capacities: Capacities,
    /// Some member holds back writes for which a compaction would make room.
    pub is_awaited: bool,
}

/// A compaction that this member has proposed for lack of memory.
#[derive(Clone, Copy, Debug)]
pub struct IndexCompaction {
    pub revision: i64,
    /// The index when the compaction was proposed.
    pub footprint: Footprint,
}

#[derive(Default)]
pub(super) struct IndexCompactor {
    /// `None` before the first tick.
    pressure: Option<IndexPressure>,
    /// The count of puts when this leader last needed no compaction. Only later puts ask for one.
    settled_puts: Option<u64>,
    /// The compact revision at which a search has found no history before the oldest mass deletion.
    spared_at: Option<i64>,
    search: Option<HistoryCut>,
    /// The last compaction that this member has proposed, until the owner thread reports it.
    proposed: Option<IndexCompaction>,
    /// The tick from which that proposal counts as lost.
    lost_tick: u64,
    /// The compact revision at the last tick.
    known_compaction: Option<i64>,
    /// The least bytes of the index since a compaction began to wait for its readers.
    held_bytes_min: Option<u64>,
    /// Writes depend on the running compaction.
    is_hurrying: bool,
    /// The next turn examines the index. Far from its capacity, only the turn after a tick does, so writes cost nothing here.
    is_look_due: bool,
    /// The applied index at which writes began to wait for a state transfer.
    stalled_at_index: Option<u64>,
}

impl IndexCompactor {
    pub(super) fn has_work(&self) -> bool {
        self.search.is_some()
    }

    pub(super) fn is_hurrying(&self) -> bool {
        self.is_hurrying
    }

    /// Returns whether the index is large enough for a compaction, should it have the history.
    fn is_nearly_full(&self, index: Footprint) -> bool {
        self.pressure
            .is_some_and(|pressure| pressure.capacities.for_compactions.free_bytes(index) == 0)
    }

    /// Does one step of a leader's search. Returns the revision to compact once it is found.
    fn advance(&mut self, keys: &KeySpace, fill: IndexFill) -> Option<i64> {
        let search = self.search.take();
        let IndexPressure { capacities, is_awaited } = self.pressure?;
        let capacity = capacities.for_compactions;
        let puts = keys.counts().puts;
        if !capacity.needs_compaction(fill.footprint) || fill.is_compacting {
            self.settled_puts = Some(puts);
            return None;
        }
        let has_new_puts = *self.settled_puts.get_or_insert(puts) < puts;
        let goal = capacity.goal(fill.footprint, is_awaited);
        let is_spared = goal.needed_bytes == 0 && self.spared_at == Some(keys.compact_revision());
        if !(has_new_puts || is_awaited) || is_spared || fill.is_all_compacted {
            return None;
        }

        let mut search = search.filter(|search| !search.is_outdated(keys)).unwrap_or_else(|| {
            let row_bytes = fill.footprint.history_bytes() / keys.index().history_rows().max(1);
            HistoryCut::by_rows(keys, goal, row_bytes)
        });
        match search.step(keys) {
            CutStep::Searching => self.search = Some(search),
            CutStep::Spared => self.spared_at = Some(keys.compact_revision()),
            CutStep::Found(cut) => return Some(cut.revision),
        }
        None
    }
}

impl Replica {
    pub fn index_fill(&self) -> IndexFill {
        let keys = self.view.read();
        let is_compacting = keys.compact_revision() > keys.finished_compaction();
        IndexFill {
            footprint: keys.footprint() + Footprint::of_leases(self.machine.lessor().len()),
            may_compact: self.may_compact_early() && !self.machine.is_raised(AlarmKind::Corrupt),
            is_compacting,
            is_all_compacted: keys.compact_revision() >= keys.current_revision() && !is_compacting,
        }
    }

    /// Returns the compaction that this member has proposed for lack of memory, once it is applied.
    pub fn take_index_compaction(&mut self) -> Option<IndexCompaction> {
        let view = &self.view;
        let compactor = &mut self.space.index;
        let applied = compactor.proposed.take_if(|own| own.revision <= view.compact_revision())?;
        compactor.lost_tick = 0;
        Some(applied)
    }

    /// Does the next step towards free memory, if the index is nearly full.
    pub(super) fn compact_index_early(&mut self) {
        // A compaction begins only when its schedule is durable, and frees its last memory when its deletions are.
        if self.space.index.is_hurrying && self.view.read().compaction_awaits_flush() {
            self.flushing.request();
        }

        if !self.space.index.is_look_due {
            return;
        }

        // Only a leader that has applied the whole log knows the history, and which puts are new.
        let leads = self.leading_term().is_some() && self.consensus.can_propose();
        let fill = leads.then(|| self.index_fill()).filter(|fill| fill.may_compact);
        let compactor = &mut self.space.index;
        compactor.is_look_due = fill.is_some_and(|fill| compactor.is_nearly_full(fill.footprint));
        let Some(fill) = fill.filter(|_| self.now_tick >= compactor.lost_tick) else {
            compactor.search = None;
            compactor.settled_puts = None;
            return;
        };
        if let Some(revision) = compactor.advance(&self.view.read(), fill) {
            compactor.proposed = Some(IndexCompaction { revision, footprint: fill.footprint });
            compactor.lost_tick = self.now_tick + self.config.request_ticks;
            self.pending.proposals.add_internal(internal::compact(revision));
        }
    }

    /// Takes the facts of a tick, and hurries a compaction on which the memory depends.
    pub fn tick_index_memory(&mut self, pressure: IndexPressure) {
        let IndexFill { footprint, may_compact, is_compacting, .. } = self.index_fill();
        let capacity = pressure.capacities.for_writes;
        let compact_revision = self.view.compact_revision();
        let index_bytes = self.view.read().index().footprint().bytes;
        let compactor = &mut self.space.index;
        compactor.pressure = Some(pressure);
        compactor.is_look_due = true;

        // The entry of an early compaction looks like any other, so each member goes by the size of its index.
        let known = compactor.known_compaction.replace(compact_revision);
        let is_new = known.is_some_and(|known| known < compact_revision);
        let was_needed = pressure.capacities.for_compactions.needs_compaction(footprint);
        if is_new && may_compact && was_needed {
            self.machine.note_early_compaction();
        }

        let is_hurrying = is_compacting && capacity.needs_compaction(footprint);
        compactor.is_hurrying = is_hurrying;
        let is_held = is_compacting && !self.view.compaction_runnable();
        let held_bytes_min = compactor.held_bytes_min.unwrap_or(u64::MAX).min(index_bytes);
        compactor.held_bytes_min = is_held.then_some(held_bytes_min);
        self.publish_needs_space();
        let is_awaited = is_hurrying && pressure.is_awaited;
        if is_awaited {
            self.view.make_compaction_urgent();
            self.view.shorten_watchers_delay();
        }
        self.limit_transfers_for_memory(is_awaited);
        if is_held && capacity.is_overrun(footprint, index_bytes - held_bytes_min) {
            // The other members have compacted and take a flood, which would kill this member.
            self.view.expire_clients();
            self.view.expire_transfers();
        }
    }

    /// Ends the state transfers that delay a compaction for which writes wait.
    ///
    /// The receiver may be needed for the quorum. So a leader first commits an entry without it: a compaction that apply
    /// refuses, because the compact revision never falls.
    fn limit_transfers_for_memory(&mut self, is_awaited: bool) {
        if !is_awaited || !self.view.is_compaction_held_by_transfer() {
            self.space.index.stalled_at_index = None;
            return;
        }
        let applied_index = self.applied_index();
        match self.space.index.stalled_at_index {
            _ if !self.consensus.is_leader() => self.view.expire_transfers(),
            Some(stalled_at_index) if applied_index > stalled_at_index => {
                self.view.expire_transfers()
            }
            Some(_) => {}
            None => {
                self.space.index.stalled_at_index = Some(applied_index);
                self.pending
                    .proposals
                    .add_internal(internal::compact(self.view.compact_revision()));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::testing::Store;
    use crate::mvcc::tests::small_reads;
    use crate::mvcc::{DeleteRange, Put, keys_under};
    use crate::replica::IndexCapacity;

    /// A key of these tests needs 120 bytes, so each is a thousandth of the capacity.
    const CAPACITY: IndexCapacity = IndexCapacity(120_000);

    struct Leader {
        keys: KeySpace,
        compactor: IndexCompactor,
    }

    impl Leader {
        fn new() -> Self {
            let keys = KeySpace::new(small_reads(0));
            let mut leader = Self { keys, compactor: IndexCompactor::default() };
            leader.hear(vec![CAPACITY], false);
            leader
        }

        fn hear(&mut self, voters: Vec<IndexCapacity>, is_awaited: bool) {
            let capacities = Capacities::new(CAPACITY, voters);
            self.compactor.pressure = Some(IndexPressure { capacities, is_awaited });
        }

        /// Runs a whole search, and returns the revision that the leader would compact.
        fn settle(&mut self) -> Option<i64> {
            let fill = IndexFill { footprint: self.keys.footprint(), ..IndexFill::default() };
            loop {
                let revision = self.compactor.advance(&self.keys, fill);
                if !self.compactor.has_work() {
                    return revision;
                }
            }
        }

        fn put(&mut self, key: String, value_bytes: usize) -> Option<i64> {
            let value = Some(vec![0; value_bytes].into());
            let put = Put { key: key.into(), value, lease: Some(0), prev_kv: false };
            self.keys.put(&put, &Store::default()).unwrap().unwrap();
            self.settle()
        }

        /// Puts up to `count` keys. Returns the first compaction.
        fn create(&mut self, prefix: &str, count: usize) -> Option<i64> {
            (0..count).find_map(|number| self.put(format!("{prefix}{number}"), 1))
        }

        fn delete(&mut self, prefix: &'static str) -> i64 {
            let keys = keys_under(&prefix.into());
            self.keys.delete_range(&DeleteRange { keys, prev_kv: false }).revision
        }
    }

    #[test]
    fn oldest_versions_go_by_their_number_and_not_by_their_values() {
        let mut leader = Leader::new();
        let value_bytes = |number| if number < 5 { 100_000 } else { 1 };
        let revision = (0..5000).find_map(|number| leader.put("k".into(), value_bytes(number)));
        assert_eq!(leader.keys.footprint().bytes * 100 / CAPACITY.0, 90);
        // A quarter of the capacity is 28 % of this history.
        let percent = revision.unwrap() * 100 / leader.keys.current_revision();
        assert!((27..=29).contains(&percent), "{percent}");
    }

    #[test]
    fn mass_deletion_stays_until_writes_need_its_memory() {
        let mut leader = Leader::new();
        assert_eq!(leader.create("mistake/", 900), None);
        let deletion = leader.delete("mistake/");
        assert_eq!(leader.settle(), None);
        assert_eq!(leader.create("few/", 20), None);
        assert_eq!(leader.create("many/", 30), Some(deletion));
    }

    #[test]
    fn index_above_its_capacity_keeps_a_deletion_until_a_write_waits() {
        let mut leader = Leader::new();
        assert_eq!(leader.create("mistake/", 1500), None);
        let deletion = leader.delete("mistake/");
        assert_eq!(leader.settle(), None);
        leader.hear(vec![CAPACITY], true);
        assert_eq!(leader.settle(), Some(deletion));
    }

    #[test]
    fn leader_with_a_mistyped_limit_keeps_the_history() {
        let mut leader = Leader::new();
        let usual = IndexCapacity(8 * CAPACITY.0);
        leader.hear(vec![CAPACITY, usual, usual], true);
        assert_eq!((0..3000).find_map(|_| leader.put("k".into(), 1)), None);
        leader.hear(vec![CAPACITY, CAPACITY, usual], true);
        assert!(leader.settle().is_some());
    }
}
