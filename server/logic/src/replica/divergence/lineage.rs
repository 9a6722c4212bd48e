//! Tells two histories of the Raft log apart.
//!
//! Raft takes two entries with the same index and term for equal, and assumes that a leader has all committed entries. Both
//! fail if a majority goes back to older copies of its disks. That majority elects a leader which lacks committed entries,
//! perhaps for a term that already had another leader:
//!
//! ```text
//! index                    50    51    52    53 ... 70
//! member C, intact         t2    t2    t2    t2     t2     committed
//! members A and B, copies  t2    t3    ID    t3     t3     committed too
//! ```
//!
//! So each leader logs a random *term ID* behind the empty entry with which Raft begins its term. A member's *lineage* has
//! the newest term IDs in its log, and its commit index. Here A has committed a term ID at index 52, and C has committed
//! something else there, which no intact cluster can do.
//!
//! A lineage states only facts that stay true, so a late one causes no false alarm. An uncommitted term ID may still be
//! replaced, so it only says who has led its term. A leader of release 0.8 logs no ID, so its terms prove nothing.

use crate::consensus::{Entry, EntryKind};
use crate::state_machine::{Lineage, TermId, internal};

/// The most term IDs in a lineage. A second history is found unless it has had more leaders than this.
const TERMS_MAX: usize = 64;

/// The lineage of this member.
pub(super) struct OwnLineage {
    lineage: Lineage,
    /// The serial and the commit index that the peer connections have got last.
    published: Option<(u64, u64)>,
}

impl OwnLineage {
    /// Continues the `stored` lineage of a state that has the entries up to `applied_index`.
    pub(super) fn recover(stored: Option<Lineage>, applied_index: u64, applied_term: u64) -> Self {
        let mut lineage = stored.unwrap_or_default();
        // Release 0.8 keeps the record, but applies entries without adding their term IDs.
        if lineage.commit_index != applied_index {
            lineage.known_from_index = applied_index + 1;
            lineage.terms.retain(|term_id| term_id.index <= applied_index);
        }
        lineage.commit_index = applied_index;
        lineage.commit_term = applied_term;
        Self { lineage, published: None }
    }

    pub(super) fn get(&self) -> &Lineage {
        &self.lineage
    }

    pub(super) fn has_id_of(&self, term: u64) -> bool {
        self.lineage.terms.last().is_some_and(|last| last.term == term)
    }

    /// Takes new entries, which replace the end of the log from the first of them on.
    pub(super) fn append(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        let Lineage { terms, known_from_index, serial, .. } = &mut self.lineage;
        while terms.pop_if(|last| last.index >= first.index).is_some() {
            *serial += 1;
        }
        for entry in entries.iter().filter(|entry| entry.kind == EntryKind::Normal) {
            let Some(id) = internal::term_id_in(&entry.data) else { continue };
            if terms.len() >= TERMS_MAX {
                *known_from_index = (terms.remove(0).index + 1).max(*known_from_index);
            }
            terms.push(TermId { term: entry.term, index: entry.index, id });
            *serial += 1;
        }
    }

    pub(super) fn commit(&mut self, index: u64, term: u64) {
        let committed_before = committed(&self.lineage).len();
        self.lineage.commit_index = index;
        self.lineage.commit_term = term;
        self.lineage.serial += u64::from(committed(&self.lineage).len() != committed_before);
    }

    /// Lets [`Self::take_changed`] return a new commit index too, which only a new stream needs.
    pub(super) fn refresh(&mut self) {
        self.published.take_if(|(_, commit_index)| *commit_index != self.lineage.commit_index);
    }

    pub(super) fn take_changed(&mut self) -> Option<Lineage> {
        if self.published.is_some_and(|(serial, _)| serial == self.lineage.serial) {
            return None;
        }
        self.published = Some((self.lineage.serial, self.lineage.commit_index));
        Some(self.lineage.clone())
    }

    /// Returns the part that is stored with the state after entry `applied_index`. A start reads the rest from the log.
    pub(super) fn applied_upto(&self, applied_index: u64) -> Lineage {
        let terms = self.lineage.terms.iter().filter(|term_id| term_id.index <= applied_index);
        Lineage {
            terms: terms.copied().collect(),
            known_from_index: self.lineage.known_from_index,
            commit_index: applied_index,
            ..Lineage::default()
        }
    }
}

pub(super) fn has_committed_id_upto(lineage: &Lineage, index: u64) -> bool {
    committed(lineage).first().is_some_and(|first| first.index <= index)
}

/// Returns whether a peer's lineage is small enough to be kept, and to be compared for each message.
pub(super) fn is_within_bounds(lineage: &Lineage) -> bool {
    lineage.terms.len() <= TERMS_MAX
}

/// Returns whether two logs cannot both belong to one intact cluster.
pub(super) fn are_forked(one: &Lineage, other: &Lineage) -> bool {
    // Both logs have the same entry of the same leader, and so all entries before it.
    if one.terms.last() == other.terms.last() {
        return false;
    }
    let has_other_leader = |term_id: &TermId| {
        let position = other.terms.binary_search_by_key(&term_id.term, |theirs| theirs.term);
        position.is_ok_and(|position| other.terms[position].id != term_id.id)
    };
    one.terms.iter().any(has_other_leader)
        || committed(one).iter().any(|term_id| excludes(other, term_id))
        || committed(other).iter().any(|term_id| excludes(one, term_id))
}

/// Returns whether the leader of `term` lacks an entry that `own` has committed, even if its term ID is not committed yet.
///
/// In an intact cluster, that leader has been deposed, so nothing is lost by ignoring it. This is no evidence for a vote.
pub(super) fn excludes_leader(own: &Lineage, leader: &Lineage, term: u64) -> bool {
    leader.terms.last().is_some_and(|last| last.term == term && excludes(own, last))
}

/// Returns whether the committed entries of `lineage` leave no place for `term_id`.
fn excludes(lineage: &Lineage, term_id: &TermId) -> bool {
    let position = lineage.terms.binary_search_by_key(&term_id.index, |own| own.index);
    if position.is_ok_and(|position| lineage.terms[position] == *term_id) {
        return false;
    }
    let has_other_entry =
        (lineage.known_from_index..=lineage.commit_index).contains(&term_id.index);
    // The entry before a term ID has the same term, and the terms in a log never decrease.
    let has_older_term = lineage.commit_index >= term_id.index.saturating_sub(1)
        && lineage.commit_term < term_id.term;
    has_other_entry || has_older_term
}

fn committed(lineage: &Lineage) -> &[TermId] {
    let count = lineage.terms.partition_point(|term_id| term_id.index <= lineage.commit_index);
    &lineage.terms[..count]
}
