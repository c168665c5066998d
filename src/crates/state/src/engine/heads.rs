//! The heads of a run: its tuples without their values, in memory. Most writes need no more of the old tuple.
//!
//! They are grouped by block. All numbers are varints, except for digests and hashes:
//!
//! ```text
//! block  length of the rest │ length of the keys' prefix │ prefix │ tuple │ tuple │ …
//! tuple    length of the key's suffix │ length of the fields: u8, 0 for a tombstone │ suffix │ fields
//! fields digest │ mod revision │ mod - create revision │ version │ 4 × value length + flags │
//!        deadline, if it expires │ id and hash of the value, if it is separate
//! ```
//!
//! Invariants:
//! - They come from verified blocks of an immutable run, so they are never stale.
//! - They cover the first blocks of the run. Each of these has the heads of all its tuples, or none.

use std::cell::RefCell;
use std::rc::Rc;

use bytes::{Buf as _, BufMut as _};
use distribkv_base::ids::Revision;
use distribkv_base::planted::{Planted, PlantedBug};
use prost::encoding::{decode_varint, encode_varint, encoded_len_varint};

use super::deadlines::NEVER;
use super::prefetch::prefetch;
use super::table::{Block, BlockHandle, Tuple, ValueRef};

/// Memory is allocated and released in chunks of this size. The first ones of a run are smaller.
const CHUNK_BYTES: usize = 1 << 16;
/// The place of a block without heads. It is in no chunk.
const SKIPPED: Place = Place { chunk: u16::MAX, offset: 0 };
/// Heads take at most this fraction of their block and its separate values. Otherwise the cache does better.
const BLOCK_SHARE_MAX: usize = 3;

const EXPIRES: u64 = 1;
const SEPARATE: u64 = 2;
const FLAG_BITS: u32 = 2;

/// The heads of one run.
#[derive(Default)]
pub struct RunHeads {
    /// By the number of the block.
    places: Vec<Place>,
    chunks: Vec<Vec<u8>>,
    /// The capacity of all chunks.
    chunk_bytes: usize,
}

/// The driver changes them only between two lookups.
pub type SharedHeads = Rc<RefCell<RunHeads>>;

#[derive(Clone, Copy)]
struct Place {
    chunk: u16,
    offset: u16,
}

/// A live tuple without its key and its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Head {
    pub(crate) create_revision: Revision,
    pub(crate) mod_revision: Revision,
    pub(crate) version: u64,
    pub(crate) digest: u64,
    pub(crate) deadline: u64,
    pub(crate) value_bytes: usize,
    /// The handle of a separate value, or else that of the tuple's block.
    pub(crate) handle: BlockHandle,
}

/// What a block has for a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Lookup<T> {
    Absent,
    Deleted,
    Live(T),
}

impl RunHeads {
    /// The number of blocks that were added or skipped.
    #[must_use]
    pub fn blocks(&self) -> usize {
        self.places.len()
    }

    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.chunk_bytes + self.places.capacity() * size_of::<Place>()
    }

    /// Continues after a block that gets no heads.
    pub fn skip(&mut self) {
        self.places.push(SKIPPED);
    }

    /// Adds the next block. Returns false if it was skipped, because its heads would save too little.
    pub fn push(&mut self, block: &Block, planted: Planted) -> bool {
        let Some(encoded) = encode(block, planted).filter(|_| self.chunks.len() < SKIPPED.chunk.into())
        else {
            self.skip();
            return false;
        };
        let bytes = encoded_len_varint(encoded.len() as u64) + encoded.len();
        if self.chunks.last().is_none_or(|last| last.len() + bytes > last.capacity().min(CHUNK_BYTES)) {
            let chunk = Vec::with_capacity(self.chunk_bytes.min(CHUNK_BYTES).max(bytes));
            self.chunk_bytes += chunk.capacity();
            self.chunks.push(chunk);
        }
        let number = self.chunks.len() - 1;
        let chunk = &mut self.chunks[number];
        self.places.push(Place { chunk: number as u16, offset: chunk.len() as u16 });
        encode_varint(encoded.len() as u64, chunk);
        chunk.extend_from_slice(&encoded);
        true
    }

    /// Drops the heads of the last blocks, until the rest takes at most this much memory.
    pub fn truncate(&mut self, bytes_max: usize) {
        while self.memory_bytes() > bytes_max
            && let Some(chunk) = self.chunks.pop()
        {
            self.chunk_bytes -= chunk.capacity();
        }
        let last = self.places.iter().rposition(|place| usize::from(place.chunk) < self.chunks.len());
        self.places.truncate(last.map_or(0, |last| last + 1));
        self.places.shrink_to_fit();
    }

    /// Prefetches the heads of several blocks.
    pub(crate) fn warm(&self, numbers: impl Iterator<Item = usize>) {
        let starts: Vec<_> = numbers.filter_map(|number| self.start_of(number)).collect();
        for start in starts {
            prefetch(&start[..start.len().min(256)]);
        }
    }

    /// Looks up a key in the block with this number and handle. `None`: the block has no heads.
    pub(crate) fn find(&self, number: usize, block: BlockHandle, key: &[u8]) -> Option<Lookup<Head>> {
        let mut tuples = take_counted(&mut self.start_of(number)?);
        let Some(wanted) = key.strip_prefix(take_counted(&mut tuples)) else { return Some(Lookup::Absent) };
        while !tuples.is_empty() {
            let suffix_bytes = take_varint(&mut tuples) as usize;
            let field_bytes = usize::from(tuples.get_u8());
            let (suffix, rest) = tuples.split_at(suffix_bytes);
            // Neighbours rarely end alike, and that check needs no call.
            if suffix.last() == wanted.last() && suffix == wanted {
                return Some(if field_bytes == 0 {
                    Lookup::Deleted
                } else {
                    Lookup::Live(decode(rest, block))
                });
            }
            tuples = &rest[field_bytes..];
        }
        Some(Lookup::Absent)
    }

    /// The heads of a block, and the rest of their chunk.
    fn start_of(&self, number: usize) -> Option<&[u8]> {
        let place = self.places.get(number)?;
        Some(&self.chunks.get(usize::from(place.chunk))?[place.offset.into()..])
    }
}

