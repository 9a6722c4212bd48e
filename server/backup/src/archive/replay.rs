//! Reads the state at a revision from a base and the chunks after it.
//!
//! A day of history may be far larger than a member's quota. So a restore writes only the rows that a compaction at
//! the target would leave, in two passes:
//!
//! 1. Find the last row of each key. This pass checks every object, and writes nothing.
//! 2. Read the objects that have such rows again, and write those rows.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use futures_util::future::join;
use futures_util::{StreamExt as _, stream};
use quorate_logic::mvcc::{Revision, Row, stored};
use quorate_storage::backup::{Image, ImageError};
use quorate_storage::etcd::read_lease_ttls;
use tokio::sync::mpsc;

use super::base::Snapshot;
use super::error::ArchiveError;
use super::format::{Chunk, Signature};
use super::model::{ANY_BASE, Defect, Path, Step};
use super::point::Point;
use super::reader::classify;
use super::store::READS_IN_FLIGHT;
use crate::location::Progress;
use crate::restore::{BYTES_PER_PART, ROWS_PER_PART, revision_of};

/// The TTL of a lease that had expired before an archiver saw it.
const EXPIRED_LEASE_TTL_S: i64 = 60;

/// Shows the course of a restore.
pub struct Report {
    /// Takes the downloaded bytes of a base.
    pub downloaded: Box<Progress>,
    /// Takes the number of revisions that the first pass has read.
    pub replayed: Box<Progress>,
    /// Takes the bytes that the second pass has written.
    pub written: Box<Progress>,
    /// Takes the reason why an object is skipped.
    pub skipped: fn(&str),
    /// Takes a fact that the user should know before relying on the restore.
    pub noted: fn(&str),
}

impl Report {
    pub(crate) fn silent() -> Self {
        let ignored = || -> Box<Progress> { Box::new(|_, _| {}) };
        let (skipped, noted) = (|_: &str| {}, |_: &str| {});
        Self { downloaded: ignored(), replayed: ignored(), written: ignored(), skipped, noted }
    }
}

/// The last row of a key.
#[derive(Clone, Copy)]
struct Version {
    revision: Revision,
    /// 0 for a tombstone.
    row_bytes: u32,
    lease: i64,
    /// 0 if it is unknown.
    ttl_s: i64,
}

/// The keys during the first pass.
struct Keys {
    target: i64,
    last_rows: HashMap<Box<[u8]>, Version>,
    /// The revision that the keys have reached, and its signature.
    revision: i64,
    signature: Signature,
    /// The last revision at which the cluster is known to have had the timeline's users.
    users_revision: i64,
}

impl Keys {
    fn of_base(base: &Snapshot, signature: Signature, target: i64) -> Result<Self, ImageError> {
        let image: &Image = &base.image;
        let revision = base.identity.revision;
        let last_rows = HashMap::new();
        let mut keys = Self { target, last_rows, revision, signature, users_revision: revision };
        let ttls: HashMap<i64, i64> = read_lease_ttls(image)?.into_iter().collect();
        let mut records = image.records("key");
        while let Some((key, bytes)) = records.next_record()? {
            // A restore with `--bump-revision` stores a row without content, to raise the revision. It belongs to no key.
            if bytes.is_empty() {
                continue;
            }
            let key = revision_of(image, &key)?;
            let row = stored::decode(&bytes)
                .ok_or_else(|| image.damaged(format!("row {key:?} cannot be read")))?;
            let row_bytes = if key.is_tombstone() { 0 } else { bytes.len() as u32 };
            let lease = row.numbers.lease;
            let ttl_s = ttls.get(&lease).copied().unwrap_or(0);
            keys.set(&row.key, Version { revision: key.revision(), row_bytes, lease, ttl_s });
        }
        Ok(keys)
    }

    fn set(&mut self, key: &[u8], version: Version) {
        // A compaction keeps the tombstones of its own revision, so that a watch from there misses no delete.
        if version.row_bytes == 0 && version.revision.main < self.target {
            self.last_rows.remove(key);
        } else if let Some(last) = self.last_rows.get_mut(key) {
            *last = version;
        } else {
            self.last_rows.insert(key.into(), version);
        }
    }

