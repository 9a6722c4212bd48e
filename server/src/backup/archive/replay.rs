//! Creates the data directory of a member from a base and the chunks after it.
//!
//! A day of history may be far larger than a member's quota. So a restore writes only the rows that a compaction at
//! the target would leave, in two passes:
//!
//! 1. Find the last row of each key. This pass checks every object, and writes nothing.
//! 2. Read the objects that have such rows again, and write those rows.
//!
//! Rows, users and the IDs of leases depend only on the target, not on the base or on the choice among overlapping
//! chunks. So members that are restored apart accept each other.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use tokio::sync::mpsc;

use super::base::OpenBase;
use super::chunk::Chunk;
use super::target::Point;
use super::{
    Archive, ArchiveError, BaseName, ChunkName, NO_ROWS, READS_IN_FLIGHT, blocking, usable,
};
use crate::backup::location::Progress;
use crate::backup::restore::{
    BYTES_PER_PART, Checksum, Extent, PARTS_AHEAD, ROWS_PER_PART, check_empty, create_member,
    revision_of,
};
use crate::backup::{BackupRestoreError, RestoreTerms, Restored};
use crate::mvcc::{Revision, Row, stored};
use crate::runtime::Setup;
use crate::state_machine::{Table, TableRow};
use crate::storage::backup::{Image, ImageError};
use crate::storage::etcd::{lease_record, read_lease_ttls, read_users};
use crate::storage::state::{StatePart, StateReceiver};

/// The TTL of a lease that had expired before an archiver saw it.
const EXPIRED_LEASE_TTL_S: i64 = 60;

/// Shows the course of a restore.
pub(crate) struct Report {
    /// Takes the downloaded bytes of a base.
    pub(crate) downloaded: Box<Progress>,
    /// Takes the number of revisions that the first pass has read.
    pub(crate) replayed: Box<Progress>,
    /// Takes the bytes that the second pass has written.
    pub(crate) written: Box<Progress>,
    /// Takes the reason why an object is skipped.
    pub(crate) skipped: fn(&str),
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
    /// The revision that the keys have reached, and its fingerprint.
    revision: i64,
    fingerprint: u32,
}

