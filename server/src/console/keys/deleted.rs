//! Searches the history for the tombstones of a key or a prefix.
//!
//! A read needs a revision at which the key existed, and only a watch can find that revision. A watch runs forward, and
//! the member reads all history from its start. So the search begins with recent history, and then reaches further back:
//!
//! ```text
//! compacted |                      [-- 1st watch --] now
//!           |      [------------------ 2nd watch --]
//! ```

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use quorate_logic::mvcc::prefix_range;
use quorate_proto::etcdserverpb::watch_create_request::FilterType;
use quorate_proto::etcdserverpb::{RangeRequest, WatchCreateRequest};
use quorate_proto::mvccpb::event::EventType;
use tokio::time::{Instant, timeout_at};
use tonic::{Response, Status};

use super::reader::Reader;
use super::short_watch::ShortWatch;
use super::tree::KEY_BYTES_MAX;
use crate::client::{CallError, Connection};

const FIRST_WATCH_REVISIONS: i64 = 10_000;
const WATCH_GROWTH: i64 = 16;
/// A brief search gives up after this time.
const BRIEF_TIME_MAX: Duration = Duration::from_secs(3);
/// A brief search reaches no further back after this time, because the next watch would take many times as long.
const BRIEF_WIDENING_TIME: Duration = Duration::from_millis(250);
/// The memory for the tombstones of one search. Beyond it, the search forgets its oldest revisions.
const LIST_BYTES_MAX: usize = 4 << 20;
/// Once the tombstones of one revision take this much memory, the search keeps only a sample of the others.
const REVISION_BYTES_MAX: usize = 1 << 20;
const KEYS_PER_SAMPLE: u64 = 1000;

/// The time that a search may take.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Effort {
    /// The page has other content, for which the user is waiting.
    Brief,
    /// The search may take `--command-timeout`.
    Full,
}

/// The deletion of one key.
pub(super) struct Tombstone {
    /// At most one byte more than [`KEY_BYTES_MAX`].
    pub(super) key: Bytes,
    pub(super) revision: i64,
    /// The number of keys for which the tombstone stands. It exceeds 1 only in a sample.
    pub(super) keys: u64,
}

/// The part of the history that a search has read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Reach {
    /// The whole history, which begins at `compacted_at`, or has never been compacted for 0.
    Whole { compacted_at: i64 },
    /// The revisions from this one on. The history may have earlier deletions.
    Since(i64),
}

pub(super) struct Tombstones {
    /// The oldest first.
    pub(super) list: Vec<Tombstone>,
    pub(super) reach: Reach,
}

/// The result of a search for the latest deletion of one key.
#[derive(Clone, Copy)]
pub(super) enum Search {
    /// The revision of the deletion.
    Found(i64),
    /// The history has no deletion. It begins at `compacted_at`, or is whole for 0.
    Nothing { compacted_at: i64 },
    /// The search has failed, or has reached its limit.
    Unfinished,
}

impl Search {
    fn of(found: Option<Tombstones>) -> Self {
        let Some(Tombstones { list, reach }) = found else { return Self::Unfinished };
        match (list.last(), reach) {
            (Some(latest), _) => Self::Found(latest.revision),
            (None, Reach::Whole { compacted_at }) => Self::Nothing { compacted_at },
            (None, Reach::Since(_)) => Self::Unfinished,
        }
    }

    pub(super) fn revision(self) -> Option<i64> {
        if let Self::Found(revision) = self { Some(revision) } else { None }
    }
}

/// Finds the latest deletion of a key, in at most the latest `revisions_max` revisions.
pub(super) async fn of_key(reader: &Reader<'_>, key: &Bytes, revisions_max: i64) -> Search {
    let scan = Scan { revisions_max, ..Scan::new(key.clone(), Effort::Full) };
    Search::of(scan.run(reader).await)
}

/// Finds the deletion that has ended the generation before the one that began at `create_revision`.
pub(super) async fn before_creation(
    reader: &Reader<'_>,
    key: &Bytes,
    create_revision: i64,
    effort: Effort,
) -> Search {
    let mut scan = Scan { last: Some(create_revision), ..Scan::new(key.clone(), effort) };
    // The put that created the key ends the watch. Without that put, the member would have to read all later history
    // before it could report any progress.
    scan.create.filters.clear();
    Search::of(scan.run(reader).await)
}

/// Finds the tombstones of a prefix. Returns `None` if not even the first watch has finished.
pub(super) async fn of_prefix(
    reader: &Reader<'_>,
    prefix: &Bytes,
    effort: Effort,
) -> Option<Tombstones> {
    let (key, range_end) = prefix_range(prefix.clone());
    let mut scan = Scan::new(key, effort);
    scan.create.range_end = range_end;
    scan.run(reader).await
}

/// A series of watches, of which each reaches further back than the one before.
struct Scan {
    create: WatchCreateRequest,
    /// The end of each watch. `None` stands for the current revision.
    last: Option<i64>,
    revisions_max: i64,
    effort: Effort,
}

enum Watched {
    Complete(Collector),
    CompactedAt(i64),
}

impl Scan {
    fn new(key: Bytes, effort: Effort) -> Self {
        let filters = vec![FilterType::Noput.into()];
        let create = WatchCreateRequest { key, filters, fragment: true, ..Default::default() };
        Self { create, last: None, revisions_max: i64::MAX, effort }
    }

