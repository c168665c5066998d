//! The paths of the gateway, and their methods.

/// The prefixes of all paths. The second one is that of etcd 3.3.
const PREFIXES: [&str; 2] = ["/v3/", "/v3beta/"];

/// For each service, its paths below the prefix with the names of their methods.
const SERVICES: [(&str, &str); 8] = [
    (
        "etcdserverpb.KV",
        "kv/range=Range kv/put=Put kv/deleterange=DeleteRange kv/txn=Txn kv/compaction=Compact",
    ),
    ("etcdserverpb.Watch", "watch=Watch"),
    (
        "etcdserverpb.Lease",
        "lease/grant=LeaseGrant lease/keepalive=LeaseKeepAlive lease/revoke=LeaseRevoke \
         lease/timetolive=LeaseTimeToLive lease/leases=LeaseLeases kv/lease/revoke=LeaseRevoke \
         kv/lease/timetolive=LeaseTimeToLive kv/lease/leases=LeaseLeases",
    ),
    (
        "etcdserverpb.Cluster",
        "cluster/member/list=MemberList cluster/member/add=MemberAdd cluster/member/remove=MemberRemove \
         cluster/member/update=MemberUpdate cluster/member/promote=MemberPromote",
    ),
    (
        "etcdserverpb.Maintenance",
        "maintenance/alarm=Alarm maintenance/status=Status maintenance/defragment=Defragment \
         maintenance/hash=Hash maintenance/hashkv=HashKV maintenance/snapshot=Snapshot \
         maintenance/transfer-leadership=MoveLeader maintenance/downgrade=Downgrade",
    ),
    (
        "etcdserverpb.Auth",
        "auth/enable=AuthEnable auth/disable=AuthDisable auth/status=AuthStatus \
         auth/authenticate=Authenticate auth/user/add=UserAdd auth/user/get=UserGet auth/user/list=UserList \
         auth/user/delete=UserDelete auth/user/changepw=UserChangePassword auth/user/grant=UserGrantRole \
         auth/user/revoke=UserRevokeRole auth/role/add=RoleAdd auth/role/get=RoleGet auth/role/list=RoleList \
         auth/role/delete=RoleDelete auth/role/grant=RoleGrantPermission \
         auth/role/revoke=RoleRevokePermission",
    ),
    ("v3lockpb.Lock", "lock/lock=Lock lock/unlock=Unlock"),
    (
        "v3electionpb.Election",
        "election/campaign=Campaign election/proclaim=Proclaim election/leader=Leader \
         election/observe=Observe election/resign=Resign",
    ),
];

/// The part of a path after the prefix of the gateway.
pub(super) fn below_prefix(path: &str) -> Option<&str> {
    PREFIXES.iter().find_map(|prefix| path.strip_prefix(prefix))
}

/// Every path below the prefix, with its service and method.
pub(super) fn all() -> impl Iterator<Item = (&'static str, &'static str, &'static str)> {
    SERVICES.into_iter().flat_map(|(service, methods)| {
        let pairs = methods.split(' ').filter_map(|pair| pair.split_once('='));
        pairs.map(move |(path, method)| (path, service, method))
    })
}
