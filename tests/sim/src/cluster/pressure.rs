//! Sets the pressure on the heap of a node. Unless a test asks for it, there is none.

use std::time::Duration;

use distribkv_base::ids::NodeId;
use distribkv_base::node_memory::HeapPressure;
use distribkv_env::Env as _;
use distribkv_shard::tables::MemoryBudget;

use super::Cluster;
use crate::env::SimEnv;

const LEVELS: [HeapPressure; 3] = [HeapPressure::Normal, HeapPressure::Short, HeapPressure::Full];
const PAUSE_MS_MAX: u64 = 2000;

impl Cluster {
    /// Sets the pressure of a running node, until its next start.
    pub fn set_pressure(&self, node: NodeId, level: HeapPressure) {
        self.budget(node).node_memory.simulate(level);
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
        budget.node_memory.simulate(LEVELS[env.random() as usize % LEVELS.len()]);
        env.sleep(Duration::from_millis(env.random() % PAUSE_MS_MAX)).await;
    }
}
