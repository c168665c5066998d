//! Checks and encodes the events of one watch stream, until they are whole revisions.
//!
//! A cluster on older copies of its disks keeps its id, and may pass the old revision unnoticed. So every
//! stream starts with the last known revision, whose events must be the same again.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use distribkv_client::wire::mvccpb::{Event, KeyValue};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::events::push_change;

/// A hash of the changes of one revision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Fingerprint(u64);

impl Fingerprint {
    #[must_use]
    pub fn with(self, kv: &KeyValue) -> Self {
        let numbers = [kv.create_revision, kv.version, kv.lease].map(i64::to_le_bytes);
        let parts = [&kv.key[..], &kv.value[..], numbers.as_flattened()];
        Self(parts.into_iter().fold(self.0, |seed, part| xxh3_64_with_seed(part, seed)))
    }
}

/// What is known of the revision with which a stream starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Overlap {
    Known(Fingerprint),
    /// Its events are stored, if it has any, so that a later writer can compare them.
    Wanted,
    /// Its events would join those before a gap, whose history could not be compared.
    Skipped,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Mismatch {
    NotConsecutive,
    OtherChanges,
}

/// etcd sends up to a thousand revisions as fragments of one response. Above this size, its whole revisions
/// are taken before it ends.
const HELD_BYTES_MAX: usize = 4 << 20;

pub struct Received {
    /// `None` after the first revision.
    overlap: Option<Overlap>,
    revision: u64,
    fingerprint: Fingerprint,
    /// More events of `revision` may follow.
    is_open: bool,
    /// The first revision in `changes`.
    first: Option<u64>,
    changes: Vec<u8>,
    leases: BTreeSet<i64>,
    /// The last whole revision, its fingerprint, and its end in `changes`.
    whole: (u64, Fingerprint, usize),
}

/// Whole revisions.
pub struct Revisions {
    pub range: RangeInclusive<u64>,
    pub changes: Vec<u8>,
    pub leases: BTreeSet<i64>,
    /// That of the last one.
    pub fingerprint: Fingerprint,
}

impl Received {
    #[must_use]
    pub fn from(revision: u64, overlap: Overlap) -> Self {
        let (fingerprint, first, changes, leases, whole) = Default::default();
        Self { overlap: Some(overlap), revision, fingerprint, is_open: true, first, changes, leases, whole }
    }

    #[must_use]
    pub fn bytes(&self) -> usize {
        self.changes.len()
    }

    #[must_use]
    pub fn has_passed_overlap(&self) -> bool {
        self.overlap.is_none()
    }

    /// Adds the events of a response.
    pub fn add(&mut self, events: &[Event], is_fragment: bool) -> Result<(), Mismatch> {
        for event in events {
            let kv = event.kv.as_ref().ok_or(Mismatch::NotConsecutive)?;
            let revision = kv.mod_revision.cast_unsigned();
            if revision == self.revision + 1 {
                self.end_revision()?;
                (self.revision, self.fingerprint, self.is_open) = (revision, Fingerprint::default(), true);
            } else if revision != self.revision || !self.is_open {
                return Err(Mismatch::NotConsecutive);
            }
            self.fingerprint = self.fingerprint.with(kv);
            if matches!(self.overlap, None | Some(Overlap::Wanted)) {
                self.first.get_or_insert(revision);
                push_change(&mut self.changes, event);
                self.leases.extend((kv.lease != 0).then_some(kv.lease));
            }
        }
        if is_fragment || events.is_empty() { Ok(()) } else { self.end_revision() }
    }

    fn end_revision(&mut self) -> Result<(), Mismatch> {
        self.is_open = false;
        self.whole = (self.revision, self.fingerprint, self.changes.len());
        match self.overlap.take() {
            Some(Overlap::Known(known)) if known != self.fingerprint => Err(Mismatch::OtherChanges),
            _ => Ok(()),
        }
    }

    pub fn take(&mut self) -> Option<Revisions> {
        let (last, fingerprint, end) = self.whole;
        let first = self.first.take_if(|_| !self.is_open || end > HELD_BYTES_MAX)?;
        let open = self.changes.split_off(end);
        let leases = if self.is_open { self.leases.clone() } else { std::mem::take(&mut self.leases) };
        (self.first, self.whole.2) = (self.is_open.then_some(self.revision), 0);
        Some(Revisions {
            range: first..=last,
            changes: std::mem::replace(&mut self.changes, open),
            leases,
            fingerprint,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn events(revisions: &[i64]) -> Vec<Event> {
        let kv = |mod_revision| Some(KeyValue { mod_revision, ..Default::default() });
        revisions.iter().map(|it| Event { kv: kv(*it), ..Default::default() }).collect()
    }

    #[test]
    fn only_whole_revisions_of_the_same_history_are_taken() {
        let mut received = Received::from(4, Overlap::Wanted);
        assert_eq!(received.add(&events(&[4, 5]), true), Ok(()));
        assert!(received.take().is_none());
        assert_eq!(received.add(&events(&[5]), false), Ok(()));
        let taken = received.take().expect("the revision has ended");
        assert_eq!(taken.range, 4..=5);
        assert_eq!(received.add(&events(&[5]), false), Err(Mismatch::NotConsecutive));

        let mut large = events(&[6, 7]);
        large[0].kv.get_or_insert_default().value = vec![0; HELD_BYTES_MAX].into();
        assert_eq!(received.add(&large, true), Ok(()));
        assert_eq!((received.take().map(|it| it.range), received.take().is_none()), (Some(6..=6), true));
        assert_eq!(received.add(&events(&[7]), false), Ok(()));
        assert_eq!(received.take().map(|it| (it.range, it.changes.len() < 100)), Some((7..=7, true)));

        let resume = |revisions: &[i64]| {
            let mut received = Received::from(5, Overlap::Known(taken.fingerprint));
            received.add(&events(revisions), false).map(|()| received.take().map(|it| it.range))
        };
        assert_eq!(resume(&[5, 5, 6]), Ok(Some(6..=6)));
        assert_eq!(resume(&[5, 6]), Err(Mismatch::OtherChanges));
        assert_eq!(resume(&[6]), Err(Mismatch::OtherChanges));
        assert_eq!(resume(&[5, 5, 7]), Err(Mismatch::NotConsecutive));
    }
}
