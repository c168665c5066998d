//! The texts and the JSON of a placement.

use std::collections::BTreeMap;

use distribkv_base::size::Size;
use distribkv_client::wire::v1::placement_move::State;
use distribkv_client::wire::v1::{PlacementMember, PlacementMove, PlacementResponse, PlacementRow, Survival};
use serde_json::{Value, json};

use super::view::rows_of;
use super::zones;
use crate::shared::escape::escape;
use crate::shared::table::{Table, list_of};

/// The most moves, and other pending things, that a line of progress names.
const NAMED_MAX: usize = 3;

/// The shards of one member.
struct Counts {
    replicas: usize,
    planned: usize,
    leads: usize,
}

impl Counts {
    fn of(placement: &PlacementResponse, id: u32) -> Self {
        let rows = || placement.shards.iter();
        Self {
            replicas: rows().filter(|row| lists(row, id)).count(),
            planned: rows().filter(|row| row.planned.contains(&id)).count(),
            leads: rows().filter(|row| row.leader == id).count(),
        }
    }
}

pub fn lists(row: &PlacementRow, member: u32) -> bool {
    row.holders.contains(&member) || row.leaving.contains(&member)
}

pub fn text_of(placement: &PlacementResponse) -> String {
    let tables = [table_of_members(placement), table_of_rows(placement)];
    let mut parts: Vec<_> = tables.into_iter().chain(table_of_moves(placement)).collect();
    parts.extend([summary_of(placement), survival_of(placement, None)]);
    parts.extend(healing_of(placement));
    parts.extend(warnings_of(placement).map(|text| format!("warning: {text}")));
    let pending = pending_of(placement).into_iter().filter(|text| !placement.warnings.contains(text));
    parts.extend(pending.map(|text| format!("Pending: {text}.")));
    parts.join("\n") + "\n"
}

pub fn text_of_dry_run(placement: &PlacementResponse, before: Option<Survival>) -> String {
    let mut parts = Vec::from_iter(placement.placed.then(|| table_of_members(placement)));
    parts.extend(table_of_moves(placement));
    parts.push(format!("dry run, nothing was changed: {}", summary_of(placement)));
    parts.push(survival_of(placement, before));
    parts.join("\n") + "\n"
}

/// `None` for all members.
fn replicas_of(placement: &PlacementResponse) -> Option<u32> {
    placement.settings?.replicas.filter(|count| *count > 0)
}

/// `None` if all members hold all shards.
fn dead_after_ms(placement: &PlacementResponse) -> Option<u64> {
    replicas_of(placement).and(placement.settings?.dead_after_ms)
}

pub fn healing_of(placement: &PlacementResponse) -> Option<String> {
    let seconds = dead_after_ms(placement)? as f64 / 1000.0;
    Some(format!("A holder is replaced after {seconds} s without progress, if others can take its replicas."))
}

pub fn summary_of(placement: &PlacementResponse) -> String {
    let replicas = replicas_of(placement).map_or_else(|| "all".to_owned(), |count| count.to_string());
    let paused = if placement.paused { " paused" } else { "" };
    format!("replicas={replicas} moves={}{paused}", placement.moves.len())
}

/// What the cluster survives after all moves, and what it has survived only `before` a change.
pub fn survival_of(placement: &PlacementResponse, before: Option<Survival>) -> String {
    let after = placement.survival.unwrap_or_default();
    let is_later = before.is_some() || !placement.moves.is_empty();
    let subject = if is_later { "Afterwards the cluster" } else { "The cluster" };
    let mut text = match losses_of(after) {
        Some(losses) => format!("{subject} survives the loss {losses}."),
        None => format!("{subject} needs all its voters."),
    };
    let is_needed = |id| rows_of(placement).any(|row| row.planned.contains(&id));
    let down = ids_of(placement, |member| member.down && is_needed(member.node_id));
    if let Some(outage) = outage_of(placement) {
        text = format!("Some groups have no leader, and {outage}.");
    } else if !down.is_empty() {
        text = format!("{text} The members that are down count as such losses: {}.", list_of(&down));
    }
    let before = before.unwrap_or_default();
    let members = if before.members > after.members { before.members } else { 0 };
    match losses_of(Survival { members, zone: before.zone && !after.zone }) {
        Some(losses) => format!("{text}\nIt is no longer certain to survive the loss {losses}."),
        None => text,
    }
}

