//! Runs commands beside the archivers: saves, deletions, merges and restores.

use std::cell::RefCell;

use futures_util::future::LocalBoxFuture;
use quorate_proto::jobs::Report;

use super::cluster::BUMP;
use super::disk::Disk;
use super::faults::Fault;
use super::invariants::{Checked, Retained, UNREFUSED, at_once, violation};
use super::model::Model;
use super::pods::{Attempts, Pod};
use super::process::poll;
use super::readers::{self, Restored};
use super::restores::{Named, NamedRestoreJob};
use super::salvages::salvage_with_retries;
use super::saves::{JOB_OF_OPERATOR, SaveJob};
use super::store::{Memory, TARGET, pause};
use super::{Violation, World};
use crate::archive::{Archive, ArchiveError, Point, Reader, Target, merge};
use crate::commands::delete::{ArchiveChoice, DeleteRequest, delete};
use crate::commands::error::{SnapshotError, archive_failed};
use crate::commands::retry::JobSigns;
use crate::location::{Folder, LocationError};

/// The operator ends the name of each snapshot with a part of a UID.
const NAME_END: &str = "-0123abcd.db";
const MERGE_AGE_MS: i64 = 20_000;

enum Done {
    /// The job has checked each of its attempts.
    Checked(Checked),
    Deleted(String),
    Merged,
    Restored(Restored),
}

/// The caller of some deletions.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Deleter {
    Operator,
    /// The operator's Jobs, with credentials that may not write.
    Unwriting,
    /// Only every second Job may write, as when the first deletion frees a full target.
    Mixed,
    /// A person, who omits `--archive`.
    Person,
}

struct Job {
    task: LocalBoxFuture<'static, Result<Done, SnapshotError>>,
    /// Whether only a failed request may end the job with an error.
    is_demanded: bool,
}

#[derive(Default)]
pub(super) struct Jobs {
    running: Vec<Job>,
    /// Whether saves, restores and starts run as Jobs whose pods are evicted.
    pub(super) has_evictions: bool,
    /// The snapshots whose save has begun, and whose deletion has not. The oldest comes first.
    pub(super) saved: Vec<String>,
    /// The snapshots whose deletion has begun, but not succeeded.
    pub(super) doomed: Vec<String>,
    saves: u64,
    plain_saves: u64,
    /// The states that the running jobs must keep.
    retained: Option<Retained>,
}

impl Jobs {
    pub(super) fn is_comparing(&self) -> bool {
        self.retained.is_some()
    }
}

/// Returns the location of a snapshot. Later snapshots have higher names.
pub(super) fn location(number: u64) -> String {
    format!("../{number:03}{NAME_END}")
}

/// Whether an object is a snapshot of the schedule.
pub(super) fn is_scheduled(name: &str) -> bool {
    name.strip_prefix("../")
        .and_then(|name| name.strip_suffix(NAME_END))
        .is_some_and(|name| name.parse::<u64>().is_ok())
}

