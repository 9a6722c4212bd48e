//! Reads keys, history and leases from the running cluster, in bounded memory.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use quorate_backup::archive::Event;
use quorate_logic::mvcc::prefix_range;
use quorate_logic::mvcc::stored::{self, KeyValue, Numbers};
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::etcdserverpb::{
    LeaseTimeToLiveRequest, RangeRequest, RangeResponse, ResponseHeader, WatchCreateRequest,
    WatchProgressRequest, WatchRequest, WatchResponse,
};
use quorate_proto::mvccpb::event::EventType;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status};

use super::kubernetes::rules::Objects;
use super::kubernetes::{NAMESPACES, Object, Path};
use super::selection::{Selection, successor};
use super::{DENIED, UndoError};
use crate::client::{CallError, CallFault, Connection, FailoverClient};

pub(super) const COMPACTED: &str = "required revision has been compacted";
/// A range request can limit the number of keys, but not their size. So the first page has one key, and the limit
/// doubles after each page that is smaller than this, and halves after any other page.
const PAGE_BYTES: usize = 1 << 20;
const PAGE_KEYS_MAX: i64 = 2048;
/// Large values may follow small ones, so a page can still turn out huge. The reader rejects a page of several keys
/// above this size, and asks again for one key.
const PAGE_BYTES_MAX: usize = 16 << 20;
/// The errors of this client and of a member for a reply that exceeds a limit.
const REPLY_TOO_LARGE: [&str; 2] = ["message length too large", "message larger than max"];
/// Up to this many named keys are read one by one. For more keys, one scan of the range that covers them is used.
const SINGLE_READS_MAX: usize = 200;
/// The client remembers for this many leases whether they exist.
const KNOWN_LEASES_MAX: usize = 10_000;
/// A watch has no last revision, so the reader sends a progress request to learn that it has seen all events. etcd
/// drops that request while the watcher is catching up, so the reader repeats it at this interval.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);
/// The longest wait for a watch response. It is long because a member sends nothing while it scans a part of the
/// history that has no watched key. A higher `--command-timeout` raises this limit.
const SILENCE_MAX: Duration = Duration::from_secs(120);

/// The cluster in which a mistake is undone.
#[derive(Clone, Copy)]
pub(crate) struct Cluster<'a> {
    pub(super) client: &'a FailoverClient,
    pub(super) id: u64,
    /// The revision at the start of the command.
    pub(super) revision: i64,
    /// A key of the selection. Requests that need only a revision read this key, because the user may have no
    /// permission on any other.
    probe_key: &'a Bytes,
}

impl<'a> Cluster<'a> {
    pub(super) async fn open(
        client: &'a FailoverClient,
        probe_key: &'a Bytes,
    ) -> Result<Self, CallError> {
        let unread = Self { client, id: 0, revision: 0, probe_key };
        let header = unread.probe(0).await?;
        Ok(Self { id: header.cluster_id, revision: header.revision, ..unread })
    }

    /// Reads one key at a revision, and returns the current header.
    pub(super) async fn probe(self, revision: i64) -> Result<ResponseHeader, CallError> {
        let key = self.probe_key.clone();
        let request = RangeRequest { key, revision, count_only: true, ..Default::default() };
        Ok(range(self.client, request, usize::MAX).await?.header.unwrap_or_default())
    }

    /// Returns the oldest revision that the cluster has not compacted. No range response reports that revision, so this
    /// finds it by binary search.
    pub(super) async fn oldest_revision(self) -> Result<i64, CallError> {
        let mut unreadable = 0;
        let mut oldest = self.probe(0).await?.revision;
        while unreadable + 1 < oldest {
            let middle = i64::midpoint(unreadable, oldest);
            match self.probe(middle).await {
                Ok(_) => oldest = middle,
                Err(error) if error.is_caused_by(COMPACTED) => unreadable = middle,
                Err(error) => return Err(error),
            }
        }
        Ok(oldest)
    }

