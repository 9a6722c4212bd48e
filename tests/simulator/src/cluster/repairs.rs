//! The scenario of damaged state stores. Pages change under running and stopped members, beside crashes and cut links.
//!
//! All invariants of the [cluster scenario](super) hold, so no client gets other data. Only a member that the scenario has
//! damaged may report damage. Members that restart for a repair leave a quorum, and in the end all are repaired.
//!
//! Half of the seeds damage a minority. The others damage all members but one, and keep whole WALs: a repair fails by design
//! if the only donor is behind the oldest segment.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use quorate_server::logic::replica::Capture;
use quorate_server::member::runtime::RecoverError;
use quorate_server::member::runtime::handle::{Handle, RequestError};
use quorate_server::member::runtime::repair::{Installation, Marker, StoreReport};
use quorate_server::storage::data_dir::FIRST_LEVEL;
use quorate_server::storage::state::{StateReceiver, StateSource};

use super::run::Run;
use super::transfer::{next_part, receiver_in};
use super::{Plan, REQUESTS_PER_SEED};
use crate::clients::tasks::Tasks;
use crate::coverage::{Activity, Fault};
use crate::fs::{Damage, DiskFault};
use crate::invariants::Violation;
use crate::member::STORE_PATH;
use crate::node::faults::ProcessEnd;
use crate::runner::{Options, Scenario, SeedReport, run_abortable};
use quorate_seeds::Rng;

pub const SCENARIO: Scenario = Scenario { run_seed, possible };

/// The reason for the repair of a member that has noticed nothing.
const FORCED: &str = "forced";
/// The most turns in which the cluster forms.
const FORMING_TURNS_MAX: u64 = 60_000;
/// The time between two leadership transfers of a damaged leader.
const TRANSFER_INTERVAL_US: u64 = 5_000_000;

fn possible(fault: Fault, activity: Activity) -> bool {
    match activity {
        Activity::Repair => matches!(fault, Fault::Crash | Fault::Kill),
        Activity::Lead
        | Activity::Follow
        | Activity::Elect
        | Activity::Lag
        | Activity::Recovery => fault == Fault::Damage,
        _ => false,
    }
}

fn run_seed(seed: u64, options: &Options) -> SeedReport {
    let options = *options;
    run_abortable(seed, move || play(seed, &options))
}

fn play(seed: u64, options: &Options) -> SeedReport {
    let mut rng = Rng::new(seed);
    let mut plan = Plan::draw(&mut rng, options.members);
    let hits_majority = rng.percent(50);
    let mut faults = std::mem::take(&mut plan.faults).with_damage();
    // A full disk would shorten the WAL.
    faults.disks &= !hits_majority;
    plan.traffic.shape.value_bytes_max = *rng.pick(&[300, 1500]);
    for member in plan.members.iter_mut().filter(|_| hits_majority) {
        member.store.segments_max = 0;
    }
    let others = plan.members.len() - 1;
    let mut run = Run::new(plan, &mut rng, options.echo);
    let result = run.form().and_then(|()| {
        run.faults = faults;
        run.repairs.damaged_max = if hits_majority { others } else { others / 2 };
        run.run(REQUESTS_PER_SEED)
    });
    let disk_changes = run.disk_changes();
    run.traffic.record.report(result, disk_changes)
}

/// The repairs of a run, by the positions of the machines.
#[derive(Default)]
pub(super) struct Repairs {
    /// The most members that are damaged at once; 0 in other scenarios.
    pub(super) damaged_max: usize,
    /// The round of each running member that has found damage: the peers that it has asked, with their reports.
    rounds: BTreeMap<usize, BTreeMap<u64, Option<StoreReport>>>,
    /// The members that have left in their turn, and are not ready again.
    away: BTreeSet<usize>,
    pulls: BTreeMap<usize, Pull>,
    next_transfer_us: u64,
}

/// A start that needs a state. The numbers are the position of the donor.
enum Pull {
    Searching,
    Asking(usize, Tasks<(), Result<Capture, RequestError>>),
    Receiving(usize, Box<(StateSource, StateReceiver, Installation)>),
    /// The member starts with the store that it has.
    Ended,
}

impl Repairs {
    /// Forgets the round of a member that has exited, and ends its donations.
    pub(super) fn process_ended(&mut self, at: usize) {
        self.rounds.remove(&at);
        for pull in self.pulls.values_mut() {
            if matches!(pull, Pull::Asking(donor, _) | Pull::Receiving(donor, _) if *donor == at) {
                *pull = Pull::Ended;
            }
        }
    }
}

impl Run {
    /// Runs until all members vote, and have flushed the state with which the last one has joined.
    fn form(&mut self) -> Result<(), Violation> {
        for _ in 0..FORMING_TURNS_MAX {
            let voters = self.agreement.newest().map_or(0, |state| state.conf_state.voters.len());
            if voters == self.machines.len() {
                self.settle()?;
                return (0..voters).try_for_each(|at| self.stop(at));
            }
            self.turn(false)?;
        }
        Err(Violation::new("a healthy cluster serves", "it does not form".to_owned()))
    }

