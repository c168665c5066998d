//! Errors in the bytes of a table, with their location.

use std::fmt;

use distribkv_base::codec::DecodeError;

/// A part of a table. Its number is part of the checksum's seed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// The first page.
    Header = 1,
    /// A block of entries.
    Block = 2,
    Sessions = 3,
    /// The Bloom filter.
    Filter = 4,
    /// The index of the blocks.
    Index = 5,
    /// The last page.
    Footer = 6,
}

/// Invalid bytes in a table. The file is corrupt or is not the expected table. The driver repairs the shard
/// from its peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TableError {
    /// The invalid part.
    pub part: Part,
    /// The file offset of that part.
    pub offset: u64,
    /// The kind of error.
    pub kind: TableErrorKind,
}

/// The reason why a part of a table is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TableErrorKind {
    #[error("{found} bytes instead of {wanted}")]
    Length { wanted: u64, found: u64 },
    #[error("checksum mismatch: stored {stored:016x}, computed {computed:016x}")]
    Checksum { stored: u64, computed: u64 },
    #[error("magic number {0:016x} is not that of a table")]
    Magic(u64),
    #[error("unsupported format version {0}")]
    Format(u32),
    #[error("{what} is {value}, the maximum is {bound}")]
    Bound { what: &'static str, value: u64, bound: u64 },
    /// A value contradicts another part of the table, or the request of the caller.
    #[error("{what} is {found}, expected {wanted}")]
    Mismatch { what: &'static str, wanted: u64, found: u64 },
    #[error("element {at} is not above the previous one")]
    Order { at: u64 },
    #[error("the content cannot be decoded")]
    Body(#[source] DecodeError),
}

impl Part {
    /// Creates an error for this part at `offset`.
    pub(crate) fn wrong(self, offset: u64, kind: TableErrorKind) -> TableError {
        TableError { part: self, offset, kind }
    }
}

impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Header => "header",
            Self::Block => "block",
            Self::Sessions => "sessions",
            Self::Filter => "filter",
            Self::Index => "index",
            Self::Footer => "footer",
        })
    }
}

impl fmt::Display for TableError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the table's {} at offset {}: {}", self.part, self.offset, self.kind)
    }
}

impl std::error::Error for TableError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.kind.source()
    }
}
