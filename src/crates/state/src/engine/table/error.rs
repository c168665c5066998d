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
    /// The sessions.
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
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TableErrorKind {
    /// The length differs from the expected one.
    Length {
        /// The expected length.
        wanted: u64,
        /// The actual length.
        found: u64,
    },
    /// The checksum does not match.
    Checksum {
        /// The checksum in the file.
        stored: u64,
        /// The checksum of the bytes.
        computed: u64,
    },
    /// The magic number is not that of a table.
    Magic(u64),
    /// The format version is not supported.
    Format(u32),
    /// A number is out of range.
    Bound {
        /// The name of the number.
        what: &'static str,
        /// The value in the file.
        value: u64,
        /// The maximum.
        bound: u64,
    },
    /// A value contradicts another part of the table, or the request of the caller.
    Mismatch {
        /// The name of the value.
        what: &'static str,
        /// The expected value.
        wanted: u64,
        /// The value in the file.
        found: u64,
    },
    /// The elements are not in ascending order.
    Order {
        /// The number of the element that is not above its predecessor.
        at: u64,
    },
    /// The content cannot be decoded.
    Body(DecodeError),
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

impl fmt::Display for TableErrorKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Length { wanted, found } => write!(f, "{found} bytes instead of {wanted}"),
            Self::Checksum { stored, computed } => {
                write!(f, "checksum mismatch: stored {stored:016x}, computed {computed:016x}")
            }
            Self::Magic(magic) => write!(f, "magic number {magic:016x} is not that of a table"),
            Self::Format(format) => write!(f, "unsupported format version {format}"),
            Self::Bound { what, value, bound } => write!(f, "{what} is {value}, the maximum is {bound}"),
            Self::Mismatch { what, wanted, found } => write!(f, "{what} is {found}, expected {wanted}"),
            Self::Order { at } => write!(f, "element {at} is not above the previous one"),
            Self::Body(_) => write!(f, "the content cannot be decoded"),
        }
    }
}

impl std::error::Error for TableError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match &self.kind {
            TableErrorKind::Body(error) => Some(error),
            TableErrorKind::Length { .. }
            | TableErrorKind::Checksum { .. }
            | TableErrorKind::Magic(_)
            | TableErrorKind::Format(_)
            | TableErrorKind::Bound { .. }
            | TableErrorKind::Mismatch { .. }
            | TableErrorKind::Order { .. } => None,
        }
    }
}
