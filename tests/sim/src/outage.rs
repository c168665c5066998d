//! An outage of the whole cluster, during which logs are damaged.
//!
//! ```text
//!  a minority stops, and falls behind ─► all lose power ─► damage ─► the nodes restart, the best ones last
//! ```
//!
//! So a node that overlooks its damage forms a quorum with nodes that lack acknowledged writes. The damage
//! stays within the product's promises: the cluster must heal by itself and lose nothing.
//!
//! | nodes | damage | limit |
//! |---|---|---|
//! | one | see `Ruin` | a lost end of the log begins at a batch that a mark covers |
//! | all, or all but one | flipped bits, lost batches | each entry is intact somewhere; a seal follows |

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use distribkv_base::ids::{Index, NodeId, ShardId};
use distribkv_cluster::place::system_group;
use distribkv_env::BLOCK_BYTES;
use distribkv_log::metadata::reach::REACH_NAMES;

use crate::cluster::Cluster;
use crate::disk::Crash;
use crate::executor::WorldHandle;
use crate::lane_image::{BatchImage, EntryId, LaneImage};
use crate::marks::Mark;
use crate::random::Random;

/// Damage to a lane that may cost its replicas their votes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ruin {
    /// A flipped bit in the header of a segment.
    Header,
    /// All segments, or those in use, read as zeros.
    Zeros,
    /// The last two segments have each other's contents.
    Swap,
    /// 2 to 64 blocks are overwritten, also across the header of the next segment.
    Blocks,
    /// The last batches read as zeros.
    Tail,
    /// One file has its contents from the beginning of the outage.
    OlderFile,
}

const RUINS: [Ruin; 8] = [
    Ruin::Header,
    Ruin::Zeros,
    Ruin::Zeros,
    Ruin::Swap,
    Ruin::Blocks,
    Ruin::Tail,
    Ruin::Tail,
    Ruin::OlderFile,
];

/// An outage that has begun.
pub struct Outage {
    /// The nodes in random order: first the minority that has stopped.
    nodes: Vec<NodeId>,
    /// The lanes of the node after that minority, at the beginning.
    older: Vec<LaneImage>,
}

impl Outage {
    /// Stops a minority of the nodes. All nodes must be whole.
    pub fn begin(cluster: &Cluster, random: &mut Random) -> Self {
        let mut nodes = cluster.nodes();
        random.shuffle(&mut nodes);
        nodes[..nodes.len() / 2].iter().for_each(|node| cluster.crash(*node, Crash::Process));
        Self { older: lanes(cluster, nodes[nodes.len() / 2]), nodes }
    }

    /// Cuts the power, damages logs and restarts the nodes. Returns those that may be damaged.
    pub fn complete(self, world: &WorldHandle, cluster: &Cluster, random: &mut Random) -> Vec<NodeId> {
        let Self { nodes, older } = self;
        nodes.iter().for_each(|node| cluster.crash(*node, Crash::Power));
        let middle = nodes.len() / 2;
        let damaged = if random.index(2) == 0 {
            for (lane, older) in lanes(cluster, nodes[middle]).iter().zip(&older) {
                ruined(lane, older, random).inspect(|lane| lane.write(cluster.machine(nodes[middle]).disk()));
            }
            &nodes[middle..=middle]
        } else {
            let damaged = &nodes[random.index(2)..];
            damage_batches(cluster, damaged, random);
            damaged
        };
        damaged.iter().for_each(|node| cluster.expect_damage(*node));
        for (at, node) in nodes.iter().copied().enumerate() {
            let cluster = cluster.clone();
            let delay = Duration::from_millis(random.between(1, if at <= middle { 50 } else { 2000 }));
            world.after(delay, move || {
                if !cluster.is_running(node) {
                    cluster.boot(node);
                }
            });
        }
        damaged.to_vec()
    }
}

/// The lanes of a node.
#[must_use]
pub fn lanes(cluster: &Cluster, node: NodeId) -> Vec<LaneImage> {
    let disk = cluster.machine(node).disk();
    cluster.data_dirs(node).iter().filter_map(|dir| LaneImage::read(disk, dir)).collect()
}

