//! Starts clusters from the target with `resume`, and compares its choice with the model.
//!
//! A *drill* is a second cluster of the same owner, which starts from the target while the original lives.

use std::rc::Rc;

use quorate_proto::jobs::Report;
use quorate_proto::targets::EMPTY_CHOICE;

use super::cluster::Cluster;
use super::disk::Disk;
use super::expected::LAG_MS;
use super::invariants::{Checked, NEWEST, RIGHT, UNREFUSED, at_once, violation};
use super::model::{Model, Object};
use super::pods::{Attempts, JobSpec as _, Pod};
use super::readers::{self, Restored};
use super::restores::{Keys, ResumeJob, UNACCEPTED, backups};
use super::saves::{SendingMember, Sent, plain_request};
use super::store::TARGET;
use super::{OWNER, SAVER, Violation, World};
use crate::commands::lineage::{Restore, Successor};
use crate::commands::resume::dry_run;
use crate::commands::save::save;
use crate::location::{Folder, manifest_of};
use crate::resume::Search;
use crate::survey::Backup;

const RELIABLE: &str = "the requests of a check do not fail";
/// The store's clock and an archiver's clock may differ by this much unnoticed.
const MINUTE_MS: i64 = 60_000;
/// The drills have this cluster ID and the next ones.
const FIRST_DRILL_ID: u64 = 1000;
/// The starts that never serve have cluster IDs above this one.
const FIRST_CANCELLED_ID: u64 = 1_000_000;
const RESTORE_RECORDS: &str = "../quorate-restores/";
/// The location of a drill's snapshot begins like this.
pub(super) const DRILLS: &str = "../drill-";

pub(super) struct Drill {
    /// Only its revision matters, because no restore may give its data.
    cluster: Cluster,
    /// The true time of its start, and the highest revision that the original had had by then.
    started_ms: i64,
    original_revision: i64,
    /// The original's ID at that time. A cut-off member of an earlier ID shows no life of the original.
    original_id: u64,
    source_id: Option<u64>,
    /// The position of its restore record in the journal.
    tick: usize,
    /// The true time of its first save.
    saved_ms: Option<i64>,
}

/// The result of `resume`.
#[derive(Debug)]
pub(super) enum Start {
    Empty,
    From(Box<Backup>, Restored),
    Refused(String),
}

