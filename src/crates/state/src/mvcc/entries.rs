//! The internal entries that represent the keyspace in memtables and tables.
//!
//! | kind | key | value | create, mod, version |
//! |---|---|---|---|
//! | current | 0, key | lease: i64, value | of the version |
//! | attachment | 1, lease: i64, key | empty | 1 |
//! | history | 2, escaped key, 0, 0, r: u64 | as current, of the version that r ended | of that version |
//! | change | 3, r: u64, sub: u32 | effect: u8, \[checkpoint\], key | r, r, sub + 1 |
//! | tombstone | of a current entry or an attachment | empty | 0, 0, 1 |
//!
//! Numbers in keys are big-endian, so that they sort. Escaping writes 255 after each zero byte, which keeps
//! the order of keys and keeps the history of a key contiguous.
//!
//! The last change of a revision has 2^32 − 1 as the sub-revision in its key, so that a point read finds it.
//! Only it has a [`Checkpoint`]: entries, bytes, digest and hash, each a u64.

use bytes::{Buf, Bytes};
use distribkv_base::codec::Sink;
use distribkv_base::ids::Revision;

use super::answer::KeyValue;
use super::request::{LeaseId, Position};
use crate::engine::NEVER;
use crate::engine::Sums;
use crate::engine::table::{Data, EntryRef, Tuple, TupleValue, ValueRef};

// The first byte of an internal key.
pub(super) const CURRENT: u8 = 0;
pub(super) const ATTACHMENT: u8 = 1;
pub(super) const HISTORY: u8 = 2;
pub(super) const CHANGE: u8 = 3;
/// The number of kinds.
pub(super) const KINDS: usize = 4;

/// The sub-revision in the key of a revision's last change.
pub(super) const LAST_SUB: u32 = u32::MAX;
pub(super) const LEASE_BYTES: usize = 8;
const CHECKPOINT_BYTES: usize = 32;

pub(super) fn current_key(key: &[u8]) -> Vec<u8> {
    [&[CURRENT], key].concat()
}

/// The client's key, if this internal key is that of a current entry.
#[must_use]
pub fn live_key(internal: &[u8]) -> Option<&[u8]> {
    internal.strip_prefix(&[CURRENT])
}

pub(super) fn attachment_key(lease: LeaseId, key: &[u8]) -> Vec<u8> {
    [&[ATTACHMENT][..], &lease.0.to_be_bytes(), key].concat()
}

/// The lowest internal key above all attachments of a lease.
pub(super) fn attachments_end(lease: LeaseId) -> Vec<u8> {
    let next = lease.0.cast_unsigned().checked_add(1);
    next.map_or(vec![ATTACHMENT + 1], |next| attachment_key(LeaseId(next.cast_signed()), &[]))
}

/// The client's key in the key of an attachment.
pub(super) fn attached_key(internal: &[u8]) -> &[u8] {
    internal.get(1 + LEASE_BYTES..).unwrap_or_default()
}

pub(super) fn history_key(key: &[u8], ended: Revision) -> Vec<u8> {
    let mut internal = Vec::with_capacity(key.len() + 24);
    internal.push(HISTORY);
    for piece in key.split_inclusive(|byte| *byte == 0) {
        internal.put(piece);
        if piece.ends_with(&[0]) {
            internal.push(u8::MAX);
        }
    }
    internal.put(&[0, 0]);
    internal.put(&ended.0.to_be_bytes());
    internal
}

/// The client's key in the key of a history entry.
pub(super) fn historic_key(internal: &[u8]) -> Vec<u8> {
    let escaped = internal.get(..internal.len().saturating_sub(10)).unwrap_or_default();
    escaped.windows(2).filter(|pair| pair[0] != 0).map(|pair| pair[1]).collect()
}

/// The part that the keys of all history entries of a client's key share.
pub(super) fn without_revision(internal: &[u8]) -> &[u8] {
    &internal[..internal.len().saturating_sub(size_of::<Revision>())]
}

/// The revision in the key of a history entry.
pub(super) fn ended_at(internal: &[u8]) -> Revision {
    Revision(internal.last_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes)))
}

pub(super) fn change_key(revision: Revision, sub: u32) -> [u8; 13] {
    let mut internal = [CHANGE; 13];
    internal[1..9].copy_from_slice(&revision.0.to_be_bytes());
    internal[9..].copy_from_slice(&sub.to_be_bytes());
    internal
}

