//! The scenario of slow disks. Each seed plays one situation in an otherwise healthy cluster, and checks how the members
//! react. Then the usual faults begin, while disks become slow and fast at random.
//!
//! All invariants of the [cluster scenario](super) hold throughout, and at most a minority may ever shed clients.

use quorate_logic::replica::{DiskReport, LogLimits};

use super::machine::Machine;
use super::run::{Run, position};
use super::situations::{IN_ORDER, SECOND_US, require};
use super::{Plan, REQUESTS_PER_SEED};
use crate::clients::latencies::Kind;
use crate::clients::tasks::Tasks;
use crate::invariants::Violation;
use crate::member::plan::MemberPlan;
use crate::node::faults::ProcessEnd;
use crate::runner::{Options, Scenario, SeedReport};
use quorate_seeds::Rng;

pub const SCENARIO: Scenario = Scenario { run_seed, possible: |_, _| false };

type Situation = fn(&mut Play) -> Result<(), Violation>;

/// The seeds take turns.
const SITUATIONS: [Situation; 4] =
    [Play::slow_leader, Play::slow_follower, Play::noise, Play::failure_and_recovery];

/// The time within which the cluster has to react to a slow disk, or to its recovery.
const REACTION_US: u64 = 15 * SECOND_US;
/// The time for which latencies are measured.
const MEASUREMENT_US: u64 = 8 * SECOND_US;
const FAST_SYNC_US: u64 = 1000;
/// A simulated put takes about 100 ms on fast disks, so only such syncs stand out.
pub(super) const SLOW_SYNCS_US: [u64; 3] = [200_000, 300_000, 450_000];
/// Each new segment costs several syncs. With smaller segments, a slow member would rotate many times in each turn. Its
/// next batch would be larger still, and its turns would grow to minutes. A real segment holds 64 MiB.
const SEGMENT_BYTES: u64 = 64 << 10;
/// A situation writes several times as many rows as the cluster scenario. With smaller steps, their compaction would
/// outlast the turns in which a healthy cluster has to settle.
const STEP: usize = 20;
/// The requests after which a slow follower has to lead.
const TRANSFERS_MAX: usize = 4;

/// Returns the settings of a member in this scenario, also of one that joins later.
pub(super) fn adapt(mut plan: MemberPlan) -> MemberPlan {
    plan.compares_disks = true;
    plan.store.segment_bytes = SEGMENT_BYTES;
    plan.step = STEP;
    plan
}

