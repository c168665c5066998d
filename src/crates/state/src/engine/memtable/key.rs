//! A key in a memtable. Short keys are stored inline, so that comparing them needs no pointer dereference.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::rc::Rc;

/// The longest key that is stored inline. The history of the etcd keyspace adds 11 bytes to a client's key.
const INLINE_BYTES_MAX: usize = 30;

/// A key. Clones share the bytes of a long key.
#[derive(Clone)]
pub(crate) enum Key {
    Inline { length: u8, bytes: [u8; INLINE_BYTES_MAX] },
    Shared(Rc<[u8]>),
}

impl Key {
    pub(crate) fn new(key: &[u8]) -> Self {
        Self::inline(key).unwrap_or_else(|| Self::Shared(key.into()))
    }

    /// An inline key; `None` if it is too long.
    pub(crate) fn inline(key: &[u8]) -> Option<Self> {
        let length = u8::try_from(key.len()).ok().filter(|it| usize::from(*it) <= INLINE_BYTES_MAX)?;
        let mut bytes = [0; INLINE_BYTES_MAX];
        bytes[..key.len()].copy_from_slice(key);
        Some(Self::Inline { length, bytes })
    }

    /// The heap memory of a long key, including the two reference counts of its `Rc`.
    pub(crate) fn shared_bytes(key: &[u8]) -> usize {
        if key.len() <= INLINE_BYTES_MAX { 0 } else { key.len() + 2 * size_of::<usize>() }
    }

    #[inline]
    pub(crate) fn as_slice(&self) -> &[u8] {
        match self {
            Self::Inline { length, bytes } => &bytes[..usize::from(*length)],
            Self::Shared(bytes) => bytes,
        }
    }
}

impl Borrow<[u8]> for Key {
    fn borrow(&self) -> &[u8] {
        self.as_slice()
    }
}

impl PartialEq for Key {
    fn eq(&self, other: &Self) -> bool {
        self.as_slice() == other.as_slice()
    }
}

impl Eq for Key {}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Key {
    /// Byte order. Two inline keys are compared by words. Both are padded with zeros, so if all words are
    /// equal, the shorter key is the lower one.
    fn cmp(&self, other: &Self) -> Ordering {
        match (self, other) {
            (Self::Inline { length, bytes }, Self::Inline { length: other_length, bytes: other }) => {
                words(bytes).cmp(&words(other)).then(length.cmp(other_length))
            }
            (Self::Inline { .. } | Self::Shared(_), Self::Inline { .. } | Self::Shared(_)) => {
                self.as_slice().cmp(other.as_slice())
            }
        }
    }
}

/// The bytes as numbers in the same order.
fn words(bytes: &[u8; INLINE_BYTES_MAX]) -> [u64; 4] {
    let word =
        |at: usize| u64::from_be_bytes(*bytes[at..].first_chunk().expect("the word is within the key"));
    // The last word overlaps the third one. The shared bytes are equal whenever the last word is compared.
    [word(0), word(8), word(16), word(INLINE_BYTES_MAX - 8)]
}

const _: () = assert!(size_of::<Key>() == 32);

#[cfg(test)]
mod tests {
    use super::*;

    /// Lengths around the word boundaries, with zeros at the end of the key and in the padding.
    #[test]
    fn keys_are_ordered_by_their_bytes() {
        let mut keys: Vec<Vec<u8>> = vec![Vec::new(), vec![0], vec![0, 0], vec![255; 40]];
        for length in [1, 7, 8, 9, 13, 14, 15, 16, 17, 21, 22, 23, 24, 25, 29, 30, 31, 32, 40] {
            for last in [0, 1, 127, 128, 255] {
                let mut key = vec![b'k'; length];
                key[length - 1] = last;
                keys.push(key.clone());
                key[length / 2] = 0;
                keys.push(key);
            }
        }
        for a in &keys {
            for b in &keys {
                assert_eq!(Key::new(a).cmp(&Key::new(b)), a.cmp(b), "{a:?} and {b:?}");
            }
        }
    }
}
