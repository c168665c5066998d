//! Counts the open streams of a connection, for its idle timeout, and aligns its keepalive checks.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use distribkv_env::{Env, Instant};

/// A keepalive check may be late by its interval divided by this.
const SLACK_DIVISOR: u32 = 64;

/// The end of a wait, rounded up to a time that other connections share. A wake-up of the core costs more
/// than a ping. Larger steps would make calls wait behind more pings.
pub(crate) fn shared_due(now: Instant, wait: Duration) -> Instant {
    let slack = (Instant(0) + wait / SLACK_DIVISOR).0;
    // With powers of two, the steps of different waits coincide.
    let step = 1 << slack.max(1).ilog2();
    (now + wait).0.checked_next_multiple_of(step).map_or(Instant::MAX, Instant)
}

/// The number of open streams, and the time when the last one ended.
pub(crate) struct Activity<E: Env> {
    env: E,
    streams: Cell<usize>,
    last_end: Cell<Instant>,
}

/// Counts a stream as open until this value is dropped.
pub(crate) struct ActiveStream<E: Env> {
    activity: Rc<Activity<E>>,
}

impl<E: Env> Activity<E> {
    /// Starts at `now`, without a stream.
    pub(crate) fn new(env: E, now: Instant) -> Rc<Self> {
        Rc::new(Self { env, streams: Cell::new(0), last_end: Cell::new(now) })
    }

    pub(crate) fn begin_stream(self: &Rc<Self>) -> ActiveStream<E> {
        self.streams.set(self.streams.get() + 1);
        ActiveStream { activity: Rc::clone(self) }
    }

    /// The time since which there is no stream. `None`: a stream is open.
    pub(crate) fn idle_since(&self) -> Option<Instant> {
        (self.streams.get() == 0).then(|| self.last_end.get())
    }
}

impl<E: Env> Drop for ActiveStream<E> {
    fn drop(&mut self) {
        let Activity { env, streams, last_end } = &*self.activity;
        assert!(streams.get() > 0, "a stream ended, but none is counted");
        streams.set(streams.get() - 1);
        if streams.get() == 0 {
            last_end.set(env.now());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn many_connections_share_few_checks_and_none_is_early() {
        let (wait, mut dues) = (Duration::from_secs(30), BTreeSet::new());
        for now in (0..10_000).map(|connection| Instant(connection * 3001)) {
            let due = shared_due(now, wait);
            assert!(now + wait <= due && due <= now + wait + wait / SLACK_DIVISOR, "{now:?} {due:?}");
            dues.insert(due);
        }
        assert!(dues.len() <= 2 * SLACK_DIVISOR as usize, "{} wake-ups", dues.len());
        assert_eq!(shared_due(Instant(7), Duration::ZERO), Instant(7));
        assert_eq!(shared_due(Instant(7), Duration::MAX), Instant::MAX);
    }
}