    /// Returns the Kubernetes resources that have objects, such as `secrets`. Reads the first key of each resource, and
    /// then jumps past that resource's prefix.
    pub(super) async fn resources(
        self,
        root: &str,
        revision: i64,
    ) -> Result<Vec<String>, CallError> {
        let (mut key, range_end) = prefix_range(format!("{root}/").into());
        let mut resources = Vec::new();
        loop {
            let range_end = range_end.clone();
            let request = RangeRequest {
                key,
                range_end,
                revision,
                limit: 1,
                keys_only: true,
                ..Default::default()
            };
            let response = range(self.client, request, usize::MAX).await?;
            let Some(first) = decode(&response)?.pop_front() else { return Ok(resources) };
            key = match Path::parse(root, &first.key) {
                Some(Path { resource, .. }) => {
                    let (_, end) = prefix_range(format!("{root}/{resource}/").into());
                    resources.push(resource);
                    end
                }
                None => successor(&first.key),
            };
        }
    }

    /// Returns a reader of the selected keys at a revision, or at the current revision for 0.
    pub(super) async fn pages(
        self,
        selection: &Selection,
        revision: i64,
    ) -> Result<Pages<'a>, CallError> {
        let mut ranges = Vec::new();
        match selection {
            Selection::Keys(keys) => {
                ranges.extend(keys.iter().map(|key| (key.clone(), Bytes::new())))
            }
            Selection::Prefix(_) => ranges.push(selection.span()),
            Selection::Namespaces { root, names } => {
                for resource in self.resources(root, revision).await? {
                    ranges.extend(names.iter().map(|name| match resource.as_str() {
                        NAMESPACES => (format!("{root}/{resource}/{name}").into(), Bytes::new()),
                        _ => prefix_range(format!("{root}/{resource}/{name}/").into()),
                    }));
                }
                ranges.sort_unstable();
            }
        }
        let request = |(key, range_end)| RangeRequest {
            key,
            range_end,
            revision,
            limit: 1,
            ..Default::default()
        };
        let requests = ranges.into_iter().map(request).collect();
        Ok(Pages { client: self.client, requests, page: VecDeque::new() })
    }

    /// Passes the selected keys at a revision to `take`.
    pub(super) async fn visit(
        self,
        selection: &Selection,
        revision: i64,
        mut take: impl FnMut(KeyValue),
    ) -> Result<(), CallError> {
        let mut pages = self.pages(selection, revision).await?;
        if matches!(selection, Selection::Keys(keys) if keys.len() > SINGLE_READS_MAX) {
            let (key, range_end) = selection.span();
            let request = RangeRequest { key, range_end, revision, limit: 1, ..Default::default() };
            let mut scan =
                Pages { requests: [request].into(), ..Pages::of(self.client, VecDeque::new()) };
            // The user may have permission on each key, but not on the keys between them. Then read them one by one.
            match scan.peek().await {
                Ok(_) => pages = scan,
                Err(error) if error.is_caused_by(DENIED) => {}
                Err(error) => return Err(error),
            }
        }
        while pages.peek().await?.is_some() {
            pages.page.drain(..).filter(|it| selection.contains(&it.key)).for_each(&mut take);
        }
        Ok(())
    }

    /// Returns the selected Kubernetes objects at a revision.
    pub(super) async fn objects(
        self,
        root: &str,
        selection: &Selection,
        revision: i64,
    ) -> Result<Objects, CallError> {
        let mut objects = Objects::new();
        let take = |it: KeyValue| {
            objects.extend(
                Object::read(root, &it.key, &it.value)
                    .map(|object| (Bytes::copy_from_slice(&it.key), object)),
            );
        };
        self.visit(selection, revision, take).await?;
        Ok(objects)
    }

    /// Returns the selected keys that were deleted in `revisions`, or that began to terminate there and still do.
    pub(super) async fn ended_keys(
        self,
        root: &str,
        selection: &Selection,
        revisions: std::ops::RangeInclusive<i64>,
    ) -> Result<BTreeSet<Bytes>, UndoError> {
        let mut deleted = BTreeSet::new();
        let mut terminating = BTreeSet::new();
        let mut take = |event: Event| {
            let key = Bytes::copy_from_slice(&event.key);
            match event.version.map(|it| Object::read(root, &key, &it.value)) {
                None => deleted.insert(key),
                Some(Some(object)) if object.is_terminating => terminating.insert(key),
                Some(_) => terminating.remove(&key),
            };
        };
        if !revisions.is_empty() {
            self.watch(selection, revisions, &mut take).await?;
        }
        Ok(&deleted | &terminating)
    }

    /// Passes the selected events of some revisions to `take`.
    pub(super) async fn watch(
        self,
        selection: &Selection,
        revisions: std::ops::RangeInclusive<i64>,
        take: &mut dyn FnMut(Event),
    ) -> Result<(), UndoError> {
        let (key, range_end) = selection.span();
        let start_revision = *revisions.start();
        let create = WatchCreateRequest {
            key,
            range_end,
            start_revision,
            fragment: true,
            ..Default::default()
        };
        let request = |request| WatchRequest { request_union: Some(request) };
        let open = async |member: Connection| {
            let (requests, queue) = mpsc::channel(1);
            let create = request(RequestUnion::CreateRequest(create.clone()));
            requests.try_send(create).expect("a new channel is empty");
            let mut responses =
                member.watch().watch(ReceiverStream::new(queue)).await?.into_inner();
            match responses.message().await? {
                Some(first) if first.canceled => Err(Status::aborted(first.cancel_reason)),
                _ => Ok(Response::new((member.endpoint, requests, responses))),
            }
        };
        let (endpoint, requests, mut responses) = self.client.call("watch", open).await?;

        let lost = |reason: &str| {
            UndoError::Refused(format!("cannot read the history of {endpoint}: {reason}"))
        };
        let patience = SILENCE_MAX.max(self.client.options.command_timeout);
        let mut heard_at = Instant::now();
        while heard_at.elapsed() < patience {
            let Ok(response) = timeout(PROGRESS_INTERVAL, responses.message()).await else {
                // A watch is silent while no selected key changes, so ask how far it has got. If the queue is full, an
                // earlier progress request still waits there, and this one is not needed.
                let _ = requests
                    .try_send(request(RequestUnion::ProgressRequest(WatchProgressRequest {})));
                continue;
            };
            let response =
                response.map_err(|status| CallError::refused(&endpoint, "watch", &status))?;
            let Some(response) = response.filter(|response| !response.canceled) else {
                return Err(lost("the watch ended, perhaps by a compaction; repeat the command"));
            };
            if pass_on(response, selection, *revisions.end(), take) {
                return Ok(());
            }
            heard_at = Instant::now();
        }
        Err(lost(
            "the member reports no progress; raise --command-timeout, or name an archive with --source",
        ))
    }
}

