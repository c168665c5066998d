//! A simulated disk that survives crashes: page cache, torn writes and injected faults.
//!
//! An operation is submitted, stays in flight for a random time ([`Latencies`]), and takes effect when it
//! completes. [`Choices`] decide the effects of a crash:
//!
//! | state of the operation | process crash | power cut |
//! |---|---|---|
//! | completed, durable or synced | stays | stays |
//! | completed, not synced | stays in the page cache | each sector: lost, any cached version, or torn |
//! | directory change, not synced | stays, still not synced | each is kept or lost; kept ones stay in order |
//! | write in flight | is cached later, never, or partly now | as for cached sectors |
//! | other change in flight | takes effect in the cache, or not | the same, then as for cached changes |
//!
//! Invariants:
//! - Data that was synced, or whose durable write has returned, survives every crash. Only injected damage
//!   (`damage`) changes it.
//! - A sync covers the operations that had completed when it was submitted, no later ones.
//! - An operation of a process that has ended never returns.
//! - Two writes of one process to the same bytes are never in flight at once, and a running process never
//!   drops the future of a write in flight. Both are asserted, because they would be bugs of the code under
//!   test.
//!
//! Bandwidth and queue depth are not modelled. Operations complete in any order that their latencies give.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::{Future, pending};
use std::io;
use std::path::Path;
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use distribkv_base::ids::NodeId;
use distribkv_env::BLOCK_BYTES;

use crate::executor::{Process, WorldHandle};
use crate::random::Choices;

mod action;
mod contents;
mod damage;
mod crash_outcome;
mod faults;
mod mappings;
mod tree;
mod open_file;
mod settings;
mod state;

pub use contents::SECTOR_BYTES;
pub use crash_outcome::Tearing;
pub use damage::SilentFault;
pub use faults::{Fault, Stall};
pub(crate) use open_file::OpenFile;
pub use settings::{DiskConfig, FailedSync, Kind, Latencies, Latency};

use action::{Action, Answer, Through};
use crash_outcome::CrashOutcomes;
use faults::Faults;
use state::DiskState;

/// The most operations in flight on one disk.
const IN_FLIGHT_MAX: usize = 1 << 14;

/// No such file or directory.
pub const ENOENT: i32 = 2;
/// I/O error.
pub const EIO: i32 = 5;
/// File exists.
pub const EEXIST: i32 = 17;
/// Cross-device link: returned for a rename into another directory.
pub const EXDEV: i32 = 18;
/// Not a directory.
pub const ENOTDIR: i32 = 20;
/// Is a directory.
pub const EISDIR: i32 = 21;
/// No space left on device.
pub const ENOSPC: i32 = 28;

/// An error with the number that Linux would return, because callers classify errors by number.
fn os_error(number: i32) -> io::Error {
    io::Error::from_raw_os_error(number)
}

/// The kinds of crashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Crash {
    /// The process is killed. The page cache survives.
    Process,
    /// The power fails. Data that was not synced is lost, kept or torn.
    Power,
}

/// A handle to a disk. Cloning is cheap.
#[derive(Clone)]
pub struct Disk {
    inner: Rc<Inner>,
}

struct Inner {
    world: WorldHandle,
    node: NodeId,
    choices: Choices,
    state: RefCell<DiskState>,
}

/// An operation in flight.
struct Operation {
    process: Process,
    action: Action,
    error: Option<i32>,
    silent_fault: Option<SilentFault>,
    waiter: Weak<Waiter>,
}

/// The slot through which a completed operation returns its result to the waiting task.
#[derive(Default)]
struct Waiter {
    result: RefCell<Option<io::Result<Answer>>>,
    waker: RefCell<Option<Waker>>,
}

/// Methods for tests and the nemesis.
impl Disk {
    /// Creates an empty disk for a node. `choices` decide what crashes leave.
    #[must_use]
    pub fn new(world: &WorldHandle, node: NodeId, config: DiskConfig, choices: Choices) -> Self {
        let random = world.random(0x6469_736b_0000_0000 | u64::from(node.0));
        let state = DiskState::new(config, random);
        Self { inner: Rc::new(Inner { world: world.clone(), node, choices, state: RefCell::new(state) }) }
    }

