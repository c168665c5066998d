//! The envelope of the objects that are read whole. Numbers are little-endian.
//!
//! ```text
//! object   magic, 8 bytes │ format u32: 1 │ fields │ SHA-256 of all before
//! ```

use aws_lc_rs::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use distribkv_base::codec::{Reader, Sink as _};

use crate::error::Damage;

const FORMAT: u32 = 1;

pub(crate) fn begin(magic: &[u8]) -> Vec<u8> {
    let mut out = magic.to_vec();
    out.u32(FORMAT);
    out
}

pub(crate) fn finish(mut out: Vec<u8>) -> Vec<u8> {
    let hash = digest(&SHA256, &out);
    out.put(hash.as_ref());
    out
}

/// Verifies and removes the hash.
pub(crate) fn content_of(object: &[u8]) -> Result<&[u8], Damage> {
    match object.split_last_chunk::<SHA256_OUTPUT_LEN>() {
        Some((content, hash)) if digest(&SHA256, content).as_ref() == hash => Ok(content),
        _ => Err(Damage::Invalid("its content does not match its SHA-256")),
    }
}

pub(crate) fn fields_of<'a>(content: &'a [u8], magic: &[u8]) -> Result<Reader<&'a [u8]>, Damage> {
    let fields = content.strip_prefix(magic).ok_or(Damage::Invalid("it is another kind of object"))?;
    let mut reader: Reader<&[u8]> = Reader::new(fields);
    match reader.u32()? {
        FORMAT => Ok(reader),
        other => Err(Damage::Format(other)),
    }
}
