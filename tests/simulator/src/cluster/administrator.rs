//! The administrator of the cluster: changes the member list, and replaces members that have lost their disks.
//!
//! One change at a time is under way. After a change without an answer, the administrator asks for a harmless one.
//! Once that is made, the former one is made as well, or never will be. Only then may another disk be lost. Otherwise
//! a late removal could take the majority away.

use quorate_logic::state_machine::{ConfChangeKind, Member};
use quorate_member::runtime::handle::{ChangeError, Handle};

use super::machine::Machine;
use super::run::{Run, position};
use crate::clients::tasks::{Pending, Tasks};
use crate::coverage::Fault;
use crate::invariants::Violation;
use crate::member::plan::MemberPlan;
use crate::member::{RunningMember, unstarted};
use crate::network::DELAY_US_MAX;
use crate::node::faults::ProcessEnd;

/// The mean number of turns between two requests.
const TURNS_PER_REQUEST: u64 = 500;
/// After this time, a request that was lost arrives no more.
const LATE_US_MAX: u64 = DELAY_US_MAX + 2_000_000;

type Changed = Result<Vec<Member>, ChangeError>;

pub(super) struct Administrator {
    /// The number of members that the cluster should have.
    members: usize,
    /// The change that is under way, if any.
    change: Tasks<Change, Changed>,
    /// The position of the member that was asked for it.
    asked: usize,
    /// A random change is due.
    pub(super) wants_change: bool,
    /// The administrator sends no request, so that the cluster has to recover by itself.
    pub(super) is_away: bool,
    /// When a change was requested that may still be made without an answer.
    uncertain_us: Option<u64>,
}

struct Change {
    kind: ConfChangeKind,
    id: u64,
    /// The member was removed before the request.
    is_impossible: bool,
    requested_us: u64,
}

impl Administrator {
    pub(super) fn new(members: u64) -> Self {
        Self {
            members: usize::try_from(members).expect("a cluster is small"),
            change: Tasks::default(),
            asked: 0,
            wants_change: false,
            is_away: false,
            uncertain_us: None,
        }
    }

    /// Returns whether each change is made, or never will be.
    pub(super) fn is_idle(&self) -> bool {
        self.change.len() == 0 && self.uncertain_us.is_none()
    }

    /// Gives up the request to a member that has exited.
    pub(super) fn disconnect(&mut self, at: usize) {
        if self.asked == at
            && let Some(change) = self.change.cancel().pop()
        {
            self.uncertain_us = Some(change.requested_us);
        }
    }
}

impl Run {
    /// Takes the answer to the last request, or requests the next change.
    pub(super) fn administer(&mut self) -> Result<(), Violation> {
        if let Some((change, changed)) = self.administrator.change.poll_one(&mut self.rng) {
            return self.take_changed(&change, &changed);
        }
        let may_ask = self.administrator.change.len() == 0 && !self.administrator.is_away;
        if may_ask && self.rng.one_in(TURNS_PER_REQUEST) {
            self.request_change();
        }
        Ok(())
    }

    fn take_changed(&mut self, change: &Change, changed: &Changed) -> Result<(), Violation> {
        let Change { kind, id, requested_us, .. } = *change;
        let text = format!("{kind:?} of member {id}: {changed:?}");
        self.traffic.record.trace.line(format_args!("{text}"));
        match changed {
            Ok(members) => {
                let listed = members.iter().find(|member| member.id == id);
                let is_right = match kind {
                    ConfChangeKind::Remove => listed.is_none(),
                    ConfChangeKind::Promote => listed.is_some_and(|member| !member.is_learner),
                    _ => listed.is_some(),
                };
                if !is_right || change.is_impossible {
                    return Err(Violation::new("changes of the member list are judged", text));
                }
                let is_late = |from_us: &mut u64| *from_us + LATE_US_MAX < requested_us;
                self.administrator.uncertain_us.take_if(is_late);
            }
            Err(ChangeError::Refused(_)) => {}
            Err(ChangeError::Request(_)) => {
                self.administrator.uncertain_us = Some(self.now_us);
            }
        }
        Ok(())
    }

    /// Requests what the cluster needs most, or a random change.
    fn request_change(&mut self) {
        let ready = |at: &usize| self.machines[*at].is_ready && self.is_listed(*at as u64 + 1);
        let ready: Vec<usize> = (0..self.machines.len()).filter(ready).collect();
        if ready.is_empty() {
            return;
        }
        let asked = *self.rng.pick(&ready);
        self.turn_off_removed(asked);
        let newest = self.agreement.newest().expect("a ready member has applied entries");
        let listed: Vec<(u64, bool)> =
            newest.members.iter().map(|member| (member.id, member.is_learner)).collect();
        let voters = listed.iter().filter(|(_, is_learner)| !is_learner).count();
        let lost = listed.iter().find(|(id, _)| self.machines[position(*id)].has_lost_disk);
        if let Some((id, _)) = lost {
            self.request(asked, ConfChangeKind::Remove, unstarted(*id));
        } else if self.administrator.uncertain_us.is_some() {
            let (id, _) = *self.rng.pick(&listed);
            self.request(asked, ConfChangeKind::Update, unstarted(id));
        } else if voters < self.administrator.members {
            let id = self.next_member();
            self.request(asked, ConfChangeKind::Add, unstarted(id));
        } else if std::mem::take(&mut self.administrator.wants_change) {
            self.request_random(asked);
        }
    }