/// Sets `next` to the lowest key above `key`.
pub(super) fn set_after(next: &mut Vec<u8>, key: &[u8]) {
    next.clear();
    next.put(key);
    next.push(0);
}

/// Whether no read at or after `compacted` needs an entry.
pub(super) fn is_compacted(entry: &Tuple<'_>, compacted: Revision) -> bool {
    match entry.key.first() {
        Some(&HISTORY) => ended_at(entry.key) <= compacted,
        Some(&CHANGE) => entry.mod_revision < compacted,
        _ => false,
    }
}

/// The lease in the value of a current or history entry.
pub(super) fn lease_of(data: TupleValue<'_>) -> LeaseId {
    LeaseId(i64::from_le_bytes(data.prefix()))
}

/// The client's value in the value of a current or history entry.
pub(super) fn value_of(data: &[u8]) -> &[u8] {
    data.get(LEASE_BYTES..).unwrap_or_default()
}

/// The value of a current entry. It is a copy, because a slice would pin the command's whole log batch.
pub(super) fn data_of(lease: LeaseId, value: &[u8]) -> Bytes {
    [&lease.0.to_le_bytes(), value].concat().into()
}

/// An entry without its key, which owns its value.
#[derive(Clone, Debug)]
pub(super) struct Version {
    pub(super) data: Data,
    pub(super) create_revision: Revision,
    pub(super) mod_revision: Revision,
    pub(super) version: u64,
}

impl Version {
    /// The numbers of `tuple` with this value.
    pub(super) fn of(tuple: &Tuple<'_>, data: Data) -> Self {
        let Tuple { create_revision, mod_revision, version, .. } = *tuple;
        Self { data, create_revision, mod_revision, version }
    }

    /// Its entry under an internal key, with the digest. `hash` is that of its value.
    pub(super) fn tuple<'a>(&'a self, key: &'a [u8], hash: u64) -> Tuple<'a> {
        let Self { create_revision, mod_revision, version, .. } = *self;
        Tuple {
            key,
            value: self.data.view(),
            create_revision,
            mod_revision,
            version,
            digest: 0,
            deadline: NEVER,
        }
        .with_digest_of(hash)
    }

    pub(super) fn hash(&self) -> u64 {
        self.data.view().hash()
    }

    /// The length of the value with the lease.
    pub(super) fn length(&self) -> usize {
        self.data.view().length()
    }

    pub(super) fn lease(&self) -> LeaseId {
        lease_of(self.data.view())
    }

    /// The key with its value, or with an empty one and the reference.
    pub(super) fn into_key_value(self, key: Bytes) -> (KeyValue, Option<ValueRef>) {
        let (lease, Self { data, create_revision, mod_revision, version }) = (self.lease(), self);
        let (value, pending) = match data {
            Data::Inline(data) => (client_value(data), None),
            Data::Separate(reference) => (Bytes::new(), Some(reference)),
        };
        (KeyValue { key, value, create_revision, mod_revision, version, lease }, pending)
    }
}

/// The length of the client's part of a separate value.
#[must_use]
pub fn value_length(reference: &ValueRef) -> usize {
    (reference.length as usize).saturating_sub(LEASE_BYTES)
}

/// Like [`value_of`] for an owned value.
pub(super) fn client_value(mut data: Bytes) -> Bytes {
    data.advance(LEASE_BYTES.min(data.len()));
    data
}

/// What a change did to its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    Created = 0,
    Replaced = 1,
    Deleted = 2,
}

impl Effect {
    /// The change of the number of live keys.
    pub(super) fn delta(self) -> i8 {
        1 - self as i8
    }
}

/// The running totals at the end of a revision.
#[derive(Clone, Copy)]
pub(super) struct Checkpoint {
    /// The totals of all entries ever written that [are compacted](is_compacted) at this revision.
    pub(super) obsolete: Sums,
    /// The hash of all changes so far.
    pub(super) hash: u64,
}

/// A decoded change entry.
pub(super) struct Change<'a> {
    pub(super) at: Position,
    pub(super) effect: Effect,
    pub(super) checkpoint: Option<Checkpoint>,
    pub(super) key: &'a [u8],
}

