//! Moves the clients to other members when the file `move-clients` in `--start-dir` gets a new content.
//!
//! A removed member can commit nothing, so the calls on its open connections fail. The drain of a normal stop comes too
//! late for them. The operator therefore takes the member out of its Service, changes this file, and only then removes
//! the member.
//!
//! The member keeps serving, and keeps no state of the request. So a removal that never happens needs no undoing.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use quorate_member::http::Shedding;

const FILE: &str = "move-clients";
/// The time between two reads of the file. The operator waits a few seconds for the clients to move.
const POLL: Duration = Duration::from_millis(500);

/// Follows the file for as long as the member runs.
pub(super) async fn follow(start_dir: PathBuf, shedding: Arc<Shedding>) {
    let path = start_dir.join(FILE);
    // A request from before the start was meant for the clients of an earlier process.
    let mut obeyed = read(&path).await;
    loop {
        tokio::time::sleep(POLL).await;
        let request = read(&path).await;
        if request.is_some() && request != obeyed {
            tracing::info!(
                "asking clients to use other members, because the file `move-clients` has changed"
            );
            shedding.move_all();
            obeyed = request;
        }
    }
}

/// Returns `None` for a missing file, and for the empty file that the kubelet writes for a missing annotation.
async fn read(path: &Path) -> Option<Vec<u8>> {
    let path = path.to_owned();
    let content = tokio::task::spawn_blocking(move || std::fs::read(path)).await.ok()?.ok()?;
    (!content.is_empty()).then_some(content)
}
