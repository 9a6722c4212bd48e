//! Clients that read slowly or not at all, on a member whose budget holds only a part of their responses.
//!
//! The target `cgroups` repeats the largest floods under a real memory limit.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::ensure;
use quorate_harness::blocking::Client;
use quorate_harness::load::{Session, connect_once};
use quorate_harness::login::Login;
use quorate_harness::process::shape::Shape;
use quorate_harness::process::{Ports, Program, Server};
use quorate_harness::raw::{self, RawClient, WIDE_WINDOW_BYTES};
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use socket2::SockAddr;

use crate::cluster::slow_disk::watch;
use crate::{Outcome, quorate, runtime};

const RANGE: &str = "/etcdserverpb.KV/Range";
const CLOSED: &str = "closed a connection";
const VALUE_BYTES: usize = 500_000;
/// The keys that begin with `l`, each with a value of [`VALUE_BYTES`].
const LISTED_KEYS: usize = 4;
const LIST_BYTES: usize = LISTED_KEYS * VALUE_BYTES;
const SLOW: usize = 320_000;
/// The manual promises that this speed is enough.
const SLOWEST: usize = 32_000;

fn program() -> anyhow::Result<Program> {
    raw::allow_many_connections()?;
    Ok(quorate()
        .patient()
        .with(&["--quorate-client-bytes=32000000", "--max-request-bytes=8388608"]))
}

fn fill(server: &Server) -> Outcome {
    let client = Client::open(&server.url())?;
    (0..LISTED_KEYS).try_for_each(|key| client.put(&format!("l{key}"), value()).map(drop))
}

fn start() -> anyhow::Result<(Server, SockAddr)> {
    let server = Server::start(&program()?)?;
    fill(&server)?;
    let address = server.address().into();
    Ok((server, address))
}

/// Starts a member that also listens on a Unix socket in `dir`, and returns the address of that socket.
fn start_on_unix_socket(dir: &tempfile::TempDir) -> anyhow::Result<(Server, SockAddr)> {
    let ports = Ports::free()?;
    let path = dir.path().join("clients");
    let urls =
        format!("--listen-client-urls=http://127.0.0.1:{},unix://{}", ports.client, path.display());
    let mut server = Server::spawn(&program()?.with(&[&urls]), ports)?;
    server.wait_healthy(Duration::from_secs(60))?;
    fill(&server)?;
    Ok((server, SockAddr::unix(path)?))
}

fn value() -> Vec<u8> {
    vec![7; VALUE_BYTES]
}

fn list() -> pb::RangeRequest {
    pb::RangeRequest { key: "l".into(), range_end: "m".into(), ..Default::default() }
}

fn watchers(address: &SockAddr, count: usize, from: i64) -> anyhow::Result<Vec<RawClient>> {
    let create =
        pb::WatchCreateRequest { key: "k".into(), start_revision: from, ..Default::default() };
    let open = |_| {
        let mut client = RawClient::connect(address)?;
        client.watch(create.clone())?;
        Ok(client)
    };
    (0..count).map(open).collect()
}

fn listers(address: &SockAddr, count: usize, path: &str) -> anyhow::Result<Vec<RawClient>> {
    let open = |_| {
        let mut client = RawClient::connect(address)?;
        client.call(path, &list())?;
        Ok(client)
    };
    (0..count).map(open).collect()
}

fn has_closed_nothing(server: &Server) -> Outcome {
    ensure!(!server.log().contains(CLOSED), "{}", server.log());
    Ok(())
}

/// Lists, writes a large value and downloads a backup, each at the first attempt.
fn work(url: &str) -> Outcome {
    ensure!(Session::open(url)?.range(list())?.0.kvs.len() == LISTED_KEYS);
    Client::open(url)?.put("large", vec![7; 2 * VALUE_BYTES])?;
    let client = Login::anonymous(url)?;
    let mut backup =
        client.open::<pb::SnapshotResponse>("Maintenance/Snapshot", pb::SnapshotRequest {})?;
    while client.next(&mut backup)?.remaining_bytes > 0 {}
    Ok(())
}

