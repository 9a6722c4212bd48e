//! Logs, and traces for an OpenTelemetry collector. Each reconcile is a trace that shows its steps.

use opentelemetry::trace::{TraceContextExt as _, TracerProvider as _};
use opentelemetry_sdk::trace::SdkTracerProvider;
use quorate_transport::{Exporter, collector};
use tonic::Request;
use tracing::{Level, Span, Subscriber};
use tracing_opentelemetry::OpenTelemetrySpanExt as _;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::{Layer as _, SubscriberExt as _};
use tracing_subscriber::{fmt, registry};

/// The reason why the operator sends no traces.
#[derive(Debug, thiserror::Error)]
#[error("cannot send traces to {address}: {reason}")]
pub struct UnusableCollector {
    address: String,
    reason: String,
}

/// Returns the URL of the collector that the flag names, or else OpenTelemetry's variables.
pub fn collector_url(flag: Option<&str>) -> Option<String> {
    let variable = collector::process_variable;
    match flag {
        Some("") => None,
        Some(endpoint) => Some(collector::url_of(endpoint, variable)),
        None => collector::url_in(variable),
    }
}

/// Starts to send traces to the URL of a collector, which may be unreachable. The variables `OTEL_TRACES_SAMPLER` and
/// `OTEL_TRACES_SAMPLER_ARG` choose which reconciles are traced.
///
/// # Errors
/// The URL has no valid form, or a file for TLS is unusable. The caller should warn, and run without traces.
pub fn traces_to(url: &str) -> Result<SdkTracerProvider, UnusableCollector> {
    let unusable =
        |reason| UnusableCollector { address: collector::without_credentials(url), reason };
    let exporter = Exporter::new(url).map_err(unusable)?;
    let resource = collector::resource().with_service_name("quorate-operator").build();
    Ok(SdkTracerProvider::builder().with_batch_exporter(exporter).with_resource(resource).build())
}

/// Returns a request for a member that continues the current trace, if that trace is sampled.
///
/// Only RPCs that change something use this. Each reconcile reads from each member, and a member records every call that
/// its caller has sampled.
pub(crate) fn traced<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    let context = Span::current().context();
    let span = context.span().span_context().clone();
    if span.is_sampled() {
        let parent = format!("00-{}-{}-01", span.trace_id(), span.span_id());
        request.metadata_mut().insert("traceparent", parent.parse().expect("the text is ASCII"));
    }
    request
}

/// Returns the subscriber that writes the log, and sends traces if there is a provider.
pub fn subscriber(traces: Option<&SdkTracerProvider>) -> impl Subscriber + Send + Sync + use<> {
    let mut layers = vec![fmt::layer().json().with_filter(LevelFilter::INFO).boxed()];
    layers.extend(traces.map(|traces| {
        let sent = Targets::new()
            .with_target("quorate_operator", Level::INFO)
            .with_target("kube_runtime", Level::INFO)
            // The requests to Kubernetes.
            .with_target("kube_client", Level::DEBUG);
        let tracer = traces.tracer("quorate-operator");
        tracing_opentelemetry::layer().with_tracer(tracer).with_filter(sent).boxed()
    }));
    registry().with(layers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_continues_the_current_trace_only_if_there_is_one() {
        let parent =
            || Some(traced(()).metadata().get("traceparent")?.to_str().unwrap().to_owned());
        let provider = SdkTracerProvider::builder().build();
        tracing::subscriber::with_default(subscriber(Some(&provider)), || {
            assert_eq!(parent(), None);
            let step = tracing::info_span!("take step").entered();
            let ids = step.context().span().span_context().clone();
            assert_eq!(
                parent(),
                Some(format!("00-{:032x}-{:016x}-01", ids.trace_id(), ids.span_id()))
            );
        });
        tracing::subscriber::with_default(subscriber(None), || {
            assert_eq!(tracing::info_span!("take step").in_scope(parent), None);
        });
    }
}
