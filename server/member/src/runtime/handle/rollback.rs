//! The facts that the peer connections and the owner thread exchange to detect a rolled-back only voter.
//!
//! `logic/src/replica/only_voter.rs` describes the situation and the proof. The functions are public for the simulator.

use std::collections::BTreeSet;
use std::sync::OnceLock;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_logic::consensus::Message;
use quorate_logic::replica::{Reverted, needs_several_voters};

use super::{Handle, Hash};

/// The longest time for which hashing the keys delays the exit.
const HASH_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct RollbackFacts {
    /// The members that have had a vote while this process ran.
    voters: Mutex<BTreeSet<u64>>,
    /// The peers that list this member with the incarnation of its present disk.
    witnesses: Mutex<BTreeSet<u64>>,
    /// With the hash of the keys, if a comparison can show that the peers have all of them.
    reverted: OnceLock<(Reverted, Option<Hash>)>,
}

impl Handle {
    /// Returns the voters by the committed entries of this member. The member tells them to each peer that connects.
    pub fn known_voters(&self) -> Vec<u64> {
        let voters = self.shared.rollback.voters.lock().clone();
        voters.into_iter().filter(|id| !self.is_removed(*id)).collect()
    }

    /// Returns whether this member must send no Raft message to a peer that has named these voters.
    ///
    /// An only voter that has not removed one of them is behind that peer. Usually it is about to apply a promotion, and
    /// Raft repeats the withheld messages afterwards. But if its disk was rolled back, its entries belong to another
    /// history. The peer would append them to its intact log, or exit because they contradict its committed entries.
    pub fn is_behind(&self, voters_of_peer: &[u64]) -> bool {
        let status = self.status();
        let own_id = status.member_id.load(Relaxed);
        let is_other_voter = |id: &u64| *id != own_id && !self.is_removed(*id);
        status.raft.is_only_voter.load(Relaxed) && voters_of_peer.iter().any(is_other_voter)
    }

    /// Returns whether a message may prove a rollback. If so, call [`Handle::set_witness`] before queueing the message.
    pub fn may_prove_rollback(&self, message: &Message) -> bool {
        self.status().raft.is_only_voter.load(Relaxed) && needs_several_voters(message.kind())
    }

    /// Notes whether a peer lists this member with the incarnation of its present disk.
    pub fn set_witness(&self, peer_id: u64, knows_incarnation: bool) {
        let mut witnesses = self.shared.rollback.witnesses.lock();
        if knows_incarnation {
            witnesses.insert(peer_id);
        } else {
            witnesses.remove(&peer_id);
        }
    }

    pub(in crate::runtime) fn is_witness(&self, peer_id: u64) -> bool {
        self.shared.rollback.witnesses.lock().contains(&peer_id)
    }

    pub(in crate::runtime) fn publish_voters(&self, voters: &[u64]) {
        self.shared.rollback.voters.lock().extend(voters);
    }

    pub(in crate::runtime) fn publish_reverted(&self, reverted: Reverted) {
        let can_compare = reverted.has_applied_log && !reverted.has_acknowledged;
        let hash = can_compare.then(|| self.hash_in_time()).flatten();
        self.shared.rollback.reverted.get_or_init(|| (reverted, hash));
    }

    /// Hashes the current keys on this thread. Returns `None` if they cannot be read within [`HASH_TIMEOUT`].
    fn hash_in_time(&self) -> Option<Hash> {
        let began = Instant::now();
        let mut read = self.view().hash_kv(0).ok()?;
        while began.elapsed() < HASH_TIMEOUT {
            if let Some(result) = read.step(self.rows().as_ref()).ok()? {
                return Some(Hash::of(result));
            }
        }
        None
    }

    /// Returns the facts about the rollback, if the owner thread has ended as a rolled-back only voter.
    pub fn reverted(&self) -> Option<(Reverted, Option<Hash>)> {
        self.shared.rollback.reverted.get().copied()
    }
}
