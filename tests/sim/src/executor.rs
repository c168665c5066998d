//! The deterministic executor: tasks, timers, node clocks and process crashes of all nodes, in one thread and
//! in simulated time.
//!
//! A task belongs to a [`Process`]: one incarnation of a node's process. A step fires one due timer, or polls
//! one runnable task, chosen at random from the seed or in FIFO order. If no task can run, time advances to
//! the next timer. A crash drops all tasks of a process at once. A task that crashes its own process finishes
//! its current poll and is then dropped.
//!
//! Invariants:
//! - Simulated time never goes back, and neither does the clock of a node within one process.
//! - A task of an ended process is never polled again, and none can be spawned into it.
//! - No borrow of the world is held while foreign code runs: a poll, the destructor of a task, an event.
//! - A timer never fires before its node's own clock has reached the deadline.
//!
//! Computation takes no simulated time, except [`WorldConfig::clock_read_us`] for each read of a clock. So
//! all cores work in parallel, as on real machines.
//!
//! [`World`] owns all tasks and timers. Tasks, disks and networks hold [`WorldHandle`]s. Dropping the world
//! ends all processes.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::Future;
use std::ops::Deref;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use distribkv_base::ids::NodeId;
use distribkv_env::Instant;

use crate::random::Random;
use crate::trace::Trace;

mod clock;
mod settings;
mod task;

pub use clock::WorldTime;
pub use settings::{Order, Step, Stop, WorldConfig};

use clock::{Clock, DRIFT_PPM_MAX, micros};
use task::{Ready, Task, TaskFuture, TaskId, TaskWaker, Tasks};

/// The most tasks in a world. More indicate a leak in the code under test.
const TASKS_MAX: usize = 1 << 20;

/// One process of a node, from its start to its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Process {
    pub node: NodeId,
    /// The number of the process among those of the node, counted from 1.
    pub incarnation: u64,
}

/// The simulated world. It owns all tasks and timers, and drops them when it is dropped.
pub struct World {
    handle: WorldHandle,
}

impl World {
    /// Creates a world without nodes, at time zero.
    #[must_use]
    pub fn new(config: WorldConfig) -> Self {
        let random = Random::new(config.seed);
        let inner = Inner {
            time: Cell::new(WorldTime(0)),
            steps: Cell::new(0),
            steps_since_advance: Cell::new(0),
            tasks: RefCell::new(Tasks::default()),
            ready: Ready::default(),
            timers: RefCell::new(Timers::default()),
            nodes: RefCell::new(BTreeMap::new()),
            order_random: RefCell::new(random.fork(1)),
            clock_random: RefCell::new(random.fork(2)),
            random,
            trace: Trace::new(config.text),
            config,
        };
        Self { handle: WorldHandle { inner: Rc::new(inner) } }
    }

    /// Returns a handle.
    #[must_use]
    pub fn handle(&self) -> WorldHandle {
        self.handle.clone()
    }
}

impl Deref for World {
    type Target = WorldHandle;

    fn deref(&self) -> &WorldHandle {
        &self.handle
    }
}

impl Drop for World {
    fn drop(&mut self) {
        let nodes: Vec<NodeId> = self.handle.inner.nodes.borrow().keys().copied().collect();
        for node in nodes {
            self.handle.crash(node);
        }
        // Events hold handles to the world, a reference cycle that would keep it alive.
        let timers = std::mem::take(&mut *self.handle.inner.timers.borrow_mut());
        drop(timers);
    }
}

/// A handle to a [`World`]. Cloning is cheap.
#[derive(Clone)]
pub struct WorldHandle {
    inner: Rc<Inner>,
}

/// The shared state. Each part has its own cell, so that one can change while another is borrowed.
struct Inner {
    config: WorldConfig,
    time: Cell<WorldTime>,
    steps: Cell<u64>,
    steps_since_advance: Cell<u64>,
    tasks: RefCell<Tasks>,
    ready: Ready,
    timers: RefCell<Timers>,
    nodes: RefCell<BTreeMap<NodeId, Node>>,
    random: Random,
    order_random: RefCell<Random>,
    clock_random: RefCell<Random>,
    trace: Trace,
}

