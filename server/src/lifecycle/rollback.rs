//! Keeps a member from starting again on a data directory that it has found to be rolled back.
//!
//! Only the leader that got the member's acknowledgements can reveal a rollback. A supervisor restarts the member, and
//! by then that leader may be gone. The member would vote for a peer that lacks acknowledged writes too. So an empty
//! file marks the directory. That file is in `member`, so it moves with the data. Release 0.1 ignores it.
//!
//! A member that was rolled back to its time as the only voter may have acknowledged writes alone. Its disk is then their
//! last copy, and the user must learn that before replacing the member. A supervisor shows only the message of the latest
//! start, so a second empty file keeps that fact for later starts:
//!
//! ```text
//! rolled-back-CLUSTER-MEMBER                        the member must not start
//! rolled-back-CLUSTER-MEMBER.own-writes             it has acknowledged writes that its peers lack
//! rolled-back-CLUSTER-MEMBER.possible-own-writes    it could not rule that out
//! ```
//!
//! A member that a majority has outvoted may also have the last copy of acknowledged writes. It leaves the first and the
//! third file, so that release 0.8 refuses to start too, and every operator keeps its PVC. One more file selects the message:
//!
//! ```text
//! rolled-back-CLUSTER-MEMBER.diverged               its keys, leases or users differ from those of the majority
//! rolled-back-CLUSTER-MEMBER.forked                 the majority has lost entries that this member has
//! ```

use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_logic::replica::{Difference, Fatal, Reverted};
use quorate_member::runtime::RunError;
use quorate_member::runtime::handle::{Answer, Handle, Hash, Question, RequestError};
use quorate_storage::fs::OpenMode;
use quorate_storage::recovery::Setup;

use super::ServerError;

const OWN_WRITES: &str = "own-writes";
const POSSIBLE_OWN_WRITES: &str = "possible-own-writes";
const DIVERGED: &str = "diverged";
const FORKED: &str = "forked";
/// The most specific verdict comes first.
const VERDICTS: [&str; 4] = [FORKED, DIVERGED, OWN_WRITES, POSSIBLE_OWN_WRITES];
const REPLACE: &str = "move the directory aside, run `etcdctl member remove` and `etcdctl member add --learner`, \
                       start the member with an empty data directory, and promote it";
/// The longest time for which the comparison with a peer delays the exit.
const COMPARE_TIMEOUT: Duration = Duration::from_secs(3);
const CONNECT_POLL: Duration = Duration::from_millis(50);

/// Returns the path of the marker. A survivor has a new cluster ID and a replacement a new member ID, so both start.
fn marker(setup: &Setup) -> PathBuf {
    let name = format!("rolled-back-{:x}-{:x}", setup.cluster_id, setup.member.id);
    setup.data_dir.join("member").join(name)
}

/// Waits until the member has ended, and marks its data directory if a rollback or a divergence was the reason.
pub(super) async fn mark_if_found(
    setup: &Setup,
    handle: &Handle,
    ended: impl Future<Output = Result<(), RunError>>,
) -> Result<(), ServerError> {
    let error = match ended.await {
        Err(error @ RunError::Fatal(Fatal::RolledBack { .. })) => error,
        Err(RunError::Fatal(Fatal::Outvoted(difference))) => {
            return Err(mark_outvoted(setup, difference));
        }
        result => return Ok(result?),
    };
    let marker = marker(setup);
    let Some((reverted, hash)) = handle.reverted() else {
        create(setup, &marker);
        return Err(error.into());
    };

    // The cautious verdict comes first, so that no kill leaves a marker that denies the member's own writes.
    let possible = marker.with_extension(POSSIBLE_OWN_WRITES);
    create(setup, &possible);
    create(setup, &marker);
    match has_own_writes(handle, reverted, hash).await {
        None => Err(ServerError::RolledBack { marker: possible }),
        Some(true) => {
            let marker = marker.with_extension(OWN_WRITES);
            create(setup, &marker);
            Err(ServerError::RolledBack { marker })
        }
        Some(false) => {
            // If the file stays, later starts only advise a needless snapshot.
            let _ = setup.fs.remove_file(&possible);
            Err(error.into())
        }
    }
}

fn mark_outvoted(setup: &Setup, difference: Difference) -> ServerError {
    let marker = marker(setup);
    let verdict = match difference {
        Difference::RaftLog => marker.with_extension(FORKED),
        Difference::Entries { .. } | Difference::Keys { .. } => marker.with_extension(DIVERGED),
    };
    // The plain marker comes last. Alone, it would let an operator delete the PVC.
    for path in [&marker.with_extension(POSSIBLE_OWN_WRITES), &verdict, &marker] {
        create(setup, path);
    }
    tracing::error!(%difference, "a majority of the voters has outvoted this member");
    ServerError::RolledBack { marker: verdict }
}

