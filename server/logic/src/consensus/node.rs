//! The raft node of one member.

use std::mem;

use bytes::Bytes;
use raft::eraftpb::{self, EntryType, MessageType};
use raft::{INVALID_ID, RawNode, SnapshotStatus, StateRole};

use super::call::CallState;
use super::catch_up::{CatchUps, Gap, GapEntries};
use super::conf_change;
use super::convert::{from_raft_conf_state, from_raft_entry, from_raft_hard_state};
use super::error::{
    ConfChangeError, ConsensusError, ProposeError, ReadIndexError, StepError, TransferError,
};
use super::gate::{Gate, Write};
use super::in_flight::InFlight;
use super::jitter::Jitter;
use super::log_view::LogView;
use super::message::{Message, MessageKind};
use super::ready::{ReadState, Ready, SoftState};
use super::recovery::{Config, Recovered};
use super::repeats::{Before, Repeats};
use super::suspicion::Suspicion;
use super::types::{ConfState, Entry, HardState};
use super::{checks, types};

/// Begins the context of each round of heartbeats. A question with such a context gets no answer.
const ROUND_PREFIX: &[u8] = b"heartbeat round";

/// The raft node of one member, a voter or a learner. The [module](super) shows how to drive it.
pub struct Consensus {
    node: RawNode<LogView>,
    jitter: Jitter,
    gate: Gate,
    catch_ups: CatchUps,
    in_flight: InFlight,
    repeats: Repeats,
    suspicion: Suspicion,
    /// The index of the last committed entry that the caller got.
    handed_out: u64,
    /// On the leader: questions for a read index that wait for the current round of heartbeats to end.
    questions: Vec<eraftpb::Message>,
    /// The number of rounds of heartbeats that this process has started for questions.
    read_rounds: u64,
    /// The last hard state that the caller got.
    hard_state: HardState,
    /// The last soft state that the caller got.
    soft_state: SoftState,
}

/// The state of this member, for operators and metrics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    pub soft_state: SoftState,
    /// The last index known to be committed.
    pub commit_index: u64,
    /// The last index that the caller reported as applied.
    pub applied_index: u64,
    /// The last index of the log.
    pub last_index: u64,
    /// The last index that is on the disk of this member.
    pub persisted_index: u64,
    /// The configuration at `applied_index`.
    pub conf_state: ConfState,
    /// On the leader: the progress of all members including itself, ascending by ID. Empty on other members.
    pub progress: Vec<Progress>,
}

/// How much of the log a member has, as far as the leader knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    pub id: u64,
    /// The last index that the member has confirmed to be on its disk.
    pub matched_index: u64,
}

impl Consensus {
    /// Starts as a follower, with the state from the disk.
    ///
    /// # Errors
    /// The configuration or the state is invalid. The process must end.
    pub fn new(config: Config, recovered: Recovered) -> Result<Self, ConsensusError> {
        if config.id == INVALID_ID {
            return Err(ConsensusError::Config("a member's id cannot be 0"));
        }
        let applied = recovered.applied_index;
        let log = recovered.into_log()?;
        // The log lines of raft repeat what the soft state says.
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let node = RawNode::new(&config.to_raft(applied), log, &logger)
            .map_err(|error| ConsensusError::Raft(error.to_string()))?;
        let hard_state = from_raft_hard_state(&node.raft.hard_state());
        let mut consensus = Self {
            jitter: Jitter::new(config.seed, config.id),
            gate: Gate::default(),
            catch_ups: CatchUps::default(),
            in_flight: InFlight::default(),
            repeats: Repeats::default(),
            suspicion: Suspicion::default(),
            handed_out: applied,
            questions: Vec::new(),
            read_rounds: 0,
            hard_state,
            soft_state: SoftState { term: hard_state.term, ..SoftState::default() },
            node,
        };
        consensus.redraw_timeout();
        Ok(consensus)
    }

