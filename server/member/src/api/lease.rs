//! The Lease service. Grants and revocations go through the log; the leader answers all other requests.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context as TaskContext, Poll, ready};
use std::time::Duration;

use futures_util::stream::FuturesOrdered;
use quorate_logic::auth::Access;
use quorate_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, ResponseHeader,
};
use tokio_stream::Stream;
use tonic::{Code, Status, Streaming};

use super::access::audit;
use super::caller::Caller;
use super::context::Context;
use super::errors::Refusal;
use super::request::Command;
use super::slow::RenewalRecord;
use crate::net::use_reserve;
use crate::runtime::handle::Response as ApplyResponse;
use crate::telemetry::Parent;
use crate::telemetry::stages::{self, Stage};

/// The most renewals of one stream that wait for the owner thread.
const RENEWALS_PER_STREAM_MAX: usize = 128;

/// The most renewals of all streams that wait for the owner thread. With more, each stream has one at a time,
/// as in etcd, so that renewals do not fill the queue of the owner.
const RENEWALS_MAX: usize = 2000;

pub(crate) struct LeaseService {
    pub(super) context: Context,
    /// Counts the pending renewals of all streams.
    renewals: Arc<AtomicUsize>,
    /// A renewal that takes longer is logged.
    slow: Duration,
}

impl LeaseService {
    pub(crate) fn new(context: Context) -> Self {
        Self { context, renewals: Arc::default(), slow: Duration::MAX }
    }

    /// Logs each renewal that takes longer than `slow`.
    pub(crate) fn with_slow_log(self, slow: Duration) -> Self {
        Self { slow, ..self }
    }

    /// Proposes a command and returns the header of its reply.
    async fn apply(
        &self,
        caller: &Caller,
        command: Command,
    ) -> Result<Option<ResponseHeader>, Status> {
        let committed = self.context.propose(caller, command).await?;
        stages::rename(Stage::Response);
        match committed.result.map_err(Refusal::from)? {
            ApplyResponse::Lease { revision } => {
                Ok(Some(self.context.header_at(revision, committed.term)))
            }
            other => unreachable!("apply answered a lease with {other:?}"),
        }
    }
}

/// The methods, which `methods` calls once it has admitted the caller.
impl LeaseService {
    pub(super) async fn lease_grant(
        &self,
        caller: &Caller,
        request: LeaseGrantRequest,
    ) -> Result<LeaseGrantResponse, Status> {
        let LeaseGrantRequest { ttl, id } = request;
        let handle = self.context.handle();
        let id = if id == 0 { handle.new_lease_id() } else { id };
        // Raised before the proposal: members with different timeouts must apply the same TTL.
        let ttl = ttl.max(handle.lease_ttl_min_s());
        let _in_index = self.context.clear_lease_in_index(caller).await?;
        let header = self.apply(caller, Command::LeaseGrant(LeaseGrantRequest { ttl, id })).await?;
        #[allow(clippy::cast_precision_loss)] // For a bucket of a histogram.
        self.context.metrics().lease.ttl_seconds.observe(ttl as f64);
        Ok(LeaseGrantResponse { header, id, ttl, error: String::new() })
    }

    pub(super) async fn lease_revoke(
        &self,
        caller: &Caller,
        request: LeaseRevokeRequest,
    ) -> Result<LeaseRevokeResponse, Status> {
        let header = self.apply(caller, Command::LeaseRevoke(request)).await?;
        Ok(LeaseRevokeResponse { header })
    }

    pub(super) async fn lease_keep_alive(
        &self,
        caller: &Caller,
        request: Streaming<LeaseKeepAliveRequest>,
    ) -> Result<KeepAlive, Status> {
        use_reserve();
        Ok(KeepAlive {
            context: self.context.clone(),
            caller: caller.clone(),
            all_renewals: Arc::clone(&self.renewals),
            requests: Some(request),
            renewals: FuturesOrdered::new(),
            slow: self.slow,
            parent: stages::trace_for_peers().map(|trace| trace.as_parent()),
        })
    }

    pub(super) async fn lease_time_to_live(
        &self,
        caller: &Caller,
        request: LeaseTimeToLiveRequest,
    ) -> Result<LeaseTimeToLiveResponse, Status> {
        let LeaseTimeToLiveRequest { id, keys } = request;
        let turn = self.context.handle().read_turn(caller.account.client()).await;
        let _turn = turn.map_err(Refusal::from)?;
        // Only the leader's answer shows whether the caller may read the keys.
        let may_be_denied = || self.context.judge(caller, |rights| rights.root()).is_err();
        if keys && stages::trace_for_peers().is_some() && may_be_denied() {
            stages::withhold_trace();
        }
        let found = self.context.handle().time_to_live(id, keys).await.map_err(Refusal::from)?;
        if let Some(lease) = found.as_ref().filter(|_| keys) {
            // The keys come from the leader, so the users must be as new.
            self.context.confirm().await?;
            self.context.judge(caller, |rights| {
                lease.keys.iter().try_for_each(|key| rights.key(Access::Read, key))
            })?;
        }
        let header = Some(self.context.current_header());
        let reply = match found {
            None => LeaseTimeToLiveResponse { header, id, ttl: -1, ..Default::default() },
            Some(lease) => LeaseTimeToLiveResponse {
                header,
                id,
                // Rounded down, because a part of the last second has passed since the last tick.
                ttl: i64::try_from(lease.remaining_ms.saturating_sub(1) / 1000).unwrap_or(i64::MAX),
                granted_ttl: lease.ttl_s,
                keys: lease.keys,
            },
        };
        Ok(reply)
    }

