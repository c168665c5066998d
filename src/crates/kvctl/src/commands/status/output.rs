//! The tables and the JSON of `kvctl status`.

use distribkv_client::NodeStatus;
use distribkv_client::wire::v1;
use serde_json::{Value, json};

use super::problems::Problems;
use crate::shared::failure::reason_of;
use crate::shared::groups::Groups;
use crate::shared::table::Table;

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
        "io": problems.io_of(status.node_id), "insecure": problems.insecure_of(status.node_id),
        "keys": groups.built_in_keys(status),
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
