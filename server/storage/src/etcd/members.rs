//! Finds the members of an etcd cluster as of the applied entry.
//!
//! Before 3.6, etcd does not read its bucket `members`. That bucket may list members of an earlier cluster, miss a
//! promotion, or be newer than the applied index. So Raft's own records say who votes: the configuration of the last
//! snapshot, and the changes in the WAL after it. The bucket adds names and URLs.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use bytes::Bytes;
use prost::Message;
use quorate_logic::consensus::{ConfState, Entry, EntryKind};
use quorate_logic::state_machine::{ConfChange, ConfChangeKind, Inventory, Member};
use quorate_proto::raftpb::{self, ConfChangeType};

use super::database::records;
use super::{EtcdError, Log};
use crate::backup::Image;
use crate::wal::Position;

/// A member in the database, or in a change of members.
#[derive(Default, serde::Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct MemberJson {
    id: u64,
    name: String,
    #[serde(rename = "peerURLs")]
    peer_urls: Option<Vec<String>>,
    #[serde(rename = "clientURLs")]
    client_urls: Option<Vec<String>>,
    is_promote: bool,
}

/// A file `TERM-INDEX.snap`.
#[derive(Message)]
struct SnapFile {
    #[prost(uint32, tag = "1")]
    crc: u32,
    #[prost(bytes = "bytes", tag = "2")]
    snapshot: Bytes,
}

#[derive(Message)]
pub(super) struct Snapshot {
    /// The store of the v2 API.
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) data: Bytes,
    #[prost(message, tag = "2")]
    metadata: Option<SnapshotMetadata>,
}

#[derive(Message)]
struct SnapshotMetadata {
    #[prost(message, tag = "1")]
    conf_state: Option<raftpb::ConfState>,
}

impl From<MemberJson> for Member {
    fn from(json: MemberJson) -> Self {
        Self {
            id: json.id,
            name: json.name,
            peer_urls: json.peer_urls.unwrap_or_default(),
            client_urls: json.client_urls.unwrap_or_default(),
            ..Self::default()
        }
    }
}

