//! No web page reaches the keys unless `--cors` allows it. `tests/hosts/console/test_gateway.py` tries that in a browser.

use quorate_harness::blocking::Client;
use quorate_harness::load::connect;
use quorate_harness::process::Server;
use quorate_proto::etcdserverpb::PutRequest;
use quorate_proto::etcdserverpb::kv_client::KvClient;

use super::gateway::Http;
use crate::{Outcome, quorate, runtime};

const KEY_A: &str = r#"{"key":"YQ=="}"#;
const UPGRADE: &str = "Upgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Version: 13\r\n\
                       Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n";

fn post(path: &str, headers: &str, body: &str) -> String {
    format!("POST {path} HTTP/1.1\r\n{headers}Content-Length: {}\r\n\r\n{body}", body.len())
}

/// Returns whether a page deletes a key. Checks that the status and a WebSocket of that page agree with the result.
fn deletes_key(server: &Server, origin: &str, host: &str) -> anyhow::Result<bool> {
    let client = Client::open(&server.url())?;
    client.put("a", "value")?;
    let headers = format!("Host: {host}\r\nOrigin: {origin}\r\n");
    let deletion = post("/v3/kv/deleterange", &headers, KEY_A);
    let handshake = format!("GET /v3/watch HTTP/1.1\r\n{headers}{UPGRADE}\r\n");
    let statuses =
        [Http::send(server, &deletion)?.head()?.0, Http::send(server, &handshake)?.head()?.0];
    let is_deleted = client.all(0)?.is_empty();
    assert_eq!(statuses, if is_deleted { [200, 101] } else { [403, 403] }, "{origin} at {host}");
    Ok(is_deleted)
}

#[test]
fn by_default_only_the_own_origin_reaches_keys() -> Outcome {
    let server = Server::start(&quorate().with(&["--advertise-client-urls=http://db.test:2379"]))?;
    for (origin, host, is_allowed) in [
        ("https://other.test", "127.0.0.1:2379", false),
        ("http://127.0.0.1:8080", "127.0.0.1:2379", false),
        ("http://localhost", "localhost:2379", false),
        ("null", "127.0.0.1:2379", false),
        ("null", "null", false),
        ("", "127.0.0.1:2379", false),
        // After DNS rebinding, both headers have the name of the page.
        ("http://other.test:2379", "other.test:2379", false),
        ("http://127.0.0.1.other.test:2379", "127.0.0.1.other.test:2379", false),
        ("http://localhost.other.test:2379", "localhost.other.test:2379", false),
        ("http://other.db.test:2379", "other.db.test:2379", false),
        ("http://127.0.0.1:2379", "127.0.0.1:2379", true),
        ("http://[::1]:2379", "[::1]:2379", true),
        ("http://localhost:2379", "LOCALHOST:2379", true),
        ("http://db.test:2379", "db.test:2379", true),
        // A proxy has terminated TLS.
        ("https://db.test", "db.test", true),
    ] {
        assert_eq!(deletes_key(&server, origin, host)?, is_allowed, "{origin} at {host}");
    }
    Ok(())
}

#[test]
fn flags_let_in_only_the_pages_that_they_name() -> Outcome {
    let pages = ["https://app.test", "https://other.test", "null", "http://db.test"];
    for (flag, expected) in [
        ("--cors=", [false, false, false, false]),
        ("--cors=https://app.test:443", [true, false, false, false]),
        ("--cors=*", [true, true, true, true]),
        ("--host-whitelist=127.0.0.1,db.test", [false, false, false, true]),
        ("--host-whitelist=", [false, false, false, false]),
    ] {
        let server = Server::start(&quorate().with(&[flag]))?;
        for (origin, is_allowed) in pages.into_iter().zip(expected) {
            assert_eq!(deletes_key(&server, origin, "db.test")?, is_allowed, "{flag} {origin}");
        }
    }
    Ok(())
}

#[test]
fn no_spelling_of_a_request_passes_the_check() -> Outcome {
    let server = Server::start(&quorate())?;
    let client = Client::open(&server.url())?;
    client.put("a", "value")?;
    let foreign = "Host: 127.0.0.1\r\nOrigin: https://other.test\r\n";
    for path in ["/v3beta/kv/deleterange", "/%76%33/kv/deleterange", "/v3/maintenance/snapshot"] {
        assert_eq!(Http::send(&server, &post(path, foreign, KEY_A))?.head()?.0, 403, "{path}");
    }

    // A browser adds no origin to a `GET`, so that method must not reach a key.
    let get = "GET /v3/kv/deleterange?key=YQ== HTTP/1.1\r\nHost: other.test\r\n\r\n";
    assert_eq!(Http::send(&server, get)?.head()?.0, 501);

    // The page chooses the body. The member must not take that unread body for a second request, which has no origin.
    let hidden = post("/v3/kv/deleterange", "Host: 127.0.0.1\r\n", KEY_A);
    let last = "GET /unknown HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n";
    let mut http = Http::send(&server, &(post("/v3/kv/range", foreign, &hidden) + last))?;
    assert_eq!(http.head()?.0, 403);
    assert_eq!(http.line()?, "the origin is not allowed; add it to --cors");
    // The member may also close the connection.
    let next_status = http.head().ok().map(|(status, _)| status);
    assert!(matches!(next_status, None | Some(404)), "{next_status:?}");
    assert_eq!(client.all(0)?.len(), 1);
    Ok(())
}

#[test]
fn foreign_page_makes_no_grpc_call() -> Outcome {
    let server = Server::start(&quorate().with(&["--cors=https://app.test"]))?;
    for (origin, is_allowed) in [("https://other.test", false), ("https://app.test", true)] {
        let mut put = tonic::Request::new(PutRequest { key: "a".into(), ..Default::default() });
        put.metadata_mut().insert("origin", origin.parse()?);
        let result = runtime()?.block_on(async {
            anyhow::Ok(KvClient::new(connect(&server.url()).await?).put(put).await)
        })?;
        assert_eq!(result.is_ok(), is_allowed, "{origin}: {result:?}");
        assert_eq!(Client::open(&server.url())?.all(0)?.len(), usize::from(is_allowed));
    }
    Ok(())
}

#[test]
fn only_a_listed_page_may_read_status_pages() -> Outcome {
    let server = Server::start(&quorate().with(&["--cors=https://app.test"]))?;
    for (origin, is_allowed) in [("https://other.test", false), ("https://app.test", true)] {
        let request =
            format!("GET /metrics HTTP/1.1\r\nHost: 127.0.0.1\r\nOrigin: {origin}\r\n\r\n");
        let (status, headers) = Http::send(&server, &request)?.head()?;
        let may_read = headers.iter().any(|line| line.starts_with("Access-Control-Allow-Origin"));
        assert_eq!((status, may_read), (200, is_allowed), "{origin}");
    }
    Ok(())
}
