//! The timers of an executor, which are timerfds on both backends.
//!
//! tokio's timers round up to a millisecond, and merges pause for 20 µs. glommio's timers have these
//! drawbacks, with the lines of glommio-ng 0.12.0:
//!
//! - A pending one is submitted before each sleep of the executor, and cancelled after it
//!   (`sys/uring.rs:2042` and `2075`). A timerfd stays armed.
//! - They are numbered with 64 bits, but removed by the lower 32 (`timer/reactor_adapter.rs:62` and `69`).
//! - With more than 256 of them, a wheel first steps through every millisecond since the start of the
//!   executor (`timer/timing_wheel.rs:227`), which stops the core for seconds.
//!
//! Invariant: an executor on io_uring never sleeps longer than [`SLEEP_MAX`], even if no task sleeps.

use std::io;
use std::os::fd::{AsFd, AsRawFd as _, OwnedFd};
use std::time::Duration;

use glommio::io::PollableFd;
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
};

use crate::Instant;
use crate::signal::Signal;

/// The longest time until the next timer. It exceeds the sleep of an idle runner, which then needs no other.
///
/// It bounds the time until the [watchdog](crate::watchdog) notices a parked executor.
const SLEEP_MAX: Duration = Duration::from_millis(1100);

/// Creates a timer that is not set.
pub(super) fn create() -> io::Result<OwnedFd> {
    Ok(timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK)?)
}

/// Sets a timer to a delay above zero. That also resets its count, so it is never read.
pub(super) fn set(timer: impl AsFd, delay: Duration) {
    let it_value = Timespec::try_from(delay).expect("2^64 microseconds fit");
    let once = Itimerspec { it_interval: Timespec::default(), it_value };
    timerfd_settime(timer, TimerfdTimerFlags::empty(), &once).expect("the arguments are valid");
}

/// The timer of an executor on io_uring.
pub(super) struct Timer {
    file: OwnedFd,
    expires_at: Instant,
}

impl Timer {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self { file: create()?, expires_at: Instant(0) })
    }

    /// Starts the task that raises a signal after each expiry. `self` has to live as long as the executor
    /// runs.
    pub(super) fn start(&self, expired: Signal) {
        let timer = PollableFd::new(self.file.as_raw_fd()).expect("a glommio executor runs this task");
        let wait = async move {
            loop {
                // After an error, the signal is raised too early, which is harmless.
                let _ = timer.readable().await;
                expired.raise();
            }
        };
        glommio::spawn_local(wait).detach();
    }

    /// Makes sure that it expires at `due` or before, and returns that time. `due` is after `now`.
    pub(super) fn expire_by(&mut self, due: Instant, now: Instant) -> Instant {
        let due = due.min(now + SLEEP_MAX);
        if self.expires_at <= now || due < self.expires_at {
            set(&self.file, due.since(now));
            self.expires_at = due;
        }
        self.expires_at
    }
}

#[cfg(test)]
mod tests {
    use rustix::time::timerfd_gettime;

    use super::*;

    #[test]
    fn the_timer_is_never_late() {
        let mut timer = Timer::new().expect("there are free descriptors");
        let mut random = 1_u64;
        for now in (0..3_000_000).step_by(700).map(Instant) {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let due = Instant(now.0 + 1 + (random >> 42));
            let next = timer.expire_by(due, now);
            assert!(now < next && next <= due && next <= now + SLEEP_MAX, "{now:?} {due:?} {next:?}");
        }
        let left = timerfd_gettime(&timer.file).expect("it is a timer").it_value;
        assert!(Duration::try_from(left).is_ok_and(|left| left <= SLEEP_MAX), "{left:?}");
    }
}
