//! A node's knowledge of the instance of its cluster, and the introduction that carries it in a handshake.
//!
//! ```text
//! introduction  0           8       24
//!               ├ directory ┼ state ┤      the state as in the file `instance`
//! ```
//!
//! Invariants:
//! - The first instance that a node learns is final.
//! - A node learns it from its system group, or from a peer after each has recorded the other's directory.
//! - A node stops being [`InstanceState::Unused`] before it exchanges parcels with a node that is not.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use distribkv_base::ids::{DirectoryId, Instance};
use distribkv_log::metadata::instance::InstanceState;

use super::hello::Rejection;

/// The directory and the instance of one end of a link. Both ends send it before the verdict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Introduction {
    pub directory: DirectoryId,
    pub state: InstanceState,
}

impl Introduction {
    /// The size of an encoded introduction.
    pub const BYTES: usize = 8 + InstanceState::BYTES;

    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        [&self.directory.0.to_le_bytes()[..], &self.state.encode()].concat()
    }

    /// `None`: the bytes are invalid.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (directory, state) = bytes.split_first_chunk()?;
        let directory = DirectoryId(u64::from_le_bytes(*directory));
        Some(Self { directory, state: InstanceState::decode(state)? })
    }
}

/// The instance as all cores of a node know it. Cloning is cheap: it is a handle.
#[derive(Clone, Debug, Default)]
pub struct NodeInstance(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    directory: OnceLock<DirectoryId>,
    is_upgraded: AtomicBool,
    state: Mutex<InstanceState>,
    /// Every answer of the etcd API reads it, so it has no lock.
    published: OnceLock<Instance>,
}

impl NodeInstance {
    /// Sets the state that the directory has stored. Only the first call has an effect.
    pub fn open(&self, directory: DirectoryId, state: InstanceState) {
        if self.0.directory.set(directory).is_ok() {
            *self.lock() = state;
            self.0.is_upgraded.store(state == InstanceState::Upgraded, Ordering::Relaxed);
            self.publish(state);
        }
    }

    /// The newest state, which admission may not have stored yet.
    #[must_use]
    pub fn state(&self) -> InstanceState {
        *self.lock()
    }

    /// The instance for clients. It is stored, unless the disk is full.
    #[must_use]
    pub fn published(&self) -> Option<Instance> {
        self.0.published.get().copied()
    }

    /// Whether the ids that clients see are still unknown. Once false, it stays false.
    #[must_use]
    pub fn is_awaited(&self) -> bool {
        self.published().is_none() && !self.0.is_upgraded.load(Ordering::Relaxed)
    }

    pub(super) fn publish(&self, stored: InstanceState) {
        if let Some(instance) = stored.known() {
            self.0.published.get_or_init(|| instance);
        }
    }

    #[must_use]
    pub fn introduction(&self) -> Introduction {
        Introduction { directory: self.0.directory.get().copied().unwrap_or_default(), state: self.state() }
    }

    /// Takes a committed instance, unless the node has one.
    pub fn learn(&self, instance: Instance) {
        let mut state = self.lock();
        *state = InstanceState::Known(state.known().unwrap_or(instance));
    }

    /// Notes a peer that this node has welcomed.
    pub fn admitted(&self, peer: Option<Introduction>) {
        let mut state = self.lock();
        if *state == InstanceState::Unused && peer.is_none_or(|peer| peer.state != InstanceState::Unused) {
            *state = InstanceState::Awaited;
        }
    }

    /// Notes a peer that has also welcomed this node, at its address.
    pub fn linked(&self, peer: Option<Introduction>) {
        match peer.and_then(|peer| peer.state.known()) {
            Some(instance) => self.learn(instance),
            None => self.admitted(peer),
        }
    }

    /// The refusal of a node that has another instance than this one.
    #[must_use]
    pub fn conflict(&self, peer: Option<Introduction>) -> Option<Rejection> {
        let ours = self.state().known()?.id;
        let theirs = peer?.state.known()?.id;
        (ours != theirs).then_some(Rejection::Instance { ours, theirs })
    }

    fn lock(&self) -> MutexGuard<'_, InstanceState> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
