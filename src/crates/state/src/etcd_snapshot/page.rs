//! The pages of bbolt, format 2. Numbers are little-endian.
//!
//! ```text
//! page     id u64 | kind u16 | count u16 | overflow u32: further pages that belong to it | content
//! meta     magic u32 | version u32 | page size u32 | flags u32 | root u64 | sequence u64 | free list u64
//!          | pages u64 | transaction u64 | FNV-1a of these fields u64                      pages 0 and 1
//! branch   count × { position u32 | key length u32 | child u64 } | keys
//! leaf     count × { flags u32 | position u32 | key length u32 | value length u32 } | keys and values
//! bucket   root u64 | sequence u64 | if root is 0: a leaf             the value of an entry with flag 1
//! ```
//!
//! A position counts from the start of its element.

use bytes::{Buf as _, BufMut as _};

pub(super) const HEADER_BYTES: usize = 16;
pub(super) const ELEMENT_BYTES: usize = 16;
pub(super) const BUCKET_BYTES: usize = 16;
/// The length of a meta page without its padding.
pub(super) const META_BYTES: usize = HEADER_BYTES + 64;

// The kinds of pages.
pub(super) const BRANCH: u16 = 1;
pub(super) const LEAF: u16 = 2;
pub(super) const META: u16 = 4;
pub(super) const FREE_LIST: u16 = 16;

/// The flag of a leaf's element whose value is a bucket.
pub(super) const IS_BUCKET: u32 = 1;

const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;
/// The number of bytes that [`is_snapshot`] needs.
pub const MAGIC_END: usize = HEADER_BYTES + 4;

/// Whether a file that starts with these bytes is a database of bbolt.
#[must_use]
pub fn is_snapshot(start: &[u8]) -> bool {
    start.get(HEADER_BYTES..MAGIC_END) == Some(&MAGIC.to_le_bytes())
}

#[derive(Clone, Copy)]
pub(super) struct Header {
    pub(super) id: u64,
    pub(super) kind: u16,
    pub(super) count: u16,
    pub(super) overflow: u32,
}

impl Header {
    pub(super) fn decode(page: &[u8]) -> Option<Self> {
        let mut bytes = page.get(..HEADER_BYTES)?;
        let (id, kind, count) = (bytes.get_u64_le(), bytes.get_u16_le(), bytes.get_u16_le());
        Some(Self { id, kind, count, overflow: bytes.get_u32_le() })
    }

    pub(super) fn encode(self, out: &mut Vec<u8>) {
        out.put_u64_le(self.id);
        out.put_u16_le(self.kind);
        out.put_u16_le(self.count);
        out.put_u32_le(self.overflow);
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Meta {
    pub(super) page_bytes: u32,
    pub(super) root: u64,
    pub(super) free_list: u64,
    pub(super) pages: u64,
    pub(super) transaction: u64,
}

impl Meta {
    /// `None`: the page is no valid meta page.
    pub(super) fn decode(page: &[u8]) -> Option<Self> {
        let (mut fields, checksum) = page.get(HEADER_BYTES..META_BYTES)?.split_last_chunk()?;
        if fnv(fields) != u64::from_le_bytes(*checksum) {
            return None;
        }
        let [magic, version, page_bytes, _flags] = [(); 4].map(|()| fields.get_u32_le());
        let [root, _sequence, free_list, pages, transaction] = [(); 5].map(|()| fields.get_u64_le());
        let is_known = (magic, version) == (MAGIC, VERSION) && (512..=1 << 20).contains(&page_bytes);
        is_known.then_some(Self { page_bytes, root, free_list, pages, transaction })
    }

    /// Appends the content of a meta page.
    pub(super) fn encode(self, out: &mut Vec<u8>) {
        let start = out.len();
        for field in [MAGIC, VERSION, self.page_bytes, 0] {
            out.put_u32_le(field);
        }
        for field in [self.root, 0, self.free_list, self.pages, self.transaction] {
            out.put_u64_le(field);
        }
        out.put_u64_le(fnv(&out[start..]));
    }
}

fn fnv(bytes: &[u8]) -> u64 {
    bytes
        .iter()
        .fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3))
}
