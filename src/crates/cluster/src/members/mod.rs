//! The members of a cluster, and the decisions about their changes. Pure.
//!
//! | module | content |
//! |---|---|
//! | `catalog` | the list of members, and its format |
//! | `changes` | the requests of an operator: add, promote, remove, update |
//! | `keyspaces`, `keyspace_changes` | the created keyspaces in the catalog; their changes |
//! | [`placement`] | the members that hold each shard, and the moves between them |
//! | `restored` | the keyspaces in a backup, and the catalog of a restored cluster |
//! | `controller` | the steps that follow from the reports of the Raft groups |
//!
//! The **catalog** is one key of the system group, changed by compare-and-swap. It gives every group its
//! *target*, towards which the group's leader moves its configuration. Only configurations define quorums, so
//! groups elect, serve and repair with an outdated catalog too.
//!
//! ```text
//!  add --learner ─► Learner ── promote ──┐
//!  add ───────────► Joining ─ caught up ─┴► Promoting ─ settled ─► Voter
//!  remove ─┬─ Promoting, Voter ─► Leaving ─ settled ─┬► Removed ─ it had time to drain ─► not listed
//!          └─ Learner, Joining ──────────────────────┘
//!  cancel the removal: Leaving ─► Promoting
//! ```
//!
//! A leaving member stays a learner of every group, so it serves until no group needs it. Every state is in
//! the catalog, so any leader of the system group continues a change.
//!
//! With placement, a `Voter` is a member that may hold shards. Only the rows name the groups that it votes
//! in, and a leaving member is removed when no row lists it.
//!
//! # Activation
//! A cluster that never changed its members has no stored catalog. Its nodes use revision 0, which lists the
//! founders. The first change *activates* the cluster for good.
//!
//! A node **adopts** a catalog by storing it, and only then passes its target to the replicas. It gets
//! catalogs from the system group, from its peers and in handshakes; all of them are committed, so the higher
//! revision wins.

mod catalog;
mod changes;
mod controller;
mod keyspace_changes;
mod keyspaces;
pub mod placement;
mod restored;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use distribkv_base::ids::{NodeId, ShardId};

pub use catalog::{
    Binding, CATALOG_BYTES_MAX, Catalog, Founding, Member, MemberState, address_of, is_unspecified,
};
pub use changes::{Add, Change, ChangeError, Start};
pub use controller::{GroupReport, Votes};
pub use keyspace_changes::{KeyspaceChange, KeyspaceRefusal, NewGroup, REVISIONS_AHEAD, SettingsChange};
pub use keyspaces::{
    Closing, KEYSPACES_MAX, KeptHistory, Keyspace, KeyspaceGroup, KeyspaceSettings, Keyspaces,
    keyspace_number,
};

/// The adopted catalog, as one core knows it. Cloning is cheap: it is a handle.
#[derive(Clone, Debug)]
pub struct Roster(Rc<RefCell<Adopted>>);

#[derive(Debug)]
struct Adopted {
    catalog: Arc<Catalog>,
    /// Counted at its first use.
    held_shards: Option<u32>,
}

impl Roster {
    #[must_use]
    pub fn new(catalog: Arc<Catalog>) -> Self {
        Self(Rc::new(RefCell::new(Adopted { catalog, held_shards: None })))
    }

    #[must_use]
    pub fn get(&self) -> Arc<Catalog> {
        Arc::clone(&self.0.borrow().catalog)
    }

    pub fn set(&self, catalog: Arc<Catalog>) {
        self.0.replace(Adopted { catalog, held_shards: None });
    }

    /// How many of the native shards the node of this core holds.
    pub fn held_shards(&self, own: NodeId, shards: u32) -> u32 {
        let Adopted { catalog, held_shards } = &mut *self.0.borrow_mut();
        *held_shards
            .get_or_insert_with(|| (0..shards).filter(|it| catalog.holds(ShardId(*it), own)).count() as u32)
    }
}
