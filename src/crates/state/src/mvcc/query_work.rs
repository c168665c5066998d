//! The work of each kind of query.

use std::ops::{ControlFlow, RangeInclusive};
use std::sync::Arc;

use bytes::Bytes;
use distribkv_base::ids::Revision;
use distribkv_base::planted::PlantedBug;

use super::answer::{Answer, Events, KeyValue, OpResult, Refusal};

use super::events::EventsRun;
use super::execution::Execution;
use super::key_set::KeySet;
use super::lease_check::LeaseCheck;
use super::limits::ITEM_BYTES;
use super::loading::{Item, Items};
use super::meter::Meter;
use super::mirror::MirrorQuery;
use super::range::read_single;
use super::reader::{Reader, Stop};
use super::request::{EventsQuery, KeyRange, LeaseId, PinnedRead, Query, Range};
use super::scan::Scan;
use super::selection::AnswerWeight;
use super::store::Store;
use crate::engine::table::ValueRef;

/// The revisions that a step may read.
#[derive(Clone, Copy)]
pub(super) struct History {
    pub(super) oldest: Revision,
    /// The revision of the query's pin, unless that is lost.
    pub(super) pinned: Option<Revision>,
}

/// The progress of [`PinnedRead::Stored`].
#[derive(Default)]
struct StoredRun {
    scan: Scan,
    keys: Vec<(KeyValue, Option<ValueRef>)>,
    bytes: usize,
}

/// The partial result of a query. Each kind of query uses at most one field.
#[derive(Default)]
pub(super) struct Work {
    execution: Option<Box<Execution>>,
    events: Option<Box<EventsRun>>,
    lease_keys: Option<Box<(Scan, Vec<Bytes>, AnswerWeight)>>,
    lease_check: Option<Box<LeaseCheck>>,
    stored: Option<Box<StoredRun>>,
    values: Option<Box<Items>>,
}

impl Work {
    /// The revisions that a Range or Txn in progress may read.
    pub(super) fn readable(&self) -> Option<RangeInclusive<Revision>> {
        self.execution.as_ref().map(|execution| execution.oldest()..=execution.revision())
    }

    /// Whether the next step of a pinned read takes its events from the window.
    pub(super) fn reads_window(&self, store: &Store, query: &Query) -> bool {
        let Query::Pinned(_, read) = query else { return false };
        let PinnedRead::Events { query, .. } = &**read else { return false };
        self.events
            .as_ref()
            .map_or(store.window.covers(query.from), |run| run.is_recent(query, &store.window))
    }

    /// Continues the query.
    pub(super) fn run(
        &mut self,
        reader: &mut Reader<'_>,
        store: &Store,
        query: &Query,
        history: History,
    ) -> Result<(Revision, Answer), Stop> {
        let (ledger, oldest) = (&store.ledger, history.oldest);
        let answer = match query {
            Query::Range { range, bytes_max } if range.keys.end.is_empty() && range.revision.is_none() => {
                let result = OpResult::Range(read_single(reader, range, ledger.revision)?);
                AnswerWeight::new(*bytes_max).add(result.weight())?;
                Answer::Op(result)
            }
            Query::Range { range, bytes_max } => {
                let execution = self.execution(ledger.revision, oldest, *bytes_max, Meter::default());
                return page(execution, reader, store, range, false);
            }
            Query::Pinned(_, read) => return self.run_pinned(reader, store, read, history),
            Query::Txn { txn, bytes_max } => {
                let execution = self.execution(ledger.revision, oldest, *bytes_max, Meter::of_query(ledger));
                let result = execution.txn(reader, ledger, txn)?;
                assert!(execution.take_plan().is_empty(), "a transaction with writes is run as a query");
                return Ok((execution.revision(), Answer::Op(result)));
            }
            Query::Events(query) => {
                let keys = Arc::new([&query.keys].into_iter().collect());
                Answer::Events(self.events(reader, store, query, &keys, oldest)?)
            }
            Query::LeaseKeys(lease) => self.lease_keys(reader, store, *lease, usize::MAX)?,
            &Query::LimitedLeaseKeys { lease, bytes_max } => {
                self.lease_keys(reader, store, lease, bytes_max)?
            }
            Query::Leases => Answer::Leases(ledger.leases.iter().map(|(id, _)| id).collect()),
            Query::Grants => Answer::Grants(ledger.leases.iter().collect()),
            Query::LeasesWithin(permitted) => {
                Answer::Leases(self.lease_check.get_or_insert_default().all(reader, ledger, permitted)?)
            }
            Query::CheckLeases { leases, permitted } => {
                self.lease_check.get_or_insert_default().these(reader, ledger, leases, permitted)?;
                Answer::Done
            }
            Query::Hash(revision) => hash(reader, store, *revision)?,
            Query::Summary => summary(store),
            // The number of keys is that of no revision.
            Query::Mirror(MirrorQuery::Status(_)) if store.is_writing() => return Err(Stop::Writing),
            Query::Mirror(MirrorQuery::Status(leases)) => mirror_status(store, leases.as_deref()),
            Query::Mirror(MirrorQuery::Keys { start, bytes_max }) => {
                let keys = KeyRange { key: start.clone(), ..KeyRange::all() };
                let execution = self.execution(ledger.revision, oldest, *bytes_max, Meter::default());
                return page(execution, reader, store, &Range { keys, ..Range::default() }, true);
            }
        };
        Ok((ledger.revision, answer))
    }

