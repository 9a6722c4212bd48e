//! The names that a listing of an archive has found.

use std::collections::{BTreeMap, BTreeSet};

use super::names::{BaseName, ChunkName, End, TimelineId, TimelineName};
use super::notes::{Note, Seen};

/// The names of all objects except chunks, each list ascending.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Listing {
    pub timelines: Vec<TimelineName>,
    /// A saved snapshot may no longer exist.
    pub bases: Vec<BaseName>,
    /// The snapshots that were saved without a quorum. They are no bases, so no other object depends on them.
    pub stale: Vec<BaseName>,
    pub notes: Vec<Note>,
    /// Timelines that have chunks or bases, but have lost their object in `timelines/`.
    pub orphans: BTreeSet<TimelineId>,
}

impl Listing {
    /// Returns the highest ID that any object names.
    pub(crate) fn highest(&self) -> Option<TimelineId> {
        let timelines = self.timelines.iter().map(|timeline| timeline.id);
        let bases = self.bases.iter().chain(&self.stale).map(|base| base.timeline);
        timelines.chain(bases).chain(self.orphans.iter().copied()).max()
    }

    /// Returns the archiver's bases of a timeline.
    pub(crate) fn own_bases(&self, timeline: &TimelineName) -> Vec<BaseName> {
        let is_own = |base: &&BaseName| !base.is_saved && base.may_belong_to(timeline);
        self.bases.iter().filter(is_own).copied().collect()
    }

    /// Returns the bases, and then the snapshots without a quorum.
    pub(crate) fn all_bases(&self) -> Vec<BaseName> {
        [&self.bases[..], &self.stale].concat()
    }

    /// Returns the links to all saved snapshots, with or without a quorum.
    pub(crate) fn links(&self) -> impl DoubleEndedIterator<Item = &BaseName> {
        self.bases.iter().filter(|base| base.is_saved).chain(&self.stale)
    }

    pub fn has(&self, note: Note) -> bool {
        self.notes.binary_search(&note).is_ok()
    }
}

/// The names of all objects.
#[derive(Default)]
pub(crate) struct Names {
    pub(crate) listing: Listing,
    /// Has an ascending list for each timeline and each orphan.
    pub(crate) chunks: BTreeMap<TimelineId, Vec<ChunkName>>,
}

impl Names {
    pub(crate) fn ends(&self) -> Vec<End> {
        let mut ends: Vec<End> = self.listing.all_bases().into_iter().map(End::Base).collect();
        for (id, chunks) in &self.chunks {
            ends.extend(last_chunks(chunks).into_values().map(|chunk| End::Chunk(*id, chunk)));
        }
        ends.sort_unstable();
        ends
    }

    pub(crate) fn seen(&self) -> Seen {
        let last = self.listing.notes.iter().filter_map(Note::order).next_back();
        let sequence = last.map_or(1, |note| note.sequence.saturating_add(1));
        Seen { highest: self.listing.highest(), sequence, ends: self.ends() }
    }
}

/// Returns the last chunk of each writer.
pub(crate) fn last_chunks(chunks: &[ChunkName]) -> BTreeMap<u32, ChunkName> {
    let mut lasts = BTreeMap::new();
    for chunk in chunks {
        let last = lasts.entry(chunk.writer).or_insert(*chunk);
        *last = std::cmp::max_by_key(*last, *chunk, ChunkName::reach);
    }
    lasts
}
