//! The starts of a data directory and of its peers, which expose an old copy of a directory.
//!
//! Each start has an id: a counter in the upper bits, and 20 random bits. A copy that was made before a start
//! does not have its id, however often it is started itself. Admission compares the ids; this module stores
//! them, as the payload of a [`TwoCopyFile`] in format version 1.
//!
//! ```text
//! payload:     0           8            32           36            40
//!              ├ directory ┼ superseded ┼ peer count ┼ start count ┼ peers … ┼ start ids, ascending …
//! superseded:  node 8, unknown start 8, own start 8; zeros unless the directory is an old copy
//! peers:       one for each founder, in order: directory 8, recovered_at 8, start 8; zeros if none is known
//! joined:      after the start ids, for each later node: node 8, and the fields of a peer
//! ```
//!
//! Why a crash is safe: a start writes its id here, then to the identity, and only then sends a hello. So the
//! history has every id that a peer can know, back to its first one. If it lacks the id in the identity, it
//! has a gap: the file was lost, outdated or not writable, or an earlier version ran. The history then
//! restarts with that id.
//!
//! Invariants:
//! - Start ids grow, and the history has at most [`HISTORY_MAX`] of them.
//! - Losing the file or a change of it never locks a node out. It only makes detection weaker.
//! - Only a start or a new member changes the size of the payload, so a full disk can record peers in place.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use distribkv_base::codec::SliceReader;
use distribkv_base::ids::{DirectoryId, NodeId};
use distribkv_env::Env;

use super::identity::{FORMAT_NODES_MAX, Identity, PeerDirectory, RecoveredAt};
use super::two_copy_file::{Copies, TwoCopyFile, TwoCopyKind};
use crate::error::{LogFailure, OpenError};

const LOG_TARGET: &str = "distribkv::log::starts";

/// The most start ids that a directory remembers.
pub const HISTORY_MAX: usize = 4096;

/// The number of random bits at the low end of a start id.
pub const RANDOM_BITS: u32 = 20;

/// Start ids on disk are below this value. A hello has 63 bits for a predecessor.
pub const START_ID_LIMIT: u64 = 1 << 63;

/// The id of the start that follows `previous`.
fn next_id(previous: u64, random: u64) -> u64 {
    ((previous >> RANDOM_BITS) + 1) << RANDOM_BITS | random >> (u64::BITS - RANDOM_BITS)
}

/// The id after which the starts of a recovered directory begin. The limit leaves room for further starts
/// even if the clock is centuries ahead.
pub(crate) fn id_of_recovery(at: RecoveredAt) -> u64 {
    at.0.min((START_ID_LIMIT >> RANDOM_BITS) - u64::from(u32::MAX)) << RANDOM_BITS
}

/// The ids of the starts before the current one, ascending. Cloning is cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ancestors(Arc<[u64]>);

impl Ancestors {
    /// The previous start; 0 if there is none.
    #[must_use]
    pub fn latest(&self) -> u64 {
        self.0.last().copied().unwrap_or(0)
    }

    /// Whether the current start descends from `start`. This is assumed for a start before the history.
    #[must_use]
    pub fn include(&self, start: u64) -> bool {
        self.0.first().is_some_and(|oldest| start <= *oldest) || self.0.binary_search(&start).is_ok()
    }
}

/// The last accepted start of a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerStart {
    /// The directory that was started.
    pub of: PeerDirectory,
    /// The id of the start, never 0.
    pub start: u64,
}

/// The proof that a directory is an old copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Superseded {
    /// The peer that refused it.
    pub by: NodeId,
    /// The start that the peer has recorded, and that this copy does not know.
    pub unknown_start: u64,
    /// The start that was refused.
    pub own_start: u64,
}

/// The contents of the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Starts {
    /// The directory that the file belongs to.
    pub directory: DirectoryId,
    /// Set if this directory is an old copy.
    pub superseded: Option<Superseded>,
    /// One entry for each founder, in the order of their ids.
    pub peers: Vec<Option<PeerStart>>,
    /// The entries of the nodes that joined later.
    pub joined: BTreeMap<NodeId, PeerStart>,
    /// The ids of the latest starts of this directory, ascending.
    pub history: Vec<u64>,
}

impl Starts {
    /// The last accepted start of a peer.
    #[must_use]
    pub fn peer(&self, node: NodeId) -> Option<PeerStart> {
        let founder = self.peers.get((node.0 as usize).checked_sub(1)?);
        founder.map_or_else(|| self.joined.get(&node).copied(), |start| *start)
    }

    /// Whether the file belongs to this identity. A start ignores any other.
    #[must_use]
    pub fn belongs_to(&self, identity: &Identity) -> bool {
        self.directory == identity.directory && self.peers.len() == identity.nodes as usize
    }

    /// Adds a start with an id above `floor`, and returns the id. `previous` is the id in the identity.
    fn add_start(&mut self, previous: u64, floor: u64, random: u64) -> u64 {
        if !self.history.contains(&previous) {
            self.history = vec![previous];
        }
        let id = next_id(self.history.iter().copied().fold(floor, u64::max), random);
        self.history.push(id);
        self.history.drain(..self.history.len().saturating_sub(HISTORY_MAX));
        id
    }

