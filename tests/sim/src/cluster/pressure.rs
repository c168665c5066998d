//! Sets the pressure on the heap of a node. Unless a test asks for it, there is none.

use distribkv_base::heap::HeapPressure;
use distribkv_base::ids::NodeId;
use distribkv_shard::tables::MemoryBudget;

use super::Cluster;

impl Cluster {
    /// Sets the pressure of a running node, until its next start.
    pub fn set_pressure(&self, node: NodeId, level: HeapPressure) {
        report_heap(&self.budget(node), level);
    }

    pub(crate) fn budget(&self, node: NodeId) -> MemoryBudget {
        self.node(node).config.borrow().as_ref().expect("the node has started").budget.clone()
    }
}

/// Reports sizes of the heap as the server does, until the pressure has this level.
fn report_heap(budget: &MemoryBudget, level: HeapPressure) {
    match level {
        HeapPressure::Normal => {
            while budget.heap.is(HeapPressure::Short) {
                budget.follow_heap(0);
            }
        }
        HeapPressure::Short => budget.follow_heap(budget.plan.heap_short + 1),
        HeapPressure::Full => budget.follow_heap(budget.plan.heap_full + 1),
    }
}
