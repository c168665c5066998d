//! Busy polling: an executor with short waits polls for completions for a while before it sleeps.
//!
//! A sleeping thread may leave its CPU idle, and an idle CPU halts. Waking it takes tens of microseconds in a
//! virtual machine (an interrupt between CPUs, and an exit to the hypervisor), three or four times for each
//! put. Polling avoids that.
//!
//! Nodes may share their CPUs with each other, with clients and with the kernel's disk workers. They would
//! lose by polling without yielding. So this module polls in a task that runs only when no other task can:
//!
//! ```text
//!  asleep ──► other tasks run ──► none is ready ──► the last waits were short? ──no──► asleep
//!                    ▲                                         │ yes
//!                    │ one has run                             ▼
//!                    └──────────────────── sched_yield, then a look at the kernel ◄──┐
//!                                                              │ └─ none has run ────┘
//!                                                              ▼
//!                                 the limit has passed, or another thread used the CPU: asleep
//! ```
//!
//! Invariants:
//! - It polls no longer than the limit, and only after several waits in a row that were shorter than that: an
//!   idle node uses no CPU. (Linux' `haltpoll` learns in a similar way, for the whole machine.)
//! - Before each turn it yields to the other threads of its CPU, which then have more work ready for that
//!   turn. If one of them did real work, the executor sleeps: a CPU with work does not halt, and a thread
//!   that yields again and again falls behind in the scheduler's account.
//! - Reads and writes of files are submitted before it yields, because the round of their task has ended.

use std::cell::Cell;
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::time::{Duration, Instant};

use crate::executor::next_turn;
use crate::os::cpu;
use crate::signal::Signal;

/// Short waits in a row after which the next one is expected to be short. A single call has fewer, so a node
/// with pauses between its calls does not poll.
const SHORT_WAITS_MIN: u32 = 32;

/// If `sched_yield` takes at least this long, another thread did real work: more than receiving a message,
/// or polling.
const REAL_WORK_MIN: Duration = Duration::from_micros(60);

thread_local! {
    /// Polls of tasks on this thread's executor, but for the task of this module.
    static POLLS: Cell<u64> = const { Cell::new(0) };
    /// Raised by the first poll after [`IS_ASLEEP`] was set.
    static WOKEN: Signal = Signal::default();
    static IS_ASLEEP: Cell<bool> = const { Cell::new(false) };
}

/// Runs a task so that this module notices when it is polled.
pub(super) async fn counted<T>(task: impl Future<Output = T>) -> T {
    let mut task = pin!(task);
    poll_fn(|context| {
        POLLS.set(POLLS.get() + 1);
        if IS_ASLEEP.replace(false) {
            WOKEN.with(Signal::raise);
        }
        task.as_mut().poll(context)
    })
    .await
}

/// Polls for this executor, for at most `limit` at a time, as long as the executor exists.
pub(super) async fn run(limit: Duration) {
    let mut history = History::default();
    loop {
        let began = Instant::now();
        IS_ASLEEP.set(true);
        let woken = WOKEN.with(Clone::clone);
        woken.wait().await;
        history.note(began.elapsed() <= limit);
        others_done().await;
        while history.predicts_short_wait() {
            match poll_for(limit).await {
                Found::Work => others_done().await,
                // Each yield to a thread that never waits costs a whole time slice. And work that always
                // arrives a little after the limit would keep this polling forever.
                Found::BusyCpu | Found::Nothing => history.note(false),
            }
        }
    }
}

/// The number of short waits since the last long one.
#[derive(Default)]
struct History(u32);

impl History {
    fn note(&mut self, is_short: bool) {
        self.0 = if is_short { self.0.saturating_add(1) } else { 0 };
    }

    fn predicts_short_wait(&self) -> bool {
        self.0 >= SHORT_WAITS_MIN
    }
}

/// Why polling has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Found {
    /// Another task has run.
    Work,
    /// None has run within the limit.
    Nothing,
    /// Another thread needs the CPU.
    BusyCpu,
}

/// Polls until another task has run, but not longer than `limit`.
async fn poll_for(limit: Duration) -> Found {
    let (began, polls) = (Instant::now(), POLLS.get());
    while began.elapsed() < limit {
        let yielded = Instant::now();
        cpu::yield_now();
        if yielded.elapsed() >= REAL_WORK_MIN {
            return Found::BusyCpu;
        }
        next_turn().await;
        if POLLS.get() != polls {
            return Found::Work;
        }
    }
    Found::Nothing
}

/// Waits until no other task is ready.
async fn others_done() {
    let mut polls = None;
    while polls.replace(POLLS.get()) != Some(POLLS.get()) {
        // Behind all tasks that are ready now.
        futures_lite::future::yield_now().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::Backend;
    use crate::executor::spawn;

    /// Runs a task that is not counted, as [`run`] is not.
    fn run_uncounted(test: impl AsyncFn() + Copy + 'static) {
        for backend in crate::testing::backends() {
            backend.set_for_thread();
            let test = Box::pin(async move { test().await });
            match backend {
                Backend::IoUring => {
                    crate::uring::Executor::new("test", false).expect("it is available").run(test)
                }
                Backend::Epoll => {
                    let executor = crate::epoll::Executor::new().expect("every kernel has epoll");
                    executor.run(test).expect("the test does not panic");
                }
            }
        }
    }

    #[test]
    fn short_waits_in_a_row_predict_another_one() {
        let mut history = History::default();
        for _ in 0..SHORT_WAITS_MIN {
            assert!(!history.predicts_short_wait());
            history.note(true);
        }
        assert!(history.predicts_short_wait());
        history.note(false);
        assert!(!history.predicts_short_wait());
    }

    #[test]
    fn it_polls_until_another_task_runs() {
        run_uncounted(async || {
            let (sender, mut receiver) = tokio::sync::mpsc::channel(1);
            spawn(async move { while receiver.recv().await.is_some() {} });
            std::thread::spawn(move || {
                std::thread::sleep(Duration::from_millis(2));
                sender.blocking_send(()).expect("the task receives");
                std::thread::sleep(Duration::from_millis(2));
            });
            others_done().await;
            let found = poll_for(Duration::from_secs(60)).await;
            // Other tests may need the CPU.
            assert!(matches!(found, Found::Work | Found::BusyCpu), "{found:?}");
        });
    }

    #[test]
    fn it_polls_no_longer_than_the_limit() {
        run_uncounted(async || {
            let (limit, began) = (Duration::from_millis(5), Instant::now());
            let found = poll_for(limit).await;
            assert!(
                found == Found::Nothing && began.elapsed() >= limit || found == Found::BusyCpu,
                "{found:?}"
            );
        });
    }

    #[test]
    fn all_ready_tasks_run_first() {
        run_uncounted(async || {
            let count = std::rc::Rc::new(Cell::new(0));
            for _ in 0..10 {
                let count = std::rc::Rc::clone(&count);
                spawn(async move {
                    futures_lite::future::yield_now().await;
                    count.set(count.get() + 1);
                });
            }
            others_done().await;
            assert_eq!(count.get(), 10);
        });
    }
}