    fn run_pinned(
        &mut self,
        reader: &mut Reader<'_>,
        store: &Store,
        read: &PinnedRead,
        History { oldest, pinned }: History,
    ) -> Result<(Revision, Answer), Stop> {
        let (ledger, pinned) = (&store.ledger, pinned.ok_or(Refusal::Compacted { compacted: oldest }));
        let answer = match read {
            PinnedRead::Follow => Answer::Done,
            PinnedRead::Grants => Answer::Grants(ledger.leases.iter().collect()),
            PinnedRead::Page { range, bytes_max } => {
                let execution = self.execution(ledger.revision, oldest, *bytes_max, Meter::default());
                return page(execution, reader, store, range, true);
            }
            PinnedRead::Stored { start, bytes_max } => self.stored(reader, start, *bytes_max, pinned?)?,
            PinnedRead::Values(references) => {
                // Without the pin, the values may be collected, or their ids may be those of another state.
                pinned?;
                self.values(reader, references)?
            }
            PinnedRead::Events { query, keys } => {
                Answer::Events(self.events(reader, store, query, keys, oldest)?)
            }
        };
        Ok((ledger.revision, answer))
    }

    fn stored(
        &mut self,
        reader: &mut Reader<'_>,
        start: &Bytes,
        bytes_max: usize,
        revision: Revision,
    ) -> Result<Answer, Stop> {
        let StoredRun { scan, keys, bytes } = &mut **self.stored.get_or_insert_default();
        let rest = KeyRange { key: start.clone(), ..KeyRange::all() };
        scan.keys(reader, &rest, revision, &mut Meter::default(), |visit, _| {
            let (kv, reference) = visit.version().into_key_value(Bytes::copy_from_slice(visit.key));
            let weight = kv.weight();
            keys.push((kv, reference));
            *bytes += weight;
            Ok(if *bytes < bytes_max { ControlFlow::Continue(weight) } else { ControlFlow::Break(()) })
        })?;
        Ok(Answer::Stored(std::mem::take(keys)))
    }

    fn values(&mut self, reader: &mut Reader<'_>, references: &[ValueRef]) -> Result<Answer, Stop> {
        let items = self.values.get_or_insert_default();
        for reference in &references[items.len()..] {
            items.push(Item { kv: KeyValue::default(), pending: Some(*reference) });
        }
        Ok(Answer::Values(items.finish(reader)?.into_iter().map(|kv| kv.value).collect()))
    }

