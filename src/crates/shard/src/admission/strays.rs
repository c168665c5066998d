//! Tells the nodes of this cluster from *strays*: nodes of another cluster that use the same addresses.
//!
//! Invariant: no message of a stray ends a node that may vote, or changes its members.
//!
//! The cluster id is a hash of settings, so a cluster that was founded again has the id of the earlier one.
//! After the activation, the instance of the catalog tells the two apart. Before it, only the random ids of
//! the data directories do:
//!
//! | message | counts if |
//! |---|---|
//! | a catalog in a handshake | it names or comes from a recorded directory, or names the own one |
//! | a refusal | the recorded directory of that node keeps repeating its hello, as a refusing peer does |
//! | the hello of a recovered directory | it has welcomed this node at the address of that peer |
//!
//! A node that may not vote yet believes all of them, because its directory may be a wiped one. For
//! catalogs that ends when a voter welcomes it. A stray also passes for a founder that this node has never
//! met.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use distribkv_base::ids::{CoreId, DirectoryId, NodeId};
use distribkv_env::Instant;
use distribkv_log::Identity;

use super::hello::Hello;
use crate::members::Catalog;

/// A refusing peer sends its hello at least twice within this time. One that only reconnects does not.
const REPEAT_TIME: Duration = Duration::from_secs(5);

/// The directories in the identity of a node, for all its cores. Cloning is cheap: it is a handle.
#[derive(Clone, Debug, Default)]
pub(crate) struct KnownDirectories(Arc<Mutex<Known>>);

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

    pub(crate) fn contains(&self, directory: DirectoryId) -> bool {
        self.lock().directories.contains(&directory)
    }

    /// Whether a node that is not activated may take a catalog for that of its own cluster.
    pub(crate) fn recognizes(&self, catalog: &Catalog) -> bool {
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

/// The last hello of each recorded peer since the link to it came up or went down. A peer that accepts this
/// node sends only one, even if its name leads to a stray.
#[derive(Debug, Default)]
pub(super) struct Hellos(BTreeMap<NodeId, LastHello>);

#[derive(Debug)]
struct LastHello {
    hello: Hello,
    at: Instant,
    /// When the same hello came before.
    previous_at: Option<Instant>,
}

impl Hellos {
    pub(super) fn add(&mut self, hello: Hello, at: Instant) {
        if hello.core == CoreId(0) {
            let previous_at = self.0.get(&hello.node).filter(|last| last.hello == hello).map(|last| last.at);
            self.0.insert(hello.node, LastHello { hello, at, previous_at });
        }
    }

    pub(super) fn remove(&mut self, node: NodeId) {
        self.0.remove(&node);
    }

    pub(super) fn is_repeated(&self, node: NodeId, now: Instant) -> bool {
        self.0.get(&node).and_then(|last| last.previous_at).is_some_and(|at| now.since(at) <= REPEAT_TIME)
    }
}

/// Whether a hello would replace a recorded directory by one that may have been recovered in another cluster.
/// Stored members do not rule that out: the greeting may have been checked before they arrived.
pub(super) fn is_unproven_recovery(identity: &Identity, hello: &Hello) -> bool {
    let recorded = identity.peers.get(&hello.node);
    identity.entitled
        && recorded.is_some_and(|it| it.directory != hello.directory && it.recovered_at < hello.recovered_at)
}