impl Head {
    pub(crate) fn of(tuple: &Tuple<'_>, block: BlockHandle) -> Self {
        let Tuple { create_revision, mod_revision, version, digest, deadline, value, .. } = *tuple;
        let handle = value.reference().map_or(block, |reference| reference.handle());
        Self { create_revision, mod_revision, version, digest, deadline, value_bytes: value.length(), handle }
    }
}

/// The heads of a block, unless they are too large.
fn encode(block: &Block, planted: Planted) -> Option<Vec<u8>> {
    let (first, last) = (block.key(0), block.key(block.len() - 1));
    let prefix_bytes = first.iter().zip(last).take_while(|(one, other)| one == other).count();
    let mut out = Vec::with_capacity(block.len() * (first.len() + 32));
    encode_varint(prefix_bytes as u64, &mut out);
    out.extend_from_slice(&first[..prefix_bytes]);
    let mut stored_bytes = block.handle().length as usize;
    for mut tuple in block.tuples() {
        if planted.is(PlantedBug::WrongHead) {
            tuple.create_revision = tuple.mod_revision;
        }
        encode_varint((tuple.key.len() - prefix_bytes) as u64, &mut out);
        let length_at = out.len();
        out.push(0);
        out.extend_from_slice(&tuple.key[prefix_bytes..]);
        if !tuple.is_tombstone() {
            let fields_at = out.len();
            encode_fields(&tuple, &mut out);
            out[length_at] = (out.len() - fields_at) as u8;
        }
        stored_bytes += tuple.value.reference().map_or(0, |reference| reference.length as usize);
    }
    (out.len() <= stored_bytes / BLOCK_SHARE_MAX).then_some(out)
}

/// Adds at most 76 bytes.
fn encode_fields(tuple: &Tuple<'_>, out: &mut Vec<u8>) {
    let reference = tuple.value.reference();
    let flags = if tuple.deadline == NEVER { 0 } else { EXPIRES } | reference.map_or(0, |_| SEPARATE);
    out.put_u64_le(tuple.digest);
    encode_varint(tuple.mod_revision.0, out);
    encode_varint(tuple.mod_revision.0 - tuple.create_revision.0, out);
    encode_varint(tuple.version, out);
    encode_varint((tuple.value.length() as u64) << FLAG_BITS | flags, out);
    if tuple.deadline != NEVER {
        encode_varint(tuple.deadline, out);
    }
    if let Some(reference) = reference {
        encode_varint(reference.id, out);
        out.put_u64_le(reference.hash);
    }
}

fn decode(mut fields: &[u8], block: BlockHandle) -> Head {
    let digest = fields.get_u64_le();
    let mod_revision = Revision(take_varint(&mut fields));
    let create_revision = Revision(mod_revision.0 - take_varint(&mut fields));
    let version = take_varint(&mut fields);
    let flags = take_varint(&mut fields);
    let length = (flags >> FLAG_BITS) as u32;
    let deadline = if flags & EXPIRES == 0 { NEVER } else { take_varint(&mut fields) };
    let handle = if flags & SEPARATE == 0 {
        block
    } else {
        ValueRef { id: take_varint(&mut fields), hash: fields.get_u64_le(), length, prefix: [0; 8] }.handle()
    };
    Head { create_revision, mod_revision, version, digest, deadline, value_bytes: length as usize, handle }
}

#[inline]
fn take_varint(bytes: &mut &[u8]) -> u64 {
    decode_varint(bytes).expect("this module has encoded it")
}

/// Takes a length, and that number of bytes.
fn take_counted<'a>(bytes: &mut &'a [u8]) -> &'a [u8] {
    let length = take_varint(bytes) as usize;
    bytes.split_off(..length).expect("this module has encoded them")
}
