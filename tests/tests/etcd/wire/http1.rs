//! The status pages and the JSON gateway over HTTP/1.
//!
//! A transcript leaves out two differences, to which HTTP gives no meaning and which hyper decides: the order of the
//! headers, and the upper case of the hexadecimal digits in the size of a chunk.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;

use anyhow::{Context as _, ensure};
use quorate_harness::blocking::COMMAND_DEADLINE;
use quorate_harness::process::Server;

use super::{Difference, Recorded, Transcript, compare, enable_auth};
use crate::Outcome;

const KEY_A: &str = r#"{"key":"YQ=="}"#;
const WATCH_A: &str = r#"{"create_request":{"key":"YQ==","start_revision":1}}"#;
/// The shortest request for a watcher. Once a response has begun, Go's HTTP/1 server discards the unread rest of the
/// request's body. etcd's gateway reads 64 bytes at first, so it may lose any request of a stream that lies beyond them.
const SHORT_WATCH: &str = r#"{"create_request":{}}"#;
const UPGRADE: &str = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
    Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Protocol: Bearer, x\r\n";

const DIFFERENCES: &[Difference] = &[
    Difference {
        reason: "Go sends a body above 2 KiB in chunks, even if it is complete. Clients know both forms from etcd.",
        cases: &["metrics", "large reply"],
        etcd: &["Transfer-Encoding: chunked"],
        ours: &["Content-Length"],
    },
    Difference {
        reason: "A stream that ends before its first message is complete at once. Only its status matters.",
        cases: &["stream without messages"],
        etcd: &["Transfer-Encoding: chunked"],
        ours: &["Content-Length"],
    },
    Difference {
        reason: "The error is complete at once, like that of a unary call. HTTP demands the challenge with status 401.",
        cases: &["refused stream"],
        etcd: &["Transfer-Encoding: chunked"],
        ours: &["Content-Length", "Www-Authenticate"],
    },
    Difference {
        reason: "No text page lets a browser guess its type. etcd makes an exception for this one.",
        cases: &["health"],
        etcd: &[],
        ours: &["X-Content-Type-Options: nosniff"],
    },
    Difference {
        reason: "Go adds a link in HTML to a redirect. Clients follow `Location`.",
        cases: &["redirect"],
        etcd: &["Content-Type: text/html"],
        ours: &[],
    },
    Difference {
        reason: "The handshake has the headers of any other response too, which RFC 6455 allows.",
        cases: &["WebSocket"],
        etcd: &[],
        ours: &[
            "Access-Control-Allow-H",
            "Access-Control-Allow-M",
            "Access-Control-Allow-O",
            "Date",
        ],
    },
];

struct Request {
    /// The method, the path and the version.
    line: String,
    headers: &'static str,
    body: String,
    /// The most chunks of the response that the transcript has.
    chunks: usize,
}

fn request(method_and_path: &str) -> Request {
    let line = format!("{method_and_path} HTTP/1.1");
    Request { line, headers: "", body: String::new(), chunks: 0 }
}

fn post(route: &str, body: &str) -> Request {
    Request { body: body.to_owned(), ..request(&format!("POST /v3/{route}")) }
}