impl<'a> Change<'a> {
    pub(super) fn decode(entry: &Tuple<'a>) -> Option<Self> {
        let (effect, mut key) = entry.value.inline()?.split_first()?;
        let effect = *[Effect::Created, Effect::Replaced, Effect::Deleted].get(usize::from(*effect))?;
        let mut checkpoint = None;
        if entry.key.ends_with(&LAST_SUB.to_be_bytes()) {
            let mut number = || key.try_get_u64_le().ok();
            let obsolete = Sums { keys: number()?, bytes: number()?, digest: number()? };
            checkpoint = Some(Checkpoint { obsolete, hash: number()? });
        }
        let sub = u32::try_from(entry.version).ok()?.checked_sub(1)?;
        Some(Self { at: Position { revision: entry.mod_revision, sub }, effect, checkpoint, key })
    }

    pub(super) fn internal_key(&self) -> [u8; 13] {
        change_key(self.at.revision, if self.checkpoint.is_some() { LAST_SUB } else { self.at.sub })
    }

    pub(super) fn encode(&self) -> Version {
        let mut data =
            Vec::with_capacity(1 + self.checkpoint.map_or(0, |_| CHECKPOINT_BYTES) + self.key.len());
        data.u8(self.effect as u8);
        if let Some(Checkpoint { obsolete, hash }) = self.checkpoint {
            for n in [obsolete.keys, obsolete.bytes, obsolete.digest, hash] {
                data.u64(n);
            }
        }
        data.put(self.key);
        let Position { revision, sub } = self.at;
        Version {
            data: Data::Inline(data.into()),
            create_revision: revision,
            mod_revision: revision,
            version: u64::from(sub) + 1,
        }
    }

    /// The position of the next change.
    pub(super) fn next(&self) -> Position {
        match self.checkpoint {
            Some(_) => Position { revision: self.at.revision.next(), sub: 0 },
            None => Position { sub: self.at.sub + 1, ..self.at },
        }
    }
}

/// An entry of a table in readable form.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Described {
    /// `current`, `history` or `attachment`; `put` or `delete` for a change; `removed` or `detached` for a
    /// tombstone.
    pub kind: &'static str,
    /// The client's key, and those other fields that the entry has.
    pub kv: KeyValue,
    /// The position of a change, or the revision that ended a version of the history.
    pub at: Option<Position>,
}

/// Decodes an entry of a table of the keyspace. `None` if it is malformed.
#[must_use]
pub fn describe(entry: &EntryRef<'_>) -> Option<Described> {
    describe_tuple(&Tuple::from(*entry))
}

/// The same for an entry whose value may be separate. Such a value is empty in the result.
#[must_use]
pub fn describe_tuple(entry: &Tuple<'_>) -> Option<Described> {
    let bare = |key: &[u8]| KeyValue { key: Bytes::copy_from_slice(key), ..KeyValue::default() };
    let whole = |key: Vec<u8>| {
        let data = match entry.value {
            TupleValue::Inline(value) => Data::Inline(Bytes::copy_from_slice(value)),
            TupleValue::Separate(reference) => Data::Separate(reference),
        };
        (entry.value.length() >= LEASE_BYTES).then(|| Version::of(entry, data).into_key_value(key.into()).0)
    };
    let (kind, kv, at) = match entry.key.split_first()? {
        (&CURRENT, key) if entry.is_tombstone() => ("removed", bare(key), None),
        (&CURRENT, key) => ("current", whole(key.to_vec())?, None),
        (&ATTACHMENT, rest) => {
            let (lease, key) = rest.split_first_chunk()?;
            let kv = KeyValue { lease: LeaseId(i64::from_be_bytes(*lease)), ..bare(key) };
            (if entry.is_tombstone() { "detached" } else { "attachment" }, kv, None)
        }
        (&HISTORY, _) => {
            let revision = ended_at(entry.key);
            let key = Some(historic_key(entry.key)).filter(|key| history_key(key, revision) == entry.key)?;
            ("history", whole(key)?, Some(Position { revision, sub: 0 }))
        }
        (&CHANGE, _) => {
            let change = Change::decode(entry).filter(|change| change.internal_key() == entry.key)?;
            let kv = KeyValue { mod_revision: change.at.revision, ..bare(change.key) };
            (if change.effect == Effect::Deleted { "delete" } else { "put" }, kv, Some(change.at))
        }
        _ => return None,
    };
    Some(Described { kind, kv, at })
}
