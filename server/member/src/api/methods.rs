//! The table of all methods with their policy: the one way into the services.
//!
//! Each row becomes a function of this module, which begins with [`admit`], and a method of tonic's service trait, which
//! calls that function. So a request passes the same check whether it comes from the network, from a lock or from the
//! simulator. A method without a row does not compile.

use std::sync::atomic::Ordering::Relaxed;

use quorate_proto::etcdserverpb::*;
use quorate_proto::insightpb::*;
use quorate_proto::v3electionpb::*;
use quorate_proto::v3lockpb::*;
use tonic::{Request, Response, Status, Streaming};

use super::access::audit;
use super::auth::AuthService;
use super::caller::Caller;
use super::cluster::ClusterService;
use super::context::Context;
use super::cut_off::{Repeatable, txn_needs_quorum};
use super::errors::Refusal;
use super::insight::InsightService;
use super::judged::Judged;
use super::kv::KvService;
use super::lease::{KeepAlive, LeaseService};
use super::locks::{ElectionService, LeaderStream, LockService};
use super::maintenance::MaintenanceService;
use super::range_stream::RangeStream;
use super::snapshot::SnapshotStream;
use crate::telemetry::MethodKind;
use crate::telemetry::stages::{self, Stage};

use Need::{Anyone, Keys, Root, RootByQuorum, RootUnless, User};
use Policy::{AnyMember, Voter, VoterUnless};

/// The members that answer a request of type `T`.
enum Policy<T> {
    AnyMember,
    /// A learner refuses the request.
    Voter,
    VoterUnless(fn(&T) -> bool),
}

/// The callers that may send a request of type `T` while authentication is enabled.
enum Need<T> {
    Anyone,
    /// Any user. The request only reads, so the caller is judged again before it gets the reply.
    User,
    /// A user with permissions on the request's keys. `access` says where each kind of request is judged.
    Keys,
    /// The role `root`.
    Root,
    /// The role `root` as of a read index, because apply cannot judge the request.
    RootByQuorum,
    RootUnless(fn(&T) -> bool),
}

impl<T> Policy<T> {
    fn check(self, context: &Context, message: &T) -> Result<(), Refusal> {
        let needs_voter = match self {
            AnyMember => false,
            Voter => true,
            VoterUnless(is_exempt) => !is_exempt(message),
        };
        let is_learner = context.handle().status().raft.is_learner.load(Relaxed);
        if needs_voter && is_learner { Err(Refusal::NOT_FOR_LEARNER) } else { Ok(()) }
    }
}

impl<T> Need<T> {
    fn of(self, message: &T) -> Need<()> {
        match self {
            Anyone => Anyone,
            User => User,
            Keys => Keys,
            RootUnless(is_exempt) if is_exempt(message) => User,
            Root | RootUnless(_) => Root,
            RootByQuorum => RootByQuorum,
        }
    }
}

/// Checks a caller before its request runs.
async fn admit(context: &Context, caller: &Caller, need: &Need<()>) -> Result<(), Refusal> {
    match need {
        Anyone | Keys => {
            context.verify_token(caller);
            return Ok(());
        }
        RootByQuorum => Box::pin(context.confirm()).await?,
        Root | RootUnless(_) => context.check_users_known()?,
        // The recovery of a lost quorum needs the status and the member list of a starting member.
        User => {}
    }
    let needs_root = !matches!(need, User);
    context
        .authorize(caller, |rights| if needs_root { rights.root() } else { Ok(()) })
        .await
        .map(drop)
}

/// Returns the stage in which the methods of a service begin. The other services do work for which there is no stage.
const fn first_stage(service: &str) -> Option<Stage> {
    match service.as_bytes() {
        b"etcdserverpb.KV" | b"etcdserverpb.Lease" => Some(Stage::Admission),
        _ => None,
    }
}

fn lists_alarms(request: &AlarmRequest) -> bool {
    request.action == i32::from(alarm_request::AlarmAction::Get)
}

fn always<T>(_: &T) -> bool {
    true
}

