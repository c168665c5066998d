//! When a simulated cluster is finalized.

use std::time::Duration;

use distribkv_base::ids::NodeId;
use distribkv_base::level::Level;

use super::Cluster;
use crate::random::Random;

/// The machine of the operator who finalizes the cluster.
const OPERATOR: NodeId = NodeId(990);
/// The latest time of that command.
const DELAY_MS_MAX: u64 = 8000;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Finalizing {
    #[default]
    Never,
    AtFounding,
    ByOperator,
}

impl Cluster {
    /// Lets the founders finalize the cluster. Call it before the first node starts.
    pub fn finalize_at_founding(&self) {
        self.inner.finalizing.set(Finalizing::AtFounding);
    }

    /// Decides whether and when the cluster is finalized. Call it before the first node starts.
    pub fn draw_finalization(&self, mut random: Random) {
        use Finalizing::*;
        let finalizing = [Never, AtFounding, AtFounding, ByOperator][random.index(4)];
        self.inner.finalizing.set(finalizing);
        if finalizing != ByOperator {
            return;
        }
        let (world, cluster) = (&self.inner.world, self.clone());
        let process = world.start(OPERATOR);
        let delay = world.sleep(process, Duration::from_millis(random.below(DELAY_MS_MAX)));
        world.spawn(process, async move {
            delay.await;
            // The command checks that all members are up, but any of them may fail a moment later.
            let nodes = cluster.nodes();
            if let Some((runner, ..)) = cluster.runner_at(nodes[random.index(nodes.len())], 0) {
                runner.finalization().request(Level::LATEST);
            }
        });
    }
}