    /// Applies the new revisions of a chunk, up to `last`.
    fn apply(&mut self, chunk: &Chunk, last: i64) {
        let new = self.revision + 1..=last;
        for (main, entry) in chunk.revisions().filter(|(main, _)| new.contains(main)) {
            for (sub, change) in (0..).zip(&entry.changes) {
                let (row_bytes, lease, ttl_s) = (change.row_bytes, change.lease, change.ttl_s);
                let revision = Revision::new(main, sub);
                self.set(&change.key, Version { revision, row_bytes, lease, ttl_s });
            }
            self.revision = main;
            self.signature = chunk.signature(main);
            if !entry.has_unsure_users {
                self.users_revision = main;
            }
        }
    }
}

/// The result of the first pass.
pub struct Plan {
    pub base: Arc<Snapshot>,
    /// The revisions of the rows to write, ascending.
    pub(super) rows: Vec<Revision>,
    pub(super) size_bytes: u64,
    /// The TTL of each lease that a key names.
    pub leases: BTreeMap<i64, i64>,
    /// Names the users of the restore, if the cluster may have had other users at the target.
    pub users_note: Option<String>,
    pub(super) fingerprint: u32,
    /// The chunks that have any of the rows.
    steps: Vec<Step>,
}

impl Plan {
    fn new(base: Arc<Snapshot>, keys: Keys, mut steps: Vec<Step>) -> Self {
        let users_note = (keys.users_revision < keys.revision).then(|| {
            format!(
                "Users and roles are those of revision {} (auth revision {}). They changed while no archiver \
                 was connected, perhaps before revision {}. Check them with `quorate ctl user list`.",
                keys.users_revision,
                base.identity.users / 2,
                keys.revision
            )
        });
        let fingerprint = keys.signature.fingerprint;
        let mut versions: Vec<Version> = keys.last_rows.into_values().collect();
        versions.sort_unstable_by_key(|version| version.revision);
        let mut leases = BTreeMap::new();
        // The newest known TTL counts, because a client may grant an ID again.
        for version in versions.iter().filter(|version| version.lease != 0) {
            let ttl_s = leases.entry(version.lease).or_insert(EXPIRED_LEASE_TTL_S);
            *ttl_s = if version.ttl_s > 0 { version.ttl_s } else { *ttl_s };
        }
        let size_bytes = versions.iter().map(|version| u64::from(version.row_bytes)).sum();
        let rows: Vec<Revision> = versions.into_iter().map(|version| version.revision).collect();
        steps.retain(|step| {
            let next = rows.get(rows.partition_point(|row| row.main <= step.after));
            next.is_some_and(|row| row.main <= step.last)
        });
        Self { base, rows, size_bytes, leases, users_note, fingerprint, steps }
    }
}

