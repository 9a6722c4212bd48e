//! Copies of disks, and the processes that start on them.
//!
//! - A **clone** runs beside the original, at another address. The cluster must keep all invariants.
//! - A **rolled-back** member runs instead of the original. It must exit once its leader shows that entries are missing.
//!   It hears only that leader, because Raft cannot detect a rollback that meets an election first.
//!
//! These processes have no clients and no faults.

use quorate_server::logic::consensus::{Message, MessageKind};
use quorate_server::member::runtime::RunError;
use quorate_server::storage::data_dir::exit;

use super::run::{Run, position};
use crate::coverage::Fault;
use crate::invariants::Violation;
use crate::member::{Member, RunningMember, TICK_MS};

const ROLLBACK_EXITS: &str = "a rolled-back member exits";
/// The most processes on copies at a time.
const RUNNING_MAX: usize = 3;

#[derive(Default)]
pub(super) struct Copies {
    /// A copy that no process uses yet.
    saved: Option<Member>,
    running: Vec<Copy>,
    total: u64,
    ticked_us: u64,
}

struct Copy {
    member: Member,
    process: RunningMember,
    /// Only for a rolled-back member: its leader and term before the rollback.
    followed: Option<(u64, u64)>,
}

impl Copies {
    /// Returns the rolled-back process that answers at the URL of a member.
    pub(super) fn process_at_url(&self, id: u64) -> Option<u64> {
        let has_url = |copy: &&Copy| copy.member.id() == id && copy.followed.is_some();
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
    pub(super) fn receive(
        &mut self,
        at: usize,
        message: Message,
    ) -> Result<Option<RunError>, Violation> {
        let Copy { process, followed, .. } = &mut self.running[at];
        if followed.is_some_and(|followed| followed != (message.from(), message.term())) {
            return Ok(None);
        }
        let is_current = message.term() >= process.published().raft.term;
        let is_heartbeat = is_current && message.kind() == MessageKind::Heartbeat;
        let (must_keep_up, commit_index) =
            (is_heartbeat && followed.is_some(), message.commit_index());
        process.handle.queue().push_message(message);
        match process.owner_turn() {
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

impl Run {
    /// Copies the disk at the position `at`, or starts a process on the last copy.
    pub(super) fn copy_disk(&mut self, at: usize) -> Result<(), Violation> {
        let Some(mut member) = self.copies.saved.take() else {
            let machine = &self.machines[at];
            if machine.is_ready
                && !machine.node.is_damaged()
                && self.copies.running.len() < RUNNING_MAX
            {
                self.copies.total += 1;
                self.copies.saved = Some(machine.node.member.copy(self.copies.total));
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
        self.copies.running.push(Copy { member, process, followed });
        Ok(())
    }
}
