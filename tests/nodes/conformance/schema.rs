//! Converts between JSON and the protobuf encoding, by the descriptors of `proto/`.
//!
//! Unlike the standard JSON mapping, this one is meant to be read: integers are numbers, bytes are strings
//! with one character per byte, and `"<700000 bytes>"` stands for that many `x`. A field that the descriptors
//! lack appears under its number, so a wrong field number in `proto/etcd` shows in a transcript.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use prost::Message as _;
use prost::encoding::{WireType, decode_key, decode_varint, encode_key, encode_varint};
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet};
use serde_json::{Map, Value, json};

/// Longer runs of `x` are abbreviated.
const LITERAL_BYTES_MAX: usize = 100;
const PACKAGES: [&str; 3] = ["etcdserverpb", "v3lockpb", "v3electionpb"];

static SCHEMA: LazyLock<Schema> = LazyLock::new(Schema::load);

/// A gRPC method of the etcd API.
pub struct Method {
    pub path: String,
    pub streams_requests: bool,
    request: String,
    response: String,
}

impl Method {
    /// The method with this name, without its service.
    pub fn named(name: &str) -> &'static Self {
        SCHEMA.methods.get(name).unwrap_or_else(|| panic!("the etcd API has no method {name}"))
    }

    pub fn encode_request(&self, request: &Value) -> Vec<u8> {
        encode(&self.request, request)
    }

    pub fn decode_response(&self, bytes: &[u8]) -> Value {
        decode(&self.response, bytes)
    }
}

/// Methods by their short names, and types by their full names.
#[derive(Default)]
struct Schema {
    methods: BTreeMap<String, Method>,
    messages: BTreeMap<String, DescriptorProto>,
    enums: BTreeMap<String, EnumDescriptorProto>,
}

impl Schema {
    fn load() -> Self {
        let mut schema = Self::default();
        for file in FileDescriptorSet::decode(distribkv::wire::DESCRIPTORS).expect("descriptors").file {
            schema.add_types(&format!(".{}", file.package()), &file.message_type, &file.enum_type);
            for service in file.service.iter().filter(|_| PACKAGES.contains(&file.package())) {
                schema.methods.extend(service.method.iter().map(|descriptor| {
                    let method = Method {
                        path: format!("/{}.{}/{}", file.package(), service.name(), descriptor.name()),
                        streams_requests: descriptor.client_streaming(),
                        request: descriptor.input_type().to_owned(),
                        response: descriptor.output_type().to_owned(),
                    };
                    (descriptor.name().to_owned(), method)
                }));
            }
        }
        schema
    }

    fn add_types(&mut self, scope: &str, messages: &[DescriptorProto], enums: &[EnumDescriptorProto]) {
        self.enums.extend(enums.iter().map(|one| (format!("{scope}.{}", one.name()), one.clone())));
        for message in messages {
            let name = format!("{scope}.{}", message.name());
            self.add_types(&name, &message.nested_type, &message.enum_type);
            self.messages.insert(name, message.clone());
        }
    }
}

fn encode(message: &str, value: &Value) -> Vec<u8> {
    let mut out = Vec::new();
    for (name, value) in value.as_object().unwrap_or_else(|| panic!("{value} is not a {message}")) {
        let field = SCHEMA.messages[message].field.iter().find(|field| field.name() == name);
        let field = field.unwrap_or_else(|| panic!("{message} has no field {name}"));
        match value {
            Value::Array(items) => items.iter().for_each(|item| encode_field(field, item, &mut out)),
            single => encode_field(field, single, &mut out),
        }
    }
    out
}

fn encode_field(field: &FieldDescriptorProto, value: &Value, out: &mut Vec<u8>) {
    let payload = match field.r#type() {
        Type::Message => encode(field.type_name(), value),
        Type::Bytes | Type::String => bytes_of(value.as_str().expect("a string")),
        _ => {
            encode_key(field.number() as u32, WireType::Varint, out);
            return encode_varint(varint_of(field, value), out);
        }
    };
    encode_key(field.number() as u32, WireType::LengthDelimited, out);
    encode_varint(payload.len() as u64, out);
    out.extend_from_slice(&payload);
}

fn varint_of(field: &FieldDescriptorProto, value: &Value) -> u64 {
    let number = match value {
        Value::Bool(flag) => Some(u64::from(*flag)),
        Value::String(name) => {
            let variant = SCHEMA.enums[field.type_name()].value.iter().find(|variant| variant.name() == name);
            variant.map(|variant| variant.number() as u64)
        }
        number => number.as_u64().or(number.as_i64().map(i64::cast_unsigned)),
    };
    number.unwrap_or_else(|| panic!("{value} is not a value of {}", field.name()))
}

fn bytes_of(text: &str) -> Vec<u8> {
    match text.strip_prefix('<').and_then(|rest| rest.strip_suffix(" bytes>")) {
        Some(count) => vec![b'x'; count.parse().expect("a number of bytes")],
        None => text.chars().map(|char| u8::try_from(char).expect("one byte per character")).collect(),
    }
}

fn text_of(bytes: &[u8]) -> String {
    if bytes.len() > LITERAL_BYTES_MAX && bytes == vec![b'x'; bytes.len()] {
        return format!("<{} bytes>", bytes.len());
    }
    bytes.iter().copied().map(char::from).collect()
}

/// Omits scalars with their default value, which an encoder may or may not send.
fn decode(message: &str, mut bytes: &[u8]) -> Value {
    let mut object = Map::new();
    while !bytes.is_empty() {
        let (number, wire_type) = decode_key(&mut bytes).expect("a field");
        let varint = decode_varint(&mut bytes).expect("a number or a length");
        let length = if wire_type == WireType::LengthDelimited { varint as usize } else { 0 };
        let payload = bytes.split_off(..length).expect("a complete field");
        let Some(field) = SCHEMA.messages[message].field.iter().find(|field| field.number() as u32 == number)
        else {
            object.insert(number.to_string(), "unknown field".into());
            continue;
        };
        let value = decode_field(field, varint, payload);
        if field.label() == Label::Repeated {
            object.entry(field.name()).or_insert(json!([])).as_array_mut().expect("an array").push(value);
        } else if varint != 0 || field.r#type() == Type::Message {
            object.insert(field.name().to_owned(), value);
        }
    }
    object.into()
}

fn decode_field(field: &FieldDescriptorProto, varint: u64, payload: &[u8]) -> Value {
    match field.r#type() {
        Type::Message => decode(field.type_name(), payload),
        Type::Bytes | Type::String => text_of(payload).into(),
        Type::Bool => (varint != 0).into(),
        Type::Int32 | Type::Int64 => varint.cast_signed().into(),
        Type::Enum => {
            let variants = &SCHEMA.enums[field.type_name()].value;
            let variant = variants.iter().find(|variant| variant.number() as u64 == varint);
            variant.map_or(varint.into(), |variant| variant.name().into())
        }
        _ => varint.into(),
    }
}
