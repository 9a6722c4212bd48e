//! One member of the cluster on its machine, with a clock of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use quorate_logic::consensus::ConfState;
use quorate_logic::replica::Event;
use quorate_member::peer::{ListedProcess, RetryPause};
use quorate_member::runtime::handle::{Answer, Handle, RequestError};

use super::donors::Pull;
use super::monitors::{Rounds, Stopping};
use crate::clients::probe::Probe;
use crate::clients::tasks::{Pending, Tasks};
use crate::clients::traffic::Traffic;
use crate::coverage::Activity;
use crate::invariants::Violation;
use crate::invariants::agreement::{Agreement, AppliedState};
use crate::member::{RunningMember, TICK_MS};
use crate::network::{Caller, Content, Network, Packet, Reply};
use crate::node::faults::ProcessEnd;
use crate::node::{Node, Turn};
use quorate_seeds::Rng;

pub(super) struct Machine {
    pub(super) node: Node,
    pub(super) process: Option<RunningMember>,
    /// The questions of other members, each with its sender.
    answers: Tasks<(u64, Reply), Result<Answer, RequestError>>,
    /// The requests for the digests of other members, each with the asked member.
    digest_fetches: Tasks<u64, ()>,
    /// Waits until the process has a leader, and has applied what was committed.
    readiness: Tasks<(), Result<(), RequestError>>,
    pub(super) is_ready: bool,
    /// The members that this one is connected to.
    connected: BTreeSet<u64>,
    /// The process of each other member, as far as this one knows.
    listed: BTreeMap<u64, ListedProcess>,
    /// The process takes no turn before this time.
    pub(super) frozen_until_us: Option<u64>,
    /// The disk was lost. The administrator replaces the member.
    pub(super) has_lost_disk: bool,
    /// The machine is not used any more.
    pub(super) is_off: bool,
    clock: Clock,
    /// When the next process starts.
    pub(super) start_us: u64,
    /// The last entry after which the member was compared with the others.
    pub(super) compared_index: u64,
    /// Whether everything that the process has recovered was checked.
    pub(super) is_inspected: bool,
    /// The configuration after the last entry that any process has applied.
    pub(super) conf_state: ConfState,
    /// The end of the disk's outage.
    pub(super) outage_until_us: Option<u64>,
    pub(super) probe: Probe,
    pub(super) rounds: Rounds,
    /// Set while a start looks for a donor.
    pub(super) pull: Option<Pull>,
    /// Set while the process hands its leadership over, before it stops.
    pub(super) stopping: Option<Stopping>,
    /// The pauses after failed state snapshots, by the position of the receiver.
    pub(super) retry_pauses: BTreeMap<usize, RetryPause>,
}

/// A clock that runs too fast or too slow.
struct Clock {
    /// How fast the clock runs, in percent of the right speed.
    speed_percent: u64,
    /// The time of the last tick, on this clock.
    ticked_us: u64,
    /// The owner thread waits for its disk until this time.
    synced_us: u64,
    /// The replies of the last turn wait for that time.
    holds_replies: bool,
    /// The time at which the member fetches the reports on its peers' disks again.
    next_fetch_us: u64,
    /// The same for their digests.
    next_digests_us: u64,
}

impl Machine {
    pub(super) fn new(node: Node, speed_percent: u64) -> Self {
        Self {
            node,
            process: None,
            answers: Tasks::default(),
            digest_fetches: Tasks::default(),
            readiness: Tasks::default(),
            is_ready: false,
            connected: BTreeSet::new(),
            listed: BTreeMap::new(),
            frozen_until_us: None,
            has_lost_disk: false,
            is_off: false,
            clock: Clock {
                speed_percent,
                ticked_us: 0,
                synced_us: 0,
                holds_replies: false,
                next_fetch_us: 0,
                next_digests_us: 0,
            },
            start_us: 0,
            compared_index: 0,
            is_inspected: false,
            conf_state: ConfState::default(),
            outage_until_us: None,
            probe: Probe::default(),
            rounds: Rounds::new(0),
            pull: None,
            stopping: None,
            retry_pauses: BTreeMap::new(),
        }
    }

    pub(super) fn id(&self) -> u64 {
        self.node.member.id()
    }

    /// Tells the member whether it is connected to another one.
    pub(super) fn connect(&mut self, id: u64, is_open: bool) {
        let Some(process) = &self.process else { return };
        let has_changed =
            if is_open { self.connected.insert(id) } else { self.connected.remove(&id) };
        if has_changed {
            process.handle.queue().push_event(Event::PeerConnection { id, is_open });
        }
    }

