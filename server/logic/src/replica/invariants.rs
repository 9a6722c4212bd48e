//! The claims of the other headers in this folder, as code. Only the simulator checks them, so they stop no real member.

use super::Replica;

impl Replica {
    /// Returns the first invariant that does not hold after a [`Replica::settle`].
    pub fn broken_invariant(&self) -> Option<&'static str> {
        let soft_state = self.consensus.soft_state();
        let applied_index = self.applied_index();
        let commit_index = self.consensus.commit_index();
        let (_, last_index) = self.consensus.last_entry();
        let batched_index = self.flushing.batched_index();
        let reads = &self.pending.reads;
        let conf_state = &self.progress.conf_state;
        let is_listed = |id: &u64| self.machine.members().any(|member| member.id == *id);
        let invariants = [
            (!reads.has_round_before(soft_state.term), "no read round is older than the term"),
            (!reads.has_releasable(applied_index), "a confirmed read waits only for its entry"),
            (self.flushing.flushed_index() <= batched_index, "flushes keep their order"),
            (batched_index <= applied_index, "only applied entries are flushed"),
            (applied_index <= commit_index, "only committed entries are applied"),
            (commit_index <= last_index, "the log has each committed entry"),
            (self.progress.applied_term <= soft_state.term, "no applied entry is of a later term"),
            (
                conf_state.voters.iter().chain(&conf_state.learners).all(is_listed),
                "Raft knows only listed members",
            ),
            (
                !self.space.alarm.has_waiting() || !self.space.alarm.has_alarm(&self.machine),
                "a refused write waits only for the alarm",
            ),
        ];
        invariants.into_iter().find(|(holds, _)| !holds).map(|(_, name)| name)
    }
}
