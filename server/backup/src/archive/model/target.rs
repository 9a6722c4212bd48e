//! Finds the state that a user asks for: the newest, a revision or a time. Pure.
//!
//! A time is looked up in the segments, each by the clock of its own archiver. A base matches only the exact
//! millisecond at which it was taken, because it says nothing about the writes before or after that moment.

use quorate_base::text;

use super::graph::{Answer, Defect, Graph, Halt, State};
use super::order::{Head, Scope};
use super::planner::ANY_BASE;
use super::refusal::{nearest, no_timeline, refusal};
use super::timeline::{Range, Timeline};
use crate::archive::error::ArchiveError;
use crate::archive::format::{End, TimelineId, time_text};

const STALE_NOTE: &str =
    "This snapshot was saved without a quorum, so it may lack acknowledged writes.";

/// The state to restore.
#[derive(Clone, Copy, Debug)]
pub enum Target<'a> {
    Newest,
    Revision(i64),
    /// A time as the user wrote it.
    Time(&'a str),
}

/// A state that has a path.
pub(crate) struct Located {
    pub(crate) state: State,
    /// The value of `--timeline` that gives this state together with its revision.
    pub(crate) id: TimelineId,
    /// Facts that the user should know before relying on the restore.
    pub(crate) notes: Vec<String>,
}

impl Graph {
    /// Finds `target` in the newest timeline of a scope that has it.
    pub(crate) fn locate(&self, target: Target<'_>, scope: Scope) -> Answer<Located> {
        let chosen = scope.timeline();
        let needs_head = chosen.is_none() || matches!(target, Target::Newest);
        let head = if needs_head { self.head(scope)? } else { Head::Nothing };
        let timelines = self.candidates(&head, scope)?;
        let lost_end = self.lost_head(&head).filter(|_| chosen.is_none());
        let mut point = match (target, &head) {
            (Target::Revision(revision), _) => self.at_revision(&timelines, revision, chosen)?,
            (Target::Time(text), _) => self.at_time(&timelines, text, chosen)?,
            (Target::Newest, Head::Doubt(reason, ends)) => {
                return Err(self.doubt(reason, ends)?.into());
            }
            (Target::Newest, Head::Found(state)) if lost_end.is_none() => self.point(*state)?,
            // The archive has no state, or its newest state cannot be restored. Falling back to an older state would
            // lose writes unnoticed, so refuse, and name the points that the user can ask for explicitly.
            (Target::Newest, _) => {
                self.outline.check_key()?;
                let reason = lost_end.as_deref().unwrap_or(self.outline.lack_of_bases());
                let ranges = self.newest_ranges(&timelines)?;
                return Err(refusal(reason, nearest(&ranges, i64::MAX)).into());
            }
        };

        // Explain the choice.
        let state = point.state;
        let cluster = state.cluster();
        if timelines.iter().any(|other| other.name.cluster != cluster) {
            point.notes.push(format!(
                "The archive has several clusters. Using cluster {cluster:x}; --timeline chooses another."
            ));
        }
        point.notes.extend(lost_end.map(|defect| format!("Using an older timeline: {defect}.")));
        if self.timeline_of(state).may_be_stale() {
            point.notes.push(STALE_NOTE.to_owned());
        } else if matches!(target, Target::Newest) {
            point.notes.extend(self.vanished_snapshot(state).filter(|_| chosen.is_none()));
            let time = time_text(self.last_time_ms(state));
            let revision = state.revision();
            point
                .notes
                .push(format!("The newest restorable state is revision {revision}, as of {time}."));
        }
        Ok(point)
    }

