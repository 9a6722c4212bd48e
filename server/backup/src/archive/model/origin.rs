//! Notices that the newest state belongs to a cluster which was not restored from the archive. Pure.
//!
//! A single member loses its disk, and its supervisor starts it again, empty and with the same cluster ID. The archiver
//! follows it, so the empty store is rightly recorded as the newest state. But the person who now restores the archive
//! most likely wants the lost keys. A rollback looks similar, and there the newest state is the wanted one. The two
//! differ in where the later history begins:
//!
//! ```text
//! earlier history    [10] ..... 40 ..... 50
//! after a rollback              [40] ... 45'     has a state of the archive in its past
//! after a loss       [1] ... 4'                  has none, so a person must choose
//! ```
//!
//! The evidence is the first base of the later history:
//!
//! 1. A cluster that was restored from a timeline has the first state of that timeline in its past. So the base must
//!    reach that revision, and its history must have the same keys there. Revision 1 shows nothing, because each
//!    cluster begins with it.
//! 2. A compaction or a bump may have dropped that history. A key keeps its `create_revision` through both, and
//!    inherited keys are older than all others. So if the timeline never had the oldest key of the base, then the base
//!    has inherited no key from it.
//!
//! Two archivers can also record one history in two timelines, and retention may leave the earlier timeline a later
//! first base than the other has. So timelines with a common state and no break between them are related.
//!
//! The evidence lies in the data and not in a writer's note, so it also exists in the archives of older releases.
//!
//! # Why this is safe
//!
//! The result can only turn a restore of the newest state into a refusal. It chooses no other state, and retention does
//! not ask for it. Retention deletes the first bases of the later history in time, so a refusal needs positive
//! evidence. Otherwise each rollback would turn into a doubt some weeks later.

use std::collections::BTreeSet;

use super::graph::{Answer, Graph, Need, State};
use super::lineage::is_bump;
use super::planner::ANY_BASE;
use super::refusal::choice;
use super::timeline::Timeline;
use crate::archive::format::{BaseName, End, UNKNOWN, time_text};

/// The revision of a store that has had no write.
const EMPTY_REVISION: i64 = 1;
const UNRELATED: &str =
    "its newest state does not come from its earlier backups, as after a member has lost its data";

/// Where the history of a base began.
enum Origin<'a> {
    Timeline(&'a Timeline),
    /// In none of the earlier timelines.
    Elsewhere,
    Unknown,
}

/// Whether the history in a base has the first written state of a timeline.
enum History {
    Has,
    Lacks,
    /// The base has compacted that revision.
    Compacted,
    /// No readable object has the digest of that state.
    Unknown,
}

impl Graph {
    /// Refuses the newest state if the archive has an earlier history from which that state does not come.
    ///
    /// With a `cluster`, only the histories under that ID count.
    pub(crate) fn refuse_unrelated(&self, newest: State, cluster: Option<u64>) -> Answer<()> {
        let mut unrelated = self.unrelated_timelines(newest)?;
        unrelated.retain(|timeline| cluster.is_none_or(|id| id == timeline.name.cluster));
        let describe = |state: State, cluster: &str| -> Answer<String> {
            let time = time_text(self.last_time_ms(state));
            Ok(format!("{} (the {cluster} cluster, as of {time})", self.flags(state)?))
        };

        // A member may have lost its data more than once, so name the end of each earlier history.
        let mut points = Vec::new();
        for (position, timeline) in unrelated.iter().enumerate() {
            if unrelated.get(position + 1).is_some_and(|next| !self.may_leave(timeline, next)) {
                continue;
            }
            let ranges = self.outline.ranges_of(timeline);
            let Some(end) = ranges.iter().map(|range| range.to_revision).max() else { continue };
            if let Some(state) = self.branches(timeline.name.id, end)?.first() {
                points.push(describe(*state, "earlier")?);
            }
        }
        if points.is_empty() {
            return Ok(());
        }
        points.push(describe(newest, "new")?);
        Err(choice(UNRELATED, &points).into())
    }

