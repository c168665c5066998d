//! The in-memory entry of a key.
//!
//! A value is one contiguous shared buffer, so a Get only increments a reference count. An Append reuses the
//! buffer if no answer shares it, and writes into its spare capacity: the amortized cost is that of the
//! appended bytes. If an answer still shares the buffer (a Get being sent, or a stored answer of a session),
//! the Append copies the value into a new buffer. A key that is read between any two Appends is therefore
//! copied for each of them. After an Append, the buffer may be up to twice as large as its value, until the
//! next Put of the key. A Put of the same length overwrites the buffer in place if it is not shared.
//!
//! Invariant: a key's version is 1 at creation and increases by one with each change. Its create revision
//! never exceeds its mod revision.

use std::num::NonZeroU64;

use bytes::{Bytes, BytesMut};
use distribkv_base::codec::Sink;
use distribkv_base::ids::Revision;

use crate::engine::deadlines::NEVER;
use crate::engine::digest::{self, Hasher, Kind};
use crate::engine::table::{Data, Tuple, TupleValue, ValueRef};

/// The most spare capacity of a value that an Append has just copied.
const SPARE_BYTES_MAX: usize = 64 << 10;

/// An entry owned by a memtable.
pub(crate) struct Entry {
    value: Value,
    create_revision: Revision,
    mod_revision: Revision,
    /// At least 1, so that a tombstone can use the niche and needs no extra space.
    version: NonZeroU64,
    /// This entry's part of the state's digest.
    digest: u64,
}

enum Value {
    /// Set by a Put, without spare capacity.
    Put(Bytes),
    Boxed(Boxed),
}

/// The rare kinds of values. As a separate type they fit beside the niche of `Bytes`.
enum Boxed {
    /// Extended by at least one Append.
    Grown(Box<Grown>),
    /// In a value file. Only the history of the etcd keyspace has such entries, and they never change.
    Separate(Box<ValueRef>),
    /// A value of another kind, and its deadline. Entries that do not expire need no room for one.
    Expiring(Box<Value>, u64),
}

struct Grown {
    value: Bytes,
    /// The capacity of the value's buffer.
    capacity: usize,
    /// The incremental hash of the value, so that an Append hashes only the appended bytes.
    hasher: Hasher,
}

/// A view of an entry in a memtable or a table.
#[derive(Clone, Copy)]
pub(crate) struct EntryView<'a> {
    /// `None` if only the length was resolved.
    pub(crate) value: Option<&'a Bytes>,
    pub(crate) value_bytes: usize,
    pub(crate) create_revision: Revision,
    pub(crate) mod_revision: Revision,
    pub(crate) version: u64,
    pub(crate) digest: u64,
    pub(crate) deadline: u64,
}

impl Entry {
    /// Creates an entry for a Put over the entry `before` of a lower layer.
    pub(crate) fn put(key: &[u8], value: &[u8], before: Option<EntryView<'_>>, at: Revision) -> Self {
        let value_hash = digest::of_value(value);
        Self::new(key, Value::Put(Bytes::copy_from_slice(value)), value_hash, before, at)
    }

    /// Creates an entry for an Append to the entry `before` of a lower layer.
    pub(crate) fn appended(key: &[u8], before: EntryView<'_>, piece: &[u8], at: Revision) -> Self {
        let mut value = Value::Put(before.value().clone());
        let value_hash = value.grow(piece);
        let mut entry = Self::new(key, value, value_hash, Some(before), at);
        entry.set_deadline(key, before.deadline);
        entry
    }

    /// The same if the whole new value is built already. It is shared instead of copied.
    pub(crate) fn succeeding(key: &[u8], before: EntryView<'_>, value: &Bytes, at: Revision) -> Self {
        let mut entry = Self::new(key, Value::Put(value.clone()), digest::of_value(value), Some(before), at);
        entry.set_deadline(key, before.deadline);
        entry
    }

    /// Copies the entry of a lower layer.
    pub(crate) fn copied(view: EntryView<'_>) -> Self {
        let EntryView { create_revision, mod_revision, digest, deadline, .. } = view;
        let version = NonZeroU64::new(view.version).expect("versions start at 1");
        let mut value = Value::Put(Bytes::copy_from_slice(view.value()));
        value.set_deadline(deadline);
        Self { value, create_revision, mod_revision, version, digest }
    }

