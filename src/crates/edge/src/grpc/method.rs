//! Maps the path of a request to a method.
//!
//! The messages of each method are defined by its service.

use super::etcd_method::EtcdMethod;

/// The full names of the services, as used by health checks and reflection.
pub const SERVICES: [&str; 15] = [
    "distribkv.v1.KV",
    "distribkv.v1.Session",
    "distribkv.v1.Cluster",
    "distribkv.v1.Maintenance",
    "grpc.health.v1.Health",
    "grpc.reflection.v1.ServerReflection",
    "grpc.reflection.v1alpha.ServerReflection",
    "etcdserverpb.KV",
    "etcdserverpb.Watch",
    "etcdserverpb.Lease",
    "etcdserverpb.Cluster",
    "etcdserverpb.Maintenance",
    "etcdserverpb.Auth",
    "v3lockpb.Lock",
    "v3electionpb.Election",
];

/// Whether this is the full name of a service of the etcd API.
#[must_use]
pub fn is_etcd_service(service: &str) -> bool {
    SERVICES.contains(&service) && !service.starts_with("distribkv.") && !service.starts_with("grpc.")
}

/// The services that an edge offers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Services {
    /// All of [`SERVICES`].
    All,
    /// Only health and reflection, for a server without a store.
    HealthAlone,
}

impl Services {
    /// Whether the service with this full name is offered.
    #[must_use]
    pub fn has(self, service: &str) -> bool {
        match self {
            Self::All => SERVICES.contains(&service),
            Self::HealthAlone => SERVICES.contains(&service) && service.starts_with("grpc."),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Method {
    /// One request message, one answer.
    Unary(Unary),
    /// `distribkv.v1.KV/Scan`.
    Scan,
    /// `distribkv.v1.KV/Pipeline`.
    Pipeline,
    /// `distribkv.v1.Maintenance/Backup`.
    Backup,
    /// `distribkv.v1.Maintenance/BackupShards`.
    BackupShards,
    /// `grpc.health.v1.Health/Watch`.
    HealthWatch,
    /// `grpc.reflection.v1.ServerReflection/ServerReflectionInfo`, also for v1alpha, which has the same
    /// encoding.
    Reflection,
    /// A method of the etcd API.
    Etcd(EtcdMethod),
}

/// A method with one request message and one answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unary {
    /// A request to one shard.
    Shard(ShardCall),
    /// `distribkv.v1.KV/Batch`.
    Batch,
    /// `distribkv.v1.Cluster/Status`.
    ClusterStatus,
    /// `distribkv.v1.Cluster/Shards`.
    ClusterShards,
    /// `distribkv.v1.Cluster/Groups`.
    ClusterGroups,
    /// `distribkv.v1.Cluster/Members`.
    ClusterMembers,
    /// `distribkv.v1.Cluster/Problems`.
    ClusterProblems,
    /// `distribkv.v1.Cluster/Identify`.
    ClusterIdentify,
    /// `distribkv.v1.Cluster/Archivers`.
    ClusterArchivers,
    /// `distribkv.v1.Maintenance/ReportArchiver`.
    ReportArchiver,
    /// `distribkv.v1.Maintenance/ForgetArchiver`.
    ForgetArchiver,
    /// `distribkv.v1.Maintenance/ChangeMembers`.
    ChangeMembers,
    /// `distribkv.v1.Maintenance/ListKeyspaces`.
    ListKeyspaces,
    /// `distribkv.v1.Maintenance/ChangeKeyspace`.
    ChangeKeyspace,
    /// `distribkv.v1.Maintenance/ImportKeys`.
    ImportKeys,
    /// `distribkv.v1.Maintenance/ExportSettings`.
    ExportSettings,
    /// `distribkv.v1.Maintenance/ExportAccounts`.
    ExportAccounts,
    /// `distribkv.v1.Maintenance/SetCertificate`.
    SetCertificate,
    /// `distribkv.v1.Maintenance/SetRateLimits`.
    SetRateLimits,
    /// `distribkv.v1.Maintenance/ListRateLimits`.
    ListRateLimits,
    /// `distribkv.v1.Maintenance/Mirror`.
    Mirror,
    /// `distribkv.v1.Maintenance/Snapshot`.
    Snapshot,
    /// `grpc.health.v1.Health/Check`.
    HealthCheck,
    /// `grpc.health.v1.Health/List`.
    HealthList,
}

/// A method that sends a request to one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ShardCall {
    /// `distribkv.v1.KV/Get`.
    Get,
    /// `distribkv.v1.KV/Put`.
    Put,
    /// `distribkv.v1.KV/Append`.
    Append,
    /// `distribkv.v1.KV/Delete`.
    Delete,
    /// `distribkv.v1.KV/Txn`.
    Txn,
    /// `distribkv.v1.Session/Open`.
    SessionOpen,
    /// `distribkv.v1.Session/KeepAlive`.
    SessionKeepAlive,
    /// `distribkv.v1.Session/Close`.
    SessionClose,
    /// `distribkv.v1.Maintenance/TransferLeadership`.
    TransferLeadership,
}

impl Method {
    /// The method of a path. `None` if it does not exist or its service is not offered.
    pub(crate) fn of_path(path: &str, services: Services) -> Option<Self> {
        let (service, name) = path.strip_prefix('/')?.split_once('/')?;
        if !services.has(service) {
            return None;
        }
        match service {
            "distribkv.v1.KV" => Self::of_kv(name),
            "distribkv.v1.Session" => Self::of_session(name),
            "distribkv.v1.Cluster" => Self::of_cluster(name),
            "distribkv.v1.Maintenance" => Self::of_maintenance(name),
            "grpc.health.v1.Health" => Self::of_health(name),
            "grpc.reflection.v1.ServerReflection" | "grpc.reflection.v1alpha.ServerReflection" => {
                (name == "ServerReflectionInfo").then_some(Self::Reflection)
            }
            _ => EtcdMethod::of(service, name).map(Self::Etcd),
        }
    }

