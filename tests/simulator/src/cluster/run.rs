//! One run: the turns of all members and of the network between them.

use quorate_logic::replica::Capture;
use quorate_member::runtime::handle::Handle;

use super::administrator::Administrator;
use super::copies::{Copies, ask_witness};
use super::donors::Pull;
use super::full_store::{self, FullStore};
use super::machine::Machine;
use super::repairs::Repairs;
use super::transfer::Transfer;
use super::users::Users;
use super::{FASTEST_CLOCK_PERCENT, FaultPlan, Plan, slow_disks};
use crate::clients::RootToken;
use crate::clients::leases::EXPIRE_ALL_MS;
use crate::clients::traffic::Traffic;
use crate::clients::watches::WatchClients;
use crate::coverage::Activity;
use crate::fs::SimFs;
use crate::invariants::Violation;
use crate::invariants::agreement::{Agreement, AppliedState};
use crate::invariants::exits::restart_delay_us;
use crate::member::plan::MemberPlan;
use crate::member::{Member, TICK_MS};
use crate::network::{Caller, Content, Network, Packet};
use crate::node::damage::Started;
use crate::node::faults::ProcessEnd;
use crate::node::{Node, Turn};
use crate::runner::Record;
use quorate_seeds::Rng;

/// After so many turns, a run that has not sent all requests ends its faults.
const FAULTY_TURNS_MAX: u64 = 60_000;
/// After so many turns without faults, a cluster that does not serve is a violation.
const HEALTHY_TURNS_MAX: u64 = 60_000;
/// The mean number of turns with faults between two calm spells.
const TURNS_PER_CALM_SPELL: u64 = 15_000;
/// The mean time that a cluster of one member needs for a turn. Larger clusters do more at the same time.
const TURN_US: u64 = 3000;
/// Watchers of the member `n` have names above `n` times this.
const WATCHERS_PER_MEMBER: u64 = 1_000_000;

pub(super) struct Run {
    pub(super) machines: Vec<Machine>,
    pub(super) network: Network,
    pub(super) copies: Copies,
    pub(super) traffic: Traffic,
    pub(super) agreement: Agreement,
    /// The states that members are sending.
    transfers: Vec<Transfer>,
    pub(super) repairs: Repairs,
    pub(super) administrator: Administrator,
    pub(super) faults: FaultPlan,
    /// The position of the machine that a rolling restart stops next.
    pub(super) roll: Option<usize>,
    pub(super) users: Option<Users>,
    pub(super) full_store: Option<FullStore>,
    pub(super) root_token: RootToken,
    pub(super) rng: Rng,
    pub(super) now_us: u64,
}

/// Returns the position of a member, whose IDs count from 1.
pub(super) fn position(member_id: u64) -> usize {
    usize::try_from(member_id - 1).expect("there are few members")
}

impl Run {
    pub(super) fn new(plan: Plan, rng: &mut Rng, echo: bool) -> Self {
        let network = Network::new(plan.quality, rng.fork());
        let members = plan.members.len() as u64;
        let mut traffic = Traffic::new(plan.traffic, rng, Record::new(echo));
        traffic.leases.allow_fast_clocks(FASTEST_CLOCK_PERCENT);
        let mut run = Self {
            machines: Vec::new(),
            network,
            copies: Copies::default(),
            traffic,
            agreement: Agreement::default(),
            transfers: Vec::new(),
            repairs: Repairs::default(),
            administrator: Administrator::new(members),
            faults: plan.faults,
            roll: None,
            users: None,
            full_store: None,
            root_token: RootToken::default(),
            rng: rng.fork(),
            now_us: 0,
        };
        // The first member forms the cluster, and the others join it.
        let mut initial: Vec<u64> = (1..=if plan.starts_alone { 1 } else { members }).collect();
        for (member, clock_percent) in plan.members.into_iter().zip(plan.clock_percents) {
            run.add_machine(std::mem::take(&mut initial), member, clock_percent);
        }
        run
    }

