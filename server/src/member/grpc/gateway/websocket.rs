//! The gateway over WebSocket (RFC 6455), so that a browser can send requests on an open stream.
//!
//! The client's messages together form the body of one request to the gateway. Each reply is one text message.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{SinkExt as _, StreamExt as _, stream};
use http::header::{
    CONNECTION, COOKIE, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL,
    SEC_WEBSOCKET_VERSION, UPGRADE,
};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Version};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use sha1::{Digest as _, Sha1};
use tokio::sync::mpsc;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::frame::Frame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{self, Message};
use tokio_util::io::InspectReader;
use tonic::Status;

use super::requests::too_long;
use super::{Call, error_json, json_bytes_max, refusal};
use crate::member::grpc::{Api, ReplyBody};
use crate::member::net::CountedBody;

/// RFC 6455 appends this text to the client's key, section 1.3.
const KEY_SUFFIX: &str = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
/// A browser cannot set headers. So it offers this subprotocol, and its token as a second one.
const BEARER: &str = "Bearer";
const READ_BUFFER_BYTES: usize = 4 << 10;
/// The library copies each frame into a buffer that never shrinks, and moves the rest after each partial write.
const FRAGMENT_BYTES_MAX: usize = 64 << 10;
/// The bytes before the payload in a client's ping or pong.
const CONTROL_HEAD_BYTES: usize = 6;
/// The time for the closing handshake.
const CLOSE_TIME_MAX: Duration = Duration::from_secs(5);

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
    Ok((response.expect("Base64 is valid in a header"), upgrade))
}

/// Runs the call until it ends or the client leaves.
async fn serve(api: Arc<Api>, call: Call, connection: Upgraded) {
    let (bytes_max, is_stream) = (json_bytes_max(&api), call.route.has_reply_stream());
    let config = WebSocketConfig::default()
        .read_buffer_size(READ_BUFFER_BYTES)
        .max_message_size(Some(bytes_max))
        .max_frame_size(Some(bytes_max));
    // The library collects each message in its own buffer, so the bytes are counted as they arrive.
    let incomplete = call.account.hold_call();
    let counted =
        InspectReader::new(TokioIo::new(connection), |bytes| incomplete.replace(0, bytes.len()));
    let socket = WebSocketStream::from_raw_socket(counted, Role::Server, Some(config)).await;
    let (mut outgoing, mut incoming) = socket.split();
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
                    let text = account.hold_piece(message.into_data(), false, false);
                    // Fails if the method takes no more requests.
                    let _ = requests.send(Ok(text)).await;
                }
                // A ping may arrive between the fragments of a message.
                Ok(control) => incomplete.replace(CONTROL_HEAD_BYTES + control.len(), 0),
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
            // The reply stays on the account until its last fragment is sent.
            for fragment in fragments(&reply) {
                outgoing.send(Message::Frame(fragment)).await?;
            }
        }
        outgoing.close().await
    };
    let mut receive = pin!(receive);
    tokio::select! {
        () = &mut receive => {}
        _ = send => drop(tokio::time::timeout(CLOSE_TIME_MAX, receive).await),
    }
}

/// Returns the frames of one text message.
fn fragments(json: &Bytes) -> impl Iterator<Item = Frame> {
    let len = json.trim_ascii_end().len();
    (0..len).step_by(FRAGMENT_BYTES_MAX).map(move |start| {
        let end = len.min(start + FRAGMENT_BYTES_MAX);
        let kind = if start == 0 { Data::Text } else { Data::Continue };
        Frame::message(json.slice(start..end), OpCode::Data(kind), end == len)
    })
}
