//! The format of an object with events. Numbers are little-endian.
//!
//! ```text
//! object   "kvevents" │ format u32: 1 │ timeline u64 │ first u64 │ last u64 │ time u64
//!          │ count u32 × { revision u64 │ time u64 }      marks
//!          │ count u32 × { id i64 │ TTL u64 }             leases of its puts; 0: it had already ended
//!          │ length of the changes u64 │ changes, as one block of LZ4 │ SHA-256 of all before
//! change   is a delete u8 │ length u32 │ mvccpb.KeyValue
//! ```
//!
//! Invariant: the changes are all those of the revisions from `first` to `last`, in order. Each has some.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use distribkv_base::codec::{Reader, Sink as _};
use distribkv_client::wire::mvccpb::{self, event::EventType};
use prost::Message as _;

use crate::error::Damage;
use crate::name::{EventsName, Mark, TimelineId};
use crate::sealed;
use crate::time::Time;

pub const MAGIC: &[u8] = b"kvevents";
/// The limit of an object, and of its changes. One message of gRPC holds a whole revision.
pub const BYTES_MAX: u64 = 4 << 30;
/// LZ4 cannot compress by more.
const RATIO_MAX: u64 = 255;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Events {
    pub timeline: TimelineId,
    pub name: EventsName,
    pub marks: Vec<Mark>,
    pub leases: BTreeMap<i64, u64>,
    /// The output of [`push_change`].
    pub changes: Bytes,
}

pub struct Change {
    pub is_delete: bool,
    pub kv: mvccpb::KeyValue,
    /// The place of the encoded `kv` in [`Events::changes`].
    pub message: Range<usize>,
}

impl Change {
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.kv.mod_revision.cast_unsigned()
    }
}

pub fn push_change(changes: &mut Vec<u8>, event: &mvccpb::Event) {
    if let Some(kv) = &event.kv {
        changes.flag(event.r#type() == EventType::Delete);
        changes.count(kv.encoded_len());
        kv.encode_raw(changes);
    }
}

/// Takes the next one of changes with this total length.
///
/// # Errors
/// It is invalid.
pub fn take_change(reader: &mut Reader, length: usize) -> Result<Change, Damage> {
    let is_delete = reader.flag()?;
    let encoded = reader.blob()?;
    let end = length - reader.remaining();
    let message = end - encoded.len()..end;
    let kv = mvccpb::KeyValue::decode(encoded).map_err(|_| Damage::Invalid("a change is invalid"))?;
    Ok(Change { is_delete, kv, message })
}

impl Events {
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = sealed::begin(MAGIC);
        for number in [self.timeline.0, self.name.first, self.name.last, self.name.time.0] {
            out.u64(number);
        }
        out.list(&self.marks, |out, mark| {
            out.u64(mark.revision);
            out.u64(mark.time.0);
        });
        out.count(self.leases.len());
        for (id, ttl) in &self.leases {
            out.u64(id.cast_unsigned());
            out.u64(*ttl);
        }
        out.u64(self.changes.len() as u64);
        out.put(&lz4_flex::block::compress(&self.changes));
        sealed::finish(out)
    }

    /// # Errors
    /// The object is damaged, or has a later format.
    pub fn decode(object: &[u8]) -> Result<Self, Damage> {
        Self::decode_content(sealed::content_of(object)?)
    }

    /// Decodes an object without its hash.
    ///
    /// # Errors
    /// As [`Self::decode`].
    pub fn decode_content(content: &[u8]) -> Result<Self, Damage> {
        let mut reader = sealed::fields_of(content, MAGIC)?;
        let timeline = TimelineId(reader.u64()?);
        let name = EventsName { first: reader.u64()?, last: reader.u64()?, time: Time(reader.u64()?) };
        let marks = reader.list(|it| Ok(Mark { revision: it.u64()?, time: Time(it.u64()?) }))?;
        let leases = reader.list(|it| Ok((it.u64()?.cast_signed(), it.u64()?)))?.into_iter().collect();
        let length = reader.u64()?;
        let block = reader.into_rest();
        let is_valid = name.is_valid()
            && marks.iter().all(|mark| mark.revision <= name.last)
            && length <= BYTES_MAX.min(block.len() as u64 * RATIO_MAX);
        if !is_valid {
            return Err(Damage::Invalid("its header is invalid"));
        }
        let changes = lz4_flex::block::decompress(block, length as usize).ok();
        let changes = changes.filter(|it| it.len() as u64 == length);
        let changes = changes.ok_or(Damage::Invalid("it cannot be decompressed"))?.into();
        let events = Self { timeline, name, marks, leases, changes };
        events.visit(|_| Ok(()))?;
        Ok(events)
    }

    /// Passes each change in order.
    ///
    /// # Errors
    /// A change is invalid, a revision is missing, or `visit` has failed.
    pub fn visit(&self, mut visit: impl FnMut(Change) -> Result<(), Damage>) -> Result<(), Damage> {
        const MISSING: Damage = Damage::Invalid("its revisions are not consecutive");
        let mut reader: Reader = Reader::new(self.changes.clone());
        let mut revision = self.name.first - 1;
        while reader.remaining() > 0 {
            let change = take_change(&mut reader, self.changes.len())?;
            if !(revision.max(self.name.first)..=revision + 1).contains(&change.revision()) {
                return Err(MISSING);
            }
            revision = change.revision();
            visit(change)?;
        }
        if revision == self.name.last { Ok(()) } else { Err(MISSING) }
    }
}
