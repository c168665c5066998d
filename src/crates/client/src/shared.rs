//! What the handles of a Clerk share with its driver, and the thread that keeps deadlines without the driver.
//!
//! A program may wait for a call on another runtime, while that of the Clerk is idle or blocked. A timer for
//! each call would cost more than the rest of the call. So one thread of the process watches all Clerks.
//! It also notices a suspended host, during which the timers of locks stand still.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, SystemTime};

use nix::sys::signal::{SigSet, SigmaskHow};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::policy::Config;
use crate::tracker::{Intake, Tracker, lock};

const LOG_TARGET: &str = "distribkv::client";

/// The pause of the thread, and the time after a deadline that it leaves to the driver.
const WATCH_INTERVAL: Duration = Duration::from_millis(100);

/// The gain of the wall clock on the monotonic one that counts as a step.
const CLOCK_STEP_MIN: Duration = Duration::from_millis(10);

/// The Clerks of this process, and the id of the process in which the thread runs. A child of `fork` has
/// none.
static WATCHED: Mutex<(Vec<Weak<Shared>>, Option<u32>)> = Mutex::new((Vec::new(), None));

pub(crate) struct Shared {
    pub(crate) intake: Arc<Intake>,
    pub(crate) tracker: Mutex<Tracker>,
    /// Wakes the driver.
    pub(crate) wake: Notify,
    pub(crate) started_at: Instant,
    /// Until this time, no call of `KV.Wait` is sent.
    pub(crate) polls_until: Mutex<Option<Instant>>,
    /// Changes after each forward step of the wall clock.
    pub(crate) clock_steps: watch::Sender<()>,
    is_closing: AtomicBool,
}

impl Shared {
    pub(crate) fn new(config: Config, endpoints: &[String]) -> Arc<Self> {
        let intake = Arc::default();
        let tracker = Mutex::new(Tracker::new(config, endpoints, Arc::clone(&intake)));
        let ((wake, polls_until, clock_steps, is_closing), started_at) = (Default::default(), Instant::now());
        let shared =
            Arc::new(Self { intake, tracker, wake, started_at, polls_until, clock_steps, is_closing });
        let (clerks, process) = &mut *lock(&WATCHED);
        if *process != Some(std::process::id()) {
            clerks.clear();
            match start_thread() {
                Ok(()) => *process = Some(std::process::id()),
                Err(error) => {
                    tracing::warn!(target: LOG_TARGET, %error, "cannot start a thread for deadlines")
                }
            }
        }
        clerks.push(Arc::downgrade(&shared));
        shared
    }

    pub(crate) fn now(&self) -> Duration {
        self.started_at.elapsed()
    }

    /// Accepts no more calls. The driver finishes the others, and closes the sessions.
    pub(crate) fn close(&self) {
        self.intake.close();
        self.is_closing.store(true, Ordering::Release);
        self.wake.notify_one();
    }

    pub(crate) fn is_closing(&self) -> bool {
        self.is_closing.load(Ordering::Acquire)
    }

    fn expire_overdue(&self) {
        if let Ok(mut tracker) = self.tracker.try_lock()
            && tracker.has_deadline_before(self.now().saturating_sub(WATCH_INTERVAL))
        {
            tracker.expire(self.now());
            drop(tracker);
            self.wake.notify_one();
        }
    }
}

/// The thread blocks all signals. It would otherwise get those that the program later blocks and waits for.
fn start_thread() -> std::io::Result<()> {
    let before = SigSet::all().thread_swap_mask(SigmaskHow::SIG_BLOCK)?;
    let started = std::thread::Builder::new().name("clerk-deadlines".into()).spawn(watch);
    before.thread_set_mask()?;
    started.map(drop)
}

/// Runs as long as the process has a Clerk.
fn watch() {
    let mut clocks = Clocks::now();
    loop {
        std::thread::sleep(WATCH_INTERVAL);
        let has_stepped = clocks.follow(Clocks::now());
        let mut watched = lock(&WATCHED);
        watched.0.retain(|clerk| clerk.strong_count() > 0);
        if watched.0.is_empty() {
            watched.1 = None;
            return;
        }
        let clerks: Vec<_> = watched.0.iter().filter_map(Weak::upgrade).collect();
        drop(watched);
        for clerk in clerks {
            clerk.expire_overdue();
            if has_stepped {
                clerk.clock_steps.send_replace(());
            }
        }
    }
}

/// Readings of the monotonic clock and the wall clock.
struct Clocks(Instant, SystemTime);

impl Clocks {
    fn now() -> Self {
        Self(Instant::now(), SystemTime::now())
    }

    /// Returns whether the wall clock has stepped forward. Small gains add up.
    fn follow(&mut self, now: Self) -> bool {
        let gain = now.1.duration_since(self.1 + (now.0 - self.0));
        let has_stepped = gain.as_ref().is_ok_and(|gain| *gain >= CLOCK_STEP_MIN);
        if has_stepped || gain.is_err() {
            *self = now;
        }
        has_stepped
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forward_steps_are_noticed_once_also_after_a_step_back() {
        let Clocks(monotonic, wall) = Clocks::now();
        let at = |ms, wall_ms| {
            Clocks(monotonic + Duration::from_millis(ms), wall + Duration::from_millis(wall_ms))
        };
        let mut clocks = at(0, 0);
        let readings = [(100, 106), (200, 212), (300, 312), (400, 9000), (500, 500), (600, 700)];
        let steps = readings.map(|(ms, wall_ms)| clocks.follow(at(ms, wall_ms)));
        assert_eq!(steps, [false, true, false, true, false, true]);
    }
}
