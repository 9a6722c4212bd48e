//! Slow applications behind a gRPC library, on a member whose responses wait for memory.
//!
//! Unlike the clients of `slow_clients`, a library reads its socket at once. It holds the member back by the HTTP/2 window of
//! a stream, which it returns in large steps. `.ci/steps/clients slow` repeats these cases with the real libraries.

use std::time::Instant;

use anyhow::{Result, ensure};
use quorate_harness::blocking::Client;
use quorate_harness::load::Session;
use quorate_harness::login::Login;
use quorate_harness::process::Server;
use quorate_harness::raw::{self, RawClient};
use quorate_proto::etcdserverpb as pb;

use crate::cluster::slow_disk::watch;
use crate::{Outcome, quorate};

const RANGE: &str = "/etcdserverpb.KV/Range";
const RANGE_STREAM: &str = "/etcdserverpb.KV/RangeStream";
const VALUE_BYTES: usize = 100_000;
/// The keys that begin with `l`, each with a value of [`VALUE_BYTES`].
const LISTED_KEYS: usize = 40;
/// The manual promises that this speed is enough.
const BYTES_PER_SECOND: f64 = 32_000.0;

/// The window of a library, and the bytes that its application must consume before the library returns them.
#[derive(Clone, Copy)]
struct Library {
    window_bytes: u32,
    step_bytes: usize,
}

const JAVA: Library = Library { window_bytes: 1 << 20, step_bytes: 1 << 19 };
/// gRPC for Go begins with this window, and enlarges it on a fast link.
const NEW_GO: Library = Library { window_bytes: 64 << 10, step_bytes: 16 << 10 };
const GROWN_GO: Library = Library { window_bytes: 2 << 20, step_bytes: 1 << 19 };

/// An application that consumes one stream at [`BYTES_PER_SECOND`].
struct Consumer {
    client: RawClient,
    library: Library,
    stream: u32,
    consumed_bytes: usize,
    returned_bytes: usize,
    polled_at: Instant,
}

impl Consumer {
    fn open(
        server: &Server,
        library: Library,
        call: impl FnOnce(&mut RawClient) -> Result<u32>,
    ) -> Result<Self> {
        let address = server.address().into();
        let mut client = RawClient::connect_with(&address, None, library.window_bytes)?;
        let stream = call(&mut client)?;
        let polled_at = Instant::now();
        Ok(Self { client, library, stream, consumed_bytes: 0, returned_bytes: 0, polled_at })
    }

    fn list(server: &Server, library: Library, path: &str) -> Result<Self> {
        Self::open(server, library, |client| client.call(path, &prefix("l", "m")))
    }

    fn watch_history(server: &Server, library: Library) -> Result<Self> {
        let create = pb::WatchCreateRequest {
            key: "l".into(),
            range_end: "m".into(),
            start_revision: 1,
            ..Default::default()
        };
        Self::open(server, library, |client| client.watch(create))
    }

    fn received_bytes(&self) -> usize {
        self.client.received(self.stream)
    }

    /// Reads the socket, and consumes the bytes that are due. Fails if the member has closed the connection.
    fn poll(&mut self) -> Outcome {
        self.client.read(usize::MAX)?;
        ensure!(!self.client.is_closed(), "closed after {} bytes", self.received_bytes());
        let elapsed = std::mem::replace(&mut self.polled_at, Instant::now()).elapsed();
        let due_bytes = (elapsed.as_secs_f64() * BYTES_PER_SECOND).ceil() as usize;
        self.consumed_bytes = self.received_bytes().min(self.consumed_bytes + due_bytes);
        let step_bytes = self.consumed_bytes - self.returned_bytes;
        if step_bytes >= self.library.step_bytes {
            self.client.return_window(self.stream, u32::try_from(step_bytes)?)?;
            self.returned_bytes = self.consumed_bytes;
        }
        Ok(())
    }
}

fn consume_until(
    consumers: &mut [Consumer],
    mut is_done: impl FnMut(&[Consumer]) -> Result<bool>,
) -> Outcome {
    raw::read_until(&mut [], 0, |_| {
        consumers.iter_mut().try_for_each(Consumer::poll)?;
        is_done(consumers)
    })
}

fn prefix(key: &'static str, end: &'static str) -> pb::RangeRequest {
    pb::RangeRequest { key: key.into(), range_end: end.into(), ..Default::default() }
}

