//! From an HTTP request to the method that answers it, and from its reply to the HTTP response.

use std::convert::Infallible;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use http::header::CONTENT_TYPE;
use http::uri::PathAndQuery;
use http::{HeaderMap, Request, Response};
use quorate_proto::etcdserverpb::auth_server::AuthServer;
use quorate_proto::etcdserverpb::cluster_server::ClusterServer;
use quorate_proto::etcdserverpb::kv_server::KvServer;
use quorate_proto::etcdserverpb::lease_server::LeaseServer;
use quorate_proto::etcdserverpb::maintenance_server::MaintenanceServer;
use quorate_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest};
use quorate_proto::grpc_health::health_server::HealthServer;
use quorate_proto::insightpb::insight_server::InsightServer;
use quorate_proto::v3electionpb::election_server::ElectionServer;
use quorate_proto::v3lockpb::lock_server::LockServer;
use tokio::sync::Notify;
use tokio::sync::futures::OwnedNotified;
use tokio::time::{Instant, sleep_until};
use tonic::codegen::Service as _;
use tonic::{Status, body::Body};
use tower::util::BoxCloneSyncService;

use super::body::{CallRecord, ReplyBody, until, until_boundary};
use super::request_body::{RequestBody, Source};
use super::wire::{self, ClientKind};
use super::{cut_off, gzip, headers, range_stream, unary, watch};
use crate::api::auth::AuthService;
use crate::api::caller::{self, requires_leader};
use crate::api::cluster::ClusterService;
use crate::api::context::Context;
use crate::api::errors::Refusal;
use crate::api::health::HealthService;
use crate::api::insight::InsightService;
use crate::api::kv::KvService;
use crate::api::lease::LeaseService;
use crate::api::locks::{ElectionService, LockService};
use crate::api::maintenance::MaintenanceService;
use crate::api::methods::{self, METHODS};
use crate::config::ProgressInterval;
use crate::net::{Account, CALLS_MAX, CountedBody, TlsPorts};
use crate::runtime::handle::Contact;
use crate::telemetry::{MethodKind, Metrics};

/// Election timeouts without a leader after which streams that require one end.
const LEADERLESS_TIMEOUTS: u32 = 3;
/// A stop spares a younger stream of renewals, because some clients open a stream for each renewal.
const SINGLE_RENEWAL: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug)]
pub struct CallTimes {
    /// A unary call, a `RangeStream` or a lease renewal that takes longer is logged.
    pub slow: Duration,
    pub progress_interval: ProgressInterval,
}

/// All gRPC services of one member.
pub struct Api {
    context: Context,
    metrics: Arc<Metrics>,
    message_bytes_max: usize,
    times: CallTimes,
    leaderless: Leaderless,

    /// Answers the calls of the KV service that bypass tonic.
    kv_service: KvService,
    kv: KvServer<KvService>,
    lease: LeaseServer<LeaseService>,
    cluster: ClusterServer<ClusterService>,
    maintenance: MaintenanceServer<MaintenanceService>,
    auth: AuthServer<AuthService>,
    lock: LockServer<LockService>,
    election: ElectionServer<ElectionService>,
}

/// The time without a leader, for the streams that require one.
#[derive(Default)]
struct Leaderless {
    /// The election timeouts in a row at whose end there was no leader.
    timeouts: AtomicU32,
    /// Wakes those streams to end them.
    too_long: Arc<Notify>,
}

impl Api {
    /// Returns the services of a member. Only the methods that its metrics were created with are served.
    pub fn of(context: Context, times: CallTimes, tls: TlsPorts) -> Arc<Self> {
        let (metrics, limits) = (context.metrics().clone(), *context.limits());
        // `RequestBody` limits the length of messages, with the error that etcd's clients know.
        let unlimited = usize::MAX;
        let kv = KvServer::new(KvService::new(context.clone()));
        let lease = LeaseServer::new(LeaseService::new(context.clone()).with_slow_log(times.slow));
        let cluster = ClusterServer::new(ClusterService::new(context.clone()));
        let maintenance = MaintenanceServer::new(MaintenanceService::new(context.clone(), tls));
        let auth = AuthServer::new(AuthService::new(context.clone()));
        let lock = LockServer::new(LockService::new(context.clone()));
        let election = ElectionServer::new(ElectionService::new(context.clone()));
        Arc::new(Self {
            message_bytes_max: limits.message_bytes_max(),
            times,
            leaderless: Leaderless::default(),
            kv_service: KvService::new(context.clone()),
            kv: kv.max_decoding_message_size(unlimited),
            lease: lease.max_decoding_message_size(unlimited),
            cluster: cluster.max_decoding_message_size(unlimited),
            maintenance: maintenance.max_decoding_message_size(unlimited),
            auth: auth.max_decoding_message_size(unlimited),
            lock: lock.max_decoding_message_size(unlimited),
            election: election.max_decoding_message_size(unlimited),
            context,
            metrics,
        })
    }

