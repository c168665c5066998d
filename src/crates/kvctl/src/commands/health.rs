//! `kvctl health`.

use std::collections::BTreeSet;

use distribkv_client::wire::health::health_check_response::ServingStatus;
use distribkv_client::{Cause, Error, FailedAttempt, NodeHealth};
use serde_json::json;

use crate::shared::context::Context;
use crate::shared::failure::{Failure, reason_of};

/// Checks the health of the nodes in --endpoints
#[derive(Debug, Default, clap::Args)]
pub struct Args {
    /// The service to check, for example shard/0, etcd or distribkv.v1.KV [default: the whole node]
    #[arg(default_value = "", hide_default_value = true)]
    service: String,
    /// Keeps running and prints every change
    #[arg(long)]
    watch: bool,
}

pub async fn run(context: &Context, args: Args) -> Result<(), Failure> {
    let service = match args.service.as_str() {
        "etcd" | "shard/etcd" => "etcdserverpb.KV",
        other => other,
    };
    if args.watch {
        return watch(context, service).await;
    }
    let nodes = context.clerk.health(service).await;
    let printed = nodes.iter().try_for_each(|node| print_health(context, node));
    if nodes.iter().all(|node| node.health.is_err()) {
        return Err(Failure::Unreachable);
    }
    let serving = nodes.iter().all(|node| matches!(node.health, Ok(ServingStatus::Serving)));
    if serving { printed } else { Err(Failure::Negative) }
}

/// Prints every change of health until the process is interrupted. An endpoint that has sent nothing
/// within the timeout is printed as unreachable.
async fn watch(context: &Context, service: &str) -> Result<(), Failure> {
    let mut watch = context.clerk.health_watch(service);
    let mut pending: BTreeSet<String> = context.clerk.endpoints().iter().cloned().collect();
    let mut timed_out = BTreeSet::new();
    let timeout = tokio::time::sleep(context.timeout);
    tokio::pin!(timeout);
    loop {
        tokio::select! {
            () = &mut timeout, if !pending.is_empty() => {
                timed_out = std::mem::take(&mut pending);
                for address in &timed_out {
                    print_health(context, &unresponsive_node(address))?;
                }
            }
            node = watch.next() => {
                let Some(node) = node else { return Err(Failure::Unreachable) };
                pending.remove(&node.address);
                // This endpoint was already printed as unreachable: a failing connection is no change.
                let is_known = timed_out.remove(&node.address) && node.health.is_err();
                if !is_known {
                    print_health(context, &node)?;
                }
            }
        }
    }
}

/// The health of an endpoint that accepts connections but does not respond.
fn unresponsive_node(address: &str) -> NodeHealth {
    let (cause, detail) = (Cause::Unanswered, "no answer in time".to_owned());
    let last = Some(FailedAttempt { address: address.into(), cause, detail });
    NodeHealth { address: address.to_owned(), health: Err(Error::TryAgain { last }) }
}

fn print_health(context: &Context, NodeHealth { address, health }: &NodeHealth) -> Result<(), Failure> {
    let mut text = health.as_ref().map_or("UNREACHABLE", ServingStatus::as_str_name).to_owned();
    let mut json = json!({"address": address, "status": text});
    if let Err(error) = health {
        text = format!("{text}  {}", reason_of(error));
        json["error"] = reason_of(error).into();
    }
    context.format.print(|| format!("{address}  {text}\n"), || json)
}
