//! Tells a slow connection from a dead one.
//!
//! A ping waits behind all bytes in the buffers of its connection, which may take any time. So the connection for entries has
//! no pings. Its receiver *reports progress* instead: it sends a `RaftReply` whenever bytes have arrived, at most once in
//! [`REPORT_INTERVAL`]. A sender without entries sends empty requests, so reports stop only if the connection is dead.
//!
//! A caller asks for reports by metadata, because on its stream for urgent messages a further reply means the end. A caller
//! of release 0.8 opens a stream for entries only if the response to its first stream has the same metadata.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use quorate_proto::quoratepb::RaftReply;
use tokio::sync::{Notify, mpsc};
use tonic::Status;
use tonic::metadata::{MetadataMap, MetadataValue};

use super::beat;
use super::outgoing::QueuedRequest;

const KEY: &str = "quorate-progress";
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// The beats between two empty requests. With them, the receiver needs no pings.
const IDLE_BEATS: usize = 3;

/// Notices the bytes of one request as they arrive, also within a large message. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct Arrivals {
    /// Shared by all requests of a connection, because the bytes of one request may delay the others.
    on_connection: Arc<Notify>,
    frames: Arc<AtomicU64>,
}

impl Arrivals {
    pub(super) fn on(connection: &Arc<Notify>) -> Self {
        Self { on_connection: Arc::clone(connection), frames: Arc::default() }
    }

    pub(super) fn note_frame(&self) {
        self.frames.fetch_add(1, Relaxed);
        self.on_connection.notify_one();
    }

    /// Returns once no bytes of this request have arrived for `silence`.
    pub(super) async fn stalled(&self, silence: Duration) {
        loop {
            let before = self.frames.load(Relaxed);
            tokio::time::sleep(silence).await;
            if self.frames.load(Relaxed) == before {
                return;
            }
        }
    }

    pub(super) async fn report(
        &self,
        replies: &mpsc::Sender<Result<RaftReply, Status>>,
    ) -> Infallible {
        loop {
            self.on_connection.notified().await;
            // Fails if earlier reports still wait, or if the stream has ended.
            let _ = replies.try_send(Ok(RaftReply::default()));
            tokio::time::sleep(REPORT_INTERVAL).await;
        }
    }
}

/// Offers reports in a response, or asks for them in a request.
pub(super) fn announce(metadata: &mut MetadataMap) {
    metadata.insert(KEY, MetadataValue::from_static("1"));
}

pub(super) fn is_announced(metadata: &MetadataMap) -> bool {
    metadata.contains_key(KEY)
}

/// Keeps bytes arriving at the receiver.
pub(super) async fn send_empty_requests(requests: &mpsc::Sender<QueuedRequest>) -> Infallible {
    loop {
        for _ in 0..IDLE_BEATS {
            beat::next().await;
        }
        // Fails if other requests wait, which serve as well.
        let _ = requests.try_send(QueuedRequest::default());
    }
}