impl Point<'_> {
    /// Accepts the chunk of a step if it continues the state `reached`. Otherwise reports its defect to the planner.
    pub(super) fn check_step(
        &self,
        step: Step,
        read: Result<Chunk, ArchiveError>,
        reached: Signature,
    ) -> Result<Result<Chunk, Defect>, ArchiveError> {
        let defect = match read {
            Err(error @ ArchiveError::Key { .. }) => return Err(error),
            read => match classify(read)? {
                Ok(chunk) if chunk.signature(step.after).matches(reached) != Some(false) => {
                    return Ok(Ok(chunk));
                }
                // The planner assumes that the chunks of one writer have one history. In release 0.2, a writer was a
                // process that could reconnect, so a rollback may lie between two of its chunks.
                Ok(_) => Defect::Corrupt(format!(
                    "the archive has two histories at revision {}",
                    step.after
                )),
                Err(defect) => defect,
            },
        };
        self.reader.add_chunk_defect(self.state.timeline(), step.name, defect.clone());
        Ok(Err(defect))
    }

    /// Passes each row of this state to `take`.
    pub async fn replay(&self, mut take: impl FnMut(Row)) -> Result<Plan, ArchiveError> {
        let mut report = Report::silent();
        let plan = self.plan(&mut report).await?;
        let (sender, mut parts) = mpsc::channel::<Vec<Row>>(1);
        let taking = async {
            while let Some(rows) = parts.recv().await {
                rows.into_iter().for_each(&mut take);
            }
        };
        join(self.read_rows(&plan, sender, &mut *report.written), taking).await.0?;
        Ok(plan)
    }

    /// Runs the first pass. Each defect on the way makes the planner look for another path.
    pub(super) async fn plan(&self, report: &mut Report) -> Result<Plan, ArchiveError> {
        let reader = &self.reader;
        loop {
            let Some(path) = reader.ask(|graph| graph.plan(self.state, ANY_BASE)).await? else {
                return Err(reader.ask(|graph| graph.unreachable(self.state)).await?);
            };
            let was_read = reader.graph().facts[&path.base].is_read;
            let followed = match reader.open(&path.base, &mut *report.downloaded).await? {
                Ok(base) if was_read => self.follow(path, base, report).await?,
                // The planner chose this base by its name or link. Reading it has revealed its real signature, which
                // may not fit the chunks, so plan again.
                Ok(_) => continue,
                Err(defect) => Err(defect),
            };
            match followed {
                Ok(plan) => return Ok(plan),
                Err(defect) => (report.skipped)(&defect.to_string()),
            }
        }
    }

    async fn follow(
        &self,
        path: Path,
        base: Arc<Snapshot>,
        report: &mut Report,
    ) -> Result<Result<Plan, Defect>, ArchiveError> {
        let signature = self.reader.graph().facts[&path.base].signature;
        let mut keys = Keys::of_base(&base, signature, self.revision)?;
        let start = keys.revision;
        let read = async |step: Step| {
            (step, self.reader.archive.chunk(self.state.timeline(), step.name, false).await)
        };
        let mut chunks = stream::iter(path.steps.clone()).map(read).buffered(READS_IN_FLIGHT);
        while let Some((step, chunk)) = chunks.next().await {
            match self.check_step(step, chunk, keys.signature)? {
                Ok(chunk) => keys.apply(&chunk, step.last),
                Err(defect) => return Ok(Err(defect)),
            }
            (report.replayed)((keys.revision - start) as u64, (self.revision - start) as u64);
        }
        Ok(Ok(Plan::new(base, keys, path.steps)))
    }

    /// Runs the second pass. Ends early without an error if the writer has failed.
    pub(super) async fn read_rows(
        &self,
        plan: &Plan,
        sender: mpsc::Sender<Vec<Row>>,
        progress: &mut Progress,
    ) -> Result<(), ArchiveError> {
        let size_bytes = plan.size_bytes;
        let mut parts =
            Parts { sender, rows: Vec::new(), bytes: 0, sent_bytes: 0, size_bytes, progress };
        // Rows arrive in ascending order, except that overlapping chunks repeat some.
        let mut wanted = plan.rows.iter().peekable();
        let mut is_wanted = |revision: Revision| wanted.next_if_eq(&&revision).is_some();
        let image = &plan.base.image;
        let mut records = image.records("key");
        while let Some((key, stored)) = records.next_record()? {
            let key = revision_of(image, &key)?;
            if is_wanted(key.revision()) && !parts.push(Row { key, stored }).await {
                return Ok(());
            }
        }
        let read = async |step: Step| {
            (step, self.reader.archive.chunk(self.state.timeline(), step.name, true).await)
        };
        let steps = plan.steps.iter().copied();
        let mut chunks = stream::iter(steps).map(read).buffered(READS_IN_FLIGHT);
        while let Some((step, chunk)) = chunks.next().await {
            for row in chunk?.rows(|revision| revision.main <= step.last && is_wanted(revision)) {
                if !parts.push(row).await {
                    return Ok(());
                }
            }
            // Each row shares the buffer of its chunk. Flush after each chunk, or a batch of a few rows could keep many
            // whole chunks in memory.
            parts.flush().await;
        }
        parts.flush().await;
        Ok(())
    }
}

/// Collects rows for the writing thread.
struct Parts<'a> {
    sender: mpsc::Sender<Vec<Row>>,
    rows: Vec<Row>,
    bytes: usize,
    sent_bytes: u64,
    size_bytes: u64,
    progress: &'a mut Progress,
}

impl Parts<'_> {
    /// Returns whether the writer takes more rows.
    async fn push(&mut self, row: Row) -> bool {
        self.bytes += row.stored.len();
        self.rows.push(row);
        self.rows.len() < ROWS_PER_PART && self.bytes < BYTES_PER_PART || self.flush().await
    }

    async fn flush(&mut self) -> bool {
        self.sent_bytes += std::mem::take(&mut self.bytes) as u64;
        (self.progress)(self.sent_bytes.min(self.size_bytes), self.size_bytes);
        self.rows.is_empty() || self.sender.send(std::mem::take(&mut self.rows)).await.is_ok()
    }
}
