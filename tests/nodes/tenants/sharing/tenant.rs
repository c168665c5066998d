//! The clients of one keyspace: those that behave, and those that read nothing.

use distribkv::wire::etcdserverpb as pb;
use futures_lite::{Stream, StreamExt as _, stream};
use pb::kv_client::KvClient;
use pb::maintenance_client::MaintenanceClient;
use pb::request_op::Request as Op;
use tokio::task::JoinSet;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status, Streaming};

use crate::processes::Cluster;
use crate::processes::etcd::{get, prefix, put, put_op};
use crate::processes::wait::wait_until;
use crate::tenants::secure_cluster::keyspace_port;

pub const RANGE: &str = "/etcdserverpb.KV/Range";
pub const TXN: &str = "/etcdserverpb.KV/Txn";
pub const SNAPSHOT: &str = "/etcdserverpb.Maintenance/Snapshot";
pub const DEFRAGMENT: &str = "/etcdserverpb.Maintenance/Defragment";
pub const WATCH: &str = "/etcdserverpb.Watch/Watch";

/// Open calls. Each task ends when its answer has begun.
pub type Unread = JoinSet<Result<Streaming<()>, Status>>;

#[derive(Clone)]
pub struct Tenant {
    pub port: u16,
    pub token: Option<String>,
}

impl Tenant {
    pub async fn create(cluster: &Cluster, name: &str, quota: &str) -> Self {
        let tenant = Self { port: keyspace_port(), token: None };
        let create = format!("keyspace create {name} --quota {quota} --port {}", tenant.port);
        cluster.kvctl(&create).await.assert_prints(&[]);
        for offset in 0..cluster.nodes.len() as u16 {
            wait_until(name, async || tenant.at(offset).kv().range(get("k")).await).await;
        }
        tenant
    }

    /// The same on the node with this offset of its ports.
    pub fn at(&self, offset: u16) -> Self {
        Self { port: self.port + offset, ..self.clone() }
    }

    fn endpoint(&self) -> Endpoint {
        Endpoint::from_shared(format!("http://127.0.0.1:{}", self.port)).expect("host and port")
    }

    pub fn channel(&self) -> Channel {
        self.endpoint().connect_lazy()
    }

    pub fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel()).max_decoding_message_size(usize::MAX)
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.parse().expect("a token is ASCII"));
        }
        request
    }

    /// Writes values of 25 kB with the prefix `big/`.
    pub async fn fill(&self, megabytes: usize) {
        for part in 0..megabytes {
            let success =
                (0..40).map(|at| put_op(put(&format!("big/{part}/{at}"), vec![7; 25_000]))).collect();
            self.kv().txn(pb::TxnRequest { success, ..Default::default() }).await.expect("within the quota");
        }
    }

    /// Reads a whole snapshot, and returns its length.
    pub async fn snapshot(self) -> Result<usize, Status> {
        let parts =
            MaintenanceClient::new(self.channel()).snapshot(self.request(pb::SnapshotRequest {})).await?;
        parts.into_inner().try_fold(0, |bytes, part| Ok(bytes + part.blob.len())).await
    }

    /// Starts `calls` on each of some connections, and reads none of their answers.
    pub fn unread<M>(&self, connections: usize, calls: usize, path: &'static str, message: M) -> Unread
    where
        M: prost::Message + Clone + 'static,
    {
        self.unread_streams(connections, calls, path, &stream::once(message))
    }

    pub fn unread_streams<S>(&self, connections: usize, calls: usize, path: &'static str, sent: &S) -> Unread
    where
        S: Stream<Item: prost::Message + 'static> + Clone + Send + 'static,
    {
        let mut unread = Unread::new();
        for _ in 0..connections {
            let channel = self.endpoint().initial_stream_window_size(1024).connect_lazy();
            for _ in 0..calls {
                let mut grpc = tonic::client::Grpc::new(channel.clone());
                let (request, path) = (self.request(sent.clone()), path.parse().expect("a valid path"));
                unread.spawn(async move {
                    grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
                    Ok(grpc.streaming(request, path, tonic_prost::ProstCodec::default()).await?.into_inner())
                });
            }
        }
        unread
    }
}

/// A Range whose answer is built as a whole.
pub fn sorted(keys: &str) -> pb::RangeRequest {
    pb::RangeRequest { sort_target: pb::range_request::SortTarget::Mod.into(), ..prefix(keys) }
}

/// A write whose answer has these keys.
pub fn write_and_read(keys: &str) -> pb::TxnRequest {
    let read = pb::RequestOp { request: Some(Op::RequestRange(prefix(keys))) };
    pb::TxnRequest { success: vec![put_op(put("k", "v")), read], ..Default::default() }
}

pub fn watch_of(keys: &str, prev_kv: bool) -> pb::WatchRequest {
    let pb::RangeRequest { key, range_end, .. } = prefix(keys);
    let create = pb::WatchCreateRequest { key, range_end, prev_kv, ..Default::default() };
    pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)) }
}