impl Model<'_> {
    /// Returns the ends of the archive, and the snapshots.
    fn backups(&self) -> Vec<&Object> {
        let mut backups = self.ends();
        backups.extend(self.files.iter().filter(|file| !self.is_linked(file)));
        backups.retain(|backup| !backup.is_void);
        backups
    }

    fn is_linked(&self, file: &Object) -> bool {
        self.bases().any(|link| link.snapshot == file.snapshot)
    }

    /// Whether the cluster was rolled back from `source` to the backup `later`, and the product cannot know that.
    /// Without an order note, only the times show a rollback, and a wrong clock or a small difference hides it.
    fn hides_rollback(&self, source: &Backup, restored: &Restored, later: &Object) -> bool {
        let location = format!("{TARGET}{}", source.name);
        let file = self.files.iter().find(|file| file.snapshot.as_ref() == Some(&location));
        let is_plain = |file: &Object| file.snapshot.is_some() && !self.is_linked(file);
        let went_back =
            Some(later.cluster) == source.cluster && later.last().revision <= restored.revision;
        let time_ms = |backup: &Object| backup.reading.time_ms.max(backup.span.to_ms);
        let is_hidden = match file {
            Some(file) if is_plain(file) && is_plain(later) => time_ms(later) <= time_ms(file),
            _ if !file.is_some_and(is_plain) && !is_plain(later) => false,
            // An archiver records when it saw a revision, which may be `LAG_MS` after the commit. So if one of the two
            // backups is an archive, the manual promises to notice only a rollback that their times show by more.
            Some(file) => time_ms(later) <= time_ms(file) + LAG_MS || !self.has_true_clocks(),
            None => {
                let mut own = self.objects.iter().filter(|object| object.cluster == later.cluster);
                own.any(|object| time_ms(later) <= time_ms(object) + LAG_MS)
                    || !self.has_true_clocks()
            }
        };
        went_back && is_hidden
    }

    /// Returns a backup that shows the original alive after a drill began.
    fn outlives<'a>(&'a self, drill: &Drill) -> Option<&'a Object> {
        let by_saves_ms = drill.saved_ms.map_or(i64::MAX, |saved_ms| saved_ms + LAG_MS + 1);
        let is_later = |backup: &Object| match &backup.snapshot {
            Some(_) => {
                backup.reading.listed_tick > drill.tick
                    && backup.reading.time_ms > drill.started_ms + 1
            }
            None => {
                self.has_true_clocks()
                    && backup.span.to_ms > by_saves_ms.min(drill.started_ms + MINUTE_MS)
            }
        };
        let archived =
            self.ends().into_iter().filter(|end| end.snapshot.is_none() && !end.is_orphan);
        let is_cut_off = |backup: &Object| {
            let is_replaced =
                backup.cluster < drill.original_id && Some(backup.cluster) != drill.source_id;
            is_replaced && !backup.reading.has_quorum
        };
        let mut backups = archived.chain(&self.files).filter(|backup| !is_cut_off(backup));
        backups.find(|backup| backup.last().revision > drill.original_revision || is_later(backup))
    }

    /// Whether the target is undamaged, and has recorded each rollback and each change of the ID.
    fn demands_start(&self) -> bool {
        let stored = self.shared.store.objects.borrow();
        let backups = self.backups();
        let Some(newest) = self.newest(&backups) else { return false };
        // A snapshot without its manifest, a manifest without its snapshot, and a manifest without an owner may each
        // cause a doubt. A killed command leaves the first two, and release 0.2 writes the third.
        let is_described = |name: &String| {
            let location = name.trim_end_matches(".json");
            let manifest =
                stored.get(&manifest_of(location)).filter(|_| stored.contains_key(location));
            manifest
                .is_some_and(|manifest| String::from_utf8_lossy(&manifest.bytes).contains(OWNER))
        };
        // The record of a killed attempt is no reason for a doubt.
        let of_snapshots =
            stored.keys().filter(|name| name.starts_with(TARGET) && name.contains(".db"));
        let mut snapshots = of_snapshots.filter(|name| !name.ends_with(".attempt.json"));
        let is_described = snapshots.all(|name| !name.starts_with(DRILLS) && is_described(name));
        let owner = stored.iter().find(|(name, _)| name.starts_with("owners/"));
        let has_owner = owner.is_some() || self.objects.iter().all(|it| it.snapshot.is_some());
        let owner_tick = owner.map_or(0, |(_, object)| object.tick);

        let started_tick = self.shared.ledger.borrow().starts.get(&newest.cluster).copied();
        let own = || backups.iter().filter(|backup| backup.cluster == newest.cluster);
        let has_one_history = own().all(|backup| self.epoch(backup) == self.epoch(newest));
        let is_past = |backup: &Object| {
            if backup.cluster != newest.cluster {
                return Some(backup.tick) < started_tick && Some(owner_tick) < started_tick;
            }
            let is_behind = backup.last().revision <= newest.last().revision
                && backup.users.revision <= newest.users.revision;
            let is_recorded =
                backup.snapshot.is_none() || self.is_linked(backup) || has_one_history;
            is_recorded && (backup.reading.has_quorum || is_behind)
        };
        let is_ordered = backups.iter().all(|backup| is_past(backup)) && self.has_true_clocks();
        let is_intact =
            self.objects.iter().chain(&self.files).all(|it| it.is_intact && !it.is_orphan);
        let has_archive = stored.keys().any(|name| !name.starts_with(TARGET));
        let is_archive_ordered =
            !has_archive || self.demands_newest(&self.ends()) && !self.may_doubt_ranks();
        // A rollback behind all archived states looks like a lost disk, for which a person must choose.
        let mut own_bases =
            self.bases().filter(|base| base.cluster == newest.cluster && base.reading.has_quorum);
        let has_origin = has_one_history || !own_bases.any(|base| self.lacks_origin(base));
        is_described && has_owner && is_ordered && is_intact && is_archive_ordered && has_origin
    }
}

