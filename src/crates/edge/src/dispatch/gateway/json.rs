//! Converts between JSON and protobuf, by the descriptors of `proto/etcd`. `prost-reflect` maps answers.
//!
//! A decoded message takes hundreds of bytes, however short it is. So a request has a limit of values, and a
//! long answer is converted one nested message at a time.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use bytes::{Bytes, BytesMut};
use distribkv_client::wire::DESCRIPTORS;
use prost::encoding::{self, DecodeContext};
use prost_reflect::{
    DescriptorPool, DynamicMessage, Kind, MessageDescriptor, MethodDescriptor, SerializeOptions,
};
use serde::de::{Deserializer as _, IgnoredAny};

use super::paths;
use super::request_encoder::Object;
use crate::grpc::frame;

/// The most objects and further values of a request. The largest Txn has fewer.
const VALUES_MAX: usize = 128 << 10;
/// A longer answer is converted in parts.
const WHOLE_BYTES_MAX: usize = 16 << 10;

static ROUTES: LazyLock<BTreeMap<&'static str, Route>> = LazyLock::new(|| {
    let pool = DescriptorPool::decode(DESCRIPTORS).expect("the build script encoded it");
    let route = |(path, service, name)| {
        let method =
            pool.get_service_by_name(service).and_then(|all| all.methods().find(|one| one.name() == name));
        let method = method.unwrap_or_else(|| panic!("proto/etcd lacks {service}/{name}"));
        (path, Route { grpc_path: format!("/{service}/{name}"), method })
    };
    paths::all().map(route).collect()
});

/// A method of the gateway.
pub struct Route {
    pub(super) grpc_path: String,
    method: MethodDescriptor,
}

