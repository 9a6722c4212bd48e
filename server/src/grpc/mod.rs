//! gRPC over HTTP/2: from an HTTP request to a service of [`crate::api`], and from its reply to the HTTP response.
//!
//! - `dispatch` finds the method and calls its service.
//! - `headers` reads content type, deadline and etcd's metadata.
//! - `body` counts and limits messages.
//! - `large_reply` and `watch` replace tonic's buffers where these would take too much memory.

mod body;
mod dispatch;
mod headers;
mod large_reply;
mod watch;

pub use body::ReplyBody;
pub use dispatch::{Api, CallTimes};
