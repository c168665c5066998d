//! A batch: the unit of a durable write. It holds records of any of the lane's shards under one header.
//! Its format is 2 if it holds a [`Record::Last`], and otherwise 1. Later versions read both.
//!
//! ```text
//!  0       4        6         8      12      16        24         32
//!  ├ magic ┼ format ┼ zeros 2 ┼ lane ┼ count ┼ segment ┼ sequence ┼
//!  32                40       44       48         52
//!  ├ durable_through ┼ length ┼ before ┼ checksum ┼ records: length ┼ zeros to the end of the block
//! ```
//!
//! - `sequence` numbers the lane's batches from 1 without gaps. `count` is the number of records, `length`
//!   their size in bytes.
//! - `durable_through` is the last sequence that was known to be durable when this batch was formed. It is
//!   the evidence that tells damage from a torn tail.
//! - `before` is the checksum of the previous batch. This chain detects old copies of a segment and batches
//!   of another history.
//! - `checksum` is the CRC-32 of the segment's salt, the header up to this field, and the records. A
//!   recycled file gets a new segment id and salt, so that batches of its previous use are never valid.
//!   Clients do not know the salt, so no value can contain a valid batch.
//!
//! Invariants:
//! - A batch starts on a block boundary and is padded to one.
//! - No field is used before the checksum is verified, except the length, which is checked against its
//!   limit first.
//! - A batch without appends is a seal: it exists for its `durable_through` and its summary.
//!
//! Pure. Positions and the order of batches are the concern of `recovery`.

use std::fmt;

use distribkv_base::codec::{Reader, SliceReader};
use distribkv_base::ids::LaneId;
use distribkv_env::BLOCK_BYTES;

use super::codec::{block_padded, put_u32, put_u64};
use super::record::{Record, RecordError};

/// Size of the header in bytes.
pub const BATCH_HEADER_BYTES: usize = 52;

/// Maximum size of a batch in this format, header and padding included.
pub const BATCH_BYTES_LIMIT: usize = 16 << 20;

/// The newest format version of batches.
pub const FORMAT: u16 = 2;

const MAGIC: u32 = u32::from_le_bytes(*b"dKVb");
const CHECKSUM_AT: usize = 48;

const _: () =
    assert!(BATCH_HEADER_BYTES < BLOCK_BYTES, "a header must fit into the first block of its batch");
const _: () = assert!(BATCH_BYTES_LIMIT.is_multiple_of(BLOCK_BYTES) && BATCH_BYTES_LIMIT < u32::MAX as usize);

macro_rules! number {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

number!(
    /// The sequence of a batch in its lane, from 1. 0 is the position before the first batch.
    BatchSequence(u64)
);
number!(
    /// The id of a segment in its lane, never reused.
    SegmentId(u64)
);
number!(
    /// The checksum of a batch, which the next batch stores as `before`. 0 before the first batch.
    Chain(u32)
);

impl BatchSequence {
    /// The next sequence.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0.checked_add(1).expect("a counter from 0 never reaches u64::MAX"))
    }
}

/// The fields that a batch must match to belong to a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    pub lane: LaneId,
    pub segment: SegmentId,
    /// The segment's salt, which seeds the checksum.
    pub salt: u64,
}

impl Place {
    /// The same place, but in the segment that the batch in this block names: a planted bug.
    #[must_use]
    pub(crate) fn as_claimed(self, block: &[u8]) -> Self {
        let id = block.get(16..24).and_then(|id| id.first_chunk());
        Self { segment: id.map_or(self.segment, |id| SegmentId(u64::from_le_bytes(*id))), ..self }
    }
}

/// The header fields that link a batch to the previous ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchHeader {
    /// The sequence of this batch.
    pub sequence: BatchSequence,
    /// The last batch that is known to be durable.
    pub durable_through: BatchSequence,
    /// The checksum of the previous batch.
    pub before: Chain,
}

/// Why there is no valid batch at a position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotABatch {
    /// No batch header: nothing was written here, or the first sector is lost.
    #[error("no batch begins here")]
    Magic,
    /// A batch of another lane or segment, left by a previous use of the file.
    #[error("a batch of another segment")]
    Foreign,
    #[error("invalid length")]
    Length,
    #[error("the checksum is wrong")]
    Checksum,
    /// The checksum matches, but this build does not know the format version.
    #[error("unknown format {0}")]
    Format(u16),
}

/// A decoded batch whose records are still encoded.
#[derive(Clone, Copy, Debug)]
pub struct Batch<'a> {
    /// Its sequence and links.
    pub header: BatchHeader,
    /// Its own checksum.
    pub chain: Chain,
    /// Number of records according to the header.
    pub count: u32,
    body: &'a [u8],
}

