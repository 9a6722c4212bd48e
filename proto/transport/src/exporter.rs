//! Sends spans to an OpenTelemetry collector, by OTLP over gRPC, and logs why they do not arrive.
//!
//! The exporter of `opentelemetry-otlp` reports only the code of a refusal. It leaves out the collector's message, which says
//! what to correct, because that message may quote an API key. This exporter knows its headers, and hides their values.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use http::HeaderMap;
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_client::TraceServiceClient;
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTracePartialSuccess, ExportTraceServiceRequest,
};
use opentelemetry_proto::transform::common::tonic::ResourceAttributesWithSchema;
use opentelemetry_proto::transform::trace::tonic::group_spans_by_resource_and_scope;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{SpanData, SpanExporter};
use tokio::time::{Instant, sleep, timeout_at};
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Code, Extensions, Request, Status};
use tonic_types::StatusExt as _;

use crate::Connector;
use crate::collector::{self, SEND_TIMEOUT};
use crate::connector::root_cause;

/// The pauses before further attempts to send a batch, unless the collector asks for longer ones.
const RETRY_PAUSES: [Duration; 3] =
    [Duration::from_millis(100), Duration::from_millis(200), Duration::from_millis(400)];
/// The most characters that the logs quote from a collector.
const QUOTED_CHARS_MAX: usize = 512;
/// A shorter word of a header is no secret, and hiding it would garble the message.
const SECRET_BYTES_MIN: usize = 4;

/// The way to one collector. An export never fails: it logs the reason, and drops its spans.
pub struct Exporter {
    collector: Arc<Collector>,
    resource: ResourceAttributesWithSchema,
    /// The SDK exports on a thread that has no timers.
    runtime: tokio::runtime::Handle,
}

struct Collector {
    connector: Connector,
    client: TraceServiceClient<Channel>,
    headers: HeaderMap,
}

impl Exporter {
    /// Returns the exporter for the collector at `address`, which may be unreachable. It sends on the current runtime.
    ///
    /// # Errors
    /// The reason, for people, if the address is no address or a file for TLS is unusable.
    pub fn new(address: &str) -> Result<Self, String> {
        let connector = collector::connector(address)?;
        let client = TraceServiceClient::new(connector.connect_lazy());
        let headers = collector::headers_in(collector::process_variable);
        Ok(Self {
            collector: Arc::new(Collector { connector, client, headers }),
            resource: ResourceAttributesWithSchema::default(),
            runtime: tokio::runtime::Handle::current(),
        })
    }
}

impl fmt::Debug for Exporter {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Exporter").finish_non_exhaustive()
    }
}

impl SpanExporter for Exporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let spans = batch.len();
        let resource_spans = group_spans_by_resource_and_scope(batch, &self.resource);
        let collector = Arc::clone(&self.collector);
        let send = async move {
            match collector.send(ExportTraceServiceRequest { resource_spans }).await {
                Ok(partial) => collector.report_partial(&partial),
                Err(status) => collector.report_failure(&status, spans),
            }
        };
        // Fails only if the runtime ends with the process.
        let _ = self.runtime.spawn(send).await;
        Ok(())
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.resource = resource.into();
    }
}

impl Collector {
    /// Sends a batch, and repeats it as far as OTLP and [`SEND_TIMEOUT`] allow. Returns the part that was rejected.
    async fn send(
        &self,
        batch: ExportTraceServiceRequest,
    ) -> Result<ExportTracePartialSuccess, Status> {
        let deadline = Instant::now() + SEND_TIMEOUT;
        let mut client = self.client.clone();
        let mut pauses = RETRY_PAUSES.into_iter();
        loop {
            let metadata = MetadataMap::from_headers(self.headers.clone());
            let request = Request::from_parts(metadata, Extensions::default(), batch.clone());
            let status = match timeout_at(deadline, client.export(request)).await {
                Ok(Ok(reply)) => return Ok(reply.into_inner().partial_success.unwrap_or_default()),
                Ok(Err(status)) => status,
                Err(_) => return Err(Status::deadline_exceeded("the collector does not answer")),
            };
            let time_left = deadline.saturating_duration_since(Instant::now());
            match pauses.next().and_then(|usual| retry_pause(&status, usual)) {
                Some(pause) if pause < time_left => sleep(pause).await,
                _ => return Err(status),
            }
        }
    }

