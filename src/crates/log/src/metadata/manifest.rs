//! A lane's manifest: its segments with their salts and ends, and the tables of each shard.
//! This is the payload of a [`TwoCopyFile`] in format version 1, or 2 if it has marks.
//!
//! ```text
//! payload:  0      4          8                16            20       24
//!           ├ lane ┼ segments ┼ start sequence ┼ start chain ┼ tables ┼ next segment id 8 ┤
//!           then segments × segment, then tables × table, then the marks: see `shard_marks`
//! table:    0       4          8            16      24     32      40                48
//!           ├ shard ┼ flag 4   ┼ generation ┼ index ┼ term ┼ bytes ┼ footer checksum ┤
//! segment:  0    8      16      24       28          32             40
//!           ├ id ┼ salt ┼ bytes ┼ ended 4┼ end chain ┼ end sequence ┤
//! ```
//!
//! - `start` is the last batch before the oldest segment, and its checksum. The first batch of that segment
//!   must follow it.
//! - `ended` is 1 if the end is recorded: the last batch of the segment, and its checksum. Data past the
//!   end is ignored. 0 means that the segment ends where the next one begins, or at the end of the log.
//! - A table replaces all entries of its shard up to `index`, which has term `term`. `generation`
//!   identifies the file on this disk and is part of its name. It equals the salt in the file, which
//!   identifies the contents on all nodes, if the table was built here, and differs if it was fetched.
//!   `footer checksum` covers the footer and, through it, the whole table.
//! - `flag` is 1 if a majority of the replicas has a different state than the one that this table
//!   belongs to, else 0. Such a table is intact, but no read is answered from it. A peer's snapshot clears
//!   the mark.
//! - `flag` is 2 for an older run of the same shard as the record before, with a lower index, and 3 for one
//!   of its value files. These follow the runs. Directories before version 4 have at most one older run, and
//!   no value files.
//!
//! Invariants:
//! - Segment ids ascend and are below the next id.
//! - A segment or table is durable before it is entered. Its file is removed or recycled only after it is
//!   dropped from the manifest.
//! - The index of a shard's newest run never decreases.
//!
//! Everything but [`ManifestFile`] is pure. The manifest does not depend on the contents of tables.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use distribkv_base::codec::SliceReader;
use distribkv_base::ids::{Index, LaneId, ShardId, Term};
use distribkv_env::{BLOCK_BYTES, Env};

use super::shard_marks::{MARKS_BYTES_MAX, ShardMarks};
use super::two_copy_file::{Copies, CopiesReport, PAYLOAD_BYTES_MAX, TwoCopyFile, TwoCopyKind};
use crate::error::{Damage, DamageKind, Disagreement, LogFailure, OpenError};
use crate::format::batch::{BatchSequence, Chain, Place, SegmentId};

/// Maximum number of segments of a lane.
pub const SEGMENTS_MAX: usize = 65_536;

const FIXED_BYTES: usize = 32;
const SEGMENT_BYTES: usize = 40;
const TABLE_BYTES: usize = 48;

/// Maximum number of tables of a lane: the runs and value files of all its shards.
pub const TABLES_MAX: usize = 262_144;

const _: () = assert!(
    FIXED_BYTES + SEGMENTS_MAX * SEGMENT_BYTES + TABLES_MAX * TABLE_BYTES + MARKS_BYTES_MAX
        <= PAYLOAD_BYTES_MAX
);

/// The flag of a run below the newest one.
const OLDER_FLAG: u32 = 2;
/// The flag of a value file.
const VALUES_FLAG: u32 = 3;

const TABLE_NAME_START: &str = "table-";
const TABLE_NAME_END: &str = ".tab";

/// One file of a shard: a run or a value file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TableRef {
    /// Identifies the file among all tables of the shard on this disk.
    pub generation: u64,
    /// The last entry that the table replaces.
    pub index: Index,
    /// The term of that entry.
    pub term: Term,
    /// Size of the file.
    pub bytes: u64,
    /// Checksum of the footer, which in turn covers the whole table.
    pub footer_checksum: u64,
}

/// Files of one shard. All of them together are its snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TableSet {
    /// Newest first.
    pub runs: Vec<TableRef>,
    pub values: Vec<TableRef>,
}