macro_rules! methods {
    (
        $($service:literal: $rpcs:path => $handler:ty $(, $stream:ident = $stream_type:ty)? {
            $($method:ident, $kind:ident, $policy:expr, $need:expr, $function:ident($request:ty) -> $reply:ty
                $(, held_if($needs_quorum:expr))? $(, with_metadata($read_metadata:ident, $add_metadata:ident))?;)*
        } $(unrestricted { $($other_service:literal, $other_method:ident, $other_kind:ident;)* })?)*
    ) => {
        /// All methods of the client port, as `(service, method, kind)`.
        pub const METHODS: &[(&str, &str, MethodKind)] = &[$(
            $(($service, stringify!($method), MethodKind::$kind),)*
            $($(($other_service, stringify!($other_method), MethodKind::$other_kind),)*)?
        )*];

        $($(pub(crate) async fn $function(service: &$handler, caller: &Caller, message: $request) -> Result<$reply, Status> {
            let context = &service.context;
            let _serving = stages::serve(const { first_stage($service) });
            Policy::<$request>::check($policy, context, &message)?;
            $(let needs_quorum: fn(&$request) -> bool = $needs_quorum;
            if context.holds_calls_of(caller) && needs_quorum(&message) {
                let is_stream = MethodKind::$kind != MethodKind::Unary;
                let request = Repeatable { method: stringify!($method), message: &message, is_stream };
                Box::pin(context.await_contact(caller, request)).await?;
            })?
            let need = Need::<$request>::of($need, &message);
            let entry = audit::Entry::begin(context, caller, stringify!($method), &message);
            let reply = async {
                admit(context, caller, &need).await?;
                // Calls the service's own function of this name, which takes precedence over the trait's.
                let reply = service.$function(caller, message).await?;
                if matches!(need, User) {
                    context.judge(caller, |_| Ok(()))?;
                }
                Ok::<_, Status>(reply)
            }.await;
            entry.end(reply.as_ref().err());
            reply
        })*

        #[tonic::async_trait]
        impl $rpcs for $handler {
            $(type $stream = $stream_type;)?

            $(async fn $function(&self, request: Request<$request>) -> Result<Response<$reply>, Status> {
                $(let asked = Self::$read_metadata(request.metadata());)?
                let (caller, message) = Caller::split(request);
                let reply = $function(self, &caller, message).await.map(Response::new);
                $(let reply = reply.map(|response| self.$add_metadata(&caller, asked, response));)?
                reply
            })*
        })*
    };
}

