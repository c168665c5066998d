//! The format of an object with entries of one shard. Numbers are little-endian.
//!
//! ```text
//! object   "kvlogent" │ format u32: 1 │ timeline u64 │ shard u32 │ level u8 │ first u64 │ last u64
//!          │ time u64 │ count u32 × mark │ length of the entries u64 │ entries, as one block of LZ4
//!          │ SHA-256 of all before
//! mark     index u64 │ term u64 │ revision u64 │ digest u64 │ keys u64 │ asked u64 │ time u64
//! entry    term u64 │ length u32 │ command
//! ```
//!
//! Invariant: it has exactly the entries from `first` to `last`. Its marks ascend, from `first - 1` on.

use bytes::Bytes;
use distribkv_base::codec::Sink as _;
use distribkv_base::ids::{Index, Revision, ShardId, Term};
use distribkv_raft::Entry;
use distribkv_shard::route::log::{LogPosition, take_entry};

use super::name::LogName;
use crate::error::Damage;
use crate::name::TimelineId;
use crate::sealed;
use crate::time::Time;

pub const MAGIC: &[u8] = b"kvlogent";
/// The limit of an object, and of its entries.
pub(super) const BYTES_MAX: u64 = 256 << 20;
/// LZ4 cannot compress by more.
const RATIO_MAX: u64 = 255;

/// A state that a shard had.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogMark {
    pub position: LogPosition,
    /// It has every write that was acknowledged before this time.
    pub asked: Time,
    /// It has no write that began after this time.
    pub time: Time,
}

impl LogMark {
    #[must_use]
    pub fn index(&self) -> u64 {
        self.position.index.0
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entries {
    pub timeline: TimelineId,
    pub shard: ShardId,
    /// The level of the cluster's finalization.
    pub level: u8,
    pub name: LogName,
    pub marks: Vec<LogMark>,
    pub encoded: Bytes,
}

impl Entries {
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = sealed::begin(MAGIC);
        out.u64(self.timeline.0);
        out.u32(self.shard.0);
        out.u8(self.level);
        for number in [self.name.first, self.name.last, self.name.time.0] {
            out.u64(number);
        }
        out.list(&self.marks, |out, LogMark { position, asked, time }| {
            let LogPosition { index, term, revision, digest, keys } = *position;
            for number in [index.0, term.0, revision.0, digest, keys, asked.0, time.0] {
                out.u64(number);
            }
        });
        out.u64(self.encoded.len() as u64);
        out.put(&lz4_flex::block::compress(&self.encoded));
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
        let (timeline, shard, level) = (TimelineId(reader.u64()?), ShardId(reader.u32()?), reader.u8()?);
        let name =
            LogName { first: reader.u64()?, last: reader.u64()?, time: Time(reader.u64()?), is_gap: false };
        let marks = reader.list(|it| {
            let (index, term, revision) = (Index(it.u64()?), Term(it.u64()?), Revision(it.u64()?));
            let position = LogPosition { index, term, revision, digest: it.u64()?, keys: it.u64()? };
            Ok(LogMark { position, asked: Time(it.u64()?), time: Time(it.u64()?) })
        })?;
        let length = reader.u64()?;
        let block = reader.into_rest();
        let is_valid = name.is_valid()
            && marks.is_sorted_by_key(LogMark::index)
            && marks.iter().all(|mark| (name.first - 1..=name.last).contains(&mark.index()))
            && length <= BYTES_MAX.min(block.len() as u64 * RATIO_MAX);
        if !is_valid {
            return Err(Damage::Invalid("its header is invalid"));
        }
        let encoded = lz4_flex::block::decompress(block, length as usize).ok();
        let encoded = encoded.filter(|it| it.len() as u64 == length);
        let encoded = Bytes::from(encoded.ok_or(Damage::Invalid("it cannot be decompressed"))?);
        let mut rest = encoded.clone();
        let is_whole = (name.first..=name.last).all(|index| take_entry(&mut rest, Index(index)).is_some());
        if !is_whole || !rest.is_empty() {
            return Err(Damage::Invalid("its entries do not match its name"));
        }
        Ok(Self { timeline, shard, level, name, marks, encoded })
    }

    pub fn iter(&self) -> impl Iterator<Item = Entry> + use<> {
        let mut rest = self.encoded.clone();
        (self.name.first..=self.name.last).map_while(move |index| take_entry(&mut rest, Index(index)))
    }
}