impl TableSet {
    /// A snapshot that consists of one full run.
    #[must_use]
    pub fn of_run(run: TableRef) -> Self {
        Self { runs: vec![run], values: Vec::new() }
    }

    /// The runs, then the value files.
    pub fn iter(&self) -> impl Iterator<Item = &TableRef> {
        self.runs.iter().chain(&self.values)
    }

    /// The total size of the files.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.iter().fold(0, |sum, file| sum.saturating_add(file.bytes))
    }
}

/// The file name of a shard's table.
#[must_use]
pub fn table_name(shard: ShardId, generation: u64) -> String {
    format!("{TABLE_NAME_START}{:05}-{generation:016x}{TABLE_NAME_END}", shard.0)
}

/// Parses the file name of a table; `None` for any other file.
#[must_use]
pub fn table_of_name(name: &str) -> Option<(ShardId, u64)> {
    let rest = name.strip_prefix(TABLE_NAME_START)?.strip_suffix(TABLE_NAME_END)?;
    let (shard, generation) = rest.split_once('-')?;
    let of = (ShardId(shard.parse().ok()?), u64::from_str_radix(generation, 16).ok()?);
    (table_name(of.0, of.1) == name).then_some(of)
}

/// A position in the sequence of batches: the last batch before it, and its checksum.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Mark {
    /// The last batch.
    pub sequence: BatchSequence,
    /// Its checksum.
    pub chain: Chain,
}

/// The manifest entry of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentMeta {
    /// The id, unique in the lane.
    pub id: SegmentId,
    /// The salt of its checksums.
    pub salt: u64,
    /// Size of the file.
    pub bytes: u64,
    /// Its last batch, if the end is recorded.
    pub end: Option<Mark>,
}

/// The manifest of one lane.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Manifest {
    pub lane: LaneId,
    /// The batch that the first one of the oldest segment follows.
    pub start: Mark,
    /// Greater than every id used so far.
    pub next_segment: SegmentId,
    /// The segments, oldest first.
    pub segments: Vec<SegmentMeta>,
    /// The newest run of each shard.
    pub tables: BTreeMap<ShardId, TableRef>,
    /// The oldest run of each shard that has several.
    pub bases: BTreeMap<ShardId, TableRef>,
    /// The runs in between, and the value files. No set is empty.
    pub others: BTreeMap<ShardId, TableSet>,
    /// Shards whose tables are marked as not trusted.
    pub doubted: BTreeSet<ShardId>,
}

impl Manifest {
    /// The manifest of a new lane.
    #[must_use]
    pub fn new(lane: LaneId) -> Self {
        Self {
            lane,
            start: Mark::default(),
            next_segment: SegmentId(1),
            segments: Vec::new(),
            tables: BTreeMap::new(),
            bases: BTreeMap::new(),
            others: BTreeMap::new(),
            doubted: BTreeSet::new(),
        }
    }

    /// The place that the batches of a segment must belong to.
    #[must_use]
    pub fn place(&self, segment: &SegmentMeta) -> Place {
        Place { lane: self.lane, segment: segment.id, salt: segment.salt }
    }

    /// Allocates the id of a new segment. An id is never reused, even if the segment is not created.
    pub fn take_segment_id(&mut self) -> SegmentId {
        let id = self.next_segment;
        self.next_segment = SegmentId(id.0.checked_add(1).expect("a counter from 1 never reaches u64::MAX"));
        id
    }

    /// Excludes all ids up to this one from allocation.
    pub fn skip_segment_id(&mut self, id: SegmentId) {
        self.next_segment = self.next_segment.max(SegmentId(id.0.saturating_add(1)));
    }

    /// Adds the newest segment.
    pub fn enter(&mut self, segment: SegmentMeta) {
        let newest = self.segments.last().map_or(SegmentId(0), |last| last.id);
        assert!(
            segment.id > newest && segment.id < self.next_segment,
            "{segment:?} must follow segment {newest}"
        );
        self.segments.push(segment);
    }

    /// Records the end of a segment. A recorded end never changes.
    pub fn record_end(&mut self, id: SegmentId, end: Mark) {
        if let Some(segment) = self.segments.iter_mut().find(|segment| segment.id == id) {
            assert!(segment.end.is_none_or(|known| known == end), "{segment:?} has another end than {end:?}");
            segment.end = Some(end);
        }
    }

