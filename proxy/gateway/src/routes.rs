//! Maps the gateway's paths to methods.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use crate::schema::{MessageId, Schema};

/// Paths without `/v3/`, and their methods. Methods for which etcd has no path are missing, and so are braid's own services.
const PATHS: [(&str, &str); 51] = [
    ("kv/range", "/etcdserverpb.KV/Range"),
    ("kv/put", "/etcdserverpb.KV/Put"),
    ("kv/deleterange", "/etcdserverpb.KV/DeleteRange"),
    ("kv/txn", "/etcdserverpb.KV/Txn"),
    ("kv/compaction", "/etcdserverpb.KV/Compact"),
    ("watch", "/etcdserverpb.Watch/Watch"),
    ("lease/grant", "/etcdserverpb.Lease/LeaseGrant"),
    ("lease/revoke", "/etcdserverpb.Lease/LeaseRevoke"),
    ("kv/lease/revoke", "/etcdserverpb.Lease/LeaseRevoke"),
    ("lease/keepalive", "/etcdserverpb.Lease/LeaseKeepAlive"),
    ("lease/timetolive", "/etcdserverpb.Lease/LeaseTimeToLive"),
    ("kv/lease/timetolive", "/etcdserverpb.Lease/LeaseTimeToLive"),
    ("lease/leases", "/etcdserverpb.Lease/LeaseLeases"),
    ("kv/lease/leases", "/etcdserverpb.Lease/LeaseLeases"),
    ("cluster/member/add", "/etcdserverpb.Cluster/MemberAdd"),
    ("cluster/member/remove", "/etcdserverpb.Cluster/MemberRemove"),
    ("cluster/member/update", "/etcdserverpb.Cluster/MemberUpdate"),
    ("cluster/member/list", "/etcdserverpb.Cluster/MemberList"),
    ("cluster/member/promote", "/etcdserverpb.Cluster/MemberPromote"),
    ("maintenance/alarm", "/etcdserverpb.Maintenance/Alarm"),
    ("maintenance/status", "/etcdserverpb.Maintenance/Status"),
    ("maintenance/defragment", "/etcdserverpb.Maintenance/Defragment"),
    ("maintenance/hash", "/etcdserverpb.Maintenance/Hash"),
    ("maintenance/hashkv", "/etcdserverpb.Maintenance/HashKV"),
    ("maintenance/snapshot", "/etcdserverpb.Maintenance/Snapshot"),
    ("maintenance/transfer-leadership", "/etcdserverpb.Maintenance/MoveLeader"),
    ("maintenance/downgrade", "/etcdserverpb.Maintenance/Downgrade"),
    ("auth/enable", "/etcdserverpb.Auth/AuthEnable"),
    ("auth/disable", "/etcdserverpb.Auth/AuthDisable"),
    ("auth/status", "/etcdserverpb.Auth/AuthStatus"),
    ("auth/authenticate", "/etcdserverpb.Auth/Authenticate"),
    ("auth/user/add", "/etcdserverpb.Auth/UserAdd"),
    ("auth/user/get", "/etcdserverpb.Auth/UserGet"),
    ("auth/user/list", "/etcdserverpb.Auth/UserList"),
    ("auth/user/delete", "/etcdserverpb.Auth/UserDelete"),
    ("auth/user/changepw", "/etcdserverpb.Auth/UserChangePassword"),
    ("auth/user/grant", "/etcdserverpb.Auth/UserGrantRole"),
    ("auth/user/revoke", "/etcdserverpb.Auth/UserRevokeRole"),
    ("auth/role/add", "/etcdserverpb.Auth/RoleAdd"),
    ("auth/role/get", "/etcdserverpb.Auth/RoleGet"),
    ("auth/role/list", "/etcdserverpb.Auth/RoleList"),
    ("auth/role/delete", "/etcdserverpb.Auth/RoleDelete"),
    ("auth/role/grant", "/etcdserverpb.Auth/RoleGrantPermission"),
    ("auth/role/revoke", "/etcdserverpb.Auth/RoleRevokePermission"),
    ("lock/lock", "/v3lockpb.Lock/Lock"),
    ("lock/unlock", "/v3lockpb.Lock/Unlock"),
    ("election/campaign", "/v3electionpb.Election/Campaign"),
    ("election/proclaim", "/v3electionpb.Election/Proclaim"),
    ("election/leader", "/v3electionpb.Election/Leader"),
    ("election/observe", "/v3electionpb.Election/Observe"),
    ("election/resign", "/v3electionpb.Election/Resign"),
];

/// The service for administrators. Its paths are the names of its methods, such as `StoreList`.
const ADMIN: &str = "/braid.Admin/";

/// A method that the gateway can call.
#[derive(Clone, Copy, Debug)]
pub struct GatewayRoute {
    pub schema: &'static Schema,
    /// `/package.Service/Method`.
    pub method: &'static str,
    pub request: MessageId,
    /// Type of the response.
    pub response: MessageId,
    /// Whether the client sends a stream of requests.
    pub is_client_streaming: bool,
    /// Whether the server sends a stream of responses.
    pub is_server_streaming: bool,
}

/// The method for a path below `/v3/`.
pub fn route(path: &str) -> Option<&'static GatewayRoute> {
    static ROUTES: LazyLock<BTreeMap<&str, GatewayRoute>> = LazyLock::new(|| {
        let route = |method| Schema::etcd().method(method).expect("etcd's methods are in its proto files");
        PATHS.into_iter().map(|(path, method)| (path, route(method))).collect()
    });
    ROUTES.get(path)
}

pub fn admin_route(name: &str) -> Option<&'static GatewayRoute> {
    static ROUTES: LazyLock<BTreeMap<&str, GatewayRoute>> = LazyLock::new(|| {
        let methods = Schema::admin().methods();
        methods.filter_map(|route| Some((route.method.strip_prefix(ADMIN)?, route))).collect()
    });
    ROUTES.get(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn administrators_have_their_service_and_no_other_one() {
        assert_eq!(admin_route("StoreList").expect("a method").method, "/braid.Admin/StoreList");
        assert!(admin_route("RegionCheck").is_none(), "it is asked of proxies by `braid admin` only");
    }
}
