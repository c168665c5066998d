//! The part of the keyspace in a merge: compacted history is dropped, and current entries are counted.
//!
//! Invariant: history is dropped only up to the compacted revision of the merge's own ledger. A replay of the
//! log, or a peer that fetches the run, may need the rest.

use std::collections::BTreeSet;
use std::rc::Rc;

use distribkv_base::ids::Revision;

use super::entries::{CHANGE, attachment_key, is_compacted, lease_of, live_key};
use super::layers::Memory;
use super::ledger::Ledger;
use super::limits::delete_cost;
use super::mirror::{Mirror, Stage};
use super::request::LeaseId;
use super::table::encode_trailer;
use crate::engine::counts::Counts;
use crate::engine::memtable::Memtable;
use crate::engine::run_merge::{Ending, Fate, Merger};
use crate::engine::table::{TableMeta, TableWriter, Tuple, TupleValue};
use crate::engine::{Frozen, FrozenContent, MergeError, Sums};

/// A frozen state.
pub(super) struct Snapshot {
    pub(super) ledger: Ledger,
    pub(super) memory: Rc<Memory>,
    /// The history up to this revision is dropped.
    pub(super) compacted: Revision,
    /// The merge skips damaged parts. Its run has the remaining keys without history, and totals and
    /// attachments are rebuilt.
    pub(super) is_salvage: bool,
}

impl Snapshot {
    pub(super) fn new(ledger: Ledger, memory: Rc<Memory>) -> Self {
        Self { compacted: ledger.compacted(), ledger, memory, is_salvage: false }
    }
}

impl FrozenContent for Snapshot {
    fn memtables(&self) -> &[Memtable] {
        &self.memory.memtables
    }

    fn memory_bytes(&self) -> usize {
        self.memory.memory_bytes()
    }

    /// A lease stores only its granted time. A shorter one would also shorten every later renewal.
    fn restored_at(&self, meta: &mut TableMeta, _elapsed_ms: u64) -> Rc<dyn FrozenContent> {
        let mut ledger = self.ledger.clone();
        ledger.restart_at(meta.revision);
        ledger.alarms.clear();
        // A salvage may have lost the promotion, and the writes in its log must still apply.
        let refusing = ledger.mirror.take().filter(|it| it.stage != Stage::Serving && !self.is_salvage);
        ledger.mirror = refusing.map(|old| Mirror::fenced(old.source, old.address));
        (meta.sums, meta.digest) = (ledger.sums(), ledger.digest());
        Rc::new(Self { is_salvage: self.is_salvage, ..Self::new(ledger, Rc::clone(&self.memory)) })
    }

    fn merger(self: Rc<Self>, frozen: &Frozen) -> Box<dyn Merger> {
        let salvage = self.is_salvage.then(|| Salvage::new(&self.ledger));
        Box::new(Filter {
            snapshot: self,
            meta: frozen.meta().clone(),
            keys_below: frozen.keys_below(),
            salvage,
        })
    }
}

/// Decides which entries a new run gets.
struct Filter {
    snapshot: Rc<Snapshot>,
    meta: TableMeta,
    keys_below: i64,
    salvage: Option<Salvage>,
}

impl Merger for Filter {
    fn decide(&mut self, tuple: &Tuple<'_>, delta: i8, is_in_memory: bool) -> Fate {
        let Some(key) = live_key(tuple.key) else {
            return match tuple.key.first() {
                _ if self.salvage.is_some() || is_compacted(tuple, self.snapshot.compacted) => Fate::Dropped,
                Some(&CHANGE) => Fate::Inline,
                _ => Fate::History,
            };
        };
        let delta =
            delta.wrapping_add(if is_in_memory { self.snapshot.memory.tally.get(tuple.key) } else { 0 });
        // Such a key was created in the merged runs, so no older one has it.
        if tuple.is_tombstone() && delta == 0 {
            return Fate::Dropped;
        }
        if let Some(salvage) = &mut self.salvage {
            salvage.add(key, tuple.value);
        }
        Fate::Counted(delta)
    }

    fn finish(&mut self, writer: &mut TableWriter, counts: &Counts) -> Result<Ending, MergeError> {
        let salvaged = self.salvage.take().map(|salvage| salvage.finish(writer));
        let ledger = salvaged.as_ref().unwrap_or(&self.snapshot.ledger);
        let (sums, keys) = (ledger.sums(), self.keys_below.wrapping_add(counts.total()).cast_unsigned());
        // Counts of ranges rely on the deltas, so those of all runs must add up to the number of keys.
        if keys != ledger.keys {
            let (wanted, found) = (Sums { keys: ledger.keys, ..sums }, Sums { keys, ..writer.sums() });
            return Err(MergeError { wanted, found });
        }
        let meta = TableMeta { sums, digest: ledger.digest(), ..self.meta.clone() };
        Ok((meta, Box::new(std::iter::once(encode_trailer(ledger, counts)))))
    }
}

/// The ledger and the attachments of the keys that a salvage finds.
struct Salvage {
    ledger: Ledger,
    attachments: BTreeSet<Vec<u8>>,
}

impl Salvage {
    fn new(before: &Ledger) -> Self {
        let mut ledger = Ledger { keys: 0, ..before.clone() };
        ledger.restart_at(before.revision);
        ledger.leases.clear_loads();
        Self { ledger, attachments: BTreeSet::new() }
    }

    fn add(&mut self, key: &[u8], data: TupleValue<'_>) {
        self.ledger.keys += 1;
        let lease = lease_of(data);
        if lease != LeaseId::NONE {
            // If the tombstone of a key is lost, its lease may have ended. It is granted again, to expire at
            // once. A lease that exists is not changed.
            let _ = self.ledger.leases.grant(lease, 1);
            self.ledger.leases.add_load(lease, delete_cost(key, data.length()).cast_signed());
            self.attachments.insert(attachment_key(lease, key));
        }
    }

    fn finish(self, writer: &mut TableWriter) -> Ledger {
        for key in &self.attachments {
            writer.push_tuple(&Tuple::marker(key, Revision(1)).with_digest());
        }
        Ledger { live: writer.sums(), ..self.ledger }
    }
}
