//! The network of a start that needs a state. The shipped [`DonorSearch`] decides each step.

use std::cmp::Reverse;
use std::time::Duration;

use quorate_logic::replica::Capture;
use quorate_member::runtime::handle::{Handle, RequestError};
use quorate_member::runtime::repair::{Attempt, DonorSearch, Installation, SearchStep};
use quorate_storage::recovery::RecoverError;
use quorate_storage::state::{ReceiveError, StateReceiver, StateSource};

use super::repairs::FORCED;
use super::run::{Run, position};
use super::transfer::{assert_intact, next_part, source, storage};
use crate::clients::tasks::Tasks;
use crate::coverage::{Activity, Rare};
use crate::fs::DiskFault;
use crate::invariants::Violation;
use crate::invariants::exits::Phase;
use crate::node::damage::Started;
use crate::node::faults::ProcessEnd;

pub(super) struct Pull {
    search: DonorSearch,
    began_us: u64,
    stage: Stage,
    is_repaired: bool,
}

/// `donor` is the position of a machine.
enum Stage {
    Deciding,
    Pausing { until_us: u64 },
    Asking { donor: usize, capture: Tasks<(), Result<Capture, RequestError>> },
    Receiving { donor: usize, donation: Box<Donation> },
    Attempted(Attempt),
}

struct Donation {
    source: StateSource,
    receiver: StateReceiver,
    installation: Installation,
    level: u32,
}

impl Pull {
    pub(super) fn new(search: DonorSearch, now_us: u64) -> Self {
        Self { search, began_us: now_us, stage: Stage::Deciding, is_repaired: false }
    }

    pub(super) fn donor_exited(&mut self, at: usize) {
        if matches!(self.stage, Stage::Asking { donor, .. } | Stage::Receiving { donor, .. } if donor == at)
        {
            self.stage = failed("the donor has exited");
        }
    }
}

fn failed(reason: impl ToString) -> Stage {
    Stage::Attempted(Attempt::Failed(reason.to_string()))
}

fn not_stored(error: ReceiveError) -> Stage {
    assert_intact(&error);
    Stage::Attempted(if error.is_lack_of_space() {
        Attempt::NoSpace
    } else {
        Attempt::Refused(error.to_string())
    })
}

impl Run {
    pub(super) fn advance_pull(&mut self, at: usize, mut pull: Pull) -> Result<(), Violation> {
        self.machines[at].node.faults.role = Some(Activity::Repair);
        let next = match std::mem::replace(&mut pull.stage, Stage::Deciding) {
            Stage::Deciding => {
                match pull.search.step(Duration::from_micros(self.now_us - pull.began_us)) {
                    SearchStep::Look(pause) => {
                        Ok(Stage::Pausing { until_us: self.now_us + pause.as_micros() as u64 })
                    }
                    SearchStep::Ask { id, .. } => Ok(self.ask_donor(at, position(id))),
                    _ => return self.finish_pull(at, pull),
                }
            }
            stage @ Stage::Pausing { until_us } if self.now_us < until_us => Ok(stage),
            Stage::Pausing { .. } => {
                self.look_for_peers(at, &mut pull.search);
                Ok(Stage::Deciding)
            }
            Stage::Asking { donor, mut capture } => match capture.poll_one(&mut self.rng) {
                None => Ok(Stage::Asking { donor, capture }),
                Some(((), Err(error))) => Ok(failed(error)),
                Some(((), Ok(capture))) => self.begin_donation(at, donor, &capture),
            },
            Stage::Receiving { donor, donation } => self.receive_part(at, donor, donation),
            Stage::Attempted(attempt) => {
                self.traffic.record.trace.line(format_args!("{} has asked: {attempt:?}", at + 1));
                pull.is_repaired = matches!(attempt, Attempt::Repaired);
                pull.search.attempted(&attempt);
                Ok(Stage::Deciding)
            }
        };

        let machine = &mut self.machines[at];
        machine.node.note_faults(Phase::Start, &mut self.traffic.record);
        let end = match next {
            Err(error) => {
                machine.node.check_end(error.into(), Phase::Start, &mut self.traffic.record)?
            }
            Ok(_) if machine.node.disk().is_down() => ProcessEnd::DiskDown,
            Ok(stage) => {
                machine.pull = Some(Pull { stage, ..pull });
                return Ok(());
            }
        };
        self.take_own_end(at, end)
    }

