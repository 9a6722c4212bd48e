//! The contents of a backup target, as `quorate snapshot list --write-out=json` prints them. The kubectl plugin reads them.
//!
//! A *target* is a directory, or a prefix in a bucket. The *owner* of a backup is `NAMESPACE/NAME` of its cluster.
//! An owner has several cluster IDs over time, because each restore gives it a new one.

use serde::{Deserialize, Serialize};

/// The value of `quorate snapshot resume --choose` that starts without keys.
pub const EMPTY_CHOICE: &str = "empty";
/// A restored cluster begins this many revisions after its backup, which covers the writes that no backup has. So
/// clients that watched the former cluster do not see the revision go back.
pub const RESTORED_REVISIONS: u32 = 1_000_000_000;

#[derive(Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
#[serde(default)]
pub struct Listing {
    /// Ordered by owner, and then by time.
    pub backups: Vec<ListedBackup>,
    /// One entry for each owner.
    pub newest: Vec<Newest>,
    /// The objects that could not be understood, each with the reason.
    pub defects: Vec<String>,
}

/// A snapshot, or the part of an archive that belongs to one cluster ID. Times are in RFC 3339.
#[derive(Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
#[serde(default)]
pub struct ListedBackup {
    /// The name of a snapshot, or `NAME@CLUSTER` for an archive.
    pub id: String,
    /// The file or the directory in the target. The name of a snapshot includes any `.db`.
    pub name: String,
    pub is_archive: bool,
    /// Absent in backups of releases up to 0.3, and in backups that no operator has made.
    pub owner: Option<String>,
    /// The cluster ID in hexadecimal.
    pub cluster: Option<String>,
    /// An archive may have gaps between its ends; `quorate snapshot status` shows them.
    pub from_revision: Option<i64>,
    pub to_revision: Option<i64>,
    pub from_time: String,
    pub to_time: String,
    /// The timeline of an archive that has `to_revision`.
    pub timeline: Option<String>,
    pub is_encrypted: bool,
    /// The snapshot was saved without a quorum, so it may lack acknowledged writes.
    pub may_be_stale: bool,
}

impl ListedBackup {
    /// Returns the titles for [`Self::row`], after the title of the first column.
    pub fn titles(first: &str) -> [String; 6] {
        [first, "OWNER", "CLUSTER", "REVISIONS", "TIMES", "NOTES"].map(str::to_owned)
    }

    /// Returns the cells of a table. `label` is the name or the ID, made printable.
    pub fn row(&self, label: String, newest: &[Newest]) -> [String; 6] {
        let notes = [
            (self.is_archive, "archive"),
            (self.is_encrypted, "encrypted"),
            (self.may_be_stale, "saved without a quorum"),
            (newest.iter().any(|it| it.backup.as_ref() == Some(&self.id)), "NEWEST"),
            (newest.iter().any(|it| it.candidates.contains(&self.id)), "CANDIDATE"),
        ];
        let notes = Vec::from_iter(notes.into_iter().filter_map(|(has, note)| has.then_some(note)));
        let or_dash = |text: &Option<String>| text.as_deref().unwrap_or("-").to_owned();
        [
            label,
            or_dash(&self.owner),
            or_dash(&self.cluster),
            self.revisions(),
            self.times(),
            notes.join(", "),
        ]
    }

    /// Returns a text like `7`, `1 to 9` or `unknown`.
    pub fn revisions(&self) -> String {
        let text =
            |revision: Option<i64>| revision.map_or("unknown".to_owned(), |it| it.to_string());
        span(&text(self.from_revision), &text(self.to_revision))
    }

    pub fn times(&self) -> String {
        span(&self.from_time, &self.to_time)
    }
}

fn span(from: &str, to: &str) -> String {
    if from == to { to.to_owned() } else { format!("{from} to {to}") }
}

/// The newest state of one owner. Exactly one of `backup` and `doubt` is present.
#[derive(Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
#[serde(default)]
pub struct Newest {
    pub owner: String,
    /// The ID of the backup that ends with the newest state.
    pub backup: Option<String>,
    /// The reason why a person has to choose.
    pub doubt: Option<String>,
    /// The IDs of the backups that may have the newest state.
    pub candidates: Vec<String>,
}

impl Newest {
    /// Returns the line that follows a table, if the newest state is in doubt.
    pub fn doubt_line(&self) -> Option<String> {
        Some(format!("The newest state of {} is in doubt: {}.", self.owner, self.doubt.as_ref()?))
    }
}
