//! Keeps an HTTP/1 connection open between its requests, for any time, as etcd does.
//!
//! hyper starts its timeout for the next head as soon as a request has ended. A client that sent its next request at the
//! moment of that timeout would lose the request. So hyper gets a timer that starts only with the first byte of the head.
//! Until then the connection is idle, and the connection limit may evict it.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use http::{Request, Version};
use hyper::rt::{Sleep, Timer};

use crate::grpc::gateway;
use crate::net::{Intake, Slot};

/// The timer of one connection. hyper uses the timer of HTTP/1 only for the heads of requests.
#[derive(Clone)]
pub(super) struct KeepAlive {
    slot: Arc<Slot>,
    intake: Intake,
}

/// A request without a response yet. Has the connection's slot if the request is an RPC by HTTP/1.
pub(super) struct OpenRpc(Option<Arc<Slot>>);

/// Ends once the next head has taken too long.
struct HeadTimeout {
    connection: KeepAlive,
    timeout: Duration,
    /// The bytes that the connection had received before this head.
    earlier_bytes: u64,
    /// `None` while the connection is idle.
    timer: Option<Pin<Box<tokio::time::Sleep>>>,
}

impl KeepAlive {
    pub(super) fn new(slot: Arc<Slot>, intake: Intake) -> Self {
        Self { slot, intake }
    }

    /// Notes that a request has arrived.
    pub(super) fn observe<B>(&self, request: &Request<B>) -> OpenRpc {
        if request.version() == Version::HTTP_2 {
            return OpenRpc(None);
        }
        self.slot.note_request();
        OpenRpc(gateway::is_gateway_path(request.uri().path()).then(|| Arc::clone(&self.slot)))
    }
}

impl OpenRpc {
    pub(super) fn end(self, has_succeeded: bool) {
        if let Some(slot) = self.0.filter(|_| has_succeeded) {
            slot.note_client();
        }
    }
}

impl Timer for KeepAlive {
    fn sleep(&self, timeout: Duration) -> Pin<Box<dyn Sleep>> {
        // The first head has begun already, because its bytes have shown the protocol.
        let is_idle = self.slot.note_pause();
        Box::pin(HeadTimeout {
            connection: self.clone(),
            timeout,
            earlier_bytes: self.intake.received_bytes(),
            timer: (!is_idle).then(|| Box::pin(tokio::time::sleep(timeout))),
        })
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn Sleep>> {
        Timer::sleep(self, deadline.saturating_duration_since(Instant::now()))
    }
}

impl Sleep for HeadTimeout {}

impl Future for HeadTimeout {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let Self { connection, timeout, earlier_bytes, timer } = &mut *self;
        if timer.is_none() && connection.intake.received_bytes() == *earlier_bytes {
            // hyper polls this future after each read that leaves the head incomplete.
            return Poll::Pending;
        }
        timer.get_or_insert_with(|| Box::pin(tokio::time::sleep(*timeout))).as_mut().poll(cx)
    }
}
