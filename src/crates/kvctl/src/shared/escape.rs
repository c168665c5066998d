//! Escapes arbitrary bytes as a single line of text: the output format of `kvctl scan`, and the input format
//! of `--escaped`.
//!
//! ```text
//! \\  a backslash      \t  a tab      \n  a newline
//! \xNN  a byte of another control character, or one that is not UTF-8
//! ```
//!
//! Invariant: [`unescape`] reverses [`escape`] for all bytes.

/// An invalid escape sequence.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the backslash at byte {offset} does not start \\\\, \\t, \\n or \\xNN")]
pub struct EscapeFault {
    /// The offset of its backslash in the text.
    pub offset: usize,
}

pub fn escape(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            escape_char(c, &mut text);
        }
        text.extend(chunk.invalid().iter().copied().map(escape_byte));
    }
    text
}

/// Like [`escape`], but also escapes a lone `-`, for which `put` would read standard input.
pub fn escape_argument(bytes: &[u8]) -> String {
    if bytes == b"-" { "\\x2d".to_owned() } else { escape(bytes) }
}

fn escape_byte(byte: u8) -> String {
    format!("\\x{byte:02x}")
}

fn escape_char(c: char, text: &mut String) {
    match c {
        '\\' => text.push_str("\\\\"),
        '\t' => text.push_str("\\t"),
        '\n' => text.push_str("\\n"),
        c if c.is_control() => text.extend(c.encode_utf8(&mut [0; 4]).bytes().map(escape_byte)),
        c => text.push(c),
    }
}

/// Decodes the escape sequences of a text. All other bytes are unchanged.
pub fn unescape(text: &[u8]) -> Result<Vec<u8>, EscapeFault> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some((&first, after)) = rest.split_first() {
        let fault = EscapeFault { offset: text.len() - rest.len() };
        let (byte, length) = match (first, after) {
            (b'\\', [b'\\', ..]) => (b'\\', 2),
            (b'\\', [b't', ..]) => (b'\t', 2),
            (b'\\', [b'n', ..]) => (b'\n', 2),
            (b'\\', [b'x', high, low, ..]) => (hex(*high, *low).ok_or(fault)?, 4),
            (b'\\', _) => return Err(fault),
            (byte, _) => (byte, 1),
        };
        bytes.push(byte);
        rest = &rest[length..];
    }
    Ok(bytes)
}

/// The byte of two hexadecimal digits.
fn hex(high: u8, low: u8) -> Option<u8> {
    let digit = |byte: u8| char::from(byte).to_digit(16).and_then(|digit| u8::try_from(digit).ok());
    Some(digit(high)? << 4 | digit(low)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escaped_bytes_stay_on_one_line() {
        assert_eq!(escape(b"a\tb\\c\nd\r\x00\xff\xc3\xa9"), "a\\tb\\\\c\\nd\\x0d\\x00\\xff\u{e9}");
        assert_eq!(escape("\u{85}".as_bytes()), "\\xc2\\x85");
    }

    #[test]
    fn unescape_reverses_escape() {
        let all: Vec<u8> = (0..=255).collect();
        let pairs: Vec<u8> = (0..=255).flat_map(|byte| [byte, b'\\', b'x', byte, b'4', b'1']).collect();
        for bytes in [&all[..], &pairs, b"", b"\\x41", "caf\u{e9}\u{85}".as_bytes(), b"\xe9t\xe9"] {
            assert_eq!(unescape(escape(bytes).as_bytes()).as_deref(), Ok(bytes));
        }
        assert_eq!(unescape(b"\\xFf\xff'\""), Ok(b"\xff\xff'\"".to_vec()));
    }

    #[test]
    fn invalid_escape_sequences_are_refused() {
        for (text, offset) in
            [("\\", 0), ("ab\\", 2), ("\\\\\\r", 2), ("a\\x4", 1), ("\\xg0", 0), ("\\x+1", 0), ("\\0", 0)]
        {
            assert_eq!(unescape(text.as_bytes()), Err(EscapeFault { offset }), "{text}");
        }
    }
}
