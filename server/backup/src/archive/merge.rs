//! Replaces the many small chunks and heartbeats of an hour by one chunk.
//!
//! ```text
//! before   (8..14] (14..14] (14..22] (22..22] (22..35] | (35..40] (40..40]
//! after    (8..35]                                     | (35..40] (40..40]     the newest chunks stay
//! ```
//!
//! Only neighbours from one connection and one span are merged. So the merged chunk *covers* its sources: it restores
//! the same revisions and times.
//!
//! A merge needs no lock. It deletes a source only after it has read back a chunk that covers the source. If several
//! merges run at once, one may delete the result of another, but only in favour of a larger chunk, so the largest
//! always stays. A reader that has listed a source and then finds it deleted reads that part of the replacement.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::{StreamExt as _, stream};

use super::error::{ArchiveError, usable};
use super::format::{ChunkName, Draft, TimelineId, last_chunks};
use super::store::{Archive, READS_IN_FLIGHT};
use crate::encryption::Keyring;

/// By default, chunks stay as they are for this long.
pub const MERGE_AGE_MS: i64 = 10 * 60 * 1000;
/// The times of one merged chunk lie within one such period.
const PERIOD_MS: i64 = 60 * 60 * 1000;
/// The limit before compression. A restore holds [`READS_IN_FLIGHT`] chunks.
const MERGED_BYTES_MAX: usize = 16 << 20;
/// Chunks that lie this far apart, or have this size, are left alone. They may be the results of an earlier merge,
/// which each later merge would otherwise download again.
const SPARSE_MS: i64 = 2 * 60 * 1000;
const LARGE_BYTES: u64 = 1 << 20;

#[derive(Debug, Default)]
pub struct Merged {
    /// The chunks that were deleted, and those that replace them.
    pub deleted: usize,
    pub added: usize,
    /// The chunks that could not be read, and so stay.
    pub defects: Vec<String>,
}

/// The merge of one timeline.
struct Merge<'a> {
    archive: &'a Archive,
    keyring: &'a Keyring,
    timeline: TimelineId,
    /// The revisions after which a writer began. A late upload may have forked the timeline there, so no merged chunk
    /// crosses such a revision.
    starts: BTreeSet<i64>,
    merged: &'a mut Merged,
}

/// Merges the chunks that are at least `age_ms` older than the newest chunk of the archive.
pub async fn merge(archive: &Archive, age_ms: i64) -> Result<Merged, ArchiveError> {
    let keyring = archive.keys_for_copies().await?;
    let mut merged = Merged::default();
    let mut cutoff_ms = None;
    for timeline in archive.listing().await?.timelines.iter().rev() {
        let mut chunks = archive.chunks(timeline.id, 0).await?;
        let newest = chunks.iter().max_by_key(|it| (it.last, it.span.to_ms)).copied();
        let Some(newest) = newest else { continue };
        let cutoff_ms = *cutoff_ms.get_or_insert(newest.latest_ms() - age_ms);
        let starts: BTreeMap<u32, i64> =
            chunks.iter().rev().map(|it| (it.writer, it.after)).collect();
        // Never merge the last chunk of a segment. A listing that runs during the merge could miss both that chunk and
        // its replacement, and an archiver would then continue from the wrong end.
        let ends = last_chunks(&chunks);
        chunks.retain(|chunk| *chunk != ends[&chunk.writer] && chunk.latest_ms() <= cutoff_ms);
        chunks.sort_unstable_by_key(|it| {
            (group_of(it), it.after, Reverse(it.last), Reverse(it.span.to_ms))
        });
        let mut merge = Merge {
            archive,
            keyring: &keyring,
            timeline: timeline.id,
            starts: starts.into_values().collect(),
            merged: &mut merged,
        };
        for group in chunks.chunk_by(|one, other| group_of(one) == group_of(other)) {
            merge.group(group).await?;
        }
    }
    Ok(merged)
}

fn group_of(chunk: &ChunkName) -> (u32, i64, i64) {
    (chunk.writer, chunk.span.from_ms, chunk.latest_ms() / PERIOD_MS)
}

