//! Tells the nodes of this cluster from *strays*: nodes of another cluster that use the same addresses.
//!
//! Invariant: no message of a stray ends a node that may vote, or changes its members.
//!
//! The cluster id is a hash of settings, so a cluster that was founded again has the id of the earlier one.
//! Their instances tell the two apart. If one of two nodes does not know its instance, only the random ids of
//! the data directories do:
//!
//! | message | counts if |
//! |---|---|
//! | a catalog in a handshake | it names or comes from a recorded directory, or names the own one |
//! | a refusal | its introduction has a recorded directory |
//! | the hello of a recovered directory | it has welcomed this node at the address of that peer |
//!
//! A node that may not vote yet believes all of them, because its directory may be a wiped one. For
//! catalogs that ends when a voter welcomes it. Without both instances, a stray also passes for a founder
//! that this node has never met.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use distribkv_base::ids::{DirectoryId, NodeId};
use distribkv_log::Identity;

use super::hello::Hello;
use crate::members::Catalog;

/// The directories in the identity of a node, for all its cores. Cloning is cheap: it is a handle.
#[derive(Clone, Debug, Default)]
pub struct KnownDirectories(Arc<Mutex<Known>>);

/// The default recognizes nothing, for a core that serves before admission runs.
#[derive(Debug, Default)]
struct Known {
    directories: Vec<DirectoryId>,
    is_new: bool,
}

impl KnownDirectories {
    pub(super) fn set(&self, identity: &Identity, has_met_voter: bool) {
        let peers = identity.peers.values().map(|peer| peer.directory);
        *self.lock() = Known {
            directories: peers.chain([identity.directory]).collect(),
            is_new: !identity.entitled && !has_met_voter,
        };
    }

    pub fn contains(&self, directory: DirectoryId) -> bool {
        self.lock().directories.contains(&directory)
    }

    /// Whether a node may take a catalog for that of its own cluster.
    pub fn recognizes(&self, catalog: &Catalog) -> bool {
        let known = self.lock();
        known.is_new || catalog.named_directories().any(|named| known.directories.contains(&named))
    }

    /// Whether a catalog that names only unknown directories would end the node `own`. A peer or a contact
    /// may pass one on.
    pub(super) fn is_harmful(&self, catalog: &Catalog, own: NodeId) -> bool {
        let is_foreign = catalog.named_directories().next().is_some() && !self.recognizes(catalog);
        is_foreign && catalog.member(own).is_none_or(|member| member.binding.is_some())
    }

    fn lock(&self) -> MutexGuard<'_, Known> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Whether a hello would replace a recorded directory by one that may have been recovered in another cluster.
/// Stored members do not rule that out: the greeting may have been checked before they arrived.
pub(super) fn is_unproven_recovery(identity: &Identity, hello: &Hello) -> bool {
    let recorded = identity.peers.get(&hello.node);
    identity.entitled
        && recorded.is_some_and(|it| it.directory != hello.directory && it.recovered_at < hello.recovered_at)
}
