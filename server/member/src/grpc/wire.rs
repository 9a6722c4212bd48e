//! Sends a reply in the frames and headers that etcd would choose.
//!
//! The standards leave a server many choices, and hyper, h2 and tonic make other ones than gRPC for Go. No gRPC library
//! notices that. But some clients are written by hand on top of HTTP/2, and were only ever tested against etcd. For
//! example, eetcd, which RabbitMQ ships, relies on all of these:
//!
//! - Each message begins a DATA frame. eetcd decodes only one message when a frame arrives.
//! - The headers wait for the first message. If the headers of `Observe` are late, eetcd concludes that the election has no leader.
//! - `grpc-message` keeps its spaces. eetcd compares the raw text, to find out whether its token has expired.
//! - The trailers of a success have an empty `grpc-message`. eetcd's campaign waits for exactly these two fields.
//!
//! The status is the same for all clients. The frames depend on the [`ClientKind`]. `tests/tests/etcd/wire` compares all
//! of this with a real etcd, and lists the remaining differences.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http::header::{CONTENT_TYPE, USER_AGENT};
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body::{Body, Frame};
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::PollSemaphore;
use tonic::Status;

use super::body::{Framing, ReplyBody};
use super::request_body::Source;
use crate::net::{Account, Held};

/// A longer error text is cut off. Such a text quotes the request, and no account counts it while it waits in h2.
const ERROR_BYTES_MAX: usize = 4 << 10;
/// A longer content type is not repeated in the reply, because no account would count it either.
const CONTENT_TYPE_BYTES_MAX: usize = 64;
/// The memory of a frame that waits in h2, without its payload.
const QUEUED_FRAME_BYTES: usize = 384;
/// The most frames of a stream that wait in h2, beside the last frame of each piece. h2 only limits their payload. A slow
/// client with tiny events would therefore take over half a megabyte for each stream, and the budget would close it.
const QUEUED_FRAMES_MAX: usize = 64;
const GO_LIBRARY: &str = "grpc-go/";
/// The names with which gRPC libraries begin a word of `user-agent`. The libraries for Python, C++, Ruby and PHP are built on
/// `grpc-c`. Our own tools and the operator use tonic.
const LIBRARIES: [&str; 6] =
    [GO_LIBRARY, "tonic/", "grpc-java-", "grpc-c/", "grpc-node-js/", "grpc-dotnet/"];

/// How much a client may assume about the frames of a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClientKind {
    /// A gRPC library, or our JSON gateway. It finds the messages in frames of any size, so messages may share a frame.
    ///
    /// Shared frames cost less CPU time for each event. They also protect tonic: h2 takes many small unread frames for an
    /// attack, so with a frame for each message, one burst would end the connection of an application that pauses. The
    /// headers of a stream leave at once, because a tonic application cannot continue without them, for example to send its
    /// first request. [`is_renewal_by_go`] is the exception.
    Library,
    /// Any other client gets etcd's frames. eetcd sends no `user-agent`, so the exceptions cannot be listed instead.
    Unknown,
}

impl ClientKind {
    pub(super) fn of(request: &HeaderMap) -> Self {
        let is_library =
            |word: &[u8]| LIBRARIES.iter().any(|name| word.starts_with(name.as_bytes()));
        match agent_words(request).any(is_library) {
            true => Self::Library,
            false => Self::Unknown,
        }
    }
}

/// Returns whether a request opens a stream of renewals with gRPC for Go, whose headers wait for the first reply as in etcd.
///
/// That library never waits for the headers before it sends, and etcd's client opens such a stream for each single renewal.
/// Early headers would cost each of those renewals a second write.
pub(super) fn is_renewal_by_go<B>(request: &Request<B>) -> bool {
    let is_go = |word: &[u8]| word.starts_with(GO_LIBRARY.as_bytes());
    request.uri().path() == "/etcdserverpb.Lease/LeaseKeepAlive"
        && agent_words(request.headers()).any(is_go)
}

/// Returns the words of `user-agent`, the last one first. An application's own name comes before that of its library.
fn agent_words(request: &HeaderMap) -> impl Iterator<Item = &[u8]> {
    let agent = request.get(USER_AGENT).map_or(&b""[..], HeaderValue::as_bytes);
    agent.rsplit(|byte| *byte == b' ')
}

/// Returns the content type of a request if it names a codec, as in `application/grpc+proto`. etcd's reply repeats it.
pub(super) fn content_type_with_codec(request: &HeaderMap) -> Option<HeaderValue> {
    let content_type = request.get(CONTENT_TYPE)?.as_bytes();
    let codec = content_type.strip_prefix(b"application/grpc+")?;
    if codec.is_empty() || content_type.len() > CONTENT_TYPE_BYTES_MAX {
        return None;
    }
    // Without the copy, the value would keep the whole buffer of its request.
    HeaderValue::from_bytes(content_type).ok()
}

