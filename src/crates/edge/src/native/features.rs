//! `Cluster/Features` and `Maintenance/Finalize`: the end of an upgrade.

use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::NodeId;
use distribkv_client::wire::v1;
use distribkv_env::{Env, Instant};
use distribkv_shard::route::call::Request;
use distribkv_shard::{Finalization, MemberVersion};
use distribkv_state::kv::{Command, Previous, Write};

use super::UnaryCall;
use crate::grpc::{Code, RawMessage, Status};
use crate::keyspace::Store;
use crate::scope::Scope;

/// The features that need a finalized cluster.
const FEATURES: [&str; 1] = ["shard-batches"];
/// The longest wait for a new cluster, for the links of a restarted member, or for the marks of the members.
const WAIT_MAX: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

fn end_of_wait(now: Instant, deadline: Instant) -> Instant {
    now + WAIT_MAX.min(deadline.since(now) / 3)
}

/// Whether the node is finalized. A new cluster gets a moment for that.
pub(super) async fn is_finalized<E: Env, S: Store>(scope: &Scope<E, S>, deadline: Instant) -> bool {
    let (env, store) = (scope.env(), scope.store());
    store.is_finalized() || store.finalization().settled(env, end_of_wait(env.now(), deadline)).await
}

impl<E: Env, S: Store> UnaryCall<'_, E, S> {
    pub(super) async fn features(&self, message: RawMessage) -> Result<Bytes, Status> {
        let (v1::FeaturesRequest {}, _reserved) = message.decode()?;
        self.encode(&self.describe_features())
    }

    pub(super) async fn finalize(&self, message: RawMessage) -> Result<Bytes, Status> {
        let (v1::FinalizeRequest {}, _reserved) = message.decode()?;
        self.require_operator().await?;
        if !self.scope.store().is_finalized() {
            self.write_record().await?;
            let finalization = self.scope.store().finalization();
            finalization.request();
            if !finalization.settled(self.scope.env(), self.deadline).await {
                return Err(Status::deadline_exceeded());
            }
        }
        // A member that misses this is finalized by its next link.
        self.wait_while_any_is(MemberVersion::Ready).await;
        self.encode(&self.describe_features())
    }

    async fn write_record(&self) -> Result<(), Status> {
        // This node may have missed a new member.
        let catalog = self.catalogs().current().await.map_err(|error| {
            Status::new(Code::Unavailable, v1::Reason::NoLeader, format!("cannot read the members: {error}"))
        })?;
        self.catalogs().wait_until_adopted(&catalog).await;
        self.wait_while_any_is(MemberVersion::Unreachable).await;
        let obstacles = self.describe_features().obstacles.join(", ");
        if !obstacles.is_empty() {
            let text =
                format!("cannot finalize: {obstacles}; start each member with this version, or remove it");
            return Err(Status::new(Code::FailedPrecondition, v1::Reason::Unspecified, text));
        }
        let identity = self.scope.store().identity();
        let key = Finalization::key(identity.cluster).into();
        let write =
            Write::Put { key, value: Bytes::new(), if_mod_revision: None, return_previous: Previous::Omit };
        let request = Request::Command(Command::Write { id: None, write });
        let written = self.scope.store().call(identity.system_group(), request, self.deadline).await;
        written.map(drop).map_err(|failure| Status::of_failure(&failure))
    }

    async fn wait_while_any_is(&self, version: MemberVersion) {
        let until = end_of_wait(self.scope.env().now(), self.deadline);
        while self.versions().iter().any(|(_, it)| *it == version) && self.scope.env().now() < until {
            self.scope.env().sleep(POLL_INTERVAL).await;
        }
    }

    fn versions(&self) -> Vec<(NodeId, MemberVersion)> {
        let store = self.scope.store();
        store.finalization().members(&store.catalog(), store.identity().node)
    }

    fn describe_features(&self) -> v1::FeaturesResponse {
        let features = FEATURES.map(String::from).into();
        if self.scope.store().is_finalized() {
            return v1::FeaturesResponse { enabled: features, ..Default::default() };
        }
        let obstacles = self
            .versions()
            .into_iter()
            .filter_map(|(node, it)| Some(format!("member {node} {}", it.obstacle()?)));
        v1::FeaturesResponse { enabled: Vec::new(), pending: features, obstacles: obstacles.collect() }
    }
}
