//! The writes of a command, collected before the first of them is made. Every refusal comes while the plan
//! is built, so it changes nothing. A plan contains the replaced versions, so writing it reads no table.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

use bytes::Bytes;

use super::answer::{OpResult, Refusal};
use super::entries::{Version, current_key, data_of, value_of};
use super::key_set::KeySet;
use super::ledger::Ledger;
use super::limits::{DELETE_COST_MAX, INLINE_VALUE_BYTES_MAX, ITEM_BYTES, delete_cost};
use super::loading::Item;
use super::meter::Meter;
use super::reader::{Reader, Stop, VISIT_COST};
use super::request::{KeyRange, LeaseId, Put};
use crate::engine::table::Data;

/// The change of one key. At least one of the versions exists.
pub(super) struct Write {
    pub(super) key: Bytes,
    pub(super) old: Option<Version>,
    pub(super) new: Option<Version>,
}

impl Write {
    /// The write of a Put. The caller checks the load of the lease.
    pub(super) fn of_put(reader: &mut Reader<'_>, ledger: &Ledger, put: &Put) -> Result<Self, Stop> {
        // As in etcd, a missing lease is reported before a missing key.
        if let Some(lease) = put.lease.filter(|lease| *lease != LeaseId::NONE) {
            ledger.leases.get(lease)?;
        }
        let old = reader.get(&current_key(&put.key))?.map(|found| found.version());
        let lease = put.lease.or(old.as_ref().map(Version::lease)).ok_or(Refusal::KeyNotFound)?;
        let kept =
            old.as_ref().filter(|_| put.value.is_none()).map(|old| reader.data(&old.data)).transpose()?;
        let value = put.value.as_deref().or(kept.as_deref().map(value_of)).ok_or(Refusal::KeyNotFound)?;
        reader.spend(value.len());
        let revision = ledger.revision.next();
        let new = Version {
            data: Data::Inline(data_of(lease, value)),
            create_revision: old.as_ref().map_or(revision, |old| old.create_revision),
            mod_revision: revision,
            version: old.as_ref().map_or(1, |old| old.version.saturating_add(1)),
        };
        Ok(Self { key: put.key.clone(), old, new: Some(new) })
    }

    /// The replaced version for an answer.
    pub(super) fn previous(&self) -> Option<Item> {
        self.old.clone().map(|old| old.into_item(self.key.clone()))
    }

    /// The result of the Put that this write comes from, and its weight.
    pub(super) fn put_result(
        &self,
        reader: &mut Reader<'_>,
        put: &Put,
        ledger: &Ledger,
    ) -> Result<(OpResult, usize), Stop> {
        let previous = if put.wants_previous { self.previous() } else { None };
        let weight = ITEM_BYTES + previous.as_ref().map_or(0, Item::weight);
        let previous = previous.map(|previous| previous.into_answer(reader)).transpose()?;
        Ok((OpResult::Put { revision: ledger.revision.next(), previous }, weight))
    }

    /// The cost of the write for the limit of a command. The replaced value counts up to `old_bytes_max`.
    fn cost(&self, old_bytes_max: usize) -> u64 {
        let old = self.old.iter().map(|old| old.length().min(old_bytes_max));
        old.chain(self.new.iter().map(Version::length)).map(|length| delete_cost(&self.key, length)).sum()
    }

    /// The lease of the new version, if it has one.
    fn lease(&self) -> Option<LeaseId> {
        self.new.as_ref().map(Version::lease).filter(|lease| *lease != LeaseId::NONE)
    }

    /// Checks that the new lease exists and can take the key, after earlier writes of the command have added
    /// `planned` to its load. Returns the load that this write adds.
    pub(super) fn check_lease(&self, ledger: &Ledger, planned: u64) -> Result<u64, Refusal> {
        let Some(lease) = self.lease() else { return Ok(0) };
        let load = |version: &Option<Version>| {
            let attached = version.as_ref().filter(|version| version.lease() == lease);
            attached.map_or(0, |version| delete_cost(&self.key, version.length()))
        };
        let added = load(&self.new).saturating_sub(load(&self.old));
        let total = ledger.leases.get(lease)?.load.saturating_add(planned + added);
        if total > DELETE_COST_MAX { Err(Refusal::LeaseFull) } else { Ok(added) }
    }
}

/// The planned writes of one revision.
#[derive(Default)]
pub(super) struct Plan {
    writes: VecDeque<Write>,
    cost: u64,
    /// The limit of a [revised](super::Command::revised) command.
    cost_max: Option<u64>,
    /// The number of the write of each key that is put.
    puts: BTreeMap<Bytes, usize>,
    /// The ranges in which earlier operations deleted keys.
    deleted: KeySet,
    /// The load that is added to each lease.
    loads: BTreeMap<LeaseId, u64>,
}

impl Plan {
    pub(super) fn new(cost_max: Option<u64>) -> Self {
        Self { cost_max, ..Self::default() }
    }

    pub(super) fn has_deletes(&self) -> bool {
        self.writes.len() > self.puts.len()
    }

    /// The number of keys that the writes add to a range.
    pub(super) fn delta_in(
        &self,
        keys: &KeyRange,
        reader: &mut Reader<'_>,
        meter: &mut Meter,
    ) -> Result<i64, Refusal> {
        let visits = self.writes.len() / 8;
        meter.take(visits as u64)?;
        reader.spend(visits * VISIT_COST);
        let within = self.writes.iter().filter(|write| keys.contains(&write.key));
        Ok(within.map(|write| i64::from(write.new.is_some()) - i64::from(write.old.is_some())).sum())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    pub(super) fn put(&mut self, write: Write, ledger: &Ledger) -> Result<(), Refusal> {
        if let Some(lease) = write.lease() {
            let planned = self.loads.entry(lease).or_default();
            *planned += write.check_lease(ledger, *planned)?;
        }
        self.puts.insert(write.key.clone(), self.writes.len());
        self.push(write);
        self.check_size()
    }

    /// Adds a write without any check.
    pub(super) fn push(&mut self, write: Write) {
        self.cost += write.cost(self.cost_max.map_or(usize::MAX, |_| INLINE_VALUE_BYTES_MAX));
        self.writes.push_back(write);
    }

    pub(super) fn check_size(&self) -> Result<(), Refusal> {
        if self.cost > self.cost_max.unwrap_or(DELETE_COST_MAX) {
            Err(Refusal::ChangeTooLarge)
        } else {
            Ok(())
        }
    }

    /// Records that the deletes of all keys of a range were added.
    pub(super) fn deleted(&mut self, keys: &KeyRange) {
        self.deleted.insert(keys);
    }

    /// Whether an earlier operation has replaced or deleted the stored version of a key.
    pub(super) fn hides(&self, key: &[u8]) -> bool {
        self.puts.contains_key(key) || self.deleted.contains(key)
    }

    /// The new versions in a range.
    pub(super) fn puts_in(&self, keys: &KeyRange) -> impl Iterator<Item = Item> {
        let from = self.puts.range::<[u8], _>((Bound::Included(&keys.key[..]), Bound::Unbounded));
        let within = from.take_while(|(key, _)| keys.contains(key));
        within.filter_map(|(key, number)| Some(self.writes[*number].new.clone()?.into_item(key.clone())))
    }

    pub(super) fn into_writes(self) -> VecDeque<Write> {
        self.writes
    }
}