/// Encodes records into a buffer and completes it with the header.
#[derive(Debug)]
pub struct BatchBuilder<'a> {
    buf: &'a mut [u8],
    at: usize,
    count: u32,
    format: u16,
}

/// Size on disk of a batch with `records` bytes of records.
#[must_use]
pub const fn batch_bytes(records: usize) -> usize {
    block_padded(BATCH_HEADER_BYTES + records)
}

/// Size on disk, padding included, of the batch that starts with this block. Only the length is checked,
/// not the checksum.
pub fn peek_bytes(block: &[u8], place: &Place) -> Result<usize, NotABatch> {
    let header = block.get(..BATCH_HEADER_BYTES).ok_or(NotABatch::Length)?;
    let field = |at: usize| u32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]]);
    let segment = u64::from(field(16)) | u64::from(field(20)) << 32;
    let length = field(40) as usize;
    if field(0) != MAGIC {
        return Err(NotABatch::Magic);
    }
    if field(8) != place.lane.0 || segment != place.segment.0 {
        return Err(NotABatch::Foreign);
    }
    if length > BATCH_BYTES_LIMIT - BATCH_HEADER_BYTES {
        return Err(NotABatch::Length);
    }
    Ok(batch_bytes(length))
}

impl<'a> Batch<'a> {
    /// Decodes the batch at the start of `bytes`, which may be longer.
    pub fn decode(bytes: &'a [u8], place: &Place) -> Result<Self, NotABatch> {
        let padded = peek_bytes(bytes, place)?;
        if padded > bytes.len() {
            return Err(NotABatch::Length);
        }
        Self::checked(bytes, place).ok_or(NotABatch::Length)?
    }

    /// Verifies and decodes a batch after its length is checked; `None` if `bytes` ends too early.
    fn checked(bytes: &'a [u8], place: &Place) -> Option<Result<Self, NotABatch>> {
        let mut fields = SliceReader::new(bytes);
        let _magic = fields.u32().ok()?;
        let format_and_zeros = fields.u32().ok()?;
        let _lane = fields.u32().ok()?;
        let count = fields.u32().ok()?;
        let _segment = fields.u64().ok()?;
        let sequence = BatchSequence(fields.u64().ok()?);
        let durable_through = BatchSequence(fields.u64().ok()?);
        let length = fields.u32().ok()?;
        let before = Chain(fields.u32().ok()?);
        let stored = fields.u32().ok()?;
        let body = fields.take(length as usize).ok()?;
        if stored != checksum(place.salt, bytes.get(..CHECKSUM_AT)?, body) {
            return Some(Err(NotABatch::Checksum));
        }
        if !(1..=u32::from(FORMAT)).contains(&format_and_zeros) {
            let [low, high, ..] = format_and_zeros.to_le_bytes();
            return Some(Err(NotABatch::Format(u16::from_le_bytes([low, high]))));
        }
        let header = BatchHeader { sequence, durable_through, before };
        Some(Ok(Self { header, chain: Chain(stored), count, body }))
    }

    /// Size on disk.
    #[must_use]
    pub fn bytes(&self) -> usize {
        batch_bytes(self.body.len())
    }

    /// Size of the header and records. The rest of the last block is padding, zeros that no checksum
    /// covers.
    #[must_use]
    pub fn used_bytes(&self) -> usize {
        BATCH_HEADER_BYTES + self.body.len()
    }

    /// Calls `each` for every record in order, and stops at the first error of the decoder or of `each`.
    pub fn each_record<E: From<RecordError>>(
        &self,
        mut each: impl FnMut(Record<'a>) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut reader = Reader::new(self.body);
        for _ in 0..self.count {
            each(Record::decode(&mut reader)?)?;
        }
        Ok(reader.end()?)
    }
}

impl<'a> BatchBuilder<'a> {
    /// Begins a batch in a buffer of whole blocks.
    pub fn new(buf: &'a mut [u8]) -> Self {
        let len = buf.len();
        assert!(
            len.is_multiple_of(BLOCK_BYTES) && len <= BATCH_BYTES_LIMIT,
            "invalid batch buffer size: {len} bytes"
        );
        Self { buf, at: BATCH_HEADER_BYTES, count: 0, format: 1 }
    }

    /// Adds a record. Panics if the buffer is too small.
    pub fn put(&mut self, record: &Record<'_>) {
        self.at = record.encode(self.buf, self.at);
        self.count += 1;
        if let Record::Last { .. } = record {
            self.format = FORMAT;
        }
    }

