//! Callers without any credential, who try to make a member hold memory or slots, and clients that must not notice.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use flate2::Compression;
use flate2::write::GzEncoder;
use prost::Message as _;
use quorate_harness::load::connect;
use quorate_harness::login::Login;
use quorate_harness::process::usage::peak_resident_bytes;
use quorate_harness::process::{Ports, Program, Server, get_plain};
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::watch_client::WatchClient;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use tokio_stream::StreamExt as _;

use crate::api::gzip::framed;
use crate::{Outcome, quorate, runtime};

const MIB: usize = 1 << 20;
const BUDGET_BYTES: usize = 16 * MIB;
/// Four listeners have a budget each, and the allocator keeps freed pages for some seconds.
const GROWTH_BYTES_MAX: u64 = 10 * BUDGET_BYTES as u64;
const DEADLINE: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(20);

/// The preface of HTTP/2, with empty settings.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
/// The end of a WINDOW_UPDATE's head for a whole connection.
const WINDOW_UPDATE: &[u8] = b"\x04\x08\0\0\0\0\0";
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;
const WINDOW: u8 = 8;
const CONTINUATION: u8 = 9;
const UNKNOWN: u8 = 0xee;
const ACK: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const FRAME_BYTES: usize = 16 << 10;
/// One byte of HPACK that stands for a whole header.
const INDEXED: u8 = 0x90;

const TXN: &str = "/etcdserverpb.KV/Txn";
const WATCH: &str = "/etcdserverpb.Watch/Watch";
const REFLECTION: &str = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo";
pub(crate) const GZIP: &[u8] = b"\0\x0dgrpc-encoding\x04gzip";

/// The bytes of one HTTP/2 connection.
struct Script {
    bytes: Vec<u8>,
    stream: u32,
}

impl Script {
    fn new() -> Self {
        let mut script = Self { bytes: PREFACE.into(), stream: 0 };
        // The member's window for streams applies only after this acknowledgement.
        script.frame(SETTINGS, ACK, b"");
        script
    }

    /// Begins a connection whose streams have no window, so that the member can send no reply.
    fn deaf() -> Self {
        let mut script = Self::new();
        script.frame(SETTINGS, 0, b"\0\x04\0\0\0\0");
        script
    }

    fn frame(&mut self, kind: u8, flags: u8, payload: &[u8]) {
        let [_, len @ ..] = (payload.len() as u32).to_be_bytes();
        self.bytes.extend([&len[..], &[kind, flags], &self.stream.to_be_bytes(), payload].concat());
    }

    /// Opens the next stream. `method` is an index of HPACK's static table.
    fn head(&mut self, method: u8, path: &str, fields: &[u8], flags: u8) {
        self.stream += 1 + self.stream % 2;
        let start = [method, 0x86, 0x01, 0x01, b'x', 0x04, path.len() as u8];
        let block = [&start, path.as_bytes(), fields].concat();
        let frames = block.len().div_ceil(FRAME_BYTES);
        for (at, part) in block.chunks(FRAME_BYTES).enumerate() {
            let end = if at + 1 == frames { flags & END_HEADERS } else { 0 };
            match at {
                0 => self.frame(HEADERS, flags & END_STREAM | end, part),
                _ => self.frame(CONTINUATION, end, part),
            }
        }
    }

    fn call(&mut self, path: &str, fields: &[u8], body: &[u8]) {
        self.head(0x83, path, &[b"\x0f\x10\x10application/grpc", fields].concat(), END_HEADERS);
        body.chunks(FRAME_BYTES).for_each(|part| self.frame(DATA, 0, part));
    }

    fn end(&mut self) {
        self.frame(DATA, END_STREAM, b"");
    }

    fn repeat(mut self, times: usize, mut step: impl FnMut(&mut Self)) -> Vec<u8> {
        (0..times).for_each(|_| step(&mut self));
        self.bytes
    }
}

pub(crate) fn gzipped(message: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(message).expect("a vector takes all bytes");
    framed(true, &encoder.finish().expect("a vector takes all bytes"))
}

/// Returns a header with a value of about 128 KiB.
fn long_header(name: &str) -> Vec<u8> {
    let value = vec![b'v'; (1 << 17) + 127];
    [&[0, name.len() as u8], name.as_bytes(), b"\x7f\x80\x80\x08", &value].concat()
}

