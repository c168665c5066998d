//! Wakes a glommio executor that has parked with runnable tasks.
//!
//! If its preemption timer expires or another thread wakes it between the poll for completions and the first
//! task of a turn, glommio takes the turn for an idle one (`executor/mod.rs:1455` and `1617` of 0.12.0). The
//! task that sets the next timer may be among the waiting ones. A second timer in the ring is no remedy: a
//! thread that stalls twice, as under a CPU quota, consumes both completions before it parks.
//!
//! So a thread of its own waits for a timer that the executor keeps postponing. It runs only after a stall.

use std::future::poll_fn;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::task::{Poll, Waker};
use std::time::Duration;
use std::{io, thread};

use glommio::LocalExecutor;
use rustix::event::{PollFd, PollFlags, poll};

use crate::{Instant, timers};

/// The time from a missed turn to the first wake-up, or at most twice that, and between further wake-ups.
const PARK_MAX: Duration = Duration::from_millis(200);

/// Dropping it stops the thread. After the end of the executor, its wake-ups would fill a queue of glommio.
pub(super) struct Watchdog {
    shared: Arc<Shared>,
}

/// The time at which the thread starts to wake the executor.
pub(super) struct Deadline {
    shared: Arc<Shared>,
    expires_at: Instant,
}

struct Shared {
    /// After its expiry, it stays readable until it is set again.
    timer: OwnedFd,
    is_stopped: AtomicBool,
}

impl Watchdog {
    /// Starts the thread, which expects the executor's first turn at once.
    pub(super) fn start(executor: &LocalExecutor) -> io::Result<Self> {
        let shared = Arc::new(Shared { timer: timers::create()?, is_stopped: AtomicBool::new(false) });
        timers::set(&shared.timer, PARK_MAX);
        let watched = Arc::clone(&shared);
        let waker = waker_of(executor);
        thread::Builder::new().name("watchdog".into()).spawn(move || watched.wake_while_late(&waker))?;
        Ok(Self { shared })
    }

    pub(super) fn deadline(&self) -> Deadline {
        Deadline { shared: Arc::clone(&self.shared), expires_at: Instant(0) }
    }
}

impl Deadline {
    /// Expects the next call at `due`, which is after `now`.
    pub(super) fn expect_turn(&mut self, due: Instant, now: Instant) {
        // The range saves most of the system calls.
        if !(PARK_MAX / 4..=2 * PARK_MAX).contains(&self.expires_at.since(due)) {
            self.expires_at = due + PARK_MAX;
            timers::set(&self.shared.timer, self.expires_at.since(now));
        }
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, Ordering::Release);
        timers::set(&self.shared.timer, Duration::from_nanos(1));
    }
}

impl Shared {
    fn wake_while_late(&self, executor: &Waker) {
        loop {
            // After an error, the executor is woken too early, which is harmless.
            let _ = poll(&mut [PollFd::new(&self.timer, PollFlags::IN)], None);
            if self.is_stopped.load(Ordering::Acquire) {
                return;
            }
            executor.wake_by_ref();
            thread::sleep(PARK_MAX);
        }
    }
}

/// Waking a task that has ended still wakes its executor.
fn waker_of(executor: &LocalExecutor) -> Waker {
    let (sender, receiver) = mpsc::channel();
    executor.spawn(poll_fn(move |context| Poll::Ready(sender.send(context.waker().clone())))).detach();
    receiver.try_recv().expect("glommio runs this task at once")
}
