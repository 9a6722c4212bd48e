//! The checks that a caller passes before its messages count, and the refusals that the caller logs.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use quorate_proto::quoratepb::Greeting;
use tonic::{Code, Status};

use super::identity::Unverified;
use super::restored::is_snapshot;
use super::{Peer, Peers, Shared, level, release};
use crate::runtime::handle::{Handle, Stop};

/// The details of refusals on which the caller acts. The code alone would not do: a proxy between the members also
/// refuses calls.
pub(super) const REMOVED: &[u8] = b"quorate: removed";
pub(super) const DATA_LOST: &[u8] = b"quorate: data lost";
pub(super) const COPY: &[u8] = b"quorate: copy";

/// The RPC of a greeting.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Call {
    Raft,
    Other,
}

/// The role in which this member hears a caller.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Admitted {
    AsPeer,
    /// The caller's release is too old. Its messages count only as the proof that this member was rolled back.
    AsWitness,
}

impl Peers {
    /// Checks the greeting of a first request, and follows the level of a caller that is admitted as a peer.
    ///
    /// # Errors
    /// The refusal for the caller.
    pub(super) async fn check_greeting(
        &self,
        greeting: Option<Greeting>,
        call: Call,
        handle: &Handle,
    ) -> Result<(Greeting, Admitted), Status> {
        let greeting =
            greeting.ok_or_else(|| Status::invalid_argument("the request has no greeting"))?;
        let admitted = self.admit(&greeting, call, handle).await.inspect_err(|status| {
            // The caller tries again all the time, and logs the reason once.
            let peer_id = format!("{:x}", greeting.from);
            let reason = status.message();
            tracing::debug!(peer_id, reason, "refused a peer");
        })?;
        if admitted == Admitted::AsPeer {
            level::follow(greeting.to, greeting.level, handle).await?;
        }
        Ok((greeting, admitted))
    }

    /// Checks a caller. Call this for every request, because the member list and the process at a URL change.
    ///
    /// # Errors
    /// The refusal for the caller.
    pub(super) async fn admit(
        &self,
        greeting: &Greeting,
        call: Call,
        handle: &Handle,
    ) -> Result<Admitted, Status> {
        let release = self.check_release(greeting, handle);
        let may_be_witness = call == Call::Raft && handle.status().raft.is_only_voter.load(Relaxed);
        if !may_be_witness {
            release.clone()?;
        }
        // An old caller gets no other refusal than that of its release, because the others can make it exit.
        match (release, self.check_identity(greeting, handle).await) {
            (Ok(()), identity) => identity.map(|()| Admitted::AsPeer),
            (Err(_), Ok(())) => Ok(Admitted::AsWitness),
            (Err(refusal), Err(_)) => Err(refusal),
        }
    }

    /// Refuses a caller whose release is too old. Call this before [`Peers::find_caller`].
    pub(super) fn check_release(&self, greeting: &Greeting, handle: &Handle) -> Result<(), Status> {
        let Greeting { cluster_id, from, .. } = *greeting;
        // An upgrade would not help a caller of another cluster, or a removed one.
        if cluster_id != self.shared.cluster_id || release::check(from, &greeting.version).is_ok() {
            return Ok(());
        }
        if handle.expulsion(from, greeting.incarnation) == Some(Stop::Removed) {
            let text = format!("member {from:x} was removed from the cluster; stop that process");
            return Err(Status::failed_precondition(text));
        }
        self.shared.caller_gate.check(greeting)
    }

    async fn check_identity(&self, greeting: &Greeting, handle: &Handle) -> Result<(), Status> {
        let peer = self.find_caller(greeting, handle)?;
        let verified = self.verify(&peer, greeting, handle).await;
        verified.map_err(|why| refuse_unverified(why, peer.id, &peer.listed_urls(handle)))?;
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
        // A leftover still becomes a guest, so that this member dials it and logs why it is no peer.
        let peer = known.or_else(|| self.add_guest(greeting.from, &greeting.peer_urls));
        self.check_empty_origin(greeting)?;
        peer.ok_or_else(|| {
            Status::unavailable(format!("member {member_id:x} does not list the caller yet"))
        })
    }

    /// Refuses a caller that was restored from another snapshot than this member.
    ///
    /// Restored members begin with equal Raft logs, so Raft would take their keys for equal.
    ///
    /// The same holds for a member that was started empty instead of being restored, because it may receive a peer's
    /// state before any entry follows the restore. Without a check, it could then lead a peer with another state, or
    /// follow that peer. So a member that joins stores the description of the member whose list it uses, before its
    /// first greeting. It exchanges states and entries only with peers that name the same snapshot, or nothing.
    ///
    /// [`Peers::check_empty_origin`] covers a cluster that began empty. No check covers a member that does not know how
    /// its cluster began: one that was created by release 0.8 or older, one that has joined by such a member's list,
    /// and one that was migrated from a running etcd. Such a member refuses a restored member only by its incarnation,
    /// and so only if the restored member has run in its cluster before.
    fn check_snapshot(&self, greeting: &Greeting) -> Result<(), Status> {
        let own = self.origin();
        let theirs = &greeting.restored_from;
        if is_snapshot(own) && is_snapshot(theirs) && own != theirs {
            return Err(Status::failed_precondition(format!(
                "the members were restored from different snapshots: member {:x} from {theirs}, member {:x} from \
                 {own}. If a majority has the right snapshot, remove the other members and add them again. \
                 Otherwise move the data directories aside, and restore all members from one file",
                greeting.from, greeting.to
            )));
        }
        Ok(())
    }
}

/// Returns the refusal for a process that claims to be the member `id`, which is listed at `urls`.
fn refuse_unverified(why: Unverified, id: u64, urls: &[String]) -> Status {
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
pub fn is_expulsion(status: &Status) -> bool {
    [REMOVED, DATA_LOST, COPY].contains(&status.details())
}

pub(super) fn refusal(text: String, details: &'static [u8]) -> Status {
    Status::with_details(Code::FailedPrecondition, text, Bytes::from_static(details))
}
