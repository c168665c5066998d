//! The limits of the watches of one core. A node derives those of watchers and events from its memory.

use std::time::Duration;

/// The limits of the watches of one core. Each field lists its value in [`WatchLimits::DEFAULT`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WatchLimits {
    /// The memory of all watchers: 512 bytes each, plus their keys. Further ones are rejected. 64 MiB.
    pub watcher_bytes_max: usize,
    /// One read of events from the replica. 256 KiB.
    pub page_bytes_max: usize,
    /// The newest pages. The last one is always kept. 16 MiB.
    pub window_bytes_max: usize,
    /// The pages that were read for watchers behind the window. The last one is always kept. 16 MiB.
    pub cache_bytes_max: usize,
    /// A response ends with the revision that reaches this size. 64 KiB.
    pub response_bytes_max: usize,
    /// One fragment, unless it has a single event. 1 MiB.
    pub fragment_bytes_max: usize,
    /// All encoded events, including those of unsent responses. Above it, stalled streams end. 256 MiB.
    pub event_bytes_max: usize,
    /// The time between two reads of the newest events under load, which batches them. 2 ms.
    pub feed_interval: Duration,
    /// The time between two progress notifications of a watcher without events. 10 min.
    pub progress_notify_interval: Duration,
    /// The share of the core for the fan-out while there are no writes, in percent. 50.
    pub idle_percent_max: u32,
    /// The share at `busy_revisions_per_second` and above, on a core without idle time. 4.
    pub busy_percent_max: u32,
    /// The write rate at which the share reaches its minimum. 10,000.
    pub busy_revisions_per_second: u32,
}

impl WatchLimits {
    /// The default limits.
    pub const DEFAULT: Self = Self {
        watcher_bytes_max: 64 << 20,
        page_bytes_max: 256 << 10,
        window_bytes_max: 16 << 20,
        cache_bytes_max: 16 << 20,
        response_bytes_max: 64 << 10,
        fragment_bytes_max: 1 << 20,
        event_bytes_max: 256 << 20,
        feed_interval: Duration::from_millis(2),
        progress_notify_interval: Duration::from_secs(600),
        idle_percent_max: 50,
        busy_percent_max: 4,
        busy_revisions_per_second: 10_000,
    };

    /// Limits that a few small events reach, for tests.
    pub const TINY: Self = Self {
        page_bytes_max: 200,
        window_bytes_max: 1500,
        cache_bytes_max: 1500,
        response_bytes_max: 100,
        fragment_bytes_max: 40,
        progress_notify_interval: Duration::from_millis(300),
        ..Self::DEFAULT
    };

    /// Whether the limits are compatible with each other.
    #[must_use]
    pub const fn is_consistent(&self) -> bool {
        self.page_bytes_max > 0
            && self.response_bytes_max > 0
            && self.window_bytes_max + self.cache_bytes_max <= self.event_bytes_max
            && !self.progress_notify_interval.is_zero()
            && self.busy_percent_max > 0
            && self.busy_percent_max <= self.idle_percent_max
            && self.busy_revisions_per_second > 0
    }
}
