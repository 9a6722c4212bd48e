//! Traces: the spans of calls, sent by OTLP to a collector.
//!
//! The span of a call comes from `tracing`, with the target [`TRACES`]. Other spans of `tracing` are not sent. Such a
//! span costs microseconds even if it is not sampled. So [`call_span`] decides first, and creates only sampled spans.
//!
//! The spans below a call are its [stages](super::stages), and the work of other members for its entry. Threads work for
//! many calls at once, so they record these spans afterwards, with [`Trace::record`].

use std::io;
use std::sync::OnceLock;
use std::time::{Duration, Instant, SystemTime};

use http::HeaderMap;
use opentelemetry::propagation::{Extractor, TextMapPropagator as _};
use opentelemetry::trace::{
    SpanContext, SpanId, TraceContextExt as _, TraceFlags, TraceId, TraceState, Tracer as _,
    TracerProvider as _,
};
use opentelemetry::{Context, KeyValue, global};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{IdGenerator as _, RandomIdGenerator, Sampler, SdkTracerProvider};
use quorate_transport::collector;
use tonic::Code;
use tracing::{Level, Span};
use tracing_opentelemetry::OpenTelemetrySpanExt as _;
use tracing_subscriber::Layer;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::registry::LookupSpan;

use super::code_name;
use super::exporter::SpanQueue;
use super::stages::{StageTimes, Stopwatch};

/// The target of the spans that are sent.
pub(crate) const TRACES: &str = "quorate::traces";

/// The sampling rate, once this process sends traces.
static SAMPLED_PER_MILLION: OnceLock<u32> = OnceLock::new();

/// A longer `tracestate` is ignored, because each span of the call would copy it. The W3C suggests this limit.
const TRACE_STATE_BYTES_MAX: usize = 512;

/// The longest wait for the collector at the end of the process.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TraceConfig {
    /// The collector, as a gRPC target like `HOST:PORT` for plaintext, or as a URL with `http` or `https`.
    pub address: String,
    pub(crate) service_name: String,
    pub(crate) instance_id: String,
    /// How many of a million calls are traced. A client that traces its call decides itself.
    pub(crate) sampled_per_million: u32,
}

#[derive(Debug, thiserror::Error)]
pub enum TraceError {
    #[error("cannot send traces to {address}: {reason}")]
    Exporter { address: String, reason: String },
    #[error("cannot start a thread for traces: {0}")]
    Thread(#[from] io::Error),
}

/// Sends spans until [`Traces::stop`].
pub struct Traces(SdkTracerProvider);

impl Traces {
    /// Starts to send traces. The collector may be unreachable.
    ///
    /// # Errors
    /// If the address is no address, a file for TLS is unusable, or the system cannot start a thread.
    pub fn start(config: &TraceConfig) -> Result<Self, TraceError> {
        let mut resource = collector::resource().with_service_name(config.service_name.clone());
        if !config.instance_id.is_empty() {
            let id = KeyValue::new("service.instance.id", config.instance_id.clone());
            resource = resource.with_attribute(id);
        }
        let resource = resource.build();
        let provider = SdkTracerProvider::builder()
            .with_span_processor(SpanQueue::start(&config.address, &resource)?)
            // `call_span` has applied the sampling rate.
            .with_sampler(Sampler::ParentBased(Box::new(Sampler::AlwaysOn)))
            .with_resource(resource)
            .build();
        global::set_tracer_provider(provider.clone());
        SAMPLED_PER_MILLION.get_or_init(|| config.sampled_per_million);
        Ok(Self(provider))
    }

    /// Returns the layer that sends the spans with the target [`TRACES`].
    pub(super) fn layer<S>(&self) -> impl Layer<S> + Send + Sync + use<S>
    where
        S: tracing::Subscriber + for<'span> LookupSpan<'span> + Send + Sync,
    {
        tracing_opentelemetry::layer()
            .with_tracer(self.0.tracer("quorate"))
            .with_location(false)
            .with_threads(false)
            .with_tracked_inactivity(false)
            .with_filter(Targets::new().with_target(TRACES, Level::INFO))
    }

    /// Sends the rest of the spans, unless the collector is too slow.
    pub fn stop(self) {
        if let Err(error) = self.0.shutdown_with_timeout(STOP_TIMEOUT) {
            tracing::warn!(%error, "the last traces were not sent");
        }
    }
}

/// Returns whether this process sends traces.
pub(crate) fn is_tracing() -> bool {
    SAMPLED_PER_MILLION.get().is_some()
}

/// Starts the span of a call, if the call is sampled. If the client traces the call, its span is the parent.
pub(crate) fn call_span(path: &str, headers: &HeaderMap) -> Span {
    let Some(&sampled_per_million) = SAMPLED_PER_MILLION.get() else { return Span::none() };
    // A call has only a few headers, so comparing their names is cheaper than the hashing of `contains_key`.
    let has_parent = headers.keys().any(|name| name.as_str() == "traceparent");
    let client = has_parent
        .then(|| TraceContextPropagator::new().extract(&Headers(headers)))
        .filter(|client| client.span().span_context().is_valid());
    let is_sampled = match &client {
        Some(client) => client.span().span_context().is_sampled(),
        None => draw_sample(sampled_per_million),
    };
    if is_sampled { server_span(path, client.unwrap_or_default()) } else { Span::none() }
}

fn draw_sample(per_million: u32) -> bool {
    let random = || u64::from_be_bytes(RandomIdGenerator::default().new_span_id().to_bytes());
    per_million > 0 && random() % 1_000_000 < u64::from(per_million)
}

fn server_span(path: &str, parent: Context) -> Span {
    let span = tracing::info_span!(
        target: TRACES,
        "call",
        otel.name = path.trim_start_matches('/'),
        otel.kind = "server",
        rpc.system = "grpc",
        rpc.grpc.status_code = tracing::field::Empty,
    );
    // Fails only if the span is disabled or has begun already.
    let _ = span.set_parent(parent);
    span
}

/// Returns whether a status makes the span of a server an error, by OpenTelemetry's semantic conventions for gRPC. The other
/// codes report a mistake of the client, or a normal outcome such as a compacted revision.
fn is_server_error(code: Code) -> bool {
    use Code::{DataLoss, DeadlineExceeded, Internal, Unavailable, Unimplemented, Unknown};
    matches!(code, Unknown | DeadlineExceeded | Unimplemented | Internal | Unavailable | DataLoss)
}

/// The span of a sampled request, whose stopwatch records the stages below it.
pub(crate) struct RequestSpan(Span);

impl RequestSpan {
    /// Returns `None` unless the call is sampled.
    pub(crate) fn of_call(path: &str, headers: &HeaderMap, stopwatch: &Stopwatch) -> Option<Self> {
        Self::of(call_span(path, headers), stopwatch)
    }