    pub(super) fn message_bytes_max(&self) -> usize {
        self.message_bytes_max
    }

    /// Answers one gRPC call.
    pub async fn call(
        self: Arc<Self>,
        request: Request<CountedBody>,
        account: Account,
    ) -> Response<ReplyBody> {
        let client = ClientKind::of(request.headers());
        let has_late_headers = wire::is_renewal_by_go(&request);
        let content_type = wire::content_type_with_codec(request.headers());
        let mut reply = self.call_from(request.map(Source::Network), account, client).await;
        // Without the boxes, each call would carry the memory of these futures.
        if client == ClientKind::Unknown {
            reply = Box::pin(wire::in_etcd_frames(reply)).await;
        } else if has_late_headers {
            reply = Box::pin(wire::with_first_frame(reply)).await;
        }
        if let Some(content_type) = content_type {
            reply.headers_mut().insert(CONTENT_TYPE, content_type);
        }
        reply
    }

    /// Answers a call from the network or from the JSON gateway.
    pub(super) async fn call_from(
        self: Arc<Self>,
        mut request: Request<Source>,
        account: Account,
        client: ClientKind,
    ) -> Response<ReplyBody> {
        let deadline = match headers::check_call(request.method(), request.headers()) {
            Ok(deadline) => deadline,
            Err((http_status, status)) => {
                let mut reply = ReplyBody::refusal(status);
                *reply.status_mut() = http_status;
                return reply;
            }
        };
        // For gRPC a query is part of the name of the method.
        let path = request.uri().path_and_query().map_or("", PathAndQuery::as_str);
        let method = match methods::find(path) {
            Ok(method) if self.metrics.grpc.has_method(method) => method,
            Ok(_) => {
                return ReplyBody::refusal(Status::unimplemented(format!("unknown method {path}")));
            }
            Err(status) => return ReplyBody::refusal(status),
        };
        let has_many_calls = account.calls() >= CALLS_MAX;
        let memory = request.body().call_memory(&account);
        if let Some(token) = caller::token(request.headers()) {
            memory.keep(0, token.len());
        }
        let mut call = CallRecord::start(&self.metrics, method, self.times.slow, account, memory);
        call.trace(path, request.headers());
        call.context = Some(self.context.clone());
        if has_many_calls && METHODS[method].2 == MethodKind::Unary {
            return ReplyBody::of_call(Status::from(Refusal::TOO_MANY_REQUESTS).into_http(), call);
        }
        let ending = cut_off::Ending::of(&request, method, self.context.handle());
        if let Err(refusal) = self.check_metadata(request.headers(), &call, ending, deadline).await
        {
            return ReplyBody::of_call(Status::from(refusal).into_http(), call);
        }
        let leader_lost = self.leader_lost(&request);
        let is_gzip = gzip::take_header(request.headers_mut());
        let limits = *self.context.limits();
        if client == ClientKind::Unknown && METHODS[method].2 == MethodKind::Unary {
            request = request.map(wire::first_message);
        }
        let request = request.map(|body| RequestBody::new(body, is_gzip, limits, &call));
        let answer = self.answer(method, request);
        let answer = call.timing.stopwatch.scope(call.details.scope(answer));
        let reply = match headers::until(deadline, call.memory.scope(answer)).await {
            Ok(reply) if METHODS[method].2 == MethodKind::Unary => reply,
            Ok(reply) => {
                let reply = ending.apply(reply, self.context.handle());
                let reply = reply.map(|stream| until_stop(stream, method, &call.account));
                reply.map(|stream| limited(stream, deadline, leader_lost))
            }
            Err(exceeded) => exceeded.into_http(),
        };
        ReplyBody::of_call(reply, call)
    }

