//! The work of a server around its running member: the rounds of the shipped [`Monitor`], the scrub, and orderly stops.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_member::runtime::handle::Handle;
use quorate_member::runtime::repair::{Monitor, StoreReport, Turn};

use super::machine::Machine;
use super::run::Run;
use crate::clients::tasks::Tasks;
use crate::coverage::Rare;
use crate::invariants::Violation;
use crate::invariants::exits::Phase;
use crate::member::TICK_ELAPSED_MS_MAX;

/// The time and the requests of a monitor.
pub(super) struct Rounds {
    began_us: u64,
    next_us: u64,
    /// The peers that the running round has asked, with their reports.
    asked: Option<BTreeMap<u64, Option<StoreReport>>>,
}

impl Rounds {
    pub(super) fn new(now_us: u64) -> Self {
        Self { began_us: now_us, next_us: now_us, asked: None }
    }
}

pub(super) struct Stopping {
    /// Yields whether another member has taken over.
    hand_over: Tasks<(), bool>,
    until_us: u64,
    is_for_repair: bool,
}

impl Machine {
    fn monitor(&mut self) -> &mut Monitor {
        self.node.monitor.as_mut().expect("a running member has a monitor")
    }

    fn handle(&self) -> Handle {
        self.process.as_ref().expect("the member runs").handle.clone()
    }
}

impl Run {
    pub(super) fn has_server_work(&self, at: usize) -> bool {
        let machine = &self.machines[at];
        let is_due = machine.stopping.is_some() || machine.rounds.next_us <= self.now_us;
        is_due && machine.frozen_until_us.is_none()
    }

    pub(super) fn do_server_work(&mut self, at: usize) -> Result<(), Violation> {
        let machine = &mut self.machines[at];
        if machine.is_ready {
            self.repairs.away.remove(&at);
        }
        if let Some(stopping) = machine.stopping.take() {
            return self.advance_stop(at, stopping);
        }
        let now = Duration::from_micros(self.now_us - machine.rounds.began_us);
        match machine.rounds.asked.take() {
            Some(asked) => self.ask_next_peer(at, asked, now),
            None => self.begin_round(at, now)?,
        }

        // A damaged member makes no pause, so that the rounds of two members often overlap.
        let machine = &mut self.machines[at];
        if machine.rounds.asked.is_none() && machine.handle().damage().is_none() {
            machine.rounds.next_us = self.now_us + machine.monitor().pause().as_micros() as u64;
        }
        Ok(())
    }

    fn begin_round(&mut self, at: usize, now: Duration) -> Result<(), Violation> {
        let machine = &mut self.machines[at];
        let record = &mut self.traffic.record;
        let handle = machine.handle();
        let was_marked = handle.damage().is_some();
        let scrubs = was_marked || self.repairs.damaged_max > 0 || self.faults.outages;
        if let Some(process) = machine.process.as_mut().filter(|_| scrubs && self.rng.one_in(4)) {
            machine.node.scrub(process, false)?;
            if was_marked {
                machine.node.note_faults(Phase::Service, record);
                machine.node.check_mark_ends(process)?;
            }
        }
        if was_marked && handle.damage().is_none() {
            record.coverage.reach(Rare::MarkCleared);
        }

        if machine.monitor().has_disk_work() {
            let had_failed_read = handle.has_failed_read();
            machine.monitor().check_disk(now);
            if had_failed_read && !machine.monitor().has_disk_work() {
                record.coverage.reach(Rare::FailedReadPasses);
            }
        }
        machine.node.note_faults(Phase::Service, record);
        machine.rounds.asked = machine.monitor().wants_reports(now).then(BTreeMap::new);
        Ok(())
    }

    /// Asks one more peer for its report. After the last one, the monitor decides.
    fn ask_next_peer(
        &mut self,
        at: usize,
        mut asked: BTreeMap<u64, Option<StoreReport>>,
        now: Duration,
    ) {
        let own_id = self.machines[at].id();
        let is_next = |peer: &&Machine| peer.id() != own_id && !asked.contains_key(&peer.id());
        if let Some(peer) = self.machines.iter().find(is_next) {
            let process = peer.process.as_ref().filter(|_| peer.is_connected(own_id));
            asked.insert(peer.id(), process.map(|process| process.handle.store_report()));
            self.machines[at].rounds.asked = Some(asked);
            return;
        }
        let reports = asked.into_iter().filter_map(|(id, report)| Some((id, report?))).collect();
        match self.machines[at].monitor().take_reports(&reports, now) {
            Turn::Leave => self.begin_stop(at, true),
            Turn::Transfer(to) => {
                let handle = self.machines[at].handle();
                let mut request = Tasks::default();
                request.push((), Box::pin(async move { handle.transfer_leader(Some(to)).await }));
                request.poll_one(&mut self.rng);
            }
            _ => {}
        }
    }

    /// Sends SIGTERM to the next member of a rolling restart, once the member before it is ready again.
    pub(super) fn advance_roll(&mut self) {
        let Some(at) = self.roll else { return };
        let serves = |machine: &Machine| machine.is_ready && machine.stopping.is_none();
        let previous = self.machines[..at].last();
        if previous.is_some_and(|machine| !serves(machine) && self.is_listed(machine.id())) {
            return;
        }
        self.roll = Some(at + 1).filter(|next| *next < self.machines.len());
        if serves(&self.machines[at]) {
            self.machines[at].handle().announce_stop();
            self.begin_stop(at, false);
        }
    }

    fn begin_stop(&mut self, at: usize, is_for_repair: bool) {
        let machine = &mut self.machines[at];
        let handle = machine.handle();
        let reason = handle.damage().filter(|_| is_for_repair).unwrap_or("SIGTERM");
        self.traffic.record.trace.line(format_args!("{} begins to stop: {reason}", machine.id()));
        let mut hand_over = Tasks::default();
        hand_over.push((), Box::pin(async move { matches!(handle.hand_over().await, Ok(Ok(()))) }));
        let until_us =
            self.now_us + u64::from(Handle::HAND_OVER_TIMEOUTS) * 1000 * TICK_ELAPSED_MS_MAX;
        machine.stopping = Some(Stopping { hand_over, until_us, is_for_repair });
    }

    fn advance_stop(&mut self, at: usize, mut stopping: Stopping) -> Result<(), Violation> {
        let machine = &mut self.machines[at];
        match stopping.hand_over.poll_one(&mut self.rng) {
            None if self.now_us < stopping.until_us => {
                machine.stopping = Some(stopping);
                return Ok(());
            }
            Some(((), true)) => self.traffic.record.coverage.reach(Rare::LeaderHandsOver),
            _ => {}
        }
        if !stopping.is_for_repair {
            self.report_exit(at, 0..self.machines.len());
            return self.stop(at);
        }

        let now_s = machine.node.store.now_s;
        let end = machine.monitor().leave(now_s);
        let end = machine.node.check_end(end, Phase::Service, &mut self.traffic.record)?;
        self.take_own_end(at, end)?;
        self.repairs.away.retain(|other| !self.machines[*other].is_ready);
        self.repairs.away.insert(at);
        if !self.faults.changes_members() && 2 * self.repairs.away.len() >= self.machines.len() {
            return Err(Violation::new(
                "repairs leave a quorum",
                format!("{:?}", self.repairs.away),
            ));
        }
        Ok(())
    }
}
