//! Finds the versions of a key, and reads their values.
//!
//! The API has no list of versions. But a read just before the `mod_revision` of a version finds its predecessor.
//!
//! ```text
//! read at 90: version 3 of revision 70     at 69: version 2 of revision 12     at 11: compacted
//! ```
//!
//! That fails at the first version of a generation, because the key did not exist just before. There, a search for the
//! key's previous tombstone leads to the generation before.

use std::time::Duration;

use bytes::Bytes;
use quorate_logic::mvcc::stored::{KeyValue, Numbers};
use quorate_proto::etcdserverpb::RangeRequest;
use quorate_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use tokio::time::Instant;

use super::deleted::{self, Effort, Search};
use super::reader::{COMPACTED, FUTURE_REVISION, Reader};
use crate::client::CallError;

const PAGE_VERSIONS_MAX: usize = 10;
/// A page ends with the first version that arrives after this time.
const PAGE_TIME: Duration = Duration::from_millis(500);

/// A version of a key, without its value.
#[derive(Clone, Copy)]
pub(super) struct Version {
    pub(super) numbers: Numbers,
    /// The last known revision at which the version is visible. Its `mod_revision` may be compacted already.
    pub(super) visible_at: i64,
    /// The revision of the tombstone that follows this version, if a later generation follows that tombstone.
    pub(super) deleted_at: Option<i64>,
}

/// The reason why a page of versions ends.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Earlier {
    /// The next page begins at this revision.
    At(i64),
    /// The next page searches for a generation before the one that was created at this revision.
    Before(i64),
    /// The key had no earlier generation.
    Created,
    /// The key had no earlier generation since the compaction at this revision.
    CreatedAfterCompaction(i64),
    Compacted,
}

pub(super) struct History {
    /// The newest first.
    pub(super) versions: Vec<Version>,
    pub(super) earlier: Earlier,
}

impl History {
    pub(super) fn has_next_page(&self) -> bool {
        matches!(self.earlier, Earlier::At(_))
    }
}

/// Returns the version at `revision`, or the current version for 0.
pub(super) async fn version(
    reader: &Reader<'_>,
    key: &Bytes,
    revision: i64,
) -> Result<Option<Version>, CallError> {
    // With `keys_only`, etcd 3.7.3 and Quorate up to release 0.7 return the lease only if they sort by value.
    let request = RangeRequest {
        key: key.clone(),
        revision,
        keys_only: true,
        sort_target: SortTarget::Value.into(),
        sort_order: SortOrder::Ascend.into(),
        ..RangeRequest::default()
    };
    let mut found = reader.range(request).await?;
    let visible_at = if revision == 0 { found.revision } else { revision };
    Ok(found.kvs.pop().map(|kv| Version { numbers: kv.numbers, visible_at, deleted_at: None }))
}

/// The start of a page of versions.
#[derive(Clone, Copy)]
pub(super) enum Start {
    /// The version at this revision, or the current one for 0. The page is empty if the key did not exist then.
    At(i64),
    /// The last version of the generation before the one that was created at this revision.
    Before(i64),
}

impl From<Start> for Earlier {
    fn from(start: Start) -> Self {
        match start {
            Start::At(revision) => Self::At(revision),
            Start::Before(revision) => Self::Before(revision),
        }
    }
}

pub(super) async fn page(
    reader: &Reader<'_>,
    key: &Bytes,
    mut next: Start,
) -> Result<History, CallError> {
    let deadline = Instant::now() + PAGE_TIME;
    let mut versions = Vec::new();
    let earlier = loop {
        // Find a revision at which the next version is visible. The versions found so far do not wait for a long search.
        let effort = if versions.is_empty() { Effort::Full } else { Effort::Brief };
        let (revision, deleted_at) = match next {
            Start::At(revision) => (revision, None),
            Start::Before(created) => {
                match deleted::before_creation(reader, key, created, effort).await {
                    Search::Found(deleted_at) => (deleted_at - 1, Some(deleted_at)),
                    Search::Nothing { compacted_at: 0 } => break Earlier::Created,
                    Search::Nothing { compacted_at } => {
                        break Earlier::CreatedAfterCompaction(compacted_at);
                    }
                    Search::Unfinished => break next.into(),
                }
            }
        };

        let found = match version(reader, key, revision).await {
            Ok(Some(found)) => Version { deleted_at, ..found },
            Ok(None) => break Earlier::Created,
            Err(error) if error.is_caused_by(FUTURE_REVISION) => break Earlier::Created,
            Err(error) if error.is_caused_by(COMPACTED) => break Earlier::Compacted,
            Err(error) => return Err(error),
        };
        // This comes after the read, so that the next page is known to have a version.
        let is_late = !versions.is_empty() && Instant::now() > deadline;
        if versions.len() == PAGE_VERSIONS_MAX || is_late {
            break next.into();
        }
        let Numbers { create_revision, mod_revision, .. } = found.numbers;
        next = match mod_revision == create_revision {
            true => Start::Before(create_revision),
            false => Start::At(mod_revision - 1),
        };
        versions.push(found);
    };
    Ok(History { versions, earlier })
}

/// Returns the key with its value at `revision`. No other function of the view requests a value.
pub(super) async fn with_value(
    reader: &Reader<'_>,
    key: &Bytes,
    revision: i64,
) -> Result<Option<KeyValue>, CallError> {
    let read = async |revision| {
        let request = RangeRequest { key: key.clone(), revision, ..RangeRequest::default() };
        reader.range(request).await.map(|mut found| found.kvs.pop())
    };
    match read(revision).await {
        // The store was compacted while the page was open. A key that has not changed since still has the value.
        Err(error) if error.is_caused_by(COMPACTED) => {
            let unchanged = read(0).await?.filter(|kv| kv.numbers.mod_revision <= revision);
            unchanged.map(Some).ok_or(error)
        }
        result => result,
    }
}
