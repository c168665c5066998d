//! The primitives of the encoding: numbers, blobs, options and lists.
//!
//! A [`Sink`] consumes encoded bytes. It can be a buffer, a length counter or a hasher, so the length and the
//! hash of a value need no buffer and always match its encoding.
//!
//! Invariants: a [`Reader`] never reads beyond its input, never panics, and does not allocate more than the
//! input justifies.

use std::marker::PhantomData;

use bytes::{Buf, Bytes, BytesMut};

/// The initial capacity for a decoded list. A longer list grows as it is read.
const LIST_AHEAD_MAX: usize = 128;

/// The reason why bytes cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The input is truncated, or contains a length that exceeds it.
    #[error("truncated: {wanted} bytes expected, {left} left")]
    Truncated { wanted: u64, left: u64 },
    #[error("unsupported format version {0}, expected 1")]
    Format(u8),
    #[error("unknown {what}: {tag}")]
    Unknown { what: &'static str, tag: u8 },
    #[error("{what} {number} is not above the previous one")]
    Unordered { what: &'static str, number: u64 },
    #[error("{bytes} trailing bytes")]
    Trailing { bytes: u64 },
}

/// A consumer of encoded bytes.
pub trait Sink {
    /// Consumes `bytes`.
    fn put(&mut self, bytes: &[u8]);

    /// Puts one byte.
    fn u8(&mut self, value: u8) {
        self.put(&[value]);
    }

    /// Puts four bytes.
    fn u32(&mut self, value: u32) {
        self.put(&value.to_le_bytes());
    }

    /// Puts eight bytes.
    fn u64(&mut self, value: u64) {
        self.put(&value.to_le_bytes());
    }

    /// Puts one byte, 0 or 1.
    fn flag(&mut self, value: bool) {
        self.u8(u8::from(value));
    }

    /// Puts a number of elements or bytes.
    fn count(&mut self, count: usize) {
        self.u32(u32::try_from(count).expect("the elements fit into one message of a few MiB"));
    }

    /// Puts a length and the bytes.
    fn blob(&mut self, bytes: &[u8]) {
        self.count(bytes.len());
        self.put(bytes);
    }

    /// Puts a flag, and the value if there is one.
    fn option<T>(&mut self, thing: Option<&T>, put: impl FnOnce(&mut Self, &T)) {
        self.flag(thing.is_some());
        if let Some(thing) = thing {
            put(self, thing);
        }
    }

    /// Puts a count and the elements.
    fn list<T>(&mut self, things: &[T], put: impl Fn(&mut Self, &T)) {
        self.count(things.len());
        for thing in things {
            put(self, thing);
        }
    }
}

impl Sink for Vec<u8> {
    #[inline]
    fn put(&mut self, bytes: &[u8]) {
        self.extend_from_slice(bytes);
    }
}

impl Sink for BytesMut {
    #[inline]
    fn put(&mut self, bytes: &[u8]) {
        self.extend_from_slice(bytes);
    }
}

/// Counts bytes without storing them.
pub struct Length(pub usize);

impl Sink for Length {
    #[inline]
    fn put(&mut self, bytes: &[u8]) {
        self.0 += bytes.len();
    }
}

/// The input of a [`Reader`].
pub trait Input: Buf {
    /// Splits off the first `length` bytes without copying them. Panics if there are fewer.
    fn split_front(&mut self, length: usize) -> Self;
}

impl Input for Bytes {
    fn split_front(&mut self, length: usize) -> Self {
        self.split_to(length)
    }
}

impl Input for &[u8] {
    fn split_front(&mut self, length: usize) -> Self {
        self.split_off(..length).expect("the reader has checked the length")
    }
}

/// The error type of a format that a [`Reader`] decodes. This is not `From`, because a format may report its
/// own truncation differently from that of a value inside it.
pub trait FormatError {
    fn from_reader(error: DecodeError) -> Self;
}

impl FormatError for DecodeError {
    fn from_reader(error: DecodeError) -> Self {
        error
    }
}

/// Decodes bytes from front to back. Numbers are little-endian.
pub struct Reader<B = Bytes, E = DecodeError> {
    bytes: B,
    error: PhantomData<E>,
}

pub type SliceReader<'a> = Reader<&'a [u8]>;

impl<B: Input, E: FormatError> Reader<B, E> {
    pub fn new(bytes: B) -> Self {
        Self { bytes, error: PhantomData }
    }

    /// The number of unread bytes.
    pub fn remaining(&self) -> usize {
        self.bytes.remaining()
    }

    /// The unread bytes.
    pub fn into_rest(self) -> B {
        self.bytes
    }

    /// The next byte, which stays unread.
    #[doc(hidden)]
    pub fn peek(&self) -> Option<u8> {
        self.bytes.chunk().first().copied()
    }

    pub fn u8(&mut self) -> Result<u8, E> {
        self.need(1).map(|()| self.bytes.get_u8())
    }

    pub fn u32(&mut self) -> Result<u32, E> {
        self.need(4).map(|()| self.bytes.get_u32_le())
    }

    pub fn u64(&mut self) -> Result<u64, E> {
        self.need(8).map(|()| self.bytes.get_u64_le())
    }

    /// Takes one byte, which must be 0 or 1.
    pub fn flag(&mut self) -> Result<bool, E> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            tag => Err(E::from_reader(DecodeError::Unknown { what: "flag", tag })),
        }
    }

    /// Takes `length` bytes as a slice of the input.
    pub fn take(&mut self, length: usize) -> Result<B, E> {
        self.need(length).map(|()| self.bytes.split_front(length))
    }

    /// Takes a length and returns that many bytes as a slice of the input.
    pub fn blob(&mut self) -> Result<B, E> {
        let length = self.u32()?;
        self.take(length as usize)
    }

    /// Takes a flag, and the value if there is one.
    pub fn option<T>(&mut self, take: impl FnOnce(&mut Self) -> Result<T, E>) -> Result<Option<T>, E> {
        self.flag()?.then(|| take(self)).transpose()
    }

    /// Takes a count and the elements. Each element must have at least one byte.
    pub fn list<T>(&mut self, take: impl Fn(&mut Self) -> Result<T, E>) -> Result<Vec<T>, E> {
        let count = self.u32()? as usize;
        self.need(count)?;
        let mut things = Vec::with_capacity(LIST_AHEAD_MAX.min(count));
        for _ in 0..count {
            things.push(take(self)?);
        }
        Ok(things)
    }

    /// Fails unless the whole input was read.
    pub fn end(&self) -> Result<(), E> {
        match self.remaining() as u64 {
            0 => Ok(()),
            bytes => Err(E::from_reader(DecodeError::Trailing { bytes })),
        }
    }

    /// Fails unless at least `wanted` bytes are unread.
    pub fn need(&self, wanted: usize) -> Result<(), E> {
        let (wanted, left) = (wanted as u64, self.remaining() as u64);
        if wanted > left {
            return Err(E::from_reader(DecodeError::Truncated { wanted, left }));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode<B: Input>(bytes: B) -> Result<(u64, Option<u32>, Vec<B>), DecodeError> {
        let mut reader = Reader::<B>::new(bytes);
        let fields = (reader.u64()?, reader.option(Reader::u32)?, reader.list(Reader::blob)?);
        reader.end().map(|()| fields)
    }

    #[test]
    fn fields_round_trip_and_every_other_length_is_refused() {
        let (mut bytes, blobs) = (Vec::new(), [&b"ab"[..], b""]);
        bytes.u64(u64::MAX - 1);
        bytes.option(Some(&7), |sink, number| sink.u32(*number));
        bytes.list(&blobs, |sink, blob| sink.blob(blob));
        assert_eq!(decode(&bytes[..]), Ok((u64::MAX - 1, Some(7), blobs.to_vec())));
        for length in 0..bytes.len() {
            let cut = Bytes::copy_from_slice(&bytes[..length]);
            assert!(matches!(decode(cut), Err(DecodeError::Truncated { .. })), "{length} bytes");
        }
        bytes.push(0);
        assert_eq!(decode(&bytes[..]), Err(DecodeError::Trailing { bytes: 1 }));
        bytes[8] = 2;
        assert_eq!(decode(&bytes[..]), Err(DecodeError::Unknown { what: "flag", tag: 2 }));
    }
}
