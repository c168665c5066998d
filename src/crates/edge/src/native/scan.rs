//! `KV/Scan`: the keys of all shards, merged in order and returned in pages.
//!
//! Keys are distributed over the shards by hash. Therefore every shard is asked for its next keys, and the
//! parts are merged:
//!
//! ```text
//! shard 0   a  d  e │ more from f
//! shard 1   b  g    │ more from k      page: a b c d e; not g: shard 0 may have a smaller key
//! shard 2   c       │ no more
//! ```
//!
//! A range within one tag has only one shard. Otherwise each is asked for its expected share of the limit.
//!
//! Invariants:
//! - A key is only returned while a part of every unfinished shard is buffered, so no smaller key can
//!   follow.
//! - A page contains the revision of every shard that contributed to it.
//! - The buffered parts are limited by the size of a page, divided among the shards, plus one pair for each
//!   shard. They count as bytes in flight. Without room, a scan drops them, and reads them again later.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::task::Poll;

use bytes::Bytes;
use distribkv_base::ids::ShardId;
use distribkv_base::slot;
use distribkv_client::wire::v1;
use distribkv_env::{Env, Instant};
use distribkv_shard::route::call::{Answered, Body, Consistency, Request};
use distribkv_state::auth::Rights;
use distribkv_state::kv::{KeyValue, Query, QueryAnswer, ScanKeys};
use prost::Message as _;

use super::{ANSWER_BYTES_SHORT, Scope, encode, reserve_answer};
use crate::access::Caller;
use crate::call::{Messages, Reply};
use crate::grpc::{CallError, Status, guard};
use crate::keyspace::Store;
use crate::limits::budget::{Budget, Reservation};
use crate::native::convert::{answer, request};
use crate::scope::authorize;

/// The smallest part that is requested from a shard, in bytes.
const PART_BYTES_MIN: usize = 4 << 10;

/// The overhead of the encoding for each pair and each header, in bytes.
const PAIR_OVERHEAD_BYTES: usize = 64;

pub(crate) async fn serve<E: Env, S: Store>(
    scope: &Scope<E, S>,
    budget: &Budget,
    caller: &Caller,
    mut messages: Messages,
    mut reply: Reply,
    deadline: Option<Instant>,
) {
    let page_deadline = || scope.deadline(deadline);
    let begin = async {
        let message = messages.single().await?;
        let (message, _reserved) = message.decode::<v1::ScanRequest>()?;
        let mut scan = Scan::new(scope, budget, message)?;
        let page = scan.permitted_page(scope, caller, page_deadline()).await?;
        Ok::<_, CallError>((scan, page))
    };
    let due = Some(page_deadline());
    let begun = guard(scope.env(), due, |context| reply.poll_gone(context), begin).await;
    let (mut scan, mut page) = match begun.flatten() {
        Ok(begun) => begun,
        Err(error) => return reply.abort(scope, error),
    };
    let Ok(mut answers) = reply.start(scope, deadline) else { return };
    answers.outlast_deadline(scope);
    let sending = async {
        while !page.headers.is_empty() {
            let frame = encode(scope, &std::mem::take(&mut page))?;
            let reserved = budget.try_reserve_unread(frame.len()).ok_or_else(Status::no_room_for_answer)?;
            answers.send(frame).await?;
            drop(reserved);
            let due = scope.deadline(deadline.filter(|deadline| *deadline > scope.env().now()));
            let next = scan.permitted_page(scope, caller, due);
            page =
                guard(scope.env(), Some(due), |context| answers.poll_gone(context), next).await.flatten()?;
            if page.kvs.is_empty() {
                break;
            }
        }
        Ok(())
    };
    let outcome = sending.await;
    answers.end(outcome);
}

struct Scan {
    start: Bytes,
    end: Bytes,
    /// The number of keys that may still be returned; `None`: no limit.
    left: Option<u64>,
    keys: ScanKeys,
    consistency: Consistency,
    parts: Vec<Part>,
    memory: RefCell<Memory>,
}

/// The bytes of the parts and of the page.
struct Memory {
    used: usize,
    reserved: Reservation,
    /// Whether the scan has waited for `reserved`. It then completes its page in any case.
    has_waited: bool,
}

impl Memory {
    /// Counts an answer, and returns whether it may be kept.
    fn admits(&mut self, bytes: usize) -> bool {
        self.used += bytes;
        let missing = self.used.saturating_sub(self.reserved.bytes() + ANSWER_BYTES_SHORT);
        missing == 0 || self.reserved.try_grow(missing) || self.has_waited
    }
}

/// The buffered keys of one shard.
struct Part {
    shard: ShardId,
    kvs: VecDeque<KeyValue>,
    /// The start of its next part; `None`: the shard is finished.
    more: Option<Bytes>,
    header: Option<v1::ResponseHeader>,
    /// The current page has to include the header.
    is_in_page: bool,
    /// The number of its keys that were returned.
    returned: u64,
}

