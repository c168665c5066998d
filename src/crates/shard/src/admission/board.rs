//! The announcements, as all cores of a node share them. A change wakes no core.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use distribkv_base::ids::CoreId;

use crate::members::placement::{Announcements, LedShard};

/// Cloning is cheap: it is a handle.
#[derive(Clone, Debug, Default)]
pub(crate) struct Board(Arc<Mutex<Posted>>);

#[derive(Debug, Default)]
pub(crate) struct Posted {
    /// Each core writes its own.
    pub(crate) parts: BTreeMap<CoreId, CorePart>,
    /// The core of the system group writes them.
    pub(crate) announced: Announcements,
}

/// The part of one core in the announcement of its node.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct CorePart {
    pub(crate) adopted: u64,
    pub(crate) leads: Vec<LedShard>,
    pub(crate) arrival: Option<u64>,
}

impl Board {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Posted> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
