//! Finds the timeline with the newest state.
//!
//! The highest rank began last, so it normally has the newest state. But two archivers may write two timelines for a
//! while, and the one that began first may live longer. Clocks cannot settle that alone, because they jump. So a
//! timeline is the newest only if ranks, revisions and times agree, or if the archive explains their difference.

use std::cmp::Reverse;

use super::timeline::Timeline;
use super::{Archive, ArchiveError, Catalog, NO_ROWS, Signature, usable};

/// The timelines that have a base.
pub(super) struct Order<'a> {
    /// Begins with the newest.
    pub(super) timelines: Vec<&'a Timeline>,
    /// A timeline that may be newer than the first one.
    pub(super) rival: Option<&'a Timeline>,
}

enum Newer {
    Higher,
    Lower,
    Unknown,
}

impl Archive {
    pub(super) async fn order<'a>(&self, catalog: &'a Catalog) -> Result<Order<'a>, ArchiveError> {
        let mut timelines: Vec<&Timeline> =
            catalog.timelines.iter().filter(|timeline| !timeline.bases.is_empty()).collect();
        timelines.sort_by_cached_key(|it| Reverse((it.name.id.rank(), it.freshness())));
        let mut rival = None;
        for position in 1..timelines.len() {
            let lower = timelines[position];
            match self.newer(catalog, timelines[0], lower).await? {
                Newer::Higher => {}
                Newer::Lower => timelines[..=position].rotate_right(1),
                Newer::Unknown => rival = rival.or(Some(lower)),
            }
        }
        Ok(Order { timelines, rival })
    }

    /// Compares two timelines. The rank of `higher` is not below that of `lower`.
    async fn newer(
        &self,
        catalog: &Catalog,
        higher: &Timeline,
        lower: &Timeline,
    ) -> Result<Newer, ArchiveError> {
        let is_same_cluster = lower.name.cluster == higher.name.cluster;
        let is_same_users = lower.name.users == higher.name.users;
        let is_later_by_clock =
            lower.freshness().0 > higher.freshness().0 && !catalog.has_setback(lower, higher);

        // A later snapshot has found the cluster in the lower timeline.
        if higher.is_saved() && lower.saved_rank > higher.name.id.rank() {
            return Ok(Newer::Lower);
        }

        // The lower timeline may have outlived the higher one in the same history.
        let goes_further = lower.extent().is_some_and(|it| it.contains(&higher.end()))
            && lower.end() > higher.end();
        // Two archivers may record one break under two ranks, if a snapshot was saved between their listings.
        let may_be_twin = lower.name.reason.is_break() && is_later_by_clock;
        let is_past = catalog.has_break(lower, higher) && !may_be_twin;
        let has_earlier_users = is_same_cluster && lower.name.users <= higher.name.users;
        if has_earlier_users && goes_further && !is_past {
            return Ok(match (self.passes_end_of(lower, higher).await?, is_later_by_clock) {
                // One timeline has the later keys, and the other has the later users.
                (Some(true), _) | (None, true) if !is_same_users => Newer::Unknown,
                // A snapshot of an older state came after the last chunk, unless its clock is ahead.
                (Some(true), false) if higher.is_saved() => Newer::Unknown,
                (Some(true), _) | (None, true) => Newer::Lower,
                (Some(false), false) => Newer::Higher,
                (Some(false), true) | (None, false) => Newer::Unknown,
            });
        }
        if !is_later_by_clock || catalog.has_break(lower, higher) {
            return Ok(Newer::Higher);
        }

        // Only the clock favours the lower timeline.
        let is_not_ahead = has_earlier_users && lower.end() <= higher.end();
        let is_saved_later = higher.saved_rank > higher.name.id.rank();
        if is_saved_later || is_not_ahead && !higher.is_saved() {
            return Ok(Newer::Higher);
        }
        // Release 0.2 could not prove a snapshot of a bumped revision, although an archiver followed that cluster.
        let is_bumped = higher.bases.iter().all(|base| base.identity.fingerprint == NO_ROWS);
        let is_same_end = is_not_ahead && is_same_users && lower.end() == higher.end();
        Ok(if is_same_end && is_bumped { Newer::Lower } else { Newer::Unknown })
    }

    /// Returns whether `longer` has the last keys of `shorter`, or `None` if no object shows that.
    async fn passes_end_of(
        &self,
        longer: &Timeline,
        shorter: &Timeline,
    ) -> Result<Option<bool>, ArchiveError> {
        let end = shorter.end();
        let mut signature = Signature::default();
        if let Some(name) = shorter.chunks.iter().rfind(|chunk| chunk.last == end) {
            let chunk = usable(self.chunk(shorter.name.id, *name, false).await)?;
            signature = chunk.map(|chunk| chunk.signature(end)).unwrap_or_default();
        } else if let Some(base) = shorter.bases.iter().find(|base| base.identity.revision == end) {
            signature = match base.is_saved {
                true => usable(self.claimed_signature(base).await)?.unwrap_or_default(),
                false => {
                    let opened = usable(self.open_base(base, None, &mut |_, _| {}).await)?;
                    opened.map(|(_, signature)| signature).unwrap_or_default()
                }
            };
        }
        let Some(witness) = self.witness(longer, end, signature).await? else { return Ok(None) };
        let found = witness.signature(end);
        if longer.name.users != shorter.name.users {
            signature.users = found.users;
        }
        Ok(found.matches(signature))
    }
}