    /// Returns the state from which `resume` starts a cluster, and a warning if that may not be the newest state.
    ///
    /// An automatic start takes the newest state or refuses. If a person has chosen this archive (`is_chosen`), a doubt
    /// or a defect no longer stops the start, which then takes the last restorable state.
    pub(crate) fn locate_start(
        &self,
        cluster: u64,
        is_chosen: bool,
    ) -> Answer<(Located, Option<String>)> {
        let newest = self.locate(Target::Newest, Scope::Cluster(cluster)).and_then(|point| {
            self.refuse_unexplained_rollback(point.state)?;
            match !is_chosen || self.prove(point.state, ANY_BASE)?.is_some() {
                true => Ok(point),
                false => Err(self.unreachable(point.state)?.into()),
            }
        });
        match newest {
            // Do not fall back if only the encryption key is missing. The user can supply the key and lose nothing,
            // whereas an older state would lose writes.
            Err(Halt::Refusal(error)) if is_chosen && !error.lacks_key() => {
                let Some(state) = self.last_restorable(cluster)? else { return Err(error.into()) };
                let warning = format!(
                    "its revisions after {} cannot be restored, or are in doubt: {error}",
                    state.revision()
                );
                Ok((self.point(state)?, Some(warning)))
            }
            newest => Ok((newest?, None)),
        }
    }

    /// Refuses a state if an open end of its cluster has a higher revision, and no recorded break has ended that end.
    ///
    /// For a release that wrote no order notes, the ranks may prefer a lower revision on the evidence of a clock. A
    /// person who runs a restore reads which revision it took, but no person watches an automatic start. So that start
    /// passes over higher revisions only if an order note or a break proves that the cluster abandoned them.
    fn refuse_unexplained_rollback(&self, state: State) -> Answer<()> {
        let revision = state.revision();
        let outline = self.outline.of_cluster(Some(state.cluster()));
        let is_past = |end: &End| {
            let lower = outline.named(end.timeline());
            lower.is_none_or(|lower| outline.has_break(lower, self.timeline_of(state)))
        };
        let mut open = self.open(self.ends_in(Scope::Cluster(state.cluster())))?;
        open.retain(|end| end.revision() > revision && !end.may_be_stale() && !is_past(end));
        let Some(end) = open.iter().map(End::revision).max() else { return Ok(()) };
        let reason = format!("its revisions after {revision}, up to {end}, cannot be restored");
        Err(ArchiveError::Refused(reason).into())
    }

    /// Returns the last state of each stretch of revisions without a hole. The newest comes first.
    pub(crate) fn stretch_ends(&self, scope: Scope) -> Answer<Vec<State>> {
        // This refuses an archive whose newest state is lost or in doubt.
        let newest = self.locate(Target::Newest, scope)?.state;
        let timelines = match scope.timeline() {
            Some(_) => vec![self.timeline_of(newest)],
            None => self.outline.ranked(Some(newest.timeline()), None),
        };
        let mut ends = vec![newest];
        for timeline in timelines {
            // An undelete searches these stretches, newest first, for the deletion that the user means. If an
            // unreadable base hides a part of the previous stretch, that deletion may lie in the hidden part. Stop
            // here, or the undelete could find an older deletion of the same key and bring back an outdated value.
            let hides = |end: &State| {
                self.has_unusable_base(
                    self.timeline_of(*end),
                    end.revision(),
                    Defect::is_unreadable,
                )
            };
            if ends.last().is_some_and(hides) {
                break;
            }
            let id = timeline.name.id;
            let offers = self.outline.offers.iter().filter(|offer| offer.name == timeline.name);
            let mut runs: Vec<_> = offers.flat_map(Timeline::runs).collect();
            runs.retain(|run| id != newest.timeline() || !run.contains(&newest.revision()));
            for run in runs.iter().rev() {
                ends.extend(self.first_restorable(&self.branches(id, *run.end())?)?);
            }
        }
        Ok(ends)
    }

    pub(crate) fn timeline_of(&self, state: State) -> &Timeline {
        self.outline.named(state.timeline()).expect("each state has a timeline")
    }

    /// Returns the last restorable time in the timeline of a state.
    pub(crate) fn last_time_ms(&self, state: State) -> i64 {
        let ranges = self.outline.ranges_of(self.timeline_of(state));
        ranges.iter().map(|range| range.span.to_ms).max().unwrap_or(0)
    }

    /// Refuses a state without a path.
    fn point(&self, state: State) -> Answer<Located> {
        if self.first_restorable(&[state])?.is_none() {
            return Err(self.unreachable(state)?.into());
        }
        Ok(Located { state, id: self.public_id(state)?, notes: Vec::new() })
    }

