//! The machines of the scenario, the network between them, and the writes that they acknowledge.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use prost::Message as _;
use quorate_logic::mvcc::read::HashResult;
use quorate_logic::replica::{
    AutoCompaction, Capture, CopyCheck, DivergenceCheck, Event, Fatal, LogLimits,
};
use quorate_member::peer::{self, StateStorage};
use quorate_member::runtime::RunError;
use quorate_member::runtime::handle::{Answer, Handle, RequestError};
use quorate_seeds::Rng;
use quorate_storage::state::{SentForms, StateSource};

use super::mistakes::{self, Mistake};
use crate::clients::tasks::{Pending, Tasks};
use crate::fs::SimFs;
use crate::invariants::Violation;
use crate::member::inspect::inspect;
use crate::member::plan::MemberPlan;
use crate::member::{Member, RunningMember, TICK_MS};
use crate::network::{Caller, Content, Network, Packet, Quality, Reply};
use crate::runner::{Options, Record, SeedReport};

const TURN_MS: u64 = 20;
/// The time between two requests for a peer's digests, as in a server.
const BEAT_MS: u64 = 500;
const SERVE_MS_MAX: u64 = 60_000;
const SERVES: &str = "a healthy cluster serves";

struct Machine {
    member: Member,
    running: Option<Running>,
    /// The network gives this member the wrong version of the planted command.
    is_wrong: bool,
    may_exit: bool,
    is_outvoted: bool,
}

struct Running {
    process: RunningMember,
    /// The offset of this process's beat.
    beat_ms: u64,
    fetches: Tasks<u64, ()>,
    /// The questions of other members, each with its sender.
    answers: Tasks<(u64, Reply), Result<Answer, RequestError>>,
    /// A linearizable read that is repeated, and must never be confirmed.
    doomed_read: Option<Pending<()>>,
}

pub(super) struct World {
    machines: Vec<Machine>,
    network: Network,
    now_ms: u64,
    mistake: Option<Mistake>,
    acknowledged: BTreeSet<Bytes>,
    rng: Rng,
    record: Record,
}

fn failed(error: impl Display) -> Violation {
    Violation::new("only an outvoted member stops", error.to_string())
}

fn poll<T>(future: Pin<&mut (impl Future<Output = T> + ?Sized)>) -> Poll<T> {
    future.poll(&mut Context::from_waker(Waker::noop()))
}

