//! Connects the edge of a core to its runner: an implementation of [`Store`].

use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use distribkv_base::ids::{ClusterId, CoreId, Instance, NodeId, Revision, ShardId};
use distribkv_base::input::address::parse_endpoints;
use distribkv_base::level::Level;
use distribkv_base::planted::{Planted, PlantedBug};
use distribkv_cluster::admission::Finalization;
use distribkv_cluster::hint::HintKind;
use distribkv_cluster::members::placement::Announcements;
use distribkv_cluster::members::placement::Duty;
use distribkv_cluster::members::{Binding, Catalog, Member};
use distribkv_cluster::place::etcd_group;
use distribkv_edge::members::{Members, described};
use distribkv_edge::store::{
    BackupSource, Identity, NodeAddress, PipelineOrder, Routing, Serving, ShardRoute, Status, Store,
};
use distribkv_edge::{SERVICES, is_etcd_service};
use distribkv_env::os::time::unix_time_ms;
use distribkv_env::stages::Stages;
use distribkv_env::{Env, Instant};
use distribkv_shard::fair_queue::Account;
use distribkv_shard::route::call::{Answered, Failure, Request};
use distribkv_shard::route::wait::Wake;
use distribkv_shard::{
    self as shard, Answering, BackupFacts, LaneStatus, ReplicaStatus, Runner, SnapshotAnswer, TableFailure,
    Wanted,
};

/// Facts about the node that its status and routing table contain, and that the runner does not know.
pub struct NodeFacts {
    pub cluster: ClusterId,
    pub node: NodeId,
    /// The number of shards of the cluster.
    pub shards: u32,
    /// The name of the profile that the node was started with.
    pub profile: String,
    /// The address of each founder, in the order of their ids. The runner knows the current members.
    pub addresses: Vec<String>,
    /// When the process started.
    pub started_at: Instant,
}

/// The store of one core.
#[derive(Clone)]
pub struct NodeStore<E: Env> {
    env: E,
    runner: Runner<E>,
    facts: Rc<NodeFacts>,
    members: Members,
    scratch_dir: Option<Rc<Path>>,
}

impl<E: Env> NodeStore<E> {
    /// The store of the core with this runner.
    #[must_use]
    pub fn new(env: E, runner: Runner<E>, facts: NodeFacts) -> Self {
        Self { env, runner, facts: Rc::new(facts), members: Members::default(), scratch_dir: None }
    }

    pub(super) fn with_members(self, members: Members) -> Self {
        Self { members, ..self }
    }

    pub(super) fn with_scratch_dir(self, dir: &Path) -> Self {
        Self { scratch_dir: Some(dir.into()), ..self }
    }

    fn has_leader(&self, group: ShardId) -> bool {
        !self.runner.is_draining() && self.runner.known(group).is_serving
    }

    fn serves_all(&self) -> bool {
        self.runner.required_groups().all(|group| self.serves(group))
    }

    /// The native API does not read the local replica of the etcd keyspace.
    fn serves_native_api(&self) -> bool {
        let etcd = etcd_group(self.facts.shards);
        let mut groups = self.runner.required_groups();
        groups.all(|group| if group == etcd { self.has_leader(group) } else { self.serves(group) })
    }
}

/// The host and port at which a member serves clients: its first client URL, or else its address for peers.
fn client_address(member: &Member) -> String {
    let mut urls = member.client_urls.iter().flatten();
    urls.find_map(|url| parse_endpoints(&[url]).ok()?.addresses.pop())
        .unwrap_or_else(|| member.started_address())
}

/// An ordered stream of calls to the runner.
pub struct NodePipeline<E: Env>(shard::Pipeline<E>);

impl<E: Env> PipelineOrder for NodePipeline<E> {
    fn submit(&self, number: u64, shard: ShardId, request: Request, deadline: Instant) {
        self.0.submit(number, shard, request, deadline);
    }

    fn submit_unordered(&self, number: u64, shard: ShardId, request: Request, deadline: Instant) {
        self.0.submit_unordered(number, shard, request, deadline);
    }

    fn poll_answer(&self, context: &mut Context<'_>) -> Poll<(u64, Result<Answered, Failure>)> {
        self.0.poll_answer(context)
    }
}

