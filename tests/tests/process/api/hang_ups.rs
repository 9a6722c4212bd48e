//! Clients that give up while a member is frozen, or holds so many of their writes that it takes no more.
//! Their writes must not act, while a client that still waits is served.

use std::ops::Range;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use prost::Message as _;
use quorate_harness::load::connect_once;
use quorate_harness::login::Login;
use quorate_harness::process::tls::{self, TlsFiles};
use quorate_harness::process::{Ports, Program, START_DEADLINE};
use quorate_harness::raw::WIDE_WINDOW_BYTES;
use quorate_harness::wait::until;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpStream, UnixStream};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use super::abandoned::{LOCK_KEY, PENDING, Scene, lock, unlock};
use crate::limits::flow_control::SMALL_BUDGET;
use crate::limits::flow_control::client::WindowClient;
use crate::{Outcome, quorate, runtime};

const VALUE_BYTES: usize = 1_000_000;
const DEADLINE: Duration = Duration::from_secs(60);

pub(crate) const DATA: u8 = 0;
pub(crate) const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
pub(crate) const SETTINGS: u8 = 4;
pub(crate) const PING: u8 = 6;
pub(crate) const END_STREAM: u8 = 1;
pub(crate) const ACK: u8 = 1;
const END_HEADERS: u8 = 4;

const WEBSOCKET_TEXT: u8 = 0x81;
const WEBSOCKET_CLOSE: u8 = 0x88;

#[derive(Clone, Copy, Debug)]
enum Transport {
    Plaintext,
    Tls,
    Unix,
}

const TRANSPORTS: [Transport; 3] = [Transport::Plaintext, Transport::Tls, Transport::Unix];

/// A way to send a put and give it up.
#[derive(Clone, Copy, Debug)]
enum Departure {
    Http1,
    /// A long request follows the put.
    PipelinedHttp1,
    Http2,
    /// The connection stays open.
    Http2Reset,
    WebSocket,
    /// The connection stays open.
    WebSocketClose,
}

const DEPARTURES: [Departure; 6] = [
    Departure::Http1,
    Departure::PipelinedHttp1,
    Departure::Http2,
    Departure::Http2Reset,
    Departure::WebSocket,
    Departure::WebSocketClose,
];

/// A scene whose follower listens on all transports.
struct Listeners {
    scene: Scene,
    tls_port: u16,
    _files: TlsFiles,
}

trait Io: AsyncRead + AsyncWrite + Unpin {}

impl<T: AsyncRead + AsyncWrite + Unpin> Io for T {}

/// A connection on which the test writes each byte itself. Dropping it closes the socket.
struct Wire {
    io: Box<dyn Io>,
    runtime: Runtime,
}

impl Listeners {
    /// A put times out after 7 s. Only such a put is logged as slow, also on a busy machine.
    fn start() -> anyhow::Result<Self> {
        let mut scene = Scene::start(&quorate().with(&["--warning-unary-request-duration=6s"]))?;
        let files = TlsFiles::new()?;
        let tls_port = Ports::free()?.client;
        let flags = [
            format!(
                "--listen-client-urls={},https://127.0.0.1:{tls_port},unix://{}",
                scene.follower().url(),
                scene.follower().folder().join("socket").display()
            ),
            format!("--quorate-client-bytes={SMALL_BUDGET}"),
            format!("--cert-file={}", files.path("cert-file").display()),
            format!("--key-file={}", files.path("key-file").display()),
        ];
        scene.cluster.kill(scene.follower)?;
        scene.cluster.respawn_with(scene.follower, &flags.each_ref().map(String::as_str))?;
        scene.cluster.wait_healthy(scene.follower)?;
        Ok(Self { scene, tls_port, _files: files })
    }

