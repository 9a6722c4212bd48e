//! The etcd API on the wire: its services, transports and users, and calls that clients give up.

mod abandoned;
mod access;
mod conformance;
mod frames;
mod gateway;
pub(crate) mod gzip;
pub(crate) mod hang_ups;
mod http2;
mod pieces;
mod services;
mod stopped_watchers;
mod web_pages;
mod wire;
