//! Undoes a mistake while the cluster runs: the engine of `ctl undelete` and `ctl revert`.
//!
//! The engine is an ordinary client of Quorate or etcd. It reads old versions from a *source*: the cluster's own
//! history, an archive or a snapshot. Then it writes the stored bytes in transactions that compare each key.
//!
//! ```text
//! undelete, revert   the two commands, from a selection to a plan
//! window, guess      choose the deletions for an undelete: by the user's bounds, or by pauses
//! survey             counts the keys that are still missing
//! references         finds the owner references that the garbage collector has removed
//! replacement        checks the Kubernetes objects that a revert changes
//! source, cluster    read old and current versions; `history` joins several sources
//! facts              gathers all that a plan depends on
//! controllers        checks the garbage collector before the writes, and all controllers afterwards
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
//!
//! The whole plan is known before the first write. So a command writes only changes that it has shown, and a
//! compaction cannot stop it halfway. A plan skips keys that have their wanted state, so a repeated command continues.

mod accident;
mod advice;
mod bursts;
mod cluster;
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
mod survey;
#[cfg(test)]
mod tests;
mod undelete;
mod window;
mod write;

use std::collections::BTreeMap;

use bytes::Bytes;

pub(crate) use self::advice::{Advice, Refusal, Step};
pub(crate) use self::bursts::{Burst, Bursts};
pub(crate) use self::cluster::Cluster;
pub(crate) use self::controllers::{WATCH_TIME, Written};
pub(crate) use self::deletion::Choice;
pub(crate) use self::plan::{Change, Obstacle, Plan};
pub(crate) use self::revert::{Revert, RevertRequest};
pub(crate) use self::selection::Selection;
pub(crate) use self::source::Backup;
pub(crate) use self::undelete::{Undelete, UndeleteRequest, plan_undelete};
pub(crate) use self::window::{Bound, Window};
pub(crate) use self::write::{Spool, Writer};
use crate::logic::mvcc::stored::KeyValue;
use crate::storage::backup::ImageError;
use crate::tools::backup::archive::ArchiveError;
use crate::tools::client::CallError;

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
    /// The text includes the remedy.
    #[error("{0}")]
    Refused(String),
}

/// Adds a copy of a version. The original would keep its whole page or chunk in memory.
fn remember(state: &mut State, version: &KeyValue) {
    let key = Bytes::copy_from_slice(&version.key);
    let value = Bytes::copy_from_slice(&version.value);
    state.insert(key.clone(), KeyValue { key, value, numbers: version.numbers });
}
