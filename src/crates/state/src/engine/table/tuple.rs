//! An entry whose value may be in a value file.

use bytes::Bytes;
use distribkv_base::codec::Sink;
use distribkv_base::ids::Revision;

use super::block::{BlockHandle, EntryRef};
use super::layout::{u32_at, u64_at};
use crate::engine::deadlines::NEVER;
use crate::engine::digest;
use crate::engine::sums::Sums;

/// The length of an encoded [`ValueRef`].
pub const REFERENCE_BYTES: usize = 28;
/// Set in the offset of a [`BlockHandle`] that names a value.
const VALUE_BIT: u64 = 1 << 63;
/// All ids of values are below this.
pub(crate) const VALUE_ID_LIMIT: u64 = 1 << 62;

/// Refers to a value in a value file. It has no location, so it stays valid when the value is moved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ValueRef {
    /// Unique among the values of one replica.
    pub id: u64,
    /// The uncompressed length.
    pub length: u32,
    /// The hash of the value, as the entry's digest uses it.
    pub hash: u64,
    /// The first bytes of the value. In the etcd keyspace they are the lease.
    pub prefix: [u8; 8],
}

impl ValueRef {
    /// The handle by which a state machine requests the value from its driver.
    #[must_use]
    pub fn handle(&self) -> BlockHandle {
        BlockHandle { table: self.hash, offset: VALUE_BIT | self.id, length: self.length }
    }

    /// Decodes [`REFERENCE_BYTES`] bytes.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Self {
        let prefix = u64_at(bytes, 20).to_le_bytes();
        Self { id: u64_at(bytes, 0), length: u32_at(bytes, 8), hash: u64_at(bytes, 12), prefix }
    }

    pub fn put(&self, out: &mut Vec<u8>) {
        out.u64(self.id);
        out.u32(self.length);
        out.u64(self.hash);
        out.put(&self.prefix);
    }
}

impl BlockHandle {
    /// The id, if this is the [handle of a value](ValueRef::handle). Its `table` is then the value's hash.
    #[must_use]
    pub fn value_id(&self) -> Option<u64> {
        (self.offset & VALUE_BIT != 0).then_some(self.offset & !VALUE_BIT)
    }
}

/// The value of a [`Tuple`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TupleValue<'a> {
    Inline(&'a [u8]),
    Separate(ValueRef),
}

impl<'a> TupleValue<'a> {
    /// The length of the value itself.
    #[must_use]
    pub fn length(&self) -> usize {
        match self {
            Self::Inline(value) => value.len(),
            Self::Separate(reference) => reference.length as usize,
        }
    }

    /// The first eight bytes; zeros if the value is shorter.
    pub(crate) fn prefix(&self) -> [u8; 8] {
        match self {
            Self::Inline(value) => value.first_chunk().copied().unwrap_or_default(),
            Self::Separate(reference) => reference.prefix,
        }
    }

    pub(crate) fn hash(&self) -> u64 {
        match self {
            Self::Inline(value) => digest::of_value(value),
            Self::Separate(reference) => reference.hash,
        }
    }

    #[must_use]
    pub fn inline(&self) -> Option<&'a [u8]> {
        if let Self::Inline(value) = self { Some(value) } else { None }
    }

    #[must_use]
    pub fn reference(&self) -> Option<ValueRef> {
        if let Self::Separate(reference) = self { Some(*reference) } else { None }
    }
}

/// A [`TupleValue`] that owns its bytes.
#[derive(Clone, Debug)]
pub(crate) enum Data {
    Inline(Bytes),
    Separate(ValueRef),
}

impl Data {
    pub(crate) fn view(&self) -> TupleValue<'_> {
        match self {
            Self::Inline(value) => TupleValue::Inline(value),
            Self::Separate(reference) => TupleValue::Separate(*reference),
        }
    }
}

/// An entry or a tombstone. [`EntryRef`] describes the fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tuple<'a> {
    pub key: &'a [u8],
    pub value: TupleValue<'a>,
    pub create_revision: Revision,
    pub mod_revision: Revision,
    pub version: u64,
    pub digest: u64,
    /// The time on the shard's clock at which it expires, or [`NEVER`].
    pub deadline: u64,
}

impl<'a> Tuple<'a> {
    /// An entry without a value and a digest. With revision 0 it is a tombstone.
    pub(crate) fn marker(key: &'a [u8], revision: Revision) -> Self {
        let value = TupleValue::Inline(&[]);
        Self {
            key,
            value,
            create_revision: revision,
            mod_revision: revision,
            version: 1,
            digest: 0,
            deadline: NEVER,
        }
    }

    /// Whether it only hides the key in older runs.
    #[must_use]
    pub fn is_tombstone(&self) -> bool {
        self.mod_revision == Revision(0)
    }

    /// Whether the stored digest matches the other fields.
    #[must_use]
    pub fn has_its_digest(&self) -> bool {
        self.with_digest().digest == self.digest
    }

    /// The totals of this entry alone. They do not depend on where its value is.
    #[must_use]
    pub fn sums(&self) -> Sums {
        Sums { keys: 1, bytes: (self.key.len() + self.value.length()) as u64, digest: self.digest }
    }

    /// The entry with the digest of its other fields.
    pub(crate) fn with_digest(self) -> Self {
        self.with_digest_of(self.value.hash())
    }

    /// The same for a caller that knows the hash of the value.
    pub(crate) fn with_digest_of(self, hash: u64) -> Self {
        let digest = digest::of_entry(self.key, hash, self.create_revision, self.mod_revision, self.version);
        Self { digest: digest.wrapping_add(digest::of_deadline(self.key, self.deadline)), ..self }
    }

    /// The entry with another deadline, and the digest for that.
    pub(crate) fn with_deadline(self, deadline: u64) -> Self {
        let without = self.digest.wrapping_sub(digest::of_deadline(self.key, self.deadline));
        Self { deadline, digest: without.wrapping_add(digest::of_deadline(self.key, deadline)), ..self }
    }

    /// The entry with its value, which the caller has loaded if it is separate.
    #[must_use]
    pub fn with_value(&self, value: &'a [u8]) -> EntryRef<'a> {
        let Self { key, create_revision, mod_revision, version, digest, .. } = *self;
        EntryRef { key, value, create_revision, mod_revision, version, digest }
    }
}

impl<'a> From<EntryRef<'a>> for Tuple<'a> {
    fn from(entry: EntryRef<'a>) -> Self {
        let EntryRef { key, value, create_revision, mod_revision, version, digest } = entry;
        Self {
            key,
            value: TupleValue::Inline(value),
            create_revision,
            mod_revision,
            version,
            digest,
            deadline: NEVER,
        }
    }
}
