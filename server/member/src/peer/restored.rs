//! Keeps a restored member apart from the members of the cluster that the restore has replaced.
//!
//! A restore that reuses the token gives a member its old IDs, and a new incarnation. So a member that still runs on its
//! old disk, a *leftover*, takes the restored member for one that has lost its data. The restored member's own list has no
//! incarnations yet, and would take the leftover for a peer. If Raft heard the leftover, its higher term and its longer log
//! would undo the restore.
//!
//! | the old cluster | the restored member |
//! |---|---|
//! | has no leader | serves with the other restored members, and exchanges no Raft message with the leftover |
//! | has a leader | exits, because two clusters would serve, or because only this member was restored |
//!
//! Counting the leftovers would not tell these cases apart. The old cluster may have grown to five members, of which the
//! restored list has only one, while three still serve.
//!
//! A leftover that the restored list does not have never ends the member: it cannot become a part of the new cluster.
//!
//! No Raft message passes in either direction. The leftover refuses the restored member's greeting, and
//! [`Peers::refuse_leftover`] refuses the leftover's. Questions and Raft's state snapshots need an accepted Raft stream.
//!
//! The old cluster may also list a member that has never run there, because the cluster's founder only asked that member
//! whether it was new. No incarnation then shows the restore, and both Raft logs begin with the same indexes and terms,
//! so Raft would take the empty store for the restored one. Therefore the founder of an empty cluster stores
//! [`EMPTY_ORIGIN`] as its description, the members that join inherit it, and [`Peers::check_empty_origin`] compares it.

use std::sync::atomic::Ordering;

use quorate_proto::quoratepb::{Greeting, ListMembersReply};
use quorate_storage::data_dir::Identity;
use tonic::Status;
use tonic::transport::Channel;

use super::admission::{DATA_LOST, REMOVED};
use super::identity::listed_in;
use super::join::confirm_leader;
use super::{Peer, Peers};
use crate::runtime::handle::{Handle, Stop};

/// The incarnation with which a list has a member that has never run in that list's cluster.
const NOT_STARTED: u64 = 0;

/// The reason why a restored member has no connection to a leftover.
pub(super) const SHUNNED: &str = "this member was restored from a backup, and the peer has data from before that restore \
                                  and no leader; stop the peer, and restore it from the same backup or replace it";

/// Describes the state of a cluster that began without a restore. The description of a snapshot begins with its revision.
pub const EMPTY_ORIGIN: &str = "an empty store";

/// The state with which a member's cluster began.
pub(super) struct Origin {
    /// Describes a snapshot, or is [`EMPTY_ORIGIN`].
    description: String,
    /// Whether a restore wrote this member's data directory. Otherwise the member has started with an empty one.
    is_own: bool,
}

/// Returns whether the description of a cluster's origin names a snapshot.
pub(super) fn is_snapshot(origin: &str) -> bool {
    !origin.is_empty() && origin != EMPTY_ORIGIN
}

impl Peers {
    /// Refuses peers whose cluster began with another state than that of `identity`. Call this before the member starts.
    pub fn require_same_origin(&self, identity: &Identity) {
        if let Some(description) = identity.cluster_origin().map(str::to_owned) {
            let is_own = identity.restored_from().is_some();
            self.shared.origin.get_or_init(|| Origin { description, is_own });
        }
    }

    /// Describes the state with which the cluster began. The text is empty if this member does not know that state.
    pub(super) fn origin(&self) -> &str {
        self.shared.origin.get().map_or("", |origin| &origin.description)
    }

    fn is_restored(&self) -> bool {
        self.shared.origin.get().is_some_and(|origin| origin.is_own)
    }

    /// Returns whether `peer` may have been added to the cluster that a restore has replaced. Neither its word nor its
    /// heartbeats may end a member that its user has just restored.
    pub(super) fn may_precede_restore(&self, peer: &Peer) -> bool {
        self.is_restored() && peer.is_guest()
    }

