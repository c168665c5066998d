//! Gives each node another room for heads, and changes it while the node runs.

use std::time::Duration;

use distribkv_env::Env as _;
use distribkv_shard::tables::MemoryBudget;

use super::Cluster;
use crate::env::SimEnv;

/// No heads, those of a few blocks, or all.
const SIZES: [usize; 6] = [0, 60, 200, 600, 1 << 20, 1 << 20];
const PAUSE_MS_MAX: u64 = 4000;

/// The memory that the nodes have for heads.
#[derive(Clone, Copy, Debug, Default)]
pub enum HeadRoom {
    /// A share of the cache, as in the product.
    #[default]
    OfCache,
    /// Every write reads its block.
    Nothing,
    /// Each node draws its own, again and again.
    Varying,
}

impl Cluster {
    /// Sets the room of the nodes that start from now on.
    pub fn set_head_room(&self, room: HeadRoom) {
        self.inner.head_room.set(room);
    }

    pub(crate) fn varies_heads(&self) -> bool {
        matches!(self.inner.head_room.get(), HeadRoom::Varying)
    }

    pub(super) fn limit_heads(&self, env: &SimEnv, budget: &MemoryBudget) {
        match self.inner.head_room.get() {
            HeadRoom::OfCache => {}
            HeadRoom::Nothing => budget.fix_head_memory(0),
            HeadRoom::Varying => env.spawn(vary(env.clone(), budget.clone())),
        }
    }
}

async fn vary(env: SimEnv, budget: MemoryBudget) {
    loop {
        budget.fix_head_memory(SIZES[env.random() as usize % SIZES.len()]);
        env.sleep(Duration::from_millis(env.random() % PAUSE_MS_MAX)).await;
    }
}
