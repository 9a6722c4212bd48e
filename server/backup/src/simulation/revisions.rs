//! Compares the commands that read single revisions with the model: a restore to a revision, `history` and an undo.

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use quorate_logic::mvcc::stored;

use super::World;
use super::cluster::State;
use super::invariants::{Checked, OFFERED, RIGHT, UNREFUSED, at_once, violation};
use super::model::{Model, Object};
use super::readers::{self, Restored};
use crate::archive::{
    ArchiveError, Event, Excerpt, Filter, Listed, Reader, Span, Stretch, Target, TimelineId,
    history,
};

const LISTED: &str = "history lists the branch that a restore takes";
const UNDONE: &str = "an undo reads one history of the cluster";

impl Model<'_> {
    /// Returns the state that the last epoch in a timeline has under a revision, and a chunk with that state.
    fn latest_at(&self, timeline: TimelineId, revision: i64) -> Option<(&Object, &Rc<State>)> {
        let chunks = self.chunks().filter(|chunk| chunk.timeline == timeline);
        let states =
            chunks.flat_map(|chunk| chunk.states[1..].iter().map(move |state| (chunk, state)));
        let own = states.filter(|(_, state)| state.revision == revision);
        own.max_by_key(|(chunk, _)| (self.epoch(chunk), chunk.reading.listed_tick))
    }

    /// Whether a restore may take another timeline for the newest, although that timeline cannot restore `state`.
    ///
    /// Two archivers can write one history to two timelines that end in the same state. If the writer of `end` has lost
    /// its order note, the product takes the timeline that still has a note. It looks for a revision only in the newest
    /// timeline that spans it, because after a rollback another timeline has other data under the same number.
    fn yields_to_damaged_twin(&self, end: &Object, state: &State) -> bool {
        let is_twin = |other: &&Object| {
            let is_equal = other.last().id == end.last().id && other.users == end.users;
            let has_note = other.writer.is_some_and(|writer| self.note_tick(writer).is_some());
            is_equal && has_note && self.is_restorable(other)
        };
        let has_lost_state = |twin: &Object| {
            let mut own = self.objects.iter().filter(|object| object.timeline == twin.timeline);
            own.any(|object| object.states[0].revision <= state.revision)
                && !self.restorable.contains(&(twin.timeline, state.id))
        };
        self.has_lost_notes(end) && self.ends().into_iter().filter(is_twin).any(has_lost_state)
    }

    fn is_undamaged(&self) -> bool {
        self.has_marker
            && self.objects.iter().all(|object| object.is_intact)
            && !self.lacks_objects()
    }
}

