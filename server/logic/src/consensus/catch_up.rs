//! Sends entries that are only on disk to lagging members.
//!
//! Raft knows only the entries in memory. If a member needs older ones, raft pauses it and asks for a snapshot. The
//! member stays paused while the caller reads one batch from the WAL, and until the member responds to that batch:
//!
//! ```text
//! Ready::lagging           raft has paused the member
//! Consensus::open_gap      the caller reads the entries after Gap::after, on another thread
//! Consensus::fill_gap      the entries leave as one append message
//! response or timeout      raft continues from memory, or reports the member as lagging again
//! ```
//!
//! The message is safe whatever this leader believes about the member. It has only committed entries, with the term of
//! the entry before them, and the member checks it like any other append. Only the member's response moves the
//! matched index.

use std::collections::BTreeMap;

use raft::eraftpb::{self, MessageType};
use raft::{Progress, ProgressState, Raft, StateRole};

use super::convert::to_raft_entry;
use super::log_view::LogView;
use super::types::Entry;

/// A batch without a response counts as lost after this many election timeouts.
const RESPONSE_TIMEOUTS: usize = 2;

/// The entries that a lagging member needs next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gap {
    pub member_id: u64,
    /// The term of this leader.
    pub term: u64,
    /// The member probably has the entry at this index, which is not 0.
    pub after: u64,
    /// Index and term of the last applied entry, which follows `after`. Later entries may still be replaced.
    pub applied: (u64, u64),
}

/// The first entries of a [`Gap`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GapEntries {
    /// The term of the entry at [`Gap::after`].
    pub previous_term: u64,
    /// At least one entry. The indexes are consecutive.
    pub entries: Vec<Entry>,
}

/// The members that are paused for a batch.
#[derive(Default)]
pub(super) struct CatchUps(BTreeMap<u64, Batch>);

struct Batch {
    gap: Gap,
    /// The ticks since the batch was sent. `None` while the caller reads it.
    sent_ticks: Option<usize>,
}

impl CatchUps {
    /// Returns the entries to read for a lagging member, or `None` if it needs the whole state.
    pub(super) fn open(&mut self, raft: &Raft<LogView>, member_id: u64) -> Option<Gap> {
        self.0.remove(&member_id);
        let (progress, index) = (raft.prs().get(member_id)?, raft.raft_log.applied);
        let after = progress.next_idx.saturating_sub(1).max(progress.matched);
        let after = after.min(index.saturating_sub(1));
        // A member without entries has no clients to disconnect, and would have to replay the whole history.
        if after == 0 {
            return None;
        }
        let applied = (index, raft.raft_log.term(index).ok()?);
        let gap = Gap { member_id, term: raft.term, after, applied };
        self.0.insert(member_id, Batch { gap, sent_ticks: None });
        Some(gap)
    }

    /// Sends the entries that were read. Returns whether the member needs the whole state instead.
    pub(super) fn fill(
        &mut self,
        raft: &mut Raft<LogView>,
        gap: Gap,
        read: Option<GapEntries>,
    ) -> bool {
        let is_awaited = |batch: &&mut Batch| batch.gap == gap && batch.sent_ticks.is_none();
        let Some(batch) = self.0.get_mut(&gap.member_id).filter(is_awaited) else { return false };
        let applied_index = raft.raft_log.applied;
        let Some(progress) = paused(raft, gap) else {
            self.0.remove(&gap.member_id);
            return false;
        };
        let Some(GapEntries { previous_term, entries }) = read else {
            // Raft continues after this index. The caller keeps only the entries after the state that it captures now.
            progress.pending_snapshot = applied_index;
            self.0.remove(&gap.member_id);
            return true;
        };
        batch.sent_ticks = Some(0);
        let mut append = eraftpb::Message {
            from: raft.id,
            to: gap.member_id,
            term: raft.term,
            index: gap.after,
            log_term: previous_term,
            entries: entries.into_iter().map(to_raft_entry).collect(),
            commit: raft.raft_log.committed,
            ..eraftpb::Message::default()
        };
        append.set_msg_type(MessageType::MsgAppend);
        raft.msgs.push(append);
        false
    }

    /// Resumes a member if `message` responds to its batch. Raft must get the message next.
    pub(super) fn observe(&mut self, raft: &mut Raft<LogView>, message: &mut eraftpb::Message) {
        let Some(&Batch { gap, sent_ticks: Some(_) }) = self.0.get(&message.from) else { return };
        let is_response = message.get_msg_type() == MessageType::MsgAppendResponse
            && message.term == gap.term
            && if message.reject { message.index == gap.after } else { message.index > gap.after };
        if !is_response {
            return;
        }
        self.0.remove(&gap.member_id);
        if let Some(matched) = resume(raft, gap)
            && message.reject
        {
            // Raft lacks the terms of trimmed entries, so it would go back by one entry for each read of the WAL.
            // The member's committed entries always match.
            message.reject_hint = message.reject_hint.min(message.commit.max(matched));
            message.log_term = 0;
        }
    }

    /// Resumes the members whose batch or response was lost.
    pub(super) fn tick(&mut self, raft: &mut Raft<LogView>) {
        self.0.retain(|_, batch| {
            let Some(ticks) = &mut batch.sent_ticks else { return true };
            *ticks += 1;
            let is_lost = *ticks >= RESPONSE_TIMEOUTS * raft.election_timeout();
            if is_lost {
                resume(raft, batch.gap);
            }
            !is_lost
        });
    }
}

/// Returns the progress of the lagging member, if it is still paused and this member still leads the term of `gap`.
fn paused(raft: &mut Raft<LogView>, gap: Gap) -> Option<&mut Progress> {
    let leads = (raft.state, raft.term) == (StateRole::Leader, gap.term);
    let progress = raft.mut_prs().get_mut(gap.member_id)?;
    (leads && progress.state == ProgressState::Snapshot).then_some(progress)
}

/// Lets raft wait for the response to the batch, as if raft had sent it as a probe. Returns the matched index.
fn resume(raft: &mut Raft<LogView>, gap: Gap) -> Option<u64> {
    let progress = paused(raft, gap)?;
    progress.become_probe();
    progress.next_idx = gap.after.max(progress.matched) + 1;
    progress.pause();
    Some(progress.matched)
}
