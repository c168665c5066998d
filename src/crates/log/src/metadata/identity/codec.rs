//! The payload of an identity, as the [parent module](super) draws it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use distribkv_base::codec::SliceReader;
use distribkv_base::ids::{ClusterId, DirectoryId, NodeId};
use distribkv_base::level::Level;

use super::{
    FORMAT_NODES_MAX, FORMAT_SHARDS_MAX, FORMAT_WITH_MINORS, Identity, PeerDirectory, RecoveredAt,
    SPREAD_LANES_MAX,
};
use crate::error::OpenError;
use crate::metadata::features::{FORMAT_WITH_MEMBERS, Features};
use crate::metadata::starts::{Ancestors, START_ID_LIMIT};

const FIXED_BYTES: usize = 80;
const PEER_BYTES: usize = 24;

pub(super) fn encode(identity: &Identity) -> Vec<u8> {
    encode_with(identity, false, Level::UNFINALIZED)
}

pub(super) fn encode_with(identity: &Identity, has_mirrors: bool, level: Level) -> Vec<u8> {
    let count = u32::try_from(identity.peers.len()).expect("at most FORMAT_NODES_MAX peers");
    let mut out =
        Features { format: identity.format, is_spread: identity.is_spread, has_mirrors, level }.encode();
    out.reserve(FIXED_BYTES + identity.peers.len() * PEER_BYTES);
    let small = [identity.node.0, identity.nodes, identity.shards, identity.lanes];
    for field in small.iter() {
        out.extend_from_slice(&field.to_le_bytes());
    }
    out.extend_from_slice(&u32::from(identity.entitled).to_le_bytes());
    let large = [identity.directory.0, identity.cluster.0, identity.cluster_hash, identity.start_id];
    let last = [identity.recovered_at.0, u64::from(count), identity.origin.0];
    let peers = identity.peers.iter().flat_map(|(node, peer)| {
        let upgraded = identity
            .minors
            .get(node)
            .map_or(identity.upgraded.contains(node).into(), |minor| u64::from(minor - 1));
        [u64::from(node.0) | upgraded << 32, peer.directory.0, peer.recovered_at.0]
    });
    for field in large.into_iter().chain(last).chain(peers) {
        out.extend_from_slice(&field.to_le_bytes());
    }
    out
}

/// Decodes the payload of the copy at `path`; `None` if it is invalid.
///
/// # Errors
/// The format version is unknown.
pub fn decode(payload: &[u8], path: &Path) -> Result<Option<Identity>, OpenError> {
    let mut fields = SliceReader::new(payload);
    Ok(decode_fields(Features::decode(&mut fields, path)?, &mut fields))
}

fn decode_fields(
    Features { format, is_spread, .. }: Features,
    fields: &mut SliceReader<'_>,
) -> Option<Identity> {
    let node = NodeId(fields.u32().ok()?);
    let nodes = fields.u32().ok()?;
    let shards = fields.u32().ok()?;
    let lanes = fields.u32().ok()?;
    let entitled = fields.u32().ok()?;
    let directory = DirectoryId(fields.u64().ok()?);
    let cluster = ClusterId(fields.u64().ok()?);
    let cluster_hash = fields.u64().ok()?;
    let start_id = fields.u64().ok()?;
    let recovered_at = RecoveredAt(fields.u64().ok()?);
    let count = usize::try_from(fields.u64().ok()?).ok()?;
    let origin = ClusterId(fields.u64().ok()?);
    let (id_max, count_max) =
        if format < FORMAT_WITH_MEMBERS { (nodes, nodes) } else { (u32::MAX, FORMAT_NODES_MAX) };
    let lanes_max = if is_spread { SPREAD_LANES_MAX } else { shards };
    let is_placed =
        nodes > 0 && shards > 0 && (1..=id_max).contains(&node.0) && (1..=lanes_max).contains(&lanes);
    let is_bounded = nodes <= FORMAT_NODES_MAX && shards <= FORMAT_SHARDS_MAX && start_id < START_ID_LIMIT;
    if format == 0 || entitled > 1 || !is_placed || !is_bounded || count > count_max as usize {
        return None;
    }
    let (mut peers, mut upgraded, mut minors) = (BTreeMap::new(), BTreeSet::new(), BTreeMap::new());
    let level_max = if format < FORMAT_WITH_MINORS { 1 } else { u32::from(u16::MAX - 1) };
    for _ in 0..count {
        let node = NodeId(fields.u32().ok()?);
        let level = fields.u32().ok().filter(|level| *level <= level_max)?;
        upgraded.extend((level >= 1).then_some(node));
        minors.extend((level >= 2).then_some((node, level as u16 + 1)));
        let directory = DirectoryId(fields.u64().ok()?);
        peers.insert(node, PeerDirectory { directory, recovered_at: RecoveredAt(fields.u64().ok()?) });
    }
    let is_complete = peers.len() == count && fields.end().is_ok();
    let entitled = entitled == 1;
    let identity = Identity {
        node,
        directory,
        cluster,
        origin,
        nodes,
        shards,
        lanes,
        is_spread,
        cluster_hash,
        recovered_at,
        peers,
        upgraded,
        minors,
        entitled,
        format,
        start_id,
        ancestors: Ancestors::default(),
    };
    is_complete.then_some(identity)
}
