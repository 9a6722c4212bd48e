//! Gets the usage from a cluster: by `Insight.Usage`, or from etcd and release 0.2 by reading all keys in pages.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_logic::mvcc::{KeyRows, Revision, Row, RowKey, prefix_range, stored};
use quorate_logic::usage::{Tally, is_within_limits};
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::etcdserverpb::{
    RangeRequest, RangeResponse, StatusRequest, StatusResponse, WatchCreateRequest, WatchRequest,
};
use quorate_proto::insightpb::{UsageRequest, UsageResponse, UsageTotals};
use tokio_stream::StreamExt as _;
use tonic::{Code, Response, Status};

use super::{CallError, CallFault, Connection, FailoverClient, or_unsupported};

const ACTION: &str = "usage request";

/// A range has no limit in bytes. So pages start small, and follow the size of the last page.
const PAGE_KEYS_FIRST: usize = 16;
const PAGE_GROWTH_MAX: usize = 4;
const PAGE_BYTES: usize = 4 << 20;
/// Large values may follow small ones, and the server holds a whole page in memory. But etcd counts the rest of the
/// range for each page, so smaller pages would take much longer.
const PAGE_KEYS_MAX: usize = 1000;

const COMPACTED: &str = "required revision has been compacted";
/// The texts of tonic and of Go's gRPC for a response that exceeds their limit.
const TOO_LARGE: [&str; 2] = ["message length too large", "message larger than max"];

/// The space that a prefix takes.
#[derive(Debug)]
pub(crate) struct Usage {
    pub(crate) response: UsageResponse,
    pub(crate) source: Source,
    /// `None` for a snapshot, and if the member has not reported its status.
    pub(crate) store: Option<StoreStatus>,
}

/// The whole store of the member, whichever prefix was requested.
#[derive(Debug)]
pub(crate) struct StoreStatus {
    /// With history and free pages. etcd compares this size with its quota.
    pub(crate) file_bytes: u64,
    pub(crate) in_use_bytes: u64,
    pub(crate) alarms: Vec<String>,
    /// The oldest revision that can still be read: that of the last compaction, or else 1. `None` if it is unknown.
    pub(crate) oldest_revision: Option<i64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    /// The key index of a member.
    Index,
    Snapshot,
    /// The live keys of a server without `Insight`. All numbers of history are 0.
    Pages {
        /// A compaction removed the first revision, so later pages are from a newer one.
        spans_revisions: bool,
    },
}

impl Usage {
    pub(crate) fn has_history(&self) -> bool {
        !matches!(self.source, Source::Pages { .. })
    }

    /// Returns the store if only the size of its file tells how full it is.
    pub(crate) fn store_with_unlisted_history(&self) -> Option<&StoreStatus> {
        self.store.as_ref().filter(|_| !self.has_history())
    }

    pub(crate) fn oldest_revision(&self) -> Option<i64> {
        self.store.as_ref()?.oldest_revision
    }

    pub(crate) fn total(&self) -> UsageTotals {
        self.response.prefixes.first().and_then(|root| root.totals).unwrap_or_default()
    }
}

/// Returns the usage of a prefix. `request` must have passed [`quorate_logic::usage::check`].
///
/// If the server has no `Insight`, `on_paging` gets the number of keys to read.
pub(crate) async fn read(
    client: &FailoverClient,
    request: &UsageRequest,
    on_paging: impl FnOnce(u64),
) -> Result<Usage, CallError> {
    let call =
        async |member: Connection| or_unsupported(member.insight().usage(request.clone()).await);
    let mut usage = match client.call(ACTION, call).await? {
        Some(response) if is_within_limits(&response) => {
            Usage { response, source: Source::Index, store: None }
        }
        Some(_) => {
            let reason = "the usage response has too many prefixes or levels".to_owned();
            return Err(CallError::new(CallFault::Refused(Code::DataLoss), reason));
        }
        None => read_all_keys(client, request, on_paging).await?,
    };

    // The sums are useful without the status. Some versions of etcd demand `root` for it, and 3.5 reports no quota.
    let call = async |member: Connection| member.maintenance().status(StatusRequest {}).await;
    if let Ok(status) = client.call("status", call).await {
        if !usage.has_history() {
            usage.response.quota_bytes = status.db_size_quota.try_into().unwrap_or(0);
        }
        let (key, _) = prefix_range(request.prefix.clone());
        let call = async |member: Connection| oldest_revision(member, key.clone()).await;
        usage.store = Some(StoreStatus {
            oldest_revision: client.call("watch", call).await.ok(),
            file_bytes: status.db_size.try_into().unwrap_or(0),
            in_use_bytes: status.db_size_in_use.try_into().unwrap_or(0),
            alarms: BTreeSet::from_iter(alarms(&status)).into_iter().map(str::to_owned).collect(),
        });
    }
    Ok(usage)
}

