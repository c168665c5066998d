//! Keeps the changes that no table contains within the budget of the node, whoever proposed them.
//!
//! A leader refuses writes by its own memory. That protects neither a smaller follower nor the replay of a
//! log, and a short entry can copy 128 MiB of stored values. So applying waits too:
//!
//! - Each group has a small *part* of the budget, which it may always use.
//! - While the budget is exceeded, the groups above their parts flush, and apply nothing until that begins.
//! - An entry that copies more than the part is *heavy*, and reserves its memory first. If that does not fit,
//!   it joins a queue. The first one of the queue counts as used, so the groups flush and the caches shrink.
//!   An entry that is larger than the budget runs when they hold little more than their parts.
//!
//! Invariants:
//! - Each wait ends by flushes, and no flush waits for a waiting entry.
//! - Only heavy entries wait for a flush that fails, or has no room on the disk. So deletes can free space.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The parts of all groups are this fraction of the budget. So is the excess that a heavy entry tolerates.
const SLACK_SHARE: usize = 8;
const PART_BYTES_MIN: usize = 256 << 10;

/// The sums of a node, shared by its cores.
#[derive(Debug, Default)]
pub(super) struct Unflushed {
    budget: usize,
    /// The part of it that the logs of many shards need.
    for_logs: AtomicUsize,
    /// Memtables, frozen ones, and reservations.
    bytes: AtomicUsize,
    /// The same without the parts of the groups.
    excess: AtomicUsize,
    /// The groups above their parts that cannot flush.
    stuck: AtomicUsize,
    /// The bytes by which the caches can shrink.
    cached: AtomicUsize,
    /// The waiting heavy entries, at most one of each group. Only heavy entries take the lock.
    queue: Mutex<VecDeque<Ticket>>,
    last_number: AtomicU64,
    /// The first ticket of the queue, or zeros.
    first_number: AtomicU64,
    first_bytes: AtomicUsize,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Ticket {
    number: u64,
    bytes: usize,
    /// The entry is only large, and copies nothing. It waits for no flush that cannot run.
    is_plain: bool,
}

/// Replaces one summand of a shared sum.
fn publish(sum: &AtomicUsize, published: &mut usize, new: usize) {
    if new != *published {
        sum.fetch_add(new.wrapping_sub(*published), Relaxed);
        *published = new;
    }
}

impl Unflushed {
    pub(super) fn new(budget: usize) -> Self {
        Self { budget, ..Self::default() }
    }

    /// Leaves up to half of the budget to the queues and caches of the logs.
    pub(super) fn leave_to_logs(&self, bytes: usize) {
        self.for_logs.store(bytes.min(self.budget / 2), Relaxed);
    }

    fn bytes_max(&self) -> usize {
        self.budget - self.for_logs.load(Relaxed)
    }

    fn wanted_bytes(&self) -> usize {
        self.bytes.load(Relaxed) + self.first_bytes.load(Relaxed)
    }

    /// The most memory of all caches together, if the changes take more than half of the budget.
    pub(super) fn cache_bytes_max(&self) -> Option<usize> {
        let wanted = self.wanted_bytes();
        (wanted > self.bytes_max() / 2).then(|| self.bytes_max().saturating_sub(wanted))
    }

    /// Records by how much the cache of a core can shrink.
    pub(super) fn set_cached(&self, published: &mut usize, bytes: usize) {
        publish(&self.cached, published, bytes);
    }

    /// Whether a heavy entry may begin, beside the `ahead` bytes of an earlier one that waits.
    fn admits(&self, bytes: usize, ahead: usize) -> bool {
        let (slack, sum) = (self.bytes_max() / SLACK_SHARE, self.bytes.load(Relaxed) + ahead + bytes);
        // The caches are usually full, and give way to a small growth afterwards.
        let cached = if bytes > slack && sum > self.bytes_max() / 2 { self.cached.load(Relaxed) } else { 0 };
        sum + cached <= self.bytes_max() || (ahead == 0 && self.excess.load(Relaxed) + cached <= slack)
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<Ticket>> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn publish_first(&self, queue: &VecDeque<Ticket>) {
        let first = queue.front().copied().unwrap_or_default();
        self.first_number.store(first.number, Relaxed);
        self.first_bytes.store(first.bytes, Relaxed);
    }
}

/// The changes of a group.
#[derive(Clone, Copy, Default)]
pub(super) struct Changes {
    pub(super) memtable_bytes: usize,
    pub(super) frozen_bytes: usize,
    pub(super) can_flush: bool,
}

/// The share of one group in the sums. It returns everything when it is dropped.
pub(crate) struct Charge {
    node: Arc<Unflushed>,
    part: usize,
    changes: Changes,
    /// The heavy entry while it waits, and its bytes once it may run.
    ticket: Option<Ticket>,
    reserved: usize,
    /// Set while the group applies nothing: the first number of the queue at that time.
    held_for: Option<u64>,
    /// The published summands.
    bytes: usize,
    excess: usize,
    stuck: usize,
}

impl Charge {
    /// The charge of one of this number of groups.
    pub(super) fn new(node: Arc<Unflushed>, groups: usize) -> Self {
        let (part, changes, ticket, reserved, held_for, bytes, excess, stuck) = Default::default();
        let mut charge = Self { node, part, changes, ticket, reserved, held_for, bytes, excess, stuck };
        charge.set_groups(groups);
        charge
    }

