//! Formats results as text for people and pipes, or as one JSON object per line.
//!
//! Invariant: `get` writes exactly the bytes of the value, unless standard output is a terminal.

use std::io::{self, IsTerminal as _, Write as _};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use distribkv_client::wire::health::health_check_response::ServingStatus;
use distribkv_client::wire::v1;
use distribkv_client::{Cause, Error, NodeHealth, NodeSnapshot, NodeStatus};
use distribkv_env::journal::{Priority, is_journal};
use serde_json::{Map, Value, json};

use crate::args::Format;
use crate::failure::Failure;
use crate::groups::Groups;
use crate::problems::Problems;
use crate::tables::Table;

pub fn print(text: &str) -> Result<(), Failure> {
    print_bytes(text.as_bytes())
}

pub fn print_json(value: &Value) -> Result<(), Failure> {
    print(&format!("{value}\n"))
}

impl Format {
    /// Prints a result in this format.
    pub fn print(self, text: impl FnOnce() -> String, json: impl FnOnce() -> Value) -> Result<(), Failure> {
        match self {
            Self::Text => print(&text()),
            Self::Json => print_json(&json()),
        }
    }

    /// Prints the result of a change. If that fails, the exit status still reflects the change.
    pub fn report(
        self,
        result: Result<(), Failure>,
        text: impl FnOnce() -> String,
        json: impl FnOnce() -> Value,
    ) -> Result<(), Failure> {
        let printed = self.print(text, json).map_err(Failure::after_change);
        result.and(printed)
    }
}

/// Prints a value without escapes, with a newline only on a terminal.
pub fn print_value(value: &[u8]) -> Result<(), Failure> {
    print_bytes(value)?;
    if io::stdout().is_terminal() { print("\n") } else { Ok(()) }
}

/// Flushes after each write, so that the reader of a pipe gets the bytes immediately.
fn print_bytes(bytes: &[u8]) -> Result<(), Failure> {
    let mut out = io::stdout().lock();
    out.write_all(bytes).and_then(|()| out.flush()).map_err(Failure::Write)
}

/// Prints a line with the program's name on standard error.
pub fn note(text: impl std::fmt::Display) {
    note_with(Priority::Info, text);
}

/// Like [`note`], with this priority if standard error is systemd's journal.
pub fn note_with(priority: Priority, text: impl std::fmt::Display) {
    let line = format!("kvctl: {text}\n");
    print_to_stderr(&if is_journal(io::stderr()) { priority.prefix_lines(&line) } else { line });
}

/// Ignores a failure: it cannot be reported, and must change neither the command nor its exit status.
pub fn print_to_stderr(text: &str) {
    let _ = io::stderr().write_all(text.as_bytes());
}

/// Adds bytes to an object: as text if they are valid UTF-8, otherwise as base64, with `_base64` appended to
/// the name.
pub fn put_bytes(object: &mut Map<String, Value>, name: &str, bytes: &[u8]) {
    match std::str::from_utf8(bytes) {
        Ok(text) => object.insert(name.to_owned(), text.into()),
        Err(_) => object.insert(format!("{name}_base64"), BASE64_STANDARD.encode(bytes).into()),
    };
}

/// An object with only a key.
pub fn json_of_key(key: &[u8]) -> Map<String, Value> {
    let mut object = Map::new();
    put_bytes(&mut object, "key", key);
    object
}

/// A key with its value, revisions and version.
pub fn json_of_kv(kv: &v1::KeyValue) -> Value {
    let mut object = json_of_key(&kv.key);
    put_bytes(&mut object, "value", &kv.value);
    object.insert("create_revision".into(), kv.create_revision.into());
    object.insert("mod_revision".into(), kv.mod_revision.into());
    object.insert("version".into(), kv.version.into());
    object.into()
}

/// A key with its revisions and version, for `scan --keys-only`.
pub fn json_of_kv_without_value(kv: &v1::KeyValue) -> Value {
    let mut value = json_of_kv(kv);
    if let Some(object) = value.as_object_mut() {
        object.remove("value");
    }
    value
}

