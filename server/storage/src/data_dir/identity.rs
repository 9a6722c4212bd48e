//! The identity of a data dir: a small JSON file, written once when the data dir is complete.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::level::{FIRST_LEVEL, USERS_LEVEL};

/// The newest format that this version reads and writes. Its fields are those of format 3, and it stands for level 2.
pub(crate) const FORMAT: u64 = 4;
/// The newest format of release 0.1.
const FORMAT_WITHOUT_USERS: u64 = 3;
/// The format without a [`Survivor`].
const FORMAT_WITHOUT_SURVIVOR: u64 = 2;
/// The first format, which does not contain the flags of the creation.
const FORMAT_WITHOUT_FLAGS: u64 = 1;

/// Precedes the description of the backup in [`Identity::created_by`]. The description has no field of its own, because
/// release 0.1 would refuse an identity with an unknown field.
pub const RESTORED_FROM: &str = ", restored from ";
/// Precedes [`Identity::cluster_origin`] in place of [`RESTORED_FROM`] if the member started with an empty data dir.
pub(crate) const CLUSTER_BEGAN_WITH: &str = ", in a cluster that began with ";

/// The owner of a data dir, and how it was created.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    pub cluster_id: u64,
    pub member_id: u64,
    /// A random and secret number for this data dir, also used as the stamp of the log. If a member loses its
    /// disk, its next data dir has another number.
    pub incarnation: u64,
    /// The name that the member had at the creation. Only people read it.
    pub name: String,
    /// The version that created the data dir, and the state with which its cluster began.
    pub created_by: String,
    /// The flags that determined the IDs. Only people read them. `None` in format 1.
    pub made_with: Option<MadeWith>,
    /// Set once the member has left a lost cluster.
    pub survivor: Option<Survivor>,
    /// See [`Level`](super::Level).
    pub level: u32,
}

/// The traces of a lost cluster, which this member has left to start a new one alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Survivor {
    /// The cluster for which the data dir was created. The log, the state store and the index files keep this ID.
    pub(crate) first_cluster_id: u64,
    /// The last log entry of the lost cluster.
    pub last_index: u64,
    /// Every start since then had `--force-new-cluster`, which now has no effect.
    pub is_still_forced: bool,
}

/// The flags that determine the IDs of a cluster and of its first members.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MadeWith {
    /// `--initial-cluster`, or its default.
    pub initial_cluster: String,
    pub initial_cluster_token: String,
}

impl fmt::Display for MadeWith {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { initial_cluster, initial_cluster_token } = self;
        write!(
            f,
            "--initial-cluster={initial_cluster} and --initial-cluster-token={initial_cluster_token}"
        )
    }
}

