//! Clients that fill the kernel's socket buffers.
//!
//! Only cgroup v2 charges those buffers to the member, and kills it for them. So the tests also add the buffers to the
//! member's own memory themselves, and fail on either version.

use std::collections::HashMap;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use quorate_harness::blocking::Client;
use quorate_harness::load::{Session, WatchStream, connect_once};
use quorate_harness::login::Login;
use quorate_harness::process::limits::MemoryLimit;
use quorate_harness::process::shape::Shape;
use quorate_harness::process::{Program, Server};
use quorate_harness::raw::{self, RawClient};
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use socket2::{Domain, SockRef, Socket, Type};
use tokio::task::JoinSet;

const LIMIT_BYTES: u64 = 192 << 20;
/// The connections of a flood.
const CROWD: usize = 1000;
/// A response of this size fits into the send queue, so no write of the member has to wait.
const RESPONSE_BYTES: usize = 240_000;
/// The receive buffer of a client is small, so that the bytes wait on the member's side.
const CLIENT_BUFFER_BYTES: usize = 8 << 10;
/// Long enough for an emulated machine.
const DEADLINE: Duration = Duration::from_secs(300);

/// Parallel floods would reach the kernel's limit for all sockets on a small machine.
static ONE_FLOOD: Mutex<()> = Mutex::new(());

/// A member under the limit.
struct Member {
    server: Server,
    limit: MemoryLimit,
    limit_bytes: u64,
    /// The most memory that [`Member::check`] has seen.
    peak_bytes: u64,
    _turn: MutexGuard<'static, ()>,
}

/// The bytes that wait in one of the member's sockets.
struct Queues {
    send_bytes: u64,
    receive_bytes: u64,
}

impl Queues {
    fn bytes(&self) -> u64 {
        self.send_bytes + self.receive_bytes
    }
}

impl Member {
    fn start() -> Result<Member> {
        Self::start_with(LIMIT_BYTES, &[])
    }

    fn start_with(limit_bytes: u64, flags: &[&str]) -> Result<Member> {
        let turn = ONE_FLOOD.lock().unwrap_or_else(PoisonError::into_inner);
        raw::allow_many_connections()?;
        let limit = MemoryLimit::new(limit_bytes)?;
        let binary = std::env::var_os("QUORATE_BINARY").filter(|path| !path.is_empty());
        let binary = binary.unwrap_or_else(|| env!("CARGO_BIN_EXE_tested-quorate").into());
        let program = Program::quorate(binary.into()).with(flags);
        let server = Server::start(&program.patient().wrapped(limit.wrapper()))?;
        Ok(Member { server, limit, limit_bytes, peak_bytes: 0, _turn: turn })
    }

    /// Returns the queues by the client's port. Includes the sockets that the member has closed, but the kernel still keeps.
    fn queues(&self) -> Result<HashMap<u16, Queues>> {
        // An established connection without a file. The kernel charges it to the member only once it is accepted.
        const NOT_ACCEPTED: (&str, &str) = ("01", "0");
        let own_port = format!(":{:04X}", self.server.address().port());
        let mut all = HashMap::new();
        for line in std::fs::read_to_string("/proc/net/tcp")?.lines() {
            let fields: Vec<_> = line.split_ascii_whitespace().collect();
            if let [_, local, remote, state, queues, _, _, _, _, inode, ..] = fields[..]
                && local.ends_with(&own_port)
                && (state, inode) != NOT_ACCEPTED
                && let Some((_, port)) = remote.split_once(':')
                && let Some((send, receive)) = queues.split_once(':')
            {
                let send_bytes = u64::from_str_radix(send, 16)?;
                let receive_bytes = u64::from_str_radix(receive, 16)?;
                all.insert(u16::from_str_radix(port, 16)?, Queues { send_bytes, receive_bytes });
            }
        }
        Ok(all)
    }

    /// Checks that the member and its sockets fit into the limit, and returns the queues.
    fn check(&mut self) -> Result<HashMap<u16, Queues>> {
        let queues = self.queues()?;
        let usage = self.server.usage();
        ensure!(!self.limit.has_killed(self.server.pid()), "the kernel has killed the member");
        let own_bytes = usage?.anonymous_bytes;
        let socket_bytes: u64 = queues.values().map(Queues::bytes).sum();
        self.peak_bytes = self.peak_bytes.max(own_bytes + socket_bytes);
        ensure!(
            self.peak_bytes <= self.limit_bytes,
            "the member holds {} MiB, and its sockets {} MiB",
            own_bytes >> 20,
            socket_bytes >> 20
        );
        Ok(queues)
    }

