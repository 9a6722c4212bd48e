//! Checks a proposed deletion by its result: each state that must stay still needs an intact path. Pure.
//!
//! `roots` proposes the *victims*: some bases, and the chunks that end below a timeline's *floor*. The floor is the
//! first revision that must stay restorable, and all states from there on are *roots*. This file takes back each victim
//! that a root needs. For example, if the snapshot at the floor proves corrupt, an older base and its chunks stay.
//!
//! ```text
//! [own] ..... [deleted] ..... [saved] ..... [deleted] .....
//!                             ^ floor       ^
//! ```
//!
//! The state of the deleted snapshot is a root too, unless a related backup takes its place. A backup of another
//! lineage cannot do that, because it has other data, and neither can a snapshot without a quorum, because it may be
//! outdated. If no timeline can keep such a root, the whole deletion fails.
//!
//! # Why this is safe
//!
//! The gate need not check every root. A path that uses a victim either crosses the floor, or begins with a deleted
//! base above the floor; the diagram marks both places. So it suffices to prove another path to the states at these
//! places. Where that proof fails, the victims on the old path stay.
//!
//! Two deletions can race. The first removes snapshot A because B leads to the same states, while the second removes B
//! because A does, and no base is left. To prevent that, each deletion *announces* its victims in notes, lists the
//! archive again, and plans without all announced objects. The deletion that announces last sees both announcements,
//! and keeps a path. That needs consistent listings, but no lock.
//!
//! The same race cannot occur between snapshots that lie in no timeline. Only a snapshot with a higher ID may take the
//! place of another, so two such snapshots never justify each other's deletion.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::graph::{Answer, Defect, Graph, Halt, State};
use super::lineage::{Descent, Lineages};
use super::order::{Head, Scope};
use super::planner::ANY_BASE;
use super::timeline::Timeline;
use crate::archive::error::ArchiveError;
use crate::archive::format::{BaseName, End, TimelineId, TimelineName, Victim};

#[derive(Clone, Debug, Default)]
pub(crate) struct Victims {
    /// An archiver's bases, and the links of a snapshot that goes.
    pub(crate) bases: BTreeSet<BaseName>,
    /// For each timeline, the chunks that end below this revision.
    pub(crate) below: BTreeMap<TimelineId, i64>,
}

