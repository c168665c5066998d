//! The tasks of an executor on io_uring, and their wakers.
//!
//! glommio does not show whether a task is runnable, and passes a wake-up from another thread to its reactor.
//! So each task gets a waker of this module. On the executor's thread, it sets a flag and calls glommio's
//! waker. On another thread, it puts the task into the executor's [`Inbox`].
//!
//! Invariants:
//! - Each task that becomes runnable sets the flag of [`take_woken`]. Otherwise the driver would sleep.
//! - glommio's wakers never leave their thread, and are dropped with their task.
//!
//! A waker that outlives its task may wake the next task with the same key, which is harmless.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::future::{Future, poll_fn};
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};
use std::{io, mem};

use glommio::TaskQueueHandle;
use rustix::event::{EventfdFlags, eventfd};
use slab::Slab;

thread_local! {
    static TASKS: RefCell<Tasks> = RefCell::default();
    static IS_WOKEN: Cell<bool> = const { Cell::new(false) };
    static HAVE_ENDED: Cell<bool> = const { Cell::new(false) };
}

#[derive(Default)]
struct Tasks {
    /// `None` unless an executor runs on this thread.
    inbox: Option<Arc<Inbox>>,
    /// glommio's waker of each task.
    wakers: Slab<Waker>,
}

impl Tasks {
    fn wake(&self, key: usize) {
        if let Some(waker) = self.wakers.get(key) {
            IS_WOKEN.set(true);
            waker.wake_by_ref();
        }
    }
}

/// Sets the inbox of this thread, and forgets its tasks.
pub(super) fn reset(inbox: Option<Arc<Inbox>>) {
    HAVE_ENDED.set(inbox.is_none());
    drop(TASKS.replace(Tasks { inbox, wakers: Slab::new() }));
}

/// Whether a task was woken or spawned since the last call.
pub(super) fn take_woken() -> bool {
    IS_WOKEN.replace(false)
}

/// Makes each task end instead of its next poll.
pub(super) fn end_all() {
    HAVE_ENDED.set(true);
    TASKS.with_borrow(|tasks| tasks.wakers.iter().for_each(|(_, waker)| waker.wake_by_ref()));
}

/// Appends a task to the queue of this thread's executor.
pub(crate) fn schedule(task: Pin<Box<dyn Future<Output = ()>>>) {
    IS_WOKEN.set(true);
    // `spawn_local` would run the task inside this call, among whatever the caller has borrowed.
    let spawned = glommio::spawn_local_into(run(task), TaskQueueHandle::default());
    spawned.expect("an executor always has its default queue").detach();
}

async fn run(mut task: Pin<Box<dyn Future<Output = ()>>>) {
    let of_glommio = poll_fn(|context| Poll::Ready(context.waker().clone())).await;
    let (key, inbox) = TASKS.with_borrow_mut(|tasks| (tasks.wakers.insert(of_glommio), tasks.inbox.clone()));
    let waker = Waker::from(Arc::new(TaskWaker { key, inbox: inbox.expect("an executor runs this task") }));
    poll_fn(|_| {
        if HAVE_ENDED.get() {
            return Poll::Ready(());
        }
        task.as_mut().poll(&mut Context::from_waker(&waker))
    })
    .await;
    TASKS.with_borrow_mut(|tasks| tasks.wakers.remove(key));
}

struct TaskWaker {
    key: usize,
    inbox: Arc<Inbox>,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let wake_locally = |tasks: &RefCell<Tasks>| {
            let tasks = tasks.borrow();
            let is_own = tasks.inbox.as_ref().is_some_and(|inbox| Arc::ptr_eq(inbox, &self.inbox));
            is_own.then(|| tasks.wake(self.key))
        };
        // The destructors of an ending thread may wake tasks after `TASKS` is gone.
        if TASKS.try_with(wake_locally).ok().flatten().is_none() {
            self.inbox.insert(self.key);
        }
    }
}

/// The wake-ups that other threads send to an executor.
pub(super) struct Inbox {
    state: Mutex<InboxState>,
    /// Is written only if the executor sleeps.
    pub(super) event: Arc<OwnedFd>,
}

#[derive(Default)]
struct InboxState {
    keys: BTreeSet<usize>,
    is_asleep: bool,
}

impl Inbox {
    pub(super) fn new() -> io::Result<Arc<Self>> {
        let event = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        Ok(Arc::new(Self { state: Mutex::default(), event: Arc::new(event) }))
    }

    fn state(&self) -> MutexGuard<'_, InboxState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn insert(&self, key: usize) {
        let mut state = self.state();
        state.keys.insert(key);
        let was_asleep = mem::take(&mut state.is_asleep);
        drop(state);
        if was_asleep {
            rustix::io::write(&self.event, &1_u64.to_ne_bytes()).expect("the count is far from 2^64");
        }
    }

    /// Returns whether the executor may sleep. If so, the next wake-up writes the eventfd.
    pub(super) fn begin_sleep(&self) -> bool {
        let mut state = self.state();
        state.is_asleep = state.keys.is_empty();
        state.is_asleep
    }

    /// Ends the sleep, and wakes the inserted tasks.
    pub(super) fn wake_tasks(&self) {
        let InboxState { keys, .. } = mem::take(&mut *self.state());
        for key in keys {
            TASKS.with_borrow(|tasks| tasks.wake(key));
        }
    }
}
