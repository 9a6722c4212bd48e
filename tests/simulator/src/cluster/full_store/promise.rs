//! The promises of early compaction that hold at every moment.
//!
//! The numbers here are those of the manual, and the bytes are those of the model. The server's own constants and counts
//! stay out, so that a mistake in them shows.

use std::collections::BTreeSet;

use crate::history::Revisions;
use crate::invariants::Violation;
use crate::invariants::agreement::AppliedState;
use crate::member::plan::EXCESS_BYTES;
use crate::model::Model;
use crate::model::sizes::{SizeHistory, StoreSize};

const LEASE_BYTES: u64 = 64;
/// The leases that may have come and gone between two states that the scenario has seen.
const UNSEEN_LEASES: u64 = 3;
/// The share of the history by which an early compaction may miss its half, as a divisor.
const TOLERANCE_DIVISOR: u64 = 16;

/// The settings of the members, as far as the promises depend on them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Settings {
    pub(super) quota_bytes: u64,
    /// At least one member compacts when it is full.
    pub(super) may_compact: bool,
}

pub(super) struct Promise {
    sizes: SizeHistory,
    /// The times between two compactions or changes of the settings, oldest first. The last one lasts.
    periods: Vec<Period>,
    /// The most bytes that leases may have taken. The model has no leases, so each check gives the server the benefit.
    lease_bytes_max: u64,
    /// A condition of the promise has been broken since the cluster was last seen healthy, so NOSPACE is allowed.
    may_refuse: bool,
    /// The refusals that clients had got at the last check.
    refusals: u64,
    /// The largest quota of the run.
    quota_bytes_max: u64,
}

#[derive(Clone, Copy, Debug)]
struct Period {
    settings: Settings,
    compacted: i64,
    /// The newest revision that a leader may have had in this period.
    last_revision: i64,
    /// An alarm was raised in this period, so tombstones counted against the quota.
    had_alarm: bool,
}

impl Settings {
    pub(super) fn share(self, percent: u64) -> u64 {
        self.quota_bytes * percent / 100
    }

    /// Returns the size beyond which the quota is probably mistyped.
    pub(super) fn far_above_bytes(self) -> u64 {
        self.share(150) + EXCESS_BYTES
    }

    /// Returns whether a store is at 90 % with enough history, if its leases take `lease_bytes`.
    fn is_nearly_full(self, live_bytes: u64, history_bytes: u64, lease_bytes: u64) -> bool {
        live_bytes + history_bytes + lease_bytes >= self.share(90) && history_bytes >= self.share(5)
    }
}

impl Promise {
    pub(super) fn new(settings: Settings) -> Self {
        Self {
            sizes: SizeHistory::default(),
            periods: vec![Period { settings, compacted: -1, last_revision: 1, had_alarm: false }],
            lease_bytes_max: 0,
            may_refuse: false,
            refusals: 0,
            quota_bytes_max: settings.quota_bytes,
        }
    }

    pub(super) fn settings(&self) -> Settings {
        self.period().settings
    }

    /// Takes the settings with which the members restart.
    pub(super) fn change_settings(&mut self, settings: Settings) {
        self.periods.push(Period { settings, ..self.period() });
    }

    /// Allows NOSPACE until [`Promise::renew`].
    pub(super) fn suspend(&mut self) {
        self.may_refuse = true;
    }

    /// Forbids NOSPACE again. The cluster has no alarm, and no request is under way.
    pub(super) fn renew(&mut self, refusals: u64) {
        self.may_refuse = false;
        self.refusals = refusals;
    }

    /// Returns the revision of the last compaction.
    pub(super) fn compacted(&self) -> i64 {
        self.period().compacted
    }

    /// Returns the size of a store that has applied everything, and has finished its compactions.
    pub(super) fn size(&self) -> StoreSize {
        self.size_since(self.compacted())
    }

    /// Returns the size of a store on which a reader has delayed all compactions after that at `compacted`.
    pub(super) fn size_since(&self, compacted: i64) -> StoreSize {
        self.size_at(self.sizes.revision(), compacted)
    }

