//! The machines of the scenario: their starts, their requests to leave, and the writes that they acknowledge.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::path::Path;
use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use quorate_logic::replica::{
    AutoCompaction, Event, LeaveRequest, LogLimits, PeerData, PeerRound, PeerState, Stamp,
    SurvivorProcess, SurvivorWait, Verdict, rejoin_patience,
};
use quorate_member::runtime::handle::RequestError;
use quorate_proto::etcdserverpb::{InternalRaftRequest, PutRequest};
use quorate_proto::targets::RESTORED_REVISIONS;
use quorate_storage::data_dir::DataDir;
use quorate_storage::wal::Wal;

use crate::clients::tasks::Pending;
use crate::fs::{DiskFault, SimFs};
use crate::history::StoredState;
use crate::invariants::Violation;
use crate::member::inspect::inspect;
use crate::member::plan::MemberPlan;
use crate::member::{CLUSTER_ID, DATA_DIR, Member, RunningMember, TICK_MS};
use crate::network::{Content, Network, Packet, Quality};
use crate::runner::{Options, Record, SeedReport};
use quorate_seeds::Rng;

const TURN_MS: u64 = 25;
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);
/// The time between two reads of the file by a running member.
const WATCH_MS: u64 = 1000;
/// The longest pause of a supervisor before it restarts a process.
const RESTART_MS_MAX: u64 = 2000;

/// The way in which a machine starts its member.
#[derive(Clone, Copy, Debug)]
pub(super) struct Boot {
    pub(super) silent_ms: u64,
    /// The time in which each process responds that it is starting.
    pub(super) starting_ms: u64,
    /// The processes that crash at the end of that time.
    pub(super) crashes: u64,
    pub(super) data: PeerData,
}

impl Boot {
    pub(super) const QUICK: Self =
        Self { silent_ms: 0, starting_ms: 0, crashes: 0, data: PeerData::Cluster(CLUSTER_ID) };
}

/// A power failure within the start in which a member leaves its cluster.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cut {
    /// The number of the disk operation within that start, from 1.
    pub(super) operation: u64,
    /// Decides which unsynced data is lost.
    pub(super) way: u64,
}

enum Phase {
    Off,
    /// The process responds from `since_ms` on.
    Starting {
        since_ms: u64,
        boot: Boot,
        wait: Option<Box<SurvivorWait>>,
    },
    Running(Box<RunningMember>),
}

struct Machine {
    member: Member,
    cluster_id: u64,
    process_id: u64,
    phase: Phase,
    /// The file `recover`, if it names this member and the first cluster.
    request: Option<Stamp>,
    /// The request that the running member has read, and its read round.
    review: Option<(LeaveRequest, Pending<Result<(), RequestError>>)>,
    /// The time at which the running process has rejoined with an open request.
    rejoined_ms: Option<u64>,
    /// False in the start that follows a rejoin without a quorum.
    may_rejoin: bool,
}

pub(super) struct World {
    machines: Vec<Machine>,
    network: Network,
    now_ms: u64,
    processes: u64,
    /// Until this time, the members get no Raft messages, but still respond to a survivor.
    split_until_ms: u64,
    acknowledged: BTreeSet<Bytes>,
    /// The cluster that has acknowledged writes since the last real loss.
    serving_cluster: Option<u64>,
    /// The highest revision that the first cluster has acknowledged.
    first_cluster_revision: i64,
    pub(super) cut: Option<Cut>,
    /// The disk operations of the last start in which a member has left its cluster.
    pub(super) leaving_operations: u64,
    rng: Rng,
    record: Record,
}

fn failed(error: impl Display) -> Violation {
    Violation::new("a member exits only because of its disk", error.to_string())
}

/// Returns whether a leader could send its whole log to a member that joins, instead of a state snapshot.
fn has_first_entry(disk: &SimFs) -> bool {
    let log = Wal::salvage(&disk.shared(), &Path::new(DATA_DIR).join("member/wal"), 0);
    // A salvage takes the end of the simulator's small segments for damage, but has read all entries by then.
    log.is_ok_and(|log| log.entries.first().is_some_and(|entry| entry.index == 1))
}

