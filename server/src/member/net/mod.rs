//! Sockets and their limits, for clients and peers alike.
//!
//! - `listener` binds addresses and accepts connections.
//! - `threads` spreads the connections of clients over threads, and `scheduler` shares the time of each thread.
//! - `acceptor` runs the TLS handshake, with the files that `tls` keeps current.
//! - `connection_limit` keeps file descriptors free for the data.
//! - `client_memory` and `call_memory` count the memory that callers take, and `budget` bounds it, by default within the free
//!   memory. `turn` lets responses wait for it, and `outflow` passes them on as their sockets have room.
//! - `intake` adds the memory of hyper, which `meter` estimates. `socket_memory` adds the kernel's buffers.
//! - `client_stream` slows a client by the rule of `backpressure`, mostly through the `window` of HTTP/2.
//! - `owed_events` lets watch events go before new writes. `presence` finds out whether a client still waits.
//! - `frames` and `authority` repair what h2 would refuse. `outbox` merges small writes, and `bandwidth_pings`
//!   makes the pings of gRPC for Go rarer.
//! - `seldom` keeps the timers of a connection off the path of each message, and `prefix_first` spares it a copy.

mod acceptor;
mod authority;
mod backpressure;
mod bandwidth_pings;
mod budget;
mod call_memory;
mod client_memory;
mod client_stream;
mod connection_limit;
mod frames;
mod intake;
mod listener;
mod meter;
mod outbox;
mod outflow;
mod owed_events;
mod prefix_first;
mod presence;
mod scheduler;
mod seldom;
mod socket_memory;
mod threads;
mod tls;
mod turn;
mod window;

pub(crate) use acceptor::{Acceptor, Decrypted, caller_ip};
pub(crate) use backpressure::WriteTurn;
pub(crate) use budget::SMALL_BYTES_MAX;
pub(crate) use call_memory::CallMemory;
pub(crate) use client_memory::{Account, CALLS_MAX, ClientMemory, Held, STRANGER_BYTES_MAX};
pub(crate) use client_stream::{ClientStream, Sender};
pub(crate) use connection_limit::{ConnectionLimit, Slot, TooFewFiles};
pub(crate) use frames::FRAME_BYTES_MAX;
pub(crate) use intake::{CountedBody, Intake, Metered};
pub(crate) use listener::{ListenError, Listener, Stream};
pub(crate) use outbox::COPY_SKEW_BYTES;
pub(crate) use outflow::{Flow, Outflow};
pub(crate) use owed_events::{Debt, OwedEvents};
pub(crate) use prefix_first::PrefixFirst;
pub(crate) use presence::{HangUpWatch, Presence, SocketSender, confirm_caller};
pub(crate) use quorate_transport::Connector;
pub(crate) use scheduler::{Share, use_reserve};
pub(crate) use seldom::seldom;
pub(crate) use socket_memory::SocketMemory;
pub(crate) use threads::{ClientThreads, runtime};
pub(crate) use tls::{DialedWith, Tls, TlsPorts};
pub(crate) use turn::{
    Turn, fit_read_turn, try_read_turn, wait_for_read_turn, wait_for_unmeasured_read_turn,
};
pub(crate) use window::CONNECTION_WINDOW_BYTES;
