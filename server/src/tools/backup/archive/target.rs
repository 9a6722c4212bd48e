//! Finds the state that a user asks for: the newest, a revision or a time.
//!
//! Only a segment answers a time, by its own clock. A base has only its own instant.

use super::graph::{Defect, State};
use super::head::Head;
use super::planner::ANY_BASE;
use super::refusal::{nearest, refusal};
use super::timeline::Timeline;
use super::{Archive, ArchiveError, Catalog, Range, TimelineId, time_text};
use crate::config;

const STALE_NOTE: &str =
    "This snapshot was saved without a quorum, so it may lack acknowledged writes.";

/// The state to restore.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Target<'a> {
    Newest,
    Revision(i64),
    /// A time as the user wrote it.
    Time(&'a str),
}

/// A restorable revision.
pub(crate) struct Point<'a> {
    pub(super) catalog: &'a Catalog,
    pub(super) timeline: &'a Timeline,
    pub(crate) revision: i64,
    pub(super) state: State,
    /// The timeline, or the branch where the timeline has two states under this revision.
    id: TimelineId,
    /// Facts that the user should know before relying on the restore.
    pub(crate) notes: Vec<String>,
}

impl<'a> Point<'a> {
    pub(super) fn new(catalog: &'a Catalog, state: State) -> Self {
        let id = state.timeline();
        let timeline = catalog.named(id).expect("each state has a timeline");
        Self { catalog, timeline, revision: state.revision(), state, id, notes: Vec::new() }
    }

    /// Returns the value of `--timeline` that gives this state together with its revision.
    pub(crate) fn timeline(&self) -> TimelineId {
        self.id
    }

    /// Returns the last restorable time of the point's timeline.
    pub(crate) fn confirmed_ms(&self) -> i64 {
        self.catalog
            .ranges_of(self.timeline)
            .iter()
            .map(|range| range.span.to_ms)
            .max()
            .unwrap_or(0)
    }

    pub(crate) fn cluster(&self) -> u64 {
        self.timeline.name.cluster
    }
}

impl Archive {
    /// Lists the archive for a restore. A time that `status` offers gets the revision that the intact objects give.
    pub(crate) async fn catalog_for(
        &self,
        target: Target<'_>,
        chosen: Option<TimelineId>,
    ) -> Result<Catalog, ArchiveError> {
        let Target::Time(text) = target else { return self.catalog().await };
        let intact = self.intact_catalog().await?;
        let time_ms = config::time_ms(text).unwrap_or(-1);
        let mut ranges = [intact.ranges(), intact.disputed()].concat();
        ranges.retain(|range| chosen.is_none_or(|id| id == range.timeline.id));
        let is_offered = ranges.iter().any(|range| range.span.contains(time_ms));
        if is_offered || intact.corrupt().is_empty() { Ok(intact) } else { self.catalog().await }
    }

