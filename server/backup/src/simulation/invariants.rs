//! Compares the commands with the expectations of the model. No check reads the text of an error.

use super::expected::leases_of;
use super::jobs::is_scheduled;
use super::model::{Model, Object, Reach};
use super::process::poll;
use super::readers::{self, Restored};
use super::{Violation, World};
use crate::archive::{ArchiveError, Range, Reader, Span, Target, TimelineId, time_text, verify};

pub(super) const RIGHT: &str = "a restore equals the model";
pub(super) const UNREFUSED: &str = "a command refuses only if the model predicts that";
pub(super) const NEWEST: &str = "the newest state has all that was archived";
pub(super) const OFFERED: &str = "status offers exactly the restorable points";
const VERIFIED: &str = "verify reports exactly the damaged archives";
const KEPT: &str = "retention and merges keep restorable points";
const UNDISPLACED: &str = "retention keeps a current backup, and a stale one that goes beyond it";
const PRUNED: &str = "retention deletes the history before the oldest snapshot";
const RECOVERS: &str = "the archive recovers after the last fault";

pub(super) type Checked = Result<(), Violation>;

pub(super) fn violation(invariant: &'static str, text: String) -> Checked {
    Err(Violation { invariant, text })
}

/// Runs work whose requests do not yield.
pub(super) fn at_once<T>(work: impl Future<Output = T>) -> T {
    let mut work: futures_util::future::LocalBoxFuture<'_, T> = Box::pin(work);
    loop {
        if let Some(result) = poll(&mut work) {
            return result;
        }
    }
}

/// The parts of an archive that must survive the running jobs.
#[derive(Default)]
pub(super) struct Retained {
    states: Reach,
    /// The states that must be restorable once all offline objects are back.
    thawed: Reach,
    /// The confirmed times of each intact chunk, with its writer.
    spans: Vec<(Option<u32>, Span)>,
    /// The period and the content of the newest restorable end.
    newest: Option<(usize, usize)>,
    /// The highest revision, if only a snapshot without a quorum has it.
    stale_revision: Option<i64>,
}

impl Retained {
    pub(super) fn by_merge(model: &Model<'_>) -> Self {
        let spans = model.chunks().filter(|it| it.is_intact).map(|it| (it.writer, it.span));
        Self { states: model.restorable.clone(), spans: spans.collect(), ..Self::default() }
    }

    pub(super) fn by_retention(model: &Model<'_>, doomed: &[String]) -> Self {
        let mut ends = model.ends();
        ends.retain(|end| model.is_restorable(end));
        let revision = |it: &&Object| (it.last().revision, it.reading.has_quorum);
        let highest = model.objects.iter().max_by_key(revision);
        let stale = highest.filter(|it| it.is_intact && !it.reading.has_quorum);
        // A user may delete the last snapshot on purpose, so its state need not survive. An earlier snapshot may go
        // only if a later backup replaces it.
        let kept = model.bases().filter(|it| !it.is_void).filter_map(|it| it.snapshot.as_ref());
        let last_kept = kept.filter(|it| !doomed.contains(it)).max();
        let (last, mut ends): (Vec<&Object>, Vec<&Object>) =
            ends.into_iter().partition(|end| end.snapshot.as_ref() > last_kept);
        // The replacing backup may itself be a last snapshot that the user deletes. Then both states may be lost.
        ends.retain(|end| {
            let replaces =
                |it: &&Object| it.reading.has_quorum && it.last().descends_from(end.last());
            !(end.snapshot.as_ref().is_some_and(|it| doomed.contains(it))
                && last.iter().any(replaces))
        });
        Self {
            states: model.retained(doomed),
            thawed: Model::thawed(model.shared).retained(doomed),
            newest: model.newest(&ends).map(|end| (model.period_of(end), end.last().content)),
            stale_revision: stale.map(|it| it.last().revision),
            ..Self::default()
        }
    }
}