/// Why the identity cannot be used.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Unreadable {
    /// A newer version wrote the file, with this format.
    Newer(u64),
    Damaged(String),
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Stored {
    format: u64,
    cluster_id: String,
    member_id: String,
    incarnation: String,
    name: String,
    created_by: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    made_with: Option<MadeWith>,
    #[serde(skip_serializing_if = "Option::is_none")]
    survivor: Option<StoredSurvivor>,
    checksum: String,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredSurvivor {
    first_cluster_id: String,
    last_index: u64,
    is_still_forced: bool,
}

/// The only field that exists in every format.
#[derive(Deserialize)]
struct Versioned {
    format: u64,
}

impl Identity {
    /// Returns the cluster ID in the log, the state store and the index files.
    pub fn files_cluster_id(&self) -> u64 {
        self.survivor.map_or(self.cluster_id, |survivor| survivor.first_cluster_id)
    }

    /// Describes the backup from which the data dir was restored. Backups with equal contents have equal descriptions, in
    /// all releases.
    pub fn restored_from(&self) -> Option<&str> {
        self.created_by.split_once(RESTORED_FROM).map(|(_, backup)| backup)
    }

    /// Describes the state with which the member's cluster began, if that is known: a backup, or an empty store.
    pub fn cluster_origin(&self) -> Option<&str> {
        let origin = self.created_by.split_once(CLUSTER_BEGAN_WITH).map(|(_, origin)| origin);
        self.restored_from().or(origin)
    }

    /// Returns the revision at which a restored member began. The restore has put it into the description.
    pub fn restored_revision(&self) -> Option<i64> {
        self.restored_from()?.strip_prefix("revision ")?.split(' ').next()?.parse().ok()
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let stored = Stored {
            format: self.format(),
            cluster_id: hex(self.cluster_id),
            member_id: hex(self.member_id),
            incarnation: hex(self.incarnation),
            name: self.name.clone(),
            created_by: self.created_by.clone(),
            made_with: self.made_with.clone(),
            survivor: self.survivor.map(|survivor| StoredSurvivor {
                first_cluster_id: hex(survivor.first_cluster_id),
                last_index: survivor.last_index,
                is_still_forced: survivor.is_still_forced,
            }),
            checksum: self.checksum(),
        };
        let mut bytes = serde_json::to_vec_pretty(&stored).expect("strings and a number");
        bytes.push(b'\n');
        bytes
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, Unreadable> {
        let damaged = |error: serde_json::Error| Unreadable::Damaged(error.to_string());
        let Versioned { format } = serde_json::from_slice(bytes).map_err(damaged)?;
        if format > FORMAT {
            return Err(Unreadable::Newer(format));
        }
        let stored: Stored = serde_json::from_slice(bytes).map_err(damaged)?;
        let survivor = |stored: StoredSurvivor| -> Result<Survivor, Unreadable> {
            let StoredSurvivor { first_cluster_id, last_index, is_still_forced } = stored;
            let first_cluster_id = number(&first_cluster_id)?;
            Ok(Survivor { first_cluster_id, last_index, is_still_forced })
        };
        let identity = Self {
            cluster_id: number(&stored.cluster_id)?,
            member_id: number(&stored.member_id)?,
            incarnation: number(&stored.incarnation)?,
            name: stored.name,
            created_by: stored.created_by,
            made_with: stored.made_with,
            survivor: stored.survivor.map(survivor).transpose()?,
            level: if format == FORMAT { USERS_LEVEL } else { FIRST_LEVEL },
        };
        if format != identity.format() || identity.checksum() != stored.checksum {
            return Err(Unreadable::Damaged("the checksum is wrong".to_owned()));
        }
        Ok(identity)
    }

    /// Returns the oldest format that can contain this identity.
    fn format(&self) -> u64 {
        match self {
            Self { level: USERS_LEVEL.., .. } => FORMAT,
            Self { survivor: Some(_), .. } => FORMAT_WITHOUT_USERS,
            Self { made_with: Some(_), .. } => FORMAT_WITHOUT_SURVIVOR,
            _ => FORMAT_WITHOUT_FLAGS,
        }
    }

    fn checksum(&self) -> String {
        let Self {
            cluster_id, member_id, incarnation, name, created_by, made_with, survivor, ..
        } = self;
        let format = self.format();
        let mut text = format!(
            "{format} {cluster_id:x} {member_id:x} {incarnation:x} {name:?} {created_by:?}"
        );
        if let Some(MadeWith { initial_cluster, initial_cluster_token }) = made_with {
            text.push_str(&format!(" {initial_cluster:?} {initial_cluster_token:?}"));
        }
        if let Some(Survivor { first_cluster_id, last_index, is_still_forced }) = survivor {
            text.push_str(&format!(" {first_cluster_id:x} {last_index} {is_still_forced}"));
        }
        format!("{:08x}", crc32c::crc32c(text.as_bytes()))
    }
}

fn hex(id: u64) -> String {
    format!("{id:016x}")
}

fn number(text: &str) -> Result<u64, Unreadable> {
    u64::from_str_radix(text, 16).map_err(|error| Unreadable::Damaged(format!("{text:?}: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flipped_bit_never_changes_an_identity() {
        let identity = Identity {
            level: USERS_LEVEL,
            cluster_id: 0xdead,
            member_id: u64::MAX,
            incarnation: 7,
            name: "a \"name\"\n".to_owned(),
            created_by: "0.1.0".to_owned(),
            made_with: Some(MadeWith {
                initial_cluster: "a=http://x:1,b=http://y:1".to_owned(),
                initial_cluster_token: "a \"token\"".to_owned(),
            }),
            survivor: Some(Survivor {
                first_cluster_id: 0xbeef,
                last_index: 1234,
                is_still_forced: true,
            }),
        };
        let bytes = identity.encode();
        assert_eq!(Identity::decode(&bytes).unwrap(), identity);
        for position in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[position / 8] ^= 1 << (position % 8);
            // A flipped bit may change the case of a hexadecimal digit or the kind of white space. Both are not
            // data.
            assert!(
                Identity::decode(&flipped).map_or(true, |decoded| decoded == identity),
                "bit {position}"
            );
        }
        assert!(matches!(Identity::decode(b""), Err(Unreadable::Damaged(_))));
    }

    #[test]
    fn newer_format_is_recognised() {
        assert_eq!(
            Identity::decode(br#"{"format": 5, "surprise": []}"#),
            Err(Unreadable::Newer(5))
        );
    }

    /// The version that used format 1 wrote this file.
    #[test]
    fn format_1_is_read_without_flags() {
        let file = br#"{
  "format": 1,
  "cluster_id": "00000000000000c1",
  "member_id": "00000000000000a1",
  "incarnation": "0000000000000007",
  "name": "one",
  "created_by": "quorate 0.1.0",
  "checksum": "fb733338"
}
"#;
        let identity = Identity::decode(file).unwrap();
        assert_eq!((identity.cluster_id, identity.name.as_str()), (0xc1, "one"));
        assert_eq!(identity.made_with, None);
        assert_eq!(identity.encode(), file);
    }
}
