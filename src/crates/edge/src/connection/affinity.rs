//! Decides when an etcd connection moves to the core of its keyspace, and when it returns.
//!
//! Under light load, most of the cost of a call is waking cores, so one core should do all of its work. Under
//! heavy load the cores are awake anyway, and the core of the keyspace is the bottleneck. A connection moves
//! only while it has no stream, so one with a watch stays where it is.
//!
//! A connection that names a shard moves to the core of that shard, and stays there.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use distribkv_base::ids::ShardId;
use distribkv_env::{Env, Instant};

/// The etcd calls after which a connection moves. Most clients open their watches before.
const CALLS_MIN: u32 = 16;

/// The time between two attempts to move. After a return, other cores serve the connection for this long.
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// How long a guest of a busy core starts no call, so that its open ones can end.
const DRAIN_MAX: Duration = Duration::from_millis(50);

/// The shortest time over which the load of a core is measured.
const PERIOD: Duration = Duration::from_millis(250);

/// A core is busy if it runs or waits for its CPU for more than this share of the time.
const BUSY_PERCENT: u32 = 60;

/// The load of one core. It is measured only when a connection asks.
#[derive(Default)]
pub(crate) struct Load {
    /// The start of the period, and the time that the core had been awake by then.
    start: Cell<(Instant, Duration)>,
    was_busy: Cell<bool>,
}

impl Load {
    pub(super) fn is_busy(&self, env: &impl Env) -> bool {
        self.measure(env.now(), || env.awake_time().unwrap_or_default())
    }

    fn measure(&self, now: Instant, awake_time: impl FnOnce() -> Duration) -> bool {
        let (start, before) = self.start.get();
        if now.since(start) >= PERIOD {
            let awake = awake_time();
            self.was_busy.set(awake.saturating_sub(before) * 100 > now.since(start) * BUSY_PERCENT);
            self.start.set((now, awake));
        }
        self.was_busy.get()
    }
}

/// Where a connection is served.
pub(crate) enum Affinity {
    /// Where it is, for good.
    Fixed,
    /// On its accepting core, which has its keyspace.
    Home,
    /// On its accepting core, although another one has its shard.
    Bound { shard: ShardId, drains_at: Instant },
    /// On its accepting core, although another one has its keyspace.
    Away { calls: u32, not_before: Instant },
    /// On the core of its keyspace, which has this load.
    Guest { load: Rc<Load>, not_before: Instant },
}

impl Affinity {
    pub(super) fn away(now: Instant) -> Self {
        Self::Away { calls: 0, not_before: now }
    }

    pub(super) fn returned(now: Instant) -> Self {
        Self::away(now + RETRY_AFTER)
    }

    pub(super) fn guest(load: Rc<Load>, now: Instant) -> Self {
        Self::Guest { load, not_before: now }
    }

    /// A guest that has just failed to leave.
    pub(super) fn detained(load: Rc<Load>, now: Instant) -> Self {
        Self::guest(load, now + PERIOD)
    }

    /// Handles a call that names the shard of its connection. Only the first one counts.
    pub(super) fn bind(&mut self, shard: ShardId, is_here: bool) {
        if let Self::Home | Self::Away { .. } = self {
            *self = if is_here { Self::Fixed } else { Self::Bound { shard, drains_at: Instant::default() } };
        }
    }

    pub(super) fn shard(&self) -> Option<ShardId> {
        if let Self::Bound { shard, .. } = self { Some(*shard) } else { None }
    }

    pub(super) fn count_etcd_call(&mut self) {
        if let Self::Away { calls, .. } = self {
            *calls = calls.saturating_add(1);
        }
    }

    /// If the connection should move: the time until which it waits for its streams to end.
    pub(super) fn moves_by(&mut self, env: &impl Env, is_idle: bool) -> Option<Instant> {
        match self {
            Self::Away { calls, not_before } if is_idle && *calls >= CALLS_MIN => {
                Some(env.now()).filter(|now| now >= not_before)
            }
            Self::Guest { load, not_before } if load.is_busy(env) && env.now() >= *not_before => {
                *not_before = env.now() + RETRY_AFTER;
                Some(env.now() + DRAIN_MAX)
            }
            Self::Bound { drains_at, .. } if is_idle || env.now() >= *drains_at => {
                *drains_at = env.now() + RETRY_AFTER;
                Some(env.now() + DRAIN_MAX)
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_core_is_busy_for_a_period_after_one_in_which_it_hardly_slept() {
        let load = Load::default();
        let is_busy =
            |now_ms: u64, awake_ms| load.measure(Instant(now_ms * 1000), || Duration::from_millis(awake_ms));
        assert!(!is_busy(1000, 100));
        assert!(!is_busy(1200, 300), "the period is not over");
        assert!(is_busy(1300, 400));
        assert!(is_busy(1500, 400));
        assert!(!is_busy(1600, 550));
    }
}
