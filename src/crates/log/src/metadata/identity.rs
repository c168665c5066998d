//! The identity of a data directory: its node, its cluster, its own random id, and the directory ids of its
//! peers. It is the payload of a [`TwoCopyFile`], and is durable before the first hello. Its format is the
//! version of the data directory: version 1 has only the hashed shards, version 2 also the additional groups.
//! Version 3 records the minor versions of peers, and version 4 may have several runs and value files for
//! each group. A directory gets version 5 when its cluster first changes its members. It then has the file
//! `members`, its logs have memberships, and node ids may exceed `nodes`, the number of founders. It gets
//! version 6 before its first replica of a created keyspace, which earlier versions would overlook.
//!
//! [`features`](super::features) describes the later versions. In version 16 the format has 4 more bytes.
//!
//! ```text
//! payload:  0        4      8       12       16      20         24
//!           ├ format ┼ node ┼ nodes ┼ shards ┼ lanes ┼ entitled ┤
//!           24          32        40         48      56             64      72       80
//!           ├ directory ┼ cluster ┼ settings ┼ start ┼ recovered_at ┼ count ┼ origin ┼ peers …
//! peers:    count × { node 4, upgraded 4, directory 8, recovered_at 8 }
//! ```
//!
//! `upgraded` is one less than the highest minor version of the link protocol that the peer has known, from 3
//! on. Else it is 1 if it has had a directory of version 2, and 0 otherwise.
//!
//! The directory id exposes a wiped disk. Its node has lost its votes and acknowledged entries, so it must
//! not pass for a new node. A new directory may vote only after enough peers have durably recorded its id,
//! and any two such sets of peers intersect.
//!
//! The origin is a hash of the cluster settings, and each start is checked against it. The cluster id equals
//! the origin, unless the nodes were restored from a backup. It then depends on the backup too, so that
//! restored nodes refuse all others.
//!
//! A **recovered** directory replaces one that the operator has declared lost. The mark is permanent. Peers
//! record it in place of an older directory; of two recoveries, the one with the later timestamp wins. Its
//! starts are numbered from that timestamp, so they are above those of all earlier directories of the node.
//! Only a directory that may not vote yet can become a recovered one, because it has promised nothing.
//!
//! Invariants:
//! - The id of a directory is random and never changes. A start with conflicting settings is refused.
//! - A recorded id is replaced only by that of a later recovery, or by the one that `members` names.
//! - Every change is durable in both copies when the call returns.
//! - The right to vote is never revoked.
//! - The number of lanes never changes, and no directory becomes spread after its creation.
//! - A start creates no identity next to existing lanes, because their identity was lost.
//!
//! The store lives on core 0. Admission decides when the node may vote.

mod codec;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use distribkv_base::ids::{ClusterId, DirectoryId, NodeId};
use distribkv_base::level::Level;
use distribkv_env::Env;

use super::features::{Features, SPREAD_OFFSET};
use super::instance::InstanceStore;
use super::starts::{Ancestors, PeerStart, StartsStore};
use super::two_copy_file::{Copies, CopiesReport, TwoCopyFile, TwoCopyKind};
use crate::error::{Damage, DamageKind, Disagreement, LogFailure, LogOperation, OpenError};

use codec::{encode, encode_with};

pub use super::features::{DIRECTORY_FORMAT, FORMAT_WITH_KEYSPACES, FORMAT_WITH_MEMBERS};
pub use codec::decode;

/// The first versions of a directory with the additional groups, and with the minor versions of peers.
const FORMAT_WITH_GROUPS: u32 = 2;
const FORMAT_WITH_MINORS: u32 = 3;

/// The name of the file beside the identity with the settings that the cluster id is made of, in readable
/// form. A directory of an earlier version has none.
pub const CLUSTER_FILE: &str = "cluster.toml";

/// The prefix of the directories of lanes: `lane-0`, `lane-1`, …
pub const LANE_DIR_PREFIX: &str = "lane-";

/// The most nodes that the format allows. The settings have a lower limit.
pub const FORMAT_NODES_MAX: u32 = 1024;

/// The most shards that the format allows: one for each slot. The settings have a lower limit.
pub const FORMAT_SHARDS_MAX: u32 = 16_384;

/// The most lanes of a spread directory. The settings have a lower limit on cores.
const SPREAD_LANES_MAX: u32 = 1024;

