//! Applies one command in steps: first it is decided, which only reads, then its writes are made.

use distribkv_base::ids::Revision;
use distribkv_base::planted::PlantedBug;

use super::answer::{Answer, Refusal};

use super::entries::{Checkpoint, current_key};
use super::execution::Execution;
use super::lease_check::LeaseCheck;
use super::ledger::Ledger;
use super::limits::TXN_OPS_MAX;
use super::meter::Meter;
use super::mirror::{MirrorCommand, Stage, Step};
use super::mirror_writes::MirrorWrites;
use super::plan::{WRITE_COST, Write};
use super::reader::{Reader, Stop};
use super::request::{Alarm, Command, Import, KeyRange, LeaseId, Limits, Op, Put};
use super::store::Store;
use super::writing::Writing;
use crate::engine::BlockSource;
use crate::engine::held::Held;

/// A plan holds the writes of about one step: one byte for this many units of the budget.
const PLAN_BYTE_COST: usize = 4;

/// The progress of a command.
#[derive(Default)]
pub(super) struct Application {
    pub(super) held: Held,
    /// The cost of its steps so far.
    pub(super) cost: usize,
    is_admitted: bool,
    /// The leases of the command, while their keys are checked.
    checking: Option<Box<(Vec<LeaseId>, LeaseCheck)>>,
    execution: Option<Box<Execution>>,
    decided: Option<Decided>,
    /// For each key of an import that was looked up: whether it is new.
    are_new: Vec<bool>,
    mirror: Option<Box<MirrorWrites>>,
}

/// A decided command with several writes.
struct Decided {
    writing: Writing,
    answer: Answer,
    answer_weight: usize,
    /// The digest before the first write.
    digest: u64,
}

