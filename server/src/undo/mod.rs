//! Undoes a mistake while the cluster runs: the engine of `ctl undelete` and `ctl revert`.
//!
//! The engine is an ordinary client of Quorate or etcd. It reads old versions of keys, and writes their stored bytes in
//! transactions that compare each key. The whole plan is known before the first write. So a command writes only changes
//! that it has shown, and a compaction cannot stop it halfway. A plan leaves out keys that have their wanted state
//! already, so repeating an interrupted command finishes the work.
//!
//! Most of the code exists because the keys may be Kubernetes objects. Kubernetes deletes an object in several steps,
//! its controllers then delete further objects, and they react to each write of the undo at once.
//!
//! # Terms
//!
//! - The *selection* is the set of keys that the user has named: keys, a prefix, or Kubernetes namespaces.
//! - The *root* is the `--etcd-prefix` of `kube-apiserver`, usually `/registry`.
//! - A *source* has old versions: the cluster's own history, a snapshot or an archive.
//! - An object *terminates* from the put that sets its `deletionTimestamp` until its key is deleted.
//! - A *loss* is the delete of one key, or the termination of one object. A loss is *routine* if it is daily work, such
//!   as the replacement of a pod.
//! - The *accident* is the set of losses that one mistake has led to. With `--since`, the user gives its revisions, the
//!   *window*. Otherwise the command *guesses* that the user means the latest deletion.
//! - An *obstacle* keeps one key out of the plan. A *refusal* stops the whole command before its first write.
//!
//! # Example
//!
//! A user runs `kubectl delete -f shop.yaml`, which deletes a Secret, a role and then their namespace:
//!
//! ```text
//! revision 10   delete /registry/secrets/shop/token
//! revision 11   delete /registry/roles/shop/reader
//! revision 12   put    /registry/namespaces/shop       with a deletionTimestamp
//! revision 13   delete /registry/configmaps/shop/web   by the namespace controller
//! revision 14   delete /registry/namespaces/shop
//! ```
//!
//! The guess of `undelete --namespace shop` is the deletion of the namespace, so its plan has the namespace and the
//! ConfigMap as they were at revision 11. The command then compares this plan with the ledger of all losses. No pause
//! separates revisions 10 and 11 from the guess, so the accident seems to include them. The command does not write
//! these two keys, because it cannot be sure. It reports them as missing, fails, and prints a command with
//! `--since=10 --until=12`, which brings back all four.
//!
//! # Modules
//!
//! ```text
//! undelete, revert   the two commands, from a selection to a plan
//! window, guess      choose the deletions for an undelete: by the user's bounds, or by pauses
//! continuation       checks that a snapshot is of this cluster, and finds newer versions than a backup has
//! survey             counts the keys that are still missing
//! unselected         counts the keys that the same requests have deleted outside the selection
//! references         finds the owner references that the garbage collector has removed
//! replacement        checks the Kubernetes objects that a revert changes
//! source, cluster    read old and current versions; `history` joins several sources
//! facts              gathers all that a plan depends on
//! controllers        checks the garbage collector before the writes, and all controllers afterwards
//! space              predicts whether the writes make the cluster compact its history
//! write              writes a plan
//! ---- no I/O below ----
//! ledger, accident   list all losses in a history, and choose those of one mistake
//! outside            finds the losses of that mistake under other prefixes
//! deletion           chooses one deletion from a history
//! plan               turns facts into transactions, skipped keys and warnings
//! advice             the commands that a user runs next
//! kubernetes         keys, objects and controllers of Kubernetes
//! selection          the keys that a command is about
//! bursts             finds the bursts of deletes for `snapshot history`
//! ```

mod accident;
mod advice;
mod bursts;
mod cluster;
mod continuation;
mod controllers;
mod deletion;
mod facts;
mod guess;
mod history;
mod kubernetes;
mod ledger;
mod outside;
mod plan;
mod references;
mod replacement;
mod revert;
mod selection;
mod source;
mod space;
mod survey;
#[cfg(test)]
mod tests;
mod undelete;
mod unselected;
mod window;
mod write;

use std::collections::BTreeMap;

use bytes::Bytes;

pub(crate) use self::advice::{Advice, Refusal, Step};
pub(crate) use self::bursts::{Burst, Bursts};
pub(crate) use self::cluster::Cluster;
pub(crate) use self::controllers::{WATCH_TIME, Watched, Written};
pub(crate) use self::deletion::Choice;
pub(crate) use self::plan::{Change, Obstacle, Plan};
pub(crate) use self::revert::{Revert, RevertRequest};
pub(crate) use self::selection::Selection;
pub(crate) use self::source::Backup;
pub(crate) use self::space::EarlyCompaction;
pub(crate) use self::undelete::{Undelete, UndeleteRequest, plan_undelete};
pub(crate) use self::unselected::Unselected;
pub(crate) use self::window::{Bound, Window};
pub(crate) use self::write::{Spool, Writer};
use quorate_backup::archive::ArchiveError;
use quorate_logic::mvcc::stored::KeyValue;
use quorate_storage::backup::ImageError;

use crate::client::CallError;

/// The default of `--etcd-prefix` in `kube-apiserver`.
pub(crate) const DEFAULT_ROOT: &str = "/registry";
pub(crate) const DENIED: &str = "permission denied";

/// Keys with their versions at one revision.
type State = BTreeMap<Bytes, KeyValue>;

#[derive(Debug, thiserror::Error)]
pub(crate) enum UndoError {
    #[error(transparent)]
    Call(#[from] CallError),
    #[error("cannot read the archive: {0}")]
    Archive(#[from] ArchiveError),
    #[error(transparent)]
    Image(#[from] ImageError),
    #[error(
        "cannot keep the changes in {directory}: {0}; set TMPDIR to a directory with free space",
        directory = std::env::temp_dir().display()
    )]
    Spool(#[from] std::io::Error),
    #[error(
        "the source is a backup of the cluster {saved:x}, but the endpoints belong to the cluster {own:x}; check \
         --source and --endpoints; if a restore or a recovery has changed the ID, or you want the keys of that other \
         cluster, add --source-cluster {saved:x}"
    )]
    OtherCluster { saved: u64, own: u64 },
    /// The text includes the remedy.
    #[error("{0}")]
    Refused(String),
}

/// Adds a copy of a version. The original shares its buffer with a whole range response or archive chunk, so keeping
/// the original would keep that whole buffer in memory.
fn remember(state: &mut State, version: &KeyValue) {
    let key = Bytes::copy_from_slice(&version.key);
    let value = Bytes::copy_from_slice(&version.value);
    state.insert(key.clone(), KeyValue { key, value, numbers: version.numbers });
}
