//! Limits for the bytes in flight, per connection and per core.
//!
//! These bytes count:
//! - a request, from its arrival until it is answered;
//! - the task of a short call;
//! - an answer, until it is in the connection's output buffer;
//! - extensions of a connection's flow control window, until that many bytes were read.
//!
//! At a limit, new requests are refused, and so are long answers to reads, because reads can be repeated.
//! Answers to writes may exceed the limit, because the write has already happened. New requests are then
//! refused until the count is below it again. Only far beyond the limit are long ones dropped. Calls that
//! were admitted together can exceed it even with short answers, so at last any waiting answer is dropped.
//!
//! The minimums of many cores can exceed the memory of a small node. So while clients take half of that
//! memory, a counter above an eighth of its limit is *crowded*: it admits only a few bytes at a time.
//!
//! Large etcd requests wait for an `UploadPermit` instead, which keeps them well below the limits.
//!
//! Long messages and shard batches leave the last part of each limit to renewals and other short calls.
//! A few bytes are guaranteed to each connection, so that other clients cannot block its small calls.
//! A created keyspace gets three quarters of what the others leave. Its answers and guarantees can exceed
//! that, so the others count at most half of the core's limit for it.
//!
//! Invariants:
//! - Reserved bytes are released exactly once, when the `Reservation` is dropped.
//! - Each counter serves its waiting tasks in order of arrival.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use distribkv_base::node_memory::{HeapPressure, MemoryClaim, NodeMemory, Use};
use distribkv_shard::share::Share;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::limits::pool::Allocation;

/// The core's limit divided by this number is guaranteed to each connection.
const GUARANTEES_PER_CORE: usize = 4096;
/// A core may have far more connections. So above this multiple of its limit, the guarantee is reduced.
const FULL_GUARANTEE_MULTIPLE_MAX: usize = 3;
/// From this multiple of its limit, a core keeps no further unread answer.
const EXHAUSTED_MULTIPLE: usize = 3;
/// The reduced guarantee: the task and the message of one small call.
const REDUCED_GUARANTEE_BYTES: usize = 8 << 10;
/// The fraction of each limit that a bulk load leaves free.
const SHORT_CALL_SHARE: usize = 16;
/// The fraction of its limit above which a counter can be crowded.
const CROWDED_SHARE: usize = 8;
/// The free bytes of a crowded counter, for renewals and other short calls.
const CROWDED_FREE_BYTES: usize = 16 << 10;
/// The measured memory of a task and its stream, beyond its bytes in flight.
const TASK_BYTES: usize = 8 << 10;
/// A connection can always start this many tasks.
const GUARANTEED_TASKS: usize = 2;
/// All cores write the count of the node, so small changes stay local.
const PUBLISHED_STEP_BYTES: usize = 1 << 20;

/// The announced lengths of admitted uploads may add up to a quarter of a limit. The rest is for tasks,
/// answers and the first bytes of waiting uploads.
fn upload_bytes_max(bytes_max: usize) -> usize {
    (bytes_max / 4).min(u32::MAX as usize)
}

/// The right to receive and execute a large request, from its connection and its core.
#[derive(Debug)]
pub(crate) struct UploadPermit {
    _connection: OwnedSemaphorePermit,
    _keyspace: Option<OwnedSemaphorePermit>,
    _core: OwnedSemaphorePermit,
}

/// A byte counter with a limit.
#[derive(Debug)]
struct Counter {
    reserved: Cell<usize>,
    /// For a core: the reserved bytes that created keyspaces have above their halves.
    excess: Cell<usize>,
    bytes_max: Cell<usize>,
    /// The reserved bytes of calls that wait for a rate limit.
    delayed: Cell<usize>,
    /// The number of its [`TaskMemory`] values.
    tasks: Cell<usize>,
    /// Tasks that wait for free bytes, in order of their tickets.
    waiting: RefCell<BTreeMap<u64, Waker>>,
    last_ticket: Cell<u64>,
    /// One permit for each byte of [`upload_bytes_max`].
    uploads: Arc<Semaphore>,
    /// For a connection to a created keyspace: the bytes of that keyspace on this core.
    keyspace: Option<Rc<Counter>>,
    /// For a core: its reserved bytes and its tasks in the count of the node.
    claim: MemoryClaim,
}

