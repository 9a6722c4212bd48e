//! The JSON gateway: its limits, streams and WebSockets. `etcd/gateway.rs` compares its responses with those of etcd.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::Context as _;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use http::HeaderValue;
use quorate_harness::blocking::Client;
use quorate_harness::process::{Ports, START_DEADLINE, Server};
use quorate_harness::wait::poll;
use serde::Deserialize as _;
use serde_json::{Value, json};
use tokio_tungstenite::tungstenite::protocol::Role;
use tokio_tungstenite::tungstenite::{Message, WebSocket};

use crate::undo::revert::expect;
use crate::{Outcome, on_both, quorate, runtime};

const DEADLINE: Duration = Duration::from_secs(60);
const WATCH_A: &str = r#"{"create_request":{"key":"YQ=="}}"#;

/// An HTTP/1 connection on which requests are written by hand.
pub(crate) struct Http(BufReader<TcpStream>);

impl Http {
    /// Connects and sends `request`.
    pub(crate) fn send(server: &Server, request: &str) -> anyhow::Result<Self> {
        let mut stream = TcpStream::connect(server.address())?;
        stream.set_read_timeout(Some(DEADLINE))?;
        stream.write_all(request.as_bytes())?;
        Ok(Self(BufReader::new(stream)))
    }

    /// Sends a request in HTTP/1.0, whose response has no chunks.
    fn post(server: &Server, route: &str, body: &str) -> anyhow::Result<Self> {
        let head = format!("POST /v3/{route} HTTP/1.0\r\nContent-Length: {}", body.len());
        Self::send(server, &format!("{head}\r\n\r\n{body}"))
    }

    pub(crate) fn line(&mut self) -> anyhow::Result<String> {
        let mut line = String::new();
        self.0.read_line(&mut line)?;
        Ok(line.trim_end().to_owned())
    }

    /// Reads the head of the response, and returns its status and its headers.
    pub(crate) fn head(&mut self) -> anyhow::Result<(u16, Vec<String>)> {
        let status = self.line()?.split(' ').nth(1).context("no response")?.parse()?;
        let lines = std::iter::from_fn(|| self.line().ok());
        Ok((status, lines.take_while(|line| !line.is_empty()).collect()))
    }

    fn json(&mut self) -> anyhow::Result<Value> {
        Ok(serde_json::from_str(&self.line()?)?)
    }

    /// Reads a chunk, which must be one line of JSON.
    fn chunk(&mut self) -> anyhow::Result<Value> {
        let (len, line) = (usize::from_str_radix(&self.line()?, 16)?, self.line()?);
        assert_eq!((len, &*self.line()?), (line.len() + 1, ""));
        Ok(serde_json::from_str(&line)?)
    }

    fn send_chunk(&mut self, text: &str) -> Outcome {
        Ok(write!(self.0.get_mut(), "{:x}\r\n{text}\r\n", text.len())?)
    }
}

fn call(server: &Server, route: &str, body: &str) -> anyhow::Result<(u16, Value)> {
    let mut http = Http::post(server, route, body)?;
    Ok((http.head()?.0, http.json()?))
}

fn put_of(value_bytes: usize) -> String {
    json!({"key": "YQ==", "value": BASE64_STANDARD.encode(vec![7; value_bytes])}).to_string()
}

/// Sends the opening handshake with the example key of RFC 6455, and returns the status with the socket.
fn upgrade(
    server: &Server,
    route: &str,
    headers: &str,
) -> anyhow::Result<(u16, WebSocket<TcpStream>)> {
    let request = format!(
        "GET /v3/{route} HTTP/1.1\r\nHost: db.test\r\nUpgrade: websocket\r\nConnection: keep-alive, Upgrade\r\n\
         Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n{headers}\r\n"
    );
    let mut http = Http::send(server, &request)?;
    let (status, headers) = http.head()?;
    let is_accepted = headers.iter().any(|line| line.ends_with("s3pPLMBiTxaQ9kYGzzhZRbK+xOo="));
    assert_eq!(is_accepted, status == 101, "{headers:?}");
    let read = http.0.buffer().to_vec();
    Ok((status, WebSocket::from_partially_read(http.0.into_inner(), read, Role::Client, None)))
}

fn exchange(socket: &mut WebSocket<TcpStream>, request: &str) -> anyhow::Result<Value> {
    socket.send(Message::text(request))?;
    Ok(serde_json::from_str(socket.read()?.to_text()?)?)
}