/// Rewrites the `grpc-message` of the headers or trailers that end a call, which tonic has written.
pub(super) fn respell_status(headers: &mut HeaderMap) {
    let text = headers.entry(Status::GRPC_MESSAGE).or_insert(HeaderValue::from_static(""));
    if !text.is_empty() {
        let respelled = with_fewest_escapes(shortened(text.as_bytes()));
        *text = HeaderValue::from_bytes(&respelled).expect("printable characters are valid");
    }
}

fn shortened(escaped: &[u8]) -> &[u8] {
    if escaped.len() <= ERROR_BYTES_MAX {
        return escaped;
    }
    let mut start = &escaped[..ERROR_BYTES_MAX];
    // The cut must not divide the escapes of a character.
    while let Some(at) = start.iter().rev().take(3).position(|byte| *byte == b'%') {
        start = &start[..start.len() - at - 1];
    }
    start
}

/// Undoes the escapes of all printable ASCII characters but `%`, which gRPC for Go leaves unescaped.
///
/// A space at either end stays escaped, because HTTP/2 forbids it there (RFC 9113, section 8.2.1).
fn with_fewest_escapes(mut escaped: &[u8]) -> Vec<u8> {
    let mut text = Vec::with_capacity(escaped.len());
    while let [first, rest @ ..] = escaped {
        let (byte, rest) = match split_escape(escaped) {
            Some((b'%', _)) => (*first, rest),
            Some((b' ', behind)) if text.is_empty() || behind.is_empty() => (*first, rest),
            Some((byte @ b' '..=b'~', behind)) => (byte, behind),
            _ => (*first, rest),
        };
        text.push(byte);
        escaped = rest;
    }
    text
}

/// Returns the byte for which an escape at the start of `text` stands, and the text behind that escape.
fn split_escape(text: &[u8]) -> Option<(u8, &[u8])> {
    let (digits, behind) = text.strip_prefix(b"%")?.split_at_checked(2)?;
    Some((u8::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()?, behind))
}

/// Ends the request of a unary call after its first message, as etcd does.
///
/// tonic would wait until the client ends its side of the stream. A client that was written against etcd may never do that.
pub(super) fn first_message(source: Source) -> Source {
    let mut open = Some(source);
    let mut framing = Framing::default();
    let frames = stream::poll_fn(move |cx| {
        let Some(source) = &mut open else { return Poll::Ready(None) };
        let mut frame = ready!(source.poll_frame(cx));
        if let Some(Ok(frame)) = &mut frame
            && let Some(data) = frame.data_mut().filter(|data| !data.is_empty())
        {
            data.truncate(framing.take_within_message(data));
            if framing.is_between_messages() {
                open = None;
            }
        }
        Poll::Ready(frame)
    });
    Source::Translated(tonic::body::Body::new(StreamBody::new(frames)))
}

/// Returns `reply` with the same frames, once the first of them is ready.
pub(super) async fn with_first_frame(reply: Response<ReplyBody>) -> Response<ReplyBody> {
    if reply.body().is_end_stream() {
        return reply;
    }
    let (head, mut body) = reply.into_parts();
    let first = body.frame().await;
    let frames = StreamBody::new(stream::iter(first).chain(BodyStream::new(body)));
    Response::from_parts(head, ReplyBody::unrecorded(tonic::body::Body::new(frames)))
}

/// Returns `reply` once its first message is ready, with a body in which each message begins a frame.
///
/// If the call ends without a message, the status goes into the headers, and the reply has no body.
pub(super) async fn in_etcd_frames(reply: Response<ReplyBody>) -> Response<ReplyBody> {
    let (mut head, mut body) = reply.into_parts();
    let is_open = !head.headers.contains_key(Status::GRPC_STATUS);
    let Some(account) = body.memory().filter(|_| is_open).map(|memory| memory.account()) else {
        return Response::from_parts(head, body);
    };
    let first = body.frame().await;
    let body = match first.map(|frame| frame.map(Frame::into_data)) {
        Some(Ok(Ok(unsent))) => tonic::body::Body::new(MessageFrames::new(unsent, body, account)),
        Some(Ok(Err(trailers))) => {
            head.headers.extend(trailers.into_trailers().unwrap_or_default());
            tonic::body::Body::empty()
        }
        Some(Err(status)) => return ReplyBody::refusal(status),
        None => tonic::body::Body::empty(),
    };
    Response::from_parts(head, ReplyBody::unrecorded(body))
}

/// Cuts the pieces of a reply behind each message. h2 never joins two pieces in one frame.
struct MessageFrames {
    body: ReplyBody,
    /// The rest of the last piece of `body`.
    unsent: Bytes,
    framing: Framing,
    account: Account,
    /// Has a permit for each further [`QueuedFrame`]. `None` until a piece has several messages.
    queue: Option<PollSemaphore>,
}

