//! The first entries of a new cluster.

use bytes::Bytes;
use prost::Message as _;
use quorate_proto::raftpb;

use super::types::{Entry, EntryKind, HardState};

/// Returns the hard state and the log with which every initial member of a new cluster starts.
///
/// `members` has the ID of each initial member and its encoded record, in any order. Every member builds the
/// same log without any message: one committed configuration change per member, ascending by ID, in term 1.
/// The configuration is empty until these entries are applied. The caller must write both results to disk
/// before the member starts.
///
/// This corresponds to `raft.RawNode.Bootstrap` of etcd.
pub fn bootstrap_entries(members: &[(u64, Bytes)]) -> (HardState, Vec<Entry>) {
    let mut members: Vec<_> = members.iter().collect();
    members.sort_by_key(|(id, _)| *id);
    let entries: Vec<_> = (1_u64..)
        .zip(members)
        .map(|(index, (id, context))| {
            let change = raftpb::ConfChange {
                r#type: Some(raftpb::ConfChangeType::ConfChangeAddNode.into()),
                node_id: Some(*id),
                context: Some(context.clone()),
                ..raftpb::ConfChange::default()
            };
            let data = change.encode_to_vec().into();
            Entry { index, term: 1, kind: EntryKind::ConfChange, data }
        })
        .collect();
    let commit = entries.last().map_or(0, |entry| entry.index);
    (HardState { term: 1, vote: 0, commit }, entries)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_build_same_log_in_any_order() {
        let (one, two) = ((1, Bytes::from_static(b"a")), (2, Bytes::from_static(b"b")));
        let (hard_state, entries) = bootstrap_entries(&[two.clone(), one.clone()]);
        assert_eq!((hard_state, entries.clone()), bootstrap_entries(&[one, two]));
        assert_eq!(hard_state, HardState { term: 1, vote: 0, commit: 2 });
        assert_eq!(entries.iter().map(|e| (e.index, e.term)).collect::<Vec<_>>(), [(1, 1), (2, 1)]);
        // type = 0, node_id = 1, context = "a"
        assert_eq!(&entries[0].data[..], b"\x10\x00\x18\x01\x22\x01a");
    }
}
