//! Keeps the changes that no table contains within one limit for the node, whoever proposed them.
//!
//! | part of the limit | the groups with more than an equal part of a quarter |
//! |---|---|
//! | 1/4 | flush, the largest first |
//! | 3/8 | apply more slowly |
//! | 1/2 | refuse writes that add data |
//! | all | apply nothing, and refuse deletes |
//!
//! Frozen memtables and reservations count beyond an eighth of the limit. A group that writes little meets
//! the last three rows at 1.5 times these sizes, so it goes on while a busy neighbour waits.
//!
//! Refusals protect neither a smaller follower nor the replay of a log, and a short entry can copy 128 MiB of
//! stored values. So once all changes exceed the limit, each group above a small *part* of it waits until its
//! flush begins. An entry that copies more than that part is *heavy*, and reserves its memory first. If that
//! does not fit, it joins a queue. The first one of the queue counts as used, so the groups flush and the
//! caches shrink. An entry above the limit runs when they hold little more than their parts.
//!
//! Invariants:
//! - A group that the others slow down may always flush itself, and no flush waits for a waiting entry.
//! - If a flush fails or has no room on the disk, only heavy entries wait for the frozen memtables. So
//!   deletes can free space.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use distribkv_base::node_memory::{MemoryClaim, NodeMemory, Use};

/// The parts of all groups are this fraction of the limit. So is the excess that a heavy entry tolerates.
const SLACK_SHARE: usize = 8;
const PART_BYTES_MIN: usize = 256 << 10;
/// A group applies nothing at this multiple of the size at which it flushes, and so does the node.
const FLUSH_SHARE: usize = 4;

