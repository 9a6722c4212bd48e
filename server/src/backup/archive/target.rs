//! Finds the timeline and the revision that a user asks for, or the nearest points that work.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::newest::Order;
use super::timeline::Timeline;
use super::{
    Archive, ArchiveError, Catalog, ChunkName, DELAY_MS_MAX, Range, Signature, TimelineId,
    time_text, usable,
};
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
    /// The state that the restore must reach, if a time has chosen it. Its digests are unknown otherwise.
    pub(super) signature: Signature,
    /// Facts that the user should know before relying on the restore.
    pub(crate) notes: Vec<String>,
}

/// The last revision at some time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Sighting {
    revision: i64,
    /// The writer that confirmed the time. The time of a root needs no writer.
    writer: Option<u32>,
}

impl Point<'_> {
    pub(crate) fn timeline(&self) -> TimelineId {
        self.timeline.name.id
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
        let Order { timelines, rival } = match chosen {
            None => self.order(catalog).await?,
            Some(id) => {
                let saved =
                    || catalog.snapshots.iter().chain(&catalog.stale).find(|it| it.name.id == id);
                let timeline =
                    catalog.timeline(id).filter(|it| !it.bases.is_empty()).or_else(saved);
                Order { timelines: timeline.into_iter().collect(), rival: None }
            }
        };
        let Some(end) = timelines.first().and_then(|newest| newest.extent()).map(|it| *it.end())
        else {
            return Err(ArchiveError::Refused(match chosen {
                Some(id) => {
                    format!("it has no timeline {id}; `quorate snapshot status` lists them")
                }
                None => catalog.lack_of_bases().to_owned(),
            }));
        };
        let lost_end = catalog.lost_end(timelines[0]).filter(|_| chosen.is_none());
        let mut point = match target {
            // An older state must not pass for the newest.
            Target::Newest if let Some(defect) = &lost_end => {
                return Err(refusal(
                    defect,
                    [Some(revision_flags(end, timelines[0].name.id)), None],
                ));
            }
            Target::Newest if let Some(rival) = rival => {
                let ends = [timelines[0], rival].map(|it| revision_flags(it.end(), it.name.id));
                let reason = match rival.may_be_stale() {
                    true => {
                        "a snapshot that was saved without a quorum goes beyond the other backups"
                    }
                    false => "ranks and clocks disagree on its newest timeline",
                };
                return Err(choice(reason, &ends));
            }
            Target::Newest => at_revision(catalog, &timelines[..1], end)?,
            Target::Revision(revision) => at_revision(catalog, &timelines, revision)?,
            Target::Time(text) => self.at_time(catalog, &timelines, text, chosen).await?,
        };
        let cluster = point.timeline.name.cluster;
        if timelines.iter().any(|other| other.name.cluster != cluster) {
            point.notes.push(format!(
                "The archive has several clusters. Using cluster {cluster:x}; --timeline chooses another."
            ));
        }
        point.notes.extend(lost_end.map(|defect| format!("Using an older timeline: {defect}.")));
        if point.timeline.may_be_stale() {
            point.notes.push(STALE_NOTE.to_owned());
        } else if matches!(target, Target::Newest) {
            let ranges = point.timeline.ranges();
            let time = time_text(ranges.iter().map(|range| range.span.to_ms).max().unwrap_or(0));
            point
                .notes
                .push(format!("The newest restorable state is revision {end}, as of {time}."));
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
        let (ranges, disputed) = match chosen {
            Some(_) => (timelines[0].ranges(), Vec::new()),
            None => (catalog.ranges(), catalog.disputed()),
        };
        let ends = || ranges.iter().flat_map(|range| [range.span.from_ms, range.span.to_ms]);
        let flag = |time_ms| format!("--to-time {}", time_text(time_ms));
        let time_ms = config::time_ms(text).map_err(|error| {
            let [first, last] = [ends().min(), ends().max()].map(|end| time_text(end.unwrap_or(0)));
            ArchiveError::Refused(format!(
                "{text:?} is not a time with a zone ({error}); the restorable times lie between {first} and {last}"
            ))
        })?;
        let has_time = |range: &&Range| range.span.contains(time_ms);
        if disputed.iter().any(|range| has_time(&range)) {
            let claims = disputed.iter().chain(&ranges).filter(has_time);
            return Err(self.ambiguous(catalog, claims, time_ms).await);
        }
        let found = timelines.iter().find_map(|timeline| {
            let range = ranges.iter().filter(has_time).find(|it| it.timeline == timeline.name)?;
            Some((range, *timeline))
        });
        let Some((range, timeline)) = found else {
            // `status` shows the time of a base only until chunks confirm later times.
            for &timeline in timelines {
                if let Some(base) = timeline.bases.iter().find(|base| base.time_ms == time_ms) {
                    let revision = base.identity.revision;
                    let signature = Signature::default();
                    return Ok(Point { catalog, timeline, revision, signature, notes: Vec::new() });
                }
            }
            let before = ends().filter(|end| *end < time_ms).max();
            let after = ends().filter(|end| *end > time_ms).min();
            let reason = match (before, after) {
                (None, _) => "is before the first base",
                (_, None) => "is after the last archived moment",
                _ => "lies in a gap, in which no archiver was up to date",
            };
            return Err(refusal(&format!("{text} {reason}"), [before.map(flag), after.map(flag)]));
        };
        let sighting = self.revision_at(catalog, timeline, range, time_ms).await?;
        let revision = sighting.revision;
        if let Some(older) = contradiction(timeline, revision, time_ms) {
            let points = [older, revision].map(|it| revision_flags(it, timeline.name.id));
            return Err(choice("the clocks of two archivers disagree on that time", &points));
        }
        let setbacks = catalog.setbacks().filter(|(_, disputed)| disputed.contains(time_ms));
        let notes = setbacks.map(|(_, disputed)| {
            let [from, to] = [disputed.to_ms, disputed.from_ms].map(time_text);
            format!("The archiver's clock went back from {from} to {to}. This time may be wrong.")
        });
        let signature = self.sighted_signature(timeline, sighting).await?;
        Ok(Point { catalog, timeline, revision, signature, notes: notes.collect() })
    }

    /// Returns the state that a writer saw. Another writer may have another state under the same revision.
    async fn sighted_signature(
        &self,
        timeline: &Timeline,
        Sighting { revision, writer }: Sighting,
    ) -> Result<Signature, ArchiveError> {
        let own = timeline.chunks.iter().filter(|chunk| Some(chunk.writer) == writer);
        for name in own.filter(|chunk| (chunk.after..=chunk.last).contains(&revision)) {
            let chunk = self.chunk(timeline.name.id, *name, false).await;
            // The restore itself may need neither this chunk nor its key.
            if !matches!(chunk, Err(ArchiveError::Key { .. }))
                && let Ok(chunk) = usable(chunk)?
            {
                return Ok(chunk.signature(revision));
            }
        }
        Ok(Signature::default())
    }

    /// Returns the refusal for a time that a clock showed before it was set back.
    async fn ambiguous(
        &self,
        catalog: &Catalog,
        claims: impl Iterator<Item = &Range>,
        time_ms: i64,
    ) -> ArchiveError {
        let mut points = Vec::new();
        for range in claims {
            let timeline = catalog.timeline(range.timeline.id).expect("a range has a timeline");
            if let Ok(sighting) = self.revision_at(catalog, timeline, range, time_ms).await {
                points.push(revision_flags(sighting.revision, timeline.name.id));
            }
        }
        points.dedup();
        let time = time_text(time_ms);
        choice(&format!("the archiver's clock was set back, so {time} may be wrong"), &points)
    }

    /// Returns the last revision that an archiver had seen at a time in `range`.
    ///
    /// Only a writer that has confirmed the time counts, and only with its own times. Another writer may have seen
    /// the next revisions late, or may have another clock.
    async fn revision_at(
        &self,
        catalog: &Catalog,
        timeline: &Timeline,
        range: &Range,
        time_ms: i64,
    ) -> Result<Sighting, ArchiveError> {
        let run = timeline.runs().into_iter().find(|run| run.contains(&range.to_revision));
        let run = run.expect("a range lies in a run");
        // The range begins no earlier than its root, so the root's revision was committed by then.
        let root = timeline.root(&run).expect("a range has a root");
        let at_root = Sighting { revision: root.identity.revision, writer: None };
        let mut sighting = (time_ms == root.time_ms).then_some(at_root);
        let root = root.identity.revision;
        let chunks =
            || timeline.chunks.iter().filter(|chunk| (root..=*run.end()).contains(&chunk.last));
        let confirming = chunks().filter(|chunk| chunk.span.contains(time_ms));
        let writers: BTreeSet<u32> = confirming.map(|chunk| chunk.writer).collect();
        let known =
            chunks().filter(|it| it.seen_ms <= time_ms).map(|it| it.last).fold(root, i64::max);
        let mut defect = "a chunk with that time is missing".to_owned();
        for writer in writers {
            let sighted = |revision| Sighting { revision, writer: Some(writer) };
            // The time lies before the end of each of these chunks, so the first of them has the revision.
            let is_later =
                |chunk: &&ChunkName| chunk.writer == writer && chunk.latest_ms() >= time_ms;
            let mut later: Vec<&ChunkName> = chunks().filter(is_later).collect();
            later.sort_by_key(|chunk| (chunk.after, chunk.last));
            // A chunk and the merged chunk that replaces it may both exist.
            for name in later.iter().take_while(|chunk| chunk.after <= later[0].last) {
                if name.seen_ms <= time_ms {
                    sighting = sighting.max(Some(sighted(name.last)));
                    break;
                }
                match usable(self.chunk(timeline.name.id, **name, false).await)? {
                    Ok(chunk) => {
                        let is_seen = |at: &i64| match chunk.time_ms(*at) {
                            // A snapshot may have a revision before the archiver sees it.
                            Some(seen_ms) if *at <= root => seen_ms <= time_ms + DELAY_MS_MAX,
                            Some(seen_ms) => seen_ms <= time_ms,
                            None => *at <= known,
                        };
                        let seen = (name.after..=name.last).take_while(is_seen).last();
                        sighting = sighting.max(seen.filter(|seen| *seen >= root).map(sighted));
                        break;
                    }
                    Err(reason) => defect = reason,
                }
            }
        }
        match sighting {
            Some(sighting) => Ok(sighting),
            None => Err(self.broken(catalog, timeline, known, &defect).await),
        }
    }

    /// Returns the refusal for a chain that cannot be followed beyond the revision `reached`.
    pub(super) async fn broken(
        &self,
        catalog: &Catalog,
        timeline: &Timeline,
        reached: i64,
        reason: &str,
    ) -> ArchiveError {
        let before = revision_flags(reached, timeline.name.id);
        refusal(reason, [Some(before), self.next_base(catalog, timeline, reached).await])
    }

    /// Returns the refusal for a point whose bases cannot be read.
    pub(super) async fn baseless(&self, point: &Point<'_>) -> ArchiveError {
        let Point { catalog, timeline, revision, .. } = *point;
        let mut others = catalog.ranges();
        others.retain(|range| range.timeline != timeline.name);
        let [before, after] = nearest(&others, revision);
        let after = self.next_base(catalog, timeline, revision).await.or(after);
        refusal(&format!("no base at or before revision {revision} can be read"), [before, after])
    }

    /// Returns the flags for the first base after the revision `reached`.
    async fn next_base(
        &self,
        catalog: &Catalog,
        timeline: &Timeline,
        reached: i64,
    ) -> Option<String> {
        let mut later: Vec<_> =
            catalog.listing.bases.iter().filter(|it| it.identity.revision > reached).collect();
        later.sort_by_key(|base| base.identity.revision);
        for base in later {
            if matches!(self.belongs(base, timeline).await, Ok(true))
                && matches!(self.exists(base).await, Ok(true))
            {
                return Some(revision_flags(base.identity.revision, timeline.name.id));
            }
        }
        None
    }
}

