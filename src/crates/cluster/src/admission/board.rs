//! The announcements, as all cores of a node share them. A change wakes no core.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use distribkv_base::ids::{CoreId, NodeId, ShardId};

use crate::members::placement::{Announcements, Fault, LedShard};

/// Cloning is cheap: it is a handle.
#[derive(Clone, Debug, Default)]
pub struct Board(Arc<Mutex<Posted>>);

#[derive(Debug, Default)]
pub struct Posted {
    /// Each core writes its own.
    pub parts: BTreeMap<CoreId, CorePart>,
    /// The core of the system group writes them.
    pub announced: Announcements,
    /// The nodes among them that only others hear.
    pub unheard: BTreeSet<NodeId>,
}

/// The part of one core in the announcement of its node.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct CorePart {
    pub adopted: u64,
    pub leads: Vec<LedShard>,
    pub arrival: Option<u64>,
    pub is_disk_stalled: bool,
    /// The completed writes of its lanes, and the advance of its fetches.
    pub written: u64,
    pub copied: u64,
    pub faults: Vec<Fault>,
    pub settled: Vec<(ShardId, u64)>,
}

impl Posted {
    /// The announcements of the nodes that this one hears itself.
    pub fn heard(&self) -> Announcements {
        let heard = self.announced.iter().filter(|(node, _)| !self.unheard.contains(node));
        heard.map(|(node, it)| (*node, Arc::clone(it))).collect()
    }
}

impl Board {
    pub fn lock(&self) -> MutexGuard<'_, Posted> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
