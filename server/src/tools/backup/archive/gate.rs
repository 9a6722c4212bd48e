//! Checks a deletion by its result: each root must still have an intact path. Pure.
//!
//! A *floor* is the first revision of a timeline that stays restorable. All states from there on are *roots*. The victims
//! are bases, and the chunks that end below the floor.
//!
//! ```text
//! [own] ..... [deleted] ..... [saved] ..... [deleted] .....
//!                             ^ floor       ^
//! ```
//!
//! # Why this is safe
//!
//! A path that uses a victim either crosses the floor, or begins with a deleted base above the floor. So it suffices to
//! prove another path to each state at these two places. Where that fails, the victims on the old path stay.
//!
//! Two deletions could each rely on the other's victims. So each announces its victims, lists again, and plans without
//! all announced objects. The last to announce sees all. That needs consistent listings, but no lock.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::graph::{Answer, Defect, Graph, State};
use super::notes::Victim;
use super::planner::ANY_BASE;
use super::{ArchiveError, BaseName, TimelineId, TimelineName};

#[derive(Clone, Debug, Default)]
pub(super) struct Victims {
    /// An archiver's bases, and the links of a snapshot that goes.
    pub(super) bases: BTreeSet<BaseName>,
    /// For each timeline, the chunks that end below this revision.
    pub(super) below: BTreeMap<TimelineId, i64>,
}

impl Victims {
    pub(super) fn add(&mut self, victim: Victim) {
        match victim {
            Victim::Base(base) => self.bases.extend([base]),
            Victim::Chunks(id, below) => self.below.extend([(id, below.max(self.cut(id)))]),
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Victim> {
        let chunks = self.below.iter().map(|(id, below)| Victim::Chunks(*id, *below));
        self.bases.iter().copied().map(Victim::Base).chain(chunks)
    }

    /// Keeps only the victims that `others` has, too.
    pub(super) fn restrict_to(&mut self, others: &Self) {
        self.bases.retain(|base| others.bases.contains(base));
        self.below.iter_mut().for_each(|(id, below)| *below = others.cut(*id).min(*below));
    }

    /// Returns the revision below which the chunks of a timeline go.
    pub(super) fn cut(&self, id: TimelineId) -> i64 {
        self.below.get(&id).copied().unwrap_or(0)
    }

    /// Whether a path from this base avoids all victims.
    pub(super) fn spare(&self, id: TimelineId, base: &BaseName) -> bool {
        !self.bases.contains(base) && base.identity.revision >= self.cut(id)
    }

    fn keep_chunks(&mut self, id: TimelineId, from: i64) {
        self.below.entry(id).and_modify(|below| *below = from.min(*below));
    }

    fn keep_timeline(&mut self, id: TimelineId) {
        self.keep_chunks(id, 0);
        self.bases.retain(|base| base.is_saved || base.timeline != id);
    }
}

/// Objects without which each root is still restorable, once the copies are stored. A deletion takes no other type.
#[derive(Debug, Default)]
pub(super) struct Garbage {
    victims: Victims,
    /// The links of the deleted snapshot, each with a timeline that needs a copy of it.
    copies: BTreeSet<(BaseName, TimelineId)>,
}

impl Garbage {
    pub(super) fn victims(&self) -> &Victims {
        &self.victims
    }

    pub(super) fn copies(&self) -> &BTreeSet<(BaseName, TimelineId)> {
        &self.copies
    }

    /// Keeps the path that begins with a base.
    fn keep_path(&mut self, id: TimelineId, base: BaseName) {
        if !base.is_saved {
            self.victims.bases.remove(&base);
        } else if self.victims.bases.contains(&base) {
            self.copies.insert((base, id));
            self.victims.bases.remove(&base.copy_in(id));
        }
        self.victims.keep_chunks(id, base.identity.revision);
    }
}

/// The error of an object that a root may need, and that can neither be read nor kept.
pub(super) type Obstacle = Arc<ArchiveError>;

/// The deletion that retention proposes.
pub(super) struct Proposal<'a> {
    pub(super) victims: Victims,
    pub(super) floors: BTreeMap<TimelineId, i64>,
    /// The victims of other deletions, running or killed.
    pub(super) announced: &'a Victims,
}

impl Graph {
    /// Returns the part of a proposal that harms no root.
    pub(super) fn approve(&self, proposal: &Proposal<'_>) -> Answer<Result<Garbage, Obstacle>> {
        let mut garbage = Garbage { victims: proposal.victims.clone(), copies: BTreeSet::new() };
        for (&id, &floor) in &proposal.floors {
            garbage.victims.keep_chunks(id, floor);
            let Some(timeline) = self.timelines.get(&id) else { continue };
            for revision in exposed_revisions(timeline, floor, &proposal.victims) {
                // An unreadable chunk hides its states from the planner.
                let mut is_proven =
                    !self.unreadable_chunks(id).any(|(it, _)| it.contains(&revision));
                for root in self.roots_at(id, revision, &proposal.victims)? {
                    is_proven &= self.secure(root, proposal.announced, &mut garbage)?;
                }
                if !is_proven
                    && let Err(obstacle) =
                        self.secure_unread(timeline, revision, proposal.announced, &mut garbage)?
                {
                    return Ok(Err(obstacle));
                }
            }
        }
        // A base without its chunks would look like a defect.
        for base in self.bases.iter().filter(|base| !base.is_saved) {
            if !garbage.victims.bases.contains(base) {
                garbage.victims.keep_chunks(base.timeline, base.identity.revision);
            }
        }
        Ok(Ok(garbage))
    }