/// The state of a node.
#[derive(Default)]
struct Node {
    incarnation: u64,
    run_state: RunState,
    scheduling: Scheduling,
    clock: Clock,
    /// Tasks that were woken while the node was paused.
    parked: Vec<TaskId>,
    polls: u64,
}

/// Whether the node has a running process.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum RunState {
    #[default]
    Ended,
    Running,
}

/// Whether the tasks of the node are polled.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Scheduling {
    #[default]
    Active,
    Paused,
}

/// The time of a timer, and its number, which orders timers of the same time.
type TimerKey = (WorldTime, u64);

/// All timers, sorted by time and then by creation.
#[derive(Default)]
struct Timers {
    last: u64,
    by_key: BTreeMap<TimerKey, Timer>,
}

/// The action of a timer.
enum Timer {
    Sleep { process: Process, deadline: Instant, state: Rc<SleepState> },
    Event(Box<dyn FnOnce()>),
}

/// The state shared by a sleeping task and its timer.
#[derive(Default)]
struct SleepState {
    fired: Cell<bool>,
    key: Cell<Option<TimerKey>>,
    waker: RefCell<Option<Waker>>,
}

impl WorldHandle {
    /// The current simulated time.
    #[must_use]
    pub fn time(&self) -> WorldTime {
        self.inner.time.get()
    }

    /// The trace of this run.
    #[must_use]
    pub fn trace(&self) -> &Trace {
        &self.inner.trace
    }

    /// Records an event in the trace, at the current time.
    pub fn record(&self, kind: &str, numbers: &[u64]) {
        self.inner.trace.event(self.time().0, kind, numbers);
    }

    /// A random number generator derived from the seed and a label. Labels below 16 are reserved for the
    /// executor.
    #[must_use]
    pub fn random(&self, label: u64) -> Random {
        self.inner.random.fork(label)
    }

    /// The number of steps so far.
    #[must_use]
    pub fn steps(&self) -> u64 {
        self.inner.steps.get()
    }

    /// The number of task polls of a node so far. A test can crash the node at a given count.
    #[must_use]
    pub fn polls(&self, node: NodeId) -> u64 {
        self.inner.nodes.borrow().get(&node).map_or(0, |node| node.polls)
    }
}

/// Processes.
impl WorldHandle {
    /// Starts a process of a node, without tasks. Its clock starts at a random time.
    pub fn start(&self, node: NodeId) -> Process {
        let mut nodes = self.inner.nodes.borrow_mut();
        let state = nodes.entry(node).or_default();
        assert!(
            state.run_state == RunState::Ended,
            "node {node} is already running: incarnation {}",
            state.incarnation
        );
        state.incarnation += 1;
        state.run_state = RunState::Running;
        state.scheduling = Scheduling::Active;
        state.clock.local_at = self.inner.clock_random.borrow_mut().below(1 << 32);
        state.clock.world_at = self.time();
        let process = Process { node, incarnation: state.incarnation };
        drop(nodes);
        self.record("start", &[u64::from(node.0), process.incarnation]);
        process
    }

    /// Ends the process of a node and drops its tasks and timers. Does nothing if none is running.
    pub fn crash(&self, node: NodeId) {
        let process = {
            let mut nodes = self.inner.nodes.borrow_mut();
            match nodes.get_mut(&node) {
                Some(state) if state.run_state == RunState::Running => {
                    state.run_state = RunState::Ended;
                    state.parked.clear();
                    Process { node, incarnation: state.incarnation }
                }
                Some(_) | None => return,
            }
        };
        self.record("crash", &[u64::from(node.0), process.incarnation]);
        let dropped = self.take_tasks(process);
        self.inner.timers.borrow_mut().by_key.retain(|_, timer| match timer {
            Timer::Sleep { process: of, .. } => *of != process,
            Timer::Event(_) => true,
        });
        // The destructors run after the process is marked as ended, while nothing is borrowed.
        drop(dropped);
    }

    /// Removes the tasks of a process. The caller drops them while nothing is borrowed.
    fn take_tasks(&self, process: Process) -> Vec<Task> {
        let mut tasks = self.inner.tasks.borrow_mut();
        let ids: Vec<TaskId> =
            tasks.by_id.iter().filter(|(_, task)| task.process == process).map(|(&id, _)| id).collect();
        ids.iter().filter_map(|id| tasks.by_id.remove(id)).collect()
    }

