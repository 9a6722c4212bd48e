//! Large replies to a unary range, encoded in pieces while they are sent.
//!
//! A gRPC message starts with its length, so tonic encodes the whole message first: a second copy of the reply,
//! in a buffer that doubles as it grows. Here only the length is computed first. The rows are then copied into
//! small buffers, and each row is freed after its copy.
//!
//! ```text
//! prefix | header, more, count | kv kv kv ... | kv kv ... | trailers
//! `------- first piece -------' `-- second --' `- third -'
//! ```

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{self, Poll};

use bytes::{BufMut, Bytes, BytesMut};
use http_body::{Body, Frame};
use parking_lot::Mutex;
use prost::Message as _;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, key_len};
use quorate_proto::Codec;
use quorate_proto::etcdserverpb::kv_server::Kv;
use quorate_proto::etcdserverpb::{RangeRequest, RangeResponse};
use tonic::codegen::BoxFuture;
use tonic::server::{Grpc, UnaryService};
use tonic::{Request, Response, Status};

use super::body::trailers;
use super::request_body::RequestBody;
use crate::api::context::Context;
use crate::api::errors::reply_too_large;
use crate::api::kv::KvService;
use crate::watch::PREFIX_LEN;

/// Bytes of rows from which a reply is encoded in pieces.
const LARGE_BYTES: usize = 32 << 10;
/// A piece is complete when it has this many bytes.
const PIECE_BYTES: usize = 256 << 10;
/// The longest message that etcd sends, in bytes.
const MESSAGE_BYTES_MAX: usize = i32::MAX as usize;
/// The field number of `RangeResponse.kvs`.
const KVS: u32 = 2;

/// Answers `KV.Range`.
pub(super) async fn answer(
    context: &Context,
    request: http::Request<RequestBody>,
) -> http::Response<tonic::body::Body> {
    // `RequestBody` limits the length of the request.
    let mut grpc = Grpc::new(Codec::default()).max_decoding_message_size(usize::MAX);
    let mut reply = grpc.unary(Range(context.clone()), request).await;
    match LargeReply::take(reply.extensions_mut()) {
        Some(large) => reply.map(|_| tonic::body::Body::new(large)),
        None => reply,
    }
}

struct Range(Context);

impl UnaryService<RangeRequest> for Range {
    type Response = RangeResponse;
    type Future = BoxFuture<Response<RangeResponse>, Status>;

    fn call(&mut self, request: Request<RangeRequest>) -> Self::Future {
        let kv = KvService::new(self.0.clone());
        Box::pin(async move { detach(Kv::range(&kv, request).await?.into_inner()) })
    }
}

/// The body of a large reply.
struct LargeReply {
    /// The prefix of the message and its fields before the rows.
    head: Option<Bytes>,
    kvs: std::vec::IntoIter<Bytes>,
    has_ended: bool,
}

/// A large reply on its way through tonic, in the extensions of the response. Extensions must be `Clone`.
#[derive(Clone)]
struct Detached(Arc<Mutex<Option<LargeReply>>>);

/// Takes the rows out of a large reply, so that tonic does not encode them. [`LargeReply::take`] finds them.
///
/// # Errors
/// If the message is longer than any that etcd sends.
fn detach(mut reply: RangeResponse) -> Result<Response<RangeResponse>, Status> {
    if reply.kvs.iter().map(Bytes::len).sum::<usize>() < LARGE_BYTES {
        return Ok(Response::new(reply));
    }
    let kvs = std::mem::take(&mut reply.kvs);
    let bytes = reply.encoded_len() + kvs.iter().map(field_len).sum::<usize>();
    let len = u32::try_from(bytes).ok().filter(|_| bytes <= MESSAGE_BYTES_MAX);
    let len = len.ok_or_else(|| reply_too_large(bytes, MESSAGE_BYTES_MAX))?;
    let mut head = BytesMut::with_capacity(PREFIX_LEN + reply.encoded_len());
    head.put_u8(0);
    head.put_u32(len);
    head.put(reply.encode_to_vec().as_slice());
    let large = LargeReply { head: Some(head.freeze()), kvs: kvs.into_iter(), has_ended: false };
    let mut response = Response::new(reply);
    response.extensions_mut().insert(Detached(Arc::new(Mutex::new(Some(large)))));
    Ok(response)
}