    /// Drops the oldest segment. The next one begins where it ended.
    pub fn release_oldest(&mut self, id: SegmentId, end: Mark) {
        assert_eq!(
            self.segments.first().map(|first| first.id),
            Some(id),
            "only the oldest segment can be released"
        );
        self.segments.remove(0);
        self.start = end;
    }

    /// All runs and value files.
    pub fn table_files(&self) -> impl Iterator<Item = (ShardId, &TableRef)> {
        let others =
            self.others.iter().flat_map(|(shard, files)| files.iter().map(move |file| (shard, file)));
        self.bases.iter().chain(&self.tables).chain(others).map(|(shard, table)| (*shard, table))
    }

    /// The files of a shard.
    #[must_use]
    pub fn snapshot(&self, shard: ShardId) -> TableSet {
        let TableSet { runs, values } = self.others.get(&shard).cloned().unwrap_or_default();
        let (newest, oldest) = (self.tables.get(&shard).copied(), self.bases.get(&shard).copied());
        TableSet { runs: newest.into_iter().chain(runs).chain(oldest).collect(), values }
    }

    /// Replaces all files of a shard, and trusts the new ones. Returns the files that can be removed.
    pub fn switch_snapshot(&mut self, shard: ShardId, files: TableSet) -> Vec<TableRef> {
        self.doubted.remove(&shard);
        self.set_snapshot(shard, files)
    }

    /// Adds files to a shard, and drops those with the `removed` generations. Returns the dropped files.
    pub fn edit_snapshot(&mut self, shard: ShardId, removed: &[u64], added: TableSet) -> Vec<TableRef> {
        let mut files = self.snapshot(shard);
        for (files, added) in [(&mut files.runs, added.runs), (&mut files.values, added.values)] {
            files.retain(|file| !removed.contains(&file.generation));
            files.extend(added);
        }
        files.runs.sort_by_key(|run| Reverse(run.index));
        self.set_snapshot(shard, files)
    }

    /// Installs a full table. Returns the replaced ones, whose files can be removed.
    pub fn switch_table(&mut self, shard: ShardId, table: TableRef) -> Vec<TableRef> {
        self.switch_snapshot(shard, TableSet::of_run(table))
    }

    /// Installs a run in place of all but the shard's full one. Returns the replaced runs.
    pub fn switch_recent_table(&mut self, shard: ShardId, table: TableRef) -> Vec<TableRef> {
        let TableSet { runs, values } = self.snapshot(shard);
        let Some(full) = runs.last() else { panic!("shard {shard} has no full table below {table:?}") };
        self.switch_snapshot(shard, TableSet { runs: vec![table, *full], values })
    }

    fn set_snapshot(&mut self, shard: ShardId, mut files: TableSet) -> Vec<TableRef> {
        let before = self.snapshot(shard);
        let is_sorted = files.runs.is_sorted_by(|newer, older| newer.index > older.index);
        let is_later =
            files.runs.first().is_some_and(|new| before.runs.iter().all(|old| old.index <= new.index));
        assert!(
            is_sorted && is_later,
            "shard {shard}: {:?} is older than {:?}, or unordered",
            files.runs,
            before.runs
        );
        let kept: BTreeSet<u64> = files.iter().map(|file| file.generation).collect();
        self.tables.insert(shard, files.runs.remove(0));
        self.bases.remove(&shard);
        self.bases.extend(files.runs.pop().map(|oldest| (shard, oldest)));
        self.others.remove(&shard);
        self.others.extend((files != TableSet::default()).then_some((shard, files)));
        before.iter().filter(|file| !kept.contains(&file.generation)).copied().collect()
    }

    /// Drops all files of a shard, and returns them.
    pub(crate) fn remove_shard(&mut self, shard: ShardId) -> Vec<TableRef> {
        let files = self.snapshot(shard);
        self.tables.remove(&shard);
        self.bases.remove(&shard);
        self.others.remove(&shard);
        self.doubted.remove(&shard);
        files.iter().copied().collect()
    }

    /// Marks a shard's table as not trusted, if there is one.
    pub fn doubt_table(&mut self, shard: ShardId) {
        if self.tables.contains_key(&shard) {
            self.doubted.insert(shard);
        }
    }

