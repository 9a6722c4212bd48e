//! Code that the tests and benchmarks of Quorate share.
//!
//! This crate knows the server only as a binary, so an edit of the server does not rebuild it.

/// Blocking requests and commands.
pub mod blocking;
/// A mock of an S3 bucket.
pub mod bucket;
/// A collector of traces.
pub mod collector;
/// Recorded transcripts of the API.
pub mod conformance;
/// Random requests to Quorate and etcd at the same time.
pub mod diff;
/// A load generator.
pub mod load;
pub mod login;
/// Server processes.
pub mod process;
pub mod raw;
/// Data and interfaces of released versions.
pub mod release;
pub mod tapped;
/// The command-line clients.
pub mod tool;
pub mod wait;
