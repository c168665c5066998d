//! The data of the keyspace, and the only code that writes keys.
//!
//! The writes of a revision may take several calls. The ledger's revision moves with the last one, so
//! queries in between read the revision before, from the history that the writes leave.

use bytes::Bytes;
use distribkv_base::ids::Revision;
use distribkv_base::memory::WINDOW_BYTES_MIN;
use distribkv_base::planted::Planted;

use super::answer::{Event, EventKind, KeyValue};
use super::deletes::Deletes;
use super::entries::{
    Change, Checkpoint, Effect, LAST_SUB, Version, attachment_key, current_key, data_of, history_key,
};
use super::gaps::Gaps;
use super::layers::{Layers, Memory};
use super::ledger::{Ledger, chain};
use super::limits::delete_cost;
use super::page_counts::PageCounts;
use super::plan::Write;
use super::reader::Readable;
use super::request::{LeaseId, Position};
use super::window::Window;
use crate::engine::Sums;
use crate::engine::memtable::Record;
use crate::engine::pins::{Pins, View};
use crate::engine::table::{Data, Tuple};

/// A revision with more changes is most likely a delete, whose keys are sorted, so its history is appended.
/// That of other revisions is not, because one high key would keep all lower ones from being appended.
const LARGE_REVISION_KEYS: u64 = if cfg!(test) { 1 } else { 256 };

/// Entries, totals and recent events.
pub(super) struct Store {
    pub(super) layers: Layers,
    pub(super) pins: Pins<Memory>,
    pub(super) ledger: Ledger,
    pub(super) window: Window,
    pub(super) page_counts: PageCounts,
    pub(super) planted: Planted,
    gaps: Gaps,
    pub(super) deletes: Deletes,
    /// See [`Readable::newest`].
    newest: Position,
    /// The totals of the change entries of the unfinished revision.
    changes: Sums,
}

impl Store {
    pub(super) fn new(ledger: Ledger, planted: Planted) -> Self {
        Self {
            planted,
            layers: Layers::default(),
            pins: Pins::new(ledger.compacted()),
            window: Window::after(ledger.revision, WINDOW_BYTES_MIN),
            page_counts: PageCounts::default(),
            newest: Position { revision: ledger.revision, sub: LAST_SUB },
            gaps: Gaps::default(),
            deletes: Deletes::new(ledger.revision),
            changes: Sums::default(),
            ledger,
        }
    }

