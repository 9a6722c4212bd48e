//! The HTTP client for object stores. A request may take any time, as long as its bytes move.
//!
//! The timeouts of `object_store` cannot express that: even its read timeout runs while a request is being sent.
//! This client also repeats failed requests, by the rules in [`retry`](super::retry).

use std::error::Error;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::header::IF_NONE_MATCH;
use http::{HeaderValue, Method, StatusCode};
use http_body::{Body, Frame};
use http_body_util::BodyExt as _;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody,
    HttpResponse, HttpResponseBody, HttpService, ReqwestConnector,
};
use object_store::{Certificate, ClientOptions, PutPayload};
use parking_lot::Mutex;
use quorate_base::text::root_cause;
use tokio::time::{Sleep, sleep, timeout};

use super::object::{warn, without_details};
use super::retry::{Backoff, ErrorResponse, NoProgress, PATIENCE, SHORT_LIMIT, is_transient};

/// The unit in which the progress of an upload is visible.
const CHUNK_BYTES: usize = 32 << 10;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug)]
pub(super) struct Connector {
    /// The longest time without progress.
    pub(super) stall_limit: Duration,
    /// CAs that are trusted besides those of the system.
    pub(super) roots: Vec<Certificate>,
    /// Whether S3 must refuse to complete an upload whose name is taken. `object_store` has no such option.
    pub(super) never_replaces: bool,
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let options = options.clone().with_timeout_disabled();
        let options =
            self.roots.iter().cloned().fold(options, ClientOptions::with_root_certificate);
        Ok(HttpClient::new(Client {
            inner: ReqwestConnector::default().connect(&options)?,
            stall_limit: self.stall_limit,
            never_replaces: self.never_replaces,
            last_part: Mutex::new(None),
        }))
    }
}

#[derive(Debug)]
struct Client {
    inner: HttpClient,
    stall_limit: Duration,
    never_replaces: bool,
    /// The time at which the store last accepted a part of an upload.
    last_part: Mutex<Option<Instant>>,
}

#[tonic::async_trait]
impl HttpService for Client {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let response = self.repeat(&request).await?;
        PATIENCE.record_response(server_of(&request));
        Ok(response)
    }
}