    /// `timelines` begins with the newest.
    fn at_revision(
        &self,
        timelines: &[&Timeline],
        revision: i64,
        chosen: Option<TimelineId>,
    ) -> Answer<Located> {
        if chosen.is_none() {
            self.outline.check_key()?;
        }
        let mut having =
            timelines.iter().filter(|it| it.extent().is_some_and(|it| it.contains(&revision)));
        // Only the newest timeline that spans the revision is used, even if it has lost a chunk. After a rollback, an
        // older timeline has other data under the same revision number, so it is no substitute.
        let Some(timeline) = having.next() else {
            self.outline.check_key()?;
            let ranges: Vec<Range> =
                timelines.iter().flat_map(|it| self.outline.ranges_of(it)).collect();
            return Err(refusal(
                &format!("it has no revision {revision}"),
                nearest(&ranges, revision),
            )
            .into());
        };
        let id = timeline.name.id;
        // A timeline after a break may have had this revision too, but no longer spans it because its base is unusable.
        // Refuse then, because `timeline` is the abandoned history.
        let has_lost_base = |later: &&Timeline| {
            let has_revision =
                revision <= later.end() && self.has_unusable_base(later, revision, |_| true);
            chosen.is_none() && has_revision && self.outline.has_break(timeline, later)
        };
        if let Some(later) = self.outline.timelines.iter().find(has_lost_base) {
            return Err(self.lacking(later.name.id, revision)?.into());
        }
        let branches = self.branches(chosen.unwrap_or(id), revision)?;
        let mut point = match branches[..] {
            [] => return Err(self.lacking(id, revision)?.into()),
            [state] => self.point(state)?,
            [state, other, ..] => {
                let fork = format!("two histories at revision {revision}");
                if self.prove(state, ANY_BASE)?.is_none() {
                    let reason =
                        format!("the archive may have {fork}, and the newer one cannot be read");
                    return Err(self.choice_among(&reason, &branches[1..])?.into());
                }
                let other = other.branch();
                let note = format!(
                    "Timeline {id} has {fork}. Using the newer; --timeline chooses {other}."
                );
                Located { notes: vec![note], ..self.point(state)? }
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

    fn at_time(
        &self,
        timelines: &[&Timeline],
        text: &str,
        chosen: Option<TimelineId>,
    ) -> Answer<Located> {
        // After a clock was set back, some times are disputed and left out of the ranges. A user who names the timeline
        // has decided to trust its clock, and so gets these times too.
        let ranges =
            chosen.map_or_else(|| self.outline.ranges(), |_| self.outline.ranges_of(timelines[0]));
        let ends = || ranges.iter().flat_map(|range| [range.span.from_ms, range.span.to_ms]);
        let time_ms = text::time_ms(text).map_err(|error| {
            let [first, last] = [ends().min(), ends().max()].map(|end| time_text(end.unwrap_or(0)));
            ArchiveError::Refused(format!(
                "{text:?} is not a time with a zone ({error}); the restorable times lie between {first} and {last}"
            ))
        })?;

        // Ask each segment.
        let answers = self.answers(timelines, chosen, time_ms)?;
        if chosen.is_none()
            && self.outline.disputed().iter().any(|range| range.span.contains(time_ms))
        {
            let reason = format!(
                "the archiver's clock was set back, so {} may be wrong",
                time_text(time_ms)
            );
            return Err(self.choice_among(&reason, &answers)?.into());
        }
        let found = self.first_restorable(&answers)?;
        let Some(state) = found else {
            let before = ends().filter(|end| *end < time_ms).max();
            let after = ends().filter(|end| *end > time_ms).min();
            let is_offered = ranges.iter().any(|range| range.span.contains(time_ms));
            let reason = match (before, after) {
                _ if is_offered && let Some(state) = answers.first() => {
                    return Err(self.unreachable(*state)?.into());
                }
                _ if is_offered => "lies in a chunk that is corrupt or missing",
                (None, _) => "is before the first base",
                (_, None) => "is after the last archived moment",
                _ => "lies in a gap, in which no archiver was up to date",
            };
            let flag = |time_ms| format!("`--to-time {}`", time_text(time_ms));
            return Err(
                refusal(&format!("{text} {reason}"), [before.map(flag), after.map(flag)]).into()
            );
        };
        if let Some(other) = self.dissent(state, &answers, time_ms)? {
            let reason = "the clocks of two archivers disagree on that time";
            return Err(self.choice_among(reason, &[other, state])?.into());
        }

        let setbacks = self.outline.setbacks().filter(|(_, disputed)| disputed.contains(time_ms));
        let notes = setbacks.map(|(_, disputed)| {
            let [from, to] = [disputed.to_ms, disputed.from_ms].map(time_text);
            format!("The archiver's clock went back from {from} to {to}. This time may be wrong.")
        });
        Ok(Located { notes: notes.collect(), ..self.point(state)? })
    }

    /// Returns the timelines in which a restore may look, the newest first. The list is never empty.
    fn candidates(&self, head: &Head, scope: Scope) -> Result<Vec<&Timeline>, ArchiveError> {
        let chosen = scope.timeline();
        let newest = if let Head::Found(state) = head { Some(state.timeline()) } else { None };
        let timelines = match chosen {
            None => self.outline.ranked(newest, scope.cluster()),
            Some(id) => {
                let mut states = self.ends.iter().filter_map(|end| self.state_of(end));
                let of_branch =
                    || self.outline.named(states.find(|state| state.is_in(id))?.timeline());
                Vec::from_iter(
                    self.outline.named(id).or_else(of_branch).filter(|it| !it.bases.is_empty()),
                )
            }
        };
        if !timelines.is_empty() {
            return Ok(timelines);
        }
        self.outline.check_key()?;
        let mut defects = self.facts.values().rev().filter_map(|facts| facts.defect.as_ref());
        Err(match (chosen, defects.find(|defect| matches!(defect, Defect::Unreadable(_)))) {
            (Some(id), _) if self.outline.named(id).is_none() => no_timeline(id),
            (_, Some(Defect::Unreadable(error))) => ArchiveError::Known(error.clone()),
            (Some(id), _) => no_timeline(id),
            (None, _) => ArchiveError::Refused(self.outline.lack_of_bases().to_owned()),
        })
    }

    /// Returns the defect, if the newest state lies in a timeline or a snapshot that cannot be restored at all.
    pub(crate) fn lost_head(&self, head: &Head) -> Option<String> {
        let state = match head {
            Head::Lost(defect) => return Some(defect.clone()),
            Head::Found(state) if matches!(self.plan(*state, ANY_BASE), Ok(None)) => *state,
            _ => return None,
        };
        let mut bases = self.bases.iter().map(|base| self.defect(base));
        // If any base is unreadable, leave the error to the caller's usual refusal for a state without a path. That
        // refusal names the base and the remedy, such as a missing key, whereas the texts below would call it lost.
        if bases.any(|defect| matches!(defect, Some(Defect::Unreadable(_)))) {
            return None;
        }
        match state {
            State::Base(base) if base.is_saved => Some(format!(
                "the newest snapshot, of revision {}, is corrupt or was replaced",
                state.revision()
            )),
            _ => (self.outline.timeline(state.timeline())?.bases.is_empty())
                .then(|| format!("the newest timeline {} lacks a base", state.timeline())),
        }
    }

    /// Returns a note if the last backup was a snapshot beyond `newest`, and was deleted without its link.
    fn vanished_snapshot(&self, newest: State) -> Option<String> {
        let last = self.bases.iter().max_by_key(|base| base.timeline)?;
        let revision = last.identity.revision;
        (self.is_gone(last) && revision > newest.revision())
            .then(|| format!("A later snapshot, of revision {revision}, no longer exists."))
    }

    /// Whether a base whose defect satisfies `is_meant` lies between the first chunk of a timeline and `revision`.
    fn has_unusable_base(
        &self,
        timeline: &Timeline,
        revision: i64,
        is_meant: fn(&Defect) -> bool,
    ) -> bool {
        let Some(first) = timeline.chunks.first() else { return false };
        let mut bases = self.bases_in(first.after, revision).iter();
        bases.any(|base| {
            base.may_belong_to(&timeline.name) && self.defect(base).is_some_and(is_meant)
        })
    }
}
