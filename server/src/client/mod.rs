//! The client side of the etcd API, for `ctl`, `snapshot` and discovery.
//!
//! - [`Credentials`] are the certificates, password or token for one cluster.
//! - A [`Connection`] leads to one member. It logs in, and adds the token to each request.
//! - A [`Member`] has the requests that backups need. It never reconnects.
//!
//! Each caller chooses among the endpoints, and decides which requests are safe to repeat.

mod connection;
mod credentials;
mod member;

pub(crate) use connection::{ConnectError, Connection, Service, is_lost};
pub(crate) use credentials::{Credentials, Login, NO_USER, token_header};
pub(crate) use member::{CALL_TIMEOUT, Member, Watch};

/// Returns the entries of a list like that of `--endpoints`.
pub(crate) fn split_endpoints(endpoints: &str) -> impl Iterator<Item = &str> {
    endpoints.split(',').map(str::trim).filter(|endpoint| !endpoint.is_empty())
}
