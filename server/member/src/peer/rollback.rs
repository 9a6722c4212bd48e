//! The peer connections' part in detecting a disk that was rolled back to the time when its member was the only voter.
//!
//! `logic/src/replica/only_voter.rs` describes the situation. Two facts about a peer are needed, and both come from its response
//! to `ListMembers`: the voters that the peer knows, and the incarnation with which it lists this member.

use quorate_proto::quoratepb::Greeting;
use tonic::metadata::MetadataMap;

use super::Peers;
use super::identity::listed_in;
use crate::runtime::handle::Handle;

/// The metadata with the IDs of the voters, in hexadecimal and separated by commas. The member list does not show them,
/// because it also calls a member a voter that is still catching up.
const VOTERS_KEY: &str = "quorate-voters";

pub(super) fn write_voters(handle: &Handle, metadata: &mut MetadataMap) {
    let ids = Vec::from_iter(handle.known_voters().iter().map(|id| format!("{id:x}")));
    metadata.insert(VOTERS_KEY, ids.join(",").parse().expect("the text is ASCII"));
}

/// Returns the voters that a peer knows. A release up to 0.6 names none.
pub(super) fn read_voters(metadata: &MetadataMap) -> Vec<u64> {
    let text = metadata.get(VOTERS_KEY).and_then(|value| value.to_str().ok()).unwrap_or_default();
    text.split(',').filter_map(|id| u64::from_str_radix(id, 16).ok()).collect()
}

impl Peers {
    /// Asks the sender of `greeting` with which incarnation it lists this member, and tells the owner thread. Returns
    /// whether the sender has answered with one.
    pub(super) async fn ask_witness(&self, greeting: &Greeting, handle: &Handle) -> bool {
        let listed = self.incarnation_listed_by(greeting, handle).await;
        handle.set_witness(greeting.from, listed == Some(self.shared.incarnation));
        listed.is_some()
    }

    /// Returns the incarnation with which the sender of `greeting` lists this member, if it answers and knows one.
    async fn incarnation_listed_by(&self, greeting: &Greeting, handle: &Handle) -> Option<u64> {
        let reply = self.list_of_caller(greeting, handle).await?;
        Some(listed_in(&reply, self.shared.member_id)?.incarnation).filter(|listed| *listed != 0)
    }
}
