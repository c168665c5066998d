//! How long a holder may rely on its lock.
//!
//! Invariant: a lease that has ended stays ended, also if a renewal is confirmed afterwards.

use std::time::{Duration, Instant, SystemTime};

use futures_lite::future::or;
use tokio::sync::watch;
use tokio::time::timeout;

/// Follows the faster of two clocks. The monotonic one stops while the host is suspended.
#[derive(Clone, Copy)]
pub(super) struct Stopwatch {
    monotonic: Instant,
    wall: SystemTime,
}

impl Stopwatch {
    pub(super) fn start() -> Self {
        Self { monotonic: Instant::now(), wall: SystemTime::now() }
    }

    fn elapsed(self) -> Duration {
        self.monotonic.elapsed().max(self.wall.elapsed().unwrap_or_default())
    }
}

pub(super) struct Lease {
    ttl: Duration,
    /// Started before the last confirmed write was sent. `None` after the end.
    confirmed: watch::Sender<Option<Stopwatch>>,
    /// Timers stand still while the host is suspended, so a step of the wall clock ends them.
    clock_steps: watch::Sender<()>,
    /// A forked child must not touch `confirmed`, which a thread of its parent may have locked.
    process: u32,
}

impl Lease {
    pub(super) fn new(ttl: Duration, sent: Stopwatch, clock_steps: watch::Sender<()>) -> Self {
        Self { ttl, confirmed: watch::Sender::new(Some(sent)), clock_steps, process: std::process::id() }
    }

    /// `None` after the end. It reads the clock, so a stuck renewal or runtime cannot delay the end.
    pub(super) fn remaining(&self) -> Option<Duration> {
        // A twentieth is reserved for late timers and a slow clock.
        let remaining = (self.ttl - self.ttl / 20).checked_sub(self.age()?);
        if remaining.is_none() {
            self.end();
        }
        remaining
    }

    fn age(&self) -> Option<Duration> {
        if self.process != std::process::id() {
            return None;
        }
        self.confirmed.borrow().map(Stopwatch::elapsed)
    }

    pub(super) fn confirm(&self, sent: Stopwatch) {
        if self.remaining().is_some() {
            self.confirmed.send_modify(|confirmed| *confirmed = confirmed.and(Some(sent)));
        }
    }

    pub(super) fn end(&self) {
        if self.process == std::process::id() {
            self.confirmed.send_replace(None);
        }
    }

    pub(super) async fn ended(&self) {
        let mut steps = self.clock_steps.subscribe();
        while let Some(remaining) = self.remaining() {
            let mut changes = self.confirmed.subscribe();
            let ended = async { changes.wait_for(Option::is_none).await.map(drop) };
            let _ = timeout(remaining, or(ended, steps.changed())).await;
        }
    }

    /// Waits until a renewal is due. Returns false after the end.
    pub(super) async fn next_renewal(&self) -> bool {
        let mut steps = self.clock_steps.subscribe();
        while let Some(due_in) = self.age().and_then(|age| (self.ttl / 3).checked_sub(age)) {
            let _ = timeout(due_in, steps.changed()).await;
        }
        self.remaining().is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    /// A stopwatch after the host was suspended.
    fn suspended_for(time: Duration) -> Stopwatch {
        Stopwatch { monotonic: Instant::now(), wall: SystemTime::now() - time }
    }

    fn lease_of(ttl: Duration, sent: Stopwatch) -> Lease {
        Lease::new(ttl, sent, watch::Sender::default())
    }

    #[tokio::test]
    async fn an_idle_lease_wakes_only_at_a_step_of_the_clock() {
        let lease = lease_of(HOUR, Stopwatch::start());
        let mut waits = std::pin::pin!(futures_lite::future::zip(lease.next_renewal(), lease.ended()));
        assert!(futures_lite::future::poll_once(&mut waits).await.is_none());
        lease.confirmed.send_if_modified(|sent| sent.replace(suspended_for(HOUR)).is_none());
        assert!(timeout(Duration::from_millis(300), &mut waits).await.is_err(), "it has polled the clock");
        lease.clock_steps.send_replace(());
        assert_eq!(futures_lite::future::poll_once(waits).await, Some((false, ())));
    }

    #[test]
    fn a_renewal_counts_from_its_sending() {
        let lease = lease_of(HOUR, suspended_for(HOUR * 3 / 4));
        lease.confirm(suspended_for(HOUR / 2));
        assert!((HOUR / 4..HOUR / 2).contains(&lease.remaining().expect("it is held")));
    }

    #[test]
    fn a_late_confirmation_does_not_revive_a_lease() {
        let lease = lease_of(HOUR, suspended_for(HOUR));
        lease.confirm(Stopwatch::start());
        assert_eq!(lease.remaining(), None);
    }

    #[test]
    fn a_wall_clock_that_is_set_back_does_not_prolong_a_lease() {
        let ttl = Duration::from_millis(1);
        let lease = lease_of(ttl, Stopwatch { monotonic: Instant::now(), wall: SystemTime::now() + HOUR });
        std::thread::sleep(ttl);
        assert_eq!(lease.remaining(), None);
    }

    #[tokio::test]
    async fn another_process_neither_holds_nor_renews() {
        let lease = Lease { process: 0, ..lease_of(HOUR, suspended_for(HOUR / 2)) };
        assert!(lease.remaining().is_none() && !lease.next_renewal().await);
    }
}
