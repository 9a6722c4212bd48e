//! The receiving end of a Raft stream, which passes the requests of one peer on to the owner thread.

use bytes::Bytes;
use quorate_logic::consensus::Message;
use quorate_proto::quoratepb::{Greeting, RaftRequest};
use tonic::{Status, Streaming};

use super::admission::{Admitted, Call};
use super::counts::PeerCounts;
use super::exit::InboundStream;
use super::{Peers, Shared, convert, level, reports};
use crate::runtime::handle::Handle;

/// A Raft stream whose greeting this member has accepted.
pub(super) struct Inbound {
    peers: Peers,
    handle: Handle,
    greeting: Greeting,
    /// Depends only on the version in the greeting, so it holds for the whole stream.
    admitted: Admitted,
    /// The owner thread knows with which incarnation the peer lists this member. So a stream costs at most one such question.
    is_witness_known: bool,
}

impl Inbound {
    /// Checks the greeting of a stream, and takes its reports.
    ///
    /// # Errors
    /// The refusal for the caller.
    pub(super) async fn open(
        peers: &Peers,
        greeting: Option<Greeting>,
        handle: &Handle,
    ) -> Result<Self, Status> {
        let (greeting, admitted) = peers.check_greeting(greeting, Call::Raft, handle).await?;
        peers.refuse_leftover(&greeting, handle).await?;
        if admitted == Admitted::AsPeer {
            reports::take_quota(greeting.from, greeting.quota, handle);
            handle.take_lineage(greeting.from, greeting.process_id, None);
        }
        Ok(Self {
            peers: peers.clone(),
            handle: handle.clone(),
            greeting,
            admitted,
            is_witness_known: false,
        })
    }

    /// Takes the requests of the stream until the stream ends or a request is refused.
    pub(super) async fn receive_all(
        mut self,
        mut requests: Streaming<RaftRequest>,
    ) -> Result<(), Status> {
        let from = self.greeting.from;
        let handle = self.handle.clone();
        let Shared { metrics, member_id, peers, .. } = &*self.peers.shared;
        let peer = peers.read().get(&from).cloned();
        let _counted = peer.map(|peer| InboundStream::new(peer, &handle));
        let counts = PeerCounts::new(metrics, *member_id, from);
        while let Ok(Some(request)) = requests.message().await {
            let bytes = request.messages.iter().map(|message| message.len() as u64).sum();
            counts.received_bytes.inc_by(bytes);
            self.receive(request).await.inspect_err(|status| {
                counts.received_failures.inc();
                let peer_id = format!("{from:x}");
                tracing::warn!(peer_id, reason = status.message(), "refused a message of a peer");
            })?;
        }
        Ok(())
    }

    async fn receive(&mut self, request: RaftRequest) -> Result<(), Status> {
        match self.admitted {
            Admitted::AsPeer => self.receive_from_peer(request).await,
            // Without the box, each stream would carry the memory of the rare case.
            Admitted::AsWitness => Box::pin(self.receive_from_witness(request.messages)).await,
        }
    }

    async fn receive_from_peer(&mut self, request: RaftRequest) -> Result<(), Status> {
        let Greeting { from, to, process_id, .. } = self.greeting;
        level::follow(to, request.level, &self.handle).await?;
        // This member may have learned more since the greeting.
        self.peers.admit(&self.greeting, Call::Raft, &self.handle).await?;
        if request.lineage.is_some() {
            self.handle.take_lineage(from, process_id, request.lineage.map(Into::into));
        }
        self.handle.traced_entries().add_hints(request.hints.into_iter().map(convert::hint_from));
        for message in request.messages {
            let message = self.decode(message)?;
            if self.handle.may_prove_rollback(&message) {
                self.ask_witness().await;
            }
            let acknowledged_index = message.acknowledged_index();
            self.handle.queue().push_message(message);
            if let Some(index) = acknowledged_index {
                let traced = self.handle.traced_entries();
                traced.note_response(from, index, || self.peers.label_of(from));
            }
        }
        Ok(())
    }

    /// Tells the owner thread that a peer of an old release acts as a voter, and drops the messages that show it.
    ///
    /// The messages must not enter the owner's queue, although an only voter passes none of them to Raft. A member that
    /// has restarted counts as the only voter until it has replayed a promotion, and may do so while an append waits in
    /// that queue. The append would then reach Raft.
    ///
    /// The ID of the sender is safe at any time. The owner thread uses it only for the check in
    /// `logic/src/replica/only_voter.rs`, which reads nothing else of a message, and either changes nothing or ends the process.
    async fn receive_from_witness(&mut self, messages: Vec<Bytes>) -> Result<(), Status> {
        // Ends the stream once this member has a second voter.
        self.peers.admit(&self.greeting, Call::Raft, &self.handle).await?;
        for message in messages {
            if self.handle.may_prove_rollback(&self.decode(message)?) {
                self.ask_witness().await;
                self.handle.queue().report_refused_voter(self.greeting.from);
            }
        }
        Ok(())
    }

