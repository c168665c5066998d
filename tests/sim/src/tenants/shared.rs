//! What the operators of the keyspaces share with the checks.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use distribkv_base::ids::ShardId;

use crate::cluster::Cluster;
use crate::edges::Edges;
use crate::executor::{Process, WorldHandle};
use crate::keyspace::KeyspaceWorkload;

pub(super) struct Shared {
    pub(super) world: WorldHandle,
    pub(super) process: Process,
    pub(super) cluster: Cluster,
    pub(super) edges: Rc<Edges>,
    /// The groups that have served or are about to, oldest first.
    pub(super) groups: RefCell<Vec<UsedGroup>>,
    pub(super) is_stopping: Cell<bool>,
}

/// A group with its clients.
pub(super) struct UsedGroup {
    /// The id of its keyspace.
    pub(super) keyspace: u64,
    pub(super) id: ShardId,
    pub(super) clients: KeyspaceWorkload,
}
