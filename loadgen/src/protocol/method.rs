//! The gRPC methods that loadgen calls.

/// A gRPC method in one of its uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    /// `distribkv.v1.KV/Get`
    Get,
    /// `distribkv.v1.KV/Put`
    Put,
    /// `distribkv.v1.KV/Append`
    Append,
    /// `distribkv.v1.KV/Delete`
    Delete,
    /// `distribkv.v1.KV/Put` with an expected revision
    Cas,
    /// `distribkv.v1.KV/Scan`
    Scan,
    /// `grpc.health.v1.Health/Check`
    Check,
    /// `etcdserverpb.KV/Range` of one key
    EtcdGet,
    /// `etcdserverpb.KV/Put`
    EtcdPut,
    /// `etcdserverpb.KV/DeleteRange` of one key
    EtcdDelete,
    /// `etcdserverpb.KV/Txn`: a put if the key has the expected revision, otherwise a get
    EtcdCas,
    /// `etcdserverpb.KV/Range` of several keys
    EtcdScan,
    /// An increment in `distribkv.v1.KV/ShardBatch`, which only the Clerk sends
    Increment,
}

/// A row of the report by operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Row {
    pub index: usize,
    pub name: &'static str,
}

impl Method {
    /// The path of each method by its index, then those of the calls that carry several operations.
    pub const PATHS: [&str; 15] = [
        "/distribkv.v1.KV/Get",
        "/distribkv.v1.KV/Put",
        "/distribkv.v1.KV/Append",
        "/distribkv.v1.KV/Delete",
        "/distribkv.v1.KV/Put",
        "/distribkv.v1.KV/Scan",
        "/grpc.health.v1.Health/Check",
        "/etcdserverpb.KV/Range",
        "/etcdserverpb.KV/Put",
        "/etcdserverpb.KV/DeleteRange",
        "/etcdserverpb.KV/Txn",
        "/etcdserverpb.KV/Range",
        "/distribkv.v1.KV/ShardBatch",
        "/distribkv.v1.KV/Pipeline",
        "/distribkv.v1.KV/Batch",
    ];
    /// Index of the Pipeline's path.
    pub const PIPELINE: usize = 13;
    /// Index of the path of Batch.
    pub const BATCH: usize = 14;
    /// The row of read-modify-write operations.
    pub const READ_MODIFY_WRITE: Row = Row { index: Self::PATHS.len(), name: "get+put" };
    /// Number of rows.
    pub const ROWS_MAX: usize = Self::PATHS.len() + 1;

    /// Index of the method's path.
    pub fn index(self) -> usize {
        self as usize
    }

    /// Name in reports, the same for every target.
    pub fn name(self) -> &'static str {
        match self {
            Self::Get | Self::EtcdGet => "get",
            Self::Put | Self::EtcdPut => "put",
            Self::Append => "append",
            Self::Delete | Self::EtcdDelete => "delete",
            Self::Cas | Self::EtcdCas => "cas",
            Self::Scan | Self::EtcdScan => "scan",
            Self::Increment => "increment",
            Self::Check => "check",
        }
    }

    /// The row of operations that consist of one call of this method.
    pub fn row(self) -> Row {
        Row { index: self.index(), name: self.name() }
    }

    /// The equivalent method of etcd. The command line rejects the methods that have none.
    pub fn at_etcd(self) -> Self {
        match self {
            Self::Get => Self::EtcdGet,
            Self::Put => Self::EtcdPut,
            Self::Delete => Self::EtcdDelete,
            Self::Cas => Self::EtcdCas,
            Self::Scan => Self::EtcdScan,
            Self::Append | Self::Increment | Self::Check => self,
            Self::EtcdGet | Self::EtcdPut | Self::EtcdDelete | Self::EtcdCas | Self::EtcdScan => self,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_match_their_methods() {
        let path = |method: Method| Method::PATHS[method.index()];
        assert_eq!(path(Method::Cas), path(Method::Put));
        assert_eq!(path(Method::Scan), "/distribkv.v1.KV/Scan");
        assert_eq!(path(Method::Check), "/grpc.health.v1.Health/Check");
        assert_eq!(path(Method::EtcdScan), path(Method::EtcdGet));
        assert_eq!(path(Method::EtcdCas), "/etcdserverpb.KV/Txn");
        assert_eq!(Method::PATHS[Method::PIPELINE], "/distribkv.v1.KV/Pipeline");
        assert_eq!(Method::PATHS[Method::BATCH], "/distribkv.v1.KV/Batch");
    }
}