    /// Writes the header, fills the padding with zeros and returns the checksum. Panics if the buffer is
    /// longer than the batch.
    pub fn finish(self, place: &Place, header: &BatchHeader) -> Chain {
        let Self { buf, at, count, format } = self;
        assert_eq!(
            block_padded(at),
            buf.len(),
            "a batch of {at} bytes does not match its buffer of {} bytes",
            buf.len()
        );
        assert!(
            header.durable_through < header.sequence,
            "a batch can only cover earlier batches: {header:?}"
        );
        let length =
            u32::try_from(at - BATCH_HEADER_BYTES).expect("a batch is no longer than BATCH_BYTES_LIMIT");
        buf[at..].fill(0);
        put_u32(buf, 0, MAGIC);
        put_u32(buf, 4, u32::from(format));
        put_u32(buf, 8, place.lane.0);
        put_u32(buf, 12, count);
        put_u64(buf, 16, place.segment.0);
        put_u64(buf, 24, header.sequence.0);
        put_u64(buf, 32, header.durable_through.0);
        put_u32(buf, 40, length);
        put_u32(buf, 44, header.before.0);
        let sum = checksum(place.salt, &buf[..CHECKSUM_AT], &buf[BATCH_HEADER_BYTES..at]);
        put_u32(buf, CHECKSUM_AT, sum);
        Chain(sum)
    }
}

fn checksum(salt: u64, header: &[u8], body: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&salt.to_le_bytes());
    hasher.update(header);
    hasher.update(body);
    hasher.finalize()
}

#[cfg(test)]
mod tests {
    use distribkv_base::ids::{Index, ShardId, Term};

    use super::*;

    const PLACE: Place = Place { lane: LaneId(2), segment: SegmentId(5), salt: 0x5A17 };
    const HEADER: BatchHeader =
        BatchHeader { sequence: BatchSequence(9), durable_through: BatchSequence(8), before: Chain(77) };

    fn encoded(data: &[u8]) -> (Vec<u8>, Chain) {
        let record = Record::Entry { shard: ShardId(1), index: Index(4), term: Term(3), data };
        let mut buf = vec![0xEE; batch_bytes(record.encoded_bytes())];
        let mut builder = BatchBuilder::new(&mut buf);
        builder.put(&record);
        let chain = builder.finish(&PLACE, &HEADER);
        (buf, chain)
    }

    #[test]
    fn a_batch_round_trips() {
        let data = vec![7; 5000];
        let (buf, chain) = encoded(&data);
        assert_eq!(peek_bytes(&buf[..BLOCK_BYTES], &PLACE), Ok(8192));
        let batch = Batch::decode(&buf, &PLACE).expect("it was just encoded");
        assert_eq!((batch.header, batch.chain, batch.bytes()), (HEADER, chain, buf.len()));
        let mut seen = 0;
        let result: Result<(), RecordError> = batch.each_record(|record| {
            seen += 1;
            assert_eq!(
                record,
                Record::Entry { shard: ShardId(1), index: Index(4), term: Term(3), data: &data }
            );
            Ok(())
        });
        assert_eq!((result, seen), (Ok(()), 1));
    }

    #[test]
    fn every_flipped_bit_is_detected() {
        let (buf, _) = encoded(b"some bytes");
        let used = BATCH_HEADER_BYTES + Record::encoded_bytes(&sample(b"some bytes"));
        for bit in 0..used * 8 {
            let mut flipped = buf.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(Batch::decode(&flipped, &PLACE).is_err(), "bit {bit}");
        }
    }

    fn sample(data: &[u8]) -> Record<'_> {
        Record::Entry { shard: ShardId(1), index: Index(4), term: Term(3), data }
    }

    #[test]
    fn batches_of_another_salt_segment_or_lane_are_rejected() {
        let (buf, _) = encoded(b"x");
        let salted = Place { salt: PLACE.salt ^ 1, ..PLACE };
        assert_eq!(Batch::decode(&buf, &salted).map(|_| ()), Err(NotABatch::Checksum));
        let moved = Place { segment: SegmentId(6), ..PLACE };
        assert_eq!(Batch::decode(&buf, &moved).map(|_| ()), Err(NotABatch::Foreign));
        let other = Place { lane: LaneId(0), ..PLACE };
        assert_eq!(Batch::decode(&buf, &other).map(|_| ()), Err(NotABatch::Foreign));
    }

    #[test]
    fn invalid_lengths_are_rejected() {
        let (mut buf, _) = encoded(b"x");
        put_u32(&mut buf, 40, u32::MAX);
        assert_eq!(peek_bytes(&buf, &PLACE), Err(NotABatch::Length));
        put_u32(&mut buf, 40, 8192);
        assert_eq!(Batch::decode(&buf, &PLACE).map(|_| ()), Err(NotABatch::Length));
    }
}
