//! Encoding and decoding of protobuf fields and of gRPC's message prefix.
//!
//! ```text
//! message   00  length (4, big-endian)  field, field, ..        00: not compressed
//! field     tag (number << 3 | type)  number                    type 0
//!           tag                       length  bytes             type 2
//! ```
//! Invariant: the encoder supports one-byte tags only, that is field numbers below 16.

/// Length of gRPC's message prefix.
pub const PREFIX_BYTES: usize = 5;

/// Encodes the prefix of an uncompressed message.
pub fn write_prefix(len: usize, out: &mut Vec<u8>) {
    out.push(0);
    out.extend_from_slice(&(len as u32).to_be_bytes());
}

/// Encodes tag and length of a bytes field; its content follows.
pub fn write_head(tag: u8, len: usize, out: &mut Vec<u8>) {
    out.push(tag);
    write_varint(len as u64, out);
}

/// Encodes a bytes field.
pub fn write_field(tag: u8, bytes: &[u8], out: &mut Vec<u8>) {
    write_head(tag, bytes.len(), out);
    out.extend_from_slice(bytes);
}

/// Encodes a numeric field.
pub fn write_number(tag: u8, number: u64, out: &mut Vec<u8>) {
    out.push(tag);
    write_varint(number, out);
}

/// Encodes a varint: groups of seven bits, the lowest first.
pub fn write_varint(mut number: u64, out: &mut Vec<u8>) {
    while number >= 0x80 {
        out.push((number & 0x7f) as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

/// Length of a varint.
pub fn varint_len(number: u64) -> usize {
    (u64::BITS - (number | 1).leading_zeros()).div_ceil(7) as usize
}

/// Length of a bytes field with its tag and length, for content of `len` bytes.
pub fn field_len(len: usize) -> usize {
    1 + varint_len(len as u64) + len
}

/// Length of a numeric field with its tag.
pub fn number_len(number: u64) -> usize {
    1 + varint_len(number)
}

/// A decoded field: its number and its content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Field<'a> {
    /// A varint.
    Number(u64, u64),
    /// Bytes, a string or a nested message.
    Bytes(u64, &'a [u8]),
}

/// Decodes a field. Returns it with the remaining bytes, or `None` if it is malformed or of another type.
pub fn read_field(bytes: &[u8]) -> Option<(Field<'_>, &[u8])> {
    let (tag, rest) = read_varint(bytes)?;
    let (number, rest) = read_varint(rest)?;
    match tag & 7 {
        0 => Some((Field::Number(tag >> 3, number), rest)),
        2 => {
            let (held, rest) = rest.split_at_checked(usize::try_from(number).ok()?)?;
            Some((Field::Bytes(tag >> 3, held), rest))
        }
        _ => None,
    }
}

/// Decodes a varint. Returns it with the remaining bytes, or `None` if it does not end within ten bytes.
pub fn read_varint(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let mut number = 0;
    for (i, byte) in bytes.iter().take(10).enumerate() {
        number |= u64::from(byte & 0x7f) << (7 * i);
        if byte & 0x80 == 0 {
            return Some((number, &bytes[i + 1..]));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn varints_round_trip() {
        for number in [0, 1, 127, 128, 16_383, 16_384, u64::from(u32::MAX), u64::MAX] {
            let mut out = Vec::new();
            write_varint(number, &mut out);
            assert_eq!(out.len(), varint_len(number), "{number}");
            assert_eq!(read_varint(&out), Some((number, &[][..])), "{number}");
            assert_eq!(read_varint(&out[..out.len() - 1]), None, "{number}");
        }
    }
}
