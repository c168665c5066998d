//! The messages between a core whose clients wait for keys, and the leader of their shard, from level 3 on.
//!
//! ```text
//! wait   from u32 | shard u32 | node u32 | incarnation u64 | core u32 | kind u8
//!   to the leader   1 add: number u64 | mod revision u64 | length u32 | key…
//!                   2 remove: number u64
//!                   3 keep: numbers
//!   to the origin   4 changed: numbers   5 lost: numbers   6 full: numbers
//! numbers  count u32 | number u64…
//! ```
//!
//! Any of them may be lost. So the origin lists its waits in each election timeout, and the leader answers
//! with those that it lacks. A wake-up carries no data: the origin reads the key again.

use bytes::Bytes;
use distribkv_base::codec::Sink;
use distribkv_base::ids::{CoreId, NodeId, Revision, ShardId};

use crate::route::fields::{DecodeError, Reader, put_fields};

/// The most numbers that a sender puts into one message.
pub(crate) const NUMBERS_MAX: usize = 4096;

/// A message about the waits of one core for the keys of one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WaitMessage {
    pub from: NodeId,
    pub shard: ShardId,
    pub origin: Origin,
    pub kind: WaitKind,
}

/// The core whose clients wait. It numbers its waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Origin {
    pub node: NodeId,
    pub incarnation: u64,
    pub core: CoreId,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WaitKind {
    Add {
        number: u64,
        key: Bytes,
        mod_revision: Revision,
    },
    Remove(u64),
    /// The origin still needs these. The answer is a `Wake`, also if that has no numbers.
    Keep(Vec<u64>),
    Wake(Wake, Vec<u64>),
}

/// Why a wait has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wake {
    /// The key may have changed.
    Changed = 4,
    /// No leader is known to keep the wait.
    Lost = 5,
    /// The leader has no memory for it.
    Full = 6,
}

impl WaitMessage {
    pub(super) fn weight(&self) -> usize {
        match &self.kind {
            WaitKind::Add { key, .. } => key.len(),
            WaitKind::Remove(_) => 0,
            WaitKind::Keep(numbers) | WaitKind::Wake(_, numbers) => size_of_val(&numbers[..]),
        }
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.u32(self.from.0);
        out.u32(self.shard.0);
        out.u32(self.origin.node.0);
        out.u64(self.origin.incarnation);
        out.u32(self.origin.core.0);
        let (kind, numbers) = match &self.kind {
            WaitKind::Add { number, key, mod_revision } => {
                put_fields(1, &[*number, mod_revision.0], out);
                return out.blob(key);
            }
            WaitKind::Remove(number) => return put_fields(2, &[*number], out),
            WaitKind::Keep(numbers) => (3, numbers),
            WaitKind::Wake(cause, numbers) => (*cause as u8, numbers),
        };
        out.u8(kind);
        out.list(numbers, |out, number| out.u64(*number));
    }

    pub(super) fn decode(mut reader: Reader) -> Result<Self, DecodeError> {
        let (from, shard) = (NodeId(reader.u32()?), ShardId(reader.u32()?));
        let origin =
            Origin { node: NodeId(reader.u32()?), incarnation: reader.u64()?, core: CoreId(reader.u32()?) };
        let kind = match reader.u8()? {
            1 => WaitKind::Add {
                number: reader.u64()?,
                mod_revision: Revision(reader.u64()?),
                key: reader.blob()?,
            },
            2 => WaitKind::Remove(reader.u64()?),
            3 => WaitKind::Keep(reader.list(Reader::u64)?),
            4 => WaitKind::Wake(Wake::Changed, reader.list(Reader::u64)?),
            5 => WaitKind::Wake(Wake::Lost, reader.list(Reader::u64)?),
            6 => WaitKind::Wake(Wake::Full, reader.list(Reader::u64)?),
            kind => return Err(DecodeError::Unknown { field: "kind of wait", value: kind.into() }),
        };
        reader.end()?;
        Ok(Self { from, shard, origin, kind })
    }
}

#[cfg(test)]
pub(super) mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::route::parcel::Parcel;

    /// One parcel of each kind, for the tests of the codec.
    pub(in crate::route) fn parcels() -> impl Iterator<Item = Parcel> {
        let origin = Origin { node: NodeId(1), incarnation: 2, core: CoreId(3) };
        let add = WaitKind::Add { number: 4, key: "key".into(), mod_revision: Revision(5) };
        let wakes = [Wake::Changed, Wake::Lost, Wake::Full].map(|cause| WaitKind::Wake(cause, vec![4, 6]));
        let kinds = [add, WaitKind::Remove(4), WaitKind::Keep(vec![4])].into_iter().chain(wakes);
        kinds.map(move |kind| Parcel::Wait(WaitMessage { from: NodeId(7), shard: ShardId(8), origin, kind }))
    }

    proptest! {
        #[test]
        fn bytes_are_rejected_or_preserved(kind in 0..8_u8, rest in prop::collection::vec(0..2_u8, 0..24)) {
            let (bytes, mut again) = ([&[1; 24][..], &[kind], &rest].concat(), Vec::new());
            if let Ok(message) = WaitMessage::decode(Reader::new(bytes.clone().into())) {
                message.encode(&mut again);
                prop_assert_eq!(again, bytes);
            }
        }
    }
}