    /// Adds a machine for the next member, which forms a cluster with the members `initial`, or joins one.
    pub(super) fn add_machine(
        &mut self,
        initial: Vec<u64>,
        plan: MemberPlan,
        clock_percent: u64,
    ) -> u64 {
        let id = self.machines.len() as u64 + 1;
        let has_slow_disks = plan.compares_disks || self.faults.slow_disks;
        let plan = if has_slow_disks { slow_disks::adapt(plan) } else { plan };
        let plan = if plan.when_full.is_some() { full_store::adapt(plan) } else { plan };
        let disk = SimFs::new(self.rng.next_u64());
        let mut member = Member::new((id, initial), disk, plan, self.network.clone());
        member.root_token = self.root_token.clone();
        let keys = self.traffic.plan().shape.keys;
        let watches = WatchClients::new(keys, id * WATCHERS_PER_MEMBER, self.rng.fork());
        let node = Node::new(member, watches, self.rng.fork());
        self.machines.push(Machine::new(node, clock_percent));
        id
    }

    pub(super) fn disk_changes(&self) -> u64 {
        self.machines.iter().map(|machine| machine.node.disk().changes_total()).sum()
    }

    /// Runs until all requests are sent. Then all faults end, and the cluster has to serve. Finally all members stop
    /// in order and start once more.
    pub(super) fn run(&mut self, requests: u64) -> Result<(), Violation> {
        self.suffer_faults(requests)?;
        self.recover()?;
        self.compare_and_restart()
    }

    /// Runs with faults until so many requests are sent.
    pub(super) fn suffer_faults(&mut self, requests: u64) -> Result<(), Violation> {
        let mut turns = 0;
        while !self.traffic.is_sent(requests) && turns < FAULTY_TURNS_MAX {
            turns += 1;
            if self.faults.one_in.is_some_and(|one_in| self.rng.one_in(one_in)) {
                self.inject()?;
            }
            if self.rng.one_in(TURNS_PER_CALM_SPELL) {
                self.calm_spell()?;
            }
            let may_send = self.may_send_beside_floods();
            self.turn(may_send)?;
            self.turn_of_users()?;
        }
        Ok(())
    }

    /// Ends all faults, and runs until the cluster has answered every request.
    pub(super) fn recover(&mut self) -> Result<(), Violation> {
        self.users = None;
        self.calm_spell()?;
        self.end_faults();
        self.demand_progress(Vec::new())?;
        self.settle()?;
        self.repair_all()
    }

    /// Compares the members of a recovered cluster, before and after a restart.
    pub(super) fn compare_and_restart(&mut self) -> Result<(), Violation> {
        self.compare_all()?;
        self.expire_leases()?;
        for at in 0..self.machines.len() {
            self.stop(at)?;
        }
        self.settle()?;
        self.compare_all()
    }

    /// Lets a packet arrive, or gives a member a turn.
    pub(super) fn turn(&mut self, may_send: bool) -> Result<(), Violation> {
        let used: Vec<usize> =
            (0..self.machines.len()).filter(|at| !self.machines[*at].is_off).collect();
        let elapsed_us = self.rng.below(2 * TURN_US / used.len() as u64);
        self.pass(elapsed_us);
        self.turn_of_floods()?;
        if self.rng.percent(50)
            && let Some(packet) = self.network.take_arrived()
        {
            return self.deliver(packet);
        }
        if !self.transfers.is_empty() && !self.holds_transfers() && self.rng.percent(10) {
            self.advance_transfer();
            return Ok(());
        }
        self.administer()?;
        self.advance_roll();
        let at = *self.rng.pick(&used);
        if self.machines[at].process.is_none() {
            return match self.machines[at].pull.take() {
                Some(pull) => self.advance_pull(at, pull),
                None if self.can_start(at) => self.start(at),
                None => Ok(()),
            };
        }
        if self.has_server_work(at) && self.rng.one_in(15) {
            return self.do_server_work(at);
        }
        let machine = &mut self.machines[at];
        let role = machine.role(self.agreement.applied_index());
        machine.node.faults.role = Some(role);
        let may_send = may_send
            && machine.node.calls.len() < self.traffic.plan().clients
            && (machine.is_ready || self.rng.one_in(50));
        let now = (self.now_us, may_send);
        let turn = machine.draw_turn(now, &mut self.traffic, &self.network, &mut self.rng)?;
        let (packets_before, heartbeats_before) = self.network.sent_totals();
        turn.map_or(Ok(()), |turn| self.take_turn(at, turn))?;
        let (packets, heartbeats) = self.network.sent_totals();
        // Heartbeats between two ticks confirm reads. A leader sends appends far more often.
        let is_aimed =
            heartbeats > heartbeats_before || (packets > packets_before && self.rng.one_in(20));
        if role == Activity::Elect && self.machines[at].role(0) == Activity::Lead {
            self.aim_at_new_leader(at);
        }
        if turn == Some(Turn::Owner) && is_aimed {
            self.aim_at_leader(at);
        }
        Ok(())
    }

