//! Logs, and traces for a collector of OpenTelemetry. Each reconcile is a trace that shows its steps.

use opentelemetry::trace::{TraceContextExt as _, TracerProvider as _};
use opentelemetry_otlp::{ExporterBuildError, SpanExporter, WithExportConfig as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::SdkTracerProvider;
use tonic::Request;
use tracing::{Level, Span, Subscriber};
use tracing_opentelemetry::OpenTelemetrySpanExt as _;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::{Layer as _, SubscriberExt as _};
use tracing_subscriber::{fmt, registry};

/// Starts to send traces to the URL of a collector, which may be unreachable. The variables `OTEL_TRACES_SAMPLER` and
/// `OTEL_TRACES_SAMPLER_ARG` choose which reconciles are traced.
///
/// # Errors
/// The URL has no valid form.
pub fn traces_to(endpoint: &str) -> Result<SdkTracerProvider, ExporterBuildError> {
    let exporter = SpanExporter::builder().with_tonic().with_endpoint(endpoint).build()?;
    let resource = Resource::builder().with_service_name("quorate-operator").build();
    let provider = SdkTracerProvider::builder().with_batch_exporter(exporter);
    Ok(provider.with_resource(resource).build())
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
