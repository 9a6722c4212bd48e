//! Starts clusters from the target as `resume` does, and compares its choice with the model.
//!
//! A *drill* is a second cluster of the same owner, which starts from the target while the original lives.

use std::rc::Rc;

use super::cluster::{BUMP, Cluster};
use super::commands::{self, Restored};
use super::expected::LAG_MS;
use super::invariants::{Checked, NEWEST, UNREFUSED, at_once, violation};
use super::model::{Model, Object, manifest_of};
use super::store::{Memory, TARGET, file_of};
use super::{OWNER, SAVER, World};
use crate::tools::backup::archive::{BaseName, Snapshot, TimelineId};
use crate::tools::backup::location::Folder;
use crate::tools::backup::resume::{NamedRestore, Search};
use crate::tools::backup::survey::{Backup, record};

const RELIABLE: &str = "the requests of a check do not fail";
/// The store's clock and an archiver's clock may differ by this much unnoticed.
const MINUTE_MS: i64 = 60_000;
/// The drills have this cluster ID and the next ones.
const FIRST_DRILL_ID: u64 = 1000;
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
        let mut snapshots =
            stored.keys().filter(|name| name.starts_with(TARGET) && name.contains(".db"));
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
        is_described && has_owner && is_ordered && is_intact && is_archive_ordered
    }
}

impl World<'_> {
    /// Returns the target for a check. Its requests neither fail nor yield.
    fn target(&self) -> Folder {
        Folder::in_memory(Memory::new(&self.shared.store, true).of_target())
    }

    /// Makes the dry run of `resume`. No archive grows during its pause, as after a loss.
    pub(super) fn forecast(&self) -> Start {
        let target = self.target();
        let search =
            at_once(Search::until_quiet(&target, OWNER, None, async || {})).expect(RELIABLE);
        match search.newest(false) {
            Ok(None) => Start::Empty,
            Ok(Some(backup)) => {
                match at_once(commands::restore_backup(&target, &self.reader(), backup, false)) {
                    Ok(restored) => Start::From(Box::new(backup.clone()), restored),
                    Err(error) => Start::Refused(error.to_string()),
                }
            }
            Err(question) => Start::Refused(format!("{question:?}")),
        }
    }

    /// `resume` gives the last state that any backup shows, or waits for a person.
    pub(super) fn check_resume(&mut self, model: &Model<'_>) -> Checked {
        let mut backups = model.backups();
        match self.forecast() {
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

    /// Loses the cluster, and starts its successor from the target. In a doubt, the simulated person chooses a backup
    /// of the lost cluster.
    pub(super) fn resume(&mut self) {
        let target = self.target();
        let search = at_once(Search::once(&target, OWNER)).expect(RELIABLE);
        let lost = self.shared.cluster.borrow().now().id;
        let is_own = |backup: &&Backup| backup.cluster == Some(lost);
        let automatic = search.newest(false).ok().flatten().filter(is_own);
        let Some(source) = automatic.or_else(|| search.lineage().own().into_iter().rfind(is_own))
        else {
            return;
        };
        let restored =
            at_once(commands::restore_backup(&target, &self.reader(), source, automatic.is_none()));
        let Ok(restored) = restored else { return };
        let stored = at_once(search.record_start(lost + 1, Some(source), BUMP)).expect(RELIABLE);
        (self.trace)(format_args!("cluster {} starts from {}", stored.cluster, source.id()));
        self.shared.ledger.borrow_mut().starts.insert(stored.cluster, self.shared.store.tick());

        let now_ms = self.now_ms();
        let mut cluster = self.shared.cluster.borrow_mut();
        let period =
            cluster.periods.iter().rfind(|period| period.id == lost && restored.is(&period.state));
        let state = Rc::clone(&period.expect("a restore equals the model").state);
        cluster.restore(now_ms, state, restored.users, stored.cluster);
        cluster.raise(now_ms, stored.start_revision);
    }

    /// Records that a restore in place has given the cluster its present ID.
    pub(super) fn record_replacement(&mut self, replaced: u64) {
        let target = self.target();
        let search = at_once(Search::once(&target, OWNER)).expect(RELIABLE);
        let cluster = self.shared.cluster.borrow();
        let (stored, _) = search.record_of(&NamedRestore {
            name: "elsewhere",
            point: None,
            cluster: cluster.now().id,
            start_revision: cluster.now().state.revision,
            replaces: Some(replaced),
        });
        at_once(record(&target, &stored)).expect(RELIABLE);
    }

    /// Starts a drill, and deletes the previous one. A person passes each doubt.
    pub(super) fn start_drill(&mut self) {
        let target = self.target();
        let search = at_once(Search::once(&target, OWNER)).expect(RELIABLE);
        let source =
            search.newest(false).unwrap_or_else(|question| question.candidates.first().copied());
        let id = FIRST_DRILL_ID + self.drills.len() as u64;
        let stored = at_once(search.record_start(id, source, BUMP)).expect(RELIABLE);
        (self.trace)(format_args!("drill {id} starts from {:?}", stored.source));

        let started_ms = self.now_ms();
        let mut cluster = Cluster::new(started_ms);
        cluster.raise(started_ms, stored.start_revision + 1);
        let revisions =
            self.shared.cluster.borrow().periods.iter().map(|period| period.state.revision).max();
        self.drills.push(Drill {
            cluster,
            started_ms,
            tick: self.shared.store.tick() - 1,
            original_id: self.shared.cluster.borrow().now().id,
            source_id: source.and_then(|backup| backup.cluster),
            original_revision: revisions.unwrap_or(0),
            saved_ms: None,
        });
    }

    /// Lets the last drill write and save.
    pub(super) fn save_drill(&mut self) {
        let now_ms = self.now_ms();
        let cluster = FIRST_DRILL_ID + self.drills.len() as u64 - 1;
        let drill = self.drills.last_mut().expect("a drill has started");
        drill.cluster.write(now_ms, &mut self.draws.steps);
        drill.saved_ms.get_or_insert(now_ms);

        let bytes = drill.cluster.snapshot(true);
        let identity = at_once(Snapshot::open(file_of(&bytes), DRILLS)).expect(RELIABLE).identity;
        let time_ms = self.shared.clocks.borrow().moment(SAVER).time_ms + 1;
        let timeline = TimelineId::above(None, time_ms, 0);
        let name =
            BaseName { time_ms, identity, cluster, timeline, is_saved: true, may_be_stale: false };
        let location = format!("{DRILLS}{cluster}-{}.db", identity.revision);
        let memory = Memory::new(&self.shared.store, true);
        at_once(commands::store_snapshot(&memory, &location, bytes, &name)).expect(RELIABLE);
    }
}
