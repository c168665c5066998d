//! The live keys of a shard across all layers, with their totals and digest.
//!
//! The driver resolves the entries of the runs: a `Base`.
//!
//! Every key and value is copied on insertion. The bytes of a decoded command are slices of a network message
//! or a log batch of unknown size. If the memtable kept such a slice, a value of ten bytes could pin
//! megabytes. The copy is cheap compared to the disk write that precedes it.
//!
//! Invariants:
//! - `keys`, `bytes` and `digest` describe the stored keys across all layers after every operation.
//!   Expired keys are among them until they are freed, but [`Keys`] does not return them.
//! - A delete leaves a tombstone if a lower layer may contain the key.
//! - A `Base` is only used with the state that it was made for: see [`Base`].
//!
//! Limits are checked by the callers before they write.

use std::ops::Bound;
use std::rc::Rc;

use bytes::Bytes;
use distribkv_base::ids::Revision;
use distribkv_base::planted::PlantedBug;

use super::answer::KeyValue;
use super::base::Base;
use super::command::Previous;
use super::expiry;
use super::layers::{LayerItem, Walk};
use crate::config::Config;
use crate::engine::deadlines::{Expiry, NEVER};
use crate::engine::layers::{Layers, MemoryLayer};
use crate::engine::memtable::{Below, Entry, EntryView, Memtable, Record};
use crate::engine::sums::{Summand, Sums};
use crate::engine::table::TableIndex;
use crate::engine::{Retired, Run};
use crate::limits::Limits;

impl MemoryLayer for Memtable {
    fn retire(self, retired: &mut Retired) {
        retired.add(self);
    }
}

/// All keys of a shard.
pub(super) struct Store {
    config: Config,
    pub(super) layers: Layers<Memtable>,
    sums: Sums,
    pub(super) expiry: Expiry,
}

/// Whether a write changed a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    /// At least one key was written or deleted.
    Changed,
    /// No key was changed.
    Nothing,
}

/// Read access to the keys. Entries of the table come from the base.
#[derive(Clone, Copy)]
pub(super) struct Keys<'a> {
    store: &'a Store,
    base: &'a Base,
}

/// Write access to the keys.
pub(super) struct KeysMut<'a> {
    store: &'a mut Store,
    base: &'a Base,
}

impl Store {
    /// An empty store.
    pub(super) fn new(config: Config) -> Self {
        Self { config, layers: Layers::default(), sums: Sums::default(), expiry: Expiry::default() }
    }

    /// A store with the keys of these runs and an empty memtable.
    pub(super) fn of_runs(config: Config, newest: Run, older: &[Rc<Run>]) -> Self {
        Self {
            config,
            sums: newest.state_sums(),
            expiry: newest.facts.deadlines.state,
            layers: Layers::of_runs(newest, older),
        }
    }

    pub(super) fn reading<'a>(&'a self, base: &'a Base) -> Keys<'a> {
        Keys { store: self, base }
    }

    pub(super) fn writing<'a>(&'a mut self, base: &'a Base) -> KeysMut<'a> {
        KeysMut { store: self, base }
    }

    pub(super) fn limits(&self) -> &Limits {
        &self.config.limits
    }

    /// The totals over the live keys.
    pub(super) fn sums(&self) -> Sums {
        self.sums
    }

    #[inline]
    pub(super) fn has_passed(&self, deadline: u64) -> bool {
        deadline <= self.expiry.clock_ms
    }

    /// The newest run.
    pub(super) fn table(&self) -> Option<&Rc<TableIndex>> {
        self.layers.runs.first().map(|run| &run.index)
    }

    pub(super) fn runs(&self) -> &[Rc<Run>] {
        &self.layers.runs
    }

    /// The approximate memory use of the active memtable.
    pub(super) fn memtable_bytes(&self) -> usize {
        self.layers.active.memory_bytes()
    }

    /// Flips a bit of a value without updating its digest.
    #[cfg(debug_assertions)]
    pub(super) fn corrupt_value(&mut self, key: &[u8]) {
        assert!(self.layers.active.change(key, Entry::corrupt).is_some(), "the memtable has no key {key:?}");
    }

    /// Prefetches the memtable data of keys that will be read or changed soon.
    pub(super) fn warm<'a>(&self, keys: impl Iterator<Item = &'a [u8]> + Clone) {
        if let Some(frozen) = &self.layers.frozen {
            frozen.warm(keys.clone());
        }
        self.layers.active.warm(keys);
    }

    /// Whether a memtable contains a key or its tombstone, which hides the table's entry.
    pub(super) fn hides(&self, key: &[u8]) -> bool {
        self.in_memory(key).is_some()
    }

    /// The newest entry or tombstone of a key in the memtables.
    pub(super) fn in_memory(&self, key: &[u8]) -> Option<&Record> {
        self.layers.active.get(key).or_else(|| self.layers.frozen.as_ref()?.get(key))
    }

    /// Whether a layer below the active memtable may contain a key, so that a delete needs a tombstone.
    fn may_exist_below(&self, key: &[u8]) -> bool {
        let in_frozen = self.layers.frozen.as_ref().and_then(|frozen| frozen.get(key));
        match in_frozen {
            Some(record) => record.view().is_some(),
            None => self.layers.runs.iter().any(|run| run.index.may_contain(key)),
        }
    }
}

