//! The Health service of gRPC. `/health` and `/readyz` give details.
//!
//! | name | is serving |
//! |---|---|
//! | empty | whenever the member answers, as in etcd, because probes restart a member that does not serve |
//! | `quorum` | unless the member is cut off or a learner, so that clients and load balancers choose another member |

use std::collections::HashMap;
use std::pin::Pin;

use futures_util::stream::unfold;
use quorate_proto::grpc_health::health_check_response::ServingStatus;
use quorate_proto::grpc_health::health_server::Health;
use quorate_proto::grpc_health::{
    HealthCheckRequest, HealthCheckResponse, HealthListRequest, HealthListResponse,
};
use tokio_stream::{Stream, StreamExt as _};
use tonic::{Request, Response, Status};

use crate::runtime::handle::{Handle, Standing};

/// The name that stands for the whole server.
const SERVER: &str = "";
const QUORUM: &str = "quorum";

#[derive(Clone)]
pub(crate) struct HealthService(pub(crate) Handle);

impl HealthService {
    fn status(&self, name: &str) -> ServingStatus {
        match name {
            SERVER => ServingStatus::Serving,
            QUORUM => quorum_status(&self.0.standing()),
            _ => ServingStatus::ServiceUnknown,
        }
    }
}

fn quorum_status(standing: &Standing) -> ServingStatus {
    if standing.is_in_quorum { ServingStatus::Serving } else { ServingStatus::NotServing }
}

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
        match self.status(&request.get_ref().service) {
            ServingStatus::ServiceUnknown => Err(Status::not_found("unknown service")),
            status => Ok(Response::new(reply(status))),
        }
    }

    async fn list(
        &self,
        _request: Request<HealthListRequest>,
    ) -> Result<Response<HealthListResponse>, Status> {
        let statuses = [SERVER, QUORUM].map(|name| (name.to_owned(), reply(self.status(name))));
        Ok(Response::new(HealthListResponse { statuses: HashMap::from(statuses) }))
    }

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let name = &request.get_ref().service;
        let status = self.status(name);
        let first = tokio_stream::once(Ok(reply(status)));
        if name != QUORUM {
            // The status never changes, but the stream stays open.
            return Ok(Response::new(Box::pin(first.chain(tokio_stream::pending()))));
        }
        let changes = unfold((self.0.clone(), status), |(handle, sent)| async move {
            handle.reach_standing(|standing| quorum_status(standing) != sent).await;
            let status = quorum_status(&handle.standing());
            Some((Ok(reply(status)), (handle, status)))
        });
        Ok(Response::new(Box::pin(first.chain(changes))))
    }
}
