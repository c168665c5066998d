//! `kvctl snapshot`.

use distribkv_base::ids::ShardId;
use distribkv_client::{Cause, Error, NodeSnapshot};
use serde_json::json;

use crate::shared::context::Context;
use crate::shared::failure::{Failure, reason_of};
use crate::shared::print::Format;
use crate::shared::values::ShardName;

/// Makes the nodes write their current state to tables, and waits until these are durable
///
/// A table replaces the older part of the log, so a node with a recent one starts faster. Nodes write
/// tables by themselves; this command requests them immediately. It asks every node in --endpoints, and
/// prints one line for each. The exit status is 1 if one of them failed. A node skips the shards that it
/// does not hold.
///
/// To save the data in a file, use `kvctl backup`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Numbers of shards, or etcd, whose tables a node writes only together with all others [default: all
    /// shards, the etcd keyspace and the system group]
    #[arg(value_parser = parse_shard)]
    pub shards: Vec<ShardName>,
}

pub async fn run(context: &Context, Args { shards }: Args) -> Result<(), Failure> {
    // A request cannot name the etcd keyspace, but one without shards includes it.
    let ids: Option<Vec<ShardId>> = shards.into_iter().map(ShardName::native_id).collect();
    let nodes = context.clerk.snapshot(&ids.unwrap_or_default()).await;
    for node in &nodes {
        if let Err(refusal @ Error::ChangeRequest { .. }) = &node.outcome {
            return Err(refusal.clone().into());
        }
    }
    let printed = nodes.iter().try_for_each(|node| print_outcome(context.format, node));
    let is_unreachable = |error: &Error| error.last().is_some_and(|last| last.cause == Cause::Unreached);
    if nodes.iter().all(|node| node.outcome.as_ref().is_err_and(is_unreachable)) {
        return Err(Failure::Unreachable);
    }
    if nodes.iter().all(|node| node.outcome.is_ok()) { printed } else { Err(Failure::Negative) }
}

/// Like [`ShardName::parse`], but names the replacements for the subcommands of `etcdctl snapshot`.
fn parse_shard(text: &str) -> Result<ShardName, &'static str> {
    match text {
        "save" => Err("use `kvctl backup FILE`, or `etcdctl snapshot save FILE` for etcd's format"),
        "restore" => Err("use `kvserver restore --from FILE`"),
        "status" => {
            Err("use `kvctl archive verify FILE`, or `etcdutl snapshot status FILE` for etcd's format")
        }
        _ => ShardName::parse(text),
    }
}

fn print_outcome(format: Format, NodeSnapshot { address, outcome }: &NodeSnapshot) -> Result<(), Failure> {
    let Err(reason) = outcome.as_ref().map_err(reason_of) else {
        return format.print(|| format!("{address}  ok\n"), || json!({"address": address, "durable": true}));
    };
    let json = json!({"address": address, "durable": false, "error": reason});
    format.print(|| format!("{address}  failed  {reason}\n"), || json)
}