    /// Advances the clock by one tick.
    ///
    /// A member with entries that are not on its disk yet does not campaign. Its disk is too slow for a
    /// leader. And without other voters it would lead before its own log is durable.
    pub fn tick(&mut self) {
        self.suspicion.tick();
        let raft = &self.node.raft;
        let would_campaign = raft.state != StateRole::Leader
            && raft.election_elapsed + 1 >= raft.randomized_election_timeout();
        if would_campaign && self.has_unpersisted() {
            return;
        }
        self.node.tick();
        self.redraw_timeout();
        self.repeat_transfer();
        self.catch_ups.tick(&mut self.node.raft);
    }

    /// Asks the next leader again to take over. The message may have been lost, or the member did not know yet that it
    /// votes.
    fn repeat_transfer(&mut self) {
        let raft = &self.node.raft;
        if let Some(id) = raft.lead_transferee
            && self.matched_index(id) == Some(raft.raft_log.last_index())
        {
            self.node.raft.send_timeout_now(id);
        }
    }

    /// Starts an election now. If there are no other voters, this member leads when the function returns.
    ///
    /// Does nothing on a leader or a learner, while entries are not on disk yet, or while a committed change
    /// of the configuration is not applied yet.
    pub fn campaign(&mut self) {
        if !self.node.raft.promotable() || self.has_unpersisted() {
            return;
        }
        // Raft returns an error only for a message with a term. This message has none.
        let _ = self.node.campaign();
        self.redraw_timeout();
    }

    /// Reports that the process of a member seems to have exited. If that member leads, an election starts at once.
    pub(crate) fn suspect(&mut self, id: u64) {
        self.suspicion.begin(&self.node.raft, id);
    }

    pub(crate) fn end_suspicion(&mut self) {
        self.suspicion.end();
    }

    /// Proposes commands. Either all of them enter the log, next to each other, or none. A follower forwards
    /// them to the leader.
    ///
    /// Success does not mean that the commands will be committed. They are committed once they appear in
    /// [`Ready::committed`].
    ///
    /// The leader takes them only in the current term. Once an entry of a later term has been applied, commands that were not
    /// committed before it never will be, and may be proposed again.
    ///
    /// # Errors
    /// The commands are in no log and never will be.
    pub fn propose(&mut self, commands: Vec<Bytes>) -> Result<(), ProposeError> {
        self.propose_for_calls(commands, Vec::new())
    }

    /// Proposes as [`Consensus::propose`]. `calls` has the call of each command, or `None` for a command of this member.
    /// A follower's transport can then drop a command whose call ends before the message leaves.
    pub(crate) fn propose_for_calls(
        &mut self,
        commands: Vec<Bytes>,
        calls: Vec<Option<CallState>>,
    ) -> Result<(), ProposeError> {
        if commands.is_empty() {
            return Ok(());
        }
        let entries =
            commands.into_iter().map(|data| eraftpb::Entry { data, ..Default::default() });
        self.propose_entries(entries.collect(), calls)
    }

    /// Proposes one change of the configuration, an encoded `raftpb.ConfChange`.
    ///
    /// Only one change can be pending. If two members propose a change at the same time, the leader replaces
    /// the second change by an empty normal entry. That change is not made.
    ///
    /// # Errors
    /// The change is in no log and never will be.
    pub(crate) fn propose_conf_change(&mut self, data: Bytes) -> Result<(), ProposeError> {
        conf_change::decode(&data)?;
        if self.is_leader() && self.node.raft.has_pending_conf() {
            return Err(ProposeError::ConfChangePending);
        }
        let mut entry = eraftpb::Entry { data, ..Default::default() };
        entry.set_entry_type(EntryType::EntryConfChange);
        self.propose_entries(vec![entry], Vec::new())
    }

