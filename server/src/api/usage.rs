//! `Insight.Usage`: adds up the key index by prefix.

use quorate_proto::insightpb::{UsageRequest, UsageResponse};
use tonic::Status;

use super::caller::Caller;
use super::insight::InsightService;

impl InsightService {
    pub(super) async fn usage(
        &self,
        _caller: &Caller,
        _request: UsageRequest,
    ) -> Result<UsageResponse, Status> {
        Err(super::unavailable("usage"))
    }
}
