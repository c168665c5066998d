//! Recovery: one pass over a lane's segments finds the end of the log, makes it durable, and only then acts
//! on it.
//!
//! ```text
//!  manifest ─► each segment, oldest first ─► where does it end? ─► sync the data that was read
//!           ─► a new segment, durable ─► manifest: ends recorded, empty segments dropped, the new one added
//!           ─► both copies durable ─► remove files that it does not name ─► the lane is open
//! ```
//!
//! # The end of the log
//!
//! A segment ends at its recorded end. Without one, it ends where the first batch of the next segment
//! continues with the expected sequence and chain, or else where no valid batch follows.
//!
//! An invalid position, where batch n is expected, is **damage** if any valid batch in the rest of the lane
//! knew n to be durable, or if a recorded end or the [reach mark](crate::metadata::reach) covers n. A valid
//! batch in a wrong position is damage too, since no interrupted write produces one. Otherwise the position
//! is the **torn tail** of a write that was never acknowledged, and the log is truncated: the end before it
//! is recorded. One case is not detected: damage that begins after the reach mark and includes the last batch
//! looks like a torn tail. An unreadable block never does. If it may have held batch n, or a batch that
//! covers n, the log ends in damage.
//!
//! # The last batch is carried over
//!
//! A killed process may leave one write in flight that reaches the disk some milliseconds later. It may be
//! the batch after the last one found, or the last one itself, which recovery may have read before it was
//! durable. No sync covers such a write, and no system call reliably waits for it. Therefore the last batch
//! is **carried over**: it is written again as the first batch of the new segment, with the same sequence,
//! and the end of the old segment is recorded before it. All earlier batches are covered, because the last
//! one knew them to be durable.
//!
//! # A full disk
//!
//! If the new segment does not fit, recovery frees the preallocated space after the end of the log, and makes
//! the segment as large as the disk allows. That space holds nothing that was acknowledged.
//!
//! # Why a crash is safe at any point
//!
//! Nothing is acted on before the single manifest change is durable. If the process crashes earlier, the
//! next start repeats the pass; it may find a later end if a delayed write has arrived since. After the
//! change, data past the recorded ends is ignored. So truncated data does not look like damage after a
//! second crash, and a delayed write can neither restore it nor overwrite anything in use: it reaches only
//! blocks past an end, or a file that is unlinked. Every start begins a new segment, and files of an
//! earlier process are not recycled.
//!
//! If damage is skipped, the remaining state of each shard is written after the carried batch, before the
//! manifest changes. A start that crashes earlier finds the damage unchanged.
//!
//! Invariants:
//! - Nothing is acted on before it is durable.
//! - Recovery never truncates or removes damage. If damage stops the start, nothing is written.
//! - Files are removed only if both copies of the manifest are intact and agree.
//! - Memory is bounded by one read window, the last batch and the index.
//!
//! Recovery runs on its lane's core. It prints nothing and returns its findings as [`Recovery`].

pub(crate) mod damaged_segments;
pub(crate) mod pass;
pub mod scan;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use distribkv_base::ids::{Index, ShardId, Term};
use distribkv_base::planted::PlantedBug;
use distribkv_env::{BLOCK_BYTES, Env, File, OpenMode};
use distribkv_raft::{Fragment, HardState, Membership, Standing};

use crate::config::{LaneConfig, OnDamage};
use crate::error::{Damage, DamageKind, LogFailure, LogOperation, OpenError};
use crate::format::batch::{Batch, BatchBuilder, BatchHeader, BatchSequence, Place, SegmentId, batch_bytes};
use crate::format::record::{
    END_BYTES, HARD_STATE_BYTES, RELEASED_BYTES, Record, RecordError, STANDING_RECORD_BYTES, entry_bytes,
};
use crate::format::segment::{SEGMENT_DATA_AT, segment_name, segment_of_name};
use crate::metadata::identity::prepared_dir;
use crate::metadata::manifest::{
    Manifest, ManifestFile, Mark, SegmentMeta, TableRef, TableSet, table_name, table_of_name,
};
use crate::metadata::reach::{Reach, ReachFiles};
use crate::metadata::shard_marks::{Holdings, ShardMark, ShardMarks};
use crate::metadata::two_copy_file::{Copies, CopiesReport, TwoCopyKind};
use crate::read::index::{Gap, LaneIndex, Notes, Position, Survivor};
use crate::write::active_segment::ActiveSegment;
use crate::write::preallocation::make_segment;
use pass::{Cut, ScannedLog, UncoveredBatch, scan_segments};

