//! The commands that run beside the archivers: saves, deletions, merges and restores.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;

use super::cluster::Users;
use super::invariants::{Point, Reach, Restored, at_once, restore};
use super::process::{Shared, poll};
use super::store::{Memory, Store, file_of, pause};
use super::{Fault, SAVER, Violation, World};
use crate::backup::archive::{ArchiveError, BaseName, Link, Snapshot, Target, TimelineId};

const MERGE_AGE_MS: i64 = 20_000;

/// A snapshot that a save has taken.
#[derive(Clone)]
pub(super) struct Saved {
    location: String,
    name: BaseName,
    /// The snapshot and its link as they were stored.
    file: Bytes,
    link: Vec<u8>,
    pub(super) cluster: u64,
    pub(super) revision: i64,
    pub(super) keys: BTreeMap<Bytes, Bytes>,
    pub(super) users: Users,
}

impl Saved {
    pub(super) fn point(&self) -> Point {
        (self.name.timeline, self.revision)
    }

    /// Whether no fault has hit the snapshot. A restore cannot tell, because any empty snapshot stands in for another.
    pub(super) fn is_intact(&self, store: &Store) -> bool {
        store.objects.borrow().get(&self.location) == Some(&self.file)
    }
}

/// Times, each after the point that it restores.
type Times = Vec<(Point, i64)>;

enum Done {
    Saved(Saved),
    Deleted(String),
    Merged,
    Restored(Restored),
}

#[derive(Default)]
pub(super) struct Jobs {
    running: Vec<LocalBoxFuture<'static, Result<Done, ArchiveError>>>,
    /// Oldest first.
    saved: Vec<Saved>,
    /// The snapshots whose deletion has begun, but not succeeded.
    doomed: Vec<String>,
    saves: u64,
    /// The points and the times that the running jobs must keep.
    kept: Option<(Vec<Point>, Times)>,
    /// The reach of the backups before the running deletions.
    reach: Option<Reach>,
}

impl Jobs {
    pub(super) fn is_comparing(&self) -> bool {
        self.kept.is_some()
    }
}