impl Client {
    /// Sends a request until it has a response for `object_store`, or no further attempt makes sense.
    async fn repeat(&self, request: &HttpRequest) -> Result<HttpResponse, HttpError> {
        let server = server_of(request);
        let mut last = match self.attempt(request.clone()).await {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        let mut backoff = Backoff::begin(Instant::now());
        let mut has_warned = false;
        while is_transient(&last) {
            let limit = PATIENCE.limit(server, &last, self.stall_limit);
            let last_part = *self.last_part.lock();
            let stalled_for = backoff.stalled_for(last_part, Instant::now());
            if stalled_for >= limit {
                PATIENCE.record_stall(server);
                return Err(permanent(NoProgress { stall_limit: limit, last }));
            }
            // The endpoint may be mistyped, so say early why the command waits.
            if stalled_for >= SHORT_LIMIT && !has_warned {
                has_warned = true;
                let cause = without_details(root_cause(&last));
                warn(&format!("a request to {server} fails: {cause}; retrying for {limit:?}"));
            }
            sleep(backoff.next_pause().min(limit - stalled_for)).await;
            last = match self.attempt(request.clone()).await {
                Ok(response) if backoff.may_have_expired(response.status(), Instant::now()) => {
                    break;
                }
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
        }
        Err(permanent(last))
    }

    /// Sends a request once, and reads enough of the response to know whether the attempt has succeeded.
    async fn attempt(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let purpose = Purpose::of(&request);
        let response = match self.never_replaces && purpose == Purpose::Completion {
            true => self.send_if_absent(request).await?,
            false => self.send(request).await?,
        };
        let (head, body) = response.into_parts();
        let mut body = Download::new(body, self.stall_limit);
        if purpose == Purpose::Download && head.status.is_success() {
            // If a download breaks, `object_store` requests the rest. Count a response without any bytes as a failed
            // attempt, so that the library resumes only downloads that advance.
            body.first = body.frame().await.transpose()?;
            return Ok(HttpResponse::from_parts(head, HttpResponseBody::new(body)));
        }
        let body = body.collect().await?.to_bytes();
        if let Some(error) = ErrorResponse::find(head.status, &body) {
            return Err(HttpError::new(HttpErrorKind::Unknown, error));
        }
        if purpose == Purpose::Part && head.status.is_success() {
            *self.last_part.lock() = Some(Instant::now());
        }
        Ok(HttpResponse::from_parts(head, body.into()))
    }

    /// Sends a request on the condition that its object does not exist. The signature of S3 need not cover that header.
    async fn send_if_absent(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let mut conditional = request.clone();
        conditional.headers_mut().insert(IF_NONE_MATCH, HeaderValue::from_static("*"));
        let response = self.send(conditional).await?;
        if !matches!(response.status(), StatusCode::NOT_IMPLEMENTED | StatusCode::BAD_REQUEST) {
            return Ok(response);
        }
        let (head, body) = response.into_parts();
        let body = Download::new(body, self.stall_limit);
        match ErrorResponse::find(head.status, &body.collect().await?.to_bytes()) {
            // `400 RequestTimeout` says nothing about the condition, so the next attempt must keep it.
            Some(error) => Err(HttpError::new(HttpErrorKind::Unknown, error)),
            // Some compatible servers know no conditions.
            None => self.send(request).await,
        }
    }

    /// Sends a request and waits for the head of the response.
    async fn send(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let chunks = split(request.body_mut()).await?;
        let mut response = pin!(self.inner.execute(request));
        let (mut position, mut moved_at) = (None, Instant::now());
        while moved_at.elapsed() < self.stall_limit {
            if let Ok(result) = timeout(PROGRESS_INTERVAL, &mut response).await {
                return result;
            }
            // A request body has no progress callback. But the connection holds a reference to a chunk only while it
            // writes that chunk. So the upload is moving as long as the first shared chunk keeps changing.
            let writing = chunks.iter().position(|chunk| !chunk.is_unique());
            if writing != position {
                (position, moved_at) = (writing, Instant::now());
            }
        }
        Err(stalled(self.stall_limit))
    }
}

fn server_of(request: &HttpRequest) -> &str {
    request.uri().host().unwrap_or_default()
}

/// The purpose of a request, in the protocols of all three stores.
#[derive(Clone, Copy, PartialEq)]
enum Purpose {
    /// Reads an object, which may be larger than memory.
    Download,
    Part,
    /// Turns the parts of an upload into an object.
    Completion,
    /// Any other request, such as a listing. Its response is small.
    Other,
}

impl Purpose {
    fn of(request: &HttpRequest) -> Self {
        let query = request.uri().query().unwrap_or_default();
        let has = |start: &str| query.split('&').any(|parameter| parameter.starts_with(start));
        match *request.method() {
            Method::GET if !has("list-type=") && !has("comp=list") => Self::Download,
            Method::PUT if has("partNumber=") || has("blockid=") => Self::Part,
            Method::POST if has("uploadId=") => Self::Completion,
            _ => Self::Other,
        }
    }
}

/// Splits the body of an upload into chunks with separate reference counts, and returns the chunks.
async fn split(body: &mut HttpRequestBody) -> Result<PutPayload, HttpError> {
    // A body in one piece is a short request, and no upload. Splitting it would drop its `Content-Length`.
    if body.as_bytes().is_some() {
        return Ok(PutPayload::new());
    }
    let mut chunks = Vec::new();
    while let Some(frame) = poll_fn(|context| Pin::new(&mut *body).poll_frame(context)).await {
        let data = frame?.into_data().unwrap_or_default();
        chunks.extend(data.chunks(CHUNK_BYTES).map(Bytes::copy_from_slice));
    }
    let chunks: PutPayload = chunks.into_iter().collect();
    *body = chunks.clone().into();
    Ok(chunks)
}

/// A response body that fails if it stalls. `object_store` then requests the rest.
struct Download {
    body: HttpResponseBody,
    limit: Duration,
    timer: Option<Pin<Box<Sleep>>>,
    /// A frame that was read ahead.
    first: Option<Frame<Bytes>>,
}

impl Download {
    fn new(body: HttpResponseBody, limit: Duration) -> Self {
        Self { body, limit, timer: None, first: None }
    }
}

impl Body for Download {
    type Data = Bytes;
    type Error = HttpError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, HttpError>>> {
        let Self { body, limit, timer, first } = &mut *self;
        if let Some(frame) = first.take() {
            return Poll::Ready(Some(Ok(frame)));
        }
        if let Poll::Ready(frame) = Pin::new(body).poll_frame(context) {
            *timer = None;
            return Poll::Ready(frame);
        }
        ready!(timer.get_or_insert_with(|| Box::pin(sleep(*limit))).as_mut().poll(context));
        Poll::Ready(Some(Err(stalled(*limit))))
    }
}

/// Gives an error a kind that `object_store` does not retry.
fn permanent(error: impl Error + Send + Sync + 'static) -> HttpError {
    HttpError::new(HttpErrorKind::Unknown, error)
}

fn stalled(limit: Duration) -> HttpError {
    let text = format!("the transfer stalled for {limit:?}");
    HttpError::new_boxed(HttpErrorKind::Timeout, text.into())
}
