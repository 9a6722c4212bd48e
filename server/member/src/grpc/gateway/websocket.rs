//! The gateway over WebSocket (RFC 6455), so that a browser can send requests on an open stream.
//!
//! The client's messages together form the body of one request to the gateway. Each reply is one text frame, because
//! some clients do not join fragments.
//!
//! The library only reads. It would copy each reply into a buffer that never shrinks and that no account counts.

use std::convert::Infallible;
use std::io;
use std::pin::pin;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::{Buf as _, Bytes};
use futures_util::future::{BoxFuture, select};
use futures_util::{FutureExt as _, StreamExt as _, stream};
use http::header::{
    CONNECTION, COOKIE, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL,
    SEC_WEBSOCKET_VERSION, UPGRADE,
};
use http::request::Parts;
use http::{
    Extensions, HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Version,
};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use sha1::{Digest as _, Sha1};
use tokio::io::{AsyncWriteExt as _, WriteHalf};
use tokio::sync::{Mutex, mpsc};
use tokio::time::timeout;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::frame::Frame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Control, Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{self, Message};
use tokio_util::io::InspectReader;
use tonic::Status;

use super::requests::too_long;
use super::{Call, error_json, json_bytes_max, refusal};
use crate::grpc::{Api, ReplyBody};
use crate::net::CountedBody;

/// RFC 6455 appends this text to the client's key, section 1.3.
const KEY_SUFFIX: &str = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
/// A browser cannot set headers. So it offers this subprotocol, and its token as a second one.
const BEARER: &str = "Bearer";
const READ_BUFFER_BYTES: usize = 4 << 10;
/// The bytes before the payload in a client's ping or pong.
const CONTROL_HEAD_BYTES: usize = 6;
/// The time for the closing handshake.
const CLOSE_TIME_MAX: Duration = Duration::from_secs(5);

/// The extensions with which hyper spells the headers of the handshake as etcd does, and not as `Sec-Websocket-Accept`.
///
/// hyper has a private extension for the spelling of headers, which it creates only for a request that it has parsed. A
/// proxy passes that extension on to keep the spelling. So hyper parses a request with these headers here, from memory.
static SPELLING: LazyLock<Extensions> = LazyLock::new(|| {
    const REQUEST: &[u8] =
        b"GET / HTTP/1.1\r\nSec-WebSocket-Accept: x\r\nSec-WebSocket-Protocol: x\r\n\r\n";
    let spelling = std::cell::Cell::new(Extensions::new());
    let service = service_fn(|request: Request<Incoming>| {
        spelling.set(request.into_parts().0.extensions);
        std::future::pending::<Result<Response<String>, Infallible>>()
    });
    let connection = TokioIo::new(tokio::io::join(REQUEST, tokio::io::sink()));
    let mut http = http1::Builder::new();
    http.preserve_header_case(true).header_read_timeout(None);
    // The first poll passes the request to the service.
    http.serve_connection(connection, service).now_or_never();
    spelling.take()
});

/// Serves a WebSocket, once hyper has sent the response and released the connection.
pub(crate) type WebSocketSession = BoxFuture<'static, ()>;

pub(crate) fn is_websocket(headers: &HeaderMap) -> bool {
    let has = |name, item| items(headers, name, ',').any(|it| it.eq_ignore_ascii_case(item));
    has(UPGRADE, "websocket") && has(CONNECTION, "upgrade")
}

/// Answers the opening handshake. The cookie `token` counts only if the caller `trusts_cookie`.
pub(crate) fn accept_websocket(
    api: Arc<Api>,
    request: Request<CountedBody>,
    trusts_cookie: bool,
) -> (Response<ReplyBody>, Option<WebSocketSession>) {
    let (mut head, _) = request.into_parts();
    let accepted = Call::new(&head).and_then(|call| Ok((call, handshake(&mut head)?)));
    let (mut call, (mut response, upgrade)) = match accepted {
        Ok(accepted) => accepted,
        Err(status) => return (refusal(&status), None),
    };
    call.needs_whole_replies = true;
    let mut protocols = items(&head.headers, SEC_WEBSOCKET_PROTOCOL, ',');
    let mut token = None;
    if protocols.next() == Some(BEARER) {
        response.headers_mut().insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(BEARER));
        token = protocols.next();
    }
    let cookie = items(&head.headers, COOKIE, ';').find_map(|it| it.strip_prefix("token="));
    let token = token.or(cookie.filter(|_| trusts_cookie));
    if let Some(token) = token.and_then(|token| token.parse().ok()) {
        call.set_token(token);
    }
    let session = async move {
        if let Ok(connection) = upgrade.await {
            serve(api, call, connection).await;
        }
    };
    (response, Some(Box::pin(session)))
}

/// Returns the items of all headers with this name.
fn items(headers: &HeaderMap, name: HeaderName, separator: char) -> impl Iterator<Item = &str> {
    let values = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    values.flat_map(move |value| value.split(separator)).map(str::trim)
}

