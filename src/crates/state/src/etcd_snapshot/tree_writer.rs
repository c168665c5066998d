//! Writes a bbolt file from its first byte to its last, in bounded memory.
//!
//! ```text
//! meta | meta | empty free list | for each bucket: leaves, with branches behind their children | root
//! ```
//!
//! The meta pages name the root and the length. So a file is written twice: the first output is discarded,
//! and gives the [`Meta`] for the second. The layout depends only on the lengths of keys and values.
//!
//! Invariant: a branch has at least two children, because bbolt asserts that when it rebalances.

use bytes::{BufMut as _, Bytes};

use super::page::{BRANCH, ELEMENT_BYTES, FREE_LIST, HEADER_BYTES, Header, IS_BUCKET, LEAF, META, Meta};

const PAGE_BYTES: usize = 4096;
/// The children of a full branch. With the keys of revisions it takes one page.
const CHILDREN: usize = 120;
/// A leaf ends before it takes another page, unless more than this part of it would stay empty.
const WASTE_DIVISOR: usize = 8;

pub(super) struct TreeWriter {
    out: Vec<u8>,
    pages: u64,
    /// The entries of the unfinished leaf, and its length.
    leaf: Vec<(Bytes, Bytes)>,
    leaf_bytes: usize,
    /// For each level of the unfinished bucket, the pages without a parent, with their first keys.
    levels: Vec<Vec<(Bytes, u64)>>,
    /// The finished buckets.
    buckets: Vec<(Bytes, Bytes)>,
}

impl TreeWriter {
    pub(super) fn new(meta: Meta) -> Self {
        let (out, leaf, levels, buckets) = Default::default();
        let mut writer = Self { out, pages: 0, leaf, leaf_bytes: HEADER_BYTES, levels, buckets };
        for transaction in 0..2 {
            writer.page(META, 0, |out| Meta { transaction, ..meta }.encode(out));
        }
        writer.page(FREE_LIST, 0, |_| {});
        writer
    }

    /// Adds an entry to the unfinished bucket. Its key must follow the previous one.
    pub(super) fn push(&mut self, key: Bytes, value: Bytes) {
        let bytes = ELEMENT_BYTES + key.len() + value.len();
        let free = self.leaf_bytes.next_multiple_of(PAGE_BYTES) - self.leaf_bytes;
        if bytes > free && free <= self.leaf_bytes / WASTE_DIVISOR {
            self.end_leaf();
        }
        self.leaf_bytes += bytes;
        self.leaf.push((key, value));
    }

    /// Ends a bucket with the entries since the last one.
    pub(super) fn end_bucket(&mut self, name: &'static str) {
        self.end_leaf();
        let mut level = 0;
        while level + 1 < self.levels.len() || self.levels[level].len() > 1 {
            self.end_branch(level, self.levels[level].len());
            level += 1;
        }
        let root = std::mem::take(&mut self.levels)[level][0].1;
        self.buckets.push((name.into(), [root, 0].map(u64::to_le_bytes).concat().into()));
    }

    /// Writes the root. Returns the content of the meta pages.
    pub(super) fn finish(&mut self) -> Meta {
        let mut buckets = std::mem::take(&mut self.buckets);
        buckets.sort();
        let root = self.leaf_page(&buckets, IS_BUCKET);
        Meta { page_bytes: PAGE_BYTES as u32, root, free_list: 2, pages: self.pages, transaction: 0 }
    }

    /// The finished pages. The caller removes them.
    pub(super) fn output(&mut self) -> &mut Vec<u8> {
        &mut self.out
    }

    fn end_leaf(&mut self) {
        let entries = std::mem::take(&mut self.leaf);
        self.leaf_bytes = HEADER_BYTES;
        let id = self.leaf_page(&entries, 0);
        self.add_child(0, entries.first().map(|(key, _)| key.clone()).unwrap_or_default(), id);
    }

    fn add_child(&mut self, level: usize, key: Bytes, id: u64) {
        self.levels.resize_with(self.levels.len().max(level + 1), Vec::new);
        self.levels[level].push((key, id));
        if self.levels[level].len() == CHILDREN + 2 {
            self.end_branch(level, CHILDREN);
        }
    }

    fn end_branch(&mut self, level: usize, count: usize) {
        let children: Vec<_> = self.levels[level].drain(..count).collect();
        let id = self.page(BRANCH, count, |out| {
            let mut position = count * ELEMENT_BYTES;
            for (key, child) in &children {
                for field in [position, key.len()] {
                    out.put_u32_le(field as u32);
                }
                out.put_u64_le(*child);
                position = position + key.len() - ELEMENT_BYTES;
            }
            for (key, _) in children.iter() {
                out.put_slice(key);
            }
        });
        self.add_child(level + 1, children[0].0.clone(), id);
    }

    fn leaf_page(&mut self, entries: &[(Bytes, Bytes)], flags: u32) -> u64 {
        self.page(LEAF, entries.len(), |out| {
            let mut position = entries.len() * ELEMENT_BYTES;
            for (key, value) in entries {
                out.put_u32_le(flags);
                for field in [position, key.len(), value.len()] {
                    out.put_u32_le(field as u32);
                }
                position = position + key.len() + value.len() - ELEMENT_BYTES;
            }
            for part in entries.iter().flat_map(|(key, value)| [key, value]) {
                out.put_slice(part);
            }
        })
    }

    /// Appends a page with its overflow, and returns its id.
    fn page(&mut self, kind: u16, count: usize, content: impl FnOnce(&mut Vec<u8>)) -> u64 {
        let (id, start) = (self.pages, self.out.len());
        self.out.put_bytes(0, HEADER_BYTES);
        content(&mut self.out);
        let pages = (self.out.len() - start).div_ceil(PAGE_BYTES);
        self.out.resize(start + pages * PAGE_BYTES, 0);
        let count = count.try_into().expect("a leaf of short entries ends at its page");
        let mut header = Vec::new();
        Header { id, kind, count, overflow: pages as u32 - 1 }.encode(&mut header);
        self.out[start..start + HEADER_BYTES].copy_from_slice(&header);
        self.pages += pages as u64;
        id
    }
}
