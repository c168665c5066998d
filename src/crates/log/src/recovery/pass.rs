//! Recovery's pass over the segments. It finds the end of each one and tells a torn tail from damage.
//!
//! ```text
//!  batch at the position ── valid, in order ──► next position
//!        │ not valid
//!        ├─ a recorded end lies past it ─────────────────────────────────► damage
//!        ├─ a valid batch in the rest of the lane knew it to be durable ─► damage
//!        ├─ the next segment begins with the expected batch ─────────────► the segment ended here
//!        ├─ the reach mark names it or a later batch ────────────────────► damage
//!        ├─ an unreadable block may have held one of these batches ──────► damage
//!        └─ none of these ──────────► end of the log: a torn tail, or blocks that were never used
//!
//!  damage ─┬─ no peers to repair from ─► the start stops
//!          └─ peers have the data ─────► continue with the next valid batch, however far away it is
//! ```
//!
//! Damage that is skipped leaves a hole of unknown contents in the log. The index records where it begins,
//! and decides which entries on either side of it can be used (`index::missing`).
//!
//! An unreadable block is neither a torn tail nor a proof of damage, only a *suspect*: it may have held the
//! expected batch, or one that covers it. A proof of damage settles the question, and so does a next
//! segment that begins with the expected batch. Otherwise the log ends in damage. There is one exception:
//! if the position of the expected batch still holds the zeros of preallocation, no batch was written there
//! and none can follow, so unreadable blocks after it are harmless. In a recycled segment the position
//! holds old data instead of zeros, and a bad sector past the end is a suspect like any other.
//! A segment with a damaged header and no valid batch is always a suspect: its zeros may be damage too.
//!
//! The last batch found is *uncovered*: no later batch proves that it was durable, and its write may still
//! be in flight from a killed process. It counts for the end of the log but is not in the index yet;
//! recovery writes it again to the new segment. If the log ends in a suspect, the hole begins after that
//! batch.
//!
//! Invariants:
//! - The pass syncs files but writes nothing.
//! - A valid batch in a wrong position is damage, since no interrupted write produces one.
//! - Unreadable data is never truncated.
//! - The uncovered batch is the only one whose data stays in memory.
//!
//! The pass does not change the manifest, and a second pass over the same files makes the same decisions.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use distribkv_base::ids::ShardId;
use distribkv_base::planted::{Planted, PlantedBug};
use distribkv_env::{BLOCK_BYTES, Env};

use super::scan::NoBatch;
use crate::config::{LaneConfig, OnDamage};
use crate::error::{Damage, DamageKind, OpenError};
use crate::format::batch::{Batch, BatchSequence, FORMAT, NotABatch, Place, SegmentId};
use crate::format::record::RecordError;
use crate::format::segment::{SEGMENT_DATA_AT, segment_name};
use crate::metadata::manifest::{Manifest, Mark, SegmentMeta};
use crate::metadata::reach::Reach;
use crate::metadata::shard_marks::ShardMarks;
use crate::read::index::{LaneIndex, Notes, Position};
use crate::read::segment_file::{FileScan, Opened, SegmentFile};

/// A torn tail that was truncated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cut {
    /// The segment's file.
    pub file: PathBuf,
    /// Offset of the torn batch.
    pub offset: u64,
    /// The expected sequence of the torn batch.
    pub sequence: BatchSequence,
    /// Why it is not a valid batch.
    pub found: NotABatch,
}

impl std::fmt::Display for Cut {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { file, offset, sequence, found } = self;
        write!(f, "torn tail truncated: {} at byte {offset}, batch {}: {found}", file.display(), sequence.0)
    }
}

/// A position without the expected batch: the end of the segment, a torn tail, or damage. The following
/// segments decide which.
struct EndCandidate {
    segment: SegmentId,
    file: PathBuf,
    offset: u64,
    found: NoBatch,
    /// Whether the position still holds the zeros of preallocation.
    is_blank: bool,
    /// An unreadable block that may have held the expected batch or one that covers it, and its segment.
    suspect: Option<(SegmentId, Damage)>,
}

/// The last batch found so far, which no later batch covers.
pub(crate) struct UncoveredBatch {
    /// The previous batch.
    pub before: Mark,
    /// The batch itself.
    pub mark: Mark,
    pub at: Position,
    /// Its contents, for the index.
    pub notes: Notes,
    /// The place that its checksum was computed for.
    pub place: Place,
    /// The encoded batch, padding included.
    pub bytes: Vec<u8>,
}

