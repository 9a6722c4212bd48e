//! Frames of HTTP/2 that no client library in Rust sends.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use quorate_harness::load::{Keys, Plan, Session, Work, connect, run};
use quorate_harness::process::Server;
use quorate_proto::etcdserverpb::RangeRequest;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use tonic::Request;

use crate::{Outcome, on_both, quorate, runtime};

const DEADLINE: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(50);

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;

const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

/// A `RangeRequest` for the key `a`, behind the five bytes that begin each message.
const KEY_A: &[u8] = b"\0\0\0\0\x03\x0a\x01a";
/// A `RangeRequest` for all keys that begin with `a`.
const RANGE: &[u8] = b"\0\0\0\0\x06\x0a\x01a\x12\x01b";
/// The field of HPACK's table that was added last.
const LAST_FIELD: &[u8] = b"\xbe";

/// A connection on which the test writes each frame itself.
struct Connection(TcpStream);

struct Frame {
    kind: u8,
    flags: u8,
    stream: u32,
}

impl Connection {
    fn open(server: &Server) -> anyhow::Result<Connection> {
        let mut stream = TcpStream::connect(server.address())?;
        stream.set_read_timeout(Some(DEADLINE))?;
        stream.set_nodelay(true)?;
        stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")?;
        let mut connection = Connection(stream);
        connection.send(SETTINGS, 0, 0, b"")?;
        Ok(connection)
    }

    fn send(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Outcome {
        let [_, len @ ..] = u32::try_from(payload.len())?.to_be_bytes();
        let head = [&len[..], &[kind, flags], &stream.to_be_bytes()].concat();
        Ok(self.0.write_all(&[&head, payload].concat())?)
    }

    /// Begins a call with this field for `:authority`.
    fn begin(&mut self, stream: u32, path: &str, authority: &[u8]) -> Outcome {
        let mut fields = vec![0x83, 0x86, 0x04, u8::try_from(path.len())?];
        fields.extend_from_slice(path.as_bytes());
        fields.extend_from_slice(authority);
        fields.extend_from_slice(b"\x0f\x10\x10application/grpc\0\x02te\x08trailers");
        self.send(HEADERS, END_HEADERS, stream, &fields)
    }

    fn receive(&mut self) -> anyhow::Result<Frame> {
        let mut head = [0; 9];
        self.0.read_exact(&mut head).context("the server closed the connection")?;
        let [a, b, c, kind, flags, stream @ ..] = head;
        let len = u32::from_be_bytes([0, a, b, c]);
        std::io::copy(&mut (&self.0).take(len.into()), &mut std::io::sink())?;
        ensure!(kind != GOAWAY, "the server ends the connection");
        Ok(Frame { kind, flags, stream: u32::from_be_bytes(stream) })
    }

    /// Reads key `a`, and waits for the message of the reply.
    fn range(&mut self, stream: u32, authority: &[u8]) -> Outcome {
        self.begin(stream, "/etcdserverpb.KV/Range", authority)?;
        self.send(DATA, END_STREAM, stream, KEY_A)?;
        loop {
            let frame = self.receive()?;
            if frame.stream == stream {
                ensure!(frame.kind != RST_STREAM, "the server refuses the call");
                if frame.kind == DATA {
                    return Ok(());
                }
            }
        }
    }
}

#[test]
fn authority_need_not_be_host_name() -> Outcome {
    on_both(&[], |server| {
        for value in ["#initially=[http://127.0.0.1:2379]", "%2Frun%2Fetcd.sock", "", "localhost"] {
            let mut connection = Connection::open(server)?;
            let field = [&[0x41, u8::try_from(value.len())?], value.as_bytes()].concat();
            connection.range(1, &field).with_context(|| format!("{value:?}"))?;
            connection.range(3, LAST_FIELD).with_context(|| format!("{value:?} again"))?;
        }
        Ok(())
    })
}

#[test]
fn empty_frames_leave_connection_open() -> Outcome {
    on_both(&[], |server| {
        let mut connection = Connection::open(server)?;
        connection.begin(1, "/etcdserverpb.KV/Range", b"\x01\x01x")?;
        (0..1000).try_for_each(|_| connection.send(DATA, 0, 1, b""))?;
        connection.range(3, b"\x01\x01x")
    })
}

#[test]
fn metadata_may_be_long() -> Outcome {
    on_both(&[], |server| {
        runtime()?.block_on(async {
            let mut request = Request::new(RangeRequest { key: "a".into(), ..Default::default() });
            request.metadata_mut().insert("long", "v".repeat(100_000).parse()?);
            KvClient::new(connect(&server.url()).await?).range(request).await?;
            Ok(())
        })
    })
}

/// A client goes on sending a large put until it reads the refusal.
#[test]
fn refused_puts_leave_connection_open() -> Outcome {
    const PUTS: u32 = 1500;
    const BEGIN_OF_3_MB: &[u8] = b"\0\0\x30\0\0\x0a\x01a";
    on_both(&[], |server| {
        let mut connection = Connection::open(server)?;
        let streams = (1..=PUTS).map(|put| 2 * put - 1);
        for stream in streams.clone() {
            connection.begin(stream, "/etcdserverpb.KV/Put", b"\x01\x01x")?;
            connection.send(DATA, 0, stream, BEGIN_OF_3_MB)?;
            while !matches!(connection.receive()?, Frame { kind: HEADERS, flags, stream: of }
                if flags & END_STREAM != 0 && of == stream)
            {}
        }
        for stream in streams {
            connection.send(DATA, END_STREAM, stream, KEY_A)?;
        }
        connection.range(2 * PUTS + 1, b"\x01\x01x")
    })
}

fn peak_kib(server: &Server) -> anyhow::Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{}/status", server.pid()))?;
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).context("no peak")?;
    Ok(peak.trim().trim_end_matches(" kB").parse()?)
}

