//! Decides which process is a member: the process that answers at the member's listed peer URL.
//!
//! A copy of a data directory has the IDs and the incarnation of the original, and dials the same peers. If Raft
//! counted both processes, the copy could vote a second time, or acknowledge entries that the original lacks. Nothing
//! on a disk distinguishes them. So each process draws a random ID at its start, and a member calls back:
//!
//! ```text
//! caller                       this member                      process at the listed URL of member 2
//! "member 2, process 7"   ->
//!                              ListMembers                 ->
//!                                                          <-   "member 2, process 5"
//!                         <-   refused
//! ```
//!
//! A member remembers one process per peer, and checks every batch of messages against that process. Once another
//! process answers at the URL, the streams from and to the former process are closed.
//!
//! This protects against accidents. Only TLS authenticates a caller.

use std::sync::atomic::Ordering;

use quorate_logic::state_machine::Member;
use quorate_proto::quoratepb::peer_client::PeerClient;
use quorate_proto::quoratepb::{Greeting, ListMembersReply, ListMembersRequest};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::{ANSWER_BYTES_MAX, Peer, Peers, SILENCE_MAX, convert};
use crate::config::is_same_address;
use crate::runtime::handle::Handle;

/// The process that last answered at the listed URL of a peer.
#[derive(Default)]
pub struct ListedProcess(watch::Sender<Option<u64>>);

/// Why a caller does not count as the member that it names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unverified {
    /// No process answers as that member at the listed URL.
    Unreachable,
    /// Another process answers as that member at the listed URL.
    OtherProcess,
}

impl ListedProcess {
    /// Checks that the process `caller` is the member. `call_back` returns the process that answers at the listed URL
    /// now, and runs only for a caller that is not verified yet.
    ///
    /// # Errors
    /// [`Unverified`]: no message of the caller may reach Raft.
    pub async fn verify(
        &self,
        caller: u64,
        call_back: impl Future<Output = Option<u64>>,
    ) -> Result<(), Unverified> {
        if self.get() == Some(caller) {
            return Ok(());
        }
        let answering = call_back.await.ok_or(Unverified::Unreachable)?;
        self.set(answering);
        if answering == caller { Ok(()) } else { Err(Unverified::OtherProcess) }
    }

    /// Returns the ID of the process that gets the member's traffic.
    pub fn get(&self) -> Option<u64> {
        *self.0.borrow()
    }

    /// Records the process that has just answered at the listed URL.
    pub(super) fn set(&self, process_id: u64) {
        self.0.send_replace(Some(process_id));
    }

    /// Waits until a process other than `process_id` has answered at the listed URL.
    pub(super) async fn replaced(&self, process_id: u64) {
        // Cannot fail: `self` holds the sender.
        let _ = self.0.subscribe().wait_for(|id| id.is_some_and(|id| id != process_id)).await;
    }
}

/// The peer URLs of a member in a list that this member has not applied yet.
pub(super) struct NewerUrls {
    applied_index: u64,
    urls: Vec<String>,
}

impl Peer {
    /// Returns the peer's URLs in the newest member list that this member knows.
    pub(super) fn listed_urls(&self, handle: &Handle) -> Vec<String> {
        let applied_index = handle.status().raft.applied_index.load(Ordering::Relaxed);
        match &*self.newer_urls.read() {
            Some(newer) if newer.applied_index > applied_index => newer.urls.clone(),
            _ => self.urls.read().clone(),
        }
    }
}

impl Peers {
    /// Checks that the sender of `greeting` is the process at the listed URL of `peer`.
    pub(super) async fn verify(
        &self,
        peer: &Peer,
        greeting: &Greeting,
        handle: &Handle,
    ) -> Result<(), Unverified> {
        let call_back = async {
            let (listed, claimed) = (peer.listed_urls(handle), &greeting.peer_urls);
            let may_have_moved = !claimed.is_empty() && *claimed != listed;
            let answering = self.process_at(peer.id, listed).await;
            if answering == Some(greeting.process_id) || !may_have_moved {
                return answering;
            }
            self.look_up_urls(peer, claimed, handle).await;
            self.process_at(peer.id, peer.listed_urls(handle)).await
        };
        peer.process.verify(greeting.process_id, call_back).await
    }

    /// Returns whether `reply` is from a process that runs the member `id` of this cluster.
    pub(super) fn is_from(&self, reply: &ListMembersReply, id: u64) -> bool {
        reply.member_id == id && reply.cluster_id == self.shared.cluster_id && !reply.is_new
    }

    /// Returns the member list of the process that has sent `greeting`, if it answers at its listed URL.
    pub(super) async fn list_of_caller(
        &self,
        greeting: &Greeting,
        handle: &Handle,
    ) -> Option<ListMembersReply> {
        let peer = self.shared.peers.read().get(&greeting.from).cloned()?;
        let urls = peer.listed_urls(handle).into_iter().map(|url| (peer.id, url));
        self.ask_first(urls, Some).await.filter(|reply| reply.process_id == greeting.process_id)
    }