    fn propose_entries(
        &mut self,
        entries: Vec<eraftpb::Entry>,
        calls: Vec<Option<CallState>>,
    ) -> Result<(), ProposeError> {
        let raft = &self.node.raft;
        if raft.leader_id == INVALID_ID {
            return Err(ProposeError::NoLeader);
        }
        if raft.lead_transferee.is_some() {
            return Err(ProposeError::Transferring);
        }
        let mut message =
            eraftpb::Message { from: raft.id, entries, ..eraftpb::Message::default() };
        message.set_msg_type(MessageType::MsgPropose);
        if self.is_leader() {
            return self.node.step(message).map_err(|_| ProposeError::TooMuchUncommitted);
        }
        // Raft would forward the message without the term in which the leader may take it.
        (message.to, message.log_term) = (raft.leader_id, raft.term);
        self.gate.release(Message::forwarded(message, calls));
        Ok(())
    }

    /// Handles a message from another member.
    ///
    /// # Errors
    /// The message was refused and has changed nothing.
    pub fn step(&mut self, message: Message) -> Result<(), StepError> {
        checks::range(message.as_raft(), &self.node)?;
        // A follower would forward these messages to the leader that it knows. Two followers could then
        // forward them to each other for ever.
        if matches!(message.kind(), MessageKind::Propose | MessageKind::ReadIndex)
            && !self.is_leader()
        {
            return Err(StepError::NotLeader);
        }
        // The sender may have proposed the commands again since that term.
        if message.kind() == MessageKind::Propose
            && message.as_raft().log_term != self.node.raft.term
        {
            return Err(StepError::NotLeader);
        }
        if message.kind() == MessageKind::TimeoutNow && self.has_unpersisted() {
            return Ok(()); // As in `tick`. The leader gives up the transfer after an election timeout.
        }
        if message.kind() == MessageKind::ReadIndex {
            self.take_question(message.into_raft());
            return Ok(());
        }
        let (from, mut message) = (message.from(), message.into_raft());
        self.catch_ups.observe(&mut self.node.raft, &mut message);
        self.in_flight.observe(&mut self.node.raft, &message);
        let before = Before::append(&self.node.raft, &message);
        let result = self.suspicion.step(&mut self.node, message);
        if let Some(before) = before {
            self.repeats.filter(&mut self.node.raft, &before);
        }
        self.redraw_timeout();
        result.map_err(|error| match error {
            raft::Error::StepPeerNotFound => StepError::UnknownSender { from },
            raft::Error::ProposalDropped => StepError::ProposalDropped,
            error => StepError::Raft(error.to_string()),
        })
    }

    /// Asks for the index that must be applied before a linearizable read. The answer is a [`ReadState`] with
    /// the same `context`. If the leader changes or a message is lost, there is no answer, and the caller may ask
    /// again with the same context.
    ///
    /// Use a new `context` for other reads, even after a restart. Otherwise the answer to an earlier question, with
    /// an older index, could be taken for theirs. For the same reason drop answers from an earlier term.
    ///
    /// # Errors
    /// There will be no answer.
    pub fn read_index(&mut self, context: &[u8]) -> Result<(), ReadIndexError> {
        if context.is_empty() {
            return Err(ReadIndexError::EmptyContext);
        }
        if self.node.raft.leader_id == INVALID_ID {
            return Err(ReadIndexError::NoLeader);
        }
        let (from, to) = (self.node.raft.id, self.node.raft.leader_id);
        let mut question = question(Bytes::copy_from_slice(context), from, to);
        if self.is_leader() {
            self.questions.push(question);
        } else {
            question.log_term = self.node.raft.term;
            // Raft would send the question only after the newest entries are on disk.
            self.gate.release(Message::from_raft(question));
        }
        Ok(())
    }

