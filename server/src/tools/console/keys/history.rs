//! Finds the versions of a key, and reads their values.
//!
//! The API has no list of versions. But a read just before the `mod_revision` of a version finds its predecessor.
//!
//! ```text
//! read at 90: version 3 of revision 70     at 69: version 2 of revision 12     at 11: compacted
//! ```

use std::time::Duration;

use bytes::Bytes;
use quorate_proto::etcdserverpb::RangeRequest;
use quorate_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use tokio::time::Instant;

use super::reader::{COMPACTED, FUTURE_REVISION, Reader};
use crate::logic::mvcc::stored::{KeyValue, Numbers};
use crate::tools::client::CallError;

const PAGE_VERSIONS_MAX: usize = 10;
/// A page ends with the first version that arrives after this time.
const PAGE_TIME: Duration = Duration::from_millis(500);

/// A version of a key, without its value.
#[derive(Clone, Copy)]
pub(super) struct Version {
    pub(super) numbers: Numbers,
    /// The last known revision at which the version is visible. Its `mod_revision` may be compacted already.
    pub(super) visible_at: i64,
}

/// The reason why a page of versions ends.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Earlier {
    /// The next page begins at this revision.
    At(i64),
    Created,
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
    Ok(found.kvs.pop().map(|kv| Version { numbers: kv.numbers, visible_at }))
}

/// Returns the page of versions that begins at `revision`. The page is empty if the key did not exist then.
pub(super) async fn page(
    reader: &Reader<'_>,
    key: &Bytes,
    mut revision: i64,
) -> Result<History, CallError> {
    let deadline = Instant::now() + PAGE_TIME;
    let mut versions = Vec::new();
    let earlier = loop {
        let found = match version(reader, key, revision).await {
            Ok(Some(found)) => found,
            Ok(None) => break Earlier::Created,
            Err(error) if error.is_caused_by(FUTURE_REVISION) => break Earlier::Created,
            Err(error) if error.is_caused_by(COMPACTED) => break Earlier::Compacted,
            Err(error) => return Err(error),
        };
        // This comes after the read, so that the next page is known to have a version.
        let is_late = !versions.is_empty() && Instant::now() > deadline;
        if versions.len() == PAGE_VERSIONS_MAX || is_late {
            break Earlier::At(revision);
        }
        let is_first = found.numbers.mod_revision == found.numbers.create_revision;
        revision = found.numbers.mod_revision - 1;
        versions.push(found);
        if is_first {
            break Earlier::Created;
        }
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
