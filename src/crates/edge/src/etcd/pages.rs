//! Reads a range of keys at one pinned revision, in pages of bounded size.

use distribkv_env::Env;
use distribkv_shard::route::call::Consistency;
use distribkv_state::mvcc::{Answer, ITEM_BYTES, OpResult, Pin, PinnedRead, Range, Ranged, Refusal};

use super::call::Call;
use super::large_reads;
use crate::grpc::{Status, etcd_error as error};
use crate::keyspace::{KeyspaceError, Served, Store};
use crate::limits::budget::Reservation;
use crate::scope::memory::MEMORY_PER_WEIGHT;

/// The largest page with several keys.
pub(super) const PAGE_BYTES_MAX: usize = 1 << 20;

/// A Range in key order that is in progress. A clone reads the same pages again.
#[derive(Clone)]
pub(super) struct Pages {
    /// The keys that are not read yet.
    rest: Range,
    pin: Pin,
    consistency: Consistency,
    /// The keys of the range before `rest`.
    count: u64,
    is_complete: bool,
}

/// Waits for the memory of one page. A call holds it for all its pages, so that it never waits while it has
/// a part of its answer.
pub(super) async fn reserve<E: Env, S: Store>(call: &Call<'_, E, S>) -> Result<Reservation, Status> {
    large_reads::reserve(call, PAGE_BYTES_MAX * MEMORY_PER_WEIGHT).await
}

impl Pages {
    pub(super) fn new(range: Range, consistency: Consistency, pin: Pin) -> Self {
        Self { rest: range, pin, consistency, count: 0, is_complete: false }
    }

    /// Whether the last page was returned.
    pub(super) fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Reads the next page. The count of the last one is that of the whole range. A single larger key comes
    /// with memory of its own.
    pub(super) async fn next<E: Env, S: Store>(
        &mut self,
        call: &Call<'_, E, S>,
    ) -> Result<(Served<Ranged>, Option<Reservation>), Status> {
        let (mut bytes_max, mut memory) = (PAGE_BYTES_MAX, None);
        loop {
            match self.next_within(call, bytes_max).await? {
                Ok(page) => return Ok((page, memory)),
                Err(needed) => (bytes_max, memory) = (needed, Some(call.budget.force_reserve(needed))),
            }
        }
    }

    /// Reads a page of at most this size, or returns the size that its first key needs.
    pub(super) async fn next_within<E: Env, S: Store>(
        &mut self,
        call: &Call<'_, E, S>,
        bytes_max: usize,
    ) -> Result<Result<Served<Ranged>, usize>, Status> {
        let query = PinnedRead::Page { range: self.rest.clone(), bytes_max }.with(&self.pin);
        let Served { revision, term, value } = match call.read_long(query, self.consistency).await {
            Ok(served) => served,
            Err(KeyspaceError::Refused(Refusal::AnswerTooLarge { bytes })) => {
                return Ok(Err(bytes as usize + ITEM_BYTES));
            }
            Err(error) => return Err(call.status_of(&error)),
        };
        let Answer::Op(OpResult::Range(page)) = value else { return Err(error::mismatch()) };
        let keys = page.kvs.len() as u64;
        self.is_complete = !page.has_more || keys == self.rest.limit;
        self.count += page.count;
        if !self.is_complete
            && let Some(last) = page.kvs.last()
        {
            self.rest.keys.key = [&last.key[..], &[0]].concat().into();
            self.rest.limit = self.rest.limit.saturating_sub(keys);
            self.rest.revision.get_or_insert(revision);
            // The local replica has that revision.
            self.consistency = Consistency::Stale;
        }
        Ok(Ok(Served { revision, term, value: Ranged { count: self.count, ..page } }))
    }
}
