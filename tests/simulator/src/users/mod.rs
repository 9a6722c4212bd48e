//! The scenario of users: permissions are revoked while their holders write, read and watch at all members.
//!
//! Members crash, and links are cut or stalled. So requests reach members that have not heard of a revocation.
//! `clients` has the invariants.

pub(crate) mod clients;

use std::rc::Rc;
use std::task::{Context, Waker};

use quorate_logic::replica::{AutoCompaction, Event, LogLimits};
use quorate_storage::data_dir::USERS_LEVEL;

use self::clients::World;
use super::clients::tasks::Pending;
use super::fs::{DiskFault, SimFs};
use super::invariants::Violation;
use super::member::plan::MemberPlan;
use super::member::{Member, RunningMember, TICK_MS};
use super::network::{Content, Network, Packet, Quality, STALL_US_MAX};
use super::runner::{Options, Record, Scenario, SeedReport};
use quorate_seeds::Rng;

pub const SCENARIO: Scenario = Scenario { run_seed, possible: |_, _| false };

/// The simulated time of a run. Each turn takes a millisecond.
pub(crate) const RUN_MS: u64 = 30_000;
/// The time after the last fault in which all members have to serve.
const PROGRESS_MS: u64 = 20_000;
const FAULT_INTERVAL_MS: u64 = 1500;

/// A cluster whose clients are futures. The scenario of [locks](crate::locks) uses it too.
pub(crate) struct Run {
    members: Vec<(Member, Option<RunningMember>)>,
    /// The level of each member's last process, which its messages carry.
    levels: Vec<u32>,
    pub(crate) network: Network,
    pub(crate) world: Rc<World>,
    pub(crate) clients: Vec<Pending<()>>,
    has_faults: bool,
    rng: Rng,
    pub(crate) record: Record,
}

fn run_seed(seed: u64, options: &Options) -> SeedReport {
    let mut run = Run::new(seed, options);
    run.clients.splice(0..0, run.world.clients());
    let result =
        (0..RUN_MS).try_for_each(|now_ms| run.turn(now_ms)).and_then(|()| run.demand_progress());
    run.report(result)
}

impl Run {
    pub(crate) fn new(seed: u64, options: &Options) -> Self {
        let mut rng = Rng::new(seed);
        let quality = Quality {
            delay_us_max: *rng.pick(&[500, 20_000]),
            slow: *rng.pick(&[0, 5000]),
            loss: 0,
        };
        let network = Network::new(quality, rng.fork());
        let mut initial: Vec<u64> = (1..=options.members).collect();
        let member = |id| {
            let mut plan = MemberPlan {
                quota_bytes: None,
                auto_compaction: AutoCompaction::Off,
                ..MemberPlan::draw(&mut rng)
            };
            // Members keep their whole log, because this scenario sends no state snapshots.
            (plan.log, plan.store.segment_bytes) = (LogLimits::default(), 1 << 20);
            (
                Member::new(
                    (id, std::mem::take(&mut initial)),
                    SimFs::new(rng.next_u64()),
                    plan,
                    network.clone(),
                ),
                None,
            )
        };
        let members: Vec<_> = (1..=options.members).map(member).collect();
        let world = Rc::new(World::new(members.len(), Default::default(), rng.fork()));
        Self {
            levels: vec![0; members.len()],
            clients: vec![Box::pin(Rc::clone(&world).open_members())],
            has_faults: true,
            record: Record::new(options.echo),
            members,
            network,
            world,
            rng,
        }
    }

    pub(crate) fn report(self, result: Result<(), Violation>) -> SeedReport {
        let disk_changes = self.members.iter().map(|(member, _)| member.disk().changes_total());
        self.record.report(result, disk_changes.sum())
    }

    pub(crate) fn turn(&mut self, now_ms: u64) -> Result<(), Violation> {
        self.network.pass(1000);
        self.world.now_ms.set(now_ms);
        if self.has_faults && self.rng.one_in(FAULT_INTERVAL_MS) {
            self.inject();
        }
        while let Some(packet) = self.network.take_arrived() {
            self.deliver(packet);
        }
        for at in 0..self.members.len() {
            self.step(at, now_ms.is_multiple_of(TICK_MS))?;
        }
        let at = self.rng.index(self.clients.len());
        let polled = self.clients[at].as_mut().poll(&mut Context::from_waker(Waker::noop()));
        assert!(polled.is_pending(), "clients never end");
        self.world.check(&mut self.record)
    }

