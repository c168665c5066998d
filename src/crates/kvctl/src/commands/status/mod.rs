//! `kvctl status`.

mod archivers;
mod output;
mod placement;
mod problems;

use std::time::{Duration, Instant};

use distribkv_client::NodeStatus;

use crate::shared::archivers::period;
use crate::shared::context::Context;
use crate::shared::failure::Failure;
use crate::shared::groups::Groups;
use crate::shared::print::{Format, note, print};
use archivers::Archivers;
use placement::Placement;
use problems::Problems;

/// The time for which `status` asks again while a leader or a client URL is missing, and its pause between
/// two rounds.
const ELECTION_WAIT_MAX: Duration = Duration::from_secs(2);
const STATUS_INTERVAL: Duration = Duration::from_millis(200);

/// Prints the status of all nodes
///
/// The exit status is 1 if a node reaches no leader of some group, or cannot listen on the port of a
/// keyspace. The command waits up to 2 seconds for an election. Standard error gets a line for each
/// archiver, with the age of its last restorable points, and a warning if its backup of the native keys is
/// overdue. It also names cut links, and voters that make no progress. With placement, it gets the number of
/// native keys, and a warning for blocked moves. Those come from the member that reaches the most others.
#[derive(Debug, Default, clap::Args)]
pub struct Args {
    /// Also prints the status of every replica and every lane, and all archived keyspaces
    #[arg(long)]
    all: bool,
    /// Exits with status 1 if an archiver's last point of the native keys is older, or if none reports one
    #[arg(long, value_parser = period, value_name = "TIME")]
    max_age: Option<Duration>,
}

/// Whether a node was asked at a port that serves only peers. The routing table has that address until a
/// founder has published its client URLs.
async fn has_dialed_peer_port(context: &Context, nodes: &[NodeStatus]) -> bool {
    let (answered, failed): (Vec<_>, Vec<_>) = nodes.iter().partition(|node| node.status.is_ok());
    if failed.is_empty() {
        return false;
    }
    let Some(first) = answered.first() else { return false };
    let client = context.clerk.with_timeout(context.timeout / 10).keyspaces();
    let Ok(list) = client.members_at(&first.address).await else { return false };
    let has_failed =
        |urls: &[String]| urls.iter().any(|url| failed.iter().any(|node| url.ends_with(&node.address)));
    list.members.iter().any(|member| has_failed(&member.peer_urls) && !has_failed(&member.client_urls))
}

/// Prints the status of every node. Unreachable nodes are an error only if no node answers. The result is
/// negative if a missing leader or port outlasts an ordinary election.
pub async fn run(context: &Context, args: Args) -> Result<(), Failure> {
    let until = Instant::now() + ELECTION_WAIT_MAX.min(context.timeout / 5);
    let (nodes, problems, placement, has_outage) = loop {
        let nodes = context.statuses().await?;
        let problems = Problems::read(&context.clerk, &nodes).await;
        let placement = Placement::read(context, &nodes).await;
        let has_outage = problems.has_outage() || placement.iter().any(Placement::has_outage);
        let may_improve = has_outage || has_dialed_peer_port(context, &nodes).await;
        if !may_improve || Instant::now() + STATUS_INTERVAL >= until {
            break (nodes, problems, placement, has_outage);
        }
        tokio::time::sleep(STATUS_INTERVAL).await;
    };
    // A recovering node holds these calls until their deadline.
    let groups = Groups::read(&context.clerk.with_timeout(context.timeout * 2 / 5), &nodes).await;
    let archivers = Archivers::read(context, &nodes, args.max_age).await;
    let objects = nodes.iter().map(|node| {
        let mut object = output::json_of_status(node, &groups, &problems);
        archivers.add_to(&mut object, node);
        if let Some(placement) = placement.as_ref().filter(|_| node.status.is_ok()).and_then(Placement::json)
        {
            object["placement"] = placement;
        }
        object
    });
    context.format.print_rows(&output::table_of_nodes(&nodes, &groups, &problems), objects)?;
    // Scripts count the rows of the table.
    if context.format == Format::Text {
        let of_nodes = problems.insecure_notes().chain(problems.epoll_note()).chain(problems.finalize_note());
        for text in
            of_nodes.chain(placement.iter().flat_map(Placement::notes)).chain(archivers.notes(args.all))
        {
            note(text);
        }
    }
    if nodes.iter().all(|node| node.status.is_err()) {
        return Err(Failure::Unreachable);
    }
    let warnings = archivers.warnings(args.max_age.is_some());
    let is_too_old = args.max_age.is_some() && !warnings.is_empty();
    if is_too_old || context.format == Format::Text {
        for text in warnings {
            note(text);
        }
    }
    if args.all && context.format == Format::Text {
        let replicas = output::table_of_replicas(&nodes, &groups);
        print(&format!("\n{replicas}\n{}", output::table_of_lanes(&nodes)))?;
        for text in problems.instance_notes() {
            note(text);
        }
    }
    if has_outage || is_too_old { Err(Failure::Negative) } else { Ok(()) }
}