    /// Requests a change that may be impossible.
    fn request_random(&mut self, asked: usize) {
        // Some of these members were removed.
        let any = unstarted(self.rng.between(1, self.machines.len() as u64));
        let role = self.machines[asked].role(self.agreement.applied_index());
        let (fault, role) = match self.rng.below(4) {
            0 => {
                let is_learner = self.rng.percent(70);
                let added = Member { is_learner, ..unstarted(self.next_member()) };
                self.request(asked, ConfChangeKind::Add, added);
                (Fault::Addition, role)
            }
            1 | 2 => {
                let newest = self.agreement.newest().into_iter();
                let learner = newest.flat_map(|state| &state.members).find(|one| one.is_learner);
                let id = learner.map_or(any.id, |learner| learner.id);
                self.request(asked, ConfChangeKind::Promote, unstarted(id));
                (Fault::Promotion, role)
            }
            _ => {
                let removed = self.machines[position(any.id)].role(self.agreement.applied_index());
                self.request(asked, ConfChangeKind::Remove, any);
                (Fault::Removal, removed)
            }
        };
        self.traffic.record.coverage.hit(fault, role);
    }

    fn request(&mut self, asked: usize, kind: ConfChangeKind, member: Member) {
        let Some(process) = &self.machines[asked].process else { return };
        let (id, handle) = (member.id, process.handle.clone());
        let is_impossible = handle.is_removed(id);
        let trace = &mut self.traffic.record.trace;
        trace.line(format_args!("ask {} for {kind:?} of member {id}", asked + 1));
        let change = Change { kind, id, is_impossible, requested_us: self.now_us };
        self.administrator.asked = asked;
        self.administrator.change.push(change, request(handle, kind, member));
    }

    /// Returns the ID of a machine for a new member.
    fn next_member(&mut self) -> u64 {
        let is_unused = |machine: &&Machine| {
            !(machine.is_off || machine.has_lost_disk)
                && machine.node.member.incarnation() == 0
                && !self.is_listed(machine.id())
        };
        if let Some(machine) = self.machines.iter().find(is_unused) {
            return machine.id();
        }
        let plan = self.machines[0].node.member.plan().clone();
        let plan = MemberPlan {
            auto_compaction: plan.auto_compaction,
            quota_bytes: plan.quota_bytes,
            when_full: plan.when_full,
            ..MemberPlan::draw(&mut self.rng)
        };
        self.add_machine(Vec::new(), plan, 100)
    }

    /// Turns off the machines of members that were removed, as far as a member knows.
    fn turn_off_removed(&mut self, asked: usize) {
        for at in 0..self.machines.len() {
            let Some(process) = &self.machines[asked].process else { return };
            let machine = &self.machines[at];
            if !machine.is_off && process.handle.is_removed(machine.id()) {
                if machine.process.is_some() || machine.pull.is_some() {
                    self.end_process(at, ProcessEnd::Killed);
                }
                self.machines[at].is_off = true;
            }
        }
    }

    /// Returns whether the cluster works on if a member loses its disk: a majority of the voters has its data, and knows
    /// who votes. The member counts as a voter, because the cluster may be about to let it vote. For the same
    /// reason, so does each member that has lost its disk earlier and is no learner.
    pub(super) fn can_lose_disk(&self, at: usize) -> bool {
        let Some(newest) = self.agreement.newest() else { return false };
        let voters = &newest.conf_state.voters;
        let remains = |id: &&u64| {
            let machine = &self.machines[position(**id)];
            let knows_voters = |process: &RunningMember| process.conf_state() == newest.conf_state;
            position(**id) != at
                && !machine.has_lost_disk
                && !machine.node.is_damaged()
                && machine.process.as_ref().is_some_and(knows_voters)
        };
        let machine = &self.machines[at];
        let will_vote =
            |id| newest.members.iter().any(|member| member.id == id && !member.is_learner);
        let may_vote = |other: &&Machine| {
            voters.contains(&other.id()) || other.has_lost_disk && will_vote(other.id())
        };
        let others = self
            .machines
            .iter()
            .filter(may_vote)
            .filter(|other| other.id() != machine.id())
            .count();
        !machine.is_off
            && machine.node.member.incarnation() != 0
            && self.administrator.is_idle()
            && voters.iter().filter(remains).count() > others.div_ceil(2)
    }

    /// Ends a member, and replaces its disk by an empty one.
    pub(super) fn lose_disk(&mut self, at: usize) {
        if self.machines[at].process.is_some() || self.machines[at].pull.is_some() {
            self.end_process(at, ProcessEnd::PowerLost);
        }
        let machine = &mut self.machines[at];
        machine.node.lose_disk();
        machine.has_lost_disk = true;
        self.traffic.record.trace.line(format_args!("{} has lost its disk", at + 1));
    }

    /// Checks that only removed members and members without their disk are expelled. They do not start again.
    pub(super) fn check_expulsion(&mut self, at: usize, end: ProcessEnd) -> Result<(), Violation> {
        let is_right = match end {
            ProcessEnd::Removed => !self.is_listed(at as u64 + 1),
            ProcessEnd::DataLost => self.machines[at].has_lost_disk,
            _ => return Ok(()),
        };
        self.machines[at].is_off = true;
        match is_right {
            true => Ok(()),
            false => {
                Err(Violation::new("no healthy member is expelled", format!("{} {end:?}", at + 1)))
            }
        }
    }
}

fn request(handle: Handle, kind: ConfChangeKind, member: Member) -> Pending<Changed> {
    Box::pin(async move { handle.change_members(kind, member).await })
}