const LOG_TARGET: &str = "distribkv::log::recovery";

/// Survivors written in one batch.
const SURVIVORS_IN_BATCH: usize = 256;

/// Size of the records of one survivor, without its membership.
const SURVIVOR_BYTES: usize = HARD_STATE_BYTES + STANDING_RECORD_BYTES + RELEASED_BYTES + END_BYTES;

/// Unused space at the end of a segment is freed only above this size; less is not worth a system call.
const UNUSED_BYTES_MIN: u64 = 1 << 20;

const _: () = assert!(batch_bytes(SURVIVORS_IN_BATCH * SURVIVOR_BYTES) <= 64 << 10);

/// What a start knows beside the files of a lane.
pub struct OpenOptions<'a> {
    /// The size from which the segments grow.
    pub first_bytes: u64,
    /// Whether a group is deleted for good.
    pub is_deleted: &'a dyn Fn(ShardId) -> bool,
    pub holdings: Holdings,
}

impl Default for OpenOptions<'_> {
    fn default() -> Self {
        Self { first_bytes: u64::MAX, is_deleted: &|_| false, holdings: Holdings::default() }
    }
}

/// Findings of a start.
#[derive(Clone, Debug)]
pub struct Recovery {
    /// The shards that have records in the log.
    pub shards: BTreeMap<ShardId, RecoveredShard>,
    /// The newest run of each shard. The entries that it replaces may be missing from the log.
    pub tables: BTreeMap<ShardId, TableRef>,
    /// The oldest run of each shard that has several.
    pub bases: BTreeMap<ShardId, TableRef>,
    /// All files of each shard that has any.
    pub snapshots: BTreeMap<ShardId, TableSet>,
    /// Shards whose tables are marked as not trusted.
    pub doubted: BTreeSet<ShardId>,
    /// The torn tail, if one was truncated.
    pub cut: Option<Cut>,
    /// The last batch, if it was carried over to the new segment and is not a seal.
    pub carried: Option<BatchSequence>,
    /// Number of segments that hold batches.
    pub segments: usize,
    /// Total size of the batches on disk in bytes.
    pub bytes: u64,
    /// Number of batches.
    pub batches: u64,
    /// The state of the manifest's copies.
    pub manifest: CopiesReport,
    /// Damage that was skipped, by this start or an earlier one.
    pub damages: Vec<Damage>,
    /// The remaining state of the shards that may have lost data by damage found in this start.
    pub survivors: Vec<Survivor>,
    /// Files that the manifest does not name. They were kept because the manifest's copies were not both
    /// intact and equal.
    pub kept: Vec<PathBuf>,
    /// Files that the manifest does not name, which were removed.
    pub removed: Vec<PathBuf>,
}

/// What the log holds of one shard, all of it durable.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveredShard {
    /// Term, vote and commit index; the latter is at most `last_index`.
    pub hard_state: HardState,
    /// The first index and the term of each run of entries with equal terms. The first run starts at
    /// `first_index`.
    pub terms: Vec<(Index, Term)>,
    /// The last released index and its term.
    pub released: Option<(Index, Term)>,
    /// The replica's standing, if it was ever written.
    pub standing: Option<Standing>,
    /// The replica id and the configuration, if they were ever written.
    pub membership: Option<Membership>,
    /// The first index in the log; one past `last_index` if the log is empty.
    pub first_index: Index,
    /// The last index in the log; the last released index if the log is empty.
    pub last_index: Index,
    /// Intact entries that holes separate from the log.
    pub fragments: Vec<Fragment>,
}

