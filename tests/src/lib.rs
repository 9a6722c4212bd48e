//! Code that the tests and benchmarks of Quorate share.

/// Blocking requests and commands.
pub mod blocking;
/// A mock of an S3 bucket.
pub mod bucket;
/// A collector of traces.
pub mod collector;
/// Benchmarks against etcd.
pub mod compare;
/// Recorded transcripts of the API.
pub mod conformance;
/// Random requests to Quorate and etcd at the same time.
pub mod diff;
/// A load generator.
pub mod load;
pub mod login;
/// A simple model of the API.
pub mod model;
/// Server processes.
pub mod process;
/// Data and interfaces of released versions.
pub mod release;
pub mod seeds;
/// Whole members on a simulated disk with a simulated clock.
pub mod sim;
/// The command-line clients.
pub mod tool;
