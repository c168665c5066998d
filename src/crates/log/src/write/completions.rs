//! What a lane reports to its driver: completed appends, and the failure that ends the lane.
//!
//! Invariants:
//! - Appends complete in submission order.
//! - The first failure is final. Later ones are ignored.
//! - The driver is signalled when an append completes and when the lane fails.

use distribkv_base::ids::ShardId;
use distribkv_env::signal::Signal;

use crate::error::LogFailure;

/// Undrained completions at which the lane stops accepting appends.
const COMPLETIONS_MAX: usize = 1 << 16;

/// Reports that an append, and every earlier one of its shard, is durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Completed {
    /// The shard that appended.
    pub shard: ShardId,
    /// The number given in [`Append::number`](crate::Append::number).
    pub number: u64,
}

/// The completed appends that the driver has not taken yet, and the first failure.
#[derive(Default)]
pub(crate) struct Completions {
    completed: Vec<Completed>,
    failure: Option<LogFailure>,
    progress: Signal,
}

impl Completions {
    /// Moves completed appends here, and keeps the allocation of `completed`.
    pub(crate) fn append(&mut self, completed: &mut Vec<Completed>) {
        if !completed.is_empty() {
            self.completed.append(completed);
            self.progress.raise();
        }
    }

    /// Drops the completions of a deleted replica, which a later one would take for its own.
    pub(crate) fn remove_shard(&mut self, shard: ShardId) {
        self.completed.retain(|completed| completed.shard != shard);
    }

    /// Takes all completed appends.
    pub(crate) fn take(&mut self) -> Vec<Completed> {
        std::mem::take(&mut self.completed)
    }

    /// Whether the lane accepts no appends: it failed, or the driver has to take completions first.
    pub(crate) fn is_closed(&self) -> bool {
        self.failure.is_some() || self.completed.len() >= COMPLETIONS_MAX
    }

    /// Stores a failure, unless there is an earlier one.
    pub(crate) fn fail(&mut self, failure: LogFailure) {
        self.failure.get_or_insert(failure);
        self.progress.raise();
    }

    /// The first failure.
    pub(crate) fn failure(&self) -> Option<&LogFailure> {
        self.failure.as_ref()
    }

    /// The signal that is raised for the driver.
    pub(crate) fn signal(&self) -> &Signal {
        &self.progress
    }

    /// Replaces the signal with the driver's own.
    pub(crate) fn set_signal(&mut self, signal: Signal) {
        self.progress = signal;
    }
}
