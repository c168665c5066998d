//! The tick clock of a core: counts Raft's ticks, and sleeps through those without effect.
//!
//! Most ticks of an idle core change only counters. So each turn computes the next tick that can have an
//! effect, and the clock sleeps until then. The turn that it wakes counts all ticks that have passed. So a
//! core wakes for its heartbeats, and not for every tick between them. All cores of a node send their
//! heartbeats at the same time, so that the other nodes wake once for all of them. A core whose groups all
//! sleep wakes once a second.
//!
//! ```text
//!  counted_to            due_at       now
//!  ├────┼────┼────┼────┼────┼────┼────┤
//!  └─ no effect: ──────┘   │
//!     counted before       └ counted after
//!     the queued events      the queued events
//! ```
//!
//! Invariants:
//! - Ticks without effect are counted before the queued events. Otherwise a leader whose heartbeat has just
//!   arrived would seem silent for as long as the core slept.
//! - Ticks from the due one on are counted after the queued events. So a process that was suspended reads
//!   the messages of its peers before it considers them silent.
//! - Every tick is due while a call waits to be sent, a transfer or a repair is in progress, a table waits
//!   for a permit, or a disk is short of space. A sent call or a write needs a tick only when it is late.
//!
//! The runner drives this clock. The replicas and the calls define what a tick does.

use std::time::Duration;

use distribkv_env::Instant;
use distribkv_env::signal::Signal;

use crate::runner_config::Times;

/// The longest sleep. It bounds the delay of work that depends on the time and not on ticks.
const SLEEP_MAX: Duration = Duration::from_millis(100);
/// The same on a core whose groups sleep, and that has no other work.
const IDLE_SLEEP_MAX: Duration = Duration::from_secs(1);

/// The counted ticks of a core, and the next tick that can have an effect.
pub(super) struct Clock {
    tick: Duration,
    /// A multiple of a tick, so that all cores count at the same time.
    counted_to: Instant,
    due_at: Instant,
    /// Raised when `due_at` changes in a way that the sleeping clock has to know.
    changed: Signal,
}

impl Clock {
    /// Creates a clock that triggers a turn at once.
    pub(super) fn new(now: Instant, times: &Times) -> Self {
        let tick = times.tick.max(Duration::from_micros(1));
        let counted_to = Instant(now.0.next_multiple_of(micros(tick)));
        Self { tick, counted_to, due_at: now, changed: Signal::default() }
    }

    /// The ticks since the time zero of all cores.
    pub(super) fn ticks(&self) -> u64 {
        self.counted_to.0 / micros(self.tick)
    }

    /// The end of the ticks that have no effect.
    pub(super) fn idle_until(&self) -> Instant {
        Instant(self.due_at.0.saturating_sub(micros(self.tick)))
    }

    /// Counts the ticks up to `until`, and returns their number.
    pub(super) fn advance(&mut self, until: Instant) -> u64 {
        let tick = micros(self.tick);
        let ticks = until.0.saturating_sub(self.counted_to.0) / tick;
        self.counted_to.0 += ticks * tick;
        ticks
    }

    /// The ticks that are not counted yet, up to the first one at or after a time.
    pub(super) fn ticks_until(&self, time: Instant) -> u32 {
        time.0.saturating_sub(self.counted_to.0).div_ceil(micros(self.tick)).try_into().unwrap_or(u32::MAX)
    }

    /// The most ticks of one sleep.
    pub(super) fn sleep_ticks_max(&self, is_idle: bool) -> u32 {
        let time = if is_idle { IDLE_SLEEP_MAX } else { SLEEP_MAX };
        (time.as_micros() / self.tick.as_micros()).try_into().unwrap_or(u32::MAX)
    }

    /// Sets the next tick that can have an effect.
    pub(super) fn plan(&mut self, ticks: u32, now: Instant) {
        let due_at = self.counted_to + self.tick * ticks;
        let before = std::mem::replace(&mut self.due_at, due_at);
        if due_at < before || before <= now {
            self.changed.raise();
        }
    }

    /// The next tick that can have an effect.
    pub(super) fn due_at(&self) -> Instant {
        self.due_at
    }

    /// The signal that this tick has changed.
    pub(super) fn changed(&self) -> Signal {
        self.changed.clone()
    }
}

fn micros(tick: Duration) -> u64 {
    u64::try_from(tick.as_micros()).expect("a tick is short")
}
