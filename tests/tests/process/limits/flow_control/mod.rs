//! Floods of writes, which must starve neither the reads and events of their own client, nor the watches of others.
//!
//! `hang_ups` has the writes that such a client gives up, and the client that ignores its window.

pub(crate) mod client;

use std::time::Duration;

use anyhow::{Result, ensure};
use quorate_harness::blocking::Client;
use quorate_harness::load::{Session, noise};
use quorate_harness::login::Login;
use quorate_harness::process::{Ports, START_DEADLINE, Server};
use quorate_harness::raw::WIDE_WINDOW_BYTES;
use quorate_harness::wait::until;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use socket2::SockAddr;
use tempfile::TempDir;

use self::client::{WindowClient, run_until};
use crate::{Outcome, quorate};

const MIB: usize = 1 << 20;
/// With this budget, a connection has the largest window, which is 32 MiB.
const LARGE_BUDGET: usize = 1024 * MIB;
/// With this budget, a connection has a window of 12 MiB.
pub(crate) const SMALL_BUDGET: usize = 64 * MIB;
const SMALL_WINDOW: usize = 12 * MIB;

/// A member that also listens on a Unix socket.
struct Member {
    server: Server,
    dir: TempDir,
}

impl Member {
    fn start(budget_bytes: usize) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let ports = Ports::free()?;
        let socket = dir.path().join("socket");
        let program = quorate().patient().with(&[
            &format!("--quorate-client-bytes={budget_bytes}"),
            &format!("--max-request-bytes={}", 16 * MIB),
            &format!(
                "--listen-client-urls=http://127.0.0.1:{},unix://{}",
                ports.client,
                socket.display()
            ),
        ]);
        let mut server = Server::spawn(&program, ports)?;
        server.wait_healthy(START_DEADLINE)?;
        Ok(Self { server, dir })
    }

    fn connect(&self) -> Result<WindowClient> {
        WindowClient::connect(&self.server.address().into(), WIDE_WINDOW_BYTES)
    }

    fn connect_by_unix_socket(&self) -> Result<WindowClient> {
        WindowClient::connect(&SockAddr::unix(self.dir.path().join("socket"))?, WIDE_WINDOW_BYTES)
    }

    /// Asks for 5 MB, which no socket takes while its client does not read.
    fn fill_socket(&self, client: &mut WindowClient) -> Outcome {
        Client::open(&self.server.url())?.put("large", vec![7; 500_000])?;
        for _ in 0..10 {
            client.call("KV/Range", &get("large"));
        }
        client.write_all()
    }
}

fn get(key: &'static str) -> pb::RangeRequest {
    pb::RangeRequest { key: key.into(), serializable: true, ..Default::default() }
}

/// Watches the keys that begin with `k`, and returns the stream.
fn watch(client: &mut WindowClient, prev_kv: bool) -> Result<u32> {
    let create = pb::WatchCreateRequest {
        key: "k".into(),
        range_end: "l".into(),
        prev_kv,
        ..Default::default()
    };
    let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let stream = client.call("Watch/Watch", &request);
    client.until("the watcher is created", |client| client.received(stream) > 0)?;
    Ok(stream)
}

/// Returns once a small window stays closed. Fails if the member allows more than that window.
fn wait_for_closed_window(client: &mut WindowClient) -> Outcome {
    let mut pings = client.pongs;
    let mut closed_pings = 0;
    client.until("the window stays closed", |client| {
        if client.pongs == pings {
            closed_pings = if client.window_bytes == 0 { closed_pings + 1 } else { 0 };
            client.ping();
            pings += 1;
        }
        closed_pings > 3 || client.uploaded_bytes > SMALL_WINDOW + 2 * MIB
    })?;
    let uploaded_bytes = client.uploaded_bytes;
    ensure!(uploaded_bytes <= SMALL_WINDOW + 2 * MIB, "the member allows {uploaded_bytes} bytes");
    Ok(())
}

/// gRPC for Go stops reading while its writer is blocked. It also sends pings and settings, which h2 wants to answer first.
#[test]
fn client_that_reads_only_after_writing_is_served() -> Outcome {
    let member = Member::start(LARGE_BUDGET)?;
    let mut observer = Session::open(&member.server.url())?;
    for mut client in [member.connect()?, member.connect_by_unix_socket()?] {
        member.fill_socket(&mut client)?;
        for round in 0..10 {
            let revision = observer.revision()?;
            client.ping();
            if round % 2 == 0 {
                client.set_stream_windows(WIDE_WINDOW_BYTES + round);
            }
            (0..20).for_each(|_| client.put("k", 8000));
            client.write_all()?;
            until("the puts are applied", || Ok(observer.revision()? == revision + 20))?;
        }
        client.until("all responses", |client| client.ended == 210 && client.pongs == 10)?;
        ensure!(client.succeeded == 210);
    }
    Ok(())
}