/// What a command does.
enum Decision<'a> {
    Put(Write, Answer),
    Writes(Decided),
    Compact(Revision, Option<Checkpoint>),
    Advance(Revision),
    Import(&'a Import),
    Mirror(&'a MirrorCommand),
    /// It was applied before.
    Repeated,
    Close,
    Grant {
        lease: LeaseId,
        ttl: u64,
    },
    Alarm {
        alarm: Alarm,
        is_raised: bool,
    },
}

impl Application {
    /// The digest of the state before the command, if its writes have begun.
    pub(super) fn digest_before(&self) -> Option<u64> {
        let of_mirror = || self.mirror.as_ref()?.digest_before;
        self.decided.as_ref().map(|decided| decided.digest).or_else(of_mirror)
    }

    /// Whether a mirror has written some of the revisions of its command.
    pub(super) fn is_replaying(&self) -> bool {
        self.mirror.as_ref().is_some_and(|writes| writes.digest_before.is_some())
    }

    /// The approximate memory of the answer so far. A short key takes about twice its weight.
    pub(super) fn answer_bytes(&self) -> usize {
        let decided = self.decided.as_ref().map_or(0, |decided| decided.answer_weight);
        2 * self.execution.as_deref().map_or(decided, Execution::answer_weight)
    }

    /// Continues the command.
    pub(super) fn run(
        &mut self,
        store: &mut Store,
        command: &Command,
        source: &mut dyn BlockSource,
        budget: usize,
        has_caller: bool,
    ) -> Result<Answer, Stop> {
        // A command whose writes have begun is never decided again, because it would read its own writes.
        if let Some(decided) = self.decided.take() {
            return self.write(store, decided, source, budget);
        }
        if let (Command::Mirror(command), true) = (command.inner(), self.is_replaying()) {
            return self.write_mirror(store, command, budget);
        }
        let reader = &mut Reader::new(store.readable(), source, &mut self.held, budget);
        reader.has_caller = has_caller;
        let admitted =
            if self.is_admitted { Ok(()) } else { admit(reader, store, command, &mut self.checking) };
        self.is_admitted = admitted.is_ok();
        let decision = admitted.and_then(|()| match command.inner() {
            Command::Mirror(command) => decide_mirror(reader, store, command, &mut self.mirror),
            _ => decide(reader, &store.ledger, command, &mut self.execution, &mut self.are_new),
        });
        // The Txn has to wait for the disk anyway, so the blocks of its other keys share that wait.
        if matches!((&decision, command.inner()), (Err(Stop::Missing), Command::Txn(_))) {
            prefetch(reader, command);
        }
        self.cost += budget - reader.budget();
        // A lost page of an index may have hidden keys, so the decision could differ from that of the other
        // replicas. It is dropped before anything is written.
        if store.layers.is_lost() {
            *self = Self::default();
            return Err(Stop::IndexLost);
        }
        let ledger = &mut store.ledger;
        match decision? {
            Decision::Put(write, answer) => {
                self.cost += write.step_cost();
                store.write(write, true);
                Ok(answer)
            }
            Decision::Writes(decided) => self.write(store, decided, source, budget),
            Decision::Compact(revision, checkpoint) => {
                // No entry is removed here, which merges do later. The totals change now, so that size and
                // digest do not depend on the time of a replica's merges.
                ledger.compaction = Some(revision);
                ledger.dropped = checkpoint.map_or(ledger.dropped, |checkpoint| checkpoint.obsolete);
                store.deletes.compact(revision);
                Ok(Answer::Done)
            }
            Decision::Advance(revision) => {
                store.advance(revision);
                Ok(Answer::Done)
            }
            Decision::Import(import) => {
                self.cost += import.keys.len() * WRITE_COST;
                import.write(store, &self.are_new);
                Ok(Answer::Done)
            }
            Decision::Mirror(command) => self.write_mirror(store, command, budget),
            Decision::Repeated => Ok(Answer::Done),
            Decision::Close => {
                ledger.is_closed = true;
                Ok(Answer::Done)
            }
            Decision::Grant { lease, ttl } => Ok(ledger.leases.grant(lease, ttl).map(|()| Answer::Done)?),
            Decision::Alarm { alarm, is_raised } => Ok(Answer::Alarm(ledger.set_alarm(alarm, is_raised)?)),
        }
    }

    fn write_mirror(
        &mut self,
        store: &mut Store,
        command: &MirrorCommand,
        budget: usize,
    ) -> Result<Answer, Stop> {
        let writes = self.mirror.as_mut().expect("the command is decided");
        self.cost += writes.write(command, store, budget);
        if writes.is_done() { Ok(Answer::Done) } else { Err(Stop::Budget) }
    }

    fn write(
        &mut self,
        store: &mut Store,
        mut decided: Decided,
        source: &mut dyn BlockSource,
        budget: usize,
    ) -> Result<Answer, Stop> {
        if let Err(stop) = decided.writing.run(store, source, &mut self.held, budget) {
            self.decided = Some(decided);
            return Err(stop);
        }
        self.cost += decided.writing.cost;
        Ok(decided.answer)
    }
}

/// Makes the checks that precede the execution of a command.
fn admit(
    reader: &mut Reader<'_>,
    store: &Store,
    command: &Command,
    checking: &mut Option<Box<(Vec<LeaseId>, LeaseCheck)>>,
) -> Result<(), Stop> {
    let ledger = &store.ledger;
    // The proposer's view may be outdated. Only the order of the log decides, alike on all replicas, whether
    // a command came before a close, a change of the stage or an alarm.
    if ledger.is_closed {
        return Err(Refusal::Closed.into());
    }
    let mut fits_stage = ledger.stage() == Stage::Serving || command.is_for_mirrors();
    if store.planted.is(PlantedBug::MirrorExpiresLease) && matches!(command, Command::Revoke { .. }) {
        fits_stage = true;
    }
    if !fits_stage {
        return Err(Refusal::Mirror.into());
    }
    // The keys of a lease are checked here, because an entry between the proposal and this one may have
    // attached a key that the caller must not write.
    if let Command::Limited(limited) = command
        && let Limits { writable: Some(writable), work, .. } = &limited.limits
    {
        if checking.is_none() {
            let leases = command.leases();
            Meter::of_entry(*work).take(LeaseCheck::work(ledger, &leases, writable))?;
            *checking = Some(Box::new((leases, LeaseCheck::default())));
        }
        let (leases, check) = &mut **checking.get_or_insert_default();
        check.these(reader, ledger, leases, writable)?;
    }
    // The edge has checked the command, but the layers rely on it: a key changes once in a revision.
    command.check()?;
    if !ledger.alarms.is_empty() && command.grows() { Err(Refusal::NoSpace.into()) } else { Ok(()) }
}

fn decide<'a>(
    reader: &mut Reader<'_>,
    ledger: &Ledger,
    command: &'a Command,
    execution: &mut Option<Box<Execution>>,
    are_new: &mut Vec<bool>,
) -> Result<Decision<'a>, Stop> {
    let plan_bytes = reader.budget() / PLAN_BYTE_COST;
    let start = || Box::new(Execution::of_entry(command, ledger, plan_bytes));
    let (answer, revoked) = match command.inner() {
        Command::Limited(_) | Command::Mirror(_) => unreachable!("the caller has handled it"),
        Command::Put(put) => {
            let mut write = Write::of_put(reader, ledger, put)?;
            write.load_kept(reader)?;
            write.check_lease(ledger, 0)?;
            let answer = Answer::Op(write.put_result(reader, put, ledger)?.0);
            return Ok(Decision::Put(write, answer));
        }
        Command::DeleteRange(delete) => {
            (Answer::Op(execution.get_or_insert_with(start).delete(reader, delete)?), None)
        }
        Command::Txn(txn) => {
            (Answer::Op(execution.get_or_insert_with(start).txn(reader, ledger, txn)?), None)
        }
        &Command::Revoke { lease } => {
            if ledger.leases.get(lease)?.load > 0 {
                execution.get_or_insert_with(start).revoke(reader, lease)?;
            }
            (Answer::Done, Some(lease))
        }
        &Command::Compact { revision } => return decide_compaction(reader, ledger, revision),
        &Command::Advance { revision } => return Ok(Decision::Advance(revision)),
        Command::Import(import) => {
            return import.decide(reader, ledger, are_new).map(|()| Decision::Import(import));
        }
        Command::Close => return Ok(Decision::Close),
        &Command::Grant { lease, ttl } => return Ok(Decision::Grant { lease, ttl }),
        &Command::Alarm { alarm, is_raised } => return Ok(Decision::Alarm { alarm, is_raised }),
    };
    let answer_weight = execution.as_deref().map_or(0, Execution::answer_weight);
    let plan = execution.take().map(|mut done| done.take_plan()).unwrap_or_default();
    Ok(Decision::Writes(Decided {
        writing: Writing::new(plan, revoked),
        answer,
        answer_weight,
        digest: ledger.digest(),
    }))
}

