//! Decodes header blocks. Each field is parsed once, when it is received as a literal. The dynamic table
//! stores its parsed form.
//!
//! Invariants:
//! - The dynamic table has the same entries as the peer's, since all later indexes depend on it. The size of
//!   a field always counts, whatever its parsed form keeps of it.
//! - The size of the table never exceeds the limit that both sides last agreed on.
//! - A block is decoded to its end, even if its fields are invalid, because it may change the table.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::fmt::Debug;

use super::{DYNAMIC, ENTRY_BYTES, STATIC, huffman};
use crate::http2::error::ProtocolError;
use crate::http2::frame::TABLE_BYTES_FIRST;

/// The most continuation bytes of a number: enough for any length that fits into a header block.
const NUMBER_BYTES_MAX: usize = 4;

/// The fields of a header block that one side of a connection uses.
pub trait HeaderFields: Default {
    /// A name, as far as [`Self::parse`] has to distinguish it.
    type Name: Copy + Debug;
    /// A parsed field.
    type Field: Debug;

    /// Returns the name with this text.
    fn name(text: &[u8]) -> Self::Name;
    /// Parses a field.
    fn parse(name: Self::Name, value: &[u8]) -> Self::Field;
    /// Adds a field, which has this size in a header list.
    fn add(&mut self, field: &Self::Field, bytes: usize);
}

/// Decodes the header blocks of one connection, in order. The peer's dynamic table has the protocol's default
/// size until the peer has acknowledged a smaller limit, or announces a larger size itself.
#[derive(Debug)]
pub struct Decoder<F: HeaderFields, Field = <F as HeaderFields>::Field> {
    table: Table<F::Name, Field>,
    /// The limit that is announced to the peer.
    table_bytes_max: usize,
    /// The next header block has to begin with a new size of the table.
    expects_resize: bool,
}

impl<F: HeaderFields, Field> Decoder<F, Field> {
    /// Converts the fields in the table, for example to a form that another thread can take.
    pub fn map<Other>(self, convert: impl Fn(Field) -> Other) -> Decoder<F, Other> {
        let Self { table: Table { entries, bytes, bytes_max, allowed }, table_bytes_max, expects_resize } =
            self;
        let convert = |Entry { name, name_bytes, value_bytes, field }| Entry {
            name,
            name_bytes,
            value_bytes,
            field: convert(field),
        };
        let table = Table { entries: entries.into_iter().map(convert).collect(), bytes, bytes_max, allowed };
        Decoder { table, table_bytes_max, expects_resize }
    }
}

impl<F: HeaderFields> Decoder<F> {
    /// Creates a decoder whose table is limited to `table_bytes_max` once the peer has acknowledged this
    /// limit.
    #[must_use]
    pub fn new(table_bytes_max: usize) -> Self {
        let allowed = table_bytes_max.max(TABLE_BYTES_FIRST);
        let table = Table { entries: VecDeque::new(), bytes: 0, bytes_max: TABLE_BYTES_FIRST, allowed };
        Self { table, table_bytes_max, expects_resize: false }
    }

    /// Applies the announced limit, after the peer has acknowledged it.
    pub fn acknowledge(&mut self) {
        self.expects_resize = self.table.limit(self.table_bytes_max);
    }

    /// Decodes a complete header block.
    ///
    /// # Errors
    /// The block is malformed. The table is then invalid, and the connection has to be closed.
    pub fn decode(&mut self, block: &[u8]) -> Result<F, ProtocolError> {
        let is_resize = |first: &u8| first.leading_zeros() == 2;
        let mut rest = block;
        if std::mem::take(&mut self.expects_resize) && !rest.first().is_some_and(is_resize) {
            return Err(ProtocolError::Fields);
        }
        while rest.first().is_some_and(is_resize) {
            let (bytes_max, after) = number(rest, 5)?;
            self.table.resize(bytes_max)?;
            rest = after;
        }
        let mut fields = F::default();
        while let Some(first) = rest.first() {
            rest = match first.leading_zeros() {
                0 => {
                    let (index, after) = number(rest, 7)?;
                    self.add_indexed(index, &mut fields)?;
                    after
                }
                1 => {
                    let (entry, after) = self.literal(rest, 6)?;
                    fields.add(&entry.field, entry.bytes());
                    self.table.insert(entry);
                    after
                }
                2 => return Err(ProtocolError::Fields),
                3.. => {
                    let (entry, after) = self.literal(rest, 4)?;
                    fields.add(&entry.field, entry.bytes());
                    after
                }
            };
        }
        Ok(fields)
    }

