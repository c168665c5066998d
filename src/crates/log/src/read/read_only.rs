//! Reads the identity and the lanes of a stopped node without changing them, for a restore.
//!
//! A lane is scanned and indexed as at a start, so both agree on torn tails and holes. The steps of recovery
//! that write are left out.
//!
//! Invariants:
//! - No file is created, written or removed. The result depends only on the contents of the files.
//! - The entries of a shard are consecutive, and are a log that the replica once had.
//! - Memory is bounded by the index and one read window.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use distribkv_base::ids::{Index, NodeId, ShardId, Term};
use distribkv_env::Env;
use distribkv_raft::{Entry, Membership, Standing};

use super::index::{ShardIndex, Span};
use super::reader::entries_of;
use super::segment_file::{FileScan, SegmentFile};
use crate::config::{LaneConfig, OnDamage};
use crate::error::{Damage, DamageKind, OpenError};
use crate::format::batch::SegmentId;
use crate::format::segment::segment_name;
use crate::metadata::features::Features;
use crate::metadata::identity::{self, Identity};
use crate::metadata::manifest::{Manifest, ManifestFile};
use crate::metadata::reach::ReachFiles;
use crate::metadata::shard_marks::ShardMarks;
use crate::metadata::starts::StartsStore;
use crate::metadata::two_copy_file::{Copies, TwoCopyFile, TwoCopyKind};
use crate::recovery::pass::scan_segments;
use crate::recovery::scan::NoBatch;

/// Reads the features that a data directory requires.
pub async fn read_features<E: Env>(env: &E, dir: &Path) -> Result<Features, OpenError> {
    let (_, payload, _) = TwoCopyFile::open(env.clone(), dir, TwoCopyKind::Identity, Copies::Both).await?;
    Ok(Features::of(&payload.unwrap_or_default()))
}

/// Reads the identity of a data directory; `None` if it has none.
pub async fn read_identity<E: Env>(env: &E, dir: &Path) -> Result<Option<Identity>, OpenError> {
    let (_, payload, _) = TwoCopyFile::open(env.clone(), dir, TwoCopyKind::Identity, Copies::Both).await?;
    let Some(payload) = payload else { return Ok(None) };
    let file = dir.join(TwoCopyKind::Identity.names()[0]);
    let identity = identity::decode(&payload, &file)?;
    Ok(Some(identity.ok_or(Damage { file, offset: 0, kind: DamageKind::Content })?))
}

/// Reads the payload of the file `members`, which the directory must have.
pub async fn read_members<E: Env>(env: &E, dir: &Path) -> Result<Vec<u8>, OpenError> {
    Ok(identity::open_members(env.clone(), dir).await?.1)
}

/// Whether a peer has refused the directory as an old copy.
pub async fn is_old_copy<E: Env>(env: &E, dir: &Path, identity: &Identity) -> bool {
    StartsStore::open(env.clone(), dir, identity).await.is_ok_and(|starts| starts.get().superseded.is_some())
}

/// The usable entries of one shard.
#[derive(Clone, Debug, Default)]
pub struct ShardLog {
    spans: Vec<Span>,
    /// The first index and the term of each run of entries with equal terms.
    terms: Vec<(Index, Term)>,
    /// The highest index that the replica is known to have had, usable or not.
    pub known_end: Index,
    /// The recorded commit index.
    pub commit: Index,
    /// The standing that a start would find, if the log has one.
    pub standing: Option<Standing>,
    membership: Option<Membership>,
}

impl ShardLog {
    fn of(index: &ShardIndex) -> Self {
        let first = index.span_at(index.first());
        let spans = std::iter::successors(first, |span| index.span_at(Index(span.last.0.checked_add(1)?)));
        let standing = index.standing();
        let known_end = match standing {
            Some(Standing::Damaged { last_index, .. }) => last_index.max(index.last()),
            _ => index.last(),
        };
        let commit = index.hard_state().commit;
        let membership = index.membership().and_then(|data| Membership::decode(data.clone()).ok());
        Self { spans: spans.collect(), terms: index.terms(), known_end, commit, standing, membership }
    }

    /// Whether the replica had no vote, so that it may lack any part of the data.
    #[must_use]
    pub fn is_learner_on(&self, node: NodeId) -> bool {
        self.membership.as_ref().is_some_and(|own| !own.configuration.has_voter(node, own.replica))
    }

    /// The term of an entry, if it is usable.
    pub fn term_at(&self, index: Index) -> Option<Term> {
        self.span_at(index)?;
        self.terms.iter().rev().find(|(first, _)| *first <= index).map(|(_, term)| *term)
    }

    fn span_at(&self, index: Index) -> Option<Span> {
        let at = self.spans.partition_point(|span| span.last < index);
        self.spans.get(at).copied().filter(|span| span.first <= index)
    }
}