impl Route {
    /// The method of a whole path.
    #[must_use]
    pub fn of(path: &str) -> Option<&'static Self> {
        ROUTES.get(paths::below_prefix(path)?)
    }

    /// Each path below the prefix, with the path of its gRPC method.
    #[doc(hidden)]
    pub fn all() -> impl Iterator<Item = (&'static str, &'static str)> {
        ROUTES.iter().map(|(path, route)| (*path, route.grpc_path.as_str()))
    }

    pub(super) fn streams_answers(&self) -> bool {
        self.method.is_server_streaming()
    }

    /// Converts a body to messages with their prefixes. A stream of requests may have several.
    ///
    /// # Errors
    /// The reason why the body is no request of this method.
    pub fn requests_of(&self, body: &[u8]) -> Result<Bytes, String> {
        if values_of(body) > VALUES_MAX {
            return Err(format!("invalid request: the body has more than {VALUES_MAX} values"));
        }
        let input = self.method.input();
        let invalid = |error| format!("invalid JSON for {}: {error}", input.name());
        let body = match body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(body).trim_ascii() {
            b"" | b"null" => b"{}",
            body => body,
        };
        let (mut rest, mut frames) = (body, BytesMut::new());
        loop {
            // Each message has its own parser: `Deserializer::end` would count the lines from the start.
            let mut json = serde_json::Deserializer::from_slice(rest);
            let mut message = Vec::new();
            json.deserialize_any(Object { message: &input, out: &mut message }).map_err(invalid)?;
            frame::append_encoded(&message, &mut frames);
            rest = rest[json.into_iter::<IgnoredAny>().byte_offset()..].trim_ascii_start();
            if rest.is_empty() {
                return Ok(frames.freeze());
            }
            if !self.method.is_client_streaming() {
                return Err(format!("invalid JSON for {}: trailing characters", input.name()));
            }
        }
    }

    /// Converts an answer without its prefix. That of a stream becomes one line.
    pub(super) fn json_of(&self, answer: &[u8]) -> Option<Vec<u8>> {
        let (before, after): (&[u8], &[u8]) =
            if self.streams_answers() { (br#"{"result":"#, b"}\n") } else { (b"", b"") };
        let mut out = Vec::with_capacity(answer.len() * 3 / 2 + 128);
        out.extend(before);
        write_message(&self.method.output(), answer, &mut out)?;
        out.extend(after);
        Some(out)
    }
}

/// The memory that [`Route::requests_of`] needs beside the body.
pub(super) fn memory_for(body: &[u8]) -> usize {
    4 * body.len()
}

/// At least the number of objects, and of values that follow another one. Base64 has neither character.
pub(super) fn values_of(body: &[u8]) -> usize {
    body.iter().filter(|byte| matches!(byte, b'{' | b',')).count()
}

fn write_message(descriptor: &MessageDescriptor, mut bytes: &[u8], out: &mut Vec<u8>) -> Option<()> {
    if bytes.len() <= WHOLE_BYTES_MAX {
        return write_whole(descriptor, bytes, out);
    }
    let (mut scalars, mut nested) = (Vec::new(), BTreeMap::<u32, Vec<&[u8]>>::new());
    while !bytes.is_empty() {
        let start = bytes;
        let (tag, wire_type) = encoding::decode_key(&mut bytes).ok()?;
        if matches!(descriptor.get_field(tag)?.kind(), Kind::Message(_)) {
            let length = usize::try_from(encoding::decode_varint(&mut bytes).ok()?).ok()?;
            nested.entry(tag).or_default().push(bytes.split_off(..length)?);
        } else {
            encoding::skip_field(wire_type, tag, &mut bytes, DecodeContext::default()).ok()?;
            scalars.extend(&start[..start.len() - bytes.len()]);
        }
    }
    write_whole(descriptor, &scalars, out)?;
    // The object is opened again for the nested messages.
    out.pop();
    for (tag, messages) in nested {
        let field = descriptor.get_field(tag)?;
        let (open, close) = if field.is_list() { ("[", "]") } else { ("", "") };
        let comma = if out.ends_with(b"{") { "" } else { "," };
        out.extend(format!(r#"{comma}"{}":{open}"#, field.name()).as_bytes());
        for (number, message) in messages.into_iter().enumerate() {
            out.extend((number > 0).then_some(b','));
            write_message(field.kind().as_message()?, message, out)?;
        }
        out.extend(close.as_bytes());
    }
    out.push(b'}');
    Some(())
}

fn write_whole(descriptor: &MessageDescriptor, bytes: &[u8], out: &mut Vec<u8>) -> Option<()> {
    let message = DynamicMessage::decode(descriptor.clone(), bytes).ok()?;
    let options = SerializeOptions::new();
    message
        .serialize_with_options(&mut serde_json::Serializer::new(out), &options.use_proto_field_name(true))
        .ok()
}

#[cfg(test)]
mod tests {
    use distribkv_client::wire::{etcdserverpb as pb, mvccpb};
    use proptest::prelude::*;
    use prost::Message as _;
    use serde_json::Value;

    use super::*;

    fn route(path: &str) -> &'static Route {
        Route::of(path).expect("a path of the gateway")
    }

    #[test]
    fn requests_may_be_written_as_each_client_does() {
        let put = pb::PutRequest { key: "a".into(), lease: i64::MAX, prev_kv: true, ..Default::default() };
        for body in [
            r#"{"key":"YQ==","lease":"9223372036854775807","prev_kv":true}"#,
            r#"{"key":"YQ","lease":9223372036854775807,"prevKv":true,"value":null,"unknown":[1]}"#,
        ] {
            let frames = route("/v3/kv/put").requests_of(body.as_bytes()).expect(body);
            assert_eq!(pb::PutRequest::decode(&frames[frame::PREFIX_BYTES..]).as_ref(), Ok(&put));
        }
        assert_eq!(route("/v3beta/maintenance/status").requests_of(b" \n"), Ok(vec![0; 5].into()));
        assert_eq!(route("/v3/lease/keepalive").requests_of(b"{}\n{}"), Ok(vec![0; 10].into()));
    }

    #[test]
    fn a_bad_request_names_its_cause() {
        let many = format!(r#"{{"success":[{}{{}}]}}"#, "{},".repeat(VALUES_MAX));
        for (body, cause) in
            [(r#"{"key":"a b"}"#, "base64"), (r#"{"key":"#, "EOF"), ("{}{}", "trailing"), (&many, "values")]
        {
            let error = route("/v3/kv/range").requests_of(body.as_bytes()).expect_err(cause);
            assert!(error.contains(cause), "{error}");
        }
    }

    #[test]
    fn requests_are_encoded_as_the_library_maps_them() {
        let put =
            format!(r#"{{"requestPut":{{"key":"_-8","value":"{}","lease":-1e3}}}}"#, "A".repeat(40_000));
        let nested =
            format!(r#"{{"success":[{{"request_txn":{{"failure":[{put},{{}}]}}}}],"failure":null}}"#);
        let options = prost_reflect::DeserializeOptions::new().deny_unknown_fields(false);
        for (path, body) in [
            ("/v3/kv/txn", nested.as_str()),
            ("/v3/kv/txn", r#"{"compare":[{"target":"MOD","result":2,"mod_revision":0,"value":null}]}"#),
            ("/v3/kv/txn", r#"{"compare":[{"version":1,"lease":2}]}"#),
            ("/v3/kv/txn", r#"{"compare":[null]}"#),
            ("/v3/kv/txn", r#"{"compare":{}}"#),
            ("/v3/kv/range", r#"{"limit":1,"limit":"2","sort_order":"other","keys_only":true}"#),
            ("/v3/kv/range", r#"{"limit":1.5}"#),
            ("/v3/kv/range", r#"{"keys_only":"true"}"#),
            ("/v3/watch", r#"{"create_request":{"filters":["NOPUT",1]}}"#),
            ("/v3/cluster/member/update", r#"{"ID":"18446744073709551615","peerURLs":["a\n",""]}"#),
            ("/v3/cluster/member/update", r#"{"ID":-1}"#),
        ] {
            let (input, json) = (route(path).method.input(), &mut serde_json::Deserializer::from_str(body));
            let expected = DynamicMessage::deserialize_with_options(input.clone(), json, &options);
            let decode =
                |frames: Bytes| DynamicMessage::decode(input, &frames[frame::PREFIX_BYTES..]).expect(body);
            let found = route(path).requests_of(body.as_bytes()).map(decode);
            assert_eq!(
                found.ok().map(|it| it.encode_to_vec()),
                expected.ok().map(|it| it.encode_to_vec()),
                "{body}"
            );
        }
    }

    proptest! {
        #[test]
        fn a_long_answer_converts_like_a_short_one(
            lengths in prop::collection::vec(0..20_000_usize, 0..8),
            more: bool,
        ) {
            let kv = |length: usize| mvccpb::KeyValue { value: vec![7; length].into(), ..Default::default() };
            let kvs = lengths.into_iter().map(kv).collect();
            let range = pb::RangeResponse { header: Some(Default::default()), kvs, more, count: 0 };
            let op = pb::ResponseOp { response: Some(pb::response_op::Response::ResponseRange(range)) };
            let answer = pb::TxnResponse { responses: vec![op; 2], ..Default::default() }.encode_to_vec();
            let (route, mut whole) = (route("/v3/kv/txn"), Vec::new());
            write_whole(&route.method.output(), &answer, &mut whole).expect("a valid answer");
            let parse = |json: &[u8]| serde_json::from_slice::<Value>(json).expect("valid JSON");
            prop_assert_eq!(parse(&route.json_of(&answer).expect("a valid answer")), parse(&whole));
        }

        #[test]
        fn any_body_is_converted_or_refused(
            body in r#"(\{|\}|\[|\]|,|:|"success"|"request_txn"|"key"|"YQ"|null|-1|1e99){0,24}"#,
        ) {
            if let Ok(frames) = route("/v3/kv/txn").requests_of(body.as_bytes()) {
                prop_assert!(pb::TxnRequest::decode(&frames[frame::PREFIX_BYTES..]).is_ok());
            }
        }
    }
}
