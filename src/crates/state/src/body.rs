//! Encodings that are written once, for both directions. The codecs of both state machines use them.
//!
//! A struct is its fields, in the order in which `struct_body!` lists them. An enum is the tag of its variant
//! and then that variant's fields, as `enum_body!` lists them:
//!
//! ```text
//! enum_body!(Operation, "operation", {
//!     3 => Append { key, value },        encodes as        3 │ key: blob │ value: blob
//! });
//! ```
//!
//! The type of a field decides its encoding, so a change of that type changes the format.

use bytes::Bytes;
use distribkv_base::codec::{DecodeError, Reader, Sink};
use distribkv_base::ids::{Revision, Sequence, SessionId};

/// The encoding of a type without the format byte, so that it can be part of another body.
pub(crate) trait Body: Sized {
    /// Encodes the value.
    fn put<S: Sink>(&self, sink: &mut S);
    /// Decodes a value.
    fn take(reader: &mut Reader) -> Result<Self, DecodeError>;
}

/// Decodes a format byte and a body, which must fill `bytes`.
pub(crate) fn decode<T>(
    bytes: Bytes,
    known_format: u8,
    take: impl FnOnce(&mut Reader) -> Result<T, DecodeError>,
) -> Result<T, DecodeError> {
    let mut reader = Reader::new(bytes);
    let format = reader.u8()?;
    if format != known_format {
        return Err(DecodeError::Format(format));
    }
    let decoded = take(&mut reader)?;
    reader.end()?;
    Ok(decoded)
}

pub(crate) fn put_tagged(sink: &mut impl Sink, tag: u8, body: &impl Body) {
    sink.u8(tag);
    Body::put(body, sink);
}

pub(crate) fn unknown<T>(what: &'static str, tag: u8) -> Result<T, DecodeError> {
    Err(DecodeError::Unknown { what, tag })
}

/// Implements [`Body`] for a struct. The caller imports the names that the trait uses.
macro_rules! struct_body {
    ($type:ident { $($field:tt),+ $(,)? }) => {
        impl Body for $type {
            fn put<S: Sink>(&self, sink: &mut S) {
                $(Body::put(&self.$field, sink);)+
            }

            fn take(reader: &mut Reader) -> Result<Self, DecodeError> {
                Ok(Self { $($field: Body::take(reader)?,)+ })
            }
        }
    };
}

/// Like `struct_body!`, for an enum. `$what` names it in the error for an unknown tag.
macro_rules! enum_body {
    ($type:ident, $what:literal, {
        $($tag:literal => $variant:ident $(($value:ident))? $({ $($field:ident),+ })?,)+
    }) => {
        impl Body for $type {
            fn put<S: Sink>(&self, sink: &mut S) {
                match self {
                    $($type::$variant $(($value))? $({ $($field),+ })? => {
                        sink.u8($tag);
                        $(Body::put($value, sink);)?
                        $($(Body::put($field, sink);)+)?
                    })+
                }
            }

            fn take(reader: &mut Reader) -> Result<Self, DecodeError> {
                match reader.u8()? {
                    $($tag => {
                        $(let $value = Body::take(reader)?;)?
                        $($(let $field = Body::take(reader)?;)+)?
                        Ok($type::$variant $(($value))? $({ $($field),+ })?)
                    })+
                    tag => Err(DecodeError::Unknown { what: $what, tag }),
                }
            }
        }
    };
}

pub(crate) use {enum_body, struct_body};

/// Implements [`Body`] with the methods of this name that [`Sink`] and [`Reader`] have.
macro_rules! plain_body {
    ($type:ty, $method:ident) => {
        impl Body for $type {
            fn put<S: Sink>(&self, sink: &mut S) {
                sink.$method(*self);
            }

            fn take(reader: &mut Reader) -> Result<Self, DecodeError> {
                reader.$method()
            }
        }
    };
}

plain_body!(bool, flag);
plain_body!(u32, u32);
plain_body!(u64, u64);
struct_body!(Revision { 0 });
struct_body!(Sequence { 0 });
struct_body!(SessionId { 0 });

impl Body for i64 {
    fn put<S: Sink>(&self, sink: &mut S) {
        sink.u64(self.cast_unsigned());
    }

    fn take(reader: &mut Reader) -> Result<Self, DecodeError> {
        reader.u64().map(u64::cast_signed)
    }
}

impl Body for Bytes {
    fn put<S: Sink>(&self, sink: &mut S) {
        sink.blob(self);
    }

    fn take(reader: &mut Reader) -> Result<Self, DecodeError> {
        reader.blob()
    }
}

impl Body for String {
    fn put<S: Sink>(&self, sink: &mut S) {
        sink.blob(self.as_bytes());
    }

    fn take(reader: &mut Reader) -> Result<Self, DecodeError> {
        Self::from_utf8(reader.blob()?.into()).or_else(|_| unknown("text", 0))
    }
}

impl<T: Body> Body for Option<T> {
    fn put<S: Sink>(&self, sink: &mut S) {
        sink.option(self.as_ref(), |sink, value| value.put(sink));
    }

    fn take(reader: &mut Reader) -> Result<Self, DecodeError> {
        reader.option(T::take)
    }
}

impl<T: Body> Body for Vec<T> {
    fn put<S: Sink>(&self, sink: &mut S) {
        sink.list(self.as_slice(), |sink, element| element.put(sink));
    }

    fn take(reader: &mut Reader) -> Result<Self, DecodeError> {
        reader.list(T::take)
    }
}

impl<A: Body, B: Body> Body for (A, B) {
    fn put<S: Sink>(&self, sink: &mut S) {
        self.0.put(sink);
        self.1.put(sink);
    }

    fn take(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok((A::take(reader)?, B::take(reader)?))
    }
}