/// A recovered log, from which the lane continues.
pub(super) struct RecoveredLog<E: Env> {
    /// The manifest as it is on disk.
    pub manifest: ManifestFile<E>,
    /// The files of the reach marks.
    pub reach: ReachFiles<E>,
    /// The durable batches.
    pub index: LaneIndex,
    /// The last batch.
    pub last: Mark,
    /// Whether it needs no seal.
    pub is_sealed: bool,
    /// The ends of the segments written by earlier processes, which are all but the current one.
    pub ends: BTreeMap<SegmentId, Mark>,
    pub damaged: BTreeSet<SegmentId>,
    /// The new segment.
    pub current: ActiveSegment<E>,
    /// The offset of the next batch in it.
    pub offset: u64,
}

/// Opens a lane's directory. Returns the log for the writer and readers, and the findings. The `added`
/// shards are recorded as empty and whole, unless the log shows that they have entered a term.
pub(super) async fn recover<E: Env>(
    env: &E,
    dir: &Path,
    config: &LaneConfig,
    options: &OpenOptions<'_>,
    added: &[ShardId],
) -> Result<(RecoveredLog<E>, Recovery), OpenError> {
    let names = prepared_dir(env, dir).await?;
    let found: Vec<SegmentId> = names.iter().filter_map(|name| segment_of_name(name)).collect();
    let (mut file, report) = open_manifest(env, dir, config, found.is_empty()).await?;
    check_catalog(dir, config, &options.holdings, &file.marks)?;
    let mut reach = ReachFiles::read(env, dir, &file.manifest).await?;
    let mut scan = scan_segments(env, dir, config, &file.manifest, &file.marks, reach.newest()).await?;
    if is_lost(config, &file)
        && let OnDamage::Lose(shards) = &config.damage
    {
        scan.damages.push(no_manifest(dir));
        scan.index.begin_missing(shards.iter().copied());
    }
    // The manifest that decides the removals below may come from a rename that a killed process never synced.
    env.sync_dir(dir).await.map_err(|source| LogFailure::new(LogOperation::Sync, dir, source))?;

    // These files are removed first to free their space: an earlier start may have failed on a full disk
    // after it created a segment and before it wrote the manifest.
    let mut unreferenced = Unreferenced { names, files: Vec::new(), are_removed: report.agree() };
    unreferenced.dispose(env, dir, &file.manifest).await?;
    found.iter().for_each(|id| file.manifest.skip_segment_id(*id));
    let (segment, salt) = (file.manifest.take_segment_id(), config.salt(env.random()));
    let place = Place { lane: config.lane, segment, salt };
    if report.agree() {
        // An earlier start may have been interrupted before it freed this space, which the new segment may
        // need.
        free_unused_space(env, dir, &scan, |meta| meta.end.is_some(), &file.manifest.segments).await;
    }
    let carried = scan.uncovered.as_ref().filter(|last| !last.notes.is_seal()).map(|last| last.mark.sequence);
    let bytes = grown_bytes(&file.manifest, config).max(options.first_bytes.min(config.segment_bytes));
    let segment = create_segment(env, dir, config, place, bytes, &scan, added.len()).await?;
    let mut current = begin_segment(env, dir, config, segment, &mut scan).await?;
    drop_deleted(&mut scan.index, &mut file.manifest, options.is_deleted);
    mark_moved(&mut scan, &mut file, &options.holdings);
    let mut survivors = survivors(env, dir, config, &mut scan, &file.manifest.tables)?;
    add_empty(&mut survivors, added, &scan.index);
    write_survivors(env, &mut current, &mut scan, &survivors).await?;
    let is_sealed = carried.is_none() && survivors.is_empty();
    if !is_sealed {
        // The manifest change voids the previous mark, so this one goes first.
        reach.add(Reach { place, sequence: scan.last.sequence }).await?;
    }
    let ended_before = file.manifest.segments.iter().filter(|meta| meta.end.is_some());
    let ended_before: BTreeSet<SegmentId> = ended_before.map(|meta| meta.id).collect();
    record_ends(&mut file, &scan, config);
    file.manifest.enter(SegmentMeta { id: place.segment, salt, bytes: current.segment.bytes(), end: None });
    // The commit point of the recovery: the ends and the new segment take effect together.
    file.write().await?;
    free_unused_space(env, dir, &scan, |meta| !ended_before.contains(&meta.id), &file.manifest.segments)
        .await;

    let mut recovery = Recovery { carried, survivors, ..summarize(&scan, &file.manifest, report) };
    // The manifest change also dropped a spare without batches: its file is unreferenced now.
    unreferenced.dispose(env, dir, &file.manifest).await?;
    recovery.removed = unreferenced.remove_departed(env, &file).await?;
    let files = if report.agree() { &mut recovery.removed } else { &mut recovery.kept };
    files.append(&mut unreferenced.files);
    let NewSegment { segment: current, offset } = current;
    let ScannedLog { index, last, ends, damaged, .. } = scan;
    let log = RecoveredLog { manifest: file, reach, index, last, is_sealed, ends, damaged, current, offset };
    Ok((log, recovery))
}

