//! Keeps a member from starting again on a data directory that it has found to be rolled back.
//!
//! Only the leader that got the member's acknowledgements can reveal a rollback. A supervisor restarts the member, and
//! by then that leader may be gone. The member would vote for a peer that lacks acknowledged writes too. So an empty
//! file marks the directory. That file is in `member`, so it moves with the data. Release 0.1 ignores it.

use super::ServerError;
use crate::logic::replica::Fatal;
use crate::member::runtime::{RunError, Setup};
use crate::storage::fs::OpenMode;

/// Returns the name of the marker. A survivor has a new cluster ID and a replacement a new member ID, so both start.
fn name(setup: &Setup) -> String {
    format!("rolled-back-{:x}-{:x}", setup.cluster_id, setup.member.id)
}

/// Waits until the member has ended, and marks its data directory if a rollback was the reason.
pub(super) async fn mark_if_found(
    setup: &Setup,
    ended: impl Future<Output = Result<(), RunError>>,
) -> Result<(), RunError> {
    let result = ended.await;
    if matches!(result, Err(RunError::Fatal(Fatal::RolledBack { .. }))) {
        mark(setup);
    }
    result
}

fn mark(setup: &Setup) {
    let (fs, member) = (&setup.fs, setup.data_dir.join("member"));
    let path = member.join(name(setup));
    let created = fs.open(&path, OpenMode::Create).and_then(|_| fs.sync_dir(&member));
    if let Err(error) = created {
        tracing::error!(path = %path.display(), %error, "cannot mark the data directory as rolled back");
    }
}

/// Refuses a marked data directory.
pub(super) fn check(setup: &Setup) -> Result<(), ServerError> {
    let marker = setup.data_dir.join("member").join(name(setup));
    if marker.exists() { Err(ServerError::RolledBack { marker }) } else { Ok(()) }
}
