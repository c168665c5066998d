//! Reads durable entries back, for followers that lag behind and for replicas that start.
//!
//! Invariants:
//! - Returned entries are durable and belong to one history. If entries are replaced during a read, it ends
//!   before them or starts again.
//! - Every batch is verified whenever it is read from disk. Damage and unreadable blocks are returned as
//!   errors.
//! - A segment is not released while it is read.
//!
//! A reader runs on its lane's core. It keeps few batches in memory ([`batch_cache`](super::batch_cache)),
//! because entries that are read often are still in Raft's memory.

use std::rc::Rc;

use bytes::Bytes;
use distribkv_base::ids::{Index, ShardId, Term};
use distribkv_env::{Env, File, OpenMode};
use distribkv_raft::Entry;

use super::bad_sectors::{BadBlock, RetryBudget, read_with_retries};
use super::batch_cache::{BatchAt, Lookup};
use super::index::{ShardIndex, Span};
use crate::error::{Damage, DamageKind, LogFailure, LogOperation, ReadError};
use crate::format::batch::{Batch, NotABatch, Place};
use crate::format::record::{Record, RecordError};
use crate::shared::{Pin, Shared};

/// Bytes read at once if more than one batch is needed. The batches that follow are usually read next, by
/// the same shard or, during a start, by another one.
const READ_AHEAD_BYTES: usize = 512 << 10;

/// A batch that is being read from disk. Other readers that wait for it are notified on drop, even if the
/// read fails or is cancelled.
struct Load<E: Env> {
    shared: Rc<Shared<E>>,
    at: BatchAt,
    bytes: Option<Rc<Vec<u8>>>,
}

impl<E: Env> Drop for Load<E> {
    fn drop(&mut self) {
        self.shared.batch_cache.borrow_mut().finish_load(self.at, self.bytes.as_ref());
    }
}

/// One step of a read: the batch to read, and the shard's replacement counter at that time.
struct Round {
    span: Span,
    place: Place,
    replaced: u64,
}

/// Reads the entries of a shard.
pub(crate) struct Reader<'a, E: Env> {
    shared: &'a Rc<Shared<E>>,
    shard: ShardId,
    /// The detached fragment to read instead of the log.
    fragment: Option<usize>,
}

impl<'a, E: Env> Reader<'a, E> {
    pub(crate) fn new(shared: &'a Rc<Shared<E>>, shard: ShardId, fragment: Option<usize>) -> Self {
        Self { shared, shard, fragment }
    }

    /// Returns the durable entries from `first` to `last`, limited to `bytes_max` but at least one.
    pub(crate) async fn read(
        &self,
        first: Index,
        last: Index,
        bytes_max: usize,
    ) -> Result<Vec<Entry>, ReadError> {
        let mut wanted = Wanted { next: first, last, bytes_left: bytes_max, entries: Vec::new() };
        let mut replaced = None;
        loop {
            let round = self.round(wanted.next)?;
            if *replaced.get_or_insert(round.replaced) != round.replaced {
                // Entries were replaced while this read waited for the disk. The entries read so far belong
                // to one history, the rest to another.
                if !wanted.entries.is_empty() {
                    return Ok(wanted.entries);
                }
                replaced = Some(round.replaced);
            }
            let is_more_wanted = wanted.last > round.span.last;
            let bytes = self.read_batch(&round, is_more_wanted).await?;
            let is_current = self.round(wanted.next).is_ok_and(|now| now.replaced == round.replaced);
            if !is_current && wanted.entries.is_empty() {
                continue;
            }
            let place = self.shared.config.place(round.place, &bytes);
            let damage = |why| self.damage(&round.span, why);
            if !is_current || wanted.take(self.shard, &bytes, &place, &round.span).map_err(damage)? {
                return Ok(wanted.entries);
            }
            if self.fragment.is_none() && wanted.next > self.last_durable() {
                return Ok(wanted.entries);
            }
        }
    }

    fn last_durable(&self) -> Index {
        self.shared.index.borrow().shard(self.shard).map_or(Index(0), ShardIndex::last)
    }

    fn round(&self, next: Index) -> Result<Round, ReadError> {
        let index = self.shared.index.borrow();
        let Some(index) = index.shard(self.shard) else {
            return Err(ReadError::Beyond { last: Index(0) });
        };
        match self.fragment.map_or_else(|| index.span_at(next), |at| index.fragment_span_at(at, next)) {
            Some(span) => {
                let salt = self.shared.segments.borrow().salt(span.at.segment).unwrap_or(0);
                let place = self.shared.place(span.at.segment, salt);
                Ok(Round { span, place, replaced: index.replaced() })
            }
            None if next < index.first() => Err(ReadError::Released { first: index.first() }),
            None => Err(ReadError::Beyond { last: index.last() }),
        }
    }

    /// Returns a verified batch from the cache or from disk.
    async fn read_batch(&self, round: &Round, goes_on: bool) -> Result<Rc<Vec<u8>>, ReadError> {
        let at = (round.span.at.segment, round.span.at.offset);
        loop {
            let lookup = self.shared.batch_cache.borrow_mut().lookup(at, round.span.at.bytes as usize);
            match lookup {
                Lookup::Hit(bytes) => return Ok(bytes),
                Lookup::Loading(here) => drop(here.await),
                Lookup::Miss => break,
            }
        }
        let mut load = Load { shared: Rc::clone(self.shared), at, bytes: None };
        let bytes = Rc::new(self.read_from_disk(round, goes_on).await?);
        load.bytes = Some(Rc::clone(&bytes));
        Ok(bytes)
    }

