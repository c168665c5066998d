//! The messages with which a backup reads the part of a shard from another node, from level 2 on.
//!
//! ```text
//! export   from u32 | core u32 | shard u32 | id u64 | kind u8
//!   to the holder   1 open: revision u64   2 keep   3 read: offset u64   4 close
//!                   9 (level 3) open: index u64
//!   to the reader   5 alive
//!                   6 opened: salt u64 | revision u64 | index u64 | term u64 | length u64 | keys u64
//!                       | bytes u64
//!                   7 piece: offset u64 | checksum u64 | length u32 | bytes…
//!                   8 failed: length u32 | UTF-8…
//! ```

use bytes::Bytes;
use distribkv_base::codec::Sink;
use distribkv_base::ids::{CoreId, Index, NodeId, Revision, ShardId, Term};
use distribkv_state::engine::backup::BackupPart;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::route::fields::{DecodeError, Reader, put_fields};

/// The length of each piece of a part, except the last.
pub(crate) const PIECE_BYTES: usize = 256 << 10;
/// The most pieces that a reader has requested and not consumed.
pub(crate) const PIECES_AHEAD_MAX: usize = 4;
const REASON_BYTES_MAX: usize = 512;

/// A message about an *export*: a part that a holder keeps open for the backup of another node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Export {
    pub from: NodeId,
    pub id: ExportId,
    pub kind: ExportKind,
}

/// The reader's name for an export.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ExportId {
    /// The core of the reader.
    pub core: CoreId,
    pub shard: ShardId,
    /// Random, so that it differs after a restart too.
    pub number: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExportKind {
    Request(ExportRequest),
    Answer(ExportAnswer),
}

/// A message to the holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExportRequest {
    /// Opens a part with at least this revision. It is repeated until the part is open.
    Open(Revision),
    /// The same with at least this index.
    OpenAt(Index),
    /// The reader still needs the part.
    Keep,
    Read {
        offset: u64,
    },
    Close,
}

/// A message to the reader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExportAnswer {
    /// The holder has the export, and nothing else to report.
    Alive,
    /// A late duplicate of the request may open other files, which get another `salt`.
    Opened {
        salt: u64,
        part: BackupPart,
    },
    Piece {
        offset: u64,
        checksum: u64,
        data: Bytes,
    },
    Failed(String),
}

/// The checksum of a piece, which also covers its position and the opening that it belongs to.
pub(crate) fn piece_checksum(salt: u64, offset: u64, data: &[u8]) -> u64 {
    xxh3_64_with_seed(data, salt ^ offset)
}

impl ExportAnswer {
    /// A failure, with as much of its reason as fits.
    pub(crate) fn failed(reason: &str) -> Self {
        let fitting = reason.char_indices().take_while(|(at, it)| at + it.len_utf8() <= REASON_BYTES_MAX);
        Self::Failed(fitting.map(|(_, it)| it).collect())
    }

    fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Alive => out.u8(5),
            Self::Opened { salt, part: BackupPart { revision, index, term, length, keys, bytes, .. } } => {
                put_fields(6, &[*salt, revision.0, index.0, term.0, *length, *keys, *bytes], out);
            }
            Self::Piece { offset, checksum, data } => {
                put_fields(7, &[*offset, *checksum], out);
                out.blob(data);
            }
            Self::Failed(reason) => {
                out.u8(8);
                out.blob(reason.as_bytes());
            }
        }
    }

    fn decode(kind: u8, shard: ShardId, reader: &mut Reader) -> Result<Self, DecodeError> {
        match kind {
            5 => Ok(Self::Alive),
            6 => {
                let salt = reader.u64()?;
                let part = BackupPart {
                    shard,
                    revision: Revision(reader.u64()?),
                    index: Index(reader.u64()?),
                    term: Term(reader.u64()?),
                    length: reader.u64()?,
                    keys: reader.u64()?,
                    bytes: reader.u64()?,
                };
                Ok(Self::Opened { salt, part })
            }
            7 => {
                let offset = reader.u64()?;
                let checksum = reader.u64()?;
                Ok(Self::Piece { offset, checksum, data: decode_blob(reader, PIECE_BYTES)? })
            }
            8 => match String::from_utf8(decode_blob(reader, REASON_BYTES_MAX)?.into()) {
                Ok(reason) => Ok(Self::Failed(reason)),
                Err(_) => Err(DecodeError::Unknown { field: "text of an export", value: 0 }),
            },
            _ => Err(DecodeError::Unknown { field: "kind of export", value: kind.into() }),
        }
    }
}