/// See [`json_of_kv`]; null if there is no key.
pub fn json_of_optional(kv: Option<&v1::KeyValue>) -> Value {
    kv.map_or(Value::Null, json_of_kv)
}

pub fn revision_of(header: Option<&v1::ResponseHeader>) -> u64 {
    header.map_or(0, |header| header.revision)
}

/// The name of a health status in the gRPC health protocol.
pub fn name_of(status: ServingStatus) -> &'static str {
    status.as_str_name()
}

pub fn text_of_health(node: &NodeHealth) -> String {
    match &node.health {
        Ok(status) => format!("{}  {}\n", node.address, name_of(*status)),
        Err(error) => format!("{}  UNREACHABLE  {}\n", node.address, reason_of(error)),
    }
}

pub fn json_of_health(node: &NodeHealth) -> Value {
    match &node.health {
        Ok(status) => json!({"address": node.address, "status": name_of(*status)}),
        Err(error) => json!({"address": node.address, "status": "UNREACHABLE", "error": reason_of(error)}),
    }
}

/// Formats whether one node has written its tables.
pub fn text_of_snapshot(node: &NodeSnapshot) -> String {
    match &node.outcome {
        Ok(()) => format!("{}  ok\n", node.address),
        Err(error) => format!("{}  failed  {}\n", node.address, reason_of(error)),
    }
}

/// See [`text_of_snapshot`].
pub fn json_of_snapshot(node: &NodeSnapshot) -> Value {
    match &node.outcome {
        Ok(()) => json!({"address": node.address, "durable": true}),
        Err(error) => json!({"address": node.address, "durable": false, "error": reason_of(error)}),
    }
}

/// The reason of an error without the address of the node, which the output already contains.
pub fn reason_of(error: &Error) -> String {
    let Some(last) = error.last() else { return error.to_string() };
    let cause = match last.cause {
        Cause::Refused(reason) => reason.to_string(),
        Cause::Unreached => "no connection".to_owned(),
        Cause::Unanswered => "no answer".to_owned(),
    };
    if last.detail.is_empty() { cause } else { format!("{cause}: {}", last.detail) }
}

