//! Parses the JSON lines of an import. The input is untrusted.
//!
//! Invariants:
//! - Memory holds one line, of at most [`LINE_BYTES_MAX`].
//! - A line without a value, or with an unknown field, is an error. Otherwise the output of `--keys-only` or
//!   of `watch` would overwrite values.
//! - An error quotes little of the line, and no control character.

use std::io::{BufRead, Read as _};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use distribkv_base::input::text::without_mark;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::fault::LineFault;
use crate::shared::escape::escape;
use crate::shared::values::{check_ttl_ms, read_ttl_ms};

/// The largest value of an etcd keyspace has 10 MiB, and JSON needs up to six bytes for each byte.
const LINE_BYTES_MAX: usize = 64 << 20;
/// The most characters of the parser's message.
const MESSAGE_CHARS_MAX: usize = 200;

#[derive(Debug, PartialEq, Eq)]
pub struct Record {
    /// The number of its line, from 1.
    pub line: u64,
    pub key: Bytes,
    pub value: Bytes,
    pub ttl_ms: Option<u64>,
    pub has_lease: bool,
}

impl Record {
    pub fn bytes(&self) -> usize {
        self.key.len() + self.value.len()
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Fields {
    key: Option<String>,
    key_base64: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
    #[serde(default, deserialize_with = "read_ttl_ms")]
    ttl_ms: Option<u64>,
    lease: Option<IgnoredAny>,
    #[serde(rename = "create_revision")]
    _create_revision: Option<IgnoredAny>,
    #[serde(rename = "mod_revision")]
    _mod_revision: Option<IgnoredAny>,
    #[serde(rename = "version")]
    _version: Option<IgnoredAny>,
}

pub struct Lines<R> {
    input: R,
    text: Vec<u8>,
    number: u64,
    /// Whether an earlier line of etcdctl was decoded, so that later ones only resemble base64.
    is_decoded: bool,
}

impl<R: BufRead> Lines<R> {
    pub fn new(input: R) -> Self {
        Self { input, text: Vec::new(), number: 0, is_decoded: false }
    }

    /// The number of the line of the last record or error.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// The next record, or `None` at the end of the input. Blank lines are skipped.
    pub fn next_record(&mut self) -> Result<Option<Record>, LineFault> {
        loop {
            self.text.clear();
            self.number += 1;
            let mut limited = self.input.by_ref().take(LINE_BYTES_MAX as u64 + 1);
            match limited.read_until(b'\n', &mut self.text).map_err(LineFault::Read)? {
                0 => return Ok(None),
                _ if self.text.starts_with(br#"{"header":"#) => return Err(LineFault::Etcdctl),
                length if length > LINE_BYTES_MAX => return Err(LineFault::TooLong(LINE_BYTES_MAX)),
                _ => {}
            }
            // Concatenated files have a byte-order mark on later lines too.
            let text = without_mark(&self.text).map_err(LineFault::Encoding)?.trim_ascii_end();
            if !self.is_decoded && has_order_of_etcdctl(text) {
                if serde_json::from_slice(text).is_ok_and(is_base64) {
                    return Err(LineFault::Etcdctl);
                }
                self.is_decoded = true;
            }
            if !text.is_empty() {
                return parse(text, self.number, self.text.ends_with(b"\n")).map(Some);
            }
        }
    }
}

/// etcdctl uses the field names of an export, but every version of kvctl writes them in alphabetical order.
fn has_order_of_etcdctl(text: &[u8]) -> bool {
    let mut strings = text.split(|byte| *byte == b'"').skip(1).step_by(2);
    matches!(strings.next(), Some(b"key")) && matches!(strings.nth(1), Some(b"create_revision"))
}

fn is_base64(fields: Fields) -> bool {
    fields.key.into_iter().chain(fields.value).all(|text| BASE64_STANDARD.decode(text).is_ok())
}

fn parse(text: &[u8], line: u64, has_newline: bool) -> Result<Record, LineFault> {
    // serde would also read the fields from an array.
    if !text.trim_ascii_start().starts_with(b"{") {
        return Err(LineFault::NoObject);
    }
    let fields: Fields = serde_json::from_slice(text).map_err(|error| fault_of(&error, text, has_newline))?;
    let key = bytes_of("key", fields.key, fields.key_base64)?.ok_or(LineFault::NoKey)?;
    let value = bytes_of("value", fields.value, fields.value_base64)?.ok_or(LineFault::NoValue)?;
    if key.is_empty() {
        return Err(LineFault::EmptyKey);
    }
    let ttl_ms = fields.ttl_ms.map(check_ttl_ms).transpose()?;
    Ok(Record { line, key, value, ttl_ms, has_lease: fields.lease.is_some() })
}

fn fault_of(error: &serde_json::Error, text: &[u8], has_newline: bool) -> LineFault {
    if error.is_eof() {
        return if has_newline { LineFault::Unfinished } else { LineFault::CutOff };
    }
    if std::str::from_utf8(text).is_err() {
        return LineFault::Encoding("it is not UTF-8; other bytes belong in `key_base64` and `value_base64`");
    }
    // The parser sees one line at a time, so its line number is always 1.
    let message = error.to_string();
    let message = message.rsplit_once(" at line ").map_or(&*message, |(cause, _)| cause);
    let message: String = message.chars().take(MESSAGE_CHARS_MAX).collect();
    LineFault::Json(format!("{} at column {}", escape(message.as_bytes()), error.column()))
}

fn bytes_of(
    field: &'static str,
    text: Option<String>,
    base64: Option<String>,
) -> Result<Option<Bytes>, LineFault> {
    match (text, base64) {
        (Some(_), Some(_)) => Err(LineFault::Both(field)),
        (text, None) => Ok(text.map(Bytes::from)),
        (None, Some(base64)) => match BASE64_STANDARD.decode(base64) {
            Ok(bytes) => Ok(Some(bytes.into())),
            Err(_) => Err(LineFault::Base64(field)),
        },
    }
}

#[cfg(test)]
mod tests {
    use std::io::{self, BufReader};

    use distribkv_client::wire::v1;
    use distribkv_state::kv::TTL_MS_MAX;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::Index;
    use proptest::test_runner::RngSeed;

    use super::*;
    use crate::shared::json::json_of_kv;

    /// The records before the first error, and that error with its line.
    fn read(input: impl BufRead) -> (Vec<Record>, Option<(u64, String)>) {
        let (mut lines, mut records) = (Lines::new(input), Vec::new());
        loop {
            match lines.next_record() {
                Ok(Some(record)) => records.push(record),
                Ok(None) => return (records, None),
                Err(fault) => return (records, Some((lines.number(), fault.to_string()))),
            }
        }
    }

    #[test]
    fn files_of_editors_are_read() {
        let text = "\u{feff}{\"key\":\"a\",\"value\":\"\",\"ttl_ms\":7}\r\n\r\n \n\u{feff} \
                    {\"value_base64\":\"/w==\", \"key\":\"b\", \"lease\":\"4d\"}";
        let first =
            Record { line: 1, key: "a".into(), value: Bytes::new(), ttl_ms: Some(7), has_lease: false };
        let second =
            Record { line: 4, key: "b".into(), value: vec![0xff].into(), ttl_ms: None, has_lease: true };
        assert_eq!(read(text.as_bytes()), (vec![first, second], None));
    }

    #[test]
    fn text_may_resemble_base64() {
        let kv = v1::KeyValue { key: "aw==".into(), value: "dg==".into(), ..Default::default() };
        let others = r#"{"key":"user","value":"true"}
            {"key":"decoded by jq","create_revision":2,"value":"true"}
            {"key":"user","create_revision":3,"value":"true"}"#;
        let (records, fault) = read(format!("{}\n{others}", json_of_kv(&kv)).as_bytes());
        assert_eq!((records.len(), &records[0].key, fault), (4, &kv.key, None));
    }

    #[test]
    fn an_error_names_the_line_and_the_cause() {
        for (line, cause) in [
            (&br#"{"key":"k","version":1}"#[..], "--keys-only"),
            (br#"{"key":"k","value":null}"#, "neither `value`"),
            (br#"{"key": "aw==", "create_revision": "2", "value": "dg=="}"#, "JSON of etcdctl"),
            (br#"{"header":{"revision":2},"kvs":[]}"#, "JSON of etcdctl"),
            (br#"{"value":"v"}"#, "neither `key`"),
            (br#"{"key":"","value":"v"}"#, "the key is empty"),
            (br#"{"key":"k","key_base64":"aw==","value":"v"}"#, "both `key` and `key_base64`"),
            (br#"{"key":"k","value_base64":"!"}"#, "`value_base64` is not base64"),
            (br#"{"key":"k","value":"v","ttl_ms":0}"#, "from 1ms to 100 years"),
            (br#"{"key":"k","value":"v","ttl_ms":-1}"#, "`ttl_ms` must be a positive integer"),
            (br#"{"key":"k","value":"v","ttl_ms":5000.5}"#, "`ttl_ms` must be a positive integer"),
            (br#"{"key":"k","value":"v","ttl_ms":"5s"}"#, "`ttl_ms` must be a positive integer"),
            (br#"{"key":"k","value":7}"#, "expected a string at column 20"),
            (br#"{"key":"k","value":"v","value":"w"}"#, "duplicate field `value`"),
            (br#"{"key":"k","value":"v","event":"put"}"#, "unknown field `event`"),
            (br#"{"\u001b[2J":1}"#, r"`\x1b[2J`"),
            (br#"{"key":"k","value":"v"}{"key":"l","value":"v"}"#, "trailing characters"),
            (br#"["k",null,"v",null,null,null,null,null]"#, "not a JSON object"),
            (b"k\tv\n", "not a JSON object"),
            (b"{\r\n", "does not end on this line"),
            (br#"{"key":"k","val"#, "cut off"),
            (b"{\"key\":\"caf\xe9\",\"value\":\"v\"}", "not UTF-8"),
            (b"\xff\xfe{\0", "UTF-16"),
        ] {
            let (records, fault) = read(&[b"{\"key\":\"k\",\"value\":\"v\"}\n\n", line].concat()[..]);
            let (number, text) = fault.expect(cause);
            assert!(records.len() == 1 && number == 3 && text.contains(cause), "{cause}: {number}: {text}");
        }
    }

    #[test]
    fn neither_a_line_nor_its_error_grows_without_a_limit() {
        let (_, fault) = read(BufReader::new(io::repeat(b'{')));
        assert_eq!(fault, Some((1, format!("it is longer than {LINE_BYTES_MAX} bytes"))));
        let (_, fault) = read(format!("{{\"{}\":1}}", "x".repeat(10_000)).as_bytes());
        assert!(fault.expect("an unknown field").1.len() < 2 * MESSAGE_CHARS_MAX);
    }

    fn any_bytes() -> impl Strategy<Value = Vec<u8>> {
        prop_oneof![vec(any::<u8>(), 0..12), "(?s).{0,12}".prop_map(String::into_bytes)]
    }

    /// Records, and the lines that an export writes for them.
    fn exports() -> impl Strategy<Value = (Vec<Record>, Vec<u8>)> {
        vec((any_bytes().prop_filter("a key", |key| !key.is_empty()), any_bytes()), 1..5).prop_map(|pairs| {
            let (mut records, mut text) = (Vec::new(), String::new());
            for (line, (key, value)) in (1..).zip(pairs) {
                let kv = v1::KeyValue { key: key.into(), value: value.into(), ..Default::default() };
                text.extend([json_of_kv(&kv).to_string(), "\n".to_owned()]);
                records.push(Record { line, key: kv.key, value: kv.value, ttl_ms: None, has_lease: false });
            }
            (records, text.into_bytes())
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: RngSeed::Fixed(1),
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        #[test]
        fn an_export_is_read_back_and_a_cut_changes_no_record((records, text) in exports(), at: Index) {
            let (whole, fault) = read(&text[..]);
            prop_assert_eq!((&whole, fault), (&records, None));
            let cut = at.index(text.len());
            let (before, fault) = read(&text[..cut]);
            prop_assert!(records.starts_with(&before));
            let is_between_lines = cut == 0 || text[cut - 1] == b'\n' || text[cut] == b'\n';
            let expected = (before.len() as u64 + 1, LineFault::CutOff.to_string());
            prop_assert_eq!(fault, (!is_between_lines).then_some(expected));
        }

        #[test]
        fn a_time_may_have_any_form_of_a_whole_number(ms in 1..=TTL_MS_MAX) {
            for number in [format!("{ms}"), format!("{ms}.0"), format!("{ms}.000000"), format!("{ms:.18e}")] {
                for field in [format!("{number:?}"), number] {
                    let line = format!(r#"{{"key":"k","value":"v","ttl_ms":{field}}}"#);
                    let (records, fault) = read(line.as_bytes());
                    prop_assert_eq!(fault, None, "{}", line);
                    prop_assert_eq!(records[0].ttl_ms, Some(ms));
                }
            }
        }

        #[test]
        fn damage_spares_earlier_lines_and_gives_a_printable_error(
            (records, mut text) in exports(),
            at: Index,
            damage in any_bytes(),
        ) {
            let at = at.index(text.len());
            let intact = text[..at].split(|byte| *byte == b'\n').count() - 1;
            text.splice(at..=at, damage);
            let (found, fault) = read(&text[..]);
            prop_assert!(found.starts_with(&records[..intact]));
            if let Some((line, message)) = fault {
                prop_assert!(line > intact as u64, "{line}: {message}");
                prop_assert!(!message.contains(char::is_control), "{message:?}");
            }
        }
    }
}