/// The log as it was found on disk.
pub(crate) struct ScannedLog {
    /// The covered batches.
    pub index: LaneIndex,
    /// The last batch found, covered or not.
    pub last: Mark,
    /// The last covered batch of each segment.
    pub ends: BTreeMap<SegmentId, Mark>,
    /// The last batch, if no later one covers it.
    pub uncovered: Option<UncoveredBatch>,
    /// Where the data of each segment ends, uncovered batches included.
    pub data_ends: BTreeMap<SegmentId, u64>,
    /// The segments without a recorded end.
    pub open_segments: Vec<SegmentId>,
    /// The torn tail, if the log ends in an incomplete batch.
    pub cut: Option<Cut>,
    /// Skipped damage.
    pub damages: Vec<Damage>,
    pub damaged: BTreeSet<SegmentId>,
    /// Whether the log ends in a hole, which begins after the uncovered batch.
    pub ends_in_hole: bool,
    /// Number of batches.
    pub batches: u64,
    /// Their total size on disk.
    pub bytes: u64,
}

/// State of the pass.
struct RecoveryScan<'a> {
    config: &'a LaneConfig,
    marks: &'a ShardMarks,
    log: ScannedLog,
    end_candidate: Option<EndCandidate>,
    /// Whether the pass is inside a hole: the next batch may have any later sequence.
    is_in_hole: bool,
    /// The previous segment, if its end is not recorded.
    previous_open: Option<SegmentId>,
    /// Damage to the header of the current segment.
    header_damage: Option<Damage>,
    spare_notes: Notes,
}

/// Reads all segments and syncs the data that was read.
pub(crate) async fn scan_segments<E: Env>(
    env: &E,
    dir: &Path,
    config: &LaneConfig,
    manifest: &Manifest,
    marks: &ShardMarks,
    mut reach: Option<Reach>,
) -> Result<ScannedLog, OpenError> {
    let mut pass = RecoveryScan::new(config, marks, manifest.start);
    for meta in &manifest.segments {
        let path = dir.join(segment_name(meta.id));
        let place = manifest.place(meta);
        let Opened { scan, damage } = SegmentFile::scan(env, &path, place, meta).await?;
        let is_length = |damage: &Damage| matches!(damage.kind, DamageKind::SegmentLength { .. });
        let is_short = damage.as_ref().is_some_and(is_length);
        pass.header_damage.clone_from(&damage);
        if config.planted.is(PlantedBug::HeaderDamageIgnored) {
            pass.header_damage = None;
        }
        match (scan, damage) {
            (Some(mut scan), damage) => {
                if let Some(damage) = damage {
                    pass.record_damage(meta.id, damage)?;
                }
                pass.scan_segment(&mut scan, meta, place).await?;
                // A killed process may have left data that is readable but not durable. A segment with a
                // recorded end needs no sync, because an end is recorded only after its batches are durable.
                let mut is_durable = meta.end.is_some();
                if config.planted.is(PlantedBug::RecoveryActsOnUnsynced) {
                    is_durable = true;
                }
                if !is_durable {
                    scan.source().sync().await?;
                }
                scan.into_source().close().await?;
            }
            (None, Some(damage)) => {
                pass.skip_damage(meta.id, damage)?;
                pass.log.last = meta.end.unwrap_or(pass.log.last);
            }
            (None, None) => {}
        }
        pass.end_segment(meta, is_short);
    }
    if config.planted.is(PlantedBug::ReachIgnored) {
        reach = None;
    }
    if let Some(reach) = reach {
        pass.check_reach(reach);
    }
    pass.end()?;
    pass.keep_damaged(manifest);
    pass.log.cut = pass.cut();
    if config.planted.is(PlantedBug::TornTailMisread)
        && let Some(cut) = pass.log.cut.take()
    {
        let kind = DamageKind::Unreadable { found: cut.found };
        return Err(Damage { file: cut.file, offset: cut.offset, kind }.into());
    }
    Ok(pass.log)
}

impl ScannedLog {
    fn new(start: Mark, planted: Planted) -> Self {
        Self {
            index: LaneIndex::new(planted),
            last: start,
            ends: BTreeMap::new(),
            uncovered: None,
            data_ends: BTreeMap::new(),
            open_segments: Vec::new(),
            cut: None,
            damages: Vec::new(),
            damaged: BTreeSet::new(),
            ends_in_hole: false,
            batches: 0,
            bytes: 0,
        }
    }