    /// Creates a directory and its parents and makes them durable, without simulated time. For the setup of a
    /// test.
    pub fn prepare_dir(&self, path: &Path) {
        let mut state = self.inner.state.borrow_mut();
        let made = state.tree.create_directories(0, path);
        assert!(made.is_ok(), "{} cannot be made: {made:?}", path.display());
        state.tree.sync_all();
    }

    /// Creates a durable file of whole sectors, without simulated time and regardless of the capacity.
    pub fn prepare_file(&self, path: &Path, bytes: &[u8]) {
        let mut state = self.inner.state.borrow_mut();
        let inode = state.tree.create_file(0, path).expect("the file is new, and its directory exists");
        if !bytes.is_empty() {
            state.tree.file_mut(inode).write_durable(0, bytes);
        }
        state.tree.sync_all();
    }

    /// Crashes the node: drops its tasks and decides what remains of the data that was in flight or cached.
    pub fn crash(&self, crash: Crash) {
        let process = self.inner.world.process_of(self.inner.node);
        self.inner.world.crash(self.inner.node);
        self.inner.world.record("disk crash", &[u64::from(self.inner.node.0), crash as u64]);
        match (crash, process) {
            (Crash::Process, Some(process)) => self.settle_process_crash(process),
            (Crash::Process, None) => {}
            (Crash::Power, _) => self.settle_power_cut(),
        }
    }

    /// The number of crash points passed. Each operation has two: after it is submitted, and before it
    /// returns.
    #[must_use]
    pub fn points(&self) -> u64 {
        self.inner.state.borrow().points
    }

    /// Crashes the node at this crash point, counted from the creation of the disk.
    pub fn crash_at(&self, point: u64, crash: Crash) {
        let mut state = self.inner.state.borrow_mut();
        assert!(point > state.points, "point {point} has passed, {} have", state.points);
        state.crash_at = Some((point, crash));
    }

    /// Changes the settings, such as latencies and capacity.
    pub fn configure(&self, change: impl FnOnce(&mut DiskConfig)) {
        change(&mut self.inner.state.borrow_mut().config);
    }

    /// Injects a fault.
    pub fn fail(&self, fault: Fault) {
        self.inner.state.borrow_mut().faults.add(fault);
    }

    /// Removes all faults and releases a stalled disk.
    pub fn heal(&self) {
        self.inner.state.borrow_mut().faults = Faults::default();
        self.stall(Stall::Nothing);
    }

    /// Stalls the disk, or releases it: held operations then complete at once.
    pub fn stall(&self, stall: Stall) {
        let released = {
            let mut state = self.inner.state.borrow_mut();
            state.faults.stall = stall;
            std::mem::take(&mut state.stalled)
        };
        self.inner.world.record("disk stall", &[u64::from(self.inner.node.0), stall as u64]);
        for number in released {
            self.complete(number);
        }
    }

    /// The names and contents of the files in a directory, cached writes included.
    #[must_use]
    pub fn files(&self, dir: &Path) -> Vec<(String, Vec<u8>)> {
        let state = self.inner.state.borrow();
        let names = state.tree.list(dir).unwrap_or_default();
        let files = names.into_iter().filter_map(|name| {
            let inode = state.tree.find_file(&dir.join(&name)).ok()?;
            let contents = state.tree.file(inode);
            let len = usize::try_from(contents.len()).ok()?;
            Some((name, contents.read(0, len)))
        });
        files.collect()
    }

    /// The names in a directory, `None` if it does not exist.
    #[must_use]
    pub fn names(&self, dir: &Path) -> Option<Vec<String>> {
        self.inner.state.borrow().tree.list(dir).ok()
    }

    /// The contents of a file, cached writes included; `None` if it does not exist.
    #[must_use]
    pub fn contents(&self, file: &Path) -> Option<Vec<u8>> {
        let state = self.inner.state.borrow();
        let contents = state.tree.file(state.tree.find_file(file).ok()?);
        Some(contents.read(0, usize::try_from(contents.len()).ok()?))
    }

