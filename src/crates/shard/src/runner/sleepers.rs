//! Which replicas of a core get ticks, and when the others have to be driven.

use std::collections::{BTreeMap, BTreeSet};

use distribkv_base::ids::ShardId;
use distribkv_env::Instant;

/// Alarms are rounded up to multiples of this number of microseconds, so that many share one wake-up.
const ALARM_STEP_MICROS: u64 = 100_000;

struct Sleeper {
    alarm_at: Instant,
    /// The ticks of the core when it fell asleep.
    ticks: u64,
}

/// A new replica is asleep until it is driven, so that it misses the ticks from before its creation.
#[derive(Default)]
pub(super) struct Sleepers {
    awake: BTreeSet<ShardId>,
    asleep: BTreeMap<ShardId, Sleeper>,
    alarms: BTreeSet<(Instant, ShardId)>,
    ticks: u64,
}

impl Sleepers {
    /// Counts ticks, and returns the replicas that get them.
    pub(super) fn tick(&mut self, ticks: u32) -> impl Iterator<Item = ShardId> {
        self.ticks += u64::from(ticks);
        self.awake.iter().copied()
    }

    pub(super) fn has_awake(&self) -> bool {
        !self.awake.is_empty()
    }

    pub(super) fn asleep(&self) -> impl Iterator<Item = ShardId> {
        self.asleep.keys().copied()
    }

    /// Records that a replica sleeps, and has to be driven at this time.
    pub(super) fn set_asleep(&mut self, shard: ShardId, alarm_at: Instant) {
        let alarm_at = Instant(alarm_at.0.checked_next_multiple_of(ALARM_STEP_MICROS).unwrap_or(u64::MAX));
        let ticks = self.remove(shard).unwrap_or(self.ticks);
        self.asleep.insert(shard, Sleeper { alarm_at, ticks });
        self.alarms.insert((alarm_at, shard));
    }

    /// Records that a replica is awake. If it has just woken, returns the ticks that it has missed.
    pub(super) fn set_awake(&mut self, shard: ShardId) -> Option<u64> {
        if self.awake.contains(&shard) {
            return None;
        }
        let since = self.remove(shard);
        self.awake.insert(shard);
        Some(self.ticks - since?)
    }

    /// Forgets a replica. If it sleeps, returns the ticks of the core when it fell asleep.
    pub(super) fn remove(&mut self, shard: ShardId) -> Option<u64> {
        self.awake.remove(&shard);
        let Sleeper { alarm_at, ticks } = self.asleep.remove(&shard)?;
        self.alarms.remove(&(alarm_at, shard));
        Some(ticks)
    }

    /// The time of the next alarm.
    pub(super) fn due_at(&self) -> Instant {
        self.alarms.first().map_or(Instant::MAX, |(at, _)| *at)
    }

    /// The replicas whose alarms are due. Each keeps its alarm until it gets another one or wakes.
    pub(super) fn due(&self, now: Instant) -> impl Iterator<Item = ShardId> {
        self.alarms.iter().take_while(move |(at, _)| *at <= now).map(|(_, shard)| *shard)
    }
}
