//! The newest entries of the log, in memory, where raft reads them.
//!
//! The log on disk begins earlier than the entries in memory:
//!
//! ```text
//!                          trimmed      applied          last_index
//!     | on disk only        | in memory  |                |
//!     5    6    7    8    9 | 10   11   12   13   14   15  16
//! ```
//!
//! [`LogView::trim`] removes the oldest entries from memory. It removes no more than the limit demands,
//! because a slow follower needs these entries next. The term of the last removed entry is kept.
//!
//! If raft asks for a trimmed entry, the answer is "compacted". Raft then asks for a snapshot. The snapshot here
//! has no data: it only pauses the follower, which gets entries from the disk or the whole state by other means.
//!
//! [`LogView::append`] first removes the entries that the new ones replace. This happens when the entries of
//! a new leader replace entries that were never committed.

use std::collections::VecDeque;

use prost::Message as _;
use raft::eraftpb::{Entry, Snapshot, SnapshotMetadata};
use raft::{Error, GetEntriesContext, RaftState, Result, Storage, StorageError};

/// The entries in memory.
#[derive(Debug)]
pub(super) struct LogView {
    initial: RaftState,
    /// The last entry whose effects are in the state machine.
    applied: u64,
    /// Index and term of the entry before the first in `entries`.
    trimmed: (u64, u64),
    entries: VecDeque<Entry>,
    bytes: usize,
}

impl LogView {
    /// Creates a view of `entries`, which follow the entry `before` (index, term) without gaps.
    ///
    /// `initial` is the state with which raft starts, after the entry `applied`.
    pub(super) fn new(
        initial: RaftState,
        before: (u64, u64),
        entries: &[Entry],
        applied: u64,
    ) -> Self {
        let entries_in_memory = VecDeque::new();
        let mut view =
            Self { initial, applied, trimmed: before, entries: entries_in_memory, bytes: 0 };
        view.append(entries);
        view
    }

    /// Adds entries. Returns whether they replaced others.
    ///
    /// # Panics
    /// If the entries leave a gap, or replace a trimmed entry. Trimmed entries are applied and cannot change.
    pub(super) fn append(&mut self, entries: &[Entry]) -> bool {
        let Some(first) = entries.first() else { return false };
        assert!(
            first.index > self.trimmed.0 && first.index <= self.last() + 1,
            "entry {} does not fit a log in memory after {} up to {}",
            first.index,
            self.trimmed.0,
            self.last(),
        );
        let replaces = self.last() >= first.index;
        while self.last() >= first.index {
            let replaced = self.entries.pop_back().expect("entries after `trimmed` are in memory");
            self.bytes -= cost(&replaced);
        }
        self.bytes += entries.iter().map(cost).sum::<usize>();
        self.entries.extend(entries.iter().cloned());
        replaces
    }

    /// Notes that the state machine has applied the entries up to `index`.
    pub(super) fn applied(&mut self, index: u64) {
        self.applied = index;
    }

    /// Removes the oldest entries until the rest takes at most `bytes_max`, but none after `upto`, and none that
    /// has not been applied.
    pub(super) fn trim(&mut self, upto: u64, bytes_max: usize) {
        let upto = upto.min(self.applied);
        while self.bytes > bytes_max
            && let Some(oldest) = self.entries.pop_front_if(|oldest| oldest.index <= upto)
        {
            self.bytes -= cost(&oldest);
            self.trimmed = (oldest.index, oldest.term);
        }
    }

    #[cfg(test)]
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn unapplied(&self) -> impl Iterator<Item = &Entry> {
        let first = self.entries.partition_point(|entry| entry.index <= self.applied);
        self.entries.range(first..)
    }

    fn last(&self) -> u64 {
        self.trimmed.0 + self.entries.len() as u64
    }

    /// Returns the position of `index` in `entries`. It may be one after the last entry.
    fn position(&self, index: u64) -> Option<usize> {
        let position = index.checked_sub(self.trimmed.0 + 1)?;
        usize::try_from(position).ok().filter(|&position| position <= self.entries.len())
    }
}

/// Returns the memory used by an entry, in bytes.
fn cost(entry: &Entry) -> usize {
    size_of::<Entry>() + entry.data.len()
}

