//! The clients of a setting. Each has its own thread, so that one client's large response does not delay the others.
//!
//! All clients first connect and create their watchers. They then follow one schedule:
//!
//! | second | event |
//! |---|---|
//! | 0 | the leases are granted |
//! | 1 | writers, readers and listers begin |
//! | 4 | the put of 1 MB |
//! | 10 | the preloaded keys are deleted, and the listers have stopped |
//! | 12 | the key of the idle watchers changes, and no further request begins |
//!
//! With a head start, the large writer and the lease holders begin that much earlier.
//!
//! No connection is dialed twice, and no request is retried.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use http_body::Body as _;
use prost::Message as _;
use quorate_harness::load::{WatchStream, connect_once};
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::lease_client::LeaseClient;
use quorate_proto::etcdserverpb::{
    DeleteRangeRequest, LeaseGrantRequest, LeaseKeepAliveRequest, PutRequest, RangeRequest,
    WatchCreateRequest,
};
use tokio::sync::watch;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::body::Body;
use tonic::codegen::Service as _;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::draw::{Client, KEY_BYTES, Preload, Role, Setting};
use super::verdict::Figures;
use crate::sample::{VALUE_BYTES, value};

pub(super) const PRELOADED: &str = "preloaded/";
const SMALL: &str = "small/";
const WATCHED: &str = "watched/";
const IDLE: &str = "idle/";

const BEGIN: Duration = Duration::from_secs(1);
const RARE_PUT: Duration = Duration::from_secs(4);
const DELETION: Duration = Duration::from_secs(10);
const END: Duration = Duration::from_secs(12);

/// About twice the request timeout of both servers.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// The longest time in which a client opens all its connections.
const OPEN_TIMEOUT: Duration = Duration::from_secs(90);
const PAUSE_AFTER_LOSS: Duration = Duration::from_millis(500);
/// The large writer stays far below the default quota at this rate.
const WRITTEN_BYTES_PER_SECOND_MAX: f64 = 40e6;
const SMALL_PUT_PERIOD: Duration = Duration::from_millis(25);
const READ_PERIOD: Duration = Duration::from_secs(2);
const LIST_PERIOD: Duration = Duration::from_secs(3);
const WATCHED_PUT_PERIOD: Duration = Duration::from_millis(250);
const LEASE_TTL_S: i64 = 5;
/// A third of the TTL, as in etcd's client.
const RENEWAL_PERIOD: Duration = Duration::from_millis(1667);
/// The time in which a slow client reads the preloaded keys.
const SLOW_READ: Duration = Duration::from_secs(4);
const SLOW_WATCHER_PAUSE: Duration = Duration::from_millis(100);

/// Connects all clients, calls `before_start`, and runs the schedule. `urls` begin with the leader.
pub(super) fn run(setting: &Setting, urls: &[String], before_start: impl FnOnce()) -> Vec<Figures> {
    let start = watch::Sender::new(None);
    // Each thread drops its sender when its connections are open.
    let (opening, all_open) = mpsc::channel::<()>();
    std::thread::scope(|threads| {
        let spawn = |client: &Client| {
            let (client, opening, start) = (*client, opening.clone(), start.subscribe());
            threads.spawn(move || {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
                let run = run_client(client, setting, &urls[client.member], opening, start);
                LocalSet::new().block_on(&runtime, run)
            })
        };
        let running: Vec<_> = setting.clients.iter().map(spawn).collect();
        drop(opening);
        let _ = all_open.recv();
        before_start();
        start.send_replace(Some(Instant::now()));
        let results = running.into_iter().map(|it| it.join().expect("a client does not panic"));
        results.map(|result| result.unwrap_or_else(|error| Figures::lost(&error))).collect()
    })
}

async fn run_client(
    client: Client,
    setting: &Setting,
    url: &str,
    opening: mpsc::Sender<()>,
    mut start: watch::Receiver<Option<Instant>>,
) -> anyhow::Result<Figures> {
    let connections = timeout(OPEN_TIMEOUT, open(client, url)).await;
    let connections = connections.context("connecting timed out")??;
    drop(opening);
    let start = start.wait_for(Option::is_some).await?.expect("the start is set");
    let is_early = matches!(client.role, Role::LargeWriter { .. } | Role::LeaseHolder);
    let head_start = if is_early { setting.head_start } else { Duration::ZERO };
    let start = start + (setting.head_start - head_start);
    let end = END + head_start;

    let figures = Rc::new(RefCell::new(Figures::default()));
    let mut tasks = JoinSet::new();
    for (channel, mut stream) in connections {
        let in_flight = match client.role {
            Role::LargeWriter { in_flight, .. } => in_flight,
            _ => 1,
        };
        for _ in 0..in_flight {
            let (channel, figures) = (channel.clone(), Rc::clone(&figures));
            let number = tasks.len();
            let preload = setting.preload;
            let task = Task { client, preload, number, channel, start, end, figures };
            tasks.spawn_local(task.run(stream.take()));
        }
    }
    tasks.join_all().await;

    let mut figures = figures.take();
    if matches!(client.role, Role::SmallWriter | Role::LargeWriter { .. }) {
        figures.set_rate((start + BEGIN).elapsed());
    }
    Ok(figures)
}

