//! Waits until the members serve a created, updated or restored keyspace, and prints its URLs and warnings.

use std::time::{Duration, Instant};

use distribkv_base::size::Size;
use distribkv_client::wire::v1::{KeyspaceInfo, ListKeyspacesRequest, ListKeyspacesResponse};
use serde_json::json;

use super::nodes::{Node, Nodes};
use crate::shared::context::Context;
use crate::shared::failure::Failure;
use crate::shared::print::note;

const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The longest wait for the members to confirm a change. Their answers carry the warnings, and
/// [`Nodes::check`] has removed those that were down before the change.
const CHANGE_WAIT_MAX: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Created,
    Updated,
    /// Without `users`, the keyspace has kept its own.
    Restored {
        keys: u64,
        leases: usize,
        users: Option<usize>,
    },
}

pub async fn report(
    context: &Context,
    nodes: &Nodes,
    keyspace: &KeyspaceInfo,
    outcome: Outcome,
) -> Result<(), Failure> {
    let (name, port) = (&keyspace.name, keyspace.settings.unwrap_or_default().port);
    // The state of the replicas takes longer, and an empty keyspace without a port does not need it.
    let replicas = port.is_some() || outcome != Outcome::Created;
    let answers = settled(nodes, keyspace, replicas, context.timeout.min(CHANGE_WAIT_MAX)).await;
    warn(name, &answers);
    if outcome != Outcome::Updated && answers.iter().any(|(_, listed)| !listed.access_control) {
        note("warning: access control is off, so any client can use every keyspace; see `kvctl auth enable`");
    }
    let urls: Vec<_> = answers
        .iter()
        .filter_map(|(node, listed)| node.url_of(listed.keyspaces.first()?, &listed.domain))
        .collect();
    let mut json = json!({"name": name, "port": port, "urls": urls});
    let (result, counts) = match outcome {
        Outcome::Created => ("created", String::new()),
        Outcome::Updated => ("updated", String::new()),
        Outcome::Restored { keys, leases, users } => {
            (json["keys"], json["leases"], json["users"]) =
                (keys.into(), leases.into(), users.unwrap_or(0).into());
            json["users_kept"] = users.is_none().into();
            let users = users.map_or_else(|| "its present users".into(), |count| format!("{count} users"));
            ("restored", format!(": {keys} keys, {leases} leases, {users}"))
        }
    };
    json["result"] = result.into();
    let access = match (urls.is_empty(), port) {
        (false, _) => format!("endpoints: {}", urls.join(",")),
        (true, Some(port)) => format!("port: {port}"),
        (true, None) => format!("It has no port for etcd clients. kvctl selects it with --keyspace {name}"),
    };
    context.report(&format!("{result} keyspace {name}{counts}\n{access}"), &json)
}

/// The answers of the members, as soon as each has the change and has tried to listen.
async fn settled(
    nodes: &Nodes,
    keyspace: &KeyspaceInfo,
    replicas: bool,
    wait: Duration,
) -> Vec<(Node, ListKeyspacesResponse)> {
    let request = ListKeyspacesRequest { name: keyspace.name.clone(), linearizable: false, replicas };
    let wants_port = keyspace.group != 0 && keyspace.settings.is_some_and(|it| it.port.is_some());
    let has_change = |own: &KeyspaceInfo| {
        let has_tried = own.replica.as_ref().is_some_and(|it| it.port != 0 || !it.port_error.is_empty());
        (own.group, own.settings, has_tried) == (keyspace.group, keyspace.settings, wants_port)
    };
    let until = Instant::now() + wait;
    loop {
        let (mut answers, mut late) = (Vec::new(), Vec::new());
        for (node, listed) in nodes.list(&request).await {
            match listed {
                Ok(listed) if listed.keyspaces.iter().any(has_change) => answers.push((node, listed)),
                _ => late.push(node.id),
            }
        }
        if late.is_empty() || Instant::now() >= until {
            for id in late {
                note(format_args!("warning: node {id} has not confirmed the change yet, and is not listed"));
            }
            return answers;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn warn(name: &str, answers: &[(Node, ListKeyspacesResponse)]) {
    let mut replicas = answers
        .iter()
        .filter_map(|(node, listed)| Some((node.id, listed.keyspaces.first()?.replica.as_ref()?)));
    for (id, replica) in replicas.clone().filter(|(_, it)| !it.port_error.is_empty()) {
        note(format_args!("warning: node {id} does not listen, and keeps trying: {}", replica.port_error));
    }
    if replicas.clone().any(|(_, it)| it.alarm) {
        note(format_args!(
            "warning: the alarm NOSPACE refuses writes until `kvctl --keyspace {name} alarm disarm`"
        ));
    }
    if let Some((_, full)) = replicas.find(|(_, it)| (1..it.bytes).contains(&it.quota_bytes)) {
        note(format_args!(
            "warning: the size of {} exceeds the quota of {}, so writes are refused; raise it with `kvctl \
             keyspace update {name} --quota SIZE`",
            Size(full.bytes),
            Size(full.quota_bytes)
        ));
    }
}
