//! Visits the entries of a bbolt file in order.
//!
//! Invariants:
//! - No content of a file causes a panic, or work beyond its length: each page is read at most once.
//! - A bucket whose keys do not ascend is damaged.

use std::io;

use bytes::{Buf as _, Bytes};

use super::page::{
    BRANCH, BUCKET_BYTES, ELEMENT_BYTES, HEADER_BYTES, Header, IS_BUCKET, LEAF, META_BYTES, Meta,
};

/// The largest page with its overflow. etcd's leaves have few entries if these are large.
const PAGE_BYTES_MAX: u64 = 512 << 20;

/// Reads some bytes at an offset, or fewer if the file ends before.
pub type ReadAt<'a> = &'a dyn Fn(u64, usize) -> io::Result<Vec<u8>>;

/// Why a snapshot of etcd cannot be restored.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    #[error("{0}")]
    Read(io::Error),
    #[error("it is truncated: it has {found} bytes, but its header names {needed}")]
    Truncated { found: u64, needed: u64 },
    #[error(
        "it ends without a SHA-256, so it is truncated or a copy of etcd's member/snap/db. Pass \
         --skip-hash-check for such a copy"
    )]
    NoHash,
    #[error("it is damaged: its content does not match its SHA-256")]
    WrongHash,
    #[error("it is damaged: {0}")]
    Damaged(String),
    /// It has data beyond a limit.
    #[error("{0}")]
    Unsupported(String),
}

pub(super) fn damaged(reason: impl Into<String>) -> SnapshotError {
    SnapshotError::Damaged(reason.into())
}

/// An entry of a leaf.
pub(super) struct Entry {
    pub(super) key: Bytes,
    pub(super) value: Bytes,
    /// The offset of the value in the file.
    pub(super) offset: u64,
    pub(super) is_bucket: bool,
}

/// An open file.
pub(super) struct TreeReader<'a> {
    read: ReadAt<'a>,
    meta: Meta,
    /// One bit for each page that was read.
    seen: Vec<u64>,
}

/// A page with its overflow, or the leaf in the value of a bucket.
struct Node {
    bytes: Bytes,
    offset: u64,
}

impl<'a> TreeReader<'a> {
    /// Opens a file of this length at its newest valid meta page.
    pub(super) fn open(read: ReadAt<'a>, length: u64) -> Result<Self, SnapshotError> {
        let meta_at =
            |offset| read(offset, META_BYTES).map(|page| Meta::decode(&page)).map_err(SnapshotError::Read);
        let first = meta_at(0)?.ok_or_else(|| damaged("its first page is invalid or incomplete"))?;
        let second = meta_at(first.page_bytes.into())?;
        let meta = second.filter(|second| second.transaction > first.transaction).unwrap_or(first);
        let needed = meta.pages.saturating_mul(meta.page_bytes.into());
        if length < needed {
            return Err(SnapshotError::Truncated { found: length, needed });
        }
        Ok(Self { read, meta, seen: vec![0; meta.pages.div_ceil(64) as usize] })
    }

    /// The entries that are the buckets of the file.
    pub(super) fn buckets(&mut self) -> Result<Vec<Entry>, SnapshotError> {
        let root = self.node(self.meta.root)?;
        let mut buckets = Vec::new();
        self.walk(root, |entry| {
            buckets.extend(entry.is_bucket.then_some(entry));
            Ok(())
        })?;
        Ok(buckets)
    }

    /// Visits the entries of a bucket.
    pub(super) fn visit(
        &mut self,
        bucket: &Entry,
        visit: impl FnMut(Entry) -> Result<(), SnapshotError>,
    ) -> Result<(), SnapshotError> {
        let mut header = bucket.value.get(..BUCKET_BYTES).ok_or_else(|| damaged("a bucket is too short"))?;
        let root = match header.get_u64_le() {
            0 => Node {
                bytes: bucket.value.slice(BUCKET_BYTES..),
                offset: bucket.offset + BUCKET_BYTES as u64,
            },
            id => self.node(id)?,
        };
        self.walk(root, visit)
    }

    fn walk(
        &mut self,
        mut node: Node,
        mut visit: impl FnMut(Entry) -> Result<(), SnapshotError>,
    ) -> Result<(), SnapshotError> {
        let (mut pending, mut last) = (Vec::new(), None);
        loop {
            let invalid = || damaged(format!("the page at byte {} is invalid", node.offset));
            let header = Header::decode(&node.bytes).filter(|it| [BRANCH, LEAF].contains(&it.kind));
            let Header { kind, count, .. } = header.ok_or_else(invalid)?;
            // Entries that overlap would multiply the work.
            let mut unused = node.bytes.len();
            for number in 0..usize::from(count) {
                if kind == BRANCH {
                    pending.push(node.child(usize::from(count) - 1 - number).ok_or_else(invalid)?);
                    continue;
                }
                let entry = node
                    .entry(number)
                    .filter(|entry| last.as_ref() < Some(&entry.key))
                    .ok_or_else(invalid)?;
                unused = unused.checked_sub(entry.key.len() + entry.value.len()).ok_or_else(invalid)?;
                last = Some(entry.key.clone());
                visit(entry)?;
            }
            let Some(next) = pending.pop() else { return Ok(()) };
            node = self.node(next)?;
        }
    }

    fn node(&mut self, id: u64) -> Result<Node, SnapshotError> {
        let invalid = || damaged(format!("page {id} is invalid, or has two references"));
        let (page_bytes, pages) = (u64::from(self.meta.page_bytes), self.meta.pages);
        let offset = (id < pages).then(|| id * page_bytes).ok_or_else(invalid)?;
        let mut bytes = (self.read)(offset, page_bytes as usize).map_err(SnapshotError::Read)?;
        let header = Header::decode(&bytes).filter(|header| header.id == id).ok_or_else(invalid)?;
        let count = u64::from(header.overflow) + 1;
        if count > pages - id
            || count * page_bytes > PAGE_BYTES_MAX
            || !(id..id + count).all(|id| self.mark(id))
        {
            return Err(invalid());
        }
        if count > 1 {
            bytes = (self.read)(offset, (count * page_bytes) as usize).map_err(SnapshotError::Read)?;
        }
        Ok(Node { bytes: bytes.into(), offset })
    }

    /// Returns whether the page was not marked yet.
    fn mark(&mut self, id: u64) -> bool {
        let (word, bit) = (&mut self.seen[(id / 64) as usize], 1 << (id % 64));
        std::mem::replace(word, *word | bit) & bit == 0
    }
}

impl Node {
    fn element(&self, number: usize) -> Option<(usize, &[u8])> {
        let start = HEADER_BYTES + number * ELEMENT_BYTES;
        Some((start, self.bytes.get(start..start + ELEMENT_BYTES)?))
    }

    fn child(&self, number: usize) -> Option<u64> {
        Some(u64::from_le_bytes(*self.element(number)?.1.last_chunk()?))
    }

    fn entry(&self, number: usize) -> Option<Entry> {
        let (start, mut element) = self.element(number)?;
        let is_bucket = element.get_u32_le() & IS_BUCKET != 0;
        let [position, key_bytes, value_bytes] = [(); 3].map(|()| element.get_u32_le() as usize);
        let (key_at, value_at) = (start + position, start + position + key_bytes);
        self.bytes.get(..value_at + value_bytes)?;
        let key = self.bytes.slice(key_at..value_at);
        let value = self.bytes.slice(value_at..value_at + value_bytes);
        Some(Entry { key, value, offset: self.offset + value_at as u64, is_bucket })
    }
}
