//! The starts and ends of a member of a cluster, by the shipped decisions, and the checks of its verdicts on its store.

use std::sync::Arc;

use quorate_member::runtime::repair::{DonorSearch, End, Marker, Monitor, Start};
use quorate_storage::data_dir::exit;
use quorate_storage::recovery::{Progress, Recovered};

use super::Node;
use super::faults::ProcessEnd;
use crate::clients::traffic::Traffic;
use crate::coverage::{Activity, Rare};
use crate::fs::{FaultRates, eio};
use crate::invariants::Violation;
use crate::invariants::exits::{Exit, Phase};
use crate::member::{CLUSTER_ID, RunningMember};
use crate::runner::{Record, without_abort};

const NO_FALSE_ALARM: &str = "no false alarm";
const DAY_S: u64 = 24 * 3600;

/// The truth about a state store, which only the scenario knows.
#[derive(Default)]
pub(crate) struct StoreFacts {
    /// The damage since the last repair.
    pub(crate) has_wrong_bytes: bool,
    pub(crate) has_bad_sector: bool,
    /// The other failed reads since then. A bad sector takes one of them to find, and two to examine.
    pub(crate) failed_reads: u64,
    /// The times that the store has got wrong bytes on the present day.
    corruptions_today: u32,
    /// The disk was small when this process started.
    had_small_disk: bool,
    /// The Unix time, which only moves by whole days.
    pub(crate) now_s: u64,
}

impl StoreFacts {
    /// Notes wrong bytes. Unless they come on the `same_day` as the last ones, a day passes first.
    pub(crate) fn corrupt(&mut self, same_day: bool) {
        if !same_day {
            self.now_s += DAY_S;
            self.corruptions_today = 0;
        }
        self.corruptions_today += 1;
        self.has_wrong_bytes = true;
    }
}

/// A start after one of its recoveries.
pub(crate) enum Started {
    Runs(Box<RunningMember>),
    Searches(Box<DonorSearch>),
    Ended(ProcessEnd),
}

impl Node {
    /// Returns whether the scenario has damaged the store since its last repair.
    pub(crate) fn is_damaged(&self) -> bool {
        self.store.has_wrong_bytes || self.store.has_bad_sector
    }

    /// Returns whether the disk has failed a change by the last process.
    pub(crate) fn has_failed_change(&self) -> bool {
        self.faults.injected.has_failed_change()
    }

    /// Returns whether the faults of this member are on the list of those that need a person.
    pub(crate) fn needs_person(&self) -> bool {
        let obstacles =
            [self.store.corruptions_today > 1, self.store.had_small_disk, self.has_failed_change()];
        self.store.has_wrong_bytes && obstacles.contains(&true)
    }

    pub(crate) fn start_in_cluster(&mut self, traffic: &mut Traffic) -> Result<Started, Violation> {
        self.faults.activity = Activity::Recovery;
        self.begin_faults();
        self.store.had_small_disk = self.disk().has_capacity_limit();
        let begin =
            |setup| without_abort(|| Start::begin(&setup, &Progress::default(), self.store.now_s));
        match self.member.begin_start(CLUSTER_ID).and_then(begin) {
            Ok(Start::Runs(recovered, marker)) => self.launch(Ok((*recovered, marker)), traffic),
            Ok(Start::Searches(search)) => {
                self.note_faults(Phase::Start, &mut traffic.record);
                let id = self.member.id();
                traffic.record.trace.line(format_args!("{id} needs a state: {}", search.reason()));
                self.check_suspicion(search.reason())?;
                Ok(Started::Searches(search))
            }
            Err(error) => self.launch(Err(error.into()), traffic),
        }
    }

    pub(crate) fn finish_search(
        &mut self,
        search: DonorSearch,
        traffic: &mut Traffic,
    ) -> Result<Started, Violation> {
        let setup = self.member.setup();
        let finished =
            without_abort(|| search.finish(&setup, &Progress::default(), self.store.now_s));
        if matches!(finished, Err(End::Restart)) {
            traffic.record.coverage.reach(Rare::StartWithoutDonor);
        }
        self.launch(finished, traffic)
    }

