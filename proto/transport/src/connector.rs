//! Opens gRPC connections to members, for peers, the command line and the operator.

use tonic::transport::{Channel, Endpoint, Error};

/// A URL with the options for dialing it. Nothing is pooled: each channel resolves the name and connects anew.
pub struct Connector(Endpoint);

impl Connector {
    pub fn new(url: String) -> Result<Self, Error> {
        Ok(Self(Endpoint::from_shared(url)?.tcp_nodelay(true)))
    }

    /// Reads an entry of `--endpoints`, which may lack its scheme.
    pub fn of_endpoint(endpoint: &str) -> Result<Self, Error> {
        let has_scheme = endpoint.contains("://") || endpoint.starts_with("unix:");
        Self::new(if has_scheme { endpoint.to_owned() } else { format!("http://{endpoint}") })
    }

    /// Sets timeouts, keepalive and windows.
    pub fn with(self, options: impl FnOnce(Endpoint) -> Endpoint) -> Self {
        Self(options(self.0))
    }

    /// Connects now. The error is the root cause, for people.
    pub async fn connect(&self) -> Result<Channel, String> {
        self.0.connect().await.map_err(|error| root_cause(&error))
    }

    /// Returns a channel that connects at its first RPC.
    pub fn connect_lazy(&self) -> Channel {
        self.0.connect_lazy()
    }
}

fn root_cause(mut error: &dyn std::error::Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}