/// The time at which a directory replaced a lost one, in milliseconds since 1970 on the clock of its
/// machine. It only orders recoveries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RecoveredAt(pub u64);

impl RecoveredAt {
    /// The value of a node's original directory.
    pub const NEVER: Self = Self(0);
}

/// The operator's declaration that the directory of a node is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LostDirectory {
    /// The time of the declaration.
    pub at: RecoveredAt,
    /// The cluster id, if the cluster was restored from a backup: it does not follow from the settings.
    pub cluster: Option<ClusterId>,
}

/// The recorded directory of a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerDirectory {
    pub directory: DirectoryId,
    /// When it replaced a lost one.
    pub recovered_at: RecoveredAt,
}

/// The identity of a data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    pub node: NodeId,
    /// The directory's own random id.
    pub directory: DirectoryId,
    pub cluster: ClusterId,
    /// The hash of the cluster settings. Equals `cluster`, unless that was restored from a backup.
    pub origin: ClusterId,
    /// The number of nodes that founded the cluster.
    pub nodes: u32,
    /// The number of shards.
    pub shards: u32,
    /// The number of lanes, fixed when the directory is created.
    pub lanes: u32,
    /// Whether consecutive shards have different lanes, and the lanes may outnumber the shards.
    pub is_spread: bool,
    /// The hash of the settings that all nodes must agree on, as of the last start.
    pub cluster_hash: u64,
    /// When it replaced a lost directory, whose votes and entries it lacks.
    pub recovered_at: RecoveredAt,
    /// The recorded directories of the other nodes.
    pub peers: BTreeMap<NodeId, PeerDirectory>,
    /// The recorded peers that have run a version with the additional groups.
    pub upgraded: BTreeSet<NodeId>,
    /// The highest minor version of the link protocol that each of them has run, if that is at least 3.
    pub minors: BTreeMap<NodeId, u16>,
    /// Whether enough peers have recorded this directory, so that it may vote and acknowledge.
    pub entitled: bool,
    /// The version of the data directory, up to 6: see [`Self::stored_format`].
    pub format: u32,
    /// The id of the latest start: see [`starts`](super::starts). Earlier versions stored a count here.
    pub start_id: u64,
    /// The starts before it. They are not part of the payload: [`IdentityStore::open_or_create`] adds them.
    pub ancestors: Ancestors,
}

/// The settings of a start: they initialize a new identity, and must match an existing one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IdentityConfig {
    /// The node that is started.
    pub node: NodeId,
    /// The hash of the cluster settings.
    pub cluster: ClusterId,
    /// The number of nodes, 1 to [`FORMAT_NODES_MAX`].
    pub nodes: u32,
    /// The number of shards.
    pub shards: u32,
    /// The number of lanes of a new directory. An existing one keeps its number.
    pub lanes: u32,
    /// The hash of the settings that must agree. It may change from start to start; the last one is kept.
    pub cluster_hash: u64,
    /// Set if the operator has declared the node's directory lost.
    pub recovery: Option<LostDirectory>,
}

/// The identity that a start asks for, with the layout of a new directory. An existing one keeps its layout.
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
pub struct FreshIdentity {
    pub config: IdentityConfig,
    pub is_spread: bool,
}

impl From<IdentityConfig> for FreshIdentity {
    fn from(config: IdentityConfig) -> Self {
        Self { config, is_spread: false }
    }
}

/// Why the id of another node's data directory was not recorded.
#[derive(Clone, Debug, thiserror::Error)]
pub enum RecordPeerError {
    /// Another directory is recorded for the node, and the new one was not recovered later.
    #[error("another data directory is recorded for the node: {:016x}", .known.directory.0)]
    AnotherKnown { known: PeerDirectory },
    #[error("the cluster has no such node")]
    NoSuchNode,
    /// The write failed, so the id is not recorded.
    #[error("{0}")]
    Failed(LogFailure),
}

/// An identity and its files.
#[derive(Debug)]
pub struct IdentityStore<E: Env> {
    file: TwoCopyFile<E>,
    path: PathBuf,
    identity: Identity,
    starts: StartsStore<E>,
    instance: InstanceStore<E>,
    /// The file `members` and its payload, from version 5 on.
    members: Option<(TwoCopyFile<E>, Vec<u8>)>,
    report: CopiesReport,
    has_mirrors: bool,
    level: Level,
}

