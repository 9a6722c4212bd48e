//! The JSON gateway: etcd's API as `POST /v3/…`, for clients without gRPC.
//!
//! ```text
//! JSON -> requests -> from_json -> gRPC messages -> Api::call_from -> gRPC messages -> to_json -> replies -> JSON
//! ```
//!
//! The gateway only translates. Each request becomes a gRPC call in process, with the limits, permissions and metrics
//! of any other call. The descriptors of the `.proto` files define the JSON, and `routes` defines the paths.
//! `websocket` carries the same JSON in both directions.

mod from_json;
mod replies;
mod requests;
mod routes;
mod to_json;
mod websocket;

use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http::header::{AUTHORIZATION, CONTENT_TYPE, WWW_AUTHENTICATE};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode};
use http_body::Frame;
use http_body_util::{Full, StreamBody};
use tonic::{Code, Status};

use self::replies::Replies;
use self::requests::{Input, Requests, Upload};
use self::routes::Route;
use super::body::ReplyBody;
use super::dispatch::Api;
use super::headers;
use super::request_body::Source;
use super::wire::ClientKind;
use crate::api::caller::Caller;
use crate::api::errors::Refusal;
use crate::net::{Account, CountedBody};

pub(crate) use routes::{is_gateway_path, method_of};
pub(crate) use websocket::{WebSocketSession, accept_websocket, is_websocket};

/// Headers that a call takes over unchanged.
const FORWARDED: [&str; 4] = ["authorization", "grpc-timeout", "traceparent", "tracestate"];
/// The metadata that a client can set, each with the name of its HTTP header.
const METADATA: [(&str, &str); 4] = [
    ("token", "grpc-metadata-token"),
    ("authorization", "grpc-metadata-authorization"),
    ("hasleader", "grpc-metadata-hasleader"),
    ("client-api-version", "grpc-metadata-client-api-version"),
];

/// Answers an HTTP request whose path belongs to the gateway.
pub(crate) async fn answer(api: Arc<Api>, request: Request<CountedBody>) -> Response<ReplyBody> {
    let (head, body) = request.into_parts();
    let input = Upload::new(body).boxed();
    let call = match Call::new(&head) {
        Ok(_) if head.method != Method::POST => {
            return refusal(&Status::unimplemented("Method Not Allowed"));
        }
        Ok(call) => call,
        Err(status) => return refusal(&status),
    };
    let is_stream = call.route.has_reply_stream();
    let mut replies = call.start(api, input).await;
    // The first reply decides the HTTP status.
    let Some(first) = replies.next().await else {
        return Response::new(ReplyBody::page(String::new()));
    };
    match first {
        Err(status) => error(&status, is_stream),
        Ok(whole) if !is_stream && replies.is_between_messages() => match replies.next().await {
            Some(Err(status)) => refusal(&status),
            _ => success(Full::new(whole)),
        },
        Ok(first) => {
            let pieces = stream::iter([Ok(first)]).chain(replies).map(move |piece| match piece {
                Err(status) if is_stream => Ok(Frame::data(error_json(&status, true))),
                piece => piece.map(Frame::data),
            });
            success(StreamBody::new(pieces))
        }
    }
}

/// Returns the response of a member that stops before it serves.
pub(crate) fn stopping() -> Response<ReplyBody> {
    refusal(&Refusal::STOPPED.into())
}

/// A gRPC call that has not started yet.
struct Call {
    route: Route,
    metadata: HeaderMap,
    account: Account,
    /// Whether the client needs each reply in one piece.
    needs_whole_replies: bool,
}

impl Call {
    /// Returns the call that the head of an HTTP request asks for.
    ///
    /// # Errors
    /// The path is unknown, or the timeout is malformed.
    fn new(head: &Parts) -> Result<Self, Status> {
        let route = Route::find(head.uri.path()).ok_or_else(|| Status::not_found("Not Found"))?;
        let mut metadata = HeaderMap::new();
        for (name, header) in METADATA.into_iter().chain(FORWARDED.map(|name| (name, name))) {
            if let Some(value) = head.headers.get(header) {
                metadata.insert(name, value.clone());
            }
        }
        headers::deadline(&metadata).map_err(|error| Status::invalid_argument(error.message()))?;
        let account = head.extensions.get::<Account>().cloned().unwrap_or_default();
        // Clients of a stream parse each HTTP chunk as one message.
        Ok(Self { needs_whole_replies: route.has_reply_stream(), route, metadata, account })
    }

    fn set_token(&mut self, token: HeaderValue) {
        self.metadata.insert(AUTHORIZATION, token);
    }

    async fn start(self, api: Arc<Api>, input: Input) -> Replies {
        let Self { route, mut metadata, account, needs_whole_replies } = self;
        metadata.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        let requests = Requests::new(input, &route, json_bytes_max(&api), &account);
        let mut request = Request::new(Source::Translated(tonic::body::Body::new(requests)));
        *request.method_mut() = Method::POST;
        *request.uri_mut() = route.grpc_path();
        request.extensions_mut().insert(Caller::by_token(account.clone(), &metadata));
        *request.headers_mut() = metadata;
        let reply = api.call_from(request, account.clone(), ClientKind::Library).await;
        Replies::new(reply, &route, needs_whole_replies, account)
    }
}

/// Returns the length limit of one JSON request. Base64 adds a third to a message, and field names add more.
fn json_bytes_max(api: &Api) -> usize {
    api.message_bytes_max().saturating_mul(2)
}

/// Returns the response with the replies of a call, whose pieces are on the client's account.
fn success<B>(body: B) -> Response<ReplyBody>
where
    B: http_body::Body<Data = Bytes, Error: Into<tonic::codegen::StdError>> + Send + 'static,
{
    // etcd's gateway passes on the headers of its gRPC call, of which this is the only one.
    const CALL_CONTENT_TYPE: &str = "grpc-metadata-content-type";
    let mut response = json(ReplyBody::unrecorded(tonic::body::Body::new(body)));
    response.headers_mut().insert(CALL_CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    response
}

fn json(body: ReplyBody) -> Response<ReplyBody> {
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

fn refusal(status: &Status) -> Response<ReplyBody> {
    error(status, false)
}

/// Returns the response to a call that failed before its first reply.
fn error(status: &Status, is_stream: bool) -> Response<ReplyBody> {
    let mut response = json(ReplyBody::whole(error_json(status, is_stream)));
    *response.status_mut() = http_status(status.code());
    if status.code() == Code::Unauthenticated
        && let Ok(reason) = HeaderValue::from_str(status.message())
    {
        response.headers_mut().insert(WWW_AUTHENTICATE, reason);
    }
    response
}

fn error_json(status: &Status, is_stream: bool) -> Bytes {
    let error = serde_json::json!({"code": status.code() as i32, "message": status.message()});
    if is_stream { format!("{{\"error\":{error}}}\n") } else { error.to_string() }.into()
}

/// Maps a gRPC code as `google.rpc.Code` defines it.
fn http_status(code: Code) -> StatusCode {
    let status = match code {
        Code::Ok => 200,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => 400,
        Code::Unauthenticated => 401,
        Code::PermissionDenied => 403,
        Code::NotFound => 404,
        Code::AlreadyExists | Code::Aborted => 409,
        Code::ResourceExhausted => 429,
        Code::Cancelled => 499,
        Code::Unknown | Code::Internal | Code::DataLoss => 500,
        Code::Unimplemented => 501,
        Code::Unavailable => 503,
        Code::DeadlineExceeded => 504,
    };
    StatusCode::from_u16(status).expect("each status has three digits")
}