fn cases() -> Vec<(&'static str, Request)> {
    let range = || post("kv/range", KEY_A);
    let old_range = || Request { line: "POST /v3/kv/range HTTP/1.0".to_owned(), ..range() };
    let stream = |route, body: &str, chunks| Request { chunks, ..post(route, body) };
    vec![
        ("version", request("GET /version")),
        ("health", request("GET /health")),
        ("readiness", request("GET /readyz")),
        ("metrics", request("GET /metrics")),
        ("unknown page", request("GET /unknown")),
        ("wrong method for a page", request("POST /version")),
        ("redirect", request("GET //version")),
        ("preflight", request("OPTIONS /v3/kv/put")),
        ("reply", range()),
        ("large reply", post("kv/range", r#"{"key":"Yg=="}"#)),
        ("error", post("kv/range", "{}")),
        ("malformed JSON", post("kv/range", "{")),
        ("unknown route", post("unknown", "{}")),
        ("wrong method for a route", request("GET /v3/kv/put")),
        ("last request", Request { headers: "Connection: close\r\n", ..range() }),
        ("announced body", Request { headers: "Expect: 100-continue\r\n", ..range() }),
        ("HTTP/1.0", old_range()),
        ("HTTP/1.0 that stays", Request { headers: "Connection: keep-alive\r\n", ..old_range() }),
        ("watch", stream("watch", WATCH_A, 2)),
        ("watchers", stream("watch", &SHORT_WATCH.repeat(3), 3)),
        ("observation", stream("election/observe", r#"{"name":"ZQ=="}"#, 1)),
        ("stream that ends", stream("lease/keepalive", &r#"{"ID":1}"#.repeat(3), 4)),
        ("stream without messages", post("lease/keepalive", "")),
        ("WebSocket", Request { headers: UPGRADE, ..request("GET /v3/watch") }),
    ]
}

fn cases_with_auth() -> Vec<(&'static str, Request)> {
    let headers = "Authorization: invalid\r\n";
    vec![
        ("invalid token", Request { headers, ..post("kv/range", KEY_A) }),
        ("refused stream", Request { headers, ..post("maintenance/snapshot", "{}") }),
    ]
}

#[test]
fn heads_and_chunks_equal_those_of_etcd() -> Outcome {
    let record_all = |server: &Server, cases: Vec<(&'static str, Request)>| {
        let mut recorded: Vec<Recorded> = Vec::new();
        for (name, request) in cases {
            let transcript = record(server, &request);
            recorded.push((name, transcript.context(format!("{name} on {:?}", server.kind()))?));
        }
        anyhow::Ok(recorded)
    };
    let record_both_phases = |server: &Server| {
        let mut recorded = record_all(server, cases())?;
        enable_auth(server)?;
        recorded.extend(record_all(server, cases_with_auth())?);
        Ok(recorded)
    };
    compare(record_both_phases, DIFFERENCES)
}

/// Sends a request to the gateway that must succeed.
pub(super) fn perform(server: &Server, route: &str, body: &str) -> Outcome {
    let transcript = record(server, &post(route, body))?;
    ensure!(transcript[0] == "HTTP/1.1 200 OK", "{route}: {transcript:?}");
    Ok(())
}

fn record(server: &Server, request: &Request) -> anyhow::Result<Transcript> {
    let Request { line, headers, body, chunks } = request;
    let mut socket = TcpStream::connect(server.address())?;
    socket.set_read_timeout(Some(COMMAND_DEADLINE))?;
    let head = format!("{line}\r\nHost: x\r\n{headers}Content-Length: {}\r\n\r\n", body.len());
    socket.write_all((head + body).as_bytes())?;

    let mut response = BufReader::new(socket);
    let mut transcript = read_head(&mut response)?;
    if transcript[0].contains(" 100 ") {
        transcript.extend(read_head(&mut response)?);
    }
    for _ in 0..*chunks {
        let size = usize::from_str_radix(&read_line(&mut response)?, 16)?;
        let mut chunk = vec![0; size + "\r\n".len()];
        response.read_exact(&mut chunk)?;
        let values = serde_json::Deserializer::from_slice(&chunk).into_iter::<serde_json::Value>();
        let messages = values.collect::<Result<Vec<_>, _>>()?.len();
        let end = chunk[..size].last().map(|byte| char::from(*byte));
        transcript.push(format!("chunk with {messages} messages, whose last byte is {end:?}"));
    }
    Ok(transcript)
}

/// Returns the status line and the sorted headers, without the values that vary.
fn read_head(response: &mut BufReader<TcpStream>) -> anyhow::Result<Transcript> {
    let mut head = vec![read_line(response)?];
    while let line = read_line(response)?
        && !line.is_empty()
    {
        head.push(match line.split_once(": ") {
            Some((name @ ("Date" | "Content-Length"), _)) => name.to_owned(),
            _ => line,
        });
    }
    head[1..].sort();
    Ok(head)
}

fn read_line(response: &mut BufReader<TcpStream>) -> anyhow::Result<String> {
    let mut line = String::new();
    response.read_line(&mut line)?;
    ensure!(line.ends_with("\r\n"), "the response ends within the line {line:?}");
    Ok(line.trim_end_matches("\r\n").to_owned())
}