impl<E: Env> IdentityStore<E> {
    /// Opens the identity of a directory, or creates it in a new one, and durably records this start.
    ///
    /// A directory that is marked as an old copy is not changed, and the caller must not serve from it: see
    /// [`Self::starts`]. A recovery removes the mark if the directory may not vote yet.
    pub async fn open_or_create(
        env: E,
        dir: &Path,
        fresh: impl Into<FreshIdentity>,
    ) -> Result<(Self, Identity), OpenError> {
        let FreshIdentity { config, is_spread } = fresh.into();
        assert!((1..=FORMAT_NODES_MAX).contains(&config.nodes), "a cluster of {} nodes", config.nodes);
        let names = prepared_dir(&env, dir).await?;
        let (file, payload, report) =
            TwoCopyFile::open(env.clone(), dir, TwoCopyKind::Identity, Copies::Both).await?;
        let path = dir.join(TwoCopyKind::Identity.names()[0]);
        let damage = |kind| OpenError::Damaged(Damage { file: path.clone(), offset: 0, kind });
        let Features { has_mirrors, level, .. } = Features::of(payload.as_deref().unwrap_or_default());
        let mut identity = match payload {
            Some(payload) => decode(&payload, &path)?.ok_or_else(|| damage(DamageKind::Content))?,
            None if names.iter().any(|name| name.starts_with(LANE_DIR_PREFIX)) => {
                return Err(damage(DamageKind::CopiesMissing));
            }
            None => config.new_identity(DirectoryId(env.random().max(1)), is_spread),
        };
        let disagrees = |what| OpenError::Disagrees { dir: dir.to_path_buf(), what };
        if let Some(what) = disagreement(&identity, &config) {
            return Err(disagrees(what));
        }
        let members = match identity.has_members() {
            true => Some(open_members(env.clone(), dir).await?),
            false => None,
        };
        let starts = StartsStore::open(env.clone(), dir, &identity).await?;
        let may_start =
            starts.get().superseded.is_none() || (config.recovery.is_some() && !identity.entitled);
        if may_start && let Some(lost) = config.recovery {
            identity.recover(lost).map_err(disagrees)?;
        }
        let instance =
            InstanceStore::open(env, dir, identity.directory, identity.cluster, identity.entitled).await?;
        let mut store = Self { file, path, identity, starts, instance, members, report, has_mirrors, level };
        if may_start {
            store.identity.cluster_hash = config.cluster_hash;
            // A crash may have left one copy without a group that this start will vote in.
            if let Some((file, payload)) = &mut store.members
                && (store.identity.format >= FORMAT_WITH_KEYSPACES || level >= Level::PLACEMENT)
            {
                file.scrub(payload, Copies::Both).await?;
            }
            store.starts.begin(&mut store.identity).await?;
            store.write().await?;
        }
        let identity = store.identity.clone();
        Ok((store, identity))
    }

    /// Durably creates the identity of a restored directory, as the last step of the restore. `cluster` is
    /// the id derived from the backup. This does not count as a start.
    pub async fn create_restored(
        env: E,
        dir: &Path,
        config: IdentityConfig,
        cluster: ClusterId,
    ) -> Result<Identity, OpenError> {
        Self::create_restored_with(env, dir, config, cluster, None).await
    }

    /// Like [`Self::create_restored`]. The `members` of a cluster with keyspaces are stored first.
    #[doc(hidden)]
    pub async fn create_restored_with(
        env: E,
        dir: &Path,
        fresh: impl Into<FreshIdentity>,
        cluster: ClusterId,
        members: Option<&[u8]>,
    ) -> Result<Identity, OpenError> {
        Self::create_copy(env, dir, fresh.into(), cluster, members, false).await
    }

    /// Like [`Self::create_restored_with`], for a source that may be finalized.
    #[doc(hidden)]
    pub async fn create_copy(
        env: E,
        dir: &Path,
        fresh: FreshIdentity,
        cluster: ClusterId,
        members: Option<&[u8]>,
        level: impl Into<Level>,
    ) -> Result<Identity, OpenError> {
        let FreshIdentity { config, is_spread } = fresh;
        let (mut file, payload, _) =
            TwoCopyFile::open(env.clone(), dir, TwoCopyKind::Identity, Copies::Both).await?;
        let path = dir.join(TwoCopyKind::Identity.names()[0]);
        assert!(payload.is_none(), "{} already exists", path.display());
        let mut identity =
            Identity { cluster, ..config.new_identity(DirectoryId(env.random().max(1)), is_spread) };
        if let Some(members) = members {
            new_members_file(env, dir).await?.write(members, Copies::Both).await?;
            identity.format = FORMAT_WITH_KEYSPACES;
        }
        file.write(&encode_with(&identity, false, level.into()), Copies::Both).await?;
        Ok(identity)
    }

