//! The methods that are audited. The matches have no wildcard, so a new method needs a decision here.

use crate::grpc::{AuthCall, EtcdMethod, MaintenanceCall, Method, ShardCall, Unary};

/// The subject of an audit line. Each has its own rate limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Topic {
    Access,
    Members,
    Keyspaces,
    Alarms,
    Snapshots,
    Logins,
}

impl Topic {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Access => "access",
            Self::Members => "members",
            Self::Keyspaces => "keyspaces",
            Self::Alarms => "alarms",
            Self::Snapshots => "snapshots",
            Self::Logins => "logins",
        }
    }

    /// `None`: the method is not audited.
    #[inline]
    pub(crate) fn of(method: Method) -> Option<Self> {
        match method {
            Method::Unary(unary) => Self::of_unary(unary),
            Method::Etcd(method) => Self::of_etcd(method),
            Method::Backup | Method::BackupShards => Some(Self::Snapshots),
            Method::Scan | Method::Pipeline | Method::Exchange | Method::Wait => None,
            Method::HealthWatch | Method::Reflection => None,
        }
    }

    fn of_unary(method: Unary) -> Option<Self> {
        use ShardCall::*;
        use Unary::*;
        match method {
            ChangeMembers | Finalize | Shard(TransferLeadership) => Some(Self::Members),
            ChangePlacement | PreviewMembers | CancelRemoval | CheckStop => Some(Self::Members),
            ChangeKeyspace | ImportKeys | SetRateLimits | Mirror => Some(Self::Keyspaces),
            SetCertificate => Some(Self::Access),
            Snapshot | ExportSettings | ExportAccounts | ForgetArchiver => Some(Self::Snapshots),
            LogPositions | ReadLog | HoldLog => Some(Self::Snapshots),
            Shard(Get | Put | Append | Delete | Txn | SessionOpen | SessionKeepAlive | SessionClose) => None,
            ClusterStatus | ClusterShards | ClusterGroups | ClusterMembers | ClusterProblems => None,
            ClusterArchivers | ClusterFeatures | ClusterPlacement | ReportArchiver => None,
            ClusterArchiverDetails | ReportArchiverDetails => None,
            Batch | ShardBatch => None,
            ClusterIdentify | ListKeyspaces | ListRateLimits | HealthCheck | HealthList => None,
        }
    }

    fn of_etcd(method: EtcdMethod) -> Option<Self> {
        use AuthCall::*;
        use EtcdMethod::*;
        use MaintenanceCall::*;
        match method {
            Auth(AuthEnable | AuthDisable)
            | Auth(UserAdd | UserDelete | UserChangePassword | UserGrantRole | UserRevokeRole)
            | Auth(RoleAdd | RoleDelete | RoleGrantPermission | RoleRevokePermission) => Some(Self::Access),
            Auth(Authenticate) => Some(Self::Logins),
            Member(_) | Maintenance(MoveLeader) => Some(Self::Members),
            Maintenance(Alarm) => Some(Self::Alarms),
            Snapshot => Some(Self::Snapshots),
            Auth(AuthStatus | UserGet | UserList | RoleGet | RoleList) | MemberList | Downgrade => None,
            Maintenance(Status | Defragment | Hash | HashKV | AdvanceRevision) => None,
            Kv(_) | RangeStream | Compact | Watch | Lease(_) | LeaseKeepAlive | Lock(_) | Election(_) => None,
        }
    }
}
