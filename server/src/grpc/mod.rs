//! gRPC over HTTP/2: from an HTTP request to a service of [`crate::api`], and from its reply to the HTTP response.
//!
//! - `dispatch` finds the method and calls its service.
//! - `headers` reads content type, deadline and etcd's metadata.
//! - `body` counts and limits messages.
//! - `large_reply` and `watch` replace tonic's buffers where these would take too much memory.
//! - `gzip` decompresses requests.
//! - `gateway` translates JSON requests into calls, and their replies into JSON.

mod body;
mod dispatch;
pub(crate) mod gateway;
mod gzip;
mod headers;
mod large_reply;
mod watch;

pub use body::ReplyBody;
pub use dispatch::{Api, CallTimes};
