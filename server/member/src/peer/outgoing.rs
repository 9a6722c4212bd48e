//! The sender's form of a `RaftRequest`, which encodes each entry straight into the buffer of its stream.
//!
//! A request is built only when the connection can take it. A forwarded command may have waited for seconds by then, behind
//! a full or a broken connection, so this is the last moment to drop it if its client has left.
//!
//! A nested message and a `bytes` field have the same form on the wire. So the receiver decodes the messages as bytes.

use http::uri::PathAndQuery;
use quorate_logic::consensus::{Message, WireMessage};
use quorate_proto::Codec;
use quorate_proto::quoratepb::{Greeting, Lineage, RaftReply, TraceHint};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt as _};
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

use super::ANSWER_BYTES_MAX;

/// A request that waits for its connection.
#[derive(Default)]
pub(super) struct QueuedRequest {
    pub(super) greeting: Option<Greeting>,
    pub(super) messages: Vec<Message>,
    pub(super) level: u32,
    pub(super) hints: Vec<TraceHint>,
    pub(super) lineage: Option<Lineage>,
}

#[derive(prost::Message)]
pub(super) struct OutgoingRequest {
    #[prost(message, optional, tag = "1")]
    pub(super) greeting: Option<Greeting>,
    #[prost(message, repeated, tag = "2")]
    pub(super) messages: Vec<WireMessage>,
    #[prost(uint32, tag = "3")]
    pub(super) level: u32,
    #[prost(message, repeated, tag = "4")]
    pub(super) hints: Vec<TraceHint>,
    #[prost(message, optional, tag = "5")]
    pub(super) lineage: Option<Lineage>,
}

/// Returns the body of the RPC `Raft`, with the requests of `queued`.
pub(super) fn body(queued: mpsc::Receiver<QueuedRequest>) -> impl Stream<Item = OutgoingRequest> {
    ReceiverStream::new(queued).map(
        |QueuedRequest { greeting, messages, level, hints, lineage }| {
            let wanted = messages.into_iter().filter_map(Message::without_abandoned);
            let messages = wanted.map(Message::into_raft).collect();
            OutgoingRequest { greeting, messages, level, hints, lineage }
        },
    )
}

/// Starts the RPC `Raft`.
pub(super) async fn call_raft(
    channel: Channel,
    request: Request<impl Stream<Item = OutgoingRequest> + Send + 'static>,
) -> Result<Response<Streaming<RaftReply>>, Status> {
    let mut client = Grpc::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX);
    client.ready().await.map_err(|error| Status::from_error(error.into()))?;
    let path = PathAndQuery::from_static("/quoratepb.Peer/Raft");
    client.streaming(request, path, Codec::default()).await
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use quorate_proto::quoratepb::RaftRequest;

    use super::*;

    #[test]
    fn encoding_equals_that_of_the_generated_type() {
        let append = WireMessage { context: vec![7; 300].into(), commit: 9, ..Default::default() };
        let outgoing = OutgoingRequest {
            greeting: Some(Greeting { from: 4, ..Default::default() }),
            messages: vec![append, WireMessage::default()],
            level: 2,
            hints: vec![TraceHint { request_id: 3, ..Default::default() }],
            lineage: Some(Lineage { serial: 6, ..Default::default() }),
        };
        let encoded = outgoing.messages.iter().map(|message| message.encode_to_vec().into());
        let generated = RaftRequest {
            greeting: outgoing.greeting.clone(),
            messages: encoded.collect(),
            level: 2,
            hints: outgoing.hints.clone(),
            lineage: outgoing.lineage.clone(),
        };
        assert_eq!(outgoing.encode_to_vec(), generated.encode_to_vec());
    }
}