impl World<'_> {
    pub(super) fn restore(
        &self,
        target: Target<'_>,
        timeline: Option<TimelineId>,
    ) -> Result<Restored, ArchiveError> {
        at_once(readers::restore(&self.reader(), target, timeline))
    }

    pub(super) fn check_state(&mut self, model: &Model<'_>, restored: &Restored) -> Checked {
        self.outcome.restores += 1;
        if restored.leases.as_ref().is_some_and(|leases| *leases != leases_of(restored)) {
            return violation(RIGHT, format!("the leases are wrong in {restored:?}"));
        }
        match model.has_had(restored) {
            true => Ok(()),
            false => violation(RIGHT, format!("the cluster never had {restored:?}")),
        }
    }

    /// Restores the newest state, and makes one other request.
    pub(super) fn check_restores(&mut self) -> Checked {
        let shared = self.shared.clone();
        let model = Model::of(&shared);
        let mut rng = self.draws.checks.fork();
        let result = self.restore_newest(&model)?;
        let ends = model.ends();
        if model.has_marker && model.newest(&ends).is_some_and(|end| model.is_restorable(end)) {
            self.outcome.newest_requests += 1;
            self.outcome.doubts += u64::from(result.is_err());
        }
        self.check_newest(&model, &ends, &result)?;
        let Some(object) = rng.choice(&model.objects) else { return self.check_resume(&model) };
        let revision = object.states[rng.usize(..object.states.len())].revision;
        match rng.u32(..11) {
            0 => self.check_archived_cluster(&model),
            4 | 5 => self.check_resume(&model),
            6 => self.check_history(&model, object.timeline),
            7 => self.check_undo(&model, result.ok()),
            8 => self.check_plain_revision(&model, revision),
            1 => {
                let first = self.restore(Target::Newest, None);
                first.map_or(Ok(()), |first| self.check_other_member(&first))
            }
            2 | 3 if object.span != Span::default() => {
                let Span { from_ms, to_ms } = object.span;
                let time_ms = rng.i64(from_ms.max(to_ms - 12_000)..=to_ms);
                self.check_time(&model, time_ms, None, model.demands_time(object, time_ms))
            }
            _ => self.check_revision(&model, object.timeline, revision, false),
        }
    }

    fn check_newest(
        &mut self,
        model: &Model<'_>,
        ends: &[&Object],
        result: &Result<Restored, ArchiveError>,
    ) -> Checked {
        match result {
            Ok(restored) => match model.later_than(restored, ends) {
                Some(end) => violation(NEWEST, format!("{} is later than {restored:?}", end.path)),
                None => self.check_state(model, restored),
            },
            Err(error) if model.demands_newest(ends) && !model.may_doubt_ranks() => {
                violation(UNREFUSED, format!("the newest state: {error}"))
            }
            Err(error) => {
                (self.trace)(format_args!("the newest state is refused: {error}"));
                Ok(())
            }
        }
    }

    /// Once `resume` has chosen a cluster ID, the archive gives its newest state. A person's choice passes each doubt.
    pub(super) fn check_archived_cluster(&mut self, model: &Model<'_>) -> Checked {
        let mut ends = model.ends();
        let Some(cluster) = model.newest(&ends).map(|end| end.cluster) else { return Ok(()) };
        // A timeline that has lost its object names no cluster, so a reader must assume that it belongs to this one.
        ends.retain(|end| end.cluster == cluster || end.is_orphan && end.writer.is_some());
        (self.trace)(format_args!("resuming cluster {cluster}"));
        let automatic = at_once(readers::restore_cluster(&self.reader(), cluster, false));
        self.check_newest(model, &ends, &automatic)?;
        let chosen = at_once(readers::restore_cluster(&self.reader(), cluster, true));
        let usable = model.ends_among(|it| {
            it.cluster == cluster && it.reading.has_quorum && model.is_restorable(it)
        });
        let candidates = model.open_ends(&usable);
        match &chosen {
            _ if automatic.is_ok() => self.check_newest(model, &ends, &chosen),
            Ok(restored)
                if !usable.is_empty()
                    && candidates.iter().all(|it| model.later_than(restored, &[it]).is_some()) =>
            {
                violation(
                    NEWEST,
                    format!("a choice gives {restored:?}, which is older than each candidate"),
                )
            }
            Ok(restored) => self.check_state(model, restored),
            Err(error) if model.has_marker && !usable.is_empty() => {
                violation(UNREFUSED, format!("a choice: {error}"))
            }
            Err(_) => Ok(()),
        }
    }

    /// The flags that a restore prints give the next member the same state.
    pub(super) fn check_other_member(&self, first: &Restored) -> Checked {
        match self.restore(Target::Revision(first.revision), first.timeline) {
            Ok(other) if other.keys == first.keys && other.users == first.users => Ok(()),
            other => violation(RIGHT, format!("one member has {first:?}, and the next {other:?}")),
        }
    }

    fn check_time(
        &mut self,
        model: &Model<'_>,
        time_ms: i64,
        timeline: Option<TimelineId>,
        is_demanded: bool,
    ) -> Checked {
        match self.restore(Target::Time(&time_text(time_ms)), timeline) {
            Ok(restored) if model.has_had_at(&restored, time_ms) => {
                self.check_state(model, &restored)?;
                self.check_other_member(&restored)
            }
            Ok(restored) => {
                violation(RIGHT, format!("at {time_ms}, the cluster did not have {restored:?}"))
            }
            Err(error) if is_demanded => {
                violation(UNREFUSED, format!("time {time_ms} of {timeline:?}: {error}"))
            }
            Err(_) => Ok(()),
        }
    }

    /// Verifies the archive, and compares the ranges that `status` then shows with the model and with restores.
    pub(super) fn check_offers(&mut self) -> Checked {
        let shared = self.shared.clone();
        let model = Model::of(&shared);
        let reader = self.reader();
        let read = async {
            Ok((
                verify(&reader, &mut |_, _| {}).await?,
                Reader::list_intact(&reader).await?.outline().clone(),
            ))
        };
        let (findings, outline) = match at_once::<Result<_, ArchiveError>>(read) {
            Ok(read) => read,
            Err(error) if model.has_marker => {
                return violation(UNREFUSED, format!("verify: {error}"));
            }
            Err(_) => return Ok(()),
        };
        self.log_objects();
        let damaged = model.objects.iter().filter(|it| !it.is_intact && !it.is_orphan).count();
        let found = findings.defects.len();
        if found < damaged || found > damaged && damaged == 0 && !model.lacks_objects() {
            return violation(VERIFIED, format!("it finds {:?}", findings.defects));
        }

        let ranges = [outline.ranges(), outline.disputed(), outline.without_quorum].concat();
        for chunk in model.chunks().filter(|chunk| model.is_restorable(chunk)) {
            let revision = chunk.last().revision;
            let mut own = ranges.iter().filter(|range| range.timeline.id == chunk.timeline);
            let has_revision =
                own.clone().any(|it| (it.from_revision..=it.to_revision).contains(&revision));
            let has_time = own.any(|range| range.span.contains(chunk.span.to_ms));
            let is_missing =
                !has_revision || !has_time && model.demands_time(chunk, chunk.span.to_ms);
            if is_missing {
                return violation(OFFERED, format!("no range has the end of {}", chunk.path));
            }
        }
        let mut rng = self.draws.checks.fork();
        for range in rng.choose_multiple(&ranges, 3) {
            let Range { timeline, from_revision, to_revision, span } = *range;
            let revision = if rng.bool() { from_revision } else { to_revision };
            self.check_revision(&model, timeline.id, revision, true)?;
            let time_ms = [span.from_ms, rng.i64(span.from_ms..=span.to_ms)][rng.usize(..2)];
            let mut others =
                model.chunks().filter(|it| it.timeline == timeline.id && it.span.contains(time_ms));
            let first = others.next().and_then(|chunk| chunk.writer);
            let may_disagree =
                others.any(|chunk| chunk.writer != first) && model.may_dispute(time_ms);
            // A snapshot without a quorum may have any age.
            if model.bases().all(|it| it.timeline != timeline.id || it.reading.has_quorum) {
                self.check_time(&model, time_ms, Some(timeline.id), !may_disagree)?;
            }
        }
        Ok(())
    }

    pub(super) fn check_retained(&mut self, retained: &Retained) -> Checked {
        let shared = self.shared.clone();
        let model = Model::of(&shared);
        let reach = model.reach(|state| state.content);
        let thawed = Model::thawed(&shared).reach(|state| state.content);
        let states = retained.states.iter().map(|it| (it, &reach));
        for (&(timeline, id), reach) in states.chain(retained.thawed.iter().map(|it| (it, &thawed)))
        {
            if !reach.contains(&(timeline, model.state(id).content)) {
                let revision = model.state(id).revision;
                return violation(
                    KEPT,
                    format!("revision {revision} of timeline {timeline} is lost"),
                );
            }
        }
        for (writer, span) in &retained.spans {
            let mut own = model.chunks().filter(|it| it.is_intact && it.writer == *writer);
            if !own.any(|it| it.span.from_ms == span.from_ms && it.span.to_ms >= span.to_ms) {
                return violation(KEPT, format!("the times {span:?} are lost"));
            }
        }
        let restorable =
            || model.objects.iter().filter(|it| reach.contains(&(it.timeline, it.last().content)));
        if let Some((period, content)) = retained.newest {
            let mut current = restorable().filter(|it| it.reading.has_quorum);
            let has_later = current.any(|it| {
                model.period_of(it) >= period || it.states.iter().any(|it| it.content == content)
            });
            if !has_later {
                return violation(
                    UNDISPLACED,
                    format!("revision {} is lost", model.state(content).revision),
                );
            }
        }
        if retained.stale_revision > restorable().map(|it| it.last().revision).max() {
            return violation(
                UNDISPLACED,
                format!("the stale revision {:?} is lost", retained.stale_revision),
            );
        }
        Ok(())
    }

    /// Only the last snapshot is left. If the cluster has one history, nothing from before that snapshot stays.
    pub(super) fn check_pruned(&self) -> Checked {
        let model = Model::of(&self.shared);
        let last = model.bases().find(|it| it.snapshot.as_ref() == self.jobs.saved.last());
        // History may rightly stay in two cases: retention counts a damaged link as a kept snapshot, and it keeps a
        // snapshot whose copy cannot be stored.
        let has_older = model
            .bases()
            .any(|it| it.snapshot.is_some() && (!it.is_intact || model.blocks_copy(it)));
        let Some(last) = last.filter(|_| model.cluster.now().epoch == 0 && !has_older) else {
            return Ok(());
        };
        let is_expired = |it: &&Object| it.last().revision < last.last().revision && !it.is_orphan;
        // An archiver's base expires only with a snapshot that was saved after it.
        let journal = self.shared.store.journal.borrow();
        let saved_tick =
            journal[..last.reading.listed_tick].iter().rposition(|(_, name)| is_scheduled(name));
        let has_later_base = model.bases().filter(is_expired).any(|it| Some(it.tick) > saved_tick);
        // A writer that has lost all its notes looks like a release up to 0.4. Nothing shows retention that such a
        // writer has stopped, so its abandoned timeline may stay.
        let looks_released = |object: &Object| {
            let own = model.chunks().filter(|chunk| chunk.timeline == object.timeline);
            let end = own
                .filter(|chunk| model.is_restorable(chunk))
                .max_by_key(|chunk| chunk.last().revision);
            end.filter(is_expired).is_some_and(|end| model.has_lost_notes(end))
        };
        match model.objects.iter().filter(is_expired).find(|object| !looks_released(object)) {
            Some(object) if !has_later_base => violation(PRUNED, format!("{} stays", object.path)),
            _ => Ok(()),
        }
    }

    /// The newest state is the cluster's state.
    pub(super) fn check_recovered(&self) -> Checked {
        let cluster = self.shared.cluster.borrow();
        match self.restore_newest(&Model::of(&self.shared))? {
            Ok(it) if it.is(&cluster.now().state) && it.users == cluster.now().users => Ok(()),
            other => violation(
                RECOVERS,
                format!("at revision {}: {other:?}", cluster.now().state.revision),
            ),
        }
    }
}