impl Part {
    fn needs_more(&self) -> bool {
        self.kvs.is_empty() && self.more.is_some()
    }
}

impl Scan {
    /// The next page, if the caller may still read the whole range.
    async fn permitted_page<E: Env, S: Store>(
        &mut self,
        scope: &Scope<E, S>,
        caller: &Caller,
        deadline: Instant,
    ) -> Result<v1::ScanResponse, Status> {
        let reads_range = |rights: Rights<'_>| rights.scan(&self.start, &self.end);
        let freshness = scope.access().freshness_of_read(caller, self.consistency, reads_range);
        authorize(scope, caller, freshness, deadline, reads_range).await?;
        self.page(scope, deadline).await
    }

    fn new<E: Env, S: Store>(
        scope: &Scope<E, S>,
        budget: &Budget,
        message: v1::ScanRequest,
    ) -> Result<Self, Status> {
        let consistency = request::consistency(message.consistency)?;
        let check = Query::Scan {
            start: message.start.clone(),
            end: message.end.clone(),
            limit: 0,
            bytes_max: 0,
            keys: ScanKeys::Whole,
        };
        check.check(scope.kv_limits()).map_err(|refusal| Status::of_refusal(&refusal))?;
        let part = |shard| Part {
            shard: ShardId(shard),
            kvs: VecDeque::new(),
            more: Some(message.start.clone()),
            header: None,
            is_in_page: false,
            returned: 0,
        };
        let is_empty = !message.end.is_empty() && message.start >= message.end;
        let count = scope.store().identity().shards;
        let shards = if is_empty {
            0..0
        } else if slot::is_within_tag(&message.start, &message.end) {
            let only = slot::shard_of_key(&message.start, count);
            only.0..only.0 + 1
        } else {
            0..count
        };
        Ok(Self {
            start: message.start.clone(),
            end: message.end,
            left: (message.limit > 0).then_some(message.limit),
            keys: if message.keys_only { ScanKeys::KeysOnly } else { ScanKeys::Whole },
            consistency,
            parts: shards.map(part).collect(),
            memory: RefCell::new(Memory { used: 0, reserved: budget.force_reserve(0), has_waited: false }),
        })
    }

    /// Returns the next page. An empty one is the end.
    async fn page<E: Env, S: Store>(
        &mut self,
        scope: &Scope<E, S>,
        deadline: Instant,
    ) -> Result<v1::ScanResponse, Status> {
        let limits = *scope.limits();
        let mut page = v1::ScanResponse::default();
        let mut bytes = 0;
        while self.left != Some(0)
            && page.kvs.len() < limits.scan_keys_max as usize
            && bytes < limits.scan_bytes_max
        {
            if !self.refill(scope, deadline).await? {
                if !page.kvs.is_empty() {
                    break;
                }
                self.wait_for_room(scope, deadline).await?;
                continue;
            }
            let Some(kv) = self.take_smallest() else { break };
            bytes += kv.key.len() + kv.value.len() + PAIR_OVERHEAD_BYTES;
            page.kvs.push(answer::key_value(kv));
            self.left = self.left.map(|left| left - 1);
        }
        page.headers = self.take_headers();
        if self.left == Some(0) {
            // Release the buffered keys, because the client may take long to read the last page.
            self.parts.clear();
        }
        let memory = self.memory.get_mut();
        memory.used =
            self.parts.iter().flat_map(|part| &part.kvs).map(|kv| kv.key.len() + kv.value.len()).sum();
        memory.reserved.shrink_to(memory.used.min(memory.reserved.bytes()));
        memory.has_waited = false;
        assert!(bytes <= limits.scan_bytes_max + largest_pair(scope), "a page of {bytes} bytes");
        debug_assert!(page.encoded_len() <= bytes + page.headers.len() * PAIR_OVERHEAD_BYTES);
        Ok(page)
    }

    /// Drops the parts, so that waiting scans hold no memory, and waits for as much room as they needed.
    async fn wait_for_room<E: Env, S: Store>(
        &mut self,
        scope: &Scope<E, S>,
        deadline: Instant,
    ) -> Result<(), Status> {
        for part in &mut self.parts {
            if let Some(first) = std::mem::take(&mut part.kvs).pop_front() {
                part.more = Some(Bytes::copy_from_slice(&first.key));
            }
        }
        let memory = self.memory.get_mut();
        memory.reserved.shrink_to(0);
        let reserved = reserve_answer(scope.env(), memory.reserved.budget(), memory.used, deadline).await?;
        *memory = Memory { used: 0, reserved, has_waited: true };
        Ok(())
    }

