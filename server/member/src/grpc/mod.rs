//! gRPC over HTTP/2: from an HTTP request to a service of [`crate::api`], and from its reply to the HTTP response.
//!
//! - `dispatch` finds the method and calls its service.
//! - `headers` reads content type, deadline and etcd's metadata.
//! - `request_body` limits and counts requests, and `lists` measures them before they are decoded.
//! - `body` records calls, and counts their replies.
//! - `unary` answers the frequent calls of the KV service without tonic.
//! - `large_reply`, `range_stream` and `watch` replace tonic's buffers where these would take too much memory.
//! - `gzip` decompresses requests.
//! - `wire` gives a reply the frames and the status headers that etcd would send.
//! - `gateway` translates JSON requests into calls, and their replies into JSON.

mod body;
mod cut_off;
mod dispatch;
pub(crate) mod gateway;
mod gzip;
mod headers;
mod large_reply;
mod lists;
mod range_stream;
mod request_body;
mod unary;
mod watch;
mod wire;

pub use body::ReplyBody;
pub(crate) use cut_off::RefusedStream;
pub use dispatch::{Api, CallTimes};
pub(crate) use watch::EndOfWatch;