    /// Durably creates the files of a node that joins a cluster, the identity last. This does not count as
    /// a start. `starts` are those that a member has recorded.
    pub async fn create_joined(
        env: E,
        dir: &Path,
        (fresh, cluster): (impl Into<FreshIdentity>, ClusterId),
        members: &[u8],
        starts: &[(NodeId, PeerStart)],
    ) -> Result<(), OpenError> {
        let FreshIdentity { config, is_spread } = fresh.into();
        let names = prepared_dir(&env, dir).await?;
        let path = dir.join(TwoCopyKind::Identity.names()[0]);
        if names.iter().any(|name| name.starts_with(LANE_DIR_PREFIX)) {
            return Err(Damage { file: path, offset: 0, kind: DamageKind::CopiesMissing }.into());
        }
        let fresh = config.new_identity(DirectoryId(env.random().max(1)), is_spread);
        let recovered_at = config.recovery.map_or(RecoveredAt::NEVER, |lost| lost.at);
        let identity = Identity { cluster, recovered_at, format: FORMAT_WITH_MEMBERS, ..fresh };
        let mut recorded = StartsStore::open(env.clone(), dir, &identity).await?;
        for (node, start) in starts.iter() {
            recorded.set_peer(*node, *start);
        }
        recorded.save().await?;
        new_members_file(env.clone(), dir).await?.write(members, Copies::Both).await?;
        let mut file = TwoCopyFile::replacing(env, dir, TwoCopyKind::Identity);
        Ok(file.write(&encode(&identity), Copies::Both).await?)
    }

    /// The payload of the file `members`.
    #[must_use]
    pub fn members(&self) -> Option<&[u8]> {
        self.members.as_ref().map(|(_, payload)| &payload[..])
    }

    /// Durably replaces the file `members`, and then calls [`Self::follow_members`].
    pub async fn set_members(
        &mut self,
        payload: Vec<u8>,
        nodes: &BTreeMap<NodeId, Option<PeerDirectory>>,
    ) -> Result<(), LogFailure> {
        if let Some((file, stored)) = &mut self.members {
            file.write(&payload, Copies::Both).await?;
            *stored = payload;
        } else {
            let dir = self.path.parent().expect("the identity is in a directory");
            let mut file = new_members_file(self.env().clone(), dir).await?;
            file.write(&payload, Copies::Both).await?;
            self.members = Some((file, payload));
        }
        self.follow_members(nodes).await
    }

    /// Durably raises the directory to version 5, and forgets the peers that `nodes` lacks. The directory
    /// that it names for a peer replaces a recorded one, unless that is newer. Idempotent.
    ///
    /// # Panics
    /// The directory has no file `members`.
    pub async fn follow_members(
        &mut self,
        nodes: &BTreeMap<NodeId, Option<PeerDirectory>>,
    ) -> Result<(), LogFailure> {
        assert!(self.members.is_some(), "the members are not stored");
        self.starts.retain(|node| nodes.contains_key(&node));
        let before = self.identity.clone();
        let Identity { peers, upgraded, minors, format, .. } = &mut self.identity;
        *format = FORMAT_WITH_MEMBERS.max(*format);
        peers.retain(|node, _| nodes.contains_key(node));
        upgraded.retain(|node| nodes.contains_key(node));
        minors.retain(|node, _| nodes.contains_key(node));
        for (node, known) in peers {
            *known = nodes[node].filter(|named| named.recovered_at >= known.recovered_at).unwrap_or(*known);
        }
        if self.identity == before {
            return Ok(());
        }
        self.write_or_undo(|store| store.identity = before).await
    }

    /// The starts of this directory and of its peers.
    pub fn starts(&mut self) -> &mut StartsStore<E> {
        &mut self.starts
    }

    /// The instance of the cluster.
    #[doc(hidden)]
    pub fn instance(&mut self) -> &mut InstanceStore<E> {
        &mut self.instance
    }

