//! Summarizes the keys of a prefix that were deleted and are still missing.
//!
//! Applications delete keys all the time, so a list of the latest tombstones would soon hide an accident. The summary
//! therefore groups the tombstones into *deletions*, and shows the largest. A deletion is either one request that has
//! deleted several keys, or a series of single deletes:
//!
//! ```text
//! revision    10   14   18      20           900   901
//! deleted     a    b    c       d e f g      h     i
//! deletion    [-- series --]    [request]    [series]
//! ```

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::RangeInclusive;

use bytes::Bytes;
use futures_util::future::try_join_all;
use tokio::time::timeout;

use super::deleted::{self, Effort, Reach, Tombstone, Tombstones};
use super::reader::Reader;
use super::tree::{SEPARATOR, parent_len};
use super::undo::{self, Obstacle, Undo};
use crate::client::CallError;

/// A longer pause between two single deletes ends a series, as it does for `undelete`.
const PAUSE_REVISIONS_MAX: i64 = 50;
const DELETIONS_MAX: usize = 5;
const CHILDREN_MAX: usize = 20;
const EXAMPLES_MAX: usize = 3;
/// The summary checks the leases of this many keys of a deletion, because each check costs two requests.
const CHECKED_KEYS_MAX: usize = 16;

pub(super) struct Missing {
    /// The number of missing keys, also of the deletions that are not listed.
    pub(super) keys: u64,
    /// Whether the search has kept only a sample of a huge deletion.
    pub(super) is_sampled: bool,
    pub(super) reach: Reach,
    /// The child prefixes that lack the most keys, each with that number.
    pub(super) children: Vec<(Bytes, u64)>,
    /// The largest deletions, and the latest one.
    pub(super) deletions: Vec<Deletion>,
    pub(super) unlisted_deletions: u64,
}

pub(super) struct Deletion {
    pub(super) revisions: RangeInclusive<i64>,
    /// A prefix of all its missing keys.
    pub(super) prefix: Bytes,
    pub(super) missing_keys: u64,
    /// The number of its keys that a client has created again.
    pub(super) rewritten_keys: u64,
    /// Some missing keys, each with the revision of its deletion.
    pub(super) examples: Vec<(Bytes, i64)>,
    pub(super) undo: Result<Undo, Obstacle>,
}

/// The tombstones of one deletion.
#[derive(Default)]
struct Group<'a> {
    /// The oldest first. [`group`] returns no group in which this list is empty.
    missing: Vec<&'a Tombstone>,
    rewritten_keys: u64,
}

/// Returns `None` if the search has failed or taken too long. The page is useful without its result.
pub(super) async fn find(reader: &Reader<'_>, prefix: &Bytes, effort: Effort) -> Option<Missing> {
    let tombstones = deleted::of_prefix(reader, prefix, effort).await?;
    let summary = summarize(reader, prefix, tombstones);
    timeout(reader.client.options.command_timeout, summary).await.ok()?.ok()
}

async fn summarize(
    reader: &Reader<'_>,
    prefix: &Bytes,
    Tombstones { list, reach }: Tombstones,
) -> Result<Missing, CallError> {
    let keys = BTreeSet::from_iter(list.iter().map(|tombstone| tombstone.key.clone()));
    let existing = reader.existing(&Vec::from_iter(keys)).await?;
    let mut groups = group(&list, &existing, reach);
    let keys = groups.iter().map(Group::missing_keys).sum();
    let is_sampled = list.iter().any(|tombstone| tombstone.keys > 1);
    let children = children(prefix, &groups);

    // The latest deletion keeps a place in the list, however small it is.
    let all_deletions = groups.len();
    let latest = groups.pop();
    let rank = |group: &Group<'_>| Reverse((group.missing_keys(), *group.revisions().end()));
    groups.sort_by_cached_key(rank);
    groups.truncate(DELETIONS_MAX - 1);
    groups.extend(latest);
    groups.sort_by_cached_key(rank);

    let deletions = try_join_all(groups.iter().map(|group| group.describe(reader, prefix))).await?;
    let unlisted_deletions = (all_deletions - deletions.len()) as u64;
    Ok(Missing { keys, is_sampled, reach, children, deletions, unlisted_deletions })
}

