//! The connections on the peer port. A caller may send only small messages until its greeting is admitted.
//!
//! The greeting is the first field of a request, so it can be checked before the rest of the message is read. This also
//! admits a state snapshot that a proxy sends over a new connection.
//!
//! A caller with a certificate gets no answer at all unless the certificate is that of a peer. `callers` has the one
//! exception.
//!
//! Until then, the callers share a small budget of memory. The callers of [`pages`] never leave that budget.
//!
//! The check of the greeting only lifts limits. `service` and `inbound` still check the caller of each request.

use std::convert::Infallible;
use std::future::poll_fn;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::header::CONTENT_TYPE;
use http::{Request, Response, StatusCode, Version};
use http_body::{Body, Frame};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use prost::Message as _;
use quorate_proto::quoratepb::Greeting;
use quorate_proto::quoratepb::peer_server::{PeerServer, SERVICE_NAME};
use quorate_proto::quoratepb::repair_server::{self, RepairServer};
use quorate_transport::Certificate;
use tokio::sync::{Notify, OnceCell};
use tokio_util::either::Either;
use tonic::Status;
use tonic::codegen::Service as _;

use super::admission::Call;
use super::callers::Invitation;
use super::progress::Arrivals;
use super::repair::TICKET_KEY;
use super::service::{STARTING, Service};
use super::{SILENCE_MAX, beat, pages};
use crate::net::{
    Acceptor, Account, ClientMemory, ClientThreads, ConnectionLimit, CountedBody, Intake, Listener,
    PrefixFirst, STRANGER_BYTES_MAX, Slot, Stream, caller_ip, seldom,
};

/// The largest request of a peer, in bytes: one entry may be as long as the log takes.
const REQUEST_BYTES_MAX: usize = 512 << 20;
/// Bytes that a peer may send before this member has read them.
const WINDOW_BYTES: u32 = 8 << 20;
/// Each frame costs a system call on both sides. Only a whole frame counts as progress, so a link needs 64 kbit/s.
const FRAME_BYTES_MAX: u32 = 64 << 10;
const PONG_TIMEOUT: Duration = Duration::from_secs(3600);
/// The largest message, or greeting, of a caller that is not admitted.
const UNADMITTED_BYTES_MAX: usize = 64 << 10;
/// The longest head of an HTTP/1 request, as in HTTP/2.
const HEAD_BYTES_MAX: usize = 16 << 10;
/// The buffer in which tonic encodes a reply.
const REPLY_BUFFER_BYTES: usize = 8 << 10;
/// The methods whose first message begins with a greeting.
const GREETED: [&str; 3] = ["/Raft", "/State", "/Ask"];
/// The protobuf tag of the field `greeting`.
const GREETING_TAG: u8 = 0x0a;

pub(super) async fn serve(
    listener: Listener,
    acceptor: Acceptor,
    limit: ConnectionLimit,
    service: Service,
) -> Infallible {
    let mut http = auto::Builder::new(TokioExecutor::new());
    // HTTP/1 has no pings, so `silent` would close an idle connection just while its client sends the next request.
    http.http1()
        .timer(TokioTimer::new())
        .keep_alive(false)
        .half_close(true)
        .title_case_headers(true)
        .max_buf_size(HEAD_BYTES_MAX);
    http.http2()
        .timer(TokioTimer::new())
        .max_frame_size(FRAME_BYTES_MAX)
        .initial_stream_window_size(WINDOW_BYTES)
        // Raft messages pass a state snapshot that waits for the disk.
        .initial_connection_window_size(2 * WINDOW_BYTES)
        .keep_alive_interval(SILENCE_MAX / 2)
        // The answer to a ping may wait behind entries, so `silent` closes a dead connection.
        .keep_alive_timeout(PONG_TIMEOUT);
    let service = Arc::new(service);
    let strangers = ClientMemory::new(STRANGER_BYTES_MAX);
    let serve = |socket: Stream, slot| {
        let (service, acceptor, http) = (Arc::clone(&service), acceptor.clone(), http.clone());
        let strangers = strangers.clone();
        async move {
            let address = caller_ip(&socket);
            let Some((stream, mut session)) = acceptor.accept(socket).await else { return };
            let certificate = session.certificate();
            let (open, over_budget) = strangers.open("");
            let account = open.account();
            let is_tls = matches!(stream, Either::Right(_));
            let intake = Intake::new(&account, is_tls);
            let stream = TokioIo::new(intake.meter(stream));
            let is_peer = OnceCell::new();
            let arrived = Arc::default();
            let caller = Arc::new(Caller {
                slot,
                account,
                intake,
                address,
                is_tls,
                certificate,
                is_peer,
                arrived,
            });
            let answer =
                service_fn(|request| answer(Arc::clone(&service), Arc::clone(&caller), request));
            let must_close = async {
                tokio::select! {
                    Ok(bytes) = over_budget => tracing::warn!(
                        address = address.map(tracing::field::display),
                        bytes,
                        "closed a connection on the peer port, because unknown callers hold too much memory"
                    ),
                    () = session.rejected() => {}
                    () = silent(&caller.intake) => tracing::debug!("connection of a peer was silent"),
                }
            };
            tokio::select! {
                end = caller.intake.serve(http.serve_connection(stream, answer)) => {
                    tracing::debug!(?end, "connection of a peer ended");
                }
                () = seldom(must_close) => {}
            }
        }
    };
    listener.accept_each("connection of a peer", &limit, &ClientThreads::default(), serve).await
}