    /// Creates an entry with the numbers and the digest of `tuple`. It shares `data` instead of copying it.
    pub(crate) fn shared(tuple: &Tuple<'_>, data: Data) -> Self {
        let Tuple { create_revision, mod_revision, digest, .. } = *tuple;
        let version = NonZeroU64::new(tuple.version).expect("versions start at 1");
        let value = match data {
            Data::Inline(value) => Value::Put(value),
            Data::Separate(reference) => Value::Boxed(Boxed::Separate(Box::new(reference))),
        };
        Self { value, create_revision, mod_revision, version, digest }
    }

    fn new(key: &[u8], value: Value, value_hash: u64, before: Option<EntryView<'_>>, at: Revision) -> Self {
        let (create_revision, version) =
            before.map_or((at, 1), |before| (before.create_revision, before.version + 1));
        assert!(create_revision <= at, "create revision {create_revision} is above mod revision {at}");
        let digest = digest::of_entry(key, value_hash, create_revision, at, version);
        let version = NonZeroU64::new(version).expect("versions start at 1");
        Self { value, create_revision, mod_revision: at, version, digest }
    }

    #[inline]
    pub(crate) fn deadline(&self) -> u64 {
        if let Value::Boxed(Boxed::Expiring(_, deadline)) = self.value { deadline } else { NEVER }
    }

    /// Sets the deadline, and keeps the revisions and the version.
    #[inline]
    pub(crate) fn set_deadline(&mut self, key: &[u8], deadline: u64) {
        if deadline != self.deadline() {
            self.digest = self.tuple(key).with_deadline(deadline).digest;
            self.value.set_deadline(deadline);
        }
    }

    /// Sets the value, and removes the deadline.
    pub(crate) fn replace(&mut self, key: &[u8], value: &[u8], at: Revision) {
        let value_hash = digest::of_value(value);
        self.value.set(value);
        self.changed(key, value_hash, at);
    }

    /// Appends to the value.
    pub(crate) fn append(&mut self, key: &[u8], piece: &[u8], at: Revision) {
        let value_hash = self.value.grow(piece);
        self.changed(key, value_hash, at);
    }

    /// Flips a bit of the value without updating the digest.
    #[cfg(debug_assertions)]
    pub(crate) fn corrupt(&mut self) {
        let mut value = self.view().value().to_vec();
        value[0] ^= 1;
        self.value.set(&value);
    }

    /// The heap memory of the value.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.value.memory_bytes()
    }

    /// The entry as a run has it.
    pub(crate) fn tuple<'a>(&'a self, key: &'a [u8]) -> Tuple<'a> {
        let Self { create_revision, mod_revision, digest, .. } = *self;
        let value = self
            .value
            .bytes()
            .map_or_else(|reference| TupleValue::Separate(*reference), |value| TupleValue::Inline(value));
        Tuple {
            key,
            value,
            create_revision,
            mod_revision,
            version: self.version.get(),
            digest,
            deadline: self.deadline(),
        }
    }

    /// The value, shared.
    pub(crate) fn data(&self) -> Data {
        self.value
            .bytes()
            .map_or_else(|reference| Data::Separate(*reference), |value| Data::Inline(value.clone()))
    }

    pub(crate) fn view(&self) -> EntryView<'_> {
        let value = self.value.bytes();
        EntryView {
            value: value.ok(),
            value_bytes: value.map_or_else(|reference| reference.length as usize, Bytes::len),
            create_revision: self.create_revision,
            mod_revision: self.mod_revision,
            version: self.version.get(),
            digest: self.digest,
            deadline: self.deadline(),
        }
    }

    /// Updates revision, version and digest after the value has changed.
    fn changed(&mut self, key: &[u8], value_hash: u64, at: Revision) {
        assert!(at >= self.mod_revision, "changed at {at} after {}", self.mod_revision);
        assert!(self.create_revision <= self.mod_revision, "created at {} later", self.create_revision);
        self.mod_revision = at;
        self.version = self.version.checked_add(1).expect("a key is changed fewer than 2^64 times");
        self.digest = digest::of_entry(key, value_hash, self.create_revision, at, self.version.get())
            .wrapping_add(digest::of_deadline(key, self.deadline()));
    }
}

impl Value {
    /// The value, or its reference if it is not in memory.
    fn bytes(&self) -> Result<&Bytes, &ValueRef> {
        let inner = if let Self::Boxed(Boxed::Expiring(inner, _)) = self { inner } else { self };
        match inner {
            Self::Put(value) => Ok(value),
            Self::Boxed(Boxed::Grown(grown)) => Ok(&grown.value),
            Self::Boxed(Boxed::Separate(reference)) => Err(reference),
            Self::Boxed(Boxed::Expiring(..)) => unreachable!("a value has one deadline"),
        }
    }