    /// Encodes the payload of the two-copy file.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let count = self.segments.len();
        assert!(count <= SEGMENTS_MAX, "{count} segments, limit {SEGMENTS_MAX}");
        let count = u32::try_from(count).expect("at most SEGMENTS_MAX");
        let tables = self.table_files().count();
        assert!(tables <= TABLES_MAX, "{tables} tables, limit {TABLES_MAX}");
        let tables = u32::try_from(tables).expect("at most TABLES_MAX");
        let of_segments = self.segments.len() * SEGMENT_BYTES;
        let mut out = Vec::with_capacity(FIXED_BYTES + of_segments + self.tables.len() * TABLE_BYTES);
        out.extend_from_slice(&self.lane.0.to_le_bytes());
        out.extend_from_slice(&count.to_le_bytes());
        out.extend_from_slice(&self.start.sequence.0.to_le_bytes());
        out.extend_from_slice(&self.start.chain.0.to_le_bytes());
        out.extend_from_slice(&tables.to_le_bytes());
        out.extend_from_slice(&self.next_segment.0.to_le_bytes());
        for segment in &self.segments {
            let end = segment.end.unwrap_or_default();
            out.extend_from_slice(&segment.id.0.to_le_bytes());
            out.extend_from_slice(&segment.salt.to_le_bytes());
            out.extend_from_slice(&segment.bytes.to_le_bytes());
            out.extend_from_slice(&u32::from(segment.end.is_some()).to_le_bytes());
            out.extend_from_slice(&end.chain.0.to_le_bytes());
            out.extend_from_slice(&end.sequence.0.to_le_bytes());
        }
        for (shard, table) in &self.tables {
            encode_table(&mut out, *shard, u32::from(self.doubted.contains(shard)), table);
            let TableSet { runs, values } = self.snapshot(*shard);
            for run in &runs[1..] {
                encode_table(&mut out, *shard, OLDER_FLAG, run);
            }
            for file in &values {
                encode_table(&mut out, *shard, VALUES_FLAG, file);
            }
        }
        out
    }

    /// Like [`Self::encode`], with the marks of the lane.
    #[must_use]
    pub fn encode_with_marks(&self, marks: &ShardMarks) -> Vec<u8> {
        let mut out = self.encode();
        marks.encode(&mut out);
        out
    }

    /// Decodes a payload; `None` if it is invalid.
    #[must_use]
    pub fn decode(payload: &[u8]) -> Option<Self> {
        Some(Self::decode_with_marks(payload)?.0)
    }

    /// Like [`Self::decode`], with the marks of the lane.
    #[must_use]
    pub fn decode_with_marks(payload: &[u8]) -> Option<(Self, ShardMarks)> {
        let mut fields = SliceReader::new(payload);
        let lane = LaneId(fields.u32().ok()?);
        let count = fields.u32().ok()? as usize;
        let sequence = BatchSequence(fields.u64().ok()?);
        let chain = Chain(fields.u32().ok()?);
        let tables = fields.u32().ok()? as usize;
        let next_segment = SegmentId(fields.u64().ok()?);
        let can_go_on = sequence.0 < u64::MAX && (1..u64::MAX).contains(&next_segment.0);
        let is_bounded = count <= SEGMENTS_MAX && tables <= TABLES_MAX && can_go_on;
        if !is_bounded || fields.remaining() < count * SEGMENT_BYTES + tables * TABLE_BYTES {
            return None;
        }
        let mut segments: Vec<SegmentMeta> = Vec::with_capacity(count);
        for _ in 0..count {
            let segment = decode_segment(&mut fields)?;
            let ascends =
                segments.last().is_none_or(|last| last.id < segment.id) && segment.id < next_segment;
            let whole =
                segment.bytes >= 2 * BLOCK_BYTES as u64 && segment.bytes.is_multiple_of(BLOCK_BYTES as u64);
            if !ascends || !whole {
                return None;
            }
            segments.push(segment);
        }
        let mut manifest =
            Self { start: Mark { sequence, chain }, next_segment, segments, ..Self::new(lane) };
        for _ in 0..tables {
            manifest.decode_table(&mut fields)?;
        }
        Some((manifest, ShardMarks::decode(&mut fields)?))
    }

    fn decode_table(&mut self, fields: &mut SliceReader<'_>) -> Option<()> {
        let shard = ShardId(fields.u32().ok()?);
        let flag = fields.u32().ok()?;
        let generation = fields.u64().ok()?;
        let index = Index(fields.u64().ok()?);
        let term = Term(fields.u64().ok()?);
        let bytes = fields.u64().ok()?;
        let footer_checksum = fields.u64().ok()?;
        let table = TableRef { generation, index, term, bytes, footer_checksum };
        let last = self
            .tables
            .last_key_value()
            .map(|(last, newest)| (*last, self.bases.get(last).unwrap_or(newest)));
        let has_values = self.others.get(&shard).is_some_and(|files| !files.values.is_empty());
        let is_in_order = match flag {
            0 | 1 => last.is_none_or(|(last, _)| last < shard),
            OLDER_FLAG => {
                last.is_some_and(|(last, newer)| last == shard && newer.index > index) && !has_values
            }
            VALUES_FLAG => last.is_some_and(|(last, _)| last == shard),
            _ => false,
        };
        if !is_in_order || index == Index(0) || term == Term(0) || bytes == 0 {
            return None;
        }
        match flag {
            OLDER_FLAG => {
                if let Some(newer) = self.bases.insert(shard, table) {
                    self.others.entry(shard).or_default().runs.push(newer);
                }
            }
            VALUES_FLAG => self.others.entry(shard).or_default().values.push(table),
            _ => {
                self.tables.insert(shard, table);
                self.doubted.extend((flag == 1).then_some(shard));
            }
        }
        Some(())
    }
}

