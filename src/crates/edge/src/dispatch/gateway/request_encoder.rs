//! Encodes a JSON request as protobuf while it is parsed.
//!
//! `prost-reflect` can do this too, but it builds a tree with hundreds of bytes for each value, measures a
//! message again for each level above it, and quotes a whole string in an error.
//!
//! Invariants:
//! - Time and memory are linear in the length of the body. `serde_json` limits the depth.
//! - An error contains no text of the client.

use std::fmt;

use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use base64::{Engine as _, alphabet};
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};

/// The room for the length of a nested message. It holds 256 MiB.
const LENGTH_BYTES: usize = 4;
/// A longer message stays in place, and its length is padded.
const MOVED_BYTES_MAX: usize = 16 << 10;

const BASE64: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    GeneralPurposeConfig::new()
        .with_decode_allow_trailing_bits(true)
        .with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// Appends the fields of a JSON object.
pub(super) struct Object<'a> {
    pub(super) message: &'a MessageDescriptor,
    pub(super) out: &'a mut Vec<u8>,
}

impl<'de> Visitor<'de> for Object<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_str<E: Error>(self, _: &str) -> Result<(), E> {
        Err(E::custom("expected an object"))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        // Protobuf would merge a second value of these fields, or drop the first.
        let mut exclusive: Vec<FieldDescriptor> = Vec::new();
        while let Some(name) = map.next_key::<String>()? {
            let field =
                self.message.get_field_by_json_name(&name).or_else(|| self.message.get_field_by_name(&name));
            let Some(field) = field else {
                map.next_value::<IgnoredAny>()?;
                continue;
            };
            let before = self.out.len();
            map.next_value_seed(Field { field: &field, is_list: field.is_list(), out: self.out })?;
            let oneof = field.containing_oneof();
            if self.out.len() > before && (field.is_list() || field.supports_presence()) {
                let excludes = |it: &&FieldDescriptor| {
                    **it == field || (oneof.is_some() && it.containing_oneof() == oneof)
                };
                if let Some(other) = exclusive.iter().find(excludes) {
                    return Err(A::Error::custom(format!("{} cannot follow {}", field.name(), other.name())));
                }
                exclusive.push(field);
            }
        }
        Ok(())
    }
}

/// Appends the value of a field, or one item of its list.
struct Field<'a> {
    field: &'a FieldDescriptor,
    /// Whether the whole list is expected.
    is_list: bool,
    out: &'a mut Vec<u8>,
}

impl Field<'_> {
    /// `None` for a list.
    fn kind(&self) -> Option<Kind> {
        (!self.is_list).then(|| self.field.kind())
    }

    fn mismatch<E: Error>(&self) -> E {
        let expected = match self.kind() {
            None => "a list",
            Some(Kind::Message(_)) => "an object",
            Some(Kind::Bytes) => "a string in base64",
            Some(Kind::String) => "a string",
            Some(Kind::Bool) => "true or false",
            Some(Kind::Enum(_)) => "the name or the number of a constant",
            Some(_) => "an integer within its range",
        };
        E::custom(format!("{} must be {expected}", self.field.name()))
    }

    fn integer<E: Error>(self, value: i128) -> Result<(), E> {
        let bits = match self.kind() {
            Some(Kind::Int64) => i64::try_from(value).ok().map(i64::cast_unsigned),
            Some(Kind::Int32 | Kind::Enum(_)) => {
                i32::try_from(value).ok().map(|it| i64::from(it).cast_unsigned())
            }
            Some(Kind::Uint64) => u64::try_from(value).ok(),
            Some(Kind::Uint32) => u32::try_from(value).ok().map(u64::from),
            _ => None,
        };
        let bits = bits.ok_or_else(|| self.mismatch())?;
        self.varint(bits);
        Ok(())
    }

    fn varint(self, bits: u64) {
        encode_key(self.field.number(), WireType::Varint, self.out);
        encode_varint(bits, self.out);
    }

    fn bytes(self, bytes: &[u8]) {
        encode_key(self.field.number(), WireType::LengthDelimited, self.out);
        encode_varint(bytes.len() as u64, self.out);
        self.out.extend_from_slice(bytes);
    }
}

impl<'de> DeserializeSeed<'de> for Field<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<(), D::Error> {
        json.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Field<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.field.name())
    }

    /// `null` is an absent field, but no item of a list.
    fn visit_unit<E: Error>(self) -> Result<(), E> {
        if self.is_list == self.field.is_list() { Ok(()) } else { Err(self.mismatch()) }
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<(), E> {
        let Some(Kind::Bool) = self.kind() else { return Err(self.mismatch()) };
        self.varint(value.into());
        Ok(())
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<(), E> {
        self.integer(value.into())
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<(), E> {
        self.integer(value.into())
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<(), E> {
        if value.fract() == 0.0 { self.integer(value as i128) } else { Err(self.mismatch()) }
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<(), E> {
        match self.kind() {
            Some(Kind::String) => self.bytes(text.as_bytes()),
            Some(Kind::Bytes) => {
                let bytes = decode_base64(text).ok_or_else(|| self.mismatch())?;
                self.bytes(&bytes);
            }
            // As in etcd, an unknown constant is ignored like an unknown field.
            Some(Kind::Enum(all)) => {
                return all.get_value_by_name(text).map_or(Ok(()), |it| self.integer(it.number().into()));
            }
            _ => return text.parse().map_err(|_| self.mismatch()).and_then(|value| self.integer(value)),
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        if !self.is_list {
            return Err(self.mismatch());
        }
        while items.next_element_seed(Field { field: self.field, is_list: false, out: self.out })?.is_some() {
        }
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<(), A::Error> {
        let Some(Kind::Message(message)) = self.kind() else { return Err(self.mismatch()) };
        encode_key(self.field.number(), WireType::LengthDelimited, self.out);
        let start = self.out.len();
        self.out.extend([0; LENGTH_BYTES]);
        Object { message: &message, out: self.out }.visit_map(map)?;
        let length = self.out.len() - start - LENGTH_BYTES;
        let width = if length < MOVED_BYTES_MAX { encoded_len_varint(length as u64) } else { LENGTH_BYTES };
        for at in 0..width {
            let continues = if at + 1 < width { 0x80 } else { 0 };
            self.out[start + at] = (length >> (7 * at)) as u8 & 0x7f | continues;
        }
        self.out.drain(start + width..start + LENGTH_BYTES);
        Ok(())
    }
}

/// Like etcd, accepts the alphabet for URLs and line breaks too.
fn decode_base64(text: &str) -> Option<Vec<u8>> {
    let standard = |byte| match byte {
        b'\n' | b'\r' => None,
        b'-' => Some(b'+'),
        b'_' => Some(b'/'),
        other => Some(other),
    };
    BASE64.decode(text).or_else(|_| BASE64.decode(text.bytes().filter_map(standard).collect::<Vec<_>>())).ok()
}
