//! The first page of a table, which identifies the file, and the last, which describes its content.
//!
//! Invariant: the parts that a decoded [`Footer`] describes are adjacent and fill the file, so no length
//! exceeds the file's.

use bytes::Bytes;
use distribkv_base::codec::Sink;
use distribkv_base::ids::{Index, Revision, ShardId, Term};

use super::block::BLOCK_BYTES_MIN;
use super::error::{Part, TableError, TableErrorKind};
use super::filter::LINE_BYTES;
use super::layout::{
    ENTRY_HEADER_BYTES, FORMAT, FORMAT_WITH_VALUES, INDEX_ENTRY_HEADER_BYTES, PAGE, PAGE_BYTES, check_equal,
    check_length, checksum, padded, u32_at, u64_at, verify, verify_leading_checksum,
};
use crate::engine::sums::Sums;

/// The maximum length of the encoded membership.
pub const MEMBERSHIP_BYTES_MAX: usize = 2048;

/// "kvtable\0" as a number.
const HEADER_MAGIC: u64 = u64::from_le_bytes(*b"kvtable\0");
/// "kvtfoot\0" as a number.
const FOOTER_MAGIC: u64 = u64::from_le_bytes(*b"kvtfoot\0");
/// The offset of the sections in the footer.
const SECTIONS_AT: usize = 104;
/// The offset of the membership in the footer.
const MEMBERSHIP_AT: usize = 176;
const _: () = assert!(MEMBERSHIP_AT + 4 + MEMBERSHIP_BYTES_MAX <= PAGE_BYTES);

/// The first page of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    pub shard: ShardId,
    /// The seed of the file's checksums. It is random for each table and also identifies the table.
    pub salt: u64,
}

/// Metadata of the state in a table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableMeta {
    /// The last log entry that the state includes.
    pub applied: Index,
    /// The term of that entry.
    pub applied_term: Term,
    /// The shard's revision.
    pub revision: Revision,
    /// The totals over the keys.
    pub sums: Sums,
    /// The digest of the state: keys, sessions and revision.
    pub digest: u64,
    /// The members of the shard's group at that index, in the driver's encoding. At most
    /// [`MEMBERSHIP_BYTES_MAX`] bytes.
    pub membership: Bytes,
}

/// A part of the file that is read as a whole: the sessions, the filter or the index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Section {
    /// The file offset.
    pub offset: u64,
    /// The length without padding.
    pub length: u64,
    /// The checksum, including the padding.
    pub checksum: u64,
}

/// The last page of a table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Footer {
    /// The same information as in the first page.
    pub header: Header,
    /// The length of the file in bytes.
    pub file_length: u64,
    /// Metadata of the state in the table.
    pub meta: TableMeta,
    /// The number of blocks.
    pub blocks: u64,
    pub sessions: Section,
    pub filter: Section,
    pub index: Section,
}

impl Header {
    /// The page.
    pub(super) fn encode(&self, format: u32) -> Vec<u8> {
        let mut page = Vec::with_capacity(PAGE_BYTES);
        page.u64(0);
        page.u64(HEADER_MAGIC);
        page.u32(format);
        page.u32(self.shard.0);
        page.u64(self.salt);
        finish_page(page, self.salt, Part::Header, 0)
    }

    /// Decodes the first page of a file.
    pub fn decode(page: &[u8]) -> Result<Self, TableError> {
        check_length(Part::Header, 0, PAGE, page)?;
        check_magic(page, HEADER_MAGIC, Part::Header, 0)?;
        let header = Self { shard: ShardId(u32_at(page, 20)), salt: u64_at(page, 24) };
        verify_leading_checksum(header.salt, Part::Header, 0, page)?;
        Ok(header)
    }
}

impl Section {
    /// The length with the padding to whole pages, which must be read to verify the section.
    #[must_use]
    pub fn padded_length(&self) -> u64 {
        padded(self.length)
    }

    /// The offset of the next part.
    pub(super) fn end(&self) -> u64 {
        self.offset.saturating_add(self.padded_length())
    }