/// Refuses a catalog that is older than a mark. It would delete a replica that may vote.
fn check_catalog(
    dir: &Path,
    config: &LaneConfig,
    holdings: &Holdings,
    marks: &ShardMarks,
) -> Result<(), Damage> {
    if config.planted.is(PlantedBug::OlderCatalogDeletesShard) {
        return Ok(());
    }
    let Some(shard) = holdings.outdated_by(marks) else { return Ok(()) };
    Err(Damage { file: dir.to_path_buf(), offset: 0, kind: DamageKind::OlderCatalog { shard } })
}

/// Drops the remains of the shards that have come or gone without a mark, and marks them.
fn mark_moved<E: Env>(scan: &mut ScannedLog, file: &mut ManifestFile<E>, holdings: &Holdings) {
    let last_batch = scan.last.sequence;
    file.marks.limit_to(last_batch);
    for (&shard, since) in &holdings.since {
        let revision = holdings.mark_revision(shard);
        let has_remains = scan.index.shard(shard).is_some() || file.manifest.tables.contains_key(&shard);
        let marked = file.marks.revision_of(shard);
        if since.map_or(has_remains || marked == 0, |since| since > marked) {
            scan.index.remove_shards(|other| other == shard);
            file.manifest.remove_shard(shard);
            file.marks.set(shard, ShardMark { revision, last_batch });
        }
    }
}

/// Forgets the deleted shards. Released segments have left gaps in their records.
fn drop_deleted(index: &mut LaneIndex, manifest: &mut Manifest, is_deleted: &dyn Fn(ShardId) -> bool) {
    index.remove_shards(is_deleted);
    let deleted: Vec<_> = manifest.tables.keys().copied().filter(|shard| is_deleted(*shard)).collect();
    for shard in deleted {
        manifest.remove_shard(shard);
    }
}

/// The new segment, and the offset of the next batch in it.
struct NewSegment<E: Env> {
    segment: ActiveSegment<E>,
    offset: u64,
}

impl<E: Env> NewSegment<E> {
    /// Writes a batch and adds it to the index.
    async fn write(&mut self, buf: E::Buf, notes: &Notes, index: &mut LaneIndex) -> Result<(), LogFailure> {
        let bytes = u32::try_from(buf.as_ref().len()).expect("a batch is no longer than BATCH_BYTES_LIMIT");
        self.segment.write(Rc::new(buf), self.offset).await?;
        let segment = self.segment.place().segment;
        index.apply(Position { segment, offset: self.offset, bytes }, notes);
        self.offset += u64::from(bytes);
        Ok(())
    }
}

