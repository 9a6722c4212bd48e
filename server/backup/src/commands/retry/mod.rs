//! Lets a Kubernetes Job survive the loss of its pod.
//!
//! Kubernetes may evict or kill a Job's pod at any moment, and then runs the same command in a new pod. Each such run is
//! an *attempt*. An attempt may find the finished work of an earlier one, whose success Kubernetes has not seen. The earlier
//! attempt may also still run, because an evicted pod has a grace period, and its replacement starts at once.
//!
//! | command | what a retry needs |
//! |---|---|
//! | `restore`, `resume` | [`RestoreAttempt`] waits for the earlier attempt, and accepts its member. |
//! | `save` | [`SaveAttempt`] accepts the snapshot of the earlier attempt, and adds its manifest and its link. |
//! | `save --data-dir`, `last-entry` | They wait for the lock of the data directory, in [`when_unlocked`]. |
//! | `delete` | A file that is gone counts as deleted. |
//! | `verify`, `status`, `resume --dry-run` | Nothing, because they can run any number of times, also at once. |
//!
//! Outside a Job none of this applies, so a person who repeats a command learns that its name or directory is taken.
//!
//! # If the world changes between two attempts
//!
//! A restore has finished, and its pod is lost. The next attempt reads the backup again to compare
//! it with its record, so that backup must still exist. An image before 0.7 writes no record, so
//! its finished restore is always refused. If the target has changed meanwhile, the next attempt
//! acts as follows:
//!
//! - An archive has grown that a user has named, or has chosen for `resume` before the finished
//!   attempt began. The attempt accepts the finished restore, without the later changes.
//! - `resume` has found the backup by itself, and a newer backup has appeared. The attempt fails,
//!   because the restored data is no longer the newest.
//! - Another cluster has started from the target. A `resume` fails, because the clients of that
//!   cluster could see the revision go back. If it cannot read one of the records in
//!   `quorate-restores`, it may assume such a start, and fail for the same reason.
//!
//! A backup Job has two such cases:
//!
//! - The cluster is restored between two attempts. The accepted snapshot still has the data from
//!   before that restore, so its `QuorateBackup` shows the former cluster ID.
//! - The pod is lost while it merges the archive's old chunks. The backup completes with a warning,
//!   and the next backup does the merge.

mod restore;
mod save;

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::Path;
use std::time::Duration;

pub(super) use self::restore::Content;
pub use self::restore::{Created, RestoreAttempt, RestoreJob};
pub(super) use self::save::{EarlierSave, PendingBase, SaveAttempt};
use quorate_storage::backup::DIGEST_BYTES;
use quorate_storage::data_dir::DataDirError;
use quorate_storage::recovery::RecoverError;

use super::Host;

/// Twice the default grace period of a pod. A data directory that stays locked for longer has a running member.
const DATA_DIR_WAIT_MAX: Duration = Duration::from_secs(60);
const LOCK_POLL: Duration = Duration::from_millis(50);

/// The signs by which a command knows that it runs in a Job. The default is a command of a person or a script.
///
/// The Jobs of released operators have only these signs, so each rule must keep working without another variable.
#[derive(Clone, Copy, Debug, Default)]
pub struct JobSigns {
    /// Whether the report goes to the container's termination message. A script that only wants a report is no Job.
    pub reports_to_kubernetes: bool,
    /// Whether `--result` names the termination message.
    pub has_result_for_kubernetes: bool,
}

impl JobSigns {
    /// Returns whether the command runs in any Job, of the operator or of a user.
    pub fn is_job(self) -> bool {
        self.reports_to_kubernetes
    }

    /// Returns whether the command runs in a backup Job of the operator, which never uses a snapshot's name twice.
    ///
    /// The report takes the file of `--result`, so only the operator has a reason to name that file twice: its Jobs may
    /// run an older image, which writes no report. A shell in an archiver's pod inherits only the report's variable.
    fn is_backup_job_of_operator(self) -> bool {
        self.reports_to_kubernetes && self.has_result_for_kubernetes
    }
}

/// Runs `work`, which locks a data directory. In a Job, waits for an earlier attempt that still holds the lock.
pub async fn when_unlocked<T>(
    host: &dyn Host,
    is_job: bool,
    work: impl FnMut() -> Result<T, RecoverError>,
) -> Result<T, RecoverError> {
    repeat_while_locked(host, if is_job { DATA_DIR_WAIT_MAX } else { Duration::ZERO }, work).await
}

async fn repeat_while_locked<T>(
    host: &dyn Host,
    wait_max: Duration,
    mut work: impl FnMut() -> Result<T, RecoverError>,
) -> Result<T, RecoverError> {
    let deadline = host.now() + wait_max;
    let mut is_announced = false;
    loop {
        let path = match work() {
            Err(RecoverError::DataDir(DataDirError::Locked { path, .. }))
                if host.now() < deadline =>
            {
                path
            }
            result => return result,
        };
        if !is_announced {
            // An unwritable stdout fails the last lines anyway.
            let _ = host.say(&format!(
                "Waiting up to {} s for the lock of {}, which an earlier attempt may hold",
                wait_max.as_secs(),
                path.display()
            ));
            is_announced = true;
        }
        host.sleep(LOCK_POLL).await;
    }
}

/// Returns the SHA-256 with which a plain snapshot ends. Equal digests prove equal contents once both were checked.
pub(super) fn final_digest(snapshot: &Path) -> io::Result<[u8; DIGEST_BYTES]> {
    let mut file = File::open(snapshot)?;
    let mut digest = [0; DIGEST_BYTES];
    file.seek(SeekFrom::End(-(DIGEST_BYTES as i64)))?;
    file.read_exact(&mut digest)?;
    Ok(digest)
}