/// The cause and the remedy, if a group has no leader and may lack its quorum.
pub fn outage_of(placement: &PlacementResponse) -> Option<String> {
    rows_of(placement).any(|row| may_lack_quorum(placement, row)).then(|| {
        format!(
            "these members are down: {}. If most holders are lost for good, see \
             tuning/recovery/lost-majority.md",
            list_of(&ids_of(placement, |member| member.down))
        )
    })
}

/// The shards without a leader.
pub fn leaderless_of(placement: &PlacementResponse) -> Vec<u32> {
    (0..).zip(&placement.shards).filter(|(_, row)| row.leader == 0).map(|(shard, _)| shard).collect()
}

/// Whether a group has no leader, and perhaps too few running voters. A row does not show which members vote.
fn may_lack_quorum(placement: &PlacementResponse, row: &PlacementRow) -> bool {
    let down = ids_of(placement, |member| member.down && lists(row, member.node_id));
    row.leader == 0 && !down.is_empty() && 2 * down.len() >= row.holders.len()
}

/// The warnings that concern no move.
pub fn warnings_of(placement: &PlacementResponse) -> impl Iterator<Item = String> {
    let of_zones = missing_zones_of(placement).into_iter().chain(zones::warnings_of(placement));
    placement.warnings.iter().map(|text| cell(text)).chain(of_zones)
}

/// A warning if only some members have a zone, for example after a restart without the flag.
fn missing_zones_of(placement: &PlacementResponse) -> Option<String> {
    let without = ids_of(placement, |member| member.zone.is_empty() && !member.down);
    let is_mixed = !without.is_empty() && placement.members.iter().any(|member| !member.zone.is_empty());
    is_mixed.then(|| format!("members without a zone: {}; restart them with --zone", list_of(&without)))
}

fn ids_of(placement: &PlacementResponse, test: impl Fn(&PlacementMember) -> bool) -> Vec<u32> {
    placement.members.iter().filter(|member| test(member)).map(|member| member.node_id).collect()
}

fn losses_of(survival: Survival) -> Option<String> {
    let members =
        (survival.members > 0).then(|| format!("of {}", counted(survival.members as usize, "member")));
    let losses: Vec<_> = members.into_iter().chain(survival.zone.then(|| "of a zone".to_owned())).collect();
    (!losses.is_empty()).then(|| losses.join(", or "))
}

fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// One text for each reason for which moves are blocked or stuck.
pub fn obstacles_of(placement: &PlacementResponse) -> Vec<String> {
    let mut counts = BTreeMap::new();
    for step in placement.moves.iter().filter(|it| matches!(it.state(), State::Blocked | State::Stuck)) {
        *counts.entry((state_of(step), cell(&step.reason))).or_insert(0) += 1;
    }
    let texts = counts.iter();
    texts.map(|((state, reason), count)| format!("{} {state}: {reason}", counted(*count, "move"))).collect()
}

fn pending_of(placement: &PlacementResponse) -> Vec<String> {
    let further = placement.pending.len().saturating_sub(NAMED_MAX);
    let named = placement.pending.iter().take(NAMED_MAX).map(|text| cell(text));
    named.chain((further > 0).then(|| format!("{further} more"))).collect()
}

/// One line with everything that is not done.
pub fn progress_of(placement: &PlacementResponse) -> String {
    let mut parts = Vec::new();
    if let Some(first) = placement.moves.first() {
        parts.push(format!("{} left", counted(placement.moves.len(), "move")));
        if first.state() == State::Planned && !first.reason.is_empty() {
            parts.push(cell(&first.reason));
        }
    }
    let copies = placement.moves.iter().filter(|it| it.state() == State::Running && it.bytes_total > 0);
    for step in copies.take(NAMED_MAX) {
        let (shard, to) = (name_of(step.shard), list_of(&step.destinations));
        parts.push(format!("shard {shard} to member {to}: {}", copy_of(step)));
    }
    parts.extend(obstacles_of(placement));
    parts.extend(pending_of(placement));
    parts.join("; ")
}

fn cell(text: &str) -> String {
    if text.is_empty() { "-".to_owned() } else { escape(text.as_bytes()) }
}

fn name_of(shard: Option<u32>) -> String {
    shard.map_or_else(|| "shared".to_owned(), |shard| shard.to_string())
}

fn state_of(step: &PlacementMove) -> String {
    step.state().as_str_name().to_lowercase()
}

