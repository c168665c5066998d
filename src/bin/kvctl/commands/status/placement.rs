//! The placement in `kvctl status`. A node's own problems omit the shards that it does not hold.

use distribkv_base::ids::ShardId;
use distribkv_base::slot::slots_of;
use distribkv_client::NodeStatus;
use distribkv_client::wire::v1::PlacementResponse;
use serde_json::{Value, json};

use crate::shared::context::Context;
use crate::shared::groups::sum_over_shards;
use crate::shared::placement::output::{obstacles_of, summary_of, warnings_of};
use crate::shared::table::list_of;

pub struct Placement {
    view: PlacementResponse,
    /// Each key counts once.
    native_keys: u64,
}

impl Placement {
    /// Asks the first node that has reported its status. `None`: it reports no placement.
    pub async fn read(context: &Context, nodes: &[NodeStatus]) -> Option<Self> {
        let first = nodes.iter().find(|node| node.status.is_ok())?;
        let clerk = context.clerk.with_timeout(context.timeout * 2 / 5);
        let view = clerk.members().placement_at(&first.address).await.ok()?;
        view.placed.then(|| Self { view, native_keys: sum_over_shards(nodes, |replica| replica.keys) })
    }

    /// The shards without a leader.
    pub fn leaderless(&self) -> Vec<u32> {
        (0..).zip(&self.view.shards).filter(|(_, row)| row.leader == 0).map(|(shard, _)| shard).collect()
    }

    fn warnings(&self) -> Vec<String> {
        let (mut warnings, leaderless) = (obstacles_of(&self.view), self.leaderless());
        if !leaderless.is_empty() {
            warnings.push(format!("no leader in shards {}", list_of(&leaderless)));
            let slots = leaderless.iter().map(|it| slots_of(ShardId(*it), self.view.shards.len() as u32));
            let slots: Vec<_> = slots.map(|it| format!("{}-{}", it.start().0, it.end().0)).collect();
            warnings.push(format!(
                "the keys of slots {} are unavailable; if most of their holders are lost for good, see \
                 tuning/recovery/lost-majority.md",
                slots.join(",")
            ));
        }
        warnings.extend(warnings_of(&self.view));
        warnings
    }

    pub fn notes(&self) -> Vec<String> {
        let summary = format!("placement: {}, {} native keys", summary_of(&self.view), self.native_keys);
        let warnings = self.warnings().into_iter().map(|text| format!("warning: {text}"));
        std::iter::once(summary).chain(warnings).collect()
    }

    pub fn json(&self) -> Value {
        json!({
            "native_keys": self.native_keys, "moves": self.view.moves.len(), "paused": self.view.paused,
            "warnings": self.warnings(),
        })
    }
}
