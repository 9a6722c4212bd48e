//! Drops the response to an append that only carries a commit index.
//!
//! Such an append follows each commit. Its response repeats an acknowledgement, and wakes two members for nothing.
//!
//! Dropping it is safe, because Raft allows any message to be lost. It cannot stall a leader that has missed the first
//! acknowledgement either. That leader sends another append after each heartbeat. The append gets its response unless
//! it raises the commit index again, which ends at the index that it asks about.

use raft::Raft;
use raft::eraftpb::{Message, MessageType};

use super::log_view::LogView;

/// Remembers the last acknowledgement of this follower.
#[derive(Default)]
pub(super) struct Repeats {
    term: u64,
    index: u64,
}

/// The state of raft before it took an append.
pub(super) struct Before {
    has_entries: bool,
    committed: u64,
    messages: usize,
}

impl Before {
    /// Returns `None` unless `message` is an append.
    pub(super) fn append(raft: &Raft<LogView>, message: &Message) -> Option<Self> {
        (message.get_msg_type() == MessageType::MsgAppend).then(|| Self {
            has_entries: !message.entries.is_empty(),
            committed: raft.raft_log.committed,
            messages: raft.msgs.len(),
        })
    }
}

impl Repeats {
    /// Looks at the response that raft has just made.
    pub(super) fn filter(&mut self, raft: &mut Raft<LogView>, before: &Before) {
        let Some([response]) = raft.msgs.get(before.messages..) else { return };
        if response.get_msg_type() != MessageType::MsgAppendResponse || response.reject {
            return;
        }
        let is_repeat = response.term == self.term && response.index <= self.index;
        if !is_repeat {
            *self = Self { term: response.term, index: response.index };
        } else if !before.has_entries && raft.raft_log.committed > before.committed {
            raft.msgs.pop();
        }
    }
}