    /// Returns the result of the widest watch that has finished. A page is useful without it, so a failure is no error.
    async fn run(self, reader: &Reader<'_>) -> Option<Tombstones> {
        let mut time_max = reader.client.options.command_timeout;
        if self.effort == Effort::Brief {
            time_max = time_max.min(BRIEF_TIME_MAX);
        }
        let mut widest = None;
        let _ = timeout_at(Instant::now() + time_max, self.widen(reader, &mut widest)).await;
        widest
    }

    async fn widen(
        mut self,
        reader: &Reader<'_>,
        widest: &mut Option<Tombstones>,
    ) -> Result<(), CallError> {
        let start = Instant::now();
        let key = self.create.key.clone();
        let count = RangeRequest { key, count_only: true, ..RangeRequest::default() };
        let current = reader.range(count).await?.revision;
        let last = self.last.unwrap_or(current).min(current);
        let limit = last.saturating_sub(self.revisions_max);
        let mut revisions = FIRST_WATCH_REVISIONS;
        let mut compacted_at = 0;
        while compacted_at <= last {
            let oldest = compacted_at.max(1);
            let first = last.saturating_sub(revisions).max(oldest).max(limit);
            self.create.start_revision = first;
            let call = async |member| watch(member, &self.create, last).await.map(Response::new);
            let collector = match reader.client.call("watch", call).await? {
                Watched::Complete(collector) => collector,
                Watched::CompactedAt(later) => {
                    compacted_at = later;
                    continue;
                }
            };

            // For one key, only the latest deletion matters. In a prefix, routine deletes may follow a larger deletion.
            let has_latest = self.create.range_end.is_empty() && !collector.list.is_empty();
            let is_full = collector.forgotten_until.is_some();
            let is_late = self.effort == Effort::Brief && start.elapsed() > BRIEF_WIDENING_TIME;
            let reach = match collector.forgotten_until {
                Some(revision) => Reach::Since(revision + 1),
                None if first > oldest => Reach::Since(first),
                None => Reach::Whole { compacted_at },
            };
            *widest = Some(Tombstones { list: collector.list.into(), reach });
            if first == oldest.max(limit) || has_latest || is_full || is_late {
                return Ok(());
            }
            revisions = revisions.saturating_mul(WATCH_GROWTH);
        }
        *widest = Some(Tombstones { list: Vec::new(), reach: Reach::Whole { compacted_at } });
        Ok(())
    }
}

/// Watches up to the revision `last`.
async fn watch(
    member: Connection,
    create: &WatchCreateRequest,
    last: i64,
) -> Result<Watched, Status> {
    let mut watch = ShortWatch::open(member, create).await?;

    let mut collector = Collector::default();
    loop {
        let Some(response) = watch.next().await? else { continue };
        if response.compact_revision > 0 {
            return Ok(Watched::CompactedAt(response.compact_revision));
        }
        if response.canceled {
            return Err(Status::aborted(response.cancel_reason));
        }

        // Only a response without events promises that the watcher has reached the revision in its header.
        let mut reached = response.header.unwrap_or_default().revision;
        for event in response.events {
            let is_delete = event.r#type() == EventType::Delete;
            let Some(kv) = event.kv else { continue };
            reached = kv.mod_revision;
            if reached > last {
                return Ok(Watched::Complete(collector));
            }
            if is_delete {
                collector.add(&kv.key, reached);
            }
        }
        if reached >= last && !response.created && !response.fragment {
            return Ok(Watched::Complete(collector));
        }
    }
}

/// Keeps the latest tombstones of a watch in bounded memory, because the console may run in the pod of a member.
#[derive(Default)]
struct Collector {
    list: VecDeque<Tombstone>,
    bytes: usize,
    /// The part of `bytes` that belongs to the latest revision.
    revision_bytes: usize,
    /// The latest revision whose tombstones were dropped.
    forgotten_until: Option<i64>,
}

impl Collector {
    fn add(&mut self, key: &[u8], revision: i64) {
        let is_sampled = self.revision_bytes > REVISION_BYTES_MAX;
        match self.list.back_mut().filter(|latest| latest.revision == revision) {
            Some(sample) if is_sampled && sample.keys < KEYS_PER_SAMPLE => {
                sample.keys += 1;
                return;
            }
            Some(_) => {}
            None => self.revision_bytes = 0,
        }

        // A copy, so that the response is freed.
        let key = Bytes::copy_from_slice(&key[..key.len().min(KEY_BYTES_MAX + 1)]);
        let tombstone = Tombstone { key, revision, keys: 1 };
        self.bytes += tombstone.bytes();
        self.revision_bytes += tombstone.bytes();
        self.list.push_back(tombstone);

        // Forget only whole revisions, so that each remaining deletion has its true number of keys.
        while let Some(oldest) = self.list.front().filter(|oldest| oldest.revision < revision) {
            if self.bytes <= LIST_BYTES_MAX && self.forgotten_until != Some(oldest.revision) {
                break;
            }
            self.forgotten_until = Some(oldest.revision);
            self.bytes -= oldest.bytes();
            self.list.pop_front();
        }
    }
}

impl Tombstone {
    fn bytes(&self) -> usize {
        size_of::<Self>() + self.key.len()
    }
}
