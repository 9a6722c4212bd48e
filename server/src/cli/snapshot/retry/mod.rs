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

mod restore;
mod save;

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::Path;
use std::time::{Duration, Instant};

pub(super) use self::restore::{Content, Created, RestoreAttempt};
pub(super) use self::save::{EarlierSave, PendingBase, SaveAttempt};
use super::{report, say};
use crate::member::runtime::RecoverError;
use crate::storage::backup::DIGEST_BYTES;
use crate::storage::data_dir::DataDirError;

/// The name of the file in which a container leaves its result for Kubernetes.
const TERMINATION_MESSAGE: &str = "termination-log";
/// Twice the default grace period of a pod. A data directory that stays locked for longer has a running member.
const DATA_DIR_WAIT_MAX: Duration = Duration::from_secs(60);
const LOCK_POLL: Duration = Duration::from_millis(50);

/// Returns whether this process runs in a Job, which asks for its report as the container's termination message.
///
/// The Jobs of released operators do that too, so their specs need no change. A script that only wants a report is no Job.
pub(super) fn is_job() -> bool {
    report::file().is_some_and(|file| is_termination_message(&file))
}

pub(super) fn is_termination_message(file: &Path) -> bool {
    file.ends_with(TERMINATION_MESSAGE)
}

/// Runs `work`, which locks a data directory. In a Job, waits for an earlier attempt that still holds the lock.
pub(super) fn when_unlocked<T>(
    is_job: bool,
    work: impl FnMut() -> Result<T, RecoverError>,
) -> Result<T, RecoverError> {
    repeat_while_locked(if is_job { DATA_DIR_WAIT_MAX } else { Duration::ZERO }, work)
}

fn repeat_while_locked<T>(
    wait_max: Duration,
    mut work: impl FnMut() -> Result<T, RecoverError>,
) -> Result<T, RecoverError> {
    let deadline = Instant::now() + wait_max;
    let mut is_announced = false;
    loop {
        let path = match work() {
            Err(RecoverError::DataDir(DataDirError::Locked { path, .. }))
                if Instant::now() < deadline =>
            {
                path
            }
            result => return result,
        };
        if !is_announced {
            // An unwritable stdout fails the last lines anyway.
            let _ = say(&format!(
                "Waiting up to {} s for the lock of {}, which an earlier attempt may hold",
                wait_max.as_secs(),
                path.display()
            ));
            is_announced = true;
        }
        std::thread::sleep(LOCK_POLL);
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