    /// Reports clients that delayed a compaction. Ends the streams that require a leader once there was none for three election timeouts, as in etcd. Spawn this on the
    /// runtime that serves the streams.
    pub async fn watch_streams(self: Arc<Self>, election_timeout: Duration) -> Infallible {
        let leader_id = &self.context.handle().status().raft.leader_id;
        let (mut leaderless, mut users) = (0, self.context.handle().auth());
        loop {
            tokio::time::sleep(election_timeout).await;
            if !Arc::ptr_eq(&std::mem::replace(&mut users, self.context.handle().auth()), &users) {
                // An idle watcher would otherwise learn of a revocation only at its next event.
                self.context.handle().watches().hub().wake_all();
            }
            for client in self.context.handle().view().take_stalled_clients() {
                tracing::warn!(
                    client,
                    "ended the read of a client that reads too slowly, because it delayed a compaction"
                );
            }
            // After a wrong suspicion, a member is without a leader before any timeout has passed.
            let is_electing = self.context.handle().standing().contact == Contact::Doubtful;
            let is_leaderless = leader_id.load(Relaxed) == 0 && !is_electing;
            leaderless = if is_leaderless { leaderless + 1 } else { 0 };
            self.leaderless.timeouts.store(leaderless, Relaxed);
            if leaderless >= LEADERLESS_TIMEOUTS {
                self.leaderless.too_long.notify_waiters();
            }
        }
    }

    /// Returns the end of a call that requires a leader.
    fn leader_lost<B>(&self, request: &Request<B>) -> Option<OwnedNotified> {
        requires_leader(request.headers())
            .then(|| self.leaderless.too_long.clone().notified_owned())
    }

    async fn check_metadata(
        &self,
        headers: &HeaderMap,
        call: &CallRecord,
        ending: cut_off::Ending,
        deadline: Option<Instant>,
    ) -> Result<(), Refusal> {
        let version = headers::client_version(headers)?;
        let kind = if METHODS[call.method].2 == MethodKind::Unary { "unary" } else { "stream" };
        self.metrics.requests.clients.with_label_values(&[kind, version]).inc();
        // "No leader" makes a client give up its leases. So a reopened stream is spared as long as its predecessor would be.
        let is_spared = ending == cut_off::Ending::Renewals
            && self.leaderless.timeouts.load(Relaxed) < LEADERLESS_TIMEOUTS;
        if !requires_leader(headers) || is_spared {
            return Ok(());
        }
        // The watchers of a crashed leader arrive during the election. "No leader" would make Kubernetes list again.
        // Another member may have a leader, so the client keeps half of its time.
        let halfway = deadline.map(|end| end - end.saturating_duration_since(Instant::now()) / 2);
        let has_leader = call.timing.stopwatch.scope(self.context.handle().has_leader());
        match headers::until(halfway, has_leader).await {
            Ok(true) => Ok(()),
            Ok(false) | Err(_) => Err(Refusal::NO_LEADER),
        }
    }

    /// Returns the future that answers a call of `METHODS[method]`.
    ///
    /// Without the box, each call would carry the memory of the largest of these futures, and each layer would copy it.
    fn answer(
        &self,
        method: usize,
        request: Request<RequestBody>,
    ) -> BoxFuture<'_, Response<Body>> {
        let (service, name, _) = METHODS[method];
        let is_direct =
            service == "etcdserverpb.KV" && !gzip::is_other_compression(request.headers());
        let answer = match name {
            "Range" if is_direct => unary::answer::<RangeRequest>,
            "Put" if is_direct => unary::answer::<PutRequest>,
            "Txn" if is_direct => unary::answer::<TxnRequest>,
            "DeleteRange" if is_direct => unary::answer::<DeleteRangeRequest>,
            _ => return Box::pin(self.call_service(method, request)),
        };
        answer(&self.context, &self.kv_service, request)
    }

    /// Passes a call to the service of `METHODS[method]`.
    async fn call_service(
        &self,
        method: usize,
        mut request: Request<RequestBody>,
    ) -> Response<Body> {
        let account = request.body().account.clone();
        request.extensions_mut().insert(account);
        let Ok(reply) = match METHODS[method].0 {
            "etcdserverpb.KV" if METHODS[method].1 == "RangeStream" => {
                Ok(Box::pin(range_stream::answer(&self.kv_service, request)).await)
            }
            "etcdserverpb.KV" => self.kv.clone().call(request).await,
            "etcdserverpb.Watch" => {
                let interval = self.times.progress_interval;
                Ok(watch::answer(self.context.clone(), request, interval))
            }
            "etcdserverpb.Lease" => self.lease.clone().call(request).await,
            "etcdserverpb.Maintenance" => self.maintenance.clone().call(request).await,
            "etcdserverpb.Cluster" => self.cluster.clone().call(request).await,
            "etcdserverpb.Auth" => self.auth.clone().call(request).await,
            "v3lockpb.Lock" => {
                while_led(self.leader_lost(&request), self.lock.clone().call(request)).await
            }
            "v3electionpb.Election" => {
                while_led(self.leader_lost(&request), self.election.clone().call(request)).await
            }
            "quorate.insight.v1.Insight" => {
                InsightServer::new(InsightService::new(self.context.clone())).call(request).await
            }
            "grpc.health.v1.Health" => {
                HealthServer::new(HealthService(self.context.handle().clone())).call(request).await
            }
            "grpc.reflection.v1.ServerReflection" => REFLECTION_V1.clone().call(request).await,
            "grpc.reflection.v1alpha.ServerReflection" => {
                REFLECTION_V1ALPHA.clone().call(request).await
            }
            service => unreachable!("{service} is in METHODS and not served"),
        };
        reply
    }
}