    /// Whether the process is running.
    #[must_use]
    pub fn is_alive(&self, process: Process) -> bool {
        self.process_of(process.node) == Some(process)
    }

    /// The running process of a node.
    #[must_use]
    pub fn process_of(&self, node: NodeId) -> Option<Process> {
        let nodes = self.inner.nodes.borrow();
        let state = nodes.get(&node)?;
        (state.run_state == RunState::Running).then_some(Process { node, incarnation: state.incarnation })
    }

    /// Pauses a node: its tasks are not polled, but its clock continues.
    pub fn pause(&self, node: NodeId) {
        self.node_mut(node, |state| state.scheduling = Scheduling::Paused);
        self.record("pause", &[u64::from(node.0)]);
    }

    /// Resumes a paused node. Timers that expired meanwhile take effect now.
    pub fn resume(&self, node: NodeId) {
        let parked = self.node_mut(node, |state| {
            state.scheduling = Scheduling::Active;
            std::mem::take(&mut state.parked)
        });
        self.inner.ready.lock().extend(parked);
        self.record("resume", &[u64::from(node.0)]);
    }

    /// Changes the state of a node.
    fn node_mut<T>(&self, node: NodeId, change: impl FnOnce(&mut Node) -> T) -> T {
        let mut nodes = self.inner.nodes.borrow_mut();
        change(nodes.entry(node).or_default())
    }
}

/// Node clocks.
impl WorldHandle {
    /// The time of a node's clock.
    #[must_use]
    pub fn clock(&self, node: NodeId) -> Instant {
        let clock = self.inner.nodes.borrow().get(&node).map(|state| state.clock);
        clock.unwrap_or_default().local(self.time())
    }

    /// Reads a node's clock as a task does: this takes [`WorldConfig::clock_read_us`].
    #[must_use]
    pub fn read_clock(&self, node: NodeId) -> Instant {
        let shown = self.clock(node);
        self.advance(WorldTime(self.time().0 + self.inner.config.clock_read_us));
        shown
    }

    /// Sets the drift of a node's clock in parts per million; negative values slow it down.
    pub fn set_drift(&self, node: NodeId, drift_ppm: i32) {
        assert!(drift_ppm.abs() <= DRIFT_PPM_MAX, "a drift of {drift_ppm} ppm is beyond {DRIFT_PPM_MAX}");
        self.change_clock(node, |clock| clock.drift_ppm = drift_ppm);
        self.record("drift", &[u64::from(node.0), u64::from(drift_ppm.unsigned_abs())]);
    }

    /// Moves a node's clock forward. Timers that are then due fire at once.
    pub fn jump_clock(&self, node: NodeId, by: Duration) {
        self.change_clock(node, |clock| clock.local_at = clock.local_at.saturating_add(micros(by)));
        self.record("jump", &[u64::from(node.0), micros(by)]);
    }

    /// Changes a clock from now on and reschedules the timers of its node.
    fn change_clock(&self, node: NodeId, change: impl FnOnce(&mut Clock)) {
        let time = self.time();
        let clock = self.node_mut(node, |state| {
            state.clock.local_at = state.clock.local(time).0;
            state.clock.world_at = time;
            change(&mut state.clock);
            state.clock
        });
        let mut timers = self.inner.timers.borrow_mut();
        for (old, timer) in std::mem::take(&mut timers.by_key) {
            let key = match &timer {
                Timer::Sleep { process, deadline, state } if process.node == node => {
                    let key = (clock.world(*deadline, time), old.1);
                    state.key.set(Some(key));
                    key
                }
                Timer::Sleep { .. } | Timer::Event(_) => old,
            };
            timers.by_key.insert(key, timer);
        }
    }
}

/// Tasks and timers.
impl WorldHandle {
    /// Spawns a task in a process. If the process has ended, the task is dropped.
    pub fn spawn(&self, process: Process, task: impl Future<Output = ()> + 'static) {
        if !self.is_alive(process) {
            return;
        }
        let mut tasks = self.inner.tasks.borrow_mut();
        assert!(tasks.by_id.len() < TASKS_MAX, "more than {TASKS_MAX} tasks at {:?}", self.time());
        tasks.last += 1;
        let id = TaskId(tasks.last);
        let waker =
            Arc::new(TaskWaker { id, queued: AtomicBool::new(true), ready: self.inner.ready.clone() });
        tasks.by_id.insert(id, Task { process, future: Some(Box::pin(task)), waker });
        self.inner.ready.lock().push_back(id);
    }