    /// Answers a question of another member at once if the two are a quorum, as in a cluster of three.
    ///
    /// The question says that its sender followed this leader when the reads had arrived. So no later leader had the votes
    /// of a quorum then, and this leader knows all entries that were committed.
    fn take_question(&mut self, mut question: eraftpb::Message) {
        let raft = &self.node.raft;
        let confirmed_by = [raft.id, question.from].into_iter().collect();
        if question.log_term != raft.term
            || !raft.commit_to_current_term()
            || !raft.prs().has_quorum(&confirmed_by)
        {
            self.questions.push(question);
            return;
        }
        (question.from, question.to) = (raft.id, question.from);
        (question.term, question.log_term) = (raft.term, 0);
        question.index = raft.raft_log.committed;
        question.set_msg_type(MessageType::MsgReadIndexResp);
        self.gate.release(Message::from_raft(question));
    }

    /// Lets one round of heartbeats answer all questions for a read index, of this leader and of other members.
    ///
    /// Questions that arrive during a round wait for the next one: raft would send heartbeats for each of them. They
    /// also wait until the leader has committed an entry of its term, when raft would drop them.
    ///
    /// A heartbeat response may confirm only questions that arrived before its heartbeat was sent. Raft matches them by
    /// the context of the last question, but a follower may repeat a context. Late responses would then confirm newer
    /// questions at a deposed leader. So each round ends with a question whose context no other round has: one process
    /// leads a term, and that process counts its rounds.
    fn start_read_round(&mut self) {
        let raft = &mut self.node.raft;
        if self.questions.is_empty()
            || raft.pending_read_count() > 0
            || !raft.commit_to_current_term()
        {
            return;
        }
        if raft.prs().is_singleton() {
            for question in self.questions.drain(..) {
                // Raft returns an error only for a message with a term. This message has none.
                let _ = self.node.step(question);
            }
            return;
        }
        let (index, id) = (raft.raft_log.committed, raft.id);
        for question in self.questions.drain(..) {
            if !question.entries[0].data.starts_with(ROUND_PREFIX) {
                raft.read_only.add_request(index, question, id);
            }
        }
        self.read_rounds += 1;
        let context = [ROUND_PREFIX, &raft.term.to_be_bytes(), &self.read_rounds.to_be_bytes()];
        raft.read_only.add_request(index, question(context.concat().into(), id, id), id);
        self.node.ping();
    }

    /// Returns the work that is due now, or `None`. Call this after every event until it returns `None`, and
    /// do all the work of each [`Ready`].
    pub fn take_ready(&mut self) -> Option<Ready> {
        if self.suspicion.is_campaign_due(&self.node.raft) {
            self.campaign();
            self.suspicion.campaigned(&self.node.raft);
        }
        match self.is_leader() {
            true => self.start_read_round(),
            false => self.questions.clear(), // Their senders ask the next leader.
        }
        self.in_flight.pace(&mut self.node.raft);
        let mut ready = match self.node.has_ready() {
            true => self.take_raft_ready(),
            false => Ready::default(),
        };
        ready.messages = self.gate.take_released();
        let soft_state = self.soft_state();
        if mem::replace(&mut self.soft_state, soft_state) != soft_state {
            ready.soft_state = Some(soft_state);
        }
        (ready != Ready::default()).then_some(ready)
    }