    /// Returns the size of a store that has applied the revision `current`, or as much of it as has been checked.
    pub(super) fn size_at(&self, current: i64, compacted: i64) -> StoreSize {
        self.sizes.size(current.min(self.sizes.revision()), compacted)
    }

    /// Returns whether the leader has to compact after a small write, whatever its leases take.
    pub(super) fn is_compaction_due(&self) -> bool {
        let size = self.size();
        let settings = self.settings();
        self.compacted() < self.sizes.revision()
            && settings.is_nearly_full(size.live_bytes, size.put_bytes - size.live_bytes, 0)
            && size.live_bytes + self.lease_bytes_max < settings.share(95)
            && (size.put_bytes >= settings.share(99) || !self.begins_with_mass_deletion())
    }

    /// Returns whether any compaction that frees something would take a mass deletion.
    fn begins_with_mass_deletion(&self) -> bool {
        let period = self.period();
        let mut revisions = period.compacted.max(0) + 1..=self.sizes.revision();
        let deletion = revisions.find(|revision| self.is_mass_deletion(&period, *revision));
        deletion.is_some_and(|deletion| self.size_since(deletion - 1) == self.size())
    }

    /// Checks the newest state of the cluster. Clients have got so many `refusals` for lack of space, and have asked for
    /// the compactions in `asked`.
    pub(super) fn check(
        &mut self,
        model: &Model,
        newest: &AppliedState,
        refusals: u64,
        asked: &BTreeSet<i64>,
    ) -> Result<(), Violation> {
        let leases = newest.leases.leases.len() as u64;
        self.lease_bytes_max = self.lease_bytes_max.max((leases + UNSEEN_LEASES) * LEASE_BYTES);
        while let Some(live_bytes) = self.sizes.advance(model) {
            self.may_refuse |= live_bytes + self.lease_bytes_max >= self.settings().share(85);
        }
        self.periods.last_mut().expect("a period lasts").last_revision = model.revision();
        self.note_compactions(newest.revisions, asked)?;
        self.periods.last_mut().expect("a period lasts").had_alarm |= !newest.alarms.is_empty();

        let size = self.size();
        let has_refused = std::mem::replace(&mut self.refusals, refusals) < refusals;
        if !self.may_refuse && (has_refused || !newest.alarms.is_empty()) {
            let text = format!("alarms {:?} at {size:?} with {:?}", newest.alarms, self.settings());
            return Err(Violation::new("history causes no NOSPACE", text));
        }
        let largest = Settings { quota_bytes: self.quota_bytes_max, ..self.settings() };
        if size.put_bytes > largest.far_above_bytes() {
            return Err(Violation::new("the store stays bounded", format!("{size:?}")));
        }
        Ok(())
    }

    fn period(&self) -> Period {
        *self.periods.last().expect("a period lasts")
    }

    /// Begins a period for each new compaction, and checks a compaction that no client has asked for.
    fn note_compactions(&mut self, now: Revisions, asked: &BTreeSet<i64>) -> Result<(), Violation> {
        let before = self.period();
        if now.compacted <= before.compacted {
            return Ok(());
        }
        // A member may have applied a client's compaction in the same turn as the last one.
        let unseen = asked.range(before.compacted + 1..now.compacted);
        self.periods.extend(unseen.map(|&compacted| Period { compacted, ..before }));
        if !asked.contains(&now.compacted) {
            self.check_early_compaction(now.compacted)?;
        }
        self.periods.push(Period { compacted: now.compacted, had_alarm: false, ..before });
        Ok(())
    }

