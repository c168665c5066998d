//! Sorts the records of an export by their revisions, in bounded memory.
//!
//! When the memory is full, its records are sorted and appended to a scratch file as one run. Reading merges
//! the runs and the memory. If the disk has no room, the sorter instead drops the upper half of the memory,
//! and ignores such records from then on. The caller repeats its scan for them.
//!
//! ```text
//! run     piece | piece | …         each padded to whole blocks; its length and checksum stay in memory
//! piece   { revision: u64 │ number: u64 │ length: u32 │ record } …
//! ```

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::Path;
use std::rc::Rc;

use bytes::{Buf as _, BufMut as _, Bytes};
use distribkv_base::ids::Revision;
use distribkv_env::{BLOCK_BYTES, Env, File as _, OpenMode};
use xxhash_rust::xxh3::xxh3_64;

/// The memory of a record without its bytes.
const RECORD_BYTES: usize = 96;
/// A piece ends with the record that reaches this size. A merge holds one piece of each run.
const PIECE_BYTES: usize = 128 << 10;

/// The place of a record in the order: its revision, and its number in the scan.
pub(crate) type Place = (Revision, u64);

#[derive(Clone, Copy)]
struct Piece {
    offset: u64,
    length: usize,
    checksum: u64,
}

/// The records from one place to before another.
pub(crate) struct Sorter<E: Env> {
    env: E,
    start: Place,
    end: Option<Place>,
    records: Vec<(Place, Bytes)>,
    bytes: usize,
    /// It has no name, so that its space is freed when it is closed, also by a crash.
    file: Option<E::File>,
    file_bytes: u64,
    runs: Vec<VecDeque<Piece>>,
}

impl<E: Env> Sorter<E> {
    pub(crate) fn new(env: E, start: Place) -> Self {
        let (records, runs) = Default::default();
        Self { env, start, end: None, records, bytes: 0, file: None, file_bytes: 0, runs }
    }

    /// The first record that did not fit.
    pub(crate) fn end(&self) -> Option<Place> {
        self.end
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn add(&mut self, place: Place, record: impl FnOnce() -> Vec<u8>) {
        if self.start <= place && self.end.is_none_or(|end| place < end) {
            let record = record();
            self.bytes += RECORD_BYTES + record.len();
            self.records.push((place, record.into()));
        }
    }

    /// Sorts the memory. This precedes each of the methods below.
    pub(crate) async fn sort(&mut self) {
        let mut records = std::mem::take(&mut self.records);
        let sorting = move || {
            records.sort_unstable_by_key(|(place, _)| *place);
            records
        };
        self.records = self.env.offload(sorting).await;
    }

    /// Moves the memory to a file in this directory. After a failure the records are still in memory.
    pub(crate) async fn spill(&mut self, dir: &Path) -> io::Result<()> {
        let file = match &mut self.file {
            Some(file) => file,
            empty => {
                let path = dir.join(format!("export-{:016x}.new", self.env.random()));
                let file = self.env.open(&path, OpenMode::Create).await?;
                self.env.remove(&path).await?;
                empty.insert(file)
            }
        };
        let (mut run, mut piece, mut offset) = (VecDeque::new(), Vec::new(), self.file_bytes);
        for (at, ((revision, number), record)) in self.records.iter().enumerate() {
            piece.put_u64_le(revision.0);
            piece.put_u64_le(*number);
            piece.put_u32_le(record.len() as u32);
            piece.put_slice(record);
            if piece.len() >= PIECE_BYTES || at + 1 == self.records.len() {
                let padded = piece.len().next_multiple_of(BLOCK_BYTES);
                let mut buffer = self.env.buf(padded);
                buffer.as_mut()[..piece.len()].copy_from_slice(&piece);
                file.write_at(Rc::new(buffer), offset).await?;
                let checksum = xxh3_64(&piece);
                run.push_back(Piece { offset, length: piece.len(), checksum });
                offset += padded as u64;
                piece.clear();
            }
        }
        self.runs.push(run);
        self.file_bytes = offset;
        self.truncate(0).await;
        Ok(())
    }

    /// Drops the upper half of the memory, and all later records of the runs.
    pub(crate) async fn halve(&mut self) {
        let kept = self.records.len().div_ceil(2);
        self.end = self.records.get(kept).map(|(place, _)| *place).or(self.end);
        self.truncate(kept).await;
    }

    /// Frees the records in memory after the first ones, on another thread.
    pub(crate) async fn truncate(&mut self, kept: usize) {
        let mut records = std::mem::take(&mut self.records);
        let freeing = move || {
            records.truncate(kept);
            (records.iter().map(|(_, record)| RECORD_BYTES + record.len()).sum(), records)
        };
        (self.bytes, self.records) = self.env.offload(freeing).await;
    }

    /// Starts to read all records in order.
    pub(crate) async fn merge(&self) -> io::Result<Merged<'_, E>> {
        let runs = self.runs.iter().map(|pieces| (Bytes::new(), pieces.clone())).collect();
        let mut merged = Merged { sorter: self, runs, memory: self.records.iter(), heads: BTreeMap::new() };
        for source in 0..=self.runs.len() {
            merged.advance(source).await?;
        }
        Ok(merged)
    }
}

/// A merge of the runs and the memory.
pub(crate) struct Merged<'a, E: Env> {
    sorter: &'a Sorter<E>,
    /// For each run, the rest of its current piece, and its later pieces.
    runs: Vec<(Bytes, VecDeque<Piece>)>,
    memory: std::slice::Iter<'a, (Place, Bytes)>,
    /// The next record of each source, with the number of the source. The memory is the last one.
    heads: BTreeMap<Place, (Bytes, usize)>,
}

impl<E: Env> Merged<'_, E> {
    pub(crate) async fn next(&mut self) -> io::Result<Option<(Revision, Bytes)>> {
        let head = self.heads.pop_first().filter(|(place, _)| self.sorter.end.is_none_or(|end| *place < end));
        let Some(((revision, _), (record, source))) = head else { return Ok(None) };
        self.advance(source).await?;
        Ok(Some((revision, record)))
    }

    async fn advance(&mut self, source: usize) -> io::Result<()> {
        let Some(((rest, pieces), file)) = self.runs.get_mut(source).zip(self.sorter.file.as_ref()) else {
            self.heads.extend(self.memory.next().map(|(place, record)| (*place, (record.clone(), source))));
            return Ok(());
        };
        if rest.is_empty() {
            let Some(piece) = pieces.pop_front() else { return Ok(()) };
            *rest = file.read_at(piece.offset, piece.length).await?.into();
            if xxh3_64(rest) != piece.checksum {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "checksum mismatch"));
            }
        }
        let place = (Revision(rest.get_u64_le()), rest.get_u64_le());
        let length = rest.get_u32_le() as usize;
        self.heads.insert(place, (rest.split_to(length), source));
        Ok(())
    }
}