impl Counter {
    fn new(bytes_max: usize, keyspace: Option<Rc<Counter>>, node_memory: &NodeMemory) -> Rc<Self> {
        Rc::new(Self {
            reserved: Cell::new(0),
            excess: Cell::new(0),
            bytes_max: Cell::new(bytes_max),
            delayed: Cell::new(0),
            tasks: Cell::new(0),
            waiting: RefCell::default(),
            last_ticket: Cell::new(0),
            uploads: Arc::new(Semaphore::new(upload_bytes_max(bytes_max))),
            keyspace,
            claim: node_memory.claim(Use::Clients),
        })
    }

    /// The bytes that count against every client.
    fn counted(&self) -> usize {
        self.reserved.get() - self.excess.get()
    }

    fn above_limit(&self) -> usize {
        self.reserved.get().saturating_sub(self.bytes_max.get())
    }

    /// Sets the bytes of a keyspace on this core.
    fn set_part(&self, keyspace: &Self, bytes: usize) {
        let of_others = self.excess.get() - keyspace.above_limit();
        keyspace.reserved.set(bytes);
        self.excess.set(of_others + keyspace.above_limit());
    }

    fn free(&self) -> usize {
        let free = self.bytes_max.get().saturating_sub(self.counted());
        if self.is_crowded() { free.min(CROWDED_FREE_BYTES) } else { free }
    }

    fn is_crowded(&self) -> bool {
        let node_memory = self.claim.node_memory();
        self.counted() > self.bytes_max.get() / CROWDED_SHARE
            && node_memory.sum(Use::Clients) > node_memory.plan().data
    }

    /// Publishes the memory of a core when it has changed by a step.
    #[inline]
    fn publish(&self) {
        let bytes = self.reserved.get() + self.tasks.get() * TASK_BYTES;
        if bytes.abs_diff(self.claim.get()) >= PUBLISHED_STEP_BYTES {
            self.claim.set(bytes);
        }
    }

    /// Wakes the first waiting task. That task wakes the next one after its reservation.
    fn wake_first(&self) {
        if let Some((_, waker)) = self.waiting.borrow().first_key_value() {
            waker.wake_by_ref();
        }
    }
}

/// The limit of a connection, and that of its core. Cloning is cheap: it is a handle.
#[derive(Clone, Debug)]
pub struct Budget {
    connection: Rc<Counter>,
    core: Rc<Counter>,
}

/// The limit of a core.
#[derive(Clone, Debug)]
pub struct CoreBudget {
    core: Rc<Counter>,
    keyspace: Option<Rc<Counter>>,
}

impl CoreBudget {
    /// Creates the budget of a core.
    #[must_use]
    pub fn new(bytes_max: usize) -> Self {
        Self::of_node(bytes_max, &NodeMemory::default())
    }

    pub(crate) fn of_node(bytes_max: usize, node_memory: &NodeMemory) -> Self {
        Self { core: Counter::new(bytes_max, None, node_memory), keyspace: None }
    }

    /// Creates the part of a created keyspace. Its uploads get half of the core's permits.
    pub(crate) fn of_keyspace(&self) -> Self {
        Self {
            core: Rc::clone(&self.core),
            keyspace: Some(Counter::new(self.core.bytes_max.get() / 2, None, self.core.claim.node_memory())),
        }
    }

    pub(crate) fn bytes_max(&self) -> usize {
        self.core.bytes_max.get()
    }

    /// The bytes in flight on all connections.
    pub(crate) fn reserved(&self) -> usize {
        self.core.reserved.get()
    }

    /// Creates the budget of a new connection.
    #[must_use]
    pub fn connection(&self, bytes_max: usize) -> Budget {
        let connection = Counter::new(bytes_max, self.keyspace.clone(), self.core.claim.node_memory());
        Budget { connection, core: Rc::clone(&self.core) }
    }
}

impl Budget {
    /// Raises the connection's limit to a quarter of the core's. An etcd client sends all calls of a program
    /// on one connection, and does not retry refused ones.
    pub(crate) fn widen(&self) {
        let (before, wide) = (self.connection.bytes_max.get(), self.core.bytes_max.get() / 4);
        if before < wide {
            self.connection.bytes_max.set(wide);
            self.connection.uploads.add_permits(upload_bytes_max(wide) - upload_bytes_max(before));
        }
    }