/// A backup of the whole cluster, made by this node.
pub struct NodeBackup<E: Env>(shard::Backup<E>);

impl<E: Env> BackupSource for NodeBackup<E> {
    async fn next(&mut self) -> Result<Option<Bytes>, TableFailure> {
        self.0.next().await
    }

    fn omit_groups(&mut self) {
        self.0.omit_groups();
    }
}

impl<E: Env> Store for NodeStore<E> {
    type Pipeline = NodePipeline<E>;
    type Answering = Answering;
    type Backup = NodeBackup<E>;

    fn call(&self, shard: ShardId, request: Request, deadline: Instant) -> Answering {
        self.runner.call(shard, request, deadline)
    }

    async fn wait_for_key(&self, shard: ShardId, key: Bytes, mod_revision: Revision) -> Wake {
        self.runner.wait_for_key(shard, key, mod_revision).await
    }

    fn pipeline(&self) -> NodePipeline<E> {
        NodePipeline(self.runner.pipeline())
    }

    fn identity(&self) -> Identity {
        Identity { cluster: self.facts.cluster, node: self.facts.node, shards: self.facts.shards }
    }

    fn routing(&self) -> Routing {
        let catalog = described(self, self.catalog());
        let started = || catalog.listed().filter(|member| catalog.has_started(member));
        let nodes = |shard, votes| {
            let arrives =
                |id| catalog.placement().is_some() && catalog.row(shard).arriving().any(|it| it == id);
            let holders = started().filter(|it| catalog.holds(shard, it.id));
            holders.filter(|it| (it.state.may_vote() && !arrives(it.id)) == votes).map(|it| it.id).collect()
        };
        let route = |(shard, known): (ShardId, shard::ShardLeader)| ShardRoute {
            shard,
            leader: known.leader,
            voters: nodes(shard, true),
            learners: nodes(shard, false),
        };
        let address = |member: &Member| NodeAddress { node: member.id, address: client_address(member) };
        Routing {
            shards: self.runner.directory().into_iter().take(self.facts.shards as usize).map(route).collect(),
            nodes: started().map(address).collect(),
        }
    }

    fn members(&self) -> Members {
        self.members.clone()
    }

    fn catalog(&self) -> Arc<Catalog> {
        self.runner.members()
    }

    fn offer_catalog(&self, catalog: Arc<Catalog>) {
        self.runner.offer_members(catalog);
    }

    fn send_catalog(&self, catalog: &Arc<Catalog>) {
        self.runner.send_members(catalog);
    }

    fn announced(&self) -> Announcements {
        self.runner.announced()
    }

    fn log_holds(&self) -> Option<shard::LogHolds> {
        self.runner.log_holds()
    }

    fn hold_logs(&self, holds: shard::LogHolds) {
        self.runner.hold_logs(holds);
    }

    fn admitted_directory(&self, node: NodeId) -> Option<Binding> {
        self.runner.admitted_directory(node)
    }

    fn instance(&self) -> Option<Instance> {
        self.runner.instance()
    }

    fn finalization(&self) -> Finalization {
        self.runner.finalization()
    }

    fn level(&self) -> Level {
        self.runner.level()
    }

    fn ping(&self, node: NodeId, number: u64) {
        self.runner.send_link_hint(node, HintKind::Ping(number));
    }

    fn is_finalized(&self) -> bool {
        self.runner.is_finalized()
    }

    fn awaits_instance(&self) -> bool {
        self.runner.awaits_instance() && !self.planted().is(PlantedBug::HeaderBeforeInstance)
    }

    fn awaits_first_leader(&self, group: ShardId) -> bool {
        self.runner.awaits_first_leader(group)
    }

    fn core_of(&self, group: ShardId) -> Option<CoreId> {
        Some(self.runner.core_of(group))
    }

    fn is_core_of(&self, group: ShardId) -> bool {
        self.runner.is_core_of(group)
    }

    fn serves(&self, group: ShardId) -> bool {
        self.has_leader(group) && !self.runner.is_lagging(group)
    }

    async fn group_status(&self, group: ShardId) -> Status {
        let shard::CoreStatus { replicas, lanes, .. } = self.runner.group_status(group).await;
        Status { groups: replicas, lanes, ..Status::default() }
    }