impl<'a> Keys<'a> {
    /// The current entry of a key.
    pub(super) fn find(self, key: &[u8]) -> Option<EntryView<'a>> {
        self.stored(key).filter(|view| !self.store.has_passed(view.deadline))
    }

    /// Whether a key is expired and not freed yet.
    pub(super) fn is_expired(self, key: &[u8]) -> bool {
        self.stored(key).is_some_and(|view| self.store.has_passed(view.deadline))
    }

    /// The entry of a key, even if it is expired.
    fn stored(self, key: &[u8]) -> Option<EntryView<'a>> {
        let Layers { active: memtable, frozen, runs, .. } = &self.store.layers;
        memtable
            .get(key)
            .map_or_else(|| below_memtable(frozen.as_deref(), runs, self.base, key), Record::view)
    }

    /// A copy of a key's entry for an answer.
    pub(super) fn get(self, key: &[u8]) -> Option<KeyValue> {
        self.find(key).map(|view| view.key_value(key))
    }

    /// The length of a value in bytes.
    pub(super) fn length(self, key: &[u8]) -> Option<usize> {
        self.find(key).map(|view| view.value_bytes)
    }

    /// The bytes that an Append or a new deadline copies from a lower layer into the memtable.
    pub(super) fn copied_bytes(self, key: &[u8]) -> usize {
        if self.store.layers.active.get(key).is_some() { 0 } else { self.length(key).unwrap_or(0) }
    }

    /// Whether the conditions of the Txn hold, if the resolver has evaluated them.
    pub(super) fn decided(self) -> Option<bool> {
        self.base.decision.map(|decision| decision.all_hold)
    }

    /// The version of a key, or 0 if it does not exist.
    pub(super) fn version(self, key: &[u8]) -> u64 {
        self.find(key).map_or(0, |view| view.version)
    }

    /// The mod revision of a key, or 0 if it does not exist.
    pub(super) fn mod_revision(self, key: &[u8]) -> Revision {
        self.find(key).map_or(Revision(0), |view| view.mod_revision)
    }

    /// Iterates over the keys between two bounds in either direction, deleted ones included. Entries of the
    /// table are limited to those that were resolved.
    pub(super) fn walk(
        self,
        start: Bound<&'a [u8]>,
        end: Bound<&'a [u8]>,
    ) -> impl DoubleEndedIterator<Item = LayerItem<'a>> {
        let mut walk = Walk::new();
        for memtable in self.store.layers.memories() {
            walk.push_layer(memtable.range(start, end).map(|(key, record)| (key, record.view())));
        }
        if !self.store.layers.runs.is_empty() {
            walk.push_layer(self.base.run_entries(start, end));
        }
        walk.map(move |(key, view)| (key, view.filter(|view| !self.store.has_passed(view.deadline))))
    }
}

