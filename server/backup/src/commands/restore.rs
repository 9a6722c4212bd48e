//! Creates the data directory of a member from a snapshot, or from a state of an archive.
//!
//! The caller begins a [`RestoreAttempt`] first. Each way to create a member asks that attempt whether an earlier
//! attempt has already done the same work.

use std::path::Path;

use quorate_proto::jobs::Report;
use quorate_storage::recovery::Setup;

use super::Host;
use super::error::{SnapshotError, archive_failed, cannot_open};
use super::lineage::{Restore, Successor};
use super::retry::{self, Content, Created, RestoreAttempt};
use super::snapshots::{fetch_marked, open, warn_of_marks};
use crate::archive::{Archive, ArchiveError, Point, Target, TimelineId};
use crate::encryption::Keyring;
use crate::location::{LocalFile, Location};
use crate::resume::SourcePoint;
use crate::{RestoreOptions, Restored, check_empty, restore_image, restore_nothing};

/// The reason why a snapshot takes none of these flags, with the remedy.
pub const ONE_MOMENT: &str = "a snapshot holds one moment only, so --to-time, --to-revision and --timeline need an \
                          archive; leave them out to restore the snapshot as it was saved";

/// The kind of a backup, and the state to take from it.
#[derive(Clone, Copy)]
pub enum RestoreSource<'a> {
    Snapshot { keyring: &'a Keyring, checks_digest: bool },
    Archive { archive: &'a Archive, target: Target<'a>, timeline: Option<TimelineId> },
}

/// The backup to restore, and the settings of the restore.
pub struct RestoreRequest<'a> {
    /// The location of the snapshot or the archive.
    pub place: &'a Location,
    pub source: RestoreSource<'a>,
    pub options: RestoreOptions,
    /// Present if the operator has started this restore.
    pub successor: Option<Successor>,
    /// The line for a shell that starts the restored member.
    pub start_command: &'a str,
}

/// Creates a member, or accepts the member of an earlier attempt.
///
/// `find_setup` may have to wait for the other members of the new cluster. So it runs only once an archive has shown
/// that it has the requested state.
pub async fn restore(
    host: &dyn Host,
    request: &RestoreRequest<'_>,
    attempt: &RestoreAttempt,
    find_setup: impl AsyncFnOnce() -> Result<Setup, SnapshotError>,
    report: &mut Report,
) -> Result<Created, SnapshotError> {
    let RestoreRequest { place, source, options, start_command, .. } = *request;
    let state = match source {
        RestoreSource::Snapshot { keyring, checks_digest } => {
            FoundState::Snapshot { keyring, checks_digest }
        }
        RestoreSource::Archive { archive, target, timeline } => {
            let point = find_point(archive, target, timeline, attempt).await?;
            FoundState::Point(archive, Box::new(point))
        }
    };
    let setup = find_setup().await?;
    // A download onto a full volume fails for lack of space, and the operator then replaces that volume by a larger one. So
    // a Job must first have refused a volume that holds a member.
    if request.successor.is_some() && attempt.earlier_revision().is_none() {
        check_empty(&setup)?;
    }
    let data_dir = setup.data_dir.clone();
    let cluster = setup.cluster_id;

    let member = NewMember { host, setup, options, attempt };
    let created = match &state {
        FoundState::Snapshot { keyring, checks_digest } => {
            member.restore_snapshot(place, keyring, *checks_digest).await?
        }
        FoundState::Point(archive, point) => member.restore_point(archive, point).await?,
    };
    say_restored(host, created, &data_dir, start_command)?;

    let mut source_point = None;
    if let FoundState::Point(_, point) = &state {
        let Point { revision, timeline, .. } = **point;
        host.say(&format!(
            "Restore any other member with --to-revision {revision} --timeline {timeline}"
        ))?;
        source_point = Some(SourcePoint { cluster: point.cluster(), revision });
    }
    if let Some(successor) = &request.successor {
        let done =
            Restore { place, point: source_point, cluster, start_revision: created.revision };
        successor.record(host, &done, report).await;
    }
    Ok(created)
}

/// A [`RestoreSource`] whose archive has the requested state.
enum FoundState<'a> {
    Snapshot { keyring: &'a Keyring, checks_digest: bool },
    Point(&'a Archive, Box<Point<'a>>),
}