    fn launch(
        &mut self,
        recovered: Result<(Recovered, Marker), End>,
        traffic: &mut Traffic,
    ) -> Result<Started, Violation> {
        let record = &mut traffic.record;
        let (recovered, marker) = match recovered {
            Ok(parts) => parts,
            Err(end) => {
                self.may_enlarge_disk();
                return self.check_end(end, Phase::Start, record).map(Started::Ended);
            }
        };
        let setup = Arc::new(self.member.setup());
        let launched = self.member.launch(&setup, recovered)?;
        self.note_faults(Phase::Start, record);
        match launched {
            Ok(process) => {
                self.monitor = Some(Monitor::new(setup, process.handle.clone(), marker));
                self.check_start(&process, traffic)?;
                Ok(Started::Runs(Box::new(process)))
            }
            Err(exit) => self.check_exit(&exit, record).map(Started::Ended),
        }
    }

    /// Checks that the faults of this member explain how its process ends.
    pub(crate) fn check_end(
        &mut self,
        end: End,
        phase: Phase,
        record: &mut Record,
    ) -> Result<ProcessEnd, Violation> {
        self.note_faults(phase, record);
        match end {
            End::Restart => self.check_suspicion("a restart").map(|()| ProcessEnd::Restarts),
            End::Start(error) => self.check_exit(&Exit::from(&error), record),
            End::Run(error) => self.check_exit(&Exit::from(&error), record),
        }
    }

    pub(super) fn check_exit(
        &self,
        ended: &Exit,
        record: &mut Record,
    ) -> Result<ProcessEnd, Violation> {
        record.trace.line(format_args!(
            "{} exits with {}: {}",
            self.member.id(),
            ended.code,
            ended.text
        ));
        let is_of_damage = match ended.code {
            exit::STATE_DAMAGED => self.store.has_wrong_bytes,
            exit::DISK if ended.text.contains("an earlier operation") => self.is_damaged(),
            exit::DISK => self.store.has_bad_sector && ended.text.contains(&eio().to_string()),
            _ => false,
        };
        if !is_of_damage {
            self.faults.injected.check_exit(ended)?;
        }
        // A killed process has no exit code.
        let is_restarted = ended.is_restarted() || self.disk().is_down();
        Ok(if is_restarted { ProcessEnd::Exited } else { ProcessEnd::StaysDown })
    }

    /// Checks the mark of a running member against the truth.
    pub(super) fn check_mark(&self, process: &RunningMember) -> Result<(), Violation> {
        let Some(damage) = process.handle.damage() else { return Ok(()) };
        if process.handle.has_wrong_bytes() && !self.store.has_wrong_bytes {
            return Err(Violation::new(NO_FALSE_ALARM, damage));
        }
        self.check_suspicion(damage)
    }

    fn check_suspicion(&self, reason: &str) -> Result<(), Violation> {
        match self.is_damaged() || self.store.failed_reads >= 3 {
            true => Ok(()),
            false => Err(Violation::new(NO_FALSE_ALARM, reason)),
        }
    }

    /// Lets the scrub finish, if the disk of a marked member is intact again. That must end the mark, also without a donor.
    pub(crate) fn check_mark_ends(&mut self, process: &mut RunningMember) -> Result<(), Violation> {
        let obstacles = [
            self.is_damaged(),
            self.disk().has_outage(),
            self.has_failed_change(),
            !process.can_scrub(),
        ];
        if obstacles.contains(&true) {
            return Ok(());
        }
        self.scrub(process, true)?;
        let stays = |mark| Err(Violation::new("a mark ends with its cause", mark));
        process.handle.damage().map_or(Ok(()), stays)
    }

    /// Takes one step of the scrub, or all steps up to the end of its round.
    pub(crate) fn scrub(
        &mut self,
        process: &mut RunningMember,
        to_end: bool,
    ) -> Result<(), Violation> {
        self.disk().set_rates(FaultRates::default());
        process.scrub(to_end);
        self.disk().set_rates(self.faults.rates);
        self.check_mark(process)
    }
}