    /// Returns the earlier timelines from which a state provably does not come, unless a person has left them behind.
    fn unrelated_timelines(&self, newest: State) -> Answer<Vec<&Timeline>> {
        // Go back through the timelines. Only a possible break needs a download.
        let own = self.timeline_of(newest);
        let mut later = own;
        while let Some(previous) = self.ranked_below(later).pop() {
            if !self.may_leave(previous, later) {
                later = previous;
                continue;
            }
            let Some(base) = self.first_base(later) else { return Ok(Vec::new()) };
            let earlier = self.recorded_before(later, base)?;
            match self.origin(later, base, &earlier)? {
                _ if earlier.is_empty() => later = previous,
                Origin::Elsewhere => return Ok(earlier),
                // A bump shows that a person has chosen this source, which settles each doubt before it.
                Origin::Timeline(source) if !is_bump(source.end(), base.identity.revision) => {
                    later = source;
                }
                Origin::Timeline(_) | Origin::Unknown => return Ok(Vec::new()),
            }
        }

        // No archiver has compared a snapshot that lies in no timeline, and a new cluster may pass the revision of the
        // lost one between two saves. Downloading every snapshot would take too long, so ask only the base that the
        // restore needs anyway.
        let has_snapshots =
            own.is_saved() || self.ranked_below(own).iter().any(|lower| lower.is_saved());
        let path = self.plan(newest, ANY_BASE)?.filter(|_| has_snapshots);
        let Some(path) = path else { return Ok(Vec::new()) };
        let mut unrelated = Vec::new();
        for timeline in self.recorded_before(own, &path.base)? {
            match self.search_history(&path.base, timeline)? {
                History::Lacks if !self.share_state(timeline, own)? => unrelated.push(timeline),
                _ => break,
            }
        }
        Ok(unrelated)
    }

    /// Returns the timelines with a base and a write that rank below `later`, ascending.
    fn ranked_below(&self, later: &Timeline) -> Vec<&Timeline> {
        let mut lower: Vec<&Timeline> = self.outline.timelines.iter().collect();
        lower.retain(|timeline| {
            let has_data = !timeline.bases.is_empty() && timeline.end() > EMPTY_REVISION;
            has_data && timeline.name.id.rank() < later.name.id.rank()
        });
        lower.sort_by_key(|timeline| timeline.name.id);
        lower
    }

    /// Returns the timelines that a break or an order note shows to be earlier than a base of `later`, ascending.
    ///
    /// A rank is no such proof. If two writers begin together, the higher rank may have the lower revision.
    fn recorded_before(&self, later: &Timeline, base: &BaseName) -> Answer<Vec<&Timeline>> {
        let own = End::Base(*base);
        let mut ends = self.ends.clone();
        ends.retain(|end| *end != own && end.revision() > EMPTY_REVISION);
        let mut covered = BTreeSet::new();
        for note in self.orders.iter().filter(|note| note.is_from_writer_of(&own)) {
            let cover = self.learned.covers.get(note).ok_or(Need::Order(*note))?;
            covered.extend(ends.iter().filter(|end| cover.has(end)).map(End::timeline));
        }
        let mut earlier = self.ranked_below(later);
        earlier.retain(|timeline| {
            covered.contains(&timeline.name.id) || self.outline.has_break(timeline, later)
        });
        Ok(earlier)
    }

    /// Whether the names alone suggest that `later` does not continue `previous`.
    fn may_leave(&self, previous: &Timeline, later: &Timeline) -> bool {
        let goes_back = later.extent().is_some_and(|extent| *extent.start() < previous.end());
        let has_other_id = previous.name.cluster != later.name.cluster;
        goes_back || has_other_id || self.outline.has_break(previous, later)
    }