/// A frame that is on the client's account until h2 has sent it.
struct QueuedFrame {
    payload: Bytes,
    _memory: Held,
    _place: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for QueuedFrame {
    fn as_ref(&self) -> &[u8] {
        &self.payload
    }
}

impl MessageFrames {
    fn new(unsent: Bytes, body: ReplyBody, account: Account) -> Self {
        Self { body, unsent, framing: Framing::default(), account, queue: None }
    }

    fn poll_payload(&mut self, cx: &mut Context<'_>) -> Poll<Bytes> {
        let mut advanced = self.framing;
        let len = advanced.take_within_message(&self.unsent);
        if len == self.unsent.len() {
            self.framing = advanced;
            return Poll::Ready(std::mem::take(&mut self.unsent));
        }
        let new_queue = || PollSemaphore::new(Arc::new(Semaphore::new(QUEUED_FRAMES_MAX)));
        let place = ready!(self.queue.get_or_insert_with(new_queue).poll_acquire(cx));
        self.framing = advanced;
        // The account counts only one frame for the whole piece. In h2, each frame takes several times the memory of a tiny
        // event, so a client that does not read would otherwise hold memory that no budget sees.
        Poll::Ready(Bytes::from_owner(QueuedFrame {
            payload: self.unsent.split_to(len),
            _memory: self.account.hold_bytes(QUEUED_FRAME_BYTES),
            _place: place.expect("nobody closes the queue"),
        }))
    }
}

impl Body for MessageFrames {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        while self.unsent.is_empty() {
            let Some(frame) = ready!(Pin::new(&mut self.body).poll_frame(cx)) else {
                return Poll::Ready(None);
            };
            match frame?.into_data() {
                Ok(piece) => self.unsent = piece,
                Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
            }
        }
        self.poll_payload(cx).map(|payload| Some(Ok(Frame::data(payload))))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use http_body_util::BodyDataStream;
    use tonic::Code;

    use super::*;

    fn with_header(name: http::HeaderName, value: &str) -> HeaderMap {
        HeaderMap::from_iter([(name, value.parse().unwrap())])
    }

    #[test]
    fn libraries_are_known_by_their_user_agents() {
        let kind = |agent| ClientKind::of(&with_header(USER_AGENT, agent));
        for agent in [
            "grpc-go/1.83.2",
            "kube-apiserver/v1.37.0 grpc-go/1.83.2",
            "tonic/0.14.11",
            "shop/1 tonic/0.14.11",
            "grpc-java-netty/1.70.0",
            "grpc-java-okhttp/1.70.0",
            "grpc-python-asyncio/1.76.0 grpc-c/51.0.0 (linux; chttp2)",
            "grpc-node-js/1.14.0",
            "grpc-dotnet/2.71.0 (.NET 9.0.0; CLR 9.0.0; net8.0; linux; x64)",
        ] {
            assert_eq!(kind(agent), ClientKind::Library, "{agent}");
        }
        for agent in ["", "curl/8.14.1", "grpc-erlang/0.1.0", "platonic/1", "Go-http-client/2.0"] {
            assert_eq!(kind(agent), ClientKind::Unknown, "{agent}");
        }
        assert_eq!(ClientKind::of(&HeaderMap::new()), ClientKind::Unknown);
    }

    #[test]
    fn only_a_short_codec_is_repeated() {
        let repeated = |value: &str| content_type_with_codec(&with_header(CONTENT_TYPE, value));
        assert_eq!(repeated("application/grpc+proto").unwrap(), "application/grpc+proto");
        let long = format!("application/grpc+{}", "x".repeat(CONTENT_TYPE_BYTES_MAX));
        for value in ["application/grpc", "application/grpc+", "text/plain", &long] {
            assert_eq!(repeated(value), None, "{value}");
        }
    }

    fn sent_status(text: &str) -> HeaderMap {
        ReplyBody::refusal(Status::not_found(text)).into_parts().0.headers
    }

    #[test]
    fn error_texts_are_escaped_as_by_etcd() {
        for (text, expected) in [
            ("etcdserver: invalid auth token", "etcdserver: invalid auth token"),
            ("\"#<>`?{}~", "\"#<>`?{}~"),
            ("100% of %20", "100%25 of %2520"),
            ("\u{fc}\n\t\x7f", "%C3%BC%0A%09%7F"),
            ("  a  ", "%20 a %20"),
            ("", ""),
        ] {
            assert_eq!(sent_status(text)[Status::GRPC_MESSAGE], expected);
        }
    }

