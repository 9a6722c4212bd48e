//! A collector of OpenTelemetry that keeps all spans in memory.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::{Arc, Mutex, PoisonError};

use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::trace::v1::Span;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};

/// Receives spans by OTLP until the process ends.
pub struct Collector {
    address: SocketAddr,
    received: Received,
}

#[derive(Clone, Default)]
struct Received(Arc<Mutex<Vec<Span>>>);

#[tonic::async_trait]
impl TraceService for Received {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        let resources = request.into_inner().resource_spans.into_iter();
        let spans = resources.flat_map(|resource| resource.scope_spans).flat_map(|of| of.spans);
        self.0.lock().unwrap_or_else(PoisonError::into_inner).extend(spans);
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
        std::mem::take(&mut self.received.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}
