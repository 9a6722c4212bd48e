//! Counts the memory that the callers of a listener take, and keeps it within a budget.
//!
//! Without a bound, clients that send faster than the member commits, or that read none of their responses, would get the
//! member killed for lack of memory. So requests are slowed in their clients, and responses wait before they are read.
//! Closing a connection is the last resort.
//!
//! # Words
//!
//! | word | meaning |
//! |---|---|
//! | *budget* | The memory that all connections of a listener may take together. |
//! | *account* | The part of the budget that one connection uses. |
//! | *held* memory | Memory that is in use before the member can count it, such as a request. If it exceeds the budget, a connection is *evicted*, which closes it. |
//! | *reservation* | Memory that the budget sets aside for a response, which waits until there is some. The manual calls this the response's turn. |
//! | *pool* | The share of the budget for the reservations of large or small responses, while they are read or sent. |
//! | *permit* | A semaphore's permission to begin a write, a login or a scan of the history. It bounds the work in progress, and counts no memory in the budget. |
//! | *piece* | The bytes of a response that are read and encoded at once. |
//! | *slice* | The part of a piece that hyper gets at once. |
//!
//! This folder counts no CPU time. `net::scheduler` shares that.
//!
//! # The way of a call
//!
//! | module | counts or decides |
//! |---|---|
//! | `intake`, `meter` | the bytes that hyper holds before a request reaches its service |
//! | `call` | the request, and the rows of a tiny response |
//! | `backpressure` | the writes that a connection has in progress, and their permits |
//! | `reservation` | the pieces of any other response |
//! | `outflow` | the slices, which leave as their socket has room |
//! | `socket` | the bytes that wait in the kernel |
//!
//! These counts are estimates. They go to the connection's `account`, and from there to the `budget`, which decides which
//! response waits and which connection is evicted.

mod account;
mod backpressure;
mod budget;
mod call;
mod intake;
mod meter;
mod outflow;
mod reservation;
mod socket;

pub use account::ClientMemory;
pub(crate) use account::{Account, CALLS_MAX, Held, STRANGER_BYTES_MAX};
pub(crate) use backpressure::WritePermit;
pub(crate) use budget::SMALL_BYTES_MAX;
pub(crate) use call::CallMemory;
pub(crate) use intake::{CountedBody, Intake, Metered};
pub(crate) use outflow::{Flow, Outflow};
pub(crate) use reservation::{
    MemoryReservation, fit_read_reservation, reserve_for_read, reserve_for_unmeasured_read,
    try_reserve_for_read,
};
pub(crate) use socket::SocketMemory;