impl World<'_> {
    /// Returns the process of a check or of a person.
    fn reliable_pod(&self) -> Pod {
        Pod::reliable(&self.shared, Disk::default())
    }

    /// Makes the dry run of `resume`, and reads its backup. No archive grows during its pause, as after a loss.
    pub(super) fn forecast(&self) -> Result<Start, Violation> {
        let pod = self.reliable_pod();
        let mut report = Report::default();
        let backup = match at_once(dry_run(&pod, backups(&pod, &self.keyring), None, &mut report)) {
            Ok(Some(backup)) => backup,
            Ok(None) => return Ok(Start::Empty),
            Err(error) => return Ok(Start::Refused(error.to_string())),
        };
        match at_once(readers::restore_backup(&pod, &self.keyring, &backup, false)) {
            Ok(restored) if report.keys == Some(restored.keys.len() as u64) => {
                Ok(Start::From(Box::new(backup), restored))
            }
            found => {
                let text = format!("a dry run reports {report:?} for {found:?}");
                Err(Violation { invariant: RIGHT, text })
            }
        }
    }

    /// `resume` gives the last state that any backup shows, or waits for a person.
    pub(super) fn check_resume(&mut self, model: &Model<'_>) -> Checked {
        let mut backups = model.backups();
        match self.forecast()? {
            Start::Empty if backups.is_empty() => Ok(()),
            Start::Empty => {
                violation(NEWEST, format!("the start is empty beside {}", backups[0].path))
            }
            Start::Refused(reason) if model.demands_start() => {
                violation(UNREFUSED, format!("the start: {reason}"))
            }
            Start::Refused(reason) => {
                (self.trace)(format_args!("the start is refused: {reason}"));
                Ok(())
            }
            Start::From(source, _) if let Some(drill) = self.drill_of(&source) => {
                match model.outlives(drill) {
                    Some(backup) => violation(
                        NEWEST,
                        format!("{} is later than the drill {}", backup.path, source.name),
                    ),
                    None => Ok(()),
                }
            }
            Start::From(source, restored) => {
                backups.retain(|backup| !model.hides_rollback(&source, &restored, backup));
                match model.later_than(&restored, &backups) {
                    Some(backup) => violation(
                        NEWEST,
                        format!("{} is later than {restored:?} of {}", backup.path, source.id()),
                    ),
                    None => self.check_state(model, &restored),
                }
            }
        }
    }

    fn drill_of(&self, backup: &Backup) -> Option<&Drill> {
        self.drills.get(backup.cluster?.checked_sub(FIRST_DRILL_ID)? as usize)
    }

    /// Returns the Job that starts a cluster from `source`, or without keys, and the state that it must restore.
    fn resume_job(
        &self,
        cluster: u64,
        source: Option<&Backup>,
        is_chosen: bool,
    ) -> (ResumeJob, Option<Restored>) {
        let pod = self.reliable_pod();
        let read =
            |backup| at_once(readers::restore_backup(&pod, &self.keyring, backup, is_chosen)).ok();
        let restored = source.and_then(read);
        let keys = restored.as_ref().map(|restored| restored.keys.clone());
        let job = ResumeJob {
            keyring: self.keyring.clone(),
            volume: Disk::default(),
            cluster,
            chosen: is_chosen.then(|| source.map_or_else(|| EMPTY_CHOICE.to_owned(), Backup::id)),
            keys: if source.is_some() { keys } else { Some(Keys::new()) },
            earlier_revision: self.shared.ledger.borrow().start_revision,
        };
        (job, restored)
    }

    /// Runs a Job to its end, while the time stands still. Returns the revision of its member.
    fn run_resume(&mut self, job: &ResumeJob) -> Result<Option<i64>, Violation> {
        (self.trace)(format_args!(
            "cluster {} resumes, with the choice {:?}",
            job.cluster, job.chosen
        ));
        let attempts = Attempts::draw(&mut self.draws.pods, self.jobs.has_evictions);
        let failure_percent = self.shared.store.failure_percent.replace(0);
        let created = at_once(attempts.run(job, &self.shared));
        self.shared.store.failure_percent.set(failure_percent);
        self.log_objects();
        let Some(created) = created? else { return Ok(None) };
        self.shared.ledger.borrow_mut().start_revision = created.revision;
        Ok(Some(created.revision))
    }

    /// Loses the cluster, and starts its successor from the target. In a doubt, the simulated person lists the target,
    /// and chooses a backup of the lost cluster.
    pub(super) fn resume(&mut self) -> Checked {
        let target = Folder::open_target(&self.reliable_pod().target).expect(RELIABLE);
        let search = at_once(Search::once(&target, OWNER)).expect(RELIABLE);
        let lost = self.shared.cluster.borrow().now().id;
        let is_own = |backup: &&Backup| backup.cluster == Some(lost);
        let automatic = search.newest(false).ok().flatten().filter(is_own);
        let Some(source) = automatic.or_else(|| search.lineage().own().into_iter().rfind(is_own))
        else {
            return Ok(());
        };
        // A failed start would leave a record under an ID that the model gives to the next cluster.
        let (job, Some(restored)) = self.resume_job(lost + 1, Some(source), automatic.is_none())
        else {
            return Ok(());
        };
        let revision = self.run_resume(&job)?.expect("the failure of this Job is a violation");
        (self.trace)(format_args!("cluster {} starts from {}", job.cluster, source.id()));
        self.shared.ledger.borrow_mut().starts.insert(job.cluster, self.shared.store.tick());

        let now_ms = self.now_ms();
        let mut cluster = self.shared.cluster.borrow_mut();
        let period =
            cluster.periods.iter().rfind(|period| period.id == lost && restored.is(&period.state));
        let state = Rc::clone(&period.expect("a restore equals the model").state);
        cluster.restore(now_ms, state, restored.users, job.cluster);
        cluster.raise(now_ms, revision);
        Ok(())
    }

    /// Records that a restore in place has given the cluster its present ID.
    pub(super) fn record_replacement(&mut self, replaced: u64) {
        let pod = self.reliable_pod();
        let cluster = self.shared.cluster.borrow();
        let restore = Restore {
            place: &pod.target.join("elsewhere"),
            point: None,
            cluster: cluster.now().id,
            start_revision: cluster.now().state.revision,
        };
        let successor = Successor { owner: OWNER.to_owned(), replaces: Some(replaced) };
        at_once(successor.record(&pod, &restore, &mut Report::default()));

        // A failure only warns, and the model would then excuse each doubt that the missing record causes.
        let is_record =
            |(sign, name): &(char, String)| *sign == '+' && name.starts_with(RESTORE_RECORDS);
        let journal = self.shared.store.journal.borrow();
        assert!(journal[pod.began_tick..].iter().any(is_record), "{RELIABLE}");
    }

    /// Returns the Job of a second cluster, and the cluster ID of its source. A person passes each doubt.
    fn drill_job(&self, cluster: u64) -> (ResumeJob, Option<u64>) {
        let target = Folder::open_target(&self.reliable_pod().target).expect(RELIABLE);
        let search = at_once(Search::once(&target, OWNER)).expect(RELIABLE);
        let newest = search.newest(false);
        let is_chosen = newest.is_err();
        let source = newest.unwrap_or_else(|question| question.candidates.first().copied());
        let (mut job, _) = self.resume_job(cluster, source, is_chosen);
        if job.keys.is_none() && !is_chosen {
            (job, _) = self.resume_job(cluster, source, true);
        }
        (job, source.and_then(|backup| backup.cluster))
    }

    /// Starts a drill, and deletes the previous one. If the backup is unreadable, the previous drill goes on.
    pub(super) fn start_drill(&mut self) -> Checked {
        let (job, source_id) = self.drill_job(FIRST_DRILL_ID + self.drills.len() as u64);
        let Some(revision) = self.run_resume(&job)? else { return Ok(()) };

        let started_ms = self.now_ms();
        let mut cluster = Cluster::new(started_ms);
        cluster.raise(started_ms, revision + 1);
        let revisions =
            self.shared.cluster.borrow().periods.iter().map(|period| period.state.revision).max();
        self.drills.push(Drill {
            cluster,
            started_ms,
            tick: self.shared.store.tick() - 1,
            original_id: self.shared.cluster.borrow().now().id,
            source_id,
            original_revision: revisions.unwrap_or(0),
            saved_ms: None,
        });
        Ok(())
    }

    /// Starts a drill between two attempts of another start. The drill has the higher revision, so the retry must fail.
    pub(super) fn overtake_start(&mut self) -> Checked {
        let (job, _) = self.drill_job(FIRST_CANCELLED_ID + self.shared.store.tick() as u64);
        let Some(revision) = self.run_resume(&job)? else { return Ok(()) };
        self.start_drill()?;
        let is_overtaken = self.shared.ledger.borrow().start_revision > revision;
        let pod = Pod::reliable(&self.shared, job.volume.clone());
        if is_overtaken && at_once(job.attempt(&pod)).is_ok() {
            return violation(
                UNACCEPTED,
                format!("a later start has overtaken revision {revision}"),
            );
        }
        Ok(())
    }

    /// Lets the last drill write and save.
    pub(super) fn save_drill(&mut self) {
        let now_ms = self.now_ms();
        let pod = self.reliable_pod();
        let cluster = FIRST_DRILL_ID + self.drills.len() as u64 - 1;
        let Some(drill) = self.drills.last_mut() else { return };
        drill.cluster.write(now_ms, &mut self.draws.steps);
        drill.saved_ms.get_or_insert(now_ms);

        let time_ms = self.shared.clocks.borrow().moment(SAVER).time_ms + 1;
        let member = SendingMember(|| Sent {
            bytes: drill.cluster.snapshot(true),
            cluster,
            time_ms,
            has_quorum: true,
        });
        let location = format!("{DRILLS}{cluster}-{}.db", drill.cluster.now().state.revision);
        let place = pod.target.join(location.trim_start_matches(TARGET));
        let request = plain_request(&member, &place, &self.keyring);
        at_once(save(&pod, &request, &mut Report::default())).expect(RELIABLE);
    }
}
