//! Lets the retry of a restore Job accept the member that an earlier attempt has created.
//!
//! The attempts share a directory beside the data directory, so no release finds anything new among a member's files:
//!
//! ```text
//! data/                the data directory
//! data.job/lock        locked from the start of an attempt until it has read its result
//! data.job/task.json   what the latest attempt began to restore, and the incarnation of the member that it would create
//! ```
//!
//! An attempt takes the lock, and then finds one of these states:
//!
//! - No member, or an unfinished restore, which no member can start on. The attempt records its task, and restores.
//! - The unused member of the same task. The attempt changes no data, and reports that member as its own result.
//! - Any other member. The attempt fails, and changes nothing. Only a person discards a complete member.
//!
//! # Why this is safe
//!
//! - **The record describes this very member.** Each attempt draws a random incarnation, and stores it with its task
//!   before it writes any data. The member's identity gets the same number as the last step of the restore. So a kill
//!   leaves no complete member without a record, and the record of another attempt matches no member.
//! - **The task is the same.** The cluster ID proves too little, because all Jobs of one cluster object share it, whichever
//!   backup they choose. So the retry chooses its backup as a first attempt would, and compares the location, the content,
//!   the member and the flags.
//! - **No member has run on it.** A lone member elects itself as it starts, and syncs an entry of its new term before it
//!   accepts a write. Every release does so, whereas an older release would not remove a marker file. So the WAL must still
//!   end where the restore has ended it. One of several members could vote without an entry, so it is never accepted.
//! - **Attempts take turns.** The lock of the data directory covers only the writing. With that lock alone, a second
//!   `resume` could record a higher start revision in the target while the first one completes a member below it.

use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_storage::backup::DIGEST_BYTES;
use quorate_storage::data_dir::{DataDir, Identity, MadeWith, read_whole, write_whole};
use quorate_storage::fs::SharedFs;
use quorate_storage::recovery::{RecoverError, Setup};
use quorate_storage::wal::{Position, Wal};
use serde::{Deserialize, Serialize};

use super::{DATA_DIR_WAIT_MAX, repeat_while_locked};
use crate::archive::{Archive, Point, TimelineId};
use crate::commands::Host;
use crate::commands::error::SnapshotError;
use crate::{RestoreOptions, last_entry};

const DIRECTORY_SUFFIX: &str = ".job";
const RECORD_FILE: &str = "task.json";
/// Only another attempt holds the Job's lock. Its pod normally ends within 30 s, but may have a longer grace period.
const ATTEMPT_WAIT_MAX: Duration = Duration::from_secs(10 * 60);
/// The WAL of a restored lone member ends with the entry that would have added the member.
const RESTORED_END: Position = Position { index: 1, term: 1 };

/// The data that a restore reads.
#[derive(Serialize, Deserialize, Debug, PartialEq)]
pub(crate) enum Content {
    /// An empty start.
    Nothing,
    /// The SHA-256 of a plain snapshot.
    Snapshot([u8; DIGEST_BYTES]),
    /// A state of an archive. The timeline determines the users, because each change of users begins a new timeline.
    Point { cluster: u64, revision: i64, timeline: String },
}

impl Content {
    pub(crate) fn of_point(point: &Point<'_>) -> Self {
        let timeline = point.timeline.to_string();
        Self::Point { cluster: point.cluster(), revision: point.revision, timeline }
    }
}

/// The member that a restore has left in the data directory.
#[derive(Clone, Copy)]
pub struct Created {
    pub revision: i64,
    /// `None` if an earlier attempt has written the rows.
    pub rows: Option<u64>,
}

/// Everything that determines the data of a restored member.
#[derive(Serialize, Deserialize, PartialEq)]
struct Task {
    source: String,
    content: Content,
    /// The subcommand, and its flags that choose a state of an archive.
    choice: Vec<String>,
    cluster_id: u64,
    name: String,
    made_with: MadeWith,
    bump_revision: i64,
    min_revision: i64,
    refuses_auth: bool,
}

/// The content of `task.json`.
#[derive(Serialize, Deserialize)]
struct Record {
    incarnation: u64,
    task: Task,
    /// Whether a person has chosen the backup of `resume`. It is no part of the task, because it changes no data.
    is_chosen: bool,
}

/// An unused member that an earlier attempt has completed.
struct Earlier {
    task: Task,
    is_chosen: bool,
    identity: Identity,
    revision: i64,
}

/// One run of `restore` or `resume`. The default is a run outside a Job, which records nothing and accepts no member.
#[derive(Default)]
pub struct RestoreAttempt {
    job: Option<Job>,
    earlier: Option<Earlier>,
}

