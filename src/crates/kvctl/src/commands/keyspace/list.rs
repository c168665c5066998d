//! `kvctl keyspace list`: combines the catalog with the state that each member reports.

use std::time::Duration;

use distribkv_archive::stage::Mirrored;
use distribkv_base::keyspace::DEFAULT_NAME;
use distribkv_base::size::Size;
use distribkv_client::wire::v1::keyspace_retention::Kept;
use distribkv_client::wire::v1::{
    KeyspaceInfo, KeyspaceReplica, ListKeyspacesRequest, ListKeyspacesResponse, ListRateLimitsResponse,
};
use distribkv_client::{Clerk, Error};
use serde::Serialize;
use serde_json::json;

use super::certificates::Names;
use super::limits::text_of_limits;
use super::nodes::{Node, Nodes};
use crate::shared::catalog::explain_call;
use crate::shared::context::Context;
use crate::shared::failure::{Failure, reason_of};
use crate::shared::print::{Format, note, print, print_json};
use crate::shared::table::Table;

/// The longest wait for a quorum.
const QUORUM_WAIT_MAX: Duration = Duration::from_secs(3);
const TITLES: [&str; 10] =
    ["NAME", "STATE", "PORT", "LEADER", "KEYS", "SIZE", "QUOTA", "RETENTION", "PROBLEMS", "LIMITS"];

type Answers = [(Node, ListKeyspacesResponse)];

/// The fields are those of the JSON output. `None`: there is none, or no node has reported it.
#[derive(Default, Serialize)]
struct Row {
    name: String,
    state: String,
    port: Option<u32>,
    urls: Vec<String>,
    leader: Option<u32>,
    revision: Option<u64>,
    keys: Option<u64>,
    bytes: Option<u64>,
    quota_bytes: Option<u64>,
    retention: Option<String>,
    calls_per_second: Option<u64>,
    bytes_per_second: Option<u64>,
    weight: Option<u32>,
    alarm: bool,
    port_errors: Vec<String>,
    shared_certificates: Option<Vec<String>>,
}

pub async fn list(context: &Context) -> Result<(), Failure> {
    let nodes = Nodes::discover(context).await?;
    let clerk = context.clerk.with_timeout(QUORUM_WAIT_MAX.min(context.timeout / 2));
    let current =
        clerk.keyspaces().list(ListKeyspacesRequest { linearizable: true, ..Default::default() }).await;
    if let Err(denied @ Error::ChangeRequest { .. }) = current {
        return Err(denied.into());
    }
    let names = if current.is_ok() { Names::read(&context.clerk).await } else { None };
    let mirrored = if current.is_ok() { Mirrored::read(&clerk.mirror_calls()).await } else { None };
    if let Some(names) = &names {
        names.warn(None);
    }
    let mut answers = Vec::new();
    for (node, listed) in nodes.list(&ListKeyspacesRequest { replicas: true, ..Default::default() }).await {
        match listed {
            Ok(listed) => answers.push((node, listed)),
            Err(error) => note(format_args!("node {} did not report: {}", node.id, reason_of(&error))),
        }
    }
    let catalog = match (current, answers.first()) {
        (Err(_), Some((node, listed))) => {
            note(format_args!(
                "no quorum answers: this list is that of node {}, and may be outdated",
                node.id
            ));
            listed.clone()
        }
        (current, _) => current.map_err(explain_call)?,
    };
    let mut default = Row { name: DEFAULT_NAME.into(), state: "serving".into(), ..Row::default() };
    if let Some(mirrored) = mirrored {
        default.state = if mirrored.is_fenced { "fenced" } else { "mirror" }.into();
    }
    if let Some(replica) = default_replica(&clerk, &answers).await {
        default.measure(&replica);
    }
    let limits = nodes.rate_limits(Some(catalog.node_id)).await;
    let created = catalog.keyspaces.into_iter().map(|it| Row::of(it, &answers, &limits));
    let rows = [default].into_iter().chain(created);
    let mut rows =
        rows.map(|row| Row { shared_certificates: names.as_ref().map(|it| it.shared_by(&row.name)), ..row });
    if context.format == Format::Json {
        return rows.try_for_each(|row| print_json(&json!(row)));
    }
    // Without a rate limit, the table ends with the problems, as scripts for earlier versions expect.
    let columns = TITLES.len() - usize::from(limits.keyspaces.is_empty());
    let mut table = Table::new(&TITLES[..columns]);
    for row in rows {
        table.row(row.into_cells()[..columns].to_vec());
    }
    if !catalog.domain.is_empty() {
        note(format_args!("keyspace-domain={}", catalog.domain));
    }
    print(&table.render())
}