    /// Checks that the member has closed only a part of a flood, and serves a new client.
    fn check_flood(&mut self) -> Result<()> {
        let get =
            pb::RangeRequest { key: "other".into(), serializable: true, ..Default::default() };
        let served = Session::open(&self.server.url()).and_then(|mut session| session.range(get));
        let queues = self.check()?;
        served?;
        let open = queues.values().filter(|queues| queues.bytes() > 0).count();
        println!("at most {} MiB; {open} connections wait", self.peak_bytes >> 20);
        ensure!(self.server.log().contains("closed a connection"), "the flood is too small");
        ensure!(open >= CROWD / 5, "only {open} connections are left");
        Ok(())
    }

    fn connect(&self) -> Result<TcpStream> {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        socket.set_recv_buffer_size(CLIENT_BUFFER_BYTES)?;
        socket.set_read_timeout(Some(DEADLINE))?;
        socket.set_write_timeout(Some(DEADLINE))?;
        socket.set_tcp_nodelay(true)?;
        socket.connect(&self.server.address().into())?;
        Ok(socket.into())
    }

    fn watchers(&self, count: usize, start_revision: i64) -> Result<Vec<RawClient>> {
        let create =
            pb::WatchCreateRequest { key: "k".into(), start_revision, ..Default::default() };
        let open = |_| {
            let mut client = RawClient::connect(&self.server.address().into())?;
            client.watch(create.clone())?;
            Ok(client)
        };
        (0..count).map(open).collect()
    }

    /// Checks the memory until each client has read `bytes`, and checks that none was closed.
    fn check_while_reading(
        &mut self,
        clients: &mut [RawClient],
        bytes_per_second: usize,
        bytes: usize,
    ) -> Result<()> {
        let started = Instant::now();
        raw::read_until(clients, bytes_per_second, |clients| {
            self.check()?;
            Ok(raw::have_all(clients, bytes))
        })?;
        println!("at most {} MiB, for {:.1?}", self.peak_bytes >> 20, started.elapsed());
        ensure!(!self.server.log().contains("closed a connection"), "{}", self.server.log());
        Ok(())
    }
}

fn runtime() -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()
}

#[test]
fn slow_watchers_all_get_a_large_event() -> Result<()> {
    let mut member = Member::start_with(256 << 20, &[])?;
    let mut clients = member.watchers(700, 0)?;
    Client::open(&member.server.url())?.put("k", vec![7; 500_000])?;
    member.check_while_reading(&mut clients, 320_000, 500_000)
}

/// At first the watchers share the value. After the restart, each one reads its own copy from the disk.
#[test]
fn watchers_all_get_an_event_of_6_mb() -> Result<()> {
    const EVENT_BYTES: usize = 6_000_000;
    let mut member = Member::start_with(256 << 20, &["--max-request-bytes=8388608"])?;
    let mut clients = member.watchers(60, 0)?;
    let revision = Client::open(&member.server.url())?.put("k", vec![7; EVENT_BYTES])?;
    member.check_while_reading(&mut clients, EVENT_BYTES, EVENT_BYTES)?;
    drop(clients);

    member.server.terminate()?;
    member.server.restart()?;
    let mut clients = member.watchers(60, revision)?;
    member.check_while_reading(&mut clients, EVENT_BYTES, EVENT_BYTES)
}

#[test]
fn thousand_slow_listers_all_finish() -> Result<()> {
    let mut member = Member::start()?;
    let writer = Client::open(&member.server.url())?;
    (0..10).try_for_each(|key| writer.put(&format!("l{key}"), vec![7; 60_000]).map(drop))?;
    let list = pb::RangeRequest { key: "l".into(), range_end: "m".into(), ..Default::default() };
    for path in ["/etcdserverpb.KV/Range", "/etcdserverpb.KV/RangeStream"] {
        let mut clients = Vec::new();
        for _ in 0..CROWD {
            let mut client = RawClient::connect(&member.server.address().into())?;
            client.call(path, &list)?;
            clients.push(client);
            // On a slow machine, the first clients would otherwise count as stopped before the last one has connected.
            if clients.len() % 50 == 0 {
                clients.iter_mut().try_for_each(|client| client.read(50_000))?;
            }
        }
        member.check_while_reading(&mut clients, 1_000_000, 600_000)?;
    }
    Ok(())
}