/// The command of a restore Job, as far as an attempt needs it before it has chosen a backup.
pub struct RestoreJob<'a> {
    pub data_dir: &'a Path,
    pub wal_dir: Option<&'a Path>,
    /// Whether the new cluster has only this member.
    pub is_lone: bool,
    /// The subcommand, and its flags that choose a state of an archive, as they were typed.
    pub choice: Vec<String>,
    /// Whether a person has chosen the backup of `resume`.
    pub is_chosen: bool,
}

/// The directory that the attempts of a Job share, while this attempt has its turn.
struct Job {
    fs: SharedFs,
    data_dir: PathBuf,
    record: PathBuf,
    /// As [`Task::choice`].
    choice: Vec<String>,
    /// As [`Record::is_chosen`].
    is_chosen: bool,
    _lock: Box<dyn Send + Sync>,
}

impl RestoreAttempt {
    /// Waits for an earlier attempt, and looks for its member. Fails if the data directory has any other member.
    pub async fn begin(host: &dyn Host, job: RestoreJob<'_>) -> Result<Self, SnapshotError> {
        let RestoreJob { data_dir, wal_dir, is_lone, choice, is_chosen } = job;
        let Some(directory) = directory_beside(data_dir).filter(|_| is_lone) else {
            return Ok(Self::default());
        };
        let fs = host.disk();
        if let Err(error) = fs.create_dir_all(&directory) {
            // The data directory may be the root of a volume, in a container whose other files are read-only.
            let directory = directory.display();
            host.warn(&format!(
                "a retry will refuse this restore: cannot create {directory}: {error}"
            ));
            return Ok(Self::default());
        }
        let lock = || Ok(DataDir::lock_directory(&fs, &directory)?);
        let job = Job {
            _lock: repeat_while_locked(host, ATTEMPT_WAIT_MAX, lock).await?,
            fs: fs.clone(),
            data_dir: data_dir.to_owned(),
            record: directory.join(RECORD_FILE),
            choice,
            is_chosen,
        };

        let identity = DataDir::identity_at(&fs, data_dir, wal_dir).map_err(RecoverError::from)?;
        let Some(identity) = identity else {
            // An attempt with an older image holds only the lock of the data directory.
            let check = || Ok(DataDir::check_unlocked(&fs, data_dir)?);
            repeat_while_locked(host, DATA_DIR_WAIT_MAX, check).await?;
            return Ok(Self { job: Some(job), earlier: None });
        };
        let earlier = find_earlier(host, &job.record, identity, data_dir, wal_dir).await?;
        if earlier.task.choice != job.choice {
            return Err(earlier.differs(data_dir));
        }
        Ok(Self { job: Some(job), earlier: Some(earlier) })
    }

    /// Returns the revision of the member that an earlier attempt has completed.
    pub(crate) fn earlier_revision(&self) -> Option<i64> {
        self.earlier.as_ref().map(|earlier| earlier.revision)
    }

    /// Returns the lowest revision that the earlier attempt would have given its member.
    pub(crate) fn earlier_min_revision(&self) -> Option<i64> {
        self.earlier.as_ref().map(|earlier| earlier.task.min_revision)
    }

    /// Returns the revision and the timeline that an earlier attempt with the same flags has restored from this archive.
    ///
    /// The archive of a running cluster grows between two attempts, so "the newest state" means the first attempt's.
    pub(crate) fn earlier_point(&self, archive: &Archive) -> Option<(i64, TimelineId)> {
        let task = &self.earlier.as_ref()?.task;
        match &task.content {
            Content::Point { revision, timeline, .. } if task.source == archive.to_string() => {
                Some((*revision, timeline.parse().ok()?))
            }
            _ => None,
        }
    }

    /// Returns [`Self::earlier_point`] if a person has chosen this cluster of the archive for both attempts of `resume`.
    ///
    /// A choice after an automatic attempt means the state that the person sees now, which may be newer.
    pub(crate) fn earlier_chosen_point(
        &self,
        archive: &Archive,
        chosen: u64,
    ) -> Option<(i64, TimelineId)> {
        let (job, earlier) = (self.job.as_ref()?, self.earlier.as_ref()?);
        let is_same_cluster =
            matches!(earlier.task.content, Content::Point { cluster, .. } if cluster == chosen);
        self.earlier_point(archive)
            .filter(|_| job.is_chosen && earlier.is_chosen && is_same_cluster)
    }