/// Decodes etcd's change of members. Returns `None` if the data is invalid.
pub(super) fn decode_change(data: &[u8]) -> Option<ConfChange> {
    let change = raftpb::ConfChange::decode(data).ok().filter(|change| change.node_id() != 0)?;
    let kind = ConfChangeType::try_from(change.r#type.unwrap_or(0)).ok()?;
    let json: MemberJson = match kind {
        ConfChangeType::ConfChangeRemoveNode => MemberJson::default(),
        _ => serde_json::from_slice(change.context()).ok()?,
    };
    let kind = match kind {
        ConfChangeType::ConfChangeAddNode if json.is_promote => ConfChangeKind::Promote,
        ConfChangeType::ConfChangeAddNode => ConfChangeKind::AddVoter,
        ConfChangeType::ConfChangeAddLearnerNode => ConfChangeKind::Add,
        ConfChangeType::ConfChangeUpdateNode => ConfChangeKind::Update,
        ConfChangeType::ConfChangeRemoveNode => ConfChangeKind::Remove,
    };
    let is_learner = kind == ConfChangeKind::Add;
    let member = Member { id: change.node_id(), is_learner, ..json.into() };
    Some(ConfChange { id: 0, kind, member })
}

/// Returns the members in the database, by their IDs.
pub(super) fn listed(image: &Image) -> Result<BTreeMap<u64, Member>, EtcdError> {
    let mut listed = BTreeMap::new();
    for (key, value) in records(image, "members")? {
        let invalid = |_| image.damaged(format!("member {key:?} cannot be read"));
        let json: MemberJson = serde_json::from_slice(&value).map_err(invalid)?;
        listed.insert(json.id, json.into());
    }
    Ok(listed)
}

/// Returns an inventory with only the members, the removed members and the configuration.
pub(super) fn read(image: &Image, log: &Log, snap_dir: &Path) -> Result<Inventory, EtcdError> {
    let invalid = |key: &Bytes| image.damaged(format!("member {key:?} cannot be read"));
    let mut listed = listed(image)?;
    let mut removed = BTreeSet::new();
    for (key, _) in records(image, "members_removed")? {
        let id = u64::from_str_radix(&String::from_utf8_lossy(&key), 16);
        removed.insert(id.map_err(|_| invalid(&key))?);
    }
    let (from, mut is_learner) = last_snapshot(log, snap_dir)?;
    let mut gone = BTreeSet::new();
    let changes = log.entries.iter().filter(|entry| entry.kind == EntryKind::ConfChange);
    for entry in changes.filter(|entry| entry.index <= log.applied_index) {
        let unreadable = || log.corrupt(format!("entry {} cannot be decoded", entry.index));
        let ConfChange { kind, member, .. } = decode_change(&entry.data).ok_or_else(unreadable)?;
        let id = member.id;
        // An addition that etcd has refused has left no trace in the database.
        let is_accepted =
            (listed.contains_key(&id) || removed.contains(&id)) && !gone.contains(&id);
        match kind {
            // A restore by etcd 3.4 lists its members only in the first entries.
            ConfChangeKind::AddVoter if entry.index <= from => {
                listed.entry(id).or_insert(member);
            }
            _ if entry.index <= from => {}
            ConfChangeKind::AddVoter | ConfChangeKind::Add if is_accepted => {
                is_learner.entry(id).or_insert(member.is_learner);
                listed.entry(id).or_insert(member);
            }
            ConfChangeKind::Promote => drop(is_learner.entry(id).and_modify(|is| *is = false)),
            ConfChangeKind::Remove => gone.extend(is_learner.remove(&id).map(|_| id)),
            _ => {}
        }
    }
    let mut inventory = Inventory::default();
    for (&id, &is_learner) in &is_learner {
        // An entry after the applied index removes such a member.
        let leaving = removed.remove(&id).then(|| Member { id, ..Member::default() });
        let unknown = || log.corrupt(format!("the database does not list member {id:x}"));
        let member = listed.remove(&id).or(leaving).ok_or_else(unknown)?;
        inventory.members.push(Member { is_learner, ..member });
        let ConfState { voters, learners } = &mut inventory.conf_state;
        if is_learner { learners } else { voters }.push(id);
    }
    inventory.removed = removed.into_iter().collect();
    Ok(inventory)
}

fn changes_in(tail: &[Entry]) -> impl Iterator<Item = ConfChange> {
    let changes = tail.iter().filter(|entry| entry.kind == EntryKind::ConfChange);
    changes.filter_map(|entry| decode_change(&entry.data))
}

/// Returns whether the inventory or an entry of `tail` names another member.
pub(super) fn has_peers(inventory: &Inventory, tail: &[Entry], own_id: u64) -> bool {
    let changed = changes_in(tail).map(|change| change.member.id);
    inventory.members.iter().map(|member| member.id).chain(changed).any(|id| id != own_id)
}

/// Returns the peer URLs of each member, if all changes in `tail` succeed.
pub(super) fn peer_urls_after(inventory: &Inventory, tail: &[Entry]) -> BTreeMap<u64, Vec<String>> {
    let mut urls: BTreeMap<_, _> =
        inventory.members.iter().map(|member| (member.id, member.peer_urls.clone())).collect();
    for ConfChange { kind, member, .. } in changes_in(tail) {
        match kind {
            ConfChangeKind::Remove => drop(urls.remove(&member.id)),
            ConfChangeKind::Promote => {}
            _ => drop(urls.insert(member.id, member.peer_urls)),
        }
    }
    urls
}

/// Returns the index of the last applied snapshot, and for each of its members whether that is a learner.
fn last_snapshot(log: &Log, snap_dir: &Path) -> Result<(u64, BTreeMap<u64, bool>), EtcdError> {
    let (position, conf_state) = log.last_snapshot()?;
    let conf_state = match conf_state {
        _ if position.index == 0 => raftpb::ConfState::default(),
        Some(conf_state) => conf_state.clone(),
        None => {
            let metadata = read_snap_file(snap_dir, *position)?.metadata;
            let missing = || EtcdError::corrupt(snap_dir, "the last snapshot has no members");
            metadata.and_then(|metadata| metadata.conf_state).ok_or_else(missing)?
        }
    };
    let voters = conf_state.voters.iter().map(|id| (*id, false));
    let learners = conf_state.learners.iter().map(|id| (*id, true));
    Ok((position.index, voters.chain(learners).collect()))
}

pub(super) fn read_snap_file(snap_dir: &Path, position: Position) -> Result<Snapshot, EtcdError> {
    let path = snap_dir.join(format!("{:016x}-{:016x}.snap", position.term, position.index));
    let bytes = Bytes::from(std::fs::read(&path).map_err(EtcdError::io(&path))?);
    let file =
        SnapFile::decode(bytes).ok().filter(|file| crc32c::crc32c(&file.snapshot) == file.crc);
    let snapshot = file.and_then(|file| Snapshot::decode(file.snapshot).ok());
    snapshot.ok_or_else(|| EtcdError::corrupt(&path, "the file is corrupt"))
}
