//! Conversions between the types of this folder and those of the raft crate.

use raft::eraftpb::{self, EntryType};

use super::types::{ConfState, Entry, EntryKind, HardState};

pub(super) fn to_raft_entry(entry: Entry) -> eraftpb::Entry {
    let mut raft_entry = eraftpb::Entry {
        term: entry.term,
        index: entry.index,
        data: entry.data,
        ..eraftpb::Entry::default()
    };
    raft_entry.set_entry_type(match entry.kind {
        EntryKind::Normal => EntryType::EntryNormal,
        EntryKind::ConfChange => EntryType::EntryConfChange,
    });
    raft_entry
}

pub(super) fn from_raft_entry(entry: &eraftpb::Entry) -> Entry {
    let kind = match entry.get_entry_type() {
        EntryType::EntryNormal => EntryKind::Normal,
        EntryType::EntryConfChange => EntryKind::ConfChange,
        EntryType::EntryConfChangeV2 => {
            unreachable!(
                "joint changes are neither proposed nor recovered, and `checks` refuses them"
            )
        }
    };
    Entry { index: entry.index, term: entry.term, kind, data: entry.data.clone() }
}

pub(super) fn to_raft_hard_state(state: HardState) -> eraftpb::HardState {
    eraftpb::HardState { term: state.term, vote: state.vote, commit: state.commit }
}

pub(super) fn from_raft_hard_state(state: &eraftpb::HardState) -> HardState {
    HardState { term: state.term, vote: state.vote, commit: state.commit }
}

pub(super) fn to_raft_conf_state(state: ConfState) -> eraftpb::ConfState {
    eraftpb::ConfState::from((state.voters, state.learners))
}

/// Sorts the IDs, which raft returns in random order.
pub(super) fn from_raft_conf_state(state: eraftpb::ConfState) -> ConfState {
    assert!(state.voters_outgoing.is_empty(), "there are no joint configurations");
    let (mut voters, mut learners) = (state.voters, state.learners);
    voters.sort_unstable();
    learners.sort_unstable();
    ConfState { voters, learners }
}