    /// Returns whether the process of a machine starts now. A member without data waits until the cluster lists it.
    fn can_start(&self, at: usize) -> bool {
        let machine = &self.machines[at];
        let has_place = at == 0 || machine.node.member.incarnation() != 0;
        !machine.is_off
            && machine.start_us <= self.now_us
            && (has_place || self.is_listed(machine.id()))
    }

    pub(super) fn is_listed(&self, id: u64) -> bool {
        let newest = self.agreement.newest();
        newest.is_some_and(|state| state.members.iter().any(|member| member.id == id))
    }

    fn deliver(&mut self, Packet { from, to, content }: Packet) -> Result<(), Violation> {
        self.traffic.record.trace.line(format_args!("{} to {to}: {content}", from.id));
        let ends = (position(from.id), position(to));
        // A member sends to the process that it takes for its peer.
        let process_id =
            self.copies.process_at_url(to).or(self.machines[ends.0].listed_process(to));
        let copy = process_id.and_then(|process_id| self.copies.find(to, process_id));
        let sender = self.process_of(from);
        match (content, copy) {
            // Only the process that has captured a state can read its rows. A copy sends none.
            (Content::State(_), _) if from != self.machines[ends.0].node.member.caller() => {}
            (Content::State(capture), _) => self.begin_transfer(ends, capture),
            (Content::Raft(message), Some(copy)) => {
                if let Some(error) = self.copies.receive(copy, *message, sender.as_ref())? {
                    self.traffic.record.trace.line(format_args!("the copy of {to} exits: {error}"));
                }
            }
            (Content::Raft(_), None) if self.is_withheld(sender.as_ref(), ends.1) => {}
            (content, None) if self.admit(from, to) && self.pass_level(ends.0, ends.1) => {
                let receiver = &mut self.machines[ends.1];
                if let (Content::Raft(message), Some(process)) = (&content, &receiver.process) {
                    self.network.pass_lineage(from, &process.handle);
                    // A server has this report from the greeting of the stream, and from its pings.
                    if let Some(sender) = &sender {
                        process.handle.take_quota_report(from.id, Some(sender.quota_report()));
                    }
                    ask_witness(
                        &process.handle,
                        receiver.node.member.caller(),
                        message,
                        sender.as_ref(),
                    );
                }
                receiver.receive(from.id, content)
            }
            _ => {}
        }
        Ok(())
    }

    /// Returns the process that has sent a packet, unless it was an ordinary process and has exited.
    fn process_of(&self, from: Caller) -> Option<Handle> {
        let machine = &self.machines[position(from.id)];
        let own = machine.process.as_ref().filter(|_| machine.node.member.caller() == from);
        own.map(|process| &process.handle).or(self.copies.sender(from)).cloned()
    }

    /// Returns whether the connection of `sender` to the member at `at` carries no Raft messages.
    fn is_withheld(&self, sender: Option<&Handle>, at: usize) -> bool {
        let ends = sender.zip(self.machines[at].process.as_ref());
        ends.is_some_and(|(sender, receiver)| sender.is_behind(&receiver.handle.known_voters()))
    }

    /// Returns whether the member `to` talks to `from`. An expelled member learns why not.
    fn admit(&mut self, from: Caller, to: u64) -> bool {
        let Some(receiver) = &self.machines[position(to)].process else { return false };
        let sender = &self.machines[position(from.id)];
        let at_url = sender.node.member.caller();
        let Some(stop) = receiver.handle.expulsion(from.id, from.incarnation) else {
            let answering = sender.process.as_ref().map(|_| at_url.process_id);
            let answering = answering.or(self.copies.process_at_url(from.id));
            return self.machines[position(to)].verify(from, answering);
        };
        if let Some(process) = &sender.process
            && at_url == from
            && !self.network.is_cut(to, from.id)
        {
            process.handle.queue().stop(stop);
        }
        false
    }

