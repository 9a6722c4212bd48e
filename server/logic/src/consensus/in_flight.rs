//! Bounds the bytes of entries that are on their way to each follower, and sends none of them twice without need.
//!
//! Raft counts messages, not bytes, and takes each heartbeat response as a reason to send entries again. Heartbeats overtake
//! entries. So on a slow link, raft would fill the queue of the peer with entries that are dropped, or that arrive twice.
//!
//! | raft | would | and instead |
//! |---|---|---|
//! | replicates | send up to 512 messages | pauses at [`WINDOW_BYTES`], and answers a heartbeat response with a *marker* |
//! | probes, or waits for a batch from the WAL | repeat a large message | sends a marker |
//!
//! A marker is an append without entries that follows the last entry sent. It travels behind those entries. So the follower
//! rejects the marker exactly if they were lost, however long they take, and no timeout needs to know the speed of the link.
//!
//! This is safe, because a marker names index and term of an entry in this leader's log, like any append of that leader.
//! Everything else here only leaves messages out.

use std::collections::{BTreeMap, VecDeque};

use raft::eraftpb::{Message, MessageType};
use raft::{ProgressState, Raft, StateRole};

use super::log_view::LogView;
use super::recovery::{INFLIGHT_MESSAGES_MAX, MESSAGE_BYTES_MAX};

/// The most bytes that a follower has not acknowledged. They fit into the queue of a peer, with one more message.
const WINDOW_BYTES: usize = 12 << 20;
/// A smaller probe is repeated, which saves a round trip after a loss.
const LARGE_PROBE_BYTES: usize = 16 << 10;

/// The unacknowledged appends of a leader, by follower.
#[derive(Default)]
pub(super) struct InFlight {
    term: u64,
    followers: BTreeMap<u64, Follower>,
}

#[derive(Default)]
struct Follower {
    /// Ascending.
    sent: VecDeque<Sent>,
    bytes: usize,
    /// The limit of raft on the messages in flight, once it was set.
    messages_max: Option<usize>,
}

#[derive(Clone, Copy)]
struct Sent {
    /// The index before the first entry.
    after: u64,
    last_index: u64,
    last_term: u64,
    bytes: usize,
}

impl InFlight {
    /// Looks at a response before raft takes it.
    pub(super) fn observe(&mut self, raft: &mut Raft<LogView>, response: &Message) {
        let is_current =
            raft.state == StateRole::Leader && [raft.term, response.term] == [self.term; 2];
        let Some(follower) = self.followers.get_mut(&response.from).filter(|_| is_current) else {
            return;
        };
        match response.get_msg_type() {
            // Rejections of forgotten appends may still follow a new probe.
            MessageType::MsgAppendResponse
                if response.reject && follower.is_boundary(response.index) =>
            {
                follower.forget_upto(u64::MAX);
            }
            MessageType::MsgHeartbeatResponse if follower.messages_max == Some(0) => {
                let Some(last) = follower.sent.back() else { return };
                let mut marker = Message {
                    from: raft.id,
                    to: response.from,
                    term: raft.term,
                    commit: raft.raft_log.committed,
                    ..Message::default()
                };
                marker.set_msg_type(MessageType::MsgAppend);
                last.mark(&mut marker);
                raft.msgs.push(marker);
            }
            _ => {}
        }
    }

    /// Sets how many further messages raft may send. Call this before raft is asked whether it has messages.
    pub(super) fn pace(&mut self, raft: &mut Raft<LogView>) {
        // Messages that raft has not handed out are not counted yet.
        if raft.state != StateRole::Leader || !raft.msgs.is_empty() {
            return;
        }
        self.follow_term(raft.term);
        self.followers.retain(|id, _| raft.prs().get(*id).is_some());
        let ids = Vec::from_iter(raft.prs().iter().map(|(id, _)| *id).filter(|id| *id != raft.id));
        for id in ids {
            let follower = self.followers.entry(id).or_default();
            let Some(progress) = raft.mut_prs().get_mut(id) else { continue };
            follower.forget_upto(progress.matched);
            let messages_max = follower.fitting_messages(progress.ins.count());
            if follower.messages_max.replace(messages_max) == Some(messages_max) {
                continue;
            }
            let was_paused = progress.is_paused();
            progress.ins.set_cap(messages_max);
            if was_paused && !progress.is_paused() {
                raft.send_append(id);
            }
        }
    }

    /// Counts the appends that raft is about to hand out, and replaces each repeated probe by a marker.
    pub(super) fn count(&mut self, raft: &mut Raft<LogView>) {
        self.follow_term(raft.term);
        let mut messages = std::mem::take(&mut raft.msgs);
        let is_append =
            |it: &&mut Message| it.get_msg_type() == MessageType::MsgAppend && it.term == raft.term;
        for append in messages.iter_mut().filter(is_append) {
            let (Some(sent), Some(progress)) = (Sent::of(append), raft.prs().get(append.to)) else {
                continue;
            };
            let follower = self.followers.entry(append.to).or_default();
            match follower.sent.back() {
                Some(last) if last.last_index <= sent.after => {}
                Some(last)
                    if progress.state != ProgressState::Replicate
                        && follower.is_on_its_way(sent) =>
                {
                    last.mark(append);
                    continue;
                }
                // Raft has gone back, and sends the later entries again.
                _ => follower.forget_upto(u64::MAX),
            }
            follower.bytes += sent.bytes;
            follower.sent.push_back(sent);
        }
        raft.msgs = messages;
    }

    fn follow_term(&mut self, term: u64) {
        if std::mem::replace(&mut self.term, term) != term {
            self.followers.clear();
        }
    }
}

impl Follower {
    fn forget_upto(&mut self, index: u64) {
        while let Some(sent) = self.sent.pop_front_if(|sent| sent.last_index <= index) {
            self.bytes -= sent.bytes;
        }
    }

    /// Returns whether an append after `index` is one of those sent, or their marker.
    fn is_boundary(&self, index: u64) -> bool {
        self.sent.iter().any(|sent| [sent.after, sent.last_index].contains(&index))
    }

    /// Returns whether the first entry of a large `probe` was sent before, and may still arrive.
    fn is_on_its_way(&self, probe: Sent) -> bool {
        self.bytes >= LARGE_PROBE_BYTES
            && self.sent.front().is_some_and(|first| first.after <= probe.after)
    }

    /// Returns a limit for the messages in flight, of which raft counts `messages` now.
    fn fitting_messages(&self, messages: usize) -> usize {
        let message_bytes =
            self.sent.back().map_or(0, |last| last.bytes).max(MESSAGE_BYTES_MAX as usize);
        match WINDOW_BYTES.saturating_sub(self.bytes).div_ceil(message_bytes) {
            0 => 0,
            more => (messages + more).min(INFLIGHT_MESSAGES_MAX),
        }
    }
}

impl Sent {
    fn of(append: &Message) -> Option<Self> {
        let last = append.entries.last()?;
        let bytes = append.entries.iter().map(|entry| entry.data.len()).sum();
        Some(Self { after: append.index, last_index: last.index, last_term: last.term, bytes })
    }

    /// Turns an append into the marker that follows these entries.
    fn mark(&self, append: &mut Message) {
        append.entries.clear();
        append.index = self.last_index;
        append.log_term = self.last_term;
    }
}