/// The waiting heavy entries of a node, at most one of each group.
#[derive(Debug, Default)]
pub(super) struct HeavyEntries {
    queue: Mutex<VecDeque<Ticket>>,
    last_number: AtomicU64,
    /// The first ticket of the queue, or zeros. So only heavy entries take the lock.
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

impl HeavyEntries {
    /// The changes of the node, with the first waiting entry.
    pub(super) fn wanted_bytes(&self, node_memory: &NodeMemory) -> usize {
        node_memory.sum(Use::Changes) + self.first_bytes.load(Relaxed)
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

/// The claims of one group for its changes. It returns everything when it is dropped.
pub(crate) struct Charge {
    heavy: Arc<HeavyEntries>,
    /// The limit of the node.
    bytes_max: usize,
    equal_part: usize,
    part: usize,
    changes: Changes,
    /// The heavy entry while it waits, and its bytes once it may run.
    ticket: Option<Ticket>,
    reserved: usize,
    /// Set while the group applies nothing: the first number of the queue at that time.
    held_for: Option<u64>,
    memtable: MemoryClaim,
    all: MemoryClaim,
    excess: MemoryClaim,
    stuck: MemoryClaim,
}

impl Charge {
    /// It never waits until it gets a limit.
    pub(super) fn new(node_memory: &NodeMemory, heavy: &Arc<HeavyEntries>) -> Self {
        Self {
            heavy: Arc::clone(heavy),
            bytes_max: usize::MAX,
            equal_part: usize::MAX,
            part: usize::MAX,
            changes: Changes::default(),
            ticket: None,
            reserved: 0,
            held_for: None,
            memtable: node_memory.claim(Use::Memtables),
            all: node_memory.claim(Use::Changes),
            excess: node_memory.claim(Use::ExcessChanges),
            stuck: node_memory.claim(Use::StuckGroups),
        }
    }

    /// Sets the limit of a node with this number of groups.
    pub(super) fn limit(&mut self, bytes_max: usize, groups: usize) {
        self.bytes_max = bytes_max;
        self.equal_part = bytes_max / FLUSH_SHARE / groups;
        self.part = (bytes_max / SLACK_SHARE / groups).max(PART_BYTES_MIN);
    }

    #[inline]
    fn sum(&self, kind: Use) -> usize {
        self.all.node_memory().sum(kind)
    }

    fn is_exceeded(&self) -> bool {
        self.heavy.wanted_bytes(self.all.node_memory()) > self.bytes_max
    }

    /// The size that counts against the limits of a memtable, which has `own` bytes and is flushed at
    /// `full_bytes`: the memtables of the node, scaled to that size.
    #[inline]
    pub(super) fn counted_bytes(&self, own: usize, is_light: bool, full_bytes: usize) -> usize {
        if own <= self.equal_part || self.reserved > 0 {
            return own;
        }
        let mut used = self.sum(Use::Memtables);
        if self.changes.can_flush && own > self.part {
            used = used.max(self.sum(Use::Changes).saturating_sub(self.bytes_max / SLACK_SHARE));
        }
        let flush_bytes = self.bytes_max / FLUSH_SHARE;
        if used <= flush_bytes {
            return own;
        }
        let scaled = (used as u128 * full_bytes as u128 / flush_bytes as u128) as usize;
        own.max(if is_light { scaled / 3 * 2 } else { scaled })
    }

    /// The size from which the memtables of a core have to be flushed for the node. Only a core above its
    /// share flushes, and its smaller memtables wait if the largest frees half of that.
    pub(super) fn flush_from(&self, sizes: impl Iterator<Item = usize>) -> Option<usize> {
        if self.sum(Use::Memtables) < self.bytes_max / FLUSH_SHARE {
            return None;
        }
        let (mut share, mut sum, mut largest) = (0, 0, 0);
        for bytes in sizes {
            (share, sum, largest) = (share + self.equal_part, sum + bytes, largest.max(bytes));
        }
        (sum >= share).then_some(if sum - largest < share / 2 { largest } else { self.equal_part / 2 }.max(1))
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

    /// Whether the node needs the memory of this group's changes.
    pub(super) fn needs_flush(&self) -> bool {
        self.excess.get() > self.reserved && self.is_exceeded()
    }

    /// Whether an entry that has left a memtable of this size has to be [counted](Self::applied) at once.
    #[inline]
    pub(super) fn is_outdated(&self, memtable_bytes: usize) -> bool {
        self.reserved > 0 || memtable_bytes.saturating_sub(self.changes.memtable_bytes) > self.equal_part / 4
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
        let first = self.heavy.first_number.load(Relaxed);
        // Groups that refilled their memtables in turns would starve a heavy entry. So they let it pass.
        let gives_way = first != 0 && self.held_for == Some(first) && self.sum(Use::StuckGroups) == 0;
        let is_held =
            changes.can_flush && self.is_exceeded() && (changes.memtable_bytes > self.part || gives_way);
        self.held_for = is_held.then_some(first);
    }

    fn publish(&mut self) {
        let own = self.changes.memtable_bytes + self.changes.frozen_bytes;
        self.memtable.set(self.changes.memtable_bytes);
        self.all.set(own + self.reserved);
        self.excess.set(own.saturating_sub(self.part) + self.reserved);
        self.stuck.set(usize::from(own > self.part && !self.changes.can_flush));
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
        let ticket = Ticket { number: self.heavy.last_number.fetch_add(1, Relaxed) + 1, bytes, is_plain };
        self.heavy.lock().push_back(ticket);
        self.ticket = Some(ticket);
        self.try_reserve();
    }

    fn try_reserve(&mut self) {
        let Some(ticket) = self.ticket else { return };
        let heavy = Arc::clone(&self.heavy);
        let mut queue = heavy.lock();
        let ahead = queue.front().filter(|first| **first != ticket).map_or(0, |first| first.bytes);
        if self.admits(ticket.bytes, ahead) || (ticket.is_plain && self.sum(Use::StuckGroups) > 0) {
            queue.retain(|other| *other != ticket);
            (self.ticket, self.reserved) = (None, ticket.bytes);
            self.publish();
        }
        heavy.publish_first(&queue);
    }

    /// Whether a heavy entry may begin, beside the `ahead` bytes of an earlier one that waits.
    fn admits(&self, bytes: usize, ahead: usize) -> bool {
        let (slack, sum) = (self.bytes_max / SLACK_SHARE, self.sum(Use::Changes) + ahead + bytes);
        // The caches are usually full, and give way to a small growth afterwards.
        let cached = if bytes > slack && sum > self.bytes_max / 2 { self.sum(Use::Caches) } else { 0 };
        sum + cached <= self.bytes_max || (ahead == 0 && self.sum(Use::ExcessChanges) + cached <= slack)
    }

    /// Forgets the heavy entry, because it will not be applied.
    pub(crate) fn cancel(&mut self) {
        if let Some(ticket) = self.ticket.take() {
            let mut queue = self.heavy.lock();
            queue.retain(|other| *other != ticket);
            self.heavy.publish_first(&queue);
        }
        self.reserved = 0;
        self.publish();
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.cancel();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    /// Groups with parts of 2 MiB in a budget of 128.
    fn groups<const N: usize>() -> [Charge; N] {
        let (node_memory, heavy) = (NodeMemory::default(), Arc::default());
        std::array::from_fn(|_| {
            let mut charge = Charge::new(&node_memory, &heavy);
            charge.limit(128 * MIB, 8);
            charge
        })
    }

    fn changes(memtable_mib: usize, frozen_mib: usize) -> Changes {
        Changes { memtable_bytes: memtable_mib * MIB, frozen_bytes: frozen_mib * MIB, can_flush: true }
    }

    fn waits(group: &mut Charge, changes: Changes) -> bool {
        group.update(changes);
        group.waits()
    }

    #[test]
    fn the_changes_of_the_node_count_for_busy_groups_first() {
        let [mut own, mut other] = groups();
        own.update(changes(5, 0));
        let mut counted = |of_other, own: &Charge, is_light| {
            other.update(of_other);
            own.counted_bytes(5 * MIB, is_light, 64 * MIB) / MIB
        };
        assert_eq!(counted(changes(27, 16), &own, false), 5);
        assert_eq!(counted(changes(67, 0), &own, false), 144);
        assert_eq!(counted(changes(67, 0), &own, true), 96);
        assert_eq!(counted(changes(0, 83), &own, false), 144);
        assert_eq!(own.counted_bytes(4 * MIB, false, 64 * MIB), 4 * MIB, "it has only its equal part");
        assert_eq!(own.counted_bytes(40 * MIB, true, MIB), 40 * MIB, "its own limit holds too");
        own.reserved = 128 * MIB;
        assert_eq!(counted(changes(0, 200), &own, false), 5, "a heavy entry has its memory");
        own.applied(Changes { can_flush: false, ..changes(5, 0) });
        assert_eq!(counted(changes(0, 200), &own, false), 5, "deletes can free a full disk");
        assert_eq!(counted(changes(131, 0), &own, false), 272, "but only within the limit");
    }

    #[test]
    fn small_memtables_are_flushed_only_if_the_largest_is_not_enough() {
        let [mut group] = groups();
        group.update(changes(31, 60));
        let mib = |group: &Charge, sizes: [usize; 4]| {
            group.flush_from(sizes.into_iter().map(|mib| mib * MIB)).map(|bytes| bytes / MIB)
        };
        assert_eq!(mib(&group, [31, 0, 0, 0]), None);
        group.update(changes(32, 0));
        assert_eq!(mib(&group, [20, 1, 1, 1]), Some(20));
        assert_eq!(mib(&group, [6, 6, 6, 6]), Some(2));
        assert_eq!(mib(&group, [6, 3, 3, 3]), None, "another core is above its share");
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
        let [mut a] = groups();
        let cached = a.all.node_memory().claim(Use::Caches);
        cached.set(120 * MIB);
        a.reserve(10 * MIB);
        assert!(!a.waits());
        a.reserve(100 * MIB);
        assert_eq!((a.waits(), a.heavy.wanted_bytes(cached.node_memory())), (true, 100 * MIB));
        cached.set(28 * MIB);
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