/// Opens the manifest, or creates it for a new lane.
async fn open_manifest<E: Env>(
    env: &E,
    dir: &Path,
    config: &LaneConfig,
    is_empty: bool,
) -> Result<(ManifestFile<E>, CopiesReport), OpenError> {
    let (mut file, mut report) = ManifestFile::open(env.clone(), dir, config.lane, copies(config)).await?;
    let is_refused = is_lost(config, &file) && config.damage == OnDamage::Stop;
    if is_refused || (report.is_missing() && !is_empty) {
        return Err(no_manifest(dir).into());
    }
    if report.is_missing() {
        file.write().await?;
    }
    if config.planted.is(PlantedBug::OldCopyWins) {
        report.copies[1] = report.copies[0];
    }
    Ok((file, report))
}

/// Whether the contents of the lane are lost. After a complete start the manifest names at least one
/// segment. A manifest without segments was created by an interrupted start, so the loss still has to be
/// handled.
fn is_lost<E: Env>(config: &LaneConfig, file: &ManifestFile<E>) -> bool {
    config.was_there && file.manifest.segments.is_empty()
}

fn no_manifest(dir: &Path) -> Damage {
    let file = dir.join(TwoCopyKind::Manifest.names()[0]);
    Damage { file, offset: 0, kind: DamageKind::CopiesMissing }
}

/// Which copies of the manifest are written and read. Only a planted bug uses fewer than both.
fn copies(config: &LaneConfig) -> Copies {
    if config.planted.is(PlantedBug::OneCopyWritten) {
        return Copies::One;
    }
    if config.planted.is(PlantedBug::OldCopyWins) {
        return Copies::OldWins;
    }
    if config.planted.is(PlantedBug::DirectoryNotSynced) {
        return Copies::Unsynced;
    }
    Copies::Both
}

/// Creates the new segment. On a full disk it may be smaller than the others.
async fn create_segment<E: Env>(
    env: &E,
    dir: &Path,
    config: &LaneConfig,
    place: Place,
    wanted_bytes: u64,
    scan: &ScannedLog,
    added: usize,
) -> Result<ActiveSegment<E>, LogFailure> {
    let carried = scan.uncovered.as_ref().map(|uncovered| u64::from(uncovered.at.bytes));
    let needed = SEGMENT_DATA_AT + carried.unwrap_or(0) + survivors_bytes_max(config, scan, added);
    let mut bytes = wanted_bytes.max(needed);
    // A segment must not end without a batch, so an empty one needs room for the largest.
    let bytes_min = needed + carried.map_or(config.batch_bytes_max as u64, |_| 0);
    match make_segment(env, dir, place, bytes).await {
        Err(failure) if failure.may_pass() => {}
        made => return made,
    }
    // Damage stays on disk. There is none after the last batch, unless the log ends in a hole.
    let last = if scan.ends_in_hole { None } else { scan.uncovered.as_ref().map(|last| last.at.segment) };
    for id in scan.open_segments.iter().filter(|id| !scan.damaged.contains(id) || last == Some(**id)) {
        let data_end = scan.data_ends.get(id).copied().unwrap_or(SEGMENT_DATA_AT);
        free_from(env, &dir.join(segment_name(*id)), data_end).await;
    }
    loop {
        match make_segment(env, dir, place, bytes).await {
            Err(failure) if failure.may_pass() && bytes > bytes_min => {
                let blocks = bytes / BLOCK_BYTES as u64;
                bytes = bytes_min.max(blocks * 7 / 8 * BLOCK_BYTES as u64);
            }
            made => return made,
        }
    }
}

/// Carries the last batch over to the new segment.
async fn begin_segment<E: Env>(
    env: &E,
    dir: &Path,
    config: &LaneConfig,
    segment: ActiveSegment<E>,
    scan: &mut ScannedLog,
) -> Result<NewSegment<E>, OpenError> {
    if config.planted.is(PlantedBug::RecoveryActsOnUnsynced) {
        scan.accept_uncovered();
    }
    let place = *segment.place();
    let mut current = NewSegment { segment, offset: SEGMENT_DATA_AT };
    let Some(uncovered) = scan.uncovered.take() else { return Ok(current) };
    let mut buf = env.buf(uncovered.bytes.len());
    scan.last = carry(&uncovered, &place, buf.as_mut(), &dir.join(segment_name(place.segment)))?;
    current.write(buf, &uncovered.notes, &mut scan.index).await?;
    Ok(current)
}