/// Returns once no bytes have arrived for [`SILENCE_MAX`], not even the answer to a ping.
async fn silent(intake: &Intake) {
    let mut silence = Duration::ZERO;
    while silence < SILENCE_MAX {
        let before = intake.received_bytes();
        beat::next().await;
        silence = if intake.received_bytes() == before {
            silence + beat::INTERVAL
        } else {
            Duration::ZERO
        };
    }
}

/// The other end of a connection.
struct Caller {
    slot: Arc<Slot>,
    account: Account,
    intake: Intake,
    address: Option<IpAddr>,
    is_tls: bool,
    certificate: Option<Arc<Certificate>>,
    is_peer: OnceCell<()>,
    /// Signals bytes of any request.
    arrived: Arc<Notify>,
}

impl Caller {
    /// Checks the names in the certificate. A caller lacks one only if the listener requires none.
    async fn check_certificate(&self, service: &Service) -> Result<(), Status> {
        let Some(certificate) = &self.certificate else { return Ok(()) };
        let own = service.member().ok().map(|member| (&member.peers, &member.handle));
        let check = || service.security.check(certificate, self.address, own);
        self.is_peer.get_or_try_init(check).await.copied()
    }
}

/// Counts a request at once, and returns the future of its response.
fn answer(
    service: Arc<Service>,
    caller: Arc<Caller>,
    request: Request<Incoming>,
) -> impl Future<Output = Result<Response<tonic::body::Body>, Infallible>> {
    let (mut request, head) = caller.intake.admit(request);
    let memory = request.body().memory.clone();
    // The buffers of `RequestBody` and of tonic.
    let buffer_bytes = if caller.slot.is_exempt() { 0 } else { 2 * UNADMITTED_BYTES_MAX };
    memory.keep(0, buffer_bytes);
    let arrivals = Arrivals::on(&caller.arrived);
    request.extensions_mut().insert(arrivals.clone());
    let request = request.map(|rest| RequestBody {
        head: BytesMut::new(),
        rest,
        pieces: PrefixFirst::default(),
        arrivals,
    });
    async move {
        let Ok(response) = route(service, Arc::clone(&caller), request).await;
        drop(head);
        if caller.slot.is_exempt() {
            return Ok(response);
        }
        memory.keep(buffer_bytes, REPLY_BUFFER_BYTES);
        let hold = move |frame: Frame<Bytes>| {
            // The closure keeps the memory of the call until the body ends.
            let _call = &memory;
            frame.map_data(|data| caller.account.hold_piece(Bytes::copy_from_slice(&data), true))
        };
        Ok(response.map(|body| tonic::body::Body::new(body.map_frame(hold))))
    }
}

/// Any web page can make a browser send a POST by HTTP/1 to a plaintext port, and tonic would serve that as an RPC.
fn is_rpc<B>(request: &Request<B>) -> bool {
    let content_type = request.headers().get(CONTENT_TYPE);
    request.version() == Version::HTTP_2
        && content_type.is_some_and(|name| name.as_bytes().starts_with(b"application/grpc"))
}

