//! Watch streams for benchmarks: the client counts events and does not decode them.

use std::time::Duration;

use anyhow::{Context as _, bail};
use bytes::{Buf as _, Bytes};
use prost::Message as _;
use prost::encoding::{WireType, decode_key, decode_varint};
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::etcdserverpb::{WatchCreateRequest, WatchRequest};
use tonic::Status;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;

/// The field number of `WatchResponse.events`.
const EVENTS: u32 = 11;
/// The longest time that an expected response may take.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// A watch stream with its watchers.
#[derive(Debug)]
pub struct WatchStream {
    responses: tonic::Streaming<u64>,
    /// Keeps the client's side of the stream open. Otherwise the server may end the stream.
    _requests: tokio::sync::mpsc::Sender<WatchRequest>,
}

impl WatchStream {
    /// Opens a stream with this number of watchers of a range, and waits until the server has created all of them.
    pub async fn open(
        channel: Channel,
        range: (Bytes, Bytes),
        watchers: usize,
    ) -> anyhow::Result<WatchStream> {
        Self::open_from(channel, range, watchers, 0).await
    }

    /// Does the same as [`WatchStream::open`], with watchers that start at a past revision.
    pub async fn open_from(
        channel: Channel,
        (key, range_end): (Bytes, Bytes),
        watchers: usize,
        start_revision: i64,
    ) -> anyhow::Result<WatchStream> {
        let create = WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
        Self::open_with(channel, &create, watchers).await
    }

    /// Does the same as [`WatchStream::open`], with watchers of any kind.
    pub async fn open_with(
        channel: Channel,
        create: &WatchCreateRequest,
        watchers: usize,
    ) -> anyhow::Result<WatchStream> {
        let (requests, receiver) = tokio::sync::mpsc::channel(watchers.max(1));
        for _ in 0..watchers {
            let request_union = Some(RequestUnion::CreateRequest(create.clone()));
            requests.send(WatchRequest { request_union }).await?;
        }
        let outgoing = tokio_stream::wrappers::ReceiverStream::new(receiver);
        let mut grpc = Grpc::new(channel).max_decoding_message_size(usize::MAX);
        grpc.ready().await.context("the connection is lost")?;
        let path = PathAndQuery::from_static("/etcdserverpb.Watch/Watch");
        let call = grpc.streaming(tonic::Request::new(outgoing), path, Counting);
        let responses = call.await.context("a watch failed")?.into_inner();
        let mut stream = WatchStream { responses, _requests: requests };
        for _ in 0..watchers {
            if stream.next().await? != 0 {
                bail!("events came before all watchers were created");
            }
        }
        Ok(stream)
    }

    /// Waits for the next response, and returns the number of its events.
    pub async fn next(&mut self) -> anyhow::Result<u64> {
        let response = tokio::time::timeout(SILENCE_MAX, self.responses.message()).await;
        let response = response
            .context("no response of a watch within a minute")?
            .context("a watch failed")?;
        response.context("a watch has ended")
    }

    /// Reads responses until this number of events has arrived.
    pub async fn take(&mut self, events: u64) -> anyhow::Result<()> {
        let mut seen = 0;
        while seen < events {
            seen += self.next().await?;
        }
        Ok(())
    }
}

/// A codec that decodes a response to the number of its events.
#[derive(Clone, Copy, Debug)]
struct Counting;

impl Codec for Counting {
    type Encode = WatchRequest;
    type Decode = u64;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Counting {
    type Item = WatchRequest;
    type Error = Status;

    fn encode(&mut self, item: WatchRequest, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        item.encode(out).map_err(|error| Status::internal(error.to_string()))
    }
}

impl Decoder for Counting {
    type Item = u64;
    type Error = Status;

    fn decode(&mut self, message: &mut DecodeBuf<'_>) -> Result<Option<u64>, Status> {
        let malformed = |_| Status::internal("a malformed response");
        let mut events = 0;
        while message.has_remaining() {
            let (field, wire_type) = decode_key(message).map_err(malformed)?;
            let number = decode_varint(message).map_err(malformed)?;
            if wire_type == WireType::LengthDelimited {
                events += u64::from(field == EVENTS);
                let len = usize::try_from(number).unwrap_or(usize::MAX);
                message.advance(len.min(message.remaining()));
            }
        }
        Ok(Some(events))
    }
}
