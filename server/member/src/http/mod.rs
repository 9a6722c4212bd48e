//! The HTTP server of the client ports. gRPC and the status pages share a port, as in etcd.
//!
//! - `connections` serves connections with hyper. gRPC clients wait there until the member serves.
//! - `drain` lets open calls finish when the member stops.
//! - `router` passes a request to [`crate::grpc`], to its JSON gateway or to a status page.
//! - `link` judges the origin and the host of a request, and hands a connection over to a WebSocket.
//! - `keep_alive` keeps an HTTP/1 connection open between its requests.
//! - `half_close` tells a client of HTTP/1 that has left from one that still waits. `resets` stops cancelled calls of HTTP/2.
//! - `path` cleans and decodes the path of a request.
//! - [`status_pages`] answers `/health`, `/metrics` and `/version`.

mod connections;
mod drain;
mod half_close;
mod keep_alive;
mod link;
mod path;
mod resets;
mod router;
mod shedding;
pub mod status_pages;

pub use connections::{ConnectionOptions, Serving};
pub use router::{Router, Services};
pub use shedding::Shedding;