    /// Sleeps until the node's clock has advanced by `duration`. Never returns if the process has ended.
    #[must_use]
    pub fn sleep(&self, process: Process, duration: Duration) -> Sleep {
        let state = Rc::new(SleepState::default());
        if self.is_alive(process) {
            let deadline = self.clock(process.node) + duration;
            let clock =
                self.inner.nodes.borrow().get(&process.node).map(|node| node.clock).unwrap_or_default();
            let late = self.inner.clock_random.borrow_mut().between(0, self.inner.config.timer_late_us_max);
            let at = clock.world(deadline, self.time()) + Duration::from_micros(late);
            let timer = Timer::Sleep { process, deadline, state: Rc::clone(&state) };
            state.key.set(Some(self.add_timer(at, timer)));
        }
        Sleep { world: self.clone(), state }
    }

    /// Runs `event` after `duration` of simulated time, independent of any process.
    pub fn after(&self, duration: Duration, event: impl FnOnce() + 'static) {
        self.add_timer(self.time() + duration, Timer::Event(Box::new(event)));
    }

    /// Adds a timer, ordered after the existing ones of the same time.
    fn add_timer(&self, at: WorldTime, timer: Timer) -> TimerKey {
        let mut timers = self.inner.timers.borrow_mut();
        timers.last += 1;
        let key = (at, timers.last);
        timers.by_key.insert(key, timer);
        key
    }
}

/// The event loop.
impl WorldHandle {
    /// Makes one step: fires a due timer, else polls a runnable task, else advances to the next timer.
    pub fn step(&self) -> Step {
        self.inner.steps.set(self.inner.steps.get() + 1);
        self.inner.steps_since_advance.set(self.inner.steps_since_advance.get() + 1);
        let next = self.next_timer();
        if next.is_some_and(|at| at <= self.time()) {
            return self.fire();
        }
        if let Some(id) = self.pick_ready() {
            return self.poll(id);
        }
        match next {
            Some(at) => {
                self.advance(at);
                self.fire()
            }
            None => Step::Quiescent,
        }
    }

    /// Runs until a condition holds, which is checked before each step, or until the deadline.
    pub fn run_until(&self, deadline: WorldTime, mut holds: impl FnMut() -> bool) -> Stop {
        loop {
            if holds() {
                return Stop::Reached;
            }
            if self.inner.steps_since_advance.get() > self.inner.config.steps_since_advance_max {
                return Stop::Livelock;
            }
            let idle = self.inner.ready.lock().is_empty();
            let later = self.next_timer().is_none_or(|at| at > deadline);
            if self.time() > deadline || (idle && later && self.next_timer().is_some()) {
                self.advance(deadline.max(self.time()));
                return Stop::TimedOut;
            }
            if self.step() == Step::Quiescent {
                return Stop::Quiescent;
            }
        }
    }

    /// Runs for `duration`. Time advances by all of it, even if nothing is left to do.
    pub fn run_for(&self, duration: Duration) -> Stop {
        let deadline = self.time() + duration;
        let stop = self.run_until(deadline, || false);
        if stop == Stop::Quiescent {
            self.advance(deadline.max(self.time()));
        }
        stop
    }

