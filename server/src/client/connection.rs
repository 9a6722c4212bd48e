//! Connects to one member, logs in, and makes the gRPC clients of its services.

use std::fmt;
use std::rc::Rc;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Limited};
use quorate_member::telemetry::status_reason;
use quorate_proto::etcdserverpb::StatusRequest;
use quorate_proto::etcdserverpb::auth_client::AuthClient;
use quorate_proto::etcdserverpb::cluster_client::ClusterClient;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::lease_client::LeaseClient;
use quorate_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate_proto::etcdserverpb::watch_client::WatchClient;
use quorate_proto::grpc_health::HealthCheckRequest;
use quorate_proto::grpc_health::health_client::HealthClient;
use quorate_proto::insightpb::insight_client::InsightClient;
use quorate_proto::v3electionpb::election_client::ElectionClient;
use quorate_transport::Connector;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};
use tower::ServiceExt as _;

use super::Credentials;

/// The refusal of a member that has not been in contact with a quorum since its start. The request had no effect.
///
/// etcd's Go client tries another member only after exactly this text, so the member cannot say more.
pub(super) const NOT_READY: &str = "there is no connection available";
/// The meaning of [`NOT_READY`], for people.
pub(crate) const AWAITS_QUORUM: &str = "the member runs, but waits for a quorum";

/// tonic reads a page of a web server as a gRPC message, and fails with this text. Older members and etcd send such a page.
const NO_GRPC_MESSAGE: &str = "invalid compression flag";
/// Precedes the status of that page in tonic's text.
const HTTP_STATUS: &str = "response with status: ";

/// The default of gRPC.
const REPLY_BYTES_MAX: usize = 4 << 20;

/// The metrics of a member take about 200 kB.
const METRICS_BYTES_MAX: usize = 16 << 20;
/// The HTTP/2 window of a connection. Each of its few streams is still limited by its own window, of at most 2 MiB.
///
/// A tool may leave its watch unread for a while, as the archiver does during an upload. Events that arrive one by one
/// then wait in a frame each. h2 adds up by how much each unread frame is shorter than 256 bytes, and ends the connection
/// once the sum exceeds half of this window. A stream's window full of responses of 30 bytes makes a sum of 16 MB.
const CONNECTION_WINDOW_BYTES: u32 = 64 << 20;

/// A channel that adds the token to each request.
pub(crate) type Service = InterceptedService<Channel, Credentials>;

/// Why no connection was opened.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectError {
    /// The endpoint or a TLS file is invalid, so another attempt would fail too.
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    Unreachable(String),
}

/// An open connection to one member. Clones share it. The caller sets all time limits.
#[derive(Clone)]
pub(crate) struct Connection {
    pub(crate) endpoint: String,
    connector: Rc<Connector>,
    channel: Channel,
    credentials: Credentials,
    request_bytes_max: usize,
    reply_bytes_max: usize,
}

macro_rules! services {
    ($($name:ident: $client:ident),*) => {
        impl Connection {
            $(pub(crate) fn $name(&self) -> $client<Service> {
                $client::with_interceptor(self.channel.clone(), self.credentials.clone())
                    .max_encoding_message_size(self.request_bytes_max)
                    .max_decoding_message_size(self.reply_bytes_max)
            })*
        }
    };
}
services!(
    auth: AuthClient,
    kv: KvClient,
    watch: WatchClient,
    lease: LeaseClient,
    cluster: ClusterClient,
    maintenance: MaintenanceClient,
    election: ElectionClient,
    insight: InsightClient
);

impl Connection {
    /// Connects, without a login. `tune` may change the settings of the connection.
    pub(crate) async fn open(
        endpoint: &str,
        credentials: &Credentials,
        tune: impl FnOnce(Connector) -> Connector,
    ) -> Result<Self, ConnectError> {
        let connector = credentials.connector(endpoint).map_err(ConnectError::Invalid)?;
        let connector = tune(connector)
            .with(|options| options.initial_connection_window_size(CONNECTION_WINDOW_BYTES));
        let channel = connector.connect().await.map_err(|reason| {
            match connector.failed_by_own_certificate() {
                true => ConnectError::Invalid(reason),
                false if connector.handshake_failure().is_some() => {
                    ConnectError::Unreachable(with_usual_purpose(endpoint, reason))
                }
                false => ConnectError::Unreachable(reason),
            }
        })?;
        Ok(Self {
            endpoint: endpoint.to_owned(),
            connector: Rc::new(connector),
            channel,
            credentials: credentials.clone(),
            request_bytes_max: usize::MAX,
            reply_bytes_max: REPLY_BYTES_MAX,
        })
    }

    pub(crate) fn with_limits(self, request_bytes_max: usize, reply_bytes_max: usize) -> Self {
        Self { request_bytes_max, reply_bytes_max, ..self }
    }

    /// Waits for any response. A member that is still starting takes connections, but answers nothing.
    pub(crate) async fn probe(&self) -> Result<(), ConnectError> {
        let response = if self.credentials.needs_login() {
            // `Status` needs a user, and its denial would appear in the audit log.
            let mut health = HealthClient::new(self.channel.clone());
            health.check(HealthCheckRequest::default()).await.map(drop)
        } else {
            self.maintenance().status(StatusRequest {}).await.map(drop)
        };
        match response {
            Err(status) if is_lost(&status) => {
                Err(ConnectError::Unreachable(self.explain(&status)))
            }
            _ => Ok(()),
        }
    }

