//! Sets of keys that consist of ranges.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;

use super::request::KeyRange;

/// The exclusive end of a range.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum End {
    Before(Bytes),
    Unbounded,
}

impl End {
    pub(crate) fn of(keys: &KeyRange) -> Self {
        match &keys.end[..] {
            [] => Self::after(&keys.key),
            [0] => Self::Unbounded,
            _ => Self::Before(keys.end.clone()),
        }
    }

    /// The end of a range whose last key is this one.
    pub(super) fn after(key: &[u8]) -> Self {
        Self::Before([key, &[0]].concat().into())
    }

    pub(crate) fn is_above(&self, key: &[u8]) -> bool {
        self.key().is_none_or(|end| key < &end[..])
    }

    /// Whether no key is between this end and a range that begins at `start`.
    pub(super) fn touches(&self, start: &[u8]) -> bool {
        self.key().is_none_or(|end| start <= &end[..])
    }

    /// The first key after the range.
    pub(super) fn key(&self) -> Option<&Bytes> {
        match self {
            Self::Before(end) => Some(end),
            Self::Unbounded => None,
        }
    }
}

/// A union of ranges. A lookup takes logarithmic time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeySet {
    /// The end of each span by its start. Spans are not empty, and do not touch each other.
    spans: BTreeMap<Bytes, End>,
}

impl KeySet {
    /// Adds the keys of a range.
    pub fn insert(&mut self, keys: &KeyRange) {
        self.insert_span(keys.key.clone(), End::of(keys));
    }

    pub(crate) fn insert_span(&mut self, mut start: Bytes, mut end: End) {
        if !end.is_above(&start) {
            return;
        }
        if let Some((earlier, _)) = self.last_from(&start).filter(|(_, reach)| reach.touches(&start)) {
            start = earlier.clone();
        }
        while let Some((next, reach)) = self.spans.range(start.clone()..).next()
            && end.touches(next)
        {
            let next = next.clone();
            end = end.max(reach.clone());
            self.spans.remove(&next);
        }
        self.spans.insert(start, end);
    }

    /// Removes one key. Returns whether it was in the set.
    pub(super) fn remove(&mut self, key: &[u8]) -> bool {
        let Some((start, end)) = self.span_of(key) else { return false };
        let (start, end) = (start.clone(), end.clone());
        self.spans.remove(&start);
        self.insert_span(start, End::Before(Bytes::copy_from_slice(key)));
        self.insert_span([key, &[0]].concat().into(), end);
        true
    }

    /// Whether a key is in the set.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        self.span_end(key).is_some()
    }

    /// Whether all keys of a range are in the set.
    #[must_use]
    pub fn covers(&self, keys: &KeyRange) -> bool {
        self.span_end(&keys.key).is_some_and(|end| *end >= End::of(keys))
    }

    /// The end of the span that contains a key.
    pub(crate) fn span_end(&self, key: &[u8]) -> Option<&End> {
        self.span_of(key).map(|(_, end)| end)
    }

    /// The span that contains a key.
    pub(super) fn span_of(&self, key: &[u8]) -> Option<(&Bytes, &End)> {
        self.last_from(key).filter(|(_, end)| end.is_above(key))
    }

    /// The start and the end of each span, in order.
    pub fn spans(&self) -> impl ExactSizeIterator<Item = (&Bytes, &End)> {
        self.spans.iter()
    }

    /// The last span that starts at or before a key.
    fn last_from(&self, key: &[u8]) -> Option<(&Bytes, &End)> {
        self.spans.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back()
    }
}

impl<'a> FromIterator<&'a KeyRange> for KeySet {
    fn from_iter<I: IntoIterator<Item = &'a KeyRange>>(ranges: I) -> Self {
        let mut set = Self::default();
        for keys in ranges {
            set.insert(keys);
        }
        set
    }
}