    /// Raises the level of a receiver to that of the sender, as each batch of messages does. Returns false if the disk fails.
    fn pass_level(&self, from: usize, to: usize) -> bool {
        match (&self.machines[from].process, &self.machines[to].process) {
            (Some(sender), Some(receiver)) => {
                receiver.handle.level().raise(sender.handle.level().get()).is_ok()
            }
            _ => true,
        }
    }

    /// Opens and closes the connections of a member to the others.
    fn connect(&mut self, at: usize) {
        let own = self.machines[at].node.member.caller();
        for other in (1..=self.machines.len() as u64).filter(|id| *id != own.id) {
            let is_cut = self.network.is_cut(own.id, other) || self.network.is_cut(other, own.id);
            let is_known = self.machines[at].is_connected(other);
            let runs = self.machines[position(other)].process.is_some();
            let is_open = !is_cut && runs && (is_known || self.admit(own, other));
            self.machines[at].connect(other, is_open);
        }
    }

    /// Begins to send a state, or lets it wait for the one that is being sent.
    fn begin_transfer(&mut self, (from, to): (usize, usize), capture: Box<Capture>) {
        let is_same = |transfer: &&mut Transfer| (transfer.from, transfer.to) == (from, to);
        if let Some(transfer) = self.transfers.iter_mut().find(is_same) {
            transfer.next = Some(capture);
            return;
        }
        let is_busy = self.transfers.iter().any(|transfer| transfer.occupies(to));
        let begun = Transfer::begin((from, to), &self.machines, &capture, is_busy);
        let transfer = begun.unwrap_or_else(|reason| self.transfer_failed((from, to), &reason));
        self.transfers.push(transfer);
    }

    fn transfer_failed(&mut self, (from, to): (usize, usize), reason: &str) -> Transfer {
        let (sender, receiver) = (self.machines[from].id(), self.machines[to].id());
        let trace = &mut self.traffic.record.trace;
        trace.line(format_args!("{sender} cannot send its state to {receiver}: {reason}"));
        Transfer::failed((from, to), &mut self.machines, self.now_us)
    }

    /// Returns whether the state of any member is on its way to another one.
    pub(super) fn is_sending_state(&self) -> bool {
        self.transfers.iter().any(|transfer| transfer.occupies(transfer.to))
    }

    /// Sends the next part of a state.
    fn advance_transfer(&mut self) {
        let mut transfer = self.transfers.swap_remove(self.rng.index(self.transfers.len()));
        let ends @ (from, to) = (transfer.from, transfer.to);
        let is_cut = self.network.is_cut(self.machines[from].id(), self.machines[to].id());
        let stepped = match is_cut {
            true if transfer.occupies(to) => Err("the connection is lost".to_owned()),
            _ => {
                transfer.step(&mut self.machines, &mut self.traffic.record.coverage, &mut self.rng)
            }
        };
        if let Err(reason) = stepped {
            let next = transfer.next.take();
            transfer = self.transfer_failed(ends, &reason);
            transfer.next = next;
        }
        if !transfer.has_ended(self.now_us) {
            self.transfers.push(transfer);
            return;
        }
        transfer.report(&mut self.machines);
        if let Some(capture) = transfer.next {
            self.begin_transfer(ends, capture);
        }
    }

    /// Ends the transfers from and to a member that has exited.
    fn end_transfers(&mut self, at: usize, end: ProcessEnd) {
        let pulls = self.machines.iter_mut().filter_map(|machine| machine.pull.as_mut());
        pulls.for_each(|pull| pull.donor_exited(at));
        self.transfers.retain(|transfer| transfer.from != at);
        let to = self.transfers.iter_mut().filter(|transfer| transfer.occupies(at));
        to.for_each(|transfer| transfer.receiver_exited(end, &mut self.machines, self.now_us));
    }

    pub(super) fn start(&mut self, at: usize) -> Result<(), Violation> {
        let machine = &mut self.machines[at];
        machine.node.faults.role = None;
        machine.node.faults.are_random = self.faults.disks && self.rng.percent(40);
        let started = machine.node.start_in_cluster(&mut self.traffic)?;
        self.take_started(at, started)
    }

    pub(super) fn take_started(&mut self, at: usize, started: Started) -> Result<(), Violation> {
        self.traffic.leases.leader_changed();
        match started {
            Started::Runs(process) => {
                self.machines[at].record_recovered(&process, &mut self.agreement)?;
                self.machines[at].run(*process, self.now_us);
            }
            Started::Searches(search) => {
                self.machines[at].pull = Some(Pull::new(*search, self.now_us))
            }
            Started::Ended(end) => self.take_own_end(at, end)?,
        }
        Ok(())
    }