    /// Waits for a response to a request that needs neither a user nor the disk. Returns false if the connection is lost.
    pub(super) async fn check_health(&self) -> bool {
        let mut health = HealthClient::new(self.channel.clone());
        let response = health.check(HealthCheckRequest::default()).await;
        !response.is_err_and(|status| std::error::Error::source(&status).is_some())
    }

    /// Returns the page `/metrics`, which needs no login. A proxy or a port for gRPC alone does not serve the page.
    pub(crate) async fn metrics(&self) -> Option<Bytes> {
        let request = http::Request::get("/metrics").body(tonic::body::Body::empty()).ok()?;
        match self.channel.clone().oneshot(request).await {
            Ok(response) if response.status().is_success() => {
                let body = Limited::new(response.into_body(), METRICS_BYTES_MAX);
                Some(body.collect().await.ok()?.to_bytes())
            }
            _ if self.credentials.uses_tls(&self.endpoint) => None,
            _ => {
                let (status, body) =
                    self.connector.get_page("/metrics", METRICS_BYTES_MAX as u64).await?;
                (status == http::StatusCode::OK.as_u16()).then(|| body.into())
            }
        }
    }

    /// Fetches a token, unless the last login still counts.
    pub(crate) async fn log_in(&self) -> Result<(), Status> {
        self.credentials.log_in(&self.channel).await
    }

    /// Fetches a new token, because the last one may have expired.
    pub(crate) async fn log_in_again(&self) -> Result<(), Status> {
        self.credentials.expire();
        self.log_in().await
    }

    /// Whether a refused request may succeed after [`Connection::log_in_again`].
    pub(super) fn is_outdated(&self, status: &Status) -> bool {
        self.credentials.is_outdated(status.message())
    }

    /// Returns why the first request on this connection failed.
    pub(super) fn explain(&self, status: &Status) -> String {
        let reason = self.credentials.explain(&self.endpoint, &self.connector, status);
        let is_closed = std::error::Error::source(status).is_some();
        if is_closed { with_usual_purpose(&self.endpoint, reason) } else { reason }
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection").field("endpoint", &self.endpoint).finish_non_exhaustive()
    }
}

/// Turns the refusal of a server that lacks the RPC into `None`.
pub(crate) fn or_unsupported<T>(
    response: Result<Response<T>, Status>,
) -> Result<Response<Option<T>>, Status> {
    match response {
        Err(status) if status.code() == Code::Unimplemented => Ok(Response::new(None)),
        response => Ok(response?.map(Some)),
    }
}

/// Returns why a member refused a request, or why the connection broke.
pub(super) fn reason(status: &Status) -> String {
    match status.message() {
        NOT_READY => format!("{NOT_READY}: {AWAITS_QUORUM}"),
        text if text.contains(NO_GRPC_MESSAGE) => {
            let response = text.split_once(HTTP_STATUS).map_or("a page", |(_, response)| response);
            format!(
                "this port answers with HTTP ({response}) instead of gRPC, as a port for metrics or peers does; use a port \
                 of --listen-client-urls, usually 2379"
            )
        }
        _ => status_reason(status),
    }
}

/// Adds the purpose that the port of `endpoint` has in the manual, unless that port is for clients.
///
/// A member's other ports name their purpose in the refusal of an RPC. But no RPC gets through after a failed TLS
/// handshake, or to the archiver, which lacks HTTP/2. Then the number of the port is the only sign.
fn with_usual_purpose(endpoint: &str, reason: String) -> String {
    let port = endpoint.trim_end_matches('/').rsplit_once(':').map_or("", |(_, port)| port);
    let purpose = match port {
        "2380" => "other members",
        "2381" => "metrics",
        "2382" => "the archiver's metrics",
        _ => return reason,
    };
    format!(
        "port {port} is usually for {purpose}, and clients use a port of --listen-client-urls, usually 2379; if this \
         port is right: {reason}"
    )
}

/// Whether another member may answer where this one did not.
pub(crate) fn is_lost(status: &Status) -> bool {
    status.code() == Code::Unavailable || std::error::Error::source(status).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_connection_names_the_usual_purpose_of_its_port() {
        let explain = |endpoint: &str| with_usual_purpose(endpoint, "broken pipe".to_owned());
        for (endpoint, start) in [
            ("https://host:2380", "port 2380 is usually for other members"),
            ("https://[::1]:2381/", "port 2381 is usually for metrics"),
            ("host:2382", "port 2382 is usually for the archiver's metrics"),
        ] {
            let text = explain(endpoint);
            assert!(text.starts_with(start) && text.ends_with("broken pipe"), "{text}");
        }
        for endpoint in ["https://host:2379", "host:12380", "https://host"] {
            assert_eq!(explain(endpoint), "broken pipe");
        }
    }

    #[test]
    fn page_instead_of_a_response_points_to_the_client_port() {
        let status = Status::internal(
            "protocol error: received message with invalid compression flag: 52 (valid flags are 0 and 1) while \
             receiving response with status: 404 Not Found",
        );
        let reason = reason(&status);
        assert!(reason.starts_with("this port answers with HTTP (404 Not Found)"), "{reason}");
    }
}