    fn connect(&self, transport: Transport) -> anyhow::Result<Wire> {
        let follower = self.scene.follower();
        let runtime = runtime()?;
        let io = runtime.block_on(async {
            let io: Box<dyn Io> = match transport {
                Transport::Plaintext => Box::new(connect_tcp(follower.address().port()).await?),
                Transport::Tls => {
                    let socket = connect_tcp(self.tls_port).await?;
                    Box::new(tls::CLIENT.handshake("localhost", socket).await?)
                }
                Transport::Unix => {
                    Box::new(UnixStream::connect(follower.folder().join("socket")).await?)
                }
            };
            anyhow::Ok(io)
        })?;
        Ok(Wire { io, runtime })
    }

    /// Opens a connection that the member has answered once, so that it is idle and has nothing unread.
    fn open(&self, transport: Transport, departure: Departure) -> anyhow::Result<Wire> {
        let mut wire = self.connect(transport)?;
        match departure {
            Departure::Http1 | Departure::PipelinedHttp1 => {
                wire.send(b"GET /version HTTP/1.1\r\nHost: x\r\n\r\n")?;
                wire.read_through(b"}")?;
            }
            Departure::Http2 | Departure::Http2Reset => wire.begin_http2()?,
            Departure::WebSocket | Departure::WebSocketClose => {
                wire.send(
                    b"GET /v3/kv/put HTTP/1.1\r\nHost: x\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
                      Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n",
                )?;
                ensure!(wire.read_through(b"\r\n\r\n")?.starts_with("HTTP/1.1 101"));
            }
        }
        Ok(wire)
    }

    /// Runs `meanwhile` while no thread of the follower runs.
    fn freeze<T>(&self, meanwhile: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<T> {
        let follower = self.scene.follower();
        follower.pause()?;
        until("all threads have stopped", || {
            for task in std::fs::read_dir(format!("/proc/{}/task", follower.pid()))? {
                if !std::fs::read_to_string(task?.path().join("stat"))?.contains(") T ") {
                    return Ok(false);
                }
            }
            Ok(true)
        })?;
        let result = meanwhile();
        follower.resume()?;
        result
    }

    /// Waits until the follower has closed all connections, and has sent all commands that it still wants to send.
    fn settle(&self) -> Outcome {
        until("only the scrape is connected", || {
            Ok(self.scene.follower().metric("quorate_client_connections")? <= 1.0)
        })?;
        self.scene.heal()
    }

    fn wait_pending(&self, is_expected: impl Fn(f64) -> bool) -> Outcome {
        until("the number of held puts", || Ok(is_expected(self.scene.follower().metric(PENDING)?)))
    }

    /// Waits until the follower holds no put, and checks that no timeout was the reason.
    fn wait_dropped(&self) -> Outcome {
        self.wait_pending(|puts| puts == 0.0)?;
        ensure!(!self.scene.follower().log().contains("slow request"), "a put has only timed out");
        Ok(())
    }

    /// Checks that no key begins with `old`.
    fn check_no_old_keys(&self) -> Outcome {
        let keys = Vec::from_iter(old_keys(&self.scene.client)?.into_iter().map(|(key, _)| key));
        ensure!(keys.is_empty(), "abandoned puts were applied: {keys:?}");
        Ok(())
    }
}

async fn connect_tcp(port: u16) -> anyhow::Result<TcpStream> {
    let socket = TcpStream::connect(("127.0.0.1", port)).await?;
    socket.set_nodelay(true)?;
    Ok(socket)
}

/// Returns the keys that begin with `old`, each with the length of its value.
fn old_keys(client: &Login) -> anyhow::Result<Vec<(String, usize)>> {
    let range =
        pb::RangeRequest { key: "old".into(), range_end: "ole".into(), ..Default::default() };
    let reply: pb::RangeResponse = client.call("KV/Range", range)?;
    let decode = |row| {
        let row = quorate_proto::mvccpb::KeyValue::decode(row)?;
        Ok((String::from_utf8(row.key.to_vec())?, row.value.len()))
    };
    reply.kvs.into_iter().map(decode).collect()
}

impl Wire {
    fn run<T>(
        &mut self,
        work: impl AsyncFnOnce(&mut Box<dyn Io>) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        self.runtime.block_on(async { tokio::time::timeout(DEADLINE, work(&mut self.io)).await? })
    }