    /// Encodes the payload.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut words = vec![self.directory.0];
        words.extend(
            self.superseded.map_or([0; 3], |it| [u64::from(it.by.0), it.unknown_start, it.own_start]),
        );
        words.push(self.peers.len() as u64 | (self.history.len() as u64) << 32);
        for peer in &self.peers {
            words.extend(peer.map_or([0; 3], |it| [it.of.directory.0, it.of.recovered_at.0, it.start]));
        }
        words.extend(&self.history);
        for (node, it) in &self.joined {
            words.extend([node.0.into(), it.of.directory.0, it.of.recovered_at.0, it.start]);
        }
        words.iter().flat_map(|word| word.to_le_bytes()).collect()
    }

    /// Decodes a payload; `None` if it is invalid.
    #[must_use]
    pub fn decode(payload: &[u8]) -> Option<Self> {
        let mut fields = SliceReader::new(payload);
        let directory = DirectoryId(fields.u64().ok()?);
        let by = NodeId(u32::try_from(fields.u64().ok()?).ok()?);
        let superseded = Superseded { by, unknown_start: fields.u64().ok()?, own_start: fields.u64().ok()? };
        let peer_count = fields.u32().ok()?;
        let start_count = fields.u32().ok()?;
        if peer_count > FORMAT_NODES_MAX || start_count as usize > HISTORY_MAX {
            return None;
        }
        let peers = (0..peer_count).map(|_| decode_peer(&mut fields).map(|it| (it.start != 0).then_some(it)));
        let peers = peers.collect::<Option<_>>()?;
        let ids = (0..start_count).map(|_| fields.u64().ok().filter(|id| *id < START_ID_LIMIT));
        let history: Vec<u64> = ids.collect::<Option<_>>()?;
        let mut joined = BTreeMap::new();
        while fields.remaining() > 0 {
            let before = joined.keys().next_back().map_or(peer_count, |node: &NodeId| node.0);
            let node = u32::try_from(fields.u64().ok()?).ok().filter(|node| *node > before)?;
            joined.insert(NodeId(node), decode_peer(&mut fields)?);
        }
        let superseded = (by.0 != 0).then_some(superseded);
        history.is_sorted_by(|a, b| a < b).then_some(Self { directory, superseded, peers, joined, history })
    }
}

fn decode_peer(fields: &mut SliceReader<'_>) -> Option<PeerStart> {
    let directory = DirectoryId(fields.u64().ok()?);
    let of = PeerDirectory { directory, recovered_at: RecoveredAt(fields.u64().ok()?) };
    Some(PeerStart { of, start: fields.u64().ok()? })
}

/// The starts and their files. Changes are made in memory, and are durable after [`Self::save`].
#[derive(Debug)]
pub struct StartsStore<E: Env> {
    file: TwoCopyFile<E>,
    starts: Starts,
    is_saved: bool,
    /// Whether a failed write was logged since the last successful one.
    has_warned: bool,
}

impl<E: Env> StartsStore<E> {
    /// Reads the file. One that is missing, damaged or of another directory counts as empty.
    pub(crate) async fn open(env: E, dir: &Path, identity: &Identity) -> Result<Self, OpenError> {
        let (file, payload) = match TwoCopyFile::open(env.clone(), dir, TwoCopyKind::Starts, Copies::Both)
            .await
        {
            Ok((file, payload, _)) => (file, payload),
            Err(OpenError::Damaged(damage)) => {
                tracing::warn!(
                    target: LOG_TARGET, %damage, "the history of starts is lost: continuing with an empty one"
                );
                (TwoCopyFile::replacing(env, dir, TwoCopyKind::Starts), None)
            }
            Err(error) => return Err(error),
        };
        let found = payload.as_deref().and_then(Starts::decode).filter(|found| found.belongs_to(identity));
        let starts = found.unwrap_or_else(|| Starts {
            directory: identity.directory,
            superseded: None,
            peers: vec![None; identity.nodes as usize],
            joined: BTreeMap::new(),
            history: Vec::new(),
        });
        Ok(Self { file, starts, is_saved: true, has_warned: false })
    }

    /// The contents, unsaved changes included.
    #[must_use]
    pub fn get(&self) -> &Starts {
        &self.starts
    }

    /// Whether all changes are durable.
    #[must_use]
    pub fn is_saved(&self) -> bool {
        self.is_saved
    }

    /// Saves a new start, and puts its id and ancestors into the identity, which the caller writes next.
    pub(crate) async fn begin(&mut self, identity: &mut Identity) -> Result<(), LogFailure> {
        let floor = id_of_recovery(identity.recovered_at);
        identity.start_id = self.starts.add_start(identity.start_id, floor, self.file.env().random());
        identity.ancestors = Ancestors(self.starts.history[..self.starts.history.len() - 1].into());
        self.starts.superseded = None;
        self.is_saved = false;
        self.save().await?;
        if !self.is_saved && self.starts.history.len() > 2 {
            // The new id may need another block. Without the oldest one, the payload keeps its size.
            self.starts.history.remove(0);
            self.save().await?;
        }
        Ok(())
    }