fn watch(key: Vec<u8>) -> pb::WatchRequest {
    let create = pb::WatchCreateRequest { key: key.into(), ..Default::default() };
    pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

#[derive(Clone, Copy)]
enum Port {
    Client,
    Http,
    Metrics,
    Peer,
}

/// The sign that the member has dealt with an input.
enum End {
    /// The member has closed so many connections.
    Closed(usize),
    /// The member has refused so many more transactions as invalid.
    RefusedTxns(f64),
}

/// A description, the port, the number of connections, the bytes of each, and the end.
type Input = (&'static str, Port, usize, Vec<u8>, End);

fn inputs_before_a_request() -> Vec<Input> {
    let headers = |bytes: usize, flags| {
        Script::new().repeat(1, |it| it.head(0x82, "/livez", &vec![INDEXED; bytes], flags))
    };
    let http1 = [&b"GET /livez HTTP/1.1\r\nx: "[..], &[b'v'; 400_000]].concat();
    vec![
        ("idle connections", Port::Metrics, 600, Vec::new(), End::Closed(100)),
        ("silent connections", Port::Client, 4500, Vec::new(), End::Closed(300)),
        ("idle HTTP/2", Port::Client, 1500, Script::new().bytes, End::Closed(500)),
        ("unfinished headers", Port::Metrics, 3, headers(1_200_000, 0), End::Closed(3)),
        ("unfinished headers", Port::Client, 3, headers(1_200_000, 0), End::Closed(3)),
        ("small unfinished headers", Port::Client, 200, headers(16_000, 0), End::Closed(190)),
        ("unfinished HTTP/1", Port::Http, 400, http1.clone(), End::Closed(300)),
        ("unfinished HTTP/1", Port::Metrics, 100, http1, End::Closed(70)),
    ]
}

fn inputs_that_wait() -> Vec<Input> {
    let get = |path, times| Script::deaf().repeat(times, |it| it.head(0x82, path, b"", 5));
    let calls = |times, path, fields: &[u8], body: &[u8]| {
        Script::deaf().repeat(times, |it| it.call(path, fields, body))
    };
    let watch_k = framed(false, &watch(b"k".into()).encode_to_vec());
    // The replies to these requests stop the stream, so it reads no further.
    let stalled = || {
        let mut script = Script::deaf();
        script.call(REFLECTION, b"", &framed(false, b"\x3a\0").repeat(2000));
        script
    };
    let unread = |filler: &[u8]| {
        stalled().repeat(4000, |it| {
            it.frame(DATA, 0, b"\0");
            it.frame(UNKNOWN, 0, filler);
        })
    };
    let trailers = stalled().repeat(1, |it| it.frame(HEADERS, 5, &[INDEXED; 16_000]));
    let pongs = Script::deaf().repeat(100, |it| {
        it.call("/quoratepb.Peer/Ping", b"", &framed(false, b""));
        it.end();
    });
    let (token, start) = (long_header("token"), &framed(false, &[0; 60_000])[..59_000]);
    vec![
        ("unread metrics", Port::Metrics, 1, get("/metrics", 3000), End::Closed(1)),
        ("unread metrics", Port::Client, 1, get("/metrics", 3000), End::Closed(1)),
        ("unread probes", Port::Metrics, 450, get("/livez", 6), End::Closed(100)),
        ("unread errors", Port::Http, 20, get("/v3/nothing", 3000), End::Closed(20)),
        ("many headers", Port::Client, 1, calls(200, TXN, &[INDEXED; 16_000], b""), End::Closed(1)),
        ("long tokens", Port::Client, 1, calls(200, WATCH, &token, &watch_k), End::Closed(1)),
        ("reflection", Port::Client, 1, calls(4000, REFLECTION, b"", b""), End::Closed(1)),
        ("unread frames", Port::Client, 40, unread(b""), End::Closed(20)),
        ("scattered frames", Port::Client, 1, unread(&[0; 8000]), End::Closed(1)),
        ("unread trailers", Port::Client, 100, trailers, End::Closed(80)),
        ("unread pongs", Port::Peer, 40, pongs, End::Closed(20)),
        ("pings", Port::Peer, 3, calls(200, "/quoratepb.Peer/Ping", b"", start), End::Closed(3)),
    ]
}

fn inputs_that_grow() -> Vec<Input> {
    let whole = |times, path, fields: &[u8], body: &[u8]| {
        Script::deaf().repeat(times, |it| {
            it.call(path, fields, body);
            it.end();
        })
    };
    let operations = b"\x12\0".repeat(500_000);
    let nested = |number: u32, inner: &[u8]| {
        let mut message = Vec::new();
        prost::encoding::bytes::encode(number, &inner.to_vec(), &mut message);
        message
    };
    let compares = nested(2, &nested(4, &b"\x0a\0".repeat(500_000)));
    let json = format!("{{\"success\":[{}{{}}]}}", "{},".repeat(500_000));
    let post = format!("POST /v3/kv/txn HTTP/1.1\r\nContent-Length: {}\r\n\r\n{json}", json.len());
    let urls = gzipped(&b"\x0a\0".repeat(1_000_000));
    let name = gzipped(&nested(1, &[b'n'; MIB]));
    let padded = gzipped(&nested(9, &[0; MIB]));
    let add = "/etcdserverpb.Cluster/MemberAdd";
    let renewals = "/etcdserverpb.Lease/LeaseKeepAlive";
    let health = "/grpc.health.v1.Health/Watch";
    let refused = End::RefusedTxns;
    vec![
        ("operations", Port::Client, 1, whole(3, TXN, GZIP, &gzipped(&operations)), refused(3.0)),
        ("compares", Port::Client, 1, whole(3, TXN, b"", &framed(false, &compares)), refused(3.0)),
        ("operations in JSON", Port::Http, 1, post.into(), refused(1.0)),
        ("peer URLs", Port::Client, 1, whole(1, add, GZIP, &urls), End::Closed(1)),
        ("long names", Port::Client, 1, whole(100, health, GZIP, &name), End::Closed(1)),
        ("padded renewals", Port::Client, 1, whole(100, renewals, GZIP, &padded), End::Closed(1)),
    ]
}

fn capped() -> Program {
    let wrapper = vec!["prlimit".to_owned(), format!("--data={}", 512 * MIB)];
    let budget = format!("--quorate-client-bytes={BUDGET_BYTES}");
    quorate().patient().with(&[&budget, "--bcrypt-cost=4"]).wrapped(wrapper)
}

struct Stranger {
    socket: TcpStream,
    received: Vec<u8>,
}

impl Stranger {
    /// Connects. With HTTP/2, waits for the member's window, which later frames must not exceed.
    fn connect(address: SocketAddr, is_http2: bool) -> anyhow::Result<Self> {
        let mut socket = TcpStream::connect(address)?;
        socket.set_read_timeout(Some(DEADLINE))?;
        socket.set_write_timeout(Some(DEADLINE))?;
        let mut received = Vec::new();
        if is_http2 {
            socket.write_all(PREFACE)?;
            while !received.windows(WINDOW_UPDATE.len()).any(|it| it == WINDOW_UPDATE) {
                let mut piece = [0; 100];
                let len = socket.read(&mut piece)?;
                ensure!(len > 0, "the member has closed a new connection");
                received.extend(&piece[..len]);
            }
        }
        Ok(Self { socket, received })
    }

    fn is_closed(&mut self) -> bool {
        let read = self.socket.read_to_end(&mut self.received);
        !read.is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    }

    /// Returns whether h2 has ended the connection. Such an input would not test the member's own limits.
    fn broke_protocol(&self) -> bool {
        let mut frames = &self.received[..];
        while let [0, a, b, kind, ..] = *frames {
            if kind == GOAWAY {
                return true;
            }
            frames = frames.get(9 + usize::from(u16::from_be_bytes([a, b]))..).unwrap_or_default();
        }
        false
    }
}

/// Returns how many calls of a method have ended with a code.
fn handled(metrics: SocketAddr, method: &str, code: &str) -> anyhow::Result<f64> {
    let (_, page) = get_plain(metrics, "/metrics", DEADLINE)?;
    let labels =
        format!("grpc_server_handled_total{{grpc_code=\"{code}\",grpc_method=\"{method}\"");
    let line = page.lines().find(|line| line.starts_with(&labels));
    Ok(line.and_then(|line| line.rsplit(' ').next()).unwrap_or("0").parse()?)
}

/// Sends `bytes` on each of many connections, and returns the connections once the input has its end.
fn send(
    metrics: SocketAddr,
    address: SocketAddr,
    (count, bytes): (usize, &[u8]),
    end: &End,
) -> anyhow::Result<Vec<Stranger>> {
    let refused_txns = || handled(metrics, "Txn", "InvalidArgument");
    let before = refused_txns()?;
    let frames = bytes.strip_prefix(PREFACE);
    let connect = |_| Stranger::connect(address, frames.is_some());
    let mut strangers = (0..count).map(connect).collect::<anyhow::Result<Vec<_>>>()?;
    for Stranger { socket, .. } in &mut strangers {
        // Fails if the member closes the connection first.
        let _ = socket.write_all(frames.unwrap_or(bytes));
        socket.set_nonblocking(true)?;
    }
    let deadline = Instant::now() + DEADLINE / 3;
    loop {
        let closed = strangers.iter_mut().map(Stranger::is_closed).filter(|is| *is).count();
        ensure!(!strangers.iter().any(Stranger::broke_protocol), "the input is invalid HTTP/2");
        let has_ended = match end {
            End::Closed(count) => closed >= *count,
            End::RefusedTxns(count) => refused_txns()? >= before + count,
        };
        if has_ended {
            return Ok(strangers);
        }
        ensure!(Instant::now() < deadline, "only {closed} connections are closed");
        std::thread::sleep(POLL);
    }
}

/// Writes, watches and probes until `is_done`. The watch shows that the client never had to reconnect.
fn work(client: &Login, metrics: SocketAddr, is_done: &AtomicBool) -> Outcome {
    let mut events = client.open::<pb::WatchResponse>("Watch/Watch", watch(b"shop/k".into()))?;
    ensure!(client.next(&mut events)?.created);
    while !is_done.load(Relaxed) {
        let began = Instant::now();
        client.put("shop/k", "v").context("put")?;
        ensure!(client.next(&mut events).context("watch")?.events.len() == 1);
        ensure!(began.elapsed() < DEADLINE, "the put or its event has stalled");
        // A flood of connections may evict a probe that this busy machine has delayed. A kubelet tries three times too.
        let probe = || get_plain(metrics, "/livez", DEADLINE / 6);
        let (status, _) = probe().or_else(|_| probe()).or_else(|_| probe()).context("/livez")?;
        ensure!(status == 200, "/livez: {status}");
        std::thread::sleep(POLL);
    }
    Ok(())
}

#[cfg_attr(long, test)]
fn strangers_stop_neither_member_nor_client() -> Outcome {
    let ports = Ports::free()?;
    let [http, metrics] = [ports.client, ports.peer].map(|port| ([127, 0, 0, 1], port).into());
    let listeners = [
        format!("--listen-client-http-urls=http://{http}"),
        format!("--listen-metrics-urls=http://{metrics}"),
    ];
    let program = capped().with(&[&listeners[0], &listeners[1]]);
    let mut server = Server::spawn(&program, Ports::free()?)?;
    server.wait_log("ready to serve client requests", DEADLINE)?;
    Login::secure(&server.url())?;
    let mut client = Login::of("shop", &server.url())?;
    // One watch lasts for the whole test, which takes minutes on a busy machine.
    client.timeout = 10 * DEADLINE;
    let token = client.token.clone();
    let client_at = |url: &str| {
        let mut client = Login::anonymous(url)?;
        client.token.clone_from(&token);
        anyhow::Ok(client)
    };
    let peer = server.peer_url().trim_start_matches("http://").parse()?;
    let peak_before = peak_resident_bytes(server.pid())?;

    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let working = scope.spawn(|| work(&client, metrics, &is_done));
        let inputs = [inputs_before_a_request(), inputs_that_wait(), inputs_that_grow()];
        let sent = inputs.into_iter().flatten().try_for_each(|(name, port, count, bytes, end)| {
            let address = [server.address(), http, metrics, peer][port as usize];
            let _open = send(metrics, address, (count, &bytes), &end).context(name)?;
            // A scraper and a new client get in while the strangers hold their connections.
            let (status, page) = get_plain(metrics, "/metrics", DEADLINE / 6).context(name)?;
            ensure!(status == 200 && page.contains("etcd_server_has_leader 1"), "{name}: {page}");
            client_at(&server.url())?.put("shop/new", "v").context(name)?;
            let growth = peak_resident_bytes(server.pid())?.saturating_sub(peak_before);
            println!("{name}: the peak has grown by {} MiB", growth >> 20);
            ensure!(growth < GROWTH_BYTES_MAX, "{name}: {} MiB more", growth >> 20);
            Ok(())
        });
        is_done.store(true, Relaxed);
        sent.and(working.join().expect("the client does not panic"))
    })
}

