//! Records the owner of an archive and the lineage of its cluster. Without these records, `resume` waits for a person.
//!
//! So the owner precedes the first data, and the lineage follows the first base at once, because it needs that base.
//! Data without records is still better than no data, so a failed record never stops the archiver.

use std::time::Duration;

use quorate_backup::archive::{Archive, ArchiveError};
use quorate_backup::commands::lineage::record_lineage;
use quorate_backup::location::Location;
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::cli::snapshot::plaintext::Guard;
use crate::cli::snapshot::terminal::Terminal;

/// The longest time by which the records delay a connection or the exit.
pub(super) const DELAY_MAX: Duration = Duration::from_secs(4);
const RETRY: Duration = Duration::from_secs(1);
/// Each attempt lists the whole target.
const LINEAGE_RETRY_MAX: Duration = Duration::from_secs(60);

pub(super) struct Records<'a> {
    archive: &'a Archive,
    location: &'a Location,
    owner: Option<&'a str>,
    lineage: &'a str,
    /// An existing archive says itself whether it is encrypted, so this guard applies only to a new one.
    guard: Option<Guard>,
    retry: Notify,
}

impl<'a> Records<'a> {
    pub(super) fn new(
        archive: &'a Archive,
        location: &'a Location,
        owner: Option<&'a str>,
        lineage: &'a str,
        guard: Option<Guard>,
    ) -> Self {
        Self { archive, location, owner, lineage, guard, retry: Notify::new() }
    }

    /// Creates the archive with its owner, unless both exist.
    pub(super) async fn create_archive(&self) -> Result<&'a Archive, ArchiveError> {
        self.check_new_plaintext().await?;
        self.archive.create().await?;
        // After a failure, `complete` retries.
        let _ = timeout(DELAY_MAX, self.add_owner()).await;
        Ok(self.archive)
    }

    /// Retries until all records are stored.
    ///
    /// # Errors
    /// Only if no retry would make the archive usable.
    pub(super) async fn complete(&self) -> Result<(), ArchiveError> {
        if let Err(error @ ArchiveError::Encryption(_)) = self.check_new_plaintext().await {
            return Err(error);
        }
        loop {
            match self.archive.check_writer().await {
                Err(error @ (ArchiveError::Format { .. } | ArchiveError::Encryption(_))) => {
                    return Err(error);
                }
                Ok(()) if self.add_owner().await.is_ok() => break,
                _ => self.pause(RETRY).await,
            }
        }
        let mut pause = RETRY;
        while record_lineage(&Terminal, self.location, self.owner, self.lineage).await {
            self.pause(pause).await;
            pause = (pause * 2).min(LINEAGE_RETRY_MAX);
        }
        Ok(())
    }

    /// Refuses to begin a plain archive beside encrypted snapshots.
    ///
    /// The store may be down when the archiver starts, so each attempt to create the archive repeats this check.
    pub(super) async fn check_new_plaintext(&self) -> Result<(), ArchiveError> {
        if let Some(guard) = self.guard
            && matches!(self.archive.is_encrypted().await, Err(ArchiveError::Absent(_)))
            && let Some(reason) = guard.objection(self.location).await?
        {
            return Err(ArchiveError::Encryption(format!("it would be plaintext, but {reason}")));
        }
        Ok(())
    }

    /// Ends the current or the next pause of [`Records::complete`].
    pub(super) fn retry_now(&self) {
        self.retry.notify_one();
    }

    async fn pause(&self, duration: Duration) {
        let _ = timeout(duration, self.retry.notified()).await;
    }

    async fn add_owner(&self) -> Result<(), ArchiveError> {
        let Some(owner) = self.owner else { return Ok(()) };
        self.archive.add_owner(owner).await
    }
}
