//! The configuration and the stored state with which a raft node starts.

use raft::RaftState;

use super::checks::PLAUSIBLE_MAX;
use super::convert::{to_raft_conf_state, to_raft_entry, to_raft_hard_state};
use super::error::ConsensusError;
use super::log_view::LogView;
use super::types::{ConfState, Entry, HardState};

/// The most bytes of entries in one message, as in etcd. A larger entry is sent alone.
pub(super) const MESSAGE_BYTES_MAX: u64 = 512 << 10;

/// The most messages with entries that a follower has not confirmed yet, as in etcd.
pub(super) const INFLIGHT_MESSAGES_MAX: usize = 512;

/// The most bytes of committed entries in one [`Ready`](super::Ready): some thousands of small commands.
const COMMITTED_BYTES_PER_READY_MAX: u64 = 1 << 20;

/// The settings of a raft node.
#[derive(Clone, Debug)]
pub struct Config {
    /// The ID of this member, not 0.
    pub id: u64,
    /// A follower starts an election if it gets no message from a leader for this long, or for up to twice as
    /// long.
    pub election_ticks: usize,
    /// The time between two heartbeats of a leader.
    pub heartbeat_ticks: usize,
    /// Ask the other members before an election. Then a member that was disconnected does not depose the
    /// leader when it comes back.
    pub pre_vote: bool,
    /// The seed of the random election timeouts, together with `id`.
    pub seed: u64,
    /// The most bytes of proposals that are not committed yet. These entries must stay in memory. A single
    /// entry may be larger.
    pub uncommitted_bytes_max: u64,
}

impl Config {
    /// Returns the defaults of etcd.
    pub fn new(id: u64, seed: u64) -> Self {
        Self {
            id,
            election_ticks: 10,
            heartbeat_ticks: 1,
            pre_vote: true,
            seed,
            uncommitted_bytes_max: 64 << 20,
        }
    }

    pub(super) fn to_raft(&self, applied: u64) -> raft::Config {
        raft::Config {
            election_tick: self.election_ticks,
            heartbeat_tick: self.heartbeat_ticks,
            applied,
            max_size_per_msg: MESSAGE_BYTES_MAX,
            max_inflight_msgs: INFLIGHT_MESSAGES_MAX,
            // A leader that has lost its quorum steps down.
            check_quorum: true,
            pre_vote: self.pre_vote,
            max_uncommitted_size: self.uncommitted_bytes_max.max(MESSAGE_BYTES_MAX),
            max_committed_size_per_ready: COMMITTED_BYTES_PER_READY_MAX,
            ..raft::Config::new(self.id)
        }
    }
}

/// The state of a member on its disk. The default is an empty disk.
#[derive(Clone, Debug, Default)]
pub struct Recovered {
    pub hard_state: HardState,
    /// The configuration at `applied_index`.
    pub conf_state: ConfState,
    /// The log after `snapshot_index`, without gaps.
    pub entries: Vec<Entry>,
    /// The index before the first entry; 0 if the log begins with entry 1.
    pub snapshot_index: u64,
    /// The term of that index.
    pub snapshot_term: u64,
    /// The last entry that the state machine has applied.
    pub applied_index: u64,
}

impl Recovered {
    /// Checks the recovered state, and returns the log with which raft starts.
    ///
    /// A crash can leave two numbers of the hard state too low. Both are corrected here:
    /// - The commit index is written without a sync. All applied entries were committed.
    /// - A crash can cut the last write between its entries and their new term. The member did not respond to
    ///   that write, so it has not voted in that term.
    ///
    /// # Errors
    /// The state is inconsistent. Entries that the member has acknowledged may be missing.
    pub(super) fn into_log(self) -> Result<LogView, ConsensusError> {
        self.check_conf_state()?;
        let (last, last_term) = self.check_entries()?;
        let first = self.snapshot_index;
        let mut hard_state = self.hard_state;
        hard_state.commit = hard_state.commit.max(self.applied_index).max(first);
        if hard_state.term < last_term {
            (hard_state.term, hard_state.vote) = (last_term, 0);
        }
        for (what, index) in
            [("applied index", self.applied_index), ("commit index", hard_state.commit)]
        {
            if !(first..=last).contains(&index) {
                return Err(ConsensusError::OutsideLog { what, index, first, last });
            }
        }
        if hard_state.term > PLAUSIBLE_MAX || last > PLAUSIBLE_MAX {
            return Err(ConsensusError::Config("an implausible term or index was recovered"));
        }
        let initial =
            RaftState::new(to_raft_hard_state(hard_state), to_raft_conf_state(self.conf_state));
        let entries: Vec<_> = self.entries.into_iter().map(to_raft_entry).collect();
        Ok(LogView::new(initial, (first, self.snapshot_term), &entries, self.applied_index))
    }