    fn execution(
        &mut self,
        newest: Revision,
        oldest: Revision,
        bytes_max: usize,
        meter: Meter,
    ) -> &mut Execution {
        self.execution.take_if(|execution| !(oldest..=newest).contains(&execution.revision()));
        let execution =
            self.execution.get_or_insert_with(|| Box::new(Execution::new(newest, oldest, bytes_max, meter)));
        execution.set_oldest(oldest);
        execution
    }

    fn events(
        &mut self,
        reader: &mut Reader<'_>,
        store: &Store,
        query: &EventsQuery,
        keys: &Arc<KeySet>,
        oldest: Revision,
    ) -> Result<Events, Stop> {
        let events = self.events.get_or_insert_with(|| Box::new(EventsRun::new(Arc::clone(keys))));
        let is_recent = events.is_recent(query, &store.window);
        let first = first_replayed(store);
        if query.from.revision < first || (query.from.revision < oldest && !(query.is_live && is_recent)) {
            return Err(Refusal::Compacted { compacted: oldest.max(first) }.into());
        }
        if is_recent {
            return events.run_recent(reader, query, &store.window, &store.ledger);
        }
        events.run(reader, query, &store.ledger, oldest)
    }

    /// Attachments have no history. A list that takes several steps has each key as it was at one of them.
    fn lease_keys(
        &mut self,
        reader: &mut Reader<'_>,
        store: &Store,
        lease: LeaseId,
        bytes_max: usize,
    ) -> Result<Answer, Stop> {
        store.ledger.leases.get(lease)?;
        if store.is_writing() {
            return Err(Stop::Writing);
        }
        let start = || Box::new((Scan::default(), Vec::new(), AnswerWeight::new(bytes_max)));
        let (scan, keys, weight) = &mut **self.lease_keys.get_or_insert_with(start);
        scan.attached(reader, lease, |_, key| {
            weight.add(ITEM_BYTES + key.len())?;
            keys.push(Bytes::copy_from_slice(key));
            Ok(())
        })?;
        Ok(Answer::LeaseKeys(std::mem::take(keys)))
    }
}

fn page(
    execution: &mut Execution,
    reader: &mut Reader<'_>,
    store: &Store,
    range: &Range,
    may_be_cut: bool,
) -> Result<(Revision, Answer), Stop> {
    let result = execution.page(reader, range, &store.page_counts, may_be_cut)?;
    Ok((execution.revision(), Answer::Op(result)))
}

fn hash(reader: &mut Reader<'_>, store: &Store, revision: Option<Revision>) -> Result<Answer, Stop> {
    let (ledger, compacted) = (&store.ledger, store.ledger.compacted());
    let hash = match revision {
        Some(revision) if revision < compacted => return Err(Refusal::Compacted { compacted }.into()),
        Some(revision) if revision > ledger.revision => return Err(Refusal::FutureRevision.into()),
        Some(revision) => reader.checkpoint(revision)?.map_or(0, |checkpoint| checkpoint.hash),
        None if store.is_writing() => return Err(Stop::Writing),
        None => ledger.hash,
    };
    // Inverted, because clients take 0, the hash of an empty history, for a missing field.
    Ok(Answer::Hash { hash: !(hash >> 32) as u32, compacted })
}

fn first_replayed(store: &Store) -> Revision {
    if store.planted.is(PlantedBug::MirrorWatchFromBaseServed) {
        return Revision(0);
    }
    store.ledger.first_replayed()
}

fn mirror_status(store: &Store, wanted: Option<&[LeaseId]>) -> Answer {
    let leases = &store.ledger.leases;
    let listed = match wanted {
        Some(ids) => ids.iter().filter_map(|id| Some((*id, leases.get(*id).ok()?.ttl))).collect(),
        None => leases.iter().collect(),
    };
    Answer::Mirror(Box::new(store.ledger.status(listed)))
}

fn summary(store: &Store) -> Answer {
    let ledger = &store.ledger;
    Answer::Summary {
        compacted: ledger.compacted(),
        bytes: ledger.used_bytes(),
        stored_bytes: store.stored_bytes(),
        leases: ledger.leases.iter().len() as u64,
        alarms: ledger.alarms.iter().copied().collect(),
    }
}
