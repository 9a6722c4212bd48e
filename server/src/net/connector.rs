//! Opens gRPC connections to members, for peers and for the command line.

use tonic::transport::{Channel, Endpoint, Error};

use crate::telemetry::root_cause;

/// A URL with the options for dialing it. Nothing is pooled: each channel resolves the name and connects anew.
pub(crate) struct Connector(Endpoint);

impl Connector {
    pub(crate) fn new(url: String) -> Result<Self, Error> {
        Ok(Self(Endpoint::from_shared(url)?.tcp_nodelay(true)))
    }

    /// Reads an entry of `--endpoints`, which may lack its scheme.
    pub(crate) fn of_endpoint(endpoint: &str) -> Result<Self, Error> {
        let has_scheme = endpoint.contains("://") || endpoint.starts_with("unix:");
        Self::new(if has_scheme { endpoint.to_owned() } else { format!("http://{endpoint}") })
    }

    /// Sets timeouts, keepalive and windows.
    pub(crate) fn with(self, options: impl FnOnce(Endpoint) -> Endpoint) -> Self {
        Self(options(self.0))
    }

    /// Connects now. The error is the root cause, for people.
    pub(crate) async fn connect(&self) -> Result<Channel, String> {
        self.0.connect().await.map_err(|error| root_cause(&error))
    }

    /// Returns a channel that connects at its first RPC.
    pub(crate) fn connect_lazy(&self) -> Channel {
        self.0.connect_lazy()
    }
}
