//! The created keyspaces of a simulated cluster: their administration, their replicas and their files.

use std::cell::RefMut;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use distribkv_base::ids::{NodeId, ShardId};
use distribkv_cluster::members::{Catalog, Keyspace, KeyspaceChange};
use distribkv_cluster::place::system_group;
use distribkv_edge::Store as _;
use distribkv_edge::members::{AdminError, KeyspaceAdmin};
use distribkv_env::Env;
use distribkv_env::signal::{AnswerReceiver, answer};
use distribkv_log::table_of_name;
use distribkv_state::mvcc::Import;

use super::{Cluster, EdgeCore};
use crate::observer::Observer;

const STEP_TIMEOUT: Duration = Duration::from_secs(1);

/// A call of [`KeyspaceAdmin`].
#[derive(Clone, Debug)]
pub enum AdminStep {
    Change(KeyspaceChange),
    Import(ShardId, Import),
    Verify { group: ShardId, keys: u64 },
}

impl Cluster {
    /// Takes a step through a node, and returns a catalog that has it. `None`: the node has stopped.
    #[must_use]
    pub fn administer(
        &self,
        at: EdgeCore,
        name: &'static str,
        step: AdminStep,
    ) -> AnswerReceiver<Result<Arc<Catalog>, AdminError>> {
        let (sender, receiver) = answer();
        let (Some((env, store)), Some(process)) = (self.store(at), self.process_of(at.node)) else {
            return receiver;
        };
        self.inner.world.spawn(process, async move {
            let admin = KeyspaceAdmin::new(&env, &store, env.now() + STEP_TIMEOUT);
            let done = match step {
                AdminStep::Change(change) => return sender.send(admin.change(name, &change).await),
                AdminStep::Import(group, import) => admin.import(name, group, import).await,
                AdminStep::Verify { group, keys } => admin.verify(name, group, keys).await,
            };
            sender.send(done.map(|()| store.catalog()));
        });
        receiver
    }

    /// All groups of the newest catalog.
    #[must_use]
    pub fn groups(&self) -> BTreeSet<ShardId> {
        let catalog = self.catalog();
        let created = catalog.iter().flat_map(|it| it.keyspaces().groups()).map(|(_, group)| group.id());
        (0..=system_group(self.config().shards).0).map(ShardId).chain(created).collect()
    }

    /// Those of them that a node holds.
    #[must_use]
    pub fn groups_of(&self, node: NodeId) -> BTreeSet<ShardId> {
        let (mut groups, catalog) = (self.groups(), self.catalog());
        groups.retain(|group| catalog.as_ref().is_none_or(|it| it.holds(*group, node)));
        groups
    }

    /// Whether the catalog of a node has a group for this name.
    #[must_use]
    pub fn serves_keyspace(&self, node: NodeId, name: &str) -> bool {
        self.catalog_of(node)
            .is_some_and(|it| it.keyspaces().named(name).and_then(Keyspace::served_group).is_some())
    }

    /// Whether every member has exactly its groups, and the catalog names its data directory. It always
    /// holds before the first keyspace or placement.
    #[must_use]
    pub fn follows_catalog(&self) -> bool {
        let Some(catalog) =
            self.catalog().filter(|it| it.keyspaces().are_enabled() || it.placement().is_some())
        else {
            return true;
        };
        let directories = catalog.directories();
        self.nodes().into_iter().all(|node| {
            let cores = self.node(node).cores.borrow();
            let replicas = cores.iter().flat_map(|core| core.runner.report().replicas);
            replicas.map(|replica| replica.shard).collect::<BTreeSet<_>>() == self.groups_of(node)
                && directories.get(&node) == Some(&cores.first().map(|core| core.hello().peer_directory()))
        })
    }

    /// The tables and part files of deleted groups on a node. A start keeps a file until the next one, with a
    /// warning, if the copies of the manifest differ. Such a file is not listed.
    #[must_use]
    pub fn files_of_deleted_groups(&self, node: NodeId) -> Vec<String> {
        let (groups, notes) = (self.groups_of(node), self.node(node).notes.borrow());
        let is_left = |name: &String| {
            table_of_name(name.trim_end_matches(".part")).is_some_and(|(group, _)| !groups.contains(&group))
                && !notes.iter().any(|note| note.contains(name))
        };
        self.data_dirs(node)
            .iter()
            .filter_map(|dir| self.machine(node).disk().names(dir))
            .flatten()
            .filter(is_left)
            .collect()
    }

    /// The observer, which then knows all groups that a core has deleted.
    pub(super) fn observer(&self) -> RefMut<'_, Observer> {
        let mut observer = self.inner.observer.borrow_mut();
        for node in self.inner.nodes.values() {
            for core in node.cores.borrow().iter() {
                observer.follow(core.runner.members());
            }
        }
        observer
    }
}
