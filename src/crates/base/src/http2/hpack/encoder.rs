//! Encodes header fields. Repeated ones enter the peer's dynamic table, and take one or two bytes from then
//! on.

use super::{DYNAMIC, ENTRY_BYTES};
use crate::http2::frame::TABLE_BYTES_FIRST;

/// The first byte of an encoding: a fixed part, and the number of bits for the number that follows it.
#[derive(Clone, Copy)]
struct Pattern {
    high: u8,
    low_bits: u32,
}

const INDEXED: Pattern = Pattern { high: 0x80, low_bits: 7 };
const ADDED: Pattern = Pattern { high: 0x40, low_bits: 6 };
const NOT_ADDED: Pattern = Pattern { high: 0, low_bits: 4 };
const PLAIN_STRING: Pattern = Pattern { high: 0, low_bits: 7 };

/// The encoding of a new table size of 0, which empties the table.
const EMPTY_TABLE: u8 = 0x20;

/// A field to encode.
#[derive(Clone, Copy, Debug)]
pub struct HeaderField<'a> {
    /// The name's index in the static table; 0: the name is encoded as a literal.
    pub index: usize,
    /// The name, in lower case.
    pub name: &'a str,
    pub value: &'a str,
}

/// The position of a field in the order of additions to the peer's table; `None`: it was not added.
pub type Entered = Option<usize>;

/// The encoding of the fields of a connection.
#[derive(Debug, PartialEq, Eq)]
enum Style {
    /// Indexed, with the peer's dynamic table.
    Indexed,
    /// Literal, after an update that sets the size of the peer's table to 0.
    PlainAfterUpdate,
    Plain,
}

/// Encodes the header fields of one connection. Repeated fields are added to the peer's table, and take one
/// or two bytes from then on.
///
/// All repeated fields of a connection have to fit into that table together. So no entry is ever evicted,
/// and the order of additions determines the indexes. If the peer wants a smaller table than the default,
/// the table stays empty.
#[derive(Debug)]
pub struct Encoder {
    style: Style,
    entered: usize,
}

impl Encoder {
    /// Creates an encoder for these repeated fields.
    #[must_use]
    pub fn new<'a>(repeated: impl IntoIterator<Item = HeaderField<'a>>) -> Self {
        let bytes = |field: HeaderField<'_>| ENTRY_BYTES + field.name.len() + field.value.len();
        let table_bytes: usize = repeated.into_iter().map(bytes).sum();
        let style = if table_bytes <= TABLE_BYTES_FIRST { Style::Indexed } else { Style::Plain };
        Self { style, entered: 0 }
    }

    /// Applies the peer's limit on its table size.
    pub fn limit_table(&mut self, bytes_max: usize) {
        if bytes_max < TABLE_BYTES_FIRST && self.style == Style::Indexed {
            self.style = Style::PlainAfterUpdate;
        }
    }

    /// Begins a header block.
    pub fn begin(&mut self, out: &mut Vec<u8>) {
        if self.style == Style::PlainAfterUpdate {
            out.push(EMPTY_TABLE);
            self.style = Style::Plain;
        }
    }

    /// Encodes a repeated field.
    ///
    /// # Panics
    /// `entered` belongs to another connection.
    pub fn encode_indexed(&mut self, field: HeaderField<'_>, entered: &mut Entered, out: &mut Vec<u8>) {
        if self.style != Style::Indexed {
            return Self::encode_literal(field, out);
        }
        if let Some(order) = *entered {
            assert!(order < self.entered, "entry {order} of {}", self.entered);
            return write_number(INDEXED, DYNAMIC + self.entered - 1 - order, out);
        }
        write_field(ADDED, field, out);
        *entered = Some(self.entered);
        self.entered += 1;
    }

    /// Encodes a field without adding it to the table.
    pub fn encode_literal(field: HeaderField<'_>, out: &mut Vec<u8>) {
        write_field(NOT_ADDED, field, out);
    }
}

/// Encodes a field. The index of its name follows `pattern`.
fn write_field(pattern: Pattern, field: HeaderField<'_>, out: &mut Vec<u8>) {
    write_number(pattern, field.index, out);
    if field.index == 0 {
        write_string(field.name, out);
    }
    write_string(field.value, out);
}

/// Encodes a number into the low bits of a byte, and into more bytes if necessary.
fn write_number(Pattern { high, low_bits }: Pattern, number: usize, out: &mut Vec<u8>) {
    let full = (1usize << low_bits) - 1;
    if number < full {
        return out.push(high | number as u8);
    }
    out.push(high | full as u8);
    let mut rest = number - full;
    while rest >= 0x80 {
        out.push(0x80 | (rest & 0x7f) as u8);
        rest >>= 7;
    }
    out.push(rest as u8);
}

fn write_string(text: &str, out: &mut Vec<u8>) {
    write_number(PLAIN_STRING, text.len(), out);
    out.extend_from_slice(text.as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    /// RFC 7541, C.1.
    #[test]
    fn numbers() {
        let cases =
            [(5, 10, &[0x0a][..]), (5, 1337, &[0x1f, 0x9a, 0x0a]), (8, 42, &[0x2a]), (7, 127, &[0x7f, 0])];
        for (low_bits, value, coded) in cases {
            let mut out = Vec::new();
            write_number(Pattern { high: 0, low_bits }, value, &mut out);
            assert_eq!(out, coded, "{value}");
        }
    }
}
