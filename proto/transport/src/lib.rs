//! Connections, TLS and certificates, for the server, its command line and the operator.
//!
//! - [`Connector`] opens gRPC connections, with the TLS settings of a [`ClientTls`].
//! - [`PortTls`] accepts TLS connections. A [`Reloader`] makes a new one when the files change.
//! - `trust` verifies the other side in both directions. `exceptions` and `fallback` accept what only Go would,
//!   `names` compares hosts, and `diagnosis` explains a refusal.
//! - [`issue`] makes certificates, and [`Certificate`] reads them.
//! - [`collector`] finds and dials an OpenTelemetry collector, and an [`Exporter`] sends spans to it.
//! - [`serve_pages`] serves the status pages of the operator and the archiver.

mod certificate;
mod client;
pub mod collector;
mod connector;
mod diagnosis;
mod dialed;
mod error;
mod exceptions;
mod exporter;
mod fallback;
pub mod issue;
mod names;
mod pem;
mod port;
mod protocols;
mod status_port;
mod trust;
mod verify;

pub use certificate::{Certificate, unix_now};
pub use client::{ClientFiles, ClientTls};
pub use connector::Connector;
pub use error::TlsError;
pub use exporter::Exporter;
pub use port::{
    Accepted, Dialing, KeyFiles, PortSettings, PortTls, Refused, Reloader, ServerStream,
};
pub use protocols::{Protocols, Version};
pub use status_port::serve_pages;
pub use trust::{Callers, Chain};
pub use verify::verify;