    fn roots_at(&self, id: TimelineId, revision: i64, victims: &Victims) -> Answer<Vec<State>> {
        let mut roots = Vec::new();
        for run in self.runs_of(id).iter().filter(|run| run.has(revision)) {
            self.sighting(run, revision)?;
            roots.push(run.state(revision));
        }
        let own = self.bases_in(revision, revision).iter().filter(|base| base.timeline == id);
        roots.extend(own.filter(|base| victims.bases.contains(base)).copied().map(State::Base));
        Ok(roots)
    }

    /// Keeps an intact path to a root, at the lowest cost. Returns whether the root has such a path.
    fn secure(&self, root: State, announced: &Victims, garbage: &mut Garbage) -> Answer<bool> {
        let id = root.timeline();
        let is_copied = |base: &BaseName| garbage.copies.contains(&(*base, id));
        let stays = |base: &BaseName| garbage.victims.spare(id, base) || is_copied(base);
        let needs_no_copy =
            |base: &BaseName| !base.is_saved || !garbage.victims.bases.contains(base);
        let choices: [&dyn Fn(&BaseName) -> bool; 3] = [&stays, &needs_no_copy, &|_| true];
        // An equal base of another timeline would not lead to the chunks that an archiver adds to this one.
        let is_spare =
            |base: &BaseName| (base.is_saved || base.timeline == id) && announced.spare(id, base);
        for is_wanted in &choices {
            if let Some(path) = self.prove(root, &|_, base| is_wanted(base) && is_spare(base))? {
                garbage.keep_path(id, path.base);
                return Ok(true);
            }
        }

        // Each path has victims of another deletion. That deletion may choose any of the paths, so all stay.
        let own = self.prove(root, &|_, base| !announced.bases.contains(base))?;
        let Some(path) = own.map_or_else(|| self.prove(root, ANY_BASE), |it| Ok(Some(it)))? else {
            return Ok(false);
        };
        garbage.keep_path(id, path.base);
        garbage.victims.keep_timeline(id);
        Ok(true)
    }