#[cfg_attr(long, test)]
fn burst_of_small_calls_fits_the_budget() -> Outcome {
    const CALLS: usize = 2000;
    let server = Server::start(&capped())?;
    let range = b"\x0a\x01k\x38\x01";
    for (done, fields, body) in [(0, &b""[..], framed(false, range)), (CALLS, GZIP, gzipped(range))]
    {
        let mut script = Script::new();
        script.frame(WINDOW, 0, &(1_u32 << 30).to_be_bytes());
        let bytes = script.repeat(CALLS, |it| {
            it.call("/etcdserverpb.KV/Range", fields, &body);
            it.end();
        });
        let mut client = Stranger::connect(server.address(), true)?;
        client.socket.write_all(&bytes[PREFACE.len()..])?;
        client.socket.set_nonblocking(true)?;
        let deadline = Instant::now() + DEADLINE;
        while handled(server.address(), "Range", "OK")? < (done + CALLS) as f64 {
            ensure!(!client.is_closed() && Instant::now() < deadline, "{}", server.log());
            std::thread::sleep(POLL);
        }
    }
    Ok(())
}

#[test]
fn watchers_count_against_the_budget() -> Outcome {
    let mut server = Server::start(&capped())?;
    runtime()?.block_on(async {
        for (count, key_bytes) in [(200_000, 8), (100, MIB)] {
            let key = move |number: usize| {
                let mut key = number.to_be_bytes().to_vec();
                key.resize(key_bytes, b'k');
                key
            };
            let requests = tokio_stream::iter((0..count).map(move |number| watch(key(number))));
            let mut client = WatchClient::new(connect(&server.url()).await?);
            let replies = client.watch(requests).await?.into_inner().take(count);
            let created = replies.take_while(Result::is_ok).fold(0, |count, _| count + 1).await;
            ensure!((1..count / 4).contains(&created), "{created} of {count} watchers");
        }
        anyhow::Ok(())
    })?;
    server.wait_log("closed a connection", DEADLINE)
}