    /// The charge of a group without a budget, which never waits.
    pub(super) fn unlimited() -> Self {
        Self::new(Arc::new(Unflushed::new(usize::MAX)), 1)
    }

    /// Moves it to the sums of a node with this number of groups.
    pub(super) fn join(&mut self, node: &Arc<Unflushed>, groups: usize) {
        if Arc::ptr_eq(&self.node, node) {
            self.set_groups(groups);
        } else {
            *self = Self::new(Arc::clone(node), groups);
        }
    }

    fn set_groups(&mut self, groups: usize) {
        self.part = (self.node.bytes_max() / SLACK_SHARE / groups).max(PART_BYTES_MIN);
    }

    /// The bytes of stored values that the next entry may copy.
    pub(crate) fn copy_bytes_max(&self) -> usize {
        self.part.max(self.reserved)
    }

    /// Whether the next entry has to wait. No event of the group ends that, only [`Self::update`].
    #[inline]
    pub(crate) fn waits(&self) -> bool {
        self.ticket.is_some() || (self.held_for.is_some() && self.reserved == 0)
    }

    /// Whether a leader has to refuse further data and flush, because the entries in flight could use up the
    /// budget. A group that waits for memory can neither renew keys nor advance its clock.
    pub(super) fn is_nearly_full(&self) -> bool {
        self.changes.can_flush
            && self.changes.memtable_bytes > self.part
            && self.node.bytes.load(Relaxed) > self.node.bytes_max() / 8 * 5
    }

    /// Whether the node needs the memory of this group's changes.
    pub(super) fn needs_flush(&self) -> bool {
        self.excess > self.reserved && self.node.wanted_bytes() > self.node.bytes_max()
    }

    /// Whether an entry that has left a memtable of this size has to be [counted](Self::applied) at once.
    #[inline]
    pub(super) fn is_outdated(&self, memtable_bytes: usize) -> bool {
        self.reserved > 0 || memtable_bytes > self.changes.memtable_bytes + self.part / 2
    }

    /// Replaces the reservation of an entry by its changes.
    pub(super) fn applied(&mut self, changes: Changes) {
        self.reserved = 0;
        self.update(changes);
    }

    /// Publishes the changes of the group, and decides whether it waits.
    pub(super) fn update(&mut self, changes: Changes) {
        self.changes = changes;
        self.publish();
        self.try_reserve();
        let first = self.node.first_number.load(Relaxed);
        // Groups that refilled their memtables in turns would starve a heavy entry. So they let it pass.
        let gives_way = first != 0 && self.held_for == Some(first) && self.node.stuck.load(Relaxed) == 0;
        let is_held = changes.can_flush
            && self.node.wanted_bytes() > self.node.bytes_max()
            && (changes.memtable_bytes > self.part || gives_way);
        self.held_for = is_held.then_some(first);
    }

    fn publish(&mut self) {
        let own = self.changes.memtable_bytes + self.changes.frozen_bytes;
        publish(&self.node.bytes, &mut self.bytes, own + self.reserved);
        publish(&self.node.excess, &mut self.excess, own.saturating_sub(self.part) + self.reserved);
        publish(&self.node.stuck, &mut self.stuck, usize::from(own > self.part && !self.changes.can_flush));
    }

    /// Reserves the memory of a heavy entry, or queues it.
    pub(crate) fn reserve(&mut self, bytes: usize) {
        self.enqueue(bytes, false);
    }

    /// The same for an entry that is itself larger than the group's part.
    pub(crate) fn reserve_plain(&mut self, bytes: usize) {
        self.enqueue(bytes, true);
    }

