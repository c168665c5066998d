//! The writes of a command, collected before the first of them is made. Every refusal comes while the plan
//! is built, so it changes nothing. A plan holds the replaced versions up to a small size. Further keys of
//! a range or a lease are only counted, as a [`Sweep`]. That size changes no outcome.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

use bytes::Bytes;

use super::answer::{OpResult, Refusal};
use super::entries::{CURRENT, Version, current_key, data_of, value_of};
use super::key_set::{End, KeySet};
use super::ledger::Ledger;
use super::limits::{DELETE_COST_MAX, INLINE_VALUE_BYTES_MAX, ITEM_BYTES, delete_cost};
use super::loading::Item;
use super::meter::Meter;
use super::reader::{Reader, Stop, VISIT_COST};
use super::request::{KeyRange, LeaseId, Put};
use super::scan::Scan;
use crate::engine::table::{Data, ValueRef};

/// The cost of a write in the budget of a call, in addition to its memory.
pub(super) const WRITE_COST: usize = 2048;

/// The change of one key. At least one of the versions exists.
pub(super) struct Write {
    pub(super) key: Bytes,
    pub(super) old: Option<Version>,
    pub(super) new: Option<Version>,
}

impl Write {
    /// The write of a Put. The caller checks the load of the lease, and calls [`Self::load_kept`].
    pub(super) fn of_put(reader: &mut Reader<'_>, ledger: &Ledger, put: &Put) -> Result<Self, Stop> {
        // As in etcd, a missing lease is reported before a missing key.
        if let Some(lease) = put.lease.filter(|lease| *lease != LeaseId::NONE) {
            ledger.leases.get(lease)?;
        }
        let old = reader.current(&put.key)?.map(|found| found.version());
        let lease = put.lease.or(old.as_ref().map(Version::lease)).ok_or(Refusal::KeyNotFound)?;
        let data = match (&put.value, old.as_ref().map(|old| &old.data)) {
            (Some(value), _) => Data::Inline(data_of(lease, value)),
            (None, Some(Data::Inline(kept))) => Data::Inline(data_of(lease, value_of(kept))),
            (None, Some(Data::Separate(kept))) => {
                Data::Separate(ValueRef { prefix: lease.0.to_le_bytes(), ..*kept })
            }
            (None, None) => return Err(Refusal::KeyNotFound.into()),
        };
        reader.spend(data.view().inline().map_or(0, <[u8]>::len));
        let revision = ledger.revision.next();
        let new = Version {
            data,
            create_revision: old.as_ref().map_or(revision, |old| old.create_revision),
            mod_revision: revision,
            version: old.as_ref().map_or(1, |old| old.version.saturating_add(1)),
        };
        Ok(Self { key: put.key.clone(), old, new: Some(new) })
    }

    /// Whether the new version keeps a separate value, and only refers to it so far.
    pub(super) fn lacks_value(&self) -> bool {
        self.new.as_ref().is_some_and(|new| matches!(new.data, Data::Separate(_)))
    }

    /// Loads such a value. A plan does not hold it, because a short Txn can keep many large ones.
    pub(super) fn load_kept(&mut self, reader: &mut Reader<'_>) -> Result<(), Stop> {
        if let Some(new) = &mut self.new
            && let Data::Separate(kept) = new.data
        {
            new.data = Data::Inline(data_of(new.lease(), value_of(&reader.value(&kept)?)));
        }
        Ok(())
    }

    pub(super) fn of_delete(key: &[u8], old: Version) -> Self {
        Self { key: Bytes::copy_from_slice(key), old: Some(old), new: None }
    }

    fn inline_bytes(&self) -> usize {
        let inline = self.old.iter().chain(&self.new).filter_map(|version| version.data.view().inline());
        inline.map(<[u8]>::len).sum()
    }

    /// Its cost in the budget of a call.
    pub(super) fn step_cost(&self) -> usize {
        WRITE_COST + 4 * self.key.len() + self.inline_bytes()
    }