    /// Returns whether this member accepts a caller, while the process `answering` is at the caller's URL.
    pub(super) fn verify(&mut self, caller: Caller, answering: Option<u64>) -> bool {
        let listed = self.listed.entry(caller.id).or_default();
        let verified = pin!(listed.verify(caller.process_id, ready(answering)));
        verified.poll(&mut Context::from_waker(Waker::noop())) == Poll::Ready(Ok(()))
    }

    /// Returns the process that this member takes for the member `id`.
    pub(super) fn listed_process(&self, id: u64) -> Option<u64> {
        self.listed.get(&id)?.get()
    }

    pub(super) fn is_connected(&self, id: u64) -> bool {
        self.connected.contains(&id)
    }

    /// Returns whether no client and no other member waits for an answer.
    pub(super) fn is_idle(&self) -> bool {
        self.node.calls.len() + self.answers.len() == 0 && self.stopping.is_none()
    }

    /// Returns the role of the member in the cluster, for the coverage table.
    pub(super) fn role(&self, newest_index: u64) -> Activity {
        /// A member that lacks so many entries is lagging.
        const LAGGING_ENTRIES: u64 = 20;
        let Some(process) = &self.process else { return Activity::Recovery };
        let raft = process.published().raft;
        match raft.leader_id {
            0 => Activity::Elect,
            id if id == self.id() => Activity::Lead,
            _ if raft.applied_index + LAGGING_ENTRIES < newest_index => Activity::Lag,
            _ => Activity::Follow,
        }
    }

    /// Records the state that a process has recovered, if no member was seen to apply that much.
    ///
    /// A leader that stops may still commit and apply entries, such as the removal of a member, and exit before its
    /// peers learn of that commit. Its next process acts on those entries at once, for example by expelling the removed
    /// member. So they must count from now on, and each peer must later reach the same state.
    pub(super) fn record_recovered(
        &mut self,
        process: &RunningMember,
        agreement: &mut Agreement,
    ) -> Result<(), Violation> {
        let applied_index = process.published().raft.applied_index;
        if applied_index > agreement.applied_index() {
            self.conf_state = process.conf_state();
            agreement.applied(applied_index, AppliedState::of(process))?;
        }
        Ok(())
    }

    /// Takes a process that has just started.
    pub(super) fn run(&mut self, process: RunningMember, now_us: u64) {
        self.clock.ticked_us = self.clock.read_us(now_us);
        self.compared_index = process.published().raft.applied_index;
        self.readiness.push((), await_leader(&process.handle));
        self.rounds = Rounds::new(now_us);
        self.process = Some(process);
    }

    /// Takes a packet from the network. A process that has exited loses it.
    pub(super) fn receive(&mut self, from: u64, content: Content) {
        let Some(process) = &self.process else { return };
        match content {
            Content::Raft(message) => process.handle.queue().push_message(*message),
            Content::Question(question, reply) => {
                let handle = process.handle.clone();
                let answer = Box::pin(async move { handle.answer(question).await });
                self.answers.push((from, reply), answer);
            }
            // The asker may have exited.
            Content::Answer(answer, reply) => drop(reply.send(answer)),
            Content::Exit => process.handle.queue().report_exit(from),
            Content::State(_) => unreachable!("the run sends states in parts"),
        }
    }

    /// Answers other members, lets the member serve once it has a leader, and draws the next turn.
    pub(super) fn draw_turn(
        &mut self,
        (now_us, may_send): (u64, bool),
        traffic: &mut Traffic,
        network: &Network,
        rng: &mut Rng,
    ) -> Result<Option<Turn>, Violation> {
        let Some(process) = &mut self.process else { return Ok(None) };
        if self.frozen_until_us.take_if(|until_us| *until_us <= now_us).is_some() {
            // The member may still take itself for the leader.
            traffic.send_read(process, &mut self.node.calls)?;
        }
        if self.frozen_until_us.is_some() {
            return Ok(None);
        }
        if let Some(((to, reply), answer)) = self.answers.poll_one(rng) {
            let content = Content::Answer(answer, reply);
            network.send(Packet { from: self.node.member.caller(), to, content });
        }
        self.digest_fetches.poll_one(rng);
        if let Some(((), led)) = self.readiness.poll_one(rng) {
            if led.is_ok() {
                process.set_ready();
                self.is_ready = true;
                self.node.watches.connect(process);
                traffic.observe_notices(&mut self.node.watches)?;
            } else {
                self.readiness.push((), await_leader(&process.handle));
            }
            return Ok(None);
        }
        if self.is_ready {
            self.probe.turn(&mut self.node, process, now_us, traffic, rng)?;
        }
        let is_syncing = now_us < self.clock.synced_us;
        // A server hands over its replies before the next sync begins.
        if !is_syncing && std::mem::take(&mut self.clock.holds_replies) {
            return Ok(Some(Turn::DeliverReplies));
        }
        let tick_weight = if self.clock.is_due(now_us) && !is_syncing { 500 } else { 0 };
        let turn = self.node.draw_turn(process, may_send, tick_weight);
        let waits_for_sync = is_syncing && matches!(turn, Turn::Owner | Turn::DeliverReplies);
        Ok((!waits_for_sync).then_some(turn))
    }

