//! The interface between the gRPC server and the shards.
//!
//! The edge converts messages to [`Request`]s, and [`Answered`] back to messages. The implementation of
//! [`Store`] finds the shard's leader and delivers the request. Tests use a map in memory.
//!
//! Requirements for an implementation:
//! - `call` and `submit` answer by their deadline. A failure states correctly whether the outcome is known.
//! - Dropping the future of an answer does not withdraw a proposal.
//! - All queues are bounded. If one is full, the call fails with
//!   [`Overloaded`](distribkv_shard::route::call::FailureKind::Overloaded).

use std::future::Future;
use std::path::Path;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::{ClusterId, CoreId, Instance, NodeId, Revision, ShardId};
use distribkv_base::level::Level;
use distribkv_base::planted::Planted;
use distribkv_cluster::config::Cluster;
use distribkv_cluster::members::placement::{Announcements, Duty, Vote};
use distribkv_cluster::members::{Binding, Catalog};
use distribkv_cluster::place::{etcd_group, system_group};
use distribkv_env::Instant;
use distribkv_env::stages::{Stages, Tallies};
use distribkv_shard::fair_queue::Account;
use distribkv_shard::route::call::{Answered, Consistency, Failure, Request, Witnessed};
use distribkv_shard::route::wait::Wake;
use distribkv_shard::{Finalization, LaneStatus, LogHolds, ReplicaStatus, ShardLeader, TableFailure};

use super::published::Members;

