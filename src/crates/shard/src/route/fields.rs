//! Reads and writes the fields of parcels, for all their codecs.

use bytes::Bytes;
use distribkv_base::codec::{self, FormatError, Sink as _};
use distribkv_base::ids::NodeId;
use distribkv_raft as raft;
use distribkv_state::kv;

/// Why a parcel cannot be decoded. The sender does not use this format, so the link is closed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    #[error("truncated parcel")]
    Short,
    #[error("{bytes} trailing bytes after the parcel")]
    Long { bytes: usize },
    #[error("unknown value {value} of the parcel's {field}")]
    Unknown { field: &'static str, value: u64 },
    #[error("invalid raft message in parcel: {0}")]
    Raft(raft::DecodeError),
    #[error("invalid content in parcel: {0}")]
    Kv(kv::DecodeError),
}

impl From<raft::DecodeError> for DecodeError {
    fn from(source: raft::DecodeError) -> Self {
        Self::Raft(source)
    }
}

impl From<kv::DecodeError> for DecodeError {
    fn from(source: kv::DecodeError) -> Self {
        Self::Kv(source)
    }
}

impl FormatError for DecodeError {
    fn from_reader(error: codec::DecodeError) -> Self {
        match error {
            codec::DecodeError::Trailing { bytes } => Self::Long { bytes: bytes as usize },
            _ => Self::Short,
        }
    }
}

pub(super) type Reader = codec::Reader<Bytes, DecodeError>;

pub(super) fn put_nodes(nodes: &[NodeId], out: &mut Vec<u8>) {
    out.list(nodes, |out, node| out.u32(node.0));
}

pub(super) fn take_nodes(reader: &mut Reader) -> Result<Vec<NodeId>, DecodeError> {
    reader.list(|reader| reader.u32().map(NodeId))
}

pub(super) fn put_fields(kind: u8, fields: &[u64], out: &mut Vec<u8>) {
    out.push(kind);
    for field in fields.iter() {
        out.extend_from_slice(&field.to_le_bytes());
    }
}