    fn put(&self, page: &mut Vec<u8>) {
        page.u64(self.offset);
        page.u64(self.length);
        page.u64(self.checksum);
    }

    fn at(page: &[u8], at: usize) -> Self {
        Self { offset: u64_at(page, at), length: u64_at(page, at + 8), checksum: u64_at(page, at + 16) }
    }

    /// Verifies the padded bytes of the section and returns them without the padding.
    pub(super) fn verify(&self, salt: u64, part: Part, padded: &Bytes) -> Result<Bytes, TableError> {
        check_length(part, self.offset, self.padded_length(), padded)?;
        verify(part, self.offset, self.checksum, checksum(salt, part, self.offset, padded))?;
        let length = usize::try_from(self.length).expect("the length is at most that of `padded`");
        Ok(padded.slice(..length))
    }
}

impl Footer {
    /// The offset of the footer in a file of this length.
    #[must_use]
    pub fn offset(file_length: u64) -> u64 {
        file_length.saturating_sub(PAGE)
    }

    /// Whether this is a value file, which has no filter and no padding between its blocks.
    #[must_use]
    pub fn is_packed(&self) -> bool {
        self.filter.length == 0
    }

    /// The page.
    pub(super) fn encode(&self, format: u32) -> Vec<u8> {
        let mut page = Vec::with_capacity(PAGE_BYTES);
        let meta = &self.meta;
        page.u64(0);
        page.u64(FOOTER_MAGIC);
        page.u32(format);
        page.u32(self.header.shard.0);
        page.u64(self.header.salt);
        page.u64(self.file_length);
        page.u64(meta.applied.0);
        page.u64(meta.applied_term.0);
        page.u64(meta.revision.0);
        page.u64(meta.sums.keys);
        page.u64(meta.sums.bytes);
        page.u64(meta.sums.digest);
        page.u64(meta.digest);
        page.u64(self.blocks);
        assert!(page.len() == SECTIONS_AT, "the sections are at offset {}", page.len());
        for section in [self.sessions, self.filter, self.index].iter() {
            section.put(&mut page);
        }
        assert!(page.len() == MEMBERSHIP_AT, "the membership is at offset {}", page.len());
        let length = meta.membership.len();
        assert!(length <= MEMBERSHIP_BYTES_MAX, "a membership of {length} bytes is too long");
        page.blob(&meta.membership);
        finish_page(page, self.header.salt, Part::Footer, Self::offset(self.file_length))
    }

    /// Decodes the last page of a file of this length.
    pub fn decode(page: &Bytes, file_length: u64) -> Result<Self, TableError> {
        let offset = Self::offset(file_length);
        check_length(Part::Footer, offset, PAGE, page)?;
        check_magic(page, FOOTER_MAGIC, Part::Footer, offset)?;
        let header = Header { shard: ShardId(u32_at(page, 20)), salt: u64_at(page, 24) };
        verify_leading_checksum(header.salt, Part::Footer, offset, page)?;
        let footer = Self {
            header,
            file_length: u64_at(page, 32),
            meta: TableMeta::at(page, offset)?,
            blocks: u64_at(page, 96),
            sessions: Section::at(page, SECTIONS_AT),
            filter: Section::at(page, SECTIONS_AT + 24),
            index: Section::at(page, SECTIONS_AT + 48),
        };
        check_equal(Part::Footer, offset, "the length of the file", footer.file_length, file_length)?;
        footer.fills_the_file(offset)?;
        footer.counts_agree(offset, u32_at(page, 16))?;
        Ok(footer)
    }

