//! The announcements, as all cores of a node share them. A change wakes no core.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use distribkv_base::ids::{CoreId, NodeId, ShardId};

use crate::members::placement::{Announcements, Fault, LedShard};

/// Cloning is cheap: it is a handle.
#[derive(Clone, Debug, Default)]
pub(crate) struct Board(Arc<Mutex<Posted>>);

#[derive(Debug, Default)]
pub(crate) struct Posted {
    /// Each core writes its own.
    pub(crate) parts: BTreeMap<CoreId, CorePart>,
    /// The core of the system group writes them.
    pub(crate) announced: Announcements,
    /// The nodes among them that only others hear.
    pub(crate) unheard: BTreeSet<NodeId>,
}

/// The part of one core in the announcement of its node.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct CorePart {
    pub(crate) adopted: u64,
    pub(crate) leads: Vec<LedShard>,
    pub(crate) arrival: Option<u64>,
    pub(crate) is_disk_stalled: bool,
    /// The completed writes of its lanes, and the advance of its fetches.
    pub(crate) written: u64,
    pub(crate) copied: u64,
    pub(crate) faults: Vec<Fault>,
    pub(crate) settled: Vec<(ShardId, u64)>,
}

impl Posted {
    /// The announcements of the nodes that this one hears itself.
    pub(crate) fn heard(&self) -> Announcements {
        let heard = self.announced.iter().filter(|(node, _)| !self.unheard.contains(node));
        heard.map(|(node, it)| (*node, Arc::clone(it))).collect()
    }
}

impl Board {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Posted> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
