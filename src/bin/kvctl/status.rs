//! `kvctl status`.

use std::time::{Duration, Instant};

use distribkv_client::{Error, NodeStatus};

use crate::archivers::Archivers;
use crate::args::Format;
use crate::failure::Failure;
use crate::groups::Groups;
use crate::keyspaces::Admin;
use crate::output::{self, note, print, print_json};
use crate::problems::Problems;

/// The time for which `status` asks again while a leader or a client URL is missing, and its pause between
/// two rounds.
const ELECTION_WAIT_MAX: Duration = Duration::from_secs(2);
const STATUS_INTERVAL: Duration = Duration::from_millis(200);

/// The level of detail of a status in text format. In JSON it always contains everything.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Detail {
    Nodes,
    Everything,
}

/// Requests the status of every node. The client first asks the endpoints, then one of them for the
/// routing table, and then the other nodes in it. Two of these steps may have to wait for unresponsive
/// nodes, so each gets less than half of the timeout.
/// Fails if no node answers and one of them denies access.
pub async fn nodes(admin: &Admin) -> Result<Vec<NodeStatus>, Failure> {
    let nodes = admin.clerk.with_timeout(admin.timeout * 2 / 5).status().await;
    let mut errors = nodes.iter().filter_map(|node| node.status.as_ref().err());
    match errors.find(|error| matches!(error, Error::ChangeRequest { .. })) {
        Some(denied) if nodes.iter().all(|node| node.status.is_err()) => Err(denied.clone().into()),
        _ => Ok(nodes),
    }
}

/// Whether a node was asked at a port that serves only peers. The routing table has that address until a
/// founder has published its client URLs.
async fn has_dialed_peer_port(admin: &Admin, nodes: &[NodeStatus]) -> bool {
    let (answered, failed): (Vec<_>, Vec<_>) = nodes.iter().partition(|node| node.status.is_ok());
    if failed.is_empty() {
        return false;
    }
    let Some(first) = answered.first() else { return false };
    let client = admin.clerk.with_timeout(admin.timeout / 10).keyspaces();
    let Ok(list) = client.members_at(&first.address).await else { return false };
    let has_failed =
        |urls: &[String]| urls.iter().any(|url| failed.iter().any(|node| url.ends_with(&node.address)));
    list.members.iter().any(|member| has_failed(&member.peer_urls) && !has_failed(&member.client_urls))
}

/// Prints the status of every node. Unreachable nodes are an error only if no node answers. The result is
/// negative if a missing leader or port outlasts an ordinary election.
pub async fn status(admin: &Admin, detail: Detail) -> Result<(), Failure> {
    let until = Instant::now() + ELECTION_WAIT_MAX.min(admin.timeout / 5);
    let (nodes, problems) = loop {
        let nodes = nodes(admin).await?;
        let problems = Problems::read(&admin.clerk, &nodes).await;
        let may_improve = problems.has_outage() || has_dialed_peer_port(admin, &nodes).await;
        if !may_improve || Instant::now() + STATUS_INTERVAL >= until {
            break (nodes, problems);
        }
        tokio::time::sleep(STATUS_INTERVAL).await;
    };
    let groups = Groups::read(&admin.clerk, &nodes).await;
    let archivers = Archivers::read(admin, &nodes).await;
    match admin.format {
        Format::Json => {
            for node in &nodes {
                let mut object = output::json_of_status(node, &groups, &problems);
                archivers.add_to(&mut object, node);
                print_json(&object)?;
            }
        }
        Format::Text => print(&output::table_of_nodes(&nodes, &groups, &problems))?,
    }
    // Scripts count the rows of the table.
    if admin.format == Format::Text {
        let of_nodes = problems.epoll_note().into_iter().chain(problems.finalize_note());
        for text in of_nodes.chain(archivers.notes(detail == Detail::Everything)) {
            note(text);
        }
    }
    if nodes.iter().all(|node| node.status.is_err()) {
        return Err(Failure::Unreachable);
    }
    if detail == Detail::Everything && admin.format == Format::Text {
        let replicas = output::table_of_replicas(&nodes, &groups);
        print(&format!("\n{replicas}\n{}", output::table_of_lanes(&nodes)))?;
        for text in problems.instance_notes() {
            note(text);
        }
    }
    if problems.has_outage() { Err(Failure::Negative) } else { Ok(()) }
}