#[test]
fn watch_and_get_pass_the_waiting_writes_of_their_connection() -> Outcome {
    const VALUE_BYTES: usize = 64 << 10;
    const EVENTS: usize = 30;
    let member = Member::start(LARGE_BUDGET)?;
    let mut client = WindowClient::connect(&member.server.address().into(), 65_535)?;
    let events = watch(&mut client, false)?;
    (0..EVENTS).for_each(|_| client.put("k", VALUE_BYTES));
    client.until("the first puts", |client| client.succeeded == EVENTS)?;

    // The update of the window, and the get, follow 19 MB of puts in the socket.
    let hung_disk = member.server.hang_disk()?;
    (0..300).for_each(|_| client.put("k", VALUE_BYTES));
    client.write_all()?;
    client.widen(events);
    client.call("KV/Range", &get("absent"));
    client.until("the events and the get", |client| {
        client.received(events) > EVENTS * VALUE_BYTES && client.succeeded > EVENTS
    })?;
    ensure!(client.ended == EVENTS + 1, "the puts have ended first");

    drop(hung_disk);
    client.until("all events", |client| client.received(events) > (EVENTS + 300) * VALUE_BYTES)
}

/// The client's windows are wide, so only the member can delay an event. etcd has sent two thirds of them by then.
#[test]
fn watcher_keeps_pace_with_the_writes_of_its_own_connection() -> Outcome {
    const VALUE_BYTES: usize = 64 << 10;
    const OPEN_PUTS: usize = 300;
    const PUTS: usize = 1200;
    let member = Member::start(LARGE_BUDGET)?;
    let mut client = member.connect()?;
    let events = watch(&mut client, false)?;
    let mut begun = 0;
    client.until("all puts", |client| {
        while begun < PUTS.min(client.ended + OPEN_PUTS) {
            client.put("k", VALUE_BYTES);
            begun += 1;
        }
        client.succeeded == PUTS
    })?;
    let arrived = client.received(events) / VALUE_BYTES;
    println!("{arrived} of {PUTS} events have arrived");
    ensure!(3 * arrived >= 2 * PUTS, "only {arrived} events have arrived");
    Ok(())
}

/// The watcher asks for previous values, so it gets twice the bytes that the writers send.
#[test]
fn watcher_keeps_pace_with_writers_on_other_connections() -> Outcome {
    const VALUE_BYTES: usize = 15_000;
    const WRITERS: usize = 4;
    const OPEN_PUTS: usize = 64;
    const PUTS: usize = 600;
    let member = Member::start(LARGE_BUDGET)?;
    Client::open(&member.server.url())?.put("k", vec![7; VALUE_BYTES])?;
    let mut clients = (0..=WRITERS).map(|_| member.connect()).collect::<Result<Vec<_>>>()?;
    let events = watch(&mut clients[WRITERS], true)?;
    let mut begun = [0; WRITERS];
    run_until(&mut clients, "all puts", |clients| {
        for (writer, begun) in clients.iter_mut().zip(&mut begun) {
            while *begun < PUTS.min(writer.ended + OPEN_PUTS) {
                writer.put("k", VALUE_BYTES);
                *begun += 1;
            }
        }
        clients[..WRITERS].iter().all(|writer| writer.succeeded == PUTS)
    })?;
    let arrived = clients[WRITERS].received(events) / (2 * VALUE_BYTES);
    println!("{arrived} of {} events have arrived", WRITERS * PUTS);
    ensure!(arrived >= WRITERS * (PUTS - 3 * OPEN_PUTS), "only {arrived} events have arrived");
    Ok(())
}

#[test]
fn window_is_closed_only_while_writes_wait() -> Outcome {
    let member = Member::start(SMALL_BUDGET)?;
    let mut client = member.connect()?;
    let hung_disk = member.server.hang_disk()?;
    (0..1000).for_each(|_| client.put("k", 16_000));
    wait_for_closed_window(&mut client)?;
    drop(hung_disk);
    client.until("all puts", |client| client.ended == 1000)?;
    ensure!(client.succeeded == 1000);
    client.until("the window is open again", |client| client.window_bytes > SMALL_WINDOW / 2)
}

/// The client takes no reply, so each put keeps its memory after it is applied.
#[test]
fn unread_replies_keep_the_window_closed() -> Outcome {
    const PUTS: usize = 1000;
    let member = Member::start(SMALL_BUDGET)?;
    let mut client = WindowClient::connect(&member.server.address().into(), 0)?;
    (0..PUTS).for_each(|_| client.put("k", 16_000));
    client.until("the first window", |client| client.uploaded_bytes >= SMALL_WINDOW)?;
    let mut observer = Session::open(&member.server.url())?;
    until("the first puts are applied", || Ok(observer.revision()? > 700))?;
    wait_for_closed_window(&mut client)?;
    client.set_stream_windows(WIDE_WINDOW_BYTES);
    client.until("all puts", |client| client.succeeded == PUTS)
}

