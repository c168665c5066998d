//! The table writer: sorted entries in, pages out.
//!
//! ```text
//!  push … push ─► push_session … push_session ─► finish ─► take_output … None ─► footer
//!    │ blocks         │ sessions section              │ filter, index, footer: generated on demand
//!    └────────────────┴──── take_output ────────────┘
//! ```
//!
//! The output consists of consecutive chunks of the file. The driver takes them between the calls, so the
//! memory use does not depend on the size of the table. Only the filter and the index are kept in memory
//! completely, as in an open table.
//!
//! Invariants:
//! - A chunk is a whole number of pages and starts at the end of the previous one; the first starts at 0.
//! - A single call processes at most one entry, one session or one chunk.
//! - The output depends only on the entries, the sessions, the metadata and the salt.

use distribkv_base::codec::Sink;
use distribkv_base::ids::ShardId;

use super::block::{BlockHandle, EntryRef, seal};
use super::error::Part;
use super::filter::FilterBuilder;
use super::footer::{Footer, Header, Section, TableMeta};
use super::layout::{
    BLOCK_HEADER_BYTES, BLOCK_TARGET_BYTES, Checksum, FORMAT, FORMAT_WITH_VALUES, INDEX_ENTRY_HEADER_BYTES,
    PAGE, PAGE_BYTES, VALUE_BLOCK_TARGET_BYTES, padded,
};
use super::tuple::Tuple;
use crate::engine::deadlines::{Deadlines, NEVER};
use crate::engine::sums::Sums;

/// The size of a chunk, which is written at once. One block may exceed it.
pub const CHUNK_BYTES: usize = 256 << 10;
const _: () = assert!(CHUNK_BYTES.is_multiple_of(PAGE_BYTES));

/// The padding of a small block is at most this fraction of it.
const PADDING_SHARE: usize = 10;
/// The same for the memory of its entry in the index.
pub const INDEX_SHARE: usize = 64;

/// The identity of a new table.
#[derive(Clone, Copy, Debug)]
pub struct TableId {
    pub shard: ShardId,
    /// The salt: random, and never used for another table.
    pub salt: u64,
}

/// Finished pages. They are stored in the writer's buffer, which is reused. The driver copies them to an
/// aligned buffer for direct IO.
#[derive(Debug)]
pub struct Chunk<'a> {
    /// The file offset of the pages.
    pub offset: u64,
    /// A whole number of pages.
    pub bytes: &'a [u8],
    /// The blocks that the pages contain, each of them complete. Empty for a value file.
    pub blocks: &'a [BlockHandle],
}

impl Chunk<'_> {
    /// The pages of a block in this chunk.
    #[must_use]
    pub fn block_bytes(&self, block: &BlockHandle) -> &[u8] {
        let at = block.offset.checked_sub(self.offset).and_then(|at| usize::try_from(at).ok());
        let bytes = at.and_then(|at| self.bytes.get(at..)?.get(..block.length as usize));
        bytes.unwrap_or_else(|| panic!("{block:?} is not in the chunk at {}", self.offset))
    }
}

/// Writes a table.
pub struct TableWriter {
    id: TableId,
    chunk_bytes: usize,
    has_small_blocks: bool,
    /// Finished bytes, then the current block. The last [`Self::take_output`] returned the first `taken`.
    out: Vec<u8>,
    taken: usize,
    /// The file offset of `out`.
    out_offset: u64,
    /// The blocks in `out`. The first `sealed_taken` were returned by the last [`Self::take_output`].
    sealed: Vec<BlockHandle>,
    sealed_taken: usize,
    /// The length of the current block.
    block_bytes: usize,
    block_entries: u32,
    /// The index key of the current block.
    separator: Vec<u8>,
    last_key: Vec<u8>,
    index: Vec<u8>,
    /// `None` in a value file.
    filter: Option<FilterBuilder>,
    blocks: u64,
    sums: Sums,
    /// The total length of the values that the entries refer to.
    referenced_bytes: u64,
    deadlines: Deadlines,
    phase: Phase,
}

