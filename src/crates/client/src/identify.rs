//! Asks a server for its identity. The requests are empty, change nothing and carry no credentials.

use std::error::Error as _;
use std::time::Duration;

use prost::Message;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
pub use tonic::{Code, Status};
use tonic_prost::ProstCodec;

use crate::identity::Identity;
use crate::status::TRAILER;
use crate::tls::REQUIRED_HEADER;
use crate::wire::{etcdserverpb as pb, v1};

pub(crate) const IDENTIFY: &str = "/distribkv.v1.Cluster/Identify";
const MEMBER_LIST: &str = "/etcdserverpb.Cluster/MemberList";
const AUTH_STATUS: &str = "/etcdserverpb.Auth/AuthStatus";
const TXN: &str = "/etcdserverpb.KV/Txn";
const STATUS: &str = "/distribkv.v1.Cluster/Status";

/// The time limit of each question to a server without `Identify`, which may wait for a quorum.
const FALLBACK_TIME_MAX: Duration = Duration::from_millis(500);

/// A connection that is never replaced by another one.
pub trait Ask {
    /// Calls a method with an empty request. Only an error of the transport has a source.
    fn ask<M: Message + Default + 'static>(
        &mut self,
        path: &'static str,
    ) -> impl Future<Output = Result<M, Status>>;
}

impl Ask for Channel {
    async fn ask<M: Message + Default + 'static>(&mut self, path: &'static str) -> Result<M, Status> {
        let mut grpc = Grpc::new(self.clone());
        grpc.ready().await.map_err(|error| Status::from_error(error.into()))?;
        let (path, codec) = (PathAndQuery::from_static(path), ProstCodec::<(), M>::default());
        Ok(grpc.unary(tonic::Request::new(()), path, codec).await?.into_inner())
    }
}

/// The identity of a server, or `None` if it reveals none. The caller limits the time.
pub async fn identify(server: &mut impl Ask) -> Result<Option<Identity>, Status> {
    let status = match server.ask::<v1::IdentifyResponse>(IDENTIFY).await {
        Ok(response) => return Ok(Some(response.into())),
        Err(status) => status,
    };
    // A proxy that routes only the etcd API also answers UNAVAILABLE, but without the trailer.
    let is_temporary = matches!(status.code(), Code::Unavailable | Code::ResourceExhausted)
        && status.metadata().get_bin(TRAILER).is_some();
    if is_temporary || status.source().is_some() || status.metadata().contains_key(REQUIRED_HEADER) {
        return Err(status);
    }
    Ok(cluster_id(server).await.map(Identity::of_header))
}

/// The id of etcd, or of a version without `Identify`.
async fn cluster_id(server: &mut impl Ask) -> Option<u64> {
    let header = match ask_briefly::<pb::MemberListResponse>(server, MEMBER_LIST).await? {
        Ok(list) => list.header,
        // The first release has no etcd API.
        Err(status) if status.code() == Code::Unimplemented => {
            return Some(ask_briefly::<v1::StatusResponse>(server, STATUS).await?.ok()?.cluster_id);
        }
        // Access control is on. These calls need a quorum, but no login.
        Err(_) => match ask_briefly::<pb::AuthStatusResponse>(server, AUTH_STATUS).await? {
            Ok(status) => status.header,
            // Some versions of etcd reserve that for root. A transaction without keys needs no permission.
            Err(_) => ask_briefly::<pb::TxnResponse>(server, TXN).await?.ok()?.header,
        },
    };
    Some(header?.cluster_id)
}

async fn ask_briefly<M: Message + Default + 'static>(
    server: &mut impl Ask,
    path: &'static str,
) -> Option<Result<M, Status>> {
    tokio::time::timeout(FALLBACK_TIME_MAX, server.ask(path)).await.ok()
}