/// Returns the requested state of an archive, or the state that an earlier attempt has restored for the same request.
async fn find_point<'a>(
    archive: &'a Archive,
    target: Target<'_>,
    timeline: Option<TimelineId>,
    attempt: &RestoreAttempt,
) -> Result<Point<'a>, SnapshotError> {
    let (target, timeline) = match attempt.earlier_point(archive) {
        Some((revision, timeline)) => (Target::Revision(revision), Some(timeline)),
        None => (target, timeline),
    };
    let point = match Point::find(archive, target, timeline).await {
        // In a bucket, only the name suggests that the user has given a snapshot.
        Err(ArchiveError::Absent(name)) if name.ends_with(".db") => {
            Err(ArchiveError::Refused(format!("{name} is not an archive; {ONE_MOMENT}")))
        }
        found => found,
    };
    point.map_err(archive_failed("restore from", archive))
}

/// The member that a restore creates. Each method creates it, or accepts the member of an earlier attempt.
pub struct NewMember<'a> {
    pub host: &'a dyn Host,
    pub setup: Setup,
    pub options: RestoreOptions,
    pub attempt: &'a RestoreAttempt,
}

impl NewMember<'_> {
    /// Restores a snapshot that a person has named, and warns if it may lack data.
    pub async fn restore_snapshot(
        self,
        place: &Location,
        keyring: &Keyring,
        checks_digest: bool,
    ) -> Result<Created, SnapshotError> {
        let (file, marks) = fetch_marked(self.host, place, keyring).await?;
        warn_of_marks(self.host, place, marks);
        self.restore_file(&file, place, checks_digest)
    }

    /// `file` has the plaintext of the snapshot at `place`.
    pub(super) fn restore_file(
        self,
        file: &LocalFile,
        place: &Location,
        checks_digest: bool,
    ) -> Result<Created, SnapshotError> {
        let Self { host, setup, options, attempt } = self;
        let image = open(file.path(), place)?;
        let content =
            Content::Snapshot(retry::final_digest(file.path()).map_err(cannot_open(place))?);
        if let Some(created) =
            attempt.accept_or_record(&setup, place.to_string(), content, options)?
        {
            return Ok(created);
        }
        let mut progress = host.progress("Restored");
        let show = |bytes| progress(bytes, image.bytes());
        Ok(newly_created(restore_image(&setup, &image, options, checks_digest, show)?, options))
    }

    pub(super) async fn restore_point(
        self,
        archive: &Archive,
        point: &Point<'_>,
    ) -> Result<Created, SnapshotError> {
        let Self { host, setup, options, attempt } = self;
        point.notes.iter().try_for_each(|note| host.say(note))?;
        let content = Content::of_point(point);
        if let Some(created) =
            attempt.accept_or_record(&setup, archive.to_string(), content, options)?
        {
            return Ok(created);
        }
        let restored = point.restore(setup, options, host.replay_report()).await;
        Ok(newly_created(restored.map_err(archive_failed("restore from", archive))?, options))
    }

    /// Creates the member without keys, because `target` has no backup.
    pub(super) fn restore_nothing(self, target: &Location) -> Result<Created, SnapshotError> {
        let Self { setup, options, attempt, .. } = self;
        match attempt.accept_or_record(&setup, target.to_string(), Content::Nothing, options)? {
            Some(created) => Ok(created),
            None => Ok(newly_created(restore_nothing(&setup, options)?, options)),
        }
    }
}

fn newly_created(Restored { revision, rows }: Restored, options: RestoreOptions) -> Created {
    assert!(revision >= options.min_revision, "clients must not see the revision go back");
    Created { revision, rows: Some(rows) }
}

/// Shows the result of a restore, and the next step.
pub(super) fn say_restored(
    host: &dyn Host,
    Created { revision, rows }: Created,
    data_dir: &Path,
    start_command: &str,
) -> Result<(), SnapshotError> {
    let data_dir = data_dir.display();
    host.say(&match rows {
        Some(rows) => format!("Restored revision {revision} ({rows} rows) to {data_dir}."),
        None => format!("An earlier attempt has restored revision {revision} to {data_dir}."),
    })?;
    host.say(
        "Start the member with this command. Add any flags that it still lacks, such as listen URLs or TLS:",
    )?;
    host.say(&format!("  {start_command}"))
}