    /// Returns `true` twice a second, as often as a server fetches the reports on its peers' disks.
    pub(super) fn is_fetch_due(&mut self, now_us: u64) -> bool {
        let is_due = self.clock.next_fetch_us <= now_us;
        if is_due {
            self.clock.next_fetch_us = now_us + 500_000;
        }
        is_due
    }

    /// Asks the connected members for their digests, as often as a server does.
    ///
    /// # Errors
    /// The member has found a difference. No scenario with these machines plants one, so that is a false alarm.
    pub(super) fn fetch_digests(&mut self, now_us: u64) -> Result<(), Violation> {
        let Some(process) = &self.process else { return Ok(()) };
        if let Some(id) = process.handle.differing_peers().first() {
            let text = format!("{} has found that it differs from {id}", self.id());
            return Err(Violation::new("intact members find no difference", text));
        }
        if now_us < self.clock.next_digests_us {
            return Ok(());
        }
        self.clock.next_digests_us = now_us + 500_000;
        for &id in &self.connected {
            if self.digest_fetches.all().all(|asked| *asked != id) {
                let handle = process.handle.clone();
                self.digest_fetches
                    .push(id, Box::pin(async move { handle.fetch_digests(id).await }));
            }
        }
        Ok(())
    }

    /// Takes a turn. Returns how the process ended, if it did.
    pub(super) fn turn(
        &mut self,
        turn: Turn,
        now_us: u64,
        traffic: &mut Traffic,
    ) -> Result<Option<ProcessEnd>, Violation> {
        let Some(process) = &mut self.process else { return Ok(None) };
        if turn == Turn::Tick {
            self.node.since_tick_ms = self.clock.tick(now_us);
        }
        // Only the owner thread waits for a slow disk. The scenario delays the other threads at random anyway.
        let latency = self.node.member.disk().latency();
        latency.take_owed_us();
        let end = self.node.take_turn(process, turn, traffic)?;
        if matches!(turn, Turn::Owner | Turn::Tick) {
            self.clock.synced_us = now_us + latency.take_owed_us();
            self.clock.holds_replies = self.clock.synced_us > now_us;
        }
        if end.is_none() && self.is_ready {
            self.node.watch_turn(process, traffic)?;
        }
        Ok(end)
    }

    /// Ends the process. The next one starts at `start_us`.
    pub(super) fn end(&mut self, end: ProcessEnd, start_us: u64, traffic: &mut Traffic) {
        self.node.end_process(end, traffic);
        // The disk ignores what the member still writes while it is dropped.
        self.process = None;
        (self.answers, self.readiness) = (Tasks::default(), Tasks::default());
        (self.is_ready, self.is_inspected) = (false, false);
        self.digest_fetches.cancel();
        self.connected.clear();
        self.listed.clear();
        self.retry_pauses.clear();
        self.pull = None;
        self.stopping = None;
        traffic.disconnect(&mut self.probe.calls);
        self.frozen_until_us = None;
        self.start_us = start_us;
    }
}

/// Waits as the server does before it admits clients.
fn await_leader(handle: &Handle) -> Pending<Result<(), RequestError>> {
    let handle = handle.clone();
    Box::pin(async move { handle.linearize().await })
}

impl Clock {
    fn read_us(&self, now_us: u64) -> u64 {
        now_us * self.speed_percent / 100
    }

    fn is_due(&self, now_us: u64) -> bool {
        self.read_us(now_us) >= self.ticked_us + 1000 * TICK_MS
    }

    /// Returns the whole milliseconds since the last tick. The rest counts for the next one.
    fn tick(&mut self, now_us: u64) -> u64 {
        let elapsed_ms = self.read_us(now_us).saturating_sub(self.ticked_us) / 1000;
        self.ticked_us += elapsed_ms * 1000;
        elapsed_ms
    }
}
