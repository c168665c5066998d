//! The parts of a core's memory that its groups get. Pure.
//!
//! Bulk deletes have a budget. Above it, the groups with more than an equal part apply nothing until
//! their memtables are frozen, even within an entry. The answers of unfinished entries have a budget of the
//! same size. Above it, the largest one is completed first, and the other large ones wait.

use std::time::Duration;

use distribkv_base::ids::ShardId;
use distribkv_env::Instant;

/// The time over which writes are counted.
const RATE_TIME: Duration = Duration::from_secs(1);
/// A group writes little if the busiest one of its core writes this many times as much.
pub(super) const LIGHT_FACTOR: usize = 16;
/// An entry whose answer takes at most this much memory never waits for others.
const SMALL_ANSWER_BYTES: usize = 256 << 10;

/// The sums of a core for entries that take many steps.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Bulk {
    /// The part of the memtables that bulk deletes have added. Groups add to it as they apply entries, and
    /// each check of the storage corrects it.
    pub(super) delete_bytes: usize,
    /// The same for the answers of unfinished entries, and the group that had the largest at the last check.
    pub(super) answer_bytes: usize,
    pub(super) largest_answer: Option<ShardId>,
    /// The limit of each sum.
    pub(super) bytes_max: usize,
    pub(super) equal_part: usize,
}

impl Bulk {
    /// Without a check of the storage, it has no limit.
    pub(crate) fn unlimited() -> Self {
        Self { bytes_max: usize::MAX, ..Self::default() }
    }

    /// Whether a group whose bulk deletes take `own` has to free them.
    pub(super) fn needs_spill(self, own: impl FnOnce() -> usize) -> bool {
        self.delete_bytes > self.bytes_max && own() > self.equal_part
    }

    /// Whether the answer of a group, which takes `own`, may not grow now.
    pub(super) fn holds_back_answer(self, shard: ShardId, own: impl FnOnce() -> usize) -> bool {
        self.answer_bytes > self.bytes_max
            && self.largest_answer != Some(shard)
            && own() > self.equal_part.max(SMALL_ANSWER_BYTES)
    }

    pub(super) fn larger_sum(self) -> usize {
        self.delete_bytes.max(self.answer_bytes)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_idle_group_keeps_its_equal_part() {
        assert_eq!(Vec::from_iter(divide_by_rate(900, 90, &[2, 1, 0])), [600, 300, 30]);
        assert_eq!(Vec::from_iter(divide_by_rate(900, 90, &[0])), [90]);
    }
}
