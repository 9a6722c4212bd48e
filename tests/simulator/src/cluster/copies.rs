//! Copies of disks, and the processes that start on them.
//!
//! - A **clone** runs beside the original, at another address. The cluster must keep all invariants.
//! - A **rolled-back** member runs instead of the original. It must exit once its leader shows that entries are missing.
//!   It hears only that leader, because Raft cannot detect a rollback that meets an election first.
//! - A [**reverted**](super::reverted) member is rolled back to its time as the only voter, and hears all its peers.
//!
//! These processes have no clients and no faults.

use quorate_logic::consensus::{Message, MessageKind};
use quorate_member::runtime::RunError;
use quorate_member::runtime::handle::Handle;
use quorate_storage::data_dir::exit;

use super::run::{Run, position};
use crate::coverage::Fault;
use crate::invariants::Violation;
use crate::member::{Member, RunningMember, TICK_MS};
use crate::network::Caller;

const ROLLBACK_EXITS: &str = "a rolled-back member exits";
/// The most processes on copies at a time.
const RUNNING_MAX: usize = 3;

#[derive(Default)]
pub(super) struct Copies {
    /// A copy that no process uses yet.
    saved: Option<Member>,
    running: Vec<Copy>,
    /// The processes on copies, also after their exit, because their packets may still be on the way.
    senders: Vec<(Caller, Handle)>,
    total: u64,
    ticked_us: u64,
}

struct Copy {
    member: Member,
    process: RunningMember,
    /// The process runs instead of the original, at its URL.
    has_url: bool,
    /// Only for a rolled-back member: its leader and term before the rollback.
    followed: Option<(u64, u64)>,
}

impl Copies {
    pub(super) fn next_number(&mut self) -> u64 {
        self.total += 1;
        self.total
    }

    pub(super) fn note_sender(&mut self, member: &Member, process: &RunningMember) {
        self.senders.push((member.caller(), process.handle.clone()));
    }

    /// Returns the process on a copy that has sent a packet.
    pub(super) fn sender(&self, from: Caller) -> Option<&Handle> {
        self.senders.iter().find(|(caller, _)| *caller == from).map(|(_, handle)| handle)
    }

    pub(super) fn run_reverted(&mut self, member: Member, process: RunningMember) {
        self.note_sender(&member, &process);
        self.running.push(Copy { member, process, has_url: true, followed: None });
    }

    /// Returns the rolled-back process that answers at the URL of a member.
    pub(super) fn process_at_url(&self, id: u64) -> Option<u64> {
        let has_url = |copy: &&Copy| copy.member.id() == id && copy.has_url;
        self.running.iter().find(has_url).map(|copy| copy.member.caller().process_id)
    }

    /// Returns the position of a process of the member `id`, if that process runs on a copy.
    pub(super) fn find(&self, id: u64, process_id: u64) -> Option<usize> {
        let mut callers = self.running.iter().map(|copy| copy.member.caller());
        callers.position(|caller| (caller.id, caller.process_id) == (id, process_id))
    }

    /// Ticks all processes if that is due.
    pub(super) fn tick(&mut self, now_us: u64) {
        if now_us >= self.ticked_us + 1000 * TICK_MS {
            self.ticked_us = now_us;
            self.running.retain_mut(|copy| {
                copy.process.prepare_segment();
                copy.process.flusher_step();
                copy.process.read_log().is_ok() && copy.process.tick(TICK_MS).is_ok()
            });
        }
    }

    /// Lets the process at the position `at` handle a message. Returns the error with which the process exits.
    ///
    /// `sender` is the process that has sent the message, if it still runs.
    pub(super) fn receive(
        &mut self,
        at: usize,
        message: Message,
        sender: Option<&Handle>,
    ) -> Result<Option<RunError>, Violation> {
        let Copy { member, process, followed, .. } = &mut self.running[at];
        if followed.is_some_and(|followed| followed != (message.from(), message.term())) {
            return Ok(None);
        }
        let is_current = message.term() >= process.published().raft.term;
        let is_heartbeat = is_current && message.kind() == MessageKind::Heartbeat;
        let must_keep_up =
            is_heartbeat && followed.is_some() && !process.published().raft.is_only_voter;
        let commit_index = message.commit_index();
        let kind = message.kind();
        let is_from_voter = matches!(
            kind,
            MessageKind::Heartbeat | MessageKind::Append | MessageKind::PreVote | MessageKind::Vote
        );
        let is_known = ask_witness(&process.handle, member.caller(), &message, sender);
        let must_exit = is_from_voter && is_known && process.is_settled_only_voter();
        process.handle.queue().push_message(message);
        match process.owner_turn() {
            Ok(()) if must_exit => {
                Err(Violation::new(ROLLBACK_EXITS, format!("it leads alone after a {kind:?}")))
            }
            Ok(()) if must_keep_up && process.published().raft.commit_index < commit_index => {
                Err(Violation::new(ROLLBACK_EXITS, format!("it runs without entry {commit_index}")))
            }
            Ok(()) => Ok(None),
            Err(error) if [exit::DATA_LOST, exit::REMOVED].contains(&error.exit_code()) => {
                self.running.remove(at);
                Ok(Some(error))
            }
            Err(error) => Err(Violation::new(ROLLBACK_EXITS, error.to_string())),
        }
    }
}

/// Lets the process `own` ask the sender of a message for its incarnation, as the peer port does. Returns whether the sender
/// knows that incarnation.
pub(super) fn ask_witness(
    receiver: &Handle,
    own: Caller,
    message: &Message,
    sender: Option<&Handle>,
) -> bool {
    let Some(members) = sender.map(Handle::members) else { return false };
    let is_known =
        members.iter().any(|listed| (listed.id, listed.incarnation) == (own.id, own.incarnation));
    if receiver.may_prove_rollback(message) {
        receiver.set_witness(message.from(), is_known);
    }
    is_known
}

impl Run {
    /// Copies the disk at the position `at`, or starts a process on the last copy.
    pub(super) fn copy_disk(&mut self, at: usize) -> Result<(), Violation> {
        let Some(mut member) = self.copies.saved.take() else {
            let machine = &self.machines[at];
            if machine.is_ready
                && !machine.node.is_damaged()
                && self.copies.running.len() < RUNNING_MAX
            {
                self.copies.saved = Some(machine.node.member.copy(self.copies.next_number()));
            }
            return Ok(());
        };
        let at = position(member.id());
        let original = &self.machines[at];
        let role = original.role(self.agreement.applied_index());
        let raft = original.process.as_ref().map(|process| process.published().raft);
        let follower = raft.filter(|raft| raft.leader_id != 0 && !raft.is_leader);
        let can_roll_back =
            self.rng.percent(60) && !original.has_lost_disk && self.can_lose_disk(at);
        let followed = follower.filter(|_| can_roll_back).map(|raft| (raft.leader_id, raft.term));
        let started = member.start()?.map_err(|exit| exit.text);
        let process = Violation::check("a copy of a disk opens", started)?;
        let fault = if followed.is_some() { Fault::RolledBackDisk } else { Fault::ClonedDisk };
        self.traffic.record.coverage.hit(fault, role);
        self.traffic.record.trace.line(format_args!(
            "{} starts on a copy: {}",
            member.id(),
            fault.name()
        ));
        if followed.is_some() {
            self.lose_disk(at);
            self.machines[at].is_off = true;
        }
        self.copies.note_sender(&member, &process);
        self.copies.running.push(Copy { member, process, has_url: followed.is_some(), followed });
        Ok(())
    }
}
