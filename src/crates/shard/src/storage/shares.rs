//! The parts of a core's memory that its groups get. Pure.
//!
//! The limits of one memtable also hold for the sum of a core's memtables, scaled to the core's budget: from
//! the budget on the largest are flushed, from 1.5 times applying slows down, from twice writes are refused,
//! and from four times no entry is applied. A group that writes little meets the last three at 1.5 times
//! these sizes, so it goes on while a busy neighbour waits. None of them stops a group below its equal part.
//!
//! Bulk deletes have a smaller budget. Above it, the groups with more than an equal part apply nothing until
//! their memtables are frozen, even within an entry. The answers of unfinished entries have a budget of the
//! same size. Above it, the largest one is completed first, and the other large ones wait.
//!
//! Invariant: a group that the sum of the memtables slows down may always flush itself.

use std::cell::Cell;
use std::time::Duration;

use distribkv_base::ids::ShardId;
use distribkv_env::Instant;

/// The time over which writes are counted.
const RATE_TIME: Duration = Duration::from_secs(1);
/// A group writes little if the busiest one of its core writes this many times as much.
pub(super) const LIGHT_FACTOR: usize = 16;
/// An entry whose answer takes at most this much memory never waits for others.
const SMALL_ANSWER_BYTES: usize = 256 << 10;

/// The sum of a core's memtables, without the frozen ones.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Memtables {
    /// Groups add to it as they apply entries, and each check of the storage corrects it.
    pub(super) bytes: usize,
    /// The same for the part that bulk deletes have added.
    pub(super) bulk_bytes: usize,
    /// The same for the answers of unfinished entries, and the group that had the largest at the last check.
    pub(super) answer_bytes: usize,
    pub(super) largest_answer: Option<ShardId>,
    /// `None`: only the limits of each group hold.
    pub(super) budget: Option<MemtableBudget>,
    pub(super) bulk_budget: Option<MemtableBudget>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct MemtableBudget {
    pub(super) bytes: usize,
    pub(super) equal_part: usize,
}

impl Memtables {
    /// The size that counts against the limits of a memtable, which is flushed at `full_bytes`.
    #[inline]
    pub(super) fn counted_bytes(self, own: usize, is_light: bool, full_bytes: usize) -> usize {
        let Some(budget) = self.budget.filter(|it| self.bytes > it.bytes && own > it.equal_part) else {
            return own;
        };
        let scaled = (self.bytes as u128 * full_bytes as u128 / budget.bytes as u128) as usize;
        own.max(if is_light { scaled / 3 * 2 } else { scaled })
    }

    /// Whether a group whose bulk deletes take `own` has to free them.
    pub(super) fn is_bulk_full(self, own: impl FnOnce() -> usize) -> bool {
        self.bulk_budget.is_some_and(|it| self.bulk_bytes > it.bytes && own() > it.equal_part)
    }

    /// Whether the answer of a group, which takes `own`, may not grow now.
    pub(super) fn holds_back_answer(self, shard: ShardId, own: impl FnOnce() -> usize) -> bool {
        let Some(budget) = self.bulk_budget.filter(|it| self.answer_bytes > it.bytes) else { return false };
        self.largest_answer != Some(shard) && own() > budget.equal_part.max(SMALL_ANSWER_BYTES)
    }

    pub(super) fn is_half_full(self) -> bool {
        self.budget.is_some_and(|it| self.bytes >= it.bytes / 2)
            || self.bulk_budget.is_some_and(|it| self.bulk_bytes.max(self.answer_bytes) >= it.bytes / 2)
    }

    /// The size from which memtables have to be flushed for the budget, if it is used up. The smaller ones
    /// wait if the largest frees half of it.
    pub(super) fn flush_from(self, largest: usize) -> Option<usize> {
        let budget = self.budget.filter(|it| self.bytes >= it.bytes)?;
        Some(if self.bytes.saturating_sub(largest) < budget.bytes / 2 {
            largest
        } else {
            (budget.equal_part / 2).max(1)
        })
    }
}

/// The recent growth of a counter.
#[derive(Default)]
pub(super) struct Rate {
    sampled_at: Instant,
    sampled: u64,
    previous: usize,
    peak: usize,
}

impl Rate {
    /// The growth in the last [`RATE_TIME`], or in the current one if that is more.
    pub(super) fn update(&mut self, total: u64, now: Instant) -> usize {
        let current = total.saturating_sub(self.sampled) as usize;
        if now.since(self.sampled_at) >= RATE_TIME {
            *self = Self {
                sampled_at: now,
                sampled: total,
                previous: current,
                peak: self.peak - self.peak.div_ceil(4),
            };
        }
        self.peak = self.peak.max(current);
        self.previous.max(current)
    }

    /// The highest recent growth. It fades over some seconds, so it outlasts an election or a stall.
    pub(super) fn peak(&self) -> usize {
        self.peak
    }
}

/// Divides `bytes` by the rates. Each gets at least an equal part of `shared_equally`.
pub(super) fn divide_by_rate(
    bytes: usize,
    shared_equally: usize,
    rates: &[usize],
) -> impl Iterator<Item = usize> {
    let sum = rates.iter().sum::<usize>().max(1) as u128;
    rates
        .iter()
        .map(move |rate| ((bytes as u128 * *rate as u128 / sum) as usize).max(shared_equally / rates.len()))
}

/// The memory of the waits for keys that the leaders of a core keep.
pub(crate) struct WaiterMemory {
    pub(super) bytes: Cell<usize>,
    pub(super) bytes_max: Cell<usize>,
}

impl Default for WaiterMemory {
    /// The limit holds for a node without a budget.
    fn default() -> Self {
        Self { bytes: Cell::new(0), bytes_max: Cell::new(64 << 20) }
    }
}

impl WaiterMemory {
    pub(crate) fn try_take(&self, bytes: usize) -> bool {
        let fits = self.bytes.get() + bytes <= self.bytes_max.get();
        if fits {
            self.bytes.update(|sum| sum + bytes);
        }
        fits
    }

    pub(crate) fn release(&self, bytes: usize) {
        self.bytes.update(|sum| sum - bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sum(bytes: usize) -> Memtables {
        Memtables {
            bytes,
            budget: Some(MemtableBudget { bytes: 1000, equal_part: 10 }),
            ..Memtables::default()
        }
    }

    #[test]
    fn the_sum_counts_for_busy_groups_first() {
        assert_eq!(sum(1000).counted_bytes(11, false, 100), 11);
        assert_eq!(sum(2100).counted_bytes(11, false, 100), 210);
        assert_eq!(sum(2100).counted_bytes(11, true, 100), 140);
        assert_eq!(sum(9000).counted_bytes(10, false, 100), 10, "below its equal part");
        assert_eq!(sum(2100).counted_bytes(400, true, 100), 400, "its own limit holds too");
    }

    #[test]
    fn small_memtables_are_flushed_only_if_the_largest_is_not_enough() {
        assert_eq!(sum(999).flush_from(900), None);
        assert_eq!(sum(1000).flush_from(900), Some(900));
        assert_eq!(sum(1000).flush_from(400), Some(5));
    }

    #[test]
    fn an_idle_group_keeps_its_equal_part() {
        assert_eq!(Vec::from_iter(divide_by_rate(900, 90, &[2, 1, 0])), [600, 300, 30]);
        assert_eq!(Vec::from_iter(divide_by_rate(900, 90, &[0])), [90]);
    }
}
