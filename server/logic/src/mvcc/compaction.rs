//! Compaction of history: reads are refused at once, rows are deleted later, in steps.
//!
//! ```text
//! schedule(100)            reads below 100 are refused from now on
//! take_deletions, flushed  the state store knows the schedule: reads below 100 are refused after a crash, too
//! step × n                 the index loses the rows that 100 makes superfluous
//! take_deletions × n       flushes delete these rows, oldest first: a tombstone never before its puts
//! flushed                  the last deletion is durable: 100 is finished
//! ```
//!
//! The steps wait for two facts:
//!
//! - The state store knows the schedule. The index file has the index as the steps left it. A member that
//!   starts from that file must refuse the same reads.
//! - No read has a pin below 100. Such a read needs the index as it is. New reads pin 100 or above.
//!
//! While a pin delays 100, an earlier compaction that the pin allows runs instead. Otherwise overlapping readers and
//! frequent compactions would never let any compaction begin.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;

use super::RowKey;
use super::index::{Index, RowSize};
use super::read::HASHES_MAX;

pub(super) struct Compaction {
    /// The last compaction that was scheduled. Reads below it are refused.
    scheduled: i64,
    /// The compactions that were scheduled before since the start, newest first.
    previous: VecDeque<i64>,
    /// The last compaction whose deletions are all durable.
    finished: i64,
    /// `scheduled` and `finished` as in the last flush that was taken.
    in_flush: (i64, i64),
    /// `scheduled` and `finished` as in the state store. A restart finds these.
    in_store: (i64, i64),
    /// The last compaction that removed all its rows from the index.
    indexed: i64,
    /// The last compaction that had begun before the start. The state store may lack rows of it.
    begun_before_start: i64,
    walk: Option<Walk>,
    /// Rows that the index lost and a flush must delete, oldest compaction first.
    batches: VecDeque<Batch>,
    /// The costs of rows whose deletion a flush has taken, until the flush is durable.
    taken_bytes: VecDeque<u64>,
    undeleted_bytes: u64,
    removed_rows: u64,
}

/// The progress of one compaction through the index.
struct Walk {
    revision: i64,
    /// The key to continue from. Some of its rows may be removed already.
    next: Option<Bytes>,
    /// The set sorts the removed rows as they come, so that no step sorts all.
    removed: BTreeSet<RowSize>,
}

/// The rows that one compaction removed from the index.
struct Batch {
    revision: i64,
    /// Rows that no flush has taken yet.
    rows: BTreeSet<RowSize>,
    /// Rows that a flush has taken, but whose deletion is not durable yet.
    taken: usize,
}

impl Default for Compaction {
    fn default() -> Self {
        Self::restored(-1, -1, -1)
    }
}

impl Compaction {
    /// Returns the state after a restart. A compaction that was scheduled but not finished runs again.
    pub(super) fn restored(scheduled: i64, begun: i64, finished: i64) -> Self {
        Self {
            scheduled,
            previous: VecDeque::new(),
            finished,
            in_flush: (scheduled, finished),
            in_store: (scheduled, finished),
            indexed: finished,
            begun_before_start: begun,
            walk: None,
            batches: VecDeque::new(),
            taken_bytes: VecDeque::new(),
            undeleted_bytes: 0,
            removed_rows: 0,
        }
    }

    pub(super) fn revision(&self) -> i64 {
        self.scheduled
    }

    pub(super) fn finished(&self) -> i64 {
        self.finished
    }

    /// Returns the last compaction that has begun, before the start or since, or -1.
    pub(super) fn begun(&self) -> i64 {
        self.indexed().max(self.begun_before_start)
    }

    /// Returns the last compaction that removed rows from the index, or -1.
    pub(super) fn indexed(&self) -> i64 {
        self.walk.as_ref().map_or(self.indexed, |walk| walk.revision)
    }

    /// Returns the last compactions that have not begun, newest first, each with the one before it.
    pub(super) fn not_begun(&self) -> impl Iterator<Item = (i64, i64)> {
        let scheduled = std::iter::once(&self.scheduled).chain(&self.previous).copied();
        let pairs = scheduled.zip(self.previous.iter().copied());
        pairs.take_while(|(revision, _)| *revision > self.indexed())
    }

    /// Returns how many rows compactions removed from the index since the start.
    pub(super) fn removed_rows(&self) -> u64 {
        self.removed_rows
    }

    /// Returns the bytes of rows that the index lost but whose deletion is not durable yet.
    pub(super) fn undeleted_bytes(&self) -> u64 {
        self.undeleted_bytes
    }

    /// Returns the number of rows in [`Self::undeleted_bytes`].
    pub(super) fn undeleted_rows(&self) -> usize {
        let of_batches = self.batches.iter().map(|batch| batch.rows.len() + batch.taken);
        of_batches.sum::<usize>() + self.walk.as_ref().map_or(0, |walk| walk.removed.len())
    }

    pub(super) fn has_deletions(&self) -> bool {
        self.batches.iter().any(|batch| !batch.rows.is_empty())
    }

    /// Returns whether the last compaction has yet to remove rows from the index.
    pub(super) fn has_index_work(&self) -> bool {
        self.scheduled > self.indexed
    }