/// A lane of a stopped node.
pub struct ReadOnlyLane {
    pub dir: PathBuf,
    pub manifest: Manifest,
    /// The logs have no record from before these.
    pub marks: ShardMarks,
    /// The damage that the scan skipped.
    pub damages: Vec<Damage>,
}

impl ReadOnlyLane {
    /// Scans a lane, skipping damage. Returns it with the logs of `shards`, and ignores any others.
    ///
    /// # Errors
    /// The manifest is lost, a format is unknown, or a file cannot be opened.
    pub async fn open<E: Env>(
        env: &E,
        dir: PathBuf,
        config: LaneConfig,
        shards: &[ShardId],
    ) -> Result<(Self, BTreeMap<ShardId, ShardLog>), OpenError> {
        let config = LaneConfig { damage: OnDamage::Lose(shards.to_vec()), ..config };
        let ManifestFile { manifest, marks, .. } =
            ManifestFile::open(env.clone(), &dir, config.lane, Copies::Both).await?.0;
        if manifest.segments.is_empty() {
            let file = dir.join(TwoCopyKind::Manifest.names()[0]);
            return Err(Damage { file, offset: 0, kind: DamageKind::CopiesMissing }.into());
        }
        let reach = ReachFiles::read(env, &dir, &manifest).await?.newest();
        let mut scan = scan_segments(env, &dir, &config, &manifest, &marks, reach).await?;
        scan.accept_uncovered();
        scan.index.remove_shards(|shard| !shards.contains(&shard));
        // Closing a hole may set the entries behind it aside.
        let ends: Vec<_> =
            shards.iter().map(|shard| scan.index.shard(*shard).map(ShardIndex::last)).collect();
        if scan.ends_in_hole {
            scan.index.begin_missing(shards.iter().copied());
        }
        // No replica starts from these standings, so their episode does not matter.
        scan.index.survivors(&manifest.tables, || 1);
        let mut logs = BTreeMap::new();
        for (shard, end) in shards.iter().zip(ends) {
            let mut log = scan.index.shard(*shard).map(ShardLog::of).unwrap_or_default();
            log.known_end = log.known_end.max(end.unwrap_or_default());
            logs.insert(*shard, log);
        }
        Ok((Self { dir, manifest, marks, damages: scan.damages }, logs))
    }
}

/// Reads the entries of one shard, batch by batch.
pub struct EntryReader<'a, E: Env> {
    env: &'a E,
    lane: &'a ReadOnlyLane,
    shard: ShardId,
    log: &'a ShardLog,
    open: Option<(SegmentId, FileScan<E>)>,
}

impl<'a, E: Env> EntryReader<'a, E> {
    pub fn new(env: &'a E, lane: &'a ReadOnlyLane, shard: ShardId, log: &'a ShardLog) -> Self {
        Self { env, lane, shard, log, open: None }
    }

    /// Returns the entries from `first` to the end of their batch; `None` if the log lacks `first`.
    ///
    /// # Errors
    /// The batch no longer reads as it did during the scan.
    pub async fn read(&mut self, first: Index) -> Result<Option<Vec<Entry>>, OpenError> {
        let Some(Span { last, at, .. }) = self.log.span_at(first) else { return Ok(None) };
        let (manifest, path) = (&self.lane.manifest, self.lane.dir.join(segment_name(at.segment)));
        let damage = |kind| Damage { file: path.clone(), offset: at.offset, kind };
        if self.open.as_ref().is_none_or(|(segment, _)| *segment != at.segment) {
            let meta = manifest.segments.iter().find(|meta| meta.id == at.segment);
            let meta = meta.expect("only segments of the manifest were scanned");
            let opened = SegmentFile::scan(self.env, &path, manifest.place(meta), meta).await?;
            self.open = opened.scan.map(|scan| (at.segment, scan));
        }
        let (_, scan) = self.open.as_mut().ok_or_else(|| damage(DamageKind::SegmentMissing))?;
        let (batch, _) = scan.batch_at(at.offset).await?.map_err(|found| match found {
            NoBatch::Invalid(found) => damage(DamageKind::Unreadable { found }),
            NoBatch::Unreadable(bad) => Damage::of_block(path.clone(), bad),
        })?;
        let held = entries_of(self.shard, &batch, first, last).unwrap_or_default();
        if !held.iter().map(|(index, ..)| index.0).eq(first.0..=last.0) {
            return Err(damage(DamageKind::Content).into());
        }
        let entry = |(index, term, data)| Entry { index, term, data: Bytes::copy_from_slice(data) };
        Ok(Some(held.into_iter().map(entry).collect()))
    }
}
