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

/// The time from the expiry of a timer to that of the spare one, or at most twice that.
///
/// glommio can park with runnable tasks: if its preemption timer expires or another thread wakes it between
/// the poll for completions and the first task of a turn, it takes the turn for an idle one
/// (`executor/mod.rs:1455` and `1617`). The next timer or completion then continues those tasks, so there is
/// always a next timer, even when the first one has fired and the task that would set another is one of them.
pub(super) const PARK_MAX: Duration = Duration::from_millis(200);

/// The longest time until the next timer. It exceeds the sleep of an idle runner, which then needs no other.
///
/// An idle core meets that fault only if two wake-ups reach it within microseconds, and any third one helps.
const SLEEP_MAX: Duration = Duration::from_millis(1100);

/// Creates a timer that is not set.
pub(super) fn create() -> io::Result<OwnedFd> {
    Ok(timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK)?)
}

/// Sets a timer to `due`, which is after `now`. That also resets its count, so it is never read.
pub(super) fn set(timer: impl AsFd, due: Instant, now: Instant) {
    let it_value = Timespec::try_from(due.since(now)).expect("2^64 microseconds fit");
    let once = Itimerspec { it_interval: Timespec::default(), it_value };
    timerfd_settime(timer, TimerfdTimerFlags::empty(), &once).expect("the arguments are valid");
}

/// The timers of an executor on io_uring, each with the time of its expiry.
pub(super) struct Timers {
    next: (OwnedFd, Instant),
    /// It expires only if glommio parks after the other one has expired.
    spare: (OwnedFd, Instant),
}

impl Timers {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self { next: (create()?, Instant(0)), spare: (create()?, Instant(0)) })
    }

    /// Starts the tasks that raise a signal after each expiry. They make their first requests within this
    /// call, and `self` has to live as long as the executor runs.
    pub(super) fn start(&self, expired: &Signal) {
        for (timer, _) in [&self.next, &self.spare] {
            let timer = PollableFd::new(timer.as_raw_fd()).expect("a glommio executor runs this task");
            let expired = expired.clone();
            let wait = async move {
                loop {
                    // After an error, the signal is raised too early, which is harmless.
                    let _ = timer.readable().await;
                    expired.raise();
                }
            };
            glommio::spawn_local(wait).detach();
        }
    }

    /// Makes sure that a timer expires at `due` or before. `due` is after `now`.
    pub(super) fn expire_by(&mut self, due: Instant, now: Instant) {
        let due = due.min(now + SLEEP_MAX);
        if self.next.1 <= now || due < self.next.1 {
            set(&self.next.0, due, now);
            self.next.1 = due;
        }
        if !(PARK_MAX / 4..=2 * PARK_MAX).contains(&self.spare.1.since(self.next.1)) {
            self.spare.1 = self.next.1 + PARK_MAX;
            set(&self.spare.0, self.spare.1, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use rustix::time::timerfd_gettime;

    use super::*;

    #[test]
    fn no_timer_is_late_and_another_always_follows() {
        let mut timers = Timers::new().expect("there are free descriptors");
        let mut random = 1_u64;
        for now in (0..3_000_000).step_by(700).map(Instant) {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let due = Instant(now.0 + 1 + (random >> 42));
            timers.expire_by(due, now);
            let (next, spare) = (timers.next.1, timers.spare.1);
            assert!(now < next && next <= due && next <= now + SLEEP_MAX, "{now:?} {due:?} {next:?}");
            assert!(next < spare && spare <= next + 2 * PARK_MAX, "{now:?} {next:?} {spare:?}");
        }
        let left = timerfd_gettime(&timers.next.0).expect("it is a timer").it_value;
        assert!(Duration::try_from(left).is_ok_and(|left| left <= SLEEP_MAX), "{left:?}");
    }
}