    fn add_damage(&mut self, segment: SegmentId, damage: Damage) {
        // A damaged header is found once when its segment is opened, and again as a suspect.
        if damage.offset > 0 || !self.damages.contains(&damage) {
            self.damages.push(damage);
        }
        self.damaged.insert(segment);
    }

    /// Adds the uncovered batch to the index: a later batch or a recorded end covers it now. Returns its
    /// notes, whose allocation can be reused.
    pub fn accept_uncovered(&mut self) -> Option<Notes> {
        let uncovered = self.uncovered.take()?;
        self.index.apply(uncovered.at, &uncovered.notes);
        self.ends.insert(uncovered.at.segment, uncovered.mark);
        Some(uncovered.notes)
    }
}

impl<'a> RecoveryScan<'a> {
    fn new(config: &'a LaneConfig, marks: &'a ShardMarks, start: Mark) -> Self {
        Self {
            config,
            marks,
            log: ScannedLog::new(start, config.planted),
            end_candidate: None,
            is_in_hole: false,
            previous_open: None,
            header_damage: None,
            spare_notes: Notes::default(),
        }
    }

    /// The torn tail, if the log ends in an incomplete batch.
    fn cut(&self) -> Option<Cut> {
        let EndCandidate { file, offset, found: NoBatch::Invalid(found), .. } =
            self.end_candidate.as_ref()?
        else {
            return None;
        };
        // An unused position looks like these two: zeros, or a batch of the file's previous use. The log ends
        // here either way, and only the report differs.
        let is_torn = !matches!(found, NotABatch::Magic | NotABatch::Foreign);
        let sequence = self.log.last.sequence.next();
        is_torn.then(|| Cut { file: file.clone(), offset: *offset, sequence, found: *found })
    }

    fn accept_uncovered(&mut self) {
        if let Some(notes) = self.log.accept_uncovered() {
            self.spare_notes = notes;
        }
    }

    /// Records damage that hides no batch, or returns it as the error that stops the start.
    fn record_damage(&mut self, segment: SegmentId, damage: Damage) -> Result<(), OpenError> {
        match &self.config.damage {
            OnDamage::Stop => Err(damage.into()),
            OnDamage::Lose(_) => {
                self.log.add_damage(segment, damage);
                Ok(())
            }
        }
    }

    /// Skips damage that hides batches, or returns it as the error that stops the start. After it, the log
    /// is unknown up to the next valid batch.
    fn skip_damage(&mut self, segment: SegmentId, damage: Damage) -> Result<(), OpenError> {
        self.record_damage(segment, damage)?;
        self.begin_hole();
        Ok(())
    }

    fn begin_hole(&mut self) {
        self.accept_uncovered();
        if let OnDamage::Lose(shards) = &self.config.damage {
            self.log.index.begin_missing(shards.iter().copied());
        }
        self.is_in_hole = true;
        if let Some(EndCandidate { segment, suspect: Some((of, damage)), .. }) = self.end_candidate.take() {
            self.log.add_damage(of, damage);
            self.log.damaged.insert(segment);
        }
    }

    /// Skips an end candidate that turned out to be a damaged batch.
    fn skip_end_candidate(
        &mut self,
        mut end_candidate: EndCandidate,
        covered_by: BatchSequence,
    ) -> Result<(), OpenError> {
        let sequence = self.log.last.sequence.next();
        let segment = end_candidate.segment;
        let file = end_candidate.file.clone();
        let offset = end_candidate.offset;
        let damage = match end_candidate.found {
            NoBatch::Invalid(found) => {
                Damage { file, offset, kind: DamageKind::Batch { sequence, covered_by, found } }
            }
            NoBatch::Unreadable(bad) => {
                end_candidate.suspect = None;
                Damage::of_block(file, bad)
            }
        };
        self.end_candidate = Some(end_candidate);
        self.skip_damage(segment, damage)?;
        self.log.ends.entry(segment).or_insert(self.log.last);
        Ok(())
    }