#[test]
fn slow_watchers_all_get_a_large_event() -> Outcome {
    let dir = tempfile::tempdir()?;
    for (server, address) in [start()?, start_on_unix_socket(&dir)?] {
        let mut clients = watchers(&address, 200, 0)?;
        Client::open(&server.url())?.put("k", value())?;
        raw::read_all(&mut clients, SLOW, VALUE_BYTES)?;
        has_closed_nothing(&server)?;
    }
    Ok(())
}

/// No event is large, but together they would fill each socket.
#[test]
fn slow_watchers_all_get_a_backlog_of_small_events() -> Outcome {
    let (server, address) = start()?;
    let mut clients = watchers(&address, 150, 0)?;
    let url = server.url();
    let writer = std::thread::spawn(move || {
        let client = Client::open(&url)?;
        (0..100).try_for_each(|_| client.put("k", vec![7; VALUE_BYTES / 100]).map(drop))
    });
    raw::read_all(&mut clients, SLOW / 4, VALUE_BYTES)?;
    writer.join().expect("the writer does not panic")?;
    has_closed_nothing(&server)
}

/// At first the watchers share the value. After the restart, each one reads its own copy from the disk.
#[test]
fn watchers_get_an_event_that_nearly_fills_their_pool() -> Outcome {
    const EVENT_BYTES: usize = 6_000_000;
    let (mut server, address) = start()?;
    let mut clients = watchers(&address, 20, 0)?;
    let revision = Client::open(&server.url())?.put("k", vec![7; EVENT_BYTES])?;
    raw::read_all(&mut clients, 100 * SLOW, EVENT_BYTES)?;
    drop(clients);

    server.terminate()?;
    server.restart()?;
    raw::read_all(&mut watchers(&address, 20, revision)?, 100 * SLOW, EVENT_BYTES)?;
    has_closed_nothing(&server)
}

#[test]
fn slow_listers_all_finish() -> Outcome {
    let (server, address) = start()?;
    for path in [RANGE, "/etcdserverpb.KV/RangeStream"] {
        raw::read_all(&mut listers(&address, 50, path)?, 10 * SLOW, LIST_BYTES)?;
    }
    has_closed_nothing(&server)
}

/// The clients read only after all of them have sent their request.
#[test]
fn late_clients_of_the_gateway_all_get_their_response() -> Outcome {
    let (server, _) = start()?;
    let range = r#"{"key":"bA==","range_end":"bQ=="}"#;
    let create = r#"{"create_request":{"key":"bDA=","start_revision":1}}"#;
    for (path, body, bytes) in [("kv/range", range, LIST_BYTES), ("watch", create, VALUE_BYTES)] {
        let send = |_| {
            let mut client = TcpStream::connect(server.address())?;
            client.set_read_timeout(Some(Duration::from_secs(60)))?;
            let len = body.len();
            write!(client, "POST /v3/{path} HTTP/1.0\r\nContent-Length: {len}\r\n\r\n{body}")?;
            anyhow::Ok(client)
        };
        let clients = (0..60).map(send).collect::<anyhow::Result<Vec<_>>>()?;
        // The gateway sends the values in Base64.
        let read = move |mut client: TcpStream| client.read_exact(&mut vec![0; bytes * 4 / 3]);
        let readers: Vec<_> =
            clients.into_iter().map(|client| std::thread::spawn(move || read(client))).collect();
        for reader in readers {
            reader.join().expect("a reader does not panic")?;
        }
    }
    has_closed_nothing(&server)
}

