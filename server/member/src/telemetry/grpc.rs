//! Counts the calls and messages of each gRPC method. Every counter exists at zero from the start.

use std::sync::atomic::Ordering;

use prometheus::{Histogram, HistogramVec, IntCounter, IntCounterVec, Registry};

use super::handled::{Counts, Handled};
use super::register::Metric;

/// The number of messages that a method's calls have in each direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MethodKind {
    Unary,
    ServerStream,
    BidiStream,
}

impl MethodKind {
    fn label(self) -> &'static str {
        match self {
            Self::Unary => "unary",
            Self::ServerStream => "server_stream",
            Self::BidiStream => "bidi_stream",
        }
    }
}

/// The names that Go gives to the status codes of gRPC, by number.
pub(super) const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];
const CODE_UNKNOWN: usize = 2;

/// The doublings of 1 ms, and etcd's bounds, which its dashboards and alerts select by the label `le`.
const HANDLING_BOUNDS_S: &[f64] = &[
    0.001, 0.002, 0.004, 0.005, 0.008, 0.01, 0.016, 0.025, 0.032, 0.05, 0.064, 0.1, 0.128, 0.25,
    0.256, 0.5, 0.512, 1.0, 1.024, 2.048, 2.5, 4.096, 5.0, 8.192, 10.0,
];

/// Returns the name of a gRPC status code, for labels and logs.
pub(crate) fn code_name(code: usize) -> &'static str {
    CODES.get(code).copied().unwrap_or(CODES[CODE_UNKNOWN])
}

pub(crate) struct GrpcMetrics {
    methods: Vec<MethodMetrics>,
    /// Bytes of all messages from clients.
    pub(crate) received_bytes: IntCounter,
    /// Bytes of all messages to clients.
    pub(crate) sent_bytes: IntCounter,
}

/// Counters of one method.
pub(crate) struct MethodMetrics {
    /// Calls that clients began.
    pub(crate) started: IntCounter,
    /// Messages from clients.
    pub(crate) received: IntCounter,
    /// Messages to clients.
    pub(crate) sent: IntCounter,
    handled: Counts,
    seconds: Option<Histogram>,
}

impl GrpcMetrics {
    /// Registers counters for `methods`, each given as service, method and kind. `extensive` adds the duration of
    /// the calls.
    pub(crate) fn new(
        registry: &Registry,
        methods: &[(&str, &str, MethodKind)],
        extensive: bool,
    ) -> Self {
        const LABELS: [&str; 3] = ["grpc_method", "grpc_service", "grpc_type"];
        let counters =
            |name, help| -> IntCounterVec { Metric::register(registry, name, help, LABELS) };
        let started = counters("grpc_server_started_total", "Calls that clients began.");
        let received = counters("grpc_server_msg_received_total", "Messages from clients.");
        let sent = counters("grpc_server_msg_sent_total", "Messages to clients.");
        let mut handled = Handled::new();
        let seconds = extensive.then(|| -> HistogramVec {
            let name = "grpc_server_handling_seconds";
            Metric::register(registry, name, "Duration of calls.", (LABELS, HANDLING_BOUNDS_S))
        });
        let method = |(service, method, kind): &(&str, &str, MethodKind)| {
            let labels = [*method, *service, kind.label()];
            MethodMetrics {
                started: started.with_label_values(&labels),
                received: received.with_label_values(&labels),
                sent: sent.with_label_values(&labels),
                handled: handled.add_method(labels),
                seconds: seconds.as_ref().map(|seconds| seconds.with_label_values(&labels)),
            }
        };
        let methods = methods.iter().map(method).collect();
        handled.register(registry);
        let bytes = |name, help| Metric::register(registry, name, help, ());
        Self {
            methods,
            received_bytes: bytes(
                "etcd_network_client_grpc_received_bytes_total",
                "Bytes of all messages from clients.",
            ),
            sent_bytes: bytes(
                "etcd_network_client_grpc_sent_bytes_total",
                "Bytes of all messages to clients.",
            ),
        }
    }

    /// Returns whether the list given to [`GrpcMetrics::new`] has a method at `index`.
    pub(crate) fn has_method(&self, index: usize) -> bool {
        index < self.methods.len()
    }

    /// Returns the counters of the method at `index` in the list given to [`GrpcMetrics::new`].
    pub(crate) fn method(&self, index: usize) -> &MethodMetrics {
        &self.methods[index]
    }
}

impl MethodMetrics {
    /// Counts a call that ended with the status `code` after `seconds`.
    pub(crate) fn ended(&self, code: usize, seconds: f64) {
        let code = if code < CODES.len() { code } else { CODE_UNKNOWN };
        self.handled[code].fetch_add(1, Ordering::Relaxed);
        if let Some(histogram) = &self.seconds {
            histogram.observe(seconds);
        }
    }

    /// Returns the number of calls that ended with the status `code`.
    #[cfg(test)]
    pub(crate) fn handled(&self, code: usize) -> u64 {
        self.handled.get(code).map_or(0, |count| count.load(Ordering::Relaxed))
    }
}
