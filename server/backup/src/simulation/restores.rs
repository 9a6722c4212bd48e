//! Runs the real `restore` and `resume` on a volume in memory, and compares the member that they leave with the model.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use quorate_logic::consensus::{Entry, EntryKind, HardState};
use quorate_logic::mvcc::Limits;
use quorate_logic::state_machine::Member;
use quorate_proto::jobs::Report;
use quorate_storage::fs::SharedFs;
use quorate_storage::recovery::{CreationFacts, Setup, Survival};
use quorate_storage::wal::{Wal, WalOptions};

use super::OWNER;
use super::cluster::BUMP;
use super::disk::Disk;
use super::invariants::{Checked, RIGHT, UNREFUSED, at_once, violation};
use super::pods::{JobSpec, Pod};
use super::process::Shared;
use super::readers::keys_of;
use super::store::{ARCHIVE, TARGET, file_of};
use crate::archive::{ArchiveError, Snapshot, Target, TimelineId};
use crate::commands::Host as _;
use crate::commands::error::SnapshotError;
use crate::commands::restore::{RestoreRequest, RestoreSource, restore};
use crate::commands::resume::{Backups, ResumeRequest, resume};
use crate::commands::retry::{Created, RestoreAttempt, RestoreJob};
use crate::commands::snapshots::archive_at;
use crate::encryption::Keyring;
use crate::{BackupRestoreError, RestoreOptions, salvage};

pub(super) const UNACCEPTED: &str = "a retry accepts only the unused member of its own task";
const RISING: &str = "a start begins above each earlier start";

pub(super) const DATA_DIR: &str = "/data";
/// A shorter segment would count as truncated.
const WAL: WalOptions = WalOptions { segment_bytes: 1 << 20, segments_max: 0 };
const MEMORY_BYTES: usize = 1 << 20;

pub(super) type Keys = BTreeMap<Bytes, Bytes>;

fn setup(pod: &Pod, cluster_id: u64) -> Setup {
    let member = Member { id: 1, ..Member::default() };
    Setup {
        fs: pod.disk(),
        data_dir: DATA_DIR.into(),
        wal_dir: None,
        cluster_id,
        survival: Survival::default(),
        initial_members: vec![member.clone()],
        member,
        joining_members: Vec::new(),
        creation: CreationFacts::default(),
        // The processes of checks have the random number 0, which no attempt has.
        incarnation: u64::from(pod.random) + 1,
        wal: WAL,
        cache_bytes: MEMORY_BYTES,
        limits: Limits::window(MEMORY_BYTES as u64),
    }
}

async fn begin(
    pod: &Pod,
    choice: String,
    is_chosen: bool,
) -> Result<RestoreAttempt, SnapshotError> {
    let data_dir = Path::new(DATA_DIR);
    let job =
        RestoreJob { data_dir, wal_dir: None, is_lone: true, choice: vec![choice], is_chosen };
    RestoreAttempt::begin(pod, job).await
}

/// Returns the revision and the keys of the member on a volume.
pub(super) fn read_member(volume: &Disk) -> Result<(i64, Keys), Box<dyn std::error::Error>> {
    let fs: SharedFs = Arc::new(volume.clone());
    let mut salvaged = salvage(&fs, Path::new(DATA_DIR), None)?;
    let backup = &mut salvaged.backup;
    while backup.measure()?.is_none() {}
    let mut bytes = Vec::new();
    let mut has_more = true;
    while has_more {
        let mut part = Vec::new();
        has_more = backup.write(&mut part)?;
        bytes.append(&mut part);
    }
    bytes.extend(backup.digest());
    read_snapshot(&bytes)
}

/// Returns the revision and the keys of a plain snapshot.
pub(super) fn read_snapshot(bytes: &[u8]) -> Result<(i64, Keys), Box<dyn std::error::Error>> {
    let snapshot = at_once(Snapshot::open(file_of(bytes), DATA_DIR))?;
    Ok((snapshot.identity.revision, keys_of(&snapshot)?))
}

