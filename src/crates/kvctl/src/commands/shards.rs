//! `kvctl shards`.

use distribkv_client::wire::v1;
use serde_json::{Value, json};

use crate::shared::context::Context;
use crate::shared::failure::Failure;
use crate::shared::table::{Table, list_of};

/// Prints the routing table: slots, leaders, voters
#[derive(Debug, clap::Args)]
pub struct Args;

pub async fn run(context: &Context) -> Result<(), Failure> {
    let response = context.clerk.shards().await?;
    context.format.print(|| table_of_shards(&response), || json_of_shards(&response))
}

/// The routing table.
fn table_of_shards(response: &v1::ShardsResponse) -> String {
    let mut table = Table::new(&["SHARD", "SLOTS", "LEADER", "ADDRESS", "VOTERS", "LEARNERS"]);
    for shard in &response.shards {
        let address = response.nodes.iter().find(|node| node.node_id == shard.leader);
        table.row(vec![
            shard.shard.to_string(),
            format!("{}-{}", shard.first_slot, shard.last_slot),
            if shard.leader == 0 { "unknown".to_owned() } else { shard.leader.to_string() },
            address.map_or_else(|| "-".to_owned(), |node| node.address.clone()),
            list_of(&shard.voters),
            list_of(&shard.learners),
        ]);
    }
    table.render()
}

/// The routing table as an object.
fn json_of_shards(response: &v1::ShardsResponse) -> Value {
    let shards = response.shards.iter().map(|shard| {
        json!({
            "shard": shard.shard, "first_slot": shard.first_slot, "last_slot": shard.last_slot,
            "leader": shard.leader, "voters": shard.voters, "learners": shard.learners,
        })
    });
    let nodes = response.nodes.iter().map(|node| json!({"node": node.node_id, "address": node.address}));
    json!({"shards": shards.collect::<Vec<_>>(), "nodes": nodes.collect::<Vec<_>>()})
}
