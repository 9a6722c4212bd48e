//! The checks that a caller passes before its messages count, and the refusals that the caller logs.

use std::sync::Arc;

use bytes::Bytes;
use quorate_proto::quoratepb::Greeting;
use tonic::{Code, Status};

use super::identity::Unverified;
use super::{Peer, Peers, Shared, level};
use crate::member::runtime::handle::{Handle, Stop};

/// The details of refusals on which the caller acts. The code alone would not do: a proxy between the members also
/// refuses calls.
pub(super) const REMOVED: &[u8] = b"quorate: removed";
pub(super) const DATA_LOST: &[u8] = b"quorate: data lost";
pub(super) const COPY: &[u8] = b"quorate: copy";

impl Peers {
    /// Checks a caller. Call this for every request, because the member list and the process at a URL change.
    ///
    /// # Errors
    /// The refusal for the caller.
    pub(super) async fn admit(&self, greeting: &Greeting, handle: &Handle) -> Result<(), Status> {
        let peer = self.find_caller(greeting, handle)?;
        let verified = self.verify(&peer, greeting, handle).await;
        verified.map_err(|why| refuse_unverified(why, peer.id, &peer.listed_urls(handle)))?;
        // The caller has dialed the listed URL of this member. Release 0.1 dials other addresses only after a greeting
        // from there, and this process greets that release only once it is verified.
        let Shared { own_process, process_id, .. } = &*self.shared;
        if own_process.get() != Some(*process_id) {
            own_process.set(*process_id);
        }
        // This member may have applied entries while it called back.
        check_expulsion(greeting, handle)
    }

    /// Returns the peer that the caller claims to be, unless the greeting itself shows a fault.
    pub(super) fn find_caller(
        &self,
        greeting: &Greeting,
        handle: &Handle,
    ) -> Result<Arc<Peer>, Status> {
        let Shared { cluster_id, member_id, .. } = *self.shared;
        if greeting.cluster_id != cluster_id {
            return Err(Status::failed_precondition(format!(
                "member {member_id:x} belongs to cluster {cluster_id:x}, but the caller to cluster {:x}: give both \
                 the same --initial-cluster and --initial-cluster-token, or remove the data directory of the one \
                 that is wrong",
                greeting.cluster_id
            )));
        }
        check_expulsion(greeting, handle)?;
        if greeting.to != member_id {
            return Err(Status::failed_precondition(format!(
                "this is member {member_id:x}, but the caller expects member {:x}: check the peer URLs",
                greeting.to
            )));
        }
        self.check_snapshot(greeting)?;
        level::check(greeting.from, greeting.apply_level, handle.level().get())?;
        let known = self.shared.peers.read().get(&greeting.from).cloned();
        known.or_else(|| self.add_guest(greeting.from, &greeting.peer_urls)).ok_or_else(|| {
            Status::unavailable(format!("member {member_id:x} does not list the caller yet"))
        })
    }

    /// Refuses a caller that was restored from another snapshot than this member.
    ///
    /// Restored members begin with equal Raft logs, so Raft would take their keys for equal. A member that joined later
    /// names no snapshot. Its Raft log begins after the restored state, so it replaces the whole state of a peer that
    /// has only been restored.
    fn check_snapshot(&self, greeting: &Greeting) -> Result<(), Status> {
        let theirs = &greeting.restored_from;
        match self.shared.restored_from.get() {
            Some(own) if !theirs.is_empty() && own != theirs => {
                Err(Status::failed_precondition(format!(
                    "the members were restored from different snapshots: member {:x} from {theirs}, member {:x} from \
                     {own}. If a majority has the right snapshot, remove the other members and add them again. \
                     Otherwise move the data directories aside, and restore all members from one file",
                    greeting.from, greeting.to
                )))
            }
            _ => Ok(()),
        }
    }
}

/// Returns the refusal for a process that claims to be the member `id`, which is listed at `urls`.
pub(super) fn refuse_unverified(why: Unverified, id: u64, urls: &[String]) -> Status {
    let urls = urls.join(",");
    if why == Unverified::Unreachable {
        return Status::unavailable(format!(
            "the peer cannot reach this member at its listed peer URL {urls}; check DNS and firewalls. If this member \
             has moved, run `etcdctl member update {id:x} --peer-urls=URL`. If the peer has missed that update, forward \
             the old URL to this member until the peer has caught up"
        ));
    }
    let text = format!(
        "another process answers at the peer URL of this member, {urls}: this process runs on a copy of that member's \
         data directory. Stop this process, or start it with --force-new-cluster to make the copy a separate cluster"
    );
    refusal(text, COPY)
}

fn check_expulsion(greeting: &Greeting, handle: &Handle) -> Result<(), Status> {
    let from = greeting.from;
    let (details, reason) = match handle.expulsion(from, greeting.incarnation) {
        None => return Ok(()),
        Some(Stop::Removed) => (REMOVED, "was removed from the cluster"),
        Some(_) => (DATA_LOST, "has lost its data"),
    };
    Err(refusal(format!("member {from:x} {reason}"), details))
}

/// Returns whether a peer has refused this process as a removed member, as one with other data, or as a copy.
pub(crate) fn is_expulsion(status: &Status) -> bool {
    [REMOVED, DATA_LOST, COPY].contains(&status.details())
}

pub(super) fn refusal(text: String, details: &'static [u8]) -> Status {
    Status::with_details(Code::FailedPrecondition, text, Bytes::from_static(details))
}
