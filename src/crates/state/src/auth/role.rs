//! A role: key ranges with their permissions, and an index to find the range around a key.

use std::collections::BTreeMap;

use crate::mvcc::{KeyRange, KeySet};

/// The use of a key by a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// The answer depends on the key.
    Read,
    /// The key is changed.
    Write,
}

/// The actions that are permitted on a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permission {
    /// Only reads.
    Read,
    /// Only writes.
    Write,
    /// Both.
    ReadWrite,
}

impl Permission {
    pub(super) fn includes(self, action: Action) -> bool {
        matches!(
            (self, action),
            (Self::ReadWrite, _) | (Self::Read, Action::Read) | (Self::Write, Action::Write)
        )
    }
}

/// A set of permissions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Role {
    granted: BTreeMap<KeyRange, Permission>,
    /// For each action, the permitted keys.
    keys: [KeySet; 2],
}

impl Role {
    #[doc(hidden)]
    #[must_use]
    pub fn new(granted: BTreeMap<KeyRange, Permission>) -> Self {
        let keys_of = |action| {
            granted
                .iter()
                .filter(|(_, permission)| permission.includes(action))
                .map(|(keys, _)| keys)
                .collect()
        };
        Self { keys: [Action::Read, Action::Write].map(keys_of), granted }
    }

    /// The ranges as they were granted. They may overlap.
    #[must_use]
    pub fn granted(&self) -> &BTreeMap<KeyRange, Permission> {
        &self.granted
    }

    /// The keys on which an action is permitted.
    pub(super) fn keys(&self, action: Action) -> &KeySet {
        &self.keys[action as usize]
    }
}
