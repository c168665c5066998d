//! Marks: unique ids of the written values.
//!
//! ```text
//! salt (8)  thread (2)  number (6)      little-endian, at the start of each written value
//! ```
//! The random salt identifies the run. It tells the values of this run from those of earlier runs, and it
//! makes marks recognizable inside a value that consists of several appends.

/// Length of a mark, in bytes.
pub const MARK_BYTES: usize = 16;
/// Bits of a mark that hold the write's number; the thread is in the bits above.
const NUMBER_BITS: u32 = 48;

/// The mark of write `number` of a thread, without the salt. Never 0.
pub fn mark_of(thread: usize, number: u64) -> u64 {
    assert!(number < 1 << NUMBER_BITS, "write number {number} of a thread does not fit into a mark");
    ((thread as u64 + 1) << NUMBER_BITS) | number
}

/// Appends a mark to `out`.
pub fn write(salt: u64, mark: u64, out: &mut Vec<u8>) {
    out.extend_from_slice(&salt.to_le_bytes());
    out.extend_from_slice(&mark.to_le_bytes());
}

/// The last mark in a value, and its offset.
pub fn last(salt: u64, value: &[u8]) -> Option<(u64, usize)> {
    let salt = salt.to_le_bytes();
    let places = (0..(value.len() + 1).saturating_sub(MARK_BYTES)).rev();
    places.into_iter().find_map(|at| mark_at(&salt, value, at).map(|mark| (mark, at)))
}

/// A mark, and its offset in a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Placed {
    pub mark: u64,
    pub offset: u64,
}

/// All marks in a value, in order.
pub fn all(salt: u64, value: &[u8]) -> Vec<Placed> {
    let salt = salt.to_le_bytes();
    let mut marks = Vec::new();
    let mut at = 0;
    while at + MARK_BYTES <= value.len() {
        match mark_at(&salt, value, at) {
            Some(mark) => {
                marks.push(Placed { mark, offset: at as u64 });
                at += MARK_BYTES;
            }
            None => at += 1,
        }
    }
    marks
}

fn mark_at(salt: &[u8; 8], value: &[u8], at: usize) -> Option<u64> {
    let (found, rest) = value[at..].split_first_chunk::<8>()?;
    let mark = rest.first_chunk::<8>()?;
    (found == salt).then(|| u64::from_le_bytes(*mark))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_are_found_at_any_offset() {
        let (salt, mut value) = (0x1122_3344_5566_7788, b"before".to_vec());
        write(salt, mark_of(0, 7), &mut value);
        value.extend_from_slice(b"filler");
        write(salt, mark_of(3, 0), &mut value);
        write(salt + 1, mark_of(9, 9), &mut value);
        let placed = [Placed { mark: mark_of(0, 7), offset: 6 }, Placed { mark: mark_of(3, 0), offset: 28 }];
        assert_eq!(all(salt, &value), placed);
        assert_eq!(last(salt, &value), Some((mark_of(3, 0), 28)));
        // A truncated mark is not recognized.
        assert_eq!(last(salt, &value[..40]), Some((mark_of(0, 7), 6)));
        assert_eq!((last(salt, b""), all(salt, b"short")), (None, vec![]));
    }
}
