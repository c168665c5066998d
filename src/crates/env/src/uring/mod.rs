//! The executor on io_uring: glommio runs the tasks, and one [`Ring`] serves all their IO and the sleep.
//!
//! Each sleep of glommio's own reactor takes about eight system calls and a `membarrier`. So a driver task
//! stays in glommio's queue, and glommio never parks. Between two polls of the driver, each runnable task
//! runs once: that is a *round*. In a *turn*, the driver submits the requests and takes the completions.
//!
//! After a round that leaves no task runnable, the turn also sleeps, in the same system call. After other
//! rounds, the driver makes a turn only for a file, for [`next_turn`], or after [`BUSY_TIME_MAX`].
//!
//! Invariants:
//! - glommio's reactor never runs, so its timers, sockets and files would wait forever.
//! - Nothing preempts glommio: neither its timer nor a wake-up from another thread. After a preemption it can
//!   park with runnable tasks (`executor/mod.rs:1455` and `1617` of glommio-ng 0.12.0).

use std::cell::{Cell, RefCell};
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::{Duration, Instant};

use glommio::{GlommioError, LocalExecutor, LocalExecutorBuilder, Placement};
use rustix::event::PollFlags;

use crate::os::ring_memory::on_small_pages;
use crate::os::uring::Ring;
use crate::signal::{self, AnswerSender};
pub(crate) use readiness::Readiness;
use tasks::Inbox;
pub(crate) use tasks::schedule;

mod readiness;
mod tasks;
#[cfg(test)]
mod tests;

/// The registered buffers of glommio's rings. Nothing uses them, but glommio takes no less.
pub(crate) const IO_MEMORY_BYTES: usize = 64 << 10;
/// The entries of each of glommio's three rings, which hold only its own timers.
const UNUSED_RING_DEPTH: usize = 8;
/// The period of glommio's preemption timer: a century.
const NEVER: Duration = Duration::from_secs(100 * 365 * 24 * 3600);
/// The longest time for which runnable tasks delay a turn, plus one round.
const BUSY_TIME_MAX: Duration = Duration::from_micros(500);
/// The most rounds for which runnable tasks delay [`next_turn`]. A request passes through fewer tasks on its
/// way from a socket to the disk.
const WAITED_ROUNDS_MAX: u32 = 16;

thread_local! {
    /// `None` unless an executor runs on this thread.
    static RING: RefCell<Option<Ring>> = const { RefCell::new(None) };
    static TURN_WAITERS: RefCell<Vec<AnswerSender<()>>> = const { RefCell::new(Vec::new()) };
}

/// The executor of this thread.
pub(crate) struct Executor {
    glommio: LocalExecutor,
    inbox: Arc<Inbox>,
}

impl Executor {
    pub(crate) fn new(name: &str, has_multishot: bool) -> io::Result<Self> {
        // This ring is first, because glommio reports each failure of a ring as a kernel without io_uring.
        // The size of a thread's first ring also limits its workers in the kernel.
        let (ring, inbox) = (Ring::new(has_multishot)?, Inbox::new()?);
        let builder = LocalExecutorBuilder::new(Placement::Unbound).name(name).preempt_timer(NEVER);
        let builder = builder.io_memory(IO_MEMORY_BYTES).ring_depth(UNUSED_RING_DEPTH);
        let glommio = on_small_pages(|| builder.make()).map_err(|error| match error {
            // glommio's own conversion loses the kernel's number.
            GlommioError::IoError(source) | GlommioError::EnhancedIoError { source, .. } => source,
            other => other.into(),
        })?;
        RING.set(Some(ring));
        tasks::reset(Some(Arc::clone(&inbox)));
        Ok(Self { glommio, inbox })
    }

    /// Runs a task to its end, and then drops all others. A panic in any task unwinds through this call.
    pub(crate) fn run<T: 'static>(self, task: Pin<Box<dyn Future<Output = T>>>) -> T {
        self.glommio.run(async {
            let result = Rc::new(Cell::new(None));
            let slot = Rc::clone(&result);
            schedule(Box::pin(async move { slot.set(Some(task.await)) }));
            let wakeups = Readiness::new(&self.inbox.event, PollFlags::IN);
            let mut driver = Driver { inbox: &self.inbox, wakeups, last_turn: Instant::now(), waited: 0 };
            loop {
                futures_lite::future::yield_now().await;
                if let Some(result) = result.take() {
                    // glommio returns only when its queue is empty.
                    tasks::end_all();
                    return result;
                }
                driver.end_round();
            }
        })
    }
}

impl Drop for Executor {
    fn drop(&mut self) {
        tasks::reset(None);
        drop(RING.take());
    }
}

struct Driver<'a> {
    inbox: &'a Inbox,
    /// The poll of the inbox's eventfd.
    wakeups: Readiness,
    last_turn: Instant,
    /// The rounds that the oldest caller of [`next_turn`] has waited.
    waited: u32,
}

impl Driver<'_> {
    fn end_round(&mut self) {
        let is_idle = !tasks::take_woken();
        let has_waiters = TURN_WAITERS.with_borrow(|waiters| !waiters.is_empty());
        self.waited += u32::from(has_waiters);
        let ends_waits = has_waiters && (is_idle || self.waited >= WAITED_ROUNDS_MAX);
        let has_transfer = with_ring(|ring| ring.has_new_transfer);
        if is_idle || ends_waits || has_transfer || self.last_turn.elapsed() >= BUSY_TIME_MAX {
            self.turn(is_idle && !has_waiters);
        }
        if ends_waits {
            // The waiters run after the tasks that this turn has woken.
            self.waited = 0;
            TURN_WAITERS.with_borrow_mut(Vec::clear);
        }
        // All these tasks run before the driver's next poll.
        tasks::take_woken();
    }

    fn turn(&mut self, may_sleep: bool) {
        if !self.wakeups.is_polled() {
            // A new poll of an unread eventfd would complete at once. The read fails if its count is zero.
            let _ = rustix::io::read(&self.inbox.event, &mut [0; 8]);
            self.wakeups.clear();
            let _ = self.wakeups.poll_ready(&mut Context::from_waker(Waker::noop()));
        }
        enter(may_sleep && self.inbox.begin_sleep());
        self.inbox.wake_tasks();
        self.last_turn = Instant::now();
    }
}

pub(crate) fn with_ring<T>(call: impl FnOnce(&mut Ring) -> T) -> T {
    RING.with_borrow_mut(|ring| call(ring.as_mut().expect("an executor runs on this thread")))
}

pub(crate) fn enter(may_sleep: bool) {
    with_ring(|ring| ring.enter(may_sleep)).expect("io_uring_enter fails only on a broken ring");
}

/// Waits until no task is runnable or [`WAITED_ROUNDS_MAX`] have passed, and then for a turn.
pub(crate) async fn next_turn() {
    let (sender, receiver) = signal::answer();
    TURN_WAITERS.with_borrow_mut(|waiters| waiters.push(sender));
    receiver.await;
}