/// The state of the keyspace `etcd`, which is not in the catalog.
async fn default_replica(clerk: &Clerk, answers: &Answers) -> Option<KeyspaceReplica> {
    let status = clerk.keyspace().status().await.ok()?;
    let (node, _) = answers.iter().max_by_key(|(node, _)| u64::from(node.id) == status.leader)?;
    let groups = clerk.groups(&node.address).await.ok()?;
    let replica = groups.into_iter().find(|group| group.name == DEFAULT_NAME)?.replica?;
    Some(KeyspaceReplica {
        leader: replica.leader,
        revision: replica.revision,
        keys: replica.keys,
        bytes: status.db_size_in_use.unsigned_abs(),
        quota_bytes: status.db_size_quota.unsigned_abs(),
        alarm: status.errors.iter().any(|error| error.contains("alarm:")),
        ..Default::default()
    })
}

impl Row {
    fn of(keyspace: KeyspaceInfo, answers: &Answers, limits: &ListRateLimitsResponse) -> Self {
        let limits = limits.keyspaces.get(&keyspace.name).copied().unwrap_or_default();
        let settings = keyspace.settings.unwrap_or_default();
        let mut row = Self {
            name: keyspace.name,
            state: keyspace.state,
            port: settings.port,
            quota_bytes: settings.quota_bytes,
            retention: settings.retention.and_then(|it| it.kept).map(text_of_retention),
            calls_per_second: limits.calls_per_second,
            bytes_per_second: limits.bytes_per_second,
            weight: limits.weight,
            ..Self::default()
        };
        let mut replicas = Vec::new();
        for (node, listed) in answers {
            let own = listed.keyspaces.iter().find(|it| (it.id, it.group) == (keyspace.id, keyspace.group));
            let Some(own @ KeyspaceInfo { replica: Some(replica), .. }) = own else { continue };
            row.urls.extend(node.url_of(own, &listed.domain));
            if !replica.port_error.is_empty() {
                row.port_errors.push(format!("node {}: {}", node.id, replica.port_error));
            }
            replicas.push((node.id, replica, &own.state));
        }
        if let Some(&(_, newest, state)) =
            replicas.iter().max_by_key(|(id, it, _)| (it.revision, it.leader == *id, it.leader))
        {
            row.measure(newest);
            // The catalog does not know these states.
            if ["mirror", "fenced"].contains(&state.as_str()) {
                row.state.clone_from(state);
            }
        }
        row
    }

    fn measure(&mut self, replica: &KeyspaceReplica) {
        self.leader = Some(replica.leader).filter(|id| *id != 0);
        self.revision = Some(replica.revision);
        self.keys = Some(replica.keys);
        self.bytes = Some(replica.bytes);
        self.quota_bytes = self.quota_bytes.or(Some(replica.quota_bytes).filter(|bytes| *bytes != 0));
        self.alarm = replica.alarm;
    }

    fn into_cells(self) -> Vec<String> {
        let own =
            [(self.keys.is_some() && self.leader.is_none(), "no leader"), (self.alarm, "alarm NOSPACE")];
        let own = own.into_iter().filter(|(holds, _)| *holds).map(|(_, text)| text.to_owned());
        let problems = Vec::from_iter(own.chain(self.port_errors)).join("; ");
        let cells = [
            Some(self.name),
            Some(self.state),
            self.port.map(|port| port.to_string()),
            self.leader.map(|id| id.to_string()),
            self.keys.map(|keys| keys.to_string()),
            self.bytes.map(|bytes| Size(bytes).to_string()),
            self.quota_bytes.map(|bytes| Size(bytes).to_string()),
            Some(self.retention.unwrap_or_else(|| "default".into())),
            Some(problems).filter(|text| !text.is_empty()),
            text_of_limits(self.calls_per_second, self.bytes_per_second, self.weight),
        ];
        cells.map(|cell| cell.unwrap_or_else(|| "-".into())).into()
    }
}

fn text_of_retention(kept: Kept) -> String {
    match kept {
        Kept::PeriodMs(0) => "all".into(),
        Kept::PeriodMs(millis) if millis % 3_600_000 == 0 => format!("{}h", millis / 3_600_000),
        Kept::PeriodMs(millis) if millis % 60_000 == 0 => format!("{}m", millis / 60_000),
        Kept::PeriodMs(millis) => format!("{:?}", Duration::from_millis(millis)),
        Kept::Revisions(count) => format!("{count} revisions"),
    }
}