/// The slowest client reads through the whole flood, and the idle client has nothing to read.
#[test]
fn only_stopped_clients_are_closed() -> Outcome {
    let dir = tempfile::tempdir()?;
    for (server, address) in [start()?, start_on_unix_socket(&dir)?] {
        let mut idle = RawClient::connect(&address)?;
        idle.watch(pb::WatchCreateRequest { key: "idle".into(), ..Default::default() })?;
        let mut stopped = watchers(&address, 150, 0)?;

        // From here on, this thread only reads. On a busy machine, any other work would make the slowest client a stopped one.
        let mut slowest = [RawClient::connect_with(&address, None, WIDE_WINDOW_BYTES)?];
        (0..3).try_for_each(|_| slowest[0].call(RANGE, &list()).map(drop))?;
        let url = server.url();
        let working = std::thread::spawn(move || {
            Client::open(&url)?.put("k", value())?;
            stopped.extend(listers(&address, 16, RANGE)?);
            work(&url).map(|()| stopped)
        });
        let is_over = || working.is_finished() && server.log().contains(CLOSED);
        raw::read_until(&mut slowest, SLOWEST, |_| Ok(is_over()))?;
        drop(working.join().expect("the client does not panic")?);
        raw::read_all(&mut slowest, 100 * SLOW, 3 * LIST_BYTES)?;
        idle.read(usize::MAX)?;
        ensure!(!idle.is_closed());
    }
    Ok(())
}

/// The pool holds about ten of the stopped clients at a time, so a list that queued behind them would see most of them closed.
#[test]
fn ordinary_client_passes_a_queue_of_stopped_clients() -> Outcome {
    let (server, address) = start()?;
    let mut stopped = listers(&address, 200, RANGE)?;
    raw::read_until(&mut [], 0, |_| Ok(server.log().contains(CLOSED)))?;
    ensure!(Session::open(&server.url())?.range(list())?.0.kvs.len() == LISTED_KEYS);
    let closed = raw::count_closed(&mut stopped);
    ensure!(closed < 100, "the list has waited for {closed} stopped clients");
    Ok(())
}

/// Each stranger would need three minutes for the piece in its turn.
#[test]
fn clients_that_trickle_cannot_hold_every_turn() -> Outcome {
    let (server, address) = start()?;
    let mut strangers = listers(&address, 16, RANGE)?;
    let url = server.url();
    let working = std::thread::spawn(move || work(&url));
    raw::read_until(&mut [], 0, |_| {
        strangers.iter_mut().try_for_each(|stranger| stranger.read(50))?;
        Ok(working.is_finished() && raw::count_closed(&mut strangers) > 0)
    })?;
    working.join().expect("the client does not panic")
}

/// Returns a client that leaves a list unread. Each further stream is read once the test widens its window.
fn with_unread_list(address: &SockAddr) -> anyhow::Result<RawClient> {
    let mut client = RawClient::connect_with(address, None, 1000)?;
    client.call(RANGE, &list())?;
    Ok(client)
}

/// Lets each client get another value, once it has all earlier ones.
fn keep_busy(clients: &mut [RawClient], streams: &mut [Option<u32>]) -> Outcome {
    let get = pb::RangeRequest { key: "busy".into(), ..Default::default() };
    for (client, stream) in clients.iter_mut().zip(streams) {
        client.read(usize::MAX)?;
        let has_value = stream.is_none_or(|stream| client.received(stream) >= BUSY_BYTES);
        if has_value && let Ok(next) = client.call(RANGE, &get) {
            // Fails if the member has closed the connection.
            let _ = client.widen(next);
            *stream = Some(next);
        }
    }
    Ok(())
}

const BUSY_BYTES: usize = 12_000;

#[test]
fn busy_connection_with_an_unread_stream_outlasts_stopped_clients() -> Outcome {
    let (server, address) = start()?;
    let writer = Client::open(&server.url())?;
    writer.put("busy", vec![7; BUSY_BYTES])?;
    let mut busy = [RawClient::connect_with(&address, None, 1000)?];
    let unread = busy[0].watch(pb::WatchCreateRequest { key: "k".into(), ..Default::default() })?;
    writer.put("k", value())?;

    let _stopped = listers(&address, 16, RANGE)?;
    let mut streams = [None];
    raw::read_until(&mut busy, 0, |busy| {
        keep_busy(busy, &mut streams)?;
        Ok(server.log().contains(CLOSED))
    })?;
    let later = busy[0].call(RANGE, &list())?;
    busy[0].widen(later)?;
    raw::read_until(&mut busy, 0, |busy| {
        keep_busy(busy, &mut streams)?;
        Ok(busy[0].received(later) >= LIST_BYTES)
    })?;
    busy[0].widen(unread)?;
    raw::read_until(&mut busy, 100 * SLOW, |busy| Ok(busy[0].received(unread) >= VALUE_BYTES))
}