fn encode_table(out: &mut Vec<u8>, shard: ShardId, flag: u32, table: &TableRef) {
    out.extend_from_slice(&shard.0.to_le_bytes());
    out.extend_from_slice(&flag.to_le_bytes());
    let TableRef { generation, index, term, bytes, footer_checksum } = *table;
    for field in [generation, index.0, term.0, bytes, footer_checksum] {
        out.extend_from_slice(&field.to_le_bytes());
    }
}

fn decode_segment(fields: &mut SliceReader<'_>) -> Option<SegmentMeta> {
    let id = Some(SegmentId(fields.u64().ok()?)).filter(|id| *id > SegmentId(0))?;
    let salt = fields.u64().ok()?;
    let bytes = fields.u64().ok()?;
    let ended = fields.u32().ok()?;
    let chain = Chain(fields.u32().ok()?);
    let sequence = BatchSequence(fields.u64().ok()?);
    let end = match ended {
        0 => None,
        1 if sequence.0 < u64::MAX => Some(Mark { sequence, chain }),
        _ => return None,
    };
    Some(SegmentMeta { id, salt, bytes, end })
}

/// A manifest and its file.
#[derive(Debug)]
pub struct ManifestFile<E: Env> {
    /// The current contents, including changes that are not written yet.
    pub manifest: Manifest,
    pub(crate) marks: ShardMarks,
    file: TwoCopyFile<E>,
    /// The payload on disk. `None`: there is none, or the last write failed.
    stored: Option<Vec<u8>>,
    copies: Copies,
}

impl<E: Env> ManifestFile<E> {
    /// Reads the manifest of a lane. For a new lane it is empty and not written yet.
    pub async fn open(
        env: E,
        dir: &Path,
        lane: LaneId,
        copies: Copies,
    ) -> Result<(Self, CopiesReport), OpenError> {
        let (file, payload, report) = TwoCopyFile::open(env, dir, TwoCopyKind::Manifest, copies).await?;
        let (manifest, marks) = match &payload {
            None => (Manifest::new(lane), ShardMarks::default()),
            Some(payload) => Manifest::decode_with_marks(payload).ok_or_else(|| Damage {
                file: dir.join(TwoCopyKind::Manifest.names()[0]),
                offset: 0,
                kind: DamageKind::Content,
            })?,
        };
        if manifest.lane != lane {
            let what = Disagreement::Lane { kept: manifest.lane, asked: lane };
            return Err(OpenError::Disagrees { dir: dir.to_path_buf(), what });
        }
        Ok((Self { manifest, marks, file, stored: payload, copies }, report))
    }

    /// Verifies that both copies hold the last written contents, and rewrites them if not. Later changes of
    /// `manifest`, such as the id of a segment that is being preallocated, do not count.
    pub async fn scrub(&mut self) -> Result<(), LogFailure> {
        let Some(stored) = &self.stored else { return Ok(()) };
        self.file.scrub(stored, self.copies).await.map(drop)
    }