    /// Verifies both copies of each file, and rewrites those of a file with a bad copy.
    pub async fn scrub(&mut self) -> Result<(), LogFailure> {
        let identity = self.file.scrub(&self.payload(), Copies::Both).await;
        let members = match &mut self.members {
            Some((file, payload)) => file.scrub(payload, Copies::Both).await.map(drop),
            None => Ok(()),
        };
        identity.and(members).and(self.starts.scrub().await).and(self.instance.scrub().await)
    }

    /// The current identity.
    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// The environment that the files are stored in.
    #[must_use]
    pub fn env(&self) -> &E {
        self.file.env()
    }

    /// The state of the two copies when they were opened.
    #[must_use]
    pub fn report(&self) -> CopiesReport {
        self.report
    }

    /// Durably records the directory of a peer, if none is known or this one was recovered later.
    /// Idempotent.
    pub async fn record_peer(&mut self, node: NodeId, peer: PeerDirectory) -> Result<(), RecordPeerError> {
        if node == NodeId(0) || (node.0 > self.identity.nodes && !self.identity.has_members()) {
            return Err(RecordPeerError::NoSuchNode);
        }
        match self.identity.peers.get(&node) {
            Some(known) if known.recovered_at < peer.recovered_at => {}
            Some(known) if known.directory == peer.directory => return Ok(()),
            Some(known) => return Err(RecordPeerError::AnotherKnown { known: *known }),
            None => {}
        }
        let before = self.identity.peers.insert(node, peer);
        self.write().await.map_err(|failure| {
            self.identity.peers.remove(&node);
            self.identity.peers.extend(before.map(|before| (node, before)));
            RecordPeerError::Failed(failure)
        })
    }

    /// Durably records that a recorded peer has the additional groups. Idempotent.
    #[deprecated(note = "use `record_minor`")]
    pub async fn record_upgraded(&mut self, node: NodeId) -> Result<(), LogFailure> {
        assert!(self.identity.peers.contains_key(&node), "node {node} is not recorded");
        if !self.identity.upgraded.insert(node) {
            return Ok(());
        }
        self.write_or_undo(|store| _ = store.identity.upgraded.remove(&node)).await
    }

    /// Durably records that a recorded peer knows a minor version of at least 3, and so has the additional
    /// groups. Idempotent.
    pub async fn record_minor(&mut self, node: NodeId, minor: u16) -> Result<(), LogFailure> {
        assert!(
            self.identity.peers.contains_key(&node) && minor >= 3,
            "node {node} with minor version {minor}"
        );
        if self.identity.minors.get(&node) >= Some(&minor) {
            return Ok(());
        }
        let before = self.identity.clone();
        self.identity.upgraded.insert(node);
        self.identity.minors.insert(node, minor);
        self.identity.format = before.format.max(FORMAT_WITH_MINORS);
        self.write_or_undo(|store| store.identity = before).await
    }

    /// Durably raises the directory to the newest version. Earlier programs refuse it from then on.
    pub async fn upgrade(&mut self) -> Result<(), LogFailure> {
        let before = self.identity.format;
        self.identity.format = before.max(DIRECTORY_FORMAT);
        self.write_or_undo(|store| store.identity.format = before).await
    }

    /// Durably raises a directory with the file `members` to version 6. Idempotent.
    #[doc(hidden)]
    pub async fn allow_keyspaces(&mut self) -> Result<(), LogFailure> {
        assert!(self.members.is_some(), "the members are not stored");
        let before = std::mem::replace(&mut self.identity.format, FORMAT_WITH_KEYSPACES);
        if before == FORMAT_WITH_KEYSPACES {
            return Ok(());
        }
        self.write_or_undo(|store| store.identity.format = before).await
    }

    /// Whether a keyspace of the directory is or was a mirror.
    #[doc(hidden)]
    #[must_use]
    pub fn has_mirrors(&self) -> bool {
        self.has_mirrors
    }

    /// Durably raises a directory of version 4 or later, so that programs without mirrors refuse it.
    #[doc(hidden)]
    pub async fn allow_mirrors(&mut self) -> Result<(), LogFailure> {
        let before = std::mem::replace(&mut self.has_mirrors, true);
        self.write_or_undo(|store| store.has_mirrors = before).await
    }

    /// Whether the directory lists its features, and may have batches.
    #[doc(hidden)]
    #[must_use]
    pub fn is_finalized(&self) -> bool {
        self.level >= Level::SHARD_BATCHES
    }

    #[doc(hidden)]
    #[must_use]
    pub fn level(&self) -> Level {
        self.level
    }