#[test]
fn unread_streams_on_busy_connections_cannot_hold_every_turn() -> Outcome {
    let (server, address) = start()?;
    Client::open(&server.url())?.put("busy", vec![7; BUSY_BYTES])?;
    let strangers = (0..16).map(|_| with_unread_list(&address));
    let mut strangers = strangers.collect::<anyhow::Result<Vec<_>>>()?;
    let mut streams = [None; 16];
    let url = server.url();
    let working = std::thread::spawn(move || work(&url));
    raw::read_until(&mut [], 0, |_| {
        keep_busy(&mut strangers, &mut streams)?;
        Ok(working.is_finished() && server.log().contains(CLOSED))
    })?;
    working.join().expect("the client does not panic")
}

/// The lists hold every turn until their clients count as stopped, and all of this is done before.
#[test]
fn small_responses_do_not_queue_behind_lists() -> Outcome {
    let (server, address) = start()?;
    let client = Login::anonymous(&server.url())?;
    let mut events = watch(&client, "small")?;
    let _stopped = listers(&address, 50, RANGE)?;
    let mut session = Session::open(&server.url())?;
    for _ in 0..5 {
        let revision = session.put("small".into(), vec![7; 1000].into())?;
        ensure!(client.next(&mut events)?.events.len() == 1);
        session.range(pb::RangeRequest { key: "small".into(), ..Default::default() })?;

        // Kubernetes begins a watch at the revision of its list.
        let create = pb::WatchCreateRequest { key: "small".into(), ..Default::default() };
        let mut late = [RawClient::connect(&address)?];
        late[0].watch(pb::WatchCreateRequest { start_revision: revision, ..create })?;
        raw::read_all(&mut late, SLOW, 1000)?;
    }
    has_closed_nothing(&server)
}

/// The watcher waits for several times the 3 s after which a physical compaction cancels a client that has stopped.
#[test]
fn watcher_that_waits_for_its_turn_outlasts_a_compaction() -> Outcome {
    let (server, address) = start()?;
    let mut watcher = watchers(&address, 1, 0)?;
    let mut stopped = listers(&address, 20, RANGE)?;
    raw::read_until(&mut [], 0, |_| {
        stopped.iter_mut().try_for_each(|client| client.read(1000))?;
        Ok(stopped.iter().any(|client| client.all_received() > 0))
    })?;
    let client = Client::open(&server.url())?;
    client.put("k", vec![7; 4 * VALUE_BYTES])?;
    client.put("k", vec![7; 6 * VALUE_BYTES])?;
    let revision = client.put("k", "last")?;
    let compacting = std::thread::spawn(move || client.compact(revision, true));
    raw::read_all(&mut watcher, 100 * SLOW, 10 * VALUE_BYTES)?;
    drop(stopped);
    compacting.join().expect("the client does not panic")
}

#[test]
fn far_client_lists_beside_stopped_watchers() -> Outcome {
    const FAR: Shape =
        Shape { round_trip: Duration::from_millis(150), bits_per_second: Some(10_000_000) };
    let (server, address) = start()?;
    let _stopped = watchers(&address, 100, 0)?;
    Client::open(&server.url())?.put("k", value())?;
    runtime()?.block_on(async {
        let mut kv = KvClient::new(connect_once(&FAR.lead_to(server.address()).await?).await?);
        ensure!(kv.range(list()).await?.get_ref().kvs.len() == LISTED_KEYS);
        Ok(())
    })
}
