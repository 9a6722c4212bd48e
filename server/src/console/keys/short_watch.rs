//! A watch that one request of a page opens, and reads until it has reached a revision.

use std::time::Duration;

use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::etcdserverpb::{
    WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::reader::LIST_BYTES_MAX;
use crate::client::Connection;

/// etcd drops a progress request while the watcher lags, so the request is repeated.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct ShortWatch {
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

impl ShortWatch {
    pub(super) async fn open(
        member: Connection,
        create: &WatchCreateRequest,
    ) -> Result<Self, Status> {
        let (requests, queue) = mpsc::channel(1);
        send(&requests, RequestUnion::CreateRequest(create.clone()));
        let mut client = member.watch().max_decoding_message_size(LIST_BYTES_MAX);
        let responses = client.watch(ReceiverStream::new(queue)).await?.into_inner();
        Ok(Self { requests, responses })
    }

    /// Returns the next response. After a short silence, requests the watcher's progress and returns `None`.
    pub(super) async fn next(&mut self) -> Result<Option<WatchResponse>, Status> {
        let Ok(received) = timeout(PROGRESS_INTERVAL, self.responses.message()).await else {
            send(&self.requests, RequestUnion::ProgressRequest(WatchProgressRequest {}));
            return Ok(None);
        };
        received?.map(Some).ok_or_else(|| Status::unavailable("the member ended the watch"))
    }
}

fn send(requests: &mpsc::Sender<WatchRequest>, request: RequestUnion) {
    // A full queue has a request already.
    let _ = requests.try_send(WatchRequest { request_union: Some(request) });
}