/// Checks that the volume has a member with the reported revision, and with keys that `are_right`.
fn check_member(volume: &Disk, created: &Created, are_right: impl Fn(&Keys) -> bool) -> Checked {
    match read_member(volume) {
        Ok((revision, keys)) if revision == created.revision && are_right(&keys) => Ok(()),
        found => {
            violation(RIGHT, format!("the member of revision {} is {found:?}", created.revision))
        }
    }
}

/// The backup that a restore names.
#[derive(Clone, Debug)]
pub(super) enum Named {
    Newest,
    Revision(i64, TimelineId),
    /// The location of a snapshot, and its revision.
    Snapshot(String, i64),
}

/// A Job that restores a named backup. It has no owner, so it leaves the target as it is.
#[derive(Clone)]
pub(super) struct NamedRestoreJob {
    pub(super) shared: Shared,
    pub(super) keyring: Keyring,
    pub(super) volume: Disk,
    pub(super) named: Named,
    pub(super) bump_revision: i64,
    /// The number of objects that faults had hit before the Job.
    pub(super) hits: usize,
}

impl NamedRestoreJob {
    async fn restore(&self, pod: &Pod, attempt: &RestoreAttempt) -> Result<Created, SnapshotError> {
        let mut place = pod.target.join(ARCHIVE);
        let archive = &archive_at(&place, &self.keyring)?;
        let source = match &self.named {
            Named::Newest => {
                RestoreSource::Archive { archive, target: Target::Newest, timeline: None }
            }
            &Named::Revision(revision, timeline) => RestoreSource::Archive {
                archive,
                target: Target::Revision(revision),
                timeline: Some(timeline),
            },
            Named::Snapshot(location, _) => {
                place = pod.target.join(location.trim_start_matches(TARGET));
                RestoreSource::Snapshot { keyring: &self.keyring, checks_digest: true }
            }
        };
        let options =
            RestoreOptions { bump_revision: self.bump_revision, ..RestoreOptions::default() };
        let request =
            RestoreRequest { place: &place, source, options, successor: None, start_command: "" };
        restore(pod, &request, attempt, async || Ok(setup(pod, 1)), &mut Report::default()).await
    }

    /// Returns a new volume, whose member differs from this Job's by its revision, unless the backup has become unreadable.
    pub(super) fn other_volume(&self) -> Option<Disk> {
        let pod = Pod::reliable(&self.shared, Disk::default());
        let other = Self { bump_revision: self.bump_revision + 1, ..self.clone() };
        at_once(other.restore(&pod, &RestoreAttempt::default())).ok().map(|_| pod.disk)
    }

    /// Changes the member or the flags after the Job has succeeded, in one of three ways. A retry must then fail.
    pub(super) fn check_late_retry(&self, way: u32) -> Checked {
        let pod = Pod::reliable(&self.shared, self.volume.clone());
        let other = Self { bump_revision: self.bump_revision + 1, ..self.clone() };
        let (retry, change) = match way % 3 {
            0 => (&other, "the flags have changed"),
            1 => {
                elect_member(pod.disk());
                (self, "the member has run")
            }
            _ => {
                // The record of the Job stays, because it lies beside the data directory.
                self.volume.remove_all(Path::new(DATA_DIR));
                if at_once(other.restore(&pod, &RestoreAttempt::default())).is_err() {
                    return Ok(());
                }
                (self, "a person has restored another member")
            }
        };
        match at_once(retry.attempt(&pod)) {
            Ok(_) => {
                violation(UNACCEPTED, format!("{change}, but a retry of {:?} succeeds", self.named))
            }
            Err(_) => Ok(()),
        }
    }
}

/// Appends the entry with which a lone member begins its first term.
fn elect_member(fs: SharedFs) {
    const INTACT: &str = "the restored WAL is intact";
    let (mut wal, _) =
        Wal::open(fs, &Path::new(DATA_DIR).join("member/wal"), WAL, 1).expect(INTACT);
    let entry = Entry { index: 2, term: 2, kind: EntryKind::Normal, data: Bytes::new() };
    wal.append(&[entry], Some(&HardState { term: 2, vote: 1, commit: 1 })).expect(INTACT);
    wal.sync().expect(INTACT);
}