/// Maximum size of the batches written by `write_survivors`.
fn survivors_bytes_max(config: &LaneConfig, scan: &ScannedLog, added: usize) -> u64 {
    let shards = match &config.damage {
        OnDamage::Lose(shards) => shards.len().max(scan.index.shards().count()),
        OnDamage::Stop => added,
    };
    let batches = shards.div_ceil(SURVIVORS_IN_BATCH);
    // The last batch is not in the index yet, and may have the largest membership.
    let memberships = scan.index.shards().filter_map(|(_, index)| Some(index.membership()?.len()));
    let last = scan.uncovered.as_ref().and_then(|last| last.notes.membership_bytes_max());
    let membership = memberships.chain(last).max().map_or(0, entry_bytes);
    (batches * batch_bytes(shards.min(SURVIVORS_IN_BATCH) * (SURVIVOR_BYTES + membership))) as u64
}

/// The remaining state of the shards that may have lost data. A gap in the entries of a single shard is
/// damage too.
fn survivors<E: Env>(
    env: &E,
    dir: &Path,
    config: &LaneConfig,
    scan: &mut ScannedLog,
    tables: &BTreeMap<ShardId, TableRef>,
) -> Result<Vec<Survivor>, OpenError> {
    if scan.ends_in_hole
        && let OnDamage::Lose(shards) = &config.damage
    {
        // The hole begins after the last batch, which was just carried over.
        scan.index.begin_missing(shards.iter().copied());
    }
    let mut survivors = scan.index.survivors(tables, || env.random());
    while let Some(Gap { shard, after, found }) = scan.index.gap() {
        let kind = DamageKind::Gap { shard, after, found };
        let damage = Damage { file: dir.to_path_buf(), offset: 0, kind };
        if config.damage == OnDamage::Stop {
            return Err(damage.into());
        }
        scan.damages.push(damage);
        scan.index.begin_missing([shard]);
        survivors.retain(|survivor| survivor.shard != shard);
        survivors.extend(scan.index.survivors(tables, || env.random()));
    }
    if config.damage == OnDamage::Stop && !survivors.is_empty() {
        // An end record names an entry that the log does not have.
        return Err(Damage { file: dir.to_path_buf(), offset: 0, kind: DamageKind::Content }.into());
    }
    if config.planted.is(PlantedBug::FragmentsDropped) {
        scan.index.drop_fragments();
    }
    Ok(survivors)
}

/// The size that the segments had grown to. A start keeps it, because the allocated space is what takes
/// deletes when another program has filled the disk.
fn grown_bytes(manifest: &Manifest, config: &LaneConfig) -> u64 {
    let largest = manifest.segments.iter().map(|meta| meta.bytes).max().unwrap_or(0);
    if largest >= config.segment_bytes {
        return config.segment_bytes;
    }
    // The largest is the spare, at twice the current size. Restarts alone must not make the log grow.
    (largest / 2).next_multiple_of(BLOCK_BYTES as u64)
}

/// Gives new shards their first state. It follows every hole, so later starts know that they lost nothing.
fn add_empty(survivors: &mut Vec<Survivor>, added: &[ShardId], index: &LaneIndex) {
    for &shard in added {
        let hard_state = HardState::default();
        if index.shard(shard).is_none_or(|known| known.hard_state() == hard_state) {
            let (standing, end) = (Standing::Whole, (Index(0), Term(0)));
            survivors.retain(|survivor| survivor.shard != shard);
            survivors.push(Survivor { shard, hard_state, standing, released: None, end, has_lost: false });
        }
    }
}

