//! Merges a frozen state of the keyspace into its next table, and drops the compacted history.
//!
//! Invariants:
//! - A full table has exactly the totals of the frozen ledger, or the merge fails.
//! - Every entry from memory is checked against its digest. The totals of a recent table are not known in
//!   advance; the next full merge checks them.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

use bytes::Bytes;
use distribkv_base::ids::{Revision, ShardId};

use super::entries::{attachment_key, is_compacted, is_tombstone, lease_of, live_key, marker};
use super::layers::Memory;
use super::ledger::Ledger;
use super::limits::delete_cost;
use super::request::LeaseId;
use super::table::{Counts, Table};
use crate::engine::table::{Block, BlockHandle, EntryRef, TableIndex, TableMeta, TableWriter};
use crate::engine::{Frozen, FrozenContent, MergeError, MergeStep, Merger, RestoredAt, Sums};

/// The cost of an entry in a step's budget in addition to its key and value.
const ENTRY_COST_BYTES: usize = 64;

/// The kind of table that a merge writes.
#[derive(Clone)]
pub(super) enum Target {
    Full,
    /// A recent table over this base.
    Recent(Rc<Table>),
    /// A full table of the keys in intact blocks, without history. Totals and attachments are rebuilt.
    Salvage,
}

/// A frozen state.
pub(super) struct Snapshot {
    pub(super) shard: ShardId,
    pub(super) meta: TableMeta,
    pub(super) ledger: Ledger,
    pub(super) memory: Rc<Memory>,
    /// The tables that the new one replaces, topmost first.
    pub(super) inputs: Vec<Rc<Table>>,
    pub(super) target: Target,
    /// The counts of the last finished merge, so that the installation need not decode the trailer.
    pub(super) counts: RefCell<Option<Counts>>,
}

impl Snapshot {
    pub(super) fn into_frozen(self: Rc<Self>) -> Frozen {
        Frozen::new(self.shard, self.meta.clone(), self)
    }

    pub(super) fn base(&self) -> Option<&Rc<Table>> {
        match &self.target {
            Target::Recent(base) => Some(base),
            Target::Full | Target::Salvage => None,
        }
    }
}

impl FrozenContent for Snapshot {
    fn memory_bytes(&self) -> usize {
        self.memory.memory_bytes()
    }

    fn entries(&self) -> u64 {
        let stored = self.inputs.iter().map(|table| table.index.meta().sums.keys);
        self.base().map_or(self.meta.sums.keys, |_| self.memory.entries() + stored.sum::<u64>())
    }

    /// The tables of the keyspace are the largest.
    fn chunks(&self) -> usize {
        4
    }

    fn restored_at(&self, at: RestoredAt) -> Frozen {
        let RestoredAt { applied, term: applied_term, revision, membership } = at;
        let mut ledger = self.ledger.clone();
        ledger.restart_at(revision);
        ledger.alarms.clear();
        let (sums, digest) = (ledger.sums(), ledger.digest());
        let restored = Self {
            shard: self.shard,
            meta: TableMeta { applied, applied_term, revision, sums, digest, membership },
            ledger,
            memory: Rc::clone(&self.memory),
            inputs: self.inputs.iter().chain(self.base()).cloned().collect(),
            target: if self.base().is_some() { Target::Full } else { self.target.clone() },
            counts: RefCell::default(),
        };
        Rc::new(restored).into_frozen()
    }

    fn merger(self: Rc<Self>, _: Option<Rc<TableIndex>>) -> Box<dyn Merger> {
        let input =
            |table: &Rc<Table>| Input { table: Rc::clone(table), next_block: 0, place: None, passed: 0 };
        let output = Output {
            counts: Counts::new(self.base().map(|base| base.index.salt())),
            salvage: matches!(self.target, Target::Salvage).then(|| Salvage::new(&self.ledger)),
            snapshot: Rc::clone(&self),
        };
        Box::new(Merge {
            inputs: self.inputs.iter().map(input).collect(),
            next: Some(Vec::new()),
            output,
            tail: None,
        })
    }
}

