//! Reads the log of a lane as it is on disk: which batches are in place, lost or torn.
//!
//! ```text
//!  batch at the position ── as expected ──► next position
//!        │ not
//!        └─► block by block ─┬─ later batch that proves it durable ─► lost; continue after that batch
//!                            ├─ recorded end of the segment ────────► lost; continue after that end
//!                            ├─ next segment begins with it ────────► the segment ended here
//!                            ├─ reach mark at or after it ──────────► lost
//!                            └─ nothing ────────────────────────────► end of the log, torn or clean
//! ```
//!
//! A read error during this search is damage. It is only a note if the next segment continues the log, or
//! if nothing was ever written at the position where the log would continue.
//!
//! Invariant: a position counts as damaged if and only if a start considers it damaged. The data after it
//! are still read.

use std::io;
use std::ops::RangeInclusive;
use std::rc::Rc;

use distribkv_base::ids::{Index, ShardId};
use distribkv_env::BLOCK_BYTES;
use distribkv_log::ShardMarks;
use distribkv_log::format::batch::{Batch, BatchSequence, FORMAT, NotABatch};
use distribkv_log::format::record::RecordError;
use distribkv_log::format::segment::{SEGMENT_DATA_AT, is_segment_header, segment_name};
use distribkv_log::metadata::manifest::{Manifest, Mark, SegmentMeta};
use distribkv_log::metadata::reach::{REACH_NAMES, Reach};
use distribkv_log::read::index::{LaneIndex, Notes, Position};
use distribkv_log::recovery::scan::NoBatch;

use super::files::Files;
use super::finding::{BatchFault, Finding, Problem, Proof, Severity};
use super::groups::StoredGroups;
use super::segment::SegmentReader;
use super::two_copy_file::join;

/// The contents of a lane's log.
#[derive(Debug, Default)]
pub(super) struct LaneLog {
    /// The positions of the entries of each shard.
    pub(super) index: LaneIndex,
    /// The number of batches in place.
    pub(super) batches: u64,
    /// The number of their records.
    pub(super) records: u64,
}

/// A position without the expected batch.
struct Failing {
    file: String,
    offset: u64,
    found: NotABatch,
    /// Whether nothing was ever written there, nor at the beginning of any later segment.
    is_blank: bool,
    /// Unreadable blocks from there on.
    unread: Vec<Unread>,
}

/// Consecutive unreadable blocks.
struct Unread {
    file: String,
    offset: u64,
    end: u64,
    error: Rc<io::Error>,
}

struct LogScan<'a, F: Files> {
    files: &'a F,
    /// The shards of the lane. An unreadable batch may contain records of any of them.
    shards: &'a [ShardId],
    marks: &'a ShardMarks,
    findings: &'a mut Vec<Finding>,
    log: LaneLog,
    last: Mark,
    /// Whether the checksum of the previous batch is known. It is not after lost batches.
    is_chained: bool,
    failing: Option<Failing>,
    notes: Notes,
}

/// Reads all segments of a lane, and adds the problems to the findings.
pub(super) fn read_log<F: Files>(
    files: &F,
    dir: &str,
    manifest: &Manifest,
    marks: &ShardMarks,
    groups: Option<&StoredGroups>,
    findings: &mut Vec<Finding>,
) -> LaneLog {
    let shards = &groups.map(|groups| groups.in_lane(manifest.lane)).unwrap_or_default();
    let mut scan = LogScan {
        files,
        shards,
        marks,
        findings,
        log: LaneLog::default(),
        last: manifest.start,
        is_chained: true,
        failing: None,
        notes: Notes::default(),
    };
    for meta in &manifest.segments {
        scan.segment(&join(dir, &segment_name(meta.id)), manifest, meta);
    }
    scan.check_reach(dir, manifest);
    // Released segments leave gaps in the records of a deleted group.
    scan.log.index.remove_shards(|shard| groups.is_some_and(|groups| groups.is_deleted(shard, marks)));
    scan.end(dir)
}

