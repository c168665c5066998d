//! The budget that the cores of a node share, and the claims of one group on it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use distribkv_base::memory::{LEASE_BYTES_MIN, MemoryPlan};
use distribkv_base::node_memory::{MemoryClaim, NodeMemory, Use};

use crate::share::Share;
use crate::storage::unflushed::{Charge, HeavyEntries};

/// The budget of a node, shared by its cores.
#[derive(Clone, Debug, Default)]
pub struct MemoryBudget {
    pub node_memory: NodeMemory,
    pub(super) heavy: Arc<HeavyEntries>,
    /// One more than the size of [`Self::fix_head_memory`]. 0: it is not fixed.
    pub(super) for_heads: Arc<AtomicUsize>,
}

impl MemoryBudget {
    #[must_use]
    pub fn new(plan: MemoryPlan) -> Self {
        Self { node_memory: NodeMemory::new(plan), ..Self::default() }
    }

    /// Gives the heads of each core their share of this size, whatever that of its cache. For tests.
    #[doc(hidden)]
    pub fn fix_head_memory(&self, bytes: usize) {
        self.for_heads.store(bytes + 1, Ordering::Relaxed);
    }
}

/// The claims of a group, and the limits that it has at present.
pub(crate) struct GroupMemory {
    pub(crate) charge: Charge,
    pub(crate) waits: MemoryClaim,
    pub(crate) answers: AnswerShare,
    pub(super) leases: MemoryClaim,
    /// The unwritten bytes of its lane from which a follower drops large appends.
    pub(crate) log_queue_bytes_max: usize,
    /// The memory that the indexes of small blocks may take.
    pub(super) small_index_bytes_max: u64,
}

/// The memory for the stored answers of one shard.
pub(crate) struct AnswerShare {
    pub(crate) bytes: usize,
    /// The stored bytes above that.
    pub(crate) excess: MemoryClaim,
}

impl AnswerShare {
    /// Publishes the bytes that the shard uses.
    pub(crate) fn publish(&self, used: usize) {
        self.excess.set(used.saturating_sub(self.bytes));
    }
}

impl GroupMemory {
    /// The next check of the storage sets the limits.
    pub(crate) fn new(MemoryBudget { node_memory, heavy, .. }: &MemoryBudget) -> Self {
        Self {
            charge: Charge::new(node_memory, heavy),
            waits: node_memory.claim(Use::Waits),
            answers: AnswerShare {
                bytes: node_memory.plan().stored_answers,
                excess: node_memory.claim(Use::ExcessAnswers),
            },
            leases: node_memory.claim(Use::Leases),
            log_queue_bytes_max: usize::MAX,
            small_index_bytes_max: u64::MAX,
        }
    }

    /// The memory of its leases from which a leader proposes no further one.
    pub(crate) fn lease_bytes_max(&self) -> usize {
        let left = self.leases.node_memory().plan().leases.saturating_sub(self.leases.of_others());
        Share::THREE_QUARTERS.of(left).max(LEASE_BYTES_MIN)
    }
}
