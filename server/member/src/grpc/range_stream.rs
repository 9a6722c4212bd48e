//! The body of a `RangeStream`, with a buffer of its own for each message.
//!
//! tonic would keep the buffer of the last message until it encodes the next one. No account counts that buffer, so a
//! thousand streams that wait for memory would hold half a gigabyte.

use std::convert::Infallible;

use futures_util::{StreamExt as _, stream};
use http_body::Frame;
use http_body_util::StreamBody;
use parking_lot::Mutex;
use quorate_proto::Codec;
use quorate_proto::etcdserverpb::RangeStreamResponse;
use quorate_proto::etcdserverpb::kv_server::Kv;
use tonic::Status;
use tonic::server::Grpc;

use super::body::{encode, trailers};
use super::request_body::RequestBody;
use crate::api::kv::KvService;

pub(super) async fn answer(
    kv: &KvService,
    request: http::Request<RequestBody>,
) -> http::Response<tonic::body::Body> {
    let started = Mutex::new(None);
    let service = tower::service_fn(|request| {
        let reply = Kv::range_stream(kv, request);
        async {
            let take = |messages| {
                *started.lock() = Some(messages);
                stream::empty::<Result<RangeStreamResponse, Status>>()
            };
            Ok::<_, Status>(reply.await?.map(take))
        }
    });
    // `RequestBody` limits the length of the request.
    let mut grpc = Grpc::new(Codec::default()).max_decoding_message_size(usize::MAX);
    let reply = grpc.server_streaming(service, request).await;
    let Some(messages) = started.into_inner() else { return reply };

    let frames = stream::unfold(Some(Box::pin(messages)), async |messages| {
        let mut messages = messages?;
        let (frame, rest) = match messages.next().await {
            Some(Ok(message)) => (Frame::data(encode(&message)), Some(messages)),
            Some(Err(status)) => (trailers(&status), None),
            None => (trailers(&Status::ok("")), None),
        };
        Some((Ok::<_, Infallible>(frame), rest))
    });
    reply.map(|_| tonic::body::Body::new(StreamBody::new(frames)))
}