    /// Admits a request of this length if it fits and no other one waits.
    pub(crate) fn try_admit_upload(&self, length: usize) -> Option<UploadPermit> {
        let permits = self.upload_permits(length);
        let acquire = |counter: &Counter| Arc::clone(&counter.uploads).try_acquire_many_owned(permits).ok();
        let _keyspace = match &self.connection.keyspace {
            Some(own) => Some(acquire(own)?),
            None => None,
        };
        Some(UploadPermit { _connection: acquire(&self.connection)?, _keyspace, _core: acquire(&self.core)? })
    }

    /// Waits until a request of this length fits. It queues at its connection first, so that the backlog of
    /// one connection does not delay the others.
    pub(crate) async fn admit_upload(&self, length: usize) -> UploadPermit {
        let permits = self.upload_permits(length);
        let acquire = async |counter: &Counter| {
            Arc::clone(&counter.uploads).acquire_many_owned(permits).await.expect("it is never closed")
        };
        let _connection = acquire(&self.connection).await;
        let _keyspace = match &self.connection.keyspace {
            Some(own) => Some(acquire(own).await),
            None => None,
        };
        UploadPermit { _connection, _keyspace, _core: acquire(&self.core).await }
    }

    /// A request above the limit takes all permits of its connection.
    fn upload_permits(&self, length: usize) -> u32 {
        let of_keyspace = self.connection.keyspace.as_ref().map_or(usize::MAX, |own| own.bytes_max.get());
        length.min(upload_bytes_max(self.connection.bytes_max.get().min(of_keyspace))) as u32
    }

    /// Whether the connection and the core each have at most an eighth of their limit in flight.
    pub(crate) fn is_lightly_used(&self) -> bool {
        [&self.connection, &self.core]
            .iter()
            .all(|counter| counter.reserved.get() <= counter.bytes_max.get() / 8)
    }

    /// A number that no other connection of the node has while this budget exists.
    pub(crate) fn connection_id(&self) -> usize {
        Rc::as_ptr(&self.connection).addr()
    }

    /// Reserves bytes if both limits permit it.
    pub(crate) fn try_reserve(&self, bytes: usize) -> Option<Reservation> {
        let has_room = bytes <= self.connection.free() && (self.core_admits(bytes) || self.guarantees(bytes));
        has_room.then(|| self.force_reserve(bytes))
    }

    fn core_admits(&self, bytes: usize) -> bool {
        let Some(own) = &self.connection.keyspace else { return bytes <= self.core.free() };
        // The others do not count its bytes above half of the core's limit, but its own share does.
        let free = self.core.free().saturating_sub(own.above_limit());
        Share::THREE_QUARTERS.admits(own.reserved.get(), bytes, free) && !self.strains_heap()
    }

    /// Whether its created keyspace has much of the core's limit, while the heap is almost full or the core
    /// is almost crowded.
    fn strains_heap(&self) -> bool {
        let Some(own) = &self.connection.keyspace else { return false };
        let exceeds = |share| own.reserved.get() > self.core.bytes_max.get() / share;
        let node_memory = self.node_memory();
        (exceeds(4) && node_memory.is(HeapPressure::Full))
            || (exceeds(CROWDED_SHARE) && node_memory.sum(Use::Clients) > node_memory.plan().data / 4 * 3)
    }

    pub(crate) fn node_memory(&self) -> &NodeMemory {
        self.core.claim.node_memory()
    }

    fn guarantees(&self, bytes: usize) -> bool {
        let mut guaranteed = self.core.bytes_max.get() / GUARANTEES_PER_CORE;
        if self.core.reserved.get() / FULL_GUARANTEE_MULTIPLE_MAX > self.core.bytes_max.get() {
            guaranteed = guaranteed.min(REDUCED_GUARANTEE_BYTES);
        }
        self.connection.reserved.get() + bytes <= guaranteed
    }

