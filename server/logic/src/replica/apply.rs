//! Applies committed entries to the state machine, in order, and answers their proposers.

use std::collections::VecDeque;
use std::sync::Arc;

use super::event::{Committed, Effect, Reply, RequestId};
use super::{Fatal, Replica};
use crate::consensus::{ConfState, Entry, EntryKind};
use crate::mvcc::Outcome;
use crate::mvcc::read::Pin;
use crate::state_machine::{Application, FatalError, Request, Response};

/// A turn ends after entries of this many bytes, so that the owner thread takes messages and ticks again:
/// some hundredths of a second. With a lower bound, large values would wait for the syncs of the values after
/// them.
const APPLY_BYTES_PER_TURN: usize = 8 << 20;
/// A turn also ends after this many entries, which take as long at two microseconds each.
const APPLY_ENTRIES_PER_TURN: usize = 10_000;

/// The queue of committed entries, and the position up to which they have been applied.
pub(super) struct Progress {
    pub(super) applied_index: u64,
    pub(super) applied_term: u64,
    /// The configuration after the last applied entry.
    pub(super) conf_state: ConfState,
    queue: VecDeque<Entry>,
    queue_bytes: usize,
    unflushed_bytes: usize,
    /// The bytes of the entries that this process has applied.
    pub(super) applied_bytes: u64,
}

impl Progress {
    pub(super) fn new(applied_index: u64, applied_term: u64, conf_state: ConfState) -> Self {
        let (queue, queue_bytes, unflushed_bytes) = (VecDeque::new(), 0, 0);
        Self {
            applied_index,
            applied_term,
            conf_state,
            queue,
            queue_bytes,
            unflushed_bytes,
            applied_bytes: 0,
        }
    }

    pub(super) fn add_committed(&mut self, entries: Vec<Entry>) {
        self.queue_bytes += entries.iter().map(|entry| entry.data.len()).sum::<usize>();
        self.queue.extend(entries);
    }

    /// Returns whether every committed entry has been applied.
    pub(super) fn is_idle(&self) -> bool {
        self.queue.is_empty()
    }

    /// Returns the bytes of committed entries that have not been applied.
    pub(super) fn waiting_bytes(&self) -> usize {
        self.queue_bytes
    }

    /// Returns the bytes of entries that were applied since the last flush began. A restart applies them
    /// again.
    pub(super) fn unflushed_bytes(&self) -> usize {
        self.unflushed_bytes
    }

    /// Notes that a flush has taken the effects of all applied entries.
    pub(super) fn flush_began(&mut self) {
        self.unflushed_bytes = 0;
    }

    /// Takes the next entry, and counts it as applied.
    fn next(&mut self) -> Option<Entry> {
        let entry = self.queue.pop_front()?;
        assert_eq!(entry.index, self.applied_index + 1, "entries are applied in order");
        (self.applied_index, self.applied_term) = (entry.index, entry.term);
        self.queue_bytes -= entry.data.len();
        self.unflushed_bytes += entry.data.len();
        self.applied_bytes += entry.data.len() as u64;
        Some(entry)
    }
}

impl Replica {
    /// Applies committed entries until none is left, the turn is over, or too many rows wait for the flusher.
    ///
    /// # Errors
    /// [`Fatal`]: the process must end.
    pub(super) fn apply(&mut self, effects: &mut Vec<Effect>) -> Result<(), Fatal> {
        if self.is_apply_paused() {
            return Ok(());
        }
        let (mut bytes, mut entries) = (0, 0);
        while bytes < APPLY_BYTES_PER_TURN
            && entries < APPLY_ENTRIES_PER_TURN
            && let Some(entry) = self.progress.next()
        {
            bytes += entry.data.len();
            entries += 1;
            let mut is_flush_full = false;
            match entry.kind {
                EntryKind::ConfChange => self.apply_conf_change(&entry, effects)?,
                EntryKind::Normal if entry.data.is_empty() => {}
                EntryKind::Normal => {
                    let unflushed_bytes = self.apply_command(entry, effects)?;
                    is_flush_full = unflushed_bytes >= self.flushing.unflushed_bytes_max();
                }
            }
            self.divergence.applied(self.progress.applied_index, self.machine.take_digest());
            if is_flush_full {
                break;
            }
        }
        if entries > 0 {
            self.consensus.applied(self.progress.applied_index);
        }
        Ok(())
    }

    /// Returns whether any committed entry has not been applied yet.
    pub fn has_unapplied(&self) -> bool {
        self.consensus.commit_index() > self.progress.applied_index
    }

    /// Returns whether applying waits for the flusher, which lags by its bound. Raft goes on meanwhile.
    pub(super) fn is_apply_paused(&self) -> bool {
        self.flushing.is_under_way()
            && self.view.unflushed_bytes() >= self.flushing.unflushed_bytes_max()
    }

    /// Applies one command, and returns the bytes of rows that no flush has taken yet.
    fn apply_command(&mut self, entry: Entry, effects: &mut Vec<Effect>) -> Result<u64, Fatal> {
        let request = Request::decode(entry.data)
            .map_err(|source| FatalError::Command { index: entry.index, source })?;
        let before = self.before_apply(&request);
        let mut keys = self.view.write();
        let applied = self.machine.apply(request, &mut keys, self.rows.as_ref());
        let unflushed_bytes = keys.unflushed_bytes();
        drop(keys);
        let application = applied.map_err(FatalError::Rows)?;
        if let Some(before) = before {
            self.note_applied(&before);
        }
        self.answer(application, effects);
        Ok(unflushed_bytes)
    }

    /// Answers the proposer of an applied entry, if it waits on this member.
    pub(super) fn answer(&mut self, application: Application, effects: &mut Vec<Effect>) {
        let id = RequestId(application.id);
        if application.id == 0 || !self.pending.proposals.applied(id, &application.result) {
            return;
        }
        if application.result.is_ok() {
            self.note_acknowledged_write();
        }
        let pin = match &application.result {
            Ok(Response::Kv(applied)) => self.pin(&applied.outcome),
            _ => None,
        };
        let term = self.consensus.soft_state().term;
        let committed = Committed { term, result: application.result, pin };
        effects.push(Effect::Reply { id, reply: Reply::Committed(committed) });
    }

    /// Pins the oldest revision that the reply reads. The revision is still readable, since only this thread
    /// compacts the index.
    fn pin(&self, outcome: &Outcome) -> Option<Arc<Pin>> {
        let revision = oldest_read(outcome)?;
        self.view.pin(revision.max(1)).ok().map(Arc::new)
    }
}

/// Returns the oldest main revision that the reply to `outcome` reads, or `None` if it reads nothing.
fn oldest_read(outcome: &Outcome) -> Option<i64> {
    match outcome {
        // A previous version was the newest one until this entry, so it is visible at the revision before.
        Outcome::Put { prev, revision } => prev.map(|_| revision - 1),
        Outcome::DeleteRange { prev, revision, .. } => (!prev.is_empty()).then_some(revision - 1),
        // A range between two changes of one transaction also reads the state before the transaction.
        Outcome::Range { at, .. } => Some(if at.sub == i64::MAX { at.main } else { at.main - 1 }),
        Outcome::Txn { outcomes, .. } => outcomes.iter().filter_map(oldest_read).min(),
    }
}
