//! Streams that stay open over several commands.
//!
//! Each stream has a task, because etcd sends the response headers only after the first request. The task buffers one
//! message. So further messages wait at the server until a command reads.

use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use super::wire::{self, Raw};

/// The longest time that an expected message may take. The expiry of a lease takes up to 4 s.
pub const MESSAGE_DEADLINE: Duration = Duration::from_secs(60);
/// A stream is silent if no message arrives within this time.
pub const SILENCE: Duration = Duration::from_millis(250);

#[derive(Debug)]
pub enum Received {
    Message(Bytes),
    /// The end of the stream, perhaps with an error.
    End(Option<Status>),
    Nothing,
}

#[derive(Debug)]
pub struct Stream {
    to: Option<mpsc::Sender<Bytes>>,
    from: mpsc::Receiver<Result<Bytes, Status>>,
    task: JoinHandle<()>,
    is_of_call: bool,
}

impl Stream {
    /// Opens a stream of requests and replies.
    pub fn open(channel: &Channel, method: &'static str, metadata: MetadataMap) -> Stream {
        let (to, requests) = mpsc::channel(64);
        let (replies, from) = mpsc::channel(1);
        let mut client = wire::client(channel);
        let task = tokio::spawn(async move {
            let Ok(path) = wire::path(method) else { return };
            let requests = wire::with_metadata(ReceiverStream::new(requests), metadata);
            let opened = match client.ready().await {
                Ok(()) => client.streaming(requests, path, Raw).await,
                Err(error) => Err(Status::unavailable(error.to_string())),
            };
            forward(opened.map(tonic::Response::into_inner), replies).await;
        });
        Stream { to: Some(to), from, task, is_of_call: false }
    }

    /// Opens a stream of replies to one request.
    pub fn of_call(channel: &Channel, call: wire::Call) -> Stream {
        let (replies, from) = mpsc::channel(1);
        let mut client = wire::client(channel);
        let task = tokio::spawn(async move {
            let Ok(path) = wire::path(&call.path) else { return };
            let request = wire::with_metadata(call.body, call.metadata);
            let opened = match client.ready().await {
                Ok(()) => client.server_streaming(request, path, Raw).await,
                Err(error) => Err(Status::unavailable(error.to_string())),
            };
            forward(opened.map(tonic::Response::into_inner), replies).await;
        });
        Stream { to: None, from, task, is_of_call: true }
    }

    /// Returns whether the stream is the reply to a single request.
    pub fn is_of_call(&self) -> bool {
        self.is_of_call
    }

    /// Sends a request. Returns `false` if the stream has ended.
    pub async fn send(&self, message: Bytes) -> bool {
        match &self.to {
            Some(to) => to.send(message).await.is_ok(),
            None => false,
        }
    }

    /// Ends the requests of the client.
    pub fn finish(&mut self) {
        self.to = None;
    }

    /// Waits for the next message or the end of the stream.
    pub async fn next(&mut self, within: Duration) -> Received {
        match tokio::time::timeout(within, self.from.recv()).await {
            Ok(Some(Ok(message))) => Received::Message(message),
            Ok(Some(Err(status))) => Received::End(Some(status)),
            Ok(None) => Received::End(None),
            Err(_) => Received::Nothing,
        }
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn forward(
    opened: Result<Streaming<Bytes>, Status>,
    replies: mpsc::Sender<Result<Bytes, Status>>,
) {
    let mut from = match opened {
        Ok(from) => from,
        Err(status) => {
            // The receiver may be dropped already.
            let _ = replies.send(Err(status)).await;
            return;
        }
    };
    while let Some(next) = from.message().await.transpose() {
        let ends = next.is_err();
        if replies.send(next).await.is_err() || ends {
            return;
        }
    }
}
