//! The requirement of each method. The matches have no wildcard, so a new method needs a decision here.
//!
//! The handlers of methods that name keys, leases, users or roles check these in addition.

use distribkv_state::auth::{Action, Denied, Rights};

use crate::grpc::{
    AuthCall, ElectionCall, EtcdMethod, KvCall, LeaseCall, LockCall, MaintenanceCall, Method, ShardCall,
    Unary,
};

/// The condition for starting a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Requirement {
    /// None. Credentials are ignored.
    Nothing,
    /// The node knows the policy. Credentials are ignored.
    Policy,
    /// Like `User`. While the node's policy is missing, the certificate of root is enough, and so is a peer's
    /// report that access control is off.
    Status,
    /// Any user.
    User,
    /// A user who may write at least one key.
    Writer,
    /// A user with the role root.
    Root,
}

impl Requirement {
    pub(crate) fn of(method: Method) -> Self {
        use ShardCall::*;
        match method {
            Method::Unary(Unary::HealthCheck | Unary::HealthList | Unary::ClusterIdentify)
            | Method::HealthWatch
            | Method::Reflection => Self::Nothing,
            Method::Unary(Unary::ClusterStatus | Unary::ClusterShards | Unary::ClusterGroups)
            | Method::Unary(Unary::ClusterMembers | Unary::ClusterProblems)
            | Method::Unary(Unary::ClusterArchiverDetails | Unary::ClusterPlacement)
            | Method::Unary(Unary::ClusterArchivers | Unary::ClusterFeatures) => Self::Status,
            Method::Unary(
                Unary::Shard(Get | Put | Append | Delete | Txn) | Unary::Batch | Unary::ShardBatch,
            )
            | Method::Scan
            | Method::Pipeline
            | Method::Exchange
            | Method::Wait => Self::User,
            Method::Unary(Unary::Shard(SessionOpen | SessionKeepAlive | SessionClose)) => Self::Writer,
            Method::Unary(Unary::Shard(TransferLeadership) | Unary::Snapshot | Unary::ChangeMembers)
            | Method::Unary(Unary::ListKeyspaces | Unary::ChangeKeyspace | Unary::ImportKeys)
            | Method::Unary(Unary::ExportSettings | Unary::ExportAccounts | Unary::SetCertificate)
            | Method::Unary(Unary::SetRateLimits | Unary::ListRateLimits | Unary::Mirror)
            | Method::Unary(Unary::ReportArchiverDetails | Unary::ChangePlacement | Unary::PreviewMembers)
            | Method::Unary(Unary::ReportArchiver | Unary::ForgetArchiver | Unary::Finalize)
            | Method::Unary(Unary::CancelRemoval | Unary::CheckStop)
            | Method::Unary(Unary::LogPositions | Unary::ReadLog | Unary::HoldLog)
            | Method::Backup
            | Method::BackupShards => Self::Root,
            Method::Etcd(method) => Self::of_etcd(method),
        }
    }

    fn of_etcd(method: EtcdMethod) -> Self {
        use AuthCall::*;
        use MaintenanceCall::*;
        match method {
            EtcdMethod::Auth(Authenticate | AuthStatus) => Self::Policy,
            EtcdMethod::MemberList => Self::Status,
            EtcdMethod::Kv(KvCall::Range | KvCall::Put | KvCall::DeleteRange | KvCall::Txn)
            | EtcdMethod::RangeStream
            | EtcdMethod::Watch
            | EtcdMethod::Lease(LeaseCall::TimeToLive | LeaseCall::Leases)
            | EtcdMethod::Election(ElectionCall::Leader | ElectionCall::Observe)
            | EtcdMethod::Maintenance(Alarm | Status)
            | EtcdMethod::Auth(UserGet | RoleGet) => Self::User,
            EtcdMethod::Compact
            | EtcdMethod::Maintenance(AdvanceRevision)
            | EtcdMethod::Lease(LeaseCall::Grant | LeaseCall::Revoke)
            | EtcdMethod::LeaseKeepAlive
            | EtcdMethod::Lock(LockCall::Lock | LockCall::Unlock)
            | EtcdMethod::Election(ElectionCall::Campaign)
            | EtcdMethod::Election(ElectionCall::Proclaim | ElectionCall::Resign) => Self::Writer,
            EtcdMethod::Maintenance(Defragment | Hash | HashKV | MoveLeader)
            | EtcdMethod::Auth(AuthEnable | AuthDisable)
            | EtcdMethod::Auth(UserAdd | UserList | UserDelete | UserChangePassword)
            | EtcdMethod::Auth(UserGrantRole | UserRevokeRole)
            | EtcdMethod::Auth(
                RoleAdd | RoleList | RoleDelete | RoleGrantPermission | RoleRevokePermission,
            )
            | EtcdMethod::Snapshot
            | EtcdMethod::Member(_)
            | EtcdMethod::Downgrade => Self::Root,
        }
    }