    /// Translates the next `Ready` of raft. Its messages go to the gate, which releases them later.
    fn take_raft_ready(&mut self) -> Ready {
        // A follower compares this term with its own entry, to detect a rolled-back disk.
        let raft::Raft { msgs, r: core, .. } = &mut self.node.raft;
        for heartbeat in msgs.iter_mut().filter(|it| it.get_msg_type() == MessageType::MsgHeartbeat)
        {
            heartbeat.commit_term = core.raft_log.term(heartbeat.commit).unwrap_or(0);
        }
        self.in_flight.count(&mut self.node.raft);
        let mut raft_ready = self.node.ready();
        // Raft reads entries from the log as soon as `advance_append_async` is called.
        let entries = raft_ready.take_entries();
        let replaces = self.node.mut_store().append(&entries);
        let hard_state = raft_ready.hs().map(from_raft_hard_state);
        let known = self.hard_state;
        self.hard_state = hard_state.unwrap_or(known);
        let new_vote = (self.hard_state.term, self.hard_state.vote) != (known.term, known.vote);
        let number = raft_ready.number();
        let must_sync = raft_ready.must_sync();
        let mut lagging = Vec::new();
        let mut at_once = messages(raft_ready.take_messages(), &mut lagging);
        let mut after_sync = messages(raft_ready.take_persisted_messages(), &mut lagging);
        // The answer to a heartbeat promises nothing about entries, and linearizable reads wait for it.
        let is_heartbeat = |message: &mut Message| message.kind() == MessageKind::HeartbeatResponse;
        at_once.extend(after_sync.extract_if(.., is_heartbeat));
        let ready = Ready {
            lagging,
            entries: entries.iter().map(from_raft_entry).collect(),
            hard_state,
            sync: must_sync.then_some(number),
            messages: Vec::new(),
            committed: raft_ready.take_committed_entries().iter().map(from_raft_entry).collect(),
            read_states: raft_ready
                .take_read_states()
                .into_iter()
                .filter(|state| !state.request_ctx.starts_with(ROUND_PREFIX))
                .map(|state| ReadState { context: state.request_ctx.into(), index: state.index })
                .collect(),
            soft_state: None,
        };
        self.node.advance_append_async(raft_ready);
        let write = Write { number, must_sync, new_vote, replaces };
        if let Some(upto) = self.gate.admit(&write, at_once, after_sync) {
            self.node.on_persist_ready(upto);
        }
        self.note_handed_out(&ready.committed);
        ready
    }

    fn note_handed_out(&mut self, committed: &[Entry]) {
        for entry in committed {
            assert_eq!(entry.index, self.handed_out + 1, "committed entries have no gaps");
            self.handed_out = entry.index;
        }
        let persisted = self.node.raft.raft_log.persisted;
        assert!(self.handed_out <= persisted, "a committed entry is not on disk yet");
    }

    /// Reports that the [`Ready`] with this [`sync`](Ready::sync) number is on disk, and all earlier ones.
    ///
    /// The next [`Consensus::take_ready`] returns the messages and the committed entries that had to wait for
    /// this write. If the write fails, do not call this: the process must end.
    ///
    /// # Panics
    /// If no `Ready` had this number yet.
    pub fn persisted(&mut self, sync: u64) {
        if let Some(upto) = self.gate.persisted(sync) {
            self.node.on_persist_ready(upto);
        }
    }

    /// Reports that the state machine has applied the entries up to `index`. Before reporting a change of the
    /// configuration, call [`Consensus::apply_conf_change`], unless the state machine refuses the change.
    ///
    /// # Panics
    /// If the caller has not got that entry yet.
    pub fn applied(&mut self, index: u64) {
        assert!(index <= self.handed_out, "applied {index}, committed {}", self.handed_out);
        if index > self.node.raft.raft_log.applied {
            self.node.advance_apply_to(index);
            self.node.mut_store().applied(index);
        }
    }

    /// Makes a committed change of the configuration, and returns the new configuration.
    ///
    /// Do not call this if the state machine refuses the change. A leader that removes itself steps down, and
    /// the other members elect a new leader after an election timeout. To avoid this pause, transfer the
    /// leadership before proposing the removal.
    ///
    /// # Errors
    /// The change is impossible. It is so on every member, and the process must end.
    pub fn apply_conf_change(&mut self, entry: &Entry) -> Result<ConfState, ConfChangeError> {
        assert_eq!(entry.kind, types::EntryKind::ConfChange, "only a configuration change");
        let change = conf_change::to_raft(&conf_change::decode(&entry.data)?)?;
        let conf_state =
            self.node.apply_conf_change(&change).map_err(|_| ConfChangeError::Refused)?;
        if self.is_leader() && !self.node.raft.promotable() {
            // Raft would continue to lead, and panic at the next commit.
            let term = self.node.raft.term;
            self.node.raft.become_follower(term, INVALID_ID);
        }
        self.redraw_timeout();
        Ok(from_raft_conf_state(conf_state))
    }

