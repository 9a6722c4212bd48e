//! The paths of the gateway, each with the gRPC method that it calls.

use std::sync::LazyLock;

use http::Uri;
use prost_reflect::{DescriptorPool, MessageDescriptor, MethodDescriptor};

/// etcd still serves the prefix of its version 3.3.
const PREFIXES: [&str; 2] = ["/v3/", "/v3beta/"];

/// Each path without its prefix, and the name of its method. These names are unique among etcd's services.
const ROUTES: [(&str, &str); 51] = [
    ("kv/range", "Range"),
    ("kv/put", "Put"),
    ("kv/deleterange", "DeleteRange"),
    ("kv/txn", "Txn"),
    ("kv/compaction", "Compact"),
    ("watch", "Watch"),
    ("lease/grant", "LeaseGrant"),
    ("lease/revoke", "LeaseRevoke"),
    ("lease/keepalive", "LeaseKeepAlive"),
    ("lease/timetolive", "LeaseTimeToLive"),
    ("lease/leases", "LeaseLeases"),
    ("kv/lease/revoke", "LeaseRevoke"),
    ("kv/lease/timetolive", "LeaseTimeToLive"),
    ("kv/lease/leases", "LeaseLeases"),
    ("cluster/member/add", "MemberAdd"),
    ("cluster/member/remove", "MemberRemove"),
    ("cluster/member/update", "MemberUpdate"),
    ("cluster/member/list", "MemberList"),
    ("cluster/member/promote", "MemberPromote"),
    ("maintenance/alarm", "Alarm"),
    ("maintenance/status", "Status"),
    ("maintenance/defragment", "Defragment"),
    ("maintenance/hash", "Hash"),
    ("maintenance/hashkv", "HashKV"),
    ("maintenance/snapshot", "Snapshot"),
    ("maintenance/transfer-leadership", "MoveLeader"),
    ("maintenance/downgrade", "Downgrade"),
    ("auth/enable", "AuthEnable"),
    ("auth/disable", "AuthDisable"),
    ("auth/status", "AuthStatus"),
    ("auth/authenticate", "Authenticate"),
    ("auth/user/add", "UserAdd"),
    ("auth/user/get", "UserGet"),
    ("auth/user/list", "UserList"),
    ("auth/user/delete", "UserDelete"),
    ("auth/user/changepw", "UserChangePassword"),
    ("auth/user/grant", "UserGrantRole"),
    ("auth/user/revoke", "UserRevokeRole"),
    ("auth/role/add", "RoleAdd"),
    ("auth/role/get", "RoleGet"),
    ("auth/role/list", "RoleList"),
    ("auth/role/delete", "RoleDelete"),
    ("auth/role/grant", "RoleGrantPermission"),
    ("auth/role/revoke", "RoleRevokePermission"),
    ("lock/lock", "Lock"),
    ("lock/unlock", "Unlock"),
    ("election/campaign", "Campaign"),
    ("election/proclaim", "Proclaim"),
    ("election/leader", "Leader"),
    ("election/observe", "Observe"),
    ("election/resign", "Resign"),
];

/// The methods of `ROUTES`, in the same order. A member without JSON clients never decodes the descriptors.
static DESCRIPTORS: LazyLock<[MethodDescriptor; ROUTES.len()]> = LazyLock::new(|| {
    let pool = DescriptorPool::decode(quorate_proto::DESCRIPTORS);
    let pool = pool.expect("the descriptors are compiled in");
    let of_etcd = || pool.services().filter(|service| !service.full_name().starts_with("grpc."));
    ROUTES.map(|(_, name)| {
        let found = of_etcd().find_map(|service| service.methods().find(|it| it.name() == name));
        found.expect("each route names a method")
    })
});

/// Returns whether the gateway answers this path, if only with an error.
pub(crate) fn is_gateway_path(path: &str) -> bool {
    PREFIXES.iter().any(|prefix| path.starts_with(prefix))
}

/// Returns the name of the method behind a path, such as `Range`.
pub(crate) fn method_of(path: &str) -> Option<&'static str> {
    position(path).map(|at| ROUTES[at].1)
}

fn position(path: &str) -> Option<usize> {
    let path = PREFIXES.iter().find_map(|prefix| path.strip_prefix(prefix))?;
    ROUTES.iter().position(|(known, _)| *known == path)
}

/// The method behind a path.
pub(super) struct Route(&'static MethodDescriptor);

impl Route {
    pub(super) fn find(path: &str) -> Option<Self> {
        position(path).map(|at| Self(&DESCRIPTORS[at]))
    }

    /// Returns a path like `/etcdserverpb.KV/Range`.
    pub(super) fn grpc_path(&self) -> Uri {
        let path = format!("/{}/{}", self.0.parent_service().full_name(), self.0.name());
        path.try_into().expect("the names of protobuf are valid in a path")
    }

    pub(super) fn request(&self) -> MessageDescriptor {
        self.0.input()
    }

    pub(super) fn reply(&self) -> MessageDescriptor {
        self.0.output()
    }

    pub(super) fn has_request_stream(&self) -> bool {
        self.0.is_client_streaming()
    }

    pub(super) fn has_reply_stream(&self) -> bool {
        self.0.is_server_streaming()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::methods::{self, METHODS};

    #[test]
    fn every_method_but_range_stream_has_a_route() {
        let path = |method| Route(method).grpc_path();
        let routed: Vec<usize> =
            DESCRIPTORS.iter().map(|method| methods::find(path(method).path()).unwrap()).collect();
        for (at, (service, method, _)) in METHODS.iter().enumerate() {
            let is_of_etcd = !service.starts_with("grpc.") && !service.starts_with("quorate.");
            let is_exempt = !is_of_etcd || *method == "RangeStream";
            assert_eq!(routed.contains(&at), !is_exempt, "{service}/{method}");
        }
    }
}
