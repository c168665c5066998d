//! A trace of operations, read from a text file into memory.
//!
//! ```text
//! # comments and empty lines are skipped
//! get KEY
//! put KEY SIZE
//! append KEY SIZE
//! delete KEY
//! ```
//! Words are separated by spaces or tabs; a key can contain any other bytes.
//!
//! Invariants: a trace has at most `LINES_MAX` operations and `KEY_BYTES_TOTAL_MAX` bytes of keys, which take
//! less than 400 MiB of memory. If a line is invalid, its number is reported and the whole file is rejected.

use std::io::{self, BufRead, BufReader, Read};

use distribkv_base::input::text::without_mark;
use distribkv_base::size::Size;

use crate::args::VALUE_BYTES_MAX;
use crate::protocol::method::Method;

/// Maximum number of operations in a trace.
const LINES_MAX: usize = 10_000_000;
/// Maximum total length of the keys.
const KEY_BYTES_TOTAL_MAX: usize = 256 << 20;
/// Maximum length of a key in distribKV.
const KEY_BYTES_MAX: usize = 4 << 10;
/// Maximum length of a line: a key, and room for the other words.
const LINE_BYTES_MAX: u64 = KEY_BYTES_MAX as u64 + 1024;

const _: () = assert!(KEY_BYTES_TOTAL_MAX <= u32::MAX as usize && KEY_BYTES_MAX <= u16::MAX as usize);

/// Operations to replay.
#[derive(Debug, Default)]
pub struct Trace {
    lines: Vec<Line>,
    /// The keys of all lines, concatenated.
    keys: Vec<u8>,
}

#[derive(Clone, Copy, Debug)]
struct Line {
    key_at: u32,
    size: u32,
    key_len: u16,
    method: Method,
}

/// Why a trace was rejected.
#[derive(Debug, thiserror::Error)]
pub enum TraceError {
    /// The file cannot be read.
    #[error(transparent)]
    Io(io::Error),
    /// The file has an unsupported text encoding.
    #[error("{0}")]
    Encoding(&'static str),
    /// This line is invalid; lines are counted from 1.
    #[error("line {0}: {1}")]
    Line(u64, LineFault),
    #[error("it has no operations")]
    Empty,
    #[error(
        "it exceeds the limit of {LINES_MAX} operations and {} of keys",
        Size(KEY_BYTES_TOTAL_MAX as u64)
    )]
    TooLong,
}

/// Why a line is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LineFault {
    #[error("longer than {LINE_BYTES_MAX} bytes")]
    TooLong,
    #[error("the operation must be get, put, append or delete")]
    Operation,
    #[error("the key is missing")]
    NoKey,
    #[error("the key is longer than {KEY_BYTES_MAX} bytes")]
    KeyTooLong,
    #[error("the size is missing")]
    NoSize,
    #[error("the size must be a number from 0 to {VALUE_BYTES_MAX}")]
    Size,
    #[error("unexpected extra words")]
    Trailing,
}

impl Trace {
    /// The number of different keys, estimated by their checksums.
    pub fn distinct_keys(&self) -> u64 {
        let mut sums: Vec<u32> = (0..self.len()).map(|index| crc32fast::hash(self.key(index))).collect();
        sums.sort_unstable();
        sums.dedup();
        sums.len() as u64
    }

    /// The size of the smallest written value; [`VALUE_BYTES_MAX`] if the trace writes none.
    pub fn size_min(&self) -> u32 {
        let writes = |method| [Method::Put, Method::Append].contains(&method);
        let sizes = self.lines.iter().filter(|line| writes(line.method)).map(|line| line.size);
        sizes.min().unwrap_or(VALUE_BYTES_MAX)
    }

    /// Reads a complete trace.
    pub fn read(file: impl Read) -> Result<Self, TraceError> {
        let (mut reader, mut trace) = (BufReader::new(file), Self::default());
        let (mut line, mut number) = (Vec::new(), 0);
        loop {
            line.clear();
            number += 1;
            let read = reader.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut line);
            if read.map_err(TraceError::Io)? == 0 {
                break;
            }
            if line.len() as u64 == LINE_BYTES_MAX && line.last() != Some(&b'\n') {
                return Err(TraceError::Line(number, LineFault::TooLong));
            }
            let text = if number == 1 { without_mark(&line).map_err(TraceError::Encoding)? } else { &line };
            trace.take(text, number)?;
        }
        trace.lines.shrink_to_fit();
        if trace.lines.is_empty() { Err(TraceError::Empty) } else { Ok(trace) }
    }

    /// Parses one line.
    fn take(&mut self, line: &[u8], number: u64) -> Result<(), TraceError> {
        let mut words = line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
        let Some(operation) = words.next().filter(|word| word[0] != b'#') else { return Ok(()) };
        let (method, key, size) =
            operation_of(operation, words).map_err(|fault| TraceError::Line(number, fault))?;
        if self.lines.len() == LINES_MAX || self.keys.len() + key.len() > KEY_BYTES_TOTAL_MAX {
            return Err(TraceError::TooLong);
        }
        let (key_at, key_len) = (self.keys.len() as u32, key.len() as u16);
        self.keys.extend_from_slice(key);
        self.lines.push(Line { key_at, size, key_len, method });
        Ok(())
    }

    /// The number of operations, at least one.
    pub fn len(&self) -> usize {
        self.lines.len()
    }

    /// Method and value size of the operation with this index.
    pub fn operation(&self, index: usize) -> (Method, u32) {
        (self.lines[index].method, self.lines[index].size)
    }

    /// Key of the operation with this index.
    pub fn key(&self, index: usize) -> &[u8] {
        let line = self.lines[index];
        &self.keys[line.key_at as usize..][..usize::from(line.key_len)]
    }

    /// Whether the trace uses this method.
    pub fn has(&self, method: Method) -> bool {
        self.lines.iter().any(|line| line.method == method)
    }

    /// The size of the largest written value.
    pub fn size_max(&self) -> u32 {
        self.lines.iter().map(|line| line.size).max().unwrap_or(0)
    }
}

