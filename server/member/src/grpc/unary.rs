//! Answers the unary calls that read and write keys, without tonic.
//!
//! These are nearly all calls of a member. For each of them, tonic would allocate a decoder, an encoder, their buffers and
//! several boxed futures, and it would pass the caller in a map of extensions. It also could not send a `large_reply`.

use std::convert::Infallible;

use futures_util::future::BoxFuture;
use futures_util::stream;
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body::Frame;
use http_body_util::StreamBody;
use quorate_proto::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse,
    TxnRequest, TxnResponse,
};
use tonic::Status;
use tonic::body::Body;

use super::body::{encode, response};
use super::large_reply::{Layout, Reply};
use super::request_body::RequestBody;
use crate::api::caller::Caller;
use crate::api::context::Context;
use crate::api::kv::KvService;
use crate::api::methods;
use crate::api::rows::{LateRead, LateReads};

/// The request of one of these calls.
pub(super) trait KvRequest: prost::Message + Default + Send + 'static {
    type Reply: Reply;

    fn run(
        self,
        kv: &KvService,
        caller: &Caller,
    ) -> impl Future<Output = Result<Self::Reply, Status>> + Send;
}

macro_rules! kv_requests {
    ($($function:ident($request:ty) -> $reply:ty;)*) => {$(
        impl KvRequest for $request {
            type Reply = $reply;

            fn run(self, kv: &KvService, caller: &Caller) -> impl Future<Output = Result<$reply, Status>> + Send {
                methods::$function(kv, caller, self)
            }
        }
    )*};
}

kv_requests! {
    range(RangeRequest) -> RangeResponse;
    put(PutRequest) -> PutResponse;
    txn(TxnRequest) -> TxnResponse;
    delete_range(DeleteRangeRequest) -> DeleteRangeResponse;
}

/// Answers a call whose message is a `T`. The call must name no compression that its body does not undo.
pub(super) fn answer<'a, T: KvRequest>(
    context: &'a Context,
    kv: &'a KvService,
    request: Request<RequestBody>,
) -> BoxFuture<'a, Response<Body>> {
    let (mut head, mut body) = request.into_parts();
    let late = LateReads::default();
    let caller = Caller::on(Some(body.account.clone()), &mut head.extensions, &head.headers);
    let caller = caller.with_late_reads(&late);
    Box::pin(async move {
        let request = body.only_message::<T>().await;
        drop(body);
        let reply = match request {
            Ok(request) => request.run(kv, &caller).await,
            Err(status) => Err(status),
        };
        let body = reply.and_then(|reply| body_of(reply, late.take(), context));
        body.map_or_else(Status::into_http, response)
    })
}

/// Returns the message and the trailers of a reply that lacks the rows of `reads`.
fn body_of(reply: impl Reply, reads: Vec<LateRead>, context: &Context) -> Result<Body, Status> {
    if !reads.is_empty() {
        return Ok(Layout::of(reply, reads)?.into_body(context.clone()));
    }
    let mut success = HeaderMap::with_capacity(2);
    success.insert(Status::GRPC_STATUS, HeaderValue::from_static("0"));
    let frames = [Frame::data(encode(&reply)), Frame::trailers(success)];
    Ok(Body::new(StreamBody::new(stream::iter(frames.map(Ok::<_, Infallible>)))))
}