    /// Spawns a task in a process and runs until it returns, at most for `at_most`.
    ///
    /// # Errors
    /// The reason why it did not return.
    pub fn run<T: 'static>(
        &self,
        process: Process,
        at_most: Duration,
        task: impl Future<Output = T> + 'static,
    ) -> Result<T, Stop> {
        let slot = Rc::new(RefCell::new(None));
        let filled = Rc::clone(&slot);
        self.spawn(process, async move {
            let value = task.await;
            *filled.borrow_mut() = Some(value);
        });
        let stop =
            self.run_until(self.time() + at_most, || slot.borrow().is_some() || !self.is_alive(process));
        let value = slot.borrow_mut().take();
        match value {
            Some(value) => Ok(value),
            None if self.is_alive(process) => Err(stop),
            None => Err(Stop::Crashed),
        }
    }

    /// The time of the next timer.
    fn next_timer(&self) -> Option<WorldTime> {
        self.inner.timers.borrow().by_key.keys().next().map(|key| key.0)
    }

    /// Advances the time. The next steps fire the timers that are then due.
    fn advance(&self, to: WorldTime) {
        assert!(to >= self.time(), "simulated time goes back from {:?} to {to:?}", self.time());
        if to > self.time() {
            self.inner.time.set(to);
            self.inner.steps_since_advance.set(0);
        }
    }

    /// Fires the next timer.
    fn fire(&self) -> Step {
        let Some((key, timer)) = self.inner.timers.borrow_mut().by_key.pop_first() else {
            return Step::Quiescent;
        };
        assert!(key.0 <= self.time(), "a timer of {:?} fires at {:?}", key.0, self.time());
        match timer {
            Timer::Event(event) => event(),
            Timer::Sleep { process, deadline, state } => {
                let clock = self.clock(process.node);
                assert!(
                    clock >= deadline,
                    "a sleep to {deadline:?} ends at {clock:?} of node {}",
                    process.node
                );
                state.fire();
            }
        }
        Step::Fired
    }

    /// Removes the task to poll next from the run queue.
    fn pick_ready(&self) -> Option<TaskId> {
        let mut ready = self.inner.ready.lock();
        match self.inner.config.order {
            Order::Fifo => ready.pop_front(),
            Order::Random if ready.is_empty() => None,
            Order::Random => {
                let picked = self.inner.order_random.borrow_mut().index(ready.len());
                ready.swap_remove_back(picked)
            }
        }
    }

    /// Polls a task while nothing is borrowed.
    fn poll(&self, id: TaskId) -> Step {
        let Some((process, mut future, waker)) = self.take_to_poll(id) else {
            return Step::Skipped;
        };
        self.record("poll", &[id.0, u64::from(process.node.0)]);
        waker.queued.store(false, Ordering::Relaxed);
        let shared = Waker::from(Arc::clone(&waker));
        let result = future.as_mut().poll(&mut Context::from_waker(&shared));
        let ended = {
            let mut tasks = self.inner.tasks.borrow_mut();
            match (result, tasks.by_id.get_mut(&id)) {
                (Poll::Pending, Some(task)) => {
                    task.future = Some(future);
                    None
                }
                // The task returned, or its process ended during the poll.
                (Poll::Ready(()), Some(_)) | (_, None) => Some((tasks.by_id.remove(&id), future)),
            }
        };
        drop(ended);
        Step::Polled(process)
    }

    /// Takes the task's future out for a poll. `None` if the task has ended or its node is paused.
    fn take_to_poll(&self, id: TaskId) -> Option<(Process, TaskFuture, Arc<TaskWaker>)> {
        let mut tasks = self.inner.tasks.borrow_mut();
        let task = tasks.by_id.get_mut(&id)?;
        let mut nodes = self.inner.nodes.borrow_mut();
        let node = nodes.get_mut(&task.process.node)?;
        if node.scheduling == Scheduling::Paused {
            node.parked.push(id);
            return None;
        }
        node.polls += 1;
        let future = task.future.take()?;
        Some((task.process, future, Arc::clone(&task.waker)))
    }
}

impl SleepState {
    /// Wakes the sleeping task.
    fn fire(&self) {
        self.fired.set(true);
        self.key.set(None);
        if let Some(waker) = self.waker.borrow_mut().take() {
            waker.wake();
        }
    }
}

/// The future of [`WorldHandle::sleep`].
pub struct Sleep {
    world: WorldHandle,
    state: Rc<SleepState>,
}

impl Future for Sleep {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if self.state.fired.get() {
            return Poll::Ready(());
        }
        *self.state.waker.borrow_mut() = Some(context.waker().clone());
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        if let Some(key) = self.state.key.take() {
            let timer = self.world.inner.timers.borrow_mut().by_key.remove(&key);
            drop(timer);
        }
    }
}

#[cfg(test)]
#[path = "executor_tests.rs"]
mod tests;