impl Victims {
    pub(crate) fn add(&mut self, victim: Victim) {
        match victim {
            Victim::Base(base) => self.bases.extend([base]),
            Victim::Chunks(id, below) => self.below.extend([(id, below.max(self.cut(id)))]),
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Victim> {
        let chunks = self.below.iter().map(|(id, below)| Victim::Chunks(*id, *below));
        self.bases.iter().copied().map(Victim::Base).chain(chunks)
    }

    /// Keeps only the victims that `others` has, too.
    pub(crate) fn restrict_to(&mut self, others: &Self) {
        self.bases.retain(|base| others.bases.contains(base));
        self.below.iter_mut().for_each(|(id, below)| *below = others.cut(*id).min(*below));
    }

    /// Returns the revision below which the chunks of a timeline go.
    pub(crate) fn cut(&self, id: TimelineId) -> i64 {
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

/// Objects that may be deleted, because each root is restorable without them once the `copies` are stored.
///
/// The fields are private, so the code that deletes cannot get victims that have not passed the gate.
#[derive(Debug, Default)]
pub(crate) struct Garbage {
    victims: Victims,
    /// The links of the deleted snapshot, each with a timeline that needs a copy of it.
    copies: BTreeSet<(BaseName, TimelineId)>,
}

impl Garbage {
    pub(crate) fn victims(&self) -> &Victims {
        &self.victims
    }

    pub(crate) fn copies(&self) -> &BTreeSet<(BaseName, TimelineId)> {
        &self.copies
    }

    /// Keeps all that `other` keeps too, and stores the copies of both. Each root of either then has its path.
    pub(crate) fn restrict_to(&mut self, other: Self) {
        self.victims.restrict_to(&other.victims);
        self.copies.extend(other.copies);
    }

    /// Keeps the path that begins with a base: the base, and the chunks from its revision on.
    ///
    /// If that base is the snapshot that the user deletes, the timeline gets a copy of the snapshot instead.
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

/// The reason why a snapshot must stay.
#[derive(Clone, Copy)]
pub(crate) enum Loss {
    /// Other bases would remain, but none of them can be read.
    LastIntact,
    /// The snapshot lies in no timeline, and no later backup continues its history.
    LastOfHistory,
    /// The snapshot was saved without a quorum, and has writes that the other backups lack.
    BeyondQuorum,
}

impl Loss {
    pub(crate) fn refusal(self, defects: &[String]) -> ArchiveError {
        const REMEDY: &str = "to give up its data, delete it with --archive=none";
        let reason = match self {
            Self::LastIntact => format!(
                "all other bases are corrupt ({}); save a new snapshot with --archive first",
                if defects.is_empty() {
                    "or cannot be read".to_owned()
                } else {
                    defects.join("; ")
                }
            ),
            Self::LastOfHistory => format!(
                "the snapshot is the last current backup of its history, which the later backups do not continue; {REMEDY}"
            ),
            Self::BeyondQuorum => format!(
                "the snapshot was saved without a quorum, and goes beyond its cluster's other backups; {REMEDY}"
            ),
        };
        ArchiveError::Refused(format!("nothing was deleted, because {reason}"))
    }
}

/// The deletion that retention proposes.
pub(crate) struct Proposal<'a> {
    pub(crate) victims: Victims,
    pub(crate) floors: BTreeMap<TimelineId, i64>,
    /// The victims of other deletions, running or killed.
    pub(crate) announced: &'a Victims,
    /// The newest link of the snapshot that goes.
    pub(crate) deleted: BaseName,
    /// Whether that snapshot is the last one of the live cluster. It then needs no successor, because a user who
    /// deletes the last snapshot does so on purpose.
    pub(crate) is_last: bool,
    pub(super) lineages: &'a Lineages<'a>,
}

impl Graph {
    /// Returns the part of a proposal that harms no root, or the reason why its snapshot must stay.
    ///
    /// Refuses if a root may need an object that can neither be read nor kept.
    pub(crate) fn approve(&self, proposal: &Proposal<'_>) -> Answer<Result<Garbage, Loss>> {
        let garbage = self.secure_timelines(proposal)?;
        let deleted = &proposal.deleted;
        let loss = match deleted.may_be_stale {
            true if self.is_only_copy(proposal)? => Loss::BeyondQuorum,
            false if self.leaves_only_defects(&garbage) => Loss::LastIntact,
            false if self.lacks_successor(proposal, &garbage)? => Loss::LastOfHistory,
            _ => return Ok(Ok(garbage)),
        };
        match self.health(deleted)? {
            Some(Defect::Unreadable(error)) if !error.is_offline() => Err(obstacle(error)),
            None | Some(Defect::Unreadable(_)) => Ok(Err(loss)),
            // A corrupt snapshot is not worth keeping.
            Some(_) => Ok(Ok(garbage)),
        }
    }

    /// Keeps the victims that the roots in the timelines need.
    fn secure_timelines(&self, proposal: &Proposal<'_>) -> Answer<Garbage> {
        let mut garbage = Garbage { victims: proposal.victims.clone(), copies: BTreeSet::new() };
        for (&id, &floor) in &proposal.floors {
            garbage.victims.keep_chunks(id, floor);
            let Some(timeline) = &self.name_of(id) else { continue };
            for revision in exposed_revisions(timeline, floor, &proposal.victims) {
                // The planner does not see the states in an unreadable chunk, so `roots_at` may miss a root there. The
                // revision then counts as unproven, even if each visible root has a path.
                let mut is_proven =
                    !self.unreadable_chunks(id).any(|(it, _)| it.contains(&revision));
                for root in self.roots_at(id, revision, &proposal.victims)? {
                    is_proven &= self.secure(root, proposal.announced, &mut garbage)?;
                }
                if !is_proven {
                    self.secure_unread(timeline, revision, proposal.announced, &mut garbage)?;
                }
            }
        }
        // If an archiver's base stays, keep the chunks from its revision on. Otherwise a hole would lie between that
        // base and the remaining chunks, and `status` and `verify` would report it as missing chunks.
        for base in self.bases.iter().filter(|base| !base.is_saved) {
            if !garbage.victims.bases.contains(base) {
                garbage.victims.keep_chunks(base.timeline, base.identity.revision);
            }
        }
        Ok(garbage)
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

    /// Keeps an intact path to a root. Returns whether the root has such a path.
    ///
    /// The cheapest choice comes first: a base that stays anyway, then a victim that can simply be kept, and last the
    /// deleted snapshot, which must be copied.
    fn secure(&self, root: State, announced: &Victims, garbage: &mut Garbage) -> Answer<bool> {
        let id = root.timeline();
        let is_copied = |base: &BaseName| garbage.copies.contains(&(*base, id));
        let stays = |base: &BaseName| garbage.victims.spare(id, base) || is_copied(base);
        let needs_no_copy =
            |base: &BaseName| !base.is_saved || !garbage.victims.bases.contains(base);
        let choices: [&dyn Fn(&BaseName) -> bool; 3] = [&stays, &needs_no_copy, &|_| true];
        // An archiver's base in another timeline may have the same state as the root, but it is no substitute. A path
        // stays within one timeline, so the chunks that an archiver later adds to this timeline would have no base.
        let is_spare =
            |base: &BaseName| (base.is_saved || base.timeline == id) && announced.spare(id, base);
        for is_wanted in &choices {
            if let Some(path) = self.prove(root, &|_, base| is_wanted(base) && is_spare(base))? {
                garbage.keep_path(id, path.base);
                return Ok(true);
            }
        }

        // No path avoids the victims of the other deletions. Such a deletion makes this same check and keeps one path,
        // but this command cannot know which. So keep the archiver's bases and all chunks of this timeline.
        let own = self.prove(root, &|_, base| !announced.bases.contains(base))?;
        let Some(path) = own.map_or_else(|| self.prove(root, ANY_BASE), |it| Ok(Some(it)))? else {
            return Ok(false);
        };
        garbage.keep_path(id, path.base);
        garbage.victims.keep_timeline(id);
        Ok(true)
    }

    /// Protects the states at a revision for which no path could be proven.
    ///
    /// An unreadable base or chunk may well be intact, so a path through it may exist, and deleting the rest of that
    /// path would destroy a restorable state. If the object is offline, this function keeps the path. If a key or a
    /// permission is missing, the deletion fails, because the user can supply it.
    fn secure_unread(
        &self,
        timeline: &TimelineName,
        revision: i64,
        announced: &Victims,
        garbage: &mut Garbage,
    ) -> Answer<()> {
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
            let errors: Vec<_> = on_path.map(|it| it.1).chain(unreadable).collect();
            if errors.is_empty() || self.contradicts(base, id)? {
                continue;
            }
            if let Some(error) = errors.into_iter().find(|error| !error.is_offline()) {
                return Err(obstacle(error));
            }
            self.read_between(id, from, revision)?;

            // A bucket's lifecycle rule may take all old objects offline. If retention insisted on reading them,
            // nothing would ever expire again, so it trusts an offline path whose base stays. It does not trust a link
            // that is itself offline, because the snapshot behind that link may have been deleted long ago.
            let exists = !base.is_saved || self.facts[base].location.is_some();
            if exists && !garbage.victims.bases.contains(base) && announced.spare(id, base) {
                garbage.keep_path(id, *base);
                return Ok(());
            }
            let is_snapshot = base.is_saved && garbage.victims.bases.contains(base);
            needed = if is_snapshot {
                Some((*base, unreadable))
            } else {
                needed.or(Some((*base, None)))
            };
        }
        // No base that stays can be trusted, so keep the whole timeline. If the path needs the deleted snapshot, and
        // that snapshot cannot be read for a copy, the deletion fails.
        let Some((base, uncopyable)) = needed else { return Ok(()) };
        garbage.keep_path(id, base);
        garbage.victims.keep_timeline(id);
        uncopyable.map_or(Ok(()), |error| Err(obstacle(error)))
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
    ) -> impl Iterator<Item = (std::ops::RangeInclusive<i64>, &Arc<ArchiveError>)> {
        let refused = self.defects.iter().filter_map(|(chunk, defect)| match defect {
            Defect::Unreadable(error) => Some((chunk, error)),
            _ => None,
        });
        let locked =
            self.learned.chunks.iter().filter_map(|(chunk, it)| Some((chunk, it.as_ref()?)));
        let own = refused.chain(locked).filter(move |((of, _), _)| *of == id);
        own.map(|((_, chunk), error)| (chunk.after..=chunk.last, error))
    }

    /// Whether bases stay, but none that can be read.
    fn leaves_only_defects(&self, garbage: &Garbage) -> bool {
        let stays = |base: &&BaseName| !garbage.victims.bases.contains(base) && !self.is_gone(base);
        let mut staying = self.bases.iter().filter(stays).peekable();
        let has_bases = staying.peek().is_some();
        has_bases && garbage.copies.is_empty() && staying.all(|base| self.defect(base).is_some())
    }

    /// Whether no other backup has the state of a snapshot that was saved without a quorum.
    fn is_only_copy(&self, proposal: &Proposal<'_>) -> Answer<bool> {
        let Proposal { deleted: stale, victims, lineages, .. } = proposal;
        let newest = match self.head(Scope::Archive)? {
            Head::Found(state) => Some(state.timeline()),
            Head::Nothing | Head::Lost(_) | Head::Doubt(..) => None,
        };
        let mut related = self.outline.ranked(newest, None);
        related.retain(|other| {
            !other.may_be_stale() && lineages.are_related(stale, other.name.cluster, other.name.id)
        });
        if !self.goes_beyond(&Timeline::of_saved(*stale), &related)? {
            return Ok(false);
        }
        // During a long loss of the quorum, a schedule saves the same state again and again. Keeping each of these
        // snapshots would fill the target, so a snapshot may go if a later, intact one has the same state.
        let is_later =
            |link: &&BaseName| link.timeline > stale.timeline && !victims.bases.contains(link);
        for later in self.outline.listing.stale.iter().filter(is_later) {
            let is_equal = self.are_equal(State::Base(*later), State::Base(*stale))? == Some(true);
            if is_equal && self.health(later)?.is_none() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Whether a snapshot lies in no timeline, and has later backups of which none may take its place.
    fn lacks_successor(&self, proposal: &Proposal<'_>, garbage: &Garbage) -> Answer<bool> {
        let Proposal { deleted, announced, lineages, .. } = proposal;
        if proposal.is_last || !self.homes(deleted)?.is_empty() {
            return Ok(false);
        }
        let is_successor = |base: &&BaseName| {
            let is_later = match base.is_saved {
                true => base.timeline > deleted.timeline,
                false => !announced.bases.contains(base) && self.name_of(base.timeline).is_some(),
            };
            let is_related = lineages.are_related(deleted, base.cluster, base.timeline);
            is_later && is_related && !garbage.victims.bases.contains(base)
        };

        // Look for a later base whose history has the keys of the snapshot. A base that has compacted that revision can
        // neither prove nor disprove this. It is accepted only if the snapshot is already known not to be the newest
        // state, and no earlier base has shown another history.
        let heads = self.intact_heads(self.restorable_ends(ANY_BASE)?, ANY_BASE)?;
        let mut needs_proof = heads.contains(&End::Base(*deleted));
        let revision = deleted.identity.revision;
        for base in self.bases_in(revision, i64::MAX).iter().filter(is_successor) {
            match self.descent(base, revision, self.facts[deleted].signature.keys)? {
                Descent::Proven => return Ok(false),
                Descent::Unknown if !needs_proof => return Ok(false),
                Descent::Disproven => needs_proof = true,
                Descent::Unknown | Descent::Unreadable => {}
            }
        }
        Ok(true)
    }
}

fn obstacle(error: &Arc<ArchiveError>) -> Halt {
    ArchiveError::Known(Arc::clone(error)).into()
}

/// Returns the revisions of a timeline through which each path from a victim to a root leads.
fn exposed_revisions(timeline: &TimelineName, floor: i64, victims: &Victims) -> BTreeSet<i64> {
    let bases = victims.bases.iter().filter(|it| it.may_belong_to(timeline) && !it.may_be_stale);
    let of_chunks = victims.below.contains_key(&timeline.id).then_some(floor);
    bases.map(|base| base.identity.revision.max(floor)).chain(of_chunks).collect()
}