    pub(crate) fn end_faults(&mut self) {
        self.has_faults = false;
        self.network.repair();
        self.members.iter().for_each(|(member, _)| member.disk().clear_plan());
    }

    fn demand_progress(&mut self) -> Result<(), Violation> {
        self.end_faults();
        let mut probe = std::pin::pin!(Rc::clone(&self.world).probe());
        for now_ms in RUN_MS..RUN_MS + PROGRESS_MS {
            self.turn(now_ms)?;
            if probe.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready() {
                return Ok(());
            }
        }
        Err(Violation::new("a connected quorum serves", format!("not within {PROGRESS_MS} ms")))
    }

    fn inject(&mut self) {
        let [one, other] = [(); 2].map(|()| &self.members[self.rng.index(self.members.len())].0);
        self.network.repair();
        match self.rng.below(4) {
            0 => one
                .disk()
                .fail_at(one.disk().changes_total() + 1 + self.rng.below(20), DiskFault::Crash),
            1 => self.network.cut(one.id(), other.id()),
            _ => self.network.stall(one.id(), other.id(), self.rng.below(STALL_US_MAX)),
        }
    }

    fn deliver(&self, Packet { from, to, content }: Packet) {
        if let (Content::Raft(message), Some(process)) = (content, &self.members[to as usize - 1].1)
            && process.handle.level().raise(self.levels[from.id as usize - 1]).is_ok()
        {
            process.handle.queue().push_message(*message);
        }
    }

    /// Gives one thread of a member a turn.
    fn step(&mut self, at: usize, is_tick: bool) -> Result<(), Violation> {
        let (member, Some(process)) = &mut self.members[at] else {
            return if is_tick { self.start(at) } else { Ok(()) };
        };
        let (handle, mut failure) = (process.handle.clone(), None);
        match self.rng.below(8) {
            _ if is_tick => failure = process.tick(TICK_MS).err().map(|error| error.to_string()),
            0 | 1 => failure = process.owner_turn().err().map(|error| error.to_string()),
            2 | 3 => process.deliver_replies(),
            4 => drop(process.flusher_step()),
            5 => {
                failure = handle
                    .watches()
                    .hub()
                    .advance(handle.view(), handle.rows().as_ref())
                    .err()
                    .map(|error| error.to_string())
            }
            _ if process.needs_log_read() => drop(process.read_log()?),
            _ => process.prepare_segment(),
        }
        if handle.is_leader() {
            self.world.led_ms.borrow_mut().insert(member.id(), self.world.now_ms.get());
        }
        self.levels[at] = handle.level().get();
        if self.levels[at] < USERS_LEVEL && !handle.auth().is_pristine() {
            return Err(Violation::new(
                "users exist only at level 2",
                format!("member {}", member.id()),
            ));
        }
        self.crash_if_down(at, failure)
    }

    fn start(&mut self, at: usize) -> Result<(), Violation> {
        let ids = 1..=self.members.len() as u64;
        let (member, slot) = &mut self.members[at];
        let process = match member.start()? {
            Ok(process) => process,
            Err(exit) => return self.crash_if_down(at, Some(exit.text)),
        };
        for id in ids.filter(|id| *id != member.id()) {
            process.handle.queue().push_event(Event::PeerConnection { id, is_open: true });
        }
        self.world.set_process(at, Some((process.handle.clone(), member.services(&process))));
        *slot = Some(process);
        Ok(())
    }

    fn crash_if_down(&mut self, at: usize, failure: Option<String>) -> Result<(), Violation> {
        let (member, process) = &mut self.members[at];
        if !member.disk().is_down() {
            return failure.map_or(Ok(()), |text| {
                Err(Violation::new("a member exits only because of its disk", text))
            });
        }
        self.record.trace.line(format_args!("{} crashes", member.id()));
        self.record.restarts += 1;
        member.disk().crash(self.rng.next_u64());
        *process = None;
        self.world.set_process(at, None);
        Ok(())
    }
}