fn enable_users(server: &Server) -> anyhow::Result<String> {
    let root = r#"{"name":"root","password":"secret"}"#;
    call(server, "auth/user/add", root)?;
    call(server, "auth/user/grant", r#"{"user":"root","role":"root"}"#)?;
    call(server, "auth/enable", "")?;
    let (_, login) = call(server, "auth/authenticate", root)?;
    Ok(login["token"].as_str().context("no token")?.to_owned())
}

#[test]
fn size_limits_are_those_of_grpc() -> Outcome {
    on_both(&[], |server| {
        for (value_bytes, status, code) in
            [(1_500_000, 200, None), (1_600_000, 400, Some(3)), (2_200_000, 429, Some(8))]
        {
            let (found, reply) = call(server, "kv/put", &put_of(value_bytes))?;
            assert_eq!((found, reply["code"].as_i64()), (status, code), "{reply}");
        }
        Ok(())
    })
}

#[test]
fn bad_json_is_refused_before_its_end() -> Outcome {
    let server = Server::start(&quorate())?;
    for (beginning, status, reason) in [
        (format!(r#"{{"unknown":{}"#, "[".repeat(1_000_000)), 400, "levels of nesting"),
        (r#"{"success":[{"request_txn":"#.repeat(10_000), 400, "levels of nesting"),
        (format!(r#"{{"key":"{}"#, "A".repeat(12 << 20)), 429, "--max-request-bytes"),
        ("<html>".to_owned(), 400, "expected an object"),
        (r#"{"success":1,"create_request":1}"#.to_owned(), 400, "expected a"),
    ] {
        for route in ["kv/txn", "watch"] {
            let head = format!("POST /v3/{route} HTTP/1.1\r\nHost: x\r\nContent-Length: 999999999");
            let mut http = Http::send(&server, &format!("{head}\r\n\r\n{beginning}"))?;
            assert_eq!(http.head()?.0, status, "{route}: {reason}");
            let error = Value::deserialize(&mut serde_json::Deserializer::from_reader(http.0))?;
            assert!(error.to_string().contains(reason), "{route}: {error}");
        }
    }
    let nested = r#"{"success":[{"request_txn":"#.repeat(33) + "{}" + &"}]}".repeat(33);
    assert_eq!(call(&server, "kv/txn", &nested)?.0, 200, "the deepest transaction that fits");
    Ok(())
}

#[test]
fn incomplete_requests_count_against_client_memory() -> Outcome {
    let beginning = format!(r#"{{"key":"{}"#, "A".repeat(2 << 20));
    let head = "POST /v3/kv/put HTTP/1.0\r\nContent-Length: 999999999\r\n\r\n";
    for is_websocket in [false, true] {
        let mut server = Server::start(&quorate().with(&["--quorate-client-bytes=1000000"]))?;
        let mut stream = match is_websocket {
            true => upgrade(&server, "watch", "")?.1.into_inner(),
            false => Http::send(&server, head)?.0.into_inner(),
        };
        // A text frame of 3 MiB, with a mask of zeros.
        let frame = if is_websocket { &b"\x81\xff\0\0\0\0\0\x30\0\0\0\0\0\0"[..] } else { b"" };
        // Fails if the server has closed the connection already.
        let _ = stream.write_all(&[frame, beginning.as_bytes()].concat());
        server.wait_log("--quorate-client-bytes", DEADLINE)?;
        assert_eq!(call(&server, "kv/put", &put_of(10))?.0, 200);
    }
    Ok(())
}

#[test]
fn large_range_arrives_whole() -> Outcome {
    let server = Server::start(&quorate())?;
    let client = Client::open(&server.url())?;
    let values: Vec<Vec<u8>> = (0..6).map(|byte| vec![byte; 300_001]).collect();
    for (at, value) in values.iter().enumerate() {
        client.put(&format!("k{at}"), value.clone())?;
    }
    let all = r#"{"key":"AA==","range_end":"AA=="}"#;
    let (_, range) = call(&server, "kv/range", all)?;
    let (_, txn) =
        call(&server, "kv/txn", &format!(r#"{{"success":[{{"request_range":{all}}}]}}"#))?;
    for range in [&range, &txn["responses"][0]["response_range"]] {
        let kvs = range["kvs"].as_array().context("no kvs")?.iter();
        let found = kvs.filter_map(|kv| BASE64_STANDARD.decode(kv["value"].as_str()?).ok());
        assert!(found.eq(values.iter().cloned()) && range["count"] == "6");
    }
    Ok(())
}

#[test]
fn open_stream_has_one_reply_per_chunk() -> Outcome {
    let server = Server::start(&quorate())?;
    let head = "POST /v3/watch HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n";
    let mut http = Http::send(&server, head)?;
    http.send_chunk(WATCH_A)?;
    assert_eq!((http.head()?.0, &http.chunk()?["result"]["created"]), (200, &json!(true)));
    call(&server, "kv/put", &put_of(900_000))?;
    let value = http.chunk()?["result"]["events"][0]["kv"]["value"].take();
    assert_eq!(value.as_str().map(str::len), Some(1_200_000));
    http.send_chunk(r#"{"cancel_request":{}}"#)?;
    assert_eq!(http.chunk()?["result"]["canceled"], true);
    http.send_chunk("no JSON")?;
    assert_eq!((&http.chunk()?["error"]["code"], &*http.line()?), (&json!(3), "0"));
    Ok(())
}

#[test]
fn watcher_ends_with_its_connection() -> Outcome {
    let server = Server::start(&quorate())?;
    let watchers = |count| {
        let line = format!("etcd_debugging_mvcc_watcher_total {count}\n");
        anyhow::Ok(server.get("/metrics")?.1.contains(&line))
    };
    let (mut http, (_, mut socket)) =
        (Http::post(&server, "watch", WATCH_A)?, upgrade(&server, "watch", "")?);
    http.head()?;
    exchange(&mut socket, WATCH_A)?;
    assert!(watchers(2)?);
    drop((http, socket));
    let is_in_time = poll(DEADLINE, Duration::from_millis(10), || watchers(0))?;
    assert!(is_in_time, "a watcher outlives its client");
    Ok(())
}

#[test]
fn request_waits_until_member_serves() -> Outcome {
    let ports = Ports::free()?;
    let join_itself = format!("--join={}", ports.peer_url());
    let mut server = Server::spawn(&quorate().with(&[&join_itself]), ports)?;
    server.wait_log("waiting for a cluster", START_DEADLINE)?;
    let mut http = Http::post(&server, "maintenance/status", "")?;
    assert_eq!(server.get("/readyz")?.0, 503);
    http.0.get_ref().set_read_timeout(Some(Duration::from_millis(200)))?;
    assert!(http.line().is_err(), "a starting member has answered");
    Ok(())
}

#[test]
fn plaintext_http2_serves_json() -> Outcome {
    let server = Server::start(&quorate())?;
    runtime()?.block_on(async {
        let stream = tokio::net::TcpStream::connect(server.address()).await?;
        let (mut requests, connection) = h2::client::handshake(stream).await?;
        tokio::spawn(connection);
        let request = http::Request::post(server.url() + "/v3/watch").body(())?;
        let (reply, mut body) = requests.send_request(request, false)?;
        body.send_data(WATCH_A.into(), false)?;
        let mut reply = reply.await?;
        assert_eq!(reply.headers()["content-type"], HeaderValue::from_static("application/json"));
        let first: Value = serde_json::from_slice(&reply.body_mut().data().await.context("end")??)?;
        assert_eq!(first["result"]["created"], true);
        Ok(())
    })
}

#[test]
fn websocket_carries_streams_with_a_token() -> Outcome {
    on_both(&["--bcrypt-cost=4"], |server| {
        call(server, "lease/grant", r#"{"ID":7,"TTL":600}"#)?;
        call(server, "kv/put", &put_of(3))?;
        let token = enable_users(server)?;
        let protocol = format!("Sec-WebSocket-Protocol: Bearer, {token}\r\n");
        let (_, mut renewals) = upgrade(server, "lease/keepalive", &protocol)?;
        for _ in 0..2 {
            assert_eq!(exchange(&mut renewals, r#"{"ID":7}"#)?["result"]["TTL"], "600");
        }
        let (_, mut watch) = upgrade(server, "watch", &format!("Cookie: a=b; token={token}\r\n"))?;
        exchange(&mut watch, r#"{"create_request":{"key":"YQ==","start_revision":1}}"#)?;
        let event: Value = serde_json::from_str(watch.read()?.to_text()?)?;
        assert_eq!(event["result"]["events"][0]["kv"]["value"], "BwcH");
        let (_, mut anonymous) = upgrade(server, "watch", "")?;
        assert_eq!(exchange(&mut anonymous, WATCH_A)?["result"]["canceled"], true);
        Ok(())
    })
}

#[test]
fn websocket_closes_after_last_reply() -> Outcome {
    let server = Server::start(&quorate().with(&["--max-request-bytes=1000"]))?;
    for (route, request, pointer, expected) in [
        ("kv/put", put_of(3), "/header/revision", json!("2")),
        ("watch", "[]".to_owned(), "/error/code", json!(3)),
        ("kv/put", put_of(600_000), "/code", json!(8)),
    ] {
        let (_, mut socket) = upgrade(&server, route, "")?;
        assert_eq!(exchange(&mut socket, &request)?.pointer(pointer), Some(&expected));
        assert!(socket.read()?.is_close());
    }
    let (_, mut socket) = upgrade(&server, "watch", "")?;
    socket.get_mut().write_all(b"\x81\xff\x7f\xff\xff\xff\xff\xff\xff\xff\0\0\0\0")?;
    assert!(socket.read()?.to_text()?.contains("longer than"), "a frame of 8 EiB");
    assert_eq!(upgrade(&server, "nothing", "")?.0, 404);
    Ok(())
}

#[test]
fn long_websocket_reply_is_one_frame() -> Outcome {
    let server = Server::start(&quorate())?;
    let (_, mut socket) = upgrade(&server, "watch", "")?;
    exchange(&mut socket, WATCH_A)?;
    call(&server, "kv/put", &put_of(1_400_000))?;

    // RFC 6455, section 5.2: a final text frame with a length of 64 bits.
    let mut head = [0_u8; 10];
    socket.get_mut().read_exact(&mut head)?;
    let [0x81, 127, len @ ..] = head else { anyhow::bail!("the frame begins with {head:x?}") };
    socket.send(Message::Ping("meanwhile".into()))?;
    let mut text = vec![0; usize::try_from(u64::from_be_bytes(len))?];
    socket.get_mut().read_exact(&mut text)?;
    let reply: Value = serde_json::from_slice(&text)?;
    let value = &reply["result"]["events"][0]["kv"]["value"];
    assert!(*value == BASE64_STANDARD.encode(vec![7; 1_400_000]));

    assert_eq!(socket.read()?, Message::Pong("meanwhile".into()));
    socket.close(None)?;
    assert!(socket.read()?.is_close());
    Ok(())
}

#[test]
fn foreign_page_gets_no_websocket_or_cookie() -> Outcome {
    for (cors, origin, is_root) in [
        ("*", "http://other.test", Some(false)),
        ("https://app.test:443", "http://other.test", None),
        ("https://app.test:443", "https://app.test", Some(true)),
        ("https://app.test:443", "http://db.test", Some(true)),
    ] {
        let flags =
            ["--bcrypt-cost=4", "--advertise-client-urls=http://db.test:80", "--cors", cors];
        let server = Server::start(&quorate().with(&flags))?;
        let headers = format!("Origin: {origin}\r\nCookie: token={}\r\n", enable_users(&server)?);
        let found = match upgrade(&server, "auth/user/list", &headers)? {
            (403, _) => None,
            (_, mut socket) => Some(exchange(&mut socket, "{}")?["users"] == json!(["root"])),
        };
        assert_eq!(found, is_root, "{cors} {origin}");
    }
    Ok(())
}

/// etcd 3.7.3 omits this lease, and etcd 3.4 to 3.6 return it.
#[test]
fn gateway_and_ctl_show_the_lease_of_a_keys_only_range() -> Outcome {
    let server = Server::start(&quorate())?;
    call(&server, "lease/grant", r#"{"ID":5,"TTL":600}"#)?;
    call(&server, "kv/put", r#"{"key":"YQ==","value":"YQ==","lease":5}"#)?;
    let (_, reply) = call(&server, "kv/range", r#"{"key":"YQ==","keys_only":true}"#)?;
    assert_eq!((&reply["kvs"][0]["lease"], &reply["kvs"][0]["value"]), (&json!("5"), &Value::Null));
    expect(&server, "get a --keys-only -w json", 0, &[r#""lease":5"#])
}