    /// Durably raises a directory of version 4 or later, so that programs without batches refuse it.
    #[doc(hidden)]
    pub async fn finalize(&mut self) -> Result<(), LogFailure> {
        self.raise_level(Level::SHARD_BATCHES).await
    }

    /// Like [`Self::finalize`], for any level.
    #[doc(hidden)]
    pub async fn raise_level(&mut self, level: Level) -> Result<(), LogFailure> {
        let before = self.level;
        self.level = before.max(level);
        self.write_or_undo(|store| store.level = before).await
    }

    /// Durably records that this directory may vote.
    pub async fn entitle(&mut self) -> Result<(), LogFailure> {
        if self.identity.entitled {
            return Ok(());
        }
        self.identity.entitled = true;
        self.write_or_undo(|store| store.identity.entitled = false).await
    }

    /// The path of the first copy, for messages.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    async fn write(&mut self) -> Result<(), LogFailure> {
        self.file.write(&self.payload(), Copies::Both).await
    }

    /// Writes a change, and undoes it in memory if the write fails.
    async fn write_or_undo(&mut self, undo: impl FnOnce(&mut Self)) -> Result<(), LogFailure> {
        let written = self.write().await;
        if written.is_err() {
            undo(self);
        }
        written
    }

    fn payload(&self) -> Vec<u8> {
        encode_with(&self.identity, self.has_mirrors, self.level)
    }
}

impl Identity {
    /// The version in the file, which also tells whether the directory is spread. Panics if a spread one has
    /// a version outside 4 to 6, because it would be read with another layout.
    #[must_use]
    pub fn stored_format(&self) -> u32 {
        if !self.is_spread {
            return self.format;
        }
        let format = self.format;
        assert!((DIRECTORY_FORMAT..=FORMAT_WITH_KEYSPACES).contains(&format), "spread with format {format}");
        format + SPREAD_OFFSET
    }

    /// Whether the directory has replicas of the additional groups.
    #[must_use]
    pub fn has_additional_groups(&self) -> bool {
        self.format >= FORMAT_WITH_GROUPS
    }

    /// Whether the directory has the file `members`.
    #[must_use]
    pub fn has_members(&self) -> bool {
        self.format >= FORMAT_WITH_MEMBERS
    }

    /// Whether this directory replaced a lost one.
    #[must_use]
    pub fn is_recovered(&self) -> bool {
        self.recovered_at != RecoveredAt::NEVER
    }

    /// Marks the directory as recovered. One that may vote is not changed: it is already recovered, or has
    /// lost nothing.
    fn recover(&mut self, LostDirectory { at, cluster }: LostDirectory) -> Result<(), Disagreement> {
        assert!(at != RecoveredAt::NEVER, "a recovery needs a timestamp");
        if self.entitled {
            return if self.is_recovered() { Ok(()) } else { Err(Disagreement::NotLost) };
        }
        // A restored directory has all its data, although it may not vote yet.
        if self.cluster != self.origin && !self.is_recovered() && self.node.0 <= self.nodes {
            return Err(Disagreement::NotLost);
        }
        self.recovered_at = self.recovered_at.max(at);
        self.cluster = cluster.unwrap_or(self.cluster);
        Ok(())
    }
}

impl IdentityConfig {
    /// Why [`IdentityStore::open_or_create`] would refuse this start, unless the directory is an old copy.
    #[doc(hidden)]
    #[must_use]
    pub fn disagreement(&self, kept: &Identity) -> Option<Disagreement> {
        disagreement(kept, self).or_else(|| kept.clone().recover(self.recovery?).err())
    }

    fn new_identity(&self, directory: DirectoryId, is_spread: bool) -> Identity {
        Identity {
            node: self.node,
            directory,
            cluster: self.cluster,
            origin: self.cluster,
            nodes: self.nodes,
            shards: self.shards,
            lanes: self.lanes,
            is_spread,
            cluster_hash: self.cluster_hash,
            recovered_at: RecoveredAt::NEVER,
            peers: BTreeMap::new(),
            upgraded: BTreeSet::new(),
            minors: BTreeMap::new(),
            entitled: false,
            format: DIRECTORY_FORMAT,
            start_id: 0,
            ancestors: Ancestors::default(),
        }
    }
}