/// The progress of a writer.
enum Phase {
    /// Receives entries.
    Entries,
    /// Receives sessions.
    Sessions(Box<SectionWriter>),
    /// Received everything and generates the filter, the index and the footer.
    Tail(Box<Tail>),
    /// Has generated the footer.
    Complete(Box<Footer>),
}

/// Writes one section.
struct SectionWriter {
    offset: u64,
    length: u64,
    checksum: Checksum,
}

/// The state of a writer after the sessions.
struct Tail {
    meta: TableMeta,
    sessions: Section,
    filter: Option<Section>,
    open_section: SectionWriter,
}

impl TableWriter {
    /// Starts a table. The filter is sized for about `keys` keys.
    #[must_use]
    pub fn new(id: TableId, keys: u64) -> Self {
        Self::with_filter(id, Some(FilterBuilder::new(id.salt, keys)))
    }

    /// Starts a value file.
    pub(crate) fn packed(id: TableId) -> Self {
        Self::with_filter(id, None)
    }

    fn with_filter(id: TableId, filter: Option<FilterBuilder>) -> Self {
        let format = if filter.is_some() { FORMAT } else { FORMAT_WITH_VALUES };
        Self {
            id,
            chunk_bytes: CHUNK_BYTES,
            has_small_blocks: false,
            out: Header { shard: id.shard, salt: id.salt }.encode(format),
            taken: 0,
            out_offset: 0,
            sealed: Vec::new(),
            sealed_taken: 0,
            block_bytes: 0,
            block_entries: 0,
            separator: Vec::new(),
            last_key: Vec::new(),
            index: Vec::new(),
            filter,
            blocks: 0,
            referenced_bytes: 0,
            deadlines: Deadlines::default(),
            sums: Sums::default(),
            phase: Phase::Entries,
        }
    }

    /// Makes the chunks larger by a factor.
    pub(crate) fn scale_chunks(&mut self, factor: usize) {
        self.chunk_bytes *= factor;
    }

    /// Ends each block at the first page where that wastes little, so that a lookup reads less.
    pub(crate) fn use_small_blocks(&mut self) {
        self.has_small_blocks = true;
    }

    /// Whether the current block ends before this entry.
    fn ends_block(&self, tuple: &Tuple<'_>) -> bool {
        let target = if self.filter.is_some() { BLOCK_TARGET_BYTES } else { VALUE_BLOCK_TARGET_BYTES };
        let with_tuple = self.block_bytes + tuple.encoded_len();
        let pages = self.block_bytes.next_multiple_of(PAGE_BYTES);
        let is_cheap = pages - self.block_bytes <= pages / PADDING_SHARE
            && INDEX_ENTRY_HEADER_BYTES + size_of::<usize>() + self.separator.len() <= pages / INDEX_SHARE;
        with_tuple > target || (self.has_small_blocks && with_tuple > pages && is_cheap)
    }

    /// Adds an entry. Its key must be above all previous ones.
    pub fn push(&mut self, entry: &EntryRef<'_>) {
        self.push_tuple(&Tuple::from(*entry));
    }

    /// The same for an entry that may refer to its value.
    pub(crate) fn push_tuple(&mut self, tuple: &Tuple<'_>) {
        assert!(matches!(self.phase, Phase::Entries), "an entry after the sessions");
        let is_first = self.sums.keys == 0;
        assert!(
            is_first || tuple.key > &self.last_key[..],
            "key {:?} comes after {:?}",
            tuple.key,
            self.last_key
        );
        if self.block_entries > 0 && self.ends_block(tuple) {
            self.seal_block(self.filter.is_some());
        }
        if self.block_entries == 0 {
            self.separator.clear();
            if !is_first {
                self.separator.extend_from_slice(separator(&self.last_key, tuple.key));
            }
            self.out.put(&[0; BLOCK_HEADER_BYTES]);
            self.block_bytes = BLOCK_HEADER_BYTES;
        }
        tuple.put(&mut self.out);
        self.block_bytes += tuple.encoded_len();
        self.block_entries += 1;
        if let Some(filter) = &mut self.filter {
            filter.insert(tuple.key);
        }
        if tuple.deadline != NEVER {
            self.deadlines.push(self.blocks, tuple.deadline);
        }
        tuple.key.clone_into(&mut self.last_key);
        self.sums = self.sums.plus(tuple.sums());
        self.referenced_bytes += tuple.value.reference().map_or(0, |reference| u64::from(reference.length));
    }

