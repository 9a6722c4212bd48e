//! Keeps a member that has lost its disk from serving an empty store, if its flags name no other member.
//!
//! Such a member learns of its loss only from the calls of its peers (`member/src/peer/callers.rs`). A supervisor restarts it
//! again and again, and at one of those starts the peers may be down. So the member leaves a marker:
//!
//! ```text
//! member/lost-data-CLUSTER    has the incarnation of the data directory, or nothing if the directory has no member
//! ```
//!
//! The directory has a member if the peers were down at the first start too, and called only after the member had formed
//! its cluster. The marker holds for that one state of the directory. A restore, a join and the original `member` bring
//! another incarnation, and a new token or `--force-new-cluster` brings another cluster ID, so all of them start.

use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use quorate_member::runtime::RunError;
use quorate_member::runtime::handle::Handle;
use quorate_storage::data_dir::{read_whole, write_whole};
use quorate_storage::recovery::{RecoverError, Setup};

use super::ServerError;

fn marker(setup: &Setup) -> PathBuf {
    setup.data_dir.join("member").join(format!("lost-data-{:x}", setup.cluster_id))
}

fn content(incarnation: Option<u64>) -> Vec<u8> {
    incarnation.map(|incarnation| format!("{incarnation:x}\n").into_bytes()).unwrap_or_default()
}

/// Marks the data directory. `incarnation` is that of its member, if it has one.
pub(super) fn mark(setup: &Setup, incarnation: Option<u64>) {
    let write = || -> Result<(), Box<dyn std::error::Error>> {
        setup.fs.create_dir_all(&setup.data_dir.join("member"))?;
        setup.fs.sync_dir(&setup.data_dir)?;
        Ok(write_whole(&setup.fs, &marker(setup), &content(incarnation))?)
    };
    if let Err(error) = write() {
        tracing::error!(%error, "cannot record in the data directory that this member has lost its data");
    }
}

/// Waits until the member has ended, and marks its data directory if it has served alone in place of its lost data.
///
/// A member with other voters needs no marker, because it serves nothing without them.
pub(super) async fn mark_if_found(
    setup: &Setup,
    handle: &Handle,
    ended: impl Future<Output = Result<(), ServerError>>,
) -> Result<(), ServerError> {
    let result = ended.await;
    let is_only_voter = handle.status().raft.is_only_voter.load(Ordering::Relaxed);
    if is_only_voter && matches!(result, Err(ServerError::Run(RunError::DataLost))) {
        mark(setup, Some(setup.member.incarnation));
        // systemd does not restart the member, so this exit has to mention the writes on its disk.
        return Err(ServerError::LostData { marker: marker(setup), has_served: true });
    }
    result
}

/// Refuses a data directory that is as it was when it was marked.
pub(super) fn check(setup: &Setup, incarnation: Option<u64>) -> Result<(), ServerError> {
    let marker = marker(setup);
    let found = read_whole(&setup.fs, &marker).map_err(RecoverError::from)?;
    if found != Some(content(incarnation)) {
        return Ok(());
    }
    Err(ServerError::LostData { marker, has_served: incarnation.is_some() })
}

/// Returns the member's last message.
pub(super) fn explain(marker: &Path, has_served: bool) -> String {
    let data_dir = marker.ancestors().nth(2).unwrap_or(Path::new("DIR")).display();
    let save = match has_served {
        true => format!(
            " It has served a separate store while its peers were away, and `quorate snapshot save --data-dir {data_dir} \
             FILE` saves what clients wrote there."
        ),
        false => String::new(),
    };
    format!(
        "peers have reported that this member belongs to their cluster, and has lost its data.{save} \
         Mount the member's disk at {data_dir}. If that disk is lost, move the directory aside, run `etcdctl member \
         remove` and `etcdctl member add --learner`, start the member with an empty data directory and --join, and \
         promote it. If you have discarded that cluster, and want this member to serve alone, delete {}",
        marker.display()
    )
}
