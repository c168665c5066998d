//! Runs queries in steps. A Range or Txn reads the revision that was the newest at its first step, and starts
//! again if a compaction overtakes that revision.

use bytes::Bytes;
use distribkv_base::ids::Revision;

use super::answer::{Answer, Events, OpResult, Refusal};

use super::events::EventsRun;
use super::execution::Execution;
use super::lease_check::LeaseCheck;
use super::meter::Meter;
use super::range::read_single;
use super::reader::{Reader, Stop};
use super::request::{EventsQuery, LeaseId, Query};
use super::scan::Scan;
use super::selection::AnswerWeight;
use super::store::Store;
use crate::engine::held::Held;

/// The progress of a query. The driver creates it with `default` and keeps it next to the query.
#[derive(Default)]
pub struct QueryRun {
    pub(super) held: Held,
    pub(super) work: Work,
    /// Identifies the state that the references to values belong to.
    pub(super) origin: u64,
}

impl std::fmt::Debug for QueryRun {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("QueryRun").finish_non_exhaustive()
    }
}

/// The partial result of a query. Each kind of query uses at most one field.
#[derive(Default)]
pub(super) struct Work {
    execution: Option<Box<Execution>>,
    events: Option<Box<EventsRun>>,
    lease_keys: Option<Box<(Scan, Vec<Bytes>)>>,
    lease_check: Option<Box<LeaseCheck>>,
}

impl Work {
    /// Continues the query. `oldest` is the oldest revision that may be read.
    pub(super) fn run(
        &mut self,
        reader: &mut Reader<'_>,
        store: &Store,
        query: &Query,
        oldest: Revision,
    ) -> Result<(Revision, Answer), Stop> {
        let ledger = &store.ledger;
        let answer = match query {
            Query::Range { range, bytes_max } if range.keys.end.is_empty() && range.revision.is_none() => {
                let result = OpResult::Range(read_single(reader, range, ledger.revision)?);
                AnswerWeight::new(*bytes_max).add(result.weight())?;
                Answer::Op(result)
            }
            Query::Range { range, bytes_max } => {
                let execution = self.execution(ledger.revision, oldest, *bytes_max, Meter::default());
                return Ok((
                    execution.revision(),
                    Answer::Op(execution.page(reader, range, &store.page_counts)?),
                ));
            }
            Query::Txn { txn, bytes_max } => {
                let execution = self.execution(ledger.revision, oldest, *bytes_max, Meter::of_query(ledger));
                let result = execution.txn(reader, ledger, txn)?;
                assert!(execution.take_plan().is_empty(), "a transaction with writes is run as a query");
                return Ok((execution.revision(), Answer::Op(result)));
            }
            Query::Events(query) => Answer::Events(self.events(reader, store, query, oldest)?),
            Query::LeaseKeys(lease) => Answer::LeaseKeys(self.lease_keys(reader, store, *lease)?),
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
        };
        Ok((ledger.revision, answer))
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
        oldest: Revision,
    ) -> Result<Events, Stop> {
        let events = self.events.get_or_insert_default();
        let is_recent = store.window.covers(events.next(query));
        if query.from.revision < oldest && !(query.is_live && is_recent) {
            return Err(Refusal::Compacted { compacted: oldest }.into());
        }
        if is_recent {
            return events.run_recent(reader, query, &store.window, &store.ledger);
        }
        events.run(reader, query, &store.ledger)
    }

    /// Attachments have no history. A list that takes several steps has each key as it was at one of them.
    fn lease_keys(
        &mut self,
        reader: &mut Reader<'_>,
        store: &Store,
        lease: LeaseId,
    ) -> Result<Vec<Bytes>, Stop> {
        store.ledger.leases.get(lease)?;
        if store.is_writing() {
            return Err(Stop::Budget);
        }
        let (scan, keys) = &mut **self.lease_keys.get_or_insert_default();
        scan.attached(reader, lease, |_, key| {
            keys.push(Bytes::copy_from_slice(key));
            Ok(())
        })?;
        Ok(std::mem::take(keys))
    }
}

fn hash(reader: &mut Reader<'_>, store: &Store, revision: Option<Revision>) -> Result<Answer, Stop> {
    let (ledger, compacted) = (&store.ledger, store.ledger.compacted());
    let hash = match revision {
        Some(revision) if revision < compacted => return Err(Refusal::Compacted { compacted }.into()),
        Some(revision) if revision > ledger.revision => return Err(Refusal::FutureRevision.into()),
        Some(revision) => reader.checkpoint(revision)?.map_or(0, |checkpoint| checkpoint.hash),
        None if store.is_writing() => return Err(Stop::Budget),
        None => ledger.hash,
    };
    // Inverted, because clients take 0, the hash of an empty history, for a missing field.
    Ok(Answer::Hash { hash: !(hash >> 32) as u32, compacted })
}

fn summary(store: &Store) -> Answer {
    let ledger = &store.ledger;
    Answer::Summary {
        compacted: ledger.compacted(),
        bytes: ledger.sums().bytes,
        stored_bytes: store.stored_bytes(),
        leases: ledger.leases.iter().len() as u64,
        alarms: ledger.alarms.iter().copied().collect(),
    }
}