/// Returns whether a rolled-back only voter has writes that its peers lack, or `None` if it cannot tell.
///
/// An earlier process may have served clients on the same copy, and nothing on the disk tells its writes from those before
/// the copy. So the member compares its keys with a peer's keys at the same revision. That fails if the peer has compacted
/// that revision, or has not reached it.
async fn has_own_writes(handle: &Handle, reverted: Reverted, own: Option<Hash>) -> Option<bool> {
    if reverted.has_acknowledged {
        return Some(true);
    }
    let own = own?;
    let compare = async {
        loop {
            match handle
                .peers()
                .ask(reverted.peer_id, Question::Hash { revision: own.revision })
                .await
            {
                Ok(Answer::Hash(theirs)) if theirs.compact_revision == own.compact_revision => {
                    return Some(theirs.hash != own.hash);
                }
                // This member has only just learned of the peer, and is still connecting.
                Err(RequestError::NoLeader) => tokio::time::sleep(CONNECT_POLL).await,
                _ => return None,
            }
        }
    };
    tokio::time::timeout(COMPARE_TIMEOUT, compare).await.ok()?
}

fn create(setup: &Setup, path: &Path) {
    let folder = setup.data_dir.join("member");
    let created = setup.fs.open(path, OpenMode::Create).and_then(|_| setup.fs.sync_dir(&folder));
    if let Err(error) = created {
        tracing::error!(path = %path.display(), %error, "cannot mark the data directory as a reverted disk");
    }
}

/// Refuses a marked data directory.
pub(super) fn check(setup: &Setup) -> Result<(), ServerError> {
    let marker = marker(setup);
    if !marker.exists() {
        return Ok(());
    }
    let verdicts = VERDICTS.map(|verdict| marker.with_extension(verdict));
    let marker = verdicts.into_iter().find(|path| path.exists()).unwrap_or(marker);
    Err(ServerError::RolledBack { marker })
}

/// Returns the member's last message, for the marker with its verdict.
pub(super) fn explain(marker: &Path) -> String {
    let data_dir = marker.ancestors().nth(2).unwrap_or(Path::new("DIR")).display();
    let verdict = match marker.extension().and_then(|extension| extension.to_str()) {
        Some(DIVERGED) => {
            return format!(
                "this member has diverged: its keys, leases or users differ from those of a majority of the voters, so it \
                 must not serve. It may have acknowledged writes on its own, which no peer would have. Save its data with \
                 `quorate snapshot save --data-dir {data_dir} FILE` (add --wal-dir if the member has one). Then {REPLACE}. \
                 To let it serve its differing data instead, delete {data_dir}/member/rolled-back-* and set \
                 QUORATE_DIVERGENCE_CHECK=false, without which it would exit again at the next difference"
            );
        }
        Some(FORKED) => {
            return format!(
                "a majority of the voters has another Raft log than this member, probably because they run on older copies \
                 of their disks. This member may hold acknowledged writes on its own, which no peer has any more. Save them \
                 with `quorate snapshot save --data-dir {data_dir} FILE` (add --wal-dir if the member has one). To go on with \
                 the data of the majority, {REPLACE}. To go on with this member's data, stop all members and restore FILE. \
                 If you have put the current disks back, delete {data_dir}/member/rolled-back-*; if the check itself is \
                 wrong, also set QUORATE_DIVERGENCE_CHECK=false on all members"
            );
        }
        Some(OWN_WRITES) => "This member has acknowledged writes on its own, and no peer has them",
        Some(POSSIBLE_OWN_WRITES) => {
            "An earlier start on this copy may have acknowledged writes on its own, which no peer would have"
        }
        _ => {
            return format!(
                "an earlier start found that the data directory is an older copy, or that the disk has lost writes. If you \
                 have put the current data back, or have restored all members and stopped the old ones, delete {}. \
                 Otherwise {REPLACE}",
                marker.display()
            );
        }
    };
    format!(
        "the data directory is an older copy, from when this member was the only voter, and its peers have continued without \
         it. {verdict}. Keep the directory until you have saved them with `quorate snapshot save --data-dir {data_dir} FILE` \
         (add --wal-dir if the member has one). Then {REPLACE}. If you have put the current data back instead, delete \
         {data_dir}/member/rolled-back-*"
    )
}

#[cfg(test)]
mod tests {
    use quorate_proto::member_exit::OWN_WRITES_PHRASE;

    use super::*;

    #[test]
    fn operator_recognizes_each_verdict_with_own_writes() {
        let marker = Path::new("data/member/rolled-back-1-2");
        for verdict in VERDICTS {
            assert!(explain(&marker.with_extension(verdict)).contains(OWN_WRITES_PHRASE));
        }
        assert!(!explain(marker).contains(OWN_WRITES_PHRASE));
    }
}