/// A merge in progress.
struct Merge {
    inputs: Vec<Input>,
    /// The next key of the frozen memory; `None` after the last one.
    next: Option<Vec<u8>>,
    output: Output,
    /// After the last entry: the unwritten rest of the trailer, and the footer's metadata.
    tail: Option<(Bytes, TableMeta)>,
}

/// A table that is being read.
struct Input {
    table: Rc<Table>,
    next_block: usize,
    place: Option<(Block, usize)>,
    /// The number of the next entry in the table.
    passed: usize,
}

impl Input {
    fn wanted(&self) -> Option<BlockHandle> {
        let index = &self.table.index;
        (self.place.is_none() && self.next_block < index.blocks()).then(|| index.handle(self.next_block))
    }

    fn head(&self) -> Option<EntryRef<'_>> {
        self.place.as_ref().map(|(block, at)| block.entry(*at))
    }

    fn advance(&mut self) {
        self.passed += 1;
        self.place.take_if(|(block, at)| {
            *at += 1;
            *at == block.len()
        });
    }
}

impl Merger for Merge {
    fn step(
        &mut self,
        writer: &mut TableWriter,
        budget_bytes: usize,
    ) -> Result<Option<MergeStep>, MergeError> {
        let Some((trailer, meta)) = &mut self.tail else {
            let step = self.step_entries(writer, budget_bytes)?;
            if step.is_none() {
                self.tail = Some(self.output.finish(writer)?);
            }
            return Ok(step.or(Some(MergeStep::Again)));
        };
        writer.push_session(&trailer.split_to(trailer.len().min(budget_bytes.max(1))));
        if !trailer.is_empty() {
            return Ok(Some(MergeStep::Again));
        }
        writer.finish(meta.clone());
        Ok(None)
    }

    fn feed(&mut self, block: Option<Block>) {
        let input = self.inputs.iter_mut().find(|input| input.wanted().is_some());
        let input = input.expect("the block was requested");
        input.next_block += 1;
        input.place = block.map(|block| (block, 0));
    }
}

impl Merge {
    /// Merges entries. Returns `None` after the last one.
    fn step_entries(
        &mut self,
        writer: &mut TableWriter,
        budget_bytes: usize,
    ) -> Result<Option<MergeStep>, MergeError> {
        let (memory, start) = (Rc::clone(&self.output.snapshot.memory), self.next.take());
        let mut records = start.iter().flat_map(|start| memory.iter_from(start));
        let mut in_memory = records.next();
        let is_recent = self.output.counts.base.is_some();
        let mut processed = 0;
        let step = loop {
            if let Some(handle) = self.inputs.iter().find_map(Input::wanted) {
                break Some(MergeStep::Block(handle));
            }
            if processed >= budget_bytes.max(1) || writer.has_output() {
                break Some(MergeStep::Again);
            }
            let head = |number: usize| self.inputs.get(number).and_then(Input::head);
            let Some((mut entry, [is_in_memory, is_in_table @ ..])) = lowest([in_memory, head(0), head(1)])
            else {
                break None;
            };
            let mut delta = 0;
            if is_recent && live_key(entry.key).is_some() {
                delta += if is_in_memory { memory.tally.get(entry.key) } else { 0 };
                delta +=
                    if is_in_table[0] { self.inputs[0].table.counts.delta(self.inputs[0].passed) } else { 0 };
            }
            if is_in_memory {
                entry = verified(entry)?;
                in_memory = records.next();
            }
            processed += ENTRY_COST_BYTES + self.output.push(writer, &entry, delta);
            self.inputs
                .iter_mut()
                .zip(is_in_table)
                .filter(|(_, has_key)| *has_key)
                .for_each(|(input, _)| input.advance());
        };
        self.next = in_memory.map(|entry| entry.key.to_vec());
        Ok(step)
    }
}