    /// Starts the span of a request that has no headers of its own. Without a `parent`, the sampling rate decides.
    pub(crate) fn of_message(
        name: &str,
        parent: Option<Parent>,
        stopwatch: &Stopwatch,
    ) -> Option<Self> {
        let sampled_per_million = *SAMPLED_PER_MILLION.get()?;
        let parent = match parent {
            Some(parent) => parent.trace().0,
            None => draw_sample(sampled_per_million).then(Context::new)?,
        };
        Self::of(server_span(name, parent), stopwatch)
    }

    fn of(span: Span, stopwatch: &Stopwatch) -> Option<Self> {
        if span.is_disabled() {
            return None;
        }
        stopwatch.trace(Trace(span.context()));
        Some(Self(span))
    }

    /// Ends the span of a request that took `elapsed`. An error has only its code, because its text may quote a value.
    pub(crate) fn end(
        self,
        code: Code,
        (times, elapsed): (&StageTimes, Duration),
        mut attributes: Vec<KeyValue>,
    ) {
        // `tracing-opentelemetry` would send an unsigned number as a text.
        self.0.record("rpc.grpc.status_code", code as i64);
        if is_server_error(code) {
            self.0.set_status(opentelemetry::trace::Status::error(code_name(code as usize)));
        }
        attributes.push(KeyValue::new("longest_stage", times.longest(elapsed)));
        attributes.push(KeyValue::new("stages", times.text()));
        Trace(self.0.context()).describe(attributes);
    }

    /// Ends the span of a stream that has just opened, and that may stay open for ever.
    pub(crate) fn end_at_opening(self, stopwatch: &Stopwatch) {
        stopwatch.stop(Instant::now());
        self.0.record("rpc.grpc.status_code", Code::Ok as i64);
    }
}

/// The IDs of a sampled span, which are all that members tell each other about a trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Parent {
    trace_id: TraceId,
    span_id: SpanId,
}

impl Parent {
    /// Returns the trace ID, followed by the span ID.
    pub(crate) fn encode(self) -> Vec<u8> {
        [&self.trace_id.to_bytes()[..], &self.span_id.to_bytes()].concat()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (trace_id, span_id) = bytes.split_first_chunk()?;
        let trace_id = TraceId::from_bytes(*trace_id);
        let span_id = SpanId::from_bytes(span_id.try_into().ok()?);
        let is_valid = trace_id != TraceId::INVALID && span_id != SpanId::INVALID;
        is_valid.then_some(Self { trace_id, span_id })
    }

    pub(crate) fn trace(self) -> Trace {
        let Self { trace_id, span_id } = self;
        let span = SpanContext::new(trace_id, span_id, TraceFlags::SAMPLED, true, TraceState::NONE);
        Trace(Context::new().with_remote_span_context(span))
    }
}

struct Headers<'a>(&'a HeaderMap);

impl Extractor for Headers<'_> {
    fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).filter(|value| value.len() <= TRACE_STATE_BYTES_MAX)?.to_str().ok()
    }

    fn keys(&self) -> Vec<&str> {
        self.0.keys().map(http::HeaderName::as_str).collect()
    }
}

/// A span whose call another thread works for.
#[derive(Clone, Debug)]
pub struct Trace(Context);

impl Trace {
    /// Records work that is done, as a span below this one.
    pub fn record(&self, name: &'static str, began: SystemTime, ended: SystemTime) {
        self.begin(name, began).end(ended);
    }

    /// Starts a span below this one.
    pub fn begin(&self, name: &'static str, began: SystemTime) -> Self {
        let tracer = global::tracer("quorate");
        let work = tracer.span_builder(name).with_start_time(began);
        Self(Context::new().with_span(work.start_with_context(&tracer, &self.0)))
    }

    pub fn describe(&self, attributes: Vec<KeyValue>) {
        self.0.span().set_attributes(attributes);
    }

    pub fn end(&self, ended: SystemTime) {
        self.0.span().end_with_timestamp(ended);
    }

    pub(crate) fn as_parent(&self) -> Parent {
        let span = self.0.span();
        Parent { trace_id: span.span_context().trace_id(), span_id: span.span_context().span_id() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn six_codes_are_errors_of_the_server() {
        let errors = (0..=16).filter(|number| is_server_error(Code::from_i32(*number)));
        assert_eq!(Vec::from_iter(errors), [2, 4, 12, 13, 14, 15]);
    }
}