    fn decode(&self, message: Bytes) -> Result<Message, Status> {
        let message = Message::decode(message)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        if message.from() != self.greeting.from {
            let text = format!("the message claims to be from member {:x}", message.from());
            return Err(Status::invalid_argument(text));
        }
        Ok(message)
    }

    async fn ask_witness(&mut self) {
        if !self.is_witness_known {
            let asked = self.peers.ask_witness(&self.greeting, &self.handle);
            self.is_witness_known = Box::pin(asked).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::Arc;
    use std::sync::atomic::Ordering::Relaxed;

    use prost::Message as _;
    use quorate_logic::consensus::WireMessage;
    use quorate_logic::state_machine::Member;
    use quorate_storage::data_dir::APPLY_LEVEL;
    use raft::eraftpb::MessageType;

    use super::*;
    use crate::peer::release::VERSION;
    use crate::runtime::handle::{PeerNetwork as _, testing};
    use crate::telemetry::Metrics;

    const OLD_VERSION: &str = "0.7.0";

    /// Opens a stream from member 2 to the only voter 1, with both call-backs done.
    async fn open(version: &str, level: u32) -> Result<Inbound, Status> {
        let members = [1, 2].map(|id| Member { id, incarnation: id, ..Member::default() });
        let [own, caller] =
            members.each_ref().map(|own| Peers::new(9, own, Arc::new(Metrics::new(&[], false))));
        let greeting = Greeting { version: version.to_owned(), level, ..caller.greeting(1) };
        own.set_members(&members);
        own.shared.peers.read()[&2].process.set(greeting.process_id);
        let handle = testing::handle(None);
        handle.status().raft.is_only_voter.store(true, Relaxed);
        let inbound = Inbound::open(&own, Some(greeting), &handle).await?;
        Ok(Inbound { is_witness_known: true, ..inbound })
    }

    /// Returns a request with one message of member 2, and a lineage.
    fn request(kind: MessageType, level: u32) -> RaftRequest {
        let mut message = WireMessage { from: 2, to: 1, term: 1, ..WireMessage::default() };
        message.set_msg_type(kind);
        let mut request = RaftRequest { level, ..RaftRequest::default() };
        request.messages.push(message.encode_to_vec().into());
        request.lineage.get_or_insert_default();
        request
    }

    #[tokio::test]
    async fn owner_gets_only_the_id_of_a_refused_voter() {
        let mut peer = open(VERSION, 0).await.unwrap();
        peer.receive(request(MessageType::MsgAppend, 0)).await.unwrap();
        let batch = peer.handle.queue().take_batch();
        assert_eq!((batch.messages.len(), batch.events.len()), (1, 3));
        assert!(batch.refused_voters.is_empty() && !peer.peers.refuses_old_peer());

        let mut witness = open(OLD_VERSION, 0).await.unwrap();
        witness.receive(request(MessageType::MsgHeartbeatResponse, 0)).await.unwrap();
        assert_eq!(witness.handle.queue().waiting_count(), 0, "a learner also sends responses");
        witness.receive(request(MessageType::MsgAppend, 0)).await.unwrap();
        assert!(witness.handle.queue().needs_owner());
        let batch = witness.handle.queue().take_batch();
        assert_eq!((batch.messages.len(), batch.events.len()), (0, 0));
        assert_eq!(batch.refused_voters, BTreeSet::from([2]));
        assert!(witness.peers.refuses_old_peer());
    }

    /// A member that tries to follow a level beyond its binary refuses the caller, which shows each such attempt.
    #[tokio::test]
    async fn member_does_not_follow_the_level_of_a_refused_peer() {
        let level = APPLY_LEVEL + 1;
        assert!(open(VERSION, level).await.is_err());
        let mut peer = open(VERSION, 0).await.unwrap();
        assert!(peer.receive(request(MessageType::MsgAppend, level)).await.is_err());

        let mut witness = open(OLD_VERSION, level).await.unwrap();
        witness.receive(request(MessageType::MsgAppend, level)).await.unwrap();
    }

    #[tokio::test]
    async fn second_voter_ends_the_stream_of_a_refused_peer() {
        let mut witness = open(OLD_VERSION, 0).await.unwrap();
        witness.handle.status().raft.is_only_voter.store(false, Relaxed);
        let refusal = witness.receive(request(MessageType::MsgAppend, 0)).await.unwrap_err();
        assert!(refusal.message().starts_with("member 2 runs release 0.7"), "{refusal}");
    }
}