impl World<'_> {
    /// Starts jobs, if none are running. Otherwise sometimes kills them.
    pub(super) fn start_job(&mut self) {
        if !self.jobs.running.is_empty() {
            if self.rng.u32(..3) == 0 {
                (self.trace)(format_args!("the jobs are killed"));
                self.jobs.running.clear();
            }
            return;
        }
        match self.rng.u32(..10) {
            0..4 => {
                let lacks_quorum = self.has_stale_members && self.rng.bool();
                self.start_save(!lacks_quorum);
            }
            4..7 => self.start_retention(),
            _ => self.start_merges(),
        }
    }

    pub(super) fn kill_jobs(&mut self) -> Result<(), Violation> {
        self.jobs.running.clear();
        self.advance_jobs()
    }

    pub(super) fn start_save(&mut self, has_quorum: bool) {
        self.jobs.saves += 1;
        let location = format!("../{:03}.db", self.jobs.saves);
        self.jobs.running.push(Box::pin(save(
            self.shared.clone(),
            self.memory(),
            location,
            has_quorum,
            self.rng.u32(..),
        )));
    }

    fn memory(&self) -> Memory {
        Memory { store: self.store.clone(), is_reliable: false }
    }

    /// Deletes the oldest snapshots at once, and sometimes one out of order. Repeats unfinished deletions.
    fn start_retention(&mut self) {
        let Some(count) = self.jobs.saved.len().checked_sub(self.rng.usize(1..=2)) else { return };
        // The worst moment for a fault is just before retention relies on a snapshot.
        if self.rots && self.rng.u32(..4) == 0 {
            self.damage(Fault::Corruption, &self.jobs.saved[count].location.clone());
        }
        let start = if self.rng.u32(..6) == 0 { self.rng.usize(..=count) } else { 0 };
        self.jobs.doomed.extend(self.jobs.saved.drain(start..count).map(|saved| saved.location));
        // A snapshot that has lost its file or its link is no base any more.
        let objects = self.store.objects.borrow().clone();
        let mut kept = self.jobs.saved.clone();
        kept.retain(|it| {
            objects.contains_key(&it.location) && objects.contains_key(&it.name.path())
        });
        kept.retain(|it| !it.name.may_be_stale);
        // A corrupt link cannot show whether its snapshot exists, so the link expires with any later snapshot.
        kept.retain(|it| {
            let is_outlived = self.jobs.doomed.iter().any(|doomed| *doomed > it.location);
            objects[&it.name.path()][..] == it.link[..] || !is_outlived
        });
        let points = [self.points_from(&kept), self.points_of_lost_clusters()].concat();
        self.jobs.kept = Some((points, Vec::new()));
        self.jobs.reach = Some(self.reach());
        (self.trace)(format_args!("deleting {:?}, keeping {:?}", self.jobs.doomed, self.jobs.kept));
        for location in self.jobs.doomed.clone() {
            let archive = self.shared.archive.clone();
            let memory = self.memory();
            self.jobs.running.push(Box::pin(async move {
                let expiry = archive.expire(&location).await?;
                memory.delete(vec![location.clone()]).await?;
                archive.delete(&expiry).await.map(|_| Done::Deleted(location))
            }));
        }
        if self.rng.bool() {
            self.push_merge();
        }
    }

    /// Starts one or two merges, and a restore that has listed the archive before them.
    fn start_merges(&mut self) {
        let times = self.sample_times();
        (self.trace)(format_args!("merging, keeping {times:?}"));
        (0..self.rng.u32(1..=2)).for_each(|_| self.push_merge());
        if let Some(&((id, revision), _)) = self.rng.choice(&times) {
            let archive = self.shared.archive.clone();
            let catalog = at_once(self.reader.catalog()).expect("the samples come from it");
            self.jobs.running.push(Box::pin(async move {
                for _ in 0..20 {
                    pause().await;
                }
                restore(&archive, &catalog, Target::Revision(revision), Some(id))
                    .await
                    .map(Done::Restored)
            }));
        }
        self.jobs.kept = Some((Vec::new(), times));
    }

    fn push_merge(&mut self) {
        let archive = self.shared.archive.clone();
        self.jobs
            .running
            .push(Box::pin(async move { archive.merge(MERGE_AGE_MS).await.map(|_| Done::Merged) }));
    }

    pub(super) fn advance_jobs(&mut self) -> Result<(), Violation> {
        for _ in 0..self.rng.u32(..12) {
            let position = self.rng.usize(..self.jobs.running.len().max(1));
            if let Some(result) = self.jobs.running.get_mut(position).and_then(poll) {
                drop(self.jobs.running.remove(position));
                self.finish_job(result)?;
            }
        }
        match self.jobs.kept.take_if(|_| self.jobs.running.is_empty()) {
            Some((points, times)) => {
                self.log_objects();
                if let Some(before) = self.jobs.reach.take() {
                    self.check_reach(before)?;
                }
                self.check_kept(&points, &times)
            }
            None => Ok(()),
        }
    }

    fn finish_job(&mut self, result: Result<Done, ArchiveError>) -> Result<(), Violation> {
        match result {
            Ok(Done::Saved(saved)) => self.jobs.saved.push(saved),
            Ok(Done::Deleted(location)) => self.jobs.doomed.retain(|other| *other != location),
            Ok(Done::Merged) => {}
            Ok(Done::Restored(restored)) => self.check_state(&restored)?,
            Err(error) => {
                (self.trace)(format_args!("a job has failed: {error}"));
                let is_merging =
                    self.jobs.kept.as_ref().is_some_and(|(_, times)| !times.is_empty());
                if is_merging && !self.is_damaged && !matches!(error, ArchiveError::Location(_)) {
                    let invariant = "a merge fails no restore that runs beside it";
                    return Err(Violation { invariant, text: error.to_string() });
                }
            }
        }
        Ok(())
    }
}

/// Takes the steps of `quorate snapshot save --archive`.
async fn save(
    shared: Shared,
    memory: Memory,
    location: String,
    has_quorum: bool,
    random: u32,
) -> Result<Done, ArchiveError> {
    let highest = shared.archive.highest().await?;
    let time_ms = shared.clocks.borrow().moment(SAVER).time_ms + 1;
    let (bytes, cluster, users, state) = {
        let cluster = shared.cluster.borrow();
        let (seen, _) = cluster.member(has_quorum);
        (cluster.snapshot(has_quorum), seen.id, seen.users, seen.state.clone())
    };
    let snapshot = Snapshot::open(file_of(&bytes), &location).await?;
    let link = Link::new(location.clone(), &snapshot.image, file_of(&bytes).path())?;
    let timeline = TimelineId::above(highest, time_ms, random);
    let name = BaseName {
        time_ms,
        identity: snapshot.identity,
        cluster,
        timeline,
        is_saved: true,
        may_be_stale: !has_quorum,
    };
    let file = Bytes::from(bytes);
    memory.put(&location, file.clone()).await?;
    shared.archive.add_link(&name, &link).await?;
    let (revision, keys) = (state.revision, state.keys.clone());
    let link = serde_json::to_vec(&link).expect("texts and numbers have a JSON form");
    Ok(Done::Saved(Saved { location, name, file, link, cluster, revision, keys, users }))
}