impl Export {
    pub(super) fn weight(&self) -> usize {
        match &self.kind {
            ExportKind::Answer(ExportAnswer::Piece { data, .. }) => data.len(),
            _ => 0,
        }
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.u32(self.from.0);
        out.u32(self.id.core.0);
        out.u32(self.id.shard.0);
        out.u64(self.id.number);
        match &self.kind {
            ExportKind::Request(ExportRequest::Open(revision)) => put_fields(1, &[revision.0], out),
            ExportKind::Request(ExportRequest::OpenAt(index)) => put_fields(9, &[index.0], out),
            ExportKind::Request(ExportRequest::Keep) => out.u8(2),
            ExportKind::Request(ExportRequest::Read { offset }) => put_fields(3, &[*offset], out),
            ExportKind::Request(ExportRequest::Close) => out.u8(4),
            ExportKind::Answer(answer) => answer.encode(out),
        }
    }

    pub(super) fn decode(mut reader: Reader) -> Result<Self, DecodeError> {
        let from = NodeId(reader.u32()?);
        let id =
            ExportId { core: CoreId(reader.u32()?), shard: ShardId(reader.u32()?), number: reader.u64()? };
        let kind = match reader.u8()? {
            1 => ExportKind::Request(ExportRequest::Open(Revision(reader.u64()?))),
            2 => ExportKind::Request(ExportRequest::Keep),
            3 => ExportKind::Request(ExportRequest::Read { offset: reader.u64()? }),
            4 => ExportKind::Request(ExportRequest::Close),
            9 => ExportKind::Request(ExportRequest::OpenAt(Index(reader.u64()?))),
            kind => ExportKind::Answer(ExportAnswer::decode(kind, id.shard, &mut reader)?),
        };
        reader.end()?;
        Ok(Self { from, id, kind })
    }
}

fn decode_blob(reader: &mut Reader, bytes_max: usize) -> Result<Bytes, DecodeError> {
    let bytes = reader.blob()?;
    if bytes.len() > bytes_max {
        return Err(DecodeError::Long { bytes: bytes.len() - bytes_max });
    }
    Ok(bytes)
}

#[cfg(test)]
pub(super) mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::route::parcel::Parcel;

    fn parcel(kind: ExportKind) -> Parcel {
        let id = ExportId { core: CoreId(1), shard: ShardId(2), number: 3 };
        Parcel::Export(Export { from: NodeId(4), id, kind })
    }

    /// One parcel of each kind, for the tests of the codec.
    pub(in crate::route) fn parcels() -> impl Iterator<Item = Parcel> {
        use ExportRequest::{Close, Keep, Open, OpenAt, Read};
        let part = BackupPart { revision: Revision(5), keys: 6, bytes: 7, ..BackupPart::omitted(ShardId(2)) };
        let answers = [
            ExportAnswer::Alive,
            ExportAnswer::Opened { salt: 8, part },
            ExportAnswer::Piece { offset: 9, checksum: 10, data: "table".into() },
            ExportAnswer::failed("it is behind"),
        ];
        let requests =
            [Open(Revision(5)), Keep, Read { offset: 9 }, Close, OpenAt(Index(6))].map(ExportKind::Request);
        requests.into_iter().chain(answers.map(ExportKind::Answer)).map(parcel)
    }

    proptest! {
        #[test]
        fn a_failure_with_any_reason_round_trips(reason in ".{0,600}") {
            let (sent, mut bytes) = (parcel(ExportKind::Answer(ExportAnswer::failed(&reason))), Vec::new());
            sent.encode(&mut bytes);
            prop_assert_eq!(Parcel::decode(bytes.into()), Ok(sent));
        }

        #[test]
        fn bytes_are_rejected_or_preserved(kind in 0..10_u8, rest in prop::collection::vec(0..3_u8, 0..60)) {
            let (bytes, mut again) = ([&[1; 20][..], &[kind], &rest].concat(), Vec::new());
            if let Ok(export) = Export::decode(Reader::new(bytes.clone().into())) {
                export.encode(&mut again);
                prop_assert_eq!(again, bytes);
            }
        }
    }
}
