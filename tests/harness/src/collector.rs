//! An OpenTelemetry collector that keeps all spans in memory.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;

use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::common::v1::KeyValue;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::trace::v1::Span;
use parking_lot::Mutex;
use quorate_transport::PortSettings;
use tonic::metadata::MetadataMap;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};

/// Receives spans by OTLP until the process ends.
pub struct Collector {
    address: SocketAddr,
    received: Received,
}

#[derive(Clone, Default)]
struct Received {
    spans: Arc<Mutex<Vec<Span>>>,
    last_metadata: Arc<Mutex<MetadataMap>>,
    last_resource: Arc<Mutex<Vec<KeyValue>>>,
    refusal: Arc<Mutex<Option<Status>>>,
}

#[tonic::async_trait]
impl TraceService for Received {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        *self.last_metadata.lock() = request.metadata().clone();
        if let Some(refusal) = self.refusal.lock().clone() {
            return Err(refusal);
        }
        let resources = request.into_inner().resource_spans;
        if let Some(resource) = resources.last().and_then(|spans| spans.resource.as_ref()) {
            self.last_resource.lock().clone_from(&resource.attributes);
        }
        let resources = resources.into_iter();
        let spans = resources.flat_map(|resource| resource.scope_spans).flat_map(|of| of.spans);
        self.spans.lock().extend(spans);
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

impl Collector {
    /// Starts a thread that listens on a free port.
    ///
    /// # Errors
    /// There is no free port, or no thread can be started.
    pub fn start() -> io::Result<Self> {
        let received = Received::default();
        let service = TraceServiceServer::new(received.clone());
        let listener = TcpListener::bind("127.0.0.1:0")?;
        listener.set_nonblocking(true)?;
        let address = listener.local_addr()?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        std::thread::Builder::new().name("collector".into()).spawn(move || {
            runtime.block_on(async {
                let listener = tokio::net::TcpListener::from_std(listener)?;
                let incoming = TcpIncoming::from(listener);
                let served = Server::builder().serve_with_incoming(service, incoming).await;
                served.map_err(io::Error::other)
            })
        })?;
        Ok(Self { address, received })
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the spans that have arrived since the last call.
    pub fn take(&self) -> Vec<Span> {
        std::mem::take(&mut self.received.spans.lock())
    }

    /// Returns the spans of a trace that have arrived so far.
    pub fn trace(&self, trace_id: u128) -> Vec<Span> {
        let spans = self.received.spans.lock();
        spans.iter().filter(|span| span.trace_id == trace_id.to_be_bytes()).cloned().collect()
    }

    /// Returns a header of the last RPC.
    pub fn header(&self, name: &str) -> Option<String> {
        Some(self.received.last_metadata.lock().get(name)?.to_str().ok()?.to_owned())
    }

    /// Returns an attribute of the last resource as [`attribute`] does.
    pub fn resource_attribute(&self, key: &str) -> String {
        text_of(&self.received.last_resource.lock(), key)
    }

    /// Answers all further RPCs with `refusal`, or accepts them again.
    pub fn refuse(&self, refusal: Option<Status>) {
        *self.received.refusal.lock() = refusal;
    }

    /// Opens a second port, which takes TLS with these settings, and returns its address.
    ///
    /// # Errors
    /// A file is unusable, or there is no free port.
    pub fn listen_with_tls(&self, settings: PortSettings) -> anyhow::Result<SocketAddr> {
        crate::process::tls::proxy(settings, self.address)
    }
}

/// Returns an attribute of a span as text. The text is empty if the span lacks the attribute.
pub fn attribute(span: &Span, key: &str) -> String {
    text_of(&span.attributes, key)
}

fn text_of(attributes: &[KeyValue], key: &str) -> String {
    let found = attributes.iter().find(|attribute| attribute.key == key);
    match found.and_then(|attribute| attribute.value.as_ref()?.value.as_ref()) {
        Some(Value::StringValue(text)) => text.clone(),
        Some(Value::IntValue(number)) => number.to_string(),
        Some(other) => format!("{other:?}"),
        None => String::new(),
    }
}
