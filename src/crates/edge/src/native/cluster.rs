//! `Cluster`: the state of a node, and the routing table.

use std::time::Duration;

use bytes::Bytes;
use distribkv_client::wire::v1;
use distribkv_cluster::place::GROUP_NAMES;
use distribkv_env::Env;

use super::UnaryCall;
use crate::grpc::{Code, RawMessage, Status};
use crate::keyspace::Store;
use crate::members::{base_id, read_missing_urls};
use crate::native::convert::answer;

/// How long a list of nodes waits for the client URLs of a founder.
const URLS_WAIT_MAX: Duration = Duration::from_millis(250);

impl<E: Env, S: Store> UnaryCall<'_, E, S> {
    pub(super) async fn status(&self, message: RawMessage) -> Result<Bytes, Status> {
        let (v1::StatusRequest {}, _reserved) = message.decode()?;
        let identity = self.scope.store().identity();
        let status = self.scope.store().status().await;
        let response = v1::StatusResponse {
            cluster_id: identity.cluster.0,
            node_id: identity.node.0,
            version: status.version,
            replicas: status.replicas.iter().map(answer::replica_status).collect(),
            uptime_ms: u64::try_from(status.uptime.as_millis()).unwrap_or(u64::MAX),
            lanes: status.lanes.iter().map(answer::lane_status).collect(),
            profile: status.profile,
            stages: status
                .stages
                .iter()
                .flat_map(|(core, tallies)| answer::stage_statuses(*core, tallies))
                .collect(),
        };
        self.encode(&response)
    }

    pub(super) async fn groups(&self, message: RawMessage) -> Result<Bytes, Status> {
        let (v1::GroupsRequest {}, _reserved) = message.decode()?;
        let status = self.scope.store().status().await;
        let groups = GROUP_NAMES.into_iter().zip(&status.groups).map(|(name, replica)| v1::GroupStatus {
            name: name.to_owned(),
            replica: Some(answer::replica_status(replica)),
        });
        self.encode(&v1::GroupsResponse { groups: groups.collect() })
    }

    pub(super) async fn problems(&self, message: RawMessage) -> Result<Bytes, Status> {
        let (v1::ProblemsRequest {}, _reserved) = message.decode()?;
        let source = self.scope.gatherer().source().map_err(Status::unimplemented)?;
        let readings = source.readings().await;
        let readings =
            readings.map_err(|text| Status::new(Code::Unavailable, v1::Reason::Unspecified, text))?;
        let problems =
            readings.problems().map(|(it, text)| v1::Problem { name: it.name().into(), text }).collect();
        let exposure = self.scope.access().node().exposure();
        let has_client_tls = self.scope.tls().borrow().is_for_clients();
        let peers_unprotected = exposure.has_open_links && (has_client_tls || !self.scope.access().is_off());
        let insecure = exposure.opt_outs.iter().map(ToString::to_string).collect();
        let io = distribkv_env::backend::Backend::of_process().name().into();
        self.encode(&v1::ProblemsResponse { problems, peers_unprotected, io, insecure })
    }

    /// Reads the client URLs that the node lacks. The call that follows needs no quorum, so the wait is
    /// short.
    pub(super) async fn complete_urls(&self) {
        let now = self.scope.env().now();
        let due = now + URLS_WAIT_MAX.min(self.deadline.since(now) / 2);
        Box::pin(read_missing_urls(self.scope.store(), due)).await;
    }

    pub(super) async fn shards(&self, message: RawMessage) -> Result<Bytes, Status> {
        let (v1::ShardsRequest {}, _reserved) = message.decode()?;
        self.complete_urls().await;
        let shards = self.scope.store().identity().shards;
        let routing = self.scope.store().routing();
        let nodes = routing.nodes.into_iter();
        let response = v1::ShardsResponse {
            shards: routing.shards.iter().map(|route| answer::shard_info(route, shards)).collect(),
            nodes: nodes.map(|node| v1::NodeInfo { node_id: node.node.0, address: node.address }).collect(),
        };
        self.encode(&response)
    }

    pub(super) fn identify(&self, message: RawMessage) -> Result<Bytes, Status> {
        let (v1::IdentifyRequest {}, _reserved) = message.decode()?;
        let identity = self.scope.store().identity();
        let instance = self.scope.store().instance();
        let response = v1::IdentifyResponse {
            cluster_id: identity.cluster.0,
            instance: instance.map_or(0, |instance| instance.id),
            node_id: identity.node.0,
            is_public: instance.is_some_and(|instance| instance.is_public),
            keyspace_id: self.scope.tenant().map_or(0, |tenant| tenant.id),
            base_id: base_id(self.scope.store(), self.scope.keyspace().group()),
        };
        self.encode(&response)
    }
}
