//! Reads a range in pages at one revision.

use crate::error::Error;
use crate::keyspace::caller::{Answered, Caller};
use crate::keyspace::history::{History, other_history};
use crate::wire::etcdserverpb::RangeRequest;
use crate::wire::mvccpb::KeyValue;

/// A request can only limit the number of keys, so each page estimates from the previous one how many keys
/// have this size.
const PAGE_BYTES: usize = 4 << 20;
const FIRST_PAGE_KEYS: usize = 32;
const PAGE_KEYS_MAX: usize = 10_000;

/// A scan of the etcd keyspace in progress. Its pages form one snapshot.
pub struct Pages {
    caller: Caller,
    /// The request for the next page.
    request: RangeRequest,
    /// The number of keys that the caller still wants; 0 at the end.
    remaining: i64,
    history: History,
}

impl Pages {
    pub(super) fn new(caller: Caller, request: RangeRequest) -> Self {
        let remaining = if request.limit > 0 { request.limit } else { i64::MAX };
        let limit = remaining.min(FIRST_PAGE_KEYS as i64);
        let request = RangeRequest { limit, sort_order: 0, sort_target: 0, ..request };
        Self { caller, request, remaining, history: History::default() }
    }

    /// The revision of the snapshot, known after the first call of [`Pages::next`]. A watch from the next
    /// revision gets exactly the changes since the snapshot.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.request.revision
    }

    /// Returns the next keys in order, and `None` after the last. After an error, the call can be repeated.
    ///
    /// # Errors
    /// [`Error::ChangeRequest`] if the revision has been compacted meanwhile, or the cluster was replaced:
    /// start a new scan.
    pub async fn next(&mut self) -> Result<Option<Vec<KeyValue>>, Error> {
        if self.remaining <= 0 {
            return Ok(None);
        }
        let Answered { address, identity, response: page } = self.caller.range(self.request.clone()).await?;
        if !self.history.accepts(identity, page.header) {
            return Err(other_history(&address));
        }
        if self.request.revision <= 0 {
            self.request.revision = page.header.unwrap_or_default().revision;
        }
        let keys = page.kvs.len();
        self.remaining = if page.more { self.remaining - keys as i64 } else { 0 };
        let Some(last) = page.kvs.last() else { return Ok(None) };
        let bytes: usize = page.kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum();
        let next_keys = (keys * PAGE_BYTES / bytes.max(1)).clamp(1, PAGE_KEYS_MAX.min(keys * 4));
        self.request.limit = self.remaining.min(next_keys as i64);
        self.request.key = [&last.key[..], &[0]].concat().into();
        Ok(Some(page.kvs))
    }
}
