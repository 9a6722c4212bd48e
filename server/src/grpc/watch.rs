//! The bodies of a watch stream. The Watch service encodes its responses itself, so tonic has no part in them.

use std::pin::Pin;
use std::task::{Context as TaskContext, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Request, Response};
use http_body::{Body, Frame};
use prost::Message as _;
use quorate_proto::etcdserverpb::WatchRequest;
use tokio_stream::Stream;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::Status;

use super::body::trailers;
use super::request_body::RequestBody;
use crate::api::caller::Caller;
use crate::api::context::Context;
use crate::api::errors::Refusal;
use crate::api::watch::{WatchStream, split_message};

/// An extension of a request. Once it is cancelled, the watch stream ends, so that its client resumes at another member.
///
/// A watcher whose last response is older than a compaction could not be resumed. Its stream stays until the next response.
#[derive(Clone)]
pub(crate) struct EndOfWatch(pub(crate) CancellationToken);

impl EndOfWatch {
    pub(crate) const PATH: &str = "/etcdserverpb.Watch/Watch";
}

/// Opens the watch stream of a client.
pub(super) fn answer(
    context: Context,
    request: Request<RequestBody>,
    progress_interval: Duration,
) -> Response<tonic::body::Body> {
    let (mut head, body) = request.into_parts();
    let caller = Caller::take(&mut head.extensions, &head.headers);
    let requests = Box::pin(Requests { body, buffer: BytesMut::new() });
    let stream = WatchStream::open(context, caller, requests, progress_interval);
    let end = head.extensions.remove().map(|EndOfWatch(end)| Box::pin(end.cancelled_owned()));
    let replies = Replies { stream, end, has_ended: false };
    let mut response = Response::new(tonic::body::Body::new(replies));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    response
}

struct Replies {
    stream: WatchStream,
    end: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
    has_ended: bool,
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
        let must_end = self.end.as_mut().is_some_and(|end| end.as_mut().poll(cx).is_ready());
        let piece = match must_end && self.stream.is_resumable() {
            true => Err(Refusal::SLOW_DISK.into()),
            false => ready!(self.stream.poll_piece(cx)),
        };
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