    fn send(&mut self, bytes: &[u8]) -> Outcome {
        self.run(async |io| {
            io.write_all(bytes).await?;
            Ok(io.flush().await?)
        })
    }

    fn half_close(&mut self) -> Outcome {
        self.run(async |io| Ok(io.shutdown().await?))
    }

    /// Reads up to the first occurrence of `end`.
    fn read_through(&mut self, end: &[u8]) -> anyhow::Result<String> {
        self.run(async |io| {
            let mut read = Vec::new();
            while !read.ends_with(end) {
                read.push(io.read_u8().await?);
            }
            Ok(String::from_utf8_lossy(&read).into_owned())
        })
    }

    fn begin_http2(&mut self) -> Outcome {
        self.send(
            &[b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", &frame(SETTINGS, 0, 0, b"")[..]].concat(),
        )?;
        self.wait_frame(SETTINGS, 0, 0)?;
        self.send(&frame(SETTINGS, ACK, 0, b""))?;
        self.ping()
    }

    /// Waits until the member has read all frames so far, and this client has read all that the member sent before.
    fn ping(&mut self) -> Outcome {
        self.send(&frame(PING, 0, 0, &[0; 8]))?;
        self.wait_frame(PING, ACK, 0)
    }

    fn wait_frame(&mut self, kind: u8, flags: u8, stream: u32) -> Outcome {
        self.run(async |io| read_through_frame(io, kind, flags, stream).await)
    }

    /// Sends more than the member reads, until the member has sent a ping. That leaves nothing unread in this socket,
    /// which would turn a close into a reset.
    fn send_until_probed(&mut self, bytes: &[u8]) -> Outcome {
        self.run(async |io| {
            let (mut reader, mut writer) = tokio::io::split(io);
            tokio::select! {
                probed = read_through_frame(&mut reader, PING, 0, 0) => probed,
                sent = writer.write_all(bytes) => bail!("the sending has ended: {sent:?}"),
            }
        })
    }
}

async fn read_through_frame(
    io: &mut (impl AsyncRead + Unpin),
    kind: u8,
    flags: u8,
    stream: u32,
) -> Outcome {
    loop {
        let mut head = [0; 9];
        io.read_exact(&mut head).await?;
        let [a, b, c, found_kind, found_flags, found_stream @ ..] = head;
        io.read_exact(&mut vec![0; u32::from_be_bytes([0, a, b, c]) as usize]).await?;
        if (found_kind, found_flags, u32::from_be_bytes(found_stream)) == (kind, flags, stream) {
            return Ok(());
        }
    }
}

pub(crate) fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let [_, len @ ..] = u32::try_from(payload.len()).expect("frames are short").to_be_bytes();
    [&len[..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Returns the frame that begins a call of a method such as `KV/Put`.
pub(crate) fn call_head(stream: u32, method: &str) -> Vec<u8> {
    call_head_with(stream, method, b"")
}

/// As [`call_head`], with further fields in HPACK.
pub(crate) fn call_head_with(stream: u32, method: &str, fields: &[u8]) -> Vec<u8> {
    let path = format!("/etcdserverpb.{method}");
    let start = [0x83, 0x86, 0x04, u8::try_from(path.len()).expect("paths are short")];
    let rest = b"\x01\x01x\x0f\x2b\x09grpc-go/1\x0f\x10\x10application/grpc\0\x02te\x08trailers";
    frame(HEADERS, END_HEADERS, stream, &[&start, path.as_bytes(), rest, fields].concat())
}

pub(crate) fn grpc_message(message: &impl prost::Message) -> Vec<u8> {
    let len = u32::try_from(message.encoded_len()).expect("messages are short");
    [&[0][..], &len.to_be_bytes(), &message.encode_to_vec()].concat()
}

/// Returns the frames of a put by gRPC.
fn grpc_put(stream: u32, key: &str, value_bytes: usize) -> Vec<u8> {
    let value = vec![b'v'; value_bytes].into();
    let put = pb::PutRequest { key: key.to_owned().into(), value, ..Default::default() };
    let message = grpc_message(&put);
    let mut frames = call_head(stream, "KV/Put");
    let mut pieces = message.chunks(16 << 10).peekable();
    while let Some(piece) = pieces.next() {
        let flags = if pieces.peek().is_none() { END_STREAM } else { 0 };
        frames.extend(frame(DATA, flags, stream, piece));
    }
    frames
}

/// Returns the streams of the calls with these numbers.
fn streams(calls: Range<u32>) -> impl Iterator<Item = u32> {
    calls.map(|number| 2 * number + 1)
}

/// Returns the frames of puts of 1 MB, each for the key `PREFIX/STREAM`.
fn bulk_puts(prefix: &str, calls: Range<u32>) -> Vec<u8> {
    let put = |stream| grpc_put(stream, &format!("{prefix}/{stream}"), VALUE_BYTES);
    Vec::from_iter(streams(calls).map(put)).concat()
}

pub(crate) fn cancel(stream: u32) -> Vec<u8> {
    const CANCEL: u32 = 8;
    frame(RST_STREAM, 0, stream, &CANCEL.to_be_bytes())
}

fn json_of(key: &str) -> String {
    format!(r#"{{"key":"{}"}}"#, BASE64_STANDARD.encode(key))
}

fn post(route: &str, json: &str) -> Vec<u8> {
    let head = format!("POST /v3/{route} HTTP/1.1\r\nHost: x\r\nContent-Length: {}", json.len());
    format!("{head}\r\n\r\n{json}").into_bytes()
}

/// Returns a short frame whose mask changes nothing.
fn websocket_frame(kind: u8, payload: &str) -> Vec<u8> {
    let len = u8::try_from(payload.len()).expect("frames are short");
    [&[kind, 0x80 | len, 0, 0, 0, 0][..], payload.as_bytes()].concat()
}

impl Departure {
    /// Returns the put, with the cancellation if it needs no close.
    fn bytes(self, key: &str) -> Vec<u8> {
        let json = json_of(key);
        match self {
            Self::Http1 => post("kv/put", &json),
            Self::PipelinedHttp1 => {
                [post("kv/put", &json), post("kv/range", &json_of(&"k".repeat(25_000)))].concat()
            }
            Self::Http2 => grpc_put(1, key, 1),
            Self::Http2Reset => [grpc_put(1, key, 1), cancel(1)].concat(),
            Self::WebSocket => websocket_frame(WEBSOCKET_TEXT, &json),
            Self::WebSocketClose => {
                [websocket_frame(WEBSOCKET_TEXT, &json), websocket_frame(WEBSOCKET_CLOSE, "")]
                    .concat()
            }
        }
    }

    fn keeps_connection(self) -> bool {
        matches!(self, Self::Http2Reset | Self::WebSocketClose)
    }
}

#[test]
fn nine_large_puts_of_closed_connection_do_not_follow_newer_ones() -> Outcome {
    for program in [Some(quorate()), crate::etcd()].into_iter().flatten() {
        overwrite_closed_puts(&program).context(program.name())?;
    }
    Ok(())
}

fn overwrite_closed_puts(program: &Program) -> Outcome {
    let scene = Scene::start(program)?;
    scene.cut_off()?;
    let runtime = runtime()?;
    runtime.block_on(async {
        let client = KvClient::new(connect_once(&scene.follower().url()).await?);
        let mut puts = JoinSet::new();
        for number in 0..9 {
            let mut client = client.clone();
            puts.spawn(async move { client.put(large_put(&format!("old/{number}"))).await });
        }
        let ended = tokio::time::timeout(Duration::from_secs(2), puts.join_next()).await;
        ensure!(ended.is_err(), "a put has ended without a leader: {ended:?}");
        // The end of the runtime closes the connection, without a cancellation.
        puts.detach_all();
        Ok(())
    })?;
    drop(runtime);
    (0..9).try_for_each(|number| scene.client.put(&format!("old/{number}"), "new"))?;
    scene.heal()?;
    let keys = old_keys(&scene.client)?;
    ensure!(keys.iter().all(|(_, value_bytes)| *value_bytes == "new".len()), "{keys:?}");
    Ok(())
}

fn large_put(key: &str) -> pb::PutRequest {
    let value = vec![b'v'; VALUE_BYTES].into();
    pb::PutRequest { key: key.to_owned().into(), value, prev_kv: true, ..Default::default() }
}

/// With nine puts, the member has read all bytes. With 60, the client ignores its window of 12 MiB, so the member stops
/// reading, and the close waits behind the puts in the client's kernel.
#[test]
fn close_of_bulk_writer_drops_its_puts() -> Outcome {
    const RECEIVED: &str = "etcd_network_client_grpc_received_bytes_total";
    let listeners = Listeners::start()?;
    let follower = listeners.scene.follower();
    listeners.scene.cut_off()?;
    for transport in TRANSPORTS {
        for count in [9, 60] {
            let case = format!("old/{transport:?}/{count}");
            let [first, rest] = [0..9, 9..count].map(|calls| bulk_puts(&case, calls));
            let before = follower.metric(RECEIVED)?;
            let mut wire = listeners.open(transport, Departure::Http2)?;
            wire.send(&first)?;
            wire.ping()?;
            if !rest.is_empty() {
                wire.send_until_probed(&rest)?;
            }
            listeners.wait_pending(|puts| puts > 0.0)?;
            let received_bytes = follower.metric(RECEIVED)? - before;
            ensure!(received_bytes < 15e6, "{case}: the member has read {received_bytes} bytes");
            drop(wire);
            listeners.wait_dropped().context(case)?;
        }
    }
    listeners.settle()?;
    listeners.check_no_old_keys()
}

#[test]
fn client_without_window_can_still_give_up_its_puts() -> Outcome {
    let listeners = Listeners::start()?;
    listeners.scene.cut_off()?;
    let address = listeners.scene.follower().address().into();
    let mut open = Vec::new();
    for keeps_connection in [false, true] {
        let mut client = WindowClient::connect(&address, WIDE_WINDOW_BYTES)?;
        for number in 0..15 {
            client.put(&format!("old/{number}"), VALUE_BYTES);
            client.write_all()?;
        }
        ensure!(client.window_bytes == 0, "the puts must exceed the window");
        listeners.wait_pending(|puts| puts > 0.0)?;
        if keeps_connection {
            client.cancel_all();
            client.write_all()?;
            open.push(client);
        } else {
            drop(client);
        }
        listeners.wait_dropped()?;
    }
    listeners.scene.heal()?;
    listeners.check_no_old_keys()
}

#[test]
fn cancellations_reach_a_paused_connection() -> Outcome {
    let listeners = Listeners::start()?;
    listeners.scene.cut_off()?;
    // Unfinished puts make the budget short, so that the member pauses each connection whose writes wait.
    let mut ballast = listeners.open(Transport::Plaintext, Departure::Http2)?;
    for stream in streams(0..30) {
        ballast.send(&call_head(stream, "KV/Put"))?;
        ballast.send(&frame(DATA, 0, stream, b"\0\0\x10\0\0\x0a"))?;
    }
    ballast.ping()?;
    let mut wires = Vec::new();
    for transport in TRANSPORTS {
        let mut wire = listeners.open(transport, Departure::Http2Reset)?;
        wire.send(&bulk_puts(&format!("old/{transport:?}"), 0..9))?;
        wire.ping()?;
        listeners.wait_pending(|puts| puts > 0.0)?;
        wire.send(&Vec::from_iter(streams(0..9).flat_map(cancel)))?;
        listeners.wait_dropped().with_context(|| format!("{transport:?}"))?;
        wires.push(wire);
    }
    listeners.scene.heal()?;
    for mut wire in wires {
        wire.send(&grpc_put(19, "new", 1))?;
        wire.wait_frame(DATA, 0, 19)?;
    }
    listeners.check_no_old_keys()
}

#[test]
fn each_way_to_leave_drops_a_put_that_waits_for_a_leader() -> Outcome {
    let listeners = Listeners::start()?;
    listeners.scene.cut_off()?;
    for transport in TRANSPORTS {
        for departure in DEPARTURES.into_iter().filter(|departure| !departure.keeps_connection()) {
            let case = format!("old/{transport:?}/{departure:?}");
            let mut wire = listeners.open(transport, departure)?;
            wire.send(&departure.bytes(&case))?;
            listeners.wait_pending(|puts| puts == 1.0)?;
            drop(wire);
            listeners.wait_dropped().context(case)?;
        }
    }
    listeners.settle()?;
    listeners.check_no_old_keys()
}

#[test]
fn cancellation_that_arrives_with_its_put_is_noticed() -> Outcome {
    let listeners = Listeners::start()?;
    for transport in TRANSPORTS {
        for departure in DEPARTURES {
            let mut wire = listeners.open(transport, departure)?;
            let open = listeners.freeze(|| {
                wire.send(&departure.bytes(&format!("old/{transport:?}/{departure:?}")))?;
                Ok(departure.keeps_connection().then_some(wire))
            })?;
            match (departure, open) {
                (Departure::Http2Reset, Some(mut wire)) => {
                    wire.send(&grpc_put(3, "new", 1))?;
                    wire.wait_frame(DATA, 0, 3)?;
                }
                (_, Some(mut wire)) => drop(wire.read_through(&[WEBSOCKET_CLOSE])?),
                (_, None) => {}
            }
            listeners.settle()?;
        }
    }
    listeners.check_no_old_keys()
}

#[test]
fn unlock_at_frozen_member_does_not_release_the_next_lock() -> Outcome {
    let listeners = Listeners::start()?;
    let client = &listeners.scene.client;
    client.send("v3lockpb.Lock/Lock", lock())?;
    for transport in TRANSPORTS {
        let mut wire = listeners.connect(transport)?;
        listeners.freeze(|| {
            wire.send(&post("lock/unlock", &json_of(LOCK_KEY)))?;
            drop(wire);
            client.send("v3lockpb.Lock/Unlock", unlock())?;
            client.send("v3lockpb.Lock/Lock", lock())
        })?;
        listeners.settle()?;
        ensure!(listeners.scene.get(LOCK_KEY)?.is_some(), "{transport:?}: the lock is lost");
    }
    Ok(())
}

#[test]
fn half_close_that_arrives_with_its_puts_is_served() -> Outcome {
    let listeners = Listeners::start()?;
    for transport in TRANSPORTS {
        let mut wire = listeners.connect(transport)?;
        listeners.freeze(|| {
            wire.send(&post("kv/put", &json_of("new")).repeat(2))?;
            wire.half_close()
        })?;
        for _ in 0..2 {
            let response = wire.read_through(b"}}")?;
            ensure!(response.starts_with("HTTP/1.1 200 OK\r\n"), "{transport:?}: {response}");
        }
    }
    Ok(())
}

/// The puts wait during the election. Afterwards, the previous values in the responses fill the client's socket.
#[test]
fn bulk_writer_gets_through_an_election() -> Outcome {
    for count in [9, 60] {
        let scene = Scene::start(&quorate())?;
        runtime()?.block_on(async {
            let client = KvClient::new(connect_once(&scene.follower().url()).await?);
            scene.cluster[scene.leader].pause()?;
            let mut puts = JoinSet::new();
            for _ in 0..count {
                let mut client = client.clone();
                puts.spawn(async move { client.put(large_put("k")).await.map(drop) });
            }
            let replies = tokio::time::timeout(START_DEADLINE, puts.join_all()).await?;
            anyhow::Ok(replies.into_iter().collect::<Result<(), _>>()?)
        })?;
    }
    Ok(())
}
