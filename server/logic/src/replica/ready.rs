//! Messages of other members, and the output of raft: messages to send, entries to persist, committed entries,
//! confirmed reads, and changes of the leader.

use bytes::Bytes;

use super::{Effect, Fatal, Persist, Replica, needs_several_voters};
use crate::consensus::{Message, MessageKind, StepError};
use crate::state_machine::Request;

/// The bytes of committed entries that may wait to be applied, even in the smallest container.
const UNAPPLIED_BYTES_MIN: usize = 8 << 20;

impl Replica {
    /// Takes a message of another member.
    pub(super) fn take_message(
        &mut self,
        message: Message,
        effects: &mut Vec<Effect>,
    ) -> Result<(), Fatal> {
        // The sender was removed, or follows another history. `only_voter.rs` explains both.
        if self.is_only_voter() && needs_several_voters(message.kind()) {
            return Ok(());
        }
        if self.divergence.is_from_other_history(&message, self.consensus.soft_state().term) {
            return Ok(());
        }
        self.note_message(message.from());
        // A slow follower drops entries, so that its memory stays flat. Its leader sends them again.
        let has_entries = message.kind() == MessageKind::Append;
        let unapplied_bytes_max = self.config.log.cluster_bytes.max(UNAPPLIED_BYTES_MIN);
        if has_entries && self.progress.waiting_bytes() > unapplied_bytes_max {
            return Ok(());
        }
        // This member would hand over at once. The leader gives up the transfer after an election timeout.
        if message.kind() == MessageKind::TimeoutNow && self.space.alarm.disk_is_low {
            return Ok(());
        }
        // Each member would exit at a command that it cannot read. The other commands belong to other clients.
        let is_readable = |command: &Bytes| Request::decode(command.clone()).is_ok();
        let Some(message) = message.retain_forwarded(is_readable) else { return Ok(()) };
        let (from, kind) = (message.from(), message.kind());
        let reported_commit = message.commit_index();
        match self.consensus.step(message) {
            // The commit index of a heartbeat covers only entries that this member has synced and acknowledged, and no
            // leader replaces committed entries. So neither a crash nor a late message explains their absence. With a
            // vote, this member could elect a leader that lacks them too.
            Err(StepError::BeyondLog { index, .. } | StepError::Forgotten { index })
                if kind == MessageKind::Heartbeat =>
            {
                return Err(Fatal::RolledBack { index });
            }
            Err(StepError::BelowCommitted { index, .. }) if kind == MessageKind::Heartbeat => {
                return Err(Fatal::Diverged { index });
            }
            // Peers of release 0.6 and older do not name their voters. Should the check of their release ever let them
            // connect, a rolled-back only voter would send them heartbeats.
            // These keep the peers from the election that would reveal the rollback. But a leader has every entry that a member
            // of its term has committed, so only lost writes explain this response. Uncommitted entries prove nothing, because
            // a leader sends them before its sync. Nor does an unlisted sender, which may have been added to a copy of this disk.
            Err(StepError::BeyondLog { last_index, .. })
                if kind == MessageKind::AppendResponse
                    && reported_commit > last_index
                    && self.is_only_voter()
                    && self.progress.conf_state.learners.contains(&from) =>
            {
                return Err(self.end_as_reverted(from));
            }
            // Usual after a change of the leader or of the members.
            Ok(())
            | Err(
                StepError::NotLeader
                | StepError::ProposalDropped
                | StepError::UnknownSender { .. }
                | StepError::Misaddressed { .. },
            ) => {}
            Err(error) => effects.push(Effect::Ignored { from, error }),
        }
        Ok(())
    }

    /// Takes everything that raft has ready.
    pub(super) fn take_ready(&mut self, effects: &mut Vec<Effect>) {
        while let Some(ready) = self.consensus.take_ready() {
            let term = self.consensus.soft_state().term;
            for read in ready.read_states {
                self.pending.reads.confirm(&read.context, read.index, term);
            }
            if !ready.messages.is_empty() {
                effects.push(Effect::Send(ready.messages));
            }
            self.serve_lagging(ready.lagging, effects);
            self.progress.add_committed(ready.committed);
            self.divergence.appended(&ready.entries);
            if !ready.entries.is_empty() || ready.hard_state.is_some() || ready.sync.is_some() {
                effects.push(Effect::Persist(Persist {
                    entries: ready.entries,
                    hard_state: ready.hard_state,
                    sync: ready.sync,
                }));
            }
            if let Some(soft_state) = ready.soft_state {
                self.follow_leader(soft_state, effects);
            }
        }
        self.note_commit();
    }
}
