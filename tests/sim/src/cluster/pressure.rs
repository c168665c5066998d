//! Sets the pressure on the heap of a node. Unless a test asks for it, there is none.

use std::time::Duration;

use distribkv_base::heap::HeapPressure;
use distribkv_base::ids::NodeId;
use distribkv_env::Env as _;
use distribkv_shard::tables::MemoryBudget;

use super::Cluster;
use crate::env::SimEnv;

const LEVELS: [HeapPressure; 3] = [HeapPressure::Normal, HeapPressure::Short, HeapPressure::Full];
const PAUSE_MS_MAX: u64 = 2000;

impl Cluster {
    /// Sets the pressure of a running node, until its next start.
    pub fn set_pressure(&self, node: NodeId, level: HeapPressure) {
        report_heap(&self.budget(node), level);
    }

    /// Lets the nodes that start from now on draw their pressure, again and again.
    pub(crate) fn set_varying_pressure(&self, is_on: bool) {
        self.inner.varies_pressure.set(is_on);
    }

    pub(super) fn start_pressure(&self, env: &SimEnv, budget: &MemoryBudget) {
        if self.inner.varies_pressure.get() {
            env.spawn(vary(env.clone(), budget.clone()));
        }
    }

    pub(crate) fn budget(&self, node: NodeId) -> MemoryBudget {
        self.node(node).config.borrow().as_ref().expect("the node has started").budget.clone()
    }
}

async fn vary(env: SimEnv, budget: MemoryBudget) {
    loop {
        report_heap(&budget, LEVELS[env.random() as usize % LEVELS.len()]);
        env.sleep(Duration::from_millis(env.random() % PAUSE_MS_MAX)).await;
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