    fn scratch_dir(&self) -> Option<&Path> {
        self.scratch_dir.as_deref()
    }

    fn disk_watermark(&self) -> u64 {
        self.runner.disk_watermark()
    }

    fn planted(&self) -> Planted {
        self.runner.planted()
    }

    fn leader(&self, group: ShardId) -> shard::ShardLeader {
        self.runner.known(group)
    }

    async fn status(&self) -> Status {
        let cores = self.runner.status().await;
        let mut stages: Vec<_> = cores.iter().map(|core| (core.stages.core, *core.stages.tallies)).collect();
        let (replicas, lanes): (Vec<_>, Vec<_>) =
            cores.into_iter().map(|core| (core.replicas, core.lanes)).unzip();
        let mut replicas: Vec<ReplicaStatus> = replicas.into_iter().flatten().collect();
        let mut lanes: Vec<LaneStatus> = lanes.into_iter().flatten().collect();
        stages.sort_by_key(|(core, _)| *core);
        replicas.sort_by_key(|replica| replica.shard);
        lanes.sort_by_key(|lane| lane.lane);
        let is_hashed = |it: &ReplicaStatus| it.shard.0 < self.facts.shards;
        let groups = replicas.split_off(replicas.partition_point(is_hashed));
        Status {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            profile: self.facts.profile.clone(),
            uptime: self.env.now().since(self.facts.started_at),
            replicas,
            groups,
            lanes,
            stages,
        }
    }

    fn account(&self, group: ShardId) -> Option<Account> {
        Some(self.runner.account(group))
    }

    fn stages(&self) -> &Stages {
        self.runner.stages()
    }

    fn unix_time_ms(&self) -> u64 {
        unix_time_ms()
    }

    fn backup(&self) -> NodeBackup<E> {
        let made_ms = unix_time_ms();
        NodeBackup(self.runner.backup(BackupFacts { cluster: self.facts.cluster, made_ms }))
    }

    async fn snapshot(&self, shards: Vec<ShardId>, deadline: Instant) -> Result<(), TableFailure> {
        let timeout = deadline.since(self.env.now());
        // All shards are requested before the first answer is awaited, so that the cores write tables in
        // parallel. Remote and moving shards are skipped.
        let requested: Vec<_> = shards
            .into_iter()
            .filter(|shard| self.duty(*shard).is_required)
            .map(|shard| (shard, self.runner.ask_snapshot(shard, Wanted::Applied, timeout)))
            .collect();
        for (shard, answer) in requested {
            match answer.await {
                Some(SnapshotAnswer::Durable(_)) => {}
                Some(SnapshotAnswer::Behind | SnapshotAnswer::Making) => {
                    return Err(TableFailure::Making { shard });
                }
                Some(SnapshotAnswer::Unwritten(fault)) => {
                    return Err(TableFailure::Unwritten { shard, fault });
                }
                Some(SnapshotAnswer::Busy) | None => return Err(TableFailure::Busy { shard }),
            }
        }
        Ok(())
    }

    fn health(&self, service: &str) -> Option<Serving> {
        let serves = match service.strip_prefix("shard/") {
            Some(number) => {
                let shard = number.parse().ok().filter(|shard| *shard < self.facts.shards)?;
                self.serves(ShardId(shard))
            }
            None if service.is_empty() || is_etcd_service(service) => self.serves_all(),
            None if SERVICES.contains(&service) => self.serves_native_api(),
            None => return None,
        };
        Some(if serves { Serving::Yes } else { Serving::No })
    }

    fn duty(&self, group: ShardId) -> Duty {
        self.runner.duty(group)
    }

    fn lagging_replicas(&self) -> usize {
        self.runner.required_groups().filter(|group| self.runner.is_lagging(*group)).count()
    }

    fn health_names(&self) -> Vec<String> {
        let shards = (0..self.facts.shards).map(|shard| format!("shard/{shard}"));
        let services = SERVICES.iter().map(ToString::to_string);
        std::iter::once(String::new()).chain(services).chain(shards).collect()
    }

    fn health_version(&self) -> u64 {
        self.runner.directory_version()
    }

    async fn health_changed(&self, seen: u64) -> u64 {
        self.runner.directory_changed(seen).await
    }
}
