//! The parts that commands and outcomes share.

use bytes::Bytes;
use distribkv_base::codec::{DecodeError, Reader};

use crate::mvcc::limits::TXN_OPS_MAX;
use crate::mvcc::request::LeaseId;

/// The only format version that is written and read.
pub(super) const FORMAT: u8 = 1;

/// Decodes a format byte and a body, which must fill `bytes`.
pub(super) fn decode<T>(
    bytes: Bytes,
    take: impl FnOnce(&mut Reader) -> Result<T, DecodeError>,
) -> Result<T, DecodeError> {
    let mut reader = Reader::new(bytes);
    let format = reader.u8()?;
    if format != FORMAT {
        return Err(DecodeError::Format(format));
    }
    let decoded = take(&mut reader)?;
    reader.end()?;
    Ok(decoded)
}

/// The depth of the operations of a Txn at `depth`. Each level uses up one of the allowed operations, so no
/// valid Txn is refused.
pub(super) fn deeper(depth: u8) -> Result<u8, DecodeError> {
    if usize::from(depth) > TXN_OPS_MAX { unknown("depth of a transaction", depth) } else { Ok(depth + 1) }
}

pub(super) fn unknown<T>(what: &'static str, tag: u8) -> Result<T, DecodeError> {
    Err(DecodeError::Unknown { what, tag })
}

pub(super) fn take_signed(reader: &mut Reader) -> Result<i64, DecodeError> {
    reader.u64().map(u64::cast_signed)
}

pub(super) fn take_lease(reader: &mut Reader) -> Result<LeaseId, DecodeError> {
    take_signed(reader).map(LeaseId)
}
