//! Keeps a snapshot whose own state no other backup replaces. The [`gate`](super::gate) covers the states in timelines.
//!
//! Only a related backup takes the place of a snapshot: neither a backup of another lineage, nor a snapshot that was
//! saved without a quorum. Two deletions cannot rely on each other here, because only a higher ID counts.

use super::gate::Garbage;
use super::graph::{Defect, Graph, State};
use super::head::Head;
use super::lineage::{Descent, Lineages};
use super::planner::ANY_BASE;
use super::roots::Policy;
use super::timeline::Timeline;
use super::{Archive, ArchiveError, BaseName, End};

/// The reason why a snapshot must stay.
#[derive(Clone, Copy)]
pub(super) enum Loss {
    LastIntact,
    LastOfHistory,
    BeyondQuorum,
}

impl Loss {
    pub(super) fn refusal(self, defects: &[String]) -> ArchiveError {
        const REMEDY: &str = "to give up its data, delete it without --archive";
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

impl Archive {
    pub(super) async fn loss(
        &self,
        policy: &Policy<'_>,
        lineages: &Lineages<'_>,
        garbage: &Garbage,
    ) -> Result<Option<Loss>, ArchiveError> {
        let Policy { catalog, deleted, .. } = policy;
        let going = &garbage.victims().bases;
        let leaves_only_defects = |graph: &Graph| {
            let mut staying = graph
                .bases
                .iter()
                .filter(|it| !going.contains(it) && !graph.is_gone(it))
                .peekable();
            Ok(garbage.copies().is_empty()
                && staying.peek().is_some()
                && staying.all(|it| graph.defect(it).is_some()))
        };
        let loss = match deleted.may_be_stale {
            true if self.is_only_copy(policy, lineages).await? => Loss::BeyondQuorum,
            false if self.ask(&catalog.known, leaves_only_defects).await? => Loss::LastIntact,
            false if self.lacks_successor(policy, lineages, garbage).await? => Loss::LastOfHistory,
            _ => return Ok(None),
        };
        match self.ask(&catalog.known, |graph| Ok(graph.health(deleted)?.cloned())).await? {
            Some(Defect::Unreadable(error)) if !error.is_offline() => {
                Err(ArchiveError::Known(error))
            }
            None | Some(Defect::Unreadable(_)) => Ok(Some(loss)),
            // A corrupt snapshot is not worth keeping.
            Some(_) => Ok(None),
        }
    }

    /// Whether no other backup has the state of a snapshot that was saved without a quorum.
    async fn is_only_copy(
        &self,
        policy: &Policy<'_>,
        lineages: &Lineages<'_>,
    ) -> Result<bool, ArchiveError> {
        let Policy { catalog, deleted: stale, links, .. } = policy;
        let newest = if let Head::Found(state) = self.head(catalog).await? {
            Some(state.timeline())
        } else {
            None
        };
        let mut related = catalog.ranked(newest);
        related.retain(|it| {
            !it.may_be_stale() && lineages.are_related(stale, it.name.cluster, it.name.id)
        });
        if !self.goes_beyond(&Timeline::of_saved(*stale), &related).await? {
            return Ok(false);
        }
        // Each save during one loss of the quorum has the same state, so only the last stays.
        self.ask(&catalog.known, |graph| {
            for later in catalog
                .listing
                .stale
                .iter()
                .filter(|it| it.timeline > stale.timeline && !links.contains(it))
            {
                if graph.are_equal(State::Base(*later), State::Base(*stale))? == Some(true)
                    && graph.health(later)?.is_none()
                {
                    return Ok(false);
                }
            }
            Ok(true)
        })
        .await
    }

    /// Whether a snapshot lies in no timeline, and has later backups of which none may take its place.
    async fn lacks_successor(
        &self,
        policy: &Policy<'_>,
        lineages: &Lineages<'_>,
        garbage: &Garbage,
    ) -> Result<bool, ArchiveError> {
        let Policy { catalog, deleted, announced, .. } = policy;
        let known = &catalog.known;
        let is_replaceable = |graph: &Graph| {
            let may_go =
                !policy.former.contains(&deleted.timeline) && !policy.has_later_snapshot(graph);
            Ok(may_go || !graph.homes(deleted)?.is_empty())
        };
        if self.ask(known, is_replaceable).await? {
            return Ok(false);
        }
        let heads = self
            .ask(known, |graph| graph.intact_heads(graph.restorable_ends(ANY_BASE)?, ANY_BASE))
            .await?;
        let revision = deleted.identity.revision;
        let keys = known.graph.borrow().facts[deleted].signature.keys;
        let mut successors = known.graph.borrow().bases_in(revision, i64::MAX).to_vec();
        successors.retain(|base: &BaseName| {
            let is_later = if base.is_saved {
                base.timeline > deleted.timeline
            } else {
                !announced.bases.contains(base) && catalog.timeline(base.timeline).is_some()
            };
            let is_related = lineages.are_related(deleted, base.cluster, base.timeline);
            is_later && is_related && !garbage.victims().bases.contains(base)
        });
        // A base that has compacted the revision counts only if the snapshot is known to be older.
        let mut needs_proof = heads.contains(&End::Base(*deleted));
        for base in &successors {
            match self.descent(known, base, revision, keys).await? {
                Descent::Proven => return Ok(false),
                Descent::Unknown if !needs_proof => return Ok(false),
                Descent::Disproven => needs_proof = true,
                Descent::Unknown | Descent::Unreadable => {}
            }
        }
        Ok(true)
    }
}