/// One window takes enough of these puts to exceed the budget.
#[test]
fn compressed_puts_wait_instead_of_exceeding_the_budget() -> Outcome {
    const PUTS: usize = 700;
    let member = Member::start(SMALL_BUDGET / 2)?;
    let mut client = member.connect()?;
    let value = [noise(10_000), vec![0; 50_000]].concat().into();
    client.put_compressed(&pb::PutRequest { key: "k".into(), value, ..Default::default() }, PUTS);
    let hung_disk = member.server.hang_disk()?;
    client.write_within(Duration::from_secs(1))?;
    drop(hung_disk);
    client.until("all puts", |client| client.succeeded == PUTS)
}

/// The budget holds the writes that have their turn, but not a whole window of each connection.
#[test]
fn many_writers_wait_instead_of_exceeding_the_budget() -> Outcome {
    const PUTS: usize = 800;
    let member = Member::start(SMALL_BUDGET)?;
    let clients = (0..4).map(|_| member.connect_by_unix_socket());
    let mut clients = clients.collect::<Result<Vec<_>>>()?;
    let hung_disk = member.server.hang_disk()?;
    for client in &mut clients {
        (0..PUTS).for_each(|_| client.put("k", 16_000));
        client.write_within(Duration::from_millis(500))?;
    }
    drop(hung_disk);
    run_until(&mut clients, "all puts", |clients| {
        clients.iter().all(|client| client.succeeded == PUTS)
    })
}

/// No put is complete before the connection's window has been used up.
fn put_beside_renewals(budget_bytes: usize, puts: usize, value_bytes: usize) -> Outcome {
    let member = Member::start(budget_bytes)?;
    let grant = pb::LeaseGrantRequest { id: 1, ttl: 600 };
    Login::anonymous(&member.server.url())?.send("Lease/LeaseGrant", grant)?;
    let mut client = member.connect()?;
    ensure!(puts * value_bytes > client.window_bytes, "the puts must exceed the window");
    (0..puts).for_each(|_| client.put("k", value_bytes));

    let renewal = pb::LeaseKeepAliveRequest { id: 1 };
    let renewals = client.call("Lease/LeaseKeepAlive", &renewal);
    let mut received_bytes = 0;
    // Each renewal follows the answer to the one before. The last one follows all puts.
    let mut is_last = false;
    client.until("all puts, and a renewal after them", |client| {
        if client.received(renewals) == received_bytes {
            return false;
        }
        received_bytes = client.received(renewals);
        client.send(renewals, &renewal);
        std::mem::replace(&mut is_last, client.ended == puts)
    })?;
    ensure!(client.succeeded == puts, "{} puts have succeeded", client.succeeded);
    Ok(())
}

#[test]
fn interleaved_puts_finish_beside_renewals() -> Outcome {
    put_beside_renewals(SMALL_BUDGET, 20, 1_000_000)
}

#[cfg_attr(long, test)]
fn three_hundred_large_puts_finish_beside_renewals() -> Outcome {
    put_beside_renewals(LARGE_BUDGET, 300, 1_000_000)
}

#[test]
fn put_larger_than_the_window_finishes_beside_renewals() -> Outcome {
    put_beside_renewals(SMALL_BUDGET, 1, SMALL_WINDOW + MIB)
}

/// A far client sends one window in each round trip, so that window decides its throughput.
#[test]
fn far_writer_may_send_20_mib_in_each_round_trip() -> Outcome {
    const PUTS: usize = 42;
    let member = Member::start(LARGE_BUDGET)?;
    let mut client = member.connect()?;
    for round in 1..=3 {
        client.until("the window", |client| client.window_bytes >= PUTS * 500_100)?;
        (0..PUTS).for_each(|_| client.put("k", 500_000));
        client.write_all()?;
        client.until("the responses", |client| client.succeeded == round * PUTS)?;
    }
    Ok(())
}

/// Headers need no window, and h2 would keep each refusal for a client that does not read.
#[test]
fn flood_of_headers_waits_in_its_socket() -> Outcome {
    const CALLS: usize = 14_000;
    let member = Member::start(SMALL_BUDGET)?;
    let mut client = member.connect_by_unix_socket()?;
    member.fill_socket(&mut client)?;
    // The socket must be full before the flood begins.
    until("the member has begun to send", || {
        Ok(member.server.metric("etcd_network_client_grpc_sent_bytes_total")? > 1e6)
    })?;
    for _ in 0..CALLS {
        client.open("KV/Unknown");
    }
    ensure!(!client.write_within(Duration::from_secs(1))?, "the member has read all calls");
    client.until("all refusals", |client| client.ended == CALLS + 10)?;
    ensure!(client.succeeded == 10);
    Ok(())
}