    /// The size of all files, and the bytes that a power cut could lose.
    #[must_use]
    pub fn bytes_used_and_cached(&self) -> (u64, u64) {
        let state = self.inner.state.borrow();
        (state.tree.bytes_used(BLOCK_BYTES as u64), state.tree.cached_bytes())
    }

    /// The free space in bytes.
    #[must_use]
    pub fn free_bytes(&self) -> u64 {
        let (used, _) = self.bytes_used_and_cached();
        self.inner.state.borrow().config.capacity_bytes.saturating_sub(used)
    }

    /// The number of operations submitted so far.
    #[must_use]
    pub fn operations(&self) -> u64 {
        self.inner.state.borrow().operations
    }
}

/// The effects of crashes.
impl Disk {
    /// Decides for each operation that the killed process had in flight whether it takes effect, now or some
    /// milliseconds later.
    fn settle_process_crash(&self, process: Process) {
        let choices = &self.inner.choices;
        let operations = self.take_in_flight(|operation| operation.process == process);
        let mut state = self.inner.state.borrow_mut();
        let tear_sectors = state.config.tear_sectors;
        for mut operation in operations.into_values() {
            let Action::Write { inode, pos, data, .. } = operation.action.clone() else {
                if operation.error.is_none() && operation.action.is_change() && choices.choose(2) == 1 {
                    // No task waits for the result.
                    let _ = state.perform(&operation.action);
                }
                continue;
            };
            // 0: written completely later; 1: never; 2: partly now, the rest later; 3: partly now, the rest
            // never.
            let decided = choices.choose(4);
            if decided >= 2 {
                let mut outcomes = CrashOutcomes::new(choices, Tearing::Sectors, tear_sectors);
                state.write_in_part(inode, pos, &data, &mut outcomes);
            }
            if decided.is_multiple_of(2) && operation.error.is_none() {
                // The write was not acknowledged, so it may have reached only the cache.
                operation.action = Action::Write { inode, pos, data, through: Through::Cache };
                operation.silent_fault = None;
                let late = Duration::from_micros(choices.up_to(state.config.late_us_max));
                // The operation gets a new number, so that the timer of the original one finds nothing to
                // complete.
                state.operations += 1;
                let number = state.operations;
                state.in_flight.insert(number, operation);
                self.complete_after(late, number);
            }
        }
        state.open.clear();
        state.remove_unreachable();
    }

    /// Decides for all cached and in-flight data whether it is lost, kept or torn.
    fn settle_power_cut(&self) {
        let choices = &self.inner.choices;
        let operations = self.take_in_flight(|_| true);
        let mut state = self.inner.state.borrow_mut();
        let state = &mut *state;
        let mut outcomes = CrashOutcomes::new(choices, state.config.tearing, state.config.tear_sectors);
        for operation in operations.into_values() {
            // Every write in flight is cached first. The power cut below then decides what remains.
            if let Action::Write { inode, pos, data, .. } = &operation.action {
                state.sequence += 1;
                state.tree.file_mut(*inode).write_cached(state.sequence, *pos, data);
            } else if operation.action.is_change() && operation.error.is_none() {
                // No task waits for the result.
                let _ = state.perform(&operation.action);
            }
        }
        state.open.clear();
        state.stalled.clear();
        state.tree.power_cut(&mut outcomes);
    }

    /// Removes the in-flight operations that match `of`, and returns them.
    fn take_in_flight(&self, of: impl Fn(&Operation) -> bool) -> BTreeMap<u64, Operation> {
        let mut state = self.inner.state.borrow_mut();
        let (taken, left) =
            std::mem::take(&mut state.in_flight).into_iter().partition(|(_, operation)| of(operation));
        state.in_flight = left;
        taken
    }
}

/// Operations.
impl Disk {
    /// Submits an operation and waits for its result. Never returns in a process that has ended.
    async fn operate(&self, process: Process, action: Action) -> io::Result<Answer> {
        if !self.inner.world.is_alive(process) {
            return pending().await;
        }
        let operation = self.submit(process, action);
        self.pass_point();
        let result = operation.await;
        self.pass_point();
        if !self.inner.world.is_alive(process) {
            return pending().await;
        }
        result
    }

