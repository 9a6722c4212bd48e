//! The work of `quorate snapshot save`, `restore`, `resume` and `delete`, and of their retries.
//!
//! Each command takes a typed request, and fills in the [`Report`] that the operator reads. A command parses no flags,
//! reads no environment variable, prints nothing and reads no clock. It gets these from its caller:
//!
//! | a command needs | `cli::snapshot` gives | the simulator gives |
//! |---|---|---|
//! | a [`Host`] for messages, time and the member's disk | the terminal and the machine | a log, its own time, and files in memory |
//! | a [`RunningCluster`] that sends a snapshot | gRPC connections | the model |
//! | a [`Location`](super::location::Location) for the backups | a directory or a bucket | a bucket in memory |
//!
//! So the simulator runs the code that a Job runs. It kills that code at any step, and retries it as Kubernetes does.
//!
//! # The files, in reading order
//!
//! Each file uses only the files above it.
//!
//! ```text
//! error       the failures, and their faults in a report
//! wrapping    recognizes a snapshot that another tool has packed
//! snapshots   fetches, decrypts, checks and writes a snapshot's file
//! retry/      lets the retry of a Job accept the work of an earlier attempt
//! lineage     records in the target which cluster ID follows which
//! save        saves a running cluster or a stopped member
//! delete      deletes a snapshot, and the history that expires with it
//! restore     creates a member from a named backup
//! resume      creates a member from the newest backup of a target
//! ```

pub mod delete;
pub mod error;
pub mod lineage;
pub mod restore;
pub mod resume;
pub mod retry;
pub mod save;
pub mod snapshots;
mod wrapping;

use std::time::{Duration, Instant};

use futures_util::future::LocalBoxFuture;
use quorate_proto::jobs::{Report, Warning, WarningKind};
use quorate_storage::backup::DIGEST_BYTES;
use quorate_storage::fs::SharedFs;

use self::error::SnapshotError;
use super::archive;
use super::location::{LocalFile, Progress};

/// The process in which a command runs.
pub trait Host {
    /// Shows a line of the command's output.
    fn say(&self, line: &str) -> Result<(), SnapshotError>;

    /// Shows a warning. A warning that cannot be shown must not fail a backup or a restore.
    fn warn(&self, text: &str);

    /// Returns the function that shows the progress of one transfer, such as "Uploaded", until it is dropped.
    fn progress(&self, verb: &'static str) -> Box<Progress>;

    /// Returns the functions that show the course of a restore from an archive.
    fn replay_report(&self) -> archive::Report;

    /// Returns the file system that has the data directories.
    fn disk(&self) -> SharedFs;

    fn now(&self) -> Instant;

    fn sleep(&self, duration: Duration) -> LocalBoxFuture<'_, ()>;

    /// Returns a number that tells this writer from other writers.
    fn random(&self) -> u32;
}

/// A cluster of which one member sends a snapshot.
pub trait RunningCluster {
    /// Writes a snapshot to `file`.
    fn download<'a>(
        &'a self,
        file: &'a LocalFile,
    ) -> LocalBoxFuture<'a, Result<Origin, SnapshotError>>;
}

/// Facts about a downloaded snapshot that its file lacks.
pub struct Origin {
    pub version: String,
    pub time_ms: i64,
    pub cluster: u64,
    /// The warning for a snapshot that no quorum has confirmed.
    pub staleness: Option<String>,
    /// For [`Image::downloaded_with`](quorate_storage::backup::Image::downloaded_with).
    pub matched_digest: Option<[u8; DIGEST_BYTES]>,
}

/// Shows a warning, and adds it to the report.
fn add_warning(host: &dyn Host, report: &mut Report, kind: WarningKind, text: String) {
    host.warn(&text);
    report.warnings.push(Warning::new(kind, text));
}