    /// Returns whether to disregard the `refusal` of this member's greeting, because it comes from a leftover without a
    /// leader. `called` is the peer's response on `channel`.
    ///
    /// A member that has really lost its data, or was really removed, gains nothing by that. The peer keeps refusing it,
    /// and the member exits once the peer has a leader.
    pub(super) async fn shuns(
        &self,
        peer: &Peer,
        (called, channel): (&ListMembersReply, &Channel),
        refusal: &Status,
        handle: &Handle,
    ) -> bool {
        if !self.is_restored() || ![DATA_LOST, REMOVED].contains(&refusal.details()) {
            return false;
        }
        // A leftover remembers its leader for up to two election timeouts, and a script restores faster than that.
        if !called.has_leader || !confirm_leader(channel.clone(), called.cluster_id).await {
            peer.disowns.store(false, Ordering::Relaxed);
            return true;
        }
        // The restore may have stopped the old cluster's leader, so that both clusters were electing one. The winner of
        // that race must not decide whether two clusters serve, and neither must a supervisor's restart. So this member
        // exits even if its own cluster has accepted it, as long as the peer has never been a part of that cluster.
        let is_leftover = self.is_from(called, peer.id) && is_listed(peer.id, NOT_STARTED, handle);
        if is_leftover && refusal.details() == DATA_LOST {
            tracing::error!(
                peer = &*peer.label.read(),
                "this member was restored from a backup, but the cluster from before that restore still has a leader; to \
                 replace that cluster, stop all its members, and start this member again. Keep this data directory if \
                 clients have written to the restored cluster. If the peer's cluster is the restored one, and this member \
                 has already run in it, move the member's previous data directory back instead"
            );
            handle.queue().stop(Stop::DataLost);
        }
        false
    }

    /// Refuses every call between a restored cluster and a cluster that began empty.
    ///
    /// These refusals make no member exit. A founder whose peers have never joined leads, but it serves no client, so the
    /// restored members must go on. If a peer does join that founder, both clusters can serve, and only the logs tell.
    ///
    /// # Errors
    /// The refusal for the caller, which tries again.
    pub(super) fn check_empty_origin(&self, greeting: &Greeting) -> Result<(), Status> {
        if self.origin() == EMPTY_ORIGIN && is_snapshot(&greeting.restored_from) {
            return Err(Status::failed_precondition(format!(
                "member {:x} has the data of a backup, but member {:x} belongs to a cluster that began empty with the \
                 same --initial-cluster-token: stop the member whose data you do not want, move its data directory \
                 aside, and restore or replace it",
                greeting.from, greeting.to
            )));
        }
        if is_snapshot(self.origin()) && greeting.restored_from == EMPTY_ORIGIN {
            return Err(refuse_leftover_caller(greeting));
        }
        Ok(())
    }

    /// Refuses a caller that is left over from the cluster that a restore has replaced.
    ///
    /// # Errors
    /// The refusal for the caller, which tries again.
    pub(super) async fn refuse_leftover(
        &self,
        greeting: &Greeting,
        handle: &Handle,
    ) -> Result<(), Status> {
        // Only the Raft log of the new cluster puts an incarnation into the list.
        let Greeting { from, incarnation, .. } = *greeting;
        let is_known = || incarnation != NOT_STARTED && is_listed(from, incarnation, handle);
        if !self.is_restored() || is_known() {
            return Ok(());
        }
        // One accepted stream could undo the restore, so a caller that does not answer has to try again.
        let reply = self.list_of_caller(greeting, handle).await.ok_or_else(|| {
            Status::unavailable(format!("member {:x} cannot get the caller's list", greeting.to))
        })?;
        let listed =
            listed_in(&reply, self.shared.member_id).map_or(NOT_STARTED, |own| own.incarnation);
        if [NOT_STARTED, self.shared.incarnation].contains(&listed) {
            return Ok(());
        }
        Err(refuse_leftover_caller(greeting))
    }
}

/// Returns the refusal that a leftover gets from a member of the restored cluster.
fn refuse_leftover_caller(greeting: &Greeting) -> Status {
    Status::failed_precondition(format!(
        "member {:x} was restored from a backup, and the caller belongs to the cluster from before that restore: stop \
         the caller, and use a new --initial-cluster-token in each restore",
        greeting.to
    ))
}

/// Returns whether the member list has the member `id` with this incarnation.
fn is_listed(id: u64, incarnation: u64, handle: &Handle) -> bool {
    let members = handle.members();
    members.iter().any(|member| (member.id, member.incarnation) == (id, incarnation))
}