    /// Finds `target` in the timeline `chosen`, or else in the newest timeline that has it.
    pub(crate) async fn locate<'a>(
        &self,
        catalog: &'a Catalog,
        target: Target<'_>,
        chosen: Option<TimelineId>,
    ) -> Result<Point<'a>, ArchiveError> {
        let head = match chosen {
            Some(id) if matches!(target, Target::Newest) => self.head_in(catalog, id).await?,
            Some(_) => Head::Nothing,
            None => self.head(catalog).await?,
        };
        let timelines = catalog.candidates(&head, chosen)?;
        let lost_end = catalog.lost_head(&head).filter(|_| chosen.is_none());
        let mut point = match (target, &head) {
            (Target::Revision(revision), _) => {
                self.at_revision(catalog, &timelines, revision, chosen).await?
            }
            (Target::Time(text), _) => self.at_time(catalog, &timelines, text, chosen).await?,
            (Target::Newest, Head::Doubt(reason, ends)) => {
                return Err(self.doubt(catalog, reason, ends).await?);
            }
            (Target::Newest, Head::Found(state)) if lost_end.is_none() => {
                self.point(catalog, *state).await?
            }
            // An older state must not pass for the newest.
            (Target::Newest, _) => {
                catalog.check_key()?;
                let reason = lost_end.as_deref().unwrap_or(catalog.lack_of_bases());
                return Err(refusal(reason, nearest(&catalog.ranges_of(timelines[0]), i64::MAX)));
            }
        };
        let cluster = point.cluster();
        if timelines.iter().any(|other| other.name.cluster != cluster) {
            point.notes.push(format!(
                "The archive has several clusters. Using cluster {cluster:x}; --timeline chooses another."
            ));
        }
        point.notes.extend(lost_end.map(|defect| format!("Using an older timeline: {defect}.")));
        if point.timeline.may_be_stale() {
            point.notes.push(STALE_NOTE.to_owned());
        } else if matches!(target, Target::Newest) {
            point.notes.extend(catalog.vanished_snapshot(point.state).filter(|_| chosen.is_none()));
            let time = time_text(point.confirmed_ms());
            point.notes.push(format!(
                "The newest restorable state is revision {}, as of {time}.",
                point.revision
            ));
        }
        Ok(point)
    }

    /// Refuses a state without a path.
    pub(super) async fn point<'a>(
        &self,
        catalog: &'a Catalog,
        state: State,
    ) -> Result<Point<'a>, ArchiveError> {
        if self.ask(&catalog.known, |graph| graph.first_restorable(&[state])).await?.is_none() {
            return Err(self.unreachable(catalog, state).await?);
        }
        let id = self.ask(&catalog.known, |graph| graph.public_id(state)).await?;
        Ok(Point { id, ..Point::new(catalog, state) })
    }

    /// `timelines` begins with the newest.
    pub(super) async fn at_revision<'a>(
        &self,
        catalog: &'a Catalog,
        timelines: &[&'a Timeline],
        revision: i64,
        chosen: Option<TimelineId>,
    ) -> Result<Point<'a>, ArchiveError> {
        if chosen.is_none() {
            catalog.check_key()?;
        }
        let mut having =
            timelines.iter().filter(|it| it.extent().is_some_and(|it| it.contains(&revision)));
        // If the newest timeline has lost a chunk, an older timeline is no substitute: it has another history.
        let Some(timeline) = having.next() else {
            catalog.check_key()?;
            let ranges: Vec<Range> =
                timelines.iter().flat_map(|it| catalog.ranges_of(it)).collect();
            return Err(refusal(
                &format!("it has no revision {revision}"),
                nearest(&ranges, revision),
            ));
        };
        let id = timeline.name.id;
        let has_lost_base = |later: &&Timeline| {
            let has_revision =
                revision <= later.end() && catalog.has_unusable_base(later, revision, |_| true);
            chosen.is_none() && has_revision && catalog.has_break(timeline, later)
        };
        if let Some(later) = catalog.timelines.iter().find(has_lost_base) {
            return Err(self.lacking(catalog, later.name.id, revision).await?);
        }
        let branches = self
            .ask(&catalog.known, |graph| graph.branches(chosen.unwrap_or(id), revision))
            .await?;
        let mut point = match branches[..] {
            [] => return Err(self.lacking(catalog, id, revision).await?),
            [state] => self.point(catalog, state).await?,
            [state, other, ..] => {
                let fork = format!("two histories at revision {revision}");
                if self.ask(&catalog.known, |graph| graph.prove(state, ANY_BASE)).await?.is_none() {
                    let reason =
                        format!("the archive may have {fork}, and the newer one cannot be read");
                    return Err(self.choice_among(catalog, &reason, &branches[1..]).await?);
                }
                let other = other.branch();
                let note = format!(
                    "Timeline {id} has {fork}. Using the newer; --timeline chooses {other}."
                );
                Point { notes: vec![note], ..self.point(catalog, state).await? }
            }
        };
        let others: Vec<String> = having.map(|other| other.name.id.to_string()).collect();
        if !others.is_empty() {
            point.notes.push(format!(
                "Revision {revision} is in several timelines. Using the newest, {id}; --timeline chooses {}.",
                others.join(" or ")
            ));
        }
        Ok(point)
    }

    async fn at_time<'a>(
        &self,
        catalog: &'a Catalog,
        timelines: &[&'a Timeline],
        text: &str,
        chosen: Option<TimelineId>,
    ) -> Result<Point<'a>, ArchiveError> {
        // A user who names the timeline vouches for its clock.
        let ranges = chosen.map_or_else(|| catalog.ranges(), |_| catalog.ranges_of(timelines[0]));
        let ends = || ranges.iter().flat_map(|range| [range.span.from_ms, range.span.to_ms]);
        let time_ms = config::time_ms(text).map_err(|error| {
            let [first, last] = [ends().min(), ends().max()].map(|end| time_text(end.unwrap_or(0)));
            ArchiveError::Refused(format!(
                "{text:?} is not a time with a zone ({error}); the restorable times lie between {first} and {last}"
            ))
        })?;

        // Ask each segment.
        let answers =
            self.ask(&catalog.known, |graph| graph.answers(timelines, chosen, time_ms)).await?;
        if chosen.is_none() && catalog.disputed().iter().any(|range| range.span.contains(time_ms)) {
            let reason = format!(
                "the archiver's clock was set back, so {} may be wrong",
                time_text(time_ms)
            );
            return Err(self.choice_among(catalog, &reason, &answers).await?);
        }
        let found = self.ask(&catalog.known, |graph| graph.first_restorable(&answers)).await?;
        let Some(state) = found else {
            let before = ends().filter(|end| *end < time_ms).max();
            let after = ends().filter(|end| *end > time_ms).min();
            let is_offered = ranges.iter().any(|range| range.span.contains(time_ms));
            let reason = match (before, after) {
                _ if is_offered && let Some(state) = answers.first() => {
                    return Err(self.unreachable(catalog, *state).await?);
                }
                _ if is_offered => "lies in a chunk that is corrupt or missing",
                (None, _) => "is before the first base",
                (_, None) => "is after the last archived moment",
                _ => "lies in a gap, in which no archiver was up to date",
            };
            let flag = |time_ms| format!("`--to-time {}`", time_text(time_ms));
            return Err(refusal(&format!("{text} {reason}"), [before.map(flag), after.map(flag)]));
        };
        if let Some(other) =
            self.ask(&catalog.known, |graph| graph.dissent(state, &answers, time_ms)).await?
        {
            let reason = "the clocks of two archivers disagree on that time";
            return Err(self.choice_among(catalog, reason, &[other, state]).await?);
        }

        let setbacks = catalog.setbacks().filter(|(_, disputed)| disputed.contains(time_ms));
        let notes = setbacks.map(|(_, disputed)| {
            let [from, to] = [disputed.to_ms, disputed.from_ms].map(time_text);
            format!("The archiver's clock went back from {from} to {to}. This time may be wrong.")
        });
        Ok(Point { notes: notes.collect(), ..self.point(catalog, state).await? })
    }
}