    /// Removes the oldest entries from memory until the rest takes at most `bytes_max`. Removes only applied
    /// entries up to `upto`, which must be on disk.
    pub fn trim(&mut self, upto: u64, bytes_max: usize) {
        self.node.mut_store().trim(upto, bytes_max);
    }

    /// Returns the entries that a member in [`Ready::lagging`] needs next. Read the first of them from disk, and
    /// then call [`Consensus::fill_gap`]. Returns `None` if the member needs the whole state.
    pub(crate) fn open_gap(&mut self, id: u64) -> Option<Gap> {
        self.catch_ups.open(&self.node.raft, id)
    }

    /// Sends the first entries of a gap, unless the member has stopped waiting for them. `read` is `None` if the disk
    /// lacks the entries. Returns whether the member needs the whole state instead.
    #[must_use]
    pub(crate) fn fill_gap(&mut self, gap: Gap, read: Option<GapEntries>) -> bool {
        self.catch_ups.fill(&mut self.node.raft, gap, read)
    }

    /// Reports that a member in [`Ready::lagging`] was sent the whole state, or that sending it failed. Raft then
    /// asks the member for its last entry, and continues from there.
    pub(crate) fn report_state_sent(&mut self, id: u64) {
        self.node.report_snapshot(id, SnapshotStatus::Finish);
    }

    /// Returns whether the log in memory has this entry.
    pub(crate) fn has_entry(&self, index: u64, term: u64) -> bool {
        let log = &self.node.raft.raft_log;
        (log.first_index()..=log.last_index()).contains(&index) && log.match_term(index, term)
    }

    /// Returns the last entry that `id` has on disk, as far as this leader knows.
    pub(crate) fn matched_index(&self, id: u64) -> Option<u64> {
        self.node.raft.prs().get(id).map(|progress| progress.matched)
    }

    /// Returns the last entry that all members have on disk. Only a leader knows that.
    pub(crate) fn replicated_index(&self) -> Option<u64> {
        let matched = self.node.raft.prs().iter().map(|(_, progress)| progress.matched);
        matched.min().filter(|_| self.is_leader())
    }

    /// Returns the term and the vote, with the current commit index.
    pub fn hard_state(&self) -> HardState {
        from_raft_hard_state(&self.node.raft.hard_state())
    }

    /// Transfers the leadership to another voter. Until the transfer ends, proposals are refused. The
    /// transfer fails if the other voter does not catch up within an election timeout.
    ///
    /// # Errors
    /// The transfer has not begun.
    pub fn transfer_leader(&mut self, id: u64) -> Result<(), TransferError> {
        if !self.is_leader() {
            return Err(TransferError::NotLeader);
        }
        if !self.node.raft.prs().conf().voters().contains(id) {
            return Err(TransferError::NotVoter(id));
        }
        self.node.transfer_leader(id);
        self.redraw_timeout();
        Ok(())
    }

    /// Reports that messages to this member were lost. A leader then sends again everything that the member
    /// has not confirmed.
    pub(crate) fn report_unreachable(&mut self, id: u64) {
        self.node.report_unreachable(id);
    }

    /// Returns whether there is a leader that accepts proposals now.
    pub(crate) fn can_propose(&self) -> bool {
        let raft = &self.node.raft;
        raft.leader_id != INVALID_ID && raft.lead_transferee.is_none()
    }

    /// Returns whether this member leads and accepts a change of the configuration now.
    pub(crate) fn can_change_members(&self) -> bool {
        self.is_leader() && self.can_propose() && !self.node.raft.has_pending_conf()
    }

    /// Returns the changes of the configuration that are in the log and not applied yet, committed or not.
    pub(crate) fn pending_conf_changes(&self) -> impl Iterator<Item = Entry> {
        let is_change =
            |entry: &&eraftpb::Entry| entry.get_entry_type() == EntryType::EntryConfChange;
        self.unapplied().filter(is_change).map(from_raft_entry)
    }

