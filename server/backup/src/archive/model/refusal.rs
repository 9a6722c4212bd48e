//! Explains why a restore is refused, and names the points that work. Pure.

use std::cmp::Reverse;
use std::sync::Arc;

use super::graph::{Answer, Defect, Graph, State};
use super::timeline::{Range, Timeline};
use crate::archive::error::ArchiveError;
use crate::archive::format::{End, TimelineId, time_text};

impl Graph {
    /// Returns the refusal for a state without a path.
    pub(crate) fn unreachable(&self, state: State) -> Answer<ArchiveError> {
        match self.lock(state)? {
            Some(error) => Ok(ArchiveError::Known(error)),
            None => self.lacking(state.timeline(), state.revision()),
        }
    }

    /// Returns the refusal for a revision to which no path in a timeline leads.
    pub(crate) fn lacking(&self, id: TimelineId, revision: i64) -> Answer<ArchiveError> {
        // The restore may have found corrupt objects since the listing. Compute the ranges again, so that the refusal
        // suggests no point that is known to fail.
        let mut ranges = Vec::new();
        for timeline in &self.outline.timelines {
            ranges.extend(self.offer(timeline)?.ranges());
        }
        let (own, others): (Vec<Range>, Vec<Range>) =
            ranges.iter().partition(|it| it.timeline.id == id);
        let reached = own.iter().map(|range| range.to_revision).filter(|end| *end < revision).max();
        let timeline = self.outline.named(id).expect("the caller has found the timeline");
        let reason = self.obstacle(timeline, reached, revision)?;
        self.outline.check_key()?;
        let [before, after] = nearest(&own, revision);
        let [other_before, other_after] = nearest(&others, revision);
        let mut level =
            others.iter().filter(|it| (it.from_revision..=it.to_revision).contains(&revision));
        let level = level.next_back().map(|range| revision_flags(revision, range.timeline.id));
        Ok(refusal(&reason, [before.or(level).or(other_before), after.or(other_after)]))
    }

    /// Returns the ranges of the first timeline that has any, without the objects that were found corrupt since the listing.
    pub(super) fn newest_ranges(&self, timelines: &[&Timeline]) -> Answer<Vec<Range>> {
        for timeline in timelines {
            let ranges = self.offer(timeline)?.ranges();
            if !ranges.is_empty() {
                return Ok(ranges);
            }
        }
        Ok(Vec::new())
    }

    /// Returns the refusal that names the flags and the time of each candidate.
    pub(super) fn doubt(&self, reason: &str, ends: &[End]) -> Answer<ArchiveError> {
        let mut points = Vec::new();
        for end in ends {
            let Some(state) = self.state_of(end) else {
                points.push(format!(
                    "the timeline {}, which lacks its object in timelines/",
                    end.timeline()
                ));
                continue;
            };
            if let Some(error) = self.lock(state)? {
                return Ok(ArchiveError::Known(error));
            }
            points.push(format!("{} (as of {})", self.flags(state)?, time_text(end.latest_ms())));
        }
        Ok(choice(reason, &points))
    }

    /// Returns the refusal that names the flags of each state.
    pub(super) fn choice_among(&self, reason: &str, states: &[State]) -> Answer<ArchiveError> {
        let mut points = Vec::new();
        for state in states {
            points.push(self.flags(*state)?);
        }
        points.dedup();
        Ok(choice(reason, &points))
    }

    pub(super) fn flags(&self, state: State) -> Answer<String> {
        let id = self.public_id(state)?;
        Ok(revision_flags(state.revision(), id))
    }

    /// Names the defect between the revisions `reached` and `revision`.
    ///
    /// A missing encryption key or permission is returned as its original error, so that the caller can name the
    /// remedy.
    fn obstacle(
        &self,
        timeline: &Timeline,
        reached: Option<i64>,
        revision: i64,
    ) -> Result<String, ArchiveError> {
        let id = timeline.name.id;
        let revisions = reached.map_or(0, |reached| reached + 1)..=revision;
        let chunks = self.defects.iter().filter(|((of, it), _)| {
            *of == id && it.after <= revision && it.last >= *revisions.start()
        });
        let bases = self.facts.iter().rev().filter(|(base, _)| {
            let is_own =
                !timeline.is_saved() && base.may_belong_to(&timeline.name) || base.timeline == id;
            is_own && revisions.contains(&base.identity.revision) && !self.is_gone(base)
        });
        let mut of_chunks = chunks.map(|(_, defect)| defect);
        let mut of_bases = bases.filter_map(|(_, facts)| facts.defect.as_ref());
        for defect in of_bases.clone().chain(of_chunks.clone()) {
            if let Defect::Unreadable(error) = defect
                && !error.is_offline()
            {
                return Err(ArchiveError::Known(Arc::clone(error)));
            }
        }
        Ok(match (reached, of_bases.next(), of_chunks.next()) {
            (None, Some(defect), _) => {
                format!("no base at or before revision {revision} can be read ({defect})")
            }
            (_, _, Some(defect)) => defect.to_string(),
            (Some(_), _, None) => format!("a chunk that leads to revision {revision} is missing"),
            (None, None, None) => format!("no base at or before revision {revision} can be read"),
        })
    }
}

pub(super) fn nearest(ranges: &[Range], revision: i64) -> [Option<String>; 2] {
    let ends = ranges
        .iter()
        .flat_map(|it| [it.from_revision, it.to_revision].map(|end| (end, it.timeline.id)));
    let before = ends.clone().filter(|(end, _)| *end < revision).max();
    let after =
        ends.filter(|(end, _)| *end > revision).min_by_key(|(end, id)| (*end, Reverse(*id)));
    [before, after].map(|point| point.map(|(revision, id)| revision_flags(revision, id)))
}

fn revision_flags(revision: i64, timeline: TimelineId) -> String {
    format!("`--to-revision {revision} --timeline {timeline}`")
}

/// Returns the refusal that leaves a choice to the user.
pub(super) fn choice(reason: &str, points: &[String]) -> ArchiveError {
    let advice = "check with `quorate snapshot history`, and choose";
    ArchiveError::Doubt(match points.is_empty() {
        true => format!("{reason}; {advice} a revision"),
        false => format!("{reason}; {advice} {}", points.join(" or ")),
    })
}

pub(super) fn refusal(reason: &str, nearest: [Option<String>; 2]) -> ArchiveError {
    let nearest: Vec<String> = nearest.into_iter().flatten().collect();
    if nearest.is_empty() {
        return ArchiveError::Refused(format!("{reason}; no other point is restorable"));
    }
    let verb = if nearest.len() == 1 { "point is" } else { "points are" };
    ArchiveError::Refused(format!(
        "{reason}; the nearest restorable {verb} {}",
        nearest.join(" and ")
    ))
}

pub(crate) fn no_timeline(id: TimelineId) -> ArchiveError {
    ArchiveError::Refused(format!("it has no timeline {id}; `quorate snapshot status` lists them"))
}