/// Ends a waiting lock or campaign once its leader is lost. Its key would block the queue while the member is cut off.
async fn while_led(
    leader_lost: Option<OwnedNotified>,
    answer: impl Future<Output = Result<Response<Body>, Infallible>>,
) -> Result<Response<Body>, Infallible> {
    let Some(lost) = leader_lost else { return answer.await };
    tokio::select! {
        reply = answer => reply,
        () = lost => Ok(Status::from(Refusal::NO_LEADER).into_http()),
    }
}

/// Ends an endless stream when the member stops, so that its client continues at another member.
///
/// The text is not etcd's `server stopped`, which the Go client takes for final.
fn until_stop(stream: Body, method: usize, account: &Account) -> Body {
    let stopping = account.stopping();
    match METHODS[method].1 {
        "RangeStream" | "Snapshot" => stream,
        "LeaseKeepAlive" => {
            let answered = Instant::now() + SINGLE_RENEWAL;
            until_boundary(
                stream,
                stopping.then(move |()| sleep_until(answered)),
                Refusal::STOPPING,
            )
        }
        _ => until_boundary(stream, stopping, Refusal::STOPPING),
    }
}

/// Ends a stream at its deadline, and when the leader is lost that it requires.
fn limited(stream: Body, deadline: Option<Instant>, leader_lost: Option<OwnedNotified>) -> Body {
    let stream = match leader_lost {
        Some(lost) => until(stream, lost, Refusal::NO_LEADER),
        None => stream,
    };
    match deadline {
        Some(deadline) => until(stream, sleep_until(deadline), Refusal::DEADLINE_EXCEEDED),
        None => stream,
    }
}

const DESCRIBED: &str = "the descriptors are compiled in";

/// All streams share one service, because it holds the decoded descriptors.
type Reflection = LazyLock<BoxCloneSyncService<Request<RequestBody>, Response<Body>, Infallible>>;
static REFLECTION_V1: Reflection =
    LazyLock::new(|| BoxCloneSyncService::new(reflection().build_v1().expect(DESCRIBED)));
static REFLECTION_V1ALPHA: Reflection =
    LazyLock::new(|| BoxCloneSyncService::new(reflection().build_v1alpha().expect(DESCRIBED)));

fn reflection() -> tonic_reflection::server::Builder<'static> {
    tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(quorate_proto::DESCRIPTORS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{AuthConfig, LimitConfig};
    use crate::runtime::handle::testing::handle;

    #[tokio::test]
    async fn method_without_metrics_is_not_served() {
        let metrics = Arc::new(Metrics::new(&METHODS[..1], false));
        let limits = LimitConfig { txn_ops_max: 1, request_bytes_max: 1 };
        let times = CallTimes {
            slow: Duration::MAX,
            progress_interval: ProgressInterval::fixed(Duration::MAX),
        };
        let request = Request::post("/quorate.insight.v1.Insight/Usage")
            .header("content-type", "application/grpc")
            .body(Source::Translated(Body::empty()));
        let context = Context::new(handle(None), metrics, limits, AuthConfig::default());
        let api = Api::of(context, times, TlsPorts::default());
        let reply = api.call_from(request.unwrap(), Account::default(), ClientKind::Library).await;
        let status = Status::from_header_map(reply.headers()).unwrap();
        assert_eq!(status.code(), tonic::Code::Unimplemented);
    }
}
