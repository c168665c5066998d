//! Executes operations and transactions in steps, without changing the state. The results are an answer and
//! a [`Plan`]. Conditions read the state alone, operations read it with the plan on top.

use std::cmp::Ordering;
use std::ops::ControlFlow;

use bytes::Bytes;
use distribkv_base::ids::Revision;

use super::answer::{OpResult, Ranged, Refusal, TxnResult};
use super::entries::{current_key, lease_of, value_of};
use super::ledger::Ledger;
use super::limits::ITEM_BYTES;
use super::loading::Items;
use super::meter::{Meter, SLOW_KEY_WORK};
use super::page_counts::PageCounts;
use super::plan::{Plan, Swept, Write};
use super::range::{RangeRun, View};
use super::reader::{Reader, Stop};
use super::request::{Command, Compare, DeleteRange, LeaseId, Op, Operand, Put, Range, Relation, Txn};
use super::scan::Scan;
use super::selection::AnswerWeight;
use crate::engine::table::Tuple;

/// The progress of a command or a query.
pub(super) struct Execution {
    /// The newest revision at the start.
    revision: Revision,
    /// The oldest revision that may be read.
    oldest: Revision,
    plan: Plan,
    weight: AnswerWeight,
    meter: Meter,
    /// See [`View::visits_all`].
    visits_all: bool,
    /// The unfinished transactions, outermost first.
    frames: Vec<Frame>,
    step: Step,
}

/// The progress of one transaction.
#[derive(Default)]
struct Frame {
    /// The number of evaluated conditions.
    compared: usize,
    has_failed: bool,
    results: Vec<OpResult>,
}

/// The progress of one condition or operation.
#[derive(Default)]
struct Step {
    range: RangeRun,
    scan: Scan,
    /// The keys that were compared or deleted.
    keys: u64,
    /// Whether a delete has planned all its writes.
    is_planned: bool,
    previous: Items,
}

impl Execution {
    pub(super) fn new(revision: Revision, oldest: Revision, answer_bytes_max: usize, meter: Meter) -> Self {
        let (plan, weight) = (Plan::default(), AnswerWeight::new(answer_bytes_max));
        Self {
            revision,
            oldest,
            plan,
            weight,
            meter,
            visits_all: false,
            frames: Vec::new(),
            step: Step::default(),
        }
    }

    /// Starts a command, with the limits and rules that it names. Its plan holds about `plan_bytes`.
    pub(super) fn of_entry(command: &Command, ledger: &Ledger, plan_bytes: usize) -> Self {
        let (meter, cost_max) = match command {
            Command::Limited(limited) => (Meter::of_entry(limited.limits.work), limited.limits.deletes),
            _ => (Meter::default(), None),
        };
        Self {
            plan: Plan::new(cost_max.map(u64::from), plan_bytes),
            visits_all: cost_max.is_none(),
            ..Self::new(ledger.revision, ledger.compacted(), command.answer_bytes_max(), meter)
        }
    }

    pub(super) fn revision(&self) -> Revision {
        self.revision
    }

    pub(super) fn oldest(&self) -> Revision {
        self.oldest
    }

    /// Takes note of compactions since the last call.
    pub(super) fn set_oldest(&mut self, oldest: Revision) {
        self.oldest = oldest;
    }

    pub(super) fn answer_weight(&self) -> usize {
        self.weight.bytes()
    }

    pub(super) fn take_plan(&mut self) -> Plan {
        std::mem::take(&mut self.plan)
    }

    pub(super) fn txn(
        &mut self,
        reader: &mut Reader<'_>,
        ledger: &Ledger,
        txn: &Txn,
    ) -> Result<OpResult, Stop> {
        self.nested(reader, ledger, txn, 0)
    }

