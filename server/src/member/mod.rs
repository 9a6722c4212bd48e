//! A running member: the threads, connections and services around the [`logic`](crate::logic).
//!
//! These folders connect a member to its disk and to the network:
//!
//! - [`runtime`]: recovers a member and runs its threads. Its [`runtime::handle`] is how API, peers and status pages
//!   reach the owner thread. Must not decide anything on which the members must agree.
//! - [`peer`]: the connections to other members. Must not wait for a client or for the disk.
//! - [`net`]: sockets, and the limits on connections and memory. Must not interpret requests.
//! - [`http`]: routes requests, and serves `/health`, `/metrics` and `/version`. Must not change the state.
//! - [`grpc`]: headers, bodies and dispatch of RPCs. Must not decide what a caller may do.
//! - [`api`]: the services. Must not change the state except by a request to the owner thread.
//!
//! These folders share the capacity of a member, and report on it:
//!
//! - `fair`: queues that share work between users and connections by its cost. Must not use any other folder.
//! - `quota`: judges writes by the quotas of their prefixes, before they are proposed. Must not affect apply.
//! - `load`: finds the prefixes and clients with the most load, in bounded memory. Must not use any other folder.

pub mod api;
pub(crate) mod fair;
pub(crate) mod grpc;
pub(crate) mod http;
pub(crate) mod load;
pub(crate) mod net;
pub mod peer;
pub(crate) mod quota;
pub mod runtime;
