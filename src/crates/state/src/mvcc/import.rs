//! Fills a new keyspace from a snapshot, through the log.
//!
//! Invariant: a repeated import changes nothing. It skips what exists, and is refused once a client has
//! changed a key.

use distribkv_base::ids::Revision;

use super::answer::{KeyValue, Refusal};
use super::check::check_key;
use super::entries::current_key;
use super::ledger::Ledger;
use super::limits::{ADVANCE_REVISION_MAX, LEASES_MAX};
use super::reader::{Reader, Stop};
use super::request::{Import, LeaseId};
use super::store::Store;

impl Import {
    /// The most keys and leases together. All are written in one step.
    pub const ITEMS_MAX: usize = 1024;

    pub(super) fn check(&self) -> Result<(), Refusal> {
        let is_version = |kv: &KeyValue| {
            (Revision(1)..=kv.mod_revision).contains(&kv.create_revision)
                && kv.mod_revision < self.revision
                && (1..=ADVANCE_REVISION_MAX).contains(&kv.version)
        };
        if self.keys.len() + self.leases.len() > Self::ITEMS_MAX {
            Err(Refusal::TooManyOps)
        } else if self.revision.0 > ADVANCE_REVISION_MAX || !self.keys.iter().all(is_version) {
            Err(Refusal::FutureRevision)
        } else if !self.keys.is_sorted_by(|a, b| a.key < b.key) {
            Err(Refusal::DuplicateKey)
        } else if self.leases.iter().any(|(lease, _)| *lease == LeaseId::NONE) {
            Err(Refusal::LeaseNotFound)
        } else {
            self.keys.iter().try_for_each(|kv| check_key(&kv.key))
        }
    }

    /// Continues to look up the keys. `are_new` has the results so far.
    pub(super) fn decide(
        &self,
        reader: &mut Reader<'_>,
        ledger: &Ledger,
        are_new: &mut Vec<bool>,
    ) -> Result<(), Stop> {
        if ledger.revision > self.revision {
            return Err(Refusal::Closed.into());
        }
        let granted = self.leases.iter().filter(|(lease, _)| ledger.leases.get(*lease).is_err());
        if ledger.leases.iter().len() + granted.count() > LEASES_MAX {
            return Err(Refusal::TooMany.into());
        }
        while let Some(kv) = self.keys.get(are_new.len()) {
            if kv.lease != LeaseId::NONE && !self.leases.iter().any(|(lease, _)| *lease == kv.lease) {
                ledger.leases.get(kv.lease)?;
            }
            are_new.push(reader.get(&current_key(&kv.key))?.is_none());
            reader.advanced(kv.key.len() + kv.value.len())?;
        }
        Ok(())
    }

    pub(super) fn write(&self, store: &mut Store, are_new: &[bool]) {
        store.advance(self.revision);
        for &(lease, ttl) in &self.leases {
            let granted = store.ledger.leases.grant(lease, ttl);
            assert!(matches!(granted, Ok(()) | Err(Refusal::LeaseExists)), "lease {lease:x}: {granted:?}");
        }
        for (kv, is_new) in self.keys.iter().zip(are_new) {
            if *is_new {
                store.import(kv);
            }
        }
        // These counts assume that the keys of a revision never change.
        store.page_counts = <_>::default();
    }
}