    /// Makes the end of the log a suspect if it lies before the reach mark. Without an end candidate, the
    /// log already ends in a hole.
    fn check_reach(&mut self, mark: Reach) {
        let (sequence, reach) = (self.log.last.sequence.next(), mark.sequence);
        if let Some(end) = self.end_candidate.as_mut()
            && sequence <= reach
        {
            let kind = DamageKind::BeforeReach { sequence, reach };
            let damage = Damage { file: end.file.clone(), offset: end.offset, kind };
            end.suspect.get_or_insert((mark.place.segment, damage));
        }
    }

    /// The suspect of a segment without a valid batch, if its header is damaged.
    fn header_suspect(&self, segment: SegmentId) -> Option<(SegmentId, Damage)> {
        self.header_damage.clone().map(|damage| (segment, damage))
    }

    /// Ends the pass. If the log ends in a suspect, that is damage. The hole begins only after the
    /// uncovered batch is carried over.
    fn end(&mut self) -> Result<(), OpenError> {
        if self.config.planted.is(PlantedBug::DamageCut) {
            return Ok(());
        }
        let end_candidate = self.end_candidate.take_if(|end_candidate| end_candidate.suspect.is_some());
        if let Some(EndCandidate { segment, suspect: Some((of, damage)), .. }) = end_candidate {
            self.record_damage(of, damage)?;
            self.log.damaged.insert(segment);
            self.log.ends_in_hole = true;
        }
        Ok(())
    }

    /// Ends a segment. One that is shorter than it was created may have held more batches than were found.
    fn end_segment(&mut self, meta: &SegmentMeta, is_short: bool) {
        if is_short
            && self.end_candidate.as_ref().is_some_and(|end_candidate| end_candidate.segment == meta.id)
        {
            self.begin_hole();
        }
        self.previous_open = meta.end.is_none().then_some(meta.id);
        self.log.open_segments.extend(self.previous_open);
    }

    /// Keeps damaged segments in the manifest, even those without a valid batch; such a segment ends at the
    /// same batch as the one before it.
    fn keep_damaged(&mut self, manifest: &Manifest) {
        let mut last = manifest.start;
        for meta in &manifest.segments {
            if self.log.damaged.contains(&meta.id) {
                let found = self.log.ends.get(&meta.id).copied().unwrap_or(last);
                self.log.ends.insert(meta.id, meta.end.unwrap_or(found));
            }
            last = self.log.ends.get(&meta.id).copied().unwrap_or(last);
        }
    }

    async fn scan_segment<E: Env>(
        &mut self,
        scan: &mut FileScan<E>,
        meta: &SegmentMeta,
        place: Place,
    ) -> Result<(), OpenError> {
        if !self.continues_in(scan, meta).await? {
            return Ok(());
        }
        let mut offset = SEGMENT_DATA_AT;
        while meta.end.is_none_or(|end| self.log.last.sequence < end.sequence) {
            let path = scan.source().path().to_path_buf();
            if self.config.planted.is(PlantedBug::StaleBatchAccepted) {
                scan.claim(offset).await?;
            }
            match scan.batch_at(offset).await? {
                // The search for the end of a hole has found the original of a batch that was carried over.
                Ok((batch, _))
                    if self.is_in_hole
                        && let Some(end) = meta.end.filter(|end| end.sequence < batch.header.sequence) =>
                {
                    self.log.last = end;
                    return Ok(());
                }
                Ok((batch, bytes)) => {
                    self.take(&path, place, offset, &batch, bytes)?;
                    offset += batch.bytes() as u64;
                }
                Err(NoBatch::Invalid(NotABatch::Format(found))) => {
                    return Err(OpenError::Format { file: path, found, known: FORMAT });
                }
                Err(found) => match self.handle_missing_batch(scan, meta, offset, found).await? {
                    Some(next) => offset = next,
                    None => return Ok(()),
                },
            }
        }
        self.accept_uncovered();
        if meta.end.is_some_and(|end| end != self.log.last) {
            let kind = DamageKind::Chain { sequence: self.log.last.sequence };
            self.skip_damage(meta.id, Damage { file: scan.source().path().to_path_buf(), offset, kind })?;
            self.log.last = meta.end.unwrap_or(self.log.last);
        }
        Ok(())
    }