impl<F: Files> LogScan<'_, F> {
    fn segment(&mut self, file: &str, manifest: &Manifest, meta: &SegmentMeta) {
        let place = manifest.place(meta);
        let bytes = match self.files.len(file) {
            Ok(found) if found != meta.bytes => {
                self.add(file, 0, Problem::Length { expected: meta.bytes, found });
                found.min(meta.bytes)
            }
            Ok(_) => meta.bytes,
            Err(error) => {
                self.unreadable(file, 0, error.into());
                0
            }
        };
        let mut reader = SegmentReader::new(self.files, file, place, bytes);
        match reader.header() {
            // The missing length was already reported.
            Ok([]) => {}
            Ok(header) if !is_segment_header(header, &place, meta.bytes) => {
                self.add(file, 0, Problem::SegmentHeader);
            }
            Ok(_) => {}
            Err(error) => self.unreadable(file, 0, error),
        }
        let at = self.batches(&mut reader, file, bytes, meta);
        match meta.end {
            Some(end) => self.recorded_end(file, at, end),
            None => self.fail(file, at, NotABatch::Magic, true),
        }
    }

    /// Reads the blocks of a segment up to its recorded end. Returns the offset at which it stopped.
    fn batches(
        &mut self,
        reader: &mut SegmentReader<'_, F>,
        file: &str,
        bytes: u64,
        meta: &SegmentMeta,
    ) -> u64 {
        let mut offset = SEGMENT_DATA_AT;
        while meta.end.is_none_or(|end| self.last.sequence < end.sequence) {
            if offset + BLOCK_BYTES as u64 > bytes {
                break;
            }
            match reader.batch_at(offset) {
                Ok((batch, whole)) => {
                    let (segment, len) = (meta.id, batch.bytes() as u64);
                    let bytes = u32::try_from(len).expect("a batch has at most BATCH_BYTES_LIMIT bytes");
                    if self.belongs(file, offset, &batch) {
                        self.take(file, Position { segment, offset, bytes }, &batch);
                        self.check_padding(file, offset, &batch, whole);
                    } else if self.failing.is_some() {
                        // The search for a proof goes block by block, and does not skip the length of an
                        // unrelated batch.
                        offset += BLOCK_BYTES as u64;
                        continue;
                    }
                    offset += len;
                }
                Err(NoBatch::Invalid(NotABatch::Format(found))) => {
                    self.add_as(Severity::Fatal, file, offset, Problem::Format { found, known: FORMAT });
                    self.fail(file, offset, NotABatch::Format(found), false);
                    break;
                }
                Err(NoBatch::Invalid(found)) => {
                    let is_place = self.failing.is_none() || offset == SEGMENT_DATA_AT;
                    self.fail(file, offset, found, is_place && reader.is_blank(offset));
                    offset += BLOCK_BYTES as u64;
                }
                Err(NoBatch::Unreadable(bad)) => {
                    self.cannot_read(file, offset, bad.error);
                    offset += BLOCK_BYTES as u64;
                }
            }
        }
        offset
    }

    /// Whether this batch continues the log. Reports lost batches that it proves, and a wrong position.
    fn belongs(&mut self, file: &str, offset: u64, batch: &Batch<'_>) -> bool {
        let expected = self.expected();
        let found = batch.header.sequence;
        let begins_segment = offset == SEGMENT_DATA_AT;
        let other = Problem::Batch(BatchFault::Other { expected, found });
        match self.failing.take() {
            None if found == expected => true,
            None => {
                self.add(file, offset, other);
                self.continues_after(found)
            }
            Some(failing) if found == expected && begins_segment => {
                self.add_unread(failing.unread, Severity::Note);
                true
            }
            Some(mut failing) if batch.header.durable_through >= expected => {
                let last = BatchSequence(found.0.saturating_sub(1).max(expected.0));
                self.add_unread(std::mem::take(&mut failing.unread), Severity::Peers);
                self.add_lost(&failing, expected..=last, Proof::Batch(found));
                self.continues_after(found)
            }
            Some(failing) if begins_segment => {
                self.add(file, offset, other);
                self.failing = Some(failing);
                false
            }
            Some(failing) => {
                self.failing = Some(failing);
                false
            }
        }
    }

    /// Skips to a later batch, whose predecessor is unknown. Never goes back to an earlier one.
    fn continues_after(&mut self, found: BatchSequence) -> bool {
        self.is_chained = false;
        found > self.last.sequence
    }

    fn take(&mut self, file: &str, at: Position, batch: &Batch<'_>) {
        let sequence = batch.header.sequence;
        if self.is_chained && batch.header.before != self.last.chain {
            self.add(file, at.offset, Problem::Batch(BatchFault::Chain { sequence }));
        }
        self.notes.clear();
        let mut records = 0;
        let notes = &mut self.notes;
        let read = batch.each_record(|record| {
            records += 1;
            if !self.marks.hides(record.shard(), sequence) {
                notes.add(&record);
            }
            Ok::<(), RecordError>(())
        });
        self.log.index.apply(at, &self.notes);
        self.log.batches += 1;
        self.log.records += records;
        self.last = Mark { sequence, chain: batch.chain };
        self.is_chained = true;
        if let Err(error) = read {
            self.add(file, at.offset, Problem::Batch(BatchFault::Record { sequence, error }));
        }
    }

    /// Notes a padding that is not zero. It is never read, so this is no damage.
    fn check_padding(&mut self, file: &str, offset: u64, batch: &Batch<'_>, whole: &[u8]) {
        let used = batch.used_bytes();
        let padding = whole.get(used..).unwrap_or_default();
        if let Some(at) = padding.iter().position(|byte| *byte != 0) {
            let problem = Problem::Batch(BatchFault::Padding { sequence: batch.header.sequence });
            self.note(file, offset + (used + at) as u64, problem);
        }
    }

    /// Reports the batches that are missing before the end that the manifest records.
    fn recorded_end(&mut self, file: &str, offset: u64, end: Mark) {
        let expected = self.expected();
        if self.last.sequence < end.sequence {
            self.fail(file, offset, NotABatch::Magic, false);
            if let Some(mut failing) = self.failing.take() {
                self.add_unread(std::mem::take(&mut failing.unread), Severity::Peers);
                self.add_lost(&failing, expected..=end.sequence, Proof::End(end.sequence));
            }
        } else if self.last.sequence == end.sequence && self.last.chain != end.chain {
            self.add(file, offset, Problem::Batch(BatchFault::Chain { sequence: end.sequence }));
        } else if self.last.sequence > end.sequence {
            // The manifest contradicts itself.
            self.add(file, offset, Problem::Batch(BatchFault::Other { expected, found: end.sequence }));
        }
        if self.last.sequence <= end.sequence {
            self.last = end;
            self.is_chained = true;
        }
    }

    /// Records the first position without the expected batch, and whether nothing was ever written there.
    fn fail(&mut self, file: &str, offset: u64, found: NotABatch, is_blank: bool) {
        let file = file.to_owned();
        let first = Failing { file, offset, found, is_blank, unread: Vec::new() };
        let failing = self.failing.get_or_insert(first);
        // The log may also continue at the beginning of a segment.
        failing.is_blank &= is_blank || offset != SEGMENT_DATA_AT;
    }

    /// Records an unreadable block, which may contain the expected batch or a proof that it was durable.
    fn cannot_read(&mut self, file: &str, offset: u64, error: Rc<io::Error>) {
        self.fail(file, offset, NotABatch::Magic, false);
        let Some(failing) = &mut self.failing else { return };
        let end = offset + BLOCK_BYTES as u64;
        match failing.unread.last_mut().filter(|last| last.end == offset && last.file == file) {
            Some(last) => last.end = end,
            None => failing.unread.push(Unread { file: file.to_owned(), offset, end, error }),
        }
    }

    /// Reports the batches that are missing before the reach mark. A crash may tear a mark, so an invalid one
    /// is no finding.
    fn check_reach(&mut self, dir: &str, manifest: &Manifest) {
        let read = |name| Reach::decode(&self.files.read(&join(dir, name), 0, BLOCK_BYTES).ok()?);
        let marks = REACH_NAMES.into_iter().filter_map(read).filter(|mark| mark.applies_to(manifest));
        if let Some(reach) = marks.map(|mark| mark.sequence).max().filter(|reach| *reach > self.last.sequence)
            && let Some(mut failing) = self.failing.take()
        {
            self.add_unread(std::mem::take(&mut failing.unread), Severity::Peers);
            self.add_lost(&failing, self.expected()..=reach, Proof::Reach(reach));
        }
    }

    /// Evaluates the end of the log: reports a torn tail, and entries that are missing in between.
    fn end(mut self, dir: &str) -> LaneLog {
        let sequence = self.expected();
        if let Some(Failing { file, offset, found, is_blank, unread }) = self.failing.take() {
            let is_clean = matches!(found, NotABatch::Magic | NotABatch::Foreign);
            if !is_clean && unread.is_empty() {
                self.note(&file, offset, Problem::Batch(BatchFault::Torn { sequence, found }));
            }
            self.add_unread(unread, if is_blank { Severity::Note } else { Severity::Peers });
        }
        for (shard, index) in self.log.index.shards() {
            let after = index.released().map_or(Index(0), |(index, _)| index);
            let first = index.first();
            if first.0 > after.0.saturating_add(1) {
                let problem = Problem::Hole { first: Index(after.0 + 1), last: Index(first.0 - 1) };
                let (severity, file, shards) = (Severity::Peers, dir.to_owned(), vec![shard]);
                self.findings.push(Finding { severity, file, offset: 0, shards, what: problem });
            }
        }
        self.log
    }

    /// The sequence number of the next batch. It saturates, as a damaged manifest may contain any number.
    fn expected(&self) -> BatchSequence {
        BatchSequence(self.last.sequence.0.saturating_add(1))
    }

    fn unreadable(&mut self, file: &str, offset: u64, error: Rc<io::Error>) {
        let is_missing = error.kind() == io::ErrorKind::NotFound;
        self.add(file, offset, if is_missing { Problem::Missing } else { Problem::Unreadable(error) });
    }

    fn add_unread(&mut self, unread: Vec<Unread>, severity: Severity) {
        for Unread { file, offset, error, .. } in unread {
            match severity {
                Severity::Note => self.note(&file, offset, Problem::Unreadable(error)),
                Severity::Copy | Severity::Peers | Severity::Fatal => self.unreadable(&file, offset, error),
            }
        }
    }

    fn add_lost(&mut self, at: &Failing, lost: RangeInclusive<BatchSequence>, proof: Proof) {
        let (first, last) = lost.into_inner();
        let problem = Problem::Batch(BatchFault::Lost { first, last, found: at.found, proof });
        self.add(&at.file, at.offset, problem);
    }

    /// Adds a finding that is no damage.
    fn note(&mut self, file: &str, offset: u64, problem: Problem) {
        let (severity, file, shards) = (Severity::Note, file.to_owned(), Vec::new());
        self.findings.push(Finding { severity, file, offset, shards, what: problem });
    }

    fn add(&mut self, file: &str, offset: u64, problem: Problem) {
        self.add_as(Severity::Peers, file, offset, problem);
    }

    fn add_as(&mut self, severity: Severity, file: &str, offset: u64, problem: Problem) {
        let (file, shards) = (file.to_owned(), self.shards.to_vec());
        self.findings.push(Finding { severity, file, offset, shards, what: problem });
    }
}
