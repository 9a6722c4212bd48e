//! The table of all methods with their policy: the one way into the services.
//!
//! The table implements tonic's service traits, and each method begins with [`admit`]. So a request passes the same
//! check whether it comes from the network, from a lock or from the simulator. A method without a row does not compile.

use std::sync::atomic::Ordering::Relaxed;

use quorate_proto::etcdserverpb::*;
use quorate_proto::v3electionpb::*;
use quorate_proto::v3lockpb::*;
use tonic::{Request, Response, Status, Streaming};

use super::auth::AuthService;
use super::caller::Caller;
use super::cluster::ClusterService;
use super::context::Context;
use super::errors::Refusal;
use super::kv::KvService;
use super::lease::{KeepAlive, LeaseService};
use super::locks::{ElectionService, LeaderStream, LockService};
use super::maintenance::MaintenanceService;
use super::range_stream::RangeStream;
use super::snapshot::SnapshotStream;
use crate::telemetry::MethodKind;

use Policy::{AnyMember, Voter, VoterUnless};

/// The members that answer a request of type `T`.
enum Policy<T> {
    AnyMember,
    /// A learner refuses the request.
    Voter,
    VoterUnless(fn(&T) -> bool),
}

/// Checks a request against the policy of its method. Returns the caller and the message.
fn admit<T>(
    context: &Context,
    policy: Policy<T>,
    mut request: Request<T>,
) -> Result<(Caller, T), Refusal> {
    let needs_voter = match policy {
        AnyMember => false,
        Voter => true,
        VoterUnless(is_exempt) => !is_exempt(request.get_ref()),
    };
    if needs_voter && context.handle().status().raft.is_learner.load(Relaxed) {
        return Err(Refusal::NOT_FOR_LEARNER);
    }
    Ok((Caller::take(request.extensions_mut()), request.into_inner()))
}

macro_rules! methods {
    (
        $($service:literal: $rpcs:path => $handler:ty $(, $stream:ident = $stream_type:ty)? {
            $($method:ident, $kind:ident, $policy:expr, $function:ident($request:ty) -> $reply:ty;)*
        })*
        unrestricted { $($other_service:literal, $other_method:ident, $other_kind:ident;)* }
    ) => {
        /// All methods that etcd 3.7 serves to clients, and reflection, as `(service, method, kind)`.
        pub const METHODS: [(&str, &str, MethodKind); 54] = [
            $($(($service, stringify!($method), MethodKind::$kind),)*)*
            $(($other_service, stringify!($other_method), MethodKind::$other_kind),)*
        ];

        $(#[tonic::async_trait]
        impl $rpcs for $handler {
            $(type $stream = $stream_type;)?

            $(async fn $function(&self, request: Request<$request>) -> Result<Response<$reply>, Status> {
                let (caller, message) = admit::<$request>(&self.context, $policy, request)?;
                // Calls the service's own function of this name, which takes precedence over the trait's.
                self.$function(&caller, message).await.map(Response::new)
            })*
        })*
    };
}