fn handshake(head: &mut Parts) -> Result<(Response<ReplyBody>, OnUpgrade), Status> {
    let is_valid = head.method == Method::GET
        && head.version == Version::HTTP_11
        && items(&head.headers, SEC_WEBSOCKET_VERSION, ',').any(|version| version == "13");
    let key = head.headers.get(SEC_WEBSOCKET_KEY).filter(|_| is_valid);
    let Some((key, upgrade)) = key.zip(head.extensions.remove::<OnUpgrade>()) else {
        return Err(Status::invalid_argument(
            "a WebSocket needs GET, HTTP/1.1, Sec-WebSocket-Key and Sec-WebSocket-Version: 13",
        ));
    };
    let digest = Sha1::new().chain_update(key).chain_update(KEY_SUFFIX).finalize();
    let response = Response::builder()
        .status(StatusCode::SWITCHING_PROTOCOLS)
        .header(UPGRADE, "websocket")
        .header(CONNECTION, "Upgrade")
        .header(SEC_WEBSOCKET_ACCEPT, BASE64_STANDARD.encode(digest))
        .body(ReplyBody::page(String::new()));
    let mut response = response.expect("Base64 is valid in a header");
    *response.extensions_mut() = SPELLING.clone();
    Ok((response, upgrade))
}

/// Runs the call until it ends or the client leaves.
async fn serve(api: Arc<Api>, call: Call, connection: Upgraded) {
    let (bytes_max, is_stream) = (json_bytes_max(&api), call.route.has_reply_stream());
    let config = WebSocketConfig::default()
        .read_buffer_size(READ_BUFFER_BYTES)
        .max_message_size(Some(bytes_max))
        .max_frame_size(Some(bytes_max));
    let (reader, writer) = tokio::io::split(TokioIo::new(connection));
    let outgoing = FrameWriter(Mutex::new(Some(writer)));
    // The library collects each message in its own buffer, so the bytes are counted as they arrive.
    let incomplete = call.account.hold_call();
    let counted = InspectReader::new(reader, |bytes| incomplete.replace(0, bytes.len()));
    let read_only = tokio::io::join(counted, tokio::io::sink());
    let mut incoming =
        WebSocketStream::from_raw_socket(read_only, Role::Server, Some(config)).await;
    let (requests, mut received) = mpsc::channel(1);
    let account = call.account.clone();
    let receive = async {
        // The library never shrinks its buffer.
        let (kept, mut kept_bytes) = (account.hold_call(), 0);
        while let Some(message) = incoming.next().await {
            match message {
                Ok(message @ (Message::Text(_) | Message::Binary(_))) => {
                    incomplete.replace(usize::MAX, 0);
                    kept_bytes = message.len().max(kept_bytes);
                    kept.replace(usize::MAX, kept_bytes);
                    let text = account.hold_message(message.into_data());
                    // Fails if the method takes no more requests.
                    let _ = requests.send(Ok(text)).await;
                }
                Ok(Message::Close(reason)) => {
                    let _ = timeout(CLOSE_TIME_MAX, outgoing.send(Frame::close(reason))).await;
                    return;
                }
                Ok(control) => {
                    // A ping may arrive between the fragments of a message.
                    incomplete.replace(CONTROL_HEAD_BYTES + control.len(), 0);
                    if let Message::Ping(payload) = control {
                        // The next read reports a closed connection.
                        let _ = outgoing.send(Frame::pong(payload)).await;
                    }
                }
                Err(tungstenite::Error::Capacity(_)) => {
                    if requests.send(Err(too_long(bytes_max))).await.is_ok() {
                        // The call reports the error to the client, and then ends.
                        tokio::time::sleep(CLOSE_TIME_MAX).await;
                    }
                    return;
                }
                Err(_) => return,
            }
        }
    };
    let send = async {
        let input = stream::poll_fn(move |cx| received.poll_recv(cx));
        let mut replies = call.start(api, input.boxed()).await;
        while let Some(reply) = replies.next().await {
            let reply = reply.unwrap_or_else(|status| error_json(&status, is_stream));
            // The reply stays on the account until its last byte is sent.
            let text = reply.slice(..reply.trim_ascii_end().len());
            outgoing.send(Frame::message(text, OpCode::Data(Data::Text), true)).await?;
        }
        outgoing.send(Frame::close(None)).await
    };
    let mut receive = pin!(receive);
    tokio::select! {
        // If the client has left, its call must not run one step further, which could send a write.
        biased;
        () = &mut receive => {}
        _ = send => drop(timeout(CLOSE_TIME_MAX, select(receive, pin!(account.stopping()))).await),
    }
}

/// The sending half of a connection; `None` after a close frame. The lock keeps a pong out of the middle of a reply.
struct FrameWriter(Mutex<Option<WriteHalf<TokioIo<Upgraded>>>>);

impl FrameWriter {
    /// Sends a frame without a copy of its payload.
    async fn send(&self, frame: Frame) -> io::Result<()> {
        let is_last = frame.header().opcode == OpCode::Control(Control::Close);
        let mut head: Vec<u8> = Vec::new();
        frame.header().format(frame.payload().len() as u64, &mut head).map_err(io::Error::other)?;
        let mut unsent = Bytes::from(head).chain(frame.into_payload());

        let mut open = self.0.lock().await;
        let writer = open.as_mut().ok_or(io::ErrorKind::NotConnected)?;
        writer.write_all_buf(&mut unsent).await?;
        writer.flush().await?;
        if is_last {
            *open = None;
        }
        Ok(())
    }
}
