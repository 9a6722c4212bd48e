//! Carries the digests of the members between the peer connections and the owner thread.
//!
//! `logic/src/replica/divergence` describes the check. The functions are public for the simulator.

use quorate_logic::replica::{CopyCheck, DigestQuestion, DivergenceStatus};
use quorate_logic::state_machine::Lineage;

use super::{Answer, Event, Handle, Question, Reply, RequestError, unexpected};

impl Handle {
    /// Asks a peer for its digests, unless the two members have compared everything. Call this regularly for each peer.
    pub async fn fetch_digests(&self, peer_id: u64) {
        let question = self.shared.records.read().divergence.questions.get(&peer_id).copied();
        let Some(question) = question else { return };
        // A peer without the check responds with an error, and so takes no part.
        if let Ok(Answer::Digests(report)) =
            self.peers().ask(peer_id, Question::Digests(question)).await
        {
            self.queue().push_event(Event::PeerDigests { id: peer_id, report });
        }
    }

    pub(super) async fn report_digests(
        &self,
        question: DigestQuestion,
    ) -> Result<Answer, RequestError> {
        let id = self.next_id();
        match self.ask_in_time(id, Event::ReportDigests { id, question }).await? {
            Reply::Digests(report) => Ok(Answer::Digests(report)),
            reply => unexpected(&reply),
        }
    }

    /// Takes the lineage of a peer's process, or `None` for a new stream. Call this before queueing the messages that
    /// came with it: the owner thread takes the events of a batch before its messages.
    pub fn take_lineage(&self, peer_id: u64, process_id: u64, lineage: Option<Lineage>) {
        let lineage = lineage.map(Box::new);
        self.queue().leave_event(Event::PeerLineage { id: peer_id, process_id, lineage });
    }

    /// Returns the members whose state or Raft log has differed from that of this member.
    pub fn differing_peers(&self) -> Vec<u64> {
        self.shared.records.read().divergence.differing_peers.clone()
    }

    /// Returns the comparisons that a state from a donor still needs. Report each by [`Event::CopyCompared`].
    pub fn copy_check(&self) -> Option<CopyCheck> {
        self.shared.records.read().divergence.copy_check.clone()
    }

    pub(in crate::runtime) fn publish_divergence(&self, status: DivergenceStatus) {
        let known = std::mem::replace(&mut self.shared.records.write().divergence, status);
        for id in
            self.differing_peers().into_iter().filter(|id| !known.differing_peers.contains(id))
        {
            tracing::error!(
                peer_id = format_args!("{id:x}"),
                "this member and a peer have diverged; a member that differs from a majority of the voters will exit"
            );
        }
    }
}