    /// Whether the log continues in this segment. It does, unless the previous segment ended at an
    /// undecided position. Then the first batch decides: the log continues if it is the expected one, and
    /// if it covers the missing batch, that position is damage.
    async fn continues_in<E: Env>(
        &mut self,
        scan: &mut FileScan<E>,
        meta: &SegmentMeta,
    ) -> Result<bool, OpenError> {
        let Some(mut end_candidate) = self.end_candidate.take() else { return Ok(true) };
        let sequence = self.log.last.sequence.next();
        let path = scan.source().path().to_path_buf();
        if self.config.planted.is(PlantedBug::StaleBatchAccepted) {
            scan.claim(SEGMENT_DATA_AT).await?;
            if scan.batch_at(SEGMENT_DATA_AT).await?.is_ok() {
                return Ok(true);
            }
        }
        let first = scan.batch_at(SEGMENT_DATA_AT).await?.map(|(batch, _)| batch.header);
        match first {
            // No batch is missing: the previous segment simply ended at that position.
            Ok(header) if header.sequence == sequence => return Ok(true),
            Ok(header) if header.durable_through < sequence => {
                let kind = DamageKind::OutOfOrder { expected: sequence, found: header.sequence };
                self.end_candidate = Some(end_candidate);
                self.skip_damage(meta.id, Damage { file: path, offset: SEGMENT_DATA_AT, kind })?;
                return Ok(true);
            }
            Ok(_) | Err(_) => {}
        }
        if self.config.planted.is(PlantedBug::DamageCut) {
            self.end_candidate = Some(end_candidate);
            return Ok(false);
        }
        let evidence = scan.evidence(SEGMENT_DATA_AT, sequence).await?;
        let Some(covered_by) = evidence.covered_by.or(meta.end.map(|end| end.sequence)) else {
            end_candidate.is_blank &= scan.is_blank(SEGMENT_DATA_AT).await?;
            if !end_candidate.is_blank && end_candidate.suspect.is_none() && !self.is_in_hole {
                end_candidate.suspect = evidence.bad.map(|bad| (meta.id, Damage::of_block(path, bad)));
            }
            end_candidate.suspect = end_candidate.suspect.or_else(|| self.header_suspect(meta.id));
            self.end_candidate = Some(end_candidate);
            return Ok(false);
        };
        if let Err(NoBatch::Unreadable(bad)) = first
            && end_candidate.is_blank
        {
            // The position in the previous segment was never written, so the missing batch was here.
            self.skip_damage(meta.id, Damage::of_block(path, bad))?;
            self.log.ends.entry(end_candidate.segment).or_insert(self.log.last);
        } else {
            self.skip_end_candidate(end_candidate, covered_by)?;
        }
        Ok(true)
    }

    /// Handles a position without a valid batch. Returns the next position to read in this segment, if any.
    async fn handle_missing_batch<E: Env>(
        &mut self,
        scan: &mut FileScan<E>,
        meta: &SegmentMeta,
        offset: u64,
        found: NoBatch,
    ) -> Result<Option<u64>, OpenError> {
        let sequence = self.log.last.sequence.next();
        let file = scan.source().path().to_path_buf();
        let evidence = scan.evidence(offset, sequence).await?;
        let mut damage = match (found, meta.end, evidence.covered_by) {
            // Nothing in this segment proves that the batch was durable. A later segment or the reach mark
            // still may, so the position is only a candidate for the end.
            (_, None, None) => None,
            (NoBatch::Unreadable(bad), _, _) => Some(Damage::of_block(file.clone(), bad)),
            (NoBatch::Invalid(found), Some(end), _) => {
                let kind = DamageKind::BeforeEnd { sequence, end: end.sequence, found };
                Some(Damage { file: file.clone(), offset, kind })
            }
            (NoBatch::Invalid(found), None, Some(covered_by)) => {
                let kind = DamageKind::Batch { sequence, covered_by, found };
                Some(Damage { file: file.clone(), offset, kind })
            }
        };
        if self.config.planted.is(PlantedBug::DamageCut) {
            damage = None;
        }
        let Some(damage) = damage else {
            let is_blank = scan.is_blank(offset).await?;
            let suspect = if !is_blank && !self.is_in_hole { evidence.bad } else { None };
            let mut suspect = suspect.map(|bad| (meta.id, Damage::of_block(file.clone(), bad)));
            // A damaged header is a suspect only if the segment's first batch is missing.
            if suspect.is_none() && offset == SEGMENT_DATA_AT {
                suspect = self.header_suspect(meta.id);
            }
            self.end_candidate =
                Some(EndCandidate { segment: meta.id, file, offset, found, is_blank, suspect });
            return Ok(None);
        };
        if !self.is_in_hole {
            self.skip_damage(meta.id, damage)?;
        }
        let next = scan.next_batch_after(offset + BLOCK_BYTES as u64, self.log.last.sequence).await?;
        if next.is_none() {
            self.log.last = meta.end.unwrap_or(self.log.last);
        }
        Ok(next)
    }