    /// Writes all changes of `manifest`: both copies are durable when this returns.
    pub async fn write(&mut self) -> Result<(), LogFailure> {
        let payload = self.manifest.encode_with_marks(&self.marks);
        self.stored = None;
        self.file.write(&payload, self.copies).await?;
        self.stored = Some(payload);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_base_stays_until_the_next_full_table() {
        let table =
            |at| TableRef { generation: at, index: Index(at), term: Term(1), bytes: 1, footer_checksum: 1 };
        let (mut manifest, shard) = (Manifest::new(LaneId(0)), ShardId(8));
        manifest.switch_table(shard.next(), table(9));
        assert_eq!(manifest.switch_table(shard, table(1)), []);
        assert_eq!(manifest.switch_recent_table(shard, table(2)), []);
        assert_eq!(manifest.switch_recent_table(shard, table(3)), [table(2)]);
        assert_eq!(Manifest::decode(&manifest.encode()).as_ref(), Some(&manifest));
        assert_eq!(manifest.switch_table(shard, table(4)), [table(3), table(1)]);
        manifest.bases.insert(shard, table(5));
        assert_eq!(Manifest::decode(&manifest.encode()), None, "the base is later than its table");
    }

    #[test]
    fn a_manifest_round_trips() {
        let mut manifest = Manifest::new(LaneId(3));
        assert_eq!(Manifest::decode(&manifest.encode()).as_ref(), Some(&manifest));
        for salt in [5, u64::MAX] {
            let id = manifest.take_segment_id();
            manifest.enter(SegmentMeta { id, salt, bytes: 8192, end: None });
        }
        manifest.record_end(SegmentId(1), Mark { sequence: BatchSequence(9), chain: Chain(4) });
        for (shard, index) in [(5, 7), (2, 9), (5, 8)] {
            let (index, term) = (Index(index), Term(3));
            let table = TableRef { generation: index.0 << 40, index, term, bytes: 8192, footer_checksum: 6 };
            manifest.switch_table(ShardId(shard), table);
        }
        assert_eq!(manifest.tables.len(), 2);
        [5, 2, 9].into_iter().for_each(|shard| manifest.doubt_table(ShardId(shard)));
        let table =
            TableRef { generation: 1, index: Index(9), term: Term(3), bytes: 8192, footer_checksum: 7 };
        manifest.switch_table(ShardId(2), table);
        assert_eq!(manifest.doubted, BTreeSet::from([ShardId(5)]));
        let bytes = manifest.encode();
        assert_eq!(Manifest::decode(&bytes).as_ref(), Some(&manifest));
        for len in 0..bytes.len() {
            assert_eq!(Manifest::decode(&bytes[..len]), None, "cut to {len}");
        }
    }

    #[test]
    fn numbers_without_a_successor_are_rejected() {
        let last = u64::MAX;
        let mut manifest = Manifest::new(LaneId(3));
        let end = Some(Mark { sequence: BatchSequence(last), chain: Chain(4) });
        manifest.next_segment = SegmentId(2);
        manifest.enter(SegmentMeta { id: SegmentId(1), salt: 5, bytes: 8192, end });
        assert_eq!(Manifest::decode(&manifest.encode()), None);
        for next in [0, last] {
            let manifest = Manifest { next_segment: SegmentId(next), ..Manifest::new(LaneId(3)) };
            assert_eq!(Manifest::decode(&manifest.encode()), None);
        }
        let start = Mark { sequence: BatchSequence(last), chain: Chain(4) };
        assert_eq!(Manifest::decode(&Manifest { start, ..Manifest::new(LaneId(3)) }.encode()), None);
    }

    #[test]
    fn table_file_names_are_parsed() {
        let name = table_name(ShardId(7), 0xabc);
        assert_eq!(name, "table-00007-0000000000000abc.tab");
        assert_eq!(table_of_name(&name), Some((ShardId(7), 0xabc)));
        for other in ["table-7-0000000000000abc.tab", "table-00007-0000000000000ABC.tab", "table-00007.tab"] {
            assert_eq!(table_of_name(other), None, "{other}");
        }
    }

    #[test]
    fn segment_ids_ascend_and_are_never_reused() {
        let mut manifest = Manifest::new(LaneId(0));
        assert_eq!(manifest.take_segment_id(), SegmentId(1));
        manifest.skip_segment_id(SegmentId(7));
        assert_eq!(manifest.take_segment_id(), SegmentId(8));
    }
}