    fn nested(
        &mut self,
        reader: &mut Reader<'_>,
        ledger: &Ledger,
        txn: &Txn,
        depth: usize,
    ) -> Result<OpResult, Stop> {
        if self.frames.len() == depth {
            self.weight.add(ITEM_BYTES)?;
            self.frames.push(Frame::default());
        }
        while !self.frames[depth].has_failed
            && let Some(compare) = txn.compares.get(self.frames[depth].compared)
        {
            self.frames[depth].has_failed = !self.compare(reader, compare)?;
            self.frames[depth].compared += 1;
            self.step = Step::default();
            reader.advanced(0)?;
        }
        let succeeded = !self.frames[depth].has_failed;
        let branch = if succeeded { &txn.then } else { &txn.otherwise };
        let results = &mut self.frames[depth].results;
        results.reserve_exact(branch.len() - results.len());
        while let Some(op) = branch.get(self.frames[depth].results.len()) {
            reader.look_ahead(branch[self.frames[depth].results.len()..].iter().map_while(single_key));
            let result = match op {
                Op::Range(range) => self.range(reader, range)?,
                Op::Put(put) => self.put(reader, ledger, put)?,
                Op::DeleteRange(delete) => self.delete(reader, delete)?,
                Op::Txn(txn) => self.nested(reader, ledger, txn, depth + 1)?,
            };
            self.frames[depth].results.push(result);
            self.step = Step::default();
            reader.advanced(0)?;
        }
        Ok(OpResult::Txn(TxnResult { succeeded, results: self.frames.remove(depth).results }))
    }

    fn compare(&mut self, reader: &mut Reader<'_>, compare: &Compare) -> Result<bool, Stop> {
        let mut all_hold = true;
        self.step.scan.loads_values = matches!(compare.operand, Operand::Value(_));
        self.step.scan.keys(reader, &compare.keys, self.revision, &mut self.meter, |visit, meter| {
            let entry = visit.tuple();
            meter.visit(visit.key, entry.value.length())?;
            self.step.keys += 1;
            all_hold = holds(compare, Some(entry));
            Ok(if all_hold {
                ControlFlow::Continue(entry.value.inline().map_or(0, <[u8]>::len) / 8)
            } else {
                ControlFlow::Break(())
            })
        })?;
        Ok(if self.step.keys == 0 { holds(compare, None) } else { all_hold })
    }

    /// Runs a Range that is a whole query, and may be a page of a list.
    pub(super) fn page(
        &mut self,
        reader: &mut Reader<'_>,
        range: &Range,
        counts: &PageCounts,
        may_be_cut: bool,
    ) -> Result<OpResult, Stop> {
        self.step.range.may_be_cut = may_be_cut;
        let revision = self.revision_of(range)?;
        let known = &mut self.step.range.known_count;
        *known = known.or_else(|| counts.get(&range.keys, revision));
        let result = self.range(reader, range).map_err(|stop| match stop {
            Stop::Refused(Refusal::AnswerTooLarge { bytes }) if !may_be_cut => {
                Refusal::AnswerTooLarge { bytes: self.step.range.estimate(range, bytes) }.into()
            }
            stop => stop,
        })?;
        let RangeRun { is_cut, known_count, .. } = self.step.range;
        if let OpResult::Range(page) = &result
            && let Some(count) = if is_cut { known_count } else { Some(page.count) }
        {
            counts.note(range, revision, page, count);
        }
        Ok(result)
    }

    fn range(&mut self, reader: &mut Reader<'_>, range: &Range) -> Result<OpResult, Stop> {
        self.plan.index_puts();
        let plan = Some(&self.plan).filter(|plan| range.revision.is_none() && !plan.is_empty());
        let revision = self.revision_of(range)?;
        let is_older = revision < self.revision;
        if is_older && !range.keys.end.is_empty() {
            self.meter.scan_older(revision)?;
        }
        let view = View {
            revision,
            key_work: if is_older { SLOW_KEY_WORK } else { 0 },
            plan,
            visits_all: self.visits_all,
        };
        let ranged = self.step.range.run(reader, range, view, &mut self.weight, &mut self.meter)?;
        self.weight.add(ITEM_BYTES)?;
        Ok(OpResult::Range(Ranged { revision: self.newest(), ..ranged }))
    }

    fn put(&mut self, reader: &mut Reader<'_>, ledger: &Ledger, put: &Put) -> Result<OpResult, Stop> {
        let write = Write::of_put(reader, ledger, put)?;
        let (result, weight) = write.put_result(reader, put, ledger)?;
        self.plan.put(write, ledger)?;
        self.weight.add(weight)?;
        Ok(result)
    }

    pub(super) fn delete(&mut self, reader: &mut Reader<'_>, delete: &DeleteRange) -> Result<OpResult, Stop> {
        if !self.step.is_planned {
            self.plan_delete(reader, delete)?;
            self.step.is_planned = true;
        }
        let previous = self.step.previous.finish(reader)?;
        Ok(OpResult::DeleteRange { revision: self.newest(), deleted: self.step.keys, previous })
    }