/// Opens the connections of a client, each with its watcher if the role has one.
async fn open(client: Client, url: &str) -> anyhow::Result<Vec<(Channel, Option<WatchStream>)>> {
    let of_prefix = |prefix| {
        let (key, range_end) = range_of(prefix);
        WatchCreateRequest { key, range_end, ..Default::default() }
    };
    let create = match client.role {
        Role::Watcher => Some(of_prefix(WATCHED)),
        Role::SlowWatcher => Some(of_prefix(SMALL)),
        Role::Idle => Some(of_prefix(IDLE)),
        Role::DeletionWatcher { fragment, .. } => {
            Some(WatchCreateRequest { prev_kv: true, fragment, ..of_prefix(PRELOADED) })
        }
        _ => None,
    };
    let mut connections = Vec::new();
    for _ in 0..client.connections {
        let channel = connect_once(url).await?;
        let stream = match &create {
            Some(create) => Some(WatchStream::open_with(channel.clone(), create, 1).await?),
            None => None,
        };
        connections.push((channel, stream));
    }
    Ok(connections)
}

/// A part of a client that has one request in flight.
struct Task {
    client: Client,
    preload: Preload,
    number: usize,
    channel: Channel,
    start: Instant,
    /// [`END`] and this client's head start.
    end: Duration,
    figures: Rc<RefCell<Figures>>,
}

impl Task {
    async fn run(self, stream: Option<WatchStream>) {
        let result = match stream {
            Some(stream) => self.watch(stream).await,
            None => self.send_requests().await,
        };
        if let Err(error) = result {
            self.figures.borrow_mut().record_loss(&error);
        }
    }

    async fn send_requests(&self) -> anyhow::Result<()> {
        match self.client.role {
            Role::SmallWriter => self.write(SMALL, VALUE_BYTES, SMALL_PUT_PERIOD).await,
            Role::LargeWriter { in_flight, value_bytes } => {
                let bytes = (self.client.connections * in_flight * value_bytes) as f64;
                let period = Duration::from_secs_f64(bytes / WRITTEN_BYTES_PER_SECOND_MAX);
                self.write("large/", value_bytes, period).await;
            }
            Role::RareWriter => self.once(RARE_PUT, self.put("rare/", value(1_000_000))).await?,
            Role::Reader => self.repeat(READ_PERIOD, END, async || self.get().await).await,
            Role::Lister { is_slow } => {
                self.repeat(LIST_PERIOD, DELETION, async || self.list(is_slow).await).await;
            }
            Role::Deleter => self.once(DELETION, self.delete()).await?,
            Role::LeaseHolder => self.hold_lease().await?,
            role => unreachable!("{role:?} has a watch stream"),
        }
        Ok(())
    }

    async fn watch(&self, mut stream: WatchStream) -> anyhow::Result<()> {
        match self.client.role {
            Role::Watcher => {
                let put_and_wait = async || {
                    self.put(WATCHED, value(VALUE_BYTES)).await?;
                    next_events(&mut stream).await.map(drop)
                };
                self.repeat(WATCHED_PUT_PERIOD, END, put_and_wait).await;
            }
            Role::SlowWatcher => {
                // A timeout never fires while a response is ready, and the backlog can last for minutes.
                while self.start.elapsed() < END
                    && let Ok(events) = timeout_at(self.start + END, next_events(&mut stream)).await
                {
                    events?;
                    sleep(SLOW_WATCHER_PAUSE).await;
                }
                // Buffered responses would hide a lost connection.
                self.once(END, self.get()).await?;
            }
            Role::DeletionWatcher { is_slow, .. } => {
                self.once(DELETION, self.read_deletions(&mut stream, is_slow)).await?;
            }
            Role::Idle => {
                let wake = async {
                    if self.number == 0 {
                        self.put(IDLE, value(VALUE_BYTES)).await?;
                    }
                    next_events(&mut stream).await.map(drop)
                };
                self.once(END, wake).await?;
            }
            role => unreachable!("{role:?} has no watch stream"),
        }
        Ok(())
    }

    /// Sends a request at a time of the schedule, and records its latency if it succeeds.
    async fn once(
        &self,
        at: Duration,
        request: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        sleep_until(self.start + at).await;
        let began = Instant::now();
        let result = timeout(REQUEST_TIMEOUT, request).await;
        result.ok().with_context(|| format!("no response within {REQUEST_TIMEOUT:?}"))??;
        self.figures.borrow_mut().record(began.elapsed());
        Ok(())
    }

    /// Sends at most one request per period. It continues after a loss, so that the load on the others stays.
    async fn repeat(
        &self,
        period: Duration,
        until: Duration,
        mut request: impl AsyncFnMut() -> anyhow::Result<()>,
    ) {
        let mut at = BEGIN;
        while at < until {
            if let Err(error) = self.once(at, request()).await {
                self.figures.borrow_mut().record_loss(&error);
                sleep(PAUSE_AFTER_LOSS).await;
            }
            at = self.start.elapsed().max(at + period);
        }
    }

