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
    /// `distribkv.v1.KV/Exchange`.
    Exchange,
    /// `distribkv.v1.KV/Wait`.
    Wait,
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

/// Defines an enum of methods, and finds them by their paths. The variants in braces have no path.
macro_rules! methods {
    ($(#[$doc:meta])* $name:ident { $($other:tt)* } $($method:ident = $path:literal,)+) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum $name {
            $($other)*
            $(#[doc = $path] $method,)+
        }

        impl $name {
            fn of_path(path: &str) -> Option<Self> {
                match path {
                    $($path => Some(Self::$method),)+
                    _ => None,
                }
            }
        }
    };
}

methods! {
    /// A method with one request message and one answer.
    Unary { Shard(ShardCall), }
    Batch = "/distribkv.v1.KV/Batch",
    ShardBatch = "/distribkv.v1.KV/ShardBatch",
    ClusterStatus = "/distribkv.v1.Cluster/Status",
    ClusterShards = "/distribkv.v1.Cluster/Shards",
    ClusterGroups = "/distribkv.v1.Cluster/Groups",
    ClusterMembers = "/distribkv.v1.Cluster/Members",
    ClusterProblems = "/distribkv.v1.Cluster/Problems",
    ClusterIdentify = "/distribkv.v1.Cluster/Identify",
    ClusterArchivers = "/distribkv.v1.Cluster/Archivers",
    ClusterArchiverDetails = "/distribkv.v1.Cluster/ArchiverDetails",
    ClusterFeatures = "/distribkv.v1.Cluster/Features",
    Finalize = "/distribkv.v1.Maintenance/Finalize",
    ReportArchiver = "/distribkv.v1.Maintenance/ReportArchiver",
    ReportArchiverDetails = "/distribkv.v1.Maintenance/ReportArchiverDetails",
    ForgetArchiver = "/distribkv.v1.Maintenance/ForgetArchiver",
    ChangeMembers = "/distribkv.v1.Maintenance/ChangeMembers",
    ClusterPlacement = "/distribkv.v1.Cluster/Placement",
    ChangePlacement = "/distribkv.v1.Maintenance/ChangePlacement",
    PreviewMembers = "/distribkv.v1.Maintenance/PreviewMembers",
    CancelRemoval = "/distribkv.v1.Maintenance/CancelRemoval",
    CheckStop = "/distribkv.v1.Maintenance/CheckStop",
    LogPositions = "/distribkv.v1.Maintenance/LogPositions",
    ReadLog = "/distribkv.v1.Maintenance/ReadLog",
    HoldLog = "/distribkv.v1.Maintenance/HoldLog",
    ListKeyspaces = "/distribkv.v1.Maintenance/ListKeyspaces",
    ChangeKeyspace = "/distribkv.v1.Maintenance/ChangeKeyspace",
    ImportKeys = "/distribkv.v1.Maintenance/ImportKeys",
    ExportSettings = "/distribkv.v1.Maintenance/ExportSettings",
    ExportAccounts = "/distribkv.v1.Maintenance/ExportAccounts",
    SetCertificate = "/distribkv.v1.Maintenance/SetCertificate",
    SetRateLimits = "/distribkv.v1.Maintenance/SetRateLimits",
    ListRateLimits = "/distribkv.v1.Maintenance/ListRateLimits",
    Mirror = "/distribkv.v1.Maintenance/Mirror",
    Snapshot = "/distribkv.v1.Maintenance/Snapshot",
    HealthCheck = "/grpc.health.v1.Health/Check",
    HealthList = "/grpc.health.v1.Health/List",
}

methods! {
    /// A method that sends a request to one shard.
    ShardCall {}
    Get = "/distribkv.v1.KV/Get",
    Put = "/distribkv.v1.KV/Put",
    Append = "/distribkv.v1.KV/Append",
    Delete = "/distribkv.v1.KV/Delete",
    Txn = "/distribkv.v1.KV/Txn",
    SessionOpen = "/distribkv.v1.Session/Open",
    SessionKeepAlive = "/distribkv.v1.Session/KeepAlive",
    SessionClose = "/distribkv.v1.Session/Close",
    TransferLeadership = "/distribkv.v1.Maintenance/TransferLeadership",
}

impl Method {
    /// The method of a path. `None` if it does not exist or its service is not offered.
    pub(crate) fn of_path(path: &str, services: Services) -> Option<Self> {
        let (service, name) = path.strip_prefix('/')?.split_once('/')?;
        if !services.has(service) {
            return None;
        }
        match path {
            "/distribkv.v1.KV/Scan" => Some(Self::Scan),
            "/distribkv.v1.KV/Pipeline" => Some(Self::Pipeline),
            "/distribkv.v1.KV/Exchange" => Some(Self::Exchange),
            "/distribkv.v1.KV/Wait" => Some(Self::Wait),
            "/distribkv.v1.Maintenance/Backup" => Some(Self::Backup),
            "/distribkv.v1.Maintenance/BackupShards" => Some(Self::BackupShards),
            "/grpc.health.v1.Health/Watch" => Some(Self::HealthWatch),
            "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo"
            | "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo" => Some(Self::Reflection),
            _ => {
                let unary = ShardCall::of_path(path).map(Unary::Shard).or_else(|| Unary::of_path(path));
                unary.map(Self::Unary).or_else(|| EtcdMethod::of(service, name).map(Self::Etcd))
            }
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