fn decide_compaction(
    reader: &mut Reader<'_>,
    ledger: &Ledger,
    revision: Revision,
) -> Result<Decision<'static>, Stop> {
    match ledger.compaction {
        Some(compacted) if revision <= compacted => Err(Refusal::Compacted { compacted }.into()),
        _ if revision > ledger.revision => Err(Refusal::FutureRevision.into()),
        _ => Ok(Decision::Compact(revision, reader.checkpoint(revision)?)),
    }
}

fn decide_mirror<'a>(
    reader: &mut Reader<'_>,
    store: &Store,
    command: &'a MirrorCommand,
    writes: &mut Option<Box<MirrorWrites>>,
) -> Result<Decision<'a>, Stop> {
    if store.ledger.mirror.as_ref().is_some_and(|mirror| command.is_repeated(mirror)) {
        return Ok(Decision::Repeated);
    }
    let writes = match writes {
        Some(writes) => writes,
        None => writes.insert(Box::new(MirrorWrites::begin(command, store)?)),
    };
    if let Step::Compact(revision) = command.step {
        return decide_compaction(reader, &store.ledger, revision);
    }
    writes.decide(command, reader, store).map(|()| Decision::Mirror(command))
}

/// Requests the blocks of the single keys that a command names outside nested transactions.
pub(super) fn prefetch(reader: &mut Reader<'_>, command: &Command) {
    fn single(keys: &KeyRange) -> Option<&[u8]> {
        keys.end.is_empty().then_some(&keys.key)
    }

    match command {
        Command::Limited(limited) => prefetch(reader, &limited.command),
        Command::Put(put) => prefetch_key(reader, &put.key, Some(put)),
        Command::DeleteRange(delete) => {
            if let Some(key) = single(&delete.keys) {
                prefetch_key(reader, key, None);
            }
        }
        Command::Txn(txn) => {
            let of_compares = txn.compares.iter().filter_map(|compare| Some((single(&compare.keys)?, None)));
            let of_ops = txn.then.iter().chain(&txn.otherwise).filter_map(|op| match op {
                Op::Range(range) => Some((single(&range.keys)?, None)),
                Op::Put(put) => Some((&put.key[..], txn.compares.is_empty().then_some(put))),
                Op::DeleteRange(delete) => Some((single(&delete.keys)?, None)),
                Op::Txn(_) => None,
            });
            for (key, put) in of_compares.chain(of_ops).take(2 * TXN_OPS_MAX) {
                prefetch_key(reader, key, put);
            }
        }
        Command::Grant { .. } | Command::Revoke { .. } | Command::Compact { .. } | Command::Alarm { .. } => {}
        Command::Advance { .. } | Command::Import(_) | Command::Close | Command::Mirror(_) => {}
    }
}

/// Requests the block of a key. If that is cached, requests the value that an unconditional Put needs.
fn prefetch_key(reader: &mut Reader<'_>, key: &[u8], put: Option<&Put>) {
    let needs_value = put.is_some_and(|put| put.value.is_none() || (put.wants_previous && reader.has_caller));
    if let Ok(Some(found)) = reader.get(&current_key(key))
        && needs_value
        && let Some(reference) = found.tuple().value.reference()
    {
        drop(reader.value(&reference));
    }
}