    /// Returns the base that has compacted the least, among those without a known defect.
    fn first_base<'a>(&self, timeline: &'a Timeline) -> Option<&'a BaseName> {
        let usable = timeline.bases.iter().filter(|base| self.defect(base).is_none());
        usable.min_by_key(|base| base.identity.revision)
    }

    /// Finds the last of the `earlier` timelines from which a base of `later` comes.
    fn origin<'a>(
        &self,
        later: &Timeline,
        base: &BaseName,
        earlier: &[&'a Timeline],
    ) -> Answer<Origin<'a>> {
        let highest = earlier.iter().map(|timeline| timeline.end()).max().unwrap_or(0);
        let mut origin = Origin::Elsewhere;
        for timeline in earlier.iter().rev() {
            let is_source = match self.search_history(base, timeline)? {
                History::Has => Some(true),
                History::Lacks => Some(false),
                History::Compacted => self.has_inherited(base, timeline, highest)?,
                History::Unknown => None,
            };
            match is_source {
                Some(true) => return Ok(Origin::Timeline(timeline)),
                Some(false) if self.share_state(timeline, later)? => {
                    return Ok(Origin::Timeline(timeline));
                }
                Some(false) => {}
                None => origin = Origin::Unknown,
            }
        }
        Ok(origin)
    }

    /// Looks for the first written state of a timeline in the history of a base.
    fn search_history(&self, base: &BaseName, timeline: &Timeline) -> Answer<History> {
        let Some(first) = self.first_base(timeline) else { return Ok(History::Unknown) };
        let revision = first.identity.revision.max(EMPTY_REVISION + 1);
        if base.identity.revision < revision {
            return Ok(History::Lacks);
        }
        let past = self.past_keys(*base, revision)?;
        if past.is_compacted {
            return Ok(History::Compacted);
        }
        let digests = self.digests_at(timeline, revision)?;
        Ok(if digests.contains(&past.digest) {
            History::Has
        } else if digests.is_empty() || digests.contains(&UNKNOWN) {
            History::Unknown
        } else {
            History::Lacks
        })
    }

    /// Whether two timelines have the same keys at the first base of `earlier`, or at the lower of their ends.
    ///
    /// An application may repeat its first writes on an empty cluster. So equal keys prove nothing if an archiver has
    /// found another history in between.
    fn share_state(&self, earlier: &Timeline, later: &Timeline) -> Answer<bool> {
        if self.outline.has_break(earlier, later) {
            return Ok(false);
        }
        let first = self.first_base(earlier).map(|base| base.identity.revision);
        let revisions = first.into_iter().chain([earlier.end().min(later.end())]);
        for revision in revisions.filter(|revision| *revision > EMPTY_REVISION) {
            let known = self.digests_at(earlier, revision)?;
            let is_shared = |digest: &u64| *digest != UNKNOWN && known.contains(digest);
            if self.digests_at(later, revision)?.iter().any(is_shared) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the digests of the keys that a timeline has at a revision, by its chunks or else by its first base.
    fn digests_at(&self, timeline: &Timeline, revision: i64) -> Answer<Vec<u64>> {
        let runs = self.runs_of(timeline.name.id).iter().filter(|run| run.has(revision));
        let mut states: Vec<State> = runs.map(|run| run.state(revision)).collect();
        if states.is_empty() {
            let first = self.first_base(timeline).filter(|base| base.identity.revision == revision);
            states.extend(first.copied().map(State::Base));
        }
        states.into_iter().map(|state| Ok(self.signature(state)?.keys)).collect()
    }

    /// Returns whether a base has inherited any key from a timeline, or `None` if no readable object shows that.
    ///
    /// `highest` is the last revision of all earlier timelines. If each key was created after it, the cluster may just
    /// have replaced all keys that it had inherited.
    fn has_inherited(
        &self,
        base: &BaseName,
        timeline: &Timeline,
        highest: i64,
    ) -> Answer<Option<bool>> {
        let oldest = self.learned.oldest_keys.get(base).ok_or(Need::OldestKey(*base))?;
        let created = oldest.as_ref().map_or(base.identity.revision, |key| key.create_revision);
        let Some(oldest) = oldest.as_ref().filter(|_| created <= timeline.end()) else {
            return Ok((created <= highest).then_some(false));
        };

        // An inherited key lies in the timeline's first base, or else in the chunk that has its creation.
        let id = timeline.name.id;
        let first = self.first_base(timeline).filter(|first| created <= first.identity.revision);
        let chunks = self.runs_of(id).iter().flat_map(|run| &run.chunks);
        let creating = chunks.filter(|chunk| chunk.after < created && created <= chunk.last);
        let objects: Vec<End> = match first {
            Some(first) => vec![End::Base(*first)],
            None => creating.map(|chunk| End::Chunk(id, *chunk)).collect(),
        };
        let mut has_inherited: Option<bool> = None;
        for object in objects {
            let found = self.learned.found_keys.get(&(object, oldest.clone()));
            has_inherited = has_inherited.max(*found.ok_or(Need::Key(object, oldest.clone()))?);
        }
        Ok(has_inherited)
    }
}