    fn add_indexed(&self, index: usize, fields: &mut F) -> Result<(), ProtocolError> {
        if index >= DYNAMIC {
            let entry = self.table.get(index)?;
            fields.add(&entry.field, entry.bytes());
            return Ok(());
        }
        let (name, value) = static_field(index)?;
        let field = F::parse(F::name(name.as_bytes()), value.as_bytes());
        fields.add(&field, ENTRY_BYTES + name.len() + value.len());
        Ok(())
    }

    /// Decodes a field with a literal value. The index of its name has `bits` bits.
    fn literal<'a>(&self, bytes: &'a [u8], bits: u32) -> Result<(EntryOf<F>, &'a [u8]), ProtocolError> {
        let (index, rest) = number(bytes, bits)?;
        let (name, name_bytes, rest) = match index {
            0 => {
                let (text, rest) = string(rest)?;
                (F::name(&text), text.len(), rest)
            }
            DYNAMIC.. => {
                let entry = self.table.get(index)?;
                (entry.name, entry.name_bytes, rest)
            }
            _ => {
                let (name, _) = static_field(index)?;
                (F::name(name.as_bytes()), name.len(), rest)
            }
        };
        let (value, rest) = string(rest)?;
        Ok((Entry { name, name_bytes, value_bytes: value.len(), field: F::parse(name, &value) }, rest))
    }
}

fn static_field(index: usize) -> Result<(&'static str, &'static str), ProtocolError> {
    index.checked_sub(1).and_then(|at| STATIC.get(at)).copied().ok_or(ProtocolError::Fields)
}

/// A field in the dynamic table.
#[derive(Debug)]
struct Entry<Name, Field> {
    name: Name,
    name_bytes: usize,
    value_bytes: usize,
    field: Field,
}

type EntryOf<F> = Entry<<F as HeaderFields>::Name, <F as HeaderFields>::Field>;

impl<Name, Field> Entry<Name, Field> {
    fn bytes(&self) -> usize {
        ENTRY_BYTES + self.name_bytes + self.value_bytes
    }
}

/// The dynamic table, with the newest entry first.
#[derive(Debug)]
struct Table<Name, Field> {
    entries: VecDeque<Entry<Name, Field>>,
    bytes: usize,
    /// The size limit that the peer uses.
    bytes_max: usize,
    /// The size limit that the peer may use.
    allowed: usize,
}

impl<Name, Field> Table<Name, Field> {
    /// Limits the peer to this size. Returns whether its next block has to begin with a new size, because the
    /// table is larger (RFC 9113, section 4.3.1). The entries stay until then.
    fn limit(&mut self, bytes_max: usize) -> bool {
        self.allowed = bytes_max;
        if self.bytes <= bytes_max {
            self.bytes_max = self.bytes_max.min(bytes_max);
        }
        self.bytes > bytes_max
    }

    fn get(&self, index: usize) -> Result<&Entry<Name, Field>, ProtocolError> {
        self.entries.get(index - DYNAMIC).ok_or(ProtocolError::Fields)
    }

    /// Adds an entry, and evicts the oldest ones if necessary. An entry that is larger than the table empties
    /// it and is not added.
    fn insert(&mut self, entry: Entry<Name, Field>) {
        let bytes = entry.bytes();
        self.evict_to(self.bytes_max.saturating_sub(bytes));
        if bytes <= self.bytes_max {
            self.bytes += bytes;
            self.entries.push_front(entry);
        }
        assert!(self.bytes <= self.bytes_max, "{} bytes in a table of {}", self.bytes, self.bytes_max);
    }

    /// Applies a new size of the peer.
    fn resize(&mut self, bytes_max: usize) -> Result<(), ProtocolError> {
        if bytes_max > self.allowed {
            return Err(ProtocolError::Fields);
        }
        self.bytes_max = bytes_max;
        self.evict_to(bytes_max);
        Ok(())
    }