/// Returns an older revision that another archiver still had well after a time, by its own clock.
fn contradiction(timeline: &Timeline, revision: i64, time_ms: i64) -> Option<i64> {
    let later_ms = time_ms + 2 * DELAY_MS_MAX;
    let confirming = timeline.chunks.iter().filter(|chunk| chunk.span.contains(later_ms));
    confirming.map(|chunk| chunk.last).min().filter(|last| *last < revision)
}

/// `timelines` begins with the newest.
fn at_revision<'a>(
    catalog: &'a Catalog,
    timelines: &[&'a Timeline],
    revision: i64,
) -> Result<Point<'a>, ArchiveError> {
    let mut having =
        timelines.iter().filter(|it| it.extent().is_some_and(|it| it.contains(&revision)));
    // If the newest timeline has lost a chunk, an older timeline is no substitute: it has another history.
    let Some(&timeline) = having.next() else {
        let ranges: Vec<Range> = timelines.iter().flat_map(|timeline| timeline.ranges()).collect();
        return Err(refusal(&format!("it has no revision {revision}"), nearest(&ranges, revision)));
    };
    let ranges = timeline.ranges();
    if !ranges.iter().any(|range| (range.from_revision..=range.to_revision).contains(&revision)) {
        let reason = format!("a chunk that leads to revision {revision} is missing");
        return Err(refusal(&reason, nearest(&ranges, revision)));
    }
    let others: Vec<String> = having.map(|other| other.name.id.to_string()).collect();
    let note = format!(
        "Revision {revision} is in several timelines. Using the newest, {}; --timeline chooses {}.",
        timeline.name.id,
        others.join(" or ")
    );
    let notes = if others.is_empty() { Vec::new() } else { vec![note] };
    Ok(Point { catalog, timeline, revision, signature: Signature::default(), notes })
}