    pub(super) fn damage_store(&mut self, at: usize, role: Activity) {
        let damaged = self.machines.iter().filter(|machine| machine.node.is_damaged()).count();
        let machine = &mut self.machines[at];
        if machine.node.is_damaged() {
            // The damage may have hit a free page. The repair lets the member take further damage.
            if let Some(process) = machine.process.as_ref().filter(|_| self.rng.percent(30)) {
                process.handle.report_damage(FORCED);
            }
            return;
        }
        if damaged == self.repairs.damaged_max {
            return;
        }
        let disk = machine.node.disk();
        let pages = disk.written_pages(Path::new(STORE_PATH));
        let page = *self.rng.pick(&pages);
        let damage = match self.rng.below(8) {
            // The count of a page is in its third byte.
            0 | 1 => Damage::Bit(16 + self.rng.index(4)),
            2 => Damage::Bit(self.rng.index(8 * 1024)),
            3 => Damage::Zeros(*self.rng.pick(&[512, 4096])),
            4 | 5 => Damage::Former,
            6 => Damage::CopyOf(*self.rng.pick(&pages)),
            _ => Damage::Unreadable,
        };
        disk.damage(Path::new(STORE_PATH), page, damage);
        machine.node.set_damaged(true);
        machine.process.iter().for_each(|process| process.handle.enable_repairs());
        let record = &mut self.traffic.record;
        record.damages.pages += 1;
        record.coverage.hit(Fault::Damage, role);
        record.trace.line(format_args!("{} page {page} of the store: {damage:?}", machine.id()));
    }

    /// Lets a running member scrub, or ask a peer for its report. The member may then leave for its repair.
    pub(super) fn monitor(&mut self, at: usize) -> Result<(), Violation> {
        let machine = &mut self.machines[at];
        let own_id = machine.id();
        let Some(process) = &mut machine.process else { return Ok(()) };
        if machine.is_ready {
            self.repairs.away.remove(&at);
        }
        let handle = process.handle.clone();
        let Some(damage) = handle.damage() else {
            return if self.rng.one_in(40) { machine.node.scrub(process, false) } else { Ok(()) };
        };
        let Some(round) = self.repairs.rounds.get_mut(&at) else {
            self.traffic.record.trace.line(format_args!("{own_id} finds: {damage}"));
            machine.node.mark(damage);
            self.repairs.rounds.insert(at, BTreeMap::new());
            return Ok(());
        };
        if let Some(peer) =
            self.machines.iter().find(|it| it.id() != own_id && !round.contains_key(&it.id()))
        {
            let process = peer.process.as_ref().filter(|_| peer.is_connected(own_id));
            round.insert(peer.id(), process.map(|process| process.handle.store_report()));
            return Ok(());
        }

        let reports = std::mem::take(round).into_iter().filter_map(|(id, it)| Some((id, it?)));
        let reports = reports.collect();
        if !handle.take_reports(&reports, true) {
            self.transfer_to_intact(handle, &reports);
            return Ok(());
        }
        self.machines[at].node.mark(damage);
        self.end_process(at, ProcessEnd::Killed);
        self.repairs.away.retain(|other| !self.machines[*other].is_ready);
        self.repairs.away.insert(at);
        if 2 * self.repairs.away.len() >= self.machines.len() {
            return Err(Violation::new(
                "repairs leave a quorum",
                format!("{:?}", self.repairs.away),
            ));
        }
        Ok(())
    }

    /// Lets a damaged leader hand over, as the server does. It leads on while faults last, which is the worse case.
    fn transfer_to_intact(&mut self, handle: Handle, reports: &BTreeMap<u64, StoreReport>) {
        let is_due = self.faults.one_in.is_none() && self.now_us >= self.repairs.next_transfer_us;
        let intact = reports.iter().filter(|(_, it)| it.is_serving && !it.is_damaged);
        let intact: Vec<u64> = intact.map(|(id, _)| *id).collect();
        if !is_due || !handle.is_leader() || intact.is_empty() {
            return;
        }
        self.repairs.next_transfer_us = self.now_us + TRANSFER_INTERVAL_US;
        let to = *self.rng.pick(&intact);
        let mut request = Tasks::default();
        request.push((), Box::pin(async move { handle.transfer_leader(Some(to)).await }));
        request.poll_one(&mut self.rng);
    }