impl KeysMut<'_> {
    pub(super) fn read(&self) -> Keys<'_> {
        self.store.reading(self.base)
    }

    /// The deadline of a key that gets this time to live now.
    pub(super) fn deadline_after(&self, ttl_ms: u64) -> u64 {
        expiry::deadline(self.store.expiry.clock_ms, ttl_ms, self.store.config.planted)
    }

    /// Sets a value and its deadline, and returns the key's new version.
    pub(super) fn put(&mut self, key: &[u8], value: &[u8], at: Revision, deadline: u64) -> u64 {
        let change = |entry: &mut Entry| {
            entry.replace(key, value, at);
            entry.set_deadline(key, deadline);
        };
        let make = |before: Option<EntryView<'_>>| {
            let mut entry = Entry::put(key, value, before, at);
            entry.set_deadline(key, deadline);
            entry
        };
        self.change_or_make(key, change, make).1
    }

    /// Sets the deadline of a key that exists.
    pub(super) fn set_deadline(&mut self, key: &[u8], deadline: u64) {
        let make = |before: Option<EntryView<'_>>| {
            let mut entry = Entry::copied(before.expect("the caller has found the key"));
            entry.set_deadline(key, deadline);
            entry
        };
        self.change_or_make(key, |entry| entry.set_deadline(key, deadline), make);
    }

    /// Appends to a value and returns its new length and the key's new version.
    pub(super) fn append(&mut self, key: &[u8], piece: &[u8], at: Revision) -> (u64, u64) {
        let change = |entry: &mut Entry| entry.append(key, piece, at);
        // Only the first write of a key finds it below the memtable.
        let base = self.base;
        let make = |before: Option<EntryView<'_>>| match (before, base.successor(key)) {
            (Some(before), Some(successor)) => Entry::succeeding(key, before, successor, at),
            (Some(before), None) => Entry::appended(key, before, piece, at),
            (None, _) => Entry::put(key, piece, None, at),
        };
        let (after, version) = self.change_or_make(key, change, make);
        (after.value_bytes, version)
    }

    /// Changes a key's entry in the memtable, or inserts one that `make` derives from the entry in a lower
    /// layer. An expired key is made again. Returns the entry's new share of the totals and its version.
    fn change_or_make(
        &mut self,
        key: &[u8],
        change: impl FnOnce(&mut Entry),
        make: impl Fn(Option<EntryView<'_>>) -> Entry,
    ) -> (Summand, u64) {
        let Store { layers: Layers { active: memtable, frozen, runs, .. }, sums, expiry, .. } =
            &mut *self.store;
        let clock_ms = expiry.clock_ms;
        let change =
            |entry: &mut Entry| if entry.deadline() > clock_ms { change(entry) } else { *entry = make(None) };
        let (before, after, version) = memtable.change_or_make(
            key,
            |entry| {
                let (before, after, version) = changed(entry, change);
                (Some(before), after, version)
            },
            |below| {
                let before = match below {
                    Below::Hidden => None,
                    Below::Visible => below_memtable(frozen.as_deref(), runs, self.base, key),
                };
                let entry = make(before.filter(|before| before.deadline > clock_ms));
                let (after, version) = (entry.view().summand(), entry.view().version);
                (entry, (before.map(|before| before.summand()), after, version))
            },
        );
        match before {
            Some(before) => sums.replace(before, after),
            None => sums.add(key, after),
        }
        expiry.keys += u64::from(after.is_expiring);
        expiry.keys -= u64::from(before.is_some_and(|before| before.is_expiring));
        (after, version)
    }

    /// Removes a key. Returns whether it existed, and its last entry if that is wanted.
    pub(super) fn remove(&mut self, key: &[u8], wanted: Previous) -> (bool, Option<KeyValue>) {
        let Some(view) = self.read().find(key) else { return (false, None) };
        let before = view.summand();
        let removed = (wanted == Previous::Return).then(|| view.key_value(key));
        self.erase(key, before);
        (true, removed)
    }

    /// Removes a key if it is expired. Returns whether it was.
    pub(super) fn free(&mut self, key: &[u8]) -> bool {
        let Some(view) = self.read().stored(key) else { return false };
        let (before, mut is_expired) = (view.summand(), self.store.has_passed(view.deadline));
        if self.store.config.planted.is(PlantedBug::RenewedKeyFreed) {
            is_expired = true;
        }
        if is_expired {
            self.erase(key, before);
        }
        is_expired
    }

    fn erase(&mut self, key: &[u8], mut before: Summand) {
        let store = &mut *self.store;
        let mut needs_tombstone = store.may_exist_below(key);
        if store.config.planted.is(PlantedBug::TombstoneDroppedEarly) {
            needs_tombstone = false;
        }
        if needs_tombstone {
            store.layers.active.set(key, Record::Tombstone);
        } else {
            store.layers.active.forget(key);
        }
        if store.config.planted.is(PlantedBug::DigestKeepsDeleted) {
            before.digest = 0;
        }
        store.sums.remove(key, before);
        store.expiry.keys -= u64::from(before.is_expiring);
    }
}

/// Changes an entry. Returns its share of the totals before and after, and its version.
fn changed(entry: &mut Entry, change: impl FnOnce(&mut Entry)) -> (Summand, Summand, u64) {
    let before = entry.view().summand();
    change(entry);
    let after = entry.view();
    (before, after.summand(), after.version)
}

/// The entry of a key in the frozen memtable or the table.
fn below_memtable<'a>(
    frozen: Option<&'a Memtable>,
    runs: &[Rc<Run>],
    base: &'a Base,
    key: &[u8],
) -> Option<EntryView<'a>> {
    if let Some(record) = frozen.and_then(|frozen| frozen.get(key)) {
        return record.view();
    }
    let resolved = base.resolved(key);
    // A key that its own transaction has deleted was in the memtable, so it is not resolved. It left no
    // tombstone only if all filters exclude it. A filter with a lost page passes every key.
    let is_in_runs = || runs.iter().any(|run| run.index.may_contain(key) && !run.index.is_lost());
    assert!(resolved.is_some() || !is_in_runs(), "key {key:?} was not resolved");
    resolved.flatten()
}

impl<'a> EntryView<'a> {
    /// The value, which must have been resolved.
    pub(crate) fn value(&self) -> &'a Bytes {
        self.value.expect("operations that use a value resolve the whole entry")
    }

    fn summand(&self) -> Summand {
        Summand {
            value_bytes: self.value_bytes as u64,
            digest: self.digest,
            is_expiring: self.deadline != NEVER,
        }
    }

    /// Converts it for an answer: the key is copied, the value is shared.
    pub(super) fn key_value(&self, key: &[u8]) -> KeyValue {
        KeyValue { value: self.value().clone(), ..self.key_alone(key) }
    }

    /// The same with an empty value.
    pub(super) fn key_alone(&self, key: &[u8]) -> KeyValue {
        KeyValue {
            key: Bytes::copy_from_slice(key),
            value: Bytes::new(),
            create_revision: self.create_revision,
            mod_revision: self.mod_revision,
            version: self.version,
        }
    }
}
