//! The timer of an executor, which is a timerfd on both backends.
//!
//! tokio's timers round up to a millisecond, and merges pause for 20 µs. The timeout of `io_uring_enter` does
//! not count the time in which the host is suspended.

use std::io;
use std::task::{Context, Poll};

use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
};

use crate::Instant;
use crate::watched::{Direction, Watched};

/// The timer of one task.
pub(super) struct Timer {
    file: Watched,
    expires_at: Instant,
}

impl Timer {
    /// The executor of this thread has to run.
    pub(super) fn new() -> io::Result<Self> {
        let file = timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK)?;
        match Watched::new(file) {
            Watched::Refused(_, error) => Err(error),
            file => Ok(Self { file, expires_at: Instant::MAX }),
        }
    }

    /// Makes sure that the task is woken at `due` or before. `due` is after `now`.
    pub(super) fn wake_by(&mut self, due: Instant, now: Instant, context: &mut Context<'_>) {
        let mut has_expired = false;
        while let Poll::Ready(Ok(())) = self.file.poll_ready(Direction::Read, context) {
            self.file.clear_ready(Direction::Read);
            has_expired = true;
        }
        // Setting the timer also resets its count, so it is never read.
        if has_expired || due < self.expires_at {
            let it_value = Timespec::try_from(due.since(now)).expect("2^64 microseconds fit");
            let once = Itimerspec { it_interval: Timespec::default(), it_value };
            timerfd_settime(&self.file, TimerfdTimerFlags::empty(), &once).expect("the arguments are valid");
            self.expires_at = due;
        }
    }
}
