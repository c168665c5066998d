//! The routing table: the shards, their slots and their leaders, as `Cluster.Shards` returns them.
//!
//! Invariants: every slot belongs to a shard. A leader that is not among the nodes of the table counts as
//! unknown. An invalid table is rejected, and the previous one stays in use.

use distribkv_base::slot::{SLOTS, slot_of};
use distribkv_client::wire::v1::ShardsResponse;

/// Maximum number of shards in a table.
const ROUTING_SHARDS_MAX: usize = SLOTS as usize;
/// Maximum number of nodes in a table.
const ROUTING_NODES_MAX: usize = 1024;

/// A node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// Its id; 0 if unknown, as for a target without routing.
    pub id: u32,
    /// The address to dial.
    pub address: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Routing {
    pub nodes: Vec<Node>,
    /// For each slot the index of its shard in `leaders`.
    slots: Vec<u16>,
    /// For each shard the index of its leader in `nodes`.
    pub leaders: Vec<Option<usize>>,
}

/// Why a routing table was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RoutingError {
    #[error("invalid routing table: no shards, or too many shards or nodes")]
    Counts,
    /// The slot range of a shard is inverted, or exceeds the last slot.
    #[error("invalid routing table: a shard has an invalid slot range")]
    SlotRange,
    #[error("invalid routing table: slot {0} has no shard")]
    SlotWithoutShard(usize),
}

impl Routing {
    /// A table for a target without routing: a single shard without a leader, so that calls go to all
    /// addresses in turn.
    pub fn any_of(addresses: &[String]) -> Self {
        Self { nodes: without_ids(addresses), slots: vec![0; SLOTS as usize], leaders: vec![None] }
    }

    /// Keeps the shards, but replaces the nodes by these addresses, which receive calls in turn.
    pub fn through(self, addresses: &[String]) -> Self {
        Self { nodes: without_ids(addresses), leaders: vec![None; self.leaders.len()], slots: self.slots }
    }

    /// Validates the table that a cluster returned.
    pub fn of_response(response: &ShardsResponse) -> Result<Self, RoutingError> {
        if response.shards.is_empty()
            || response.shards.len() > ROUTING_SHARDS_MAX
            || response.nodes.len() > ROUTING_NODES_MAX
        {
            return Err(RoutingError::Counts);
        }
        let nodes: Vec<Node> =
            response.nodes.iter().map(|n| Node { id: n.node_id, address: n.address.clone() }).collect();
        let mut slots = vec![u16::MAX; SLOTS as usize];
        for (index, shard) in response.shards.iter().enumerate() {
            let range = shard.first_slot as usize..=shard.last_slot as usize;
            slots.get_mut(range).ok_or(RoutingError::SlotRange)?.fill(index as u16);
        }
        if let Some(slot) = slots.iter().position(|index| *index == u16::MAX) {
            return Err(RoutingError::SlotWithoutShard(slot));
        }
        let index_of = |id: u32| nodes.iter().position(|node| id != 0 && node.id == id);
        let leaders = response.shards.iter().map(|shard| index_of(shard.leader)).collect();
        Ok(Self { nodes, slots, leaders })
    }

    /// The index of a key's shard in `leaders`.
    pub fn shard_of(&self, key: &[u8]) -> usize {
        usize::from(self.slots[usize::from(slot_of(key).0)])
    }

    /// Sets the leader of a shard from a hint. An unknown node id is ignored until the next table lists it.
    pub fn hint(&mut self, shard: usize, id: u32) {
        if let Some(index) = self.nodes.iter().position(|node| node.id == id) {
            self.leaders[shard] = Some(index);
        }
    }
}

/// Nodes with an address but no id.
fn without_ids(addresses: &[String]) -> Vec<Node> {
    addresses.iter().map(|address| Node { id: 0, address: address.clone() }).collect()
}

#[cfg(test)]
mod tests {
    use distribkv_client::wire::v1::{NodeInfo, ShardInfo};

    use super::*;

    fn shard(shard: u32, first_slot: u32, last_slot: u32, leader: u32) -> ShardInfo {
        ShardInfo { shard, first_slot, last_slot, leader, ..Default::default() }
    }

    fn table(shards: Vec<ShardInfo>) -> ShardsResponse {
        let nodes = [1, 2].map(|node_id| NodeInfo { node_id, address: format!("h:{node_id}") }).to_vec();
        ShardsResponse { shards, nodes }
    }

    #[test]
    fn keys_map_to_shards() {
        let response = table(vec![shard(0, 0, 8191, 2), shard(1, 8192, 16383, 9)]);
        let mut routing = Routing::of_response(&response).expect("a good table");
        assert_eq!(routing.leaders, [Some(1), None]);
        // zlib's CRC-32 of "123456789" is CBF43926, which is slot 14630.
        assert_eq!((routing.shard_of(b"123456789"), routing.shard_of(b"")), (1, 0));
        routing.hint(1, 1);
        routing.hint(0, 7);
        assert_eq!(routing.leaders, [Some(1), Some(0)]);
    }

    #[test]
    fn invalid_tables_are_rejected() {
        let refused = |shards| Routing::of_response(&table(shards)).expect_err("a bad table");
        assert_eq!(refused(vec![]), RoutingError::Counts);
        assert_eq!(refused(vec![shard(0, 0, 16384, 1)]), RoutingError::SlotRange);
        assert_eq!(refused(vec![shard(0, 9, 3, 1)]), RoutingError::SlotRange);
        assert_eq!(refused(vec![shard(0, 0, 99, 1)]), RoutingError::SlotWithoutShard(100));
    }

    #[test]
    fn a_target_without_routing_uses_all_nodes() {
        let routing = Routing::any_of(&["a:1".into(), "b:2".into()]);
        assert_eq!((routing.nodes.len(), routing.shard_of(b"key")), (2, 0));
        assert_eq!(routing.leaders, [None]);
    }
}