    /// Whether unread answers exceed the limits so far that long answers to writes have to be dropped.
    pub(crate) fn is_overdrawn(&self) -> bool {
        let Self { connection, core } = self;
        let twice = |counter: &Counter| counter.bytes_max.get().saturating_mul(2);
        connection.reserved.get() > twice(connection).max(core.bytes_max.get() / 2)
            || (core.counted() > twice(core) && !self.guarantees(0))
            || self.is_keyspace_overdrawn()
            || self.is_exhausted()
    }

    /// Whether no connection may exceed the limits any more.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.core.counted() / EXHAUSTED_MULTIPLE > self.core.bytes_max.get() || self.core.is_crowded()
    }

    /// Counts a task that is about to start. While clients take much memory, it also needs room in a pool,
    /// which divides that among them. `open` returns an empty allocation there.
    #[inline]
    pub(crate) fn try_start_task(&self, open: impl FnOnce() -> Allocation) -> Option<TaskMemory> {
        let node_memory = self.node_memory();
        let mut pooled = None;
        if self.connection.tasks.get() >= GUARANTEED_TASKS
            && node_memory.sum(Use::Clients) > node_memory.plan().tasks
        {
            let mut memory = open();
            if !memory.try_grow(TASK_BYTES) {
                return None;
            }
            pooled = Some(Box::new(memory));
        }
        for counter in [&self.connection, &self.core] {
            counter.tasks.update(|tasks| tasks + 1);
        }
        self.core.publish();
        Some(TaskMemory { budget: self.clone(), _pooled: pooled })
    }

    /// Whether it belongs to a created keyspace that exceeds the core's limit by half, or strains the heap.
    fn is_keyspace_overdrawn(&self) -> bool {
        self.connection.keyspace.as_ref().is_some_and(|own| own.above_limit() > self.core.bytes_max.get())
            || self.strains_heap()
    }

    /// Reserves an answer that has to wait for its client. `None`: it has to be dropped.
    pub(crate) fn try_reserve_unread(&self, bytes: usize) -> Option<Reservation> {
        let is_dropped = self.is_keyspace_overdrawn() || (self.is_exhausted() && !self.guarantees(bytes));
        (!is_dropped).then(|| self.force_reserve(bytes))
    }

    /// Waits until the bytes can be reserved. Reserves at most the connection's limit.
    pub(crate) fn reserve_when_free(&self, bytes: usize) -> ReserveFuture {
        ReserveFuture {
            budget: self.clone(),
            bytes: bytes.min(self.connection.bytes_max.get()),
            ticket: None,
        }
    }

    /// Reserves bytes if at most half of each limit is in use afterwards, so that requests have the other
    /// half.
    pub(crate) fn try_reserve_spare(&self, bytes: usize) -> Option<Reservation> {
        let has_room =
            |counter: &Counter| bytes <= (counter.bytes_max.get() / 2).saturating_sub(counter.reserved.get());
        (has_room(&self.connection) && has_room(&self.core)).then(|| self.force_reserve(bytes))
    }

    /// Admits a call that waits for a rate limit. It has `bytes` in flight, and its wait adds `more` spare
    /// ones. Such calls get a quarter of the limits of their connection, keyspace and core, so they leave
    /// half of the spare bytes.
    pub(crate) fn try_delay(&self, bytes: usize, more: usize) -> Option<Delayed> {
        let bytes = bytes + more;
        if self.counters().any(|counter| counter.delayed.get() + bytes > counter.bytes_max.get() / 4) {
            return None;
        }
        let reserved = self.try_reserve_spare(more)?;
        for counter in self.counters() {
            counter.delayed.update(|all| all + bytes);
        }
        Some(Delayed { reserved, bytes })
    }

    fn counters(&self) -> impl Iterator<Item = &Rc<Counter>> {
        [&self.connection, &self.core].into_iter().chain(&self.connection.keyspace)
    }

    /// Reserves bytes regardless of the limits. For answers.
    pub(crate) fn force_reserve(&self, bytes: usize) -> Reservation {
        for counter in [&self.connection, &self.core] {
            counter.reserved.set(counter.reserved.get() + bytes);
        }
        if let Some(own) = &self.connection.keyspace {
            self.core.set_part(own, own.reserved.get() + bytes);
        }
        self.core.publish();
        Reservation { budget: self.clone(), bytes, pooled: None, upload: None }
    }

    /// A reservation whose bytes count in a pool of the node, and not as in flight.
    pub(crate) fn of_pool(&self, memory: Allocation) -> Reservation {
        Reservation { budget: self.clone(), bytes: 0, pooled: Some(Box::new(memory)), upload: None }
    }
}