fn poll<T>(future: std::pin::Pin<&mut (impl Future<Output = T> + ?Sized)>) -> Poll<T> {
    future.poll(&mut Context::from_waker(Waker::noop()))
}

impl World {
    pub(super) fn new(options: &Options, mut rng: Rng) -> Self {
        let quality = Quality { delay_us_max: *rng.pick(&[500, 50_000]), slow: 0, loss: 0 };
        let network = Network::new(quality, rng.fork());
        let mut initial: Vec<u64> = (1..=options.members).collect();
        let machine = |id| {
            let mut plan = MemberPlan {
                quota_bytes: None,
                auto_compaction: AutoCompaction::Off,
                // Members keep their whole log, because this scenario sends no state snapshots.
                log: LogLimits::default(),
                ..MemberPlan::draw(&mut rng)
            };
            plan.store.segment_bytes = 256 << 10;
            let (place, disk) = ((id, std::mem::take(&mut initial)), SimFs::new(rng.next_u64()));
            Machine {
                member: Member::new(place, disk, plan, network.clone()),
                cluster_id: CLUSTER_ID,
                process_id: 0,
                phase: Phase::Off,
                request: None,
                review: None,
                rejoined_ms: None,
                may_rejoin: true,
            }
        };
        Self {
            machines: (1..=options.members).map(machine).collect(),
            network,
            now_ms: 0,
            processes: 0,
            split_until_ms: 0,
            acknowledged: BTreeSet::new(),
            serving_cluster: None,
            first_cluster_revision: 0,
            cut: None,
            leaving_operations: 0,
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

    /// Starts all members, and waits until each of them knows that all vote.
    pub(super) fn form(&mut self, within_ms: u64) -> Result<(), Violation> {
        let members = self.len();
        (0..members).for_each(|at| self.boot(at, Boot::QUICK));
        let is_formed = |machine: &Machine| {
            machine.process().is_some_and(|process| process.conf_state().voters.len() == members)
        };
        while !self.machines.iter().all(is_formed) {
            if self.now_ms > within_ms {
                return Err(Violation::new(
                    "a healthy cluster serves",
                    "it does not form".to_owned(),
                ));
            }
            self.turn()?;
        }
        Ok(())
    }

    pub(super) fn boot(&mut self, at: usize, boot: Boot) {
        self.log(at, format_args!("boots: {boot:?}"));
        self.processes += 1;
        self.record.restarts += 1;
        let machine = &mut self.machines[at];
        machine.process_id = self.processes;
        machine.rejoined_ms = None;
        machine.may_rejoin = true;
        machine.phase =
            Phase::Starting { since_ms: self.now_ms + boot.silent_ms, boot, wait: None };
    }

    pub(super) fn cut_power(&mut self, at: usize) {
        self.log(at, "loses power");
        let machine = &mut self.machines[at];
        machine.member.disk().crash(self.rng.next_u64());
        (machine.phase, machine.review) = (Phase::Off, None);
    }

    pub(super) fn set_request(&mut self, at: usize, request: Option<Stamp>) {
        self.log(at, format_args!("has the request {request:?}"));
        self.machines[at].request = request;
    }

    /// Drops all Raft messages for a time, as stale DNS records do.
    pub(super) fn split(&mut self, duration_ms: u64) {
        self.split_until_ms = self.now_ms.saturating_add(duration_ms);
    }

    /// Allows another cluster from now on, because the majority is lost for good.
    pub(super) fn accept_new_cluster(&mut self) {
        self.serving_cluster = None;
    }

    /// Puts a key that only the members have which the scenario is about to lose.
    pub(super) fn write_in_vain(&mut self, at: usize, within_ms: u64) -> Result<(), Violation> {
        let kept = self.acknowledged.clone();
        self.write(at, within_ms, "a majority that is back serves")?;
        self.acknowledged = kept;
        Ok(())
    }

    pub(super) fn pass(&mut self, duration_ms: u64) -> Result<(), Violation> {
        (0..duration_ms / TURN_MS).try_for_each(|_| self.turn())
    }

    /// Puts new keys through a member until it acknowledges one. A timeout breaks the invariant `in_time`.
    pub(super) fn write(
        &mut self,
        at: usize,
        within_ms: u64,
        in_time: &'static str,
    ) -> Result<(), Violation> {
        let deadline_ms = self.now_ms + within_ms;
        while self.now_ms < deadline_ms {
            self.turn()?;
            let Some(process) = self.machines[at].process() else { continue };
            let handle = process.handle.clone();
            self.record.requests += 1;
            let key = Bytes::from(format!("key {}", self.record.requests));
            let put = Some(PutRequest { key: key.clone(), ..PutRequest::default() });
            let command = InternalRaftRequest { put, ..InternalRaftRequest::default() };
            let mut proposed = pin!(handle.propose(command.encode_to_vec().into()));
            while self.now_ms < deadline_ms {
                match poll(proposed.as_mut()) {
                    Poll::Ready(Ok(committed)) if committed.result.is_ok() => {
                        return self.acknowledge(at, key);
                    }
                    Poll::Ready(_) => break,
                    Poll::Pending => self.turn()?,
                }
            }
        }
        Err(Violation::new(in_time, format!("{} takes no write within {within_ms} ms", at + 1)))
    }

    fn acknowledge(&mut self, at: usize, key: Bytes) -> Result<(), Violation> {
        let cluster_id = self.machines[at].cluster_id;
        self.log(at, format_args!("acknowledges {key:?} in cluster {cluster_id:x}"));
        self.acknowledged.insert(key);
        let process = self.machines[at].process().expect("the member has just replied");
        let state = inspect(process).map_err(failed)?.state;
        let is_lost = |key: &&Bytes| state.rows.iter().all(|row| row.key != **key);
        if let Some(key) = self.acknowledged.iter().find(is_lost) {
            let text = format!("{} lacks {key:?}", at + 1);
            return Err(Violation::new("no acknowledged write is lost", text));
        }
        let first = *self.serving_cluster.get_or_insert(cluster_id);
        if first != cluster_id {
            let text =
                format!("the majority of {first:x} is back, but {cluster_id:x} takes writes");
            return Err(Violation::new("there is one cluster", text));
        }
        self.check_revisions(at, &state)
    }

    /// Compares the revisions of a member with the model, in which each revision puts a new key.
    fn check_revisions(&mut self, at: usize, state: &StoredState) -> Result<(), Violation> {
        let Machine { member, cluster_id, .. } = &self.machines[at];
        let StoredState { current_revision, compact_revision, .. } = *state;
        let has_left = *cluster_id != CLUSTER_ID;
        if !has_left {
            self.first_cluster_revision = self.first_cluster_revision.max(current_revision);
        }
        let is_bumped = has_left && self.len() > 1;
        let bump = if is_bumped { RESTORED_REVISIONS.into() } else { 0 };
        let expected = 1 + state.rows.len() as i64 + bump;
        let lets_old_watch_resume =
            is_bumped && compact_revision <= self.first_cluster_revision + 1;
        if current_revision != expected || lets_old_watch_resume {
            let text = format!(
                "{} has the revisions {compact_revision} to {current_revision}, but should end at {expected}",
                at + 1
            );
            return Err(Violation::new("a survivor bumps its revision once", text));
        }
        let saved = Path::new(DATA_DIR).join(format!("before-recovery-{cluster_id:x}.db"));
        if member.disk().files().contains_key(&saved) != is_bumped {
            let text = format!("{} has the files {:?}", at + 1, member.disk().files().keys());
            return Err(Violation::new("a survivor saves the history that it drops", text));
        }
        if is_bumped && has_first_entry(member.disk()) {
            let text = format!("the WAL of {} still begins with entry 1", at + 1);
            return Err(Violation::new("no member can replay the log from before a bump", text));
        }
        Ok(())
    }

    fn turn(&mut self) -> Result<(), Violation> {
        self.now_ms += TURN_MS;
        self.network.pass(1000 * TURN_MS);
        while let Some(Packet { from, to, content }) = self.network.take_arrived() {
            let [sender, receiver] = [from.id, to].map(|id| &self.machines[id as usize - 1]);
            if let (Content::Raft(message), Some(process)) = (content, receiver.process())
                && sender.cluster_id == receiver.cluster_id
                && self.now_ms >= self.split_until_ms
            {
                process.handle.queue().push_message(*message);
            }
        }
        for at in 0..self.len() {
            self.machines[at].step(self.now_ms)?;
            if self.now_ms.is_multiple_of(TICK_MS) {
                self.end_rejoin(at)?;
                self.continue_start(at)?;
            }
        }
        Ok(())
    }

    /// Restarts a member that has rejoined, and has found no quorum in time.
    fn end_rejoin(&mut self, at: usize) -> Result<(), Violation> {
        let machine = &self.machines[at];
        let waited = machine.rejoined_ms.map(|since| Duration::from_millis(self.now_ms - since));
        let is_overdue = waited >= Some(rejoin_patience(ELECTION_TIMEOUT));
        if is_overdue
            && machine.process().is_some()
            && matches!(machine.read_request()?, LeaveRequest::Open(_))
        {
            self.cut_power(at);
            self.boot(at, Boot::QUICK);
            self.machines[at].may_rejoin = false;
        }
        Ok(())
    }

    /// Lets a starting process crash, ask its peers, or begin to run.
    fn continue_start(&mut self, at: usize) -> Result<(), Violation> {
        let Phase::Starting { since_ms, boot, .. } = self.machines[at].phase else { return Ok(()) };
        if self.now_ms < since_ms.saturating_add(boot.starting_ms) {
            return Ok(());
        }
        if let Some(crashes) = boot.crashes.checked_sub(1) {
            let silent_ms = self.rng.between(0, RESTART_MS_MAX);
            self.boot(at, Boot { silent_ms, crashes, ..boot });
            return Ok(());
        }
        let LeaveRequest::Open(name) = self.machines[at].read_request()? else {
            return self.start(at);
        };
        let state = |machine: &Machine| {
            Some((machine.member.id().to_string(), machine.state(self.now_ms)?))
        };
        let round = PeerRound {
            states: self.machines.iter().filter_map(state).collect(),
            // `--join` names only one member, and the stored list names the others.
            joined: ["1".to_owned()].into(),
            listed: (1..=self.len() as u64).map(|id| (id, id.to_string())).collect(),
            ..PeerRound::default()
        };
        let machine = &mut self.machines[at];
        let own = SurvivorProcess {
            cluster_id: CLUSTER_ID,
            member_id: machine.member.id(),
            process_id: machine.process_id,
            may_rejoin: machine.may_rejoin,
        };
        let Phase::Starting { wait, .. } = &mut machine.phase else {
            unreachable!("the process is still starting")
        };
        let wait = wait.get_or_insert_with(|| Box::new(SurvivorWait::new(own, ELECTION_TIMEOUT)));
        let now = Duration::from_millis(self.now_ms - since_ms);
        match wait.decide(now, now, &round) {
            Verdict::Stay => machine.spend(&name)?,
            Verdict::Rejoin(_) => machine.rejoined_ms = Some(self.now_ms),
            Verdict::Leave => return self.leave(at),
            _ => return Ok(()),
        }
        self.start(at)
    }

    /// Starts a member in a new cluster. After the planned power failure, the next start must finish the recovery.
    fn leave(&mut self, at: usize) -> Result<(), Violation> {
        let Machine { member, cluster_id, .. } = &mut self.machines[at];
        *cluster_id += 1;
        let disk = member.disk().clone();
        let before = disk.changes_total();
        if let Some(Cut { operation, way }) = self.cut.take() {
            disk.fail_at(before + operation, DiskFault::Crash);
            let started = member.start_in(*cluster_id)?;
            self.record.was_cut = disk.is_down();
            if let (Err(exit), false) = (&started, disk.is_down()) {
                return Err(failed(&exit.text));
            }
            disk.crash(way);
            disk.clear_plan();
            drop(started);
            self.log(at, format_args!("loses power in operation {operation} of its recovery"));
        }
        self.start(at)?;
        self.leaving_operations = disk.changes_total() - before;
        Ok(())
    }

    fn start(&mut self, at: usize) -> Result<(), Violation> {
        let (ids, cluster_id) = (1..=self.len() as u64, self.machines[at].cluster_id);
        self.log(at, format_args!("runs in cluster {cluster_id:x}"));
        let Machine { member, phase, .. } = &mut self.machines[at];
        let process = member.start_in(cluster_id)?.map_err(|exit| failed(exit.text))?;
        for id in ids.filter(|id| *id != member.id()) {
            process.handle.queue().push_event(Event::PeerConnection { id, is_open: true });
        }
        *phase = Phase::Running(Box::new(process));
        Ok(())
    }
}

impl Machine {
    fn process(&self) -> Option<&RunningMember> {
        if let Phase::Running(process) = &self.phase { Some(process) } else { None }
    }

    /// Returns the response to a survivor.
    fn state(&self, now_ms: u64) -> Option<PeerState> {
        let Self { cluster_id, process_id, .. } = *self;
        match &self.phase {
            Phase::Off => None,
            Phase::Starting { since_ms, .. } if now_ms < *since_ms => None,
            Phase::Starting { boot, .. } => {
                Some(PeerState::Starting { process_id: Some(process_id), data: boot.data })
            }
            Phase::Running(process) => {
                let has_leader = process.published().raft.leader_id != 0;
                let member_id = self.member.id();
                let voters = process.conf_state().voters.clone();
                Some(PeerState::Running { process_id, cluster_id, member_id, has_leader, voters })
            }
        }
    }

    /// Gives each thread of a running member a turn.
    fn step(&mut self, now_ms: u64) -> Result<(), Violation> {
        let Phase::Running(process) = &mut self.phase else { return Ok(()) };
        match now_ms.is_multiple_of(TICK_MS) {
            true => process.tick(TICK_MS).map_err(failed)?,
            false => process.owner_turn().map_err(failed)?,
        }
        process.deliver_replies();
        process.flusher_step();
        process.prepare_segment();
        process.read_log()?;
        let handle = process.handle.clone();
        let is_only_voter = process.published().raft.is_only_voter;

        // The member spends an open request after a read round, as the server does.
        if self.review.is_none() && now_ms.is_multiple_of(WATCH_MS) {
            let request = self.read_request()?;
            if matches!(request, LeaveRequest::Open(_)) {
                self.review = Some((request, Box::pin(async move { handle.linearize().await })));
            }
        }
        let Some((request, mut round)) = self.review.take() else { return Ok(()) };
        match (poll(round.as_mut()), request.refuted_by_quorum(is_only_voter)) {
            (Poll::Ready(Ok(())), Some(name)) => self.spend(name)?,
            (Poll::Ready(_), _) => {}
            (Poll::Pending, _) => self.review = Some((request, round)),
        }
        Ok(())
    }

    fn read_request(&self) -> Result<LeaveRequest, Violation> {
        let spent = DataDir::spent_requests(&self.member.disk().shared(), Path::new(DATA_DIR));
        let stamp = self.request.filter(|_| self.cluster_id == CLUSTER_ID);
        let request = LeaveRequest::new(self.cluster_id, stamp, &spent.map_err(failed)?);
        if request == LeaveRequest::Absent {
            let withdrawn = LeaveRequest::forgotten_at_withdrawal(self.cluster_id);
            let fs = self.member.disk().shared();
            DataDir::forget_requests(&fs, Path::new(DATA_DIR), |name| name == withdrawn)
                .map_err(failed)?;
        }
        Ok(request)
    }

    fn spend(&self, name: &str) -> Result<(), Violation> {
        let fs = self.member.disk().shared();
        DataDir::spend_request(&fs, Path::new(DATA_DIR), name).map_err(failed)
    }
}