    fn plan_delete(&mut self, reader: &mut Reader<'_>, delete: &DeleteRange) -> Result<(), Stop> {
        let Self { plan, weight, meter, step, .. } = self;
        let has_caller = reader.has_caller;
        plan.index_puts();
        step.scan.keys(reader, &delete.keys, self.revision, meter, |visit, meter| {
            if plan.hides(visit.key) {
                meter.visit(visit.key, visit.tuple().value.length())?;
                return Ok(ControlFlow::Continue(0));
            }
            if delete.wants_previous {
                let previous = visit.version().into_item(Bytes::copy_from_slice(visit.key));
                weight.add(previous.weight())?;
                if has_caller {
                    step.previous.push(previous);
                }
            }
            step.keys += 1;
            if delete.keys.end.is_empty() {
                plan.push(Write::of_delete(visit.key, visit.version()));
            } else {
                plan.push_or_count(visit.key, visit.tuple().value.length(), || visit.version());
            }
            plan.check_size()?;
            Ok(ControlFlow::Continue(visit.tuple().value.inline().map_or(0, <[u8]>::len)))
        })?;
        weight.add(ITEM_BYTES)?;
        if step.keys > 0 {
            plan.deleted(&delete.keys);
            plan.sweep(|| Swept::Range(delete.keys.clone()));
        }
        Ok(())
    }

    /// Plans the deletes of a lease's keys. The limit of a lease's load bounds them, so none is refused.
    pub(super) fn revoke(&mut self, reader: &mut Reader<'_>, lease: LeaseId) -> Result<(), Stop> {
        self.step.scan.attached(reader, lease, |reader, key| {
            if let Some(found) = reader.get(&current_key(key))? {
                reader.spend(found.tuple().value.inline().map_or(0, <[u8]>::len));
                self.plan.push_or_count(key, found.tuple().value.length(), || found.version());
            }
            Ok(())
        })?;
        self.plan.sweep(|| Swept::Lease(lease));
        Ok(())
    }

    /// The revision that a Range reads.
    fn revision_of(&self, range: &Range) -> Result<Revision, Refusal> {
        match range.revision.unwrap_or(self.revision) {
            revision if revision > self.revision => Err(Refusal::FutureRevision),
            revision if revision < self.oldest => Err(Refusal::Compacted { compacted: self.oldest }),
            revision => Ok(revision),
        }
    }

    /// The newest revision, including the writes so far.
    fn newest(&self) -> Revision {
        if self.plan.is_empty() { self.revision } else { self.revision.next() }
    }
}

/// The key of an operation that names only one.
fn single_key(op: &Op) -> Option<&[u8]> {
    match op {
        Op::Put(put) => Some(&put.key),
        Op::Range(Range { keys, .. }) | Op::DeleteRange(DeleteRange { keys, .. }) => {
            keys.end.is_empty().then_some(&keys.key)
        }
        Op::Txn(_) => None,
    }
}

/// Whether a version, or a missing key, meets a condition.
fn holds(compare: &Compare, entry: Option<Tuple<'_>>) -> bool {
    let number = |field: fn(Tuple<'_>) -> u64| entry.map_or(0, field).cast_signed();
    let order = match (&compare.operand, entry) {
        (Operand::Version(operand), _) => number(|entry| entry.version).cmp(operand),
        (Operand::Create(operand), _) => number(|entry| entry.create_revision.0).cmp(operand),
        (Operand::Mod(operand), _) => number(|entry| entry.mod_revision.0).cmp(operand),
        (Operand::Lease(operand), _) => {
            entry.map_or(LeaseId::NONE, |entry| lease_of(entry.value)).cmp(operand)
        }
        (Operand::Value(operand), Some(entry)) => {
            value_of(entry.value.inline().expect("the scan has loaded the value")).cmp(&operand[..])
        }
        (Operand::Value(_), None) => return false,
    };
    match compare.relation {
        Relation::Equal => order == Ordering::Equal,
        Relation::Greater => order == Ordering::Greater,
        Relation::Less => order == Ordering::Less,
        Relation::NotEqual => order != Ordering::Equal,
    }
}