    /// Checks an end that the process has decided on itself.
    pub(super) fn take_own_end(&mut self, at: usize, end: ProcessEnd) -> Result<(), Violation> {
        self.check_expulsion(at, end)?;
        self.end_process(at, end);
        if end == ProcessEnd::StaysDown { self.call_person(at) } else { Ok(()) }
    }

    fn take_turn(&mut self, at: usize, turn: Turn) -> Result<(), Violation> {
        if turn == Turn::Tick {
            self.connect(at);
            self.fetch_reports(at);
            self.machines[at].fetch_digests(self.now_us)?;
            self.check_minority_sheds()?;
        }
        let end = self.machines[at].turn(turn, self.now_us, &mut self.traffic)?;
        match end {
            Some(end) => self.take_own_end(at, end),
            None if matches!(turn, Turn::Owner | Turn::Tick) => {
                self.compare(at)?;
                self.check_promise()
            }
            None => Ok(()),
        }
    }

    fn pass(&mut self, elapsed_us: u64) {
        let before_ms = self.now_us / 1000;
        self.now_us += elapsed_us;
        self.network.pass(elapsed_us);
        self.traffic.latencies.now_us = self.now_us;
        self.copies.tick(self.now_us);
        for machine in &mut self.machines {
            if machine.outage_until_us.take_if(|until_us| *until_us <= self.now_us).is_some() {
                machine.node.disk().set_outage(None);
            }
        }
        self.traffic.leases.pass(self.now_us / 1000 - before_ms);
    }

    /// Compares a member with the others.
    fn compare(&mut self, at: usize) -> Result<(), Violation> {
        let stopped_index = self.machines.iter().map(|machine| machine.node.stopped_index).max();
        let machine = &mut self.machines[at];
        let (id, Some(process)) = (machine.id(), &machine.process) else { return Ok(()) };
        let raft = process.published().raft;
        if raft.leader_id == id && self.agreement.leads(id, raft.term)? {
            self.traffic.record.trace.line(format_args!("{id} leads term {}", raft.term));
            self.traffic.leases.leader_changed();
        }
        if raft.applied_index <= machine.compared_index {
            return Ok(());
        }
        machine.compared_index = raft.applied_index;
        let state = AppliedState::of(process);
        machine.conf_state.clone_from(&state.conf_state);
        let leases = state.leases.clone();
        if !self.agreement.applied(raft.applied_index, state)? {
            return Ok(());
        }
        self.traffic.leases.check(&leases)?;
        // An inspection reads the store past all checks.
        let can_inspect =
            machine.is_ready && !machine.node.is_damaged() && !machine.node.disk().has_outage();
        // A stop applies entries to the model, but `agreement` sees those entries only at the next start.
        let is_newest = Some(raft.applied_index) >= stopped_index;
        if can_inspect && is_newest && !std::mem::replace(&mut machine.is_inspected, true) {
            let end = machine.node.inspect(process, &mut self.traffic)?;
            end.into_iter().for_each(|end| self.end_process(at, end));
        }
        Ok(())
    }

    /// Tells the members at `receivers` that the process of a member has exited, whether that is true or not.
    pub(super) fn report_exit(&self, at: usize, receivers: impl IntoIterator<Item = usize>) {
        let from = self.machines[at].node.member.caller();
        for receiver in receivers.into_iter().filter(|receiver| *receiver != at) {
            self.network.report_exit(from, self.machines[receiver].id());
        }
    }

    /// Ends a process. Its watch clients connect to another member, or wait for the next process.
    pub(super) fn end_process(&mut self, at: usize, end: ProcessEnd) {
        if self.machines[at].is_ready {
            // The member has returned from its repair, even if its monitor has had no round since.
            self.repairs.away.remove(&at);
        }
        let down_us = match end {
            ProcessEnd::StateReceived | ProcessEnd::Restarts => self.rng.below(100_000),
            // Other supervisors are quicker than systemd.
            _ => match self.rng.below(4) {
                0 => restart_delay_us(),
                1 => self.rng.below(3_000_000),
                _ => self.rng.below(100_000),
            },
        };
        let start_us = self.now_us + down_us;
        // A machine without power closes no socket.
        if end != ProcessEnd::PowerLost && self.machines[at].process.is_some() {
            self.report_exit(at, 0..self.machines.len());
        }
        self.machines[at].end(end, start_us, &mut self.traffic);
        self.end_transfers(at, end);
        self.traffic.leases.leader_changed();
        self.administrator.disconnect(at);
        let other = self.rng.index(self.machines.len());
        if other != at && !self.machines[other].is_off {
            let [old, new] = self.machines.get_disjoint_mut([at, other]).expect("they differ");
            let process = new.process.as_ref().filter(|_| new.is_ready);
            new.node.watches.take_over(&mut old.node.watches, process);
        }
    }
}

