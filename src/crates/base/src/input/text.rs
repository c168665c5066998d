//! Text files that users write: UTF-8, with or without the byte-order mark that Windows programs put first.

use std::borrow::Cow;
use std::path::Path;

const UTF8_MARK: &[u8] = b"\xef\xbb\xbf";
const UTF16_MARKS: [&[u8]; 2] = [b"\xff\xfe", b"\xfe\xff"];

/// The text after its byte-order mark, if it has one.
///
/// # Errors
/// The mark is that of UTF-16.
pub fn without_mark(bytes: &[u8]) -> Result<&[u8], &'static str> {
    if UTF16_MARKS.iter().any(|mark| bytes.starts_with(mark)) {
        return Err("the file is UTF-16: save it as UTF-8");
    }
    Ok(bytes.strip_prefix(UTF8_MARK).unwrap_or(bytes))
}

/// Reads a text file.
///
/// # Errors
/// The file cannot be read, or is not UTF-8; without its name.
pub fn read(path: &Path) -> Result<String, String> {
    let bytes = std::fs::read(path).map_err(|error| error.to_string())?;
    let text = without_mark(&bytes)?;
    std::str::from_utf8(text).map(str::to_owned).map_err(|error| {
        let line = text[..error.valid_up_to()].iter().filter(|byte| **byte == b'\n').count() + 1;
        format!("line {line} is not UTF-8: save the file as UTF-8")
    })
}

/// Quotes a word for a shell if necessary.
#[must_use]
pub fn shell_word(word: &str) -> Cow<'_, str> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_./:,=+@%".contains(&byte);
    if !word.is_empty() && word.bytes().all(is_plain) {
        Cow::Borrowed(word)
    } else {
        Cow::Owned(format!("'{}'", word.replace('\'', "'\\''")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_byte_order_mark_is_not_part_of_the_text() {
        assert_eq!(without_mark(b"\xef\xbb\xbfget a\r\n"), Ok(&b"get a\r\n"[..]));
        assert_eq!(without_mark(b"get \xef\xbb\xbf"), Ok(&b"get \xef\xbb\xbf"[..]));
        assert_eq!(without_mark(b""), Ok(&b""[..]));
        for text in [&b"\xff\xfeg\0"[..], b"\xfe\xff\0g"] {
            assert!(without_mark(text).expect_err("UTF-16").contains("save it as UTF-8"));
        }
    }
}