/// The routing table.
pub fn table_of_shards(response: &v1::ShardsResponse) -> String {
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
pub fn json_of_shards(response: &v1::ShardsResponse) -> Value {
    let shards = response.shards.iter().map(|shard| {
        json!({
            "shard": shard.shard, "first_slot": shard.first_slot, "last_slot": shard.last_slot,
            "leader": shard.leader, "voters": shard.voters, "learners": shard.learners,
        })
    });
    let nodes = response.nodes.iter().map(|node| json!({"node": node.node_id, "address": node.address}));
    json!({"shards": shards.collect::<Vec<_>>(), "nodes": nodes.collect::<Vec<_>>()})
}

pub fn table_of_nodes(nodes: &[NodeStatus], groups: &Groups, problems: &Problems) -> String {
    let titles = ["NODE", "ADDRESS", "VERSION", "UPTIME", "LEADS", "REPLICAS", "LANES", "KEYS", "STATE"];
    let mut table = Table::new(&titles);
    for node in nodes {
        let id = node.node.map_or_else(|| "?".to_owned(), |id| id.to_string());
        let mut cells = vec![id, node.address.clone()];
        match &node.status {
            Ok(status) => cells.extend(cells_of_status(status, groups, &problems.of(status, groups))),
            Err(error) => {
                cells.extend(std::iter::repeat_n("-".to_owned(), 6));
                cells.push(format!("unreachable: {}", reason_of(error)));
            }
        }
        table.row(cells);
    }
    table.render()
}

/// The cells after node and address.
fn cells_of_status(status: &v1::StatusResponse, groups: &Groups, problems: &[String]) -> [String; 7] {
    let leads = status.replicas.iter().filter(|r| r.role() == v1::replica_status::Role::Leader);
    [
        status.version.clone(),
        text_of_uptime(status.uptime_ms),
        leads.count().to_string(),
        status.replicas.len().to_string(),
        status.lanes.len().to_string(),
        groups
            .built_in_keys(status)
            .saturating_add(groups.created_keys(status.node_id).unwrap_or(0))
            .to_string(),
        if problems.is_empty() { "ok".to_owned() } else { problems.join(", ") },
    ]
}

/// The replicas of all nodes that answered.
pub fn table_of_replicas(nodes: &[NodeStatus], groups: &Groups) -> String {
    let mut table = Table::new(&[
        "SHARD", "NODE", "ROLE", "LEADER", "TERM", "LAST", "COMMIT", "APPLIED", "SNAPSHOT", "REVISION",
        "KEYS", "BYTES", "LANE", "DIGEST", "FETCHED",
    ]);
    let answered = nodes.iter().filter_map(|node| node.status.as_ref().ok());
    let mut replicas = Vec::new();
    for status in answered {
        let node = status.node_id;
        replicas.extend(status.replicas.iter().map(|r| (r.shard.to_string(), node, r)));
        replicas.extend(groups.of(node).map(|(name, r)| (name.to_owned(), node, r)));
    }
    replicas.sort_by_key(|(_, node, r)| (r.shard, *node));
    for (shard, node, r) in replicas {
        let mut cells = vec![shard, node.to_string(), role_of(r), r.leader.to_string()];
        let numbers = [r.term, r.last_index, r.commit_index, r.applied_index, r.snapshot_index];
        cells.extend(numbers.iter().chain(&[r.revision, r.keys, r.bytes]).map(u64::to_string));
        cells.push(r.lane.to_string());
        cells.push(format!("{:016x}", r.state_digest));
        cells.push(match r.fetch_bytes_total {
            0 => "-".to_owned(),
            total => format!("{}/{total}", r.fetch_bytes_done),
        });
        table.row(cells);
    }
    table.render()
}

/// The lanes of all nodes that answered.
pub fn table_of_lanes(nodes: &[NodeStatus]) -> String {
    let titles = [
        "NODE",
        "LANE",
        "CORE",
        "LOG BYTES",
        "SEGMENTS",
        "LAST WRITE",
        "OLDEST PENDING",
        "DAMAGED",
        "REPAIRED",
    ];
    let mut table = Table::new(&titles);
    for status in nodes.iter().filter_map(|node| node.status.as_ref().ok()) {
        for lane in &status.lanes {
            table.row(vec![
                status.node_id.to_string(),
                lane.lane.to_string(),
                lane.core.to_string(),
                lane.log_bytes.to_string(),
                lane.segments.to_string(),
                format!("{} us", lane.last_write_us),
                format!("{} us", lane.oldest_pending_us),
                lane.damaged_total.to_string(),
                lane.repaired_total.to_string(),
            ]);
        }
    }
    table.render()
}

/// The complete status of a node as a JSON object, without its stages.
pub fn json_of_status(node: &NodeStatus, groups: &Groups, problems: &Problems) -> Value {
    let id = node.node.map(|id| id.0);
    let status = match &node.status {
        Ok(status) => status,
        Err(error) => {
            let reason = reason_of(error);
            return json!({"node": id, "address": node.address, "reachable": false, "error": reason});
        }
    };
    json!({
        "node": id, "address": node.address, "reachable": true, "version": status.version,
        "profile": status.profile, "cluster_id": format!("{:016x}", status.cluster_id),
        "instance": problems.instance_of(status.node_id), "finalized": problems.is_finalized(status.node_id),
        "uptime_ms": status.uptime_ms, "problems": problems.of(status, groups),
        "io": problems.io_of(status.node_id), "keys": groups.built_in_keys(status),
        "keyspace_keys": groups.created_keys(status.node_id),
        "replicas": status.replicas.iter().map(json_of_replica).collect::<Vec<_>>(),
        "groups": groups.of(status.node_id).map(|(name, r)| (name, json_of_replica(r))).collect::<Value>(),
        "lanes": status.lanes.iter().map(json_of_lane).collect::<Vec<_>>(),
    })
}

/// The digest is a string, because JSON numbers have only 53 bits.
fn json_of_replica(r: &v1::ReplicaStatus) -> Value {
    json!({
        "shard": r.shard, "role": role_of(r), "leader": r.leader, "term": r.term, "last_index": r.last_index,
        "commit_index": r.commit_index, "applied_index": r.applied_index, "snapshot_index": r.snapshot_index,
        "revision": r.revision, "keys": r.keys, "bytes": r.bytes, "lane": r.lane,
        "state_digest": format!("{:016x}", r.state_digest),
        "fetch_bytes_done": r.fetch_bytes_done, "fetch_bytes_total": r.fetch_bytes_total,
    })
}

fn json_of_lane(lane: &v1::LaneStatus) -> Value {
    json!({
        "lane": lane.lane, "core": lane.core, "log_bytes": lane.log_bytes, "segments": lane.segments,
        "last_write_us": lane.last_write_us, "oldest_pending_us": lane.oldest_pending_us,
        "poisoned": lane.poisoned, "disk_full": lane.disk_full,
        "damaged_total": lane.damaged_total, "repaired_total": lane.repaired_total,
    })
}

/// The role in lower case.
fn role_of(replica: &v1::ReplicaStatus) -> String {
    replica.role().as_str_name().to_lowercase()
}

/// Ids separated by commas, or "-".
fn list_of(ids: &[u32]) -> String {
    if ids.is_empty() {
        return "-".to_owned();
    }
    ids.iter().map(u32::to_string).collect::<Vec<_>>().join(",")
}

/// Formats a duration in its two largest units.
pub fn text_of_uptime(millis: u64) -> String {
    let seconds = millis / 1000;
    let (days, hours, minutes) = (seconds / 86_400, seconds / 3600 % 24, seconds / 60 % 60);
    match (days, hours, minutes) {
        (0, 0, 0) => format!("{seconds}s"),
        (0, 0, _) => format!("{minutes}m{:02}s", seconds % 60),
        (0, _, _) => format!("{hours}h{minutes:02}m"),
        (_, _, _) => format!("{days}d{hours:02}h"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_in_json_are_text_or_base64() {
        assert_eq!(Value::from(json_of_key(b"k")), json!({"key": "k"}));
        assert_eq!(Value::from(json_of_key(b"\xff")), json!({"key_base64": "/w=="}));
    }

    #[test]
    fn the_progress_of_a_fetched_table_is_shown() {
        let idle = v1::ReplicaStatus { leader: 1, ..v1::ReplicaStatus::default() };
        let fetching = v1::ReplicaStatus { fetch_bytes_done: 3 << 40, fetch_bytes_total: 4 << 40, ..idle };
        let output = |replicas| {
            let status = v1::StatusResponse { replicas, ..v1::StatusResponse::default() };
            let node = NodeStatus { node: None, address: "a:1".into(), status: Ok(status) };
            let (groups, problems) = (Groups::default(), Problems::default());
            let json = json_of_status(&node, &groups, &problems)["replicas"][0].clone();
            let facts = [&json["fetch_bytes_done"], &json["fetch_bytes_total"]].map(Value::as_u64);
            (
                table_of_nodes(std::slice::from_ref(&node), &groups, &problems),
                table_of_replicas(&[node], &groups),
                facts,
            )
        };
        let (nodes, replicas, facts) = output(vec![fetching]);
        assert!(nodes.contains("1 tables fetched to 75 %"), "{nodes}");
        assert!(replicas.contains("FETCHED\n") && replicas.contains("  3298534883328/4398046511104\n"));
        assert_eq!(facts, [Some(3 << 40), Some(4 << 40)]);
        let (nodes, replicas, facts) = output(vec![idle]);
        assert!(nodes.ends_with("ok\n") && replicas.ends_with("  -\n"), "{nodes}{replicas}");
        assert_eq!(facts, [Some(0), Some(0)]);
    }

    #[test]
    fn uptimes_have_two_units() {
        let texts = [59_999, 60_000, 3_600_000, 90_000_000].map(text_of_uptime);
        assert_eq!(texts, ["59s", "1m00s", "1h00m", "1d01h"]);
    }
}