    /// Returns the member of an earlier attempt with the same task. If there is no member, records the task and returns
    /// `None`. The caller must then restore with this very `setup`, because the record has its incarnation.
    pub(crate) fn accept_or_record(
        &self,
        setup: &Setup,
        source: String,
        content: Content,
        options: RestoreOptions,
    ) -> Result<Option<Created>, SnapshotError> {
        let Some(job) = &self.job else {
            assert!(self.earlier.is_none(), "only a Job looks for an earlier member");
            return Ok(None);
        };
        assert_eq!(setup.data_dir, job.data_dir, "the lock and the record belong to this member");
        // Compression changes nothing in the member's contents, so an earlier attempt may have had another setting.
        // The same holds for the consent to lost users, and for the limit of the data.
        let RestoreOptions {
            bump_revision,
            min_revision,
            refuses_auth,
            compression: _,
            accepts_lost_users: _,
            data_bytes_max: _,
        } = options;
        let task = Task {
            source,
            content,
            choice: job.choice.clone(),
            cluster_id: setup.cluster_id,
            name: setup.member.name.clone(),
            made_with: setup.creation.made_with.clone(),
            bump_revision,
            min_revision,
            refuses_auth,
        };
        match &self.earlier {
            Some(earlier) if earlier.task == task => {
                finish_creation(&job.fs, setup, &earlier.identity)?;
                Ok(Some(Created { revision: earlier.revision, rows: None }))
            }
            Some(earlier) => Err(earlier.differs(&setup.data_dir)),
            None => {
                let record =
                    Record { incarnation: setup.incarnation, task, is_chosen: job.is_chosen };
                let json = serde_json::to_vec(&record).expect("a task has only texts and numbers");
                write_whole(&job.fs, &job.record, &json).map_err(RecoverError::from)?;
                Ok(None)
            }
        }
    }

    /// Returns the error for a member that this Job must neither accept nor replace.
    pub(crate) fn refusal(data_dir: &Path, reason: &str) -> SnapshotError {
        SnapshotError::Occupied { data_dir: data_dir.to_owned(), reason: reason.to_owned() }
    }
}

impl Earlier {
    fn differs(&self, data_dir: &Path) -> SnapshotError {
        let origin = match &self.task.content {
            Content::Nothing => "without keys".to_owned(),
            Content::Snapshot(_) => format!("from {}", self.task.source),
            Content::Point { revision, .. } => {
                format!("from revision {revision} of {}", self.task.source)
            }
        };
        let reason = format!(
            "this attempt has another backup or other flags than the one that created it {origin}"
        );
        RestoreAttempt::refusal(data_dir, &reason)
    }
}

fn directory_beside(data_dir: &Path) -> Option<PathBuf> {
    let mut name = data_dir.file_name()?.to_owned();
    name.push(DIRECTORY_SUFFIX);
    Some(data_dir.with_file_name(name))
}

/// Proves that the member with this identity is the unused result of the recorded task.
async fn find_earlier(
    host: &dyn Host,
    record: &Path,
    identity: Identity,
    data_dir: &Path,
    wal_dir: Option<&Path>,
) -> Result<Earlier, SnapshotError> {
    let fs = &host.disk();
    let record = read_whole(fs, record).map_err(RecoverError::from)?;
    let record = record
        .and_then(|json| serde_json::from_slice::<Record>(&json).ok())
        .filter(|record| record.incarnation == identity.incarnation);
    let Some((Record { task, is_chosen, .. }, revision)) = record.zip(identity.restored_revision())
    else {
        return Err(RestoreAttempt::refusal(data_dir, "no attempt of this Job has recorded it"));
    };
    // A corrupt WAL is an error here, because its unreadable part may have entries.
    let (cluster_id, end) =
        repeat_while_locked(host, DATA_DIR_WAIT_MAX, || last_entry(fs, data_dir, wal_dir)).await?;
    let is_unused =
        end == RESTORED_END && cluster_id == task.cluster_id && identity.survivor.is_none();
    if !is_unused {
        return Err(RestoreAttempt::refusal(data_dir, "that member has run since its restore"));
    }
    Ok(Earlier { task, is_chosen, identity, revision })
}

/// Takes the last steps of a creation. The earlier attempt may have been killed before its identity was durable.
fn finish_creation(fs: &SharedFs, setup: &Setup, identity: &Identity) -> Result<(), SnapshotError> {
    let finish = || -> Result<bool, RecoverError> {
        let wal_dir = setup.wal_dir.as_deref();
        let data_dir = DataDir::open_for_restore(fs.clone(), &setup.data_dir, wal_dir)?;
        if data_dir.identity() != Some(identity) {
            return Ok(false);
        }
        data_dir.check_log(Wal::owner(fs, data_dir.wal_dir())?)?;
        data_dir.copy_identity()?;
        Ok(true)
    };
    match finish()? {
        true => Ok(()),
        false => {
            Err(RestoreAttempt::refusal(&setup.data_dir, "it has changed during this attempt"))
        }
    }
}