async fn route(
    service: Arc<Service>,
    caller: Arc<Caller>,
    mut request: Request<RequestBody>,
) -> Result<Response<tonic::body::Body>, Infallible> {
    let path = request.uri().path();
    if !is_rpc(&request) {
        // A web page can point its own host name at this port (DNS rebinding).
        let is_foreign = !caller.is_tls && !service.security.http.allows_host(&request);
        let page = match caller.check_certificate(&service).await {
            Ok(()) if is_foreign => {
                pages::error(StatusCode::MISDIRECTED_REQUEST, pages::FOREIGN_HOST)
            }
            Ok(()) => pages::answer(&service, request.method(), path),
            Err(refusal) => pages::error(StatusCode::FORBIDDEN, refusal.message()),
        };
        return Ok(page.map(tonic::body::Body::new));
    }
    let of_repair = path.split_once(repair_server::SERVICE_NAME);
    let Some((_, method)) = of_repair.or(path.split_once(SERVICE_NAME)) else {
        return Ok(Status::unimplemented(pages::WRONG_PORT).into_http());
    };
    let is_listening = of_repair.is_none() && service.callers.are_awaited();
    if is_listening && GREETED.contains(&method) {
        service.callers.note(request.body_mut().greeting().await);
        return Ok(Status::unavailable(STARTING).into_http());
    }
    if is_listening && method == "/ListMembers" {
        request.extensions_mut().insert(Invitation);
        let mut server =
            PeerServer::from_arc(service).max_decoding_message_size(UNADMITTED_BYTES_MAX);
        return server.call(request).await;
    }
    if let Err(status) = caller.check_certificate(&service).await {
        return Ok(status.into_http());
    }
    if of_repair.is_some() {
        let mut server =
            RepairServer::from_arc(service).max_decoding_message_size(UNADMITTED_BYTES_MAX);
        return server.call(request).await;
    }
    let slot = &caller.slot;
    if !slot.is_exempt() && GREETED.contains(&method) {
        let ticket = request.headers().get(TICKET_KEY);
        let is_awaited = ticket.is_some_and(|ticket| service.awaited.has_ticket(ticket.as_bytes()));
        let call = if method == "/Raft" { Call::Raft } else { Call::Other };
        let admitted = async {
            if !is_awaited {
                let member = service.member()?;
                let greeting = request.body_mut().greeting().await;
                member.peers.check_greeting(greeting, call, &member.handle).await?;
            }
            Ok::<_, Status>(())
        };
        match admitted.await {
            Ok(()) => {
                slot.exempt();
                caller.intake.exempt();
            }
            Err(status) => return Ok(status.into_http()),
        }
    }
    let bytes_max = if slot.is_exempt() { REQUEST_BYTES_MAX } else { UNADMITTED_BYTES_MAX };
    PeerServer::from_arc(service).max_decoding_message_size(bytes_max).call(request).await
}

struct RequestBody {
    /// The bytes that were read for the greeting. tonic reads them again.
    head: BytesMut,
    rest: CountedBody,
    pieces: PrefixFirst,
    arrivals: Arrivals,
}

impl RequestBody {
    /// Reads the start of the first message, and returns its greeting.
    async fn greeting(&mut self) -> Option<Greeting> {
        loop {
            // A gRPC message follows a flag and its length.
            if let Some((&[_, len @ ..], message)) = self.head.split_first_chunk::<5>()
                && let len = UNADMITTED_BYTES_MAX.min(u32::from_be_bytes(len) as usize)
                && let Some(start) = message.get(..len)
            {
                let greeting = start.strip_prefix(&[GREETING_TAG])?;
                let greeting = Greeting::decode_length_delimited(greeting).ok()?;
                self.rest.memory.keep(0, greeting.peer_urls.capacity() * size_of::<String>());
                return Some(greeting);
            }
            let frame = poll_fn(|cx| Pin::new(&mut self.rest).poll_frame(cx)).await?.ok()?;
            self.head.extend_from_slice(frame.data_ref()?);
        }
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        if let Some(rest) = self.pieces.take_rest() {
            return Poll::Ready(Some(Ok(Frame::data(rest))));
        }
        if self.head.is_empty() {
            let frame = ready!(Pin::new(&mut self.rest).poll_frame(cx));
            self.arrivals.note_frame();
            return Poll::Ready(frame).map_ok(|frame| frame.map_data(|data| self.pieces.cut(data)));
        }
        let head = std::mem::take(&mut self.head).freeze();
        Poll::Ready(Some(Ok(Frame::data(self.pieces.cut(head)))))
    }
}