    pub(super) async fn lease_leases(
        &self,
        caller: &Caller,
        _: LeaseLeasesRequest,
    ) -> Result<LeaseLeasesResponse, Status> {
        let turn = self.context.handle().read_turn(caller.account.client()).await;
        let _turn = turn.map_err(Refusal::from)?;
        let leases = self.context.handle().leases().await.map_err(Refusal::from)?;
        self.context.authorize_leases(caller, Access::Read, &leases).await?;
        let leases = leases.into_iter().map(|id| LeaseStatus { id }).collect();
        let header = Some(self.context.current_header());
        Ok(LeaseLeasesResponse { header, leases })
    }
}

/// The replies of a keep-alive stream, in the order of the requests.
///
/// Clients renew all their leases at once. Each renewal is sent to the owner thread when it arrives, so that
/// the owner renews many in one round.
pub(crate) struct KeepAlive {
    context: Context,
    caller: Caller,
    all_renewals: Arc<AtomicUsize>,
    /// `None` after the last request, or after an error.
    requests: Option<Streaming<LeaseKeepAliveRequest>>,
    renewals: FuturesOrdered<Renewal>,
    slow: Duration,
    /// The span of the call, until the first renewal has joined its trace. The trace would otherwise never end.
    parent: Option<Parent>,
}

type KeepAliveReply = Result<LeaseKeepAliveResponse, Status>;

type Renewal = Pin<Box<dyn Future<Output = KeepAliveReply> + Send>>;

impl KeepAlive {
    fn may_start_renewal(&self) -> bool {
        self.renewals.is_empty()
            || (self.renewals.len() < RENEWALS_PER_STREAM_MAX
                && self.all_renewals.load(Ordering::Relaxed) < RENEWALS_MAX)
    }

    /// Starts a renewal for each request that has arrived, up to the limits.
    fn start_renewals(&mut self, cx: &mut TaskContext<'_>) {
        while self.may_start_renewal()
            && let Some(requests) = &mut self.requests
        {
            match Pin::new(requests).poll_next(cx) {
                Poll::Pending => return,
                Poll::Ready(Some(Ok(request))) => {
                    let count = RenewalCount::new(&self.all_renewals);
                    let record = RenewalRecord::start(
                        &self.caller,
                        request.id,
                        self.slow,
                        self.parent.take(),
                    );
                    let renewal = renew_recorded(self.context.clone(), request, record, count);
                    self.renewals.push_back(Box::pin(renewal));
                }
                Poll::Ready(Some(Err(status))) => {
                    self.requests = None;
                    self.renewals.push_back(Box::pin(async { Err(status) }));
                }
                Poll::Ready(None) => self.requests = None,
            }
        }
    }
}

impl Stream for KeepAlive {
    type Item = KeepAliveReply;

    fn poll_next(
        mut self: Pin<&mut Self>,
        cx: &mut TaskContext<'_>,
    ) -> Poll<Option<KeepAliveReply>> {
        let this = &mut *self;
        this.start_renewals(cx);
        let reply = match ready!(Pin::new(&mut this.renewals).poll_next(cx)) {
            Some(reply) => reply,
            None if this.requests.is_none() => return Poll::Ready(None),
            None => return Poll::Pending,
        };
        if reply.is_err() {
            // An error ends the stream. Later requests may have been performed.
            this.requests = None;
            this.renewals = FuturesOrdered::new();
        }
        Poll::Ready(Some(reply))
    }
}

/// Counts a pending renewal until it is dropped.
struct RenewalCount(Arc<AtomicUsize>);

impl RenewalCount {
    fn new(all: &Arc<AtomicUsize>) -> Self {
        all.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(all))
    }
}

impl Drop for RenewalCount {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

async fn renew_recorded(
    context: Context,
    request: LeaseKeepAliveRequest,
    mut record: RenewalRecord,
    _count: RenewalCount,
) -> KeepAliveReply {
    let reply = record.stopwatch.scope(renew(&context, &record.caller, request)).await;
    record.code = reply.as_ref().map_or_else(Status::code, |_| Code::Ok);
    reply
}

async fn renew(
    context: &Context,
    caller: &Caller,
    request: LeaseKeepAliveRequest,
) -> KeepAliveReply {
    let id = request.id;
    context.note_token_use(caller);
    // A refusal ends the stream, and counts as its error.
    context.load().count_message(caller, None, false);
    context
        .authorize_leases(caller, Access::Write, &[id])
        .await
        .map_err(Status::from)
        .inspect_err(|status| {
            audit::Entry::begin(context, caller, "LeaseKeepAlive", &request).end(Some(status));
        })?;
    // As in etcd, the header has a revision from before the renewal.
    let header = Some(context.current_header());
    let ttl = context.handle().renew(id).await.map_err(Refusal::from)?;
    Ok(LeaseKeepAliveResponse { header, id, ttl })
}