    /// Checks that the parts are adjacent and fill the file from the header to the footer.
    fn fills_the_file(&self, offset: u64) -> Result<(), TableError> {
        let (sessions, filter, index) = (&self.sessions, &self.filter, &self.index);
        let is_on_page = sessions.offset >= PAGE && sessions.offset.is_multiple_of(PAGE);
        if !is_on_page {
            let kind = TableErrorKind::Mismatch {
                what: "the end of the blocks",
                wanted: padded(sessions.offset.max(PAGE)),
                found: sessions.offset,
            };
            return Err(Part::Footer.wrong(offset, kind));
        }
        check_equal(Part::Footer, offset, "the offset of the filter", sessions.end(), filter.offset)?;
        check_equal(Part::Footer, offset, "the offset of the index", filter.end(), index.offset)?;
        check_equal(Part::Footer, offset, "the end of the index", offset, index.end())
    }

    /// Checks that the numbers of blocks and keys are possible with these section lengths.
    fn counts_agree(&self, offset: u64, format: u32) -> Result<(), TableError> {
        let block_bytes_min = if self.is_packed() { ENTRY_HEADER_BYTES as u64 } else { BLOCK_BYTES_MIN };
        let bounds = [
            ("the number of blocks", self.blocks, (self.sessions.offset - PAGE) / block_bytes_min),
            ("the number of blocks", self.blocks, self.index.length / INDEX_ENTRY_HEADER_BYTES as u64),
            ("the number of blocks", self.blocks, self.meta.sums.keys),
            (
                "the number of keys",
                self.meta.sums.keys,
                (self.sessions.offset - PAGE) / ENTRY_HEADER_BYTES as u64,
            ),
            ("the filter's length modulo its line size", self.filter.length % LINE_BYTES as u64, 0),
        ];
        for (what, value, bound) in bounds {
            if value > bound {
                return Err(Part::Footer.wrong(offset, TableErrorKind::Bound { what, value, bound }));
            }
        }
        let has_keys = u64::from(self.meta.sums.keys > 0);
        check_equal(Part::Footer, offset, "the presence of blocks", has_keys, u64::from(self.blocks > 0))?;
        self.require(!self.is_packed() || format == FORMAT_WITH_VALUES, "the presence of a filter")
    }

    /// Fails with an error about this footer unless a condition holds.
    pub(crate) fn require(&self, holds: bool, what: &'static str) -> Result<(), TableError> {
        check_equal(Part::Footer, Self::offset(self.file_length), what, 1, holds.into())
    }
}

impl TableMeta {
    fn at(page: &Bytes, offset: u64) -> Result<Self, TableError> {
        let length = u32_at(page, MEMBERSHIP_AT) as usize;
        if length > MEMBERSHIP_BYTES_MAX {
            let (value, bound) = (length as u64, MEMBERSHIP_BYTES_MAX as u64);
            let kind = TableErrorKind::Bound { what: "the length of the membership", value, bound };
            return Err(Part::Footer.wrong(offset, kind));
        }
        Ok(Self {
            applied: Index(u64_at(page, 40)),
            applied_term: Term(u64_at(page, 48)),
            revision: Revision(u64_at(page, 56)),
            sums: Sums { keys: u64_at(page, 64), bytes: u64_at(page, 72), digest: u64_at(page, 80) },
            digest: u64_at(page, 88),
            membership: Bytes::copy_from_slice(&page[MEMBERSHIP_AT + 4..MEMBERSHIP_AT + 4 + length]),
        })
    }
}

/// Pads a page with zeros and writes its checksum.
fn finish_page(mut page: Vec<u8>, salt: u64, part: Part, offset: u64) -> Vec<u8> {
    assert!(page.len() <= PAGE_BYTES, "{} bytes in a page", page.len());
    page.resize(PAGE_BYTES, 0);
    let own = checksum(salt, part, offset, &page[8..]);
    page[..8].copy_from_slice(&own.to_le_bytes());
    page
}

fn check_magic(page: &[u8], magic: u64, part: Part, offset: u64) -> Result<(), TableError> {
    let (found, format) = (u64_at(page, 8), u32_at(page, 16));
    if found != magic {
        return Err(part.wrong(offset, TableErrorKind::Magic(found)));
    }
    if !(FORMAT..=FORMAT_WITH_VALUES).contains(&format) {
        return Err(part.wrong(offset, TableErrorKind::Format(format)));
    }
    Ok(())
}