    /// Requests parts until every unfinished shard has buffered keys. A part may be empty, if its range
    /// contains only deleted keys. Returns false if there is no room for a part.
    async fn refill<E: Env, S: Store>(
        &mut self,
        scope: &Scope<E, S>,
        deadline: Instant,
    ) -> Result<bool, Status> {
        while self.parts.iter().any(Part::needs_more) {
            if !self.ask(scope, deadline).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Requests the next part of every unfinished shard without buffered keys, some shards at a time.
    async fn ask<E: Env, S: Store>(
        &mut self,
        scope: &Scope<E, S>,
        deadline: Instant,
    ) -> Result<bool, Status> {
        let mut has_room = true;
        let cluster = scope.store().identity().cluster;
        let wanted: Vec<usize> = (0..self.parts.len()).filter(|at| self.parts[*at].needs_more()).collect();
        for group in wanted.chunks(scope.limits().scan_parallel_max) {
            let calls = group.iter().map(|at| {
                let part = &self.parts[*at];
                let answering = scope.store().call(part.shard, self.request(scope, part), deadline);
                async { answering.await.map(|it| self.memory.borrow_mut().admits(it.weight()).then_some(it)) }
            });
            let answers = join_all(calls).await;
            for (at, answered) in group.iter().zip(answers) {
                let answered = answered.map_err(|failure| Status::of_failure(&failure))?;
                let Some(answered) = answered else {
                    has_room = false;
                    continue;
                };
                self.parts[*at].header = Some(answer::header(cluster, &answered));
                self.parts[*at].take(answered)?;
            }
        }
        Ok(has_room)
    }

    fn request<E: Env, S: Store>(&self, scope: &Scope<E, S>, part: &Part) -> Request {
        let limits = scope.limits();
        let bytes_max = (limits.scan_bytes_max / self.parts.len()).max(PART_BYTES_MIN);
        let share = self.left.map_or(u32::MAX, |left| self.share_of(part, left));
        let query = Query::Scan {
            start: part.more.clone().unwrap_or_default(),
            end: self.end.clone(),
            limit: share.min(limits.scan_keys_max),
            bytes_max: u32::try_from(bytes_max).unwrap_or(u32::MAX),
            keys: self.keys,
        };
        Request::Query { query, consistency: self.consistency }
    }

    /// The keys to request from a shard: its share of those so far, and two standard deviations.
    fn share_of(&self, part: &Part, left: u64) -> u32 {
        let unfinished = self.parts.iter().filter(|it| it.more.is_some() || !it.kvs.is_empty());
        let total: u64 = unfinished.map(|it| it.returned + 1).sum();
        let mean = left.saturating_mul(part.returned + 1).div_ceil(total);
        u32::try_from(mean.saturating_add(2 * (mean - 1).isqrt()).min(left)).unwrap_or(u32::MAX)
    }

    fn take_smallest(&mut self) -> Option<KeyValue> {
        let fronts = self.parts.iter_mut().filter(|part| !part.kvs.is_empty());
        let part = fronts.min_by(|one, other| one.kvs[0].key.cmp(&other.kvs[0].key))?;
        part.is_in_page = true;
        part.returned += 1;
        part.kvs.pop_front()
    }

    fn take_headers(&mut self) -> Vec<v1::ResponseHeader> {
        let parts = self.parts.iter_mut();
        parts
            .filter_map(|part| std::mem::take(&mut part.is_in_page).then_some(part.header).flatten())
            .collect()
    }
}

impl Part {
    fn take(&mut self, answered: Answered) -> Result<(), Status> {
        let Body::Query(QueryAnswer::Scan { kvs, more }) = answered.body else {
            return Err(answer::unexpected_answer("Scan"));
        };
        self.is_in_page = true;
        self.kvs = kvs.into();
        self.more = more;
        Ok(())
    }
}

fn largest_pair<E: Env, S: Store>(scope: &Scope<E, S>) -> usize {
    let limits = scope.kv_limits();
    limits.key_bytes_max + limits.value_bytes_max + PAIR_OVERHEAD_BYTES
}

/// Runs futures concurrently, and returns their results in order.
async fn join_all<T, F: Future<Output = T>>(futures: impl Iterator<Item = F>) -> Vec<T> {
    let mut waiting: Vec<Pin<Box<F>>> = futures.map(Box::pin).collect();
    let mut done: Vec<Option<T>> = waiting.iter().map(|_| None).collect();
    poll_fn(|context| {
        let mut is_done = true;
        for (future, slot) in waiting.iter_mut().zip(&mut done) {
            if slot.is_none() {
                *slot = match future.as_mut().poll(context) {
                    Poll::Ready(value) => Some(value),
                    Poll::Pending => None,
                };
                is_done &= slot.is_some();
            }
        }
        if is_done { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
    done.into_iter().flatten().collect()
}
