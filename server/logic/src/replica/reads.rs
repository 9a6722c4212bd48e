//! Linearizable reads: all waiting reads of a member share one question to the leader.
//!
//! A read waits for two facts. First, a quorum confirms the leader after the read arrived; this excludes a
//! deposed leader. Second, this replica has applied every entry that was committed by then; this excludes a
//! lagging state machine. See the raft thesis, section 6.4. Reads that arrive during a round wait for the
//! next round. The replies to lease renewals wait here too, because they need the same confirmation.
//!
//! ```text
//! read 1 arrives           round A starts for [1]
//! reads 2 and 3 arrive     they wait
//! A is confirmed at 17     [1] waits until entry 17 is applied; round B starts for [2, 3]
//! ```

use super::event::{Effect, Reply, RequestError, RequestId};
use crate::consensus::Consensus;

/// Ticks after which an unanswered question is repeated; etcd repeats it after 500 ms.
const RETRY_TICKS: u64 = 5;

pub(super) struct Reads {
    /// Member, start and number together make the context of each round unique.
    member_id: u64,
    boot_nonce: u64,
    rounds: u64,
    /// Reads for the next round.
    waiting: Vec<Waiting>,
    round: Option<Round>,
    /// Confirmed reads by the index that has to be applied first, ascending.
    confirmed: Vec<(u64, Vec<Waiting>)>,
}

struct Waiting {
    id: RequestId,
    reply: Reply,
    deadline_tick: u64,
}

/// A question to the leader, and the reads that wait for its answer.
struct Round {
    /// Begins the context of each attempt. All attempts are sent after the reads arrived, so any answer confirms them.
    context: Vec<u8>,
    term: u64,
    sent_tick: u64,
    reads: Vec<Waiting>,
}

impl Reads {
    pub(super) fn new(member_id: u64, boot_nonce: u64) -> Self {
        let (waiting, confirmed) = (Vec::new(), Vec::new());
        Self { member_id, boot_nonce, rounds: 0, waiting, round: None, confirmed }
    }

    /// Holds `reply` back until a round that begins after this call is confirmed, and its index is applied.
    pub(super) fn add(&mut self, id: RequestId, reply: Reply, deadline_tick: u64) {
        self.waiting.push(Waiting { id, reply, deadline_tick });
    }

    pub(super) fn has_round(&self) -> bool {
        self.round.is_some()
    }

    pub(super) fn has_round_before(&self, term: u64) -> bool {
        self.round.as_ref().is_some_and(|round| round.term < term)
    }

    /// Starts a round if reads wait and no round is under way. Repeats the question of a round without an answer.
    pub(super) fn start_round(&mut self, now_tick: u64, consensus: &mut Consensus) {
        if let Some(round) = &mut self.round {
            if now_tick >= round.sent_tick + RETRY_TICKS {
                round.sent_tick = now_tick;
                // Each attempt has a context of its own, so that no leader can take a late heartbeat response for the
                // confirmation of this attempt. That is a second guard: each leader with which this member connects
                // already gives its heartbeats unique contexts, in `Consensus::start_read_round`.
                let context = [&round.context[..], &now_tick.to_be_bytes()].concat();
                // Without a leader, the next one gets the reads in a new round.
                let _ = consensus.read_index(&context);
            }
            return;
        }
        if self.waiting.is_empty() {
            return;
        }
        self.rounds += 1;
        let words = [self.member_id, self.boot_nonce, self.rounds];
        let context: Vec<u8> = words.iter().flat_map(|word| word.to_be_bytes()).collect();
        if consensus.read_index(&context).is_err() {
            return; // There is no leader. The next turn tries again.
        }
        let reads = std::mem::take(&mut self.waiting);
        let term = consensus.soft_state().term;
        self.round = Some(Round { context, term, sent_tick: now_tick, reads });
    }

    /// Takes raft's answer, unless it belongs to an earlier round or to another term.
    pub(super) fn confirm(&mut self, context: &[u8], index: u64, term: u64) {
        let is_current =
            |round: &mut Round| context.starts_with(&round.context) && round.term == term;
        if let Some(round) = self.round.take_if(is_current) {
            self.confirmed.push((index, round.reads));
        }
    }

    pub(super) fn has_releasable(&self, applied_index: u64) -> bool {
        self.confirmed.first().is_some_and(|(index, _)| *index <= applied_index)
    }

    /// Releases every confirmed read whose index has been applied.
    pub(super) fn release(&mut self, applied_index: u64, effects: &mut Vec<Effect>) {
        while self.has_releasable(applied_index) {
            for read in self.confirmed.remove(0).1 {
                effects.push(Effect::Reply { id: read.id, reply: read.reply });
            }
        }
    }

    /// Returns the reads of the current round to the next one, because the leader may have changed.
    pub(super) fn repeat_round(&mut self) {
        if let Some(round) = self.round.take() {
            self.waiting.splice(0..0, round.reads);
        }
    }

    /// Answers reads that reached their deadline.
    pub(super) fn expire(&mut self, now_tick: u64, effects: &mut Vec<Effect>) {
        let lists = std::iter::once(&mut self.waiting)
            .chain(self.round.as_mut().map(|round| &mut round.reads))
            .chain(self.confirmed.iter_mut().map(|(_, reads)| reads));
        for reads in lists {
            for read in reads.extract_if(.., |read| read.deadline_tick <= now_tick) {
                let reply = Reply::Failed(RequestError::Timeout);
                effects.push(Effect::Reply { id: read.id, reply });
            }
        }
    }
}