impl JobSpec for NamedRestoreJob {
    const COMMAND: &str = "restore";
    type Done = Created;

    fn volume(&self) -> Option<&Disk> {
        Some(&self.volume)
    }

    async fn attempt(&self, pod: &Pod) -> Result<Created, SnapshotError> {
        let attempt = begin(pod, format!("{:?}", self.named), false).await?;
        self.restore(pod, &attempt).await
    }

    fn check_done(&self, created: &Created) -> Checked {
        let restored = created.revision - self.bump_revision;
        let is_named = match self.named {
            Named::Newest => true,
            Named::Revision(revision, _) | Named::Snapshot(_, revision) => revision == restored,
        };
        let cluster = self.shared.cluster.borrow();
        check_member(&self.volume, created, |keys| {
            is_named && cluster.content_of(restored, keys).is_some()
        })
    }

    /// Other checks say when a backup may be unreadable. Here no attempt may fail at what an earlier attempt has left.
    fn check_failure(&self, error: SnapshotError, _: &Pod, _: bool) -> Checked {
        let is_of_volume = match &error {
            SnapshotError::Restore(cause)
            | SnapshotError::Archive { error: ArchiveError::Restore(cause), .. } => {
                !matches!(cause, BackupRestoreError::Image(_))
            }
            SnapshotError::Stopped(_) => true,
            // After a fault, the same name may stand for other content.
            SnapshotError::Occupied { .. } => self.shared.ledger.borrow().hit.len() == self.hits,
            _ => false,
        };
        match is_of_volume {
            true => violation(UNREFUSED, format!("the restore of {:?}: {error}", self.named)),
            false => Ok(()),
        }
    }
}

/// A Job that starts a cluster from the target. No other writer runs meanwhile, and no request fails.
pub(super) struct ResumeJob {
    pub(super) keyring: Keyring,
    pub(super) volume: Disk,
    pub(super) cluster: u64,
    /// The value of `--choose`.
    pub(super) chosen: Option<String>,
    /// The keys that the member must get. `None` if the backup is unreadable, so that the Job may fail.
    pub(super) keys: Option<Keys>,
    /// The highest revision at which an earlier Job has started a cluster.
    pub(super) earlier_revision: i64,
}

impl JobSpec for ResumeJob {
    const COMMAND: &str = "resume";
    type Done = Created;

    fn volume(&self) -> Option<&Disk> {
        Some(&self.volume)
    }

    async fn attempt(&self, pod: &Pod) -> Result<Created, SnapshotError> {
        let attempt = begin(pod, "resume".to_owned(), self.chosen.is_some()).await?;
        let request = ResumeRequest {
            backups: backups(pod, &self.keyring),
            chosen: self.chosen.as_deref(),
            options: RestoreOptions { bump_revision: BUMP, ..RestoreOptions::default() },
            start_command: "",
        };
        resume(pod, &request, &attempt, setup(pod, self.cluster), &mut Report::default()).await
    }

    fn check_done(&self, created: &Created) -> Checked {
        if created.revision <= self.earlier_revision {
            let text = format!("revision {} follows {}", created.revision, self.earlier_revision);
            return violation(RISING, text);
        }
        check_member(&self.volume, created, |keys| Some(keys) == self.keys.as_ref())
    }

    fn check_failure(&self, error: SnapshotError, _: &Pod, _: bool) -> Checked {
        match self.keys {
            Some(_) => violation(UNREFUSED, format!("the start of {}: {error}", self.cluster)),
            None => Ok(()),
        }
    }
}

pub(super) fn backups<'a>(pod: &'a Pod, keyring: &'a Keyring) -> Backups<'a> {
    Backups {
        target: &pod.target,
        owner: OWNER,
        keyring,
        were_seen_alive: false,
        living_namesakes: None,
    }
}
