//! Lets a member with an empty data directory hear of a cluster that its flags do not name.
//!
//! A cluster that has grown from one member, as under kubeadm, leaves that member with flags that name only itself. If the
//! member loses its disk, it has no peer to ask. But its peers still dial it ten times a second. So before the member forms
//! a cluster alone, it listens for them:
//!
//! ```text
//! running peer                       empty member
//! ListMembers                   ->
//!                               <-   "no cluster, no member"
//! Raft, with a greeting         ->   notes the caller's peer URLs
//!                               <-   "this member is starting"
//!                               <-   ListMembers, as a member that joins
//! ```
//!
//! Only a greeting counts. A member that waits to join asks for the list too, but only a member with data greets, and it
//! greets only at a URL of its member list.
//!
//! The listening member knows no peer hosts. Behind NAT, or on a host with several addresses, it would therefore refuse
//! the certificates of its own peers, and form a second cluster. So any caller that passes the TLS handshake may greet. Such
//! a caller learns nothing, and can only delay the start: the member believes no list but that of a verified server.

use quorate_proto::quoratepb::{Greeting, ListMembersReply};
use tokio::sync::watch;

use super::PeerServer;

/// The cluster ID with which a listening member answers.
pub(super) const NO_CLUSTER_ID: u64 = 0;

/// The latest greeting. The member listens for as long as this receiver exists.
pub type Greetings = watch::Receiver<Option<Greeting>>;

/// Passes greetings from the peer port to a member that listens for them.
#[derive(Default)]
pub(super) struct Callers(watch::Sender<Option<Greeting>>);

impl Callers {
    pub(super) fn are_awaited(&self) -> bool {
        !self.0.is_closed()
    }

    pub(super) fn note(&self, greeting: Option<Greeting>) {
        if greeting.is_some() {
            self.0.send_replace(greeting);
        }
    }
}

/// Marks a `ListMembers` request that has arrived while the member listened. Its caller's certificate is unchecked, so the
/// request must get no other response than [`Invitation::reply`], even if the member runs by then.
#[derive(Clone, Copy)]
pub(super) struct Invitation;

impl Invitation {
    /// Returns the response to `ListMembers` that makes a peer of any release send its greeting.
    ///
    /// A peer gives up after an error, or after a response with `is_new`. It takes this response for that of a stranger,
    /// and greets in order to learn the stranger's reason for a refusal.
    pub(super) fn reply(process_id: u64) -> ListMembersReply {
        ListMembersReply { cluster_id: NO_CLUSTER_ID, process_id, ..Default::default() }
    }
}

impl PeerServer {
    /// Invites the members that dial this peer port to say who they are.
    pub fn listen_for_callers(&self) -> Greetings {
        self.service.callers.0.subscribe()
    }
}
