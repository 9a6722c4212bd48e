//! Watch streams to one server, with the events of each watcher.
//!
//! A server may distribute events over responses as it likes. So the comparison uses the sequence of events of each
//! watcher. Three steps make sure that all events have arrived:
//!
//! 1. Put [`MARK_KEY`]. Each stream has a watcher of this key. When its event arrives, all watchers of the present have
//!    their events.
//! 2. Request the progress until it arrives. etcd sends no progress while a watcher still reads past events.
//! 3. Put [`MARK_KEY`] again. When its event arrives, the responses to all progress requests have arrived as well.
//!
//! The streams from 0 to [`PRESENT`]` - 1` hold watchers that start now or in the past. One more stream holds watchers
//! that start in the future, because such a watcher prevents progress responses.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use quorate_proto::etcdserverpb::watch_client::WatchClient;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::etcdserverpb::{
    WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use quorate_proto::mvccpb::Event;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::time::{Instant, timeout_at};
use tonic::Status;
use tonic::codegen::tokio_stream::{self, StreamExt as _};

use super::normal::mask_header;
use super::users::UserChannel;

/// The key that marks the end of the events so far. No history uses this key.
pub const MARK_KEY: &str = "zz/mark";
/// The number of streams for watchers that start now or in the past.
pub const PRESENT: usize = 2;
const WATCHERS_PER_STREAM_MAX: usize = 16;
/// The id of the watcher of [`MARK_KEY`].
const MARK_WATCHER: i64 = 1_000_000;
/// The watch id of a progress response, which is for all watchers of the stream.
const ALL_WATCHERS: i64 = -1;
const RESPONSE_DEADLINE: Duration = Duration::from_secs(30);
/// The time between two progress requests.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(25);

/// An event of a watcher, or its end.
#[derive(Clone, Debug, PartialEq)]
pub enum Received {
    Event(Event),
    Ended {
        /// The revision in the header.
        revision: i64,
        /// 0 if a compaction is not the reason.
        compact_revision: i64,
        reason: String,
    },
}

#[derive(Debug)]
pub struct WatchStream {
    requests: tokio::sync::mpsc::UnboundedSender<WatchRequest>,
    responses: UnboundedReceiver<Result<WatchResponse, Status>>,
    created: VecDeque<WatchResponse>,
    live: BTreeSet<i64>,
    /// Watchers that a compaction ended, and that the client has cancelled since. Until the cancellation, etcd refuses
    /// their ids and sends no progress. Its response to the cancellation does not count.
    compacted: BTreeSet<i64>,
    /// Events since the last comparison, by watcher.
    pub received: BTreeMap<i64, Vec<Received>>,
    /// The revisions of progress responses.
    pub progress: Vec<i64>,
    /// The revision of the newest event of [`MARK_KEY`].
    marked: i64,
    /// A watcher may still read past events.
    reads_history: bool,
}

impl WatchStream {
    /// Opens a stream with a watcher of [`MARK_KEY`].
    pub async fn open(channel: UserChannel) -> anyhow::Result<Self> {
        let (requests, queue) = unbounded_channel();
        let (arrived, responses) = unbounded_channel();
        let mut stream = Self {
            requests,
            responses,
            created: VecDeque::new(),
            live: BTreeSet::new(),
            compacted: BTreeSet::new(),
            received: BTreeMap::new(),
            progress: Vec::new(),
            marked: 0,
            reads_history: false,
        };
        // etcd sends no response headers before the first request.
        stream.send(watch_mark())?;
        let queue = tokio_stream::wrappers::UnboundedReceiverStream::new(queue);
        let mut client = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
        let mut from_server = client.watch(queue).await?.into_inner();
        // The task reads all responses at once, so that the server never has a slow client.
        tokio::spawn(async move {
            while let Some(response) = from_server.next().await {
                if arrived.send(response).is_err() {
                    return;
                }
            }
        });
        stream.create_response().await?.context("the server created no watcher")?;
        Ok(stream)
    }

    fn send(&self, union: RequestUnion) -> anyhow::Result<()> {
        let request = WatchRequest { request_union: Some(union) };
        self.requests.send(request).context("the watch stream has ended")
    }

    /// Creates a watcher and returns the response. `now` and `compacted` are the revisions of the store.
    pub async fn create(
        &mut self,
        request: WatchCreateRequest,
        (now, compacted): (i64, i64),
    ) -> anyhow::Result<Option<WatchResponse>> {
        let start = request.start_revision;
        self.send(RequestUnion::CreateRequest(request))?;
        let response = self.create_response().await?;
        if let Some(WatchResponse { watch_id, canceled: false, .. }) = response
            && start > 0
        {
            self.reads_history |= start <= now;
            if start < compacted {
                self.until(|stream| !stream.live.contains(&watch_id)).await?;
            }
        }
        Ok(response)
    }

