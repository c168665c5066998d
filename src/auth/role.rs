//! A role: key ranges with their permissions, and an index to find the range around a key.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::mvcc::KeyRange;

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

/// The exclusive end of a range.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum End {
    Before(Bytes),
    Unbounded,
}

impl End {
    pub(super) fn of(keys: &KeyRange) -> Self {
        match &keys.end[..] {
            [] => Self::Before([&keys.key[..], &[0]].concat().into()),
            [0] => Self::Unbounded,
            _ => Self::Before(keys.end.clone()),
        }
    }

    pub(super) fn is_above(&self, key: &[u8]) -> bool {
        match self {
            Self::Before(end) => key < &end[..],
            Self::Unbounded => true,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Span {
    start: Bytes,
    end: End,
}

/// A set of permissions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Role {
    granted: BTreeMap<KeyRange, Permission>,
    /// For each action, the permitted keys as sorted, disjoint spans.
    spans: [Vec<Span>; 2],
}

impl Role {
    pub(super) fn new(granted: BTreeMap<KeyRange, Permission>) -> Self {
        Self { spans: [Action::Read, Action::Write].map(|action| merge(&granted, action)), granted }
    }

    /// The ranges as they were granted. They may overlap.
    #[must_use]
    pub fn granted(&self) -> &BTreeMap<KeyRange, Permission> {
        &self.granted
    }

    /// Whether the action is permitted on at least one key.
    pub(super) fn permits_any(&self, action: Action) -> bool {
        !self.spans[action as usize].is_empty()
    }

    /// The end of the permitted span that contains a key.
    pub(super) fn span_end(&self, action: Action, key: &[u8]) -> Option<&End> {
        let spans = &self.spans[action as usize];
        let span = &spans[spans.partition_point(|span| span.start <= key).checked_sub(1)?];
        span.end.is_above(key).then_some(&span.end)
    }
}

fn merge(granted: &BTreeMap<KeyRange, Permission>, action: Action) -> Vec<Span> {
    let mut spans: Vec<Span> = Vec::new();
    for (keys, _) in granted.iter().filter(|(_, permission)| permission.includes(action)) {
        let end = End::of(keys);
        match spans.last_mut() {
            Some(last) if last.end >= End::Before(keys.key.clone()) => last.end = end.max(last.end.clone()),
            _ => spans.push(Span { start: keys.key.clone(), end }),
        }
    }
    spans
}
