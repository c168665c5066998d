//! A role: key ranges with their permissions, and an index to find the range around a key.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use bytes::Bytes;

use crate::mvcc::{End, KeyRange, KeySet};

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

/// A set of permissions. It has slices, because a tenant may have thousands of roles, and the smallest tree
/// takes 700 bytes.
#[derive(Clone, Debug, Default, Eq)]
pub struct Role {
    /// In ascending order.
    grants: Box<[(KeyRange, Permission)]>,
    /// For each action, the permitted keys.
    keys: [Spans; 2],
    /// The grants again. No check needs it.
    map: OnceLock<BTreeMap<KeyRange, Permission>>,
}

impl PartialEq for Role {
    fn eq(&self, other: &Self) -> bool {
        self.grants == other.grants
    }
}

/// The spans of a [`KeySet`] that does not change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Spans(Box<[(Bytes, End)]>);

impl Spans {
    pub(super) fn spans(&self) -> &[(Bytes, End)] {
        &self.0
    }

    /// The end of the span that has the key.
    pub(super) fn span_end(&self, key: &[u8]) -> Option<&End> {
        let (_, end) = self.0[..self.0.partition_point(|(start, _)| start[..] <= *key)].last()?;
        end.is_above(key).then_some(end)
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        self.span_end(key).is_some()
    }
}

impl Role {
    #[doc(hidden)]
    #[must_use]
    pub fn new(granted: BTreeMap<KeyRange, Permission>) -> Self {
        let keys_of = |action| {
            let keys: KeySet = granted
                .iter()
                .filter(|(_, permission)| permission.includes(action))
                .map(|(keys, _)| keys)
                .collect();
            Spans(keys.spans().map(|(start, end)| (start.clone(), end.clone())).collect())
        };
        let keys = [Action::Read, Action::Write].map(keys_of);
        Self { grants: granted.into_iter().collect(), keys, map: OnceLock::new() }
    }

    /// The ranges as they were granted. They may overlap.
    #[must_use]
    pub fn granted(&self) -> &BTreeMap<KeyRange, Permission> {
        self.map.get_or_init(|| self.grants.iter().cloned().collect())
    }

    pub(super) fn grants(&self) -> &[(KeyRange, Permission)] {
        &self.grants
    }

    /// The keys on which an action is permitted.
    pub(super) fn keys(&self, action: Action) -> &Spans {
        &self.keys[action as usize]
    }
}
