//! A leaf of the tree: entries in the order of their keys.

use std::ops::Bound;

use super::entry::Entry;
use super::search::{FANOUT, KeySearch};

/// The bytes by which a leaf grows. Little of the leaf is empty then, and allocators have blocks of these
/// sizes.
const GROWTH_BYTES: usize = 512;

/// The decision about an entry that [`Leaf::retain`] visited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Retain {
    Keep,
    Remove,
    /// Keep this entry, and end the visit.
    Stop,
}

#[derive(Debug)]
pub(super) struct Leaf {
    search: KeySearch,
    entries: Vec<Entry>,
    /// The position of the last insertion. If the next insertion comes right after it, keys are ascending.
    inserted: usize,
}

impl Leaf {
    pub(super) fn new() -> Self {
        Self { search: KeySearch::new(), entries: Vec::new(), inserted: 0 }
    }

    pub(super) fn entries(&self) -> &[Entry] {
        &self.entries
    }

    /// Returns the entry at a position that [`Leaf::find`] returned.
    pub(super) fn entry_mut(&mut self, at: usize) -> &mut Entry {
        &mut self.entries[at]
    }

    /// Returns the position of `key`, or the position that it would have.
    pub(super) fn find(&self, key: &[u8]) -> Result<usize, usize> {
        self.search.find(key, |at| self.entries[at].key())
    }

    /// Returns the position of the first entry within the bound `start`.
    pub(super) fn first_from(&self, start: Bound<&[u8]>) -> usize {
        match start {
            Bound::Unbounded => 0,
            Bound::Included(key) => self.find(key).unwrap_or_else(|at| at),
            Bound::Excluded(key) => self.find(key).map_or_else(|at| at, |at| at + 1),
        }
    }

    /// Returns the number of live keys.
    pub(super) fn live(&self) -> u64 {
        live(&self.entries)
    }

    /// Returns the number of live keys below `key`.
    pub(super) fn live_below(&self, key: &[u8]) -> u64 {
        live(&self.entries[..self.first_from(Bound::Included(key))])
    }

    /// Inserts an entry at a position that [`Leaf::find`] returned. A full leaf splits, and returns its right
    /// part.
    ///
    /// Keys that arrive in ascending order leave full leaves, also if several prefixes grow at the same time.
    /// Other keys leave halves.
    pub(super) fn insert(&mut self, at: usize, entry: Entry) -> Option<Leaf> {
        if self.entries.len() < FANOUT {
            self.insert_at(at, entry);
            return None;
        }
        let ascending = at == self.inserted + 1 || at == FANOUT;
        let cut = if ascending { at } else { FANOUT / 2 };
        let entries = self.entries.split_off(cut);
        let mut right = Leaf { search: self.search.split_off(cut), entries, inserted: 0 };
        self.shrink();
        if at <= cut && cut < FANOUT {
            self.insert_at(at, entry);
        } else {
            right.insert_at(at - cut, entry);
        }
        Some(right)
    }

    /// Calls `visit` for the entries within the bound `start`, and removes them as it decides. Returns
    /// whether `visit` ended the visit.
    pub(super) fn retain(
        &mut self,
        start: Bound<&[u8]>,
        visit: &mut dyn FnMut(&mut Entry) -> Retain,
    ) -> bool {
        let first = self.first_from(start);
        let mut stopped = false;
        let before = self.entries.len();
        let mut at = 0;
        let mut removed = [false; FANOUT];
        self.entries.retain_mut(|entry| {
            let here = at;
            at += 1;
            if stopped || here < first {
                return true;
            }
            let retain = visit(entry);
            stopped = retain == Retain::Stop;
            removed[here] = retain == Retain::Remove;
            !removed[here]
        });
        if self.entries.len() < before {
            self.search.remove(&removed);
            self.inserted = 0;
            self.shrink();
        }
        stopped
    }

    /// Returns whether both leaves together fill at most half a leaf.
    pub(super) fn can_merge(&self, right: &Leaf) -> bool {
        self.entries.len() + right.entries.len() <= FANOUT / 2
    }

    /// Appends the entries of the next leaf.
    pub(super) fn merge(&mut self, mut right: Leaf) {
        self.entries.reserve_exact(right.entries.len());
        self.entries.append(&mut right.entries);
        self.search = KeySearch::of(self.entries.len(), |at| self.entries[at].key());
    }

    #[cfg(test)]
    pub(super) fn check(&self) {
        self.search.check(self.entries.len(), |at| self.entries[at].key());
    }

    fn insert_at(&mut self, at: usize, entry: Entry) {
        if self.entries.len() == self.entries.capacity() {
            self.entries.reserve_exact(capacity_for(self.entries.len() + 1) - self.entries.len());
        }
        self.search.insert(at, entry.key(), |at| self.entries[at].key());
        self.entries.insert(at, entry);
        self.inserted = at;
    }

    fn shrink(&mut self) {
        self.entries.shrink_to(capacity_for(self.entries.len()));
    }
}

/// Returns the capacity of a leaf with `len` entries.
fn capacity_for(len: usize) -> usize {
    let bytes = (len * size_of::<Entry>()).next_multiple_of(GROWTH_BYTES);
    (bytes / size_of::<Entry>()).min(FANOUT)
}

fn live(entries: &[Entry]) -> u64 {
    entries.iter().filter(|entry| entry.is_live()).count() as u64
}
