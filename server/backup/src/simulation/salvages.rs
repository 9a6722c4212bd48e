//! Runs the real `save --data-dir`, as the Job that goes back to a former cluster does.
//!
//! That Job saves a stopped member to its scratch directory. A retry has no record and no manifest with an owner, so
//! it accepts an existing snapshot only if a second salvage gives the same bytes.

use std::cell::RefCell;
use std::path::Path;
use std::rc::Rc;

use fastrand::Rng;
use quorate_proto::jobs::Report;

use super::disk::Disk;
use super::invariants::{Checked, UNREFUSED, at_once, violation};
use super::pods::{Attempts, JobSpec, Pod};
use super::process::Shared;
use super::restores::{DATA_DIR, read_member, read_snapshot};
use super::saves::{JOB_OF_USER, SAVED, UNTAKEN, request_from};
use super::store::{Store, TARGET};
use crate::commands::error::SnapshotError;
use crate::commands::retry::JobSigns;
use crate::commands::save::{SaveRequest, SaveSource, save};
use crate::encryption::Keyring;

const NAME: &str = "former.db";

struct SalvageJob {
    scratch: Rc<Store>,
    volume: Disk,
    signs: JobSigns,
}

/// Saves the member on `volume` through evictions. Then a person repeats the command, and a retry meets another member,
/// if `other_volume` has one.
pub(super) async fn salvage_with_retries(
    shared: &Shared,
    volume: Disk,
    other_volume: Option<Disk>,
    mut rng: Rng,
) -> Checked {
    // The scratch directory is no part of the target, so no fault hits it.
    let scratch = Rc::new(Store { rng: RefCell::new(rng.fork()), ..Store::default() });
    let shared = Shared { store: Rc::clone(&scratch), ..shared.clone() };
    let job = SalvageJob { scratch, volume, signs: JOB_OF_USER };
    Attempts::draw(&mut rng, true).run(&job, &shared).await?;

    let repeat =
        |job: &SalvageJob| at_once(job.attempt(&Pod::reliable(&shared, job.volume.clone())));
    let of_person = SalvageJob { signs: JobSigns::default(), ..job };
    if repeat(&of_person).is_ok() {
        return violation(UNTAKEN, format!("a person takes {NAME}"));
    }
    let Some(volume) = other_volume else { return Ok(()) };
    let of_other_member = SalvageJob { volume, signs: JOB_OF_USER, ..of_person };
    repeat(&of_other_member).map_or(Ok(()), |report| of_other_member.check_done(&report))
}

impl JobSpec for SalvageJob {
    const COMMAND: &str = "salvage";
    type Done = Report;

    fn volume(&self) -> Option<&Disk> {
        Some(&self.volume)
    }

    async fn attempt(&self, pod: &Pod) -> Result<Report, SnapshotError> {
        let source = SaveSource::Stopped { data_dir: Path::new(DATA_DIR), wal_dir: None };
        let place = pod.target.join(NAME);
        let keyring = Keyring::default();
        let request = SaveRequest {
            owner: None,
            signs: self.signs,
            ..request_from(source, &place, &keyring)
        };
        let mut report = Report::default();
        save(pod, &request, &mut report).await.map(|()| report)
    }

    fn check_done(&self, report: &Report) -> Checked {
        let objects = self.scratch.objects.borrow();
        let saved =
            objects.get(&format!("{TARGET}{NAME}")).map(|stored| read_snapshot(&stored.bytes));
        match (saved, read_member(&self.volume)) {
            (Some(Ok(saved)), Ok(member)) if saved == member => Ok(()),
            found => {
                violation(SAVED, format!("snapshot and member are {found:?} after {report:?}"))
            }
        }
    }

    /// All attempts read the same files, so each must succeed, even beside another one.
    fn check_failure(&self, error: SnapshotError, _: &Pod, _: bool) -> Checked {
        violation(UNREFUSED, format!("the save of a stopped member: {error}"))
    }
}