impl Storage for LogView {
    fn initial_state(&self) -> Result<RaftState> {
        Ok(self.initial.clone())
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> Result<Vec<Entry>> {
        if low >= high {
            return Ok(Vec::new());
        }
        if low <= self.trimmed.0 {
            return Err(Error::Store(StorageError::Compacted));
        }
        let (Some(from), Some(to)) = (self.position(low), self.position(high)) else {
            return Err(Error::Store(StorageError::Unavailable));
        };
        let size_max = max_size.into().unwrap_or(raft::NO_LIMIT);
        let mut size = 0_u64;
        let fits = |entry: &&Entry| {
            let first = size == 0;
            size = size.saturating_add(entry.encoded_len() as u64);
            first || size <= size_max
        };
        Ok(self.entries.range(from..to).take_while(fits).cloned().collect())
    }

    fn term(&self, index: u64) -> Result<u64> {
        if index == self.trimmed.0 {
            return Ok(self.trimmed.1);
        }
        match self.position(index) {
            None if index < self.trimmed.0 => Err(Error::Store(StorageError::Compacted)),
            None => Err(Error::Store(StorageError::Unavailable)),
            Some(position) => match self.entries.get(position) {
                Some(entry) => Ok(entry.term),
                None => Err(Error::Store(StorageError::Unavailable)),
            },
        }
    }

    fn first_index(&self) -> Result<u64> {
        Ok(self.trimmed.0 + 1)
    }

    fn last_index(&self) -> Result<u64> {
        Ok(self.last())
    }

    fn snapshot(&self, _request_index: u64, _to: u64) -> Result<Snapshot> {
        // Raft panics at a snapshot of entry 0, and at any other error than this one.
        let unavailable = Error::Store(StorageError::SnapshotTemporarilyUnavailable);
        let term = self.term(self.applied).ok().filter(|_| self.applied > 0).ok_or(unavailable)?;
        let metadata = SnapshotMetadata { index: self.applied, term, conf_state: None };
        Ok(Snapshot { metadata: Some(metadata), ..Snapshot::default() })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn entry(index: u64, term: u64) -> Entry {
        Entry { index, term, data: vec![b'x'; 100].into(), ..Entry::default() }
    }

    /// Returns a view of the entries 11 to 20, trimmed up to `trimmed`.
    fn view(trimmed: u64) -> LogView {
        let entries: Vec<_> = (11..=20).map(|index| entry(index, index / 4)).collect();
        let mut view = LogView::new(RaftState::default(), (10, 2), &entries, 20);
        view.trim(trimmed, 0);
        view
    }

    fn indexes(view: &LogView, low: u64, high: u64, max_size: u64) -> Vec<u64> {
        let entries = view.entries(low, high, max_size, GetEntriesContext::empty(false)).unwrap();
        entries.iter().map(|entry| entry.index).collect()
    }

    #[test]
    fn entries_are_read_as_they_were_appended() {
        let view = view(0);
        assert_eq!((view.first_index().unwrap(), view.last_index().unwrap()), (11, 20));
        assert_eq!(indexes(&view, 11, 21, raft::NO_LIMIT), (11..=20).collect::<Vec<_>>());
        assert_eq!(indexes(&view, 13, 15, raft::NO_LIMIT), [13, 14]);
        assert_eq!(
            (view.term(10).unwrap(), view.term(11).unwrap(), view.term(20).unwrap()),
            (2, 2, 5)
        );
    }

    #[test]
    fn reads_stop_at_size_limit_after_first_entry() {
        let view = view(0);
        let one = entry(11, 2).encoded_len() as u64;
        assert_eq!(indexes(&view, 11, 21, 0), [11]);
        assert_eq!(indexes(&view, 11, 21, 2 * one), [11, 12]);
        assert_eq!(indexes(&view, 11, 21, 3 * one - 1), [11, 12]);
    }

    #[test]
    fn trimmed_entries_are_compacted() {
        let view = view(15);
        assert_eq!(view.first_index().unwrap(), 16);
        let context = GetEntriesContext::empty(true);
        assert_eq!(view.entries(15, 21, None, context), Err(Error::Store(StorageError::Compacted)));
        assert_eq!(view.term(15).unwrap(), 3);
        assert_eq!(view.term(14), Err(Error::Store(StorageError::Compacted)));
        assert_eq!(indexes(&view, 16, 18, raft::NO_LIMIT), [16, 17]);
    }

    #[test]
    fn trimming_stops_at_limit_and_unapplied_entries() {
        let mut view = view(0);
        let one = cost(&entry(11, 2));
        view.applied(18);
        view.trim(13, 4 * one);
        assert_eq!((view.trimmed, view.bytes()), ((13, 3), 7 * one));
        view.trim(100, 4 * one);
        assert_eq!((view.trimmed, view.bytes()), ((16, 4), 4 * one));
        view.trim(100, 0);
        assert_eq!((view.trimmed, view.bytes(), view.last()), ((18, 4), 2 * one, 20));
    }

    #[test]
    fn snapshot_describes_applied_state() {
        let mut view = view(15);
        view.applied(17);
        let metadata = view.snapshot(0, 2).unwrap().metadata.unwrap();
        assert_eq!((metadata.index, metadata.term), (17, 4));
        let new = LogView::new(RaftState::default(), (0, 0), &[], 0);
        let unavailable = StorageError::SnapshotTemporarilyUnavailable;
        assert_eq!(new.snapshot(0, 2), Err(Error::Store(unavailable)));
    }

    #[test]
    fn entries_of_new_leader_replace_later_ones() {
        let mut view = view(15);
        assert!(view.append(&[entry(18, 9), entry(19, 9)]));
        assert!(!view.append(&[]));
        assert_eq!((view.last(), view.term(17).unwrap(), view.term(18).unwrap()), (19, 4, 9));
        assert_eq!(view.term(20), Err(Error::Store(StorageError::Unavailable)));
        assert_eq!(view.bytes(), 4 * cost(&entry(18, 9)));
    }

    proptest! {
        #[test]
        fn reads_never_panic(
            trimmed in 0_u64..25,
            low in prop_oneof![0_u64..25, Just(u64::MAX)],
            high in prop_oneof![0_u64..25, Just(u64::MAX)],
            wait: bool,
        ) {
            let view = view(trimmed);
            let _ = view.term(low);
            let in_memory = low > view.trimmed.0 && high <= 21;
            let entries = view.entries(low, high, None, GetEntriesContext::empty(wait));
            prop_assert_eq!(entries.is_ok(), low >= high || in_memory);
        }
    }
}
