//! Finds and damages bytes in the files of a stopped node with one lane.

use std::fs::{self, File};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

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
    let hasher = BuildHasherDefault::<DefaultHasher>::default();
    let random = (0..).flat_map(|at: u32| hasher.hash_one((number, at)).to_le_bytes());
    random.take(bytes).map(|byte| char::from(b'0' + byte % 64)).collect()
}

/// A position in a file.
pub struct Stored {
    pub file: PathBuf,
    pub offset: u64,
}

impl Stored {
    /// The first occurrence of a text in the lane's files with this prefix.
    pub fn find(data_dir: &Path, prefix: &str, text: &str) -> Self {
        let mut bytes = vec![0; SEARCHED_BYTES];
        for file in lane_files(data_dir, prefix) {
            let read = File::open(&file).and_then(|file| file.read_at(&mut bytes, 0));
            let read = &bytes[..read.expect("the file can be read")];
            if let Some(offset) = read.windows(text.len()).position(|part| part == text.as_bytes()) {
                return Self { file, offset: offset as u64 };
            }
        }
        panic!("{text:?} is in no {prefix} file of {}", data_dir.display());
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
