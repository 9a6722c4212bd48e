//! Holds messages back until the writes that they depend on are on disk.
//!
//! Each `Ready` of raft is a numbered [`Write`]. Writes reach the disk in the order of their numbers.
//!
//! - A response confirms a write: "these entries are on my disk", or "you have my vote in this term". It
//!   waits for the newest write.
//! - A message of a leader confirms nothing. It leaves at once, so that the followers write at the same time
//!   as the leader. It waits only for a new term or a new vote of the leader itself. Otherwise a leader
//!   without other voters could send entries to a learner and then crash. After the restart it would lead in
//!   the same term again, with other entries.
//!
//! The gate also decides when raft learns that its entries are on disk. Three writes can overlap like this:
//!
//! ```text
//! write 1   entries 6 7 8 of term 4
//! write 2   entry 6 of term 5, which replaces them
//! write 3   entries 6 7 8 of term 4 again
//! ```
//!
//! Once write 1 is on disk, entries 6 to 8 look durable. But a crash after write 2 would lose them. So raft
//! learns of no write before all pending replacements are on disk.

use std::collections::VecDeque;
use std::mem;

use super::message::Message;

/// Keeps track of the writes that are on disk, and holds the messages that wait for others.
#[derive(Debug, Default)]
pub(super) struct Gate {
    /// The newest write.
    last: u64,
    /// Writes that must be synced and are not yet, ascending.
    unsynced: VecDeque<u64>,
    /// The newest unsynced write with a new term or vote.
    unsynced_vote: Option<u64>,
    /// The newest unsynced write that replaces entries of earlier writes.
    unsynced_replacement: Option<u64>,
    /// Messages by the write that must be on disk first, ascending.
    held: VecDeque<(u64, Vec<Message>)>,
    released: Vec<Message>,
}

/// The properties of a `Ready` of raft that decide which messages wait for it.
#[derive(Debug)]
pub(super) struct Write {
    pub(super) number: u64,
    /// It has entries, a new term or a new vote.
    pub(super) must_sync: bool,
    /// It has a new term or a new vote.
    pub(super) new_vote: bool,
    /// Its entries replace those of earlier writes.
    pub(super) replaces: bool,
}

impl Gate {
    /// Takes the next write with its messages: `at_once` from a leader, `after_sync` from other members.
    ///
    /// Returns the number of this write if it and all earlier ones are on disk already.
    pub(super) fn admit(
        &mut self,
        write: &Write,
        mut at_once: Vec<Message>,
        mut after_sync: Vec<Message>,
    ) -> Option<u64> {
        assert!(write.number > self.last, "writes are numbered in order");
        self.last = write.number;
        if write.must_sync {
            self.unsynced.push_back(write.number);
        }
        if write.new_vote {
            self.unsynced_vote = Some(write.number);
        }
        if write.replaces {
            self.unsynced_replacement = Some(write.number);
        }
        match self.unsynced_vote {
            Some(vote) => self.hold(vote, at_once),
            None => self.released.append(&mut at_once),
        }
        match self.unsynced.back() {
            Some(&newest) => {
                self.hold(newest, after_sync);
                None
            }
            None => {
                self.released.append(&mut after_sync);
                Some(write.number)
            }
        }
    }

    /// Records that the writes up to `number` are on disk, and releases the messages that waited for them.
    ///
    /// Returns the last write that is on disk, unless a pending replacement could remove its entries again.
    pub(super) fn persisted(&mut self, number: u64) -> Option<u64> {
        assert!(number <= self.last, "write {number} is on disk, but the last was {}", self.last);
        while self.unsynced.front().is_some_and(|&front| front <= number) {
            self.unsynced.pop_front();
        }
        self.unsynced_vote.take_if(|vote| *vote <= number);
        self.unsynced_replacement.take_if(|write| *write <= number);
        while self.held.front().is_some_and(|&(write, _)| write <= number) {
            let (_, mut messages) = self.held.pop_front().expect("the loop has seen this group");
            self.released.append(&mut messages);
        }
        match self.unsynced_replacement {
            Some(_) => None,
            None => Some(self.unsynced.front().map_or(self.last, |&front| front - 1)),
        }
    }

    /// Lets a message leave that promises nothing.
    pub(super) fn release(&mut self, message: Message) {
        self.released.push(message);
    }

    /// Returns the messages that may leave now.
    pub(super) fn take_released(&mut self) -> Vec<Message> {
        mem::take(&mut self.released)
    }

    fn hold(&mut self, until: u64, messages: Vec<Message>) {
        if !messages.is_empty() {
            // A message that waits for a vote may be ready before the messages in front of it. It waits for
            // them too, so that messages leave in order.
            let until = self.held.back().map_or(until, |&(back, _)| back.max(until));
            self.held.push_back((until, messages));
        }
    }
}
