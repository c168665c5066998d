//! The methods of the etcd API.

/// A method of the etcd API.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EtcdMethod {
    Kv(KvCall),
    RangeStream,
    Compact,
    Watch,
    Lease(LeaseCall),
    LeaseKeepAlive,
    MemberList,
    Member(MemberCall),
    Maintenance(MaintenanceCall),
    Snapshot,
    Auth(AuthCall),
    Lock(LockCall),
    Election(ElectionCall),
    /// Answers UNIMPLEMENTED.
    Downgrade,
}

/// Defines an enum whose variants have the names of gRPC methods.
macro_rules! methods {
    ($(#[$doc:meta])* $name:ident: $($method:ident),+) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum $name {
            $($method),+
        }

        impl $name {
            fn of(name: &str) -> Option<Self> {
                match name {
                    $(stringify!($method) => Some(Self::$method),)+
                    _ => None,
                }
            }
        }
    };
}

methods! {
    /// The methods of `etcdserverpb.KV` that name keys.
    KvCall: Range, Put, DeleteRange, Txn
}
methods! {
    /// The unary methods of `etcdserverpb.Lease`, without their prefix `Lease`.
    LeaseCall: Grant, Revoke, TimeToLive, Leases
}
methods! {
    /// The served unary methods of `etcdserverpb.Maintenance`.
    MaintenanceCall: Alarm, Status, Defragment, Hash, HashKV, MoveLeader, AdvanceRevision
}
methods! {
    /// The methods of `etcdserverpb.Auth`.
    AuthCall: AuthEnable, AuthDisable, AuthStatus, Authenticate,
    UserAdd, UserGet, UserList, UserDelete, UserChangePassword, UserGrantRole, UserRevokeRole,
    RoleAdd, RoleGet, RoleList, RoleDelete, RoleGrantPermission, RoleRevokePermission
}
methods! {
    /// The methods of `v3lockpb.Lock`.
    LockCall: Lock, Unlock
}
methods! {
    /// The methods of `v3electionpb.Election`.
    ElectionCall: Campaign, Proclaim, Leader, Observe, Resign
}

methods! {
    /// The changes of `etcdserverpb.Cluster`, without their prefix `Member`.
    MemberCall: Add, Promote, Remove, Update
}

impl EtcdMethod {
    /// The method with this name in the service with this full name.
    pub(crate) fn of(service: &str, name: &str) -> Option<Self> {
        match (service, name) {
            ("etcdserverpb.KV", "Compact") => Some(Self::Compact),
            ("etcdserverpb.KV", "RangeStream") => Some(Self::RangeStream),
            ("etcdserverpb.KV", _) => KvCall::of(name).map(Self::Kv),
            ("etcdserverpb.Watch", "Watch") => Some(Self::Watch),
            ("etcdserverpb.Lease", "LeaseKeepAlive") => Some(Self::LeaseKeepAlive),
            ("etcdserverpb.Lease", _) => LeaseCall::of(name.strip_prefix("Lease")?).map(Self::Lease),
            ("etcdserverpb.Cluster", "MemberList") => Some(Self::MemberList),
            ("etcdserverpb.Cluster", _) => MemberCall::of(name.strip_prefix("Member")?).map(Self::Member),
            ("etcdserverpb.Maintenance", "Snapshot") => Some(Self::Snapshot),
            ("etcdserverpb.Maintenance", "Downgrade") => Some(Self::Downgrade),
            ("etcdserverpb.Maintenance", _) => MaintenanceCall::of(name).map(Self::Maintenance),
            ("etcdserverpb.Auth", _) => AuthCall::of(name).map(Self::Auth),
            ("v3lockpb.Lock", _) => LockCall::of(name).map(Self::Lock),
            ("v3electionpb.Election", _) => ElectionCall::of(name).map(Self::Election),
            _ => None,
        }
    }
}
