//! Sockets and their limits, for clients and peers alike.
//!
//! - `listener` binds addresses and accepts connections.
//! - `connection_limit` keeps file descriptors free for the data.
//! - `client_memory` bounds the memory that clients take.
//! - `client_stream` lets requests wait whose client does not read, and accepts what h2 would refuse.

mod client_memory;
mod client_stream;
mod connection_limit;
mod listener;

pub use client_memory::{Account, ClientMemory, OpenAccount};
pub(crate) use client_memory::{CALLS_MAX, CallMemory};
pub(crate) use client_stream::{ClientStream, FRAME_BYTES_MAX};
pub use connection_limit::{ConnectionLimit, TooFewFiles};
pub(crate) use listener::Stream;
pub use listener::{ListenError, Listener};