    async fn create_response(&mut self) -> anyhow::Result<Option<WatchResponse>> {
        self.until(|stream| !stream.created.is_empty()).await?;
        Ok(self.created.pop_front())
    }

    /// Cancels a watcher. A server does not respond if there is no watcher with this id.
    pub async fn cancel(&mut self, watch_id: i64) -> anyhow::Result<()> {
        self.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }))?;
        self.until(|stream| !stream.live.contains(&watch_id)).await.map(drop)
    }

    /// Requests the progress, and waits until the server has handled the request. Otherwise a later put could overtake it.
    ///
    /// A server handles the requests of a stream in order, and always refuses a second watcher of [`MARK_KEY`].
    pub async fn request_progress(&mut self) -> anyhow::Result<()> {
        self.send(RequestUnion::ProgressRequest(WatchProgressRequest {}))?;
        self.send(watch_mark())?;
        let refused = self.create_response().await?.is_some_and(|response| response.canceled);
        anyhow::ensure!(refused, "the server did not refuse a watcher with a duplicate id");
        Ok(())
    }

    /// Waits for the event of [`MARK_KEY`] at `revision`. Returns `false` if it does not arrive.
    pub async fn wait_for_mark(&mut self, revision: i64) -> anyhow::Result<bool> {
        self.until(|stream| stream.marked >= revision).await
    }

    /// Waits until no watcher reads past events. Returns `false` if the server sends no progress.
    pub async fn catch_up(&mut self) -> anyhow::Result<bool> {
        let deadline = Instant::now() + RESPONSE_DEADLINE;
        let known = self.progress.len();
        while self.reads_history && Instant::now() < deadline {
            self.request_progress().await?;
            let again = Instant::now() + PROGRESS_INTERVAL;
            self.reads_history =
                !self.until_time(again, |stream| stream.progress.len() > known).await?;
        }
        Ok(!self.reads_history)
    }

    pub fn reads_history(&self) -> bool {
        self.reads_history
    }

    pub fn is_full(&self) -> bool {
        self.live.len() >= WATCHERS_PER_STREAM_MAX
    }

    /// Reads all responses that arrive within a moment.
    pub async fn wait_a_moment(&mut self) -> anyhow::Result<()> {
        self.until_time(Instant::now() + PROGRESS_INTERVAL, |_| false).await.map(drop)
    }

    async fn until(&mut self, done: impl Fn(&Self) -> bool) -> anyhow::Result<bool> {
        self.until_time(Instant::now() + RESPONSE_DEADLINE, done).await
    }

    async fn until_time(
        &mut self,
        deadline: Instant,
        done: impl Fn(&Self) -> bool,
    ) -> anyhow::Result<bool> {
        while !done(self) {
            match timeout_at(deadline, self.responses.recv()).await {
                Err(_) => return Ok(false),
                Ok(None) => anyhow::bail!("the watch stream has ended"),
                Ok(Some(response)) => self.take(response.context("a watch stream failed")?)?,
            }
        }
        Ok(true)
    }

    fn take(&mut self, mut response: WatchResponse) -> anyhow::Result<()> {
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        response.header.iter_mut().for_each(mask_header);
        let watch_id = response.watch_id;
        if response.created {
            if !response.canceled {
                self.live.insert(watch_id);
                self.compacted.remove(&watch_id);
            }
            self.created.push_back(response);
        } else if response.canceled {
            let (compact_revision, reason) = (response.compact_revision, response.cancel_reason);
            if self.compacted.remove(&watch_id) {
                return Ok(());
            }
            self.live.remove(&watch_id);
            if compact_revision > 0 {
                self.compacted.insert(watch_id);
                self.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }))?;
            }
            let ended = Received::Ended { revision, compact_revision, reason };
            self.received.entry(watch_id).or_default().push(ended);
        } else if watch_id == ALL_WATCHERS {
            self.progress.push(revision);
        } else if watch_id == MARK_WATCHER {
            let puts = response.events.iter().filter(|event| event.r#type == 0);
            let newest = puts.filter_map(|event| event.kv.as_ref()).map(|kv| kv.mod_revision).max();
            self.marked = self.marked.max(newest.unwrap_or(0));
        } else {
            let events = response.events.into_iter().map(Received::Event);
            self.received.entry(watch_id).or_default().extend(events);
        }
        Ok(())
    }
}

fn watch_mark() -> RequestUnion {
    let key = Bytes::from_static(MARK_KEY.as_bytes());
    RequestUnion::CreateRequest(WatchCreateRequest {
        key,
        watch_id: MARK_WATCHER,
        ..Default::default()
    })
}
