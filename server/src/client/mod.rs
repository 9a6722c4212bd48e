//! The client side of the etcd API, for `ctl`, `snapshot`, the console and discovery.
//!
//! - [`Credentials`] are the certificates, password or token for one cluster.
//! - A [`Connection`] leads to one member. It logs in, and adds the token to each request.
//! - A [`Member`] has the requests that backups need. It never reconnects.
//! - A [`FailoverClient`] finds a member that answers. [`usage`] and [`load`] read through it.
//!
//! Each caller decides which requests are safe to repeat.

mod advertised;
mod connection;
mod credentials;
mod failover;
pub(crate) mod load;
mod member;
pub(crate) mod usage;

pub(crate) use connection::{
    AWAITS_QUORUM, ConnectError, Connection, Service, is_lost, or_unsupported,
};
pub(crate) use credentials::{Credentials, Login, NO_USER, token_header};
pub(crate) use failover::{
    CallError, CallFault, DialOptions, FailoverClient, NOT_FOR_LEARNER, RETRY_INTERVAL, UNLIMITED,
};
pub(crate) use member::{
    CALL_TIMEOUT, HashReply, KeysHash, Member, TransferEvent, TransferFault, Unconfirmed, Watch,
};

/// Returns the entries of a list like that of `--endpoints`.
pub(crate) fn split_endpoints(endpoints: &str) -> impl Iterator<Item = &str> {
    endpoints.split(',').map(str::trim).filter(|endpoint| !endpoint.is_empty())
}