/// Passes the selected events up to the revision `last` to `take`. Returns whether the watch has delivered all of them.
fn pass_on(
    response: WatchResponse,
    selection: &Selection,
    last: i64,
    take: &mut dyn FnMut(Event),
) -> bool {
    // While a watcher catches up, the header of a response with events may be far ahead of these events. So trust the
    // header only in a response without events, and otherwise go by the last event.
    let mut reached = response.header.unwrap_or_default().revision;
    for event in response.events {
        let is_put = event.r#type() == EventType::Put;
        let Some(kv) = event.kv else { continue };
        reached = kv.mod_revision;
        if reached > last {
            return true;
        }
        if selection.contains(&kv.key) {
            let numbers = Numbers {
                create_revision: kv.create_revision,
                mod_revision: kv.mod_revision,
                version: kv.version,
                lease: kv.lease,
            };
            let version =
                is_put.then(|| KeyValue { key: kv.key.clone(), value: kv.value, numbers });
            take(Event { key: kv.key, revision: reached, time_ms: None, is_base: false, version });
        }
    }
    reached >= last && !response.fragment
}

async fn range(
    client: &FailoverClient,
    request: RangeRequest,
    bytes_max: usize,
) -> Result<RangeResponse, CallError> {
    let bytes_max = bytes_max.min(client.options.reply_bytes_max);
    let call = async |member: Connection| {
        member.kv().max_decoding_message_size(bytes_max).range(request.clone()).await
    };
    client.call("get", call).await
}