/// A task of [`Budget::try_start_task`], which counts until this value is dropped.
pub(crate) struct TaskMemory {
    budget: Budget,
    _pooled: Option<Box<Allocation>>,
}

impl Drop for TaskMemory {
    fn drop(&mut self) {
        for counter in [&self.budget.connection, &self.budget.core] {
            counter.tasks.update(|tasks| tasks - 1);
        }
        self.budget.core.publish();
    }
}

/// The bytes of [`Budget::try_delay`].
pub(crate) struct Delayed {
    reserved: Reservation,
    bytes: usize,
}

impl Drop for Delayed {
    fn drop(&mut self) {
        for counter in self.reserved.budget.counters() {
            counter.delayed.update(|all| all - self.bytes);
        }
    }
}

/// The future of [`Budget::reserve_when_free`].
pub(crate) struct ReserveFuture {
    budget: Budget,
    bytes: usize,
    /// The counter that is full, and the ticket in its queue.
    ticket: Option<(Rc<Counter>, u64)>,
}

impl ReserveFuture {
    fn leave_queue(&mut self) {
        if let Some((counter, ticket)) = self.ticket.take() {
            counter.waiting.borrow_mut().remove(&ticket);
            counter.wake_first();
        }
    }
}

impl Future for ReserveFuture {
    type Output = Reservation;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Reservation> {
        if let Some(reserved) = self.budget.try_reserve(self.bytes) {
            self.leave_queue();
            return Poll::Ready(reserved);
        }
        let Budget { connection, core } = &self.budget;
        let full = Rc::clone(if self.bytes <= connection.free() { core } else { connection });
        if self.ticket.as_ref().is_some_and(|(queued, _)| !Rc::ptr_eq(queued, &full)) {
            self.leave_queue();
        }
        let ticket = self.ticket.as_ref().map_or_else(|| full.last_ticket.get() + 1, |(_, ticket)| *ticket);
        full.last_ticket.set(full.last_ticket.get().max(ticket));
        full.waiting.borrow_mut().insert(ticket, context.waker().clone());
        self.ticket = Some((full, ticket));
        Poll::Pending
    }
}

impl Drop for ReserveFuture {
    fn drop(&mut self) {
        self.leave_queue();
    }
}

/// Bytes that count as in flight until this value is dropped.
#[derive(Debug)]
pub(crate) struct Reservation {
    budget: Budget,
    bytes: usize,
    pooled: Option<Box<Allocation>>,
    upload: Option<Box<UploadPermit>>,
}