    async fn write(&self, prefix: &str, value_bytes: usize, period: Duration) {
        let value = value(value_bytes);
        self.repeat(period, self.end, async || self.put(prefix, value.clone()).await).await;
    }

    async fn put(&self, prefix: &str, value: Bytes) -> anyhow::Result<()> {
        let key = format!("{prefix}{}", self.number).into();
        self.kv().put(PutRequest { key, value, ..Default::default() }).await?;
        Ok(())
    }

    async fn get(&self) -> anyhow::Result<()> {
        let key = format!("{SMALL}0").into();
        self.kv().range(RangeRequest { key, ..Default::default() }).await?;
        Ok(())
    }

    async fn delete(&self) -> anyhow::Result<()> {
        let (key, range_end) = range_of(PRELOADED);
        self.kv().delete_range(DeleteRangeRequest { key, range_end, ..Default::default() }).await?;
        Ok(())
    }

    /// Reads the response frame by frame. A generated client would buffer it, and could not read slowly.
    async fn list(&self, is_slow: bool) -> anyhow::Result<()> {
        let mut channel = self.channel.clone();
        poll_fn(|cx| channel.poll_ready(cx)).await?;
        let (head, mut body) = channel.call(list_request()?).await?.into_parts();
        let mut status = Status::from_header_map(&head.headers);
        // The fields around each key and value take about 20 bytes.
        let size = self.preload.keys as f64 * (KEY_BYTES + self.preload.value_bytes + 20) as f64;
        let mut next_read = Instant::now();
        while let Some(frame) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
            let frame = frame?;
            status = frame.trailers_ref().and_then(Status::from_header_map).or(status);
            if is_slow && let Some(data) = frame.data_ref() {
                next_read += SLOW_READ.mul_f64(data.len() as f64 / size);
                sleep_until(next_read).await;
            }
        }
        let status = status.context("a list ended without a status")?;
        if status.code() == Code::Ok { Ok(()) } else { Err(status.into()) }
    }

    async fn read_deletions(&self, stream: &mut WatchStream, is_slow: bool) -> anyhow::Result<()> {
        let mut seen = 0;
        while seen < self.preload.keys {
            let events = next_events(stream).await?;
            seen += events;
            if is_slow {
                sleep(SLOW_READ.mul_f64(events as f64 / self.preload.keys as f64)).await;
            }
        }
        Ok(())
    }

    /// Renews a lease until a renewal after the end has shown that the lease still exists.
    async fn hold_lease(&self) -> anyhow::Result<()> {
        let mut leases = LeaseClient::new(self.channel.clone());
        let (requests, receiver) = tokio::sync::mpsc::channel(1);
        let open = async {
            let grant = LeaseGrantRequest { ttl: LEASE_TTL_S, id: 0 };
            let id = leases.lease_grant(grant).await?.into_inner().id;
            // etcd sends no response headers before the first request.
            requests.send(LeaseKeepAliveRequest { id }).await?;
            let call = leases.lease_keep_alive(ReceiverStream::new(receiver));
            let mut responses = call.await?.into_inner();
            responses.message().await?;
            anyhow::Ok((id, responses))
        };
        let opened = timeout(REQUEST_TIMEOUT, open).await;
        let (id, mut responses) = opened.ok().context("a grant timed out")??;
        let mut at = Duration::ZERO;
        while at < self.end {
            at = self.start.elapsed().max(at + RENEWAL_PERIOD);
            let renew = async {
                requests.send(LeaseKeepAliveRequest { id }).await?;
                let response = responses.message().await?.context("a keep-alive stream ended")?;
                ensure!(response.ttl > 0, "a lease expired");
                Ok(())
            };
            self.once(at, renew).await?;
        }
        Ok(())
    }

    fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel.clone())
    }
}

/// No watcher asks for progress, so only a cancellation has no events.
async fn next_events(stream: &mut WatchStream) -> anyhow::Result<u64> {
    let events = stream.next().await?;
    ensure!(events > 0, "the server canceled a watcher");
    Ok(events)
}

fn list_request() -> anyhow::Result<http::Request<Body>> {
    let (key, range_end) = range_of(PRELOADED);
    let range = RangeRequest { key, range_end, ..Default::default() }.encode_to_vec();
    // A gRPC message begins with a flag for compression and its length. This message is ASCII, as a `String` needs.
    let message = [&[0][..], &u32::try_from(range.len())?.to_be_bytes(), &range].concat();
    let request = http::Request::post("/etcdserverpb.KV/Range")
        .header("content-type", "application/grpc")
        .header("te", "trailers");
    Ok(request.body(Body::new(String::from_utf8(message)?))?)
}

/// Returns `key` and `range_end` for a prefix that ends with a slash.
fn range_of(prefix: &'static str) -> (Bytes, Bytes) {
    (prefix.into(), prefix.replace('/', "0").into())
}
