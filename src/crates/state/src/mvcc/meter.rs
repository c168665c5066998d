//! Counts the work of a transaction, and refuses it at a limit.
//!
//! The unit is the visit of a short key. Replicas must refuse the same entries, so the count depends only on
//! the keys and the history, never on the layers that hold them.
//!
//! A scan also passes over keys that do not exist at its revision: tombstones, and the history of other
//! times. Their number depends on the merges, so they cannot be counted. Instead the meter remembers the runs
//! of such keys, and later scans of that revision skip them. An entry thus passes over a run once for each
//! revision that it reads, and it pays for each revision.

use std::collections::BTreeMap;

use bytes::Bytes;
use distribkv_base::ids::Revision;

use super::answer::Refusal;
use super::key_set::{End, KeySet};
use super::ledger::Ledger;
use super::limits::WORK_MAX;

/// The additional work for a key that is sorted or read at an older revision.
pub(super) const SLOW_KEY_WORK: u64 = 3;
/// The work of one seek.
pub(super) const SEEK_WORK: u64 = 4;
/// The bytes of keys and values that count as one unit.
const UNIT_BYTES: u64 = 1024;
/// Each older revision whose ranges an entry reads takes this part of its limit.
const REVISION_SHARES: u64 = 16;

/// The remaining work of a command or a query. The default has no limit.
#[derive(Default)]
pub(super) struct Meter {
    left: Option<u64>,
    revision_work: u64,
    /// For each scanned revision, ranges that have no keys at it.
    absent: BTreeMap<Revision, KeySet>,
}

impl Meter {
    /// The meter of an entry.
    pub(super) fn of_entry(work_max: u64) -> Self {
        Self { left: Some(work_max), revision_work: work_max / REVISION_SHARES, absent: BTreeMap::new() }
    }

    /// The meter of a read-only transaction. It may read the whole keyspace once more than an entry, as a
    /// single Range can. Its revisions are free, because it delays no entry.
    pub(super) fn of_query(ledger: &Ledger) -> Self {
        let whole = ledger.keys * (1 + SLOW_KEY_WORK) + ledger.sums().bytes / UNIT_BYTES;
        Self { left: Some(WORK_MAX + whole), ..Self::default() }
    }

    pub(super) fn has_limit(&self) -> bool {
        self.left.is_some()
    }

    /// Counts work. The caller must not count it again when it continues after a stop.
    pub(super) fn take(&mut self, work: u64) -> Result<(), Refusal> {
        if let Some(left) = &mut self.left {
            *left = left.checked_sub(work).ok_or(Refusal::TooMuchWork)?;
        }
        Ok(())
    }

    /// Counts the visit of a key.
    pub(super) fn visit(&mut self, key: &[u8], value_bytes: usize) -> Result<(), Refusal> {
        self.take(1 + (key.len() + value_bytes) as u64 / UNIT_BYTES)
    }

    /// Counts the first scan of an older revision. Idempotent.
    pub(super) fn scan_older(&mut self, revision: Revision) -> Result<(), Refusal> {
        if self.absent.contains_key(&revision) {
            return Ok(());
        }
        self.absent.insert(revision, KeySet::default());
        self.take(self.revision_work)
    }

    /// Records that no key from `start` to before `next` exists at a revision. If an earlier scan has found
    /// that `next` does not exist either, returns the end of its run.
    pub(super) fn skip_absent(&mut self, revision: Revision, start: Vec<u8>, next: &[u8]) -> Option<&End> {
        // Only a limit bounds the number of runs.
        self.left?;
        let absent = self.absent.entry(revision).or_default();
        absent.insert_span(start.into(), End::Before(Bytes::copy_from_slice(next)));
        absent.span_end(next)
    }
}