    fn finish_pull(&mut self, at: usize, pull: Pull) -> Result<(), Violation> {
        let is_noticed = pull.search.reason() != FORCED;
        let node = &mut self.machines[at].node;
        let started = node.finish_search(pull.search, &mut self.traffic)?;
        // After a failed write of the marker, the next start may find the old mark.
        if pull.is_repaired && matches!(started, Started::Runs(_)) && !node.has_failed_change() {
            let record = &mut self.traffic.record;
            record.damages.noticed += u64::from(is_noticed && node.is_damaged());
            record.damages.repairs += 1;
            node.store.has_wrong_bytes = false;
            node.store.has_bad_sector = false;
            node.store.failed_reads = 0;
        }
        self.take_started(at, started)
    }

    fn reach(&self, at: usize, peer: usize) -> Option<&Handle> {
        let [own_id, peer_id] = [at, peer].map(|at| self.machines[at].id());
        let is_cut = self.network.is_cut(own_id, peer_id) || self.network.is_cut(peer_id, own_id);
        self.machines[peer].process.as_ref().filter(|_| !is_cut).map(|process| &process.handle)
    }

    /// Reports the members that respond. The most advanced one comes first, unless its response is old.
    fn look_for_peers(&mut self, at: usize, search: &mut DonorSearch) {
        let mut peers =
            Vec::from_iter((0..self.machines.len()).filter(|peer| self.reach(at, *peer).is_some()));
        peers.sort_by_cached_key(|peer| {
            (self.rng.percent(30), Reverse(self.machines[*peer].compared_index))
        });
        let members = peers.first().and_then(|first| self.reach(at, *first)).map(Handle::members);
        let ids = Vec::from_iter(peers.iter().map(|peer| self.machines[*peer].id()));
        search.found(&members.unwrap_or_default(), &ids);
    }

    fn ask_donor(&self, at: usize, donor: usize) -> Stage {
        let Some(handle) = self.reach(at, donor).cloned() else { return failed("no response") };
        let own = self.machines[at].node.member.caller();
        if let Some(stop) = handle.expulsion(own.id, own.incarnation) {
            return Stage::Attempted(Attempt::Refused(format!("{stop:?}")));
        }
        let is_listed = handle.members().iter().any(|member| member.id == own.id);
        if !is_listed || !handle.store_report().can_donate {
            return failed("the peer cannot donate");
        }
        let mut capture = Tasks::default();
        capture.push((), Box::pin(async move { handle.capture().await }));
        Stage::Asking { donor, capture }
    }

    fn begin_donation(
        &self,
        at: usize,
        donor: usize,
        capture: &Capture,
    ) -> Result<Stage, RecoverError> {
        let Some(handle) = self.reach(at, donor) else { return Ok(failed("the link is cut")) };
        let source = source(handle, capture);
        let node = &self.machines[at].node;
        let Some(installation) = Installation::begin(&node.member.setup(), source.head())? else {
            return Ok(failed("the state does not fit the WAL"));
        };
        let receiver = storage(node, installation.data_dir()).receiver(source.head());
        Ok(receiver.map_or_else(not_stored, |receiver| Stage::Receiving {
            donor,
            donation: Box::new(Donation {
                source,
                receiver,
                installation,
                level: handle.level().get(),
            }),
        }))
    }

    fn receive_part(
        &mut self,
        at: usize,
        donor: usize,
        mut donation: Box<Donation>,
    ) -> Result<Stage, RecoverError> {
        let coverage = &mut self.traffic.record.coverage;
        match next_part(&mut donation.source, &self.machines[donor], coverage) {
            Ok(Some(part)) => {
                let appended = donation.receiver.receive(part);
                Ok(appended.map_or_else(not_stored, |()| Stage::Receiving { donor, donation }))
            }
            Ok(None) => self.install(at, *donation),
            Err(reason) => Ok(failed(reason)),
        }
    }

    fn install(&mut self, at: usize, donation: Donation) -> Result<Stage, RecoverError> {
        if let Err(error) = donation.receiver.finish() {
            return Ok(not_stored(error));
        }
        let node = &mut self.machines[at].node;
        if self.faults.one_in.is_some() && self.rng.percent(40) {
            let number = node.disk().changes_total() + self.rng.between(1, 18);
            node.disk().fail_at(number, *self.rng.pick(&[DiskFault::Crash, DiskFault::Kill]));
        }
        node.state_received();
        donation.installation.finish(donation.level)?;
        if self.leader().is_err() {
            self.traffic.record.coverage.reach(Rare::RepairWithoutLeader);
        }
        if (1..self.machines.len()).contains(&self.repairs.founders) {
            self.traffic.record.coverage.reach(Rare::RepairAfterMemberChange);
        }
        Ok(Stage::Attempted(Attempt::Repaired))
    }
}
