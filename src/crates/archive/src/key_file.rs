//! Reads text files of keys or certificates.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use distribkv_base::input::text::without_mark;

/// Far more than the keys of an archive, or the certificates of all public CAs.
const BYTES_MAX: u64 = 16 << 20;

/// The text without byte-order marks. Concatenated files may have one each, and comments in any encoding.
///
/// # Errors
/// The file cannot be read, is too long, or is UTF-16; without its name or its content.
pub(crate) fn read_keys(path: &Path) -> Result<String, String> {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(BYTES_MAX + 1).read_to_end(&mut bytes));
    if read.map_err(|error| error.to_string())? as u64 > BYTES_MAX {
        return Err("it is too long".into());
    }
    Ok(String::from_utf8_lossy(without_mark(&bytes)?).replace('\u{feff}', ""))
}
