//! The buckets of a backup, encoded as etcd 3.7 encodes them.
//!
//! ```text
//! alarm            etcdserverpb.AlarmMember -> nothing
//! auth, authRoles, authUsers   see `auth::records`
//! cluster          clusterVersion -> "3.7.0"
//! key              revision -> mvccpb.KeyValue                     (the rows)
//! lease            ID u64 -> leasepb.Lease
//! members          ID in hex -> JSON
//! members_removed  ID in hex -> "removed"
//! meta             confState -> JSON; consistent_index, term -> u64; storageVersion -> "3.7.0";
//!                  scheduledCompactRev, finishedCompactRev -> revision
//! ```
//!
//! Numbers are big-endian. Like etcd, a backup omits numbers that are zero and lists that are empty.
//!
//! etcd's format has no place for the cluster ID, so each member's JSON has the further field `quorateClusterID`. etcd
//! and Quorate 0.8 ignore an unknown field there. A record in `meta` would be readable too, but `etcdutl snapshot
//! restore` would copy it into the new cluster, whose own snapshots would then name the wrong ID. Every restore drops
//! the members.

use bytes::Bytes;
use quorate_logic::auth;
use quorate_logic::consensus::ConfState;
use quorate_logic::mvcc::{Revision, RowKey};
use quorate_logic::state_machine::{Alarm, Inventory, Member, encode_lease};

use super::{Image, ImageError};

/// The key of a record in the bucket `auth`, by which a salvage says that it may have lost the login.
///
/// A manifest could be left behind, so the mark is in the backup itself. Releases up to 0.8 refuse to restore a backup
/// with an unknown record in this bucket, and print its key, so the key is a message for their users. etcd ignores it.
pub(crate) const USERS_LOST: &str =
    "the salvage has lost the users; restore with Quorate 0.9 or later";

pub(super) struct Bucket {
    pub(super) name: &'static str,
    pub(super) content: Content,
}

pub(super) enum Content {
    /// The rows of the key space, read while the backup is written.
    Rows,
    /// Keys and values in ascending order.
    Records(Vec<(Bytes, Bytes)>),
}

/// etcd's JSON form of a member.
#[derive(serde::Serialize)]
struct MemberJson<'a> {
    id: u64,
    #[serde(rename = "peerURLs")]
    peer_urls: &'a [String],
    #[serde(rename = "isLearner", skip_serializing_if = "std::ops::Not::not")]
    is_learner: bool,
    #[serde(skip_serializing_if = "str::is_empty")]
    name: &'a str,
    #[serde(rename = "clientURLs", skip_serializing_if = "<[_]>::is_empty")]
    client_urls: &'a [String],
    #[serde(flatten)]
    cluster: &'a ClusterJson,
}

/// The field that Quorate adds to etcd's JSON form of a member.
#[derive(serde::Serialize, serde::Deserialize)]
struct ClusterJson {
    #[serde(rename = "quorateClusterID")]
    id: u64,
}

impl Image {
    /// Returns the ID of the saved cluster, or `None` for a backup of etcd or of a member before 0.9.
    pub fn cluster_id(&self) -> Result<Option<u64>, ImageError> {
        let member = self.records("members").next_record()?;
        let cluster = member.and_then(|(_, json)| serde_json::from_slice(&json).ok());
        Ok(cluster.map(|ClusterJson { id }| id))
    }
}

/// etcd's JSON form of the cluster's configuration.
#[derive(serde::Serialize)]
struct ConfStateJson<'a> {
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    voters: &'a [u64],
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    learners: &'a [u64],
    auto_leave: bool,
}

/// Returns all buckets, ordered by name.
pub(super) fn buckets(
    inventory: &Inventory,
    cluster_id: u64,
    compact_revision: i64,
    storage_version: &str,
) -> Vec<Bucket> {
    let cluster = ClusterJson { id: cluster_id };
    let members = inventory.members.iter().map(|member| (hex(member.id), json(member, &cluster)));
    let cluster_version = inventory.cluster_version.as_deref();
    let leases = inventory.leases.iter();
    let leases = leases.map(|&lease| {
        let mut record = lease;
        // etcd has no such field.
        record.granted_by = 0;
        (number(lease.id.cast_unsigned()), encode_lease(record))
    });
    let mut buckets = vec![
        bucket("alarm", inventory.alarms.iter().map(|alarm| (Alarm::encode(alarm), Bytes::new()))),
        bucket("cluster", cluster_version.map(|version| ("clusterVersion".into(), text(version)))),
        Bucket { name: "key", content: Content::Rows },
        bucket("lease", leases),
        bucket("members", members),
        bucket("members_removed", inventory.removed.iter().map(|&id| (hex(id), "removed".into()))),
        bucket("meta", meta(inventory, compact_revision, storage_version)),
    ];
    buckets.extend(auth::BUCKETS.map(|name| bucket(name, inventory.auth.bucket(name))));
    buckets.sort_unstable_by_key(|bucket| bucket.name);
    buckets
}

/// Adds the record [`USERS_LOST`].
pub(super) fn mark_users_lost(buckets: &mut [Bucket]) {
    let auth = buckets.iter_mut().find(|bucket| bucket.name == "auth");
    let Some(Bucket { content: Content::Records(records), .. }) = auth else {
        panic!("each backup has the bucket `auth`");
    };
    records.push((USERS_LOST.into(), Bytes::from_static(&[1])));
    records.sort_unstable();
}

fn bucket(name: &'static str, records: impl IntoIterator<Item = (Bytes, Bytes)>) -> Bucket {
    let mut records: Vec<_> = records.into_iter().collect();
    records.sort_unstable();
    Bucket { name, content: Content::Records(records) }
}

fn meta(inventory: &Inventory, compact_revision: i64, version: &str) -> Vec<(Bytes, Bytes)> {
    let mut records: Vec<(Bytes, Bytes)> = vec![
        ("confState".into(), conf_state(&inventory.conf_state)),
        ("storageVersion".into(), text(version)),
    ];
    if inventory.applied_index > 0 {
        records.push(("consistent_index".into(), number(inventory.applied_index)));
    }
    if inventory.applied_term > 0 {
        records.push(("term".into(), number(inventory.applied_term)));
    }
    if compact_revision >= 0 {
        // A backup omits the rows that this compaction drops, even if the store has them still.
        let revision = RowKey::new(Revision::new(compact_revision, 0), false);
        let revision = Bytes::copy_from_slice(revision.as_bytes());
        records.push(("scheduledCompactRev".into(), revision.clone()));
        records.push(("finishedCompactRev".into(), revision));
    }
    records
}

fn conf_state(conf_state: &ConfState) -> Bytes {
    let ConfState { voters, learners } = conf_state;
    to_json(&ConfStateJson { voters, learners, auto_leave: false })
}

fn json(member: &Member, cluster: &ClusterJson) -> Bytes {
    to_json(&MemberJson {
        id: member.id,
        peer_urls: &member.peer_urls,
        is_learner: member.is_learner,
        name: &member.name,
        client_urls: &member.client_urls,
        cluster,
    })
}

fn to_json(value: &impl serde::Serialize) -> Bytes {
    serde_json::to_vec(value).expect("numbers and texts have a JSON form").into()
}

fn number(number: u64) -> Bytes {
    Bytes::copy_from_slice(&number.to_be_bytes())
}

fn hex(id: u64) -> Bytes {
    format!("{id:x}").into()
}

fn text(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}
