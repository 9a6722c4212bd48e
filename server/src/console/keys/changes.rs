//! Finds the changes of a key or a prefix since a revision.
//!
//! The page asks once a second. Each request opens a watch, and closes it as soon as it has reached the current
//! revision. So the console keeps no state, and no watch outlives a page. The API has no watch without values, so the
//! values arrive here, and are dropped.

use std::time::Duration;

use bytes::Bytes;
use quorate_proto::etcdserverpb::{RangeRequest, WatchCreateRequest, WatchResponse};
use quorate_proto::mvccpb::event::EventType;
use tokio::time::Instant;
use tonic::{Code, Response, Status};

use super::reader::Reader;
use super::short_watch::ShortWatch;
use super::tree::KEY_BYTES_MAX;
use crate::client::{CallError, Connection};

/// A request returns at most these changes, and skips the others.
const CHANGES_MAX: usize = 50;
/// A watch that has not reached the current revision by then skips the rest.
const WATCH_TIME_MAX: Duration = Duration::from_secs(2);

pub(super) struct Change {
    /// At most one byte more than [`KEY_BYTES_MAX`].
    pub(super) key: Bytes,
    pub(super) revision: i64,
    /// The new version, or `None` for a deletion.
    pub(super) version: Option<i64>,
}

#[derive(Default)]
pub(super) struct Changes {
    /// The oldest first.
    pub(super) list: Vec<Change>,
    /// The next request continues after this revision.
    pub(super) revision: i64,
    /// Whether changes may be missing between the list and `revision`.
    pub(super) has_gap: bool,
}

/// Returns the changes of a range of the API after the revision `after`. For 0, returns only the current revision.
pub(super) async fn since(
    reader: &Reader<'_>,
    key: Bytes,
    range_end: Bytes,
    after: i64,
) -> Result<Changes, CallError> {
    // One key is enough to learn the revision. etcd would walk the whole prefix.
    let count = RangeRequest { key: key.clone(), count_only: true, ..RangeRequest::default() };
    let current = reader.range(count).await?.revision;
    if after > 0 && after >= current {
        // A stale member may lag. With a quorum, a lower revision means that the store was restored.
        let revision = if reader.is_stale() { after } else { current };
        return Ok(Changes { revision, has_gap: revision < after, list: Vec::new() });
    }
    // The first request also opens a watch, which checks the permission for the whole prefix.
    let start_revision = if after == 0 { 0 } else { after + 1 };
    let create =
        WatchCreateRequest { key, range_end, start_revision, fragment: true, ..Default::default() };
    let call = async |member: Connection| watch(member, &create, current).await.map(Response::new);
    reader.client.call("watch", call).await
}

/// Collects the changes up to the revision `last`.
async fn watch(
    member: Connection,
    create: &WatchCreateRequest,
    last: i64,
) -> Result<Changes, Status> {
    let mut watch = ShortWatch::open(member, create).await?;

    let deadline = Instant::now() + WATCH_TIME_MAX;
    let mut changes = Changes { list: Vec::new(), revision: last, has_gap: false };
    while Instant::now() < deadline {
        let response = match watch.next().await {
            Ok(Some(response)) => response,
            Ok(None) => continue,
            // One change exceeds the size limit.
            Err(status) if status.code() == Code::OutOfRange => break,
            Err(status) => return Err(status),
        };
        if response.compact_revision > 0 {
            break;
        }
        if response.canceled {
            return Err(Status::aborted(response.cancel_reason));
        }
        let is_complete =
            if response.created { create.start_revision == 0 } else { changes.add(response) };
        if is_complete {
            return Ok(changes);
        }
    }
    Ok(Changes { has_gap: true, ..changes })
}

impl Changes {
    /// Adds the events of a response. Returns whether no other response has events up to [`Changes::revision`].
    fn add(&mut self, response: WatchResponse) -> bool {
        // Only a response without events promises that the watcher has reached the revision in its header.
        let mut reached = response.header.unwrap_or_default().revision;
        for event in response.events {
            let is_put = event.r#type() == EventType::Put;
            let Some(kv) = event.kv else { continue };
            reached = kv.mod_revision;
            if reached > self.revision {
                return true;
            }
            if self.list.len() == CHANGES_MAX {
                self.has_gap = true;
                return true;
            }
            // A copy, so that the values of the response are freed.
            let key = Bytes::copy_from_slice(&kv.key[..kv.key.len().min(KEY_BYTES_MAX + 1)]);
            self.list.push(Change {
                key,
                revision: reached,
                version: is_put.then_some(kv.version),
            });
        }
        reached >= self.revision && !response.fragment
    }
}