impl Merge<'_> {
    /// Merges chunks of one group, which ascend by their first revision. The largest of equal starts comes first.
    async fn group(&mut self, group: &[ChunkName]) -> Result<(), ArchiveError> {
        if !self.is_worthwhile(group).await? {
            return Ok(());
        }
        if self.merged.deleted == 0 {
            self.archive.folder.check_deletable(&["chunks/"]).await?;
        }
        // Choose the chunks to read. Skip heartbeats, which add only times. Also skip a chunk that an earlier one
        // contains, as after a merge that was killed before it had deleted its sources.
        let mut sources: Vec<ChunkName> = Vec::new();
        for chunk in group.iter().filter(|chunk| chunk.after < chunk.last) {
            if sources.last().is_none_or(|source| source.last < chunk.last) {
                sources.push(*chunk);
            }
        }
        if sources.is_empty() {
            sources.extend(group.first());
        }
        let (archive, timeline) = (self.archive, self.timeline);
        let read = async |name: ChunkName| archive.stored_chunk(timeline, name, true).await;
        let mut chunks = stream::iter(sources).map(read).buffered(READS_IN_FLIGHT);
        let mut draft: Option<Draft> = None;
        while let Some(chunk) = chunks.next().await {
            let chunk = usable(chunk)?.unwrap_or_else(|defect| {
                self.merged.defects.push(defect);
                None
            });
            // A chunk that does not continue the draft begins the next one.
            let Some(chunk) = chunk else { continue };
            if let Some(open) = &mut draft
                && open.bytes() + chunk.bytes() <= MERGED_BYTES_MAX
                && !self.starts.contains(&chunk.name.after)
                && open.append(&chunk)
            {
                continue;
            }
            let after = chunk.name.after;
            let mut next =
                Draft::after(after, chunk.signature(after), chunk.time_ms(after).unwrap_or(0));
            next.append(&chunk);
            if let Some(complete) = draft.replace(next) {
                self.replace(complete, group).await?;
            }
        }
        match draft {
            Some(complete) => self.replace(complete, group).await,
            None => Ok(()),
        }
    }

    async fn is_worthwhile(&self, group: &[ChunkName]) -> Result<bool, ArchiveError> {
        let [.., last_but_one, _] = group else { return Ok(false) };
        if group.windows(2).any(|pair| pair[0].covers(&pair[1])) {
            return Ok(true);
        }
        let times = || group.iter().map(ChunkName::latest_ms);
        let duration_ms = times().max().unwrap_or(0) - times().min().unwrap_or(0);
        if duration_ms / (group.len() as i64 - 1) >= SPARSE_MS {
            return Ok(false);
        }
        let size_bytes = self.archive.folder.size(&last_but_one.path(self.timeline)).await?;
        Ok(size_bytes.is_some_and(|size_bytes| size_bytes < LARGE_BYTES))
    }

    /// Stores a draft, reads it back, and deletes the chunks of the group that it covers.
    async fn replace(&mut self, mut draft: Draft, group: &[ChunkName]) -> Result<(), ArchiveError> {
        let (archive, timeline) = (self.archive, self.timeline);
        let (mut name, content) = draft.take(group[0].span, group[0].writer);
        // The merged chunk confirms times only as far as the sources that it contains. A later time of the group may
        // belong to revisions that this chunk lacks.
        let within = group.iter().filter(|it| name.after <= it.after && it.last <= name.last);
        name.span.to_ms = within.map(|it| it.span.to_ms).max().expect("the draft has a source");
        let covered = group.iter().filter(|chunk| **chunk != name && name.covers(chunk));
        let mut covered: Vec<&ChunkName> = covered.collect();
        if covered.is_empty() {
            return Ok(());
        }
        if !group.contains(&name) {
            archive.add_chunk_with(self.keyring.clone(), timeline, name, Arc::new(content)).await?;
            self.merged.added += 1;
        }
        match usable(archive.stored_chunk(timeline, name, true).await)? {
            Ok(Some(stored)) => {
                // A chunk of release 0.2 lacks the time of the revision before it. Keep one heartbeat of that revision,
                // because its name is then the only record of that time.
                if stored.time_ms(name.after).is_none()
                    && let Some(heartbeat) = covered.iter().position(|it| it.last == name.after)
                {
                    covered.remove(heartbeat);
                }
                self.merged.deleted += covered.len();
                archive.folder.delete(covered.iter().map(|it| it.path(timeline)).collect()).await?;
            }
            // Retention or another merge has deleted the chunk meanwhile, so this merge leaves the sources alone.
            Ok(None) => {}
            Err(defect) => self.merged.defects.push(defect),
        }
        Ok(())
    }
}