/// Writes the remaining state of the shards before anything depends on it, in as many batches as it needs.
async fn write_survivors<E: Env>(
    env: &E,
    current: &mut NewSegment<E>,
    scan: &mut ScannedLog,
    survivors: &[Survivor],
) -> Result<(), OpenError> {
    for some in survivors.chunks(SURVIVORS_IN_BATCH) {
        let membership_of =
            |it: &Survivor| Some((it.shard, scan.index.shard(it.shard)?.membership()?.clone()));
        let memberships: Vec<_> = some.iter().filter_map(membership_of).collect();
        let mut records: Vec<Record<'_>> = some.iter().flat_map(Survivor::records).collect();
        records.extend(memberships.iter().map(|(shard, data)| Record::Membership { shard: *shard, data }));
        let bytes = records.iter().map(Record::encoded_bytes).sum();
        let mut buf = env.buf(batch_bytes(bytes));
        let mut builder = BatchBuilder::new(buf.as_mut());
        let mut notes = Notes::default();
        for record in &records {
            notes.add(record);
            builder.put(record);
        }
        let Mark { sequence, chain: before } = scan.last;
        let header = BatchHeader { sequence: sequence.next(), durable_through: sequence, before };
        let chain = builder.finish(current.segment.place(), &header);
        current.write(buf, &notes, &mut scan.index).await?;
        scan.last = Mark { sequence: header.sequence, chain };
    }
    Ok(())
}

/// Encodes the uncovered batch again, for another segment.
fn carry(uncovered: &UncoveredBatch, place: &Place, buf: &mut [u8], path: &Path) -> Result<Mark, OpenError> {
    let damage = |kind| Damage { file: path.to_path_buf(), offset: SEGMENT_DATA_AT, kind };
    let batch = Batch::decode(&uncovered.bytes, &uncovered.place)
        .map_err(|found| damage(DamageKind::Unreadable { found }))?;
    // The checksum depends on the segment, so the bytes cannot be copied as they are.
    let mut builder = BatchBuilder::new(buf);
    let copied = batch.each_record(|record| {
        builder.put(&record);
        Ok::<(), RecordError>(())
    });
    copied.map_err(|error| damage(DamageKind::Record(error)))?;
    let Mark { sequence, chain } = uncovered.before;
    let header = BatchHeader { sequence: uncovered.mark.sequence, durable_through: sequence, before: chain };
    let chain = builder.finish(place, &header);
    Ok(Mark { sequence: uncovered.mark.sequence, chain })
}

/// Records the end of each segment and drops the segments without batches.
fn record_ends<E: Env>(file: &mut ManifestFile<E>, scan: &ScannedLog, config: &LaneConfig) {
    file.manifest.segments.retain(|segment| scan.ends.contains_key(&segment.id));
    if config.planted.is(PlantedBug::CutNotRecorded) {
        return;
    }
    for (id, end) in &scan.ends {
        file.manifest.record_end(*id, *end);
    }
}

/// Frees the preallocated but unused space at the end of closed segments. Otherwise a node that restarts
/// often would fill its disk. Nothing past a recorded end is read.
async fn free_unused_space<E: Env>(
    env: &E,
    dir: &Path,
    scan: &ScannedLog,
    is_wanted: impl Fn(&SegmentMeta) -> bool,
    segments: &[SegmentMeta],
) {
    let ended = |meta: &&SegmentMeta| scan.ends.contains_key(&meta.id) && !scan.damaged.contains(&meta.id);
    let unused = |meta: &SegmentMeta| Some((meta.id, *scan.data_ends.get(&meta.id)?, meta.bytes));
    let segments = segments.iter().filter(ended).filter(|meta| is_wanted(meta)).filter_map(unused);
    for (id, data_ends, _) in segments.filter(|(_, data_ends, bytes)| bytes - data_ends > UNUSED_BYTES_MIN) {
        free_from(env, &dir.join(segment_name(id)), data_ends).await;
    }
}

/// Frees the space of a segment from an offset on. A failure is harmless: the space stays allocated.
async fn free_from<E: Env>(env: &E, path: &Path, offset: u64) {
    let freed = async {
        let file = env.open(path, OpenMode::Durable).await?;
        file.free_from(offset).await?;
        file.close().await
    };
    if let Err(error) = freed.await {
        tracing::debug!(
            target: LOG_TARGET, %error, path = %path.display(), "cannot free the unused space of a segment"
        );
    }
}