    fn report_failure(&self, status: &Status, spans: usize) {
        // After a failed TLS handshake, only the connector knows the cause and the remedy.
        let error = self.connector.handshake_failure().unwrap_or_else(|| {
            let cause = std::error::Error::source(status).map(root_cause);
            let reason = quote(cause.as_deref().unwrap_or(status.message()), &self.headers);
            format!("{:?}: {reason}", status.code())
        });
        tracing::warn!(spans, error, "cannot send spans to the collector; dropping them");
    }

    fn report_partial(&self, partial: &ExportTracePartialSuccess) {
        if *partial != ExportTracePartialSuccess::default() {
            let reason = quote(&partial.error_message, &self.headers);
            let rejected_spans = partial.rejected_spans;
            tracing::warn!(rejected_spans, reason, "the collector has objected to spans");
        }
    }
}

/// Returns the pause before the next attempt, if the specification of OTLP allows one after `status`.
fn retry_pause(status: &Status, usual: Duration) -> Option<Duration> {
    let asked = status.get_details_retry_info().and_then(|info| info.retry_delay);
    let pause = usual.max(asked.unwrap_or_default());
    match status.code() {
        Code::Cancelled
        | Code::DeadlineExceeded
        | Code::Aborted
        | Code::OutOfRange
        | Code::Unavailable
        | Code::DataLoss => Some(pause),
        Code::ResourceExhausted if asked.is_some() => Some(pause),
        _ => None,
    }
}

/// Returns the message of a collector for the logs. It may quote a whole header, or only the token after `Bearer`.
fn quote(message: &str, headers: &HeaderMap) -> String {
    let values: Vec<_> =
        headers.values().map(|value| String::from_utf8_lossy(value.as_bytes())).collect();
    let words = values.iter().flat_map(|value| value.split_whitespace().chain([&**value]));
    let mut secrets: Vec<&str> = words.filter(|word| word.len() >= SECRET_BYTES_MIN).collect();
    // A short secret may be part of a longer one, whose rest would then stay readable.
    secrets.sort_by_key(|secret| std::cmp::Reverse(secret.len()));
    let hide = |text: String, secret: &str| text.replace(secret, "***");
    format!("{:.QUOTED_CHARS_MAX$}", secrets.into_iter().fold(message.to_owned(), hide))
}

#[cfg(test)]
mod tests {
    use tonic_types::ErrorDetails;

    use super::*;

    #[test]
    fn quoted_message_has_no_value_of_a_header() {
        let variable = "authorization=Bearer%20t0ken,x-key=t0ken-and-more,x-tenant=a";
        let headers = collector::headers_in(|_| Some(variable.to_owned()));
        let message = "a bad Bearer t0ken, t0ken or t0ken-and-more";
        assert_eq!(quote(message, &headers), "a bad ***, *** or ***");
        assert_eq!(quote(&"ä".repeat(9000), &headers), "ä".repeat(QUOTED_CHARS_MAX));
    }

    #[test]
    fn only_a_passing_failure_is_repeated() {
        let usual = RETRY_PAUSES[0];
        assert_eq!(retry_pause(&Status::unavailable(""), usual), Some(usual));
        assert_eq!(retry_pause(&Status::unauthenticated(""), usual), None);
        assert_eq!(retry_pause(&Status::resource_exhausted("too large"), usual), None);
        let asked = Some(Duration::from_secs(3));
        let details = ErrorDetails::with_retry_info(asked);
        let throttled = Status::with_error_details(Code::ResourceExhausted, "", details);
        assert_eq!(retry_pause(&throttled, usual), asked);
    }
}