    /// Checks the permissions of a known user.
    pub(crate) fn check(self, rights: Rights<'_>) -> Result<(), Denied> {
        match self {
            Self::Nothing | Self::Policy | Self::Status | Self::User => Ok(()),
            Self::Writer => rights.any_key(Action::Write),
            Self::Root => rights.root(),
        }
    }
}

impl Method {
    /// Whether the connections to a created keyspace may call it. The others concern the whole cluster.
    pub(crate) fn is_for_any_keyspace(self) -> bool {
        use EtcdMethod::*;
        match self {
            Self::Unary(unary) => {
                matches!(unary, Unary::HealthCheck | Unary::HealthList | Unary::ClusterIdentify)
                    || matches!(unary, Unary::ExportSettings | Unary::Mirror)
                    || matches!(unary, Unary::ClusterArchiverDetails | Unary::ReportArchiverDetails)
                    || matches!(
                        unary,
                        Unary::ClusterArchivers | Unary::ReportArchiver | Unary::ForgetArchiver
                    )
            }
            Self::Scan
            | Self::Pipeline
            | Self::Exchange
            | Self::Wait
            | Self::Backup
            | Self::BackupShards
            | Self::Etcd(Member(_) | Downgrade | Auth(AuthCall::AuthEnable | AuthCall::AuthDisable)) => false,
            Self::HealthWatch
            | Self::Reflection
            | Self::Etcd(Kv(_) | RangeStream | Compact | Watch | Lease(_) | LeaseKeepAlive)
            | Self::Etcd(MemberList | Maintenance(_) | Snapshot | Auth(_) | Lock(_) | Election(_)) => true,
        }
    }
}

/// The policy that a request is checked against, from the weakest to the strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Freshness {
    /// The policy that the node has.
    Local,
    /// Like `Preferred`, but the wait is shorter than an election. For renewals: leases keep expiring while
    /// only the system group has no leader.
    Brief,
    /// Like `Confirmed` if a leader answers soon, else like `Local`.
    Preferred,
    /// A policy with every change that was committed before the request arrived.
    Confirmed,
}

impl Freshness {
    /// The freshness for every request of a method. Handlers raise it for writes and linearizable reads.
    pub(crate) fn of(method: Method) -> Self {
        use MaintenanceCall::{Defragment, Hash, HashKV, Status};
        match method {
            Method::Unary(Unary::HealthCheck | Unary::HealthList | Unary::ClusterIdentify)
            | Method::Unary(Unary::ClusterStatus | Unary::ClusterShards | Unary::ClusterGroups)
            | Method::Unary(Unary::ClusterMembers | Unary::ClusterProblems | Unary::ListKeyspaces)
            | Method::Unary(Unary::ClusterArchiverDetails | Unary::ClusterPlacement)
            | Method::Unary(Unary::ListRateLimits | Unary::ClusterArchivers | Unary::ClusterFeatures)
            | Method::HealthWatch
            | Method::Reflection
            | Method::Etcd(EtcdMethod::MemberList | EtcdMethod::Maintenance(Status)) => Self::Local,
            _ if may_be_linearizable(method) => Self::Local,
            // These work without a quorum.
            Method::Unary(Unary::Snapshot)
            | Method::Etcd(EtcdMethod::Auth(AuthCall::Authenticate))
            | Method::Etcd(EtcdMethod::Watch | EtcdMethod::Election(ElectionCall::Observe))
            | Method::Etcd(EtcdMethod::Maintenance(Defragment | Hash | HashKV) | EtcdMethod::Snapshot) => {
                Self::Preferred
            }
            _ => Self::Confirmed,
        }
    }
}

/// Whether only the request shows that it needs a confirmed policy.
pub(crate) fn may_be_linearizable(method: Method) -> bool {
    matches!(
        method,
        Method::Unary(Unary::Shard(ShardCall::Get | ShardCall::Txn) | Unary::Batch | Unary::ShardBatch)
            | Method::Scan
            | Method::Pipeline
            | Method::Exchange
            | Method::Wait
            | Method::Etcd(EtcdMethod::Kv(KvCall::Range | KvCall::Txn) | EtcdMethod::RangeStream)
    )
}
