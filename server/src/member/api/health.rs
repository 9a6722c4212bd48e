//! The Health service of gRPC. As in etcd, it reports the server as serving whenever it answers; `/health` and
//! `/readyz` give details.

use std::collections::HashMap;
use std::pin::Pin;

use quorate_proto::grpc_health::health_check_response::ServingStatus;
use quorate_proto::grpc_health::health_server::Health;
use quorate_proto::grpc_health::{
    HealthCheckRequest, HealthCheckResponse, HealthListRequest, HealthListResponse,
};
use tokio_stream::{Stream, StreamExt as _};
use tonic::{Request, Response, Status};

/// The name that stands for the whole server.
const SERVER: &str = "";

#[derive(Clone, Copy)]
pub(crate) struct HealthService;

fn reply(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status.into() }
}

#[tonic::async_trait]
impl Health for HealthService {
    type WatchStream = Pin<Box<dyn Stream<Item = Result<HealthCheckResponse, Status>> + Send>>;

    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        match request.get_ref().service.as_str() {
            SERVER => Ok(Response::new(reply(ServingStatus::Serving))),
            _ => Err(Status::not_found("unknown service")),
        }
    }

    async fn list(
        &self,
        _request: Request<HealthListRequest>,
    ) -> Result<Response<HealthListResponse>, Status> {
        let serving = (SERVER.to_owned(), reply(ServingStatus::Serving));
        Ok(Response::new(HealthListResponse { statuses: HashMap::from([serving]) }))
    }

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let status = match request.get_ref().service.as_str() {
            SERVER => ServingStatus::Serving,
            _ => ServingStatus::ServiceUnknown,
        };
        // The status never changes, but the stream stays open.
        let statuses = tokio_stream::once(Ok(reply(status))).chain(tokio_stream::pending());
        Ok(Response::new(Box::pin(statuses)))
    }
}