    fn take(
        &mut self,
        path: &Path,
        place: Place,
        offset: u64,
        batch: &Batch<'_>,
        bytes: &[u8],
    ) -> Result<(), OpenError> {
        if !self.check_order(path, place, offset, batch)? {
            return Ok(());
        }
        let mut kept = self
            .log
            .uncovered
            .as_mut()
            .map(|uncovered| std::mem::take(&mut uncovered.bytes))
            .unwrap_or_default();
        // This batch was formed after the previous one was durable, so that one can enter the index.
        self.accept_uncovered();
        if self.is_in_hole {
            // A hole that ends before the mark of a shard held nothing of its replica.
            self.log.index.remove_shards(|shard| self.marks.hides(shard, self.log.last.sequence));
        }

        let mut notes = std::mem::take(&mut self.spare_notes);
        notes.clear();
        let read = batch.each_record(|record| {
            if !self.is_before_mark(record.shard(), batch.header.sequence) {
                notes.add(&record);
            }
            Ok::<(), RecordError>(())
        });
        let before = self.log.last;
        let mark = Mark { sequence: self.log.last.sequence.next(), chain: batch.chain };
        self.log.last = mark;
        // The checksum is valid, so an interrupted write cannot explain a malformed record.
        if let Err(error) = read {
            let kind = DamageKind::Record(error);
            return self.skip_damage(place.segment, Damage { file: path.to_path_buf(), offset, kind });
        }
        kept.clear();
        kept.extend_from_slice(bytes);
        let len = u32::try_from(bytes.len()).expect("a batch is no longer than BATCH_BYTES_LIMIT");
        let at = Position { segment: place.segment, offset, bytes: len };
        self.log.data_ends.insert(place.segment, offset + u64::from(len));
        let place = self.config.place(place, bytes);
        self.log.uncovered = Some(UncoveredBatch { before, mark, at, notes, place, bytes: kept });
        self.is_in_hole = false;
        self.log.batches += 1;
        self.log.bytes += u64::from(len);
        Ok(())
    }

    /// Checks that a batch follows the last one. An older batch is damage and is skipped: returns false. A
    /// later batch proves that batches before it are missing; the chain continues from it, as it does at
    /// the end of a hole.
    fn check_order(
        &mut self,
        path: &Path,
        place: Place,
        offset: u64,
        batch: &Batch<'_>,
    ) -> Result<bool, OpenError> {
        if self.config.planted.is(PlantedBug::StaleBatchAccepted) {
            return Ok(true);
        }
        let (expected, sequence) = (self.log.last.sequence.next(), batch.header.sequence);
        if self.config.planted.is(PlantedBug::ChainIgnored) && sequence == expected {
            return Ok(true);
        }
        if sequence == expected && batch.header.before == self.log.last.chain {
            return Ok(true);
        }
        let kind = if sequence == expected {
            DamageKind::Chain { sequence }
        } else {
            DamageKind::OutOfOrder { expected, found: sequence }
        };
        if !self.is_in_hole || sequence < expected {
            self.skip_damage(place.segment, Damage { file: path.to_path_buf(), offset, kind })?;
        }
        let is_later = sequence >= expected;
        if is_later && let Some(before) = sequence.0.checked_sub(1) {
            self.log.last = Mark { sequence: BatchSequence(before), chain: batch.header.before };
            // The missing batches belong to the segment before this position. Its end includes them, so that
            // the log stays continuous if this batch is carried over, or that segment is released.
            let before = if offset == SEGMENT_DATA_AT { self.previous_open } else { Some(place.segment) };
            if let Some(segment) = before {
                self.log.ends.insert(segment, self.log.last);
            }
        }
        Ok(is_later)
    }

    fn is_before_mark(&self, shard: ShardId, batch: BatchSequence) -> bool {
        if self.config.planted.is(PlantedBug::RecordsBeforeMarkRecovered) {
            return false;
        }
        self.marks.hides(shard, batch)
    }
}
