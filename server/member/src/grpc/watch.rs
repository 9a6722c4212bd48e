//! The bodies of a watch stream. The Watch service encodes its responses itself, so tonic has no part in them.

use std::pin::Pin;
use std::task::{Context as TaskContext, Poll, ready};

use bytes::{Bytes, BytesMut};
use http::{Request, Response};
use http_body::{Body, Frame};
use prost::Message as _;
use quorate_proto::etcdserverpb::WatchRequest;
use tokio_stream::Stream;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::Status;

use super::body::{response, trailers};
use super::request_body::RequestBody;
use crate::api::caller::Caller;
use crate::api::context::Context;
use crate::api::errors::Refusal;
use crate::api::watch::{WatchStream, split_message};
use crate::config::ProgressInterval;
use crate::runtime::handle::Handle;

/// An extension of a request. Once it is cancelled, the watch stream ends, so that its client resumes at another member.
///
/// A watcher whose last response is older than a compaction could not be resumed. Its stream stays until the next response,
/// unless the member is cut off and would never send one.
#[derive(Clone)]
pub(crate) struct EndOfWatch(pub(crate) CancellationToken);

impl EndOfWatch {
    pub(crate) const PATH: &str = "/etcdserverpb.Watch/Watch";
}

/// Opens the watch stream of a client.
pub(super) fn answer(
    context: Context,
    request: Request<RequestBody>,
    progress_interval: ProgressInterval,
) -> Response<tonic::body::Body> {
    let (mut head, body) = request.into_parts();
    let caller = Caller::take(&mut head.extensions, &head.headers);
    let requests = Box::pin(Requests { body, buffer: BytesMut::new() });
    let end = head.extensions.remove().map(|EndOfWatch(end)| End {
        is_due: Box::pin(end.cancelled_owned()),
        handle: context.handle().clone(),
    });
    let stream = WatchStream::open(context, caller, requests, progress_interval);
    let replies = Replies { stream, end, has_ended: false };
    response(tonic::body::Body::new(replies))
}

struct Replies {
    stream: WatchStream,
    end: Option<End>,
    has_ended: bool,
}

struct End {
    is_due: Pin<Box<WaitForCancellationFutureOwned>>,
    handle: Handle,
}

impl End {
    /// Returns the reason if `stream` has to end now.
    fn poll_reason(&mut self, stream: &WatchStream, cx: &mut TaskContext<'_>) -> Option<Refusal> {
        if self.is_due.as_mut().poll(cx).is_pending() {
            return None;
        }
        match self.handle.disconnects_clients() {
            true => stream.is_between_responses().then_some(Refusal::CUT_OFF),
            false => stream.is_resumable().then_some(Refusal::SLOW_DISK),
        }
    }
}

impl Body for Replies {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut TaskContext<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.has_ended {
            return Poll::Ready(None);
        }
        let Self { stream, end, .. } = &mut *self;
        let mut reason = |stream: &WatchStream, cx: &mut TaskContext<'_>| {
            let reason = end.as_mut().and_then(|end| end.poll_reason(stream, cx));
            reason.map_or(Poll::Pending, |reason| Poll::Ready(Err(reason.into())))
        };
        let mut piece = reason(stream, cx);
        if piece.is_pending() {
            piece = stream.poll_piece(cx);
        }
        // The stream may have finished a response just now, and then nothing else would wake it.
        let piece = ready!(if piece.is_pending() { reason(stream, cx) } else { piece });
        self.has_ended = piece.is_err();
        Poll::Ready(Some(Ok(piece.map_or_else(|status| trailers(&status), Frame::data))))
    }
}

/// The requests of a client, decoded as they arrive.
///
/// tonic would keep a buffer of 8 KiB for each stream, and a server may have ten thousand idle ones.
struct Requests {
    body: RequestBody,
    /// Bytes that arrived and are not decoded.
    buffer: BytesMut,
}

impl Stream for Requests {
    type Item = Result<WatchRequest, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut TaskContext<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(message) = split_message(&mut self.buffer) {
                let request = WatchRequest::decode(message);
                return Poll::Ready(Some(request.map_err(|error| {
                    Status::internal(format!("the watch request cannot be decoded: {error}"))
                })));
            }
            match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) => {
                    self.buffer.extend_from_slice(&frame.into_data().unwrap_or_default());
                }
                Some(Err(status)) => return Poll::Ready(Some(Err(status))),
                None => return Poll::Ready(None),
            }
        }
    }
}