    fn to_shard(call: ShardCall) -> Self {
        Self::Unary(Unary::Shard(call))
    }

    fn of_kv(name: &str) -> Option<Self> {
        match name {
            "Get" => Some(Self::to_shard(ShardCall::Get)),
            "Put" => Some(Self::to_shard(ShardCall::Put)),
            "Append" => Some(Self::to_shard(ShardCall::Append)),
            "Delete" => Some(Self::to_shard(ShardCall::Delete)),
            "Txn" => Some(Self::to_shard(ShardCall::Txn)),
            "Batch" => Some(Self::Unary(Unary::Batch)),
            "Scan" => Some(Self::Scan),
            "Pipeline" => Some(Self::Pipeline),
            _ => None,
        }
    }

    fn of_session(name: &str) -> Option<Self> {
        match name {
            "Open" => Some(Self::to_shard(ShardCall::SessionOpen)),
            "KeepAlive" => Some(Self::to_shard(ShardCall::SessionKeepAlive)),
            "Close" => Some(Self::to_shard(ShardCall::SessionClose)),
            _ => None,
        }
    }

    fn of_cluster(name: &str) -> Option<Self> {
        match name {
            "Status" => Some(Self::Unary(Unary::ClusterStatus)),
            "Groups" => Some(Self::Unary(Unary::ClusterGroups)),
            "Problems" => Some(Self::Unary(Unary::ClusterProblems)),
            "Identify" => Some(Self::Unary(Unary::ClusterIdentify)),
            "Archivers" => Some(Self::Unary(Unary::ClusterArchivers)),
            "Members" => Some(Self::Unary(Unary::ClusterMembers)),
            "Shards" => Some(Self::Unary(Unary::ClusterShards)),
            _ => None,
        }
    }

    fn of_maintenance(name: &str) -> Option<Self> {
        match name {
            "TransferLeadership" => Some(Self::to_shard(ShardCall::TransferLeadership)),
            "Snapshot" => Some(Self::Unary(Unary::Snapshot)),
            "ChangeMembers" => Some(Self::Unary(Unary::ChangeMembers)),
            "ListKeyspaces" => Some(Self::Unary(Unary::ListKeyspaces)),
            "ChangeKeyspace" => Some(Self::Unary(Unary::ChangeKeyspace)),
            "ImportKeys" => Some(Self::Unary(Unary::ImportKeys)),
            "Backup" => Some(Self::Backup),
            "BackupShards" => Some(Self::BackupShards),
            "ExportAccounts" => Some(Self::Unary(Unary::ExportAccounts)),
            "SetCertificate" => Some(Self::Unary(Unary::SetCertificate)),
            "SetRateLimits" => Some(Self::Unary(Unary::SetRateLimits)),
            "ListRateLimits" => Some(Self::Unary(Unary::ListRateLimits)),
            "ReportArchiver" => Some(Self::Unary(Unary::ReportArchiver)),
            "ForgetArchiver" => Some(Self::Unary(Unary::ForgetArchiver)),
            "Mirror" => Some(Self::Unary(Unary::Mirror)),
            "ExportSettings" => Some(Self::Unary(Unary::ExportSettings)),
            _ => None,
        }
    }

    fn of_health(name: &str) -> Option<Self> {
        match name {
            "Check" => Some(Self::Unary(Unary::HealthCheck)),
            "List" => Some(Self::Unary(Unary::HealthList)),
            "Watch" => Some(Self::HealthWatch),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost::Message as _;

    /// Every method in the descriptors has a path here, and nothing else has one.
    #[test]
    fn paths_match_the_descriptors() {
        let set = prost_types::FileDescriptorSet::decode(distribkv_client::wire::DESCRIPTORS)
            .expect("the build script encoded it");
        let mut services = Vec::new();
        for file in &set.file {
            for service in &file.service {
                let service_name = format!("{}.{}", file.package(), service.name());
                for method in &service.method {
                    let path = format!("/{service_name}/{}", method.name());
                    assert!(Method::of_path(&path, Services::All).is_some(), "{path}");
                    let is_health = service_name.starts_with("grpc.");
                    assert_eq!(Method::of_path(&path, Services::HealthAlone).is_some(), is_health, "{path}");
                }
                services.push(service_name);
            }
        }
        services.sort_unstable();
        let mut known = SERVICES.map(str::to_owned).to_vec();
        known.sort_unstable();
        assert_eq!(services, known);
        for path in ["", "/", "//", "/distribkv.v1.KV", "/distribkv.v1.KV/", "/distribkv.v1.KV/get", "/x/Get"]
        {
            assert_eq!(Method::of_path(path, Services::All), None, "{path}");
        }
    }
}
