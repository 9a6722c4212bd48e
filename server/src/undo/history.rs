//! Joins several sources into one history, such as a lagging archive and the cluster.
//!
//! ```text
//! archive   [1 .......... 40]
//! cluster                        [55 ...... 70]
//! history   [1 .......... 40] 41 [56 ...... 70]
//! ```
//!
//! Here the archiver has stopped at revision 40, and the cluster has compacted its history up to 55. No source has the
//! events of the revisions 41 to 55, which are a *gap*. The joined history compares the states at 40 and at 55, and
//! reports each difference as an event of revision 41. So a key that was deleted in the gap still shows up as deleted,
//! but a key that was both created and deleted there is invisible.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use bytes::Bytes;
use quorate_backup::archive::Event;
use quorate_logic::mvcc::stored::KeyValue;

use super::source::Source;
use super::{Selection, State, UndoError, remember};

/// At least one source, the oldest first.
#[derive(Clone, Copy)]
pub(super) struct History<'a, 'b>(pub(super) &'a [&'a Source<'b>]);

/// The revisions that a history has.
#[derive(Clone, Debug, Default)]
pub(super) struct Coverage {
    /// The revision of the first state.
    pub(super) oldest: i64,
    pub(super) gaps: Vec<RangeInclusive<i64>>,
}

impl Coverage {
    /// Whether the history shows the keys as they were just before a revision. If not, it may lack the first deletes of
    /// an accident that began there.
    pub(super) fn has_state_before(&self, revision: i64) -> bool {
        let is_in_gap = self.gaps.iter().any(|it| *it.start() < revision && revision <= *it.end());
        (revision > self.oldest || self.oldest == 1) && !is_in_gap
    }

    /// Returns the gaps that may hide a key or a value that was deleted during `period`. A gap of one revision hides
    /// nothing, because the states before and after that revision show all its writes.
    pub(super) fn gaps_in(
        &self,
        period: RangeInclusive<i64>,
    ) -> impl Iterator<Item = RangeInclusive<i64>> {
        let may_hide = move |gap: &&RangeInclusive<i64>| {
            let overlaps = gap.start() <= period.end() && period.start() <= gap.end();
            overlaps && gap.start() < gap.end()
        };
        self.gaps.iter().filter(may_hide).cloned()
    }
}

/// Names a gap in the reason of a refusal.
pub(super) fn describe_gap(gap: &RangeInclusive<i64>) -> String {
    format!("no source has the revisions {} to {}", gap.start(), gap.end())
}

impl<'a, 'b> History<'a, 'b> {
    pub(super) fn last(self) -> &'a Source<'b> {
        self.0.last().expect("a history has a source")
    }

    /// Returns the first source that reaches a revision.
    pub(super) fn source_of(self, revision: i64) -> &'a Source<'b> {
        self.0
            .iter()
            .copied()
            .find(|source| source.last_revision() >= revision)
            .unwrap_or(self.last())
    }

    /// Passes the oldest state and all later events to `take`.
    pub(super) async fn read(
        self,
        selection: &Selection,
        take: &mut dyn FnMut(Event),
    ) -> Result<Coverage, UndoError> {
        let first = self.0[0];
        if self.0.len() == 1 {
            let oldest = first.history(selection, first.last_revision(), take).await?;
            return Ok(Coverage { oldest, gaps: Vec::new() });
        }
        let mut joiner = Joiner { take, live: BTreeMap::new(), overlap: None };
        let mut reached = first.last_revision();
        let oldest = first.history(selection, reached, &mut |event| joiner.pass(event)).await?;
        let mut coverage = Coverage { oldest, gaps: Vec::new() };
        for source in &self.0[1..] {
            joiner.overlap = Some(Overlap { reached, ..Overlap::default() });
            let last = source.last_revision();
            let begin = source.history(selection, last, &mut |event| joiner.push(event)).await?;
            joiner.finish_overlap();
            coverage.gaps.extend((begin > reached).then_some(reached + 1..=begin));
            reached = last;
        }
        Ok(coverage)
    }

    /// Returns the version of each key that has the given `mod_revision`.
    pub(super) async fn versions(self, wanted: &BTreeMap<Bytes, i64>) -> Result<State, UndoError> {
        let mut state = State::new();
        let mut take = |event: Event| {
            let is_wanted = |it: &KeyValue| wanted.get(&it.key) == Some(&it.numbers.mod_revision);
            event.version.filter(is_wanted).iter().for_each(|it| remember(&mut state, it));
        };
        if !wanted.is_empty() {
            self.read(&Selection::Keys(wanted.keys().cloned().collect()), &mut take).await?;
        }
        if state.len() < wanted.len() {
            let reason = "a compaction has removed old versions; name a backup with --source";
            return Err(UndoError::Refused(reason.to_owned()));
        }
        Ok(state)
    }
}

/// Passes on the events of several sources as one history, without the revisions that two sources both have.
struct Joiner<'a> {
    take: &'a mut dyn FnMut(Event),
    /// The `create_revision` of each key, after the events that were passed on.
    live: BTreeMap<Bytes, i64>,
    overlap: Option<Overlap>,
}

/// The state of a later source before its first new event. The joiner compares it with the state at which the earlier
/// sources ended.
#[derive(Default)]
struct Overlap {
    /// The last revision of the earlier sources.
    reached: i64,
    live: BTreeMap<Bytes, i64>,
    /// The versions that were written in a gap.
    changed: State,
}

impl Joiner<'_> {
    fn push(&mut self, event: Event) {
        match &mut self.overlap {
            Some(overlap) if event.is_base || event.revision <= overlap.reached => {
                track(&mut overlap.live, &event);
                match event.version.filter(|it| it.numbers.mod_revision > overlap.reached) {
                    Some(version) => remember(&mut overlap.changed, &version),
                    None => drop(overlap.changed.remove(&event.key)),
                }
            }
            _ => {
                self.finish_overlap();
                self.pass(event);
            }
        }
    }

    /// Passes on the differences between both states as the events of the gap. Without a gap, there are none.
    fn finish_overlap(&mut self) {
        let Some(Overlap { reached, live, changed }) = self.overlap.take() else { return };
        // A key with another `create_revision` was deleted and created again in the gap, so it gets a delete and a put.
        let gone = self.live.iter().filter(|(key, created)| live.get(*key) != Some(*created));
        let deletes: Vec<_> = gone.map(|(key, _)| (key.clone(), None)).collect();
        let puts = changed.into_iter().map(|(key, version)| (key, Some(version)));
        for (key, version) in deletes.into_iter().chain(puts) {
            self.pass(Event { key, revision: reached + 1, time_ms: None, is_base: false, version });
        }
    }

    fn pass(&mut self, event: Event) {
        track(&mut self.live, &event);
        (self.take)(event);
    }
}

fn track(live: &mut BTreeMap<Bytes, i64>, event: &Event) {
    match &event.version {
        Some(it) => live.insert(Bytes::copy_from_slice(&event.key), it.numbers.create_revision),
        None => live.remove(&event.key),
    };
}
