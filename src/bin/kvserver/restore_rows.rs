//! `kvserver restore --replicas` and `--zones`: which shards each restored node holds.

use std::collections::BTreeMap;

use distribkv::host::restore::holds;
use distribkv::host::start::settings::Sources;
use distribkv_base::ids::{NodeId, ShardId};
use distribkv_cluster::config::{CLUSTER_NODES_MAX, Settings, ZONE_BYTES_MAX, is_valid_zone};
use distribkv_cluster::members::placement::FirstRows;

use crate::args::RestoreArgs;
use crate::event::Event;
use crate::output;

/// `None`: every node holds every shard.
pub fn first_rows(
    args: &RestoreArgs,
    sources: &Sources,
    settings: &Settings,
) -> Result<Option<FirstRows>, String> {
    let nodes = settings.cluster.peers.len();
    match args.replicas {
        None if nodes > CLUSTER_NODES_MAX => Err(format!(
            "at most {CLUSTER_NODES_MAX} nodes can hold all shards, and the settings name {nodes}: add \
             --replicas 3"
        )),
        None => Ok(None),
        Some(replicas) if replicas.count() > Some(nodes) => {
            Err(format!("--replicas {replicas} needs {replicas} nodes, and the settings name {nodes}"))
        }
        Some(replicas) => {
            let zones = zones_by_id(&args.zones, sources, settings)?;
            Ok(Some(FirstRows::new(&settings.cluster, replicas, &zones)))
        }
    }
}

/// Checks the zones, and puts them in the order of the nodes' ids.
fn zones_by_id(given: &[String], sources: &Sources, settings: &Settings) -> Result<Vec<String>, String> {
    let nodes = settings.cluster.peers.len();
    if given.is_empty() {
        return Ok(Vec::new());
    }
    if given.len() != nodes {
        return Err(format!(
            "--zones has {} entries, and the settings name {nodes} nodes: give one for each",
            given.len()
        ));
    }
    if let Some(zone) = given.iter().find(|zone| zone.is_empty() || !is_valid_zone(zone)) {
        return Err(format!(
            "--zones has {zone:?}: use 1 to {ZONE_BYTES_MAX} ASCII letters, digits, `-`, `_` and `.`"
        ));
    }
    // The ids of `--initial-cluster` follow the sorted names. `--peers` has no names, and keeps its order.
    let (names, mut order) = (sources.founder_names(), Vec::from_iter(0..nodes));
    order.sort_by_key(|at| names.get(*at));
    let zones: Vec<_> = order.into_iter().map(|at| given[at].clone()).collect();
    let (listed, own) = (&zones[settings.node.id as usize - 1], &settings.node.zone);
    if !own.is_empty() && own != listed {
        return Err(format!("--zones has {listed} for this node, but its --zone is {own}"));
    }
    Ok(zones)
}

/// The native shards of the restored node.
pub fn held_shards(settings: &Settings, rows: Option<&FirstRows>) -> impl Iterator<Item = ShardId> {
    (0..settings.cluster.shards).map(ShardId).filter(move |shard| holds(settings, rows, *shard))
}

/// Counts the nodes of each zone, so that a mistyped one shows on the first host.
fn print_zones(settings: &Settings, rows: &FirstRows) {
    let mut counts = BTreeMap::<&str, u32>::new();
    for id in 1..=settings.cluster.peers.len() as u32 {
        if let Some(site) = rows.placement().site(NodeId(id)).filter(|site| !site.zone.is_empty()) {
            *counts.entry(&site.zone).or_default() += 1;
        }
    }
    if !counts.is_empty() {
        let zones: Vec<_> = counts.iter().map(|(zone, count)| format!("{count} in {zone}")).collect();
        let text = format!("kvserver restore: nodes in each zone: {}", zones.join(", "));
        output::stdout().last_line(Event::info("zones", &text));
    }
}

/// Prints the zones, the shards of the node, and a note if its settings lack the zone of the rows.
pub fn print(settings: &Settings, rows: &FirstRows) {
    print_zones(settings, rows);
    let (id, shards) = (settings.node.id, settings.cluster.shards);
    let held: Vec<_> = held_shards(settings, Some(rows)).map(|shard| shard.to_string()).collect();
    let list = if held.is_empty() { String::new() } else { format!(": {}", held.join(", ")) };
    let text = format!("kvserver restore: node {id} holds {} of {shards} shards{list}", held.len());
    output::stdout().last_line(Event::info("held_shards", &text).with("shards", held.len() as u64));
    let note = match rows.placement().site(NodeId(id)).map_or("", |site| &site.zone) {
        zone if zone == settings.node.zone => return,
        "" => "this node has a zone, but --zones is missing, so shards may move after the start".into(),
        zone => format!("start this node with --zone {zone}"),
    };
    output::stderr().last_line(Event::warn("zone", &format!("kvserver restore: note: {note}")));
}
