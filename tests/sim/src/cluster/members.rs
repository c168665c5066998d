//! The part of a simulated node in changes of members: its machine, its join and its controller.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use distribkv::host::exit::Exit;
use distribkv::host::node::NodeCore;
use distribkv::host::open::{NodeConfig, create_joined};
use distribkv_base::ids::{CoreId, NodeId};
use distribkv_edge::members::{CatalogStore, Controller, MemberError};
use distribkv_env::Env;
use distribkv_env::signal::{AnswerReceiver, answer};
use distribkv_log::metadata::identity;
use distribkv_log::metadata::mirrored_file::{self, MirroredKind};
use distribkv_shard::admission::Invitation;
use distribkv_shard::members::{Catalog, Change, Start};

use super::{Cluster, EdgeCore};
use crate::disk::Crash;
use crate::env::SimEnv;
use crate::observer::InvariantViolation;

/// The pause before a joiner asks the members again.
const ASK_AFTER: Duration = Duration::from_millis(100);

/// What a machine is used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    /// Its node has not been started yet.
    Spare,
    Member,
    /// It is destroyed, and its node is still a member.
    Dead,
    /// Its node is removed, and may still run.
    Removed,
    /// Its node is removed, and it is destroyed.
    Gone,
}

impl Cluster {
    #[must_use]
    pub fn presence(&self, node: NodeId) -> Presence {
        self.node(node).presence.get()
    }

    /// A machine that is destroyed loses power, and never starts again.
    pub fn set_presence(&self, node: NodeId, presence: Presence) {
        if matches!(presence, Presence::Dead | Presence::Gone) {
            self.crash(node, Crash::Power);
        }
        self.node(node).presence.set(presence);
    }

    /// The newest catalog that a running node has adopted.
    #[must_use]
    pub fn catalog(&self) -> Option<Arc<Catalog>> {
        self.inner
            .nodes
            .keys()
            .filter_map(|node| self.catalog_of(*node))
            .max_by_key(|catalog| catalog.revision)
    }

    /// The catalog of a node that is up.
    #[must_use]
    pub fn catalog_of(&self, node: NodeId) -> Option<Arc<Catalog>> {
        Some(self.node(node).cores.borrow().first()?.runner.members())
    }

    /// Whether each group has a replica that was last seen with a configuration in which a node has no vote.
    #[must_use]
    pub fn was_demoted_everywhere(&self, node: NodeId, catalog: &Catalog) -> bool {
        let mut observer = self.inner.observer.borrow_mut();
        observer.record_durable(&self.reports());
        observer.was_demoted_everywhere(node, catalog)
    }

    /// Makes a change through a node, as etcd's API does. Without a change it reads the current catalog. The
    /// result is `None` if the node stops before it answers.
    #[must_use]
    pub fn change_members(
        &self,
        at: EdgeCore,
        change: Option<Change>,
        timeout: Duration,
    ) -> AnswerReceiver<Result<Arc<Catalog>, MemberError>> {
        let (sender, receiver) = answer();
        let (Some((env, store)), Some(process)) = (self.store(at), self.process_of(at.node)) else {
            return receiver;
        };
        self.inner.world.spawn(process, async move {
            let catalogs = CatalogStore::new(&env, &store, env.now() + timeout);
            sender.send(match change {
                Some(change) => catalogs.complete(&change).await.map(|(_, catalog)| catalog),
                None => catalogs.current().await,
            });
        });
        receiver
    }

    pub(super) fn has_spares(&self) -> bool {
        self.inner.nodes.len() > self.inner.config.nodes as usize
    }

    pub(super) fn spawn_controller(&self, core: &NodeCore<SimEnv>) {
        let node = core.identity.node;
        if let Some((env, store)) =
            self.store(node.into()).filter(|_| self.has_spares() && core.core == CoreId(0))
        {
            let (address, directory) = (self.address(node), core.hello().peer_directory());
            let start = Start { name: None, address, client_urls: None, directory, port_offset: 0 };
            env.spawn(Controller { env: env.clone(), store, start }.run());
        }
    }

    /// Refuses a directory of another member than the settings name, as `kvserver` does, and reports a wrong
    /// decision. `kvserver` would run an accepted copy as the original.
    pub(super) fn check_owner(&self, node: NodeId) -> Result<(), Exit> {
        let owner_in = |bytes: &[u8]| Some(identity::decode(bytes, Path::new("")).ok()??.node);
        let owners = self.stored(node, MirroredKind::Identity, owner_in);
        let stored = self.stored(node, MirroredKind::Members, Catalog::decode).into_iter().map(Arc::new);
        let newest = stored.chain(self.catalog()).max_by_key(|catalog| catalog.revision);
        let (Some(&owner), Some(catalog)) = (owners.first(), newest) else { return Ok(()) };
        let Some(other) = catalog.other_member(owner, Some(&format!("node-{node}")), &self.address(node))
        else {
            if owner != node && catalog.member(node).is_some() && !catalog.has_removed(owner) {
                self.report(InvariantViolation::CopyAccepted { node, owner });
            }
            return Ok(());
        };
        let text = format!("the settings are those of member {}, the directory is of {owner}", other.id);
        if owner == node && !catalog.has_removed(node) {
            self.report(InvariantViolation::IntactNodeRefused { node, text: text.clone() });
        }
        Err(Exit::Message { code: 15, text })
    }

    /// The readable copies of a file in the directory of a node.
    fn stored<T>(&self, node: NodeId, kind: MirroredKind, decode: fn(&[u8]) -> Option<T>) -> Vec<T> {
        let read = |name| {
            let bytes = self.machine(node).disk().contents(&self.data_dir(node).join(name))?;
            decode(mirrored_file::decode(&bytes, kind)?.payload)
        };
        kind.names().into_iter().filter_map(read).collect()
    }

    /// Creates an empty directory from an invitation, as `--join` does. A founder also starts with `--peers`,
    /// unless it has founded the cluster alone.
    pub(super) async fn join(&self, env: &SimEnv, config: &NodeConfig) -> Result<(), Exit> {
        let (node, founders) = (NodeId(config.settings.node.id), self.inner.config.nodes);
        let has = |name: &&str| self.machine(node).disk().contents(&self.data_dir(node).join(name)).is_some();
        if !self.has_spares() || MirroredKind::Identity.names().iter().any(has) {
            return Ok(());
        }
        let is_replaced = self.node(node).disk.get() > 0;
        let is_activated = self.catalog().is_some_and(|catalog| catalog.is_activated());
        let must_join = node.0 > founders || (is_replaced && founders == 1);
        if !(must_join || (is_replaced && is_activated && env.random().is_multiple_of(2))) {
            return Ok(());
        }
        loop {
            let Some(invitation) = self.invitation().filter(|it| it.catalog.is_activated()) else {
                env.sleep(ASK_AFTER).await;
                continue;
            };
            match invitation.catalog.member(node) {
                Some(_) if config.recovery.is_none() && invitation.has_started(node) => {
                    return Err(Exit::Message { code: 20, text: "the member has another directory".into() });
                }
                Some(_) => return create_joined(env, config, &invitation).await,
                None => env.sleep(ASK_AFTER).await,
            }
        }
    }

    fn invitation(&self) -> Option<Invitation> {
        let of = |node: &super::Node| {
            let core = node.cores.borrow().first()?.clone();
            let invitation =
                node.config.borrow().as_ref()?.invitation(&core.identity, &core.runner.members());
            Invitation::decode(&invitation.encode())
        };
        self.inner.nodes.values().filter_map(of).max_by_key(|invitation| invitation.catalog.revision)
    }
}
