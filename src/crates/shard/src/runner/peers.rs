//! The runner's view of the other nodes: it passes the adopted catalog to its replicas, and collects the
//! newer ones that arrive.

use std::sync::Arc;

use distribkv_base::ids::{DirectoryId, Instance, NodeId, ShardId};
use distribkv_base::level::Level;
use distribkv_base::planted::{Planted, PlantedBug};
use distribkv_cluster::admission::{
    Finalization, Greeting, Hello, Introduction, NodeInstance, RecordedStarts, Rejection,
};
use distribkv_cluster::hint::{Hint, HintKind};
use distribkv_cluster::members::placement::{Announcements, Duty};
use distribkv_cluster::members::{Binding, Catalog, Member};
use distribkv_env::Env;
use distribkv_env::signal::Signal;

use super::Runner;
use super::core::{Core, LOG_TARGET};
use super::event::Event;
use crate::route::call::{Failure, FailureKind};
use crate::route::parcel::{Parcel, Reply};
use crate::runner_config::Config;

/// On core 0: the newest catalog that waits for its adoption.
#[derive(Default)]
pub(super) struct Offers {
    newest: Option<Arc<Catalog>>,
    arrived: Signal,
    /// On any core: whether a catalog that was not accepted has been logged.
    has_warned: bool,
    /// On any core: identifies the catalogs of this cluster.
    pub(super) recorded: RecordedStarts,
}

impl Offers {
    pub(super) fn add(&mut self, offered: Arc<Catalog>, config: &Config) {
        let adopted = config.members.get();
        let is_believed = config.planted.is(PlantedBug::OutdatedCatalogDeletes) && *adopted != *offered;
        let is_newest = self.newest.as_ref().is_none_or(|newest| newest.is_replaced_by(&offered));
        if (adopted.is_replaced_by(&offered) || is_believed) && is_newest {
            self.newest = Some(offered);
            self.arrived.raise();
        }
    }
}

/// Returns the duty of this node in each group, by the catalog that is adopted now.
pub(super) fn duties<E: Env>(core: &Core<E>) -> impl Fn(ShardId) -> Duty + use<E> {
    let (catalog, node) = (core.config.members.get(), core.config.node());
    let directory = core.identity.as_ref().map_or(DirectoryId(0), |identity| identity.directory);
    move |group| catalog.duty(group, node, directory)
}

#[doc(hidden)]
impl<E: Env> Runner<E> {
    /// The adopted catalog. A change increases [`Self::directory_version`].
    #[must_use]
    pub fn members(&self) -> Arc<Catalog> {
        self.core.borrow().config.members.get()
    }

    /// The deliberate bug.
    #[must_use]
    pub fn planted(&self) -> Planted {
        self.core.borrow().config.planted
    }