impl World {
    pub(super) fn new(options: &Options, mut rng: Rng) -> Self {
        let quality = Quality { delay_us_max: *rng.pick(&[500, 50_000]), slow: 0, loss: 0 };
        let network = Network::new(quality, rng.fork());
        let mut initial = Vec::from_iter(1..=options.members);
        let machine = |id| {
            let mut plan = MemberPlan {
                quota_bytes: None,
                auto_compaction: AutoCompaction::Off,
                // Members keep their whole log, so that the scenario decides who gets a state snapshot.
                log: LogLimits::default(),
                ..MemberPlan::draw(&mut rng)
            };
            plan.store.segment_bytes = 256 << 10;
            let place = (id, std::mem::take(&mut initial));
            let member = Member::new(place, SimFs::new(rng.next_u64()), plan, network.clone());
            Machine { member, running: None, is_wrong: false, may_exit: false, is_outvoted: false }
        };
        Self {
            machines: (1..=options.members).map(machine).collect(),
            network,
            now_ms: 0,
            mistake: None,
            acknowledged: BTreeSet::new(),
            rng,
            record: Record::new(options.echo),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.machines.len()
    }

    pub(super) fn report(self, result: Result<(), Violation>) -> SeedReport {
        let changes = self.machines.iter().map(|machine| machine.member.disk().changes_total());
        self.record.report(result, changes.sum())
    }

    fn log(&mut self, at: usize, what: impl Display) {
        self.record.trace.line(format_args!("{} ms: {} {what}", self.now_ms, at + 1));
    }

    fn process(&self, at: usize) -> Option<&RunningMember> {
        self.machines[at].running.as_ref().map(|running| &running.process)
    }

    fn handle(&self, at: usize) -> Result<Handle, Violation> {
        let process = self.process(at).ok_or_else(|| failed(format!("{} does not run", at + 1)))?;
        Ok(process.handle.clone())
    }

    pub(super) fn revision(&self, at: usize) -> i64 {
        self.process(at).map_or(0, |process| process.revisions().current)
    }

    /// Starts all members, and waits until each of them knows that all vote.
    pub(super) fn form(&mut self) -> Result<(), Violation> {
        let members = self.len();
        (0..members).try_for_each(|at| self.start(at))?;
        self.wait_until(SERVE_MS_MAX, SERVES, |world| {
            let voters = |at| world.process(at).map(|process| process.conf_state().voters.len());
            (0..members).all(|at| voters(at) == Some(members))
        })
    }

    pub(super) fn start(&mut self, at: usize) -> Result<(), Violation> {
        self.log(at, "starts");
        self.record.restarts += 1;
        let process = self.machines[at].member.start()?.map_err(|exit| failed(exit.text))?;
        self.machines[at].running = Some(Running {
            process,
            beat_ms: TURN_MS * self.rng.below(BEAT_MS / TURN_MS),
            fetches: Tasks::default(),
            answers: Tasks::default(),
            doomed_read: None,
        });
        self.report_connections(at, true);
        Ok(())
    }

    /// Starts a member whose history the majority has lost.
    pub(super) fn start_with_doomed_read(&mut self, at: usize) -> Result<(), Violation> {
        self.start(at)?;
        let handle = self.handle(at)?;
        let read = async move { while handle.linearize().await.is_err() {} };
        self.machines[at].running.as_mut().expect("it has started").doomed_read =
            Some(Box::pin(read));
        Ok(())
    }

    pub(super) fn kill(&mut self, at: usize) {
        self.log(at, "is gone");
        self.machines[at].member.disk().kill();
        self.machines[at].running = None;
        self.report_connections(at, false);
    }

    fn report_connections(&self, at: usize, is_open: bool) {
        for other in (0..self.len()).filter(|other| *other != at && self.process(*other).is_some())
        {
            for (from, to) in [(at, other), (other, at)] {
                let Some(process) = self.process(from) else { continue };
                process
                    .handle
                    .queue()
                    .push_event(Event::PeerConnection { id: to as u64 + 1, is_open });
            }
        }
    }

    /// Stops all running members in order, so that no start applies an earlier entry again, and starts them with `check`.
    pub(super) fn restart_all(&mut self, check: DivergenceCheck) -> Result<(), Violation> {
        let mut stopped = Vec::new();
        for (at, machine) in self.machines.iter_mut().enumerate() {
            machine.member.plan_mut().divergence_check = check;
            let Some(Running { mut process, .. }) = machine.running.take() else { continue };
            process.begin_stop().map_err(failed)?;
            while !process.stop_step().map_err(failed)? {}
            process.close().map_err(failed)?;
            stopped.push(at);
        }
        stopped.into_iter().try_for_each(|at| self.start(at))
    }

    pub(super) fn allow_exits(&mut self, members: &[usize]) {
        members.iter().for_each(|at| self.machines[*at].may_exit = true);
    }

    /// Proposes a command through the member `right`, of which the members `wrong` get another version.
    pub(super) fn plant(
        &mut self,
        mistake: Mistake,
        wrong: &[usize],
        right: usize,
    ) -> Result<(), Violation> {
        for &at in wrong {
            self.log(at, mistake.name);
            self.machines[at].is_wrong = true;
        }
        let command = mistake.command(false).clone();
        self.mistake = Some(mistake);
        self.propose(right, &command)
    }

    /// Returns faultless copies of the disks of `members`, with the writes that were acknowledged by then.
    pub(super) fn copy_disks(&self, members: &[usize]) -> Copies {
        let copy = |at: &usize| (*at, self.machines[*at].member.copy(1));
        Copies {
            members: members.iter().map(copy).collect(),
            acknowledged: self.acknowledged.clone(),
        }
    }

    /// Kills all members, and starts only the copies. Returns the writes that were acknowledged until now.
    pub(super) fn revert(&mut self, copies: Copies) -> Result<BTreeSet<Bytes>, Violation> {
        (0..self.len()).for_each(|at| self.kill(at));
        // No connection outlives its process.
        self.pass(BEAT_MS)?;
        for (at, member) in copies.members {
            self.machines[at].member = member;
            self.start(at)?;
        }
        Ok(std::mem::replace(&mut self.acknowledged, copies.acknowledged))
    }

    /// Gives the state of `donor` to the stopped member `at`, and starts that member.
    pub(super) fn donate(&mut self, donor: usize, at: usize) -> Result<(), Violation> {
        let handle = self.handle(donor)?;
        let capture = self.finish(handle.capture())?.map_err(failed)?;
        self.start(at)?;
        self.send_state(&handle, &capture, at)
    }

    /// Writes a whole state snapshot at once, and lets the receiver restart if it needs that state.
    fn send_state(
        &mut self,
        donor: &Handle,
        capture: &Capture,
        at: usize,
    ) -> Result<(), Violation> {
        let Capture { history, inventory, origin } = capture;
        let mut source = StateSource::new(
            history,
            inventory,
            origin.clone(),
            donor.rows().clone(),
            SentForms::AsStored,
        );
        let machine = &mut self.machines[at];
        let Some(Running { process, .. }) = &mut machine.running else { return Ok(()) };
        let storage = StateStorage::new(&machine.member.disk().shared(), &process.data_dir);
        let mut receiver = storage.receiver(source.head()).map_err(failed)?;
        while let Some(part) = source.next_part().map_err(failed)? {
            receiver.receive(part).map_err(failed)?;
        }
        receiver.finish().map_err(failed)?;
        let handle = process.handle.clone();
        let mut offer = pin!(peer::offer(&handle, source.head()));
        let _ = poll(offer.as_mut());
        match process.owner_turn() {
            Ok(()) => storage.discard().map_err(failed),
            Err(RunError::StateReceived) => {
                self.kill(at);
                self.start(at)
            }
            Err(error) => Err(failed(error)),
        }
    }

    /// Proposes a command until it is applied.
    pub(super) fn propose(&mut self, at: usize, command: &Bytes) -> Result<(), Violation> {
        let handle = self.handle(at)?;
        self.record.requests += 1;
        let deadline_ms = self.now_ms + SERVE_MS_MAX;
        while self.finish(handle.propose(command.clone()))?.is_err() {
            self.wait_until(0, SERVES, |world| world.now_ms < deadline_ms)?;
            self.turn()?;
        }
        Ok(())
    }

    /// Puts a new key through a member, which must then have all acknowledged keys.
    pub(super) fn write(&mut self, at: usize) -> Result<(), Violation> {
        let key = format!("key {}", self.record.requests);
        self.propose(at, &mistakes::put(&key, "value", 0).encode_to_vec().into())?;
        self.acknowledged.insert(key.into());
        let process = self.process(at).ok_or_else(|| failed("the member has exited"))?;
        require_keys(process, &self.acknowledged)
    }

    /// Checks that the disk of a stopped member still has `keys`.
    pub(super) fn require_stored(
        &mut self,
        at: usize,
        keys: &BTreeSet<Bytes>,
    ) -> Result<(), Violation> {
        let mut process = self.machines[at].member.start()?.map_err(|exit| failed(exit.text))?;
        process.owner_turn().map_err(failed)?;
        while process.has_work() {
            process.flusher_step();
            process.owner_turn().map_err(failed)?;
        }
        require_keys(&process, keys)
    }

    /// Checks that a member reports its difference from another one, which the metric counts.
    pub(super) fn require_difference(&mut self, at: usize, other: usize) -> Result<(), Violation> {
        let handle = self.handle(at)?;
        self.wait_until(0, "a difference without a majority is reported", |_| {
            handle.differing_peers().contains(&(other as u64 + 1))
        })
    }

    /// Waits until a majority of right members has applied what the member `at` has applied now.
    pub(super) fn wait_until_majority_has_applied(&mut self, at: usize) -> Result<(), Violation> {
        let applied = |world: &Self, at| {
            world.process(at).map(|process| process.published().raft.applied_index)
        };
        let index = applied(self, at);
        self.wait_until(SERVE_MS_MAX, SERVES, |world| {
            let has_entry =
                |at: &usize| !world.machines[*at].is_wrong && applied(world, *at) >= index;
            2 * (0..world.len()).filter(has_entry).count() > world.len()
        })
    }

    pub(super) fn wait_stopped(
        &mut self,
        members: &[usize],
        within_ms: u64,
        invariant: &'static str,
    ) -> Result<(), Violation> {
        let are_stopped = |world: &Self| members.iter().all(|at| world.machines[*at].is_outvoted);
        self.wait_until(within_ms, invariant, are_stopped)
    }

    pub(super) fn pass(&mut self, duration_ms: u64) -> Result<(), Violation> {
        (0..duration_ms / TURN_MS).try_for_each(|_| self.turn())
    }

    fn finish<T>(&mut self, future: impl Future<Output = T>) -> Result<T, Violation> {
        let mut future = pin!(future);
        // The replica answers each request by its deadline.
        loop {
            match poll(future.as_mut()) {
                Poll::Ready(output) => return Ok(output),
                Poll::Pending => self.turn()?,
            }
        }
    }

    fn wait_until(
        &mut self,
        within_ms: u64,
        invariant: &'static str,
        holds: impl Fn(&Self) -> bool,
    ) -> Result<(), Violation> {
        let deadline_ms = self.now_ms + within_ms;
        while !holds(self) {
            if self.now_ms >= deadline_ms {
                return Err(Violation::new(invariant, format!("not within {within_ms} ms")));
            }
            self.turn()?;
        }
        Ok(())
    }

    fn turn(&mut self) -> Result<(), Violation> {
        self.now_ms += TURN_MS;
        self.network.pass(1000 * TURN_MS);
        while let Some(packet) = self.network.take_arrived() {
            self.deliver(packet)?;
        }
        for at in 0..self.len() {
            self.exchange(at)?;
            match self.step(at) {
                Ok(()) => {}
                Err(RunError::Fatal(Fatal::Outvoted(difference))) if self.machines[at].may_exit => {
                    self.log(at, format_args!("is outvoted on {difference}"));
                    self.machines[at].is_outvoted = true;
                    self.kill(at);
                }
                Err(error) => return Err(failed(format!("{}: {error}", at + 1))),
            }
        }
        Ok(())
    }

    fn deliver(&mut self, Packet { from, to, content }: Packet) -> Result<(), Violation> {
        let sender = from.id as usize - 1;
        let at = to as usize - 1;
        let Machine { running, is_wrong, .. } = &mut self.machines[at];
        let Some(running) = running else { return Ok(()) };
        let handle = running.process.handle.clone();
        match content {
            Content::Raft(message) => {
                self.network.pass_lineage(from, &handle);
                handle.queue().push_message(match &self.mistake {
                    Some(mistake) => mistake.rewrite(*message, *is_wrong),
                    None => *message,
                });
            }
            Content::Question(question, reply) => {
                let answer = Box::pin(async move { handle.answer(question).await });
                running.answers.push((from.id, reply), answer);
            }
            // The asker may have exited.
            Content::Answer(answer, reply) => drop(reply.send(answer)),
            Content::State(capture) if self.is_running(from) => {
                let donor = self.handle(sender)?;
                self.send_state(&donor, &capture, at)?;
                donor.queue().push_event(Event::StateSent { to });
            }
            Content::State(_) | Content::Exit => {}
        }
        Ok(())
    }

    fn is_running(&self, caller: Caller) -> bool {
        let machine = &self.machines[caller.id as usize - 1];
        machine.running.is_some() && machine.member.caller() == caller
    }

    /// Does the work of a member's peer connections, and of its task that compares a state snapshot.
    fn exchange(&mut self, at: usize) -> Result<(), Violation> {
        let peer_ids = (1..=self.len() as u64).filter(|id| *id != at as u64 + 1);
        let Machine { member, running: Some(running), .. } = &mut self.machines[at] else {
            return Ok(());
        };
        let handle = running.process.handle.clone();
        let is_beat = self.now_ms % BEAT_MS == running.beat_ms;
        for id in peer_ids.filter(|_| is_beat) {
            let handle = handle.clone();
            running.fetches.push(id, Box::pin(async move { handle.fetch_digests(id).await }));
        }
        while running.fetches.is_ready() {
            running.fetches.poll_one(&mut self.rng);
        }
        while running.answers.is_ready() {
            if let Some(((to, reply), answer)) = running.answers.poll_one(&mut self.rng) {
                let content = Content::Answer(answer, reply);
                self.network.send(Packet { from: member.caller(), to, content });
            }
        }
        if running.doomed_read.as_mut().is_some_and(|read| poll(read.as_mut()).is_ready()) {
            let text = format!("{} has confirmed one", at + 1);
            return Err(Violation::new("a member with another history confirms no read", text));
        }
        if is_beat && let Some(check) = handle.copy_check() {
            self.compare_copy(&handle, &check);
        }
        Ok(())
    }

    fn compare_copy(&self, handle: &Handle, check: &CopyCheck) {
        let Some(own) = hash_keys(handle, check.revision) else { return };
        for &id in &check.peers {
            let peer = self.process(id as usize - 1);
            if let Some(theirs) = peer.and_then(|peer| hash_keys(&peer.handle, own.hash_revision))
                && theirs.compact_revision == own.compact_revision
            {
                handle
                    .queue()
                    .push_event(Event::CopyCompared { id, is_equal: theirs.hash == own.hash });
            }
        }
    }

    /// Gives each thread of a running member a turn.
    fn step(&mut self, at: usize) -> Result<(), RunError> {
        let Some(Running { process, .. }) = &mut self.machines[at].running else { return Ok(()) };
        match self.now_ms.is_multiple_of(TICK_MS) {
            true => process.tick(TICK_MS)?,
            false => process.owner_turn()?,
        }
        process.deliver_replies();
        process.flusher_step();
        process.prepare_segment();
        process.read_log().map(drop).map_err(|violation| RunError::Failed(format!("{violation:?}")))
    }
}

/// The disks of some members at one moment.
pub(super) struct Copies {
    members: Vec<(usize, Member)>,
    acknowledged: BTreeSet<Bytes>,
}

fn require_keys(process: &RunningMember, keys: &BTreeSet<Bytes>) -> Result<(), Violation> {
    let rows = inspect(process).map_err(failed)?.state.rows;
    match keys.iter().find(|key| rows.iter().all(|row| row.key != **key)) {
        Some(key) => Err(Violation::new("no acknowledged write is lost", format!("{key:?}"))),
        None => Ok(()),
    }
}

fn hash_keys(handle: &Handle, revision: i64) -> Option<HashResult> {
    let mut read = handle.view().hash_kv(revision).ok()?;
    std::iter::repeat_with(|| read.step(handle.rows().as_ref())).find_map(Result::transpose)?.ok()
}
