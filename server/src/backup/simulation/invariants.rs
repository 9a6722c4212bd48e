//! Compares the restores of an archive with the model.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::cluster::{Period, Users};
use super::process::poll;
use super::{Violation, World};
use crate::backup::archive::{
    Archive, ArchiveError, Catalog, Range, Reason, Target, TimelineId, time_text,
};
use crate::backup::archiver::PAUSE_MS_MAX;
use crate::mvcc::stored;
use crate::storage::etcd::read_users;

const RIGHT: &str = "a restore equals the model or is refused";
const NEWEST: &str = "the newest state has all that was archived";
const OFFERED: &str = "an offered point can be restored";
const KEPT: &str = "retention and merges keep restorable points";
const UNDISPLACED: &str = "retention keeps a current backup, and a stale one that goes beyond it";
const RECOVERS: &str = "the archive recovers after the last fault";

/// A restore to a time may lack the changes of 5 s. Clocks may also differ by that much unnoticed.
const TIME_ERROR_MS: i64 = 12_000;

/// The result of a restore.
#[derive(Debug)]
pub(super) struct Restored {
    revision: i64,
    keys: BTreeMap<Bytes, Bytes>,
    users: Users,
    is_users_noted: bool,
}

/// From this revision on, a new cluster does not repeat the keys of a lost cluster by chance.
const UNIQUE_REVISION_MIN: i64 = 20;

/// The highest revisions of the backups with and without a quorum.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reach {
    current: Option<i64>,
    stale: Option<i64>,
}

/// A revision of a timeline.
pub(super) type Point = (TimelineId, i64);

fn violation(invariant: &'static str, text: String) -> Result<(), Violation> {
    Err(Violation { invariant, text })
}

/// A lone snapshot stops being a timeline once an archiver has reached its revision.
fn is_followed(range: &Range) -> bool {
    range.timeline.reason != Reason::Saved
}

/// Runs work whose requests do not yield.
pub(super) fn at_once<T>(work: impl Future<Output = T>) -> T {
    let mut work: futures_util::future::LocalBoxFuture<'_, T> = Box::pin(work);
    loop {
        if let Some(result) = poll(&mut work) {
            return result;
        }
    }
}

pub(super) async fn restore(
    archive: &Archive,
    catalog: &Catalog,
    target: Target<'_>,
    timeline: Option<TimelineId>,
) -> Result<Restored, ArchiveError> {
    let point = archive.locate(catalog, target, timeline).await?;
    let mut keys = BTreeMap::new();
    let plan = archive.replay(&point, |row| {
        if !row.key.is_tombstone() {
            keys.insert(stored::key(&row.stored).expect("a row has a key"), row.stored);
        }
    });
    let plan = plan.await?;
    let users = read_users(&plan.base.image)?;
    let users =
        Users { revision: users.revision(), role: users.role_names()[0].as_bytes()[0] - b'a' };
    Ok(Restored {
        revision: point.revision,
        keys,
        users,
        is_users_noted: plan.users_note.is_some(),
    })
}

impl Restored {
    fn has_keys_of(&self, period: &Period) -> bool {
        period.state.revision == self.revision && period.state.keys == self.keys
    }
}