/// The lane with random damage; `None` if no start could detect that damage.
fn ruined(intact: &LaneImage, older: &LaneImage, random: &mut Random) -> Option<LaneImage> {
    let (mut lane, batches) = (intact.clone(), intact.batches());
    let segments = lane.segments(|_| true);
    let ruin = RUINS[random.index(RUINS.len())];
    let marks_lost = [0, 0, 1, 2, 2][random.index(5)];
    for name in &REACH_NAMES[..marks_lost] {
        lane.files.get_mut(*name).into_iter().for_each(|mark| mark.fill(0));
    }
    match ruin {
        Ruin::Header => lane.file(&segments[random.index(segments.len())])[random.index(32)] ^= 1,
        Ruin::Zeros => {
            let is_all = random.index(3) == 0;
            intact
                .segments(|meta| is_all || meta.end.is_none())
                .iter()
                .for_each(|name| lane.file(name).fill(0));
        }
        Ruin::Swap => {
            let [.., one, other] = &segments[..] else { return None };
            copy_bytes(&intact.files[one], lane.file(other));
            copy_bytes(&intact.files[other], lane.file(one));
        }
        Ruin::Blocks => {
            let files = lane.files.iter_mut().filter(|(name, _)| segments.contains(name));
            let blocks: Vec<_> = files.flat_map(|(_, bytes)| bytes.chunks_mut(BLOCK_BYTES)).collect();
            let (first, count, byte) =
                (random.index(blocks.len()), 2 + random.index(63), [0, 0xA5][random.index(2)]);
            blocks.into_iter().skip(first).take(count).for_each(|block| block.fill(byte));
        }
        Ruin::Tail => {
            for batch in batches.iter().rev().take(2 + random.index(6)) {
                lane.file(&batch.file)[batch.bytes.clone()].fill(0);
            }
        }
        Ruin::OlderFile => {
            let name = [batches.last()?.file.as_str(), "manifest-b", REACH_NAMES[0]][random.index(3)];
            copy_bytes(older.files.get(name)?, lane.files.get_mut(name)?);
        }
    }
    let last = lane.batches().last().map(|batch| batch.sequence).unwrap_or_default();
    let lost: Vec<_> = batches.iter().filter(|batch| batch.sequence > last).collect();
    let is_detectable = lost.iter().all(|batch| batch.is_seal) || lost[0].sequence <= lane.covered();
    (is_detectable || matches!(ruin, Ruin::Zeros | Ruin::Swap)).then_some(lane)
}

fn copy_bytes(from: &[u8], to: &mut [u8]) {
    let len = from.len().min(to.len());
    to[..len].copy_from_slice(&from[..len]);
}

/// Damages batches of several nodes, but not the last copy of an entry.
fn damage_batches(cluster: &Cluster, nodes: &[NodeId], random: &mut Random) {
    let mut holders: BTreeMap<EntryId, BTreeSet<NodeId>> = BTreeMap::new();
    let placed = cluster.newest_catalog().filter(|catalog| catalog.placement().is_some());
    // With placement, only the current replica of a voter is a copy.
    let copies = |node, lane: &LaneImage, batch: &BatchImage| {
        let votes = |shard| placed.as_ref().is_none_or(|catalog| catalog.row(shard).wants(node));
        let mut entries = batch.entries.clone();
        entries.retain(|(shard, ..)| votes(*shard) && !lane.marks.hides(*shard, batch.sequence));
        entries
    };
    for node in cluster.nodes() {
        for lane in lanes(cluster, node) {
            for entry in lane.batches().iter().flat_map(|batch| copies(node, &lane, batch)) {
                holders.entry(entry).or_default().insert(node);
            }
        }
    }
    let mut damaged = BTreeSet::new();
    let mut damaged_before: BTreeMap<ShardId, BTreeSet<NodeId>> = BTreeMap::new();
    for node in nodes {
        for mut lane in lanes(cluster, *node) {
            let batches = lane.batches();
            let sealed = batches.iter().rposition(|batch| batch.is_seal).unwrap_or(0);
            for (at, batch) in batches[..sealed].iter().enumerate().rev() {
                let is_at_mark =
                    lane.marks.iter().any(|(_, it)| batch.sequence.0.wrapping_sub(it.last_batch.0) <= 1);
                // Older batches mostly hold entries that a table has replaced.
                let is_drawn = sealed - at <= 40 && random.index(6) == 0;
                let entries = copies(*node, &lane, batch);
                let is_elsewhere = |entry| holders[entry].iter().any(|holder| holder != node);
                if !(is_drawn || is_at_mark) || !entries.iter().all(is_elsewhere) {
                    continue;
                }
                cluster.marks().set_if(Mark::HoleAtMark, is_at_mark);
                for entry in &entries {
                    holders.entry(*entry).or_default().remove(node);
                }
                damaged.insert(*node);
                for group in groups_after_seal(&batches, at) {
                    damaged_before.entry(group).or_default().insert(*node);
                }
                let bytes = &mut lane.file(&batch.file)[batch.bytes.clone()];
                match random.index(2) {
                    0 => bytes.fill(0),
                    _ => bytes[random.index(batch.bytes.len())] ^= 1 << random.index(8),
                }
            }
            lane.write(cluster.machine(*node).disk());
        }
    }
    let is_majority = |nodes: &BTreeSet<NodeId>| nodes.len() > cluster.nodes().len() / 2;
    let mut created = damaged_before.range(ShardId(system_group(cluster.config().shards).0 + 1)..);
    cluster.marks().set_if(Mark::MajorityDamaged, is_majority(&damaged));
    cluster.marks().set_if(Mark::DamageBeforeNewGroup, created.any(|(_, nodes)| is_majority(nodes)));
}

/// The groups whose first entry and all other records follow the first seal after the batch at `hole`.
fn groups_after_seal(batches: &[BatchImage], hole: usize) -> Vec<ShardId> {
    let Some(distance) = batches[hole + 1..].iter().position(|batch| batch.is_seal) else {
        return Vec::new();
    };
    let (before, after) = batches.split_at(hole + distance + 2);
    let first_entries =
        after.iter().flat_map(|batch| &batch.entries).filter(|(_, index, _)| *index == Index(1));
    let is_new = |group: &ShardId| before.iter().all(|batch| !batch.groups.contains(group));
    first_entries.map(|(group, ..)| *group).filter(is_new).collect()
}