    /// Sets the last accepted start of a peer.
    pub fn set_peer(&mut self, node: NodeId, start: PeerStart) {
        let before = match self.starts.peers.get_mut(node.0 as usize - 1) {
            Some(founder) => founder.replace(start),
            None => self.starts.joined.insert(node, start),
        };
        self.is_saved &= before == Some(start);
    }

    /// Forgets the joined nodes that are no longer members.
    pub(crate) fn retain(&mut self, is_member: impl Fn(NodeId) -> bool) {
        let before = self.starts.joined.len();
        self.starts.joined.retain(|node, _| is_member(*node));
        self.is_saved &= before == self.starts.joined.len();
    }

    /// Marks the directory as an old copy.
    pub fn set_superseded(&mut self, proof: Superseded) {
        self.starts.superseded = Some(proof);
        self.is_saved = false;
    }

    /// Writes the changes, if there are any. A lack of space or of file descriptors is not an error, because
    /// the node has to serve regardless: [`Self::is_saved`] stays false, and the caller retries later.
    pub async fn save(&mut self) -> Result<(), LogFailure> {
        if self.is_saved {
            return Ok(());
        }
        match self.file.write(&self.starts.encode(), Copies::Both).await {
            Ok(()) => (self.is_saved, self.has_warned) = (true, false),
            Err(failure) if failure.is_retried() => {
                if !std::mem::replace(&mut self.has_warned, true) {
                    tracing::warn!(
                        target: LOG_TARGET, %failure,
                        "cannot record a start: keeping it in memory and retrying"
                    );
                }
            }
            Err(failure) => return Err(failure),
        }
        Ok(())
    }

    /// Verifies both copies, and rewrites them if one is bad.
    pub(crate) async fn scrub(&mut self) -> Result<(), LogFailure> {
        if self.is_saved {
            self.file.scrub(&self.starts.encode(), Copies::Both).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_set, vec};
    use proptest::option;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn with_history(history: Vec<u64>) -> Starts {
        Starts {
            directory: DirectoryId(5),
            superseded: None,
            peers: vec![None; 3],
            joined: BTreeMap::new(),
            history,
        }
    }

    #[test]
    fn the_history_is_bounded_and_forgotten_starts_count_as_ancestors() {
        let mut starts = with_history(Vec::new());
        let first = starts.add_start(0, 0, u64::MAX);
        let last = (0..HISTORY_MAX).fold(first, |previous, _| starts.add_start(previous, 0, 0));
        assert_eq!((starts.history.len(), starts.history[0]), (HISTORY_MAX, 2 << RANDOM_BITS));
        let ancestors = Ancestors(starts.history.into());
        assert_eq!(
            [first, last, last - 1, last + 1].map(|id| ancestors.include(id)),
            [true, true, false, false]
        );
    }

    #[test]
    fn a_history_with_a_gap_restarts_and_one_ahead_of_the_identity_continues() {
        let mut starts = with_history(vec![3, 1 << RANDOM_BITS]);
        let id = starts.add_start(3, 0, 0);
        assert_eq!(starts.history, [3, 1 << RANDOM_BITS, 2 << RANDOM_BITS]);
        // An earlier version adds 1 for each start.
        starts.add_start(id + 1, 0, 0);
        assert_eq!(starts.history, [id + 1, 3 << RANDOM_BITS]);
    }

    fn any_starts() -> impl Strategy<Value = Starts> {
        let peer = (any::<u64>(), any::<u64>(), 1u64..).prop_map(|(directory, at, start)| PeerStart {
            of: PeerDirectory { directory: DirectoryId(directory), recovered_at: RecoveredAt(at) },
            start,
        });
        let proof = (1u32.., any::<u64>(), any::<u64>()).prop_map(|(by, unknown_start, own_start)| {
            Superseded { by: NodeId(by), unknown_start, own_start }
        });
        let parts = (option::of(proof), vec(option::of(peer), 0..8), btree_set(0..START_ID_LIMIT, 0..20));
        parts.prop_map(|(superseded, peers, ids)| Starts {
            superseded,
            peers,
            ..with_history(Vec::from_iter(ids))
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: RngSeed::Fixed(1),
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        #[test]
        fn payloads_round_trip_and_truncated_ones_are_invalid(starts in any_starts(), at: usize, byte: u8) {
            let mut bytes = starts.encode();
            let at = at % bytes.len();
            prop_assert_eq!(Starts::decode(&bytes), Some(starts));
            prop_assert_eq!(Starts::decode(&bytes[..at]), None);
            bytes[at] = byte;
            if let Some(changed) = Starts::decode(&bytes) {
                prop_assert_eq!(Starts::decode(&changed.encode()), Some(changed));
            }
        }
    }
}