/// The shards, as the edge of one core sees them. Cloning is cheap: it is a handle.
#[allow(async_fn_in_trait, reason = "each core has one thread, so its futures need not be Send")]
pub trait Store: Clone + 'static {
    /// The future of an answer.
    type Answering: Future<Output = Result<Answered, Failure>> + Unpin + 'static;
    /// The requests of one Pipeline stream.
    type Pipeline: PipelineOrder;
    /// A running backup.
    type Backup: BackupSource;

    /// If false, an edge offers only health and reflection, and its other services are not compiled.
    #[doc(hidden)]
    const HAS_DATA: bool = true;

    /// Sends a request to a shard, wherever its leader is.
    fn call(&self, shard: ShardId, request: Request, deadline: Instant) -> Self::Answering;
    /// Waits until the mod revision of a key may differ from this one. The caller then reads the key.
    #[doc(hidden)]
    async fn wait_for_key(&self, _shard: ShardId, _key: Bytes, _mod_revision: Revision) -> Wake {
        Wake::Lost
    }
    /// Creates the state of a new Pipeline stream.
    fn pipeline(&self) -> Self::Pipeline;
    /// The cluster, this node, and the number of shards.
    fn identity(&self) -> Identity;
    /// The routing table, as this node knows it.
    fn routing(&self) -> Routing;
    /// The names and URLs of the nodes.
    #[doc(hidden)]
    fn members(&self) -> Members {
        Members::default()
    }
    /// The catalog of members that the node has adopted. [`Store::health_changed`] signals a change.
    #[doc(hidden)]
    fn catalog(&self) -> Arc<Catalog> {
        let peers = self.routing().nodes.into_iter().map(|node| node.address).collect();
        Arc::new(Catalog::founding(self.identity().cluster, &Cluster { peers, ..Cluster::default() }))
    }
    /// Asks the node to adopt a committed catalog, if it is newer.
    #[doc(hidden)]
    fn offer_catalog(&self, _catalog: Arc<Catalog>) {}
    /// Sends a catalog that this node has committed to the other nodes.
    #[doc(hidden)]
    fn send_catalog(&self, _catalog: &Arc<Catalog>) {}

    /// The announcements of the nodes that are present, including this one.
    #[doc(hidden)]
    fn announced(&self) -> Announcements {
        Announcements::new()
    }

    /// The entries that the node keeps for archivers. `None`: it has no logs.
    #[doc(hidden)]
    fn log_holds(&self) -> Option<LogHolds> {
        None
    }

    #[doc(hidden)]
    fn hold_logs(&self, _holds: LogHolds) {}

    /// The data directory with which a node was last admitted.
    #[doc(hidden)]
    fn admitted_directory(&self, _node: NodeId) -> Option<Binding> {
        None
    }

    /// The instance of the cluster, if the node knows it.
    #[doc(hidden)]
    fn instance(&self) -> Option<Instance> {
        None
    }

    #[doc(hidden)]
    fn finalization(&self) -> Finalization {
        Finalization::default()
    }

    /// The level to which the node is finalized.
    #[doc(hidden)]
    fn level(&self) -> Level {
        self.is_finalized().into()
    }

    /// Sends a ping to a member. [`Finalization::has_answered`] shows its answer.
    #[doc(hidden)]
    fn ping(&self, _node: NodeId, _number: u64) {}

    /// Whether the store may get batches.
    #[doc(hidden)]
    fn is_finalized(&self) -> bool {
        false
    }

    /// Whether the ids in etcd's headers may depend on an instance that the node does not know yet.
    #[doc(hidden)]
    fn awaits_instance(&self) -> bool {
        false
    }

    /// Whether the node has known no leader of a group since its start.
    #[doc(hidden)]
    fn awaits_first_leader(&self, _group: ShardId) -> bool {
        false
    }

    /// The core that the replica of a group belongs on. `None`: the store has no cores.
    #[doc(hidden)]
    fn core_of(&self, _group: ShardId) -> Option<CoreId> {
        None
    }

    /// Whether the replica of a group belongs on this core.
    #[doc(hidden)]
    fn is_core_of(&self, _group: ShardId) -> bool {
        true
    }

    /// Whether a group has a leader, and its local replica keeps up.
    #[doc(hidden)]
    fn serves(&self, group: ShardId) -> bool {
        self.leader(group).is_serving
    }

    /// A directory for temporary files, on the disk of the data.
    #[doc(hidden)]
    fn scratch_dir(&self) -> Option<&Path> {
        None
    }

    /// The free space below which the node refuses writes.
    #[doc(hidden)]
    fn disk_watermark(&self) -> u64 {
        0
    }

    /// The account of a keyspace on this core. `None`: the store does not share its core.
    #[doc(hidden)]
    fn account(&self, _group: ShardId) -> Option<Account> {
        None
    }

    /// The deliberate bug.
    #[doc(hidden)]
    fn planted(&self) -> Planted {
        Planted::NONE
    }
    /// The leader of a shard or of an additional group, as this node knows it. A store without Raft has none.
    fn leader(&self, _group: ShardId) -> ShardLeader {
        ShardLeader::default()
    }

    /// Whether a node has minor version 3 of the link protocol, as every member does.
    #[doc(hidden)]
    #[deprecated(note = "it is always true")]
    fn knows_minor_3(&self, _node: NodeId) -> bool {
        true
    }

    /// The state of this node.
    async fn status(&self) -> Status;
    /// Like [`Self::status`], but it needs only the replica and the lane of one keyspace.
    #[doc(hidden)]
    async fn group_status(&self, _group: ShardId) -> Status {
        self.status().await
    }

    /// The counters of request processing times.
    fn stages(&self) -> &Stages;

    /// The wall clock in milliseconds since 1970. 0: unknown.
    #[doc(hidden)]
    fn unix_time_ms(&self) -> u64 {
        0
    }

    /// Starts a backup of every shard.
    fn backup(&self) -> Self::Backup;
    /// Waits until durable tables of these shards include everything that this node had applied at the time
    /// of the call.
    async fn snapshot(&self, shards: Vec<ShardId>, deadline: Instant) -> Result<(), TableFailure>;

    /// The health of a service: "" for the whole node, the full name of a service, or `shard/<id>`. `None`:
    /// the service is unknown.
    fn health(&self, service: &str) -> Option<Serving>;
    /// What the cluster expects of this node in a group.
    #[doc(hidden)]
    fn duty(&self, _group: ShardId) -> Duty {
        Duty { is_required: true, vote: Vote::Expected }
    }

    /// The number of local replicas that fail `health`, because they are too far behind to serve clients.
    #[doc(hidden)]
    fn lagging_replicas(&self) -> usize {
        0
    }

    /// All names that `health` accepts.
    fn health_names(&self) -> Vec<String>;
    /// A version that increases whenever a result of `health` may have changed.
    fn health_version(&self) -> u64;
    /// Waits until `health_version` differs from `seen`, and returns it. Any number of tasks may wait at
    /// once.
    async fn health_changed(&self, seen: u64) -> u64;
}