    /// Returns the process that answers as the member `id` at one of `urls`.
    async fn process_at(&self, id: u64, urls: Vec<String>) -> Option<u64> {
        self.ask_first(urls.into_iter().map(|url| (id, url)), |reply| Some(reply.process_id)).await
    }

    /// Adopts the URLs that a caller claims if a member with a newer list confirms them.
    ///
    /// A member that was down during `member update` lists its leader at the old URL. It would refuse that leader, and
    /// so never apply the update. The caller's word alone changes nothing: only processes at listed URLs are asked.
    async fn look_up_urls(&self, peer: &Peer, claimed: &[String], handle: &Handle) {
        let urls_of = |other: &Peer| {
            let id = other.id;
            other.listed_urls(handle).into_iter().map(move |url| (id, url))
        };
        let mut urls: Vec<_> =
            self.shared.peers.read().values().flat_map(|it| urls_of(it)).collect();
        // TLS may have been switched on or off. Host and port are the listed ones, so this reaches no other process.
        let listed = peer.listed_urls(handle);
        let is_listed = |url: &&String| listed.iter().any(|listed| is_same_address(listed, url));
        urls.extend(
            claimed.iter().filter(is_listed).take(listed.len()).map(|url| (peer.id, url.clone())),
        );
        let confirmed = |reply: ListMembersReply| {
            let urls = listed_in(&reply, peer.id)?.peer_urls;
            let own_index = handle.status().raft.applied_index.load(Ordering::Relaxed);
            let applied_index = reply.applied_index;
            (urls == claimed && applied_index > own_index)
                .then_some(NewerUrls { applied_index, urls })
        };
        let Some(newer) = self.ask_first(urls, confirmed).await else { return };
        let mut known = peer.newer_urls.write();
        if known.as_ref().is_none_or(|known| known.applied_index < newer.applied_index) {
            *known = Some(newer);
        }
    }

    /// Returns whether a listed member has a newer list that `matches`. An older list could have a removed member.
    pub(super) async fn has_newer_list(
        &self,
        handle: &Handle,
        matches: impl Fn(&[Member]) -> bool,
    ) -> bool {
        let own_index = handle.status().raft.applied_index.load(Ordering::Relaxed);
        let mut urls = Vec::new();
        for member in handle.members().iter().filter(|member| member.id != self.shared.member_id) {
            urls.extend(member.peer_urls.iter().map(|url| (member.id, url.clone())));
        }
        let read = |reply: ListMembersReply| {
            (reply.applied_index > own_index && matches(&convert::members_from(&reply.members?)))
                .then_some(())
        };
        self.ask_first(urls, read).await.is_some()
    }

    /// Asks members at their URLs at the same time, and returns the first reply that `read` accepts.
    ///
    /// Each request opens a connection, because an open connection may lead to a process that has lost the URL.
    pub(super) async fn ask_first<T>(
        &self,
        members: impl IntoIterator<Item = (u64, String)>,
        read: impl Fn(ListMembersReply) -> Option<T>,
    ) -> Option<T> {
        let mut asked = JoinSet::new();
        for (id, url) in members {
            let Ok(dial) = self.security().dial(&url) else { continue };
            asked.spawn(tokio::time::timeout(SILENCE_MAX, async move {
                let client = PeerClient::new(dial.connector.connect().await.ok()?);
                let mut client = client.max_decoding_message_size(ANSWER_BYTES_MAX);
                Some((id, client.list_members(ListMembersRequest {}).await.ok()?.into_inner()))
            }));
        }
        while let Some(ended) = asked.join_next().await {
            if let Ok(Ok(Some((id, reply)))) = ended
                && self.is_from(&reply, id)
                && let Some(found) = read(reply)
            {
                return Some(found);
            }
        }
        None
    }
}

/// Returns the record of the member `id` in the list of `reply`.
pub(super) fn listed_in(reply: &ListMembersReply, id: u64) -> Option<Member> {
    convert::members_from(reply.members.as_ref()?).into_iter().find(|member| member.id == id)
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    #[tokio::test]
    async fn only_last_process_at_url_is_accepted() {
        let listed = ListedProcess::default();
        let verify = |caller, answering| listed.verify(caller, ready(answering));
        assert_eq!(verify(5, None).await, Err(Unverified::Unreachable));
        assert_eq!(verify(7, Some(5)).await, Err(Unverified::OtherProcess));
        assert_eq!(verify(7, None).await, Err(Unverified::Unreachable), "the original restarts");
        assert_eq!(verify(6, Some(6)).await, Ok(()));
        assert_eq!(verify(5, Some(6)).await, Err(Unverified::OtherProcess));
    }
}