fn decode(response: &RangeResponse) -> Result<VecDeque<KeyValue>, CallError> {
    let corrupt = || CallError::new(CallFault::Unreachable, "the reply is corrupt".to_owned());
    response.kvs.iter().map(|row| stored::decode(row).ok_or_else(corrupt)).collect()
}

/// Turns "permission denied" into `None`. Callers use this for checks that read outside the selection, so that a user
/// with permissions only on the selected keys can still undo a mistake, without those checks.
pub(super) fn if_permitted<T>(
    result: Result<T, impl Into<UndoError>>,
) -> Result<Option<T>, UndoError> {
    match result.map_err(Into::into) {
        Err(UndoError::Call(error)) if error.is_caused_by(DENIED) => Ok(None),
        other => other.map(Some),
    }
}

/// Returns the current version of a key.
pub(super) async fn get(
    client: &FailoverClient,
    key: &Bytes,
) -> Result<Option<KeyValue>, CallError> {
    let request = RangeRequest { key: key.clone(), ..Default::default() };
    Ok(decode(&range(client, request, usize::MAX).await?)?.pop_front())
}

/// Keys in ascending order.
pub(super) struct Pages<'a> {
    client: &'a FailoverClient,
    /// The request for the next page of each remaining range.
    requests: VecDeque<RangeRequest>,
    pub(super) page: VecDeque<KeyValue>,
}

impl<'a> Pages<'a> {
    /// Returns a reader of keys that are in memory already.
    pub(super) fn of(client: &'a FailoverClient, page: VecDeque<KeyValue>) -> Self {
        Self { client, requests: VecDeque::new(), page }
    }

    /// Returns the next key, which is then the first of `page`.
    pub(super) async fn peek(&mut self) -> Result<Option<&Bytes>, CallError> {
        while self.page.is_empty()
            && let Some(request) = self.requests.pop_front()
        {
            if let Some(next) = self.fetch(request).await? {
                self.requests.push_front(next);
            }
        }
        Ok(self.page.front().map(|kv| &kv.key))
    }

    /// Reads a page, and returns the next request of its range.
    async fn fetch(&mut self, request: RangeRequest) -> Result<Option<RangeRequest>, CallError> {
        let bytes_max = if request.limit == 1 { usize::MAX } else { PAGE_BYTES_MAX };
        let is_too_large =
            |error: &CallError| REPLY_TOO_LARGE.iter().any(|text| error.is_caused_by(text));
        let response = match range(self.client, request.clone(), bytes_max).await {
            Err(error) if request.limit > 1 && is_too_large(&error) => {
                return Ok(Some(RangeRequest { limit: 1, ..request }));
            }
            response => response?,
        };
        let limit = match response.encoded_len() {
            ..PAGE_BYTES => request.limit * 2,
            _ => request.limit / 2,
        };
        let limit = limit.clamp(1, PAGE_KEYS_MAX);
        self.page = decode(&response)?;
        let next = self.page.back().filter(|_| response.more).map(|last| successor(&last.key));
        Ok(next.map(|key| RangeRequest { key, limit, ..request }))
    }
}

/// Asks the cluster whether leases exist.
#[derive(Default)]
pub(super) struct Leases(BTreeMap<i64, bool>);

impl Leases {
    pub(super) async fn exists(
        &mut self,
        client: &FailoverClient,
        id: i64,
    ) -> Result<bool, CallError> {
        if let Some(exists) = self.0.get(&id) {
            return Ok(*exists);
        }
        let request = LeaseTimeToLiveRequest { id, keys: false };
        let call = async |member: Connection| member.lease().lease_time_to_live(request).await;
        let exists = client.call("lease timetolive", call).await?.ttl >= 0;
        if self.0.len() == KNOWN_LEASES_MAX {
            self.0.clear();
        }
        self.0.insert(id, exists);
        Ok(exists)
    }
}