fn start() -> Result<Server> {
    raw::allow_many_connections()?;
    let server = Server::start(&quorate().patient().with(&["--quorate-client-bytes=33554432"]))?;
    let client = Client::open(&server.url())?;
    for key in 0..LISTED_KEYS {
        client.put(&format!("l{key}"), vec![7; VALUE_BYTES])?;
    }
    Ok(server)
}

/// Each consumer is silent for 16 s. Meanwhile the member closes stopped clients, which shows that it needs memory.
#[test]
fn clients_that_return_their_window_in_steps_outlast_stopped_ones() -> Outcome {
    let server = start()?;
    let mut consumers = Vec::new();
    for library in [JAVA, GROWN_GO] {
        consumers.push(Consumer::watch_history(&server, library)?);
        consumers.push(Consumer::list(&server, library, RANGE_STREAM)?);
        consumers.push(Consumer::list(&server, library, RANGE)?);
    }
    let has_full_window =
        |consumer: &Consumer| consumer.received_bytes() >= consumer.library.window_bytes as usize;
    consume_until(&mut consumers, |consumers| Ok(consumers.iter().all(has_full_window)))?;

    let stopped = (0..100).map(|_| Ok(Consumer::list(&server, NEW_GO, RANGE)?.client));
    let mut stopped = stopped.collect::<Result<Vec<_>>>()?;
    consume_until(&mut consumers, |consumers| {
        stopped.iter_mut().try_for_each(|client| client.read(usize::MAX))?;
        let have_stepped = consumers.iter().all(|consumer| consumer.returned_bytes > 0);
        Ok(have_stepped && raw::count_closed(&mut stopped) > 0)
    })?;
    drop(stopped);

    consumers.iter_mut().try_for_each(|consumer| consumer.client.widen(consumer.stream))?;
    let mut clients: Vec<_> = consumers.into_iter().map(|consumer| consumer.client).collect();
    raw::read_all(&mut clients, 1 << 30, LISTED_KEYS * VALUE_BYTES)
}

/// Takes each kind of small response: live events, a backlog of history, a get, and a streamed list.
fn take_small_responses(url: &str) -> Outcome {
    let client = Login::anonymous(url)?;
    let mut events = watch(&client, "small")?;
    let mut session = Session::open(url)?;
    let mut revisions = Vec::new();
    for value_bytes in [5000, 60_000].repeat(4) {
        revisions.push(session.put("small".into(), vec![7; value_bytes].into())?);
        ensure!(client.next(&mut events)?.events.len() == 1);
        let (got, _) = session.range(prefix("small", ""))?;
        ensure!(got.kvs.len() == 1);
        let mut streamed =
            client.open::<pb::RangeStreamResponse>("KV/RangeStream", prefix("small", ""))?;
        ensure!(client.next(&mut streamed)?.range_response.is_some_and(|part| part.count == 1));
    }

    let start_revision = revisions[0];
    let create =
        pb::WatchCreateRequest { key: "small".into(), start_revision, ..Default::default() };
    let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
    let mut history =
        client.open::<pb::WatchResponse>("Watch/Watch", pb::WatchRequest { request_union })?;
    let mut missing = revisions.len();
    while missing > 0 {
        missing -= client.next(&mut history)?.events.len();
    }
    Ok(())
}

/// The pool holds about fifteen listers at a time. A response that queued behind the others would see each of them served.
#[test]
fn small_responses_pass_400_slow_listers() -> Outcome {
    const LISTERS: usize = 400;
    let server = start()?;
    let mut listers = Vec::new();
    for _ in 0..LISTERS {
        listers.push(Consumer::list(&server, NEW_GO, RANGE)?);
        // On a busy machine, the first listers would otherwise count as stopped before the last one has connected.
        if listers.len() % 10 == 0 {
            listers.iter_mut().try_for_each(Consumer::poll)?;
        }
    }
    let count_served =
        |listers: &[Consumer]| listers.iter().filter(|lister| lister.received_bytes() > 0).count();
    consume_until(&mut listers, |listers| Ok(count_served(listers) >= 10))?;

    let url = server.url();
    let working = std::thread::spawn(move || take_small_responses(&url));
    consume_until(&mut listers, |_| Ok(working.is_finished()))?;
    working.join().expect("the client does not panic")?;
    let served = count_served(&listers);
    ensure!(served < LISTERS / 2, "the small responses have waited for {served} listers");
    Ok(())
}