/// Opens the file `members` of a directory that must have one.
pub(crate) async fn open_members<E: Env>(env: E, dir: &Path) -> Result<(TwoCopyFile<E>, Vec<u8>), OpenError> {
    let (file, payload, _) = TwoCopyFile::open(env, dir, TwoCopyKind::Members, Copies::Both).await?;
    let path = dir.join(TwoCopyKind::Members.names()[0]);
    Ok((file, payload.ok_or(Damage { file: path, offset: 0, kind: DamageKind::CopiesMissing })?))
}

/// The file `members` before its first use. An interrupted attempt may have left copies.
async fn new_members_file<E: Env>(env: E, dir: &Path) -> Result<TwoCopyFile<E>, LogFailure> {
    match TwoCopyFile::open(env.clone(), dir, TwoCopyKind::Members, Copies::Both).await {
        Ok((file, ..)) => Ok(file),
        Err(OpenError::Failed(failure) | OpenError::DiskFull(failure)) => Err(failure),
        Err(_) => Ok(TwoCopyFile::replacing(env, dir, TwoCopyKind::Members)),
    }
}

/// Creates a directory if it is missing, syncs its parent, and lists it.
pub(crate) async fn prepared_dir<E: Env>(env: &E, dir: &Path) -> Result<Vec<String>, OpenError> {
    let failed = |source| LogFailure::new(LogOperation::Directory, dir, source);
    env.create_dir(dir).await.map_err(failed)?;
    if let Some(parent) = dir.parent().filter(|parent| !parent.as_os_str().is_empty()) {
        env.sync_dir(parent).await.map_err(failed)?;
    }
    Ok(env.list(dir).await.map_err(failed)?)
}

fn disagreement(kept: &Identity, asked: &IdentityConfig) -> Option<Disagreement> {
    if kept.node != asked.node {
        Some(Disagreement::Node { kept: kept.node, asked: asked.node })
    } else if kept.nodes != asked.nodes {
        Some(Disagreement::Nodes { kept: kept.nodes, asked: asked.nodes })
    } else if kept.shards != asked.shards {
        Some(Disagreement::Shards { kept: kept.shards, asked: asked.shards })
    } else if kept.origin != asked.cluster {
        Some(Disagreement::Cluster { kept: kept.origin, asked: asked.cluster })
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONFIG: IdentityConfig = IdentityConfig {
        node: NodeId(2),
        cluster: ClusterId(77),
        nodes: 3,
        shards: 8,
        lanes: 2,
        cluster_hash: u64::MAX,
        recovery: None,
    };

    #[test]
    fn only_versions_7_to_9_are_spread_and_have_more_lanes_than_shards() {
        let path = Path::new("identity-a");
        let fresh = IdentityConfig { lanes: 64, ..CONFIG }.new_identity(DirectoryId(5), true);
        for (format, stored) in [(4, 7), (5, 8), (6, 9)] {
            let identity = Identity { format, ..fresh.clone() };
            let mut bytes = encode(&identity);
            assert_eq!(bytes[..4], [stored, 0, 0, 0]);
            assert!(matches!(decode(&bytes, path), Ok(Some(back)) if back == identity));
            bytes[0] = stored - 3;
            assert!(matches!(decode(&bytes, path), Ok(None)), "version {format} with 64 lanes");
            bytes[0] = stored + 6;
            assert!(matches!(decode(&bytes, path), Ok(Some(back)) if back == identity));
            bytes[0] = 17;
            assert!(matches!(decode(&bytes, path), Err(OpenError::Format { found: 17, known: 16, .. })));
        }
    }

    #[test]
    fn an_identity_round_trips() {
        let mut identity = CONFIG.new_identity(DirectoryId(5), false);
        let peer = |directory, at| PeerDirectory {
            directory: DirectoryId(directory),
            recovered_at: RecoveredAt(at),
        };
        identity.recovered_at = RecoveredAt(11);
        identity.peers.insert(NodeId(1), peer(9, 0));
        identity.peers.insert(NodeId(3), peer(10, 12));
        identity.upgraded.extend([NodeId(1), NodeId(3)]);
        identity.minors.insert(NodeId(3), 4);
        identity.entitled = true;
        identity.cluster = ClusterId(78);
        let bytes = encode(&identity);
        let path = Path::new("identity-a");
        assert!(matches!(decode(&bytes, path), Ok(Some(back)) if back == identity));
        for len in 4..bytes.len() {
            assert!(matches!(decode(&bytes[..len], path), Ok(None)), "cut to {len}");
        }
    }
}
