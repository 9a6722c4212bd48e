//! Calls that no gRPC library sends: malformed requests, silent clients, thousands of streams on one connection.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use h2::client::{ResponseFuture, SendRequest};
use h2::{Reason, SendStream};
use quorate_harness::process::{Kind, Server};
use tonic::Code;

use crate::{Outcome, on_both, quorate, runtime};

/// The longest time that one reply may take.
const DEADLINE: Duration = Duration::from_secs(30);

const RANGE: &str = "/etcdserverpb.KV/Range";
const STREAM: &str = "/etcdserverpb.KV/RangeStream";
const HEALTH: &str = "/grpc.health.v1.Health/Check";
const HEALTH_WATCH: &str = "/grpc.health.v1.Health/Watch";
const OBSERVE: &str = "/v3electionpb.Election/Observe";

/// A `RangeRequest` for the key `a` behind the five bytes that begin each message: a flag and the length.
const KEY_A: &[u8] = b"\0\0\0\0\x03\x0a\x01a";
const EMPTY: &[u8] = b"\0\0\0\0\0";
const CUT: &[u8] = b"\0\0\0\0\x03\x0a";
const COMPRESSED: &[u8] = b"\x01\0\0\0\x03\x0a\x01a";

type Headers = &'static [(&'static str, &'static str)];
const GRPC: (&str, &str) = ("content-type", "application/grpc");

/// A connection on which each stream is opened by hand.
struct Client {
    requests: SendRequest<Bytes>,
    authority: String,
}

/// The end of a call: HTTP status, gRPC code and its text.
#[derive(Debug, PartialEq)]
struct End {
    status: u16,
    code: Code,
    text: String,
}

impl Client {
    async fn open(server: &Server) -> anyhow::Result<Client> {
        Self::open_at(server.address().to_string()).await
    }

    async fn open_at(authority: String) -> anyhow::Result<Client> {
        let stream = tokio::net::TcpStream::connect(&authority).await?;
        let mut builder = h2::client::Builder::new();
        let (requests, connection) = builder
            .initial_max_send_streams(10_000)
            // Thousands of short messages may wait here until the test reads them.
            .data_frame_budget(usize::MAX)
            .handshake(stream)
            .await?;
        tokio::spawn(connection);
        Ok(Client { requests, authority })
    }

    /// Sends the head of a request. The caller sends the messages.
    async fn begin(
        &self,
        method: &str,
        path: &str,
        headers: Headers,
    ) -> anyhow::Result<(ResponseFuture, SendStream<Bytes>)> {
        let uri = format!("http://{}{path}", self.authority);
        let mut request = http::Request::builder().method(method).uri(uri).header("te", "trailers");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let mut requests = self.requests.clone().ready().await?;
        Ok(requests.send_request(request.body(())?, false)?)
    }

    async fn call(
        &self,
        (method, path): (&str, &str),
        headers: Headers,
        message: &'static [u8],
    ) -> anyhow::Result<End> {
        let (reply, mut send) = self.begin(method, path, headers).await?;
        send.send_data(Bytes::from_static(message), true)?;
        end_of(reply).await?.map_err(|reason| anyhow::anyhow!("reset: {reason}"))
    }
}

/// Waits for the end of a call. The inner error is the reason of a reset.
async fn end_of(reply: ResponseFuture) -> anyhow::Result<Result<End, Reason>> {
    // The deadline applies to each frame, because a long reply is slow on a busy machine.
    let progress = tokio::sync::Notify::new();
    let silence =
        async { while tokio::time::timeout(DEADLINE, progress.notified()).await.is_ok() {} };
    let read = async {
        let (head, mut body) = reply.await?.into_parts();
        while let Some(data) = body.data().await {
            let len = data?.len();
            body.flow_control().release_capacity(len)?;
            progress.notify_one();
        }
        Ok::<_, h2::Error>((head.status, body.trailers().await?.unwrap_or(head.headers)))
    };
    let read = tokio::select! {
        read = read => read,
        () = silence => anyhow::bail!("the call does not end"),
    };
    match read {
        Ok((status, trailers)) => {
            let end = tonic::Status::from_header_map(&trailers).context("no grpc-status")?;
            let (code, text) = (end.code(), end.message().to_owned());
            Ok(Ok(End { status: status.as_u16(), code, text }))
        }
        Err(error) => match error.reason() {
            Some(reason) if error.is_reset() => Ok(Err(reason)),
            _ => Err(error.into()),
        },
    }
}