    /// Returns whether the last compaction cannot begin or finish before another flush.
    pub(super) fn awaits_flush(&self) -> bool {
        self.scheduled > self.in_flush.0 || self.has_deletions()
    }

    pub(super) fn wants_flush(&self) -> bool {
        self.has_deletions() || self.finished > self.in_store.1
    }

    /// Schedules a compaction. It replaces a scheduled one that has not begun.
    pub(super) fn schedule(&mut self, revision: i64) {
        self.previous.truncate(HASHES_MAX - 1);
        self.previous.push_front(std::mem::replace(&mut self.scheduled, revision));
    }

    pub(super) fn is_runnable(&self, oldest_pin: Option<i64>) -> bool {
        self.runnable_revision(oldest_pin).is_some()
    }

    /// Returns whether `revision` is the compaction that began last, or one that [`Self::runnable_revision`] may yet choose.
    pub(super) fn may_run_at(&self, revision: i64) -> bool {
        let known = [self.scheduled, self.in_flush.0, self.in_store.0, self.begun()];
        known.contains(&revision) || self.previous.contains(&revision)
    }

    /// Returns the compaction that has begun, or else the newest stored one that the pins allow.
    fn runnable_revision(&self, oldest_pin: Option<i64>) -> Option<i64> {
        let is_allowed = |revision: &i64| oldest_pin.is_none_or(|pin| pin >= *revision);
        if let Some(walk) = &self.walk {
            return Some(walk.revision).filter(is_allowed);
        }
        let (stored, _) = self.in_store;
        let earlier = self.previous.iter().copied().filter(|revision| *revision < stored);
        let newest_first = std::iter::once(stored).chain(earlier);
        newest_first.take_while(|revision| *revision > self.indexed).find(is_allowed)
    }

    /// Removes rows from the index; see [`super::KeySpace::compact_step`].
    pub(super) fn step(
        &mut self,
        index: &mut Index,
        steps_max: usize,
        oldest_pin: Option<i64>,
    ) -> Option<i64> {
        let revision = self.runnable_revision(oldest_pin)?;
        let walk = self.walk.get_or_insert_with(|| Walk {
            revision,
            next: None,
            removed: BTreeSet::new(),
        });
        let mut removed = Vec::new();
        walk.next = index.compact(walk.next.as_deref(), steps_max, walk.revision, &mut removed);
        for (key, stored_bytes) in removed {
            let row = RowSize::new(key, stored_bytes);
            self.undeleted_bytes += row.cost_bytes();
            self.removed_rows += 1;
            walk.removed.insert(row);
        }
        if walk.next.is_some() {
            return None;
        }
        let Walk { revision, removed, .. } = self.walk.take()?;
        self.indexed = revision;
        self.batches.push_back(Batch { revision, rows: removed, taken: 0 });
        self.finish_batches();
        Some(revision)
    }

    /// Returns the number of the next deletions whose rows add up to `bytes_max`, but at most `rows_max`.
    pub(super) fn deletions_within(&self, rows_max: usize, bytes_max: u64) -> usize {
        let next = self.batches.iter().find(|batch| !batch.rows.is_empty());
        let mut rows = next.into_iter().flat_map(|batch| &batch.rows).take(rows_max);
        let mut bytes = 0;
        let last = rows.position(|row| {
            bytes += row.cost_bytes();
            bytes >= bytes_max
        });
        last.map_or(rows_max, |last| last + 1)
    }

    /// Appends at most `rows_max` deletions to `keys`, the deletions of the next flush so far. Returns how
    /// many.
    pub(super) fn take_deletions(&mut self, rows_max: usize, keys: &mut Vec<RowKey>) -> usize {
        self.in_flush = (self.scheduled, self.finished);
        // A later compaction may delete older rows. A flush has deletions of one compaction only, so they
        // ascend.
        let continues = !keys.is_empty();
        let batch = self.batches.iter_mut().find(|batch| match continues {
            true => batch.taken > 0,
            false => !batch.rows.is_empty(),
        });
        let Some(batch) = batch else { return 0 };
        let from = keys.len();
        while keys.len() < from.saturating_add(rows_max)
            && let Some(row) = batch.rows.pop_first()
        {
            batch.taken += 1;
            self.taken_bytes.push_back(row.cost_bytes());
            keys.push(row.key());
        }
        keys.len() - from
    }

    /// Records that the last flush is durable, with the next `deleted` deletions that it took.
    pub(super) fn flushed(&mut self, deleted: usize) {
        self.in_store = self.in_flush;
        for _ in 0..deleted {
            let Some(cost) = self.taken_bytes.pop_front() else { break };
            self.undeleted_bytes -= cost;
            if let Some(batch) = self.batches.iter_mut().find(|batch| batch.taken > 0) {
                batch.taken -= 1;
            }
        }
        self.finish_batches();
    }

    fn finish_batches(&mut self) {
        while let Some(done) =
            self.batches.pop_front_if(|batch| batch.rows.is_empty() && batch.taken == 0)
        {
            self.finished = done.revision;
        }
    }
}
