//! The methods of the API, by path.

use tonic::Status;

use crate::telemetry::MethodKind;

/// All methods that etcd 3.7 serves to clients, and reflection, as `(service, method, kind)`. The most frequent
/// ones come first, because `find` searches from the start.
pub const METHODS: [(&str, &str, MethodKind); 54] = [
    ("etcdserverpb.KV", "Range", MethodKind::Unary),
    ("etcdserverpb.KV", "Put", MethodKind::Unary),
    ("etcdserverpb.KV", "Txn", MethodKind::Unary),
    ("etcdserverpb.KV", "DeleteRange", MethodKind::Unary),
    ("etcdserverpb.KV", "Compact", MethodKind::Unary),
    ("etcdserverpb.KV", "RangeStream", MethodKind::ServerStream),
    ("etcdserverpb.Watch", "Watch", MethodKind::BidiStream),
    ("etcdserverpb.Lease", "LeaseGrant", MethodKind::Unary),
    ("etcdserverpb.Lease", "LeaseRevoke", MethodKind::Unary),
    ("etcdserverpb.Lease", "LeaseKeepAlive", MethodKind::BidiStream),
    ("etcdserverpb.Lease", "LeaseTimeToLive", MethodKind::Unary),
    ("etcdserverpb.Lease", "LeaseLeases", MethodKind::Unary),
    ("etcdserverpb.Cluster", "MemberAdd", MethodKind::Unary),
    ("etcdserverpb.Cluster", "MemberRemove", MethodKind::Unary),
    ("etcdserverpb.Cluster", "MemberUpdate", MethodKind::Unary),
    ("etcdserverpb.Cluster", "MemberList", MethodKind::Unary),
    ("etcdserverpb.Cluster", "MemberPromote", MethodKind::Unary),
    ("etcdserverpb.Maintenance", "Alarm", MethodKind::Unary),
    ("etcdserverpb.Maintenance", "Status", MethodKind::Unary),
    ("etcdserverpb.Maintenance", "Defragment", MethodKind::Unary),
    ("etcdserverpb.Maintenance", "Hash", MethodKind::Unary),
    ("etcdserverpb.Maintenance", "HashKV", MethodKind::Unary),
    ("etcdserverpb.Maintenance", "Snapshot", MethodKind::ServerStream),
    ("etcdserverpb.Maintenance", "MoveLeader", MethodKind::Unary),
    ("etcdserverpb.Maintenance", "Downgrade", MethodKind::Unary),
    ("etcdserverpb.Auth", "AuthEnable", MethodKind::Unary),
    ("etcdserverpb.Auth", "AuthDisable", MethodKind::Unary),
    ("etcdserverpb.Auth", "AuthStatus", MethodKind::Unary),
    ("etcdserverpb.Auth", "Authenticate", MethodKind::Unary),
    ("etcdserverpb.Auth", "UserAdd", MethodKind::Unary),
    ("etcdserverpb.Auth", "UserGet", MethodKind::Unary),
    ("etcdserverpb.Auth", "UserList", MethodKind::Unary),
    ("etcdserverpb.Auth", "UserDelete", MethodKind::Unary),
    ("etcdserverpb.Auth", "UserChangePassword", MethodKind::Unary),
    ("etcdserverpb.Auth", "UserGrantRole", MethodKind::Unary),
    ("etcdserverpb.Auth", "UserRevokeRole", MethodKind::Unary),
    ("etcdserverpb.Auth", "RoleAdd", MethodKind::Unary),
    ("etcdserverpb.Auth", "RoleGet", MethodKind::Unary),
    ("etcdserverpb.Auth", "RoleList", MethodKind::Unary),
    ("etcdserverpb.Auth", "RoleDelete", MethodKind::Unary),
    ("etcdserverpb.Auth", "RoleGrantPermission", MethodKind::Unary),
    ("etcdserverpb.Auth", "RoleRevokePermission", MethodKind::Unary),
    ("v3lockpb.Lock", "Lock", MethodKind::Unary),
    ("v3lockpb.Lock", "Unlock", MethodKind::Unary),
    ("v3electionpb.Election", "Campaign", MethodKind::Unary),
    ("v3electionpb.Election", "Proclaim", MethodKind::Unary),
    ("v3electionpb.Election", "Leader", MethodKind::Unary),
    ("v3electionpb.Election", "Observe", MethodKind::ServerStream),
    ("v3electionpb.Election", "Resign", MethodKind::Unary),
    ("grpc.health.v1.Health", "Check", MethodKind::Unary),
    ("grpc.health.v1.Health", "Watch", MethodKind::ServerStream),
    ("grpc.health.v1.Health", "List", MethodKind::Unary),
    ("grpc.reflection.v1.ServerReflection", "ServerReflectionInfo", MethodKind::BidiStream),
    ("grpc.reflection.v1alpha.ServerReflection", "ServerReflectionInfo", MethodKind::BidiStream),
];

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
