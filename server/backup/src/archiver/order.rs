//! Decides when a session records that its state is later than the other ends of the archive.
//!
//! A session stores its first order note right after its opening. Afterwards, a late upload of another archiver or a
//! save may add an end that this note does not cover, which can leave a restore in doubt. When a survey finds such an
//! end, the session stores another note.
//!
//! A note claims that its state is later than the listed ends. That is true only if the linearizable read began after
//! the listing, so the note waits for the next check, and never uses one that is already running.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::uploads::Upload;
use crate::archive::{End, OrderName, Relation, Seen, Segment};

/// A segment that has grown in this many surveys had a living cluster. The late uploads of a dead writer arrive
/// together, and so show in only one survey.
const LIVING_SURVEYS_MIN: u32 = 2;

#[derive(Default)]
pub(super) struct OrderNotes {
    /// The ends of the last survey, ascending.
    previous: Vec<End>,
    /// The number of surveys in which the open segment of each writer had grown.
    growth: BTreeMap<u32, u32>,
    /// The listing that waits for the next check, and the listing of the running check.
    waiting: Option<Seen>,
    checking: Option<Seen>,
}

impl OrderNotes {
    /// Plans a note if an open end of another writer has stopped growing.
    ///
    /// A read of this cluster says nothing about a copy that runs beside it, and covering the copy's end would let a
    /// restore drop its writes without a doubt. So the note omits these ends:
    ///
    /// - A segment that has grown since the last survey, because its writer may be alive.
    /// - A segment with another history that has grown in several surveys, even if it has stopped now.
    /// - An end whose writer began after this session, and whose state this session does not have.
    pub(super) fn surveyed(&mut self, mut seen: Seen, open: &[(End, Relation)]) {
        let previous = std::mem::replace(&mut self.previous, seen.ends.clone());
        let growth = std::mem::take(&mut self.growth);
        let mut is_due = false;
        for (end, relation) in open {
            let mut is_covered = *relation != Relation::Later;
            if let End::Chunk(_, chunk) = end {
                let has_grown = previous.binary_search(end).is_err();
                let surveys = growth.get(&chunk.writer).unwrap_or(&0) + u32::from(has_grown);
                self.growth.insert(chunk.writer, surveys);
                let is_rival = *relation != Relation::Past && surveys >= LIVING_SURVEYS_MIN;
                is_covered &= !has_grown && !is_rival;
            }
            is_due |= is_covered;
            seen.ends.retain(|listed| is_covered || listed != end);
        }
        self.waiting = is_due.then_some(seen);
    }

    pub(super) fn begin_check(&mut self) {
        self.checking = self.waiting.take();
    }

    pub(super) fn end_check(&mut self) -> Option<Seen> {
        self.checking.take()
    }
}

/// Returns the note for a read that has followed the listing `seen`.
pub(super) fn note(seen: Seen, own: Segment, revision: i64, time_ms: i64) -> Upload {
    let Segment { timeline, writer } = own;
    let name =
        OrderName { sequence: seen.sequence, timeline: timeline.id, writer, revision, time_ms };
    Upload::Order(name, Arc::new(seen))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::archive::{ChunkName, TimelineId};

    /// Returns whether any note covers a segment that has these last revisions in consecutive surveys.
    fn is_covered(relation: Relation, revisions: &[i64]) -> bool {
        let mut notes = OrderNotes::default();
        revisions.iter().any(|&last| {
            let end = End::Chunk(
                TimelineId::above(None, 1, 1),
                ChunkName { last, ..ChunkName::default() },
            );
            notes.surveyed(Seen { ends: vec![end], ..Seen::default() }, &[(end, relation)]);
            notes.begin_check();
            notes.end_check().is_some_and(|seen| seen.ends.contains(&end))
        })
    }

    #[test]
    fn notes_cover_late_uploads_but_no_copies() {
        assert!(is_covered(Relation::Earlier, &[5, 5]));
        assert!(is_covered(Relation::Past, &[5, 6, 7, 7]));
        assert!(!is_covered(Relation::Past, &[5, 6, 7]));
        assert!(!is_covered(Relation::Earlier, &[5, 6, 6, 6]));
        assert!(!is_covered(Relation::Later, &[5, 5, 5]));
    }
}