    /// The node of this runner.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.core.borrow().config.node()
    }

    /// Asks the node to adopt a committed catalog, if it is newer. The offer is lost if a queue is full.
    pub fn offer_members(&self, catalog: Arc<Catalog>) {
        if self.members().is_replaced_by(&catalog) {
            self.deliver(Parcel::Members(catalog));
        }
    }

    /// Shares the records of admission with this core.
    pub fn set_recorded(&self, recorded: RecordedStarts) {
        let mut core = self.core.borrow_mut();
        core.announcer.board = recorded.board.clone();
        core.offers.recorded = recorded;
    }

    /// Sets the zone that the node announces.
    pub fn set_zone(&self, zone: &str) {
        self.core.borrow_mut().announcer.zone = zone.into();
    }

    /// The announcements of the nodes that are present. Empty below [`Level::PLACEMENT`].
    #[must_use]
    pub fn announced(&self) -> Announcements {
        self.core.borrow().announcer.board.lock().announced.clone()
    }

    /// Raised when a replica of this core has the record of a mirror.
    #[doc(hidden)]
    #[must_use]
    pub fn mirror_found(&self) -> Signal {
        self.core.borrow().shards.mirror_found.clone()
    }

    /// The data directory with which a node was last admitted.
    #[must_use]
    pub fn admitted_directory(&self, node: NodeId) -> Option<Binding> {
        self.core.borrow().offers.recorded.directory_of(node)
    }

    /// The instance of the cluster, if the node knows it.
    #[must_use]
    pub fn instance(&self) -> Option<Instance> {
        self.core.borrow().offers.recorded.instance().published()
    }

    /// See [`NodeInstance::is_awaited`].
    #[must_use]
    pub fn awaits_instance(&self) -> bool {
        self.core.borrow().offers.recorded.instance().is_awaited()
    }

    /// The node's knowledge of the instance, for handshakes.
    #[must_use]
    pub fn node_instance(&self) -> NodeInstance {
        self.core.borrow().offers.recorded.instance().clone()
    }

    #[must_use]
    pub fn finalization(&self) -> Finalization {
        self.core.borrow().offers.recorded.finalization().clone()
    }

    /// Like [`Finalization::level`], without a write to memory that all cores share.
    #[must_use]
    pub fn level(&self) -> Level {
        self.core.borrow().offers.recorded.finalization().level()
    }

    /// Whether the node may use shard batches.
    #[must_use]
    pub fn is_finalized(&self) -> bool {
        self.level() >= Level::SHARD_BATCHES
    }

    /// A hint that concerns no group, and that the receiving link handles.
    #[must_use]
    pub fn link_hint(&self, kind: HintKind) -> Parcel {
        Parcel::Hint(Hint { shard: ShardId(0), from: self.node(), kind })
    }

    /// Sends such a hint. It is lost if the queue of the link is full.
    pub fn send_link_hint(&self, to: NodeId, kind: HintKind) {
        let parcel = self.link_hint(kind);
        self.core.borrow_mut().routes.try_link(to, parcel);
        self.outgoing.raise();
    }

    /// The parcel that announces the level of this finalized node.
    #[must_use]
    pub fn finalized_hint(&self) -> Parcel {
        self.link_hint(HintKind::Finalized(self.level()))
    }

    /// Sends that parcel to all members, because idle links would send it only with their next frame.
    pub fn announce_finalized(&self) {
        self.send_to_all(self.members().members.iter(), &self.finalized_hint());
    }

    /// Whether the node with this introduction is known to be of this cluster.
    #[must_use]
    pub fn is_peer(&self, node: Option<Introduction>) -> bool {
        node.is_some_and(|node| self.core.borrow().offers.recorded.is_peer(node))
    }

    /// Offers the catalog in the verdict of the node with this introduction.
    pub fn offer_members_of(&self, node: Option<Introduction>, catalog: Arc<Catalog>) {
        if self.is_peer(node) {
            self.offer_members(catalog);
        } else if self.node_instance().conflict(node).is_none() {
            self.offer_unverified_members(catalog);
        }
    }

    /// Like [`Self::offer_members`], for a catalog that may be from another cluster with the same id.
    pub fn offer_unverified_members(&self, catalog: Arc<Catalog>) {
        let is_recognized = self.core.borrow().offers.recorded.directories.recognizes(&catalog);
        if is_recognized || self.planted().is(PlantedBug::StrayCatalogAdopted) {
            self.offer_members(catalog);
        } else if catalog.named_directories().next().is_some() {
            self.report_stray(&catalog);
        }
    }

    fn report_stray(&self, catalog: &Catalog) {
        if !self.members().is_replaced_by(catalog)
            || std::mem::replace(&mut self.core.borrow_mut().offers.has_warned, true)
        {
            return;
        }
        let members: Vec<_> = catalog.listed().map(Member::address).collect();
        let advice = match catalog.has_removed(self.node()) {
            true => "run `kvctl member add`, and start it with --join",
            false => "and recover it (tuning/recovery/lost-node.md)",
        };
        tracing::error!(
            target: LOG_TARGET, ?members,
            "another node has members that were founded with the settings of this one, but this one serves a \
             cluster of its own. If the other node is a leftover, stop it. If this node has missed changes \
             of members, restart it with --join. If it has lost its data directory, stop it, move the new \
             one away, {advice}"
        );
    }

    /// Offers the catalog of a greeting. Returns the reason to refuse its hello without asking admission.
    #[must_use]
    pub fn greet(&self, hello: &Hello, greeting: Option<Greeting>) -> Option<Rejection> {
        self.greet_introduced(hello, greeting, None)
    }

    /// Like [`Self::greet`], with the introduction of the sender.
    #[must_use]
    pub fn greet_introduced(
        &self,
        hello: &Hello,
        greeting: Option<Greeting>,
        sender: Option<Introduction>,
    ) -> Option<Rejection> {
        // Admission refuses a node that is too old, so its catalog does not count.
        if !hello.is_supported() {
            return None;
        }
        if self.planted().is(PlantedBug::InstanceTakenFromStray) {
            self.node_instance().linked(sender);
        }
        // Admission has the better reason for another cluster id.
        if hello.cluster == self.members().cluster()
            && let Some(conflict) = self.node_instance().conflict(sender)
        {
            if let Some(greeting) = greeting.filter(|it| it.to == self.node()) {
                self.report_stray(&greeting.catalog);
            }
            // A majority of copies from before the instance may have drawn another one.
            return self.core.borrow().offers.recorded.check_descent(hello).or(Some(conflict));
        }
        let rejection = Greeting::check(greeting.as_ref(), hello, self.node(), &self.members());
        let Some(Greeting { catalog, .. }) = greeting.filter(|it| it.to == self.node()) else {
            return rejection;
        };
        // A single node needs no TLS for peers, so it believes only its own system group.
        let own = self.members();
        let is_of_peer = self.core.borrow().offers.recorded.directories.contains(hello.directory);
        if !own.is_activated() && own.members.len() == 1 {
            self.report_stray(&catalog);
        } else if own.keyspaces().are_enabled() && own.members.len() == 1 {
            return rejection;
        } else if is_of_peer {
            self.offer_members(catalog);
        } else {
            self.offer_members_of(sender, catalog);
        }
        rejection
    }

    /// Core 0: waits for a catalog that is newer than the adopted one. Only one task may wait.
    pub async fn offered_members(&self) -> Arc<Catalog> {
        let arrived = self.core.borrow().offers.arrived.clone();
        loop {
            if let Some(catalog) = self.core.borrow_mut().offers.newest.take() {
                return catalog;
            }
            arrived.wait().await;
        }
    }

    /// Puts a catalog into effect that the node has stored.
    pub fn set_members(&self, catalog: &Catalog) {
        let mut core = self.core.borrow_mut();
        core.routes.note_members(catalog);
        core.windows.retain(|node| catalog.node(node).is_some());
        let before = core.config.members.get();
        let groups: Vec<_> = core.shards.iter_mut().map(|(group, _)| group).collect();
        for group in groups {
            if catalog.target_of(group) != before.target_of(group)
                && let Some(replica) = core.shards.change(group)
            {
                replica.set_target(catalog);
            }
        }
        // A copy of its own keeps the count of references off the other cores.
        core.config.members.set(Arc::new(catalog.clone()));
        core.is_part_outdated = true;
        if before.placement().is_none() && catalog.placement().is_some() {
            core.enter(Event::Announced);
        }
        drop(core);
        self.follow_catalog();
        self.wake.raise();
    }

    /// Sends a committed catalog to the other nodes in it. With placement, only to those that may lack it.
    pub fn send_members(&self, catalog: &Arc<Catalog>) {
        let announced = if catalog.placement().is_some() { self.announced() } else { Announcements::new() };
        let may_lack =
            |member: &&Member| announced.get(&member.id).is_none_or(|it| it.adopted < catalog.revision);
        self.send_to_all(catalog.members.iter().filter(may_lack), &Parcel::Members(Arc::clone(catalog)));
    }

    fn send_to_all<'a>(&self, members: impl Iterator<Item = &'a Member>, parcel: &Parcel) {
        let mut core = self.core.borrow_mut();
        let own = core.config.node();
        for member in members.filter(|member| member.id != own) {
            core.routes.try_link(member.id, parcel.clone());
        }
        self.outgoing.raise();
    }

    /// Drops the parcels for a node without a link. Calls fail with NOT_PROPOSED, because they were never
    /// sent.
    pub fn drop_link(&self, node: NodeId) {
        for parcel in self.take_link(node) {
            if let Parcel::Call(call) = parcel {
                let outcome = Err(Failure::of(FailureKind::NotProposed));
                self.deliver(Parcel::Reply(Reply { id: call.id, outcome }));
            }
        }
    }
}