impl Keys {
    fn of_base(image: &Image, base: &BaseName, target: i64) -> Result<Self, ImageError> {
        let (revision, fingerprint) = (base.identity.revision, base.identity.fingerprint);
        let mut keys = Self { target, last_rows: HashMap::new(), revision, fingerprint };
        let ttls: HashMap<i64, i64> = read_lease_ttls(image)?.into_iter().collect();
        let mut records = image.records("key");
        while let Some((key, bytes)) = records.next_record()? {
            // An empty row marks only a bumped revision.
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

    /// Applies the new revisions of a chunk, up to the target. Refuses a chunk of another history.
    fn apply(&mut self, chunk: &Chunk) -> Result<(), String> {
        let found = chunk.fingerprint(self.revision).expect("the chain has no hole");
        if found != self.fingerprint && found != NO_ROWS && self.fingerprint != NO_ROWS {
            return Err(format!("the archive has two histories at revision {}", self.revision));
        }
        let new = self.revision + 1..=self.target;
        for (main, entry) in chunk.revisions().filter(|(main, _)| new.contains(main)) {
            for (sub, change) in (0..).zip(&entry.changes) {
                let (row_bytes, lease, ttl_s) = (change.row_bytes, change.lease, change.ttl_s);
                let revision = Revision::new(main, sub);
                self.set(&change.key, Version { revision, row_bytes, lease, ttl_s });
            }
            (self.revision, self.fingerprint) = (main, entry.fingerprint);
        }
        Ok(())
    }
}

/// The result of the first pass.
struct Plan {
    base: OpenBase,
    /// The revisions of the rows to write, ascending.
    rows: Vec<Revision>,
    size_bytes: u64,
    /// The TTL of each lease that a key names.
    leases: BTreeMap<i64, i64>,
    /// The chunks that have any of the rows, each with the revision after which it was used.
    chunks: Vec<(i64, ChunkName)>,
}

impl Plan {
    fn new(base: OpenBase, keys: Keys, mut chunks: Vec<(i64, ChunkName)>) -> Self {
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
        chunks.retain(|(after, name)| {
            let next = rows.get(rows.partition_point(|row| row.main <= *after));
            next.is_some_and(|row| row.main <= name.last)
        });
        Self { base, rows, size_bytes, leases, chunks }
    }
}

impl Archive {
    /// Creates the member of `setup` with the state at `point`.
    pub(crate) async fn restore(
        &self,
        point: &Point<'_>,
        setup: Setup,
        options: RestoreTerms,
        mut report: Report,
    ) -> Result<Restored, ArchiveError> {
        check_empty(&setup)?;
        let mut plan = self.plan(point, &mut report).await?;
        let (users, leases) = (read_users(&plan.base.image)?, std::mem::take(&mut plan.leases));
        let users = options.admit(users)?;
        let (revision, size_bytes, count) = (point.revision, plan.size_bytes, plan.rows.len());
        let extent = Extent {
            revision,
            compact_scheduled: revision,
            compact_finished: revision,
            size_bytes,
        };
        let (sender, mut parts) = mpsc::channel(PARTS_AHEAD);
        let image = plan.base.image.clone();
        let writing = blocking(move || {
            // The first pass may have taken long.
            check_empty(&setup)?;
            create_member(&setup, users, extent.bumped(options), |receiver, checksum| {
                write_leases(&leases, receiver, checksum)?;
                match write_rows(&mut parts, receiver, checksum)? {
                    // A member must not become complete after the reader has failed.
                    rows if rows != count as u64 => Err(image.damaged("rows are missing").into()),
                    rows => Ok(rows),
                }
            })
        });
        let parts = Parts { sender, rows: Vec::new(), bytes: 0, sent_bytes: 0, size_bytes, report };
        let (read, written) = tokio::join!(self.read_rows(point, &plan, parts), writing);
        read?;
        Ok(written?)
    }

    /// Runs the first pass from the newest usable base.
    async fn plan(&self, point: &Point<'_>, report: &mut Report) -> Result<Plan, ArchiveError> {
        let Point { catalog, timeline, revision: target, .. } = *point;
        let run = timeline.runs().into_iter().find(|run| run.contains(&target));
        let usable_revisions = *run.expect("a point lies in a run").start()..=target;
        let mut bases = catalog.bases.clone();
        bases.retain(|base| usable_revisions.contains(&base.identity.revision));
        bases.sort_by_key(|base| base.identity.revision);
        for name in bases.into_iter().rev() {
            if !self.belongs(&name, timeline).await? {
                continue;
            }
            let opened = async {
                let base = self.open_base(&name, &mut *report.downloaded).await?;
                Ok((Keys::of_base(&base.image, &name, target)?, base))
            };
            match usable(opened.await)? {
                Ok((mut keys, base)) => {
                    let chunks = self.follow(point, &mut keys, report).await?;
                    return Ok(Plan::new(base, keys, chunks));
                }
                Err(reason) => (report.skipped)(&reason),
            }
        }
        Err(self.baseless(point).await)
    }

    /// Advances `keys` to the target. Returns the chunks that it used, as in [`Plan::chunks`].
    async fn follow(
        &self,
        point: &Point<'_>,
        keys: &mut Keys,
        report: &mut Report,
    ) -> Result<Vec<(i64, ChunkName)>, ArchiveError> {
        let Point { catalog, timeline, revision: target, .. } = *point;
        let (start, mut used, mut skipped) = (keys.revision, Vec::new(), BTreeSet::new());
        let mut defect: Option<String> = None;
        while keys.revision < target {
            let names = chain(&timeline.chunks, &skipped, keys.revision, target);
            if names.is_empty() {
                let reason = defect.unwrap_or_else(|| "a chunk is missing".to_owned());
                return Err(self.broken(catalog, timeline, keys.revision, &reason).await);
            }
            defect.take().into_iter().for_each(|reason| (report.skipped)(&reason));
            let read = async |name| (name, self.chunk(timeline.name.id, name, false).await);
            let mut chunks = stream::iter(names).map(read).buffered(READS_IN_FLIGHT);
            while let Some((name, chunk)) = chunks.next().await {
                let after = keys.revision;
                if let Err(reason) = usable(chunk)?.and_then(|chunk| keys.apply(&chunk)) {
                    defect = Some(reason);
                    skipped.insert(name);
                    break;
                }
                used.push((after, name));
                (report.replayed)((keys.revision - start) as u64, (target - start) as u64);
            }
        }
        Ok(used)
    }

    /// Runs the second pass. Ends early without an error if the writer has failed.
    async fn read_rows(
        &self,
        point: &Point<'_>,
        plan: &Plan,
        mut parts: Parts,
    ) -> Result<(), ArchiveError> {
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
        let read = |(_, name): &(i64, ChunkName)| self.chunk(point.timeline(), *name, true);
        let mut chunks = stream::iter(&plan.chunks).map(read).buffered(READS_IN_FLIGHT);
        while let Some(chunk) = chunks.next().await {
            for row in chunk?.rows(&mut is_wanted) {
                if !parts.push(row).await {
                    return Ok(());
                }
            }
            // A single row keeps its whole chunk in memory.
            parts.flush().await;
        }
        parts.flush().await;
        Ok(())
    }
}

/// Returns the fewest chunks that lead from one revision towards another. `chunks` ascend.
fn chain(
    chunks: &[ChunkName],
    skipped: &BTreeSet<ChunkName>,
    from: i64,
    to: i64,
) -> Vec<ChunkName> {
    let mut rest = chunks.iter().filter(|chunk| !skipped.contains(chunk)).peekable();
    let (mut chain, mut reached) = (Vec::new(), from);
    while reached < to {
        let joining = std::iter::from_fn(|| rest.next_if(|chunk| chunk.after <= reached));
        let longest = joining.max_by_key(|chunk| chunk.last).filter(|chunk| chunk.last > reached);
        let Some(&longest) = longest else { break };
        reached = longest.last;
        chain.push(longest);
    }
    chain
}

/// Collects rows for the writing thread.
struct Parts {
    sender: mpsc::Sender<Vec<Row>>,
    rows: Vec<Row>,
    bytes: usize,
    sent_bytes: u64,
    size_bytes: u64,
    report: Report,
}

impl Parts {
    /// Returns whether the writer takes more rows.
    async fn push(&mut self, row: Row) -> bool {
        self.bytes += row.stored.len();
        self.rows.push(row);
        self.rows.len() < ROWS_PER_PART && self.bytes < BYTES_PER_PART || self.flush().await
    }

    async fn flush(&mut self) -> bool {
        self.sent_bytes += std::mem::take(&mut self.bytes) as u64;
        (self.report.written)(self.sent_bytes.min(self.size_bytes), self.size_bytes);
        self.rows.is_empty() || self.sender.send(std::mem::take(&mut self.rows)).await.is_ok()
    }
}

fn write_leases(
    leases: &BTreeMap<i64, i64>,
    receiver: &mut StateReceiver,
    checksum: &mut Checksum,
) -> Result<(), BackupRestoreError> {
    let mut leases = leases.iter().peekable();
    while leases.peek().is_some() {
        let record = |(id, ttl_s): (&i64, &i64)| {
            let key = Bytes::copy_from_slice(&id.to_be_bytes());
            // One archiver may have seen a lease that another found expired. So the description omits the TTL.
            // Members may differ in it, because only the leader expires leases.
            checksum.add(&key);
            TableRow { table: Table::Leases, key, value: Some(lease_record(*id, *ttl_s)) }
        };
        let records = leases.by_ref().take(ROWS_PER_PART).map(record).collect();
        receiver.append(&StatePart { records, rows: Vec::new() })?;
    }
    Ok(())
}

/// Returns the number of rows.
fn write_rows(
    parts: &mut mpsc::Receiver<Vec<Row>>,
    receiver: &mut StateReceiver,
    checksum: &mut Checksum,
) -> Result<u64, BackupRestoreError> {
    let mut count = 0;
    while let Some(rows) = parts.blocking_recv() {
        for row in &rows {
            checksum.add(row.key.as_bytes());
            checksum.add(&row.stored);
        }
        count += rows.len() as u64;
        receiver.append(&StatePart { records: Vec::new(), rows })?;
    }
    Ok(count)
}
