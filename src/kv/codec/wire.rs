//! The primitives of the encoding: numbers, blobs, options and lists.
//!
//! A [`Sink`] consumes encoded bytes. It can be a buffer, a length counter or a hasher, so the length and the
//! hash of a value need no buffer and always match its encoding.
//!
//! Invariants: a [`Reader`] never reads beyond its input, never panics, and does not allocate more than the
//! input justifies.

use bytes::{Buf, Bytes, BytesMut};

use super::DecodeError;

/// The initial capacity for a decoded list. A longer list grows as it is read.
const LIST_AHEAD_MAX: usize = 128;

/// A consumer of encoded bytes.
pub(crate) trait Sink {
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
    fn put(&mut self, bytes: &[u8]) {
        self.extend_from_slice(bytes);
    }
}

impl Sink for BytesMut {
    fn put(&mut self, bytes: &[u8]) {
        self.extend_from_slice(bytes);
    }
}

/// Counts bytes without storing them.
pub(crate) struct Length(pub usize);

impl Sink for Length {
    fn put(&mut self, bytes: &[u8]) {
        self.0 += bytes.len();
    }
}

/// Decodes bytes from front to back.
pub(crate) struct Reader {
    bytes: Bytes,
}

impl Reader {
    /// Starts at the beginning of `bytes`.
    pub(crate) fn new(bytes: Bytes) -> Self {
        Self { bytes }
    }

    /// Takes one byte.
    pub(crate) fn u8(&mut self) -> Result<u8, DecodeError> {
        self.need(1)?;
        Ok(self.bytes.get_u8())
    }

    /// Takes four bytes.
    pub(crate) fn u32(&mut self) -> Result<u32, DecodeError> {
        self.need(4)?;
        Ok(self.bytes.get_u32_le())
    }

    /// Takes eight bytes.
    pub(crate) fn u64(&mut self) -> Result<u64, DecodeError> {
        self.need(8)?;
        Ok(self.bytes.get_u64_le())
    }

    /// Takes one byte, which must be 0 or 1.
    pub(crate) fn flag(&mut self) -> Result<bool, DecodeError> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            tag => Err(DecodeError::Unknown { what: "flag", tag }),
        }
    }

    /// Takes a length and returns that many bytes as a slice of the input.
    pub(crate) fn blob(&mut self) -> Result<Bytes, DecodeError> {
        let length = self.u32()?;
        self.need(u64::from(length))?;
        Ok(self.bytes.split_to(length as usize))
    }

    /// Takes a flag, and the value if there is one.
    pub(crate) fn option<T>(
        &mut self,
        take: impl FnOnce(&mut Self) -> Result<T, DecodeError>,
    ) -> Result<Option<T>, DecodeError> {
        self.flag()?.then(|| take(self)).transpose()
    }

    /// Takes a count and the elements. Each element must have at least one byte.
    pub(crate) fn list<T>(
        &mut self,
        take: impl Fn(&mut Self) -> Result<T, DecodeError>,
    ) -> Result<Vec<T>, DecodeError> {
        let count = self.u32()?;
        self.need(u64::from(count))?;
        let mut things = Vec::with_capacity(LIST_AHEAD_MAX.min(count as usize));
        for _ in 0..count {
            things.push(take(self)?);
        }
        Ok(things)
    }

    /// Fails unless the whole input was read.
    pub(crate) fn end(&self) -> Result<(), DecodeError> {
        match self.bytes.len() as u64 {
            0 => Ok(()),
            bytes => Err(DecodeError::Trailing { bytes }),
        }
    }

    fn need(&self, wanted: u64) -> Result<(), DecodeError> {
        let left = self.bytes.len() as u64;
        if wanted > left {
            return Err(DecodeError::Truncated { wanted, left });
        }
        Ok(())
    }
}