    /// Evicts the oldest entries until the table has at most this size.
    fn evict_to(&mut self, bytes_max: usize) {
        while self.bytes > bytes_max {
            let Some(entry) = self.entries.pop_back() else { return };
            self.bytes -= entry.bytes();
        }
    }
}

/// Decodes a number that begins in the low `bits` bits of the first byte. Returns it with the remaining
/// bytes.
fn number(bytes: &[u8], bits: u32) -> Result<(usize, &[u8]), ProtocolError> {
    let (first, mut rest) = bytes.split_first().ok_or(ProtocolError::Fields)?;
    let full = (1usize << bits) - 1;
    let mut number = usize::from(*first) & full;
    if number < full {
        return Ok((number, rest));
    }
    for place in 0..NUMBER_BYTES_MAX {
        let (byte, after) = rest.split_first().ok_or(ProtocolError::Fields)?;
        number += usize::from(byte & 0x7f) << (7 * place);
        rest = after;
        if byte & 0x80 == 0 {
            return Ok((number, rest));
        }
    }
    Err(ProtocolError::Fields)
}

/// Decodes a string. Returns it with the remaining bytes.
fn string(bytes: &[u8]) -> Result<(Cow<'_, [u8]>, &[u8]), ProtocolError> {
    let is_coded = bytes.first().ok_or(ProtocolError::Fields)? & 0x80 != 0;
    let (len, rest) = number(bytes, 7)?;
    let (text, rest) = rest.split_at_checked(len).ok_or(ProtocolError::Fields)?;
    if is_coded {
        return Ok((Cow::Owned(huffman::decode(text).ok_or(ProtocolError::Fields)?), rest));
    }
    Ok((Cow::Borrowed(text), rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All fields as text, and the size of the header list.
    #[derive(Debug, Default, PartialEq, Eq)]
    struct List(Vec<String>, usize);

    impl HeaderFields for List {
        type Name = char;
        type Field = String;

        fn name(text: &[u8]) -> char {
            text.iter().map(|byte| char::from(*byte)).find(|letter| *letter != ':').unwrap_or('-')
        }

        fn parse(name: char, value: &[u8]) -> String {
            format!("{name}={}", String::from_utf8_lossy(value))
        }

        fn add(&mut self, field: &String, bytes: usize) {
            self.0.push(field.clone());
            self.1 += bytes;
        }
    }

    fn decode(decoder: &mut Decoder<List>, block: &[u8]) -> Option<String> {
        decoder.decode(block).ok().map(|list| list.0.join(" "))
    }

    /// A field whose name has one letter, which enters the table.
    fn entering(name: u8, value: &[u8]) -> Vec<u8> {
        [&[0x40, 1, name, value.len() as u8], value].concat()
    }

    fn size(decoder: &Decoder<List>) -> (usize, usize) {
        (decoder.table.entries.len(), decoder.table.bytes)
    }

    /// RFC 7541, C.6: three responses with Huffman coding, here with a table of 4096 bytes instead of 256.
    #[test]
    fn examples_of_the_rfc() {
        let mut decoder = Decoder::new(4096);
        let first = [
            0x48, 0x82, 0x64, 0x02, 0x58, 0x85, 0xae, 0xc3, 0x77, 0x1a, 0x4b, 0x61, 0x96, 0xd0, 0x7a, 0xbe,
            0x94, 0x10, 0x54, 0xd4, 0x44, 0xa8, 0x20, 0x05, 0x95, 0x04, 0x0b, 0x81, 0x66, 0xe0, 0x82, 0xa6,
            0x2d, 0x1b, 0xff, 0x6e, 0x91, 0x9d, 0x29, 0xad, 0x17, 0x18, 0x63, 0xc7, 0x8f, 0x0b, 0x97, 0xc8,
            0xe9, 0xae, 0x82, 0xae, 0x43, 0xd3,
        ];
        let rest = "c=private d=Mon, 21 Oct 2013 20:13:21 GMT l=https://www.example.com";
        assert_eq!(decode(&mut decoder, &first), Some(format!("s=302 {rest}")));
        assert_eq!(size(&decoder), (4, 222));
        let second = [0x48, 0x83, 0x64, 0x0e, 0xff, 0xc1, 0xc0, 0xbf];
        assert_eq!(decode(&mut decoder, &second), Some(format!("s=307 {rest}")));
        assert_eq!(size(&decoder), (5, 264));
        assert_eq!(decoder.decode(&[0x88]), Ok(List(vec!["s=200".into()], 32 + 7 + 3)));
    }

    #[test]
    fn names_may_come_from_the_table() {
        let mut decoder = Decoder::new(4096);
        assert_eq!(decode(&mut decoder, &entering(b'a', b"1")).as_deref(), Some("a=1"));
        assert_eq!(decode(&mut decoder, &[0x0f, 62 - 15, 1, b'2', 0xbe]).as_deref(), Some("a=2 a=1"));
        assert_eq!(size(&decoder).0, 1, "a field that is not indexed does not enter the table");
    }

    #[test]
    fn the_oldest_entries_are_evicted() {
        let mut decoder = Decoder::new(4096);
        for name in *b"ab" {
            decode(&mut decoder, &entering(name, b"1"));
        }
        assert_eq!(size(&decoder), (2, 68));
        assert_eq!(decode(&mut decoder, &[0x3f, 50 - 31, 0xbe]).as_deref(), Some("b=1"));
        assert_eq!(size(&decoder), (1, 34));
        decode(&mut decoder, &entering(b'c', &[b'x'; 60]));
        assert_eq!(size(&decoder), (0, 0), "an entry that is too large empties the table");
    }

    #[test]
    fn a_smaller_limit_applies_once_it_is_acknowledged() {
        let fill = || {
            let mut decoder = Decoder::new(50);
            decode(&mut decoder, &entering(b'a', &[b'x'; 20]));
            decoder.acknowledge();
            decoder
        };
        assert_eq!(decode(&mut fill(), &[0xbe]), None, "the peer has to reduce the table first");
        assert_eq!(decode(&mut fill(), &[0x3f, 51 - 31]), None, "the size exceeds the limit");
        let mut decoder = fill();
        assert_eq!(decode(&mut decoder, &[0x3f, 50 - 31]).as_deref(), Some(""));
        assert_eq!(size(&decoder), (0, 0));
        let mut small = Decoder::<List>::new(50);
        small.acknowledge();
        assert_eq!(decode(&mut small, &[0x83]).as_deref(), Some("m=POST"), "the table was small enough");
        let mut large = Decoder::<List>::new(5000);
        assert_eq!(decode(&mut large, &[0x3f, 0xe9, 0x26]).as_deref(), Some(""), "the announced limit");
        assert_eq!(decode(&mut large, &[0x3f, 0xea, 0x26]), None);
    }

    #[test]
    fn invalid_blocks_are_refused() {
        let blocks: [&[u8]; 10] = [
            &[0x80],
            &[0xbe],
            &[0x7f],
            &[0x40, 5, b'a'],
            &[0x40, 1, b'a', 0x81, 0x00],
            &[0x3f, 0xff, 0xff, 0x03],
            &[0xff, 0xff, 0xff, 0xff, 0xff, 0x01],
            &[0x48],
            &[0x7e, 0x00],
            // A new size after a field.
            &[0x83, 0x20],
        ];
        for block in blocks {
            assert_eq!(Decoder::<List>::new(4096).decode(block), Err(ProtocolError::Fields), "{block:?}");
        }
    }

    /// RFC 7541, C.1.
    #[test]
    fn numbers() {
        let cases =
            [(5, 10, &[0x0a][..]), (5, 1337, &[0x1f, 0x9a, 0x0a]), (8, 42, &[0x2a]), (7, 127, &[0x7f, 0])];
        for (bits, value, coded) in cases {
            assert_eq!(number(coded, bits), Ok((value, &[][..])), "{value}");
        }
        for cut in [&[0x1f_u8][..], &[0x1f, 0x80], &[0x1f, 0xff, 0xff, 0xff, 0xff, 1]] {
            assert_eq!(number(cut, 5), Err(ProtocolError::Fields), "{cut:?}");
        }
    }
}