    /// Handles a root without a proven path. Unreadable objects may be intact, and may give it one.
    fn secure_unread(
        &self,
        timeline: &TimelineName,
        revision: i64,
        announced: &Victims,
        garbage: &mut Garbage,
    ) -> Answer<Result<(), Obstacle>> {
        // Find the bases from which listed chunks lead to the revision, the nearest first.
        let id = timeline.id;
        let readable = self.runs_of(id).iter().map(|run| run.after..=run.last);
        let mut parts: Vec<_> = readable.chain(self.unreadable_chunks(id).map(|it| it.0)).collect();
        parts.sort_by_key(|part| Reverse(*part.start()));
        let start = parts
            .iter()
            .fold(revision, |start, it| if it.contains(&start) { *it.start() } else { start });
        let mut needed = None;
        for base in
            self.bases_in(start, revision).iter().rev().filter(|it| it.may_belong_to(timeline))
        {
            let from = base.identity.revision;
            let unreadable = match self.health(base)? {
                None => None,
                Some(Defect::Unreadable(error)) => Some(error),
                Some(_) => continue,
            };
            let on_path = self
                .unreadable_chunks(id)
                .filter(|(it, _)| from <= *it.end() && *it.start() <= revision);
            let errors: Vec<&Obstacle> = on_path.map(|it| it.1).chain(unreadable).collect();
            if errors.is_empty() || self.contradicts(base, id)? {
                continue;
            }
            if let Some(error) = errors.into_iter().find(|error| !error.is_offline()) {
                return Ok(Err(Arc::clone(error)));
            }
            self.read_between(id, from, revision)?;

            // A lifecycle rule takes all old objects offline. Retention must go on then, and so trusts such a path.
            // But an unread link does not even show that its snapshot exists.
            let exists = !base.is_saved || self.facts[base].location.is_some();
            if exists && !garbage.victims.bases.contains(base) && announced.spare(id, base) {
                garbage.keep_path(id, *base);
                return Ok(Ok(()));
            }
            let is_snapshot = base.is_saved && garbage.victims.bases.contains(base);
            needed = if is_snapshot {
                Some((*base, unreadable))
            } else {
                needed.or(Some((*base, None)))
            };
        }
        let Some((base, uncopyable)) = needed else { return Ok(Ok(())) };
        garbage.keep_path(id, base);
        garbage.victims.keep_timeline(id);
        Ok(uncopyable.map_or(Ok(()), |error| Err(Arc::clone(error))))
    }

    /// Whether the chunks of a timeline show that a base has another history.
    fn contradicts(&self, base: &BaseName, id: TimelineId) -> Answer<bool> {
        let revision = base.identity.revision;
        let mut verdicts = BTreeSet::new();
        for run in self.runs_of(id).iter().filter(|run| run.has(revision)) {
            verdicts.insert(
                self.sighting(run, revision)?.signature.matches(self.facts[base].signature),
            );
        }
        Ok(verdicts == [Some(false)].into())
    }

    /// Reads the chunks between two revisions, so that none of them is corrupt unnoticed.
    fn read_between(&self, id: TimelineId, from: i64, to: i64) -> Answer<()> {
        let chunks = self.runs_of(id).iter().flat_map(|run| &run.chunks);
        self.read_all(chunks.filter(|it| from < it.last && it.after < to).map(|it| (id, *it)))
    }

    /// Returns the revisions and the errors of the chunks that may be intact, but could not be read.
    fn unreadable_chunks(
        &self,
        id: TimelineId,
    ) -> impl Iterator<Item = (std::ops::RangeInclusive<i64>, &Obstacle)> {
        let refused = self.defects.iter().filter_map(|(chunk, defect)| match defect {
            Defect::Unreadable(error) => Some((chunk, error)),
            _ => None,
        });
        let locked =
            self.learned.chunks.iter().filter_map(|(chunk, it)| Some((chunk, it.as_ref()?)));
        let own = refused.chain(locked).filter(move |((of, _), _)| *of == id);
        own.map(|((_, chunk), error)| (chunk.after..=chunk.last, error))
    }
}

/// Returns the revisions of a timeline through which each path from a victim to a root leads.
fn exposed_revisions(timeline: &TimelineName, floor: i64, victims: &Victims) -> BTreeSet<i64> {
    let bases = victims.bases.iter().filter(|it| it.may_belong_to(timeline) && !it.may_be_stale);
    let of_chunks = victims.below.contains_key(&timeline.id).then_some(floor);
    bases.map(|base| base.identity.revision.max(floor)).chain(of_chunks).collect()
}