    /// The approximate memory that it adds to the memtables.
    pub(super) fn memory_bytes(&self) -> usize {
        delete_cost(&self.key, self.inline_bytes()) as usize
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

/// A part of a plan.
pub(super) enum Planned {
    Write(Write),
    Sweep(Sweep),
}

/// The deletes of all keys that the earlier writes leave in a range or a lease.
pub(super) struct Sweep {
    pub(super) keys: Swept,
    /// The number of keys that remain.
    pub(super) left: usize,
    pub(super) scan: Scan,
}

pub(super) enum Swept {
    /// It has an end.
    Range(KeyRange),
    Lease(LeaseId),
}

impl Planned {
    fn write(&self) -> Option<&Write> {
        if let Self::Write(write) = self { Some(write) } else { None }
    }
}

/// The planned writes of one revision.
#[derive(Default)]
pub(super) struct Plan {
    writes: VecDeque<Planned>,
    /// The number of changed keys.
    len: usize,
    /// The memory that further writes may take before keys are only counted.
    room: usize,
    /// The counted keys of the current operation.
    counted: usize,
    has_sweeps: bool,
    cost: u64,
    /// See [`Limits::deletes`](super::Limits).
    cost_max: Option<u64>,
    /// The number of keys that are put.
    put_count: usize,
    /// The number of the write of each key that is put, among the first `indexed` writes.
    puts: BTreeMap<Bytes, usize>,
    indexed: usize,
    /// The ranges in which earlier operations deleted keys.
    deleted: KeySet,
    /// The load that is added to each lease.
    loads: BTreeMap<LeaseId, u64>,
}

impl Plan {
    pub(super) fn new(cost_max: Option<u64>, room: usize) -> Self {
        Self { room, cost_max, ..Self::default() }
    }

    pub(super) fn has_deletes(&self) -> bool {
        self.len > self.put_count
    }

    /// The number of keys that the writes add to a range, except for those of [`Self::subtract_swept`].
    pub(super) fn delta_in(
        &self,
        keys: &KeyRange,
        reader: &mut Reader<'_>,
        meter: &mut Meter,
    ) -> Result<i64, Refusal> {
        let visits = self.len / 8;
        meter.take(visits as u64)?;
        reader.spend(visits * VISIT_COST);
        let within = self
            .writes
            .iter()
            .filter_map(Planned::write)
            .filter(|write| keys.contains(&write.key) && (write.new.is_some() || !self.has_sweeps));
        Ok(within.map(|write| i64::from(write.new.is_some()) - i64::from(write.old.is_some())).sum())
    }

    /// Subtracts all deleted keys of a range from `count`, if the plan does not hold each of them. `spans` is
    /// the progress: the number of deleted ranges that are done.
    pub(super) fn subtract_swept(
        &self,
        keys: &KeyRange,
        reader: &mut Reader<'_>,
        spans: &mut usize,
        count: &mut u64,
    ) -> Result<(), Stop> {
        if !self.has_sweeps {
            return Ok(());
        }
        let range_end = End::of(keys);
        for (start, end) in self.deleted.spans().skip(*spans) {
            let (start, end) = (start.max(&keys.key), end.min(&range_end));
            if end.is_above(start) {
                let end = end.key().map_or_else(|| vec![CURRENT + 1], |end| current_key(end));
                let deleted = reader.keys_below(&end)?.wrapping_sub(reader.keys_below(&current_key(start))?);
                *count = count.saturating_sub(deleted.cast_unsigned());
            }
            *spans += 1;
            reader.advanced(0)?;
        }
        Ok(())
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(super) fn put(&mut self, write: Write, ledger: &Ledger) -> Result<(), Refusal> {
        if let Some(lease) = write.lease() {
            let planned = self.loads.entry(lease).or_default();
            *planned += write.check_lease(ledger, *planned)?;
        }
        self.put_count += 1;
        self.push(write);
        self.check_size()
    }

    /// Prepares [`Self::hides`] and [`Self::puts_in`]. Most transactions read nothing after their puts.
    pub(super) fn index_puts(&mut self) {
        for number in self.indexed..self.writes.len() {
            if let Some(Write { key, new: Some(_), .. }) = self.writes[number].write() {
                self.puts.insert(key.clone(), number);
            }
        }
        self.indexed = self.writes.len();
    }

    fn indexed_puts(&self) -> &BTreeMap<Bytes, usize> {
        assert!(self.puts.len() == self.put_count, "{} of {} puts indexed", self.puts.len(), self.put_count);
        &self.puts
    }

    /// Adds a write without any check.
    pub(super) fn push(&mut self, write: Write) {
        self.cost += write.cost(self.old_bytes_max());
        self.len += 1;
        self.room = self.room.saturating_sub(write.memory_bytes());
        self.writes.push_back(Planned::Write(write));
    }

    /// Adds the delete of the next key of a range or a lease, whose value has this length. [`Self::sweep`]
    /// follows the last one.
    pub(super) fn push_or_count(&mut self, key: &[u8], length: usize, old: impl FnOnce() -> Version) {
        if self.room > 0 {
            return self.push(Write::of_delete(key, old()));
        }
        self.cost += delete_cost(key, length.min(self.old_bytes_max()));
        self.len += 1;
        self.counted += 1;
    }

    /// Plans the deletes of the keys that were only counted.
    pub(super) fn sweep(&mut self, keys: impl FnOnce() -> Swept) {
        let left = std::mem::take(&mut self.counted);
        if left > 0 {
            self.has_sweeps = true;
            self.writes.push_back(Planned::Sweep(Sweep { keys: keys(), left, scan: Scan::default() }));
        }
    }

    fn old_bytes_max(&self) -> usize {
        self.cost_max.map_or(usize::MAX, |_| INLINE_VALUE_BYTES_MAX)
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
        self.indexed_puts().contains_key(key) || self.deleted.contains(key)
    }

    /// The new versions in a range.
    pub(super) fn puts_in(&self, keys: &KeyRange) -> impl Iterator<Item = Item> {
        let from = self.indexed_puts().range::<[u8], _>((Bound::Included(&keys.key[..]), Bound::Unbounded));
        let within = from.take_while(|(key, _)| keys.contains(key));
        within.filter_map(|(key, number)| {
            Some(self.writes[*number].write()?.new.clone()?.into_item(key.clone()))
        })
    }

    pub(super) fn into_writes(self) -> VecDeque<Planned> {
        self.writes
    }
}