#[test]
fn stopped_watchers_displace_no_other_client() -> Result<()> {
    const LISTED_KEYS: usize = 10;
    let mut member = Member::start()?;
    let url = member.server.url();
    let writer = Client::open(&url)?;
    for key in 0..LISTED_KEYS {
        writer.put(&format!("l{key}"), vec![7; 500_000])?;
    }
    let mut stopped = member.watchers(CROWD, 0)?;

    // Each of these requests must succeed at its first attempt.
    let working = std::thread::spawn(move || {
        let runtime = runtime()?;
        let create = pb::WatchCreateRequest { key: "k".into(), ..Default::default() };
        let channel = runtime.block_on(connect_once(&url))?;
        let mut reading = runtime.block_on(WatchStream::open_with(channel, &create, 1))?;
        let list =
            pb::RangeRequest { key: "l".into(), range_end: "m".into(), ..Default::default() };
        let backups = Login::anonymous(&url)?;
        let mut slowest = Duration::ZERO;
        for value_bytes in [60_000, 1000, 60_000, 1_000_000, 60_000, 1_000_000] {
            let started = Instant::now();
            writer.put("k", vec![7; value_bytes]).context("put")?;
            runtime.block_on(reading.take(1)).context("watch")?;
            let (listed, _) = Session::open(&url)?.range(list.clone()).context("list")?;
            ensure!(listed.kvs.len() == LISTED_KEYS);
            let mut backup = backups
                .open::<pb::SnapshotResponse>("Maintenance/Snapshot", pb::SnapshotRequest {})?;
            while backups.next(&mut backup).context("backup")?.remaining_bytes > 0 {}
            slowest = slowest.max(started.elapsed());
        }
        Ok(slowest)
    });
    raw::read_until(&mut [], 0, |_| member.check().map(|_| working.is_finished()))?;
    let slowest = working.join().expect("the client does not panic")?;
    let closed = raw::count_closed(&mut stopped);
    println!(
        "at most {} MiB; {closed} closed; slowest round {slowest:.1?}",
        member.peak_bytes >> 20
    );
    Ok(())
}

/// The member has finished with the first of these connections, but the kernel still holds their responses. So the
/// later responses must wait.
#[test]
fn unread_last_responses_stay_within_the_limit() -> Result<()> {
    let mut member = Member::start()?;
    // The gateway sends the value in Base64.
    Client::open(&member.server.url())?.put("k", vec![0; RESPONSE_BYTES * 3 / 4])?;
    let range = b"POST /v3/kv/range HTTP/1.0\r\nContent-Length: 14\r\n\r\n{\"key\":\"aw==\"}";
    let mut clients = Vec::new();
    for _ in 0..CROWD {
        let mut client = member.connect()?;
        client.write_all(range)?;
        client.peek(&mut [0])?;
        clients.push(client);
        if clients.len() % 50 == 0 {
            member.check()?;
        }
    }
    println!("at most {} MiB", member.peak_bytes >> 20);

    // A client that is merely late gets all of its response.
    let is_answered = |mut client: &TcpStream| {
        let mut response = String::new();
        let is_read = client.read_to_string(&mut response).is_ok();
        is_read && response.len() > RESPONSE_BYTES && response.trim_end().ends_with('}')
    };
    ensure!(clients.iter().rev().any(is_answered));
    Ok(())
}

/// The first put of each writer waits for the disk, and the second waits in the receive queue. Writers on HTTP/2 are
/// slowed by their window instead.
#[test]
fn waiting_writers_stay_within_the_limit() -> Result<()> {
    let put = |padding_bytes| {
        let body = r#"{"key":"aw=="}"#.to_owned() + &" ".repeat(padding_bytes);
        let len = body.len();
        format!("POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: {len}\r\n\r\n{body}")
    };
    let puts = put(0) + &put(RESPONSE_BYTES / 2);
    let mut member = Member::start()?;
    let hung_disk = member.server.hang_disk()?;
    let mut writers = Vec::new();
    for number in 0..2 * CROWD {
        let mut writer = member.connect()?;
        SockRef::from(&writer).set_send_buffer_size(puts.len())?;
        // Fails if the member has closed the connection already.
        let _ = writer.write_all(puts.as_bytes());
        writers.push(writer);
        if number % 100 == 0 {
            member.check()?;
        }
    }
    member.check_flood()?;

    // A writer that has kept its connection gets its response.
    drop(hung_disk);
    let is_answered = |mut writer: &TcpStream| {
        let mut status = [0; 12];
        writer.read_exact(&mut status).is_ok() && status == *b"HTTP/1.1 200"
    };
    ensure!(writers.iter().rev().any(is_answered));
    member.check().map(drop)
}

#[test]
fn far_client_with_full_buffers_keeps_its_connection() -> Result<()> {
    const FAR: Shape = Shape { round_trip: Duration::from_millis(70), bits_per_second: None };
    const KEYS: usize = 60;
    let mut member = Member::start()?;
    runtime()?.block_on(async {
        let channel = connect_once(&FAR.lead_to(member.server.address()).await?).await?;
        let mut kv = KvClient::new(channel).max_decoding_message_size(usize::MAX);

        // The puts exceed the connection's window, so they wait in the client.
        let mut puts = JoinSet::new();
        for key in 0..KEYS {
            let mut kv = kv.clone();
            let key = format!("k{key}").into();
            let put = pb::PutRequest { key, value: vec![7; 500_000].into(), ..Default::default() };
            puts.spawn(async move { kv.put(put).await });
        }
        while let Some(put) = puts.join_next().await {
            put??;
        }

        let all = pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
        ensure!(kv.range(all).await?.get_ref().kvs.len() == KEYS);
        anyhow::Ok(())
    })?;
    ensure!(!member.server.log().contains("closed a connection"), "{}", member.server.log());
    member.check().map(drop)
}