// Each row has name, kind, policy, need and function. `held_if` selects the requests that a cut-off member holds and
// refuses (`cut_off`). Frequent methods come first, because `find` searches in order.
methods! {
    "etcdserverpb.KV": kv_server::Kv => KvService, RangeStreamStream = Judged<RangeStream> {
        Range, Unary, VoterUnless(|range| range.serializable), Keys, range(RangeRequest) -> RangeResponse,
            held_if(|range| !range.serializable);
        Put, Unary, Voter, Keys, put(PutRequest) -> PutResponse, held_if(always);
        Txn, Unary, Voter, Keys, txn(TxnRequest) -> TxnResponse, held_if(txn_needs_quorum);
        DeleteRange, Unary, Voter, Keys, delete_range(DeleteRangeRequest) -> DeleteRangeResponse, held_if(always);
        Compact, Unary, Voter, Root, compact(CompactionRequest) -> CompactionResponse, held_if(always);
        RangeStream, ServerStream, Voter, Keys, range_stream(RangeRequest) -> Judged<RangeStream>,
            held_if(|range| !range.serializable);
    }
    "etcdserverpb.Lease": lease_server::Lease => LeaseService, LeaseKeepAliveStream = KeepAlive {
        LeaseGrant, Unary, Voter, Keys, lease_grant(LeaseGrantRequest) -> LeaseGrantResponse, held_if(always);
        LeaseRevoke, Unary, Voter, Keys, lease_revoke(LeaseRevokeRequest) -> LeaseRevokeResponse, held_if(always);
        LeaseKeepAlive, BidiStream, Voter, Keys, lease_keep_alive(Streaming<LeaseKeepAliveRequest>) -> KeepAlive;
        LeaseTimeToLive, Unary, Voter, User, lease_time_to_live(LeaseTimeToLiveRequest) -> LeaseTimeToLiveResponse,
            held_if(always);
        LeaseLeases, Unary, Voter, User, lease_leases(LeaseLeasesRequest) -> LeaseLeasesResponse;
    }
    "etcdserverpb.Cluster": cluster_server::Cluster => ClusterService {
        MemberAdd, Unary, Voter, RootByQuorum, member_add(MemberAddRequest) -> MemberAddResponse;
        MemberRemove, Unary, Voter, RootByQuorum, member_remove(MemberRemoveRequest) -> MemberRemoveResponse;
        MemberUpdate, Unary, Voter, RootByQuorum, member_update(MemberUpdateRequest) -> MemberUpdateResponse;
        MemberList, Unary, Voter, User, member_list(MemberListRequest) -> MemberListResponse,
            held_if(|list| list.linearizable), with_metadata(seen_members, name_unknown);
        MemberPromote, Unary, Voter, RootByQuorum, member_promote(MemberPromoteRequest) -> MemberPromoteResponse;
    }
    "etcdserverpb.Maintenance": maintenance_server::Maintenance => MaintenanceService, SnapshotStream = SnapshotStream {
        Alarm, Unary, Voter, RootUnless(lists_alarms), alarm(AlarmRequest) -> AlarmResponse, held_if(lists_alarms);
        Status, Unary, AnyMember, User, status(StatusRequest) -> StatusResponse,
            with_metadata(asks_for_snapshot_queue, add_status_metadata);
        Defragment, Unary, Voter, Root, defragment(DefragmentRequest) -> DefragmentResponse;
        Hash, Unary, Voter, Root, hash(HashRequest) -> HashResponse;
        HashKV, Unary, Voter, Root, hash_kv(HashKvRequest) -> HashKvResponse;
        Snapshot, ServerStream, AnyMember, Root, snapshot(SnapshotRequest) -> SnapshotStream;
        MoveLeader, Unary, Voter, Root, move_leader(MoveLeaderRequest) -> MoveLeaderResponse;
        Downgrade, Unary, Voter, Root, downgrade(DowngradeRequest) -> DowngradeResponse;
    }
    "etcdserverpb.Auth": auth_server::Auth => AuthService {
        AuthEnable, Unary, Voter, Root, auth_enable(AuthEnableRequest) -> AuthEnableResponse;
        AuthDisable, Unary, Voter, Root, auth_disable(AuthDisableRequest) -> AuthDisableResponse;
        AuthStatus, Unary, Voter, Anyone, auth_status(AuthStatusRequest) -> AuthStatusResponse, held_if(always);
        Authenticate, Unary, Voter, Anyone, authenticate(AuthenticateRequest) -> AuthenticateResponse,
            held_if(always);
        UserAdd, Unary, Voter, Root, user_add(AuthUserAddRequest) -> AuthUserAddResponse;
        UserGet, Unary, Voter, User, user_get(AuthUserGetRequest) -> AuthUserGetResponse, held_if(always);
        UserList, Unary, Voter, Root, user_list(AuthUserListRequest) -> AuthUserListResponse, held_if(always);
        UserDelete, Unary, Voter, Root, user_delete(AuthUserDeleteRequest) -> AuthUserDeleteResponse;
        UserChangePassword, Unary, Voter, Root, user_change_password(AuthUserChangePasswordRequest)
            -> AuthUserChangePasswordResponse;
        UserGrantRole, Unary, Voter, Root, user_grant_role(AuthUserGrantRoleRequest) -> AuthUserGrantRoleResponse;
        UserRevokeRole, Unary, Voter, Root, user_revoke_role(AuthUserRevokeRoleRequest) -> AuthUserRevokeRoleResponse;
        RoleAdd, Unary, Voter, Root, role_add(AuthRoleAddRequest) -> AuthRoleAddResponse;
        RoleGet, Unary, Voter, User, role_get(AuthRoleGetRequest) -> AuthRoleGetResponse, held_if(always);
        RoleList, Unary, Voter, Root, role_list(AuthRoleListRequest) -> AuthRoleListResponse, held_if(always);
        RoleDelete, Unary, Voter, Root, role_delete(AuthRoleDeleteRequest) -> AuthRoleDeleteResponse;
        RoleGrantPermission, Unary, Voter, Root, role_grant_permission(AuthRoleGrantPermissionRequest)
            -> AuthRoleGrantPermissionResponse;
        RoleRevokePermission, Unary, Voter, Root, role_revoke_permission(AuthRoleRevokePermissionRequest)
            -> AuthRoleRevokePermissionResponse;
    }
    // Locks and elections call the methods above as their caller, so those policies apply.
    "v3lockpb.Lock": lock_server::Lock => LockService {
        Lock, Unary, AnyMember, Keys, lock(LockRequest) -> LockResponse;
        Unlock, Unary, AnyMember, Keys, unlock(UnlockRequest) -> UnlockResponse;
    }
    "v3electionpb.Election": election_server::Election => ElectionService, ObserveStream = LeaderStream {
        Campaign, Unary, AnyMember, Keys, campaign(CampaignRequest) -> CampaignResponse;
        Proclaim, Unary, AnyMember, Keys, proclaim(ProclaimRequest) -> ProclaimResponse;
        Leader, Unary, AnyMember, Keys, leader(LeaderRequest) -> LeaderResponse;
        Observe, ServerStream, AnyMember, Keys, observe(LeaderRequest) -> LeaderStream;
        Resign, Unary, AnyMember, Keys, resign(ResignRequest) -> ResignResponse;
    }
    // Every member answers these methods, and `grpc` calls them directly. A watcher needs to read its keys.
    unrestricted {
        "etcdserverpb.Watch", Watch, BidiStream;
        "grpc.health.v1.Health", Check, Unary;
        "grpc.health.v1.Health", Watch, ServerStream;
        "grpc.health.v1.Health", List, Unary;
        "grpc.reflection.v1.ServerReflection", ServerReflectionInfo, BidiStream;
        "grpc.reflection.v1alpha.ServerReflection", ServerReflectionInfo, BidiStream;
    }
    "quorate.insight.v1.Insight": insight_server::Insight => InsightService {
        Top, Unary, AnyMember, Root, top(TopRequest) -> TopResponse;
        Usage, Unary, VoterUnless(|usage| usage.serializable), Keys, usage(UsageRequest) -> UsageResponse;
        Quotas, Unary, AnyMember, User, quotas(QuotasRequest) -> QuotasResponse;
    }
}

