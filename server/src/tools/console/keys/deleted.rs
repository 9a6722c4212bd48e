//! Finds the latest deletions of a key or a prefix, and the command that undoes them.
//!
//! A read needs a revision at which the key existed, and only a watch can find that revision. A watch runs forward, and
//! the member reads all history from its start. So the search begins with recent history, and then reaches further back:
//!
//! ```text
//! compacted |                      [-- 1st watch --] now
//!           |      [------------------ 2nd watch --]
//! ```

use std::collections::VecDeque;

use bytes::Bytes;
use quorate_proto::etcdserverpb::watch_create_request::FilterType;
use quorate_proto::etcdserverpb::{RangeRequest, WatchCreateRequest};
use tokio::time::timeout;
use tonic::{Response, Status};

use super::reader::Reader;
use super::short_watch::ShortWatch;
use super::tree::KEY_BYTES_MAX;
use crate::text::shell_word;
use crate::tools::client::{CallError, Connection};

const FIRST_WATCH_REVISIONS: i64 = 10_000;
const WATCH_GROWTH: i64 = 16;
const DELETIONS_MAX: usize = 10;

pub(super) struct Deletion {
    /// At most one byte more than [`KEY_BYTES_MAX`].
    pub(super) key: Bytes,
    pub(super) revision: i64,
}

pub(super) enum Search {
    /// The latest deletions, the newest first. The list is not empty.
    Found(Vec<Deletion>),
    /// The history has no deletion. It begins at `compacted_at`, or is whole for 0.
    Nothing { compacted_at: i64 },
    /// The search has failed, or has exceeded `--command-timeout`.
    Unfinished,
}

impl Search {
    pub(super) fn latest(&self) -> Option<&Deletion> {
        match self {
            Self::Found(deletions) => deletions.first(),
            _ => None,
        }
    }
}

/// Searches one key, or with `range_end` a range. A page is useful without the result, so a failure is no error.
pub(super) async fn search(reader: &Reader<'_>, key: Bytes, range_end: Bytes) -> Search {
    search_within(reader, key, range_end, i64::MAX).await
}

/// Searches like [`search`], but only the latest `revisions_max` revisions.
pub(super) async fn search_within(
    reader: &Reader<'_>,
    key: Bytes,
    range_end: Bytes,
    revisions_max: i64,
) -> Search {
    let filters = vec![FilterType::Noput.into()];
    let create =
        WatchCreateRequest { key, range_end, filters, fragment: true, ..Default::default() };
    let found =
        timeout(reader.client.options.command_timeout, widen(reader, create, revisions_max)).await;
    found.ok().and_then(Result::ok).unwrap_or(Search::Unfinished)
}

async fn widen(
    reader: &Reader<'_>,
    mut create: WatchCreateRequest,
    revisions_max: i64,
) -> Result<Search, CallError> {
    let count = RangeRequest { key: create.key.clone(), count_only: true, ..Default::default() };
    let current = reader.range(count).await?.revision;
    let mut revisions = FIRST_WATCH_REVISIONS;
    let mut compacted_at = 0;
    loop {
        let oldest = compacted_at.max(1).max(current.saturating_sub(revisions_max));
        create.start_revision = current.saturating_sub(revisions).max(oldest);
        let call = async |member| watch(member, &create, current).await.map(Response::new);
        match reader.client.call("watch", call).await? {
            Search::Nothing { compacted_at: later } if later > compacted_at => compacted_at = later,
            Search::Nothing { .. } if create.start_revision > oldest => {
                revisions = revisions.saturating_mul(WATCH_GROWTH);
            }
            Search::Nothing { .. } => return Ok(Search::Nothing { compacted_at }),
            found => return Ok(found),
        }
    }
}

/// Watches up to the revision `last`. If the start has been compacted, returns the revision of that compaction.
async fn watch(
    member: Connection,
    create: &WatchCreateRequest,
    last: i64,
) -> Result<Search, Status> {
    let mut watch = ShortWatch::open(member, create).await?;

    let mut deletions = VecDeque::new();
    loop {
        let Some(response) = watch.next().await? else { continue };
        if response.compact_revision > 0 {
            return Ok(Search::Nothing { compacted_at: response.compact_revision });
        }
        if response.canceled {
            return Err(Status::aborted(response.cancel_reason));
        }

        // Only a response without events promises that the watcher has reached the revision in its header.
        let mut reached = response.header.unwrap_or_default().revision;
        for kv in response.events.into_iter().filter_map(|event| event.kv) {
            reached = kv.mod_revision;
            let key = Bytes::copy_from_slice(&kv.key[..kv.key.len().min(KEY_BYTES_MAX + 1)]);
            deletions.push_front(Deletion { key, revision: reached });
            deletions.truncate(DELETIONS_MAX);
        }
        if reached >= last && !response.created && !response.fragment {
            return Ok(match deletions.is_empty() {
                true => Search::Nothing { compacted_at: 0 },
                false => Search::Found(deletions.into()),
            });
        }
    }
}

/// A command for a POSIX shell that prints the plan of an undo.
pub(super) struct Undo {
    pub(super) command: String,
    /// No argument can have a NUL. For such a key, the command covers the prefix before the NUL.
    pub(super) is_wider: bool,
}

impl Undo {
    pub(super) fn new(key: &[u8], is_prefix: bool) -> Self {
        let passed = key.split(|byte| *byte == 0).next().unwrap_or_default();
        let is_wider = passed.len() < key.len();
        let flag = if is_prefix || is_wider { " --prefix" } else { "" };
        let word = shell_word(passed).expect("the bytes end before the first NUL");
        Self { command: format!("quorate ctl undelete{flag} -- {word}"), is_wider }
    }
}
