//! Says which results are right, and when a command may refuse, from the model alone.
//!
//! Some faults leave a command no choice but to refuse. A checker that accepted every refusal after any fault would
//! miss a command that refuses needlessly. So the `demands_*` functions say when a command must succeed, and they look
//! only at the objects that the request depends on. Damage to another object is no reason to refuse.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use quorate_logic::mvcc::stored;

use super::cluster::{BUMP, LASTING_LEASE, Period, State};
use super::model::{Model, Object, Reach};
use super::readers::Restored;
use super::store::Condition;
use crate::archive::TimelineId;

/// The manual: a restore to a time may lack the changes of this long.
pub(super) const LAG_MS: i64 = 5000;
/// The manual: a time is wrong by up to this much if the clock jumps, or the cluster is restored, within a reconnect.
const RECONNECT_MS: i64 = 15_000;
/// The manual: a lease that had expired before the archiver saw it gets this TTL.
const EXPIRED_TTL_S: i64 = 60;
/// Clocks may differ by the lag unnoticed, and by a small jump.
const SKEW_MS: i64 = 2 * LAG_MS + 2000;

/// Returns the TTL of each lease that a restored key names.
pub(super) fn leases_of(restored: &Restored) -> BTreeMap<i64, i64> {
    let leases = restored.keys.values().filter_map(stored::decode).map(|row| row.numbers.lease);
    let with_ttl =
        |lease| if lease == LASTING_LEASE.0 { LASTING_LEASE } else { (lease, EXPIRED_TTL_S) };
    leases.filter(|lease| *lease != 0).map(with_ttl).collect()
}

