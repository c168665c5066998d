//! Checks that all keys of a lease are in a set, without listing them.
//!
//! The attachments of a lease are sorted by key. From one that is in the set, the check seeks to the end of
//! its span. So it takes at most one seek for each span, however many keys the lease has.

use super::answer::Refusal;
use super::entries::{attached_key, attachment_key, attachments_end, set_after};
use super::key_set::{End, KeySet};
use super::ledger::Ledger;
use super::limits::delete_cost;
use super::live_cursor::LiveCursor;
use super::meter::SEEK_WORK;
use super::reader::{Reader, Stop};
use super::request::LeaseId;

/// The progress of a check. A lease that does not exist has no keys, and passes.
#[derive(Default)]
pub(super) struct LeaseCheck {
    /// The leases that have passed.
    passed: Vec<LeaseId>,
    /// The lease in progress, and its lowest key that was not checked.
    current: Option<LeaseId>,
    next: Vec<u8>,
}

impl LeaseCheck {
    /// An upper bound of the [work](super::meter) of [`Self::these`].
    pub(super) fn work(ledger: &Ledger, leases: &[LeaseId], permitted: &KeySet) -> u64 {
        let keys_max = |lease: &LeaseId| load_of(ledger, *lease) / delete_cost(&[], 0);
        leases.iter().map(|lease| keys_max(lease).min(permitted.spans().len() as u64) * SEEK_WORK).sum()
    }

    /// Continues to check some leases.
    pub(super) fn these(
        &mut self,
        reader: &mut Reader<'_>,
        ledger: &Ledger,
        leases: &[LeaseId],
        permitted: &KeySet,
    ) -> Result<(), Stop> {
        let rest = &leases[self.passed.len()..];
        for lease in rest {
            self.check(reader, ledger, *lease, permitted)?;
        }
        Ok(())
    }

    /// Continues to check all leases. Returns their ids, each of which has passed at one of the steps.
    pub(super) fn all(
        &mut self,
        reader: &mut Reader<'_>,
        ledger: &Ledger,
        permitted: &KeySet,
    ) -> Result<Vec<LeaseId>, Stop> {
        let rest = ledger.leases.ids_after(self.passed.last().copied());
        for lease in rest {
            self.check(reader, ledger, lease, permitted)?;
        }
        Ok(std::mem::take(&mut self.passed))
    }

    fn check(
        &mut self,
        reader: &mut Reader<'_>,
        ledger: &Ledger,
        lease: LeaseId,
        permitted: &KeySet,
    ) -> Result<(), Stop> {
        if self.current.replace(lease) != Some(lease) {
            self.next.clear();
        }
        if load_of(ledger, lease) > 0 {
            while self.check_gap(reader, lease, permitted)? {}
        }
        self.passed.push(lease);
        reader.advanced(0)
    }

    /// Checks that the next gap of the set has no key of the lease. Returns whether attachments follow it.
    fn check_gap(
        &mut self,
        reader: &mut Reader<'_>,
        lease: LeaseId,
        permitted: &KeySet,
    ) -> Result<bool, Stop> {
        let start = match permitted.span_end(&self.next) {
            Some(End::Unbounded) => return Ok(false),
            Some(End::Before(end)) => attachment_key(lease, end),
            None => attachment_key(lease, &self.next),
        };
        let end = attachments_end(lease);
        let mut cursor = LiveCursor::new(reader, &start, &end);
        while let Some(found) = cursor.next(reader)? {
            let entry = found.tuple();
            let key = attached_key(entry.key);
            if permitted.contains(key) {
                key.clone_into(&mut self.next);
                return reader.advanced(key.len()).map(|()| true);
            }
            if !entry.is_tombstone() {
                return Err(Refusal::NotPermitted.into());
            }
            set_after(&mut self.next, key);
            reader.advanced(key.len())?;
        }
        Ok(false)
    }
}

fn load_of(ledger: &Ledger, lease: LeaseId) -> u64 {
    ledger.leases.get(lease).map_or(0, |lease| lease.load)
}