fn run_seed(seed: u64, options: &Options) -> SeedReport {
    let mut rng = Rng::new(seed);
    let mut plan = Plan::draw(&mut rng, options.members);
    let later_faults = std::mem::take(&mut plan.faults).with_slow_disks();
    let later_quality = std::mem::replace(&mut plan.quality, IN_ORDER);
    plan.traffic.clients = 4;
    plan.traffic.shape.weights = [40, 40, 5, 10, 2, 0];
    for member in &mut plan.members {
        member.compares_disks = true;
        // A slow follower that got state snapshots would restart all the time, and forget its rating.
        member.log = LogLimits::default();
    }
    let run = Run::new(plan, &mut rng, options.echo);
    let mut play = Play { run, slow_us: *rng.pick(&SLOW_SYNCS_US), load: Load::Light };
    let situation = SITUATIONS[(seed / 2) as usize % SITUATIONS.len()];
    let result = play.form().and_then(|()| situation(&mut play)).and_then(|()| {
        // The first transfer falls among the faults.
        play.make_slow(play.run.leader()?);
        play.pass(5 * SECOND_US)?;
        play.run.faults = later_faults;
        play.run.network.set_quality(later_quality);
        play.run.run(play.run.traffic.record.requests + REQUESTS_PER_SEED)
    });
    let disk_changes = play.run.disk_changes();
    play.run.traffic.record.report(result, disk_changes)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Load {
    Idle,
    Light,
    Heavy,
}

struct Play {
    run: Run,
    /// The time of a sync on a slow disk.
    slow_us: u64,
    load: Load,
}

/// The situations.
impl Play {
    fn slow_leader(&mut self) -> Result<(), Violation> {
        let slow = self.run.leader()?;
        let normal = self.measure_besides(slow)?;
        self.make_slow(slow);
        self.pass(REACTION_US)?;
        require(self.run.leader()? != slow, "a slow leader transfers the leadership")?;
        require(self.shedding() == [slow], "a slow member sheds clients")?;
        self.check_unaffected(slow, normal)?;
        require(self.transfers() == 1, "one slow disk causes one transfer")?;
        self.check_served(slow)
    }

    fn slow_follower(&mut self) -> Result<(), Violation> {
        let slow = self.run.follower()?;
        let normal = self.measure_besides(slow)?;
        self.make_slow(slow);
        self.check_unaffected(slow, normal)?;

        // Without writes all logs are equal, so only the disks distinguish the successors.
        self.load = Load::Idle;
        for _ in 0..4 {
            self.pass(2 * SECOND_US)?;
            self.transfer(None)?;
            require(self.run.leader()? != slow, "a slow follower is not handed the leadership")?;
        }

        // A requested leader is as one that has won an election.
        self.transfer_to_slow(slow)?;
        self.pass(REACTION_US)?;
        require(self.run.leader()? != slow, "a slow leader transfers the leadership")
    }

    fn noise(&mut self) -> Result<(), Violation> {
        let members = self.run.machines.len();
        for stalled in [self.run.leader()?, self.run.follower()?] {
            self.run.set_sync_us(stalled, SECOND_US);
            self.pass_calmly(SECOND_US)?;
            self.run.set_sync_us(stalled, FAST_SYNC_US);
            self.pass_calmly(2 * SECOND_US)?;
        }
        (0..members).for_each(|at| self.make_slow(at));
        self.pass_calmly(REACTION_US)?;
        self.make_all_fast();
        self.pass_calmly(3 * SECOND_US)?;
        for turn in 0..2 * members {
            self.make_all_fast();
            self.make_slow(turn % members);
            self.pass_calmly(5 * SECOND_US - 1)?;
        }
        (0..members).for_each(|at| self.run.set_sync_us(at, 30_000));
        self.load = Load::Heavy;
        self.pass_calmly(REACTION_US)?;
        self.load = Load::Light;
        self.make_all_fast();
        Ok(())
    }

    fn failure_and_recovery(&mut self) -> Result<(), Violation> {
        let slow = self.run.follower()?;
        self.make_slow(slow);
        self.pass(REACTION_US)?;
        require(self.shedding() == [slow], "a slow member sheds clients")?;

        // Members fail until each quorum needs the slow one.
        let members = self.run.machines.len();
        let failed: Vec<_> = (1..=(members - 1) / 2).map(|step| (slow + step) % members).collect();
        for at in &failed {
            self.run.end_process(*at, ProcessEnd::Killed);
            self.run.machines[*at].start_us = u64::MAX;
        }
        self.pass(4 * SECOND_US)?;
        require(self.shedding().is_empty(), "a member that each quorum needs does not shed")?;
        self.check_served(slow)?;
        failed.iter().for_each(|at| self.run.machines[*at].start_us = 0);
        self.pass(REACTION_US)?;
        require(self.shedding() == [slow], "a slow member sheds clients")?;
        require(self.run.leader()? != slow, "a slow leader transfers the leadership")?;

        // No client writes, so the members have to measure by themselves.
        self.load = Load::Idle;
        self.make_all_fast();
        self.pass(REACTION_US)?;
        require(
            !self.run.reports().any(|(_, own)| own.is_slow()),
            "a recovered member serves again",
        )
    }
}

/// The steps and checks of situations.
impl Play {
    /// Runs until all members vote and serve.
    fn form(&mut self) -> Result<(), Violation> {
        self.make_all_fast();
        while !self.run.is_formed() {
            require(self.run.now_us < 120 * SECOND_US, "a healthy cluster serves")?;
            self.pass(SECOND_US)?;
        }
        self.pass(2 * SECOND_US)
    }

    fn pass(&mut self, span_us: u64) -> Result<(), Violation> {
        let until_us = self.run.now_us + span_us;
        while self.run.now_us < until_us {
            let may_send = match self.load {
                Load::Idle => false,
                Load::Light => self.run.rng.one_in(6),
                Load::Heavy => true,
            };
            self.run.turn(may_send)?;
        }
        Ok(())
    }

    /// Lets time pass in which no member may react.
    fn pass_calmly(&mut self, span_us: u64) -> Result<(), Violation> {
        // A rating lasts for ten windows, so a check after each step of at most 5 s sees it.
        for _ in 0..3 {
            self.pass(span_us / 3)?;
            let is_calm =
                self.transfers() == 0 && !self.run.reports().any(|(_, own)| own.is_slow());
            require(is_calm, "noise causes no transfer and no shedding")?;
        }
        Ok(())
    }

    /// Returns the median times of puts and gets at all members but one.
    fn measure_besides(&mut self, besides: usize) -> Result<[u64; 2], Violation> {
        self.run.traffic.latencies.clear();
        self.pass(MEASUREMENT_US)?;
        let latencies = &self.run.traffic.latencies;
        let median = |kind| latencies.median_us(kind, |id| position(id) != besides);
        let medians = median(Kind::Put).zip(median(Kind::Get)).map(<[u64; 2]>::from);
        medians.ok_or_else(|| Violation::new("a healthy cluster serves", "no reply".to_owned()))
    }

    fn check_unaffected(&mut self, slow: usize, normal_us: [u64; 2]) -> Result<(), Violation> {
        let now_us = self.measure_besides(slow)?;
        let text = format!("puts and gets took {normal_us:?} µs, and now take {now_us:?} µs");
        self.run.traffic.record.trace.line(format_args!("{text}"));
        match now_us.iter().zip(normal_us).all(|(now_us, normal_us)| *now_us <= 2 * normal_us) {
            true => Ok(()),
            false => Err(Violation::new("a slow disk does not slow the other members", text)),
        }
    }

    fn check_served(&mut self, slow: usize) -> Result<(), Violation> {
        self.run.traffic.latencies.clear();
        self.pass(MEASUREMENT_US)?;
        if !self.has_served(slow) {
            // All its clients may wait for a compaction, which deletes only a few rows between two syncs here.
            let machine = &mut self.run.machines[slow];
            let process = machine.process.as_ref().expect("the slow member runs");
            self.run.traffic.send_read(process, &mut machine.node.calls)?;
            self.pass(MEASUREMENT_US)?;
        }
        require(self.has_served(slow), "a slow member serves its clients")
    }

    fn has_served(&self, at: usize) -> bool {
        let latencies = &self.run.traffic.latencies;
        let has_reply = |kind| latencies.median_us(kind, |id| position(id) == at).is_some();
        has_reply(Kind::Put) || has_reply(Kind::Get)
    }

    /// Asks the leader to transfer the leadership, as SIGTERM or `MoveLeader` do.
    fn transfer(&mut self, to: Option<usize>) -> Result<(), Violation> {
        let leader = self.run.machines[self.run.leader()?].process.as_ref().expect("a leader runs");
        let handle = leader.handle.clone();
        let to = to.map(|at| self.run.machines[at].id());
        let mut request = Tasks::default();
        request.push((), Box::pin(async move { handle.transfer_leader(to).await }));
        request.poll_one(&mut self.run.rng);
        self.pass(3 * SECOND_US)
    }

    /// Asks for a slow leader.
    ///
    /// A candidate syncs its vote before it asks for other votes. If its syncs outlast its election timeout, it gives up
    /// that term, as Raft allows. Only such a term without a leader excuses a request that had no effect.
    fn transfer_to_slow(&mut self, slow: usize) -> Result<(), Violation> {
        const INVARIANT: &str = "a slow follower leads on request";
        for _ in 0..TRANSFERS_MAX {
            let next_term = self.run.newest_term() + 1;
            self.transfer(Some(slow))?;
            if self.run.leader().is_ok_and(|leader| leader == slow) {
                return Ok(());
            }
            let has_campaigned = self.run.newest_term() >= next_term;
            require(has_campaigned && !self.run.agreement.had_leader(next_term), INVARIANT)?;
            self.pass(3 * SECOND_US)?;
        }
        require(false, INVARIANT)
    }

    fn shedding(&self) -> Vec<usize> {
        self.run.reports().filter(|(_, own)| own.is_shedding()).map(|(at, _)| at).collect()
    }

    fn transfers(&self) -> u64 {
        let processes = self.run.machines.iter().filter_map(|machine| machine.process.as_ref());
        processes.map(|process| process.handle.disks().transfers()).sum()
    }

    fn make_slow(&mut self, at: usize) {
        self.run.set_sync_us(at, self.slow_us);
    }

    fn make_all_fast(&mut self) {
        (0..self.run.machines.len()).for_each(|at| self.run.set_sync_us(at, FAST_SYNC_US));
    }
}

impl Run {
    pub(super) fn set_sync_us(&mut self, at: usize, sync_us: u64) {
        let machine = &self.machines[at];
        machine.node.disk().latency().set_sync_us(sync_us);
        self.traffic.record.trace.line(format_args!("{} syncs in {sync_us} µs", machine.id()));
    }

    /// Returns the position and the report of each member that compares its disk.
    fn reports(&self) -> impl Iterator<Item = (usize, DiskReport)> {
        let own = |machine: &Machine| machine.process.as_ref()?.handle.disks().own();
        self.machines.iter().enumerate().filter_map(move |(at, machine)| Some((at, own(machine)?)))
    }

    /// Lets a member fetch the reports of its connected peers, if that is due.
    pub(super) fn fetch_reports(&mut self, at: usize) {
        if !self.machines[at].is_fetch_due(self.now_us) {
            return;
        }
        let machine = &self.machines[at];
        let Some(process) = &machine.process else { return };
        for peer in self.machines.iter().filter(|peer| machine.is_connected(peer.id())) {
            if let Some(answering) = &peer.process {
                process.handle.take_quota_report(peer.id(), Some(answering.handle.quota_report()));
            }
        }
        for (other, report) in self.reports() {
            let peer = &self.machines[other];
            let answers = machine.is_connected(peer.id()) && peer.frozen_until_us.is_none();
            if answers && process.handle.disks().wants_report(peer.id()) {
                process.handle.disks().receive(peer.id(), report);
            }
        }
    }

    pub(super) fn check_minority_sheds(&self) -> Result<(), Violation> {
        let Some(newest) = self.agreement.newest() else { return Ok(()) };
        let voters = &newest.conf_state.voters;
        let sheds = |(at, own): &(usize, DiskReport)| {
            own.is_shedding() && voters.contains(&self.machines[*at].id())
        };
        let shedding = self.reports().filter(sheds).count();
        // A member learns of a removal a moment later, so one of two voters may still shed.
        require(shedding <= 1 || 2 * shedding <= voters.len(), "at most a minority sheds clients")
    }
}
