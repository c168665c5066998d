//! `kvctl transfer`.

use distribkv_base::ids::{NodeId, ShardId};
use distribkv_client::ErrorKind;
use serde_json::json;

use crate::shared::context::Context;
use crate::shared::failure::{Failure, last_attempt};
use crate::shared::groups::Groups;
use crate::shared::table::list_of;
use crate::shared::values::ShardName;

/// Transfers the leadership of a shard to another node
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The number of the shard, or etcd
    #[arg(value_parser = ShardName::parse)]
    shard: ShardName,
    /// The new leader [default: the most up-to-date follower]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    node: Option<u32>,
}

pub async fn run(context: &Context, args: Args) -> Result<(), Failure> {
    let node = args.node.map(NodeId);
    let ShardName::Native(shard) = args.shard else { return transfer_etcd(context, node).await };
    let leader = match context.clerk.transfer(shard, node).await {
        Err(error) if error.kind() == ErrorKind::InvalidRequest => {
            let advice = advice_for_target(context, shard, node).await.unwrap_or_default();
            return Err(Failure::Call(format!("{error}{advice}"), error));
        }
        outcome => outcome?,
    };
    let name = leader.map_or_else(|| "unknown".to_owned(), |leader| leader.to_string());
    context.report(
        &format!("ok shard={shard} leader={name}"),
        &json!({"shard": shard.0, "leader": leader.map(|leader| leader.0)}),
    )
}

/// Names the voters of a shard, if the target is not among them.
async fn advice_for_target(context: &Context, shard: ShardId, target: Option<NodeId>) -> Option<String> {
    let (target, table) = (target?, context.clerk.shards().await.ok()?);
    let voters = &table.shards.get(shard.0 as usize)?.voters;
    (!voters.contains(&target.0)).then(|| format!("; only nodes {} can lead shard {shard}", list_of(voters)))
}

/// Transfers the leadership of the etcd keyspace. etcd's call needs a target, so kvctl may choose one.
async fn transfer_etcd(context: &Context, node: Option<NodeId>) -> Result<(), Failure> {
    let leader = match node {
        Some(node) => node,
        None => {
            let groups = Groups::read(&context.clerk, &context.statuses().await?).await;
            let text =
                "no follower of the etcd keyspace answers, nothing was changed; see `kvctl status --all`";
            groups.best_etcd_follower().ok_or_else(|| Failure::unavailable(text))?
        }
    };
    context.clerk.keyspace().move_leader(leader.0.into()).await.map_err(|error| {
        let cause = format!("the transfer was not confirmed: {}", last_attempt(&error));
        Failure::Call(format!("{cause}; the target must be a running voter"), error)
    })?;
    context.report(&format!("ok shard=etcd leader={leader}"), &json!({"shard": "etcd", "leader": leader.0}))
}
