//! Counts how far the fetches of a core have advanced, so that a copy that only repeats itself is noticed.

use std::collections::BTreeMap;

use distribkv_base::ids::{NodeId, ShardId};

use super::progress::FetchProgress;

/// A fetch, and its circumstances.
#[derive(Clone, Copy)]
pub(crate) struct Attempt {
    pub(crate) shard: ShardId,
    /// The `since` of the replica.
    pub(crate) since: Option<u64>,
    pub(crate) from: NodeId,
    pub(crate) free_bytes: u64,
}

#[derive(Default)]
pub(crate) struct Advance {
    /// The advance of the ended attempts.
    ended: u64,
    /// The running attempt, and the bytes that earlier ones have reached.
    running: Option<(Attempt, u64)>,
    /// The furthest attempt of each group whose fetches have failed, and whether several have.
    failed: BTreeMap<ShardId, (Attempt, FetchProgress, bool)>,
}

impl Advance {
    /// After two failures, an attempt advances only beyond them, unless the missing space has been freed.
    pub(crate) fn begin(&mut self, new: Attempt, exists: impl Fn(ShardId) -> bool) {
        let is_repeated = |(old, reached, _): &(Attempt, FetchProgress, bool)| {
            let missing = reached.bytes_total.saturating_sub(reached.bytes_done);
            (old.since, old.from) == (new.since, new.from)
                && new.free_bytes <= old.free_bytes.saturating_add(missing)
        };
        self.failed.retain(|shard, failed| exists(*shard) && (*shard != new.shard || is_repeated(failed)));
        let failed = self.failed.get(&new.shard).filter(|(.., are_several)| *are_several);
        self.running = Some((new, failed.map_or(0, |(_, it, _)| it.bytes_done)));
    }

    pub(crate) fn end(&mut self, progress: Option<FetchProgress>, is_installed: bool) {
        self.ended = self.bytes(progress);
        let Some((attempt, reached)) = self.running.take() else { return };
        if is_installed {
            self.failed.remove(&attempt.shard);
        } else if let Some(progress) = progress.filter(|it| it.bytes_done > reached) {
            let are_several = self.failed.contains_key(&attempt.shard);
            self.failed.insert(attempt.shard, (attempt, progress, are_several));
        }
    }

    /// Whether the running attempt has all bytes, unlike the failed ones.
    pub(crate) fn is_complete(&self, progress: Option<FetchProgress>) -> bool {
        let running = self.running.zip(progress);
        running.is_some_and(|((_, reached), it)| it.bytes_done == it.bytes_total && it.bytes_done > reached)
    }

    /// A number that changes with each advance. `progress` is that of the running attempt.
    pub(crate) fn bytes(&self, progress: Option<FetchProgress>) -> u64 {
        let running =
            self.running.zip(progress).map(|((_, reached), it)| it.bytes_done.saturating_sub(reached));
        self.ended.wrapping_add(running.unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_fetches_that_take_turns_advance_only_with_more_space() {
        let mut advance = Advance::default();
        let mut fail = |shard, free_bytes, bytes_done| {
            advance
                .begin(Attempt { shard: ShardId(shard), since: None, from: NodeId(1), free_bytes }, |_| true);
            advance.end(Some(FetchProgress { bytes_done, bytes_total: 100 }), false);
            advance.bytes(None)
        };
        assert_eq!([0, 1, 0, 1].map(|shard| fail(shard, 50, 50)), [50, 100, 150, 200]);
        assert_eq!([fail(0, 50, 40), fail(1, 60, 60), fail(0, 500, 10)], [200, 210, 220]);
    }
}
