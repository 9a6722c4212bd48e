//! The connections that the server, its command line and the operator open.

mod connector;

pub use connector::Connector;