    fn check_conf_state(&self) -> Result<(), ConsensusError> {
        let ConfState { voters, learners } = &self.conf_state;
        let mut ids: Vec<_> = voters.iter().chain(learners).collect();
        ids.sort_unstable();
        if ids.first() == Some(&&0) || ids.windows(2).any(|pair| pair[0] == pair[1]) {
            let (voters, learners) = (voters.clone(), learners.clone());
            return Err(ConsensusError::ConfState { voters, learners });
        }
        Ok(())
    }

    /// Returns the index and the term of the last entry.
    fn check_entries(&self) -> Result<(u64, u64), ConsensusError> {
        let (mut last, mut last_term) = (self.snapshot_index, self.snapshot_term);
        for entry in &self.entries {
            let expected = last.saturating_add(1);
            if entry.index != expected {
                return Err(ConsensusError::LogHole { expected, found: entry.index });
            }
            if entry.term < last_term.max(1) {
                let (index, term) = (entry.index, entry.term);
                return Err(ConsensusError::LogTerm { index, term, previous: last_term });
            }
            (last, last_term) = (entry.index, entry.term);
        }
        Ok((last, last_term))
    }
}

#[cfg(test)]
mod tests {
    use raft::Storage as _;

    use super::super::types::EntryKind;
    use super::*;

    /// Returns a state with entries 11 to 13 of the terms 3, 3 and 4, applied up to 12.
    fn recovered() -> Recovered {
        let entry = |index, term| Entry { index, term, kind: EntryKind::Normal, data: "x".into() };
        Recovered {
            hard_state: HardState { term: 5, vote: 2, commit: 12 },
            conf_state: ConfState { voters: vec![1, 2, 3], learners: vec![4] },
            entries: vec![entry(11, 3), entry(12, 3), entry(13, 4)],
            snapshot_index: 10,
            snapshot_term: 3,
            applied_index: 12,
        }
    }

    fn hard_state(change: impl FnOnce(&mut Recovered)) -> (u64, u64, u64) {
        let mut recovered = recovered();
        change(&mut recovered);
        let state = recovered.into_log().unwrap().initial_state().unwrap().hard_state;
        (state.term, state.vote, state.commit)
    }

    fn refusal(change: impl FnOnce(&mut Recovered)) -> String {
        let mut recovered = recovered();
        change(&mut recovered);
        recovered.into_log().unwrap_err().to_string()
    }

    #[test]
    fn outdated_hard_state_is_corrected() {
        assert_eq!(hard_state(|_| ()), (5, 2, 12));
        assert_eq!(hard_state(|found| found.hard_state.commit = 0), (5, 2, 12));
        assert_eq!(hard_state(|found| found.hard_state.commit = 13), (5, 2, 13));
        assert_eq!(hard_state(|found| found.hard_state.term = 3), (4, 0, 12));
        assert_eq!(hard_state(|found| found.hard_state.term = 4), (4, 2, 12));
    }

    #[test]
    fn inconsistent_state_is_refused() {
        for (refusal, text) in [
            (refusal(|r| r.hard_state.commit = 14), "commit index 14 is outside of the log"),
            (refusal(|r| r.applied_index = 14), "applied index 14 is outside of the log"),
            (refusal(|r| r.applied_index = 9), "applied index 9 is outside of the log"),
            (refusal(|r| drop(r.entries.remove(1))), "entry 13 where entry 12 belongs"),
            (refusal(|r| r.entries[2].term = 2), "has term 2, but the entry before has term 3"),
            (refusal(|r| r.entries[0].term = 0), "has term 0, but the entry before has term 3"),
            (refusal(|r| r.conf_state.learners.push(2)), "names a member twice"),
            (refusal(|r| r.conf_state.voters.push(0)), "names member 0"),
            (refusal(|r| r.hard_state.term = u64::MAX), "implausible"),
        ] {
            assert!(refusal.contains(text), "{refusal}");
        }
    }
}
