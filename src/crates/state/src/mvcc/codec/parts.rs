//! The parts that commands and outcomes share.

use distribkv_base::codec::{DecodeError, Reader, Sink};

use crate::body::{Body, struct_body, unknown};
use crate::mvcc::key_value::{KeyValue, LeaseId};
use crate::mvcc::limits::TXN_OPS_MAX;
use crate::mvcc::request::Alarm;

/// The only format version that is written and read.
pub(super) const FORMAT: u8 = 1;

/// The depth of the operations of a Txn at `depth`. Each level uses up one of the allowed operations, so no
/// valid Txn is refused.
pub(super) fn deeper(depth: u8) -> Result<u8, DecodeError> {
    if usize::from(depth) > TXN_OPS_MAX { unknown("depth of a transaction", depth) } else { Ok(depth + 1) }
}

struct_body!(LeaseId { 0 });
struct_body!(Alarm { member });
struct_body!(KeyValue { key, value, create_revision, mod_revision, version, lease });