/// The end of a run, without faults.
impl Run {
    /// Runs until every request is answered and all members have applied the same.
    pub(super) fn settle(&mut self) -> Result<(), Violation> {
        let booted_us = self.booted_us();
        let mut turns = 0;
        while turns < HEALTHY_TURNS_MAX {
            turns += u64::from(self.now_us >= booted_us);
            if self.traffic.is_sent(0)
                && self.administrator.is_idle()
                && !self.network.has_stalls()
                && (0..self.machines.len()).all(|at| self.is_settled(at))
            {
                return Ok(());
            }
            self.turn(!self.traffic.is_sent(0))?;
        }
        let text = format!("after {HEALTHY_TURNS_MAX} turns:{}", self.describe_machines());
        Err(Violation::new("a healthy cluster serves", text))
    }

    pub(super) fn describe_machines(&self) -> String {
        let describe = |machine: &Machine| {
            let process = machine.process.as_ref();
            format!(
                "\n  {} with {} calls, at {:?}, with the mark {:?}: {:?}",
                machine.id(),
                machine.node.calls.len(),
                machine.probe.stage,
                process.and_then(|process| process.handle.damage()),
                process.map(|process| process.published().raft)
            )
        };
        self.machines.iter().map(describe).collect()
    }

    fn is_settled(&self, at: usize) -> bool {
        let machine = &self.machines[at];
        let Some(process) = &machine.process else { return !self.is_listed(machine.id()) };
        let has_everything = machine.compared_index == self.agreement.applied_index();
        machine.frozen_until_us.is_none()
            && machine.is_idle()
            && machine.is_ready
            && has_everything
            && process.handle.damage().is_none()
            && !process.has_work()
    }

    /// Compares everything that the members hold, and what they answer.
    fn compare_all(&mut self) -> Result<(), Violation> {
        for at in 0..self.machines.len() {
            let machine = &mut self.machines[at];
            let Some(process) = &machine.process else { continue };
            machine.node.finish_watches(process, &mut self.traffic)?;
            machine.node.inspect(process, &mut self.traffic)?;
            self.traffic.read_everything(process.revisions());
            self.settle()?;
        }
        Ok(())
    }

    /// Lets time pass without requests until every lease must have expired.
    fn expire_leases(&mut self) -> Result<(), Violation> {
        let until_us = self.now_us + 1000 * EXPIRE_ALL_MS;
        while self.now_us < until_us {
            self.pass(1000 * TICK_MS);
            for _ in 0..self.transfers.len() {
                self.advance_transfer();
            }
            while let Some(packet) = self.network.take_arrived() {
                self.deliver(packet)?;
            }
            for at in 0..self.machines.len() {
                for turn in
                    [Turn::Tick, Turn::Flusher, Turn::PrepareSegment, Turn::ReadLog, Turn::Owner]
                {
                    self.take_turn(at, turn)?;
                }
            }
        }
        self.settle()?;
        let newest = self.machines.iter().max_by_key(|machine| machine.compared_index);
        let process = newest.and_then(|machine| machine.process.as_ref());
        process.map_or(Ok(()), |process| self.traffic.leases.check(&process.leases()))
    }

    /// Stops a member in order.
    pub(super) fn stop(&mut self, at: usize) -> Result<(), Violation> {
        let machine = &mut self.machines[at];
        let Some(process) = machine.process.take() else { return Ok(()) };
        machine.node.stop(process, &mut self.traffic)?;
        machine.end(ProcessEnd::Finished, self.now_us, &mut self.traffic);
        self.end_transfers(at, ProcessEnd::Finished);
        self.administrator.disconnect(at);
        Ok(())
    }
}