impl World<'_> {
    /// Starts jobs, if none are running. Otherwise sometimes kills them.
    pub(super) fn start_job(&mut self) {
        let mut rng = self.draws.faults.fork();
        if !self.jobs.running.is_empty() {
            if rng.u32(..3) == 0 {
                (self.trace)(format_args!("the jobs are killed"));
                self.jobs.running.clear();
            }
            return;
        }
        let has_quorum = !self.faults.contains(&Fault::StaleMember) || rng.bool();
        match rng.u32(..10) {
            _ if !self.has_archive => self.push_plain_save(has_quorum),
            0..4 => self.start_save(has_quorum),
            4..7 => self.start_retention(&mut rng),
            _ => self.start_merges(rng.u32(1..=2)),
        }
        if self.jobs.has_evictions && self.draws.pods.u32(..4) == 0 {
            self.push_restore();
        }
    }

    pub(super) fn kill_jobs(&mut self) -> Result<(), Violation> {
        self.jobs.running.clear();
        self.advance_jobs()
    }

    /// Runs the jobs to their end, while the time stands still.
    pub(super) fn finish_jobs(&mut self) -> Result<(), Violation> {
        while !self.jobs.running.is_empty() {
            self.advance_jobs()?;
        }
        self.turn(0)
    }

    pub(super) fn save_now(&mut self, has_quorum: bool) -> Result<(), Violation> {
        self.turn(0)?;
        self.start_save(has_quorum);
        self.finish_jobs()
    }

    /// Deletes one snapshot after another, the oldest first.
    pub(super) fn delete_all_but_last(&mut self) -> Result<(), Violation> {
        let mut locations = [&self.jobs.doomed[..], &self.jobs.saved].concat();
        locations.sort_unstable();
        locations.pop();
        for location in locations {
            self.start_deletions(vec![location], Deleter::Operator);
            self.finish_jobs()?;
        }
        Ok(())
    }

    fn push(
        &mut self,
        is_demanded: bool,
        task: impl Future<Output = Result<Done, SnapshotError>> + 'static,
    ) {
        self.jobs.running.push(Job { task: Box::pin(task), is_demanded });
    }

    fn start_save(&mut self, has_quorum: bool) {
        self.jobs.saves += 1;
        let location = location(self.jobs.saves);
        self.jobs.saved.push(location.clone());
        self.push_save(location, true, has_quorum);
    }

    /// Starts a save without `--archive`, unless a job runs. No retention deletes its snapshot.
    pub(super) fn start_plain_save(&mut self) {
        if self.jobs.running.is_empty() {
            self.push_plain_save(true);
        }
    }

    fn push_plain_save(&mut self, has_quorum: bool) {
        self.jobs.plain_saves += 1;
        self.push_save(format!("../plain-{}{NAME_END}", self.jobs.plain_saves), false, has_quorum);
    }

    fn push_save(&mut self, location: String, has_archive: bool, has_quorum: bool) {
        // A user's own Job accepts no existing snapshot, but its pods overlap too.
        let is_retried = self.jobs.has_evictions && self.draws.pods.u32(..6) > 0;
        // An attempt's record has the digest of the stored bytes in its name. Encryption makes these bytes random, so
        // the same seed would give another event log.
        let is_of_operator = is_retried && self.keyring.is_empty();
        (self.trace)(format_args!("saving {location}, for the operator: {is_of_operator}"));
        let attempts = Attempts::draw(&mut self.draws.pods, self.jobs.has_evictions);
        let meets_strangers = self.draws.pods.u32(..4) == 0;
        let job = SaveJob {
            shared: self.shared.clone(),
            keyring: self.keyring.clone(),
            location,
            has_archive,
            has_quorum,
            is_of_operator,
            requests: RefCell::default(),
        };
        self.push_checked(async move {
            let is_saved = attempts.run(&job, &job.shared).await?.is_some();
            if is_saved && meets_strangers { job.check_strangers() } else { Ok(()) }
        });
    }

    /// Starts a restore of the newest state, of a revision or of a snapshot.
    fn push_restore(&mut self) {
        let shared = self.shared.clone();
        let model = Model::of(&shared);
        let rng = &mut self.draws.pods;
        let named = match rng.u32(..4) {
            0 | 1 if self.has_archive => Some(Named::Newest),
            2 if self.has_archive => rng
                .choice(&model.restorable)
                .map(|&(timeline, id)| Named::Revision(model.state(id).revision, timeline)),
            _ => rng
                .choice(&model.files)
                .map(|file| Named::Snapshot(file.path.clone(), file.last().revision)),
        };
        let Some(named) = named else { return };
        (self.trace)(format_args!("restoring {named:?}"));
        let attempts = Attempts::draw(rng, true);
        let way = rng.u32(..);
        let salvage_rng = (rng.u32(..4) == 0).then(|| rng.fork());
        let job = NamedRestoreJob {
            shared: shared.clone(),
            keyring: self.keyring.clone(),
            volume: Disk::default(),
            named,
            bump_revision: if rng.bool() { BUMP } else { 0 },
            hits: shared.ledger.borrow().hit.len(),
        };
        self.push_checked(async move {
            if attempts.run(&job, &job.shared).await?.is_none() {
                return Ok(());
            }
            if let Some(rng) = salvage_rng {
                salvage_with_retries(&job.shared, job.volume.clone(), job.other_volume(), rng)
                    .await?;
            }
            job.check_late_retry(way)
        });
    }

    fn push_checked(&mut self, task: impl Future<Output = Checked> + 'static) {
        self.push(false, async { Ok(Done::Checked(task.await)) });
    }

    /// Deletes the oldest snapshots at once, and sometimes others out of order. Repeats unfinished deletions.
    fn start_retention(&mut self, rng: &mut fastrand::Rng) {
        let Some(count) = self.jobs.saved.len().checked_sub(rng.usize(1..=2)) else { return };
        // Corrupt the snapshot that becomes the oldest, just before retention relies on it. Retention must notice that,
        // and keep an older base.
        if self.faults.contains(&Fault::Corruption) && rng.u32(..4) == 0 {
            self.damage_any(Fault::Corruption, &self.jobs.saved[count].clone());
        }
        let start = if rng.u32(..4) == 0 { rng.usize(..=count) } else { 0 };
        let end = if rng.u32(..12) == 0 { count + 1 } else { count };
        let deleter = match self.draws.pods.u32(..6) {
            0 => Deleter::Unwriting,
            1 => Deleter::Person,
            2 => Deleter::Mixed,
            _ => Deleter::Operator,
        };
        let locations = [&self.jobs.doomed[..], &self.jobs.saved[start..end]].concat();
        self.start_deletions(locations, deleter);
        match rng.u32(..4) {
            0 => self.start_save(true),
            1 | 2 => self.push_merge(),
            _ => {}
        }
    }

    pub(super) fn start_deletions(&mut self, locations: Vec<String>, deleter: Deleter) {
        (self.trace)(format_args!("deleting {locations:?} as {deleter:?}"));
        self.jobs.doomed.extend(self.jobs.saved.extract_if(.., |it| locations.contains(it)));
        let shared = self.shared.clone();
        let model = Model::of(&shared);
        self.jobs.retained = Some(Retained::by_retention(&model, &self.jobs.doomed));
        for (position, location) in locations.into_iter().enumerate() {
            let shared = shared.clone();
            let random = self.draws.steps.u32(..);
            let keyring = self.keyring.clone();
            let may_write = match deleter {
                Deleter::Unwriting => false,
                Deleter::Mixed => position % 2 == 1,
                Deleter::Operator | Deleter::Person => true,
            };
            // Without the right to write, a deletion must also fail whenever it needs a copy of its snapshot.
            let is_demanded = model.demands_deletion(&location, &self.jobs.doomed)
                && (may_write || model.is_outlived(&location, &self.jobs.doomed));
            self.push(is_demanded, async move {
                let pod = Pod::new(&shared, Disk::default(), random);
                let place = &pod.target.join(location.trim_start_matches(TARGET));
                let mut memory = Memory::new(&shared.store, false);
                memory.may_write = may_write;
                let named = Archive::in_folder(Folder::in_memory(memory), keyring.clone());
                let (archive, signs) = match deleter {
                    Deleter::Person => (ArchiveChoice::Unnamed, JobSigns::default()),
                    _ => (ArchiveChoice::Named(&named), JOB_OF_OPERATOR),
                };
                let request =
                    DeleteRequest { place, archive, keyring: &keyring, signs, has_owner: false };
                delete(&pod, &request, &mut Report::default())
                    .await
                    .map(|()| Done::Deleted(location))
            });
        }
    }

    /// Starts merges, and a restore that has listed the archive before them.
    pub(super) fn start_merges(&mut self, count: u32) {
        (self.trace)(format_args!("merging"));
        let shared = self.shared.clone();
        let model = Model::of(&shared);
        self.jobs.retained = Some(Retained::by_merge(&model));
        (0..count).for_each(|_| self.push_merge());
        let Some(&(timeline, id)) = self.draws.steps.choice(&model.restorable) else { return };
        let revision = model.state(id).revision;
        let is_unique = model.states_at(timeline, revision).iter().all(|state| state.id == id);
        let memory = Memory::new(&shared.store, true);
        let archive = Archive::in_folder(Folder::in_memory(memory.clone()), self.keyring.clone());
        let failed = archive_failed("restore from", &archive);
        let restore = async move {
            let reader = at_once(Reader::list(&archive))?;
            memory.is_reliable.set(false);
            for _ in 0..20 {
                pause().await;
            }
            let point = Point::find_in(&reader, Target::Revision(revision), Some(timeline)).await?;
            readers::replay(&point).await
        };
        let mut task: LocalBoxFuture<'static, _> =
            Box::pin(async { restore.await.map(Done::Restored).map_err(failed) });
        if poll(&mut task).is_none() {
            self.push(is_unique && !model.hides_branch(timeline, revision), task);
        }
    }

    fn push_merge(&mut self) {
        let archive = self.shared.archive.clone();
        let has_marker = self.shared.store.objects.borrow().contains_key(super::MARKER);
        self.push(has_marker, async move {
            let merged = merge(&archive, MERGE_AGE_MS).await;
            merged.map(|_| Done::Merged).map_err(archive_failed("merge", &archive))
        });
    }

    pub(super) fn advance_jobs(&mut self) -> Result<(), Violation> {
        for _ in 0..self.draws.steps.u32(..24) {
            let position = self.draws.steps.usize(..self.jobs.running.len().max(1));
            if let Some(result) =
                self.jobs.running.get_mut(position).and_then(|it| poll(&mut it.task))
            {
                let is_demanded = self.jobs.running.remove(position).is_demanded;
                self.log_objects();
                self.finish_job(result, is_demanded)?;
            }
        }
        self.log_objects();
        match self.jobs.retained.take_if(|_| self.jobs.running.is_empty()) {
            Some(retained) => self.check_retained(&retained),
            None => Ok(()),
        }
    }

    fn finish_job(
        &mut self,
        result: Result<Done, SnapshotError>,
        is_demanded: bool,
    ) -> Result<(), Violation> {
        match result {
            Ok(Done::Deleted(location)) => self.jobs.doomed.retain(|other| *other != location),
            Ok(Done::Checked(checked)) => checked?,
            Ok(Done::Merged) => {}
            Ok(Done::Restored(restored)) => {
                self.check_state(&Model::of(&self.shared.clone()), &restored)?
            }
            Err(
                SnapshotError::Archive {
                    error: ArchiveError::Location(error @ LocationError::Object { .. }),
                    ..
                }
                | SnapshotError::Snapshot(error @ LocationError::Object { .. })
                | SnapshotError::Location(error @ LocationError::Object { .. }),
            ) => {
                (self.trace)(format_args!("a request of a job has failed: {error}"));
            }
            Err(error) if is_demanded => {
                violation(UNREFUSED, format!("a job has failed: {error}"))?
            }
            Err(error) => (self.trace)(format_args!("a job has failed: {error}")),
        }
        Ok(())
    }
}