    pub(crate) fn salt(&self) -> u64 {
        self.id.salt
    }

    /// The total length of the values that the entries so far refer to.
    pub(crate) fn referenced_bytes(&self) -> u64 {
        self.referenced_bytes
    }

    /// The deadlines of the entries so far, with a clock at 0.
    pub(crate) fn take_deadlines(&mut self) -> Deadlines {
        std::mem::take(&mut self.deadlines)
    }

    /// The totals over the entries so far.
    #[must_use]
    pub fn sums(&self) -> Sums {
        self.sums
    }

    /// The number of the block that has the last entry, from 0.
    pub(crate) fn block_number(&self) -> u64 {
        self.blocks
    }

    /// Adds encoded bytes to the sessions section.
    pub(crate) fn push_session(&mut self, piece: &[u8]) {
        self.end_entries();
        let Phase::Sessions(open_section) = &mut self.phase else {
            panic!("a session after the end");
        };
        open_section.put(piece, &mut self.out);
    }

    /// Ends the entries and sessions. The remaining output is available from [`Self::take_output`].
    ///
    /// # Panics
    /// If the totals in `meta` differ from [`Self::sums`]. The caller must compare them before.
    pub fn finish(&mut self, meta: TableMeta) {
        assert!(meta.sums == self.sums, "the metadata has {:?}, the entries have {:?}", meta.sums, self.sums);
        self.end_entries();
        let Phase::Sessions(open_section) = std::mem::replace(&mut self.phase, Phase::Entries) else {
            panic!("the table was finished before");
        };
        let sessions = open_section.finish(&mut self.out);
        let open_section = SectionWriter::new(self.id.salt, Part::Filter, self.end());
        self.phase = Phase::Tail(Box::new(Tail { meta, sessions, filter: None, open_section }));
    }