/// Returns the deletions that have a missing key, the oldest first.
fn group<'a>(
    tombstones: &'a [Tombstone],
    existing: &BTreeSet<Bytes>,
    reach: Reach,
) -> Vec<Group<'a>> {
    let mut last_deleted_at = HashMap::<&Bytes, i64>::new();
    for tombstone in tombstones {
        last_deleted_at.insert(&tombstone.key, tombstone.revision);
    }
    let is_missing = |tombstone: &&Tombstone| {
        let is_latest = last_deleted_at[&tombstone.key] == tombstone.revision;
        is_latest && !existing.contains(&tombstone.key)
    };
    let continues = |series: &Group<'_>, next: &Tombstone| {
        next.revision - series.revisions().end() <= PAUSE_REVISIONS_MAX
    };

    let mut groups: Vec<Group<'a>> = Vec::new();
    let mut is_series_open = false;
    // These keys count for the open series only if it continues behind them.
    let mut rewritten_since = 0;
    for request in tombstones.chunk_by(|first, second| first.revision == second.revision) {
        let missing = Vec::from_iter(request.iter().filter(is_missing));
        let mut group = Group { missing, rewritten_keys: 0 };
        let all_keys: u64 = request.iter().map(|tombstone| tombstone.keys).sum();
        group.rewritten_keys = all_keys - group.missing_keys();
        let Some(&first) = group.missing.first() else {
            rewritten_since += group.rewritten_keys;
            // A key may have been deleted here, written again, and deleted again later. `undelete --since` gives a key
            // the value from before its first deletion in the period. So a series must not span this revision, or
            // its command would bring that key back with an outdated value.
            is_series_open &= request.iter().all(|tombstone| existing.contains(&tombstone.key));
            continue;
        };
        let is_single = all_keys == 1;
        match groups.last_mut() {
            Some(series) if is_series_open && is_single && continues(series, first) => {
                series.missing.push(first);
                series.rewritten_keys += rewritten_since;
            }
            _ => groups.push(group),
        }
        // A delete at the revision of the compaction has lost its old value. It must not spoil the undo of later ones.
        is_series_open = is_single && reach != Reach::Whole { compacted_at: first.revision };
        rewritten_since = 0;
    }
    groups
}

fn children(prefix: &Bytes, groups: &[Group<'_>]) -> Vec<(Bytes, u64)> {
    let mut counts = BTreeMap::<Bytes, u64>::new();
    for Tombstone { key, keys, .. } in groups.iter().flat_map(|group| &group.missing) {
        if let Some(at) = key.iter().skip(prefix.len()).position(|&byte| byte == SEPARATOR) {
            *counts.entry(key.slice(..=prefix.len() + at)).or_default() += keys;
        }
    }
    let mut children = Vec::from_iter(counts);
    children.sort_by_key(|(_, keys)| Reverse(*keys));
    children.truncate(CHILDREN_MAX);
    children
}

impl Group<'_> {
    fn missing_keys(&self) -> u64 {
        self.missing.iter().map(|tombstone| tombstone.keys).sum()
    }

    fn is_sampled(&self) -> bool {
        self.missing.iter().any(|tombstone| tombstone.keys > 1)
    }

    fn revisions(&self) -> RangeInclusive<i64> {
        self.missing[0].revision..=self.missing[self.missing.len() - 1].revision
    }

    /// Returns the deepest prefix of the tree that has all missing keys, within the `listed` prefix.
    fn prefix(&self, listed: &Bytes) -> Bytes {
        // The keys that a sample leaves out may lie anywhere.
        if self.is_sampled() {
            return listed.clone();
        }
        let first = &self.missing[0].key;
        let shared_len = |other: &&Tombstone| {
            first.iter().zip(&other.key).take_while(|(first, other)| first == other).count()
        };
        let shared = self.missing.iter().map(shared_len).min().unwrap_or(0);
        let len = parent_len(&first[..shared]);
        if len > listed.len() { first.slice(..len) } else { listed.clone() }
    }

    async fn describe(&self, reader: &Reader<'_>, listed: &Bytes) -> Result<Deletion, CallError> {
        let prefix = self.prefix(listed);
        let revisions = self.revisions();
        let (undo, obstacle) = match &self.missing[..] {
            [only] if only.keys == 1 => {
                let obstacle = undo::obstacle(reader, &only.key, only.revision).await?;
                (Undo::of_key(&only.key, only.revision), obstacle)
            }
            _ => (Undo::of_prefix(&prefix, &revisions), self.obstacle(reader).await?),
        };
        let example = |tombstone: &&Tombstone| (tombstone.key.clone(), tombstone.revision);
        Ok(Deletion {
            missing_keys: self.missing_keys(),
            rewritten_keys: self.rewritten_keys,
            examples: self.missing.iter().rev().take(EXAMPLES_MAX).map(example).collect(),
            undo: obstacle.map_or(Ok(undo), Err),
            prefix,
            revisions,
        })
    }

    /// Returns the reason why `undelete --prefix` would fail. The command skips locks, routine objects of Kubernetes
    /// and keys whose lease is gone, and succeeds if any other key comes back.
    async fn obstacle(&self, reader: &Reader<'_>) -> Result<Option<Obstacle>, CallError> {
        let mut candidates = self.missing.clone();
        candidates.retain(|tombstone| !undo::may_be_routine(&tombstone.key));
        if candidates.is_empty() {
            return Ok(Some(Obstacle::Routine));
        }

        let mut obstacle = None;
        let step = candidates.len().div_ceil(CHECKED_KEYS_MAX);
        for tombstone in candidates.into_iter().step_by(step) {
            obstacle = undo::obstacle(reader, &tombstone.key, tombstone.revision).await?;
            if !matches!(obstacle, Some(Obstacle::LeaseGone | Obstacle::Lock)) {
                break;
            }
        }
        Ok(obstacle)
    }
}