#[test]
fn long_metadata_and_many_streams_fit_the_budget() -> Outcome {
    const STREAMS: usize = 1500;
    fn with_metadata<T>(message: T, bytes: usize) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        request.metadata_mut().insert("long", "v".repeat(bytes).parse().unwrap());
        request
    }
    let server = Server::start(&capped())?;
    runtime()?.block_on(async {
        let channel = connect(&server.url()).await?;
        let range = pb::RangeRequest { key: "k".into(), ..Default::default() };
        KvClient::new(channel).range(with_metadata(range, MIB)).await?;

        let channel = connect(&server.url()).await?;
        let mut opening = tokio::task::JoinSet::new();
        for stream in 0..STREAMS {
            let requests = tokio_stream::once(watch(b"k".into())).chain(tokio_stream::pending());
            let request = with_metadata(requests, if stream < 300 { 100_000 } else { 10 });
            let mut client = WatchClient::new(channel.clone());
            opening.spawn(async move {
                let mut events = client.watch(request).await?.into_inner();
                events.message().await.map(|_| events)
            });
        }
        let streams = opening.join_all().await.into_iter().collect::<Result<Vec<_>, _>>()?;
        ensure!(!server.log().contains("closed a connection"), "{}", server.log());
        ensure!(streams.len() as f64 == server.metric("etcd_debugging_mvcc_watch_stream_total")?);
        Ok(())
    })
}