impl Catalog {
    /// Returns the timelines in which a restore may look, the newest first. The list is never empty.
    fn candidates(
        &self,
        head: &Head,
        chosen: Option<TimelineId>,
    ) -> Result<Vec<&Timeline>, ArchiveError> {
        let graph = self.known.graph.borrow();
        let newest = if let Head::Found(state) = head { Some(state.timeline()) } else { None };
        let timelines = match chosen {
            None => self.ranked(newest),
            Some(id) => {
                let mut states = graph.ends.iter().filter_map(|end| graph.state_of(end));
                let of_branch = || self.named(states.find(|state| state.is_in(id))?.timeline());
                Vec::from_iter(self.named(id).or_else(of_branch).filter(|it| !it.bases.is_empty()))
            }
        };
        if !timelines.is_empty() {
            return Ok(timelines);
        }
        self.check_key()?;
        let mut defects = graph.facts.values().rev().filter_map(|facts| facts.defect.as_ref());
        Err(match (chosen, defects.find(|defect| matches!(defect, Defect::Unreadable(_)))) {
            (Some(id), _) if self.named(id).is_none() => no_timeline(id),
            (_, Some(Defect::Unreadable(error))) => ArchiveError::Known(error.clone()),
            (Some(id), _) => no_timeline(id),
            (None, _) => ArchiveError::Refused(self.lack_of_bases().to_owned()),
        })
    }

    /// Returns the defect, if the newest state lies in a timeline or a snapshot that cannot be restored at all.
    pub(super) fn lost_head(&self, head: &Head) -> Option<String> {
        let graph = self.known.graph.borrow();
        let state = match head {
            Head::Lost(defect) => return Some(defect.clone()),
            Head::Found(state) if matches!(graph.plan(*state, ANY_BASE), Ok(None)) => *state,
            _ => return None,
        };
        let mut bases = graph.bases.iter().map(|base| graph.defect(base));
        // The refusal for a state without a path names an unreadable base, and its remedy.
        if bases.any(|defect| matches!(defect, Some(Defect::Unreadable(_)))) {
            return None;
        }
        match state {
            State::Base(base) if base.is_saved => Some(format!(
                "the newest snapshot, of revision {}, is corrupt or was replaced",
                state.revision()
            )),
            _ => (self.timeline(state.timeline())?.bases.is_empty())
                .then(|| format!("the newest timeline {} lacks a base", state.timeline())),
        }
    }

