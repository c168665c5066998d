//! Passes the ticks of a core's clock to its replicas, and plans the next one.

use distribkv_env::{Env, Instant};
use distribkv_log::Space;
use distribkv_raft::ReadMode;

use super::Inner;
use crate::storage::space::Level;
use crate::turn::Turn;

impl<E: Env> Inner<E> {
    /// Counts the ticks without effect, and returns their number; see [`super::clock`]. Leases are measured
    /// in ticks, too. With leases, all passed ticks are counted before a read relies on one.
    pub(super) fn count_idle_ticks(&mut self, turn: &mut Turn<'_>) -> u32 {
        let until = match self.config.read_mode {
            ReadMode::ReadIndex => self.clock.idle_until().min(turn.now),
            ReadMode::Lease => turn.now,
        };
        self.count_ticks(until, 0, turn)
    }

    /// Counts the ticks up to `until`. `before` is the number of ticks already counted in this turn.
    /// Returns the sum.
    pub(super) fn count_ticks(&mut self, until: Instant, before: u32, turn: &mut Turn<'_>) -> u32 {
        let ticks = self.clock.advance(until);
        let left = self.shards.ticks_at_once_max().saturating_sub(before);
        let counted = u32::try_from(ticks).unwrap_or(u32::MAX).min(left);
        if self.is_entitled && ticks > u64::from(counted) {
            self.shards.align(ticks - u64::from(counted));
        }
        if self.is_entitled && counted > 0 {
            self.shards.tick(counted, turn);
        }
        before + counted
    }

    /// Computes, at the end of a turn, the next tick that can have an effect.
    pub(super) fn plan_ticks(&mut self, now: Instant) {
        let ticks = self.ticks_until_due();
        self.clock.plan(ticks, now);
    }

    pub(super) fn ticks_until_due(&self) -> u32 {
        let is_short = self.gauge.space().level != Level::Enough
            || self.shards.lanes().any(|lane| lane.space() != Space::Enough);
        let waits = self.routes.calls().len() > 0 || self.config.permits.snapshots.are_awaited();
        if waits || self.is_draining || is_short {
            return 1;
        }
        // Never more ticks than may be counted at once.
        let max = self.clock.sleep_ticks_max().min(self.shards.ticks_at_once_max()).max(1);
        if self.is_entitled { self.shards.ticks_until_due(max) } else { max }
    }
}