    /// Looks for a state of the cluster in which a leader was right to choose `revision`. Writes and the compactions of
    /// clients go on while that leader searches and proposes.
    fn check_early_compaction(&self, revision: i64) -> Result<(), Violation> {
        let states = self.periods.iter().flat_map(|period| {
            (revision..=period.last_revision).map(move |current| (period, current))
        });
        let due =
            Vec::from_iter(states.filter(|(period, current)| self.may_compact(period, *current)));
        let halving = Vec::from_iter(
            due.iter().filter(|(period, current)| self.is_half(period, *current, revision)),
        );
        let invariant = if due.is_empty() {
            "history stays until the store is nearly full of it"
        } else if halving.is_empty() {
            "an early compaction keeps half of the history"
        } else if !halving
            .iter()
            .any(|(period, current)| self.needs_deletions(period, *current, revision))
        {
            "a mass deletion stays until writes need its space"
        } else {
            return Ok(());
        };
        let (before, after) = (self.size(), self.size_since(revision));
        let text =
            format!("the compaction at {revision} in {:?}: {before:?} to {after:?}", self.period());
        Err(Violation::new(invariant, text))
    }

    fn may_compact(&self, period: &Period, current: i64) -> bool {
        let settings = period.settings;
        let size = self.sizes.size(current, period.compacted);
        settings.may_compact
            && settings.is_nearly_full(size.live_bytes, size.history_bytes(), self.lease_bytes_max)
            && size.live_bytes < settings.share(95)
            && size.put_bytes <= settings.far_above_bytes()
    }

    fn is_mass_deletion(&self, period: &Period, revision: i64) -> bool {
        self.sizes.deleted_bytes(revision) >= period.settings.share(5)
    }

    /// Returns whether a mass deletion follows `revision`. As many deletions in several revisions count too, if the
    /// compaction has freed 5 %.
    fn spares_deletions(&self, period: &Period, current: i64, revision: i64) -> bool {
        let used_bytes = |compacted| self.sizes.size(current, compacted).used_bytes;
        let freed_bytes = used_bytes(period.compacted).saturating_sub(used_bytes(revision));
        let later_bytes: u64 =
            (revision + 1..=current).map(|later| self.sizes.deleted_bytes(later)).sum();
        let begins_run = self.sizes.deleted_bytes(revision + 1) > 0
            && later_bytes.min(freed_bytes) >= period.settings.share(5);
        begins_run || self.is_mass_deletion(period, revision + 1)
    }

    /// Returns whether large writes would have had to wait, or an alarm would have stayed, had the compaction stopped before
    /// any mass deletion.
    fn needs_deletions(&self, period: &Period, current: i64, revision: i64) -> bool {
        let size = self.sizes.size(current, period.compacted);
        let counted_bytes = if period.had_alarm { size.used_bytes } else { size.put_bytes };
        let full_bytes = period.settings.share(if period.had_alarm { 90 } else { 95 });
        let taken = period.compacted.max(0) + 1..=revision;
        taken.filter(|taken| self.is_mass_deletion(period, *taken)).all(|deletion| {
            let freed_bytes = size.used_bytes - self.sizes.size(current, deletion - 1).used_bytes;
            counted_bytes + self.lease_bytes_max >= full_bytes + freed_bytes
        })
    }

    /// Returns whether `revision` is the first one that frees half of the history. If the store would still be nearly
    /// full then, the compaction may also take the next halves. It may stop earlier before a mass deletion.
    fn is_half(&self, period: &Period, current: i64, revision: i64) -> bool {
        let size = self.sizes.size(current, period.compacted);
        let kept_bytes = |compacted| self.sizes.size(current, compacted).history_bytes();
        let half_bytes = size.history_bytes() / 2;
        let mut least_bytes = half_bytes;
        while period.settings.is_nearly_full(size.live_bytes, least_bytes, self.lease_bytes_max) {
            least_bytes /= 2;
        }
        let tolerance_bytes = size.history_bytes() / TOLERANCE_DIVISOR;
        let frees_enough = revision == current
            || self.spares_deletions(period, current, revision)
            || kept_bytes(revision) <= half_bytes + tolerance_bytes;
        frees_enough && kept_bytes(revision - 1) + tolerance_bytes >= least_bytes
    }
}