impl Reservation {
    pub(crate) fn budget(&self) -> &Budget {
        &self.budget
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Keeps the permit of a request for as long as its bytes.
    pub(crate) fn keep_permit(&mut self, permit: Option<UploadPermit>) {
        self.upload = permit.map(Box::new);
    }

    /// Moves all bytes to a new [`Reservation`].
    pub(crate) fn split_off(&mut self) -> Self {
        Self {
            budget: self.budget.clone(),
            bytes: std::mem::take(&mut self.bytes),
            pooled: self.pooled.take(),
            upload: self.upload.take(),
        }
    }

    /// Releases the bytes above this number.
    pub(crate) fn shrink_to(&mut self, bytes: usize) {
        if let Some(pooled) = &mut self.pooled {
            pooled.shrink_to(bytes);
        }
        let released = Self {
            budget: self.budget.clone(),
            bytes: self.bytes.saturating_sub(bytes),
            pooled: None,
            upload: None,
        };
        self.bytes -= released.bytes;
    }

    /// Like [`Self::try_grow`], but leaves room for short calls, unless this request alone needs most of it.
    pub(crate) fn try_grow_bulk(&mut self, bytes: usize) -> bool {
        let leaves_room = |counter: &Counter| {
            let bytes_max = counter.bytes_max.get();
            bytes + bytes_max / SHORT_CALL_SHARE <= counter.free() || self.bytes + bytes > bytes_max / 2
        };
        leaves_room(&self.budget.connection)
            && (leaves_room(&self.budget.core) || self.budget.guarantees(bytes))
            && self.try_grow(bytes)
    }

    /// Like [`Self::try_grow`], but it may exceed both limits by a part of them.
    pub(crate) fn try_overdraw(&mut self, bytes: usize) -> bool {
        let has_room = |counter: &Counter| {
            let bytes_max = counter.bytes_max.get();
            counter.counted() + bytes <= bytes_max + bytes_max / SHORT_CALL_SHARE
        };
        if !has_room(&self.budget.connection) || !has_room(&self.budget.core) {
            return self.try_grow(bytes);
        }
        self.bytes += std::mem::take(&mut self.budget.force_reserve(bytes).bytes);
        true
    }

    /// Reserves more bytes if both limits permit it.
    pub(crate) fn try_grow(&mut self, bytes: usize) -> bool {
        let Some(mut more) = self.budget.try_reserve(bytes) else { return false };
        self.bytes += std::mem::take(&mut more.bytes);
        true
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if let Some(own) = &self.budget.connection.keyspace {
            self.budget.core.set_part(own, own.reserved.get() - self.bytes);
        }
        for counter in [&self.budget.connection, &self.budget.core] {
            let reserved = counter.reserved.get();
            assert!(
                reserved >= self.bytes,
                "releasing {} bytes, but only {reserved} are reserved",
                self.bytes
            );
            counter.reserved.set(reserved - self.bytes);
            counter.wake_first();
        }
        self.budget.core.publish();
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use super::*;

    #[test]
    fn bytes_in_flight_count_in_the_memory_of_the_node() {
        let node_memory = NodeMemory::default();
        let budget = CoreBudget::of_node(32 << 20, &node_memory).of_keyspace().connection(16 << 20);
        let unread = Vec::from_iter((0..64).map(|_| budget.force_reserve(64 << 10)));
        assert_eq!(node_memory.sum(Use::Clients), 4 << 20);
        drop(unread);
        assert_eq!(node_memory.sum(Use::Clients), 0);
    }

    #[test]
    fn a_bulk_load_leaves_room_for_short_calls() {
        for (core_bytes, connection_bytes) in [(1600, 16_000), (16_000, 1600)] {
            let budget = CoreBudget::new(core_bytes).connection(connection_bytes);
            let mut requests = [(); 200].map(|()| budget.force_reserve(0));
            let admitted: usize = requests.iter_mut().map(|it| usize::from(it.try_grow_bulk(10))).sum();
            assert_eq!(admitted, 150);
            assert!(budget.try_reserve(100).is_some());
            drop(requests);
            assert!(budget.force_reserve(0).try_grow_bulk(1600), "a single request may take all");
        }
    }

    #[test]
    fn waiting_tasks_are_served_in_order() {
        let core = CoreBudget::new(10);
        let (one, other) = (core.connection(8), core.connection(10));
        let reserved = one.try_reserve(8).expect("within both limits");
        let mut context = Context::from_waker(Waker::noop());
        let mut on_full_connection = pin!(one.reserve_when_free(4));
        let mut on_full_core = pin!(other.reserve_when_free(5));
        assert!(on_full_connection.as_mut().poll(&mut context).is_pending());
        assert!(on_full_core.as_mut().poll(&mut context).is_pending());
        assert_eq!((one.connection.waiting.borrow().len(), core.core.waiting.borrow().len()), (1, 1));
        drop(reserved);
        let Poll::Ready(first) = on_full_connection.as_mut().poll(&mut context) else {
            panic!("first task must get its bytes")
        };
        let Poll::Ready(second) = on_full_core.as_mut().poll(&mut context) else {
            panic!("second task must get its bytes")
        };
        assert_eq!(core.core.reserved.get(), 9);
        drop((first, second));
        assert_eq!((one.connection.waiting.borrow().len(), core.core.waiting.borrow().len()), (0, 0));
        let beyond_the_limit = pin!(one.reserve_when_free(100)).poll(&mut context);
        assert!(beyond_the_limit.is_ready(), "the request must be reduced to the connection's limit");
    }

    #[test]
    fn a_full_core_admits_small_calls_of_other_connections() {
        let core = CoreBudget::new(4 << 20);
        let (one, other) = (core.connection(4 << 20), core.connection(4 << 20));
        let _full = one.force_reserve(7 << 20);
        let small = other.try_reserve(1024);
        assert!(small.is_some() && other.try_reserve(1).is_none() && !one.is_overdrawn());
        let _beyond = one.force_reserve(2 << 20);
        assert!(one.is_overdrawn() && !other.is_overdrawn());
    }

    #[test]
    fn new_connections_cannot_each_leave_an_answer_unread() {
        const MIB: usize = 1 << 20;
        let unread_mib = |cores: usize| {
            let node_memory = NodeMemory::new(distribkv_base::memory::MemoryPlan::new(256 << 20, 0));
            let cores = Vec::from_iter((0..cores).map(|_| CoreBudget::of_node(32 * MIB, &node_memory)));
            let connections = cores.iter().cycle().take(1000).map(|core| core.connection(16 * MIB));
            let unread = Vec::from_iter(connections.filter_map(|it| it.try_reserve_unread(MIB)));
            let further = cores[0].connection(16 * MIB);
            assert!(further.is_overdrawn() && further.try_reserve_unread(1000).is_some());
            unread.len()
        };
        assert_eq!([1, 2, 4, 16].map(unread_mib), [97, 129, 129, 129]);
    }

    #[test]
    fn the_unread_answers_of_a_keyspace_leave_half_of_the_core() {
        let core = CoreBudget::new(1000);
        let (greedy, neighbour) = (core.of_keyspace(), core.of_keyspace().connection(1000));
        let unread = greedy.connection(1000).force_reserve(3000);
        assert!(greedy.connection(1000).try_reserve(1).is_none() && greedy.connection(1000).is_overdrawn());
        assert!(neighbour.try_reserve(375).is_some() && !neighbour.is_overdrawn());
        assert!(neighbour.try_reserve(376).is_none());
        drop(unread);
        assert!(neighbour.try_reserve(750).is_some() && neighbour.try_reserve(751).is_none());
    }

    #[test]
    fn the_guarantee_shrinks_far_above_the_limit() {
        let core = CoreBudget::new(256 << 20);
        let reserve = |bytes| core.connection(16 << 20).try_reserve(bytes);
        let reserved: Vec<_> = (0..20_000).map_while(|_| reserve(64 << 10)).collect();
        assert_eq!(reserved.len(), 3 * 4096 + 1);
        assert!(reserve(8 << 10).is_some());
    }

    #[test]
    fn connections_and_cores_have_separate_limits() {
        let core = CoreBudget::new(10);
        let (one, other) = (core.connection(8), core.connection(8));
        let first = one.try_reserve(8).expect("within both limits");
        assert!(one.try_reserve(1).is_none(), "the connection is full");
        let second = other.try_reserve(2).expect("within both limits");
        assert!(other.try_reserve(1).is_none(), "the core is full");
        let answer = other.force_reserve(5);
        drop((first, second));
        assert!(other.try_reserve(4).is_none(), "the answer counts");
        drop(answer);
        let mut grown = other.try_reserve(7).expect("the other bytes were released");
        assert!(grown.try_grow(1) && !grown.try_grow(3), "8 of 10 bytes are reserved");
        drop(grown);
        assert!(other.try_reserve(8).is_some(), "all bytes were released");
    }

    #[test]
    fn delayed_calls_get_a_quarter_of_each_limit() {
        let core = CoreBudget::new(800);
        let [small, second, third] = [200, 800, 800].map(|bytes| core.of_keyspace().connection(bytes));
        let first = small.try_delay(50, 0);
        assert!(first.is_some() && small.try_delay(1, 0).is_none(), "the limit of a connection");
        let other = second.try_delay(100, 0);
        assert!(other.is_some() && second.try_delay(1, 0).is_none(), "the limit of a keyspace");
        assert!(
            third.try_delay(50, 0).is_some() && third.try_delay(51, 0).is_none(),
            "the limit of the core"
        );
        drop(first);
        assert!(third.try_delay(100, 0).is_some());
    }
}