/// Starts a member whose keys, which begin with `a`, have 10 MB in the state store.
fn with_large_range(flag: &str) -> anyhow::Result<(Server, Keys)> {
    let mut server = Server::start(&quorate().patient().with(&[flag]))?;
    let keys = Keys::below("a", 11, 32);
    let work = Work::Load { keys: keys.clone(), value: vec![b'v'; 1_000_000].into() };
    let urls = &[server.url()];
    run(&Plan { urls, clients: 256, connections: 8, operations: keys.count(), work })?;
    server.terminate()?;
    server.restart()?;
    Ok((server, keys))
}

/// Two connections ask for 1.7 GB, as ranges and as transactions, and read nothing.
#[test]
fn unread_lists_delay_only_their_connection() -> Outcome {
    const TXN: &[u8] = b"\0\0\0\0\x0a\x12\x08\x0a\x06\x0a\x01a\x12\x01b";
    let (server, keys) = with_large_range("--quorate-client-bytes=4000000000")?;
    let mut connections = Vec::new();
    for (path, request) in [("/etcdserverpb.KV/Range", RANGE), ("/etcdserverpb.KV/Txn", TXN)] {
        let mut connection = Connection::open(&server)?;
        for stream in (1..=80).map(|call| 2 * call - 1) {
            connection.begin(stream, path, b"\x01\x01x")?;
            connection.send(DATA, END_STREAM, stream, request)?;
        }
        while connection.receive()?.kind != DATA {}
        connections.push(connection);
    }
    let work = Work::Get { keys, count: 10, token: None };
    run(&Plan { urls: &[server.url()], clients: 1, connections: 1, operations: 10, work })?;
    ensure!(peak_kib(&server)? < 350 << 10, "{} KiB", peak_kib(&server)?);
    ensure!(!server.log().contains("closed a connection"), "{}", server.log());
    Ok(())
}

/// The store holds the keys less than five times.
#[test]
fn waiting_lists_do_not_fill_the_store() -> Outcome {
    let (server, keys) = with_large_range("--quota-backend-bytes=50000000")?;
    let mut connection = Connection::open(&server)?;
    for stream in (1..=80).map(|call| 2 * call - 1) {
        connection.begin(stream, "/etcdserverpb.KV/Range", b"\x01\x01x")?;
        connection.send(DATA, END_STREAM, stream, RANGE)?;
    }
    while connection.receive()?.kind != DATA {}
    let mut session = Session::open(&server.url())?;
    for round in 0..8 {
        for index in 0..keys.count() {
            session.put(keys.at(index), vec![round; 1_000_000].into())?;
        }
        session.compact(false)?;
    }
    Ok(())
}

/// The lists have 320 MB together, which is more than the budget.
#[test]
fn flood_of_lists_waits_and_is_served() -> Outcome {
    let (server, keys) = with_large_range("--quorate-client-bytes=200000000")?;
    let work = Work::Get { keys, count: 10, token: None };
    run(&Plan { urls: &[server.url()], clients: 32, connections: 2, operations: 32, work })?;
    Ok(())
}

/// Each range has 10 MB, each watch begins with as many old events, and their clients read nothing.
#[test]
fn unread_replies_take_little_memory() -> Outcome {
    const CONNECTIONS: u32 = 20;
    const CALLS: u32 = 80;
    /// A type of frame that HTTP/2 does not define.
    const IGNORED: u8 = 0xf0;
    const PEAK_KIB_MAX: u64 = 350 << 10;
    const WATCH_FROM_2: &[u8] = b"\0\0\0\0\x0a\x0a\x08\x0a\x01a\x12\x01b\x18\x02";
    let flags = ["--quorate-client-bytes=64000000", "--quorate-window-bytes=1000000"];
    let server = Server::start(&quorate().with(&flags))?;
    let mut session = Session::open(&server.url())?;
    for key in 0..10 {
        session.put(format!("a{key}").into(), vec![0; 1_000_000].into())?;
    }
    let calls = [
        ("/etcdserverpb.KV/Range", RANGE, END_STREAM),
        ("/etcdserverpb.Watch/Watch", WATCH_FROM_2, 0),
    ];
    for (path, request, flags) in calls {
        let mut connections = Vec::new();
        for _ in 0..CONNECTIONS {
            let mut connection = Connection::open(&server)?;
            connection.send(WINDOW_UPDATE, 0, 0, &(1_u32 << 30).to_be_bytes())?;
            for stream in (1..=CALLS).map(|call| 2 * call - 1) {
                let begun = connection.begin(stream, path, b"\x01\x01x");
                if begun.and_then(|()| connection.send(DATA, flags, stream, request)).is_err() {
                    // The member has closed the connection.
                    break;
                }
            }
            connections.push(connection);
            // Later watchers begin while the first fill the cache of history, and so read smaller batches.
            session.revision()?;
        }
        // The connections want many times the limit, so they wait for each other until the member closes some.
        let deadline = Instant::now() + 4 * DEADLINE;
        while connections.len() == CONNECTIONS as usize {
            ensure!(Instant::now() < deadline, "{path}: {} stay open", connections.len());
            connections.retain_mut(|connection| connection.send(IGNORED, 0, 0, &[]).is_ok());
            std::thread::sleep(POLL);
        }
        session.put("b".into(), "served".into())?;
        let peak_kib = peak_kib(&server)?;
        println!("{path}: {peak_kib} KiB");
        ensure!(peak_kib < PEAK_KIB_MAX, "{path}: {peak_kib} KiB");
    }
    Ok(())
}