    /// Returns a note if the last backup was a snapshot beyond `newest`, and was deleted without its link.
    fn vanished_snapshot(&self, newest: State) -> Option<String> {
        let graph = self.known.graph.borrow();
        let last = graph.bases.iter().max_by_key(|base| base.timeline)?;
        let revision = last.identity.revision;
        (graph.is_gone(last) && revision > newest.revision())
            .then(|| format!("A later snapshot, of revision {revision}, no longer exists."))
    }

    /// Whether a base up to a revision has such a defect, and lies in the chunks of a timeline.
    pub(super) fn has_unusable_base(
        &self,
        timeline: &Timeline,
        revision: i64,
        is_meant: fn(&Defect) -> bool,
    ) -> bool {
        let graph = self.known.graph.borrow();
        let Some(first) = timeline.chunks.first() else { return false };
        let mut bases = graph.bases_in(first.after, revision).iter();
        bases.any(|base| {
            base.may_belong_to(&timeline.name) && graph.defect(base).is_some_and(is_meant)
        })
    }

    fn ranges_of(&self, timeline: &Timeline) -> Vec<Range> {
        self.offers.iter().find(|offer| offer.name == timeline.name).unwrap_or(timeline).ranges()
    }
}

pub(super) fn no_timeline(id: TimelineId) -> ArchiveError {
    ArchiveError::Refused(format!("it has no timeline {id}; `quorate snapshot status` lists them"))
}

#[cfg(test)]
mod tests {
    use super::super::{BaseName, Changes, Draft, Identity, NO_ROWS, Reason, Span, TimelineName};
    use super::*;
    use crate::tools::backup::location::Location;

    /// Stores revisions that follow `after`, with these times.
    async fn add(
        archive: &Archive,
        id: TimelineId,
        after: i64,
        times_ms: &[i64],
        (writer, span): (u32, Span),
    ) -> String {
        // Like a chunk of release 0.2, it has no time for the revision before it.
        let mut draft = Draft::after(after, Default::default(), 0);
        for time_ms in times_ms {
            let mut changes = Changes::default();
            changes.delete("key".into());
            draft.push(changes, *time_ms);
        }
        let (name, content) = draft.take(span, writer);
        archive.add_chunk(id, name, content.into()).await.unwrap();
        name.path(id)
    }

    #[tokio::test]
    async fn time_needs_the_archiver_that_confirmed_it() {
        let folder = tempfile::tempdir().unwrap();
        let archive =
            Archive::at(&Location::File(folder.path().into()), Default::default()).unwrap();
        let id = TimelineId::above(None, 1, 1);
        let identity = Identity { revision: 1, fingerprint: NO_ROWS, users: 2 };
        let base = BaseName {
            time_ms: 10,
            identity,
            cluster: 1,
            timeline: id,
            is_saved: false,
            may_be_stale: false,
        };
        archive.create().await.unwrap();
        archive
            .add_timeline(&TimelineName { id, cluster: 1, users: 2, reason: Reason::First })
            .await
            .unwrap();
        archive.folder.put(&base.path(), "unread".into()).await.unwrap();
        let timely = add(&archive, id, 1, &[20, 30], (1, Span { from_ms: 10, to_ms: 22 })).await;
        add(&archive, id, 3, &[45], (1, Span { from_ms: 10, to_ms: 50 })).await;
        add(&archive, id, 1, &[900, 900, 900], (2, Span::default())).await;
        let at = async |time_ms| {
            let (catalog, time) = (archive.catalog().await.unwrap(), time_text(time_ms));
            archive.locate(&catalog, Target::Time(&time), None).await.ok().map(|it| it.revision)
        };
        for (time_ms, revision) in [(19, 1), (20, 2), (29, 2), (30, 3), (44, 3), (50, 4)] {
            assert_eq!(at(time_ms).await, Some(revision), "at {time_ms}");
        }
        assert_eq!((at(9).await, at(51).await), (None, None));
        archive.folder.delete(vec![timely]).await.unwrap();
        assert_eq!((at(29).await, at(50).await), (None, Some(4)));
    }
}