    /// Takes the next step in the start of a damaged member, as the server does.
    pub(super) fn start_damaged(&mut self, at: usize) -> Result<(), Violation> {
        let pull = self.repairs.pulls.remove(&at);
        if matches!(pull, None | Some(Pull::Ended)) {
            self.start(at)?;
            let machine = &mut self.machines[at];
            let damage = machine.node.marked_damage();
            let is_marked = machine.process.is_some() && damage.is_some();
            if pull.is_none() && (is_marked || machine.node.member.needs_repair()) {
                machine.end(ProcessEnd::Killed, self.now_us, &mut self.traffic);
                self.repairs.pulls.insert(at, Pull::Searching);
            } else if let Some(process) = &machine.process {
                process.handle.enable_repairs();
                damage.iter().for_each(|damage| process.handle.report_damage(damage));
            }
            return Ok(());
        }

        let next = pull.map_or(Ok(None), |pull| self.advance_pull(at, pull));
        let machine = &mut self.machines[at];
        if machine.node.check_repair_step(next.as_ref().err(), &mut self.traffic.record)? {
            self.repairs.pulls.extend(next.ok().flatten().map(|pull| (at, pull)));
        } else {
            machine.end(ProcessEnd::Exited, self.now_us, &mut self.traffic);
        }
        Ok(())
    }

    /// Returns `None` after the repair.
    fn advance_pull(&mut self, at: usize, pull: Pull) -> Result<Option<Pull>, RecoverError> {
        let setup = self.machines[at].node.member.setup();
        let next = match pull {
            Pull::Searching => self.ask_donor(at),
            Pull::Asking(donor, mut asked) => match asked.poll_one(&mut self.rng) {
                None => Some(Pull::Asking(donor, asked)),
                Some(((), Err(_))) => None,
                Some(((), Ok(Capture { history, inventory }))) => {
                    let process = self.machines[donor].process.as_ref().expect("a donor runs");
                    let source =
                        StateSource::new(&history, &inventory, process.handle.rows().clone());
                    Installation::begin(&setup, source.head())?.and_then(|installation| {
                        let node = &self.machines[at].node;
                        let receiver =
                            receiver_in(node, installation.data_dir(), source.head()).ok()?;
                        Some(Pull::Receiving(donor, Box::new((source, receiver, installation))))
                    })
                }
            },
            Pull::Receiving(donor, mut parts) => {
                match next_part(&mut parts.0, &self.machines[donor]) {
                    Ok(Some(part)) => {
                        parts.1.append(&part).ok().map(|()| Pull::Receiving(donor, parts))
                    }
                    Ok(None) => return self.install(at, *parts),
                    Err(_) => None,
                }
            }
            Pull::Ended => None,
        };
        Ok(next.or(Some(Pull::Ended)))
    }

    fn ask_donor(&mut self, at: usize) -> Option<Pull> {
        let own_id = self.machines[at].id();
        let first = self.rng.index(self.machines.len());
        (first..self.machines.len()).chain(0..first).find_map(|donor| {
            let machine = &self.machines[donor];
            let handle = machine.process.as_ref()?.handle.clone();
            let is_cut = self.network.is_cut(own_id, machine.id());
            let can_donate = handle.store_report().can_donate && !is_cut;
            let mut asked = Tasks::default();
            asked.push((), Box::pin(async move { handle.capture().await }));
            can_donate.then_some(Pull::Asking(donor, asked))
        })
    }

    fn install(
        &mut self,
        at: usize,
        (source, receiver, installation): (StateSource, StateReceiver, Installation),
    ) -> Result<Option<Pull>, RecoverError> {
        let node = &mut self.machines[at].node;
        if receiver.finish().is_err() {
            return Ok(Some(Pull::Ended));
        }
        if self.faults.one_in.is_some() && self.rng.percent(40) {
            let number = node.disk().changes_total() + self.rng.between(1, 18);
            node.disk().fail_at(number, *self.rng.pick(&[DiskFault::Crash, DiskFault::Kill]));
        }
        let is_noticed = node.marked_damage().as_deref() != Some(FORCED);
        node.state_received();
        installation.finish(FIRST_LEVEL)?;
        Marker::repaired(0).write(&node.member.setup())?;
        node.set_damaged(false);
        let record = &mut self.traffic.record;
        record.damages.noticed += u64::from(is_noticed);
        record.damages.repairs += 1;
        record.trace.line(format_args!("{} is repaired: {:?}", node.member.id(), source.head()));
        Ok(None)
    }

    /// Scrubs each damaged store. If that finds nothing, the store must have the right rows. Then all are repaired.
    pub(super) fn repair_all(&mut self) -> Result<(), Violation> {
        while let Some(at) = self.machines.iter().position(|machine| machine.node.is_damaged()) {
            let machine = &mut self.machines[at];
            let process = machine.process.as_mut().expect("the cluster has settled");
            if process.flusher_activity().is_some() {
                self.turn(false)?;
            } else {
                // The first round may have begun before the damage.
                machine.node.scrub(process, true)?;
                machine.node.scrub(process, true)?;
                if process.handle.damage().is_none() {
                    machine.node.inspect(process, &mut self.traffic)?;
                }
                process.handle.report_damage(FORCED);
            }
            self.settle()?;
        }
        Ok(())
    }
}
