//! Key ranges as half-open intervals, which can be compared without special cases.

use bytes::Bytes;
use distribkv_state::mvcc::KeyRange;

/// The smallest key. As the end of a [`KeyRange`] it means "no end".
const ZERO: Bytes = Bytes::from_static(&[0]);

/// The exclusive end of a [`Span`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum End {
    Before(Bytes),
    Open,
}

impl End {
    pub(super) fn is_above(&self, key: &[u8]) -> bool {
        match self {
            Self::Before(end) => key < &end[..],
            Self::Open => true,
        }
    }
}

/// A range of keys that is not empty.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Span {
    pub(super) start: Bytes,
    pub(super) end: End,
}

impl Span {
    pub(super) fn all() -> Self {
        Self { start: ZERO, end: End::Open }
    }

    /// Copies a range, so that the buffer of its request can be released. `None`: the range is empty.
    pub(super) fn of(keys: &KeyRange) -> Option<Self> {
        let start = if keys.key.is_empty() { ZERO } else { Bytes::copy_from_slice(&keys.key) };
        let end = match &keys.end[..] {
            [] => End::Before([&start[..], &[0]].concat().into()),
            [0] => End::Open,
            end => End::Before(Bytes::copy_from_slice(end)),
        };
        end.is_above(&start).then_some(Self { start, end })
    }

    pub(super) fn to_range(&self) -> KeyRange {
        let end = match &self.end {
            End::Before(end) => end.clone(),
            End::Open => ZERO,
        };
        KeyRange { key: self.start.clone(), end }
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        self.start <= key && self.end.is_above(key)
    }

    pub(super) fn covers(&self, other: &Self) -> bool {
        self.start <= other.start && other.end <= self.end
    }

    /// Grows to the smallest span that also covers `other`.
    pub(super) fn widen(&mut self, other: &Self) {
        if other.start < self.start {
            self.start = other.start.clone();
        }
        if other.end > self.end {
            self.end = other.end.clone();
        }
    }

    /// The length of both bounds.
    pub(super) fn bytes(&self) -> usize {
        match &self.end {
            End::Before(end) => self.start.len() + end.len(),
            End::Open => self.start.len(),
        }
    }
}