impl World<'_> {
    fn restore(
        &self,
        target: Target<'_>,
        timeline: Option<TimelineId>,
    ) -> Result<Restored, ArchiveError> {
        at_once(async {
            restore(
                &self.reader,
                &self.reader.catalog_for(target, timeline).await?,
                target,
                timeline,
            )
            .await
        })
    }

    /// Returns the true times of the periods that satisfy a condition, each with its end.
    fn times_of(&self, condition: impl Fn(&Period) -> bool) -> Vec<(i64, i64)> {
        let cluster = self.shared.cluster.borrow();
        let starts = cluster.periods.iter().map(|period| period.from_ms);
        let ends = starts.skip(1).chain([self.shared.clocks.borrow().now_ms]);
        let periods = cluster.periods.iter().zip(ends).filter(|(period, _)| condition(period));
        periods.map(|(period, to_ms)| (period.from_ms, to_ms)).collect()
    }

    /// The cluster had these keys, and had these users at about that time, unless the restore says otherwise.
    pub(super) fn check_state(&self, restored: &Restored) -> Result<(), Violation> {
        let with_keys = self.times_of(|period| restored.has_keys_of(period));
        let with_users = self.times_of(|period| period.users == restored.users);
        let is_together = with_keys.iter().any(|keys| {
            with_users.iter().any(|users| users.0 <= keys.1 && keys.0 <= users.1 + TIME_ERROR_MS)
        });
        if with_keys.is_empty() || !is_together && !restored.is_users_noted {
            return violation(RIGHT, format!("the cluster never had {restored:?}"));
        }
        Ok(())
    }

    /// The cluster had the state at a moment at which some clock showed that time.
    fn check_time(&self, restored: &Restored, time_ms: i64) -> Result<(), Violation> {
        self.check_state(restored)?;
        let clocks = self.shared.clocks.borrow();
        // A new process takes a small jump for a pause.
        let error_ms = TIME_ERROR_MS + if self.has_jumped() { PAUSE_MS_MAX } else { 0 };
        let is_right = self
            .times_of(|period| restored.has_keys_of(period))
            .iter()
            .any(|(from_ms, to_ms)| clocks.showed(time_ms, from_ms - error_ms, to_ms + error_ms));
        match is_right {
            true => Ok(()),
            false => {
                violation(RIGHT, format!("at {time_ms}, the cluster did not have {restored:?}"))
            }
        }
    }

    /// Restores the newest state, a random revision and a random time.
    pub(super) fn check_restores(&mut self) -> Result<(), Violation> {
        if let Ok(restored) = self.restore(Target::Newest, None) {
            self.check_state(&restored)?;
            self.check_newest(&restored)?;
            self.restores += 1;
        }
        let Ok(catalog) = at_once(self.reader.catalog()) else { return Ok(()) };
        let ranges = [catalog.ranges(), catalog.disputed()].concat();
        let Some(range) = self.rng.choice(&ranges) else { return Ok(()) };
        let revision = self.rng.i64(range.from_revision..=range.to_revision);
        if let Ok(restored) = self.restore(Target::Revision(revision), Some(range.timeline.id)) {
            self.check_state(&restored)?;
            self.restores += 1;
        }
        let time_ms = self.rng.i64(range.span.from_ms..=range.span.to_ms);
        if let Ok(restored) = self.restore(Target::Time(&time_text(time_ms)), None) {
            self.check_time(&restored, time_ms)?;
            self.restores += 1;
        }
        Ok(())
    }

    /// No state that the archive can restore by its timeline came after the newest state.
    fn check_newest(&self, newest: &Restored) -> Result<(), Violation> {
        let newest_ms =
            self.times_of(|period| newest.has_keys_of(period)).last().map(|times| times.1);
        let catalog = at_once(self.reader.catalog()).expect("a restore has listed it");
        // Without a quorum, only a higher revision shows that a snapshot is newer.
        let mut stale = catalog.stale();
        stale.retain(|range| range.to_revision > newest.revision);
        let ranges = [catalog.ranges(), catalog.disputed(), stale].concat();
        let ends: BTreeMap<TimelineId, i64> =
            ranges.iter().fold(BTreeMap::new(), |mut ends, range| {
                let end = ends.entry(range.timeline.id).or_insert(0);
                *end = range.to_revision.max(*end);
                ends
            });
        for (id, end) in ends {
            let target = Target::Revision(end);
            let Ok(other) = at_once(restore(&self.reader, &catalog, target, Some(id))) else {
                continue;
            };
            let other_ms =
                self.times_of(|period| other.has_keys_of(period)).first().map(|times| times.0);
            if other_ms > newest_ms {
                return violation(
                    NEWEST,
                    format!("it is {newest:?}, but timeline {id} has {other:?}"),
                );
            }
        }
        Ok(())
    }

    /// Verifies the archive, and restores both ends of each range that `status` then shows.
    pub(super) fn check_offers(&mut self) -> Result<(), Violation> {
        let Ok(findings) = at_once(self.reader.verify(&mut |_, _| {})) else { return Ok(()) };
        (self.trace)(format_args!("verify finds {:?}", findings.defects));
        // A timeline may lack its base for a while, and retention may delete it meanwhile. Any other defect needs a cause.
        let has_cause = |defect: &String| {
            // A late upload of one archiver may contradict the chunks with which the other has continued.
            let is_fork = self.machines.len() > 1 && defect.contains("another history");
            self.is_damaged || is_fork || defect.contains(" lacks ")
        };
        if !findings.defects.iter().all(has_cause) {
            return violation(
                OFFERED,
                format!("no object was damaged, but: {:?}", findings.defects),
            );
        }
        let offered = at_once(self.reader.intact_catalog()).expect("verify has listed it");
        for Range { timeline, from_revision, to_revision, span } in
            [offered.ranges(), offered.stale()].concat()
        {
            let time_ms = self.rng.i64(span.from_ms..=span.to_ms);
            let time = time_text(time_ms);
            for target in [
                Target::Revision(from_revision),
                Target::Revision(to_revision),
                Target::Time(&time),
            ] {
                match self.restore(target, Some(timeline.id)) {
                    Ok(restored) => self.check_state(&restored)?,
                    // One archiver's chunks may fill a hole in the revisions of another, but not in its times.
                    Err(error)
                        if error.to_string().contains("a chunk with that time is missing")
                            && self.is_damaged
                            && self.machines.len() > 1 => {}
                    // `status` does not compare the clocks of two archivers.
                    Err(error)
                        if error.to_string().contains("clocks of two archivers")
                            && self.has_jumped() => {}
                    Err(error) => {
                        return violation(
                            OFFERED,
                            format!("{target:?} of timeline {}: {error}", timeline.id),
                        );
                    }
                }
                self.restores += 1;
            }
        }
        Ok(())
    }

    fn has_jumped(&self) -> bool {
        !self.shared.clocks.borrow().jumps.is_empty()
    }

    /// Returns restorable points from the revisions of these saved snapshots on.
    pub(super) fn points_from(&mut self, kept: &[super::Saved]) -> Vec<Point> {
        let Ok(catalog) = at_once(self.reader.catalog()) else { return Vec::new() };
        let is_restorable = |(id, revision): &Point| {
            at_once(restore(&self.reader, &catalog, Target::Revision(*revision), Some(*id))).is_ok()
        };
        let intact = kept.iter().filter(|saved| saved.is_intact(&self.store));
        let intact: Vec<Point> = intact.map(super::Saved::point).filter(is_restorable).collect();
        let mut points = Vec::new();
        let has_chunks = |range: &Range| {
            range.from_revision < range.to_revision || range.span.from_ms < range.span.to_ms
        };
        let ranges = [catalog.ranges(), catalog.disputed()].concat();
        for range in ranges.into_iter().filter(is_followed) {
            let id = range.timeline.id;
            // A timeline without a chunk has only one state, for which an intact snapshot may stand.
            for saved in
                kept.iter().filter(|it| has_chunks(&range) || !intact.contains(&it.point()))
            {
                let Ok(at_base) = at_once(restore(
                    &self.reader,
                    &catalog,
                    Target::Revision(saved.revision),
                    Some(id),
                )) else {
                    continue;
                };
                let is_base = at_base.keys == saved.keys && at_base.users == saved.users;
                if is_base && range.timeline.cluster == saved.cluster {
                    points.extend([
                        (id, saved.revision),
                        (id, range.to_revision.max(saved.revision)),
                    ]);
                }
            }
        }
        points.sort_unstable();
        points.dedup();
        points.retain(is_restorable);
        [intact, points].concat()
    }

    /// Returns the restorable ends of the ranges of lost clusters, once an archiver has found their successor.
    pub(super) fn points_of_lost_clusters(&self) -> Vec<Point> {
        let Ok(catalog) = at_once(self.reader.catalog()) else { return Vec::new() };
        let first_id = self.shared.cluster.borrow().first_id;
        let (mut lost, present): (Vec<Range>, Vec<Range>) = [catalog.ranges(), catalog.disputed()]
            .concat()
            .into_iter()
            .partition(|range| range.timeline.cluster < first_id);
        let rank = |range: &Range| range.timeline.id.rank();
        if present.iter().filter(|it| is_followed(it)).map(rank).max()
            <= lost.iter().map(rank).max()
        {
            return Vec::new();
        }
        lost.retain(|range| is_followed(range) && range.to_revision >= UNIQUE_REVISION_MIN);
        let ends = |it: &Range| [it.from_revision, it.to_revision].map(|end| (it.timeline.id, end));
        let mut points: Vec<Point> = lost.iter().flat_map(ends).collect();
        points.retain(|(id, revision)| {
            at_once(restore(&self.reader, &catalog, Target::Revision(*revision), Some(*id))).is_ok()
        });
        points
    }

    pub(super) fn reach(&self) -> Reach {
        let catalog = at_once(self.reader.catalog()).unwrap_or_default();
        let end = |ranges: &[Range]| ranges.iter().map(|range| range.to_revision).max();
        let current = end(&[catalog.ranges(), catalog.disputed()].concat());
        Reach { current, stale: end(&catalog.stale()) }
    }

    /// Retention has left a current backup, and the revision of a stale snapshot that went beyond all others.
    pub(super) fn check_reach(&self, before: Reach) -> Result<(), Violation> {
        let after = self.reach();
        let has_lost_current = before.current.is_some() && after.current.is_none();
        let has_lost_stale =
            before.stale > before.current && before.stale > after.current.max(after.stale);
        // Retention may delete a corrupt snapshot, which the catalog still lists.
        if (has_lost_current || has_lost_stale) && !self.is_damaged {
            return violation(UNDISPLACED, format!("{before:?} has become {after:?}"));
        }
        Ok(())
    }

    /// Returns a random time of each range, with the revision that it restores.
    pub(super) fn sample_times(&mut self) -> Vec<(Point, i64)> {
        let Ok(catalog) = at_once(self.reader.catalog()) else { return Vec::new() };
        let mut samples = Vec::new();
        for Range { timeline, span, .. } in catalog.ranges().into_iter().filter(is_followed) {
            // The time of a base counts only until a chunk confirms later times.
            if span.from_ms == span.to_ms {
                continue;
            }
            let time_ms = self.rng.i64(span.from_ms..=span.to_ms);
            let time = time_text(time_ms);
            let restored = self.restore(Target::Time(&time), Some(timeline.id));
            samples
                .extend(restored.ok().map(|restored| ((timeline.id, restored.revision), time_ms)));
        }
        samples
    }

    pub(super) fn check_kept(
        &self,
        points: &[Point],
        times: &[(Point, i64)],
    ) -> Result<(), Violation> {
        for (id, revision) in points.iter().chain(times.iter().map(|(point, _)| point)) {
            let restored = self.restore(Target::Revision(*revision), Some(*id));
            match restored {
                Ok(restored) => self.check_state(&restored)?,
                Err(error) => {
                    return violation(
                        KEPT,
                        format!("revision {revision} of timeline {id}: {error}"),
                    );
                }
            }
        }
        for ((id, _), time_ms) in times {
            match self.restore(Target::Time(&time_text(*time_ms)), Some(*id)) {
                Ok(restored) => self.check_time(&restored, *time_ms)?,
                // The time of a saved base counts once the chunks have caught up with the saver's clock.
                Err(error)
                    if error.to_string().contains("before the first base") && self.has_jumped() => {
                }
                Err(error)
                    if error.to_string().contains("clocks of two archivers")
                        && self.has_jumped() => {}
                Err(error) => {
                    return violation(KEPT, format!("time {time_ms} of timeline {id}: {error}"));
                }
            }
        }
        Ok(())
    }

    /// The newest state is the cluster's state.
    pub(super) fn check_recovered(&self) -> Result<(), Violation> {
        let cluster = self.shared.cluster.borrow();
        match self.restore(Target::Newest, None) {
            Ok(it) if it.has_keys_of(cluster.now()) && it.users == cluster.now().users => Ok(()),
            other => violation(
                RECOVERS,
                format!("at revision {}: {other:?}", cluster.now().state.revision),
            ),
        }
    }
}