impl Model<'_> {
    /// Returns the true times of the periods that satisfy a condition, each with its end.
    fn times_of(&self, condition: impl Fn(&Period) -> bool) -> Vec<(i64, i64)> {
        let starts = self.cluster.periods.iter().map(|period| period.from_ms);
        let ends = starts.skip(1).chain([self.shared.clocks.borrow().now_ms]);
        let periods = self.cluster.periods.iter().zip(ends).filter(|(period, _)| condition(period));
        periods.map(|(period, to_ms)| (period.from_ms, to_ms)).collect()
    }

    /// Whether the cluster once had the restored keys, and had the restored users at about the same time. Older users
    /// are allowed if the restore has warned of them.
    pub(super) fn has_had(&self, restored: &Restored) -> bool {
        let with_keys = self.times_of(|period| restored.is(&period.state));
        let with_users = self.times_of(|period| period.users == restored.users);
        with_keys.iter().any(|keys| {
            let mut earlier = with_users.iter().filter(|users| users.0 <= keys.1);
            earlier.any(|users| keys.0 <= users.1 + LAG_MS || restored.is_users_noted)
        })
    }

    /// Whether a restore to `time_ms` may give this state.
    ///
    /// Some writer must have stored the state and confirmed that time, and its clock must have shown that time while
    /// the cluster had the state, or within the allowed lag afterwards. So the state must not include a write from
    /// after `time_ms`, unless that writer's own clock has just jumped. If the writer could not notice
    /// that its clock was wrong at that time, the state that the cluster really had then is right too.
    pub(super) fn has_had_at(&self, restored: &Restored, time_ms: i64) -> bool {
        let clocks = self.shared.clocks.borrow();
        let lag_ms = if self.is_near_restore(time_ms) { RECONNECT_MS + LAG_MS } else { LAG_MS };
        let has_state = |object: &Object| object.states.iter().any(|state| restored.is(state));
        let answers = |object: &&Object| match object.writer {
            Some(_) => {
                object.span.contains(time_ms)
                    && self.chunks().any(|own| own.writer == object.writer && has_state(own))
            }
            None => object.reading.time_ms == time_ms && has_state(object),
        };
        let writers: BTreeSet<usize> =
            self.objects.iter().filter(answers).map(|object| object.reading.machine).collect();
        self.times_of(|period| restored.is(&period.state)).into_iter().any(|(from_ms, to_ms)| {
            writers.iter().any(|&machine| {
                if (from_ms..to_ms).contains(&time_ms) && clocks.hides_jumps(machine, time_ms) {
                    return true;
                }
                let has_jumped =
                    clocks.has_jumped(machine, from_ms - RECONNECT_MS, to_ms + RECONNECT_MS);
                let error_ms = if has_jumped { RECONNECT_MS } else { 0 };
                clocks.showed(
                    machine,
                    time_ms,
                    from_ms - error_ms,
                    to_ms + lag_ms.max(LAG_MS + error_ms),
                )
            })
        })
    }

    fn is_near_restore(&self, time_ms: i64) -> bool {
        let mut restores = self.cluster.periods.windows(2).filter(|it| it[0].epoch != it[1].epoch);
        restores.any(|pair| (pair[1].from_ms - time_ms).abs() <= RECONNECT_MS + LAG_MS)
    }

    /// Whether two archivers can disagree on a time, by a wrong clock or a restore.
    pub(super) fn may_dispute(&self, time_ms: i64) -> bool {
        !self.has_true_clocks() || self.is_near_restore(time_ms)
    }

    /// Whether a restore must accept a time in the span of `chunk`.
    pub(super) fn demands_time(&self, chunk: &Object, time_ms: i64) -> bool {
        // A chunk's span may have begun in earlier chunks. Demand only the times after the chunk's own first state.
        let has_time = self.cluster.periods[chunk.states[0].id].from_ms + LAG_MS < time_ms;
        let is_whole = |other: &Object| {
            let is_restorable =
                |state: &Rc<State>| self.restorable.contains(&(other.timeline, state.id));
            other.is_intact && other.states.iter().all(is_restorable)
        };
        let is_near = |other: &&Object| other.states.iter().any(|it| it.id == chunk.last().id);
        let are_whole = self.chunks().filter(is_near).all(is_whole);
        self.has_marker && has_time && are_whole && !self.may_dispute(time_ms)
    }

    /// Returns the states that the objects of a timeline have under one revision.
    pub(super) fn states_at(&self, timeline: TimelineId, revision: i64) -> Vec<&Rc<State>> {
        let objects = self.objects.iter().filter(|object| object.timeline == timeline);
        objects.flat_map(|it| &it.states).filter(|state| state.revision == revision).collect()
    }

    /// Whether the notes show that the writer of a chunk began after each writer of an earlier epoch in its timeline.
    pub(super) fn is_recorded_as_last(&self, chunk: &Object) -> bool {
        let own = self.chunks().filter(|other| other.timeline == chunk.timeline);
        let epochs: BTreeMap<u32, u32> =
            own.filter_map(|it| Some((it.writer?, self.epoch(it)))).collect();
        epochs.into_iter().all(|(writer, epoch)| {
            let is_earlier = epoch < self.epoch(chunk);
            match self.note_tick(writer) {
                Some(tick) => !is_earlier || tick < chunk.reading.listed_tick,
                None => chunk.writer != Some(writer),
            }
        })
    }

    /// Whether one writer has lost its chunk with a revision that another writer has. A reader cannot know whether the
    /// lost chunk belonged to another branch, so it may report a doubt.
    pub(super) fn hides_branch(&self, timeline: TimelineId, revision: i64) -> bool {
        let chunks = || self.chunks().filter(|it| it.timeline == timeline);
        let has =
            |it: &Object| it.is_intact && it.states.iter().any(|state| state.revision == revision);
        chunks().any(has)
            && chunks().filter(|it| it.last().revision >= revision).any(|later| {
                let own = || chunks().filter(|it| it.writer == later.writer);
                own().any(|it| it.states[0].revision < revision) && !own().any(has)
            })
    }

    /// Returns the end whose state the cluster had last, among the ends with a quorum.
    pub(super) fn newest<'a>(&self, ends: &[&'a Object]) -> Option<&'a Object> {
        let current = ends.iter().copied().filter(|it| it.reading.has_quorum && !it.is_void);
        current.max_by_key(|it| (self.period_of(it), it.users.revision, self.is_restorable(it)))
    }

    /// Returns an end that shows the cluster after it had the `restored` state for the last time.
    pub(super) fn later_than<'a>(
        &self,
        restored: &Restored,
        ends: &[&'a Object],
    ) -> Option<&'a Object> {
        let periods = &self.cluster.periods;
        let with_keys = periods.iter().rposition(|period| restored.is(&period.state))?;
        let with_users = periods.iter().rposition(|period| period.users == restored.users)?;
        let is_later = |end: &&Object| {
            let has_later_users =
                end.reading.period > with_users && end.users == periods[end.reading.period].users;
            let is_later =
                self.period_of(end) > with_keys || has_later_users && self.is_caught_up(end);
            // Without a quorum, only a higher revision shows that a snapshot is newer.
            let counts = end.reading.has_quorum || end.last().revision > restored.revision;
            is_later && counts && !end.is_void
        };
        let later: Vec<&Object> = ends.iter().copied().filter(is_later).collect();
        let newest = self.newest(&later).or(later.first().copied())?;

        // The product has one documented limit. After a rollback without further writes, a late upload looks like the
        // continuation of the newest state, and only the clocks show otherwise. So if a clock was wrong, accept a
        // restore that includes the abandoned writes, as long as it lacks nothing.
        let is_continued = periods.iter().filter(|it| restored.is(&it.state)).any(|period| {
            period.state.history().any(|state| state.content == newest.last().content)
        });
        let clocks = self.shared.clocks.borrow();
        let mut late = ends
            .iter()
            .filter(|it| restored.is(it.last()) && it.tick >= newest.reading.listed_tick);
        let is_hidden = late.any(|it| {
            !clocks.were_true(periods[self.period_of(it)].from_ms - SKEW_MS, clocks.now_ms)
        });
        let lacks_nothing = is_continued && restored.users.revision >= newest.users.revision;
        (!is_hidden || !lacks_nothing).then_some(newest)
    }

    /// Returns the ends that the product should find open: all that were stored after the listing of the last writer
    /// whose order note counts. A note counts if it is intact, and the archive has the state that its writer read.
    pub(super) fn open_ends<'a>(&self, ends: &[&'a Object]) -> Vec<&'a Object> {
        let stored = self.shared.store.objects.borrow();
        let damaged = stored.iter().filter(|(_, object)| object.condition != Condition::Intact);
        let ledger = self.shared.ledger.borrow();
        let notes = damaged.map(|(name, _)| name).filter(|it| it.starts_with("notes/"));
        let notes: Vec<&String> = notes.chain(&ledger.lost_notes).collect();
        let is_witness = |end: &&&Object| {
            let has_users = end.users == self.cluster.periods[end.reading.period].users;
            let has_note = !notes.iter().any(|it| it.contains(&end.reading.time_ms.to_string()));
            end.reading.has_quorum && self.is_caught_up(end) && has_users && has_note
        };
        let listed_tick = ends.iter().filter(is_witness).map(|end| end.reading.listed_tick).max();
        ends.iter().copied().filter(|end| Some(end.tick) >= listed_tick).collect()
    }

    /// Whether the archive has the newest state, and shows for each other end that it is older.
    pub(super) fn demands_newest(&self, ends: &[&Object]) -> bool {
        let open = self.open_ends(ends);
        let Some(newest) = self.newest(&open) else { return false };
        let is_shown_older = |end: &&Object| {
            let is_own_base = end.writer.is_none() && end.reading == newest.reading;
            let is_equal = end.last().id == newest.last().id && end.users == newest.users;
            let is_same_history = self.epoch(end) == self.epoch(newest)
                && end.users.revision <= newest.users.revision;
            let is_earlier =
                (self.has_true_clocks() || is_own_base) && self.leads_to(end.last(), newest);
            end.is_intact && !end.is_orphan && is_same_history && (is_equal || is_earlier)
        };
        self.has_marker && self.is_restorable(newest) && open.iter().all(is_shown_older)
    }

    /// Whether the newest state is left to the rules for releases, and these may end in a doubt.
    pub(super) fn may_doubt_ranks(&self) -> bool {
        let has_several = self.objects.iter().any(|it| it.timeline != self.objects[0].timeline);
        let open = self.open_ends(&self.ends());
        let has_lost_note = open.iter().any(|end| self.has_lost_notes(end));
        let are_released = open.iter().all(|end| end.reading.is_released);
        has_several && has_lost_note || are_released && self.has_outranked_timeline()
    }

    /// Whether the highest rank belongs to a snapshot from before the last timeline, both by revisions and by clocks.
    ///
    /// The writers of a release leave such objects after a race:
    ///
    /// 1. An archiver lists the archive, whose highest rank is 1.
    /// 2. Two saves get the ranks 2 and 3. The second save has revision 43.
    /// 3. The archiver takes its snapshot at revision 45, and begins a timeline with rank 2.
    ///
    /// They leave the same objects if the archiver takes its snapshot first, with a clock that is ahead, and the
    /// cluster is rolled back to revision 43 before the second save. Revision 45 then has abandoned writes. No note
    /// tells the two histories apart, so the restore may ask a person.
    fn has_outranked_timeline(&self) -> bool {
        let highest = self.objects.iter().max_by_key(|object| object.timeline);
        let link = highest.filter(|object| object.snapshot.is_some() && object.reading.has_quorum);
        let followed = self.objects.iter().filter(|object| object.snapshot.is_none());
        let last_timeline = followed.map(|object| object.timeline).max();
        let (Some(link), Some(timeline)) = (link, last_timeline) else { return false };
        let is_after_link = |object: &Object| {
            object.states[0].revision > link.last().revision
                && object.reading.time_ms > link.reading.time_ms
        };
        let mut own = self.objects.iter().filter(|object| object.timeline == timeline);
        link.timeline.rank() > timeline.rank() && own.all(is_after_link)
    }

    /// Whether intact chunks, or the history in an intact base, lead from a state to the end of an object.
    fn leads_to(&self, state: &State, end: &Object) -> bool {
        let mut reached = end.last();
        let own = || self.objects.iter().filter(|it| it.is_intact && it.timeline == end.timeline);
        for object in own().rev().filter(|it| it.writer.is_some() && end.writer.is_some()) {
            if object.states.iter().any(|it| it.id == reached.id) {
                reached = &object.states[0];
            }
        }
        let has_history = |base: &Object| {
            base.writer.is_none()
                && base.last().id == reached.id
                && base.reading.compacted <= state.revision
        };
        end.last().descends_from(state)
            && (reached.revision <= state.revision || own().any(has_history))
    }

    /// Whether `verify` has a reason to complain, although each object is intact.
    pub(super) fn lacks_objects(&self) -> bool {
        let has_hole = |chunk: &Object| {
            let own = || self.objects.iter().filter(|it| it.timeline == chunk.timeline);
            let first = &chunk.states[0];
            let mut earlier = own().filter(|it| it.states[0].revision < first.revision).peekable();
            earlier.peek().is_some() && earlier.all(|it| it.last().revision < first.revision)
        };
        let has_lost_end = self.open_ends(&self.ends()).iter().any(|end| !self.is_restorable(end));
        has_lost_end || self.objects.iter().any(|it| it.is_orphan) || self.chunks().any(has_hole)
    }

    /// Returns the restorable states that must survive the deletion of the `doomed` snapshots.
    pub(super) fn retained(&self, doomed: &[String]) -> Reach {
        let is_doomed = |it: &Object| it.snapshot.as_ref().is_some_and(|it| doomed.contains(it));
        let links = || self.bases().filter(|it| it.snapshot.is_some() && it.reading.has_quorum);
        let kept: Vec<&Object> = links().filter(|it| !is_doomed(it) && !it.is_void).collect();
        let is_one_history = self.cluster.now().epoch == 0;
        // The history before the oldest snapshot expires only with that snapshot. Names sort by age, so the oldest
        // snapshot stays if a kept name sorts before all doomed names.
        let keeps_oldest =
            kept.iter().any(|link| doomed.iter().all(|it| link.snapshot.as_ref() < Some(it)));

        let mut retained = Reach::new();
        for object in self.objects.iter().filter(|it| it.is_intact && !is_doomed(it)) {
            let is_base = |link: &&&Object| {
                let is_within = || {
                    let mut own = self.chunks().filter(|it| it.timeline == object.timeline);
                    own.any(|chunk| chunk.states.iter().any(|it| it.id == link.last().id))
                };
                is_one_history
                    || (link.cluster, link.users) == (object.cluster, object.users) && is_within()
            };
            let bases: Vec<&&Object> = kept.iter().filter(is_base).collect();
            let is_whole = object.snapshot.is_some()
                || is_one_history && keeps_oldest
                || self.is_lost(object)
                || self.is_undone(object, doomed);
            for state in &object.states {
                let follows = |link: &&&Object| {
                    link.last().id != state.id && state.descends_from(link.last())
                };
                let has_state =
                    |link: &Object| link.last().id == state.id && link.users == object.users;
                // A timeline without chunks adds nothing to an intact snapshot of its state.
                let is_spare = || {
                    self.chunks().all(|it| it.timeline != object.timeline)
                        && kept.iter().any(|link| link.is_intact && has_state(link))
                };
                let is_saved = |link: &&&Object| has_state(link) && !link.is_intact && !is_spare();
                if is_whole || bases.iter().any(|link| follows(link) || is_saved(link)) {
                    retained.insert((object.timeline, state.id));
                }
            }
        }
        &retained & &self.restorable
    }

    /// Whether an object has data of a lost cluster, whose successor has begun a timeline since.
    fn is_lost(&self, object: &Object) -> bool {
        /// From this revision on, a new cluster does not repeat the keys of a lost cluster by chance.
        const UNIQUE_REVISION_MIN: i64 = 20;
        let is_former = |it: &&Object| it.cluster < self.cluster.first_id;
        if !is_former(&object) || object.last().revision < UNIQUE_REVISION_MIN {
            return false;
        }
        let last_tick = self.bases().filter(is_former).map(|it| it.tick).max();
        let mut successors = self.bases().filter(|it| !is_former(it) && it.snapshot.is_none());
        successors
            .any(|base| self.is_restorable(base) && Some(base.reading.listed_tick) > last_tick)
    }

    /// Whether an object has writes that a bumped restore has undone, and the restored cluster has a backup that stays.
    fn is_undone(&self, object: &Object, doomed: &[String]) -> bool {
        let periods = &self.cluster.periods;
        let Some(first) = periods.iter().position(|period| period.state.revision > BUMP) else {
            return false;
        };
        let restored = &periods[first - 1];
        let is_last_restore = restored.epoch == self.cluster.now().epoch;
        if !is_last_restore
            || self.epoch(object) + 1 != restored.epoch
            || !object.reading.has_quorum
        {
            return false;
        }
        // If the former cluster has deleted its later keys again, the restored cluster has all that it ended with.
        let has_later_key = |state: &State| {
            let mut rows = state.keys.values().filter_map(stored::decode);
            rows.any(|row| row.numbers.mod_revision > restored.state.revision)
        };
        let mut later = periods.iter().filter(|period| {
            period.epoch == self.epoch(object) && period.state.revision >= object.last().revision
        });
        let is_former = |base: &&Object| self.epoch(base) < restored.epoch;
        let last_tick = self.bases().filter(is_former).map(|base| base.tick).max();
        let is_successor = |base: &Object| {
            let stays = base.snapshot.as_ref().is_none_or(|snapshot| !doomed.contains(snapshot));
            let is_later = !is_former(&base) && Some(base.reading.listed_tick) > last_tick;
            stays && is_later && base.reading.has_quorum && self.is_restorable(base)
        };
        later.all(|period| has_later_key(&period.state)) && self.bases().any(is_successor)
    }

    /// Whether nothing stands against the deletion of a snapshot: a later one stays, and has the same history.
    pub(super) fn demands_deletion(&self, location: &String, doomed: &[String]) -> bool {
        let is_later = |it: &String| it > location && !doomed.contains(it);
        let later = || {
            self.bases()
                .filter(|it| it.reading.has_quorum && it.snapshot.as_ref().is_some_and(is_later))
        };
        let is_replaced = later().next().is_some() && later().all(|link| link.is_intact);
        let is_current =
            self.bases().all(|it| it.snapshot.as_ref() != Some(location) || it.reading.has_quorum);
        // Offline objects may justify a refusal. A root may need a copy of the snapshot, which cannot be made while it
        // is offline. And an offline link hides which roots need its snapshot.
        let stored = self.shared.store.objects.borrow();
        let is_offline =
            |name: &String| stored.get(name).is_some_and(|it| it.condition == Condition::Offline);
        let own = self.bases().find(|it| {
            it.snapshot.as_ref() == Some(location)
                && stored[&it.path].condition == Condition::Intact
        });
        let is_hidden =
            own.is_none() && self.bases().any(|it| it.snapshot.is_some() && is_offline(&it.path));
        let is_plain = self.has_marker && self.cluster.now().epoch == 0;
        let is_uncopyable = is_offline(location) || own.is_some_and(|own| self.blocks_copy(own));
        let may_be_needed = is_uncopyable && !self.is_outlived(location, doomed);
        is_plain && is_replaced && is_current && !may_be_needed && !is_hidden
    }

    /// Whether a write-once bucket has a damaged base under the name that a copy of a snapshot would get.
    pub(super) fn blocks_copy(&self, link: &Object) -> bool {
        let stem = link.path.rsplit_once('-').map_or("", |(stem, _)| stem);
        let has_chunks = |base: &Object| self.chunks().any(|it| it.timeline == base.timeline);
        let mut damaged = self.bases().filter(|it| it.snapshot.is_none() && !it.is_intact);
        self.shared.store.is_write_once
            && damaged.any(|it| it.path.starts_with(stem) && has_chunks(it))
    }

    /// Whether a snapshot is the oldest, and the only archiver has passed all other snapshots. No root needs it then.
    pub(super) fn is_outlived(&self, location: &String, doomed: &[String]) -> bool {
        let Some(last) = self.chunks().last() else { return false };
        let mut others = self.objects.iter().filter(|it| it.snapshot.as_ref() != Some(location));
        others.all(|it| {
            it.is_intact
                && match &it.snapshot {
                    Some(other) => {
                        other > location
                            && !doomed.contains(other)
                            && it.users == last.users
                            && self.leads_to(it.last(), last)
                    }
                    None => it.reading == last.reading,
                }
        })
    }
}