/// Calls the system group. A follower is the witness of its own linearizable read, which saves a round trip.
pub(crate) async fn call_system_group(
    store: &impl Store,
    mut request: Request,
    deadline: Instant,
) -> Result<Answered, Failure> {
    let (group, own) = (store.identity().system_group(), store.identity().node);
    if let Request::Query { query, consistency: Consistency::Linearizable } = &request
        && store.is_finalized()
        && store.leader(group).leader.is_some_and(|leader| leader != own)
        && let Ok(witness) = store.call(group, Request::Witnessed(Witnessed::Term), deadline).await
    {
        request = Request::Witnessed(Witnessed::Read(witness.term, query.clone()));
    }
    store.call(group, request, deadline).await
}

/// The requests of one Pipeline stream. Requests to the same shard take effect in the order of submission,
/// including reads. If one is refused, the following ones on that shard are not applied before the refusal
/// is returned.
pub trait PipelineOrder: 'static {
    /// Sends a request to a shard. This call determines its place in the order. `number` identifies the
    /// answer.
    fn submit(&self, number: u64, shard: ShardId, request: Request, deadline: Instant);
    /// Like [`Self::submit`], for a request that needs no place in the order.
    #[doc(hidden)]
    fn submit_unordered(&self, number: u64, shard: ShardId, request: Request, deadline: Instant) {
        self.submit(number, shard, request, deadline);
    }
    /// Returns the next available answer and its number, in any order.
    fn poll_answer(&self, context: &mut Context<'_>) -> Poll<(u64, Result<Answered, Failure>)>;
}

/// A running backup, which produces one file.
#[allow(async_fn_in_trait, reason = "each core has one thread, so its futures need not be Send")]
pub trait BackupSource: 'static {
    /// Returns the next bytes: a few hundred KiB or a single entry. An empty chunk means that the backup is
    /// still in progress. `None`: the file is complete.
    async fn next(&mut self) -> Result<Option<Bytes>, TableFailure>;

    /// Limits the backup to the hashed shards, before its first chunk.
    #[doc(hidden)]
    fn omit_groups(&mut self) {}
}

/// The cluster, the answering node, and the number of shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    pub cluster: ClusterId,
    /// The answering node.
    pub node: NodeId,
    /// The number of hashed shards.
    pub shards: u32,
}

impl Identity {
    /// The Raft group of the etcd keyspace.
    pub(crate) fn etcd_group(&self) -> ShardId {
        etcd_group(self.shards)
    }

    /// The Raft group of users, roles and members.
    pub(crate) fn system_group(&self) -> ShardId {
        system_group(self.shards)
    }
}

/// The routing table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Routing {
    /// The shards, in order.
    pub shards: Vec<ShardRoute>,
    /// The nodes, in order.
    pub nodes: Vec<NodeAddress>,
}

/// The nodes of one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardRoute {
    pub shard: ShardId,
    /// The leader, if known.
    pub leader: Option<NodeId>,
    pub voters: Vec<NodeId>,
    /// The replicas without a vote.
    pub learners: Vec<NodeId>,
}

/// The address of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeAddress {
    pub node: NodeId,
    /// Host and port for clients.
    pub address: String,
}

/// The state of a node.
#[derive(Clone, Debug, Default)]
pub struct Status {
    /// The program version.
    pub version: String,
    /// The name of its settings profile.
    pub profile: String,
    /// The time since it started.
    pub uptime: Duration,
    /// The replicas of the hashed shards, in order.
    pub replicas: Vec<ReplicaStatus>,
    /// The replicas of the etcd keyspace and of the system group, and then those of created keyspaces.
    pub groups: Vec<ReplicaStatus>,
    /// The lanes, in order.
    pub lanes: Vec<LaneStatus>,
    /// The request processing times of each core, in order.
    pub stages: Vec<(CoreId, Tallies)>,
}

/// The health of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Serving {
    /// The service is available.
    Yes,
    /// The service is not available at the moment.
    No,
}