    fn enqueue(&mut self, bytes: usize, is_plain: bool) {
        self.cancel();
        let ticket = Ticket { number: self.node.last_number.fetch_add(1, Relaxed) + 1, bytes, is_plain };
        self.node.lock().push_back(ticket);
        self.ticket = Some(ticket);
        self.try_reserve();
    }

    fn try_reserve(&mut self) {
        let Some(ticket) = self.ticket else { return };
        let node = Arc::clone(&self.node);
        let mut queue = node.lock();
        let ahead = queue.front().filter(|first| **first != ticket).map_or(0, |first| first.bytes);
        if node.admits(ticket.bytes, ahead) || (ticket.is_plain && node.stuck.load(Relaxed) > 0) {
            queue.retain(|other| *other != ticket);
            (self.ticket, self.reserved) = (None, ticket.bytes);
            self.publish();
        }
        node.publish_first(&queue);
    }

    /// Forgets the heavy entry, because it will not be applied.
    pub(crate) fn cancel(&mut self) {
        if let Some(ticket) = self.ticket.take() {
            let mut queue = self.node.lock();
            queue.retain(|other| *other != ticket);
            self.node.publish_first(&queue);
        }
        self.reserved = 0;
        self.publish();
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.changes = Changes::default();
        self.cancel();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    /// Groups with parts of 2 MiB in a budget of 128.
    fn groups<const N: usize>() -> [Charge; N] {
        let node = Arc::new(Unflushed::new(128 * MIB));
        std::array::from_fn(|_| Charge::new(Arc::clone(&node), 8))
    }

    fn changes(memtable_mib: usize, frozen_mib: usize) -> Changes {
        Changes { memtable_bytes: memtable_mib * MIB, frozen_bytes: frozen_mib * MIB, can_flush: true }
    }

    fn waits(group: &mut Charge, changes: Changes) -> bool {
        group.update(changes);
        group.waits()
    }

    #[test]
    fn heavy_entries_wait_in_order_for_the_previous_flush() {
        let [mut a, mut b, mut c] = groups();
        for group in [&mut a, &mut b, &mut c] {
            group.reserve(130 * MIB);
        }
        assert_eq!([a.waits(), b.waits(), c.waits()], [false, true, true]);
        a.applied(changes(130, 0));
        assert!(a.needs_flush() && waits(&mut b, changes(0, 0)));
        a.update(changes(0, 130));
        assert!(waits(&mut b, changes(0, 0)));
        a.update(changes(0, 0));
        assert!(waits(&mut c, changes(0, 0)) && !waits(&mut b, changes(0, 0)));
        drop(b);
        assert!(!waits(&mut c, changes(0, 0)));
    }

    #[test]
    fn a_heavy_entry_waits_until_the_caches_have_shrunk() {
        let ([mut a], mut cached) = (groups(), 0);
        a.node.set_cached(&mut cached, 120 * MIB);
        a.reserve(10 * MIB);
        assert!(!a.waits());
        a.reserve(100 * MIB);
        assert_eq!((a.waits(), a.node.cache_bytes_max()), (true, Some(28 * MIB)));
        a.node.set_cached(&mut cached, 28 * MIB);
        assert!(!waits(&mut a, changes(0, 0)));
    }

    #[test]
    fn busy_groups_give_way_to_one_heavy_entry_and_light_ones_go_on() {
        let [mut busy, mut light, mut heavy, mut next] = groups();
        assert!(!waits(&mut busy, changes(60, 60)) && waits(&mut busy, changes(70, 60)));
        heavy.reserve(130 * MIB);
        next.reserve(130 * MIB);
        assert!(!waits(&mut light, changes(1, 0)) && !light.needs_flush());
        assert!(waits(&mut busy, changes(70, 0)) && waits(&mut busy, changes(0, 0)));
        assert!(!waits(&mut heavy, changes(0, 0)) && !waits(&mut busy, changes(0, 0)));
    }

    #[test]
    fn only_a_heavy_entry_waits_for_a_flush_that_cannot_run() {
        let [mut stuck, mut other, mut heavy] = groups();
        assert!(!waits(&mut stuck, Changes { can_flush: false, ..changes(10, 130) }));
        heavy.reserve(100 * MIB);
        assert!(waits(&mut other, changes(5, 0)) && !waits(&mut other, changes(0, 0)));
        assert!(waits(&mut heavy, changes(0, 0)));
        other.reserve_plain(3 * MIB);
        assert!(!other.waits());
        stuck.update(changes(10, 0));
        assert!(!waits(&mut heavy, changes(0, 0)));
    }
}