/// Parses an operation, given its first word and the rest.
fn operation_of<'a>(
    operation: &[u8],
    mut words: impl Iterator<Item = &'a [u8]>,
) -> Result<(Method, &'a [u8], u32), LineFault> {
    let (method, has_size) = match operation {
        b"get" => (Method::Get, false),
        b"put" => (Method::Put, true),
        b"append" => (Method::Append, true),
        b"delete" => (Method::Delete, false),
        _ => return Err(LineFault::Operation),
    };
    let key = words.next().ok_or(LineFault::NoKey)?;
    if key.len() > KEY_BYTES_MAX {
        return Err(LineFault::KeyTooLong);
    }
    let size = if has_size { size_of(words.next().ok_or(LineFault::NoSize)?)? } else { 0 };
    if words.next().is_some() { Err(LineFault::Trailing) } else { Ok((method, key, size)) }
}

fn size_of(word: &[u8]) -> Result<u32, LineFault> {
    let size = std::str::from_utf8(word).ok().and_then(|text| text.parse().ok());
    size.filter(|size| *size <= VALUE_BYTES_MAX).ok_or(LineFault::Size)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_valid_trace() {
        let begin = b"# a trace\n\nget a\nput  key-2\t256\r\n  append \xff\xfe 0\n#put x\n";
        let text = [&begin[..], b"delete a#b\nput last 1048576"].concat();
        let trace = Trace::read(&text[..]).expect("a good trace");
        let lines: Vec<_> =
            (0..trace.len()).map(|index| (trace.operation(index), trace.key(index))).collect();
        let want: [((Method, u32), &[u8]); 5] = [
            ((Method::Get, 0), b"a"),
            ((Method::Put, 256), b"key-2"),
            ((Method::Append, 0), b"\xff\xfe"),
            ((Method::Delete, 0), b"a#b"),
            ((Method::Put, 1 << 20), b"last"),
        ];
        assert_eq!(lines, want);
        assert!(trace.has(Method::Append) && !trace.has(Method::Scan));
        assert_eq!(trace.size_max(), 1 << 20);
    }

    #[test]
    fn byte_order_marks_and_crlf_are_accepted() {
        for text in
            [&b"\xef\xbb\xbfget a\r\n\r\nput b 5\r\n"[..], b"\xef\xbb\xbf# a trace\r\nget a\r\nput b 5"]
        {
            let trace = Trace::read(text).expect("a good trace");
            assert_eq!((trace.len(), trace.key(0), trace.key(1)), (2, &b"a"[..], &b"b"[..]));
        }
        let error = Trace::read(&b"\xff\xfeg\0e\0t\0"[..]).expect_err("UTF-16").to_string();
        assert!(error.contains("save it as UTF-8"), "{error}");
    }

    #[test]
    fn an_invalid_line_is_reported_with_its_number() {
        let fault = |line: &[u8]| {
            let text = [b"get a\n# two\n", line, b"\nget b\n"].concat();
            match Trace::read(&text[..]) {
                Err(TraceError::Line(3, fault)) => fault,
                other => {
                    panic!("{:?} of {:?}", other.map(|trace| trace.len()), line.escape_ascii().to_string())
                }
            }
        };
        assert_eq!(fault(b"scan a"), LineFault::Operation);
        assert_eq!(fault(b"GET a"), LineFault::Operation);
        assert_eq!(fault(b"get"), LineFault::NoKey);
        assert_eq!(fault(b"put k"), LineFault::NoSize);
        for line in [&b"put k x"[..], b"put k -1", b"put k 1048577", b"append k 1e3", b"put k \xff"] {
            assert_eq!(fault(line), LineFault::Size);
        }
        assert_eq!(fault(b"get a 1"), LineFault::Trailing);
        assert_eq!(fault(b"put a 1 1"), LineFault::Trailing);
        let key = vec![b'k'; KEY_BYTES_MAX + 1];
        assert_eq!(fault(&[b"get ", &key[..]].concat()), LineFault::KeyTooLong);
        assert_eq!(fault(&vec![b'x'; 3 * LINE_BYTES_MAX as usize]), LineFault::TooLong);
        let error = Trace::read(&b"get\n"[..]).expect_err("no key");
        assert_eq!(error.to_string(), "line 1: the key is missing");
    }

    #[test]
    fn limits_of_a_trace() {
        let key = vec![b'k'; KEY_BYTES_MAX];
        let trace = Trace::read(&[b"put ", &key[..], b" 1048576\n"].concat()[..]).expect("it fits");
        assert_eq!(trace.key(0).len(), KEY_BYTES_MAX);
        assert!(matches!(Trace::read(&b"# nothing\n\n"[..]), Err(TraceError::Empty)));
    }
}
