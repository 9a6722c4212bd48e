//! Logs for people and machines, metrics for Prometheus, and traces for a collector of OpenTelemetry.
//!
//! Logs are `tracing` events: a constant phrase, and fields with units. Metrics are atomic numbers in
//! [`Metrics`]. Each module keeps a reference to its numbers, so serving a request looks up no metric by name.

mod etcd_lines;
mod exporter;
mod grpc;
mod handled;
mod log;
mod log_output;
mod log_rotation;
mod metrics;
mod process;
mod register;
pub(crate) mod stages;
mod traces;

pub use exporter::name_member;
pub use grpc::MethodKind;
pub(crate) use grpc::{GrpcMetrics, MethodMetrics, code_name};
pub use log::{LogConfig, LogDialect, LogError, LogFormat, LogOutput, init as init_logs};
pub(crate) use log_output::dropped_lines as dropped_log_lines;
pub use log_output::{flush as flush_logs, silence_other_threads};
pub use log_rotation::Rotation;
pub use metrics::Metrics;
pub(crate) use traces::{Parent, RequestSpan, is_tracing};
pub use traces::{Trace, TraceConfig, TraceError, Traces};

pub use prometheus::TEXT_FORMAT;
pub(crate) use prometheus::{Gauge, Histogram, HistogramVec, IntCounter, IntGauge};

/// The target of audit lines that no rate limit may drop.
pub(crate) const AUDIT: &str = "audit";

/// Returns why a server refused a call, or why the connection broke.
pub fn status_reason(status: &tonic::Status) -> String {
    std::error::Error::source(status)
        .map_or_else(|| status.message().to_owned(), quorate_base::text::root_cause)
}
