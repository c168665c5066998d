//! The list of a snapshot's files. A transfer sends it before the files, and a backup stores it after them.
//!
//! ```text
//! body       0: u64 │ magic: u64 │ runs: u32 │ value files: u32 │ each file, runs newest first │ zeros
//! file       salt: u64 │ index: u64 │ term: u64 │ length: u64 │ checksum of its footer: u64
//! last page  checksum of all other bytes: u64 │ magic of a table's footer: u64 │ format: u32, 3 │ 0: u32 │
//!            length of the listing: u64 │ zeros
//! ```
//!
//! The last page looks like the footer of a table of a later format, so that earlier versions name the cause
//! when they refuse a backup.

use bytes::Bytes;
use distribkv_base::codec::{Sink, SliceReader};
use distribkv_base::ids::{Index, Term};
use distribkv_log::{TableRef, TableSet};
use distribkv_state::engine::RUNS_MAX;
use distribkv_state::engine::table::{PAGE_BYTES, Part, checksum};

const MAGIC: &[u8; 8] = b"kvfiles\0";
const LAST_PAGE_START: &[u8; 16] = b"kvtfoot\0\x03\0\0\0\0\0\0\0";
/// The longest listing. It has room for as many files as a manifest.
pub const LISTING_BYTES_MAX: u64 = 16 << 20;

/// Encodes files that are named by their salts.
#[must_use]
pub fn encode(files: &TableSet) -> Bytes {
    let mut out = vec![0; 8];
    out.put(MAGIC);
    out.count(files.runs.len());
    out.count(files.values.len());
    for file in files.iter() {
        let fields = [file.generation, file.index.0, file.term.0, file.bytes, file.footer_checksum];
        for field in fields {
            out.u64(field);
        }
    }
    let last_page = out.len().next_multiple_of(PAGE_BYTES);
    out.resize(last_page + 8, 0);
    out.put(LAST_PAGE_START);
    out.u64((last_page + PAGE_BYTES) as u64);
    out.resize(last_page + PAGE_BYTES, 0);
    let sum = checksum(0, Part::Footer, 0, &out);
    out[last_page..][..8].copy_from_slice(&sum.to_le_bytes());
    out.into()
}

/// Whether these are the first bytes of a listing, and not of a table.
#[must_use]
pub fn is_start(bytes: &[u8]) -> bool {
    bytes.get(8..16) == Some(MAGIC)
}

/// The length of the listing that ends with this page; `None` if it is not the last page of one.
#[must_use]
pub fn length_of(last_page: &[u8]) -> Option<u64> {
    let length = u64::from_le_bytes(*last_page.get(8..)?.strip_prefix(LAST_PAGE_START)?.first_chunk()?);
    (length <= LISTING_BYTES_MAX).then_some(length)
}

/// Decodes a listing; `None` if it is damaged, or its files cannot be those of a snapshot.
#[must_use]
pub fn decode(bytes: &[u8]) -> Option<TableSet> {
    let mut reader = SliceReader::new(bytes.get(16..)?);
    let runs = reader.u32().ok()?;
    let values = reader.u32().ok()?;
    let mut take = |count| (0..count).map(|_| decode_file(&mut reader)).collect::<Option<Vec<_>>>();
    let files = TableSet { runs: take(runs)?, values: take(values)? };
    let is_stack = (1..=RUNS_MAX).contains(&files.runs.len())
        && files.runs.is_sorted_by(|newer, older| newer.index > older.index);
    let salts: std::collections::BTreeSet<u64> = files.iter().map(|file| file.generation).collect();
    (is_stack && salts.len() == files.iter().count() && encode(&files) == bytes).then_some(files)
}

fn decode_file(reader: &mut SliceReader<'_>) -> Option<TableRef> {
    let [generation, index, term, bytes, footer_checksum] = [(); 5].map(|()| reader.u64().ok());
    let [generation, index, term, bytes] = [generation, index, term, bytes].map(|it| it.filter(|it| *it > 0));
    let bytes = bytes.filter(|bytes| bytes.is_multiple_of(PAGE_BYTES as u64))?;
    let index = Index(index?);
    let term = Term(term?);
    Some(TableRef { generation: generation?, index, term, bytes, footer_checksum: footer_checksum? })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(generation: u64) -> TableRef {
        TableRef {
            generation,
            index: Index(1000 - generation),
            term: Term(2),
            bytes: 8192,
            footer_checksum: 7,
        }
    }

    #[test]
    fn a_listing_is_decoded_only_if_every_byte_is_intact() {
        let files = TableSet { runs: (1..4).map(file).collect(), values: (4..110).map(file).collect() };
        let bytes = encode(&files);
        assert!(is_start(&bytes));
        assert_eq!(length_of(&bytes[bytes.len() - PAGE_BYTES..]), Some(3 * 4096));
        assert_eq!(decode(&bytes), Some(files));
        for at in (0..bytes.len()).step_by(7) {
            let mut flipped = bytes.to_vec();
            flipped[at] ^= 1 << (at % 8);
            assert_eq!(decode(&flipped), None, "byte {at}");
            assert_eq!(decode(&bytes[..at]), None, "{at} bytes");
        }
    }

    #[test]
    fn files_that_are_no_snapshot_are_refused() {
        for (runs, values) in [(vec![], vec![1]), (vec![2, 1], vec![]), (vec![1], vec![1]), (vec![0], vec![])]
        {
            let [runs, values] = [runs, values].map(|salts| salts.into_iter().map(file).collect());
            assert_eq!(decode(&encode(&TableSet { runs, values })), None);
        }
    }
}
