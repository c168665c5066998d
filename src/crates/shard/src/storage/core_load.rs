//! Whether a core is so busy that optional merges wait. Pure.

use std::time::Duration;

use distribkv_env::Instant;

/// The shortest time over which the load is measured.
const PERIOD: Duration = Duration::from_secs(1);
/// Even an idle core is measured more often. So this one was suspended, and its load is unknown.
const PERIOD_MAX: Duration = Duration::from_secs(4);

#[derive(Default)]
pub(super) struct CoreLoad {
    /// The start of the period, and the time that the core had been awake by then.
    start: Option<(Instant, Duration)>,
    busy_until: Instant,
}

impl CoreLoad {
    /// Whether the core was awake for more than half of a period within the last `memory`.
    pub(super) fn is_busy(
        &mut self,
        awake_time: impl FnOnce() -> Option<Duration>,
        memory: Duration,
        now: Instant,
    ) -> bool {
        if self.start.is_none_or(|(start, _)| now.since(start) >= PERIOD)
            && let Some(awake) = awake_time()
            && let Some((start, before)) = self.start.replace((now, awake))
            && (awake.saturating_sub(before) > now.since(start) / 2 || now.since(start) > PERIOD_MAX)
        {
            self.busy_until = now + memory.max(2 * PERIOD);
        }
        now < self.busy_until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_core_is_busy_above_half_of_its_time_and_during_a_short_lull() {
        let mut load = CoreLoad::default();
        let mut is_busy = |(second, awake_ms): (u64, u64)| {
            load.is_busy(|| Some(Duration::from_millis(awake_ms)), 3 * PERIOD, Instant(second * 1_000_000))
        };
        let samples = [(0, 0), (1, 450), (2, 1000), (4, 1000), (5, 1000), (60, 1000)];
        assert_eq!(samples.map(&mut is_busy), [false, false, true, true, false, true]);
    }
}