/// Returns the position in [`METHODS`] of the method at `path`, like `/etcdserverpb.KV/Range`.
///
/// # Errors
/// There is no such method.
pub(crate) fn find(path: &str) -> Result<usize, Status> {
    let (service, method) = path.trim_start_matches('/').rsplit_once('/').unwrap_or((path, ""));
    let found = METHODS.iter().position(|(s, m, _)| *m == method && *s == service);
    found.ok_or_else(|| match METHODS.iter().any(|(s, ..)| *s == service) {
        true => Status::unimplemented(format!("unknown method {method} for service {service}")),
        false => Status::unimplemented(format!("unknown service {service}")),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::context::tests::context;

    #[tokio::test]
    async fn learner_policy_holds_in_process() {
        let context = context();
        context.handle().status().ready.store(true, Relaxed);
        context.handle().status().raft.is_learner.store(true, Relaxed);
        let (kv, locks) = (KvService::new(context.clone()), LockService::new(context));
        let range = |serializable| {
            let range = RangeRequest { key: "k".into(), serializable, ..Default::default() };
            kv_server::Kv::range(&kv, Request::new(range))
        };
        range(true).await.unwrap();
        let put = kv_server::Kv::put(&kv, Request::new(PutRequest::default())).await;
        let lock = lock_server::Lock::lock(&locks, Request::new(LockRequest::default())).await;
        for status in [range(false).await.unwrap_err(), put.unwrap_err(), lock.unwrap_err()] {
            assert_eq!(status.message(), Refusal::NOT_FOR_LEARNER.text);
        }
    }

    #[test]
    fn only_known_paths_are_found() {
        assert_eq!(find("/etcdserverpb.KV/Range").unwrap(), 0);
        for (path, error) in [
            ("/etcdserverpb.KV/Nope", "unknown method Nope for service etcdserverpb.KV"),
            ("/etcdserverpb.KV/Range?x", "unknown method Range?x for service etcdserverpb.KV"),
            ("/nope.Nope/Range", "unknown service nope.Nope"),
            ("/", "unknown service /"),
            ("", "unknown service "),
        ] {
            let status = find(path).unwrap_err();
            assert_eq!((status.code(), status.message()), (tonic::Code::Unimplemented, error));
        }
    }
}
