//! The HTTP server: from a socket to the gRPC API or a status page.
//!
//! gRPC and the status pages share a port, as in etcd.
//!
//! - `listener` binds addresses.
//! - `connections` accepts connections, serves them with hyper, and ends them when the member stops. gRPC clients wait
//!   there until the member serves.
//! - `client_stream` lets requests wait whose client does not read, and accepts what h2 would refuse.
//! - `connection_limit` keeps file descriptors free for the data.
//! - `router` passes a request to the gRPC API or a status page.

mod client_stream;
mod connection_limit;
mod connections;
mod listener;
mod router;

pub use connection_limit::{ConnectionLimit, TooFewFiles};
pub use connections::ConnectionOptions;
pub use listener::{ListenError, Listener};
pub use router::{Router, Services};