impl<E: Env> Runner<E> {
    /// The groups that need a leader for this node to be ready and healthy: the system group, the etcd
    /// keyspace, and the shards that stay on this node.
    pub fn required_groups(&self) -> impl Iterator<Item = ShardId> + use<E> {
        let core = self.core.borrow();
        let duty = duties(&core);
        (0..core.config.layout.groups()).map(ShardId).filter(move |group| duty(*group).is_required)
    }

    /// What the adopted catalog expects of this node in a group.
    #[doc(hidden)]
    #[must_use]
    pub fn duty(&self, group: ShardId) -> Duty {
        duties(&self.core.borrow())(group)
    }

    /// The id of a replica of this core. It changes if the replica loses entries.
    #[doc(hidden)]
    #[must_use]
    pub fn replica_id(&self, group: ShardId) -> Option<u64> {
        self.core.borrow().shards.get(group).map(|replica| replica.id().0)
    }

    /// Whether a parcel is for an additional group.
    #[must_use]
    pub fn is_for_additional_group(&self, parcel: &Parcel) -> bool {
        parcel.group().is_some_and(|group| group.0 >= self.core.borrow().config.layout.shards)
    }
}

/// Released methods without an effect.
#[doc(hidden)]
#[deprecated(note = "all admitted nodes have the same features")]
impl<E: Env> Runner<E> {
    pub fn note_peer_version(&self, _node: NodeId, _is_upgraded: bool) -> bool {
        false
    }

    pub fn note_minor(&self, _node: NodeId, _minor: u16) -> bool {
        false
    }

    pub fn note_link(&self, _node: NodeId, _is_up: bool) {}

    pub fn knows_minor_3(&self, _node: NodeId) -> bool {
        true
    }

    pub fn awaits_upgrade(&self, _group: ShardId) -> impl Future<Output = bool> {
        std::future::ready(false)
    }
}