    /// The next finished pages. `None` if there are too few so far, or after [`Self::finish`] if all were
    /// taken.
    pub fn take_output(&mut self) -> Option<Chunk<'_>> {
        self.take_chunk().map(|(chunk, _)| chunk)
    }

    /// The same with whether the pages are the last ones.
    pub(crate) fn take_chunk(&mut self) -> Option<(Chunk<'_>, bool)> {
        self.out.drain(..self.taken);
        self.out_offset += self.taken as u64;
        self.taken = 0;
        self.sealed.drain(..self.sealed_taken);
        self.sealed_taken = 0;
        while self.out.len() < self.chunk_bytes && self.extend_tail() {}
        let is_whole = matches!(self.phase, Phase::Complete(_));
        let finished = self.out.len() - self.block_bytes;
        if finished == 0 || (finished < self.chunk_bytes && !is_whole) {
            return None;
        }
        self.taken = finished / PAGE_BYTES * PAGE_BYTES;
        self.sealed_taken = self.sealed.len();
        Some((
            Chunk { offset: self.out_offset, bytes: &self.out[..self.taken], blocks: &self.sealed },
            is_whole,
        ))
    }

    /// Whether a full chunk is available, which should be taken before adding more.
    #[must_use]
    pub fn has_output(&self) -> bool {
        self.out.len() - self.block_bytes - self.taken >= self.chunk_bytes
    }

    /// The last page, once all output was taken.
    #[must_use]
    pub fn footer(&self) -> Option<&Footer> {
        let is_taken = self.taken == self.out.len();
        match &self.phase {
            Phase::Complete(footer) if is_taken => Some(footer),
            Phase::Complete(_) | Phase::Entries | Phase::Sessions(_) | Phase::Tail(_) => None,
        }
    }

    /// The file offset after the finished bytes.
    pub(crate) fn end(&self) -> u64 {
        self.out_offset + (self.out.len() - self.block_bytes) as u64
    }

    /// Finishes the current block. If it `is_padded`, it extends to the end of its last page.
    fn seal_block(&mut self, is_padded: bool) {
        let (offset, start) = (self.end(), self.out.len() - self.block_bytes);
        if is_padded {
            self.out.resize(self.out.len().next_multiple_of(PAGE_BYTES), 0);
        }
        let block = &mut self.out[start..];
        seal(block, self.block_bytes, self.block_entries, self.id.salt, offset);
        let length = u32::try_from(block.len()).expect("`ENTRY_BYTES_MAX` limits the length of a block");
        self.index.u64(offset);
        self.index.u32(length);
        self.index.blob(&self.separator);
        if self.filter.is_some() {
            self.sealed.push(BlockHandle { table: self.id.salt, offset, length });
        }
        (self.block_bytes, self.block_entries) = (0, 0);
        self.blocks += 1;
    }

    /// Ends the entries and starts the sessions section, unless that has happened already.
    fn end_entries(&mut self) {
        if !matches!(self.phase, Phase::Entries) {
            return;
        }
        if self.block_entries > 0 {
            self.seal_block(true);
        }
        self.phase = Phase::Sessions(Box::new(SectionWriter::new(self.id.salt, Part::Sessions, self.end())));
    }

    /// Generates the next piece of the sections after the sessions. Returns whether there was any.
    fn extend_tail(&mut self) -> bool {
        let Phase::Tail(tail) = &mut self.phase else { return false };
        let filter = self.filter.as_mut().map_or(&[][..], FilterBuilder::bytes);
        let whole = if tail.filter.is_none() { filter } else { &self.index[..] };
        let done = usize::try_from(tail.open_section.length).expect("the section is in memory");
        let piece = &whole[done..whole.len().min(done + self.chunk_bytes)];
        if !piece.is_empty() {
            tail.open_section.put(piece, &mut self.out);
            return true;
        }
        let after =
            SectionWriter::new(self.id.salt, Part::Index, tail.open_section.offset + padded(done as u64));
        let section = std::mem::replace(&mut tail.open_section, after).finish(&mut self.out);
        match tail.filter {
            None => tail.filter = Some(section),
            Some(filter) => {
                let footer = Footer {
                    header: Header { shard: self.id.shard, salt: self.id.salt },
                    file_length: section.end() + PAGE,
                    meta: tail.meta.clone(),
                    blocks: self.blocks,
                    sessions: tail.sessions,
                    filter,
                    index: section,
                };
                assert!(section.end() == self.out_offset + self.out.len() as u64, "wrong offset: {footer:?}");
                let has_values = footer.is_packed() || self.referenced_bytes > 0;
                self.out.extend_from_slice(&footer.encode(if has_values {
                    FORMAT_WITH_VALUES
                } else {
                    FORMAT
                }));
                self.phase = Phase::Complete(Box::new(footer));
            }
        }
        true
    }
}

impl SectionWriter {
    fn new(salt: u64, part: Part, offset: u64) -> Self {
        assert!(offset.is_multiple_of(PAGE), "a section starts at {offset}");
        Self { offset, length: 0, checksum: Checksum::new(salt, part, offset) }
    }

    fn put(&mut self, piece: &[u8], out: &mut Vec<u8>) {
        self.checksum.update(piece);
        self.length += piece.len() as u64;
        out.extend_from_slice(piece);
    }

    /// Pads the last page with zeros.
    fn finish(mut self, out: &mut Vec<u8>) -> Section {
        let zeros = padded(self.length) - self.length;
        let zeros = &[0; PAGE_BYTES][..usize::try_from(zeros).expect("less than a page")];
        self.checksum.update(zeros);
        out.extend_from_slice(zeros);
        Section { offset: self.offset, length: self.length, checksum: self.checksum.value() }
    }
}

/// The shortest key that is above `before` and not above `key`: a prefix of `key`, which must be above
/// `before`.
fn separator<'a>(before: &[u8], key: &'a [u8]) -> &'a [u8] {
    let shared = before.iter().zip(key).take_while(|(one, other)| one == other).count();
    &key[..(shared + 1).min(key.len())]
}
