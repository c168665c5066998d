//! The part of a simulated node in changes of members: its machine, its join and its controller.

use std::sync::Arc;
use std::time::Duration;

use distribkv::host::exit::Exit;
use distribkv::host::node::NodeCore;
use distribkv::host::open::{NodeConfig, create_joined};
use distribkv_base::ids::{CoreId, NodeId};
use distribkv_edge::members::{CatalogStore, Controller, MemberError};
use distribkv_env::Env;
use distribkv_env::signal::{AnswerReceiver, answer};
use distribkv_log::metadata::mirrored_file::MirroredKind;
use distribkv_shard::admission::Invitation;
use distribkv_shard::members::{Catalog, Change, Start};

use super::{Cluster, EdgeCore};
use crate::disk::Crash;
use crate::env::SimEnv;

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
        let of = |node: &super::Node| Some(node.cores.borrow().first()?.runner.members());
        self.inner.nodes.values().filter_map(of).max_by_key(|catalog| catalog.revision)
    }

    /// Whether each group has a replica that was last seen with a configuration in which a node has no vote.
    #[must_use]
    pub fn was_demoted_everywhere(&self, node: NodeId) -> bool {
        let mut observer = self.inner.observer.borrow_mut();
        observer.record_durable(&self.reports());
        observer.was_demoted_everywhere(node)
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
        let (Some((env, store)), Some(process)) = (self.store(at), self.inner.world.process_of(at.node))
        else {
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
            let (address, directory) = (format!("node-{node}:1"), core.hello().peer_directory());
            let start = Start { name: None, address, client_urls: None, directory };
            env.spawn(Controller { env: env.clone(), store, start }.run());
        }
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
                Some(own) if config.recovery.is_none() && invitation.catalog.has_started(own) => {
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
