//! Reads a range of keys at one revision, in pages of bounded size.
//!
//! A page has a limit of keys, which follows the sizes in the previous page. If it still exceeds its memory,
//! it is read again with fewer keys.

use distribkv_base::ids::Revision;
use distribkv_env::Env;
use distribkv_shard::route::call::Consistency;
use distribkv_state::mvcc::{Answer, KeyValue, OpResult, Query, Range, Ranged, Refusal};

use super::call::Call;
use super::{error, large_reads};
use crate::budget::Reservation;
use crate::grpc::status::Status;
use crate::keyspace::{KeyspaceError, Served};
use crate::memory::MEMORY_PER_WEIGHT;
use crate::store::Store;

/// The largest page with several keys.
const PAGE_BYTES_MAX: usize = 2 << 20;
const FIRST_PAGE_KEYS: u64 = 64;
/// The most that the limit of keys changes from one attempt to the next.
const LIMIT_FACTOR: u64 = 8;

/// A Range in key order that is in progress.
pub(super) struct Pages {
    /// The keys that are not read yet.
    rest: Range,
    consistency: Consistency,
    page_keys: u64,
    is_complete: bool,
}

impl Pages {
    pub(super) fn new(range: Range, consistency: Consistency) -> Self {
        Self { rest: range, consistency, page_keys: FIRST_PAGE_KEYS, is_complete: false }
    }

    /// Whether the last page was returned.
    pub(super) fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Reads the next page. Its count includes the later ones.
    pub(super) async fn next<E: Env, S: Store>(
        &mut self,
        call: &Call<'_, E, S>,
    ) -> Result<(Served<Ranged>, Reservation), Status> {
        let limit = if self.rest.limit == 0 { self.page_keys } else { self.page_keys.min(self.rest.limit) };
        let query =
            |limit, bytes_max| Query::Range { range: Range { limit, ..self.rest.clone() }, bytes_max };
        let (Served { revision, term, value }, reserved) =
            read_some(call, limit, query, self.consistency).await?;
        let weight = value.weight() as u64;
        let Answer::Op(OpResult::Range(page)) = value else { return Err(error::mismatch()) };
        let keys = page.kvs.len() as u64;
        self.is_complete = !page.has_more || keys == self.rest.limit;
        self.page_keys = (keys * (PAGE_BYTES_MAX / 2) as u64 / weight).min(keys * LIMIT_FACTOR).max(1);
        page.kvs.last().inspect(|last| self.continue_after(last, keys, revision));
        Ok((Served { revision, term, value: page }, reserved))
    }

    fn continue_after(&mut self, last: &KeyValue, keys: u64, newest: Revision) {
        self.rest.keys.key = [&last.key[..], &[0]].concat().into();
        self.rest.limit = self.rest.limit.saturating_sub(keys);
        self.rest.revision.get_or_insert(newest);
        // The local replica has that revision.
        self.consistency = Consistency::Stale;
    }
}

/// Runs a query for at most `keys` keys, and for fewer if the answer exceeds the size of a page. `query_of`
/// gets the number of keys and the limit of bytes.
pub(super) async fn read_some<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    mut keys: u64,
    query_of: impl Fn(u64, usize) -> Query,
    consistency: Consistency,
) -> Result<(Served<Answer>, Reservation), Status> {
    let mut reserved = large_reads::reserve(call, PAGE_BYTES_MAX * MEMORY_PER_WEIGHT).await?;
    loop {
        let due = if consistency == Consistency::Stale { call.due_late() } else { call.due() };
        match call.edge.keyspace().read(query_of(keys, PAGE_BYTES_MAX), consistency, due).await {
            Ok(served) => {
                reserved.shrink_to(served.value.weight() * MEMORY_PER_WEIGHT);
                return Ok((served, reserved));
            }
            Err(KeyspaceError::Refused(Refusal::AnswerTooLarge { bytes })) if keys == 1 => {
                drop(reserved);
                return large_reads::repeat(call, query_of(1, 0), consistency, bytes).await;
            }
            Err(KeyspaceError::Refused(Refusal::AnswerTooLarge { .. })) => keys = keys.div_ceil(LIMIT_FACTOR),
            Err(error) => return Err(call.status_of(&error)),
        }
    }
}