fn field_len(kv: &Bytes) -> usize {
    key_len(KVS) + encoded_len_varint(kv.len() as u64) + kv.len()
}

impl LargeReply {
    /// Returns the large reply that [`detach`] left in a response, if any.
    fn take(extensions: &mut http::Extensions) -> Option<Self> {
        extensions.remove::<Detached>().and_then(|Detached(reply)| reply.lock().take())
    }

    fn next_piece(&mut self) -> Option<Bytes> {
        if let Some(head) = self.head.take() {
            return Some(head);
        }
        // The exact length, because a buffer that grows is copied.
        let (mut count, mut bytes) = (0, 0);
        while bytes < PIECE_BYTES
            && let Some(kv) = self.kvs.as_slice().get(count)
        {
            (count, bytes) = (count + 1, bytes + field_len(kv));
        }
        let mut piece = BytesMut::with_capacity(bytes);
        for kv in self.kvs.by_ref().take(count) {
            encode_key(KVS, WireType::LengthDelimited, &mut piece);
            encode_varint(kv.len() as u64, &mut piece);
            piece.put(kv);
        }
        Some(piece.freeze()).filter(|piece| !piece.is_empty())
    }
}

impl Body for LargeReply {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut task::Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        Poll::Ready(match self.next_piece() {
            Some(piece) => Some(Ok(Frame::data(piece))),
            None if self.has_ended => None,
            None => {
                self.has_ended = true;
                Some(Ok(trailers(&Status::ok(""))))
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_proto::etcdserverpb::ResponseHeader;

    fn reply(kvs: Vec<Bytes>) -> RangeResponse {
        let header = ResponseHeader { cluster_id: 1, member_id: 2, revision: 3, raft_term: 4 };
        RangeResponse { header: Some(header), kvs, more: true, count: 99 }
    }

    #[test]
    fn pieces_of_large_reply_are_the_encoded_reply() {
        for (count, len) in [(3, 400_000), (200_000, 10), (1, 2 << 20), (1100, 1000)] {
            let whole = reply(vec![Bytes::from(vec![b'x'; len]); count]);
            let mut response = detach(whole.clone()).unwrap();
            let mut large = LargeReply::take(response.extensions_mut()).unwrap();
            let mut bytes = BytesMut::new();
            while let Some(piece) = large.next_piece() {
                assert!(piece.len() < 2 * PIECE_BYTES + len);
                bytes.put(piece);
            }
            let mut bytes = bytes.freeze();
            let prefix = bytes.split_to(PREFIX_LEN);
            assert_eq!(prefix[0], 0);
            assert_eq!(prefix[1..], u32::try_from(bytes.len()).unwrap().to_be_bytes());
            assert_eq!(RangeResponse::decode(bytes).unwrap(), whole);
        }
        let small = reply(vec![Bytes::from_static(b"kv")]);
        let mut response = detach(small.clone()).unwrap();
        assert!(LargeReply::take(response.extensions_mut()).is_none());
        assert_eq!(response.into_inner(), small);
    }

    /// A length beyond 32 bits would wrap around, and the client would see a range without keys.
    #[test]
    fn reply_beyond_2_gib_is_refused() {
        let row = Bytes::from(vec![b'x'; 1 << 20]);
        assert!(detach(reply(vec![row.clone(); 2047])).is_ok());
        for count in [2048, 5000] {
            let whole = reply(vec![row.clone(); count]);
            let bytes = whole.encoded_len();
            let status = detach(whole).unwrap_err();
            assert_eq!(status.code(), tonic::Code::ResourceExhausted);
            let text =
                format!("grpc: trying to send message larger than max ({bytes} vs. 2147483647)");
            assert_eq!(status.message(), text);
        }
    }
}