    async fn read_from_disk(&self, round: &Round, goes_on: bool) -> Result<Vec<u8>, ReadError> {
        let (span, place) = (&round.span, round.place);
        let (segment, offset, len) = (span.at.segment, span.at.offset, span.at.bytes as usize);
        let _pin = Pin::new(self.shared, segment);
        let path = self.shared.path(segment);
        let failed = |source| ReadError::Failed(LogFailure::at(LogOperation::Read, &path, offset, source));
        let bad = |error| ReadError::Damaged(Damage::of_block(path.clone(), BadBlock { offset, error }));
        let (env, retries) = (&self.shared.env, RetryBudget::default());
        let known = self.shared.open_files.borrow().get(segment);
        let file = match known {
            Some(file) => file,
            None => {
                let open = async || env.open(&path, OpenMode::Read).await;
                let file = read_with_retries(env, &retries, open).await.map_err(failed)?;
                let file = Rc::new(file.map_err(bad)?);
                self.shared.open_files.borrow_mut().insert(segment, Rc::clone(&file));
                file
            }
        };
        if goes_on && len < READ_AHEAD_BYTES {
            // If the longer read fails, the batch alone is read below.
            let bytes = file.read_at(offset, READ_AHEAD_BYTES).await.unwrap_or_default();
            if Batch::decode(&bytes, &place).is_ok_and(|batch| batch.bytes() == len) {
                self.cache_following(&bytes, offset, len, &place);
                return Ok(bytes[..len].to_vec());
            }
        }
        let read = async || file.read_at(offset, len).await;
        let bytes = read_with_retries(env, &retries, read).await.map_err(failed)?.map_err(bad)?;
        let place = self.shared.config.place(place, &bytes);
        match Batch::decode(&bytes, &place) {
            Ok(_) => Ok(bytes),
            Err(found) => Err(self.damage(span, Unreadable::Batch(found))),
        }
    }

    /// Caches the valid batches that were read after the requested one.
    fn cache_following(&self, bytes: &[u8], offset: u64, mut at: usize, place: &Place) {
        let mut cache = self.shared.batch_cache.borrow_mut();
        while let Some(Ok(batch)) = bytes.get(at..).map(|rest| Batch::decode(rest, place)) {
            let len = batch.bytes();
            cache.insert_prefetched((place.segment, offset + at as u64), &bytes[at..at + len]);
            at += len;
        }
    }

    fn damage(&self, span: &Span, why: Unreadable) -> ReadError {
        let kind = match why {
            Unreadable::Batch(found) => DamageKind::Unreadable { found },
            Unreadable::Record(error) => DamageKind::Record(error),
            Unreadable::Content => DamageKind::Content,
        };
        ReadError::Damaged(Damage { file: self.shared.path(span.at.segment), offset: span.at.offset, kind })
    }
}

/// Why a durable batch does not return its entries.
pub(crate) enum Unreadable {
    Batch(NotABatch),
    Record(RecordError),
    Content,
}

impl From<RecordError> for Unreadable {
    fn from(error: RecordError) -> Self {
        Self::Record(error)
    }
}

/// The remaining part of a read.
struct Wanted {
    next: Index,
    last: Index,
    bytes_left: usize,
    entries: Vec<Entry>,
}

impl Wanted {
    /// Takes the requested entries of a batch. Returns true if the read is complete.
    fn take(&mut self, shard: ShardId, bytes: &[u8], place: &Place, span: &Span) -> Result<bool, Unreadable> {
        let batch = Batch::decode(bytes, place).map_err(Unreadable::Batch)?;
        let held = entries_of(shard, &batch, self.next, self.last.min(span.last))?;
        if held.first().map(|entry| entry.0) != Some(self.next) {
            return Err(Unreadable::Content);
        }
        for (index, term, data) in held {
            if !self.entries.is_empty() && data.len() > self.bytes_left {
                return Ok(true);
            }
            self.bytes_left = self.bytes_left.saturating_sub(data.len());
            // Copied, so that one small entry does not keep a whole batch in memory.
            self.entries.push(Entry { index, term, data: Bytes::copy_from_slice(data) });
            self.next = index.next();
        }
        Ok(self.next > self.last)
    }
}

/// An entry within an encoded batch.
type Held<'a> = (Index, Term, &'a [u8]);

/// The entries of a shard in a batch from `first` to `last`. A later record replaces earlier ones at its
/// index and above.
pub(crate) fn entries_of<'a>(
    shard: ShardId,
    batch: &Batch<'a>,
    first: Index,
    last: Index,
) -> Result<Vec<Held<'a>>, Unreadable> {
    let mut held: Vec<Held<'a>> = Vec::new();
    batch.each_record(|record| {
        if let Record::Entry { shard: of, index, term, data } = record
            && of == shard
        {
            while held.last().is_some_and(|known| known.0 >= index) {
                held.pop();
            }
            if first <= index && index <= last {
                held.push((index, term, data));
            }
        }
        Ok::<(), Unreadable>(())
    })?;
    Ok(held)
}