// Each row has name, kind, policy and function. Frequent methods come first, because `find` searches from the start.
methods! {
    "etcdserverpb.KV": kv_server::Kv => KvService, RangeStreamStream = RangeStream {
        Range, Unary, VoterUnless(|range| range.serializable), range(RangeRequest) -> RangeResponse;
        Put, Unary, Voter, put(PutRequest) -> PutResponse;
        Txn, Unary, Voter, txn(TxnRequest) -> TxnResponse;
        DeleteRange, Unary, Voter, delete_range(DeleteRangeRequest) -> DeleteRangeResponse;
        Compact, Unary, Voter, compact(CompactionRequest) -> CompactionResponse;
        RangeStream, ServerStream, Voter, range_stream(RangeRequest) -> RangeStream;
    }
    "etcdserverpb.Lease": lease_server::Lease => LeaseService, LeaseKeepAliveStream = KeepAlive {
        LeaseGrant, Unary, Voter, lease_grant(LeaseGrantRequest) -> LeaseGrantResponse;
        LeaseRevoke, Unary, Voter, lease_revoke(LeaseRevokeRequest) -> LeaseRevokeResponse;
        LeaseKeepAlive, BidiStream, Voter, lease_keep_alive(Streaming<LeaseKeepAliveRequest>) -> KeepAlive;
        LeaseTimeToLive, Unary, Voter, lease_time_to_live(LeaseTimeToLiveRequest) -> LeaseTimeToLiveResponse;
        LeaseLeases, Unary, Voter, lease_leases(LeaseLeasesRequest) -> LeaseLeasesResponse;
    }
    "etcdserverpb.Cluster": cluster_server::Cluster => ClusterService {
        MemberAdd, Unary, Voter, member_add(MemberAddRequest) -> MemberAddResponse;
        MemberRemove, Unary, Voter, member_remove(MemberRemoveRequest) -> MemberRemoveResponse;
        MemberUpdate, Unary, Voter, member_update(MemberUpdateRequest) -> MemberUpdateResponse;
        MemberList, Unary, Voter, member_list(MemberListRequest) -> MemberListResponse;
        MemberPromote, Unary, Voter, member_promote(MemberPromoteRequest) -> MemberPromoteResponse;
    }
    "etcdserverpb.Maintenance": maintenance_server::Maintenance => MaintenanceService, SnapshotStream = SnapshotStream {
        Alarm, Unary, Voter, alarm(AlarmRequest) -> AlarmResponse;
        Status, Unary, AnyMember, status(StatusRequest) -> StatusResponse;
        Defragment, Unary, Voter, defragment(DefragmentRequest) -> DefragmentResponse;
        Hash, Unary, Voter, hash(HashRequest) -> HashResponse;
        HashKV, Unary, Voter, hash_kv(HashKvRequest) -> HashKvResponse;
        Snapshot, ServerStream, AnyMember, snapshot(SnapshotRequest) -> SnapshotStream;
        MoveLeader, Unary, Voter, move_leader(MoveLeaderRequest) -> MoveLeaderResponse;
        Downgrade, Unary, Voter, downgrade(DowngradeRequest) -> DowngradeResponse;
    }
    "etcdserverpb.Auth": auth_server::Auth => AuthService {
        AuthEnable, Unary, Voter, auth_enable(AuthEnableRequest) -> AuthEnableResponse;
        AuthDisable, Unary, Voter, auth_disable(AuthDisableRequest) -> AuthDisableResponse;
        AuthStatus, Unary, Voter, auth_status(AuthStatusRequest) -> AuthStatusResponse;
        Authenticate, Unary, Voter, authenticate(AuthenticateRequest) -> AuthenticateResponse;
        UserAdd, Unary, Voter, user_add(AuthUserAddRequest) -> AuthUserAddResponse;
        UserGet, Unary, Voter, user_get(AuthUserGetRequest) -> AuthUserGetResponse;
        UserList, Unary, Voter, user_list(AuthUserListRequest) -> AuthUserListResponse;
        UserDelete, Unary, Voter, user_delete(AuthUserDeleteRequest) -> AuthUserDeleteResponse;
        UserChangePassword, Unary, Voter, user_change_password(AuthUserChangePasswordRequest)
            -> AuthUserChangePasswordResponse;
        UserGrantRole, Unary, Voter, user_grant_role(AuthUserGrantRoleRequest) -> AuthUserGrantRoleResponse;
        UserRevokeRole, Unary, Voter, user_revoke_role(AuthUserRevokeRoleRequest) -> AuthUserRevokeRoleResponse;
        RoleAdd, Unary, Voter, role_add(AuthRoleAddRequest) -> AuthRoleAddResponse;
        RoleGet, Unary, Voter, role_get(AuthRoleGetRequest) -> AuthRoleGetResponse;
        RoleList, Unary, Voter, role_list(AuthRoleListRequest) -> AuthRoleListResponse;
        RoleDelete, Unary, Voter, role_delete(AuthRoleDeleteRequest) -> AuthRoleDeleteResponse;
        RoleGrantPermission, Unary, Voter, role_grant_permission(AuthRoleGrantPermissionRequest)
            -> AuthRoleGrantPermissionResponse;
        RoleRevokePermission, Unary, Voter, role_revoke_permission(AuthRoleRevokePermissionRequest)
            -> AuthRoleRevokePermissionResponse;
    }
    // Locks and elections call the methods above as their caller, so those policies apply.
    "v3lockpb.Lock": lock_server::Lock => LockService {
        Lock, Unary, AnyMember, lock(LockRequest) -> LockResponse;
        Unlock, Unary, AnyMember, unlock(UnlockRequest) -> UnlockResponse;
    }
    "v3electionpb.Election": election_server::Election => ElectionService, ObserveStream = LeaderStream {
        Campaign, Unary, AnyMember, campaign(CampaignRequest) -> CampaignResponse;
        Proclaim, Unary, AnyMember, proclaim(ProclaimRequest) -> ProclaimResponse;
        Leader, Unary, AnyMember, leader(LeaderRequest) -> LeaderResponse;
        Observe, ServerStream, AnyMember, observe(LeaderRequest) -> LeaderStream;
        Resign, Unary, AnyMember, resign(ResignRequest) -> ResignResponse;
    }
    // Every member answers these methods, and `grpc` calls them directly. A watch stream holds its caller.
    unrestricted {
        "etcdserverpb.Watch", Watch, BidiStream;
        "grpc.health.v1.Health", Check, Unary;
        "grpc.health.v1.Health", Watch, ServerStream;
        "grpc.health.v1.Health", List, Unary;
        "grpc.reflection.v1.ServerReflection", ServerReflectionInfo, BidiStream;
        "grpc.reflection.v1alpha.ServerReflection", ServerReflectionInfo, BidiStream;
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
