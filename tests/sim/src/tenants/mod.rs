//! Created keyspaces. Each name has an `operator`, and each group that serves has the clients and the checks
//! of [`keyspace`](crate::keyspace). All groups use the same keys and lease ids, but their own values.
//!
//! Further checks:
//! - A name selects the group that the node's catalog lists for it, or none.
//! - A group answers nothing but stale reads after its name has moved on, unless that was forced.
//! - A restored group has exactly the keys of the file, and starts above all revisions of its keyspace.
//! - With access control, a keyspace has only its own users, and keeps them in a restore.
//! - After healing, all groups have the voters of the catalog. No files or users of deleted ones remain.

mod operator;
mod shared;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use distribkv_base::ids::NodeId;

use crate::cluster::Cluster;
use crate::edges::Edges;
use crate::executor::WorldHandle;
use operator::Operator;
use shared::{Shared, UsedGroup};

pub(crate) const NAMES: [&str; 2] = ["a", "b"];
/// The node id of the operators' process.
const OPERATORS: NodeId = NodeId(4000);

/// The running operators and clients.
pub struct TenantWorkload {
    shared: Rc<Shared>,
    /// The results of the operators that have ended.
    ended: Rc<RefCell<Vec<Result<(), String>>>>,
}

impl TenantWorkload {
    /// Starts the operators.
    #[must_use]
    pub fn start(world: &WorldHandle, cluster: &Cluster, edges: &Rc<Edges>) -> Self {
        let shared = Rc::new(Shared {
            world: world.clone(),
            process: world.start(OPERATORS),
            cluster: cluster.clone(),
            edges: Rc::clone(edges),
            groups: RefCell::default(),
            is_stopping: false.into(),
        });
        let ended = Rc::new(RefCell::new(Vec::new()));
        for (label, name) in (0x7465_6e61_6e74_0000..).zip(NAMES) {
            let (operator, ended) = (Operator::new(&shared, name, world.random(label)), Rc::clone(&ended));
            world.spawn(shared.process, async move {
                let result = operator.run().await;
                ended.borrow_mut().push(result.map_err(|what| format!("keyspace {name}: {what}")));
            });
        }
        Self { shared, ended }
    }

    /// Lets the operators complete their current work, and the writers finish.
    pub fn stop(&self) {
        self.shared.is_stopping.set(true);
    }

    /// Follows the nodes and their catalogs.
    ///
    /// # Errors
    /// An operator got a wrong answer, or a group was deleted without a request.
    pub fn step(&self) -> Result<(), String> {
        self.shared.edges.start_missing();
        let Some(is_deleted) = self.shared.cluster.catalog().map(|it| it.deleted_groups()) else {
            return Ok(());
        };
        for UsedGroup { id, clients, .. } in self.shared.groups.borrow().iter() {
            if is_deleted(*id) {
                clients.note_deletion().map_err(|what| format!("group {id}: {what}"))?;
            }
            if self.shared.is_stopping.get() {
                clients.stop_writing();
            }
        }
        self.ended.borrow().iter().cloned().collect()
    }

    /// What still has to happen before the check.
    #[must_use]
    pub fn unfinished(&self) -> Option<String> {
        let Shared { cluster, edges, groups, .. } = &*self.shared;
        let Some(catalog) = cluster.catalog() else { return Some("no node is up".into()) };
        if self.ended.borrow().len() < NAMES.len() || !cluster.follows_catalog() {
            return Some(format!("{} operators have ended, {catalog:?}", self.ended.borrow().len()));
        }
        let nodes = cluster.nodes();
        for (node, core) in cluster.reports().into_iter().filter(|(node, _)| nodes.contains(node)) {
            let (files, mut accounts) =
                (cluster.files_of_deleted_groups(node), edges.keyspaces_with_accounts(node));
            accounts.retain(|id| catalog.keyspaces().all().iter().all(|keyspace| keyspace.id != *id));
            if !files.is_empty() || !accounts.is_empty() {
                return Some(format!("node {node} keeps the files {files:?}, and the users of {accounts:?}"));
            }
            for replica in core.replicas {
                let voters: BTreeSet<_> = catalog.target_of(replica.shard).voters.into_iter().collect();
                if voters != replica.configuration.voters().map(|voter| voter.node).collect() {
                    return Some(format!("group {} lacks its target on node {node}", replica.shard));
                }
            }
        }
        groups.borrow().iter().find_map(|it| Some(format!("group {}: {}", it.id, it.clients.unfinished()?)))
    }

    /// The number of recorded requests.
    #[must_use]
    pub fn operations(&self) -> usize {
        self.shared.groups.borrow().iter().map(|group| group.clients.operations()).sum()
    }

    /// Checks the record of each group; see [`crate::keyspace::KeyspaceWorkload::check`].
    ///
    /// # Errors
    /// The first violation.
    pub fn check(&self, has_steady_clocks: bool) -> Result<(), String> {
        let mut newest = BTreeMap::new();
        for UsedGroup { keyspace, id, clients } in self.shared.groups.borrow().iter() {
            clients.check(has_steady_clocks).map_err(|what| format!("group {id}: {what}"))?;
            let (first, last) = clients.revisions();
            if let Some(seen) = newest.insert(*keyspace, last).filter(|seen| *seen >= first) {
                return Err(format!("group {id} starts at revision {first}, but clients have seen {seen}"));
            }
        }
        Ok(())
    }
}