    proptest::proptest! {
        #[test]
        fn tonic_decodes_every_error_text(text in "([ %2057B]|[ -~]|(?s:.)){0,40}") {
            let status = Status::from_header_map(&sent_status(&text)).unwrap();
            assert_eq!(status.message(), text);
        }
    }

    #[test]
    fn long_error_is_cut_between_characters() {
        for start in ["", "a", "ab", "abc"] {
            let text = start.to_owned() + &"a\u{fc} \u{20ac}".repeat(1000);
            let status = Status::from_header_map(&sent_status(&text)).unwrap();
            assert_eq!(status.code(), Code::NotFound);
            assert!(text.starts_with(status.message()), "{status}");
            assert!((1000..ERROR_BYTES_MAX).contains(&status.message().len()));
        }
    }

    /// Returns messages with their prefixes.
    fn messages() -> Vec<Vec<u8>> {
        let message = |len: u8| [&[0, 0, 0, 0, len][..], &vec![len; len.into()]].concat();
        [3, 0, 0, 40, 1].map(message).into()
    }

    fn in_pieces(bytes: &[u8], piece_len: usize) -> tonic::body::Body {
        let frame = |piece| Ok::<_, Status>(Frame::data(Bytes::copy_from_slice(piece)));
        let frames: Vec<_> = bytes.chunks(piece_len).map(frame).collect();
        // The client never ends its side.
        tonic::body::Body::new(StreamBody::new(stream::iter(frames).chain(stream::pending())))
    }

    #[tokio::test]
    async fn each_message_begins_a_frame_whatever_the_pieces() {
        let all = messages().concat();
        for piece_len in 1..=all.len() {
            let body = ReplyBody::unrecorded(in_pieces(&all, piece_len));
            let mut frames = MessageFrames::new(Bytes::new(), body, Account::default());
            for message in messages() {
                let mut received = Vec::new();
                while received.len() < message.len() {
                    received.extend(frames.frame().await.unwrap().unwrap().into_data().unwrap());
                }
                assert_eq!(received, message, "pieces of {piece_len}");
            }
        }
    }

    #[test]
    fn only_renewals_of_go_get_late_headers() {
        for (path, agent, expected) in [
            ("/etcdserverpb.Lease/LeaseKeepAlive", "shop/1 grpc-go/1.83.2", true),
            ("/etcdserverpb.Lease/LeaseKeepAlive", "tonic/0.14.11", false),
            ("/etcdserverpb.Watch/Watch", "grpc-go/1.83.2", false),
        ] {
            let request = Request::post(path).header(USER_AGENT, agent).body(()).unwrap();
            assert_eq!(is_renewal_by_go(&request), expected, "{path} {agent}");
        }
    }

    #[tokio::test]
    async fn late_headers_wait_for_one_frame_and_lose_none() {
        let reply = |bytes| Response::new(ReplyBody::unrecorded(in_pieces(bytes, 2)));
        assert!(with_first_frame(reply(&b""[..])).now_or_never().is_none());
        let body = with_first_frame(reply(&b"abcdef"[..])).await.into_body();
        let pieces: Vec<Bytes> =
            BodyDataStream::new(body).take(3).map(Result::unwrap).collect().await;
        assert_eq!(pieces, ["ab", "cd", "ef"]);
        let refusal = with_first_frame(ReplyBody::refusal(Status::not_found(""))).await;
        assert!(refusal.body().is_end_stream(), "the status in the headers must end the stream");
    }

    #[test]
    fn tiny_messages_wait_while_many_frames_are_unsent() {
        let message = &messages()[0];
        let body = ReplyBody::unrecorded(tonic::body::Body::empty());
        let mut frames = MessageFrames::new(message.repeat(1000).into(), body, Account::default());
        let mut cx = Context::from_waker(std::task::Waker::noop());
        let mut next = || match Pin::new(&mut frames).poll_frame(&mut cx) {
            Poll::Ready(frame) => frame.map(|frame| frame.unwrap().into_data().unwrap()),
            Poll::Pending => None,
        };
        let unsent: Vec<Bytes> = std::iter::from_fn(&mut next).collect();
        assert_eq!(unsent.len(), QUEUED_FRAMES_MAX);
        drop(unsent);
        let sent = std::iter::from_fn(next).filter(|payload| payload == message);
        assert_eq!(sent.count(), 1000 - QUEUED_FRAMES_MAX);
    }

    #[tokio::test]
    async fn unary_request_ends_after_its_first_message() {
        let all = messages().concat();
        for piece_len in 1..=all.len() {
            let source = first_message(Source::Translated(in_pieces(&all, piece_len)));
            let Source::Translated(body) = source else { panic!("the source is wrapped") };
            let pieces: Vec<Bytes> = BodyDataStream::new(body).map(Result::unwrap).collect().await;
            assert_eq!(pieces.concat(), messages()[0], "pieces of {piece_len}");
        }
    }
}