fn copy_of(step: &PlacementMove) -> String {
    match step.state() {
        _ if step.bytes_total == 0 => "-".to_owned(),
        State::Running | State::Stuck => {
            format!("{:#} of {:#}", Size(step.bytes_done), Size(step.bytes_total))
        }
        State::Planned | State::Blocked => Size(step.bytes_total).to_string(),
    }
}

fn table_of_members(placement: &PlacementResponse) -> String {
    let mut table = Table::new(&["ID", "NAME", "ZONE", "STATE", "REPLICAS", "PLANNED", "LEADS"]);
    for member in &placement.members {
        let absence = if member.down { ",down" } else { "" };
        let state = cell(&member.state) + if member.dead { ",dead" } else { absence };
        let mut cells = vec![member.node_id.to_string(), cell(&member.name), cell(&member.zone), state];
        let Counts { replicas, planned, leads } = Counts::of(placement, member.node_id);
        cells.extend([replicas, planned, leads].map(|count| count.to_string()));
        table.row(cells);
    }
    table.render()
}

fn table_of_rows(placement: &PlacementResponse) -> String {
    let mut table = Table::new(&["SHARD", "HOLDERS", "LEAVING", "LEADER", "SIZE"]);
    let shards = (0..).map(Some).zip(&placement.shards);
    for (shard, row) in shards.chain(placement.shared.iter().map(|row| (None, row))) {
        let leader = if row.leader == 0 { "none".to_owned() } else { row.leader.to_string() };
        let size = if row.bytes == 0 { "-".to_owned() } else { Size(row.bytes).to_string() };
        table.row(vec![name_of(shard), list_of(&row.holders), list_of(&row.leaving), leader, size]);
    }
    table.render()
}

fn table_of_moves(placement: &PlacementResponse) -> Option<String> {
    let mut table = Table::new(&["SHARD", "FROM", "TO", "STATE", "PURPOSE", "COPY", "REASON"]);
    for step in &placement.moves {
        let mut cells = vec![name_of(step.shard), list_of(&step.sources), list_of(&step.destinations)];
        cells.extend([state_of(step), cell(&step.purpose), copy_of(step), escape(step.reason.as_bytes())]);
        table.row(cells);
    }
    (!placement.moves.is_empty()).then(|| table.render())
}

fn unless_empty(text: &str) -> Option<&str> {
    (!text.is_empty()).then_some(text)
}

pub fn json_of(placement: &PlacementResponse) -> Value {
    let members = placement.members.iter().map(|it| {
        let Counts { replicas, planned, leads } = Counts::of(placement, it.node_id);
        json!({
            "node": it.node_id, "name": it.name, "zone": unless_empty(&it.zone), "state": it.state,
            "down": it.down, "dead": it.dead, "replicas": replicas, "planned_replicas": planned,
            "leads": leads,
        })
    });
    let row = |(shard, it): (Option<u32>, &PlacementRow)| {
        json!({
            "shard": shard, "holders": it.holders, "leaving": it.leaving, "planned": it.planned,
            "leader": it.leader, "bytes": it.bytes,
        })
    };
    let moves = placement.moves.iter().map(|it| {
        json!({
            "shard": it.shard, "from": it.sources, "to": it.destinations, "state": state_of(it),
            "purpose": unless_empty(&it.purpose), "reason": unless_empty(&it.reason),
            "bytes_done": it.bytes_done, "bytes_total": it.bytes_total,
        })
    });
    json!({
        "placed": placement.placed, "replicas": replicas_of(placement).map_or(json!("all"), Value::from),
        "paused": placement.paused, "settled": placement.settled, "revision": placement.revision,
        "survives": placement.survival.map(json_of_survival), "members": members.collect::<Value>(),
        "shards": (0..).map(Some).zip(&placement.shards).map(row).collect::<Value>(),
        "shared": placement.shared.as_ref().map(|shared| row((None, shared))),
        "moves": moves.collect::<Value>(), "pending": placement.pending,
        "dead_after_ms": dead_after_ms(placement), "warnings": warnings_of(placement).collect::<Value>(),
    })
}

pub fn json_of_change(placement: &PlacementResponse, before: Option<Survival>, is_dry_run: bool) -> Value {
    let mut object = json_of(placement);
    (object["dry_run"], object["survived"]) = (is_dry_run.into(), before.map(json_of_survival).into());
    object
}

fn json_of_survival(survival: Survival) -> Value {
    json!({"members": survival.members, "zone": survival.zone})
}