impl Catalog {
    /// Whether an archiver found another cluster or history after `lower` had begun, and not after `higher` had.
    pub(super) fn has_break(&self, lower: &Timeline, higher: &Timeline) -> bool {
        let ranks = lower.name.id.rank() + 1..=higher.name.id.rank();
        let mut between = self.timelines.iter().filter(|it| ranks.contains(&it.name.id.rank()));
        between.any(|timeline| timeline.name.reason.is_break())
    }

    /// Whether a clock was set back between two timelines, so that their times cannot be compared.
    fn has_setback(&self, lower: &Timeline, higher: &Timeline) -> bool {
        let ranks = lower.name.id.rank() + 1..=higher.name.id.rank();
        self.setbacks().any(|(id, _)| ranks.contains(&id.rank()))
    }

    /// Returns the defect, if a timeline that cannot be restored at all may be newer than `newest`.
    pub(super) fn lost_end(&self, newest: &Timeline) -> Option<String> {
        if let Some(lost) = self.lost_snapshot.filter(|it| it.timeline > newest.name.id) {
            let revision = lost.identity.revision;
            let is_later = revision != newest.end() && lost.time_ms > newest.recency().0;
            if revision > newest.end() || is_later {
                return Some(format!(
                    "the newest snapshot, of revision {revision}, is corrupt or was replaced"
                ));
            }
        }
        let baseless = self.timelines.iter().filter(|it| it.bases.is_empty() && !it.is_empty());
        let baseless = baseless.map(|it| (it.name.id, &it.chunks, "a base"));
        let orphans = self.orphans.iter().map(|it| (it.id, &it.chunks, "its object in timelines/"));
        // A saved snapshot outranks the timeline from which it was taken.
        let followed = self.timelines.iter().filter(|it| !it.is_saved() && !it.bases.is_empty());
        let followed_rank = followed.map(|it| it.name.id.rank()).max().unwrap_or(0);
        let mut lost = baseless.chain(orphans).filter(|(id, chunks, _)| {
            let goes_further = chunks.iter().any(|chunk| chunk.last > newest.end());
            let is_later_by_clock = chunks.iter().any(|it| it.span.to_ms > newest.freshness().0);
            let may_have_outlived = id.rank() >= followed_rank || is_later_by_clock;
            id.rank() > newest.name.id.rank() || goes_further && may_have_outlived
        });
        let (id, _, lack) = lost.next_back()?;
        Some(format!("the newest timeline {id} lacks {lack}"))
    }
}