/// Returns the oldest revision that a member can read. The user needs read permission on `key`. No quorum is needed.
///
/// The only cheap response with the revision of the last compaction is the one that cancels a watch from an older
/// revision. A store that was never compacted would not cancel that watch, so a range rules this case out first.
async fn oldest_revision(member: Connection, key: Bytes) -> Result<Response<i64>, Status> {
    let first = RangeRequest {
        key: key.clone(),
        revision: 1,
        count_only: true,
        serializable: true,
        ..RangeRequest::default()
    };
    match member.kv().range(first).await {
        Err(status) if status.message().contains(COMPACTED) => {}
        other => return other.map(|response| response.map(|_| 1)),
    }

    let create = WatchCreateRequest { key, start_revision: 1, ..WatchCreateRequest::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = tokio_stream::once(request).chain(tokio_stream::pending());
    let mut responses = member.watch().watch(requests).await?.into_inner();
    while let Some(response) = responses.message().await? {
        if response.compact_revision > 0 {
            return Ok(Response::new(response.compact_revision));
        }
        if response.canceled {
            break;
        }
    }
    Err(Status::aborted("the watch has ended without the revision of the compaction"))
}

/// Returns the names of the cluster's alarms, like `NOSPACE`. The status has them even without a quorum.
pub(crate) fn alarms(status: &StatusResponse) -> impl Iterator<Item = &str> {
    status.errors.iter().filter_map(|error| Some(error.split_once("alarm:")?.1.trim()))
}

async fn read_all_keys(
    client: &FailoverClient,
    request: &UsageRequest,
    on_paging: impl FnOnce(u64),
) -> Result<Usage, CallError> {
    let (key, range_end) = prefix_range(request.prefix.clone());
    let next = RangeRequest {
        key,
        range_end,
        limit: PAGE_KEYS_FIRST as i64,
        serializable: request.serializable,
        ..RangeRequest::default()
    };
    let mut pages = Pages { client, next, spans_revisions: false };
    let mut page = pages.read().await?;
    let header = page.header;
    on_paging(page.count.unsigned_abs());

    let mut tally = Tally::new(request);
    while let Some(last_key) = add_page(&page, &mut tally)?.filter(|_| page.more) {
        pages.continue_after(&last_key, &page);
        page = pages.read().await?;
    }

    let response = UsageResponse { header, ..tally.finish() };
    let source = Source::Pages { spans_revisions: pages.spans_revisions };
    Ok(Usage { response, source, store: None })
}

/// Adds the keys of a page, and returns the last key.
fn add_page(page: &RangeResponse, tally: &mut Tally) -> Result<Option<Bytes>, CallError> {
    let corrupt = || {
        let reason = "the response has a key that cannot be decoded".to_owned();
        CallError::new(CallFault::Refused(Code::DataLoss), reason)
    };
    let mut last_key = None;
    for encoded in &page.kvs {
        let kv = stored::decode(encoded).ok_or_else(corrupt)?;
        let key = RowKey::new(Revision::new(kv.numbers.mod_revision, 0), false);
        let mut rows = KeyRows::default();
        rows.push(&Row { key, stored: encoded.clone() }, kv.numbers);
        tally.add(&kv.key, rows);
        last_key = Some(kv.key);
    }
    Ok(last_key)
}

/// Reads a range page by page, at the revision of the first page.
struct Pages<'a> {
    client: &'a FailoverClient,
    next: RangeRequest,
    spans_revisions: bool,
}

impl Pages<'_> {
    /// Each repetition halves the page or drops the revision, so the loop ends.
    async fn read(&mut self) -> Result<RangeResponse, CallError> {
        loop {
            let call = async |member: Connection| member.kv().range(self.next.clone()).await;
            let failure = match self.client.call(ACTION, call).await {
                Ok(page) => return Ok(page),
                Err(failure) => failure,
            };
            let is_too_large = TOO_LARGE.iter().any(|text| failure.is_caused_by(text));
            let is_too_slow =
                failure.cause == CallFault::TimedOut && self.next.limit > PAGE_KEYS_FIRST as i64;
            if (is_too_large || is_too_slow) && self.next.limit > 1 {
                self.next.limit /= 2;
            } else if failure.is_caused_by(COMPACTED) && self.next.revision > 0 {
                // To start again might never end in a store that is compacted often.
                self.next.revision = 0;
                self.spans_revisions = true;
            } else {
                return Err(failure);
            }
        }
    }

    fn continue_after(&mut self, last_key: &[u8], page: &RangeResponse) {
        self.next.key = [last_key, b"\0"].concat().into();
        if self.next.revision == 0 {
            self.next.revision = page.header.unwrap_or_default().revision;
        }
        let keys = page.kvs.len();
        let bytes: usize = page.kvs.iter().map(Bytes::len).sum();
        let fitting = keys * PAGE_BYTES / bytes.max(1);
        self.next.limit = fitting.min(keys * PAGE_GROWTH_MAX).clamp(1, PAGE_KEYS_MAX) as i64;
    }
}