    pub(super) fn readable(&self) -> Readable<'_> {
        Readable { layers: &self.layers, newest: self.newest, gaps: Some(&self.gaps), deletes: &self.deletes }
    }

    pub(super) fn readable_view<'a>(&'a self, view: &'a View<Memory>) -> Readable<'a> {
        let newest = Position { revision: view.newest, sub: LAST_SUB };
        Readable { layers: &view.layers, newest, gaps: None, deletes: &self.deletes }
    }

    /// Whether a revision is partly written.
    pub(super) fn is_writing(&self) -> bool {
        self.changes.keys > 0
    }

    /// The size of the runs and memtables.
    pub(super) fn stored_bytes(&self) -> u64 {
        let files = self.layers.runs.iter().map(|run| run.index.footer().file_length);
        files.chain(self.layers.memories().map(|memory| memory.memory_bytes() as u64)).sum()
    }

    /// Continues at a revision without any history, unless it is reached already.
    pub(super) fn advance(&mut self, revision: Revision) {
        if revision > self.ledger.revision {
            self.ledger.restart_at(revision);
            self.newest = Position { revision, sub: LAST_SUB };
            self.window.restart_after(revision);
            self.pins.restart_at(revision);
        }
    }

    /// Makes the next write of the next revision.
    pub(super) fn write(&mut self, write: Write, is_last: bool) {
        let sub = u32::try_from(self.changes.keys).expect("the cost of the writes is limited");
        let at = Position { revision: self.ledger.revision.next(), sub };
        let effect = effect_of(&write);
        self.write_versions(&write, effect, Some(at.revision));
        self.write_attachments(&write);
        let checkpoint =
            is_last.then_some(Checkpoint { obsolete: self.ledger.written, hash: self.ledger.hash });
        let key = self.write_change(&Change { at, effect, checkpoint, key: &write.key });
        if effect == Effect::Deleted {
            self.deletes.push(at.revision, &key);
        }
        let previous = write.old.map(|old| old.into_item(key.clone()));
        let (kind, kv) = match write.new {
            Some(new) => (EventKind::Put, new.into_item(key).kv),
            None => (EventKind::Delete, KeyValue { key, mod_revision: at.revision, ..KeyValue::default() }),
        };
        self.window.push(Event { kind, sub, kv, previous: None }, previous);
        self.newest = Position { sub: if is_last { LAST_SUB } else { sub }, ..at };
        if is_last {
            self.ledger.written = self.ledger.written.plus(std::mem::take(&mut self.changes));
            self.ledger.revision = at.revision;
        }
    }

    /// Stores a key with its own revisions, and without a change. The key must not exist.
    pub(super) fn import(&mut self, kv: &KeyValue) {
        let KeyValue { create_revision, mod_revision, version, .. } = *kv;
        let new = Version {
            data: Data::Inline(data_of(kv.lease, &kv.value)),
            create_revision,
            mod_revision,
            version,
        };
        self.load(&Write { key: kv.key.clone(), old: None, new: Some(new) });
    }

    /// Makes a write without a change, and without history.
    pub(super) fn load(&mut self, write: &Write) {
        self.write_versions(write, effect_of(write), None);
        self.write_attachments(write);
    }

    /// Stores the new version. If a revision ends the old one, that moves to the history.
    fn write_versions(&mut self, write: &Write, effect: Effect, revision: Option<Revision>) {
        let (memory, ledger) = (&mut self.layers.active, &mut self.ledger);
        let key = current_key(&write.key);
        if let Some(old) = &write.old {
            let hash = old.hash();
            ledger.live = ledger.live.minus(old.tuple(&key, hash).sums());
            let store = if self.changes.keys < LARGE_REVISION_KEYS { Memory::set } else { Memory::append };
            if let Some(revision) = revision {
                let ended = history_key(&write.key, revision);
                ledger.written = ledger.written.plus(store(memory, &ended, old, hash));
            }
        } else {
            self.gaps.remove(&key);
        }
        let delta = if effect == Effect::Replaced { 0 } else { memory.tally.add(&key, effect.delta()) };
        match &write.new {
            Some(new) => ledger.live = ledger.live.plus(memory.set(&key, new, new.hash())),
            // The key does not exist in the layers below, so it needs no tombstone.
            None if delta == 0 => memory.of_mut(&key).forget(&key),
            None => memory.of_mut(&key).set(&key, Record::Tombstone),
        }
        ledger.keys = ledger.keys.wrapping_add_signed(effect.delta().into());
        ledger.hash = chain(ledger.hash, ledger.live.digest);
    }

    fn write_attachments(&mut self, write: &Write) {
        let (memory, ledger) = (&mut self.layers.active, &mut self.ledger);
        let [old, new] = [(&write.old, -1), (&write.new, 1)].map(|(version, sign)| {
            let version = version.as_ref().filter(|version| version.lease() != LeaseId::NONE)?;
            ledger
                .leases
                .add_load(version.lease(), sign * delete_cost(&write.key, version.length()).cast_signed());
            Some(version.lease())
        });
        if old == new {
            return;
        }
        let attachment = Version::of(&Tuple::marker(&[], Revision(1)), Data::Inline(Bytes::new()));
        let hash = attachment.hash();
        if let Some(lease) = old {
            let key = attachment_key(lease, &write.key);
            memory.of_mut(&key).set(&key, Record::Tombstone);
            ledger.live = ledger.live.minus(attachment.tuple(&key, hash).sums());
        }
        if let Some(lease) = new {
            let key = attachment_key(lease, &write.key);
            self.gaps.remove(&key);
            ledger.live = ledger.live.plus(memory.set(&key, &attachment, hash));
        }
    }

    /// Stores a change entry. Returns the client's key as a slice of it.
    fn write_change(&mut self, change: &Change<'_>) -> Bytes {
        let entry = change.encode();
        self.changes =
            self.changes.plus(self.layers.active.append(&change.internal_key(), &entry, entry.hash()));
        let Data::Inline(data) = entry.data else { unreachable!("a change is encoded in memory") };
        data.slice(data.len() - change.key.len()..)
    }
}

fn effect_of(write: &Write) -> Effect {
    match (&write.old, &write.new) {
        (None, _) => Effect::Created,
        (Some(_), Some(_)) => Effect::Replaced,
        (Some(_), None) => Effect::Deleted,
    }
}
