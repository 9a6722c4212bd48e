//! The records by which a target alone tells whose backups it has, and what follows what.
//!
//! ```text
//! NAME.db.json                      the manifest of a snapshot, with `owner`, `cluster`, `time` and `position`
//! ARCHIVE/owners/NAMESPACE_NAME     an empty object that names the owner of an archive
//! quorate-restores/CLUSTER.json     the intent of the restore that has created this cluster ID
//! quorate-restores/NEW-OLD.json     a succession: the operator has seen one cluster ID replace another
//! ```
//!
//! Releases 0.2 and 0.3 ignore all of them. No record is encrypted, so that a listing needs no key.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub(super) const INTENTS: &str = "quorate-restores";

/// A point in the history of one cluster. A change of users keeps the revision.
#[derive(Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position {
    pub(crate) revision: i64,
    /// See [`users_version`](crate::backup::archive::users_version).
    pub(crate) users: u64,
}

/// A restore that has begun, or a succession. The first backup of its cluster confirms it.
#[derive(Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
pub(crate) struct Intent {
    pub(crate) owner: String,
    /// The ID of the restored cluster.
    pub(crate) cluster: u64,
    /// The ID of the restored backup. An empty start has none.
    pub(crate) source: Option<String>,
    pub(crate) source_revision: Option<i64>,
    pub(crate) start_revision: i64,
    /// The cluster whose data a restore in place replaces.
    pub(crate) replaces: Option<u64>,
    /// Only a succession has this time, by which `replaces` had stopped serving.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) replaced_ms: Option<i64>,
    /// The clusters that the restored one succeeds, each as far as the target held it.
    pub(crate) leaves: BTreeMap<u64, Position>,
}

impl Intent {
    pub(super) fn path(&self) -> String {
        match self.replaces.filter(|_| self.is_succession()) {
            Some(replaced) => format!("{INTENTS}/{:016x}-{replaced:016x}.json", self.cluster),
            None => format!("{INTENTS}/{:016x}.json", self.cluster),
        }
    }

    pub(super) fn is_succession(&self) -> bool {
        self.replaced_ms.is_some()
    }
}

/// Returns whether a text has two names of Kubernetes objects. So it is safe in paths, tables and commands.
pub(crate) fn is_owner(text: &str) -> bool {
    let is_allowed = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.');
    let is_name = |name: &str| (1..=100).contains(&name.len()) && name.bytes().all(is_allowed);
    text.split_once('/').is_some_and(|(namespace, name)| is_name(namespace) && is_name(name))
}