impl World<'_> {
    pub(super) fn check_revision(
        &mut self,
        model: &Model<'_>,
        timeline: TimelineId,
        revision: i64,
        is_offered: bool,
    ) -> Checked {
        let states = model.states_at(timeline, revision);
        let are_restorable = states.iter().all(|it| model.restorable.contains(&(timeline, it.id)));
        let is_forked = states.iter().any(|it| it.content != states[0].content);
        let latest = model.latest_at(timeline, revision);
        // In a forked timeline, the restore must take the newer branch. If no order note shows which that is, it may
        // take either, but must tell the user about the other.
        let is_abandoned = |restored: &Restored| {
            latest.is_some_and(|(chunk, state)| {
                !restored.is(state) && (!restored.has_notes || model.is_recorded_as_last(chunk))
            })
        };
        let request = || format!("revision {revision} of timeline {timeline}");
        match self.restore(Target::Revision(revision), Some(timeline)) {
            Ok(restored) if is_abandoned(&restored) => {
                violation(RIGHT, format!("{} gives the abandoned {restored:?}", request()))
            }
            Ok(restored) if states.iter().any(|state| restored.is(state)) => {
                self.check_state(model, &restored)
            }
            Ok(restored) => violation(RIGHT, format!("{} is not {restored:?}", request())),
            Err(ArchiveError::Doubt(_)) if model.hides_branch(timeline, revision) => Ok(()),
            Err(error) if is_offered && !is_forked => {
                violation(OFFERED, format!("{}: {error}", request()))
            }
            Err(error) if are_restorable && model.has_marker => {
                violation(UNREFUSED, format!("{}: {error}", request()))
            }
            Err(_) => Ok(()),
        }
    }

    /// Without `--timeline`, a revision of the newest state's timeline gives that timeline's state.
    pub(super) fn check_plain_revision(&mut self, model: &Model<'_>, revision: i64) -> Checked {
        let ends = model.ends();
        let newest = model.newest(&ends).filter(|_| model.demands_newest(&ends));
        let own = newest.and_then(|end| {
            let state = end.last().history().find(|state| state.revision == revision)?;
            let is_plain =
                model.states_at(end.timeline, revision).iter().all(|it| it.id == state.id);
            let is_restorable = model.restorable.contains(&(end.timeline, state.id));
            (is_plain && is_restorable && !model.hides_branch(end.timeline, revision))
                .then_some((end, state))
        });
        match (self.restore(Target::Revision(revision), None), own) {
            (Ok(restored), _)
                if restored.revision != revision
                    || own.is_some_and(|(_, state)| !restored.is(state)) =>
            {
                violation(RIGHT, format!("revision {revision} is not {restored:?}"))
            }
            (Ok(restored), _) => {
                self.check_state(model, &restored)?;
                self.check_other_member(&restored)
            }
            (Err(error), Some((end, state))) if model.yields_to_damaged_twin(end, state) => {
                self.check_advice(model, &error, end.timeline, state)
            }
            (Err(error), Some(_)) => violation(UNREFUSED, format!("revision {revision}: {error}")),
            (Err(_), None) => Ok(()),
        }
    }

    /// Checks that a refusal prints the flags for `state` in `timeline`, and that these flags restore that state.
    fn check_advice(
        &mut self,
        model: &Model<'_>,
        refusal: &ArchiveError,
        timeline: TimelineId,
        state: &State,
    ) -> Checked {
        let flags = format!("`--to-revision {} --timeline {timeline}`", state.revision);
        if !refusal.to_string().contains(&flags) {
            return violation(UNREFUSED, format!("the refusal does not name {flags}: {refusal}"));
        }
        (self.trace)(format_args!("a refusal names {flags}"));
        match self.restore(Target::Revision(state.revision), Some(timeline)) {
            Ok(restored) if restored.is(state) => self.check_state(model, &restored),
            Ok(restored) => violation(RIGHT, format!("{flags} gives {restored:?}")),
            Err(error) => violation(UNREFUSED, format!("{flags}: {error}")),
        }
    }

    /// Checks that the cluster really had each revision that `history` lists. In an undamaged archive, the list must
    /// also follow the last writer's branch, and name any other branch.
    pub(super) fn check_history(&mut self, model: &Model<'_>, timeline: TimelineId) -> Checked {
        let chunks = || model.chunks().filter(|chunk| chunk.timeline == timeline);
        let last = chunks().max_by_key(|chunk| {
            (model.epoch(chunk), chunk.reading.listed_tick, chunk.last().revision)
        });
        let Some(last) = last.filter(|chunk| !chunk.is_orphan && model.has_marker) else {
            return Ok(());
        };
        let times = Span { from_ms: i64::MIN, to_ms: i64::MAX };
        let filter =
            Filter { prefix: Vec::new(), times, timeline: Some(timeline), with_values: true };
        let mut rows = BTreeMap::new();
        let take = &mut |row: Listed| rows.insert(row.revision, row).is_none();
        let omissions = match at_once(history(&self.reader(), &filter, take)) {
            Ok(omissions) => omissions,
            Err(error) => return violation(UNREFUSED, format!("history: {error}")),
        };
        let fails = |reason: String| violation(LISTED, format!("timeline {timeline}: {reason}"));
        for (revision, row) in &rows {
            if !model.states_at(timeline, *revision).iter().any(|state| has_changes(state, row)) {
                return fails(format!("revision {revision} never had these changes"));
            }
        }
        if !model.is_undamaged() || !model.is_recorded_as_last(last) {
            return Ok(());
        }

        // Compare the list with the last writer's chunks.
        let own = chunks().filter(|chunk| chunk.writer == last.writer);
        for state in own.flat_map(|chunk| &chunk.states[1..]) {
            if !rows.get(&state.revision).is_some_and(|row| has_changes(state, row)) {
                return fails(format!("it lacks the newer revision {}", state.revision));
            }
        }
        let end = last.last();
        let leaves = |state: &Rc<State>| {
            let common = state.history().find(|it| it.revision <= end.revision);
            common.is_some_and(|it| it.revision == end.revision && it.content != end.content)
        };
        for revision in rows.keys().filter(|revision| **revision > end.revision) {
            if model.states_at(timeline, *revision).into_iter().all(leaves) {
                return fails(format!("revision {revision} is of the abandoned branch"));
            }
        }
        let is_forked = model.states_at(timeline, end.revision).into_iter().any(leaves);
        let has_one_history = chunks().all(|chunk| model.epoch(chunk) == model.epoch(last));
        match omissions.branches.is_empty() {
            true if is_forked => fails("it names no other branch".to_owned()),
            false if has_one_history => fails(format!("it names {:?}", omissions.branches)),
            _ => Ok(()),
        }
    }

    /// The events of each stretch lead through states of the cluster. The first stretch ends with the `newest` state.
    pub(super) fn check_undo(&mut self, model: &Model<'_>, newest: Option<Restored>) -> Checked {
        let archive = self.reader();
        let stretches = at_once(async { Stretch::all(&Reader::list(&archive).await?, None).await });
        let stretches = match stretches {
            Ok(stretches) => stretches,
            Err(error) if newest.is_some() && model.is_undamaged() => {
                return violation(UNREFUSED, format!("an undo: {error}"));
            }
            Err(_) => return Ok(()),
        };
        for (position, stretch) in stretches.iter().enumerate().take(3) {
            let last_revision = stretch.end.revision;
            let mut events = Vec::new();
            let take = &mut |event: Event| events.push(event);
            let mut excerpt =
                Excerpt { is_selected: &|_| true, last_revision, needs_history: true, take };
            let oldest = match at_once(stretch.read_excerpt(&mut excerpt)) {
                Ok(oldest) => oldest,
                Err(error) if model.is_undamaged() => {
                    return violation(UNREFUSED, format!("an undo: {error}"));
                }
                Err(_) => continue,
            };
            let keys = follow(model, events, oldest, last_revision)?;
            if newest.as_ref().is_some_and(|newest| position == 0 && newest.keys != keys) {
                return violation(
                    UNDONE,
                    format!("it ends with {keys:?}, and not with {newest:?}"),
                );
            }
        }
        Ok(())
    }
}

/// Checks the state after each revision from `oldest` on, and returns the last keys.
fn follow(
    model: &Model<'_>,
    events: Vec<Event>,
    oldest: i64,
    last: i64,
) -> Result<BTreeMap<Bytes, Bytes>, super::Violation> {
    let mut keys = BTreeMap::new();
    let mut events = events.into_iter().peekable();
    for revision in oldest..=last {
        while let Some(event) = events.next_if(|event| event.revision <= revision) {
            readers::apply(&mut keys, event);
        }
        if model.cluster.content_of(revision, &keys).is_none() {
            violation(UNDONE, format!("revision {revision} never had {keys:?}"))?;
        }
    }
    Ok(keys)
}

/// Whether a row of `history` has exactly the changes of a state's revision.
fn has_changes(state: &State, row: &Listed) -> bool {
    let value = |key: &Bytes| state.keys.get(key).and_then(stored::decode).map(|row| row.value);
    let expected: BTreeMap<&Bytes, Option<Bytes>> =
        state.changed.iter().map(|key| (key, value(key))).collect();
    let puts = row.puts.iter().map(|(key, value)| (key, Some(value.clone())));
    expected == puts.chain(row.deletes.iter().map(|key| (key, None))).collect()
}
