//! The placement in `kvctl status`. A node's own problems omit the shards that it does not hold.

use distribkv_base::ids::ShardId;
use distribkv_base::slot::slots_of;
use distribkv_client::NodeStatus;
use distribkv_client::wire::v1::PlacementResponse;
use serde_json::{Value, json};

use crate::shared::context::Context;
use crate::shared::escape::escape;
use crate::shared::groups::sum_over_shards;
use crate::shared::placement::output::{leaderless_of, obstacles_of, summary_of, warnings_of};
use crate::shared::placement::view::best_view;
use crate::shared::placement::zones;
use crate::shared::table::list_of;

pub struct Placement {
    view: PlacementResponse,
    /// Each key counts once.
    native_keys: u64,
}

impl Placement {
    /// `None`: no node reports a placement.
    pub async fn read(context: &Context, nodes: &[NodeStatus]) -> Option<Self> {
        let view = best_view(context, nodes).await?;
        Some(Self { view, native_keys: sum_over_shards(nodes, |replica| replica.keys) })
    }

    /// Whether a shard has no leader. Without placement, the problems of the nodes show that.
    pub fn has_outage(&self) -> bool {
        self.view.placed && !leaderless_of(&self.view).is_empty()
    }

    fn warnings(&self) -> Vec<String> {
        if !self.view.placed {
            let of_nodes = self.view.warnings.iter().map(|text| escape(text.as_bytes()));
            return of_nodes.chain(zones::warnings_of(&self.view)).collect();
        }
        let (mut warnings, leaderless) = (obstacles_of(&self.view), leaderless_of(&self.view));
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
        self.view.placed.then_some(summary).into_iter().chain(warnings).collect()
    }

    /// `None` without placement.
    pub fn json(&self) -> Option<Value> {
        self.view.placed.then(|| {
            json!({
                "native_keys": self.native_keys, "moves": self.view.moves.len(), "paused": self.view.paused,
                "warnings": self.warnings(),
            })
        })
    }
}