    /// Puts an operation in flight. From here on it can take effect, even if the caller is dropped.
    fn submit(&self, process: Process, action: Action) -> Completion {
        let kind = action.kind();
        let waiter = Rc::new(Waiter::default());
        let (number, latency) = {
            let mut state = self.inner.state.borrow_mut();
            let state = &mut *state;
            state.assert_no_overlap(process, &action);
            state.operations += 1;
            assert!(state.in_flight.len() < IN_FLIGHT_MAX, "more than {IN_FLIGHT_MAX} operations in flight");
            let error = state.faults.error(kind, &mut state.random);
            let silent_fault = state.faults.silent_fault(kind);
            let latency = state.config.latencies.of(kind).draw(&mut state.random);
            let operation =
                Operation { process, action, error, silent_fault, waiter: Rc::downgrade(&waiter) };
            let [first, second, third] = operation.action.numbers();
            let node = u64::from(self.inner.node.0);
            self.inner.world.record("disk", &[node, state.operations, kind as u64, first, second, third]);
            state.in_flight.insert(state.operations, operation);
            (state.operations, latency)
        };
        self.complete_after(latency, number);
        Completion { disk: self.clone(), process, number, kind, waiter }
    }

    /// Counts a crash point, and crashes the node if this is the chosen one.
    fn pass_point(&self) {
        let crash = {
            let mut state = self.inner.state.borrow_mut();
            state.points += 1;
            let now = state.crash_at.filter(|&(point, _)| point == state.points);
            now.map(|(_, crash)| crash)
        };
        if let Some(crash) = crash {
            self.crash(crash);
        }
    }

    /// Schedules the completion of an operation. A crash before that cancels it.
    fn complete_after(&self, duration: Duration, number: u64) {
        let disk = self.clone();
        self.inner.world.after(duration, move || disk.complete(number));
    }

    /// Completes an operation: applies its effect or its fault, and wakes the waiting task.
    fn complete(&self, number: u64) {
        let mut state = self.inner.state.borrow_mut();
        let Some(operation) = state.in_flight.remove(&number) else {
            return;
        };
        if state.faults.stall.holds(operation.action.kind()) {
            state.stalled.push(number);
            state.in_flight.insert(number, operation);
            return;
        }
        let result = match (operation.error, operation.silent_fault) {
            (None, None) => state.perform(&operation.action),
            (None, Some(silent_fault)) => state.perform_with_silent_fault(&operation.action, silent_fault),
            (Some(error), _) => {
                state.fail(&operation.action, &self.inner.choices);
                Err(os_error(error))
            }
        };
        let code = result.as_ref().err().and_then(io::Error::raw_os_error).unwrap_or(0);
        drop(state);
        let node = u64::from(self.inner.node.0);
        self.inner.world.record("disk done", &[node, number, u64::from(code.unsigned_abs())]);
        if let Some(waiter) = operation.waiter.upgrade() {
            *waiter.result.borrow_mut() = Some(result);
            if let Some(waker) = waiter.waker.borrow_mut().take() {
                waker.wake();
            }
        }
    }
}

/// The future of an operation's result.
struct Completion {
    disk: Disk,
    process: Process,
    number: u64,
    kind: Kind,
    waiter: Rc<Waiter>,
}

impl Future for Completion {
    type Output = io::Result<Answer>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        if let Some(result) = self.waiter.result.borrow_mut().take() {
            return Poll::Ready(result);
        }
        *self.waiter.waker.borrow_mut() = Some(context.waker().clone());
        Poll::Pending
    }
}

impl Drop for Completion {
    fn drop(&mut self) {
        let in_flight = self.disk.inner.state.borrow().in_flight.contains_key(&self.number);
        let dropped = in_flight && self.kind == Kind::Write && self.disk.inner.world.is_alive(self.process);
        assert!(!dropped || std::thread::panicking(), "write {} is dropped in flight", self.number);
    }
}

#[cfg(test)]
#[path = "disk/tests.rs"]
mod tests;