fn nearest(ranges: &[Range], revision: i64) -> [Option<String>; 2] {
    let ends = ranges
        .iter()
        .flat_map(|it| [it.from_revision, it.to_revision].map(|end| (end, it.timeline.id)));
    let before = ends.clone().filter(|(end, _)| *end < revision).max();
    let after =
        ends.filter(|(end, _)| *end > revision).min_by_key(|(end, id)| (*end, Reverse(*id)));
    [before, after].map(|point| point.map(|(revision, id)| revision_flags(revision, id)))
}

fn revision_flags(revision: i64, timeline: TimelineId) -> String {
    format!("--to-revision {revision} --timeline {timeline}")
}

/// Returns the refusal that leaves a choice to the user.
fn choice(reason: &str, points: &[String]) -> ArchiveError {
    let points: Vec<String> = points.iter().map(|flags| format!("`{flags}`")).collect();
    let advice = "check with `quorate snapshot history`, and choose";
    ArchiveError::Refused(match points.is_empty() {
        true => format!("{reason}; {advice} a revision"),
        false => format!("{reason}; {advice} {}", points.join(" or ")),
    })
}

fn refusal(reason: &str, nearest: [Option<String>; 2]) -> ArchiveError {
    let nearest: Vec<String> = nearest.iter().flatten().map(|flags| format!("`{flags}`")).collect();
    if nearest.is_empty() {
        return ArchiveError::Refused(format!("{reason}; no other point is restorable"));
    }
    let verb = if nearest.len() == 1 { "point is" } else { "points are" };
    ArchiveError::Refused(format!(
        "{reason}; the nearest restorable {verb} {}",
        nearest.join(" and ")
    ))
}

#[cfg(test)]
mod tests {
    use super::super::{BaseName, Changes, Draft, Identity, NO_ROWS, Reason, Span, TimelineName};
    use super::*;
    use crate::backup::location::Location;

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