/// The files of segments and tables that the manifest does not name.
struct Unreferenced {
    /// The names in the lane's directory.
    names: Vec<String>,
    /// The files found so far.
    files: Vec<PathBuf>,
    /// Whether they are removed, which is only allowed if both copies of the manifest are intact and agree.
    are_removed: bool,
}

impl Unreferenced {
    /// Finds the files that this manifest does not name, and removes them if that is allowed.
    async fn dispose<E: Env>(&mut self, env: &E, dir: &Path, manifest: &Manifest) -> Result<(), OpenError> {
        let mut found = self.find(dir, manifest);
        found.retain(|path| !self.files.contains(path));
        if self.are_removed && !found.is_empty() {
            for path in &found {
                let removed = env.remove(path).await;
                removed.map_err(|source| LogFailure::new(LogOperation::RemoveSegment, path, source))?;
            }
            env.sync_dir(dir)
                .await
                .map_err(|source| LogFailure::new(LogOperation::RemoveSegment, dir, source))?;
        }
        self.files.append(&mut found);
        Ok(())
    }

    /// Removes the kept tables of the shards that have had none since their mark, and returns them. A crash
    /// between the two copies of that mark leaves them.
    async fn remove_departed<E: Env>(
        &mut self,
        env: &E,
        file: &ManifestFile<E>,
    ) -> Result<Vec<PathBuf>, LogFailure> {
        if self.are_removed {
            return Ok(Vec::new());
        }
        let has_departed = |path: &mut PathBuf| {
            let table = path.file_name().and_then(|name| table_of_name(name.to_str()?));
            table.is_some_and(|(shard, _)| {
                file.marks.revision_of(shard) > 0 && !file.manifest.tables.contains_key(&shard)
            })
        };
        let departed: Vec<_> = self.files.extract_if(.., has_departed).collect();
        for path in &departed {
            env.remove(path)
                .await
                .map_err(|source| LogFailure::new(LogOperation::RemoveSegment, path, source))?;
        }
        Ok(departed)
    }

    fn find(&self, dir: &Path, manifest: &Manifest) -> Vec<PathBuf> {
        let segments = manifest.segments.iter().map(|segment| segment_name(segment.id));
        let tables = manifest.table_files().map(|(shard, table)| table_name(shard, table.generation));
        let named: BTreeSet<String> = segments.chain(tables).collect();
        let is_ours = |name: &str| segment_of_name(name).is_some() || table_of_name(name).is_some();
        let unnamed = self.names.iter().filter(|name| is_ours(name) && !named.contains(*name));
        unnamed.map(|name| dir.join(name)).collect()
    }
}

fn summarize(scan: &ScannedLog, manifest: &Manifest, copies: CopiesReport) -> Recovery {
    let shards = scan.index.shards().map(|(shard, index)| {
        let recovered = RecoveredShard {
            hard_state: index.hard_state(),
            terms: index.terms(),
            released: index.released(),
            standing: index.standing(),
            membership: index.membership().map(|data| {
                Membership::decode(data.clone()).expect("it was checked when its record was decoded")
            }),
            first_index: index.first(),
            last_index: index.last(),
            fragments: index.fragments(),
        };
        (shard, recovered)
    });
    Recovery {
        shards: shards.collect(),
        tables: manifest.tables.clone(),
        bases: manifest.bases.clone(),
        snapshots: manifest.tables.keys().map(|shard| (*shard, manifest.snapshot(*shard))).collect(),
        doubted: manifest.doubted.clone(),
        cut: scan.cut.clone(),
        carried: None,
        segments: scan.ends.len(),
        bytes: scan.bytes,
        batches: scan.batches,
        manifest: copies,
        damages: scan.damages.clone(),
        survivors: Vec::new(),
        kept: Vec::new(),
        removed: Vec::new(),
    }
}