    /// Returns the commands that are in the log and not applied yet, committed or not.
    pub(crate) fn unapplied_commands(&self) -> impl Iterator<Item = &Bytes> {
        let normal =
            self.unapplied().filter(|entry| entry.get_entry_type() == EntryType::EntryNormal);
        normal.map(|entry| &entry.data)
    }

    fn unapplied(&self) -> impl Iterator<Item = &eraftpb::Entry> {
        self.node.store().unapplied().chain(self.node.raft.raft_log.unstable_entries())
    }

    /// Returns whether this member leads, as far as it knows.
    pub fn is_leader(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    pub(crate) fn soft_state(&self) -> SoftState {
        let raft = &self.node.raft;
        SoftState { term: raft.term, leader_id: raft.leader_id, is_leader: self.is_leader() }
    }

    /// Returns the last index known to be committed.
    pub fn commit_index(&self) -> u64 {
        self.node.raft.raft_log.committed
    }

    /// Returns the term of the last committed entry.
    pub(crate) fn commit_term(&self) -> u64 {
        self.node.raft.raft_log.commit_info().1
    }

    /// Returns term and index of the last entry of the log.
    pub(crate) fn last_entry(&self) -> (u64, u64) {
        let log = &self.node.raft.raft_log;
        (log.last_term(), log.last_index())
    }

    pub fn status(&self) -> Status {
        let raft = &self.node.raft;
        let mut progress = Vec::new();
        if self.is_leader() {
            progress.extend(
                raft.prs().iter().map(|(&id, known)| Progress { id, matched_index: known.matched }),
            );
            progress.sort_unstable_by_key(|member| member.id);
        }
        Status {
            progress,
            soft_state: self.soft_state(),
            commit_index: raft.raft_log.committed,
            applied_index: raft.raft_log.applied,
            last_index: raft.raft_log.last_index(),
            persisted_index: raft.raft_log.persisted,
            conf_state: from_raft_conf_state(raft.prs().conf().to_conf_state()),
        }
    }

    /// Returns the memory used by the entries of the log, in bytes.
    #[cfg(test)]
    pub(crate) fn log_bytes(&self) -> usize {
        self.node.store().bytes()
    }

    fn has_unpersisted(&self) -> bool {
        let log = &self.node.raft.raft_log;
        log.persisted < log.last_index()
    }

    /// Replaces a new random election timeout of raft by one from our own generator, so that runs can be
    /// repeated.
    ///
    /// Raft draws a timeout when it resets itself, and each reset sets `election_elapsed` to 0. The value can
    /// also be 0 without a reset. Then this function draws once more, which does no harm.
    fn redraw_timeout(&mut self) {
        let raft = &mut self.node.raft;
        if raft.election_elapsed == 0 {
            let timeout = self.jitter.election_timeout(raft.election_timeout());
            raft.set_randomized_election_timeout(timeout);
        }
    }
}

/// Returns a request for a read index.
fn question(context: Bytes, from: u64, to: u64) -> eraftpb::Message {
    let entries = vec![eraftpb::Entry { data: context, ..Default::default() }];
    let mut question = eraftpb::Message { from, to, entries, ..Default::default() };
    question.set_msg_type(MessageType::MsgReadIndex);
    question
}

/// Translates the messages of raft, except snapshots: their receivers are added to `lagging`.
fn messages(messages: Vec<eraftpb::Message>, lagging: &mut Vec<u64>) -> Vec<Message> {
    let is_snapshot =
        |message: &eraftpb::Message| message.get_msg_type() == MessageType::MsgSnapshot;
    let (snapshots, others): (Vec<_>, Vec<_>) = messages.into_iter().partition(is_snapshot);
    lagging.extend(snapshots.iter().map(|message| message.to));
    others.into_iter().map(Message::from_raft).collect()
}
