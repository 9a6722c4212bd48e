//! Sockets and their limits, for clients and peers alike.
//!
//! - `listener` binds addresses and accepts connections.
//! - `threads` spreads the connections of clients over threads, and `scheduler` shares the time of each thread.
//! - `acceptor` runs the TLS handshake, with the files that `tls` keeps current.
//! - `connection_limit` keeps file descriptors free for the data.
//! - `memory` counts the memory that callers take, and bounds it.
//! - `client_stream` slows a client by the rule of `memory::backpressure`, mostly through the `window` of HTTP/2.
//! - `owed_events` lets watch events go before new writes. `presence` finds out whether a client still waits.
//! - `frames` and `authority` repair what h2 would refuse. `outbox` merges small writes, and `bandwidth_pings`
//!   makes the pings of gRPC for Go rarer.
//! - `seldom` keeps the timers of a connection off the path of each message, and `prefix_first` spares it a copy.

mod acceptor;
mod authority;
mod bandwidth_pings;
mod client_stream;
mod connection_limit;
mod frames;
mod listener;
mod memory;
mod outbox;
mod owed_events;
mod prefix_first;
mod presence;
mod scheduler;
mod seldom;
mod threads;
mod tls;
mod window;

pub(crate) use acceptor::caller_ip;
pub use acceptor::{Acceptor, Decrypted};
pub(crate) use client_stream::{ClientStream, Sender};
pub(crate) use connection_limit::Slot;
pub use connection_limit::{ConnectionLimit, TooFewFiles};
pub(crate) use frames::FRAME_BYTES_MAX;
pub use listener::{ListenError, Listener, Stream};
pub use memory::ClientMemory;
pub(crate) use memory::{
    Account, CALLS_MAX, CallMemory, CountedBody, Flow, Held, Intake, MemoryReservation, Metered,
    Outflow, SMALL_BYTES_MAX, STRANGER_BYTES_MAX, SocketMemory, WritePermit, fit_read_reservation,
    reserve_for_read, reserve_for_unmeasured_read, try_reserve_for_read,
};
pub(crate) use outbox::COPY_SKEW_BYTES;
pub(crate) use owed_events::{Debt, OwedEvents};
pub(crate) use prefix_first::PrefixFirst;
pub(crate) use presence::{HangUpWatch, Presence, SocketSender, confirm_caller};
pub use quorate_transport::Connector;
pub(crate) use scheduler::{Share, use_reserve};
pub(crate) use seldom::seldom;
pub use threads::{ClientThreads, runtime};
pub(crate) use tls::DialedWith;
pub use tls::{Tls, TlsPorts};
pub(crate) use window::CONNECTION_WINDOW_BYTES;