/// The topmost entry with the lowest key, and whether each layer has that key.
fn lowest(heads: [Option<EntryRef<'_>>; 3]) -> Option<(EntryRef<'_>, [bool; 3])> {
    let (mut best, mut has_key): (Option<&EntryRef<'_>>, _) = (None, [false; 3]);
    for (layer, head) in heads.iter().enumerate() {
        let Some(head) = head else { continue };
        let order = best.map_or(std::cmp::Ordering::Less, |best| head.key.cmp(best.key));
        if order.is_lt() {
            (best, has_key) = (Some(head), [false; 3]);
        }
        has_key[layer] = order.is_le();
    }
    best.map(|best| (*best, has_key))
}

/// Recomputes the digest of an entry from memory, so that a corrupted value never reaches a table.
fn verified(entry: EntryRef<'_>) -> Result<EntryRef<'_>, MergeError> {
    let computed = entry.with_digest();
    if computed.digest != entry.digest && !is_tombstone(&entry) {
        return Err(MergeError { wanted: entry.sums(), found: computed.sums() });
    }
    Ok(computed)
}

/// Decides which merged entries the new table gets, and counts them.
struct Output {
    snapshot: Rc<Snapshot>,
    counts: Counts,
    salvage: Option<Salvage>,
}

impl Output {
    /// Writes an entry unless it is obsolete. Returns the written bytes.
    fn push(&mut self, writer: &mut TableWriter, entry: &EntryRef<'_>, delta: i8) -> usize {
        let key = live_key(entry.key);
        let is_kept = match (&self.snapshot.target, is_tombstone(entry)) {
            (Target::Recent(_), true) if key.is_some() => delta != 0,
            (Target::Recent(base), true) => base.index.may_contain(entry.key),
            (Target::Full | Target::Salvage, true) => false,
            (Target::Salvage, false) => key.is_some(),
            (Target::Full | Target::Recent(_), false) => {
                !is_compacted(entry, self.snapshot.ledger.compacted())
            }
        };
        if !is_kept {
            return 0;
        }
        writer.push(entry);
        if let Some(key) = key {
            self.counts.push(writer.block_number(), delta);
            if let Some(salvage) = &mut self.salvage {
                salvage.add(key, entry.value);
            }
        }
        entry.key.len() + entry.value.len()
    }

    /// Checks the totals. Returns the trailer and the footer's metadata.
    fn finish(&mut self, writer: &mut TableWriter) -> Result<(Bytes, TableMeta), MergeError> {
        let salvaged = self.salvage.take().map(|salvage| salvage.finish(writer));
        let ledger = salvaged.as_ref().unwrap_or(&self.snapshot.ledger);
        let (wanted, found) = (ledger.sums(), writer.sums());
        if self.counts.base.is_none() && wanted != found {
            return Err(MergeError { wanted, found });
        }
        let in_base = self.snapshot.base().map_or(0, |base| base.counts.before(u64::MAX));
        let keys = in_base.wrapping_add(self.counts.before(u64::MAX)).cast_unsigned();
        if keys != ledger.keys {
            return Err(MergeError {
                wanted: Sums { keys: ledger.keys, ..wanted },
                found: Sums { keys, ..found },
            });
        }
        let trailer = self.counts.trailer(ledger).into();
        self.snapshot.counts.replace(Some(std::mem::take(&mut self.counts)));
        Ok((trailer, TableMeta { sums: found, digest: ledger.digest(), ..self.snapshot.meta.clone() }))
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

    fn add(&mut self, key: &[u8], data: &[u8]) {
        self.ledger.keys += 1;
        let lease = lease_of(data);
        if lease != LeaseId::NONE {
            // If the tombstone of a key is lost, its lease may have ended. It is granted again, to expire at
            // once. A lease that exists is not changed.
            let _ = self.ledger.leases.grant(lease, 1);
            self.ledger.leases.add_load(lease, delete_cost(key, data).cast_signed());
            self.attachments.insert(attachment_key(lease, key));
        }
    }

    fn finish(self, writer: &mut TableWriter) -> Ledger {
        self.attachments.iter().for_each(|key| writer.push(&marker(key, Revision(1)).with_digest()));
        Ledger { live: writer.sums(), ..self.ledger }
    }
}
