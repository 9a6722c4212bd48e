//! Rebuilds the state of the raft log from its records.
//!
//! Records are in the order in which they were appended, and later records take precedence. An entry replaces
//! all entries from its index on. A snapshot that does not match the log replaces the whole log.
//!
//! ```text
//! records, @ term                  the log after them
//! entries 1..5 @1, entry 4 @2      entries 1 2 3 @1, entry 4 @2
//! entries 1..5 @1, snapshot 9 @3   no entries after 9 @3
//! entries 1..5 @1, snapshot 4 @1   entries 1..5 @1: the record only adds the configuration of entry 4
//! entries 1..5 @1, snapshot 4 @3   no entries after 4 @3: raft installed a snapshot with another term
//! entries 1..5 @1, snapshot 4 @1, entry 4 @2    corrupt
//! ```
//!
//! No release writes an entry at or below the index of an earlier snapshot record. That record names a committed
//! entry: an applied configuration change, a received state or a restored backup. Raft never replaces committed
//! entries, and a start either continues after a received state or exits.

use quorate_logic::consensus::{ConfState, Entry, HardState};

use super::record::Record;
use super::segment::NUMBER_MAX;
use super::{Metadata, Position, WalContents};

pub(super) struct Replay {
    from: u64,
    metadata: Option<Metadata>,
    hard_state: HardState,
    conf_state: Option<(Position, ConfState)>,
    base: Option<Position>,
    /// The highest index of a snapshot record, since the last one that replaced the log. At most `last_index`.
    snapshot_index: u64,
    entries: Vec<Entry>,
    /// The index of the last entry so far.
    last_index: u64,
    /// The first entry of each term, in ascending order. The last term ends at `last_index`.
    terms: Vec<Position>,
}

/// The result of [`Replay::finish`].
pub(super) struct Replayed {
    pub(super) metadata: Metadata,
    pub(super) conf_state: Option<(Position, ConfState)>,
    pub(super) contents: WalContents,
    pub(super) last_index: u64,
}

impl Replay {
    /// Returns a replay whose first entry can have `first_index` at most. Entries up to `from` are checked, but
    /// not kept.
    pub(super) fn new(from: u64, first_index: u64) -> Self {
        Self {
            from,
            metadata: None,
            hard_state: HardState::default(),
            conf_state: None,
            base: None,
            snapshot_index: 0,
            entries: Vec::new(),
            last_index: first_index.saturating_sub(1),
            terms: Vec::new(),
        }
    }

    /// Takes the next record. The error says how the record contradicts the earlier ones.
    pub(super) fn record(&mut self, record: Record) -> Result<(), String> {
        match record {
            Record::Metadata(metadata) => self.metadata(metadata)?,
            Record::Entry(entry) => self.entry(entry)?,
            Record::State(state) => self.hard_state(state),
            Record::Snapshot(position, conf_state) => self.snapshot(position, conf_state)?,
            Record::Crc { .. } => {}
        }
        Ok(())
    }

    pub(super) fn metadata(&mut self, metadata: Metadata) -> Result<(), String> {
        match self.metadata {
            Some(known) if known != metadata => {
                Err(format!("the metadata names {metadata}, but the log belongs to {known}"))
            }
            _ => {
                self.metadata = Some(metadata);
                Ok(())
            }
        }
    }

    fn hard_state(&mut self, state: HardState) {
        self.hard_state = state;
    }

    fn entry(&mut self, entry: Entry) -> Result<(), String> {
        let Entry { index, term, .. } = entry;
        if index == 0 || index > self.last_index + 1 {
            return Err(format!("entry {index} follows entry {}", self.last_index));
        }
        if index <= self.snapshot_index {
            return Err(format!(
                "entry {index} follows a snapshot at index {}",
                self.snapshot_index
            ));
        }
        self.cut_terms(index);
        match self.terms.last() {
            Some(run) if run.term > term => {
                return Err(format!(
                    "entry {index} of term {term} follows an entry of term {}",
                    run.term
                ));
            }
            Some(run) if run.term == term => {}
            _ => self.terms.push(Position { index, term }),
        }
        self.last_index = index;
        let kept = index.saturating_sub(self.base_index() + 1);
        self.entries.truncate(usize::try_from(kept).expect("at most the number of entries"));
        if index > self.base_index() {
            self.entries.push(entry);
        }
        Ok(())
    }

    fn snapshot(
        &mut self,
        position: Position,
        conf_state: Option<ConfState>,
    ) -> Result<(), String> {
        let Position { index, term } = position;
        if index >= NUMBER_MAX {
            return Err(format!("the snapshot has the impossible index {index}"));
        }
        let replaces =
            index > self.last_index || self.term_at(index).is_some_and(|known| known != term);
        self.snapshot_index = if replaces { index } else { index.max(self.snapshot_index) };
        if replaces {
            self.entries.clear();
            self.terms = vec![position];
            self.last_index = index;
            self.base = (index > self.from).then_some(position);
        } else if self.terms.is_empty() && index == self.last_index {
            self.terms.push(position);
        }
        if let Some(conf_state) = conf_state {
            self.conf_state = Some((position, conf_state));
        }
        Ok(())
    }

    /// Returns the state of the log after its last record.
    ///
    /// # Errors
    /// If an entry is missing that was applied or committed.
    pub(super) fn finish(self) -> Result<Replayed, Missing> {
        if let Some(missing) = self.missing() {
            return Err(missing);
        }
        let last_index = self.last_index;
        let base = self
            .base
            .or_else(|| Some(Position { index: self.from, term: self.term_at(self.from)? }));
        let (Some(metadata), Some(snapshot)) = (self.metadata, base) else {
            return Err(Missing { last_index, known: self.from, how: "applied" });
        };
        let contents = WalContents {
            metadata,
            hard_state: self.hard_state,
            conf_state: self.conf_state.clone().map(|(position, state)| (position.index, state)),
            snapshot,
            entries: self.entries,
            torn_at: None,
        };
        Ok(Replayed { metadata, conf_state: self.conf_state, contents, last_index })
    }

    /// Returns which entry must exist and does not.
    pub(super) fn missing(&self) -> Option<Missing> {
        let last_index = self.last_index;
        let known = [(self.from, "applied"), (self.hard_state.commit, "committed")];
        let (known, how) = known.into_iter().find(|(known, _)| *known > last_index)?;
        Some(Missing { last_index, known, how })
    }

    /// Returns the entries so far, and the commit index.
    pub(super) fn into_entries(self) -> (Vec<Entry>, u64) {
        (self.entries, self.hard_state.commit)
    }

    fn base_index(&self) -> u64 {
        self.base.map_or(self.from, |base| base.index)
    }

    pub(super) fn last_index(&self) -> u64 {
        self.last_index
    }

    /// Returns the term of the entry at `index`, which is at most the last index. Returns `None` if the entry precedes
    /// the first record, or a snapshot that replaced the log.
    pub(super) fn term_at(&self, index: u64) -> Option<u64> {
        if index == 0 {
            return Some(0);
        }
        let after = self.terms.partition_point(|run| run.index <= index);
        self.terms.get(after.checked_sub(1)?).map(|run| run.term)
    }

    /// Removes the terms from `index` on.
    fn cut_terms(&mut self, index: u64) {
        let kept = self.terms.partition_point(|run| run.index < index);
        self.terms.truncate(kept);
    }
}

/// The log ends at `last_index`, although the entry at `known` was applied or committed.
pub(super) struct Missing {
    pub(super) last_index: u64,
    pub(super) known: u64,
    pub(super) how: &'static str,
}
