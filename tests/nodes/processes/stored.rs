//! Finds and damages bytes in the files of a stopped node with one lane.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use xxhash_rust::xxh3::xxh3_128;

/// The bytes at the start of a file that are searched. Tests that damage files write less.
const SEARCHED_BYTES: usize = 2 << 20;

/// The files of the lane whose names begin with `prefix`, in order.
pub fn lane_files(data_dir: &Path, prefix: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(data_dir.join("lane-0")).expect("the node has run").flatten();
    let wanted = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix));
    let mut files: Vec<PathBuf> = wanted.map(|entry| entry.path()).collect();
    files.sort();
    files
}

/// Text that cannot be compressed, and differs for each number.
pub fn noise(number: usize, bytes: usize) -> String {
    const EACH_BYTE: u128 = u128::MAX / 255;
    // Tests take gigabytes of it, so it has to be fast without optimization: 16 characters in each step.
    let mut state = xxh3_128(&number.to_le_bytes()) | 1;
    let mut text = Vec::with_capacity(bytes.next_multiple_of(16));
    while text.len() < bytes {
        state = state.wrapping_mul(0xda94_2042_e4dd_58b5);
        let random = (state ^ (state >> 64)) & (EACH_BYTE * 63);
        text.extend_from_slice(&(random + EACH_BYTE * b'0' as u128).to_le_bytes());
    }
    text.truncate(bytes);
    String::from_utf8(text).expect("it is ASCII")
}

/// A position in a file.
pub struct Stored {
    pub file: PathBuf,
    pub offset: u64,
}

impl Stored {
    /// The first occurrence of a text in the lane's files with this prefix.
    pub fn find(data_dir: &Path, prefix: &str, text: &str) -> Self {
        let found = Self::try_find(data_dir, prefix, text);
        found.unwrap_or_else(|| panic!("{text:?} is in no {prefix} file of {}", data_dir.display()))
    }

    pub fn try_find(data_dir: &Path, prefix: &str, text: &str) -> Option<Self> {
        let mut bytes = vec![0; SEARCHED_BYTES];
        for file in lane_files(data_dir, prefix) {
            let read = File::open(&file).and_then(|file| file.read_at(&mut bytes, 0));
            let read = &bytes[..read.expect("the file can be read")];
            if let Some(offset) = read.windows(text.len()).position(|part| part == text.as_bytes()) {
                return Some(Self { file, offset: offset as u64 });
            }
        }
        None
    }

    /// Flips the lowest bit of the byte at this position.
    pub fn flip_bit(&self) {
        let mut byte = [0];
        let read = File::open(&self.file).and_then(|file| file.read_exact_at(&mut byte, self.offset));
        read.expect("the file has this byte");
        self.overwrite(&[byte[0] ^ 1]);
    }

    /// Writes bytes at this position.
    pub fn overwrite(&self, bytes: &[u8]) {
        let file = File::options().write(true).open(&self.file).expect("the file exists");
        file.write_all_at(bytes, self.offset).and_then(|()| file.sync_all()).expect("the disk works");
    }
}