/// Method, path, headers and message of a request, with the HTTP status and the code that etcd 3.7.3 answers.
type Malformed = (&'static str, &'static str, Headers, &'static [u8], u16, Code);
const MALFORMED: &[Malformed] = &[
    ("POST", RANGE, &[GRPC], KEY_A, 200, Code::Ok),
    ("POST", RANGE, &[("content-type", "application/grpc+proto")], KEY_A, 200, Code::Ok),
    ("POST", RANGE, &[GRPC], EMPTY, 200, Code::InvalidArgument),
    ("POST", RANGE, &[GRPC], CUT, 200, Code::Unknown),
    ("POST", RANGE, &[GRPC], COMPRESSED, 200, Code::Internal),
    ("POST", RANGE, &[GRPC, ("grpc-encoding", "identity")], KEY_A, 200, Code::Ok),
    ("POST", RANGE, &[GRPC, ("grpc-encoding", "foo")], KEY_A, 200, Code::Unimplemented),
    ("POST", RANGE, &[], KEY_A, 415, Code::InvalidArgument),
    ("POST", RANGE, &[("content-type", "application/json")], KEY_A, 415, Code::InvalidArgument),
    ("POST", RANGE, &[GRPC, ("grpc-timeout", "5")], KEY_A, 400, Code::Internal),
    ("POST", RANGE, &[GRPC, ("grpc-timeout", "5x")], KEY_A, 400, Code::Internal),
    ("POST", RANGE, &[GRPC, ("grpc-timeout", "-5S")], KEY_A, 400, Code::Internal),
    ("POST", RANGE, &[GRPC, ("grpc-timeout", "123456789S")], KEY_A, 400, Code::Internal),
    ("GET", RANGE, &[GRPC], EMPTY, 405, Code::Internal),
    ("GET", "/version", &[GRPC], EMPTY, 405, Code::Internal),
    ("POST", HEALTH, &[GRPC], EMPTY, 200, Code::Ok),
    ("POST", HEALTH, &[GRPC], KEY_A, 200, Code::NotFound),
    ("POST", "/grpc.health.v1.Health/List", &[GRPC], EMPTY, 200, Code::Ok),
    ("POST", "/etcdserverpb.KV/Range?x=1", &[GRPC], EMPTY, 200, Code::Unimplemented),
    ("POST", "/nope", &[GRPC], EMPTY, 200, Code::Unimplemented),
];

#[test]
fn malformed_calls_get_codes_of_etcd() -> Outcome {
    on_both(&[], |server| {
        runtime()?.block_on(async {
            for &(method, path, headers, message, status, code) in MALFORMED {
                let call = format!("{method} {path} {headers:?} {message:?}");
                let client = Client::open(server).await?;
                let end = client.call((method, path), headers, message).await;
                let end = end.with_context(|| call.clone())?;
                ensure!((end.status, end.code) == (status, code), "{call}: {end:?}");
            }
            Ok(())
        })
    })
}

/// Path, method, message and code of a call, and how much it adds to the counters `started`, `msg_received`,
/// `msg_sent` and `handled` of its method.
type Counted = (&'static str, &'static str, &'static [u8], Code, [u64; 4]);
const COUNTED: &[Counted] = &[
    (RANGE, "Range", KEY_A, Code::Ok, [1, 1, 1, 1]),
    (RANGE, "Range", EMPTY, Code::InvalidArgument, [1, 1, 1, 1]),
    (STREAM, "RangeStream", KEY_A, Code::Ok, [1, 1, 1, 1]),
    (STREAM, "RangeStream", EMPTY, Code::InvalidArgument, [1, 1, 0, 1]),
];

#[test]
fn calls_are_counted_as_by_etcd() -> Outcome {
    on_both(&[], |server| {
        runtime()?.block_on(async {
            let client = Client::open(server).await?;
            for &(path, method, message, code, expected) in COUNTED {
                let before = counts(server, method)?;
                let end = client.call(("POST", path), &[GRPC], message).await?;
                ensure!(end.code == code, "{path}: {end:?}");
                let after = counts(server, method)?;
                let added = ["started", "msg_received", "msg_sent", "handled"]
                    .map(|what| after.get(what).unwrap_or(&0) - before.get(what).unwrap_or(&0));
                ensure!(added == expected, "{path} {message:?}: {added:?}");
            }
            Ok(())
        })
    })
}

/// Returns the counters `grpc_server_<name>_total` of a method by name, the sum of all codes.
fn counts(server: &Server, method: &str) -> anyhow::Result<BTreeMap<String, u64>> {
    let (_, page) = server.get("/metrics")?;
    let mut counts = BTreeMap::new();
    for line in page.lines().filter(|line| line.contains(&format!("grpc_method=\"{method}\""))) {
        let name = line.split_once('{').and_then(|(name, _)| name.strip_prefix("grpc_server_"));
        let Some(name) = name.and_then(|name| name.strip_suffix("_total")) else { continue };
        let value = line.rsplit_once(' ').context("a counter without a value")?.1;
        *counts.entry(name.to_owned()).or_insert(0) += value.parse::<f64>()? as u64;
    }
    Ok(counts)
}

#[test]
fn silent_client_is_pinged_then_disconnected() -> Outcome {
    const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    const EMPTY_SETTINGS: &[u8] = &[0, 0, 0, 4, 0, 0, 0, 0, 0];
    const PING: u8 = 6;
    let flags = ["--grpc-keepalive-interval=1s", "--grpc-keepalive-timeout=1s"];
    on_both(&flags, |server| {
        let started = Instant::now();
        let mut stream = TcpStream::connect(server.address())?;
        stream.set_read_timeout(Some(DEADLINE))?;
        stream.write_all(PREFACE)?;
        stream.write_all(EMPTY_SETTINGS)?;
        let mut frames = Vec::new();
        stream.read_to_end(&mut frames).context("the connection stays open")?;
        ensure!(started.elapsed() > Duration::from_secs(1), "after {:?}", started.elapsed());
        let mut rest = frames.as_slice();
        let mut is_pinged = false;
        while let [a, b, c, kind, ..] = *rest {
            is_pinged |= kind == PING;
            let end = 9 + usize::try_from(u32::from_be_bytes([0, a, b, c]))?;
            rest = rest.get(end..).unwrap_or_default();
        }
        ensure!(is_pinged, "{frames:?}");
        Ok(())
    })
}

#[test]
fn stream_limit_is_announced() -> Outcome {
    let found = |server: &Server| {
        runtime()?.block_on(async {
            let client = Client::open(server).await?;
            // The server sends its settings before its first reply.
            client.call(("POST", HEALTH), &[GRPC], EMPTY).await?;
            anyhow::Ok(client.requests.current_max_send_streams())
        })
    };
    on_both(&["--max-concurrent-streams=7"], |server| {
        ensure!(found(server)? == 7, "{}", found(server)?);
        Ok(())
    })?;
    on_both(&[], |server| {
        ensure!(found(server)? >= 10_000, "{}", found(server)?);
        Ok(())
    })
}

/// The client sends neither the message nor the end of its requests.
#[test]
fn calls_end_at_their_deadlines() -> Outcome {
    const CALLS: &[(&str, Headers)] = &[
        (RANGE, &[GRPC, ("grpc-timeout", "300m")]),
        ("/etcdserverpb.KV/Put", &[GRPC, ("grpc-timeout", "0m")]),
        ("/etcdserverpb.Auth/AuthStatus", &[GRPC, ("grpc-timeout", "200000u")]),
        (OBSERVE, &[GRPC, ("grpc-timeout", "300m")]),
    ];
    on_both(&[], |server| {
        runtime()?.block_on(async {
            let client = Client::open(server).await?;
            for (path, headers) in CALLS {
                let (reply, mut send) = client.begin("POST", path, headers).await?;
                if *path == OBSERVE {
                    send.send_data(Bytes::from_static(EMPTY), true)?;
                }
                match end_of(reply).await.with_context(|| (*path).to_owned())? {
                    // etcd sends the status or resets the stream, whichever happens first.
                    Err(Reason::CANCEL) if server.kind() == Kind::Etcd => {}
                    Ok(end) => {
                        let expected = (Code::DeadlineExceeded, "context deadline exceeded");
                        ensure!((end.code, end.text.as_str()) == expected, "{path}: {end:?}");
                    }
                    Err(reason) => anyhow::bail!("{path} was reset: {reason}"),
                }
            }
            Ok(())
        })
    })
}

#[test]
fn each_cancel_ends_one_of_2000_streams() -> Outcome {
    const STREAMS: usize = 2000;
    on_both(&[], |server| {
        runtime()?.block_on(async {
            let client = Client::open(server).await?;
            let mut open = Vec::new();
            for _ in 0..STREAMS {
                let (reply, mut send) = client.begin("POST", HEALTH_WATCH, &[GRPC]).await?;
                send.send_data(Bytes::from_static(EMPTY), true)?;
                open.push((reply, send));
            }
            let mut streams = Vec::new();
            for (reply, send) in open {
                let mut body = tokio::time::timeout(DEADLINE, reply).await??.into_body();
                let message = tokio::time::timeout(DEADLINE, body.data()).await?;
                ensure!(message.context("no message")??.len() == 7, "not the status `serving`");
                streams.push((body, send));
            }
            for (_, send) in &mut streams {
                send.send_reset(Reason::CANCEL);
            }
            // The task of the connection sends the resets.
            let deadline = Instant::now() + DEADLINE;
            while cancelled(server)? < STREAMS as u64 {
                ensure!(Instant::now() < deadline, "{} of {STREAMS} ended", cancelled(server)?);
                tokio::task::yield_now().await;
            }
            Ok(())
        })
    })
}

/// Returns how many streams of `Health/Watch` the server counted as cancelled.
fn cancelled(server: &Server) -> anyhow::Result<u64> {
    let (_, page) = server.get("/metrics")?;
    let labels = ["grpc_code=\"Canceled\"", "grpc.health.v1.Health", "\"Watch\""];
    let line = page.lines().find(|line| {
        line.starts_with("grpc_server_handled_total{")
            && labels.iter().all(|label| line.contains(label))
    });
    Ok(line.and_then(|line| line.rsplit(' ').next()?.parse().ok()).unwrap_or(0))
}

/// A server that counts short messages as an attack would close the connection.
#[cfg_attr(long, test)]
fn many_short_messages_are_served() -> Outcome {
    const MESSAGES: usize = 20_000;
    const LIST_SERVICES: &[u8] = &[0, 0, 0, 0, 2, 0x3a, 0];
    let server = Server::start(&quorate())?;
    runtime()?.block_on(async {
        let client = Client::open(&server).await?;
        let path = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo";
        let (reply, mut send) = client.begin("POST", path, &[GRPC]).await?;
        for message in 1..=MESSAGES {
            send.send_data(Bytes::from_static(LIST_SERVICES), message == MESSAGES)?;
        }
        let end = end_of(reply).await?;
        ensure!(end.as_ref().is_ok_and(|end| end.code == Code::Ok), "{end:?}");
        Ok(())
    })
}

#[test]
fn peer_port_refuses_stranger_before_large_message() -> Outcome {
    let server = Server::start(&quorate())?;
    // The first MiB of a message of 256 MiB, whose greeting names cluster 1.
    let mut start = b"\0\x10\0\0\0\x0a\x09\x09\x01".to_vec();
    start.resize(1 << 20, 0);
    runtime()?.block_on(async {
        let client = Client::open_at(server.peer_url().replace("http://", "")).await?;
        for (method, code) in [
            ("Raft", Code::FailedPrecondition),
            ("State", Code::FailedPrecondition),
            ("Ask", Code::FailedPrecondition),
            ("Ping", Code::OutOfRange),
            ("ListMembers", Code::OutOfRange),
        ] {
            let path = format!("/quoratepb.Peer/{method}");
            let (reply, mut send) = client.begin("POST", &path, &[GRPC]).await?;
            send.send_data(start.clone().into(), false)?;
            let reply = tokio::time::timeout(DEADLINE, reply).await.context(method)??;
            let status = tonic::Status::from_header_map(reply.headers()).context(method)?;
            ensure!(status.code() == code, "{method}: {status}");
        }
        Ok(())
    })
}