    fn set_deadline(&mut self, deadline: u64) {
        let inner = match std::mem::replace(self, Self::Put(Bytes::new())) {
            Self::Boxed(Boxed::Expiring(inner, _)) => *inner,
            other => other,
        };
        *self =
            if deadline == NEVER { inner } else { Self::Boxed(Boxed::Expiring(Box::new(inner), deadline)) };
    }

    fn memory_bytes(&self) -> usize {
        match self {
            Self::Put(value) => value.len(),
            Self::Boxed(Boxed::Grown(grown)) => size_of::<Grown>() + grown.capacity,
            Self::Boxed(Boxed::Separate(_)) => size_of::<ValueRef>(),
            Self::Boxed(Boxed::Expiring(inner, _)) => size_of::<Self>() + inner.memory_bytes(),
        }
    }

    /// Replaces the value. Reuses the buffer if it has the same length and is not shared.
    fn set(&mut self, value: &[u8]) {
        let room = match std::mem::replace(self, Self::Put(Bytes::new())) {
            Self::Put(room) if room.len() == value.len() => room.try_into_mut().ok(),
            Self::Put(_) | Self::Boxed(_) => None,
        };
        *self = Self::Put(match room {
            Some(mut room) => {
                room.copy_from_slice(value);
                room.freeze()
            }
            None => Bytes::copy_from_slice(value),
        });
    }

    /// Appends to the value and returns the hash of the whole value.
    fn grow(&mut self, piece: &[u8]) -> u64 {
        let mut grown = match std::mem::replace(self, Self::Put(Bytes::new())) {
            Self::Boxed(Boxed::Grown(grown)) => grown,
            Self::Boxed(Boxed::Expiring(mut inner, deadline)) => {
                let hash = inner.grow(piece);
                *self = Self::Boxed(Boxed::Expiring(inner, deadline));
                return hash;
            }
            Self::Boxed(Boxed::Separate(reference)) => panic!("an Append to {reference:?}"),
            Self::Put(value) => {
                let mut hasher = Hasher::new(Kind::Value);
                hasher.put(&value);
                Box::new(Grown { value, capacity: 0, hasher })
            }
        };
        grown.hasher.put(piece);
        let copy = |old: &[u8]| {
            let mut copy = BytesMut::with_capacity(old.len() + piece.len() + old.len().min(SPARE_BYTES_MAX));
            copy.extend_from_slice(old);
            copy
        };
        let mut buffer = std::mem::take(&mut grown.value).try_into_mut().unwrap_or_else(|it| copy(&it));
        // A full buffer would double, and a Txn reserves no memory for that.
        if buffer.len() > SPARE_BYTES_MAX && buffer.capacity() < buffer.len() + piece.len() {
            buffer = copy(&buffer);
        }
        buffer.extend_from_slice(piece);
        grown.capacity = buffer.capacity();
        grown.value = buffer.freeze();
        let hash = grown.hasher.digest();
        *self = Self::Boxed(Boxed::Grown(grown));
        hash
    }
}

const _: () = assert!(size_of::<Entry>() == 64);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_append_does_not_double_a_large_buffer() {
        let mut value = Value::Put(vec![7; 1 << 20].into());
        value.grow(b"x");
        assert_eq!(value.bytes().ok().map(|it| (it.len(), it[1 << 20])), Some(((1 << 20) + 1, b'x')));
        assert!(value.memory_bytes() < 3 << 19, "{}", value.memory_bytes());
    }

    /// A buffer that an answer shares is never overwritten.
    #[test]
    fn a_put_reuses_only_an_unshared_buffer() {
        let mut value = Value::Put(Bytes::copy_from_slice(b"first"));
        for (put, is_held) in [(&b"other"[..], false), (b"third", true), (b"again", false), (b"longer", true)]
        {
            let held = is_held.then(|| value.bytes().expect("it is inline").clone());
            let held_before = held.as_ref().map(|held| held.to_vec());
            value.set(put);
            assert_eq!(value.bytes().expect("it is inline"), put);
            assert!(
                held.as_ref()
                    .is_none_or(|held| held.as_ptr() != value.bytes().expect("it is inline").as_ptr()),
                "{put:?}"
            );
            assert_eq!(held.map(|held| held.to_vec()), held_before, "{put:?}");
        }
        value.set(b"");
        assert!(value.bytes().expect("it is inline").is_empty());
        value.grow(b"grown");
        value.set(b"grown");
        assert_eq!(
            (value.bytes().expect("it is inline"), value.memory_bytes()),
            (&Bytes::from_static(b"grown"), 5)
        );
    }
}
