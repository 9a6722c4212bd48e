//! Sends finished spans to an OpenTelemetry collector, by OTLP over gRPC.
//!
//! The threads of a member only append their spans to a queue, and a thread of its own sends them. So a slow or
//! unreachable collector delays no request. The SDK's queue counts spans, whose size callers can choose through their
//! keys. This one counts bytes, and drops new spans while it is full.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock, mpsc};
use std::thread;
use std::time::Duration;

use opentelemetry::{Context, KeyValue, Value};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::{OTelSdkError, OTelSdkResult};
use opentelemetry_sdk::trace::{Span, SpanData, SpanExporter as _, SpanProcessor};
use parking_lot::Mutex;
use quorate_transport::Exporter;
use quorate_transport::collector::{SEND_TIMEOUT, without_credentials};
use tokio::sync::Notify;
use tokio::time::timeout;

use super::traces::TraceError;

/// The memory of the spans that wait for the collector. This is enough for about a thousand traced writes.
const QUEUE_BYTES_MAX: usize = 8 << 20;
/// The spans of one RPC. A collector accepts 4 MiB by default.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// The time for which spans gather, unless they fill a batch earlier.
const SEND_INTERVAL: Duration = Duration::from_secs(1);

/// The name of this member. Members share their service name, so each span carries this one too.
static MEMBER: OnceLock<String> = OnceLock::new();

pub fn name_member(name: &str) {
    MEMBER.get_or_init(|| name.to_owned());
}

/// The SDK's end of the queue.
#[derive(Debug, Default, Clone)]
pub(super) struct SpanQueue(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    waiting: Mutex<Waiting>,
    is_due: Notify,
}

#[derive(Debug, Default)]
struct Waiting {
    /// Each span with its size.
    spans: VecDeque<(SpanData, usize)>,
    bytes: usize,
    /// The spans that did not fit since the last batch.
    dropped: usize,
    /// Gets a message once the queue is empty.
    flushed: Option<mpsc::Sender<()>>,
}

impl SpanQueue {
    /// Starts the thread that sends the spans to `address`, which is a gRPC target or a URL.
    pub(super) fn start(address: &str, resource: &Resource) -> Result<Self, TraceError> {
        let failed =
            |reason| TraceError::Exporter { address: without_credentials(address), reason };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let mut exporter = {
            let _entered = runtime.enter();
            Exporter::new(address).map_err(failed)?
        };
        exporter.set_resource(resource);
        let queue = Self::default();
        let sender = queue.clone();
        let send = move || runtime.block_on(sender.send_all(&exporter));
        thread::Builder::new().name("traces".into()).spawn(send)?;
        Ok(queue)
    }

    async fn send_all(&self, exporter: &Exporter) {
        loop {
            let _ = timeout(SEND_INTERVAL, self.0.is_due.notified()).await;
            while let Some(batch) = self.take_batch() {
                // The exporter logs its failures.
                let _ = exporter.export(batch).await;
            }
        }
    }

    /// Takes the oldest spans. If there are none, reports that to a waiting flush.
    fn take_batch(&self) -> Option<Vec<SpanData>> {
        let mut waiting = self.0.waiting.lock();
        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        while batch_bytes < BATCH_BYTES_MAX
            && let Some((span, bytes)) = waiting.spans.pop_front()
        {
            batch.push(span);
            batch_bytes += bytes;
        }
        waiting.bytes -= batch_bytes;
        if batch.is_empty() {
            // Fails if the flush has given up.
            let _ = waiting.flushed.take().map(|flushed| flushed.send(()));
            return None;
        }
        let spans = std::mem::take(&mut waiting.dropped);
        drop(waiting);
        if spans > 0 {
            tracing::warn!(spans, "dropped spans, because the collector takes them too slowly");
        }
        Some(batch)
    }
}

impl SpanProcessor for SpanQueue {
    fn on_start(&self, _: &mut Span, _: &Context) {}

    fn on_end(&self, mut span: SpanData) {
        span.attributes.reserve_exact(1);
        span.attributes.extend(MEMBER.get().map(|name| KeyValue::new("member", name.as_str())));
        let bytes = size_bytes(&span);
        let mut waiting = self.0.waiting.lock();
        if waiting.bytes + bytes > QUEUE_BYTES_MAX {
            waiting.dropped += 1;
            return;
        }
        waiting.bytes += bytes;
        waiting.spans.push_back((span, bytes));
        if waiting.bytes >= BATCH_BYTES_MAX {
            self.0.is_due.notify_one();
        }
    }

    fn force_flush(&self) -> OTelSdkResult {
        self.shutdown_with_timeout(SEND_TIMEOUT)
    }

    fn shutdown_with_timeout(&self, within: Duration) -> OTelSdkResult {
        let (flushed, is_flushed) = mpsc::channel();
        self.0.waiting.lock().flushed = Some(flushed);
        self.0.is_due.notify_one();
        is_flushed.recv_timeout(within).map_err(|_| OTelSdkError::Timeout(within))
    }
}

/// The memory of one member of `tracestate` beside its text: two strings, each with its own allocation.
const STATE_MEMBER_BYTES: usize = 112;

/// Returns about the memory of a span, which exceeds its encoded size.
fn size_bytes(span: &SpanData) -> usize {
    let text_bytes = span.attributes.iter().map(|attribute| match &attribute.value {
        Value::String(text) => text.as_str().len(),
        _ => 0,
    });
    let state = span.span_context.trace_state().header();
    size_of::<SpanData>()
        + span.attributes.capacity() * size_of::<KeyValue>()
        + text_bytes.sum::<usize>()
        + state.len()
        + state.split_terminator(',').count() * STATE_MEMBER_BYTES
}

#[cfg(test)]
mod tests {
    use opentelemetry::trace::{Span as _, Tracer as _, TracerProvider as _};
    use opentelemetry_sdk::trace::SdkTracerProvider;

    use super::*;

    #[test]
    fn queue_drops_a_flood_of_large_spans_and_keeps_ordinary_ones() {
        let queue = SpanQueue::default();
        let provider = SdkTracerProvider::builder().with_span_processor(queue.clone()).build();
        let end_spans = |count, key_bytes| {
            for _ in 0..count {
                let mut span = provider.tracer("test").start("call");
                span.set_attribute(KeyValue::new("key", "k".repeat(key_bytes)));
            }
        };
        end_spans(5000, 64);
        assert_eq!(queue.0.waiting.lock().dropped, 0);
        end_spans(5000, 4096);
        assert!(queue.0.waiting.lock().dropped > 3000);
        assert!(queue.0.waiting.lock().bytes <= QUEUE_BYTES_MAX);
        while let Some(batch) = queue.take_batch() {
            assert!(batch.iter().map(size_bytes).sum::<usize>() < 2 * BATCH_BYTES_MAX);
        }
        end_spans(1, 4096);
        assert_eq!(queue.take_batch().unwrap().len(), 1);
        // No thread would answer the flush.
        let _ = provider.shutdown_with_timeout(Duration::ZERO);
    }
}
